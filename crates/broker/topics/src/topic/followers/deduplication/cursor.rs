//! Creates, reads, writes and deletes the `pulsar.dedup` cursor as the deduplication policies require.
//!
//! The cursor's properties hold a *snapshot*: the highest stored sequence id of each producer. The entries after the
//! snapshot are replayed to rebuild the current ids.

use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use ledger::ErrorChain;
use managed_ledger::{Ack, CursorError, CursorId, Entry, InitialPosition, Position, ReadError, ReadLimit};

use super::sequences::Sequences;
use super::{CURSOR, Deduplication, Step};
use crate::topic::followers::{LogReader, ReadProgress};
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, Topic};

/// The number of entries per read when a topic opens.
const READ_ENTRIES: usize = 1000;

impl Topic {
    fn wants_deduplication(&self) -> bool {
        self.policies.deduplication && self.ledger.managed().is_some() && !is_system(&self.name)
    }

    pub(in crate::topic) fn deduplication_cursor(&self) -> Option<CursorId> {
        self.ledger.managed().and_then(|ledger| ledger.cursor_named(CURSOR))
    }

    /// Starts enabling or disabling deduplication to match the policies. If an operation is in flight, this does
    /// nothing and is called again when it ends.
    pub(in crate::topic) fn reconcile_deduplication(&mut self, ctx: &mut ShardContext<'_>) {
        if !self.is_serving() || self.followers.deduplication.as_ref().is_some_and(|one| one.cursor.is_busy()) {
            return;
        }
        let is_wanted = self.wants_deduplication();
        let step = self.followers.deduplication.as_ref().map(|one| &one.step);
        match (step, self.deduplication_cursor(), is_wanted) {
            (None, None, false) | (Some(Step::On | Step::Reading(_)), Some(_), true) => {}
            // Messages published while deduplication was off are not tracked, so re-enabling it needs a new cursor.
            (Some(Step::Removing), Some(cursor), _) | (_, Some(cursor), false) => {
                self.remove_deduplication(cursor, ctx)
            }
            (_, Some(cursor), true) => self.read_sequences(cursor, ctx),
            (_, None, true) => self.create_deduplication(ctx),
            (Some(_), None, false) => {
                let waiting = self.followers.deduplication.take().map(|one| one.waiting);
                self.resume_producers(waiting.unwrap_or_default(), ctx);
            }
        }
    }

    /// Starts tracking sequence ids and creates the cursor. New producers wait until the cursor exists.
    fn create_deduplication(&mut self, ctx: &mut ShardContext<'_>) {
        if self.followers.deduplication.is_none() {
            let mut new = Deduplication::new(Step::Creating, self.ledger.last_confirmed(), ctx);
            for (producer, last, token) in self.publishing.in_flight() {
                new.sequences.sent(producer, last, token);
            }
            self.followers.deduplication = Some(Box::new(new));
        }
        if let Some(deduplication) = &mut self.followers.deduplication {
            deduplication.step = Step::Creating;
            deduplication.cursor.create(InitialPosition::Latest, &mut self.ledger, &mut self.tokens, ctx);
        }
    }

    fn remove_deduplication(&mut self, cursor: CursorId, ctx: &mut ShardContext<'_>) {
        let new = || Box::new(Deduplication::new(Step::Removing, self.ledger.last_confirmed(), ctx));
        let deduplication = self.followers.deduplication.get_or_insert_with(new);
        if let Step::Reading(log_reader) = std::mem::replace(&mut deduplication.step, Step::Removing) {
            log_reader.end(&mut self.ledger);
        }
        deduplication.sequences = Sequences::default();
        deduplication.cursor.delete(cursor, &mut self.ledger, &mut self.tokens, ctx);
        self.admit_waiting_producers(ctx);
    }

    /// Rebuilds the stored sequence ids from the snapshot and the entries after it. No producer may be connected.
    fn read_sequences(&mut self, cursor: CursorId, ctx: &mut ShardContext<'_>) {
        let Some(ledger) = self.ledger.managed() else { return };
        let snapshot = ledger.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default();
        let end = ledger.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let new = || Box::new(Deduplication::new(Step::Removing, end, ctx));
        let deduplication = self.followers.deduplication.get_or_insert_with(new);
        deduplication.step =
            Step::Reading(LogReader::new(end.next_entry(), TokenOwner::Deduplication, &mut self.tokens));
        deduplication.sequences = Sequences::restore(snapshot, ctx.now.monotonic_ms);
        (deduplication.end, deduplication.entries) = (end, 0);
        self.continue_replay(ctx);
    }

