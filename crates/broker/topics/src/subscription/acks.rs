//! Applies acknowledgements and redelivery requests to a subscription's dispatch state. A `key` parameter identifies a
//! consumer in the shard.

use managed_ledger::Position;

use super::Subscription;
use super::consumer::Pending;
use crate::work_queue::Return;

impl Subscription {
    /// Records an acknowledgement that leaves `remaining` messages of the entry unacknowledged. Returns true if
    /// dispatch may be possible again.
    pub(crate) fn acked(&mut self, key: u64, position: Position, remaining: u32, now_ms: u64) -> bool {
        self.counters.individual_acks += 1;
        self.note_ack(key, now_ms);
        let was_waiting = remaining == 0 && self.replay.if_used().is_some_and(|replay| replay.remove(position));
        if remaining == 0 {
            self.forget_attempt(position);
        }
        if remaining > 0 {
            return self.reduce_unacked(position, remaining);
        }
        // A consumer may acknowledge an entry that was sent to another consumer.
        let Some(done) = self.consumers.take(position) else { return was_waiting };
        self.count_acks(done.consumer, u64::from(done.messages));
        self.settled(done)
    }

    /// Records the time of a consumer's acknowledgement for the statistics.
    #[inline]
    pub(crate) fn note_ack(&mut self, key: u64, now_ms: u64) {
        self.counters.last_acked_ms = now_ms;
        self.consumers.change(key, |consumer| consumer.counters.last_acked_ms = now_ms);
    }

    /// Releases an entry that its consumer no longer holds. Returns true if dispatch may be possible again.
    fn settled(&mut self, done: Pending) -> bool {
        let free = self.release(done.consumer, done.key_slot);
        self.unblock(done.consumer) || free
    }

    /// Everything up to and including `position` is acknowledged, by an operator or a cumulative acknowledgement.
    pub(crate) fn acked_up_to(&mut self, position: Position, now_ms: u64) {
        self.counters.last_acked_ms = now_ms;
        self.forget_through(position);
        if let Some(delayed) = &mut self.delays {
            delayed.index.acked_up_to(position);
        }
    }

    /// Stops tracking all entries up to and including `position`, so that none is awaited or redelivered.
    pub(super) fn forget_through(&mut self, position: Position) {
        while let Some(first) = self.replay.first().filter(|first| *first <= position) {
            self.replay.remove(first);
        }
        if let Some(attempts) = self.attempts.if_used() {
            attempts.forget_through(position, |_| false);
        }
        let done: Vec<Position> = self.consumers.pending().filter(|other| *other <= position).collect();
        for position in done {
            if let Some(done) = self.consumers.take(position) {
                self.settled(done);
            }
        }
    }

    /// Redelivers the consumer's unacknowledged entries: those in `positions`, or all if it is `None`.
    pub(crate) fn redeliver(&mut self, key: u64, positions: Option<&[Position]>, epoch: Option<u64>) {
        let is_shared = self.is_shared();
        // During the failover delay the active consumer has received nothing, and afterwards it receives everything
        // anyway.
        let rewinds = self.may_control_subscription(key) && self.due_ms().is_none();
        if self.consumers.change(key, |consumer| consumer.epoch = consumer.epoch.max(epoch)).is_none() {
            return;
        }
        if is_shared {
            // Without a delay, the time does not matter.
            self.take_back(key, positions, Return::FAILURE, 0);
        } else if rewinds {
            self.rewind();
        }
    }

    /// Unblocks the subscription and the consumer if their unacknowledged messages are down to half of their limits.
    /// Returns true if either was unblocked.
    pub(super) fn unblock(&mut self, key: u64) -> bool {
        let mut freed = self.review_turn();
        if self.blocked && self.consumers.unacked() <= self.limits.unacked_per_subscription / 2 {
            self.blocked = false;
            freed = true;
        }
        let half = self.limits.unacked_per_consumer / 2;
        if self.consumers.get(key).is_some_and(|consumer| consumer.blocked && consumer.unacked <= half) {
            self.consumers.change(key, |consumer| consumer.blocked = false);
            self.wake(key);
            freed = true;
        }
        freed
    }
}
