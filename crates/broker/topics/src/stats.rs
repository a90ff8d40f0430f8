//! Topic statistics, in the shapes of the admin REST API. The serialized field names are a public interface.

mod backlog;
mod inspector;
mod replication;
mod transactions;
mod write_cache;

use std::collections::BTreeMap;
use std::time::Duration;

use policies::PartitionedTopicMetadata;
use serde::{Deserialize, Serialize};

pub use self::backlog::{Backlog, BacklogStart};
pub use self::inspector::{PublishLatencyStats, ShardInspector, TopicLoad, TopicTraffic};
pub use self::replication::{ReplicationMetrics, ReplicatorStats, SnapshotStats};
pub use self::transactions::{BufferStats, LogStats, MessageState, PendingAckStats, TransactionCounts};
pub use self::write_cache::WriteCacheStats;
pub use crate::topic::summary::TopicSummary;
pub use crate::topic::{PUBLISH_US, PublishCounts, ReadRate, StorageMetrics, WindowHistogram};

/// Selects the optional parts of a topic's statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatsDetail {
    pub publishers: bool,
    pub consumers: bool,
    /// Compute each subscription's backlog size in bytes; otherwise it is -1.
    pub backlog_size: bool,
    /// Include the publish time of the first unacknowledged message, which requires reading it.
    pub earliest_time: bool,
}

impl Default for StatsDetail {
    fn default() -> Self {
        Self { publishers: true, consumers: true, backlog_size: true, earliest_time: false }
    }
}

/// The `stats` response for a topic, with Pulsar's fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopicStats {
    /// Messages dropped per second. Only for non-persistent topics, here and in the publisher and subscription
    /// statistics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub msg_drop_rate: Option<f64>,
    /// The connections that read a topic of Kafka clients by offset, if there are any. This is a Hulse extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset_readers: Option<usize>,
    /// Only for a topic that has the write cache policy, or may have lost messages by it. This is a Hulse extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_cache: Option<WriteCacheStats>,
    /// Only present while the topic's policies are in doubt, so that none discards anything. This is a Hulse extension.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub policies_in_doubt: bool,
    pub msg_rate_in: f64,
    pub msg_throughput_in: f64,
    pub msg_rate_out: f64,
    pub msg_throughput_out: f64,
    pub bytes_in_counter: u64,
    pub msg_in_counter: u64,
    pub system_topic_bytes_in_counter: u64,
    pub bytes_out_counter: u64,
    pub msg_out_counter: u64,
    pub bytes_out_internal_counter: u64,
    pub average_msg_size: f64,
    pub msg_chunk_published: bool,
    pub storage_size: u64,
    /// The size of the compacted ledger, which `storage_size` leaves out as in Pulsar. This is a Hulse extension, and
    /// only present if there is such a ledger.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub compacted_storage_size: u64,
    pub backlog_size: u64,
    pub backlog_quota_limit_size: i64,
    pub backlog_quota_limit_time: i64,
    /// The age of the oldest message in the slowest durable subscription's backlog; -1 if unknown or if there is no
    /// backlog.
    pub oldest_backlog_message_age_seconds: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_backlog_message_subscription_name: Option<String>,
    pub publish_rate_limited_times: u64,
    pub earliest_msg_publish_time_in_backlogs: u64,
    pub offloaded_storage_size: u64,
    pub last_offload_ledger_id: i64,
    pub last_offload_success_time_stamp: u64,
    pub last_offload_failure_time_stamp: u64,
    pub ongoing_txn_count: u64,
    pub aborted_txn_count: u64,
    pub committed_txn_count: u64,
    pub publishers: Vec<PublisherStats>,
    pub waiting_publishers: u32,
    pub subscriptions: BTreeMap<String, SubscriptionStats>,
    pub replication: BTreeMap<String, ReplicatorStats>,
    pub deduplication_status: String,
    /// Whether a segment's producers may have lost receipts, and have not resent yet. Only Hulse has it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_resends: bool,
    /// Hulse extension: neither Key_Shared nor deduplication needs the batches of this segment divided by entry bucket.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_mixed_batches: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_epoch: Option<u64>,
    pub non_contiguous_deleted_messages_ranges: u64,
    pub non_contiguous_deleted_messages_ranges_serialized_size: u64,
    pub delayed_message_index_size_in_bytes: u64,
    pub compaction: CompactionStats,
    pub owner_broker: String,
    pub topic_creation_time_stamp: u64,
    /// 0 if nothing has been published since the topic was opened.
    pub last_publish_time_stamp: u64,
}

