//! `/metrics/` in the Prometheus text format, with Pulsar's metric names. A *scrape* is one request for this page, and
//! a *family* is all the values with one metric name.
//!
//! The format requires all values of one metric to be adjacent. So the numbers of all topics are collected first, in
//! batches, at a few hundred bytes per topic. The text, which takes several kilobytes per topic, is then generated in
//! chunks as fast as the client reads it, or as it is [`compressed`]. Scrapes that wait take [`turns`] together.

mod bundles;
mod compressed;
mod families;
pub(crate) mod labels;
mod load_balancer;
mod managed_ledgers;
mod monitoring;
mod snapshots;
mod text;
mod topic_memory;
mod transactions;
mod turns;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use authentication::Authenticator;
use authorization::Permission;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use broker::api::TopicBatch;
use broker::stats::{
    ConsumerMetrics, MetricsDetail, PUBLISH_US, PublishLatencyStats, QuotaChecks, SubscriptionMetrics, TopicMetrics,
};
use futures_util::stream::{self, StreamExt as _};
use telemetry::{Labels, Number};

use crate::Admin;
use crate::permission_checks::{Routes, get};

use self::bundles::Bundles;
use self::compressed::compress;
use self::families::{Family, OF_BACKLOGS, QUOTA_TYPES};
pub(crate) use self::monitoring::monitoring;
pub(crate) use self::text::{Figures, MAX_SHARED_CHUNKS};
use self::transactions::Transactions;
pub(crate) use self::turns::Turns;

const CLOSED_TOPICS_PER_BATCH: usize = 128;

/// A scrape waits while other scrapes hold the metrics of this many topics in memory. One scrape counts for at most a
/// quarter, so that a slow client does not block all others.
pub(crate) const MAX_SCRAPED_TOPICS: usize = 200_000;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/metrics", get(Permission::Monitor, redirect))
        .route("/metrics/", get(Permission::Monitor, scrape))
}

async fn redirect() -> Response {
    (StatusCode::FOUND, [(header::LOCATION, "/metrics/")]).into_response()
}

async fn scrape(State(admin): State<Admin>, request_headers: HeaderMap) -> Response {
    let headers = [(header::CONTENT_TYPE, "text/plain;charset=utf-8"), (header::VARY, "Accept-Encoding")];
    let figures = Box::pin(collect(admin.clone()));
    if http_server::accepts_gzip(&request_headers) {
        let page = admin.inner.compressed_pages.next(async { compress(text::chunks(figures.await)).await }).await;
        return (headers, [(header::CONTENT_ENCODING, "gzip")], page).into_response();
    }
    let chunks = text::chunks(admin.inner.scraped_figures.next(figures).await);
    (headers, Body::from_stream(chunks.map(Ok::<_, std::convert::Infallible>))).into_response()
}

