//! Chooses the broker for a bundle: filters narrow the candidates down, and the placement strategy picks one of them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use broker_types::{LoadBalancing, PlacementStrategy};

use crate::balancer::{Balancer, BrokerState, Now};
use crate::decision::Reason;
use crate::namespace_of;

/// The namespace of the transaction coordinators, which are always spread evenly.
const SYSTEM_NAMESPACE: &str = "pulsar/system";

/// A bundle that needs an owner.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRequest<'a> {
    pub bundle: &'a str,
    /// The ids of the brokers that may own it.
    pub allowed: &'a [&'a str],
    /// The broker that a client has asked for the bundle. It is preferred to equally good ones.
    pub asked: Option<&'a str>,
}

/// The broker that was chosen for a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub broker: String,
    /// `None` if this repeats an earlier decision.
    pub reason: Option<Reason>,
}

type Candidate<'a> = (&'a Arc<str>, &'a BrokerState);

impl Balancer {
    /// Chooses a broker and books the bundle for it. Returns `None` if none of the allowed brokers is registered.
    pub fn place(&mut self, request: PlacementRequest<'_>, config: &LoadBalancing, now: Now) -> Option<Placement> {
        self.reconcile(now);
        let PlacementRequest { bundle, allowed, .. } = request;
        let known = self.bundles.get(bundle);
        if let Some(booked) = known.and_then(|known| known.booked_at.and(known.owner.as_deref()))
            && allowed.contains(&booked)
            && self.brokers.get(booked).is_some_and(|broker| now >= broker.avoided_until)
        {
            return Some(Placement { broker: booked.to_owned(), reason: None });
        }
        if !allowed.iter().any(|id| self.brokers.contains_key(*id)) {
            return None;
        }
        // The bundle must not count against the broker that had it.
        self.assign(bundle, None, now);
        let is_even = config.placement.distributes_evenly || namespace_of(bundle) == SYSTEM_NAMESPACE;
        let counts = if is_even { self.bundles_per_broker(namespace_of(bundle)) } else { BTreeMap::new() };
        let (broker, mut reason) = self.choose(request, &counts, config, now)?;
        if is_even {
            let count = counts.get(&broker).copied().unwrap_or(0);
            reason.text += &format!("; it had {count} bundles of this namespace");
        }
        self.book(bundle, &broker, now);
        Some(Placement { broker: broker.to_string(), reason: Some(reason) })
    }

    /// Returns those of the `allowed` brokers that should get bundles now, the least loaded first.
    pub fn least_loaded(&mut self, allowed: &[&str], config: &LoadBalancing, now: Now) -> Vec<String> {
        self.reconcile(now);
        let mut candidates = candidates(&self.brokers, allowed, config, now);
        candidates.sort_by(|one, other| one.1.totals.placement_rate.total_cmp(&other.1.totals.placement_rate));
        candidates.into_iter().map(|(id, _)| id.to_string()).collect()
    }

    /// Applies the filters and the strategy. Brokers with the lowest number in `counts` are preferred.
    pub(crate) fn choose(
        &mut self,
        request: PlacementRequest<'_>,
        counts: &BTreeMap<Arc<str>, usize>,
        config: &LoadBalancing,
        now: Now,
    ) -> Option<(Arc<str>, Reason)> {
        let mut candidates = candidates(&self.brokers, request.allowed, config, now);
        let count = |(id, _): &Candidate<'_>| counts.get(*id).copied().unwrap_or(0);
        let fewest = candidates.iter().map(count).min()?;
        candidates.retain(|candidate| count(candidate) == fewest);

        // A hash takes the place of a random number, so that brokers that decide without the leader tend to agree.
        let hash = crc32c::crc32c(request.bundle.as_bytes()) as usize;
        let total = candidates.len();
        let (chosen, label, text) = match config.placement.strategy {
            PlacementStrategy::LeastLongTermMessageRate => {
                let least = candidates.iter().map(|(_, broker)| broker.totals.placement_rate).fold(f64::MAX, f64::min);
                prefer(&mut candidates, |(_, broker)| broker.totals.placement_rate <= least);
                prefer(&mut candidates, |(id, _)| Some(&***id) == request.asked);
                let text = format!("its long-term rate of {least:.0} msg/s is the lowest of {total} candidates");
                (candidates[hash % candidates.len()].0, "least_message_rate", text)
            }
            PlacementStrategy::LeastResourceUsageWithWeight => {
                let usage = |(_, broker): &Candidate<'_>| match broker.smoothed_usage {
                    Some(smoothed) if broker.totals.bundles > 0 => smoothed,
                    _ => broker.report.usage(&config.weights),
                };
                let mean = candidates.iter().map(usage).sum::<f64>() / total as f64;
                prefer(&mut candidates, |candidate| usage(candidate) + config.placement.usage_difference <= mean);
                let chosen = candidates[hash % candidates.len()];
                let (own, mean) = (100.0 * usage(&chosen), 100.0 * mean);
                let text = format!("its resource usage is {own:.0} %, and {total} candidates average {mean:.0} %");
                (chosen.0, "least_resource_usage", text)
            }
            PlacementStrategy::RoundRobin => {
                let chosen = candidates[self.turn % total].0;
                self.turn = self.turn.wrapping_add(1);
                (chosen, "round_robin", format!("it is next in turn among {total} candidates"))
            }
            PlacementStrategy::Random => {
                (candidates[hash % total].0, "random", format!("it was drawn from {total} candidates"))
            }
        };
        Some((chosen.clone(), Reason { label, text }))
    }

    fn bundles_per_broker(&self, namespace: &str) -> BTreeMap<Arc<str>, usize> {
        let (prefix, mut counts) = (format!("{namespace}/0x"), BTreeMap::new());
        let from_prefix = self.bundles.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        for (_, bundle) in from_prefix.take_while(|(name, _)| name.starts_with(&prefix)) {
            if let Some(owner) = &bundle.owner {
                *counts.entry(owner.clone()).or_default() += 1;
            }
        }
        counts
    }
}

fn candidates<'a>(
    brokers: &'a BTreeMap<Arc<str>, BrokerState>,
    allowed: &[&str],
    config: &LoadBalancing,
    now: Now,
) -> Vec<Candidate<'a>> {
    let mut candidates: Vec<Candidate<'_>> = allowed.iter().filter_map(|id| brokers.get_key_value(*id)).collect();
    prefer(&mut candidates, |(_, broker)| broker.is_available(now));
    prefer(&mut candidates, |(_, broker)| broker.report.usage(&config.weights) <= config.overloaded_usage);
    prefer(&mut candidates, |(_, broker)| broker.totals.topics <= config.placement.max_topics);
    candidates
}

/// Keeps the candidates that are `good`, unless that would leave none.
fn prefer<T>(candidates: &mut Vec<T>, good: impl Fn(&T) -> bool) {
    if candidates.iter().any(&good) {
        candidates.retain(good);
    }
}
