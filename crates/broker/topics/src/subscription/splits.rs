//! Auto-split hash ranges of a Key_Shared subscription: a new consumer takes the lower half of the largest range.
//!
//! A range consists of *slots*, which are buckets of message key hashes. Consumers are identified by their key in the
//! shard.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::selector::{OwnedRange, Slot};

/// The hash ranges of an auto-split Key_Shared subscription.
///
/// Invariant: each consumer has one range, and the last range, if any, ends at `end`.
pub(super) struct Splits {
    /// The last slot of the last range. It is a sentinel: no key maps to it.
    end: u32,
    /// Maps the last slot of each range to its consumer. A range begins after the previous one.
    ranges: BTreeMap<u32, u64>,
    /// The inverse of `ranges`.
    lasts: BTreeMap<u64, u32>,
    /// Size and last slot of each range.
    sizes: BTreeSet<(Reverse<u32>, u32)>,
}

/// No range is large enough to be split.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Exhausted {
    pub consumers: usize,
}

impl Splits {
    pub(super) fn new(end: u32) -> Self {
        Self { end, ranges: BTreeMap::new(), lasts: BTreeMap::new(), sizes: BTreeSet::new() }
    }

    pub(super) fn check_add(&self) -> Result<(), Exhausted> {
        let (first, last) = self.largest();
        if last - first <= 1 { Err(Exhausted { consumers: self.ranges.len() }) } else { Ok(()) }
    }

    /// Gives the consumer half of the largest range. [`Self::check_add`] must have succeeded.
    pub(super) fn add(&mut self, consumer: u64) {
        let (first, last) = self.largest();
        let at = if self.ranges.is_empty() { self.end } else { last - (last - first) / 2 };
        self.set(at, Some(consumer));
    }

    /// Merges the consumer's range into the next higher one, or into the next lower one if it is the last.
    pub(super) fn remove(&mut self, consumer: u64) {
        let Some(last) = self.lasts.remove(&consumer) else { return };
        self.set(last, None);
        if last == self.end
            && let Some((&at, &below)) = self.ranges.last_key_value()
        {
            self.set(at, None);
            self.set(self.end, Some(below));
        }
    }

    /// Adds the range boundary at `last`, or removes it if `consumer` is `None`. This also changes the size of the next
    /// higher range.
    fn set(&mut self, last: u32, consumer: Option<u64>) {
        let below = self.below(last).unwrap_or(0);
        let above = self.ranges.range(last + 1..).next().map(|(above, _)| *above);
        let size = |below: u32, last: u32| (Reverse(last - below), last);
        let apart = [Some(size(below, last)), above.map(|above| size(last, above))];
        let joined = [above.map(|above| size(below, above)), None];
        let (old, new) = match consumer {
            Some(consumer) => {
                self.ranges.insert(last, consumer);
                self.lasts.insert(consumer, last);
                (joined, apart)
            }
            None => {
                self.ranges.remove(&last);
                (apart, joined)
            }
        };
        old.iter().flatten().for_each(|size| _ = self.sizes.remove(size));
        self.sizes.extend(new.into_iter().flatten());
    }

    /// The last slot of the preceding range.
    fn below(&self, last: u32) -> Option<u32> {
        self.ranges.range(..last).next_back().map(|(below, _)| *below)
    }

    pub(super) fn owned_by(&self, consumer: u64) -> Option<OwnedRange> {
        let last = *self.lasts.get(&consumer)?;
        Some(OwnedRange { first: self.below(last).map_or(0, |below| below + 1), last, consumer })
    }

    pub(super) fn select(&self, slot: Slot) -> Option<u64> {
        self.ranges.range(u32::from(slot.number())..).next().map(|(_, consumer)| *consumer)
    }

    pub(super) fn owned(&self) -> Vec<OwnedRange> {
        let mut first = 0;
        let range = |(last, consumer): (&u32, &u64)| {
            let owned = OwnedRange { first, last: *last, consumer: *consumer };
            first = last + 1;
            owned
        };
        self.ranges.iter().map(range).collect()
    }

    /// The bounds of the largest range, the lower bound being exclusive. The lowest range wins a tie.
    fn largest(&self) -> (u32, u32) {
        self.sizes.first().map_or((0, self.end), |(Reverse(size), last)| (last - size, *last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As `HashRangeAutoSplitStickyKeyConsumerSelector` of Pulsar 4.0.1 lists them: `consumer:first-last`.
    fn check(splits: &Splits, expected: &str) {
        let owned = splits.owned();
        let shown: Vec<String> =
            owned.iter().map(|one| format!("{}:{}-{}", one.consumer, one.first, one.last)).collect();
        assert_eq!(shown.join(" "), expected);
    }

    #[test]
    fn ranges_match_pulsar() {
        let mut splits = Splits::new(65_536);
        splits.add(1);
        check(&splits, "1:0-65536");
        splits.add(2);
        check(&splits, "2:0-32768 1:32769-65536");
        splits.add(3);
        check(&splits, "3:0-16384 2:16385-32768 1:32769-65536");
        splits.add(4);
        check(&splits, "3:0-16384 2:16385-32768 4:32769-49152 1:49153-65536");
        splits.add(5);
        check(&splits, "5:0-8192 3:8193-16384 2:16385-32768 4:32769-49152 1:49153-65536");
        splits.remove(1);
        check(&splits, "5:0-8192 3:8193-16384 2:16385-32768 4:32769-65536");
        splits.remove(4);
        check(&splits, "5:0-8192 3:8193-16384 2:16385-65536");
        splits.remove(3);
        check(&splits, "5:0-8192 2:8193-65536");
        [6, 7].into_iter().for_each(|consumer| splits.add(consumer));
        check(&splits, "5:0-8192 7:8193-22528 6:22529-36864 2:36865-65536");
        [2, 5, 6, 7].into_iter().for_each(|consumer| splits.remove(consumer));
        check(&splits, "");
        assert_eq!(splits.select(Slot::at_least_one(1)), None);
    }

    #[test]
    fn splitting_fails_when_ranges_are_exhausted() {
        let mut splits = Splits::new(8);
        for consumer in 0..8 {
            assert_eq!(splits.check_add(), Ok(()));
            splits.add(consumer);
        }
        assert_eq!(splits.check_add(), Err(Exhausted { consumers: 8 }));
    }
}