    /// Rebuilds the sequence ids after a failed write, which may have stored entries whose outcome was reported as
    /// unknown.
    pub(in crate::topic) fn read_sequences_again(&mut self, ctx: &mut ShardContext<'_>) {
        let is_on = self.followers.deduplication.as_ref().is_some_and(|one| matches!(one.step, Step::On));
        if let Some(cursor) = self.deduplication_cursor().filter(|_| is_on) {
            self.read_sequences(cursor, ctx);
        }
    }

    fn continue_replay(&mut self, ctx: &mut ShardContext<'_>) {
        let limit = ReadLimit { max_entries: READ_ENTRIES, max_bytes: ctx.env.config.dispatcher_max_read_bytes };
        while let Some(deduplication) = &mut self.followers.deduplication
            && let Step::Reading(log_reader) = &mut deduplication.step
        {
            match log_reader.next(limit, &mut self.ledger, ctx.effects) {
                ReadProgress::Entries(entries) => deduplication.replay_entries(&entries, ctx.now.monotonic_ms),
                ReadProgress::Pending => return,
                ReadProgress::End => {
                    deduplication.step = Step::On;
                    self.admit_waiting_producers(ctx);
                }
            }
        }
    }

    /// Handles the result of a read for the deduplication replay.
    pub(in crate::topic) fn sequences_read(
        &mut self,
        reader: u64,
        at: Position,
        result: Result<Vec<Entry>, ReadError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        let Step::Reading(log_reader) = &mut deduplication.step else { return };
        match log_reader.on_read(reader, at, result, &mut self.ledger) {
            // If lost entries were skipped, a resend of their messages is stored again, as it should be.
            Some(Ok(entries)) => {
                deduplication.replay_entries(&entries, ctx.now.monotonic_ms);
                self.continue_replay(ctx);
            }
            Some(Err(error)) => self.deduplication_failed(&ErrorChain(&error).to_string(), ctx),
            // The result belongs to an abandoned replay.
            None => {}
        }
    }

    fn deduplication_failed(&mut self, why: &str, ctx: &mut ShardContext<'_>) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        tracing::warn!(topic = %self.name, error = why, "cannot recover the deduplication state, trying again");
        let message = format!("cannot recover the deduplication state of topic {}: {why}", self.name);
        let error = BrokerError::new(BrokerErrorKind::ServiceNotReady, message);
        deduplication.backoff.failed(ctx.now.monotonic_ms);
        deduplication.waiting.drain(..).for_each(|joining| joining.refuse(error.clone()));
        deduplication.step = Step::Failed(error);
    }

    /// Handles the result of creating, writing or deleting the deduplication cursor.
    pub(in crate::topic) fn deduplication_done(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let (cursor, is_serving) = (self.deduplication_cursor(), self.is_serving());
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        if !deduplication.cursor.is_done(token) {
            return;
        }
        if !is_serving {
            // The next owner replays the entries that no snapshot covers.
            return;
        }
        match (&deduplication.step, result, cursor) {
            (Step::Creating, Ok(()), Some(_)) => {
                deduplication.step = Step::On;
                self.admit_waiting_producers(ctx);
            }
            (Step::Creating, Err(CursorError::Exists { .. }), _) => {
                // An attempt with an unknown outcome left the cursor behind. Reopening the topic finds it.
                let (closed, _) = tokio::sync::oneshot::channel();
                self.close(closed, ctx);
            }
            (Step::Creating, Err(error), _) => {
                self.deduplication_failed(&ErrorChain(&error).to_string(), ctx);
                return;
            }
            (Step::Removing, Err(error), Some(_)) => {
                tracing::warn!(topic = %self.name, error = %ErrorChain(&error), "cannot delete cursor {CURSOR}, trying again");
                deduplication.backoff.failed(ctx.now.monotonic_ms);
                return;
            }
            // A snapshot is durable, so the entries it covers may be trimmed.
            (Step::On | Step::Reading(_) | Step::Failed(_), Ok(()), Some(cursor)) => {
                let ack = Ack::Cumulative { position: deduplication.snapshot, remaining: Vec::new() };
                self.ledger.ack(ctx.now, cursor, &ack, None, ctx.effects);
            }
            // The cursor is deleted. No producer is waiting, because all have been admitted.
            (Step::Removing, _, None) => self.followers.deduplication = None,
            // The cursor was fenced; the topic is notified separately.
            (_, _, _) => {}
        }
        self.reconcile_deduplication(ctx);
    }

