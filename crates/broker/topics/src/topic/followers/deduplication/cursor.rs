//! Creates, reads, writes and deletes the `pulsar.dedup` cursor as the deduplication policies require.
//!
//! The cursor's properties hold a *snapshot*: the stored sequence ids of each producer. The entries after the
//! snapshot are replayed to rebuild the current ids.

use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use ledger::ErrorChain;
use managed_ledger::{Ack, CursorError, CursorId, Entry, InitialPosition, Position, ReadError, ReadLimit};
use runtime::HashMap;

use super::numbering::SequenceIds;
use super::sequences::Sequences;
use super::{CURSOR, Deduplication, State, Step, snapshot};
use crate::topic::ShardContext;
use crate::topic::followers::{FollowedTopic, LogReader, ReadProgress, Request};
use crate::topic::tokens::TokenOwner;

/// The number of entries per read when a topic opens.
const READ_ENTRIES: usize = 1000;

/// How many entries before another broker's snapshot are read to correct it. Pulsar does not look into batches, and
/// releases up to 0.4.0 derived the end of a batch from its size, which can give an id that is yet to be sent.
const VERIFIED_ENTRIES: usize = 1000;

impl Deduplication {
    /// Starts enabling or disabling deduplication to match the policies. If an operation is in flight, this does
    /// nothing and is called again when it ends.
    pub(super) fn match_policies(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if !topic.is_serving || self.state.as_ref().is_some_and(|state| state.cursor.is_busy()) {
            return;
        }
        // The topic's own policies may be what has enabled it.
        // A restore adds the cursor to every topic, so there it proves nothing.
        let is_known = topic.log.cursor_named(CURSOR).is_some() && (self.state.is_some() || !topic.consuming.is_held());
        let is_kept = topic.policies.is_provisional && is_known;
        // They may also be why a topic that has had messages has no cursor.
        let may_be_exempt =
            topic.policies.is_in_doubt && !is_known && topic.log.managed().is_some_and(|log| log.next_index() > 0);
        // Nothing is published to a shadow topic, so the cursor would never move.
        let is_on = (topic.policies.deduplication || is_kept) && !may_be_exempt && !topic.log.is_shadow();
        let is_wanted = is_on && topic.log.managed().is_some() && !is_system(topic.name);
        let step = self.state.as_ref().map(|state| &state.step);
        match (step, topic.log.cursor_named(CURSOR), is_wanted) {
            (None, None, false) | (Some(Step::On | Step::Reading(_)), Some(_), true) => {}
            // A restore may have lost the policy. The cursor waits for the operator to set it again.
            (None, Some(_), false) if topic.consuming.is_held() => {}
            // A replay needs a topic without producers.
            (None, Some(_), true) if !topic.publishing.producers.is_empty() || !topic.publishing.pending.is_empty() => {
                topic.ask(Request::Reopen);
            }
            // Messages published while deduplication was off are not tracked, so re-enabling it needs a new cursor.
            (Some(Step::Removing), Some(cursor), _) | (_, Some(cursor), false) => {
                self.state_or_new(topic, ctx).remove(cursor, topic, ctx);
            }
            (_, Some(cursor), true) => self.state_or_new(topic, ctx).start_replay(cursor, topic, ctx),
            // New producers wait until the cursor exists.
            (_, None, true) => {
                let state = self.state_or_new(topic, ctx);
                state.step = Step::Creating;
                state.cursor.create(InitialPosition::Latest, topic, ctx);
            }
            (Some(_), None, false) => {
                if let Some(mut state) = self.state.take() {
                    state.admit_waiting_producers(topic);
                }
            }
        }
    }

    /// Returns the state. If there is none, tracking starts with the publishes that are in flight.
    fn state_or_new(&mut self, topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) -> &mut State {
        self.state.get_or_insert_with(|| {
            let mut new = State::new(Step::Creating, topic.log.last_confirmed(), ctx);
            for (header, token) in topic.publishing.in_flight() {
                if let Some(ids) = SequenceIds::of(&header, || None) {
                    new.sequences.sent(ids, token);
                }
            }
            Box::new(new)
        })
    }

