//! A topic: its managed ledger, producers and subscriptions. It is a state machine that its shard drives, and performs
//! no I/O.
//!
//! Everything that must stay ordered goes through the managed ledger: send receipts follow the order of its
//! confirmations, and an acknowledgement is answered when the managed ledger reports it as durable. Each request to the
//! managed ledger carries a *token*, a number that comes back with its result.
//!
//! [`Topic`] routes requests and results, and orders the steps that involve several of its parts. A feature is a part
//! with its own state, such as [`Throttling`] or a [follower](followers), which is handed only what it uses.

mod backlog_ages;
mod backlog_quota;
mod backlogs;
mod confirming;
mod consumers;
mod dead_letters;
mod delayed;
mod dispatch;
mod eviction;
mod expiry;
mod fetching;
mod followers;
mod idleness;
mod latencies;
mod log;
mod long_delays;
mod migration;
mod offloading;
mod peeks;
mod pending_acks;
mod positions;
mod properties;
mod publishing;
mod quota_checks;
mod rates;
mod restoring;
mod resuming_readers;
mod retention;
mod sealing;
mod stats;
mod storage_metrics;
mod subscriptions;
pub(crate) mod summary;
mod tenant_storage;
mod termination;
mod throttling;
mod tokens;
mod traced;
mod unacked_limit;
mod unread_delays;
mod unused_subscriptions;
mod waiting;
mod work_queues;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, LedgerId};
use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, SharedLimits, is_system};
use ledger::ErrorChain;
use managed_ledger::discarding::DiscardCounts;
use managed_ledger::{
    Effect, Effects, Event, Incarnation, ManagedLedger, ManagedLedgerConfig, Now, Position, Revision, WriteFailure,
};
use policies::{ClusterUrl, Effective};
use pulsar_proto::{TopicName, TxnId};
use rustc_hash::FxHashMap;
use small_collections::OnDemand;
use tokio::sync::{mpsc, oneshot};
use traces::Recorder;

use self::confirming::{Decision, Questions};
use self::fetching::Fetching;
use self::followers::{Follower, Followers};
use self::idleness::{Activity, Idleness};
use self::migration::Migration;
use self::peeks::Peek;
use self::properties::PendingChanges;
use self::publishing::Publishing;
use self::quota_checks::QuotaChecking;
use self::resuming_readers::ResumingReaders;
use self::sealing::Sealing;
use self::stats::{StatsQuery, TopicMeters};
use self::subscriptions::{Consuming, PendingOperation};
use self::throttling::Throttling;
use self::tokens::{TokenOwner, Tokens};
use self::traced::TopicTraces;
use self::work_queues::WorkQueues;
use crate::ack_log::AckLog;
use crate::background_tasks::{BackgroundTask, BackgroundTaskResult};
use crate::cleaning::retention::{LogRetention, RetentionEvent, guard_unknown_rules};
use crate::deleting::{ClosedTopic, check_incarnation, subscription_not_found};
use crate::links::Remotes;
use crate::mailbox::{Mailbox, OwnershipGrant, Reply, TopicRequest};
use crate::memory::{Charge, TopicMemory};
use crate::moves::MoveEnd;
use crate::outbound::{OutboundBudget, Outboxes};
use crate::ownership::GrantIssuer;
use crate::placement::{ShardPin, ShardPlacement};

pub(crate) use self::backlog_quota::bytes_after;
pub use self::confirming::{AskedDecision, PolicyQuestion};
pub use self::dead_letters::has_dead_letter_name;
pub(crate) use self::dead_letters::unread_dead_letters;
pub(crate) use self::followers::compaction::{CompactedReader, Compaction, CountedQuery, TrimmedBacklog};
pub use self::followers::deduplication::{StoredIds, stored_sequence_ids};
pub use self::followers::is_reserved;
pub use self::followers::transactions::{from_txn_position, to_txn_position};
pub use self::idleness::InactiveTopicDeletion;
pub(crate) use self::latencies::NamespaceLatencies;
pub(crate) use self::log::TopicLog;
pub(crate) use self::offloading::offload_config;
pub(crate) use self::pending_acks::PendingAckState;
pub use self::publishing::ProducerNames;
pub(crate) use self::rates::Rates;
pub(crate) use self::rates::Window;
pub(crate) use self::restoring::gate_of;
pub(crate) use self::stats::{DropRate, log_stats};
pub use self::storage_metrics::{
    PUBLISH_US, PublishCounts, PublishLatencies, ReadRate, StorageMetrics, WindowHistogram,
};
pub(crate) use self::traced::TracedDeliveries;
pub use self::unacked_limit::BrokerUnacked;
pub(crate) use self::unused_subscriptions::Usage;
pub(crate) use self::waiting::report_waiting;

/// How long a closing topic waits for its pending publishes to be answered. A commit takes milliseconds, so a write
/// that takes this long is stuck on unreachable bookies, and by then another broker may own the topic.
const DRAIN_MS: u64 = 2000;

/// The maximum number of seconds between two ticks of an idle topic in a shard with many topics.
pub(crate) const MAX_TICKS_APART: usize = 16;

