//! Splits a batch of a Kafka producer that is larger than `maxMessageSize`, which no bookie, replicator or Pulsar
//! consumer would take, into [pieces](super::by_key). A message that is too large by itself is stored in Pulsar's chunks.
//!
//! Each chunk takes an offset, and its message has that of the last one. The producer is told only the first offset of
//! its batch, so the offsets of the messages must be consecutive. All other chunks therefore come before the first piece.

use broker_types::BrokerError;
use prost::Message as _;
use pulsar_proto::batch::{BatchReader, BatchedMessage};
use pulsar_proto::proto::{CompressionType, MessageMetadata};
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, PayloadBlock};

use super::by_key::Piece;
use crate::idempotence::Sequencing;
use crate::producing::Publish;
use crate::topic::{ShardContext, Topic};

/// The magic, the checksum and the size before a block's metadata, which `maxMessageSize` does not count.
const BLOCK_HEAD_BYTES: usize = 10;

/// The room for that head and for the numbers that differ between pieces.
const SPARE_BYTES: usize = 64;

/// The most bytes in [`HulseField::ValueHead`], which hold any prefix of Confluent's serializers, and the whole field.
const VALUE_HEAD_BYTES: usize = 64;
const VALUE_HEAD_FIELD_BYTES: usize = VALUE_HEAD_BYTES + 3;

/// The size before the metadata of a message in a batch.
const SIZE_BYTES: usize = 4;

/// The property of a batch whose messages have the publish time as their Kafka timestamp.
const APPEND_TIME: &str = "__kafka_timestamp_type";

#[inline]
pub(in crate::topic) fn splits_by_size(publish: &Publish, ctx: &ShardContext<'_>) -> bool {
    publish.sequencing != Sequencing::ByName
        && publish.payload.len() > ctx.env.config.max_message_bytes + BLOCK_HEAD_BYTES
}

impl Topic {
    /// Publishes a batch that has not been split, unless it is too large for that.
    pub(in crate::topic) fn publish_whole(&mut self, key: u64, publish: Publish, ctx: &mut ShardContext<'_>) {
        if splits_by_size(&publish, ctx) {
            return self.refuse_publish(key, &publish, BrokerError::too_large(), ctx);
        }
        self.publish(key, publish, ctx);
    }
}

/// Returns `None` if the batch is compressed, or if the key and the properties of a message would fill half a chunk.
pub(super) fn split(publish: &Publish, max_bytes: usize) -> Option<Vec<Piece>> {
    let block = PayloadBlock::parse(publish.payload.clone()).ok()?;
    let metadata = MessageMetadata::decode(block.metadata().ok()?).ok()?;
    let batch = block.payload().ok().filter(|_| metadata.compression() == CompressionType::None)?;
    let room = room_beside(&metadata, max_bytes)?;
    let piece = |start: u32, end: u32, messages: &[u8]| {
        let own = MessageMetadata {
            uncompressed_size: Some(messages.len() as u32),
            num_messages_in_batch: Some((end - start) as i32),
            highest_sequence_id: Some(metadata.sequence_id.saturating_add(u64::from(end) - 1)),
            ..metadata.clone()
        };
        Piece::new(start, end, PayloadBlock::build(&own, messages))
    };
    let (mut earlier_chunks, mut pieces) = (Vec::new(), Vec::new());
    let mut reader = BatchReader::new(batch.clone(), publish.messages);
    // The first message that is in no piece yet, and its offset in the batch.
    let (mut start, mut from) = (0, 0);
    for index in 0..publish.messages {
        let at = batch.len() - reader.rest().len();
        let message = reader.next()?.ok()?;
        let to = batch.len() - reader.rest().len();
        if to - from > room && index > start {
            pieces.push(piece(start, index, &batch[from..at])?);
            (start, from) = (index, at);
        }
        if to - at > room {
            let timestamp = kafka_timestamp(&batch[at + SIZE_BYTES..to - message.body.len()]);
            earlier_chunks.extend(chunks(&metadata, index, message, timestamp, max_bytes)?);
            pieces.extend(earlier_chunks.pop());
            (start, from) = (index + 1, to);
        }
    }
    if start < publish.messages {
        pieces.push(piece(start, publish.messages, &batch[from..])?);
    }
    earlier_chunks.append(&mut pieces);
    Some(earlier_chunks)
}

/// Returns the chunks of the message `index` of a batch, of which there are at least two.
fn chunks(
    batch: &MessageMetadata,
    index: u32,
    message: BatchedMessage,
    timestamp: Option<u64>,
    max_bytes: usize,
) -> Option<Vec<Piece>> {
    let BatchedMessage { metadata: single, body } = message;
    let has_own_time = batch.properties.iter().all(|property| property.key != APPEND_TIME);
    let mut metadata = MessageMetadata {
        properties: single.properties,
        partition_key: single.partition_key,
        partition_key_b64_encoded: single.partition_key_b64_encoded,
        event_time: single.event_time.filter(|_| has_own_time),
        num_messages_in_batch: None,
        uncompressed_size: Some(body.len() as u32),
        total_chunk_msg_size: Some(body.len() as i32),
        highest_sequence_id: Some(batch.sequence_id.saturating_add(index.into())),
        // The time keeps these chunks apart from those that a failed attempt has left.
        uuid: Some(format!("{}-{}-{index}-{}", batch.producer_name, batch.sequence_id, batch.publish_time)),
        ..batch.clone()
    };
    let room = room_beside(&metadata, max_bytes.checked_sub(VALUE_HEAD_FIELD_BYTES)?)?;
    let chunk_bytes = room.min(body.len().checked_sub(1).filter(|bytes| *bytes > 0)?);
    let count = body.len().div_ceil(chunk_bytes) as i32;
    let head = body.slice(..VALUE_HEAD_BYTES.min(chunk_bytes));
    let chunk = |(part, id): (&[u8], i32)| {
        (metadata.chunk_id, metadata.num_chunks_from_msg) = (Some(id), Some(count));
        let mut encoded = metadata.encode_to_vec();
        if let Some(timestamp) = timestamp.filter(|_| has_own_time) {
            prost::encoding::uint64::encode(HulseField::KafkaTimestamp as u32, &timestamp, &mut encoded);
        }
        prost::encoding::bytes::encode(HulseField::ValueHead as u32, &head, &mut encoded);
        Piece::new(index, index + u32::from(id + 1 == count), PayloadBlock::build_encoded(&encoded, part))
    };
    body.chunks(chunk_bytes).zip(0..).map(chunk).collect()
}

/// Returns how much payload an entry with this metadata may have, if that is most of it.
fn room_beside(metadata: &MessageMetadata, max_bytes: usize) -> Option<usize> {
    max_bytes.checked_sub(metadata.encoded_len() + SPARE_BYTES).filter(|room| *room > max_bytes / 2)
}

/// Finds the field in the encoded metadata of a message, because decoding drops it.
fn kafka_timestamp(single: &[u8]) -> Option<u64> {
    let mut fields = Reader::new(single);
    loop {
        let field = fields.next_field().ok()??;
        if field.number == HulseField::KafkaTimestamp as u32 {
            return field.varint().ok();
        }
    }
}
