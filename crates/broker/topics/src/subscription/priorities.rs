//! The order of a work queue with priorities. The subscription reads to the end of its backlog, keeps only the
//! positions, and reads an entry again when it has the highest priority.
//!
//! When memory runs short, a run also spans entries of other priorities. They are read in vain, and stay in their own runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use managed_ledger::Position;

/// The subscription reads no further ahead while it has this many runs, which take about 4 MB.
const MAX_RUNS: usize = 1 << 16;

/// Up to this many runs are exact. The gap that a run may span then doubles with every [`RUNS_PER_DOUBLING`] more.
const EXACT_RUNS: usize = MAX_RUNS / 2;
const RUNS_PER_DOUBLING: usize = 1024;

/// The entries that wait, as runs of consecutive entries with one priority.
#[derive(Default)]
pub(super) struct Priorities {
    /// Maps the priority and the first position of each run to its length.
    runs: BTreeMap<(Reverse<u8>, Position), i64>,
    /// Whether a run may contain entries of other priorities.
    has_gaps: bool,
}

impl Priorities {
    pub(super) fn is_full(&self) -> bool {
        self.runs.len() >= MAX_RUNS
    }

    /// Returns the priority that [`Self::take`] serves next, if some of the entries that it takes may have another.
    pub(super) fn priority_to_check(&self) -> Option<u8> {
        self.runs.keys().next().filter(|_| self.has_gaps).map(|(Reverse(priority), _)| *priority)
    }

    pub(super) fn insert(&mut self, priority: u8, position: Position) {
        self.insert_across(0, priority, position);
    }

    /// Like [`Self::insert`], but a run may come to contain entries that were not inserted with its priority.
    pub(super) fn insert_roughly(&mut self, priority: u8, position: Position) {
        let doublings = (self.runs.len().saturating_sub(EXACT_RUNS) / RUNS_PER_DOUBLING).min(32);
        self.has_gaps = doublings > 0 || self.has_gaps && !self.runs.is_empty();
        self.insert_across((1 << doublings) - 1, priority, position);
    }

    fn insert_across(&mut self, gap: i64, priority: u8, position: Position) {
        let key = (Reverse(priority), position);
        if let Some(((level, first), length)) = self.runs.range_mut(..=key).next_back()
            && (*level, first.ledger) == (key.0, position.ledger)
            && position.entry.0 <= first.entry.0 + *length + gap
        {
            *length = (*length).max(position.entry.0 - first.entry.0 + 1);
        } else {
            self.runs.insert(key, 1);
        }
    }

    /// Removes up to `most` consecutive entries: the oldest of the highest priority.
    pub(super) fn take(&mut self, most: usize) -> Vec<Position> {
        self.runs.keys().next().copied().map_or_else(Vec::new, |run| self.take_from(run, most))
    }

    /// Removes up to `most` entries of the priorities 0 and 1, for as long as their positions ascend. Every third one is
    /// the oldest of all. `count` is the number of earlier ones.
    pub(super) fn take_fairly(&mut self, most: usize, count: &mut u64) -> Vec<Position> {
        let mut taken = Vec::new();
        while let Some(&highest) = self.runs.keys().next().filter(|_| taken.len() < most) {
            let lowest = self.runs.range((Reverse(0), Position::EARLIEST)..).next().map(|(run, _)| *run);
            let run = lowest.filter(|lowest| *count % 3 == 2 && lowest.1 < highest.1).unwrap_or(highest);
            if taken.last() > Some(&run.1) {
                break;
            }
            taken.extend(self.take_from(run, 1));
            *count += 1;
        }
        taken
    }

    fn take_from(&mut self, (level, first): (Reverse<u8>, Position), most: usize) -> Vec<Position> {
        let length = self.runs.remove(&(level, first)).unwrap_or(0);
        let (taken, nth) = (length.min(most as i64), |n| Position::new(first.ledger.0, first.entry.0 + n));
        if taken < length {
            self.runs.insert((level, nth(taken)), length - taken);
        }
        (0..taken).map(nth).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_long_backlog_of_changing_priorities_fits_and_keeps_its_order() {
        let (mut priorities, last) = (Priorities::default(), 200_000);
        let priority_of = |entry: i64| if entry == last { 9 } else { (entry * entry % 7) as u8 };
        for entry in 0..=last {
            priorities.insert_roughly(priority_of(entry), Position::new(1, entry));
            assert!(!priorities.is_full());
        }
        let mut order = Vec::new();
        while let Some(priority) = priorities.priority_to_check() {
            let entries = priorities.take(100).into_iter().map(|position| position.entry.0);
            order.extend(
                entries.filter(|entry| priority_of(*entry) == priority).map(|entry| (Reverse(priority), entry)),
            );
        }
        assert!(order.is_sorted_by(|one, next| one < next));
        assert_eq!(order.len() as i64, last + 1);
    }

    proptest! {
        /// A step inserts an entry, which may be there already, or takes some.
        #[test]
        fn entries_leave_by_priority_and_then_by_age(steps in prop::collection::vec((0i64..40, 0usize..12), 0..200)) {
            let (mut priorities, mut model) = (Priorities::default(), BTreeSet::new());
            for (number, most) in steps.into_iter().chain([(0, 1); 40]) {
                if (1..4).contains(&most) {
                    let taken = priorities.take(most);
                    prop_assert_eq!(taken.is_empty(), model.is_empty());
                    for position in taken {
                        prop_assert_eq!(model.pop_first().map(|(_, first)| first), Some(position));
                    }
                } else {
                    let (priority, position) = ((number / 6 % 3) as u8, Position::new(number / 20, number % 20));
                    priorities.insert(priority, position);
                    model.insert((Reverse(priority), position));
                }
            }
        }
    }
}
