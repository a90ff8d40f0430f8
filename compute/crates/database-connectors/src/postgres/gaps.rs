//! Reports what the WAL lacks of the captured tables: unlogged tables, attached partitions and generated columns.

use std::collections::HashSet;

use connector::{Error, Output};
use postgres_protocol::escape::escape_literal;

use super::connection::Connection;
use super::{PostgresSource, quote};

/// What the earlier checks of one stream have found.
#[derive(Default)]
pub(super) struct Seen {
    unlogged: String,
    generated: String,
    /// A checksum of `pg_inherits`. The partitions are listed only when it has changed.
    inheritance: Vec<[String; 2]>,
    /// The id of each partition with that of the transaction that attached it. `None` before the first check.
    partitions: Option<HashSet<(String, String)>>,
}

impl PostgresSource {
    /// The first check must come before the slot is advanced, because the slot tells which partitions are new.
    pub(super) async fn check_gaps(
        &self,
        connection: &mut Connection,
        output: &Output,
        seen: &mut Seen,
    ) -> Result<(), Error> {
        let unlogged = self.unlogged_tables(connection).await?;
        if !unlogged.is_empty() && unlogged != seen.unlogged {
            output.warn(&format!(
                "unlogged tables cannot be captured: exclude {unlogged}, or run ALTER TABLE … SET LOGGED"
            ));
        }
        seen.unlogged = unlogged;
        let generated = self.generated_columns(connection).await?;
        if !generated.is_empty() && generated != seen.generated {
            output.warn(&format!("generated columns cannot be captured: exclude {generated}, and compute them again"));
        }
        seen.generated = generated;

        let checksum =
            "SELECT count(*), coalesce(sum(hashtext(i.inhrelid || ' ' || i.xmin || ' ' || relpersistence::text)), 0)
                        FROM pg_inherits i JOIN pg_class c ON c.oid = inhrelid";
        let inheritance = connection.texts(checksum).await?;
        if inheritance == seen.inheritance {
            return Ok(());
        }
        let query = format!(
            "SELECT c.oid, i.xmin, nspname, relname, age(i.xmin) BETWEEN 0 AND age(catalog_xmin)
             FROM pg_inherits i JOIN pg_class c ON c.oid = inhrelid JOIN pg_namespace n ON n.oid = relnamespace
             JOIN pg_replication_slots ON slot_name = '{}'
             WHERE relispartition AND relkind IN ('r', 'p') AND relpersistence = 'p'",
            self.slot
        );
        let mut partitions = HashSet::new();
        for [id, transaction, schema, name, is_recent] in connection.texts(&query).await? {
            let partition = (id, transaction);
            let is_new = seen.partitions.as_ref().map_or(is_recent == "t", |known| !known.contains(&partition));
            if is_new && self.has_unpublished_rows(connection, &partition, &schema, &name).await? {
                output.warn(&format!(
                    "the rows that {schema}.{name} had when it became a partition may be missing: take a new snapshot"
                ));
            }
            partitions.insert(partition);
        }
        (seen.inheritance, seen.partitions) = (inheritance, Some(partitions));
        Ok(())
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
        let query = "SELECT nspname, relname, attname FROM pg_attrdef
                     JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) JOIN pg_class c ON c.oid = adrelid
                     JOIN pg_namespace n ON n.oid = relnamespace
                     WHERE attgenerated <> '' AND relpersistence = 'p' ORDER BY 1, 2, 3";
        let mut columns = connection.texts(query).await?;
        columns.retain(|[schema, table, column]| {
            self.settings.captures(schema, table) && self.settings.publishes(schema, table, column)
        });
        Ok(columns.iter().map(|names| names.join(".")).collect::<Vec<_>>().join(", "))
    }

    async fn has_unpublished_rows(
        &self,
        connection: &mut Connection,
        (id, transaction): &(String, String),
        schema: &str,
        name: &str,
    ) -> Result<bool, Error> {
        if self.captured_name(connection, id, schema, name).await?.is_none() {
            return Ok(false);
        }
        let query = format!(
            "SELECT puballtables AND to_jsonb(p)->>'pubviaroot' IS DISTINCT FROM 'true',
                    has_table_privilege({0}::oid, 'SELECT') AND NOT row_security_active({0}::oid)
                        AND has_schema_privilege({1}, 'USAGE')
             FROM pg_publication p WHERE pubname = {2}",
            escape_literal(id),
            escape_literal(schema),
            escape_literal(&self.publication)
        );
        let Some([keeps_name, is_readable]) = connection.texts(&query).await?.pop() else { return Ok(false) };
        // A table that was captured under its own name has already published its rows.
        if keeps_name == "t" && self.settings.captures(schema, name) {
            return Ok(false);
        }
        let (table, transaction) = (quote(schema, name), escape_literal(transaction));
        // The stream waits for this query, so it reads only a sample. Older rows are usually stored first.
        let sample = format!("SELECT xmin AS writer FROM {table} LIMIT 10000");
        let older = format!("SELECT FROM ({sample}) s WHERE age(writer) >= age({transaction}::xid) LIMIT 1");
        Ok(is_readable != "t" || !connection.texts::<0>(&older).await?.is_empty())
    }
}
