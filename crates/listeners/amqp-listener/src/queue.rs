//! A queue as one broker knows it: its topic, its depth, and what the connections of this broker tell each other.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use amq_protocol::types::AMQPValue;
use broker::api::work_queue::{
    DEFAULT_STRICT_PRIORITY, HIGH_PRIORITY, MAX_STRICT_PRIORITY, PRIORITY, Return, Returns, Worker,
};
use broker::api::{
    Broker, BrokerError, BrokerErrorKind, Domain, Feature, NamespaceName, NewConsumer, Outbox, SubscribeOptions,
    SubscriptionFlag, TopicName, is_system, wire,
};
use broker::stats::{ConsumerStats, StatsDetail, SubscriptionStats, TopicStats};
use futures_util::future::join_all;
use gateway::{Links, Message, ProducerId, ProducerOptions, Property, new_consumer, now_ms};
use metadata::Expected;
use parking_lot::{Mutex, RwLock};
use pulsar_proto::topic_name::encode_form;
use runtime::{HashMap, TaskKind};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::content::{Content, delivery_time_ms};
use crate::exception::{Code, Exception};
use crate::policies::Applied;
use crate::properties::Field;
use crate::records::{Overflow, QueueSpec};
use crate::retries::Cause;
use crate::sweeping::Sweeper;
use crate::{delaying, streams};

/// The subscription of every queue.
pub(crate) const SUBSCRIPTION: &str = gateway::QUEUE_SUBSCRIPTION;

/// The key in a consumer's metadata that says what it is for. Through it, all brokers see who consumes exclusively.
const PURPOSE: &str = "amqp";
pub(crate) const CONSUME: &str = "consume";
pub(crate) const CONSUME_EXCLUSIVELY: &str = "consume-exclusively";
pub(crate) const GET: &str = "get";
pub(crate) const SWEEP: &str = "sweep";

/// The keys in a consumer's metadata that only the management API reads.
pub(crate) const PEER: &str = "amqp.peer";
pub(crate) const CHANNEL: &str = "amqp.channel";
pub(crate) const PREFETCH: &str = "amqp.prefetch";
pub(crate) const NO_ACK: &str = "amqp.no-ack";

/// For how long another broker may still list a consumer that has been closed here.
const CLOSING_MS: u64 = 5000;

/// For how long a message waits for [`Queue::prepare_for`], which needs the metadata store.
const FLAG_PATIENCE: Duration = Duration::from_millis(500);

const FLAG_RETRY_DELAY: Duration = Duration::from_secs(10);

const WITH_CONSUMERS: StatsDetail =
    StatsDetail { publishers: false, consumers: true, backlog_size: false, earliest_time: false };

pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) topic: TopicName,
    /// Its first record on this broker. The arguments that can change, and the role, are in [`Self::current`].
    pub(crate) spec: QueueSpec,
    /// The flag spares a queue that has never changed the lock.
    changed: RwLock<Option<Arc<Changed>>>,
    has_changed: AtomicBool,
    pub(crate) sweeper: Sweeper,
    pub(crate) room: Mutex<Room>,
    /// The earliest turn of the next single active consumer.
    free_turn: AtomicU64,
    /// When the queue was last declared or read, as far as this broker knows.
    pub(crate) used_ms: AtomicU64,
    /// When this broker last told the others of such a use.
    pub(crate) announced_ms: AtomicU64,
    /// The version of its record up to which `used_ms` includes the uses on other brokers.
    pub(crate) record_version: Mutex<Expected>,
    /// Held while a use is noted, and from the decision that the queue has expired until it is deleted.
    pub(crate) expiry: tokio::sync::Mutex<()>,
    is_deleted: AtomicBool,
    pub(crate) question: crate::vhost::confirming::Question,
    /// See [`Queue::may_discard`].
    is_suspended: AtomicBool,
    /// Whether the subscription has [`SubscriptionFlag::TwoPriorities`], or is being given it.
    has_two_priorities: AtomicBool,
    /// The same for [`SubscriptionFlag::StrictPriorities`] and [`SubscriptionFlag::Chunks`].
    has_strict_priorities: AtomicBool,
    has_chunks: AtomicBool,
    /// A bit for each strict priority that this broker has published.
    published_priorities: AtomicU32,
    /// Whether an auto-delete queue has had a consumer.
    pub(crate) was_consumed: AtomicBool,
    /// Whether this broker has made sure that all others know the queue.
    pub(crate) is_announced: AtomicBool,
    /// Whether the log has warned that its dead letters go round in a cycle.
    pub(crate) has_logged_cycle: AtomicBool,
    /// The names of cancelled consumers, each with the time at which it was closed. Until then it stays in the
    /// subscription for the sake of its unacknowledged messages.
    cancelled: Mutex<HashMap<String, Option<u64>>>,
}

