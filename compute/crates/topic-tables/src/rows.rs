//! The columns of a table, and the building of record batches from messages. No I/O.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::Message;
use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::datatypes::{Field, Schema, SchemaRef, TimeUnit};
use datafusion::arrow::error::ArrowError;
use pulsar_proto::{MessageId, TopicName};
use serde_json::Value;

use crate::decode::{ChangeDecoder, Column, Corrupt, Decoder, Effort, Kind, Layout, Records, Scalar};

pub(crate) const PARTITION: &str = "__partition__";
pub(crate) const PUBLISH_TIME: &str = "__publish_time__";

/// A column that does not come from the topic's schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Special {
    /// The payload as text. Only tables of plain bytes have it.
    Text,
    Partition,
    EventTime,
    PublishTime,
    MessageId,
    SequenceId,
    ProducerName,
    Key,
    Properties,
    Topic,
    SchemaVersion,
    Error,
}

const TIME: Kind = Kind::Timestamp { unit: TimeUnit::Millisecond, is_utc: true };

static SPECIAL: [(&str, Kind, Special); 12] = [
    ("__text__", Kind::Text, Special::Text),
    (PARTITION, Kind::Int32, Special::Partition),
    ("__event_time__", TIME, Special::EventTime),
    (PUBLISH_TIME, TIME, Special::PublishTime),
    ("__message_id__", Kind::Text, Special::MessageId),
    ("__sequence_id__", Kind::Int64, Special::SequenceId),
    ("__producer_name__", Kind::Text, Special::ProducerName),
    ("__key__", Kind::Text, Special::Key),
    ("__properties__", Kind::Text, Special::Properties),
    ("__topic__", Kind::Text, Special::Topic),
    ("__schema_version__", Kind::Int64, Special::SchemaVersion),
    ("__error__", Kind::Text, Special::Error),
];

/// The size at which a batch is full, however few rows it has.
const BATCH_BYTES: usize = 4 << 20;

/// The columns of a table: those of the topic's newest schema, then the special ones.
#[derive(Debug)]
pub(crate) struct Columns {
    pub(crate) layout: Layout,
    pub(crate) schema: SchemaRef,
    special: &'static [(&'static str, Kind, Special)],
    changes: Option<ChangeDecoder>,
}

/// Builds batches with the projected columns from the messages of one partition.
pub(crate) struct Rows {
    schema: SchemaRef,
    /// `None` if the query needs nothing that is decoded.
    records: Option<Records>,
    changes: Option<ChangeDecoder>,
    sources: Vec<Source>,
    partition: TopicName,
    rows: usize,
    bytes: usize,
}

enum Source {
    /// An index into the arrays of [`Records`].
    Record(usize),
    Special(Special, Column),
}

impl Columns {
    pub(crate) fn new(layout: Layout) -> Self {
        let special = &SPECIAL[usize::from(!layout.is_bytes())..];
        let mut taken: HashSet<String> = special.iter().map(|(name, ..)| (*name).to_owned()).collect();
        let own = layout.columns().into_iter().enumerate().map(|(index, (mut name, kind))| {
            while !taken.insert(name.clone()) {
                name = format!("{name}{index}");
            }
            Field::new(name, kind.data_type(), true)
        });
        let others = special.iter().map(|(name, kind, _)| Field::new(*name, kind.data_type(), true));
        let schema = Arc::new(Schema::new(own.chain(others).collect::<Vec<_>>()));
        Columns { layout, schema, special, changes: None }
    }

    pub(crate) fn of_changes(changes: ChangeDecoder) -> Self {
        let columns = Self::new(Layout::of_changes(&changes));
        Columns { changes: Some(changes), ..columns }
    }

    pub(crate) fn rows(&self, projection: &[usize], partition: TopicName) -> Result<Rows, ArrowError> {
        let own = self.schema.fields().len() - self.special.len();
        let source = |index: &usize| match index.checked_sub(own).map(|at| &self.special[at]) {
            Some((name, kind, special)) => Source::Special(*special, Column::new(name, kind)),
            None => Source::Record(*index),
        };
        let sources: Vec<Source> = projection.iter().map(source).collect();
        // The error of a message does not depend on which columns a query names.
        let needs_all = sources.iter().any(|source| matches!(source, Source::Special(Special::Error, _)));
        let needs_any = needs_all || projection.iter().any(|index| *index < own);
        let records = needs_any.then(|| self.layout.records(|index| needs_all || projection.contains(&index)));
        let (schema, changes) = (Arc::new(self.schema.project(projection)?), self.changes.clone());
        Ok(Rows { schema, records, changes, sources, partition, rows: 0, bytes: 0 })
    }
}

impl Rows {
    pub(crate) fn len(&self) -> usize {
        self.rows
    }

    pub(crate) fn is_full(&self, max_rows: usize) -> bool {
        self.rows >= max_rows || self.bytes >= BATCH_BYTES
    }

