//! Creates and extends the publication, and finds out which of its tables are captured under which names.

use connector::{Error, Output};
use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::connection::Connection;
use super::{Autocreate, PostgresSource, quote};
use crate::change::coverage::{Coverage, Names};

impl PostgresSource {
    /// The publication must be older than the slot, because each change is decoded with the catalogue of its time.
    ///
    /// Returns its captured tables, unless it has all tables.
    pub(super) async fn prepare_publication(
        &self,
        connection: &mut Connection,
        output: &Output,
    ) -> Result<Option<Names>, Error> {
        let name = escape_identifier(&self.publication);
        let has_all = self.has_all_tables(connection).await?;
        let options = if self.via_root { " WITH (publish_via_partition_root = true)" } else { "" };
        let missing = if has_all == Some(true) { String::new() } else { self.missing_tables(connection).await? };
        if has_all == Some(false) && !missing.is_empty() {
            Coverage::restrict(&self.settings, output, &self.published_tables(connection).await?).await?;
        }
        match (self.autocreate, has_all) {
            (_, Some(true)) => return Ok(None),
            (Autocreate::Disabled, None) => {
                return Err(Error::Unavailable(format!("the publication {name} does not exist: create it")));
            }
            (Autocreate::AllTables, None) => {
                return connection
                    .execute(&format!("CREATE PUBLICATION {name} FOR ALL TABLES{options}"))
                    .await
                    .map(|()| None);
            }
            (Autocreate::Filtered, None) if missing.is_empty() => {
                return Err(Error::Unavailable("no table matches the include and exclude lists".into()));
            }
            (Autocreate::Filtered, None) => {
                connection.execute(&format!("CREATE PUBLICATION {name} FOR TABLE {missing}{options}")).await?
            }
            (_, Some(false)) if missing.is_empty() => {}
            // No table is ever removed, because another source may read it.
            (Autocreate::Filtered, Some(false)) => {
                connection.execute(&format!("ALTER PUBLICATION {name} ADD TABLE {missing}")).await?
            }
            (_, Some(false)) => self.warn_of_missing(output, &missing),
        }
        self.published_tables(connection).await.map(Some)
    }

    /// Reports the captured tables that the publication lacks, unless they are those in `reported`. A table leaves the
    /// publication when it is dropped, so this also finds one that was created again or replaced by renaming.
    pub(super) async fn check_publication(
        &self,
        connection: &mut Connection,
        output: &Output,
        reported: &mut String,
    ) -> Result<(), Error> {
        if self.has_all_tables(connection).await? == Some(false) {
            let missing = self.missing_tables(connection).await?;
            if !missing.is_empty() && missing != *reported {
                Coverage::restrict(&self.settings, output, &self.published_tables(connection).await?).await?;
                self.warn_of_missing(output, &missing);
            }
            *reported = missing;
        }
        Ok(())
    }

    fn warn_of_missing(&self, output: &Output, missing: &str) {
        let name = escape_identifier(&self.publication);
        let remedy = match self.autocreate {
            Autocreate::Filtered => format!("restart the source, which adds {missing}"),
            _ => format!("run ALTER PUBLICATION {name} ADD TABLE {missing} and restart the source"),
        };
        output.warn(&format!("the publication lacks tables that the lists include: exclude them, or {remedy}"));
    }

    /// Returns `None` if the publication does not exist.
    async fn has_all_tables(&self, connection: &mut Connection) -> Result<Option<bool>, Error> {
        let literal = escape_literal(&self.publication);
        let query = format!("SELECT puballtables FROM pg_publication WHERE pubname = {literal}");
        Ok(connection.texts(&query).await?.pop().map(|[has_all]| has_all == "t"))
    }

    async fn published_tables(&self, connection: &mut Connection) -> Result<Names, Error> {
        let literal = escape_literal(&self.publication);
        let query = format!(
            "SELECT c.oid, nspname, relname FROM pg_publication_tables JOIN pg_namespace n ON nspname = schemaname
             JOIN pg_class c ON relnamespace = n.oid AND relname = tablename WHERE pubname = {literal}"
        );
        let mut names = Names::new();
        for [id, schema, table] in connection.texts(&query).await? {
            names.extend(self.captured_name(connection, &id, &schema, &table).await?);
        }
        Ok(names)
    }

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

    /// Lists, for a statement, the captured tables that the publication lacks.
    async fn missing_tables(&self, connection: &mut Connection) -> Result<String, Error> {
        let query = format!(
            "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
             WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND c.oid >= 16384
               AND (nspname, relname) NOT IN (SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = {0})
               AND NOT EXISTS (SELECT FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = {0}
                               AND prrelid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))))",
            escape_literal(&self.publication)
        );
        let tables = connection.texts(&query).await?;
        let captured = tables.iter().filter(|[schema, table]| self.settings.captures(schema, table));
        Ok(captured.map(|[schema, table]| format!("ONLY {}", quote(schema, table))).collect::<Vec<_>>().join(", "))
    }
}
