//! Topics with their producers, subscriptions and dispatch, and the shard threads that own them.
//!
//! The crate contains the shards ([`start_shard`]), the topic and subscription state machines, their statistics, and
//! the queue from the shards to each connection ([`Outbox`]). It must not depend on bundle ownership, protocol frames,
//! HTTP or files. Read [`mailbox`] first (the commands a shard accepts), then `shard`, `topic` and `subscription`. Unit
//! tests are next to the state machines; end-to-end tests are in the `broker` and `pulsar-listener` crates.
//!
//! A *shard* is one thread that owns many topics. In each *loop iteration* it drains its mailbox, passes the commands
//! to its topics, performs their effects and flushes their output to the connections. Topics, producers and consumers
//! are addressed by a *key*: a number that is unique in the shard. A *tick* is a topic's periodic maintenance, normally
//! once a second.
//!
//! # Invariants
//!
//! - A send receipt is sent only after the entry is durable. A producer gets its receipts in the order of its sends.
//! - A message whose acknowledgement receipt was sent is never delivered again on that subscription.
//! - A request for an acknowledgement receipt is always answered, even if the consumer or the topic is gone.
//! - A transaction commit on a subscription is confirmed when its record, the subscription's cursor and the cursor of
//!   the pending-ack log are durable, in this order.
//! - On a Key_Shared subscription, messages of one key are never unacknowledged at two consumers, and none is sent
//!   before an earlier message of its key, unless the consumers allow out-of-order delivery.
//! - The compaction cursor references a compacted ledger from before the ledger is created until after it is deleted.
//!   The topic is trimmed only up to the end of a durably referenced compacted ledger, unless it is truncated.
//! - No offset is given to two messages. A batch of an idempotent producer is stored once while the topic remembers it.
//! - No two topics share a lock on the hot path.
//!
//! # Where to start
//!
//! | To change | Start in |
//! |---|---|
//! | which shard serves a topic | `placement` |
//! | what a shard needs from its thread | [`ShardRuntime`] |
//! | what a command does; how a topic is opened | `shard::commands`; `shard::opening` |
//! | how often topics are ticked | `shard::rounds` |
//! | what clients are told when a broker stops or a topic moves | `shard::ServiceState`, `moves` |
//! | the order of an answer and a close; how a publish waits for a rate limit | `endpoint`; `endpoint::debt` |
//! | how much memory slow consumers may hold | `outbound` |
//! | an option that Pulsar does not have; its wire or stored form | [`options`]; [`formats`] |
//! | who may join the subscription of a session or of the broker | [`claims`] |
//! | which consumer gets which message | `subscription::consumers`, `topic::dispatch` |
//! | the active consumer of a Failover subscription | `subscription::failover` |
//! | Key_Shared assignment and ordering | `subscription::{selector, key_shared_dispatch, key_shared_state, replay}` |
//! | work queues: priorities, turns, purges, moves | [`work_queue`], `subscription::queueing`, `topic::work_queues` |
//! | how often an entry has failed, and when it is due again | `subscription::attempts`, `formats::attempts` |
//! | what is kept for readers without a durable subscription | `topic::resuming_readers`, `traffic` |
//! | delayed delivery | `subscription::delayed`, `topic::delayed`, `background_tasks::delayed` |
//! | reading by offset, long polls, the log start | `fetching`, `topic::fetching` |
//! | the index of times | `time_index` |
//! | idempotent producers | `idempotence`, `topic::followers::idempotence` |
//! | exclusive producers | `topic::publishing::access` |
//! | deduplication, compaction, visibility of transactional messages | `topic::followers` |
//! | a new feature that reads along a topic's log | the `Follower` trait in `topic::followers` |
//! | replicators, replicated subscriptions | `topic::followers::replication`, `links` |
//! | transactional acknowledgements | `topic::pending_acks`, `ack_log` |
//! | acknowledge, seek, skip; peek | `topic::positions`; `topic::peeks` |
//! | retention and compaction by Kafka's rules | `cleaning`, `topic::followers::compaction::cleaned` |
//! | message expiry, topic termination | `topic::expiry`, `topic::termination` |
//! | the segments of scalable topics | `topic::sealing` |
//! | migration to another cluster | `topic::migration` |
//! | rate limits | `topic::throttling` |
//! | backlog quotas | `topic::backlog_quota`, `topic::quota_checks` |
//! | deletion of inactive topics and subscriptions | `topic::idleness`, `topic::unused_subscriptions` |
//! | which topics are closed to free memory, and when they are opened again | `memory`, `shard::evicting`, `topic::eviction` |
//! | what a closed topic answers: its offsets and backlogs | [`closed`], [`evicted`] |
//! | persistent versus non-persistent storage | `topic::log` |
//! | what the trace of a message records | `topic::traced` |
//! | when clients count as failing or waiting | [`symptoms`], `topic::waiting` |
//! | retry delays | `backoff` |
//!
//! `cargo xtask differential pulsar` compares dispatch with Pulsar's, and `cargo xtask differential kafka` the rules of
//! retention and compaction with Kafka's. Work queues are tested in `tests/e2e/protocols/test_amqp_queues.py`, and the
//! indexes of times and of aborted transactions in `crates/hulse/src/simulation/scripted/old_data/indexes.rs` and
//! `crates/hulse/src/simulation/scripted/kafka/old_records.rs`.