/// The parts of its shard that a topic may use during one loop iteration.
pub(crate) struct ShardContext<'a> {
    pub now: Now,
    /// Effects for the shard to perform, in order.
    pub effects: &'a mut Effects,
    pub out: &'a mut Outboxes,
    pub env: &'a Env,
    /// Tasks for the shard to run in the background.
    pub background_tasks: &'a mut Vec<BackgroundTask>,
    /// The next key of a producer or consumer, unique in the shard.
    pub next_key: &'a mut u64,
    pub traces: &'a mut Recorder,
}

impl ShardContext<'_> {
    fn key(&mut self) -> u64 {
        *self.next_key += 1;
        *self.next_key
    }
}

/// The settings and services that all topics of a shard share.
pub struct Env {
    pub config: BrokerConfig,
    pub mailbox: Arc<Mailbox>,
    pub producer_names: Arc<ProducerNames>,
    pub outbound: Arc<OutboundBudget>,
    /// The rate limits shared by all topics of the broker.
    pub limits: SharedLimits,
    pub tenant_limiters: Arc<broker_types::TenantLimiters>,
    pub unacked: Arc<BrokerUnacked>,
    pub rotations: Arc<crate::subscription::rotation::Rotations>,
    pub memory: Arc<TopicMemory>,
    /// The budget for the state that clients make the broker keep.
    pub client_memory: tenant_budget::TenantBudget,
    pub discards: Arc<DiscardCounts>,
    pub symptoms: Arc<crate::symptoms::Symptoms>,
    pub compaction_pool: Arc<crate::CompactionPool>,
    /// The index of this shard in the broker.
    pub shard: usize,
    pub placement: Arc<ShardPlacement>,
    /// Receives the topics that are deleted for inactivity.
    pub inactive_deletions: mpsc::Sender<InactiveTopicDeletion>,
    /// Receives the questions that topics ask before they discard. `None` if policies never change.
    pub policy_questions: Option<mpsc::UnboundedSender<PolicyQuestion>>,
    pub publish_latencies: PublishLatencies,
    /// Where the clients of migrated topics are sent; see [`crate::Command::MigrationTarget`].
    pub migration_target: Option<Arc<ClusterUrl>>,
    pub remotes: Remotes,
    /// What the disk of this process's bookie could still take at the last tick. A broker without one does not know.
    pub spare_disk_bytes: Option<u64>,
    /// Tells which formats may be written.
    pub compatibility: Arc<cluster_version::Compatibility>,
}

/// An open topic.
pub(crate) struct Topic {
    /// The number that identifies the topic in its shard.
    pub key: u64,
    pub name: TopicName,
    /// The broker's bundle ownership term in which the topic was opened. The topic is closed when a later term begins.
    pub term: u64,
    /// The tenure of its bundle.
    pub tenure: u64,
    pub pin: ShardPin,
    /// That of its grant, for the pending-ack logs that it opens later.
    pub issuer: Option<Arc<dyn GrantIssuer>>,
    pub policies: Arc<Effective>,
    /// The partition index parsed from the name, or -1.
    partition: i32,
    ledger: TopicLog,
    state: State,
    /// Something may be ready to send, so the shard calls [`Topic::dispatch`] at the end of its loop iteration.
    pub dirty: bool,
    /// The topic is already in the shard's list of topics to dispatch.
    pub is_dispatch_queued: bool,
    /// A request for a call of [`Topic::on_timer`] at this monotonic time. The shard takes it and starts a timer.
    pub timer_request_ms: Option<u64>,
    /// The earliest requested timer that has not fired yet.
    next_timer_ms: Option<u64>,
    /// The topic is in the shard's list of topics with cached entries.
    pub caching: bool,
    /// Whether the topic was used recently, which decides how often it is ticked.
    pub activity: Activity,
    /// What the topic is counted with in [`TopicMemory`].
    pub charge: Charge,
    /// Set if the topic is about to be closed for a move.
    moving: Option<MoveEnd>,
    /// Whether that move is to another broker.
    pub is_handed_over: bool,
    /// The topic was [unloaded](crate::evicted), and is open only for its TTL and retention. It is closed when it is idle,
    /// and neither it nor a subscription is deleted for disuse. Any further request ends this.
    pub is_for_survey: bool,
    /// Set if the topic is to be deleted once it is closed.
    pub delete: Option<Reply<ClosedTopic>>,
    /// Pending-ack log tasks for the shard to spawn.
    pub new_ack_logs: OnDemand<Vec<AckLog>>,

    publishing: Publishing,
    consuming: Consuming,
    work_queues: WorkQueues,
    resuming_readers: ResumingReaders,
    /// `None` while nobody reads by offset.
    fetching: Option<Box<Fetching>>,
    retention: LogRetention,
    /// The components that read the log on behalf of the topic.
    followers: Followers,
    /// The operations in flight in the managed ledger, by token.
    waiting: OnDemand<FxHashMap<u64, PendingOperation>>,
    /// The read-only queries (peeks) whose read is in flight, by reader id.
    peeks: OnDemand<FxHashMap<u64, Peek>>,
    property_changes: OnDemand<VecDeque<PendingChanges>>,
    /// Termination of the topic has begun or completed.
    terminating: bool,
    sealing: Sealing,
    migration: Migration,
    tokens: Tokens,
    maintenance: Maintenance,
    meters: TopicMeters,
    pub latencies: Rc<NamespaceLatencies>,
    throttling: Throttling,
    traces: TopicTraces,
}

