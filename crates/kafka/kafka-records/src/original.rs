//! A producer's batch, kept for the consumers that follow closely. They then need no conversion back from its entry,
//! which parses, compresses and checksums all records again.

use bytes::Bytes;
use pulsar_proto::PayloadBlock;

use crate::batch::{SIZE_END, strip_producer};
use crate::{Codec, Header, ReadOptions, buffers};

/// A copy of a batch whose entry has the same records, timestamps and codec.
pub struct Original {
    /// The entry's checksum and metadata, which has its producer, sequence number and time.
    entry_head: Box<[u8]>,
    codec: Codec,
    batch: Vec<u8>,
}

impl Original {
    /// `header` is that of `batch`, which [`to_entry`](crate::to_entry) has checked. Returns `None` if consumers see
    /// other attributes than the producer has sent.
    pub fn new(header: &Header, batch: &[u8], entry: &PayloadBlock) -> Option<Original> {
        if header.is_transactional || header.has_append_time {
            return None;
        }
        let entry_head = entry.bytes()[..entry.metadata_range().ok()?.end].into();
        let mut copy = buffers::take(batch.len());
        copy.extend_from_slice(batch);
        strip_producer(&mut copy);
        Some(Original { entry_head, codec: header.codec, batch: copy })
    }

    /// The memory that the copy takes.
    pub fn bytes(&self) -> usize {
        self.entry_head.len() + self.batch.capacity()
    }

    /// Whether this is the batch of an entry without broker entry metadata.
    pub fn is_of(&self, entry: &[u8]) -> bool {
        entry.starts_with(&self.entry_head)
    }

    /// Returns the batch for a consumer, unless that needs another codec or a prefix.
    pub fn into_batch(mut self, first_offset: u64, options: &ReadOptions) -> Option<Bytes> {
        // The checksum does not cover the base offset and the leader epoch.
        *self.batch.first_chunk_mut()? = first_offset.to_be_bytes();
        *self.batch.get_mut(SIZE_END..)?.first_chunk_mut()? = options.leader_epoch.to_be_bytes();
        let is_unchanged = options.codec_for(self.codec) == self.codec && options.value_prefix.is_none();
        is_unchanged.then(|| buffers::freeze(self.batch))
    }
}
