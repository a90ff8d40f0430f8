//! Writing to the socket, and watching whether the peer reads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{Closed, Transport};
use crate::admission::unless_evicted;
use crate::framing::Framing;
use crate::output::{MAX_SLICES, Output};
use crate::slow_reader::{STALLED_AFTER_MS, STOPPED_AFTER_MS, SlowReaderDetector, WriteProgress};
use crate::spill::Spill;

/// A protocol encodes no further messages while this many bytes wait in memory for the socket.
pub const OUTPUT_HIGH_WATERMARK: usize = 512 * 1024;

/// How long a connection that can no longer be written to may take to handle the input that has arrived.
const LAST_INPUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the messages and responses that a protocol queues in front of the output, since the connection was opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueuedItems {
    pub encoded: u64,
    /// Items that are not encoded yet.
    pub waiting: usize,
}

/// The write buffer of a connection, and its progress.
pub(super) struct Writing {
    output: Output,
    /// What precedes `output`, and has left the memory.
    spill: Option<Box<Spill>>,
    /// Whether the last attempt to spill has failed.
    cannot_spill: bool,
    /// For each batch that is encoded but not fully written: its end offset in the output stream, and its weight, the
    /// amount that it counts against the outbox's limit until it is written.
    unwritten: VecDeque<(u64, usize)>,
    /// The number of batches at the front of `unwritten` that are in the spill.
    spilled_batches: usize,
    /// Total bytes that the stream has accepted.
    written_bytes: u64,
    /// The part of `written_bytes` that has reached the socket. TLS buffers the rest.
    flushed_bytes: u64,
    queued: QueuedItems,
    slow_reader: SlowReaderDetector,
    /// Timer for the next slow-reader check. It runs only while output is waiting for the socket.
    next_slow_check: Option<Pin<Box<Sleep>>>,
    /// Set once the event loop has failed to write.
    last_input_timer: Option<Pin<Box<Sleep>>>,
    opened: Instant,
}

impl Writing {
    pub(super) fn new() -> Self {
        Self {
            output: Output::default(),
            spill: None,
            cannot_spill: false,
            unwritten: VecDeque::new(),
            spilled_batches: 0,
            written_bytes: 0,
            flushed_bytes: 0,
            queued: QueuedItems::default(),
            slow_reader: SlowReaderDetector::default(),
            next_slow_check: None,
            last_input_timer: None,
            opened: Instant::now(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.output.release_memory();
    }

    /// Total bytes encoded since the connection was opened.
    #[inline]
    fn encoded_bytes(&self) -> u64 {
        self.written_bytes + self.len() as u64
    }

    #[inline]
    fn len(&self) -> usize {
        self.output.len() + self.spill.as_ref().map_or(0, |spill| spill.len())
    }
}

impl<F: Framing> Transport<F> {
    /// Appends to the output what `encode` appends to the buffer that it is given.
    #[inline]
    pub fn encode(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        self.writing.output.encode(encode);
    }

    /// Appends a payload to the output. Only a small one is copied.
    #[inline]
    pub fn payload(&mut self, payload: Bytes) {
        self.writing.output.payload(payload);
    }

    /// The number of bytes that are waiting to be written, in memory or spilled. It bounds the requests that are served.
    pub fn output_len(&self) -> usize {
        self.writing.len()
    }

    /// The part of [`Self::output_len`] that is not in memory.
    #[inline]
    pub fn spilled_len(&self) -> usize {
        self.writing.len() - self.writing.output.len()
    }

    /// Whether no further messages may be encoded. Spilled output does not count, because a message that a protocol has
    /// queued can leave the memory only through the output.
    #[inline]
    pub fn is_output_full(&self) -> bool {
        self.writing.output.len() >= OUTPUT_HIGH_WATERMARK
    }

    /// Whether so much output waits in memory that encoding more is not worth a wake-up.
    pub fn is_congested(&self) -> bool {
        self.writing.output.len() >= OUTPUT_HIGH_WATERMARK / 2
    }

    /// Whether so much output waits, in memory or spilled, that the protocol should ask its topics for no more.
    #[inline]
    pub fn is_backlogged(&self) -> bool {
        self.writing.len() >= OUTPUT_HIGH_WATERMARK / 2
    }

    /// Whether messages that wait for this peer should leave the memory. Those from other brokers can exceed the pool.
    pub fn is_memory_short(&self) -> bool {
        let pool = self.outbox.share().pool();
        pool.is_wanted() || pool.used() > pool.limit()
    }

    /// Reports `weight` as written to the outbox, once the socket has accepted all output so far.
    pub fn release_when_written(&mut self, weight: usize) {
        if weight > 0 {
            self.writing.unwritten.push_back((self.writing.encoded_bytes(), weight));
            // Some items encode to nothing, so the batch may already count as written, or as spilled.
            self.report_written();
            if self.writing.spill.is_some() {
                self.report_spilled();
            }
        }
    }

    /// The offset of the end of the output, for [`Self::is_written`].
    #[inline]
    pub fn output_end(&self) -> u64 {
        self.writing.encoded_bytes()
    }

    /// Whether the socket has accepted the output up to this offset, and has not failed since.
    #[inline]
    pub fn is_written(&self, end: u64) -> bool {
        end <= self.writing.flushed_bytes && !self.is_output_lost()
    }

    /// Reports what the protocol queues in front of the output. A peer is also slow if those items wait long.
    #[inline]
    pub fn note_queued(&mut self, items: QueuedItems) {
        self.writing.queued = items;
    }

    /// Writes as much as the socket accepts, for a connection that is closing. The task is woken when it accepts more.
    pub fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<(), Closed> {
        if self.writing.spill.is_some() {
            self.poll_spilling(cx);
        }
        // TLS buffers what the socket has not accepted. Without a flush, the end of a response could remain unsent.
        while Pin::new(&mut self.stream).poll_flush(cx).map_err(Closed::Lost)?.is_ready() {
            self.writing.flushed_bytes = self.writing.written_bytes;
            let written = if self.writing.spill.is_some() {
                self.poll_write_spilled(cx)
            } else if self.writing.output.is_empty() {
                break;
            } else {
                let mut slices = [IoSlice::new(&[]); MAX_SLICES];
                let used = self.writing.output.slices(&mut slices);
                let written = Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]);
                written.map_ok(|bytes| {
                    self.writing.output.advance(bytes);
                    bytes
                })
            };
            match written.map_err(Closed::Lost)? {
                Poll::Ready(0) => return Err(Closed::Lost(io::ErrorKind::WriteZero.into())),
                Poll::Ready(bytes) => {
                    self.listener.counters.sent(bytes);
                    self.note_written(bytes);
                }
                Poll::Pending => break,
            }
        }
        if let Some(spill) = &mut self.writing.spill {
            spill.shrink();
        }
        Ok(())
    }

