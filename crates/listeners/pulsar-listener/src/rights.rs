//! What each command takes, and who is let in to topics and put out again.
//!
//! Rights are asked for once, when something lasting begins. While authorisation is on, a connection remembers what it has asked
//! them for, and asks again whenever they may have changed.

use std::sync::Arc;
use std::time::Duration;

use authorization::{Caller, Denied, NamespaceOperation, Right, TopicOperation};
use broker::door::{Broker, BrokerError, BrokerErrorKind, NotLetIn, Object};
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{NamespaceName, TopicName};
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use super::connection::Connection;
use super::replies;
use super::resources::{ConsumerSlot, Done, ProducerSlot};

/// Changes come in bunches, and are looked at together.
const GATHER: Duration = Duration::from_secs(1);

/// What a command of a client takes. `None`: no client sends it.
///
/// What acts on a producer or consumer of the connection takes nothing more: the right was asked for when that began.
pub(super) fn right_of(command: Type) -> Option<Right> {
    Some(match command {
        Type::Connect | Type::AuthResponse | Type::Ping | Type::Pong => Right::Public,
        Type::Send
        | Type::Ack
        | Type::Flow
        | Type::RedeliverUnacknowledgedMessages
        | Type::CloseProducer
        | Type::CloseConsumer
        | Type::Unsubscribe
        | Type::Seek
        | Type::GetLastMessageId
        | Type::ConsumerStats
        | Type::WatchTopicListClose => Right::Open,
        Type::Lookup | Type::PartitionedMetadata => Right::Topic(TopicOperation::Lookup),
        Type::Producer => Right::Topic(TopicOperation::Produce),
        Type::Subscribe => Right::Topic(TopicOperation::Consume),
        // The original asks for nothing here, and so tells everybody what the messages of a topic look like.
        Type::GetSchema => Right::Topic(TopicOperation::Lookup),
        Type::GetOrCreateSchema => Right::Topic(TopicOperation::Produce),
        Type::GetTopicsOfNamespace | Type::WatchTopicList => Right::Namespace(NamespaceOperation::GetTopics),
        // Of the topic that stands for the coordinators. The original asks for it only where they are looked up.
        Type::TcClientConnectRequest | Type::NewTxn => COORDINATORS,
        // A transaction belongs to the role that began it.
        Type::AddPartitionToTxn | Type::AddSubscriptionToTxn | Type::EndTxn => Right::Open,
        // Of coordinators.
        Type::EndTxnOnPartition | Type::EndTxnOnSubscription => Right::SuperUser,
        Type::Connected
        | Type::SendReceipt
        | Type::SendError
        | Type::Message
        | Type::Success
        | Type::Error
        | Type::ProducerSuccess
        | Type::PartitionedMetadataResponse
        | Type::LookupResponse
        | Type::ConsumerStatsResponse
        | Type::ReachedEndOfTopic
        | Type::GetLastMessageIdResponse
        | Type::ActiveConsumerChange
        | Type::GetTopicsOfNamespaceResponse
        | Type::GetSchemaResponse
        | Type::AuthChallenge
        | Type::AckResponse
        | Type::GetOrCreateSchemaResponse
        | Type::NewTxnResponse
        | Type::AddPartitionToTxnResponse
        | Type::AddSubscriptionToTxnResponse
        | Type::EndTxnResponse
        | Type::EndTxnOnPartitionResponse
        | Type::EndTxnOnSubscriptionResponse
        | Type::TcClientConnectResponse
        | Type::WatchTopicListSuccess
        | Type::WatchTopicUpdate
        | Type::TopicMigrated => return None,
    })
}

pub(super) const COORDINATORS: Right = Right::Topic(TopicOperation::Lookup);

/// The one command that tells of a missing tenant, as in the original.
pub(super) const PARTITION_METADATA: &str = "Get Partition Metadata";

