//! What clients are served with, by `hulse standalone` and `hulse broker` alike; and the keys of the former alone.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};

use broker::Listener;
use broker::door::{BacklogPolicy, SchemaCompatibility};

use super::authorization::{Provider, Roles};
use super::table::{AtLeastOne, BindAddress, Host, Optional, Parse, Threshold, keys};

/// Bytes of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageBytes(pub u32);

impl Parse for MessageBytes {
    const EXPECTED: &'static str = "bytes from 1 to 1073741824";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|bytes| (1..=1 << 30).contains(bytes)).map(Self)
    }
}

/// Names of subscription types, separated by commas.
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

/// What an automatically created topic becomes.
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

/// Which topics count as inactive.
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

/// What happens while a backlog is over its quota.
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

/// Ports beside the usual ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bindings(pub Vec<Binding>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    pub listener: String,
    pub address: SocketAddr,
    pub is_web: bool,
    pub is_secured: bool,
}

impl Parse for Bindings {
    const EXPECTED: &'static str = Listeners::EXPECTED;
    fn parse(text: &str) -> Option<Self> {
        let one = |item: &str| {
            let (listener, url) = item.split_once(':')?;
            let (scheme, place) = url.split_once("://")?;
            let (is_web, is_secured) = match scheme {
                "pulsar" => (false, false),
                "pulsar+ssl" => (false, true),
                "http" => (true, false),
                "https" => (true, true),
                _ => return None,
            };
            let address = place.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
            Some(Binding { listener: listener.to_owned(), address, is_web, is_secured })
        };
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(one).collect::<Option<_>>().map(Self)
    }
}

/// Addresses of a broker by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listeners {
    pub by_name: BTreeMap<String, Listener>,
    /// The name that was given first.
    pub first: Option<String>,
}

impl Parse for Listeners {
    const EXPECTED: &'static str =
        "NAME:pulsar://HOST:PORT, with commas between several; also http://, pulsar+ssl://, https://";
    fn parse(text: &str) -> Option<Self> {
        let mut listeners = Self::default();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, url) = item.split_once(':')?;
            let (scheme, place) = url.split_once("://")?;
            let (host, port) = place.rsplit_once(':')?;
            let is_place = port.parse::<u16>().is_ok() && Host::parse(host)?.before_port().is_some();
            let listener = listeners.by_name.entry(name.to_owned()).or_default();
            let field = match scheme {
                "pulsar" => &mut listener.broker_service_url,
                "pulsar+ssl" => &mut listener.broker_service_url_tls,
                "http" => &mut listener.broker_http_url,
                "https" => &mut listener.broker_https_url,
                _ => return None,
            };
            // Two of a kind under one name would hide one another.
            if field.replace(url.to_owned()).is_some() || !is_place {
                return None;
            }
            listeners.first.get_or_insert_with(|| name.to_owned());
        }
        Some(listeners)
    }
}

/// Gibibytes; up to 0: not set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Gibibytes(pub f64);

impl Parse for Gibibytes {
    const EXPECTED: &'static str = "a number, 0 or less for none";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number: &f64| number.is_finite()).map(Self)
    }
}

/// What a new version of a schema must be able to read, or be read by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaStrategy(pub SchemaCompatibility);

impl Parse for SchemaStrategy {
    const EXPECTED: &'static str = "ALWAYS_INCOMPATIBLE, ALWAYS_COMPATIBLE, BACKWARD, FORWARD, FULL, BACKWARD_TRANSITIVE, \
                                    FORWARD_TRANSITIVE or FULL_TRANSITIVE";
    fn parse(text: &str) -> Option<Self> {
        SchemaCompatibility::from_name(text).map(Self)
    }
}

