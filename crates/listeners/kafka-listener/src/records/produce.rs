//! Produce: passes the batches of a connection to their topics in the order of the requests, and collects the answers.
//!
//! Requests are pipelined, so that they share a group commit. While one has to wait before it can be passed on, for
//! example because its topic is loading, the later ones wait behind it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Debt, Outbox, Outgoing, TopicName};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::messages::{self, ApiKey};
use kafka_protocol::protocol::StrBytes;
use runtime::HashMap;
use runtime::clock::since_start;
use rustc_hash::FxHashSet;

use super::appending::{HELD_BY_QUOTA, Part, Preparation, Stage, Target, prepare, prepare_now};
use super::failed_batches::{FailedBatches, behind_failure};
use super::partition::{Failure, PartitionKey, TopicKey};
use super::produce_response;
use super::requests::{ProduceRequest, first_produced};
use crate::context::PRODUCE;
use crate::quotas::Direction;
use crate::{Call, Code, ConnectionState, Refusal, Reply, wire};

/// The first version with record batches.
const FIRST_VERSION: i16 = 3;

/// The longest pause for a rate limit. Clients give a request 30 s, and have up to five in flight. A batch that would
/// have to wait for longer is refused with an error that they retry.
const MAX_THROTTLE: Duration = Duration::from_secs(5);

/// The pause between the attempts of a producer that a backlog quota holds.
const QUOTA_PAUSE: Duration = Duration::from_secs(1);

/// The producers and the unanswered requests of one connection.
pub(super) struct Producing {
    outbox: Arc<Outbox>,
    taken: Vec<Outgoing>,
    by_key: HashMap<PartitionKey, Arc<Target>>,
    /// The unanswered requests, oldest first. The first `submitted` have been passed on.
    requests: VecDeque<Request>,
    submitted: usize,
    /// Prepares the parts of the first request that has not been passed on.
    preparing: Option<BoxFuture<'static, Option<Vec<Part>>>>,
    /// The wait of that request for a debt. If it gives way, its client pauses for the debt.
    paying: Option<BoxFuture<'static, Result<(), BrokerError>>>,
    next_ticket: u64,
    failed: FailedBatches,
    /// The debts above [`MAX_THROTTLE`] that batches with acks=0 have left.
    debts: Vec<Arc<Debt>>,
}

struct Request {
    call: Call,
    transactional_id: Option<StrBytes>,
    timeout: Duration,
    wants_answer: bool,
    first_ticket: u64,
    parts: Vec<Part>,
    /// The parts that the topics have not answered yet.
    unanswered: usize,
    throttle: Duration,
}

pub(super) fn serve(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let is_oversized = std::mem::take(&mut state.areas.records.is_oversized);
    if call.version < FIRST_VERSION {
        return refuse_old_version(call, &body).unwrap_or_else(|close| close);
    }
    let throttle = state.charge_quota(&call.client_id, Direction::Produce, body.len());
    let Some(request) = ProduceRequest::decode(&body, call.version) else {
        return Reply::Close("a Produce request is malformed or exceeds a limit");
    };
    let broker = &state.shared.broker;
    let producing = state.areas.records.producing.get_or_insert_with(|| Box::new(Producing::new(broker.new_outbox())));
    producing.push(call, request, state.shared.settings.request_timeout, throttle);
    if let Some(request) = producing.requests.back_mut().filter(|_| is_oversized) {
        let limit = state.shared.largest_produce_bytes();
        let message = format!("a request can have at most {limit} bytes: raise the broker's --memory-limit for more");
        let failure = Failure::new(Code::MessageTooLarge, message);
        request.parts.iter_mut().for_each(|part| part.stage = Stage::failed(failure.clone()));
    }
    Reply::Poll(poll_oldest)
}

