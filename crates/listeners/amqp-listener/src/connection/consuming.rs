//! The life of consumers: `basic.consume`, `basic.cancel`, `basic.get`, and the consumer of direct replies.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Method};
use amq_protocol::types::{FieldTable, ShortString};
use broker::api::work_queue::Notice;
use broker::api::{
    BrokerError, BrokerErrorKind, Domain, NamespaceName, NewConsumer, OutgoingMessage, Position, SubscribeOptions,
    SubscriptionType, TopicName,
};
use gateway::{ConsumerId, Unpacked, new_consumer, now_ms};
use runtime::random;

use super::channels::precondition;
use super::declaring::queue_name;
use super::delivering::{Consumer, Role};
use super::{Connection, Stop};
use crate::codec::{as_integer, short};
use crate::content::Content;
use crate::exception::{Code, Exception};
use crate::feed::Feed;
use crate::listener::max_unpacked_bytes;
use crate::queue::{CHANNEL, CONSUME, CONSUME_EXCLUSIVELY, GET, NO_ACK, PEER, PREFETCH, Queue, SUBSCRIPTION};
use crate::records::{invalid, refuse_stream_argument};
use crate::routing::Name;
use crate::streams::{Located, READER_PREFIX, Selection, Start};
use crate::sweeping;
use crate::vhost::VirtualHost;

/// The pseudo-queue of direct replies.
pub(super) const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The permits of a consumer of direct replies. Their topic drops what finds none.
const REPLY_PERMITS: u32 = 10_000;

/// The most consumers of one connection.
const MAX_CONSUMERS: usize = 10_000;

/// How long a `basic.get` waits for a message that another consumer may have got first, and how often.
const GET_WAIT: Duration = Duration::from_millis(100);
const GET_ROUNDS: usize = 100;

/// A channel's consumer of direct replies. They go through a non-persistent topic, so any broker can send them.
pub(super) struct Replies {
    /// What replaces [`REPLY_TO`] in the channel's publishes. It is also the local name of the topic.
    pub(super) address: String,
    tag: ShortString,
    link: ConsumerId,
}

/// Returns the topic of an address for direct replies, if `key` is one.
pub(crate) fn reply_topic(namespace: &NamespaceName, key: &str) -> Option<TopicName> {
    let token = key.strip_prefix(REPLY_TO)?.strip_prefix('.')?;
    let is_ours = token.len() == 32 && token.bytes().all(|byte| byte.is_ascii_hexdigit());
    TopicName::of(Domain::NonPersistent, namespace, key).ok().filter(|_| is_ours)
}

/// Returns a name that nobody can guess.
pub(super) fn random_name(prefix: &str) -> String {
    format!("{prefix}{:032x}", random::value::<u128>())
}

impl Connection {
    pub(super) fn on_qos(&mut self, number: u16, qos: &basic::Qos) {
        if qos.global {
            self.channel(number).shared_prefetch = qos.prefetch_count;
        } else {
            self.channel(number).consumer_prefetch = qos.prefetch_count;
        }
        // Celery raises the limit of its running consumers for each task that waits for its time. It sets `global`
        // only if the server is called RabbitMQ.
        if !qos.global && self.terms.product.starts_with("py-amqp") {
            for consumer in self.consumers.values_mut().filter(|consumer| consumer.channel == number) {
                if let Role::Consuming { prefetch, .. } = &mut consumer.role {
                    *prefetch = qos.prefetch_count;
                }
            }
        }
        self.wake_consumers_of(number);
        self.send_basic(number, Method::QosOk(basic::QosOk {}));
    }

