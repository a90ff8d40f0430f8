//! The message types that applications send and receive.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pulsar_proto::proto::{CompressionType, EncryptionKeys, KeyValue};
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, MessageId as Id, TxnId};

/// A message to send. Keys and properties are sent unchanged, and the payload is copied only when necessary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutgoingMessage {
    pub payload: Bytes,
    /// The key that selects the partition and, on key_shared subscriptions, the consumer.
    pub key: Option<String>,
    /// Whether `key` is the base64 encoding of a binary key. Such a message is never batched.
    pub key_is_base64: bool,
    /// If set, this key selects the consumer on key_shared subscriptions instead of `key`.
    pub ordering_key: Option<Bytes>,
    pub properties: Vec<(String, String)>,
    /// The event time in Unix milliseconds.
    pub event_time_ms: Option<u64>,
    /// The earliest delivery time on shared and key_shared subscriptions, in Unix milliseconds. A delayed message is
    /// never batched.
    pub deliver_at_ms: Option<u64>,
    /// Whether the value is null, which differs from an empty payload. A null message is never batched.
    pub is_null: bool,
    /// The clusters to which the message may be replicated. If empty, the topic's policies apply; otherwise the message
    /// is never batched.
    pub replicate_to: Vec<String>,
    /// The payload's schema version, if it is not that of the producer's schema. Such a message is never batched.
    pub schema_version: Option<i64>,
    /// An arbitrary value that is not sent to the server but is returned with the receipt.
    pub tag: Option<u64>,
    /// The transaction of the message. [`Transaction::queue`](crate::Transaction::queue) sets it.
    pub transaction: Option<TxnId>,
    /// A message with native data is never batched.
    pub native: Option<Box<Native>>,
}

/// What Hulse's listener for AMQP or MQTT stores with a message for the clients of its own protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Native {
    /// [`HulseField::Amqp`] or [`HulseField::Mqtt`].
    pub field: HulseField,
    pub bytes: Bytes,
}

impl Native {
    /// Finds the native data in an encoded `MessageMetadata`. `is_replicated` is whether that has `replicated_from`.
    pub fn find(metadata: &[u8], is_replicated: bool) -> Option<Native> {
        let mut fields = Reader::new(metadata);
        let natives = std::iter::from_fn(|| fields.next_field().ok()?).filter_map(|one| {
            let field = HulseField::of(one.number, is_replicated)?;
            matches!(field, HulseField::Amqp | HulseField::Mqtt).then_some((field, one.bytes().ok()?))
        });
        natives.last().map(|(field, bytes)| Native { field, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the field that is appended to an encoded `MessageMetadata`.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(self.field as u32, &self.bytes, &mut encoded);
        encoded
    }
}

impl OutgoingMessage {
    /// Returns whether the message has metadata that needs an entry of its own, so that it cannot be batched.
    pub fn needs_own_entry(&self) -> bool {
        self.deliver_at_ms.is_some()
            || self.key_is_base64
            || self.is_null
            || !self.replicate_to.is_empty()
            || self.schema_version.is_some()
            || self.native.is_some()
    }
}

impl From<Bytes> for OutgoingMessage {
    fn from(payload: Bytes) -> Self {
        OutgoingMessage { payload, ..Default::default() }
    }
}

/// The id of a received message, together with the consumer's topic or partition that it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    pub(crate) id: Id,
    /// The number of messages in the batch, or 0 if the message is not batched.
    pub(crate) batch_size: u32,
    /// The index into the consumer's list of topics and partitions.
    pub(crate) part: u32,
    /// The number of cluster migrations that the partition's consumer had followed. Ids of two clusters are unrelated.
    pub(crate) migrations: u32,
}

impl MessageId {
    /// Returns the ledger id, entry id, partition and batch index.
    pub fn id(&self) -> Id {
        self.id
    }

    /// Returns the id that acknowledges this message together with the rest of its batch.
    pub fn whole_entry(self) -> MessageId {
        MessageId { id: Id { batch_index: -1, ..self.id }, batch_size: 0, ..self }
    }

    /// Returns whether the message comes from a cluster to which its topic has been migrated.
    pub fn is_migrated(&self) -> bool {
        self.migrations > 0
    }

