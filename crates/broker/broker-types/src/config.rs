//! The settings this room needs, typed. The names of the published keys are in each field's documentation.

use std::collections::BTreeMap;
use std::time::Duration;

use authorization::Authorization;
use policies::effective::DelayedDelivery;
use policies::{BacklogQuota, Defaults, Effective, InactiveTopicDeleteMode, InactiveTopicPolicies};
use serde::{Deserialize, Serialize};

use crate::limits::RatesConfig;
use crate::schema::SchemaCompatibility;

/// Which kind of topic comes into being on first use (`allowAutoTopicCreationType`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicType {
    NonPartitioned,
    Partitioned,
}

/// Which topics are inactive (`brokerDeleteInactiveTopicsMode`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InactiveMode {
    /// `delete_when_no_subscriptions`
    WithoutSubscriptions,
    /// `delete_when_subscriptions_caught_up`
    CaughtUp,
}

/// When topics that nobody uses are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InactiveTopics {
    pub mode: InactiveMode,
    /// `brokerDeleteInactiveTopicsFrequencySeconds`
    pub check_interval: Duration,
    /// `brokerDeleteInactiveTopicsMaxInactiveDurationSeconds`
    pub after: Duration,
}

impl Default for InactiveTopics {
    fn default() -> Self {
        let minute = Duration::from_secs(60);
        Self { mode: InactiveMode::WithoutSubscriptions, check_interval: minute, after: minute }
    }
}

/// What coordinators of transactions allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionsConfig {
    /// `maxActiveTransactionsPerCoordinator`; `None`: unlimited.
    pub max_active: Option<usize>,
}

/// How messages that are stored already are told from new ones.
#[derive(Clone, Debug)]
pub struct DeduplicationConfig {
    /// `brokerDeduplicationEnabled`: for namespaces that do not say.
    pub is_on: bool,
    /// `brokerDeduplicationEntriesInterval`: what is known is written down after so many entries.
    pub snapshot_entries: u64,
    /// `brokerDeduplicationSnapshotIntervalSeconds`: and after that time, for namespaces that do not say; `None`: only so.
    pub snapshot_interval: Option<Duration>,
    /// `brokerDeduplicationSnapshotFrequencyInSeconds`: how often the time is looked at; `None`: not at all.
    pub snapshot_check_interval: Option<Duration>,
    /// `brokerDeduplicationMaxNumberOfProducers`: of a topic; those unused for longest are forgotten.
    pub max_producers: usize,
    /// `brokerDeduplicationProducerInactivityTimeoutMinutes`: how long a producer that has left is remembered.
    pub forget_producers_after: Duration,
}

impl Default for DeduplicationConfig {
    fn default() -> Self {
        Self {
            is_on: false,
            snapshot_entries: 1000,
            snapshot_interval: Some(Duration::from_secs(120)),
            snapshot_check_interval: Some(Duration::from_secs(120)),
            max_producers: 10_000,
            forget_producers_after: Duration::from_secs(360 * 60),
        }
    }
}

/// Of every key only the newest message is kept beside a topic.
#[derive(Clone, Debug)]
pub struct TopicCompaction {
    /// `brokerServiceCompactionThresholdInBytes`: what has come since the last time, for namespaces that do not say; 0: only when
    /// somebody asks for it.
    pub threshold_bytes: u64,
    /// `brokerServiceCompactionMonitorIntervalInSeconds`
    pub check_interval: Duration,
    /// `topicCompactionRetainNullKey`: messages without a key are kept.
    pub retain_keyless: bool,
    /// Ours: what the keys may take meanwhile, over all shards. With less, topics of many keys are read more often.
    pub memory_bytes: usize,
}

impl Default for TopicCompaction {
    fn default() -> Self {
        Self {
            threshold_bytes: 0,
            check_interval: Duration::from_secs(60),
            retain_keyless: false,
            memory_bytes: 64 << 20,
        }
    }
}

/// When a message counts as due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayLimits {
    /// What is due within that time is not worth waiting for, and goes together with what is due now.
    pub early_ms: u64,
    /// Once woken, a subscription is not woken again before.
    pub tick_ms: u64,
}

/// An address of a broker for clients that ask for it by its name, as it lies in the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Listener {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url_tls: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_http_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_https_url: Option<String>,
}

