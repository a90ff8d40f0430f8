//! The large buffers through which a backlog passes: reads from the disk, responses of bookies, and converted batches.
//!
//! Fresh memory costs a page fault for each 4 KiB, which is more CPU time than reading, verifying and sending its bytes.
//! So the process reuses these buffers. They lie in huge pages, which a disk fills with fewer descriptors, and so faster.
//!
//! Read [`Buffer`] first. `free_list.rs` decides where a buffer lies, and has the tests of that. The crate must not
//! depend on what the bytes mean, or on who pays for them: each caller stays within its own share of the memory limit.

mod free_list;

use std::ops::{Deref, DerefMut, RangeInclusive};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use crate::free_list::{CHUNK_BYTES, FreeList};

/// The lengths whose memory is reused. The allocator provides shorter buffers without page faults, and longer ones are rare.
pub const POOLED_BYTES: RangeInclusive<usize> = 32 << 10..=2 << 20;

/// Each buffer begins at a multiple of this address, as direct I/O requires.
pub const ALIGNMENT: usize = 4096;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The limit of a process that does not call [`set_limit`].
const DEFAULT_LIMIT_BYTES: usize = 64 << 20;

static POOL: Mutex<FreeList> = Mutex::new(FreeList::new(DEFAULT_LIMIT_BYTES));

/// Limits the memory of the pool, used and unused. Further buffers come from the allocator.
pub fn set_limit(bytes: usize) {
    POOL.lock().limit_bytes = bytes;
}

/// Returns unused memory to the allocator. Call it when the load has ended.
pub fn release() {
    let unused = POOL.lock().remove_unused_chunks();
    drop(unused);
}

/// Bytes to fill. Their memory returns to the pool when the buffer, or the last slice of it, is dropped.
#[derive(Debug)]
pub struct Buffer {
    /// At least `len` bytes. If it is pooled, its length is a multiple of [`ALIGNMENT`].
    memory: BytesMut,
    len: usize,
    is_pooled: bool,
}

impl Buffer {
    /// Returns a buffer with the content that an earlier user has left, of which the caller must hand on nothing.
    pub fn new(len: usize) -> Buffer {
        let pooled = POOLED_BYTES.contains(&len).then(|| take(len.next_multiple_of(ALIGNMENT))).flatten();
        Buffer { is_pooled: pooled.is_some(), memory: pooled.unwrap_or_else(|| aligned(len, ALIGNMENT)), len }
    }

    /// Returns the first `len` bytes, which then hold little more memory than that.
    pub fn freeze(mut self, len: usize) -> Bytes {
        if len < *POOLED_BYTES.start() || !self.is_pooled && len < self.len / 4 * 3 {
            return Bytes::copy_from_slice(&self[..len]);
        }
        assert!(len <= self.len, "{len} bytes of a buffer of {}", self.len);
        self.len = len;
        let kept = len.next_multiple_of(ALIGNMENT);
        if self.is_pooled && kept < self.memory.len() {
            POOL.lock().insert(self.memory.split_off(kept));
        }
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.is_pooled {
            POOL.lock().insert(std::mem::take(&mut self.memory));
        }
    }
}

fn take(len: usize) -> Option<BytesMut> {
    POOL.lock().take(len, || {
        let mut chunk = aligned(CHUNK_BYTES, HUGE_PAGE_BYTES);
        allocator::prefer_huge_pages(&mut chunk);
        chunk
    })
}

/// Allocates zeros. The padding around a large allocation is never touched, and so takes no memory.
fn aligned(len: usize, alignment: usize) -> BytesMut {
    let mut padded = BytesMut::zeroed(len + alignment);
    let start = padded.as_ptr().addr().wrapping_neg() % alignment;
    padded.split_off(start).split_to(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_every_kind_are_aligned_and_keep_their_bytes_beside_each_other() {
        let lens = [0, 1, 5000, 32 << 10, 100_001, 2 << 20, (2 << 20) + 1];
        // Together they exceed the limit.
        let cases = lens.iter().cycle().take(40 * lens.len()).zip([1, 2, 50].into_iter().cycle());
        let filled = |((len, divisor), byte): ((&usize, usize), u8)| {
            let mut buffer = Buffer::new(*len);
            assert_eq!((buffer.len(), buffer.as_ptr().addr() % ALIGNMENT), (*len, 0));
            buffer.fill(byte);
            (buffer.freeze(len / divisor), len / divisor, byte)
        };
        let _most = Vec::from_iter((0..30).map(|_| Buffer::new(2 << 20)));
        let frozen = Vec::from_iter(cases.zip((0..=u8::MAX).cycle()).map(filled));
        release();
        for (bytes, len, byte) in frozen {
            assert!(bytes == vec![byte; len], "{len} bytes of {byte}");
        }
    }
}
