//! Transactional messages: their requests, and the driver on the broker that owns the half messages.
//!
//! The driver knows every undecided half message, without its body, and `decider` chooses what happens to it. A commit
//! moves the message to the schedule, due at once, which deals with partitions that are slow or elsewhere.
//!
//! Producers end a transaction with a one-way request. If that is lost, a check asks them again.

mod decider;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Access, BrokerError, Charge, Position, Purpose, Session, SubscriptionType, TopicName};
use futures_util::StreamExt as _;
use futures_util::future::{Either, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use gateway::{ConsumerId, LinkEvent, Links, now_ms};
use parking_lot::Mutex;
use runtime::{HashMap, random};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval};
use tracing::{debug, warn};

use self::decider::{Decider, Effect, Event, Outcome};
use crate::client::Client;
use crate::held::{self, Envelope, Gone, OWNERSHIP_INTERVAL, Transaction, Unwrapped, sleep_until_ms};
use crate::listener::Shared;
use crate::mapping::{Entry, UNIQUE_KEY};
use crate::publisher::Publisher;
use crate::refusal::Refusal;
use crate::wire::{Command, Placement, Properties, code, message_id, request};
use crate::{TransactionSettings, names};

/// The property that makes a message transactional.
pub(crate) const IS_PREPARED: &str = "TRAN_MSG";
const PRODUCER_GROUP: &str = "PGROUP";
const CHECK_TIMES: &str = "TRANSACTION_CHECK_TIMES";

/// The property with which a producer chooses the time to the first check.
const FIRST_CHECK_SECONDS: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";

/// The values of `commitOrRollback`.
const UNKNOWN: i32 = 0;
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

/// The most undecided transactions of one namespace.
const MAX_UNDECIDED: usize = 100_000;

/// What an undecided transaction takes of its tenant's memory, besides its names.
const HALF_BYTES: usize = 256;

/// The most ends that wait for the driver, and the most that wait there for their half messages.
const MAX_WAITING_ENDS: usize = 4096;
const END_PATIENCE: Duration = Duration::from_secs(20);

/// The most committed messages that are on their way to the schedule.
const MAX_RELEASING: usize = 32;

const PERMITS: u32 = 256;

/// How the connections reach the driver.
pub(crate) struct Transactions {
    ends: mpsc::Sender<End>,
    /// A token for each namespace, of which each of its undecided transactions has a clone.
    counters: Mutex<HashMap<String, Arc<()>>>,
}

/// A producer's decision.
pub(crate) struct End {
    id: u64,
    outcome: Outcome,
    producer_group: String,
    session: Session,
}

/// What is in memory of a half message.
struct Half {
    position: Position,
    partition: TopicName,
    producer_group: String,
    sent_ms: u64,
    _counted: Arc<()>,
    _memory: Charge,
}

/// Where a half message goes.
enum Destination {
    Schedule,
    Undeliverable,
}

/// The state of one tenure.
struct Driver<'a> {
    shared: &'a Shared,
    links: &'a mut Links<()>,
    consumer: ConsumerId,
    decider: Decider<Half>,
    /// Ends that have overtaken their half messages, or whose transactions are decided already.
    early: HashMap<u64, (End, Instant)>,
    to_check: VecDeque<(u64, u32)>,
    to_release: VecDeque<(u64, Destination)>,
    releasing: FuturesUnordered<LocalBoxFuture<'static, Event<Half>>>,
}

