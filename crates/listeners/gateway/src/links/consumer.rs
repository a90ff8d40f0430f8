//! The consumer link: it subscribes again until it is closed or refused.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckRequest, BrokerError, BrokerErrorKind, Command, Consumer, ConsumerCommand, InitialPosition, NewConsumer,
    OutgoingMessage, Position, Redeliver,
};
use futures_util::future::BoxFuture;
use runtime::TaskKind;
use tokio::time::Instant;

use super::opening::{FIRST_DELAY, PATIENCE, Task, persist};
use super::remote::RemoteConsumer;
use super::{ConsumerId, Context, Incarnation, LinkEvent, Links, Notice, Opened, OpenedConsumer};
use crate::now_ms;

/// Chooses the name of a consumer's subscription. Its errors count as those of the opening.
pub type Naming = Arc<dyn Fn() -> BoxFuture<'static, Result<String, BrokerError>> + Send + Sync>;

/// The ends of a subscription's backlog.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub mark_delete: Position,
    /// The last entry that a consumer can receive, or [`Position::EARLIEST`].
    pub last: Position,
}

pub(super) struct ConsumerLink {
    /// What the next opening asks for.
    request: NewConsumer,
    naming: Option<Naming>,
    incarnation: Incarnation,
    was_open: bool,
    has_reached_end: bool,
    /// Whether it is the active Failover consumer, once the topic has said so.
    is_active: Option<bool>,
    was_deposed: bool,
    state: State,
}

enum State {
    Opening {
        _task: Task,
        /// Acknowledgements of entries that an earlier opening has delivered.
        acks: Vec<AckRequest>,
    },
    Open(Opened<Consumer, RemoteConsumer>),
}

impl<T> Links<T> {
    /// Adds a consumer on a topic or partition. [`LinkEvent::Subscribed`] or [`LinkEvent::ConsumerFailed`] follows.
    /// The consumer id, the peer and the outbox of the request are set here.
    pub fn subscribe(&mut self, request: NewConsumer) -> ConsumerId {
        self.subscribe_as(request, None)
    }

    /// Like [`Self::subscribe`]. With `naming`, each opening asks that for the name of the subscription.
    pub fn subscribe_as(&mut self, mut request: NewConsumer, naming: Option<Naming>) -> ConsumerId {
        if !request.durable && request.topic.is_persistent() {
            request.options.resumes = true;
        }
        self.add_consumer(request, naming)
    }

    /// Like [`Self::subscribe`], for a non-durable consumer for which the topic keeps nothing. If it falls behind, it
    /// continues at the oldest entry that is still stored.
    pub fn subscribe_without_keeping(&mut self, request: NewConsumer) -> ConsumerId {
        self.add_consumer(request, None)
    }

    fn add_consumer(&mut self, request: NewConsumer, naming: Option<Naming>) -> ConsumerId {
        let id = self.new_id();
        let incarnation = Incarnation::first(id);
        let request = NewConsumer { peer: self.context.peer.clone(), outbox: self.outbox().clone(), ..request };
        let task = start_opening(&self.context, incarnation, &request, naming.clone(), Some(Instant::now() + PATIENCE));
        let state = State::Opening { _task: task, acks: Vec::new() };
        self.consumers.insert(
            ConsumerId(id),
            Box::new(ConsumerLink {
                request,
                naming,
                incarnation,
                was_open: false,
                has_reached_end: false,
                is_active: None,
                was_deposed: false,
                state,
            }),
        );
        ConsumerId(id)
    }

    /// Allows `permits` more messages. It is ignored unless the consumer is open. Nothing else bounds what another
    /// broker sends.
    pub fn flow(&mut self, consumer: ConsumerId, permits: u32) {
        match self.consumers.get(&consumer).map(|link| &link.state) {
            Some(State::Open(Opened::Local(local))) => local.flow(permits),
            Some(State::Open(Opened::Remote(remote))) => remote.flow(permits),
            None | Some(State::Opening { .. }) => {}
        }
    }

    /// Acknowledges messages, at the latest when the consumer is open again. With a `request_id`,
    /// [`LinkEvent::Acked`] follows unless the consumer ends first.
    ///
    /// Another broker takes [`Ack::ByIndex`] for [`Ack::Individual`].
    pub fn ack(&mut self, consumer: ConsumerId, ack: Ack, request_id: Option<u64>) {
        let Some(link) = self.consumers.get_mut(&consumer) else { return };
        link.ack(AckRequest { ack, request_id });
    }

    /// Returns entries to the subscription. It is ignored unless the consumer is open, because all are returned then.
    pub fn redeliver(&mut self, consumer: ConsumerId, what: Redeliver) {
        self.redeliver_in(consumer, what, None);
    }

    /// Like [`Self::redeliver`]. The entries that are sent afterwards have this consumer epoch.
    pub(crate) fn redeliver_in(&mut self, consumer: ConsumerId, what: Redeliver, epoch: Option<u64>) {
        match self.consumers.get(&consumer).map(|link| &link.state) {
            Some(State::Open(Opened::Local(local))) => local.redeliver(what, epoch),
            Some(State::Open(Opened::Remote(remote))) => remote.redeliver(what, epoch),
            None | Some(State::Opening { .. }) => {}
        }
    }

