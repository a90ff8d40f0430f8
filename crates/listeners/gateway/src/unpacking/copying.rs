//! Copies the messages of an entry for another topic. Unlike a [`Message`](crate::Message), a copy keeps nulls, both keys
//! and the stored form of its properties.

use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::{BatchReader, BatchedMessage};
use pulsar_proto::proto::MessageMetadata;

use super::Stored;
use crate::message::Native;
use crate::properties::names;

/// One message that is neither batched nor compressed.
pub struct MessageCopy {
    /// Only what the application has set: no producer, times of publishing or delivery, schema or transaction.
    pub metadata: MessageMetadata,
    native: Option<Native>,
    pub body: Bytes,
}

/// Takes the fields that the metadata of an entry and of a message in a batch have in common.
macro_rules! application_fields {
    ($from:expr) => {
        MessageMetadata {
            properties: $from.properties,
            partition_key: $from.partition_key,
            partition_key_b64_encoded: $from.partition_key_b64_encoded,
            null_partition_key: $from.null_partition_key,
            ordering_key: $from.ordering_key,
            event_time: $from.event_time,
            null_value: $from.null_value,
            ..MessageMetadata::default()
        }
    };
}

impl MessageCopy {
    /// Returns the messages of an entry that is no chunk, or `None` if it cannot be decoded.
    pub fn all_of(entry: &Bytes, limit_bytes: usize) -> Option<Vec<MessageCopy>> {
        let mut stored = Stored::parse(entry)?;
        // With the earlier deaths, the next one would look like a cycle.
        stored.metadata.properties.retain(|property| property.key != names::AMQP_DEAD_LETTER);
        let count = u32::try_from(stored.metadata.num_messages_in_batch()).unwrap_or(1).max(1);
        let body = stored.plain_payload(count, limit_bytes).ok()?;
        if stored.metadata.num_messages_in_batch.is_none() {
            return Some(vec![MessageCopy {
                metadata: application_fields!(stored.metadata),
                native: stored.native,
                body,
            }]);
        }
        let copy = |BatchedMessage { metadata, body }| MessageCopy {
            metadata: application_fields!(metadata),
            native: None,
            body,
        };
        BatchReader::new(body, count).map(|one| one.ok().map(copy)).collect()
    }

    pub fn pack(self, producer_name: &str, sequence_id: u64) -> PayloadBlock {
        let (producer_name, uncompressed_size) = (producer_name.to_owned(), u32::try_from(self.body.len()).ok());
        let mut encoded =
            MessageMetadata { producer_name, sequence_id, uncompressed_size, ..self.metadata }.encode_to_vec();
        if let Some(Native { protocol, bytes }) = &self.native {
            prost::encoding::bytes::encode(protocol.field() as u32, bytes, &mut encoded);
        }
        PayloadBlock::build_encoded(&encoded, &self.body)
    }
}
