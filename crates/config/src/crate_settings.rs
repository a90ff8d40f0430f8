//! Converts the parsed configuration keys into the typed settings of the broker, managed-ledger and bookie crates.

use std::time::Duration;

use bookie::{CompactionConfig, CompactionRate, PeriodicCompaction, ScrubConfig};
use broker::scalable::{AutoScalePolicy, ScalableConfig};
use broker::{
    BrokerConfig, DeduplicationConfig, DelayLimits, InactiveMode, InactiveTopics, Listener, RatesConfig,
    ReplicationConfig, TopicCompaction, TopicType,
};
use managed_ledger::formats::NodeCompression;
use managed_ledger::{Carrying, ListConfig, ManagedLedgerConfig, Retention};
use rate_limit::{Rate, Rates};

use super::bookie_keys::{Interval, ScrubRate};
use super::keys::{InactiveTopicMode, Listeners, ReplicationStart, TopicKind};
use super::{Bookie, ConfigError, ServingKeys, Standalone};
use crate::memory::Budget;

/// Converts a limit for which Pulsar uses 0 as "no limit": 0 becomes `None`.
pub fn limit(number: u32) -> Option<u32> {
    (number > 0).then_some(number)
}

fn millis(number: u32) -> Duration {
    Duration::from_millis(u64::from(number))
}

fn minutes(number: u32) -> Duration {
    Duration::from_secs(u64::from(number) * 60)
}

/// Returns the advertised listener for clients that name none. `None` means that the process's own address is
/// advertised.
pub fn first_listener(keys: &ServingKeys) -> Result<Option<&Listener>, ConfigError> {
    let Listeners { by_name, first } = &keys.advertised_listeners;
    match (keys.internal_listener_name.as_str(), first) {
        (_, None) => Ok(None),
        ("", Some(first)) => Ok(by_name.get(first)),
        (name, _) => by_name.get(name).map(Some).ok_or_else(|| ConfigError::NoListener { name: name.to_owned() }),
    }
}