    /// Asks a consumer's topic, which answers after it has applied the earlier acknowledgements. The future returns
    /// `None` if the consumer is not open.
    pub fn bounds(&self, consumer: ConsumerId) -> BoxFuture<'static, Option<Bounds>> {
        match self.consumers.get(&consumer).map(|link| &link.state) {
            Some(State::Open(opened)) => bounds_of(opened),
            None | Some(State::Opening { .. }) => Box::pin(async { None }),
        }
    }

    /// Returns the entry with which a non-durable consumer would continue after a move.
    pub fn start_of(&self, consumer: ConsumerId) -> Option<Position> {
        self.consumers.get(&consumer)?.request.start_at
    }

    /// Whether a consumer waits for its topic. Closing it now would drop its latest acknowledgements.
    pub fn is_opening(&self, consumer: ConsumerId) -> bool {
        self.consumers.get(&consumer).is_some_and(|link| matches!(link.state, State::Opening { .. }))
    }

    /// Whether the topic is terminated, and the consumer's subscription has acknowledged all of it.
    pub(crate) fn has_reached_end(&self, consumer: ConsumerId) -> bool {
        self.consumers.get(&consumer).is_some_and(|link| link.has_reached_end)
    }

    /// Whether a Failover consumer is the active one, if that is known.
    pub(crate) fn is_active(&self, consumer: ConsumerId) -> Option<bool> {
        self.consumers.get(&consumer)?.is_active
    }

    /// Whether a Failover consumer has stopped being the active one since the last call.
    pub(crate) fn take_deposed(&mut self) -> bool {
        self.consumers.values_mut().fold(false, |any, link| any | std::mem::take(&mut link.was_deposed))
    }

    pub(super) fn on_active(&mut self, id: Incarnation, is_active: bool) {
        if let Some(link) = self.consumers.get_mut(&ConsumerId(id.link())).filter(|link| link.incarnation == id) {
            link.was_deposed |= link.is_active.replace(is_active) == Some(true) && !is_active;
        }
    }

    pub(super) fn on_end(&mut self, id: Incarnation) {
        if let Some(link) = self.consumers.get_mut(&ConsumerId(id.link())).filter(|link| link.incarnation == id) {
            link.has_reached_end = true;
        }
    }

    /// Closes a consumer without waiting. No further event of it follows.
    pub fn close_consumer(&mut self, consumer: ConsumerId) {
        self.consumers.remove(&consumer);
        let mut released = 0;
        self.events.retain(|event| match event {
            LinkEvent::Published { .. } => true,
            LinkEvent::Entry { consumer: of, weight, .. } => {
                released += if *of == consumer { *weight } else { 0 };
                *of != consumer
            }
            LinkEvent::Subscribed { consumer: of, .. }
            | LinkEvent::Acked { consumer: of, .. }
            | LinkEvent::ConsumerFailed { consumer: of, .. } => *of != consumer,
        });
        self.outbox().written(released);
    }

    pub(super) fn on_consumer_opened(&mut self, id: Incarnation, opened: Result<OpenedConsumer, BrokerError>) {
        let consumer = ConsumerId(id.link());
        let Some(link) = self.consumers.get_mut(&consumer).filter(|link| link.incarnation == id) else { return };
        match opened {
            Ok((opened, start)) => {
                link.request.start_at = link.request.start_at.or(start);
                if let State::Opening { acks, .. } = std::mem::replace(&mut link.state, State::Open(opened)) {
                    acks.into_iter().for_each(|ack| link.ack(ack));
                }
                // A topic that was deleted stays deleted, but a non-persistent one exists only while it is open.
                link.request.force_topic_creation &= !link.request.topic.is_persistent();
                link.request.start_rollback = None;
                // The topic may be deleted and created again before the next opening.
                let request = &mut link.request;
                if request.durable
                    && request.initial_position == InitialPosition::Latest
                    && request.options.passive.is_some()
                {
                    request.initial_position =
                        InitialPosition::LatestUnlessCreated { from_ms: now_ms(), until_ms: u64::MAX };
                }
                let is_again = std::mem::replace(&mut link.was_open, true);
                self.events.push_back(LinkEvent::Subscribed { consumer, is_again });
            }
            Err(error) => {
                self.consumers.remove(&consumer);
                self.events.push_back(LinkEvent::ConsumerFailed { consumer, error });
            }
        }
    }

    /// Returns `weight` if the entry is dropped, and 0 if it is passed on.
    pub(super) fn on_entry(&mut self, entry: OutgoingMessage, weight: usize) -> usize {
        let id = Incarnation(entry.consumer_id);
        let consumer = ConsumerId(id.link());
        let Some(link) = self.consumers.get_mut(&consumer).filter(|link| link.incarnation == id) else { return weight };
        if !link.request.durable && link.request.topic.is_persistent() {
            link.request.start_at = Some(entry.position.next_entry());
        }
        self.events.push_back(LinkEvent::Entry { consumer, entry, weight });
        0
    }

    /// The answer counts whichever opening has asked.
    pub(super) fn on_acked(&mut self, id: Incarnation, request_id: u64, result: Result<(), BrokerError>) {
        let consumer = ConsumerId(id.link());
        if self.consumers.contains_key(&consumer) {
            self.events.push_back(LinkEvent::Acked { consumer, request_id, result });
        }
    }

    pub(super) fn on_consumer_closed(&mut self, id: Incarnation) {
        let Some(link) = self.consumers.get_mut(&ConsumerId(id.link())).filter(|link| link.incarnation == id) else {
            return;
        };
        let acks = if let State::Opening { acks, .. } = &mut link.state { std::mem::take(acks) } else { Vec::new() };
        link.incarnation = id.next();
        link.state = State::Opening {
            _task: start_opening(&self.context, link.incarnation, &link.request, link.naming.clone(), None),
            acks,
        };
    }
}