/// The `compaction` part of [`TopicStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompactionStats {
    pub last_compaction_removed_event_count: u64,
    pub last_compaction_succeed_timestamp: u64,
    pub last_compaction_failed_timestamp: u64,
    pub last_compaction_duration_time_in_mills: u64,
}

/// The statistics of one producer in [`TopicStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PublisherStats {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub msg_drop_rate: Option<f64>,
    pub access_mode: String,
    pub msg_rate_in: f64,
    pub msg_throughput_in: f64,
    pub average_msg_size: f64,
    pub chunked_message_rate: f64,
    pub producer_id: u64,
    pub supports_partial_producer: bool,
    pub producer_name: String,
    pub address: String,
    pub connected_since: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_version: Option<String>,
    pub metadata: BTreeMap<String, String>,
}

/// The metrics of a subscription's cursor.
#[derive(Clone, Copy, Debug)]
pub struct CursorMetrics {
    pub acked_ranges: u64,
    pub counts: managed_ledger::CursorCounts,
}

/// The statistics of one subscription in [`TopicStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscriptionStats {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub msg_drop_rate: Option<f64>,
    pub msg_rate_out: f64,
    pub msg_throughput_out: f64,
    pub bytes_out_counter: u64,
    pub msg_out_counter: u64,
    pub msg_rate_redeliver: f64,
    pub message_ack_rate: f64,
    pub chunked_message_rate: f64,
    pub msg_backlog: u64,
    pub backlog_size: i64,
    pub earliest_msg_publish_time_in_backlog: u64,
    pub msg_backlog_no_delayed: u64,
    pub blocked_subscription_on_unacked_msgs: bool,
    pub msg_delayed: u64,
    pub msg_in_replay: u64,
    pub unacked_messages: u64,
    /// `Exclusive`, `Shared`, `Failover`, `Key_Shared` or `None`.
    #[serde(rename = "type")]
    pub sub_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_consumer_name: Option<String>,
    pub msg_rate_expired: f64,
    pub total_msg_expired: u64,
    pub msg_expired: u64,
    /// It is -1 without a backlog, and without `exposeSubscriptionBacklogAgeInPrometheus`.
    pub oldest_backlog_message_age_seconds: i64,
    pub last_expire_timestamp: u64,
    pub last_consumed_flow_timestamp: u64,
    pub last_consumed_timestamp: u64,
    pub last_acked_timestamp: u64,
    pub last_mark_delete_advanced_timestamp: u64,
    /// Hulse extension: the position of an unreadable entry at which dispatch has stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable_position: Option<String>,
    /// Hulse extension: a work queue has moved, and some of its consumers may not be listed yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub consumers_returning: bool,
    pub consumers: Vec<ConsumerStats>,
    pub is_durable: bool,
    pub is_replicated: bool,
    pub allow_out_of_order_delivery: bool,
    /// `AUTO_SPLIT` or `STICKY`; only for Key_Shared subscriptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_shared_mode: Option<String>,
    pub consumers_after_mark_delete_position: BTreeMap<String, String>,
    pub draining_hashes_count: u32,
    pub draining_hashes_cleared_total: u64,
    pub draining_hashes_unacked_messages: u32,
    pub non_contiguous_deleted_messages_ranges: u64,
    pub non_contiguous_deleted_messages_ranges_serialized_size: u64,
    pub delayed_message_index_size_in_bytes: u64,
    pub subscription_properties: BTreeMap<String, String>,
    pub dispatch_throttled_msg_events_by_subscription_limit: u64,
    pub dispatch_throttled_bytes_events_by_subscription_limit: u64,
    pub dispatch_throttled_msg_events_by_topic_limit: u64,
    pub dispatch_throttled_bytes_events_by_topic_limit: u64,
    pub dispatch_throttled_msg_events_by_broker_limit: u64,
    pub dispatch_throttled_bytes_events_by_broker_limit: u64,
    pub filter_processed_msg_count: u64,
    pub filter_accepted_msg_count: u64,
    pub filter_rejected_msg_count: u64,
    pub filter_rescheduled_msg_count: u64,
    pub durable: bool,
    pub replicated: bool,
}

