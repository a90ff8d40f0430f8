//! The table of topic-related metric families, and how the values of each are read. In Prometheus, a family is all the
//! values with one metric name.

use broker::stats::{
    ConsumerMetrics, ProducerMetrics, ReplicationMetrics, StorageMetrics, SubscriptionMetrics, TopicMetrics,
};
use telemetry::Number;

/// The label that distinguishes the types of backlog quota.
pub(super) const QUOTA_TYPES: [[(&str, &str); 1]; 2] = [[("quota_type", "size")], [("quota_type", "time")]];

/// The families in which a closed topic with a backlog has values.
pub(super) const OF_BACKLOGS: [&str; 8] = [
    "pulsar_msg_backlog",
    "pulsar_storage_backlog_size",
    "pulsar_storage_backlog_quota_limit",
    "pulsar_storage_backlog_quota_limit_time",
    "pulsar_storage_backlog_age_seconds",
    "pulsar_subscription_back_log",
    "pulsar_subscription_back_log_no_delayed",
    "pulsar_subscription_storage_backlog_age_seconds",
];

/// A metric name and the function that reads its values.
pub(super) enum Family {
    Topic(&'static str, fn(&TopicMetrics) -> Number),
    /// Has no value for a topic that has been neither written nor read.
    Storage(&'static str, fn(&StorageMetrics) -> Number),
    /// One value for each type of backlog quota: size, then age.
    Quotas(&'static str, fn(&TopicMetrics) -> [u64; 2]),
    Subscription(&'static str, fn(&SubscriptionMetrics) -> Number),
    /// Has values for the subscriptions whose backlog has a known age.
    BacklogAge(&'static str),
    /// Has values for subscriptions and for their consumers under the same name.
    Out(&'static str, fn(&SubscriptionMetrics) -> Number, fn(&ConsumerMetrics) -> Number),
    Consumer(&'static str, fn(&ConsumerMetrics) -> Number),
    Producer(&'static str, fn(&ProducerMetrics) -> Number),
    /// One value for each remote cluster.
    Replication(&'static str, fn(&ReplicationMetrics) -> Number),
}

impl Family {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Family::Topic(name, _)
            | Family::Storage(name, _)
            | Family::Quotas(name, _)
            | Family::Subscription(name, _)
            | Family::BacklogAge(name)
            | Family::Out(name, ..)
            | Family::Consumer(name, _)
            | Family::Replication(name, _)
            | Family::Producer(name, _) => name,
        }
    }
}

use Family::{BacklogAge, Consumer, Out, Producer, Quotas, Replication, Storage, Subscription, Topic};

/// All topic-related metric families. Pulsar declares all of them as gauges, including those that only increase.
pub(super) const FAMILIES: &[Family] = &[
    Topic("pulsar_subscriptions_count", |topic| topic.subscriptions.into()),
    Topic("pulsar_producers_count", |topic| topic.producers.into()),
    Topic("pulsar_consumers_count", |topic| topic.consumers.into()),
    Topic("pulsar_rate_in", |topic| topic.rate_in.into()),
    Topic("pulsar_rate_out", |topic| topic.rate_out.into()),
    Topic("pulsar_throughput_in", |topic| topic.throughput_in.into()),
    Topic("pulsar_throughput_out", |topic| topic.throughput_out.into()),
    Topic("pulsar_average_msg_size", |topic| topic.average_msg_size.into()),
    Topic("pulsar_storage_size", |topic| topic.storage_size.into()),
    Topic("pulsar_storage_logical_size", |topic| topic.storage_size.into()),
    Topic("pulsar_storage_offloaded_size", |topic| topic.offloaded_size.into()),
    Topic("pulsar_storage_backlog_size", |topic| topic.backlog_size.into()),
    Topic("pulsar_storage_backlog_quota_limit", |topic| Number::Whole(topic.backlog_quota.limit_bytes)),
    Topic("pulsar_storage_backlog_quota_limit_time", |topic| Number::Whole(topic.backlog_quota.limit_seconds)),
    Topic("pulsar_storage_backlog_age_seconds", |topic| Number::Whole(topic.backlog_quota.age_seconds)),
    Quotas("pulsar_storage_backlog_quota_exceeded_evictions_total", |topic| topic.backlog_quota.evictions),
    Topic("pulsar_msg_backlog", |topic| topic.backlog.into()),
    Topic("pulsar_in_bytes_total", |topic| topic.bytes_in.into()),
    Topic("pulsar_in_messages_total", |topic| topic.msg_in.into()),
    Storage("pulsar_storage_write_latency_le_0_5", |all| all.write_latency_us.counts[0].into()),
    Storage("pulsar_storage_write_latency_le_1", |all| all.write_latency_us.counts[1].into()),
    Storage("pulsar_storage_write_latency_le_5", |all| all.write_latency_us.counts[2].into()),
    Storage("pulsar_storage_write_latency_le_10", |all| all.write_latency_us.counts[3].into()),
    Storage("pulsar_storage_write_latency_le_20", |all| all.write_latency_us.counts[4].into()),
    Storage("pulsar_storage_write_latency_le_50", |all| all.write_latency_us.counts[5].into()),
    Storage("pulsar_storage_write_latency_le_100", |all| all.write_latency_us.counts[6].into()),
    Storage("pulsar_storage_write_latency_le_200", |all| all.write_latency_us.counts[7].into()),
    Storage("pulsar_storage_write_latency_le_1000", |all| all.write_latency_us.counts[8].into()),
    Storage("pulsar_storage_write_latency_overflow", |all| all.write_latency_us.counts[9].into()),
    Storage("pulsar_storage_write_latency_sum", |all| all.write_latency_us.sum.into()),
    Storage("pulsar_storage_write_latency_count", |all| all.write_latency_us.count().into()),
    Storage("pulsar_entry_size_le_128", |all| all.entry_bytes.counts[0].into()),
    Storage("pulsar_entry_size_le_512", |all| all.entry_bytes.counts[1].into()),
    Storage("pulsar_entry_size_le_1_kb", |all| all.entry_bytes.counts[2].into()),
    Storage("pulsar_entry_size_le_2_kb", |all| all.entry_bytes.counts[3].into()),
    Storage("pulsar_entry_size_le_4_kb", |all| all.entry_bytes.counts[4].into()),
    Storage("pulsar_entry_size_le_16_kb", |all| all.entry_bytes.counts[5].into()),
    Storage("pulsar_entry_size_le_100_kb", |all| all.entry_bytes.counts[6].into()),
    Storage("pulsar_entry_size_le_1_mb", |all| all.entry_bytes.counts[7].into()),
    Storage("pulsar_entry_size_le_overflow", |all| all.entry_bytes.counts[8].into()),
    // Dashboards query this name, although Pulsar does not export it.
    Storage("pulsar_entry_size_overflow", |all| all.entry_bytes.counts[8].into()),
    Storage("pulsar_entry_size_sum", |all| all.entry_bytes.sum.into()),
    Storage("pulsar_entry_size_count", |all| all.entry_bytes.count().into()),
    Storage("pulsar_storage_write_rate", |all| all.write_rate.into()),
    Storage("pulsar_storage_read_rate", |all| (all.cached.entries + all.fetched.entries).into()),
    Storage("pulsar_storage_read_latency_count", |all| all.read.into()),
    Storage("pulsar_storage_read_cache_misses_rate", |all| all.fetched.entries.into()),
    Replication("pulsar_replication_rate_in", |one| one.stats.msg_rate_in.into()),
    Replication("pulsar_replication_rate_out", |one| one.stats.msg_rate_out.into()),
    Replication("pulsar_replication_throughput_in", |one| one.stats.msg_throughput_in.into()),
    Replication("pulsar_replication_throughput_out", |one| one.stats.msg_throughput_out.into()),
    Replication("pulsar_replication_backlog", |one| one.stats.replication_backlog.into()),
    Replication("pulsar_replication_connected_count", |one| one.connected.into()),
    Replication("pulsar_replication_disconnected_count", |one| one.disconnected.into()),
    Replication("pulsar_replication_rate_expired", |one| one.stats.msg_rate_expired.into()),
    Replication("pulsar_replication_delay_in_seconds", |one| one.stats.replication_delay_in_seconds.into()),
    Subscription("pulsar_subscription_back_log", |one| one.backlog.into()),
    Subscription("pulsar_subscription_back_log_no_delayed", |one| (one.backlog - one.delayed).into()),
    BacklogAge("pulsar_subscription_storage_backlog_age_seconds"),
    Subscription("pulsar_subscription_delayed", |one| one.delayed.into()),
    Subscription("pulsar_subscription_in_replay", |one| one.in_replay.into()),
    Subscription("pulsar_subscription_msg_rate_redeliver", |one| one.rate_redeliver.into()),
    Subscription("pulsar_subscription_unacked_messages", |one| one.unacked.into()),
    Subscription("pulsar_subscription_blocked_on_unacked_messages", |one| one.blocked.into()),
    Subscription("pulsar_subscription_msg_rate_out", |one| one.rate_out.into()),
    Subscription("pulsar_subscription_msg_ack_rate", |one| one.ack_rate.into()),
    Subscription("pulsar_subscription_msg_throughput_out", |one| one.throughput_out.into()),
    Out("pulsar_out_bytes_total", |one| one.bytes_out.into(), |consumer| consumer.bytes_out.into()),
    Out("pulsar_out_messages_total", |one| one.msg_out.into(), |consumer| consumer.msg_out.into()),
    Subscription("pulsar_subscription_last_expire_timestamp", |one| one.last_expire_ms.into()),
    Subscription("pulsar_subscription_last_acked_timestamp", |one| one.last_acked_ms.into()),
    Subscription("pulsar_subscription_last_consumed_flow_timestamp", |one| one.last_flow_ms.into()),
    Subscription("pulsar_subscription_last_consumed_timestamp", |one| one.last_consumed_ms.into()),
    Subscription("pulsar_subscription_last_mark_delete_advanced_timestamp", |one| one.last_advanced_ms.into()),
    Subscription("pulsar_subscription_msg_rate_expired", |one| one.rate_expired.into()),
    Subscription("pulsar_subscription_total_msg_expired", |one| one.total_expired.into()),
    Subscription("pulsar_subscription_msg_drop_rate", |one| one.drop_rate.into()),
    Subscription("pulsar_subscription_consumers_count", |one| one.consumers.into()),
    Consumer("pulsar_consumer_msg_rate_redeliver", |consumer| consumer.rate_redeliver.into()),
    Consumer("pulsar_consumer_unacked_messages", |consumer| consumer.unacked.into()),
    Consumer("pulsar_consumer_blocked_on_unacked_messages", |consumer| consumer.blocked.into()),
    Consumer("pulsar_consumer_msg_rate_out", |consumer| consumer.rate_out.into()),
    Consumer("pulsar_consumer_msg_ack_rate", |consumer| consumer.ack_rate.into()),
    Consumer("pulsar_consumer_msg_throughput_out", |consumer| consumer.throughput_out.into()),
    Consumer("pulsar_consumer_available_permits", |consumer| Number::Whole(consumer.permits)),
    Producer("pulsar_producer_msg_rate_in", |producer| producer.rate_in.into()),
    Producer("pulsar_producer_msg_throughput_in", |producer| producer.throughput_in.into()),
    Producer("pulsar_producer_msg_average_Size", |producer| producer.average_msg_size.into()),
];
