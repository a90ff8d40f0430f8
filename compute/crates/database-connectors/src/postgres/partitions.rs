//! Finds out under which name the changes of a partition are captured.

use connector::Error;
use postgres_protocol::escape::escape_literal;

use super::PostgresSource;
use super::connection::Connection;

impl PostgresSource {
    /// Returns the name of a table if that is captured, or else that of the nearest captured table of which it is a
    /// partition.
    pub(super) async fn captured_name(
        &self,
        connection: &mut Connection,
        id: &str,
        schema: &str,
        table: &str,
    ) -> Result<Option<(String, String)>, Error> {
        if self.settings.captures(schema, table) {
            return Ok(Some((schema.into(), table.into())));
        } else if self.settings.excludes(schema, table) {
            return Ok(None);
        }
        let query = format!(
            "SELECT nspname, relname FROM pg_partition_ancestors({}::oid) WITH ORDINALITY AS a(id, place)
             JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace WHERE place > 1 ORDER BY place",
            escape_literal(id)
        );
        let mut ancestors = connection.texts(&query).await?.into_iter();
        Ok(ancestors.find(|[schema, table]| self.settings.captures(schema, table)).map(Into::into))
    }

    /// Returns whether a table is gone, so that nothing tells any more whether it was a captured partition.
    pub(super) async fn may_be_dropped_partition(&self, connection: &mut Connection, id: u32) -> Result<bool, Error> {
        let query = format!(
            "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
             WHERE relkind = 'p' AND NOT EXISTS (SELECT FROM pg_class WHERE oid = {id})"
        );
        Ok(connection.texts(&query).await?.iter().any(|[schema, table]| self.settings.captures(schema, table)))
    }

    /// Returns whether a table may have been a partition of a captured one at the slot's position: it was altered
    /// since, and has the same columns. The catalogue keeps no other trace of `DETACH PARTITION`.
    pub(super) async fn may_be_detached_partition(&self, connection: &mut Connection, id: u32) -> Result<bool, Error> {
        let columns = "SELECT attname FROM pg_attribute WHERE attnum > 0 AND NOT attisdropped AND attrelid";
        let query = format!(
            "SELECT nspname, p.relname FROM pg_class p JOIN pg_namespace n ON n.oid = p.relnamespace,
                 pg_class c JOIN pg_attribute created ON attrelid = c.oid AND attname = 'ctid', pg_replication_slots
             WHERE p.relkind = 'p' AND c.oid = coalesce(pg_partition_root({id}), {id}) AND slot_name = '{}'
               AND NOT c.xmin = created.xmin AND age(c.xmin) <= age(catalog_xmin) AND c.oid <> p.oid
               AND ARRAY({columns} = c.oid ORDER BY 1) = ARRAY({columns} = p.oid ORDER BY 1)",
            self.slot
        );
        Ok(connection.texts(&query).await?.iter().any(|[schema, table]| self.settings.captures(schema, table)))
    }
}
