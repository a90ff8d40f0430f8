//! Takes messages out of a batch without moving the others: clients know a message by its place in the batch.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::{compress, decompress};
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::{CompressionType, SingleMessageMetadata};

/// What is left of a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Left {
    Everything,
    Nothing,
    /// The block of a batch in which the others are marked as compacted out.
    Some(Bytes),
}

/// The batch is damaged, or larger than we read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unreadable;

/// Leaves in the batch what `stays`. Messages that an earlier compaction took out are not asked for.
pub(crate) fn thin_out(
    block: &PayloadBlock,
    metadata: &MetadataPeek<'_>,
    max_batch_bytes: usize,
    mut stays: impl FnMut(u32, &SingleMessageMetadata) -> bool,
) -> Result<Left, Unreadable> {
    let payload = block.payload().map_err(|_| Unreadable)?;
    let size = metadata.uncompressed_size_bytes as usize;
    let batch = decompress(metadata.compression, &payload, size, max_batch_bytes).map_err(|_| Unreadable)?;
    let mut reader = BatchReader::new(batch.clone(), metadata.messages());
    // Before anybody is asked: who answers remembers the messages of this batch.
    if reader.clone().any(|message| message.is_err()) {
        return Err(Unreadable);
    }
    // Begins with the first message that goes; until then the batch is as it was.
    let mut thinned: Option<BytesMut> = None;
    let mut left = 0;
    for index in 0.. {
        let start = batch.len() - reader.rest().len();
        let Some(message) = reader.next() else { break };
        let single = message.map_err(|_| Unreadable)?.metadata;
        // As it was written, also the fields that we do not know.
        let record = &batch[start..batch.len() - reader.rest().len()];
        let was_out = single.compacted_out();
        let stays = !was_out && stays(index, &single);
        left += u32::from(stays);
        if stays || was_out {
            if let Some(thinned) = &mut thinned {
                thinned.put_slice(record);
            }
        } else {
            put_compacted_out(thinned.get_or_insert_with(|| BytesMut::from(&batch[..start])));
        }
    }
    match thinned {
        _ if left == 0 => Ok(Left::Nothing),
        None => Ok(Left::Everything),
        Some(thinned) => {
            let encoded = block.metadata().map_err(|_| Unreadable)?;
            Ok(Left::Some(build(encoded, metadata.compression, payload.len(), &thinned.freeze())))
        }
    }
}

fn put_compacted_out(batch: &mut BytesMut) {
    let nothing = SingleMessageMetadata { compacted_out: Some(true), ..SingleMessageMetadata::default() };
    batch.put_u32(nothing.encoded_len() as u32);
    nothing.encode_raw(batch);
}

/// `payload_len`: what the batch took before anything was taken out of it.
fn build(metadata: &[u8], codec: CompressionType, payload_len: usize, batch: &Bytes) -> Bytes {
    let mut metadata = metadata.to_vec();
    let mut payload = compress(codec, batch);
    if codec != CompressionType::None && payload.len() > payload_len.max(SMALL_PAYLOAD) {
        // Our compressors may do worse than the client's, and a batch that has grown may be more than a consumer takes.
        let zlib = compress(CompressionType::Zlib, batch);
        if zlib.len() < payload.len() {
            payload = zlib;
            prost::encoding::int32::encode(COMPRESSION, &(CompressionType::Zlib as i32), &mut metadata);
        }
    }
    // Of a field that comes twice the last one counts, for every reader; so fields that we do not know stay as well.
    prost::encoding::uint32::encode(UNCOMPRESSED_SIZE, &(batch.len() as u32), &mut metadata);
    PayloadBlock::build_encoded(&metadata, &payload).into_bytes()
}

/// No consumer's limit is below it.
const SMALL_PAYLOAD: usize = 64 * 1024;

/// Fields of `MessageMetadata`.
const COMPRESSION: u32 = 8;
const UNCOMPRESSED_SIZE: u32 = 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_that_would_grow_takes_the_codec_that_keeps_it_small() {
        // Digits: a few bits each, which only an entropy coder finds.
        let mut state = 1u32;
        let digits = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            b'0' + (state >> 28) as u8
        });
        let batch: Bytes = digits.take(400_000).collect();
        let as_it_is = compress(CompressionType::Lz4, &batch).len();
        // Producer, sequence id, time, and the codec.
        let metadata = b"\x0a\x01p\x10\x01\x18\x01\x40\x01";
        for (payload_len, codec) in [(as_it_is, CompressionType::Lz4), (as_it_is - 1, CompressionType::Zlib)] {
            let block = PayloadBlock::parse(build(metadata, CompressionType::Lz4, payload_len, &batch)).unwrap();
            let written = MetadataPeek::parse(block.metadata().unwrap()).unwrap();
            assert_eq!((written.compression, written.uncompressed_size_bytes), (codec, 400_000));
            assert_eq!(decompress(codec, &block.payload().unwrap(), 400_000, 400_000).unwrap(), batch);
        }
    }
}
