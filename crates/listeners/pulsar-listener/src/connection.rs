//! One client connection: its part in the event loop of `network`, and its output.
//!
//! A *shard* is a broker thread that owns a share of the topics. Shards send receipts and messages to the connection
//! through a queue, its *outbox*.
//!
//! Each round takes what shards have put in the outbox, and handles the frames that have been received.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use authorization::Caller;
use broker::api::{Consumer, ErrorChain, Outbox, Outgoing, Peer, TxnId};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use network::{
    Closed, ConnectionLimitExceeded, Handler, Intake, Io, OUTPUT_HIGH_WATERMARK, PublishThrottle, QueuedItems,
    SMALL_FRAME, Transport,
};
use pulsar_proto::frame::{MessageHeader, SendReceipt, encode_command, encode_message_header, encode_send_receipt};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, FrameDecoder, PayloadBlock};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{debug, info_span, warn};

use super::close_reason::CloseReason;
use super::credentials::{Authenticated, AuthenticationFailure, Credentials};
use super::feeds::Watched;
use super::home::Home;
use super::liveness::Liveness;
use super::publish_pause::PublishPause;
use super::resources::{ConsumerSlot, Consumers, ProducerSlot, Producers, RequestOutcome};
use super::session::{Probe, Reading, Session, SessionViolation, Tick};
use super::topic_list_history::ListRequester;
use super::{Shared, replies};

/// Maximum number of requests in progress per connection. At this limit the connection stops reading.
const MAX_REQUESTS: usize = 1024;

/// Like [`MAX_REQUESTS`], for the requests that hold or return a topic list or a schema, which can take megabytes.
const MAX_LARGE_REQUESTS: u8 = 8;

/// A connection with more producers and consumers than this stays on its home thread.
const MAX_MOVED_PRODUCERS_AND_CONSUMERS: usize = 64;

/// Bytes of unwritten responses, on top of [`OUTPUT_HIGH_WATERMARK`] and one message, at which the connection stops
/// reading.
const MAX_UNREAD_ANSWERS: usize = 1024 * 1024;

/// This much spilled output does not count for that. A peer that is not read for its messages could not be told from a
/// frozen one.
const MAX_SPILLED_BYTES: usize = 64 << 20;

/// Capacity, in items, that the outbox buffers retain between uses.
const RETAINED_BATCH_CAPACITY: usize = 1024;

/// How long a graceful close waits for the peer to read the final responses and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of a graceful close during broker shutdown. Peers normally disconnect within milliseconds, and one that does
/// not is not worth a slower restart.
const SHUTDOWN_CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// Timeout of a graceful close during broker shutdown, for a connection with producers. If it were cut off before
/// reading all receipts, the client would resend messages that are already stored, and a busy machine may delay its
/// reads.
const SHUTDOWN_RECEIPTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The oldest protocol version in which the broker can close a single producer or consumer.
pub(super) const CLOSE_BY_BROKER: i32 = 5;
/// The oldest protocol version with REACHED_END_OF_TOPIC.
const END_OF_TOPIC: i32 = 9;
/// The oldest protocol version with TOPIC_MIGRATED.
const TOPIC_MIGRATED: i32 = 20;
/// The oldest protocol version whose consumers accept a checksum in MESSAGE.
const CHECKSUMS_IN_MESSAGES: i32 = 11;
/// The oldest protocol version with ACTIVE_CONSUMER_CHANGE.
const ACTIVE_CONSUMER: i32 = 12;

