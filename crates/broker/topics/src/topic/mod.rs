//! A topic: its managed ledger, producers and subscriptions. A core: it is fed by its shard and performs nothing.
//!
//! Everything that must stay ordered goes through the managed ledger: receipts are sent in the order of its
//! confirmations, and an acknowledgement's answer when it says that the acknowledgement is durable.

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

/// How long producers of a topic that closes wait for the answers to what they have sent. A commit takes milliseconds;
/// what takes so long hangs on bookies that cannot be reached, and by then another broker may have the topic.
const DRAIN_MS: u64 = 2000;

/// A quiet topic among many hears that time passes at least once in so many seconds.
pub(crate) const MAX_TICKS_APART: usize = 16;

/// What a topic may use during a shard's turn.
pub(crate) struct Turn<'a> {
    pub now: Now,
    /// For the shard to perform, in order.
    pub effects: &'a mut Effects,
    pub out: &'a mut Outboxes,
    pub env: &'a Env,
    /// For the shard to have done at the side.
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

/// What all topics of a shard share.
pub struct Env {
    pub config: BrokerConfig,
    pub mailbox: Arc<Mailbox>,
    pub producer_names: Arc<ProducerNames>,
    pub outbound: Arc<OutboundBudget>,
    /// Of all topics of the broker together.
    pub limits: SharedLimits,
    /// Which of the broker's shards this is.
    pub shard: usize,
    /// Topics that are deleted because nobody uses them.
    pub retired: mpsc::Sender<Retired>,
    pub publishes: PublishLatencies,
}

pub(crate) struct Topic {
    pub key: u64,
    pub name: TopicName,
    /// The term of ownership it was opened in.
    pub term: u64,
    policies: Arc<Effective>,
    /// Limits that it shares with the topics of its resource group.
    group: SharedLimits,
    /// Index parsed from the name, or -1.
    partition: i32,
    ledger: TopicLog,
    state: State,
    /// Something may be ready to be sent: the shard calls [`Topic::dispatch`] at the end of its turn.
    pub dirty: bool,
    /// The shard has it on its list for that.
    pub listed: bool,
    /// When [`Topic::time_came`] is to be called, by the monotonic clock; the shard takes it and sees to it.
    pub call_at_ms: Option<u64>,
    /// The earliest call that was asked for and has not come.
    called_at_ms: Option<u64>,
    /// The shard has it on its list of those whose caches hold something.
    pub caching: bool,
    pub liveliness: Liveliness,
    /// It is about to be closed, and to be served again at once.
    moving: Option<MoveEnd>,
    /// To be deleted when it is closed.
    pub delete: Option<Reply<()>>,
    /// The shard takes them and lets them run.
    pub new_ack_logs: OnDemand<Vec<AckLog>>,

    publishing: Publishing,
    consuming: Consuming,
    followers: Followers,
    /// What the managed ledger has been asked for, by token, and what happens when it answers.
    waiting: OnDemand<FxHashMap<u64, Waiting>>,
    /// Entries being read for somebody, by reader.
    looks: OnDemand<FxHashMap<u64, Look>>,
    property_changes: OnDemand<VecDeque<PendingChanges>>,
    /// It is being terminated, or is.
    terminating: bool,
    tokens: Tokens,
    upkeep: Upkeep,
    measures: Measures,
    /// `None`: nothing limits it.
    throttling: Option<Box<Throttling>>,
}

/// What is looked at now and then.
struct Upkeep {
    idleness: Idleness,
    quota: QuotaChecking,
    expiry_window: rates::Window,
    unused_window: rates::Window,
}

