//! Broker metrics in Pulsar's older JSON format, as shown by `monitoring-metrics`.

use axum::extract::State;
use broker::stats::{MetricsDetail, StorageMetrics};
use serde_json::{Value, json};

use super::{Sum, Sums};
use crate::Admin;
use crate::reply::{self, Answer};

/// Lower bounds of the histogram buckets in [`StorageMetrics`]: milliseconds for latencies and bytes for sizes.
const LATENCY_BOUNDS: [f64; 10] = [0.0, 0.5, 1.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 1000.0];
const SIZE_BOUNDS: [f64; 9] = [0.0, 128.0, 512.0, 1024.0, 2048.0, 4096.0, 16_384.0, 102_400.0, 1_048_576.0];

/// Responds with one metric group for the entry cache, one for connections, and two per namespace (its topics and their
/// storage).
pub(crate) async fn monitoring(State(admin): State<Admin>) -> Answer {
    let mut sums = Sums::default();
    for batch in admin.broker.stats_collector().open_topics().await {
        admin
            .broker
            .stats_collector()
            .metrics_of(batch, MetricsDetail::default())
            .await
            .iter()
            .for_each(|topic| sums.add(topic));
    }
    let idle = StorageMetrics::default();
    let all = sums.broker.metrics.storage.as_deref().unwrap_or(&idle);
    let cache = json!({
        "brk_ml_count": sums.broker.topics,
        "brk_ml_cache_used_size": sums.broker.metrics.cached_bytes,
        "brk_ml_cache_evictions": all.evicted,
        "brk_ml_cache_hits_rate": all.cached.entries,
        "brk_ml_cache_hits_throughput": all.cached.bytes,
        "brk_ml_cache_misses_rate": all.fetched.entries,
        "brk_ml_cache_misses_throughput": all.fetched.bytes,
    });
    let mut groups = vec![json!({ "metrics": cache, "dimensions": {} })];
    let of_connections = (admin.inner.samples)()
        .into_iter()
        .filter(|sample| sample.labels.iter().any(|(_, text)| text == "broker_connection"));
    let connections: Value =
        of_connections.map(|sample| (sample.name.replace("pulsar_", "brk_"), sample.value as u64)).collect();
    let config = admin.broker.config();
    let (host, _) = config.broker_id.rsplit_once(':').unwrap_or_default();
    let dimensions = json!({ "broker": host, "cluster": config.cluster, "metric": "broker_connection" });
    groups.push(json!({ "metrics": connections, "dimensions": dimensions }));
    for (namespace, Sum { metrics: sum, .. }) in &sums.namespaces {
        let storage = sum.storage.as_deref().unwrap_or(&idle);
        let mut metrics = json!({
            "brk_in_rate": sum.rate_in,
            "brk_in_tp_rate": sum.throughput_in,
            "brk_out_rate": sum.rate_out,
            "brk_out_tp_rate": sum.throughput_out,
            "brk_storage_size": sum.storage_size,
            "brk_no_of_producers": sum.producers,
            "brk_no_of_subscriptions": sum.subscriptions,
            "brk_no_of_consumers": sum.consumers,
            "brk_msg_backlog": sum.backlog,
        });
        add_buckets(&mut metrics, "brk_AddEntryLatencyBuckets", &LATENCY_BOUNDS, &storage.write_latency_us.counts, 1.0);
        groups.push(json!({ "metrics": metrics, "dimensions": { "namespace": namespace } }));
        let mut metrics = json!({
            "brk_ml_NumberOfMessagesInBacklog": sum.backlog,
            "brk_ml_StoredMessagesSize": sum.storage_size,
            "brk_ml_AddEntryMessagesRate": storage.write_rate,
            "brk_ml_AddEntrySucceed": storage.write_latency_us.count(),
            "brk_ml_ReadEntriesSucceeded": storage.read,
            "brk_ml_ReadEntriesRate": storage.cached.entries + storage.fetched.entries,
            "brk_ml_ReadEntriesBytesRate": storage.cached.bytes + storage.fetched.bytes,
            "brk_ml_ReadEntriesOpsCacheMissesRate": storage.fetched.entries,
        });
        add_writes(&mut metrics, storage);
        groups.push(json!({ "metrics": metrics, "dimensions": { "namespace": format!("{namespace}/persistent") } }));
    }
    reply::json(Value::Array(groups))
}

/// Adds the write metrics as rates per second over the last window.
fn add_writes(metrics: &mut Value, storage: &StorageMetrics) {
    let per_second = storage.write_rate / storage.entry_bytes.count().max(1) as f64;
    metrics["brk_ml_AddEntryBytesRate"] = json!(storage.entry_bytes.sum as f64 * per_second);
    add_buckets(
        metrics,
        "brk_ml_AddEntryLatencyBuckets",
        &LATENCY_BOUNDS,
        &storage.write_latency_us.counts,
        per_second,
    );
    add_buckets(metrics, "brk_ml_EntrySizeBuckets", &SIZE_BOUNDS, &storage.entry_bytes.counts, per_second);
}

/// Adds one metric per histogram bucket, with its count multiplied by `factor`.
fn add_buckets<const N: usize>(metrics: &mut Value, name: &str, bounds: &[f64; N], counts: &[u32; N], factor: f64) {
    let ranges = bounds.windows(2).map(|ends| format!("{:.1}_{:.1}", ends[0], ends[1])).chain(["OVERFLOW".to_owned()]);
    for (range, count) in ranges.zip(counts) {
        metrics[format!("{name}_{range}")] = json!(f64::from(*count) * factor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_named_by_their_bounds() {
        let (mut storage, mut metrics) = (StorageMetrics { write_rate: 2.0, ..Default::default() }, json!({}));
        (storage.write_latency_us.counts[9], storage.entry_bytes.counts[1], storage.entry_bytes.sum) = (8, 8, 1600);
        add_writes(&mut metrics, &storage);
        metrics.as_object_mut().unwrap().retain(|_, value| *value != 0.0);
        let expected = json!({
            "brk_ml_AddEntryLatencyBuckets_OVERFLOW": 2.0,
            "brk_ml_EntrySizeBuckets_128.0_512.0": 2.0,
            "brk_ml_AddEntryBytesRate": 400.0,
        });
        assert_eq!(metrics, expected);
    }
}
