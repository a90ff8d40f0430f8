//! Kafka's retention, for topics with log configs: checks how far records have [expired](crate::cleaning), and stores that.
//!
//! **Invariant:** nothing is trimmed for its age before it has expired, and expiry moves no cursor.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use broker_types::is_system;
use ledger::ErrorChain;
use managed_ledger::discarding::{Gate, Reason, ReasonKind, Unit};
use managed_ledger::{Expired, ManagedLedger, ManagedLedgerConfig, Position, Retention, TrimKeeps};
use policies::Effective;
use policies::log::LogRules;
use pulsar_proto::TopicName;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::background_tasks::BackgroundTask;
use crate::background_tasks::compacted::MAX_BATCH_BYTES;
use crate::background_tasks::compacting::{CancelOnDrop, CompactingError};
use crate::background_tasks::expiring::{ExpiryJob, ExpiryResult};
use crate::backoff::Backoff;
use crate::cleaning::{LogFact, LogState, Unexpired};
use crate::formats::cleaning::{deleted_before, has_rules};
use crate::mailbox::Reply;
use crate::topic::{Compaction, ShardContext};

/// After checks have failed for this many intervals of the compaction monitor, the ledgers beyond the size limit expire
/// even if their last offset cannot be read.
const FAILED_INTERVALS: u64 = 10;

/// A failure this long after the last one begins a new series.
const FAILURES_APART_MS: u64 = 60 * 60 * 1000;

/// The retention of one topic. It allocates nothing before its first check.
#[derive(Default)]
pub(crate) struct LogRetention(Option<Box<RetentionChecks>>);

/// The parts of a topic that retention may use during one call.
pub(crate) struct RetainedLog<'a> {
    pub name: &'a TopicName,
    pub policies: &'a Effective,
    /// The topic is neither closed nor closing.
    pub is_serving: bool,
    pub is_shadow: bool,
    pub gate: Gate,
    pub log: &'a mut ManagedLedger,
    pub compaction: &'a Compaction,
    /// What the topic does after the call, in this order.
    pub effects: Vec<RetentionEffect>,
}

/// What a topic tells its retention.
pub(crate) enum RetentionEvent {
    /// Time has passed, or the policies have changed.
    Tick,
    TrimRequested(TrimKeeps, Reply<()>),
    Checked(Result<Box<ExpiryResult>, CompactingError>),
}

/// What retention asks its topic to do.
pub(crate) enum RetentionEffect {
    Store(LogFact, Reply<()>),
    /// Tell the readers by offset how far records have expired.
    PublishExpiry,
    /// Ask the source of the policies, and then report this result again.
    Confirm(Box<ExpiryResult>),
    Trim(TrimKeeps, Reply<()>),
}

/// The state of a topic whose records have been checked.
#[derive(Default)]
struct RetentionChecks {
    step: Step,
    /// The policies that the latest check follows.
    rules: Option<(Option<Arc<LogRules>>, Retention)>,
    /// What the last check has left. It holds while the basis stays the same.
    unexpired: Option<(Basis, Option<Unexpired>)>,
    /// How far the log of a [table](Basis::is_table) has expired, which is not stored.
    table_expired: Option<Position>,
    /// Requests to trim, which wait for the checks that are due.
    trims: Vec<Reply<()>>,
    backoff: Backoff,
    /// The first and the last of a series of failures, in monotonic milliseconds.
    failed_ms: Option<(u64, u64)>,
}

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    Reading(Basis, #[expect(dead_code, reason = "it is held only to cancel the job when dropped")] CancelOnDrop),
    Storing(oneshot::Receiver<Result<(), broker_types::BrokerError>>),
}

/// What the result of a check depends on, besides the entries.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Basis {
    compacted: Option<LedgerId>,
    deleted_before: u64,
    /// Pulsar's rules compact the topic and no Kafka client has set a retention time, so its keys outlive its log.
    is_table: bool,
}

impl RetentionChecks {
    fn failed(&mut self, topic: &TopicName, error: &CompactingError, ctx: &ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        self.failed_ms = Some((self.recent_failures(ctx).map_or(now_ms, |(first, _)| first), now_ms));
        self.backoff.failed(now_ms);
        if self.has_failed_for(1, ctx) {
            tracing::warn!(%topic, error = %ErrorChain(error), "cannot check which records have expired; they are kept until they can be read");
        }
    }

    fn has_failed_for(&self, intervals: u64, ctx: &ShardContext<'_>) -> bool {
        let interval_ms = ctx.env.config.compaction.check_interval.as_millis() as u64;
        self.recent_failures(ctx).is_some_and(|(first, last)| (last - first) / intervals >= interval_ms)
    }

