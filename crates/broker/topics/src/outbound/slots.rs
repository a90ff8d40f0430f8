//! A shard's side of the outboxes, which are the send queues of the connections. It collects the output for each
//! connection in a *slot* and hands it over once, at the end of the shard's loop iteration.
//!
//! Topics are identified by their key in the shard. The *weight* of an item is the number of bytes it counts for
//! against the memory limits.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::outbound::{Admission, OutboundBudget, Outbox, Outgoing};

/// The index of the slot of an outbox that this shard uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct OutSlot(usize);

/// This shard's state for one outbox.
struct Slot {
    outbox: Arc<Outbox>,
    /// The number of this shard's producers and consumers that use the outbox.
    users: usize,
    /// The output of the current loop iteration, not handed over yet.
    items: Vec<Outgoing>,
    /// The total weight of `items`.
    bytes: usize,
    /// Topics that have messages for the outbox and wait for it to drain.
    waiting: WaitingTopics,
}

/// How many waiting topics resume at once when a connection has drained. The others follow while it has capacity;
/// otherwise thousands of topics would each read part of their backlog and discard it.
const RESUMED_AT_ONCE: usize = 8;

/// A FIFO set of waiting topics. Order matters because the first topics may use up all the capacity.
#[derive(Default)]
struct WaitingTopics {
    order: VecDeque<u64>,
    all: FxHashSet<u64>,
    /// The number of topics at the front that were already waiting when the connection last drained.
    due: usize,
}

impl WaitingTopics {
    /// Returns true if the topic was not already waiting.
    fn insert(&mut self, topic: u64) -> bool {
        let is_new = self.all.insert(topic);
        self.order.extend(is_new.then_some(topic));
        is_new
    }

    fn next_due(&mut self) -> Option<u64> {
        self.due = self.due.checked_sub(1)?;
        let topic = self.order.pop_front()?;
        self.all.remove(&topic);
        if self.order.is_empty() && self.order.capacity() > RESUMED_AT_ONCE {
            *self = WaitingTopics::default();
        }
        Some(topic)
    }
}

/// The outboxes that one shard uses, with the output of the current loop iteration.
pub(crate) struct Outboxes {
    shard: usize,
    slots: Vec<Option<Slot>>,
    /// The indexes of unused slots.
    free: Vec<usize>,
    /// Maps outbox ids to slot indexes.
    by_id: FxHashMap<u64, usize>,
    /// Slots with items.
    dirty: Vec<usize>,
    /// Slots found congested in this loop iteration, each with the byte count it must drain to.
    congested: Vec<(usize, usize)>,
    /// Slots that have drained and may have more topics to resume, served round-robin.
    resuming: VecDeque<usize>,
    budget: Arc<OutboundBudget>,
    /// Bytes in all slots that are not handed over yet.
    bytes: usize,
    /// Topics that wait for memory that other connections hold.
    starved: FxHashSet<u64>,
    /// Set if a topic was added to `starved` in this loop iteration: the usage of the budget at which to retry.
    retry_at: Option<usize>,
}

impl Outboxes {
    pub(crate) fn new(shard: usize, budget: Arc<OutboundBudget>) -> Self {
        Self {
            shard,
            slots: Vec::new(),
            free: Vec::new(),
            by_id: FxHashMap::default(),
            dirty: Vec::new(),
            congested: Vec::new(),
            resuming: VecDeque::new(),
            budget,
            bytes: 0,
            starved: FxHashSet::default(),
            retry_at: None,
        }
    }

    /// Adds a user of the outbox. Each call must be matched by one [`Self::release`].
    pub(crate) fn register(&mut self, outbox: &Arc<Outbox>) -> OutSlot {
        let index = *self.by_id.entry(outbox.id()).or_insert_with(|| {
            let slot = Slot {
                outbox: outbox.clone(),
                users: 0,
                items: Vec::new(),
                bytes: 0,
                waiting: WaitingTopics::default(),
            };
            match self.free.pop() {
                Some(index) => {
                    self.slots[index] = Some(slot);
                    index
                }
                None => {
                    self.slots.push(Some(slot));
                    self.slots.len() - 1
                }
            }
        });
        self.slot(OutSlot(index)).users += 1;
        OutSlot(index)
    }

    pub(crate) fn release(&mut self, slot: OutSlot) {
        self.slot(slot).users -= 1;
        if self.slot(slot).users == 0 {
            // The last user's pending items must still be sent.
            self.hand_over(slot.0);
            if let Some(slot_data) = self.slots[slot.0].take() {
                self.by_id.remove(&slot_data.outbox.id());
                self.free.push(slot.0);
            }
        }
    }

    fn slot(&mut self, slot: OutSlot) -> &mut Slot {
        self.slots[slot.0].as_mut().expect("a slot lives as long as its users, and only they name it")
    }

    pub(crate) fn outbox(&mut self, slot: OutSlot) -> &Arc<Outbox> {
        &self.slot(slot).outbox
    }

