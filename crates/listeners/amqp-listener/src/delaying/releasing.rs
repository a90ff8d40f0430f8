//! Routes the messages of delayed exchanges when they are due, and hands their copies to a [`Releaser`].
//!
//! A copy that its queue does not take becomes a new waiting message for that queue alone. So a queue that is full,
//! unavailable or forbidden loses nothing.
//!
//! If the topic refuses that new message, as it does above its quota, the old one stays unacknowledged. Only this task
//! then knows which copies are missing, so its successor stores all of them again.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::work_queue::{Notice, Return};
use broker::api::{Ack, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Peer, Session};
use gateway::{Due, DueOf, LinkEvent, Links, Message, Releaser, Schedule, Settlement, now_ms};
use tracing::{debug, warn};

use super::{DelayedRoute, ROUTE, TOPIC};
use crate::admission::stored_caller;
use crate::content::Content;
use crate::exception::{Code, Exception};
use crate::exchange_rights::covering;
use crate::feed::{Effects, Feed, Item, MessageId, WINDOW, requests_for};
use crate::forwarding::{Forwarder, size_of_message};
use crate::listener::max_unpacked_bytes;
use crate::queue::{CONSUME, Queue};
use crate::records::Overflow;
use crate::routing::Routed;
use crate::vhost::VirtualHost;

/// The bytes that are asked for at a time.
const PREFETCH_BYTES: usize = 4 << 20;

/// When a copy that its queue has not taken is tried again.
const RETRY_DELAY_MS: u64 = 10_000;

/// So many acknowledgements are repeated after a move, because the previous owner may have closed before they came.
const REPEATED_ACKS: usize = 1024;

struct Queues(Arc<VirtualHost>);

/// What the copies of a message have in common.
struct Waiting {
    content: Content,
    route: DelayedRoute,
    /// `None` if no queue can store it.
    message: Option<Message>,
    publisher: Session,
}

struct Writer {
    /// A token is an index in the batch.
    forwarder: Forwarder<usize>,
    has_warned: bool,
}

/// Runs until the topic refuses the consumer, or the broker stops.
pub(super) async fn run(vhost: Arc<VirtualHost>) {
    let (broker, waiting) = (vhost.broker(), &vhost.delays.waiting);
    let session = broker.internal_session().session();
    let mut links = Links::<()>::for_task(&vhost.gateway, session, Peer::default()).for_due_messages();
    let consumer = links.subscribe(NewConsumer {
        name: broker.config().broker_id.clone(),
        initial_position: InitialPosition::Earliest,
        force_topic_creation: false,
        ..waiting.new_consumer(CONSUME, links.outbox())
    });
    let (mut releaser, mut feed) = (Releaser::new(Queues(vhost.clone())), Feed::new(max_unpacked_bytes(broker)));
    // `batched` has the messages that `Feed::requeue` needs back.
    let (mut last_acks, mut batched) = (VecDeque::new(), BTreeMap::new());
    loop {
        // Both branches are cancel-safe, and the events are taken after either.
        let (settled, mut first) = runtime::select! {
            biased;
            settled = releaser.step() => (settled, None),
            event = links.event() => (Vec::new(), Some(event)),
        };
        for (id, settlement) in settled {
            match (settlement, batched.remove(&id)) {
                (Settlement::Acknowledge, _) => feed.settle(id),
                (Settlement::Return, message) => feed.requeue(id, message, Return::FAILURE),
            }
        }
        while let Some(event) = first.take().or_else(|| links.next_event()) {
            match event {
                LinkEvent::Entry { entry, weight, .. } => feed.on_entry(entry, weight),
                LinkEvent::Subscribed { is_again: true, .. } => {
                    links.ack(consumer, Ack::ByIndex(AckIds::Many(last_acks.iter().cloned().collect())), None);
                    links.redeliver(consumer, Notice::Holding.about(feed.on_subscribed()));
                }
                LinkEvent::ConsumerFailed { error, .. } => {
                    let (topic, error) = (&waiting.topic, Exception::from(error));
                    return match error.code {
                        Code::NotFound | Code::InternalError => {
                            debug!(%topic, %error, "cannot read delayed AMQP messages")
                        }
                        _ => warn!(%topic, %error, "cannot read delayed AMQP messages: they keep waiting"),
                    };
                }
                LinkEvent::Subscribed { .. } | LinkEvent::Published { .. } | LinkEvent::Acked { .. } => {}
            }
        }
        // Other brokers can no longer announce their bindings to a broker that is closing.
        let is_closing = broker.is_closing_clients();
        if !links.is_opening(consumer) {
            if !is_closing && feed.has_messages() && releaser.has_room() {
                take_messages(&vhost, &mut feed, &mut releaser, &mut batched).await;
            }
            let Effects { acks, returns, released, .. } = feed.take_effects();
            links.outbox().written(released);
            if !acks.is_empty() {
                last_acks.drain(..(last_acks.len() + acks.len()).saturating_sub(REPEATED_ACKS).min(last_acks.len()));
                last_acks.extend(acks.iter().cloned());
                links.ack(consumer, Ack::ByIndex(AckIds::Many(acks)), None);
            }
            requests_for(&returns).for_each(|request| links.redeliver(consumer, request));
            let room = PREFETCH_BYTES.checked_div(feed.message_bytes()).unwrap_or(16).clamp(1, WINDOW as usize);
            if let Some(permits) = feed.permits_for(room as u32, 0) {
                links.flow(consumer, permits);
            }
        }
        if is_closing && !releaser.is_writing() {
            return;
        }
    }
}

