//! The settings of the listener. The keys that they come from have the names of Kafka-on-Pulsar, or else Kafka's.

use std::time::Duration;

use authentication::Authenticator;
use broker::api::{NamespaceName, RetentionPolicies};
use network::AuditLog;

use crate::Mechanism;

/// The settings that all Kafka ports share.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The namespace of topic names without a slash, unless the SASL user name selects another one.
    pub namespace: NamespaceName,
    /// The namespace of `__consumer_offsets` and `__transaction_state`.
    pub metadata_namespace: NamespaceName,
    /// Whether those topics and their namespace are created when they are first needed.
    pub creates_internal_topics: bool,
    /// Whether a client that names a tenant in its SASL user name uses the metadata namespace of that tenant.
    pub has_metadata_per_tenant: bool,
    /// The namespaces whose topics are listed in addition to the client's own: names, `tenant/*` or `*`.
    pub listed_namespaces: Vec<String>,
    /// `None` disables authentication.
    pub authenticator: Option<Authenticator>,
    pub audit: AuditLog,
    pub mechanisms: Vec<Mechanism>,
    /// The time for which the answer to a failed authentication is held back.
    pub failed_authentication_delay: Duration,
    /// The time after which a connection without requests is closed. `None` means never.
    pub max_idle: Option<Duration>,
    /// The most unanswered requests of one connection.
    pub max_queued_requests: usize,
    pub request_timeout: Duration,
    /// The retention of topics without a policy.
    pub default_retention: RetentionPolicies,
    pub records: RecordSettings,
    pub groups: GroupSettings,
    pub share_groups: ShareSettings,
    pub transactions: TransactionSettings,
}

/// The settings of Produce and Fetch.
#[derive(Clone, Debug)]
pub struct RecordSettings {
    /// `auto`, `pulsar`, `kafka` or `mixed_kafka`.
    pub entry_format: String,
    /// `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    pub compression: String,
    pub skips_messages_without_index: bool,
    /// The pause between two searches for partitions that are not loaded.
    pub retention_check_interval: Duration,
}

/// The settings of consumer groups and their offsets.
#[derive(Clone, Debug)]
pub struct GroupSettings {
    pub min_session_timeout: Duration,
    pub max_session_timeout: Duration,
    /// The session timeout of KIP-848 members, unless their group has its own.
    pub consumer_session_timeout_ms: u32,
    /// The time between the heartbeats of KIP-848 members, unless their group has its own.
    pub consumer_heartbeat_interval_ms: u32,
    pub initial_rebalance_delay: Duration,
    pub offsets_retention: Duration,
    pub offsets_retention_check_interval: Duration,
    pub commit_timeout: Duration,
    /// The number of partitions with which `__consumer_offsets` is created.
    pub offsets_partitions: u32,
    /// The largest metadata of a committed offset.
    pub max_metadata_bytes: usize,
    /// Whether the rules for subscription names apply to group ids.
    pub checks_group_id: bool,
}

/// The settings of share groups. A group may replace all but `max_members` with its own configs.
#[derive(Clone, Debug)]
pub struct ShareSettings {
    pub max_members: usize,
    /// How often a record is delivered at most. It is within [`Self::DELIVERIES`].
    pub max_deliveries: u32,
    /// The most locked records of one partition. It is within [`Self::LOCKS`].
    pub max_locks: u32,
    pub lock_duration: Duration,
    pub session_timeout: Duration,
    pub heartbeat_interval: Duration,
}

/// The settings of transactions.
#[derive(Clone, Debug)]
pub struct TransactionSettings {
    pub is_enabled: bool,
    /// The number of partitions with which `__transaction_state` is created.
    pub log_partitions: u32,
    /// The longest timeout that a producer may ask for.
    pub max_timeout_ms: u32,
    /// The time after which an unused transactional id is forgotten. `None` means never.
    pub id_expiration: Option<Duration>,
}

impl ShareSettings {
    /// The lowest and the highest delivery limit that Kafka can be configured with.
    pub const DELIVERIES: [u32; 2] = [2, 25];

    /// The lowest and the highest limit on locks that Kafka can be configured with.
    pub const LOCKS: [u32; 2] = [100, 10_000];
}
