//! What a subscription knows about the earlier deliveries of its unacknowledged entries: whether a client may have had
//! them, how often they have come back, and when they are due again. The listeners decide what a failure is, and what
//! follows from a count.
//!
//! An entry is *locked* while a consumer holds it, which `consumers` tracks. It gets an [`Attempt`] only when such a lock
//! ends without an acknowledgement, so one that succeeds at once takes neither memory here nor a write.
//!
//! The attempts of a work queue and the [failed records](FailedRecords) of a share group are stored with the cursor. Other
//! attempts end with the last consumer, as in Pulsar.

mod table;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use managed_ledger::Position;
use small_collections::StaticDefault;
use tenant_budget::{Account, CoarseCharge};

use self::table::Table;
use super::{Mode, ReadKind, Subscription};
use crate::work_queue::{FailedRecords, Return, Returns};

/// No new entry is dispatched while this many are postponed, however much memory their tenant has.
const MAX_POSTPONED: usize = 2_000_000;

/// The most attempts that are read from a cursor, whatever its runs claim.
const MAX_RESTORED: usize = 2 * MAX_POSTPONED;

/// What an entry takes in the replay queue. It is charged in advance, because all entries may become due at once.
const REPLAY_BYTES: usize = 40;

/// A work queue may have attempts of this size whatever its tenant has left. More are charged in steps of this size.
const CHARGE_STEP_BYTES: usize = 64 << 10;

/// To be stored, all attempts are visited. So for each this many, their changes wait for one more tick.
const ATTEMPTS_PER_TICK: usize = 1 << 16;

/// The attempts of one subscription.
#[derive(Default)]
pub(crate) struct Attempts {
    entries: Table,
    /// The records of each entry ascend. Only their share group is told these counts.
    records: BTreeMap<Position, Vec<FailedRecords>>,
    /// Whether a count in `entries` has changed since it was stored, and the same for `records`.
    has_new_counts: bool,
    has_new_records: bool,
    ticks_since_stored: usize,
    /// What a work queue's tenant is charged for `entries`, unless they are few.
    memory: Option<CoarseCharge>,
}

/// The past deliveries of one entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub returns: Returns,
    /// A client may have had the entry more often than it has come back.
    pub is_in_doubt: bool,
    /// The entry is *postponed* until this Unix time.
    pub due_ms: Option<u64>,
}

/// Consecutive entries of one ledger, of which the unacknowledged ones have the same attempt. Attempts are stored in this
/// form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AttemptRun {
    pub first: Position,
    pub entries: u32,
    /// If set, the run has only the failures of these records in each entry.
    pub records: Option<Range<u32>>,
    pub attempt: Attempt,
}

/// Collects runs in the order of the log, and keeps the `most` with the most failures.
struct Selection {
    most: usize,
    kept: Vec<AttemptRun>,
    /// The run that may still grow.
    open: Option<AttemptRun>,
    /// The last entry of the omitted runs of whole entries.
    last_omitted: Option<Position>,
    omitted_due_ms: BTreeSet<u64>,
}

impl StaticDefault for Attempts {
    fn static_default() -> &'static Self {
        static UNUSED: LazyLock<Attempts> = LazyLock::new(Attempts::default);
        &UNUSED
    }
}

impl Attempts {
    #[inline]
    pub(super) fn of(&self, position: Position) -> Option<Attempt> {
        self.entries.get(position)
    }

    /// Returns the last entry that a client may have had.
    pub(crate) fn last(&self) -> Option<Position> {
        self.entries.last()
    }

    pub(crate) fn postponed(&self) -> usize {
        self.entries.postponed()
    }

    pub(crate) fn is_postponed(&self, position: Position) -> bool {
        self.of(position).is_some_and(|attempt| attempt.due_ms.is_some())
    }

    /// Returns the first position from `from` on that is neither acknowledged nor postponed.
    pub(crate) fn next_ready(&self, from: Position, next_unacked: impl Fn(Position) -> Position) -> Position {
        let mut next = next_unacked(from);
        while self.is_postponed(next) {
            next = next_unacked(self.entries.after_postponed(next));
        }
        next
    }

