//! The age of each subscription's backlog, for `exposeSubscriptionBacklogAgeInPrometheus`.

use std::collections::BTreeMap;
use std::sync::Arc;

use managed_ledger::{Entry, Now, Position};
use small_collections::OnDemand;

use super::peeks::Peek;
use super::{ShardContext, Topic};
use crate::subscription::Subscription;

/// What the last check has found, by subscription.
pub(super) type BacklogAges = OnDemand<BTreeMap<Arc<str>, OldestMessage>>;

#[derive(Clone, Copy)]
pub(super) struct OldestMessage {
    position: Position,
    published_ms: u64,
    checked_ms: u64,
}

impl Topic {
    /// Reads the first message of each backlog that has moved since the last check.
    pub(super) fn check_backlog_ages(&mut self, ctx: &mut ShardContext<'_>) {
        if !ctx.env.config.expose_backlog_ages || self.peeks.values().any(|peek| matches!(peek, Peek::Oldest(_))) {
            return;
        }
        let starts =
            self.consuming.subscriptions.values().filter_map(|one| Some((one.name.clone(), self.oldest(one)?)));
        let starts: BTreeMap<_, _> = starts.collect();
        self.maintenance.ages.retain(|name, _| starts.contains_key(name));
        for (name, position) in starts {
            match self.maintenance.ages.get_mut(&name) {
                Some(known) if known.position == position => known.checked_ms = ctx.now.unix_ms,
                _ => self.start_peek(position, Peek::Oldest(name), ctx),
            }
        }
    }

    /// An unreadable entry has no age.
    pub(super) fn oldest_message_read(&mut self, name: Arc<str>, entry: Option<Entry>, now: Now) {
        match entry.and_then(|entry| Some((entry.position, entry.facts.publish_time_ms?))) {
            Some((position, published_ms)) => {
                self.maintenance.ages.insert(name, OldestMessage { position, published_ms, checked_ms: now.unix_ms })
            }
            None => self.maintenance.ages.remove(&name),
        };
    }

    /// If the subscription has moved on, this is the age at the last check.
    pub(super) fn backlog_age_seconds(&self, subscription: &Subscription, now: Now) -> Option<u64> {
        let known = self.maintenance.ages.get(&subscription.name)?;
        let until_ms = if self.oldest(subscription)? == known.position { now.unix_ms } else { known.checked_ms };
        Some(until_ms.saturating_sub(known.published_ms) / 1000)
    }

    fn oldest(&self, subscription: &Subscription) -> Option<Position> {
        let has_backlog = subscription.durable && self.backlog_entries(subscription) > 0;
        has_backlog.then(|| self.ledger.nth_unacked(subscription.cursor, 1)).flatten()
    }
}
