//! The producer link: it opens on demand, and keeps each publish until the topic has answered it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Access, BrokerError, BrokerErrorKind, Debt, NewProducer, PUBLISH_OVERHEAD_BYTES, Position, Producer,
    ProducerCreated, PublishHeader, PublishMemory, Session, TopicName, shared_producer,
};
use pulsar_proto::PayloadBlock;
use runtime::{TaskKind, random};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::opening::{FIRST_DELAY, PATIENCE, Task, persist};
use super::relayed::{Admission, Relayed};
use super::remote::RemoteProducer;
use super::send_queue::SendQueue;
use super::{Context, Incarnation, LinkEvent, Links, Notice, Opened, ProducerId};
use crate::Message;

/// For how long after the start of an opening [`Links::check_producer`] waits for it.
const CHECK_PATIENCE: Duration = Duration::from_secs(3);

/// How a producer differs from the default one.
#[derive(Clone, Debug, Default)]
pub struct ProducerOptions {
    /// The producer's name. By default it is a random one.
    pub name: Option<String>,
    /// The topic is not created, whatever the auto-creation policy allows.
    pub needs_existing_topic: bool,
}

pub(super) struct ProducerLink<T> {
    topic: TopicName,
    name: String,
    next_sequence_id: u64,
    needs_existing_topic: bool,
    /// See [`Links::internal_producer`].
    is_internal: bool,
    /// See [`Links::use_session`].
    session: Option<Session>,
    /// See [`Links::use_for_copies`].
    stores_copies: bool,
    /// Whether [`Links::set_retried`] holds for every publish since the queue was last empty.
    is_retried: bool,
    /// The first error of the answered chunks of a message whose last chunk is unanswered.
    chunk_error: Option<Box<BrokerError>>,
    incarnation: Incarnation,
    state: State,
    queue: SendQueue<Unconfirmed<T>, Answer>,
    /// When the unanswered publishes are given up. It is set by an opening, and cleared by an answer.
    deadline: Option<Instant>,
}

struct Unconfirmed<T> {
    block: PayloadBlock,
    messages: u32,
    /// Whether a client has marked the entry as a chunk.
    is_chunk: bool,
    /// `None` for a chunk other than the last.
    token: Option<T>,
}

/// The position of a stored entry and the index of its first message, or why it is not stored.
type Answer = Result<(Position, Option<u64>), BrokerError>;

/// Why an opening takes long. One that is only slow is not blocked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocked {
    /// The topic may be back in a moment.
    Unavailable,
    ByPolicy,
}

enum State {
    /// The next publish opens the producer.
    Closed,
    Opening {
        _task: Task,
        /// Pass a refusal to the callers of [`Links::check_producer`].
        checks: Vec<oneshot::Sender<BrokerError>>,
    },
    Open(Opened<Producer, RemoteProducer>),
}

impl<T> Links<T> {
    /// Adds a producer on a topic or partition. Its first publish opens it, and checks the permission.
    pub fn producer(&mut self, topic: TopicName, options: ProducerOptions) -> ProducerId {
        let id = self.new_id();
        let link = ProducerLink {
            topic,
            next_sequence_id: 0,
            name: options.name.unwrap_or_else(random_name),
            needs_existing_topic: options.needs_existing_topic,
            is_internal: false,
            session: None,
            stores_copies: false,
            is_retried: false,
            chunk_error: None,
            incarnation: Incarnation::first(id),
            state: State::Closed,
            queue: SendQueue::new(),
            deadline: None,
        };
        self.producers.insert(ProducerId(id), Box::new(link));
        ProducerId(id)
    }

    /// Adds a producer on an existing topic that belongs to the listener. It needs no permission, and what
    /// [`Self::publish_in_chunks`] sends through it is not copied to other clusters.
    pub fn internal_producer(&mut self, topic: TopicName) -> ProducerId {
        let id = self.producer(topic, ProducerOptions { needs_existing_topic: true, ..ProducerOptions::default() });
        self.producers.entry(id).and_modify(|link| link.is_internal = true);
        id
    }

    /// Gives a new producer the permissions of another session of the same client.
    pub fn use_session(&mut self, producer: ProducerId, session: Session) {
        self.producers.entry(producer).and_modify(|link| link.session = Some(session));
    }

