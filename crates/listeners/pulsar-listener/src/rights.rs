//! Authorization: the permission that each command requires, and the closing of producers, consumers and watchers that
//! lose theirs.
//!
//! A permission is checked once, when a producer, consumer or watcher is opened. While authorization is enabled, the
//! connection remembers these checks and repeats them whenever permissions may have changed.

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

/// Delay before permissions are rechecked. Changes come in bursts, and one recheck covers the whole burst.
const GATHER: Duration = Duration::from_secs(1);

/// The permission that a client command requires. `None` for commands that clients never send.
///
/// A command that acts on an open producer or consumer requires no further permission, because the check was made when
/// that was opened.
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
        // Pulsar requires no permission here, and so reveals the schema of a topic to any client.
        Type::GetSchema => Right::Topic(TopicOperation::Lookup),
        Type::GetOrCreateSchema => Right::Topic(TopicOperation::Produce),
        Type::GetTopicsOfNamespace | Type::WatchTopicList => Right::Namespace(NamespaceOperation::GetTopics),
        // Checked on the topic that represents the coordinators. Pulsar checks it only when a coordinator is looked up.
        Type::TcClientConnectRequest | Type::NewTxn => COORDINATORS,
        // A transaction belongs to the role that began it, and the coordinator checks that role.
        Type::AddPartitionToTxn | Type::AddSubscriptionToTxn | Type::EndTxn => Right::Open,
        // Only transaction coordinators send these commands.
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

/// The name of the only operation whose refusal reveals that a tenant does not exist, as in Pulsar.
pub(super) const PARTITION_METADATA: &str = "Get Partition Metadata";

/// Checks that `caller` has the permission on `object`. `what` names the operation in the error message.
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
                // A partition metadata request reports a missing tenant as not found, as it does without authorization.
                (Denied::NoTenant, Object::Topic(topic)) if what == PARTITION_METADATA => {
                    let message = format!("Tenant or namespace or topic does not exist: {}", topic.namespace_str());
                    Err(BrokerError::new(BrokerErrorKind::TopicNotFound, message))
                }
                _ => refuse(format!("Client is not authorized to {what}")),
            }
        }
    }
}

/// The access that a producer, consumer or watcher must be authorized for.
#[derive(Clone, Debug)]
pub(super) enum Place {
    /// Producing to a topic, and creating the initial subscription if the producer names one.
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
    /// Checks that the caller is authorized for this access.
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

/// A producer, consumer or watcher, identified by the id that the client chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Guest {
    Producer(u64),
    Consumer(u64),
    Watcher(u64),
}

/// The access of every producer, consumer and watcher of a connection, kept for rechecks. It is empty while
/// authorization is disabled.
#[derive(Default)]
pub(super) struct Guests {
    /// The access of each resource, with the id of the request that opened it.
    places: FxHashMap<Guest, (u64, Place)>,
    /// Whether a request is watching for permission changes. That request runs until the connection closes.
    pub(super) is_followed: bool,
    /// The size of `accesses` at which entries of closed resources are pruned.
    full_at: usize,
    /// Notified when a permission could not be determined, to trigger another recheck.
    doubt: Arc<Notify>,
}

const FEW: usize = 64;

impl Connection {
    /// Records the access of a resource, so that it can be closed if its permission is revoked.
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

    /// Starts waiting for the next permission change. Call it once the caller is authenticated, and after each change.
    pub(super) fn follow_rights(&mut self) {
        if !self.shared.broker.asks_for_rights() {
            return;
        }
        self.guests.is_followed = true;
        let mut changes = self.shared.broker.changes_of_rights();
        let doubt = Arc::clone(&self.guests.doubt);
        self.start(async move {
            // Either event triggers a recheck. The one that is not selected stays pending for the next call.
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

    /// Rechecks the permissions of all open producers, consumers and watchers.
    pub(super) fn on_rights_changed(&mut self) {
        // Resume watching before the recheck, so that no change is missed.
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
                    // If a permission cannot be determined now, the resource stays open and the check is retried.
                    Err(_) => doubt.notify_one(),
                    Ok(()) => {}
                }
            }
            Done::PutOut(unwanted)
        });
    }

    /// Closes resources that have lost their permission. Clients see the same close as for a topic that moves, and are
    /// refused when they reconnect.
    pub(super) fn put_out(&mut self, unwanted: Vec<(Guest, u64, BrokerError)>) {
        for (guest, request_id, reason) in unwanted {
            // The client may have reused the id in the meantime.
            if self.guests.places.get(&guest).is_none_or(|(request, _)| *request != request_id) {
                continue;
            }
            self.guests.places.remove(&guest);
            tracing::info!(cnx = %self.address, role = self.caller.role(), ?guest, %reason, "closing a producer, consumer or watcher because its permission was revoked");
            let is_opening = match guest {
                Guest::Producer(id) => self.put_producer_out(id),
                Guest::Consumer(id) => self.put_consumer_out(id),
                Guest::Watcher(id) => {
                    // The protocol cannot tell a client that its watcher has ended, so the updates just stop.
                    self.watchers.remove(&id);
                    false
                }
            };
            if is_opening {
                self.answer(replies::refused(request_id, reason));
            }
        }
    }

    /// Closes a producer whose permission was revoked. Returns whether the client is still waiting for it to open.
    fn put_producer_out(&mut self, id: u64) -> bool {
        self.forget_held(id);
        match self.producers.slots.remove(&id) {
            Some(ProducerSlot::Open(open)) => {
                self.producers.put_out(id, open.in_flight);
                self.start(async move {
                    // Its earlier publishes are answered first.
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
                    // If a request still holds the consumer, the consumer closes when that request completes.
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
