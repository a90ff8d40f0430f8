//! The one way into a shard.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddSink};
use broker_types::{BackgroundFuture, BrokerConfig, BrokerError, Bundle, BundleHost, InForce, Namespace, SharedLimits};
use managed_ledger::{Entry, Kept, Position, Scanned};
use parking_lot::Mutex;
use pulsar_proto::transaction::{Outcome, TxnId};
use pulsar_proto::{NamespaceName, TopicName};
use tokio::sync::{Notify, oneshot};

use crate::consuming::{
    Ack, ConsumerHandle, ConsumerSnapshot, Expiry, KeySharedPolicy, LastMessageId, NewConsumer, Redeliver, SeekTo,
    SubscriptionStart, SubscriptionType, TransactionalAck,
};
use crate::moves::{MoveEnd, Moving};
use crate::outbound::{AckReceipt, Outbox};
use crate::producing::{DroppedPublish, NewProducer, ProducerOutcome, Publish};
use crate::stats::{
    BufferStats, LogStats, MessageState, PendingAckStats, StatsDetail, Survey, TopicInternalStats, TopicStats,
};

pub type Reply<T> = oneshot::Sender<Result<T, BrokerError>>;
/// Properties of a topic to be set, or (without a value) removed.
pub type PropertyChanges = Vec<(String, Option<String>)>;

/// Starts a task on the shard's thread.
pub type Spawn = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Leave to open a topic: this broker owned its bundle in this term.
#[derive(Clone)]
pub struct Grant {
    pub term: u64,
    /// Of its bundle: void when that has been unloaded.
    pub tenure: u64,
    pub namespace: Arc<Namespace>,
    pub policies: Arc<InForce>,
    /// The topic may come into being.
    pub create: bool,
}

