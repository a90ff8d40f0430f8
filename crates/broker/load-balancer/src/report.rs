//! The load report of a broker: the value of its node below `/loadbalance/brokers`, in the format of Pulsar's
//! `LocalBrokerData`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker_types::{Listener, LoadBalancing, ResourceWeights};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The load manager class of the brokers with which Hulse can share a cluster.
pub const MODULAR_LOAD_MANAGER: &str = "org.apache.pulsar.broker.loadbalance.impl.ModularLoadManagerImpl";

/// In a bundle's traffic, this many bytes count as much as one message.
const BYTES_PER_MESSAGE: f64 = 4096.0;

/// The space for bundles in a report. ZooKeeper refuses nodes of more than 1 MiB.
const MAX_BUNDLES_BYTES: usize = 512 << 10;

/// The space that a bundle takes in a report, apart from its name.
const STATS_BYTES: usize = 280;

/// Changes of traffic are compared with at least this many messages per second, so that a trickle causes no writes.
const MIN_COMPARED_TRAFFIC: f64 = 10.0;

/// A broker's addresses, its usage of resources, and the load of its bundles.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LoadReport {
    pub web_service_url: Option<String>,
    pub web_service_url_tls: Option<String>,
    pub pulsar_service_url: Option<String>,
    pub pulsar_service_url_tls: Option<String>,
    pub persistent_topics_enabled: bool,
    pub non_persistent_topics_enabled: bool,
    /// In percent of one core.
    pub cpu: ResourceUsage,
    /// In MiB.
    pub memory: ResourceUsage,
    /// The JVM's direct memory in MiB.
    pub direct_memory: ResourceUsage,
    /// In kbit/s.
    pub bandwidth_in: ResourceUsage,
    /// In kbit/s.
    pub bandwidth_out: ResourceUsage,
    #[serde(deserialize_with = "amount")]
    pub msg_throughput_in: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_throughput_out: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_rate_in: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_rate_out: f64,
    /// The time of the measurement in Unix milliseconds.
    #[serde(deserialize_with = "count")]
    pub last_update: u64,
    /// The load of each bundle, by its name.
    pub last_stats: BTreeMap<String, BundleStats>,
    #[serde(deserialize_with = "count")]
    pub num_topics: u64,
    #[serde(deserialize_with = "count")]
    pub num_bundles: u64,
    #[serde(deserialize_with = "count")]
    pub num_consumers: u64,
    #[serde(deserialize_with = "count")]
    pub num_producers: u64,
    /// The keys of `last_stats`.
    pub bundles: BTreeSet<String>,
    pub last_bundle_gains: BTreeSet<String>,
    pub last_bundle_losses: BTreeSet<String>,
    pub broker_version_string: Option<String>,
    pub protocols: BTreeMap<String, String>,
    pub advertised_listeners: BTreeMap<String, Listener>,
    pub load_manager_class_name: Option<String>,
    /// The start of the process in Unix milliseconds.
    #[serde(deserialize_with = "count")]
    pub start_timestamp: u64,
    /// The highest unweighted usage of a resource other than `memory`, as a fraction.
    #[serde(deserialize_with = "amount")]
    pub max_resource_usage: f64,
    pub load_report_type: String,
}

/// How much of a resource is in use. A `limit` of 0 or less means that it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceUsage {
    #[serde(deserialize_with = "amount")]
    pub usage: f64,
    #[serde(deserialize_with = "amount")]
    pub limit: f64,
}

/// The load of a bundle or of one topic. Rates are in messages per second, and throughputs in bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BundleStats {
    #[serde(deserialize_with = "amount")]
    pub msg_rate_in: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_throughput_in: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_rate_out: f64,
    #[serde(deserialize_with = "amount")]
    pub msg_throughput_out: f64,
    #[serde(deserialize_with = "count")]
    pub consumer_count: u64,
    #[serde(deserialize_with = "count")]
    pub producer_count: u64,
    #[serde(deserialize_with = "count")]
    pub topics: u64,
    /// The traffic of the busiest topic, which no split can divide. Only Hulse writes this field; Pulsar ignores it.
    #[serde(deserialize_with = "amount")]
    pub busiest_topic_traffic: f64,
}

impl ResourceUsage {
    /// Returns the usage as a fraction of the limit, or 0 if the limit is unknown.
    pub fn fraction(self) -> f64 {
        if self.limit > 0.0 { (self.usage / self.limit).min(100.0) } else { 0.0 }
    }
}

impl BundleStats {
    /// Returns the messages per second in both directions.
    pub fn rate(&self) -> f64 {
        self.msg_rate_in + self.msg_rate_out
    }

    /// Returns the bytes per second in both directions.
    pub fn throughput(&self) -> f64 {
        self.msg_throughput_in + self.msg_throughput_out
    }

    /// Returns one measure for rate and throughput: the messages per second, plus one for every 4 KiB per second.
    pub fn traffic(&self) -> f64 {
        self.rate() + self.throughput() / BYTES_PER_MESSAGE
    }

