//! One connection: it reads and authenticates requests, runs them side by side, and writes each response when it is
//! ready. Handlers are first polled in the order of their requests.

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::{CoarseCharge, NO_TENANT, Purpose};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use gateway::Principal;
use network::{
    Closed, FrameTooLarge, Handler, Intake, Io, LONG_MESSAGE, Lease, OUTPUT_HIGH_WATERMARK, Opening, SizePrefixed,
    Transport,
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, debug, info, info_span, warn};

use crate::client::{Client, Origin, Pushed, Pusher};
use crate::listener::RocketMqPort;
use crate::login::{self, Login};
use crate::refusal::Refusal;
use crate::wire::{Command, MAX_FRAME_BYTES, Malformed, code};
use crate::{grpc, names, sending};

/// The interval of the checks for idleness. A client's first frame must not be incomplete at two of them.
const TICK: Duration = Duration::from_secs(4);

/// The limit for the unanswered requests of a connection, each of which counts [`REQUEST_OVERHEAD_BYTES`] more.
const MAX_RUNNING_BYTES: usize = 32 << 20;
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;

/// What the requests of a connection may always take, and the unit in which more is charged.
const MEMORY_STEP_BYTES: usize = 256 << 10;

/// The longest time for which a rate limit leaves a send in its socket. The client's heartbeats wait behind it.
const MAX_UNREAD: Duration = Duration::from_secs(30);

/// How long a close waits for the peer to read the last responses and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the requests that have started go on when their client has left, and when the broker stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of one connection, owned by the task that serves it.
pub(crate) struct Connection {
    port: Arc<RocketMqPort>,
    /// Set by the first request.
    client: Option<(Rc<Client>, Login)>,
    /// The check of credentials that the further requests wait for.
    authenticating: Option<LocalBoxFuture<'static, Authenticated>>,
    running: FuturesUnordered<LocalBoxFuture<'static, Finished>>,
    running_bytes: usize,
    /// The overhead of the running requests, most of which are pulls that wait. Their bodies are in the publish buffer.
    /// A connection has no tenant, because each request names its namespace.
    memory: CoarseCharge,
    /// The tasks that read from other brokers. They pause together with the handlers while the client does not read.
    relays: FuturesUnordered<LocalBoxFuture<'static, ()>>,
    pusher: Pusher,
    pushed: Pushed,
    /// Whether the last request was a send, so that reading depends on the memory budget.
    is_sending: bool,
    /// Whether the large frame that is being read has the access key of an account.
    is_large_frame_admitted: bool,
    had_partial_frame: bool,
    last_request: Instant,
    transport: Transport,
}

/// A request whose handler has ended.
struct Finished {
    /// What it has counted for in `running_bytes`.
    bytes: usize,
    /// `None` if the request was one-way.
    response: Option<Command>,
}

/// What has arrived of a request.
enum Received {
    Whole(Command),
    Header(Command),
}

/// The outcome of a check of credentials.
struct Authenticated {
    received: Received,
    /// `None` if they are wrong.
    login: Option<Login>,
    /// The memory of the request's body.
    memory: Lease,
}

