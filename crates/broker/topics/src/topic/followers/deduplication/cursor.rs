//! Creates, reads, writes and deletes the `pulsar.dedup` cursor as the policies require.

use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use ledger::Chain;
use managed_ledger::{Ack, CursorError, CursorId, Entry, InitialPosition, Position, ReadError, ReadLimit};

use super::sequences::Sequences;
use super::{CURSOR, Deduplication, Step};
use crate::topic::followers::{Along, Portion};
use crate::topic::owners::Owner;
use crate::topic::{Topic, Turn};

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
    pub(in crate::topic) fn settle_deduplication(&mut self, turn: &mut Turn<'_>) {
        if !self.is_staying() || self.followers.deduplication.as_ref().is_some_and(|one| one.cursor.is_busy()) {
            return;
        }
        let is_wanted = self.wants_deduplication();
        let step = self.followers.deduplication.as_ref().map(|one| &one.step);
        match (step, self.deduplication_cursor(), is_wanted) {
            (None, None, false) | (Some(Step::On | Step::Reading(_)), Some(_), true) => {}
            // Messages published while deduplication was off are not tracked, so re-enabling it needs a new cursor.
            (Some(Step::Removing), Some(cursor), _) | (_, Some(cursor), false) => {
                self.remove_deduplication(cursor, turn)
            }
            (_, Some(cursor), true) => self.read_sequences(cursor, turn),
            (_, None, true) => self.create_deduplication(turn),
            (Some(_), None, false) => {
                let waiting = self.followers.deduplication.take().map(|one| one.waiting);
                self.resume_producers(waiting.unwrap_or_default(), turn);
            }
        }
    }

    /// Starts tracking sequence ids and creates the cursor. New producers wait until the cursor exists.
    fn create_deduplication(&mut self, turn: &mut Turn<'_>) {
        if self.followers.deduplication.is_none() {
            let mut new = Deduplication::new(Step::Creating, self.ledger.last_confirmed(), turn);
            for (producer, last, token) in self.publishing.under_way() {
                new.sequences.sent(producer, last, token);
            }
            self.followers.deduplication = Some(Box::new(new));
        }
        if let Some(deduplication) = &mut self.followers.deduplication {
            deduplication.step = Step::Creating;
            deduplication.cursor.create(InitialPosition::Latest, &mut self.ledger, &mut self.tokens, turn);
        }
    }

    fn remove_deduplication(&mut self, cursor: CursorId, turn: &mut Turn<'_>) {
        let new = || Box::new(Deduplication::new(Step::Removing, self.ledger.last_confirmed(), turn));
        let deduplication = self.followers.deduplication.get_or_insert_with(new);
        if let Step::Reading(along) = std::mem::replace(&mut deduplication.step, Step::Removing) {
            along.end(&mut self.ledger);
        }
        deduplication.sequences = Sequences::default();
        deduplication.cursor.delete(cursor, &mut self.ledger, &mut self.tokens, turn);
        self.let_producers_in(turn);
    }

    /// Rebuilds the stored sequence ids from the snapshot and the entries after it. No producer may be connected.
    fn read_sequences(&mut self, cursor: CursorId, turn: &mut Turn<'_>) {
        let Some(ledger) = self.ledger.managed() else { return };
        let snapshot = ledger.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default();
        let end = ledger.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let new = || Box::new(Deduplication::new(Step::Removing, end, turn));
        let deduplication = self.followers.deduplication.get_or_insert_with(new);
        deduplication.step = Step::Reading(Along::new(end.next_entry(), Owner::Deduplication, &mut self.tokens));
        deduplication.sequences = Sequences::restore(snapshot, turn.now.monotonic_ms);
        (deduplication.end, deduplication.entries) = (end, 0);
        self.read_on(turn);
    }

    /// Rebuilds the sequence ids after a failed write, which may have stored entries whose outcome was reported as
    /// unknown.
    pub(in crate::topic) fn read_sequences_again(&mut self, turn: &mut Turn<'_>) {
        let is_on = self.followers.deduplication.as_ref().is_some_and(|one| matches!(one.step, Step::On));
        if let Some(cursor) = self.deduplication_cursor().filter(|_| is_on) {
            self.read_sequences(cursor, turn);
        }
    }

    fn read_on(&mut self, turn: &mut Turn<'_>) {
        let limit = ReadLimit { max_entries: READ_ENTRIES, max_bytes: turn.env.config.dispatcher_max_read_bytes };
        while let Some(deduplication) = &mut self.followers.deduplication
            && let Step::Reading(along) = &mut deduplication.step
        {
            match along.next(limit, &mut self.ledger, turn.effects) {
                Portion::Entries(entries) => deduplication.learn(&entries, turn.now.monotonic_ms),
                Portion::Later => return,
                Portion::End => {
                    deduplication.step = Step::On;
                    self.let_producers_in(turn);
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
        turn: &mut Turn<'_>,
    ) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        let Step::Reading(along) = &mut deduplication.step else { return };
        match along.arrived(reader, at, result, &mut self.ledger) {
            // If lost entries were skipped, a resend of their messages is stored again, as it should be.
            Some(Ok(entries)) => {
                deduplication.learn(&entries, turn.now.monotonic_ms);
                self.read_on(turn);
            }
            Some(Err(error)) => self.deduplication_failed(&Chain(&error).to_string(), turn),
            // The result belongs to an abandoned replay.
            None => {}
        }
    }

    fn deduplication_failed(&mut self, why: &str, turn: &mut Turn<'_>) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        tracing::warn!(topic = %self.name, error = why, "cannot recover the deduplication state, trying again");
        let message = format!("cannot recover the deduplication state of topic {}: {why}", self.name);
        let error = BrokerError::new(BrokerErrorKind::ServiceNotReady, message);
        deduplication.backoff.failed(turn.now.monotonic_ms);
        deduplication.waiting.drain(..).for_each(|joining| joining.refuse(error.clone()));
        deduplication.step = Step::Failed(error);
    }

    /// Handles the result of creating, writing or deleting the deduplication cursor.
    pub(in crate::topic) fn deduplication_done(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        turn: &mut Turn<'_>,
    ) {
        let (cursor, is_staying) = (self.deduplication_cursor(), self.is_staying());
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        if !deduplication.cursor.is_done(token) {
            return;
        }
        if !is_staying {
            // The next owner replays the entries that no snapshot covers.
            return;
        }
        match (&deduplication.step, result, cursor) {
            (Step::Creating, Ok(()), Some(_)) => {
                deduplication.step = Step::On;
                self.let_producers_in(turn);
            }
            (Step::Creating, Err(CursorError::Exists { .. }), _) => {
                // An attempt with an unknown outcome left the cursor behind. Reopening the topic finds it.
                let (closed, _) = tokio::sync::oneshot::channel();
                self.close(closed, turn);
            }
            (Step::Creating, Err(error), _) => {
                self.deduplication_failed(&Chain(&error).to_string(), turn);
                return;
            }
            (Step::Removing, Err(error), Some(_)) => {
                tracing::warn!(topic = %self.name, error = %Chain(&error), "cannot delete cursor {CURSOR}, trying again");
                deduplication.backoff.failed(turn.now.monotonic_ms);
                return;
            }
            // A snapshot is durable, so the entries it covers may be trimmed.
            (Step::On | Step::Reading(_) | Step::Failed(_), Ok(()), Some(cursor)) => {
                let ack = Ack::Cumulative { position: deduplication.snapshot, remaining: Vec::new() };
                self.ledger.ack(turn.now, cursor, &ack, None, turn.effects);
            }
            // The cursor is deleted. No producer is waiting, because all have been admitted.
            (Step::Removing, _, None) => self.followers.deduplication = None,
            // The cursor was fenced; the topic is notified separately.
            (_, _, _) => {}
        }
        self.settle_deduplication(turn);
    }

    pub(super) fn take_snapshot(&mut self, turn: &mut Turn<'_>) {
        let cursor = self.deduplication_cursor();
        if let Some(deduplication) = &mut self.followers.deduplication
            && let (Step::On, Some(cursor), Some(ledger)) = (&deduplication.step, cursor, self.ledger.managed_mut())
            && !deduplication.cursor.is_busy()
        {
            let sequences = deduplication.snapshot(turn);
            deduplication.cursor.write(cursor, sequences, ledger, &mut self.tokens, turn);
        }
    }

    /// Writes a final snapshot when the topic closes and all publishes have an outcome. The next owner replays at most
    /// one entry: the one that the close was waiting for.
    pub(in crate::topic) fn close_deduplication(&mut self, turn: &mut Turn<'_>) {
        let cursor = self.deduplication_cursor();
        if let Some(deduplication) = &mut self.followers.deduplication
            && let (Step::On, Some(cursor), Some(ledger)) = (&deduplication.step, cursor, self.ledger.managed_mut())
            && (deduplication.entries > 0 || deduplication.cursor.is_busy())
        {
            deduplication.cursor.forget();
            let sequences = deduplication.snapshot(turn);
            ledger.set_cursor_properties(turn.now, cursor, sequences, None, turn.effects);
            // Nothing is trimmed before the close has written both the properties and the position.
            let ack = Ack::Cumulative { position: deduplication.end, remaining: Vec::new() };
            ledger.ack(turn.now, cursor, &ack, None, turn.effects);
        }
    }

    /// To be called once a second.
    pub(in crate::topic) fn tick_deduplication(&mut self, turn: &mut Turn<'_>) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        let (now_ms, config) = (turn.now.monotonic_ms, &turn.env.config.deduplication);
        match deduplication.step {
            Step::Creating | Step::Reading(_) => {}
            Step::Removing | Step::Failed(_) => {
                if deduplication.backoff.is_due(now_ms) {
                    self.settle_deduplication(turn);
                }
            }
            Step::On => {
                let interval = self.policies.deduplication_snapshot_interval;
                let is_looked_at = config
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
                if is_looked_at && is_old && deduplication.entries > 0 || has_forgotten {
                    self.take_snapshot(turn);
                }
                // Admit the producers whose in-flight messages failed; no other event wakes them.
                self.let_producers_in(turn);
            }
        }
    }
}

impl Deduplication {
    /// Takes a snapshot of the sequence ids for writing to the cursor.
    fn snapshot(&mut self, turn: &Turn<'_>) -> Vec<(String, i64)> {
        (self.snapshot, self.snapshot_taken_ms, self.entries) = (self.end, turn.now.monotonic_ms, 0);
        self.sequences.snapshot(turn.env.config.deduplication.max_producers)
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}
