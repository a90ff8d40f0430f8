//! Consistent hashing for Key_Shared subscriptions: each consumer has some points on a ring, and a slot (a bucket of
//! message key hashes) belongs to the consumer whose point follows it. Consumers are identified by their key in the
//! shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pulsar_proto::hash::murmur3;
use rustc_hash::FxHashMap;

use super::selector::{OwnedRange, Slot};

/// Points lie on the slots 1 to 65535.
const SLOTS: u32 = 65_535;

/// The consistent hash ring of a Key_Shared subscription.
///
/// Invariants: every point has a consumer, and every consumer has `points_per_consumer` points. Where points of several
/// consumers share a slot, the one added first wins.
pub(super) struct Ring {
    points_per_consumer: u32,
    /// The consumers that have a point on each slot, in the order added.
    points: BTreeMap<u16, Vec<u64>>,
    consumers: FxHashMap<u64, RingConsumer>,
    numbers: BTreeMap<Arc<str>, Numbers>,
}

/// The numbers in use by consumers with the same name: all below `end`, except those in `free`.
#[derive(Default)]
struct Numbers {
    end: u32,
    free: BTreeSet<u32>,
}

/// The name and number from which a consumer's points are computed.
struct RingConsumer {
    name: Arc<str>,
    /// Distinguishes consumers with the same name. It is the lowest free number at the time of joining.
    number: u32,
}

impl Ring {
    pub(super) fn new(points_per_consumer: u32) -> Self {
        Self { points_per_consumer, points: BTreeMap::new(), consumers: FxHashMap::default(), numbers: BTreeMap::new() }
    }

    /// The slot of a key with this hash.
    pub(super) fn slot(hash: u32) -> Slot {
        Slot::at_least_one((hash % SLOTS + 1) as u16)
    }

    pub(super) fn add(&mut self, consumer: u64, name: &Arc<str>) {
        let numbers = self.numbers.entry(name.clone()).or_default();
        let number = numbers.free.pop_first().unwrap_or(numbers.end);
        numbers.end = numbers.end.max(number + 1);
        let placed = RingConsumer { name: name.clone(), number };
        for point in placed.points(self.points_per_consumer) {
            self.points.entry(point).or_default().push(consumer);
        }
        self.consumers.insert(consumer, placed);
    }

    pub(super) fn remove(&mut self, consumer: u64) {
        let Some(placed) = self.consumers.remove(&consumer) else { return };
        if let Some(numbers) = self.numbers.get_mut(&placed.name) {
            numbers.free.insert(placed.number);
            if numbers.free.len() == numbers.end as usize {
                self.numbers.remove(&placed.name);
            }
        }
        for point in placed.points(self.points_per_consumer) {
            if let Some(here) = self.points.get_mut(&point) {
                here.retain(|other| *other != consumer);
                if here.is_empty() {
                    self.points.remove(&point);
                }
            }
        }
    }

    pub(super) fn select(&self, slot: Slot) -> Option<u64> {
        let next = self.points.range(slot.number()..).next().or_else(|| self.points.first_key_value());
        next.and_then(|(_, here)| here.first().copied())
    }

    pub(super) fn owned_by(&self, consumer: u64) -> Vec<OwnedRange> {
        let points =
            self.consumers.get(&consumer).into_iter().flat_map(|placed| placed.points(self.points_per_consumer));
        let slot_after = |point: Option<(&u16, _)>| point.map_or(1, |(point, _)| u32::from(*point) + 1);
        let up_to = |point: u16| OwnedRange {
            first: slot_after(self.points.range(..point).next_back()),
            last: point.into(),
            consumer,
        };
        let rest = OwnedRange { first: slot_after(self.points.last_key_value()), last: SLOTS, consumer };
        let is_own = |one: &OwnedRange| {
            one.first <= one.last && self.select(Slot::at_least_one(one.last as u16)) == Some(consumer)
        };
        points.map(up_to).chain([rest]).filter(is_own).collect()
    }

    /// The slot ranges of all consumers, in ascending order.
    pub(super) fn owned(&self) -> Vec<OwnedRange> {
        let mut first = 1;
        let mut owned = Vec::new();
        for (point, here) in &self.points {
            owned.extend(here.first().map(|consumer| OwnedRange {
                first,
                last: u32::from(*point),
                consumer: *consumer,
            }));
            first = u32::from(*point) + 1;
        }
        // The ring wraps around after the last point.
        if let Some(here) = self.points.first_key_value().map(|(_, here)| here)
            && first <= SLOTS
        {
            owned.extend(here.first().map(|consumer| OwnedRange { first, last: SLOTS, consumer: *consumer }));
        }
        owned
    }
}

