//! Translates the chunks of a Kafka record above `maxMessageSize`, each by itself. No I/O.
//!
//! The schema id is in the first chunk, but clients take the schema version from the last. So every chunk has the *head*
//! of the value in its metadata, and is translated like a message with that head as its value. The chunks of
//! Pulsar's producers have no head, so they can only be made undecodable.

use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::compression::decompress;
use pulsar_proto::proto::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, PayloadBlock};

use super::entry::{LIKELY_IDS, NO_VERSION};

/// A value that cannot be translated does not fit into a property. It stays in the payload, from the offset that this
/// property has.
pub(super) const UNTRANSLATED_FROM: &str = "__untranslated_from";

/// What precedes it, for clients that take their own schema if a version is unknown, as Python's does. To Avro these are
/// numbers that fail as the first length, count or index. JSON and Protobuf fail at the first byte.
pub(super) const BARRIER: [[u8; 5]; 200] = [[0xfe, 0xff, 0xff, 0xff, 0x0f]; 200];

/// The property that names the codec with which such a value is still compressed.
const UNTRANSLATED_CODEC: &str = "__untranslated_compression";

/// A key stays bytes if it would add more than this, because clients allow a frame only 10 KiB beyond the limit.
pub(super) const MAX_GROWTH_BYTES: usize = 4 << 10;

/// Returns the head of the value from the encoded metadata of a chunk.
pub(super) fn value_head(metadata: &[u8]) -> Option<&[u8]> {
    let mut fields = Reader::new(metadata);
    loop {
        let field = fields.next_field().ok()??;
        if field.number == HulseField::ValueHead as u32 {
            return field.bytes().ok();
        }
    }
}

/// Returns whether the value of a Pulsar producer may begin with a schema id, given its first chunk.
pub(super) fn may_begin_with_id(codec: CompressionType, first: &Bytes) -> bool {
    match first_bytes(codec, first).unwrap_or_default()[..] {
        [0, a, b, c, d, ..] => LIKELY_IDS.contains(&i32::from_be_bytes([a, b, c, d])),
        [] | [0] | [0, 0, ..] => true,
        _ => false,
    }
}

/// Returns some of the first bytes of a value. Producers compress it before they cut it into chunks.
fn first_bytes(codec: CompressionType, first: &Bytes) -> Option<Bytes> {
    const ZSTD_BLOCK_BYTES: usize = 128 << 10;
    let literals = |at: usize, count: u8| first.get(at..at + usize::from(count)).map(Bytes::copy_from_slice);
    match codec {
        CompressionType::None | CompressionType::Zlib => decompress(codec, first, 5, 5).ok(),
        // Both begin with the number of their first literals, which takes further bytes if it is large.
        CompressionType::Lz4 => match first.first()? >> 4 {
            15 => literals(first[1..].iter().position(|byte| *byte < 0xff)? + 2, 15),
            count => literals(1, count),
        },
        CompressionType::Snappy => {
            let after_size = first.iter().position(|byte| *byte < 0x80)? + 1;
            let count = (first.get(after_size)? >> 2) + 1;
            literals(after_size + 1 + usize::from(count.saturating_sub(60)), count.min(60))
        }
        // The first block becomes the last one of a frame with a small window (RFC 8878, 3.1.1).
        CompressionType::Zstd => {
            let flags = usize::from(*first.get(4)?);
            let is_single = flags >> 5 & 1;
            let block = first.get(6 - is_single + [0, 1, 2, 4][flags & 3] + [is_single, 2, 4, 8][flags >> 6]..)?;
            let frame = [&first[..4], &[0, 7 << 3, block.first()? | 1], &block[1..]].concat();
            decompress(codec, &frame.into(), ZSTD_BLOCK_BYTES, ZSTD_BLOCK_BYTES).ok()
        }
    }
}

/// Returns the chunk with the key and properties of `single`, and with the `translated` head if there is one.
pub(super) fn rewrite(
    stored: MessageMetadata,
    payload: &[u8],
    single: SingleMessageMetadata,
    head: &[u8],
    translated: Option<&[u8]>,
) -> Bytes {
    let SingleMessageMetadata { properties, partition_key, partition_key_b64_encoded, .. } = single;
    let decoded = MessageMetadata { properties, partition_key, partition_key_b64_encoded, ..stored.clone() };
    let mut metadata = if decoded.encoded_len() <= stored.encoded_len() + MAX_GROWTH_BYTES { decoded } else { stored };
    let (removed, added) = translated.map_or((0, BARRIER.as_flattened()), |new| (head.len(), new));
    if translated.is_none() {
        metadata.schema_version = Some(NO_VERSION.to_be_bytes().to_vec().into());
        metadata.properties.push(KeyValue { key: UNTRANSLATED_FROM.to_owned(), value: added.len().to_string() });
    }
    if metadata.compression() != CompressionType::None {
        let value = metadata.compression().as_str_name().to_owned();
        metadata.properties.push(KeyValue { key: UNTRANSLATED_CODEC.to_owned(), value });
        metadata.compression = None;
    }
    let size = (metadata.total_chunk_msg_size().max(0) as usize + added.len()).saturating_sub(removed);
    (metadata.uncompressed_size, metadata.total_chunk_msg_size) = (Some(size as u32), Some(size as i32));
    match metadata.chunk_id() {
        0 => PayloadBlock::build(&metadata, &[added, payload.get(removed..).unwrap_or_default()].concat()),
        _ => PayloadBlock::build(&metadata, payload),
    }
    .into_bytes()
}
