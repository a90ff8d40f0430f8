//! A week of a large cluster on default settings, in which brokers join, fail and leave, and the leader changes.
//!
//! The product's code makes the load reports, decides when they are written, and decides every placement, move and split.
//! The traffic, the brokers and the store are models, in which each decision succeeds at once. A split halves a bundle's
//! partitions.
//!
//! A step is one shedding round. It takes a minute while the balancer has anything to react to. Otherwise it takes
//! [`Plan::calm_step`], which only delays the next reaction.

mod partitions;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use broker_types::LoadBalancing;
use load_balancer::{
    Action, Balancer, LoadReport, MODULAR_LOAD_MANAGER, NamespaceRules, Now, PlacementRequest, ResourceUsage, Rules,
};
use rand::RngExt;
use rand::rngs::SmallRng;

use self::partitions::Partitions;
use crate::streams::stream;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// All traffic starts at once in a few bundles. The week begins when the balancer has had this long to divide them.
const START: Now = Duration::from_secs(3 * 3600);

/// After a broker has come or gone, the balancer may take this long: one round to see it, one to confirm it, one to spare.
const REACTION_TIME: Duration = Duration::from_secs(3 * 60);

/// What happens on each day, by the hour. The broker that joins after a failure is the failed one's replacement.
const DAILY_EVENTS: [(u32, Event); 5] =
    [(2, Event::Fail), (3, Event::Join), (9, Event::Join), (14, Event::NewLeader), (20, Event::Leave)];

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Each has 2 000 partitions.
    pub brokers: usize,
    pub days: usize,
    /// A whole number of minutes that divides an hour.
    pub calm_step: Duration,
}

/// What has happened after the start.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub partitions: usize,
    pub bundles: usize,
    /// For each day, the rounds that have moved a bundle.
    pub rounds: Vec<usize>,
    pub moves: usize,
    pub splits: usize,
    /// The greatest distance of a broker's traffic from the average, except just after a broker has come or gone.
    pub deviation: f64,
    /// For one broker, the bundles in the load reports that it writes, as an average over its measurements.
    pub reported_bundles: f64,
    /// For one broker, the ownership nodes that it creates in a day.
    pub acquisitions: f64,
}

#[derive(Clone, Copy)]
enum Event {
    Join,
    /// Clients look the broker's bundles up, and the leader places them.
    Fail,
    /// The broker itself places its bundles, from the reports alone.
    Leave,
    NewLeader,
}

struct Broker {
    id: String,
    is_running: bool,
    /// Its load report in the store, and when it was written.
    written: Option<(Arc<LoadReport>, Now)>,
}

struct Week {
    config: LoadBalancing,
    now: Now,
    partitions: Partitions,
    brokers: Vec<Broker>,
    leader: Balancer,
    random: SmallRng,
    changed_at: Now,
    measurements: usize,
    summary: Summary,
}

/// Plays the days of a plan.
pub fn play(plan: Plan) -> Summary {
    let mut week = Week {
        config: LoadBalancing::default(),
        now: Now::ZERO,
        partitions: Partitions::new(plan.seed, plan.brokers),
        brokers: Vec::new(),
        leader: Balancer::default(),
        random: stream(plan.seed, "events"),
        changed_at: Now::ZERO,
        measurements: 0,
        summary: Summary::default(),
    };
    (0..plan.brokers).for_each(|_| week.apply(Event::Join));
    while week.now < START {
        week.step(MINUTE);
    }
    week.summary = Summary::default();
    week.measurements = 0;
    let mut is_calm = false;
    for day in 0..plan.days as u32 {
        week.summary.rounds.push(0);
        let morning = START + day * DAY;
        while week.now < morning + DAY {
            if let Some((_, event)) = DAILY_EVENTS.iter().find(|(hour, _)| week.now == morning + *hour * HOUR) {
                week.apply(*event);
                is_calm = false;
            }
            let until_next = plan.calm_step - Duration::from_secs(week.now.as_secs() % plan.calm_step.as_secs());
            is_calm = week.step(if is_calm { until_next } else { MINUTE });
        }
    }
    Summary {
        partitions: week.partitions.count(),
        bundles: week.partitions.bundles.len(),
        reported_bundles: week.summary.reported_bundles / week.measurements as f64,
        acquisitions: week.summary.acquisitions / (plan.brokers * plan.days) as f64,
        ..week.summary
    }
}

impl Week {
    fn apply(&mut self, event: Event) {
        match event {
            Event::Join => {
                let id = format!("broker-{}", self.brokers.len());
                self.brokers.push(Broker { id, is_running: true, written: None });
            }
            Event::Fail => self.stop_a_broker(),
            Event::Leave => {
                self.stop_a_broker();
                let mut own = self.balancer_from_reports();
                self.place_unowned(&mut own);
            }
            Event::NewLeader => return self.leader = self.balancer_from_reports(),
        }
        self.changed_at = self.now;
    }

    fn stop_a_broker(&mut self) {
        let running = Vec::from_iter((0..self.brokers.len()).filter(|broker| self.brokers[*broker].is_running));
        let broker = running[self.random.random_range(0..running.len())];
        self.brokers[broker].is_running = false;
        self.brokers[broker].written = None;
        self.leader.remove_broker(&self.brokers[broker].id);
        self.partitions.bundles.iter_mut().filter(|it| it.owner == Some(broker)).for_each(|it| it.owner = None);
    }

