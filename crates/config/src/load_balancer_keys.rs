//! The keys of the load manager, which only `hulse broker` runs.

use std::sync::LazyLock;
use std::time::Duration;

use broker::SettingOverrides;
use broker::balancing::{
    BundlePlacement, BundleSplitting, LoadBalancing, LoadReporting, LoadShedding, PlacementStrategy, ResourceWeights,
    SheddingStrategy, SplitAlgorithm, UsageGap,
};

use super::cluster_keys::Names;
use super::table::{AtLeastOne, Optional, Parse, keys};
use super::{ConfigError, DYNAMIC_KEYS, Source, Values};

/// The package of Pulsar's load managers and strategies. It may be left out.
const PACKAGE: &str = "org.apache.pulsar.broker.loadbalance.";

/// The keys of [`LoadBalancerKeys`] that need a restart.
const STATIC_KEYS: [&str; 3] = ["loadManagerClassName", "resourceUsageTransportClassName", "loadBalancerEnabled"];

/// The keys that can change while `hulse broker` runs: [`DYNAMIC_KEYS`], and most keys of the load manager.
pub static CLUSTER_DYNAMIC_KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let own = LoadBalancerKeys::rows().iter().map(|row| row[0]).filter(|key| !STATIC_KEYS.contains(key));
    let mut all: Vec<&str> = DYNAMIC_KEYS.iter().copied().chain(own).collect();
    all.sort_unstable();
    all
});

fn class_name(text: &str) -> &str {
    text.strip_prefix(PACKAGE).map_or(text, |name| name.trim_start_matches("impl."))
}

/// The load managers whose brokers record their bundles as Hulse does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadManagerClass {
    Modular,
    Noop,
}

impl Parse for LoadManagerClass {
    const EXPECTED: &'static str = "org.apache.pulsar.broker.loadbalance.impl.ModularLoadManagerImpl, or NoopLoadManager; Hulse does not implement the extensible load manager, and cannot share a cluster with it";
    fn parse(text: &str) -> Option<Self> {
        match class_name(text) {
            "ModularLoadManagerImpl" => Some(Self::Modular),
            "NoopLoadManager" => Some(Self::Noop),
            _ => None,
        }
    }
}

impl Parse for PlacementStrategy {
    const EXPECTED: &'static str =
        "LeastLongTermMessageRate, LeastResourceUsageWithWeight, RoundRobinBrokerSelector or AvgShedder";
    fn parse(text: &str) -> Option<Self> {
        match class_name(text) {
            "LeastLongTermMessageRate" => Some(Self::LeastLongTermMessageRate),
            "LeastResourceUsageWithWeight" => Some(Self::LeastResourceUsageWithWeight),
            "RoundRobinBrokerSelector" => Some(Self::RoundRobin),
            "AvgShedder" => Some(Self::Random),
            _ => None,
        }
    }
}

impl Parse for SheddingStrategy {
    const EXPECTED: &'static str = "ThresholdShedder, OverloadShedder, UniformLoadShedder or AvgShedder";
    fn parse(text: &str) -> Option<Self> {
        match class_name(text) {
            "" => Some(Self::ThresholdWithGain),
            "ThresholdShedder" => Some(Self::Threshold),
            "OverloadShedder" => Some(Self::Overload),
            "UniformLoadShedder" => Some(Self::Uniform),
            "AvgShedder" => Some(Self::Avg),
            _ => None,
        }
    }
}

impl Parse for SplitAlgorithm {
    const EXPECTED: &'static str =
        "range_equally_divide, topic_count_equally_divide, specified_positions_divide or flow_or_qps_equally_divide";
    fn parse(text: &str) -> Option<Self> {
        Self::named(text)
    }
}

/// A time in minutes, which may have a fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Minutes(Duration);

impl Parse for Minutes {
    const EXPECTED: &'static str = "a number of minutes, such as 1 or 0.5";
    fn parse(text: &str) -> Option<Self> {
        let minutes = <f64 as Parse>::parse(text).filter(|minutes| *minutes <= f64::from(u32::MAX))?;
        Some(Self(Duration::from_secs_f64(60.0 * minutes)))
    }
}

