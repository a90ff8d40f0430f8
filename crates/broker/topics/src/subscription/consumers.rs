//! The consumers of a subscription: who can take something, whose turn it is, who holds which entry.
//!
//! What happens for a message looks at no consumer but those it concerns, and those on the way whose connections are full.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::LazyLock;

use managed_ledger::Position;
use rustc_hash::FxHashMap;
use small_collections::{FewMap, Unused};

use super::consumer::{Consumer, Pending, Rank};
use crate::outbound::{OutSlot, Outboxes};

/// How many consumers are asked for their permits before a read.
const ASKED: usize = 4;

/// Invariants: `willing` has exactly those with permits that are not blocked; the consumer of what is `pending` is there, and has the
/// position in its `sent`.
#[derive(Default)]
pub(crate) struct Consumers {
    by_key: FewMap<u64, Box<Consumer>>,
    /// Keys, the best priority first.
    order: Vec<u64>,
    willing: BTreeSet<Rank>,
    /// How many consumers each connection has.
    connections: FewMap<OutSlot, usize>,
    /// Shared and key_shared only: entries sent that are not acknowledged.
    pending: FxHashMap<Position, Pending>,
    /// Messages in `pending`.
    unacked: u64,
    /// Whose turn it is, and how many entries of it are used up. That consumer may have left.
    turn: Rank,
    turn_entries: usize,
    /// Who has come since the others were told that the topic has ended; `None`: nobody was told.
    untold: Option<Vec<u64>>,
}

/// In which order consumers stand. No two are equal.
pub(super) type Order = fn(&Consumer, &Consumer) -> Ordering;

impl Unused for Consumers {
    fn unused() -> &'static Self {
        static UNUSED: LazyLock<Consumers> = LazyLock::new(Consumers::default);
        &UNUSED
    }
}

