//! Tells what a statement does to rows without logging them. No I/O.

use super::catalogue::{Catalogue, TableName, renamed_to, skip_wait, table_name};
use super::definition::{Definition, Kind, NO_COLUMN};
use super::tokens::{Cursor, SqlMode, tokenize};
use crate::change::drift::Cause;

/// The storage engine applies these actions of foreign keys, and the binlog has no rows for them.
pub(super) const CASCADES: &[&str] = &["ON DELETE CASCADE", "ON DELETE SET", "ON UPDATE CASCADE", "ON UPDATE SET"];

const CHANGED: Cause = Cause::Changed(None);

/// The effects of some statements, on captured tables and on others.
#[derive(Debug, Default)]
pub(super) struct Unlogged {
    pub causes: Vec<(TableName, Cause)>,
    /// The tables that have got one of [`CASCADES`].
    pub cascades: Vec<TableName>,
}

impl Unlogged {
    /// `catalogue` is that from before the statement, which ran in `database`.
    pub(super) fn add(&mut self, catalogue: &Catalogue, sql: &str, mode: SqlMode, database: &str) {
        if !matches!(sql, "BEGIN" | "COMMIT") {
            self.statement(catalogue, Cursor(&tokenize(sql, mode)), database);
        }
    }

    fn statement(&mut self, catalogue: &Catalogue, mut rest: Cursor<'_>, database: &str) -> Option<()> {
        if rest.eat("SET STATEMENT") {
            rest.seek("FOR");
        }
        let replaces = rest.eat("CREATE OR REPLACE TABLE");
        if replaces || rest.eat_any(&["CREATE TABLE IF NOT EXISTS", "CREATE TABLE"]) {
            let name = table_name(&mut rest, database)?;
            self.causes.extend((replaces && catalogue.get(&name).is_some()).then(|| (name.clone(), Cause::Removed)));
            self.cascades.extend(has_any(rest.group()?, CASCADES).then_some(name));
        } else if rest.eat_any(&["ALTER ONLINE", "ALTER"]) {
            self.alter(catalogue, rest, database)?;
        } else if rest.eat_any(&["RENAME TABLE", "RENAME TABLES"]) {
            rest.eat("IF EXISTS");
            for mut item in rest.items() {
                self.causes.push((table_name(&mut item, database)?, Cause::Dropped));
                item.seek("TO");
                self.causes.push((table_name(&mut item, database)?, CHANGED));
            }
        } else if rest.eat_any(&["DROP TABLE", "DROP TABLES"]) {
            let is_optional = rest.eat("IF EXISTS");
            let names = rest.items().filter_map(|mut item| table_name(&mut item, database));
            let dropped = names.filter(|name| !is_optional || catalogue.get(name).is_some());
            self.causes.extend(dropped.map(|name| (name, Cause::Dropped)));
        } else if rest.eat_any(&["DROP", "CREATE OR REPLACE"]) && rest.eat_any(&["DATABASE", "SCHEMA"]) {
            rest.eat("IF EXISTS");
            let database = catalogue.fold(rest.name()?);
            for table in catalogue.databases.get(&database)?.tables.keys() {
                self.causes.push((TableName { database: database.clone(), table: table.clone() }, Cause::Dropped));
            }
        }
        Some(())
    }

    fn alter(&mut self, catalogue: &Catalogue, mut rest: Cursor<'_>, database: &str) -> Option<()> {
        // This deletes the rows that break a new constraint, and cuts the values that do not fit.
        let ignores = rest.eat("IGNORE");
        rest.eat_any(&["TABLE IF EXISTS", "TABLE"]).then_some(())?;
        let name = table_name(&mut rest, database)?;
        skip_wait(&mut rest);
        let has = |keywords: &[&str]| has_any(rest, keywords);
        let replaces = ignores || has(&["EXCHANGE PARTITION", "IMPORT TABLESPACE", "IMPORT PARTITION"]);
        if replaces || has(&["DROP PARTITION", "TRUNCATE PARTITION", "CONVERT PARTITION"]) {
            self.causes.push((name.clone(), Cause::Removed));
        }
        let definitions = catalogue.get(&name).and_then(|before| Some((before, before.altered(rest)?)));
        let changes = definitions.is_none_or(|(before, after)| {
            !before.former_names.is_subset(&after.former_names)
                || rest.items().any(|item| sets_values(item, before, &after))
        });
        if replaces || changes || has(&["CONVERT TABLE"]) {
            self.causes.push((name.clone(), CHANGED));
        }
        self.cascades.extend(has(CASCADES).then(|| name.clone()));
        // The table that a partition is exchanged with, becomes, or was.
        for (keywords, cause) in [
            ("WITH TABLE", Cause::Removed),
            ("WITH TABLE", CHANGED),
            ("TO TABLE", CHANGED),
            ("CONVERT TABLE", Cause::Dropped),
        ] {
            let mut other = rest;
            other.seek(keywords);
            self.causes.extend(table_name(&mut other, database).map(|other| (other, cause)));
        }
        let new_name = rest.items().filter_map(|item| renamed_to(item, database)).last()?;
        self.causes.extend([(name, Cause::Dropped), (new_name, CHANGED)]);
        Some(())
    }
}

