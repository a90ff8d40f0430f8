//! The consumer API that listeners use: subscribe requests, acknowledgements and the consumer handle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, Schema};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;
use transactions::TxnId;
use transactions::pending_acks::Acks;

use crate::endpoint::{Closer, Endpoint};
use crate::mailbox::{Command, ConsumerCommand, Mailbox};
use crate::options::SubscribeOptions;
use crate::outbound::{AckReceipt, ClientId, Outbox};
use crate::producing::Peer;
use crate::work_queue::{FailedRecords, Notice};

/// Pulsar's subscription types, which decide how messages are distributed among consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SubscriptionType {
    Exclusive,
    Shared,
    Failover,
    KeyShared,
}

impl SubscriptionType {
    /// The name used in statistics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            SubscriptionType::Exclusive => "Exclusive",
            SubscriptionType::Shared => "Shared",
            SubscriptionType::Failover => "Failover",
            SubscriptionType::KeyShared => "Key_Shared",
        }
    }
}

/// How the keys of a Key_Shared subscription are assigned to consumers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeySharedMode {
    /// The broker distributes the hash ranges.
    #[default]
    AutoSplit,
    /// Each consumer declares its hash ranges.
    Sticky,
    /// All consumers declare the entry buckets of a segment, and the broker distributes those.
    Buckets,
}

impl KeySharedMode {
    /// The name used in statistics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            KeySharedMode::AutoSplit => "AUTO_SPLIT",
            KeySharedMode::Sticky | KeySharedMode::Buckets => "STICKY",
        }
    }
}

/// An inclusive range of key hashes within 0 to 65535.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashRange {
    pub first: i32,
    pub last: i32,
}

/// A consumer's key-sharing options. All consumers of a Key_Shared subscription must agree on the mode and on
/// out-of-order delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySharedPolicy {
    pub mode: KeySharedMode,
    /// When a key moves to another consumer, deliver its messages without waiting for the previous consumer's
    /// acknowledgements.
    pub allow_out_of_order_delivery: bool,
    /// The hash ranges for [`KeySharedMode::Sticky`]. On an Exclusive subscription, only messages in these ranges are
    /// delivered.
    pub ranges: Vec<HashRange>,
}

/// Where a new subscription starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InitialPosition {
    #[default]
    Latest,
    Earliest,
    /// Like `Latest`, but like `Earliest` if the topic was created in this period (Unix milliseconds, inclusive). This
    /// is for pattern consumers that discover a new topic late.
    LatestUnlessCreated {
        from_ms: u64,
        until_ms: u64,
    },
}

/// A request to subscribe a consumer.
#[derive(Clone)]
pub struct NewConsumer {
    pub topic: TopicName,
    pub subscription: String,
    pub sub_type: SubscriptionType,
    pub consumer_id: u64,
    pub name: String,
    pub priority_level: i32,
    pub durable: bool,
    /// Mark the subscription as replicated to other clusters. A consumer without this leaves the mark as it is.
    pub replicated: bool,
    /// The first entry of a non-durable subscription, inclusive. Clients drop the messages of that entry they do not
    /// want.
    pub start_at: Option<Position>,
    /// Applies to a new durable subscription, and to a non-durable one whose `start_at` is absent or beyond the end of
    /// the topic.
    pub initial_position: InitialPosition,
    /// Start with the messages published at most this long ago.
    pub start_rollback: Option<Duration>,
    pub read_compacted: bool,
    pub force_topic_creation: bool,
    /// The client's epoch. It is echoed in dispatched messages, so that the client can discard those sent before a
    /// redelivery request.
    pub consumer_epoch: Option<u64>,
    pub key_shared: KeySharedPolicy,
    /// What the client says about itself, for statistics.
    pub metadata: BTreeMap<String, String>,
    pub options: SubscribeOptions,
    /// The schema the consumer reads with; `None` means raw bytes.
    pub schema: Option<Schema>,
    /// The consumer accepts any schema and does not bind the topic to one.
    pub takes_any_schema: bool,
    pub subscription_properties: BTreeMap<String, String>,
    pub peer: Peer,
    pub outbox: Arc<Outbox>,
}

/// One acknowledged entry, or the part of a batch that is not yet acknowledged.
#[derive(Clone, Debug)]
pub struct AckId {
    pub position: Position,
    /// Bit = 1: still to be acknowledged. Empty or `None`: the whole entry is acknowledged.
    pub ack_set: Option<Box<[i64]>>,
}

