//! Reads and writes the released forms of Hulse's own [options](crate::options) and records. No I/O.
//!
//! They fit into the metadata and properties that Pulsar already has, so that its brokers and tools pass them on.
//!
//! **Invariant:** the rest of the crate and the listeners see only types. Brokers of different releases exchange and
//! store these forms, so none of them may change.

pub(crate) mod aborted_index;
pub(crate) mod attempts;
pub(crate) mod cleaning;
pub(crate) mod cursors;
pub(crate) mod deduplication;
pub(crate) mod properties;
pub(crate) mod time_index;
pub mod wire;

/// Appends a semicolon and the text's CRC32C in decimal.
fn with_checksum(text: &str) -> String {
    format!("{text};{}", crc32c::crc32c(text.as_bytes()))
}

/// The inverse of [`with_checksum`]. Returns `None` for a text that is corrupt.
fn verified(text: &str) -> Option<&str> {
    let (text, crc) = text.rsplit_once(';')?;
    (crc.parse::<u32>() == Ok(crc32c::crc32c(text.as_bytes()))).then_some(text)
}
