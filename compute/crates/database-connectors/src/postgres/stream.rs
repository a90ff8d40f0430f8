//! Publishes the changes that the replication slot sends, and advances the slot.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use connector::changes::SUPERSEDED;
use connector::values::Value;
use connector::{Error, Output};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::{Instant, sleep, timeout};

use super::catalogue::Described;
use super::connection::{self, Connection, Mode};
use super::labels::Labels;
use super::pgoutput::{self, Field, Lsn, Message, Relation};
use super::superseded::Superseded;
use super::{Offset, PostgresSource, quote};
use crate::change::drift::{Cause, Drifts};
use crate::change::settings::Repair;
use crate::change::transaction::Number;
use crate::change::{Change, Origin, Place, Publisher, now_ms};
use crate::reader::Malformed;

/// How often the server is told the stored offset.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the publication is compared with the tables that exist.
const PUBLICATION_INTERVAL: Duration = Duration::from_secs(10);
/// How long the server may be silent before it is asked for a reply, and before it counts as gone.
const QUIET: Duration = Duration::from_secs(10);
const SILENCE: Duration = Duration::from_secs(300);

const GENERATED: &str = "the generated columns of a changed row";
const KEY_HOLDER: &str = "the row that has taken a deferrable key";

struct Stream<'a> {
    source: &'a PostgresSource,
    output: &'a Output,
    publisher: Publisher<'a>,
    /// `None` for a table that is not captured.
    tables: HashMap<u32, Option<Described>>,
    /// The replication connection takes no queries while it streams.
    catalogue: Option<Connection>,
    transaction: Option<Origin<'a>>,
    /// The latest change. It waits for the next message, which tells whether it ends its transaction.
    held: Option<Bytes>,
    superseded: Superseded,
    labels: Labels,
    /// The drifts of the snapshot up to which this stream reads, if there is one.
    due: Drifts,
}

impl PostgresSource {
    /// Publishes the transactions that commit after `offset`, up to `until`, or without that until a snapshot is due.
    /// Returns the number of the next one, with `topic.mode=database`.
    pub(super) async fn stream(
        &self,
        mut connection: Connection,
        output: &Output,
        mut offset: Offset,
        until: Option<Lsn>,
    ) -> Result<Option<Number>, Error> {
        let is_paired = self.find_publication(&mut connection).await?.is_some_and(|found| found.is_paired);
        let publication = self.quoted_publications()[..=usize::from(is_paired)].join(",").replace('\'', "''");
        let (slot, from) = (&self.slot, Lsn(offset.lsn));
        let options = format!("(proto_version '1', publication_names '{publication}')");
        connection.query(&format!("START_REPLICATION SLOT \"{slot}\" LOGICAL {from} {options}")).await?;
        while connection.receive().await?.0 != b'W' {}
        tracing::info!(slot, %from, "reading changes");

        let publisher = Publisher::new(&self.settings, output, offset.next);
        let mut stream = Stream {
            source: self,
            output,
            publisher,
            tables: HashMap::new(),
            catalogue: None,
            transaction: None,
            held: None,
            superseded: Superseded::default(),
            labels: Labels::default(),
            due: if until.is_some() { Drifts::due(&self.settings, output)? } else { Drifts::default() },
        };
        let (mut heard_at, mut told_at) = (Instant::now(), Instant::now());
        let mut checked_at = Instant::now();
        let mut checksum = String::new();
        let mut sequences = HashMap::new();
        if until.is_none() {
            let catalogue = reopened(&mut stream.catalogue, self).await?;
            self.check_ddl(catalogue, output, None, &mut checksum).await?;
            self.publish_sequences(catalogue, &stream.publisher, &mut sequences).await?;
        }
        let mut is_snapshot_due = false;
        let works = if until.is_some() { Output::clear_error } else { Output::connected };
        loop {
            let mut must_reply = false;
            match timeout(STATUS_INTERVAL, connection.receive()).await.ok().transpose()? {
                Some((b'd', data)) => {
                    let message = pgoutput::parse(&data)?;
                    let reached = match message {
                        Message::Keepalive { end, wants_reply } => {
                            must_reply = wants_reply;
                            stream.transaction.is_none().then_some(end)
                        }
                        Message::Begin { commit, .. } if until.is_some_and(|until| commit >= until) => break,
                        Message::Commit { end } => Some(end),
                        _ => None,
                    };
                    stream.handle(message, &data).await?;
                    // The offset also follows the WAL of other tables, or the server would keep all of that.
                    if let Some(reached) = reached.filter(|reached| reached.0 > offset.lsn) {
                        offset.next = stream.publisher.commit().await?;
                        offset.lsn = reached.min(until.unwrap_or(reached)).0;
                        self.checkpoint(output, &offset);
                        works(output);
                    }
                    if until.is_some_and(|until| offset.lsn >= until.0) {
                        break;
                    }
                    heard_at = Instant::now();
                }
                Some((b'c' | b'C', _)) => return Err(Error::Unavailable("PostgreSQL has ended replication".into())),
                Some(_) => {}
                // Only progress or rest clears the error, which a change that cannot be read would raise again at once.
                None => works(output),
            }
            if heard_at.elapsed() > SILENCE {
                return Err(Error::Unavailable(format!("PostgreSQL has sent nothing for {SILENCE:?}")));
            }
            if must_reply || told_at.elapsed() >= STATUS_INTERVAL {
                let stored = Lsn(Offset::parse(output.stored(&self.offset_name))?.map_or(0, |stored| stored.lsn));
                let wants_reply = heard_at.elapsed() > QUIET || until.is_some();
                connection.copy_data(&pgoutput::status(stored, now_ms(), wants_reply)).await?;
                told_at = Instant::now();
            }
            if until.is_none() && checked_at.elapsed() >= PUBLICATION_INTERVAL {
                let catalogue = reopened(&mut stream.catalogue, self).await?;
                self.check_publication(catalogue, output).await?;
                self.check_ddl(catalogue, output, None, &mut checksum).await?;
                self.publish_sequences(catalogue, &stream.publisher, &mut sequences).await?;
                is_snapshot_due = !Drifts::due(&self.settings, output)?.is_empty();
                checked_at = Instant::now();
            }
            if is_snapshot_due && stream.transaction.is_none() {
                break;
            }
        }
        connection.close().await;
        Ok(offset.next.filter(|_| self.settings.has_transactions))
    }
}

