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
use compaction::{BYTES_PER_KEY, Rules};
use ledger::Chain;
use managed_ledger::{Ack, CursorError, CursorId, InitialPosition, ManagedLedger, Now, Position};
use small_collections::Unused;

use super::SystemCursor;
use crate::backoff::Backoff;
use crate::chores::compacted::{Compacted, MAX_BATCH_BYTES};
use crate::chores::compacting::{CompactionJob, Stretch, Waiter};
use crate::chores::{Chore, ChoreDone};
use crate::mailbox::{CompactionStatus, Reply};
use crate::stats::{CompactedLedgerStats, CompactionStats};
use crate::topic::backlog_quota::bytes_behind;
use crate::topic::owners::Owner;
use crate::topic::subscriptions::Waiting;
use crate::topic::{Topic, Turn};

use self::reading::Asking;
pub(crate) use self::reading::ReadsCompacted;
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
    is_wanted: bool,
    latest: Latest,
    obsolete: Vec<Obsolete>,
    /// Last-message-id requests that wait for the compacted ledger to be opened.
    asking: Vec<Asking>,
    outcome: CompactionStatus,
    stats: CompactionStats,
    started_ms: u64,
    checked_ms: u64,
    backoff: Backoff,
}

enum Step {
    Idle,
    /// An id for the new ledger is being allocated.
    Drawing,
    /// The id is being recorded in the cursor.
    Announcing(LedgerId),
    Writing(LedgerId, #[expect(dead_code, reason = "it is held only to cancel the job when dropped")] Waiter),
    /// The cursor is being updated to reference the new ledger.
    Storing(Compacted),
}

/// The state of the compacted ledger that the cursor references.
enum Latest {
    None,
    Opening(LedgerId),
    Open(Arc<Compacted>),
    /// Opening the ledger failed and will be retried.
    Unreadable {
        ledger: LedgerId,
        error: String,
    },
}

/// A ledger that is to be deleted.
struct Obsolete {
    ledger: LedgerId,
    /// Shared with the subscriptions that may still be reading the ledger.
    held: Option<Arc<Compacted>>,
    is_going: bool,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            cursor: SystemCursor::new(CURSOR, Owner::Compaction),
            step: Step::Idle,
            is_wanted: false,
            latest: Latest::None,
            obsolete: Vec::new(),
            asking: Vec::new(),
            outcome: CompactionStatus::NotRun,
            stats: CompactionStats::default(),
            started_ms: 0,
            checked_ms: 0,
            backoff: Backoff::default(),
        }
    }
}

impl Unused for Compaction {
    fn unused() -> &'static Self {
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
            Latest::Open(compacted) => CompactedLedgerStats {
                ledger_id: compacted.ledger.0,
                entries: compacted.last.0 + 1,
                size: i64::try_from(compacted.bytes).unwrap_or(i64::MAX),
                ..CompactedLedgerStats::default()
            },
            Latest::Unreadable { ledger, .. } => {
                CompactedLedgerStats { ledger_id: ledger.0, ..CompactedLedgerStats::default() }
            }
            Latest::None | Latest::Opening(_) => CompactedLedgerStats::default(),
        }
    }

    /// The ledgers to delete with the topic.
    pub(in crate::topic) fn ledgers(&self) -> Vec<LedgerId> {
        self.latest_ledger().into_iter().chain(self.obsolete.iter().map(|one| one.ledger)).collect()
    }

    fn latest_ledger(&self) -> Option<LedgerId> {
        match &self.latest {
            Latest::Open(compacted) => Some(compacted.ledger),
            Latest::Opening(ledger) | Latest::Unreadable { ledger, .. } => Some(*ledger),
            Latest::None => None,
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
            Latest::Open(compacted) => compacted.end,
            Latest::None | Latest::Opening(_) | Latest::Unreadable { .. } => Position::EARLIEST,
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
        self.is_wanted = false;
        self.outcome = outcome;
        self.stats.last_compaction_duration_time_in_mills = now.unix_ms.saturating_sub(self.started_ms);
    }

    /// Starts deleting the obsolete ledgers that are no longer read.
    fn delete_obsolete(&mut self, chores: &mut Vec<Chore>) {
        let being_written = match &self.step {
            Step::Announcing(ledger) | Step::Writing(ledger, _) => Some(*ledger),
            Step::Storing(compacted) => Some(compacted.ledger),
            Step::Idle | Step::Drawing => None,
        };
        let is_free = |one: &&mut Obsolete| {
            let is_held = one.held.as_ref().is_some_and(|held| Arc::strong_count(held) > 1);
            !one.is_going && !is_held && being_written != Some(one.ledger)
        };
        for one in self.obsolete.iter_mut().filter(is_free) {
            one.is_going = true;
            chores.push(Chore::Delete { ledger: one.ledger });
        }
    }
}