    /// Whether the event loop discards the output because the peer has gone. The protocol must then deliver no
    /// message that counts as consumed once it is sent.
    #[inline]
    pub fn is_output_lost(&self) -> bool {
        self.writing.last_input_timer.is_some()
    }

    /// Writes the output, or discards it after a write has failed. Ready with `Ok` at that failure.
    #[inline]
    pub(super) fn poll_write_or_discard(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        if let Some(timer) = &mut self.writing.last_input_timer {
            let expired = timer.as_mut().poll(cx);
            let discarded = self.output_len();
            (self.writing.spill, self.writing.output) = (None, Output::default());
            self.note_written(discarded);
            return expired.map(|()| Err(Closed::Lost(io::ErrorKind::BrokenPipe.into())));
        }
        if self.poll_write(cx).is_ok() {
            return Poll::Pending;
        }
        self.writing.last_input_timer = Some(Box::pin(sleep(LAST_INPUT_TIMEOUT)));
        Poll::Ready(Ok(()))
    }

    /// Periodically checks whether the peer keeps up with the output. Ready with `Ok` when the peer has become slow, and
    /// must then be polled again.
    #[inline]
    pub(super) fn poll_slow_reader(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let writing = &mut self.writing;
        if writing.len() == 0 {
            if writing.slow_reader.is_slow() {
                writing.slow_reader = SlowReaderDetector::default();
                self.outbox.set_slow(false);
            }
            (writing.next_slow_check, writing.cannot_spill) = (None, false);
            return Poll::Pending;
        }
        loop {
            let writing = &mut self.writing;
            let interval = writing.slow_reader.check_interval();
            ready!(writing.next_slow_check.get_or_insert_with(|| Box::pin(sleep(interval))).as_mut().poll(cx));
            writing.next_slow_check = None;
            let was_slow = writing.slow_reader.is_slow();
            let progress = WriteProgress {
                now_ms: writing.opened.elapsed().as_millis() as u64,
                written_bytes: writing.written_bytes,
                encoded_bytes: writing.encoded_bytes(),
                encoded_items: writing.queued.encoded,
                taken_items: writing.queued.encoded + writing.queued.waiting as u64,
            };
            let stalled_ms = writing.slow_reader.observe(progress);
            let (is_slow, share) = (writing.slow_reader.is_slow(), self.outbox.share());
            if writing.cannot_spill && stalled_ms >= STOPPED_AFTER_MS && share.is_reclaimed() {
                return Poll::Ready(Err(Closed::NotReading));
            }
            let pool = share.pool();
            if is_slow && self.is_memory_short() || stalled_ms >= STALLED_AFTER_MS && pool.used() > pool.limit() / 2 {
                self.begin_spilling();
                // The next write polls the job.
                cx.waker().wake_by_ref();
            }
            if is_slow != was_slow {
                self.outbox.set_slow(is_slow);
            }
            if is_slow && !was_slow {
                self.writing.output.unpin();
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Writes all output, shuts down the write side and waits for the peer to disconnect, for at most `within`.
    /// Closing a socket that has unread input would make the kernel discard the output that was just written.
    ///
    /// A connection without a handshake stops waiting when it is evicted, so that refused ones stay within their limit.
    pub async fn close_gracefully(&mut self, within: Duration) {
        let close = async {
            poll_fn(|cx| match self.poll_write(cx) {
                Ok(()) if self.output_len() > 0 => Poll::Pending,
                Ok(()) | Err(_) => Poll::Ready(()),
            })
            .await;
            self.stream.shutdown().await?;
            let mut unread = vec![0; 64 * 1024];
            let disconnected = pin!(async {
                while self.stream.read(&mut unread).await? > 0 {}
                io::Result::Ok(())
            });
            unless_evicted(&mut self.permit, disconnected).await.unwrap_or(Ok(()))
        };
        // Best effort: the socket is closed in any case.
        let _ = timeout(within, close).await;
    }

    /// Starts to move the output to the spill, unless that is in progress.
    #[cold]
    fn begin_spilling(&mut self) {
        let Writing { output, spill, .. } = &mut self.writing;
        if !output.is_empty() {
            let spill = spill.get_or_insert_with(|| Box::new(Spill::new(Arc::clone(self.network.spill_folder()))));
            if !spill.is_appending() {
                spill.append(output.pieces());
            }
        }
    }

    /// Frees the output that has been spilled, and lets what the protocol has encoded since follow it while memory is
    /// short.
    #[cold]
    fn poll_spilling(&mut self, cx: &mut Context<'_>) {
        loop {
            if !self.writing.cannot_spill && self.is_memory_short() {
                self.begin_spilling();
            }
            let writing = &mut self.writing;
            let Some(spill) = &mut writing.spill else { return };
            let Poll::Ready(bytes) = spill.poll_appended(cx) else { return };
            writing.spill.take_if(|spill| spill.len() == 0);
            writing.cannot_spill = bytes == 0;
            writing.output.advance(bytes);
            writing.output.release_memory();
            if writing.spill.is_none() {
                return;
            }
            self.report_spilled();
        }
    }

    #[cold]
    fn report_spilled(&mut self) {
        let writing = &mut self.writing;
        let end = writing.encoded_bytes() - writing.output.len() as u64;
        let in_memory = writing.unwritten.range(writing.spilled_batches..);
        for (_, weight) in in_memory.take_while(|(batch_end, _)| *batch_end <= end) {
            writing.spilled_batches += 1;
            self.outbox.spilled(*weight);
        }
    }

    #[cold]
    fn poll_write_spilled(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // The output that is being appended comes next, and the end of that job wakes the task.
        let Some(spill) = self.writing.spill.as_mut().filter(|spill| spill.len() > 0) else { return Poll::Pending };
        let front = ready!(spill.poll_front(cx))?;
        let bytes = ready!(Pin::new(&mut self.stream).poll_write(cx, front))?;
        spill.advance(bytes);
        self.writing.spill.take_if(|spill| spill.len() == 0 && !spill.is_appending());
        Poll::Ready(Ok(bytes))
    }

    fn note_written(&mut self, bytes: usize) {
        self.writing.written_bytes += bytes as u64;
        self.report_written();
    }

    fn report_written(&mut self) {
        let (written_bytes, mut weight) = (self.writing.written_bytes, 0);
        while let Some((_, batch)) = self.writing.unwritten.pop_front_if(|(end, _)| *end <= written_bytes) {
            if self.writing.spilled_batches > 0 {
                self.writing.spilled_batches -= 1;
                self.outbox.written_from_spill(batch);
            } else {
                weight += batch;
            }
        }
        if weight > 0 {
            self.outbox.written(weight);
        }
    }
}