/// Lets pass who has the right; `what` he wanted stands in the refusal.
pub(super) async fn check(
    broker: &Broker,
    caller: &Caller,
    right: Right,
    object: Object<'_>,
    what: &str,
) -> Result<(), BrokerError> {
    let refuse = |message| Err(BrokerError::new(BrokerErrorKind::Unauthorized, message));
    match broker.may(caller, right, object).await {
        Ok(()) => Ok(()),
        Err(NotLetIn::Undecided(error)) => Err(error),
        Err(NotLetIn::Denied(denied)) => {
            broker.note_refusal(caller, right, object, &denied);
            match (denied, object) {
                (Denied::Prefix { role }, Object::Subscription(topic, _)) => refuse(format!(
                    "Failed to create consumer - The subscription name needs to be prefixed by the authentication role, \
                     like {role}-xxxx for topic: {topic}"
                )),
                // Whoever asks for its partitions is told what he would hear anywhere else.
                (Denied::NoTenant, Object::Topic(topic)) if what == PARTITION_METADATA => {
                    let message = format!("Tenant or namespace or topic does not exist: {}", topic.namespace_str());
                    Err(BrokerError::new(BrokerErrorKind::TopicNotFound, message))
                }
                _ => refuse(format!("Client is not authorized to {what}")),
            }
        }
    }
}

/// What a producer, consumer or watcher was let in to.
#[derive(Clone, Debug)]
pub(super) enum Place {
    /// With the subscription that the producer wants there, too.
    Produce {
        topic: TopicName,
        initial_subscription: Option<String>,
    },
    Consume {
        topic: TopicName,
        subscription: String,
    },
    Watch {
        namespace: NamespaceName,
    },
}

impl Place {
    /// Whether the caller may be there.
    pub(super) async fn admit(&self, broker: &Broker, caller: &Caller) -> Result<(), BrokerError> {
        match self {
            Place::Produce { topic, initial_subscription } => {
                let produce = Right::Topic(TopicOperation::Produce);
                check(broker, caller, produce, Object::Topic(topic), "Produce").await?;
                let Some(subscription) = initial_subscription else { return Ok(()) };
                let subscribe = Right::Topic(TopicOperation::Subscribe);
                check(broker, caller, subscribe, Object::Subscription(topic, subscription), "Produce").await
            }
            Place::Consume { topic, subscription } => {
                let consume = Right::Topic(TopicOperation::Consume);
                check(broker, caller, consume, Object::Subscription(topic, subscription), "subscribe").await
            }
            Place::Watch { namespace } => {
                let watch = Right::Namespace(NamespaceOperation::GetTopics);
                check(broker, caller, watch, Object::Namespace(namespace), "WatchTopicList").await
            }
        }
    }
}

/// Who stands in one of them, by the id that the client chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Guest {
    Producer(u64),
    Consumer(u64),
    Watcher(u64),
}

/// Where everybody of a connection was let in. Empty while authorisation is off.
#[derive(Default)]
pub(super) struct Guests {
    /// With the request that brought him.
    places: FxHashMap<Guest, (u64, Place)>,
    /// A request waits for changes of rights, as long as the connection is there.
    pub(super) is_followed: bool,
    /// Those who have left are forgotten at this size.
    full_at: usize,
    /// Somebody's right could not be found out.
    doubt: Arc<Notify>,
}

const FEW: usize = 64;

impl Connection {
    /// Remembers where somebody wants to be, so that he has to go when he may not be there any more.
    pub(super) fn note_guest(&mut self, guest: Guest, request_id: u64, place: &Place) {
        if !self.shared.broker.asks_for_rights() {
            return;
        }
        if self.guests.places.len() >= self.guests.full_at.max(FEW) {
            self.forget_those_who_left();
        }
        self.guests.places.insert(guest, (request_id, place.clone()));
    }

    fn forget_those_who_left(&mut self) {
        let (producers, consumers, watchers) = (&self.producers.slots, &self.consumers.slots, &self.watchers);
        self.guests.places.retain(|guest, _| match guest {
            Guest::Producer(id) => producers.contains_key(id),
            Guest::Consumer(id) => consumers.contains_key(id),
            Guest::Watcher(id) => watchers.contains_key(id),
        });
        self.guests.full_at = 2 * self.guests.places.len();
    }

