//! A shard's side of the outboxes, which are the send queues of the connections. It collects the output for each
//! connection in a *slot* and hands it over once, at the end of the shard's loop iteration.
//!
//! Topics are identified by their key in the shard. The *weight* of an item is the number of bytes it counts for
//! against the memory limits.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use rustc_hash::{FxHashMap, FxHashSet};
use tenant_budget::{Grant, Request};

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
    /// Topics that have messages for the outbox and wait for it to drain, or for its turn.
    waiting: WaitingTopics,
    turn: Option<Box<Turn>>,
}

/// The place of an empty outbox in the queue of the pool, for one message.
enum Turn {
    /// The waker resumes the waiting topics.
    Waiting(Request, Waker),
    /// `topic` has been admitted with the grant, and may have to read its message first.
    Granted { grant: Grant, topic: Option<u64> },
}

/// Wakes a shard for one of its outboxes.
struct Resumer {
    budget: Arc<OutboundBudget>,
    shard: usize,
    outbox: u64,
}

impl Wake for Resumer {
    fn wake(self: Arc<Self>) {
        self.budget.resume(1 << self.shard, self.outbox);
    }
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
    /// How many of `dirty` were handed over before the end of the loop iteration.
    handed_over: usize,
    /// Slots that may have a [`Turn::Granted`].
    granted: Vec<usize>,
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
            handed_over: 0,
            granted: Vec::new(),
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
                turn: None,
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
            Admission::WaitForBudget => self.takes_turn(slot, weight, topic),
        }
    }

    /// Whether `topic` has been refused by [`Self::admits`], and has not been resumed since.
    pub(crate) fn holds_back(&self, slot: OutSlot, topic: u64) -> bool {
        self.slots[slot.0].as_ref().is_some_and(|data| data.waiting.all.contains(&topic))
    }

    /// Asks the pool for the one message of an empty outbox.
    #[cold]
    fn takes_turn(&mut self, slot: OutSlot, weight: usize, topic: u64) -> bool {
        // The pool must know all that has been admitted.
        self.hand_over_all();
        let (budget, shard) = (Arc::clone(&self.budget), self.shard);
        loop {
            self.poll_turn(slot.0);
            let data = self.slot(slot);
            match data.turn.as_deref_mut() {
                Some(Turn::Granted { grant, topic: admitted }) if weight <= grant.amount() => {
                    *admitted = Some(topic);
                    return true;
                }
                Some(Turn::Granted { .. }) => data.turn = None,
                Some(Turn::Waiting(..)) => {
                    data.waiting.insert(topic);
                    return false;
                }
                None if data.outbox.share().would_grant(weight) => return true,
                None => {
                    let waker = Arc::new(Resumer { budget: Arc::clone(&budget), shard, outbox: data.outbox.id() });
                    data.turn = Some(Box::new(Turn::Waiting(data.outbox.share().acquire(weight), waker.into())));
                }
            }
        }
    }

    fn poll_turn(&mut self, index: usize) {
        if let Some(turn) = self.slot(OutSlot(index)).turn.as_deref_mut()
            && let Turn::Waiting(request, waker) = &mut *turn
            && let Poll::Ready(grant) = Pin::new(request).poll(&mut Context::from_waker(waker))
        {
            *turn = Turn::Granted { grant, topic: None };
            self.granted.push(index);
        }
    }

    /// Gives back the grants that no message has used, unless their topic is reading one.
    pub(crate) fn release_grants(&mut self, is_reading: impl Fn(u64) -> bool) {
        self.granted.retain(|index| {
            let Some(slot) = &mut self.slots[*index] else { return false };
            slot.turn.take_if(|turn| matches!(**turn, Turn::Granted { topic, .. } if !topic.is_some_and(&is_reading)));
            matches!(slot.turn.as_deref(), Some(Turn::Granted { .. }))
        });
    }

    /// Returns the first topics that wait for this outbox. [`Self::next_resumed`] returns the others.
    pub(crate) fn resumed(&mut self, outbox: u64) -> Vec<u64> {
        let Some(index) = self.by_id.get(&outbox).copied() else { return Vec::new() };
        self.poll_turn(index);
        self.resume(index)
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

    /// Whether this loop iteration has produced no output for any connection.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirty.is_empty()
    }

    /// Hands all items to their outboxes. Returns the topics that can resume because their outbox has drained
    /// meanwhile.
    pub(crate) fn flush(&mut self) -> Vec<u64> {
        self.hand_over_all();
        self.dirty.clear();
        self.handed_over = 0;
        let mut resumed = Vec::new();
        for (index, left) in std::mem::take(&mut self.congested) {
            if self.slots[index].as_ref().is_some_and(|slot| !slot.outbox.await_drained(self.shard, left)) {
                resumed.extend(self.resume(index));
            }
        }
        resumed
    }

    fn hand_over_all(&mut self) {
        for at in self.handed_over..self.dirty.len() {
            self.hand_over(self.dirty[at]);
        }
        self.handed_over = self.dirty.len();
    }

    fn hand_over(&mut self, index: usize) {
        // A slot may have been released after it became dirty.
        if let Some(slot) = &mut self.slots[index] {
            let is_used = slot.turn.is_some() && slot.items.iter().any(|item| matches!(item, Outgoing::Message(_)));
            slot.outbox.push_all(&mut slot.items);
            self.bytes -= std::mem::take(&mut slot.bytes);
            // The outbox has been charged for the message instead.
            slot.turn.take_if(|turn| is_used && matches!(**turn, Turn::Granted { .. }));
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