    /// Serializes the id in the format that Pulsar clients in all languages use.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.id.to_bytes(i32::try_from(self.batch_size).unwrap_or(0))
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

/// The metadata shared by all messages of one entry.
#[derive(Debug)]
pub(crate) struct EntryInfo {
    pub(crate) topic: Arc<str>,
    pub(crate) producer_name: String,
    pub(crate) publish_time_ms: u64,
    pub(crate) redelivery_count: u32,
    /// The number of the connection that delivered the entry, or `u64::MAX` if it was out of date when the entry was read.
    pub(crate) connection: u64,
    pub(crate) encryption: Option<Box<Encryption>>,
    pub(crate) deliver_at_ms: Option<u64>,
    pub(crate) native: Option<Box<Native>>,
}

/// What an application needs to decrypt and unpack an entry that was delivered encrypted.
#[derive(Debug, Clone, PartialEq)]
pub struct Encryption {
    pub keys: Vec<EncryptionKeys>,
    pub param: Bytes,
    pub algorithm: Option<String>,
    /// The compression of the decrypted payload.
    pub compression: CompressionType,
    pub uncompressed_bytes: u32,
    /// The number of messages, if the decrypted payload is a batch.
    pub batch_size: Option<i32>,
}

/// A received message. Its payload is a slice of the read buffer (or of the decompressed batch) and keeps that
/// allocation alive.
#[derive(Debug, Clone)]
pub struct Message {
    pub(crate) entry: Arc<EntryInfo>,
    pub(crate) id: MessageId,
    pub payload: Bytes,
    pub key: Option<String>,
    /// Whether `key` is the base64 encoding of a binary key.
    pub key_is_base64: bool,
    pub ordering_key: Option<Bytes>,
    pub properties: Vec<(String, String)>,
    /// The event time in Unix milliseconds, or 0 if the producer set none.
    pub event_time_ms: u64,
    pub sequence_id: u64,
    /// Whether the message is a tombstone: its value is null, which differs from an empty payload.
    pub is_null: bool,
    /// The version of the topic's schema with which the payload was written.
    pub schema_version: Option<i64>,
}

impl Message {
    pub fn id(&self) -> MessageId {
        self.id
    }

    /// Returns the full topic name, including any partition suffix.
    pub fn topic(&self) -> &str {
        &self.entry.topic
    }

    pub fn producer_name(&self) -> &str {
        &self.entry.producer_name
    }

    /// Returns the publish time in Unix milliseconds, by the producer's clock.
    pub fn publish_time_ms(&self) -> u64 {
        self.entry.publish_time_ms
    }

    /// Returns the message that stores the same again, except for its schema.
    pub fn to_outgoing(&self) -> OutgoingMessage {
        OutgoingMessage {
            payload: self.payload.clone(),
            key: self.key.clone(),
            key_is_base64: self.key_is_base64,
            ordering_key: self.ordering_key.clone(),
            properties: self.properties.clone(),
            event_time_ms: Some(self.event_time_ms).filter(|unix_ms| *unix_ms > 0),
            deliver_at_ms: self.entry.deliver_at_ms,
            is_null: self.is_null,
            native: self.entry.native.clone(),
            ..OutgoingMessage::default()
        }
    }

    /// Returns how the payload is encrypted. See [`OnEncrypted::Deliver`](crate::OnEncrypted::Deliver).
    pub fn encryption(&self) -> Option<&Encryption> {
        self.entry.encryption.as_deref()
    }

    /// Returns the number of the connection that delivered the message. See
    /// [`Consumer::connection_of`](crate::Consumer::connection_of).
    pub fn connection(&self) -> u64 {
        self.entry.connection
    }

    /// Returns how often the server has delivered the message before. The server counts this on shared and key_shared
    /// subscriptions.
    pub fn redelivery_count(&self) -> u32 {
        self.entry.redelivery_count
    }
}

pub(crate) fn key_values(properties: Vec<(String, String)>) -> Vec<KeyValue> {
    properties.into_iter().map(|(key, value)| KeyValue { key, value }).collect()
}
