//! One client connection: it handles frames in order, and between them passes on what its topics have answered.
//!
//! Publishes wait only for memory, and deliveries and acknowledgements never. Any other method is [awaited](waiting) before
//! the next frame is read, and first waits for the connection's own publishes if its outcome depends on them.

mod blocking;
mod channels;
mod consuming;
mod declaring;
mod delivering;
mod handshake;
mod memory;
mod pacing;
mod publishing;
mod rereading;
mod waiting;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, connection};
use broker::api::{BrokerError, Grant, TopicName};
use bytes::{BufMut, Bytes};
use gateway::{ConsumerId, Credentials, LinkEvent, Links, now_ms};
use network::{Closed, FrameTooLarge, Handler, Intake, Io, PublishThrottle, SMALL_FRAME, Transport};
use runtime::{HashMap, TaskKind, random};
use rustc_hash::FxHashMap;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, debug, info, info_span, warn};

use self::blocking::Blocking;
use self::channels::{Channel, Commit};
pub(crate) use self::consuming::reply_topic;
use self::delivering::{Consumer, Unproven, Unwritten};
use self::handshake::Terms;
use self::memory::Memory;
use self::pacing::Pacing;
use self::publishing::{Dying, Fanout, OpenProducer, Token, Unchecked};
use self::waiting::SlowMethod;
use crate::codec::{self, FRAME_END, FRAME_OVERHEAD, Frame, Frames, short};
use crate::exception::{Code, Exception};
use crate::exchange_rights::ExchangeRights;
use crate::inspection::{Client, Listed};
use crate::listener::Shared;
use crate::queue::Queue;
use crate::records::Holder;
use crate::vhost::VirtualHost;

/// The time that a client has from connecting to `connection.open`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a close waits for the peer to read the last frames and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a client that has closed its connection may take to disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping broker waits for the outcome of publishes.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a stopping broker takes to delete the exclusive queues of a connection.
const STOP_DELETION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a close waits for consumers to rejoin a queue that has moved, and to pass on their acknowledgements.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a method waits for a topic. Links give up sooner, so this is reached only if a topic hangs.
const METHOD_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest interval between the checks for heartbeats and idle producers.
const LONGEST_TICK: Duration = Duration::from_secs(15);

/// No frame is read while this many bytes of publishes are unconfirmed, or of answers are unread.
const MAX_UNCONFIRMED_BYTES: usize = 8 << 20;
const MAX_UNREAD_BYTES: usize = 1 << 20;

/// Why the handling of a frame ends early.
#[derive(Debug)]
enum Stop {
    Exception(Exception),
    Transport(Closed),
    /// The client has sent `connection.close`.
    ByClient,
    /// The socket is closed without a `connection.close`, for this reason.
    Silently(&'static str),
}

/// The class and method that an exception refers to, or zeros.
type MethodId = (u16, u16);

const PUBLISH: MethodId = (60, 40);

struct Connection {
    shared: Arc<Shared>,
    terms: Terms,
    holder: Holder,
    listed: Listed,
    channels: FxHashMap<u16, Channel>,
    /// The channels that this broker has closed, and whose `close-ok` is awaited.
    closing: Vec<u16>,
    /// The channel whose `close-ok` has come last. Another thread of the client may still send a method on it.
    last_closed: Option<u16>,
    /// The channels that must be closed because of what a topic has answered.
    failed: VecDeque<(u16, Exception, MethodId)>,
    /// The method that is being handled.
    method: MethodId,
    slow_methods: Vec<SlowMethod>,
    /// Why the connection must end, if it has learned that in the middle of a method.
    pending_stop: Option<Stop>,
    /// A method that waits writes nothing from now on, because the deliveries in the output may be back in their queues.
    is_closing: bool,

    producers: HashMap<TopicName, OpenProducer>,
    /// These are apart, because a tenant at its storage limit may store only dead letters.
    dead_letter_producers: HashMap<TopicName, OpenProducer>,
    /// The producers that have the ACLs of an exchange, by its name and by whether they store dead letters.
    exchange_producers: HashMap<(Arc<str>, bool), HashMap<TopicName, OpenProducer>>,
    exchange_rights: ExchangeRights,
    /// The exchanges to which the client may publish. It stays empty while authorization is disabled.
    exchange_grants: HashMap<String, Grant>,
    /// The channels that may have confirms to send.
    confirming: Vec<u16>,
    fanouts: VecDeque<Fanout>,
    pacing: Pacing,
    unproven: Vec<Unproven>,
    dying: FxHashMap<u64, Dying>,
    unchecked: VecDeque<Unchecked>,
    commit: Option<Commit>,

