//! Runs simulated functions workers.

use sim::functions::{InjectedBug, Summary, play};

#[test]
fn no_instance_runs_twice_and_all_spread_evenly() {
    let all: Vec<Summary> = (0..60).map(|seed| play(seed, None).unwrap()).collect();
    let kinds: [fn(&Summary) -> u64; 5] =
        [|one| one.stops, |one| one.kills, |one| one.crashes, |one| one.drains, |one| one.expired_records];
    assert!(kinds.iter().all(|kind| all.iter().map(kind).sum::<u64>() >= 60), "{all:?}");
    assert_eq!(play(0, None).as_ref(), Ok(&all[0]));
}

#[test]
fn injected_bugs_are_found() {
    for bug in InjectedBug::ALL {
        let found = (0..200).find_map(|seed| play(seed, Some(bug)).err());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("no history detects {bug:?}")));
    }
}
