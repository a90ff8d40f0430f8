//! Topic compaction: keeps the latest message of each key in a separate ledger, for consumers that read compacted.
//!
//! As in Pulsar, the `__compaction` cursor stands at the end of the compacted range and its properties reference the
//! compacted ledger. They also list every ledger that is being written or is obsolete, before it enters that state, so
//! a crash at any point leaks no ledger. [`crate::background_tasks`] does the work, and [`reading`] decides what
//! consumers read.
//!
//! The steps are:
//!
//! 1. A ledger id is allocated and recorded as obsolete.
//! 2. The ledger is written.
//! 3. It is recorded as the compacted ledger, and its predecessor as obsolete.
//! 4. Once that is durable, the cursor moves, which allows the topic to be trimmed.
//!
//! Truncating the topic makes the compacted ledger obsolete without a successor. [`cleaned`] has what differs for the
//! compacted topics of Kafka clients.

mod cleaned;
mod queries;
mod reading;
mod sharing;
pub(in crate::topic) mod trimmed;

use std::sync::{Arc, LazyLock};

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind, is_coordinator_log, is_system};
use compaction::{CompactionRules, KafkaRules};
use ledger::ErrorChain;
use managed_ledger::discarding::{Permit, Reason, Unit};
use managed_ledger::{Ack, CursorError, CursorId, Effect, InitialPosition, LedgerStats, ManagedLedger, Now, Position};
use policies::log::LogRules;
use small_collections::{OnDemand, StaticDefault};

use self::cleaned::Cleaning;
use super::{FollowedTopic, Follower, LastMessageQuery, Request, SystemCursor};
use crate::background_tasks::compacted::{CompactedLedger, MAX_BATCH_BYTES};
use crate::background_tasks::compacting::{CancelOnDrop, CompactionJob, CompactionResult, EntryRange};
use crate::background_tasks::{BackgroundTask, BackgroundTaskResult, pool};
use crate::backoff::Backoff;
use crate::cleaning::{Head, MAX_DIRTY_LEDGERS};
use crate::formats::cleaning::CompactionRecord;
use crate::mailbox::{CompactionStatus, Reply};
use crate::stats::{CompactedLedgerStats, CompactionStats, TopicInternalStats, TopicStats};
use crate::topic::backlog_quota::bytes_after;
use crate::topic::tokens::TokenOwner;
use crate::topic::{Decision, ShardContext, TopicLog};

pub(crate) use self::queries::CountedQuery;
pub(crate) use self::reading::CompactedReader;
pub(in crate::topic) use self::reading::{Source, acknowledge};
pub(crate) use self::trimmed::TrimmedBacklog;

/// The name of the compaction cursor, as in Pulsar.
pub(in crate::topic) const CURSOR: &str = broker_types::COMPACTION_CURSOR;

/// The reason of a compaction that the broker starts by itself.
const AUTOMATIC: Reason = Reason::Compaction { is_requested: false };

/// A log that is written while the disks are full ends a ledger of this size when it is compacted. Only closed ledgers are
/// trimmed, and the open ones of all such logs must fit into the reserve together.
const RESERVE_LEDGER_BYTES: u64 = 32 << 10;

/// The compaction state of a topic.
pub(crate) struct Compaction {
    cursor: SystemCursor,
    step: Step,
    running: Option<Box<Running>>,
    latest: CompactedLedgerState,
    cleaning: Cleaning,
    /// The log start of a Kafka topic when Pulsar's rules began to compact it. Trimming no longer tells it.
    pub(in crate::topic) log_start: Option<u64>,
    obsolete: Vec<ObsoleteLedger>,
    /// Last-message-id requests that wait for the compacted ledger to be opened.
    waiting_queries: Vec<LastMessageQuery>,
    /// Other requests that wait for it.
    waiting_counts: Vec<CountedQuery>,
    /// The periodic count of the trimmed backlogs is in progress.
    is_refreshing: bool,
    count_backoff: Backoff,
    /// Truncations that wait for the step in progress.
    truncations: Vec<Reply<()>>,
    /// The result of the last finished compaction.
    outcome: CompactionStatus,
    stats: CompactionStats,
    /// When the last compaction was requested, in Unix milliseconds.
    started_ms: u64,
    /// When the compaction threshold was last checked, in monotonic milliseconds.
    checked_ms: u64,
    /// A writer of this system log has replayed it since the topic was opened.
    is_replayed: bool,
    backoff: Backoff,
}

/// A compaction that has begun and has not finished.
struct Running {
    reason: Reason,
    /// The rules that it follows. The source of the policies must still have them when its ledger is written.
    rules: Option<Arc<LogRules>>,
    permit: Option<Permit>,
}

