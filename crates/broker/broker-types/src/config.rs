//! The broker's typed settings. Each field's documentation names its configuration key.

use std::collections::BTreeMap;
use std::time::Duration;

use authorization::Authorization;
use policies::effective::DelayedDelivery;
use policies::{BacklogQuota, Defaults, Effective, InactiveTopicDeleteMode, InactiveTopicPolicies, Offload};
use serde::{Deserialize, Serialize};

use crate::limits::RatesConfig;
use crate::load_balancing::LoadBalancing;
use crate::replication::ReplicationConfig;
use crate::schema::SchemaCompatibility;
use crate::system_topics::DEFAULT_FUNCTION_METADATA;

/// The kind of topic that is created automatically on first use (`allowAutoTopicCreationType`).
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

/// The settings for deleting inactive topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InactiveTopics {
    pub mode: InactiveMode,
    /// `brokerDeleteInactiveTopicsFrequencySeconds`
    pub check_interval: Duration,
    /// `brokerDeleteInactiveTopicsMaxInactiveDurationSeconds`
    pub max_inactive_duration: Duration,
}

impl Default for InactiveTopics {
    fn default() -> Self {
        let minute = Duration::from_secs(60);
        Self { mode: InactiveMode::WithoutSubscriptions, check_interval: minute, max_inactive_duration: minute }
    }
}

/// The limits of transaction coordinators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionsConfig {
    /// `maxActiveTransactionsPerCoordinator`; `None`: unlimited.
    pub max_active: Option<usize>,
}

/// The settings for message deduplication.
#[derive(Clone, Debug)]
pub struct DeduplicationConfig {
    /// `brokerDeduplicationEnabled`: the default for namespaces without a policy.
    pub is_enabled: bool,
    /// `brokerDeduplicationEntriesInterval`: a snapshot is written after this many entries.
    pub snapshot_entries: u64,
    /// `brokerDeduplicationSnapshotIntervalSeconds`: a snapshot is also written after this time, unless the namespace
    /// has its own policy; `None`: only by entry count.
    pub snapshot_interval: Option<Duration>,
    /// `brokerDeduplicationSnapshotFrequencyInSeconds`: how often the snapshot interval is checked; `None`: never.
    pub snapshot_check_interval: Option<Duration>,
    /// `brokerDeduplicationMaxNumberOfProducers`: the limit per topic, above which the least recently used producers
    /// are forgotten.
    pub max_producers: usize,
    /// `brokerDeduplicationProducerInactivityTimeoutMinutes`: how long a producer that has left is remembered.
    pub forget_producers_after: Duration,
}

impl Default for DeduplicationConfig {
    fn default() -> Self {
        Self {
            is_enabled: false,
            snapshot_entries: 1000,
            snapshot_interval: Some(Duration::from_secs(120)),
            snapshot_check_interval: Some(Duration::from_secs(120)),
            max_producers: 10_000,
            forget_producers_after: Duration::from_secs(360 * 60),
        }
    }
}

/// The settings for topic compaction, which keeps the latest message of each key in a separate ledger.
#[derive(Clone, Debug)]
pub struct TopicCompaction {
    /// `brokerServiceCompactionThresholdInBytes`: the uncompacted bytes that trigger compaction, for namespaces without
    /// a policy; 0: only on request.
    pub threshold_bytes: u64,
    /// `brokerServiceCompactionMonitorIntervalInSeconds`
    pub check_interval: Duration,
    /// `topicCompactionRetainNullKey`: messages without a key are kept.
    pub retain_keyless: bool,
    /// Hulse extension: the memory for keys during compaction, summed over all shards. With less, topics with many keys
    /// need more passes.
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

/// The timing precision of delayed delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayLimits {
    /// A message that is due within this time is delivered early, together with those that are due now.
    pub early_ms: u64,
    /// The minimum time between two wake-ups of a subscription.
    pub tick_ms: u64,
}