    /// Returns the `n`th entry, counted from 1, that is neither acknowledged nor postponed.
    pub(crate) fn nth_ready(&self, n: u64, nth_unacked: impl Fn(u64) -> Option<Position>) -> Option<Position> {
        let is_far_enough = |skipped: u64| {
            let position = nth_unacked(n.saturating_add(skipped));
            position.is_none_or(|position| self.entries.postponed_through(position) as u64 <= skipped)
        };
        // This is a binary search for the number of postponed entries before it.
        let mut skipped = 0..self.postponed() as u64;
        while !skipped.is_empty() {
            let middle = skipped.start.midpoint(skipped.end);
            skipped = if is_far_enough(middle) { skipped.start..middle } else { middle + 1..skipped.end };
        }
        nth_unacked(n.saturating_add(skipped.start))
    }

    pub(super) fn has_too_many_postponed(&self) -> bool {
        let lacks_memory = self.memory.as_ref().is_some_and(|memory| !memory.may_grow());
        self.postponed() >= MAX_POSTPONED || self.postponed() > 0 && lacks_memory
    }

    /// Whether each tick needs a dispatch, which updates the charge, and sets the timer when a postponed entry is near.
    pub(crate) fn need_dispatch(&self) -> bool {
        self.postponed() > 0 || self.memory.is_some()
    }

    /// Returns the Unix time at which the next postponed entry is due.
    pub(crate) fn next_due_ms(&self) -> Option<u64> {
        self.entries.next_due_ms()
    }

    pub(crate) fn failed_records(&self) -> &BTreeMap<Position, Vec<FailedRecords>> {
        &self.records
    }

    /// Whether a subscription that is no work queue has anything to store.
    pub(crate) fn concern_records(&self) -> bool {
        self.has_new_records || !self.records.is_empty()
    }

    /// Counts a return at the Unix time `now_ms`.
    pub(super) fn count(&mut self, position: Position, how: Return, now_ms: u64) {
        let before = self.of(position).unwrap_or_default();
        let due_ms = (how.delay_ms > 0).then(|| now_ms + u64::from(how.delay_ms));
        self.entries.insert(position, Attempt { returns: before.returns.after(how), due_ms, ..before });
        self.has_new_counts = true;
    }

    pub(super) fn doubt(&mut self, position: Position) {
        self.entries.insert(position, Attempt { is_in_doubt: true, ..self.of(position).unwrap_or_default() });
    }

    pub(super) fn forget(&mut self, position: Position) {
        self.has_new_counts |= self.entries.remove(position).is_some_and(|attempt| attempt.returns.all > 0);
        self.has_new_records |= self.records.remove(&position).is_some();
    }

    /// Forgets the attempts up to and including `last`, except for the entries that `keeps` selects.
    pub(super) fn forget_through(&mut self, last: Position, keeps: impl Fn(Position) -> bool) {
        let entries = self.entries.iter().map(|(position, _)| position).take_while(|position| *position <= last);
        let all = entries.chain(self.records.range(..=last).map(|(position, _)| *position));
        for position in Vec::from_iter(all.filter(|position| !keeps(*position))) {
            self.forget(position);
        }
    }

    /// Forgets what Pulsar's consumers would see.
    pub(super) fn keep_only_records(&mut self) {
        self.entries = Table::default();
    }

    /// To be called at each tick. Returns whether the caller must store the attempts, because they have changed.
    pub(crate) fn take_changes(&mut self, is_queue: bool) -> bool {
        if is_queue && self.ticks_since_stored < self.entries.len() / ATTEMPTS_PER_TICK {
            self.ticks_since_stored += 1;
            return false;
        }
        self.ticks_since_stored = 0;
        let has_new_counts = std::mem::take(&mut self.has_new_counts);
        std::mem::take(&mut self.has_new_records) || has_new_counts && is_queue
    }

    /// Returns the `most` highest numbers of failures, which is all that release 0.7.0 can read.
    pub(crate) fn highest_failures(&self, most: usize) -> Vec<(Position, u32)> {
        let all = self.entries.iter().map(|(position, attempt)| (position, attempt.returns.failures));
        let mut all = Vec::from_iter(all.filter(|(_, failures)| *failures > 0));
        all.sort_by_key(|(_, failures)| Reverse(*failures));
        all.truncate(most);
        all
    }

