//! Deliveries: prefetch limits, delivery tags, and what becomes of a message when the client settles it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use amq_protocol::protocol::basic::{self, AMQPMethod as Method};
use amq_protocol::types::{AMQPValue, ShortString};
use broker::api::discarding::{self, Unit};
use broker::api::work_queue::{Notice, Return};
use broker::api::{Ack, AckIds, BrokerError, OutgoingMessage, unpinned};
use bytes::Bytes;
use gateway::{ConsumerId, Message, now_ms};
use network::{OUTPUT_HIGH_WATERMARK, Transport};
use runtime::HashSet;

use super::Connection;
use super::channels::Mode;
use super::memory::MAX_KEPT_BYTES;
use super::publishing::Origin;
use crate::codec::{Frames, short};
use crate::content::Content;
use crate::dead_letters::Reason;
use crate::exception::{Code, Exception};
use crate::feed::{Effects, Feed, Item, MessageId, WINDOW, requests_for};
use crate::forwarding::size_of_message;
use crate::queue::Queue;
use crate::retries::Cause;
use crate::streams::{self, Selection};
use crate::vhost::confirming;

/// One consumer of a queue's subscription, or one reader of a stream.
pub(super) struct Consumer {
    pub(super) channel: u16,
    pub(super) queue: Arc<Queue>,
    /// Its name in the subscription.
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) feed: Feed,
    /// Set if the queue is a stream.
    pub(super) stream: Option<Box<Selection>>,
    /// Whether it is in [`Connection::due`].
    pub(super) is_due: bool,
    /// What its feed had parked when that was last counted.
    pub(super) parked_bytes: usize,
}

pub(super) enum Role {
    Consuming {
        tag: ShortString,
        no_ack: bool,
        prefetch: u16,
    },
    /// It serves the channel's `basic.get` on one queue.
    Getting {
        is_asking: bool,
        is_used: bool,
    },
    /// It stays until its messages are settled.
    Cancelled,
}

/// A delivery that the client has not settled.
pub(super) struct Unacked {
    consumer: ConsumerId,
    id: MessageId,
    /// The message, if a dead letter or a requeue may need it.
    kept: Option<Box<Message>>,
    /// Whether it is kept without its body.
    lacks_body: bool,
    /// Whether it counts against the channel's prefetch limit. What `basic.get` returns does not.
    is_prefetched: bool,
    /// How often it has failed before, and whether one more failure would exceed the queue's delivery limit.
    failures: u32,
    is_last_attempt: bool,
    /// When the queue's consumer timeout ends.
    deadline_ms: Option<u64>,
}

/// A delivery that dies by this broker's copy of its queue, which may lack a higher limit or a dead letter exchange.
pub(super) struct Unproven {
    channel: u16,
    unacked: Unacked,
    reason: Reason,
}

/// A delivery without acknowledgement. It leaves its queue when the socket has accepted all of it, so it is not lost
/// with a connection that ends before.
pub(super) struct Unwritten {
    consumer: ConsumerId,
    id: MessageId,
    /// The offset of its end in the connection's output.
    end: u64,
}

impl Unwritten {
    pub(super) fn is_written_to(&self, transport: &Transport<Frames>) -> bool {
        transport.is_written(self.end)
    }
}

#[derive(Clone, Copy)]
pub(super) enum Fate {
    Acknowledged,
    Requeued(Cause),
    Dead(Reason),
}

impl Fate {
    /// Returns the fate that a `basic.nack` or `basic.reject` asks for.
    pub(super) fn of(requeue: bool, cause: Cause) -> Fate {
        if requeue { Fate::Requeued(cause) } else { Fate::Dead(Reason::Rejected) }
    }
}

/// How a consumer's turn has ended.
enum Turn {
    Done,
    /// It has more to deliver when the connection has room, and has or has not delivered anything.
    Interrupted {
        was_served: bool,
    },
}

impl Connection {
    /// Returns a consumer, and gives it a turn.
    pub(super) fn wake(&mut self, id: ConsumerId) -> Option<&mut Consumer> {
        let consumer = self.consumers.get_mut(&id)?;
        if !std::mem::replace(&mut consumer.is_due, true) {
            self.due.push_back(id);
        }
        Some(consumer)
    }

