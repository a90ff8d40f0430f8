//! Removes messages from a batch without shifting the others, because clients identify a message by its batch index.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_records::PlainEntry;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::compress;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::{CompressionType, SingleMessageMetadata};

/// The result of filtering a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Remainder {
    Everything,
    Nothing,
    /// A new payload block in which the removed messages are marked as compacted out.
    Some(Bytes),
}

/// The batch is corrupt or exceeds the size limit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unreadable;

/// Keeps the messages for which `stays` returns true. It is not called for messages that an earlier compaction removed.
pub(crate) fn filter_batch(
    block: &PayloadBlock,
    metadata: &MetadataPeek<'_>,
    max_batch_bytes: usize,
    mut stays: impl FnMut(u32, &SingleMessageMetadata) -> bool,
) -> Result<Remainder, Unreadable> {
    let payload = block.payload().map_err(|_| Unreadable)?;
    let plain = PlainEntry::of(block, metadata, max_batch_bytes).map_err(|_| Unreadable)?;
    let batch = &plain.payload;
    let mut reader = BatchReader::new(batch.clone(), metadata.messages());
    // Validate the whole batch first, because `stays` records the messages it is called for.
    if reader.clone().any(|message| message.is_err()) {
        return Err(Unreadable);
    }
    // Created at the first removed message; until then the batch is unchanged.
    let mut filtered: Option<BytesMut> = None;
    let mut left = 0;
    for index in 0.. {
        let start = batch.len() - reader.rest().len();
        let Some(message) = reader.next() else { break };
        let single = message.map_err(|_| Unreadable)?.metadata;
        // Copy the original bytes, which preserves unknown fields.
        let record = &batch[start..batch.len() - reader.rest().len()];
        let was_out = single.compacted_out();
        let stays = !was_out && stays(index, &single);
        left += u32::from(stays);
        if stays || was_out {
            if let Some(thinned) = &mut filtered {
                thinned.put_slice(record);
            }
        } else {
            put_compacted_out(filtered.get_or_insert_with(|| BytesMut::from(&batch[..start])));
        }
    }
    match filtered {
        _ if left == 0 => Ok(Remainder::Nothing),
        None => Ok(Remainder::Everything),
        Some(filtered) => {
            Ok(Remainder::Some(build(&plain.metadata, plain.compression, payload.len(), &filtered.freeze())))
        }
    }
}

fn put_compacted_out(batch: &mut BytesMut) {
    let nothing = SingleMessageMetadata { compacted_out: Some(true), ..SingleMessageMetadata::default() };
    batch.put_u32(nothing.encoded_len() as u32);
    nothing.encode_raw(batch);
}

/// Builds the payload block of a filtered batch. `payload_len` is the payload's size before filtering.
fn build(metadata: &[u8], codec: CompressionType, payload_len: usize, batch: &Bytes) -> Bytes {
    let mut metadata = without_kept_indexes(metadata).unwrap_or_else(|_| metadata.to_vec());
    let mut payload = compress(codec, batch);
    if codec != CompressionType::None && payload.len() > payload_len.max(SMALL_PAYLOAD) {
        // Our compressors may do worse than the client's, and a batch that has grown may exceed a consumer's size
        // limit.
        let zlib = compress(CompressionType::Zlib, batch);
        if zlib.len() < payload.len() {
            payload = zlib;
            prost::encoding::int32::encode(COMPRESSION, &(CompressionType::Zlib as i32), &mut metadata);
        }
    }
    // If a protobuf field occurs twice, every reader uses the last value. Appending it therefore preserves unknown
    // fields.
    prost::encoding::uint32::encode(UNCOMPRESSED_SIZE, &(batch.len() as u32), &mut metadata);
    PayloadBlock::build_encoded(&metadata, &payload).into_bytes()
}

/// Pulsar 4.1 and newer list the messages that their compaction has kept. That list is now outdated.
fn without_kept_indexes(mut metadata: &[u8]) -> Result<Vec<u8>, prost::DecodeError> {
    let mut rest = Vec::with_capacity(metadata.len());
    while !metadata.is_empty() {
        let field = metadata;
        let (number, wire_type) = prost::encoding::decode_key(&mut metadata)?;
        prost::encoding::skip_field(wire_type, number, &mut metadata, Default::default())?;
        if number != COMPACTED_BATCH_INDEXES {
            rest.extend_from_slice(&field[..field.len() - metadata.len()]);
        }
    }
    Ok(rest)
}

/// A payload size that is within every consumer's limit.
const SMALL_PAYLOAD: usize = 64 * 1024;

/// Protobuf field numbers in `MessageMetadata`.
const COMPRESSION: u32 = 8;
const UNCOMPRESSED_SIZE: u32 = 9;
const COMPACTED_BATCH_INDEXES: u32 = 31;

#[cfg(test)]
mod tests {
    use super::*;
    use pulsar_proto::compression::decompress;

    #[test]
    fn a_batch_that_would_grow_takes_the_codec_that_keeps_it_small() {
        // Random digits carry a few bits each, which only an entropy coder exploits.
        let mut state = 1u32;
        let digits = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            b'0' + (state >> 28) as u8
        });
        let batch: Bytes = digits.take(400_000).collect();
        let as_it_is = compress(CompressionType::Lz4, &batch).len();
        // Encodes the producer name, sequence id, publish time and codec.
        let metadata = b"\x0a\x01p\x10\x01\x18\x01\x40\x01";
        for (payload_len, codec) in [(as_it_is, CompressionType::Lz4), (as_it_is - 1, CompressionType::Zlib)] {
            let block = PayloadBlock::parse(build(metadata, CompressionType::Lz4, payload_len, &batch)).unwrap();
            let written = MetadataPeek::parse(block.metadata().unwrap()).unwrap();
            assert_eq!((written.compression, written.uncompressed_size_bytes), (codec, 400_000));
            assert_eq!(decompress(codec, &block.payload().unwrap(), 400_000, 400_000).unwrap(), batch);
        }
    }
}