/// Builds the broker's settings. The caller fills in the cluster name and the broker's own names and addresses.
pub fn broker_config(keys: &ServingKeys, budget: &Budget) -> BrokerConfig {
    BrokerConfig {
        listeners: keys.advertised_listeners.by_name.clone(),
        shards: limit(keys.num_io_threads).map(|threads| threads as usize),
        allow_auto_topic_creation: keys.allow_auto_topic_creation,
        auto_topic_creation_type: match keys.allow_auto_topic_creation_type {
            TopicKind::Partitioned => TopicType::Partitioned,
            TopicKind::NonPartitioned => TopicType::NonPartitioned,
        },
        default_num_partitions: keys.default_num_partitions.0,
        max_topics_pattern_chars: keys
            .evaluate_topics_patterns
            .then_some(keys.subscription_pattern_max_length as usize),
        inactive_topics: inactive_topics(keys),
        closes_inactive_topics: keys.close_inactive_topics,
        deletes_inactive_partitioned_topics: keys.delete_inactive_partitioned,
        deletes_configured_topics: keys.given.contains(&"brokerDeleteInactiveTopicsEnabled")
            || keys.delete_inactive_partitioned
            || matches!(keys.delete_inactive_topics_mode, InactiveTopicMode::SubscriptionsCaughtUp),
        dead_letter_retention: Duration::from_secs(u64::from(keys.dead_letter_retention_days) * 86_400),
        max_unacked_messages_per_broker: limit(keys.max_unacked_messages_per_broker)
            .filter(|_| keys.unacked_share_when_blocked > 0.0),
        unacked_share_when_blocked: keys.unacked_share_when_blocked,
        precise_flow_control: keys.precise_flow_control,
        allow_auto_subscription_creation: keys.allow_auto_subscription_creation,
        max_unacked_messages_per_consumer: limit(keys.max_unacked_messages_per_consumer),
        max_unacked_messages_per_subscription: limit(keys.max_unacked_messages_per_subscription),
        schema_compatibility: keys.schema_compatibility_strategy.0,
        allow_auto_update_schema: keys.is_allow_auto_update_schema_enabled,
        encryption_required: keys.encryption_required,
        schema_validation_enforced: keys.is_schema_validation_enforced,
        ack_at_batch_index_level: keys.batch_index_acks,
        dispatcher_max_read_entries: keys.dispatcher_max_read_batch_size.0 as usize,
        dispatcher_max_read_bytes: keys.dispatcher_max_read_size_bytes.0 as usize,
        dispatcher_max_round_robin_entries: keys.dispatcher_max_round_robin_batch_size.0 as usize,
        max_delivery_delay: u64::try_from(keys.max_delivery_delay_ms)
            .ok()
            .filter(|ms| *ms > 0)
            .map(Duration::from_millis),
        delay_bucket_entries: keys.delay_bucket_entries.0 as usize,
        delayed_delivery: keys.delayed_delivery_enabled.then(|| {
            let tick_ms = u64::from(keys.delayed_delivery_tick_time_millis.0);
            let early_ms = if keys.is_delayed_delivery_deliver_at_time_strict { 0 } else { tick_ms };
            DelayLimits { early_ms, tick_ms }
        }),
        active_consumer_failover_delay: millis(keys.active_consumer_failover_delay_time_millis),
        active_consumer_failover_by_hash: keys.active_consumer_failover_consistent_hashing,
        key_shared_ring_points: keys
            .subscription_key_shared_use_consistent_hashing
            .then_some(keys.subscription_key_shared_consistent_hashing_replica_points.0),
        key_shared_look_ahead_per_consumer: keys.key_shared_look_ahead_per_consumer as usize,
        key_shared_look_ahead_per_subscription: keys.key_shared_look_ahead_per_subscription as usize,
        failure_domains: keys.failure_domains_enabled,
        packages: keys.enable_packages_management,
        force_delete_tenant_allowed: keys.force_delete_tenant_allowed,
        force_delete_namespace_allowed: keys.force_delete_namespace_allowed,
        max_tenants: limit(keys.max_tenants),
        max_namespaces_per_tenant: limit(keys.max_namespaces_per_tenant),
        max_topics_per_namespace: limit(keys.max_topics_per_namespace),
        max_partitions_per_topic: limit(keys.max_partitions_per_topic),
        max_producers_per_topic: limit(keys.max_producers_per_topic),
        max_consumers_per_topic: limit(keys.max_consumers_per_topic),
        max_consumers_per_subscription: limit(keys.max_consumers_per_subscription),
        max_subscriptions_per_topic: limit(keys.max_subscriptions_per_topic),
        default_number_of_namespace_bundles: keys.default_number_of_namespace_bundles.0,
        subscription_types_enabled: keys.subscription_types_enabled.0.clone(),
        default_backlog_quota: backlog_quota(keys),
        migration_check_interval: (keys.migration_check_seconds > 0)
            .then(|| Duration::from_secs(u64::from(keys.migration_check_seconds))),
        migration_creates_resources: keys.migration_creates_resources,
        backlog_quota_check_interval: keys
            .is_backlog_quota_check_enabled
            .then(|| Duration::from_secs(u64::from(keys.backlog_quota_check_interval_in_seconds.0))),
        precise_backlog_age: keys.precise_time_based_backlog_quota_check,
        default_message_ttl_seconds: limit(keys.ttl_duration_default_in_seconds),
        message_expiry_check_interval: minutes(keys.message_expiry_check_interval_in_minutes.0),
        subscription_expiration: limit(keys.subscription_expiration_time_minutes).map(minutes),
        subscription_expiry_check_interval: minutes(keys.subscription_expiry_check_interval_in_minutes.0),
        deduplication: deduplication(keys),
        replication: replication(keys),
        scalable: scalable(keys),
        compaction: TopicCompaction {
            threshold_bytes: u64::try_from(keys.compaction_threshold_in_bytes).unwrap_or(0),
            check_interval: Duration::from_secs(u64::from(keys.compaction_monitor_interval_in_seconds.0)),
            retain_keyless: keys.topic_compaction_retain_null_key,
            memory_bytes: budget.topic_compaction,
        },
        rates: rates(keys),
        stats_window: Duration::from_secs(u64::from(keys.stats_update_frequency_in_secs.0)),
        expose_publisher_stats: keys.expose_publisher_stats,
        expose_backlog_ages: keys.expose_backlog_ages,
        exposes_entry_metadata: keys.exposes_entry_metadata,
        strict_subscription_names: keys.strict_subscription_names,
        topic_list_watchers: keys.topic_list_watchers,
        shadow_topics: keys.shadow_topics,
        legacy_json_schemas: keys.legacy_json_schemas,
        authorization: super::authorization::authorization(keys),
        topic_policies: keys.topic_level_policies_enabled,
        max_message_bytes: keys.max_message_size.0 as usize,
        max_concurrent_lookups: keys.max_concurrent_lookup_request.0 as usize,
        max_concurrent_topic_loads: keys.max_concurrent_topic_load_request.0 as usize,
        shutdown_timeout: Duration::from_millis(u64::from(keys.broker_shutdown_timeout_ms.0)),
        keep_alive_interval: Duration::from_secs(u64::from(keys.keep_alive_interval_seconds.0)),
        max_pending_publishes_per_connection: keys.max_pending_publish_requests.0 as usize,
        connection_liveness_check_timeout: Duration::from_millis(u64::from(keys.connection_liveness_check_timeout_ms)),
        max_non_persistent_pending_per_connection: keys.max_concurrent_non_persistent_messages as usize,
        max_publish_buffer_bytes: budget.publish_buffer,
        max_outbound_bytes: budget.outbound_buffer,
        max_topic_bytes: budget.topics,
        max_client_bytes: budget.clients,
        max_session_bytes: budget.sessions,
        ..BrokerConfig::default()
    }
}

