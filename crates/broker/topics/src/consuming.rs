//! Consumers as a door sees them: what they ask for, what they acknowledge, what they hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, Schema};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;
use transactions::TxnId;
use transactions::pending_acks::Acks;

use crate::mailbox::{Command, ConsumerCommand, Mailbox};
use crate::outbound::{AckReceipt, Outbox};
use crate::producing::Peer;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SubscriptionType {
    Exclusive,
    Shared,
    Failover,
    KeyShared,
}

impl SubscriptionType {
    /// As in statistics and messages.
    pub fn name(self) -> &'static str {
        match self {
            SubscriptionType::Exclusive => "Exclusive",
            SubscriptionType::Shared => "Shared",
            SubscriptionType::Failover => "Failover",
            SubscriptionType::KeyShared => "Key_Shared",
        }
    }
}

/// How the keys of a key_shared subscription find their consumers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeySharedMode {
    /// The broker spreads them.
    #[default]
    AutoSplit,
    /// Consumers declare what they want.
    Sticky,
}

impl KeySharedMode {
    /// As in statistics and messages.
    pub fn name(self) -> &'static str {
        match self {
            KeySharedMode::AutoSplit => "AUTO_SPLIT",
            KeySharedMode::Sticky => "STICKY",
        }
    }
}

/// The hashes of keys from `first` to `last`, both included; at most 0 to 65535.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashRange {
    pub first: i32,
    pub last: i32,
}

/// What a consumer says about keys. All consumers of a key_shared subscription have the same mode and order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySharedPolicy {
    pub mode: KeySharedMode,
    /// When a key moves to another consumer, its messages need not wait until the one before has acknowledged what it has.
    pub allow_out_of_order_delivery: bool,
    /// Of [`KeySharedMode::Sticky`]; on an exclusive subscription: nothing else is delivered.
    pub ranges: Vec<HashRange>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InitialPosition {
    #[default]
    Latest,
    Earliest,
    /// The same, but all of a topic that came into being in that time (Unix milliseconds, both ends included): for who follows
    /// topics as they come, and has heard of it late.
    LatestUnlessCreated {
        from_ms: u64,
        until_ms: u64,
    },
}

/// A request for a consumer.
#[derive(Clone)]
pub struct NewConsumer {
    pub topic: TopicName,
    pub subscription: String,
    pub sub_type: SubscriptionType,
    pub consumer_id: u64,
    pub name: String,
    pub priority_level: i32,
    pub durable: bool,
    /// Where a non-durable subscription begins: with that very entry, from which clients leave out what they do not want.
    pub start_at: Option<Position>,
    /// For a new durable subscription, and for a non-durable one without (or behind) a start.
    pub initial_position: InitialPosition,
    /// Begin with what was published at most so long ago.
    pub start_rollback: Option<Duration>,
    pub read_compacted: bool,
    pub force_topic_creation: bool,
    pub consumer_epoch: Option<u64>,
    pub key_shared: KeySharedPolicy,
    pub metadata: BTreeMap<String, String>,
    /// What it must be able to read; `None`: bytes.
    pub schema: Option<Schema>,
    /// It reads whatever comes and does not bind the topic to a schema.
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

#[derive(Clone, Debug)]
pub enum Ack {
    Individual(AckIds),
    Cumulative(AckId),
}

/// Most acknowledgements carry one id: it needs no allocation.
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

#[derive(Clone, Debug)]
pub struct AckRequest {
    pub ack: Ack,
    /// Present: an [`crate::outbound::Outgoing::AckResponse`] follows once the acknowledgement is durable.
    pub request_id: Option<u64>,
}

/// Counts when the transaction is committed.
#[derive(Clone, Debug)]
pub struct TransactionalAck {
    pub id: TxnId,
    pub acks: Acks,
}

#[derive(Clone, Debug)]
pub enum Redeliver {
    /// Everything this consumer has not acknowledged.
    All,
    Some(Vec<Position>),
}

#[derive(Clone, Debug)]
pub enum SeekTo {
    /// The entry to be dispatched next. (-1,-1): earliest; (2^63-1, 2^63-1): latest.
    Position {
        position: Position,
        /// What of the batch there is still to be dispatched, as in [`AckId::ack_set`]; only counts where acknowledgements
        /// of single messages of a batch are kept.
        ack_set: Option<Box<[i64]>>,
    },
    /// The first message published at or after this time, in ms since the epoch.
    PublishTime(u64),
}

/// Where a subscription that is created for nobody begins.
#[derive(Clone, Debug)]
pub struct SubscriptionStart {
    /// Of its first message; [`Position::EARLIEST`] and [`Position::LATEST`] are allowed.
    pub position: Position,
    pub properties: BTreeMap<String, String>,
}

/// Which messages of a subscription are to expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Published before that; zero: none.
    OlderThan(Duration),
    /// Up to and including this entry.
    Through(Position),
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
    pub topic: u64,
    pub consumer: u64,
    /// The client's.
    pub consumer_id: u64,
    pub outbox: Arc<Outbox>,
    pub closed: bool,
}

impl ConsumerHandle {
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

    pub fn ack(&self, request: AckRequest) {
        let AckRequest { ack, request_id } = request;
        let receipt = request_id.map(|request_id| AckReceipt::new(self.consumer_id, request_id, &self.outbox));
        self.post(ConsumerCommand::Ack(ack, receipt));
    }

    /// With a `request_id` it is answered as [`AckRequest::request_id`] says.
    pub fn ack_in_transaction(&self, ack: TransactionalAck, request_id: Option<u64>) {
        let receipt = request_id.map(|request_id| AckReceipt::new(self.consumer_id, request_id, &self.outbox));
        self.post(ConsumerCommand::AckInTransaction(Box::new(ack), receipt));
    }

    /// Asks for messages again. `epoch`: echoed in what is dispatched from now on.
    pub fn redeliver(&self, what: Redeliver, epoch: Option<u64>) {
        self.post(ConsumerCommand::Redeliver(what, epoch));
    }

    /// Deletes the subscription (and closes this consumer).
    pub async fn unsubscribe(&self, force: bool) -> Result<(), BrokerError> {
        self.ask(|reply| ConsumerCommand::Unsubscribe { force, reply }).await
    }

    /// Moves the subscription; its consumers are closed by the broker first ([`crate::outbound::Outgoing::CloseConsumer`]).
    pub async fn seek(&self, to: SeekTo) -> Result<(), BrokerError> {
        self.ask(|reply| ConsumerCommand::Seek { to, reply }).await
    }

    pub async fn last_message_id(&self) -> Result<LastMessageId, BrokerError> {
        self.ask(|reply| ConsumerCommand::LastMessageId { reply }).await
    }

    pub async fn stats(&self) -> Result<ConsumerSnapshot, BrokerError> {
        self.ask(|reply| ConsumerCommand::Stats { reply }).await
    }

    /// Returns when the consumer has left its subscription; what it had not acknowledged goes to others.
    pub async fn close(mut self) {
        self.closed = true;
        let (reply, done) = oneshot::channel();
        self.post(ConsumerCommand::Close { reply: Some(reply) });
        // A dropped sender means that the topic is gone, and the consumer with it.
        let _ = done.await;
    }
}

impl Drop for ConsumerHandle {
    fn drop(&mut self) {
        if !self.closed {
            self.post(ConsumerCommand::Close { reply: None });
        }
    }
}
