//! A topic: its managed ledger, producers and subscriptions. It is a state machine that its shard drives, and performs
//! no I/O.
//!
//! Everything that must stay ordered goes through the managed ledger: send receipts follow the order of its
//! confirmations, and an acknowledgement is answered when the managed ledger reports it as durable.

mod backlog_quota;
mod consumers;
mod delayed;
mod dispatch;
mod ending;
mod expiry;
mod followers;
mod idleness;
mod log;
mod looks;
mod owners;
mod pending_acks;
mod positions;
mod properties;
mod publishing;
mod quota_checks;
mod rates;
mod stats;
mod storing;
mod subscriptions;
mod throttling;
mod unused_subscriptions;

use std::collections::VecDeque;
use std::sync::Arc;

use bookkeeper_proto::{BookieError, LedgerId};
use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, SharedLimits};
use ledger::Chain;
use managed_ledger::{Effect, Effects, Event, ManagedLedger, ManagedLedgerConfig, Now, Position};
use policies::Effective;
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use small_collections::OnDemand;
use tokio::sync::{mpsc, oneshot};

use self::followers::{Followers, is_reserved};
use self::idleness::{Idleness, Liveliness};
use self::looks::{Look, no_subscription};
use self::owners::{Owner, Tokens};
use self::properties::PendingChanges;
use self::publishing::Publishing;
use self::quota_checks::QuotaChecking;
use self::stats::Measures;
use self::subscriptions::{Consuming, Waiting};
use self::throttling::Throttling;
use crate::ack_log::AckLog;
use crate::chores::Chore;
use crate::mailbox::{Mailbox, Reply, TopicRequest};
use crate::moves::MoveEnd;
use crate::outbound::{OutboundBudget, Outboxes};

pub(crate) use self::followers::compaction::ReadsCompacted;
pub use self::followers::transactions::{place, position_of};
pub use self::idleness::Retired;
pub(crate) use self::log::TopicLog;
pub(crate) use self::pending_acks::Holds;
pub use self::publishing::ProducerNames;
pub(crate) use self::rates::Rates;
pub(crate) use self::rates::Window;
pub(crate) use self::stats::{DropRate, log_stats};
pub use self::storing::{PUBLISH_US, PublishCounts, PublishLatencies, ReadRate, Spread, StorageMetrics};
pub(crate) use self::unused_subscriptions::Use;

/// How long a closing topic waits for its pending publishes to be answered. A commit takes milliseconds, so a write
/// that takes this long is stuck on unreachable bookies, and by then another broker may own the topic.
const DRAIN_MS: u64 = 2000;

/// The maximum number of seconds between two ticks of an idle topic in a shard with many topics.
pub(crate) const MAX_TICKS_APART: usize = 16;

/// The parts of its shard that a topic may use during one loop iteration.
pub(crate) struct Turn<'a> {
    pub now: Now,
    /// Effects for the shard to perform, in order.
    pub effects: &'a mut Effects,
    pub out: &'a mut Outboxes,
    pub env: &'a Env,
    /// Tasks for the shard to run in the background.
    pub chores: &'a mut Vec<Chore>,
    /// The next key of a producer or consumer, unique in the shard.
    pub next_key: &'a mut u64,
}

impl Turn<'_> {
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
    /// The index of this shard in the broker.
    pub shard: usize,
    /// Receives the topics that are deleted for inactivity.
    pub retired: mpsc::Sender<Retired>,
    pub publishes: PublishLatencies,
}

/// An open topic.
pub(crate) struct Topic {
    pub key: u64,
    pub name: TopicName,
    /// The ownership term in which the topic was opened.
    pub term: u64,
    policies: Arc<Effective>,
    /// The rate limits shared with the other topics of the resource group.
    group: SharedLimits,
    /// The partition index parsed from the name, or -1.
    partition: i32,
    ledger: TopicLog,
    state: State,
    /// Something may be ready to send, so the shard calls [`Topic::dispatch`] at the end of its loop iteration.
    pub dirty: bool,
    /// The topic is already in the shard's list of topics to dispatch.
    pub listed: bool,
    /// A request for a call of [`Topic::on_timer`] at this monotonic time. The shard takes it and starts a timer.
    pub call_at_ms: Option<u64>,
    /// The earliest requested timer that has not fired yet.
    called_at_ms: Option<u64>,
    /// The topic is in the shard's list of topics with cached entries.
    pub caching: bool,
    pub liveliness: Liveliness,
    /// Set if the topic is about to be closed for a move.
    moving: Option<MoveEnd>,
    /// Set if the topic is to be deleted once it is closed.
    pub delete: Option<Reply<()>>,
    /// Pending-ack log tasks for the shard to spawn.
    pub new_ack_logs: OnDemand<Vec<AckLog>>,

