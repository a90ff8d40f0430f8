//! Reuses the memory of large responses.
//!
//! The allocator maps each large block anew, and the page faults of filling it cost as much as all the rest of a
//! catch-up read.

use bytes::Bytes;
use parking_lot::Mutex;

/// The frame sizes whose memory is reused. Smaller blocks come without page faults, and larger ones are rare.
pub(super) const POOLED_BYTES: std::ops::RangeInclusive<usize> = 256 << 10..=2 << 20;

/// Capacities are multiples of this, so that frames of about the same size fit into each other's memory.
const CAPACITY_STEP_BYTES: usize = 128 << 10;

/// The most unused buffers in the whole process, however many bookies there are.
const MAX_SPARE: usize = 4;

static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// The buffer of one frame. It returns to the pool when the last slice of it is dropped.
pub(super) struct PooledFrame(Vec<u8>);

impl PooledFrame {
    /// Returns a buffer of `len` bytes with arbitrary content.
    pub(super) fn new(len: usize) -> PooledFrame {
        let fits = |spare: &Vec<u8>| (len..=len + 2 * CAPACITY_STEP_BYTES).contains(&spare.capacity());
        let reused = {
            let mut spare = SPARE.lock();
            spare.iter().rposition(fits).map(|index| spare.remove(index))
        };
        let mut bytes = reused.unwrap_or_else(|| Vec::with_capacity(len.next_multiple_of(CAPACITY_STEP_BYTES)));
        bytes.resize(len, 0);
        PooledFrame(bytes)
    }

    pub(super) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledFrame {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for PooledFrame {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Drop for PooledFrame {
    fn drop(&mut self) {
        let mut spare = SPARE.lock();
        // The oldest buffer goes, so that the pooled sizes follow the load.
        let _oldest = (spare.len() == MAX_SPARE).then(|| spare.remove(0));
        spare.push(std::mem::take(&mut self.0));
    }
}
