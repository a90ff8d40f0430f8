//! Passes a [work queue](crate::work_queue) from one owner to the next, and purges it.
//!
//! The [`Handover`] is stored in numeric properties of the cursor. Before its first delivery, an owner stores that
//! every entry may have been delivered, and that is what the next owner finds after a crash.

use std::sync::Arc;

use broker_types::BrokerErrorKind;
use managed_ledger::{Ack, CursorId, Position};

use super::subscriptions::{PendingOperation, refused};
use super::{ShardContext, Topic, TopicLog};
use crate::consuming::{ConsumerHandle, NewConsumer, SubscriptionType};
use crate::mailbox::Reply;
use crate::subscription::{Handover, WorkQueue};
use crate::work_queue::Worker;

/// The names of the properties, which begin with their version.
const PROPERTIES: [&str; 3] = ["hulse.queue-1.ledger", "hulse.queue-1.entry", "hulse.queue-1.awaited"];

/// For how long a new owner waits for workers. They normally return within half a second.
const RETURN_MS: u64 = 5000;

/// For how long the first worker waits for the cursor. A queue must stay readable while nothing can be written.
const RECORD_MS: u64 = 2000;

impl Topic {
    /// To be called when the topic has been opened.
    pub(super) fn take_over_queues(&mut self, now_ms: u64) {
        for subscription in self.consuming.subscriptions.values_mut() {
            subscription.queue = decode(&properties(&self.ledger, subscription.cursor)).map(|mut handover| {
                handover.delivered_through = handover.delivered_through.min(self.ledger.last_confirmed());
                WorkQueue::new(handover, now_ms + RETURN_MS)
            });
        }
    }

    /// To be called before the consumers are disconnected from a topic that closes.
    pub(super) fn hand_over_queues(&mut self, ctx: &mut ShardContext<'_>) {
        for subscription in self.consuming.subscriptions.values() {
            if let Some(handover) = subscription.handover() {
                store(&mut self.ledger, subscription.cursor, handover, None, ctx);
            }
        }
    }

    pub(super) fn tick_queues(&mut self, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let overdue = self.waiting.iter().filter(|(_, operation)| {
            matches!(operation, PendingOperation::RecordQueue { deadline_ms, .. } if *deadline_ms <= now_ms)
        });
        for token in Vec::from_iter(overdue.map(|(token, _)| *token)) {
            self.ack_done(token, Ok(()), ctx);
        }
        for queue in self.consuming.subscriptions.values_mut().filter_map(|one| one.queue.as_mut()) {
            if let Some(ledger) = self.ledger.managed_mut() {
                ledger.allow_gaps();
            }
            self.dirty |= queue.deadline_ms <= now_ms && std::mem::take(&mut queue.handover.awaited) > 0;
        }
    }

    /// Returns the cursor of an existing subscription if [`Self::record_queue`] must precede this consumer.
    pub(super) fn unrecorded_queue(&self, request: &NewConsumer) -> Option<CursorId> {
        worker_of(request).filter(|worker| !worker.is_sweeper)?;
        let subscription = self.consuming.subscriptions.get(request.subscription.as_str())?;
        let is_recorded = subscription.queue.as_ref().is_some_and(|queue| queue.is_recorded);
        (subscription.durable && !is_recorded).then_some(subscription.cursor)
    }

    pub(super) fn record_queue(
        &mut self,
        cursor: CursorId,
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        ctx: &mut ShardContext<'_>,
    ) {
        let deadline_ms = ctx.now.monotonic_ms + RECORD_MS;
        let token = self.token(PendingOperation::RecordQueue { deadline_ms, request, reply });
        store(&mut self.ledger, cursor, Handover { delivered_through: Position::LATEST, awaited: 0 }, Some(token), ctx);
    }

    pub(super) fn on_queue_recorded(
        &mut self,
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(subscription) = self.consuming.subscriptions.get_mut(request.subscription.as_str()) {
            subscription.queue.get_or_insert_with(|| WorkQueue::new(Handover::NOTHING, 0)).is_recorded = true;
        }
        self.subscribe(request, reply, ctx);
    }

    /// Acknowledges the entries that no consumer holds.
    pub(super) fn purge(&mut self, name: &Arc<str>, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        if subscription.awaits_workers() {
            let why = "the queue has moved, and its consumers have not returned yet: try again";
            return drop(reply.send(refused(BrokerErrorKind::ServiceNotReady, why)));
        }
        let (cursor, mut after) = (subscription.cursor, Position::EARLIEST);
        for before in subscription.forget_unheld().into_iter().chain([Position::LATEST]) {
            self.ledger.ack_between(ctx.now, cursor, after, before, ctx.effects);
            after = before;
        }
        subscription.discard_delays();
        subscription.reset_read_backoff();
        // This changes nothing, and is answered when the acknowledgements before it are durable.
        let position = self.ledger.mark_delete(cursor).unwrap_or(Position::EARLIEST);
        let token = self.token(PendingOperation::Moved { reply });
        self.ledger.ack(
            ctx.now,
            cursor,
            &Ack::Cumulative { position, remaining: Vec::new() },
            Some(token),
            ctx.effects,
        );
        self.dirty = true;
    }
}

pub(super) fn worker_of(request: &NewConsumer) -> Option<Worker> {
    Worker::of(&request.metadata).filter(|_| request.sub_type == SubscriptionType::Shared)
}

fn properties(log: &TopicLog, cursor: CursorId) -> Vec<(String, i64)> {
    log.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default()
}

fn store(log: &mut TopicLog, cursor: CursorId, handover: Handover, token: Option<u64>, ctx: &mut ShardContext<'_>) {
    let mut all = properties(log, cursor);
    all.retain(|(name, _)| !PROPERTIES.contains(&name.as_str()));
    all.extend(encode(handover));
    if let Some(ledger) = log.managed_mut() {
        ledger.set_cursor_properties(ctx.now, cursor, all, token, ctx.effects);
    }
}

fn encode(Handover { delivered_through: last, awaited }: Handover) -> impl Iterator<Item = (String, i64)> {
    PROPERTIES.into_iter().map(str::to_owned).zip([last.ledger.0, last.entry.0, awaited as i64])
}

fn decode(properties: &[(String, i64)]) -> Option<Handover> {
    let [ledger, entry, awaited] =
        PROPERTIES.map(|wanted| properties.iter().find(|(name, _)| name == wanted).map(|(_, number)| *number));
    Some(Handover { delivered_through: Position::new(ledger?, entry?), awaited: awaited?.try_into().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_of_version_1_is_read_and_written() {
        let golden = [("hulse.queue-1.ledger", 3), ("hulse.queue-1.entry", 4), ("hulse.queue-1.awaited", 2)];
        let golden = golden.map(|(name, number)| (name.to_owned(), number));
        let handover = Handover { delivered_through: Position::new(3, 4), awaited: 2 };
        assert_eq!((decode(&golden), decode(&golden[1..])), (Some(handover), None));
        assert_eq!(Vec::from_iter(encode(handover)), golden);
    }
}