    pub(super) fn wake_consumers_of(&mut self, number: u16) {
        for at in 0..self.channel(number).consumers.len() {
            let id = self.channel(number).consumers[at];
            self.wake(id);
        }
    }

    pub(super) fn on_entry(&mut self, id: ConsumerId, entry: OutgoingMessage, weight: usize) {
        match self.wake(id) {
            Some(consumer) => consumer.feed.on_entry(entry, weight),
            None => self.on_reply(id, &entry, weight),
        }
    }

    pub(super) fn on_acked(&mut self, id: ConsumerId, result: Result<(), BrokerError>) {
        if let Some(commit) = &mut self.commit {
            commit.awaited.entry(id).and_modify(|count| *count -= 1);
            commit.awaited.retain(|_, count| *count > 0);
            commit.failure = commit.failure.take().or(result.err());
        }
        self.wake(id);
    }

    /// Gives each consumer that is due one turn. Those that were served go last, so that none starves.
    pub(super) fn serve_consumers(&mut self) {
        let mut served = Vec::new();
        for _ in 0..self.due.len() {
            let Some(id) = self.due.pop_front() else { break };
            let Some(mut consumer) = self.consumers.remove(&id) else { continue };
            let turn = self.take_turn(id, &mut consumer);
            consumer.is_due = !matches!(turn, Turn::Done);
            match turn {
                Turn::Done => {}
                Turn::Interrupted { was_served: false } => self.due.push_back(id),
                Turn::Interrupted { was_served: true } => served.push(id),
            }
            let is_awaited = self.commit.as_ref().is_some_and(|commit| commit.awaited.contains_key(&id));
            if matches!(consumer.role, Role::Cancelled)
                && consumer.feed.out() == 0
                && !is_awaited
                && !self.links.is_opening(id)
            {
                self.channel(consumer.channel).consumers.retain(|other| *other != id);
                self.retire(id, consumer);
            } else {
                self.consumers.insert(id, consumer);
            }
        }
        self.due.extend(served);
    }

    fn take_turn(&mut self, id: ConsumerId, consumer: &mut Consumer) -> Turn {
        let (tag, no_ack, prefetch) = match &consumer.role {
            Role::Consuming { tag, no_ack, prefetch } => (tag.clone(), *no_ack, *prefetch),
            role => {
                if !matches!(role, Role::Getting { is_asking: true, .. }) {
                    // A feed that returns chunks cannot be used again.
                    if matches!(role, Role::Getting { .. }) && consumer.feed.has_waiting_chunks() {
                        consumer.role = Role::Cancelled;
                        self.links.redeliver(id, Notice::Cancelled.about([]));
                    }
                    consumer.feed.give_back();
                }
                self.perform_effects(id, consumer);
                return Turn::Done;
            }
        };
        let mut was_served = false;
        let (turn, room) = loop {
            let channel = self.channel(consumer.channel);
            let left = |limit: u16, used: u32| {
                if limit == 0 || no_ack { u32::MAX } else { u32::from(limit).saturating_sub(used) }
            };
            let room =
                left(prefetch, consumer.feed.out() as u32).min(left(channel.shared_prefetch, channel.prefetched));
            if room == 0 || channel.has_failed {
                self.park(consumer);
                break (Turn::Done, 0);
            }
            let keeps_too_much = room == u32::MAX && self.memory.kept_bytes > MAX_KEPT_BYTES;
            if consumer.feed.out() > 0 && (!self.charge_deliveries() || keeps_too_much) {
                self.park(consumer);
                break (Turn::Interrupted { was_served }, 0);
            }
            // What has arrived goes on to the output, from where it can be spilled, but no more is asked for.
            if self.transport.output_len() >= OUTPUT_HIGH_WATERMARK
                && (self.transport.is_output_full() || !consumer.feed.has_messages())
            {
                break (Turn::Interrupted { was_served }, 0);
            }
            let Some(item) = self.next_alive(id, consumer) else {
                if consumer.feed.has_messages() {
                    self.transport.wake_at(tokio::time::Instant::now() + confirming::POLL_INTERVAL);
                    self.park(consumer);
                    break (Turn::Interrupted { was_served }, 0);
                }
                // Expired messages take room until their dead letters are stored.
                break (Turn::Done, room.min(left(prefetch, consumer.feed.out() as u32)));
            };
            was_served = true;
            let consumer_tag = tag.clone();
            self.deliver(id, consumer, item, no_ack, |delivery_tag, redelivered, exchange, routing_key| {
                Method::Deliver(basic::Deliver { consumer_tag, delivery_tag, redelivered, exchange, routing_key })
            });
        };
        // What is requeued must be back in the subscription before the permits that fetch it.
        self.perform_effects(id, consumer);
        // A backlog of expired messages is read only as fast as its dead letters are stored.
        let awaits_dead_letters = self.dying.len() > WINDOW as usize && consumer.feed.out() > 0;
        // Messages that are kept may use up the memory before those that were asked for have arrived.
        let may_pause = !no_ack && self.memory.kept_bytes > 0;
        let room = if may_pause { room.min(self.memory.window(consumer.feed.message_bytes())) } else { room };
        if let Some(permits) = consumer.feed.permits_for(if awaits_dead_letters { 0 } else { room }, now_ms()) {
            self.links.flow(id, permits);
        }
        if awaits_dead_letters { Turn::Interrupted { was_served } } else { turn }
    }

