//! Joins the chunks of a large Pulsar message. Kafka has no chunks, so its consumers get the whole message at the
//! offset of the last one.

use bytes::Bytes;

use crate::stored::{self, Metadata};
use crate::to_batch::{convert, undecoded};
use crate::{OffsetRange, ReadOptions};

/// A message that its producer split into two or more entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkedMessage {
    uuid: String,
    count: u32,
    bytes: usize,
    pub(crate) timestamp_ms: i64,
}

impl ChunkedMessage {
    /// Returns the message of which an entry is a chunk, and the chunk's index.
    pub(crate) fn of(metadata: &Metadata<'_>) -> Option<(ChunkedMessage, u32)> {
        let peek = &metadata.peek;
        let count = u32::try_from(peek.num_chunks_from_msg?).ok().filter(|count| *count > 1)?;
        let index = u32::try_from(peek.chunk_id?).ok().filter(|index| *index < count)?;
        let timestamp_ms = metadata.message(&[]).timestamp_ms.unwrap_or(metadata.publish_time_ms());
        let bytes = peek.uncompressed_size_bytes as usize;
        Some((ChunkedMessage { uuid: peek.uuid?.to_owned(), count, bytes, timestamp_ms }, index))
    }

    /// The number of chunks.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The uncompressed size, as its producer states it.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index of the chunk that `entry` is, or `None` if it is not part of this message.
    pub fn index_of(&self, entry: &Bytes) -> Option<u32> {
        let (other, index) = ChunkedMessage::of(&Metadata::parse(stored::split(entry)?.0)?)?;
        (other.uuid == self.uuid && other.count == self.count).then_some(index)
    }
}

/// Returns the batch of a chunked message at `offset`, or `None` if there is nothing to deliver.
///
/// `chunks` are its entries in order. If some are missing, the last one is delivered undecoded with the reason
/// `too large`, so a caller that must stay within a limit passes only that one.
pub fn join_chunks(chunks: Vec<Bytes>, offset: u64, options: &ReadOptions) -> Option<Bytes> {
    let entry = chunks.last()?.clone();
    let (metadata, last) = stored::split(&entry)?;
    let metadata = Metadata::parse(metadata)?;
    let offsets = OffsetRange { first: offset, count: 1 };
    let bytes = chunks.iter().map(Bytes::len).sum();
    if chunks.len() != ChunkedMessage::of(&metadata)?.0.count as usize || bytes > options.limit_bytes {
        return Some(undecoded(&metadata, &last, offsets, options, "too large"));
    }
    if metadata.peek.encrypted {
        // Each chunk is encrypted on its own, with the parameters in its own metadata, so they go out as they are.
        let framed = chunks.iter().filter_map(|chunk| pulsar_proto::entry_metadata::strip(chunk.clone()).ok());
        let mut payload = Vec::with_capacity(bytes + 4 * chunks.len());
        for chunk in framed {
            payload.extend_from_slice(&(chunk.len() as u32).to_be_bytes());
            payload.extend_from_slice(&chunk);
        }
        return Some(undecoded(&metadata, &payload, offsets, options, "encrypted chunks"));
    }
    let mut payload = Vec::with_capacity(bytes);
    for chunk in chunks {
        payload.extend_from_slice(&stored::split(&chunk)?.1);
    }
    convert(&metadata, &payload.into(), offsets, options)
}