async fn collect(admin: Admin) -> Arc<Figures> {
    let settings = admin.settings();
    let detail = MetricsDetail {
        consumers: settings.consumer_metrics,
        producers: settings.producer_metrics,
        cursors: settings.cursor_metrics,
        properties: settings.property_labels.is_some(),
        replication: admin.broker.config().replication.has_metrics,
    };
    let (broker, mut scrape_permit) = (&admin.broker, None);
    if settings.topic_metrics {
        let count: usize = broker.stats_collector().open_topics().await.iter().map(TopicBatch::count).sum();
        scrape_permit =
            admin.inner.scrape_permits.clone().acquire_many_owned(count.min(MAX_SCRAPED_TOPICS / 4) as u32).await.ok();
    }
    let mut page = Page::new(&broker.config().cluster);
    let (mut sums, mut transactions, mut bundles) = (Sums::default(), Transactions::default(), Bundles::default());
    let mut rows = Vec::new();
    let mut topic_labels = labels::TopicLabels::default();
    let mut cursors = managed_ledgers::Cursors::default();
    let closed = broker.closed_topics().backlog_metrics().await.into_iter();
    let mut closed = BTreeMap::from_iter(closed.map(|topic| (topic.topic.clone(), topic)));
    // The batches are listed shard by shard. Working on each part of the list at once keeps all shards busy, and asking
    // for a second batch keeps them busy while this thread handles the first.
    let mut batches = broker.stats_collector().open_topics().await.into_iter();
    let per_shard = batches.len().div_ceil(broker.shards());
    let parts = (0..broker.shards()).map(|_| {
        let part: Vec<TopicBatch> = batches.by_ref().take(per_shard).collect();
        stream::iter(part).map(|batch| broker.stats_collector().metrics_of(batch, detail)).buffered(2)
    });
    let mut collected = stream::select_all(parts.collect::<Vec<_>>());
    while let Some(topics) = collected.next().await {
        for topic in &topics {
            // It has been opened since the closed topics were listed.
            closed.remove(&topic.topic);
            sums.add(topic);
            if detail.cursors {
                cursors.add(topic);
            }
            transactions.topic(topic, settings.topic_metrics);
            if settings.bundle_metrics {
                bundles.add(broker, topic).await;
            }
        }
        if settings.topic_metrics && (settings.partition_label || detail.properties) {
            let mut labelled = Vec::new();
            for topic in topics {
                labelled.push(topic_labels.row(&admin, topic).await);
            }
            rows.push(Rows::new(labelled));
        } else if settings.topic_metrics {
            rows.push(Rows::new(topics.into_iter().map(Row::of_topic).collect()));
        }
    }
    let mut closed = closed.into_values().peekable();
    while closed.peek().is_some() {
        let mut labelled = Vec::new();
        for topic in closed.by_ref().take(CLOSED_TOPICS_PER_BATCH) {
            sums.add_closed(&topic);
            if settings.topic_metrics {
                labelled.push(topic_labels.row(&admin, topic).await);
            }
        }
        rows.push(Rows { are_closed: true, ..Rows::new(labelled) });
    }
    broker
        .transactions()
        .running_coordinators()
        .await
        .iter()
        .for_each(|(id, stats)| transactions.coordinator(*id, stats));
    page.cursors(&cursors);
    page.samples(&admin.samples());
    page.registered();
    let mut of_extension = String::new();
    admin.extensions.iter().for_each(|extension| extension.write_metrics(&mut of_extension));
    page.append(&of_extension);
    page.version(settings.version);
    if let Some(authentication) = &settings.authentication {
        page.authentication(&authentication.authenticator);
    }
    page.broker(&sums.broker);
    page.cache(&sums.broker);
    page.publishes(&broker.stats_collector().publishes().await);
    page.quota_checks(&broker.backlog_quotas().backlog_quota_checks());
    page.load_balancer(broker);
    page.snapshots(broker.stats_collector().snapshots().await);
    page.topics_of_namespaces(&sums);
    page.topic_memory(broker, &sums);
    if settings.ledger_metrics {
        page.managed_ledgers(&sums);
    }
    page.transactions(transactions);
    if settings.bundle_metrics {
        page.bundles(broker, &bundles);
    }
    if !settings.topic_metrics {
        let row = |(name, sum): (String, Sum)| Row::new(&[("namespace", &name)], sum.metrics);
        rows.extend(sums.namespaces.into_iter().map(|sum| Rows::new(vec![row(sum)])));
    }
    let cluster = broker.config().cluster.to_string();
    Arc::new(Figures::new(cluster, page, rows, admin.inner.shared_chunks.clone(), scrape_permit))
}

/// The topic metrics summed for the whole broker and per namespace.
#[derive(Default)]
struct Sums {
    broker: Sum,
    namespaces: BTreeMap<String, Sum>,
}

/// The metrics of a set of topics, added up.
#[derive(Default)]
struct Sum {
    topics: u64,
    metrics: TopicMetrics,
}

impl Sums {
    fn add(&mut self, topic: &TopicMetrics) {
        self.broker.add(topic);
        let namespace = namespace(&topic.topic);
        match self.namespaces.get_mut(namespace) {
            Some(sum) => sum.add(topic),
            None => self.namespaces.entry(namespace.to_owned()).or_default().add(topic),
        }
    }