    /// Says that a new producer stores dead letters or retries, which a tenant at its storage limit still may.
    pub fn use_for_copies(&mut self, producer: ProducerId) {
        self.producers.entry(producer).and_modify(|link| link.stores_copies = true);
    }

    /// Opens a producer unless it is open, and returns a future that fails if the topic refuses it. The refusal arrives
    /// only while events are taken. A topic that has been unavailable for a few seconds does not hold the caller up.
    pub fn check_producer(&mut self, producer: ProducerId) -> impl Future<Output = Result<(), BrokerError>> + use<T> {
        let mut pending = None;
        if let Some(link) = self.producers.get_mut(&producer) {
            if matches!(link.state, State::Closed) {
                link.open(&self.context, Duration::ZERO);
            }
            if let State::Opening { checks, .. } = &mut link.state
                && let Some(until) = link.deadline.map(|deadline| deadline + CHECK_PATIENCE - PATIENCE)
                && Instant::now() < until
            {
                let (check, refusal) = oneshot::channel();
                checks.push(check);
                pending = Some((until, refusal));
            }
        }
        async move {
            let Some((until, refusal)) = pending else { return Ok(()) };
            if let Ok(Ok(error)) = timeout_at(until, refusal).await { Err(error) } else { Ok(()) }
        }
    }

    /// Publishes one message. Exactly one [`LinkEvent::Published`] follows.
    ///
    /// The entry is sent again after a move or a storage error, so it may be stored twice unless the topic
    /// deduplicates. The caller must bound what is unconfirmed.
    pub fn publish(&mut self, producer: ProducerId, message: &Message, token: T) {
        self.publish_with(producer, token, |name, sequence_id| {
            (PublishHeader { sequence_id, messages: 1, ..PublishHeader::default() }, message.pack(name, sequence_id))
        });
    }

    /// Like [`Self::publish`], but a message above `maxMessageSize` is stored as chunks, which have one outcome.
    pub fn publish_in_chunks(&mut self, producer: ProducerId, message: &Message, token: T) {
        let max_bytes = self.context.gateway.broker.config().max_message_bytes;
        let Some(link) = self.producers.get_mut(&producer) else { return self.publish(producer, message, token) };
        let sequence_id = link.next_sequence_id;
        let mut metadata = message.metadata(&link.name, sequence_id);
        metadata.replicate_to.extend(link.is_internal.then(|| "__local__".to_owned()));
        let mut chunks = message.pack_in_chunks(metadata, max_bytes);
        let last = chunks.pop().expect("a message has at least one entry");
        for block in chunks {
            let chunk = Unconfirmed { block, messages: 1, is_chunk: false, token: None };
            link.push(sequence_id, chunk, &self.context, &mut self.memory);
        }
        let header = PublishHeader { sequence_id, messages: 1, ..PublishHeader::default() };
        self.publish_with(producer, token, |_, _| (header, last));
    }

    /// Like [`Self::publish`], for an entry that the caller builds from the producer's name and the next sequence id.
    /// It may choose a higher id. The highest sequence id and the transaction of the header are not used.
    pub fn publish_with(
        &mut self,
        producer: ProducerId,
        token: T,
        build: impl FnOnce(&str, u64) -> (PublishHeader, PayloadBlock),
    ) {
        self.unconfirmed += 1;
        let Some(link) = self.producers.get_mut(&producer) else {
            let result = Err(BrokerError::new(BrokerErrorKind::NotAllowed, "the producer is closed"));
            self.events.push_back(LinkEvent::Published { producer, token, first_index: None, result });
            return self.outbox().wake();
        };
        let (PublishHeader { sequence_id, messages, is_chunk, .. }, block) = build(&link.name, link.next_sequence_id);
        link.next_sequence_id = sequence_id.saturating_add(u64::from(messages));
        let publish = Unconfirmed { block, messages, is_chunk, token: Some(token) };
        link.push(sequence_id, publish, &self.context, &mut self.memory);
        match link.state {
            State::Closed => link.open(&self.context, Duration::ZERO),
            State::Opening { .. } => {}
            State::Open(_) => {
                self.throttle = self.throttle.max(link.send());
                if link.report(&mut self.events, &mut self.memory) {
                    self.outbox().wake();
                }
            }
        }
    }

    /// Returns the topic or partition of each producer that is open.
    pub fn producer_topics(&self) -> Vec<&TopicName> {
        self.producers.values().filter(|link| matches!(link.state, State::Open(_))).map(|link| &link.topic).collect()
    }