/// Returns the envelope of a half message, and removes the properties that have asked for one.
pub(crate) fn begin(
    client: &Client,
    partition: &TopicName,
    (topic, queue_id): (&str, u32),
    properties: &mut Properties,
    now_ms: u64,
) -> Result<Envelope, Refusal> {
    let disabled = || Refusal::new(code::NO_PERMISSION, "transactional messages are disabled by ropTransactionEnable");
    let settings = client.shared.settings.transactions.ok_or_else(disabled)?;
    properties.take(IS_PREPARED);
    let producer_group = names::group(properties.get(PRODUCER_GROUP).unwrap_or_default())?.to_owned();
    let counters = client.shared.transactions.counters.lock();
    if counters.get(partition.namespace_str()).is_some_and(|token| Arc::strong_count(token) > MAX_UNDECIDED) {
        return Err(Refusal::new(
            code::SYSTEM_BUSY,
            format!("the namespace has {MAX_UNDECIDED} undecided transactions"),
        ));
    }
    let memory = client.shared.broker.memory().account(partition.tenant(), Purpose::Coordination);
    // The driver charges it when it has read the half message.
    if let Err(exceeded) = memory.try_charge(bytes_of_half(partition, &producer_group)) {
        return Err(Refusal::new(code::SYSTEM_BUSY, format!("{exceeded}: end some of its transactions")));
    }
    // The first heartbeat may come long after the first check.
    client.join_producers(&producer_group)?;
    let first_check = properties.get(FIRST_CHECK_SECONDS).and_then(|seconds| seconds.parse::<u16>().ok());
    let first_check = first_check.map_or(settings.timeout, |seconds| Duration::from_secs(seconds.into()));
    let (high, low) = random::uuid().as_u64_pair();
    let mut envelope = Envelope::new(partition, now_ms + first_check.as_millis() as u64);
    envelope.transaction =
        Some(Transaction { id: (high ^ low) >> 1, producer_group, topic: topic.to_owned(), queue_id });
    Ok(envelope)
}

fn bytes_of_half(partition: &TopicName, producer_group: &str) -> usize {
    HALF_BYTES + partition.as_str().len() + producer_group.len()
}

/// Passes a producer's decision to the driver.
pub(crate) async fn end(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let outcome = match request.number("commitOrRollback")? {
        COMMIT => Outcome::Commit,
        ROLLBACK => Outcome::RollBack,
        UNKNOWN => return Ok(Command::success()),
        other => return Err(Refusal::invalid(format!("{other} is not an outcome of a transaction"))),
    };
    if let Some(owner) = client.other_owner(&client.shared.held.halves.name).await? {
        return client.forward(&owner, request).await;
    }
    let (id, producer_group) =
        (request.number("commitLogOffset")?, names::group(request.text("producerGroup")?)?.into());
    let end = End { id, outcome, producer_group, session: client.session.clone() };
    let passed = client.shared.transactions.ends.send_timeout(end, END_PATIENCE).await;
    passed.map(|()| Command::success()).map_err(|_| Refusal::new(code::SYSTEM_BUSY, "too many transactions are ending"))
}

pub(crate) async fn serve(shared: &Shared, mut ends: mpsc::Receiver<End>) -> Infallible {
    let Some(settings) = shared.settings.transactions else { std::future::pending().await };
    let tenure = async || {
        let mut links = Publisher::internal(&shared.gateway).links;
        let Err(reason) = Driver::new(shared, &mut links, settings).run(&mut ends).await;
        // Returns what is still queued to the broker's memory budget.
        links.outbox().close();
        reason
    };
    shared.held.halves.serve(&shared.broker, tenure).await
}

impl Transactions {
    pub(crate) fn new() -> (Transactions, mpsc::Receiver<End>) {
        let (ends, receiver) = mpsc::channel(MAX_WAITING_ENDS);
        (Transactions { ends, counters: Mutex::default() }, receiver)
    }

    /// The number of half messages that this broker is responsible for.
    pub(crate) fn undecided(&self) -> usize {
        self.counters.lock().values().map(|token| Arc::strong_count(token) - 1).sum()
    }
}

