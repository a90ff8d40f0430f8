//! A shard's mailbox and the commands it accepts. A shard is one thread that owns many topics, and all requests reach
//! it this way.

use std::collections::BTreeMap;
use std::future::Future;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bookkeeper_proto::{AddDone, AddSink, LedgerId};
use broker_types::{
    BackgroundFuture, BrokerConfig, BrokerError, Bundle, BundleHost, EffectivePolicies, Namespace, SharedLimits,
};
use managed_ledger::discarding::Reason;
use managed_ledger::{Entry, Incarnation, OffloadStatus, Position, Scanned, TrimKeeps};
use parking_lot::Mutex;
use policies::ClusterUrl;
use pulsar_proto::transaction::{Outcome, TxnId};
use pulsar_proto::{NamespaceName, TopicName};
use runtime::TaskKind;
use tokio::sync::oneshot;

use crate::consuming::{
    Ack, ConsumerHandle, ConsumerSnapshot, Expiry, KeySharedPolicy, LastMessageId, NewConsumer, Redeliver, SeekTo,
    SubscriptionStart, SubscriptionType, TransactionalAck,
};
use crate::deleting::ClosedTopic;
use crate::fetching::{LogCommand, OpenedLog};
use crate::moves::{MoveEnd, MovingTopics};
use crate::outbound::{AckReceipt, Outbox};
use crate::ownership::GrantIssuer;
use crate::placement::ShardPin;
use crate::producing::{DroppedPublish, NewProducer, ProducerOutcome, Publish};
use crate::signal::Signal;
use crate::stats::{
    BufferStats, LogStats, MessageState, PendingAckStats, ShardInspector, StatsDetail, TopicInternalStats, TopicStats,
};
use crate::traffic::TrafficWatch;
use crate::work_queue::FailedRecords;

/// The channel on which a request is answered.
pub type Reply<T> = oneshot::Sender<Result<T, BrokerError>>;
/// Topic properties to set, or to remove where the value is `None`.
pub type PropertyChanges = Vec<(String, Option<String>)>;

/// Starts a task on the shard's thread.
pub type Spawn = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Permission to open a topic: evidence that this broker owned the topic's bundle.
#[derive(Clone)]
pub struct OwnershipGrant {
    /// The broker's ownership term when the grant was issued. All grants of a term become invalid when a later term
    /// begins.
    pub term: u64,
    /// Identifies the period for which the broker has held the bundle. The grant is invalid once the bundle is
    /// unloaded.
    pub tenure: u64,
    pub namespace: Arc<Namespace>,
    pub policies: Arc<EffectivePolicies>,
    /// Whether the topic may be created if it does not exist.
    pub create: bool,
    /// The number of partitions, if the metadata of a partitioned topic had this partition when the grant was issued, and
    /// otherwise 0.
    pub partitions: u32,
    /// The only topic of this name that the request may reach, if it means a certain one.
    pub incarnation: Option<Incarnation>,
    /// The only shard on which the grant may be used.
    pub pin: ShardPin,
    /// Who is asked again while the topic opens, which an outage can delay until after the bundle has moved.
    pub issuer: Option<Arc<dyn GrantIssuer>>,
}

