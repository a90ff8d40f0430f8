//! Followers: components that read a topic's log on behalf of the topic itself, and keep state that can be rebuilt
//! from it.
//!
//! The topic drives all of them through the [`Follower`] trait. A follower sees only a part of the topic
//! ([`FollowedTopic`]), and asks for everything else with a [`Request`], which the topic performs after the follower
//! has returned. So a follower is never called while it is running.
//!
//! A follower reads the log from the position it needs ([`LogReader`]). Most have a [`SystemCursor`], which keeps
//! unread entries from being trimmed and stores the follower's state. Results are routed to it by its [`TokenOwner`].
//! To add one, give it a token owner, a field in [`Followers`], and a line in each method of that type.

pub(super) mod compaction;
pub(super) mod deduplication;
pub(super) mod idempotence;
mod log_reader;
pub(super) mod replication;
mod system_cursor;
pub(super) mod time_indexing;
pub(super) mod transactions;

use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use managed_ledger::discarding::{Gate, Permit, Reason};
use managed_ledger::{Effect, Entry, Position, ReadLimit};
use policies::Effective;
use pulsar_proto::TopicName;
use small_collections::OnDemand;
use tokio::sync::oneshot;

use self::compaction::Compaction;
use self::deduplication::Deduplication;
use self::idempotence::Idempotence;
use self::log_reader::{LogReader, ReadProgress};
use self::replication::Replication;
use self::system_cursor::SystemCursor;
use self::time_indexing::TimeIndexing;
use self::transactions::{TransactionBuffer, Visibility};
use super::log::TopicLog;
use super::publishing::Publishing;
use super::stats::StatsQuery;
use super::stats::TopicMeters;
use super::subscriptions::{Consuming, PendingJoin};
use super::tokens::{TokenOwner, Tokens};
use super::traced::TopicTraces;
use super::{ShardContext, Topic};
use crate::background_tasks::{BackgroundTask, BackgroundTaskResult};
use crate::cleaning::LogFact;
use crate::consuming::{LastMessageId, SubscriptionStart};
use crate::mailbox::{PropertyChanges, Reply};
use crate::stats::{TopicInternalStats, TopicStats};