    /// Adds the backlog of a topic that does not count as loaded.
    fn add_closed(&mut self, topic: &TopicMetrics) {
        self.broker.metrics.add(topic);
        self.namespaces.entry(namespace(&topic.topic).to_owned()).or_default().metrics.add(topic);
    }
}

impl Sum {
    fn add(&mut self, topic: &TopicMetrics) {
        self.topics += 1;
        self.metrics.add(topic);
    }
}

/// The metrics of one topic, or the sum for one namespace.
struct Row {
    /// The formatted labels that follow the cluster label in each line of this row.
    labels: Labels,
    metrics: TopicMetrics,
}

impl Row {
    fn new(labels: &[(&str, &str)], metrics: TopicMetrics) -> Self {
        Self { labels: Labels::new(labels), metrics }
    }

    fn of_topic(mut metrics: TopicMetrics) -> Self {
        let topic = std::mem::take(&mut metrics.topic);
        Self::new(&[("namespace", namespace(&topic)), ("topic", &topic)], metrics)
    }
}

/// The rows of one batch, and which kinds of families they have values for. Looking at a row misses the processor's
/// cache, and most families have no value for most rows.
#[derive(Default)]
struct Rows {
    rows: Vec<Row>,
    /// Closed topics have values only for their backlogs.
    are_closed: bool,
    has_storage: bool,
    has_subscriptions: bool,
    has_ages: bool,
    has_consumers: bool,
    has_producers: bool,
    has_replication: bool,
}

impl Rows {
    fn new(rows: Vec<Row>) -> Self {
        let any = |has: fn(&TopicMetrics) -> bool| rows.iter().any(|row| has(&row.metrics));
        Self {
            are_closed: false,
            has_storage: any(|topic| topic.storage.is_some()),
            has_subscriptions: any(|topic| !topic.subscription_metrics.is_empty()),
            has_ages: any(|topic| topic.subscription_metrics.iter().any(|one| one.backlog_age_seconds.is_some())),
            has_consumers: any(|topic| topic.subscription_metrics.iter().any(|one| !one.consumer_metrics.is_empty())),
            has_producers: any(|topic| !topic.producer_metrics.is_empty()),
            has_replication: any(|topic| !topic.replication.is_empty()),
            rows,
        }
    }

    /// Returns the rows, or none if none of them has a value in the family.
    fn of(&self, family: &Family) -> &[Row] {
        let has_values = match family {
            Family::Topic(..) | Family::Quotas(..) => true,
            Family::Storage(..) => self.has_storage,
            Family::Subscription(..) | Family::Out(..) => self.has_subscriptions,
            Family::BacklogAge(_) => self.has_ages,
            Family::Consumer(..) => self.has_consumers,
            Family::Producer(..) => self.has_producers,
            Family::Replication(..) => self.has_replication,
        };
        if has_values && (!self.are_closed || OF_BACKLOGS.contains(&family.name())) { &self.rows } else { &[] }
    }
}

/// The broker's page. Its methods write the families of one subject each.
struct Page(telemetry::Page);

impl Deref for Page {
    type Target = telemetry::Page;

    fn deref(&self) -> &telemetry::Page {
        &self.0
    }
}

impl DerefMut for Page {
    fn deref_mut(&mut self) -> &mut telemetry::Page {
        &mut self.0
    }
}

impl Page {
    fn new(cluster: &str) -> Self {
        Self(telemetry::Page::new(&[("cluster", cluster)]))
    }

    fn version(&mut self, version: &str) {
        self.family("pulsar_version_info", "gauge");
        self.value("pulsar_version_info", &[("version", version), ("commit", "")], Number::Whole(1));
        // Dashboards build their lists of brokers from this metric.
        self.family("jvm_info", "gauge");
        self.value("jvm_info", &[("runtime", "hulse")], Number::Whole(1));
    }

