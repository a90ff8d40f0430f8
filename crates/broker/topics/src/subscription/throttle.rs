//! Enforces the dispatch rate limits of a subscription.

use std::sync::Arc;
use std::time::Duration;

use managed_ledger::ReadLimit;
use rate_limit::{Limit, Rates, SenderThrottle};

use super::Subscription;

/// A subscription's dispatch rate limiter. Entries are charged after they are sent, so a batch is sent whole and the
/// pause follows it.
pub(crate) struct Throttle {
    /// The subscription's own limit. The other limits in `sender_throttle` are shared.
    own: Arc<Limit>,
    sender_throttle: SenderThrottle,
    /// The number of messages in the last entry sent.
    messages_per_entry: u64,
    /// Throttling is suspended because the subscription has no backlog and only subscriptions with a backlog are
    /// throttled.
    pub is_suspended: bool,
}

impl Throttle {
    /// The time until which nothing may be sent, or `None` if the subscription is not throttled.
    pub(crate) fn throttled_until(&self, now: Duration) -> Option<Duration> {
        self.sender_throttle.throttled_until(now).filter(|_| !self.is_suspended)
    }

    /// Caps a read at what may be sent before the next pause, because any excess would have to be read again.
    pub(crate) fn cap_read(&self, now: Duration, limit: ReadLimit) -> ReadLimit {
        if self.is_suspended {
            return limit;
        }
        let (messages, bytes) = self.sender_throttle.capacity(now);
        let least = |most: usize, allowance: u64| most.min(usize::try_from(allowance).unwrap_or(usize::MAX)).max(1);
        let max_entries = least(limit.max_entries, messages / self.messages_per_entry);
        ReadLimit { max_entries, max_bytes: least(limit.max_bytes, bytes) }
    }

    /// Charges an entry that `shard` has sent. `counted` is the number of messages it counts as.
    pub(crate) fn charge(&mut self, now: Duration, shard: usize, counted: u64, bytes: u64) {
        if !self.is_suspended {
            self.messages_per_entry = counted.max(1);
            self.sender_throttle.charge(now, shard, counted, bytes);
        }
    }
}

impl Subscription {
    /// Applies the subscription's own rates and the limits it shares with other subscriptions.
    pub(crate) fn set_rates(&mut self, now: Duration, own: Rates, shared: &[Arc<Limit>]) {
        if !own.is_limited() && shared.is_empty() {
            self.throttle = None;
            return;
        }
        let throttle = self.throttle.get_or_insert_with(|| {
            let own = Arc::new(Limit::new(own));
            Box::new(Throttle {
                own,
                sender_throttle: SenderThrottle::new([].into()),
                messages_per_entry: 1,
                is_suspended: false,
            })
        });
        throttle.own.set(now, own);
        let own = own.is_limited().then_some(&throttle.own);
        throttle.sender_throttle.set_limits(own.into_iter().chain(shared).cloned().collect());
    }
}
