//! What a topic costs while it is open, and what it leaves behind when it is [evicted](crate::evicted).

use std::sync::Arc;
use std::time::Duration;

use broker_types::{COMPACTION_CURSOR, is_system};
use managed_ledger::discarding::ReasonKind;
use managed_ledger::{ManagedLedger, Now, Position, Stats, after};

use super::backlog_quota::closed_ms_after;
use super::dead_letters::DeadLetters;
use super::followers::compaction::exceeds_threshold;
use super::{ShardContext, Topic};
use crate::closed::ClosedBacklog;
use crate::evicted::{EvictedTopic, Figures, digest};
use crate::mailbox::CompactionStatus;
use crate::memory::Charge;
use crate::options::TopicFlag;
use crate::subscription::Expiring;

/// Estimates from resident memory: 5.9 KB for a topic with a producer, and 11.5 KB with a consumer too.
const TOPIC_BYTES: usize = 4608;
const SUBSCRIPTION_BYTES: usize = 4096;
const CLIENT_BYTES: usize = 1280;
const LEDGER_BYTES: usize = 64;

/// The longest delay of upkeep that is overdue.
const MAX_RETRY_MS: u64 = 3_600_000;

impl Topic {
    pub(crate) fn current_charge(&self) -> Charge {
        let log = self.ledger.managed();
        let bytes = TOPIC_BYTES
            + 3 * self.name.as_str().len()
            + SUBSCRIPTION_BYTES * self.consuming.subscriptions.len()
            + CLIENT_BYTES * (self.publishing.producers.len() + self.consuming.consumers.len())
            + LEDGER_BYTES * log.map_or(0, |log| log.ledgers().size_hint().0);
        let is_evictable = self.is_unused()
            && !self.consuming.questions.await_answer()
            && !log.is_some_and(ManagedLedger::is_offloading);
        Charge { bytes: u32::try_from(bytes).unwrap_or(u32::MAX), is_evictable }
    }

    pub(crate) fn backlog_entries(&self) -> u64 {
        self.consuming.subscriptions.values().map(|one| self.backlogs().entries(one)).sum()
    }

    /// Returns what to remember of this topic if it is evicted now.
    pub(crate) fn eviction_record(&self, ctx: &ShardContext<'_>) -> Option<(EvictedTopic, Figures)> {
        // The listener that creates disposable topics finds these by itself.
        let is_swept = self.ledger.has(TopicFlag::Disposable) && self.consuming.subscriptions.is_empty();
        let log = self.ledger.managed().filter(|_| !is_swept && !is_system(&self.name))?;
        let (now, storage, backlog_entries) = (ctx.now, log.stats(), self.backlog_entries());
        let may_expire = backlog_entries > 0 && self.consuming.gate(&self.policies).allows(ReasonKind::Ttl);
        let slowest = self.backlogs().slowest().filter(|_| may_expire);
        let expiry_ms = slowest.and_then(|(_, mark_delete)| {
            let by_quota = self.maintenance.quota.max_backlog_age(self.backlogs(), now).filter(|_| !self.is_for_survey);
            let age = self.policies.message_ttl.into_iter().chain(by_quota).min()?;
            // By then the oldest ledger of the backlog has expired as a whole.
            Some(after(closed_ms_after(&storage.ledgers, mark_delete).unwrap_or(now.unix_ms), age))
        });
        // The Kafka listener loads the topics with its rules for their retention.
        let has_log_rules = self.policies.log.is_some();
        let storage_ms = log.next_upkeep_ms().filter(|_| !has_log_rules);
        let inactive_since_ms = self.maintenance.idleness.inactive_since_ms().unwrap_or(u64::MAX);
        let deletion_ms = self.deletion_delay(ctx).map_or(u64::MAX, |delay| after(inactive_since_ms, delay));
        let delays = self.subscription_expiry_delay().into_iter().chain(self.compaction_delay(&storage, ctx));
        let record = EvictedTopic {
            due_ms: expiry_ms
                .into_iter()
                .chain(storage_ms)
                .map(|at_ms| schedule(at_ms, now))
                .chain(delays.map(|delay| after(now.monotonic_ms, delay)))
                .fold(deletion_ms, u64::min),
            evicted_ms: now.monotonic_ms,
            term: self.term,
            inactive_since_ms,
            node: log.revision(),
            storage_bytes: storage.bytes,
            policies: digest(&self.policies),
            has_log_rules,
            is_opened_for_upkeep: false,
            is_surveyed: self.is_for_survey,
        };
        let backlog = self.backlogs().when_closed(&storage, &self.policies, now.unix_ms);
        let backlog = ClosedBacklog::with_dead_letters(backlog, DeadLetters::of(self).unread()).map(Arc::new);
        Some((record, Figures { tenure: self.tenure, backlog, offsets: None }))
    }

