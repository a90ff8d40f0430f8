//! Shedding by traffic. Pulsar's default strategy reacts to the usage of CPU and network, of which a Hulse broker needs
//! so little that one broker could carry all traffic without crossing a threshold.
//!
//! A broker is treated when its traffic is outside the tolerated range around the average in two rounds in a row. It is
//! then brought to within a third of that range, so that noise does not take it out again at once.
//!
//! A round that moves a bundle also prevents the next ones. It treats all other brokers too, and it mixes the namespaces:
//! the bundles of one rise and fall together, so a broker that has too much of one would soon leave the range again.

use std::time::Duration;

use broker_types::SplitAlgorithm;

use super::{Bundle, Round};
use crate::balancer::Side;
use crate::decision::{Action, Reason};

/// A bundle with more traffic than this share of the difference between two brokers would do little more than swap their
/// roles.
const MAX_SHARE_OF_GAP: f64 = 0.8;

/// How much a gap between two brokers in the traffic of one namespace counts, compared with one in all their traffic.
const MIX_WEIGHT: f64 = 2.0;

/// A broker gives up a bundle for the mix alone if the rest of the namespace there is this many times the tolerance. With
/// less, the rounds become a little fewer, but load that shifts quickly causes twice the moves.
const MIN_CONCENTRATION: f64 = 2.0;

/// A bundle moves for the mix alone if the gap that remains is still this many times the tolerance.
const MIN_MIX_GAP: f64 = 1.3;

/// Below this usage a broker has resources to spare, however little the others use.
const LOW_USAGE: f64 = 0.5;

/// Whether an imbalance must have been seen in the previous round too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Confirmation {
    Required,
    Assumed,
}

/// The traffic that a broker should have.
#[derive(Clone, Copy)]
struct Target {
    average: f64,
    /// The tolerated distance from the average.
    tolerance: f64,
}

impl Target {
    fn side(self, traffic: f64) -> Side {
        match traffic - self.average {
            excess if excess > self.tolerance => Side::Above,
            excess if excess < -self.tolerance => Side::Below,
            _ => Side::Within,
        }
    }

    /// Returns the distance from the average at which a broker that is being treated is left alone.
    fn aim(self) -> f64 {
        self.tolerance / 3.0
    }
}

