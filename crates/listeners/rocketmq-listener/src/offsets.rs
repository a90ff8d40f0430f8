//! The offsets of consumer groups. A group is a subscription, and its offset is that of the first message that the
//! subscription has not acknowledged. So a group keeps its messages, and Pulsar's tools show and move it.
//!
//! Cursors count whole entries. An offset within a batch is also stored in a property of the subscription.
//!
//! Invariant: only entries that lie wholly before a committed offset are acknowledged.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use broker::api::{
    Access, Ack, AckId, AckRequest, BrokerError, BrokerErrorKind, Charge, Consumer, Fetch, FetchedEntry,
    InitialPosition, IsolationLevel, LogHandle, NewConsumer, OwnOutbox, Position, Purpose, SeekTo, SubscriptionType,
    TenantBudget, TopicName,
};
use runtime::HashMap;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::client::Client;
use crate::names;
use crate::reader::Reader;
use crate::refusal::Refusal;
use crate::wire::{Command, code};

/// The property of a subscription that holds an offset within its first unacknowledged entry.
const OFFSET_IN_BATCH: &str = "rocketmq.offset";

/// A new group starts at 0 in a queue that has all its messages, unless they are more than this. RocketMQ does so while
/// they are in memory, so that a consumer does not miss the first messages of a new topic or queue.
const YOUNG_QUEUE_MESSAGES: u64 = 100_000;

/// The most pairs of a group and a queue that one connection uses.
const MAX_GROUP_QUEUES: usize = 16_384;

/// The most positions that are remembered for the commits that pulls carry.
const MAX_PASSED: usize = 2048;

/// After this time without a request, a queue's reader drops what it has read ahead, and then its consumer is closed.
const READ_AHEAD_TIME: Duration = Duration::from_secs(4);
const MAX_IDLE: Duration = Duration::from_secs(60);

/// What one connection has open, by group and partition.
#[derive(Default)]
pub(crate) struct GroupQueues(RefCell<HashMap<(String, TopicName), Rc<GroupQueue>>>);

/// One connection's use of a queue for a group.
pub(crate) struct GroupQueue {
    group: String,
    partition: TopicName,
    used_at: Cell<Instant>,
    reader: RefCell<Option<KeptReader>>,
    /// For entries that have been pulled, in order: the offset after the entry, and its position.
    passed: RefCell<VecDeque<(u64, Position)>>,
    cursor: Mutex<Cursor>,
}

/// A reader between two pulls.
struct KeptReader {
    reader: Box<Reader>,
    /// The memory that is reserved for the entries that the reader has read ahead.
    charge: Option<Charge>,
    since: Instant,
}

#[derive(Default)]
struct Cursor {
    consumer: Option<Attached>,
    last: Last,
}

/// A consumer without permits. It acknowledges, and stands for the client in the topic's statistics.
struct Attached {
    consumer: Consumer,
    outbox: OwnOutbox,
}

/// What this connection last read or wrote. Others may have changed the offset since.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Last {
    #[default]
    Unknown,
    /// The client was told that the group has no offset.
    Absent,
    /// It was read, or a pull has carried it. It may not be durable yet.
    Offset(u64),
    /// It was committed, and is durable.
    Committed(u64),
}

/// Returns the offset of a group.
pub(crate) async fn query(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let (group, partition) = (names::group(request.text("consumerGroup")?)?, client.partition_of(request).await?);
    if let Some(owner) = client.other_owner(&partition).await? {
        return client.forward(&owner, request).await;
    }
    client
        .session
        .authorize(&Access::Consume { topic: partition.clone(), subscription: Some(group.to_owned()) })
        .await?;
    client.shared.broker.owners().prove_no_former_owner(&partition).await?;
    let queue = client.group_queues.get(group, &partition)?;
    let (mut cursor, mut log) = (queue.cursor.lock().await, client.session.open_log(&partition).await?);
    let offset = match queue.stored(client, &log).await? {
        Some(offset) => offset,
        None if request.fields.get("setZeroIfNotFound") != Some("false")
            && log.offsets()?.end <= YOUNG_QUEUE_MESSAGES
            && log.earliest().await? == 0 =>
        {
            cursor.last = Last::Absent;
            return Ok(Command::success().with("offset", 0));
        }
        None => {
            cursor.last = Last::Absent;
            return Err(Refusal::new(code::QUERY_NOT_FOUND, format!("the group {group} has no offset in {partition}")));
        }
    };
    cursor.last = Last::Offset(offset);
    Ok(Command::success().with("offset", offset))
}

