//! Crashes a whole node at every disk operation, injects disk failures and full disks, and omits each fsync of the log
//! in turn. `metadata.rs` does the latter for the metadata store.

use std::collections::BTreeSet;

use disk::SyncPoint;
use disk::simulated::Fault;
use sim::{
    CopiedHistory, HistoryResult, NodeHistory, Plan, Tally, Violation, crash_at_every_operation, explain,
    find_missing_sync, play,
};

/// The events that must all happen in the histories for the test to be meaningful.
const INTERESTING: [&str; 17] = [
    "acked",
    "add refused",
    "add unknown",
    "added",
    "closed",
    "cursor created",
    "cursor deleted",
    "merged",
    "partly sorted",
    "read",
    "reopened",
    "rolled over",
    "seek",
    "segment reused",
    "settled",
    "topic deleted",
    "trimmed",
];

fn expect_no_violation(result: Result<HistoryResult, Box<Violation>>) -> HistoryResult {
    result.unwrap_or_else(|violation| panic!("{}", explain::<NodeHistory>(violation)))
}

fn long_history(seed: u64) -> Plan {
    Plan { seed, steps: 200, cut: (!seed.is_multiple_of(4)).then_some(seed * 7919 % 3000), ..Plan::default() }
}

fn failing_operation(seed: u64) -> Plan {
    let fault = if seed.is_multiple_of(3) { Fault::NoSpace } else { Fault::Io };
    Plan { seed, steps: 80, fault: Some((seed * 7919 % 900, fault)), ..Plan::default() }
}

/// The capacity covers the free-space reserves of the bookie and the metadata store, an empty metadata store, and little
/// more.
fn full_disk(seed: u64) -> Plan {
    Plan { seed, steps: 120, capacity: Some(9_800_000 + (seed % 20) * 60_000), ..Plan::default() }
}

fn corruption(seed: u64) -> Plan {
    Plan { seed, steps: 100, flips: 1 + (seed % 3) as u32, ..Plan::default() }
}

/// Plays the first seeds of the long tests below.
#[test]
fn invariants_hold_in_a_few_histories_of_each_kind() {
    for n in 0..5 {
        for plan in [long_history(1000 + n), failing_operation(2000 + n), full_disk(3000 + n), corruption(4000 + n)] {
            expect_no_violation(play::<NodeHistory>(plan));
        }
    }
}

#[test]
#[ignore = "long"]
fn invariants_hold_after_a_crash_at_any_point_of_a_short_history() {
    let mut tally = Tally::default();
    for seed in 0..4 {
        let plan = Plan { seed, steps: 40, ..Plan::default() };
        crash_at_every_operation::<NodeHistory>(plan, &mut tally)
            .unwrap_or_else(|violation| panic!("{}", explain::<NodeHistory>(violation)));
    }
    println!("short histories: {} played, {} cuts, {} recoveries", tally.histories, tally.cuts, tally.recoveries);
}

#[test]
#[ignore = "long"]
fn invariants_hold_in_long_histories() {
    let mut tally = Tally::default();
    for seed in 1000..1300 {
        tally.add(&expect_no_violation(play::<NodeHistory>(long_history(seed))));
    }
    println!(
        "long histories: {} played, {} cuts, {} recoveries, {:?}",
        tally.histories, tally.cuts, tally.recoveries, tally.counts
    );
    let happened: BTreeSet<&str> = tally.counts.keys().copied().collect();
    assert_eq!(happened, BTreeSet::from(INTERESTING));
    // A new sync point must be added to its crate's list, which the tests of omitted fsyncs iterate over.
    let known: BTreeSet<SyncPoint> = bookie::SYNC_POINTS.into_iter().chain(metadata::sync_points::ALL).collect();
    let hit: BTreeSet<SyncPoint> = tally.syncs.keys().copied().collect();
    assert!(hit.is_subset(&known), "not in a list: {:?}", hit.difference(&known));
    assert!(bookie::SYNC_POINTS.iter().all(|point| hit.contains(point)), "never reached: {:?}", known.difference(&hit));
}

#[test]
#[ignore = "long"]
fn invariants_hold_when_an_operation_fails() {
    let mut failed = 0;
    for seed in 2000..2300 {
        let counts = expect_no_violation(play::<NodeHistory>(failing_operation(seed))).counts;
        failed += counts.get("add unknown").copied().unwrap_or(0);
    }
    assert!(failed > 0);
}

/// Regression test: each of these plans once exposed a data loss.
#[test]
fn invariants_hold_in_regression_histories() {
    let cut = |seed, steps, cut| Plan { seed, steps, cut: Some(cut), ..Plan::default() };
    let plans = [
        cut(5, 80, 84),
        cut(0, 40, 270),
        cut(2, 40, 181),
        Plan { seed: 12, steps: 80, ..Plan::default() },
        Plan { seed: 202, steps: 150, ..Plan::default() },
        cut(202_090, 150, 3610),
        Plan { fault: Some((320, Fault::Io)), ..cut(103_280, 400, 1120) },
    ];
    for plan in plans {
        expect_no_violation(play::<NodeHistory>(plan));
    }
}

#[test]
#[ignore = "long"]
fn invariants_hold_when_the_disk_is_full() {
    let mut tally = Tally::default();
    for seed in 3000..3120 {
        tally.add(&expect_no_violation(play::<NodeHistory>(full_disk(seed))));
    }
    println!("full disks: {:?}", tally.counts);
    assert!(tally.counts["add refused"] > 0 && tally.counts["space came back"] > 0);
}

#[test]
#[ignore = "long"]
fn copies_contain_everything_acknowledged_before_they_began() {
    let mut tally = Tally::default();
    for seed in 5000..5015 {
        let played = play::<CopiedHistory>(Plan { seed, steps: 200, ..Plan::default() });
        tally.add(&played.unwrap_or_else(|violation| panic!("{}", explain::<CopiedHistory>(violation))));
    }
    println!("copies: {:?}", tally.counts);
    assert!(tally.counts["copied"] > 30 && tally.counts["segment reused"] > 0 && tally.counts["merged"] > 0);
}

#[test]
#[ignore = "long"]
fn corruption_is_detected_and_never_served() {
    let mut tally = Tally::default();
    for seed in 4000..4200 {
        tally.add(&expect_no_violation(play::<NodeHistory>(corruption(seed))));
    }
    println!("corruption: {:?}", tally.counts);
    assert!(tally.counts["damage found"] > 0);
}

#[test]
#[ignore = "long"]
fn every_sync_of_the_log_is_needed() {
    // Without `SYNC_SORTED_GONE` a deleted ledger may reappear, which no topic would notice. The `bookie` crate's own
    // tests cover it.
    for point in bookie::SYNC_POINTS.into_iter().filter(|point| *point != bookie::SYNC_SORTED_GONE) {
        let violation = find_missing_sync::<NodeHistory>(point, 80, 0..200, 20);
        let violation = violation.unwrap_or_else(|| panic!("nothing is lost without {point:?}"));
        println!("without {}: {:?}: {}", point.0, violation.plan, violation.error);
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for cut in [None, Some(300)] {
        let plan = Plan { seed: 7, steps: 100, cut, ..Plan::default() };
        assert_eq!(expect_no_violation(play::<NodeHistory>(plan)), expect_no_violation(play::<NodeHistory>(plan)));
    }
}