    /// Waits for the next change of rights. To be called when the caller is known, and after each change.
    pub(super) fn follow_rights(&mut self) {
        if !self.shared.broker.asks_for_rights() {
            return;
        }
        self.guests.is_followed = true;
        let mut changes = self.shared.broker.changes_of_rights();
        let doubt = Arc::clone(&self.guests.doubt);
        self.start(async move {
            // Either is a reason to look; one that is not taken now stays for the next time.
            let changed = tokio::select! {
                changed = changes.changed() => changed,
                () = doubt.notified() => Ok(()),
            };
            if changed.is_err() {
                return Done::Nothing;
            }
            tokio::time::sleep(GATHER).await;
            Done::RightsChanged
        });
    }

    /// Asks again for everybody who is there.
    pub(super) fn on_rights_changed(&mut self) {
        // First, so that no change is missed.
        self.follow_rights();
        self.forget_those_who_left();
        let places: Vec<(Guest, u64, Place)> = self
            .guests
            .places
            .iter()
            .map(|(guest, (request_id, place))| (*guest, *request_id, place.clone()))
            .collect();
        if places.is_empty() {
            return;
        }
        let (broker, caller) = (self.shared.broker.clone(), self.caller.clone());
        let doubt = Arc::clone(&self.guests.doubt);
        self.start(async move {
            let mut unwanted = Vec::new();
            for (guest, request_id, place) in places {
                match place.admit(&broker, &caller).await {
                    Err(error) if error.kind == BrokerErrorKind::Unauthorized => {
                        unwanted.push((guest, request_id, error))
                    }
                    // What cannot be found out now changes nothing for those who are in, and is asked again.
                    Err(_) => doubt.notify_one(),
                    Ok(()) => {}
                }
            }
            Done::PutOut(unwanted)
        });
    }

    /// They hear that they are closed, as from a topic that moves, and are refused when they come back.
    pub(super) fn put_out(&mut self, unwanted: Vec<(Guest, u64, BrokerError)>) {
        for (guest, request_id, reason) in unwanted {
            // Meanwhile another may have come under his id.
            if self.guests.places.get(&guest).is_none_or(|(request, _)| *request != request_id) {
                continue;
            }
            self.guests.places.remove(&guest);
            tracing::info!(cnx = %self.address, role = self.caller.role(), ?guest, %reason, "closed: a right was taken away");
            let is_opening = match guest {
                Guest::Producer(id) => self.put_producer_out(id),
                Guest::Consumer(id) => self.put_consumer_out(id),
                Guest::Watcher(id) => {
                    // Clients have no ear for its end: they hear nothing more.
                    self.watchers.remove(&id);
                    false
                }
            };
            if is_opening {
                self.answer(replies::refused(request_id, reason));
            }
        }
    }

    /// Answers whether the client still waits for it to be open.
    fn put_producer_out(&mut self, id: u64) -> bool {
        self.forget_held(id);
        match self.producers.slots.remove(&id) {
            Some(ProducerSlot::Open(open)) => {
                self.producers.put_out(id, open.in_flight);
                self.start(async move {
                    // What it has sent before is answered first.
                    open.handle.close().await;
                    Done::ProducerClosed { producer_id: id, answer: replies::close_producer(id, None) }
                });
                false
            }
            Some(closing @ ProducerSlot::Closing(_)) => {
                self.producers.slots.insert(id, closing);
                false
            }
            Some(ProducerSlot::Opening { .. }) => true,
            None => false,
        }
    }

    fn put_consumer_out(&mut self, id: u64) -> bool {
        match self.consumers.slots.remove(&id) {
            Some(ConsumerSlot::Open(consumer)) => {
                self.start(async move {
                    // A request may still need it, and closes it by being done.
                    if let Ok(handle) = Arc::try_unwrap(consumer) {
                        handle.close().await;
                    }
                    Done::ConsumerAnswer(replies::close_consumer(id, None))
                });
                false
            }
            Some(ConsumerSlot::Opening(_)) => true,
            None => false,
        }
    }
}
