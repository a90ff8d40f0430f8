//! Producers and consumers on any topic, for protocols whose clients cannot be sent to the topic's owner.
//!
//! A *link* is one producer or consumer. It uses the caller's [`Session`] while this broker owns the topic, and a
//! connection to the owner otherwise; the session's permissions are checked and followed in both cases. When the topic
//! moves or its owner dies, the link is opened again.
//!
//! Each opening of a link has an id of its own, the [`Incarnation`], so that late answers to an earlier one are ignored.

mod consumer;
mod opening;
mod probing;
mod producer;
mod relayed;
mod remote;
mod send_queue;
mod window;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Broker, BrokerError, Consumer, Outbox, Outgoing, OutgoingMessage, OwnOutbox, Peer, Pool, Position, Producer,
    PublishMemory, Session, TopicName,
};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::consumer::ConsumerLink;
pub use self::consumer::{Bounds, Naming};
pub(crate) use self::opening::PATIENCE;
use self::producer::ProducerLink;
pub use self::producer::ProducerOptions;
pub(crate) use self::relayed::Relayed;
use self::remote::{OwnerClients, RemoteConsumer, RemoteProducer};
use crate::relay::Pauses;

/// What the links of one listener share: the broker, and the connections to other brokers. Cheap to clone.
#[derive(Clone)]
pub struct Gateway {
    broker: Broker,
    owners: Arc<OwnerClients>,
    pub(crate) pauses: Pauses,
}

/// The producers and consumers of one connection or background task. Dropping it closes them without waiting.
///
/// `T` is what the caller wants back with the outcome of a publish.
pub struct Links<T> {
    context: Context,
    producers: FxHashMap<ProducerId, Box<ProducerLink<T>>>,
    consumers: FxHashMap<ConsumerId, Box<ConsumerLink>>,
    next_id: u64,
    /// What was taken from the outbox last. It is empty between calls, and kept for its capacity.
    taken: Vec<Outgoing>,
    events: VecDeque<LinkEvent<T>>,
    unconfirmed: usize,
    /// The memory of the publishes that have no outcome.
    memory: PublishMemory,
    throttle: Duration,
    /// Closes the outbox of a task. It is declared last, because the links use that.
    _own_outbox: Option<OwnOutbox>,
}

/// Names a producer of one [`Links`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProducerId(u64);

/// Names a consumer of one [`Links`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerId(u64);

/// What has happened to a link.
#[derive(Debug)]
pub enum LinkEvent<T> {
    /// The outcome of a publish, in the order of the producer's publishes. `Ok` means durable; a duplicate that the
    /// topic has dropped has a negative position. After `ServiceNotReady` or `Persistence` the outcome is unknown.
    Published {
        producer: ProducerId,
        token: T,
        /// The offset of the first message, if this broker owns the topic.
        first_index: Option<u64>,
        result: Result<Position, BrokerError>,
    },
    /// The consumer is open and has no permits. When it comes again, whatever a durable subscription had not
    /// acknowledged is delivered again, and a non-durable one continues after the last entry that it got.
    Subscribed { consumer: ConsumerId, is_again: bool },
    /// A stored entry. The caller must report `weight` to the outbox as written.
    Entry { consumer: ConsumerId, entry: OutgoingMessage, weight: usize },
    /// The outcome of an acknowledgement with a request id. `Ok` means durable.
    Acked { consumer: ConsumerId, request_id: u64, result: Result<(), BrokerError> },
    /// The consumer cannot be opened, or not again. Its id is no longer valid.
    ConsumerFailed { consumer: ConsumerId, error: BrokerError },
}

/// What the task that opens a link needs.
#[derive(Clone)]
struct Context {
    gateway: Gateway,
    session: Session,
    peer: Peer,
    inbox: Arc<Inbox>,
    relayed: Option<Arc<Relayed>>,
    /// See [`Links::for_due_messages`].
    releases_due: bool,
    /// See [`Links::for_copies`].
    stores_copies: bool,
    /// See [`Links::set_retried`].
    is_retried: bool,
    /// The owner is asked to refuse the producer while its topic has a debt.
    opens_without_debt: bool,
    /// See [`Links::set_publish_buffer`].
    publish_buffer: Pool,
}

/// Receives what does not come from a shard: the outcomes of openings, and the answers of other brokers.
struct Inbox {
    notices: Mutex<Vec<Notice>>,
    overdue: probing::Overdue,
    outbox: Arc<Outbox>,
}

