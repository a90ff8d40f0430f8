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

mod reading;

use std::sync::{Arc, LazyLock};

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind, is_coordinator_log, is_system};
use compaction::{BYTES_PER_KEY, CompactionRules};
use ledger::ErrorChain;
use managed_ledger::{Ack, CursorError, CursorId, InitialPosition, ManagedLedger, Now, Position};
use small_collections::StaticDefault;

use super::SystemCursor;
use crate::background_tasks::compacted::{CompactedLedger, MAX_BATCH_BYTES};
use crate::background_tasks::compacting::{CancelOnDrop, CompactionJob, EntryRange};
use crate::background_tasks::{BackgroundTask, BackgroundTaskResult};
use crate::backoff::Backoff;
use crate::mailbox::{CompactionStatus, Reply};
use crate::stats::{CompactedLedgerStats, CompactionStats};
use crate::topic::backlog_quota::bytes_after;
use crate::topic::subscriptions::PendingOperation;
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, Topic};

pub(crate) use self::reading::CompactedReader;
use self::reading::LastMessageQuery;
pub(in crate::topic) use self::reading::Source;

/// The name of the compaction cursor, as in Pulsar.
pub(in crate::topic) const CURSOR: &str = "__compaction";

/// The cursor property that holds the compacted ledger's id, as in Pulsar.
const LEDGER: &str = "CompactedTopicLedger";

/// The prefix of the cursor properties that list ledgers to delete. This is a Hulse extension.
const OBSOLETE: &str = "hulse.obsoleteLedger.";

/// The compaction state of a topic.
pub(in crate::topic) struct Compaction {
    cursor: SystemCursor,
    step: Step,
    /// A compaction has been requested and has not finished.
    is_requested: bool,
    latest: CompactedLedgerState,
    obsolete: Vec<ObsoleteLedger>,
    /// Last-message-id requests that wait for the compacted ledger to be opened.
    waiting_queries: Vec<LastMessageQuery>,
    /// The result of the last finished compaction.
    outcome: CompactionStatus,
    stats: CompactionStats,
    /// When the last compaction was requested, in Unix milliseconds.
    started_ms: u64,
    /// When the compaction threshold was last checked, in monotonic milliseconds.
    checked_ms: u64,
    backoff: Backoff,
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
    Storing(CompactedLedger),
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
            is_requested: false,
            latest: CompactedLedgerState::None,
            obsolete: Vec::new(),
            waiting_queries: Vec::new(),
            outcome: CompactionStatus::NotRun,
            stats: CompactionStats::default(),
            started_ms: 0,
            checked_ms: 0,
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

impl Compaction {
    pub(in crate::topic) fn stats(&self) -> CompactionStats {
        self.stats.clone()
    }

