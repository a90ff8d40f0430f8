//! Gives the tables of a copy in PostgreSQL the places that they have among the source's partitions.
//!
//! Nothing changes unless the copy has the parent as a partitioned table. A table is attached just before the commit,
//! because the transaction may still have to delete its rows from the default partition.
//!
//! **Invariant:** no commit leaves a changed partition outside its parent.

use connector::Error;
use postgres_protocol::escape::escape_literal;

use super::super::Dialect;
use super::super::ddl::Shape;
use super::Target;
use crate::change::drift::Name;
use crate::change::transaction::Number;
use crate::change::unlogged::{Level, Partitioning};

const PLACE: &str = "
    SELECT json_build_array(relkind = 'p', (
        SELECT json_build_array(nspname, p.relname) FROM pg_inherits JOIN pg_class p ON p.oid = inhparent
        JOIN pg_namespace n ON n.oid = p.relnamespace WHERE inhrelid = c.oid AND c.relispartition))::text
    FROM pg_class c WHERE oid = to_regclass($1)";

/// The name of a table while its rows are moved.
const FORMER: &str = "hulse_former";

/// A table that is attached before the next commit. The names are quoted.
pub(super) struct Attachment {
    parent: String,
    table: String,
    bound: String,
    /// The table has the rows, and is not partitioned itself.
    is_leaf: bool,
    /// The table and the transaction of the change that needs it.
    cause: Option<(Name, Number)>,
}

struct Place {
    is_partitioned: bool,
    parent: Option<String>,
}

impl Target {
    /// Creates the missing levels, and detaches those that have left their parents. `shape` is that of the last level.
    pub(super) async fn place(&mut self, partitioning: &Partitioning, shape: Option<Shape<'_>>) -> Result<(), Error> {
        let (options, Some(leaf)) = (self.options.clone(), partitioning.levels.last()) else { return Ok(()) };
        let others = partitioning.others.iter().map(|other| self.name_of(other)).collect::<Result<Vec<_>, _>>()?;
        let may_alter = |need: String| {
            let refusal = || Error::Rejected(format!("the source's partitions need `{need}`, and autoEvolve is off"));
            (options.creates || options.evolves).then(|| need.clone()).ok_or_else(refusal)
        };
        for level in &partitioning.levels {
            let table = self.name_of(&level.table)?;
            let parent = self.place_of(&table).await?.and_then(|place| place.parent);
            if let Some(parent) = parent.filter(|parent| others.contains(parent)) {
                self.alter(&may_alter(format!("ALTER TABLE {parent} DETACH PARTITION {table}"))?).await?;
            }
        }
        // The copy may have fewer levels than the source.
        let is_placed = self.place_of(&self.name_of(&leaf.table)?).await?.is_some_and(|place| place.parent.is_some());
        for [upper, level] in partitioning.levels.array_windows() {
            let (parent, table) = (self.name_of(&upper.table)?, self.name_of(&level.table)?);
            let place = self.place_of(&table).await?;
            let needs_nothing = place.as_ref().map_or(is_placed, |place| place.parent.is_some());
            if needs_nothing || !self.place_of(&parent).await?.is_some_and(|place| place.is_partitioned) {
                continue;
            }
            let bound = level.bound.as_deref().and_then(checked_bound);
            let bound = bound.ok_or_else(|| Error::Rejected(format!("attach {table} to {parent} yourself")))?;
            if place.is_none() && !options.creates {
                return Err(Error::Rejected(super::missing_table(&table)));
            }
            may_alter(format!("ALTER TABLE {parent} ATTACH PARTITION {table} {bound}"))?;
            if let Some(shape) = shape {
                self.fitted(&parent, shape, None).await?;
            }
            if place.is_none() {
                let key = partition_key(level).ok_or_else(|| Error::Rejected(format!("create {table} yourself")))?;
                self.alter(&format!("CREATE TABLE {table} (LIKE {parent} INCLUDING ALL EXCLUDING IDENTITY){key}"))
                    .await?;
            }
            if self.attachments.iter().all(|pending| pending.table != table) {
                let (is_leaf, cause) = (std::ptr::eq(level, leaf), self.current.clone());
                self.attachments.push(Attachment { parent, table, bound, is_leaf, cause });
            }
        }
        Ok(())
    }

    /// Performs the pending attachments in the open transaction.
    pub(super) async fn attach(&mut self) -> Result<(), Error> {
        for attachment in std::mem::take(&mut self.attachments) {
            let Attachment { parent, table, bound, is_leaf, cause } = &attachment;
            self.current.clone_from(cause);
            self.session.execute("SAVEPOINT attachment").await?;
            let attach = format!("ALTER TABLE {parent} ATTACH PARTITION {table} {bound}");
            if let Err(error) = self.session.execute(&attach).await {
                self.session.execute("ROLLBACK TO attachment").await?;
                // Its columns are not defined like the parent's, or it lacks a constraint.
                let differs = error.to_string().ends_with("(42804)") && *is_leaf && self.options.creates;
                if !differs || !self.owns(table).await? {
                    return Err(Error::Rejected(format!("cannot attach {table} to {parent}: {error}")));
                }
                self.rebuild(&attachment).await?;
            }
            self.session.execute("RELEASE attachment").await?;
            self.forget_tables();
            tracing::info!(table, parent, "partition attached");
        }
        Ok(())
    }