    /// Whether the metrics need a backlog of this topic, which has just been closed.
    pub(crate) fn leaves_backlog(&self) -> bool {
        self.name.is_persistent()
            && !is_system(&self.name)
            && (self.backlog_entries() > 0 || DeadLetters::of(self).unread() > 0)
    }

    /// How long a compaction by the threshold waits if the topic is evicted now; `None` if none is needed.
    fn compaction_delay(&self, storage: &Stats, ctx: &ShardContext<'_>) -> Option<Duration> {
        let applies = self.policies.log.is_none() && self.consuming.gate(&self.policies).allows(ReasonKind::Compaction);
        let threshold = self.policies.compaction_threshold_bytes.filter(|_| applies)?;
        let end = self.ledger.cursor_named(COMPACTION_CURSOR).and_then(|cursor| self.ledger.mark_delete(cursor));
        // A compaction that has left these messages is likely to do so again.
        let was_tried = self.meters.counters.messages_in == 0
            && !matches!(self.followers.compaction.status(), CompactionStatus::NotRun);
        let delay =
            if was_tried { Duration::from_millis(MAX_RETRY_MS) } else { ctx.env.config.compaction.check_interval };
        exceeds_threshold(&storage.ledgers, end.unwrap_or(Position::EARLIEST), threshold).then_some(delay)
    }

    /// Catches up on the periodic checks when the topic has been opened, because it may be evicted again before their next
    /// turn. No consumer may have joined yet.
    pub(crate) fn resume_upkeep(&mut self, record: Option<EvictedTopic>, ctx: &mut ShardContext<'_>) {
        self.expire_by_age(ctx);
        for subscription in self.consuming.subscriptions.values_mut().filter(|one| one.expiring != Expiring::No) {
            subscription.expiring = Expiring::BeforeDispatch;
        }
        self.is_for_survey = record.is_some_and(|record| record.is_surveyed && record.is_opened_for_upkeep);
        let Some(record) = record.filter(|record| !record.is_surveyed) else { return };
        // Each opening writes the node, so this proves that the topic had no client on another broker meanwhile.
        let is_untouched = self.ledger.managed().is_some_and(|log| log.revision() == record.node.next());
        // No client could connect while the session was lost, and an open topic would have begun anew too.
        let was_unused = is_untouched && record.term == self.term;
        if was_unused {
            let now_ms = ctx.now.monotonic_ms;
            self.age_subscriptions(ctx.env.memory.evicted.running_ms(record.evicted_ms, now_ms), now_ms);
        }
        if !record.is_opened_for_upkeep {
            return;
        }
        if was_unused && record.inactive_since_ms != u64::MAX {
            self.maintenance.idleness.resume(record.inactive_since_ms);
        }
        if ctx.env.config.backlog_quota_check_interval.is_some() {
            self.check_quotas(ctx);
        }
    }
}

/// Converts a Unix time to a monotonic one. Work that is overdue may be unable to proceed, so it waits as long again.
fn schedule(unix_ms: u64, now: Now) -> u64 {
    let wait_ms = unix_ms.checked_sub(now.unix_ms).unwrap_or_else(|| (now.unix_ms - unix_ms).min(MAX_RETRY_MS));
    now.monotonic_ms.saturating_add(wait_ms)
}