/// The statistics of one consumer in [`SubscriptionStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConsumerStats {
    /// The consumer's authenticated role, or the role on whose behalf a proxy connects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_id: Option<String>,
    pub msg_rate_out: f64,
    pub msg_throughput_out: f64,
    pub bytes_out_counter: u64,
    pub msg_out_counter: u64,
    pub msg_rate_redeliver: f64,
    pub message_ack_rate: f64,
    pub chunked_message_rate: f64,
    pub consumer_name: String,
    pub available_permits: i64,
    pub unacked_messages: u64,
    pub avg_messages_per_entry: u32,
    pub blocked_consumer_on_unacked_msgs: bool,
    pub first_messages_sent_timestamp: u64,
    pub first_consumed_flow_timestamp: u64,
    /// Hulse extension for segments: no consumer of this name has been disconnected since the segment was opened.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub never_disconnected: bool,
    /// Hulse extension for the consumer of a relay, once dispatch has reached the end of a sealed segment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    pub draining_hashes_count: u32,
    pub draining_hashes_cleared_total: u64,
    pub draining_hashes_unacked_messages: u32,
    /// Only for Key_Shared subscriptions, like the key hash ranges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draining_hashes: Option<Vec<DrainingHash>>,
    pub address: String,
    pub connected_since: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_version: Option<String>,
    pub last_acked_timestamp: u64,
    pub last_consumed_timestamp: u64,
    pub last_consumed_flow_timestamp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hash_range_arrays: Option<Vec<[u32; 2]>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hash_ranges: Option<Vec<String>>,
    pub metadata: BTreeMap<String, String>,
    pub last_acked_time: String,
    pub last_consumed_time: String,
}

/// What a consumer of a sealed segment must wait for before it takes the messages of the children.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The consumer epoch, which tells whether a request for redelivery has arrived.
    pub epoch: Option<u64>,
    /// The number of entries that have been sent to the consumer.
    pub entries: u64,
    /// The inclusive ranges of bucket hashes in which entries are unsent, or unacknowledged at another consumer.
    pub awaited: Vec<[u16; 2]>,
}

/// A key hash that has moved to another consumer while this consumer still has unacknowledged messages with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainingHash {
    pub hash: u32,
    /// The number of unacknowledged entries.
    pub unack_msgs: u32,
    /// How often an entry could not be sent because the hash was draining.
    pub blocked_attempts: u32,
}

/// The `internalStats` response: the state of a topic's managed ledger and cursors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopicInternalStats {
    pub entries_added_counter: u64,
    pub number_of_entries: u64,
    pub total_size: u64,
    pub current_ledger_entries: u64,
    pub current_ledger_size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ledger_created_timestamp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ledger_creation_failure_timestamp: Option<String>,
    pub waiting_cursors_count: u32,
    pub pending_add_entries_count: u32,
    pub last_confirmed_entry: String,
    pub state: String,
    pub ledgers: Vec<LedgerStats>,
    pub cursors: BTreeMap<String, CursorStats>,
    pub schema_ledgers: Vec<LedgerStats>,
    pub compacted_ledger: CompactedLedgerStats,
    /// The offset of the next message. Pulsar has no such field, so a response has it only when a broker asks for it.
    #[serde(skip_serializing)]
    pub end_offset: Option<u64>,
}

/// One ledger in [`TopicInternalStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LedgerStats {
    pub ledger_id: i64,
    pub entries: u64,
    pub size: u64,
    pub offloaded: bool,
    /// The ledger's metadata, included only on request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<String>,
    pub under_replicated: bool,
}

/// The topic's compacted ledger. The numbers are -1 if there is none.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompactedLedgerStats {
    pub ledger_id: i64,
    pub entries: i64,
    pub size: i64,
    pub offloaded: bool,
    pub under_replicated: bool,
}

impl Default for CompactedLedgerStats {
    fn default() -> Self {
        Self { ledger_id: -1, entries: -1, size: -1, offloaded: false, under_replicated: false }
    }
}

