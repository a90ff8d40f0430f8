//! Passes a [work queue](crate::work_queue) from one owner to the next, and purges it.
//!
//! The [`Handover`] is stored in numeric properties of the cursor. Before its first delivery, an owner stores that
//! every entry may have been delivered, and that is what the next owner finds after a crash, together with the
//! redelivery counts of the last tick.

use std::sync::Arc;

use broker_types::BrokerErrorKind;
use managed_ledger::{Ack, CursorId, Position};

use super::subscriptions::{PendingOperation, refused};
use super::{ShardContext, Topic, TopicLog};
use crate::consuming::{ConsumerHandle, NewConsumer, SubscriptionType};
use crate::mailbox::Reply;
use crate::subscription::{Handover, WorkQueue};
use crate::work_queue::Worker;

/// The start of the names of all properties, with their version.
const PREFIX: &str = "hulse.queue-1.";

/// The rest of the names of a handover's properties. The last two may be missing.
const FIELDS: [&str; 5] = ["ledger", "entry", "awaited", "absent", "held"];

/// The start of the name of a redelivery count. `LEDGER.ENTRY` follows.
const RETURNS: &str = "hulse.queue-1.returns.";

/// The most redelivery counts that are passed on. Each takes about 40 bytes of the cursor's node.
const MAX_RETURNS: usize = 1000;

/// The most that survive a crash. They are fewer, because every write of the cursor repeats them.
const MAX_RUNNING_RETURNS: usize = 100;

/// For how long a new owner waits for workers. They normally return within half a second.
const RETURN_MS: u64 = 5000;

/// For how long the first worker waits for the cursor. A queue must stay readable while nothing can be written.
const RECORD_MS: u64 = 2000;

impl Topic {
    /// To be called when the topic has been opened.
    pub(super) fn take_over_queues(&mut self, now_ms: u64) {
        for subscription in self.consuming.subscriptions.values_mut() {
            let cursor = subscription.cursor;
            let stored = properties(&self.ledger, cursor);
            let is_open = |(position, _): &(Position, u32)| !self.ledger.is_acked(cursor, *position);
            subscription.restore_returns(stored.iter().filter_map(decode_returns).filter(is_open));
            subscription.queue = decode(&stored).map(|mut handover| {
                handover.delivered_through = handover.delivered_through.min(self.ledger.last_confirmed());
                WorkQueue::new(handover, now_ms + RETURN_MS)
            });
        }
        if self.consuming.subscriptions.values().any(|subscription| subscription.queue.is_some()) {
            self.allow_gaps();
        }
    }

    /// Keeps a message that a worker holds from pinning those after it.
    pub(super) fn allow_gaps(&mut self) {
        if let Some(ledger) = self.ledger.managed_mut() {
            ledger.allow_gaps();
        }
    }