    /// Returns the `most` runs with the most failures, and the last entry whose attempt is not among them. Of the attempts
    /// of whole entries, only those that `is_wanted` selects are considered.
    pub(crate) fn to_runs(
        &self,
        most: usize,
        is_wanted: impl Fn(&Attempt) -> bool,
        next_unacked: impl Fn(Position) -> Position,
    ) -> (Vec<AttemptRun>, Option<Position>) {
        let mut selection =
            Selection { most, kept: Vec::new(), open: None, last_omitted: None, omitted_due_ms: BTreeSet::new() };
        for (first, attempt) in self.entries.iter().filter(|(_, attempt)| is_wanted(attempt)) {
            // Entries that have failed one after the other then share a run, and none is due early.
            let attempt = Attempt { due_ms: attempt.due_ms.map(|due_ms| due_ms.next_multiple_of(1000)), ..attempt };
            selection.add(AttemptRun { first, entries: 1, records: None, attempt }, &next_unacked);
        }
        for (&first, all) in &self.records {
            for FailedRecords { indexes, failures } in all {
                let attempt = Attempt { returns: Returns::failed(*failures), ..Attempt::default() };
                selection.add(AttemptRun { first, entries: 1, records: Some(indexes.clone()), attempt }, &next_unacked);
            }
        }
        selection.finish()
    }

    /// Adds what the previous owner has stored about the unacknowledged entries.
    pub(crate) fn restore(&mut self, runs: &[AttemptRun], next_unacked: impl Fn(Position) -> Position) {
        let all = runs.iter().flat_map(|run| run.unacked(&next_unacked).map(move |position| (position, run)));
        for (position, run) in all.take(MAX_RESTORED) {
            match run.records.clone() {
                Some(indexes) => {
                    let failures = run.attempt.returns.failures;
                    self.records.entry(position).or_default().push(FailedRecords { indexes, failures });
                }
                None => self.entries.insert(position, run.attempt),
            }
        }
        self.records.values_mut().for_each(|all| all.sort_by_key(|failed| failed.indexes.start));
    }
}

impl AttemptRun {
    /// Returns the position after the last entry.
    fn end(&self) -> Position {
        Position::new(self.first.ledger.0, self.first.entry.0.saturating_add(self.entries.into()))
    }

    fn unacked(&self, next_unacked: impl Fn(Position) -> Position) -> impl Iterator<Item = Position> {
        let mut rest = self.first..self.end();
        std::iter::from_fn(move || {
            let position = Some(next_unacked(rest.start)).filter(|position| rest.contains(position))?;
            rest.start = position.next_entry();
            Some(position)
        })
    }

    /// Returns the length that this run would have with the entry of `next`, if that belongs to it.
    fn length_with(&self, next: &AttemptRun, next_unacked: impl Fn(Position) -> Position) -> Option<u32> {
        let is_alike =
            (self.first.ledger, &self.records, self.attempt) == (next.first.ledger, &next.records, next.attempt);
        let follows = is_alike && (self.end() == next.first || next_unacked(self.end()) == next.first);
        follows.then(|| next.end().entry.0 - self.first.entry.0)?.try_into().ok()
    }
}

impl Selection {
    /// Adds a run of one entry.
    fn add(&mut self, next: AttemptRun, next_unacked: impl Fn(Position) -> Position) {
        if let Some(open) = &mut self.open
            && let Some(entries) = open.length_with(&next, next_unacked)
        {
            open.entries = entries;
            return;
        }
        self.kept.extend(self.open.replace(next));
        if self.kept.len() / 2 > self.most {
            self.omit_surplus();
        }
    }

    fn omit_surplus(&mut self) {
        self.kept.sort_by_key(|run| Reverse((run.attempt.returns.failures, run.attempt.due_ms)));
        for run in self.kept.split_off(self.most.min(self.kept.len())) {
            self.omitted_due_ms.extend(run.attempt.due_ms);
            let last = Position::new(run.first.ledger.0, run.end().entry.0 - 1);
            self.last_omitted = self.last_omitted.max(run.records.is_none().then_some(last));
        }
    }

    fn finish(mut self) -> (Vec<AttemptRun>, Option<Position>) {
        self.kept.extend(self.open.take());
        self.omit_surplus();
        // The chunks of a message are due at the same time. If only some of them waited, the others would reach a
        // consumer out of order, which discards them.
        for run in &mut self.kept {
            run.attempt.due_ms.take_if(|due_ms| self.omitted_due_ms.contains(due_ms));
        }
        (self.kept, self.last_omitted)
    }
}