/// The state of the topic's periodic checks.
struct Maintenance {
    idleness: Idleness,
    quota: QuotaChecking,
    ages: backlog_ages::BacklogAges,
    longest_delay: long_delays::LongestDelay,
    unread_delays: unread_delays::UnreadDelays,
    unacked: Option<Box<unacked_limit::UnackedShare>>,
    /// Times the checks for expired messages.
    expiry_window: rates::Window,
    /// Times the checks for unused subscriptions.
    unused_window: rates::Window,
}

/// The lifecycle state of a topic.
enum State {
    Open,
    /// A write failed. Producers are closed as soon as their publishes are answered, and new ones are rejected with
    /// this cause until writes are possible again, so that resent messages arrive in order.
    Interrupted(Box<WriteFailure>),
    /// The backlog exceeds its quota. Producers are closed as soon as their publishes are answered, so that nothing is
    /// stored twice. New producers are rejected while the quota is exceeded.
    DisconnectingProducers,
    /// The topic is closing and its consumers are disconnected. The managed ledger is closed once the last publish and
    /// the last acknowledgement are answered. Producers are disconnected then, or at `until_ms`.
    Draining {
        replies: Vec<Reply<()>>,
        until_ms: u64,
    },
    /// The managed ledger is being closed.
    Closing(Vec<Reply<()>>),
    Closed,
}

impl Topic {
    pub(crate) fn new(
        key: u64,
        name: TopicName,
        grant: &OwnershipGrant,
        policies: Arc<Effective>,
        ledger: TopicLog,
        ctx: &mut ShardContext<'_>,
    ) -> Self {
        let partition = name.partition_index().and_then(|index| i32::try_from(index).ok()).unwrap_or(-1);
        // An epoch that does not parse was not written by a broker, so numbering restarts.
        let epoch = ledger.property(publishing::EPOCH_PROPERTY).and_then(|epoch| epoch.parse().ok());
        let latencies = NamespaceLatencies::of(name.namespace_str());
        let failure = ledger.managed().and_then(ManagedLedger::write_failure).cloned();
        let questions = Questions::of(&name, ctx.env);
        let mut topic = Self {
            sealing: Sealing::new(&name),
            traces: TopicTraces::new(&name, &ledger, ctx),
            key,
            name,
            term: grant.term,
            tenure: grant.tenure,
            pin: grant.pin.clone(),
            issuer: grant.issuer.clone(),
            policies,
            partition,
            state: failure.map_or(State::Open, |cause| State::Interrupted(Box::new(cause))),
            ledger,
            dirty: false,
            is_dispatch_queued: false,
            timer_request_ms: None,
            next_timer_ms: None,
            caching: false,
            activity: Activity::default(),
            charge: Charge::default(),
            moving: None,
            is_handed_over: false,
            is_for_survey: false,
            delete: None,
            new_ack_logs: OnDemand::default(),
            publishing: Publishing::new(epoch),
            consuming: Consuming { questions, ..Consuming::default() },
            work_queues: WorkQueues::default(),
            resuming_readers: ResumingReaders::default(),
            fetching: None,
            retention: LogRetention::default(),
            followers: Followers::default(),
            waiting: OnDemand::default(),
            peeks: OnDemand::default(),
            property_changes: OnDemand::default(),
            terminating: false,
            migration: Migration::default(),
            tokens: Tokens::default(),
            maintenance: Maintenance {
                unacked: None,
                idleness: Idleness::default(),
                quota: QuotaChecking::default(),
                ages: Default::default(),
                longest_delay: Default::default(),
                unread_delays: Default::default(),
                expiry_window: rates::Window::new(ctx.now.monotonic_ms),
                unused_window: rates::Window::new(ctx.now.monotonic_ms),
            },
            meters: TopicMeters::new(ctx.now.monotonic_ms),
            latencies,
            throttling: Throttling::default(),
        };
        for (cursor, name) in topic.ledger.cursors() {
            // System cursors (`pulsar.dedup`, `__compaction`, `pulsar.repl.…`) are not subscriptions.
            if !is_reserved(&name) {
                let properties = topic.ledger.cursor_properties(cursor);
                topic.add_subscription(name.into(), cursor, true, properties, ctx);
            }
        }
        topic.terminating = topic.sealing.is_sealed(&topic.ledger);
        topic.resuming_readers.open(&topic.name, &topic.policies, &mut topic.ledger, ctx);
        topic.consuming.take_over_queues(&mut topic.ledger, ctx.now.monotonic_ms);
        topic.tell_followers(ctx, Follower::open);
        topic
    }

    /// The ledgers outside the managed ledger that must be deleted with the topic.
    pub(crate) fn other_ledgers(&self) -> Vec<LedgerId> {
        self.followers.all().flat_map(Follower::ledgers).collect()
    }