/// A queue that a policy or an import has changed.
pub(crate) struct Changed {
    stored: QueueSpec,
    by_policy: Option<Applied>,
}

/// A queue as it is now, with its policy applied.
pub(crate) enum Current<'a> {
    Unchanged(&'a QueueSpec),
    Changed(Arc<Changed>),
}

/// What the expiry of a message follows from, whatever TTL its queue has. No producer's clock has a part in it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Times {
    /// See [`Message::arrival_ms`]. A message without it does not expire.
    arrival_ms: Option<u64>,
    /// The Unix time at which its delay ends.
    due_ms: Option<u64>,
    own_ttl_ms: Option<u64>,
}

/// What a queue that rejects its overflow accepts before its depth is read again.
#[derive(Default)]
pub(crate) struct Room {
    messages: u64,
    bytes: u64,
}

/// The state of a queue's subscription. A batch counts as one in the backlog, and as its messages once it is delivered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth {
    /// The entries that are due and not acknowledged.
    pub(crate) backlog: u64,
    /// The entries that wait for their first delivery time, or for a retry.
    pub(crate) delayed: u64,
    /// Whether too many messages are unacknowledged or wait for a retry, so that no new one is sent.
    pub(crate) is_blocked: bool,
    pub(crate) unacked: u64,
    pub(crate) consumers: usize,
    /// How many messages those consumers are waiting for.
    pub(crate) permits: u64,
    pub(crate) has_exclusive_consumer: bool,
    /// Whether a message may count as several entries. It is known only for queues with a length limit, and for streams.
    pub(crate) has_chunks: bool,
    /// The size of the whole topic, which is at least that of the bodies as they were sent. [`Depth::of`] leaves it 0.
    pub(crate) topic_bytes: u64,
    /// The messages that the topic has taken and the subscription has sent. [`Depth::of`] leaves out the former.
    pub(crate) traffic: u64,
    /// The queue has just moved, and may have more consumers and unacknowledged messages.
    is_provisional: bool,
}

impl Queue {
    pub(crate) fn new(name: String, topic: TopicName, spec: QueueSpec) -> Queue {
        Queue {
            name,
            topic,
            spec,
            changed: RwLock::default(),
            has_changed: AtomicBool::new(false),
            sweeper: Sweeper::default(),
            room: Mutex::default(),
            free_turn: AtomicU64::new(0),
            used_ms: AtomicU64::new(now_ms()),
            announced_ms: AtomicU64::new(0),
            record_version: Mutex::new(Expected::Absent),
            expiry: tokio::sync::Mutex::default(),
            is_deleted: AtomicBool::new(false),
            question: Default::default(),
            is_suspended: AtomicBool::new(false),
            has_two_priorities: AtomicBool::new(false),
            has_strict_priorities: AtomicBool::new(false),
            has_chunks: AtomicBool::new(false),
            published_priorities: AtomicU32::new(0),
            was_consumed: AtomicBool::new(false),
            is_announced: AtomicBool::new(false),
            has_logged_cycle: AtomicBool::new(false),
            cancelled: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn current(&self) -> Current<'_> {
        let changed = if self.has_changed.load(Relaxed) { self.changed.read().clone() } else { None };
        changed.map_or(Current::Unchanged(&self.spec), Current::Changed)
    }

    /// Returns its latest record, without the policy.
    pub(crate) fn stored(&self) -> QueueSpec {
        self.changed.read().as_ref().map_or(&self.spec, |changed| &changed.stored).clone()
    }

    pub(crate) fn change(&self, stored: QueueSpec, by_policy: Option<Applied>) {
        if self.current().arguments.expires_ms.is_none() {
            // Its uses have not been noted.
            self.used_ms.store(now_ms(), Relaxed);
        }
        let has_changed = by_policy.is_some() || stored != self.spec;
        *self.changed.write() = has_changed.then(|| Arc::new(Changed { stored, by_policy }));
        self.has_changed.store(has_changed, Relaxed);
        *self.room.lock() = Room::default();
    }

    pub(crate) fn has_policy(&self) -> bool {
        matches!(self.current(), Current::Changed(changed) if changed.by_policy.is_some())
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.spec.arguments.stream.is_some()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Relaxed)
    }

