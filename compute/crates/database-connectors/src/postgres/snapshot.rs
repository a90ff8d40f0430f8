//! Publishes the rows that the tables have at one position of the WAL.

use connector::{Error, Output};
use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::catalogue::{Described, attributes};
use super::connection::{self, Connection, Mode};
use super::pgoutput::{Field, Lsn, Relation};
use super::{Offset, PostgresSource, quote};
use crate::change::coverage::{Coverage, Names};
use crate::change::drift::{Drifts, Name};
use crate::change::transaction::Number;
use crate::change::{Change, Origin, Place, Publisher, now_ms};
use crate::reader::Malformed;

impl PostgresSource {
    /// Returns the offset at which the changes after the snapshot begin.
    ///
    /// If a snapshot was `interrupted`, the changes since then are published first. Without them, a row that the former
    /// snapshot has published and that was deleted afterwards would stay in the topic's view for ever.
    ///
    /// The tables that are `covered` are left out, unless DDL has made their snapshot due. Such a snapshot is repeated
    /// until the new coverage and drifts are stored. With `topic.mode=database`, it is the next transaction.
    pub(super) async fn snapshot(
        &self,
        connection: &mut Connection,
        output: &Output,
        system: String,
        interrupted: Option<Offset>,
        has_slot: bool,
        covered: Option<&Coverage>,
    ) -> Result<Offset, Error> {
        // Only a new slot comes with a snapshot.
        let [process] = connection.one("SELECT pg_backend_pid()").await?;
        let temporary = format!("hulse_snapshot_{process}");
        let slot = if has_slot { format!("{temporary} TEMPORARY") } else { format!("\"{}\"", self.slot) };
        connection.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ").await?;
        let [_, lsn] = connection.one(&format!("CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput USE_SNAPSHOT")).await?;
        let lsn = Lsn::parse(&lsn)?;
        let due = Drifts::due(&self.settings, output)?;
        let tables = self.lock_tables(connection, covered, &due).await?;
        let enums = tables.iter().flat_map(|(described, _)| &described.enums).map(|(_, id)| *id);
        self.store_labels(connection, output, enums, "true").await?;
        output.clear_error();

        let mut next = None;
        if let Some(offset) = interrupted {
            let changes = Connection::open(&self.endpoint, Mode::Replication).await?;
            next = self.stream(changes, output, offset, Some(lsn)).await?;
        }
        let number = next.or_else(|| Number::begin_snapshot(&self.settings, output));
        let in_snapshot = covered.is_none() || number.is_some();
        let offset = Offset { system, lsn: lsn.0, in_snapshot, next: number.map(Number::next) };
        self.checkpoint(output, &offset);
        output.flush().await?;

        let mut publisher = Publisher::new(&self.settings, output, number);
        if next.is_some() {
            publisher.replace((&due.names() | &Drifts::dropped(&self.settings, output)?).into_iter().collect());
        }
        let place = Place::Wal { database: self.database(), lsn: lsn.0 };
        let origin = Origin { time_ms: now_ms(), transaction: None, index: 0, ends_transaction: false, place };
        let mut read = Names::new();
        for (described, query) in tables {
            let name = (described.table.schema.clone(), described.table.name.clone());
            let truncates = due.truncates(&self.settings, &name);
            publisher.property.clone_from(&described.partitions);
            // Several partitions may have the name.
            if read.insert(name) && truncates {
                publisher.publish(&described.table, Change::Truncate, origin).await?;
            }
            connection.query(&query).await?;
            let mut rows = 0_u64;
            while let Some(row) = connection.row().await? {
                let fields = connection::fields(&row)?.into_iter().map(|field| field.map_or(Field::Null, Field::Text));
                publisher.publish(&described.table, Change::Read(&described.values(fields)?), origin).await?;
                rows += 1;
            }
            tracing::info!(
                schema = described.table.schema,
                table = described.table.name,
                rows,
                "snapshot of table read"
            );
        }
        let mut emptied = Names::new();
        for drift in due.unread(&self.settings, &read) {
            if is_gone(connection, &drift.name).await? {
                publisher.empty(drift.name.clone(), origin).await?;
                emptied.insert(drift.name.clone());
            }
        }
        let next = publisher.end_snapshot().await?;
        due.settle(&self.settings, output, [&read, &emptied]).await?;
        connection.execute("COMMIT").await?;
        if has_slot {
            connection.execute(&format!("DROP_REPLICATION_SLOT {temporary}")).await?;
        }
        Ok(Offset { in_snapshot: false, next, ..offset })
    }