impl Subscription {
    /// Takes entries from a consumer of a Shared or Key_Shared subscription, or all that it holds, and counts their return.
    pub(super) fn take_back(&mut self, key: u64, positions: Option<&[Position]>, how: Return, now_ms: u64) {
        let whole = self.chunks.as_ref().zip(positions).map(|(chunks, positions)| chunks.with_siblings(positions));
        // Positions that the consumer does not hold are acknowledged or belong to another consumer.
        for (position, pending) in self.consumers.take_from(key, whole.as_deref().or(positions)) {
            self.attempts.count(position, how, now_ms);
            if how.delay_ms == 0 {
                self.queue_for_replay(position, pending);
            }
        }
        self.unblock(key);
    }

    /// Notes that the client of a work queue's consumer may have had the entries that it holds.
    pub(super) fn doubt_entries_of(&mut self, key: u64) {
        let (Some(_), Some(consumer)) = (&self.queue, self.consumers.get(key)) else { return };
        if !consumer.worker.is_some_and(|worker| worker.is_sweeper) {
            for position in consumer.sent.iter().filter(|position| self.consumers.holder(**position) == Some(key)) {
                self.attempts.doubt(*position);
            }
        }
    }

    /// Does the same for all consumers.
    pub(crate) fn doubt_held_entries(&mut self) {
        if self.queue.is_some() {
            self.consumers.keys().to_vec().into_iter().for_each(|key| self.doubt_entries_of(key));
        }
    }

    /// Replaces the failed records of an entry, if the consumer holds it.
    pub(crate) fn set_failed_records(&mut self, key: u64, position: Position, records: Vec<FailedRecords>) {
        if self.consumers.holder(position) == Some(key) {
            self.attempts.records.insert(position, records);
            self.attempts.has_new_records = true;
        }
    }

    #[inline]
    pub(super) fn forget_attempt(&mut self, position: Position) {
        if let Some(attempts) = self.attempts.if_used() {
            attempts.forget(position);
        }
    }

    /// Begins all counts again, because the cursor has been reset.
    pub(crate) fn reset_attempts(&mut self) {
        if let (Some(queue), Some(last)) = (&mut self.queue, self.attempts.last()) {
            queue.handover.delivered_through = queue.handover.delivered_through.max(last);
        }
        self.attempts.clear();
    }

    /// Whether an entry must wait for [`Self::release_postponed`]. Subscriptions of other types keep their order.
    pub(super) fn is_postponed(&self, position: Position) -> bool {
        matches!(self.mode, Some(Mode::Shared)) && self.attempts.is_postponed(position)
    }

    /// Returns where to read new entries from `from` on, and moves the reader past the postponed ones before that. They
    /// are queued when they are due, so reading them would only make a new consumer wait.
    pub(crate) fn next_to_read(&mut self, from: Position, next_unacked: impl Fn(Position) -> Position) -> Position {
        let next = next_unacked(from);
        if !self.is_postponed(next) {
            return next;
        }
        self.read_position = self.attempts.next_ready(next, next_unacked);
        self.read_position
    }

    /// Charges the attempts of a work queue to its tenant. Others are bounded by the limit on unacknowledged messages.
    pub(crate) fn charge_attempts(&mut self, account: impl FnOnce() -> Account) {
        let (Some(_), Some(attempts)) = (&self.queue, self.attempts.if_used()) else { return };
        let bytes = attempts.entries.bytes() + REPLAY_BYTES * attempts.entries.len();
        if bytes < CHARGE_STEP_BYTES {
            attempts.memory = None;
        } else {
            attempts.memory.get_or_insert_with(|| CoarseCharge::new(&account(), CHARGE_STEP_BYTES)).update(bytes);
        }
    }

