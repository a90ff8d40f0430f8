//! Holds a subscription to its limits.

use std::sync::Arc;
use std::time::Duration;

use managed_ledger::ReadLimit;
use rate_limit::{Limit, Pace, Rates};

use super::Subscription;

/// What is sent is charged afterwards, so that a batch goes out whole and is waited out.
pub(crate) struct Throttle {
    /// Its own limit; others it shares.
    own: Arc<Limit>,
    pace: Pace,
    /// In the entry that was sent last.
    messages_per_entry: u64,
    /// It has no backlog, and such are not held up.
    pub is_off: bool,
}

impl Throttle {
    /// Until when nothing may be sent.
    pub(crate) fn rests_until(&self, now: Duration) -> Option<Duration> {
        self.pace.rests_until(now).filter(|_| !self.is_off)
    }

    /// A read of more than may be sent before the next rest would have to be done again.
    pub(crate) fn worth_reading(&self, now: Duration, limit: ReadLimit) -> ReadLimit {
        if self.is_off {
            return limit;
        }
        let (messages, bytes) = self.pace.room(now);
        let least = |most: usize, room: u64| most.min(usize::try_from(room).unwrap_or(usize::MAX)).max(1);
        let max_entries = least(limit.max_entries, messages / self.messages_per_entry);
        ReadLimit { max_entries, max_bytes: least(limit.max_bytes, bytes) }
    }

    /// An entry was sent, by a shard of that number. `counted`: as how many messages it counts.
    pub(crate) fn charge(&mut self, now: Duration, shard: usize, counted: u64, bytes: u64) {
        if !self.is_off {
            self.messages_per_entry = counted.max(1);
            self.pace.charge(now, shard, counted, bytes);
        }
    }
}

impl Subscription {
    /// Puts these limits in force: its own, and those it shares.
    pub(crate) fn set_rates(&mut self, now: Duration, own: Rates, shared: &[Arc<Limit>]) {
        if !own.is_limited() && shared.is_empty() {
            self.throttle = None;
            return;
        }
        let throttle = self.throttle.get_or_insert_with(|| {
            let own = Arc::new(Limit::new(own));
            Box::new(Throttle { own, pace: Pace::new([].into()), messages_per_entry: 1, is_off: false })
        });
        throttle.own.set(now, own);
        let own = own.is_limited().then_some(&throttle.own);
        throttle.pace.set_limits(own.into_iter().chain(shared).cloned().collect());
    }
}