/// The step that a running compaction is in.
enum Step {
    Idle,
    /// An id for the new ledger is being allocated.
    AllocatingId,
    /// The id is being recorded in the cursor.
    RecordingId(LedgerId),
    /// The compaction job is writing the ledger.
    Writing(LedgerId, #[expect(dead_code, reason = "it is held only to cancel the job when dropped")] CancelOnDrop),
    /// The cursor is being updated to reference the new ledger.
    Storing(CompactedLedger, Option<Head>),
    /// The cursor is being updated to reference no ledger, for these truncations.
    Truncating(Position, Vec<Reply<()>>),
}

/// The state of the compacted ledger that the cursor references.
enum CompactedLedgerState {
    None,
    Opening(LedgerId),
    Open(Arc<CompactedLedger>),
    /// Opening the ledger failed and will be retried.
    Unreadable {
        ledger: LedgerId,
        error: String,
    },
}

/// A ledger that is to be deleted.
struct ObsoleteLedger {
    ledger: LedgerId,
    /// Shared with the subscriptions that may still be reading the ledger.
    held: Option<Arc<CompactedLedger>>,
    is_deleting: bool,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            cursor: SystemCursor::new(CURSOR, TokenOwner::Compaction),
            step: Step::Idle,
            running: None,
            latest: CompactedLedgerState::None,
            cleaning: Cleaning::default(),
            log_start: None,
            obsolete: Vec::new(),
            waiting_queries: Vec::new(),
            waiting_counts: Vec::new(),
            is_refreshing: false,
            count_backoff: Backoff::default(),
            truncations: Vec::new(),
            outcome: CompactionStatus::NotRun,
            stats: CompactionStats::default(),
            started_ms: 0,
            checked_ms: 0,
            is_replayed: false,
            backoff: Backoff::default(),
        }
    }
}

impl StaticDefault for Compaction {
    fn static_default() -> &'static Self {
        static UNUSED: LazyLock<Compaction> = LazyLock::new(Compaction::default);
        &UNUSED
    }
}

/// The state is allocated once the topic has been compacted, or a policy or a request asks for it.
impl Follower for OnDemand<Compaction> {
    fn open(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if topic.log.cursor_named(CURSOR).is_some() {
            self.load(topic, ctx);
        }
    }

    fn reconcile(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if self.if_used().is_some() || threshold(topic).is_some() {
            self.next_step(topic, ctx);
        }
    }

    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        match effect {
            Effect::CursorCreated { token, result } => self.on_cursor_result(token, result.map(drop), topic, ctx),
            Effect::AckDone { token, result } => self.on_cursor_result(token, result, topic, ctx),
            _ => unreachable!("compaction makes no other requests"),
        }
    }

    fn on_task(&mut self, done: BackgroundTaskResult, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.on_task_result(done, topic, ctx);
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Some(compaction) = self.if_used() {
            compaction.maintain(topic, ctx);
        }
    }

    fn close(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.note_progress_of_all(topic, ctx);
        self.closed();
    }

    /// Cancels a running compaction. The topic's next owner deletes the unfinished ledger.
    fn closed(&mut self) {
        let Some(compaction) = self.if_used() else { return };
        compaction.step = Step::Idle;
        compaction.running = None;
        // Waiting callers see the dropped reply.
        compaction.waiting_queries.clear();
        compaction.waiting_counts.clear();
        compaction.truncations.clear();
    }

    fn is_busy(&self) -> bool {
        self.running.is_some() || !self.truncations.is_empty() || matches!(self.step, Step::Truncating(..))
    }

    /// A compacted topic is used as a table, whose readers acknowledge nothing.
    fn keeps_topic(&self, log: &TopicLog) -> bool {
        self.cursor.id(log).is_some()
    }

    fn ledgers(&self) -> Vec<LedgerId> {
        // While the cursor is written, the new ledger is no longer obsolete and not yet the latest.
        let new = if let Step::Storing(new, _) = &self.step { Some(new.ledger) } else { None };
        self.stored_ledger().into_iter().chain(new).chain(self.obsolete.iter().map(|one| one.ledger)).collect()
    }

    fn add_stats(&self, _log: &TopicLog, stats: &mut TopicStats) {
        stats.compaction = self.stats.clone();
        stats.compacted_storage_size = self.bytes();
    }

    fn add_internal_stats(&self, stats: &mut TopicInternalStats) {
        stats.compacted_ledger = self.ledger_stats();
    }
}

impl Compaction {
    fn ledger_stats(&self) -> CompactedLedgerStats {
        match &self.latest {
            CompactedLedgerState::Open(_) if self.stored_ledger().is_none() => CompactedLedgerStats::default(),
            CompactedLedgerState::Open(compacted) => CompactedLedgerStats {
                ledger_id: compacted.ledger.0,
                entries: compacted.last.0 + 1,
                size: i64::try_from(compacted.bytes).unwrap_or(i64::MAX),
                ..CompactedLedgerStats::default()
            },
            CompactedLedgerState::Unreadable { ledger, .. } => {
                CompactedLedgerStats { ledger_id: ledger.0, ..CompactedLedgerStats::default() }
            }
            CompactedLedgerState::None | CompactedLedgerState::Opening(_) => CompactedLedgerStats::default(),
        }
    }

