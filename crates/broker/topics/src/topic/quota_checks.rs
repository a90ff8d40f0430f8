//! Checks a topic's backlog against its quotas, periodically and whenever a producer connects.

use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError};
use managed_ledger::{Entry, ManagedLedger, Now, Position, Stats};
use policies::{BacklogPolicy, Effective};
use tokio::sync::oneshot;

use super::backlog_quota::{AgeReference, Backlog, QuotaAction, QuotaType, Quotas, closed_ms_after};
use super::backlogs::Backlogs;
use super::confirming::{Decision, quota_reason};
use super::peeks::Peek;
use super::subscriptions::{PendingJoin, refused};
use super::{ShardContext, State, Topic};
use crate::consuming::Expiry;
use crate::producing::NewProducer;
use crate::stats::BacklogQuotaMetrics;

/// The effective quotas, and the state kept between checks.
#[derive(Default)]
pub(super) struct QuotaChecking {
    quotas: Quotas,
    /// The age quota evicts single messages by the broker's timestamps. Otherwise it evicts whole ledgers, and only
    /// statistics and the blocking of producers go by the timestamp of the backlog's first message.
    is_precise: bool,
    /// The last read of the backlog's first message, which gives the backlog's age.
    first: Option<Box<FirstMessage>>,
    /// The number of evictions due to the size quota and due to the age quota.
    evictions: [u64; 2],
}

/// The result of the last read of the backlog's first message.
#[derive(Clone, Copy)]
struct FirstMessage {
    /// The mark-delete position of the slowest subscription at that time.
    mark_delete: Position,
    is_readable: bool,
    /// `None` if the message is unreadable, or was stored without a timestamp.
    stored_ms: Option<u64>,
    /// The request that triggered the read is being handled, so the result counts even if the subscription has moved
    /// on.
    is_fresh: bool,
}

impl FirstMessage {
    /// Whether this describes the backlog that begins after `mark_delete`.
    fn applies_to(self, mark_delete: Position) -> bool {
        self.is_fresh || self.mark_delete == mark_delete && self.is_readable
    }
}

/// A read of the backlog's first message that is in flight.
pub(super) struct FirstMessagePeek {
    mark_delete: Position,
    /// The producer that waits for the result; `None` for a periodic check.
    joining: Option<PendingJoin>,
}

impl QuotaChecking {
    pub(super) fn set(&mut self, policies: &Effective, config: &BrokerConfig) {
        self.quotas = Quotas { size: policies.backlog_size, age: policies.backlog_age };
        self.is_precise = config.precise_backlog_age;
    }

    /// Rejects new producers while the backlog exceeds a quota whose policy blocks producers. A producer that was
    /// queued for exclusive access is admitted anyway, because its predecessor is already fenced; the next check
    /// disconnects it.
    pub(super) fn admit(&self, producer: &NewProducer, backlogs: Backlogs<'_>, now: Now) -> Result<(), BrokerError> {
        if !self.quotas.has_any_limit() {
            return Ok(());
        }
        // Two clusters that are behind each other would otherwise refuse each other's replicators for ever.
        let start =
            if producer.is_replicator() { backlogs.slowest().map(|(_, start)| start) } else { self.start(backlogs) };
        match self
            .quotas
            .refusal(&self.backlog(backlogs, &sizes_for_quotas(backlogs), start, self.is_precise), now.agreed_ms())
        {
            Some(kind) => refused(kind, "Cannot create producer on topic with backlog quota exceeded"),
            None => Ok(()),
        }
    }

    /// The mark-delete position after which the backlog begins, if its first message must be read before a producer is
    /// admitted.
    pub(super) fn start_to_read(&self, backlogs: Backlogs<'_>) -> Option<Position> {
        let has_backlog = |start: &Position| *start < backlogs.log.last_confirmed();
        self.start_of_unknown_age(backlogs)
            .filter(|start| self.is_precise || self.quotas.blocks_by_age() && has_backlog(start))
    }

    pub(super) fn metrics(&self, backlogs: Backlogs<'_>, storage: &Stats, now: Now) -> BacklogQuotaMetrics {
        let backlog = self.backlog(backlogs, storage, self.start(backlogs), true);
        let age_ms = backlog.since.map(|since| now.unix_ms.saturating_sub(since.unix_ms()));
        BacklogQuotaMetrics {
            limit_bytes: self.quotas.size.limit_bytes,
            limit_seconds: self.quotas.age.limit_seconds,
            age_seconds: age_ms.map_or(-1, |age_ms| (age_ms / 1000) as i64),
            evictions: self.evictions,
        }
    }

    /// The age from which a quota discards the oldest messages of the backlog. It is zero if one does so now.
    pub(super) fn max_backlog_age(&self, backlogs: Backlogs<'_>, now: Now) -> Option<Duration> {
        if self.action(backlogs, now).is_some_and(|(_, action)| action != QuotaAction::DisconnectProducers) {
            return Some(Duration::ZERO);
        }
        let discards = self.quotas.has_age_limit() && self.quotas.age.policy == BacklogPolicy::ConsumerBacklogEviction;
        discards.then(|| Duration::from_secs(self.quotas.age.limit_seconds.unsigned_abs()))
    }

