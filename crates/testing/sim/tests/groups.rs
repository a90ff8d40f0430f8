//! Runs simulated Kafka consumer groups. `GROUP_SEEDS=N` plays that many histories.

use sim::groups::{Counts, InjectedBug, REQUIRED, play};

#[test]
fn partitions_have_one_owner_and_offsets_never_go_back() {
    let seeds = std::env::var("GROUP_SEEDS").map_or(24, |count| count.parse().unwrap());
    let mut all = Counts::new();
    for seed in 0..seeds {
        let counts = play(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        counts.into_iter().for_each(|(what, count)| *all.entry(what).or_default() += count);
    }
    println!("{all:?}");
    assert_eq!(REQUIRED.iter().find(|what| !all.contains_key(*what)), None, "never happened");
}

#[test]
fn the_same_seed_gives_the_same_history() {
    assert_eq!(play(2, None), play(2, None));
}

#[test]
#[ignore = "long"]
fn injected_bugs_are_found() {
    for bug in InjectedBug::ALL {
        let found = (0..100).find_map(|seed| Some((seed, play(seed, Some(bug)).err()?)));
        let (seed, broken) = found.unwrap_or_else(|| panic!("no history detects {bug:?}"));
        println!("{bug:?}: seed {seed}: {broken}");
    }
}
