//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::formats::{attempts, deduplication};
use crate::topic::TrimmedBacklog;

/// Reads the cursor properties that hold a compacted subscription's backlog. Each line is the name of a property with
/// the value 1.
pub fn trimmed_backlog(input: &[u8]) {
    let properties: Vec<_> = String::from_utf8_lossy(input).lines().map(|name| (name.to_owned(), 1)).collect();
    let Some(backlog) = TrimmedBacklog::from_properties(&properties) else { return };
    let stored: Vec<_> = backlog.to_properties().collect();
    let again = TrimmedBacklog::from_properties(&stored).map(|backlog| backlog.to_properties().collect());
    assert_eq!(again, Some(stored));
}

/// Reads the properties of the deduplication cursor. Each line is a value, a space and a name.
pub fn sequence_snapshot(input: &[u8]) {
    let property = |line: &str| line.split_once(' ').and_then(|(value, name)| Some((name.into(), value.parse().ok()?)));
    deduplication::check_round_trip(String::from_utf8_lossy(input).lines().filter_map(property).collect());
}

/// Reads the attempts in a subscription's cursor.
pub fn attempts(input: &[u8]) {
    attempts::check_round_trip(&String::from_utf8_lossy(input));
}
