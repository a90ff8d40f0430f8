//! Writing to the socket, and watching whether the peer reads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{Closed, Transport};
use crate::framing::Framing;
use crate::output::{MAX_SLICES, Output};
use crate::slow_reader::{STOPPED_AFTER_MS, SUSPECT_AFTER_MS, SlowReaderDetector, WriteProgress};

/// A protocol encodes no further messages while this many bytes are waiting to be written to the socket.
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
    /// For each batch that is encoded but not fully written: its end offset in the output stream, and its weight, the
    /// amount that it counts against the outbox's limit until it is written.
    unwritten: VecDeque<(u64, usize)>,
    /// Total bytes that the socket has accepted.
    written_bytes: u64,
    /// The end of the last message that the peer will not acknowledge.
    at_most_once_end: u64,
    slow_reader: SlowReaderDetector,
    /// Timer for the next slow-reader check. It runs only while output is waiting for the socket.
    next_slow_check: Option<Pin<Box<Sleep>>>,
    /// Set once [`Transport::poll_io`] has failed to write.
    last_input_timer: Option<Pin<Box<Sleep>>>,
    opened: Instant,
}

impl Writing {
    pub(super) fn new() -> Self {
        Self {
            output: Output::default(),
            unwritten: VecDeque::new(),
            written_bytes: 0,
            at_most_once_end: 0,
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
        self.written_bytes + self.output.len() as u64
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

    /// The number of bytes that are waiting to be written.
    pub fn output_len(&self) -> usize {
        self.writing.output.len()
    }

    /// Whether so much output is waiting that encoding more is not worth a wake-up.
    pub fn is_congested(&self) -> bool {
        self.output_len() >= OUTPUT_HIGH_WATERMARK / 2
    }

    /// Reports `weight` as written to the outbox, once the socket has accepted all output so far.
    pub fn release_when_written(&mut self, weight: usize) {
        if weight > 0 {
            self.writing.unwritten.push_back((self.writing.encoded_bytes(), weight));
            // Some items encode to nothing, so the batch may already count as written.
            self.report_written();
        }
    }

    /// Says that the output ends with a message that counts as consumed once it [is written](Self::is_written), and
    /// returns the offset of that end.
    ///
    /// A close can destroy such messages in the socket's buffer. So a peer that stops reading them is disconnected only
    /// if the memory limit is at stake, and not because others wait.
    #[inline]
    pub fn mark_at_most_once(&mut self) -> u64 {
        self.writing.at_most_once_end = self.writing.encoded_bytes();
        self.writing.at_most_once_end
    }

    /// Whether the socket has accepted the output up to this offset, and has not failed since.
    #[inline]
    pub fn is_written(&self, end: u64) -> bool {
        end <= self.writing.written_bytes && !self.is_output_lost()
    }

    /// Writes as much as the socket accepts. The task is woken when it accepts more.
    pub fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<(), Closed> {
        while !self.writing.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let used = self.writing.output.slices(&mut slices);
            match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]) {
                Poll::Ready(Ok(0)) => return Err(Closed::Lost(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) => {
                    self.listener.counters.sent(written);
                    self.advance_output(written);
                }
                Poll::Ready(Err(error)) => return Err(Closed::Lost(error)),
                Poll::Pending => break,
            }
        }
        // TLS may have buffered more than the socket accepted. Without a flush, the end of a response could remain
        // unsent.
        let _ = Pin::new(&mut self.stream).poll_flush(cx).map_err(Closed::Lost)?;
        Ok(())
    }

    /// Whether [`Self::poll_io`] discards the output because the peer has gone. The protocol must then deliver no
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
            self.advance_output(self.output_len());
            return expired.map(|()| Err(Closed::Lost(io::ErrorKind::BrokenPipe.into())));
        }
        if self.poll_write(cx).is_ok() {
            return Poll::Pending;
        }
        self.writing.last_input_timer = Some(Box::pin(sleep(LAST_INPUT_TIMEOUT)));
        Poll::Ready(Ok(()))
    }

    /// Periodically checks whether the peer keeps up with the output.
    ///
    /// Ready with `Ok` when the peer has become slow. The protocol must then copy the payloads that it has queued out
    /// of their shared blocks, as shards do from now on, and poll again.
    #[inline]
    pub fn poll_slow_reader(&mut self, items: QueuedItems, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let writing = &mut self.writing;
        if writing.output.is_empty() {
            if writing.slow_reader.is_slow() {
                writing.slow_reader = SlowReaderDetector::default();
                self.outbox.set_slow(false);
            }
            writing.next_slow_check = None;
            return Poll::Pending;
        }
        loop {
            let interval = writing.slow_reader.check_interval();
            ready!(writing.next_slow_check.get_or_insert_with(|| Box::pin(sleep(interval))).as_mut().poll(cx));
            writing.next_slow_check = None;
            let was_slow = writing.slow_reader.is_slow();
            let progress = WriteProgress {
                now_ms: writing.opened.elapsed().as_millis() as u64,
                written_bytes: writing.written_bytes,
                encoded_bytes: writing.encoded_bytes(),
                encoded_items: items.encoded,
                taken_items: items.encoded + items.waiting as u64,
            };
            let stalled_ms = writing.slow_reader.observe(progress);
            if stalled_ms >= SUSPECT_AFTER_MS {
                self.outbox.mark_not_reading();
            }
            if stalled_ms >= STOPPED_AFTER_MS
                && self.outbox.holds_contended_memory()
                && (writing.at_most_once_end <= writing.written_bytes || self.outbox.is_tenant_excessive())
            {
                return Poll::Ready(Err(Closed::NotReading));
            }
            let is_slow = writing.slow_reader.is_slow();
            if is_slow != was_slow {
                self.outbox.set_slow(is_slow);
            }
            if is_slow && !was_slow {
                writing.output.unpin();
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Writes all output, shuts down the write side and waits for the peer to disconnect, for at most `within`.
    /// Closing a socket that has unread input would make the kernel discard the output that was just written.
    pub async fn close_gracefully(&mut self, within: Duration) {
        let close = async {
            poll_fn(|cx| match self.poll_write(cx) {
                Ok(()) if self.output_len() > 0 => Poll::Pending,
                Ok(()) | Err(_) => Poll::Ready(()),
            })
            .await;
            self.stream.shutdown().await?;
            let mut unread = vec![0; 64 * 1024];
            while self.stream.read(&mut unread).await? > 0 {}
            io::Result::Ok(())
        };
        // Best effort: the socket is closed in any case.
        let _ = timeout(within, close).await;
    }

    fn advance_output(&mut self, bytes: usize) {
        self.writing.output.advance(bytes);
        self.writing.written_bytes += bytes as u64;
        self.report_written();
    }

    fn report_written(&mut self) {
        let (written_bytes, mut weight) = (self.writing.written_bytes, 0);
        while let Some((_, batch)) = self.writing.unwritten.pop_front_if(|(end, _)| *end <= written_bytes) {
            weight += batch;
        }
        if weight > 0 {
            self.outbox.written(weight);
        }
    }
}
