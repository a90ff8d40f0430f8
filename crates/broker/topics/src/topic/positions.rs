//! Operations that move a subscription's cursor: acknowledge, seek and skip.

use std::sync::Arc;

use broker_types::BrokerErrorKind;
use delayed_delivery::{Failure, JobResult};
use managed_ledger::discarding::{Reason, Unit};
use managed_ledger::{Ack as CursorAck, CursorError, Position};
use tokio::sync::oneshot;

use super::dead_letters::forget_missed;
use super::dispatch::count_unacked;
use super::followers::compaction::{self, CountedQuery, trimmed};
use super::followers::{Follower, Followers};
use super::peeks::{TimeSearch, no_subscription};
use super::pending_acks::Reset;
use super::subscriptions::{PendingOperation, cursor_error, refused};
use super::tokens::TokenOwner;
use super::traced::TracedAck;
use super::{ShardContext, Topic};
use crate::claims;
use crate::cleaning::retention::RetentionEvent;
use crate::consuming::{Ack, AckId, SeekTo};
use crate::mailbox::Reply;
use crate::outbound::AckReceipt;

impl Topic {
    pub(super) fn ack(
        &mut self,
        key: u64,
        name: &Arc<str>,
        ack: &Ack,
        receipt: Option<AckReceipt>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        let end = self.ledger.last_confirmed();
        let by_index = ctx.env.config.ack_at_batch_index_level || matches!(ack, Ack::ByIndex(_));
        // Ignore positions beyond the end of the topic, and partial batches unless batch index acknowledgement is
        // enabled.
        let was_sent = |id: &AckId| {
            let partial = id.ack_set.as_ref().is_some_and(|words| words.iter().any(|word| *word != 0));
            id.position <= end && (by_index || !partial)
        };
        let token = receipt.map(|receipt| {
            let token = self.tokens.next(TokenOwner::Requests);
            self.waiting.insert(token, PendingOperation::Ack(receipt));
            token
        });
        let now_ms = ctx.now.unix_ms;
        let before = self.ledger.mark_delete(subscription.cursor);
        let mut is_token_used = false;
        let traced = |position, is_cumulative| TracedAck { position, is_cumulative, token, transaction: None };
        match ack {
            Ack::Individual(ids) | Ack::ByIndex(ids) => {
                let is_entry = |id: &&AckId| id.position.entry.0 >= 0 && was_sent(id);
                let mut ids = ids.as_slice().iter().filter(is_entry).peekable();
                while let Some(id) = ids.next() {
                    let remaining = id.ack_set.as_deref().unwrap_or_default().to_vec();
                    let ack = CursorAck::Individual { position: id.position, remaining };
                    // Each result covers the earlier acknowledgements, so only the last one needs the token.
                    let token = token.filter(|_| ids.peek().is_none());
                    is_token_used |= token.is_some();
                    compaction::acknowledge(subscription, &ack, &mut self.ledger, ctx);
                    self.ledger.ack(ctx.now, subscription.cursor, &ack, token, ctx.effects);
                    let left = match self.ledger.ack_set(subscription.cursor, id.position) {
                        Some(words) => count_unacked(words),
                        None => 0,
                    };
                    self.dirty |= subscription.acked(key, id.position, left, now_ms);
                    if left == 0 {
                        self.traces.acked(subscription, traced(id.position, false), ctx);
                    }
                    if !subscription.is_shared() {
                        subscription.count_acks(key, 1);
                    }
                }
            }
            // Entry -1 is allowed: clients that have consumed part of a ledger's first batch use it for everything
            // before that ledger.
            Ack::Cumulative(id) if was_sent(id) && !subscription.is_shared() => {
                let remaining = id.ack_set.as_deref().unwrap_or_default().to_vec();
                let ack = CursorAck::Cumulative { position: id.position, remaining };
                is_token_used = token.is_some();
                compaction::acknowledge(subscription, &ack, &mut self.ledger, ctx);
                self.ledger.ack(ctx.now, subscription.cursor, &ack, token, ctx.effects);
                subscription.acked_up_to(id.position, now_ms);
                subscription.note_ack(key, now_ms);
                self.traces.acked(subscription, traced(id.position, true), ctx);
                subscription.count_acks(key, 1);
            }
            Ack::Ranges(ranges) if token.is_none() && claims::is_private(name, &subscription.properties) => {
                let mut passed = Position::EARLIEST;
                for &(after, last) in ranges {
                    let last = last.min(end);
                    self.ledger.ack_between(
                        ctx.now,
                        subscription.cursor,
                        after.max(passed),
                        last.next_entry(),
                        ctx.effects,
                    );
                    passed = passed.max(last);
                }
            }
            Ack::Cumulative(_) | Ack::Ranges(_) => {
                tracing::debug!(topic = %self.name, subscription = %name, "acknowledgement ignored");
            }
        }
        if self.ledger.mark_delete(subscription.cursor) != before {
            subscription.counters.last_advanced_ms = now_ms;
        }
        // On a terminated topic, the last acknowledgement triggers the end-of-topic notification.
        // A replicated subscription has news for the other clusters.
        self.dirty |= self.ledger.terminated().is_some() || subscription.is_replicated;
        if let Some(token) = token.filter(|_| !is_token_used || runtime::has_injected_bug("receipt before durability"))
        {
            self.ack_done(token, Ok(()), ctx);
        }
    }