    /// Returns the consumer's next message that has neither expired nor exceeded the delivery limit. If the feed still
    /// has messages after `None`, the first one waits for the confirmation of a policy.
    pub(super) fn next_alive(&mut self, id: ConsumerId, consumer: &mut Consumer) -> Option<Item> {
        loop {
            let mut item = consumer.feed.next()?;
            if let Some(selection) = &consumer.stream {
                if selection.includes(item.offset, &item.message) {
                    return Some(item);
                }
                consumer.feed.settle(item.id);
                continue;
            }
            // A requeued message has had its chance, however long the consumer has been waiting for it.
            let asked_at_ms = item.asked_at_ms.filter(|_| !item.is_redelivered);
            let reason = if consumer.queue.has_expired(&item.message, asked_at_ms.unwrap_or_else(now_ms)) {
                Reason::Expired
            } else if consumer.queue.exceeds_delivery_limit(item.returns.failures) {
                Reason::DeliveryLimit
            } else {
                return Some(item);
            };
            let since_ms = match reason {
                Reason::Expired => consumer.queue.expiry_ms(crate::queue::Times::of(&item.message)).unwrap_or(0),
                _ => *item.exceeded_at_ms.get_or_insert_with(now_ms),
            };
            match confirming::verdict(self.vhost(), &consumer.queue, since_ms) {
                Some(true) => {}
                Some(false) => return Some(item),
                None => {
                    consumer.feed.put_back(item);
                    return None;
                }
            }
            self.count_removal(&consumer.queue);
            let source = Some(Origin { consumer: id, id: item.id, lacks_body: false });
            if !self.dead_letter(consumer.channel, &consumer.queue, item.message, reason, source) {
                consumer.feed.settle(item.id);
            }
        }
    }

    /// Counts a message that leaves its queue for a TTL or a delivery limit.
    fn count_removal(&self, queue: &Queue) {
        self.vhost().broker().discards().note(
            discarding::Reason::QueueLimit,
            Unit::Entries,
            queue.may_discard().into(),
        );
    }

