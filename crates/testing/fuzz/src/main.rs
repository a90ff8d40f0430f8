//! The libFuzzer program that `cargo xtask fuzz` builds and starts.
//!
//! `FUZZ_TARGET` names the target to run. If `FUZZ_SEEDS` names a directory, the target's seeds are written into it
//! before libFuzzer reads its corpus.
#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use fuzz::Target;

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").expect("`cargo xtask fuzz` sets FUZZ_TARGET");
    let target = fuzz::targets().into_iter().find(|target| target.name == name);
    target.unwrap_or_else(|| panic!("add `{name}` to the table of its workspace's crate `fuzz`"))
});

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| (TARGET.run)(input));

fn write_seeds() {
    let seeds = &TARGET.seeds;
    let Some(directory) = env::var_os("FUZZ_SEEDS") else { return };
    for (number, seed) in seeds.iter().enumerate() {
        fs::write(Path::new(&directory).join(format!("seed-{number}")), seed).expect("the corpus is writable");
    }
}
