//! The producer API that listeners use: creation requests, publishes and the producer handle.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, Schema};
use bytes::Bytes;
use pulsar_proto::{TopicName, TxnId};
use tokio::sync::oneshot;

use crate::endpoint::{Closer, Debt, Endpoint};
use crate::idempotence::Sequencing;
use crate::mailbox::{Command, Mailbox};
use crate::options::PublishOptions;
use crate::outbound::{ClientId, Outbox};
use crate::time_index::TimeRange;

pub use managed_ledger::SHADOW_SOURCE;

/// The most messages in one batch. A batch of the default maximum size cannot hold more, even of empty messages.
pub const MAX_BATCH_MESSAGES: u32 = 1 << 20;

/// Pulsar's producer access modes, which decide whether other producers may use the topic at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessMode {
    #[default]
    Shared,
    Exclusive,
    WaitForExclusive,
    ExclusiveWithFencing,
}

impl AccessMode {
    /// The name used in statistics.
    pub fn name(self) -> &'static str {
        match self {
            AccessMode::Shared => "Shared",
            AccessMode::Exclusive => "Exclusive",
            AccessMode::WaitForExclusive => "WaitForExclusive",
            AccessMode::ExclusiveWithFencing => "ExclusiveWithFencing",
        }
    }
}

/// The client of a producer or consumer, as shown in statistics.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// The remote address, formatted as `/ip:port`.
    pub address: Arc<str>,
    pub client_version: Option<Arc<str>>,
    pub role: Option<Arc<str>>,
}

/// A request to create a producer.
pub struct NewProducer {
    pub topic: TopicName,
    pub producer_id: u64,
    /// `None` or empty: the broker chooses one.
    pub name: Option<String>,
    /// The client's attempt counter for this producer. A higher epoch replaces the same producer on the same
    /// connection.
    pub epoch: u64,
    pub user_provided_name: bool,
    pub access_mode: AccessMode,
    /// The topic epoch that an exclusive producer was given before it reconnected.
    pub topic_epoch: Option<u64>,
    pub encrypted: bool,
    /// What the client says about itself, for statistics.
    pub metadata: BTreeMap<String, String>,
    pub options: PublishOptions,
    /// The schema of the producer's messages; `None` means raw bytes.
    pub schema: Option<Schema>,
    pub initial_subscription: Option<String>,
    pub supports_partial_producer: bool,
    /// Receives the producer's name if the producer is queued for exclusive access ([`AccessMode::WaitForExclusive`]).
    pub queued: Option<oneshot::Sender<String>>,
    pub peer: Peer,
    pub outbox: Arc<Outbox>,
}

impl NewProducer {
    /// Returns the same request without `queued`.
    #[must_use]
    pub fn copy(&self) -> NewProducer {
        NewProducer {
            topic: self.topic.clone(),
            name: self.name.clone(),
            metadata: self.metadata.clone(),
            schema: self.schema.clone(),
            initial_subscription: self.initial_subscription.clone(),
            queued: None,
            peer: self.peer.clone(),
            outbox: self.outbox.clone(),
            ..*self
        }
    }

    /// Whether the producer is the replicator of another cluster or of a shadow topic's source. As in Pulsar, its name
    /// says so.
    pub fn is_replicator(&self) -> bool {
        self.name
            .as_deref()
            .is_some_and(|name| replication::source_of(name).is_some() || replication::shadow::is_producer(name))
    }
}

/// A topic's response to [`NewProducer`].
pub enum ProducerOutcome {
    Created(ProducerHandle, ProducerCreated),
    /// Another connection has a producer with that name. That connection may have died unnoticed.
    NameTaken {
        request: Box<NewProducer>,
        by: Arc<Outbox>,
        error: BrokerError,
    },
}

/// The answer to [`NewProducer`].
#[derive(Clone, Debug)]
pub struct ProducerCreated {
    pub name: String,
    /// The version of the producer's schema.
    pub schema_version: Option<i64>,
    /// Highest sequence id known for the name; -1 while deduplication is off.
    pub last_sequence_id: i64,
    /// The epoch of the topic's most recent exclusive producer.
    pub topic_epoch: Option<u64>,
    /// The listener must reject unencrypted messages.
    pub encryption_required: bool,
    /// The topic is non-persistent, so messages may be dropped under overload ([`ProducerHandle::drop_message`]).
    pub is_non_persistent: bool,
    /// The producer is another cluster's replicator. It may send markers, and none of its messages may be stored after
    /// one that was refused.
    pub is_replicator: bool,
}