/// The state of one client connection, owned by the task that serves it.
pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) session: Session,
    pub(super) producers: Producers,
    /// Publishes that are held back because their producers are throttled by a rate limit.
    pub(super) publish_pause: PublishPause,
    pub(super) consumers: Consumers,
    /// Topic list watchers and feeds, keyed by the id that the client chose. Dropping the sender stops the watcher.
    pub(super) watchers: FxHashMap<(Watched, u64), oneshot::Sender<()>>,
    /// Number of requests in progress that were started with [`Self::start_large`].
    pub(super) large_requests: u8,
    /// The peer's address, formatted as `/ip:port`.
    pub(super) address: Arc<str>,
    /// Description of the client for statistics. It is complete after the handshake.
    pub(super) peer: Peer,
    /// Authorizes all requests of this connection. It has the client's role after the handshake.
    pub(super) broker_session: broker::api::Session,
    pub(super) home: Home,
    pub(super) credentials: Credentials,
    /// The result of a finished authentication that the event loop has not yet handled.
    pub(super) authentication_result: Option<Result<Authenticated, AuthenticationFailure>>,
    /// The requests in progress; see [`Self::start`].
    requests: FuturesUnordered<BoxFuture<'static, RequestOutcome>>,
    /// Items taken from the outbox but not yet encoded, and responses that must not overtake them.
    taken: VecDeque<PendingOutput>,
    /// Reusable buffer for draining the outbox.
    batch: Vec<Outgoing>,
    /// Total number of items from `taken` that have been encoded.
    encoded_items: u64,
    pub(super) liveness: Liveness,
    /// Whether the warning about a refused transaction request has been logged for this connection.
    pub(super) warned_about_transactions: bool,
    /// The last transaction that was verified to exist, cached to avoid a lookup for each message.
    pub(super) last_transaction: Option<TxnId>,
    pub(super) transport: Transport,
    decoder: FrameDecoder,
    /// Stops reading while too many publishes are unanswered.
    throttle: PublishThrottle,
    /// Whether back-pressure stopped frame handling, possibly with complete frames left in the input.
    stalled: bool,
}

/// An item waiting to be encoded. Items are sent in the order in which they were queued.
pub(super) enum PendingOutput {
    FromShard(Outgoing),
    Answer(Command),
}

impl Handler for Connection {
    type Framing = network::SizePrefixed;
    type Stop = CloseReason;

    fn transport(&mut self) -> &mut Transport {
        &mut self.transport
    }

    async fn advance(&mut self) -> Result<(), CloseReason> {
        self.finish_authentication()?;
        self.probe_liveness();
        self.encode_taken()?;
        self.serve_frames()?;
        self.encode_taken()
    }

    fn shard_of_topics(&mut self) -> Option<usize> {
        if self.producers.slots.len() + self.consumers.slots.len() > MAX_MOVED_PRODUCERS_AND_CONSUMERS {
            return None;
        }
        let producers = self.producers.slots.values().filter_map(|slot| match slot {
            ProducerSlot::Open(open) => Some(open.handle.mailbox()),
            ProducerSlot::Opening { .. } | ProducerSlot::Closing(_) => None,
        });
        let consumers = self.consumers.slots.values().filter_map(|slot| match slot {
            ConsumerSlot::Open(handle) => Some(&*handle.mailbox),
            ConsumerSlot::Opening { .. } => None,
        });
        let mut shards = producers.chain(consumers).filter_map(|mailbox| self.shared.broker.shard_with(mailbox));
        shards.next().filter(|first| shards.all(|other| other == *first))
    }

