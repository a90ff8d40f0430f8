//! Narrows down which segments (files of the log) may hold an entry of a ledger, by binary search instead of checking
//! each of them.

use std::ops::Range;

use bookkeeper_proto::EntryId;

use crate::EntryRun;

/// How far a ledger's entry ids go backwards from one segment to a younger one. Usually they do not at all. After
/// ledger recovery, which rewrites the last entries, they go back by a few. They can go back by any amount when entries
/// are replicated out of order, or when segments that are far apart are merged.
///
/// Invariant: the last entry in a segment is below the first entry in each younger segment plus this value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overlap(u64);

impl Overlap {
    /// Records that `entry` is in the youngest segment. `highest` is the highest entry written before it.
    pub(crate) fn note(&mut self, entry: EntryId, highest: EntryId) {
        self.extend_to(i128::from(highest.0), entry);
    }

    /// Records that a merge has placed entries from `first` on directly after the segment that holds `before`. All of
    /// them came from that position or from older segments.
    pub(crate) fn note_merged(&mut self, first: EntryId, before: EntryRun) {
        let highest = i128::from(before.last.0).max(i128::from(before.first.0) + i128::from(self.0) - 1);
        self.extend_to(highest, first);
    }

    fn extend_to(&mut self, highest: i128, entry: EntryId) {
        let back = (highest - i128::from(entry.0) + 1).max(0);
        self.0 = self.0.max(u64::try_from(back).unwrap_or(u64::MAX));
    }

    /// Returns the indexes, among a ledger's `count` segments (oldest first), outside which no segment holds the entry.
    /// `bounds` gives the first and last entry in a segment, if known. It is called only a few times if the entry is
    /// in the segment `near` or the next.
    pub(crate) fn narrow(
        self,
        count: usize,
        near: usize,
        entry: EntryId,
        bounds: impl Fn(usize) -> Option<EntryRun>,
    ) -> Range<usize> {
        if count < 2 {
            return 0..count;
        }
        let (entry, overlap) = (i128::from(entry.0), i128::from(self.0));
        // Most reads are at the end of the ledger.
        if bounds(count - 1).is_some_and(|run| entry >= i128::from(run.first.0) + overlap) {
            return count - 1..count;
        }
        let all_from_are_above = |one| bounds(one).is_some_and(|run| i128::from(run.first.0) - overlap > entry);
        let all_up_to_are_below = |one| bounds(one).is_some_and(|run| i128::from(run.last.0) + overlap < entry);
        let end = bisect(count, near, all_from_are_above);
        bisect(end, end, |one| !all_up_to_are_below(one))..end
    }
}

/// Returns an index up to `count` at which `predicate` holds and directly before which it does not, where those indexes
/// are below `count`. Unlike `partition_point`, this holds even if the indexes are not partitioned. The first three
/// probes are at and next to `near`.
pub(crate) fn bisect(count: usize, near: usize, predicate: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high, mut probes) = (0, count, 0);
    while low < high {
        let probe = if probes < 3 { near.clamp(low, high - 1) } else { low.midpoint(high) };
        probes += 1;
        if predicate(probe) { high = probe } else { low = probe + 1 }
    }
    low
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn run(first: i64, last: i64) -> EntryRun {
        EntryRun { first: EntryId(first), last: EntryId(last) }
    }

    fn overlap_of(runs: &[EntryRun]) -> Overlap {
        let (mut overlap, mut highest) = (Overlap::default(), EntryId::NONE);
        for run in runs {
            overlap.note(run.first, highest);
            highest = highest.max(run.last);
        }
        overlap
    }

    #[test]
    fn no_segment_that_may_hold_the_entry_is_left_out() {
        for seed in 0..2000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (back, mut next) = (rng.random_range(0..8), 0);
            let mut any_run = || {
                let first = (next + rng.random_range(-back..3)).max(0);
                next = first + rng.random_range(1..6);
                run(first, next - 1)
            };
            let mut runs: Vec<EntryRun> = (0..seed % 20).map(|_| any_run()).collect();
            let mut overlap = overlap_of(&runs);
            // Merge the older of two segments into the younger.
            while runs.len() > 1 && rng.random_bool(0.6) {
                let older = rng.random_range(0..runs.len() - 1);
                let source = runs.remove(older);
                let at = rng.random_range(older..runs.len());
                runs[at] = EntryRun { first: runs[at].first.min(source.first), last: runs[at].last.max(source.last) };
                if at > 0 {
                    overlap.note_merged(runs[at].first, runs[at - 1]);
                }
            }
            for entry in (-1..next + 10).map(EntryId) {
                let holders =
                    |runs: &[EntryRun]| runs.iter().filter(|run| (run.first..=run.last).contains(&entry)).count();
                let bounds = |index: usize| Some(runs[index]).filter(|run| run.first.0 % 11 > 0);
                let narrowed = &runs[overlap.narrow(runs.len(), rng.random_range(0..25), entry, bounds)];
                assert_eq!(holders(narrowed), holders(&runs), "seed {seed}, entry {entry} in {runs:?}");
            }
        }
    }

    #[test]
    fn only_a_few_of_many_segments_are_checked() {
        // Ledger recovery has rewritten three entries.
        let runs: Vec<EntryRun> =
            (0..10_000).map(|at| run(10 * at - if at == 77 { 3 } else { 0 }, 10 * at + 9)).collect();
        for (entry, expected) in [(0, 0..1), (768, 76..78), (50_005, 5000..5001), (100_000, 9999..10_000)] {
            let asked = Cell::new(0);
            let bounds = |index: usize| {
                asked.set(asked.get() + 1);
                Some(runs[index])
            };
            assert_eq!(overlap_of(&runs).narrow(runs.len(), 0, EntryId(entry), bounds), expected);
            assert!(asked.get() < 30, "{} for entry {entry}", asked.get());
            // A reader that comes from the segment before needs no search.
            asked.set(0);
            let near = expected.end.saturating_sub(2);
            assert_eq!(overlap_of(&runs).narrow(runs.len(), near, EntryId(entry), bounds), expected);
            assert!(asked.get() < 8, "{} for entry {entry}", asked.get());
        }
    }

    #[test]
    fn the_highest_entry_id_does_not_overflow() {
        let runs = [run(i64::MAX, i64::MAX), run(0, 0), run(1, 1)];
        assert_eq!(overlap_of(&runs).narrow(3, 0, EntryId(i64::MAX), |index| Some(runs[index])), 0..3);
    }
}
