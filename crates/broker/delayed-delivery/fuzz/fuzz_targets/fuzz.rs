//! Fuzz target: no input may cause a panic. Run `cargo +nightly fuzz run fuzz` in `crates/broker/delayed-delivery`.
#![no_main]

mod read_everything;

libfuzzer_sys::fuzz_target!(|input: &[u8]| read_everything::read_everything(input));