    /// `method` makes the method from the delivery tag, the redelivered flag, the exchange and the routing key.
    pub(super) fn deliver(
        &mut self,
        id: ConsumerId,
        consumer: &mut Consumer,
        mut item: Item,
        no_ack: bool,
        method: impl FnOnce(u64, bool, ShortString, ShortString) -> Method,
    ) {
        let (number, queue) = (consumer.channel, &consumer.queue);
        let mut content = Content::of(&item.message, &queue.name);
        if item.returns.all > 0 {
            queue.show_returns(self.vhost().broker(), item.returns, &mut content);
        }
        let is_stream = consumer.stream.is_some();
        if is_stream && let Some(offset) = item.offset {
            content.set_header(streams::OFFSET, AMQPValue::LongLongInt(offset as i64));
        }
        let Content { exchange, routing_key, properties, body, .. } = content;
        self.channel(number).last_tag += 1;
        let tag = self.channel(number).last_tag;
        self.send_content(
            number,
            method(tag, item.is_redelivered, short(&exchange), short(&routing_key)),
            &properties,
            body,
        );
        self.shared.delivered.fetch_add(1, Relaxed);
        if no_ack {
            let end = self.transport.output_end();
            return self.unwritten.push_back(Unwritten { consumer: id, id: item.id, end });
        }
        let is_needed = item.is_batched && !is_stream || queue.current().arguments.dead_letter_exchange.is_some();
        let lacks_body = is_needed
            && self.memory.is_too_short_for(item.message.body.len())
            && (matches!(consumer.role, Role::Consuming { prefetch: 1.., .. })
                || self.channel(number).shared_prefetch > 0)
            && consumer.feed.is_one_entry(item.id);
        if lacks_body {
            item.message.body = Bytes::new();
        }
        let kept = is_needed.then(|| Box::new(copied(item.message)));
        self.memory.kept_bytes += kept.as_deref().map_or(0, size_of_message);
        let is_prefetched = matches!(consumer.role, Role::Consuming { .. });
        let channel = self.channel(number);
        channel.prefetched += u32::from(is_prefetched);
        let failures = item.returns.failures;
        let is_last_attempt = queue.exceeds_delivery_limit(failures + 1);
        let deadline_ms = queue.current().arguments.consumer_timeout_ms.map(|timeout| now_ms().saturating_add(timeout));
        let unacked = Unacked {
            consumer: id,
            id: item.id,
            kept,
            lacks_body,
            is_prefetched,
            failures,
            is_last_attempt,
            deadline_ms,
        };
        channel.unacked.insert(tag, unacked);
        self.next_timeout_ms = self.next_timeout_ms.min(deadline_ms.unwrap_or(u64::MAX));
    }

    pub(super) fn settle_written(&mut self) {
        while let Some(written) = self.unwritten.pop_front_if(|one| one.is_written_to(&self.transport)) {
            if let Some(consumer) = self.wake(written.consumer) {
                consumer.feed.settle(written.id);
            }
        }
    }

    /// Settles what a closing channel has left in the output, which its connection goes on to write.
    pub(super) fn settle_unwritten_of(&mut self, number: u16) {
        self.unwritten.retain(|unwritten| {
            let consumer = self.consumers.get_mut(&unwritten.consumer).filter(|one| one.channel == number);
            consumer.map(|consumer| consumer.feed.settle(unwritten.id)).is_none()
        });
    }

    /// Takes back the messages that clients have held for longer than their queues allow.
    pub(super) fn enforce_consumer_timeouts(&mut self) {
        let now = now_ms();
        if now < self.next_timeout_ms {
            return;
        }
        let earliest = Vec::from_iter(self.channels.iter().filter_map(|(number, channel)| {
            Some((*number, channel.unacked.values().filter_map(|unacked| unacked.deadline_ms).min()?))
        }));
        self.next_timeout_ms = earliest.iter().map(|(_, deadline)| *deadline).min().unwrap_or(u64::MAX);
        let mut late = HashSet::default();
        for (number, _) in earliest.into_iter().filter(|(_, deadline)| *deadline <= now) {
            let is_overdue =
                |_: &u64, unacked: &mut Unacked| unacked.deadline_ms.is_some_and(|deadline| deadline <= now);
            let overdue = Vec::from_iter(self.channel(number).unacked.extract_if(.., is_overdue));
            if overdue.iter().all(|(_, unacked)| self.times_out_alone(unacked)) {
                late.extend(overdue.iter().map(|(_, unacked)| unacked.consumer));
            } else {
                let text = format!("delivery acknowledgement on channel {number} timed out: see x-consumer-timeout");
                self.fail_channel(number, Code::PreconditionFailed.because(text));
            }
            for (tag, unacked) in overdue {
                let channel = self.channel(number);
                channel.last_timed_out_tag = channel.last_timed_out_tag.max(tag);
                self.settle(number, unacked, Fate::Requeued(Cause::Release));
            }
        }
        late.iter().for_each(|id| self.cancel_and_notify(*id));
        // The messages must be back in their places before a single active consumer gives up its turn.
        self.serve_consumers();
        late.into_iter().for_each(|id| self.links.redeliver(id, Notice::Cancelled.about([])));
    }

