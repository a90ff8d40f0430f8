//! What the sources of change data share: a change to a row, and how it is published.

pub(crate) mod coverage;
mod debezium;
pub(crate) mod drift;
mod geometry;
mod json;
mod maxwell;
pub(crate) mod settings;
pub(crate) mod transaction;
pub(crate) mod unlogged;

use std::collections::HashSet;
use std::sync::Arc;

use connector::schema::{self, Encoding};
use connector::values::change::{self, ExactValues};
use connector::values::time::{DAY_NANOS, time_text};
use connector::values::{self, Type, Value};
use connector::{Error, OutgoingMessage, Output, Schema, SchemaType, SourceRecord};

use self::drift::Name;
use self::settings::{Decimals, Envelope, Settings};
use self::transaction::{Number, Stamper, Step};

/// What Debezium publishes by default for a large value that an update has not changed.
pub(crate) const PLACEHOLDER: &str = "__debezium_unavailable_value";

/// A captured table with the columns that it has at one place in the log.
#[derive(Debug, PartialEq)]
pub(crate) struct Table {
    /// MySQL's database or PostgreSQL's schema.
    pub schema: String,
    pub name: String,
    /// `None` is the source's destination topic.
    topic: Option<Arc<str>>,
    columns: Vec<Column>,
    /// The indexes of the columns that make the message key.
    key: Vec<usize>,
    /// The property that gives each message the types of its columns.
    types: String,
}

#[derive(Debug, PartialEq)]
struct Column {
    name: String,
    /// The type as the payload has it.
    of: Type,
    /// The name as JSON, with its colon.
    label: Vec<u8>,
    is_published: bool,
    /// The property `hulse.encoded` has the fingerprint of the value.
    needs_type: bool,
    encoding: change::Encoding,
}

/// Each row has one value for each column of its table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change<'r> {
    /// A row of the snapshot.
    Read(&'r [Value<'r>]),
    Create(&'r [Value<'r>]),
    Update {
        before: Option<&'r [Value<'r>]>,
        after: &'r [Value<'r>],
    },
    Delete(&'r [Value<'r>]),
    Truncate,
}

/// When and where a change happened.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub time_ms: i64,
    pub transaction: Option<u64>,
    /// The number of earlier changes in the transaction.
    pub index: u64,
    pub ends_transaction: bool,
    pub place: Place<'a>,
}

#[derive(Clone, Copy)]
pub(crate) enum Place<'a> {
    Binlog { server_id: u32, gtid: Option<&'a str>, file: &'a str, position: u64, row: usize },
    Wal { database: &'a str, lsn: u64 },
}

/// Sends changes to their topics.
pub(crate) struct Publisher<'a> {
    settings: &'a Settings,
    output: &'a Output,
    schema: Option<Arc<Schema>>,
    /// The latest row of the snapshot. It is held back, because the last one is marked.
    held: Option<SourceRecord>,
    /// The tables of which a truncation was reported as not published.
    truncated: HashSet<String>,
    /// Only with `topic.mode=database`.
    stamper: Option<Stamper>,
    /// Foreign keys may have changed further rows for the next changes, and the log lacks those.
    pub cascades: bool,
    /// One of the properties in [`unlogged`], for the next changes.
    pub property: Option<(&'static str, String)>,
}

impl Table {
    /// `primary_key` has the names of the key's columns, which `message.key.columns` may replace.
    pub(crate) fn new(
        settings: &Settings,
        (schema, name): (&str, &str),
        mut typed: Vec<values::Column>,
        primary_key: &[String],
    ) -> Result<Table, String> {
        let encoding = match settings.envelope {
            Envelope::Maxwell => change::Encoding::Maxwell,
            Envelope::Debezium => {
                typed.iter_mut().for_each(|column| column.of = debezium::published_type(settings, &column.of));
                change::Encoding::Debezium {
                    text_decimals: settings.decimals == Decimals::String,
                    hex_bytes: settings.hex_bytes,
                }
            }
        };
        let is_published = |column: &values::Column| settings.publishes(schema, name, &column.name);
        let column = |column: &values::Column| {
            let mut label = Vec::new();
            json::write(&mut label, &column.name);
            label.push(b':');
            Column {
                name: column.name.clone(),
                of: column.of.clone(),
                label,
                is_published: is_published(column),
                needs_type: encoding.needs_type(&column.of),
                encoding,
            }
        };
        let columns: Vec<Column> = typed.iter().map(column).collect();
        let find = |key: &String| {
            (columns.iter().position(|column| column.name == *key))
                .or_else(|| columns.iter().position(|column| column.name.eq_ignore_ascii_case(key)))
                .ok_or_else(|| format!("the table {schema}.{name} has no column `{key}` for the message key"))
        };
        let key: Vec<usize> =
            settings.key_columns(schema, name).unwrap_or(primary_key).iter().map(find).collect::<Result<_, _>>()?;
        typed.retain(is_published);
        let key_names = key.iter().map(|index| columns[*index].name.clone()).collect();
        let types =
            change::Table { schema: schema.into(), name: name.into(), key: key_names, columns: typed, encoding }
                .into_property();
        Ok(Table { schema: schema.into(), name: name.into(), topic: settings.topic(schema, name), columns, key, types })
    }