/// The addresses of one named advertised listener of a broker, as stored in the metadata store.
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

/// The settings of a broker. [`Default`] gives those of Pulsar 4.0 unless noted otherwise. A server takes its
/// defaults from the keys of the crate `config` instead.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// `clusterName`
    pub cluster: String,
    /// Initialize the cluster's metadata at startup. This is for a standalone node, which is a cluster by itself.
    pub initializes_cluster: bool,
    /// The settings of the load manager, which a standalone broker does not run.
    pub load_balancing: LoadBalancing,
    /// `<advertised host>:<web port>`: the broker's name in load balancer paths and in statistics.
    pub broker_id: String,
    /// `pulsar://host:port` as clients reach it.
    pub service_url: String,
    pub service_url_tls: Option<String>,
    /// `http://host:port` as clients reach it.
    pub web_service_url: String,
    pub web_service_url_tls: Option<String>,
    /// `advertisedListeners`: additional addresses, by the listener name that clients request.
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
    /// `maxUnackedMessagesPerBroker`
    pub max_unacked_messages_per_broker: Option<u32>,
    /// `maxUnackedMessagesPerSubscriptionOnBrokerBlocked`
    pub unacked_share_when_blocked: f64,
    /// `preciseDispatcherFlowControl`
    pub precise_flow_control: bool,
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
    /// `delayedDeliveryEnabled`, with `delayedDeliveryTickTimeMillis` and `isDelayedDeliveryDeliverAtTimeStrict`;
    /// `None`: delivery times are ignored.
    pub delayed_delivery: Option<DelayLimits>,
    /// `delayedDeliveryMinIndexCountPerBucket`
    pub delay_bucket_entries: usize,
    /// `delayedDeliveryMaxDelayInMillis`
    pub max_delivery_delay: Option<Duration>,
    /// `activeConsumerFailoverDelayTimeMillis`
    pub active_consumer_failover_delay: Duration,
    /// `activeConsumerFailoverConsistentHashing`: use consistent hashing to choose the active consumer on partitions
    /// too.
    pub active_consumer_failover_by_hash: bool,
    /// `subscriptionKeySharedConsistentHashingReplicaPoints`; `None` if `subscriptionKeySharedUseConsistentHashing` is
    /// off, in which case hash ranges are split in half.
    pub key_shared_ring_points: Option<u32>,
    /// `keySharedLookAheadMsgInReplayThresholdPerConsumer`, in entries; 0: only the limit per subscription applies.
    pub key_shared_look_ahead_per_consumer: usize,
    /// `keySharedLookAheadMsgInReplayThresholdPerSubscription`, in entries. If both look-ahead limits are 0, the limits
    /// on unacknowledged messages apply.
    pub key_shared_look_ahead_per_subscription: usize,
    pub compaction: TopicCompaction,
    /// `managedLedgerOffloadDriver` and the related settings, without credentials.
    pub offload: Offload,
    /// `topicLevelPoliciesEnabled`: topics may have policies of their own.
    pub topic_policies: bool,
    /// `schemaCompatibilityStrategy`: the default for namespaces without a policy.
    pub schema_compatibility: SchemaCompatibility,
    /// `isAllowAutoUpdateSchemaEnabled`: producers may register new schema versions, unless a namespace policy
    /// overrides this.
    pub allow_auto_update_schema: bool,
    /// `isSchemaValidationEnforced`: a topic with a schema rejects producers without one.
    pub schema_validation_enforced: bool,
    /// `encryptionRequireOnProducer`: topics other than system topics accept only encrypted messages.
    pub encryption_required: bool,
    /// `maxMessageSize`, bytes.
    pub max_message_bytes: usize,
    /// `maxConcurrentTopicLoadRequest`
    pub max_concurrent_topic_loads: usize,
    /// `maxConcurrentLookupRequest`
    pub max_concurrent_lookups: usize,
    /// `maxNumPartitionsPerPartitionedTopic`; `None`: the built-in limit.
    pub max_partitions_per_topic: Option<u32>,
    /// `brokerDeleteInactiveTopicsEnabled`; `None`: topics are never deleted automatically.
    pub inactive_topics: Option<InactiveTopics>,
    /// `brokerCloseInactiveTopicsEnabled`
    pub closes_inactive_topics: bool,
    /// `brokerDeleteInactivePartitionedTopicMetadataEnabled`
    pub deletes_inactive_partitioned_topics: bool,
    /// Whether an operator has asked for the deletion of inactive topics, so that configured ones are deleted too.
    pub deletes_configured_topics: bool,
    /// `deadLetterRetentionDays`
    pub dead_letter_retention: Duration,
    /// The memory for topics. Beyond it, unused topics are closed and the entry cache shrinks.
    pub max_topic_bytes: usize,
    /// `subscriptionPatternMaxLength`, in characters; `None`: the broker does not evaluate topic patterns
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
    /// The full name of `functionMetadataTopicName` in `pulsarFunctionsNamespace`. Only its retention keeps the
    /// functions and connectors.
    pub function_metadata_topic: String,
    /// `kafkaMetadataTenant`. Its system logs also serve the clients of other tenants.
    pub kafka_metadata_tenant: String,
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
    /// `connectionLivenessCheckTimeoutMillis`; zero disables liveness checks.
    pub connection_liveness_check_timeout: Duration,
    /// `maxPendingPublishRequestsPerConnection`
    pub max_pending_publishes_per_connection: usize,
    /// `maxConcurrentNonPersistentMessagePerConnection`: further messages to non-persistent topics are dropped.
    pub max_non_persistent_pending_per_connection: usize,
    /// `maxMessagePublishBufferSizeInMB` in bytes, over all connections.
    pub max_publish_buffer_bytes: usize,
    /// The limit on the bytes queued for connections and not yet written to their sockets, over all connections.
    pub max_outbound_bytes: usize,
    /// The memory for the state that clients make the broker keep, over all tenants.
    pub max_client_bytes: usize,
    /// The memory for sessions and retained messages, if they do not share that of the clients' other state.
    pub max_session_bytes: Option<usize>,
    /// `backlogQuotaDefaultLimitBytes`, `backlogQuotaDefaultLimitSecond` and `backlogQuotaDefaultRetentionPolicy`: the
    /// default for each quota type that a namespace does not set.
    pub default_backlog_quota: BacklogQuota,
    /// `backlogQuotaCheckIntervalInSeconds`; `None` if `backlogQuotaCheckEnabled` is off, in which case quotas only
    /// reject new producers.
    pub backlog_quota_check_interval: Option<Duration>,
    /// `clusterMigrationCheckDurationSeconds`; `None` if this broker takes no part in a cluster migration.
    pub migration_check_interval: Option<Duration>,
    /// `clusterMigrationAutoResourceCreation`: create a topic's tenant, namespace and subscriptions in the other
    /// cluster before the topic is migrated.
    pub migration_creates_resources: bool,
    /// `preciseTimeBasedBacklogQuotaCheck`: the age quota goes by the publish time of a backlog's first message,
    /// instead of the time at which its ledger was closed.
    pub precise_backlog_age: bool,
    /// `ttlDurationDefaultInSeconds`; `None`: messages do not expire.
    pub default_message_ttl_seconds: Option<u32>,
    /// `messageExpiryCheckIntervalInMinutes`
    pub message_expiry_check_interval: Duration,
    /// `subscriptionExpirationTimeMinutes`; `None`: subscriptions never expire.
    pub subscription_expiration: Option<Duration>,
    /// `subscriptionExpiryCheckIntervalInMinutes`
    pub subscription_expiry_check_interval: Duration,
    pub deduplication: DeduplicationConfig,
    pub scalable: crate::ScalableConfig,
    pub replication: ReplicationConfig,
    pub rates: RatesConfig,
    /// `statsUpdateFrequencyInSecs`: the window over which rates are measured.
    pub stats_window: Duration,
    /// `exposePublisherStats`
    pub expose_publisher_stats: bool,
    /// `exposeSubscriptionBacklogAgeInPrometheus`
    pub expose_backlog_ages: bool,
    /// `exposingBrokerEntryMetadataToClientEnabled`
    pub exposes_entry_metadata: bool,
    /// `strictlyVerifySubscriptionName`
    pub strict_subscription_names: bool,
    /// `enableBrokerTopicListWatcher`
    pub topic_list_watchers: bool,
    /// `enableShadowTopics`: shadow topics may be created and attached to their sources.
    pub shadow_topics: bool,
    /// `schemaJsonAllowLegacyJacksonFormat`: a new JSON schema need not be in Avro's notation.
    pub legacy_json_schemas: bool,
    /// `authorizationEnabled` and the related settings; `None`: every request is authorized.
    pub authorization: Option<Authorization>,
}