    fn recent_failures(&self, ctx: &ShardContext<'_>) -> Option<(u64, u64)> {
        self.failed_ms.filter(|(_, last)| ctx.now.monotonic_ms < last + FAILURES_APART_MS)
    }
}

/// Makes `config` keep everything if the log has rules that are not among the `new` policies, because by default the
/// namespace's retention keeps nothing. Returns what the log must store for a later owner to do the same.
pub(crate) fn guard_unknown_rules(
    name: &TopicName,
    log: &ManagedLedger,
    (old, new): (&Effective, &Effective),
    config: &mut Arc<ManagedLedgerConfig>,
) -> Option<LogFact> {
    match (has_rules(log), new.log.is_some()) {
        (true, true) | (false, false) => None,
        (false, true) => Some(LogFact::HasRules(true)),
        // Rules that were known and are gone may have been those of a deleted topic with the same name. Nothing proves
        // that, so only a topic without messages returns to Pulsar's rules.
        (true, false) if old.log.is_some() && log.next_index() == 0 => Some(LogFact::HasRules(false)),
        (true, false) => {
            tracing::info!(topic = %name, "the Kafka configs of the topic are not known here; nothing is trimmed until they are");
            Arc::make_mut(config).retention = Retention::from_policy(-1, -1);
            None
        }
    }
}

impl LogRetention {
    pub(crate) fn is_checking(&self) -> bool {
        self.0.as_ref().is_some_and(|checks| !matches!(checks.step, Step::Idle))
    }

    pub(crate) fn on_event(&mut self, event: RetentionEvent, topic: &mut RetainedLog<'_>, ctx: &mut ShardContext<'_>) {
        match event {
            RetentionEvent::Tick => self.advance(topic, ctx),
            RetentionEvent::Checked(result) => self.on_checked(result, topic, ctx),
            RetentionEvent::TrimRequested(kept, reply) => {
                self.advance(topic, ctx);
                match &mut self.0 {
                    Some(checks) if kept == TrimKeeps::Retained && !matches!(checks.step, Step::Idle) => {
                        checks.trims.retain(|waiting| !waiting.is_closed());
                        checks.trims.push(reply);
                    }
                    Some(_) | None => topic.effects.push(RetentionEffect::Trim(kept, reply)),
                }
            }
        }
    }