/// A positive number, or `None` for an empty value and for 0 or less.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OrOff(Option<f64>);

impl Parse for OrOff {
    const EXPECTED: &'static str = "a number, 0 or less to disable";
    fn parse(text: &str) -> Option<Self> {
        let number: f64 = if text.is_empty() { 0.0 } else { text.parse().ok()? };
        number.is_finite().then(|| Self(Some(number).filter(|number| *number > 0.0)))
    }
}

/// A number from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share(f64);

impl Parse for Share {
    const EXPECTED: &'static str = "a number from 0 to 1";
    fn parse(text: &str) -> Option<Self> {
        <f64 as Parse>::parse(text).filter(|share| *share <= 1.0).map(Self)
    }
}

keys! {
    /// The keys of the load manager.
    LoadBalancerKeys;
    "loadManagerClassName" class: LoadManagerClass = "ModularLoadManagerImpl", "", "Load manager: ModularLoadManagerImpl, or NoopLoadManager, which is the same as loadBalancerEnabled=false. The extensible load manager is refused.";
    "resourceUsageTransportClassName" usage_transport: String = "", "", "With any value, such as Pulsar's org.apache.pulsar.broker.resourcegroup.ResourceUsageTopicTransportManager, the rates of a resource group hold for all brokers together. If empty, each broker allows the whole rate.";
    "loadBalancerEnabled" is_enabled: bool = "true", "", "Report this broker's load and place, move and split bundles by load. If false, the first broker that is asked for a bundle takes it.";
    "loadBalancerReportUpdateMinIntervalMillis" report_interval_ms: AtLeastOne = "5000", "ms", "Interval at which a broker measures its load and the leader reads the load reports.";
    "loadBalancerReportUpdateMaxIntervalMinutes" report_max_interval: Minutes = "15", "min", "Age at which a load report is written again even if the load has not changed.";
    "loadBalancerReportUpdateThresholdPercentage" report_threshold: f64 = "10", "%", "Change of traffic, topics, clients or resource usage at which a load report is written at once. A fifth of it is enough once per shedding interval.";
    "loadBalancerHostUsageCheckIntervalMinutes" host_interval: Minutes = "1", "min", "Interval over which a broker measures its use of CPU and network.";
    "loadBalancerOverrideBrokerNicSpeedGbps" nic_speed_gbps: OrOff = "", "Gbit/s", "Speed of each network interface, for machines that report none or a wrong one.";
    "loadBalancerCPUResourceWeight" cpu_weight: f64 = "1.0", "times", "Weight of the CPU in a broker's resource usage, which is the highest weighted usage of any resource.";
    "loadBalancerDirectMemoryResourceWeight" direct_memory_weight: f64 = "0", "times", "Weight of direct memory in the resource usage of Java brokers.";
    "loadBalancerBandwidthInResourceWeight" bandwidth_in_weight: f64 = "1.0", "times", "Weight of incoming network traffic in a broker's resource usage.";
    "loadBalancerBandwidthOutResourceWeight" bandwidth_out_weight: f64 = "1.0", "times", "Weight of outgoing network traffic in a broker's resource usage.";
    "loadBalancerHistoryResourcePercentage" usage_history: Share = "0.9", "share", "Weight of earlier shedding rounds in a broker's smoothed resource usage.";
    "loadBalancerBrokerOverloadedThresholdPercentage" overloaded: f64 = "85", "%", "Resource usage at which a broker is overloaded: it gets no bundles while another can take them, and OverloadShedder relieves it.";
    "loadBalancerLoadPlacementStrategy" placement: PlacementStrategy = "LeastLongTermMessageRate", "", "How the broker for a bundle is chosen: LeastLongTermMessageRate, LeastResourceUsageWithWeight, RoundRobinBrokerSelector or AvgShedder (at random). Pulsar's full class names work too.";
    "loadBalancerDistributeBundlesEvenlyEnabled" distributes_evenly: bool = "true", "", "Place a bundle without an owner on one of the brokers that have the fewest bundles of its namespace, and spread the partitions of a new topic evenly.";
    "loadBalancerBrokerMaxTopics" max_topics: u32 = "50000", "topics", "Number of open topics above which a broker gets no bundles while another can take them.";
    "loadBalancerAverageResourceUsageDifferenceThresholdPercentage" usage_difference: f64 = "10", "%", "LeastResourceUsageWithWeight prefers brokers whose resource usage is this far below the average.";
    "loadBalancerSheddingEnabled" sheds: bool = "true", "", "Let the leader move bundles away from busy brokers.";
    "loadBalancerLoadSheddingStrategy" shedding: SheddingStrategy = "", "", "How bundles are chosen to leave a broker: ThresholdShedder, OverloadShedder, UniformLoadShedder or AvgShedder. Pulsar's full class names work too. If empty, it is ThresholdShedder, but a move must gain more than it costs.";
    "loadBalancerSheddingIntervalMinutes" shedding_interval: Minutes = "1", "min", "Pause between two rounds in which the leader moves and splits bundles. With 0, a round follows every load sample.";
    "loadBalancerSheddingGracePeriodMinutes" grace_period: Minutes = "30", "min", "Time for which the leader does not move a bundle again. Shedding by traffic waits only a sixth of it if no other move helps.";
    "loadBalancerSheddingExcludedNamespaces" excluded_namespaces: Names = "", "", "Comma-separated namespaces whose bundles are not moved for their load.";
    "namespaceBundleUnloadingTimeoutMs" timeout_ms: AtLeastOne = "60000", "ms", "Time that the leader waits for one move or split.";
    "maxUnloadBundleNumPerShedding" max_moves: i64 = "-1", "bundles", "Maximum number of moves in one round. -1 or 0 means five for each broker of the cluster.";
    "loadBalancerTrafficShedderPercentage" traffic_threshold: OrOff = "15", "%", "Distance from the average traffic at which a broker gives up or gets bundles, when the shedding strategy moves none. 0 disables shedding by traffic. Pulsar does not have this key.";
    "loadBalancerTrafficShedderMinMsgRate" min_traffic: f64 = "100", "msg/s", "Traffic, in and out together, below which a broker gives up no bundles because of its traffic. Pulsar does not have this key.";
    "loadBalancerBrokerThresholdShedderPercentage" usage_threshold: f64 = "10", "%", "ThresholdShedder relieves brokers whose resource usage is this far above the average.";
    "lowerBoundarySheddingEnabled" has_lower_boundary: bool = "false", "", "Let ThresholdShedder also move bundles to a broker whose resource usage is far below the average.";
    "loadBalancerBundleUnloadMinThroughputThreshold" threshold_min_mebibytes: f64 = "10", "MiB/s", "Smallest throughput that ThresholdShedder moves away from a broker.";
    "loadBalancerMsgRateDifferenceShedderThreshold" rate_difference: OrOff = "50", "%", "UniformLoadShedder acts when the highest message rate of a broker is this far above the lowest. 0 or less disables the rule.";
    "loadBalancerMsgThroughputMultiplierDifferenceShedderThreshold" throughput_factor: OrOff = "4", "times", "UniformLoadShedder acts when the highest throughput of a broker is this many times the lowest. 0 or less disables the rule.";
    "maxUnloadPercentage" share_of_difference: Share = "0.2", "share", "Share of the difference between two brokers that UniformLoadShedder and AvgShedder move in one round.";
    "minUnloadMessage" min_rate: f64 = "1000", "msg/s", "Smallest message rate that UniformLoadShedder and AvgShedder move.";
    "minUnloadMessageThroughput" min_throughput: f64 = "1048576", "bytes/s", "Smallest throughput that UniformLoadShedder and AvgShedder move.";
    "loadBalancerAvgShedderLowThreshold" small_gap: f64 = "15", "%", "Difference in resource usage between two brokers that AvgShedder tolerates for loadBalancerAvgShedderHitCountLowThreshold rounds.";
    "loadBalancerAvgShedderHitCountLowThreshold" small_gap_rounds: AtLeastOne = "8", "rounds", "Number of rounds in a row with a difference of loadBalancerAvgShedderLowThreshold after which AvgShedder acts.";
    "loadBalancerAvgShedderHighThreshold" large_gap: f64 = "40", "%", "Difference in resource usage between two brokers that AvgShedder tolerates for loadBalancerAvgShedderHitCountHighThreshold rounds.";
    "loadBalancerAvgShedderHitCountHighThreshold" large_gap_rounds: AtLeastOne = "2", "rounds", "Number of rounds in a row with a difference of loadBalancerAvgShedderHighThreshold after which AvgShedder acts.";
    "loadBalancerAutoBundleSplitEnabled" splits: bool = "true", "", "Split bundles that exceed a limit or are too large to move, and those that keep the partitions of a new topic together.";
    "loadBalancerAutoUnloadSplitBundlesEnabled" unloads_parts: bool = "false", "", "Close the topics of a bundle that was split for exceeding a limit, and place its parts anew. Pulsar's default is true.";
    "defaultNamespaceBundleSplitAlgorithm" algorithm: SplitAlgorithm = "range_equally_divide", "", "Where a bundle is split unless the request names an algorithm: range_equally_divide, topic_count_equally_divide, specified_positions_divide or flow_or_qps_equally_divide.";
    "loadBalancerNamespaceBundleMaxTopics" bundle_topics: u32 = "1000", "topics", "Number of open topics above which a bundle is split.";
    "loadBalancerNamespaceBundleMaxSessions" bundle_sessions: i64 = "1000", "clients", "Number of producers and consumers above which a bundle is split. -1 or 0 means no limit.";
    "loadBalancerNamespaceBundleMaxMsgRate" bundle_rate: f64 = "30000", "msg/s", "Message rate, in and out together, above which a bundle is split.";
    "loadBalancerNamespaceBundleMaxBandwidthMbytes" bundle_mebibytes: f64 = "100", "MiB/s", "Throughput, in and out together, above which a bundle is split.";
    "loadBalancerNamespaceMaximumBundles" max_bundles: Optional = "", "bundles", "Number of bundles of a namespace at which they are no longer split automatically. If empty, it is 64 for each broker, at least 128 and at most 4096. Pulsar's default is 128.";
}