impl RingConsumer {
    fn points(&self, count: u32) -> impl Iterator<Item = u16> + '_ {
        (0..count).map(|point| {
            let text = format!("{}\0{}\0{point}", self.name, self.number);
            Ring::slot(murmur3(text.as_bytes())).number()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subscription::selector::ranges_of;

    fn check(ring: &Ring, expected: &[(u64, &[(u32, u32)])]) {
        let owned = ring.owned();
        for (consumer, ranges) in expected {
            assert_eq!(ranges_of(&owned, *consumer), *ranges, "consumer {consumer}");
        }
    }

    /// Expected values are from `ConsistentHashingStickyKeyConsumerSelector` of Pulsar 4.0.1, with three points per
    /// consumer.
    #[test]
    fn ring_matches_pulsar() {
        let mut ring = Ring::new(3);
        let [a, b, c]: [Arc<str>; 3] = ["a".into(), "b".into(), "c".into()];
        ring.add(1, &a);
        check(&ring, &[(1, &[(1, 65_535)])]);
        ring.add(2, &b);
        check(
            &ring,
            &[(1, &[(1, 4372), (29_846, 34_139), (53_483, 65_535)]), (2, &[(4373, 29_845), (34_140, 53_482)])],
        );
        // A second consumer with the same name.
        ring.add(3, &b);
        check(
            &ring,
            &[(2, &[(27_895, 29_845), (34_140, 38_314), (51_926, 53_482)]), (3, &[(4373, 27_894), (38_315, 51_925)])],
        );
        ring.add(4, &c);
        let with_all: [(u64, &[(u32, u32)]); 2] =
            [(3, &[(4373, 16_520), (22_979, 27_894), (49_371, 51_925)]), (4, &[(16_521, 22_978), (38_315, 49_370)])];
        check(&ring, &with_all);
        // The second consumer of that name keeps its number when the first leaves, and the next one takes the free
        // number.
        ring.remove(2);
        check(
            &ring,
            &[
                (1, &[(1, 4372), (27_895, 34_139), (51_926, 65_535)]),
                (3, &[(4373, 16_520), (22_979, 27_894), (49_371, 51_925)]),
                (4, &[(16_521, 22_978), (34_140, 49_370)]),
            ],
        );
        ring.add(5, &b);
        check(&ring, &with_all);
        check(&ring, &[(5, &[(27_895, 29_845), (34_140, 38_314), (51_926, 53_482)])]);
    }

    #[test]
    fn key_assignment_matches_pulsar() {
        let mut ring = Ring::new(100);
        for consumer in 1..=3 {
            ring.add(consumer, &format!("consumer-{consumer}").into());
        }
        let chosen: String = (0..40)
            .map(|n| ring.select(Ring::slot(murmur3(format!("key-{n}").as_bytes()))).unwrap().to_string())
            .collect();
        assert_eq!(chosen, "3313323113213122223131113333231332321221");
        for (key, slot) in [("", 1), ("a", 42_456), ("pulsar", 31_760), ("NONE_KEY", 56_505), ("äö", 28_179)] {
            assert_eq!(Ring::slot(murmur3(key.as_bytes())).number(), slot, "{key}");
        }
    }

    /// Removes 100 of 200 consumers, many of whose points collided. The expected digest is from Pulsar 4.0.1.
    #[test]
    fn colliding_points_are_resolved_as_in_pulsar() {
        let mut ring = Ring::new(100);
        for consumer in 0..200 {
            ring.add(consumer, &format!("x{consumer}").into());
        }
        (0..100).for_each(|consumer| ring.remove(consumer));
        let owned = ring.owned();
        let mut digest = 0i64;
        let mut count = 0;
        for consumer in 100..200u64 {
            for (first, last) in ranges_of(&owned, consumer) {
                let value = i64::from(first) * 7 + i64::from(last) + consumer as i64;
                digest = digest.wrapping_mul(31).wrapping_add(value);
                count += 1;
            }
        }
        assert_eq!((count, digest), (9184, 587_900_205_935_761_410));
    }
}
