//! The keys for serving clients that `hulse standalone` and `hulse broker` share, and the keys that only `hulse
//! standalone` has.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};

use broker::Listener;
use broker::api::{BacklogPolicy, SchemaCompatibility};
use managed_ledger::formats::CompressionType;

use super::authorization::{Provider, Roles};
use super::bookie_keys::{Folders, Interval, ScrubRate};
use super::table::{AtLeastOne, BindAddress, Host, Optional, Parse, Threshold, keys};

/// A message size in bytes, from 1 byte to 1 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageBytes(pub u32);

impl Parse for MessageBytes {
    const EXPECTED: &'static str = "bytes from 1 to 1073741824";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|bytes| (1..=1 << 30).contains(bytes)).map(Self)
    }
}

/// A comma-separated list of subscription type names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionTypes(pub Vec<String>);

impl Parse for SubscriptionTypes {
    const EXPECTED: &'static str = "some of Exclusive,Shared,Failover,Key_Shared, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        let names: Vec<String> = names.map(str::to_owned).collect();
        let fine = |name: &String| ["Exclusive", "Shared", "Failover", "Key_Shared"].contains(&name.as_str());
        names.iter().all(fine).then_some(Self(names))
    }
}

/// The type of an automatically created topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicKind {
    Partitioned,
    NonPartitioned,
}

impl Parse for TopicKind {
    const EXPECTED: &'static str = "partitioned or non-partitioned";
    fn parse(text: &str) -> Option<Self> {
        match text {
            "partitioned" => Some(Self::Partitioned),
            "non-partitioned" => Some(Self::NonPartitioned),
            _ => None,
        }
    }
}

/// The condition under which a topic counts as inactive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InactiveTopicMode {
    NoSubscriptions,
    SubscriptionsCaughtUp,
}

impl Parse for InactiveTopicMode {
    const EXPECTED: &'static str = "delete_when_no_subscriptions or delete_when_subscriptions_caught_up";
    fn parse(text: &str) -> Option<Self> {
        match text {
            "delete_when_no_subscriptions" => Some(Self::NoSubscriptions),
            "delete_when_subscriptions_caught_up" => Some(Self::SubscriptionsCaughtUp),
            _ => None,
        }
    }
}

/// The value of `replicationStartAt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationStart {
    Earliest,
    Latest,
}

impl Parse for ReplicationStart {
    const EXPECTED: &'static str = "latest or earliest";
    fn parse(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            // Only the message id works in Pulsar 4.0.1.
            "earliest" | "-1:-1:-1" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => None,
        }
    }
}

/// The action taken while a backlog exceeds its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaPolicy(pub BacklogPolicy);

impl Parse for QuotaPolicy {
    const EXPECTED: &'static str = "producer_request_hold, producer_exception or consumer_backlog_eviction";
    fn parse(text: &str) -> Option<Self> {
        match text {
            "producer_request_hold" => Some(Self(BacklogPolicy::ProducerRequestHold)),
            "producer_exception" => Some(Self(BacklogPolicy::ProducerException)),
            "consumer_backlog_eviction" => Some(Self(BacklogPolicy::ConsumerBacklogEviction)),
            _ => None,
        }
    }
}

/// The additional ports of `bindAddresses`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bindings(pub Vec<Binding>);

/// One additional port, with the name of the advertised listener that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    pub listener: String,
    /// The local address to bind.
    pub address: SocketAddr,
    /// Whether the port serves HTTP instead of the binary protocol.
    pub is_web: bool,
    pub is_tls: bool,
}

impl Parse for Bindings {
    const EXPECTED: &'static str = Listeners::EXPECTED;
    fn parse(text: &str) -> Option<Self> {
        let one = |item: &str| {
            let (listener, url) = item.split_once(':')?;
            let (scheme, authority) = url.split_once("://")?;
            let (is_web, is_tls) = match scheme {
                "pulsar" => (false, false),
                "pulsar+ssl" => (false, true),
                "http" => (true, false),
                "https" => (true, true),
                _ => return None,
            };
            let address = authority.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
            Some(Binding { listener: listener.to_owned(), address, is_web, is_tls })
        };
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(one).collect::<Option<_>>().map(Self)
    }
}

/// The addresses of `advertisedListeners`, by listener name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listeners {
    pub by_name: BTreeMap<String, Listener>,
    /// The name of the first listener in the list.
    pub first: Option<String>,
}

impl Parse for Listeners {
    const EXPECTED: &'static str =
        "NAME:pulsar://HOST:PORT, with commas between several; also http://, pulsar+ssl://, https://";
    fn parse(text: &str) -> Option<Self> {
        let mut listeners = Self::default();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, url) = item.split_once(':')?;
            let (scheme, authority) = url.split_once("://")?;
            let (host, port) = authority.rsplit_once(':')?;
            let is_valid_authority = port.parse::<u16>().is_ok() && Host::parse(host)?.before_port().is_some();
            let listener = listeners.by_name.entry(name.to_owned()).or_default();
            let field = match scheme {
                "pulsar" => &mut listener.broker_service_url,
                "pulsar+ssl" => &mut listener.broker_service_url_tls,
                "http" => &mut listener.broker_http_url,
                "https" => &mut listener.broker_https_url,
                _ => return None,
            };
            // A second URL with the same scheme and listener name would hide the first.
            if field.replace(url.to_owned()).is_some() || !is_valid_authority {
                return None;
            }
            listeners.first.get_or_insert_with(|| name.to_owned());
        }
        Some(listeners)
    }
}

/// A size in GiB. 0 or less means that it is not set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Gibibytes(pub f64);

impl Parse for Gibibytes {
    const EXPECTED: &'static str = "a number, 0 or less for none";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number: &f64| number.is_finite()).map(Self)
    }
}

/// The compatibility that a new schema version must have with earlier versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaStrategy(pub SchemaCompatibility);

impl Parse for SchemaStrategy {
    const EXPECTED: &'static str = "ALWAYS_INCOMPATIBLE, ALWAYS_COMPATIBLE, BACKWARD, FORWARD, FULL, BACKWARD_TRANSITIVE, \
                                    FORWARD_TRANSITIVE or FULL_TRANSITIVE";
    fn parse(text: &str) -> Option<Self> {
        SchemaCompatibility::from_name(text).map(Self)
    }
}

impl Parse for CompressionType {
    const EXPECTED: &'static str = "NONE, LZ4, ZLIB, ZSTD or SNAPPY";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self::None) } else { Self::from_str_name(text) }
    }
}

