//! The statistics of geo-replication.

use serde::{Deserialize, Serialize};

/// What a topic exchanges with one remote cluster, with Pulsar's fields. *In* is from that cluster, *out* is to it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicatorStats {
    pub msg_rate_in: f64,
    pub msg_in_count: u64,
    pub msg_throughput_in: f64,
    pub bytes_in_count: u64,
    pub msg_rate_out: f64,
    pub msg_out_count: u64,
    pub msg_throughput_out: f64,
    pub bytes_out_count: u64,
    pub msg_rate_expired: f64,
    /// The entries that the remote cluster has not confirmed. A batch counts as one.
    pub replication_backlog: u64,
    pub connected: bool,
    /// The age of the oldest of these entries, by its publish time.
    pub replication_delay_in_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inbound_connection: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inbound_connected_since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_connection: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_connected_since: Option<String>,
    pub msg_expired_count: u64,
    /// Only for non-persistent topics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub msg_drop_rate: Option<f64>,
    /// Hulse extension: why the replicator is not moving, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The values for `/metrics` of one or more topics and one remote cluster.
#[derive(Clone, Debug)]
pub struct ReplicationMetrics {
    pub cluster: String,
    pub stats: ReplicatorStats,
    /// The number of replicators with and without a producer in that cluster.
    pub connected: u64,
    pub disconnected: u64,
}

impl ReplicationMetrics {
    pub(super) fn add_to(&self, sums: &mut Vec<ReplicationMetrics>) {
        let Some(sum) = sums.iter_mut().find(|sum| sum.cluster == self.cluster) else { return sums.push(self.clone()) };
        sum.stats.add(&self.stats);
        sum.connected += self.connected;
        sum.disconnected += self.disconnected;
    }
}

impl ReplicatorStats {
    /// Adds another partition or topic.
    pub fn add(&mut self, other: &ReplicatorStats) {
        self.msg_rate_in += other.msg_rate_in;
        self.msg_in_count += other.msg_in_count;
        self.msg_throughput_in += other.msg_throughput_in;
        self.bytes_in_count += other.bytes_in_count;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_out_count += other.msg_out_count;
        self.msg_throughput_out += other.msg_throughput_out;
        self.bytes_out_count += other.bytes_out_count;
        self.msg_rate_expired += other.msg_rate_expired;
        self.msg_expired_count += other.msg_expired_count;
        self.replication_backlog += other.replication_backlog;
        self.connected &= other.connected;
        self.replication_delay_in_seconds = self.replication_delay_in_seconds.max(other.replication_delay_in_seconds);
        super::add_rate(&mut self.msg_drop_rate, other.msg_drop_rate);
        self.reason = self.reason.take().or_else(|| other.reason.clone());
    }
}

/// The snapshots of all replicated subscriptions of a broker.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotStats {
    pub pending: u64,
    pub timed_out: u64,
    pub completed: u64,
    /// The time that the completed ones have taken together.
    pub completed_ms: u64,
}