    /// Whether the queue's limits are in force. They are not if the last [`Self::stats`] found that the topic is restored
    /// or has its policies in doubt. Sweeps and consumers read the statistics before their first message.
    pub(crate) fn may_discard(&self) -> bool {
        !self.is_suspended.load(Relaxed)
    }

    pub(crate) fn mark_deleted(&self) {
        self.is_deleted.store(true, Relaxed);
        self.sweeper.wake();
    }

    /// Asks the topic's owner. Only the consumers that clients have started and not cancelled are listed.
    ///
    /// # Errors
    /// `TopicNotFound` or `SubscriptionNotFound` if an operator has deleted one of them.
    pub(crate) async fn stats(&self, broker: &Broker) -> Result<(TopicStats, SubscriptionStats), BrokerError> {
        let detail =
            StatsDetail { backlog_size: self.current().arguments.reject_above_bytes.is_some(), ..WITH_CONSUMERS };
        let mut stats = patiently(|| broker.topic_stats_with(&self.topic, detail)).await?;
        let is_restored = stats.subscriptions.contains_key(broker::api::HOLDING_CURSOR);
        self.is_suspended.store(is_restored || stats.policies_in_doubt, Relaxed);
        let Some(mut subscription) = stats.subscriptions.remove(SUBSCRIPTION) else {
            let message = format!("{} has no subscription {SUBSCRIPTION}: declare the queue again", self.topic);
            return Err(BrokerError::new(BrokerErrorKind::SubscriptionNotFound, message));
        };
        for (name, reader) in &mut stats.subscriptions {
            if self.is_stream() && name.starts_with(streams::READER_PREFIX) {
                subscription.consumers.append(&mut reader.consumers);
            }
        }
        let cancelled = self.cancelled.lock();
        subscription.consumers.retain(|consumer| {
            !has_purpose(consumer, GET)
                && !has_purpose(consumer, SWEEP)
                && !wire::is_cancelled(&consumer.metadata)
                && !cancelled.contains_key(&consumer.consumer_name)
        });
        Ok((stats, subscription))
    }

    pub(crate) async fn depth(&self, broker: &Broker) -> Result<Depth, BrokerError> {
        let (topic, subscription) = self.stats(broker).await?;
        let depth = Depth::of(&subscription);
        Ok(Depth {
            has_chunks: depth.has_chunks || topic.msg_chunk_published || self.has_chunks.load(Relaxed),
            topic_bytes: topic.storage_size,
            traffic: depth.traffic + topic.msg_in_counter,
            ..depth
        })
    }

    /// Takes the room for a message, if the queue is known to have it. Only a queue that rejects its overflow can lack it.
    pub(crate) fn take_known_room(&self, bytes: u64) -> bool {
        let arguments = &self.current().arguments;
        arguments.overflow == Overflow::DropHead
            || arguments.max_length.or(arguments.reject_above_bytes).is_none()
            || self.room.lock().take(bytes)
    }

    /// Like [`Self::take_known_room`], but asks the topic's owner. The caller's own messages must have been stored.
    pub(crate) async fn take_room(&self, broker: &Broker, bytes: u64) -> Result<bool, BrokerError> {
        let mut room = self.measure_room(broker).await?;
        let fits = room.take(bytes);
        *self.room.lock() = room;
        Ok(fits)
    }

