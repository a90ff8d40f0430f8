//! The state that preserves per-key order on a Key_Shared subscription.
//!
//! Message keys are hashed into *slots*. A consumer, identified by its key in the shard, *holds* the entries it has
//! been sent and has not acknowledged.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use super::mixed_keys::Pin;
use super::selector::{OwnedRange, Selector, Slot, ranges_of};
use crate::consuming::KeySharedPolicy;
use crate::stats::DrainingHash;

/// Tracks which consumer has unacknowledged entries in which slots.
///
/// Invariant: at most one consumer holds entries of a slot, unless out-of-order delivery is allowed, in which case
/// nothing is tracked. When a slot moves to another consumer, it *drains*: its entries wait until the holder has
/// acknowledged or given up all that it holds. This follows Pulsar's PIP-379.
pub(super) struct KeySharedState {
    pub policy: KeySharedPolicy,
    pub selector: Selector,
    /// While it is set, it replaces the selector.
    pub pin: Option<Box<Pin>>,
    holders: FxHashMap<Slot, Holder>,
    /// For each consumer, the number of its slots that have finished draining.
    drained: FxHashMap<u64, u64>,
}

/// The consumer that holds entries of a slot, and how many.
struct Holder {
    consumer: u64,
    entries: u32,
    /// How often an entry could not be sent to the slot's new consumer because of this holder.
    blocked_attempts: u32,
}

/// The consumer that may be sent a slot's entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receiver {
    Consumer(u64),
    /// The slot's previous consumer still holds entries of it.
    Draining,
    /// No consumer owns the slot.
    Unassigned,
}

impl Receiver {
    pub(super) fn consumer(self) -> Option<u64> {
        match self {
            Receiver::Consumer(consumer) => Some(consumer),
            Receiver::Draining | Receiver::Unassigned => None,
        }
    }
}

impl KeySharedState {
    pub(super) fn new(policy: &KeySharedPolicy, ring_points: Option<u32>) -> Self {
        Self {
            policy: KeySharedPolicy { ranges: Vec::new(), ..policy.clone() },
            selector: Selector::new(policy.mode, ring_points),
            pin: None,
            holders: FxHashMap::default(),
            drained: FxHashMap::default(),
        }
    }

    pub(super) fn receiver(&self, slot: Slot) -> Receiver {
        match (self.selector.select(slot), self.holders.get(&slot)) {
            (None, _) => Receiver::Unassigned,
            (Some(consumer), Some(holder))
                if holder.consumer != consumer && !runtime::has_injected_bug("keys move without draining") =>
            {
                Receiver::Draining
            }
            (Some(consumer), _) => Receiver::Consumer(consumer),
        }
    }

    pub(super) fn holder(&self, slot: Slot) -> Option<u64> {
        self.holders.get(&slot).map(|holder| holder.consumer)
    }

    /// Records that an entry was sent to `consumer`, while no other one holds the slot.
    pub(super) fn hold(&mut self, slot: Slot, consumer: u64) {
        if self.policy.allow_out_of_order_delivery {
            return;
        }
        let holder = self.holders.entry(slot).or_insert(Holder { consumer, entries: 0, blocked_attempts: 0 });
        holder.entries += 1;
    }

    /// Counts an entry that could not be sent because its slot is draining.
    pub(super) fn count_blocked_attempt(&mut self, slot: Slot) {
        if let Some(holder) = self.holders.get_mut(&slot) {
            holder.blocked_attempts = holder.blocked_attempts.saturating_add(1);
        }
    }

    /// Records that the consumer acknowledged or gave up one entry. Returns true if it now holds no entry of the slot.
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

    /// Removes a consumer whose entries have all been released.
    pub(super) fn remove(&mut self, consumer: u64) {
        self.selector.remove(consumer);
        self.drained.remove(&consumer);
    }

    /// Forgets the holders of all slots.
    pub(super) fn forget_all(&mut self) {
        self.holders.clear();
        self.pin = None;
    }

    /// Inclusive ranges of slots by consumer.
    pub(super) fn ranges(&self, consumers: impl Iterator<Item = u64>) -> BTreeMap<u64, Vec<(u32, u32)>> {
        let mut owned: BTreeMap<u64, Vec<OwnedRange>> = consumers.map(|consumer| (consumer, Vec::new())).collect();
        for one in self.selector.owned() {
            owned.entry(one.consumer).or_default().push(one);
        }
        owned.into_iter().map(|(consumer, owned)| (consumer, ranges_of(&owned, consumer))).collect()
    }

    /// For each consumer, the slots in which it holds entries but which now belong to another consumer.
    pub(super) fn draining(&self) -> BTreeMap<u64, Vec<DrainingHash>> {
        let mut draining: BTreeMap<u64, Vec<DrainingHash>> = BTreeMap::new();
        let moved = self.holders.iter().filter(|(slot, holder)| self.selector.select(**slot) != Some(holder.consumer));
        for (slot, holder) in moved {
            draining.entry(holder.consumer).or_default().push(DrainingHash {
                hash: u32::from(slot.number()),
                unack_msgs: holder.entries,
                blocked_attempts: holder.blocked_attempts,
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
