//! The true load of the simulated bundles, and what their owners measure of it.

use broker_types::{Bundle, Bundles};
use load_balancer::BundleStats;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::Plan;
use crate::streams::stream;

const BUNDLES_PER_NAMESPACE: usize = 20;

/// The message rate of the average broker at the start.
const BROKER_RATE: f64 = 10_000.0;

const MESSAGE_BYTES: f64 = 1024.0;

/// A hot namespace has this many times its normal load.
const HEAT: f64 = 5.0;

pub(super) struct Workload {
    pub(super) bundles: Vec<LoadedBundle>,
    namespaces: Vec<Heat>,
    random: SmallRng,
}

pub(super) struct LoadedBundle {
    pub(super) name: String,
    /// The index of the broker that serves it.
    pub(super) owner: Option<usize>,
    /// The true message rate in this step.
    pub(super) rate: f64,
    namespace: usize,
    normal_rate: f64,
    topics: u64,
    /// The rate that its owner has measured. It lags behind the true one, and starts too low on a new owner.
    measured: Option<f64>,
}

/// The factor on the load of a namespace, and the value that it approaches.
#[derive(Clone, Copy)]
struct Heat {
    now: f64,
    goal: f64,
}

impl Workload {
    /// Draws the rates from a Pareto distribution, and makes a few bundles larger than a broker's share.
    pub(super) fn new(plan: Plan) -> Workload {
        let mut random = stream(plan.seed, "load");
        let (count, ranges) = (plan.bundles / BUNDLES_PER_NAMESPACE, Bundles::even(BUNDLES_PER_NAMESPACE as u32));
        let mut bundles = Vec::new();
        for namespace in 0..count {
            for bundle in ranges.all(&format!("t/n{namespace}")) {
                let normal_rate = random.random_range(0.001f64..1.0).powf(-0.7).min(40.0);
                let name = bundle.to_string();
                bundles.push(LoadedBundle {
                    name,
                    owner: None,
                    rate: 0.0,
                    namespace,
                    normal_rate,
                    topics: 16,
                    measured: None,
                });
            }
        }
        let scale = BROKER_RATE * plan.brokers as f64 / bundles.iter().map(|bundle| bundle.normal_rate).sum::<f64>();
        bundles.iter_mut().for_each(|bundle| bundle.normal_rate *= scale);
        for _ in 0..plan.brokers.div_ceil(50) {
            let index = random.random_range(0..bundles.len());
            (bundles[index].normal_rate, bundles[index].topics) = (1.8 * BROKER_RATE, 256);
        }
        Workload { bundles, namespaces: vec![Heat { now: 1.0, goal: 1.0 }; count], random }
    }

    /// Lets other namespaces become the hot ones.
    pub(super) fn shift(&mut self) {
        for heat in &mut self.namespaces {
            heat.goal = if self.random.random_bool(0.05) { HEAT } else { 1.0 };
        }
    }

    /// Keeps each namespace at the load that it has reached.
    pub(super) fn freeze(&mut self) {
        self.namespaces.iter_mut().for_each(|heat| heat.goal = heat.now);
    }

    pub(super) fn step(&mut self) {
        self.namespaces.iter_mut().for_each(|heat| heat.now += (heat.goal - heat.now).clamp(-0.1, 0.1));
        for bundle in &mut self.bundles {
            // The few giants keep their size, so that one topic never exceeds a broker's share.
            let heat = if bundle.topics > 16 { 1.0 } else { self.namespaces[bundle.namespace].now };
            bundle.rate = bundle.normal_rate * heat * self.random.random_range(0.95..1.05);
            bundle.measured = Some(bundle.measured.map_or(bundle.rate / 2.0, |past| past + (bundle.rate - past) / 2.0));
        }
    }

    /// Replaces a bundle with its halves.
    pub(super) fn split(&mut self, index: usize) {
        let whole = &mut self.bundles[index];
        let range = Bundle::parse(&whole.name).expect("the workload has named it");
        let parts = range.parts(vec![range.middle()]);
        (whole.normal_rate, whole.rate, whole.topics) = (whole.normal_rate / 2.0, whole.rate / 2.0, whole.topics / 2);
        (whole.name, whole.measured) = (parts[0].to_string(), None);
        let other = LoadedBundle { name: parts[1].to_string(), ..*whole };
        self.bundles.push(other);
    }
}

impl LoadedBundle {
    pub(super) fn open_on(&mut self, owner: Option<usize>) {
        (self.owner, self.measured) = (owner, None);
    }

    pub(super) fn stats(&self) -> BundleStats {
        let rate = self.measured.unwrap_or(0.0);
        let stats = BundleStats {
            msg_rate_in: rate,
            msg_throughput_in: MESSAGE_BYTES * rate,
            topics: self.topics,
            ..BundleStats::default()
        };
        BundleStats { busiest_topic_traffic: stats.traffic() / self.topics as f64, ..stats }
    }
}