    /// Queues the postponed entries that are due at the Unix time `now_ms`.
    pub(crate) fn release_postponed(&mut self, now_ms: u64) {
        let Some(attempts) = self.attempts.if_used() else { return };
        let due = attempts.entries.take_due(now_ms);
        // Without consumers, the next one starts at the first unacknowledged entry.
        if !matches!(self.mode, Some(Mode::Shared)) || self.consumers.is_empty() {
            return;
        }
        let passed = due.iter().filter(|position| **position < self.read_position).count();
        if (1..due.len()).contains(&passed) {
            // A read in flight could send the last chunks of a message whose first ones the reader has skipped.
            self.reading.take_if(|(_, kind)| *kind == ReadKind::Next);
        }
        for position in due.into_iter().filter(|position| self.consumers.holder(*position).is_none()) {
            self.replay.insert(position, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(entry: i64) -> Position {
        Position::new(1, entry)
    }

    fn failure(delay_ms: u32) -> Return {
        Return { is_failure: true, delay_ms }
    }

    /// Stands for a cursor that has acknowledged nothing.
    fn all_open(from: Position) -> Position {
        from
    }

    /// Stands for a cursor that has acknowledged the odd entries.
    fn even_open(from: Position) -> Position {
        at(from.entry.0 + from.entry.0 % 2)
    }

    fn restored(runs: &[AttemptRun], next_unacked: impl Fn(Position) -> Position) -> Attempts {
        let mut attempts = Attempts::default();
        attempts.restore(runs, next_unacked);
        attempts
    }

    #[test]
    fn a_backlog_takes_one_run_for_each_second_whatever_has_succeeded_in_between() {
        let mut attempts = Attempts::default();
        (0..6000).step_by(2).for_each(|entry| attempts.count(at(entry), failure(4000), 1 + entry as u64 / 2));
        let (runs, omitted) = attempts.to_runs(3, |_| true, even_open);
        assert_eq!((runs.len(), omitted), (3, None));
        let mut next = restored(&runs, even_open);
        assert_eq!([4999, 5000, 7000].map(|now_ms| next.entries.take_due(now_ms).len()), [0, 1000, 2000]);

        // An entry that waits for its first delivery must not get the count of its neighbours.
        let (runs, omitted) = attempts.to_runs(3, |_| true, all_open);
        let kept = Vec::from_iter(runs.iter().map(|run| (run.first, run.entries)));
        assert_eq!((kept, omitted), (vec![(at(4000), 1), (at(4002), 1), (at(4004), 1)], Some(at(5998))));
    }

    #[test]
    fn entries_that_are_due_together_wait_together_or_not_at_all() {
        let mut attempts = Attempts::default();
        for (entry, delay_ms) in [(0, 9000), (2, 5000), (4, 5000)] {
            attempts.count(at(entry), failure(delay_ms), 0);
        }
        let (runs, omitted) = attempts.to_runs(2, |_| true, all_open);
        let kept = Vec::from_iter(runs.iter().map(|run| (run.first, run.attempt.due_ms)));
        assert_eq!((kept, omitted), (vec![(at(0), Some(9000)), (at(2), None)], Some(at(4))));
    }

    #[test]
    fn ready_entries_are_counted_without_the_postponed_ones() {
        let mut attempts = Attempts::default();
        [0, 2, 6, 14].into_iter().for_each(|entry| attempts.count(at(entry), failure(1), 0));
        attempts.count(at(8), failure(0), 0);
        let nth_even = |n: u64| (n <= 8).then(|| at(2 * (n as i64 - 1)));
        let ready = [1, 2, 3, 4, 5].map(|n| attempts.nth_ready(n, nth_even).map(|position| position.entry.0));
        assert_eq!(ready, [Some(4), Some(8), Some(10), Some(12), None]);
    }

    proptest! {
        #[test]
        fn the_next_owner_has_the_same_attempts(steps in prop::collection::vec((0u8..6, 0i64..12, 0u32..3), 0..60)) {
            let mut attempts = Attempts::default();
            let mut acked = BTreeSet::new();
            for (step, entry, number) in steps {
                match step {
                    _ if acked.contains(&entry) => {}
                    0 | 1 => attempts.count(at(entry), Return { is_failure: step == 0, delay_ms: 1000 * number }, 0),
                    2 => attempts.doubt(at(entry)),
                    3 => {
                        attempts.forget(at(entry));
                        acked.insert(entry);
                    }
                    4 => drop(attempts.entries.take_due(1000 * u64::from(number))),
                    _ => {
                        let records = (number..3).map(|index| FailedRecords { indexes: index..index + 1, failures: index });
                        attempts.records.insert(at(entry), records.collect());
                    }
                }
            }
            let next_unacked = |from: Position| at((from.entry.0..99).find(|entry| !acked.contains(entry)).unwrap());
            let next = restored(&attempts.to_runs(usize::MAX, |_| true, next_unacked).0, next_unacked);
            prop_assert_eq!(
                (Vec::from_iter(next.entries.iter()), &next.records),
                (Vec::from_iter(attempts.entries.iter()), &attempts.records)
            );
        }
    }
}