/// Fails if the rules for scaling topics contradict each other.
pub fn check_auto_scale(keys: &ServingKeys) -> Result<(), ConfigError> {
    scalable(keys).auto_scale.check().map_err(|rule| ConfigError::AutoScale { rule })
}

fn scalable(keys: &ServingKeys) -> ScalableConfig {
    ScalableConfig {
        enabled: keys.scalable_enabled,
        consumer_grace: Duration::from_secs(keys.scalable_grace_seconds.into()),
        bucket_budget: keys.scalable_bucket_budget.0,
        max_buckets: keys.scalable_max_buckets.0.min(broker::scalable::MAX_BUCKETS),
        survey_interval: Duration::from_secs(keys.scalable_survey_seconds.0.into()),
        load_report_interval: Duration::from_secs(keys.scalable_report_seconds.0.into()),
        load_report_change: keys.scalable_report_change,
        auto_scale: AutoScalePolicy {
            enabled: keys.scaling_enabled,
            min_segments: keys.scaling_min_segments,
            max_segments: keys.scaling_max_segments,
            max_dag_depth: keys.scaling_max_dag_depth,
            split_cooldown_seconds: keys.scaling_split_cooldown_seconds,
            merge_cooldown_seconds: keys.scaling_merge_cooldown_seconds,
            rebucket_cooldown_seconds: keys.scaling_rebucket_cooldown_seconds,
            merge_window_seconds: keys.scaling_merge_window_seconds,
            split_vs_rebucket_min_msg_rate_in_threshold: keys.scaling_split_vs_rebucket_min_msg_rate_in_threshold,
            split_msg_rate_in_threshold: keys.scaling_split_msg_rate_in_threshold,
            split_bytes_rate_in_threshold: keys.scaling_split_bytes_rate_in_threshold,
            split_msg_rate_out_threshold: keys.scaling_split_msg_rate_out_threshold,
            split_bytes_rate_out_threshold: keys.scaling_split_bytes_rate_out_threshold,
            merge_msg_rate_in_threshold: keys.scaling_merge_msg_rate_in_threshold,
            merge_bytes_rate_in_threshold: keys.scaling_merge_bytes_rate_in_threshold,
            merge_msg_rate_out_threshold: keys.scaling_merge_msg_rate_out_threshold,
            merge_bytes_rate_out_threshold: keys.scaling_merge_bytes_rate_out_threshold,
        },
    }
}