    /// Handles the result of the managed ledger operation that was started with `token`.
    pub(super) fn ack_done(&mut self, token: u64, result: Result<(), CursorError>, ctx: &mut ShardContext<'_>) {
        match self.waiting.remove(&token) {
            Some(PendingOperation::Ack(receipt)) => {
                let error = result.err().map(|error| cursor_error(&error));
                self.traces.ack_stored(token, error.as_ref().map(|error| error.message.as_str()), ctx);
                let error = error.map(|error| (error.kind, error.message.into()));
                // The consumer may be gone, so address the outbox directly.
                if let Some((outbox, answer)) = receipt.answer(error) {
                    ctx.out.push_to_outbox(&outbox, answer);
                }
            }
            Some(PendingOperation::End { name }) => self.on_end_stored(&name, ctx),
            Some(PendingOperation::Commit { name, id }) => match (self.transactional_acks(&name), result) {
                (Some(mut acks), Ok(())) => acks.on_commit_stored(id, ctx),
                // The outcome is unknown. The records remain in the log and are applied when the topic is next opened.
                (Some(_), Err(_)) => self.close(oneshot::channel().0, ctx),
                (None, _) => {}
            },
            Some(PendingOperation::RegisterIndexLedger(owner)) => {
                self.on_index_job_result(&owner, JobResult::Registered(result.map_err(|_| Failure::Transient)), ctx);
            }
            Some(PendingOperation::Epoch) => {
                self.epoch_stored(token, result.map_err(|error| cursor_error(&error)), ctx);
            }
            Some(PendingOperation::Moved { reply }) => drop(reply.send(result.map_err(|error| cursor_error(&error)))),
            Some(PendingOperation::Reset { name, reply }) => {
                self.consuming.end_reset(&name);
                // Reply first, because the client discards the consumer's buffered messages when it gets the reply.
                drop(reply.send(result.map_err(|error| cursor_error(&error))));
                self.admit_after_reset(&name, ctx);
            }
            Some(PendingOperation::Join { request, reply }) => self.on_rollback_stored(request, reply, result, ctx),
            Some(PendingOperation::Properties { reply }) => {
                drop(reply.send(result.map_err(|error| cursor_error(&error))));
                // The topic may have become a shadow topic, or have ceased to be one.
                self.tell_followers(ctx, Follower::reconcile);
                self.continue_migration(ctx);
                self.continue_sealing(ctx);
                self.store_properties(ctx);
                self.tell_retention(RetentionEvent::Tick, ctx);
            }
            Some(_) => {}
            None => {
                if let Some(worker) = self.work_queues.on_recorded(token, &mut self.consuming, &mut self.ledger) {
                    worker.resume(self, ctx);
                }
            }
        }
    }

    pub(super) fn seek(&mut self, name: &Arc<str>, to: SeekTo, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        match to {
            SeekTo::Position { position, ack_set } => self.reset(name, position, ack_set, reply, ctx),
            SeekTo::PublishTime(at_ms) => {
                let token = self.token(PendingOperation::Find(TimeSearch::Seek { at_ms, name: name.clone(), reply }));
                self.ledger.find_published(at_ms, Position::EARLIEST, token, ctx.effects);
            }
        }
    }

