//! Keeps what depends on the types or the key that a [`Reshaping`] replaces: defaults, comments and foreign keys.
//!
//! Only the database can tell what still fits, so each is restored by a statement of its own. The statements are logged
//! before the change, because a crash in between would leave them undone.

use connector::Error;

use super::reshape::Reshaping;
use super::row::{Column, Table};
use super::{Dialect, Options, Session};

const DEFAULT: &str = "
    SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
    WHERE adrelid = to_regclass($1) AND attname = $2";

/// Returns a JSON array of statements. A former key that others refer to stays unique until a row of the source proves
/// otherwise. The table may have been emptied, so the references are validated separately where PostgreSQL allows that.
const FOREIGN_KEYS: &str = "
    WITH keys AS (
        SELECT p.oid AS key, f.oid, f.conrelid::regclass AS child, f.conname, f.convalidated AND relkind = 'r' AS waits
        FROM pg_constraint p JOIN pg_constraint f ON f.conindid = p.conindid AND f.contype = 'f' AND f.conparentid = 0
        JOIN pg_class c ON c.oid = f.conrelid WHERE p.conrelid = to_regclass($1) AND p.contype = 'p')
    SELECT json_agg(statement ORDER BY step)::text FROM (
        SELECT 1, format('ALTER TABLE %s ADD %s', $1, regexp_replace(pg_get_constraintdef(key), '^PRIMARY KEY', 'UNIQUE'))
        FROM keys
        UNION SELECT 2, format('ALTER TABLE %s ADD CONSTRAINT %I %s%s', child, conname, pg_get_constraintdef(oid),
                               CASE WHEN waits THEN ' NOT VALID' END) FROM keys
        UNION SELECT 3, format('ALTER TABLE %s VALIDATE CONSTRAINT %I', child, conname) FROM keys WHERE waits
    ) AS steps(step, statement)";

/// The statements that restore what a change takes from a table.
pub(super) struct Dependants(Vec<String>);

impl Dependants {
    /// To be called before the change, which it announces in the log.
    pub(super) async fn read(
        session: &mut dyn Session,
        dialect: Dialect,
        table: &Table,
        change: &Reshaping<'_>,
    ) -> Result<Dependants, Error> {
        let root = &table.root;
        let mut statements = Vec::new();
        for (column, of) in &change.retyped {
            let name = &column.quoted;
            statements.extend(match dialect {
                // Without the query, a default that cannot be converted would fail each insert that uses it.
                Dialect::Postgres => session.text(DEFAULT, &[root, &column.name]).await?.map(|default| {
                    let default = format!("({default})::text::{of}");
                    format!("SELECT {default}; ALTER TABLE {root} ALTER COLUMN {name} SET DEFAULT {default}")
                }),
                Dialect::Mariadb => {
                    kept_attributes(column).map(|kept| format!("ALTER TABLE {root} MODIFY COLUMN {name} {of}{kept}"))
                }
            });
        }
        // MariaDB refuses to drop a key that a foreign key needs.
        if change.replaces_key
            && dialect == Dialect::Postgres
            && let Some(text) = session.text(FOREIGN_KEYS, &[root]).await?
        {
            let found = serde_json::from_str::<Vec<String>>(&text);
            statements.extend(found.map_err(|error| Error::unavailable("the foreign keys cannot be read", &error))?);
        }
        let afterwards = statements.join("; ");
        tracing::warn!(statement = change.statement, afterwards, "the table gets the source's types or key");
        Ok(Dependants(statements))
    }

    pub(super) async fn restore(self, options: &Options) {
        for statement in self.0 {
            if let Err(error) = async { options.session().await?.execute(&statement).await }.await {
                tracing::warn!(statement, %error, "cannot restore what depended on the former type or key");
            }
        }
    }
}

/// Returns MariaDB's definition of a column without what belongs to its type, if it has a default or a comment.
fn kept_attributes(column: &Column) -> Option<String> {
    let all = column.attributes.as_deref()?;
    let kept = &all[[" DEFAULT ", " COMMENT "].iter().filter_map(|word| all.find(word)).min()?..];
    let kept = kept.rsplit_once(" CHECK (").map_or(kept, |(before, _)| before);
    (kept != " DEFAULT NULL").then(|| format!("{}{kept}", if column.is_not_null { " NOT NULL" } else { "" }))
}
