//! Assigns the keys of a Key_Shared subscription to consumers.

use std::num::NonZero;
use std::sync::Arc;

use super::buckets::Buckets;
use super::ring::Ring;
use super::splits::{Exhausted, Splits};
use super::sticky::{Refusal, Sticky};
use crate::consuming::{HashRange, KeySharedMode};

/// A bucket of key hashes, numbered 1 to 65535. Keys in the same slot always have the same consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Slot(NonZero<u16>);

impl Slot {
    pub(super) fn at_least_one(number: u16) -> Self {
        Slot(NonZero::new(number).unwrap_or(NonZero::<u16>::MIN))
    }

    pub(super) fn number(self) -> u16 {
        self.0.get()
    }
}

/// One past the last slot of the range-based selectors.
const RANGE_END: u32 = 65_536;

/// The slot of a key hash for the range-based selectors. Slot 0 does not exist and is mapped to 1.
pub(super) fn range_slot(hash: u32) -> Slot {
    Slot::at_least_one((hash % RANGE_END) as u16)
}

/// The slots `first..=last` belong to `consumer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OwnedRange {
    pub first: u32,
    pub last: u32,
    pub consumer: u64,
}

/// Returns the consumer's ranges from the sorted list `owned`, with adjacent ranges merged.
pub(super) fn ranges_of(owned: &[OwnedRange], consumer: u64) -> Vec<(u32, u32)> {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for one in owned.iter().filter(|one| one.consumer == consumer) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 >= one.first => *last = (*last).max(one.last),
            Some(_) | None => ranges.push((one.first, one.last)),
        }
    }
    ranges
}

/// The strategy that maps slots to consumers. Consumers are identified by their key in the shard.
pub(super) enum Selector {
    Ring(Ring),
    Splits(Splits),
    Sticky(Sticky),
    Buckets(Buckets),
}

/// Why a consumer cannot be given keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AssignError {
    Exhausted(Exhausted),
    Refused(Refusal),
    OtherBuckets,
}

impl Selector {
    /// `ring_points` is the number of ring points per consumer; `None` splits ranges in half instead.
    pub(super) fn new(mode: KeySharedMode, ring_points: Option<u32>) -> Self {
        match (mode, ring_points) {
            (KeySharedMode::AutoSplit, Some(points)) => Selector::Ring(Ring::new(points)),
            (KeySharedMode::AutoSplit, None) => Selector::Splits(Splits::new(RANGE_END)),
            (KeySharedMode::Sticky, _) => Selector::Sticky(Sticky::default()),
            (KeySharedMode::Buckets, _) => Selector::Buckets(Buckets::default()),
        }
    }

    /// The slot of a key, by its Murmur3 hash.
    pub(super) fn slot(&self, hash: u32) -> Slot {
        match self {
            Selector::Ring(_) => Ring::slot(hash),
            Selector::Splits(_) | Selector::Sticky(_) => range_slot(hash),
            Selector::Buckets(buckets) => buckets.slot(hash),
        }
    }

    pub(super) fn check_add(&self, ranges: &[HashRange]) -> Result<(), AssignError> {
        match self {
            Selector::Ring(_) => Ok(()),
            Selector::Splits(splits) => splits.check_add().map_err(AssignError::Exhausted),
            Selector::Sticky(sticky) => sticky.check_add(ranges).map_err(AssignError::Refused),
            Selector::Buckets(buckets) => buckets.accepts(ranges).then_some(()).ok_or(AssignError::OtherBuckets),
        }
    }

    pub(super) fn add(&mut self, consumer: u64, name: &Arc<str>, ranges: &[HashRange]) {
        match self {
            Selector::Ring(ring) => ring.add(consumer, name),
            Selector::Splits(splits) => splits.add(consumer),
            Selector::Sticky(sticky) => sticky.add(consumer, ranges),
            Selector::Buckets(buckets) => buckets.add(consumer, name, ranges),
        }
    }

    pub(super) fn remove(&mut self, consumer: u64) {
        match self {
            Selector::Ring(ring) => ring.remove(consumer),
            Selector::Splits(splits) => splits.remove(consumer),
            Selector::Sticky(sticky) => sticky.remove(consumer),
            Selector::Buckets(buckets) => buckets.remove(consumer),
        }
    }

    pub(super) fn select(&self, slot: Slot) -> Option<u64> {
        match self {
            Selector::Ring(ring) => ring.select(slot),
            Selector::Splits(splits) => splits.select(slot),
            Selector::Sticky(sticky) => sticky.select(slot),
            Selector::Buckets(buckets) => buckets.select(slot),
        }
    }

    /// The slot ranges of one consumer, in arbitrary order. With buckets they are all slots, because any may move when
    /// the consumer joins or leaves.
    pub(super) fn owned_by(&self, consumer: u64) -> Vec<OwnedRange> {
        match self {
            Selector::Ring(ring) => ring.owned_by(consumer),
            Selector::Splits(splits) => splits.owned_by(consumer).into_iter().collect(),
            Selector::Sticky(sticky) => sticky.owned_by(consumer),
            Selector::Buckets(_) => vec![OwnedRange { first: 1, last: RANGE_END - 1, consumer }],
        }
    }

    /// The slot ranges of all consumers, in ascending order.
    pub(super) fn owned(&self) -> Vec<OwnedRange> {
        match self {
            Selector::Ring(ring) => ring.owned(),
            Selector::Splits(splits) => splits.owned(),
            Selector::Sticky(sticky) => sticky.owned(),
            Selector::Buckets(buckets) => buckets.owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::hash::murmur3;

    use super::*;

    proptest::proptest! {
        #[test]
        fn each_consumer_knows_its_slots(toggles in proptest::collection::vec(0u64..12, 0..40), how in 0usize..3) {
            let (mode, points) =
                [(KeySharedMode::AutoSplit, Some(4)), (KeySharedMode::AutoSplit, None), (KeySharedMode::Sticky, None)][how];
            let (mut selector, mut present) = (Selector::new(mode, points), std::collections::BTreeSet::new());
            for consumer in toggles {
                let first = consumer as i32 * 100;
                let ranges = [0, 5, 50].map(|more| HashRange { first: first + more, last: first + more + 9 });
                if present.remove(&consumer) {
                    selector.remove(consumer);
                } else {
                    present.insert(consumer);
                    selector.add(consumer, &format!("c{}", consumer % 3).into(), &ranges);
                }
                let mut owned: Vec<OwnedRange> = (0..12).flat_map(|consumer| selector.owned_by(consumer)).collect();
                owned.sort_unstable_by_key(|one| one.first);
                assert_eq!(owned, selector.owned());
            }
        }
    }

    /// Expected slots for the range-based selectors are from Pulsar 4.0.1. Those for the ring are tested in `ring.rs`.
    #[test]
    fn key_slots_match_pulsar() {
        for (key, slot) in [("", 1), ("a", 27_058), ("key", 27_204), ("NONE_KEY", 48_803), ("äö", 328), ("p-0", 38_793)]
        {
            assert_eq!(range_slot(murmur3(key.as_bytes())).number(), slot, "{key}");
        }
    }
}
