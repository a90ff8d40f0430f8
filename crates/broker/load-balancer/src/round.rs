//! One shedding round: splits bundles that are too large, applies the configured shedding strategy, and, if that moves
//! nothing, evens out the traffic.

mod splits;
mod strategies;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::LoadBalancing;

use crate::balancer::{Average, Balancer, BrokerState, Now};
use crate::decision::{Action, Decision, NamespaceRules, Plan, Reason, Rules};
use crate::namespace_of;
use crate::report::BundleStats;

/// Unless a limit is configured, a round moves at most this many bundles for each broker of the cluster.
const MOVES_PER_BROKER: usize = 5;

/// The cost of moving an average bundle, as a share of its traffic; see [`Broker::is_worth_moving`].
const MOVE_COST: f64 = 0.5;

/// The state of a round. Brokers are addressed by their index in `brokers`.
struct Round<'a> {
    balancer: &'a mut Balancer,
    config: &'a LoadBalancing,
    now: Now,
    /// The brokers as the decisions so far will leave them.
    brokers: Vec<Broker<'a>>,
    plan: Plan,
    moves_left: usize,
    /// A bundle may move if no more than this is left of its grace period.
    waived_grace: Duration,
    /// For each anti-affinity group, the namespace that moves in this round.
    moving_in_group: BTreeMap<&'a str, String>,
    /// The number of bundles that the planned splits add to each namespace.
    added_bundles: BTreeMap<String, usize>,
}

struct Broker<'a> {
    id: Arc<str>,
    usage: f64,
    smoothed_usage: f64,
    /// Whether it is available, not overloaded, and below the limit of topics.
    takes_bundles: bool,
    bundles: Vec<Bundle<'a>>,
    /// The sum of the traffic of `bundles`.
    traffic: f64,
    /// The sum of the topics of `bundles`.
    topics: f64,
    /// The traffic of each [`Bundle::namespace`].
    namespaces: BTreeMap<usize, f64>,
}

struct Bundle<'a> {
    name: String,
    /// A number that stands for its namespace in this round.
    namespace: usize,
    rules: Option<&'a NamespaceRules>,
    stats: BundleStats,
    short_term: Average,
    is_movable: bool,
    /// What is left of its grace period.
    grace: Duration,
    is_splittable: bool,
    /// Whether a split was decided that the reports do not show yet.
    is_being_split: bool,
}

impl Balancer {
    /// Runs a shedding round. The bundles to move are booked for their destinations. Call [`Self::move_failed`] for
    /// each move that does not happen.
    pub fn plan(&mut self, rules: &Rules, config: &LoadBalancing, now: Now) -> Plan {
        Round::new(self, rules, config, now).run(traffic::Confirmation::Required)
    }

    /// Returns what a round would decide if the load stayed as it is now. Nothing changes.
    pub fn preview(&self, rules: &Rules, config: &LoadBalancing, now: Now) -> Plan {
        Round::new(&mut self.clone(), rules, config, now).run(traffic::Confirmation::Assumed)
    }
}

impl<'a> Round<'a> {
    fn new(balancer: &'a mut Balancer, rules: &'a Rules, config: &'a LoadBalancing, now: Now) -> Self {
        balancer.reconcile(now);
        let mut brokers = Vec::with_capacity(balancer.brokers.len());
        for (id, state) in &mut balancer.brokers {
            let usage = state.report.usage(&config.weights);
            let smoothed = state.smoothed_usage.map_or(usage, |past| usage + config.usage_history * (past - usage));
            state.smoothed_usage = Some(smoothed);
            brokers.push(Broker {
                id: id.clone(),
                usage,
                smoothed_usage: smoothed,
                takes_bundles: state.is_available(now)
                    && usage < config.overloaded_usage
                    && state.totals.topics <= config.placement.max_topics,
                bundles: Vec::new(),
                traffic: 0.0,
                topics: 0.0,
                namespaces: BTreeMap::new(),
            });
        }
        // The bundles of a namespace follow each other.
        let mut namespace = ("", 0);
        for (name, state) in &balancer.bundles {
            if namespace_of(name) != namespace.0 {
                namespace = (namespace_of(name), namespace.1 + 1);
            }
            let (Some(owner), Some(stats)) = (&state.owner, state.stats) else { continue };
            let Ok(index) = brokers.binary_search_by(|broker| broker.id.cmp(owner)) else { continue };
            let is_settled = state.booked_at.is_none();
            brokers[index].add(Bundle {
                name: name.clone(),
                namespace: namespace.1,
                rules: rules.get(namespace.0),
                stats,
                short_term: state.short_term.or(&stats),
                is_movable: is_settled
                    && now >= state.movable_at
                    && !config.shedding.excluded_namespaces.iter().any(|one| one == namespace.0),
                grace: state.grace_until.saturating_sub(now),
                is_splittable: is_settled && stats.topics >= 2,
                is_being_split: now < state.splittable_at,
            });
        }
        Round {
            moves_left: config.shedding.max_moves.unwrap_or(MOVES_PER_BROKER * brokers.len()),
            waived_grace: Duration::ZERO,
            balancer,
            config,
            now,
            brokers,
            plan: Plan::default(),
            moving_in_group: BTreeMap::new(),
            added_bundles: BTreeMap::new(),
        }
    }

