//! What a subscription knows about the earlier deliveries of its unacknowledged entries: whether a client may have had
//! them, how often they have come back, and when they are due again. The listeners decide what a failure is, and what
//! follows from a count.
//!
//! An entry is *locked* while a consumer holds it, which `consumers` tracks. It gets an [`Attempt`] only when such a lock
//! ends without an acknowledgement, so one that succeeds at once takes neither memory here nor a write.
//!
//! The attempts of a work queue and the [failed records](FailedRecords) of a share group are stored with the cursor. Other
//! attempts end with the last consumer, as in Pulsar.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use managed_ledger::Position;
use small_collections::StaticDefault;

use super::{Mode, ReadKind, Subscription};
use crate::work_queue::{FailedRecords, Return, Returns};

/// No new entry is dispatched while this many are postponed. They take about 8 MB.
const MAX_POSTPONED: usize = 1 << 16;

/// The most attempts that are read from a cursor, whatever its runs claim.
const MAX_RESTORED: usize = 1 << 20;

/// The attempts of one subscription.
///
/// Invariant: `postponed` has exactly the entries whose attempt has a due time.
#[derive(Default)]
pub(crate) struct Attempts {
    entries: BTreeMap<Position, Attempt>,
    postponed: BTreeSet<(u64, Position)>,
    /// The records of each entry ascend. Only their share group is told these counts.
    records: BTreeMap<Position, Vec<FailedRecords>>,
    /// Whether a count in `entries` has changed since it was stored, and the same for `records`.
    has_new_counts: bool,
    has_new_records: bool,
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

/// Consecutive entries of one ledger with the same attempt. Attempts are stored in this form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AttemptRun {
    pub first: Position,
    pub entries: u32,
    /// If set, the run has only the failures of these records in each entry.
    pub records: Option<Range<u32>>,
    pub attempt: Attempt,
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
        self.entries.get(&position).copied()
    }

    /// Returns the last entry that a client may have had.
    pub(crate) fn last(&self) -> Option<Position> {
        self.entries.keys().next_back().copied()
    }

    pub(crate) fn postponed(&self) -> usize {
        self.postponed.len()
    }

    pub(crate) fn is_postponed(&self, position: Position) -> bool {
        self.of(position).is_some_and(|attempt| attempt.due_ms.is_some())
    }

    /// Returns the postponed entries in the order of the log.
    pub(crate) fn postponed_positions(&self) -> impl Iterator<Item = Position> {
        let postponed = self.entries.iter().filter(|(_, attempt)| attempt.due_ms.is_some());
        postponed.map(|(position, _)| *position).take(self.postponed.len())
    }

    pub(super) fn has_too_many_postponed(&self) -> bool {
        self.postponed.len() >= MAX_POSTPONED
    }

    /// Returns the Unix time at which the next postponed entry is due.
    pub(crate) fn next_due_ms(&self) -> Option<u64> {
        self.postponed.first().map(|(due_ms, _)| *due_ms)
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
        self.set(position, Attempt { returns: before.returns.after(how), due_ms, ..before });
        self.has_new_counts = true;
    }

    pub(super) fn doubt(&mut self, position: Position) {
        self.entries.entry(position).or_default().is_in_doubt = true;
    }

    pub(super) fn forget(&mut self, position: Position) {
        if let Some(attempt) = self.entries.remove(&position) {
            self.has_new_counts |= attempt.returns.all > 0;
            if let Some(due_ms) = attempt.due_ms {
                self.postponed.remove(&(due_ms, position));
            }
        }
        self.has_new_records |= self.records.remove(&position).is_some();
    }

    /// Forgets the attempts up to and including `last`, except for the entries that `keeps` selects.
    pub(super) fn forget_through(&mut self, last: Position, keeps: impl Fn(Position) -> bool) {
        let entries = self.entries.range(..=last).map(|(position, _)| *position);
        let all = entries.chain(self.records.range(..=last).map(|(position, _)| *position));
        for position in Vec::from_iter(all.filter(|position| !keeps(*position))) {
            self.forget(position);
        }
    }

    /// Forgets what Pulsar's consumers would see.
    pub(super) fn keep_only_records(&mut self) {
        self.entries.clear();
        self.postponed.clear();
    }

    /// Returns whether the stored attempts are out of date. The caller must then store them.
    pub(crate) fn take_changes(&mut self, is_queue: bool) -> bool {
        let has_new_counts = std::mem::take(&mut self.has_new_counts);
        std::mem::take(&mut self.has_new_records) || has_new_counts && is_queue
    }

    /// Returns the `most` highest numbers of failures, which is all that release 0.7.0 can read.
    pub(crate) fn highest_failures(&self, most: usize) -> Vec<(Position, u32)> {
        let all = self.entries.iter().map(|(position, attempt)| (*position, attempt.returns.failures));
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
    ) -> (Vec<AttemptRun>, Option<Position>) {
        let mut runs = Vec::new();
        for (position, attempt) in self.entries.iter().filter(|(_, attempt)| is_wanted(attempt)) {
            // Entries that have failed one after the other then share a run, and none is due early.
            let due_ms = attempt.due_ms.map(|due_ms| due_ms.next_multiple_of(1000));
            extend_runs(&mut runs, *position, None, Attempt { due_ms, ..*attempt });
        }
        for (position, all) in &self.records {
            for FailedRecords { indexes, failures } in all {
                let attempt = Attempt { returns: Returns::failed(*failures), ..Attempt::default() };
                extend_runs(&mut runs, *position, Some(indexes.clone()), attempt);
            }
        }
        runs.sort_by_key(|run| Reverse((run.attempt.returns.failures, run.attempt.due_ms)));
        let omitted = runs.split_off(most.min(runs.len()));
        // The chunks of a message are due at the same time. If only some of them waited, the others would reach a
        // consumer out of order, which discards them.
        let split = BTreeSet::from_iter(omitted.iter().filter_map(|run| run.attempt.due_ms));
        for run in &mut runs {
            run.attempt.due_ms.take_if(|due_ms| split.contains(due_ms));
        }
        let last =
            omitted.iter().filter(|run| run.records.is_none()).filter_map(|run| run.positions().next_back()).max();
        (runs, last)
    }

    /// Adds what the previous owner has stored about the entries that `is_open` selects.
    pub(crate) fn restore(&mut self, runs: &[AttemptRun], is_open: impl Fn(Position) -> bool) {
        let all = runs.iter().flat_map(|run| run.positions().map(move |position| (position, run)));
        for (position, run) in all.take(MAX_RESTORED).filter(|(position, _)| is_open(*position)) {
            match run.records.clone() {
                Some(indexes) => {
                    let failures = run.attempt.returns.failures;
                    self.records.entry(position).or_default().push(FailedRecords { indexes, failures });
                }
                None => self.set(position, run.attempt),
            }
        }
        self.records.values_mut().for_each(|all| all.sort_by_key(|failed| failed.indexes.start));
    }

    fn set(&mut self, position: Position, attempt: Attempt) {
        if let Some(due_ms) = self.entries.insert(position, attempt).and_then(|before| before.due_ms) {
            self.postponed.remove(&(due_ms, position));
        }
        self.postponed.extend(attempt.due_ms.map(|due_ms| (due_ms, position)));
    }

    /// Ends the postponement of the entries that are due, and returns them.
    fn take_due(&mut self, now_ms: u64) -> Vec<Position> {
        let due = self.postponed.extract_if(..=(now_ms, Position::LATEST), |_| true);
        let due = Vec::from_iter(due.map(|(_, position)| position));
        for position in &due {
            self.entries.entry(*position).and_modify(|attempt| attempt.due_ms = None);
        }
        due
    }
}