    /// Applies policies and the managed ledger settings derived from them. Existing producers and consumers stay, even
    /// if they would now be rejected.
    pub(crate) fn set_policies(
        &mut self,
        policies: Arc<Effective>,
        group: SharedLimits,
        mut config: Arc<ManagedLedgerConfig>,
        ctx: &mut ShardContext<'_>,
    ) {
        // A producer learns of the requirement when it is created, so it has to connect again.
        let must_reconnect = policies.encryption_required && !self.policies.encryption_required;
        if let Some(log) = self.ledger.managed()
            && let Some(fact) = guard_unknown_rules(&self.name, log, (&self.policies, &policies), &mut config)
            && matches!(self.state, State::Open)
        {
            // The result is ignored. If the write fails, the topic is opened again.
            self.change_properties(fact.to_changes(), oneshot::channel().0, ctx);
        }
        if dead_letters::DeadLetters::of(self).are_kept() {
            config = dead_letters::keep(self, Arc::unwrap_or_clone(config), ctx);
        }
        self.ledger.set_config(config);
        self.policies = policies;
        if let Some(log) = self.ledger.managed_mut() {
            log.set_gate(self.consuming.gate(&self.policies), &ctx.env.discards);
        }
        self.throttling.group = group;
        self.tell_retention(RetentionEvent::Tick, ctx);
        self.apply_settings(ctx);
        if must_reconnect && matches!(self.state, State::Open) {
            self.state = State::DisconnectingProducers;
            self.after_publish(ctx);
        }
    }

    /// Applies the current policies and broker settings to quotas, subscriptions, followers and rate limits.
    pub(crate) fn apply_settings(&mut self, ctx: &mut ShardContext<'_>) {
        // Non-persistent topics have no backlog, and producers of system topics must never be rejected.
        if self.ledger.managed().is_some() && !is_system(&self.name) && !self.consuming.is_held() {
            self.maintenance.quota.set(&self.policies, &ctx.env.config);
        }
        let limits = self.limits(ctx);
        self.consuming
            .subscriptions
            .values_mut()
            .for_each(|subscription| self.dirty |= subscription.set_limits(limits));
        self.tell_followers(ctx, Follower::reconcile);
        self.throttling.set_rates(&self.name, &self.policies, &self.publishing, ctx);
        self.set_dispatch_rates(None, ctx);
    }

    /// The version of the managed ledger's metadata as this topic last wrote it; `None` for a non-persistent topic.
    pub(crate) fn stored_revision(&self) -> Option<Revision> {
        self.ledger.managed().map(ManagedLedger::revision)
    }