/// Stores the offset of a group, and answers when it is durable. It may move backwards.
pub(crate) async fn update(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let _order = client.commit_order.lock().await;
    let (group, partition) = (names::group(request.text("consumerGroup")?)?, client.partition_of(request).await?);
    if let Some(owner) = client.other_owner(&partition).await? {
        return client.forward(&owner, request).await;
    }
    let (offset, queue) = (request.number("commitOffset")?, client.group_queues.get(group, &partition)?);
    let mut cursor = queue.cursor.lock().await;
    // Clients repeat their offsets every few seconds.
    if cursor.last != Last::Committed(offset) || cursor.open_consumer().is_none() {
        queue.commit(client, &mut cursor, &mut client.session.open_log(&partition).await?, offset).await?;
    }
    Ok(Command::success())
}

impl GroupQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(crate) fn get(&self, group: &str, partition: &TopicName) -> Result<Rc<GroupQueue>, Refusal> {
        let (mut all, key, now) = (self.0.borrow_mut(), (group.to_owned(), partition.clone()), Instant::now());
        if all.len() >= MAX_GROUP_QUEUES && !all.contains_key(&key) {
            return Err(Refusal::new(code::SYSTEM_BUSY, "the connection consumes too many queues"));
        }
        let queue = all.entry(key).or_insert_with(|| {
            Rc::new(GroupQueue {
                group: group.to_owned(),
                partition: partition.clone(),
                used_at: Cell::new(now),
                reader: RefCell::default(),
                passed: RefCell::default(),
                cursor: Mutex::default(),
            })
        });
        queue.used_at.set(now);
        Ok(Rc::clone(queue))
    }

    pub(crate) fn close_idle(&self, now: Instant) {
        self.0.borrow_mut().retain(|_, queue| {
            if let Some(KeptReader { reader, charge, since }) = &mut *queue.reader.borrow_mut()
                && now >= *since + READ_AHEAD_TIME
            {
                reader.forget_read_ahead();
                *charge = None;
            }
            now < queue.used_at.get() + MAX_IDLE
        });
    }

    pub(crate) fn close_group(&self, group: &str) {
        for (_, queue) in self.0.borrow_mut().extract_if(|(name, _), _| name == group) {
            // A pull that still waits keeps the queue, but the client is no longer a consumer.
            if let Ok(mut cursor) = queue.cursor.try_lock() {
                *cursor = Cursor::default();
            }
        }
    }
}

impl GroupQueue {
    /// Returns the reader of the last pull, or a new one if that pull is still waiting or the topic was closed.
    pub(crate) async fn take_reader(&self, client: &Client) -> Result<Box<Reader>, Refusal> {
        if let Some(kept) = self.reader.take().filter(|kept| kept.reader.log.offsets().is_ok()) {
            return Ok(kept.reader);
        }
        // The topic may be another one of the same name by now.
        self.passed.take();
        Ok(Box::new(Box::pin(Reader::open(client, &self.partition)).await?))
    }

    /// Keeps a reader for the next pull, and what it has read ahead if `memory` has room for that.
    pub(crate) fn keep_reader(&self, mut reader: Box<Reader>, memory: &TenantBudget) {
        let mut passed = self.passed.borrow_mut();
        for entry in reader.passed.drain(..) {
            if passed.len() < MAX_PASSED && passed.back().is_none_or(|(end, _)| *end < entry.0) {
                passed.push_back(entry);
            }
        }
        let bytes = reader.read_ahead_bytes();
        let account = (bytes > 0).then(|| memory.account(self.partition.tenant(), Purpose::Deliveries));
        let charge = account.and_then(|account| account.try_charge(bytes).ok());
        if bytes > 0 && charge.is_none() {
            reader.forget_read_ahead();
        }
        self.reader.replace(Some(KeptReader { reader, charge, since: Instant::now() }));
    }