    /// To be called before the consumers are disconnected from a topic that closes.
    pub(super) fn hand_over_queues(&mut self, ctx: &mut ShardContext<'_>) {
        for subscription in self.consuming.subscriptions.values_mut() {
            if let Some(handover) = subscription.handover() {
                let encoded = encode(handover, &subscription.highest_returns(MAX_RETURNS));
                store(&mut self.ledger, subscription.cursor, encoded, None, ctx);
            }
            for reply in subscription.queue.iter_mut().flat_map(|queue| queue.purges.drain(..)) {
                drop(reply.send(refused(BrokerErrorKind::ServiceNotReady, "the queue is moving: try again")));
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
        let (mut purges, is_serving) = (Vec::new(), self.is_serving());
        for (name, subscription) in self.consuming.subscriptions.iter_mut() {
            let Some(queue) = &mut subscription.queue else { continue };
            if queue.deadline_ms <= now_ms {
                self.dirty |= std::mem::take(&mut queue.handover.awaited) > 0;
                queue.handover.absent = Some(0);
            }
            purges.extend(queue.purges.drain(..).map(|reply| (name.clone(), reply)));
            // A topic that closes has stored its handover.
            if is_serving && let Some(returns) = subscription.returns_to_store(MAX_RUNNING_RETURNS) {
                store(&mut self.ledger, subscription.cursor, encode(Handover::UNKNOWN, &returns), None, ctx);
            }
        }
        for (name, reply) in purges.into_iter().filter(|(_, reply)| !reply.is_closed()) {
            self.skip_all(&name, reply, ctx);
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
        let subscription = self.consuming.subscriptions.get(request.subscription.as_str());
        let returns = subscription.map(|one| one.highest_returns(MAX_RUNNING_RETURNS)).unwrap_or_default();
        let deadline_ms = ctx.now.monotonic_ms + RECORD_MS;
        let token = self.token(PendingOperation::RecordQueue { deadline_ms, request, reply });
        store(&mut self.ledger, cursor, encode(Handover::UNKNOWN, &returns), Some(token), ctx);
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
        self.allow_gaps();
        self.subscribe(request, reply, ctx);
    }

    /// Acknowledges the entries that no consumer holds, as soon as those are known.
    pub(super) fn purge(&mut self, name: &Arc<str>, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        if subscription.has_unknown_holders()
            && let Some(queue) = &mut subscription.queue
        {
            return queue.purges.push(reply);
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

fn store(
    log: &mut TopicLog,
    cursor: CursorId,
    encoded: Vec<(String, i64)>,
    token: Option<u64>,
    ctx: &mut ShardContext<'_>,
) {
    let mut all = properties(log, cursor);
    all.retain(|(name, _)| !name.starts_with(PREFIX));
    all.extend(encoded);
    if let Some(ledger) = log.managed_mut() {
        ledger.set_cursor_properties(ctx.now, cursor, all, token, ctx.effects);
    }
}

fn encode(handover: Handover, returns: &[(Position, u32)]) -> Vec<(String, i64)> {
    let Handover { delivered_through: last, awaited, absent, held } = handover;
    let always = [last.ledger.0, last.entry.0, awaited as i64].map(Some);
    let values = always.into_iter().chain([absent.map(|count| count as i64), (held > 0).then_some(held as i64)]);
    let fields = FIELDS.into_iter().zip(values).filter_map(|(name, value)| Some((format!("{PREFIX}{name}"), value?)));
    let counts =
        returns.iter().map(|(at, count)| (format!("{RETURNS}{}.{}", at.ledger.0, at.entry.0), i64::from(*count)));
    fields.chain(counts).collect()
}

fn decode(properties: &[(String, i64)]) -> Option<Handover> {
    let [ledger, entry, awaited, absent, held] = FIELDS.map(|wanted| {
        properties.iter().find(|(name, _)| name.strip_prefix(PREFIX) == Some(wanted)).map(|(_, number)| *number)
    });
    Some(Handover {
        delivered_through: Position::new(ledger?, entry?),
        awaited: awaited?.try_into().ok()?,
        absent: absent.and_then(|count| count.try_into().ok()),
        held: held.unwrap_or(0).try_into().ok()?,
    })
}

fn decode_returns((name, count): &(String, i64)) -> Option<(Position, u32)> {
    let (ledger, entry) = name.strip_prefix(RETURNS)?.split_once('.')?;
    Some((Position::new(ledger.parse().ok()?, entry.parse().ok()?), u32::try_from(*count).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_of_version_1_is_read_and_written() {
        let golden = [("hulse.queue-1.ledger", 3), ("hulse.queue-1.entry", 4), ("hulse.queue-1.awaited", 2)];
        let golden = golden.map(|(name, number)| (name.to_owned(), number));
        let handover = Handover { delivered_through: Position::new(3, 4), awaited: 2, ..Handover::UNKNOWN };
        assert_eq!((decode(&golden), decode(&golden[1..])), (Some(handover), None));
        assert_eq!(encode(handover, &[]), golden);

        let optional = [("hulse.queue-1.absent", 5), ("hulse.queue-1.held", 6), ("hulse.queue-1.returns.3.1", 7)];
        let golden = [golden, optional.map(|(name, number)| (name.to_owned(), number))].concat();
        let (handover, returns) = (Handover { absent: Some(5), held: 6, ..handover }, (Position::new(3, 1), 7));
        assert_eq!((decode(&golden), decode_returns(&golden[5])), (Some(handover), Some(returns)));
        assert_eq!(encode(handover, &[returns]), golden);
    }
}