/// If `start` begins a Produce request with its size, returns a future of its first topic. That has `None` if the client has
/// no access to it.
pub(crate) fn permitted_topic(state: &ConnectionState, start: &[u8]) -> Option<BoxFuture<'static, Option<TopicName>>> {
    let mut first_fields = start.get(4..8)?;
    let (key, version) = (first_fields.get_i16(), first_fields.get_i16());
    if key != ApiKey::Produce as i16 || version < FIRST_VERSION {
        return None;
    }
    let frame = Bytes::copy_from_slice(&start[4..start.len().min(network::LONG_MESSAGE)]);
    let (client_id, header_bytes) = wire::request_header(&frame, ApiKey::Produce.request_header_version(version))?;
    let partition = first_produced(&frame.slice(header_bytes..), version)?;
    let cx = state.cx(&Call { key: ApiKey::Produce, version, client_id });
    Some(Box::pin(async move { Some(partition.resolve(&cx, PRODUCE).await.ok()?.1) }))
}

/// Leaves the next request in the socket while the debt of a batch with acks=0 lasts. Such a client cannot be told to
/// retry, so its request would wait in the publish buffer.
pub(super) fn extend_throttle(state: &mut ConnectionState) {
    let Some(producing) = state.areas.records.producing.as_mut() else { return };
    producing.debts.retain(|debt| !debt.remaining_wait().is_zero());
    if let Some(wait) = producing.debts.iter().map(|debt| debt.remaining_wait()).max() {
        state.throttle(wait.min(MAX_THROTTLE));
    }
}

/// Passes on what can be passed on, and answers the oldest request once its batches are durable.
fn poll_oldest(state: &mut ConnectionState, cx: &mut Context<'_>) -> Poll<Reply> {
    let mut producing = state.areas.records.producing.take().expect("a request is waiting");
    let reply = producing.poll_oldest(state, cx);
    state.areas.records.producing = Some(producing);
    reply
}

impl Producing {
    fn new(outbox: Arc<Outbox>) -> Producing {
        Producing {
            outbox,
            taken: Vec::new(),
            by_key: HashMap::default(),
            requests: VecDeque::new(),
            submitted: 0,
            preparing: None,
            paying: None,
            next_ticket: 0,
            failed: FailedBatches::default(),
            debts: Vec::new(),
        }
    }

    fn push(&mut self, call: Call, request: ProduceRequest, max_timeout: Duration, throttle: Duration) {
        let first_ticket = self.next_ticket;
        let mut parts = Vec::with_capacity(request.batches.len());
        for (key, records) in request.batches {
            let mut part = Part::new(key, self.next_ticket, records, call.version);
            if !(-1..=1).contains(&request.acks) {
                part.stage = Stage::failed(Failure::new(Code::InvalidRequiredAcks, "acks must be -1, 0 or 1"));
            }
            self.next_ticket += 1;
            parts.push(part);
        }
        // The timeout is meant for replication, so some clients send 0 or very little.
        let timeout = Duration::from_millis(request.timeout_ms.max(5000) as u64).min(max_timeout);
        let (transactional_id, wants_answer) = (request.transactional_id, request.acks != 0);
        let unanswered = 0;
        let request =
            Request { call, transactional_id, timeout, wants_answer, first_ticket, parts, unanswered, throttle };
        self.requests.push_back(request);
    }

    fn poll_oldest(&mut self, state: &mut ConnectionState, cx: &mut Context<'_>) -> Poll<Reply> {
        while self.outbox.poll_ready(cx).is_ready() {
            self.take_answers();
        }
        if let Err(close) = self.submit_requests(state, cx) {
            return Poll::Ready(close);
        }
        let is_submitted = self.submitted > 0;
        let Some(oldest) = self.requests.pop_front_if(|oldest| is_submitted && oldest.unanswered == 0) else {
            return Poll::Pending;
        };
        self.submitted -= 1;
        Poll::Ready(oldest.into_reply())
    }

