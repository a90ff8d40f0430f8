//! The event loop of one client connection.
//!
//! Each iteration takes the results that other threads left in the `Outbox`, serves the buffered frames, submits their
//! adds together, and waits. The wait polls all sources at once, so that one wake-up costs at most one read and as many
//! writes as the socket accepts.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use ::tls::LargeReads;
use bookkeeper_proto::AddSink;
use bookkeeper_proto::wire::{FrameSplitter, Output, WireError};
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::handshake::Handshake;
use super::input::Input;
use super::outbox::{Outbox, OutboxEvent, Token};
use super::serve::Pending;
use super::server::{IoThread, Shared};
use super::slots::Slots;
use super::stall::{STALL_CHECK_INTERVAL, StallTimer};
use super::stats::{decrement, increment};
use super::stream::Stream;

/// Maximum requests in progress per connection. At the limit, the socket is not read.
const MAX_REQUESTS: usize = 10_000;

/// Maximum reads per connection that are queued or running in the read pool. At the limit, the socket is not read.
const MAX_JOBS: usize = 256;

/// Maximum estimated response bytes of a connection's reads in the read pool. At the limit, the socket is not read.
const MAX_JOB_BYTES: usize = 4 << 20;

/// The estimated size of a read response before the first one is known.
const INITIAL_ANSWER_BYTES: usize = 256 << 10;

/// No request is served while this many response bytes wait to be written to the socket.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// How many slices one vectored write carries.
const MAX_SLICES: usize = 64;

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("closed by the peer")]
    ByPeer,
    #[error("connection lost")]
    Lost(#[source] io::Error),
    #[error("the peer sent a malformed BookKeeper frame")]
    Broken(#[from] WireError),
    #[error("the peer sent plaintext after START_TLS")]
    PlaintextAfterStartTls,
    #[error("the peer sent a request without TLS; set onlySecureClientsAllowed=false to allow plaintext clients")]
    TlsRequired,
    #[error(
        "the peer has not proved the cluster's key; Java clients need tlsClientAuthentication=true or bookieAuthenticationEnabled=false"
    )]
    NotAdmitted,
    #[error("TLS handshake failed")]
    Handshake(#[source] io::Error),
    #[error("the peer neither sends nor reads, and holds memory that other connections wait for")]
    Stalled,
    #[error("the server is shutting down")]
    Stopping,
}

/// One client connection of the bookie: its socket, buffers, requests in progress and share of the server's memory
/// budgets.
pub(super) struct Connection {
    pub(super) thread: Rc<IoThread>,
    pub(super) shared: Arc<Shared>,
    /// The connection's id, which is never 0.
    id: u64,
    /// The mailbox in which other threads leave the results of this connection's requests.
    pub(super) outbox: Arc<Outbox>,
    /// The same object as `outbox`, as a trait object.
    pub(super) sink: Arc<dyn AddSink>,
    pub(super) stream: Stream,
    input: Input,
    /// Splits the input into frames.
    splitter: FrameSplitter,
    pub(super) output: Output,
    /// The requests in progress.
    pub(super) pending: Slots<Pending>,
    /// Requests for the storage, submitted together at the end of the loop iteration.
    pub(super) storage_requests: Vec<bookie::Request>,
    /// The deadlines of the waiting long polls.
    pub(super) deadlines: BTreeSet<(Instant, Token)>,
    /// Timer for the earliest of `deadlines`.
    timer: Option<Pin<Box<Sleep>>>,
    /// The start time of the current loop iteration.
    pub(super) now: Instant,

    /// Bytes held by adds in progress.
    pub(super) held_bytes: usize,
    /// Bytes of entries in `output` that are charged to the response budget.
    pub(super) answer_bytes: usize,
    /// Number of adds in progress.
    pub(super) adds: usize,
    /// Number of reads in progress, not counting long polls.
    pub(super) reads: usize,
    /// Number of reads in the read pool.
    pub(super) jobs: usize,
    /// Estimated size of a response from the read pool in bytes: a decaying maximum of recent responses.
    pub(super) estimated_response_bytes: usize,
    /// The values of `held_bytes`, `answer_bytes`, `adds` and `reads` last reported to the shared budgets. They
    /// change with every request, so the difference is reported only once per loop iteration.
    charged: Charged,
    /// Bytes charged for the received part of a large frame.
    reserved_frame_bytes: usize,