    pub(super) fn take_snapshot(&mut self, ctx: &mut ShardContext<'_>) {
        let cursor = self.deduplication_cursor();
        if let Some(deduplication) = &mut self.followers.deduplication
            && let (Step::On, Some(cursor), Some(ledger)) = (&deduplication.step, cursor, self.ledger.managed_mut())
            && !deduplication.cursor.is_busy()
        {
            let sequences = deduplication.snapshot(ctx);
            deduplication.cursor.write(cursor, sequences, ledger, &mut self.tokens, ctx);
        }
    }

    /// Writes a final snapshot when the topic closes and all publishes have an outcome. The next owner replays at most
    /// one entry: the one that the close was waiting for.
    pub(in crate::topic) fn close_deduplication(&mut self, ctx: &mut ShardContext<'_>) {
        let cursor = self.deduplication_cursor();
        if let Some(deduplication) = &mut self.followers.deduplication
            && let (Step::On, Some(cursor), Some(ledger)) = (&deduplication.step, cursor, self.ledger.managed_mut())
            && (deduplication.entries > 0 || deduplication.cursor.is_busy())
        {
            deduplication.cursor.forget();
            let sequences = deduplication.snapshot(ctx);
            ledger.set_cursor_properties(ctx.now, cursor, sequences, None, ctx.effects);
            // Nothing is trimmed before the close has written both the properties and the position.
            let ack = Ack::Cumulative { position: deduplication.end, remaining: Vec::new() };
            ledger.ack(ctx.now, cursor, &ack, None, ctx.effects);
        }
    }

    /// To be called once a second.
    pub(in crate::topic) fn tick_deduplication(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        let (now_ms, config) = (ctx.now.monotonic_ms, &ctx.env.config.deduplication);
        match deduplication.step {
            Step::Creating | Step::Reading(_) => {}
            Step::Removing | Step::Failed(_) => {
                if deduplication.backoff.is_due(now_ms) {
                    self.reconcile_deduplication(ctx);
                }
            }
            Step::On => {
                let interval = self.policies.deduplication_snapshot_interval;
                let is_check_due = config
                    .snapshot_check_interval
                    .is_some_and(|every| deduplication.snapshot_window.ended(now_ms, millis(every)).is_some());
                let age_ms = now_ms.saturating_sub(deduplication.snapshot_taken_ms);
                let is_old = interval.is_some_and(|interval| age_ms >= millis(interval));
                let timeout_ms = millis(config.forget_producers_after);
                // Pulsar checks at the same interval.
                let has_forgotten = deduplication.forgetting_window.ended(now_ms, timeout_ms / 3).is_some()
                    && deduplication
                        .sequences
                        .forget_unused(now_ms, timeout_ms, |name| self.publishing.by_name.contains_key(name));
                if is_check_due && is_old && deduplication.entries > 0 || has_forgotten {
                    self.take_snapshot(ctx);
                }
                // Admit the producers whose in-flight messages failed; no other event wakes them.
                self.admit_waiting_producers(ctx);
            }
        }
    }
}

impl Deduplication {
    /// Takes a snapshot of the sequence ids for writing to the cursor.
    fn snapshot(&mut self, ctx: &ShardContext<'_>) -> Vec<(String, i64)> {
        (self.snapshot, self.snapshot_taken_ms, self.entries) = (self.end, ctx.now.monotonic_ms, 0);
        self.sequences.snapshot(ctx.env.config.deduplication.max_producers)
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}