/// An acknowledgement of individual messages, or of all messages up to one.
#[derive(Clone, Debug)]
pub enum Ack {
    Individual(AckIds),
    /// Like `Individual`, but parts of batches count even if batch index acknowledgement is disabled.
    ByIndex(AckIds),
    Cumulative(AckId),
    /// For each pair, the entries after its first position up to and including the second. The pairs ascend. This is for
    /// the consumer of a [private](crate::claims) subscription that takes no messages, and is ignored on others.
    Ranges(Vec<(Position, Position)>),
}

/// The ids of an individual acknowledgement. The common case of a single id needs no allocation.
#[derive(Clone, Debug)]
pub enum AckIds {
    One(AckId),
    Many(Vec<AckId>),
}

impl AckIds {
    pub fn as_slice(&self) -> &[AckId] {
        match self {
            AckIds::One(id) => std::slice::from_ref(id),
            AckIds::Many(ids) => ids,
        }
    }
}

/// An acknowledgement from a consumer, optionally with a request for a receipt.
#[derive(Clone, Debug)]
pub struct AckRequest {
    pub ack: Ack,
    /// If set, an [`crate::outbound::Outgoing::AckResponse`] follows once the acknowledgement is durable.
    pub request_id: Option<u64>,
}

/// An acknowledgement that takes effect when its transaction commits.
#[derive(Clone, Debug)]
pub struct TransactionalAck {
    pub id: TxnId,
    pub acks: Acks,
}

/// The messages that a consumer asks to have redelivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Redeliver {
    /// Everything this consumer has not acknowledged.
    All,
    Some(Vec<Position>),
    /// What the worker of a work queue says about these entries.
    Notice(Notice, Vec<Position>),
}

/// The target of a seek.
#[derive(Clone, Debug)]
pub enum SeekTo {
    /// The entry to be dispatched next. (-1,-1): earliest; (2^63-1, 2^63-1): latest.
    Position {
        position: Position,
        /// The messages of that batch still to be dispatched, encoded as in [`AckId::ack_set`]. Ignored unless batch
        /// index acknowledgement is enabled.
        ack_set: Option<Box<[i64]>>,
    },
    /// The first message published at or after this time, in ms since the epoch.
    PublishTime(u64),
}

/// The start position and properties of a subscription that is created without a consumer.
#[derive(Clone, Debug)]
pub struct SubscriptionStart {
    /// The position of the first message; [`Position::EARLIEST`] and [`Position::LATEST`] are allowed.
    pub position: Position,
    pub properties: BTreeMap<String, String>,
}

/// Which messages of a subscription are to expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Messages published longer ago than this. Zero expires nothing.
    OlderThan(Duration),
    /// Up to and including this entry.
    Through(Position),
}

impl Expiry {
    /// Every message that was stored before the request. An age of zero means no limit, as it does in policies.
    pub const ALL_SO_FAR: Expiry = Expiry::OlderThan(Duration::from_millis(1));
}

/// The answer to [`ConsumerHandle::last_message_id`].
#[derive(Clone, Copy, Debug)]
pub struct LastMessageId {
    /// (-1,-1) when the topic is empty.
    pub position: Position,
    /// -1 when the entry is not a batch.
    pub batch_index: i32,
    pub partition: i32,
    pub mark_delete: Position,
}

/// The answer to [`ConsumerHandle::stats`].
#[derive(Clone, Debug, Default)]
pub struct ConsumerSnapshot {
    pub stats: crate::stats::ConsumerStats,
    pub sub_type: &'static str,
    pub msg_backlog: u64,
}

/// An open consumer. Dropping it closes the consumer without waiting (the connection is gone).
pub struct ConsumerHandle {
    pub mailbox: Arc<Mailbox>,
    /// The topic's key in its shard.
    pub topic: u64,
    /// The consumer's key in the shard.
    pub consumer: u64,
    /// The id that the client chose for the consumer.
    pub consumer_id: u64,
    pub endpoint: Endpoint,
    /// A close has already been posted, so dropping the handle does nothing.
    closed: bool,
}

impl ConsumerHandle {
    /// Returns a handle that posts to `mailbox`, and the end that its reader keeps. A topic then sets the keys.
    pub fn new(request: &NewConsumer, mailbox: Arc<Mailbox>) -> (Self, Closer) {
        let consumer_id = request.consumer_id;
        let (endpoint, closer) = Endpoint::new(ClientId::Consumer(consumer_id), Arc::clone(&request.outbox));
        (Self { mailbox, topic: 0, consumer: 0, consumer_id, endpoint, closed: false }, closer)
    }

