//! The follower's part of [cleaning](crate::cleaning): it starts the cleanings that are due, and frees the ledgers that
//! the head replaces.

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::discarding::Reason;
use managed_ledger::{ManagedLedger, Position, ReadLimit};
use policies::Effective;

use super::{AUTOMATIC, CompactedLedgerState, Compaction};
use crate::background_tasks::compacted::ReadCompacted;
use crate::cleaning::{Head, LogFact, LogState, Plan, segment_bytes};
use crate::subscription::Subscription;
use crate::topic::ShardContext;
use crate::topic::followers::{FollowedTopic, Request};

const ON_REQUEST: Reason = Reason::Compaction { is_requested: true };

/// The state of a topic that is cleaned.
#[derive(Default)]
pub(super) struct Cleaning {
    /// Set if a cleaning wrote the latest compacted ledger.
    pub head: Option<Head>,
    /// The plan of the cleaning in progress.
    pub plan: Option<Plan>,
    /// No cleaning starts by itself before this monotonic time, in milliseconds.
    paused_until_ms: u64,
    /// The last ledger that this owner has released.
    released: Option<LedgerId>,
}

impl Cleaning {
    /// Waits after a cleaning that has failed or ended early, because it is due again at once.
    pub(super) fn pause(&mut self, ctx: &ShardContext<'_>) {
        self.paused_until_ms = ctx.now.monotonic_ms + ctx.env.config.compaction.check_interval.as_millis() as u64;
    }
}

impl Compaction {
    /// The log start of a cleaned topic, and the ledger and the end of its head. While that ledger is not open, the head
    /// counts as covering everything.
    #[inline]
    pub(crate) fn head(&self) -> Option<(u64, (LedgerId, Position))> {
        let start = self.cleaning.head?.start;
        let end =
            if let CompactedLedgerState::Open(compacted) = &self.latest { compacted.end } else { Position::LATEST };
        Some((start, (self.latest_ledger()?, end)))
    }

    /// Prepares a read of the head, if there is one. Fails with the reason why it cannot be read now.
    pub(in crate::topic) fn read_head(
        &self,
        reader: u64,
        from: Position,
        limit: ReadLimit,
    ) -> Result<Option<ReadCompacted>, String> {
        if self.head().is_none() {
            return Ok(None);
        }
        let ReadLimit { max_entries, max_bytes } = limit;
        let ledger = self.readable_ledger().ok_or("it is being opened")??;
        Ok(ledger.map(|compacted| ReadCompacted { compacted, reader, from, at: None, max_entries, max_bytes }))
    }

    /// Whether Kafka's rules apply. A head has the only copy of its messages, so Pulsar's rules apply again only
    /// when they have all expired and the ledgers that it replaces are gone.
    pub(super) fn is_cleaned(&self, topic: &FollowedTopic<'_>) -> bool {
        let compacts = topic.policies.log.as_ref().map(|rules| rules.compacts);
        let has_expired = matches!(&self.latest, CompactedLedgerState::Open(head) if head.last.is_none() && topic.log.start() >= head.end);
        compacts == Some(true) || self.cleaning.head.is_some() && !(compacts == Some(false) && has_expired)
    }

