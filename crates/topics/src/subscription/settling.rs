//! What is acknowledged, and what has to be sent again.

use managed_ledger::Position;

use super::consumer::Pending;
use super::{Consumer, Subscription};

impl Subscription {
    /// The entry is acknowledged, or (`remaining` > 0) only that many of its messages are not yet. True: dispatch may be
    /// possible again.
    pub(crate) fn acked(&mut self, key: u64, position: Position, remaining: u32, now_ms: u64) -> bool {
        self.counters.last_acked_ms = now_ms;
        let own = self.places.get(&key).copied();
        if let Some(place) = own {
            self.consumers[place].counters.last_acked_ms = now_ms;
        }
        if remaining == 0 {
            self.replay.remove(position);
            if !self.redeliveries.is_empty() {
                self.redeliveries.remove(&position);
            }
        }
        let holds = |consumer: &Consumer| consumer.pending.contains_key(&position);
        let owner = match own {
            Some(place) if holds(&self.consumers[place]) => Some(place),
            // Somebody may acknowledge what another got.
            _ => self.consumers.iter().position(holds),
        };
        let Some(place) = owner else { return false };
        let consumer = &mut self.consumers[place];
        let Pending { messages: before, key_slot } = consumer.pending[&position];
        let holder = consumer.key;
        if remaining == 0 {
            consumer.pending.remove(&position);
        } else if remaining < before {
            consumer.pending.insert(position, Pending { messages: remaining, key_slot });
        }
        let done = u64::from(before.saturating_sub(remaining));
        consumer.unacked -= done;
        consumer.counters.acked += done;
        self.counters.acked += done;
        self.unacked -= done;
        let free = remaining == 0 && self.release(holder, key_slot);
        self.unblock() || free
    }

    /// Everything up to and including `position` is acknowledged, by an operator or a cumulative acknowledgement.
    pub(crate) fn acked_up_to(&mut self, position: Position, now_ms: u64) {
        self.counters.last_acked_ms = now_ms;
        while let Some(first) = self.replay.first().filter(|first| *first <= position) {
            self.replay.remove(first);
        }
        self.redeliveries.retain(|other, _| *other > position);
        let mut released = Vec::new();
        for consumer in &mut self.consumers {
            let mut done = 0;
            consumer.pending.retain(|other, pending| {
                let keep = *other > position;
                if !keep {
                    done += u64::from(pending.messages);
                    released.extend(pending.key_slot.map(|slot| (consumer.key, slot)));
                }
                keep
            });
            consumer.unacked -= done;
            self.unacked -= done;
        }
        for (key, slot) in released {
            self.release(key, Some(slot));
        }
        self.unblock();
    }

    /// Sends again what this consumer has not acknowledged: all of it, or the positions named.
    pub(crate) fn redeliver(&mut self, key: u64, positions: Option<&[Position]>, epoch: Option<u64>) {
        let is_shared = self.is_shared();
        // Before its time has come the active consumer has nothing, and then it gets everything.
        let rewinds = self.is_in_charge(key) && self.due_ms().is_none();
        let Some(place) = self.places.get(&key).copied() else { return };
        let consumer = &mut self.consumers[place];
        consumer.epoch = consumer.epoch.max(epoch);
        match (is_shared, positions) {
            (false, _) if rewinds => self.rewind(),
            (false, _) => {}
            (true, None) => {
                let pending = std::mem::take(&mut consumer.pending);
                self.unacked -= std::mem::take(&mut consumer.unacked);
                for (position, pending) in pending {
                    *self.redeliveries.entry(position).or_default() += 1;
                    self.give_back(key, position, pending);
                }
            }
            (true, Some(positions)) => {
                for position in positions {
                    // What it does not hold is acknowledged, or somebody else's.
                    let consumer = &mut self.consumers[place];
                    let Some(pending) = consumer.pending.remove(position) else { continue };
                    consumer.unacked -= u64::from(pending.messages);
                    self.unacked -= u64::from(pending.messages);
                    *self.redeliveries.entry(*position).or_default() += 1;
                    self.give_back(key, *position, pending);
                }
            }
        }
        self.unblock();
    }

    /// Lets go on who has got rid of half of its limit. True: somebody was blocked and no longer is.
    pub(super) fn unblock(&mut self) -> bool {
        let mut freed = false;
        if self.blocked && self.unacked <= self.limits.unacked_per_subscription / 2 {
            self.blocked = false;
            freed = true;
        }
        for consumer in &mut self.consumers {
            if consumer.blocked && consumer.unacked <= self.limits.unacked_per_consumer / 2 {
                consumer.blocked = false;
                freed = true;
            }
        }
        freed
    }
}