    pub(super) async fn on_consume(&mut self, number: u16, consume: basic::Consume) -> Result<(), Stop> {
        let basic::Consume { queue, consumer_tag, no_ack, exclusive, nowait, arguments, .. } = consume;
        let tag = if consumer_tag.is_empty() { short(&random_name("amq.ctag-")) } else { consumer_tag };
        let replies = self.channel(number).replies.as_ref();
        if replies.is_some_and(|replies| replies.tag == tag) || self.consumer_with(number, &tag).is_some() {
            return Err(Code::NotAllowed.because(format!("attempt to reuse consumer tag '{tag}'")).into());
        }
        // Of two exclusive consumers the later one has the turn, whatever their priorities.
        let priority_level = priority_level(&arguments).map(|level| if exclusive { 0 } else { level })?;
        if queue.as_str() == REPLY_TO {
            refuse_stream_arguments(&arguments)?;
            self.consume_replies(number, tag.clone(), no_ack).await?;
        } else {
            let queue = self.readable_queue(number, &queue).await?;
            self.flush().await?;
            let vhost = self.vhost().clone();
            self.while_serving(sweeping::bring_up_to_date_briefly(&vhost, &queue)).await;
            let purpose = if exclusive && !queue.is_stream() { CONSUME_EXCLUSIVELY } else { CONSUME };
            let shown = [
                (PEER, self.transport.remote().to_string()),
                (CHANNEL, number.to_string()),
                (PREFETCH, self.channel(number).consumer_prefetch.to_string()),
                (NO_ACK, no_ack.to_string()),
            ];
            let mut request = queue.new_consumer(purpose, self.links.outbox());
            request.metadata.extend(shown.map(|(key, value)| (key.to_owned(), value)));
            let stream = if queue.is_stream() {
                Some(Box::new(self.start_in_stream(number, &queue, no_ack, &arguments, &mut request).await?))
            } else {
                refuse_stream_arguments(&arguments).map(|()| None)?
            };
            let (id, mut consumer) = self.join(number, &queue, request, tag.as_str(), priority_level).await?;
            consumer.stream = stream;
            // What its link reports meanwhile still belongs to the opening.
            self.opening = Some((id, None));
            let admitted = self.while_serving(admit_consumer(&vhost, &queue)).await;
            let reopened = self.opening.take().and_then(|(_, outcome)| outcome).unwrap_or(Ok(()));
            if let Err(refusal) = admitted.and(reopened.map_err(Exception::from)) {
                self.links.close_consumer(id);
                queue.note_closed(consumer.name);
                return Err(refusal.into());
            }
            consumer.role =
                Role::Consuming { tag: tag.clone(), no_ack, prefetch: self.channel(number).consumer_prefetch };
            self.add_consumer(id, consumer);
        }
        if !nowait {
            self.send_basic(number, Method::ConsumeOk(basic::ConsumeOk { consumer_tag: tag }));
        }
        Ok(())
    }

    /// Turns the request for a consumer into that for a reader, which starts where the arguments say.
    async fn start_in_stream(
        &mut self,
        number: u16,
        queue: &Queue,
        no_ack: bool,
        arguments: &FieldTable,
        request: &mut NewConsumer,
    ) -> Result<Selection, Stop> {
        let (start, mut selection) = (Start::parse(arguments, now_ms())?, Selection::parse(arguments)?);
        let channel = self.channel(number);
        if channel.consumer_prefetch == 0 {
            return Err(precondition(format!("consumer prefetch count is not set for stream '{}'", queue.name)));
        }
        if no_ack || channel.shared_prefetch > 0 {
            return Err(Code::NotImplemented
                .because("a stream needs acknowledgements, and has no global prefetch limit")
                .into());
        }
        let shared = Arc::clone(&self.shared);
        let caller = self.terms.principal.caller.clone();
        let Located { offset, position: (ledger, entry) } =
            self.while_serving(shared.locate(&caller, queue, start)).await?;
        selection.first_offset = offset;
        (request.subscription, request.durable) = (random_name(READER_PREFIX), false);
        (request.sub_type, request.start_at) = (SubscriptionType::Exclusive, Some(Position::new(ledger, entry)));
        request.options = SubscribeOptions { gets_indexes: true, ..SubscribeOptions::default() };
        Ok(selection)
    }

    pub(super) async fn on_cancel(&mut self, number: u16, cancel: basic::Cancel) -> Result<(), Stop> {
        if let Some(replies) = self.channel(number).replies.take_if(|replies| replies.tag == cancel.consumer_tag) {
            self.links.close_consumer(replies.link);
        }
        if let Some(id) = self.consumer_with(number, &cancel.consumer_tag) {
            self.cancel(id);
            self.advance();
            // A channel that closes keeps its turn instead, until its messages are back in their places.
            self.links.redeliver(id, Notice::Cancelled.about([]));
            self.delete_abandoned_queues().await;
        }
        if !cancel.nowait {
            self.send_basic(number, Method::CancelOk(basic::CancelOk { consumer_tag: cancel.consumer_tag }));
        }
        Ok(())
    }

