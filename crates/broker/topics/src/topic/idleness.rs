//! Unused topics: deletes them if the policies say so, or closes them to free memory.
//!
//! A topic is *unused* while it has no clients and no operation in flight, and *inactive* if its subscriptions also
//! meet the deletion policy's condition. It is *idle* when it has had no event for a few ticks (rounds of periodic
//! maintenance, normally one a second).

use std::time::Duration;

use broker_types::{BrokerError, InactiveMode, InactiveTopics, is_system};
use managed_ledger::RetentionTime;
use managed_ledger::discarding::{Permit, Reason, ReasonKind, Unit};
use policies::InactiveTopicDeleteMode;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

use super::confirming::Decision;
use super::followers::Follower;
use super::resuming_readers::awaits_readers;
use super::subscriptions::Consuming;
use super::{ShardContext, State, Topic};
use crate::options::{Passive, SubscriptionFlag, TopicFlag};

/// Since when a topic has been unused and inactive, in monotonic milliseconds; `None` if it is not.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Idleness {
    unused_since_ms: Option<u64>,
    inactive_since_ms: Option<u64>,
    /// For how many seconds it had been inactive before it was opened. That counts until it has a producer.
    earlier_s: u32,
    has_had_producer: bool,
    /// Its deletion is tried at each tick.
    is_due: bool,
}

impl Idleness {
    pub(super) fn note_producer(&mut self) {
        *self = Idleness { unused_since_ms: self.unused_since_ms, has_had_producer: true, ..Idleness::default() };
    }

    pub(super) fn inactive_since_ms(&self) -> Option<u64> {
        self.inactive_since_ms
    }

    /// Continues the inactivity of a topic that was evicted.
    pub(super) fn resume(&mut self, inactive_since_ms: u64) {
        (self.inactive_since_ms, self.is_due) = (Some(inactive_since_ms), true);
    }

    pub(super) fn add_earlier(&mut self, duration: Duration) {
        if !self.has_had_producer {
            (self.earlier_s, self.is_due) = (u32::try_from(duration.as_secs()).unwrap_or(u32::MAX), true);
        }
    }
}

/// The number of further ticks until a topic counts as idle.
#[derive(Default)]
pub(crate) struct Activity(u8);

impl Activity {
    /// Long enough for the follow-up work of an event: a lazy cursor write, or the wait for the last receipts.
    const TICKS: u8 = 4;

    /// Records activity. Returns true if the topic was idle.
    pub(crate) fn touch(&mut self) -> bool {
        std::mem::replace(&mut self.0, Self::TICKS) == 0
    }

    /// Records a tick. Returns true if the topic is still active.
    pub(crate) fn tick(&mut self) -> bool {
        self.0 = self.0.saturating_sub(1);
        self.0 > 0
    }
}

/// A topic that is being closed for inactivity. The receiver deletes it, unless it finds that somebody has configured it.
pub struct InactiveTopicDeletion {
    pub topic: TopicName,
    pub closed: oneshot::Receiver<Result<crate::ClosedTopic, BrokerError>>,
    pub permit: Permit,
    /// What its deletion discards.
    pub contents: [(Unit, u64); 3],
    /// Whether users have given it properties.
    pub has_properties: bool,
}

impl Consuming {
    fn has_only_passive_consumers(&self) -> bool {
        self.subscriptions.values().all(|subscription| {
            let consumers = subscription.consumers();
            let applies =
                |passive| passive == Passive::Always || SubscriptionFlag::Temporary.is_in(&subscription.properties);
            !consumers.is_empty() && consumers.iter().all(|consumer| consumer.passive.is_some_and(applies))
        })
    }
}

impl Topic {
    /// To be called once a second.
    pub(super) fn note_idleness(&mut self, ctx: &ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let since = |since: Option<u64>, holds: bool| holds.then(|| since.unwrap_or(now_ms));
        let is_unused = self.is_unused();
        let policy = self.inactivity(ctx);
        let is_inactive = policy.is_some_and(|policy| self.is_inactive(policy.mode, ctx));
        self.maintenance.idleness = Idleness {
            unused_since_ms: since(self.maintenance.idleness.unused_since_ms, is_unused),
            inactive_since_ms: since(self.maintenance.idleness.inactive_since_ms, is_inactive),
            ..self.maintenance.idleness
        };
        if !self.consuming.subscriptions.is_empty() || self.fetching.is_some() {
            self.maintenance.idleness.earlier_s = 0;
        }
    }

    pub(crate) fn is_deletion_due(&self) -> bool {
        self.maintenance.idleness.is_due
    }

    /// The topic's policy for deletion when inactive; `None` if it is never deleted for that.
    fn inactivity(&self, ctx: &ShardContext<'_>) -> Option<InactiveTopics> {
        let broker = ctx.env.config.inactive_topics.filter(|_| !self.is_for_survey)?;
        let policy = self.policies.inactive_topics;
        policy.delete_while_inactive.then(|| InactiveTopics {
            mode: match policy.inactive_topic_delete_mode {
                InactiveTopicDeleteMode::DeleteWhenNoSubscriptions => InactiveMode::WithoutSubscriptions,
                InactiveTopicDeleteMode::DeleteWhenSubscriptionsCaughtUp => InactiveMode::CaughtUp,
            },
            max_inactive_duration: Duration::from_secs(u64::from(policy.max_inactive_duration_seconds)),
            ..broker
        })
    }

    /// Whether no client is connected and no operation is in flight.
    pub(super) fn is_unused(&self) -> bool {
        self.consuming.consumers.is_empty() && self.is_at_rest()
    }