    pub(super) handshake: Handshake,
    /// Whether the client has begun Hulse's handshake.
    pub(super) is_hulse: bool,
    pub(super) is_starting_tls: bool,
    is_stopping: bool,
    /// Whether a limit, the TLS upgrade or shutdown has paused serving, so that complete frames may remain in the
    /// input.
    is_serving_paused: bool,
    /// Whether reading from the socket is paused by back-pressure or shutdown.
    is_reading_paused: bool,
    /// Runs while the connection holds memory.
    stall_timer: StallTimer,
    /// Total bytes read from and written to the socket.
    transferred_bytes: u64,
}

/// The amounts that a connection has charged to the shared budgets.
#[derive(Default)]
struct Charged {
    held_bytes: usize,
    answer_bytes: usize,
    adds: usize,
    reads: usize,
}

impl Connection {
    pub(super) fn new(thread: Rc<IoThread>, stream: TcpStream, id: u64, outbox: Arc<Outbox>) -> Connection {
        let shared = thread.shared.clone();
        let now = Instant::now();
        Connection {
            id,
            sink: outbox.clone(),
            outbox,
            stream: Stream::Plain(stream),
            input: Input::new(),
            splitter: FrameSplitter::new(shared.config.max_frame_bytes),
            output: Output::default(),
            pending: Slots::new(),
            storage_requests: Vec::new(),
            deadlines: BTreeSet::new(),
            timer: None,
            now,
            held_bytes: 0,
            answer_bytes: 0,
            adds: 0,
            reads: 0,
            jobs: 0,
            estimated_response_bytes: INITIAL_ANSWER_BYTES,
            charged: Charged::default(),
            reserved_frame_bytes: 0,
            handshake: Handshake::new(&shared.config),
            is_hulse: false,
            is_starting_tls: false,
            is_stopping: false,
            is_serving_paused: false,
            is_reading_paused: false,
            stall_timer: StallTimer::default(),
            transferred_bytes: 0,
            shared,
            thread,
        }
    }

    /// Serves the connection until it closes.
    pub(super) async fn run(mut self) {
        let end = self.serve().await;
        let counts = &self.thread.stats.counts;
        match &end {
            CloseReason::Broken(_) | CloseReason::PlaintextAfterStartTls => increment(&counts.connections_broken, 1),
            CloseReason::Stalled => increment(&counts.connections_stalled, 1),
            CloseReason::Handshake(_) | CloseReason::TlsRequired => increment(&counts.tls_failures, 1),
            CloseReason::ByPeer | CloseReason::Lost(_) | CloseReason::Stopping | CloseReason::NotAdmitted => {}
        }
        // Responses that are already encoded are still sent if the socket accepts them immediately.
        poll_fn(|cx| {
            let _ = self.poll_write(cx);
            Poll::Ready(())
        })
        .await;
        let cause = std::error::Error::source(&end).map(ToString::to_string);
        match &end {
            // A broker that stops does not finish its handshakes.
            CloseReason::Handshake(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                tracing::info!(cnx = self.id, reason = %end, cause, "connection closed");
            }
            CloseReason::Broken(_)
            | CloseReason::PlaintextAfterStartTls
            | CloseReason::Stalled
            | CloseReason::Handshake(_)
            | CloseReason::NotAdmitted
            | CloseReason::TlsRequired => {
                tracing::warn!(cnx = self.id, reason = %end, cause, "connection closed");
            }
            CloseReason::ByPeer | CloseReason::Lost(_) | CloseReason::Stopping => {
                tracing::debug!(cnx = self.id, reason = %end, cause, "connection closed");
            }
        }
    }

    async fn serve(&mut self) -> CloseReason {
        loop {
            self.now = Instant::now();
            self.thread.inline_commits.note_activity(self.id);
            self.drain_outbox();
            self.expire_long_polls();
            if let Err(end) = self.serve_frames() {
                return end;
            }
            if self.is_starting_tls
                && let Err(end) = self.start_tls().await
            {
                return end;
            }
            if self.is_stopping && self.pending.is_empty() && self.output.is_empty() {
                // Best effort: a peer that does not hang up is not waited for.
                let _ = timeout(STALL_CHECK_INTERVAL, self.linger()).await;
                return CloseReason::Stopping;
            }
            if let Err(end) = self.wait().await {
                return end;
            }
        }
    }