    pub(super) async fn on_get(&mut self, number: u16, get: &basic::Get) -> Result<(), Stop> {
        let queue = self.readable_queue(number, &get.queue).await?;
        if queue.is_stream() {
            return Err(Code::NotImplemented.because("a stream has no basic.get: use basic.consume").into());
        }
        // This comes first, because it frees the memory of rejected messages.
        self.flush().await?;
        if !get.no_ack && queue.current().arguments.dead_letter_exchange.is_some() && !self.memory.may_get() {
            return Err(precondition("unacknowledged messages have used up the tenant's share of --memory-limit"));
        }
        let vhost = self.vhost().clone();
        self.while_serving(vhost.touch(&queue)).await?;
        self.while_serving(sweeping::bring_up_to_date_briefly(&vhost, &queue)).await;
        let found = self.get(number, &queue, get.no_ack).await;
        if let Some(id) = self.getter(number, &queue) {
            self.set_asking(id, false);
        }
        if !found? {
            self.send_basic(number, Method::GetEmpty(basic::GetEmpty {}));
        }
        Ok(())
    }

    /// Returns a queue from which this client may consume.
    async fn readable_queue(&mut self, number: u16, name: &ShortString) -> Result<Arc<Queue>, Exception> {
        let name = queue_name(&self.channel(number).last_queue, name)?;
        self.ask_declarer(async |declarer| declarer.readable_queue(&name).await).await
    }

    /// Sends the next message, and returns whether there is one. A permit cannot be taken back, so one is granted only
    /// if the queue seems to have a message.
    async fn get(&mut self, number: u16, queue: &Arc<Queue>, no_ack: bool) -> Result<bool, Stop> {
        let mut has_asked = false;
        // The length before the awaited message has left the queue.
        let mut length = None;
        let vhost = self.vhost().clone();
        for _ in 0..GET_ROUNDS {
            if self.transport.is_output_lost() {
                break;
            }
            let depth = self.while_serving(queue.depth(vhost.broker())).await?;
            if depth.has_exclusive_consumer {
                let what = self.vhost().describe(&Name::Queue(queue.name.clone()));
                return Err(Code::AccessRefused.because(format!("{what} in exclusive use")).into());
            }
            let ready = *length.get_or_insert(depth.ready());
            // More unacknowledged messages than entries means batches, which hide how many entries are ready.
            let may_have = has_asked || depth.ready() > 0 || depth.unacked > depth.backlog;
            let id = match self.getter(number, queue) {
                Some(id) => id,
                None if may_have => {
                    let request = queue.new_consumer(GET, self.links.outbox());
                    let (id, consumer) = self.join(number, queue, request, "get", 0).await?;
                    self.add_consumer(id, consumer);
                    id
                }
                None => break,
            };
            self.set_asking(id, true);
            let has_messages =
                |connection: &Self| connection.consumers.get(&id).is_some_and(|one| one.feed.has_messages());
            if may_have && !has_messages(self) {
                if let Some(permits) = self.wake(id).and_then(|consumer| consumer.feed.permits_for(1, now_ms())) {
                    self.links.flow(id, permits);
                }
                has_asked = true;
                self.serve_until(GET_WAIT, has_messages).await?;
            }
            let has_got = has_messages(self);
            let (mut consumer, item) = loop {
                let Some(mut consumer) = self.consumers.remove(&id) else { return Ok(false) };
                // The permit may be left from an earlier request.
                consumer.feed.park();
                let item = self.next_alive(id, &mut consumer);
                if item.is_some() || !consumer.feed.has_messages() {
                    break (consumer, item);
                }
                self.consumers.insert(id, consumer);
                self.serve_until(crate::vhost::confirming::POLL_INTERVAL, |_| false).await?;
            };
            let is_found = item.is_some();
            if let Some(item) = item {
                let message_count = u32::try_from(ready.saturating_sub(1)).unwrap_or(u32::MAX);
                self.deliver(id, &mut consumer, item, no_ack, |delivery_tag, redelivered, exchange, routing_key| {
                    Method::GetOk(basic::GetOk { delivery_tag, redelivered, exchange, routing_key, message_count })
                });
            }
            self.perform_effects(id, &mut consumer);
            self.consumers.insert(id, consumer);
            if is_found {
                return Ok(true);
            } else if has_got {
                length = None;
            } else if (depth.ready() == 0 || depth.is_blocked) && !(has_asked && self.is_on_its_way(id).await?) {
                break;
            }
        }
        Ok(false)
    }

