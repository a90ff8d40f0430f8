//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::format::{MAX_ENTRIES, Summary, read_ledger_ids, read_segment};

/// Decodes the stored buckets of delayed messages. No result may be larger than its input allows.
pub fn delayed_buckets(input: &[u8]) {
    assert!(Summary::read(input).map_or(0, |summary| summary.entries()) <= MAX_ENTRIES);
    assert!(read_segment(input).map_or(0, |segment| segment.len()) <= input.len());
    assert!(read_ledger_ids(&String::from_utf8_lossy(input)).len() <= input.len());
}
