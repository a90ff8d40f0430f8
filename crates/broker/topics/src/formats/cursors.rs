//! The records in the numeric properties of cursors, which are stored together with their acknowledgements.
//!
//! A property has only one number as its value. Where more are needed, they are in its name.

use std::ops::Range;

use managed_ledger::Position;

/// The value of a property whose numbers are all in its name.
pub(super) const VERSION: i64 = 1;

pub(crate) type Property = (String, i64);

/// A value that is stored in some properties of a cursor, beside those of other records.
pub(crate) trait CursorRecord: Sized {
    /// Whether a write of the record replaces the property of this name.
    fn owns(name: &str) -> bool;

    /// Returns `None` if the properties have no such record.
    fn decode(properties: &[Property]) -> Option<Self>;

    fn encode(&self) -> Vec<Property>;
}

/// For how long a subscription has been unused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnusedRecord {
    pub unused_ms: u64,
    /// The entry id of the mark-delete position when the record was written.
    pub entry: i64,
}

const UNUSED_MS: &str = "hulse.unused-ms";
const UNUSED_ENTRY: &str = "hulse.unused-entry";

impl CursorRecord for UnusedRecord {
    fn owns(name: &str) -> bool {
        name == UNUSED_MS || name == UNUSED_ENTRY
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        Some(Self {
            unused_ms: value(properties, UNUSED_MS)?.try_into().ok()?,
            entry: value(properties, UNUSED_ENTRY)?,
        })
    }

    fn encode(&self) -> Vec<Property> {
        vec![(UNUSED_MS.to_owned(), self.unused_ms as i64), (UNUSED_ENTRY.to_owned(), self.entry)]
    }
}

/// The unacknowledged messages of a subscription that only the compacted ledger has.
pub(crate) struct TrimmedRecord {
    /// Whether the last consumers read compacted.
    pub is_read: bool,
    pub ranges: Vec<Range<Position>>,
}

const READS_COMPACTED: &str = "hulse.reads-compacted";

/// `LEDGER:ENTRY..LEDGER:ENTRY` follows.
const UNACKED: &str = "hulse.compacted-unacked.";

impl CursorRecord for TrimmedRecord {
    fn owns(name: &str) -> bool {
        name == READS_COMPACTED || name.starts_with(UNACKED)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        let is_read = value(properties, READS_COMPACTED)? != 0;
        let range = |text: &str| {
            let (start, end) = text.split_once("..")?;
            Some(position(start, ':')?..position(end, ':')?).filter(|range| !range.is_empty())
        };
        Some(Self { is_read, ranges: names_after(properties, UNACKED).filter_map(range).collect() })
    }

    fn encode(&self) -> Vec<Property> {
        let ranges = self.ranges.iter().map(|Range { start, end }| (format!("{UNACKED}{start}..{end}"), VERSION));
        std::iter::once((READS_COMPACTED.to_owned(), i64::from(self.is_read))).chain(ranges).collect()
    }
}

/// The last position of a cleaned topic's head that a replicator has copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HeadCopied(pub Position);

/// `LEDGER:ENTRY` follows.
const HEAD_COPIED: &str = "hulse.head-copied.";

impl CursorRecord for HeadCopied {
    fn owns(name: &str) -> bool {
        name.starts_with(HEAD_COPIED)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        names_after(properties, HEAD_COPIED).find_map(|text| position(text, ':')).map(Self)
    }

    fn encode(&self) -> Vec<Property> {
        vec![(format!("{HEAD_COPIED}{}", self.0), VERSION)]
    }
}

/// The position before which a replicated subscription has applied the reports of other clusters.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReportsApplied(pub Position);

/// `LEDGER:ENTRY` follows.
const REPORTS_APPLIED: &str = "hulse.reports-applied.";

impl CursorRecord for ReportsApplied {
    fn owns(name: &str) -> bool {
        name.starts_with(REPORTS_APPLIED)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        names_after(properties, REPORTS_APPLIED).find_map(|text| position(text, ':')).map(Self)
    }

    fn encode(&self) -> Vec<Property> {
        vec![(format!("{REPORTS_APPLIED}{}", self.0), VERSION)]
    }
}

/// The last dead letter that a subscription has missed, because it began at the end.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MissedThrough(pub Position);

/// `LEDGER:ENTRY` follows.
const MISSED_THROUGH: &str = "hulse.missed-through.";

impl CursorRecord for MissedThrough {
    fn owns(name: &str) -> bool {
        name.starts_with(MISSED_THROUGH)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        names_after(properties, MISSED_THROUGH).find_map(|text| position(text, ':')).map(Self)
    }

    fn encode(&self) -> Vec<Property> {
        vec![(format!("{MISSED_THROUGH}{}", self.0), VERSION)]
    }
}

/// The topic's epoch, in the cursor of a replicator; see [`replication::SourcePosition::epoch`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReplicationEpoch(pub u64);

const REPLICATION_EPOCH: &str = "hulse.replication-epoch";

impl CursorRecord for ReplicationEpoch {
    fn owns(name: &str) -> bool {
        name == REPLICATION_EPOCH
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        value(properties, REPLICATION_EPOCH).map(|epoch| Self(epoch as u64))
    }

    fn encode(&self) -> Vec<Property> {
        vec![(REPLICATION_EPOCH.to_owned(), self.0 as i64)]
    }
}

fn value(properties: &[Property], wanted: &str) -> Option<i64> {
    properties.iter().find(|(name, _)| name == wanted).map(|(_, value)| *value)
}

/// Returns the rest of each name that has this prefix and the known [`VERSION`].
pub(super) fn names_after<'a>(properties: &'a [Property], prefix: &'a str) -> impl Iterator<Item = &'a str> {
    properties.iter().filter(|(_, version)| *version == VERSION).filter_map(move |(name, _)| name.strip_prefix(prefix))
}

pub(super) fn position(text: &str, separator: char) -> Option<Position> {
    let (ledger, entry) = text.split_once(separator)?;
    Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
}

/// The first property must be one without which there is no record.
#[cfg(test)]
pub(super) fn check<R: CursorRecord + PartialEq + std::fmt::Debug>(golden: &[(&str, i64)], record: R) {
    assert!(golden.iter().all(|(name, _)| R::owns(name)) && !R::owns("other"));
    let golden = Vec::from_iter(golden.iter().map(|(name, number)| (name.to_string(), *number)));
    assert_eq!(record.encode(), golden);
    assert_eq!((R::decode(&golden), R::decode(&golden[1..])), (Some(record), None));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_reports_of_version_1_are_read_and_written() {
        check(&[("hulse.reports-applied.3:4", 1)], ReportsApplied(Position::new(3, 4)));
    }

    #[test]
    fn stored_forms_are_stable() {
        check(&[("hulse.unused-ms", 9), ("hulse.unused-entry", -1)], UnusedRecord { unused_ms: 9, entry: -1 });
        check(&[("hulse.missed-through.3:7", 1)], MissedThrough(Position::new(3, 7)));
        check(&[("hulse.head-copied.3:7", 1)], HeadCopied(Position::new(3, 7)));
        check(&[("hulse.replication-epoch", 8)], ReplicationEpoch(8));
    }
}
