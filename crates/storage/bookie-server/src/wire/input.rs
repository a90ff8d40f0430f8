//! The bytes a connection has read and not yet understood, in blocks that grow with its traffic.

use bytes::BytesMut;

/// A quiet connection reads into a block this large, and holds none while nothing arrives.
const SMALL_BLOCK: usize = 16 << 10;

/// A busy one's block.
const LARGE_BLOCK: usize = 256 << 10;

/// A frame up to this size is read without asking for memory first.
pub(super) const SMALL_FRAME: usize = 64 << 10;

/// Entries are slices of the block they came in: it is free when the last of them is written to the log.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) bytes: BytesMut,
    block: usize,
}

impl Input {
    pub(super) fn new() -> Input {
        Input { bytes: BytesMut::new(), block: SMALL_BLOCK }
    }

    /// What the front frame, of `frame` bytes, will hold after the next read, if it is a large one: memory has to be asked for.
    pub(super) fn large_frame_bytes(&self, frame: usize) -> Option<usize> {
        let held = self.bytes.len();
        let is_large = frame > SMALL_FRAME && held > SMALL_FRAME / 4;
        is_large.then(|| frame.min(held + self.next_step(frame)))
    }

    /// What is still missing of a frame is read in steps that double: memory follows what really came.
    fn next_step(&self, frame: usize) -> usize {
        let held = self.bytes.len();
        frame.saturating_sub(held).min(2 * held)
    }

    /// Makes room for the next read. `frame`: length of the front frame, 0 if that is not known.
    pub(super) fn prepare(&mut self, frame: usize) {
        let missing = self.next_step(frame);
        let spare = self.bytes.capacity() - self.bytes.len();
        if spare < missing.max(self.block / 4) {
            self.bytes.reserve(missing.max(self.block));
        }
    }

    /// To be told how much a read brought, and how much it could have brought.
    pub(super) fn on_read(&mut self, read: usize, room: usize) {
        if read == room && room >= SMALL_BLOCK / 4 {
            self.block = (2 * self.block).min(LARGE_BLOCK);
        } else if read < self.block / 8 {
            self.block = (self.block / 2).max(SMALL_BLOCK);
        }
    }

    /// Before waiting: a connection that has been read dry holds no block while nothing arrives.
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
        let room = input.bytes.capacity() - input.bytes.len();
        input.bytes.resize(input.bytes.len() + n.min(room), 0);
        input.on_read(n.min(room), room);
    }

    #[test]
    fn blocks_grow_with_traffic_and_go_when_it_ends() {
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
    fn an_announced_frame_costs_nothing_before_it_comes() {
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