    fn action(&self, backlogs: Backlogs<'_>, now: Now) -> Option<(QuotaType, QuotaAction)> {
        let storage = sizes_for_quotas(backlogs);
        self.quotas.action(&self.backlog(backlogs, &storage, self.start(backlogs), self.is_precise), now.agreed_ms())
    }

    /// The position after which the backlog begins. Replicators count only for quotas that block producers, because
    /// their entries are never evicted.
    fn start(&self, backlogs: Backlogs<'_>) -> Option<Position> {
        let replicators = self.quotas.only_block_producers().then(|| backlogs.slowest_replicator()).flatten();
        backlogs.slowest().map(|(_, mark_delete)| mark_delete).into_iter().chain(replicators).min()
    }

    /// The position after which the backlog begins, if the age of its first message is unknown.
    fn start_of_unknown_age(&self, backlogs: Backlogs<'_>) -> Option<Position> {
        self.start(backlogs).filter(|start| !self.first.as_ref().is_some_and(|first| first.applies_to(*start)))
    }

    /// Describes the backlog after `start`. With `is_precise`, its age is that of its first message if that is known.
    fn backlog<'a>(
        &self,
        backlogs: Backlogs<'_>,
        storage: &'a Stats,
        start: Option<Position>,
        is_precise: bool,
    ) -> Backlog<'a> {
        // An empty backlog has no age, whatever an earlier read found.
        let since = start.filter(|start| *start < backlogs.log.last_confirmed()).and_then(|start| {
            let closed = || closed_ms_after(&storage.ledgers, start).map(AgeReference::LedgerClosed);
            match self.first.as_deref().filter(|first| first.applies_to(start)) {
                Some(first) if is_precise || self.quotas.blocks_by_age() => {
                    first.stored_ms.map(AgeReference::Stored).or_else(closed)
                }
                Some(_) | None => closed(),
            }
        });
        Backlog { ledgers: &storage.ledgers, mark_delete: start, since }
    }
}

fn sizes_for_quotas(backlogs: Backlogs<'_>) -> Stats {
    backlogs.log.managed().map(ManagedLedger::backlog_stats).unwrap_or_default()
}

impl Topic {
    /// Runs the periodic quota check.
    pub(crate) fn check_quotas(&mut self, ctx: &mut ShardContext<'_>) {
        if !matches!(self.state, State::Open) {
            return;
        }
        if ctx.env.config.expose_backlog_ages && !self.peeks.values().any(|peek| matches!(peek, Peek::Oldest(_))) {
            let starts = self.backlogs().all_oldest();
            for (name, position) in self.maintenance.ages.check(starts, ctx.now) {
                self.start_peek(position, Peek::Oldest(name), ctx);
            }
        }
        let checking = &self.maintenance.quota;
        if (checking.is_precise || checking.quotas.has_age_limit())
            && let Some(mark_delete) = checking.start_of_unknown_age(self.backlogs())
        {
            return self.read_first_message(mark_delete, None, ctx);
        }
        let Some((quota, remedy)) = checking.action(self.backlogs(), ctx.now) else { return };
        let reason = quota_reason(&self.policies);
        // The results of evictions are ignored, because having nothing to expire is normal.
        match (remedy, self.consuming.gate(&self.policies).admits(reason)) {
            (QuotaAction::DisconnectProducers, _) if self.publishing.producers.is_empty() => return,
            (QuotaAction::DisconnectProducers, _) => {
                tracing::info!(topic = %self.name, ?quota, "backlog over its quota: disconnecting producers");
                self.state = State::DisconnectingProducers;
                return self.after_publish(ctx);
            }
            (QuotaAction::EvictThrough(_) | QuotaAction::EvictOlderThan(_), false) => return,
            (QuotaAction::EvictThrough(through), true) => Decision::Evict { through, reason }.make(reason, self, ctx),
            (QuotaAction::EvictOlderThan(age), true) => {
                for name in self.backlogs().behind(Position::LATEST) {
                    self.expire(&name, Expiry::OlderThan(age), reason, oneshot::channel().0, ctx);
                }
            }
        }
        tracing::info!(topic = %self.name, ?quota, ?remedy, "backlog over its quota: evicting messages");
        self.maintenance.quota.evictions[quota as usize] += 1;
    }

    pub(super) fn read_first_message(
        &mut self,
        mark_delete: Position,
        joining: Option<PendingJoin>,
        ctx: &mut ShardContext<'_>,
    ) {
        let first = self.ledger.at_or_after(mark_delete.next_entry());
        self.start_peek(first, Peek::First(FirstMessagePeek { mark_delete, joining }), ctx);
    }

    /// Records the time of the backlog's first message and continues the check.
    pub(super) fn first_message_read(
        &mut self,
        peek: FirstMessagePeek,
        entry: Option<&Entry>,
        ctx: &mut ShardContext<'_>,
    ) {
        let first = FirstMessage {
            mark_delete: peek.mark_delete,
            is_readable: entry.is_some(),
            stored_ms: entry.and_then(Entry::stored_ms),
            is_fresh: true,
        };
        self.maintenance.quota.first = Some(Box::new(first));
        match peek.joining {
            Some(joining) => joining.resume(self, ctx),
            None => self.check_quotas(ctx),
        }
        self.maintenance.quota.first = Some(Box::new(FirstMessage { is_fresh: false, ..first }));
    }
}
