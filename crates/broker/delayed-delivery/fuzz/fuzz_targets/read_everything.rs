//! Runs all decoders of this crate on arbitrary bytes. Used by the fuzzer and by `tests/format.rs`.

use delayed_delivery::format::{MAX_ENTRIES, Summary, read_ledger_ids, read_segment};

pub(crate) fn read_everything(input: &[u8]) {
    assert!(Summary::read(input).map_or(0, |summary| summary.entries()) <= MAX_ENTRIES);
    assert!(read_segment(input).map_or(0, |segment| segment.len()) <= input.len());
    assert!(read_ledger_ids(&String::from_utf8_lossy(input)).len() <= input.len());
}
