//! Dispatch of messages that an open transaction has acknowledged. They are not delivered until the transaction ends.

use managed_ledger::Position;

use super::{Mode, ReadKind, Subscription};
use crate::work_queue::Return;

impl Subscription {
    /// Records that only `remaining` messages of the entry are neither acknowledged nor pending in a transaction. The
    /// others stop counting against the unacknowledged-message limits, so a transaction may exceed those limits. The
    /// entry and its key stay with the consumer. Returns true if dispatch may be possible again.
    pub(crate) fn reduce_unacked(&mut self, position: Position, remaining: u32) -> bool {
        let Some(done) = self.consumers.reduce(position, remaining) else { return false };
        self.count_acks(done.consumer, u64::from(done.messages));
        self.unblock(done.consumer)
    }

    /// Skips an entry whose unacknowledged messages are all pending in transactions.
    pub(crate) fn withhold(&mut self, kind: ReadKind, position: Position, key_hash: u32) {
        self.skip(kind, position);
        self.withheld.insert(position, key_hash);
    }

    /// Queues an entry for redelivery after a transaction that acknowledged part of it was aborted.
    pub(crate) fn send_again(&mut self, position: Position) {
        let withheld = self.withheld.remove(&position);
        if let Some(pending) = self.consumers.take(position) {
            self.attempts.count(position, Return::FAILURE, 0);
            self.queue_for_replay(position, pending);
            self.unblock(pending.consumer);
            return;
        }
        let slot = match (&self.mode, withheld) {
            (Some(Mode::KeyShared(keyed)), Some(key_hash)) => Some(keyed.selector.slot(key_hash)),
            (Some(Mode::Shared), Some(_)) => None,
            // Do not rewind: the entries that the consumer has received since would be delivered twice.
            (Some(Mode::Exclusive(_) | Mode::Failover(_)), _) if position < self.read_position => None,
            // The entry will be dispatched in the normal order anyway.
            _ => return,
        };
        self.replay.insert(position, slot);
        self.offer(slot);
    }

    /// Forgets a withheld entry that is now fully acknowledged.
    pub(crate) fn forget_withheld(&mut self, position: Position) {
        self.withheld.remove(&position);
    }
}