/// A message to a shard. Numeric `topic`, `producer` and `consumer` fields are keys within that shard.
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
    /// A request of a [`crate::LogHandle`].
    Log {
        topic: u64,
        reader: u64,
        command: LogCommand,
    },
    /// A publish that the listener dropped for lack of capacity. It is answered in order but not delivered.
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
    /// The bookie's add results for one group commit.
    Added(Vec<AddDone>),
    /// A request that needs an open topic. The topic is opened first if necessary.
    Open {
        topic: TopicName,
        grant: OwnershipGrant,
        request: TopicRequest,
    },
    /// Closes a topic and disconnects its clients. Succeeds if the topic is not open.
    Unload {
        topic: TopicName,
        reply: Reply<()>,
    },
    /// Lists the full names of a namespace's open non-persistent topics, which are recorded nowhere else.
    NonPersistentTopics {
        namespace: NamespaceName,
        reply: oneshot::Sender<Vec<TopicName>>,
    },
    IsOpen {
        topic: TopicName,
        reply: oneshot::Sender<bool>,
    },
    /// Lists the keys of the open topics.
    OpenTopics {
        reply: oneshot::Sender<Vec<u64>>,
    },
    /// Runs a closure that inspects the open topics. It blocks the shard, so it must be short.
    Inspect(Box<dyn FnOnce(&ShardInspector<'_>) + Send>),
    /// Checks the backlog quotas of all open topics.
    CheckQuotas {
        reply: oneshot::Sender<()>,
    },
    /// The oldest live transaction of each coordinator. No coordinator will end earlier transactions that topics still
    /// have open.
    OldestTransactions(Arc<[TxnId]>),
    /// Applies changed namespace policies to the namespace's topics.
    Policies {
        name: NamespaceName,
        /// `None` if it has not been read again.
        namespace: Option<Arc<Namespace>>,
        policies: Arc<EffectivePolicies>,
    },
    /// Answers a [`PolicyQuestion`](crate::PolicyQuestion) of a topic.
    Answer {
        topic: u64,
        asked: Box<crate::AskedDecision>,
        policies: Option<Arc<EffectivePolicies>>,
    },
    /// Applies changed topic policies to the topic and its partitions.
    TopicPolicies {
        topic: TopicName,
        policies: Arc<EffectivePolicies>,
    },
    /// Sets the cluster to which the clients of migrated topics are sent.
    MigrationTarget(Option<Arc<ClusterUrl>>),
    /// Applies changed broker settings.
    Settings(Arc<BrokerConfig>, SharedLimits),
    /// Releases a bundle and invalidates its grants up to and including `tenure`. Replies when its topics are closed.
    CloseBundle {
        bundle: Bundle,
        tenure: u64,
        reply: oneshot::Sender<()>,
    },
    /// See [`BundleHost::split_bundle`].
    SplitBundle {
        bundle: Bundle,
        tenure: u64,
        parts: Vec<(Bundle, u64)>,
    },
    /// Announces that topics are about to move. Must be posted before they are closed.
    Moving {
        topics: MovingTopics,
        end: MoveEnd,
    },
    /// See [`BundleHost::check_bundle`].
    CheckBundle(Bundle),
    /// A new ownership term has begun. Topics opened in earlier terms are closed.
    NewTerm {
        term: u64,
    },
    /// The outbox has drained and can take messages again.
    Resume {
        outbox: u64,
    },
    /// A link of one of the topic's replicators has news.
    Dispatch {
        topic: u64,
    },
    Spawn(TaskKind, Spawn),
    /// Closes all topics and stops opening new ones. Replies when all producers and consumers are disconnected, which
    /// may be before the topics are closed.
    DisconnectClients {
        reply: oneshot::Sender<()>,
    },
    /// Close all topics and stop.
    Stop,
}

/// A request to an open topic.
pub enum TopicRequest {
    CreateProducer {
        request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
    },
    Subscribe {
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
    },
    /// Opens the topic for reading by offset.
    OpenLog {
        /// Whether the reader may store offsets, so that the topic must never be deleted for inactivity.
        keeps_offsets: bool,
        reply: Reply<OpenedLog>,
    },
    /// Returns the connection of the consumer that prevents a consumer with this type and key policy from subscribing.
    ConflictingConsumer {
        subscription: String,
        sub_type: SubscriptionType,
        keys: KeySharedPolicy,
        reply: Reply<Option<Arc<Outbox>>>,
    },
    /// Closes the topic and disconnects its clients.
    Close {
        reply: Reply<()>,
    },
    /// Tells the topic for how long it had been inactive before it was opened, which counts towards its deletion.
    WasInactive {
        duration: Duration,
        reply: Reply<()>,
    },
    /// Only ensures that the topic is open.
    Touch {
        reply: Reply<()>,
    },
    /// Whether the topic is empty, has no producers, and has only consumers that accept any schema.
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
    /// A request to an existing subscription.
    Subscription {
        name: String,
        /// The only subscription of this name that the request may reach, if it means a certain one.
        incarnation: Option<Incarnation>,
        request: SubscriptionRequest,
    },
    LastMessageId {
        reply: Reply<LastMessageId>,
    },
    Entry {
        which: EntryChoice,
        reply: Reply<Option<Entry>>,
    },
    /// Returns the entries before the log, or `None` without a compacted ledger. If the topic has the `subscription`,
    /// they are limited to its backlog.
    Trimmed {
        subscription: Option<String>,
        reply: Reply<Option<crate::TrimmedEntries>>,
    },
    /// Returns the position of the first entry published at or after `at_ms` (Unix milliseconds).
    FindPublished {
        at_ms: u64,
        reply: Reply<Position>,
    },
    Terminate {
        reply: Reply<Position>,
    },
    /// Begins the topic's migration to another cluster, which cannot be undone. If `prepared` lists the subscriptions
    /// that exist there, the request fails if the topic has any other durable one.
    Migrate {
        prepared: Option<Vec<String>>,
        reply: Reply<()>,
    },
    /// Deletes ledgers that all subscriptions have consumed.
    Trim {
        kept: TrimKeeps,
        reply: Reply<()>,
    },
    /// Starts a new ledger if that is possible now, and replies at once.
    RollOver {
        reply: Reply<()>,
    },
    /// Discards the compacted ledger, and moves the compaction cursor past the closed ledgers so that they can be trimmed.
    DiscardCompacted {
        reply: Reply<()>,
    },
    /// Triggers compaction and replies when it has started.
    Compact {
        reply: Reply<()>,
    },
    CompactionStatus {
        reply: Reply<CompactionStatus>,
    },
    /// Starts offloading the closed ledgers before this one, and replies when it has started.
    Offload {
        before: LedgerId,
        reply: Reply<()>,
    },
    OffloadStatus {
        reply: Reply<OffloadStatus>,
    },
    /// Ends a transaction on this topic and replies when that is durable. Every transaction of the same coordinator
    /// with a sequence number below `oldest` has ended everywhere.
    EndTransaction {
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
    },
    /// Returns transaction buffer statistics after reading the log to its end, starting no later than `from`.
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
        /// A subscription that must have this incarnation, or must not be stored, for the deletion to go ahead.
        subscription: Option<(String, Incarnation)>,
        force: bool,
        reason: Reason,
        reply: Reply<ClosedTopic>,
    },
}

