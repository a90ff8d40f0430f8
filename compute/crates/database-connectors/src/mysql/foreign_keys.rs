//! The foreign keys at one position of the binlog, which has no rows for what they change. No I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::catalogue::{Catalogue, TableName, renamed_to, skip_wait, table_name};
use super::definition::NO_COLUMN;
use super::tokens::{Cursor, SqlMode, Token, tokenize};
use crate::change::coverage::Names;
use crate::change::drift::Name;
use crate::change::unlogged::{ForeignKey, Reaction};

/// Tables have their [folded](Catalogue::folded) names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ForeignKeys {
    pub keys: Vec<ForeignKey>,
    /// The tables whose keys the server must be asked for, because servers differ in what their DDL does.
    pub doubtful: Names,
    /// The tables whose DDL has shown that the server's answer was of a later time, so that earlier changes have
    /// cascaded wrongly in a copy.
    #[serde(skip)]
    pub misjudged: Names,
}

/// Reads the names of tables in a statement that ran in `database`.
#[derive(Clone, Copy)]
struct Scope<'a> {
    catalogue: &'a Catalogue,
    database: &'a str,
}

impl ForeignKeys {
    /// Follows a statement that ran in `database`. `catalogue` is that from before it.
    pub(super) fn apply(&mut self, catalogue: &Catalogue, sql: &str, mode: SqlMode, database: &str) {
        self.statement(Scope { catalogue, database }, Cursor(&tokenize(sql, mode)));
    }

    /// Takes the keys of a table from the answer to `SHOW CREATE TABLE`.
    pub(super) fn set_shown(&mut self, catalogue: &Catalogue, child: &Name, sql: &str) {
        let tokens = tokenize(sql, SqlMode::default());
        let Some(items) = tokens.chunks(1).find_map(|token| Cursor(token).group()) else { return };
        self.keys.retain(|key| key.child != *child);
        items.items().for_each(|item| self.add(Scope { catalogue, database: &child.0 }, child, item));
        self.misjudged.remove(child);
        self.doubtful.remove(child);
    }

    /// Returns the keys that are `usable`, and through which a change of `table` can cascade.
    pub(super) fn reachable(&self, table: &Name, usable: impl Fn(&ForeignKey) -> bool) -> Vec<&ForeignKey> {
        let (mut seen, mut parents, mut found) = (BTreeSet::from([table]), vec![table], Vec::new());
        while let Some(parent) = parents.pop() {
            for key in self.keys.iter().filter(|key| key.parent == *parent && key.changes_rows() && usable(key)) {
                parents.extend(seen.insert(&key.child).then_some(&key.child));
                found.push(key);
            }
        }
        found
    }

    /// Returns `tables` and all that keys connect with them, in either direction.
    pub(super) fn connected(&self, mut tables: Names) -> Names {
        while let Some(key) = self.keys.iter().find(|key| tables.contains(&key.child) != tables.contains(&key.parent)) {
            tables.extend([key.child.clone(), key.parent.clone()]);
        }
        tables
    }

