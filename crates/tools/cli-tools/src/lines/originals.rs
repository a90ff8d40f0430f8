//! Finds the records that the broker has decoded with the schema registry, and reads them as they are stored.
//!
//! A consumer with a schema gets such a record without its schema ids and with a schema version, so it cannot tell it
//! from a message of a Pulsar producer with a schema. A consumer without a schema gets the stored entry.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{Client, Message, OnEncrypted, RawConsumerEvent, Reader, ReaderOptions, ReceiveError, StartPosition};
use pulsar_proto::MessageId;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::CommandSubscribe;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::failure::Failure;
use crate::runtime::wall_clock_ms;

/// The property in which the broker keeps the bytes of a key that it has decoded, in Base64.
pub(super) const ORIGINAL_KEY: &str = "__original_key";

/// The start of the properties in which the broker keeps a value that it could not decode.
const UNTRANSLATED: &str = "__untranslated_";

/// How long the broker may take to send an entry that it has sent before.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// The number of remembered producers beyond which all are forgotten.
const MAX_PRODUCERS: usize = 10_000;

const BUFFERED_MESSAGES: u32 = 100;

/// Reads messages a second time, without a schema.
pub(super) struct Originals {
    client: Client,
    subscription_prefix: String,
    read_compacted: bool,
    /// Whether the messages are those of the topic from its start.
    is_from_earliest: bool,
    /// Whether the messages of a producer that arrive with a schema version are stored with it.
    has_own_schema: BTreeMap<(String, i64), bool>,
    readers: BTreeMap<String, Reader>,
}

/// How the consumer that has received the messages reads.
pub(super) struct Reading {
    pub(super) subscription_prefix: String,
    pub(super) read_compacted: bool,
    pub(super) is_from_earliest: bool,
}

impl Originals {
    pub(super) fn new(client: Client, reading: Reading) -> Originals {
        let Reading { subscription_prefix, read_compacted, is_from_earliest } = reading;
        Originals {
            client,
            subscription_prefix,
            read_compacted,
            is_from_earliest,
            has_own_schema: BTreeMap::new(),
            readers: BTreeMap::new(),
        }
    }

    /// Returns whether a message may differ from the stored one. In doubt it does.
    pub(super) async fn is_translated(&mut self, message: &Message) -> bool {
        let Some(version) = message.schema_version else {
            return message.properties.iter().any(|(name, _)| name == ORIGINAL_KEY || name.starts_with(UNTRANSLATED));
        };
        if message.topic().starts_with("non-persistent://") {
            return false;
        }
        let producer = (message.producer_name().to_owned(), version);
        if let Some(has_own_schema) = self.has_own_schema.get(&producer) {
            return !has_own_schema;
        }
        let Ok(Some(has_own_schema)) = timeout(ANSWER_TIME, self.is_stored_with_schema(message)).await else {
            return true;
        };
        if self.has_own_schema.len() == MAX_PRODUCERS {
            self.has_own_schema.clear();
        }
        self.has_own_schema.insert(producer, has_own_schema);
        !has_own_schema
    }

    /// Returns a message as it is stored. The messages of a partition must be asked for in their order.
    pub(super) async fn stored(&mut self, message: &Message) -> Result<Message, Failure> {
        let wanted = message.id().id();
        if !self.readers.contains_key(message.topic()) {
            // The id of a chunked message is that of its last chunk, so an earlier start is better.
            let entry = message.id().whole_entry().id();
            let start = if self.is_from_earliest { StartPosition::Earliest } else { StartPosition::At(entry) };
            let options = ReaderOptions {
                receiver_queue: BUFFERED_MESSAGES,
                read_compacted: self.read_compacted,
                subscription_prefix: Some(self.subscription_prefix.clone()),
                on_encrypted: OnEncrypted::Deliver,
                ..ReaderOptions::default()
            };
            self.readers.insert(message.topic().to_owned(), self.client.reader(message.topic(), start, options).await?);
        }
        let place = |id: MessageId| (id.ledger_id, id.entry_id, id.batch_index);
        loop {
            match timeout(ANSWER_TIME, self.readers[message.topic()].next()).await {
                Ok(Ok(stored)) if place(stored.id().id()) < place(wanted) => {}
                Ok(Ok(stored)) if place(stored.id().id()) == place(wanted) => return Ok(stored),
                Ok(Err(ReceiveError::Unreadable { id, .. })) if place(id) < place(message.id().whole_entry().id()) => {}
                Ok(Err(error)) => return Err(error.into()),
                Ok(Ok(_)) | Err(_) => {
                    return Err(Failure::Run(format!("cannot read message {wanted} as it is stored")));
                }
            }
        }
    }

    /// Closes the readers of the partitions that have been read so far.
    pub(super) async fn close_readers(&mut self) {
        for reader in std::mem::take(&mut self.readers).into_values() {
            reader.close().await;
        }
    }

    /// Reads the metadata of a message's entry. Returns `None` if that fails.
    async fn is_stored_with_schema(&self, message: &Message) -> Option<bool> {
        let entry = message.id().whole_entry().id();
        let request = CommandSubscribe {
            topic: message.topic().to_owned(),
            subscription: format!(
                "{}-{:x}-{}-{}",
                self.subscription_prefix,
                wall_clock_ms(),
                std::process::id(),
                entry.entry_id
            ),
            durable: Some(false),
            start_message_id: Some(entry.into()),
            read_compacted: Some(self.read_compacted),
            ..CommandSubscribe::default()
        };
        let (sender, mut events) = mpsc::channel(4);
        let consumer = self.client.raw_consumer(request, move |event| _ = sender.try_send(event)).await.ok()?;
        consumer.flow(1);
        loop {
            match events.recv().await? {
                RawConsumerEvent::Entry(sent, block) => {
                    let id = MessageId::from(&sent.message_id);
                    let version = MetadataPeek::parse(block.metadata().ok()?).ok()?.schema_version;
                    let is_same = (id.ledger_id, id.entry_id) == (entry.ledger_id, entry.entry_id);
                    return is_same.then_some(version.is_some_and(|version| !version.is_empty()));
                }
                RawConsumerEvent::Active(_) => {}
                RawConsumerEvent::EndOfTopic | RawConsumerEvent::Closed => return None,
            }
        }
    }
}
