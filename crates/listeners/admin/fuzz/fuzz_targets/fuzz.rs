//! Fuzz target that checks that the multipart form parser never panics. The first line of the input is the content
//! type.
//!
//! Run it with `cargo +nightly fuzz run fuzz` in `crates/listeners/admin`.
#![no_main]

#[path = "../../src/form.rs"]
mod form;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let (kind, body) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    for kind in [&*String::from_utf8_lossy(kind), "multipart/form-data; boundary=b"] {
        let fields = form::fields(kind, body).unwrap_or_default();
        assert!(fields.values().map(|content| content.len()).sum::<usize>() <= body.len());
    }
});
