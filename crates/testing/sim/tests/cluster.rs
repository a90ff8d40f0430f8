//! Runs simulated BookKeeper clusters, and checks that injected bugs are detected.

use sim::cluster::{Coverage, InjectedBug, Plan, explore, play};

#[test]
fn invariants_hold_under_all_faults() {
    let mut survey = Coverage::of_ledgers();
    for seed in 0..600 {
        survey.add(&explore(seed, None).unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{survey}");
    assert_eq!(survey.missing(), Vec::<&str>::new(), "never happened");
}

/// `cargo xtask sim --mistakes` also covers the remaining bugs, which show up once in thousands of histories.
#[test]
fn injected_bugs_are_found() {
    let soon = InjectedBug::ALL.into_iter().filter(|bug| bug.is_found_quickly());
    for bug in soon {
        let fails = |seed| play(&Plan { injected_bug: Some(bug), ..Plan::draw(seed) }, false).0.err();
        let found = (0..1_000).find_map(|seed| Some((seed, fails(seed)?)));
        let (seed, broken) = found.unwrap_or_else(|| panic!("no history detects {bug:?}"));
        println!("{bug:?}: seed {seed}: {broken}");
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 0..20 {
        let plan = Plan::draw(seed);
        assert_eq!(play(&plan, false).0, play(&plan, true).0);
    }
}
