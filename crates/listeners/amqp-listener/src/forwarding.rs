//! Stores messages in queues for a task that has no connection: a sweep, the release of delayed messages, or a request of
//! the management API.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{Access, BrokerError, Peer, Session};
use gateway::{LinkEvent, Links, Message, ProducerId, now_ms};
use network::{Lease, PublishAccount};
use runtime::{HashMap, HashSet};
use tokio::time::timeout;
use tracing::warn;

use crate::dead_letters::{DeadLetter, Reason};
use crate::exchange_rights::covering;
use crate::queue::{self, Queue};
use crate::records::Overflow;
use crate::routing::Routed;
use crate::steering::Steering;
use crate::vhost::VirtualHost;
use crate::{delaying, sweeping};

const MAX_UNCONFIRMED_BYTES: usize = 4 << 20;

/// How long copies keep their room in the publish buffer while their queue admits no producer, for example because of its
/// backlog quota. These tasks try again for ever, and must not stop other publishers meanwhile.
const BLOCKED_PATIENCE: Duration = Duration::from_secs(1);

/// A message, and the queues that must store it.
#[derive(Clone)]
pub(crate) struct Copies {
    pub(crate) message: Message,
    pub(crate) queues: Vec<Arc<Queue>>,
}

/// Producers on queues. `T` tells the caller which of its messages has failed.
pub(crate) struct Forwarder<T> {
    vhost: Arc<VirtualHost>,
    links: Links<(T, Arc<Queue>, u64)>,
    account: PublishAccount,
    /// The room of the unconfirmed copies in the publish buffer, keyed by the number in their tokens.
    rooms: HashMap<u64, (Arc<Queue>, Lease)>,
    last_number: u64,
    /// The producer for each target queue, keyed by the id of that queue.
    producers: HashMap<u64, ProducerId>,
    failures: Vec<(T, BrokerError)>,
}

impl<T: Clone> Forwarder<T> {
    pub(crate) fn new(vhost: &Arc<VirtualHost>, session: Session) -> Forwarder<T> {
        let links = Links::for_task(&vhost.gateway, session, Peer::default());
        Forwarder {
            vhost: vhost.clone(),
            links,
            account: vhost.network.account(vhost.namespace.tenant()),
            rooms: HashMap::default(),
            last_number: 0,
            producers: HashMap::default(),
            failures: Vec::new(),
        }
    }

    /// See [`Links::for_due_messages`].
    pub(crate) fn for_due_messages(self) -> Forwarder<T> {
        Forwarder { links: self.links.for_due_messages(), ..self }
    }

    /// See [`Links::for_copies`].
    pub(crate) fn for_copies(self) -> Forwarder<T> {
        Forwarder { links: self.links.for_copies(), ..self }
    }

    pub(crate) async fn send(&mut self, all: Vec<Copies>, token: T) {
        for Copies { message, queues } in all {
            for queue in &queues {
                self.send_to(queue, &message, token.clone()).await;
            }
        }
    }

    /// Sends a message unless the queue rejects its overflow and is full, and returns whether it has. The dead letter of
    /// a rejected message is sent in its place.
    pub(crate) async fn offer(
        &mut self,
        publisher: &Session,
        queue: &Arc<Queue>,
        message: &Message,
        token: T,
    ) -> Result<bool, BrokerError> {
        publisher.authorize(&Access::produce(queue.topic.clone())).await?;
        let bytes = message.body.len() as u64;
        let fits = queue.take_known_room(bytes) || {
            self.await_answers().await;
            queue.take_room(self.vhost.broker(), bytes).await?
        };
        if fits {
            self.send_to(queue, message, token).await;
        } else if queue.current().arguments.overflow == Overflow::RejectPublishDlx
            && let Some(letter) =
                DeadLetter::of(message, &queue.name, &queue.current().arguments, Reason::MaxLength, now_ms())
        {
            self.vhost.require_current().await?;
            self.send(route_dead_letter(&self.vhost, publisher, queue, &letter).await?, token).await;
        }
        Ok(fits)
    }

