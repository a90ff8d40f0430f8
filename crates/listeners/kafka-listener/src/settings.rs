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