/// Why a connection is closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error(transparent)]
    Transport(#[from] Closed),
    #[error(transparent)]
    TooLarge(#[from] FrameTooLarge),
    #[error("a frame is malformed: {0}")]
    Malformed(#[from] Malformed),
    #[error("the first frame has not arrived in time")]
    Stalled,
    #[error("the client uses RocketMQ's gRPC protocol, which is not supported")]
    Grpc,
    #[error("authentication failed")]
    Unauthenticated,
    #[error("it has been idle for serverChannelMaxIdleTimeSeconds")]
    Idle,
}

impl Received {
    fn request(&self) -> &Command {
        let (Received::Whole(request) | Received::Header(request)) = self;
        request
    }
}

impl Handler for Connection {
    type Framing = SizePrefixed;
    type Stop = CloseReason;

    fn transport(&mut self) -> &mut Transport {
        &mut self.transport
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        loop {
            let was_full = self.start_requests(cx)?;
            while !self.is_output_full() && self.poll_response(cx).is_ready() {}
            while !self.is_output_full()
                && let Poll::Ready(frame) = self.pushed.poll_next(cx)
            {
                self.write_payload(frame);
            }
            self.transport.update_budget();
            if !was_full || !self.has_room() {
                return Poll::Pending;
            }
        }
    }

    fn intake(&mut self, cx: &mut Context<'_>) -> Intake {
        if self.authenticating.is_some() {
            return Intake::Nothing;
        }
        let is_checking = self.transport.is_in_long_frame() && self.poll_frame_checks(cx).is_pending();
        let has_room = self.has_room();
        match self.is_sending {
            _ if !has_room || is_checking => Intake::Paused,
            true => Intake::Publishes,
            false => Intake::Requests,
        }
    }

    fn poll_after_io(&mut self, _: Io, _: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        if let Some((client, _)) = self.client.as_ref().filter(|_| self.transport.is_output_lost()) {
            client.begin_closing();
        }
        Poll::Pending
    }

    fn on_tick(&mut self) -> Result<(), CloseReason> {
        let now = Instant::now();
        match &self.client {
            Some((client, _)) => client.tick(now),
            // The peer has done its part, and the authenticator has its own timeouts.
            None if self.authenticating.is_some() => return Ok(()),
            None if self.had_partial_frame => return Err(CloseReason::Stalled),
            None => self.had_partial_frame = !self.transport.input().is_empty(),
        }
        if now - self.last_request >= self.port.shared.settings.max_idle {
            return Err(CloseReason::Idle);
        }
        Ok(())
    }
}

impl Connection {
    pub(crate) fn new(port: Arc<RocketMqPort>, mut transport: Transport) -> Connection {
        transport.set_tick(TICK);
        let (pusher, pushed) = Pusher::new();
        Connection {
            memory: CoarseCharge::new(
                &port.shared.broker.memory().account(NO_TENANT, Purpose::Connections),
                MEMORY_STEP_BYTES,
            ),
            port,
            client: None,
            authenticating: None,
            running: FuturesUnordered::new(),
            running_bytes: 0,
            relays: FuturesUnordered::new(),
            pusher,
            pushed,
            is_sending: false,
            is_large_frame_admitted: false,
            had_partial_frame: false,
            last_request: Instant::now(),
            transport,
        }
    }

    /// Serves a client that another broker has authenticated.
    pub(crate) async fn run_relayed(port: Arc<RocketMqPort>, opening: Opening<SizePrefixed>) {
        let hello = Command::decode(&opening.request).unwrap_or_default();
        let (Ok(address), Ok(host)) = (hello.number("address"), hello.number("host")) else {
            return opening.refuse("the relayed client is malformed".to_owned()).await;
        };
        let user = hello.fields.get("userPath").map(str::to_owned).zip(hello.number("userIncarnation").ok());
        let principal = Principal::new(hello.fields.get("role").map(Into::into), None, address);
        let login = Login::vouched(principal.with_user(user));
        let mut connection = Box::new(Connection::new(port, opening.accept().await));
        connection.admit(login, &hello, Some(host));
        connection.run().await;
    }

    pub(crate) async fn run(mut self: Box<Self>) {
        let span = info_span!("rocketmq", cnx = %self.transport.remote());
        let served = async {
            let reason = network::drive_in_place(&mut *self).await;
            self.close(reason).await;
        };
        served.instrument(span).await;
    }

    async fn close(&mut self, reason: CloseReason) {
        self.authenticating = None;
        if matches!(reason, CloseReason::Grpc) {
            // The reason is the same if the client leaves first.
            let _ = timeout(2 * TICK, self.refuse_grpc()).await;
        }
        match &reason {
            CloseReason::Transport(Closed::Expired) => info!(%reason, "connection closed"),
            CloseReason::Transport(Closed::NotReading | Closed::NotSending) => warn!(%reason, "connection closed"),
            CloseReason::Transport(_) | CloseReason::Unauthenticated | CloseReason::Idle => {
                debug!(%reason, "connection closed");
            }
            _ => info!(%reason, "connection closed"),
        }
        // A client sends its last offsets one-way, right before it disconnects.
        if let Some((client, _)) = &self.client {
            client.begin_closing();
            let within = if self.transport.is_stopping() { STOP_TIMEOUT } else { DRAIN_TIMEOUT };
            // Clients repeat what has not been answered.
            network::drain(self, within, Self::poll_finished).await;
        }
        if !matches!(reason, CloseReason::Transport(ref closed) if !matches!(closed, Closed::Stopping | Closed::Expired))
        {
            self.transport.close_gracefully(CLOSE_TIMEOUT).await;
        }
    }

    fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.poll_response(cx).is_ready() {}
        if self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    async fn refuse_grpc(&mut self) -> Result<(), Closed> {
        let mut refuser = grpc::Refuser::default();
        while !self.transport.is_backlogged() {
            let (input, mut answer) = (self.transport.input().split(), Vec::new());
            refuser.receive(&input, &mut answer);
            self.transport.payload(answer.into());
            self.transport.io(Intake::Requests).await?;
        }
        Ok(())
    }

    /// Starts the requests that may start now. Returns whether back-pressure has ended that.
    fn start_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        loop {
            if let Some(authenticating) = &mut self.authenticating {
                let Poll::Ready(authenticated) = authenticating.poll_unpin(cx) else { return Ok(false) };
                self.authenticating = None;
                self.on_authenticated(authenticated)?;
            }
            if !self.has_room() {
                return Ok(true);
            }
            match self.next_request()? {
                Some(Received::Whole(request)) if self.is_covered(&request) => self.start(request),
                Some(received) => self.authenticate(received),
                None => return Ok(false),
            }
        }
    }

    fn is_output_full(&self) -> bool {
        self.transport.output_len() > OUTPUT_HIGH_WATERMARK
    }

    /// A connection that has no room has running requests or output, and the end of either wakes it.
    fn has_room(&mut self) -> bool {
        let has_memory = self.memory.update(self.running.len() * REQUEST_OVERHEAD_BYTES);
        has_memory && self.running_bytes < MAX_RUNNING_BYTES && !self.is_output_full()
    }

    fn is_covered(&self, request: &Command) -> bool {
        self.client.as_ref().is_some_and(|(_, login)| login.covers(request, &self.port.shared.settings))
    }

    fn next_request(&mut self) -> Result<Option<Received>, CloseReason> {
        if self.client.is_none() && grpc::is_http2(self.transport.input()) {
            return Err(CloseReason::Grpc);
        }
        if let Some(frame) = self.transport.next_frame(MAX_FRAME_BYTES)? {
            self.is_large_frame_admitted = false;
            let mut request = Command::decode(&frame)?;
            if request.body.is_empty() {
                // A pull that waits must not keep the read buffer alive.
                request.body = Bytes::new();
            }
            return Ok(Some(Received::Whole(request)));
        }
        // Large frames use the memory that is reserved for messages, so a stranger's must show credentials first.
        // The checks of a long frame need the client too.
        let is_large = self.transport.front_frame_len().is_some_and(|bytes| bytes > LONG_MESSAGE);
        if self.client.is_none()
            && is_large
            && !self.is_large_frame_admitted
            && let Some((request, _)) = Command::decode_header(self.transport.input())?
        {
            self.is_large_frame_admitted = login::needs_body(&request, &self.port.shared.settings);
            return Ok((!self.is_large_frame_admitted).then_some(Received::Header(request)));
        }
        Ok(None)
    }

    /// Ready when the rest of a long frame may be read.
    fn poll_frame_checks(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((client, _)) = &self.client else { return Poll::Ready(()) };
        let queue_of = |start: &[u8]| {
            let (request, _) = Command::decode_header(start).ok()??;
            let name = sending::topic_of(&request).filter(|_| sending::is_send(request.code))?;
            Some((names::to_pulsar(name, &client.namespace).ok()?, sending::queue_of(&request)))
        };
        let publisher = client.publisher.borrow();
        ready!(self.transport.poll_frame_tenant(cx, |start| Some(publisher.links.if_permitted(queue_of(start)?.0))));
        if client.origin.account.borrow().tenant() == NO_TENANT {
            *client.origin.account.borrow_mut() = self.transport.account().clone();
        }
        self.transport.poll_frame_topic(cx, |start| {
            // A consumer's offset behind the frame may be what frees the topic. A relay has its producers elsewhere.
            if !client.group_queues.is_empty() || !client.relays.owners().is_empty() {
                return None;
            }
            // The broker that relays the frame holds it too, and only a refusal lets it give way there.
            if client.origin.is_relayed && sending::is_retried(client, &Command::decode_header(start).ok()??.0) {
                return None;
            }
            let (topic, queue) = queue_of(start)?;
            let wait = publisher.links.remaining_wait(topic.tenant());
            let admitted = publisher.links.until_admitted(topic, queue);
            if wait.is_zero() {
                return admitted;
            }
            Some(sleep(wait.min(MAX_UNREAD)).then(|()| OptionFuture::from(admitted)).map(drop).boxed())
        })
    }

    /// Charges a connection's first send to the tenant that it names, before its topic is looked up. With
    /// authorization, that would let a client use up the share of a tenant to which it has no access.
    #[cold]
    fn guess_tenant(&mut self, request: &Command) {
        let name = sending::topic_of(request).filter(|_| sending::is_send(request.code));
        let topic = name.and_then(|name| names::to_pulsar(name, &self.port.shared.settings.namespace).ok());
        if let (Some(topic), Some((client, _))) = (topic, &self.client)
            && !client.shared.broker.is_authorization_enabled()
        {
            client.sends_to(topic.tenant());
            self.transport.set_account(&client.origin.account.borrow());
        }
    }

    /// Starts to check the credentials of a request. The earlier requests are answered meanwhile.
    #[cold]
    fn authenticate(&mut self, received: Received) {
        let shared = Arc::clone(&self.port.shared);
        let address = self.transport.remote();
        let certificate = self.transport.certificate().map(<[u8]>::to_vec);
        let memory = self.transport.account().lease(received.request().body.len());
        self.authenticating = Some(Box::pin(async move {
            let login = Login::of(received.request(), &shared.settings, certificate.as_deref(), address).await.ok();
            if let Some(login) = &login {
                shared.broker.roles().until_home_is_known(login.principal.roles()).await;
            }
            Authenticated { received, login, memory }
        }));
    }

    fn on_authenticated(
        &mut self,
        Authenticated { received, login, memory }: Authenticated,
    ) -> Result<(), CloseReason> {
        self.log_in(login, received.request())?;
        if let Received::Whole(request) = received {
            self.start(request);
        }
        self.transport.release_lease(memory);
        Ok(())
    }

    /// Makes the sender of a request the connection's client, or renews that client's credentials.
    fn log_in(&mut self, login: Option<Login>, request: &Command) -> Result<(), CloseReason> {
        if let Some(login) = &login {
            self.transport.close_on_revocation(&login.principal.validity);
            self.transport.close_at_expiry(login.principal.expires_at_ms);
        }
        let why = match (login, &mut self.client) {
            (Some(login), None) => {
                self.admit(login, request, None);
                return Ok(());
            }
            (Some(login), Some((_, current))) if login.principal.roles() == current.principal.roles() => {
                *current = login;
                return Ok(());
            }
            (Some(_), Some(_)) => "the role of a connection cannot change: connect again",
            (None, _) => "authentication failed",
        };
        if !request.is_one_way {
            let response = Command::from(Refusal::new(code::NO_PERMISSION, why));
            self.write(Command { format: request.format, opaque: request.opaque, is_response: true, ..response });
        }
        Err(CloseReason::Unauthenticated)
    }

    /// `relayed_host` is the address at which a relayed client has reached its broker.
    fn admit(&mut self, login: Login, first: &Command, relayed_host: Option<SocketAddr>) {
        let unspecified = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        let origin = Origin {
            port: Arc::clone(&self.port),
            host: relayed_host.or(self.transport.local_address()).unwrap_or(unspecified),
            is_relayed: relayed_host.is_some(),
            network: self.transport.network().clone(),
            account: self.transport.account().clone().into(),
            outbox: Arc::clone(self.transport.outbox()),
            pusher: self.pusher.clone(),
        };
        self.client = Some((Rc::new(Client::new(origin, &login.principal, first)), login));
        self.transport.mark_established();
    }

    fn start(&mut self, mut request: Command) {
        self.last_request = Instant::now();
        if sending::is_send(request.code) && !self.transport.has_tenant() {
            self.guess_tenant(&request);
        }
        // All requests of the server are one-way, so a response answers nothing.
        let Some((client, _)) = self.client.as_ref().filter(|_| !request.is_response) else { return };
        let request_bytes = request.fields.len_bytes() + request.remark.len() + request.body.len();
        let memory = (!request.body.is_empty()).then(|| self.transport.charge_memory(request_bytes));
        let (client, bytes) = (Rc::clone(client), request_bytes + REQUEST_OVERHEAD_BYTES);
        self.is_sending = sending::is_send(request.code);
        self.running_bytes += bytes;
        self.running.push(Box::pin(async move {
            let response = client.serve(&mut request).await.unwrap_or_else(|refusal| {
                debug!(request = request.code, code = refusal.code, reason = refusal.remark, "request refused");
                refusal.into()
            });
            let Command { format, opaque, is_one_way, .. } = request;
            let response = (!is_one_way).then_some(Command { format, opaque, is_response: true, ..response });
            drop(memory);
            Finished { bytes, response }
        }));
    }

    /// Runs the handlers until one has finished, and writes its response.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((client, _)) = &self.client else { return Poll::Pending };
        client.publisher.borrow_mut().collect_receipts();
        let finished = self.running.poll_next_unpin(cx);
        self.transport.set_account(&client.origin.account.borrow());
        if let Poll::Ready(Some(Finished { bytes, response })) = finished {
            self.running_bytes -= bytes;
            response.into_iter().for_each(|response| self.write(response));
            return Poll::Ready(());
        }
        self.relays.extend(client.relays.take_readers());
        while let Poll::Ready(Some(())) = self.relays.poll_next_unpin(cx) {}
        Poll::Pending
    }

    fn write(&mut self, response: Command) {
        self.transport.encode(|out| response.encode_header(out));
        self.write_payload(response.body);
    }

    /// Counts the bytes against the broker's memory for unwritten messages.
    fn write_payload(&mut self, payload: Bytes) {
        let bytes = payload.len();
        if bytes > 0 {
            self.transport.outbox().charge(bytes);
            self.transport.payload(payload);
            self.transport.release_when_written(bytes);
        }
    }
}