    fn balancer_from_reports(&self) -> Balancer {
        let mut balancer = Balancer::default();
        for broker in &self.brokers {
            broker.written.iter().for_each(|(report, _)| balancer.set_report(&broker.id, report.clone()));
        }
        balancer
    }

    /// Returns whether the balancer has nothing to react to.
    fn step(&mut self, elapsed: Duration) -> bool {
        self.now += elapsed;
        self.partitions.step(self.now, elapsed);
        self.report();
        let mut leader = std::mem::take(&mut self.leader);
        self.place_unowned(&mut leader);
        self.leader = leader;
        let deviation = self.deviation();
        let is_reacting = self.now <= self.changed_at + REACTION_TIME;
        if !is_reacting {
            self.summary.deviation = self.summary.deviation.max(deviation);
        }
        self.leader.sample(self.now);
        let has_moved = self.run_round();
        !has_moved && !is_reacting && Some(deviation) <= self.config.shedding.traffic_threshold
    }

    fn report(&mut self) {
        let mut owned = vec![Vec::new(); self.brokers.len()];
        for bundle in &self.partitions.bundles {
            bundle.owner.iter().for_each(|owner| owned[*owner].push((bundle.name.clone(), bundle.stats())));
        }
        for (broker, bundles) in self.brokers.iter_mut().zip(owned).filter(|(broker, _)| broker.is_running) {
            let rate: f64 = bundles.iter().map(|(_, stats)| stats.rate()).sum();
            let resources = LoadReport {
                persistent_topics_enabled: true,
                non_persistent_topics_enabled: true,
                cpu: ResourceUsage { usage: rate / 250.0, limit: 800.0 },
                broker_version_string: Some(concat!("hulse ", env!("CARGO_PKG_VERSION")).to_owned()),
                load_manager_class_name: Some(MODULAR_LOAD_MANAGER.to_owned()),
                ..LoadReport::default()
            };
            let report = Arc::new(resources.with_bundles(bundles));
            self.measurements += 1;
            if broker
                .written
                .as_ref()
                .is_none_or(|(old, at)| report.is_worth_writing(old, self.now - *at, &self.config))
            {
                self.summary.reported_bundles += report.last_stats.len() as f64;
                self.leader.set_report(&broker.id, report.clone());
                broker.written = Some((report, self.now));
            }
        }
    }

    fn place_unowned(&mut self, balancer: &mut Balancer) {
        let allowed = Vec::from_iter(self.brokers.iter().map(|broker| broker.id.as_str()));
        for bundle in self.partitions.bundles.iter_mut().filter(|bundle| bundle.owner.is_none()) {
            let request = PlacementRequest { bundle: &bundle.name, allowed: &allowed, asked: None };
            let chosen = balancer.place(request, &self.config, self.now).expect("brokers are running").broker;
            bundle.owner = allowed.iter().position(|id| *id == chosen);
            self.summary.acquisitions += 1.0;
        }
    }

    /// Returns the greatest distance of a broker's true traffic from the average.
    fn deviation(&self) -> f64 {
        let mut rates = vec![0.0; self.brokers.len()];
        self.partitions.bundles.iter().for_each(|it| rates[it.owner.expect("all bundles are placed")] += it.rate);
        let rates = Vec::from_iter(rates.into_iter().zip(&self.brokers).filter(|(_, it)| it.is_running).map(|it| it.0));
        let average = rates.iter().sum::<f64>() / rates.len() as f64;
        rates.iter().map(|rate| (rate / average - 1.0).abs()).fold(0.0, f64::max)
    }

    /// Returns whether a bundle has moved.
    fn run_round(&mut self) -> bool {
        let rule = |bundles| NamespaceRules { bundles, ..NamespaceRules::default() };
        let rules: Rules = self.partitions.namespaces.iter().map(|it| (it.name.clone(), rule(it.bundles))).collect();
        let decisions = self.leader.plan(&rules, &self.config, self.now).decisions;
        if decisions.is_empty() {
            return false;
        }
        let actions: HashMap<&str, &Action> = decisions.iter().map(|it| (it.bundle.as_str(), &it.action)).collect();
        let moves_before = self.summary.moves;
        // A split changes only the bundles from its own on.
        for index in (0..self.partitions.bundles.len()).rev() {
            match actions.get(self.partitions.bundles[index].name.as_str()) {
                Some(Action::Move { to }) => {
                    self.partitions.bundles[index].owner = self.brokers.iter().position(|broker| broker.id == *to);
                    self.summary.moves += 1;
                    self.summary.acquisitions += 1.0;
                }
                Some(Action::Split { .. }) => {
                    self.partitions.split(index);
                    self.summary.splits += 1;
                    self.summary.acquisitions += 2.0;
                }
                None => {}
            }
        }
        let has_moved = self.summary.moves > moves_before;
        self.summary.rounds.last_mut().into_iter().for_each(|rounds| *rounds += usize::from(has_moved));
        has_moved
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { partitions, bundles, rounds, moves, splits, deviation, reported_bundles, acquisitions } = self;
        write!(
            f,
            "{partitions} partitions in {bundles} bundles; within {:.1} % of the average; rounds of moves by day {rounds:?}; \
             {moves} moves, {splits} splits; a broker reports {reported_bundles:.1} bundles, and acquires {acquisitions:.1} a day",
            100.0 * deviation
        )
    }
}
