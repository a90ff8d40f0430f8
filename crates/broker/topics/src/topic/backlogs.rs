//! What the subscriptions of a topic have left to consume, for quotas, expiry and statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use managed_ledger::leader_epoch::OffsetHistory;
use managed_ledger::{Position, Stats};
use policies::Effective;

use super::backlog_quota::{bytes_after, closed_ms_after};
use super::followers::Followers;
use super::stats::TopicCounters;
use super::subscriptions::Consuming;
use super::{Topic, TopicLog};
use crate::closed::{ClosedBacklog, SubscriptionBacklog};
use crate::stats::{Backlog, BacklogStart};
use crate::subscription::Subscription;

/// A read-only view of a topic's backlogs.
#[derive(Clone, Copy)]
pub(super) struct Backlogs<'a> {
    pub log: &'a TopicLog,
    consuming: &'a Consuming,
    followers: &'a Followers,
}

impl Topic {
    pub(super) fn backlogs(&self) -> Backlogs<'_> {
        Backlogs { log: &self.ledger, consuming: &self.consuming, followers: &self.followers }
    }
}

impl<'a> Backlogs<'a> {
    /// The unacknowledged entries that the subscription's consumers can receive.
    pub(super) fn entries(self, subscription: &Subscription) -> u64 {
        let trimmed = subscription.trimmed.as_ref().map_or(0, |trimmed| trimmed.size().0);
        self.followers.transactions.readable_backlog(self.log, subscription.cursor) + trimmed
    }

    /// Counts the subscription's messages as well as that is possible without a read.
    pub(super) fn messages(self, subscription: &Subscription, stored: &TopicCounters) -> Backlog {
        let (cursor, entries) = (subscription.cursor, self.entries(subscription));
        let messages = Backlog::estimate(entries, stored.messages_in, stored.entries_in);
        let has_markers = self.followers.transactions.is_tracking();
        let subscription = subscription.name.clone();
        let backlog = Backlog { subscription, entries, messages, is_exact: entries == 0, has_markers, start: None };
        let Some(log) = self.log.managed().filter(|_| entries > 0) else { return backlog };
        let Some(position) = log.nth_unacked(cursor, 1) else { return backlog };
        let later_entries = log.entries_after(position);
        if later_entries < stored.entries_in && stored.messages_in == stored.entries_in {
            return Backlog { is_exact: true, ..backlog };
        }
        let start = BacklogStart {
            position,
            locations: log.locations([position.ledger]),
            unacked: log.ack_set(cursor, position).map(|set| set.iter().map(|word| u64::from(word.count_ones())).sum()),
            later_entries,
            is_later_partly_acked: log.ack_sets(cursor).any(|(at, _)| at > position),
            next_index: log.next_index(),
            skipped: OffsetHistory::of(log).skipped().to_vec(),
        };
        Backlog { start: Some(Box::new(start)), ..backlog }
    }

    /// Estimates the size of the subscription's unacknowledged entries from the average size of the entries after its
    /// mark-delete position, as Pulsar does.
    pub(super) fn bytes(self, subscription: &Subscription, storage: &Stats) -> u64 {
        let Some((log, mark_delete)) = self.log.managed().zip(self.log.mark_delete(subscription.cursor)) else {
            return 0;
        };
        let (unacked, all) = (log.backlog_entries(subscription.cursor), log.entries_after(mark_delete).max(1));
        let in_log = u128::from(bytes_after(&storage.ledgers, mark_delete)) * u128::from(unacked) / u128::from(all);
        in_log as u64 + subscription.trimmed.as_ref().map_or(0, |trimmed| trimmed.size().1)
    }

    /// The backlogs as they are now, for the record of a closed topic. Until a survey has read its first message, each is
    /// as old as the end of its ledger.
    pub(super) fn when_closed(self, storage: &Stats, policies: &Effective, unix_ms: u64) -> Option<ClosedBacklog> {
        let slowest = self.slowest()?.1;
        let of_subscription = |one: &Subscription| {
            let closed_ms = closed_ms_after(&storage.ledgers, self.log.mark_delete(one.cursor)?);
            let (entries, since_ms) = (self.entries(one), closed_ms.unwrap_or(unix_ms));
            (one.durable && entries > 0).then(|| SubscriptionBacklog { name: one.name.clone(), entries, since_ms })
        };
        let subscriptions = self.consuming.subscriptions.values().filter_map(|one| of_subscription(one)).collect();
        ClosedBacklog::new(subscriptions, bytes_after(&storage.ledgers, slowest), policies)
    }

    /// The durable subscription that is furthest behind, and its mark-delete position.
    pub(super) fn slowest(self) -> Option<(&'a Arc<str>, Position)> {
        self.mark_deletes().min_by_key(|(_, mark_delete)| *mark_delete)
    }

    pub(super) fn slowest_replicator(self) -> Option<Position> {
        self.followers.replication.slowest(self.log)
    }

    /// The durable subscriptions whose mark-delete position is before `position`.
    pub(super) fn behind(self, position: Position) -> Vec<Arc<str>> {
        self.mark_deletes().filter(|(_, mark_delete)| *mark_delete < position).map(|(name, _)| name.clone()).collect()
    }

    /// The first entry of a durable subscription's backlog.
    pub(super) fn oldest(self, subscription: &Subscription) -> Option<Position> {
        let has_backlog = subscription.durable && self.entries(subscription) > 0;
        has_backlog.then(|| self.log.nth_unacked(subscription.cursor, 1)).flatten()
    }

    pub(super) fn all_oldest(self) -> BTreeMap<Arc<str>, Position> {
        self.consuming.subscriptions.values().filter_map(|one| Some((one.name.clone(), self.oldest(one)?))).collect()
    }

    fn mark_deletes(self) -> impl Iterator<Item = (&'a Arc<str>, Position)> {
        let durable = self.consuming.subscriptions.values().filter(|subscription| subscription.durable);
        durable.filter_map(move |one| Some((&one.name, self.log.mark_delete(one.cursor)?)))
    }
}