    /// Handles the result of creating, writing or deleting the cursor.
    pub(super) fn on_cursor_result(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.state else { return };
        // If the topic is closing, the next owner replays the entries that no snapshot covers.
        if !state.cursor.is_done(token) || !topic.is_serving {
            return;
        }
        match (&state.step, result, state.cursor.id(topic.log)) {
            (Step::Creating, Ok(()), Some(_)) => {
                state.step = Step::On;
                state.admit_waiting_producers(topic);
            }
            // An attempt with an unknown outcome left the cursor behind. Reopening the topic finds it.
            (Step::Creating, Err(CursorError::Exists { .. }), _) => topic.ask(Request::Reopen),
            (Step::Creating, Err(error), _) => return state.fail(&ErrorChain(&error).to_string(), topic, ctx),
            (Step::Removing, Err(error), Some(_)) => {
                tracing::warn!(topic = %topic.name, error = %ErrorChain(&error), "cannot delete cursor {CURSOR}, trying again");
                return state.backoff.failed(ctx.now.monotonic_ms);
            }
            // A snapshot is durable, so the entries it covers may be trimmed.
            (Step::On | Step::Reading(_) | Step::Failed(_), Ok(()), Some(cursor)) => {
                let ack = Ack::Cumulative { position: state.snapshot, remaining: Vec::new() };
                topic.log.ack(ctx.now, cursor, &ack, None, ctx.effects);
            }
            // The cursor is deleted. No producer is waiting, because all have been admitted.
            (Step::Removing, _, None) => self.state = None,
            // The cursor was fenced; the topic is notified separately.
            (_, _, _) => {}
        }
        self.match_policies(topic, ctx);
    }
}

impl State {
    fn remove(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Step::Reading(log_reader) = std::mem::replace(&mut self.step, Step::Removing) {
            log_reader.end(topic.log);
        }
        self.sequences = Sequences::default();
        self.cursor.delete(cursor, topic, ctx);
        self.admit_waiting_producers(topic);
    }

    /// Rebuilds the stored sequence ids from the snapshot and the entries after it. No producer may be connected.
    pub(super) fn start_replay(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.replay(cursor, VERIFIED_ENTRIES, topic, ctx);
    }

    fn replay(
        &mut self,
        cursor: CursorId,
        look_back: usize,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let mut properties = topic.log.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default();
        let mut after = topic.log.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let covered = snapshot::verify(&mut properties);
        // The properties are written before the position moves.
        self.end = covered.map_or(after, |end| end.min(topic.log.last_confirmed()).max(after));
        (self.unverified, self.entries) = (HashMap::default(), 0);
        if covered.is_none() && !properties.is_empty() && look_back > 0 {
            self.unverified.extend(properties.iter().cloned());
            after = (0..look_back).fold(after, |position, _| topic.log.preceding(position).min(position));
        }
        self.step = Step::Reading(LogReader::new(after.next_entry(), TokenOwner::Deduplication, topic.tokens));
        self.sequences = Sequences::restore(properties, ctx.now.monotonic_ms);
        self.continue_replay(topic, ctx);
    }

    fn continue_replay(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let limit = ReadLimit { max_entries: READ_ENTRIES, max_bytes: ctx.env.config.dispatcher_max_read_bytes };
        while let Step::Reading(log_reader) = &mut self.step {
            match log_reader.next(limit, topic.log, ctx.effects) {
                ReadProgress::Entries(entries) => self.replay_entries(&entries, ctx),
                ReadProgress::Pending => return,
                ReadProgress::End => {
                    (self.step, self.unverified) = (Step::On, HashMap::default());
                    self.admit_waiting_producers(topic);
                }
            }
        }
    }