    /// Lets the subscription follow a pull. The first pull of a new group creates it, so that its messages are kept from
    /// then on. A commit that a pull carries only moves it forward, and is not waited for.
    pub(crate) async fn on_pull(
        &self,
        client: &Client,
        reader: &mut Reader,
        offset: u64,
        committed: Option<u64>,
    ) -> Result<(), Refusal> {
        let Ok(mut cursor) = self.cursor.try_lock() else { return Ok(()) };
        let last = match cursor.last {
            Last::Absent if offset <= reader.log.offsets()?.end => {
                return self.commit(client, &mut cursor, &mut reader.log, offset).await;
            }
            Last::Offset(last) | Last::Committed(last) => last,
            // A broadcasting consumer keeps its offsets by itself, and never asks for them.
            Last::Absent | Last::Unknown => return Ok(()),
        };
        self.attach(client, &mut cursor).await?;
        let (mut passed, mut newest) = (self.passed.borrow_mut(), None);
        while let Some(entry) = passed.pop_front_if(|(end, _)| Some(*end) <= committed) {
            newest = Some(entry);
        }
        if let Some(((end, position), Attached { consumer, .. })) = newest.zip(cursor.consumer.as_ref())
            && end > last
        {
            consumer.ack(AckRequest { ack: Ack::Cumulative(AckId { position, ack_set: None }), request_id: None });
            cursor.last = Last::Offset(end);
        }
        Ok(())
    }

    /// Returns the group's offset, or `None` if there is no subscription.
    async fn stored(&self, client: &Client, log: &LogHandle) -> Result<Option<u64>, Refusal> {
        // The end is read first, because a message that arrives later is not acknowledged.
        let (broker, end) = (&client.shared.broker, log.offsets()?.end);
        let first = match broker.first_unacknowledged(&self.partition, &self.group).await {
            Err(error) if error.kind == BrokerErrorKind::SubscriptionNotFound => return Ok(None),
            first => first?,
        };
        let Some(offsets) = first else { return Ok(Some(end)) };
        let properties = broker.subscription_properties(&self.partition, &self.group).await?;
        let within = properties.get(OFFSET_IN_BATCH).and_then(|offset| offset.parse().ok());
        Ok(Some(within.filter(|offset| offsets.contains(offset)).unwrap_or(offsets.start)))
    }

    async fn commit(
        &self,
        client: &Client,
        cursor: &mut Cursor,
        log: &mut LogHandle,
        asked: u64,
    ) -> Result<(), Refusal> {
        // The attempt may have taken the notice of a close from the outbox.
        self.try_commit(client, cursor, log, asked).await.inspect_err(|_| cursor.consumer = None)
    }