    /// Returns whether [`push`](Self::push) uses its decoder.
    pub(crate) fn decodes(&self) -> bool {
        self.records.is_some()
    }

    pub(crate) fn push(&mut self, message: &Message, decoder: Result<&Decoder, Corrupt>) {
        if self.changes.as_mut().is_some_and(|changes| changes.tables.skips(message)) {
            return;
        }
        let mut effort = Effort::new(size(message));
        let mut corrupt = None;
        if let Some(records) = &mut self.records {
            corrupt = match decoder.and_then(|decoder| readable(message).map(|()| decoder)) {
                Ok(_) if let Some(changes) = &mut self.changes => {
                    records.push_change(changes, message, &mut effort).err()
                }
                Ok(decoder) => {
                    let key = if decoder.needs_key() { key_bytes(message) } else { None };
                    records.push(decoder, key.as_deref(), payload(message), &mut effort).err()
                }
                Err(reason) => {
                    records.push_nulls();
                    effort.cells += self.sources.len();
                    Some(reason)
                }
            };
        }
        let mismatch = effort.mismatch.take();
        self.push_special(Some(message), message.id().id(), corrupt.or(mismatch.as_deref()));
        self.bytes += size(message) + 8 * effort.cells;
    }

    /// Appends a row for an entry that the client cannot unpack.
    pub(crate) fn push_unreadable(&mut self, id: MessageId, reason: &str) {
        self.records.iter_mut().for_each(Records::push_nulls);
        self.push_special(None, id, Some(reason));
        self.bytes += 8 * self.sources.len();
    }

    fn push_special(&mut self, message: Option<&Message>, id: MessageId, error: Option<&str>) {
        self.rows += 1;
        for source in &mut self.sources {
            let Source::Special(special, column) = source else { continue };
            let text;
            let value = match (*special, message) {
                (Special::Partition, _) => Some(Scalar::Int(self.partition.partition_index().map_or(-1, i64::from))),
                (Special::Topic, _) => Some(Scalar::Text(self.partition.as_str())),
                (Special::Error, _) => error.map(Scalar::Text),
                (Special::MessageId, _) => {
                    text = format!("({},{},{})", id.ledger_id, id.entry_id, id.batch_index.max(0));
                    Some(Scalar::Text(&text))
                }
                (_, None) => None,
                (Special::Text, Some(message)) => readable(message).ok().and(payload(message)).map(Scalar::Bytes),
                (Special::EventTime, Some(message)) => {
                    (message.event_time_ms != 0).then_some(Scalar::Int(message.event_time_ms.cast_signed()))
                }
                (Special::PublishTime, Some(message)) => Some(Scalar::Int(message.publish_time_ms().cast_signed())),
                (Special::SequenceId, Some(message)) => Some(Scalar::Int(message.sequence_id.cast_signed())),
                (Special::ProducerName, Some(message)) => Some(Scalar::Text(message.producer_name())),
                (Special::Key, Some(message)) => message.key.as_deref().map(Scalar::Text),
                (Special::SchemaVersion, Some(message)) => message.schema_version.map(Scalar::Int),
                (Special::Properties, Some(message)) => {
                    let members = message.properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
                    text = members.collect::<Value>().to_string();
                    Some(Scalar::Text(&text))
                }
            };
            if let Some(Scalar::Text(text)) = value {
                self.bytes += text.len();
            }
            match value {
                Some(value) => column.push(value, &mut Effort::new(0)),
                None => column.push_null(),
            }
        }
    }

    pub(crate) fn finish(&mut self) -> Result<RecordBatch, ArrowError> {
        let decoded = self.records.as_mut().map(Records::finish).transpose()?.unwrap_or_default();
        let array = |source: &mut Source| match source {
            Source::Record(index) => Ok(decoded[*index].clone().expect("projected columns are decoded")),
            Source::Special(_, column) => column.finish(),
        };
        let arrays = self.sources.iter_mut().map(array).collect::<Result<_, _>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows));
        (self.rows, self.bytes) = (0, 0);
        RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)
    }
}

/// Returns the bytes of a message's payload, key and properties.
pub(crate) fn size(message: &Message) -> usize {
    let properties: usize = message.properties.iter().map(|(name, value)| name.len() + value.len()).sum();
    message.payload.len() + message.key.as_ref().map_or(0, String::len) + properties
}

fn readable(message: &Message) -> Result<(), Corrupt> {
    values::confluent::check_translated(&message.payload, &message.properties)?;
    if message.encryption().is_some() { Err("the message is encrypted") } else { Ok(()) }
}

fn payload(message: &Message) -> Option<&[u8]> {
    (!message.is_null).then_some(&message.payload)
}

fn key_bytes(message: &Message) -> Option<Cow<'_, [u8]>> {
    let key = message.key.as_ref()?;
    if message.key_is_base64 { STANDARD.decode(key).ok().map(Cow::Owned) } else { Some(key.as_bytes().into()) }
}
