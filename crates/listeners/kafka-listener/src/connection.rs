//! One client connection: it reads requests, starts them in order, and writes their responses in order.
//!
//! As in Kafka, a request starts when all earlier ones have been answered. The exception is a run of requests of a
//! pipelined API such as Produce, which start at once so that they can share a group commit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use authorization::Caller;
use broker::api::{Charge, Outbox, PublishMemory, Purpose};
use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::messages::ApiKey;
use network::{
    Closed, FrameTooLarge, Framing, Handler, Intake, Lease, Network, OUTPUT_HIGH_WATERMARK, PublishAccount,
    SMALL_FRAME, SizePrefixed, Transport,
};
use tokio::time::{Instant, Sleep, sleep_until};
use tracing::{debug, info, info_span, warn};

use crate::listener::KafkaPort;
use crate::records::{OversizedRequest, permitted_topic};
use crate::sasl::{self, Admission};
use crate::{Api, Areas, Body, Call, Client, ConnectionAreas, Cx, Reply, Shared, discovery, wire};

/// Kafka's default for `socket.request.max.bytes`. The memory limit may allow less.
pub(crate) const MAX_REQUEST_BYTES: usize = 100 << 20;

/// The length of the size field before a frame.
const SIZE_FIELD: usize = 4;

/// The longest interval of the checks for idleness.
const TICK: Duration = Duration::from_secs(30);

/// The time that a client has to authenticate.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a close waits for the peer to read the last responses and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a closing connection waits for the outcome of the pipelined requests that have started.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Frames that begin with their size. A consumer that has caught up sends a tiny Fetch for each batch that it gets.
pub(crate) struct KafkaFraming;

/// The part of a connection that handlers use.
pub(crate) struct ConnectionState {
    pub(crate) shared: Arc<Shared>,
    pub(crate) client: Arc<Client>,
    pub(crate) areas: ConnectionAreas,
    pub(crate) outbox: Arc<Outbox>,
    /// Set while no request may start because the client exceeds a rate limit.
    throttle: Option<Pin<Box<Sleep>>>,
    shard_votes: ShardVotes,
    network: Network,
    /// The account of the tenant of the latest batch. The connection charges all its unanswered requests to it.
    account: Option<PublishAccount>,
}

/// The shard that leads among those that a connection has worked with, by the Boyer-Moore majority vote.
#[derive(Default)]
struct ShardVotes {
    shard: usize,
    lead: u32,
    total: u32,
}

/// The state of one connection, owned by the task that serves it.
pub(crate) struct Connection {
    state: ConnectionState,
    /// The requests that have started and are not answered yet, oldest first.
    started: VecDeque<Started>,
    /// A frame, without its size field, that waits for the requests before it.
    waiting: Option<Bytes>,
    /// The memory of that frame, if it is large. It then waits only until Produce requests are stored or refused.
    waiting_memory: Option<Lease>,
    /// The request that is being skipped.
    oversized: Option<Box<OversizedRequest>>,
    /// Whether the last request was a Produce, so that reading depends on the memory budget.
    is_producing: bool,
    is_established: bool,
    last_active: Instant,
    transport: Transport<KafkaFraming>,
}

/// A request whose handler has been called.
struct Started {
    key: ApiKey,
    header: ResponseHeader,
    reply: Reply,
    since: Instant,
    _memory: Memory,
}

/// How the bytes of an unanswered request are accounted for.
///
/// Clients decide how long a Fetch or a JoinGroup stays unanswered, so such requests must not be able to use up the
/// budget that all producers share. A connection has only one at a time, and the large ones get a part of the budget.
#[derive(Default)]
struct Memory {
    _publish_buffer: Option<PublishMemory>,
    _large_requests: Option<Charge>,
}

/// What precedes the body of a response, after its size.
#[derive(Clone, Copy)]
enum ResponseHeader {
    /// The tokens that follow a SaslHandshake of version 0 have no header.
    Absent,
    Plain {
        correlation_id: i32,
    },
    Flexible {
        correlation_id: i32,
    },
}

