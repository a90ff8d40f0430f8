//! Splits acknowledged entries into groups, one per entry of a cursor ledger. A run is a range of consecutive
//! acknowledged entries. Each group has a bounded number of runs, and is encoded in the shorter of the two forms that
//! Pulsar reads: ranges or bit sets.

use bookkeeper_proto::LedgerId;
use prost::encoding::encoded_len_varint;

use crate::acks::{Acks, range_info};
use crate::entry_set::Words;
use crate::formats::{LongListMap, PositionInfo};

/// Consecutive bitmap words of acknowledged entries that are written to one cursor ledger entry.
#[derive(Debug, Default)]
pub(crate) struct AckGroup {
    words: Vec<(LedgerId, Words)>,
    /// Number of runs in the group.
    runs: usize,
    /// Encoded size of the group as bit sets, in which bit `e` stands for entry `e`.
    set_bytes: usize,
}

/// Approximate encoded size of one run as a range, which is two positions.
const RUN_BYTES: usize = 22;

impl Acks {
    /// Splits all acknowledged entries, oldest first, into groups of about `max_runs` runs. The flag marks the last
    /// group.
    pub(crate) fn groups(&self, max_runs: usize) -> impl Iterator<Item = (AckGroup, bool)> {
        let mut words = self.words().peekable();
        std::iter::from_fn(move || {
            words.peek()?;
            let mut group = AckGroup::default();
            while words.next_if(|&(ledger, words)| group.push(ledger, words, max_runs)).is_some() {}
            Some((group, words.peek().is_none()))
        })
    }
}

impl AckGroup {
    /// Adds words to the group, or returns `false` if it is full.
    fn push(&mut self, ledger: LedgerId, words: Words, max_runs: usize) -> bool {
        let before = self.words.last().filter(|(other, _)| *other == ledger).map(|(_, before)| before);
        let zeros = words.index - before.map_or(0, |before| before.index + before.count);
        let continues = before.filter(|_| zeros == 0).map_or(0, |before| before.bits >> 63);
        let new_runs = (words.bits & !(words.bits << 1 | continues)).count_ones() as usize;
        if self.runs > 0 && self.runs + new_runs > max_runs {
            return false;
        }
        self.runs += new_runs;
        let field_bytes = |value: u64| 1 + encoded_len_varint(value);
        let key_bytes = if before.is_none() { field_bytes(ledger.0 as u64) } else { 0 };
        self.set_bytes += key_bytes + zeros * field_bytes(0) + words.count * field_bytes(words.bits);
        self.words.push((ledger, words));
        true
    }

    /// Writes the group in one form only, because Pulsar ignores bit sets if there are ranges.
    pub(crate) fn write_into(self, info: &mut PositionInfo) {
        for of_ledger in self.words.chunk_by(|a, b| a.0 == b.0) {
            let (ledger, words) = (of_ledger[0].0, of_ledger.iter().map(|(_, words)| *words));
            if self.runs * RUN_BYTES < self.set_bytes {
                let ranges = runs(words).into_iter().map(|(first, last)| range_info((ledger, first, last)));
                info.individual_deleted_messages.extend(ranges);
            } else {
                let mut values = Vec::new();
                for Words { index, count, bits } in words {
                    values.resize(index, 0);
                    values.resize(index + count, bits as i64);
                }
                info.individual_deleted_message_ranges.push(LongListMap { key: ledger.0, values });
            }
        }
    }
}

