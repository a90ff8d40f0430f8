//! The simulated brokers, their faults, and the leader's driver.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::LoadBalancing;
use load_balancer::{
    Action, Balancer, Decision, LoadReport, MODULAR_LOAD_MANAGER, Now, PlacementRequest, ResourceUsage, Rules,
};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::checks::{Checks, FAULTS_END, HISTORY_END, STEP, Summary};
use super::workload::Workload;
use super::{InjectedBug, Plan};
use crate::streams::stream;

const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which other namespaces become hot.
const SHIFT_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct History {
    plan: Plan,
    config: LoadBalancing,
    now: Now,
    brokers: Vec<Broker>,
    workload: Workload,
    /// The state of the current leader.
    balancer: Balancer,
    faults: SmallRng,
    checks: Checks,
}

struct Broker {
    id: String,
    /// The value of its registration, or `None` after its session has expired.
    registered: Option<Arc<LoadReport>>,
    written_at: Now,
    /// The time in which it does not reach the metadata store.
    cut_off: std::ops::Range<Now>,
    /// Until then other brokers do not reach it.
    unreachable_until: Now,
}

impl History {
    pub(super) fn new(plan: Plan) -> History {
        let mut config = LoadBalancing::default();
        match plan.bug {
            Some(InjectedBug::TrafficIsIgnored) => config.shedding.traffic_threshold = None,
            Some(InjectedBug::ChangesOfTrafficAreNotReported) => {
                (config.reporting.threshold, config.reporting.max_interval) = (f64::MAX, Duration::MAX);
            }
            Some(InjectedBug::NoToleranceOrGracePeriod) => {
                (config.shedding.traffic_threshold, config.shedding.grace_period) = (Some(0.002), Duration::ZERO);
            }
            Some(InjectedBug::BundlesAreNotSplit) => config.splitting.is_enabled = false,
            _ => {}
        }
        let broker = |index| Broker {
            id: format!("broker-{index}:8080"),
            registered: None,
            written_at: Now::ZERO,
            cut_off: Now::ZERO..Now::ZERO,
            unreachable_until: Now::ZERO,
        };
        History {
            plan,
            config,
            now: Now::ZERO,
            brokers: (0..plan.brokers).map(broker).collect(),
            workload: Workload::new(plan),
            balancer: Balancer::default(),
            faults: stream(plan.seed, "faults"),
            checks: Checks::new(plan),
        }
    }

    pub(super) fn play(mut self) -> Result<Summary, String> {
        while self.now < HISTORY_END {
            if let Err(error) = self.step() {
                let remarks = self.balancer.preview(&Rules::new(), &self.config, self.now).remarks;
                return Err(format!("{:?}, at {:?}: {error}; the balancer says {remarks:?}", self.plan, self.now));
            }
            self.now += STEP;
        }
        self.checks.finish()
    }

    fn step(&mut self) -> Result<(), String> {
        if self.now >= FAULTS_END {
            self.workload.freeze();
        } else if !self.now.is_zero() {
            if self.is_due(SHIFT_INTERVAL) {
                self.workload.shift();
            }
            self.inject_faults();
        }
        self.workload.step();
        self.report();
        self.place_unowned()?;
        self.balancer.sample(self.now);
        if self.is_due(self.config.shedding.interval) {
            self.run_round()?;
        }
        let mut rates: Vec<Option<f64>> =
            (0..self.brokers.len()).map(|broker| self.is_reachable(broker).then_some(0.0)).collect();
        for bundle in &self.workload.bundles {
            if let Some(sum) = bundle.owner.and_then(|owner| rates[owner].as_mut()) {
                *sum += bundle.rate;
            }
        }
        self.checks.observe(&rates, self.now)
    }

    fn is_due(&self, interval: Duration) -> bool {
        self.now.as_secs().is_multiple_of(interval.as_secs())
    }

    fn is_reachable(&self, broker: usize) -> bool {
        self.brokers[broker].registered.is_some() && self.now >= self.brokers[broker].unreachable_until
    }

    /// On average every second broker has a fault of each kind in a history.
    fn inject_faults(&mut self) {
        let steps = (FAULTS_END.as_secs() / STEP.as_secs()) as f64;
        for broker in &mut self.brokers {
            if self.now >= broker.cut_off.end && self.faults.random_bool(0.5 / steps) {
                broker.cut_off = self.now..self.now + STEP * self.faults.random_range(1..10);
            }
            if self.faults.random_bool(0.5 / steps) {
                broker.unreachable_until = self.now + STEP * self.faults.random_range(1..12);
            }
        }
        if self.now == FAULTS_END / 2 || self.faults.random_bool(1.0 / steps) {
            self.checks.summary.leader_changes += 1;
            self.balancer = Balancer::default();
            for broker in &self.brokers {
                broker.registered.iter().for_each(|report| self.balancer.set_report(&broker.id, report.clone()));
            }
        }
    }