/// A message or batch to be stored as one entry.
#[derive(Debug)]
pub struct Publish {
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    /// At least 1.
    pub messages: u32,
    /// `0e01 crc size metadata payload`, verbatim.
    pub payload: Bytes,
    /// CRC32C over all of `payload`.
    pub payload_crc: u32,
    pub is_chunk: bool,
    /// The transaction named in the message's metadata.
    pub transaction: Option<TxnId>,
    pub sequencing: Sequencing,
    /// The timestamps that Kafka's readers will see, if the listener knows them. They go into the topic's time index.
    pub times: Option<TimeRange>,
    /// The delivery time of a delayed message in Unix milliseconds, and otherwise 0.
    pub deliver_at_ms: u64,
}

impl Publish {
    /// Returns an entry with one message, which the broker has built itself.
    pub fn single(sequence_id: u64, payload: Bytes) -> Publish {
        Publish {
            sequence_id,
            highest_sequence_id: None,
            messages: 1,
            payload_crc: crc32c::crc32c(&payload),
            payload,
            is_chunk: false,
            transaction: None,
            sequencing: Sequencing::default(),
            times: None,
            deliver_at_ms: 0,
        }
    }
}

/// A message to a non-persistent topic that the listener dropped for lack of capacity. The producer still gets a
/// receipt.
#[derive(Clone, Copy, Debug)]
pub struct DroppedPublish {
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    pub messages: u32,
}

/// An open producer. Dropping it closes the producer without waiting (the connection is gone).
pub struct ProducerHandle {
    pub mailbox: Arc<Mailbox>,
    /// The topic's key in its shard.
    pub topic: u64,
    /// The producer's key in the shard.
    pub producer: u64,
    pub endpoint: Endpoint,
    pub debt: Arc<Debt>,
    /// A close has already been posted, so dropping the handle does nothing.
    closed: bool,
}

impl ProducerHandle {
    /// Returns a handle that posts to `mailbox`, and the end that its reader keeps. A topic then sets the keys and the debt.
    pub fn new(request: &NewProducer, mailbox: Arc<Mailbox>) -> (Self, Closer) {
        let (endpoint, closer) = Endpoint::new(ClientId::Producer(request.producer_id), Arc::clone(&request.outbox));
        (Self { mailbox, topic: 0, producer: 0, endpoint, debt: Arc::default(), closed: false }, closer)
    }

    /// Posts a publish to the topic's shard; never blocks. Its outcome arrives in order in the outbox: a `Receipt`, a
    /// `SendError`, or the `CloseProducer`.
    pub fn send(&self, publish: Publish) {
        self.mailbox.post(Command::Publish { topic: self.topic, producer: self.producer, publish });
    }

    /// Answers a dropped message in order, as if it had been published, with a receipt that names no entry. For
    /// non-persistent topics only.
    pub fn drop_message(&self, publish: DroppedPublish) {
        self.mailbox.post(Command::Dropped { topic: self.topic, producer: self.producer, publish });
    }

    /// Returns a function that asks the topic to close the producer once its pending publishes are answered. The outbox
    /// gets `CloseProducer` when the name is free, provided that the handle still exists.
    pub fn close_request(&self) -> impl FnOnce() + Send + use<> {
        let mailbox = Arc::clone(&self.mailbox);
        let ProducerHandle { topic, producer, .. } = *self;
        move || mailbox.post(Command::CloseProducer { topic, producer, reply: Some(oneshot::channel().0) })
    }

    /// Posts [`Self::close_request`]. The pending publishes are then completed even if the handle is dropped.
    pub fn request_close(&mut self) {
        self.closed = true;
        self.close_request()();
    }

    /// Returns when every pending publish has been answered and the name is free. The outbox gets no close.
    pub async fn close(mut self) {
        let (reply, done) = oneshot::channel();
        self.leave(Some(reply));
        // A dropped sender means that the topic is gone, and the producer with it.
        let _ = done.await;
    }

    fn leave(&mut self, reply: Option<oneshot::Sender<()>>) {
        if !std::mem::replace(&mut self.closed, true) {
            self.endpoint.leave();
            self.mailbox.post(Command::CloseProducer { topic: self.topic, producer: self.producer, reply });
        }
    }
}

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        self.leave(None);
    }
}
