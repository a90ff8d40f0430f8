//! Divides the entry buckets of a segment among the stream consumers that share it.
//!
//! A batch holds any keys of one bucket, so a whole bucket is one slot: it moves to another consumer only when all of
//! its entries are acknowledged.

use std::sync::Arc;

use super::selector::{OwnedRange, Slot};
use crate::consuming::HashRange;

/// Gives each consumer a run of neighbouring buckets.
#[derive(Default)]
pub(super) struct Buckets {
    /// The buckets, which cover all hashes in ascending order. They are those of the first consumer.
    ranges: Vec<HashRange>,
    /// The names and keys of the consumers, sorted.
    consumers: Vec<(Arc<str>, u64)>,
}

impl Buckets {
    pub(super) fn slot(&self, hash: u32) -> Slot {
        Slot::at_least_one(self.ranges.partition_point(|range| range.first <= i32::from(hash as u16)) as u16)
    }

    /// Returns the first and the last hash of a bucket.
    pub(super) fn hashes(&self, slot: Slot) -> Option<[u16; 2]> {
        self.ranges.get(usize::from(slot.number()) - 1).map(|range| [range.first as u16, range.last as u16])
    }

    /// Whether the ranges cover all hashes in order, and are those of the other consumers.
    pub(super) fn accepts(&self, ranges: &[HashRange]) -> bool {
        let follows = |next: i32, range: &HashRange| {
            (range.first == next && range.last >= next).then_some(range.last.saturating_add(1))
        };
        ranges.iter().try_fold(0, follows) == Some(1 << 16)
            && ranges.len() <= usize::from(u16::MAX)
            && (self.ranges.is_empty() || self.ranges == ranges)
    }

    pub(super) fn add(&mut self, consumer: u64, name: &Arc<str>, ranges: &[HashRange]) {
        self.ranges = ranges.to_vec();
        let at = self.consumers.partition_point(|(other, _)| other <= name);
        self.consumers.insert(at, (Arc::clone(name), consumer));
    }

    pub(super) fn remove(&mut self, consumer: u64) {
        self.consumers.retain(|(_, key)| *key != consumer);
    }

    pub(super) fn select(&self, slot: Slot) -> Option<u64> {
        self.owner(usize::from(slot.number()) - 1)
    }

    /// The hashes of each bucket with its consumer, in ascending order.
    pub(super) fn owned(&self) -> Vec<OwnedRange> {
        let owned = |(index, range): (usize, &HashRange)| {
            Some(OwnedRange { first: range.first as u32, last: range.last as u32, consumer: self.owner(index)? })
        };
        self.ranges.iter().enumerate().filter_map(owned).collect()
    }

    fn owner(&self, bucket: usize) -> Option<u64> {
        let index = (bucket * self.consumers.len()).checked_div(self.ranges.len())?;
        self.consumers.get(index).map(|(_, key)| *key)
    }
}