/// What a topic tells each of its followers, and what it asks them.
///
/// Every topic has every follower, so one that is not in use must allocate nothing and return at once.
pub(super) trait Follower {
    /// The topic has been opened. [`Self::reconcile`] is called next.
    fn open(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// The policies or the broker's settings may have changed.
    fn reconcile(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// Handles the result of a request to the log that was made with a token of this follower.
    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>);

    /// Handles the result of a background task of this follower.
    fn on_task(&mut self, _done: BackgroundTaskResult, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// The log may have new entries. Called after each dispatch while [`Followers::are_tailing`].
    fn advance(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// Writes are possible again after a failure. Entries whose outcome was reported as unknown may be in the log.
    fn writes_resumed(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// Periodic maintenance, normally once a second.
    fn tick(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// Every publish has been answered and the log is closed next, which stores what is now written to a cursor.
    fn close(&mut self, _topic: &mut FollowedTopic<'_>, _ctx: &mut ShardContext<'_>) {}

    /// The log is closed or fenced. A fenced topic does not call [`Self::close`] first.
    fn closed(&mut self) {}

    /// Whether work is in progress for which the topic must stay open.
    fn is_busy(&self) -> bool {
        false
    }

    /// Whether the topic must not be deleted for inactivity.
    fn keeps_topic(&self, _log: &TopicLog) -> bool {
        false
    }

    /// The ledgers outside the log that must be deleted with the topic.
    fn ledgers(&self) -> Vec<LedgerId> {
        Vec::new()
    }

    fn add_stats(&self, _log: &TopicLog, _stats: &mut TopicStats) {}

    fn add_internal_stats(&self, _stats: &mut TopicInternalStats) {}
}

/// The parts of a topic that a follower may use during one call.
pub(super) struct FollowedTopic<'a> {
    /// The number that identifies the topic in commands to its shard.
    pub key: u64,
    pub name: &'a TopicName,
    /// The partition index, or -1.
    pub partition: i32,
    pub policies: &'a Effective,
    /// The topic is neither closed nor closing.
    pub is_serving: bool,
    pub log: &'a mut TopicLog,
    pub tokens: &'a mut Tokens,
    pub publishing: &'a Publishing,
    pub consuming: &'a mut Consuming,
    /// Set this to have the topic dispatched at the end of the shard's loop iteration.
    pub dirty: &'a mut bool,
    pub traces: &'a mut TopicTraces,
    meters: &'a TopicMeters,
    /// `None` while the transaction buffer itself is called.
    transactions: Option<&'a mut TransactionBuffer>,
    requests: Vec<Request>,
    property_changes: PropertyChanges,
}

/// What a follower asks its topic to do.
pub(super) enum Request {
    /// Close the topic, because the follower's stored state is unknown until the topic is opened again.
    Reopen,
    /// Retry these producers, and then those that wait for exclusive access. Some may have to wait again.
    Admit(Vec<PendingJoin>),
    /// Retry a query that had to wait for the follower.
    LastMessageId(LastMessageQuery),
    /// Read the head of a cleaned topic for a replicator.
    ReadHead { reader: u64, from: Position, limit: ReadLimit },
    /// Store a result of cleaning. The result is not reported.
    Store(LogFact),
    /// Answer a request for statistics.
    Stats(StatsQuery),
    /// Acknowledge cumulatively on behalf of an operator.
    AcknowledgeThrough { subscription: Arc<str>, position: Position, reply: Reply<()> },
    /// Call [`Follower::advance`] at this monotonic time, in milliseconds, or earlier.
    Timer(u64),
    /// Create a durable subscription at the earliest position. The result is not reported.
    CreateSubscription(String),
    /// Ask the source of the policies, and then repeat the step.
    Confirm(super::Decision),
}

/// A request for the id of the last message. `subscription` is set if a consumer is asking.
pub(super) struct LastMessageQuery {
    pub subscription: Option<Arc<str>>,
    pub reply: Reply<LastMessageId>,
}

/// The followers of a topic.
#[derive(Default)]
pub(super) struct Followers {
    pub deduplication: Deduplication,
    pub idempotence: Idempotence,
    pub compaction: OnDemand<Compaction>,
    pub replication: Replication,
    pub times: TimeIndexing,
    pub transactions: TransactionBuffer,
}

/// One follower, with the transaction buffer unless it is that follower.
pub(super) type Selected<'a, F> = (&'a mut F, Option<&'a mut TransactionBuffer>);

/// The order in which followers are called. The transaction buffer is last, because the others can give it work.
const FOLLOWERS: &[TokenOwner] = &[
    TokenOwner::Deduplication,
    TokenOwner::Idempotence,
    TokenOwner::Compaction,
    TokenOwner::Replication,
    TokenOwner::TimeIndex,
    TokenOwner::Transactions,
];

/// Whether only the broker itself may use this cursor name.
pub fn is_reserved(cursor: &str) -> bool {
    [deduplication::CURSOR, idempotence::CURSOR, compaction::CURSOR].contains(&cursor)
        || cursor.starts_with("pulsar.repl")
}

/// The follower that an effect of the log is addressed to, if any.
#[inline]
pub(super) fn addressee(effect: &Effect) -> Option<TokenOwner> {
    match effect {
        Effect::Added { token, .. }
        | Effect::AddFailed { token, .. }
        | Effect::AckDone { token, .. }
        | Effect::CursorCreated { token, .. }
        | Effect::CursorDeleted { token, .. }
        | Effect::EntriesRead { reader: token, .. }
        | Effect::Found { token, .. }
        | Effect::Scanned { token, .. } => TokenOwner::follower_of(*token),
        Effect::Append { .. }
        | Effect::Run(_)
        | Effect::NewEntries
        | Effect::WritesInterrupted { .. }
        | Effect::WritesResumed
        | Effect::ConfirmTrim(_)
        | Effect::Fenced { .. }
        | Effect::Terminated { .. }
        | Effect::Closed { .. } => None,
    }
}

impl Followers {
    pub(super) fn deduplication(&mut self) -> Selected<'_, Deduplication> {
        (&mut self.deduplication, Some(&mut self.transactions))
    }

    pub(super) fn idempotence(&mut self) -> Selected<'_, Idempotence> {
        (&mut self.idempotence, Some(&mut self.transactions))
    }

    pub(super) fn compaction(&mut self) -> Selected<'_, OnDemand<Compaction>> {
        (&mut self.compaction, Some(&mut self.transactions))
    }

    pub(super) fn replication(&mut self) -> Selected<'_, Replication> {
        (&mut self.replication, Some(&mut self.transactions))
    }