/// Defaults are the original's, except where said.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// `clusterName`
    pub cluster: String,
    /// What a new cluster needs is created at the start: for a node that is a cluster by itself.
    pub founds_cluster: bool,
    /// `<advertised host>:<web port>`: the name in the load balancer's paths and in statistics.
    pub broker_id: String,
    /// `pulsar://host:port` as clients reach it.
    pub service_url: String,
    pub service_url_tls: Option<String>,
    /// `http://host:port` as clients reach it.
    pub web_service_url: String,
    pub web_service_url_tls: Option<String>,
    /// `advertisedListeners`: further addresses, by the names that clients ask for.
    pub listeners: BTreeMap<String, Listener>,
    /// Threads that own topics and connections; `None`: one per core.
    pub shards: Option<usize>,
    /// `allowAutoTopicCreation`
    pub allow_auto_topic_creation: bool,
    /// `allowAutoTopicCreationType`
    pub auto_topic_creation_type: TopicType,
    /// `defaultNumPartitions`
    pub default_num_partitions: u32,
    /// `allowAutoSubscriptionCreation`
    pub allow_auto_subscription_creation: bool,
    /// `defaultNumberOfNamespaceBundles`
    pub default_number_of_namespace_bundles: u32,
    /// `maxProducersPerTopic`; `None`: unlimited.
    pub max_producers_per_topic: Option<u32>,
    /// `maxConsumersPerTopic`; `None`: unlimited.
    pub max_consumers_per_topic: Option<u32>,
    /// `maxConsumersPerSubscription`; `None`: unlimited.
    pub max_consumers_per_subscription: Option<u32>,
    /// `maxUnackedMessagesPerConsumer`; `None`: unlimited.
    pub max_unacked_messages_per_consumer: Option<u32>,
    /// `maxUnackedMessagesPerSubscription`; `None`: unlimited.
    pub max_unacked_messages_per_subscription: Option<u32>,
    /// `transactionCoordinatorEnabled`; `None`: clients find no coordinators.
    pub transactions: Option<TransactionsConfig>,
    /// `acknowledgmentAtBatchIndexLevelEnabled`
    pub ack_at_batch_index_level: bool,
    /// `dispatcherMaxReadBatchSize`, entries.
    pub dispatcher_max_read_entries: usize,
    /// `dispatcherMaxReadSizeBytes`
    pub dispatcher_max_read_bytes: usize,
    /// `dispatcherMaxRoundRobinBatchSize`, entries.
    pub dispatcher_max_round_robin_entries: usize,
    /// `delayedDeliveryEnabled`, with `delayedDeliveryTickTimeMillis` and `isDelayedDeliveryDeliverAtTimeStrict`; `None`:
    /// messages are delivered whatever their time.
    pub delayed_delivery: Option<DelayLimits>,
    /// `delayedDeliveryMinIndexCountPerBucket`
    pub delay_bucket_entries: usize,
    /// `delayedDeliveryMaxDelayInMillis`
    pub max_delivery_delay: Option<Duration>,
    /// `activeConsumerFailoverDelayTimeMillis`
    pub active_consumer_failover_delay: Duration,
    /// `activeConsumerFailoverConsistentHashing`: partitions choose by hash, too.
    pub active_consumer_failover_by_hash: bool,
    /// `subscriptionKeySharedConsistentHashingReplicaPoints` with `subscriptionKeySharedUseConsistentHashing`; `None`
    /// without: ranges are halved.
    pub key_shared_ring_points: Option<u32>,
    /// `keySharedLookAheadMsgInReplayThresholdPerConsumer`, entries; 0: see the next.
    pub key_shared_look_ahead_per_consumer: usize,
    /// `keySharedLookAheadMsgInReplayThresholdPerSubscription`, entries; both 0: as many as may be unacknowledged.
    pub key_shared_look_ahead_per_subscription: usize,
    pub compaction: TopicCompaction,
    /// `topicLevelPoliciesEnabled`: topics may have policies of their own.
    pub topic_policies: bool,
    /// `schemaCompatibilityStrategy` of namespaces without one.
    pub schema_compatibility: SchemaCompatibility,
    /// `isAllowAutoUpdateSchemaEnabled`: producers may bring new versions, unless the namespace says otherwise.
    pub allow_auto_update_schema: bool,
    /// `isSchemaValidationEnforced`: a topic with a schema takes no producers without one.
    pub schema_validation_enforced: bool,
    /// `encryptionRequireOnProducer`: topics take encrypted messages only, except those of the system.
    pub encryption_required: bool,
    /// `maxMessageSize`, bytes.
    pub max_message_bytes: usize,
    /// `maxConcurrentTopicLoadRequest`
    pub max_concurrent_topic_loads: usize,
    /// `maxConcurrentLookupRequest`
    pub max_concurrent_lookups: usize,
    /// `maxNumPartitionsPerPartitionedTopic`; `None`: unlimited.
    pub max_partitions_per_topic: Option<u32>,
    /// `brokerDeleteInactiveTopicsEnabled`; `None`: topics stay until they are deleted by somebody.
    pub inactive_topics: Option<InactiveTopics>,
    /// Ours: so many topics that nobody uses stay open, over all shards; of more, those unused for longest are closed.
    pub max_unused_topics: usize,
    /// `subscriptionPatternMaxLength`, characters; `None`: patterns of topics are not looked at
    /// (`enableBrokerSideSubscriptionPatternEvaluation`).
    pub max_topics_pattern_chars: Option<usize>,
    /// `maxTopicsPerNamespace`; `None`: unlimited.
    pub max_topics_per_namespace: Option<u32>,
    /// `maxTenants`; `None`: unlimited.
    pub max_tenants: Option<u32>,
    /// `maxNamespacesPerTenant`; `None`: unlimited.
    pub max_namespaces_per_tenant: Option<u32>,
    /// `failureDomainsEnabled`
    pub failure_domains: bool,
    /// `enablePackagesManagement`
    pub packages: bool,
    /// `forceDeleteTenantAllowed`
    pub force_delete_tenant_allowed: bool,
    /// `forceDeleteNamespaceAllowed`
    pub force_delete_namespace_allowed: bool,
    /// `maxSubscriptionsPerTopic`; `None`: unlimited.
    pub max_subscriptions_per_topic: Option<u32>,
    /// `subscriptionTypesEnabled`: `Exclusive`, `Shared`, `Failover`, `Key_Shared`.
    pub subscription_types_enabled: Vec<String>,
    /// `brokerShutdownTimeoutMs`
    pub shutdown_timeout: Duration,
    /// `keepAliveIntervalSeconds`
    pub keep_alive_interval: Duration,
    /// `connectionLivenessCheckTimeoutMillis`; zero: nobody is asked whether it is there.
    pub connection_liveness_check_timeout: Duration,
    /// `maxPendingPublishRequestsPerConnection`
    pub max_pending_publishes_per_connection: usize,
    /// `maxConcurrentNonPersistentMessagePerConnection`: further messages to non-persistent topics are dropped.
    pub max_non_persistent_pending_per_connection: usize,
    /// `maxMessagePublishBufferSizeInMB` in bytes, over all connections.
    pub max_publish_buffer_bytes: usize,
    /// Messages given to connections and not yet taken by their sockets, over all connections, in bytes.
    pub max_outbound_bytes: usize,
    /// `backlogQuotaDefaultLimitBytes`, `backlogQuotaDefaultLimitSecond` and `backlogQuotaDefaultRetentionPolicy`: for types of
    /// quotas that a namespace has none of.
    pub default_backlog_quota: BacklogQuota,
    /// `backlogQuotaCheckIntervalInSeconds`; `None` without `backlogQuotaCheckEnabled`: only new producers are kept out.
    pub backlog_quota_check_interval: Option<Duration>,
    /// `preciseTimeBasedBacklogQuotaCheck`: the first message of a backlog is read for its age whenever a producer comes; else only
    /// by the checks, and between them, when it is another, its ledger's age counts.
    pub precise_backlog_age: bool,
    /// `ttlDurationDefaultInSeconds`; `None`: messages do not expire.
    pub default_message_ttl_seconds: Option<u32>,
    /// `messageExpiryCheckIntervalInMinutes`
    pub message_expiry_check_interval: Duration,
    /// `subscriptionExpirationTimeMinutes`; `None`: subscriptions stay.
    pub subscription_expiration: Option<Duration>,
    /// `subscriptionExpiryCheckIntervalInMinutes`
    pub subscription_expiry_check_interval: Duration,
    pub deduplication: DeduplicationConfig,
    pub rates: RatesConfig,
    /// `statsUpdateFrequencyInSecs`: how long rates are measured over.
    pub stats_window: Duration,
    /// `exposePublisherStats`
    pub expose_publisher_stats: bool,
    /// `authorizationEnabled` with its details; `None`: everybody may do everything.
    pub authorization: Option<Authorization>,
}

