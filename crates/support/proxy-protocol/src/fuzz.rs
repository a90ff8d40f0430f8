//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::header::{MAX_LINE_BYTES, Start, parse};

/// The result does not depend on how the input is cut into packets, and is known within the bytes that are looked at.
pub fn proxy_header(input: &[u8]) {
    for len in 0..=input.len().min(MAX_LINE_BYTES) {
        let early = parse(&input[..len]);
        assert!(early == parse(input) || early == Start::Incomplete && len < MAX_LINE_BYTES);
    }
}
