//! `/metrics/` in Prometheus' text format, with the original's names for what exists.
//!
//! The numbers of all topics are gathered first (a few hundred bytes for each); the text, which is some kilobytes for each,
//! is written piece by piece as fast as the reader takes it.

mod bundles;
mod families;
mod transactions;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use access::Right;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use broker::stats::{
    ConsumerMetrics, MetricsDetail, PUBLISH_US, PublishCounts, QuotaChecks, ShardMetrics, StorageMetrics,
    SubscriptionMetrics, TopicMetrics,
};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::Admin;
use crate::reply::{self, Answer};
use crate::rights::{Routes, get};

use self::families::{FAMILIES, Family, Number, Place, QUOTA_TYPES};

/// One value of a room below the broker. Values of one name follow each other.
#[derive(Clone, Debug)]
pub struct Sample {
    pub name: &'static str,
    /// `gauge` or `counter`.
    pub kind: &'static str,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

/// A piece of the answer is sent when it is about this long.
const PIECE_BYTES: usize = 64 << 10;

pub(crate) fn routes() -> Routes {
    Routes::new().route("/metrics", get(Right::Public, redirect)).route("/metrics/", get(Right::Public, scrape))
}

async fn redirect() -> Response {
    (StatusCode::FOUND, [(header::LOCATION, "/metrics/")]).into_response()
}

async fn scrape(State(admin): State<Admin>) -> Response {
    let settings = admin.settings();
    let detail = MetricsDetail { consumers: settings.consumer_metrics, producers: settings.producer_metrics };
    let ShardMetrics { topics, publishes, recent_publishes } = admin.broker.topic_metrics(detail).await;
    let mut page = Page { text: String::with_capacity(16 << 10), cluster: admin.broker.config().cluster.clone() };
    for sample in (admin.inner.samples)() {
        let labels: Vec<(&str, &str)> = sample.labels.iter().map(|(name, text)| (*name, text.as_str())).collect();
        page.family(sample.name, sample.kind);
        page.value(sample.name, &labels, Number::Real(sample.value));
    }
    page.version(settings.version);
    page.broker(&topics);
    page.cache(&topics);
    page.publishes(&publishes, &recent_publishes);
    page.quota_checks(&admin.broker.backlog_quota_checks());
    page.topics_of_namespaces(&topics);
    let coordinators = admin.broker.running_coordinators().await;
    page.transactions(&coordinators, &topics, settings.topic_metrics);
    if settings.bundle_metrics {
        page.bundles(&admin.broker, &topics).await;
    }
    let (topics, place) =
        if settings.topic_metrics { (topics, Place::Topic) } else { (by_namespace(topics), Place::Namespace) };
    let pieces =
        futures_util::stream::unfold(Writing { page, topics, place, family: 0, topic: 0 }, |mut writing| async {
            // A reader that keeps up would else have the thread of all requests to itself.
            tokio::task::yield_now().await;
            let piece = writing.next_piece()?;
            Some((Ok::<Bytes, std::convert::Infallible>(piece), writing))
        });
    ([(header::CONTENT_TYPE, "text/plain;charset=utf-8")], Body::from_stream(pieces)).into_response()
}

/// `monitoring-metrics`: the older form, in JSON. One group for the entry cache, one for connections, and one for each namespace.
pub(crate) async fn monitoring(State(admin): State<Admin>) -> Answer {
    let topics = admin.broker.topic_metrics(MetricsDetail::default()).await.topics;
    let (count, namespaces) = (topics.len(), by_namespace(topics));
    let mut all = StorageMetrics::default();
    namespaces.iter().filter_map(|sum| sum.storage.as_ref()).for_each(|one| all.merge(one));
    let cache = json!({
        "brk_ml_count": count,
        "brk_ml_cache_used_size": namespaces.iter().map(|sum| sum.cached_bytes).sum::<u64>(),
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
    let idle = StorageMetrics::default();
    for sum in &namespaces {
        let storage = sum.storage.as_ref().unwrap_or(&idle);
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
        groups.push(json!({ "metrics": metrics, "dimensions": { "namespace": namespace(&sum.topic) } }));
    }
    reply::json(Value::Array(groups))
}

/// How far the text has come.
struct Writing {
    page: Page,
    topics: Vec<TopicMetrics>,
    place: Place,
    /// The next family, and of it the next topic.
    family: usize,
    topic: usize,
}

impl Writing {
    fn next_piece(&mut self) -> Option<Bytes> {
        while self.page.text.len() < PIECE_BYTES {
            let Some(family) = FAMILIES.get(self.family) else { break };
            match self.topics.get(self.topic) {
                Some(topic) => {
                    if self.topic == 0 {
                        self.page.family(family.name(), "gauge");
                    }
                    self.page.values_of(family, topic, self.place);
                    self.topic += 1;
                }
                None => (self.family, self.topic) = (self.family + 1, 0),
            }
        }
        let text = std::mem::take(&mut self.page.text);
        (!text.is_empty()).then(|| text.into())
    }
}

struct Page {
    text: String,
    cluster: String,
}

impl Page {
    fn family(&mut self, name: &str, kind: &str) {
        let _ = writeln!(self.text, "# TYPE {name} {kind}");
    }

    fn value(&mut self, name: &str, labels: &[(&str, &str)], value: Number) {
        self.value_with(name, labels, &[], value);
    }

    /// `more` labels follow the first ones.
    fn value_with(&mut self, name: &str, labels: &[(&str, &str)], more: &[(&str, &str)], value: Number) {
        let _ = write!(self.text, "{name}{{cluster=\"{}\"", Escaped(&self.cluster));
        for (label, text) in labels.iter().chain(more) {
            let _ = write!(self.text, ",{label}=\"{}\"", Escaped(text));
        }
        let _ = writeln!(self.text, "}} {value}");
    }

    fn version(&mut self, version: &str) {
        self.family("pulsar_version_info", "gauge");
        self.value("pulsar_version_info", &[("version", version), ("commit", "")], Number::Whole(1));
        // Dashboards fill their menus of brokers from it.
        self.family("jvm_info", "gauge");
        self.value("jvm_info", &[("runtime", "hulse")], Number::Whole(1));
    }

    fn broker(&mut self, topics: &[TopicMetrics]) {
        let whole = |of: fn(&TopicMetrics) -> u64| Number::Whole(topics.iter().map(of).sum::<u64>() as i64);
        let real = |of: fn(&TopicMetrics) -> f64| Number::Real(topics.iter().map(of).sum());
        for (name, value) in [
            ("pulsar_broker_topics_count", Number::Whole(topics.len() as i64)),
            ("pulsar_broker_producers_count", whole(|topic| topic.producers)),
            ("pulsar_broker_subscriptions_count", whole(|topic| topic.subscriptions)),
            ("pulsar_broker_consumers_count", whole(|topic| topic.consumers)),
            ("pulsar_broker_rate_in", real(|topic| topic.rate_in)),
            ("pulsar_broker_rate_out", real(|topic| topic.rate_out)),
            ("pulsar_broker_throughput_in", real(|topic| topic.throughput_in)),
            ("pulsar_broker_throughput_out", real(|topic| topic.throughput_out)),
            ("pulsar_broker_msg_backlog", whole(|topic| topic.backlog)),
            ("pulsar_broker_storage_size", whole(|topic| topic.storage_size)),
            // One bookie holds one copy.
            ("pulsar_broker_storage_logical_size", whole(|topic| topic.storage_size)),
        ] {
            self.family(name, "gauge");
            self.value(name, &[], value);
        }
        let name = "pulsar_broker_storage_backlog_quota_exceeded_evictions_total";
        self.family(name, "gauge");
        for (index, label) in QUOTA_TYPES.iter().enumerate() {
            let evictions: u64 = topics.iter().map(|topic| topic.backlog_quota.evictions[index]).sum();
            self.value(name, label, evictions.into());
        }
    }

    /// Of the entry caches of all topics together.
    fn cache(&mut self, topics: &[TopicMetrics]) {
        let mut all = StorageMetrics::default();
        topics.iter().filter_map(|topic| topic.storage.as_ref()).for_each(|one| all.merge(one));
        let used: u64 = topics.iter().map(|topic| topic.cached_bytes).sum();
        for (name, value) in [
            ("pulsar_ml_cache_used_size", used.into()),
            ("pulsar_ml_cache_evictions", all.evicted.into()),
            ("pulsar_ml_cache_hits_rate", all.cached.entries.into()),
            ("pulsar_ml_cache_hits_throughput", all.cached.bytes.into()),
            ("pulsar_ml_cache_misses_rate", all.fetched.entries.into()),
            ("pulsar_ml_cache_misses_throughput", all.fetched.bytes.into()),
            ("pulsar_ml_count", Number::Whole(topics.len() as i64)),
        ] {
            self.family(name, "gauge");
            self.value(name, &[], value);
        }
    }

    /// As the original's summary of the last window, also under the name that dashboards ask for, and as a histogram that
    /// may be added up over brokers.
    fn publishes(&mut self, all: &PublishCounts, recent: &PublishCounts) {
        for name in ["pulsar_broker_publish_latency", "pulsar_instance_publish_latency"] {
            self.family(name, "summary");
            for part in [0.0, 0.5, 0.95, 0.99, 0.999, 0.9999, 1.0] {
                let ms = recent.quantile(part).map_or(f64::NAN, |us| us as f64 / 1000.0);
                self.value(name, &[("quantile", &format!("{part:?}"))], Number::Real(ms));
            }
            self.value(&format!("{name}_count"), &[], all.counts.iter().sum::<u64>().into());
            self.value(&format!("{name}_sum"), &[], (all.sum_us as f64 / 1000.0).into());
        }
        let name = "hulse_publish_latency_seconds";
        self.family(name, "histogram");
        let mut up_to = 0;
        for (range, count) in all.counts.iter().enumerate() {
            up_to += count;
            let bound = PUBLISH_US.get(range).map_or("+Inf".to_owned(), |us| format!("{:?}", *us as f64 / 1e6));
            self.value(&format!("{name}_bucket"), &[("le", &bound)], up_to.into());
        }
        self.value(&format!("{name}_count"), &[], up_to.into());
        self.value(&format!("{name}_sum"), &[], (all.sum_us as f64 / 1e6).into());
    }

    fn quota_checks(&mut self, checks: &QuotaChecks) {
        let name = "pulsar_storage_backlog_quota_check_duration_seconds";
        self.family(name, "histogram");
        for (bound, count) in QuotaChecks::BOUNDS_SECONDS.iter().zip(checks.up_to) {
            self.value(&format!("{name}_bucket"), &[("le", &format!("{bound:?}"))], count.into());
        }
        self.value(&format!("{name}_bucket"), &[("le", "+Inf")], checks.count.into());
        self.value(&format!("{name}_count"), &[], checks.count.into());
        self.value(&format!("{name}_sum"), &[], checks.sum_seconds.into());
    }

    fn topics_of_namespaces(&mut self, topics: &[TopicMetrics]) {
        let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
        for topic in topics {
            *counts.entry(namespace(&topic.topic)).or_default() += 1;
        }
        self.family("pulsar_topics_count", "gauge");
        for (namespace, count) in counts {
            self.value("pulsar_topics_count", &[("namespace", namespace)], Number::Whole(count));
        }
    }

    /// The values of one family for one topic, or for the sum of a namespace.
    fn values_of(&mut self, family: &Family, topic: &TopicMetrics, place: Place) {
        let all = [("namespace", namespace(&topic.topic)), ("topic", topic.topic.as_str())];
        let base = match place {
            Place::Topic => &all[..],
            Place::Namespace => &all[..1],
        };
        match family {
            Family::Topic(name, of) => self.value(name, base, of(topic)),
            Family::Storage(name, of) => {
                if let Some(storage) = &topic.storage {
                    self.value(name, base, of(storage));
                }
            }
            Family::Quotas(name, of) => {
                for (label, value) in QUOTA_TYPES.iter().zip(of(topic)) {
                    self.value_with(name, base, label, value.into());
                }
            }
            Family::Subscription(name, of) => {
                for one in &topic.subscription_metrics {
                    self.value_with(name, base, &[("subscription", &one.subscription)], of(one));
                }
            }
            Family::Out(name, of_subscription, of_consumer) => {
                for one in &topic.subscription_metrics {
                    self.value_with(name, base, &[("subscription", &one.subscription)], of_subscription(one));
                    self.values_of_consumers(name, base, one, *of_consumer);
                }
            }
            Family::Consumer(name, of) => {
                for one in &topic.subscription_metrics {
                    self.values_of_consumers(name, base, one, *of);
                }
            }
            Family::Producer(name, of) => {
                for producer in &topic.producer_metrics {
                    let id = producer.id.to_string();
                    let more = [("producer_name", producer.name.as_str()), ("producer_id", &id)];
                    self.value_with(name, base, &more, of(producer));
                }
            }
        }
    }

    fn values_of_consumers(
        &mut self,
        name: &str,
        base: &[(&str, &str)],
        subscription: &SubscriptionMetrics,
        of: fn(&ConsumerMetrics) -> Number,
    ) {
        for consumer in &subscription.consumer_metrics {
            let id = consumer.id.to_string();
            let more = [
                ("subscription", subscription.subscription.as_str()),
                ("consumer_name", &consumer.name),
                ("consumer_id", &id),
            ];
            self.value_with(name, base, &more, of(consumer));
        }
    }
}

/// One sum for each namespace, under the name of one of its topics; without subscriptions and clients.
fn by_namespace(topics: Vec<TopicMetrics>) -> Vec<TopicMetrics> {
    let mut sums: BTreeMap<String, TopicMetrics> = BTreeMap::new();
    for topic in topics {
        let sum = sums.entry(namespace(&topic.topic).to_owned()).or_default();
        sum.producers += topic.producers;
        sum.subscriptions += topic.subscriptions;
        sum.consumers += topic.consumers;
        sum.msg_in += topic.msg_in;
        sum.bytes_in += topic.bytes_in;
        sum.msg_out += topic.msg_out;
        sum.bytes_out += topic.bytes_out;
        sum.rate_in += topic.rate_in;
        sum.rate_out += topic.rate_out;
        sum.throughput_in += topic.throughput_in;
        sum.throughput_out += topic.throughput_out;
        sum.storage_size += topic.storage_size;
        sum.backlog += topic.backlog;
        sum.backlog_size += topic.backlog_size;
        sum.backlog_quota.add(&topic.backlog_quota);
        sum.cached_bytes += topic.cached_bytes;
        if let Some(storage) = &topic.storage {
            sum.storage.get_or_insert_default().merge(storage);
        }
        sum.topic = topic.topic;
    }
    let average = |mut sum: TopicMetrics| {
        sum.average_msg_size = if sum.rate_in > 0.0 { sum.throughput_in / sum.rate_in } else { 0.0 };
        sum
    };
    sums.into_values().map(average).collect()
}

/// `tenant/namespace` out of `persistent://tenant/namespace/local`.
fn namespace(topic: &str) -> &str {
    let path = topic.split_once("://").map_or(topic, |(_, path)| path);
    match path.match_indices('/').nth(1) {
        Some((end, _)) => &path[..end],
        None => path,
    }
}

/// A label's value: backslash, quote and line feed need a backslash.
struct Escaped<'a>(&'a str);

impl std::fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for part in self.0.split_inclusive(['\\', '"', '\n']) {
            let (plain, special) = match part.as_bytes().last() {
                Some(b'\\') => (&part[..part.len() - 1], "\\\\"),
                Some(b'"') => (&part[..part.len() - 1], "\\\""),
                Some(b'\n') => (&part[..part.len() - 1], "\\n"),
                _ => (part, ""),
            };
            f.write_str(plain)?;
            f.write_str(special)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_the_namespace_is_cut_out() {
        assert_eq!(Escaped("a\"b\\c\nd").to_string(), "a\\\"b\\\\c\\nd");
        assert_eq!(namespace("persistent://public/default/t"), "public/default");
        assert_eq!(namespace("persistent://t/n/with-partition-1"), "t/n");
    }

    #[test]
    fn thousands_of_topics_come_in_pieces_and_each_family_in_one_run() {
        let topic = |index| TopicMetrics {
            topic: format!("persistent://public/default/topic-{index}"),
            msg_in: index,
            storage: Some(StorageMetrics::default()),
            subscription_metrics: vec![SubscriptionMetrics { subscription: "s".to_owned(), ..Default::default() }],
            ..TopicMetrics::default()
        };
        let topics: Vec<TopicMetrics> = (0..5000).map(topic).collect();
        let page = Page { text: String::new(), cluster: "here".to_owned() };
        let mut writing = Writing { page, topics, place: Place::Topic, family: 0, topic: 0 };
        let mut all = String::new();
        while let Some(piece) = writing.next_piece() {
            assert!(piece.len() < PIECE_BYTES + 4096, "{}", piece.len());
            all.push_str(std::str::from_utf8(&piece).unwrap());
        }
        let line = "pulsar_in_messages_total{cluster=\"here\",namespace=\"public/default\",\
                    topic=\"persistent://public/default/topic-4999\"} 4999\n";
        assert!(all.contains(line));
        let mut seen = Vec::new();
        for line in all.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split_once('{').unwrap().0;
            if seen.last() != Some(&name) {
                assert!(!seen.contains(&name), "{name} comes twice");
                seen.push(name);
            }
        }
        // Every family but those of consumers and producers, of which there are none.
        let of_clients = |family: &&Family| matches!(family, Family::Consumer(..) | Family::Producer(..));
        assert_eq!(seen.len(), FAMILIES.len() - FAMILIES.iter().filter(of_clients).count());
    }
}