impl BrokerConfig {
    /// What counts for topics as long as nobody has decided otherwise.
    pub fn policies(&self) -> Defaults {
        let limit = |limit: Option<u32>| limit.filter(|limit| *limit > 0);
        let inactive = self.inactive_topics.unwrap_or_default();
        let in_force = Effective {
            max_producers: limit(self.max_producers_per_topic),
            max_consumers: limit(self.max_consumers_per_topic),
            max_consumers_per_subscription: limit(self.max_consumers_per_subscription),
            max_subscriptions: limit(self.max_subscriptions_per_topic),
            max_unacked_per_consumer: limit(self.max_unacked_messages_per_consumer),
            max_unacked_per_subscription: limit(self.max_unacked_messages_per_subscription),
            message_ttl: limit(self.default_message_ttl_seconds).map(|seconds| Duration::from_secs(seconds.into())),
            subscription_expiration: self.subscription_expiration,
            backlog_size: self.default_backlog_quota,
            backlog_age: self.default_backlog_quota,
            inactive_topics: InactiveTopicPolicies {
                inactive_topic_delete_mode: match inactive.mode {
                    InactiveMode::WithoutSubscriptions => InactiveTopicDeleteMode::DeleteWhenNoSubscriptions,
                    InactiveMode::CaughtUp => InactiveTopicDeleteMode::DeleteWhenSubscriptionsCaughtUp,
                },
                max_inactive_duration_seconds: u32::try_from(inactive.after.as_secs()).unwrap_or(u32::MAX),
                delete_while_inactive: self.inactive_topics.is_some(),
            },
            deduplication: self.deduplication.is_on,
            deduplication_snapshot_interval: self.deduplication.snapshot_interval,
            delayed_delivery: DelayedDelivery {
                is_on: self.delayed_delivery.is_some(),
                tick: Duration::from_millis(self.delayed_delivery.map_or(1000, |limits| limits.tick_ms)),
                max_delay: self.max_delivery_delay,
            },
            compaction_threshold_bytes: Some(self.compaction.threshold_bytes).filter(|bytes| *bytes > 0),
            subscription_types: self.subscription_types_enabled.clone(),
            schema_compatibility: self.schema_compatibility.name().to_owned(),
            schema_validation_enforced: self.schema_validation_enforced,
            encryption_required: self.encryption_required,
            schema_auto_update: self.allow_auto_update_schema,
            auto_subscription_creation: self.allow_auto_subscription_creation,
            ..Effective::default()
        };
        Defaults { cluster: self.cluster.clone(), in_force }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            cluster: "standalone".into(),
            founds_cluster: true,
            broker_id: "localhost:8080".into(),
            service_url: "pulsar://localhost:6650".into(),
            service_url_tls: None,
            web_service_url: "http://localhost:8080".into(),
            web_service_url_tls: None,
            listeners: BTreeMap::new(),
            shards: None,
            allow_auto_topic_creation: true,
            auto_topic_creation_type: TopicType::NonPartitioned,
            default_num_partitions: 1,
            allow_auto_subscription_creation: true,
            default_number_of_namespace_bundles: 4,
            max_producers_per_topic: None,
            max_consumers_per_topic: None,
            max_consumers_per_subscription: None,
            max_unacked_messages_per_consumer: Some(50_000),
            max_unacked_messages_per_subscription: Some(200_000),
            transactions: None,
            ack_at_batch_index_level: false,
            dispatcher_max_read_entries: 100,
            dispatcher_max_read_bytes: 5 << 20,
            dispatcher_max_round_robin_entries: 20,
            delayed_delivery: Some(DelayLimits { early_ms: 1000, tick_ms: 1000 }),
            delay_bucket_entries: 50_000,
            max_delivery_delay: None,
            active_consumer_failover_delay: Duration::from_secs(1),
            active_consumer_failover_by_hash: false,
            key_shared_ring_points: Some(100),
            key_shared_look_ahead_per_consumer: 2000,
            key_shared_look_ahead_per_subscription: 20_000,
            topic_policies: true,
            schema_compatibility: SchemaCompatibility::Full,
            allow_auto_update_schema: true,
            schema_validation_enforced: false,
            encryption_required: false,
            max_message_bytes: 5 << 20,
            max_concurrent_topic_loads: 5000,
            max_concurrent_lookups: 50_000,
            max_partitions_per_topic: None,
            inactive_topics: Some(InactiveTopics::default()),
            max_unused_topics: 4096,
            max_topics_pattern_chars: Some(50),
            max_topics_per_namespace: None,
            max_tenants: None,
            max_namespaces_per_tenant: None,
            failure_domains: false,
            packages: false,
            force_delete_tenant_allowed: false,
            force_delete_namespace_allowed: false,
            max_subscriptions_per_topic: None,
            subscription_types_enabled: ["Exclusive", "Shared", "Failover", "Key_Shared"].map(str::to_owned).to_vec(),
            shutdown_timeout: Duration::from_secs(60),
            keep_alive_interval: Duration::from_secs(30),
            connection_liveness_check_timeout: Duration::from_secs(5),
            max_pending_publishes_per_connection: 1000,
            max_non_persistent_pending_per_connection: 1000,
            max_publish_buffer_bytes: 128 << 20,
            max_outbound_bytes: 128 << 20,
            default_backlog_quota: BacklogQuota::default(),
            backlog_quota_check_interval: Some(Duration::from_secs(60)),
            precise_backlog_age: false,
            default_message_ttl_seconds: None,
            message_expiry_check_interval: Duration::from_secs(300),
            subscription_expiration: None,
            subscription_expiry_check_interval: Duration::from_secs(300),
            deduplication: DeduplicationConfig::default(),
            compaction: TopicCompaction::default(),
            rates: RatesConfig::default(),
            stats_window: Duration::from_secs(60),
            expose_publisher_stats: true,
            authorization: None,
        }
    }
}