/// One cursor in [`TopicInternalStats`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CursorStats {
    pub mark_delete_position: String,
    pub read_position: String,
    pub waiting_read_op: bool,
    pub pending_read_ops: u32,
    pub messages_consumed_counter: u64,
    pub cursor_ledger: i64,
    pub cursor_ledger_last_entry: i64,
    pub individually_deleted_messages: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ledger_switch_timestamp: Option<String>,
    pub state: String,
    pub active: bool,
    pub number_of_entries_since_first_not_acked_message: u64,
    pub total_non_contiguous_deleted_messages_range: u64,
    pub subscription_have_pending_read: bool,
    pub subscription_have_pending_replay_read: bool,
    pub properties: BTreeMap<String, i64>,
}

/// Selects the per-client metrics that `/metrics` reports in addition to those of topics and subscriptions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetricsDetail {
    pub replication: bool,
    pub consumers: bool,
    pub producers: bool,
    pub cursors: bool,
    pub properties: bool,
}

/// One topic's values for `/metrics`. They are cheap to collect: the only strings are names.
#[derive(Clone, Debug, Default)]
pub struct TopicMetrics {
    pub topic: String,
    /// The entries of a dead letter topic without consumers that no subscription has acknowledged.
    pub unread_dead_letters: u64,
    /// The longest delay of a recent message, if the TTL is shorter.
    pub delay_beyond_ttl: Option<std::time::Duration>,
    pub producers: u64,
    pub subscriptions: u64,
    pub consumers: u64,
    pub msg_in: u64,
    pub bytes_in: u64,
    pub msg_out: u64,
    pub bytes_out: u64,
    pub rate_in: f64,
    pub rate_out: f64,
    /// Bytes per second.
    pub throughput_in: f64,
    pub throughput_out: f64,
    pub average_msg_size: f64,
    pub storage_size: u64,
    /// The part of `storage_size` that is in tiered storage.
    pub offloaded_size: u64,
    /// Backlog entries, summed over all subscriptions.
    pub backlog: u64,
    /// Backlog bytes of the slowest subscription.
    pub backlog_size: u64,
    pub backlog_quota: BacklogQuotaMetrics,
    pub cached_bytes: u64,
    /// The number of topics whose last compaction has failed.
    pub failed_compactions: u64,
    /// The number of topics that have noticed in the last day that messages of their write cache may be lost.
    pub recent_losses: u64,
    /// Present if the topic has been written or read since it was opened.
    pub storage: Option<Box<StorageMetrics>>,
    /// Present if the topic has seen transactions.
    pub transactions: Option<TransactionCounts>,
    /// One item for each remote cluster.
    pub replication: Vec<ReplicationMetrics>,
    pub subscription_metrics: Vec<SubscriptionMetrics>,
    pub producer_metrics: Vec<ProducerMetrics>,
    pub properties: BTreeMap<String, String>,
}

impl TopicMetrics {
    /// Adds the numbers of another topic, without its transactions, subscriptions and clients.
    pub fn add(&mut self, other: &TopicMetrics) {
        other.replication.iter().for_each(|one| one.add_to(&mut self.replication));
        self.producers += other.producers;
        self.subscriptions += other.subscriptions;
        self.consumers += other.consumers;
        self.msg_in += other.msg_in;
        self.bytes_in += other.bytes_in;
        self.msg_out += other.msg_out;
        self.bytes_out += other.bytes_out;
        self.rate_in += other.rate_in;
        self.rate_out += other.rate_out;
        self.throughput_in += other.throughput_in;
        self.throughput_out += other.throughput_out;
        self.storage_size += other.storage_size;
        self.offloaded_size += other.offloaded_size;
        self.backlog += other.backlog;
        self.backlog_size += other.backlog_size;
        self.cached_bytes += other.cached_bytes;
        self.failed_compactions += other.failed_compactions;
        self.recent_losses += other.recent_losses;
        self.average_msg_size = if self.rate_in > 0.0 { self.throughput_in / self.rate_in } else { 0.0 };
        self.backlog_quota.add(&other.backlog_quota);
        if let Some(storage) = &other.storage {
            self.storage.get_or_insert_default().merge(storage);
        }
    }
}