    /// Whether the queue has used a permit whose message has not arrived yet.
    async fn is_on_its_way(&mut self, id: ConsumerId) -> Result<bool, BrokerError> {
        let Some(getter) = self.consumers.get(&id).filter(|one| one.feed.has_permits()) else { return Ok(false) };
        let queue = Arc::clone(&getter.queue);
        let name = getter.name.clone();
        let broker = self.vhost().broker().clone();
        self.while_serving(queue.lacks_permits_of(&broker, &name)).await
    }

    fn getter(&self, number: u16, queue: &Arc<Queue>) -> Option<ConsumerId> {
        self.find_consumer(number, |one| matches!(one.role, Role::Getting { .. }) && Arc::ptr_eq(&one.queue, queue))
    }

    fn consumer_with(&self, number: u16, tag: &ShortString) -> Option<ConsumerId> {
        self.find_consumer(number, |one| matches!(&one.role, Role::Consuming { tag: its, .. } if its == tag))
    }

    fn find_consumer(&self, number: u16, is_meant: impl Fn(&Consumer) -> bool) -> Option<ConsumerId> {
        let mut ids = self.channels.get(&number)?.consumers.iter().copied();
        ids.find(|id| self.consumers.get(id).is_some_and(|consumer| is_meant(consumer)))
    }

    fn set_asking(&mut self, id: ConsumerId, is_asking: bool) {
        if let Some(Consumer { role: role @ Role::Getting { .. }, .. }) = self.wake(id) {
            *role = Role::Getting { is_asking, is_used: true };
        }
    }

    pub(super) fn close_idle_getters(&mut self) {
        let mut idle = Vec::new();
        for (id, consumer) in &mut self.consumers {
            if let Role::Getting { is_asking: false, is_used } = &mut consumer.role
                && !std::mem::take(is_used)
                && consumer.feed.out() == 0
                // The owner of a remote topic may not remember how much of a batch is acknowledged.
                && !consumer.feed.has_messages()
            {
                idle.push(*id);
            }
        }
        idle.into_iter().for_each(|id| _ = self.cancel(id));
    }

    /// Opens a consumer of a queue. It has no permits, and the role of a getter.
    async fn join(
        &mut self,
        channel: u16,
        queue: &Arc<Queue>,
        request: NewConsumer,
        tag: &str,
        priority_level: i32,
    ) -> Result<(ConsumerId, Box<Consumer>), Stop> {
        if self.consumers.len() >= MAX_CONSUMERS {
            return Err(precondition(format!("a connection has at most {MAX_CONSUMERS} consumers")));
        }
        let name = format!("{tag}-{:012x}", random::value::<u64>() >> 16);
        let request = NewConsumer { name: name.clone(), priority_level, force_topic_creation: false, ..request };
        let id = self.subscribe(request).await?;
        let (role, feed) =
            (Role::Getting { is_asking: false, is_used: true }, Feed::new(max_unpacked_bytes(self.vhost().broker())));
        Ok((
            id,
            Box::new(Consumer {
                channel,
                queue: queue.clone(),
                name,
                role,
                feed,
                stream: None,
                is_due: false,
                parked_bytes: 0,
            }),
        ))
    }

    async fn subscribe(&mut self, request: NewConsumer) -> Result<ConsumerId, Stop> {
        // The backlog of a stream's own subscription is all that it keeps, however far a reader is behind.
        let id = self.links.subscribe_without_keeping(request);
        self.opening = Some((id, None));
        let waited = self.await_topics(|connection| matches!(connection.opening, Some((_, Some(_))))).await;
        let outcome = self.opening.take().and_then(|(_, outcome)| outcome);
        waited?;
        outcome.transpose()?;
        Ok(id)
    }

    fn add_consumer(&mut self, id: ConsumerId, consumer: Box<Consumer>) {
        // The queue may have been deleted while the consumer was opened.
        self.seen_deletions = self.seen_deletions.wrapping_sub(u64::from(consumer.queue.is_deleted()));
        self.channel(consumer.channel).consumers.push_back(id);
        self.consumers.insert(id, consumer);
        self.wake(id);
    }

