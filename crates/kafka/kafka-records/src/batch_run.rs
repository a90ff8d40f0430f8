//! Converts consecutive entries into one buffer, so that a backlog costs no allocation for each of them.

use buffer_pool::Buffer;
use bytes::Bytes;

use crate::stored::{self, Metadata};
use crate::to_batch::{is_plain, write_plain};
use crate::{HEADER_BYTES, OffsetRange, ReadOptions};

/// The batches of consecutive entries, one after the other. Each is what [`to_batch`](crate::to_batch) returns.
pub struct BatchRun {
    /// It is allocated for the first batch.
    out: Option<Buffer>,
    /// The length of the batches in `out`.
    len: usize,
    /// Each batch is built here, where it stays in the processor's cache for its checksum.
    batch: Vec<u8>,
    max_bytes: usize,
}

impl BatchRun {
    /// Begins a run, which allocates `max_bytes`. It takes a batch beyond them only as its first.
    pub fn new(max_bytes: usize) -> BatchRun {
        BatchRun { out: None, len: 0, batch: Vec::new(), max_bytes }
    }

    /// Appends the batch of an entry. Returns `false` and appends nothing if it does not fit, or if the entry needs more
    /// than a copy of its messages: a codec, for example, or other entries.
    pub fn push(&mut self, entry: &[u8], offsets: OffsetRange, options: &ReadOptions) -> bool {
        let Some((metadata, payload)) = stored::split_borrowed(entry) else { return false };
        let Some(metadata) = Metadata::parse(metadata).filter(|metadata| is_plain(metadata, options)) else {
            return false;
        };
        self.batch.clear();
        self.batch.reserve(HEADER_BYTES + entry.len());
        if !write_plain(&metadata, payload, offsets, options, &mut self.batch) {
            return false;
        }
        let out = self.out.get_or_insert_with(|| Buffer::new(self.max_bytes.max(self.batch.len())));
        let Some(room) = out.get_mut(self.len..self.len + self.batch.len()) else { return false };
        room.copy_from_slice(&self.batch);
        self.len += self.batch.len();
        true
    }

    /// Returns the batches, if there are any.
    pub fn finish(self) -> Option<Bytes> {
        self.out.map(|out| out.freeze(self.len))
    }
}