    /// Shuts down the write side and waits for the peer to close. Closing with unread input would make the kernel
    /// discard the responses just written.
    async fn linger(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut unread = [0; 1024];
        while self.stream.read(&mut unread).await? > 0 {}
        Ok(())
    }

    fn drain_outbox(&mut self) {
        let mut batch = self.thread.events.take();
        self.outbox.take(&mut batch);
        for event in batch.drain(..) {
            match event {
                OutboxEvent::WriteCompleted { token, status } => self.on_write_completed(token, status),
                OutboxEvent::Answer { token, response, charged_bytes } => {
                    // The read pool has already charged these bytes to the budget.
                    self.answer_bytes += charged_bytes;
                    self.charged.answer_bytes += charged_bytes;
                    self.on_answer(token, &response);
                }
                OutboxEvent::LacMoved { token } => self.on_lac_moved(token),
                OutboxEvent::Stopping => self.is_stopping = true,
            }
        }
        self.thread.events.replace(batch);
    }

    /// Serves complete frames until the input is empty or a limit is reached.
    fn serve_frames(&mut self) -> Result<(), CloseReason> {
        self.storage_requests = self.thread.storage_requests.take();
        let served = self.serve_whole_frames();
        if !self.storage_requests.is_empty() {
            self.post_storage_requests();
        }
        self.thread.storage_requests.replace(std::mem::take(&mut self.storage_requests));
        self.sync_budgets();
        served
    }

    /// An idle log may be borrowed for one small commit, which saves two wake-ups.
    fn post_storage_requests(&mut self) {
        let requests = self.storage_requests.drain(..);
        if !self.thread.inline_commits.allows(self.id, self.now) || !self.output.is_empty() {
            return self.shared.storage.post_all(requests);
        }
        self.shared.storage.post_all_maybe_inline(requests);
        self.thread.inline_commits.note_commit(self.id, self.now, Instant::now());
    }

    fn serve_whole_frames(&mut self) -> Result<(), CloseReason> {
        while self.may_serve() {
            let Some(frame) = self.splitter.next_frame(&mut self.input.bytes)? else {
                self.is_serving_paused = !self.may_serve();
                return Ok(());
            };
            if self.reserved_frame_bytes > 0 {
                // The reservation was for this frame. If the frame is an add, it is charged as an add from now on.
                self.shared.requests.release_frame(self.id, std::mem::take(&mut self.reserved_frame_bytes));
            }
            self.serve_frame(frame)?;
        }
        // Frames may remain even if another thread has just raised a limit.
        self.is_serving_paused = true;
        Ok(())
    }

    /// Whether a disk with latency needs more adds from this connection. They must not get those of others refused.
    fn may_fill_long_commit(&self) -> bool {
        let Shared { config, storage, .. } = &*self.shared;
        self.held_bytes < storage.wanted_window_bytes().min(config.max_connection_bytes)
            && config.max_pending_adds_per_thread.is_none_or(|limit| self.adds_of_thread() < limit / 2)
    }

    /// Whether the limits allow serving frames that are already buffered.
    fn may_serve(&self) -> bool {
        let Shared { config, adds, reads, .. } = &*self.shared;
        !self.is_starting_tls
            && !self.is_stopping
            && self.pending.len() < MAX_REQUESTS
            && self.jobs < MAX_JOBS
            && self.jobs * self.estimated_response_bytes < MAX_JOB_BYTES
            && (self.held_bytes < config.connection_bytes || self.may_fill_long_commit())
            && self.output.len() < MAX_OUTPUT_BYTES
            && adds.has_capacity_after(self.adds.saturating_sub(self.charged.adds))
            && reads.has_capacity_after(self.reads.saturating_sub(self.charged.reads))
    }

