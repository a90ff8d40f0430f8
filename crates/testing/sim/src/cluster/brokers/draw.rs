//! Generates from a seed the random plan (topics, workload and faults) of a history, which is one simulated execution
//! of a cluster with brokers.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use topics::SubscriptionType;

use super::super::conditions::NetworkConditions;
use super::super::machine::Crash;
use super::super::plan::{Fault, PartitionDirection, Plan as ClusterPlan, PlannedFault};
use super::plan::{Acks, Plan, Step, SubscriptionPlan, TopicPlan, Work};
use crate::streams::stream;

/// Length of the period in which steps and faults begin. It spans several session timeouts.
const SPAN_MS: u64 = 25_000;

impl Plan {
    /// Generates the plan for a seed.
    pub fn draw(seed: u64) -> Plan {
        let mut shape = stream(seed, "shape of brokers");
        let (brokers, bookies) = (shape.random_range(2..=3), shape.random_range(3..=4));
        let conditions = NetworkConditions {
            delay_us: *[200, 1_000, 5_000].choose(&mut shape).expect("a choice"),
            stragglers: *[0.0, 0.05].choose(&mut shape).expect("a choice"),
            breaks: *[0.0, 0.0, 0.01].choose(&mut shape).expect("a choice"),
            metadata_failures: *[0.0, 0.0, 0.1].choose(&mut shape).expect("a choice"),
            timeout: Duration::from_millis(*[200, 1_000].choose(&mut shape).expect("a choice")),
        };
        let moments: Vec<Duration> =
            (0..shape.random_range(1..=4)).map(|_| random_duration(2_000..SPAN_MS, &mut shape)).collect();
        let topics: Vec<TopicPlan> = (0..shape.random_range(1..=2)).map(|_| draw_topic(&mut shape)).collect();
        let mut steps = draw_steps(&mut stream(seed, "work of brokers"), &moments, &topics);
        let mut failover = stream(seed, "failover of brokers");
        let has_fast_failover = failover.random_bool(0.6);
        if has_fast_failover && failover.random_bool(0.6) {
            steps.extend(draw_firewall(&mut failover, &moments, &topics));
            steps.sort_by_key(|step| step.at);
        }
        let faults = draw_faults(&mut stream(seed, "faults of brokers"), &moments, brokers, bookies);
        let cluster = ClusterPlan {
            seed,
            clients: brokers,
            bookies,
            conditions,
            steps: Vec::new(),
            faults,
            has_write_caches: false,
            injected_bug: None,
        };
        let keeps_bundles = stream(seed, "session policy of brokers").random_bool(0.7);
        // Most histories have few shards, so that topics share one.
        let max_shards = if stream(seed, "shards of brokers").random_bool(0.25) { 64 } else { 2 };
        Plan {
            cluster,
            shards: shape.random_range(1..=max_shards),
            has_fast_failover,
            keeps_bundles,
            topics,
            steps,
            injected_bug: None,
        }
    }
}

fn random_duration(range: std::ops::Range<u64>, rng: &mut SmallRng) -> Duration {
    Duration::from_micros(rng.random_range(range.start * 1_000..range.end * 1_000))
}

/// Picks a time that is usually just after one of `moments`, so that events coincide.
fn near(moments: &[Duration], rng: &mut SmallRng) -> Duration {
    let moment = *moments.choose(rng).expect("there is at least one");
    match rng.random_range(0..4) {
        0 => random_duration(500..SPAN_MS, rng),
        1 => moment + random_duration(0..3_000, rng),
        _ => moment + random_duration(0..50, rng),
    }
}

fn draw_topic(rng: &mut SmallRng) -> TopicPlan {
    let subscriptions = (0..rng.random_range(1..=2)).map(|_| {
        let kinds = [
            SubscriptionType::Exclusive,
            SubscriptionType::Shared,
            SubscriptionType::Failover,
            SubscriptionType::KeyShared,
        ];
        let kind = *kinds.choose(rng).expect("a choice");
        let is_ordered = matches!(kind, SubscriptionType::Exclusive | SubscriptionType::Failover);
        let consumers = if kind == SubscriptionType::Exclusive { 1 } else { rng.random_range(1..=3) };
        let acks = match rng.random_range(0..3) {
            0 => Acks::WithoutReceipts,
            1 if is_ordered => Acks::Cumulative,
            _ => Acks::WithReceipts,
        };
        SubscriptionPlan { kind, consumers, acks, permits: *[2, 10, 100].choose(rng).expect("a choice") }
    });
    let subscriptions = subscriptions.collect();
    TopicPlan {
        keeps_all: rng.random_bool(0.7),
        deduplicates: rng.random_bool(0.3),
        producers: rng.random_range(1..=2),
        subscriptions,
    }
}