pub enum Command {
    Publish {
        topic: u64,
        producer: u64,
        publish: Publish,
    },
    Consumer {
        topic: u64,
        consumer: u64,
        command: ConsumerCommand,
    },
    /// A publish that the door had no room for: it is answered in its turn, and not sent to anybody.
    Dropped {
        topic: u64,
        producer: u64,
        publish: DroppedPublish,
    },
    CloseProducer {
        topic: u64,
        producer: u64,
        reply: Option<oneshot::Sender<()>>,
    },
    /// One commit's worth of answers from the bookie.
    Added(Vec<AddDone>),
    /// For a topic that has to be open.
    Open {
        topic: TopicName,
        grant: Grant,
        request: TopicRequest,
    },
    /// For a topic whether it is open or not: closes it with its clients.
    Unload {
        topic: TopicName,
        reply: Reply<()>,
    },
    /// Full names of the open non-persistent topics of a namespace: nothing else knows of them.
    Passing {
        namespace: NamespaceName,
        reply: oneshot::Sender<Vec<TopicName>>,
    },
    IsOpen {
        topic: TopicName,
        reply: oneshot::Sender<bool>,
    },
    /// Their keys.
    OpenTopics {
        reply: oneshot::Sender<Vec<u64>>,
    },
    /// Has to be short.
    Survey(Box<dyn FnOnce(&Survey<'_>) + Send>),
    /// Looks at the backlogs of all open topics.
    CheckQuotas {
        reply: oneshot::Sender<()>,
    },
    /// The oldest transaction of each coordinator: what open topics have of earlier ones nobody will end.
    OldestTransactions(Arc<[TxnId]>),
    /// For the topics of a namespace whose policies have changed.
    Policies {
        name: NamespaceName,
        namespace: Arc<Namespace>,
        policies: Arc<InForce>,
    },
    /// For a topic whose own policies have changed, and its partitions.
    TopicPolicies {
        topic: TopicName,
        policies: Arc<InForce>,
    },
    /// Operators have changed some of them.
    Settings(Arc<BrokerConfig>, SharedLimits),
    /// The bundle is given back: what was granted in this tenure of it, or before, is void. Answers when its topics are closed.
    CloseBundle {
        bundle: Bundle,
        tenure: u64,
        reply: oneshot::Sender<()>,
    },
    /// To be posted before these are closed.
    Moving {
        topics: Moving,
        end: MoveEnd,
    },
    /// A term of ownership began: topics opened before it are closed.
    NewTerm {
        term: u64,
    },
    /// The outbox has room again.
    Resume {
        outbox: u64,
    },
    /// Connections have given back memory that topics of this shard wait for.
    Room,
    Spawn(Spawn),
    /// Closes all topics, and opens none any more. Answers when nobody has a producer or consumer, which may be before the
    /// topics are closed.
    SendClientsAway {
        reply: oneshot::Sender<()>,
    },
    /// Close all topics and stop.
    Stop,
}

/// What is asked of an open topic.
pub enum TopicRequest {
    CreateProducer {
        request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
    },
    Subscribe {
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
    },
    /// The connection of the consumer that keeps one of this kind out.
    Rival {
        subscription: String,
        sub_type: SubscriptionType,
        keys: KeySharedPolicy,
        reply: Reply<Option<Arc<Outbox>>>,
    },
    /// Closes it with its clients.
    Close {
        reply: Reply<()>,
    },
    /// Nothing but that it is open.
    Touch {
        reply: Reply<()>,
    },
    /// Nobody uses it with a type of its own, and nothing is in it.
    IsIdle {
        reply: Reply<bool>,
    },
    Stats {
        detail: StatsDetail,
        reply: Reply<Box<TopicStats>>,
    },
    InternalStats {
        reply: Reply<Box<TopicInternalStats>>,
    },
    Subscriptions {
        reply: Reply<Vec<String>>,
    },
    CreateSubscription {
        name: String,
        start: SubscriptionStart,
        reply: Reply<()>,
    },
    /// Of one that has to be there.
    Subscription {
        name: String,
        request: SubscriptionRequest,
    },
    LastMessageId {
        reply: Reply<LastMessageId>,
    },
    Entry {
        which: EntryChoice,
        reply: Reply<Option<Entry>>,
    },
    FindPublished {
        at_ms: u64,
        reply: Reply<Position>,
    },
    Terminate {
        reply: Reply<Position>,
    },
    /// Deletes ledgers that all subscriptions have consumed.
    Trim {
        kept: Kept,
        reply: Reply<()>,
    },
    /// Nothing waits to be compacted any more; what is compacted stays.
    SkipUncompacted {
        reply: Reply<()>,
    },
    /// Answers when it has begun.
    Compact {
        reply: Reply<()>,
    },
    CompactionStatus {
        reply: Reply<CompactionStatus>,
    },
    /// Answers when it has ended here, durably. `oldest`: every transaction of this coordinator with a smaller sequence is over
    /// everywhere.
    EndTransaction {
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
    },
    /// Answers when the log has been read to its end; from `from` on at least.
    Transactions {
        about: Option<TxnId>,
        from: Option<Position>,
        reply: Reply<BufferStats>,
    },
    Properties {
        reply: Reply<BTreeMap<String, String>>,
    },
    ChangeProperties {
        changes: PropertyChanges,
        reply: Reply<()>,
    },
    Delete {
        force: bool,
        reply: Reply<()>,
    },
}

/// How the last compaction went since the topic was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactionStatus {
    NotRun,
    Running,
    Succeeded,
    Failed(String),
}

/// An entry by its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryChoice {
    At(Position),
    /// Counted from 1, the oldest one.
    Nth(u64),
    /// Counted from 1, the newest one.
    NthFromEnd(u64),
}

