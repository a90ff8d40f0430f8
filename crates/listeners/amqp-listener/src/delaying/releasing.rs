//! Routes the messages of delayed exchanges when they are due.
//!
//! Invariant: a message is acknowledged only when each of its copies is durable, either in its queue or as a new waiting
//! message for that queue alone. So a queue that is full, unavailable or forbidden loses nothing.
//!
//! If the topic refuses that new message, as it does above its quota, the old one stays unacknowledged. Only this task
//! then knows which copies are missing, so its successor stores all of them again.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::work_queue::Notice;
use broker::api::{Ack, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Peer, Redeliver};
use gateway::{LinkEvent, Links, Message, now_ms};
use runtime::HashMap;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, warn};

use super::{DelayedRoute, ROUTE, TOPIC};
use crate::admission::stored_caller;
use crate::content::Content;
use crate::exception::{Code, Exception};
use crate::feed::{Effects, Feed, Item, MessageId, WINDOW};
use crate::forwarding::Forwarder;
use crate::listener::max_unpacked_bytes;
use crate::queue::{CONSUME, Queue};
use crate::records::Overflow;
use crate::routing::Routed;
use crate::vhost::VirtualHost;

/// The bytes that are asked for, and routed, at a time.
const BATCH_BYTES: usize = 4 << 20;

/// The interval at which the producers are closed.
const PRODUCER_TIME: Duration = Duration::from_secs(15);

/// When a copy that its queue has not taken is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// For how long the copies for a queue that has failed are not tried, because each attempt may hold up all others.
/// An attempt that a backlog quota refuses takes no time, so it causes no pause.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// With this many messages [`Held`], later ones wait.
const MAX_HELD: usize = 16_384;

/// A returned message that has not come again after this time has been removed, or routed by another broker.
const RETURN_TIME: Duration = Duration::from_secs(3600);

/// A message that is due, or one of its missing copies.
struct Due {
    id: MessageId,
    due_ms: Option<u64>,
    content: Content,
    route: DelayedRoute,
}

/// A message with missing copies. It is not returned at once, because it would then keep all later ones waiting.
struct Held {
    id: MessageId,
    until: Instant,
    /// See [`Feed::requeue`].
    batched: Option<Box<Message>>,
}

/// The index of a message in its batch, and the queue of one copy. `None` stands for all copies.
type CopyOf = (usize, Option<Arc<Queue>>);

/// The id of a queue, and the role and host for which a copy goes to it.
type Attempt = (u64, Option<String>, Option<IpAddr>);

struct Releaser {
    vhost: Arc<VirtualHost>,
    forwarder: Forwarder<CopyOf>,
    /// When and why each queue has failed.
    failed: HashMap<Attempt, (Instant, BrokerErrorKind)>,
    /// When each message with missing copies was last tried, and the [targets](Due::target) of those.
    unstored: BTreeMap<MessageId, (Instant, Vec<Option<String>>)>,
    held: VecDeque<Held>,
}

