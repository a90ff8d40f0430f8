//! Converts consecutive entries into one buffer, so that a backlog costs no allocation for each of them.

use bytes::Bytes;

use crate::stored::{self, Metadata};
use crate::to_batch::{is_plain, write_plain};
use crate::{HEADER_BYTES, OffsetRange, ReadOptions, buffers};

/// The batches of consecutive entries, one after the other. Each is what [`to_batch`](crate::to_batch) returns.
pub struct BatchRun {
    /// It is allocated for the first batch.
    out: Vec<u8>,
    expected_bytes: usize,
    max_bytes: usize,
}

impl BatchRun {
    /// Begins a run for this many entries of `entry_bytes` together. It takes a batch beyond `max_bytes` only as its first.
    pub fn new(entries: usize, entry_bytes: usize, max_bytes: usize) -> BatchRun {
        BatchRun { out: Vec::new(), expected_bytes: entry_bytes + entries * HEADER_BYTES, max_bytes }
    }

    /// Appends the batch of an entry. Returns `false` and appends nothing if it does not fit, or if the entry needs more
    /// than a copy of its messages: a codec, for example, or other entries.
    pub fn push(&mut self, entry: &[u8], offsets: OffsetRange, options: &ReadOptions) -> bool {
        let Some((metadata, payload)) = stored::split_borrowed(entry) else { return false };
        let Some(metadata) = Metadata::parse(metadata).filter(|metadata| is_plain(metadata, options)) else {
            return false;
        };
        if self.out.capacity() == 0 {
            self.out = buffers::take(self.expected_bytes);
        }
        let start = self.out.len();
        let is_taken = write_plain(&metadata, payload, offsets, options, &mut self.out)
            && (start == 0 || self.out.len() <= self.max_bytes);
        if !is_taken {
            self.out.truncate(start);
        }
        is_taken
    }

    /// Returns the batches, if there are any.
    pub fn finish(self) -> Option<Bytes> {
        Some(buffers::freeze(self.out)).filter(|batches| !batches.is_empty())
    }
}