    /// Returns a table that was dropped, for its truncation. It has no columns.
    pub(crate) fn dropped(settings: &Settings, (schema, name): Name) -> Table {
        let encoding = change::Encoding::Debezium { text_decimals: false, hex_bytes: false };
        let types = change::Table {
            schema: schema.clone(),
            name: name.clone(),
            key: Vec::new(),
            columns: Vec::new(),
            encoding,
        };
        let topic = settings.topic(&schema, &name);
        Table { schema, name, topic, columns: Vec::new(), key: Vec::new(), types: types.into_property() }
    }

    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    /// PostgreSQL may log only some columns of the former row. The others are unavailable, and not changed keys.
    pub(crate) fn changes_key(&self, before: &[Value<'_>], after: &[Value<'_>]) -> bool {
        self.key.iter().any(|column| before[*column] != after[*column] && before[*column] != Value::Absent)
    }

    /// Adds the types to a message, and those values of its row that the payload does not have exactly.
    fn with_properties(&self, settings: &Settings, mut message: OutgoingMessage, row: &[Value<'_>]) -> OutgoingMessage {
        let (mut exact, mut encoded, mut published) = (ExactValues::default(), Vec::new(), Vec::new());
        let (mut commas, mut ambiguous) = (0, Vec::new());
        for (_, column, value) in self.published(row) {
            let is_inexact = is_inexact(settings, &column.of, value);
            if is_inexact || column.needs_type {
                published.clear();
                match settings.envelope {
                    Envelope::Debezium => debezium::write(settings, &mut published, &column.of, value),
                    Envelope::Maxwell => maxwell::write(&mut published, &column.of, value),
                }
                if column.encoding.is_misread(&column.of, &published) {
                    ambiguous.push(change::encoded_fingerprint(&published).to_string());
                }
            }
            if is_inexact {
                exact.add(&column.name, &published, value);
            }
            if column.needs_type {
                encoded.extend(std::iter::repeat_n(b',', std::mem::take(&mut commas)));
                json::write(&mut encoded, &change::encoded_fingerprint(&published));
            }
            commas += 1;
        }
        if !encoded.is_empty() {
            message.properties.push((change::ENCODED.into(), String::from_utf8(encoded).expect("it has only ASCII")));
        }
        message.properties.extend((!ambiguous.is_empty()).then(|| (change::AMBIGUOUS.into(), ambiguous.join(","))));
        message.properties.push((change::TYPES.into(), self.types.clone()));
        message.properties.extend(exact.into_property().map(|text| (change::EXACT.into(), text)));
        message
    }

    /// Returns the values of an update's former row that the payload does not have exactly.
    fn exact_before(&self, settings: &Settings, row: &[Value<'_>]) -> Option<String> {
        let mut exact = ExactValues::default();
        for (_, column, value) in
            self.published(row).filter(|(_, column, value)| is_inexact(settings, &column.of, value))
        {
            let mut published = Vec::new();
            debezium::write(settings, &mut published, &column.of, value);
            exact.add(&column.name, &published, value);
        }
        exact.into_property()
    }

    /// Returns `row` up to the last column of the key, with null in the other columns.
    fn only_key<'r>(&self, row: &[Value<'r>]) -> Vec<Value<'r>> {
        let end = self.key.iter().max().map_or(0, |last| last + 1);
        (0..end).map(|index| if self.key.contains(&index) { row[index].clone() } else { Value::Null }).collect()
    }

    /// The published columns with their values in `row`, and their indexes.
    fn published<'r>(&'r self, row: &'r [Value<'r>]) -> impl Iterator<Item = (usize, &'r Column, &'r Value<'r>)> {
        let all = self.columns.iter().zip(row).enumerate();
        all.filter(|(_, (column, _))| column.is_published).map(|(index, (column, value))| (index, column, value))
    }
}