    /// Returns what the limits leave now. The messages count with the average stored size of the backlog.
    async fn measure_room(&self, broker: &Broker) -> Result<Room, BrokerError> {
        let (arguments, (_, subscription)) = (&self.current().arguments, self.stats(broker).await?);
        let depth = Depth::of(&subscription);
        // As in RabbitMQ 4.3, the messages that wait for their time in a quorum queue take room too.
        let messages = depth.ready() + if arguments.quorum { depth.delayed } else { 0 };
        let bytes = messages * (subscription.backlog_size.max(0) as u64 / subscription.msg_backlog.max(1));
        let left = |limit: Option<u64>, used| limit.map_or(u64::MAX, |limit| limit.saturating_sub(used));
        Ok(Room { messages: left(arguments.max_length, messages), bytes: left(arguments.reject_above_bytes, bytes) })
    }

    /// Whether the owner knows a consumer, and has no permit of it.
    pub(crate) async fn lacks_permits_of(&self, broker: &Broker, consumer: &str) -> Result<bool, BrokerError> {
        let stats = patiently(|| broker.topic_stats_with(&self.topic, WITH_CONSUMERS)).await?;
        let mut all = stats.subscriptions.get(SUBSCRIPTION).into_iter().flat_map(|one| &one.consumers);
        Ok(all.any(|one| one.consumer_name == consumer && one.available_permits <= 0))
    }

    /// Like [`Self::depth`], but waits for the consumers of a queue that has moved. Its owner limits that wait.
    pub(crate) async fn settled_depth(&self, broker: &Broker) -> Result<Depth, BrokerError> {
        loop {
            match self.depth(broker).await? {
                depth if depth.is_provisional => sleep(Duration::from_millis(50)).await,
                depth => return Ok(depth),
            }
        }
    }

    /// Returns the request for a consumer that starts now.
    pub(crate) fn new_consumer(&self, purpose: &str, outbox: &Arc<Outbox>) -> NewConsumer {
        let (arguments, is_sweeper) = (&self.current().arguments, purpose == SWEEP);
        let worker = Worker {
            is_sweeper,
            // Each sweep would read the whole backlog.
            max_priority: arguments.max_priority.filter(|_| !is_sweeper).unwrap_or(0),
            turn: match purpose {
                CONSUME if arguments.single_active_consumer => Some(self.next_turn()),
                // The latest comes first, because a broker that hung brings back a consumer that has been replaced.
                CONSUME_EXCLUSIVELY => Some(u64::MAX - self.next_turn()),
                _ => None,
            },
            preempts: arguments.quorum && arguments.single_active_consumer,
        };
        NewConsumer {
            metadata: [(PURPOSE.to_owned(), purpose.to_owned())].into(),
            options: SubscribeOptions {
                worker: Some(worker),
                wants_entry_metadata: true,
                ..SubscribeOptions::default()
            },
            ..new_consumer(self.topic.clone(), SUBSCRIPTION, outbox)
        }
    }

    /// Consumers that start in one millisecond need different turns, or they could change places when the queue moves.
    fn next_turn(&self) -> u64 {
        self.free_turn.fetch_max(now_ms(), Relaxed);
        self.free_turn.fetch_add(1, Relaxed)
    }

    pub(crate) fn open_producer<T>(&self, links: &mut Links<T>) -> ProducerId {
        if self.name == delaying::TOPIC {
            return links.internal_producer(self.topic.clone());
        }
        // A queue's topic without its subscription would confirm messages that nobody gets.
        links.producer(self.topic.clone(), ProducerOptions { needs_existing_topic: true, ..ProducerOptions::default() })
    }

    /// Like [`Links::publish`], with a producer of [`Self::open_producer`].
    pub(crate) fn publish<T>(&self, links: &mut Links<T>, producer: ProducerId, message: &Message, token: T) {
        let message = self.as_stored(links.session().broker(), message);
        if may_need_chunks(links.session().broker(), &message) || self.name == delaying::TOPIC {
            links.publish_in_chunks(producer, &message, token);
        } else {
            links.publish(producer, &message, token);
        }
    }

