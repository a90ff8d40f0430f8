//! The replay queue: entries to redeliver, and entries that were set aside before their first delivery.
//!
//! A *slot* is a bucket of message key hashes. Consumers are identified by their key in the shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use managed_ledger::Position;
use rustc_hash::FxHashMap;
use small_collections::StaticDefault;

use super::key_shared_state::Receiver;
use super::selector::{OwnedRange, Slot};

/// The entries to replay, ordered by position. On Key_Shared subscriptions each slot also has its own queue, which is
/// *offered* to the consumer that may receive its first entry. Dispatch therefore never scans entries that have to
/// wait.
///
/// Invariants: every position with a slot is in that slot's queue. No queue is empty. A consumer's `offers` are exactly
/// the first positions of the queues offered to it. `unclaimed` counts the positions in slots that no consumer owns.
#[derive(Default)]
pub(super) struct Replay {
    positions: BTreeMap<Position, Option<Slot>>,
    queues: BTreeMap<Slot, Queue>,
    offers: Offers,
    unclaimed: usize,
}

/// The first positions of the slot queues that each consumer may receive.
#[derive(Default)]
struct Offers {
    by_consumer: FxHashMap<u64, BTreeSet<Position>>,
    /// Each consumer's first offered position, unless the consumer was found not ready and has not been woken since.
    awake: BTreeMap<Position, u64>,
}

impl StaticDefault for Replay {
    fn static_default() -> &'static Self {
        static UNUSED: LazyLock<Replay> = LazyLock::new(Replay::default);
        &UNUSED
    }
}

/// The waiting entries of one slot.
struct Queue {
    positions: BTreeSet<Position>,
    /// The consumer that may receive the first entry.
    receiver: Receiver,
}

impl Queue {
    fn is_unclaimed(&self) -> bool {
        self.receiver == Receiver::Unassigned
    }
}

impl Replay {
    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    /// The number of entries that wait for a consumer to declare their hash range.
    pub(super) fn unclaimed(&self) -> usize {
        self.unclaimed
    }

    pub(super) fn first(&self) -> Option<Position> {
        self.positions.first_key_value().map(|(position, _)| *position)
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.positions.contains_key(&position)
    }

    /// Iterates over the entries from `position` on, with their slots.
    pub(super) fn from(&self, position: Position) -> impl Iterator<Item = (Position, Option<Slot>)> + '_ {
        self.positions.range(position..).map(|(position, slot)| (*position, *slot))
    }

    /// Whether the slot has waiting entries.
    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.queues.contains_key(&slot)
    }

    /// The slots in the range that have waiting entries.
    pub(super) fn slots_in(&self, owned: OwnedRange) -> impl Iterator<Item = Slot> {
        let first = Slot::at_least_one(u16::try_from(owned.first).unwrap_or(u16::MAX));
        self.queues.range(first..).map(|(slot, _)| *slot).take_while(move |slot| u32::from(slot.number()) <= owned.last)
    }

    /// Whether `position` is the first waiting entry of its slot.
    pub(super) fn is_first_of(&self, slot: Slot, position: Position) -> bool {
        self.queues.get(&slot).is_some_and(|queue| queue.positions.first() == Some(&position))
    }

    pub(super) fn offered_to(&self, slot: Slot) -> Option<u64> {
        self.queues.get(&slot).and_then(|queue| queue.receiver.consumer())
    }

    /// The first position offered to the consumer.
    fn first_for(&self, consumer: u64) -> Option<Position> {
        self.offers.by_consumer.get(&consumer).and_then(|offers| offers.first().copied())
    }

    /// Returns the next position from `from` on that is the first offer of an awake consumer, and that consumer.
    pub(super) fn next_awake(&self, from: Position) -> Option<(Position, u64)> {
        self.offers.awake.range(from..).next().map(|(position, consumer)| (*position, *consumer))
    }

    /// Skips the consumer whose first offer is `first` until [`Self::wake`] is called for it.
    pub(super) fn suspend(&mut self, first: Position) {
        self.offers.awake.remove(&first);
    }

    pub(super) fn wake(&mut self, consumer: u64) {
        if let Some(first) = self.first_for(consumer) {
            self.offers.awake.insert(first, consumer);
        }
    }

    pub(super) fn insert(&mut self, position: Position, slot: Option<Slot>) {
        self.positions.insert(position, slot);
        let Some(slot) = slot else { return };
        let queue =
            self.queues.entry(slot).or_insert(Queue { positions: BTreeSet::new(), receiver: Receiver::Draining });
        let before = queue.positions.first().copied();
        let is_new = queue.positions.insert(position);
        self.unclaimed += usize::from(is_new && queue.is_unclaimed());
        if before != Some(position) && queue.positions.first() == Some(&position) {
            move_offer(&mut self.offers, queue.receiver, before, Some(position));
        }
    }

    /// Removes an entry. Returns false if it was not in the queue.
    pub(super) fn remove(&mut self, position: Position) -> bool {
        let Some(slot) = self.positions.remove(&position) else { return false };
        if let Some(slot) = slot
            && let Some(queue) = self.queues.get_mut(&slot)
        {
            let was_first = queue.positions.first() == Some(&position);
            queue.positions.remove(&position);
            self.unclaimed -= usize::from(queue.is_unclaimed());
            let next = queue.positions.first().copied();
            if was_first {
                move_offer(&mut self.offers, queue.receiver, Some(position), next);
            }
            if next.is_none() {
                self.queues.remove(&slot);
            }
        }
        true
    }

    /// Offers the slot's waiting entries to `to`, and to no other consumer.
    pub(super) fn offer(&mut self, slot: Slot, to: Receiver) {
        let Some(queue) = self.queues.get_mut(&slot).filter(|queue| queue.receiver != to) else { return };
        let first = queue.positions.first().copied();
        move_offer(&mut self.offers, queue.receiver, first, None);
        move_offer(&mut self.offers, to, None, first);
        self.unclaimed -= if queue.is_unclaimed() { queue.positions.len() } else { 0 };
        queue.receiver = to;
        self.unclaimed += if queue.is_unclaimed() { queue.positions.len() } else { 0 };
    }
}

