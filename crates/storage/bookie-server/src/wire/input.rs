//! The receive buffer of a connection, allocated in blocks that grow with its traffic.

use bytes::BytesMut;

/// Block size of a quiet connection, which holds no block at all while idle.
const SMALL_BLOCK: usize = 16 << 10;

/// Block size of a busy connection.
const LARGE_BLOCK: usize = 256 << 10;

/// A frame up to this size is read without reserving memory first.
pub(super) const SMALL_FRAME: usize = 64 << 10;

/// Received bytes that are not decoded yet. Entries are slices of the block that they arrived in, so a block is freed
/// when its last entry is written to the log.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) bytes: BytesMut,
    /// The current block size in bytes, from [`SMALL_BLOCK`] to [`LARGE_BLOCK`].
    block: usize,
}

impl Input {
    pub(super) fn new() -> Input {
        Input { bytes: BytesMut::new(), block: SMALL_BLOCK }
    }

    /// If the first frame (`frame` bytes long) is large, returns how many of its bytes will be buffered after the next
    /// read. The caller must reserve that much memory.
    pub(super) fn large_frame_bytes(&self, frame: usize) -> Option<usize> {
        let held = self.bytes.len();
        let is_large = frame > SMALL_FRAME && held > SMALL_FRAME / 4;
        is_large.then(|| frame.min(held + self.next_step(frame)))
    }

    /// Returns the size of the next read. The steps grow geometrically, so that memory use follows the bytes actually
    /// received.
    fn next_step(&self, frame: usize) -> usize {
        let held = self.bytes.len();
        frame.saturating_sub(held).min(2 * held)
    }

    /// Reserves space for the next read. `frame` is the length of the first frame, or 0 if it is unknown.
    pub(super) fn prepare(&mut self, frame: usize) {
        let missing = self.next_step(frame);
        let spare = self.bytes.capacity() - self.bytes.len();
        if spare < missing.max(self.block / 4) {
            // The buffered bytes count towards the block. The allocator would map a larger one anew each time.
            self.bytes.reserve(missing.max(self.block.saturating_sub(self.bytes.len())).max(self.block / 4));
        }
    }

    /// Adapts the block size after a read of `read` bytes into `spare` bytes of free space.
    pub(super) fn on_read(&mut self, read: usize, spare: usize) {
        if read == spare && spare >= SMALL_BLOCK / 4 {
            self.block = (2 * self.block).min(LARGE_BLOCK);
        } else if read < self.block / 8 {
            self.block = (self.block / 2).max(SMALL_BLOCK);
        }
    }

    /// Called before waiting for input: a quiet connection with an empty buffer releases its block.
    pub(super) fn before_wait(&mut self) {
        if self.bytes.is_empty() && self.block == SMALL_BLOCK {
            self.bytes = BytesMut::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: &mut Input, n: usize) {
        input.prepare(0);
        let spare = input.bytes.capacity() - input.bytes.len();
        input.bytes.resize(input.bytes.len() + n.min(spare), 0);
        input.on_read(n.min(spare), spare);
    }

    #[test]
    fn blocks_grow_with_traffic_and_are_freed_when_it_ends() {
        let mut input = Input::new();
        for _ in 0..10 {
            read(&mut input, usize::MAX);
            let _ = input.bytes.split();
        }
        assert_eq!(input.block, LARGE_BLOCK);
        for _ in 0..10 {
            read(&mut input, 100);
            let _ = input.bytes.split();
            input.before_wait();
        }
        assert_eq!((input.block, input.bytes.capacity()), (SMALL_BLOCK, 0));
    }

    #[test]
    fn an_announced_frame_takes_no_memory_before_it_arrives() {
        let frame = 5 << 20;
        let mut input = Input::new();
        input.prepare(0);
        input.bytes.extend_from_slice(&[0; 4]);
        input.prepare(frame);
        assert!(input.bytes.capacity() <= 2 * SMALL_BLOCK);
        for (held, asked) in [(1000, None), (16 << 10, None), (20 << 10, Some(60 << 10)), (4 << 20, Some(frame))] {
            input.bytes.resize(held, 0);
            assert_eq!(input.large_frame_bytes(frame), asked, "{held} bytes held");
        }
    }
}
