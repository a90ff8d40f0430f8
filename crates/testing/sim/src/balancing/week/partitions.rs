//! The partitions of the simulated week, their traffic, and the bundles that hold them.

use std::f64::consts::TAU;
use std::ops::Range;

use broker_types::{Bundle, Bundles};
use load_balancer::{BundleStats, Now};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::DAY;
use crate::streams::stream;

const PARTITIONS_PER_BROKER: usize = 2000;
const BROKERS_PER_NAMESPACE: usize = 2;

/// The message rate of the average broker over a day.
const BROKER_RATE: f64 = 50_000.0;

/// The number of bundles with which a namespace starts, which is the product's default.
const FIRST_BUNDLES: u32 = 4;

/// A namespace's peak is three times its trough, and lies in the day of one of three regions.
const AMPLITUDE: f64 = 0.5;
const REGIONS: u32 = 3;

/// Besides its cycle, the load of a namespace wanders by about this share in a day.
const DAILY_DRIFT: f64 = 0.15;

pub(super) struct Partitions {
    pub(super) namespaces: Vec<Namespace>,
    pub(super) bundles: Vec<Hosted>,
    random: SmallRng,
}

pub(super) struct Namespace {
    pub(super) name: String,
    pub(super) bundles: usize,
    /// The hash and the average message rate of each partition, ordered by hash.
    partitions: Vec<(u32, f64)>,
    /// The time of its peak, as a share of a day.
    peak: f64,
    /// The logarithm of a factor on its load.
    drift: f64,
}

/// A bundle, and the broker that serves it.
pub(super) struct Hosted {
    pub(super) name: String,
    pub(super) owner: Option<usize>,
    /// The true message rate in this step.
    pub(super) rate: f64,
    namespace: usize,
    partitions: Range<usize>,
    average_rate: f64,
    share_of_busiest: f64,
}

impl Partitions {
    /// The sizes of the namespaces follow Zipf's law, and the rates of the topics a Pareto distribution.
    pub(super) fn new(seed: u64, brokers: usize) -> Partitions {
        let mut random = stream(seed, "partitions");
        let weights = Vec::from_iter((1..=brokers / BROKERS_PER_NAMESPACE).map(|rank| (rank as f64).powf(-0.8)));
        let per_weight = (PARTITIONS_PER_BROKER * brokers) as f64 / weights.iter().sum::<f64>();
        let mut namespaces = Vec::new();
        for (index, weight) in weights.into_iter().enumerate() {
            let count = (weight * per_weight).ceil() as usize;
            let intensity = 3f64.powf(random.random_range(-1.0..1.0));
            let mut partitions = Vec::new();
            while partitions.len() < count {
                let rate = intensity * random.random_range(0.003f64..1.0).powf(-0.7);
                for _ in 0..[3, 12, 48, 120, 480][random.random_range(0..5)].min(count - partitions.len()) {
                    partitions.push((random.random::<u32>(), rate * random.random_range(0.2..1.8)));
                }
            }
            partitions.sort_by_key(|(hash, _)| *hash);
            let peak = f64::from(random.random_range(0..REGIONS)) / f64::from(REGIONS) + random.random_range(-0.1..0.1);
            let bundles = FIRST_BUNDLES as usize;
            namespaces.push(Namespace { name: format!("t/n{index}"), bundles, partitions, peak, drift: 0.0 });
        }
        let total: f64 = namespaces.iter().flat_map(|it| &it.partitions).map(|(_, rate)| rate).sum();
        let mut bundles = Vec::new();
        for (index, namespace) in namespaces.iter_mut().enumerate() {
            namespace.partitions.iter_mut().for_each(|(_, rate)| *rate *= BROKER_RATE * brokers as f64 / total);
            let even = Bundles::even(FIRST_BUNDLES);
            let start = |at: usize| namespace.partitions.partition_point(|(hash, _)| even.index_of(*hash) < at);
            let hosted = |(at, bundle)| Hosted::new(&bundle, index, namespace, start(at)..start(at + 1));
            bundles.extend(even.all(&namespace.name).enumerate().map(hosted));
        }
        Partitions { namespaces, bundles, random }
    }

    pub(super) fn count(&self) -> usize {
        self.namespaces.iter().map(|namespace| namespace.partitions.len()).sum()
    }

    /// Sets the rates for a step that has taken `elapsed`. Each has a noise of up to 5 %.
    pub(super) fn step(&mut self, now: Now, elapsed: Now) {
        let days = elapsed.div_duration_f64(DAY);
        let mut factors = Vec::new();
        for namespace in &mut self.namespaces {
            let change = DAILY_DRIFT * (3.0 * days).sqrt() * self.random.random_range(-1.0..1.0);
            namespace.drift += change - namespace.drift * days / 2.0;
            let cycle = 1.0 + AMPLITUDE * (TAU * (now.div_duration_f64(DAY) - namespace.peak)).cos();
            factors.push(cycle * namespace.drift.exp());
        }
        for bundle in &mut self.bundles {
            bundle.rate = bundle.average_rate * factors[bundle.namespace] * self.random.random_range(0.95..1.05);
        }
    }

    /// Replaces a bundle with two that have half of its partitions each, on the same broker.
    pub(super) fn split(&mut self, index: usize) {
        let Hosted { name, owner, rate, namespace: at, partitions, average_rate, .. } = self.bundles.swap_remove(index);
        let namespace = &mut self.namespaces[at];
        namespace.bundles += 1;
        let middle = partitions.start.midpoint(partitions.end);
        let parts = Bundle::parse(&name).expect("it was named here").parts(vec![namespace.partitions[middle].0]);
        for (part, partitions) in parts.iter().zip([partitions.start..middle, middle..partitions.end]) {
            let part = Hosted::new(part, at, namespace, partitions);
            self.bundles.push(Hosted { owner, rate: rate * part.average_rate / average_rate, ..part });
        }
    }
}

impl Hosted {
    fn new(bundle: &Bundle, index: usize, namespace: &Namespace, partitions: Range<usize>) -> Hosted {
        let rates = namespace.partitions[partitions.clone()].iter().map(|(_, rate)| *rate);
        let average_rate: f64 = rates.clone().sum();
        let share_of_busiest = rates.fold(0.0, f64::max) / average_rate;
        Hosted {
            name: bundle.to_string(),
            owner: None,
            rate: 0.0,
            namespace: index,
            partitions,
            average_rate,
            share_of_busiest,
        }
    }

    pub(super) fn stats(&self) -> BundleStats {
        let stats = BundleStats {
            msg_rate_in: self.rate,
            msg_throughput_in: 1024.0 * self.rate,
            topics: self.partitions.len() as u64,
            ..BundleStats::default()
        };
        BundleStats { busiest_topic_traffic: self.share_of_busiest * stats.traffic(), ..stats }
    }
}