    /// Adds the load of a topic or of another bundle.
    pub fn add(&mut self, other: &BundleStats) {
        self.msg_rate_in += other.msg_rate_in;
        self.msg_throughput_in += other.msg_throughput_in;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_throughput_out += other.msg_throughput_out;
        self.consumer_count += other.consumer_count;
        self.producer_count += other.producer_count;
        self.topics += other.topics;
        self.busiest_topic_traffic = self.busiest_topic_traffic.max(other.busiest_topic_traffic);
    }
}

impl LoadReport {
    pub fn decode(json: &[u8]) -> serde_json::Result<LoadReport> {
        serde_json::from_slice(json)
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain structs with string keys always encode")
    }

    /// Returns whether the broker runs the modular load manager. No other broker is given a bundle.
    pub fn is_modular(&self) -> bool {
        self.load_manager_class_name.as_deref() == Some(MODULAR_LOAD_MANAGER)
    }

    /// Returns whether the broker runs Hulse.
    pub fn is_hulse(&self) -> bool {
        self.broker_version_string.as_ref().is_some_and(|version| version.starts_with("hulse"))
    }

    /// Returns whether the broker closes no topic when it splits a bundle, which holds from Hulse 0.8.0 on.
    pub(crate) fn splits_in_place(&self) -> bool {
        let version = self.broker_version_string.as_deref().and_then(|version| version.strip_prefix("hulse "));
        version.is_some_and(|version| version.split('.').map_while(|part| part.parse::<u32>().ok()).ge([0, 8]))
    }

    /// Returns the weighted usage of the most used resource, as a fraction.
    pub fn usage(&self, weights: &ResourceWeights) -> f64 {
        let weighted = [
            self.cpu.fraction() * weights.cpu,
            self.direct_memory.fraction() * weights.direct_memory,
            self.bandwidth_in.fraction() * weights.bandwidth_in,
            self.bandwidth_out.fraction() * weights.bandwidth_out,
        ];
        weighted.into_iter().fold(0.0, f64::max)
    }

    /// Returns the next report of this broker: with these bundles, and with everything that is derived from them and
    /// from the resources. If the bundles do not all fit, the least busy ones count only in the sums.
    #[must_use]
    pub fn with_bundles(&self, mut bundles: Vec<(String, BundleStats)>) -> LoadReport {
        let mut sum = BundleStats::default();
        bundles.iter().for_each(|(_, stats)| sum.add(stats));
        let num_bundles = bundles.len() as u64;
        bundles.sort_by(|one, other| other.1.traffic().total_cmp(&one.1.traffic()).then_with(|| one.0.cmp(&other.0)));
        let mut bytes = 0;
        let fits = |(name, _): &(String, BundleStats)| {
            // The name appears in `last_stats`, in `bundles`, and once as a gain or a loss.
            bytes += 3 * name.len() + STATS_BYTES;
            bytes <= MAX_BUNDLES_BYTES
        };
        let last_stats: BTreeMap<String, BundleStats> = bundles.into_iter().take_while(fits).collect();
        let names: BTreeSet<String> = last_stats.keys().cloned().collect();
        let unweighted = ResourceWeights { cpu: 1.0, direct_memory: 1.0, bandwidth_in: 1.0, bandwidth_out: 1.0 };
        LoadReport {
            msg_throughput_in: sum.msg_throughput_in,
            msg_throughput_out: sum.msg_throughput_out,
            msg_rate_in: sum.msg_rate_in,
            msg_rate_out: sum.msg_rate_out,
            num_topics: sum.topics,
            num_bundles,
            num_consumers: sum.consumer_count,
            num_producers: sum.producer_count,
            last_bundle_gains: &names - &self.bundles,
            last_bundle_losses: &self.bundles - &names,
            bundles: names,
            last_stats,
            max_resource_usage: self.usage(&unweighted),
            ..self.clone()
        }
    }

    /// Returns whether this report differs enough from the one that was `written`, `age` ago, to replace it.
    pub fn is_worth_writing(&self, written: &LoadReport, age: Duration, config: &LoadBalancing) -> bool {
        if age >= config.reporting.max_interval || self.bundles != written.bundles {
            return true;
        }
        // A shedding round should see smaller changes too, because they add to the imbalance that it tolerates.
        let threshold = config.reporting.threshold / if age >= config.shedding.interval { 5.0 } else { 1.0 };
        // The bundles are compared one by one: traffic can shift between them while the sum stays the same.
        let pairs = self.last_stats.values().zip(written.last_stats.values());
        let shifted: f64 = pairs.map(|(now, then)| (now.traffic() - then.traffic()).abs()).sum();
        let traffic: f64 = written.last_stats.values().map(BundleStats::traffic).sum();
        let differs = |now: u64, then: u64| now.abs_diff(then) as f64 > threshold * then as f64;
        shifted > threshold * traffic.max(MIN_COMPARED_TRAFFIC)
            || differs(self.num_topics, written.num_topics)
            || differs(self.num_producers + self.num_consumers, written.num_producers + written.num_consumers)
            || (self.usage(&config.weights) - written.usage(&config.weights)).abs() > threshold
    }
}

/// Reads a number that is safe to add up. Java writes `"NaN"` for a measurement that failed, which counts as 0.
fn amount<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Value::deserialize(from)?.as_f64().map_or(0.0, |number| number.clamp(0.0, 1e13)))
}

fn count<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    amount(from).map(|number| number as u64)
}