    /// Returns a message as this queue stores it.
    fn as_stored<'a>(&self, broker: &Broker, message: &'a Message) -> Cow<'a, Message> {
        let mut message = Cow::Borrowed(message);
        if let Some(priority) = self.priority_of(broker, &message) {
            message.to_mut().properties.insert(0, Property::new(PRIORITY, priority.to_string()));
        }
        if self.spec.arguments.quorum
            && let Some(due_ms) = delivery_time_ms(&message)
            && due_ms > message.deliver_at_ms.unwrap_or(message.publish_time_ms)
        {
            message.to_mut().deliver_at_ms = Some(due_ms);
        }
        message
    }

    /// Starts storing the flags that a message is the first to need. Until then, a quorum queue is spared reading ahead
    /// for its priorities, and a length limit is spared counting chunks.
    pub(crate) fn prepare_for(self: &Arc<Self>, broker: &Broker, message: &Message) -> Option<JoinHandle<()>> {
        let arguments = &self.current().arguments;
        let is_first_urgent =
            arguments.quorum && arguments.max_priority.is_none() && self.begins_priorities(broker, message);
        let is_first_large = may_need_chunks(broker, message)
            && (self.is_stream() || arguments.max_length.or(arguments.max_length_bytes).is_some())
            && !self.has_chunks.swap(true, Relaxed);
        (is_first_urgent || is_first_large).then(|| {
            let (queue, broker) = (Arc::clone(self), broker.clone());
            runtime::spawn(TaskKind::Job("AMQP queue flags"), async move {
                while let Err(error) = patiently(|| queue.store_flags(&broker)).await
                    && !queue.is_deleted()
                {
                    debug!(topic = %queue.topic, %error, "cannot store the flags of an AMQP queue, trying again");
                    sleep(FLAG_RETRY_DELAY).await;
                }
            })
        })
    }

    /// Whether a message is the first that needs the priorities of a quorum queue. Many clients give all their messages the
    /// priority 0, so a low one matters only beside another.
    fn begins_priorities(&self, broker: &Broker, message: &Message) -> bool {
        let is_strict = broker.cluster_version().allows(Feature::AmqpStrictPriorities);
        let flag = if is_strict { &self.has_strict_priorities } else { &self.has_two_priorities };
        if flag.load(Relaxed) {
            return false;
        }
        let priority = self.priority_of(broker, message).unwrap_or(DEFAULT_STRICT_PRIORITY);
        let bit = 1 << priority.min(MAX_STRICT_PRIORITY);
        let is_mixed = self.published_priorities.load(Relaxed) != bit
            && self.published_priorities.fetch_or(bit, Relaxed) & !bit != 0;
        (priority >= HIGH_PRIORITY || is_strict && is_mixed) && !flag.swap(true, Relaxed)
    }

    async fn store_flags(&self, broker: &Broker) -> Result<(), BrokerError> {
        let mut properties = broker.subscription_properties(&self.topic, SUBSCRIPTION).await?;
        for (is_set, flag) in [
            (&self.has_two_priorities, SubscriptionFlag::TwoPriorities),
            (&self.has_strict_priorities, SubscriptionFlag::StrictPriorities),
            (&self.has_chunks, SubscriptionFlag::Chunks),
        ] {
            if is_set.load(Relaxed) {
                properties.extend(flag.to_properties());
            }
        }
        broker.set_subscription_properties(&self.topic, SUBSCRIPTION, properties).await
    }

    /// Returns the priority of a message if it matters in this queue.
    fn priority_of(&self, broker: &Broker, message: &Message) -> Option<u8> {
        let arguments = &self.current().arguments;
        if arguments.max_priority.is_none() && !arguments.quorum {
            return None;
        }
        let priority = *Content::of(message, &self.name).properties().get(Field::Priority)?.first()?;
        let matters = arguments.max_priority.is_some()
            || priority >= HIGH_PRIORITY
            || priority != DEFAULT_STRICT_PRIORITY && broker.cluster_version().allows(Feature::AmqpStrictPriorities);
        matters.then_some(priority)
    }

    /// Returns the earlier of the times at which the queue's and the message's TTL end. Both begin after its delay.
    pub(crate) fn expiry_ms(&self, times: Times) -> Option<u64> {
        let arrival_ms = times.arrival_ms?;
        let spec = self.current();
        let by_queue = spec.earlier_ttls.at(arrival_ms, spec.arguments.message_ttl_ms);
        let ttl_ms = by_queue.into_iter().chain(times.own_ttl_ms).min()?;
        Some(arrival_ms.max(times.due_ms.unwrap_or(0)).saturating_add(ttl_ms))
    }

    pub(crate) fn has_expired(&self, message: &Message, at_ms: u64) -> bool {
        self.expiry_ms(Times::of(message)).is_some_and(|expiry| expiry < at_ms && expiry < runtime::clock::agreed_ms())
            && self.may_discard()
    }

    /// Whether a message that has failed so many times is delivered no more.
    pub(crate) fn exceeds_delivery_limit(&self, failures: u32) -> bool {
        self.current().arguments.effective_delivery_limit().is_some_and(|limit| u64::from(failures) > limit)
            && self.may_discard()
    }

    /// Returns how a message goes back to this queue that has failed so many times before.
    pub(crate) fn return_of(&self, broker: &Broker, cause: Cause, failures: u32) -> Return {
        if self.has_retries(broker) { self.current().delayed_retry().decide(cause, failures) } else { Return::FAILURE }
    }

    /// Adds the headers in which a quorum queue tells how often a message has come back.
    pub(crate) fn show_returns(&self, broker: &Broker, returns: Returns, content: &mut Content) {
        if returns.all > 0 && self.has_retries(broker) {
            content.set_header("x-acquired-count", AMQPValue::LongLongInt(returns.all.into()));
        }
        if returns.failures > 0 && self.spec.arguments.quorum {
            content.set_header("x-delivery-count", AMQPValue::LongLongInt(returns.failures.into()));
        }
    }

    fn has_retries(&self, broker: &Broker) -> bool {
        self.spec.arguments.quorum && broker.cluster_version().allows(Feature::AmqpQuorumRetries)
    }

    pub(crate) fn note_cancelled(&self, consumer: &str) {
        self.cancelled.lock().insert(consumer.to_owned(), None);
    }

    pub(crate) fn note_closed(&self, consumer: String) {
        let (mut cancelled, now) = (self.cancelled.lock(), now_ms());
        if cancelled.len() == cancelled.capacity() {
            cancelled.retain(|_, closed_ms| closed_ms.is_none_or(|at| now < at + CLOSING_MS));
        }
        cancelled.insert(consumer, Some(now));
    }
}

