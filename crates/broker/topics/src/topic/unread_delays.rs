//! Counts the delayed entries that are published while a subscription has no consumer. Nothing reads them, so its index
//! does not know them, and the statistics would take them for due.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::TopicLog;
use super::subscriptions::Consuming;
use crate::subscription::Subscription;

/// An entry counts as due up to this part of its delay early. That bounds the number of different times.
const PRECISION: u64 = 32;

/// The delayed messages that have arrived while a subscription had no consumer, by the name of that subscription.
#[derive(Default)]
pub(super) struct UnreadDelays(BTreeMap<Arc<str>, Unread>);

struct Unread {
    /// The number of entries that the topic had stored before the first of these.
    stored_before: u64,
    /// When a consumer had last asked for messages.
    flow_ms: u64,
    /// The number of entries for each time, in Unix milliseconds.
    due: BTreeMap<u64, u64>,
}

impl UnreadDelays {
    /// Takes note of an entry that is about to be stored. `stored` counts those since the topic was opened.
    pub(super) fn note(&mut self, deliver_at_ms: u64, consuming: &Consuming, log: &TopicLog, stored: u64, now_ms: u64) {
        let step_ms = 1u64 << (deliver_at_ms.saturating_sub(now_ms) / PRECISION).max(1).ilog2();
        self.0.retain(|name, unread| {
            let holds = |one: &Subscription| unread.holds_for(one, log.backlog_entries(one.cursor), stored);
            consuming.subscriptions.get(name).is_some_and(|one| holds(one))
        });
        for one in consuming.subscriptions.values().filter(|one| one.consumers().is_empty() && one.can_delay()) {
            let new = || Unread { stored_before: stored, flow_ms: one.counters.last_flow_ms, due: BTreeMap::new() };
            let due = &mut self.0.entry(one.name.clone()).or_insert_with(new).due;
            *due.entry(deliver_at_ms / step_ms * step_ms).or_default() += 1;
            while let Some(first) = due.first_entry().filter(|first| *first.key() <= now_ms) {
                first.remove();
            }
        }
    }

    /// Returns the entries of a backlog that are not due yet, including those in the subscription's index.
    pub(super) fn count(&self, subscription: &Subscription, backlog: u64, stored: u64, now_ms: u64) -> u64 {
        let unread = self.0.get(&subscription.name).filter(|unread| unread.holds_for(subscription, backlog, stored));
        let later: u64 = unread.map_or(0, |unread| unread.due.range(now_ms + 1..).map(|(_, count)| count).sum());
        backlog.min(later + subscription.delayed_count(backlog, now_ms))
    }
}

impl Unread {
    /// Whether none of the entries can have been read, skipped or expired.
    fn holds_for(&self, subscription: &Subscription, backlog: u64, stored: u64) -> bool {
        subscription.counters.last_flow_ms == self.flow_ms && backlog + self.stored_before >= stored
    }
}