    fn statement(&mut self, scope: Scope<'_>, mut rest: Cursor<'_>) -> Option<()> {
        if rest.eat("SET STATEMENT") {
            rest.seek("FOR");
        }
        let is_optional = rest.eat("CREATE TABLE IF NOT EXISTS");
        if is_optional || rest.eat_any(&["CREATE TABLE", "CREATE OR REPLACE TABLE"]) {
            let name = table_name(&mut rest, scope.database)?;
            if !is_optional || scope.catalogue.get(&name).is_none() {
                let child = scope.catalogue.folded(&name);
                self.keys.retain(|key| key.child != child);
                rest.group()?.items().for_each(|item| self.add(scope, &child, item));
                self.misjudged.remove(&child);
                // Other engines accept keys, and forget them.
                if rest.seek("ENGINE") && !{ rest }.seek("InnoDB") {
                    self.doubtful.insert(child);
                }
            }
        } else if rest.eat("ALTER") {
            while rest.eat_any(&["ONLINE", "IGNORE"]) {}
            rest.eat_any(&["TABLE IF EXISTS", "TABLE"]).then_some(())?;
            let table = scope.name(&mut rest)?;
            skip_wait(&mut rest);
            self.alter(scope, &table, rest);
        } else if rest.eat_any(&["RENAME TABLE", "RENAME TABLES"]) {
            rest.eat("IF EXISTS");
            for mut item in rest.items() {
                let (from, _, to) = (scope.name(&mut item)?, item.seek("TO"), scope.name(&mut item)?);
                self.rename(&from, &to);
            }
        } else if rest.eat_any(&["DROP TABLE", "DROP TABLES"]) {
            rest.eat("IF EXISTS");
            let dropped: Names = rest.items().filter_map(|mut item| scope.name(&mut item)).collect();
            self.keys.retain(|key| !dropped.contains(&key.child));
        } else if rest.eat_any(&["DROP", "CREATE OR REPLACE"]) && rest.eat_any(&["DATABASE", "SCHEMA"]) {
            rest.eat("IF EXISTS");
            let database = scope.catalogue.fold(rest.name()?);
            self.keys.retain(|key| key.child.0 != database);
        }
        Some(())
    }

    /// As in the server, keys are dropped before others are added, and columns are renamed all at once.
    fn alter(&mut self, scope: Scope<'_>, table: &Name, rest: Cursor<'_>) {
        let (mut renamed, mut dropped) = (Vec::new(), Vec::new());
        for mut item in rest.items() {
            let must_exist = item.eat("DROP FOREIGN KEY");
            if must_exist || item.eat("DROP CONSTRAINT") {
                let (is_optional, name) = (item.eat("IF EXISTS"), item.name().unwrap_or_default());
                let is_named = |key: &mut ForeignKey| key.child == *table && key.name.eq_ignore_ascii_case(name);
                if let Some(key) = self.keys.extract_if(.., is_named).last() {
                    dropped.push(key);
                } else if must_exist || self.keys.iter().any(|key| key.child == *table) {
                    self.doubtful.insert(table.clone());
                    self.misjudged.extend((must_exist && !is_optional).then(|| table.clone()));
                }
            } else if item.eat_any(&["CHANGE COLUMN", "CHANGE", "RENAME COLUMN"]) {
                item.eat("IF EXISTS");
                let (from, _, to) = (item.name(), item.eat("TO"), item.name());
                renamed.extend(from.zip(to));
            }
        }
        for key in &mut self.keys {
            let own = key.columns.iter_mut().filter(|_| key.child == *table);
            for column in own.chain(key.referenced.iter_mut().filter(|_| key.parent == *table)) {
                if let Some((_, to)) = renamed.iter().find(|(from, _)| from.to_lowercase() == column.to_lowercase()) {
                    *column = (*to).into();
                }
            }
        }
        for mut item in rest.items() {
            // The number of a new key may or may not count the dropped ones.
            if !dropped.is_empty() && item.is_at(&["ADD FOREIGN KEY", "ADD CONSTRAINT FOREIGN KEY"]) {
                self.doubtful.insert(table.clone());
            }
            if item.eat_any(&["ADD COLUMN", "ADD", "CHANGE", "MODIFY"]) {
                item.group().unwrap_or(item).items().for_each(|item| self.add(scope, table, item));
            }
        }
        if dropped.iter().any(|key| self.keys.contains(key)) {
            self.misjudged.insert(table.clone());
        }
        if let Some(name) = rest.items().filter_map(|item| renamed_to(item, scope.database)).last() {
            self.rename(table, &scope.catalogue.folded(&name));
        }
    }

    fn add(&mut self, scope: Scope<'_>, child: &Name, item: Cursor<'_>) {
        if !{ item }.seek("REFERENCES") {
            return;
        }
        let key = self.declared(scope, child, item);
        // Some servers ignore a key in the definition of a column, and some take the name of an index for its key.
        if key.is_none() || !item.is_at(NO_COLUMN) {
            self.doubtful.insert(child.clone());
        }
        let Some(new) = key else { return };
        let own = || self.keys.iter().filter(|key| key.child == *child);
        let is_known = own().any(|key| ForeignKey { name: new.name.clone(), ..key.clone() } == new);
        if is_known {
            self.misjudged.insert(child.clone());
            self.doubtful.insert(child.clone());
        }
        if own().all(|key| key.name != new.name) {
            self.keys.push(new);
        }
    }