/// Routes messages while the releaser has room for them.
async fn take_messages(
    vhost: &Arc<VirtualHost>,
    feed: &mut Feed,
    releaser: &mut Releaser<Queues>,
    batched: &mut BTreeMap<MessageId, Message>,
) {
    Box::pin(vhost.until_current()).await;
    let mut is_current = None;
    while releaser.has_room()
        && let Some(Item { id, message: stored, is_batched, .. }) = feed.next()
    {
        let Some(route) = stored.property(ROUTE).and_then(|route| DelayedRoute::decode(route)) else {
            warn!(topic = %vhost.delays.waiting.topic, position = %id.position,
                "a delayed AMQP message has no route that this release can read: it is kept");
            continue;
        };
        let content = Content::of(&stored, TOPIC);
        let (headers, keys) = (&content.headers(), route.keys.iter().map(String::as_str).collect());
        let routed = Routed { exchange: &route.exchange, keys, headers, properties: &content.properties };
        let (message, mut targets) = (content.to_message(headers, now_ms()).ok(), Vec::new());
        for name in releaser.missing(id).map_or_else(|| vec![route.queue.clone()], <[_]>::to_vec) {
            let find = || name.as_ref().map_or_else(|| vhost.route(&routed), |name| Vec::from_iter(vhost.queue(name)));
            let mut queues = find();
            if queues.is_empty() && is_current.is_none() {
                is_current = Some(knows_all_bindings(vhost).await);
                queues = find();
            }
            if message.is_none() || queues.is_empty() && is_current != Some(true) {
                targets.push((name, None));
                continue;
            }
            vhost.delays.unroutable.fetch_add(u64::from(queues.is_empty()), Relaxed);
            targets.extend(queues.into_iter().map(|queue| (Some(queue.name.clone()), Some(queue))));
        }
        if targets.is_empty() {
            feed.settle(id);
            continue;
        }
        // A topic without delayed delivery sends everything at once, but a postponed copy must not go round at once.
        let is_retry = route.queue.is_some() || targets.iter().any(|(_, queue)| queue.is_none());
        let due_ms = stored.deliver_at_ms.unwrap_or(0).min(now_ms() + if is_retry { RETRY_DELAY_MS } else { 0 });
        let (publisher, bytes) =
            (vhost.broker().session(stored_caller(route.role.as_deref(), route.host)), size_of_message(&stored));
        // The ACLs are those of the exchange to which the message was published.
        let publisher = publisher.through(covering(vhost, &routed).map(|_| content.exchange.as_str()));
        let waiting = Rc::new(Waiting { content: content.clone(), route: route.clone(), message, publisher });
        let copy = |(destination, queue)| Due {
            id,
            destination,
            due_ms,
            bytes,
            is_in_memory: true,
            content: (Rc::clone(&waiting), queue),
        };
        releaser.add(targets.into_iter().map(copy).collect());
        batched.extend(is_batched.then_some((id, stored)));
    }
}

impl Schedule for Queues {
    type Id = MessageId;
    /// As [`DelayedRoute::queue`].
    type Destination = Option<String>;
    /// A copy without a queue can only be postponed.
    type Content = (Rc<Waiting>, Option<Arc<Queue>>);
    type Writer = Writer;

    /// A queue keeps its order through a move or a failover. Only its own virtual host waits for it.
    const PATIENCE: Duration = Duration::from_secs(30);

    fn writer(&self) -> Writer {
        let session = self.0.broker().internal_session().session();
        Writer { forwarder: Forwarder::new(&self.0, session).for_due_messages(), has_warned: false }
    }

    async fn release(&self, writer: &mut Writer, batch: &[DueOf<Self>]) -> Vec<bool> {
        let mut done = vec![false; batch.len()];
        for (at, Due { content: (waiting, queue), .. }) in batch.iter().enumerate() {
            let Some((queue, message)) = queue.as_ref().zip(waiting.message.as_ref()) else { continue };
            match writer.forwarder.offer(&waiting.publisher, queue, message, at).await {
                Ok(fits) => done[at] = fits || queue.current().arguments.overflow != Overflow::RejectPublish,
                // Another copy may have another role.
                Err(error) if error.kind == BrokerErrorKind::Unauthorized => writer.warn(queue, &error),
                Err(error) => {
                    writer.warn(queue, &error);
                    break;
                }
            }
        }
        for (at, error) in writer.forwarder.flush().await {
            batch[at].content.1.iter().for_each(|queue| writer.warn(queue, &error));
            done[at] = false;
        }
        done
    }

    async fn postpone(&self, Writer { forwarder, .. }: &mut Writer, batch: &[DueOf<Self>]) -> Vec<bool> {
        let (mut done, due_ms) = (vec![true; batch.len()], now_ms() + RETRY_DELAY_MS);
        for (at, Due { destination, content: (waiting, _), .. }) in batch.iter().enumerate() {
            let route = DelayedRoute { queue: destination.clone(), ..waiting.route.clone() };
            forwarder.send(vec![self.0.delays.copies(&waiting.content, &route, due_ms)], at).await;
        }
        forwarder.flush().await.into_iter().for_each(|(at, _)| done[at] = false);
        done
    }
}

impl Writer {
    fn warn(&mut self, queue: &Queue, error: &BrokerError) {
        if error.kind != BrokerErrorKind::ServiceNotReady && !std::mem::replace(&mut self.has_warned, true) {
            warn!(topic = %queue.topic, %error, "cannot store delayed AMQP messages in their queue: they keep waiting");
        }
    }
}

/// Whether a message that reaches no queue may be dropped. After a restore, the operator must first accept the bindings.
async fn knows_all_bindings(vhost: &Arc<VirtualHost>) -> bool {
    let waiting = &vhost.delays.waiting;
    vhost.reaches_store().await
        && vhost.catch_up().await.is_ok()
        && waiting.stats(vhost.broker()).await.is_ok()
        && waiting.may_discard()
}