impl ConsumerLink {
    pub(super) fn local(&self) -> Option<&Consumer> {
        if let State::Open(Opened::Local(consumer)) = &self.state { Some(consumer) } else { None }
    }

    fn ack(&mut self, request: AckRequest) {
        match &mut self.state {
            State::Open(Opened::Local(local)) => local.ack(request),
            State::Open(Opened::Remote(remote)) => remote.ack(request),
            State::Opening { acks, .. } => acks.push(request),
        }
    }
}

/// Only the first opening of a consumer has a deadline.
fn start_opening(
    context: &Context,
    id: Incarnation,
    request: &NewConsumer,
    naming: Option<Naming>,
    deadline: Option<Instant>,
) -> Task {
    let (context, request) = (context.clone(), NewConsumer { consumer_id: id.0, ..request.clone() });
    // The owner may not have noticed yet that the connection of the previous opening is lost.
    let (delay, also): (_, &[_]) =
        if deadline.is_some() { (Duration::ZERO, &[]) } else { (FIRST_DELAY, &[BrokerErrorKind::ConsumerBusy]) };
    Task::spawn(TaskKind::Critical("opening a consumer link"), async move {
        let opened = persist(delay, deadline, also, || open(&context, &request, naming.as_ref())).await;
        context.inbox.push(Notice::Consumer(id, opened));
    })
}

async fn open(
    context: &Context,
    request: &NewConsumer,
    naming: Option<&Naming>,
) -> Result<OpenedConsumer, BrokerError> {
    let initial_position = initial_position(context, request).await?;
    let mut decided = NewConsumer { initial_position, ..request.clone() };
    if let Some(naming) = naming {
        decided.subscription = naming().await?;
    }
    if let InitialPosition::LatestUnlessCreated { from_ms, .. } = request.initial_position
        && initial_position == InitialPosition::Latest
        && request.durable
    {
        decided.options.subscribed_since_ms = Some(from_ms);
    }
    let request = &decided;
    let opened = match context.session.subscribe(request.clone()).await {
        Err(error) if error.redirect_to.is_some() => {
            Opened::Remote(Box::new(RemoteConsumer::open(context, request).await?))
        }
        local => Opened::Local(local?),
    };
    if request.durable || request.start_at.is_some() || !request.topic.is_persistent() {
        return Ok((opened, None));
    }
    // If the topic moves before the first entry, starting at its end again would skip what was published meanwhile.
    let mark_delete = bounds_of(&opened).await.map(|bounds| bounds.mark_delete);
    let start = mark_delete.map(|at| if at == Position::EARLIEST { at } else { at.next_entry() });
    Ok((opened, start))
}

fn bounds_of(opened: &Opened<Consumer, RemoteConsumer>) -> BoxFuture<'static, Option<Bounds>> {
    let local = match opened {
        Opened::Local(local) => local,
        Opened::Remote(remote) => return Box::pin(remote.bounds()),
    };
    let (reply, answer) = tokio::sync::oneshot::channel();
    let command = ConsumerCommand::LastMessageId { reply };
    local.mailbox.post(Command::Consumer { topic: local.topic, consumer: local.consumer, command });
    Box::pin(async { answer.await.ok()?.ok().map(|id| Bounds { mark_delete: id.mark_delete, last: id.position }) })
}

/// Decides at which end of its topic a new subscription starts, because Pulsar's protocol cannot leave that to the owner.
async fn initial_position(context: &Context, request: &NewConsumer) -> Result<InitialPosition, BrokerError> {
    match request.initial_position {
        InitialPosition::LatestUnlessCreated { from_ms, until_ms } if request.topic.is_persistent() => {
            // A topic that is not stored is created by this request, or by one just before it.
            let created_ms = context.gateway.broker.topic_created_ms(&request.topic).await?.unwrap_or_else(now_ms);
            // If the time is unknown, some old messages are better than the loss of new ones.
            let is_new = created_ms == 0 || (from_ms..=until_ms).contains(&created_ms);
            Ok(if is_new { InitialPosition::Earliest } else { InitialPosition::Latest })
        }
        other => Ok(other),
    }
}
