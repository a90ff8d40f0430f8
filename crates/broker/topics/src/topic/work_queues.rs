//! Passes a [work queue](crate::work_queue), and the attempts of any subscription, from one owner to the next. It also
//! purges a work queue.
//!
//! The [`Handover`] and the attempts are stored in numeric properties of the cursor. Before its first delivery, an owner
//! stores that every entry may have been delivered, and that is what the next owner finds after a crash, together with
//! the attempts of the last tick.

use std::sync::Arc;

use broker_types::BrokerErrorKind;
use cluster_version::Feature;
use managed_ledger::discarding::{Permit, Unit};
use managed_ledger::{Ack, Position};
use rustc_hash::FxHashMap;
use small_collections::OnDemand;

use super::subscriptions::{Consuming, PendingJoin, refused};
use super::{ShardContext, TopicLog};
use crate::consuming::{ConsumerHandle, NewConsumer, SubscriptionType};
use crate::formats::attempts::AttemptsRecord;
use crate::mailbox::Reply;
use crate::options::SubscriptionFlag;
use crate::subscription::{Attempt, Handover, Subscription, WorkQueue};
use crate::work_queue::Worker;

/// The most runs of attempts that are passed on. Each takes about 25 bytes of the cursor's node.
const MAX_RUNS: usize = 2000;

/// The most that survive a crash. They are fewer, because every write of the cursor repeats them.
const MAX_RUNNING_RUNS: usize = 200;

/// Before [`Feature::StoredAttempts`], the count of one entry takes the room of this many runs.
const RUNS_PER_COUNT: usize = 2;

/// For how long a new owner waits for workers. They normally return within half a second.
const RETURN_MS: u64 = 5000;

/// For how long the first worker waits for the cursor. A queue must stay readable while nothing can be written.
const RECORD_MS: u64 = 2000;

/// The workers that wait until the cursor says that their queue is in use. Each subscription has the rest of the state.
#[derive(Default)]
pub(super) struct WorkQueues {
    joining: OnDemand<FxHashMap<u64, JoiningWorker>>,
}

struct JoiningWorker {
    deadline_ms: u64,
    request: Box<NewConsumer>,
    reply: Reply<ConsumerHandle>,
}

impl WorkQueues {
    /// Stores that the queue is in use. The result for `token` must be passed to [`Self::on_recorded`].
    pub(super) fn record(
        &mut self,
        subscription: &Subscription,
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        token: u64,
        log: &mut TopicLog,
        ctx: &mut ShardContext<'_>,
    ) {
        self.joining.insert(token, JoiningWorker { deadline_ms: ctx.now.monotonic_ms + RECORD_MS, request, reply });
        let record = subscription.running_record(Some(Handover::UNKNOWN), log, ctx);
        log.set_record(ctx.now, subscription.cursor, Some(record), Some(token), ctx.effects);
    }

    /// Returns the worker that has waited for this token, if any.
    pub(super) fn on_recorded(
        &mut self,
        token: u64,
        consuming: &mut Consuming,
        log: &mut TopicLog,
    ) -> Option<PendingJoin> {
        let JoiningWorker { request, reply, .. } = self.joining.if_used()?.remove(&token)?;
        self.joining.shrink();
        let is_restored = consuming.is_held();
        if let Some(subscription) = consuming.subscriptions.get_mut(request.subscription.as_str()) {
            // Only a work queue records its deliveries, and a restored cursor lacks those since its backup.
            let was_queue = subscription.queue.is_some() || SubscriptionFlag::WorkQueue.is_in(&subscription.properties);
            let queue = subscription.queue.get_or_insert_with(|| WorkQueue::new(Handover::NOTHING, 0));
            queue.is_recorded = true;
            if is_restored || !was_queue {
                queue.handover.delivered_through = log.last_confirmed();
            }
        }
        log.allow_gaps();
        Some(PendingJoin::Consumer { request, reply })
    }

    /// Returns the tokens whose workers wait no longer.
    pub(super) fn overdue(&self, now_ms: u64) -> Vec<u64> {
        self.joining.iter().filter(|(_, worker)| worker.deadline_ms <= now_ms).map(|(token, _)| *token).collect()
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.joining.is_empty()
    }
}

impl Consuming {
    /// To be called when the topic has been opened.
    pub(super) fn take_over_queues(&mut self, log: &mut TopicLog, now_ms: u64) {
        for subscription in self.subscriptions.values_mut() {
            let cursor = subscription.cursor;
            let Some(record) = log.record::<AttemptsRecord>(cursor) else { continue };
            let handover = record.handover;
            let runs = record.into_runs();
            if !runs.is_empty() {
                subscription.attempts.restore(&runs, |from| log.next_unacked(cursor, from));
            }
            let Some(mut handover) = handover else { continue };
            handover.delivered_through = handover.delivered_through.min(log.last_confirmed());
            subscription.queue = Some(WorkQueue::new(handover, now_ms + RETURN_MS));
            log.allow_gaps();
        }
    }

    /// To be called before the consumers are disconnected from a topic that closes.
    pub(super) fn hand_over_queues(&mut self, log: &mut TopicLog, ctx: &mut ShardContext<'_>) {
        for subscription in self.subscriptions.values_mut() {
            if subscription.queue.is_some() || subscription.attempts.concern_records() {
                subscription.doubt_held_entries();
                let record = subscription.record(subscription.handover(), MAX_RUNS, |_| true, log, ctx);
                log.set_record(ctx.now, subscription.cursor, Some(record), None, ctx.effects);
            }
            for reply in subscription.queue.iter_mut().flat_map(|queue| queue.purges.drain(..)) {
                drop(reply.send(refused(BrokerErrorKind::ServiceNotReady, "the queue is moving: try again")));
            }
        }
    }