    fn post(&self, command: ConsumerCommand) {
        self.mailbox.post(Command::Consumer { topic: self.topic, consumer: self.consumer, command });
    }

    async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, BrokerError>>) -> ConsumerCommand,
    ) -> Result<T, BrokerError> {
        let (reply, answer) = oneshot::channel();
        self.post(command(reply));
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Allows `permits` more messages.
    pub fn flow(&self, permits: u32) {
        self.post(ConsumerCommand::Flow(permits));
    }

    /// Acknowledges messages without waiting. A requested receipt arrives through the outbox.
    pub fn ack(&self, request: AckRequest) {
        let AckRequest { ack, request_id } = request;
        let receipt =
            request_id.map(|request_id| AckReceipt::new(self.consumer_id, request_id, self.endpoint.outbox()));
        self.post(ConsumerCommand::Ack(ack, receipt));
    }

    /// Acknowledges an entry that the client cannot decompress.
    pub fn ack_corrupt(&self, position: Position) {
        self.post(ConsumerCommand::AckCorrupt(position));
    }

    /// Acknowledges messages in a transaction. `request_id` works like [`AckRequest::request_id`].
    pub fn ack_in_transaction(&self, ack: TransactionalAck, request_id: Option<u64>) {
        let receipt =
            request_id.map(|request_id| AckReceipt::new(self.consumer_id, request_id, self.endpoint.outbox()));
        self.post(ConsumerCommand::AckInTransaction(Box::new(ack), receipt));
    }

    /// Requests redelivery. `epoch` is echoed in the messages dispatched from now on.
    pub fn redeliver(&self, what: Redeliver, epoch: Option<u64>) {
        self.post(ConsumerCommand::Redeliver(what, epoch));
    }

    /// Replaces what the subscription knows about the records of entries that this consumer holds.
    pub fn set_failed_records(&self, entries: Vec<(Position, Vec<FailedRecords>)>) {
        self.post(ConsumerCommand::SetFailedRecords(entries));
    }

    /// Returns what earlier consumers have [set](Self::set_failed_records) for the entries that are not acknowledged.
    pub async fn failed_records(&self) -> Result<BTreeMap<Position, Vec<FailedRecords>>, BrokerError> {
        self.ask(|reply| ConsumerCommand::FailedRecords { reply }).await
    }

    /// Deletes the subscription (and closes this consumer).
    pub async fn unsubscribe(&self, force: bool) -> Result<(), BrokerError> {
        self.ask(|reply| ConsumerCommand::Unsubscribe { force, reply }).await
    }

    /// Moves the subscription; its consumers are closed by the broker first ([`crate::outbound::Outgoing::CloseConsumer`]).
    pub async fn seek(&self, to: SeekTo) -> Result<(), BrokerError> {
        self.ask(|reply| ConsumerCommand::Seek { to, reply }).await
    }

    /// Returns the id of the last message that this consumer can receive.
    pub async fn last_message_id(&self) -> Result<LastMessageId, BrokerError> {
        self.ask(|reply| ConsumerCommand::LastMessageId { reply }).await
    }

    /// Returns the consumer's statistics and its subscription's backlog.
    pub async fn stats(&self) -> Result<ConsumerSnapshot, BrokerError> {
        self.ask(|reply| ConsumerCommand::Stats { reply }).await
    }

    /// Returns a function that asks the topic to close the consumer. The outbox then gets `CloseConsumer`, provided that
    /// the handle still exists.
    pub fn close_request(&self) -> impl FnOnce() + Send + use<> {
        let mailbox = Arc::clone(&self.mailbox);
        let ConsumerHandle { topic, consumer, .. } = *self;
        move || {
            let command = ConsumerCommand::Close { reply: Some(oneshot::channel().0) };
            mailbox.post(Command::Consumer { topic, consumer, command });
        }
    }

    /// Returns when the consumer has left its subscription. Its unacknowledged messages are redelivered to other
    /// consumers. The outbox gets no close.
    pub async fn close(mut self) {
        let (reply, done) = oneshot::channel();
        self.leave(Some(reply));
        // A dropped sender means that the topic is gone, and the consumer with it.
        let _ = done.await;
    }

    fn leave(&mut self, reply: Option<oneshot::Sender<()>>) {
        if !std::mem::replace(&mut self.closed, true) {
            self.endpoint.leave();
            self.post(ConsumerCommand::Close { reply });
        }
    }
}

impl Drop for ConsumerHandle {
    fn drop(&mut self) {
        self.leave(None);
    }
}