impl LoadBalancerKeys {
    /// Returns a copy of these settings with `changes` applied.
    pub fn with_changes(&self, changes: &SettingOverrides) -> Result<Self, ConfigError> {
        let (mut values, mut changed) = (Values::default(), self.clone());
        changes.iter().for_each(|(key, text)| values.insert(key.clone(), text, Source::Changed));
        changed.update_from(&values)?;
        Ok(changed)
    }

    /// Builds the settings of the load manager.
    pub fn settings(&self) -> LoadBalancing {
        let (percent, mebibyte) = (|number: f64| number / 100.0, f64::from(1 << 20));
        let millis = |number: AtLeastOne| Duration::from_millis(u64::from(number.0));
        LoadBalancing {
            is_enabled: self.is_enabled && self.class == LoadManagerClass::Modular,
            shares_group_rates: !self.usage_transport.trim().is_empty(),
            reporting: LoadReporting {
                min_interval: millis(self.report_interval_ms),
                max_interval: self.report_max_interval.0,
                threshold: percent(self.report_threshold),
                host_interval: self.host_interval.0,
                nic_speed_gbps: self.nic_speed_gbps.0,
            },
            weights: ResourceWeights {
                cpu: self.cpu_weight,
                direct_memory: self.direct_memory_weight,
                bandwidth_in: self.bandwidth_in_weight,
                bandwidth_out: self.bandwidth_out_weight,
            },
            usage_history: self.usage_history.0,
            overloaded_usage: percent(self.overloaded),
            placement: BundlePlacement {
                strategy: self.placement,
                distributes_evenly: self.distributes_evenly,
                max_topics: u64::from(self.max_topics),
                usage_difference: percent(self.usage_difference),
            },
            shedding: LoadShedding {
                is_enabled: self.sheds,
                strategy: self.shedding,
                interval: self.shedding_interval.0,
                grace_period: self.grace_period.0,
                excluded_namespaces: self.excluded_namespaces.0.clone(),
                timeout: millis(self.timeout_ms),
                max_moves: usize::try_from(self.max_moves).ok().filter(|moves| *moves > 0),
                usage_threshold: percent(self.usage_threshold),
                has_lower_boundary: self.has_lower_boundary,
                threshold_min_throughput: self.threshold_min_mebibytes * mebibyte,
                rate_difference: self.rate_difference.0.map(percent),
                throughput_factor: self.throughput_factor.0,
                share_of_difference: self.share_of_difference.0,
                min_rate: self.min_rate,
                min_throughput: self.min_throughput,
                small_gap: UsageGap { usage: percent(self.small_gap), rounds: self.small_gap_rounds.0 },
                large_gap: UsageGap { usage: percent(self.large_gap), rounds: self.large_gap_rounds.0 },
                traffic_threshold: self.traffic_threshold.0.map(percent),
                min_traffic: self.min_traffic,
            },
            splitting: BundleSplitting {
                is_enabled: self.splits,
                unloads: self.unloads_parts,
                algorithm: self.algorithm,
                max_topics: u64::from(self.bundle_topics),
                max_sessions: u64::try_from(self.bundle_sessions).ok().filter(|sessions| *sessions > 0),
                max_rate: self.bundle_rate,
                max_throughput: self.bundle_mebibytes * mebibyte,
                max_bundles: self.max_bundles.0.map(|max| max as usize),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_those_of_the_load_manager_and_of_pulsar() {
        let mut values = Values::default();
        assert_eq!(LoadBalancerKeys::parse(&values).unwrap().settings(), LoadBalancing::default());
        for (key, text) in crate::pulsar_keys::file(0).lines().filter_map(|line| line.split_once('=')) {
            values.insert(key.to_owned(), text, Source::Set);
        }
        let mut of_pulsar = LoadBalancing::default();
        of_pulsar.shedding.strategy = SheddingStrategy::Threshold;
        of_pulsar.splitting.unloads = true;
        of_pulsar.splitting.max_bundles = Some(128);
        assert_eq!(LoadBalancerKeys::parse(&values).unwrap().settings(), of_pulsar);
    }

    #[test]
    fn values_are_checked() {
        let with = |key: &str, text: &str| {
            let keys = LoadBalancerKeys::parse(&Values::default()).unwrap();
            let changed = keys.with_changes(&[(key.to_owned(), text.to_owned())].into());
            changed.map(|keys| keys.settings()).map_err(|error| error.to_string())
        };
        assert_eq!(with("loadBalancerSheddingIntervalMinutes", "0.5").unwrap().shedding.interval.as_secs(), 30);
        assert_eq!(with("loadBalancerTrafficShedderPercentage", "0").unwrap().shedding.traffic_threshold, None);
        assert!(!with("loadManagerClassName", &format!("{PACKAGE}NoopLoadManager")).unwrap().is_enabled);
        for (key, text, expected) in [
            ("loadManagerClassName", &*format!("{PACKAGE}extensions.ExtensibleLoadManagerImpl"), "cannot share"),
            ("loadBalancerLoadSheddingStrategy", "com.example.Shedder", "expected ThresholdShedder"),
            ("loadBalancerSheddingGracePeriodMinutes", "1e300", "a number of minutes"),
            ("maxUnloadPercentage", "20", "from 0 to 1"),
        ] {
            assert!(with(key, text).unwrap_err().contains(expected), "{key}");
        }
    }
}