    pub(in crate::topic) fn ledger_stats(&self) -> CompactedLedgerStats {
        match &self.latest {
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

    /// The ledgers to delete with the topic.
    pub(in crate::topic) fn ledgers(&self) -> Vec<LedgerId> {
        self.latest_ledger().into_iter().chain(self.obsolete.iter().map(|one| one.ledger)).collect()
    }

    fn latest_ledger(&self) -> Option<LedgerId> {
        match &self.latest {
            CompactedLedgerState::Open(compacted) => Some(compacted.ledger),
            CompactedLedgerState::Opening(ledger) | CompactedLedgerState::Unreadable { ledger, .. } => Some(*ledger),
            CompactedLedgerState::None => None,
        }
    }

    /// The cursor properties with `ledger` as the compacted ledger.
    fn properties(&self, ledger: Option<LedgerId>) -> Vec<(String, i64)> {
        let obsolete = self.obsolete.iter().map(|one| (format!("{OBSOLETE}{}", one.ledger), one.ledger.0));
        ledger.map(|ledger| (LEDGER.to_owned(), ledger.0)).into_iter().chain(obsolete).collect()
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
        self.is_requested = false;
        self.outcome = outcome;
        self.stats.last_compaction_duration_time_in_mills = now.unix_ms.saturating_sub(self.started_ms);
    }

    /// Starts deleting the obsolete ledgers that are no longer read.
    fn delete_obsolete(&mut self, tasks: &mut Vec<BackgroundTask>) {
        let being_written = match &self.step {
            Step::RecordingId(ledger) | Step::Writing(ledger, _) => Some(*ledger),
            Step::Storing(compacted) => Some(compacted.ledger),
            Step::Idle | Step::AllocatingId => None,
        };
        let is_free = |one: &&mut ObsoleteLedger| {
            let is_held = one.held.as_ref().is_some_and(|held| Arc::strong_count(held) > 1);
            !one.is_deleting && !is_held && being_written != Some(one.ledger)
        };
        for one in self.obsolete.iter_mut().filter(is_free) {
            one.is_deleting = true;
            tasks.push(BackgroundTask::Delete { ledger: one.ledger });
        }
    }
}

impl Topic {
    pub(in crate::topic) fn compaction_cursor(&self) -> Option<CursorId> {
        self.ledger.managed().and_then(|ledger| ledger.cursor_named(CURSOR))
    }

    /// Loads the compaction state from the cursor when the topic is opened.
    pub(in crate::topic) fn open_compaction(&mut self, ctx: &mut ShardContext<'_>) {
        if let Some(cursor) = self.compaction_cursor()
            && let Some(stats) = self.ledger.cursor_stats(cursor, 0)
        {
            let compaction = &mut *self.followers.compaction;
            for (name, ledger) in stats.properties {
                let ledger = LedgerId(ledger);
                if name == LEDGER {
                    compaction.latest = CompactedLedgerState::Opening(ledger);
                    ctx.background_tasks.push(BackgroundTask::Open { ledger, mark_delete: stats.mark_delete });
                } else if name.starts_with(OBSOLETE) {
                    compaction.obsolete.push(ObsoleteLedger { ledger, held: None, is_deleting: false });
                }
            }
            compaction.delete_obsolete(ctx.background_tasks);
        }
        self.advance_compaction(ctx);
    }

    /// Cancels a running compaction. The topic's next owner deletes the unfinished ledger.
    pub(in crate::topic) fn stop_compaction(&mut self) {
        let Some(compaction) = self.followers.compaction.if_used() else { return };
        compaction.step = Step::Idle;
        compaction.is_requested = false;
        // Waiting callers see the dropped reply.
        compaction.waiting_queries.clear();
    }

    /// Whether the topic has never been compacted and no policy or request asks for compaction.
    fn is_left_uncompacted(&mut self) -> bool {
        self.followers.compaction.if_used().is_none() && self.compaction_threshold().is_none()
    }

    /// The uncompacted bytes above which compaction starts; `None` if it runs only on request.
    fn compaction_threshold(&self) -> Option<u64> {
        // System topics are compacted whenever they have new entries.
        let threshold = self.policies.compaction_threshold_bytes.or(is_system(&self.name).then_some(0));
        threshold.filter(|_| self.ledger.managed().is_some() && !is_coordinator_log(&self.name))
    }

    pub(in crate::topic) fn compact(&mut self, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        if is_coordinator_log(&self.name) {
            let message = format!("topic {} holds no messages, and cannot be compacted", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))));
        }
        if self.followers.compaction.is_requested {
            let error = BrokerError::new(BrokerErrorKind::AlreadyExists, "Compaction already in progress");
            return drop(reply.send(Err(error)));
        }
        self.begin_compaction(ctx);
        drop(reply.send(Ok(())));
    }

    fn begin_compaction(&mut self, ctx: &mut ShardContext<'_>) {
        let compaction = &mut *self.followers.compaction;
        compaction.is_requested = true;
        compaction.started_ms = ctx.now.unix_ms;
        self.advance_compaction(ctx);
    }

    pub(in crate::topic) fn compaction_status(&self) -> CompactionStatus {
        let Compaction { is_requested, outcome, .. } = &*self.followers.compaction;
        if *is_requested { CompactionStatus::Running } else { outcome.clone() }
    }

