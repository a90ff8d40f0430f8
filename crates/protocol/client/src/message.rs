//! Messages as applications see them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pulsar_proto::MessageId as Id;

/// A message to be sent. Keys and properties travel as they are; the payload is not copied where it need not be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutgoingMessage {
    pub payload: Bytes,
    /// Chooses the partition and, on key_shared subscriptions, the consumer.
    pub key: Option<String>,
    /// Chooses the consumer of a key_shared subscription instead of `key`.
    pub ordering_key: Option<Bytes>,
    pub properties: Vec<(String, String)>,
    /// Milliseconds since 1970.
    pub event_time_ms: Option<u64>,
    /// Milliseconds since 1970; not before, on shared and key_shared subscriptions. Such a message is never in a batch.
    pub deliver_at_ms: Option<u64>,
    /// There is no value, which is not the same as an empty one. Never in a batch, as is what has one of the next two.
    pub is_null: bool,
    /// The clusters that it may be replicated to; empty: as the topic's policies say.
    pub replicate_to: Vec<String>,
    /// Of the payload, as the server numbers its versions.
    pub schema_version: Option<i64>,
    /// Anything; it does not travel but comes back with the receipt.
    pub tag: Option<u64>,
}

impl OutgoingMessage {
    /// It says something that only an entry of its own can say.
    pub fn stands_alone(&self) -> bool {
        self.deliver_at_ms.is_some() || self.is_null || !self.replicate_to.is_empty() || self.schema_version.is_some()
    }
}

impl From<Bytes> for OutgoingMessage {
    fn from(payload: Bytes) -> Self {
        OutgoingMessage { payload, ..Default::default() }
    }
}

/// Where a received message lies, and which of the consumer's topics it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    pub(crate) id: Id,
    /// 0: not in a batch.
    pub(crate) batch_size: u32,
    /// Index among the topics of the consumer.
    pub(crate) part: u32,
}

impl MessageId {
    /// Ledger, entry, partition and place in the batch.
    pub fn id(&self) -> Id {
        self.id
    }

    /// The bytes that clients of all languages keep.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.id.to_bytes(i32::try_from(self.batch_size).unwrap_or(0))
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

/// What the messages of one entry have in common.
#[derive(Debug)]
pub(crate) struct EntryInfo {
    pub(crate) topic: Arc<str>,
    pub(crate) producer_name: String,
    pub(crate) publish_time_ms: u64,
    pub(crate) redelivery_count: u32,
}

/// A received message. The payload is a slice of what arrived (or of the decompressed batch) and pins it.
#[derive(Debug, Clone)]
pub struct Message {
    pub(crate) entry: Arc<EntryInfo>,
    pub(crate) id: MessageId,
    pub payload: Bytes,
    pub key: Option<String>,
    /// The key is base64 of bytes.
    pub key_is_base64: bool,
    pub ordering_key: Option<Bytes>,
    pub properties: Vec<(String, String)>,
    /// Milliseconds since 1970; 0 where the producer set none.
    pub event_time_ms: u64,
    pub sequence_id: u64,
    /// A tombstone: there is no value, which is not the same as an empty one.
    pub is_null: bool,
    /// Of the payload; messages in batches do not say.
    pub schema_version: Option<i64>,
}

impl Message {
    pub fn id(&self) -> MessageId {
        self.id
    }

    /// The full name, with the partition.
    pub fn topic(&self) -> &str {
        &self.entry.topic
    }

    pub fn producer_name(&self) -> &str {
        &self.entry.producer_name
    }

    /// Milliseconds since 1970, by the producer's clock.
    pub fn publish_time_ms(&self) -> u64 {
        self.entry.publish_time_ms
    }

    /// How often the server had delivered it before; counted on shared and key_shared subscriptions.
    pub fn redelivery_count(&self) -> u32 {
        self.entry.redelivery_count
    }
}