    /// Lets the log trim what has expired, and starts the next check if it is due.
    fn advance(&mut self, topic: &mut RetainedLog<'_>, ctx: &mut ShardContext<'_>) {
        let applies = topic.policies.log.is_some() && !is_system(topic.name) && !topic.is_shadow;
        let table_expired = self.0.as_ref().and_then(|checks| checks.table_expired).filter(|_| topic.is_table());
        let expired = topic.log.expired().through.max(table_expired.unwrap_or(Position::EARLIEST));
        topic.log.limit_expiry(if applies { expired } else { Position::LATEST });
        if let Some(checks) = &mut self.0
            && let Step::Storing(stored) = &mut checks.step
        {
            match stored.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(TryRecvError::Closed) => {
                    checks.unexpired = None;
                    checks.backoff.failed(ctx.now.monotonic_ms);
                }
            }
            checks.step = Step::Idle;
            topic.effects.push(RetentionEffect::PublishExpiry);
        }
        if self.is_checking() {
            return;
        }
        if applies && let Some((job, step)) = self.due_check(expired, topic, ctx) {
            ctx.background_tasks.push(BackgroundTask::Expire(Box::new(job)));
            let checks = self.0.get_or_insert_default();
            checks.step = step;
            checks.rules = Some(topic.rules());
        } else if let Some(checks) = &mut self.0 {
            topic.effects.extend(checks.trims.drain(..).map(|reply| RetentionEffect::Trim(TrimKeeps::Retained, reply)));
        }
    }

    fn on_checked(
        &mut self,
        result: Result<Box<ExpiryResult>, CompactingError>,
        topic: &mut RetainedLog<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(checks) = &mut self.0 else { return };
        let Step::Reading(basis, _) = checks.step else { return };
        let old = topic.log.expired();
        let expires =
            |found: &ExpiryResult| !basis.is_table && (found.through > old.through || found.offset > old.offset);
        let reason = |found: &ExpiryResult| Reason::LogRetention { through: found.through };
        let result = match result {
            Ok(found) if expires(&found) && topic.gate.needs_answer(reason(&found)) => {
                return topic.effects.push(RetentionEffect::Confirm(found));
            }
            result => result,
        };
        checks.step = Step::Idle;
        match result {
            Err(error) => checks.failed(topic.name, &error, ctx),
            // A compaction may have moved the records that were not found.
            Ok(found) if found.has_skipped && basis != topic.basis() => {}
            Ok(_) if checks.rules != Some(topic.rules()) => {}
            Ok(found) if topic.gate.admits(reason(&found)) => {
                checks.unexpired = Some((basis, found.unexpired));
                match &found.error {
                    Some(error) => checks.failed(topic.name, error, ctx),
                    None => checks.backoff = Backoff::default(),
                }
                if let Some(next) = found.unexpired.filter(|next| next.time_ms > ctx.now.unix_ms) {
                    tracing::info!(topic = %topic.name, ledger = %next.end.ledger, timestamp_ms = next.time_ms, "a timestamp in the future delays retention");
                }
                let new = Expired { through: old.through.max(found.through), offset: old.offset.max(found.offset) };
                if basis.is_table {
                    checks.table_expired = checks.table_expired.max(Some(new.through));
                } else if new != old
                    && let Some(permit) = topic.gate.pass(topic.name.as_str(), reason(&found))
                {
                    let entries = topic.log.entries_after(old.through) - topic.log.entries_after(new.through);
                    ctx.env.discards.add(permit, &[(Unit::Entries, entries)]);
                    let (reply, stored) = oneshot::channel();
                    checks.step = Step::Storing(stored);
                    topic.effects.push(RetentionEffect::Store(LogFact::Expired(new), reply));
                }
            }
            // The check went by policies that may be outdated.
            Ok(_) => checks.backoff.failed(ctx.now.monotonic_ms),
        }
        self.advance(topic, ctx);
    }

    fn due_check(
        &self,
        expired: Position,
        topic: &RetainedLog<'_>,
        ctx: &ShardContext<'_>,
    ) -> Option<(ExpiryJob, Step)> {
        let (checks, compaction, log) = (self.0.as_deref(), topic.compaction, &*topic.log);
        let keeps_all =
            !topic.gate.allows(ReasonKind::LogRetention) || log.config().retention == Retention::from_policy(-1, -1);
        if keeps_all || !topic.is_serving || checks.is_some_and(|checks| !checks.backoff.is_due(ctx.now.monotonic_ms)) {
            return None;
        }
        let basis = topic.basis();
        let state = LogState { expired, ..compaction.log_state(log, topic.policies, ctx.now.agreed_ms())? };
        let compacted = compaction.readable_ledger()?.ok()?.filter(|_| !basis.is_table);
        let compacted = compacted.filter(|ledger| ledger.last_position() > Some(expired));
        let next = match checks.and_then(|checks| checks.unexpired).filter(|(known, _)| *known == basis) {
            Some((_, next)) => next.filter(|next| next.head_bytes.is_some() || log.contains(next.end)),
            None => compacted.as_ref().map(|_| {
                let oldest = state.head.oldest.map(|oldest| (oldest.position, oldest.stored_ms, oldest.bytes));
                let (end, time_ms, bytes) = oldest.unwrap_or((Position::EARLIEST, 0, 0));
                Unexpired { end, time_ms, head_bytes: Some(bytes) }
            }),
        };
        let (plan, cancel_on_drop) = (state.plan_expiry(next)?, CancelOnDrop::new());
        let max_batch_bytes = if state.rules.has_size_limit { 4 * MAX_BATCH_BYTES } else { MAX_BATCH_BYTES };
        let gives_up = checks.is_some_and(|checks| checks.has_failed_for(FAILED_INTERVALS, ctx));
        let job = ExpiryJob {
            passes_unread_excess: gives_up,
            skips_lost_entries: log.config().skips_lost_entries,
            compacted: compacted.map(|ledger| (ledger, state.head_end.max(log.start()))),
            locations: log.locations(plan.ledger_ends.iter().map(|end| end.ledger)),
            plan,
            deleted_before: basis.deleted_before,
            max_batch_bytes: max_batch_bytes.max(8 * ctx.env.config.max_message_bytes),
            cancellation: cancel_on_drop.token(),
        };
        Some((job, Step::Reading(basis, cancel_on_drop)))
    }
}

impl RetainedLog<'_> {
    fn rules(&self) -> (Option<Arc<LogRules>>, Retention) {
        (self.policies.log.clone(), self.log.config().retention)
    }

    fn basis(&self) -> Basis {
        let compacted = self.compaction.readable_ledger().and_then(|ledger| Some(ledger.ok()??.ledger));
        Basis { compacted, deleted_before: deleted_before(self.log).unwrap_or(0), is_table: self.is_table() }
    }

    fn is_table(&self) -> bool {
        let (compaction, rules) = (self.compaction, self.policies.log.as_ref());
        (compaction.has_ledger() || self.policies.compaction_threshold_bytes.is_some())
            && compaction.head().is_none()
            && rules.is_some_and(|rules| !rules.compacts && !rules.has_retention_time)
    }
}
