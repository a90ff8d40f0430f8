//! Runs every target briefly without libFuzzer. The table of the second workspace includes this file too.

use std::panic::catch_unwind;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::targets;

const MUTATIONS_PER_TARGET: usize = 300;

#[test]
fn every_target_passes_on_its_seeds_and_on_mutations_of_them() {
    for target in targets() {
        let mut random = SmallRng::seed_from_u64(1);
        let mutations =
            (0..MUTATIONS_PER_TARGET).map(|_| mutate(target.seeds.choose(&mut random).unwrap(), &mut random));
        for input in target.seeds.iter().cloned().chain(mutations) {
            let passed = catch_unwind(|| (target.run)(&input)).is_ok();
            assert!(passed, "{} fails on b\"{}\"", target.name, input.escape_ascii());
        }
    }
}

/// Changes, inserts or removes a few bytes, or truncates the input.
fn mutate(seed: &[u8], random: &mut SmallRng) -> Vec<u8> {
    let mut input = seed.to_vec();
    for _ in 0..random.random_range(1..=3) {
        let at = random.random_range(0..=input.len());
        match random.random_range(0..8) {
            0 => input.truncate(at),
            1 if at < input.len() => drop(input.remove(at)),
            2..=6 if at < input.len() => input[at] = random.random(),
            _ => input.insert(at, random.random()),
        }
    }
    input
}