keys! {
    /// Every key about serving clients that both processes act on.
    Serving;
    "brokerServicePort" broker_service_port: u16 = "6650", "port", "binary protocol; 0 takes a free port";
    "webServicePort" web_service_port: u16 = "8080", "port", "admin REST, health and metrics over HTTP; 0 takes a free port";
    "advertisedListeners" advertised_listeners: Listeners = "", "name:url,…", "further addresses that clients may ask for by name, as external:pulsar://pulsar.example.com:6650; the first is also told to those that ask for none";
    "bindAddresses" bind_addresses: Bindings = "", "name:url,…", "further ports, as external:pulsar://0.0.0.0:16650; clients of the binary protocol there are told the advertised listener of that name. Limits of connections count for each name";
    "internalListenerName" internal_listener_name: String = "", "name", "the one of them that is told to those; empty: the first";
    "numIOThreads" num_io_threads: u32 = "0", "threads", "shards that own topics and connections; 0: one per core";
    "maxMessageSize" max_message_size: MessageBytes = "5242880", "bytes", "largest message, metadata included";
    "keepAliveIntervalSeconds" keep_alive_interval_seconds: AtLeastOne = "30", "s", "how often each side checks that the other is alive";
    "brokerMaxConnections" broker_max_connections: u32 = "0", "connections", "limit over all clients; 0: none";
    "brokerMaxConnectionsPerIp" broker_max_connections_per_ip: u32 = "0", "connections", "limit for one address; 0: none";
    "maxPendingPublishRequestsPerConnection" max_pending_publish_requests: AtLeastOne = "1000", "publishes", "a connection with more in flight is not read until half are done";
    "maxConcurrentNonPersistentMessagePerConnection" max_concurrent_non_persistent_messages: u32 = "1000", "messages", "a connection with more messages to non-persistent topics in flight has further ones dropped";
    "connectionLivenessCheckTimeoutMillis" connection_liveness_check_timeout_ms: u32 = "5000", "ms", "how long a connection may take to say that it is there when another wants the name of its producer; 0: it is not asked";
    "maxConcurrentLookupRequest" max_concurrent_lookup_request: AtLeastOne = "50000", "requests", "more lookups at once are answered TooManyRequests";
    "maxConcurrentTopicLoadRequest" max_concurrent_topic_load_request: AtLeastOne = "5000", "topics", "so many are opened at once, shared out among the threads; others wait";
    "enableBrokerSideSubscriptionPatternEvaluation" evaluate_topics_patterns: bool = "true", "", "lists of topics are filtered here, and clients hear at once of new topics that match";
    "subscriptionPatternMaxLength" subscription_pattern_max_length: u32 = "50", "characters", "longer patterns are left to the client";
    "allowAutoTopicCreation" allow_auto_topic_creation: bool = "true", "", "topics come into being on first use";
    "allowAutoTopicCreationType" allow_auto_topic_creation_type: TopicKind = "non-partitioned", "", "what such a topic becomes";
    "defaultNumPartitions" default_num_partitions: AtLeastOne = "1", "partitions", "of automatically created partitioned topics";
    "allowAutoSubscriptionCreation" allow_auto_subscription_creation: bool = "true", "", "subscriptions come into being on first use";
    "brokerDeleteInactiveTopicsEnabled" delete_inactive_topics: bool = "true", "", "topics that nobody uses and nothing has to be retained of are deleted";
    "brokerDeleteInactiveTopicsFrequencySeconds" delete_inactive_topics_frequency_seconds: AtLeastOne = "60", "s", "how often they are looked for";
    "brokerDeleteInactiveTopicsMode" delete_inactive_topics_mode: InactiveTopicMode = "delete_when_no_subscriptions", "", "what must not be left besides connections: any subscription, or (delete_when_subscriptions_caught_up) any with a backlog";
    "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds" delete_inactive_topics_after_seconds: Optional = "", "s", "how long a topic has to be inactive; empty: as long as the interval of looking";
    "defaultNumberOfNamespaceBundles" default_number_of_namespace_bundles: AtLeastOne = "4", "bundles", "of a namespace whose creator says nothing";
    "maxTenants" max_tenants: u32 = "0", "tenants", "more are not created; 0: no limit";
    "maxNamespacesPerTenant" max_namespaces_per_tenant: u32 = "0", "namespaces", "more are not created; 0: no limit";
    "maxTopicsPerNamespace" max_topics_per_namespace: u32 = "0", "topics", "more are not created, partitions counted one by one; 0: no limit; a policy of namespaces, too";
    "maxNumPartitionsPerPartitionedTopic" max_partitions_per_topic: u32 = "0", "partitions", "more are refused; 0: no limit";
    "maxPublishRatePerTopicInMessages" max_publish_rate_per_topic_msgs: i64 = "0", "messages/s", "that the producers of a topic may send together; who sends more waits; 0: no limit; a policy of namespaces, too";
    "maxPublishRatePerTopicInBytes" max_publish_rate_per_topic_bytes: i64 = "0", "bytes/s", "the same in bytes";
    "brokerPublisherThrottlingMaxMessageRate" max_publish_rate_msgs: i64 = "0", "messages/s", "that all producers may send together; 0: no limit";
    "brokerPublisherThrottlingMaxByteRate" max_publish_rate_bytes: i64 = "0", "bytes/s", "the same in bytes";
    "dispatchThrottlingRateInMsg" dispatch_rate_msgs: i64 = "0", "messages/s", "that all consumers are sent together; 0: no limit";
    "dispatchThrottlingRateInByte" dispatch_rate_bytes: i64 = "0", "bytes/s", "the same in bytes";
    "dispatchThrottlingRatePerTopicInMsg" dispatch_rate_per_topic_msgs: i64 = "0", "messages/s", "that the consumers of a topic are sent together; 0: no limit; a policy of namespaces, too";
    "dispatchThrottlingRatePerTopicInByte" dispatch_rate_per_topic_bytes: i64 = "0", "bytes/s", "the same in bytes";
    "dispatchThrottlingRatePerSubscriptionInMsg" dispatch_rate_per_subscription_msgs: i64 = "0", "messages/s", "that the consumers of a subscription are sent together; 0: no limit; a policy of namespaces, too";
    "dispatchThrottlingRatePerSubscriptionInByte" dispatch_rate_per_subscription_bytes: i64 = "0", "bytes/s", "the same in bytes";
    "dispatchThrottlingRateRelativeToPublishRate" dispatch_rate_is_relative: bool = "false", "", "the limits of topics and subscriptions come on top of what is published";
    "dispatchThrottlingOnBatchMessageEnabled" dispatch_rate_counts_batches: bool = "false", "", "a batch counts as one message for the limits of sending to consumers";
    "dispatchThrottlingOnNonBacklogConsumerEnabled" dispatch_rate_without_backlog: bool = "true", "", "those limits also hold for subscriptions with fewer than 1000 entries before them";
    "subscribeThrottlingRatePerConsumer" subscribe_rate: i64 = "0", "attempts", "of one consumer to subscribe to a topic within the next; more are refused; 0: no limit; a policy of namespaces, too";
    "subscribeRatePeriodPerConsumerInSecond" subscribe_rate_period: AtLeastOne = "30", "s", "how long attempts are counted together";
    "maxProducersPerTopic" max_producers_per_topic: u32 = "0", "producers", "more are refused; 0: no limit; a policy of namespaces, too";
    "maxConsumersPerTopic" max_consumers_per_topic: u32 = "0", "consumers", "the same for consumers";
    "maxConsumersPerSubscription" max_consumers_per_subscription: u32 = "0", "consumers", "the same for one subscription";
    "maxSubscriptionsPerTopic" max_subscriptions_per_topic: u32 = "0", "subscriptions", "more are refused; 0: no limit; a policy of namespaces, too";
    "subscriptionTypesEnabled" subscription_types_enabled: SubscriptionTypes = "Exclusive,Shared,Failover,Key_Shared", "", "types that consumers may ask for; a policy of namespaces, too";
    "failureDomainsEnabled" failure_domains_enabled: bool = "false", "", "namespaces of an anti-affinity group go to different failure domains, not only to different brokers";
    "enablePackagesManagement" enable_packages_management: bool = "false", "", "packages can be uploaded and downloaded, each within `httpMaxRequestSize`";
    "forceDeleteTenantAllowed" force_delete_tenant_allowed: bool = "false", "", "a tenant may be deleted together with its namespaces and topics";
    "forceDeleteNamespaceAllowed" force_delete_namespace_allowed: bool = "false", "", "a namespace may be deleted together with its topics";
    "backlogQuotaCheckEnabled" is_backlog_quota_check_enabled: bool = "true", "", "backlogs are checked against their quotas now and then; else only when a producer comes";
    "backlogQuotaCheckIntervalInSeconds" backlog_quota_check_interval_in_seconds: AtLeastOne = "60", "s", "how often that is";
    "backlogQuotaDefaultLimitBytes" backlog_quota_default_limit_bytes: i64 = "-1", "bytes", "how much the slowest subscription of a topic may leave unacknowledged; -1: no limit; a policy of namespaces, too";
    "backlogQuotaDefaultLimitGB" backlog_quota_default_limit_gb: Gibibytes = "-1", "GiB", "older form of the same, which counts if it is above 0";
    "backlogQuotaDefaultLimitSecond" backlog_quota_default_limit_second: i64 = "-1", "s", "how old the first unacknowledged message may be; 0 or -1: no limit; a policy of namespaces, too";
    "backlogQuotaDefaultRetentionPolicy" backlog_quota_default_retention_policy: QuotaPolicy = "producer_request_hold", "", "what happens beyond that: producers wait, producers fail (producer_exception), or the oldest messages count as acknowledged (consumer_backlog_eviction)";
    "preciseTimeBasedBacklogQuotaCheck" precise_time_based_backlog_quota_check: bool = "false", "", "the first unacknowledged message is looked up for its age whenever a producer comes; else only at each check";
    "ttlDurationDefaultInSeconds" ttl_duration_default_in_seconds: u32 = "0", "s", "messages older than this count as acknowledged; 0: none do; a policy of namespaces, too";
    "messageExpiryCheckIntervalInMinutes" message_expiry_check_interval_in_minutes: AtLeastOne = "5", "min", "how often old messages are looked for";
    "subscriptionExpirationTimeMinutes" subscription_expiration_time_minutes: u32 = "0", "min", "a subscription that has had no consumer for so long is deleted with its backlog; 0: none is; a policy of namespaces, too";
    "subscriptionExpiryCheckIntervalInMinutes" subscription_expiry_check_interval_in_minutes: AtLeastOne = "5", "min", "how often such subscriptions are looked for";
    "brokerDeduplicationEnabled" deduplication_enabled: bool = "false", "", "messages that are stored already are not stored again, but for encrypted batches of which only a part is; a policy of namespaces, too";
    "brokerDeduplicationEntriesInterval" deduplication_entries_interval: AtLeastOne = "1000", "entries", "what is known of producers is written down after so many; after a crash the entries since then are read again";
    "brokerDeduplicationSnapshotIntervalSeconds" deduplication_snapshot_interval_seconds: u32 = "120", "s", "and after that time; 0: only so; a policy of namespaces, too";
    "brokerDeduplicationSnapshotFrequencyInSeconds" deduplication_snapshot_frequency_in_seconds: u32 = "120", "s", "how often that time is looked at; 0: never";
    "brokerDeduplicationMaxNumberOfProducers" deduplication_max_number_of_producers: AtLeastOne = "10000", "producers", "of a topic that are remembered; those unused for longest are forgotten";
    "brokerDeduplicationProducerInactivityTimeoutMinutes" deduplication_producer_inactivity_timeout_minutes: AtLeastOne = "360", "min", "how long a producer that has left is remembered";
    "brokerServiceCompactionThresholdInBytes" compaction_threshold_in_bytes: i64 = "0", "bytes", "a topic is compacted when so much has come since the last time; 0: only when somebody asks for it; a policy of namespaces, too";
    "brokerServiceCompactionMonitorIntervalInSeconds" compaction_monitor_interval_in_seconds: AtLeastOne = "60", "s", "how often that is looked at";
    "topicCompactionRetainNullKey" topic_compaction_retain_null_key: bool = "false", "", "compacted topics keep messages without a key";
    "statsUpdateFrequencyInSecs" stats_update_frequency_in_secs: AtLeastOne = "60", "s", "how long rates are measured over";
    "exposeTopicLevelMetricsInPrometheus" expose_topic_level_metrics: bool = "true", "", "/metrics has series for each topic and subscription; else one sum for each namespace";
    "exposeConsumerLevelMetricsInPrometheus" expose_consumer_level_metrics: bool = "false", "", "and for each consumer";
    "exposeBundlesMetricsInPrometheus" expose_bundles_metrics: bool = "false", "", "series with the load of each bundle";
    "exposeProducerLevelMetricsInPrometheus" expose_producer_level_metrics: bool = "false", "", "and for each producer";
    "exposePublisherStats" expose_publisher_stats: bool = "true", "", "statistics of topics show their producers";
    "topicLevelPoliciesEnabled" topic_level_policies_enabled: bool = "true", "", "topics may have policies of their own, beside those of their namespace";
    "schemaCompatibilityStrategy" schema_compatibility_strategy: SchemaStrategy = "FULL", "", "what a new version of a schema must fulfil, where the namespace does not say";
    "isAllowAutoUpdateSchemaEnabled" is_allow_auto_update_schema_enabled: bool = "true", "", "producers may bring new versions of a schema, where the namespace does not say";
    "encryptionRequireOnProducer" encryption_required: bool = "false", "", "topics take encrypted messages only, whatever their namespace says";
    "isSchemaValidationEnforced" is_schema_validation_enforced: bool = "false", "", "a topic with a schema takes no producers without one";
    "maxActiveTransactionsPerCoordinator" max_active_transactions: u32 = "0", "transactions", "that may be open at the same time; 0: no limit";
    "acknowledgmentAtBatchIndexLevelEnabled" batch_index_acks: bool = "false", "", "remember which messages of a batch were acknowledged";
    "maxUnackedMessagesPerConsumer" max_unacked_messages_per_consumer: u32 = "50000", "messages", "a shared consumer with more gets none until it acknowledges; 0: no limit";
    "maxUnackedMessagesPerSubscription" max_unacked_messages_per_subscription: u32 = "200000", "messages", "the same for a shared subscription; 0: no limit";
    "dispatcherMaxReadBatchSize" dispatcher_max_read_batch_size: AtLeastOne = "100", "entries", "most entries of one read for a subscription";
    "dispatcherMaxReadSizeBytes" dispatcher_max_read_size_bytes: AtLeastOne = "5242880", "bytes", "most bytes of one read for a subscription";
    "dispatcherMaxRoundRobinBatchSize" dispatcher_max_round_robin_batch_size: AtLeastOne = "20", "entries", "most entries to one shared consumer before the next has its turn";
    "delayedDeliveryEnabled" delayed_delivery_enabled: bool = "true", "", "messages with a time are kept from shared and key_shared consumers until then";
    "delayedDeliveryTickTimeMillis" delayed_delivery_tick_time_millis: AtLeastOne = "1000", "ms", "how exact that is";
    "delayedDeliveryMaxDelayInMillis" max_delivery_delay_ms: i64 = "0", "ms", "messages with a longer delay are refused; 0: no limit";
    "delayedDeliveryMinIndexCountPerBucket" delay_bucket_entries: AtLeastOne = "50000", "entries", "with so many delayed messages in memory a subscription writes their times into a ledger; more than 100000 count as 100000";
    "isDelayedDeliveryDeliverAtTimeStrict" is_delayed_delivery_deliver_at_time_strict: bool = "false", "", "never before the time, instead of up to a tick before";
    "activeConsumerFailoverDelayTimeMillis" active_consumer_failover_delay_time_millis: u32 = "1000", "ms", "how long a failover subscription waits for late acknowledgements before another consumer is active";
    "activeConsumerFailoverConsistentHashing" active_consumer_failover_consistent_hashing: bool = "false", "", "failover subscriptions of partitions choose the active consumer by hash, too";
    "subscriptionKeySharedUseConsistentHashing" subscription_key_shared_use_consistent_hashing: bool = "true", "", "key_shared subscriptions spread keys over a ring; false: whoever comes takes half of the largest range";
    "subscriptionKeySharedConsistentHashingReplicaPoints" subscription_key_shared_consistent_hashing_replica_points: AtLeastOne = "100", "points", "of each consumer on that ring";
    "keySharedLookAheadMsgInReplayThresholdPerConsumer" key_shared_look_ahead_per_consumer: u32 = "2000", "entries", "for each consumer, how many a key_shared subscription may pass over because their consumer cannot take them; 0: see the next";
    "keySharedLookAheadMsgInReplayThresholdPerSubscription" key_shared_look_ahead_per_subscription: u32 = "20000", "entries", "the same over all its consumers; both 0: as many as may be unacknowledged";
    "managedLedgerMaxEntriesPerLedger" managed_ledger_max_entries_per_ledger: AtLeastOne = "50000", "entries", "a ledger with more is closed and a new one begun";
    "managedLedgerMaxSizePerLedgerMbytes" managed_ledger_max_size_per_ledger_mbytes: AtLeastOne = "2048", "MiB", "the same by size";
    "managedLedgerMinLedgerRolloverTimeMinutes" managed_ledger_min_ledger_rollover_time_minutes: u32 = "10", "min", "no ledger is closed for its size before this age";
    "managedLedgerMaxLedgerRolloverTimeMinutes" managed_ledger_max_ledger_rollover_time_minutes: AtLeastOne = "240", "min", "a ledger of this age is closed";
    "autoSkipNonRecoverableData" auto_skip_non_recoverable_data: bool = "false", "", "subscriptions go on behind entries that are lost or damaged, which count as acknowledged; else they stop there";
    "managedLedgerDefaultMarkDeleteRateLimit" managed_ledger_default_mark_delete_rate_limit: f64 = "1.0", "1/s", "cursor writes for acknowledgements without a receipt; those with one are always written at once";
    "managedLedgerCursorMaxEntriesPerLedger" managed_ledger_cursor_max_entries_per_ledger: AtLeastOne = "50000", "entries", "a cursor's ledger with more is replaced";
    "managedLedgerCursorRolloverTimeInSeconds" managed_ledger_cursor_rollover_time_in_seconds: AtLeastOne = "14400", "s", "the same by age";
    "defaultRetentionTimeInMinutes" default_retention_time_in_minutes: i64 = "0", "min", "how long consumed messages are kept; -1: for ever";
    "defaultRetentionSizeInMB" default_retention_size_in_mb: i64 = "0", "MiB", "how much of what was consumed is kept; -1: all";
    "brokerShutdownTimeoutMs" broker_shutdown_timeout_ms: AtLeastOne = "60000", "ms", "how long a clean stop may take before it is cut short";
    "authorizationEnabled" authorization_enabled: bool = "false", "", "everybody may do only what he has a right to: grants of namespaces and topics, admins of tenants, super-users; needs authenticationEnabled";
    "authorizationProvider" authorization_provider: Provider = "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider", "class", "whose rules count; there are no others";
    "superUserRoles" super_user_roles: Roles = "", "role,…", "roles that may do everything";
    "authorizationAllowWildcardsMatching" authorization_allow_wildcards_matching: bool = "false", "", "grants to roles like abc* or *abc hold for all that begin or end so";
    "webSocketMaxTextFrameSize" web_socket_max_frame_bytes: AtLeastOne = "1048576", "bytes", "that one text of a WebSocket may have";
    "webSocketSessionIdleTimeoutMillis" web_socket_idle_timeout_ms: AtLeastOne = "300000", "ms", "a WebSocket without a word in either direction for so long is closed";
    "webSocketPingDurationSeconds" web_socket_ping_seconds: i64 = "-1", "s", "how often WebSockets are pinged; 0 or less: never";
    "statusFilePath" status_file_path: String = "", "path", "/status.html answers OK only while this file exists; empty: always";
}

