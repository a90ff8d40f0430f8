//! The broker's typed API: everything that listeners (Pulsar's binary protocol, admin REST, …) may call, and the types
//! of the results. It contains no command frames and no HTTP.
//!
//! A protocol is known only to its listener, with these exceptions:
//!
//! - Pulsar's entry is the stored form of all messages, and brokers speak Pulsar's protocol to each other.
//! - A compressed Kafka batch is stored as it was produced; see `docs/internals/kafka.md`. Code that reads the messages
//!   of an entry uses `kafka_records::PlainEntry` or `gateway`. `pulsar-listener` and replicators send it through
//!   `to_pulsar`.
//! - Retention and the translation of schemas read stored Kafka records.
//! - The broker stores Kafka's topic ids, configs and ACLs. It carries the offsets of groups between clusters without
//!   interpreting them.
//! - A session can count the ACLs of an AMQP exchange for the queues that it produces to. The permissions of RabbitMQ's
//!   management API are stored with the ACLs.
//! - The topic of AMQP's delayed messages has its own rule for who may publish, and is not replicated.
//! - `topics::formats` recognises the subscriptions of MQTT sessions that an older release has created, because they
//!   have no flag.

pub use crate::admin::TopicsMode;
pub use crate::attaching::new_consumer;
pub use crate::backlog_quotas::BacklogQuotaChecker;
pub use crate::bookie_cluster::BookieCluster;
pub use crate::closed_topics::ClosedTopics;
pub use crate::copies::status_error;
pub use crate::delayed_messages::DelayedPage;
pub use crate::deletion::{
    DELETED_TENANTS, DeleteNodes, Deleted, DeletedTenant, DeletedUser, DeletingNodes, Deletion, Deletions, DeletionsOf,
    DisposableSweep,
};
pub use crate::fetching::{read_chunks, search_from};
pub use crate::finding::{Finder, Found, FoundSubscription, Partitioned, Scalable, Tenant};
pub use crate::input_limits::{MAX_BATCH_MESSAGES, check_topic_properties};
pub use crate::load_manager::{DecisionCount, HostSample, LoadExplanation, LoadManager, LoadManagerStats, Rebalancer};
pub use crate::migration::{MigratingTopic, Migration};
pub use crate::moves::{BundleMoves, SplitPoint};
pub use crate::orphans::{LedgerOwner, OrphanLedger, OrphanRemoval};
pub use crate::own_outbox::{OwnOutbox, Receipt};
pub use crate::owners::{BundleOwners, Owners};
pub use crate::peer_brokers::{ForwardedRequest, LeaderAnswer, PeerBrokers, peer_url};
pub use crate::peer_client::ScopedClient;
pub use crate::permission_checks::{AuthorizationError, Resource};
pub use crate::placement::{Isolation, Placement};
pub use crate::publishing::{Producer, PublishHeader, PublishRefusal, ValidPublish, shared_producer};
pub use crate::replication::{Replication, SendOffsetsError, parse_shadow_source};
pub use crate::roles::{APPLICATION_OPERATIONS, CallerRights, Roles};
pub use crate::schema_checks::TopicSchemas;
pub use crate::serving::{Broker, Lookup};
pub use crate::session::{Access, Consumer, Grant, InternalSession, Session};
pub use crate::stats_collection::{StatsCollector, TopicBatch, TopicFigures, TopicGroup};
pub use crate::stored_message::StoredMessage;
pub use crate::subscriptions::ResetTo;
pub use crate::system_log::{LogRecord, SystemLog};
pub use crate::tiered_storage::{Orphans, RemovedOrphans, TieredStorage};
pub use crate::topic_list::{PatternError, TopicListChange, TopicPattern, TopicWatcher, WatcherEnd};
pub use crate::topic_policies::TopicPolicyStore;
pub use crate::transactions::{
    ActiveTransaction, CoordinatorError, CoordinatorStats, ExternalCoordinator, Transactions, coordinators_topic,
};
pub use crate::upgrades::Upgrades;
pub use crate::usage::{ResourceUsage, TenantUsage, UsageSharing, UsageTransport};
pub use broker_types::{
    AMQP_DELAYED, BrokerError, BrokerErrorKind, Bundle, FIRST_STORED_PROPERTY, HOLDING_CURSOR, HOLDING_PROPERTY,
    InvalidAutoScalePolicy, LimitedResource, REST_PRODUCER, RESTORED_PROPERTY, Schema, SchemaCompatibility,
    SchemaLocation, SchemaType, SchemaVersion, TenantLimits, WebAddress, holds_broker_state, is_coordinator, is_system,
    is_system_log, iso as iso_time,
};
pub use client::{ClientOptions, Credentials};
pub use cluster_version::{ClusterVersion, Feature, FinalizeError, NotInForce};
pub use copy_status::CopyStatus;
pub use ledger::ErrorChain;
pub use ledger::OnDamage;
pub use managed_ledger::audit::{LedgerCheck, ScannedObject};
pub use managed_ledger::{OffloadStatus, Position, Scanned, leader_epoch, node_created_ms, node_property};
pub use metadata::{Guard, Incarnation};
pub use packages::{PACKAGE_KINDS, PackageMetadata, PackageName, Packages};
pub use policies::acls;
pub use policies::avro::AvroJson;
pub use policies::log as log_configs;
pub use policies::offload::{self, Offload};
pub use policies::write_cache;
pub use policies::{
    AUTH_POLICIES, AutoSubscriptionCreationOverride, AutoTopicCreationOverride, BacklogPolicy, BacklogQuota,
    BacklogQuotas, BookieAffinity, BundlesData, CARRY_REMAINDERS, ClusterData, ClusterPolicies, ClusterUrl,
    DispatchRate, Effective, Grants, InactiveTopicDeleteMode, InactiveTopicPolicies, IsolationPolicies, LeaderBroker,
    PartitionedTopicMetadata, PersistencePolicies, Policies, PublishRate, ResourceGroup, ResourceQuota,
    RetentionPolicies, Scope, SubscribeRate, TenantInfo, TopicPolicies,
};
pub use pulsar_proto::{Domain, NamespaceName, TopicName};
pub use replication::{COPY_OVERHEAD_BYTES, Header as ReplicationHeader, source_property};
pub use schemas::{Translator, subjects};
pub use tenancy::{BookieInfo, BookieRacks, HomeGiver, move_to_rack};
pub use tenant_budget::{Account, Charge, CoarseCharge, NO_TENANT, Pool, Purpose, Share, ShareExceeded, TenantBudget};
pub use tenant_budget::{Grant as PoolGrant, Request as PoolRequest};
pub use topics::closed::{LogEnds, policies_keep_offsets};
pub use topics::formats::wire;
pub use topics::mailbox::{Command, ConsumerCommand, Mailbox};
pub use topics::options::{Passive, PublishOptions, SubscribeOptions, SubscriptionFlag};
pub use topics::{
    AccessMode, Ack, AckId, AckIds, AckRequest, ClientId, CompactionStatus, ConsumerHandle, ConsumerSnapshot,
    DroppedPublish, Expiry, HashRange, InitialPosition, KeySharedMode, KeySharedPolicy, LastMessageId, Moved,
    NewConsumer, NewProducer, OutboundBudget, Outbox, Outgoing, OutgoingMessage, Peer, ProducerCreated, ProducerHandle,
    PropertyChanges, Publish, Redeliver, SHADOW_SOURCE, SeekTo, SubscriptionStart, SubscriptionType, TransactionalAck,
    unpinned,
};
pub use topics::{AckReceipt, Traffic, TrafficWatch, claims, time_index, work_queue};
pub use topics::{Closer, Debt, LONG_WAIT, PUBLISH_OVERHEAD_BYTES, PublishMemory, give_way};
pub use topics::{
    Fetch, FetchError, Fetched, FetchedEntry, IsolationLevel, LogHandle, LogOffsets, ProducerSequence, ProducerState,
    Published, Sequencing, read_for_index,
};
pub use transactions::coordinator::{
    Caller as TransactionOwner, CoordinatorRefusal, DURATIONS_MS as TRANSACTION_DURATIONS_MS, Participant,
    Request as CoordinatorRequest,
};
pub use transactions::pending_acks::{Acks, EntryPart};
pub use transactions::{Outcome, Position as AckedEntry, TxnId};

/// Why something is discarded, and the counts of that. Only a topic has a gate and makes permits.
pub mod discarding {
    pub use managed_ledger::discarding::{DiscardCounts, Reason, ReasonKind, Unit};
}