    /// Handles the result of a read for the replay.
    pub(super) fn on_read(
        &mut self,
        reader: u64,
        at: Position,
        result: Result<Vec<Entry>, ReadError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Step::Reading(log_reader) = &mut self.step else { return };
        match log_reader.on_read(reader, at, result, topic.log) {
            // If lost entries were skipped, a resend of their messages is stored again, as it should be.
            Some(Ok(entries)) => {
                self.replay_entries(&entries, ctx);
                self.continue_replay(topic, ctx);
            }
            Some(Err(error)) => match self.cursor.id(topic.log) {
                Some(cursor) if !self.unverified.is_empty() && at <= self.end => {
                    tracing::warn!(topic = %topic.name, error = %ErrorChain(&error), "cannot verify the deduplication snapshot, using it as it is");
                    self.replay(cursor, 0, topic, ctx);
                }
                Some(_) | None => self.fail(&ErrorChain(&error).to_string(), topic, ctx),
            },
            // The result belongs to an abandoned replay.
            None => {}
        }
    }

    fn fail(&mut self, why: &str, topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) {
        tracing::warn!(topic = %topic.name, error = why, "cannot recover the deduplication state, trying again");
        let message = format!("cannot recover the deduplication state of topic {}: {why}", topic.name);
        let error = BrokerError::new(BrokerErrorKind::ServiceNotReady, message);
        self.backoff.failed(ctx.now.monotonic_ms);
        self.waiting.drain(..).for_each(|joining| joining.refuse(error.clone()));
        self.step = Step::Failed(error);
    }

    pub(super) fn take_snapshot(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let (Step::On, Some(cursor)) = (&self.step, self.cursor.id(topic.log))
            && !self.cursor.is_busy()
        {
            let sequences = self.snapshot(ctx);
            self.cursor.write(cursor, sequences, topic, ctx);
        }
    }

    /// Writes a final snapshot when the topic closes and all publishes have an outcome. The next owner replays at most
    /// one entry: the one that the close was waiting for.
    pub(super) fn take_last_snapshot(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let (Step::On, Some(cursor), Some(log)) = (&self.step, self.cursor.id(topic.log), topic.log.managed_mut())
            && (self.entries > 0 || self.cursor.is_busy())
        {
            self.cursor.forget();
            log.set_cursor_properties(ctx.now, cursor, self.snapshot(ctx), None, ctx.effects);
            // Nothing is trimmed before the close has written both the properties and the position.
            let ack = Ack::Cumulative { position: self.end, remaining: Vec::new() };
            log.ack(ctx.now, cursor, &ack, None, ctx.effects);
        }
    }

    /// Forgets inactive producers and takes a snapshot when these are due.
    pub(super) fn maintain(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let (now_ms, config) = (ctx.now.monotonic_ms, &ctx.env.config.deduplication);
        let is_check_due = config
            .snapshot_check_interval
            .is_some_and(|every| self.snapshot_window.ended(now_ms, millis(every)).is_some());
        let age_ms = now_ms.saturating_sub(self.snapshot_taken_ms);
        let is_old = topic.policies.deduplication_snapshot_interval.is_some_and(|interval| age_ms >= millis(interval));
        let timeout_ms = millis(config.forget_producers_after);
        // Pulsar checks at the same interval.
        let has_forgotten = self.forgetting_window.ended(now_ms, timeout_ms / 3).is_some()
            && self.sequences.forget_unused(now_ms, timeout_ms, |name| topic.publishing.by_name.contains_key(name));
        // A burst can end while the cursor is being written, and then no further entry starts the next snapshot.
        let is_behind = self.entries >= config.snapshot_entries;
        if is_check_due && is_old && self.entries > 0 || has_forgotten || is_behind {
            self.take_snapshot(topic, ctx);
        }
        // Admit the producers whose in-flight messages failed; no other event wakes them.
        self.admit_waiting_producers(topic);
    }

    fn admit_waiting_producers(&mut self, topic: &mut FollowedTopic<'_>) {
        topic.ask(Request::Admit(std::mem::take(&mut self.waiting)));
    }

    /// Takes a snapshot of the sequence ids for writing to the cursor.
    fn snapshot(&mut self, ctx: &ShardContext<'_>) -> Vec<(String, i64)> {
        (self.snapshot, self.snapshot_taken_ms, self.entries) = (self.end, ctx.now.monotonic_ms, 0);
        snapshot::seal(self.sequences.snapshot(ctx.env.config.deduplication.max_producers), self.end)
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}
