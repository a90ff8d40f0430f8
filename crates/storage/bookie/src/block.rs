//! Pooled, aligned buffers for the log's writes (commits) and for compaction. A buffer is reused once no
//! slice refers to it.
//!
//! A [`Block`] is one such buffer, of any length. The constant [`BLOCK`] is the alignment that direct I/O requires.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use bytes::BufMut;
use disk::BLOCK;
use parking_lot::Mutex;

/// Keeps the memory of dropped blocks for reuse. Fresh memory from the system costs one page fault per 4 KiB, which is
/// a fifth of the cost of a commit and a third of the cost of a read.
#[derive(Debug, Default)]
pub(crate) struct BlockPool {
    spare: Mutex<Vec<Vec<u8>>>,
    /// More than [`MAX_SPARE`] blocks are kept as long as they are no larger than this together.
    spare_bytes: AtomicUsize,
}

/// The smallest size that is pooled. The allocator provides smaller blocks without page faults.
const MIN_POOLED_BYTES: usize = 128 << 10;
/// The largest size that is pooled. Larger blocks are rare.
const MAX_POOLED_BYTES: usize = 2 << 20;
/// Capacities are multiples of this, so that blocks of about the same size fit into each other's memory.
const CAPACITY_STEP_BYTES: usize = 128 << 10;
/// The maximum number of large pooled blocks, a few MiB in total.
const MAX_SPARE: usize = 8;

impl BlockPool {
    /// Returns a vector with a capacity of at least `bytes` and at most about half as much again. Its content is
    /// arbitrary.
    fn take(&self, bytes: usize) -> Vec<u8> {
        if !(MIN_POOLED_BYTES..=MAX_POOLED_BYTES).contains(&bytes) {
            return Vec::with_capacity(bytes);
        }
        let mut spare = self.spare.lock();
        let fits = |vec: &Vec<u8>| (bytes..=bytes + bytes / 2 + CAPACITY_STEP_BYTES).contains(&vec.capacity());
        match spare.iter().rposition(fits) {
            Some(index) => spare.swap_remove(index),
            None => Vec::with_capacity(bytes.next_multiple_of(CAPACITY_STEP_BYTES)),
        }
    }

    fn give_back(&self, bytes: Vec<u8>) {
        if !(MIN_POOLED_BYTES..=MAX_POOLED_BYTES).contains(&bytes.capacity()) {
            return;
        }
        let mut spare = self.spare.lock();
        spare.push(bytes);
        self.trim(&mut spare);
    }

    pub(crate) fn set_spare_bytes(&self, bytes: usize) {
        self.spare_bytes.store(bytes, Relaxed);
        self.trim(&mut self.spare.lock());
    }

    fn trim(&self, spare: &mut Vec<Vec<u8>>) {
        while spare.len() > MAX_SPARE && spare.iter().map(Vec::capacity).sum::<usize>() > self.spare_bytes.load(Relaxed)
        {
            // Evict the oldest block, so that the pooled sizes follow the load.
            spare.remove(0);
        }
    }
}

/// A buffer at an aligned address. Its memory returns to the pool when the last slice of it is dropped.
///
/// Invariant: `bytes` never grows beyond its initial capacity, so its address and alignment do not change.
#[derive(Debug)]
pub(crate) struct Block {
    bytes: Vec<u8>,
    /// The index of the first aligned address in `bytes`, where the content begins.
    start: usize,
    pool: Weak<BlockPool>,
}

impl Block {
    /// An empty block that can be filled with up to `capacity` bytes.
    pub(crate) fn with_capacity(capacity: usize, pool: &Arc<BlockPool>) -> Block {
        let mut bytes = pool.take(capacity + BLOCK);
        bytes.clear();
        let start = bytes.as_ptr().align_offset(BLOCK);
        assert!(start < BLOCK, "a byte pointer can always be aligned");
        bytes.resize(start, 0);
        Block { bytes, start, pool: Arc::downgrade(pool) }
    }

    /// Returns a block of `len` bytes to read into. Its content is arbitrary.
    pub(crate) fn to_fill(len: usize, pool: &Arc<BlockPool>) -> Block {
        let mut bytes = pool.take(len + BLOCK);
        let start = bytes.as_ptr().align_offset(BLOCK);
        assert!(start < BLOCK, "a byte pointer can always be aligned");
        // Only memory that was never used is zeroed; most blocks are reused.
        bytes.resize(start + len, 0);
        Block { bytes, start, pool: Arc::downgrade(pool) }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// Appends bytes. The caller must stay within the capacity.
    pub(crate) fn put_slice(&mut self, bytes: &[u8]) {
        self.bytes.put_slice(bytes);
    }

    /// Lets `write` append to the buffer. The caller must stay within the capacity.
    pub(crate) fn put_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
    }

    /// Truncates the block or pads it with zeros. The caller must stay within the capacity.
    pub(crate) fn resize(&mut self, len: usize) {
        self.bytes.resize(self.start + len, 0);
    }

    pub(crate) fn is_aligned(&self) -> bool {
        self.bytes.as_ptr().align_offset(BLOCK) == self.start
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.upgrade() {
            pool.give_back(std::mem::take(&mut self.bytes));
        }
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl AsMut<[u8]> for Block {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_pool_keeps_a_few_large_blocks() {
        let kept = |kb: usize| {
            let pool = Arc::new(BlockPool::default());
            drop([(); 60].map(|()| Block::with_capacity(kb << 10, &pool)));
            pool.spare.lock().len()
        };
        assert_eq!([104, 200].map(kept), [0, 8]);
    }

    #[test]
    fn memory_is_reused_after_the_last_slice_is_dropped() {
        let pool = Arc::new(BlockPool::default());
        let block = |len: usize| Bytes::from_owner(Block::to_fill(len, &pool));
        let first = block(300 << 10);
        let slice = first.slice(100..200);
        let address = first.as_ptr();
        drop(first);
        let second = block(300 << 10);
        assert_ne!(second.as_ptr(), address, "a slice still reads the first");
        drop(slice);
        let third = block(310 << 10);
        assert_eq!((third.as_ptr(), third.len()), (address, 310 << 10));
        assert_eq!(third.as_ptr().align_offset(BLOCK), 0);
        assert_eq!(block(4 << 20).len(), 4 << 20, "what is too large for the pool works, too");
        drop((second, third));
        assert_eq!(pool.spare.lock().len(), 2);
        let mut filled = Block::with_capacity(300 << 10, &pool);
        assert_eq!(filled.len(), 0);
        filled.put_slice(&[7; 10]);
        filled.resize(12);
        assert_eq!(filled.as_ref(), [7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 0, 0], "nothing is left of what was there");
        assert!(filled.is_aligned());
    }
}