    pub(super) fn on_subscribed(&mut self, id: ConsumerId) {
        if let Some((_, outcome)) = self.opening.as_mut().filter(|(opening, _)| *opening == id) {
            *outcome = Some(Ok(()));
        } else if let Some(consumer) = self.wake(id) {
            if consumer.stream.is_some() {
                return consumer.feed.on_resumed();
            }
            let (held, is_cancelled) = (consumer.feed.on_subscribed(), matches!(consumer.role, Role::Cancelled));
            if is_cancelled {
                self.links.redeliver(id, Notice::Cancelled.about([]));
            }
            self.links.redeliver(id, Notice::Holding.about(held));
        } else {
            self.links.flow(id, REPLY_PERMITS);
        }
    }

    pub(super) fn on_consumer_failed(&mut self, id: ConsumerId, error: BrokerError) {
        if let Some((_, outcome)) = self.opening.as_mut().filter(|(opening, _)| *opening == id) {
            *outcome = Some(Err(error));
        } else if let Some(number) = self.channel_of_replies(id) {
            self.fail_channel(number, error.into());
        } else if let Some(number) = self.consumers.get(&id).map(|consumer| consumer.channel) {
            // Its unacknowledged messages are back in the queue, so the client must not go on to acknowledge them.
            let has_messages = self.consumers.get(&id).is_some_and(|one| {
                one.feed.out() > 0
                    && !one.queue.is_deleted()
                    && !matches!(one.role, Role::Consuming { no_ack: true, .. })
            });
            if has_messages || error.kind == BrokerErrorKind::Unauthorized {
                self.fail_channel(number, error.into());
            }
            self.cancel_for_client(id);
        }
    }