impl<'a> Driver<'a> {
    fn new(shared: &'a Shared, links: &'a mut Links<()>, settings: TransactionSettings) -> Driver<'a> {
        Driver {
            shared,
            consumer: shared.held.halves.subscribe(links, SubscriptionType::Exclusive),
            links,
            decider: Decider::new(settings),
            early: HashMap::default(),
            to_check: VecDeque::new(),
            to_release: VecDeque::new(),
            releasing: FuturesUnordered::new(),
        }
    }

    async fn run(&mut self, ends: &mut mpsc::Receiver<End>) -> Result<Infallible, BrokerError> {
        let mut ownership = interval(OWNERSHIP_INTERVAL);
        loop {
            let may_release = !self.to_release.is_empty() && self.releasing.len() < MAX_RELEASING;
            // All branches are cancel-safe. Finishing work comes before taking more, and a check is the last resort.
            runtime::select! {
                biased;
                now = ownership.tick() => {
                    self.shared.held.halves.check_owner(&self.shared.broker).await?;
                    held::expire_deletions(self.shared).await?;
                    self.early.retain(|_, (_, since)| now < *since + END_PATIENCE);
                    self.shared.transactions.counters.lock().retain(|_, token| Arc::strong_count(token) > 1);
                    self.feed(Event::Tick);
                }
                Some(event) = self.releasing.next() => self.feed(event),
                () = std::future::ready(()), if may_release => self.release_next().await,
                event = self.links.event() => self.on_link_event(event).await?,
                Some(end) = ends.recv() => self.on_end(end).await,
                () = std::future::ready(()), if !self.to_check.is_empty() => self.check_next().await,
                () = sleep_until_ms(self.decider.next_due_ms()) => self.feed(Event::Tick),
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn feed(&mut self, event: Event<Half>) {
        let mut effects = Vec::new();
        self.decider.on_event(now_ms(), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Check { id, number } => self.to_check.push_back((id, number)),
                Effect::Release { id } => self.to_release.push_back((id, Destination::Schedule)),
                Effect::Acknowledge(half) => held::acknowledge(self.links, self.consumer, half.position),
                Effect::SetAside { id } => self.to_release.push_back((id, Destination::Undeliverable)),
            }
        }
    }

    async fn on_link_event(&mut self, event: LinkEvent<()>) -> Result<(), BrokerError> {
        match event {
            LinkEvent::Subscribed { is_again: false, .. } => self.links.flow(self.consumer, PERMITS),
            LinkEvent::Subscribed { is_again: true, .. } => return Err(held::moved()),
            LinkEvent::ConsumerFailed { error, .. } => return Err(error),
            LinkEvent::Acked { .. } | LinkEvent::Published { .. } => {}
            LinkEvent::Entry { entry: stored, weight, .. } => {
                let (position, held) = (stored.position, self.shared.held.halves.unwrap(stored.position, stored.entry));
                self.links.outbox().written(weight);
                self.links.flow(self.consumer, 1);
                let Some(Unwrapped { envelope, partition, sent_ms, .. }) = held else { return Ok(()) };
                let Some(Transaction { id, producer_group, .. }) = envelope.transaction else { return Ok(()) };
                let namespace = partition.namespace_str().to_owned();
                let _counted = Arc::clone(self.shared.transactions.counters.lock().entry(namespace).or_default());
                let memory = self.shared.broker.memory().account(partition.tenant(), Purpose::Coordination);
                let _memory = memory.force_charge(bytes_of_half(&partition, &producer_group));
                let half = Half { position, partition, producer_group, sent_ms, _counted, _memory };
                self.feed(Event::Stored { id, half, first_check_ms: envelope.due_ms });
                if let Some((end, _)) = self.early.remove(&id) {
                    self.on_end(end).await;
                }
            }
        }
        Ok(())
    }

    async fn on_end(&mut self, end: End) {
        let Some(half) = self.decider.half(end.id) else {
            if self.early.len() < MAX_WAITING_ENDS {
                self.early.entry(end.id).or_insert((end, Instant::now()));
            }
            return;
        };
        if half.producer_group == end.producer_group && half.is_permitted(&end.session).await {
            self.feed(Event::Ended { id: end.id, outcome: end.outcome });
        }
    }

    async fn release_next(&mut self) {
        let Some((id, destination)) = self.to_release.pop_front() else { return };
        let started = async {
            let (half, Shared { held, broker, .. }) = (self.read(id).await?, self.shared);
            match destination {
                Destination::Schedule => {
                    let envelope = Envelope::new(&half.partition, now_ms()).sent_at(half.sent_ms);
                    held.hold(broker, envelope, half.entry).await.ok().map(Either::Left)
                }
                Destination::Undeliverable => {
                    let producer_group = &self.decider.half(id)?.producer_group;
                    warn!(topic = %half.partition, producer_group, "no producer has decided a transactional message: it is kept in the topic UNDELIVERABLE");
                    held.set_aside(broker, half).await.ok().map(Either::Right)
                }
            }
        };
        let durable = started.await;
        self.releasing.push(Box::pin(async move {
            let is_durable = if let Some(durable) = durable { durable.await.is_ok() } else { false };
            Event::Released { id, is_durable }
        }));
    }

    async fn check_next(&mut self) {
        let Some((id, number)) = self.to_check.pop_front() else { return };
        let Some(half) = self.decider.half(id) else { return };
        let is_asked = match self.shared.held.gone_since(&self.shared.broker, &half.partition, half.sent_ms).await {
            // A check would show the message to the producers of a new namespace of that name.
            Ok(Some(Gone::Namespace)) => return self.feed(Event::Ended { id, outcome: Outcome::RollBack }),
            Ok(Some(Gone::Topic) | None) => self.ask_producer(id, number).await.is_some(),
            Err(_) => false,
        };
        self.feed(Event::Checked { id, is_asked });
    }

    /// Sends a half message to a producer of its group. The producers take turns, because only one may know the outcome.
    async fn ask_producer(&self, id: u64, number: u32) -> Option<()> {
        let half = self.decider.half(id)?;
        let mut producers = self.shared.groups.producers(&half.producer_group);
        let first = (number as usize).checked_rem(producers.len())?;
        producers.rotate_left(first);
        for (session, pusher) in producers {
            if half.is_permitted(&session).await && pusher.push(check_request(self.read(id).await?, number)?) {
                return Some(());
            }
        }
        None
    }

    async fn read(&self, id: u64) -> Option<Unwrapped> {
        let stored = self.shared.broker.message(&self.shared.held.halves.name, self.decider.half(id)?.position).await;
        let stored =
            stored.inspect_err(|error| debug!(%error, "cannot read a half message, will try again")).ok()??;
        Unwrapped::of(Entry { metadata: stored.metadata, payload: stored.payload })
    }
}

impl Half {
    /// Only who may produce to the partition learns of the message, or decides about it.
    async fn is_permitted(&self, session: &Session) -> bool {
        session.authorize(&Access::produce(self.partition.clone())).await.is_ok()
    }
}

fn check_request(half: Unwrapped, number: u32) -> Option<Command> {
    let (Transaction { id, topic, queue_id, .. }, mut message) =
        (half.envelope.transaction?, half.entry.messages().next()?);
    let (host, stored_ms) = (([0, 0, 0, 0], 0).into(), half.entry.metadata.publish_time);
    let unique_key = message.properties.get(UNIQUE_KEY).map_or_else(|| message_id(host, id), str::to_owned);
    message.properties.set(IS_PREPARED, "true");
    message.properties.set(CHECK_TIMES, number.to_string());
    // A client finds the producer by this property, so it must not be among those that exceed the size limit.
    let group = message.properties.take(PRODUCER_GROUP)?;
    message.properties.set(PRODUCER_GROUP, group);
    let body = message.encode(&Placement { topic: &topic, queue_id, offset: 0, physical_offset: id, stored_ms, host });
    let request = Command::new(request::CHECK_TRANSACTION_STATE)
        .with("topic", &topic)
        .with("tranStateTableOffset", 0)
        .with("commitLogOffset", id)
        .with("msgId", &unique_key)
        .with("transactionId", &unique_key)
        .with("offsetMsgId", message_id(host, id));
    Some(Command { body: body.into(), ..request })
}