impl Stream<'_> {
    async fn handle(&mut self, message: Message<'_>, data: &Bytes) -> Result<(), Error> {
        let is_captured = |id: &u32| !matches!(self.tables.get(id), Some(None));
        match message {
            Message::Begin { time_ms, xid, commit } => {
                let place = Place::Wal { database: self.source.database(), lsn: commit.0 };
                let transaction = Some(xid.into());
                self.transaction = Some(Origin { time_ms, transaction, index: 0, ends_transaction: false, place });
            }
            Message::Commit { .. } => {
                if let Some(origin) = &mut self.transaction {
                    origin.ends_transaction = true;
                }
                self.release().await?;
                self.transaction = None;
            }
            Message::Relation(relation) => self.define(relation).await?,
            Message::Row { relation, .. } if !is_captured(&relation) => {}
            Message::Row { .. } | Message::Truncate { .. } => {
                self.release().await?;
                self.held = Some(data.clone());
            }
            Message::Keepalive { .. } | Message::Other => {}
        }
        Ok(())
    }

    async fn define(&mut self, relation: Relation) -> Result<(), Error> {
        let (id, source, Relation { schema, name, .. }) = (relation.id, self.source, &relation);
        let connection = reopened(&mut self.catalogue, source).await?;
        let described = match source.captured_name(connection, &id.to_string(), schema, name).await? {
            Some(captured) => {
                let settings = &source.settings;
                // Other tables may have had this name meanwhile, whose rows the copy could not tell apart.
                if settings.has_transactions
                    && settings.repair == Repair::Replace
                    && !has_its_name(connection, &relation).await?
                {
                    Drifts::record(settings, self.output, &[(captured.clone(), Cause::Removed)], |_| None).await?;
                }
                let is_in_snapshot = !settings.has_transactions
                    && self.due.get(&captured).is_some_and(|drift| drift.is_unpublished && drift.parts.contains(&id));
                // Without a key, a copy would have such rows twice.
                Some(Described::new(connection, source, relation, captured).await?)
                    .filter(|described| !(is_in_snapshot && described.key.is_empty()))
            }
            None => {
                if source.may_be_dropped_partition(connection, id).await? {
                    self.output.warn(&format!(
                        "{schema}.{name} was dropped: if it was a captured partition, its last changes are missing"
                    ));
                } else if source.may_be_detached_partition(connection, id).await? {
                    self.output.warn(&format!(
                        "if {schema}.{name} was detached from a captured table, its last changes there may be missing"
                    ));
                }
                None
            }
        };
        // The stored definitions miss a type that came and went between two looks, as in a table that is new.
        if let (Some(new), Some(Some(old))) = (&described, self.tables.get(&id))
            && source.settings.has_transactions
            && new.has_other_types(old, &source.settings)
        {
            new.record_as_changed(&source.settings, self.output).await?;
        }
        // The held change may be of the former definition.
        if matches!(self.tables.get(&id), Some(Some(_))) {
            self.release().await?;
        }
        self.tables.insert(id, described);
        Ok(())
    }

    /// Publishes the held change.
    async fn release(&mut self) -> Result<(), Error> {
        let Some(data) = self.held.take() else { return Ok(()) };
        let transaction = self.transaction.as_mut().ok_or(Malformed("a change is outside a transaction"))?;
        let begun = *transaction;
        transaction.index += 1;
        let origin = |at: Lsn| Origin { place: Place::Wal { database: self.source.database(), lsn: at.0 }, ..begun };
        let table = |id| self.tables.get(&id).map(Option::as_ref).ok_or(Malformed("a change is of an unknown table"));
        match pgoutput::parse(&data)? {
            Message::Row { at, relation, mut before, mut after, is_insert } => {
                let Some(described) = table(relation)? else { return Ok(()) };
                for fields in before.iter_mut().map(|before| &mut before.fields).chain(&mut after) {
                    fields.resize(fields.len() + described.generated, Field::Null);
                }
                let former = before.as_ref().map(|before| &before.fields[..]);
                let mut is_superseded = self.superseded.follow(&described.relation, former, after.as_deref());
                let present;
                let mut generated = None;
                if let Some(fields) = after.as_ref().filter(|_| described.generated > 0) {
                    let connection = reopened(&mut self.catalogue, self.source).await?;
                    let read = generated_fields(connection, described, fields, begun).await;
                    generated = row_or_warning(read, GENERATED, &mut self.catalogue, self.source, self.output).await?;
                }
                let partial = after.as_ref().filter(|fields| fields.contains(&Field::Unchanged)).cloned();
                let vacated =
                    before.as_ref().filter(|before| vacates_deferrable_key(described, before, after.as_deref()));
                let mut holder = None;
                if let Some(before) = vacated {
                    let connection = reopened(&mut self.catalogue, self.source).await?;
                    let read = key_holder(connection, self.source, described, &before.fields, begun).await;
                    holder = row_or_warning(read, KEY_HOLDER, &mut self.catalogue, self.source, self.output).await?;
                }
                let before = before.map(|before| former_row(described, before)).transpose()?;
                let mut after = after.map(|fields| described.values(fields.into_iter())).transpose()?;
                for (new, old) in after.iter_mut().flatten().zip(before.iter().flatten()) {
                    if *new == Value::Unchanged && *old != Value::Absent {
                        *new = old.clone();
                    }
                }
                if let (Some(after), Some(row)) = (&mut after, &generated) {
                    match described.values(present_fields(row)?).map_err(Error::from) {
                        Ok(row) => {
                            let first = row.len() - described.generated;
                            after[first..].clone_from_slice(&row[first..]);
                        }
                        Err(error) => self.output.warn(&format!("cannot read {GENERATED}: {error}")),
                    }
                }
                // A changed key is published as an insert, in which "unchanged" would refer to nothing.
                if let (Some(before), Some(after), Some(fields)) = (&before, &mut after, partial)
                    && after.contains(&Value::Unchanged)
                    && !self.source.settings.has_transactions
                    && described.table.changes_key(before, after)
                {
                    let connection = reopened(&mut self.catalogue, self.source).await?;
                    let read = unchanged_fields(connection, &described.relation, &fields, begun).await;
                    if let Ok(row) = &read
                        && self.source.settings.publishes_all_rows()
                    {
                        let row: Option<Vec<_>> =
                            row.as_deref().map(present_fields).transpose()?.map(Iterator::collect);
                        is_superseded = self.superseded.add(&described.relation, &fields, row.as_deref());
                    }
                    let what = "the large values of a row whose key has changed";
                    present = row_or_warning(read, what, &mut self.catalogue, self.source, self.output).await?;
                    // A later change may have deleted the row or moved it again.
                    if let Some(row) = &present {
                        let pairs = after.iter_mut().zip(described.values(present_fields(row)?).unwrap_or_default());
                        pairs.filter(|(new, _)| **new == Value::Unchanged).for_each(|(new, present)| *new = present);
                    }
                }
                if let Some(row) = after.as_deref().filter(|row| !self.labels.has_checked(described, row)) {
                    let connection = reopened(&mut self.catalogue, self.source).await?;
                    let transaction = begun.transaction.unwrap_or(0);
                    self.labels.check(self.source, connection, self.output, (described, row), transaction).await?;
                }
                let change = match (before.as_deref(), after.as_deref()) {
                    (_, Some(row)) if is_insert => Change::Create(row),
                    (before, Some(after)) => Change::Update { before, after },
                    (Some(row), None) => Change::Delete(row),
                    (None, None) => return Err(Malformed("a change has no row").into()),
                };
                self.publisher.property.clone_from(&described.partitions);
                let ends_transaction = begun.ends_transaction && holder.is_none();
                let (own, flag) = (Origin { ends_transaction, ..origin(at) }, is_superseded.then_some(SUPERSEDED));
                self.publisher.publish_with(&described.table, change, own, flag).await?;
                if let Some(row) = holder {
                    // The type of a column may have changed since this transaction.
                    match described.values(present_fields(&row)?).map_err(Error::from) {
                        Ok(row) => self.publisher.publish(&described.table, Change::Create(&row), origin(at)).await?,
                        Err(error) => self.output.warn(&format!("cannot read {KEY_HOLDER}: {error}")),
                    }
                }
            }
            Message::Truncate { at, relations } => {
                for relation in relations {
                    self.superseded.forget_table(relation);
                    let Some(Described { relation, table, partitions, .. }) = table(relation)? else { continue };
                    let is_whole = (&relation.schema, &relation.name) == (&table.schema, &table.name);
                    if is_whole && !self.source.settings.misses_truncations {
                        self.publisher.property.clone_from(partitions);
                        self.publisher.publish(table, Change::Truncate, origin(at)).await?;
                    } else {
                        let found = [((table.schema.clone(), table.name.clone()), Cause::Removed)];
                        Drifts::record(&self.source.settings, self.output, &found, |_| None).await?;
                    }
                }
            }
            _ => unreachable!("only changes are held"),
        }
        Ok(())
    }
}