    pub(crate) fn push(&mut self, slot: OutSlot, item: Outgoing) {
        let weight = item.weight();
        self.bytes += weight;
        let data = self.slot(slot);
        data.bytes += weight;
        data.items.push(item);
        if data.items.len() == 1 {
            self.dirty.push(slot.0);
        }
    }

    /// Pushes an item to a connection that may have no producer or consumer on this shard.
    pub(crate) fn push_to_outbox(&mut self, outbox: &Arc<Outbox>, item: Outgoing) {
        let slot = self.register(outbox);
        self.push(slot, item);
        self.release(slot);
    }

    /// Hands over the slot's items before the loop iteration ends, so that a reply sent in this iteration cannot
    /// overtake them.
    pub(crate) fn flush_slot(&mut self, slot: OutSlot) {
        self.hand_over(slot.0);
    }

    /// Whether the connection can take a message of this weight. If not, `topic` is resumed when a retry is worthwhile.
    pub(crate) fn admits(&mut self, slot: OutSlot, weight: usize, topic: u64) -> bool {
        let unflushed = self.bytes;
        let data = self.slot(slot);
        match data.outbox.admits(weight, data.bytes, unflushed) {
            Admission::Yes => true,
            Admission::WaitForDrain(left) => {
                if data.waiting.insert(topic) {
                    self.congested.push((slot.0, left));
                }
                false
            }
            Admission::WaitForBudget => {
                let retry_at = data.outbox.retry_at(weight, unflushed);
                self.retry_at = self.retry_at.max(Some(retry_at));
                self.starved.insert(topic);
                false
            }
        }
    }

    /// Returns the first topics that wait for this outbox. [`Self::next_resumed`] returns the others.
    pub(crate) fn resumed(&mut self, outbox: u64) -> Vec<u64> {
        self.by_id.get(&outbox).copied().map_or_else(Vec::new, |index| self.resume(index))
    }

    fn resume(&mut self, index: usize) -> Vec<u64> {
        let stalled = &mut self.slot(OutSlot(index)).waiting;
        stalled.due = stalled.order.len();
        let first = std::iter::from_fn(|| stalled.next_due()).take(RESUMED_AT_ONCE).collect();
        if stalled.due > 0 && !self.resuming.contains(&index) {
            self.resuming.push_back(index);
        }
        first
    }

    /// Whether [`Self::next_resumed`] may return a topic.
    pub(crate) fn is_resuming(&self) -> bool {
        !self.resuming.is_empty()
    }

    /// Returns another waiting topic whose connection has drained and still has capacity.
    pub(crate) fn next_resumed(&mut self) -> Option<u64> {
        while let Some(index) = self.resuming.pop_front() {
            let Some(slot) = self.slots[index].as_mut().filter(|slot| slot.waiting.due > 0) else { continue };
            if let Admission::WaitForDrain(left) =
                slot.outbox.admits(Outgoing::message_weight(0), slot.bytes, self.bytes)
            {
                self.congested.push((index, left));
                continue;
            }
            self.resuming.push_back(index);
            return slot.waiting.next_due();
        }
        None
    }

    /// Takes the topics that wait for memory that other connections hold.
    pub(crate) fn starved(&mut self) -> Vec<u64> {
        if self.starved.is_empty() {
            return Vec::new();
        }
        // A topic that is denied again registers again.
        self.budget.stop_waiting(self.shard);
        self.starved.drain().collect()
    }

    /// Whether this loop iteration has produced no output for any connection.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirty.is_empty()
    }

    /// Hands all items to their outboxes. Returns the topics that can resume because their outbox has drained
    /// meanwhile.
    pub(crate) fn flush(&mut self) -> Vec<u64> {
        for at in 0..self.dirty.len() {
            self.hand_over(self.dirty[at]);
        }
        self.dirty.clear();
        if let Some(retry_at) = self.retry_at.take() {
            self.budget.await_budget(self.shard, retry_at);
        }
        let mut resumed = Vec::new();
        for (index, left) in std::mem::take(&mut self.congested) {
            if self.slots[index].as_ref().is_some_and(|slot| !slot.outbox.await_drained(self.shard, left)) {
                resumed.extend(self.resume(index));
            }
        }
        resumed
    }

    fn hand_over(&mut self, index: usize) {
        // A slot may have been released after it became dirty.
        if let Some(slot) = &mut self.slots[index] {
            slot.outbox.push_all(&mut slot.items);
            self.bytes -= std::mem::take(&mut slot.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_resume_in_the_order_in_which_they_stalled() {
        let mut stalled = WaitingTopics::default();
        assert_eq!([9, 2, 9, 5, 1].map(|topic| stalled.insert(topic)), [true, true, false, true, true]);
        stalled.due = 4;
        assert_eq!(stalled.next_due(), Some(9));
        assert!(stalled.insert(9), "it waits again, after the others and for the next drain");
        assert_eq!(std::iter::from_fn(|| stalled.next_due()).collect::<Vec<_>>(), [2, 5, 1]);
    }
}
