//! Fuzz target that checks that no input causes a panic. Run `cargo +nightly fuzz run fuzz` in
//! `crates/broker/transactions`.
#![no_main]

mod read_everything;

libfuzzer_sys::fuzz_target!(|input: &[u8]| read_everything::read_everything(input));
