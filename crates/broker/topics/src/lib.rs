//! Topics: who may write to them, and who gets what is in them.
//!
//! Lives here: the shards that own topics ([`start_shard`]), topics with their producers, subscriptions and dispatchers,
//! statistics, the way to connections ([`Outbox`]). Must never know: who owns which topic, command frames, HTTP, files.
//! Read first: [`mailbox`] (what is asked of a shard), then `shard`, `topic`, `subscription`.
//! Tests: beside the cores; through the doors in `broker` and `native`.

pub mod mailbox;
pub mod stats;

mod ack_log;
mod backoff;
mod chores;
mod consuming;
mod moves;
mod outbound;
mod producing;
mod shard;
mod subscription;
mod topic;

pub use self::consuming::{
    Ack, AckId, AckIds, AckRequest, ConsumerHandle, ConsumerSnapshot, Expiry, HashRange, InitialPosition,
    KeySharedMode, KeySharedPolicy, LastMessageId, NewConsumer, Redeliver, SeekTo, SubscriptionStart, SubscriptionType,
    TransactionalAck,
};
pub use self::mailbox::{
    Command, CompactionStatus, EntryChoice, Grant, Mailbox, PropertyChanges, Reply, SubscriptionRequest, TopicRequest,
    Unacked,
};
pub use self::moves::{Move, MoveEnd, Moved, Moving};
pub use self::outbound::{Comeback, OutboundBudget, Outbox, Outgoing, OutgoingMessage, unpinned};
pub use self::producing::{
    AccessMode, DroppedPublish, NewProducer, Peer, ProducerCreated, ProducerHandle, ProducerOutcome, Publish,
    SHADOW_SOURCE,
};
pub use self::shard::{Ground, ShardThread, run_shard, start_shard};
pub use self::topic::{Env, ProducerNames, PublishLatencies, Retired, place, position_of};