fn deduplication(keys: &ServingKeys) -> DeduplicationConfig {
    let seconds = |number| limit(number).map(|seconds| Duration::from_secs(u64::from(seconds)));
    DeduplicationConfig {
        is_enabled: keys.deduplication_enabled,
        snapshot_entries: u64::from(keys.deduplication_entries_interval.0),
        snapshot_interval: seconds(keys.deduplication_snapshot_interval_seconds),
        snapshot_check_interval: seconds(keys.deduplication_snapshot_frequency_in_seconds),
        max_producers: keys.deduplication_max_number_of_producers.0 as usize,
        forget_producers_after: minutes(keys.deduplication_producer_inactivity_timeout_minutes.0),
    }
}

fn replication(keys: &ServingKeys) -> ReplicationConfig {
    let seconds = |seconds: u32| Duration::from_secs(seconds.into());
    ReplicationConfig {
        window_entries: keys.replication_window_entries.0 as usize,
        window_bytes: keys.replication_window_bytes.0 as usize,
        connections_per_broker: keys.replication_connections.0 as usize,
        starts_at_earliest: keys.replication_start_at == ReplicationStart::Earliest,
        creates_remote_topics: keys.replication_creates_topics,
        check_interval: limit(keys.replication_check_seconds).map(seconds),
        rates: Rates {
            messages: Rate::per_second(keys.replicator_rate_msgs),
            bytes: Rate::per_second(keys.replicator_rate_bytes),
        },
        has_metrics: keys.replication_metrics,
        replicates_subscriptions: keys.replicated_subscriptions,
        snapshot_interval: Duration::from_millis(keys.replicated_snapshot_interval_ms.0.into()),
        snapshot_timeout: seconds(keys.replicated_snapshot_timeout_seconds.0),
        max_cached_snapshots: keys.replicated_snapshots_cached.0 as usize,
    }
}

fn rates(keys: &ServingKeys) -> RatesConfig {
    let rates = |messages, bytes| Rates { messages: Rate::per_second(messages), bytes: Rate::per_second(bytes) };
    RatesConfig {
        publish: rates(keys.max_publish_rate_msgs, keys.max_publish_rate_bytes),
        publish_per_topic: rates(keys.max_publish_rate_per_topic_msgs, keys.max_publish_rate_per_topic_bytes),
        dispatch: rates(keys.dispatch_rate_msgs, keys.dispatch_rate_bytes),
        dispatch_per_topic: rates(keys.dispatch_rate_per_topic_msgs, keys.dispatch_rate_per_topic_bytes),
        dispatch_per_subscription: rates(
            keys.dispatch_rate_per_subscription_msgs,
            keys.dispatch_rate_per_subscription_bytes,
        ),
        dispatch_is_relative: keys.dispatch_rate_is_relative,
        dispatch_counts_batches: keys.dispatch_rate_counts_batches,
        dispatch_without_backlog: keys.dispatch_rate_without_backlog,
        subscribe: Rate::new(keys.subscribe_rate, i64::from(keys.subscribe_rate_period.0)),
    }
}

fn inactive_topics(keys: &ServingKeys) -> Option<InactiveTopics> {
    let check_interval = keys.delete_inactive_topics_frequency_seconds.0;
    let after = keys.delete_inactive_topics_after_seconds.0.unwrap_or(check_interval);
    (keys.delete_inactive_topics || keys.close_inactive_topics).then(|| InactiveTopics {
        mode: match keys.delete_inactive_topics_mode {
            InactiveTopicMode::NoSubscriptions => InactiveMode::WithoutSubscriptions,
            InactiveTopicMode::SubscriptionsCaughtUp => InactiveMode::CaughtUp,
        },
        check_interval: Duration::from_secs(u64::from(check_interval)),
        max_inactive_duration: Duration::from_secs(u64::from(after)),
    })
}

