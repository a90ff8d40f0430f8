//! Measures the load of this broker, and writes its load report when that has changed.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, Bundle, LoadReporting};
use load_balancer::{BundleStats, LoadReport, ResourceUsage, namespace_of};
use pulsar_proto::{NamespaceName, TopicName};
use runtime::{BackgroundJob, HashMap};
use tokio::time::Instant;
use topics::stats::TopicTraffic;

use super::LoadManager;
use crate::registration::unix_ms;

/// The pause between two measurements is at least this long for each open topic, which bounds their share of the CPU.
const PAUSE_PER_TOPIC: Duration = Duration::from_micros(200);

/// The resources of this process and its machine at one moment.
#[derive(Clone, Debug, Default)]
pub struct HostSample {
    /// The CPU time that the process has used since its start.
    pub cpu_time: Duration,
    /// The number of cores that it may use.
    pub cores: f64,
    pub resident_bytes: u64,
    pub memory_limit_bytes: u64,
    /// The bytes that the machine's network interfaces have received since they came up.
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The speed of each network interface in Mbit/s, or 0 if it is unknown.
    pub nic_speeds_mbps: Vec<u32>,
}

impl HostSample {
    /// Writes into `report` how the resources were used in the time that has `elapsed` since the `earlier` sample.
    fn fill_in(&self, report: &mut LoadReport, earlier: &HostSample, elapsed: Duration, config: &LoadReporting) {
        let seconds = elapsed.as_secs_f64().max(0.001);
        let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let kbps = |mbps: &u32| config.nic_speed_gbps.map_or(1e3 * f64::from(*mbps), |gbps| 1e6 * gbps);
        let known: f64 = self.nic_speeds_mbps.iter().map(kbps).sum();
        let limit = known.max(1e6 * config.nic_speed_gbps.unwrap_or(0.0));
        let bandwidth =
            |now: u64, then: u64| ResourceUsage { usage: now.saturating_sub(then) as f64 / 125.0 / seconds, limit };
        let cpu_seconds = self.cpu_time.saturating_sub(earlier.cpu_time).as_secs_f64();
        report.cpu = ResourceUsage { usage: 100.0 * cpu_seconds / seconds, limit: 100.0 * self.cores };
        report.memory =
            ResourceUsage { usage: mebibytes(self.resident_bytes), limit: mebibytes(self.memory_limit_bytes) };
        report.bandwidth_in = bandwidth(self.received_bytes, earlier.received_bytes);
        report.bandwidth_out = bandwidth(self.sent_bytes, earlier.sent_bytes);
    }
}

impl LoadManager {
    pub(super) async fn keep_reporting(&self, probe: impl Fn() -> HostSample) {
        let (view, registration) = (self.view(), &self.registration);
        let (mut host, mut host_at, mut written_at) = (probe(), Instant::now(), Instant::now());
        // The report without bundles.
        let mut resources = LoadReport::clone(&registration.report());
        host.fill_in(&mut resources, &host, Duration::ZERO, &self.settings.current().load_balancing.reporting);
        let mut topics = 0;
        let mut job = BackgroundJob::new("write the load report");
        loop {
            let settings = self.settings.current();
            let config = &settings.load_balancing;
            // A failure must not shorten this pause, over which the rates are measured.
            tokio::time::sleep(config.reporting.min_interval.max(PAUSE_PER_TOPIC * topics)).await;
            if host_at.elapsed() >= config.reporting.host_interval {
                let earlier = std::mem::replace(&mut host, probe());
                host.fill_in(&mut resources, &earlier, host_at.elapsed(), &config.reporting);
                host_at = Instant::now();
            }
            let written = registration.report();
            let bundles = self.measure_bundles().await.into_iter().map(|(bundle, stats)| (bundle.to_string(), stats));
            let next = LoadReport {
                last_update: unix_ms(),
                bundles: written.bundles.clone(),
                persistent_topics_enabled: written.persistent_topics_enabled,
                ..resources.clone()
            };
            let report = Arc::new(next.with_bundles(bundles.collect()));
            topics = u32::try_from(report.num_topics).unwrap_or(u32::MAX);
            *view.measured.lock() = report.clone();
            if !config.is_enabled || !report.is_worth_writing(&written, written_at.elapsed(), config) {
                job.succeeded();
            } else if job.record(registration.write_report(report).await).is_some() {
                written_at = Instant::now();
            }
        }
    }

    /// Returns the last measurement of this broker's load. A standalone broker has none.
    pub fn load_report(&self) -> Option<Arc<LoadReport>> {
        self.registration.election.as_ref().map(|_| self.view().measured.lock().clone())
    }