    fn is_inactive(&self, mode: InactiveMode, ctx: &ShardContext<'_>) -> bool {
        let is_unread = || match self.consuming.consumers.is_empty() {
            true => self.is_without_readers(mode),
            // A topic that knows idempotent producers stays, because its consumers would get a repeated message twice.
            false => {
                self.ledger.has(TopicFlag::Disposable)
                    && !self.followers.idempotence.is_tracking()
                    && self.consuming.has_only_passive_consumers()
                    && self.is_without_readers(InactiveMode::CaughtUp)
            }
        };
        self.is_at_rest() && is_unread() && !awaits_readers(&self.name, ctx)
    }

    /// Whether no producer is connected and no operation is in flight.
    fn is_at_rest(&self) -> bool {
        matches!(self.state, State::Open)
            && self.publishing.producers.is_empty()
            && self.publishing.pending.is_empty()
            && self.consuming.creating.is_empty()
            && self.waiting.is_empty()
            && !self.work_queues.is_busy()
            && !self.sealing.is_busy()
            && self.peeks.is_empty()
            && self.fetching.is_none()
            && self.property_changes.is_empty()
            && !self.retention.is_checking()
            && self.publishing.access.is_free()
            && !self.followers.all().any(Follower::is_busy)
    }

    /// Whether no subscription needs the stored messages, by the criterion of `mode`.
    fn is_without_readers(&self, mode: InactiveMode) -> bool {
        if self.followers.all().any(|follower| follower.keeps_topic(&self.ledger))
            || !self.consuming.gate(&self.policies).allows(ReasonKind::InactiveTopic)
        {
            return false;
        }
        match mode {
            InactiveMode::WithoutSubscriptions => self.consuming.subscriptions.is_empty(),
            InactiveMode::CaughtUp => self.consuming.subscriptions.values().all(|subscription| {
                // A queue stays declared when it is empty, and needs its subscription for the next message.
                self.ledger.backlog_entries(subscription.cursor) == 0
                    && !SubscriptionFlag::WorkQueue.is_in(&subscription.properties)
            }),
        }
    }

    /// Since when the topic has been unused, in monotonic milliseconds.
    pub(crate) fn unused_since_ms(&self) -> Option<u64> {
        self.maintenance.idleness.unused_since_ms
    }

    fn close_if_unused(&mut self, ctx: &mut ShardContext<'_>) {
        if self.is_unused() {
            // The result is ignored.
            self.close(oneshot::channel().0, ctx);
        }
    }

    /// Releases the spare capacity of an idle topic's queues.
    pub(crate) fn shrink(&mut self) {
        self.publishing.shrink();
        self.waiting.shrink();
        self.peeks.shrink();
        self.property_changes.shrink();
        self.consuming.creating.shrink();
        self.consuming.waiting_for_reset.shrink();
        self.consuming.readers.shrink();
        if let Some(ledger) = self.ledger.managed_mut() {
            ledger.shrink();
        }
    }

    /// For how long the topic must be inactive to be deleted; `None` if it is never deleted for that.
    pub(super) fn deletion_delay(&self, ctx: &ShardContext<'_>) -> Option<Duration> {
        // Only its controller removes a segment.
        let stays = ctx.env.config.closes_inactive_topics || self.ledger.must_keep_offsets() || self.name.is_segment();
        let delay = self.inactivity(ctx).filter(|_| !stays)?.max_inactive_duration;
        match self.ledger.managed().map(|log| log.config().retention.time) {
            Some(RetentionTime::Unlimited) => None,
            Some(RetentionTime::For(time)) => Some(delay.max(time)),
            None => Some(delay),
        }
    }

    /// Deletes the topic if it has been inactive for long enough and nothing of it has to be retained.
    pub(crate) fn delete_if_inactive(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(policy) = self.inactivity(ctx) else { return };
        // A client may have connected since the last tick.
        if is_system(&self.name) || self.ledger.must_keep_offsets() || !self.is_inactive(policy.mode, ctx) {
            return;
        }
        let Some(since_ms) = self.maintenance.idleness.inactive_since_ms else { return };
        let earlier_ms = 1000 * u64::from(self.maintenance.idleness.earlier_s);
        let inactive = Duration::from_millis(earlier_ms + ctx.now.monotonic_ms.saturating_sub(since_ms));
        if ctx.env.config.closes_inactive_topics {
            if inactive >= policy.max_inactive_duration {
                self.close_if_unused(ctx);
            }
            return;
        }
        let Some(limit) = self.deletion_delay(ctx) else { return };
        let reason = Reason::InactiveTopic { inactive, limit };
        if self.consuming.gate(&self.policies).needs_answer(reason) {
            return Decision::DeleteTopic.submit(self, ctx);
        }
        let Ok(permit) = self.consuming.permit(&self.name, &self.policies, reason) else { return };
        // If too many deletions are in progress, this topic waits for the next check. Disposable topics may be
        // created faster than that would delete them, so they wait only for their next tick.
        self.maintenance.idleness.is_due = self.ledger.has(TopicFlag::Disposable);
        let Ok(slot) = ctx.env.inactive_deletions.try_reserve() else { return };
        let (reply, closed) = oneshot::channel();
        let has_properties = !self.properties().is_empty();
        slot.send(InactiveTopicDeletion {
            topic: self.name.clone(),
            closed,
            permit,
            contents: self.ledger.contents(),
            has_properties,
        });
        self.close_for_deletion(reply, ctx);
    }
}
