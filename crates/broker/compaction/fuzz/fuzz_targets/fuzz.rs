//! Fuzz target: no input may cause a panic. Run `cargo +nightly fuzz run fuzz` in `crates/broker/compaction`.
#![no_main]

mod compact_anything;

libfuzzer_sys::fuzz_target!(|input: &[u8]| compact_anything::compact_anything(input));