fn draw_steps(rng: &mut SmallRng, moments: &[Duration], topics: &[TopicPlan]) -> Vec<Step> {
    let mut steps = Vec::new();
    let links: usize = topics.iter().map(TopicPlan::links).sum();
    for (topic, plan) in topics.iter().enumerate() {
        for producer in 0..plan.producers {
            for _ in 0..rng.random_range(5..25) {
                let work = Work::Publish { topic, producer, messages: rng.random_range(1..=4) };
                steps.push(Step { at: near(moments, rng), work });
            }
        }
        for _ in 0..rng.random_range(0..=3) {
            steps.push(Step { at: near(moments, rng), work: Work::Unload { topic } });
        }
        if rng.random_bool(0.2) {
            steps.push(Step { at: near(moments, rng), work: Work::Close { topic } });
        }
        if rng.random_bool(0.2) {
            steps.push(Step { at: near(moments, rng), work: Work::RevokeOwnership { topic } });
        }
    }
    for _ in 0..rng.random_range(0..=3) {
        steps.push(Step { at: near(moments, rng), work: Work::Disconnect { link: rng.random_range(0..links) } });
    }
    steps.sort_by_key(|step| step.at);
    steps
}

/// Makes the owner of a topic look dead, and has clients reconnect meanwhile, so that other brokers get lookups.
fn draw_firewall(rng: &mut SmallRng, moments: &[Duration], topics: &[TopicPlan]) -> Vec<Step> {
    let (at, topic) = (near(moments, rng), rng.random_range(0..topics.len()));
    let cut_off = if rng.random_bool(0.6) { random_duration(500..3_000, rng) } else { Duration::ZERO };
    let mut steps =
        vec![Step { at, work: Work::RejectProbes { topic, lasts: random_duration(1_000..20_000, rng), cut_off } }];
    let first_link: usize = topics[..topic].iter().map(TopicPlan::links).sum();
    for within_ms in [100, 100, 500, 2_000, 5_000, 5_000, 10_000, 10_000] {
        let link = first_link + rng.random_range(0..topics[topic].links());
        steps.push(Step { at: at + random_duration(0..within_ms, rng), work: Work::Disconnect { link } });
        let work = Work::Publish { topic, producer: 0, messages: 2 };
        steps.push(Step { at: at + random_duration(0..within_ms + 1_000, rng), work });
    }
    steps
}

fn draw_faults(rng: &mut SmallRng, moments: &[Duration], brokers: usize, bookies: usize) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    // Each kind of fault is enabled only in some histories, because a fault that is always present can mask bugs in
    // other combinations.
    for kind in 0..8 {
        let times = if rng.random_bool(0.3) { rng.random_range(1..=2) } else { 0 };
        for _ in 0..times {
            let (client, bookie) = (rng.random_range(0..brokers), rng.random_range(0..bookies));
            let fault = match kind {
                0 => Fault::ClientStops { client },
                1 => Fault::NoMetadata { client },
                2 => Fault::ClientIsKilled { client },
                3 => Fault::Crash { bookie, crash: Crash::Kill },
                4 => Fault::Crash { bookie, crash: Crash::PowerLoss { after: rng.random_range(0..12) } },
                5 => Fault::DiskFails { bookie, after: rng.random_range(0..12) },
                6 => {
                    let cut = *[PartitionDirection::Both, PartitionDirection::ToBookies, PartitionDirection::ToClients]
                        .choose(rng)
                        .expect("a choice");
                    let cut_off = (0..bookies).filter(|_| rng.random_bool(0.6)).collect();
                    Fault::Partition { clients: vec![client], bookies: cut_off, cut }
                }
                _ => Fault::Disconnect { client, bookie },
            };
            // Broker faults matter when they last about as long as the session timeout.
            let longest =
                *if kind < 3 { [500, 5_000, 12_000] } else { [50, 500, 3_000] }.choose(rng).expect("a choice");
            faults.push(PlannedFault { at: near(moments, rng), lasts: random_duration(1..longest, rng), fault });
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}