/// The server may have closed a connection that has been idle for long.
async fn reopened<'c>(kept: &'c mut Option<Connection>, source: &PostgresSource) -> Result<&'c mut Connection, Error> {
    if let Some(mut open) = kept.take()
        && open.execute("SELECT 1").await.is_ok()
    {
        return Ok(kept.insert(open));
    }
    Ok(kept.insert(Connection::open(&source.endpoint, Mode::Queries).await?))
}

/// Returns whether a table has neither been dropped nor renamed since the log has described it.
async fn has_its_name(
    connection: &mut Connection,
    Relation { id, schema, name, .. }: &Relation,
) -> Result<bool, Error> {
    let query = format!(
        "SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
         WHERE c.oid = {id} AND nspname = {} AND relname = {}",
        escape_literal(schema),
        escape_literal(name)
    );
    Ok(!connection.texts::<0>(&query).await?.is_empty())
}

/// Turns a failed read into a warning, unless the table is locked or the server cannot be reached at all.
async fn row_or_warning(
    read: Result<Option<Bytes>, Error>,
    what: &str,
    catalogue: &mut Option<Connection>,
    source: &PostgresSource,
    output: &Output,
) -> Result<Option<Bytes>, Error> {
    let error = match read {
        Err(error) if !connection::is_lock_timeout(&error) => error,
        read => return read,
    };
    *catalogue = None;
    reopened(catalogue, source).await?;
    output.warn(&format!("cannot read {what}: {error}"));
    Ok(None)
}