fn move_offer(offers: &mut Offers, receiver: Receiver, from: Option<Position>, to: Option<Position>) {
    let Some(consumer) = receiver.consumer() else { return };
    let offered = offers.by_consumer.entry(consumer).or_default();
    if let Some(first) = offered.first() {
        offers.awake.remove(first);
    }
    from.into_iter().for_each(|position| _ = offered.remove(&position));
    offered.extend(to);
    match offered.first() {
        Some(first) => _ = offers.awake.insert(*first, consumer),
        None => _ = offers.by_consumer.remove(&consumer),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(i64),
        Remove(i64),
        Offer(u16, Receiver),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0i64..40).prop_map(Step::Insert),
            (0i64..40).prop_map(Step::Remove),
            (1u16..5, receiver()).prop_map(|(slot, to)| Step::Offer(slot, to)),
        ]
    }

    fn receiver() -> impl Strategy<Value = Receiver> {
        prop_oneof![
            3 => (1u64..4).prop_map(Receiver::Consumer),
            1 => Just(Receiver::Draining),
            1 => Just(Receiver::Unassigned),
        ]
    }

    proptest! {
        /// Compares against a model without indexes. The slot of an entry is its number modulo 4, plus 1.
        #[test]
        fn offers_are_the_first_entries_of_slots(steps in prop::collection::vec(step(), 0..200)) {
            let mut replay = Replay::default();
            let mut entries: BTreeSet<i64> = BTreeSet::new();
            // An offer lasts only while the slot has waiting entries.
            let mut offered: BTreeMap<i64, Receiver> = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Insert(entry) => {
                        replay.insert(Position::new(1, entry), Some(Slot::at_least_one(entry as u16 % 4 + 1)));
                        entries.insert(entry);
                    }
                    Step::Remove(entry) => {
                        prop_assert_eq!(replay.remove(Position::new(1, entry)), entries.remove(&entry));
                    }
                    Step::Offer(slot, to) => {
                        replay.offer(Slot::at_least_one(slot), to);
                        offered.insert(i64::from(slot) - 1, to);
                    }
                }
                offered.retain(|group, _| entries.iter().any(|entry| entry % 4 == *group));
                prop_assert_eq!(replay.len(), entries.len());
                let is_unclaimed = |entry: &&i64| offered.get(&(**entry % 4)) == Some(&Receiver::Unassigned);
                prop_assert_eq!(replay.unclaimed(), entries.iter().filter(is_unclaimed).count());
                for consumer in 1..4 {
                    let groups = offered.iter().filter(|(_, to)| to.consumer() == Some(consumer)).map(|(group, _)| *group);
                    let firsts = groups.filter_map(|group| entries.iter().find(|entry| *entry % 4 == group));
                    let expected = firsts.min().map(|entry| Position::new(1, *entry));
                    prop_assert_eq!(replay.first_for(consumer), expected);
                }
            }
        }
    }
}