    fn run(mut self, confirmation: traffic::Confirmation) -> Plan {
        if !self.config.is_enabled {
            self.remark("load balancing is turned off (loadBalancerEnabled)".to_owned());
        } else if self.brokers.len() < 2 {
            self.remark("the cluster has fewer than two brokers".to_owned());
        } else {
            self.split_oversized();
            self.shed(confirmation);
            self.split_coarse();
        }
        self.plan
    }

    fn shed(&mut self, confirmation: traffic::Confirmation) {
        if !self.config.shedding.is_enabled {
            return self.remark("shedding is turned off (loadBalancerSheddingEnabled)".to_owned());
        }
        let before = self.plan.decisions.len();
        self.apply_strategy();
        let until = self.now + self.config.shedding.grace_period;
        for decision in &self.plan.decisions[before..] {
            if let Some(source) = self.balancer.brokers.get_mut(decision.owner.as_str()) {
                source.relieved_until = until;
            }
        }
        if self.plan.decisions.len() == before {
            self.remark("the shedding strategy finds nothing to move".to_owned());
            self.even_out_traffic(confirmation);
        }
    }

    fn remark(&mut self, text: String) {
        self.plan.remarks.push(text);
    }

    fn state(&mut self, broker: usize) -> &mut BrokerState {
        self.balancer.brokers.get_mut(&self.brokers[broker].id).expect("a round has the brokers of its balancer")
    }

    /// Returns the indexes of all brokers, by rising `key`.
    fn ranked(&self, key: impl Fn(&Broker<'_>) -> f64) -> Vec<usize> {
        let mut keyed: Vec<(f64, usize)> = self.brokers.iter().map(key).zip(0..).collect();
        keyed.sort_by(|one, other| one.0.total_cmp(&other.0));
        keyed.into_iter().map(|(_, index)| index).collect()
    }

    /// Returns whether the bundle may move to that broker in this round.
    fn may_move(&self, bundle: &Bundle<'_>, to: usize) -> bool {
        let moving = bundle.rules.and_then(|rules| self.moving_in_group.get(rules.group.as_deref()?));
        self.moves_left > 0
            && bundle.is_movable
            && bundle.grace <= self.waived_grace
            && self.brokers[to].takes_bundles
            && bundle.is_allowed_on(&self.brokers[to])
            && moving.is_none_or(|namespace| namespace == namespace_of(&bundle.name))
    }

    /// Decides to move the bundle at `index` of broker `from`. The bundles after it move up by one.
    fn move_bundle(&mut self, (from, index): (usize, usize), to: usize, reason: Reason) {
        let mut bundle = self.brokers[from].remove(index);
        (bundle.is_movable, bundle.is_splittable) = (false, false);
        self.moves_left -= 1;
        if let Some(group) = bundle.rules.and_then(|rules| rules.group.as_deref()) {
            self.moving_in_group.insert(group, namespace_of(&bundle.name).to_owned());
        }
        let state = self.balancer.assign(&bundle.name, Some(self.brokers[to].id.clone()), self.now);
        (state.booked_at, state.grace_until) = (Some(self.now), self.now + self.config.shedding.grace_period);
        self.plan.decisions.push(Decision {
            bundle: bundle.name.clone(),
            owner: self.brokers[from].id.to_string(),
            action: Action::Move { to: self.brokers[to].id.to_string() },
            reason,
        });
        self.brokers[to].add(bundle);
    }
}

impl<'a> Broker<'a> {
    fn add(&mut self, bundle: Bundle<'a>) {
        self.count(&bundle, 1.0);
        self.bundles.push(bundle);
    }

    fn remove(&mut self, index: usize) -> Bundle<'a> {
        let bundle = self.bundles.remove(index);
        self.count(&bundle, -1.0);
        bundle
    }

    fn count(&mut self, bundle: &Bundle<'_>, sign: f64) {
        let traffic = sign * bundle.stats.traffic();
        self.traffic += traffic;
        self.topics += sign * bundle.stats.topics as f64;
        *self.namespaces.entry(bundle.namespace).or_default() += traffic;
    }

    /// Returns this broker's traffic in the namespace of the bundle.
    fn traffic_like(&self, bundle: &Bundle<'_>) -> f64 {
        self.namespaces.get(&bundle.namespace).copied().unwrap_or(0.0)
    }

    /// Returns whether a move of its bundle gains more than it costs, if the destination has `gap` less traffic.
    ///
    /// The gain is the amount by which the gap narrows. One half of the cost is for the traffic that pauses. The other is
    /// for the topics that are closed and opened, each at this broker's average traffic, and at least an average bundle's.
    fn is_worth_moving(&self, bundle: &Bundle<'_>, gap: f64) -> bool {
        let traffic = bundle.stats.traffic();
        let share_of_topics = (bundle.stats.topics as f64 / self.topics.max(1.0)).max(1.0 / self.bundles.len() as f64);
        let gain = 2.0 * traffic.min(gap - traffic);
        gain > MOVE_COST * traffic.midpoint(share_of_topics * self.traffic)
    }
}

impl Bundle<'_> {
    fn is_allowed_on(&self, broker: &Broker<'_>) -> bool {
        self.rules.and_then(|rules| rules.brokers.as_ref()).is_none_or(|allowed| allowed.contains(&*broker.id))
    }
}