impl BrokerConfig {
    /// The default policies, which apply where no namespace or topic policy overrides them.
    pub fn policies(&self) -> Defaults {
        let limit = |limit: Option<u32>| limit.filter(|limit| *limit > 0);
        let inactive = self.inactive_topics.unwrap_or_default();
        let effective = Effective {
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
                max_inactive_duration_seconds: u32::try_from(inactive.max_inactive_duration.as_secs())
                    .unwrap_or(u32::MAX),
                delete_while_inactive: self.inactive_topics.is_some(),
            },
            offload: self.offload.clone(),
            deduplication: self.deduplication.is_enabled,
            deduplication_snapshot_interval: self.deduplication.snapshot_interval,
            delayed_delivery: DelayedDelivery {
                is_enabled: self.delayed_delivery.is_some(),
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
        Defaults { cluster: self.cluster.clone(), effective }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            cluster: "standalone".into(),
            initializes_cluster: true,
            load_balancing: LoadBalancing::default(),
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
            max_unacked_messages_per_broker: None,
            unacked_share_when_blocked: 0.16,
            precise_flow_control: false,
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
            closes_inactive_topics: false,
            deletes_inactive_partitioned_topics: false,
            deletes_configured_topics: false,
            dead_letter_retention: Duration::from_secs(7 * 86_400),
            max_topic_bytes: 64 << 20,
            max_topics_pattern_chars: Some(50),
            max_topics_per_namespace: None,
            max_tenants: None,
            max_namespaces_per_tenant: None,
            failure_domains: false,
            packages: false,
            function_metadata_topic: DEFAULT_FUNCTION_METADATA.to_owned(),
            kafka_metadata_tenant: "public".to_owned(),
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
            max_client_bytes: 170 << 20,
            max_session_bytes: None,
            max_outbound_bytes: 128 << 20,
            default_backlog_quota: BacklogQuota::default(),
            backlog_quota_check_interval: Some(Duration::from_secs(60)),
            migration_check_interval: None,
            migration_creates_resources: false,
            precise_backlog_age: false,
            default_message_ttl_seconds: None,
            message_expiry_check_interval: Duration::from_secs(300),
            subscription_expiration: None,
            subscription_expiry_check_interval: Duration::from_secs(300),
            deduplication: DeduplicationConfig::default(),
            scalable: crate::ScalableConfig::default(),
            replication: ReplicationConfig::default(),
            compaction: TopicCompaction::default(),
            offload: Offload::default(),
            rates: RatesConfig::default(),
            stats_window: Duration::from_secs(60),
            expose_publisher_stats: true,
            expose_backlog_ages: false,
            exposes_entry_metadata: false,
            strict_subscription_names: false,
            topic_list_watchers: true,
            shadow_topics: true,
            legacy_json_schemas: true,
            authorization: None,
        }
    }
}