fn backlog_quota(keys: &ServingKeys) -> broker::api::BacklogQuota {
    broker::api::BacklogQuota {
        limit_bytes: match keys.backlog_quota_default_limit_gb.0 {
            gibibytes if gibibytes > 0.0 => (gibibytes * f64::from(1 << 30)) as i64,
            _ => keys.backlog_quota_default_limit_bytes,
        },
        limit_seconds: keys.backlog_quota_default_limit_second,
        policy: keys.backlog_quota_default_retention_policy.0,
    }
}

/// Builds the segment compaction settings for the bookie embedded in `hulse standalone`.
pub fn compaction_config(keys: &Standalone, budget: &Budget) -> CompactionConfig {
    CompactionConfig {
        minor: PeriodicCompaction::from_keys(
            keys.minor_compaction_threshold.0,
            keys.minor_compaction_interval,
            keys.minor_compaction_max_time_millis,
        ),
        major: PeriodicCompaction::from_keys(
            keys.major_compaction_threshold.0,
            keys.major_compaction_interval,
            keys.major_compaction_max_time_millis,
        ),
        rate: compaction_rate(
            keys.is_throttle_by_bytes.then_some(keys.compaction_rate_by_bytes.0),
            keys.compaction_rate_by_entries.0,
        ),
        when_full: keys.is_force_gc_allow_when_no_space,
        memory_bytes: budget.compaction,
        ..CompactionConfig::default()
    }
}

impl Standalone {
    /// The schedule and the rate of scrubbing, unless it is disabled.
    pub fn scrubbing(&self) -> Option<ScrubConfig> {
        scrubbing(self.local_scrub_interval, self.local_scrub_bytes_per_second)
    }
}

impl Bookie {
    /// The schedule and the rate of scrubbing, unless it is disabled.
    pub fn scrubbing(&self) -> Option<ScrubConfig> {
        scrubbing(self.local_scrub_interval, self.local_scrub_bytes_per_second)
    }

    /// The rate limit of segment compaction.
    pub fn compaction_rate(&self) -> CompactionRate {
        let by_bytes = self.is_throttle_by_bytes.then_some(self.compaction_rate_by_bytes);
        compaction_rate(by_bytes, self.compaction_rate_by_entries.0)
    }
}

fn scrubbing(Interval(seconds): Interval, ScrubRate(rate): ScrubRate) -> Option<ScrubConfig> {
    let interval = Duration::from_secs(seconds?);
    let first_after = ScrubConfig::default().first_after.min(interval);
    Some(ScrubConfig { interval, bytes_per_second: rate.into(), first_after })
}

/// `by_bytes` is `compactionRateByBytes` if `isThrottleByBytes` is set, and `by_entries` is `compactionRateByEntries`.
fn compaction_rate(by_bytes: Option<u32>, by_entries: Option<u32>) -> CompactionRate {
    match (by_bytes, by_entries) {
        (Some(0), _) | (None, Some(0)) => CompactionRate::Unlimited,
        (Some(bytes), _) => CompactionRate::BytesPerSecond(bytes.into()),
        (None, Some(entries)) => CompactionRate::EntriesPerSecond(entries.into()),
        (None, None) => CompactionRate::Adaptive,
    }
}