    /// Updates the shared budgets and counters with the changes since the last call.
    fn sync_budgets(&mut self) {
        let Shared { requests, answers, adds, reads, .. } = &*self.shared;
        let counts = &self.thread.stats.counts;
        let Charged { held_bytes, answer_bytes, adds: charged_adds, reads: charged_reads } = &mut self.charged;
        if self.adds != *charged_adds {
            // Wrapping arithmetic: only the sum over all threads is meaningful.
            increment(&counts.adds_in_progress, (self.adds as u64).wrapping_sub(*charged_adds as u64));
            self.thread.adds.set(self.thread.adds.get() + self.adds - *charged_adds);
        }
        if self.reads != *charged_reads {
            increment(&counts.reads_in_progress, (self.reads as u64).wrapping_sub(*charged_reads as u64));
        }
        for (budget, charged, now) in [
            (requests, held_bytes, self.held_bytes),
            (answers, answer_bytes, self.answer_bytes),
            (adds, charged_adds, self.adds),
            (reads, charged_reads, self.reads),
        ] {
            budget.charge(now.saturating_sub(*charged));
            budget.release(charged.saturating_sub(now));
            *charged = now;
        }
    }

    /// Number of adds in progress on this thread, including those of the current loop iteration.
    pub(super) fn adds_of_thread(&self) -> usize {
        (self.thread.adds.get() + self.adds).saturating_sub(self.charged.adds)
    }

    /// Sends the pending responses in plaintext, then performs the TLS handshake.
    async fn start_tls(&mut self) -> Result<(), CloseReason> {
        let handshake = self.shared.config.handshake_timeout;
        let written = poll_fn(|cx| match self.poll_write(cx) {
            Ok(()) if self.output.is_empty() => Poll::Ready(Ok(())),
            Ok(()) => Poll::Pending,
            Err(end) => Poll::Ready(Err(end)),
        });
        timeout(handshake, written).await.map_err(|late| CloseReason::Handshake(late.into()))??;
        // Bytes injected into the plaintext phase must not be treated as coming from the authenticated peer.
        if !self.input.bytes.is_empty() {
            return Err(CloseReason::PlaintextAfterStartTls);
        }
        let Some(tls) = &self.shared.tls else { return Err(CloseReason::PlaintextAfterStartTls) };
        let Stream::Plain(socket) = std::mem::replace(&mut self.stream, Stream::Gone) else {
            return Err(CloseReason::PlaintextAfterStartTls);
        };
        let accepting = tls.acceptor().accept(LargeReads::new(socket));
        let accepted = timeout(handshake, accepting).await;
        let stream = accepted.map_err(io::Error::from).and_then(|accepted| accepted).map_err(CloseReason::Handshake)?;
        self.stream = Stream::Tls(Box::new(stream));
        self.is_starting_tls = false;
        if self.shared.config.tls.as_ref().is_some_and(|tls| tls.require_client_certificate) {
            self.handshake = Handshake::Admitted;
        }
        Ok(())
    }

    // ---- waiting