    fn is_background(&self) -> bool {
        !self.has_producers_or_consumers()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        let mut has_news = false;
        while !self.requests.is_empty()
            && let Poll::Ready(Some(done)) = self.requests.poll_next_unpin(cx)
        {
            has_news = true;
            self.on_done(done)?;
        }
        if let Poll::Ready(reason) = self.poll_silent(cx) {
            return Poll::Ready(Err(reason));
        }
        if self.credentials.proxy_validity.poll_revoked(cx).is_ready() {
            return Poll::Ready(Err(Closed::Revoked.into()));
        }
        if self.credentials.poll_deadline(cx).is_ready() {
            has_news = true;
            self.ask_for_credentials()?;
        }
        has_news |= self.poll_throttled(cx);
        self.transport.note_queued(QueuedItems { encoded: self.encoded_items, waiting: self.taken.len() });
        if has_news { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// The end of back-pressure or of throttling wakes the task.
    fn intake(&mut self, _: &mut Context<'_>) -> Intake {
        if !self.may_read() {
            Intake::Paused
        } else if self.producers.slots.is_empty() {
            Intake::Requests
        } else {
            Intake::Publishes
        }
    }

    fn poll_after_io(&mut self, io: Io, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        // A client resends what has no receipt, and its messages should go to other consumers at once.
        if self.transport.is_output_lost() {
            return Poll::Ready(Err(Closed::Lost(io::ErrorKind::BrokenPipe.into()).into()));
        }
        if io.has_become_slow {
            self.unpin_taken();
        }
        let may_encode =
            !self.taken.is_empty() && self.consumers.typed.poll_ready(cx).is_ready() && !self.transport.is_congested();
        // Frames that are already in memory must not wait for a read that may never happen.
        let may_go_on = (self.stalled && self.may_serve()) || (io.intake == Intake::Paused && self.may_read());
        if may_encode || may_go_on { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn on_tick(&mut self) -> Result<(), CloseReason> {
        let reading = if self.transport.was_paused_since_tick() { Reading::Suspended } else { Reading::Open };
        match self.session.tick(reading) {
            Tick::SendPing => self.answer(Command::Ping(proto::CommandPing {})),
            Tick::Nothing => {}
            Tick::Close(violation) => return Err(CloseReason::Session(violation)),
        }
        self.producers.forget_old_closings();
        self.consumers.forget_closed_translators();
        if self.consumers.typed.has_converted {
            self.shared.kafka_batches.expire();
        }
        self.taken.shrink_to(RETAINED_BATCH_CAPACITY);
        Ok(())
    }
}

impl Connection {
    pub(super) fn new(shared: Arc<Shared>, mut transport: Transport) -> Self {
        let remote = transport.remote();
        let config = shared.broker.config();
        transport.set_tick(config.keep_alive_interval);
        let address: Arc<str> = format!("/{remote}").into();
        Self {
            session: Session::new(shared.config.authentication_mode()),
            producers: Producers::default(),
            publish_pause: PublishPause::default(),
            consumers: Consumers::default(),
            watchers: FxHashMap::default(),
            large_requests: 0,
            peer: Peer { address: Arc::clone(&address), ..Peer::default() },
            address,
            broker_session: shared.broker.session(Caller::new(None, None, Some(remote))),
            home: Home::default(),
            credentials: Credentials::default(),
            authentication_result: None,
            requests: FuturesUnordered::new(),
            taken: VecDeque::new(),
            batch: Vec::new(),
            encoded_items: 0,
            liveness: Liveness::default(),
            warned_about_transactions: false,
            last_transaction: None,
            transport,
            decoder: FrameDecoder::new(config.max_message_bytes),
            throttle: PublishThrottle::new(config.max_pending_publishes_per_connection),
            stalled: false,
            shared,
        }
    }

    /// Serves the connection until it closes.
    pub(super) fn run(self: Box<Self>) -> impl Future<Output = ()> {
        let span = info_span!("connection", cnx = %self.address);
        network::run(self, span, Self::close)
    }

    /// Closes the outbox, and then closes the producers and consumers by dropping their handles.
    fn close_resources(&mut self) {
        self.outbox().close();
        self.producers = Producers::default();
        self.consumers = Consumers::default();
        self.requests.clear();
    }

    /// Tells the peer that a connection limit has been reached, and closes the connection.
    pub(super) async fn refuse(mut self: Box<Self>, refused: ConnectionLimitExceeded) {
        self.answer(replies::error(pulsar_proto::NO_REQUEST, ServerError::NotAllowedError, refused.to_string()));
        self.close(CloseReason::Refused(refused)).await;
    }

    async fn close(&mut self, reason: CloseReason) {
        // If the peer closed the connection itself, its throttled publishes are still stored. In all other cases the
        // client reconnects and resends the messages for which it has no receipt.
        if matches!(reason, CloseReason::Network(Closed::ByPeer)) {
            let producers: Vec<u64> = self.producers.slots.keys().copied().collect();
            producers.into_iter().for_each(|producer_id| self.forward_all_publishes(producer_id));
        }
        if reason.is_graceful() {
            let close_timeout = match reason {
                CloseReason::Network(Closed::Stopping) if self.producers.any_open_or_recently_closed() => {
                    SHUTDOWN_RECEIPTS_TIMEOUT
                }
                CloseReason::Network(Closed::Stopping) => SHUTDOWN_CLOSE_TIMEOUT,
                _ => CLOSE_TIMEOUT,
            };
            self.close_gracefully(close_timeout).await;
        } else {
            // Responses from before the error are still sent, if the socket accepts them immediately.
            poll_fn(|cx| {
                let _ = self.transport.poll_write(cx);
                Poll::Ready(())
            })
            .await;
        }
        match reason {
            CloseReason::Network(Closed::NotReading | Closed::NotSending)
            | CloseReason::WatcherOutOfMemory
            | CloseReason::WatcherUndecided
            | CloseReason::SchemaUnavailable(_) => {
                warn!(cnx = %self.address, reason = %reason, "connection closed")
            }
            reason => debug!(cnx = %self.address, reason = %ErrorChain(&reason), "connection closed"),
        }
        self.close_resources();
    }

    /// The queue through which shards send receipts and messages to this connection.
    pub(super) fn outbox(&self) -> &Arc<Outbox> {
        self.transport.outbox()
    }

    /// Whether the connection has any producers or consumers.
    pub(super) fn has_producers_or_consumers(&self) -> bool {
        !self.producers.slots.is_empty() || !self.consumers.slots.is_empty()
    }

    /// Encodes a response immediately, ahead of anything that shards have put in the outbox.
    pub(super) fn answer(&mut self, command: Command) {
        self.transport.encode(|out| encode_command(command, out));
    }

    /// Queues a response behind everything that shards have put in the outbox so far.
    pub(super) fn answer_in_order(&mut self, command: Command) {
        self.take_outbox();
        self.taken.push_back(PendingOutput::Answer(command));
    }

    /// Identifies this connection and its client in the topic list history.
    pub(super) fn list_requester(&self) -> ListRequester {
        let library = self.peer.client_version.clone().unwrap_or_default();
        ListRequester { connection: self.outbox().id(), host: self.transport.remote().ip(), library }
    }

    /// The number of requests that run until the connection closes, which are the topic list watchers.
    fn long_lived_requests(&self) -> usize {
        self.watchers.len()
    }

    /// Runs `request` concurrently with the connection's other work. [`Self::on_done`] handles its result.
    pub(super) fn start(&mut self, request: impl Future<Output = RequestOutcome> + Send + 'static) {
        self.requests.push(Box::pin(request));
    }

    /// Like [`Self::start`], for a request that counts towards [`MAX_LARGE_REQUESTS`].
    pub(super) fn start_large(&mut self, request: impl Future<Output = Command> + Send + 'static) {
        self.large_requests += 1;
        self.start(async move { RequestOutcome::LargeAnswer(request.await) });
    }

    /// Records that a publish was handed to a shard, which will answer it.
    pub(super) fn published(&mut self, is_non_persistent: bool) {
        self.producers.non_persistent += usize::from(is_non_persistent);
        // Another broker limits what it leaves unanswered itself.
        self.throttle.published(1, || (!self.publish_pause.is_for_broker()).then(|| self.transport.unanswered_share()));
    }

    /// Records that `count` publishes are no longer pending.
    pub(super) fn settle(&mut self, count: usize, is_non_persistent: bool) {
        self.producers.non_persistent -= if is_non_persistent { count } else { 0 };
        self.throttle.answered(count);
    }

    // ---- reading

    /// Handles complete frames until none is left or back-pressure applies.
    fn serve_frames(&mut self) -> Result<(), CloseReason> {
        self.stalled = false;
        while !self.transport.input().is_empty() {
            if !self.may_serve() {
                self.stalled = true;
                break;
            }
            // An unauthenticated peer must not send large frames, because they use the memory reserved for messages.
            if self.session.is_unauthenticated()
                && self.transport.front_frame_len().is_some_and(|len| len > SMALL_FRAME)
            {
                return Err(self.reject_authentication(&AuthenticationFailure::TooLarge));
            }
            match self.decoder.decode(self.transport.input()) {
                Ok(Some(frame)) => self.serve_command(frame)?,
                Ok(None) => break,
                Err(error) => {
                    self.refuse_frame(error)?;
                    self.decoder.skip(self.transport.input());
                }
            }
            self.transport.finish_frame();
        }
        self.transport.update_budget();
        Ok(())
    }

    /// Whether frames that are already in memory may be handled, that is, no back-pressure applies.
    fn may_serve(&self) -> bool {
        !self.has_too_many_publishes()
            && self.large_requests < MAX_LARGE_REQUESTS
            && self.requests.len() < MAX_REQUESTS + self.long_lived_requests()
            && self.transport.output_len().saturating_sub(self.transport.spilled_len().min(MAX_SPILLED_BYTES))
                < OUTPUT_HIGH_WATERMARK + MAX_UNREAD_ANSWERS + self.shared.broker.config().max_message_bytes
    }

    fn has_too_many_publishes(&self) -> bool {
        if self.publish_pause.is_for_broker() {
            // Non-persistent topics would drop further ones.
            return self.producers.non_persistent
                >= self.shared.broker.config().max_pending_publishes_per_connection.max(1);
        }
        self.throttle.is_stopped() || self.publish_pause.is_full(self.transport.network())
    }

    /// Whether a large frame that has just started is left in the socket because a producer is throttled. The frame
    /// might have to wait, and other connections need the memory that it would hold.
    fn defers_large_frame(&self) -> bool {
        !self.publish_pause.is_for_broker()
            && self.publish_pause.is_any_throttled()
            && self.transport.is_large_frame_starting()
    }

    fn may_read(&self) -> bool {
        self.may_serve() && !self.defers_large_frame()
    }

    // ---- liveness

    /// Pings the peer if shards have asked whether it is still alive.
    fn probe_liveness(&mut self) {
        let probes = self.outbox().take_probes();
        if probes.is_empty() {
            return;
        }
        self.liveness.add_probes(probes, self.shared.broker.config().connection_liveness_check_timeout);
        match self.session.probe() {
            // The keepalive does not count this ping, because its next tick may come before the peer can answer.
            Some(Probe::SendPing) => self.answer(Command::Ping(proto::CommandPing {})),
            Some(Probe::Outstanding) => {}
            None => self.liveness.confirm_alive(),
        }
    }

    /// Ready when a liveness probe has timed out.
    fn poll_silent(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        std::task::ready!(self.liveness.poll_silent(cx));
        // A connection with throttled producers can stay unread for a long time, even after the peer has closed it.
        if self.transport.is_paused() && !self.transport.has_hung_up() {
            // Reading is paused, so the peer's answer may be unread in the socket.
            self.liveness.confirm_alive();
            return Poll::Pending;
        }
        Poll::Ready(CloseReason::Session(SessionViolation::PeerSilent))
    }

    // ---- writing

    fn take_outbox(&mut self) {
        self.transport.outbox().take(&mut self.batch);
        self.taken.extend(self.batch.drain(..).map(PendingOutput::FromShard));
        if self.batch.capacity() > RETAINED_BATCH_CAPACITY {
            self.batch = Vec::new();
        }
    }

    /// Encodes items from the outbox until the output reaches its high watermark.
    fn encode_taken(&mut self) -> Result<(), CloseReason> {
        if self.taken.is_empty() && !self.outbox().has_items() {
            return Ok(());
        }
        self.take_outbox();
        let mut weight = 0;
        while !self.transport.is_output_full() {
            let Some(item) = self.taken.pop_front() else { break };
            match item {
                PendingOutput::FromShard(mut outgoing) => {
                    let queued_weight = outgoing.weight();
                    if let Outgoing::Message(message) = &mut outgoing
                        && let translated = self.consumers.typed.translate(message, &self.shared.kafka_batches)
                        && translated.map_err(CloseReason::SchemaUnavailable)?.is_pending()
                    {
                        self.taken.push_front(PendingOutput::FromShard(outgoing));
                        break;
                    }
                    weight += queued_weight;
                    self.encode_outgoing(outgoing)?;
                }
                PendingOutput::Answer(command) => self.answer(command),
            }
            self.encoded_items += 1;
        }
        self.transport.release_when_written(weight);
        self.transport.update_budget();
        Ok(())
    }

    pub(super) fn encode_outgoing(&mut self, outgoing: Outgoing) -> Result<(), CloseReason> {
        let version = self.session.peer().map_or(0, |peer| peer.protocol_version);
        match outgoing {
            Outgoing::Receipt { producer_id, sequence_id, highest_sequence_id, position, .. } => {
                let (ledger_id, entry_id) = replies::wire_ids(position);
                let (sequence_id, highest_sequence_id) =
                    self.producers.source_receipt(producer_id).unwrap_or((sequence_id, highest_sequence_id));
                let highest_sequence_id = Some(highest_sequence_id);
                let receipt = SendReceipt { producer_id, sequence_id, highest_sequence_id, ledger_id, entry_id };
                self.transport.encode(|out| encode_send_receipt(&receipt, out));
                self.on_publish_answered(producer_id);
            }
            Outgoing::SendError { producer_id, sequence_id, error } => {
                let code = replies::send_error_code(error.kind, self.session.peer());
                self.answer(replies::send_error(producer_id, sequence_id, code, error.message));
                self.on_publish_answered(producer_id);
            }
            Outgoing::Message(message) => {
                let (ledger_id, entry_id) = replies::wire_ids(message.position);
                let header = MessageHeader {
                    consumer_id: message.consumer_id,
                    ledger_id,
                    entry_id,
                    partition: message.partition,
                    redelivery_count: message.redeliveries.to_wire(),
                    ack_set: message.ack_set.as_deref().unwrap_or_default(),
                    consumer_epoch: message.consumer_epoch,
                };
                let mut entry = message.entry;
                if version < CHECKSUMS_IN_MESSAGES
                    && let Ok(block) = PayloadBlock::parse(entry.clone())
                {
                    entry = block.without_checksum();
                }
                self.transport.encode(|out| encode_message_header(&header, entry.len(), out));
                self.transport.payload(entry);
            }
            Outgoing::AckResponse { consumer_id, request_id, error } => {
                let error = error.map(|(kind, message)| (replies::server_error(kind), message.to_string()));
                self.answer(replies::ack_response(consumer_id, request_id, error));
            }
            Outgoing::CloseProducer { producer_id, moved, is_sealed } => {
                self.on_producer_closed(producer_id, moved, is_sealed)?;
            }
            Outgoing::CloseConsumer { consumer_id, moved } => {
                self.on_consumer_closed(consumer_id, moved)?;
            }
            Outgoing::ActiveConsumerChange { consumer_id, is_active } => {
                if version >= ACTIVE_CONSUMER {
                    let is_active = Some(is_active);
                    let change = proto::CommandActiveConsumerChange { consumer_id, is_active };
                    self.answer(Command::ActiveConsumerChange(change));
                }
            }
            Outgoing::Migrated { client, to } => {
                if version >= TOPIC_MIGRATED {
                    self.answer(replies::topic_migrated(client, &to));
                }
            }
            Outgoing::ReachedEnd { consumer_id } => {
                if version >= END_OF_TOPIC && self.session.peer().is_some_and(|peer| peer.handles_end_of_topic()) {
                    self.answer(Command::ReachedEndOfTopic(proto::CommandReachedEndOfTopic { consumer_id }));
                }
            }
        }
        Ok(())
    }

    /// Copies the messages that wait for a slow peer out of their shared blocks.
    #[cold]
    fn unpin_taken(&mut self) {
        self.take_outbox();
        for item in &mut self.taken {
            if let PendingOutput::FromShard(outgoing) = item {
                outgoing.unpin();
            }
        }
    }

    /// Sends all pending responses and waits for the peer to disconnect. The time bounds the wait for a peer that does
    /// not read.
    async fn close_gracefully(&mut self, within: Duration) {
        let deadline = Instant::now() + within;
        self.producers.sealed.clear();
        self.consumers.typed.stop();
        if network::drain(self, within, Self::poll_flushed).await {
            self.transport.close_gracefully(deadline.saturating_duration_since(Instant::now())).await;
        }
    }

    fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The topics are closed, so all requests complete, except the long-lived watchers.
        while let Poll::Ready(Some(done)) = self.requests.poll_next_unpin(cx) {
            // The connection is closing already, so a further reason for that changes nothing.
            let _ = self.on_done(done);
        }
        loop {
            self.take_outbox();
            // Skip messages, which are redelivered to the next consumer. Receipts are never resent, so they are kept.
            self.taken.retain(|output| !matches!(output, PendingOutput::FromShard(Outgoing::Message(_))));
            // Commands that an old client does not understand are skipped. It sees the connection close instead.
            let _ = self.encode_taken();
            if self.transport.poll_write(cx).is_err() {
                return Poll::Ready(());
            }
            if self.transport.output_len() > 0 {
                return Poll::Pending;
            }
            if self.taken.is_empty() {
                let is_closing = |slot: &ProducerSlot| matches!(slot, ProducerSlot::Closing(_));
                let is_done =
                    self.requests.len() <= self.long_lived_requests() && !self.producers.slots.values().any(is_closing);
                return if is_done { Poll::Ready(()) } else { Poll::Pending };
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.consumers.typed.has_converted {
            self.shared.kafka_batches.clear();
        }
        self.close_resources();
        self.shared.topic_list_history.closed(&self.list_requester());
    }
}

/// A consumer handle shared with the requests in progress, which keep the consumer alive.
pub(super) type SharedConsumer = Arc<Consumer>;