    /// Whether there is a compacted ledger, even one that is not open yet.
    #[inline]
    pub(crate) fn has_ledger(&self) -> bool {
        self.stored_ledger().is_some()
    }

    /// The size of the compacted ledger, or 0 until that is open.
    pub(crate) fn bytes(&self) -> u64 {
        if let CompactedLedgerState::Open(compacted) = &self.latest { compacted.bytes } else { 0 }
    }

    /// The compacted ledger if there is one, or why it cannot be read. Returns `None` while it is being opened.
    pub(crate) fn readable_ledger(&self) -> Option<Result<Option<Arc<CompactedLedger>>, String>> {
        match &self.latest {
            CompactedLedgerState::Opening(_) => None,
            CompactedLedgerState::Unreadable { error, .. } => Some(Err(error.clone())),
            CompactedLedgerState::Open(compacted) if self.has_ledger() => Some(Ok(Some(compacted.clone()))),
            CompactedLedgerState::Open(_) | CompactedLedgerState::None => Some(Ok(None)),
        }
    }

    fn latest_ledger(&self) -> Option<LedgerId> {
        match &self.latest {
            CompactedLedgerState::Open(compacted) => Some(compacted.ledger),
            CompactedLedgerState::Opening(ledger) | CompactedLedgerState::Unreadable { ledger, .. } => Some(*ledger),
            CompactedLedgerState::None => None,
        }
    }

    fn stored_ledger(&self) -> Option<LedgerId> {
        self.latest_ledger().filter(|ledger| *ledger != CompactedLedger::NOT_STORED)
    }

    /// Lists the compacted ledger as obsolete. It is not deleted while it is the latest.
    fn retire_latest(&mut self) {
        let held = if let CompactedLedgerState::Open(old) = &self.latest { Some(old.clone()) } else { None };
        let obsolete = self.stored_ledger().map(|ledger| ObsoleteLedger { ledger, held, is_deleting: false });
        self.obsolete.extend(obsolete);
    }

    /// The cursor properties with `ledger` as the compacted ledger.
    fn properties(&self, ledger: Option<LedgerId>) -> Vec<(String, i64)> {
        let head = match self.step {
            Step::Storing(_, head) => head,
            Step::Truncating(..) => None,
            Step::Idle | Step::AllocatingId | Step::RecordingId(_) | Step::Writing(..) => self.cleaning.head,
        };
        let obsolete = self.obsolete.iter().map(|one| one.ledger).collect();
        CompactionRecord { ledger, log_start: self.log_start, head, obsolete }.to_properties()
    }

    /// The last compacted position. Later entries exist only in the log.
    fn end(&self) -> Position {
        match &self.latest {
            CompactedLedgerState::Open(compacted) => compacted.end,
            CompactedLedgerState::None | CompactedLedgerState::Opening(_) | CompactedLedgerState::Unreadable { .. } => {
                Position::EARLIEST
            }
        }
    }

    fn succeeded(&mut self, now: Now) {
        self.stats.last_compaction_succeed_timestamp = now.unix_ms;
        self.ended(CompactionStatus::Succeeded, now);
    }

    fn failed(&mut self, error: String, now: Now) {
        self.step = Step::Idle;
        self.stats.last_compaction_failed_timestamp = now.unix_ms;
        self.ended(CompactionStatus::Failed(error), now);
    }

    fn ended(&mut self, outcome: CompactionStatus, now: Now) {
        self.running = None;
        self.cleaning.plan = None;
        self.outcome = outcome;
        self.stats.last_compaction_duration_time_in_mills = now.unix_ms.saturating_sub(self.started_ms);
    }

    /// Starts deleting the obsolete ledgers that are no longer read.
    fn delete_obsolete(&mut self, tasks: &mut Vec<BackgroundTask>) {
        let being_written = match &self.step {
            Step::RecordingId(ledger) | Step::Writing(ledger, _) => Some(*ledger),
            Step::Storing(compacted, _) => Some(compacted.ledger),
            Step::Idle | Step::AllocatingId | Step::Truncating(..) => None,
        };
        let latest = self.latest_ledger();
        let is_free = |one: &&mut ObsoleteLedger| {
            let is_held = one.held.as_ref().is_some_and(|held| Arc::strong_count(held) > 1);
            !one.is_deleting && !is_held && ![being_written, latest].contains(&Some(one.ledger))
        };
        for one in self.obsolete.iter_mut().filter(is_free) {
            one.is_deleting = true;
            tasks.push(BackgroundTask::Delete { ledger: one.ledger });
        }
    }