    /// Returns when there is something to do.
    async fn wait(&mut self) -> Result<(), CloseReason> {
        poll_fn(|cx| {
            if let Err(end) = self.poll_write(cx) {
                return Poll::Ready(Err(end));
            }
            let mut progress = self.outbox.poll_events(cx).is_ready();
            progress |= self.is_stopping && self.pending.is_empty() && self.output.is_empty();
            progress |= self.poll_timer(cx).is_ready();
            // Frames that are in memory already are served without waiting for a read that may never come.
            progress |= self.is_serving_paused && self.poll_may_serve(cx);
            match self.poll_read(cx) {
                Poll::Ready(Ok(())) => progress = true,
                Poll::Ready(Err(end)) => return Poll::Ready(Err(end)),
                Poll::Pending => {}
            }
            if let Poll::Ready(end) = self.poll_stall_check(cx) {
                return Poll::Ready(Err(end));
            }
            if progress { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    fn poll_may_serve(&self, cx: &mut Context<'_>) -> bool {
        let has_capacity =
            self.shared.adds.poll_capacity(cx).is_ready() & self.shared.reads.poll_capacity(cx).is_ready();
        has_capacity && self.may_serve()
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        let may_read = !self.is_stopping && !self.is_serving_paused && self.poll_memory(cx)?.is_ready();
        self.set_reading_paused(!may_read);
        if !may_read {
            return Poll::Pending;
        }
        let frame = self.splitter.front_len(&self.input.bytes)?.unwrap_or(0);
        self.input.prepare(frame);
        let spare = self.input.bytes.capacity() - self.input.bytes.len();
        match pin!(self.stream.read_buf(&mut self.input.bytes)).poll(cx) {
            Poll::Ready(Ok(0)) => Poll::Ready(Err(CloseReason::ByPeer)),
            Poll::Ready(Ok(read)) => {
                increment(&self.thread.stats.counts.received_bytes, read as u64);
                self.transferred_bytes += read as u64;
                self.input.on_read(read, spare);
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(CloseReason::Lost(error))),
            Poll::Pending => {
                self.input.before_wait();
                Poll::Pending
            }
        }
    }

    /// Ready when memory is available for the next socket read.
    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, CloseReason> {
        let frame = self.splitter.front_len(&self.input.bytes)?.unwrap_or(0);
        let requests = &self.shared.requests;
        Ok(match self.input.large_frame_bytes(frame) {
            Some(wanted) if wanted > self.reserved_frame_bytes => {
                let polled = requests.poll_frame(self.id, wanted - self.reserved_frame_bytes, cx);
                if polled.is_ready() {
                    self.reserved_frame_bytes = wanted;
                }
                polled
            }
            Some(_) => Poll::Ready(()),
            None => requests.poll_capacity(cx),
        })
    }

    fn set_reading_paused(&mut self, is_paused: bool) {
        if is_paused != self.is_reading_paused {
            self.is_reading_paused = is_paused;
            let counter = &self.thread.stats.counts.connections_blocked;
            if is_paused { increment(counter, 1) } else { decrement(counter, 1) }
        }
    }

    /// Ready when the earliest long poll times out.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((deadline, _)) = self.deadlines.first() else {
            self.timer = None;
            return Poll::Pending;
        };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(*deadline)));
        if timer.deadline() != *deadline {
            timer.as_mut().reset(*deadline);
        }
        ready!(timer.as_mut().poll(cx));
        self.timer = None;
        Poll::Ready(())
    }

    /// Periodically checks that a connection which holds memory makes progress. Ready when the connection must be
    /// closed.
    fn poll_stall_check(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        if self.output.is_empty() && self.reserved_frame_bytes == 0 {
            self.stall_timer = StallTimer::default();
            return Poll::Pending;
        }
        loop {
            let stalled_for = ready!(self.stall_timer.poll_stalled(self.transferred_bytes, cx));
            self.output.detach_payloads();
            let Shared { requests, answers, config, .. } = &*self.shared;
            // If the peer's next bytes have arrived, the peer is waiting for the server and is not stalled.
            let waits_for_memory = self.is_reading_paused && self.stream.has_unread(cx);
            let blocks_others = (self.reserved_frame_bytes > 0 && requests.is_contended() && !waits_for_memory)
                || (self.answer_bytes > 0 && answers.is_contended())
                || self.is_stopping;
            if blocks_others && stalled_for >= config.stall_timeout {
                return Poll::Ready(CloseReason::Stalled);
            }
        }
    }

    // ---- writing

    /// Writes as much output as the socket accepts.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        let counts = &self.thread.stats.counts;
        let had_output = !self.output.is_empty();
        while !self.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let used = self.output.slices(&mut slices);
            match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]) {
                Poll::Ready(Ok(0)) => return Err(CloseReason::Lost(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) => {
                    self.output.advance(written);
                    self.transferred_bytes += written as u64;
                    self.answer_bytes -= self.answer_bytes.min(written);
                    increment(&counts.sent_bytes, written as u64);
                    increment(&counts.writes, 1);
                }
                Poll::Ready(Err(error)) => return Err(CloseReason::Lost(error)),
                Poll::Pending => break,
            }
        }
        if self.output.is_empty() && had_output {
            self.answer_bytes = 0;
            self.output.release_memory();
        }
        // TLS buffers data internally, so it needs a flush.
        if self.stream.is_tls()
            && let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_flush(cx)
        {
            return Err(CloseReason::Lost(error));
        }
        self.sync_budgets();
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.outbox.close();
        self.forget_long_polls();
        self.set_reading_paused(false);
        self.shared.requests.release_frame(self.id, std::mem::take(&mut self.reserved_frame_bytes));
        (self.held_bytes, self.answer_bytes, self.adds, self.reads) = (0, 0, 0, 0);
        self.sync_budgets();
        self.thread.closed(self.id);
    }
}
