//! Decides which bundles are split.

use std::time::Duration;

use broker_types::{BundleSplitting, SplitAlgorithm};

use super::{Bundle, Round};
use crate::balancer::SHORT_TERM_SAMPLES;
use crate::boundaries::TRAFFIC_MARGIN;
use crate::decision::{Action, Decision, Reason};
use crate::namespace_of;

/// How long a bundle is left alone after the decision to split it. If it still exists then, the split has failed.
const RETRY_DELAY: Duration = Duration::from_secs(180);

/// Every split rewrites the policies of its namespace, so a round has only so many, or one for each broker.
const MAX_SPLITS_PER_ROUND: usize = 10;

/// A bundle should have at most this share of the average broker's traffic. A larger one can take its broker out of the
/// tolerated range by its own daily cycle, wherever it is.
const MAX_SHARE_OF_BROKER: f64 = 0.1;

impl Round<'_> {
    /// Splits the bundles that exceed a limit of topics, clients or traffic.
    pub(super) fn split_oversized(&mut self) {
        let limits = &self.config.splitting;
        for broker in 0..self.brokers.len() {
            for index in 0..self.brokers[broker].bundles.len() {
                let bundle = &self.brokers[broker].bundles[index];
                if let Some((algorithm, reason)) = exceeded_limit(bundle, limits).filter(|_| self.may_split(bundle)) {
                    self.split((broker, index), Action::Split { algorithm, unload: limits.unloads }, reason);
                }
            }
        }
    }

    /// Splits the bundles that have too much of a broker's traffic, on brokers where that closes no topic.
    pub(super) fn split_coarse(&mut self) {
        let shedding = &self.config.shedding;
        let average = self.brokers.iter().map(|broker| broker.traffic).sum::<f64>() / self.brokers.len() as f64;
        let limit = MAX_SHARE_OF_BROKER * average;
        if !shedding.is_enabled || shedding.traffic_threshold.is_none() || limit < shedding.min_traffic {
            return;
        }
        for broker in 0..self.brokers.len() {
            if !self.state(broker).report.splits_in_place() {
                continue;
            }
            for index in 0..self.brokers[broker].bundles.len() {
                let bundle = &self.brokers[broker].bundles[index];
                let traffic = bundle.stats.traffic();
                let is_coarse = traffic > limit && traffic - bundle.stats.busiest_topic_traffic > limit / 2.0;
                // A burst is no reason to split.
                let lasts = bundle.short_term.samples >= SHORT_TERM_SAMPLES
                    && bundle.short_term.rate > 0.8 * bundle.stats.rate();
                if is_coarse && lasts && bundle.is_movable && self.may_split(bundle) {
                    let text = format!("it has a traffic of {traffic:.0} msg/s, and the average broker {average:.0}");
                    let action = Action::Split { algorithm: SplitAlgorithm::TopicCountEqually, unload: false };
                    self.split((broker, index), action, Reason { label: "share_of_traffic", text });
                }
            }
        }
    }

    pub(super) fn may_split(&self, bundle: &Bundle<'_>) -> bool {
        let added = self.added_bundles.get(namespace_of(&bundle.name)).copied().unwrap_or(0);
        let brokers = self.brokers.len();
        self.config.splitting.is_enabled
            && bundle.is_splittable
            && !bundle.is_being_split
            && self.added_bundles.values().sum::<usize>() < MAX_SPLITS_PER_ROUND.max(brokers)
            && bundle.rules.map_or(0, |rules| rules.bundles).saturating_add(added)
                < self.config.splitting.max_bundles_on(brokers)
    }

    pub(super) fn split(&mut self, (broker, index): (usize, usize), action: Action, reason: Reason) {
        let owner = self.brokers[broker].id.to_string();
        let bundle = &mut self.brokers[broker].bundles[index];
        (bundle.is_movable, bundle.is_being_split) = (false, true);
        *self.added_bundles.entry(namespace_of(&bundle.name).to_owned()).or_default() += 1;
        if let Some(state) = self.balancer.bundles.get_mut(&bundle.name) {
            state.splittable_at = self.now + RETRY_DELAY;
            state.movable_at = state.splittable_at;
        }
        self.plan.decisions.push(Decision { bundle: bundle.name.clone(), owner, action, reason });
    }
}

/// Returns how and why to split the bundle, if it exceeds a limit.
fn exceeded_limit(bundle: &Bundle<'_>, limits: &BundleSplitting) -> Option<(SplitAlgorithm, Reason)> {
    // Nobody specifies positions for an automatic split, and traffic says nothing about too many topics or clients.
    let (by_count, by_traffic, margin) = match limits.algorithm {
        SplitAlgorithm::SpecifiedPositions => (SplitAlgorithm::RangeEqually, SplitAlgorithm::RangeEqually, 1.0),
        flow @ SplitAlgorithm::FlowOrQpsEqually => (SplitAlgorithm::RangeEqually, flow, TRAFFIC_MARGIN),
        other @ (SplitAlgorithm::RangeEqually | SplitAlgorithm::TopicCountEqually) => (other, other, 1.0),
    };
    let (stats, average) = (&bundle.stats, &bundle.short_term);
    let sessions = stats.producer_count + stats.consumer_count;
    // A burst is no reason to split, and neither is the traffic of a single topic.
    let is_divisible = average.samples >= SHORT_TERM_SAMPLES && stats.busiest_topic_traffic < 0.95 * stats.traffic();
    let (algorithm, label, text) = if stats.topics > limits.max_topics {
        (by_count, "too_many_topics", format!("it has {} topics, more than {}", stats.topics, limits.max_topics))
    } else if let Some(max) = limits.max_sessions.filter(|max| sessions > *max) {
        (by_count, "too_many_sessions", format!("it has {sessions} producers and consumers, more than {max}"))
    } else if is_divisible && average.rate > margin * limits.max_rate {
        (by_traffic, "message_rate", format!("it has {:.0} msg/s, more than {:.0}", average.rate, limits.max_rate))
    } else if is_divisible && average.throughput > margin * limits.max_throughput {
        let text = format!("it has {:.0} bytes/s, more than {:.0}", average.throughput, limits.max_throughput);
        (by_traffic, "throughput", text)
    } else {
        return None;
    };
    Some((algorithm, Reason { label, text }))
}