    /// Starts the next step of a requested compaction, unless one is running. The cursor is created before there is
    /// anything to compact, so that no entry is trimmed before it is compacted.
    pub(in crate::topic) fn advance_compaction(&mut self, ctx: &mut ShardContext<'_>) {
        if self.is_left_uncompacted() {
            return;
        }
        let is_automatic = self.compaction_threshold().is_some();
        let cursor = self.compaction_cursor();
        let is_serving = self.is_serving();
        let compaction = &mut *self.followers.compaction;
        if !is_serving || compaction.cursor.is_busy() || !matches!(compaction.step, Step::Idle) {
            return;
        }
        match (cursor, &compaction.latest) {
            (None, _) if compaction.is_requested || is_automatic && compaction.backoff.is_due(ctx.now.monotonic_ms) => {
                compaction.cursor.create(InitialPosition::Earliest, &mut self.ledger, &mut self.tokens, ctx);
            }
            (Some(_), CompactedLedgerState::Unreadable { error, .. }) if compaction.is_requested => {
                let error = error.clone();
                compaction.failed(error, ctx.now);
            }
            (Some(_), CompactedLedgerState::None | CompactedLedgerState::Open(_)) if compaction.is_requested => {
                if self.ledger.managed().is_some_and(|log| ranges_after(log, compaction.end()).is_empty()) {
                    // There are no new entries since the last compaction.
                    return compaction.succeeded(ctx.now);
                }
                compaction.step = Step::AllocatingId;
                ctx.background_tasks.push(BackgroundTask::AllocateLedgerId);
            }
            // Either the compacted ledger is still being opened, or no compaction is requested.
            (None | Some(_), _) => {}
        }
    }

    /// Handles the result of creating or writing the compaction cursor.
    pub(in crate::topic) fn compaction_done(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let is_serving = self.is_serving();
        let compaction = &mut *self.followers.compaction;
        if !compaction.cursor.is_done(token) || !is_serving {
            return;
        }
        match (std::mem::replace(&mut compaction.step, Step::Idle), result) {
            (Step::RecordingId(ledger), Ok(())) => self.write_compacted(ledger, ctx),
            (Step::Storing(compacted), Ok(())) => self.compacted(compacted, ctx),
            (step, Ok(())) => {
                compaction.step = step;
                self.advance_compaction(ctx);
            }
            (Step::Storing(_), Err(_)) | (_, Err(CursorError::Exists { .. })) => {
                // It is unknown which ledger the cursor references, or an attempt with an unknown outcome left a cursor
                // behind. Reopening the topic finds out.
                let (closed, _) = tokio::sync::oneshot::channel();
                self.close(closed, ctx);
            }
            (_, Err(error)) => {
                compaction.backoff.failed(ctx.now.monotonic_ms);
                self.compaction_failed(&error, ctx);
            }
        }
    }

    fn compaction_failed(&mut self, error: &dyn std::error::Error, ctx: &mut ShardContext<'_>) {
        let error = ErrorChain(error).to_string();
        tracing::warn!(topic = %self.name, error, "cannot compact the topic; it is left unchanged");
        self.followers.compaction.failed(error, ctx.now);
        self.followers.compaction.delete_obsolete(ctx.background_tasks);
    }

    /// Starts writing the new ledger, whose id is now recorded.
    fn write_compacted(&mut self, ledger: LedgerId, ctx: &mut ShardContext<'_>) {
        let config = &ctx.env.config;
        let compaction = &mut *self.followers.compaction;
        let previous = match &compaction.latest {
            CompactedLedgerState::Open(compacted) => Some(compacted.clone()),
            CompactedLedgerState::None | CompactedLedgerState::Opening(_) | CompactedLedgerState::Unreadable { .. } => {
                None
            }
        };
        let begin = compaction.end();
        let ranges: Vec<EntryRange> = self.ledger.managed().map(|log| ranges_after(log, begin)).unwrap_or_default();
        let cancel_on_drop = CancelOnDrop::new();
        ctx.background_tasks.push(BackgroundTask::Compact(Box::new(CompactionJob {
            topic: self.name.clone(),
            partition: self.partition,
            ledger,
            previous,
            ranges,
            end: self.ledger.last_confirmed().max(begin),
            rules: CompactionRules {
                retain_keyless: config.compaction.retain_keyless,
                keys_per_pass: (config.compaction.memory_bytes / BYTES_PER_KEY).max(1),
                max_batch_bytes: MAX_BATCH_BYTES,
            },
            skips_lost_entries: self.ledger.managed().is_some_and(|log| log.config().skips_lost_entries),
            cancellation: cancel_on_drop.token(),
            transactions: None,
        })));
        compaction.step = Step::Writing(ledger, cancel_on_drop);
    }

