//! Acknowledged entries as the entries of a cursor ledger hold them: so many runs in each, in the shorter of the two forms that the original
//! reads.

use bookkeeper_proto::LedgerId;
use prost::Message;

use crate::acks::{Acks, range_info};
use crate::formats::{LongListMap, PositionInfo};

/// Neighbours of one another.
#[derive(Debug, Default)]
pub(crate) struct Portion {
    /// By ledger; bit e is entry e.
    sets: Vec<LongListMap>,
    runs: usize,
}

/// What a run takes in the form of ranges, more or less: two positions.
const RUN_BYTES: usize = 22;

impl Acks {
    /// All of them, oldest first, with about `max_runs` in each portion; and whether it is the last one.
    pub(crate) fn portions(&self, max_runs: usize) -> impl Iterator<Item = (Portion, bool)> {
        let mut words = self.words().peekable();
        std::iter::from_fn(move || {
            words.peek()?;
            let mut portion = Portion::default();
            while words.next_if(|&(ledger, index, word)| portion.push(ledger, index, word, max_runs)).is_some() {}
            Some((portion, words.peek().is_none()))
        })
    }
}

impl Portion {
    /// Adds the entries `64 * index` and following; `false`: there is no more room.
    fn push(&mut self, ledger: LedgerId, index: usize, word: u64, max_runs: usize) -> bool {
        let neighbour = self.sets.last().filter(|set| set.key == ledger.0 && set.values.len() == index);
        let goes_on = neighbour.and_then(|set| set.values.last()).is_some_and(|&before| before < 0);
        let begun = (word & !(word << 1 | u64::from(goes_on))).count_ones() as usize;
        if self.runs > 0 && self.runs + begun > max_runs {
            return false;
        }
        self.runs += begun;
        if self.sets.last().is_none_or(|set| set.key != ledger.0) {
            self.sets.push(LongListMap { key: ledger.0, values: Vec::new() });
        }
        if let Some(set) = self.sets.last_mut() {
            set.values.resize(index, 0);
            set.values.push(word as i64);
        }
        true
    }

    /// In one form only: the original does not look at sets where there are ranges.
    pub(crate) fn write_into(self, info: &mut PositionInfo) {
        if self.runs * RUN_BYTES < self.sets.iter().map(Message::encoded_len).sum() {
            let runs = self.sets.iter().flat_map(|set| {
                runs(&set.values).into_iter().map(|(first, last)| range_info((LedgerId(set.key), first, last)))
            });
            info.individual_deleted_messages = runs.collect();
        } else {
            info.individual_deleted_message_ranges = self.sets;
        }
    }
}

/// The first and the last of neighbouring ones.
fn runs(words: &[i64]) -> Vec<(i64, i64)> {
    let (mut runs, mut first, mut before) = (Vec::new(), None, 0);
    for (index, &word) in words.iter().enumerate() {
        let word = word as u64;
        // Where a bit differs from the one before it.
        let mut edges = word ^ (word << 1 | before);
        before = word >> 63;
        while edges != 0 {
            let at = index as i64 * 64 + i64::from(edges.trailing_zeros());
            edges &= edges - 1;
            match first.take() {
                None => first = Some(at),
                Some(first) => runs.push((first, at - 1)),
            }
        }
    }
    runs.extend(first.map(|first| (first, words.len() as i64 * 64 - 1)));
    runs
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::acks::{Changes, Stored};
    use crate::line::{Line, Part};
    use crate::position::Position;

    fn line() -> Line {
        let mut line = Line::default();
        (1..=3).for_each(|ledger| line.insert(LedgerId(ledger), Part { entries: 1000, ..Part::default() }));
        line
    }

    fn written(acks: &Acks, max_runs: usize) -> Vec<PositionInfo> {
        let write = |(portion, _): (Portion, bool)| {
            let mut info = PositionInfo::default();
            portion.write_into(&mut info);
            info
        };
        acks.portions(max_runs).map(write).collect()
    }

    proptest! {
        #[test]
        fn portions_hold_everything_once(
            acked in prop::collection::vec((1..=3i64, 1..1000i64, prop_oneof![0..3i64, 0..300i64]), 0..60),
            max_runs in 1..50usize,
        ) {
            let (line, mut acks) = (line(), Acks::new(Position::new(1, 0)));
            for (ledger, first, more) in acked {
                acks.restore(LedgerId(ledger), first, (first + more).min(999));
            }
            let portions = written(&acks, max_runs);
            let mut again = Acks::new(acks.mark_delete());
            let mut runs = Vec::new();
            for info in &portions {
                let (ranges, bitmaps) = (&info.individual_deleted_messages, &info.individual_deleted_message_ranges);
                prop_assert!(ranges.is_empty() != bitmaps.is_empty(), "in one form");
                let before = again.acked_entries();
                again.restore_all(&Stored { ranges, bitmaps, partial: &[] }, &line);
                prop_assert!(again.acked_entries() > before);
                runs.push(ranges.len() + bitmaps.iter().map(|set| super::runs(&set.values).len()).sum::<usize>());
            }
            prop_assert_eq!(&again, &acks);
            // None is larger than one word makes it, and no two could have been one.
            prop_assert!(runs.iter().all(|&runs| runs <= max_runs.max(32)), "{:?}", runs);
            prop_assert!(runs.windows(2).all(|two| two[0] + two[1] > max_runs), "{:?}", runs);
        }
    }

    #[test]
    fn the_shorter_form_is_taken() {
        let line = line();
        // Entries acknowledged in ledger 2, whether they are ranges then, and how many bytes these take at most.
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
