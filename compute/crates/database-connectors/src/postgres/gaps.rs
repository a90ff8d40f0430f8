//! Finds what the WAL lacks of the captured tables: unlogged tables and generated columns.

use connector::Error;

use super::PostgresSource;
use super::catalogue::HAS_LOGGED_KEY;
use super::connection::Connection;

impl PostgresSource {
    /// Describes each gap, with its way out.
    pub(super) async fn gaps(&self, connection: &mut Connection) -> Result<Vec<String>, Error> {
        let mut gaps = Vec::new();
        let unlogged = self.unlogged_tables(connection).await?;
        if !unlogged.is_empty() {
            gaps.push(format!(
                "unlogged tables cannot be captured: exclude {unlogged}, or run ALTER TABLE … SET LOGGED"
            ));
        }
        let generated = self.generated_columns(connection).await?;
        if !generated.is_empty() {
            gaps.push(format!(
                "the log lacks generated columns: exclude {generated}, and compute them again; \
                 include.generated.columns=true reads those of tables that have a primary key of other columns"
            ));
        }
        Ok(gaps)
    }

    async fn unlogged_tables(&self, connection: &mut Connection) -> Result<String, Error> {
        let query = "SELECT c.oid, nspname, relname, relispartition FROM pg_class c
                     JOIN pg_namespace n ON n.oid = relnamespace
                     WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 2, 3";
        let mut names = Vec::new();
        for [id, schema, name, is_partition] in connection.texts(query).await? {
            if self.settings.captures(&schema, &name)
                || is_partition == "t" && self.captured_name(connection, &id, &schema, &name).await?.is_some()
            {
                names.push(format!("{schema}.{name}"));
            }
        }
        Ok(names.join(", "))
    }

    async fn generated_columns(&self, connection: &mut Connection) -> Result<String, Error> {
        let query = format!(
            "SELECT nspname, relname, attname FROM pg_attrdef
             JOIN pg_attribute a ON (attrelid, attnum) = (adrelid, adnum) JOIN pg_class c ON c.oid = adrelid
             JOIN pg_namespace n ON n.oid = relnamespace
             WHERE attgenerated <> '' AND relpersistence = 'p' AND NOT ({} AND {HAS_LOGGED_KEY}) ORDER BY 1, 2, 3",
            self.reads_generated
        );
        let mut columns = connection.texts(&query).await?;
        columns.retain(|[schema, table, column]| {
            self.settings.captures(schema, table) && self.settings.publishes(schema, table, column)
        });
        Ok(columns.iter().map(|names| names.join(".")).collect::<Vec<_>>().join(", "))
    }
}