impl Round<'_> {
    pub(super) fn even_out_traffic(&mut self, confirmation: Confirmation) {
        let Some(threshold) = self.config.shedding.traffic_threshold else {
            return self.remark("shedding by traffic is turned off (loadBalancerTrafficShedderPercentage)".to_owned());
        };
        let min_traffic = self.config.shedding.min_traffic;
        if self.brokers.iter().all(|broker| broker.traffic < min_traffic) {
            self.balancer.brokers.values_mut().for_each(|broker| broker.side = Side::Within);
            return self.remark(format!("no broker has a traffic of {min_traffic:.0} msg/s or more"));
        }
        self.spare_brokers_short_of_resources();
        let target = |broker| {
            let average = self.average_around(broker);
            Target { average, tolerance: threshold * average }
        };
        let targets: Vec<Target> = (0..self.brokers.len()).map(target).collect();
        let (mut above, mut below, mut unconfirmed) = (Vec::new(), Vec::new(), Vec::new());
        for broker in self.ranked(|broker| -broker.traffic) {
            let side = targets[broker].side(self.brokers[broker].traffic);
            let (now, state) = (self.now, &*self.state(broker));
            let is_known = state.side == side || side == Side::Above && now < state.known_above_until;
            let is_confirmed = confirmation == Confirmation::Assumed || is_known;
            match (side, is_confirmed) {
                (Side::Within, _) => {}
                (Side::Above, true) => above.push(broker),
                (Side::Below, true) => below.push(broker),
                (Side::Above | Side::Below, false) => unconfirmed.push(broker),
            }
        }
        if above.is_empty() && below.is_empty() && unconfirmed.is_empty() {
            self.remark(format!("the traffic of every broker is within {:.0} % of the average", 100.0 * threshold));
        }
        let moves_left = self.moves_left;
        for &source in &above {
            while self.relieve(source, &targets) {}
            // A broker that was filled a while ago may have only bundles in their grace period, whose load has grown.
            if targets[source].side(self.brokers[source].traffic) == Side::Above {
                self.waived_grace = self.config.shedding.grace_period / 6 * 5;
                while self.relieve(source, &targets) {}
                self.waived_grace = Duration::ZERO;
            }
        }
        for &destination in below.iter().rev() {
            while self.fill(destination, &targets) {}
        }
        if self.moves_left < moves_left {
            self.mix_namespaces(&targets);
            self.treat_borderline(&targets);
        }
        for (broker, target) in targets.into_iter().enumerate() {
            let side = target.side(self.brokers[broker].traffic);
            self.state(broker).side = side;
            if side == Side::Within
                || side == Side::Above && above.contains(&broker) && self.split_largest(broker, target)
            {
                continue;
            }
            let why = match (above.contains(&broker) || below.contains(&broker), self.moves_left) {
                (false, _) => "the next round acts if that persists",
                (true, 0) => "this round has reached its limit of moves",
                (true, _) => "no move that is allowed now would help",
            };
            self.remark(format!("{}: {why}", self.describe(broker, target)));
        }
    }

    /// Moves the bundles of which a broker has much more of the namespace than another, as long as both stay in the range.
    fn mix_namespaces(&mut self, targets: &[Target]) {
        for (source, target) in targets.iter().enumerate() {
            for index in (0..self.brokers[source].bundles.len()).rev() {
                // The last moves of the round are for evening out what this leaves.
                if self.moves_left > self.brokers.len()
                    && let Some(to) = self.better_mixed(source, index, targets)
                {
                    let from = &self.brokers[source];
                    let share = 100.0 * from.traffic_like(&from.bundles[index]) / target.average;
                    let text = format!("{} has {share:.0} % of the average traffic in this one namespace", from.id);
                    self.move_bundle((source, index), to, Reason { label: "namespace_concentrated", text });
                }
            }
        }
    }

    /// Returns the broker on which a bundle would do most for the mix of namespaces, if that is worth a move.
    fn better_mixed(&self, source: usize, index: usize, targets: &[Target]) -> Option<usize> {
        let (from, target) = (&self.brokers[source], targets[source]);
        let bundle = &from.bundles[index];
        let traffic = bundle.stats.traffic();
        if !self.config.placement.distributes_evenly
            || from.traffic < self.config.shedding.min_traffic
            || from.traffic_like(bundle) - traffic < MIN_CONCENTRATION * target.tolerance
            || target.side(from.traffic - traffic) == Side::Below
        {
            return None;
        }
        let has_room = |to: &usize| {
            targets[*to].side(self.brokers[*to].traffic + traffic) != Side::Above && self.may_move(bundle, *to)
        };
        let with_gap = |to: usize| (to, from.traffic - self.brokers[to].traffic + self.mix_gap(source, bundle, to));
        let others = (0..self.brokers.len()).filter(|to| *to != source).filter(has_room);
        let (to, gap) = others.map(with_gap).max_by(|one, other| one.1.total_cmp(&other.1))?;
        (gap - traffic > MIN_MIX_GAP * target.tolerance && from.is_worth_moving(bundle, gap)).then_some(to)
    }

    /// Returns by how much the traffic of its namespace adds to the gap that the move of a bundle would narrow.
    fn mix_gap(&self, source: usize, bundle: &Bundle<'_>, to: usize) -> f64 {
        let gap = self.brokers[source].traffic_like(bundle) - self.brokers[to].traffic_like(bundle);
        if self.config.placement.distributes_evenly { MIX_WEIGHT * (gap - bundle.stats.traffic()) } else { 0.0 }
    }

    /// Treats the brokers that are in the range, but not near the average.
    fn treat_borderline(&mut self, targets: &[Target]) {
        for broker in self.ranked(|broker| -broker.traffic) {
            if self.brokers[broker].traffic > targets[broker].average {
                while self.relieve(broker, targets) {}
            } else {
                while self.fill(broker, targets) {}
            }
        }
    }

    /// Keeps traffic away from brokers that the shedding strategy has relieved or would soon relieve again.
    fn spare_brokers_short_of_resources(&mut self) {
        let mean = self.brokers.iter().map(|broker| broker.usage).sum::<f64>() / self.brokers.len() as f64;
        let max_usage = LOW_USAGE.max(mean + self.config.shedding.usage_threshold / 2.0);
        for index in 0..self.brokers.len() {
            let relieved_until = self.state(index).relieved_until;
            let broker = &mut self.brokers[index];
            broker.takes_bundles &= self.now >= relieved_until && broker.usage < max_usage;
        }
    }

    /// Returns the average traffic of a broker and of those that could take its busiest bundle. Under isolation
    /// policies, that is the average of its own group of brokers.
    fn average_around(&self, broker: usize) -> f64 {
        let bundles = self.brokers[broker].bundles.iter();
        let busiest = bundles.max_by(|one, other| one.stats.traffic().total_cmp(&other.stats.traffic()));
        let (mut sum, mut count) = (0.0, 0.0);
        for (index, other) in self.brokers.iter().enumerate() {
            if index == broker || other.takes_bundles && busiest.is_none_or(|bundle| bundle.is_allowed_on(other)) {
                (sum, count) = (sum + other.traffic, count + 1.0);
            }
        }
        sum / count
    }

    /// Moves one bundle from a broker with too much traffic. Returns false if it needs no more moves, or none helps.
    fn relieve(&mut self, source: usize, targets: &[Target]) -> bool {
        let target = targets[source];
        if self.brokers[source].traffic <= target.average + target.aim() {
            return false;
        }
        let best = |to: usize| Some((self.best_bundle(source, to, target)?, to));
        let Some((index, to)) = self.ranked(|broker| broker.traffic).into_iter().find_map(best) else { return false };
        let reason = Reason { label: "traffic_above_average", text: self.describe(source, target) };
        self.move_bundle((source, index), to, reason);
        true
    }

    /// Moves one bundle to a broker with too little traffic. Returns false if it needs no more moves, or none helps.
    fn fill(&mut self, to: usize, targets: &[Target]) -> bool {
        let (target, traffic) = (targets[to], self.brokers[to].traffic);
        if traffic >= target.average - target.aim() {
            return false;
        }
        let best = |source: usize| {
            // One topic can be so busy that all other brokers are below the average. They still share the rest.
            let enough = targets[source].average.min(traffic + 2.0 * target.tolerance);
            let has_enough = self.brokers[source].traffic > enough;
            Some((source, has_enough.then(|| self.best_bundle(source, to, target))??))
        };
        let Some(bundle) = self.ranked(|broker| -broker.traffic).into_iter().find_map(best) else { return false };
        let reason = Reason { label: "traffic_below_average", text: self.describe(to, target) };
        self.move_bundle(bundle, to, reason);
        true
    }

    /// Returns the index of the bundle whose move brings both brokers closest to the average and mixes the namespaces best,
    /// if any move helps.
    fn best_bundle(&self, source: usize, to: usize, target: Target) -> Option<usize> {
        let from = &self.brokers[source];
        let gap = from.traffic - self.brokers[to].traffic;
        if gap <= 0.0 || from.traffic < self.config.shedding.min_traffic {
            return None;
        }
        let room = (from.traffic - target.average).min(target.average - self.brokers[to].traffic);
        let ideal = if room > 0.0 { (gap / 2.0).min(room + target.aim()) } else { gap / 2.0 };
        let helps = |bundle: &Bundle<'_>| from.is_worth_moving(bundle, gap) && self.may_move(bundle, to);
        let distance = |bundle: &Bundle<'_>| {
            let traffic = bundle.stats.traffic();
            (traffic - ideal).powi(2) - traffic * self.mix_gap(source, bundle, to)
        };
        let candidates = from.bundles.iter().enumerate().filter(|(_, bundle)| helps(bundle));
        candidates.min_by(|one, other| distance(one.1).total_cmp(&distance(other.1))).map(|(index, _)| index)
    }

    /// Splits the largest bundle that is too large to move, so that the next round can move a part of it. Returns
    /// whether there is one.
    fn split_largest(&mut self, source: usize, target: Target) -> bool {
        let from = &self.brokers[source];
        if from.bundles.iter().any(|bundle| bundle.is_being_split) {
            return false;
        }
        let is_worth_splitting = |bundle: &Bundle<'_>| {
            let others = self.brokers.iter().filter(|other| other.takes_bundles && bundle.is_allowed_on(other));
            let gap = from.traffic - others.map(|other| other.traffic).fold(f64::MAX, f64::min);
            let (traffic, busiest_topic) = (bundle.stats.traffic(), bundle.stats.busiest_topic_traffic);
            gap > target.tolerance && traffic > MAX_SHARE_OF_GAP * gap && traffic - busiest_topic >= target.aim()
        };
        let candidates =
            from.bundles.iter().enumerate().filter(|(_, bundle)| self.may_split(bundle) && is_worth_splitting(bundle));
        let largest = candidates.max_by(|one, other| one.1.stats.traffic().total_cmp(&other.1.stats.traffic()));
        let Some((index, bundle)) = largest.filter(|_| from.traffic >= self.config.shedding.min_traffic) else {
            return false;
        };
        let text =
            format!("{}, and {:.0} msg/s are too much to move", self.describe(source, target), bundle.stats.traffic());
        // Halving the hash range could leave all topics in one part.
        let action = Action::Split { algorithm: SplitAlgorithm::TopicCountEqually, unload: false };
        self.split((source, index), action, Reason { label: "too_large_to_move", text });
        let until = self.now + 3 * self.config.shedding.interval;
        self.state(source).known_above_until = until;
        true
    }

    fn describe(&self, broker: usize, target: Target) -> String {
        let (id, traffic) = (&self.brokers[broker].id, self.brokers[broker].traffic.max(0.0));
        format!("{id} has a traffic of {traffic:.0} msg/s, {:.2} times the average", traffic / target.average)
    }
}