/// The status of the last compaction since the topic was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactionStatus {
    NotRun,
    Running,
    Succeeded,
    Failed(String),
}

/// Selects an entry by position or by ordinal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryChoice {
    At(Position),
    /// The nth entry, where 1 is the oldest.
    Nth(u64),
    /// The nth entry from the end, where 1 is the newest.
    NthFromEnd(u64),
}

/// A request to a subscription.
pub enum SubscriptionRequest {
    Delete {
        force: bool,
        reason: Reason,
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
    /// Answers when all acknowledgements so far are durable.
    Flush {
        reply: Reply<()>,
    },
    /// Acknowledges entries. Each has the bit set of its messages that stay, which is empty if none does. It is refused
    /// while the backlog begins in the compacted ledger, which [`Self::Unacked`] does not show.
    SkipMessages {
        acks: Vec<(Position, Vec<i64>)>,
        reply: Reply<()>,
    },
    /// Acknowledges one entry, which must exist.
    SkipEntry {
        position: Position,
        reply: Reply<()>,
    },
    Expire {
        expiry: Expiry,
        reason: Reason,
        reply: Reply<()>,
    },
    /// Returns the `n`th unacknowledged entry, counted from 1.
    Peek {
        n: u64,
        reply: Reply<Option<Entry>>,
    },
    /// Returns the next entries at or after `from` that are not fully acknowledged; empty at the end of the topic.
    Unacked {
        from: Position,
        reply: Reply<Vec<Unacked>>,
    },
    /// Scans up to `max_entries` entries of the backlog, starting at `from`.
    Scan {
        from: Position,
        max_entries: u64,
        reply: Reply<Scanned>,
    },
    Properties {
        reply: Reply<BTreeMap<String, String>>,
    },
    /// Like [`TopicRequest::EndTransaction`], for the transaction's acknowledgements on this subscription.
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
    /// Returns the pending-ack state of an entry, or of the message at `index` in a batch.
    MessageState {
        position: Position,
        index: Option<u32>,
        reply: Reply<MessageState>,
    },
    /// Sets whether the subscription is replicated to other clusters.
    SetReplicated {
        is_replicated: bool,
        reply: Reply<()>,
    },
    /// Replaces the subscription's properties.
    SetProperties {
        properties: BTreeMap<String, String>,
        reply: Reply<()>,
    },
}

/// An entry in a subscription's backlog.
#[derive(Debug)]
pub struct Unacked {
    pub entry: Entry,
    /// For a partly acknowledged batch, one set bit for each unacknowledged message.
    pub remaining: Option<Vec<i64>>,
}

impl SubscriptionRequest {
    /// Answers the request with `error`.
    pub fn refuse(self, error: BrokerError) {
        match self {
            SubscriptionRequest::Delete { reply, .. }
            | SubscriptionRequest::Seek { reply, .. }
            | SubscriptionRequest::Skip { reply, .. }
            | SubscriptionRequest::EndTransaction { reply, .. }
            | SubscriptionRequest::SkipAll { reply }
            | SubscriptionRequest::Flush { reply }
            | SubscriptionRequest::SkipMessages { reply, .. }
            | SubscriptionRequest::SkipEntry { reply, .. }
            | SubscriptionRequest::SetProperties { reply, .. }
            | SubscriptionRequest::SetReplicated { reply, .. }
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
    /// Whether the request makes sense only on a persistent topic.
    pub(crate) fn needs_persistent_topic(&self) -> bool {
        match self {
            TopicRequest::CreateProducer { .. }
            | TopicRequest::Subscribe { .. }
            | TopicRequest::ConflictingConsumer { .. }
            | TopicRequest::Close { .. }
            | TopicRequest::Touch { .. }
            | TopicRequest::IsIdle { .. }
            | TopicRequest::Stats { .. }
            | TopicRequest::InternalStats { .. }
            | TopicRequest::Subscriptions { .. }
            | TopicRequest::Subscription { request: SubscriptionRequest::Delete { .. }, .. }
            | TopicRequest::Migrate { .. }
            | TopicRequest::Delete { .. } => false,
            TopicRequest::CreateSubscription { .. }
            | TopicRequest::Subscription { .. }
            | TopicRequest::LastMessageId { .. }
            | TopicRequest::OpenLog { .. }
            | TopicRequest::Properties { .. }
            | TopicRequest::ChangeProperties { .. }
            | TopicRequest::Entry { .. }
            | TopicRequest::Trimmed { .. }
            | TopicRequest::FindPublished { .. }
            | TopicRequest::Trim { .. }
            | TopicRequest::RollOver { .. }
            | TopicRequest::WasInactive { .. }
            | TopicRequest::DiscardCompacted { .. }
            | TopicRequest::Terminate { .. }
            | TopicRequest::Compact { .. }
            | TopicRequest::Offload { .. }
            | TopicRequest::OffloadStatus { .. }
            | TopicRequest::Transactions { .. }
            | TopicRequest::EndTransaction { .. }
            | TopicRequest::CompactionStatus { .. } => true,
        }
    }

    /// Answers the request with `error`. A `Close` request succeeds instead.
    pub fn refuse(self, error: BrokerError) {
        // Sending fails only if the caller has stopped waiting.
        match self {
            TopicRequest::CreateProducer { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::Subscribe { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::OpenLog { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::IsIdle { reply } => drop(reply.send(Err(error))),
            TopicRequest::Stats { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::InternalStats { reply } => drop(reply.send(Err(error))),
            TopicRequest::Subscriptions { reply } => drop(reply.send(Err(error))),
            TopicRequest::LastMessageId { reply } => drop(reply.send(Err(error))),
            TopicRequest::Subscription { request, .. } => request.refuse(error),
            TopicRequest::Entry { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::Trimmed { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::FindPublished { reply, .. } | TopicRequest::Terminate { reply } => {
                drop(reply.send(Err(error)));
            }
            TopicRequest::Properties { reply } => drop(reply.send(Err(error))),
            TopicRequest::Transactions { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::ConflictingConsumer { reply, .. } => drop(reply.send(Err(error))),
            // A topic that cannot be opened is already closed.
            TopicRequest::Close { reply } => drop(reply.send(Ok(()))),
            TopicRequest::CompactionStatus { reply } => drop(reply.send(Err(error))),
            TopicRequest::OffloadStatus { reply } => drop(reply.send(Err(error))),
            TopicRequest::Touch { reply }
            | TopicRequest::Compact { reply }
            | TopicRequest::EndTransaction { reply, .. }
            | TopicRequest::ChangeProperties { reply, .. }
            | TopicRequest::Trim { reply, .. }
            | TopicRequest::RollOver { reply }
            | TopicRequest::WasInactive { reply, .. }
            | TopicRequest::Migrate { reply, .. }
            | TopicRequest::Offload { reply, .. }
            | TopicRequest::DiscardCompacted { reply }
            | TopicRequest::CreateSubscription { reply, .. } => drop(reply.send(Err(error))),
            TopicRequest::Delete { reply, .. } => drop(reply.send(Err(error))),
        }
    }
}

/// A command from one consumer; see the methods of [`ConsumerHandle`].
pub enum ConsumerCommand {
    Flow(u32),
    Ack(Ack, Option<AckReceipt>),
    AckInTransaction(Box<TransactionalAck>, Option<AckReceipt>),
    AckCorrupt(Position),
    Redeliver(Redeliver, Option<u64>),
    Unsubscribe { force: bool, reply: Reply<()> },
    Seek { to: SeekTo, reply: Reply<()> },
    LastMessageId { reply: Reply<LastMessageId> },
    Stats { reply: Reply<ConsumerSnapshot> },
    SetFailedRecords(Vec<(Position, Vec<FailedRecords>)>),
    FailedRecords { reply: Reply<BTreeMap<Position, Vec<FailedRecords>>> },
    Close { reply: Option<oneshot::Sender<()>> },
}

/// The command queue of one shard. The shard takes all commands at once, in the order posted.
///
/// The senders bound the queue: a connection stops reading its socket when it exceeds its limit of pending publishes or
/// its share of the publish buffer.
#[derive(Default)]
pub struct Mailbox {
    queue: Mutex<Queue>,
    signal: Signal,
    /// See [`Mailbox::spare_time_used`].
    spare_us: AtomicU64,
    /// Where the shard's topics report their traffic.
    pub traffic_watch: OnceLock<Arc<TrafficWatch>>,
    /// Whether the cluster has both scalable topics and Java brokers.
    pub is_beside_java: AtomicBool,
}

/// The posted commands, and whether the shard has stopped taking them.
#[derive(Default)]
struct Queue {
    commands: Vec<Command>,
    closed: bool,
}

impl Mailbox {
    /// Returns the total time that the shard has spent on commits because it had nothing else to do. Its thread looks
    /// busy meanwhile, but would leave that work to the log thread if it had more of its own.
    pub fn spare_time_used(&self) -> Duration {
        Duration::from_micros(self.spare_us.load(Ordering::Relaxed))
    }

    pub(crate) fn use_spare_time(&self, micros: u64) {
        self.spare_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// Queues a command. The shard is woken only if the queue was empty, so there is one wake-up per batch. After the
    /// shard has stopped, commands are dropped, and a caller waiting for a reply sees the dropped sender.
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
            self.signal.raise();
        }
    }

    /// Makes the shard run a loop iteration without a command.
    pub fn wake(&self) {
        self.signal.raise();
    }

    /// Resolves when something was posted since the last call. Only one task may wait. Cancel-safe.
    pub async fn posted(&self) {
        poll_fn(|cx| self.signal.poll_raised(cx)).await;
    }

    /// Moves everything into the empty `batch`.
    pub fn take(&self, batch: &mut Vec<Command>) {
        debug_assert!(batch.is_empty(), "the previous batch has been processed");
        std::mem::swap(&mut self.queue.lock().commands, batch);
    }

    /// Drops the queued commands and all commands posted later.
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

    fn split_bundle(&self, bundle: Bundle, tenure: u64, parts: Vec<(Bundle, u64)>) {
        self.post(Command::SplitBundle { bundle, tenure, parts });
    }

    fn check_bundle(&self, bundle: Bundle) {
        self.post(Command::CheckBundle(bundle));
    }

    fn begin_term(&self, term: u64) {
        self.post(Command::NewTerm { term });
    }

    fn spawn(&self, kind: TaskKind, task: BackgroundFuture) {
        self.post(Command::Spawn(kind, Box::new(move || task)));
    }
}

impl AddSink for Mailbox {
    fn added(&self, done: Vec<AddDone>) {
        self.post(Command::Added(done));
    }
}