pub mod claims;
pub mod closed;
pub mod evicted;
pub mod formats;
#[doc(hidden)]
pub mod fuzz;
pub mod mailbox;
pub mod options;
mod ownership;
pub mod stats;
pub mod symptoms;
pub mod time_index;
pub mod work_queue;

mod ack_log;
mod background_tasks;
mod backoff;
mod cleaning;
mod consuming;
mod deleting;
mod endpoint;
mod fetching;
mod idempotence;
mod links;
mod memory;
mod moves;
mod outbound;
mod placement;
mod producing;
mod shard;
mod signal;
mod subscription;
mod topic;
mod traffic;

pub use self::background_tasks::compacted::TrimmedEntries;
pub use self::background_tasks::pool::CompactionPool;
pub use self::consuming::{
    Ack, AckId, AckIds, AckRequest, ConsumerHandle, ConsumerSnapshot, Expiry, HashRange, InitialPosition,
    KeySharedMode, KeySharedPolicy, LastMessageId, NewConsumer, Redeliver, SeekTo, SubscriptionStart, SubscriptionType,
    TransactionalAck,
};
pub use self::deleting::ClosedTopic;
pub use self::endpoint::{Closer, Debt, Endpoint, LONG_WAIT, PUBLISH_OVERHEAD_BYTES, PublishMemory, give_way};
pub use self::fetching::{
    Fetch, FetchError, Fetched, FetchedEntry, IsolationLevel, LogCommand, LogHandle, LogOffsets, LogReplication,
    OpenedLog, Published, read_for_index,
};
pub use self::formats::properties::RESERVED_PROPERTY_PREFIX;
pub use self::idempotence::{ProducerSequence, ProducerState, Sequencing};
pub use self::links::{LinkCommand, LinkEvents, LinkRequest, RemoteTask, Remotes};
pub use self::mailbox::{
    Command, CompactionStatus, EntryChoice, Mailbox, OwnershipGrant, PropertyChanges, Reply, SubscriptionRequest,
    TopicRequest, Unacked,
};
pub use self::memory::TopicMemory;
pub use self::moves::{Move, MoveEnd, Moved, MovingTopics};
pub use self::outbound::{AckReceipt, ClientId, OutboundBudget, Outbox, Outgoing, OutgoingMessage, unpinned};
pub use self::ownership::GrantIssuer;
pub use self::placement::{ShardPin, ShardPlacement};
pub use self::producing::{
    AccessMode, DroppedPublish, MAX_BATCH_MESSAGES, NewProducer, Peer, ProducerCreated, ProducerHandle,
    ProducerOutcome, Publish, SHADOW_SOURCE,
};
pub use self::shard::{ShardRuntime, run_shard, start_shard};
pub use self::topic::is_reserved as is_reserved_cursor;
pub use self::topic::{
    AskedDecision, BrokerUnacked, Env, InactiveTopicDeletion, PolicyQuestion, ProducerNames, PublishLatencies,
    from_txn_position, has_dead_letter_name, is_reserved, to_txn_position,
};
pub use self::topic::{StoredIds, stored_sequence_ids};
pub use self::traffic::{Traffic, TrafficWatch};