impl Change<'_> {
    fn step(self) -> Step {
        match self {
            Change::Read(_) | Change::Create(_) => Step::Insert,
            Change::Update { .. } => Step::Update,
            Change::Delete(_) => Step::Delete,
            Change::Truncate => Step::Truncate,
        }
    }
}

impl Place<'_> {
    fn text(self) -> String {
        match self {
            Place::Binlog { gtid: Some(gtid), .. } => gtid.into(),
            Place::Binlog { file, position, .. } => format!("{file}:{position}"),
            Place::Wal { lsn, .. } => lsn.to_string(),
        }
    }
}

impl<'a> Publisher<'a> {
    /// `next` is the number of the first transaction.
    pub(crate) fn new(settings: &'a Settings, output: &'a Output, next: Option<Number>) -> Publisher<'a> {
        let bytes = schema::of(SchemaType::None, "");
        let pair = Arc::new(schema::key_value(&bytes, &bytes, Encoding::Separated));
        let schema = (settings.envelope == Envelope::Debezium).then_some(pair);
        let stamper = next.filter(|_| settings.has_transactions).map(Stamper::new);
        let truncated = HashSet::new();
        Publisher { settings, output, schema, held: None, truncated, stamper, cascades: false, property: None }
    }

    /// Makes the next transaction the snapshot of some tables. See [`Stamp::replaces`](transaction::Stamp::replaces).
    pub(crate) fn replace(&mut self, tables: Vec<Name>) {
        if let Some(stamper) = &mut self.stamper {
            stamper.replaces = tables;
        }
    }

    /// Sends a message with the property [`unlogged::SEQUENCES`]. A transaction must have been committed.
    pub(crate) async fn publish_sequences(&self, property: String) -> Result<(), Error> {
        let Some(stamper) = &self.stamper else { return Ok(()) };
        let mut message = schema::pair(Encoding::Separated, b"", Some(br#"{"status":"SEQUENCES"}"#.as_slice()));
        message.properties.push((unlogged::SEQUENCES.into(), property));
        stamper.stamp_as_repetition(&mut message);
        self.output.send(SourceRecord { topic: None, schema: self.schema.clone(), message }).await
    }

    pub(crate) async fn publish(&mut self, table: &Table, change: Change<'_>, origin: Origin<'_>) -> Result<(), Error> {
        self.publish_with(table, change, origin, None).await
    }

    /// Like [`publish`](Self::publish), and sets the property `flag` to `true` in the change's last message.
    pub(crate) async fn publish_with(
        &mut self,
        table: &Table,
        change: Change<'_>,
        origin: Origin<'_>,
        flag: Option<&str>,
    ) -> Result<(), Error> {
        if matches!(change, Change::Truncate) {
            self.report_truncation(table);
        }
        let mut messages = messages(self.settings, table, change, origin, now_ms());
        if let Some(flag) = flag
            && let Some(last) = messages.iter_mut().flatten().next_back()
        {
            last.properties.push((flag.into(), "true".into()));
        }
        for mut message in messages.into_iter().flatten() {
            message.event_time_ms = u64::try_from(origin.time_ms).ok();
            if let Some(stamper) = &mut self.stamper {
                if stamper.index == 0 {
                    stamper.place = origin.place.text();
                }
                stamper.stamp(&mut message, change.step(), self.cascades);
                message.properties.extend(self.property.clone().map(|(name, value)| (name.into(), value)));
            }
            let record = SourceRecord { topic: table.topic.clone(), schema: self.schema.clone(), message };
            let is_held = matches!(change, Change::Read(_)) && self.stamper.is_none();
            let ready = if is_held { self.held.replace(record) } else { Some(record) };
            if let Some(record) = ready {
                self.output.send(record).await?;
            }
        }
        Ok(())
    }

    /// With `topic.mode=database`, ends the transaction unless it is empty, and returns the number of the next one.
    pub(crate) async fn commit(&mut self) -> Result<Option<Number>, Error> {
        let Some(stamper) = &mut self.stamper else { return Ok(None) };
        if stamper.index > 0 || stamper.number.transaction == 0 || !stamper.replaces.is_empty() {
            let place = std::mem::take(&mut stamper.place);
            let payload = connector::json!({"status": "END", "id": place, "event_count": stamper.index}).to_string();
            let mut message = schema::pair(Encoding::Separated, b"", Some(payload.as_bytes()));
            stamper.stamp(&mut message, Step::Commit(place), false);
            self.output.send(SourceRecord { topic: None, schema: self.schema.clone(), message }).await?;
        }
        Ok(Some(stamper.number))
    }

    fn report_truncation(&mut self, table: &Table) {
        let reason = match self.settings.envelope {
            Envelope::Maxwell => "Maxwell's envelope has no message for it",
            Envelope::Debezium if self.settings.skips(Change::Truncate) => "set skipped.operations=none",
            Envelope::Debezium => return,
        };
        let name = format!("{}.{}", table.schema, table.name);
        if self.truncated.insert(name.clone()) {
            self.output.warn(&format!("the truncation of {name} is not published, so copies keep its rows: {reason}"));
        }
    }

    /// Truncates a table that was dropped, as a part of a snapshot.
    pub(crate) async fn empty(&mut self, dropped: Name, origin: Origin<'_>) -> Result<(), Error> {
        self.property = None;
        self.publish(&Table::dropped(self.settings, dropped), Change::Truncate, origin).await
    }

    /// Sends the last row of the snapshot. Returns what [`commit`](Self::commit) does.
    pub(crate) async fn end_snapshot(&mut self) -> Result<Option<Number>, Error> {
        let next = self.commit().await?;
        let Some(mut last) = self.held.take() else { return Ok(next) };
        if self.settings.envelope == Envelope::Debezium {
            last.message.payload = debezium::mark_last(last.message.payload.to_vec()).into();
        }
        self.output.send(last).await.map(|()| next)
    }
}

pub(crate) fn now_ms() -> i64 {
    chrono::Utc::now().timestamp_millis()
}

/// Returns the messages for one change, in order.
pub(crate) fn messages(
    settings: &Settings,
    table: &Table,
    change: Change<'_>,
    origin: Origin<'_>,
    now_ms: i64,
) -> [Option<OutgoingMessage>; 3] {
    let message = |change: Change<'_>, origin: Origin<'_>| {
        let message = match settings.envelope {
            _ if settings.skips(change) => return None,
            Envelope::Debezium => debezium::message(settings, table, change, origin, now_ms),
            Envelope::Maxwell => maxwell::message(table, change, origin)?,
        };
        let row = match change {
            Change::Read(row) | Change::Create(row) | Change::Update { after: row, .. } | Change::Delete(row) => row,
            Change::Truncate => &[],
        };
        Some(table.with_properties(settings, message, row))
    };
    let tombstone = |row| {
        let is_wanted = settings.tombstones && !table.key.is_empty() && !settings.skips(Change::Delete(row));
        (is_wanted && settings.envelope == Envelope::Debezium)
            .then(|| table.with_properties(settings, debezium::tombstone(settings, table, row), &table.only_key(row)))
    };
    match change {
        Change::Update { before: Some(before), .. } if settings.has_transactions => {
            let mut update = message(change, origin);
            if let Some((update, exact)) = update.as_mut().zip(table.exact_before(settings, before)) {
                update.properties.push((change::EXACT_BEFORE.into(), exact));
            }
            [update, None, None]
        }
        // The two keys may go to different partitions, so each gets a message of its own.
        Change::Update { before: Some(before), after } if table.changes_key(before, after) => [
            message(Change::Delete(before), Origin { ends_transaction: false, ..origin }),
            tombstone(before),
            message(Change::Create(after), origin),
        ],
        Change::Delete(row) => [message(change, origin), tombstone(row), None],
        Change::Read(_) | Change::Create(_) | Change::Update { .. } | Change::Truncate => {
            [message(change, origin), None, None]
        }
    }
}

/// Whether the payload and the column's type are not enough to tell the value.
fn is_inexact(settings: &Settings, of: &Type, value: &Value<'_>) -> bool {
    match (value, settings.envelope) {
        (Value::Unchanged | Value::BoundedArray(_), _)
        | (Value::Infinity { .. }, Envelope::Debezium)
        | (Value::Geometry { .. }, Envelope::Maxwell) => true,
        (Value::Array(items), _) => items.iter().any(|item| is_inexact(settings, of, item)),
        (Value::Bits(_), _) => *of.element() == Type::Bits(None),
        (Value::ZonedTime { nanos, offset_nanos }, _) => *offset_nanos != 0 || *nanos == DAY_NANOS,
        (Value::Json(text), Envelope::Maxwell) => *of != Type::Json || text == "null" || text.trim().len() < text.len(),
        (Value::Interval(_), Envelope::Debezium) => !settings.text_intervals,
        (Value::Date(_) | Value::DateTime { .. } | Value::Instant { .. }, Envelope::Debezium) => {
            value.count().is_none()
        }
        (Value::Decimal(text), Envelope::Debezium) if settings.decimals == Decimals::Precise => {
            let zeros = text.len() - text.trim_start_matches(['-', '0', '.']).len();
            zeros > change::MAX_ZEROS || !text.ends_with(|last: char| last.is_ascii_digit())
        }
        _ => false,
    }
}

/// Both envelopes have a time with a zone in UTC.
fn utc_time(nanos: i64, offset_nanos: i64) -> String {
    time_text((nanos - offset_nanos).rem_euclid(DAY_NANOS), None) + "Z"
}

#[cfg(test)]
pub(crate) mod tests {
    use base64::Engine;
    use connector::{Config, json};

    use super::*;

    pub(crate) fn settings(more: connector::Value) -> Settings {
        let mut configs = json!({"database.hostname": "db", "database.user": "u", "topic.prefix": "p"});
        configs.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let config = Config::for_test(&crate::mysql::SOURCE, configs).unwrap();
        Settings::new(&config, "database").unwrap()
    }

    /// Returns the key and the value of each message.
    fn published(more: connector::Value, change: Change<'_>) -> Vec<String> {
        let settings = settings(more);
        let table = Table::new(
            &settings,
            ("shop", "item"),
            vec![values::Column::new("id", Type::Int(32)), values::Column::new("name", Type::Text)],
            &["id".into()],
        )
        .unwrap();
        let place = Place::Binlog { server_id: 1, gtid: None, file: "b.1", position: 4, row: 0 };
        let origin = Origin { time_ms: 2000, transaction: Some(9), index: 3, ends_transaction: true, place };
        let show = |message: OutgoingMessage| {
            let mut key = message.key.unwrap_or_default().into_bytes();
            if message.key_is_base64 {
                key = base64::engine::general_purpose::STANDARD.decode(key).unwrap();
            }
            format!("{} {}", String::from_utf8(key).unwrap(), String::from_utf8_lossy(&message.payload))
        };
        messages(&settings, &table, change, origin, 3000).into_iter().flatten().map(show).collect()
    }

    fn row(id: i64, name: &str) -> [Value<'_>; 2] {
        [Value::Int(id), Value::Text(name.into())]
    }

    #[test]
    fn an_update_in_both_envelopes() {
        let update = Change::Update { before: Some(&row(1, "a")), after: &row(1, "b\"") };
        let debezium = concat!(
            r#"{"id":1} {"before":{"id":1,"name":"a"},"after":{"id":1,"name":"b\""},"source":{"version":"hulse-"#,
            env!("CARGO_PKG_VERSION"),
            r#"","connector":"mysql","name":"p","ts_ms":2000,"snapshot":"false","db":"shop","sequence":null,"#,
            r#""table":"item","server_id":1,"gtid":null,"file":"b.1","pos":4,"row":0,"thread":null,"query":null},"#,
            r#""op":"u","ts_ms":3000,"transaction":null}"#
        );
        assert_eq!(published(json!({}), update), [debezium]);
        let maxwell = concat!(
            r#"{"database":"shop","table":"item","pk.id":1} {"database":"shop","table":"item","type":"update","ts":2,"#,
            r#""xid":9,"commit":true,"data":{"id":1,"name":"b\""},"old":{"name":"a"}}"#
        );
        assert_eq!(published(json!({"envelope": "maxwell"}), update), [maxwell]);
    }

    #[test]
    fn a_changed_key_is_a_delete_a_tombstone_and_a_create() {
        let update = Change::Update { before: Some(&row(1, "a")), after: &row(2, "a") };
        let [delete, tombstone, create] = <[String; 3]>::try_from(published(json!({}), update)).unwrap();
        assert!(delete.starts_with(r#"{"id":1} {"before":{"id":1,"name":"a"},"after":null"#), "{delete}");
        assert_eq!(tombstone, r#"{"id":1} "#);
        assert!(create.starts_with(r#"{"id":2} {"before":null,"after":{"id":2,"name":"a"}"#), "{create}");
        assert_eq!(published(json!({"tombstones.on.delete": false}), update).len(), 2);
    }

    #[test]
    fn filters_and_keys() {
        let create = Change::Create(&row(1, "a"));
        let more = json!({"column.exclude.list": "shop\\.item\\.n.*", "message.key.columns": "shop.it.m:name,id"});
        assert!(published(more, create)[0].starts_with(r#"{"name":"a","id":1} {"before":null,"after":{"id":1},"#));
        assert!(published(json!({"skipped.operations": "c"}), create).is_empty());
        assert!(published(json!({}), Change::Truncate).is_empty());
        assert!(published(json!({"skipped.operations": "none"}), Change::Truncate)[0].contains(r#""op":"t""#));
    }
}
