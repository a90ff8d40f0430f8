//! The read buffer of a connection: bytes that are received but not yet decoded, in blocks whose size adapts to the
//! traffic.

use std::marker::PhantomData;

use bytes::BytesMut;

use crate::framing::Framing;

/// Block size of a connection with little traffic. Such a connection holds no block while it is idle.
pub(crate) const SMALL_BLOCK: usize = 16 * 1024;

/// Block size of a busy connection, if its share of memory allows. Larger blocks gain nothing: at 256 KiB, a GB takes
/// 4096 reads.
const LARGE_BLOCK: usize = 256 * 1024;

/// A frame up to this size is read without first acquiring memory from the publish budget.
pub const SMALL_FRAME: usize = 64 * 1024;

/// The read buffer. Decoded messages are slices of a block, so a block is freed only when its last message is durable
/// and dropped.
#[derive(Debug)]
pub(crate) struct Input<F> {
    pub(crate) bytes: BytesMut,
    /// The current block size in bytes. A block is one allocation that the socket is read into.
    block: usize,
    read_since_tick: bool,
    /// See [`Framing::TINY_BLOCK`].
    was_read_tiny: bool,
    framing: PhantomData<fn() -> F>,
}

impl<F: Framing> Input<F> {
    pub(crate) fn new() -> Self {
        Self {
            bytes: BytesMut::new(),
            block: SMALL_BLOCK,
            read_since_tick: false,
            was_read_tiny: false,
            framing: PhantomData,
        }
    }

    /// Length of the first frame in the buffer, including its header. `None` until that has been received.
    pub(crate) fn front_frame_len(&self) -> Option<usize> {
        F::frame_len(&self.bytes)
    }

    /// The memory that the first frame will occupy after the next read, if it is a large frame. The caller must acquire
    /// that memory from the budget.
    pub(crate) fn large_frame_bytes(&self) -> Option<usize> {
        let frame = self.front_frame_len().filter(|frame| *frame > SMALL_FRAME)?;
        let held = self.bytes.len();
        // The start of a large frame is treated like a small frame.
        (held > SMALL_FRAME / 4).then(|| frame.min(held + self.next_step(frame)))
    }

    /// Size of the next read of a frame. It is at most twice the bytes received so far, so memory use follows what the
    /// peer has actually sent.
    fn next_step(&self, frame: usize) -> usize {
        let held = self.bytes.len();
        frame.saturating_sub(held).min(2 * held)
    }

    /// Reserves capacity for the next read.
    pub(crate) fn prepare(&mut self) {
        let held = self.bytes.len();
        if held == 0 && self.block > SMALL_BLOCK {
            // If no frame holds the block any more, this returns to its start, which is still in the processor's cache.
            let _ = self.bytes.try_reclaim(self.bytes.capacity() + 1);
        }
        let missing = self.front_frame_len().map_or(0, |frame| self.next_step(frame));
        let spare = self.bytes.capacity() - held;
        if F::TINY_BLOCK > 0 && self.was_read_tiny && held == 0 {
            self.bytes.reserve(F::TINY_BLOCK);
        } else if spare < missing.max(self.block / 4) {
            self.bytes.reserve(missing.max(self.block));
        }
    }

    /// Adapts the block size after a read of `read` bytes into `spare` bytes of capacity. `share` is the block memory,
    /// in bytes, that one connection may use.
    pub(crate) fn on_read(&mut self, read: usize, spare: usize, share: usize) {
        self.read_since_tick = true;
        if F::TINY_BLOCK > 0 {
            self.was_read_tiny = read <= F::TINY_BLOCK / 2;
        }
        let largest = share.clamp(SMALL_BLOCK, LARGE_BLOCK);
        if read == spare && spare >= SMALL_BLOCK / 4 {
            self.block = (2 * self.block).min(largest);
        } else if read < self.block / 8 {
            self.block = (self.block / 2).max(SMALL_BLOCK);
        }
        self.block = self.block.min(largest);
    }

