//! Sticky hash ranges, which consumers declare themselves.
//!
//! A range consists of *slots*, which are buckets of message key hashes. Consumers are identified by their key in the
//! shard.

use std::collections::BTreeMap;

use super::selector::{OwnedRange, Slot, range_slot};
use crate::consuming::HashRange;

/// The declared hash ranges of a subscription's consumers.
///
/// Invariant: ranges do not overlap, so no slot has two consumers.
#[derive(Default)]
pub(super) struct Sticky {
    /// Maps the first slot of each range to its last slot and its consumer.
    ranges: BTreeMap<i32, (i32, u64)>,
    /// The first slots of each consumer's ranges.
    firsts: BTreeMap<u64, Vec<i32>>,
}

/// Why the ranges that a consumer declares are rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    NoRanges,
    /// A range starts after its end.
    Backwards,
    /// A range overlaps with a range of this other consumer.
    Conflict(u64),
}

impl Sticky {
    /// The slot of a key with this hash.
    pub(super) fn slot(hash: u32) -> Slot {
        range_slot(hash)
    }

    pub(super) fn check_add(&self, ranges: &[HashRange]) -> Result<(), Refusal> {
        if ranges.is_empty() {
            return Err(Refusal::NoRanges);
        }
        if ranges.iter().any(|range| range.first > range.last) {
            return Err(Refusal::Backwards);
        }
        match ranges.iter().find_map(|range| self.owner_in(range.first, range.last)) {
            Some(consumer) => Err(Refusal::Conflict(consumer)),
            None => Ok(()),
        }
    }

    /// Adds a consumer's ranges. [`Self::check_add`] must have succeeded.
    pub(super) fn add(&mut self, consumer: u64, ranges: &[HashRange]) {
        let mut ranges = ranges.to_vec();
        ranges.sort_unstable_by_key(|range| range.first);
        for HashRange { first, last } in ranges {
            // A consumer may declare a slot twice.
            match self.ranges.range_mut(..=first).next_back() {
                Some((_, (end, _))) if *end >= first => *end = last.max(*end),
                _ => {
                    self.ranges.insert(first, (last, consumer));
                    self.firsts.entry(consumer).or_default().push(first);
                }
            }
        }
    }

    pub(super) fn remove(&mut self, consumer: u64) {
        for first in self.firsts.remove(&consumer).unwrap_or_default() {
            self.ranges.remove(&first);
        }
    }

    /// Returns the slot's consumer, or `None` if no consumer has declared the slot.
    pub(super) fn select(&self, slot: Slot) -> Option<u64> {
        let slot = i32::from(slot.number());
        self.owner_in(slot, slot)
    }

    /// Returns a consumer that owns any of the slots `first..=last`.
    fn owner_in(&self, first: i32, last: i32) -> Option<u64> {
        let (_, (end, owner)) = self.ranges.range(..=last).next_back()?;
        (*end >= first).then_some(*owner)
    }

    /// The ranges of all consumers, in ascending order.
    pub(super) fn owned(&self) -> Vec<OwnedRange> {
        self.ranges.iter().map(owned).collect()
    }

    pub(super) fn owned_by(&self, consumer: u64) -> Vec<OwnedRange> {
        let firsts = self.firsts.get(&consumer).into_iter().flatten();
        firsts.filter_map(|first| self.ranges.get_key_value(first)).map(owned).collect()
    }
}

fn owned((first, (last, consumer)): (&i32, &(i32, u64))) -> OwnedRange {
    let slot = |number: i32| u32::try_from(number).unwrap_or(0);
    OwnedRange { first: slot(*first), last: slot(*last), consumer: *consumer }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> Vec<HashRange> {
        let number = |text: &str| text.parse().unwrap();
        text.split_whitespace()
            .map(|range| range.split_once('-').unwrap())
            .map(|(first, last)| HashRange { first: number(first), last: number(last) })
            .collect()
    }

    #[test]
    fn overlapping_ranges_are_refused() {
        let mut sticky = Sticky::default();
        assert_eq!(sticky.check_add(&[]), Err(Refusal::NoRanges));
        assert_eq!(sticky.check_add(&ranges("5-4")), Err(Refusal::Backwards));
        sticky.add(7, &ranges("0-9 20-29"));
        for (wanted, expected) in [
            ("9-12", Err(Refusal::Conflict(7))),
            ("3-4", Err(Refusal::Conflict(7))),
            ("0-65535", Err(Refusal::Conflict(7))),
            ("30-40 25-25", Err(Refusal::Conflict(7))),
            ("10-19 30-65535", Ok(())),
        ] {
            assert_eq!(sticky.check_add(&ranges(wanted)), expected, "{wanted}");
        }
        sticky.remove(7);
        assert_eq!(sticky.check_add(&ranges("0-65535")), Ok(()));
    }

    #[test]
    fn a_slot_belongs_to_the_consumer_that_declared_it() {
        let mut sticky = Sticky::default();
        let select = |sticky: &Sticky, slot| sticky.select(Slot::at_least_one(slot));
        assert_eq!(select(&sticky, 5), None);
        sticky.add(1, &ranges("0-9 20-29"));
        sticky.add(2, &ranges("40-40 50-59"));
        for (slot, owner) in [(1, Some(1)), (9, Some(1)), (20, Some(1)), (29, Some(1)), (40, Some(2)), (59, Some(2))] {
            assert_eq!(select(&sticky, slot), owner, "{slot}");
        }
        for gap in [10, 15, 19, 30, 39, 41, 49, 60, 65_535] {
            assert_eq!(select(&sticky, gap), None, "nobody declared {gap}");
        }
        sticky.add(3, &ranges("15-16 12-13 14-15 61-70 65-66"));
        for (slot, owner) in [(11, None), (12, Some(3)), (14, Some(3)), (16, Some(3)), (17, None), (69, Some(3))] {
            assert_eq!(select(&sticky, slot), owner, "{slot}");
        }
        sticky.remove(1);
        assert_eq!((select(&sticky, 5), select(&sticky, 15)), (None, Some(3)));
    }
}
