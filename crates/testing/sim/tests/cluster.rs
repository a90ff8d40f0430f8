//! Runs simulated BookKeeper clusters, and checks that injected bugs are detected.

use sim::cluster::{Plan, Planted, Survey, explore, play};

#[test]
fn promises_are_kept_whatever_breaks() {
    let mut survey = Survey::of_ledgers();
    for seed in 0..600 {
        survey.add(&explore(seed, None).unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{survey}");
    assert_eq!(survey.missing(), Vec::<&str>::new(), "never happened");
}

/// `cargo xtask sim --mistakes` also covers the remaining bugs, which show up once in thousands of histories.
#[test]
fn planted_mistakes_are_found() {
    let soon = Planted::ALL.into_iter().filter(|planted| planted.shows_soon());
    for planted in soon {
        let fails = |seed| play(&Plan { planted: Some(planted), ..Plan::draw(seed) }, false).0.err();
        let found = (0..1_000).find_map(|seed| Some((seed, fails(seed)?)));
        let (seed, broken) = found.unwrap_or_else(|| panic!("no history detects {planted:?}"));
        println!("{planted:?}: seed {seed}: {broken}");
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 0..20 {
        let plan = Plan::draw(seed);
        assert_eq!(play(&plan, false).0, play(&plan, true).0);
    }
}