    /// Resets the cursor so that the first entry at or after `position` is dispatched next, and closes the current
    /// consumers. If that entry is a batch, `ack_set` selects the messages still to be dispatched.
    pub(super) fn reset(
        &mut self,
        name: &Arc<str>,
        position: Position,
        ack_set: Option<Box<[i64]>>,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else {
            return drop(reply.send(Err(no_subscription(name, self.name.as_str()))));
        };
        if subscription.resetting {
            return drop(reply.send(refused(BrokerErrorKind::ConsumerBusy, "Failed to fence subscription")));
        }
        if let Some(slot) =
            subscription.pending_acks.as_mut().and_then(|pending_acks| pending_acks.deferred_reset_slot())
        {
            *slot = Some(Reset { position, ack_set, reply });
            return;
        }
        if subscription.pending_acks.as_ref().is_some_and(|pending_acks| pending_acks.may_be_cumulative()) {
            let why = "a transaction may acknowledge cumulatively on the subscription, which would undo this: try again when it has ended";
            return drop(reply.send(refused(BrokerErrorKind::ConsumerBusy, why)));
        }
        subscription.resetting = true;
        subscription.discard_delays();
        subscription.seek_target = Some(position);
        let (cursor, reader, durable) = (subscription.cursor, subscription.reader, subscription.durable);
        if !durable && !subscription.consumers().is_empty() {
            // A non-durable subscription normally ends with its consumers; keep it for the reader that reconnects.
            subscription.abandoned_ms = Some(ctx.now.monotonic_ms);
        }
        self.close_consumers(name, ctx);
        if let Some(subscription) = self.consuming.subscriptions.get_mut(name) {
            subscription.restart_attempts(&mut self.ledger, ctx);
        }
        self.ledger.forget_reader(reader);
        forget_missed(&mut self.ledger, cursor, ctx);
        let mark_delete = match position {
            Position::EARLIEST => self.ledger.start(),
            Position::LATEST => self.ledger.last_confirmed(),
            position => self.ledger.preceding(self.ledger.at_or_after(position)),
        };
        let partial = ack_set
            .filter(|words| ctx.env.config.ack_at_batch_index_level && words.iter().any(|word| *word != 0))
            .filter(|_| self.ledger.contains(position));
        let token = self.token(PendingOperation::Reset { name: name.clone(), reply });
        let reset_token = if partial.is_none() { Some(token) } else { None };
        match self.consuming.subscriptions.get_mut(name).filter(|one| trimmed::is_tracked(one, &self.ledger)) {
            Some(subscription) => {
                self.ledger.reset_cursor(ctx.now, cursor, mark_delete, None, ctx.effects);
                trimmed::sought(subscription, position, reset_token, &mut self.ledger, ctx);
            }
            None => self.ledger.reset_cursor(ctx.now, cursor, mark_delete, reset_token, ctx.effects),
        }
        if let Some(remaining) = partial {
            // The result of this acknowledgement also covers the preceding reset.
            let ack = CursorAck::Individual { position, remaining: remaining.into_vec() };
            self.ledger.ack(ctx.now, cursor, &ack, Some(token), ctx.effects);
        }
        self.dirty = true;
    }

    /// Admits the consumers that arrived while the cursor was being reset.
    pub(super) fn admit_after_reset(&mut self, name: &Arc<str>, ctx: &mut ShardContext<'_>) {
        let returning = self.consuming.waiting_for_reset.remove(name).unwrap_or_default();
        for joining in returning.into_iter().filter(|joining| !joining.is_abandoned()) {
            joining.resume(self, ctx);
        }
    }

    /// Acknowledges the first `entries` entries of the backlog, or the whole backlog if it is smaller.
    pub(super) fn skip(&mut self, name: &Arc<str>, entries: u64, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
        if entries > 0 && subscription.has_trimmed_backlog() {
            let query = CountedQuery::Skip { subscription: name.clone(), entries, reply };
            return self.follow(Followers::compaction, ctx, |one, topic, ctx| one.count_for(query, topic, ctx));
        }
        let end = self.ledger.last_confirmed();
        let nth = self.ledger.nth_unacked(subscription.cursor, entries);
        let position = if entries == 0 { None } else { Some(nth.unwrap_or(end)) };
        match position.filter(|position| position.entry.0 >= 0) {
            Some(position) => _ = self.acknowledge_through(name, position, Reason::Requested, reply, ctx),
            None => drop(reply.send(Ok(()))),
        }
    }

    /// Acknowledges the whole backlog, other than what the consumers of a work queue hold.
    pub(super) fn skip_all(&mut self, name: &Arc<str>, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        let permit = match self.consuming.permit(&self.name, &self.policies, Reason::Requested) {
            Ok(permit) => permit,
            Err(error) => return drop(reply.send(Err(error))),
        };
        if let Some(subscription) = self.consuming.subscriptions.get(name) {
            forget_missed(&mut self.ledger, subscription.cursor, ctx);
        }
        if let Some(queue) = self.consuming.subscriptions.get_mut(name).filter(|one| one.may_have_held_entries()) {
            if let Some(waiting) = queue.waiting_purges() {
                return waiting.push(reply);
            }
            let token = self.tokens.next(TokenOwner::Requests);
            self.waiting.insert(token, PendingOperation::Moved { reply });
            self.dirty = true;
            return queue.purge(permit, token, &mut self.ledger, ctx);
        }
        let may_have_trimmed =
            self.consuming.subscriptions.get(name).is_some_and(|one| trimmed::is_tracked(one, &self.ledger));
        match self.ledger.last_confirmed() {
            end if end.entry.0 < 0 && !may_have_trimmed => drop(reply.send(Ok(()))),
            end => _ = self.acknowledge_through(name, end, Reason::Requested, reply, ctx),
        }
    }