    /// Finishes a compaction once the cursor durably references the new ledger.
    fn compacted(&mut self, compacted: CompactedLedger, ctx: &mut ShardContext<'_>) {
        let compaction = &mut *self.followers.compaction;
        let (ledger, entries) = (compacted.ledger, compacted.last.0 + 1);
        compaction.latest = CompactedLedgerState::Open(Arc::new(compacted));
        compaction.succeeded(ctx.now);
        compaction.delete_obsolete(ctx.background_tasks);
        tracing::info!(topic = %self.name, %ledger, entries, "topic compacted");
        self.dirty = true;
        self.allow_trimming(ctx);
    }

    /// Moves the cursor to the end of the open, durably referenced compacted ledger, which allows those entries to be
    /// trimmed.
    fn allow_trimming(&mut self, ctx: &mut ShardContext<'_>) {
        if let Some(cursor) = self.compaction_cursor() {
            let ack = Ack::Cumulative { position: self.followers.compaction.end(), remaining: Vec::new() };
            self.ledger.ack(ctx.now, cursor, &ack, None, ctx.effects);
        }
    }

    /// Moves the compaction cursor forward because the topic is about to be truncated.
    pub(in crate::topic) fn skip_uncompacted(&mut self, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        // The last ledger is kept, so its messages must still be compacted.
        let ledgers = self.ledger.stats().ledgers;
        let (Some(cursor), [.., closed, _]) = (self.compaction_cursor(), &ledgers[..]) else {
            return drop(reply.send(Ok(())));
        };
        let position = Position::new(closed.ledger.0, closed.entries as i64 - 1).min(self.ledger.last_confirmed());
        let ack = Ack::Cumulative { position, remaining: Vec::new() };
        let token = self.token(PendingOperation::Moved { reply });
        self.ledger.ack(ctx.now, cursor, &ack, Some(token), ctx.effects);
    }

    pub(crate) fn on_background_task(&mut self, done: BackgroundTaskResult, ctx: &mut ShardContext<'_>) {
        if let BackgroundTaskResult::Delays(done) = done {
            return self.delay_done(*done, ctx);
        }
        if !self.is_serving() {
            // The cursor already lists any ledger that was written as obsolete.
            return;
        }
        let compaction = &mut *self.followers.compaction;
        match (done, &compaction.step) {
            (BackgroundTaskResult::Delays(_), _) => unreachable!("delay results are handled above"),
            (BackgroundTaskResult::LedgerIdAllocated(Ok(ledger)), Step::AllocatingId) => {
                compaction.step = Step::RecordingId(ledger);
                compaction.obsolete.push(ObsoleteLedger { ledger, held: None, is_deleting: false });
                self.write_compaction_cursor(self.followers.compaction.latest_ledger(), ctx);
            }
            (BackgroundTaskResult::Compacted(Ok((new, removed))), Step::Writing(ledger, _))
                if new.ledger == *ledger =>
            {
                compaction.obsolete.retain(|one| one.ledger != new.ledger);
                if let CompactedLedgerState::Open(old) = &compaction.latest {
                    let held = Some(old.clone());
                    compaction.obsolete.push(ObsoleteLedger { ledger: old.ledger, held, is_deleting: false });
                }
                compaction.stats.last_compaction_removed_event_count = removed;
                let ledger = new.ledger;
                compaction.step = Step::Storing(new);
                self.write_compaction_cursor(Some(ledger), ctx);
            }
            (BackgroundTaskResult::LedgerIdAllocated(Err(error)), Step::AllocatingId) => {
                self.compaction_failed(&error, ctx)
            }
            (BackgroundTaskResult::Compacted(Err(error)), Step::Writing(..)) => self.compaction_failed(&error, ctx),
            // The result of a cancelled compaction. Its ledger is already listed as obsolete.
            (BackgroundTaskResult::LedgerIdAllocated(_) | BackgroundTaskResult::Compacted(_), _) => {}
            (BackgroundTaskResult::Opened { ledger, result: Ok(compacted) }, _) => {
                debug_assert_eq!(ledger, compacted.ledger);
                compaction.latest = CompactedLedgerState::Open(Arc::new(compacted));
                // The previous owner may not have got as far as moving the cursor.
                self.allow_trimming(ctx);
                self.compaction_opened(ctx);
            }
            (BackgroundTaskResult::Opened { ledger, result: Err(error) }, _) => {
                let error = ErrorChain(&error).to_string();
                tracing::error!(topic = %self.name, %ledger, error, "the compacted topic cannot be read, trying again");
                compaction.backoff.failed(ctx.now.monotonic_ms);
                compaction.latest = CompactedLedgerState::Unreadable { ledger, error };
                self.compaction_opened(ctx);
            }
            (BackgroundTaskResult::Read { reader, from, result }, _) => self.compacted_read(reader, from, result, ctx),
            (BackgroundTaskResult::Deleted { ledger, result: Ok(()) }, _) => {
                compaction.obsolete.retain(|one| one.ledger != ledger);
                // Skip this while another write of the cursor, which also lists the ledger, is in flight.
                if !compaction.cursor.is_busy() {
                    let properties = compaction.properties(compaction.latest_ledger());
                    if let Some(cursor) = self.compaction_cursor()
                        && let Some(log) = self.ledger.managed_mut()
                    {
                        log.set_cursor_properties(ctx.now, cursor, properties, None, ctx.effects);
                    }
                }
            }
            (BackgroundTaskResult::Deleted { ledger, result: Err(error) }, _) => {
                tracing::warn!(topic = %self.name, %ledger, error = %ErrorChain(&error), "cannot delete a compacted ledger, trying again");
                compaction
                    .obsolete
                    .iter_mut()
                    .filter(|one| one.ledger == ledger)
                    .for_each(|one| one.is_deleting = false);
            }
        }
    }