    /// Replaces a table that `autoCreate` has made before it was known as a partition.
    async fn rebuild(&mut self, Attachment { parent, table, bound, .. }: &Attachment) -> Result<(), Error> {
        let options = self.options.clone();
        let former = options.layout(self.session.as_mut(), table).await?.table;
        let mut columns = options.layout(self.session.as_mut(), parent).await?.table.columns;
        columns.retain(|column| former.columns.iter().any(|other| other.name == column.name));
        let names: Vec<_> = columns.iter().map(|column| column.quoted.as_str()).collect();
        let values: Vec<_> =
            columns.iter().map(|column| format!("{}::text::{}", column.quoted, column.type_name)).collect();
        let statements = format!(
            "CREATE TEMPORARY TABLE {FORMER} AS TABLE ONLY {table}; DROP TABLE {table};
             CREATE TABLE {table} PARTITION OF {parent} {bound};
             INSERT INTO {table} ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM pg_temp.{FORMER};
             DROP TABLE pg_temp.{FORMER}",
            names.join(", "),
            values.join(", ")
        );
        self.session.set_foreign_keys(false).await?;
        let outcome = self.session.execute(&statements).await;
        outcome.map_err(|error| Error::Rejected(format!("cannot make {table} a partition of {parent}: {error}")))
    }

    async fn place_of(&mut self, table: &str) -> Result<Option<Place>, Error> {
        let Some(found) = self.session.text(PLACE, &[table]).await? else { return Ok(None) };
        let (is_partitioned, parent): (bool, Option<(String, String)>) =
            serde_json::from_str(&found).map_err(|error| Error::unavailable("cannot read a table's parent", &error))?;
        let parent = parent.map(|(schema, name)| super::qualified(Dialect::Postgres, &schema, &name)).transpose()?;
        Ok(Some(Place { is_partitioned, parent }))
    }
}

/// Writes a bound again from its parts, so that a message cannot put anything but constants into a statement.
fn checked_bound(mut rest: &str) -> Option<String> {
    const WORDS: &str = "DEFAULT FOR VALUES IN FROM TO WITH MODULUS REMAINDER MINVALUE MAXVALUE NULL TRUE FALSE";
    let is_in_word = |character: char| character.is_ascii_alphanumeric() || "+-.".contains(character);
    let mut parts = Vec::new();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            ' ' => 1,
            '(' | ')' | ',' => {
                parts.push(first.to_string());
                1
            }
            '\'' => {
                let mut length = 0;
                while rest[length..].starts_with('\'') {
                    length += rest[length + 1..].find('\'')? + 2;
                }
                parts.push(escape_literal(&rest[1..length - 1].replace("''", "'")));
                length
            }
            _ => {
                let word = &rest[..rest.find(|character| !is_in_word(character)).unwrap_or(rest.len())];
                let is_number = word.parse::<f64>().is_ok() && word.ends_with(|last: char| last.is_ascii_digit());
                (is_number || WORDS.split(' ').any(|known| known.eq_ignore_ascii_case(word))).then_some(())?;
                parts.push(word.into());
                word.len()
            }
        };
        rest = &rest[length..];
    }
    Some(parts.join(" "))
}

/// Returns the end of the statement that creates a level, or `None` if its key has an expression.
fn partition_key(level: &Level) -> Option<String> {
    let Some((strategy, columns)) = &level.key else { return Some(String::new()) };
    let strategy =
        ["RANGE", "LIST", "HASH"].into_iter().find(|name| name.starts_with(strategy.to_ascii_uppercase()))?;
    let names: Option<Vec<_>> = columns.iter().map(|name| Dialect::Postgres.quote(name.as_ref()?).ok()).collect();
    Some(format!(" PARTITION BY {strategy} ({})", names?.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::mutate;

    #[test]
    fn a_bound_has_only_constants() {
        for (bound, expected) in [
            ("DEFAULT", Some("DEFAULT")),
            ("FOR VALUES WITH (modulus 4, remainder 0)", Some("FOR VALUES WITH ( modulus 4 , remainder 0 )")),
            ("FOR VALUES FROM (MINVALUE) TO ('-1.5', 2e+3)", Some("FOR VALUES FROM ( MINVALUE ) TO ( '-1.5' , 2e+3 )")),
            (r"FOR VALUES IN ('', 'é''s', 'a\', NULL)", Some(r"FOR VALUES IN ( '' , 'é''s' ,  E'a\\' , NULL )")),
            ("FOR VALUES IN (now())", None),
            ("DEFAULT; DEFAULT", None),
            ("DEFAULT --1", None),
            ("FOR VALUES IN ('a'')", None),
        ] {
            assert_eq!(checked_bound(bound).as_deref(), expected);
            mutate(bound.as_bytes(), |bytes| drop(checked_bound(&String::from_utf8_lossy(bytes))));
        }
    }
}