/// Why a connection is closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error(transparent)]
    Transport(#[from] Closed),
    #[error("a request has {} bytes, and the limit is {}", .0.bytes, .0.max_bytes)]
    TooLarge(FrameTooLarge),
    #[error("version {version} of the API with key {key} is not supported")]
    Unsupported { key: i16, version: i16 },
    #[error("{0}")]
    Other(&'static str),
}

impl Framing for KafkaFraming {
    const TINY_BLOCK: usize = 512;

    fn frame_len(received: &[u8]) -> Option<usize> {
        SizePrefixed::frame_len(received)
    }
}

impl ConnectionState {
    pub(crate) fn cx(&self, call: &Call) -> Cx {
        Cx {
            shared: Arc::clone(&self.shared),
            client: Arc::clone(&self.client),
            version: call.version,
            client_id: call.client_id.clone(),
        }
    }

    /// Starts no further request for this long.
    pub(crate) fn throttle(&mut self, time: Duration) {
        let until = Instant::now() + time;
        if self.throttle.as_ref().is_none_or(|throttle| throttle.deadline() < until) {
            self.throttle = Some(Box::pin(sleep_until(until)));
        }
    }

    /// Ends the pause if its time has come, and otherwise has the task woken then.
    fn poll_throttle(&mut self, cx: &mut Context<'_>) {
        if self.throttle.as_mut().is_some_and(|throttle| throttle.as_mut().poll(cx).is_ready()) {
            self.throttle = None;
        }
    }

    /// Names the tenant for which the connection's requests wait from now on.
    #[inline]
    pub(crate) fn produces_to(&mut self, tenant: &str) {
        if self.account.as_ref().is_none_or(|account| account.tenant() != tenant) {
            self.account = Some(self.network.account(tenant));
        }
    }

    /// Records work on a topic of this shard. The connection moves to the shard that has most of its work.
    #[inline]
    pub(crate) fn worked_on_shard(&mut self, shard: usize) {
        let votes = &mut self.shard_votes;
        if votes.lead == 0 {
            votes.shard = shard;
        }
        votes.lead = if votes.shard == shard { votes.lead.saturating_add(1) } else { votes.lead - 1 };
        votes.total = votes.total.saturating_add(1);
    }
}

impl ShardVotes {
    /// Returns the shard that had a clear majority, and starts a new vote.
    fn take(&mut self) -> Option<usize> {
        let ShardVotes { shard, lead, total } = std::mem::take(self);
        (lead > total / 2).then_some(shard)
    }
}

impl Handler for Connection {
    type Framing = KafkaFraming;
    type Stop = CloseReason;

    fn transport(&mut self) -> &mut Transport<KafkaFraming> {
        &mut self.transport
    }

    fn shard_of_topics(&mut self) -> Option<usize> {
        self.state.shard_votes.take()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        self.collect_replies(cx)?;
        while self.start_requests(cx)? {
            self.collect_replies(cx)?;
        }
        if let Some(validity) = self.state.areas.sasl.new_validity.take() {
            self.transport.close_on_revocation(&validity);
        }
        if let Some(account) = &self.state.account {
            self.transport.set_account(account);
        }
        self.transport.update_budget();
        Poll::Pending
    }

    fn intake(&mut self, cx: &mut Context<'_>) -> Intake {
        let is_checking = self.transport.is_in_long_frame()
            && sasl::is_admitted(&self.state)
            && self.transport.poll_frame_tenant(cx, |start| permitted_topic(&self.state, start)).is_pending();
        match self.is_producing {
            _ if is_checking || self.waiting.is_some() || !self.has_room() || self.defers_large_frame() => {
                Intake::Paused
            }
            true => Intake::Publishes,
            false => Intake::Requests,
        }
    }

    fn on_tick(&mut self) -> Result<(), CloseReason> {
        // A client that is not read is not idle.
        if self.state.throttle.is_some() {
            self.last_active = Instant::now();
        }
        if self.started.is_empty() {
            self.started.shrink_to_fit();
            if self.state.shared.settings.max_idle.is_some_and(|max_idle| self.last_active.elapsed() >= max_idle) {
                return Err(CloseReason::Other("it has been idle for connectionMaxIdleMs"));
            }
        }
        Ok(())
    }
}

impl Connection {
    pub(crate) fn new(port: &KafkaPort, mut transport: Transport<KafkaFraming>) -> Connection {
        let shared = Arc::clone(&port.shared);
        let address = transport.remote();
        transport.set_tick(tick_interval(&shared));
        transport.limit_login(shared.settings.authenticator.is_some().then_some(LOGIN_TIMEOUT));
        let caller = Caller::new(None, None, Some(address));
        let client = Arc::new(Client::new(&shared, caller, address, port.entrance(&transport), None));
        let mut areas = ConnectionAreas::default();
        areas.sasl.certificate = transport.certificate().filter(|_| port.accepts_certificates).map(<[u8]>::to_vec);
        Connection {
            state: ConnectionState {
                shared,
                client,
                areas,
                outbox: Arc::clone(transport.outbox()),
                throttle: None,
                shard_votes: ShardVotes::default(),
                network: transport.network().clone(),
                account: None,
            },
            started: VecDeque::new(),
            waiting: None,
            waiting_memory: None,
            oversized: None,
            is_producing: false,
            is_established: false,
            last_active: Instant::now(),
            transport,
        }
    }

    /// Serves the connection until it closes.
    pub(crate) fn run(self: Box<Self>) -> impl Future<Output = ()> {
        let span = info_span!("kafka", cnx = %self.transport.remote());
        network::run(self, span, Self::close)
    }

    async fn close(&mut self, reason: CloseReason) {
        match &reason {
            CloseReason::Transport(Closed::NotReading | Closed::NotSending) => warn!(%reason, "connection closed"),
            CloseReason::TooLarge(_) if self.is_established => info!(%reason, "connection closed"),
            _ => debug!(%reason, "connection closed"),
        }
        match reason {
            // A producer that waits for no acknowledgement may disconnect right after its last request.
            CloseReason::Transport(Closed::ByPeer | Closed::Lost(_)) => {
                // Its requests may wait for a rate limit for longer than the timeout.
                let deadline = Instant::now() + self.state.shared.settings.request_timeout;
                while !network::drain(self, DRAIN_TIMEOUT, Self::poll_produced).await
                    && (Instant::now() < deadline || self.state.throttle.is_some())
                    && !self.transport.is_stopping()
                {}
            }
            CloseReason::Transport(Closed::Stopping) => {
                network::drain(self, DRAIN_TIMEOUT, Self::poll_produced).await;
                self.transport.close_gracefully(CLOSE_TIMEOUT).await;
            }
            CloseReason::Transport(_) => {}
            CloseReason::TooLarge(_) | CloseReason::Unsupported { .. } | CloseReason::Other(_) => {
                self.transport.close_gracefully(CLOSE_TIMEOUT).await;
            }
        }
    }

    /// Ready when the Produce requests that have started have their outcome. Clients repeat what has not been answered.
    fn poll_produced(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_over = self.collect_replies(cx).is_err()
            || self.started.front().is_none_or(|oldest| oldest.key != ApiKey::Produce);
        self.state.poll_throttle(cx);
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether no back-pressure applies.
    fn has_room(&self) -> bool {
        self.state.throttle.is_none()
            && self.started.len() < self.state.shared.settings.max_queued_requests
            && self.transport.output_len() <= OUTPUT_HIGH_WATERMARK
    }

    /// Starts the requests that may start now, and returns whether there were any.
    fn start_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        self.state.poll_throttle(cx);
        let mut has_started = false;
        while self.has_room() {
            if self.waiting.is_none() {
                self.waiting = self.next_frame()?;
            }
            let Some(frame) = &self.waiting else { break };
            let api = frame.first_chunk().and_then(|key| self.state.shared.offered.api(i16::from_be_bytes(*key)));
            let may_follow = |last: &Started| api.is_some_and(|api| api.is_pipelined && api.key == last.key);
            if !self.started.back().is_none_or(may_follow) {
                break;
            }
            let admission = sasl::admit(&mut self.state, api.map(|api| api.key), cx);
            let Poll::Ready(admission) = admission.map_err(CloseReason::Other)? else { break };
            let Some(frame) = self.waiting.take() else { break };
            let memory = self.memory_for(api, frame.len())?;
            if let Some(lease) = self.waiting_memory.take() {
                self.transport.release_lease(lease);
            }
            let (key, header, reply) = match admission {
                Admission::Token => {
                    (ApiKey::SaslAuthenticate, ResponseHeader::Absent, sasl::serve_token(&mut self.state, frame))
                }
                Admission::Request => match self.start(api, frame) {
                    Ok(started) => started,
                    // The responses to the earlier requests are written first.
                    Err(_) if !self.started.is_empty() => {
                        (ApiKey::ApiVersions, ResponseHeader::Absent, Reply::Close("a request cannot be served"))
                    }
                    Err(reason) => return Err(reason),
                },
            };
            self.state.shared.requests.started(key);
            self.is_producing = key == ApiKey::Produce;
            self.started.push_back(Started { key, header, reply, since: Instant::now(), _memory: memory });
            has_started = true;
        }
        if let Some(bytes) = self.waiting.as_ref().map(Bytes::len).filter(|bytes| *bytes > SMALL_FRAME) {
            self.waiting_memory.get_or_insert_with(|| self.transport.account().lease(bytes));
        }
        Ok(has_started)
    }

    fn next_frame(&mut self) -> Result<Option<Bytes>, CloseReason> {
        if self.oversized.is_some() {
            return self.skip_oversized();
        }
        if self.transport.input().is_empty() {
            return Ok(None);
        }
        // A stranger must not send large frames, because they use the memory that is reserved for messages.
        let max_bytes = if sasl::is_admitted(&self.state) { MAX_REQUEST_BYTES } else { SMALL_FRAME };
        let key = self.transport.input().get(SIZE_FIELD..SIZE_FIELD + size_of::<i16>());
        let next = match key.is_none_or(|key| key == (ApiKey::Produce as i16).to_be_bytes()) {
            true => self.transport.next_huge_frame(max_bytes),
            false => self.transport.next_frame(max_bytes),
        };
        let mut frame = match next {
            Err(FrameTooLarge { bytes, .. }) if bytes <= max_bytes => {
                self.oversized = Some(Box::new(OversizedRequest::new(bytes - SIZE_FIELD)));
                return self.skip_oversized();
            }
            frame => frame.map_err(CloseReason::TooLarge)?,
        };
        frame.iter_mut().for_each(|frame| frame.advance(SIZE_FIELD));
        Ok(frame)
    }

    /// Passes the input to the oversized request, and returns what is left of that when it has ended. Until then the
    /// input begins with a size field of 0, so that the transport acquires no memory for what it takes for a frame.
    #[cold]
    fn skip_oversized(&mut self) -> Result<Option<Bytes>, CloseReason> {
        let (Some(request), input) = (&mut self.oversized, self.transport.input()) else { return Ok(None) };
        let mut rest = &input[SIZE_FIELD..];
        let frame = request.feed(&mut rest).map_err(CloseReason::Other)?;
        input.advance(input.len() - rest.len());
        match frame {
            Some(_) => (self.oversized, self.state.areas.records.is_oversized) = (None, true),
            None => input.put_u32(0),
        }
        Ok(frame)
    }

    /// Returns whether a large frame is left in the socket because the request before it may take long.
    fn defers_large_frame(&self) -> bool {
        self.started.back().is_some_and(|last| last.key != ApiKey::Produce)
            && self.transport.front_frame_len().is_some_and(|bytes| bytes > SMALL_FRAME)
    }

    fn memory_for(&mut self, api: Option<Api>, bytes: usize) -> Result<Memory, CloseReason> {
        let charge = match api {
            Some(Api { key: ApiKey::Produce, .. }) => None,
            _ if bytes <= SMALL_FRAME => return Ok(Memory::default()),
            _ => {
                let account =
                    self.state.shared.large_requests.account(self.state.client.namespace.tenant(), Purpose::Count);
                Some(
                    account
                        .try_charge(bytes)
                        .map_err(|_| CloseReason::Other("too many large requests are unanswered"))?,
                )
            }
        };
        Ok(Memory { _publish_buffer: Some(self.transport.charge_memory(bytes)), _large_requests: charge })
    }

    /// Parses the header of a request and calls its handler.
    fn start(&mut self, api: Option<Api>, mut frame: Bytes) -> Result<(ApiKey, ResponseHeader, Reply), CloseReason> {
        let mut start = frame.get(..8).ok_or(CloseReason::Other("a request is shorter than its header"))?;
        let (key, version, correlation_id) = (start.get_i16(), start.get_i16(), start.get_i32());
        let api = match api {
            Some(api) if api.has_version(version) => api,
            Some(Api { key: key @ ApiKey::ApiVersions, .. }) => {
                let reply = discovery::unsupported_api_versions(&self.state.shared);
                return Ok((key, ResponseHeader::Plain { correlation_id }, reply));
            }
            _ => return Err(CloseReason::Unsupported { key, version }),
        };
        let (client_id, header_bytes) = wire::request_header(&frame, api.key.request_header_version(version))
            .ok_or(CloseReason::Other("the header of a request is malformed"))?;
        frame.advance(header_bytes);
        let call = Call { key: api.key, version, client_id };
        let header = match api.key.response_header_version(version) {
            0 => ResponseHeader::Plain { correlation_id },
            _ => ResponseHeader::Flexible { correlation_id },
        };
        Ok((api.key, header, (api.serve)(&mut self.state, call, frame)))
    }

    /// Moves the responses that are ready, and have no unanswered request before them, to the output.
    fn collect_replies(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        Areas::poll_connection(&mut self.state, cx);
        while let Some(oldest) = self.started.front_mut() {
            let next = match &mut oldest.reply {
                Reply::Later(future) => future.as_mut().poll(cx),
                Reply::Poll(poll) => poll(&mut self.state, cx),
                Reply::Close(why) => return Err(CloseReason::Other(why)),
                Reply::Now(_) | Reply::None => {
                    self.answer_oldest()?;
                    continue;
                }
            };
            match next {
                Poll::Ready(reply) => oldest.reply = reply,
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    fn answer_oldest(&mut self) -> Result<(), CloseReason> {
        let Some(Started { key, header, reply, since, .. }) = self.started.pop_front() else { return Ok(()) };
        self.last_active = Instant::now();
        self.state.shared.requests.answered(key, self.last_active - since);
        if !self.is_established && sasl::is_admitted(&self.state) {
            self.is_established = true;
            self.transport.mark_established();
        }
        match reply {
            Reply::Now(Body::One(body)) => {
                self.write_header(header, body.len())?;
                self.transport.payload(body);
            }
            Reply::Now(Body::Many(parts)) => self.write_parts(header, parts)?,
            Reply::Now(Body::Charged(parts, weight)) => {
                self.write_parts(header, parts)?;
                self.transport.release_when_written(weight);
            }
            Reply::None | Reply::Later(_) | Reply::Poll(_) | Reply::Close(_) => {}
        }
        Ok(())
    }

    fn write_parts(&mut self, header: ResponseHeader, parts: Vec<Bytes>) -> Result<(), CloseReason> {
        self.write_header(header, parts.iter().map(Bytes::len).sum())?;
        parts.into_iter().for_each(|part| self.transport.payload(part));
        Ok(())
    }

    fn write_header(&mut self, header: ResponseHeader, body_bytes: usize) -> Result<(), CloseReason> {
        let (correlation_id, tagged_fields): (_, &[u8]) = match header {
            ResponseHeader::Absent => (None, &[]),
            ResponseHeader::Plain { correlation_id } => (Some(correlation_id), &[]),
            ResponseHeader::Flexible { correlation_id } => (Some(correlation_id), &[0]),
        };
        let size = correlation_id.map_or(0, |id| size_of_val(&id)) + tagged_fields.len() + body_bytes;
        let size = i32::try_from(size).map_err(|_| CloseReason::Other("a response is too large"))?;
        self.transport.encode(|out| {
            out.put_i32(size);
            if let Some(correlation_id) = correlation_id {
                out.put_i32(correlation_id);
            }
            out.put_slice(tagged_fields);
        });
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        for request in &self.started {
            self.state.shared.requests.abandoned(request.key, request.since.elapsed());
        }
    }
}

fn tick_interval(shared: &Shared) -> Duration {
    shared.settings.max_idle.map_or(TICK, |max_idle| (max_idle / 2).clamp(Duration::from_millis(100), TICK))
}
