//! Messages that a transaction has acknowledged: nobody's until it ends.

use managed_ledger::Position;

use super::{Mode, ReadKind, Subscription};

impl Subscription {
    /// Only so many messages of the entry are neither acknowledged nor held. The others count against no limit, so that a transaction
    /// may be larger than those; but the entry stays with its consumer, and so does its key. True: dispatch may be possible again.
    pub(crate) fn held_but(&mut self, position: Position, remaining: u32) -> bool {
        let Some(done) = self.consumers.reduce(position, remaining) else { return false };
        self.count_acks(done.consumer, u64::from(done.messages));
        self.unblock(done.consumer)
    }

    /// All that is left of the entry is held: reading goes on behind it.
    pub(crate) fn withhold(&mut self, kind: ReadKind, position: Position, key_hash: u32) {
        self.skip(kind, position);
        self.withheld.insert(position, key_hash);
    }

    /// A transaction that held something of the entry is aborted.
    pub(crate) fn send_again(&mut self, position: Position) {
        let withheld = self.withheld.remove(&position);
        if let Some(pending) = self.consumers.take(position) {
            *self.redeliveries.entry(position).or_default() += 1;
            self.give_back(position, pending);
            self.unblock(pending.consumer);
            return;
        }
        let slot = match (&self.mode, withheld) {
            (Some(Mode::KeyShared(keyed)), Some(key_hash)) => Some(keyed.selector.slot(key_hash)),
            (Some(Mode::Shared), Some(_)) => None,
            // No rewind: what the consumer has got since would come twice.
            (Some(Mode::Exclusive(_) | Mode::Failover(_)), _) if position < self.read_position => None,
            // It waits for its turn anyway.
            _ => return,
        };
        self.replay.insert(position, slot);
        self.offer(slot);
    }

    /// Nothing of the entry is left to be sent.
    pub(crate) fn forget_withheld(&mut self, position: Position) {
        self.withheld.remove(&position);
    }
}
