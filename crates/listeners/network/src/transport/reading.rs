//! Reading from the socket within the memory budget.

use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt as _;

use super::{Closed, Transport};
use crate::frame_progress::FrameProgress;
use crate::framing::{FrameTooLarge, Framing};
use crate::input::Input;
use crate::overdraft::Overdraft;

/// The block of a larger frame is freed with the frame. Otherwise the connection would keep it, outside the budget.
const MAX_REUSED_BYTES: usize = 4 << 20;

/// What a connection is prepared to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intake {
    /// Nothing, because back-pressure applies. The event that lifts it must wake the task.
    Paused,
    /// Requests that add nothing to the memory budget. They keep flowing while it is used up.
    Requests,
    /// Messages, which are read only while the memory budget has room.
    Publishes,
}

/// The read buffer of a connection, and the memory that it has charged to the budget.
pub(super) struct Reading<F> {
    input: Input<F>,
    /// Bytes of unanswered publishes that are charged to the budget.
    charged: usize,
    /// Bytes to charge to the budget at the next update.
    uncharged: usize,
    /// Bytes to release from the budget at the next update.
    unreleased: usize,
    /// Bytes acquired from the budget for the large frame that is being read.
    reserved: usize,
    /// Detects a peer that stalls in the middle of a large frame.
    frame_progress: FrameProgress,
    /// Whether reading from the socket is paused by back-pressure or for lack of memory.
    paused: bool,
    /// Whether reading was paused at any time since the last tick.
    paused_since_tick: bool,
}

impl<F: Framing> Reading<F> {
    pub(super) fn new() -> Self {
        Self {
            input: Input::new(),
            charged: 0,
            uncharged: 0,
            unreleased: 0,
            reserved: 0,
            frame_progress: FrameProgress::default(),
            paused: false,
            paused_since_tick: false,
        }
    }

    pub(super) fn tick(&mut self) {
        self.paused_since_tick = false;
        self.input.tick();
    }
}

impl<F: Framing> Transport<F> {
    /// Removes the first frame from the input if it is complete, and returns it with its header. Call it until it
    /// returns `None` before reading more. A frame that is kept needs a [`Lease`](crate::Lease).
    ///
    /// A large frame stays charged until the next read or [`Self::update_budget`]. Otherwise other threads could take
    /// its room before its message is charged.
    ///
    /// # Errors
    /// The frame is larger than `max_bytes` or than [`Network::largest_frame`](crate::Network::largest_frame).
    pub fn next_frame(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        self.next_frame_up_to(max_bytes.min(self.network.largest_frame()))
    }

    /// Like [`Self::next_frame`], but also admits frames that are so large that the process reads one at a time.
    pub fn next_huge_frame(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        self.next_frame_up_to(max_bytes.min(self.network.largest_huge_frame()))
    }

    fn next_frame_up_to(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        let Some(bytes) = self.front_frame_len() else { return Ok(None) };
        if bytes > max_bytes {
            return Err(FrameTooLarge { bytes, max_bytes });
        }
        if self.input().len() < bytes {
            return Ok(None);
        }
        let frame = self.input().split_to(bytes).freeze();
        if bytes > MAX_REUSED_BYTES {
            *self.input() = BytesMut::from(&self.input()[..]);
        }
        if self.reading.reserved > 0 {
            let reserved = std::mem::take(&mut self.reading.reserved);
            self.reading.charged += reserved;
            self.network.update_overdraft(reserved, 0);
            self.release_memory(reserved);
            self.release_frame();
        }
        Ok(Some(frame))
    }