keys! {
    /// The other keys that `hulse standalone` acts on: where it is, and the storage in it.
    Standalone;
    "clusterName" cluster_name: String = "standalone", "", "name of the cluster this node forms";
    "bindAddress" bind_address: BindAddress = "127.0.0.1", "address", "where to listen (the original: 0.0.0.0, also where nobody is asked who he is)";
    "advertisedAddress" advertised_address: Host = "", "host", "host that clients are told; empty: localhost if bound to loopback, else the bound address";
    "webSocketServiceEnabled" web_sockets: bool = "true", "", "producers, consumers and readers over WebSockets, below /ws of the HTTP port";
    "transactionCoordinatorEnabled" transactions: bool = "true", "", "clients may produce and acknowledge in transactions (the original: false)";
    "journalCommitOnIoThreads" commit_on_io_threads: bool = "true", "", "a thread of clients with nothing else to do syncs a few messages itself, while syncs take less than a millisecond; false: it never waits for the disk (not in the original)";
    "minorCompactionThreshold" minor_compaction_threshold: Threshold = "0.2", "", "files of the log of which less than this share lives are merged, often; 0 or less: never";
    "minorCompactionInterval" minor_compaction_interval: i64 = "3600", "s", "how often; 0 or -1: never";
    "minorCompactionMaxTimeMillis" minor_compaction_max_time_millis: i64 = "-1", "ms", "how long one such compaction begins further merges; -1: until it is done";
    "majorCompactionThreshold" major_compaction_threshold: Threshold = "0.5", "", "the same, rarely";
    "majorCompactionInterval" major_compaction_interval: i64 = "86400", "s", "how often; 0 or -1: never";
    "majorCompactionMaxTimeMillis" major_compaction_max_time_millis: i64 = "-1", "ms", "how long one such compaction begins further merges; -1: until it is done";
    "isThrottleByBytes" is_throttle_by_bytes: bool = "false", "", "compaction is held to compactionRateByBytes instead of compactionRateByEntries";
    "compactionRateByEntries" compaction_rate_by_entries: AtLeastOne = "1000", "1/s", "entries that compaction moves";
    "compactionRateByBytes" compaction_rate_by_bytes: AtLeastOne = "1000000", "bytes/s", "bytes that compaction moves";
    "isForceGCAllowWhenNoSpace" is_force_gc_allow_when_no_space: bool = "false", "", "compaction goes on while the disk is full, out of half of what is kept free then";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Values;

    #[test]
    fn every_default_is_allowed() {
        Standalone::parse(&Values::default()).unwrap();
        Serving::parse(&Values::default()).unwrap();
    }
}
