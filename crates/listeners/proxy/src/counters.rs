//! The statistics of `/metrics` and `/proxy-stats`, under Pulsar's names.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use rate_limit::{COUNTER_WINDOW, TrafficCounter, TrafficCounters};
use serde_json::{Value, json};
use telemetry::{Page, Sample};
use tokio::time::Instant;

/// The traffic of the connections for which the client has named a broker.
pub(crate) struct Connections {
    counters: TrafficCounters<Endpoints, 2>,
    origin: Instant,
}

/// The addresses of a connection's client and broker.
type Endpoints = (SocketAddr, String);

/// The counter of the frames and bytes that a client has sent.
pub(crate) type Sent = TrafficCounter<Endpoints, 2>;

impl Connections {
    pub(crate) fn new() -> Self {
        Self { counters: TrafficCounters::default(), origin: Instant::now() }
    }

    /// Starts counting a connection. Returns `None` if it names no broker and is therefore only for lookups.
    pub(crate) fn begin(&self, client: SocketAddr, broker: &str) -> Option<Sent> {
        (!broker.is_empty()).then(|| self.counters.register((client, broker.to_owned())))
    }

    pub(crate) fn count(&self, sent: &Sent, frames: u64, bytes: usize) {
        sent.add(self.origin.elapsed(), [frames, bytes as u64]);
    }

    pub(crate) fn page(&self) -> Value {
        let all = self.counters.read(self.origin.elapsed()).into_iter();
        all.map(|((client, broker), counts)| {
            let [frames, bytes] = counts.recent.map(|count| count as f64 / COUNTER_WINDOW.as_secs_f64());
            json!({ "requestRate": frames, "byteRate": bytes, "clientAddress": client, "brokerAddress": broker })
        })
        .collect()
    }
}

/// The totals since startup that `/metrics` reports.
#[derive(Default)]
pub(crate) struct Counters {
    /// Client connections that were accepted.
    pub(crate) opened: Counter,
    pub(crate) closed: Counter,
    /// Client connections that were rejected at the connection limit.
    pub(crate) rejected: Counter,
    /// Frames that were relayed without being decoded, in both directions.
    pub(crate) frames: Counter,
    /// The bytes of those frames.
    pub(crate) bytes: Counter,
    pub(crate) lookups: Counter,
    pub(crate) rejected_lookups: Counter,
    pub(crate) partition_requests: Counter,
    /// Requests for the topics of a namespace.
    pub(crate) listings: Counter,
    pub(crate) http_requests: Counter,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    fn get(&self) -> f64 {
        self.0.load(Ordering::Relaxed) as f64
    }
}

impl Counters {
    /// Renders the counters and `more` in the Prometheus text format.
    pub(crate) fn page(&self, more: &[Sample]) -> String {
        let own = [
            // Pulsar's dashboards fill their list of proxies from this metric.
            ("jvm_info", "gauge", 1.0),
            ("pulsar_proxy_active_connections", "gauge", (self.opened.get() - self.closed.get()).max(0.0)),
            ("pulsar_proxy_new_connections_total", "counter", self.opened.get()),
            ("pulsar_proxy_rejected_connections_total", "counter", self.rejected.get()),
            ("pulsar_proxy_binary_ops_total", "counter", self.frames.get()),
            ("pulsar_proxy_binary_bytes_total", "counter", self.bytes.get()),
            ("pulsar_proxy_lookup_requests_total", "counter", self.lookups.get()),
            ("pulsar_proxy_rejected_lookup_requests_total", "counter", self.rejected_lookups.get()),
            ("pulsar_proxy_partitions_metadata_requests_total", "counter", self.partition_requests.get()),
            ("pulsar_proxy_get_topics_of_namespace_requests_total", "counter", self.listings.get()),
            // The proxy limits only lookups. These requests are limited by the broker.
            ("pulsar_proxy_rejected_partitions_metadata_requests_total", "counter", 0.0),
            ("pulsar_proxy_rejected_get_topics_of_namespace_requests_total", "counter", 0.0),
            ("jetty_requests_total", "counter", self.http_requests.get()),
        ];
        let mut page = Page::default();
        let own = own.map(|(name, kind, value)| Sample { name, kind, labels: Vec::new(), value });
        page.samples(&own);
        // Dashboards also query the names of older releases of Pulsar, which lack the suffix.
        let without_suffix = |sample: Sample| Some(Sample { name: sample.name.strip_suffix("_total")?, ..sample });
        let of_proxy = own.into_iter().filter(|sample| sample.name.starts_with("pulsar_proxy_"));
        page.samples(&of_proxy.filter_map(without_suffix).collect::<Vec<_>>());
        page.samples(more);
        page.registered();
        page.into_text()
    }
}
