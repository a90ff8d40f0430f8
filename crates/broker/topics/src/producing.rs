//! Producers as a door sees them: what they ask for, what they send, what they hold.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, Schema};
use bytes::Bytes;
use pulsar_proto::{TopicName, TxnId};
use tokio::sync::oneshot;

use crate::mailbox::{Command, Mailbox};
use crate::outbound::Outbox;

/// The property of a topic that shows the messages of another: its name. This broker serves no such topic.
pub const SHADOW_SOURCE: &str = "PULSAR.SHADOW_SOURCE";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessMode {
    #[default]
    Shared,
    Exclusive,
    WaitForExclusive,
    ExclusiveWithFencing,
}

impl AccessMode {
    /// As in statistics.
    pub fn name(self) -> &'static str {
        match self {
            AccessMode::Shared => "Shared",
            AccessMode::Exclusive => "Exclusive",
            AccessMode::WaitForExclusive => "WaitForExclusive",
            AccessMode::ExclusiveWithFencing => "ExclusiveWithFencing",
        }
    }
}

/// Who stands behind a producer or consumer, for statistics.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// `/ip:port`
    pub address: Arc<str>,
    pub client_version: Option<Arc<str>>,
    pub role: Option<Arc<str>>,
}

/// A request for a producer.
pub struct NewProducer {
    pub topic: TopicName,
    pub producer_id: u64,
    /// `None` or empty: the broker chooses one.
    pub name: Option<String>,
    pub epoch: u64,
    pub user_provided_name: bool,
    pub access_mode: AccessMode,
    pub topic_epoch: Option<u64>,
    pub encrypted: bool,
    pub metadata: BTreeMap<String, String>,
    /// Of its messages; `None`: bytes.
    pub schema: Option<Schema>,
    pub initial_subscription: Option<String>,
    pub supports_partial_producer: bool,
    /// Gets the producer's name when it has to wait for its turn ([`AccessMode::WaitForExclusive`]).
    pub queued: Option<oneshot::Sender<String>>,
    pub peer: Peer,
    pub outbox: Arc<Outbox>,
}

/// What a topic says to [`NewProducer`].
pub enum ProducerOutcome {
    Created(ProducerHandle, ProducerCreated),
    /// Another connection has a producer of that name, unless it has died without a word.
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
    /// Of the schema that the producer named.
    pub schema_version: Option<i64>,
    /// Highest sequence id known for the name; -1 while deduplication is off.
    pub last_sequence_id: i64,
    /// Of the newest exclusive producer that the topic has had.
    pub topic_epoch: Option<u64>,
    /// Messages that are not encrypted are refused; the door sees to it.
    pub encryption_required: bool,
    /// The topic keeps nothing: what there is no room for may be dropped ([`ProducerHandle::drop_message`]).
    pub is_non_persistent: bool,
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
    /// Of which its metadata say that it is a message.
    pub transaction: Option<TxnId>,
}

/// A message to a non-persistent topic for which the door has no room, so that only its producer hears of it.
#[derive(Clone, Copy, Debug)]
pub struct DroppedPublish {
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    pub messages: u32,
}

/// An open producer. Dropping it closes the producer without waiting (the connection is gone).
pub struct ProducerHandle {
    pub mailbox: Arc<Mailbox>,
    pub topic: u64,
    pub producer: u64,
    pub closed: bool,
}

impl ProducerHandle {
    /// Posts to the owner of the topic; never blocks. Each publish is answered in order by [`crate::outbound::Outgoing::Receipt`]
    /// or [`crate::outbound::Outgoing::SendError`]; when the broker closes the producer by itself, the ones still open are
    /// answered before [`crate::outbound::Outgoing::CloseProducer`], and later ones not at all.
    pub fn send(&self, publish: Publish) {
        self.mailbox.post(Command::Publish { topic: self.topic, producer: self.producer, publish });
    }

    /// Has a message answered in its turn as if it had been sent, with a receipt that names no entry. For non-persistent
    /// topics only.
    pub fn drop_message(&self, publish: DroppedPublish) {
        self.mailbox.post(Command::Dropped { topic: self.topic, producer: self.producer, publish });
    }

    /// Returns when every pending publish has been answered and the name is free.
    pub async fn close(mut self) {
        self.closed = true;
        let (reply, done) = oneshot::channel();
        self.mailbox.post(Command::CloseProducer { topic: self.topic, producer: self.producer, reply: Some(reply) });
        // A dropped sender means that the topic is gone, and the producer with it.
        let _ = done.await;
    }
}

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        if !self.closed {
            self.mailbox.post(Command::CloseProducer { topic: self.topic, producer: self.producer, reply: None });
        }
    }
}
