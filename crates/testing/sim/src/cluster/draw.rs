//! Generates from a seed the random plan (workload and faults) of a history, which is one simulated execution of a
//! BookKeeper cluster.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::conditions::NetworkConditions;
use super::machine::Crash;
use super::plan::{Fault, PartitionDirection, Plan, PlannedFault, QuorumSizes, Step, Work};
use crate::streams::stream;

/// Length of the period in which steps and faults begin.
const SPAN_MS: u64 = 3_000;

const QUORUMS: [QuorumSizes; 10] =
    [(1, 1, 1), (2, 2, 1), (2, 2, 2), (3, 2, 2), (3, 3, 2), (3, 3, 2), (3, 3, 3), (4, 3, 2), (5, 3, 2), (5, 5, 3)];

impl Plan {
    /// Generates the plan for a seed.
    pub fn draw(seed: u64) -> Plan {
        let mut shape = stream(seed, "shape");
        let (clients, bookies) = (shape.random_range(2..=4), shape.random_range(3..=6));
        let conditions = NetworkConditions {
            delay_us: *[200, 1_000, 5_000].choose(&mut shape).expect("a choice"),
            stragglers: *[0.0, 0.1, 0.5].choose(&mut shape).expect("a choice"),
            breaks: *[0.0, 0.03, 0.15].choose(&mut shape).expect("a choice"),
            metadata_failures: *[0.0, 0.2, 0.6].choose(&mut shape).expect("a choice"),
            timeout: Duration::from_millis(*[30, 100, 400].choose(&mut shape).expect("a choice")),
        };
        let moments: Vec<Duration> =
            (0..shape.random_range(1..=3)).map(|_| random_duration(300..SPAN_MS, &mut shape)).collect();
        // If a bookie is lost permanently, each entry must be on at least two bookies, and a replacement bookie must
        // exist.
        let is_one_lost = bookies > 3 && shape.random_bool(0.15);
        let mut quorums: Vec<QuorumSizes> = QUORUMS.to_vec();
        quorums.retain(
            |(ensemble, _, ack)| if is_one_lost { *ensemble < bookies && *ack > 1 } else { *ensemble <= bookies },
        );
        let steps = draw_steps(&mut stream(seed, "workload"), &moments, clients, &quorums);
        let mut faults = draw_faults(&mut stream(seed, "faults"), &moments, clients, bookies);
        if is_one_lost {
            let fault = Fault::Crash { bookie: shape.random_range(0..bookies), crash: Crash::ForEver };
            faults.push(PlannedFault { at: near(&moments, &mut shape), lasts: Duration::ZERO, fault });
        }
        Plan { seed, clients, bookies, conditions, steps, faults, has_write_caches: false, injected_bug: None }
    }
}

fn random_duration(range: std::ops::Range<u64>, rng: &mut SmallRng) -> Duration {
    Duration::from_micros(rng.random_range(range.start * 1_000..range.end * 1_000))
}

/// Picks a time that is usually just after one of `moments`, because bugs hide where several faults and operations
/// coincide.
fn near(moments: &[Duration], rng: &mut SmallRng) -> Duration {
    let moment = *moments.choose(rng).expect("there is at least one");
    match rng.random_range(0..4) {
        0 => random_duration(0..SPAN_MS, rng),
        1 => moment + random_duration(0..200, rng),
        _ => moment + random_duration(0..20, rng),
    }
}