    consumers: FxHashMap<ConsumerId, Box<Consumer>>,
    /// The consumers that have something to do, in the order of their turns.
    due: VecDeque<ConsumerId>,
    /// The deliveries without acknowledgement that the socket has not accepted yet, in their order.
    unwritten: VecDeque<Unwritten>,
    /// The consumer that a method is opening, and then its outcome.
    opening: Option<(ConsumerId, Option<Result<(), BrokerError>>)>,
    /// The queues that have lost a consumer, and may have to be deleted for it.
    abandoned: Vec<Arc<Queue>>,
    exclusive_queues: Vec<Arc<Queue>>,
    seen_deletions: u64,
    /// No consumer timeout ends before this time, in Unix milliseconds.
    next_timeout_ms: u64,
    /// Numbers consumers and dead letters.
    next_number: u64,

    throttle: PublishThrottle,
    memory: Memory,
    /// The bytes other than deliveries that were queued since the output last had room.
    unread_bytes: usize,
    has_published: bool,
    /// Whether a question about the bindings has been asked since the last read. It serves all messages of that read.
    has_current_routes: bool,
    blocking: Blocking,
    throttled_until: Option<Instant>,
    /// The number of ticks since a frame has arrived.
    silent_ticks: u32,
    /// What may be read in the next wait.
    intake: Intake,
    links: Links<Token>,
    transport: Transport<Frames>,
}

/// Serves a connection until it closes.
pub(crate) async fn serve(shared: Arc<Shared>, mut transport: Transport<Frames>) {
    let span = info_span!("amqp", cnx = %transport.remote());
    transport.limit_login(Some(HANDSHAKE_TIMEOUT));
    let opening = async {
        match handshake::negotiate(&shared, &mut transport).await {
            Ok(terms) => Some(Connection::new(shared, terms, transport)),
            Err(stop) => {
                say_goodbye(&mut transport, stop, (0, 0)).await;
                None
            }
        }
    };
    if let Some(connection) = Box::pin(opening.instrument(span.clone())).await {
        network::run(connection, span, Connection::close).await;
    }
}

async fn say_goodbye(transport: &mut Transport<Frames>, stop: Stop, (class_id, method_id): MethodId) {
    let close = |exception: Exception| {
        let (reply_code, reply_text) = (exception.code as u16, short(&exception.to_string()));
        Some(connection::AMQPMethod::Close(connection::Close { reply_code, reply_text, class_id, method_id }))
    };
    let last_words = match stop {
        Stop::ByClient => {
            // Whether it ends with a disconnect, an error or the timeout, only the socket is left to close.
            let _ = timeout(DISCONNECT_TIMEOUT, confirm_closes(transport)).await;
            None
        }
        Stop::Exception(exception) => {
            info!(reason = exception.to_string(), "connection closed");
            close(exception)
        }
        Stop::Silently(reason) => {
            info!(reason, "connection closed");
            None
        }
        Stop::Transport(Closed::Stopping) => close(Code::ConnectionForced.because("the broker is stopping")),
        Stop::Transport(reason @ Closed::Revoked) => close(Code::ConnectionForced.because(reason.to_string())),
        Stop::Transport(reason @ (Closed::NotReading | Closed::NotSending)) => {
            return warn!(%reason, "connection closed");
        }
        Stop::Transport(reason) => return debug!(%reason, "connection closed"),
    };
    if let Some(method) = last_words {
        transport.encode(|out| codec::put_method(out, 0, &AMQPClass::Connection(method)));
    }
    transport.close_gracefully(CLOSE_TIMEOUT).await;
}

/// Answers each `connection.close`, and leaves it to the client to disconnect. If several of its threads are closing, an
/// earlier end of the stream would be an error to some of them.
async fn confirm_closes(transport: &mut Transport<Frames>) -> Result<(), Stop> {
    let close_ok = AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {}));
    transport.encode(|out| codec::put_method(out, 0, &close_ok));
    loop {
        match transport.next_frame(SMALL_FRAME)?.map(codec::decode).transpose()? {
            Some((0, Frame::Method(AMQPClass::Connection(connection::AMQPMethod::Close(_)))))
                if !transport.is_backlogged() =>
            {
                transport.encode(|out| codec::put_method(out, 0, &close_ok));
            }
            Some(_) => {}
            None => transport.io(Intake::Requests).await?,
        }
    }
}

