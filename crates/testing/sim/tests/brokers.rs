//! Runs simulated clusters with brokers and their topics.

use sim::cluster::Survey;
use sim::cluster::brokers::{Plan, Planted, explore, play};

#[test]
fn topics_keep_their_promises_whoever_serves_them() {
    let mut survey = Survey::of_brokers();
    for seed in 0..100 {
        survey.add(&explore(seed, None).unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{survey}");
    assert_eq!(survey.missing(), Vec::<&str>::new(), "never happened");
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 0..5 {
        let plan = Plan::draw(seed);
        assert_eq!(play(&plan, false).0, play(&plan, true).0);
    }
}

#[test]
fn planted_mistakes_are_found() {
    for planted in Planted::ALL {
        let fails = |seed| play(&Plan::draw(seed).with(Some(planted)), false).0.err();
        let found = (0..300).find_map(|seed| Some((seed, fails(seed)?)));
        let (seed, broken) = found.unwrap_or_else(|| panic!("no history detects {planted:?}"));
        println!("{planted:?}: seed {seed}: {broken}");
    }
}