    /// Copies a small amount of input out of its block. A published message would otherwise pin the whole block until
    /// it is durable, and a thousand occasional publishers would pin a thousand blocks.
    pub(crate) fn compact(&mut self) {
        let is_tiny = F::TINY_BLOCK > 0 && self.bytes.capacity() == F::TINY_BLOCK;
        if !is_tiny && self.block == SMALL_BLOCK && self.bytes.len() <= SMALL_BLOCK / 4 {
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
    }

    /// Returns to the small block size at once, so that the next read takes little.
    #[cold]
    pub(crate) fn shrink(&mut self) {
        if std::mem::replace(&mut self.block, SMALL_BLOCK) > SMALL_BLOCK {
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
    }

    /// Frees an empty small block before the connection waits, so that even 10,000 idle connections use no buffer
    /// memory.
    pub(crate) fn before_wait(&mut self) {
        if self.bytes.is_empty() && self.block == SMALL_BLOCK {
            self.bytes = BytesMut::new();
        }
    }

    /// Returns to the small block size if nothing was read since the last call. Call it once per keepalive interval.
    pub(crate) fn tick(&mut self) {
        if !std::mem::take(&mut self.read_since_tick) {
            self.block = SMALL_BLOCK;
            self.before_wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Input = super::Input<crate::SizePrefixed>;

    const SIZE_FIELD: usize = 4;

    fn read_sharing(input: &mut Input, n: usize, share: usize) -> usize {
        input.prepare();
        let spare = input.bytes.capacity() - input.bytes.len();
        let n = n.min(spare);
        input.bytes.resize(input.bytes.len() + n, 0);
        input.on_read(n, spare, share);
        n
    }

    fn read(input: &mut Input, n: usize) -> usize {
        read_sharing(input, n, usize::MAX)
    }

    #[test]
    fn many_connections_share_what_one_could_use() {
        let mut input = Input::new();
        for (share, block) in [(usize::MAX, LARGE_BLOCK), (100_000, 100_000), (1, SMALL_BLOCK)] {
            for _ in 0..10 {
                read_sharing(&mut input, usize::MAX, share);
                let _ = input.bytes.split();
            }
            assert_eq!(input.block, block);
        }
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
        assert_eq!(input.block, SMALL_BLOCK);
        assert_eq!(input.bytes.capacity(), 0);
    }

    #[test]
    fn a_block_is_filled_from_its_start_once_its_frames_are_dropped() {
        let mut input = Input { block: 4 * SMALL_BLOCK, ..Input::new() };
        let mut next_frame = || {
            read(&mut input, 10_000);
            input.bytes.split()
        };
        let (first, second) = (next_frame(), next_frame());
        let start = first.as_ptr().addr();
        assert_eq!(second.as_ptr().addr(), start + 10_000);
        drop((first, second));
        assert_eq!(next_frame().as_ptr().addr(), start);
    }

    #[test]
    fn a_partial_frame_is_kept_and_its_announced_size_is_not_allocated() {
        let mut input = Input::new();
        input.prepare();
        input.bytes.extend_from_slice(&(5 * 1024 * 1024u32).to_be_bytes());
        assert_eq!(input.front_frame_len(), Some(5 * 1024 * 1024 + 4));
        input.before_wait();
        input.prepare();
        assert_eq!(input.bytes.len(), 4);
        assert!(input.bytes.capacity() <= 2 * SMALL_BLOCK);
    }

    #[test]
    fn memory_for_a_large_frame_is_acquired_incrementally() {
        let frame = 1024 * 1024 + SIZE_FIELD;
        for (held, asked) in [(1000, None), (16 << 10, None), (20 << 10, Some(60 << 10)), (900 << 10, Some(frame))] {
            let mut input = Input::new();
            input.bytes.extend_from_slice(&((frame - SIZE_FIELD) as u32).to_be_bytes());
            input.bytes.resize(held, 0);
            assert_eq!(input.large_frame_bytes(), asked, "{held} bytes held");
        }
    }

    #[test]
    fn a_busy_connection_that_falls_silent_gives_its_block_back() {
        let mut input = Input::new();
        for _ in 0..10 {
            read(&mut input, usize::MAX);
            let _ = input.bytes.split();
        }
        input.tick();
        assert!(input.block > SMALL_BLOCK);
        input.tick();
        assert_eq!(input.bytes.capacity(), 0);
    }
}