    /// The bytes that are received but not yet decoded, for a protocol with a decoder of its own. The decoder must
    /// refuse oversized frames, and [`Self::finish_frame`] must follow each frame that it removes.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.reading.input.bytes
    }

    /// The length of the first frame in the input, once its header has arrived.
    pub fn front_frame_len(&self) -> Option<usize> {
        self.reading.input.front_frame_len()
    }

    /// Releases the memory that was acquired for reading the frame that has just been handled. If the frame was a
    /// publish, its message must be charged by now.
    #[inline]
    pub fn finish_frame(&mut self) {
        if self.reading.reserved > 0 {
            self.update_budget();
            self.release_frame();
        }
    }

    /// Gives up what the connection has acquired for reading a large frame. If the frame is incomplete, the next read
    /// acquires it again.
    pub fn release_frame(&mut self) {
        if let Some(overdraft) = self.network.overdraft() {
            overdraft.release_frame(self.outbox.id());
        }
        self.network.budget().release_frame(self.outbox.id(), std::mem::take(&mut self.reading.reserved));
        self.reading.frame_progress = FrameProgress::default();
    }

    /// Whether a large frame has started for which no memory has been acquired yet.
    pub fn is_large_frame_starting(&self) -> bool {
        self.reading.reserved == 0 && self.reading.input.large_frame_bytes().is_some()
    }

    /// Whether reading is paused by back-pressure or for lack of memory.
    pub fn is_paused(&self) -> bool {
        self.reading.paused
    }

    /// Whether reading was paused at any time since the last [`Self::tick`], so that the peer's silence proves nothing.
    pub fn was_paused_since_tick(&self) -> bool {
        self.reading.paused_since_tick || self.reading.paused
    }

    /// Records that a publish has been read and will hold `bytes` of memory.
    pub fn charge_memory(&mut self, bytes: usize) {
        self.reading.uncharged += bytes;
    }

    /// Records that `bytes` of publish memory have been freed.
    pub fn release_memory(&mut self, bytes: usize) {
        self.reading.unreleased += bytes;
    }

    /// Applies the recorded charges and releases to the shared budget, which is thus not updated for every message.
    /// Call it before waiting.
    pub fn update_budget(&mut self) {
        let reading = &mut self.reading;
        let (added, released) = (std::mem::take(&mut reading.uncharged), std::mem::take(&mut reading.unreleased));
        let held = reading.charged + added;
        assert!(released <= held, "a connection releases {released} bytes of publishes, but holds only {held}");
        reading.charged = held - released;
        self.network.update_overdraft(added, released);
        if added > 0 {
            self.network.budget().charge(added);
        }
        self.network.budget().release(released);
    }

    /// Reads from the socket once. Ready when input has arrived.
    pub fn poll_read(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        if self.reading.unreleased > 0 {
            self.update_budget();
        }
        if self.poll_may_read(intake, cx).is_pending() {
            self.note_paused(true);
            return Poll::Pending;
        }
        // Acquire memory only once there is something to read.
        if self.stream.poll_read_ready(cx).map_err(Closed::Lost)?.is_pending() {
            self.note_paused(false);
            self.reading.input.before_wait();
            return self.poll_stalled_frame(cx).map(Err);
        }
        let has_memory = self.poll_memory(cx).is_ready();
        self.note_paused(!has_memory);
        if !has_memory {
            self.reading.frame_progress.suspend();
            return Poll::Pending;
        }
        let input = &mut self.reading.input;
        input.prepare();
        let spare = input.bytes.capacity() - input.bytes.len();
        let read = pin!(self.stream.read_buf(&mut input.bytes)).poll(cx);
        match ready!(read).map_err(Closed::Lost)? {
            0 => Poll::Ready(Err(Closed::ByPeer)),
            read => {
                self.listener.counters.received(read);
                input.on_read(read, spare, self.network.read_buffer_share());
                if intake == Intake::Publishes {
                    input.compact();
                }
                Poll::Ready(Ok(()))
            }
        }
    }

    /// Frees the block into which the end of the stream was read. Thousands of connections that wait to be closed
    /// would otherwise each make the heap grow by one.
    pub(super) fn free_empty_input(&mut self) {
        self.reading.input.before_wait();
    }

    /// Gives back all memory of a connection that is closing.
    pub(super) fn stop_reading(&mut self) {
        self.network.update_overdraft(0, self.reading.charged);
        self.network.budget().release(self.reading.charged);
        self.release_frame();
        self.note_paused(false);
    }

    fn poll_may_read(&self, intake: Intake, cx: &mut Context<'_>) -> Poll<()> {
        match intake {
            Intake::Paused => Poll::Pending,
            // A large frame acquires its memory separately, in `poll_memory`.
            Intake::Publishes if self.reading.input.large_frame_bytes().is_none() => {
                match self.network.budget().poll_open(cx) {
                    Poll::Pending if self.network.overdraft().is_some_and(Overdraft::is_open) => Poll::Ready(()),
                    polled => polled,
                }
            }
            Intake::Publishes | Intake::Requests => Poll::Ready(()),
        }
    }

    /// Ready when the budget has granted the memory for the next read of a large frame.
    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let reserved = self.reading.reserved;
        let Some(wanted) = self.reading.input.large_frame_bytes().filter(|wanted| *wanted > reserved) else {
            return Poll::Ready(());
        };
        let frame = self.front_frame_len().unwrap_or(wanted);
        let (budget, id) = (self.network.budget(), self.outbox.id());
        let has_begun = reserved > 0 || budget.poll_begin(id, frame, cx).is_ready();
        if !has_begun || budget.poll_acquire(id, wanted - reserved, frame, cx).is_pending() {
            if !self.network.overdraft().is_some_and(|overdraft| overdraft.admit_frame(id)) {
                return Poll::Pending;
            }
            budget.charge(wanted - reserved);
        }
        self.reading.reserved = wanted;
        Poll::Ready(())
    }

    /// Polled while the socket has no data. Ready when the connection must close, because it holds memory for a stalled
    /// frame while other connections wait for memory.
    fn poll_stalled_frame(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        if self.reading.reserved == 0 {
            return Poll::Pending;
        }
        loop {
            let has_progressed = ready!(self.reading.frame_progress.poll_check(self.reading.input.bytes.len(), cx));
            if !has_progressed && self.network.budget().is_contended() {
                return Poll::Ready(Closed::NotSending);
            }
        }
    }

    fn note_paused(&mut self, paused: bool) {
        if paused != self.reading.paused {
            self.reading.paused = paused;
            if paused {
                self.listener.counters.paused();
            } else {
                self.listener.counters.resumed();
            }
        }
        self.reading.paused_since_tick |= paused;
    }
}