/// Whether an item of `ALTER TABLE` may give the existing rows values that a copy does not have under that name.
fn sets_values(mut item: Cursor<'_>, before: &Definition, after: &Definition) -> bool {
    let is_computed = |column: Cursor<'_>| has_any(column, &["AS", "SERIAL"]);
    if item.eat("ADD") {
        item.eat("COLUMN");
        let is_optional = item.eat("IF NOT EXISTS");
        let mut columns = item.group().unwrap_or(item).items().filter(|column| !column.is_at(NO_COLUMN));
        return columns.any(|mut column| match column.name().and_then(|name| before.position(name)) {
            Some(_) => !is_optional,
            None => {
                is_computed(column)
                    || has_any(column, &["NOT NULL", "AUTO_INCREMENT", "PRIMARY"])
                    // On older servers, such a column cannot be NULL.
                    || column.is_at(&["TIMESTAMP"]) && !has_any(column, &["NULL"])
                    || column.seek("DEFAULT") && !column.eat("NULL")
            }
        });
    }
    let renames = item.eat("CHANGE");
    if !renames && !item.eat("MODIFY") {
        return item.eat("RENAME COLUMN");
    }
    item.eat("COLUMN");
    item.eat("IF EXISTS");
    let name = item.name().unwrap_or_default();
    let kinds = [before, after].map(|table| table.position(name).map(|at| &table.columns[at].kind));
    // The server refuses an integer or a text that does not fit, but rounds the other types.
    let keeps_values = matches!(
        kinds,
        [None, _]
            | [Some(Kind::Signed | Kind::Unsigned), Some(Kind::Signed | Kind::Unsigned)]
            | [Some(Kind::Text(_)), Some(Kind::Text(_))]
            | [Some(Kind::Enum(_)), Some(Kind::Enum(_))]
    );
    !keeps_values || renames && item.name() != Some(name) || is_computed(item)
}

fn has_any(tokens: Cursor<'_>, choices: &[&str]) -> bool {
    choices.iter().any(|keywords| { tokens }.seek(keywords))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::mutate;

    /// After a table's name, `+` is a change, `-` a removal, `!` a drop, and `>` a cascade.
    #[test]
    fn statements_that_change_rows() {
        let (mut catalogue, mode) = (Catalogue::default(), SqlMode::default());
        catalogue.apply("create table t (id int primary key, a text, d decimal(9,3), gone int)", mode, "d", |_| true);
        catalogue.apply("alter table t drop Gone", mode, "d", |_| true);
        for (sql, expected) in [
            ("alter table t add GONE int", "t+"),
            ("alter table t add b int, add (c int default null, key (c)), drop d, modify id bigint", ""),
            ("alter table t alter a set default 'x', change a a longtext, add if not exists d int default 1", ""),
            ("alter table t add b int default 1", "t+"),
            ("alter table t add (b int, c int not null)", "t+"),
            ("alter table t add b int as (id)", "t+"),
            ("alter table t drop a, add a text", "t+"),
            ("alter table t change a b text", "t+"),
            ("alter table t rename column a to b", "t+"),
            ("alter table t modify d decimal(9,1)", "t+"),
            ("alter table t drop partition p, q", "t-"),
            ("alter table t exchange partition p with table u", "t- t+ u- u+"),
            ("alter table t rename to u", "t! u+"),
            ("rename table t to o, n to t", "t! o+ n! t+"),
            ("drop table if exists t, u", "t!"),
            ("drop database d", "t!"),
            ("create or replace table t (id int references u (id) on delete set null)", "t- t>"),
            ("alter table t add foreign key (id) references u (id) on delete cascade", "t>"),
        ] {
            mutate(sql.as_bytes(), |sql| Unlogged::default().add(&catalogue, &String::from_utf8_lossy(sql), mode, "d"));
            let mut found = Unlogged::default();
            found.add(&catalogue, sql, mode, "d");
            let causes = found.causes.into_iter().map(|(name, cause)| match cause {
                Cause::Changed(_) | Cause::Joined(_) => name.table + "+",
                Cause::Removed => name.table + "-",
                Cause::Dropped => name.table + "!",
            });
            let all: Vec<String> = causes.chain(found.cascades.into_iter().map(|name| name.table + ">")).collect();
            assert_eq!(all.join(" "), expected, "{sql}");
        }
    }
}