/// The backlog quota metrics of a topic or namespace. A negative limit means no limit.
#[derive(Clone, Copy, Debug)]
pub struct BacklogQuotaMetrics {
    pub limit_bytes: i64,
    pub limit_seconds: i64,
    /// As in [`TopicStats::oldest_backlog_message_age_seconds`].
    pub age_seconds: i64,
    /// The number of evictions due to the size quota and due to the age quota.
    pub evictions: [u64; 2],
}

impl Default for BacklogQuotaMetrics {
    fn default() -> Self {
        Self { limit_bytes: -1, limit_seconds: -1, age_seconds: -1, evictions: [0; 2] }
    }
}

impl BacklogQuotaMetrics {
    /// Adds another topic of the same namespace.
    pub fn add(&mut self, other: &BacklogQuotaMetrics) {
        self.limit_bytes = self.limit_bytes.max(other.limit_bytes);
        self.limit_seconds = self.limit_seconds.max(other.limit_seconds);
        self.age_seconds = self.age_seconds.max(other.age_seconds);
        self.evictions = [0, 1].map(|quota| self.evictions[quota] + other.evictions[quota]);
    }
}

/// A histogram of the time it takes to check the backlog quotas of all topics.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct QuotaChecks {
    /// Cumulative counts for the buckets in [`QuotaChecks::BOUNDS_SECONDS`].
    pub up_to: [u64; 5],
    pub count: u64,
    pub sum_seconds: f64,
}

impl QuotaChecks {
    /// The upper bounds of Pulsar's histogram buckets.
    pub const BOUNDS_SECONDS: [f64; 5] = [5.0, 10.0, 30.0, 60.0, 300.0];

    /// Records the duration of one check.
    pub fn add(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        for (count, bound) in self.up_to.iter_mut().zip(Self::BOUNDS_SECONDS) {
            *count += u64::from(seconds <= bound);
        }
        self.count += 1;
        self.sum_seconds += seconds;
    }
}

/// One subscription's values for `/metrics`. Rates are per second, throughput is in bytes per second, and times are in
/// Unix milliseconds.
#[derive(Clone, Debug, Default)]
pub struct SubscriptionMetrics {
    /// The numbers of committed and aborted transactions, if the subscription takes part in transactions.
    pub transactions: Option<(u64, u64)>,
    pub subscription: String,
    pub backlog: u64,
    pub backlog_age_seconds: Option<u64>,
    /// Backlog entries whose delivery time has not come.
    pub delayed: u64,
    pub unacked: u64,
    pub consumers: u64,
    pub msg_out: u64,
    pub bytes_out: u64,
    pub rate_out: f64,
    pub throughput_out: f64,
    pub rate_redeliver: f64,
    pub ack_rate: f64,
    pub rate_expired: f64,
    pub drop_rate: f64,
    pub total_expired: u64,
    /// Set if [`MetricsDetail::cursors`] asks for it.
    pub cursor: Option<Box<CursorMetrics>>,
    /// The number of entries in the replay queue, which holds entries waiting for redelivery.
    pub in_replay: u64,
    /// The limit of unacknowledged messages is reached.
    pub blocked: bool,
    pub last_expire_ms: u64,
    pub last_acked_ms: u64,
    pub last_flow_ms: u64,
    pub last_consumed_ms: u64,
    /// When the mark-delete position last moved.
    pub last_advanced_ms: u64,
    pub consumer_metrics: Vec<ConsumerMetrics>,
}

/// One consumer's values for `/metrics`.
#[derive(Clone, Debug, Default)]
pub struct ConsumerMetrics {
    pub name: String,
    pub id: u64,
    pub msg_out: u64,
    pub bytes_out: u64,
    pub rate_out: f64,
    pub throughput_out: f64,
    pub rate_redeliver: f64,
    pub ack_rate: f64,
    pub unacked: u64,
    pub permits: i64,
    /// The limit of unacknowledged messages is reached.
    pub blocked: bool,
}

/// One producer's values for `/metrics`.
#[derive(Clone, Debug, Default)]
pub struct ProducerMetrics {
    pub name: String,
    pub id: u64,
    pub rate_in: f64,
    pub throughput_in: f64,
    pub average_msg_size: f64,
}