    /// Fails if a compaction would remove records that Kafka consumers must still get.
    pub(super) fn check_compactable(&self, topic: &FollowedTopic<'_>) -> Result<Reason, BrokerError> {
        if !topic.gate().admits(ON_REQUEST) {
            let message = format!("the policies of topic {} cannot be read at the moment", topic.name);
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        if !self.is_cleaned(topic) || topic.policies.log.as_ref().is_none_or(|rules| rules.compacts) {
            return Ok(ON_REQUEST);
        }
        let message = format!(
            "topic {} has records that Kafka's rules have compacted: add compact to its cleanup.policy, or wait until \
             they have expired",
            topic.name
        );
        Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))
    }

    /// Returns the state of a topic with log configs as if it had no subscriptions, unless its compacted ledger is not
    /// open.
    pub(crate) fn log_state<'a>(
        &self,
        log: &'a ManagedLedger,
        policies: &'a Effective,
        now_ms: u64,
    ) -> Option<LogState<'a>> {
        let rules = policies.log.as_ref()?;
        let (head_end, head_bytes) = match &self.latest {
            CompactedLedgerState::Open(head) if self.cleaning.head.is_some() || !self.has_ledger() => {
                (head.end, head.bytes)
            }
            // Pulsar's rules have dropped empty values and tombstones, so all that the log still has is dirty.
            CompactedLedgerState::Open(_) | CompactedLedgerState::None => (Position::EARLIEST, 0),
            CompactedLedgerState::Opening(_) | CompactedLedgerState::Unreadable { .. } => return None,
        };
        let last = match (&self.latest, log.last_confirmed()) {
            // A log that was opened without entries ends at the start of its new ledger.
            (CompactedLedgerState::Open(head), end) if end.entry.is_none() && self.cleaning.head.is_some() => {
                head.last_position().unwrap_or(end)
            }
            (_, last) => last,
        };
        Some(LogState {
            rules,
            segment_bytes: segment_bytes(rules, policies),
            retention: log.config().retention,
            ledgers: log.ledgers(),
            head: self.cleaning.head.unwrap_or_default(),
            head_bytes,
            head_end,
            consumed: Position::LATEST,
            expired: log.expired().through,
            last,
            now_ms,
        })
    }

    /// Returns the result of `plan` if there is something to do.
    pub(super) fn due_cleaning(
        &self,
        plan: impl FnOnce(&LogState<'_>) -> Plan,
        topic: &FollowedTopic<'_>,
        now_ms: u64,
    ) -> Option<Plan> {
        // A request may have waited since it passed the gate.
        let log = topic.log.managed().filter(|_| topic.gate().admits(ON_REQUEST))?;
        let consumed_by = |subscription: &Subscription| {
            let has_trimmed_backlog = subscription.trimmed.as_ref().is_some_and(|trimmed| trimmed.is_pending());
            topic.log.mark_delete(subscription.cursor).filter(|_| !has_trimmed_backlog).unwrap_or(Position::EARLIEST)
        };
        let durable = topic.consuming.subscriptions.values().filter(|subscription| subscription.durable);
        let consumed = durable.map(|one| consumed_by(one)).min().unwrap_or(Position::LATEST);
        let plan = plan(&LogState { consumed, ..self.log_state(log, topic.policies, now_ms)? });
        // The cursor cannot go back, so the new compacted ledger must cover all that the old one did.
        let covers_old = log.entries_after(plan.end) <= log.entries_after(self.end());
        (plan.is_due && covers_old).then_some(Plan { end: plan.end.max(self.end()), ..plan })
    }

    pub(super) fn maintain_cleaned(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if !topic.is_serving {
            return;
        }
        self.release_ledgers(topic, ctx);
        if self.cursor.id(topic.log).is_none() {
            return self.next_step(topic, ctx);
        }
        if self.running.is_none()
            && ctx.now.monotonic_ms >= self.cleaning.paused_until_ms
            && topic.gate().admits(AUTOMATIC)
        {
            self.cleaning.plan = self.due_cleaning(|state| state.plan(), topic, ctx.now.agreed_ms());
            if self.cleaning.plan.is_some() {
                self.begin(AUTOMATIC, topic, ctx);
            }
        }
    }

    /// Exempts the ledgers that the head covers from retention. Cursors still keep them, and that of compaction keeps a
    /// ledger which is covered only in part.
    fn release_ledgers(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let end = self.end();
        let Some(log) = topic.log.managed_mut().filter(|log| self.cleaning.head.is_some() && log.start() < end) else {
            return;
        };
        if log.next_position().is_some_and(|next| next.ledger == end.ledger) && !end.entry.is_none() {
            log.request_rollover(ctx.effects);
        }
        if self.cleaning.released.replace(end.ledger) != Some(end.ledger) {
            topic.ask(Request::Store(LogFact::ReleasedBefore(LedgerId(end.ledger.0 + 1))));
        }
    }
}