enum Notice {
    Producer(Incarnation, Result<Opened<Producer, RemoteProducer>, BrokerError>),
    Consumer(Incarnation, Result<OpenedConsumer, BrokerError>),
    /// Its weight is charged to the outbox.
    Remote(Outgoing),
    /// The producer's topic is blocked, and a smaller tenant waits for the publish buffer.
    Reclaimed(Incarnation),
    /// The owner has closed the producer, because it needs the memory of the publishes that a rate limit holds.
    Dropped(Incarnation),
}

/// An open producer or consumer.
enum Opened<L, R> {
    Local(L),
    Remote(Box<R>),
}

/// An open consumer, and the position at which it starts if a later opening must know that.
type OpenedConsumer = (Opened<Consumer, RemoteConsumer>, Option<Position>);

/// One opening of a link: the link's id above a counter that wraps. Topics know it as the producer or consumer id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Incarnation(u64);

impl Gateway {
    pub fn new(broker: Broker) -> Gateway {
        Gateway { broker, owners: Arc::default(), pauses: Pauses::default() }
    }

    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Returns the partitions of a partitioned topic, or else the topic itself. It checks no permission.
    ///
    /// # Errors
    /// `TopicNotFound` if the topic does not exist, unless `create` is set and it may be created automatically.
    /// `NotAllowed` for a scalable topic.
    pub async fn partitions(&self, topic: &TopicName, create: bool) -> Result<Vec<TopicName>, BrokerError> {
        match self.broker.partitions(topic, create).await? {
            0 => self.broker.scalable().check_has_classic_log(topic).await.map(|()| vec![topic.clone()]),
            count => self.broker.partition_names(topic, count),
        }
    }
}

impl<T> Links<T> {
    /// Nobody else may take items from `outbox`. `peer` is shown in the statistics of local topics.
    pub fn new(gateway: &Gateway, session: Session, peer: Peer, outbox: Arc<Outbox>) -> Self {
        let inbox = Arc::new(Inbox { notices: Mutex::default(), overdue: probing::Overdue::default(), outbox });
        let publish_buffer = gateway.broker.publish_buffer().clone();
        let gateway = gateway.clone();
        Links {
            context: Context {
                gateway,
                session,
                peer,
                inbox,
                relayed: None,
                releases_due: false,
                stores_copies: false,
                is_retried: false,
                opens_without_debt: false,
                publish_buffer,
            },
            producers: FxHashMap::default(),
            consumers: FxHashMap::default(),
            next_id: 0,
            taken: Vec::new(),
            events: VecDeque::new(),
            unconfirmed: 0,
            memory: PublishMemory::default(),
            throttle: Duration::ZERO,
            _own_outbox: None,
        }
    }

    /// Returns the links of a task that has no connection. Dropping them returns the memory of all entries.
    pub fn for_task(gateway: &Gateway, session: Session, peer: Peer) -> Self {
        let outbox = gateway.broker.new_outbox();
        Links { _own_outbox: Some(OwnOutbox::new(Arc::clone(&outbox))), ..Links::new(gateway, session, peer, outbox) }
    }

    /// Makes these the links of a [`Releaser`](crate::Releaser), which tries again by itself. A publish fails at once
    /// if its topic admits no producer, and does not wait for a rate limit. No client shares their connections.
    #[must_use]
    pub fn for_due_messages(mut self) -> Self {
        self.context.releases_due = true;
        self.for_copies()
    }

    /// Like [`Self::use_for_copies`], for all producers.
    #[must_use]
    pub fn for_copies(mut self) -> Self {
        self.context.stores_copies = true;
        self
    }

    /// Says whether the client sends the following publishes again if they are refused. Only such publishes
    /// [give way](crate::reclaiming) to another tenant. By default none does.
    #[inline]
    pub fn set_retried(&mut self, is_retried: bool) {
        self.context.is_retried = is_retried;
    }

    /// Makes all publishes count towards the total of `memory` until they have an outcome.
    pub fn charge_to(&mut self, mut memory: PublishMemory) {
        memory.add(self.memory.bytes());
        self.memory = memory;
    }

    /// Names the buffer to which the caller charges its publishes, if that is not the broker's.
    pub fn set_publish_buffer(&mut self, buffer: &Pool) {
        self.context.publish_buffer = buffer.clone();
    }

    pub fn session(&self) -> &Session {
        &self.context.session
    }