/// The `partitioned-stats` response: the aggregate, and each partition on request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionedTopicStats {
    #[serde(flatten)]
    pub sum: TopicStats,
    pub metadata: PartitionedTopicMetadata,
    pub partitions: BTreeMap<String, TopicStats>,
}

/// The `partitioned-internalStats` response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionedInternalStats {
    pub metadata: PartitionedTopicMetadata,
    pub partitions: BTreeMap<String, TopicInternalStats>,
}

/// Adds an optional rate to an optional sum.
fn add_rate(sum: &mut Option<f64>, other: Option<f64>) {
    if let Some(other) = other {
        *sum = Some(sum.unwrap_or(0.0) + other);
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The earlier of two timestamps, where 0 means unset.
fn earlier(one: u64, other: u64) -> u64 {
    if one == 0 || other == 0 { one.max(other) } else { one.min(other) }
}

impl TopicStats {
    /// Adds another partition. As in Pulsar, producers, subscriptions and consumers with the same name are merged.
    pub fn add(&mut self, other: &TopicStats) {
        add_rate(&mut self.msg_drop_rate, other.msg_drop_rate);
        self.msg_rate_in += other.msg_rate_in;
        self.msg_throughput_in += other.msg_throughput_in;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_throughput_out += other.msg_throughput_out;
        self.bytes_in_counter += other.bytes_in_counter;
        self.msg_in_counter += other.msg_in_counter;
        self.bytes_out_counter += other.bytes_out_counter;
        self.msg_out_counter += other.msg_out_counter;
        self.average_msg_size = if self.msg_rate_in > 0.0 { self.msg_throughput_in / self.msg_rate_in } else { 0.0 };
        self.msg_chunk_published |= other.msg_chunk_published;
        self.storage_size += other.storage_size;
        self.compacted_storage_size += other.compacted_storage_size;
        self.backlog_size += other.backlog_size;
        self.backlog_quota_limit_size = other.backlog_quota_limit_size;
        self.backlog_quota_limit_time = other.backlog_quota_limit_time;
        if other.oldest_backlog_message_age_seconds > self.oldest_backlog_message_age_seconds {
            self.oldest_backlog_message_age_seconds = other.oldest_backlog_message_age_seconds;
            self.oldest_backlog_message_subscription_name.clone_from(&other.oldest_backlog_message_subscription_name);
        }
        self.earliest_msg_publish_time_in_backlogs =
            earlier(self.earliest_msg_publish_time_in_backlogs, other.earliest_msg_publish_time_in_backlogs);
        self.non_contiguous_deleted_messages_ranges += other.non_contiguous_deleted_messages_ranges;
        self.publish_rate_limited_times += other.publish_rate_limited_times;
        self.offloaded_storage_size += other.offloaded_storage_size;
        self.waiting_publishers += other.waiting_publishers;
        self.topic_creation_time_stamp = earlier(self.topic_creation_time_stamp, other.topic_creation_time_stamp);
        self.last_publish_time_stamp = self.last_publish_time_stamp.max(other.last_publish_time_stamp);
        self.policies_in_doubt |= other.policies_in_doubt;
        if let Some(more) = &other.write_cache {
            self.write_cache.get_or_insert_default().add(more);
        }
        if self.deduplication_status.is_empty() {
            self.deduplication_status.clone_from(&other.deduplication_status);
        }
        add_by_name(&mut self.publishers, &other.publishers, |one| &one.producer_name, PublisherStats::add);
        for (cluster, stats) in &other.replication {
            self.replication.entry(cluster.clone()).and_modify(|sum| sum.add(stats)).or_insert_with(|| stats.clone());
        }
        for (name, stats) in &other.subscriptions {
            match self.subscriptions.get_mut(name) {
                Some(subscription) => subscription.add(stats),
                None => _ = self.subscriptions.insert(name.clone(), stats.clone()),
            }
        }
    }
}

/// Merges each item of `more` into the first item of the same name in `sum`, or appends it if there is none.
fn add_by_name<T: Clone, N: Clone + Ord>(sum: &mut Vec<T>, more: &[T], name: fn(&T) -> &N, add: fn(&mut T, &T)) {
    let mut indexes = BTreeMap::new();
    for (index, one) in sum.iter().enumerate() {
        indexes.entry(name(one).clone()).or_insert(index);
    }
    for one in more {
        let index = *indexes.entry(name(one).clone()).or_insert(sum.len());
        match sum.get_mut(index) {
            Some(first) => add(first, one),
            None => sum.push(one.clone()),
        }
    }
}

impl PublisherStats {
    fn add(&mut self, other: &PublisherStats) {
        add_rate(&mut self.msg_drop_rate, other.msg_drop_rate);
        self.msg_rate_in += other.msg_rate_in;
        self.msg_throughput_in += other.msg_throughput_in;
        self.average_msg_size = (self.average_msg_size + other.average_msg_size) / 2.0;
        self.chunked_message_rate += other.chunked_message_rate;
    }
}

impl SubscriptionStats {
    fn add(&mut self, other: &SubscriptionStats) {
        add_rate(&mut self.msg_drop_rate, other.msg_drop_rate);
        self.msg_rate_out += other.msg_rate_out;
        self.msg_throughput_out += other.msg_throughput_out;
        self.bytes_out_counter += other.bytes_out_counter;
        self.msg_out_counter += other.msg_out_counter;
        self.msg_rate_redeliver += other.msg_rate_redeliver;
        self.message_ack_rate += other.message_ack_rate;
        self.chunked_message_rate += other.chunked_message_rate;
        self.msg_backlog += other.msg_backlog;
        self.backlog_size += other.backlog_size;
        self.msg_backlog_no_delayed += other.msg_backlog_no_delayed;
        self.blocked_subscription_on_unacked_msgs |= other.blocked_subscription_on_unacked_msgs;
        self.earliest_msg_publish_time_in_backlog =
            earlier(self.earliest_msg_publish_time_in_backlog, other.earliest_msg_publish_time_in_backlog);
        self.non_contiguous_deleted_messages_ranges += other.non_contiguous_deleted_messages_ranges;
        self.msg_delayed += other.msg_delayed;
        self.msg_in_replay += other.msg_in_replay;
        self.unacked_messages += other.unacked_messages;
        self.msg_rate_expired += other.msg_rate_expired;
        self.total_msg_expired += other.total_msg_expired;
        self.msg_expired += other.msg_expired;
        self.oldest_backlog_message_age_seconds =
            self.oldest_backlog_message_age_seconds.max(other.oldest_backlog_message_age_seconds);
        self.dispatch_throttled_msg_events_by_subscription_limit +=
            other.dispatch_throttled_msg_events_by_subscription_limit;
        self.dispatch_throttled_bytes_events_by_subscription_limit +=
            other.dispatch_throttled_bytes_events_by_subscription_limit;
        self.dispatch_throttled_msg_events_by_topic_limit += other.dispatch_throttled_msg_events_by_topic_limit;
        self.dispatch_throttled_bytes_events_by_topic_limit += other.dispatch_throttled_bytes_events_by_topic_limit;
        self.dispatch_throttled_msg_events_by_broker_limit += other.dispatch_throttled_msg_events_by_broker_limit;
        self.dispatch_throttled_bytes_events_by_broker_limit += other.dispatch_throttled_bytes_events_by_broker_limit;
        self.is_replicated |= other.is_replicated;
        self.replicated |= other.replicated;
        if self.sub_type == "None" {
            self.sub_type.clone_from(&other.sub_type);
        }
        add_by_name(&mut self.consumers, &other.consumers, |one| &one.consumer_name, ConsumerStats::add);
    }
}

impl ConsumerStats {
    fn add(&mut self, other: &ConsumerStats) {
        self.msg_rate_out += other.msg_rate_out;
        self.msg_throughput_out += other.msg_throughput_out;
        self.bytes_out_counter += other.bytes_out_counter;
        self.msg_out_counter += other.msg_out_counter;
        self.msg_rate_redeliver += other.msg_rate_redeliver;
        self.message_ack_rate += other.message_ack_rate;
        self.chunked_message_rate += other.chunked_message_rate;
        self.available_permits += other.available_permits;
        self.unacked_messages += other.unacked_messages;
        self.blocked_consumer_on_unacked_msgs |= other.blocked_consumer_on_unacked_msgs;
    }
}
