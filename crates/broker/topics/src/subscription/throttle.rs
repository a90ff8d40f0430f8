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
    /// The topic's limit, whether or not it applies.
    of_topic: Arc<Limit>,
    sender_throttle: SenderThrottle,
    /// The pauses that the limits of the subscription, the topic and the broker have caused, by messages and by bytes.
    pub pauses: [[u64; 2]; 3],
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
            for (limit, exceeded) in self.sender_throttle.causes(now) {
                let level = [&self.own, &self.of_topic].into_iter().position(|one| Arc::ptr_eq(one, limit));
                for (count, is_exceeded) in self.pauses[level.unwrap_or(2)].iter_mut().zip(exceeded) {
                    *count += u64::from(is_exceeded);
                }
            }
        }
    }
}

impl Subscription {
    /// Applies the subscription's own rates and the limits it shares with other subscriptions.
    pub(crate) fn set_rates(&mut self, now: Duration, own: Rates, of_topic: &Arc<Limit>, shared: &[Arc<Limit>]) {
        if !own.is_limited() && shared.is_empty() {
            self.throttle = None;
            return;
        }
        let throttle = self.throttle.get_or_insert_with(|| {
            let own = Arc::new(Limit::new(own));
            Box::new(Throttle {
                own,
                of_topic: of_topic.clone(),
                pauses: Default::default(),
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