    fn authentication(&mut self, authenticator: &Authenticator) {
        for (name, is_success) in
            [("pulsar_authentication_success_total", true), ("pulsar_authentication_failures_total", false)]
        {
            self.family(name, "counter");
            for one in authenticator.provider_stats() {
                let count = if is_success { one.accepted } else { one.refused };
                self.value(name, &[("provider_name", one.provider), ("auth_method", one.method)], count.into());
            }
        }
    }

    fn broker(&mut self, Sum { topics, metrics: sum }: &Sum) {
        for (name, value) in [
            ("pulsar_broker_topics_count", Number::from(*topics)),
            ("pulsar_broker_producers_count", sum.producers.into()),
            ("pulsar_broker_subscriptions_count", sum.subscriptions.into()),
            ("pulsar_broker_consumers_count", sum.consumers.into()),
            ("pulsar_broker_rate_in", sum.rate_in.into()),
            ("pulsar_broker_rate_out", sum.rate_out.into()),
            ("pulsar_broker_throughput_in", sum.throughput_in.into()),
            ("pulsar_broker_throughput_out", sum.throughput_out.into()),
            ("pulsar_broker_msg_backlog", sum.backlog.into()),
            ("pulsar_broker_storage_size", sum.storage_size.into()),
            // The logical size equals the storage size, as for a single copy on one bookie.
            ("pulsar_broker_storage_logical_size", sum.storage_size.into()),
            ("hulse_topics_with_failed_compaction", sum.failed_compactions.into()),
            ("hulse_topics_with_possible_loss", sum.recent_losses.into()),
        ] {
            self.family(name, "gauge");
            self.value(name, &[], value);
        }
        let name = "pulsar_broker_storage_backlog_quota_exceeded_evictions_total";
        self.family(name, "gauge");
        for (label, evictions) in QUOTA_TYPES.iter().zip(sum.backlog_quota.evictions) {
            self.value(name, label, evictions.into());
        }
    }

    /// Writes the entry cache metrics, summed over all topics.
    fn cache(&mut self, Sum { topics, metrics: sum }: &Sum) {
        let all = sum.storage.as_deref().copied().unwrap_or_default();
        for (name, value) in [
            ("pulsar_ml_cache_used_size", sum.cached_bytes.into()),
            ("pulsar_ml_cache_evictions", all.evicted.into()),
            ("pulsar_ml_cache_hits_rate", all.cached.entries.into()),
            ("pulsar_ml_cache_hits_throughput", all.cached.bytes.into()),
            ("pulsar_ml_cache_misses_rate", all.fetched.entries.into()),
            ("pulsar_ml_cache_misses_throughput", all.fetched.bytes.into()),
            ("pulsar_ml_count", Number::from(*topics)),
        ] {
            self.family(name, "gauge");
            self.value(name, &[], value);
        }
    }

    /// Writes the publish latency as Pulsar's summary over the last window, again under the name that dashboards query,
    /// and as a histogram that can be aggregated across brokers.
    fn publishes(&mut self, PublishLatencyStats { since_start: all, recent }: &PublishLatencyStats) {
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
        let buckets = PUBLISH_US.iter().zip(all.counts).scan(0, |up_to, (bound_us, count)| {
            *up_to += count;
            Some((*bound_us as f64 / 1e6, *up_to))
        });
        self.histogram(name, &Labels::default(), buckets, all.counts.iter().sum(), all.sum_us as f64 / 1e6);
    }

    fn quota_checks(&mut self, checks: &QuotaChecks) {
        let name = "pulsar_storage_backlog_quota_check_duration_seconds";
        self.family(name, "histogram");
        let buckets = QuotaChecks::BOUNDS_SECONDS.into_iter().zip(checks.up_to);
        self.histogram(name, &Labels::default(), buckets, checks.count, checks.sum_seconds);
    }

    fn topics_of_namespaces(&mut self, sums: &Sums) {
        self.family("pulsar_topics_count", "gauge");
        for (namespace, sum) in &sums.namespaces {
            self.value("pulsar_topics_count", &[("namespace", namespace)], sum.topics.into());
        }
    }