    /// Returns how long the client must still wait before it publishes to a tenant, at the present rates of the limits.
    /// It is for callers that do not use [`Self::take_throttle`].
    pub fn remaining_wait(&self, tenant: &str) -> Duration {
        self.debts(tenant).map(|debt| debt.remaining_wait()).max().unwrap_or_default()
    }

    /// Returns a future that ends when [`Self::remaining_wait`] has passed. It fails if the caller's message must give way,
    /// which only one that `is_retried` by its client does.
    pub fn wait_for_debt(
        &self,
        tenant: &str,
        is_retried: bool,
    ) -> impl Future<Output = Result<(), BrokerError>> + use<T> {
        let unpaid = self.debts(tenant).filter(|debt| !debt.remaining_wait().is_zero());
        let share = || is_retried.then(|| self.context.publish_buffer.share(tenant));
        let waits = Vec::from_iter(unpaid.map(|debt| Arc::clone(debt).wait(share())));
        async move {
            for wait in waits {
                Box::pin(wait).await?;
            }
            Ok(())
        }
    }

    fn debts(&self, tenant: &str) -> impl Iterator<Item = &Arc<Debt>> {
        // The producers of a client that has never exceeded a limit are not searched for each message.
        let searched = (!self.throttle.is_zero()).then(|| self.producers.values()).into_iter().flatten();
        searched.filter(move |link| link.topic.tenant() == tenant).filter_map(|link| Some(link.local()?.debt()))
    }

    /// Closes a producer unless it has unanswered publishes, and returns whether it is closed.
    pub fn close_producer(&mut self, producer: ProducerId) -> bool {
        let is_idle = self.producers.get(&producer).is_none_or(|link| link.queue.is_empty());
        if is_idle {
            self.producers.remove(&producer);
        }
        is_idle
    }

    pub(super) fn on_producer_opened(
        &mut self,
        id: Incarnation,
        opened: Result<Opened<Producer, RemoteProducer>, BrokerError>,
    ) {
        let Some(link) = self.producers.get_mut(&ProducerId(id.link())).filter(|link| link.incarnation == id) else {
            return;
        };
        if let (State::Opening { checks, .. }, Err(error)) = (&mut link.state, &opened) {
            // A caller may have stopped waiting.
            checks.drain(..).for_each(|check| drop(check.send(error.clone())));
        }
        match opened {
            Ok(opened) => {
                link.deadline.take_if(|_| link.queue.is_empty());
                if let Opened::Local(producer) = &opened {
                    self.throttle = self.throttle.max(producer.debt().remaining_wait());
                }
                link.state = State::Open(opened);
                self.throttle = self.throttle.max(link.send());
            }
            Err(error) => link.give_up(&error),
        }
        link.report(&mut self.events, &mut self.memory);
    }

    pub(super) fn on_answer(&mut self, id: Incarnation, sequence_id: u64, answer: Answer) {
        let Some(link) = self.producers.get_mut(&ProducerId(id.link())).filter(|link| link.incarnation == id) else {
            return;
        };
        match answer {
            Err(error) if error.is_transient() => link.interrupt(&self.context, &error),
            answer => {
                link.deadline = None;
                link.queue.answer(sequence_id, answer);
            }
        }
        link.report(&mut self.events, &mut self.memory);
    }

    pub(super) fn on_producer_closed(&mut self, id: Incarnation) {
        let closed = BrokerError::new(BrokerErrorKind::ServiceNotReady, "the topic has closed the producer");
        self.on_answer(id, 0, Err(closed));
    }

    pub(super) fn on_reclaimed(&mut self, id: Incarnation) {
        let link = self.producers.get(&ProducerId(id.link())).filter(|link| link.incarnation == id);
        let Some(link) = link.filter(|link| link.is_retried && !link.queue.is_empty()) else { return };
        if let State::Open(Opened::Remote(producer)) = &link.state {
            producer.take_back();
        }
        self.on_producer_opened(id, Err(BrokerError::gave_way()));
    }

    pub(super) fn on_dropped(&mut self, id: Incarnation) {
        let link = self.producers.get_mut(&ProducerId(id.link())).filter(|link| link.incarnation == id);
        let Some(link) = link else { return };
        // The topic has been available all along.
        link.deadline = None;
        // Otherwise the same publishes would travel back and forth for as long as the debt lasts.
        let context = Context { opens_without_debt: true, ..self.context.clone() };
        link.interrupt(&context, &BrokerError::gave_way());
        link.report(&mut self.events, &mut self.memory);
    }
}