    /// Loads the compaction state from the cursor when the topic is opened.
    fn load(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Some(cursor) = self.cursor.id(topic.log)
            && let Some(stats) = topic.log.cursor_stats(cursor, 0)
        {
            let CompactionRecord { ledger, log_start, head, obsolete } =
                CompactionRecord::from_properties(&stats.properties);
            (self.log_start, self.cleaning.head) = (log_start, head);
            self.obsolete.extend(obsolete.into_iter().map(|ledger| ObsoleteLedger {
                ledger,
                held: None,
                is_deleting: false,
            }));
            self.latest = match ledger {
                None => CompactedLedgerState::None,
                Some(CompactedLedger::NOT_STORED) => {
                    CompactedLedgerState::Open(Arc::new(CompactedLedger::truncated(stats.mark_delete)))
                }
                Some(ledger) => {
                    ctx.background_tasks.push(BackgroundTask::Open { ledger, mark_delete: stats.mark_delete });
                    CompactedLedgerState::Opening(ledger)
                }
            };
            self.delete_obsolete(ctx.background_tasks);
        }
        for subscription in topic.consuming.subscriptions.values_mut() {
            let properties = topic.log.cursor_stats(subscription.cursor, 0).map(|stats| stats.properties);
            subscription.trimmed = TrimmedBacklog::from_properties(&properties.unwrap_or_default()).map(Box::new);
        }
    }

    fn note_progress_of_all(&self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if self.cursor.id(topic.log).is_some() {
            topic.consuming.subscriptions.values_mut().for_each(|one| trimmed::note_progress(one, topic.log, ctx));
        }
    }

    /// Discards the compacted ledger, and lets the closed ledgers of the log be trimmed uncompacted. Replies when that is
    /// durable. A running compaction finishes first.
    pub(in crate::topic) fn truncate(
        &mut self,
        reply: Reply<()>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        self.truncations.push(reply);
        self.next_step(topic, ctx);
    }

    fn start_truncating(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        // The open ledger is kept, as is the last one of a terminated topic, so its messages must still be compacted.
        let mut ledgers = topic.log.stats().ledgers;
        let is_terminated = topic.log.managed().is_some_and(|log| log.terminated().is_some());
        ledgers.pop_if(|last| last.closed_ms.is_none() || is_terminated);
        let closed_end =
            ledgers.last().map_or(Position::EARLIEST, |last| Position::new(last.ledger.0, last.entries as i64 - 1));
        let mark_delete = topic.log.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let end = closed_end.max(mark_delete).max(self.end()).min(topic.log.last_confirmed());
        topic.log.ack(ctx.now, cursor, &Ack::Cumulative { position: end, remaining: Vec::new() }, None, ctx.effects);
        self.retire_latest();
        self.step = Step::Truncating(end, std::mem::take(&mut self.truncations));
        self.write_cursor(Some(CompactedLedger::NOT_STORED), topic, ctx);
    }

    /// Finishes a truncation once the cursor durably references no ledger.
    fn truncated(&mut self, end: Position, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.latest = CompactedLedgerState::Open(Arc::new(CompactedLedger::truncated(end)));
        self.cleaning = Cleaning::default();
        for subscription in topic.consuming.subscriptions.values_mut() {
            if subscription.compacted.as_mut().is_some_and(|reader| reader.release()) {
                subscription.reading = None;
            }
        }
        *topic.dirty = true;
        self.delete_obsolete(ctx.background_tasks);
        self.next_step(topic, ctx);
    }