fn draw_steps(rng: &mut SmallRng, moments: &[Duration], clients: usize, quorums: &[QuorumSizes]) -> Vec<Step> {
    let mut steps = Vec::new();
    let has_repairs = rng.random_bool(0.3);
    for ledger in 0..rng.random_range(2..=5) {
        let quorums = *quorums.choose(rng).expect("three bookies are enough for some");
        let owner = rng.random_range(0..clients);
        let mut step = |at: Duration, work: Work| steps.push(Step { at, work });
        let began = near(moments, rng).saturating_sub(random_duration(0..300, rng));
        step(began, Work::Create { client: owner, ledger, quorums });
        let (mut at, pause_ms) = (began, *[2, 20, 100].choose(rng).expect("a choice"));
        for _ in 0..rng.random_range(1..25) {
            at += random_duration(0..pause_ms, rng);
            let bytes = if rng.random_bool(0.05) { rng.random_range(3_000..9_000) } else { rng.random_range(1..200) };
            step(at, Work::Add { ledger, entries: rng.random_range(1..=5), bytes });
        }
        match rng.random_range(0..10) {
            0..2 => step(at, Work::Close { ledger }),
            // Another client recovers the ledger while its writer is active or still assumes that it is.
            2..9 => {
                let taken_over = near(moments, rng).max(began);
                let client = (owner + rng.random_range(1..clients)) % clients;
                step(taken_over, Work::Recover { client, ledger });
                if rng.random_bool(0.4) {
                    let client = rng.random_range(0..clients);
                    step(taken_over + random_duration(0..30, rng), Work::Recover { client, ledger });
                }
                if rng.random_bool(0.3) {
                    step(at, Work::Close { ledger });
                }
            }
            // The ledger stays open until the end of the plan.
            _ => {}
        }
        for _ in 0..rng.random_range(0..4) {
            step(near(moments, rng).max(began), Work::Read { client: rng.random_range(0..clients), ledger });
        }
        for _ in 0..if has_repairs { rng.random_range(0..3) } else { 0 } {
            let (client, may_recover) = (rng.random_range(0..clients), rng.random_bool(0.3));
            step(near(moments, rng).max(began), Work::Repair { client, ledger, may_recover });
        }
        if rng.random_bool(0.1) {
            step(near(moments, rng).max(began), Work::Delete { client: rng.random_range(0..clients), ledger });
        }
    }
    steps.sort_by_key(|step| step.at);
    steps
}

fn draw_faults(rng: &mut SmallRng, moments: &[Duration], clients: usize, bookies: usize) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    // Each kind of fault is enabled only in some histories, because a fault that is always present can mask bugs in
    // other combinations.
    for kind in 0..10 {
        let times = if rng.random_bool(0.35) { rng.random_range(1..=4) } else { 0 };
        for _ in 0..times {
            let (client, bookie) = (rng.random_range(0..clients), rng.random_range(0..bookies));
            let fault = match kind {
                0 => Fault::Crash { bookie, crash: Crash::Kill },
                1 => Fault::Crash { bookie, crash: Crash::PowerLoss { after: rng.random_range(0..12) } },
                2 => Fault::DiskFails { bookie, after: rng.random_range(0..12) },
                3 => Fault::DiskIsFull { bookie },
                4 => Fault::DiskIsSlow { bookie, commit: random_duration(1..500, rng) },
                5 => {
                    let cut = *[PartitionDirection::Both, PartitionDirection::ToBookies, PartitionDirection::ToClients]
                        .choose(rng)
                        .expect("a choice");
                    Fault::Partition { clients: some_of(clients, rng), bookies: some_of(bookies, rng), cut }
                }
                6 => Fault::Disconnect { client, bookie },
                7 => Fault::NoMetadata { client },
                8 => Fault::SessionLost { client },
                _ if rng.random_bool(0.5) => Fault::ClientStops { client },
                _ => Fault::ClientIsKilled { client },
            };
            let longest = *[10, 50, 500, 2_000].choose(rng).expect("a choice");
            faults.push(PlannedFault { at: near(moments, rng), lasts: random_duration(1..longest, rng), fault });
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Picks a random non-empty subset of `0..count`.
fn some_of(count: usize, rng: &mut SmallRng) -> Vec<usize> {
    let one = rng.random_range(0..count);
    (0..count).filter(|number| *number == one || rng.random_bool(0.3)).collect()
}