impl<T> ProducerLink<T> {
    pub(super) fn local(&self) -> Option<&Producer> {
        if let State::Open(Opened::Local(producer)) = &self.state { Some(producer) } else { None }
    }

    pub(super) fn shrink(&mut self) {
        self.queue.shrink();
    }

    #[inline]
    fn push(&mut self, sequence_id: u64, publish: Unconfirmed<T>, context: &Context, memory: &mut PublishMemory) {
        self.is_retried = context.is_retried && (self.is_retried || self.queue.is_empty());
        memory.add(PUBLISH_OVERHEAD_BYTES + publish.block.bytes().len());
        self.queue.push(sequence_id, publish);
    }

    /// Sends what is unsent, and returns how long the rate limits ask the client to wait.
    fn send(&mut self) -> Duration {
        let State::Open(opened) = &self.state else { return Duration::ZERO };
        let mut wait = Duration::ZERO;
        self.queue.send(|sequence_id, Unconfirmed { block, messages, is_chunk, .. }| {
            let header =
                PublishHeader { sequence_id, messages: *messages, is_chunk: *is_chunk, ..PublishHeader::default() };
            let sent = match opened {
                Opened::Local(producer) => {
                    producer.validate_built(header, block.clone()).map(|valid| wait = producer.send(valid))
                }
                Opened::Remote(producer) => producer.send(header, block),
            };
            sent.err().map(|refusal| Err(BrokerError::new(BrokerErrorKind::NotAllowed, refusal.to_string())))
        });
        wait
    }

    /// Passes on the outcomes that are due, and returns whether there were any.
    fn report(&mut self, events: &mut VecDeque<LinkEvent<T>>, memory: &mut PublishMemory) -> bool {
        let producer = ProducerId(self.incarnation.link());
        let before = events.len();
        while let Some((Unconfirmed { block, token, .. }, answer)) = self.queue.pop() {
            memory.remove(PUBLISH_OVERHEAD_BYTES + block.bytes().len());
            let first_index = answer.as_ref().ok().and_then(|(_, index)| *index);
            let result = match self.chunk_error.take() {
                Some(error) => Err(*error),
                None => answer.map(|(position, _)| position),
            };
            match token {
                Some(token) => events.push_back(LinkEvent::Published { producer, token, first_index, result }),
                None => self.chunk_error = result.err().map(Box::new),
            }
        }
        events.len() > before
    }

    fn interrupt(&mut self, context: &Context, why: &BrokerError) {
        if self.queue.is_empty() || self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            self.give_up(why);
        } else {
            self.open(context, FIRST_DELAY);
        }
    }

    fn give_up(&mut self, why: &BrokerError) {
        self.state = State::Closed;
        self.incarnation = self.incarnation.next();
        self.deadline = None;
        self.queue.fail(|| Err(why.clone()));
    }

    fn open(&mut self, context: &Context, delay: Duration) {
        // The previous producer must free the name first.
        self.state = State::Closed;
        self.incarnation = self.incarnation.next();
        self.queue.interrupt();
        let deadline =
            *self.deadline.get_or_insert_with(|| Instant::now() + context.inbox.overdue.patience_for(&self.topic));
        let (mut context, id, topic, name) = (context.clone(), self.incarnation, self.topic.clone(), self.name.clone());
        context.stores_copies |= self.stores_copies;
        context.is_retried = self.is_retried;
        if self.is_internal {
            context.session = context.gateway.broker.internal_session().session();
        } else if let Some(session) = &self.session {
            context.session = session.clone();
        }
        let must_exist = self.needs_existing_topic;
        // The name is busy until the owner has noticed that an earlier connection is lost. An internal producer does not
        // wait for a quota, because its task may be the one that must reduce the backlog.
        let also: &[BrokerErrorKind] = if context.releases_due && delay.is_zero() {
            &[]
        } else if context.releases_due || self.is_internal {
            &[BrokerErrorKind::ProducerBusy]
        } else {
            &[BrokerErrorKind::ProducerBusy, BrokerErrorKind::ProducerBlockedQuotaExceeded]
        };
        let task = Task::spawn(TaskKind::Critical("opening a producer link"), async move {
            let (blocked, why_blocked) = watch::channel(None);
            let attempt = || async {
                let opened = open(&context, id, &topic, &name, must_exist).await;
                if let Err(error) = &opened {
                    blocked.send_replace(Some(Blocked::after(error, delay)));
                }
                opened
            };
            let opening = async {
                let opened = persist(delay, Some(deadline), also, attempt).await.map_err(|error| {
                    // Some clients take an exceeded quota for final, but this one may only stand for a long debt.
                    let is_quota = error.kind == BrokerErrorKind::ProducerBlockedQuotaExceeded;
                    if is_quota && context.opens_without_debt && context.is_retried {
                        BrokerError::gave_way()
                    } else {
                        error
                    }
                });
                if let Ok((Opened::Local(producer), _)) = &opened
                    && !context.releases_due
                {
                    if producer.debt().is_blocked() {
                        blocked.send_replace(Some(Blocked::ByPolicy));
                    }
                    // A client gains nothing by connecting again.
                    producer.debt().paid().await;
                }
                opened
            };
            // The second branch never ends, and has nothing to lose.
            let opened = runtime::select! {
                biased;
                opened = opening => opened,
                never = report_reclaims(&context, id, &topic, why_blocked) => match never {},
            };
            context.inbox.push(Notice::Producer(id, opened.map(|(producer, _)| producer)));
        });
        self.state = State::Opening { _task: task, checks: Vec::new() };
    }
}

