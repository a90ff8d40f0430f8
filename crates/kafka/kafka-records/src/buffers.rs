//! Reuses the buffers of large batches.
//!
//! The allocator maps a large block afresh each time, and the page faults that follow cost more than the conversion.
//! Producers under full load send such batches all the time. These buffers grow as they are filled, which those of
//! `buffer_pool` cannot.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// Smaller blocks come from the allocator's heap, which reuses them by itself.
const SMALLEST_BYTES: usize = 256 << 10;

/// Larger batches are rare, because clients limit their requests to 1 MB by default.
const LARGEST_BYTES: usize = 2 << 20;

/// The capacity of all unused buffers together.
const KEPT_BYTES: usize = 8 << 20;

/// The unused buffers, oldest first.
static UNUSED: Mutex<VecDeque<Vec<u8>>> = Mutex::new(VecDeque::new());

/// Frees the buffers and the contexts of codecs that are kept for reuse. Call it when the load has ended.
pub fn release_buffers() {
    drop(std::mem::take(&mut *unused()));
    pulsar_proto::compression::contexts::release();
}

/// Returns an empty buffer with at least this capacity, and with at most half as much again.
pub(crate) fn take(capacity: usize) -> Vec<u8> {
    if !is_pooled(capacity) {
        return Vec::with_capacity(capacity);
    }
    let mut unused = unused();
    let fitting = unused.iter().rposition(|buffer| (capacity..=capacity / 2 * 3).contains(&buffer.capacity()));
    // The extra room lets the buffer serve a slightly larger batch next time.
    fitting.and_then(|index| unused.remove(index)).unwrap_or_else(|| Vec::with_capacity(capacity / 8 * 9))
}

/// Converts a buffer to bytes that pin little more memory than their length.
pub(crate) fn freeze(mut buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() > buffer.len() / 5 * 8 + 256 {
        buffer.shrink_to_fit();
    }
    if is_pooled(buffer.capacity()) { Bytes::from_owner(Lent(buffer)) } else { buffer.into() }
}

/// Keeps the buffer of decompressed records for reuse.
pub(crate) fn recycle(records: Cow<'_, [u8]>) {
    if let Cow::Owned(buffer) = records
        && is_pooled(buffer.capacity())
    {
        drop(Lent(buffer));
    }
}

fn is_pooled(capacity: usize) -> bool {
    (SMALLEST_BYTES..=LARGEST_BYTES).contains(&capacity)
}

fn unused() -> MutexGuard<'static, VecDeque<Vec<u8>>> {
    UNUSED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A buffer that is kept for reuse when it is dropped.
struct Lent(Vec<u8>);

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.0.clear();
        let mut unused = unused();
        unused.push_back(std::mem::take(&mut self.0));
        while unused.iter().map(Vec::capacity).sum::<usize>() > KEPT_BYTES {
            unused.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_are_reused_within_a_limit() {
        let filled = |len| {
            let mut buffer = take(len);
            assert!(buffer.is_empty());
            buffer.resize(len, 1);
            freeze(buffer)
        };
        drop(filled(1 << 20));
        assert_eq!(unused().len(), 1);
        let (again, small) = (filled(1_000_000), filled(1000));
        assert_eq!(unused().len(), 0);
        drop((again, small, (0..20).map(|_| filled(1 << 20)).collect::<Vec<_>>()));
        assert_eq!(unused().len(), 7);
        release_buffers();
        assert_eq!(unused().len(), 0);
    }
}