impl Handler for Connection {
    type Framing = Frames;
    type Stop = Stop;

    fn transport(&mut self) -> &mut Transport<Frames> {
        &mut self.transport
    }

    async fn advance(&mut self) -> Result<(), Stop> {
        self.intake = Intake::Paused;
        // The next frame may ask for the length of a queue.
        self.settle_written();
        self.intake = self.serve_frames().await?;
        if let Some(until) = self.throttled_until {
            self.transport.wake_at(until);
        }
        Ok(())
    }

    fn shard_of_topics(&mut self) -> Option<usize> {
        self.links.shard()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        self.transport.update_budget();
        self.memory.poll_room_for_deliveries(cx).map(Ok)
    }

    fn intake(&mut self, _: &mut Context<'_>) -> Intake {
        self.intake
    }

    fn poll_after_io(&mut self, io: Io, _: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        self.has_current_routes &= io.read_bytes == 0;
        let may_block = self.has_published || self.blocking.is_blocked();
        let has_changed = self.blocking.update(may_block && self.transport.is_paused(), Instant::now);
        if has_changed {
            self.announce_blocking();
        }
        if let Some(deadline) = self.blocking.deadline() {
            self.transport.wake_at(deadline);
        }
        let may_settle = self.unwritten.front().is_some_and(|one| one.is_written_to(&self.transport));
        if has_changed || may_settle { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn on_tick(&mut self) -> Result<(), Stop> {
        self.silent_ticks =
            if self.transport.was_paused_since_tick() { 0 } else { self.silent_ticks.saturating_add(1) };
        let heartbeat = Duration::from_secs(self.terms.tuning.heartbeat.into());
        if !heartbeat.is_zero() {
            let interval = tick_interval(&self.terms);
            if interval * self.silent_ticks > 2 * heartbeat + interval {
                return Err(Stop::Silently("the client has missed two heartbeats"));
            }
            self.transport.encode(codec::put_heartbeat);
        }
        // Heartbeats decide whether the peer is there. An error means that the asker has stopped waiting.
        self.links.outbox().take_probes().into_iter().for_each(|probe| _ = probe.send(()));
        self.close_idle_producers();
        self.close_idle_getters();
        self.enforce_consumer_timeouts();
        self.channels.keys().for_each(|number| self.list_channel(*number));
        self.links.shrink();
        self.memory.tick();
        Ok(())
    }
}

impl Connection {
    fn new(shared: Arc<Shared>, mut terms: Terms, mut transport: Transport<Frames>) -> Box<Connection> {
        transport.mark_established();
        transport.close_on_revocation(&terms.principal.validity);
        transport.close_at_expiry(terms.principal.expires_at_ms);
        transport.set_tick(tick_interval(&terms));
        transport.set_tenant(terms.vhost.namespace.tenant());
        let (broker, principal) = (shared.gateway.broker(), &terms.principal);
        let peer = principal.peer(format!("AMQP {}", terms.product).trim_end());
        let client = Client {
            namespace: terms.vhost.namespace.clone(),
            role: principal.role.clone(),
            user: format!("{:.255}", terms.user),
            product: terms.product.trim_end().to_owned(),
            label: std::mem::take(&mut terms.label),
            peer: transport.remote(),
            local: transport.local_address(),
            tuning: terms.tuning.clone(),
            connected_ms: now_ms(),
        };
        Box::new(Connection {
            listed: Listed::new(&shared, client, transport.outbox()),
            links: Links::new(
                &shared.gateway,
                broker.session(principal.caller.clone()),
                peer,
                transport.outbox().clone(),
            ),
            holder: Holder { broker: broker.config().broker_id.clone(), connection: random::value() },
            memory: Memory::new(broker, terms.vhost.namespace.tenant()),
            exchange_rights: ExchangeRights::new(&terms.vhost),
            shared,
            terms,
            channels: FxHashMap::default(),
            closing: Vec::new(),
            last_closed: None,
            failed: VecDeque::new(),
            method: (0, 0),
            slow_methods: Vec::new(),
            pending_stop: None,
            is_closing: false,
            producers: HashMap::default(),
            dead_letter_producers: HashMap::default(),
            exchange_producers: HashMap::default(),
            exchange_grants: HashMap::default(),
            confirming: Vec::new(),
            fanouts: VecDeque::new(),
            pacing: Pacing::default(),
            unproven: Vec::new(),
            dying: FxHashMap::default(),
            unchecked: VecDeque::new(),
            commit: None,
            consumers: FxHashMap::default(),
            due: VecDeque::new(),
            unwritten: VecDeque::new(),
            opening: None,
            abandoned: Vec::new(),
            exclusive_queues: Vec::new(),
            seen_deletions: 0,
            next_timeout_ms: u64::MAX,
            next_number: 0,
            unread_bytes: 0,
            has_published: false,
            has_current_routes: false,
            blocking: Blocking::default(),
            throttle: PublishThrottle::default(),
            throttled_until: None,
            silent_ticks: 0,
            intake: Intake::Paused,
            transport,
        })
    }

    /// Handles frames until none is left or back-pressure applies, and returns what may be read then.
    async fn serve_frames(&mut self) -> Result<Intake, Stop> {
        loop {
            let mut is_drained = false;
            while self.has_room() && self.failed.is_empty() && self.pending_stop.is_none() {
                // RabbitMQ tolerates clients that count only the payload against the frame size.
                let Some(frame) = self.transport.next_frame(self.terms.tuning.frame_max as usize + FRAME_OVERHEAD)?
                else {
                    is_drained = true;
                    break;
                };
                self.on_frame(frame).await?;
            }
            self.advance_and_check().await;
            self.unbuffer_stored();
            if let Some(stop) = self.pending_stop.take() {
                return Err(stop);
            }
            // The last input of a client that has gone may still need its auto-delete queues.
            if !self.failed.is_empty() || (!self.abandoned.is_empty() && !self.transport.is_output_lost()) {
                Box::pin(self.close_failed_channels()).await?;
                continue;
            }
            if self.listed.must_close() {
                return Err(Code::ConnectionForced.because("closed through the management API").into());
            }
            match (self.has_room(), is_drained) {
                (true, false) => {}
                (true, true) if self.has_published => return Ok(Intake::Publishes),
                (true, true) => return Ok(Intake::Requests),
                (false, _) => return Ok(Intake::Paused),
            }
        }
    }

    fn has_room(&mut self) -> bool {
        if !self.transport.is_backlogged() {
            self.unread_bytes = 0;
        }
        let pause = self.links.take_throttle();
        if !pause.is_zero() {
            self.throttled_until = Some(Instant::now() + pause);
        }
        self.throttled_until.take_if(|until| *until <= Instant::now());
        self.throttle.set_pending(self.links.unconfirmed(), || self.transport.unanswered_share());
        self.links.unconfirmed_bytes() < MAX_UNCONFIRMED_BYTES
            && !self.throttle.is_stopped()
            && self.fanouts.is_empty()
            && self.unread_bytes < MAX_UNREAD_BYTES
            && self.throttled_until.is_none()
            && !self.is_behind_slow_method()
    }

    /// Serves the connection in the middle of a frame, and reads no other. Returns when there may be something to do.
    async fn wait(&mut self, until: Option<Instant>) -> Result<(), Stop> {
        if let Some(stop) = self.pending_stop.take() {
            return Err(stop);
        }
        if let Some(until) = until {
            self.transport.wake_at(until);
        }
        network::wait(self).await
    }

    #[cold]
    fn announce_blocking(&mut self) {
        self.listed.set_blocked(self.blocking.is_blocked());
        let method = if self.blocking.is_blocked() {
            let reason = short("low on memory, or a queue does not take messages");
            connection::AMQPMethod::Blocked(connection::Blocked { reason })
        } else {
            connection::AMQPMethod::Unblocked(connection::Unblocked {})
        };
        if self.terms.takes_blocked {
            self.send(0, AMQPClass::Connection(method));
        }
    }

    /// Keeps confirming and delivering, but reads no frame, until `is_done` holds. Returns false after `limit`.
    async fn serve_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Result<bool, Stop> {
        let deadline = Instant::now() + limit;
        loop {
            self.advance_and_check().await;
            if is_done(self) || Instant::now() >= deadline {
                return Ok(is_done(self));
            }
            self.wait(Some(deadline)).await?;
        }
    }

    /// Like [`Self::serve_until`], for what a topic is sure to answer.
    async fn await_topics(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), Stop> {
        if self.serve_until(METHOD_TIMEOUT, is_done).await? {
            return Ok(());
        }
        Err(Code::InternalError.because("a topic does not answer").into())
    }

    /// Returns when everything that the client has sent so far has taken effect.
    async fn flush(&mut self) -> Result<(), Stop> {
        self.await_topics(Self::is_flushed).await
    }

    fn is_flushed(&self) -> bool {
        self.links.unconfirmed() == 0 && self.fanouts.is_empty()
    }

    /// Like [`Self::advance`], and then settles the messages and passes on the dead letters that need a check.
    async fn advance_and_check(&mut self) {
        self.advance();
        if !self.unproven.is_empty() {
            Box::pin(self.settle_unproven()).await;
            self.advance();
        }
        if !self.unchecked.is_empty() {
            Box::pin(self.check_dead_letters()).await;
        }
    }

    /// Does everything that needs no waiting.
    fn advance(&mut self) {
        if self.transport.is_output_lost() {
            self.cancel_queue_consumers();
        }
        self.settle_written();
        self.finish_slow_methods();
        self.cancel_consumers_of_deleted_queues();
        while let Some(event) = self.links.next_event() {
            match event {
                LinkEvent::Published { token, result, .. } => self.on_published(token, result.err()),
                LinkEvent::Subscribed { consumer, .. } => self.on_subscribed(consumer),
                LinkEvent::Entry { consumer, entry, weight } => self.on_entry(consumer, entry, weight),
                LinkEvent::Acked { consumer, result, .. } => self.on_acked(consumer, result),
                LinkEvent::ConsumerFailed { consumer, error } => self.on_consumer_failed(consumer, error),
            }
        }
        self.store_copies();
        self.send_confirms();
        self.serve_consumers();
        self.charge_deliveries();
        // A method may go on to wait for a sweep, which needs the room.
        self.transport.update_budget();
    }

    async fn on_frame(&mut self, frame: Bytes) -> Result<(), Stop> {
        (self.silent_ticks, self.method) = (0, (0, 0));
        let (number, frame) = codec::decode(frame)?;
        if let Frame::Method(method) = &frame {
            self.method = (method.get_amqp_class_id(), method.get_amqp_method_id());
        }
        let is_receiving = self.channels.get(&number).map(|channel| channel.incoming.is_some());
        let outcome = match (frame, is_receiving) {
            (Frame::Heartbeat, _) => Ok(()),
            (Frame::Method(AMQPClass::Connection(method)), _) if number == 0 => {
                return Box::pin(self.on_connection_method(method)).await;
            }
            (frame, None) => self.on_frame_without_channel(number, &frame).map_err(Stop::from),
            (Frame::Header { body_bytes, properties }, Some(true)) => {
                self.on_header(number, body_bytes, properties).await
            }
            (Frame::Body(bytes), Some(true)) => self.on_body(number, bytes).await,
            (Frame::Method(_), Some(true)) => {
                Err(Code::UnexpectedFrame.because("expected content, got a method").into())
            }
            (Frame::Header { .. } | Frame::Body(_), Some(false)) => {
                Err(Code::UnexpectedFrame.because("expected a method, got content").into())
            }
            (Frame::Method(AMQPClass::Basic(basic::AMQPMethod::Publish(publish))), Some(false)) => {
                self.on_publish(number, publish).map_err(Stop::from)
            }
            (Frame::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack))), Some(false)) => {
                self.on_ack(number, &ack).map_err(Stop::from)
            }
            (Frame::Method(method), Some(false)) => Box::pin(self.on_method(number, method)).await,
        };
        match outcome {
            Err(Stop::Exception(exception)) if exception.code.closes_only_channel() => {
                Box::pin(self.close_channel(number, &exception, self.method)).await
            }
            outcome => outcome,
        }
    }

    async fn on_connection_method(&mut self, method: connection::AMQPMethod) -> Result<(), Stop> {
        match method {
            connection::AMQPMethod::Close(_) => Err(Stop::ByClient),
            connection::AMQPMethod::UpdateSecret(update) => {
                let shared = Arc::clone(&self.shared);
                let user = self.terms.user.clone();
                let password = Some(update.new_secret.as_bytes());
                let credentials = Credentials { user: Some(&user), password, certificate: None };
                let authenticator = shared.settings.authenticator.as_ref();
                let renewing = gateway::authenticate("AMQP", authenticator, credentials, self.transport.remote());
                let renewed = self.while_serving(renewing).await.ok();
                let renewed = renewed.filter(|renewed| renewed.roles() == self.terms.principal.roles());
                let refused = || Code::NotAllowed.because("the new secret is not valid, or is that of another role");
                self.terms.principal = renewed.ok_or_else(refused)?;
                self.transport.close_on_revocation(&self.terms.principal.validity);
                self.transport.close_at_expiry(self.terms.principal.expires_at_ms);
                self.send(
                    0,
                    AMQPClass::Connection(connection::AMQPMethod::UpdateSecretOk(connection::UpdateSecretOk {})),
                );
                Ok(())
            }
            // Clients may say that they are blocked, which needs no answer.
            connection::AMQPMethod::Blocked(_) | connection::AMQPMethod::Unblocked(_) => Ok(()),
            _ => Err(Code::CommandInvalid.because("the connection is already open").into()),
        }
    }

    /// What the client has published or rejected still takes effect, also if it has gone.
    async fn close(&mut self, mut stop: Stop) {
        self.is_closing = true;
        self.abandon_slow_methods();
        let is_stopping = matches!(stop, Stop::Transport(Closed::Stopping));
        let numbers: Vec<u16> = self.channels.keys().copied().collect();
        numbers.iter().for_each(|number| self.cancel_consumers_of(*number));
        if !is_stopping {
            numbers.iter().for_each(|number| self.end_last_attempts(*number));
        }
        // A client that has sent `connection.close` discards deliveries, and a stopping broker may store no further
        // acknowledgement.
        if matches!(stop, Stop::Exception(_) | Stop::Transport(Closed::Revoked)) {
            self.write_last_deliveries().await;
        }
        let drained = async {
            self.advance_and_check().await;
            while !self.is_flushed() {
                self.transport.wait_for_outbox().await;
                self.advance_and_check().await;
            }
        };
        // The client is told nothing about what is still unconfirmed.
        let _ = timeout(if is_stopping { STOP_TIMEOUT } else { METHOD_TIMEOUT }, drained).await;
        if !is_stopping {
            self.await_rejoining(|_| true).await;
        }
        numbers.into_iter().for_each(|number| self.release_channel(number));
        if !is_stopping {
            self.delete_exclusive_queues().await;
            self.delete_abandoned_queues().await;
        } else if self.vhost().broker().proof().is_left_behind() {
            self.delete_exclusive_queues_later();
            stop = Code::ConnectionForced.because("the broker is cut off from its cluster").into();
        } else if !self.vhost().broker().is_closing_clients() {
            // The client is about to declare them on another broker. What is left here is deleted by the other brokers,
            // or when this one starts again.
            let _ = timeout(STOP_DELETION_TIMEOUT, self.delete_exclusive_queues()).await;
        }
        self.listed.remove();
        if self.unwritten.is_empty() || matches!(stop, Stop::ByClient | Stop::Transport(Closed::NotReading)) {
            say_goodbye(&mut self.transport, stop, self.method).await;
        } else {
            // These messages are back in their queues, so writing the rest of the output would deliver them twice.
            info!(reason = ?stop, requeued = self.unwritten.len(), "connection closed in the middle of its deliveries");
        }
    }

    /// Gives the client a moment to read the deliveries without acknowledgement, which precede the reason for the close.
    async fn write_last_deliveries(&mut self) {
        let writing = poll_fn(|cx| match (self.transport.poll_write(cx), self.unwritten.back()) {
            (Ok(()), Some(last)) if !last.is_written_to(&self.transport) => Poll::Pending,
            _ => Poll::Ready(()),
        });
        // What is not written by then is requeued.
        let _ = timeout(CLOSE_TIMEOUT, writing).await;
    }

    /// Waits until the consumers of some channels are in their subscriptions.
    async fn await_rejoining(&mut self, is_closing: impl Fn(u16) -> bool) {
        let rejoined = async {
            while self.consumers.iter().any(|(id, one)| is_closing(one.channel) && self.links.is_opening(*id)) {
                self.wait_without_reading().await;
                self.advance();
            }
        };
        // Otherwise their last messages are delivered again.
        let _ = timeout(REJOIN_TIMEOUT, rejoined).await;
    }

    async fn delete_exclusive_queues(&mut self) {
        for queue in std::mem::take(&mut self.exclusive_queues) {
            delete_exclusive_queue(self.vhost(), &queue).await;
        }
    }

    /// The other brokers delete them only if this one stays away for long.
    fn delete_exclusive_queues_later(&mut self) {
        let (vhost, queues) = (self.vhost().clone(), std::mem::take(&mut self.exclusive_queues));
        if queues.is_empty() {
            return;
        }
        runtime::spawn(TaskKind::Job("deleting exclusive AMQP queues"), async move {
            let mut job = runtime::BackgroundJob::new("delete an exclusive AMQP queue").about(&vhost.namespace);
            for queue in queues {
                vhost.until_current().await;
                job.retry(|| vhost.delete_queue(&queue)).await;
            }
        });
    }

    fn vhost(&self) -> &Arc<VirtualHost> {
        &self.terms.vhost
    }

    fn new_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn send(&mut self, channel: u16, method: AMQPClass) {
        let before = self.transport.output_len();
        self.transport.encode(|out| codec::put_method(out, channel, &method));
        self.unread_bytes += self.transport.output_len() - before;
    }

    fn send_basic(&mut self, channel: u16, method: basic::AMQPMethod) {
        self.send(channel, AMQPClass::Basic(method));
    }

    fn send_content(&mut self, channel: u16, method: basic::AMQPMethod, properties: &[u8], mut body: Bytes) {
        self.transport.encode(|out| {
            codec::put_method(out, channel, &AMQPClass::Basic(method));
            codec::put_header(out, channel, body.len(), properties);
        });
        while !body.is_empty() {
            let part = body.split_to(body.len().min(self.terms.tuning.frame_max as usize - FRAME_OVERHEAD));
            self.transport.encode(|out| codec::put_body_head(out, channel, part.len()));
            self.transport.payload(part);
            self.transport.encode(|out| out.put_u8(FRAME_END));
        }
    }
}

