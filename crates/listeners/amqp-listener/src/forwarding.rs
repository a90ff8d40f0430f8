//! Stores messages in queues for a task that has no connection: a sweep, the release of delayed messages, or a request of
//! the management API.

use std::sync::Arc;

use broker::api::{Access, BrokerError, Peer, Session};
use gateway::{LinkEvent, Links, Message, ProducerId, now_ms};
use runtime::HashMap;

use crate::dead_letters::{DeadLetter, Reason};
use crate::queue::{self, Queue};
use crate::records::Overflow;
use crate::routing::Routed;
use crate::steering::Steering;
use crate::vhost::VirtualHost;
use crate::{delaying, sweeping};

const MAX_UNCONFIRMED_BYTES: usize = 4 << 20;

/// A message, and the queues that must store it.
#[derive(Clone)]
pub(crate) struct Copies {
    pub(crate) message: Message,
    pub(crate) queues: Vec<Arc<Queue>>,
}

/// Producers on queues. `T` tells the caller which of its messages has failed.
pub(crate) struct Forwarder<T> {
    vhost: Arc<VirtualHost>,
    links: Links<(T, Arc<Queue>)>,
    /// The producer for each target queue, keyed by the id of that queue.
    producers: HashMap<u64, ProducerId>,
    unconfirmed_bytes: usize,
    failures: Vec<(T, BrokerError)>,
}

impl<T: Clone> Forwarder<T> {
    pub(crate) fn new(vhost: &Arc<VirtualHost>, session: Session) -> Forwarder<T> {
        let links = Links::new(&vhost.gateway, session, Peer::default(), vhost.broker().new_outbox());
        Forwarder {
            vhost: vhost.clone(),
            links,
            producers: HashMap::default(),
            unconfirmed_bytes: 0,
            failures: Vec::new(),
        }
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
        } else if queue.spec.arguments.overflow == Overflow::RejectPublishDlx
            && let Some(letter) =
                DeadLetter::of(message, &queue.name, &queue.spec.arguments, Reason::MaxLength, now_ms())
        {
            self.send(route_dead_letter(&self.vhost, publisher, queue, &letter).await?, token).await;
        }
        Ok(fits)
    }

    /// Waits until all copies are durable or have failed, and returns the failures since the last call.
    pub(crate) async fn flush(&mut self) -> Vec<(T, BrokerError)> {
        self.await_answers().await;
        std::mem::take(&mut self.failures)
    }

    async fn send_to(&mut self, queue: &Arc<Queue>, message: &Message, token: T) {
        if let Some(prepared) = queue::prepare(std::slice::from_ref(queue), self.vhost.broker(), message) {
            prepared.await;
        }
        if message.expires_at_ms().is_some() {
            sweeping::start(&self.vhost, queue);
        }
        let producer = *self.producers.entry(queue.spec.id).or_insert_with(|| queue.open_producer(&mut self.links));
        self.unconfirmed_bytes += queue.publish(&mut self.links, producer, message, (token, queue.clone()));
        if self.unconfirmed_bytes > MAX_UNCONFIRMED_BYTES {
            self.await_answers().await;
        }
    }

    async fn await_answers(&mut self) {
        while self.links.unconfirmed() > 0 {
            if let LinkEvent::Published { token: (token, queue), result, .. } = self.links.event().await {
                queue.sweeper.wake();
                // A message for a queue that is being deleted would have been deleted with it.
                self.failures.extend(result.err().filter(|_| !queue.is_deleted()).map(|error| (token, error)));
            }
        }
        self.unconfirmed_bytes = 0;
    }
}

/// Returns the copies of a dead letter of `source`, after checking that all of them are permitted.
pub(crate) async fn route_dead_letter(
    vhost: &Arc<VirtualHost>,
    session: &Session,
    source: &Queue,
    letter: &DeadLetter,
) -> Result<Vec<Copies>, BrokerError> {
    let mut copies = copies_of(vhost, letter);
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

/// Returns the copies of a dead letter if no exchange delays it.
pub(crate) fn copies_of(vhost: &VirtualHost, letter: &DeadLetter) -> Copies {
    let mut queues = vhost.route(&Routed::of(&letter.content, &letter.headers));
    queues.retain(|target| !letter.would_cycle(&target.name));
    Copies {
        message: letter.content.to_message(&letter.headers, now_ms()).expect("a dead letter has no expiration"),
        queues,
    }
}
