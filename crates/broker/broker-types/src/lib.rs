//! Errors, settings and value types that all broker crates share.
//!
//! The crate contains [`BrokerError`], the settings ([`BrokerConfig`]), rate limits shared between topics, namespaces
//! with their bundles ([`Namespace`], [`Bundles`]), and schemas as values. It must not depend on the crates that store,
//! serve or request them. Tests are next to the code.

mod bundle_host;
mod bundles;
mod config;
mod effective_policies;
mod error;
mod limits;
mod load_balancing;
mod namespace;
mod replication;
mod scalable;
mod schema;
mod system_topics;
mod tenant_limits;

pub use iso_time::iso;

pub use self::bundle_host::{BackgroundFuture, BundleHost};
pub use self::bundles::{Bundle, Bundles, InvalidBundles};
pub use self::config::{
    BrokerConfig, DeduplicationConfig, DelayLimits, InactiveMode, InactiveTopics, Listener, TopicCompaction, TopicType,
    TransactionsConfig,
};
pub use self::effective_policies::{EffectivePolicies, KnownRecord};
pub use self::error::{BrokerError, BrokerErrorKind, WebAddress, topic_not_found};
pub use self::limits::{RatesConfig, SharedLimits};
pub use self::load_balancing::{
    BundlePlacement, BundleSplitting, LoadBalancing, LoadReporting, LoadShedding, PlacementStrategy, ResourceWeights,
    SheddingStrategy, SplitAlgorithm, UsageGap,
};
pub use self::namespace::Namespace;
pub use self::replication::ReplicationConfig;
pub use self::scalable::{
    AutoScalePolicy, InvalidAutoScalePolicy, LAYOUTS, NO_MIXED_TRANSACTIONS, ScalableConfig, layout_path,
};
pub use self::schema::{Schema, SchemaCompatibility, SchemaLocation, SchemaType, SchemaVersion};
pub use self::system_topics::{
    AMQP_DELAYED, holds_broker_state, holds_tenant_state, is_amqp_delayed, is_coordinator, is_coordinator_log,
    is_pending_ack_log, is_system, is_system_log,
};
pub use self::tenant_limits::{
    Fullness, LimitedResource, LiveSize, TenantLimiter, TenantLimiters, TenantLimits, counts_for_tenant,
};

/// The subscription with which a restore of the metadata keeps a topic's messages. The policies may be outdated, so
/// none of them removes anything until the operator accepts the restore by deleting this subscription.
pub const HOLDING_CURSOR: &str = "hulse-restored";

/// The property of a namespace whose restore is not accepted yet. It protects new topics, which lack [`HOLDING_CURSOR`].
pub const HOLDING_PROPERTY: &str = "hulse.held-1";

/// The cursors whose properties have state that is derived from the log. The last one is a Hulse extension.
pub const COMPACTION_CURSOR: &str = "__compaction";
pub const DEDUPLICATION_CURSOR: &str = "pulsar.dedup";
pub const IDEMPOTENCE_CURSOR: &str = "hulse.idempotence";

/// Pulsar's property of the compaction cursor that names the compacted ledger.
pub const COMPACTED_LEDGER: &str = "CompactedTopicLedger";

/// The property of a partitioned topic whose own properties a restore of the metadata could not recover. Any other
/// topic has it in its managed ledger.
pub const RESTORED_PROPERTY: &str = "hulse.restored-1";

/// The property of a managed ledger with the creation time that its node had in its first metadata store. Kafka's id of a
/// non-partitioned topic derives from that time, which no other store can be told to keep.
pub const FIRST_STORED_PROPERTY: &str = "hulse.first-stored-1";

/// The prefix of the producer name of messages published over REST. Deduplication ignores these messages: each request
/// is a producer of its own, and would evict the state of producers that reconnect or alter that of a producer with the
/// same name.
pub const REST_PRODUCER: &str = "__rest-";

/// Returns the path of a partitioned topic's node in the metadata store.
pub fn partitioned_path(topic: &pulsar_proto::TopicName) -> String {
    let domain = topic.domain().as_str();
    format!("/admin/partitioned-topics/{}/{domain}/{}", topic.namespace_str(), topic.encoded_local_name())
}

/// Like [`iso`], for an optional time.
pub fn iso_opt(unix_ms: Option<u64>) -> Option<String> {
    unix_ms.map(iso)
}
