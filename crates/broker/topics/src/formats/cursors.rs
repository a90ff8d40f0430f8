//! The records in the numeric properties of cursors, which are stored together with their acknowledgements.
//!
//! A property has only one number as its value. Where more are needed, they are in its name.

use std::ops::Range;

use managed_ledger::Position;

use crate::subscription::Handover;

/// The value of a property whose numbers are all in its name.
const VERSION: i64 = 1;

pub(crate) type Property = (String, i64);

/// A value that is stored in some properties of a cursor, beside those of other records.
pub(crate) trait CursorRecord: Sized {
    /// Whether a write of the record replaces the property of this name.
    fn owns(name: &str) -> bool;

    /// Returns `None` if the properties have no such record.
    fn decode(properties: &[Property]) -> Option<Self>;

    fn encode(&self) -> Vec<Property>;
}

/// What the owner of a work queue leaves for the next one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QueueRecord {
    pub handover: Handover,
    /// The highest redelivery counts.
    pub returns: Vec<(Position, u32)>,
}

/// The start of all its names, with their version. One of [`QUEUE_FIELDS`] follows, of which the last three may be missing.
const QUEUE: &str = "hulse.queue-1.";
const QUEUE_FIELDS: [&str; 6] = ["ledger", "entry", "awaited", "absent", "held", "level"];

/// The start of the name of a redelivery count. `LEDGER.ENTRY` follows.
const RETURNS: &str = "hulse.queue-1.returns.";

impl CursorRecord for QueueRecord {
    fn owns(name: &str) -> bool {
        name.starts_with(QUEUE)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        let [ledger, entry, awaited, absent, held, level] = QUEUE_FIELDS.map(|wanted| {
            properties.iter().find(|(name, _)| name.strip_prefix(QUEUE) == Some(wanted)).map(|(_, number)| *number)
        });
        let handover = Handover {
            delivered_through: Position::new(ledger?, entry?),
            awaited: awaited?.try_into().ok()?,
            absent: absent.and_then(|count| count.try_into().ok()),
            held: held.unwrap_or(0).try_into().ok()?,
            active_level: level.and_then(|level| level.try_into().ok()),
        };
        let count =
            |(name, count): &Property| Some((position(name.strip_prefix(RETURNS)?, '.')?, u32::try_from(*count).ok()?));
        Some(Self { handover, returns: properties.iter().filter_map(count).collect() })
    }

    fn encode(&self) -> Vec<Property> {
        let Handover { delivered_through: last, awaited, absent, held, active_level } = self.handover;
        let always = [last.ledger.0, last.entry.0, awaited as i64].map(Some);
        let values = always.into_iter().chain([
            absent.map(|count| count as i64),
            (held > 0).then_some(held as i64),
            active_level.map(i64::from),
        ]);
        let fields =
            QUEUE_FIELDS.into_iter().zip(values).filter_map(|(name, value)| Some((format!("{QUEUE}{name}"), value?)));
        let count =
            |(at, count): &(Position, u32)| (format!("{RETURNS}{}.{}", at.ledger.0, at.entry.0), i64::from(*count));
        fields.chain(self.returns.iter().map(count)).collect()
    }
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
fn names_after<'a>(properties: &'a [Property], prefix: &'a str) -> impl Iterator<Item = &'a str> {
    properties.iter().filter(|(_, version)| *version == VERSION).filter_map(move |(name, _)| name.strip_prefix(prefix))
}

fn position(text: &str, separator: char) -> Option<Position> {
    let (ledger, entry) = text.split_once(separator)?;
    Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first property must be one without which there is no record.
    fn check<R: CursorRecord + PartialEq + std::fmt::Debug>(golden: &[(&str, i64)], record: R) {
        assert!(golden.iter().all(|(name, _)| R::owns(name)) && !R::owns("other"));
        let golden = Vec::from_iter(golden.iter().map(|(name, number)| (name.to_string(), *number)));
        assert_eq!(record.encode(), golden);
        assert_eq!((R::decode(&golden), R::decode(&golden[1..])), (Some(record), None));
    }

    #[test]
    fn applied_reports_of_version_1_are_read_and_written() {
        check(&[("hulse.reports-applied.3:4", 1)], ReportsApplied(Position::new(3, 4)));
    }

    #[test]
    fn a_handover_of_version_1_is_read_and_written() {
        let golden = [("hulse.queue-1.ledger", 3), ("hulse.queue-1.entry", 4), ("hulse.queue-1.awaited", 2)];
        let handover = Handover { delivered_through: Position::new(3, 4), awaited: 2, ..Handover::UNKNOWN };
        check(&golden, QueueRecord { handover, returns: Vec::new() });
        let with_level = QueueRecord { handover: Handover { active_level: Some(-5), ..handover }, returns: Vec::new() };
        check(&[&golden[..], &[("hulse.queue-1.level", -5)]].concat(), with_level);

        let optional = [("hulse.queue-1.absent", 5), ("hulse.queue-1.held", 6), ("hulse.queue-1.returns.3.1", 7)];
        let handover = Handover { absent: Some(5), held: 6, ..handover };
        check(&[golden, optional].concat(), QueueRecord { handover, returns: vec![(Position::new(3, 1), 7)] });
    }

    #[test]
    fn stored_forms_are_stable() {
        check(&[("hulse.unused-ms", 9), ("hulse.unused-entry", -1)], UnusedRecord { unused_ms: 9, entry: -1 });
        check(&[("hulse.missed-through.3:7", 1)], MissedThrough(Position::new(3, 7)));
        check(&[("hulse.head-copied.3:7", 1)], HeadCopied(Position::new(3, 7)));
        check(&[("hulse.replication-epoch", 8)], ReplicationEpoch(8));
    }
}
