//! The settings of the load manager. Each field's documentation names its configuration key. Usages and thresholds are
//! fractions, where the keys are percentages.

use std::time::Duration;

use crate::bundles::MAX_BUNDLES;

/// How a broker is chosen for a bundle that has no owner (`loadBalancerLoadPlacementStrategy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStrategy {
    LeastLongTermMessageRate,
    LeastResourceUsageWithWeight,
    RoundRobin,
    /// Pulsar's `AvgShedder` as a placement strategy.
    Random,
}

/// How bundles are chosen to leave a busy broker (`loadBalancerLoadSheddingStrategy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SheddingStrategy {
    /// The default: like `Threshold`, but a move must gain more than it costs.
    ThresholdWithGain,
    Threshold,
    Overload,
    Uniform,
    Avg,
}

/// Where a bundle is split (`defaultNamespaceBundleSplitAlgorithm`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitAlgorithm {
    RangeEqually,
    TopicCountEqually,
    SpecifiedPositions,
    FlowOrQpsEqually,
}

impl SplitAlgorithm {
    pub const ALL: [Self; 4] =
        [Self::RangeEqually, Self::TopicCountEqually, Self::SpecifiedPositions, Self::FlowOrQpsEqually];

    /// Returns Pulsar's name of the algorithm.
    pub fn name(self) -> &'static str {
        match self {
            Self::RangeEqually => "range_equally_divide",
            Self::TopicCountEqually => "topic_count_equally_divide",
            Self::SpecifiedPositions => "specified_positions_divide",
            Self::FlowOrQpsEqually => "flow_or_qps_equally_divide",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name() == name)
    }
}

/// All settings of the load manager.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadBalancing {
    /// `loadBalancerEnabled`
    pub is_enabled: bool,
    pub reporting: LoadReporting,
    pub weights: ResourceWeights,
    /// `loadBalancerHistoryResourcePercentage`: the weight of the past in a broker's smoothed usage.
    pub usage_history: f64,
    /// `loadBalancerBrokerOverloadedThresholdPercentage`
    pub overloaded_usage: f64,
    pub placement: BundlePlacement,
    pub shedding: LoadShedding,
    pub splitting: BundleSplitting,
    /// `resourceUsageTransportClassName` is set: the rates of a resource group hold for all brokers together.
    pub shares_group_rates: bool,
}

/// When a broker measures its load and writes its load report.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadReporting {
    /// `loadBalancerReportUpdateMinIntervalMillis`
    pub min_interval: Duration,
    /// `loadBalancerReportUpdateMaxIntervalMinutes`
    pub max_interval: Duration,
    /// `loadBalancerReportUpdateThresholdPercentage`
    pub threshold: f64,
    /// `loadBalancerHostUsageCheckIntervalMinutes`
    pub host_interval: Duration,
    /// `loadBalancerOverrideBrokerNicSpeedGbps`
    pub nic_speed_gbps: Option<f64>,
}

/// The factors by which the usage of each resource is multiplied (`loadBalancer…ResourceWeight`).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ResourceWeights {
    pub cpu: f64,
    pub direct_memory: f64,
    pub bandwidth_in: f64,
    pub bandwidth_out: f64,
}

/// How bundles without an owner are placed.
#[derive(Clone, Debug, PartialEq)]
pub struct BundlePlacement {
    pub strategy: PlacementStrategy,
    /// `loadBalancerDistributeBundlesEvenlyEnabled`
    pub distributes_evenly: bool,
    /// `loadBalancerBrokerMaxTopics`
    pub max_topics: u64,
    /// `loadBalancerAverageResourceUsageDifferenceThresholdPercentage`
    pub usage_difference: f64,
}

