//! `monitoring-metrics`: the older form, in JSON.

use axum::extract::State;
use broker::stats::{MetricsDetail, StorageMetrics};
use serde_json::{Value, json};

use super::{Sum, Sums};
use crate::Admin;
use crate::reply::{self, Answer};

/// One group for the entry cache, one for connections, and one for each namespace.
pub(crate) async fn monitoring(State(admin): State<Admin>) -> Answer {
    let mut sums = Sums::default();
    for portion in admin.broker.open_topics().await {
        admin.broker.metrics_of(portion, MetricsDetail::default()).await.iter().for_each(|topic| sums.add(topic));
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
        let metrics = json!({
            "brk_in_rate": sum.rate_in,
            "brk_in_tp_rate": sum.throughput_in,
            "brk_out_rate": sum.rate_out,
            "brk_out_tp_rate": sum.throughput_out,
            "brk_storage_size": sum.storage_size,
            "brk_no_of_producers": sum.producers,
            "brk_no_of_subscriptions": sum.subscriptions,
            "brk_no_of_consumers": sum.consumers,
            "brk_msg_backlog": sum.backlog,
            "brk_ml_NumberOfMessagesInBacklog": sum.backlog,
            "brk_ml_StoredMessagesSize": sum.storage_size,
            "brk_ml_AddEntryMessagesRate": storage.write_rate,
            "brk_ml_AddEntrySucceed": storage.write_latency_us.count(),
            "brk_ml_ReadEntriesRate": storage.cached.entries + storage.fetched.entries,
            "brk_ml_ReadEntriesBytesRate": storage.cached.bytes + storage.fetched.bytes,
            "brk_ml_ReadEntriesOpsCacheMissesRate": storage.fetched.entries,
        });
        groups.push(json!({ "metrics": metrics, "dimensions": { "namespace": namespace } }));
    }
    reply::json(Value::Array(groups))
}