keys! {
    /// The keys for serving clients that both `hulse standalone` and `hulse broker` use.
    ServingKeys;
    "brokerServicePort" broker_service_port: u16 = "6650", "port", "Port for Pulsar's binary protocol. 0 picks a free port.";
    "webServicePort" web_service_port: u16 = "8080", "port", "HTTP port for the admin REST API, health checks and metrics. 0 picks a free port.";
    "advertisedListeners" advertised_listeners: Listeners = "", "name:url,…", "Additional broker addresses that clients can select by listener name, such as external:pulsar://pulsar.example.com:6650. Clients that name no listener get the first one (see internalListenerName).";
    "bindAddresses" bind_addresses: Bindings = "", "name:url,…", "Additional ports to listen on, such as external:pulsar://0.0.0.0:16650. Binary-protocol clients on such a port are given the advertised listener of the same name. Connection limits apply to each name separately.";
    "internalListenerName" internal_listener_name: String = "", "name", "Name of the entry of advertisedListeners that is given to clients that name no listener. If empty, the first entry is used.";
    "numIOThreads" num_io_threads: u32 = "0", "threads", "Number of shard threads, which own topics and serve connections. 0 means one per core.";
    "maxMessageSize" max_message_size: MessageBytes = "5242880", "bytes", "Maximum size of a message, including its metadata.";
    "keepAliveIntervalSeconds" keep_alive_interval_seconds: AtLeastOne = "30", "s", "Interval of the keep-alive checks on a binary-protocol connection.";
    "brokerMaxConnections" broker_max_connections: u32 = "0", "connections", "Maximum number of binary-protocol connections from all clients together. 0 means no limit.";
    "brokerMaxConnectionsPerIp" broker_max_connections_per_ip: u32 = "0", "connections", "Maximum number of binary-protocol connections from one IP address. 0 means no limit.";
    "maxPendingPublishRequestsPerConnection" max_pending_publish_requests: AtLeastOne = "1000", "publishes", "Maximum number of publishes in flight on one connection. Above it, the broker stops reading from the connection until half of them are complete.";
    "maxConcurrentNonPersistentMessagePerConnection" max_concurrent_non_persistent_messages: u32 = "1000", "messages", "Maximum number of messages to non-persistent topics in flight on one connection. Further messages are dropped.";
    "connectionLivenessCheckTimeoutMillis" connection_liveness_check_timeout_ms: u32 = "5000", "ms", "Timeout of the liveness check on a producer's connection when another connection asks for the same producer name. 0 disables the check.";
    "maxConcurrentLookupRequest" max_concurrent_lookup_request: AtLeastOne = "50000", "requests", "Maximum number of concurrent lookups. Further lookups fail with TooManyRequests.";
    "maxConcurrentTopicLoadRequest" max_concurrent_topic_load_request: AtLeastOne = "5000", "topics", "Maximum number of topics that are loaded concurrently, divided among the shard threads. Further loads wait.";
    "enableBrokerSideSubscriptionPatternEvaluation" evaluate_topics_patterns: bool = "true", "", "Evaluate topic patterns on the broker: topic lists are filtered there, and clients are notified immediately of new topics that match.";
    "subscriptionPatternMaxLength" subscription_pattern_max_length: u32 = "50", "characters", "Maximum length of a topic pattern that the broker evaluates. Longer patterns are left to the client.";
    "allowAutoTopicCreation" allow_auto_topic_creation: bool = "true", "", "Create topics automatically on first use.";
    "allowAutoTopicCreationType" allow_auto_topic_creation_type: TopicKind = "non-partitioned", "", "Type of automatically created topics: partitioned or non-partitioned.";
    "defaultNumPartitions" default_num_partitions: AtLeastOne = "1", "partitions", "Number of partitions of an automatically created partitioned topic.";
    "allowAutoSubscriptionCreation" allow_auto_subscription_creation: bool = "true", "", "Create subscriptions automatically on first use.";
    "brokerDeleteInactiveTopicsEnabled" delete_inactive_topics: bool = "true", "", "Delete inactive topics: those that no client uses and that hold no data to be retained. Unless this key is set, topics that somebody has configured stay: those with policies, grants, properties or an uploaded schema.";
    "deadLetterRetentionDays" dead_letter_retention_days: u32 = "7", "days", "Least time for which a topic keeps its messages once it has received a dead letter without having a subscription. 0 keeps them no longer than other messages. Not in Pulsar.";
    "brokerDeleteInactiveTopicsFrequencySeconds" delete_inactive_topics_frequency_seconds: AtLeastOne = "60", "s", "Interval between checks for inactive topics to delete.";
    "brokerDeleteInactivePartitionedTopicMetadataEnabled" delete_inactive_partitioned: bool = "false", "", "Delete a persistent partitioned topic, with its schema and policies, when its last partition has been deleted for inactivity.";
    "brokerCloseInactiveTopicsEnabled" close_inactive_topics: bool = "false", "", "Close inactive topics and keep their data. No topic is then deleted for inactivity, whatever the policies say.";
    "brokerDeleteInactiveTopicsMode" delete_inactive_topics_mode: InactiveTopicMode = "delete_when_no_subscriptions", "", "Condition under which a topic without producers and consumers counts as inactive: it has no subscriptions (delete_when_no_subscriptions), or no subscription has a backlog (delete_when_subscriptions_caught_up).";
    "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds" delete_inactive_topics_after_seconds: Optional = "", "s", "Time for which a topic must be inactive before it is deleted. If empty, brokerDeleteInactiveTopicsFrequencySeconds is used.";
    "defaultNumberOfNamespaceBundles" default_number_of_namespace_bundles: AtLeastOne = "4", "bundles", "Number of bundles of a new namespace, unless the request that creates it specifies one.";
    "maxTenants" max_tenants: u32 = "0", "tenants", "Maximum number of tenants. 0 means no limit.";
    "maxNamespacesPerTenant" max_namespaces_per_tenant: u32 = "0", "namespaces", "Maximum number of namespaces in a tenant. 0 means no limit.";
    "maxTopicsPerNamespace" max_topics_per_namespace: u32 = "0", "topics", "Maximum number of topics in a namespace, counting each partition. 0 means no limit. A namespace policy can override it.";
    "maxNumPartitionsPerPartitionedTopic" max_partitions_per_topic: u32 = "0", "partitions", "Maximum number of partitions of a partitioned topic. 0 means 10000.";
    "maxPublishRatePerTopicInMessages" max_publish_rate_per_topic_msgs: i64 = "0", "messages/s", "Publish rate limit per topic in messages per second, for all its producers together. Faster producers are throttled. 0 means no limit. A namespace policy can override it.";
    "maxPublishRatePerTopicInBytes" max_publish_rate_per_topic_bytes: i64 = "0", "bytes/s", "Publish rate limit per topic in bytes per second, for all its producers together. Faster producers are throttled. 0 means no limit. A namespace policy can override it.";
    "brokerPublisherThrottlingMaxMessageRate" max_publish_rate_msgs: i64 = "0", "messages/s", "Publish rate limit of the broker in messages per second, for all producers together. 0 means no limit.";
    "brokerPublisherThrottlingMaxByteRate" max_publish_rate_bytes: i64 = "0", "bytes/s", "Publish rate limit of the broker in bytes per second, for all producers together. 0 means no limit.";
    "dispatchThrottlingRateInMsg" dispatch_rate_msgs: i64 = "0", "messages/s", "Dispatch rate limit of the broker in messages per second, for all consumers together. 0 means no limit.";
    "dispatchThrottlingRateInByte" dispatch_rate_bytes: i64 = "0", "bytes/s", "Dispatch rate limit of the broker in bytes per second, for all consumers together. 0 means no limit.";
    "dispatchThrottlingRatePerTopicInMsg" dispatch_rate_per_topic_msgs: i64 = "0", "messages/s", "Dispatch rate limit per topic in messages per second, for all its consumers together. 0 means no limit. A namespace policy can override it.";
    "dispatchThrottlingRatePerTopicInByte" dispatch_rate_per_topic_bytes: i64 = "0", "bytes/s", "Dispatch rate limit per topic in bytes per second, for all its consumers together. 0 means no limit. A namespace policy can override it.";
    "dispatchThrottlingRatePerSubscriptionInMsg" dispatch_rate_per_subscription_msgs: i64 = "0", "messages/s", "Dispatch rate limit per subscription in messages per second, for all its consumers together. 0 means no limit. A namespace policy can override it.";
    "dispatchThrottlingRatePerSubscriptionInByte" dispatch_rate_per_subscription_bytes: i64 = "0", "bytes/s", "Dispatch rate limit per subscription in bytes per second, for all its consumers together. 0 means no limit. A namespace policy can override it.";
    "dispatchThrottlingRateRelativeToPublishRate" dispatch_rate_is_relative: bool = "false", "", "Add the topic's current publish rate to the dispatch rate limits of topics and subscriptions.";
    "dispatchThrottlingOnBatchMessageEnabled" dispatch_rate_counts_batches: bool = "false", "", "Count a batch as one message in the dispatch rate limits.";
    "dispatchThrottlingOnNonBacklogConsumerEnabled" dispatch_rate_without_backlog: bool = "true", "", "Apply the dispatch rate limits also to subscriptions that are caught up, meaning fewer than 1000 entries behind.";
    "subscribeThrottlingRatePerConsumer" subscribe_rate: i64 = "0", "attempts", "Maximum number of attempts by one consumer to subscribe to a topic within subscribeRatePeriodPerConsumerInSecond. Further attempts are rejected. 0 means no limit. A namespace policy can override it.";
    "subscribeRatePeriodPerConsumerInSecond" subscribe_rate_period: AtLeastOne = "30", "s", "Length of the period in which subscribe attempts are counted for subscribeThrottlingRatePerConsumer.";
    "maxProducersPerTopic" max_producers_per_topic: u32 = "0", "producers", "Maximum number of producers on a topic. 0 means no limit. A namespace policy can override it.";
    "maxConsumersPerTopic" max_consumers_per_topic: u32 = "0", "consumers", "Maximum number of consumers on a topic. 0 means no limit. A namespace policy can override it.";
    "maxConsumersPerSubscription" max_consumers_per_subscription: u32 = "0", "consumers", "Maximum number of consumers on a subscription. 0 means no limit. A namespace policy can override it.";
    "maxSubscriptionsPerTopic" max_subscriptions_per_topic: u32 = "0", "subscriptions", "Maximum number of subscriptions on a topic. 0 means no limit. A namespace policy can override it.";
    "subscriptionTypesEnabled" subscription_types_enabled: SubscriptionTypes = "Exclusive,Shared,Failover,Key_Shared", "", "Comma-separated subscription types that consumers may use. A namespace policy can override it.";
    "failureDomainsEnabled" failure_domains_enabled: bool = "false", "", "Place the namespaces of an anti-affinity group in different failure domains, not only on different brokers.";
    "enablePackagesManagement" enable_packages_management: bool = "false", "", "Enable the package management API for uploading and downloading packages. The size of a package is limited by httpMaxRequestSize.";
    "forceDeleteTenantAllowed" force_delete_tenant_allowed: bool = "false", "", "Allow force-deleting a tenant together with its namespaces and topics.";
    "forceDeleteNamespaceAllowed" force_delete_namespace_allowed: bool = "false", "", "Allow force-deleting a namespace together with its topics.";
    "clusterMigrationCheckDurationSeconds" migration_check_seconds: u32 = "0", "s", "Interval at which the broker checks whether its cluster or a namespace is marked as migrated, and then sends the clients of its topics to the other cluster. With 0 it never does.";
    "clusterMigrationAutoResourceCreation" migration_creates_resources: bool = "false", "", "Before a topic is migrated, create it in the other cluster with its tenant, its namespace and its subscriptions.";
    "backlogQuotaCheckEnabled" is_backlog_quota_check_enabled: bool = "true", "", "Check backlogs against their quotas periodically. If false, a backlog is checked only when a producer connects.";
    "backlogQuotaCheckIntervalInSeconds" backlog_quota_check_interval_in_seconds: AtLeastOne = "60", "s", "Interval between backlog quota checks.";
    "backlogQuotaDefaultLimitBytes" backlog_quota_default_limit_bytes: i64 = "-1", "bytes", "Default backlog quota by size: how much unacknowledged data the slowest subscription of a topic may have. -1 means no limit. A namespace policy can override it.";
    "backlogQuotaDefaultLimitGB" backlog_quota_default_limit_gb: Gibibytes = "-1", "GiB", "Default backlog quota by size, in GiB. Legacy form of backlogQuotaDefaultLimitBytes, which it overrides if it is above 0.";
    "backlogQuotaDefaultLimitSecond" backlog_quota_default_limit_second: i64 = "-1", "s", "Default backlog quota by time: the maximum age of the oldest unacknowledged message. 0 or -1 means no limit. A namespace policy can override it.";
    "backlogQuotaDefaultRetentionPolicy" backlog_quota_default_retention_policy: QuotaPolicy = "producer_request_hold", "", "Action when a backlog exceeds its quota: producers wait (producer_request_hold), producers fail (producer_exception), or the oldest messages are treated as acknowledged (consumer_backlog_eviction).";
    "preciseTimeBasedBacklogQuotaCheck" precise_time_based_backlog_quota_check: bool = "false", "", "For the time-based backlog quota, use the time at which the oldest unacknowledged message was stored. If false, its age counts from when its ledger was closed.";
    "ttlDurationDefaultInSeconds" ttl_duration_default_in_seconds: u32 = "0", "s", "Default message TTL: older messages are treated as acknowledged. 0 disables expiry. A namespace policy can override it.";
    "messageExpiryCheckIntervalInMinutes" message_expiry_check_interval_in_minutes: AtLeastOne = "5", "min", "Interval between checks for messages whose TTL has expired.";
    "subscriptionExpirationTimeMinutes" subscription_expiration_time_minutes: u32 = "0", "min", "Time without consumers after which a subscription is deleted together with its backlog. 0 disables subscription expiry. A namespace policy can override it.";
    "subscriptionExpiryCheckIntervalInMinutes" subscription_expiry_check_interval_in_minutes: AtLeastOne = "5", "min", "Interval between checks for subscriptions that have expired (see subscriptionExpirationTimeMinutes).";
    "replicationProducerQueueSize" replication_window_entries: AtLeastOne = "50000", "entries", "Maximum number of entries that one replicator has sent and the remote cluster has not confirmed. Pulsar's default is 1000, which limits the rate over long distances; Hulse keeps no payloads for them.";
    "replicationProducerQueueSizeBytes" replication_window_bytes: AtLeastOne = "33554432", "bytes", "Maximum size of the entries that one replicator has sent and the remote cluster has not confirmed. Not in Pulsar.";
    "replicationConnectionsPerBroker" replication_connections: AtLeastOne = "16", "connections", "Maximum number of connections to each broker of a remote cluster, rounded up to a multiple of the threads.";
    "replicationStartAt" replication_start_at: ReplicationStart = "latest", "", "Where a new replicator starts: latest, or earliest to also copy the messages that the topic already has.";
    "createTopicToRemoteClusterForReplication" replication_creates_topics: bool = "true", "", "Create a topic that is missing in a remote cluster, with the local number of partitions. If false, its replicator waits until somebody creates it.";
    "replicationPolicyCheckDurationSeconds" replication_check_seconds: u32 = "600", "s", "Interval at which bundles without an owner are searched again for topics with a replicator. They are also searched at startup and when they lose their owner. 0 disables the periodic search.";
    "dispatchThrottlingRatePerReplicatorInMsg" replicator_rate_msgs: i64 = "0", "messages/s", "Rate limit of each replicator in messages per second. 0 means no limit. A namespace or topic policy can override it.";
    "dispatchThrottlingRatePerReplicatorInByte" replicator_rate_bytes: i64 = "0", "bytes/s", "Rate limit of each replicator in bytes per second. 0 means no limit. A namespace or topic policy can override it.";
    "replicationMetricsEnabled" replication_metrics: bool = "true", "", "Export the pulsar_replication_* metrics.";
    "enableReplicatedSubscriptions" replicated_subscriptions: bool = "true", "", "Send the acknowledgements of replicated subscriptions to other clusters, and apply theirs.";
    "replicatedSubscriptionsSnapshotFrequencyMillis" replicated_snapshot_interval_ms: AtLeastOne = "1000", "ms", "Interval between the snapshots that carry a replicated subscription's mark-delete position. Individual acknowledgements are sent four times as often.";
    "replicatedSubscriptionsSnapshotTimeoutSeconds" replicated_snapshot_timeout_seconds: AtLeastOne = "30", "s", "Time after which a snapshot is abandoned if a cluster has not responded.";
    "replicatedSubscriptionsSnapshotMaxCachedPerSubscription" replicated_snapshots_cached: AtLeastOne = "30", "snapshots", "Number of snapshots kept for each replicated subscription, spread evenly over its backlog. At least 3 are kept.";
    "brokerDeduplicationEnabled" deduplication_enabled: bool = "false", "", "Enable message deduplication: a message that is already stored is not stored again, unless it is in an encrypted batch of which only a part is stored. A namespace policy can override it.";
    "brokerDeduplicationEntriesInterval" deduplication_entries_interval: AtLeastOne = "1000", "entries", "Number of entries after which the deduplication state of a topic's producers is saved in a snapshot. After a crash, the entries since the last snapshot are replayed.";
    "brokerDeduplicationSnapshotIntervalSeconds" deduplication_snapshot_interval_seconds: u32 = "120", "s", "Time after which a deduplication snapshot is taken even if brokerDeduplicationEntriesInterval has not been reached. 0 disables time-based snapshots. A namespace policy can override it.";
    "brokerDeduplicationSnapshotFrequencyInSeconds" deduplication_snapshot_frequency_in_seconds: u32 = "120", "s", "Interval between checks whether a time-based deduplication snapshot is due. 0 disables the checks.";
    "brokerDeduplicationMaxNumberOfProducers" deduplication_max_number_of_producers: AtLeastOne = "10000", "producers", "Maximum number of producers per topic whose deduplication state is kept. The least recently active producers are dropped first.";
    "brokerDeduplicationProducerInactivityTimeoutMinutes" deduplication_producer_inactivity_timeout_minutes: AtLeastOne = "360", "min", "Time for which the deduplication state of a disconnected producer is kept.";
    "brokerServiceCompactionThresholdInBytes" compaction_threshold_in_bytes: i64 = "0", "bytes", "Amount of data published since the last topic compaction that triggers the next one. With 0, a topic is compacted only on request. A namespace policy can override it.";
    "brokerServiceCompactionMonitorIntervalInSeconds" compaction_monitor_interval_in_seconds: AtLeastOne = "60", "s", "Interval between checks whether a topic has reached its compaction threshold.";
    "topicCompactionRetainNullKey" topic_compaction_retain_null_key: bool = "false", "", "Keep messages without a key when a topic is compacted.";
    "scalableTopicsEnabled" scalable_enabled: bool = "true", "", "Whether scalable topics can be created and looked up. Stored ones are kept either way.";
    "scalableTopicConsumerSessionGracePeriodSeconds" scalable_grace_seconds: u32 = "60", "s", "Time for which a stream consumer that has lost its connection keeps its segments.";
    "scalableTopicEntryBucketBudget" scalable_bucket_budget: AtLeastOne = "4", "", "Number of entry buckets that the first segments of a topic share. Each bucket can have its own stream consumer.";
    "scalableTopicEntryBucketMaxPerSegment" scalable_max_buckets: AtLeastOne = "1024", "", "Most entry buckets that a rebucket gives a segment, up to 1024.";
    "scalableTopicAutoScaleIntervalSeconds" scalable_survey_seconds: AtLeastOne = "60", "s", "Interval at which a scalable topic is scaled and its drained segments are removed.";
    "scalableTopicLoadReportIntervalSeconds" scalable_report_seconds: AtLeastOne = "10", "s", "Interval at which the rates of segments are measured.";
    "scalableTopicLoadReportRateChangeThreshold" scalable_report_change: f64 = "0.25", "", "Fraction by which a rate of a segment must change before it is stored again.";
    "scalableTopicAutoScaleEnabled" scaling_enabled: bool = "true", "", "Whether segments split, merge and get more entry buckets by themselves. This and the keys of its rules can be overridden for a namespace or a topic.";
    "scalableTopicMinSegments" scaling_min_segments: u32 = "1", "", "Number of active segments at which automatic merges stop.";
    "scalableTopicMaxSegments" scaling_max_segments: u32 = "64", "", "Number of active segments at which automatic splits stop.";
    "scalableTopicMaxDagDepth" scaling_max_dag_depth: u32 = "10", "", "Number of merges in the stored ancestry of a segment at which it is no longer merged automatically.";
    "scalableTopicSplitCooldownSeconds" scaling_split_cooldown_seconds: u64 = "60", "s", "Time after a split in which the topic gets no automatic one.";
    "scalableTopicMergeCooldownSeconds" scaling_merge_cooldown_seconds: u64 = "300", "s", "Time after a merge in which the topic gets no automatic one.";
    "scalableTopicRebucketCooldownSeconds" scaling_rebucket_cooldown_seconds: u64 = "60", "s", "Time after a rebucket in which the topic gets no automatic one.";
    "scalableTopicMergeWindowSeconds" scaling_merge_window_seconds: u64 = "300", "s", "Time for which two neighbouring segments must stay below all merge thresholds.";
    "scalableTopicSplitVsRebucketMinMsgRateInThreshold" scaling_split_vs_rebucket_min_msg_rate_in_threshold: f64 = "1000", "1/s", "Publish rate of a segment from which additional stream consumers cause a split. Below it they get more entry buckets.";
    "scalableTopicSplitMsgRateInThreshold" scaling_split_msg_rate_in_threshold: f64 = "10000", "1/s", "Publish rate in messages above which a segment splits.";
    "scalableTopicSplitBytesRateInThreshold" scaling_split_bytes_rate_in_threshold: u64 = "50000000", "bytes/s", "Publish rate in bytes above which a segment splits.";
    "scalableTopicSplitMsgRateOutThreshold" scaling_split_msg_rate_out_threshold: f64 = "50000", "1/s", "Delivery rate in messages above which a segment splits.";
    "scalableTopicSplitBytesRateOutThreshold" scaling_split_bytes_rate_out_threshold: u64 = "250000000", "bytes/s", "Delivery rate in bytes above which a segment splits.";
    "scalableTopicMergeMsgRateInThreshold" scaling_merge_msg_rate_in_threshold: f64 = "1000", "1/s", "Publish rate in messages below which a segment may merge.";
    "scalableTopicMergeBytesRateInThreshold" scaling_merge_bytes_rate_in_threshold: u64 = "5000000", "bytes/s", "Publish rate in bytes below which a segment may merge.";
    "scalableTopicMergeMsgRateOutThreshold" scaling_merge_msg_rate_out_threshold: f64 = "5000", "1/s", "Delivery rate in messages below which a segment may merge.";
    "scalableTopicMergeBytesRateOutThreshold" scaling_merge_bytes_rate_out_threshold: u64 = "25000000", "bytes/s", "Delivery rate in bytes below which a segment may merge.";
    "statsUpdateFrequencyInSecs" stats_update_frequency_in_secs: AtLeastOne = "60", "s", "Length of the window over which the rates in statistics are measured.";
    "exposeTopicLevelMetricsInPrometheus" expose_topic_level_metrics: bool = "true", "", "Export Prometheus metrics for each topic and subscription at /metrics. If false, they are summed per namespace.";
    "exposeConsumerLevelMetricsInPrometheus" expose_consumer_level_metrics: bool = "false", "", "Export Prometheus metrics for each consumer at /metrics, in addition to the topic-level metrics.";
    "exposeBundlesMetricsInPrometheus" expose_bundles_metrics: bool = "false", "", "Export Prometheus metrics with the load of each bundle at /metrics.";
    "exposeProducerLevelMetricsInPrometheus" expose_producer_level_metrics: bool = "false", "", "Export Prometheus metrics for each producer at /metrics, in addition to the topic-level metrics.";
    "exposeManagedLedgerMetricsInPrometheus" expose_ledger_metrics: bool = "true", "", "Export Prometheus metrics of the managed ledgers of each namespace at /metrics.";
    "exposeManagedCursorMetricsInPrometheus" expose_cursor_metrics: bool = "false", "", "Export the acknowledged ranges, writes and reads of each subscription's cursor at /metrics.";
    "splitTopicAndPartitionLabelInPrometheus" split_partition_label: bool = "false", "", "At /metrics, move the index of a partition from the label topic to the label partition, which is -1 for other topics.";
    "exposeCustomTopicMetricLabelsEnabled" expose_property_labels: bool = "false", "", "Add the topic properties of allowedTopicPropertyKeysForMetrics to a topic's metrics as labels.";
    "allowedTopicPropertyKeysForMetrics" property_labels: super::Names = "", "names", "Comma-separated topic properties that become labels, unless the namespace has a list of its own.";
    "allowAclChangesOnNonExistentTopics" grants_on_missing_topics: bool = "false", "", "Allow permissions to be granted on topics that do not exist yet.";
    "enableBrokerTopicListWatcher" topic_list_watchers: bool = "true", "", "Notify the clients of pattern subscriptions of new topics. If false, they poll the list of topics.";
    "enableShadowTopics" shadow_topics: bool = "true", "", "Allow creating shadow topics and attaching them to their sources. Existing ones keep working if this is false.";
    "exposingBrokerEntryMetadataToClientEnabled" exposes_entry_metadata: bool = "false", "", "Send Pulsar consumers the index and the broker timestamp of each entry, if their client can read them.";
    "strictlyVerifySubscriptionName" strict_subscription_names: bool = "false", "", "Allow only letters, digits and _-=:. in the names of subscriptions that Pulsar clients and REST create.";
    "exposeSubscriptionBacklogAgeInPrometheus" expose_backlog_ages: bool = "false", "", "At each backlog quota check, find the age of each subscription's backlog for its statistics and for pulsar_subscription_storage_backlog_age_seconds.";
    "exposePublisherStats" expose_publisher_stats: bool = "true", "", "Include a topic's producers in its statistics.";
    "topicLevelPoliciesEnabled" topic_level_policies_enabled: bool = "true", "", "Allow topics to have their own policies in addition to those of their namespace.";
    "schemaCompatibilityStrategy" schema_compatibility_strategy: SchemaStrategy = "FULL", "", "Compatibility strategy that a new schema version must satisfy, unless the namespace sets its own.";
    "isAllowAutoUpdateSchemaEnabled" is_allow_auto_update_schema_enabled: bool = "true", "", "Allow producers to register new schema versions, unless the namespace has its own setting.";
    "refuseUnsupportedDataSettings" refuse_unsupported_data_keys: bool = "true", "", "Refuse to start with an unsupported key that changes which messages are stored or delivered, such as `entryFilterNames`. With `false`, such keys are ignored with a warning.";
    "encryptionRequireOnProducer" encryption_required: bool = "false", "", "Accept only encrypted messages on all topics, regardless of namespace policies.";
    "schemaJsonAllowLegacyJacksonFormat" legacy_json_schemas: bool = "true", "", "Accept new JSON schemas that are a JSON Schema instead of an Avro schema, as clients before Pulsar 2.1 send them. Stored versions and Confluent's API are not affected.";
    "isSchemaValidationEnforced" is_schema_validation_enforced: bool = "false", "", "Reject producers without a schema on topics that have a schema.";
    "maxActiveTransactionsPerCoordinator" max_active_transactions: u32 = "0", "transactions", "Maximum number of open transactions per transaction coordinator. 0 means no limit.";
    "acknowledgmentAtBatchIndexLevelEnabled" batch_index_acks: bool = "true", "", "Track the acknowledgements of individual messages within a batch.";
    "maxUnackedMessagesPerConsumer" max_unacked_messages_per_consumer: u32 = "50000", "messages", "Maximum number of unacknowledged messages of a consumer on a shared subscription. Above it, the consumer gets no messages until it acknowledges some. 0 means no limit.";
    "maxUnackedMessagesPerBroker" max_unacked_messages_per_broker: u32 = "0", "messages", "Number of unacknowledged messages of all shared subscriptions at which the broker blocks those that have many, until it is down to half. It is checked once a second. 0 means no limit.";
    "maxUnackedMessagesPerSubscriptionOnBrokerBlocked" unacked_share_when_blocked: f64 = "0.16", "share", "Share of maxUnackedMessagesPerBroker above which a subscription is blocked once the broker has reached that limit.";
    "preciseDispatcherFlowControl" precise_flow_control: bool = "false", "", "Divide the permits of consumers by their average batch size to decide how many entries are read. No batch is sent without a permit either way.";
    "maxUnackedMessagesPerSubscription" max_unacked_messages_per_subscription: u32 = "200000", "messages", "Maximum number of unacknowledged messages of a shared subscription. Above it, its consumers get no messages until they acknowledge some. 0 means no limit.";
    "dispatcherMaxReadBatchSize" dispatcher_max_read_batch_size: AtLeastOne = "500", "entries", "Maximum number of entries in one read for a subscription.";
    "dispatcherMaxReadSizeBytes" dispatcher_max_read_size_bytes: AtLeastOne = "5242880", "bytes", "Maximum number of bytes in one read for a subscription.";
    "dispatcherMaxRoundRobinBatchSize" dispatcher_max_round_robin_batch_size: AtLeastOne = "20", "entries", "Maximum number of entries sent to one consumer of a shared subscription before the dispatcher moves on to the next.";
    "delayedDeliveryEnabled" delayed_delivery_enabled: bool = "true", "", "Enable delayed delivery: shared and key_shared subscriptions hold a message back until its delivery time.";
    "delayedDeliveryTickTimeMillis" delayed_delivery_tick_time_millis: AtLeastOne = "1000", "ms", "Tick time of delayed delivery, which determines how precisely delivery times are met.";
    "delayedDeliveryMaxDelayInMillis" max_delivery_delay_ms: i64 = "0", "ms", "Maximum delivery delay of a message. Messages with a longer delay are rejected. 0 means no limit.";
    "delayedDeliveryMinIndexCountPerBucket" delay_bucket_entries: AtLeastOne = "50000", "entries", "Number of delayed messages in memory at which a subscription writes their index to a ledger as one bucket. Values above 100000 are treated as 100000.";
    "isDelayedDeliveryDeliverAtTimeStrict" is_delayed_delivery_deliver_at_time_strict: bool = "false", "", "Never deliver a delayed message before its delivery time. If false, it may arrive up to delayedDeliveryTickTimeMillis early.";
    "activeConsumerFailoverDelayTimeMillis" active_consumer_failover_delay_time_millis: u32 = "1000", "ms", "Time for which a failover subscription waits for late acknowledgements before another consumer becomes active.";
    "activeConsumerFailoverConsistentHashing" active_consumer_failover_consistent_hashing: bool = "false", "", "Use consistent hashing to choose the active consumer of a failover subscription on partitions too, not only on non-partitioned topics.";
    "subscriptionKeySharedUseConsistentHashing" subscription_key_shared_use_consistent_hashing: bool = "true", "", "Assign the keys of a key_shared subscription to consumers by consistent hashing. If false, each new consumer takes half of the largest hash range.";
    "subscriptionKeySharedConsistentHashingReplicaPoints" subscription_key_shared_consistent_hashing_replica_points: AtLeastOne = "100", "points", "Number of points that each consumer of a key_shared subscription has on the consistent hashing ring.";
    "keySharedLookAheadMsgInReplayThresholdPerConsumer" key_shared_look_ahead_per_consumer: u32 = "4000", "entries", "Number of entries, per consumer, that a key_shared subscription may skip because their consumer cannot accept them. With 0, only keySharedLookAheadMsgInReplayThresholdPerSubscription applies.";
    "keySharedLookAheadMsgInReplayThresholdPerSubscription" key_shared_look_ahead_per_subscription: u32 = "40000", "entries", "Total number of entries that a key_shared subscription may skip because their consumers cannot accept them. If this key and keySharedLookAheadMsgInReplayThresholdPerConsumer are both 0, the limit on unacknowledged messages is used.";
    "managedLedgerMaxEntriesPerLedger" managed_ledger_max_entries_per_ledger: AtLeastOne = "50000", "entries", "Maximum number of entries in a topic's ledger before it is rolled over.";
    "managedLedgerMaxSizePerLedgerMbytes" managed_ledger_max_size_per_ledger_mbytes: AtLeastOne = "2048", "MiB", "Maximum size of a topic's ledger before it is rolled over.";
    "managedLedgerMinLedgerRolloverTimeMinutes" managed_ledger_min_ledger_rollover_time_minutes: u32 = "10", "min", "Minimum age of a topic's ledger before it is rolled over because of its size.";
    "managedLedgerMaxLedgerRolloverTimeMinutes" managed_ledger_max_ledger_rollover_time_minutes: AtLeastOne = "240", "min", "Maximum age of a topic's ledger before it is rolled over.";
    "autoSkipNonRecoverableData" auto_skip_non_recoverable_data: bool = "false", "", "Let subscriptions skip lost or corrupt entries, which are treated as acknowledged. If false, a subscription stops at such an entry.";
    "managedLedgerCarryRemainders" carries_remainders: bool = "true", "", "Free a ledger of which MQTT sessions, queues or the delayed messages of AMQP and RocketMQ want only a little, by copying that remainder. Java brokers and older releases cannot load a topic while it has one. A namespace's policy overrides this. Not in Pulsar.";
    "managedLedgerDefaultMarkDeleteRateLimit" managed_ledger_default_mark_delete_rate_limit: f64 = "1.0", "1/s", "Rate limit for the cursor writes that persist acknowledgements without a receipt. Acknowledgements with a receipt are always written immediately.";
    "managedLedgerInfoCompressionType" ledger_list_codec: CompressionType = "NONE", "", "Compression of a topic's list of ledgers in the metadata store: NONE, LZ4, ZLIB, ZSTD or SNAPPY.";
    "managedLedgerInfoCompressionThresholdInBytes" ledger_list_threshold_bytes: u32 = "16384", "bytes", "Size up to which a topic's list of ledgers is not compressed.";
    "managedLedgerInfoMaxSizeInBytes" ledger_list_max_bytes: u32 = "0", "bytes", "Stored size above which a topic's list of ledgers is split into pages, which makes its rollovers cheap but which Java brokers cannot read. With 0, it is split only when the metadata store refuses it. Not in Pulsar.";
    "managedCursorInfoCompressionType" cursor_codec: CompressionType = "NONE", "", "Compression of a cursor's node in the metadata store: NONE, LZ4, ZLIB, ZSTD or SNAPPY.";
    "managedCursorInfoCompressionThresholdInBytes" cursor_threshold_bytes: u32 = "16384", "bytes", "Size up to which a cursor's node is not compressed.";
    "managedLedgerCursorMaxEntriesPerLedger" managed_ledger_cursor_max_entries_per_ledger: AtLeastOne = "50000", "entries", "Maximum number of entries in a cursor's ledger before it is rolled over.";
    "managedLedgerCursorRolloverTimeInSeconds" managed_ledger_cursor_rollover_time_in_seconds: AtLeastOne = "14400", "s", "Maximum age of a cursor's ledger before it is rolled over.";
    "defaultRetentionTimeInMinutes" default_retention_time_in_minutes: i64 = "0", "min", "Default retention time of acknowledged messages. -1 means no time limit.";
    "defaultRetentionSizeInMB" default_retention_size_in_mb: i64 = "0", "MiB", "Default retention size: how much acknowledged data is kept. -1 means no size limit.";
    "confirmedUnixTime" confirmed_unix_time: u64 = "0", "s", "The present Unix time by a clock that you trust. It confirms the clock of a server that has jumped, if that is within an hour of it. Not in Pulsar.";
    "brokerShutdownTimeoutMs" broker_shutdown_timeout_ms: AtLeastOne = "60000", "ms", "Timeout for a graceful shutdown, after which the shutdown is cut short.";
    "authorizationEnabled" authorization_enabled: bool = "false", "", "Enable authorization: a client may do only what namespace and topic grants, tenant admin roles or superUserRoles permit. Requires authenticationEnabled.";
    "authorizationProvider" authorization_provider: Provider = "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider", "class", "Authorization provider class. With org.apache.pulsar.broker.authorization.MultiRolesTokenAuthorizationProvider, a client has all roles in its tokenAuthClaim. No other class is supported.";
    "superUserRoles" super_user_roles: Roles = "", "role,…", "Comma-separated superuser roles, which have all permissions.";
    "readOnlyRoles" read_only_roles: Roles = "", "role,…", "Comma-separated roles of operators and monitors. They may read the statistics, policies and health of all tenants, but no messages, and change nothing.";
    "authorizationAllowWildcardsMatching" authorization_allow_wildcards_matching: bool = "false", "", "Allow wildcards in granted roles: a grant to `abc*` or `*abc` applies to every role that starts or ends with abc.";
    "webSocketMaxTextFrameSize" web_socket_max_frame_bytes: AtLeastOne = "1048576", "bytes", "Maximum size of a WebSocket text message.";
    "webSocketSessionIdleTimeoutMillis" web_socket_idle_timeout_ms: AtLeastOne = "300000", "ms", "Idle timeout after which a WebSocket with no traffic in either direction is closed.";
    "webSocketPingDurationSeconds" web_socket_ping_seconds: i64 = "-1", "s", "Interval between pings on a WebSocket. 0 or less disables them.";
    "auditTrailRetentionDays" audit_retention_days: Optional = "", "days", "For how long audit records are kept in the metadata store. With 0, a broker keeps its newest ones only in memory. If empty, it is 30 with authentication, and 0 without. Not in Pulsar.";
    "consoleHidePayloads" console_hide_payloads: bool = "false", "", "Whether the web console shows no content of messages. Its pages for messages, queries and IoT are gone, and the web port refuses to give messages to it. Other clients are not affected. Not in Pulsar.";
    "consoleJwtMaxSeconds" console_jwt_max_seconds: u32 = "0", "s", "Longest lifetime of a token that a super-user can create in the web console or over REST. With 0, the broker creates no tokens. Needs tokenSecretKey and authorizationEnabled. Not in Pulsar.";
    "consoleMaskedFields" console_masked_fields: String = "", "name,…", "Comma-separated names of fields, properties and columns whose values the web console masks. The browser does the masking, so this is no access control. Not in Pulsar.";
    "consoleOpenIDClientAuthFilePath" console_open_id_auth_file: String = "", "file", "File with the client secret of consoleOpenIDClientId. Leave it empty for a public client. Not in Pulsar.";
    "consoleOpenIDClientId" console_open_id_client: String = "", "", "Client id with which the web console signs users in at the first issuer of openIDAllowedTokenIssuers. If empty, users paste a token. Not in Pulsar.";
    "consoleOpenIDScopes" console_open_id_scopes: String = "openid,profile,email", "scope,…", "Comma-separated scopes that the web console asks the OpenID Connect issuer for. Not in Pulsar.";
    "consoleReadOnly" console_read_only: bool = "false", "", "Whether the web console only shows. Its controls for changes are gone, and the web port refuses every change that a browser sends. Other clients are not affected. Not in Pulsar.";
    "sqlServiceUrl" sql_service_url: String = "", "URL", "Address of `hulse sql serve` for the query page of the web console: postgresql://HOST:PORT, followed by ?sslmode=verify-full for TLS. If empty, the console has no such page. Not in Pulsar.";
    "sqlServiceTrustCertsFilePath" sql_service_trusted: String = "", "path", "PEM file with the CA certificates that verify the server at sqlServiceUrl. If empty, those of the system are used. Not in Pulsar.";
    "statusFilePath" status_file_path: String = "", "path", "File that must exist for the /status.html health check to return OK. If empty, it always returns OK.";
}