/// When bundles are moved away from their owner.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadShedding {
    /// `loadBalancerSheddingEnabled`
    pub is_enabled: bool,
    pub strategy: SheddingStrategy,
    /// `loadBalancerSheddingIntervalMinutes`
    pub interval: Duration,
    /// `loadBalancerSheddingGracePeriodMinutes`
    pub grace_period: Duration,
    /// `loadBalancerSheddingExcludedNamespaces`
    pub excluded_namespaces: Vec<String>,
    /// `namespaceBundleUnloadingTimeoutMs`
    pub timeout: Duration,
    /// `maxUnloadBundleNumPerShedding`
    pub max_moves: Option<usize>,
    /// `loadBalancerBrokerThresholdShedderPercentage`
    pub usage_threshold: f64,
    /// `lowerBoundarySheddingEnabled`
    pub has_lower_boundary: bool,
    /// `loadBalancerBundleUnloadMinThroughputThreshold`, in bytes per second.
    pub threshold_min_throughput: f64,
    /// `loadBalancerMsgRateDifferenceShedderThreshold`
    pub rate_difference: Option<f64>,
    /// `loadBalancerMsgThroughputMultiplierDifferenceShedderThreshold`
    pub throughput_factor: Option<f64>,
    /// `maxUnloadPercentage`
    pub share_of_difference: f64,
    /// `minUnloadMessage`
    pub min_rate: f64,
    /// `minUnloadMessageThroughput`
    pub min_throughput: f64,
    /// `loadBalancerAvgShedderLowThreshold` with `loadBalancerAvgShedderHitCountLowThreshold`
    pub small_gap: UsageGap,
    /// `loadBalancerAvgShedderHighThreshold` with `loadBalancerAvgShedderHitCountHighThreshold`
    pub large_gap: UsageGap,
    /// `loadBalancerTrafficShedderPercentage`: how far a broker's traffic may be from the average. `None` turns
    /// shedding by traffic off.
    pub traffic_threshold: Option<f64>,
    /// `loadBalancerTrafficShedderMinMsgRate`
    pub min_traffic: f64,
}

/// A difference in usage between two brokers, and for how many rounds in a row it is tolerated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UsageGap {
    pub usage: f64,
    pub rounds: u32,
}

/// When bundles are split.
#[derive(Clone, Debug, PartialEq)]
pub struct BundleSplitting {
    /// `loadBalancerAutoBundleSplitEnabled`
    pub is_enabled: bool,
    /// `loadBalancerAutoUnloadSplitBundlesEnabled`
    pub unloads: bool,
    pub algorithm: SplitAlgorithm,
    /// `loadBalancerNamespaceBundleMaxTopics`
    pub max_topics: u64,
    /// `loadBalancerNamespaceBundleMaxSessions`
    pub max_sessions: Option<u64>,
    /// `loadBalancerNamespaceBundleMaxMsgRate`
    pub max_rate: f64,
    /// `loadBalancerNamespaceBundleMaxBandwidthMbytes`, in bytes per second.
    pub max_throughput: f64,
    /// `loadBalancerNamespaceMaximumBundles`; see [`Self::max_bundles_on`].
    pub max_bundles: Option<usize>,
}

impl BundleSplitting {
    /// Returns the number of bundles at which those of a namespace are no longer split, in a cluster of this size.
    pub fn max_bundles_on(&self, brokers: usize) -> usize {
        self.max_bundles.unwrap_or((64 * brokers).clamp(128, MAX_BUNDLES))
    }
}

impl Default for LoadBalancing {
    fn default() -> Self {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let mebibyte = f64::from(1 << 20);
        Self {
            is_enabled: true,
            shares_group_rates: false,
            reporting: LoadReporting {
                min_interval: Duration::from_secs(5),
                max_interval: minutes(15),
                threshold: 0.1,
                host_interval: minutes(1),
                nic_speed_gbps: None,
            },
            weights: ResourceWeights { cpu: 1.0, direct_memory: 0.0, bandwidth_in: 1.0, bandwidth_out: 1.0 },
            usage_history: 0.9,
            overloaded_usage: 0.85,
            placement: BundlePlacement {
                strategy: PlacementStrategy::LeastLongTermMessageRate,
                distributes_evenly: true,
                max_topics: 50_000,
                usage_difference: 0.1,
            },
            shedding: LoadShedding {
                is_enabled: true,
                strategy: SheddingStrategy::ThresholdWithGain,
                interval: minutes(1),
                grace_period: minutes(30),
                excluded_namespaces: Vec::new(),
                timeout: minutes(1),
                max_moves: None,
                usage_threshold: 0.1,
                has_lower_boundary: false,
                threshold_min_throughput: 10.0 * mebibyte,
                rate_difference: Some(0.5),
                throughput_factor: Some(4.0),
                share_of_difference: 0.2,
                min_rate: 1000.0,
                min_throughput: mebibyte,
                small_gap: UsageGap { usage: 0.15, rounds: 8 },
                large_gap: UsageGap { usage: 0.4, rounds: 2 },
                traffic_threshold: Some(0.15),
                min_traffic: 100.0,
            },
            splitting: BundleSplitting {
                is_enabled: true,
                unloads: false,
                algorithm: SplitAlgorithm::RangeEqually,
                max_topics: 1000,
                max_sessions: Some(1000),
                max_rate: 30_000.0,
                max_throughput: 100.0 * mebibyte,
                max_bundles: None,
            },
        }
    }
}