    /// The outbox, which becomes ready when [`Self::next_event`] has more.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.context.inbox.outbox
    }

    /// Returns the next event, if there is one. Links make progress only through this call.
    pub fn next_event(&mut self) -> Option<LinkEvent<T>> {
        if self.events.is_empty() {
            self.collect();
        }
        let event = self.events.pop_front()?;
        self.unconfirmed -= usize::from(matches!(event, LinkEvent::Published { .. }));
        Some(event)
    }

    /// Waits for the next event. This is cancel-safe.
    pub async fn event(&mut self) -> LinkEvent<T> {
        loop {
            if let Some(event) = self.next_event() {
                return event;
            }
            self.context.inbox.outbox.ready().await;
        }
    }

    /// The number of publishes whose outcome the caller has not taken yet.
    pub fn unconfirmed(&self) -> usize {
        self.unconfirmed
    }

    /// The memory of the publishes that have no outcome.
    pub fn unconfirmed_bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns for how long the client must stop publishing because it has exceeded a rate limit since the last call.
    pub fn take_throttle(&mut self) -> Duration {
        std::mem::take(&mut self.throttle)
    }

    /// Returns the shard that owns the topics of all open links, if they are few and there is one.
    pub fn shard(&self) -> Option<usize> {
        const MAX_COMPARED: usize = 16;
        if self.producers.len() + self.consumers.len() > MAX_COMPARED {
            return None;
        }
        let broker = &self.context.gateway.broker;
        let of_producers = self.producers.values().filter_map(|link| broker.shard_with(link.local()?.mailbox()));
        let of_consumers = self.consumers.values().filter_map(|link| broker.shard_with(&link.local()?.mailbox));
        let mut shards = of_producers.chain(of_consumers);
        shards.next().filter(|first| shards.all(|shard| shard == *first))
    }

    /// Frees the buffers that are not in use.
    pub fn shrink(&mut self) {
        self.taken = Vec::new();
        self.events.shrink_to_fit();
        self.producers.shrink_to_fit();
        self.consumers.shrink_to_fit();
        self.producers.values_mut().for_each(|link| link.shrink());
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn collect(&mut self) {
        let notices = std::mem::take(&mut *self.context.inbox.notices.lock());
        let mut released = 0;
        for notice in notices {
            match notice {
                Notice::Producer(id, opened) => self.on_producer_opened(id, opened),
                Notice::Consumer(id, opened) => self.on_consumer_opened(id, opened),
                Notice::Remote(item) => released += self.on_item(item),
                Notice::Reclaimed(id) => self.on_reclaimed(id),
                Notice::Dropped(id) => self.on_dropped(id),
            }
        }
        let mut taken = std::mem::take(&mut self.taken);
        self.outbox().take(&mut taken);
        for item in taken.drain(..) {
            released += self.on_item(item);
        }
        self.taken = taken;
        if released > 0 {
            self.outbox().written(released);
        }
    }

    /// Returns the item's weight, or 0 if the item is passed on to the caller.
    fn on_item(&mut self, item: Outgoing) -> usize {
        let weight = item.weight();
        match item {
            Outgoing::Message(entry) => return self.on_entry(entry, weight),
            Outgoing::Receipt { producer_id, sequence_id, position, first_index, .. } => {
                self.on_answer(Incarnation(producer_id), sequence_id, Ok((position, first_index)));
            }
            Outgoing::SendError { producer_id, sequence_id, error } => {
                self.on_answer(Incarnation(producer_id), sequence_id, Err(error));
            }
            Outgoing::AckResponse { consumer_id, request_id, error } => {
                let result = error.map_or(Ok(()), |(kind, message)| Err(BrokerError::new(kind, &*message)));
                self.on_acked(Incarnation(consumer_id), request_id, result);
            }
            Outgoing::CloseProducer { producer_id, .. } => self.on_producer_closed(Incarnation(producer_id)),
            Outgoing::CloseConsumer { consumer_id, .. } => self.on_consumer_closed(Incarnation(consumer_id)),
            Outgoing::ReachedEnd { consumer_id } => self.on_end(Incarnation(consumer_id)),
            Outgoing::ActiveConsumerChange { consumer_id, is_active } => {
                self.on_active(Incarnation(consumer_id), is_active)
            }
            // A migrated topic closes its links, and then refuses them.
            Outgoing::Migrated { .. } => {}
        }
        weight
    }
}

impl Inbox {
    fn push(&self, notice: Notice) {
        if let Notice::Remote(item) = &notice {
            self.outbox.charge(item.weight());
        }
        self.notices.lock().push(notice);
        self.outbox.wake();
    }
}

impl Incarnation {
    const COUNTER_BITS: u32 = 20;

    fn first(link: u64) -> Self {
        Incarnation(link << Self::COUNTER_BITS)
    }

    fn link(self) -> u64 {
        self.0 >> Self::COUNTER_BITS
    }

    fn next(self) -> Self {
        Incarnation(Self::first(self.link()).0 | ((self.0 + 1) % (1 << Self::COUNTER_BITS)))
    }
}