    /// Passes requests on, in order, until one has to wait.
    fn submit_requests(&mut self, state: &mut ConnectionState, cx: &mut Context<'_>) -> Result<(), Reply> {
        while self.submitted < self.requests.len() && !self.is_window_full() {
            let request = &mut self.requests[self.submitted];
            if let Some(preparing) = &mut self.preparing {
                let Poll::Ready(parts) = preparing.as_mut().poll(cx) else { break };
                self.preparing = None;
                request.parts = parts.ok_or(Reply::Close("the broker is stopping"))?;
                self.adopt_targets();
            } else if request.parts.iter().any(Part::is_received) {
                for part in &mut request.parts {
                    part.target = self.by_key.get(&part.key).filter(|target| !target.topic.is_stale()).cloned();
                }
                if !prepare_now(&mut request.parts) {
                    let (transactional_id, timeout) = (request.transactional_id.clone(), request.timeout);
                    let (cx, outbox) = (state.cx(&request.call), Arc::clone(&self.outbox));
                    // The later requests wait while a partition opens. With authorization, a name proves nothing yet.
                    if let Some(TopicKey::Name(name)) =
                        request.parts.iter().find(|part| part.target.is_none()).map(|part| &part.key.topic)
                        && !cx.broker().is_authorization_enabled()
                        && let Ok(topic) = crate::names::to_pulsar(name, cx.client.namespaces())
                    {
                        state.produces_to(topic.tenant());
                    }
                    let preparation = Preparation { cx, outbox, transactional_id, timeout };
                    self.preparing = Some(Box::pin(prepare(preparation, std::mem::take(&mut request.parts))));
                    continue;
                }
            }
            match self.poll_debts(state, cx) {
                Poll::Ready(Ok(())) => self.submit_next(state, MAX_THROTTLE),
                Poll::Ready(Err(_)) => self.submit_next(state, Duration::ZERO),
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    /// Ready when the next request has waited for its rate limits, or must give way. The socket is not read meanwhile.
    fn poll_debts(&mut self, state: &mut ConnectionState, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        let request = &self.requests[self.submitted];
        while let Some((target, wait)) = request.longest_wait() {
            let paying = self.paying.get_or_insert_with(|| {
                let share = || state.shared.broker.publish_buffer().share(target.partition.name.tenant());
                Box::pin(Arc::clone(target.producer.debt()).wait(request.wants_answer.then(share)))
            });
            let Poll::Ready(paid) = paying.as_mut().poll(cx) else {
                state.throttle(wait.min(MAX_THROTTLE));
                return Poll::Pending;
            };
            self.paying = None;
            paid?;
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the last request that was passed on has filled the window of one of its partitions.
    fn is_window_full(&self) -> bool {
        let Some(last) = self.requests.range(..self.submitted).next_back() else { return false };
        let mut targets = last.parts.iter().filter_map(|part| part.target.as_ref());
        targets.any(|one| one.topic.config.window_bytes.is_some_and(|window| one.sent_bytes.load(Relaxed) > window))
    }

    /// Keeps the producers that were opened for the request that is passed on next.
    #[cold]
    fn adopt_targets(&mut self) {
        let request = &self.requests[self.submitted];
        // A producer has the ticket of the part that opened it as its id.
        let targets = request.parts.iter().filter_map(|part| part.target.as_ref());
        // The close of one that has been closed meanwhile may have been taken already.
        for target in targets.filter(|target| target.id >= request.first_ticket && !target.producer.is_closed()) {
            self.by_key.insert(target.key.clone(), Arc::clone(target));
        }
    }

    /// A batch is refused if its producer has more debt than `max_debt`.
    fn submit_next(&mut self, state: &mut ConnectionState, max_debt: Duration) {
        let request = &mut self.requests[self.submitted];
        self.submitted += 1;
        self.paying = None;
        // The memory that is charged for the frame now stands for the converted batches, so nothing may pin the frame.
        (request.call.client_id, request.transactional_id) = (StrBytes::default(), None);
        for part in &mut request.parts {
            if let Some(target) = &part.target {
                part.key.clone_from(&target.key);
            }
            part.stage = match (std::mem::replace(&mut part.stage, Stage::Sent), &part.target) {
                (Stage::Ready(_), Some(target)) if target.producer.is_closed() => Stage::failed(Failure::moved()),
                (Stage::Ready(_), _) if follows_failure(&mut self.failed, part) => Stage::failed(behind_failure()),
                (Stage::Ready(_), Some(target)) if target.producer.debt().remaining_wait() > max_debt => {
                    request.throttle = request.throttle.max(target.producer.debt().remaining_wait().min(MAX_THROTTLE));
                    Stage::failed(Failure::new(
                        HELD_BY_QUOTA,
                        "the publish rate is exceeded: send the batch again later",
                    ))
                }
                (Stage::Ready(publish), Some(target)) => {
                    let wait = target.producer.send(publish);
                    request.throttle = request.throttle.max(wait.min(MAX_THROTTLE));
                    if wait > MAX_THROTTLE && !request.wants_answer {
                        self.debts.push(Arc::clone(target.producer.debt()));
                    }
                    request.unanswered += 1;
                    if target.topic.config.window_bytes.is_some() {
                        target.sent_bytes.fetch_add(part.bytes, Relaxed);
                    }
                    state.worked_on_shard(target.shard);
                    state.produces_to(target.partition.name.tenant());
                    Stage::Sent
                }
                (stage, _) => stage,
            };
            if let Stage::Failed(failure) = &part.stage {
                if failure.refusal.code == HELD_BY_QUOTA {
                    request.throttle = request.throttle.max(QUOTA_PAUSE);
                }
                note_failure(&mut self.failed, part);
            }
        }
        if !request.throttle.is_zero() {
            state.throttle(request.throttle);
        }
    }

    fn take_answers(&mut self) {
        let mut taken = std::mem::take(&mut self.taken);
        self.outbox.take(&mut taken);
        self.outbox.written(taken.iter().map(Outgoing::weight).sum());
        let mut closed = FxHashSet::default();
        for item in taken.drain(..) {
            match item {
                Outgoing::Receipt { sequence_id, first_index, .. } => {
                    let base_offset = first_index.map_or(-1, |index| index as i64);
                    self.settle(sequence_id, Stage::Stored { base_offset });
                }
                Outgoing::SendError { sequence_id, error, .. } => {
                    self.settle(sequence_id, Stage::failed(send_refusal(error)));
                }
                Outgoing::CloseProducer { producer_id, .. } => {
                    self.on_closed(producer_id);
                    closed.insert(producer_id);
                }
                // The rest is for consumers, or sends a client to another cluster, which Kafka's protocol cannot.
                _ => {}
            }
        }
        self.taken = taken;
        if !closed.is_empty() {
            self.by_key.retain(|_, target| !closed.contains(&target.id));
        }
    }

    /// Fails the batches that a closed producer has not answered, with an error that clients retry.
    #[cold]
    fn on_closed(&mut self, id: u64) {
        let parts = self.requests.iter().flat_map(|request| &request.parts);
        let own = parts.filter(|part| part.target.as_ref().is_some_and(|target| target.id == id));
        for ticket in own.map(|part| part.ticket).collect::<Vec<_>>() {
            self.settle(ticket, Stage::failed(Failure::moved()));
        }
    }

    /// Records the outcome of a part that was sent.
    fn settle(&mut self, ticket: u64, outcome: Stage) {
        let index = self.requests.partition_point(|request| request.first_ticket <= ticket).checked_sub(1);
        let Some(request) = index.map(|index| &mut self.requests[index]) else { return };
        let part = request.parts.get_mut((ticket - request.first_ticket) as usize);
        let Some(part) = part.filter(|part| matches!(part.stage, Stage::Sent)) else { return };
        request.unanswered -= 1;
        if let Some(target) = part.target.as_ref().filter(|target| target.topic.config.window_bytes.is_some()) {
            target.sent_bytes.fetch_sub(part.bytes, Relaxed);
        }
        part.stage = outcome;
        if let (Stage::Stored { .. }, Some(target), Some(header)) = (&part.stage, &part.target, &part.header) {
            target.partition.counters.bytes_in.fetch_add(part.bytes as u64, Relaxed);
            target.partition.counters.messages_in.fetch_add(header.count.into(), Relaxed);
        } else {
            note_failure(&mut self.failed, part);
        }
    }
}

impl Drop for Producing {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

impl Request {
    /// Returns the longest debt for which the request waits, and its producer. A client that wants no answer could not be
    /// told to retry, so its request waits for any debt.
    fn longest_wait(&self) -> Option<(&Target, Duration)> {
        let targets = self.parts.iter().filter_map(|part| part.target.as_deref());
        let waits = targets.map(|target| (target, target.producer.debt().remaining_wait()));
        let awaited = waits.filter(|(_, wait)| !wait.is_zero() && (*wait <= MAX_THROTTLE || !self.wants_answer));
        awaited.max_by_key(|(_, wait)| *wait)
    }

    fn into_reply(self) -> Reply {
        if !self.wants_answer {
            // Only a closed connection tells such a producer to refresh its metadata.
            let has_failed = self.parts.iter().any(|part| matches!(part.stage, Stage::Failed(_)));
            return if has_failed { Reply::Close("a batch with acks=0 was refused") } else { Reply::None };
        }
        let throttle_ms = self.throttle.as_micros().div_ceil(1000) as i32;
        Reply::Now(produce_response::encode(&self.parts, throttle_ms, self.call.version).into())
    }
}

#[cold]
fn send_refusal(error: BrokerError) -> Refusal {
    let code = match error.kind {
        BrokerErrorKind::ProducerFenced => Code::InvalidProducerEpoch,
        BrokerErrorKind::PreconditionFailed => Code::OutOfOrderSequenceNumber,
        BrokerErrorKind::NotAllowed if error.is_too_large() => Code::MessageTooLarge,
        // The other reason for which a topic refuses a batch of a Kafka client is the state of its transaction.
        BrokerErrorKind::NotAllowed => Code::InvalidTxnState,
        _ => return error.into(),
    };
    Refusal::new(code, error.message)
}

#[cold]
fn note_failure(failed: &mut FailedBatches, part: &mut Part) {
    if let (Some(batch), Stage::Failed(failure)) = (part.header.and_then(|header| header.producer), &mut part.stage) {
        failed.note(&part.key, batch, failure, since_start());
    }
}

fn follows_failure(failed: &mut FailedBatches, part: &Part) -> bool {
    let batch = part.header.and_then(|header| header.producer);
    batch.is_some_and(|batch| failed.refuses(&part.key, batch, since_start))
}

/// Answers each partition of a request of version 0 to 2 with UNSUPPORTED_VERSION.
#[cold]
fn refuse_old_version(call: Call, body: &[u8]) -> Result<Reply, Reply> {
    // Version 3 differs only in that it begins with the transactional id.
    let version = call.version;
    let request: messages::ProduceRequest =
        Call { version: FIRST_VERSION, ..call }.decode([&[0xff; 2], body].concat().into())?;
    if request.acks == 0 {
        return Err(Reply::Close("versions 0 to 2 of Produce are not supported"));
    }
    let mut out = BytesMut::new();
    out.put_u32(request.topic_data.len() as u32);
    for topic in &request.topic_data {
        out.put_u16(topic.name.len() as u16);
        out.put_slice(topic.name.as_bytes());
        out.put_u32(topic.partition_data.len() as u32);
        for partition in &topic.partition_data {
            out.put_i32(partition.index);
            out.put_i16(Code::UnsupportedVersion.code());
            // No offset, and from version 2 on no append time.
            out.put_bytes(0xff, if version == 2 { 16 } else { 8 });
        }
    }
    if version >= 1 {
        out.put_i32(0);
    }
    Ok(Reply::Now(out.freeze().into()))
}