    /// Returns the load of each bundle that this broker owns, except for that of its heartbeat namespace.
    async fn measure_bundles(&self) -> HashMap<Bundle, BundleStats> {
        let is_heartbeat = |name: &str| NamespaceName::parse(name).is_ok_and(|it| self.catalog.is_heartbeat(&it));
        let owned = self.ownership.owned_bundles().into_iter().filter(|name| !is_heartbeat(namespace_of(name)));
        let mut bundles: HashMap<Bundle, BundleStats> =
            owned.filter_map(|name| Some((Bundle::parse(&name)?, BundleStats::default()))).collect();
        for batch in self.stats_collector.open_topics().await {
            for (topic, stats) in self.stats_collector.traffic_of(batch).await.into_iter().map(topic_stats) {
                // The namespace may have been deleted, or the bundle unloaded, in the meantime.
                let Ok(namespace) = self.catalog.namespace_of(&topic).await else { continue };
                if let Some(sum) = bundles.get_mut(&namespace.bundles.of(topic.namespace_str(), topic.bundle_hash())) {
                    sum.add(&stats);
                }
            }
        }
        bundles
    }

    /// Returns the hash and the load of each open topic of a bundle.
    pub(crate) async fn measure_topics(&self, bundle: &Bundle) -> Vec<(u32, BundleStats)> {
        let topics = self.open_topics_of(bundle).await.into_iter().map(topic_stats);
        topics.map(|(topic, stats)| (topic.bundle_hash(), stats)).collect()
    }

    pub(crate) async fn open_topics_of(&self, bundle: &Bundle) -> Vec<TopicTraffic> {
        let mut found = Vec::new();
        for batch in self.stats_collector.open_topics().await {
            let topics = self.stats_collector.traffic_of(batch).await.into_iter();
            found.extend(topics.filter(|it| bundle.covers(&it.topic)));
        }
        found
    }

    /// Returns the range of the namespace's bundle with the highest throughput. Fails with `NotFound`.
    pub async fn busiest_bundle(&self, namespace: &NamespaceName) -> Result<String, BrokerError> {
        let (known, mut loads) = (self.catalog.existing_namespace(namespace).await?, HashMap::default());
        if !self.config.initializes_cluster {
            let balancer = self.read_reports().await?.balancer.lock();
            let reported = balancer.reports().flat_map(|(_, report)| &report.last_stats);
            let of_namespace = reported.filter(|(name, _)| namespace_of(name) == namespace.as_str());
            loads.extend(of_namespace.filter_map(|(name, stats)| Some((Bundle::parse(name)?, *stats))));
        }
        // With reports, all brokers go by them alone, so that they agree on the bundle when they redirect to its owner.
        if loads.is_empty() {
            loads = self.measure_bundles().await;
        }
        let throughput = |bundle: &Bundle| loads.get(bundle).map_or(0.0, BundleStats::throughput);
        let busiest =
            known.bundles.all(namespace.as_str()).max_by(|one, other| throughput(one).total_cmp(&throughput(other)));
        Ok(busiest.expect("a namespace has a bundle").range())
    }
}

fn topic_stats(traffic: TopicTraffic) -> (TopicName, BundleStats) {
    let [msg_rate_in, msg_throughput_in, msg_rate_out, msg_throughput_out] = traffic.rates;
    let stats = BundleStats {
        msg_rate_in,
        msg_throughput_in,
        msg_rate_out,
        msg_throughput_out,
        consumer_count: traffic.consumers,
        producer_count: traffic.producers,
        topics: 1,
        busiest_topic_traffic: 0.0,
    };
    (traffic.topic, BundleStats { busiest_topic_traffic: stats.traffic(), ..stats })
}

#[cfg(test)]
mod tests {
    use broker_types::LoadBalancing;

    use super::*;

    #[test]
    fn resources_are_reported_in_pulsars_units() {
        let now = HostSample {
            cpu_time: Duration::from_secs(30),
            cores: 2.0,
            resident_bytes: 64 << 20,
            sent_bytes: 750_000_000,
            nic_speeds_mbps: vec![1000, 1000],
            ..HostSample::default()
        };
        let (mut report, mut config) = (LoadReport::default(), LoadBalancing::default().reporting);
        now.fill_in(&mut report, &HostSample::default(), Duration::from_secs(60), &config);
        assert_eq!((report.cpu, report.memory.usage), (ResourceUsage { usage: 50.0, limit: 200.0 }, 64.0));
        assert_eq!(report.bandwidth_out, ResourceUsage { usage: 100_000.0, limit: 2_000_000.0 });
        config.nic_speed_gbps = Some(10.0);
        now.fill_in(&mut report, &HostSample::default(), Duration::from_secs(60), &config);
        assert_eq!(report.bandwidth_in, ResourceUsage { usage: 0.0, limit: 20_000_000.0 });
    }
}