    /// Starts a compaction at an operator's request.
    pub(in crate::topic) fn request(
        &mut self,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) -> Result<(), BrokerError> {
        if is_coordinator_log(topic.name) {
            let message = format!("topic {} holds no messages, and cannot be compacted", topic.name);
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        if self.running.is_some() {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "Compaction already in progress"));
        }
        let reason = self.check_compactable(topic)?;
        self.begin(reason, topic, ctx);
        Ok(())
    }

    fn begin(&mut self, reason: Reason, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.running = Some(Box::new(Running { reason, rules: topic.policies.log.clone(), permit: None }));
        self.started_ms = ctx.now.unix_ms;
        self.next_step(topic, ctx);
    }

    /// Whether the last compaction that has finished has failed.
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.outcome, CompactionStatus::Failed(_))
    }

    pub(in crate::topic) fn status(&self) -> CompactionStatus {
        if self.running.is_some() { CompactionStatus::Running } else { self.outcome.clone() }
    }

    /// Starts the next step of a requested compaction, unless one is running. The cursor is created before there is
    /// anything to compact, so that no entry is trimmed before it is compacted.
    fn next_step(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let is_automatic = threshold(topic).is_some();
        let cursor = self.cursor.id(topic.log);
        if !topic.is_serving || self.cursor.is_busy() || !matches!(self.step, Step::Idle) {
            return;
        }
        if cursor.is_none() {
            self.truncations.drain(..).for_each(|reply| drop(reply.send(Ok(()))));
        }
        match (cursor, &self.latest) {
            (_, CompactedLedgerState::Opening(_)) => {}
            (Some(cursor), _) if !self.truncations.is_empty() => self.start_truncating(cursor, topic, ctx),
            (None, _) if self.running.is_some() || is_automatic && self.backoff.is_due(ctx.now.monotonic_ms) => {
                self.cursor.create(InitialPosition::Earliest, topic, ctx);
            }
            (Some(_), CompactedLedgerState::Unreadable { error, .. }) if self.running.is_some() => {
                let error = error.clone();
                self.failed(error, ctx.now);
            }
            (Some(_), CompactedLedgerState::None | CompactedLedgerState::Open(_)) if self.running.is_some() => {
                let has_work = if self.cleaning.plan.is_some() || self.is_cleaned(topic) {
                    let on_request = || self.due_cleaning(|state| state.plan_on_request(), topic, ctx.now.agreed_ms());
                    self.cleaning.plan = self.cleaning.plan.or_else(on_request);
                    self.cleaning.plan.is_some()
                } else {
                    topic.log.managed().is_none_or(|log| !ranges_after(log, self.end()).is_empty())
                };
                if !has_work {
                    return self.succeeded(ctx.now);
                }
                self.step = Step::AllocatingId;
                ctx.background_tasks.push(BackgroundTask::AllocateLedgerId);
            }
            // No compaction is requested.
            (None | Some(_), _) => {}
        }
    }

    /// Handles the result of creating or writing the compaction cursor.
    fn on_cursor_result(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        if !self.cursor.is_done(token) || !topic.is_serving {
            return;
        }
        match (std::mem::replace(&mut self.step, Step::Idle), result) {
            (Step::RecordingId(ledger), Ok(())) => self.write_compacted(ledger, topic, ctx),
            (Step::Storing(compacted, head), Ok(())) => {
                self.cleaning.head = head;
                self.compacted(compacted, topic, ctx);
            }
            (Step::Truncating(end, replies), Ok(())) => {
                self.truncated(end, topic, ctx);
                replies.into_iter().for_each(|reply| drop(reply.send(Ok(()))));
            }
            (step, Ok(())) => {
                self.step = step;
                self.next_step(topic, ctx);
            }
            (Step::Storing(..) | Step::Truncating(..), Err(_)) | (_, Err(CursorError::Exists { .. })) => {
                // It is unknown which ledger the cursor references, or an attempt with an unknown outcome left a cursor
                // behind. Reopening the topic finds out.
                topic.ask(Request::Reopen);
            }
            (_, Err(error)) => {
                self.backoff.failed(ctx.now.monotonic_ms);
                self.give_up(&error, topic, ctx);
            }
        }
    }

    fn give_up(&mut self, error: &dyn std::error::Error, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let error = ErrorChain(error).to_string();
        tracing::warn!(topic = %topic.name, error, "cannot compact the topic; it is left unchanged");
        self.cleaning.pause(ctx);
        self.failed(error, ctx.now);
        self.delete_obsolete(ctx.background_tasks);
        self.next_step(topic, ctx);
    }

    /// Starts writing the new ledger, whose id is now recorded.
    fn write_compacted(&mut self, ledger: LedgerId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let config = &ctx.env.config;
        let previous = match &self.latest {
            CompactedLedgerState::Open(compacted) => Some(compacted.clone()),
            CompactedLedgerState::None | CompactedLedgerState::Opening(_) | CompactedLedgerState::Unreadable { .. } => {
                None
            }
        };
        let plan = self.cleaning.plan;
        let (begin, end) =
            plan.map_or((self.end(), topic.log.last_confirmed().max(self.end())), |plan| (plan.after, plan.end));
        let log = topic.log.managed().expect("only a persistent topic has the cursor that compaction needs");
        let (mut ranges, later_ranges) = (ranges_after(log, begin), ranges_after(log, end));
        let locations = log.locations(ranges.iter().map(|range| range.ledger));
        ranges.retain(|range| Position { ledger: range.ledger, entry: range.first } <= end);
        ranges.iter_mut().filter(|range| range.ledger == end.ledger).for_each(|range| range.last = end.entry);
        let cancel_on_drop = CancelOnDrop::new();
        ctx.background_tasks.push(BackgroundTask::Compact(Box::new(CompactionJob {
            topic: topic.name.clone(),
            partition: topic.partition,
            ledger,
            // A head has the only copy of its messages, so it is stored like the ledgers that it replaces.
            quorums: plan.and(log.config().quorums),
            groups: plan.and_then(|_| log.config().groups.clone()),
            uses_reserve: log.config().uses_reserve,
            previous,
            locations,
            ranges,
            later_ranges,
            end,
            next_index: log.next_index(),
            rules: CompactionRules {
                retain_keyless: config.compaction.retain_keyless,
                keys_per_pass: pool::max_keys(config.compaction.memory_bytes),
                max_batch_bytes: MAX_BATCH_BYTES,
                kafka: plan.map(|plan| KafkaRules {
                    tombstones_through: plan.tombstones_through.map(|last| (last.ledger.0, last.entry.0)),
                }),
            },
            skips_lost_entries: log.config().skips_lost_entries,
            cancellation: cancel_on_drop.token(),
            transactions: None,
            plan,
            start: self.has_ledger().then(|| self.cleaning.head.unwrap_or_default().start),
        })));
        self.step = Step::Writing(ledger, cancel_on_drop);
    }

    /// Finishes a compaction once the cursor durably references the new ledger.
    fn compacted(&mut self, compacted: CompactedLedger, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let (ledger, entries) = (compacted.ledger, compacted.last.0 + 1);
        self.latest = CompactedLedgerState::Open(Arc::new(compacted));
        if let Some(permit) = self.running.take().and_then(|running| running.permit) {
            ctx.env.discards.add(permit, &[(Unit::Entries, self.stats.last_compaction_removed_event_count)]);
        }
        self.succeeded(ctx.now);
        self.delete_obsolete(ctx.background_tasks);
        tracing::info!(topic = %topic.name, %ledger, entries, "topic compacted");
        *topic.dirty = true;
        self.allow_trimming(topic, ctx);
        self.next_step(topic, ctx);
    }

    /// Moves the cursor to the end of the open, durably referenced compacted ledger, which allows those entries to be
    /// trimmed.
    fn allow_trimming(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.note_progress_of_all(topic, ctx);
        if let Some(cursor) = self.cursor.id(topic.log) {
            let ack = Ack::Cumulative { position: self.end(), remaining: Vec::new() };
            topic.log.ack(ctx.now, cursor, &ack, None, ctx.effects);
        }
    }

    fn on_task_result(
        &mut self,
        done: BackgroundTaskResult,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        if !topic.is_serving {
            // The cursor already lists any ledger that was written as obsolete.
            return;
        }
        match (done, &self.step) {
            (
                BackgroundTaskResult::Delays(_) | BackgroundTaskResult::Expired(_) | BackgroundTaskResult::Found { .. },
                _,
            ) => {
                unreachable!("the topic handles these")
            }
            (BackgroundTaskResult::LedgerIdAllocated(Ok(ledger)), Step::AllocatingId) => {
                self.step = Step::RecordingId(ledger);
                self.obsolete.push(ObsoleteLedger { ledger, held: None, is_deleting: false });
                self.write_cursor(self.latest_ledger(), topic, ctx);
            }
            (BackgroundTaskResult::Compacted(Ok(result)), Step::Writing(ledger, _))
                if result.ledger.ledger == *ledger =>
            {
                let Some(running) = &mut self.running else { return };
                if topic.gate().needs_answer(running.reason) {
                    return topic.ask(Request::Confirm(Decision::Compact(result)));
                }
                running.permit = topic.permit(running.reason).filter(|_| running.rules == topic.policies.log);
                if running.permit.is_none() {
                    self.cleaning.pause(ctx);
                    self.failed("the policies of the topic have changed, or cannot be read".to_owned(), ctx.now);
                    self.delete_obsolete(ctx.background_tasks);
                    return self.next_step(topic, ctx);
                }
                let CompactionResult { ledger: new, removed_messages: removed, mut head, first_offset } = *result;
                if head.is_none() && topic.policies.log.is_some() {
                    let start =
                        if self.has_ledger() { self.cleaning.head.map(|old| old.start) } else { Some(first_offset) };
                    self.log_start = self.log_start.max(start.filter(|start| *start > 0));
                }
                head.iter_mut().for_each(|head| head.finish(self.cleaning.head, ctx.now.unix_ms));
                if self.cleaning.plan.is_some_and(|plan| new.end < plan.end) {
                    self.cleaning.pause(ctx);
                }
                self.obsolete.retain(|one| one.ledger != new.ledger);
                self.retire_latest();
                self.stats.last_compaction_removed_event_count = removed;
                let ledger = new.ledger;
                self.step = Step::Storing(new, head);
                self.write_cursor(Some(ledger), topic, ctx);
            }
            (BackgroundTaskResult::LedgerIdAllocated(Err(error)), Step::AllocatingId) => {
                self.give_up(&error, topic, ctx)
            }
            (BackgroundTaskResult::Compacted(Err(error)), Step::Writing(..)) => self.give_up(&error, topic, ctx),
            // The result of a cancelled compaction. Its ledger is already listed as obsolete.
            (BackgroundTaskResult::LedgerIdAllocated(_) | BackgroundTaskResult::Compacted(_), _) => {}
            (BackgroundTaskResult::Opened { ledger, result: Ok(compacted) }, _) => {
                debug_assert_eq!(ledger, compacted.ledger);
                let has_lost_entries = compacted.has_lost_entries();
                self.latest = CompactedLedgerState::Open(Arc::new(compacted));
                // The previous owner may not have got as far as moving the cursor.
                self.allow_trimming(topic, ctx);
                self.opened(topic, ctx);
                if has_lost_entries {
                    tracing::error!(topic = %topic.name, %ledger, "entries are lost from the compacted topic; readers skip them");
                    self.replace_lost_entries(topic, ctx);
                }
            }
            (BackgroundTaskResult::Opened { ledger, result: Err(error) }, _) => {
                let error = ErrorChain(&error).to_string();
                tracing::error!(topic = %topic.name, %ledger, error, "the compacted topic cannot be read, trying again");
                self.backoff.failed(ctx.now.monotonic_ms);
                self.latest = CompactedLedgerState::Unreadable { ledger, error };
                self.opened(topic, ctx);
            }
            (BackgroundTaskResult::Read { reader, from, result }, _) => {
                reading::on_read(reader, from, result, topic, ctx)
            }
            (BackgroundTaskResult::Counted { task, result }, _) => self.on_count(*task, result, topic, ctx),
            (BackgroundTaskResult::Deleted { ledger, result: Ok(()) }, _) => {
                self.obsolete.retain(|one| one.ledger != ledger);
                // Skip this while another write of the cursor, which also lists the ledger, is in flight.
                if !self.cursor.is_busy() {
                    let properties = self.properties(self.latest_ledger());
                    if let Some(cursor) = self.cursor.id(topic.log)
                        && let Some(log) = topic.log.managed_mut()
                    {
                        log.set_cursor_properties(ctx.now, cursor, properties, None, ctx.effects);
                    }
                }
            }
            (BackgroundTaskResult::Deleted { ledger, result: Err(error) }, _) => {
                tracing::warn!(topic = %topic.name, %ledger, error = %ErrorChain(&error), "cannot delete a compacted ledger, trying again");
                self.obsolete.iter_mut().filter(|one| one.ledger == ledger).for_each(|one| one.is_deleting = false);
            }
        }
    }

    fn opened(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        *topic.dirty = true;
        self.waiting_queries.drain(..).for_each(|query| topic.ask(Request::LastMessageId(query)));
        std::mem::take(&mut self.waiting_counts).into_iter().for_each(|query| self.count_for(query, topic, ctx));
        self.next_step(topic, ctx);
    }

    fn write_cursor(&mut self, ledger: Option<LedgerId>, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let properties = self.properties(ledger);
        if let Some(cursor) = self.cursor.id(topic.log) {
            self.cursor.write(cursor, properties, topic, ctx);
        }
    }

    /// Whether the compacted ledger has lost entries, and it is time for an attempt to replace it.
    fn is_replacement_due(&self, unix_ms: u64) -> bool {
        const RETRY_MS: u64 = 60_000;
        matches!(&self.latest, CompactedLedgerState::Open(compacted) if compacted.has_lost_entries())
            && self.running.is_none()
            && !matches!(self.outcome, CompactionStatus::Succeeded)
            && unix_ms.abs_diff(self.started_ms) >= RETRY_MS
    }

    /// The cursor no longer keeps the log, which may have the last copy. System logs have their own timing.
    fn replace_lost_entries(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if self.is_replacement_due(ctx.now.unix_ms)
            && topic.is_serving
            && !broker_types::is_system_log(topic.name)
            && topic.gate().admits(AUTOMATIC)
        {
            // After a refusal, the next tick asks again.
            drop(self.request(topic, ctx));
        }
    }

    /// Retries what has failed, and starts a compaction if the threshold is exceeded.
    fn maintain(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let cursor = self.cursor.id(topic.log);
        if let CompactedLedgerState::Unreadable { ledger, .. } = self.latest
            && matches!(self.step, Step::Idle)
            && self.backoff.is_due(now_ms)
            && let Some(mark_delete) = cursor.and_then(|cursor| topic.log.mark_delete(cursor))
        {
            self.latest = CompactedLedgerState::Opening(ledger);
            ctx.background_tasks.push(BackgroundTask::Open { ledger, mark_delete });
        }
        self.delete_obsolete(ctx.background_tasks);
        self.note_progress_of_all(topic, ctx);
        if !self.is_refreshing && self.count_backoff.is_due(now_ms) {
            self.is_refreshing = true;
            self.count_for(CountedQuery::Refresh, topic, ctx);
        }
        self.replace_lost_entries(topic, ctx);
        // If compaction was turned off, only cleanings move the cursor past what has expired.
        let has_pulsar_ledger = self.has_ledger() && self.cleaning.head.is_none();
        if self.is_cleaned(topic) || topic.policies.log.is_some() && threshold(topic).is_none() && !has_pulsar_ledger {
            return self.maintain_cleaned(topic, ctx);
        }
        // A system log waits until its writer, after the message that opens it, has replayed it and appended more. Until
        // then it may hold messages of Kafka-on-Pulsar, which gives different offsets the same key.
        let is_system_log = broker_types::is_system_log(topic.name);
        self.is_replayed |= is_system_log && topic.publishing.producers.values().any(|writer| writer.messages_in >= 2);
        let interval_ms = ctx.env.config.compaction.check_interval.as_millis() as u64;
        if now_ms.saturating_sub(self.checked_ms) < interval_ms {
            return;
        }
        let checked_before_ms = std::mem::replace(&mut self.checked_ms, now_ms);
        let Some(threshold) = threshold(topic) else { return };
        let Some(cursor) = cursor else { return self.next_step(topic, ctx) };
        let mark_delete = topic.log.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let ledgers = topic.log.stats().ledgers;
        let may_start = self.is_replayed || !is_system_log;
        if !may_start && ledgers.len() > 2 {
            // The last owner has not compacted the log, and this one may not keep it until the next check either.
            self.checked_ms = checked_before_ms;
        }
        if self.running.is_none()
            && may_start
            && exceeds_threshold(&ledgers, mark_delete, threshold)
            && topic.gate().admits(AUTOMATIC)
        {
            let is_large = ledgers.last().is_some_and(|last| last.bytes >= RESERVE_LEDGER_BYTES);
            if let Some(log) = topic.log.managed_mut().filter(|log| is_large && log.config().uses_reserve) {
                log.request_rollover(ctx.effects);
            }
            self.begin(AUTOMATIC, topic, ctx);
        }
    }
}

