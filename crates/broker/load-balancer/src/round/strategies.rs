//! Pulsar's shedding strategies. Each finds brokers that should give up an amount of load, measured by the short-term
//! averages of their bundles, and takes the largest bundles first.

use std::collections::BTreeMap;

use broker_types::SheddingStrategy;

use super::{Broker, Bundle, Round};
use crate::decision::Reason;
use crate::placement::PlacementRequest;

/// A broker sheds enough to end up this much usage below the threshold that it has crossed.
const USAGE_MARGIN: f64 = 0.05;

/// What the size of a bundle is measured in.
#[derive(Clone, Copy)]
enum Measure {
    Rate,
    Throughput,
}

impl Measure {
    fn of_bundle(self, bundle: &Bundle<'_>) -> f64 {
        match self {
            Measure::Rate => bundle.short_term.rate,
            Measure::Throughput => bundle.short_term.throughput,
        }
    }

    fn of_broker(self, broker: &Broker<'_>) -> f64 {
        broker.bundles.iter().map(|bundle| self.of_bundle(bundle)).sum()
    }
}

impl Round<'_> {
    pub(super) fn apply_strategy(&mut self) {
        match self.config.shedding.strategy {
            SheddingStrategy::ThresholdWithGain | SheddingStrategy::Threshold => self.threshold_shedder(),
            SheddingStrategy::Overload => self.overload_shedder(),
            SheddingStrategy::Uniform => self.uniform_shedder(),
            SheddingStrategy::Avg => self.avg_shedder(),
        }
    }

    /// Relieves the brokers whose usage is far above the average, or else fills one that is far below it.
    fn threshold_shedder(&mut self) {
        let config = &self.config.shedding;
        let mean = self.brokers.iter().map(|broker| broker.smoothed_usage).sum::<f64>() / self.brokers.len() as f64;
        let reason = |label, broker: &Broker<'_>| {
            let (usage, mean) = (100.0 * broker.smoothed_usage, 100.0 * mean);
            Reason {
                label,
                text: format!("{} has a resource usage of {usage:.0} %; the average is {mean:.0} %", broker.id),
            }
        };
        let (ranked, before) = (self.ranked(|broker| broker.smoothed_usage), self.plan.decisions.len());
        for &source in ranked.iter().rev() {
            let broker = &self.brokers[source];
            // The smoothed usage stays high for many rounds after a move, which must not make the broker shed again.
            let excess = broker.smoothed_usage.min(broker.usage) - mean - config.usage_threshold;
            let amount = Measure::Throughput.of_broker(broker) * (excess + USAGE_MARGIN);
            if excess >= 0.0 && amount >= config.threshold_min_throughput {
                self.shed_at_least(source, amount, None, &reason("usage_above_average", broker));
            }
        }
        if !config.has_lower_boundary || self.plan.decisions.len() > before {
            return;
        }
        let (lowest, highest) = (&self.brokers[ranked[0]], ranked[ranked.len() - 1]);
        let amount = Measure::Throughput.of_broker(&self.brokers[highest]) * config.usage_threshold / 2.0;
        if lowest.smoothed_usage.max(lowest.usage) < mean - config.usage_threshold
            && amount >= config.threshold_min_throughput
        {
            self.shed_at_least(highest, amount, Some(ranked[0]), &reason("usage_below_average", lowest));
        }
    }

    /// Relieves the brokers whose usage has reached the overload threshold.
    fn overload_shedder(&mut self) {
        for source in self.ranked(|broker| -broker.usage) {
            let broker = &self.brokers[source];
            let excess = broker.usage - self.config.overloaded_usage;
            if excess >= 0.0 {
                let text =
                    format!("{} is overloaded with a resource usage of {:.0} %", broker.id, 100.0 * broker.usage);
                let amount = Measure::Throughput.of_broker(broker) * (excess + USAGE_MARGIN);
                self.shed_at_least(source, amount, None, &Reason { label: "overloaded", text });
            }
        }
    }

    /// Moves load from the busiest to the least busy broker if their message rates or throughputs differ too much.
    fn uniform_shedder(&mut self) {
        let config = &self.config.shedding;
        let rate_factor = config.rate_difference.map(|difference| 1.0 + difference);
        for (measure, max_factor, min_amount, label, unit) in [
            (Measure::Rate, rate_factor, config.min_rate, "uneven_message_rate", "msg/s"),
            (Measure::Throughput, config.throughput_factor, config.min_throughput, "uneven_throughput", "bytes/s"),
        ] {
            let ranked = self.ranked(|broker| measure.of_broker(broker));
            let Some(&low) = ranked.iter().find(|index| self.brokers[**index].takes_bundles) else { return };
            let high = ranked[ranked.len() - 1];
            let [least, most] = [low, high].map(|index| measure.of_broker(&self.brokers[index]));
            let amount = config.share_of_difference * (most - least);
            if max_factor.is_some_and(|factor| most > factor * least.max(1.0)) && amount >= min_amount {
                let (source, target) = (&self.brokers[high].id, &self.brokers[low].id);
                let text = format!("{source} has {most:.0} {unit} and {target} has {least:.0}");
                return self.shed_at_most((high, low), measure, amount + min_amount, &Reason { label, text });
            }
        }
    }

    /// Pairs the most used broker with the least used one and so on, and evens out a pair whose gap persists.
    fn avg_shedder(&mut self) {
        let config = &self.config.shedding;
        let gaps = [config.small_gap, config.large_gap];
        let ranked = self.ranked(|broker| broker.usage);
        for (&low, &high) in ranked.iter().zip(ranked.iter().rev()).take(ranked.len().div_ceil(2)) {
            let gap = self.brokers[high].usage - self.brokers[low].usage;
            if low == high {
                self.state(low).gap_rounds = [0, 0];
                continue;
            }
            let mut is_due = false;
            for broker in [low, high] {
                for (rounds, tolerated) in self.state(broker).gap_rounds.iter_mut().zip(gaps) {
                    *rounds = if gap >= tolerated.usage { *rounds + 1 } else { 0 };
                    is_due |= *rounds >= tolerated.rounds.max(1);
                }
            }
            if !is_due {
                continue;
            }
            self.state(low).gap_rounds = [0, 0];
            self.state(high).gap_rounds = [0, 0];
            let (source, target) = (&self.brokers[high], &self.brokers[low]);
            let (most, least) = (100.0 * source.usage, 100.0 * target.usage);
            let text = format!("{} has a resource usage of {most:.0} % and {} has {least:.0} %", source.id, target.id);
            let amount =
                |measure: Measure| config.share_of_difference * (measure.of_broker(source) - measure.of_broker(target));
            let measures = [(Measure::Rate, config.min_rate), (Measure::Throughput, config.min_throughput)];
            if let Some((measure, _)) = measures.into_iter().find(|(measure, min)| amount(*measure) > *min) {
                self.shed_at_most((high, low), measure, amount(measure), &Reason { label: "usage_gap", text });
            }
        }
    }

    /// Moves bundles until their throughput reaches `amount`, but never a broker's last one. Without a `target`, the
    /// placement strategy chooses among the brokers that are used less than the source.
    fn shed_at_least(&mut self, source: usize, mut amount: f64, target: Option<usize>, reason: &Reason) {
        let config = &self.config.shedding;
        // A strategy that an operator has named, the lower boundary, and any without shedding by traffic act as in Pulsar.
        let needs_gain = config.strategy == SheddingStrategy::ThresholdWithGain
            && config.traffic_threshold.is_some()
            && target.is_none();
        self.sort_largest_first(source, Measure::Throughput);
        let mut index = 0;
        while amount > 0.0 && self.brokers[source].bundles.len() > index.max(1) {
            let bundle = &self.brokers[source].bundles[index];
            let size = Measure::Throughput.of_bundle(bundle);
            let from = &self.brokers[source];
            let usage_of_traffic = from.usage / from.traffic.max(1.0);
            let is_less_used = |to: usize| match from.usage - self.brokers[to].usage {
                gap if needs_gain => gap > 0.0 && from.is_worth_moving(bundle, gap / usage_of_traffic),
                gap => gap > 0.0,
            };
            let is_candidate = |to: &usize| {
                size > 0.0 && target.is_none_or(|only| only == *to) && is_less_used(*to) && self.may_move(bundle, *to)
            };
            let allowed: Vec<&str> =
                (0..self.brokers.len()).filter(is_candidate).map(|to| &*self.brokers[to].id).collect();
            // Bundles per namespace are not counted: that would send the bundle to a busy broker that lacks one.
            let request = PlacementRequest { bundle: &bundle.name, allowed: &allowed, asked: None };
            let chosen = self.balancer.choose(request, &BTreeMap::new(), self.config, self.now);
            match chosen.and_then(|(id, _)| self.brokers.iter().position(|broker| broker.id == id)) {
                Some(to) => {
                    if needs_gain {
                        let usage = usage_of_traffic * bundle.stats.traffic();
                        self.brokers[source].usage -= usage;
                        self.brokers[to].usage += usage;
                    }
                    self.move_bundle((source, index), to, reason.clone());
                    amount -= size;
                }
                None => index += 1,
            }
        }
    }

    /// Moves the bundles that fit into `amount` from `source` to `target`, but never a broker's last one.
    fn shed_at_most(&mut self, (source, target): (usize, usize), measure: Measure, mut amount: f64, reason: &Reason) {
        self.sort_largest_first(source, measure);
        let mut index = 0;
        while self.brokers[source].bundles.len() > index.max(1) {
            let bundle = &self.brokers[source].bundles[index];
            let size = measure.of_bundle(bundle);
            if size > 0.0 && size <= amount && self.may_move(bundle, target) {
                self.move_bundle((source, index), target, reason.clone());
                amount -= size;
            } else {
                index += 1;
            }
        }
    }

    fn sort_largest_first(&mut self, broker: usize, measure: Measure) {
        self.brokers[broker].bundles.sort_by(|one, other| measure.of_bundle(other).total_cmp(&measure.of_bundle(one)));
    }
}
