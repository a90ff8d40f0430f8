//! The age of each subscription's backlog, for `exposeSubscriptionBacklogAgeInPrometheus`.

use std::collections::BTreeMap;
use std::sync::Arc;

use managed_ledger::{Entry, Now, Position};
use small_collections::OnDemand;

use super::backlogs::Backlogs;
use crate::subscription::Subscription;

/// What the last check has found, by subscription.
#[derive(Default)]
pub(super) struct BacklogAges(OnDemand<BTreeMap<Arc<str>, OldestMessage>>);

#[derive(Clone, Copy)]
struct OldestMessage {
    position: Position,
    since_ms: u64,
    checked_ms: u64,
}

impl BacklogAges {
    /// Takes the first entry of each backlog, and returns those that must be read because it has moved.
    pub(super) fn check(&mut self, mut starts: BTreeMap<Arc<str>, Position>, now: Now) -> BTreeMap<Arc<str>, Position> {
        self.0.retain(|name, _| starts.contains_key(name));
        for (name, known) in self.0.iter_mut() {
            if starts.get(name) == Some(&known.position) {
                known.checked_ms = now.unix_ms;
                starts.remove(name);
            }
        }
        starts
    }

    /// An unreadable entry has no age.
    pub(super) fn on_read(&mut self, name: Arc<str>, entry: Option<Entry>, now: Now) {
        match entry.and_then(|entry| Some((entry.position, entry.stored_ms().or(entry.facts.publish_time_ms)?))) {
            Some((position, since_ms)) => {
                self.0.insert(name, OldestMessage { position, since_ms, checked_ms: now.unix_ms })
            }
            None => self.0.remove(&name),
        };
    }

    /// If the subscription has moved on, this is the age at the last check.
    pub(super) fn seconds(&self, backlogs: Backlogs<'_>, subscription: &Subscription, now: Now) -> Option<u64> {
        let known = self.0.get(&subscription.name)?;
        let until_ms = if backlogs.oldest(subscription)? == known.position { now.unix_ms } else { known.checked_ms };
        Some(until_ms.saturating_sub(known.since_ms) / 1000)
    }
}