    fn compaction_opened(&mut self, ctx: &mut ShardContext<'_>) {
        self.dirty = true;
        for LastMessageQuery { subscription, reply } in std::mem::take(&mut self.followers.compaction.waiting_queries) {
            self.last_message_id(Some(subscription), reply, ctx);
        }
        self.advance_compaction(ctx);
    }

    fn write_compaction_cursor(&mut self, ledger: Option<LedgerId>, ctx: &mut ShardContext<'_>) {
        let compaction = &mut *self.followers.compaction;
        let properties = compaction.properties(ledger);
        if let Some(log) = self.ledger.managed_mut()
            && let Some(cursor) = log.cursor_named(CURSOR)
        {
            compaction.cursor.write(cursor, properties, log, &mut self.tokens, ctx);
        }
    }

    /// To be called once a second.
    pub(in crate::topic) fn tick_compaction(&mut self, ctx: &mut ShardContext<'_>) {
        if self.is_left_uncompacted() {
            return;
        }
        let now_ms = ctx.now.monotonic_ms;
        let cursor = self.compaction_cursor();
        let compaction = &mut *self.followers.compaction;
        if let CompactedLedgerState::Unreadable { ledger, .. } = compaction.latest
            && compaction.backoff.is_due(now_ms)
            && let Some(mark_delete) = cursor.and_then(|cursor| self.ledger.mark_delete(cursor))
        {
            compaction.latest = CompactedLedgerState::Opening(ledger);
            ctx.background_tasks.push(BackgroundTask::Open { ledger, mark_delete });
        }
        compaction.delete_obsolete(ctx.background_tasks);
        let interval_ms = ctx.env.config.compaction.check_interval.as_millis() as u64;
        if now_ms.saturating_sub(compaction.checked_ms) < interval_ms {
            return;
        }
        compaction.checked_ms = now_ms;
        let Some(threshold) = self.compaction_threshold() else { return };
        let Some(cursor) = cursor else { return self.advance_compaction(ctx) };
        let mark_delete = self.ledger.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        if !self.followers.compaction.is_requested && bytes_after(&self.ledger.stats().ledgers, mark_delete) > threshold
        {
            self.begin_compaction(ctx);
        }
    }
}

/// The ranges of all confirmed entries after a position.
fn ranges_after(log: &ManagedLedger, after: Position) -> Vec<EntryRange> {
    let ledgers = log.stats().ledgers;
    let range = |stats: &managed_ledger::LedgerStats| {
        let first = if stats.ledger == after.ledger { after.entry.next() } else { bookkeeper_proto::EntryId(0) };
        let last = bookkeeper_proto::EntryId(stats.entries as i64 - 1);
        (stats.ledger >= after.ledger && first <= last).then_some(EntryRange { ledger: stats.ledger, first, last })
    };
    ledgers.iter().filter_map(range).collect()
}