impl Consumers {
    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The best priority first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.order.iter().map(|key| &*self.by_key[key])
    }

    pub(super) fn keys(&self) -> &[u64] {
        &self.order
    }

    /// Keys of those with the best priority.
    pub(super) fn best(&self) -> &[u64] {
        let best = self.iter().next().map(|first| first.priority);
        &self.order[..self.order.partition_point(|key| Some(self.by_key[key].priority) == best)]
    }

    pub(super) fn get(&self, key: u64) -> Option<&Consumer> {
        self.by_key.get(&key).map(Box::as_ref)
    }

    /// The only way to change a consumer. `None`: it is not there.
    pub(super) fn change<R>(&mut self, key: u64, change: impl FnOnce(&mut Consumer) -> R) -> Option<R> {
        let consumer = self.by_key.get_mut(&key)?;
        let was_willing = consumer.is_willing();
        let result = change(consumer);
        match (was_willing, consumer.is_willing()) {
            (false, true) => _ = self.willing.insert(consumer.rank()),
            (true, false) => _ = self.willing.remove(&consumer.rank()),
            (false, false) | (true, true) => {}
        }
        Some(result)
    }

    /// Adds one that has no permits yet.
    pub(super) fn insert(&mut self, consumer: Consumer, order: Order) {
        if self.is_empty() {
            self.turn = consumer.rank();
        }
        self.order.insert(self.place(&consumer, order), consumer.key);
        let others = self.connections.get(&consumer.slot).copied().unwrap_or(0);
        self.connections.insert(consumer.slot, others + 1);
        if let Some(untold) = &mut self.untold {
            untold.push(consumer.key);
        }
        self.by_key.insert(consumer.key, Box::new(consumer));
    }

    /// Removes one that holds nothing.
    pub(super) fn remove(&mut self, key: u64, order: Order) -> Option<Box<Consumer>> {
        self.order.remove(self.place(self.get(key)?, order));
        let consumer = self.by_key.remove(&key)?;
        self.willing.remove(&consumer.rank());
        if let Some(users @ 2..) = self.connections.remove(&consumer.slot) {
            self.connections.insert(consumer.slot, users - 1);
        }
        Some(consumer)
    }

    fn place(&self, consumer: &Consumer, order: Order) -> usize {
        self.order.partition_point(|other| order(&self.by_key[other], consumer).is_lt())
    }

    /// Those who have not heard that the topic has ended, and will now.
    pub(super) fn take_untold(&mut self) -> Vec<u64> {
        self.untold.replace(Vec::new()).unwrap_or_else(|| self.order.clone())
    }

    /// About how many messages of this weight could be sent, up to `most`. 0 is exact, and `topic` hears when connections have drained.
    pub(super) fn permits(&self, most: usize, weight: usize, topic: u64, out: &mut Outboxes) -> usize {
        // Thousands may share a connection that is full.
        if self.willing.len() > self.connections.len()
            && !self.connections.keys().any(|slot| out.admits(*slot, weight, topic))
        {
            return 0;
        }
        let willing = self.willing.range(self.turn..).chain(self.willing.range(..self.turn));
        let able = willing.map(|rank| &self.by_key[&rank.key]).filter(|one| one.is_able(weight, topic, out));
        let mut permits = 0usize;
        for (consumer, asked) in able.zip(1..) {
            permits = permits.saturating_add(usize::try_from(consumer.permits).unwrap_or(usize::MAX));
            if permits >= most || asked == ASKED {
                // Each of the others has one at least.
                return permits.saturating_add(self.willing.len() - asked).min(most);
            }
        }
        permits
    }

    pub(super) fn pass_turn(&mut self) {
        let next = self.willing.range((Excluded(self.turn), Unbounded)).next().or(self.willing.first());
        self.turn = next.copied().unwrap_or(self.turn);
        self.turn_entries = 0;
    }

    /// Who gets the next entry: round robin, `each` entries in a turn, in the first priority level that has somebody who `is_able`.
    pub(super) fn take_turn(&mut self, each: usize, mut is_able: impl FnMut(&Consumer) -> bool) -> Option<u64> {
        let mut is_able = |rank: &Rank| self.by_key.get(&rank.key).is_some_and(|consumer| is_able(consumer));
        let mut first = *self.willing.first()?;
        loop {
            let last = Rank { key: u64::MAX, ..first };
            let is_in_level = (first..=last).contains(&self.turn);
            if is_in_level && self.turn_entries < each && is_able(&self.turn) {
                self.turn_entries += 1;
                return Some(self.turn.key);
            }
            let behind = if is_in_level { self.turn } else { last };
            let level =
                self.willing.range((Excluded(behind), Included(last))).chain(self.willing.range(first..=behind));
            if let Some(chosen) = level.copied().find(&mut is_able) {
                (self.turn, self.turn_entries) = (chosen, 1);
                return Some(chosen.key);
            }
            first = *self.willing.range((Excluded(last), Unbounded)).next()?;
        }
    }

    pub(super) fn unacked(&self) -> u64 {
        self.unacked
    }

    /// In no order.
    pub(super) fn pending(&self) -> impl Iterator<Item = Position> {
        self.pending.keys().copied()
    }

    pub(super) fn holder(&self, position: Position) -> Option<u64> {
        self.pending.get(&position).map(|pending| pending.consumer)
    }

    /// An entry that nobody holds is being sent.
    pub(super) fn hold(&mut self, position: Position, pending: Pending) {
        let Some(consumer) = self.by_key.get_mut(&pending.consumer) else { return };
        if consumer.sent.len() > 2 * consumer.held + 16 {
            let mut sent = Vec::from(std::mem::take(&mut consumer.sent));
            sent.retain(|position| self.pending.get(position).is_some_and(|held| held.consumer == pending.consumer));
            // What was asked for again may have come to the same consumer.
            sent.sort_unstable();
            sent.dedup();
            consumer.sent = sent.into();
        }
        consumer.sent.push_back(position);
        consumer.held += 1;
        consumer.unacked += u64::from(pending.messages);
        self.unacked += u64::from(pending.messages);
        let before = self.pending.insert(position, pending);
        debug_assert!(before.is_none(), "{position} is sent while somebody holds it");
    }

    /// Only so many messages of the entry count any more. The part of it that has ceased to.
    pub(super) fn reduce(&mut self, position: Position, remaining: u32) -> Option<Pending> {
        let pending = self.pending.get_mut(&position)?;
        let messages = pending.messages.saturating_sub(remaining);
        pending.messages -= messages;
        self.by_key.get_mut(&pending.consumer)?.unacked -= u64::from(messages);
        self.unacked -= u64::from(messages);
        Some(Pending { messages, ..*pending })
    }

    /// Takes the entry from whoever holds it.
    pub(super) fn take(&mut self, position: Position) -> Option<Pending> {
        let pending = self.pending.remove(&position)?;
        let consumer = self.by_key.get_mut(&pending.consumer)?;
        consumer.held -= 1;
        consumer.unacked -= u64::from(pending.messages);
        self.unacked -= u64::from(pending.messages);
        if consumer.held == 0 {
            consumer.sent.clear();
        } else if consumer.sent.front() == Some(&position) {
            consumer.sent.pop_front();
        }
        Some(pending)
    }

    /// Takes those of the positions that the consumer holds, or all that it does.
    pub(super) fn take_from(&mut self, key: u64, positions: Option<&[Position]>) -> Vec<(Position, Pending)> {
        let positions = match positions {
            Some(positions) => positions.to_vec(),
            None => self.change(key, |consumer| std::mem::take(&mut consumer.sent).into()).unwrap_or_default(),
        };
        let take = |position| {
            self.holder(position).filter(|holder| *holder == key)?;
            Some((position, self.take(position)?))
        };
        positions.into_iter().filter_map(take).collect()
    }
}