    /// Whether a timeout cancels the consumer and leaves its channel open. As in RabbitMQ 4.3, that takes a quorum queue,
    /// and a client that can be told.
    fn times_out_alone(&self, unacked: &Unacked) -> bool {
        let is_quorum = self.consumers.get(&unacked.consumer).is_some_and(|one| one.queue.spec.arguments.quorum);
        is_quorum && unacked.is_prefetched && self.terms.takes_cancel
    }

    pub(super) fn perform_effects(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        self.count_parked(consumer);
        let Effects { acks, returns, unseen, released } = consumer.feed.take_effects();
        if !acks.is_empty() {
            // A consumer without acknowledgements has none in the transaction, and would never let the commit end.
            let is_part = !matches!(consumer.role, Role::Consuming { no_ack: true, .. });
            let commit = self.commit.as_mut().filter(|commit| is_part && commit.channel == consumer.channel);
            let request_id = commit.filter(|_| !consumer.queue.is_deleted()).map(|commit| {
                *commit.awaited.entry(id).or_default() += 1;
                0
            });
            self.links.ack(id, Ack::ByIndex(AckIds::Many(acks)), request_id);
        }
        if !returns.is_empty() {
            match self.links.is_opening(id) {
                true => consumer.feed.postpone(returns),
                false => requests_for(&returns).for_each(|request| self.links.redeliver(id, request)),
            }
        }
        if !unseen.is_empty() {
            self.links.redeliver(id, Notice::Unseen.about(unseen));
        }
        self.transport.release_when_written(released);
    }

    pub(super) fn on_ack(&mut self, number: u16, ack: &basic::Ack) -> Result<(), Exception> {
        self.on_settle(number, ack.delivery_tag, ack.multiple, Fate::Acknowledged)
    }

    /// With `multiple`, all tags up to `tag` are meant, and 0 means all.
    pub(super) fn on_settle(&mut self, number: u16, tag: u64, multiple: bool, fate: Fate) -> Result<(), Exception> {
        let channel = self.channel(number);
        let tags = match (tag, multiple) {
            (0, true) => 0..=u64::MAX,
            _ if !channel.unacked.contains_key(&tag) && !(1..=channel.last_timed_out_tag).contains(&tag) => {
                return Err(Code::PreconditionFailed.because(format!("unknown delivery tag {tag}")));
            }
            (_, true) => 0..=tag,
            (_, false) => tag..=tag,
        };
        loop {
            let Some((tag, unacked)) = self.channel(number).unacked.extract_if(tags.clone(), |_, _| true).next() else {
                return Ok(());
            };
            let is_exhausted = unacked.is_last_attempt
                && matches!(fate, Fate::Requeued(cause) if self.return_of(&unacked, cause).is_failure);
            let fate = if is_exhausted { Fate::Dead(Reason::DeliveryLimit) } else { fate };
            match &mut self.channel(number).mode {
                Mode::Transactional(transaction) => transaction.settlements.push((tag, unacked, fate)),
                Mode::Plain | Mode::Confirming => self.settle(number, unacked, fate),
            }
        }
    }

    /// Ends the messages of a closing channel whose return would exceed their delivery limit. Those of a failed channel
    /// may be back in their queue already, and die when a consumer asks for them.
    pub(super) fn end_last_attempts(&mut self, number: u16) {
        let channel = self.channel(number);
        if !channel.has_failed {
            for (_, unacked) in Vec::from_iter(channel.unacked.extract_if(.., |_, unacked| unacked.is_last_attempt)) {
                self.settle(number, unacked, Fate::Dead(Reason::DeliveryLimit));
            }
        }
    }

    fn return_of(&self, unacked: &Unacked, cause: Cause) -> Return {
        let Some(consumer) = self.consumers.get(&unacked.consumer) else { return Return::FAILURE };
        consumer.queue.return_of(self.vhost().broker(), cause, unacked.failures)
    }

    pub(super) fn requeue_all(&mut self, number: u16, cause: Cause) {
        for unacked in std::mem::take(&mut self.channel(number).unacked).into_values() {
            self.settle(number, unacked, Fate::Requeued(cause));
        }
    }

    /// Returns the deliveries of a channel that ends before their proof.
    pub(super) fn requeue_unproven(&mut self, number: u16) {
        for one in Vec::from_iter(self.unproven.extract_if(.., |one| one.channel == number)) {
            self.settle_now(number, one.unacked, Fate::Requeued(Cause::Failure));
        }
    }