impl Topic {
    pub(in crate::topic) fn compaction_cursor(&self) -> Option<CursorId> {
        self.ledger.managed().and_then(|ledger| ledger.cursor_named(CURSOR))
    }

    /// Loads the compaction state from the cursor when the topic is opened.
    pub(in crate::topic) fn open_compaction(&mut self, turn: &mut Turn<'_>) {
        if let Some(cursor) = self.compaction_cursor()
            && let Some(stats) = self.ledger.cursor_stats(cursor, 0)
        {
            let compaction = &mut *self.followers.compaction;
            for (name, ledger) in stats.properties {
                let ledger = LedgerId(ledger);
                if name == LEDGER {
                    compaction.latest = Latest::Opening(ledger);
                    turn.chores.push(Chore::Open { ledger, mark_delete: stats.mark_delete });
                } else if name.starts_with(OBSOLETE) {
                    compaction.obsolete.push(Obsolete { ledger, held: None, is_going: false });
                }
            }
            compaction.delete_obsolete(turn.chores);
        }
        self.settle_compaction(turn);
    }

    /// Cancels a running compaction. The topic's next owner deletes the unfinished ledger.
    pub(in crate::topic) fn stop_compaction(&mut self) {
        let Some(compaction) = self.followers.compaction.if_used() else { return };
        compaction.step = Step::Idle;
        compaction.is_wanted = false;
        // Waiting callers see the dropped reply.
        compaction.asking.clear();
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

    pub(in crate::topic) fn compact(&mut self, reply: Reply<()>, turn: &mut Turn<'_>) {
        if is_coordinator_log(&self.name) {
            let message = format!("topic {} holds no messages, and cannot be compacted", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))));
        }
        if self.followers.compaction.is_wanted {
            let error = BrokerError::new(BrokerErrorKind::AlreadyExists, "Compaction already in progress");
            return drop(reply.send(Err(error)));
        }
        self.begin_compaction(turn);
        drop(reply.send(Ok(())));
    }

    fn begin_compaction(&mut self, turn: &mut Turn<'_>) {
        let compaction = &mut *self.followers.compaction;
        compaction.is_wanted = true;
        compaction.started_ms = turn.now.unix_ms;
        self.settle_compaction(turn);
    }

    pub(in crate::topic) fn compaction_status(&self) -> CompactionStatus {
        let Compaction { is_wanted, outcome, .. } = &*self.followers.compaction;
        if *is_wanted { CompactionStatus::Running } else { outcome.clone() }
    }

    /// Starts the next step of a requested compaction, unless one is running. The cursor is created before there is
    /// anything to compact, so that no entry is trimmed before it is compacted.
    pub(in crate::topic) fn settle_compaction(&mut self, turn: &mut Turn<'_>) {
        if self.is_left_uncompacted() {
            return;
        }
        let is_automatic = self.compaction_threshold().is_some();
        let cursor = self.compaction_cursor();
        let is_staying = self.is_staying();
        let compaction = &mut *self.followers.compaction;
        if !is_staying || compaction.cursor.is_busy() || !matches!(compaction.step, Step::Idle) {
            return;
        }
        match (cursor, &compaction.latest) {
            (None, _) if compaction.is_wanted || is_automatic && compaction.backoff.is_due(turn.now.monotonic_ms) => {
                compaction.cursor.create(InitialPosition::Earliest, &mut self.ledger, &mut self.tokens, turn);
            }
            (Some(_), Latest::Unreadable { error, .. }) if compaction.is_wanted => {
                let error = error.clone();
                compaction.failed(error, turn.now);
            }
            (Some(_), Latest::None | Latest::Open(_)) if compaction.is_wanted => {
                if self.ledger.managed().is_some_and(|log| stretches(log, compaction.end()).is_empty()) {
                    // There are no new entries since the last compaction.
                    return compaction.succeeded(turn.now);
                }
                compaction.step = Step::Drawing;
                turn.chores.push(Chore::DrawId);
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
        turn: &mut Turn<'_>,
    ) {
        let is_staying = self.is_staying();
        let compaction = &mut *self.followers.compaction;
        if !compaction.cursor.is_done(token) || !is_staying {
            return;
        }
        match (std::mem::replace(&mut compaction.step, Step::Idle), result) {
            (Step::Announcing(ledger), Ok(())) => self.write_compacted(ledger, turn),
            (Step::Storing(compacted), Ok(())) => self.compacted(compacted, turn),
            (step, Ok(())) => {
                compaction.step = step;
                self.settle_compaction(turn);
            }
            (Step::Storing(_), Err(_)) | (_, Err(CursorError::Exists { .. })) => {
                // It is unknown which ledger the cursor references, or an attempt with an unknown outcome left a cursor
                // behind. Reopening the topic finds out.
                let (closed, _) = tokio::sync::oneshot::channel();
                self.close(closed, turn);
            }
            (_, Err(error)) => {
                compaction.backoff.failed(turn.now.monotonic_ms);
                self.compaction_failed(&error, turn);
            }
        }
    }

    fn compaction_failed(&mut self, error: &dyn std::error::Error, turn: &mut Turn<'_>) {
        let error = Chain(error).to_string();
        tracing::warn!(topic = %self.name, error, "cannot compact the topic; it is left unchanged");
        self.followers.compaction.failed(error, turn.now);
        self.followers.compaction.delete_obsolete(turn.chores);
    }

    /// Starts writing the new ledger, whose id is now recorded.
    fn write_compacted(&mut self, ledger: LedgerId, turn: &mut Turn<'_>) {
        let config = &turn.env.config;
        let compaction = &mut *self.followers.compaction;
        let previous = match &compaction.latest {
            Latest::Open(compacted) => Some(compacted.clone()),
            Latest::None | Latest::Opening(_) | Latest::Unreadable { .. } => None,
        };
        let begin = compaction.end();
        let stretches: Vec<Stretch> = self.ledger.managed().map(|log| stretches(log, begin)).unwrap_or_default();
        let waiter = Waiter::new();
        turn.chores.push(Chore::Compact(Box::new(CompactionJob {
            topic: self.name.clone(),
            partition: self.partition,
            ledger,
            previous,
            stretches,
            end: self.ledger.last_confirmed().max(begin),
            rules: Rules {
                retain_keyless: config.compaction.retain_keyless,
                keys_per_pass: (config.compaction.memory_bytes / BYTES_PER_KEY).max(1),
                max_batch_bytes: MAX_BATCH_BYTES,
            },
            skips_lost_entries: self.ledger.managed().is_some_and(|log| log.config().skips_lost_entries),
            wanted: waiter.wanted(),
            transactions: None,
        })));
        compaction.step = Step::Writing(ledger, waiter);
    }

    /// Finishes a compaction once the cursor durably references the new ledger.
    fn compacted(&mut self, compacted: Compacted, turn: &mut Turn<'_>) {
        let compaction = &mut *self.followers.compaction;
        let (ledger, entries) = (compacted.ledger, compacted.last.0 + 1);
        compaction.latest = Latest::Open(Arc::new(compacted));
        compaction.succeeded(turn.now);
        compaction.delete_obsolete(turn.chores);
        tracing::info!(topic = %self.name, %ledger, entries, "topic compacted");
        self.dirty = true;
        self.let_compacted_go(turn);
    }

    /// Moves the cursor to the end of the open, durably referenced compacted ledger, which allows those entries to be
    /// trimmed.
    fn let_compacted_go(&mut self, turn: &mut Turn<'_>) {
        if let Some(cursor) = self.compaction_cursor() {
            let ack = Ack::Cumulative { position: self.followers.compaction.end(), remaining: Vec::new() };
            self.ledger.ack(turn.now, cursor, &ack, None, turn.effects);
        }
    }

    /// Moves the compaction cursor forward because the topic is about to be truncated.
    pub(in crate::topic) fn skip_uncompacted(&mut self, reply: Reply<()>, turn: &mut Turn<'_>) {
        // The last ledger is kept, so its messages must still be compacted.
        let ledgers = self.ledger.stats().ledgers;
        let (Some(cursor), [.., closed, _]) = (self.compaction_cursor(), &ledgers[..]) else {
            return drop(reply.send(Ok(())));
        };
        let position = Position::new(closed.ledger.0, closed.entries as i64 - 1).min(self.ledger.last_confirmed());
        let ack = Ack::Cumulative { position, remaining: Vec::new() };
        let token = self.token(Waiting::Moved { reply });
        self.ledger.ack(turn.now, cursor, &ack, Some(token), turn.effects);
    }

    pub(crate) fn chore_done(&mut self, done: ChoreDone, turn: &mut Turn<'_>) {
        if let ChoreDone::Delays(done) = done {
            return self.delay_done(*done, turn);
        }
        if !self.is_staying() {
            // The cursor already lists any ledger that was written as obsolete.
            return;
        }
        let compaction = &mut *self.followers.compaction;
        match (done, &compaction.step) {
            (ChoreDone::Delays(_), _) => unreachable!("delay results are handled above"),
            (ChoreDone::IdDrawn(Ok(ledger)), Step::Drawing) => {
                compaction.step = Step::Announcing(ledger);
                compaction.obsolete.push(Obsolete { ledger, held: None, is_going: false });
                self.write_compaction_cursor(self.followers.compaction.latest_ledger(), turn);
            }
            (ChoreDone::Compacted(Ok((new, removed))), Step::Writing(ledger, _)) if new.ledger == *ledger => {
                compaction.obsolete.retain(|one| one.ledger != new.ledger);
                if let Latest::Open(old) = &compaction.latest {
                    let held = Some(old.clone());
                    compaction.obsolete.push(Obsolete { ledger: old.ledger, held, is_going: false });
                }
                compaction.stats.last_compaction_removed_event_count = removed;
                let ledger = new.ledger;
                compaction.step = Step::Storing(new);
                self.write_compaction_cursor(Some(ledger), turn);
            }
            (ChoreDone::IdDrawn(Err(error)), Step::Drawing) => self.compaction_failed(&error, turn),
            (ChoreDone::Compacted(Err(error)), Step::Writing(..)) => self.compaction_failed(&error, turn),
            // The result of a cancelled compaction. Its ledger is already listed as obsolete.
            (ChoreDone::IdDrawn(_) | ChoreDone::Compacted(_), _) => {}
            (ChoreDone::Opened { ledger, result: Ok(compacted) }, _) => {
                debug_assert_eq!(ledger, compacted.ledger);
                compaction.latest = Latest::Open(Arc::new(compacted));
                // The previous owner may not have got as far as moving the cursor.
                self.let_compacted_go(turn);
                self.compaction_opened(turn);
            }
            (ChoreDone::Opened { ledger, result: Err(error) }, _) => {
                let error = Chain(&error).to_string();
                tracing::error!(topic = %self.name, %ledger, error, "the compacted topic cannot be read, trying again");
                compaction.backoff.failed(turn.now.monotonic_ms);
                compaction.latest = Latest::Unreadable { ledger, error };
                self.compaction_opened(turn);
            }
            (ChoreDone::Read { reader, from, result }, _) => self.compacted_read(reader, from, result, turn),
            (ChoreDone::Deleted { ledger, result: Ok(()) }, _) => {
                compaction.obsolete.retain(|one| one.ledger != ledger);
                // Skip this while another write of the cursor, which also lists the ledger, is in flight.
                if !compaction.cursor.is_busy() {
                    let properties = compaction.properties(compaction.latest_ledger());
                    if let Some(cursor) = self.compaction_cursor()
                        && let Some(log) = self.ledger.managed_mut()
                    {
                        log.set_cursor_properties(turn.now, cursor, properties, None, turn.effects);
                    }
                }
            }
            (ChoreDone::Deleted { ledger, result: Err(error) }, _) => {
                tracing::warn!(topic = %self.name, %ledger, error = %Chain(&error), "cannot delete a compacted ledger, trying again");
                compaction.obsolete.iter_mut().filter(|one| one.ledger == ledger).for_each(|one| one.is_going = false);
            }
        }
    }

    fn compaction_opened(&mut self, turn: &mut Turn<'_>) {
        self.dirty = true;
        for Asking { subscription, reply } in std::mem::take(&mut self.followers.compaction.asking) {
            self.last_message_id(Some(subscription), reply, turn);
        }
        self.settle_compaction(turn);
    }

    fn write_compaction_cursor(&mut self, ledger: Option<LedgerId>, turn: &mut Turn<'_>) {
        let compaction = &mut *self.followers.compaction;
        let properties = compaction.properties(ledger);
        if let Some(log) = self.ledger.managed_mut()
            && let Some(cursor) = log.cursor_named(CURSOR)
        {
            compaction.cursor.write(cursor, properties, log, &mut self.tokens, turn);
        }
    }

    /// To be called once a second.
    pub(in crate::topic) fn tick_compaction(&mut self, turn: &mut Turn<'_>) {
        if self.is_left_uncompacted() {
            return;
        }
        let now_ms = turn.now.monotonic_ms;
        let cursor = self.compaction_cursor();
        let compaction = &mut *self.followers.compaction;
        if let Latest::Unreadable { ledger, .. } = compaction.latest
            && compaction.backoff.is_due(now_ms)
            && let Some(mark_delete) = cursor.and_then(|cursor| self.ledger.mark_delete(cursor))
        {
            compaction.latest = Latest::Opening(ledger);
            turn.chores.push(Chore::Open { ledger, mark_delete });
        }
        compaction.delete_obsolete(turn.chores);
        let interval_ms = turn.env.config.compaction.check_interval.as_millis() as u64;
        if now_ms.saturating_sub(compaction.checked_ms) < interval_ms {
            return;
        }
        compaction.checked_ms = now_ms;
        let Some(threshold) = self.compaction_threshold() else { return };
        let Some(cursor) = cursor else { return self.settle_compaction(turn) };
        let mark_delete = self.ledger.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        if !self.followers.compaction.is_wanted && bytes_behind(&self.ledger.stats().ledgers, mark_delete) > threshold {
            self.begin_compaction(turn);
        }
    }
}

/// The ranges of all confirmed entries after a position.
fn stretches(log: &ManagedLedger, behind: Position) -> Vec<Stretch> {
    let parts = log.stats().ledgers;
    let stretch = |part: &managed_ledger::LedgerStats| {
        let first = if part.ledger == behind.ledger { behind.entry.next() } else { bookkeeper_proto::EntryId(0) };
        let last = bookkeeper_proto::EntryId(part.entries as i64 - 1);
        (part.ledger >= behind.ledger && first <= last).then_some(Stretch { ledger: part.ledger, first, last })
    };
    parts.iter().filter_map(stretch).collect()
}