/// The uncompacted bytes above which compaction starts; `None` if it runs only on request.
fn threshold(topic: &FollowedTopic<'_>) -> Option<u64> {
    // System topics are compacted whenever they have new entries, and cleaned ones by their own rules.
    let is_automatic = is_system(topic.name) || topic.policies.log.as_ref().is_some_and(|rules| rules.compacts);
    let threshold = topic.policies.compaction_threshold_bytes.or(is_automatic.then_some(0));
    threshold.filter(|_| topic.log.managed().is_some() && !is_coordinator_log(topic.name))
}

/// Whether the entries after `end` call for a compaction. A topic that is written only now and then gets a ledger for each
/// message, and would have thousands of them before it has the bytes.
pub(in crate::topic) fn exceeds_threshold(ledgers: &[LedgerStats], end: Position, threshold_bytes: u64) -> bool {
    bytes_after(ledgers, end) > threshold_bytes
        || ledgers.iter().filter(|one| one.ledger > end.ledger && one.entries > 0).count() >= MAX_DIRTY_LEDGERS
}

/// The ranges of all confirmed entries after a position.
fn ranges_after(log: &ManagedLedger, after: Position) -> Vec<EntryRange> {
    let ledgers = log.stats().ledgers;
    let range = |stats: &LedgerStats| {
        let first = if stats.ledger == after.ledger { after.entry.next() } else { bookkeeper_proto::EntryId(0) };
        let last = bookkeeper_proto::EntryId(stats.entries as i64 - 1);
        (stats.ledger >= after.ledger && first <= last).then_some(EntryRange { ledger: stats.ledger, first, last })
    };
    ledgers.iter().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_with_lost_entries_is_compacted_until_that_succeeds() {
        let harmed = CompactedLedger { given_up: vec![0..1, 2..3], ..CompactedLedger::truncated(Position::EARLIEST) };
        let latest = CompactedLedgerState::Open(Arc::new(harmed));
        let mut compaction = Compaction { latest, ..Compaction::default() };
        assert!(compaction.is_replacement_due(100_000) && !Compaction::default().is_replacement_due(100_000));
        (compaction.started_ms, compaction.outcome) = (100_000, CompactionStatus::Failed(String::new()));
        assert!(!compaction.is_replacement_due(100_001) && compaction.is_replacement_due(160_000));
        compaction.outcome = CompactionStatus::Succeeded;
        assert!(!compaction.is_replacement_due(160_000));
    }

    #[test]
    fn many_bytes_or_many_ledgers_exceed_the_threshold() {
        let ledger = |id| LedgerStats { ledger: LedgerId(id), entries: 1, bytes: 10, closed_ms: Some(0) };
        let ledgers = Vec::from_iter((1..=300).map(ledger));
        for (compacted, threshold_bytes, expected) in
            [(298, 20, false), (298, 19, true), (45, 1 << 30, false), (44, 1 << 30, true)]
        {
            assert_eq!(exceeds_threshold(&ledgers, Position::new(compacted, 0), threshold_bytes), expected);
        }
    }

    #[test]
    fn a_ledger_that_is_about_to_become_the_latest_is_deleted_with_its_topic() {
        let new = CompactedLedger { ledger: LedgerId(7), ..CompactedLedger::truncated(Position::EARLIEST) };
        let mut compaction = OnDemand::<Compaction>::default();
        compaction.step = Step::Storing(new, None);
        assert_eq!(compaction.ledgers(), [LedgerId(7)]);
    }
}