    /// Waits until all copies are durable or have failed, and returns the failures since the last call.
    pub(crate) async fn flush(&mut self) -> Vec<(T, BrokerError)> {
        self.await_answers().await;
        std::mem::take(&mut self.failures)
    }

    pub(crate) async fn send_to(&mut self, queue: &Arc<Queue>, message: &Message, token: T) {
        if let Some(prepared) = queue::prepare(std::slice::from_ref(queue), self.vhost.broker(), message) {
            prepared.await;
        }
        if message.expires_at_ms().is_some() {
            sweeping::start(&self.vhost, queue);
        }
        let room = self.take_room(size_of_message(message)).await;
        self.last_number += 1;
        self.rooms.insert(self.last_number, (queue.clone(), room));
        let producer = *self.producers.entry(queue.spec.id).or_insert_with(|| queue.open_producer(&mut self.links));
        queue.publish(&mut self.links, producer, message, (token, queue.clone(), self.last_number));
        if self.links.unconfirmed_bytes() > MAX_UNCONFIRMED_BYTES {
            self.await_answers().await;
        }
    }

    async fn take_room(&mut self, bytes: usize) -> Lease {
        if let Some(room) = self.account.try_acquire(bytes) {
            return room;
        }
        // Nobody would release the room of the earlier copies during the wait.
        self.await_answers().await;
        self.account.acquire(bytes).await
    }

    async fn await_answers(&mut self) {
        while self.links.unconfirmed() > 0 {
            let Ok(event) = timeout(BLOCKED_PATIENCE, self.links.event()).await else {
                let open: HashSet<_> = self.links.producer_topics().into_iter().collect();
                self.rooms.retain(|_, (queue, _)| open.contains(&queue.topic));
                continue;
            };
            if let LinkEvent::Published { token: (token, queue, number), result, .. } = event {
                self.rooms.remove(&number);
                queue.sweeper.wake();
                // A message for a queue that is being deleted would have been deleted with it.
                self.failures.extend(result.err().filter(|_| !queue.is_deleted()).map(|error| (token, error)));
            }
        }
    }
}

/// Returns about how many bytes a message takes, in memory or as an entry.
pub(crate) fn size_of_message(message: &Message) -> usize {
    let properties = message.properties.iter().map(|property| 64 + property.name.len() + property.value.len());
    let native = message.native.as_ref().map_or(0, |native| native.bytes.len());
    size_of::<Message>() + message.body.len() + native + properties.sum::<usize>()
}

/// Returns the copies of a dead letter of `source`, after checking that all of them are permitted. Call
/// [`VirtualHost::require_current`] first.
pub(crate) async fn route_dead_letter(
    vhost: &Arc<VirtualHost>,
    session: &Session,
    source: &Queue,
    letter: &DeadLetter,
) -> Result<Vec<Copies>, BrokerError> {
    let mut copies = copies_of(vhost, source, letter);
    let session = &session.through(covering(vhost, &Routed::of(&letter.content, &letter.headers)));
    for queue in &copies.queues {
        session.authorize(&Access::produce(queue.topic.clone())).await?;
    }
    if let Some(steering) = Steering::of(vhost, source, letter) {
        steering.check(vhost).await?;
    }
    let mut all = delaying::divert(vhost, session, &letter.content, &letter.headers, &mut copies).await?;
    all.push(copies);
    Ok(all)
}

/// Returns the copies of a dead letter of `source` if no exchange delays it. It counts those that a cycle ends.
pub(crate) fn copies_of(vhost: &VirtualHost, source: &Queue, letter: &DeadLetter) -> Copies {
    let mut queues = vhost.route(&Routed::of(&letter.content, &letter.headers));
    for target in queues.extract_if(.., |target| letter.would_cycle(&target.name)) {
        vhost.cycles.fetch_add(1, Relaxed);
        if !source.has_logged_cycle.swap(true, Relaxed) {
            warn!(topic = %source.topic, queue = target.name,
                "dead letters return to a queue in which they have died, and no client has rejected them: they are dropped");
        }
    }
    Copies { message: letter.to_message(now_ms()), queues }
}