    pub(super) fn settle(&mut self, number: u16, unacked: Unacked, fate: Fate) {
        match fate {
            Fate::Dead(reason) if self.needs_proof(&unacked, reason) => {
                self.unproven.push(Unproven { channel: number, unacked, reason });
            }
            Fate::Acknowledged | Fate::Requeued(_) | Fate::Dead(_) => self.settle_now(number, unacked, fate),
        }
    }

    /// A rejected message that has a dead letter needs none here, because the dead letter waits for one.
    fn needs_proof(&self, unacked: &Unacked, reason: Reason) -> bool {
        let Some(consumer) = self.consumers.get(&unacked.consumer) else { return false };
        self.vhost().is_clustered()
            && consumer.stream.is_none()
            && !consumer.queue.is_deleted()
            && (reason == Reason::DeliveryLimit || consumer.queue.current().arguments.dead_letter_exchange.is_none())
    }

    /// Settles the deliveries that wait for a proof. Without one they go back to their queues. This is cancel-safe.
    pub(super) async fn settle_unproven(&mut self) {
        let vhost = self.vhost().clone();
        // No frame is read meanwhile, so no delivery dies after the question.
        let is_current = self.while_serving(vhost.require_current()).await.is_ok();
        for Unproven { channel, unacked, reason } in std::mem::take(&mut self.unproven) {
            let consumer = self.consumers.get(&unacked.consumer);
            let dies = reason != Reason::DeliveryLimit
                || consumer.is_some_and(|one| one.queue.exceeds_delivery_limit(unacked.failures + 1));
            let fate = if is_current && dies { Fate::Dead(reason) } else { Fate::Requeued(Cause::Failure) };
            self.settle_now(channel, unacked, fate);
        }
    }

    fn settle_now(&mut self, number: u16, unacked: Unacked, fate: Fate) {
        let how = if let Fate::Requeued(cause) = fate { self.return_of(&unacked, cause) } else { Return::FAILURE };
        let Unacked { consumer: id, id: message_id, kept, lacks_body, is_prefetched, .. } = unacked;
        self.memory.kept_bytes -= kept.as_deref().map_or(0, size_of_message);
        let channel = self.channel(number);
        let was_full = channel.shared_prefetch > 0 && channel.prefetched >= u32::from(channel.shared_prefetch);
        channel.prefetched -= u32::from(is_prefetched);
        if was_full {
            channel.consumers.rotate_left(channel.consumers.len().min(1));
            self.wake_consumers_of(number);
        }
        if matches!(fate, Fate::Dead(Reason::DeliveryLimit))
            && let Some(queue) = self.wake(id).map(|consumer| consumer.queue.clone())
        {
            self.count_removal(&queue);
        }
        let Some(consumer) = self.wake(id) else { return };
        match (fate, kept) {
            (Fate::Requeued(_), kept) if consumer.stream.is_none() => {
                consumer.feed.requeue(message_id, kept.map(|kept| *kept), how)
            }
            (Fate::Dead(reason), Some(kept)) if !consumer.queue.is_deleted() => {
                let queue = consumer.queue.clone();
                if !self.dead_letter(
                    number,
                    &queue,
                    *kept,
                    reason,
                    Some(Origin { consumer: id, id: message_id, lacks_body }),
                ) {
                    self.wake(id).into_iter().for_each(|consumer| consumer.feed.settle(message_id));
                }
            }
            // The queue has got its dead letter exchange since the delivery. The next one keeps the message for it.
            (Fate::Dead(_), None) if consumer.queue.current().arguments.dead_letter_exchange.is_some() => {
                consumer.feed.requeue(message_id, None, how)
            }
            (Fate::Acknowledged | Fate::Requeued(_) | Fate::Dead(_), _) => consumer.feed.settle(message_id),
        }
    }
}

/// Copies a message out of the buffer that it shares with others, which it would otherwise keep alive.
fn copied(mut message: Message) -> Message {
    message.body = unpinned(message.body);
    message.native.iter_mut().for_each(|native| native.bytes = unpinned(std::mem::take(&mut native.bytes)));
    message
}