/// Returns the first and last entry of each run of consecutive entries.
fn runs(words: impl Iterator<Item = Words>) -> Vec<(i64, i64)> {
    let mut runs: Vec<(i64, i64)> = Vec::new();
    for Words { index, count, mut bits } in words {
        while bits != 0 {
            let low = bits.trailing_zeros();
            let end = low + (bits >> low).trailing_ones();
            bits &= u64::MAX.checked_shl(end).unwrap_or(0);
            let first = index as i64 * 64 + i64::from(low);
            let last = (index + count - 1) as i64 * 64 + i64::from(end) - 1;
            match runs.last_mut() {
                Some((_, before)) if *before + 1 == first => *before = last,
                Some(_) | None => runs.push((first, last)),
            }
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::acks::{Changes, StoredAcks};
    use crate::ledger_list::{LedgerList, LedgerSummary};
    use crate::position::Position;

    fn ledger_list() -> LedgerList {
        let mut ledger_list = LedgerList::default();
        (1..=3).for_each(|ledger| {
            ledger_list.insert(LedgerId(ledger), LedgerSummary { entries: 1000, ..LedgerSummary::default() })
        });
        ledger_list
    }

    fn words_of(set: &LongListMap) -> impl Iterator<Item = Words> {
        set.values.iter().enumerate().map(|(index, &bits)| Words { index, count: 1, bits: bits as u64 })
    }

    fn written(acks: &Acks, max_runs: usize) -> Vec<PositionInfo> {
        let write = |(group, _): (AckGroup, bool)| {
            let mut info = PositionInfo::default();
            group.write_into(&mut info);
            info
        };
        acks.groups(max_runs).map(write).collect()
    }

    proptest! {
        #[test]
        fn groups_hold_everything_once(
            acked in prop::collection::vec((1..=3i64, 1..1000i64, prop_oneof![0..3i64, 0..300i64]), 0..60),
            max_runs in 1..50usize,
        ) {
            let (line, mut acks) = (ledger_list(), Acks::new(Position::new(1, 0)));
            for (ledger, first, more) in acked {
                acks.restore(LedgerId(ledger), first, (first + more).min(999));
            }
            let groups = written(&acks, max_runs);
            let mut again = Acks::new(acks.mark_delete());
            let mut runs = Vec::new();
            for info in &groups {
                let (ranges, bitmaps) = (&info.individual_deleted_messages, &info.individual_deleted_message_ranges);
                prop_assert!(ranges.is_empty() != bitmaps.is_empty(), "in one form");
                let before = again.acked_entries();
                again.restore_all(&StoredAcks { ranges, bitmaps, partial: &[] }, &line);
                prop_assert!(again.acked_entries() > before);
                runs.push(ranges.len() + bitmaps.iter().map(|set| super::runs(words_of(set)).len()).sum::<usize>());
            }
            prop_assert_eq!(&again, &acks);
            // A group exceeds the limit only if a single word does, and no two adjacent groups would fit into one.
            prop_assert!(runs.iter().all(|&runs| runs <= max_runs.max(32)), "{:?}", runs);
            prop_assert!(runs.windows(2).all(|two| two[0] + two[1] > max_runs), "{:?}", runs);
        }
    }

    #[test]
    fn long_runs_are_whole_in_both_forms() {
        for (last, singles, as_ranges) in [(1_000_000, 3, true), (5000, 500, false)] {
            let [mut acks, mut again] = [(); 2].map(|()| Acks::new(Position::new(1, 0)));
            acks.restore(LedgerId(1), 5, last);
            (1..=singles).for_each(|n| acks.restore(LedgerId(1), last + 2 * n, last + 2 * n));
            let info = written(&acks, 10_000).remove(0);
            let (ranges, bitmaps) = (&info.individual_deleted_messages, &info.individual_deleted_message_ranges);
            assert_eq!(bitmaps.is_empty(), as_ranges);
            again.restore_all(&StoredAcks { ranges, bitmaps, partial: &[] }, &ledger_list());
            assert_eq!(again, acks);
        }
    }

    #[test]
    fn the_shorter_form_is_taken() {
        let line = ledger_list();
        // Each case has the ranges acknowledged in ledger 2, whether they are encoded as ranges, and the maximum
        // encoded size.
        for (acked, as_ranges, max_bytes) in [
            (vec![(900, 999)], true, 30),
            (vec![(3, 3), (500, 510), (700, 701)], false, 50),
            ((1..500).map(|entry| (entry * 2, entry * 2)).collect(), false, 190),
        ] {
            let mut acks = Acks::new(Position::new(1, 999));
            for &(first, last) in &acked {
                (first..=last).for_each(|entry| acks.ack(Position::new(2, entry), &[], &line, &mut Changes::default()));
            }
            let info = written(&acks, 10_000).remove(0);
            assert_eq!(info.individual_deleted_messages.is_empty(), !as_ranges, "{acked:?}");
            assert!(info.encoded_len() <= max_bytes, "{} bytes for {acked:?}", info.encoded_len());
        }
    }
}