    publishing: Publishing,
    consuming: Consuming,
    followers: Followers,
    /// The operations in flight in the managed ledger, by token.
    waiting: OnDemand<FxHashMap<u64, Waiting>>,
    /// The peeks whose read is in flight, by reader id.
    looks: OnDemand<FxHashMap<u64, Look>>,
    property_changes: OnDemand<VecDeque<PendingChanges>>,
    /// Termination of the topic has begun or completed.
    terminating: bool,
    tokens: Tokens,
    upkeep: Upkeep,
    measures: Measures,
    /// `None` if no rate limit applies.
    throttling: Option<Box<Throttling>>,
}

/// The state of the topic's periodic checks.
struct Upkeep {
    idleness: Idleness,
    quota: QuotaChecking,
    expiry_window: rates::Window,
    unused_window: rates::Window,
}

enum State {
    Open,
    /// A write failed. Producers are closed as soon as their publishes are answered, and new ones are rejected with
    /// this cause until writes are possible again, so that resent messages arrive in order.
    Interrupted(Box<BookieError>),
    /// The backlog exceeds its quota. Producers are closed as soon as their publishes are answered, so that nothing is
    /// stored twice. New producers are rejected while the quota is exceeded.
    SendingProducersAway,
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
        term: u64,
        policies: Arc<Effective>,
        ledger: TopicLog,
        turn: &mut Turn<'_>,
    ) -> Self {
        let partition = name.partition_index().and_then(|index| i32::try_from(index).ok()).unwrap_or(-1);
        // An epoch that does not parse was not written by a broker, so numbering restarts.
        let epoch = ledger.property(publishing::EPOCH_PROPERTY).and_then(|epoch| epoch.parse().ok());
        let mut topic = Self {
            key,
            name,
            term,
            policies,
            group: SharedLimits::default(),
            partition,
            ledger,
            state: State::Open,
            dirty: false,
            listed: false,
            call_at_ms: None,
            called_at_ms: None,
            caching: false,
            liveliness: Liveliness::default(),
            moving: None,
            delete: None,
            new_ack_logs: OnDemand::default(),
            publishing: Publishing::new(epoch),
            consuming: Consuming::default(),
            followers: Followers::default(),
            waiting: OnDemand::default(),
            looks: OnDemand::default(),
            property_changes: OnDemand::default(),
            terminating: false,
            tokens: Tokens::default(),
            upkeep: Upkeep {
                idleness: Idleness::default(),
                quota: QuotaChecking::default(),
                expiry_window: rates::Window::new(turn.now.monotonic_ms),
                unused_window: rates::Window::new(turn.now.monotonic_ms),
            },
            measures: Measures::new(turn.now.monotonic_ms),
            throttling: None,
        };
        for (cursor, name) in topic.ledger.cursors() {
            // System cursors (`pulsar.dedup`, `__compaction`, `pulsar.repl.…`) are not subscriptions.
            if !is_reserved(&name) {
                let properties = topic.ledger.cursor_properties(cursor);
                topic.add_subscription(name.into(), cursor, true, properties, turn);
            }
        }
        topic.open_compaction(turn);
        topic.open_transactions(turn);
        topic
    }

    /// The ledgers outside the managed ledger that must be deleted with the topic.
    pub(crate) fn other_ledgers(&self) -> Vec<LedgerId> {
        self.followers.compaction.ledgers()
    }

    /// Applies policies and the managed ledger settings derived from them. Existing producers and consumers stay, even
    /// if they would now be rejected.
    pub(crate) fn set_policies(
        &mut self,
        policies: Arc<Effective>,
        group: SharedLimits,
        config: Arc<ManagedLedgerConfig>,
        turn: &mut Turn<'_>,
    ) {
        self.policies = policies;
        self.group = group;
        self.ledger.set_config(config);
        self.take_over_settings(turn);
    }

    /// Applies the current policies and broker settings to quotas, subscriptions, deduplication, compaction and rate
    /// limits.
    pub(crate) fn take_over_settings(&mut self, turn: &mut Turn<'_>) {
        self.set_quotas(&turn.env.config);
        let limits = self.limits(turn);
        self.consuming
            .subscriptions
            .values_mut()
            .for_each(|subscription| self.dirty |= subscription.set_limits(limits));
        self.settle_deduplication(turn);
        self.settle_compaction(turn);
        self.set_rates(turn);
    }

    /// The version of the managed ledger's metadata as this topic last wrote it; `None` for a non-persistent topic.
    pub(crate) fn stored_version(&self) -> Option<i64> {
        self.ledger.managed().map(ManagedLedger::version)
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Whether no producer or consumer is connected and no acknowledgement receipt is outstanding.
    pub(crate) fn is_deserted(&self) -> bool {
        self.publishing.producers.is_empty() && self.consuming.consumers.is_empty() && !owes_receipts(&self.waiting)
    }

    /// Fails unless the topic accepts new producers and consumers.
    fn check_open(&self) -> Result<(), BrokerError> {
        let refuse = |why: String| {
            let message = format!("Topic {} is {why}", self.name);
            Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
        };
        match &self.state {
            State::Open | State::SendingProducersAway => Ok(()),
            State::Interrupted(cause) => refuse(format!("temporarily unavailable: {}", Chain(&**cause))),
            State::Draining { .. } | State::Closing(_) | State::Closed => refuse("already fenced".to_owned()),
        }
    }

    /// Handles a request that needs the topic to be open.
    pub(crate) fn request(&mut self, request: TopicRequest, turn: &mut Turn<'_>) {
        if matches!(self.state, State::Draining { .. } | State::Closing(_) | State::Closed)
            && !matches!(request, TopicRequest::Close { .. })
            && let Err(error) = self.check_open()
        {
            return request.refuse(error);
        }
        if self.ledger.managed().is_none() && request.needs_entries() {
            let message = format!("Topic {} is non-persistent: it keeps no messages", self.name);
            return request.refuse(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        match request {
            TopicRequest::CreateProducer { request, reply } => {
                self.create_producer_with_subscription(request, reply, turn);
            }
            TopicRequest::Subscribe { request, reply } => match self.check_subscribe_rate(&request, turn) {
                Ok(()) => self.subscribe(request, reply, turn),
                Err(error) => drop(reply.send(Err(error))),
            },
            TopicRequest::Rival { subscription, sub_type, keys, reply } => {
                let subscription = self.consuming.subscriptions.get(subscription.as_str());
                let rival = subscription.and_then(|subscription| subscription.rival(sub_type, &keys));
                drop(reply.send(Ok(rival.map(|consumer| turn.out.outbox(consumer.slot).clone()))));
            }
            TopicRequest::Close { reply } => self.close(reply, turn),
            TopicRequest::Touch { reply } => drop(reply.send(Ok(()))),
            TopicRequest::IsIdle { reply } => drop(reply.send(Ok(self.is_idle()))),
            TopicRequest::Stats { detail, reply } => {
                drop(reply.send(Ok(Box::new(self.stats(detail, turn.env, turn.now)))))
            }
            TopicRequest::InternalStats { reply } => drop(reply.send(Ok(Box::new(self.internal_stats())))),
            TopicRequest::Subscriptions { reply } => {
                let mut names: Vec<String> = self.consuming.subscriptions.keys().map(|name| name.to_string()).collect();
                names.sort_unstable();
                drop(reply.send(Ok(names)));
            }
            TopicRequest::CreateSubscription { name, start, reply } => {
                self.create_subscription(&name, start, reply, turn);
            }
            TopicRequest::Subscription { name, request } => {
                match self.consuming.subscriptions.get_key_value(name.as_str()) {
                    Some((name, _)) => self.subscription_request(&name.clone(), request, turn),
                    None => request.refuse(no_subscription(&name, self.name.as_str())),
                }
            }
            TopicRequest::LastMessageId { reply } => self.last_message_id(None, reply, turn),
            TopicRequest::Entry { which, reply } => self.entry(which, reply, turn),
            TopicRequest::FindPublished { at_ms, reply } => self.find_published(at_ms, reply, turn),
            TopicRequest::Terminate { reply } => self.terminate(reply, turn),
            TopicRequest::SkipUncompacted { reply } => self.skip_uncompacted(reply, turn),
            TopicRequest::Trim { kept, reply } => {
                let token = self.token(Waiting::Moved { reply });
                self.ledger.order_trim(turn.now, kept, token, turn.effects);
            }
            TopicRequest::Compact { reply } => self.compact(reply, turn),
            TopicRequest::EndTransaction { id, outcome, oldest, reply } => {
                self.end_transaction(id, outcome, oldest, reply, turn);
            }
            TopicRequest::Transactions { about, from, reply } => self.buffer_stats(about, from, reply, turn),
            TopicRequest::CompactionStatus { reply } => drop(reply.send(Ok(self.compaction_status()))),
            TopicRequest::Properties { reply } => drop(reply.send(Ok(self.properties()))),
            TopicRequest::ChangeProperties { changes, reply } => self.change_properties(changes, reply, turn),
            TopicRequest::Delete { force, reply } => {
                if !force && (!self.publishing.producers.is_empty() || !self.consuming.consumers.is_empty()) {
                    let message = format!("Topic {} has active producers/subscriptions", self.name);
                    return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))));
                }
                self.delete = Some(reply);
                // The caller waits for the deletion, not for the close.
                let (closed, _) = oneshot::channel();
                self.close(closed, turn);
            }
        }
    }

    /// Handles an effect of the managed ledger that is addressed to the topic.
    pub(crate) fn on_effect(&mut self, effect: Effect, turn: &mut Turn<'_>) {
        match effect {
            Effect::Added { token, .. } if Owner::of(token) == Owner::Transactions => {
                self.marker_written(token, Ok(()))
            }
            Effect::Added { token, position, .. } => {
                self.publish_added(token, position, turn);
                self.sequence_stored(token, position, turn);
            }
            Effect::AddFailed { token, error } if Owner::of(token) == Owner::Transactions => {
                self.marker_written(token, Err(error));
            }
            Effect::AddFailed { token, error } => {
                self.publish_failed(token, &error, turn);
                self.sequence_failed(token);
            }
            Effect::CursorCreated { token, result } => match Owner::of(token) {
                Owner::Deduplication => self.deduplication_done(token, result.map(drop), turn),
                Owner::Compaction => self.compaction_done(token, result.map(drop), turn),
                _ => self.cursor_created(token, result, turn),
            },
            Effect::CursorDeleted { token, result } => match Owner::of(token) {
                Owner::Deduplication => self.deduplication_done(token, result, turn),
                _ => self.cursor_deleted(token, result, turn),
            },
            Effect::AckDone { token, result } => match Owner::of(token) {
                Owner::Deduplication => self.deduplication_done(token, result, turn),
                Owner::Compaction => self.compaction_done(token, result, turn),
                _ => self.ack_done(token, result, turn),
            },
            Effect::EntriesRead { reader, from, result } => match Owner::of(reader) {
                Owner::Deduplication => self.sequences_read(reader, from, result, turn),
                Owner::Looks => self.looked(reader, from, result, turn),
                Owner::Transactions => self.transactions_read(reader, from, result, turn),
                _ => self.entries_read(reader, from, result, turn),
            },
            Effect::NewEntries => self.dirty = true,
            Effect::WritesInterrupted { cause } => {
                // The managed ledger has already logged the failure.
                tracing::info!(topic = %self.name, error = %cause, "disconnecting producers until writes are possible again");
                if matches!(self.state, State::Open | State::SendingProducersAway) {
                    self.state = State::Interrupted(Box::new(cause));
                }
            }
            Effect::WritesResumed => {
                tracing::info!(topic = %self.name, "writes resumed");
                if matches!(self.state, State::Interrupted(_)) {
                    self.state = State::Open;
                    self.read_sequences_again(turn);
                    self.promote(turn);
                }
            }
            Effect::Fenced { reason } => {
                tracing::warn!(topic = %self.name, reason, "topic fenced: closing it");
                self.disconnect_all(turn);
                self.finish_close(Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, reason)));
            }
            Effect::Found { token, result } => self.found(token, result, turn),
            Effect::Scanned { token, result } => self.scanned(token, result),
            Effect::Terminated { token, result } => self.terminated(token, result, turn),
            Effect::Closed { result, .. } => {
                if let Err(error) = result {
                    tracing::warn!(topic = %self.name, %error, "topic closed without storing its final state; it is recovered when it is next opened");
                }
                self.finish_close(Ok(()));
            }
            Effect::Append { .. } | Effect::Run(_) => unreachable!("the shard performs these"),
        }
        self.after_publish(turn);
    }

    pub(crate) fn on_event(&mut self, event: Event, turn: &mut Turn<'_>) {
        self.ledger.on_event(turn.now, event, turn.effects);
    }

    pub(crate) fn appended(&mut self, done: impl IntoIterator<Item = bookkeeper_proto::AddDone>, turn: &mut Turn<'_>) {
        self.ledger.appended(turn.now, done, turn.effects);
    }

    pub(crate) fn has_cached(&self) -> bool {
        self.ledger.has_cached()
    }

    /// Evicts expired cache entries. Returns whether the cache still holds anything.
    pub(crate) fn expire_cache(&mut self) -> bool {
        self.caching = self.ledger.expire_cache();
        self.caching
    }

    pub(crate) fn tick(&mut self, turn: &mut Turn<'_>) {
        let window_ms = turn.env.config.stats_window.as_millis() as u64;
        if let Some(elapsed_ms) = self.measures.window.ended(turn.now.monotonic_ms, window_ms) {
            self.measure_rates(elapsed_ms);
            self.set_dispatch_rates(turn);
        }
        self.retry_reads(turn.now.monotonic_ms);
        self.store_epoch(turn);
        self.drop_abandoned(turn);
        self.store_properties(turn);
        self.tick_deduplication(turn);
        self.tick_transactions(turn);
        self.tick_ack_logs(turn.now);
        self.tick_compaction(turn);
        self.tick_delays();
        self.note_idleness(turn);
        self.expire_by_age(turn);
        self.delete_unused_subscriptions(turn);
        if let State::Draining { until_ms, .. } = self.state
            && until_ms <= turn.now.monotonic_ms
        {
            self.disconnect_producers(turn);
            // A dropped `AckReceipt` tells the client that the outcome is unknown.
            self.waiting.retain(|_, waiting| !matches!(waiting, Waiting::Ack(_)));
            self.give_up_ack_logs();
            self.after_publish(turn);
        }
        self.ledger.tick(turn.now, turn.effects);
    }

    /// Requests a timer for `due_ms`, unless an earlier one is pending.
    fn call_at(&mut self, due_ms: Option<u64>) {
        if let Some(due_ms) = due_ms.filter(|due_ms| self.called_at_ms.is_none_or(|earlier| *due_ms < earlier)) {
            (self.call_at_ms, self.called_at_ms) = (Some(due_ms), Some(due_ms));
        }
    }

    /// Requests a timer for the next delayed message.
    fn call_for_delayed(&mut self, turn: &Turn<'_>) {
        let next = self.consuming.subscriptions.values().filter_map(|one| one.delayed_due_ms()).min();
        let wait_ms = next.map(|due_ms| due_ms.saturating_sub(turn.now.unix_ms));
        // Timers cannot be cancelled and would pile up. Until the time is near, each tick leads here again.
        let near_ms = wait_ms.filter(|wait_ms| *wait_ms <= 2000 * MAX_TICKS_APART as u64);
        self.call_at(near_ms.map(|wait_ms| turn.now.monotonic_ms + wait_ms));
    }

    /// Does the work that was waiting for a timer.
    pub(crate) fn time_came(&mut self, turn: &mut Turn<'_>) {
        let now_ms = turn.now.monotonic_ms;
        self.called_at_ms = None;
        // Throttled subscriptions may be able to continue.
        self.dirty |= self.throttling.is_some();
        let mut next: Option<u64> = None;
        for subscription in self.consuming.subscriptions.values_mut() {
            self.dirty |= subscription.time_came(now_ms, turn.out);
            self.dirty |= subscription.wake_for_delayed(turn.now.unix_ms);
            next = next.into_iter().chain(subscription.due_ms()).min();
        }
        self.call_at(next);
        // A dispatch requests its own timer, usually for an earlier time.
        if !self.dirty {
            self.call_for_delayed(turn);
        }
    }

    /// Whether the topic is neither closed nor closing.
    fn is_staying(&self) -> bool {
        matches!(self.state, State::Open | State::Interrupted(_) | State::SendingProducersAway)
    }

    /// Continues the state transitions that wait for the last pending publish.
    fn after_publish(&mut self, turn: &mut Turn<'_>) {
        self.answer_late(turn);
        if !self.publishing.pending.is_empty()
            || matches!(self.state, State::Draining { .. }) && self.has_open_ack_logs()
            || self.close_waits_for_indexes(turn)
        {
            return;
        }
        match &mut self.state {
            State::Interrupted(_) => self.disconnect_producers(turn),
            State::SendingProducersAway => {
                self.state = State::Open;
                self.disconnect_producers(turn);
            }
            State::Draining { .. } if owes_receipts(&self.waiting) => {}
            State::Draining { replies, .. } => {
                self.state = State::Closing(std::mem::take(replies));
                self.disconnect_producers(turn);
                self.close_deduplication(turn);
                self.stop_compaction();
                let token = self.tokens.next(Owner::Requests);
                self.ledger.close(turn.now, token, turn.effects);
            }
            State::Open | State::Closing(_) | State::Closed => {}
        }
    }

    /// Disconnects all clients and closes the managed ledger. The reply is sent when the topic is closed.
    ///
    /// Producers first get the outcome of their publishes, unless that takes too long; otherwise they would resend
    /// messages that are stored but unanswered.
    pub(crate) fn close(&mut self, reply: Reply<()>, turn: &mut Turn<'_>) {
        match &mut self.state {
            State::Open | State::Interrupted(_) | State::SendingProducersAway => {
                self.state = State::Draining { replies: vec![reply], until_ms: turn.now.monotonic_ms + DRAIN_MS };
                self.refuse_all_applicants();
                if self.publishing.pending.is_empty() {
                    self.disconnect_producers(turn);
                }
                self.disconnect_all_consumers(turn);
                self.close_ack_logs(turn.now);
                self.close_indexes(turn);
                self.after_publish(turn);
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
        self.followers.deduplication = None;
        self.followers.transactions = None;
        self.stop_compaction();
        self.consuming.returning.clear();
        self.looks.clear();
        self.property_changes.clear();
        self.consuming.creating.clear();
    }

    fn disconnect_all(&mut self, turn: &mut Turn<'_>) {
        self.refuse_all_applicants();
        self.disconnect_producers(turn);
        self.disconnect_all_consumers(turn);
    }

    fn refuse_all_applicants(&mut self) {
        let message = format!("Topic {} is already fenced", self.name);
        self.refuse_applicants(&BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
    }

    fn disconnect_all_consumers(&mut self, turn: &mut Turn<'_>) {
        let names: Vec<Arc<str>> = self.consuming.subscriptions.keys().cloned().collect();
        for name in names {
            self.disconnect_consumers(&name, turn);
        }
    }

    fn token(&mut self, waiting: Waiting) -> u64 {
        let token = self.tokens.next(Owner::Requests);
        self.waiting.insert(token, waiting);
        token
    }
}

/// Whether any acknowledgement still awaits its receipt.
fn owes_receipts(waiting: &FxHashMap<u64, Waiting>) -> bool {
    waiting.values().any(|waiting| matches!(waiting, Waiting::Ack(_)))
}

/// Signals completion to a caller that may have stopped waiting.
fn answer(reply: Option<oneshot::Sender<()>>) {
    if let Some(reply) = reply {
        let _ = reply.send(());
    }
}

/// The position as clients see it: entry -1 of an empty ledger becomes [`Position::EARLIEST`].
fn shown(position: Position) -> Position {
    if position.entry.0 < 0 { Position::EARLIEST } else { position }
}