enum State {
    Open,
    /// A write failed: the producers are closed as soon as their publishes are answered, and new ones are refused until
    /// writes are possible again, so that what is sent again comes in order. The cause is for those who are refused.
    Interrupted(Box<BookieError>),
    /// The backlog is over its quota: the producers are closed as soon as their publishes are answered, so that nothing is
    /// stored twice. New ones are refused while it is so.
    SendingProducersAway,
    /// Consumers are gone; the managed ledger is closed when the last publish and the last acknowledgement are answered.
    /// Producers go then, or at `until_ms`.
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
        // One that cannot be read was not written by a broker: the next one begins anew.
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
            // Cursors of the system (`pulsar.dedup`, `__compaction`, `pulsar.repl.…`) are no subscriptions.
            if !is_reserved(&name) {
                let properties = topic.ledger.cursor_properties(cursor);
                topic.add_subscription(name.into(), cursor, true, properties, turn);
            }
        }
        topic.open_compaction(turn);
        topic.open_transactions(turn);
        topic
    }

    /// Ledgers beside the log that go with it.
    pub(crate) fn other_ledgers(&self) -> Vec<LedgerId> {
        self.followers.compaction.ledgers()
    }

    /// Puts policies in force, and the settings of the managed ledger that come with them. Producers and consumers that are
    /// there stay, even if they would be refused now.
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

    /// What follows from the policies of the namespace and the settings of the broker.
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

    /// Of what is stored, as this topic wrote it last; `None`: nothing is.
    pub(crate) fn stored_version(&self) -> Option<i64> {
        self.ledger.managed().map(ManagedLedger::version)
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Nobody is connected, or waits for an answer.
    pub(crate) fn is_deserted(&self) -> bool {
        self.publishing.producers.is_empty() && self.consuming.consumers.is_empty() && !owes_receipts(&self.waiting)
    }

    /// Open enough for new producers and consumers.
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

    /// A request that needs the topic to be open.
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
                // Whoever waits for the deletion does not wait for the close.
                let (closed, _) = oneshot::channel();
                self.close(closed, turn);
            }
        }
    }

    /// One of the managed ledger's effects that is for the topic.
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
                // The managed ledger has said what failed.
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
                    tracing::warn!(topic = %self.name, %error, "topic closed without its last state; it is recovered when it opens");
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

    /// Answers whether its cache still holds anything.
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
            // What is dropped is answered: nobody knows.
            self.waiting.retain(|_, waiting| !matches!(waiting, Waiting::Ack(_)));
            self.give_up_ack_logs();
            self.after_publish(turn);
        }
        self.ledger.tick(turn.now, turn.effects);
    }

    /// Asks for a call at that time, unless one comes before.
    fn call_at(&mut self, due_ms: Option<u64>) {
        if let Some(due_ms) = due_ms.filter(|due_ms| self.called_at_ms.is_none_or(|earlier| *due_ms < earlier)) {
            (self.call_at_ms, self.called_at_ms) = (Some(due_ms), Some(due_ms));
        }
    }

    /// Asks for a call when the next message is due.
    fn call_for_delayed(&mut self, turn: &Turn<'_>) {
        let next = self.consuming.subscriptions.values().filter_map(|one| one.delayed_due_ms()).min();
        let wait_ms = next.map(|due_ms| due_ms.saturating_sub(turn.now.unix_ms));
        // Calls cannot be taken back, and would pile up. Until it is near, each tick leads here again.
        let near_ms = wait_ms.filter(|wait_ms| *wait_ms <= 2000 * MAX_TICKS_APART as u64);
        self.call_at(near_ms.map(|wait_ms| turn.now.monotonic_ms + wait_ms));
    }

    /// Does what was put off until now.
    pub(crate) fn time_came(&mut self, turn: &mut Turn<'_>) {
        let now_ms = turn.now.monotonic_ms;
        self.called_at_ms = None;
        // Whoever has rested may go on.
        self.dirty |= self.throttling.is_some();
        let mut next: Option<u64> = None;
        for subscription in self.consuming.subscriptions.values_mut() {
            self.dirty |= subscription.time_came(now_ms, turn.out);
            self.dirty |= subscription.wake_for_delayed(turn.now.unix_ms);
            next = next.into_iter().chain(subscription.due_ms()).min();
        }
        self.call_at(next);
        // A dispatch asks by itself, and mostly for an earlier time.
        if !self.dirty {
            self.call_for_delayed(turn);
        }
    }

    /// Neither closed nor about to be.
    fn is_staying(&self) -> bool {
        matches!(self.state, State::Open | State::Interrupted(_) | State::SendingProducersAway)
    }

    /// What waits for the last pending publish.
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

    /// Disconnects everybody and closes the managed ledger. The topic is gone when the reply comes.
    ///
    /// Producers first hear what became of their publishes, unless that takes long: what is stored and not answered they
    /// would send again.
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
        // Whoever still waits for a cursor learns from the dropped reply that the topic is gone.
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

/// Whether acknowledgements have to be answered.
fn owes_receipts(waiting: &FxHashMap<u64, Waiting>) -> bool {
    waiting.values().any(|waiting| matches!(waiting, Waiting::Ack(_)))
}

/// Marks the end of an operation for someone who may have gone.
fn answer(reply: Option<oneshot::Sender<()>>) {
    if let Some(reply) = reply {
        let _ = reply.send(());
    }
}

/// The position as the protocols show it: entry -1 of a ledger without entries is "nothing".
fn shown(position: Position) -> Position {
    if position.entry.0 < 0 { Position::EARLIEST } else { position }
}