/// What is asked of a subscription.
pub enum SubscriptionRequest {
    Delete {
        force: bool,
        reply: Reply<()>,
    },
    Seek {
        to: SeekTo,
        reply: Reply<()>,
    },
    Skip {
        entries: u64,
        reply: Reply<()>,
    },
    SkipAll {
        reply: Reply<()>,
    },
    Expire {
        expiry: Expiry,
        reply: Reply<()>,
    },
    Peek {
        n: u64,
        reply: Reply<Option<Entry>>,
    },
    /// The next entries at or behind `from` that are not acknowledged in whole; none at the end.
    Unacked {
        from: Position,
        reply: Reply<Vec<Unacked>>,
    },
    Scan {
        from: Position,
        max_entries: u64,
        reply: Reply<Scanned>,
    },
    Properties {
        reply: Reply<BTreeMap<String, String>>,
    },
    /// As [`TopicRequest::EndTransaction`].
    EndTransaction {
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
    },
    PendingAcks {
        reply: Reply<PendingAckStats>,
    },
    PendingAckLog {
        reply: Reply<LogStats>,
    },
    /// Of an entry, or of the message at `index` of a batch.
    MessageState {
        position: Position,
        index: Option<u32>,
        reply: Reply<MessageState>,
    },
    /// Puts these in the place of what it was created with.
    SetProperties {
        properties: BTreeMap<String, String>,
        reply: Reply<()>,
    },
}

/// An entry of a backlog.
#[derive(Debug)]
pub struct Unacked {
    pub entry: Entry,
    /// Of a batch that is acknowledged in part: a bit for each message that is left.
    pub remaining: Option<Vec<i64>>,
}

impl SubscriptionRequest {
    pub fn refuse(self, error: BrokerError) {
        match self {
            SubscriptionRequest::Delete { reply, .. }
            | SubscriptionRequest::Seek { reply, .. }
            | SubscriptionRequest::Skip { reply, .. }
            | SubscriptionRequest::EndTransaction { reply, .. }
            | SubscriptionRequest::SkipAll { reply }
            | SubscriptionRequest::SetProperties { reply, .. }
            | SubscriptionRequest::Expire { reply, .. } => drop(reply.send(Err(error))),
            SubscriptionRequest::Peek { reply, .. } => drop(reply.send(Err(error))),
            SubscriptionRequest::Unacked { reply, .. } => drop(reply.send(Err(error))),
            SubscriptionRequest::PendingAcks { reply } => drop(reply.send(Err(error))),
            SubscriptionRequest::PendingAckLog { reply } => drop(reply.send(Err(error))),
            SubscriptionRequest::MessageState { reply, .. } => drop(reply.send(Err(error))),
            SubscriptionRequest::Scan { reply, .. } => drop(reply.send(Err(error))),
            SubscriptionRequest::Properties { reply } => drop(reply.send(Err(error))),
        }
    }
}

impl TopicRequest {
    /// Whether it makes sense only where messages are kept.
    pub(crate) fn needs_entries(&self) -> bool {
        match self {
            TopicRequest::CreateProducer { .. }
            | TopicRequest::Subscribe { .. }
            | TopicRequest::Rival { .. }
            | TopicRequest::Close { .. }
            | TopicRequest::Touch { .. }
            | TopicRequest::IsIdle { .. }
            | TopicRequest::Stats { .. }
            | TopicRequest::InternalStats { .. }
            | TopicRequest::Subscriptions { .. }
            | TopicRequest::Subscription { request: SubscriptionRequest::Delete { .. }, .. }
            | TopicRequest::Delete { .. } => false,
            TopicRequest::CreateSubscription { .. }
            | TopicRequest::Subscription { .. }
            | TopicRequest::LastMessageId { .. }
            | TopicRequest::Properties { .. }
            | TopicRequest::ChangeProperties { .. }
            | TopicRequest::Entry { .. }
            | TopicRequest::FindPublished { .. }
            | TopicRequest::Trim { .. }
            | TopicRequest::SkipUncompacted { .. }
            | TopicRequest::Terminate { .. }
            | TopicRequest::Compact { .. }
            | TopicRequest::Transactions { .. }
            | TopicRequest::EndTransaction { .. }
            | TopicRequest::CompactionStatus { .. } => true,
        }
    }