impl Blocked {
    /// `delay` is that of the opening. It is not zero if the previous producer may still have the name.
    fn after(refusal: &BrokerError, delay: Duration) -> Blocked {
        match refusal.kind {
            BrokerErrorKind::ProducerBlockedQuotaExceeded => Blocked::ByPolicy,
            BrokerErrorKind::ProducerBusy if delay.is_zero() => Blocked::ByPolicy,
            _ => Blocked::Unavailable,
        }
    }
}

pub(super) fn random_name() -> String {
    format!("gateway-{:024x}", random::value::<u128>() >> 32)
}

/// Tells a link each time that its blocked publishes should give way. Only the link knows whether they may.
async fn report_reclaims(
    context: &Context,
    id: Incarnation,
    topic: &TopicName,
    mut blocked: watch::Receiver<Option<Blocked>>,
) -> Infallible {
    // The sender outlives this future.
    let _ = blocked.changed().await;
    let share = context.publish_buffer.share(topic.tenant());
    let mut is_due = *blocked.borrow() == Some(Blocked::ByPolicy) && share.is_reclaimed();
    loop {
        if !std::mem::take(&mut is_due) {
            share.reclaimed().await;
        }
        context.inbox.push(Notice::Reclaimed(id));
    }
}

pub(super) async fn open(
    context: &Context,
    id: Incarnation,
    topic: &TopicName,
    name: &str,
    must_exist: bool,
) -> Result<(Opened<Producer, RemoteProducer>, Admission), BrokerError> {
    let Relayed { schema, encrypted, metadata, mut options, initial_subscription } =
        context.relayed.as_deref().cloned().unwrap_or_default();
    options.stores_copies |= context.stores_copies;
    options.releases_due |= context.releases_due;
    let request = NewProducer {
        schema,
        encrypted,
        metadata,
        options,
        initial_subscription,
        producer_id: id.0,
        name: Some(name.to_owned()),
        user_provided_name: true,
        peer: context.peer.clone(),
        ..shared_producer(topic.clone(), context.inbox.outbox.clone())
    };
    // The owner would grant a replicator whatever this broker's own role may do.
    if request.is_replicator() {
        let message = format!("the producer name `{name}` is reserved for replicators");
        return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
    }
    if must_exist {
        context.session.authorize(&Access::produce(topic.clone())).await?;
        context.gateway.broker.partitions(topic, false).await?;
    }
    match context.session.create_producer(request.copy()).await {
        Err(error) if error.redirect_to.is_some() => {
            let (remote, admission) = RemoteProducer::open(context, request).await?;
            Ok((Opened::Remote(Box::new(remote)), admission))
        }
        local => {
            let (producer, ProducerCreated { last_sequence_id, schema_version, .. }) = local?;
            Ok((Opened::Local(producer), Admission { last_sequence_id, schema_version }))
        }
    }
}
