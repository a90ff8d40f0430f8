//! Runs simulated clusters under the load balancer.

use std::time::Duration;

use sim::balancing::{InjectedBug, Plan, play, week};

fn small(seed: u64, bug: Option<InjectedBug>) -> Plan {
    Plan { seed, brokers: 10, bundles: 600, bug }
}

#[test]
#[ignore = "long"]
fn two_hundred_brokers_stay_balanced_without_oscillating() {
    let summary = play(Plan { seed: 0, brokers: 200, bundles: 20_000, bug: None }).unwrap();
    println!("{summary}");
    let happened = [summary.moves, summary.failed_moves, summary.splits, summary.lost_reports, summary.lost_sessions];
    assert!(!happened.contains(&0), "{summary}");
    assert!(summary.balanced_observations * 100 >= summary.observations * 95, "{summary}");
}

#[test]
fn a_small_cluster_stays_balanced() {
    play(small(0, None)).unwrap();
}

#[test]
#[ignore = "long"]
fn small_clusters_stay_balanced_and_a_seed_fixes_the_history() {
    for seed in 0..8 {
        println!("{}", play(small(seed, None)).unwrap());
    }
    assert_eq!(play(small(0, None)), play(small(0, None)));
}

#[test]
#[ignore = "long"]
fn injected_bugs_are_found() {
    for bug in InjectedBug::ALL {
        let found = (0..8).find_map(|seed| play(small(seed, Some(bug))).err());
        println!("{}", found.unwrap_or_else(|| panic!("no history detects {bug:?}")));
    }
}

#[test]
#[ignore = "long"]
fn a_hundred_brokers_stay_balanced_for_a_week_with_few_rounds_of_moves() {
    let [small, large] = [10, 100].map(|brokers| {
        let summary = week::play(week::Plan { seed: 0, brokers, days: 8, calm_step: Duration::from_secs(600) });
        println!("{brokers} brokers: {summary}");
        assert!(summary.deviation <= 0.2);
        // The cluster starts with two bundles on each broker, and needs its first day to mix the namespaces.
        assert!(summary.rounds[1..].iter().all(|rounds| (1..=10).contains(rounds)));
        summary
    });
    assert!(large.partitions >= 200_000);
    // The two clusters have other namespaces, which makes them differ by chance.
    assert!(large.reported_bundles <= 1.2 * small.reported_bundles && large.acquisitions <= 1.2 * small.acquisitions);
}