    pub(super) fn transactions(&mut self) -> Selected<'_, TransactionBuffer> {
        (&mut self.transactions, None)
    }

    pub(super) fn by_owner(&mut self, owner: TokenOwner) -> Selected<'_, dyn Follower + 'static> {
        match owner {
            TokenOwner::Deduplication => (&mut self.deduplication, Some(&mut self.transactions)),
            TokenOwner::Idempotence => (&mut self.idempotence, Some(&mut self.transactions)),
            TokenOwner::Compaction => (&mut self.compaction, Some(&mut self.transactions)),
            TokenOwner::Replication => (&mut self.replication, Some(&mut self.transactions)),
            TokenOwner::TimeIndex => (&mut self.times, Some(&mut self.transactions)),
            TokenOwner::Transactions => (&mut self.transactions, None),
            TokenOwner::Publishing
            | TokenOwner::Requests
            | TokenOwner::Dispatch
            | TokenOwner::Peeks
            | TokenOwner::Fetching => {
                unreachable!("{owner:?} is not a follower")
            }
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &dyn Follower> {
        let all: [&dyn Follower; FOLLOWERS.len()] = [
            &self.deduplication,
            &self.idempotence,
            &self.compaction,
            &self.replication,
            &self.times,
            &self.transactions,
        ];
        all.into_iter()
    }

    /// Whether any follower reads new entries as they are confirmed. This is asked at every dispatch.
    #[inline]
    pub(super) fn are_tailing(&self) -> bool {
        self.transactions.is_tracking() || self.replication.is_active()
    }

    /// Tells all followers that the log is closed or fenced.
    pub(super) fn closed(&mut self) {
        FOLLOWERS.iter().for_each(|owner| self.by_owner(*owner).0.closed());
    }
}

impl FollowedTopic<'_> {
    /// Queues a request, which the topic performs when the follower has returned.
    pub(super) fn ask(&mut self, request: Request) {
        self.is_serving &= !matches!(request, Request::Reopen);
        self.requests.push(request);
    }

    /// Sets or removes a property of the log when the follower has returned. The result is not reported.
    pub(super) fn set_property(&mut self, key: &str, value: Option<String>) {
        self.property_changes.push((key.to_owned(), value));
    }

    pub(super) fn gate(&self) -> Gate {
        self.consuming.gate(self.policies)
    }

    pub(super) fn permit(&self, reason: Reason) -> Option<Permit> {
        self.gate().pass(self.name.as_str(), reason)
    }

    /// The messages and bytes per second that were published in the last statistics window.
    pub(super) fn publish_rates(&self) -> (f64, f64) {
        let [messages, bytes, ..] = self.meters.rates.per_second();
        (messages, bytes)
    }

    /// Whether an entry is committed. If it is open or unknown, [`Follower::advance`] is called when that may have
    /// changed.
    pub(super) fn visibility(&mut self, entry: &Entry) -> Visibility {
        match &mut self.transactions {
            Some(buffer) if entry.facts.is_transactional => buffer.visibility_for_follower(self.log, entry),
            Some(_) | None => Visibility::Committed,
        }
    }
}