    pub fn refuse(self, error: BrokerError) {
        // Who no longer waits needs no answer.
        match self {
            TopicRequest::CreateProducer { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::Subscribe { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::IsIdle { reply } => drop(reply.send(Err(error))),
            TopicRequest::Stats { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::InternalStats { reply } => drop(reply.send(Err(error))),
            TopicRequest::Subscriptions { reply } => drop(reply.send(Err(error))),
            TopicRequest::LastMessageId { reply } => drop(reply.send(Err(error))),
            TopicRequest::Subscription { request, .. } => request.refuse(error),
            TopicRequest::Entry { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::FindPublished { reply, .. } | TopicRequest::Terminate { reply } => {
                drop(reply.send(Err(error)));
            }
            TopicRequest::Properties { reply } => drop(reply.send(Err(error))),
            TopicRequest::Transactions { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::Rival { reply, .. } => drop(reply.send(Err(error))),
            // What cannot be opened is closed.
            TopicRequest::Close { reply } => drop(reply.send(Ok(()))),
            TopicRequest::CompactionStatus { reply } => drop(reply.send(Err(error))),
            TopicRequest::Touch { reply }
            | TopicRequest::Compact { reply }
            | TopicRequest::EndTransaction { reply, .. }
            | TopicRequest::ChangeProperties { reply, .. }
            | TopicRequest::Trim { reply, .. }
            | TopicRequest::SkipUncompacted { reply }
            | TopicRequest::CreateSubscription { reply, .. }
            | TopicRequest::Delete { reply, .. } => drop(reply.send(Err(error))),
        }
    }
}

pub enum ConsumerCommand {
    Flow(u32),
    Ack(Ack, Option<AckReceipt>),
    AckInTransaction(Box<TransactionalAck>, Option<AckReceipt>),
    Redeliver(Redeliver, Option<u64>),
    Unsubscribe { force: bool, reply: Reply<()> },
    Seek { to: SeekTo, reply: Reply<()> },
    LastMessageId { reply: Reply<LastMessageId> },
    Stats { reply: Reply<ConsumerSnapshot> },
    Close { reply: Option<oneshot::Sender<()>> },
}

/// Commands for one shard, in the order posted; taken all at once.
///
/// Bounded by those who post: a connection stops reading its socket above its count of pending publishes and its share of
/// the publish buffer.
#[derive(Default)]
pub struct Mailbox {
    queue: Mutex<Queue>,
    notify: Notify,
}

#[derive(Default)]
struct Queue {
    commands: Vec<Command>,
    closed: bool,
}

impl Mailbox {
    /// Wakes the shard only when the queue was empty: one wake-up a batch. After the shard has stopped, what is posted is
    /// dropped, and whoever waits for a reply learns from the dropped sender.
    pub fn post(&self, command: Command) {
        let was_empty = {
            let mut queue = self.queue.lock();
            if queue.closed {
                return;
            }
            queue.commands.push(command);
            queue.commands.len() == 1
        };
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// Gives the shard a turn without a command.
    pub fn wake(&self) {
        self.notify.notify_one();
    }

    /// Resolves when something was posted since the last call. Cancel-safe.
    pub(crate) async fn posted(&self) {
        self.notify.notified().await;
    }

    /// Moves everything into the empty `batch`.
    pub fn take(&self, batch: &mut Vec<Command>) {
        debug_assert!(batch.is_empty(), "the batch before has been worked off");
        std::mem::swap(&mut self.queue.lock().commands, batch);
    }

    pub fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        // Outside the lock: a dropped handle may post.
        let rest = std::mem::take(&mut queue.commands);
        drop(queue);
        drop(rest);
    }
}

impl BundleHost for Mailbox {
    fn close_bundle(&self, bundle: Bundle, tenure: u64) -> BackgroundFuture {
        let (reply, closed) = oneshot::channel();
        self.post(Command::CloseBundle { bundle, tenure, reply });
        // A dropped sender means that the shard has stopped, and with that it has closed its topics.
        Box::pin(async move { closed.await.unwrap_or(()) })
    }

    fn begin_term(&self, term: u64) {
        self.post(Command::NewTerm { term });
    }

    fn spawn(&self, task: BackgroundFuture) {
        self.post(Command::Spawn(Box::new(move || task)));
    }
}

impl AddSink for Mailbox {
    fn added(&self, done: Vec<AddDone>) {
        self.post(Command::Added(done));
    }
}