    /// Expires sessions, and lets each broker write its report if that is worth it.
    fn report(&mut self) {
        let mut owned = vec![Vec::new(); self.brokers.len()];
        for bundle in &mut self.workload.bundles {
            let Some(owner) = bundle.owner else { continue };
            match self.brokers[owner].has_expired(self.now) {
                true => bundle.open_on(None),
                false => owned[owner].push((bundle.name.clone(), bundle.stats())),
            }
        }
        for (broker, bundles) in self.brokers.iter_mut().zip(owned) {
            if broker.has_expired(self.now) && broker.registered.take().is_some() {
                self.checks.summary.lost_sessions += 1;
                if self.plan.bug != Some(InjectedBug::LostBrokersAreKept) {
                    self.balancer.remove_broker(&broker.id);
                }
            }
            if broker.cut_off.contains(&self.now) {
                continue;
            }
            // The CPU is never the limit, as with real Hulse brokers.
            let rate: f64 = bundles.iter().map(|(_, stats)| stats.rate()).sum();
            let resources = LoadReport {
                persistent_topics_enabled: true,
                non_persistent_topics_enabled: true,
                cpu: ResourceUsage { usage: rate / 1000.0, limit: 800.0 },
                load_manager_class_name: Some(MODULAR_LOAD_MANAGER.to_owned()),
                ..LoadReport::default()
            };
            let report = Arc::new(resources.with_bundles(bundles));
            if let Some(written) = &broker.registered {
                if !report.is_worth_writing(written, self.now - broker.written_at, &self.config) {
                    continue;
                }
                if self.now < FAULTS_END && self.faults.random_bool(0.2) {
                    self.checks.summary.lost_reports += 1;
                    continue;
                }
            }
            self.balancer.set_report(&broker.id, report.clone());
            (broker.registered, broker.written_at) = (Some(report), self.now);
        }
    }

    /// Clients look up every bundle that has no owner, all through the first broker.
    fn place_unowned(&mut self) -> Result<(), String> {
        let ids: Vec<&str> = self.brokers.iter().map(|broker| broker.id.as_str()).collect();
        for bundle in self.workload.bundles.iter_mut().filter(|bundle| bundle.owner.is_none()) {
            let request = PlacementRequest { bundle: &bundle.name, allowed: &ids, asked: Some(ids[0]) };
            let Some(placement) = self.balancer.place(request, &self.config, self.now) else { continue };
            let chosen = index_of(&placement.broker);
            if self.brokers[chosen].registered.is_none() {
                return Err(format!("{} is placed on {}, which is not registered", bundle.name, placement.broker));
            }
            if self.plan.bug == Some(InjectedBug::BookingsAreForgotten) {
                self.balancer.cancel_booking(&bundle.name);
            }
            match self.now >= self.brokers[chosen].unreachable_until {
                true => bundle.open_on(Some(chosen)),
                false => self.balancer.avoid(&placement.broker, self.now + STEP),
            }
        }
        Ok(())
    }

    fn run_round(&mut self) -> Result<(), String> {
        let plan = self.balancer.plan(&Rules::new(), &self.config, self.now);
        let mut decided: HashMap<&str, &Decision> =
            plan.decisions.iter().map(|one| (one.bundle.as_str(), one)).collect();
        for index in 0..self.workload.bundles.len() {
            let Some(decision) = decided.remove(self.workload.bundles[index].name.as_str()) else { continue };
            let from = index_of(&decision.owner);
            let is_possible = self.workload.bundles[index].owner == Some(from) && self.is_reachable(from);
            match &decision.action {
                Action::Move { to } if is_possible && self.is_reachable(index_of(to)) => {
                    let mut to = index_of(to);
                    if self.plan.bug == Some(InjectedBug::DestinationsAreIgnored) {
                        to = Some(self.faults.random_range(0..self.brokers.len()))
                            .filter(|other| self.is_reachable(*other))
                            .unwrap_or(from);
                    }
                    self.workload.bundles[index].open_on(Some(to));
                    self.checks.moved(&decision.bundle, self.now)?;
                }
                Action::Move { to } => {
                    self.checks.summary.failed_moves += 1;
                    self.balancer.move_failed(&decision.bundle, to, self.now);
                }
                Action::Split { unload, .. } if is_possible => {
                    if *unload {
                        self.workload.bundles[index].open_on(None);
                    }
                    self.workload.split(index);
                    self.checks.summary.splits += 1;
                }
                Action::Split { .. } => {}
            }
        }
        Ok(())
    }
}

impl Broker {
    fn has_expired(&self, now: Now) -> bool {
        self.cut_off.contains(&now) && now >= self.cut_off.start + SESSION_TIMEOUT
    }
}

fn index_of(broker: &str) -> usize {
    let digits = broker.trim_start_matches("broker-").trim_end_matches(":8080");
    digits.parse().expect("the history has named the brokers")
}