impl Topic {
    /// Calls the follower that `select` returns, and then performs its requests.
    #[inline]
    pub(super) fn follow<F: ?Sized, R>(
        &mut self,
        select: impl FnOnce(&mut Followers) -> Selected<'_, F>,
        ctx: &mut ShardContext<'_>,
        act: impl FnOnce(&mut F, &mut FollowedTopic<'_>, &mut ShardContext<'_>) -> R,
    ) -> R {
        let is_serving = self.is_serving();
        let (follower, transactions) = select(&mut self.followers);
        let mut topic = FollowedTopic {
            key: self.key,
            name: &self.name,
            partition: self.partition,
            policies: &self.policies,
            is_serving,
            log: &mut self.ledger,
            tokens: &mut self.tokens,
            publishing: &self.publishing,
            consuming: &mut self.consuming,
            dirty: &mut self.dirty,
            traces: &mut self.traces,
            meters: &self.meters,
            transactions,
            requests: Vec::new(),
            property_changes: Vec::new(),
        };
        let result = act(follower, &mut topic, ctx);
        let (requests, changes) = (topic.requests, topic.property_changes);
        if !changes.is_empty() {
            self.change_properties(changes, oneshot::channel().0, ctx);
        }
        if !requests.is_empty() {
            self.perform_requests(requests, ctx);
        }
        result
    }

    /// Calls every follower. Their properties are changed in one write, because a log that closes takes no second one.
    pub(super) fn tell_followers(
        &mut self,
        ctx: &mut ShardContext<'_>,
        act: fn(&mut (dyn Follower + 'static), &mut FollowedTopic<'_>, &mut ShardContext<'_>),
    ) {
        let mut changes = Vec::new();
        for owner in FOLLOWERS {
            self.follow(
                |all| all.by_owner(*owner),
                ctx,
                |one, topic, ctx| {
                    act(one, topic, ctx);
                    changes.append(&mut topic.property_changes);
                },
            );
        }
        if !changes.is_empty() {
            self.change_properties(changes, oneshot::channel().0, ctx);
        }
    }

    fn perform_requests(&mut self, requests: Vec<Request>, ctx: &mut ShardContext<'_>) {
        for request in requests {
            // Nobody waits for the result of a close or of a change of properties.
            match request {
                Request::Reopen => self.close(oneshot::channel().0, ctx),
                Request::ReadHead { reader, from, limit } => {
                    match self.followers.compaction.read_head(reader, from, limit) {
                        Ok(Some(read)) => ctx.background_tasks.push(BackgroundTask::Read(read)),
                        none => self.follow(Followers::replication, ctx, |one, topic, ctx| {
                            one.on_head_read(reader, none.map(|_| Vec::new()), topic, ctx)
                        }),
                    }
                }
                Request::Store(fact) => self.change_properties(fact.to_changes(), oneshot::channel().0, ctx),
                Request::Admit(waiting) => {
                    for joining in waiting.into_iter().filter(|joining| !joining.is_abandoned()) {
                        joining.resume(self, ctx);
                    }
                    self.promote(ctx);
                }
                Request::LastMessageId(query) => self.last_message_id(query.subscription, query.reply, ctx),
                Request::Stats(query) => self.answer_stats(query, ctx),
                Request::AcknowledgeThrough { subscription, position, reply } => {
                    self.acknowledge_through(&subscription, position, Reason::Requested, reply, ctx);
                }
                Request::Confirm(decision) => decision.submit(self, ctx),
                Request::Timer(due_ms) => self.request_timer(Some(due_ms)),
                Request::CreateSubscription(name) => {
                    let start = SubscriptionStart { position: Position::EARLIEST, properties: Default::default() };
                    self.create_subscription(&name, start, oneshot::channel().0, ctx);
                }
            }
        }
    }
}