impl Current<'_> {
    pub(crate) fn by_policy(&self) -> Option<&Applied> {
        let Current::Changed(changed) = self else { return None };
        changed.by_policy.as_ref()
    }
}

impl Deref for Current<'_> {
    type Target = QueueSpec;

    #[inline]
    fn deref(&self) -> &QueueSpec {
        match self {
            Current::Unchanged(spec) => spec,
            Current::Changed(changed) => changed.by_policy.as_ref().map_or(&changed.stored, |applied| &applied.spec),
        }
    }
}

impl Times {
    pub(crate) fn of(message: &Message) -> Times {
        Times {
            arrival_ms: message.arrival_ms(),
            due_ms: message.deliver_at_ms,
            own_ttl_ms: message.expires_at_ms().map(|at_ms| at_ms.saturating_sub(message.publish_time_ms)),
        }
    }
}

impl Room {
    /// Returns whether a message of this size fits.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        let fits = self.messages > 0 && self.bytes >= bytes;
        if fits {
            *self = Room { messages: self.messages - 1, bytes: self.bytes - bytes };
        }
        fits
    }
}

impl Depth {
    pub(crate) fn of(subscription: &SubscriptionStats) -> Depth {
        let consumers = &subscription.consumers;
        Depth {
            backlog: subscription.msg_backlog_no_delayed,
            delayed: subscription.msg_delayed,
            is_blocked: subscription.blocked_subscription_on_unacked_msgs,
            unacked: subscription.unacked_messages,
            consumers: consumers.len(),
            permits: consumers.iter().map(permits_of).sum(),
            has_exclusive_consumer: consumers.iter().any(|consumer| has_purpose(consumer, CONSUME_EXCLUSIVELY)),
            has_chunks: SubscriptionFlag::Chunks.is_in(&subscription.subscription_properties),
            topic_bytes: 0,
            traffic: subscription.msg_out_counter,
            is_provisional: subscription.consumers_returning,
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.consumers == 0 && !self.is_provisional
    }

    pub(crate) fn ready(&self) -> u64 {
        self.backlog.saturating_sub(self.unacked)
    }
}

/// Calls [`Queue::prepare_for`], and returns the wait for it if there is one. That is short, because storing the message
/// matters more.
pub(crate) fn prepare(
    queues: &[Arc<Queue>],
    broker: &Broker,
    message: &Message,
) -> Option<impl Future<Output = ()> + use<>> {
    let tasks = Vec::from_iter(queues.iter().filter_map(|queue| queue.prepare_for(broker, message)));
    (!tasks.is_empty()).then(|| Box::pin(async { _ = timeout(FLAG_PATIENCE, join_all(tasks)).await }))
}

/// A message is not split if its properties take more than half of an entry.
pub(crate) fn may_need_chunks(broker: &Broker, message: &Message) -> bool {
    message.body.len() > broker.config().max_message_bytes / 2
}

pub(crate) fn has_purpose(consumer: &ConsumerStats, purpose: &str) -> bool {
    consumer.metadata.get(PURPOSE).is_some_and(|its| its == purpose)
}

fn permits_of(consumer: &ConsumerStats) -> u64 {
    if consumer.blocked_consumer_on_unacked_msgs { 0 } else { consumer.available_permits.max(0) as u64 }
}

/// Returns the topic of a queue. A name with a slash or a percent sign is encoded as in a URL.
pub(crate) fn topic_of(namespace: &NamespaceName, queue: &str) -> Result<TopicName, Exception> {
    let local = local_name_of(queue);
    match TopicName::of(Domain::Persistent, namespace, &local) {
        Ok(topic) if is_system(&topic) || queue.starts_with("__") => {
            Err(Code::AccessRefused.because(format!("queue name '{queue}' is reserved for the broker's topics")))
        }
        Ok(topic) if topic.local_name() == local => Ok(topic),
        Ok(_) | Err(_) => Err(Code::PreconditionFailed.because(format!("'{queue}' cannot be the name of a topic"))),
    }
}

/// Returns the name of a queue's topic, without its namespace.
pub(crate) fn local_name_of(queue: &str) -> String {
    if queue.contains(['/', '%']) { encode_form(queue) } else { queue.to_owned() }
}

/// Repeats a request for up to 20 seconds while its topic is between owners.
pub(crate) async fn patiently<T, F>(mut request: impl FnMut() -> F) -> Result<T, BrokerError>
where
    F: Future<Output = Result<T, BrokerError>>,
{
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        match Box::pin(request()).await {
            Err(error) if error.kind == BrokerErrorKind::ServiceNotReady && Instant::now() < deadline => {
                if error.is_stopping() {
                    return Err(error);
                }
                sleep(Duration::from_millis(100)).await;
            }
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_begins_when_a_delayed_message_is_due() {
        let mut spec = QueueSpec::default();
        spec.arguments.message_ttl_ms = Some(50);
        let queue = Queue::new("q".to_owned(), TopicName::parse("q").unwrap(), spec);
        for (due_ms, own_ttl_ms, expected) in
            [(None, None, 1050), (Some(7), None, 1050), (Some(3000), None, 3050), (Some(3000), Some(20), 3020)]
        {
            assert_eq!(queue.expiry_ms(Times { arrival_ms: Some(1000), due_ms, own_ttl_ms }), Some(expected));
        }
    }
}
