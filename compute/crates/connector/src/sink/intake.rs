//! Makes records of messages: it fetches their schemas and applies the transform function.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use client::{Client, Message, OutgoingMessage};
use instance::{Handler, chain};
use tokio::time::sleep;
use values::BadRecord;
use values::change::{self, Table};

use super::Reads;
use crate::backoff;
use crate::record::{Layout, Record};
use crate::status::Status;

/// The number of cached schemas beyond which all are forgotten.
const MAX_LAYOUTS: usize = 256;
/// The size of the descriptions of cached tables beyond which all are forgotten.
const MAX_TABLES_BYTES: usize = 1 << 20;

pub(super) struct Intake {
    client: Client,
    transform: Option<Box<dyn Handler>>,
    reads: Reads,
    /// The layouts by topic, ledger and schema version, or why a schema cannot be used. A topic that is deleted and
    /// created again uses the same versions for other schemas, but has other ledgers.
    layouts: HashMap<(String, i64, i64), Result<Arc<Layout>, String>>,
    /// The tables of change events, by the property that describes them. It is long, and slower to hash than to compare.
    tables: BTreeMap<String, Arc<Result<Table, BadRecord>>>,
    tables_bytes: usize,
}

impl Intake {
    pub(super) fn new(client: Client, transform: Option<Box<dyn Handler>>, reads: Reads) -> Self {
        Intake { client, transform, reads, layouts: HashMap::new(), tables: BTreeMap::new(), tables_bytes: 0 }
    }

    /// Takes the messages of one entry, and appends their records.
    pub(super) async fn convert(&mut self, entry: &mut Vec<Message>, records: &mut Vec<Record>, status: &Status) {
        // The messages of an entry have one schema.
        let layout = match entry.first().and_then(|first| Some((first, first.schema_version?))) {
            Some((first, version)) => Some(self.layout(first, version, status).await),
            None => None,
        };
        for message in entry.drain(..) {
            let mut record = match &layout {
                None => Record::new(message, &Layout::default()),
                Some(Ok(layout)) => Record::new(message, layout),
                Some(Err(reason)) => Record::defective(message, reason.clone()),
            };
            record.table = record.property(change::TYPES).map(|property| self.table(property));
            match &mut self.transform {
                Some(function) if record.defect.is_none() => {
                    match transform(function.as_mut(), &record) {
                        Ok(outputs) => records.extend(outputs),
                        Err(BadRecord(reason)) => records.push(Record::defective(record.message, reason)),
                    }
                    // The function may have kept the connections waiting.
                    tokio::task::coop::consume_budget().await;
                }
                _ => records.push(record),
            }
        }
        for value in records.iter().map(|record| &record.value) {
            if self.reads == Reads::Object {
                // The sink gets the same error later.
                _ = value.object();
            }
        }
    }

    fn table(&mut self, property: &str) -> Arc<Result<Table, BadRecord>> {
        if let Some(known) = self.tables.get(property) {
            return known.clone();
        }
        if self.tables_bytes > MAX_TABLES_BYTES {
            (self.tables, self.tables_bytes) = (BTreeMap::new(), 0);
        }
        self.tables_bytes += size_of::<Table>() + property.len();
        self.tables.entry(property.to_owned()).or_insert(Arc::new(Table::parse(property))).clone()
    }

    /// Waits for as long as the schema cannot be fetched.
    async fn layout(&mut self, message: &Message, version: i64, status: &Status) -> Result<Arc<Layout>, String> {
        let topic = message.topic();
        let key = (topic.to_owned(), message.id().id().ledger_id, version);
        if let Some(known) = self.layouts.get(&key) {
            return known.clone();
        }
        let mut failures = 0_u32;
        let layout = loop {
            match self.client.schema(topic, Some(version)).await {
                Ok(Some(schema)) => break Layout::new(&schema).map(Arc::new),
                Ok(None) => break Err(format!("version {version} of the schema of {topic} does not exist")),
                Err(error) => status.unavailable(&chain(&error)),
            }
            failures = failures.saturating_add(1);
            sleep(backoff::delay(failures)).await;
        };
        if self.layouts.len() == MAX_LAYOUTS {
            self.layouts.clear();
        }
        self.layouts.insert(key, layout.clone());
        layout
    }
}

/// Returns the records that a function makes of one. It gets values that have a schema as JSON text.
fn transform(function: &mut dyn Handler, record: &Record) -> Result<Vec<Record>, BadRecord> {
    let (message, value) = (&record.message, &record.value);
    let payload = match value.kind() {
        _ if record.is_key_value => {
            Some(format!(r#"{{"key":{},"value":{}}}"#, record.key.json_text()?, value.json_text()?).into())
        }
        _ if value.is_null() => None,
        crate::SchemaType::None => value.bytes().cloned(),
        _ => Some(Bytes::from(value.text()?.into_owned())),
    };
    function.context().begin(instance::Record {
        payload,
        key: message.key.clone(),
        key_is_base64: message.key_is_base64,
        properties: message.properties.clone(),
        topic: message.topic().into(),
        id: message.id().id(),
        publish_time_ms: message.publish_time_ms(),
        event_time_ms: message.event_time_ms,
        failures: message.redelivery_count(),
        handle: 0,
    });
    function.process().map_err(|failure| format!("the transform function has failed: {}", failure.text))?;
    let outputs = function.context().outputs();
    if outputs.iter().any(|output| output.topic.is_some()) {
        return Err("a transform function cannot publish to a topic".into());
    }
    let record = |(index, output): (usize, &instance::Output)| {
        let OutgoingMessage { payload, key, key_is_base64, properties, .. } = output.message.clone();
        let mut changed = message.clone();
        changed.properties.retain(|(name, _)| properties.iter().all(|(other, _)| other != name));
        changed.properties.extend(properties);
        (changed.is_null, changed.schema_version) = (payload.is_empty(), None);
        (changed.payload, changed.key, changed.key_is_base64) = (payload, key, key_is_base64);
        let mut made = Record::new(changed, &Layout::default());
        made.value.keep_types_of(value);
        Record { transformed: Some(Box::new((message.clone(), index))), table: record.table.clone(), ..made }
    };
    Ok(outputs.iter().enumerate().map(record).collect())
}