    /// See [`ManagedLedger::fence_if_superseded`].
    pub(crate) fn fence_if_superseded(&mut self, revision: Option<Revision>, ctx: &mut ShardContext<'_>) {
        if let Some(ledger) = self.ledger.managed_mut() {
            ledger.fence_if_superseded(revision, ctx.effects);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Whether no producer or consumer is connected and no acknowledgement receipt is outstanding.
    pub(crate) fn has_no_clients(&self) -> bool {
        self.publishing.producers.is_empty() && self.consuming.consumers.is_empty() && !owes_receipts(&self.waiting)
    }

    /// Fails unless the topic accepts new producers and consumers.
    fn check_open(&self) -> Result<(), BrokerError> {
        let refuse = |kind, why: String| Err(BrokerError::new(kind, format!("Topic {} is {why}", self.name)));
        match &self.state {
            State::Open | State::DisconnectingProducers => Ok(()),
            State::Interrupted(cause) => {
                let kind = match **cause {
                    WriteFailure::Add(_) => BrokerErrorKind::ServiceNotReady,
                    WriteFailure::NoLedger(_) => BrokerErrorKind::Persistence,
                };
                refuse(kind, format!("temporarily unavailable: {}", ErrorChain(&**cause)))
            }
            State::Draining { .. } | State::Closing(_) | State::Closed => {
                refuse(BrokerErrorKind::ServiceNotReady, "already fenced".to_owned())
            }
        }
    }

    /// Handles a request that needs the topic to be open.
    pub(crate) fn request(&mut self, request: TopicRequest, ctx: &mut ShardContext<'_>) {
        if matches!(self.state, State::Draining { .. } | State::Closing(_) | State::Closed)
            && !matches!(request, TopicRequest::Close { .. })
            && let Err(error) = self.check_open()
        {
            return request.refuse(error);
        }
        if self.ledger.managed().is_none() && request.needs_persistent_topic() {
            let message = format!("Topic {} is non-persistent: it keeps no messages", self.name);
            return request.refuse(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        self.is_for_survey &= matches!(request, TopicRequest::Touch { .. });
        match request {
            TopicRequest::CreateProducer { request, reply } => {
                self.create_producer_with_subscription(request, reply, ctx);
            }
            TopicRequest::Subscribe { request, reply } => {
                match self.throttling.check_subscribe_rate(&request, &self.name, &self.ledger, ctx) {
                    Ok(()) => self.subscribe(request, reply, ctx),
                    Err(error) => drop(reply.send(Err(error))),
                }
            }
            TopicRequest::ConflictingConsumer { subscription, sub_type, keys, reply } => {
                let subscription = self.consuming.subscriptions.get(subscription.as_str());
                let conflicting =
                    subscription.and_then(|subscription| subscription.conflicting_consumer(sub_type, &keys));
                drop(reply.send(Ok(conflicting.map(|consumer| ctx.out.outbox(consumer.slot).clone()))));
            }
            TopicRequest::OpenLog { keeps_offsets, reply } => self.open_log(keeps_offsets, reply, ctx),
            TopicRequest::Close { reply } => self.close(reply, ctx),
            TopicRequest::Touch { reply } => drop(reply.send(Ok(()))),
            TopicRequest::WasInactive { duration, reply } => {
                self.maintenance.idleness.add_earlier(duration);
                drop(reply.send(Ok(())));
            }
            TopicRequest::IsIdle { reply } => drop(reply.send(Ok(self.is_idle()))),
            TopicRequest::Stats { detail, reply } => self.query_stats(StatsQuery::Topic { detail, reply }, ctx),
            TopicRequest::InternalStats { reply } => self.query_stats(StatsQuery::Internal { reply }, ctx),
            TopicRequest::Subscriptions { reply } => {
                let mut names: Vec<String> = self.consuming.subscriptions.keys().map(|name| name.to_string()).collect();
                names.sort_unstable();
                drop(reply.send(Ok(names)));
            }
            TopicRequest::CreateSubscription { name, start, reply } => {
                self.create_subscription(&name, start, reply, ctx);
            }
            TopicRequest::Subscription { name, incarnation, request } => {
                let cursor = self.consuming.subscriptions.get(name.as_str()).map(|one| one.cursor);
                if let Some(log) = self.ledger.managed()
                    && let Some(open) = cursor.or_else(|| log.cursor_named(&name)).map(|id| log.cursor_incarnation(id))
                    && let Err(error) = check_incarnation(incarnation, open, subscription_not_found)
                {
                    return request.refuse(error);
                }
                match self.consuming.subscriptions.get_key_value(name.as_str()) {
                    Some((name, _)) => self.subscription_request(&name.clone(), request, ctx),
                    None => self
                        .follow(Followers::replication, ctx, |one, topic, ctx| one.request(&name, request, topic, ctx)),
                }
            }
            TopicRequest::LastMessageId { reply } => self.last_message_id(None, reply, ctx),
            TopicRequest::Entry { which, reply } => self.entry(which, reply, ctx),
            TopicRequest::Trimmed { subscription, reply } => peeks::trimmed_entries(self, subscription, reply, ctx),
            TopicRequest::FindPublished { at_ms, reply } => self.find_published(at_ms, reply, ctx),
            TopicRequest::Migrate { prepared, reply } => self.migrate(prepared.as_deref(), reply, ctx),
            TopicRequest::Terminate { reply } => self.terminate(reply, ctx),
            TopicRequest::DiscardCompacted { reply } => match self.followers.compaction.if_used() {
                Some(_) => self.follow(Followers::compaction, ctx, |one, topic, ctx| one.truncate(reply, topic, ctx)),
                None => drop(reply.send(Ok(()))),
            },
            TopicRequest::Trim { kept, reply } => self.tell_retention(RetentionEvent::TrimRequested(kept, reply), ctx),
            TopicRequest::RollOver { reply } => {
                if let Some(log) = self.ledger.managed_mut() {
                    log.request_rollover(ctx.effects);
                }
                drop(reply.send(Ok(())));
            }
            TopicRequest::Compact { reply } => {
                drop(reply.send(self.follow(Followers::compaction, ctx, |one, topic, ctx| one.request(topic, ctx))));
            }
            TopicRequest::EndTransaction { id, outcome, oldest, reply } => {
                self.follow(Followers::transactions, ctx, |one, topic, ctx| {
                    one.end(id, outcome, oldest, reply, topic, ctx)
                });
            }
            TopicRequest::Transactions { about, from, reply } => {
                self.follow(Followers::transactions, ctx, |one, topic, ctx| one.stats(about, from, reply, topic, ctx));
            }
            TopicRequest::CompactionStatus { reply } => drop(reply.send(Ok(self.followers.compaction.status()))),
            TopicRequest::Offload { before, reply } => drop(reply.send(self.ledger.offload(&self.name, before, ctx))),
            TopicRequest::OffloadStatus { reply } => drop(reply.send(Ok(self.ledger.offload_status(ctx)))),
            TopicRequest::Properties { reply } => drop(reply.send(Ok(self.properties()))),
            TopicRequest::ChangeProperties { changes, reply } => self.change_properties(changes, reply, ctx),
            TopicRequest::Delete { subscription, force, reason, reply } => {
                if let Some((name, named)) = subscription
                    && let Some(log) = self.ledger.managed()
                    && log.cursor_named(&name).map_or(Incarnation::NOT_STORED, |id| log.cursor_incarnation(id)) != named
                {
                    return drop(reply.send(Err(subscription_not_found())));
                }
                let is_read = !self.consuming.consumers.is_empty() || self.offset_readers() > 0;
                if !force && (!self.publishing.producers.is_empty() || is_read) {
                    let message = format!("Topic {} has active producers/subscriptions", self.name);
                    return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))));
                }
                if let (false, Err(error)) = (force, self.followers.replication.check_no_backlog()) {
                    return drop(reply.send(Err(error)));
                }
                match self.consuming.permit(&self.name, &self.policies, reason) {
                    Ok(permit) => ctx.env.discards.add(permit, &self.ledger.contents()),
                    Err(error) => return drop(reply.send(Err(error))),
                }
                self.close_for_deletion(reply, ctx);
            }
        }
    }

    /// Closes the topic, and replies with what deletes it. The caller has a permit.
    fn close_for_deletion(&mut self, reply: Reply<ClosedTopic>, ctx: &mut ShardContext<'_>) {
        self.delete = Some(reply);
        // The caller waits for the deletion, not for the close.
        self.close(oneshot::channel().0, ctx);
    }