    /// Stores new attempts, ends overdue waits for workers, and sets `dirty` if a dispatch is needed. Returns the purges to
    /// try again. A topic that closes must not call this, because it has stored its handovers.
    pub(super) fn tick_queues(
        &mut self,
        log: &mut TopicLog,
        dirty: &mut bool,
        ctx: &mut ShardContext<'_>,
    ) -> Vec<(Arc<str>, Reply<()>)> {
        let mut purges = Vec::new();
        for (name, subscription) in self.subscriptions.iter_mut() {
            subscription.store_new_attempts(log, ctx);
            let Some(queue) = &mut subscription.queue else { continue };
            if queue.deadline_ms <= ctx.now.monotonic_ms {
                *dirty |= std::mem::take(&mut queue.handover.awaited) > 0;
                queue.handover.absent = Some(0);
            }
            purges.extend(queue.purges.drain(..).filter(|reply| !reply.is_closed()).map(|reply| (name.clone(), reply)));
            *dirty |= subscription.review_turn() || subscription.attempts.need_dispatch();
        }
        purges
    }
}

impl Subscription {
    /// Whether [`WorkQueues::record`] must precede this consumer.
    pub(super) fn is_unrecorded_queue_of(&self, request: &NewConsumer) -> bool {
        let is_recorded = self.queue.as_ref().is_some_and(|queue| queue.is_recorded);
        self.durable && !is_recorded && worker_of(request).is_some_and(|worker| !worker.is_sweeper)
    }

    /// Forgets the attempts, also in the cursor. To be called before the cursor is reset.
    pub(super) fn restart_attempts(&mut self, log: &mut TopicLog, ctx: &mut ShardContext<'_>) {
        self.reset_attempts();
        if let Some(stored) = log.record::<AttemptsRecord>(self.cursor) {
            let record = self.running_record(stored.handover.map(|_| Handover::UNKNOWN), log, ctx);
            log.set_record(ctx.now, self.cursor, Some(record), None, ctx.effects);
        }
    }

    fn store_new_attempts(&mut self, log: &mut TopicLog, ctx: &mut ShardContext<'_>) {
        let handover = match &self.queue {
            // The record of the previous owner holds until a worker joins.
            Some(queue) if !queue.is_recorded => return,
            queue => queue.as_ref().map(|_| Handover::UNKNOWN),
        };
        if self.attempts.if_used().is_some_and(|attempts| attempts.take_changes(handover.is_some())) {
            let record = self.running_record(handover, log, ctx);
            log.set_record(ctx.now, self.cursor, Some(record), None, ctx.effects);
        }
    }

    /// Returns what the next owner finds after a crash. All entries are in doubt then, so only counts matter.
    fn running_record(&self, handover: Option<Handover>, log: &TopicLog, ctx: &ShardContext<'_>) -> AttemptsRecord {
        self.record(handover, MAX_RUNNING_RUNS, |attempt| attempt.returns.all > 0, log, ctx)
    }

    /// The attempts of whole entries are stored only with a handover, which then covers those that find no room.
    fn record(
        &self,
        mut handover: Option<Handover>,
        max_runs: usize,
        is_wanted: fn(&Attempt) -> bool,
        log: &TopicLog,
        ctx: &ShardContext<'_>,
    ) -> AttemptsRecord {
        let mut record = AttemptsRecord::default();
        let mut last_omitted = self.attempts.last();
        if ctx.env.compatibility.in_force().allows(Feature::StoredAttempts) {
            let is_wanted = |one: &Attempt| handover.is_some() && is_wanted(one);
            (record.runs, last_omitted) =
                self.attempts.to_runs(max_runs, is_wanted, |from| log.next_unacked(self.cursor, from));
        } else if handover.is_some() {
            record.failures = self.attempts.highest_failures(max_runs / RUNS_PER_COUNT);
        }
        if let (Some(handover), Some(last)) = (&mut handover, last_omitted) {
            handover.delivered_through = handover.delivered_through.max(last);
        }
        AttemptsRecord { handover, ..record }
    }

    /// Whether workers may hold entries, which [`Self::purge`] spares.
    pub(super) fn may_have_held_entries(&self) -> bool {
        self.queue.is_some() && (self.unacked() > 0 || self.has_unknown_holders())
    }

    /// Returns the list in which a purge must wait, while it is not known which entries are held.
    pub(super) fn waiting_purges(&mut self) -> Option<&mut Vec<Reply<()>>> {
        let must_wait = self.has_unknown_holders();
        self.queue.as_mut().filter(|_| must_wait).map(|queue| &mut queue.purges)
    }

    /// Acknowledges the entries that no consumer holds.
    pub(super) fn purge(&mut self, permit: Permit, token: u64, log: &mut TopicLog, ctx: &mut ShardContext<'_>) {
        let (mut after, backlog) = (Position::EARLIEST, log.backlog_entries(self.cursor));
        for before in self.forget_unheld().into_iter().chain([Position::LATEST]) {
            log.ack_between(ctx.now, self.cursor, after, before, ctx.effects);
            after = before;
        }
        ctx.env.discards.add(permit, &[(Unit::Entries, backlog.saturating_sub(log.backlog_entries(self.cursor)))]);
        self.discard_delays();
        self.retries.reset();
        // This changes nothing, and is answered when the acknowledgements before it are durable.
        let position = log.mark_delete(self.cursor).unwrap_or(Position::EARLIEST);
        log.ack(ctx.now, self.cursor, &Ack::Cumulative { position, remaining: Vec::new() }, Some(token), ctx.effects);
    }
}

pub(super) fn worker_of(request: &NewConsumer) -> Option<Worker> {
    request.options.worker.filter(|_| request.sub_type == SubscriptionType::Shared)
}
