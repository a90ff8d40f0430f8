//! Kafka's leader epochs, by which a consumer learns that records which it has read are gone and their offsets are used again.
//!
//! The cluster has one epoch, and records carry the one in which they were *read*. A log that may have lost its last
//! entries raises the epoch when it is opened, and stores it with its end. So all earlier epochs end there.
//!
//! **Invariant:** the epoch only grows. It keeps up with the clock, so that this also holds after a restore of the store.

use std::ops::Range;

use metadata::{Expected, MetadataError, MetadataStore};

use crate::ManagedLedger;
use crate::formats::{KeyValue, ManagedLedgerInfo};
use crate::next_index::{SKIPPED, parse_skipped};

/// The node with the cluster's epoch, in decimal. Without it, clients are told no epochs.
pub const PATH: &str = "/kafka/leader-epoch-1";

/// The lowest epoch. A smaller number is a client's default, or comes from a cluster of Apache Kafka.
pub const FIRST: i32 = 1 << 20;

/// The Unix time from which epochs count seconds.
const ORIGIN_SECONDS: u64 = 1_700_000_000;

/// Hulse's property with the latest possible truncations, as `epoch:end`, newest first.
const TRUNCATIONS: &str = "hulse.truncations-1";
const MAX_TRUNCATIONS: usize = 16;

/// Where the offsets of a log may have been used again, and where they were skipped. It is fixed while the log is open.
#[derive(Clone, Debug, Default)]
pub struct OffsetHistory {
    truncations: Vec<(i32, u64)>,
    skipped: Vec<Range<u64>>,
}

impl OffsetHistory {
    #[must_use]
    pub fn of(log: &ManagedLedger) -> Self {
        Self::of_properties(|key| log.property(key))
    }

    pub(crate) fn of_properties<'a>(property: impl Fn(&str) -> Option<&'a str>) -> Self {
        Self::parse(property(TRUNCATIONS).unwrap_or_default(), property(SKIPPED).unwrap_or_default())
    }

    fn parse(truncations: &str, skipped: &str) -> Self {
        let pairs = truncations.split(',').filter_map(|pair| pair.split_once(':'));
        let truncations = pairs.filter_map(|(epoch, end)| epoch.parse().ok().zip(end.parse().ok())).collect();
        let mut skipped = parse_skipped(skipped);
        // A range replaces the older ones that it extends or corrects.
        skipped.dedup_by(|older, newer| older.end > newer.start);
        Self { truncations, skipped }
    }

    /// The epoch of the last possible truncation, or -1.
    #[must_use]
    pub fn last_epoch(&self) -> i32 {
        self.truncations.first().map_or(-1, |(epoch, _)| *epoch)
    }

    /// The offset from which the records that were read in `epoch` are gone, if the log may have been truncated since.
    #[must_use]
    pub fn end_of(&self, epoch: i32) -> Option<u64> {
        self.truncations.iter().filter(|(later, _)| (FIRST..*later).contains(&epoch)).map(|(_, end)| *end).min()
    }

    /// The latest ranges of offsets that were skipped. They do not overlap.
    #[must_use]
    pub fn skipped(&self) -> &[Range<u64>] {
        &self.skipped
    }
}

/// Returns the cluster's epoch, if it has one.
pub async fn read(store: &dyn MetadataStore) -> Result<Option<i32>, MetadataError> {
    Ok(store.get(PATH).await?.map(|node| parse(&node.value)))
}

/// Makes the cluster's epoch higher than `known`, and returns it. Concurrent callers share one write.
pub async fn raise_above(store: &dyn MetadataStore, known: i32, unix_ms: u64) -> Result<i32, MetadataError> {
    // A clock that is far ahead must not use up the epochs.
    let by_clock = (unix_ms / 1000).saturating_sub(ORIGIN_SECONDS).clamp(FIRST as u64, 1 << 30) as i32;
    let next = known.saturating_add(1).max(by_clock);
    loop {
        let expected = match store.get(PATH).await? {
            Some(node) if parse(&node.value) > known => return Ok(parse(&node.value)),
            Some(node) => Expected::Version(node.stat.version),
            None => Expected::Absent,
        };
        match store.put(PATH, next.to_string().into(), expected).await {
            Err(error) if error.is_bad_version() => {}
            written => return written.map(|_| next),
        }
    }
}

/// Ends the epochs so far at the index `end`. The previous owner of the log must be fenced.
pub(crate) async fn record_truncation(
    store: &dyn MetadataStore,
    info: &mut ManagedLedgerInfo,
    end: u64,
    unix_ms: u64,
) -> Result<(), MetadataError> {
    let Some(known) = read(store).await? else { return Ok(()) };
    let new = format!("{}:{end}", raise_above(store, known, unix_ms).await?);
    let old = info.properties.extract_if(.., |property| property.key == TRUNCATIONS).last().unwrap_or_default().value;
    let all = Vec::from_iter([&*new].into_iter().chain(old.split_terminator(',')).take(MAX_TRUNCATIONS));
    info.properties.push(KeyValue { key: TRUNCATIONS.to_owned(), value: all.join(",") });
    Ok(())
}

/// A malformed value counts as the first epoch, from which the next one returns to the clock.
fn parse(value: &[u8]) -> i32 {
    str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(FIRST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_history_gives_the_ends_of_epochs_and_the_gaps() {
        let history = OffsetHistory::parse("90000009:40,90000005:7,90000002:10", "27..30,25..30,5..20,5..10");
        let ends = [-1, 0, 90_000_001, 90_000_005, 90_000_009].map(|epoch| history.end_of(epoch));
        assert_eq!(ends, [None, None, Some(7), Some(40), None]);
        assert_eq!((history.last_epoch(), history.skipped()), (90_000_009, &[27..30, 5..20][..]));
    }
}