    pub(super) fn cancel_consumers_of_deleted_queues(&mut self) {
        let deletions = self.vhost().deletions.load(Relaxed);
        if std::mem::replace(&mut self.seen_deletions, deletions) != deletions {
            let gone = self.consumers.iter().filter(|(_, consumer)| consumer.queue.is_deleted());
            gone.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.cancel_for_client(id));
            self.exclusive_queues.retain(|queue| !queue.is_deleted());
        }
    }

    /// Ends a consumer whose subscription has gone.
    fn cancel_for_client(&mut self, id: ConsumerId) {
        // Opening it again would create the subscription again.
        self.links.close_consumer(id);
        self.commit.iter_mut().for_each(|commit| _ = commit.awaited.remove(&id));
        self.cancel_and_notify(id);
    }

    pub(super) fn cancel_and_notify(&mut self, id: ConsumerId) {
        if let Some((number, consumer_tag)) = self.cancel(id).filter(|_| self.terms.takes_cancel) {
            self.send_basic(number, Method::Cancel(basic::Cancel { consumer_tag, nowait: true }));
        }
    }

    /// The consumers of direct replies stay, because a publish that names one would fail without it.
    #[cold]
    pub(super) fn cancel_queue_consumers(&mut self) {
        Vec::from_iter(self.consumers.keys().copied()).into_iter().for_each(|id| _ = self.cancel(id));
    }

    pub(super) fn cancel_consumers_of(&mut self, number: u16) {
        self.channel(number).consumers.clone().into_iter().for_each(|id| _ = self.cancel(id));
        if let Some(replies) = self.channel(number).replies.take() {
            self.links.close_consumer(replies.link);
        }
    }

    /// Stops the deliveries of a consumer. Returns its channel and tag if the client knows it.
    fn cancel(&mut self, id: ConsumerId) -> Option<(u16, ShortString)> {
        let consumer = self.wake(id)?;
        let Role::Consuming { tag, .. } = std::mem::replace(&mut consumer.role, Role::Cancelled) else { return None };
        consumer.queue.note_cancelled(&consumer.name);
        let (number, queue) = (consumer.channel, consumer.queue.clone());
        self.abandoned.push(queue);
        Some((number, tag))
    }

    /// Closes a consumer, which returns to the queue whatever it still has.
    pub(super) fn retire(&mut self, id: ConsumerId, mut consumer: Box<Consumer>) {
        consumer.feed.give_back();
        self.perform_effects(id, &mut consumer);
        self.links.close_consumer(id);
        consumer.queue.note_closed(consumer.name);
    }

    /// Deletes the auto-delete queues that have lost their last consumer. A queue that stays does no harm.
    pub(super) async fn delete_abandoned_queues(&mut self) {
        while let Some(queue) = self.abandoned.pop() {
            if let Err(error) = Box::pin(self.delete_if_unused(&queue)).await {
                tracing::info!(topic = %queue.topic, %error, "cannot delete an auto-delete queue");
            }
        }
    }

    async fn delete_if_unused(&mut self, queue: &Queue) -> Result<(), Exception> {
        let vhost = self.vhost().clone();
        self.while_serving(vhost.touch(queue)).await?;
        if !queue.spec.auto_delete || queue.is_deleted() {
            return Ok(());
        }
        match self.while_serving(queue.settled_depth(vhost.broker())).await.map_err(Exception::from) {
            Ok(depth) if depth.consumers > 0 => Ok(()),
            Err(error) if error.code != Code::NotFound => Err(error),
            Ok(_) | Err(_) => self.while_serving(vhost.delete_queue(queue)).await,
        }
    }

    async fn consume_replies(&mut self, number: u16, tag: ShortString, no_ack: bool) -> Result<(), Stop> {
        if !no_ack {
            return Err(precondition("reply consumer cannot acknowledge"));
        }
        if self.channel(number).replies.is_some() {
            return Err(precondition("reply consumer already set"));
        }
        let address = random_name(&format!("{REPLY_TO}."));
        let topic =
            reply_topic(&self.vhost().namespace, &address).expect("the address has the form that is looked for");
        let request = NewConsumer { durable: false, ..new_consumer(topic, SUBSCRIPTION, self.links.outbox()) };
        let link = self.subscribe(request).await?;
        self.links.flow(link, REPLY_PERMITS);
        self.channel(number).replies = Some(Replies { address, tag, link });
        Ok(())
    }

    fn channel_of_replies(&self, id: ConsumerId) -> Option<u16> {
        let found =
            self.channels.iter().find(|(_, one)| one.replies.as_ref().is_some_and(|replies| replies.link == id));
        found.map(|(number, _)| *number)
    }

    pub(super) fn on_reply(&mut self, id: ConsumerId, entry: &OutgoingMessage, weight: usize) {
        if let Some(number) = self.channel_of_replies(id)
            && let Unpacked::Messages(messages) =
                gateway::unpack(&entry.entry, self.vhost().broker().config().max_message_bytes)
        {
            self.links.flow(id, messages.batch_size());
            for (_, message) in messages {
                let channel = self.channel(number);
                let Some(Replies { address, tag, .. }) = &channel.replies else { break };
                let Content { exchange, routing_key, properties, body, .. } = Content::of(&message, address);
                channel.last_tag += 1;
                let deliver = basic::Deliver {
                    consumer_tag: tag.clone(),
                    delivery_tag: channel.last_tag,
                    redelivered: false,
                    exchange: short(&exchange),
                    routing_key: short(&routing_key),
                };
                self.send_content(number, Method::Deliver(deliver), &properties, body);
            }
        }
        self.transport.release_when_written(weight);
    }
}

/// Each consumer looks after it has joined, so of two that exclude each other at least one sees the other.
async fn admit_consumer(vhost: &Arc<VirtualHost>, queue: &Queue) -> Result<(), Exception> {
    let depth = queue.depth(vhost.broker()).await?;
    if depth.has_exclusive_consumer && depth.consumers != 1 {
        let what = vhost.describe(&Name::Queue(queue.name.clone()));
        return Err(Code::AccessRefused.because(format!("{what} in exclusive use")));
    }
    vhost.note_consumer(queue).await
}

fn refuse_stream_arguments(arguments: &FieldTable) -> Result<(), Exception> {
    arguments.inner().keys().try_for_each(|name| refuse_stream_argument(name.as_str()))
}

/// Returns Pulsar's priority level, of which the lowest is served first, for the arguments of a consumer.
fn priority_level(arguments: &FieldTable) -> Result<i32, Exception> {
    let Some(priority) = arguments.inner().get("x-priority") else { return Ok(0) };
    let level = as_integer(priority).and_then(|priority| i32::try_from(priority).ok()?.checked_neg());
    level.ok_or_else(|| invalid("x-priority", "expected a 32-bit integer"))
}