/// Runs until the topic refuses the consumer, or the broker stops.
pub(super) async fn run(vhost: Arc<VirtualHost>) {
    let (broker, waiting) = (vhost.broker(), &vhost.delays.waiting);
    let session = broker.internal_session().session();
    let mut links = Links::<()>::new(&vhost.gateway, session.clone(), Peer::default(), broker.new_outbox());
    let consumer = links.subscribe(NewConsumer {
        name: broker.config().broker_id.clone(),
        initial_position: InitialPosition::Earliest,
        force_topic_creation: false,
        ..waiting.new_consumer(CONSUME, links.outbox())
    });
    let new_forwarder = || Forwarder::new(&vhost, session.clone()).without_waiting_for_quotas();
    let (failed, unstored, held) = Default::default();
    let mut releaser = Releaser { vhost: vhost.clone(), forwarder: new_forwarder(), failed, unstored, held };
    let (mut feed, mut last_acks) = (Feed::new(max_unpacked_bytes(broker)), Vec::new());
    let mut closing = Instant::now() + PRODUCER_TIME;
    loop {
        if closing <= Instant::now() {
            (releaser.forwarder, closing) = (new_forwarder(), Instant::now() + PRODUCER_TIME);
            if !links.is_opening(consumer) && releaser.held.is_empty() {
                releaser.unstored.retain(|_, (tried, _)| tried.elapsed() < RETURN_TIME);
            }
        }
        let has_work = feed.has_messages() && !links.is_opening(consumer);
        let next_held = releaser.held.front().filter(|_| !links.is_opening(consumer));
        let deadline = next_held.map_or(closing, |held| held.until.min(closing));
        let mut first = if has_work { None } else { timeout_at(deadline, links.event()).await.ok() };
        while let Some(event) = first.take().or_else(|| links.next_event()) {
            match event {
                LinkEvent::Entry { entry, weight, .. } => feed.on_entry(entry, weight),
                LinkEvent::Subscribed { is_again: true, .. } => {
                    // The previous owner may have closed before these reached it.
                    links.ack(consumer, Ack::ByIndex(AckIds::Many(last_acks.clone())), None);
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
        // Other brokers can no longer announce their bindings here.
        if broker.is_closing_clients() {
            return;
        }
        if links.is_opening(consumer) {
            continue;
        }
        releaser.release_batch(&mut feed).await;
        let Effects { acks, returns, released, .. } = feed.take_effects();
        links.outbox().written(released);
        if !acks.is_empty() {
            last_acks.clone_from(&acks);
            links.ack(consumer, Ack::ByIndex(AckIds::Many(acks)), None);
        }
        if !returns.is_empty() {
            links.redeliver(consumer, Redeliver::Some(returns));
        }
        let room = BATCH_BYTES.checked_div(feed.message_bytes()).unwrap_or(16).clamp(1, WINDOW as usize);
        if let Some(permits) = feed.permits_for(room as u32, 0) {
            links.flow(consumer, permits);
        }
    }
}

impl Due {
    /// Returns [`DelayedRoute::queue`] for a copy that must wait again.
    fn target(&self, queue: Option<&Queue>) -> Option<String> {
        queue.map(|queue| queue.name.clone()).or_else(|| self.route.queue.clone())
    }
}

impl Releaser {
    async fn release_batch(&mut self, feed: &mut Feed) {
        while let Some(held) = self.held.pop_front_if(|held| held.until <= Instant::now()) {
            feed.requeue(held.id, held.batched.map(|message| *message));
        }
        let (items, batch) = self.take_batch(feed);
        if batch.is_empty() {
            return;
        }
        let postponed = self.store_copies(&batch).await;
        // A topic without delayed delivery sends a postponed copy back at once.
        let is_spinning = postponed.iter().any(|(at, _)| batch[*at].due_ms > Some(now_ms() + 1000));
        let due_ms = now_ms() + RETRY_DELAY.as_millis() as u64;
        for (at, queue) in postponed {
            let route = DelayedRoute { queue: batch[at].target(queue.as_deref()), ..batch[at].route.clone() };
            let copies = self.vhost.delays.copies(&batch[at].content, &route, due_ms);
            self.forwarder.send(vec![copies], (at, queue)).await;
        }
        for ((at, queue), _) in self.forwarder.flush().await {
            let (_, targets) = self.unstored.entry(batch[at].id).or_insert_with(|| (Instant::now(), Vec::new()));
            targets.push(batch[at].target(queue.as_deref()));
        }
        let until = Instant::now() + RETRY_DELAY;
        for Item { id, message, is_batched, .. } in items {
            if self.unstored.contains_key(&id) {
                self.held.push_back(Held { id, until, batched: is_batched.then(|| Box::new(message)) });
            } else {
                feed.settle(id);
            }
        }
        if is_spinning || self.held.len() >= MAX_HELD {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns messages, and what must be routed for them, in the order in which they became due.
    fn take_batch(&mut self, feed: &mut Feed) -> (Vec<Item>, Vec<Due>) {
        let (mut items, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(item) = feed.next()
        {
            bytes += item.message.body.len();
            let Some(route) = item.message.property(ROUTE).and_then(|route| DelayedRoute::decode(route)) else {
                warn!(topic = %self.vhost.delays.waiting.topic, position = %item.id.position,
                    "a delayed AMQP message has no route that this release can read: it is kept");
                continue;
            };
            let (id, due_ms) = (item.id, item.message.deliver_at_ms);
            let due = |route| Due { id, due_ms, content: Content::of(&item.message, TOPIC), route };
            match self.unstored.remove(&id) {
                Some((_, targets)) => {
                    batch.extend(targets.into_iter().map(|queue| due(DelayedRoute { queue, ..route.clone() })));
                }
                None => batch.push(due(route)),
            }
            items.push(item);
        }
        batch.sort_by_key(|due| due.due_ms);
        (items, batch)
    }

    /// Returns the copies that must be tried again.
    async fn store_copies(&mut self, batch: &[Due]) -> Vec<CopyOf> {
        let (vhost, mut postponed, mut is_current) = (self.vhost.clone(), Vec::new(), None);
        self.failed.retain(|_, (at, _)| at.elapsed() < PAUSE_AFTER_FAILURE);
        if vhost.is_clustered() && !vhost.has_lease() {
            vhost.catch_up_briefly().await;
        }
        for (at, Due { content, route, .. }) in batch.iter().enumerate() {
            let (headers, keys) = (&content.headers(), route.keys.iter().map(String::as_str).collect());
            let routed = Routed { exchange: &route.exchange, keys, headers, properties: &content.properties };
            let find =
                || route.queue.as_ref().map_or_else(|| vhost.route(&routed), |name| Vec::from_iter(vhost.queue(name)));
            let mut queues = find();
            if queues.is_empty() && is_current.is_none() {
                is_current = Some(knows_all_bindings(&vhost).await);
                queues = find();
            }
            let message = content.to_message(headers, now_ms()).ok();
            let Some(message) = message.filter(|_| !queues.is_empty() || is_current == Some(true)) else {
                postponed.push((at, None));
                continue;
            };
            vhost.delays.unroutable.fetch_add(u64::from(queues.is_empty()), Relaxed);
            let publisher = vhost.broker().session(stored_caller(route.role.as_deref(), route.host));
            for queue in queues {
                let copy = (at, Some(queue.clone()));
                let failure = self.failed.get(&(queue.spec.id, route.role.clone(), route.host));
                if failure.is_none_or(|(_, kind)| *kind == BrokerErrorKind::ProducerBlockedQuotaExceeded) {
                    match self.forwarder.offer(&publisher, &queue, &message, copy.clone()).await {
                        Ok(false) if queue.current().arguments.overflow == Overflow::RejectPublish => {}
                        Ok(_) => continue,
                        Err(error) => self.note_failure(&queue, route, &error),
                    }
                }
                postponed.push(copy);
            }
        }
        for ((at, queue), error) in self.forwarder.flush().await {
            queue.iter().for_each(|queue| self.note_failure(queue, &batch[at].route, &error));
            postponed.push((at, queue));
        }
        postponed
    }

    fn note_failure(&mut self, queue: &Queue, route: &DelayedRoute, error: &BrokerError) {
        let is_first =
            self.failed.insert((queue.spec.id, route.role.clone(), route.host), (Instant::now(), error.kind)).is_none();
        if is_first && error.kind != BrokerErrorKind::ServiceNotReady {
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
        && waiting.permit().is_some()
}