impl AttemptRun {
    fn positions(&self) -> impl DoubleEndedIterator<Item = Position> + use<> {
        let first = self.first;
        (0..i64::from(self.entries)).map(move |n| Position::new(first.ledger.0, first.entry.0.saturating_add(n)))
    }
}

fn extend_runs(runs: &mut Vec<AttemptRun>, position: Position, records: Option<Range<u32>>, attempt: Attempt) {
    let is_adjacent = |run: &AttemptRun| run.positions().next_back().map(|last| last.next_entry()) == Some(position);
    match runs.last_mut() {
        Some(run) if is_adjacent(run) && run.records == records && run.attempt == attempt => run.entries += 1,
        _ => runs.push(AttemptRun { first: position, entries: 1, records, attempt }),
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

    /// Queues the postponed entries that are due at the Unix time `now_ms`.
    pub(crate) fn release_postponed(&mut self, now_ms: u64) {
        let Some(attempts) = self.attempts.if_used() else { return };
        let due = attempts.take_due(now_ms);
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

    fn restored(runs: &[AttemptRun]) -> Attempts {
        let mut attempts = Attempts::default();
        attempts.restore(runs, |_| true);
        attempts
    }

    #[test]
    fn a_backlog_that_has_failed_as_a_whole_takes_one_run_for_each_second() {
        let mut attempts = Attempts::default();
        (0..30_000).for_each(|entry| attempts.count(at(entry), failure(4000), 1 + entry as u64 / 10));
        let (runs, omitted) = attempts.to_runs(3, |_| true);
        assert_eq!((runs.len(), omitted), (3, None));
        let mut next = restored(&runs);
        assert_eq!([4999, 5000, 7000].map(|now_ms| next.take_due(now_ms).len()), [0, 10_000, 20_000]);
    }

    #[test]
    fn entries_that_are_due_together_wait_together_or_not_at_all() {
        let mut attempts = Attempts::default();
        for (entry, delay_ms) in [(0, 9000), (2, 5000), (4, 5000)] {
            attempts.count(at(entry), failure(delay_ms), 0);
        }
        let (runs, omitted) = attempts.to_runs(2, |_| true);
        let kept = Vec::from_iter(runs.iter().map(|run| (run.first, run.attempt.due_ms)));
        assert_eq!((kept, omitted), (vec![(at(0), Some(9000)), (at(2), None)], Some(at(4))));
    }

    proptest! {
        #[test]
        fn the_next_owner_has_the_same_attempts(steps in prop::collection::vec((0u8..6, 0i64..12, 0u32..3), 0..60)) {
            let mut attempts = Attempts::default();
            for (step, entry, number) in steps {
                match step {
                    0 | 1 => attempts.count(at(entry), Return { is_failure: step == 0, delay_ms: 1000 * number }, 0),
                    2 => attempts.doubt(at(entry)),
                    3 => attempts.forget(at(entry)),
                    4 => drop(attempts.take_due(1000 * u64::from(number))),
                    _ => {
                        let records = (number..3).map(|index| FailedRecords { indexes: index..index + 1, failures: index });
                        attempts.records.insert(at(entry), records.collect());
                    }
                }
            }
            let next = restored(&attempts.to_runs(usize::MAX, |_| true).0);
            prop_assert_eq!(
                (next.entries, next.postponed, next.records),
                (attempts.entries, attempts.postponed, attempts.records)
            );
        }
    }
}