    /// Keeps the captured tables from being altered, and returns each with the query for its rows.
    async fn lock_tables(
        &self,
        connection: &mut Connection,
        covered: Option<&Coverage>,
        due: &Drifts,
    ) -> Result<Vec<(Described, String)>, Error> {
        // Row filters and column lists exist since PostgreSQL 15.
        let query = format!(
            "SELECT DISTINCT ON (nspname, relname)
                    c.oid, nspname, relname, relkind, to_jsonb(p)->>'rowfilter', to_jsonb(p)->>'attnames'
             FROM pg_publication_tables p JOIN pg_namespace n ON nspname = schemaname
             JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
             WHERE {} ORDER BY 2, 3",
            self.is_own_publication()
        );
        let mut tables = Vec::new();
        for [id, schema, name, kind, row_filter, listed] in connection.texts(&query).await? {
            let Some(captured) = self.captured_name(connection, &id, &schema, &name).await? else { continue };
            let id: u32 = id.parse().map_err(|_| Malformed("a table's id is not a number"))?;
            let mut condition = if row_filter.is_empty() { "true".into() } else { format!("({row_filter})") };
            match due.get(&captured) {
                _ if covered.is_none_or(|covered| !covered.has(&captured.0, &captured.1)) => {}
                None => continue,
                Some(drift) if due.truncates(&self.settings, &captured) || drift.parts.contains(&id) => {}
                Some(drift) if kind == "p" => {
                    let parts: Vec<String> = drift.parts.iter().map(u32::to_string).collect();
                    condition += &format!(" AND tableoid = ANY ('{{{}}}')", parts.join(","));
                }
                // The table counts as read even if the partitions that had changed are gone.
                Some(_) => condition = "false".into(),
            }
            let target = format!("{}{}", if kind == "p" { "" } else { "ONLY " }, quote(&schema, &name));
            connection.execute(&format!("LOCK TABLE {target} IN ACCESS SHARE MODE")).await?;
            // A table that was rewritten between the snapshot and the lock would look empty.
            let rewritten = format!(
                "SELECT 1 FROM pg_class WHERE relfilenode <> pg_relation_filenode(oid)
                 AND (oid = {id} OR oid IN (SELECT relid FROM pg_partition_tree({id})))"
            );
            if !connection.texts::<0>(&rewritten).await?.is_empty() {
                return Err(Error::Unavailable(format!("{schema}.{name} was rewritten as the snapshot began")));
            }
            let listed: Option<Vec<String>> = serde_json::from_str(&listed).ok();
            let mut columns = attributes(connection, id, "attgenerated = ''").await?;
            columns.retain(|column| listed.as_ref().is_none_or(|names| names.contains(&column.name)));
            let relation = Relation { id, schema, name, logs_whole_rows: false, columns };
            let described = Described::new(connection, self, relation, captured).await?;
            let names: Vec<_> =
                described.relation.columns.iter().map(|column| escape_identifier(&column.name)).collect();
            tables.push((described, format!("SELECT {} FROM {target} WHERE {condition}", names.join(", "))));
        }
        if tables.is_empty() && covered.is_none() {
            tracing::warn!(publication = self.publication, "no table of the publication is captured");
        }
        Ok(tables)
    }
}

/// Returns whether no table stores rows under this name. One that has only left the publication still has its rows.
async fn is_gone(connection: &mut Connection, (schema, table): &Name) -> Result<bool, Error> {
    let id = format!("to_regclass({})", escape_literal(&quote(schema, table)));
    let query = format!(
        "SELECT FROM pg_class WHERE relkind = 'r' AND (oid = {id} OR oid IN (SELECT relid FROM pg_partition_tree({id})))"
    );
    Ok(connection.texts::<0>(&query).await?.is_empty())
}