    async fn try_commit(
        &self,
        client: &Client,
        cursor: &mut Cursor,
        log: &mut LogHandle,
        asked: u64,
    ) -> Result<(), Refusal> {
        let offsets = log.offsets()?;
        if asked > offsets.end {
            return Err(Refusal::invalid(format!("{asked} is beyond the end of {}, {}", self.partition, offsets.end)));
        }
        let offset = asked.max(offsets.start);
        let attached = self.attach(client, cursor).await?;
        let stored = self.stored(client, log).await?.unwrap_or(offsets.start).max(offsets.start);
        if offset < stored {
            let entry = entry_at(log, offset).await?;
            attached.consumer.seek(SeekTo::Position { position: entry.position, ack_set: None }).await?;
            self.set_offset_in_batch(client, (entry.first_offset < offset).then_some(offset)).await?;
            cursor.consumer = None;
        } else if offset > stored {
            let last = entry_at(log, offset - 1).await?;
            let is_within = last.first_offset < offset && offset < last.next_offset();
            let whole = match last.first_offset {
                first if is_within && first > stored => entry_at(log, first - 1).await?,
                _ => last,
            };
            let through = if whole.next_offset() <= offset { whole.position } else { Position::EARLIEST };
            attached.acknowledge_through(through).await?;
            self.set_offset_in_batch(client, is_within.then_some(offset)).await?;
        } else {
            // The offset that was read may be that of a pull, or of a commit that is still being written.
            attached.acknowledge_through(Position::EARLIEST).await?;
            let broker = &client.shared.broker;
            let properties = broker.subscription_properties(&self.partition, &self.group).await?;
            if properties.contains_key(OFFSET_IN_BATCH) {
                broker.set_subscription_properties(&self.partition, &self.group, properties).await?;
            }
        }
        self.passed.borrow_mut().retain(|(end, _)| *end > offset);
        cursor.last = Last::Committed(asked);
        Ok(())
    }

    async fn set_offset_in_batch(&self, client: &Client, offset: Option<u64>) -> Result<(), BrokerError> {
        let broker = &client.shared.broker;
        let mut properties = broker.subscription_properties(&self.partition, &self.group).await?;
        match (properties.remove(OFFSET_IN_BATCH), offset) {
            (None, None) => return Ok(()),
            (_, offset) => properties.extend(offset.map(|offset| (OFFSET_IN_BATCH.to_owned(), offset.to_string()))),
        }
        broker.set_subscription_properties(&self.partition, &self.group, properties).await
    }

    /// Returns the consumer, and opens it if necessary. A new subscription starts at the first message, so a crash
    /// before it is moved on only repeats messages.
    async fn attach<'a>(&self, client: &Client, cursor: &'a mut Cursor) -> Result<&'a mut Attached, Refusal> {
        cursor.open_consumer();
        let consumer = match cursor.consumer.take() {
            Some(consumer) => consumer,
            None => {
                let name = client.heartbeat.borrow().as_ref().map(|(heartbeat, _)| heartbeat.client_id().to_owned());
                let outbox = OwnOutbox::new(client.shared.broker.new_outbox());
                let request = NewConsumer {
                    // Of the types that allow several consumers, only this one takes cumulative acknowledgements.
                    sub_type: SubscriptionType::Failover,
                    name: name.unwrap_or_else(|| "rocketmq".to_owned()),
                    initial_position: InitialPosition::Earliest,
                    force_topic_creation: false,
                    peer: client.peer.clone(),
                    ..gateway::new_consumer(self.partition.clone(), &self.group, outbox.outbox())
                };
                Attached { consumer: Box::pin(client.session.subscribe(request)).await?, outbox }
            }
        };
        Ok(cursor.consumer.insert(consumer))
    }
}

impl Cursor {
    /// Returns the consumer unless the topic has closed it.
    fn open_consumer(&mut self) -> Option<&Attached> {
        self.consumer.take_if(|attached| attached.outbox.skip_to_close());
        self.consumer.as_ref()
    }
}

impl Attached {
    /// Acknowledges all entries up to a position, and returns when that and all earlier acknowledgements are durable.
    async fn acknowledge_through(&mut self, position: Position) -> Result<(), BrokerError> {
        self.consumer.ack(AckRequest { ack: Ack::Cumulative(AckId { position, ack_set: None }), request_id: Some(0) });
        self.outbox.ack_response().await
    }
}

/// Returns the entry that holds an offset, or the next one after a gap.
async fn entry_at(log: &mut LogHandle, offset: u64) -> Result<FetchedEntry, Refusal> {
    let fetched = log.fetch(Fetch { offset, max_bytes: 0, isolation: IsolationLevel::ReadUncommitted }).await?;
    let entry = fetched.entries.into_iter().next();
    entry.ok_or_else(|| Refusal::new(code::SYSTEM_BUSY, "a dispatch rate limit of the topic is exceeded"))
}