/// Builds the default managed ledger settings: rollover, retention and cursor persistence.
pub fn managed_ledger_config(keys: &ServingKeys) -> ManagedLedgerConfig {
    let rate = keys.managed_ledger_default_mark_delete_rate_limit;
    ManagedLedgerConfig {
        max_entries_per_ledger: u64::from(keys.managed_ledger_max_entries_per_ledger.0),
        max_bytes_per_ledger: u64::from(keys.managed_ledger_max_size_per_ledger_mbytes.0) << 20,
        min_rollover_time: minutes(keys.managed_ledger_min_ledger_rollover_time_minutes),
        max_rollover_time: minutes(keys.managed_ledger_max_ledger_rollover_time_minutes.0),
        retention: Retention::from_policy(keys.default_retention_time_in_minutes, keys.default_retention_size_in_mb),
        carrying: if keys.carries_remainders { Carrying::OnRequest } else { Carrying::Never },
        list: ListConfig {
            compression: NodeCompression {
                codec: keys.ledger_list_codec,
                threshold_bytes: keys.ledger_list_threshold_bytes,
            },
            max_node_bytes: Some(keys.ledger_list_max_bytes).filter(|bytes| *bytes > 0),
        },
        cursor_compression: NodeCompression { codec: keys.cursor_codec, threshold_bytes: keys.cursor_threshold_bytes },
        lazy_cursor_interval: ManagedLedgerConfig::interval_of_rate(rate),
        max_entries_per_cursor_ledger: u64::from(keys.managed_ledger_cursor_max_entries_per_ledger.0),
        cursor_rollover_time: Duration::from_secs(u64::from(keys.managed_ledger_cursor_rollover_time_in_seconds.0)),
        skips_lost_entries: keys.auto_skip_non_recoverable_data,
        // No Java broker takes over from a standalone server.
        repeats_cursor_state: false,
        ..ManagedLedgerConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProcessKind, Values};

    #[test]
    fn advertised_listeners_are_selected_by_name() {
        let check = |sets: &[&str], expected: Result<Option<&str>, &str>| {
            let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
            let values = Values::collect(ProcessKind::Standalone, None, std::iter::empty(), &sets).unwrap();
            let url = ServingKeys::parse(&values).and_then(|keys| {
                Ok(first_listener(&keys)?.map(|first| first.broker_service_url.clone().unwrap_or_default()))
            });
            match (url, expected) {
                (Ok(url), Ok(expected)) => assert_eq!(url.as_deref(), expected, "{sets:?}"),
                (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
                (url, _) => panic!("{sets:?}: {url:?}"),
            }
        };
        let two = "advertisedListeners=in:pulsar://10.0.0.5:6650, out:pulsar://[::1]:6651,out:http://example.com:80";
        check(&[], Ok(None));
        check(&[two], Ok(Some("pulsar://10.0.0.5:6650")));
        check(&[two, "internalListenerName=out"], Ok(Some("pulsar://[::1]:6651")));
        check(&[two, "internalListenerName=no"], Err("`no`"));
        check(&["internalListenerName=in"], Ok(None));
        for wrong in ["pulsar://a:1", "a:pulsar://b", "a:pulsar://b:1,a:pulsar://c:1", "a:ftp://b:1", "a:pulsar://:1"] {
            check(&[&format!("advertisedListeners={wrong}")], Err("expected NAME:pulsar://HOST:PORT"));
        }
    }

    #[test]
    fn compaction_adapts_its_rate_unless_one_is_set() {
        for (set, expected) in [
            ("compactionRateByEntries=", CompactionRate::Adaptive),
            ("compactionRateByEntries=1000", CompactionRate::EntriesPerSecond(1000)),
            ("compactionRateByEntries=0", CompactionRate::Unlimited),
            ("isThrottleByBytes=true", CompactionRate::BytesPerSecond(1_000_000)),
        ] {
            let sets = [set.to_owned()];
            let values = crate::Values::collect(crate::ProcessKind::Standalone, None, std::iter::empty(), &sets);
            let keys = Standalone::parse(&values.unwrap()).unwrap();
            let config = compaction_config(&keys, &Budget::divide(crate::memory::ByteSize(384 << 20)));
            assert_eq!((config.rate, config.when_full), (expected, true), "{set}");
        }
    }

    #[test]
    fn the_legacy_backlog_limit_wins_if_it_is_set() {
        for (sets, limit_bytes) in [
            ("", -1),
            ("backlogQuotaDefaultLimitGB=-1", -1),
            ("backlogQuotaDefaultLimitBytes=1000 backlogQuotaDefaultLimitGB=0", 1000),
            ("backlogQuotaDefaultLimitBytes=1000 backlogQuotaDefaultLimitGB=0.5", 1 << 29),
        ] {
            let all: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
            let values = Values::collect(ProcessKind::Standalone, None, std::iter::empty(), &all).unwrap();
            assert_eq!(backlog_quota(&ServingKeys::parse(&values).unwrap()).limit_bytes, limit_bytes, "{sets}");
        }
    }
}