    fn declared(&self, scope: Scope<'_>, child: &Name, mut item: Cursor<'_>) -> Option<ForeignKey> {
        let mut name = if item.eat("CONSTRAINT") && !item.is_at(&["FOREIGN KEY"]) { item.name() } else { None };
        let columns = if item.eat("FOREIGN KEY") {
            item.eat("IF NOT EXISTS");
            name = name.or(item.name());
            column_names(&mut item)?
        } else {
            item.eat_any(&["COLUMN IF NOT EXISTS", "IF NOT EXISTS", "COLUMN"]);
            vec![item.name()?.into()]
        };
        item.seek("REFERENCES");
        // A parent without a database is in that of its child.
        let parent = Scope { database: &child.0, ..scope }.name(&mut item)?;
        let reaction = |event: &str| match () {
            () if { item }.seek(&format!("ON {event} CASCADE")) => Reaction::Cascade,
            () if { item }.seek(&format!("ON {event} SET NULL")) => Reaction::SetNull,
            () => Reaction::Restrict,
        };
        let (on_delete, on_update) = (reaction("DELETE"), reaction("UPDATE"));
        let referenced = column_names(&mut item).filter(|names| names.len() == columns.len())?;
        let name = name.map_or_else(|| self.next_name(child), String::from);
        Some(ForeignKey { name, child: child.clone(), columns, parent, referenced, on_delete, on_update })
    }

    fn next_name(&self, child: &Name) -> String {
        let (prefix, own) = (generated_prefix(child), self.keys.iter().filter(|key| key.child == *child));
        let last = own.filter_map(|key| key.name.strip_prefix(&prefix)?.parse::<u32>().ok()).max();
        format!("{prefix}{}", u64::from(last.unwrap_or(0)) + 1)
    }

    fn rename(&mut self, from: &Name, to: &Name) {
        // The keys of a table that was not captured are unknown.
        if self.doubtful.remove(from) || self.keys.iter().all(|key| key.child != *from) {
            self.doubtful.insert(to.clone());
        }
        for key in &mut self.keys {
            if key.parent == *from {
                key.parent.clone_from(to);
            }
            if key.child == *from {
                key.child.clone_from(to);
                if let Some(number) = key.name.strip_prefix(&generated_prefix(from)) {
                    key.name = generated_prefix(to) + number;
                }
            }
        }
    }
}

impl Scope<'_> {
    fn name(self, rest: &mut Cursor<'_>) -> Option<Name> {
        table_name(rest, self.database).map(|name: TableName| self.catalogue.folded(&name))
    }
}

/// InnoDB numbers the keys that have no name.
fn generated_prefix(child: &Name) -> String {
    format!("{}_ibfk_", child.1)
}