fn present_fields(row: &[u8]) -> Result<impl ExactSizeIterator<Item = Field<'_>>, Error> {
    Ok(connection::fields(row)?.into_iter().map(|field| field.map_or(Field::Null, Field::Text)))
}

/// Whether a row gives up a key that another row may have taken earlier in the transaction, as in `SET id = id + 1`.
fn vacates_deferrable_key(described: &Described, before: &pgoutput::Before<'_>, after: Option<&[Field<'_>]>) -> bool {
    let differs = |column: &usize| after.is_none_or(|after| after.get(*column) != before.fields.get(*column));
    described.is_deferrable && described.key.iter().any(differs)
}

/// Reads the row that has the deferrable key of `former` now. The log cannot tell, because two rows may be equal.
async fn key_holder(
    connection: &mut Connection,
    source: &PostgresSource,
    described: &Described,
    former: &[Field<'_>],
    origin: Origin<'_>,
) -> Result<Option<Bytes>, Error> {
    let relation = &described.relation;
    let query = format!(
        "SELECT to_jsonb(p)->>'rowfilter' FROM pg_publication_tables p WHERE (pubname, schemaname, tablename) = ({})",
        [&source.publication, &relation.schema, &relation.name].map(|name| escape_literal(name)).join(", ")
    );
    let row_filter = connection.texts(&query).await?.pop().filter(|[filter]| !filter.is_empty());
    let mut conditions = key_conditions(relation, former, |column| described.key.contains(&column))?;
    conditions.extend(row_filter.map(|[filter]| format!("({filter})")));
    let selected: Vec<String> = relation.columns.iter().map(|column| escape_identifier(&column.name)).collect();
    present_row(connection, relation, &selected, &conditions, origin).await
}

/// Reads the unchanged fields of a row. The others are null.
async fn unchanged_fields(
    connection: &mut Connection,
    relation: &Relation,
    fields: &[Field<'_>],
    origin: Origin<'_>,
) -> Result<Option<Bytes>, Error> {
    let conditions = key_conditions(relation, fields, |column| relation.columns[column].is_identity)?;
    let names = relation.columns.iter().map(|column| escape_identifier(&column.name)).zip(fields);
    let selected: Vec<String> =
        names.map(|(name, field)| if *field == Field::Unchanged { name } else { "NULL".into() }).collect();
    present_row(connection, relation, &selected, &conditions, origin).await
}

/// Reads the generated fields of a row. The others are null.
async fn generated_fields(
    connection: &mut Connection,
    Described { relation, key, generated, .. }: &Described,
    fields: &[Field<'_>],
    origin: Origin<'_>,
) -> Result<Option<Bytes>, Error> {
    let conditions = key_conditions(relation, fields, |column| key.contains(&column))?;
    let logged = relation.columns.len() - generated;
    let mut selected = vec!["NULL".to_owned(); logged];
    selected.extend(relation.columns[logged..].iter().map(|column| escape_identifier(&column.name)));
    present_row(connection, relation, &selected, &conditions, origin).await
}

fn key_conditions(
    relation: &Relation,
    fields: &[Field<'_>],
    is_key: impl Fn(usize) -> bool,
) -> Result<Vec<String>, Error> {
    let key = relation.columns.iter().zip(fields).enumerate().filter(|(index, _)| is_key(*index));
    key.map(|(_, (column, field))| match field {
        Field::Text(text) => Ok(format!("{} = {}", escape_identifier(&column.name), escape_literal(text))),
        _ => Err(Error::Unavailable("the key itself has a large value".into())),
    })
    .collect()
}

/// Reads a row as it is now. If that is newer than the change at `origin`, the log has it later too.
async fn present_row(
    connection: &mut Connection,
    relation: &Relation,
    selected: &[String],
    conditions: &[String],
    origin: Origin<'_>,
) -> Result<Option<Bytes>, Error> {
    // A commit is sent a moment before other sessions see it.
    let running = format!("SELECT FROM pg_locks WHERE transactionid = '{}'", origin.transaction.unwrap_or(0));
    let began = Instant::now();
    while !connection.texts::<0>(&running).await?.is_empty() {
        if began.elapsed() > QUIET {
            return Err(Error::Unavailable(format!("its transaction is not visible after {QUIET:?}")));
        }
        sleep(Duration::from_millis(5)).await;
    }
    let table = quote(&relation.schema, &relation.name);
    // A table that inherits from this one has keys of its own.
    let is_own = format!("(tableoid = {} OR pg_partition_root(tableoid) IS NOT NULL)", relation.id);
    let query = format!("SELECT {} FROM {table} WHERE {} AND {is_own}", selected.join(", "), conditions.join(" AND "));
    // The query may wait behind DDL, that for the source's own snapshot, and the snapshot for this stream.
    connection.query(&format!("SET LOCAL lock_timeout = '10s'; {query}")).await?;
    let mut found = None;
    while let Some(row) = connection.row().await? {
        found.get_or_insert(row);
    }
    Ok(found)
}

fn former_row<'a>(described: &Described, before: pgoutput::Before<'a>) -> Result<Vec<Value<'a>>, Malformed> {
    let mut values = described.values(before.fields.into_iter())?;
    for (value, column) in values.iter_mut().zip(&described.relation.columns) {
        if before.is_only_identity && !column.is_identity {
            *value = Value::Absent;
        }
    }
    values.iter_mut().rev().take(described.generated).for_each(|value| *value = Value::Absent);
    Ok(values)
}