async fn delete_exclusive_queue(vhost: &Arc<VirtualHost>, queue: &Queue) {
    if let Err(error) = vhost.delete_queue(queue).await {
        info!(topic = %queue.topic, %error, "cannot delete an exclusive queue");
    }
}

fn tick_interval(terms: &Terms) -> Duration {
    let half_heartbeat = Duration::from_secs(terms.tuning.heartbeat.into()) / 2;
    if half_heartbeat.is_zero() { LONGEST_TICK } else { half_heartbeat.min(LONGEST_TICK) }
}

impl From<Exception> for Stop {
    fn from(exception: Exception) -> Stop {
        Stop::Exception(exception)
    }
}

impl From<BrokerError> for Stop {
    fn from(error: BrokerError) -> Stop {
        Stop::Exception(error.into())
    }
}

impl From<Closed> for Stop {
    fn from(closed: Closed) -> Stop {
        match closed {
            Closed::Expired => Code::ConnectionForced.because(closed.to_string()).into(),
            Closed::LoginTimeout => Stop::Silently("the client has not opened the connection in time"),
            _ => Stop::Transport(closed),
        }
    }
}

impl From<FrameTooLarge> for Stop {
    fn from(error: FrameTooLarge) -> Stop {
        Code::FrameError.because(error.to_string()).into()
    }
}
