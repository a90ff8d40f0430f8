//! What keeps the order of keys on a key_shared subscription.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use super::selector::{Owned, Selector, Slot, ranges_of};
use crate::consuming::KeySharedPolicy;
use crate::stats::DrainingHash;

/// Who has unacknowledged entries of which slots.
///
/// Invariant: one consumer at most holds entries of a slot, unless order does not matter (then nothing is kept here). When a
/// slot is given to another consumer, its entries wait until the holder has acknowledged or lost all it has: the slot
/// drains. (PIP-379 of the original.)
pub(super) struct Keyed {
    pub policy: KeySharedPolicy,
    pub selector: Selector,
    holders: FxHashMap<Slot, Holder>,
    /// By consumer: slots that have drained.
    drained: FxHashMap<u64, u64>,
}

struct Holder {
    consumer: u64,
    entries: u32,
    /// How often an entry could not be sent to another consumer because of this one.
    turned_away: u32,
}

/// Who may be sent entries of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receiver {
    Consumer(u64),
    /// Its last consumer still has entries of it.
    Draining,
    /// No consumer has asked for it.
    Nobody,
}

impl Receiver {
    pub(super) fn consumer(self) -> Option<u64> {
        match self {
            Receiver::Consumer(consumer) => Some(consumer),
            Receiver::Draining | Receiver::Nobody => None,
        }
    }
}

impl Keyed {
    pub(super) fn new(policy: &KeySharedPolicy, ring_points: Option<u32>) -> Self {
        Self {
            policy: KeySharedPolicy { ranges: Vec::new(), ..policy.clone() },
            selector: Selector::new(policy.mode, ring_points),
            holders: FxHashMap::default(),
            drained: FxHashMap::default(),
        }
    }

    pub(super) fn receiver(&self, slot: Slot) -> Receiver {
        match (self.selector.select(slot), self.holders.get(&slot)) {
            (None, _) => Receiver::Nobody,
            (Some(consumer), Some(holder)) if holder.consumer != consumer => Receiver::Draining,
            (Some(consumer), _) => Receiver::Consumer(consumer),
        }
    }

    /// The consumer was sent an entry; it is the slot's [`Self::receiver`].
    pub(super) fn hold(&mut self, slot: Slot, consumer: u64) {
        if self.policy.allow_out_of_order_delivery {
            return;
        }
        let holder = self.holders.entry(slot).or_insert(Holder { consumer, entries: 0, turned_away: 0 });
        holder.entries += 1;
    }

    /// An entry of the slot could not be sent because it drains.
    pub(super) fn turn_away(&mut self, slot: Slot) {
        if let Some(holder) = self.holders.get_mut(&slot) {
            holder.turned_away = holder.turned_away.saturating_add(1);
        }
    }

    /// The consumer has acknowledged or lost one of its entries. True: it holds none of the slot any more.
    pub(super) fn release(&mut self, slot: Slot, consumer: u64) -> bool {
        let Some(holder) = self.holders.get_mut(&slot).filter(|holder| holder.consumer == consumer) else {
            return false;
        };
        holder.entries -= 1;
        if holder.entries > 0 {
            return false;
        }
        self.holders.remove(&slot);
        if self.selector.select(slot) != Some(consumer) {
            *self.drained.entry(consumer).or_default() += 1;
        }
        true
    }

    /// A consumer has gone, after all its entries were released.
    pub(super) fn remove(&mut self, consumer: u64) {
        self.selector.remove(consumer);
        self.drained.remove(&consumer);
    }

    /// Nothing is held by anybody.
    pub(super) fn forget_all(&mut self) {
        self.holders.clear();
    }

    /// Inclusive ranges of slots by consumer.
    pub(super) fn ranges(&self, consumers: impl Iterator<Item = u64>) -> BTreeMap<u64, Vec<(u32, u32)>> {
        let mut owned: BTreeMap<u64, Vec<Owned>> = consumers.map(|consumer| (consumer, Vec::new())).collect();
        for one in self.selector.owned() {
            owned.entry(one.consumer).or_default().push(one);
        }
        owned.into_iter().map(|(consumer, owned)| (consumer, ranges_of(&owned, consumer))).collect()
    }

    /// By consumer: slots that it holds, and that now belong to another.
    pub(super) fn draining(&self) -> BTreeMap<u64, Vec<DrainingHash>> {
        let mut draining: BTreeMap<u64, Vec<DrainingHash>> = BTreeMap::new();
        let moved = self.holders.iter().filter(|(slot, holder)| self.selector.select(**slot) != Some(holder.consumer));
        for (slot, holder) in moved {
            draining.entry(holder.consumer).or_default().push(DrainingHash {
                hash: u32::from(slot.number()),
                unack_msgs: holder.entries,
                blocked_attempts: holder.turned_away,
            });
        }
        draining.values_mut().for_each(|hashes| hashes.sort_unstable_by_key(|one| one.hash));
        draining
    }

    /// How many slots of this consumer have drained.
    pub(super) fn drained(&self, consumer: u64) -> u64 {
        self.drained.get(&consumer).copied().unwrap_or(0)
    }
}