fn column_names(rest: &mut Cursor<'_>) -> Option<Vec<String>> {
    let first = |item: Cursor<'_>| match item.0.first()? {
        Token::Word(name) | Token::Quoted(name) => Some(name.clone()),
        Token::Symbol(_) | Token::Group(_) => None,
    };
    rest.group()?.items().map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::mutate;

    const CHILD: &str = "create table c (a int, b int, foreign key (a) references p (id) on delete cascade)";
    const FIRST: &str = "c_ibfk_1: c.a d.p.id Cascade Restrict";

    fn after(statements: &[&str]) -> ForeignKeys {
        let (mut keys, catalogue, mode) = (ForeignKeys::default(), Catalogue::default(), SqlMode::default());
        for sql in [CHILD].iter().chain(statements) {
            mutate(sql.as_bytes(), |sql| keys.clone().apply(&catalogue, &String::from_utf8_lossy(sql), mode, "d"));
            keys.apply(&catalogue, sql, mode, "d");
        }
        keys
    }

    /// A key is shown with its reactions to a delete and to an update. A `?` follows a doubtful table, and `!` a misjudged one.
    #[test]
    fn keys_follow_the_ddl() {
        let added = "alter table c add constraint k foreign key (a, b) references e.q (x, y) on update set null";
        for (statements, expected) in [
            (&[][..], FIRST),
            (&[added], &format!("{FIRST}; k: c.a+b e.q.x+y Restrict SetNull")),
            (&[added, "alter table c drop constraint K"], FIRST),
            (
                &["alter table c add foreign key (b) references p (id), drop foreign key c_ibfk_1"],
                "c_ibfk_1: c.b d.p.id Restrict Restrict; c?",
            ),
            (&["alter table c change a b int, change b a int"], "c_ibfk_1: c.b d.p.id Cascade Restrict"),
            (&["alter table p rename column ID to k, rename to q"], "c_ibfk_1: c.a d.q.k Cascade Restrict; q?"),
            (&["rename table c to n"], "n_ibfk_1: n.a d.p.id Cascade Restrict"),
            (&["alter table c drop foreign key `1`"], &format!("{FIRST}; c?; c!")),
            (
                &["alter table c add foreign key (a) references p (id) on delete cascade"],
                &format!("{FIRST}; {}; c?; c!", FIRST.replace('1', "2")),
            ),
            (
                &["create table m (a int) engine = MyISAM", "create table i (a int) engine = innodb"],
                &format!("{FIRST}; m?"),
            ),
            (&["create or replace table c (b int references p (id))"], "c_ibfk_1: c.b d.p.id Restrict Restrict; c?"),
            (&["create table n like c", "drop table if exists x, c"], ""),
            (&["drop database d"], ""),
        ] {
            let ForeignKeys { keys, doubtful, misjudged } = after(statements);
            let shown = keys.into_iter().map(|key| {
                let ForeignKey { name, child: (_, child), parent: (database, parent), on_delete, on_update, .. } = key;
                let (columns, referenced) = (key.columns.join("+"), key.referenced.join("+"));
                format!("{name}: {child}.{columns} {database}.{parent}.{referenced} {on_delete:?} {on_update:?}")
            });
            let marked = |names: Names, mark: &'static str| names.into_iter().map(move |(_, table)| table + mark);
            let all: Vec<String> = shown.chain(marked(doubtful, "?")).chain(marked(misjudged, "!")).collect();
            assert_eq!(all.join("; "), expected, "{statements:?}");
        }
    }

    #[test]
    fn a_change_reaches_only_through_keys_that_change_rows() {
        let keys = after(&[
            "create table g (foreign key (a) references c (a) on update cascade, foreign key (b) references g (a) on delete set null)",
            "create table r (foreign key (a) references c (a))",
            "create table x (foreign key (a) references y (a) on delete cascade)",
        ]);
        let name = |table: &str| ("d".to_owned(), table.to_owned());
        let reached: Vec<_> = keys.reachable(&name("p"), |_| true).iter().map(|key| key.name.as_str()).collect();
        assert_eq!(reached, ["c_ibfk_1", "g_ibfk_1", "g_ibfk_2"]);
        assert_eq!(keys.reachable(&name("p"), |key| key.child != name("c")).len(), 0);
        assert_eq!(keys.connected([name("r")].into()), Names::from(["c", "g", "p", "r"].map(name)));
    }

    #[test]
    fn the_stored_form() {
        let golden = r#"{"server_charset":"utf8mb4","ignores_case":false,"databases":{},"foreign_keys":{"keys":[
            {"name":"c_ibfk_1","child":["d","c"],"columns":["a"],"parent":["d","p"],"referenced":["id"],
             "on_delete":"cascade","on_update":"restrict"}],"doubtful":[["d","n"]]}}"#;
        let catalogue: Catalogue = serde_json::from_str(golden).unwrap();
        assert_eq!(catalogue.foreign_keys, Some(after(&["rename table o to n"])));
        assert_eq!(connector::json!(catalogue), golden.parse::<connector::Value>().unwrap());
    }
}