keys! {
    /// The keys that only `hulse standalone` uses: its address and its embedded storage.
    Standalone;
    "clusterName" cluster_name: String = "standalone", "", "Name of the cluster that this standalone server forms.";
    "bindAddress" bind_address: BindAddress = "127.0.0.1", "address", "Address on which the server listens. Pulsar's default is 0.0.0.0, even without authentication.";
    "advertisedAddress" advertised_address: Host = "", "host", "Host name or IP address that the server advertises to clients. If empty, it is localhost when the server is bound to loopback, and the bind address otherwise.";
    "webSocketServiceEnabled" web_sockets: bool = "true", "", "Serve producers, consumers and readers over WebSockets, under /ws on the HTTP port.";
    "transactionCoordinatorEnabled" transactions: bool = "true", "", "Allow clients to produce and acknowledge messages in transactions. Pulsar's default is false.";
    "journalDirectories" journal_directories: Folders = "", "folders", "Directories on further disks, one per disk, which hold messages in addition to the data directory. A directory can be added or moved between two starts, but not removed.";
    "allowStorageExpansion" allow_storage_expansion: bool = "false", "", "Allow the server to begin using journalDirectories. Once it has added a disk, this key is no longer needed.";
    "numReadWorkerThreads" num_read_worker_threads: u32 = "8", "threads", "Maximum number of concurrent reads for each disk. With 0, only the memory limits them.";
    "journalCommitOnIoThreads" commit_on_io_threads: bool = "true", "", "Let an otherwise idle I/O thread write and fsync a small commit itself, as long as fsyncs take less than a millisecond. If false, I/O threads never wait for the disk. Not in Pulsar.";
    "journalMaxGroupWaitMSec" max_group_wait_ms: f64 = "1", "ms", "Longest time for which a fast stream of small entries waits to share a block of the log. A lone entry never waits. More than 1 counts as 1, and 0 gives the lowest latency but writes more.";
    "journalPrefillSegments" prefill_segments: bool = "true", "", "Write zeros ahead of the commits in a new segment of the log while less than 32 MB/s arrive, if that measurably makes each fsync cheaper. It writes those bytes twice. Reused segments need none. Not in Pulsar.";
    "localScrubInterval" local_scrub_interval: Interval = "604800", "s", "Interval between the starts of two scrub passes, which check all stored records for corruption. 0 disables scrubbing, which is BookKeeper's default.";
    "localScrubBytesPerSecond" local_scrub_bytes_per_second: ScrubRate = "", "bytes/s", "Rate limit for scrubbing, per disk. If empty, it is 5 MB/s, or as much more as a pass needs to end within a week or a longer localScrubInterval. Not in BookKeeper.";
    "minorCompactionThreshold" minor_compaction_threshold: Threshold = "0.2", "", "Minor compaction merges log segments whose fraction of live bytes is below this value. 0 or less disables minor compaction.";
    "minorCompactionInterval" minor_compaction_interval: i64 = "3600", "s", "Interval between minor compactions. 0 or -1 disables them.";
    "minorCompactionMaxTimeMillis" minor_compaction_max_time_millis: i64 = "-1", "ms", "Time after which a running minor compaction starts no further merges. -1 means no limit.";
    "majorCompactionThreshold" major_compaction_threshold: Threshold = "0.5", "", "Major compaction merges log segments whose fraction of live bytes is below this value. 0 or less disables major compaction. While disk space is short, segments below 0.9 are merged, unless this value is below 0.5, the interval is longer than a day, or a time limit is set.";
    "majorCompactionInterval" major_compaction_interval: i64 = "86400", "s", "Interval between major compactions. 0 or -1 disables them.";
    "majorCompactionMaxTimeMillis" major_compaction_max_time_millis: i64 = "-1", "ms", "Time after which a running major compaction starts no further merges. -1 means no limit.";
    "isThrottleByBytes" is_throttle_by_bytes: bool = "false", "", "Throttle segment compaction by compactionRateByBytes instead of compactionRateByEntries.";
    "compactionRateByEntries" compaction_rate_by_entries: Optional = "", "1/s", "Rate limit for segment compaction in entries per second, used if isThrottleByBytes is false. 0 means no limit. It also limits sorting. If empty, compaction gets a share of the disk that grows as the disk fills. BookKeeper's default is 1000.";
    "compactionRateByBytes" compaction_rate_by_bytes: AtLeastOne = "1000000", "bytes/s", "Rate limit for segment compaction in bytes per second, used if isThrottleByBytes is true.";
    "isForceGCAllowWhenNoSpace" is_force_gc_allow_when_no_space: bool = "true", "", "Keep compacting segments while the disk is full, using the space that is kept free for that. If false, writes resume only when whole segments are dead. BookKeeper's default is false.";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Values;

    #[test]
    fn every_default_is_allowed() {
        Standalone::parse(&Values::default()).unwrap();
        ServingKeys::parse(&Values::default()).unwrap();
    }
}
