//! The properties of the deduplication cursor.
//!
//! | Name | Value |
//! |---|---|
//! | A producer's | Its last id, as in Pulsar |
//! | `hulse.dedup.ids-1:RUNS:PRODUCER` | Its floor. A run is `DISTANCE+MORE,` or `DISTANCE,` from the id before it. |
//! | `hulse.dedup.time-1:PRODUCER` | The latest publish time of the copies from one ledger of another cluster |
//! | `hulse.dedup.stored-1:PRODUCER` | The latest time at which that cluster stored one of their originals |
//! | `hulse.dedup.end-1:LEDGER:ENTRY`, the last entry that is covered | A checksum of all other properties |
//!
//! Pulsar and releases up to 0.4.0 take all but the first for producers, and carry them along. The checksum tells whether
//! such a broker has changed the snapshot.

use std::fmt::Write as _;

use managed_ledger::Position;
use runtime::HashMap;

use crate::topic::StoredIds;

/// Begins the names of the properties that are not producers.
pub(crate) const RESERVED_PREFIX: &str = "hulse.dedup.";
const IDS: &str = "hulse.dedup.ids-1:";
const TIME: &str = "hulse.dedup.time-1:";
const STORED: &str = "hulse.dedup.stored-1:";
const END: &str = "hulse.dedup.end-1:";

pub(crate) type Properties = Vec<(String, i64)>;

/// Adds the property that vouches for the others.
pub(crate) fn seal(mut properties: Properties, end: Position) -> Properties {
    if !properties.is_empty() {
        properties.push((format!("{END}{}:{}", end.ledger.0, end.entry.0), checksum(&properties)));
    }
    properties
}

/// Returns the last entry that the snapshot covers. If that is unknown, it removes all but the last ids.
pub(crate) fn verify(properties: &mut Properties) -> Option<Position> {
    let expected = checksum(properties);
    let end = properties.iter().filter(|(_, value)| *value == expected).find_map(|(name, _)| {
        let (ledger, entry) = name.strip_prefix(END)?.split_once(':')?;
        Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
    });
    properties.retain(|(name, _)| end.is_some() || !name.starts_with(RESERVED_PREFIX));
    end
}

/// Returns the properties for what the last id does not say.
pub(crate) fn details(producer: &str, ids: &StoredIds) -> Properties {
    let Some((floor, runs)) = ids.details() else {
        let times = [(TIME, ids.published_ms), (STORED, ids.stored_ms)];
        return times.into_iter().filter_map(|(prefix, ms)| Some((format!("{prefix}{producer}"), ms?))).collect();
    };
    let (mut name, mut before) = (IDS.to_owned(), floor);
    for &(first, last) in runs {
        let _ = match last.abs_diff(first) {
            0 => write!(name, "{},", first.abs_diff(before)),
            more => write!(name, "{}+{more},", first.abs_diff(before)),
        };
        before = last;
    }
    vec![(name + ":" + producer, floor)]
}

pub(crate) fn producers(properties: impl IntoIterator<Item = (String, i64)>) -> HashMap<String, StoredIds> {
    let (reserved, lasts): (Properties, Properties) =
        properties.into_iter().partition(|(name, _)| name.starts_with(RESERVED_PREFIX));
    let mut producers: HashMap<_, _> = lasts.into_iter().map(|(name, last)| (name, StoredIds::up_to(last))).collect();
    for (name, value) in reserved {
        if let Some((runs, producer)) = name.strip_prefix(IDS).and_then(|rest| rest.split_once(':'))
            && let Some((ids, runs)) = producers.get_mut(producer).zip(parse_runs(runs, value))
        {
            *ids = StoredIds::new(ids.last, value, &runs);
        } else if let Some(ids) = name.strip_prefix(TIME).and_then(|producer| producers.get_mut(producer)) {
            // Copies leave no gaps.
            ids.published_ms = ids.details().is_none().then_some(value);
        } else if let Some(ids) = name.strip_prefix(STORED).and_then(|producer| producers.get_mut(producer)) {
            ids.stored_ms = ids.details().is_none().then_some(value);
        }
    }
    producers
}

/// Panics unless the ids in these properties are written as they were read.
pub(crate) fn check_round_trip(mut properties: Properties) {
    for (name, ids) in producers(properties.clone()) {
        let written = details(&name, &ids).into_iter().chain([(name.clone(), ids.last)]);
        assert_eq!(producers(written).get(&name), Some(&ids));
    }
    verify(&mut properties);
}

fn parse_runs(text: &str, mut before: i64) -> Option<Vec<(i64, i64)>> {
    let parse = |run: &str| {
        let (distance, more) = run.split_once('+').unwrap_or((run, "0"));
        let first = before.checked_add_unsigned(distance.parse().ok()?)?;
        before = first.checked_add_unsigned(more.parse().ok()?)?;
        Some((first, before))
    };
    text.split_terminator(',').map(parse).collect()
}

/// It does not depend on the order, which other brokers do not keep.
fn checksum(properties: &[(String, i64)]) -> i64 {
    let of =
        |(name, value): &(String, i64)| crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &value.to_be_bytes());
    properties.iter().filter(|(name, _)| !name.starts_with(END)).map(of).map(i64::from).sum()
}