    /// Handles an effect of the managed ledger that is addressed to the topic.
    pub(crate) fn on_effect(&mut self, effect: Effect, ctx: &mut ShardContext<'_>) {
        if let Some(owner) = followers::addressee(&effect) {
            self.follow(|all| all.by_owner(owner), ctx, |follower, topic, ctx| follower.on_effect(effect, topic, ctx));
            self.release_held_publishes(ctx);
            return self.after_publish(ctx);
        }
        match effect {
            Effect::Added { token, position, index } => {
                if let Some(watch) = ctx.env.mailbox.traffic_watch.get()
                    && self.resuming_readers.owes_report(watch)
                    && self.resuming_readers.report(watch, &self.name, position, &self.ledger)
                {
                    self.resuming_reader_joined(self.ledger.preceding(position), ctx);
                }
                self.followers.idempotence.stored(token, index, ctx.now.unix_ms);
                self.publish_added(token, position, index, ctx);
            }
            Effect::AddFailed { token, error } => {
                self.followers.idempotence.failed(token, &error);
                self.publish_failed(token, &error, ctx);
            }
            Effect::CursorCreated { token, result } => self.cursor_created(token, result, ctx),
            Effect::CursorDeleted { token, result } => self.cursor_deleted(token, result, ctx),
            Effect::AckDone { token, result } => self.ack_done(token, result, ctx),
            Effect::EntriesRead { reader, from, result } => match TokenOwner::of(reader) {
                TokenOwner::Peeks => self.on_peek_read(reader, from, result, ctx),
                TokenOwner::Fetching => {
                    if let (Some(fetching), mut topic) = self.fetched() {
                        fetching.on_log_read(reader, from, result, &mut topic, ctx);
                    }
                }
                _ => self.entries_read(reader, from, result, ctx),
            },
            // These come after the results of all adds that were confirmed or have failed together.
            Effect::NewEntries => {
                self.dirty = true;
                self.release_held_publishes(ctx);
            }
            Effect::WritesInterrupted { cause } => {
                // The managed ledger has already logged the failure.
                tracing::info!(topic = %self.name, error = %cause, "disconnecting producers until writes are possible again");
                let error = BrokerError::new(BrokerErrorKind::Persistence, ErrorChain(&cause).to_string());
                waiting::publish_failed(&self.name, &error, ctx);
                if matches!(self.state, State::Open | State::DisconnectingProducers) {
                    self.state = State::Interrupted(Box::new(cause));
                }
                self.release_held_publishes(ctx);
            }
            Effect::WritesResumed => {
                tracing::info!(topic = %self.name, "writes resumed");
                if matches!(self.state, State::Interrupted(_)) {
                    self.state = State::Open;
                    self.tell_followers(ctx, Follower::writes_resumed);
                    self.promote(ctx);
                }
            }
            Effect::Fenced { reason } => {
                tracing::warn!(topic = %self.name, reason, "topic fenced: closing it");
                self.disconnect_all(ctx);
                self.finish_close(Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, reason)));
            }
            Effect::ConfirmTrim(ledgers) => Decision::Trim(ledgers).submit(self, ctx),
            Effect::Found { token, result } => self.on_search_result(token, result, ctx),
            Effect::Scanned { token, result } => self.scanned(token, result),
            Effect::Terminated { token, result } => self.terminated(token, result, ctx),
            Effect::Closed { result, .. } => {
                if let Err(error) = result {
                    tracing::warn!(topic = %self.name, %error, "topic closed without storing its final state; it is recovered when it is next opened");
                }
                self.finish_close(Ok(()));
            }
            Effect::Append { .. } | Effect::Run(_) => unreachable!("the shard performs these"),
        }
        self.after_publish(ctx);
    }

    pub(crate) fn on_background_task(&mut self, done: BackgroundTaskResult, ctx: &mut ShardContext<'_>) {
        match done {
            BackgroundTaskResult::Delays(done) => self.delay_done(*done, ctx),
            BackgroundTaskResult::Expired(result) => self.tell_retention(RetentionEvent::Checked(result), ctx),
            BackgroundTaskResult::Found { token, result } => peeks::TimeSearch::finish(self, token, result, ctx),
            BackgroundTaskResult::Read { reader, result, .. } if TokenOwner::of(reader) == TokenOwner::Replication => {
                let result = result.map(|read| read.entries).map_err(|error| ErrorChain(&error).to_string());
                self.follow(Followers::replication, ctx, |one, topic, ctx| {
                    one.on_head_read(reader, result, topic, ctx)
                });
            }
            done => self.follow(Followers::compaction, ctx, |follower, topic, ctx| follower.on_task(done, topic, ctx)),
        }
        // The compacted ledger may have been opened or replaced.
        self.advance_fetching(ctx);
    }

    /// Ends the transactions older than `oldest`, which lists the oldest live transaction of each coordinator.
    pub(crate) fn end_transactions_before(&mut self, oldest: &Arc<[TxnId]>, ctx: &mut ShardContext<'_>) {
        if self.is_serving() {
            oldest.iter().for_each(|oldest| self.consuming.release_acks_before(*oldest, ctx.now));
            self.follow(Followers::transactions, ctx, |buffer, topic, ctx| buffer.end_before(oldest, topic, ctx));
        }
    }

    pub(crate) fn on_event(&mut self, event: Event, ctx: &mut ShardContext<'_>) {
        self.ledger.on_event(ctx.now, event, ctx.effects);
        self.traces.on_log_event(&self.ledger, ctx);
        // These may have had to wait for another write of the node, such as that of a producer's first ledger.
        self.store_epoch(ctx);
        self.store_properties(ctx);
    }

    /// Takes the next `count` of a bookie's answers.
    pub(crate) fn appended(
        &mut self,
        done: &mut std::vec::IntoIter<AddDone>,
        count: usize,
        ctx: &mut ShardContext<'_>,
    ) {
        let oldest_us = self.publishing.oldest_since_us();
        if self.traces.wants_answers(oldest_us, ctx) {
            self.traces.on_answers(&done.as_slice()[..count], oldest_us, &self.ledger, ctx);
        }
        self.ledger.appended(ctx.now, done.take(count), ctx.effects);
    }

    pub(crate) fn has_cached(&self) -> bool {
        self.ledger.has_cached()
    }

    /// Evicts expired cache entries. Returns whether the cache still holds anything.
    pub(crate) fn expire_cache(&mut self) -> bool {
        self.caching = self.ledger.expire_cache();
        self.caching
    }

    pub(crate) fn tick(&mut self, ctx: &mut ShardContext<'_>) {
        let window_ms = ctx.env.config.stats_window.as_millis() as u64;
        if let Some(elapsed_ms) = self.meters.window.ended(ctx.now.monotonic_ms, window_ms) {
            self.meters.measure_rates(elapsed_ms, &mut self.publishing, &mut self.consuming, &mut self.ledger);
            self.set_dispatch_rates(None, ctx);
        }
        self.follow_tenant_limits(ctx);
        if let (Some(log), Some(spare_bytes)) = (self.ledger.managed_mut(), ctx.env.spare_disk_bytes) {
            log.roll_over_for_space(spare_bytes, ctx.effects);
        }
        self.dirty |= self.consuming.retry_reads(ctx.now.monotonic_ms);
        self.store_epoch(ctx);
        self.drop_abandoned(ctx);
        self.store_properties(ctx);
        self.store_keyed_subscription(ctx);
        self.tell_retention(RetentionEvent::Tick, ctx);
        self.tell_followers(ctx, Follower::tick);
        self.release_held_publishes(ctx);
        // The readers by offset learn of trimming here.
        self.advance_fetching(ctx);
        self.fetching.take_if(|fetching| fetching.is_unused());
        self.consuming.tick_ack_logs(ctx.now);
        self.dirty |= self.consuming.tick_delays(&self.ledger, ctx.now.agreed_ms());
        for token in self.work_queues.overdue(ctx.now.monotonic_ms) {
            self.ack_done(token, Ok(()), ctx);
        }
        if self.is_serving() {
            self.close_stalling_consumers(ctx);
            for (name, reply) in self.consuming.tick_queues(&mut self.ledger, &mut self.dirty, ctx) {
                self.skip_all(&name, reply, ctx);
            }
            self.resuming_readers.tick(
                &self.name,
                &self.policies,
                &self.consuming,
                &self.publishing,
                &mut self.ledger,
                ctx,
            );
        }
        self.traces.tick(&mut self.consuming, ctx.now.monotonic_us);
        self.continue_migration(ctx);
        self.sealing.probe(&self.ledger, &mut self.consuming, self.meters.counters.messages_in > 0, ctx);
        self.continue_sealing(ctx);
        self.note_idleness(ctx);
        self.report_unacked(ctx);
        let interval_ms = ctx.env.config.message_expiry_check_interval.as_millis() as u64;
        if self.maintenance.expiry_window.ended(ctx.now.monotonic_ms, interval_ms).is_some() {
            self.expire_by_age(ctx);
        }
        self.delete_unused_subscriptions(ctx);
        if let State::Draining { until_ms, .. } = self.state
            && until_ms <= ctx.now.monotonic_ms
        {
            self.disconnect_producers(ctx);
            // A dropped `AckReceipt` tells the client that the outcome is unknown.
            self.waiting.retain(|_, waiting| !matches!(waiting, PendingOperation::Ack(_)));
            self.consuming.abandon_ack_logs();
            self.after_publish(ctx);
        }
        self.ledger.tick(ctx.now, ctx.effects);
    }

    /// Requests a timer for `due_ms`, unless an earlier one is pending.
    fn request_timer(&mut self, due_ms: Option<u64>) {
        if let Some(due_ms) = due_ms.filter(|due_ms| self.next_timer_ms.is_none_or(|earlier| *due_ms < earlier)) {
            (self.timer_request_ms, self.next_timer_ms) = (Some(due_ms), Some(due_ms));
        }
    }

    /// Requests a timer for the next delayed message.
    fn request_delay_timer(&mut self, ctx: &ShardContext<'_>) {
        let next = self.consuming.subscriptions.values().filter_map(|one| one.next_release_ms()).min();
        let wait_ms = next.map(|due_ms| due_ms.saturating_sub(ctx.now.agreed_ms()));
        // Timers cannot be cancelled and would pile up. Until the time is near, each tick leads here again.
        let near_ms = wait_ms.filter(|wait_ms| *wait_ms <= 2000 * MAX_TICKS_APART as u64);
        self.request_timer(near_ms.map(|wait_ms| ctx.now.monotonic_ms + wait_ms));
    }

    /// Does the work that was waiting for a timer.
    pub(crate) fn on_timer(&mut self, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        self.next_timer_ms = None;
        // Throttled subscriptions and followers may be able to continue.
        self.dirty |= self.throttling.is_limited() || self.followers.are_tailing();
        let mut next: Option<u64> = None;
        for subscription in self.consuming.subscriptions.values_mut() {
            self.dirty |= subscription.on_timer(now_ms, ctx.out);
            self.dirty |= subscription.take_release(ctx.now.agreed_ms());
            next = next.into_iter().chain(subscription.due_ms()).min();
        }
        self.request_timer(next);
        // A dispatch requests its own timer, usually for an earlier time.
        if !self.dirty {
            self.request_delay_timer(ctx);
        }
    }

    /// Whether the topic is neither closed nor closing.
    fn is_serving(&self) -> bool {
        matches!(self.state, State::Open | State::Interrupted(_) | State::DisconnectingProducers)
    }

    /// Continues the state transitions that wait for the last pending publish.
    fn after_publish(&mut self, ctx: &mut ShardContext<'_>) {
        self.send_queued_responses(ctx);
        if !self.publishing.pending.is_empty()
            || matches!(self.state, State::Draining { .. }) && self.consuming.has_open_ack_logs()
            || self.close_waits_for_indexes(ctx)
        {
            return;
        }
        match &mut self.state {
            State::Interrupted(_) => self.disconnect_producers(ctx),
            State::DisconnectingProducers => {
                self.state = State::Open;
                self.disconnect_producers(ctx);
                self.continue_sealing(ctx);
            }
            State::Draining { .. } if owes_receipts(&self.waiting) => {}
            State::Draining { replies, .. } => {
                self.state = State::Closing(std::mem::take(replies));
                self.disconnect_producers(ctx);
                self.tell_followers(ctx, Follower::close);
                let token = self.tokens.next(TokenOwner::Requests);
                self.ledger.close(ctx.now, token, ctx.effects);
            }
            State::Open | State::Closing(_) | State::Closed => {}
        }
    }

    /// Disconnects all clients and closes the managed ledger. The reply is sent when the topic is closed.
    ///
    /// Producers first get the outcome of their publishes, unless that takes too long; otherwise they would resend
    /// messages that are stored but unanswered.
    pub(crate) fn close(&mut self, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        match &mut self.state {
            State::Open | State::Interrupted(_) | State::DisconnectingProducers => {
                self.state = State::Draining { replies: vec![reply], until_ms: ctx.now.monotonic_ms + DRAIN_MS };
                (self.fetching, self.retention) = (None, LogRetention::default());
                self.publishing.access.close(&self.name);
                if self.publishing.pending.is_empty() {
                    self.disconnect_producers(ctx);
                }
                self.consuming.hand_over_queues(&mut self.ledger, ctx);
                self.disconnect_all_consumers(ctx);
                self.consuming.close_ack_logs(ctx.now);
                self.close_indexes(ctx);
                self.after_publish(ctx);
            }
            State::Draining { replies, .. } | State::Closing(replies) => replies.push(reply),
            State::Closed => drop(reply.send(Ok(()))),
        }
    }

    fn finish_close(&mut self, result: Result<(), BrokerError>) {
        let state = std::mem::replace(&mut self.state, State::Closed);
        if let State::Draining { replies, .. } | State::Closing(replies) = state {
            replies.into_iter().for_each(|reply| drop(reply.send(result.clone())));
        }
        // Callers still waiting for a cursor operation learn from the dropped reply that the topic is closed.
        self.waiting.clear();
        self.work_queues = WorkQueues::default();
        self.sealing.closed();
        (self.fetching, self.retention) = (None, LogRetention::default());
        self.followers.closed();
        self.consuming.waiting_for_reset.clear();
        self.peeks.clear();
        self.property_changes.clear();
        self.consuming.creating.clear();
    }

    fn disconnect_all(&mut self, ctx: &mut ShardContext<'_>) {
        self.publishing.access.close(&self.name);
        self.disconnect_producers(ctx);
        self.disconnect_all_consumers(ctx);
    }

    fn disconnect_all_consumers(&mut self, ctx: &mut ShardContext<'_>) {
        let names: Vec<Arc<str>> = self.consuming.subscriptions.keys().cloned().collect();
        for name in names {
            self.disconnect_consumers(&name, ctx);
        }
    }

    /// Records an operation as in flight and returns the token for its result.
    fn token(&mut self, waiting: PendingOperation) -> u64 {
        let token = self.tokens.next(TokenOwner::Requests);
        self.waiting.insert(token, waiting);
        token
    }
}

/// Whether any acknowledgement still awaits its receipt.
fn owes_receipts(waiting: &FxHashMap<u64, PendingOperation>) -> bool {
    waiting.values().any(|waiting| matches!(waiting, PendingOperation::Ack(_)))
}

/// Signals completion to a caller that may have stopped waiting.
fn answer(reply: Option<oneshot::Sender<()>>) {
    if let Some(reply) = reply {
        let _ = reply.send(());
    }
}

/// The position as clients see it: entry -1 of an empty ledger becomes [`Position::EARLIEST`].
fn client_position(position: Position) -> Position {
    if position.entry.0 < 0 { Position::EARLIEST } else { position }
}