    fn values_of(&mut self, family: &Family, Row { labels: base, metrics: topic }: &Row) {
        match family {
            Family::Topic(name, of) => self.value_with(name, base, &[], of(topic)),
            Family::Storage(name, of) => {
                if let Some(storage) = &topic.storage {
                    self.value_with(name, base, &[], of(storage));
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
            Family::BacklogAge(name) => {
                for one in &topic.subscription_metrics {
                    if let Some(age) = one.backlog_age_seconds {
                        self.value_with(
                            name,
                            base,
                            &[("subscription", &one.subscription)],
                            telemetry::Number::from(age),
                        );
                    }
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
            Family::Replication(name, of) => {
                for one in &topic.replication {
                    self.value_with(name, base, &[("remote_cluster", &one.cluster)], of(one));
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
        base: &Labels,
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

/// Extracts `tenant/namespace` from `persistent://tenant/namespace/local`.
fn namespace(topic: &str) -> &str {
    let path = topic.split_once("://").map_or(topic, |(_, path)| path);
    match path.match_indices('/').nth(1) {
        Some((end, _)) => &path[..end],
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use broker::stats::ReplicationMetrics;

    use super::*;

    #[test]
    fn the_namespace_is_cut_out() {
        assert_eq!(namespace("persistent://public/default/t"), "public/default");
        assert_eq!(namespace("persistent://t/n/with-partition-1"), "t/n");
    }

    #[test]
    fn rows_are_looked_at_only_for_the_families_in_which_they_have_values() {
        let consumed = SubscriptionMetrics { consumer_metrics: vec![Default::default()], ..Default::default() };
        let replicated = ReplicationMetrics {
            cluster: "there".to_owned(),
            stats: Default::default(),
            connected: 1,
            disconnected: 0,
        };
        let topics = [
            TopicMetrics::default(),
            TopicMetrics { storage: Some(Box::default()), ..TopicMetrics::default() },
            TopicMetrics { subscription_metrics: vec![Default::default()], ..TopicMetrics::default() },
            TopicMetrics { subscription_metrics: vec![consumed], ..TopicMetrics::default() },
            TopicMetrics { producer_metrics: vec![Default::default()], ..TopicMetrics::default() },
            TopicMetrics { replication: vec![replicated], ..TopicMetrics::default() },
        ];
        for topic in topics {
            let rows = Rows::new([TopicMetrics::default(), topic].map(Row::of_topic).into());
            for family in families::FAMILIES {
                let mut page = Page::new("here");
                rows.rows.iter().for_each(|row| page.values_of(family, row));
                assert_eq!(rows.of(family).is_empty(), page.text().is_empty(), "{}", family.name());
            }
        }
    }

    #[tokio::test]
    async fn thousands_of_topics_are_streamed_in_chunks_with_each_family_contiguous() {
        let topic = |index| TopicMetrics {
            topic: format!("persistent://public/default/topic-{index}"),
            msg_in: index,
            storage: Some(Box::default()),
            subscription_metrics: vec![SubscriptionMetrics {
                subscription: "s".to_owned(),
                backlog_age_seconds: Some(1),
                ..Default::default()
            }],
            ..TopicMetrics::default()
        };
        let portion = |first| Rows::new((first..first + 10).map(topic).map(Row::of_topic).collect());
        let rows = (0..5000).step_by(10).map(portion).collect();
        let room = Arc::new(tokio::sync::Semaphore::new(0));
        let figures = Arc::new(Figures::new("here".to_owned(), Page::new("here"), rows, room, None));
        let mut all = String::new();
        for piece in text::chunks(figures).collect::<Vec<_>>().await {
            assert!(piece.len() < text::CHUNK_BYTES + 4096, "{}", piece.len());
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
        // Every family appears, except those of consumers, producers and replicators, because the topics have none.
        let is_absent =
            |family: &&Family| matches!(family, Family::Consumer(..) | Family::Producer(..) | Family::Replication(..));
        assert_eq!(seen.len(), families::FAMILIES.len() - families::FAMILIES.iter().filter(is_absent).count());
    }
}