    /// Repeats an acknowledgement, because its result covers all earlier ones.
    pub(super) fn flush_acks(&mut self, name: &Arc<str>, then: PendingOperation, ctx: &mut ShardContext<'_>) {
        let Some(cursor) = self.consuming.subscriptions.get(name).map(|one| one.cursor) else { return };
        let ack = CursorAck::Cumulative { position: Position::EARLIEST, remaining: Vec::new() };
        let token = self.token(then);
        self.ledger.ack(ctx.now, cursor, &ack, Some(token), ctx.effects);
    }

    /// Acknowledges entries on behalf of an operator, except the messages in their bit sets.
    pub(super) fn skip_each(
        &mut self,
        name: &Arc<str>,
        acks: Vec<(Position, Vec<i64>)>,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let permit = match self.consuming.permit(&self.name, &self.policies, Reason::Requested) {
            Ok(permit) => permit,
            Err(error) => return drop(reply.send(Err(error))),
        };
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        if acks.is_empty() {
            return drop(reply.send(Ok(())));
        }
        let cursor = subscription.cursor;
        let before = self.ledger.backlog_entries(cursor);
        let token = self.tokens.next(TokenOwner::Requests);
        self.waiting.insert(token, PendingOperation::Moved { reply });
        let mut acks = acks.into_iter().peekable();
        while let Some((position, remaining)) = acks.next() {
            let ack = CursorAck::Individual { position, remaining };
            compaction::acknowledge(subscription, &ack, &mut self.ledger, ctx);
            // Each result covers the earlier acknowledgements, so only the last one needs the token.
            self.ledger.ack(ctx.now, cursor, &ack, acks.peek().is_none().then_some(token), ctx.effects);
            let left = self.ledger.ack_set(cursor, position).map_or(0, count_unacked);
            // No consumer has the key 0.
            subscription.acked(0, position, left, ctx.now.unix_ms);
        }
        ctx.env.discards.add(permit, &[(Unit::Entries, before.saturating_sub(self.ledger.backlog_entries(cursor)))]);
        self.dirty = true;
    }

    /// Acknowledges cumulatively on behalf of an operator or a policy, and returns how many entries that gives up.
    /// Consumers keep the messages they have received and continue after `position`. Returns `None` if nothing is done.
    pub(super) fn acknowledge_through(
        &mut self,
        name: &Arc<str>,
        position: Position,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) -> Option<u64> {
        let permit = match self.consuming.permit(&self.name, &self.policies, reason) {
            Ok(permit) => permit,
            Err(error) => {
                drop(reply.send(Err(error)));
                return None;
            }
        };
        let subscription = self.consuming.subscriptions.get_mut(name)?;
        let before = self.ledger.backlog_entries(subscription.cursor);
        subscription.acked_up_to(position, ctx.now.unix_ms);
        subscription.resume_after_transaction();
        if subscription.unreadable.take_if(|at| *at <= position).is_some() {
            subscription.retries.reset();
        }
        let cursor = subscription.cursor;
        let ack = CursorAck::Cumulative { position, remaining: Vec::new() };
        if trimmed::is_tracked(subscription, &self.ledger) && position.entry.is_none() {
            // The cursor cannot show that everything before the log is acknowledged.
            trimmed::ensure_recorded(subscription, &mut self.ledger, ctx);
        }
        compaction::acknowledge(subscription, &ack, &mut self.ledger, ctx);
        let token = self.token(PendingOperation::Moved { reply });
        self.ledger.ack(ctx.now, cursor, &ack, Some(token), ctx.effects);
        if let Some(subscription) = self.consuming.subscriptions.get_mut(name) {
            subscription.counters.last_advanced_ms = ctx.now.unix_ms;
        }
        self.dirty = true;
        let skipped = before.saturating_sub(self.ledger.backlog_entries(cursor));
        ctx.env.discards.add(permit, &[(Unit::Entries, skipped)]);
        Some(skipped)
    }
}
