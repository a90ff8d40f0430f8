//! The record in which the owner of a topic leaves the attempts of a subscription for the next one.
//!
//! | Property | Value |
//! |---|---|
//! | `hulse.queue-1.FIELD` | A field of a work queue's [`Handover`] |
//! | `hulse.queue-1.returns.LEDGER.ENTRY` | The failures of one entry, before cluster version 0.8 |
//! | `hulse.attempts-1.RUN;RUN;…` | 1 |
//!
//! A run is nine numbers with commas between them, without the zeros at its end: the ledger, the first entry, the number
//! of entries, the failures, the other returns, 1 if it is in doubt, the due time in Unix seconds, and the first index
//! and the end of its records. It says nothing about the acknowledged entries that it covers.

use managed_ledger::Position;

use super::cursors::{CursorRecord, Property, VERSION, names_after, position};
use crate::subscription::{Attempt, AttemptRun, Handover};
use crate::work_queue::Returns;

/// What a subscription stores about its deliveries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AttemptsRecord {
    /// Only a work queue has one.
    pub handover: Option<Handover>,
    /// The highest numbers of failures, in place of `runs`.
    pub failures: Vec<(Position, u32)>,
    pub runs: Vec<AttemptRun>,
}

/// One of [`QUEUE_FIELDS`] follows, of which the last three may be missing.
const QUEUE: &str = "hulse.queue-1.";
const QUEUE_FIELDS: [&str; 6] = ["ledger", "entry", "awaited", "absent", "held", "level"];

const FAILURES: &str = "hulse.queue-1.returns.";
const RUNS: &str = "hulse.attempts-1.";

impl AttemptsRecord {
    /// Returns the attempts of both forms.
    pub(crate) fn into_runs(self) -> Vec<AttemptRun> {
        let run = |(first, failures)| {
            let attempt = Attempt { returns: Returns::failed(failures), ..Attempt::default() };
            AttemptRun { first, entries: 1, records: None, attempt }
        };
        self.failures.into_iter().map(run).chain(self.runs).collect()
    }
}

impl CursorRecord for AttemptsRecord {
    fn owns(name: &str) -> bool {
        name.starts_with(QUEUE) || name.starts_with(RUNS)
    }

    fn decode(properties: &[Property]) -> Option<Self> {
        let count = |(name, count): &Property| {
            Some((position(name.strip_prefix(FAILURES)?, '.')?, u32::try_from(*count).ok()?))
        };
        let record = Self {
            handover: decode_handover(properties),
            failures: properties.iter().filter_map(count).collect(),
            runs: names_after(properties, RUNS).flat_map(|text| text.split(';')).filter_map(decode_run).collect(),
        };
        (record.handover.is_some() || !record.runs.is_empty()).then_some(record)
    }

    fn encode(&self) -> Vec<Property> {
        let count =
            |(at, count): &(Position, u32)| (format!("{FAILURES}{}.{}", at.ledger.0, at.entry.0), i64::from(*count));
        let runs = Vec::from_iter(self.runs.iter().map(encode_run));
        let runs = (!runs.is_empty()).then(|| (format!("{RUNS}{}", runs.join(";")), VERSION));
        self.handover.into_iter().flat_map(encode_handover).chain(self.failures.iter().map(count)).chain(runs).collect()
    }
}

fn decode_handover(properties: &[Property]) -> Option<Handover> {
    let [ledger, entry, awaited, absent, held, level] = QUEUE_FIELDS.map(|wanted| {
        properties.iter().find(|(name, _)| name.strip_prefix(QUEUE) == Some(wanted)).map(|(_, number)| *number)
    });
    Some(Handover {
        delivered_through: Position::new(ledger?, entry?),
        awaited: awaited?.try_into().ok()?,
        absent: absent.and_then(|count| count.try_into().ok()),
        held: held.unwrap_or(0).try_into().ok()?,
        active_level: level.and_then(|level| level.try_into().ok()),
    })
}

fn encode_handover(handover: Handover) -> impl Iterator<Item = Property> {
    let Handover { delivered_through: last, awaited, absent, held, active_level } = handover;
    let always = [last.ledger.0, last.entry.0, awaited as i64].map(Some);
    let optional = [absent.map(|count| count as i64), (held > 0).then_some(held as i64), active_level.map(i64::from)];
    let values = always.into_iter().chain(optional);
    QUEUE_FIELDS.into_iter().zip(values).filter_map(|(name, value)| Some((format!("{QUEUE}{name}"), value?)))
}

fn decode_run(text: &str) -> Option<AttemptRun> {
    let mut numbers = [0i64; 9];
    for (index, number) in text.split(',').enumerate() {
        *numbers.get_mut(index)? = number.parse().ok()?;
    }
    let [ledger, entry, entries, failures, others, doubt, due_seconds, start, end] = numbers;
    let small = |number: i64| u32::try_from(number).ok();
    let failures = small(failures)?;
    let attempt = Attempt {
        returns: Returns { all: failures.checked_add(small(others)?)?, failures },
        is_in_doubt: doubt != 0,
        due_ms: Some(u64::try_from(due_seconds).ok()?.checked_mul(1000)?).filter(|due_ms| *due_ms > 0),
    };
    Some(AttemptRun {
        first: Position::new(ledger, entry),
        entries: small(entries).filter(|entries| *entries > 0)?,
        records: Some(small(start)?..small(end)?).filter(|records| !records.is_empty()),
        attempt,
    })
}

fn encode_run(AttemptRun { first, entries, records, attempt }: &AttemptRun) -> String {
    let Returns { all, failures } = attempt.returns;
    let records = records.clone().unwrap_or_default();
    let numbers = [
        first.ledger.0,
        first.entry.0,
        i64::from(*entries),
        i64::from(failures),
        i64::from(all - failures),
        i64::from(attempt.is_in_doubt),
        attempt.due_ms.unwrap_or(0).div_ceil(1000) as i64,
        i64::from(records.start),
        i64::from(records.end),
    ];
    let length = numbers.iter().rposition(|number| *number != 0).map_or(0, |last| last + 1);
    Vec::from_iter(numbers[..length].iter().map(i64::to_string)).join(",")
}

/// Requires that the runs in this text are written as they were read.
pub(crate) fn check_round_trip(runs: &str) {
    let Some(record) = AttemptsRecord::decode(&[(format!("{RUNS}{runs}"), VERSION)]) else { return };
    assert_eq!(AttemptsRecord::decode(&record.encode()), Some(record));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::cursors::check;

    #[test]
    fn a_handover_of_version_1_is_read_and_written() {
        let record = |handover, failures| AttemptsRecord { handover: Some(handover), failures, runs: Vec::new() };
        let golden = [("hulse.queue-1.ledger", 3), ("hulse.queue-1.entry", 4), ("hulse.queue-1.awaited", 2)];
        let handover = Handover { delivered_through: Position::new(3, 4), awaited: 2, ..Handover::UNKNOWN };
        check(&golden, record(handover, Vec::new()));
        let with_level = record(Handover { active_level: Some(-5), ..handover }, Vec::new());
        check(&[&golden[..], &[("hulse.queue-1.level", -5)]].concat(), with_level);

        let optional = [("hulse.queue-1.absent", 5), ("hulse.queue-1.held", 6), ("hulse.queue-1.returns.3.1", 7)];
        let handover = Handover { absent: Some(5), held: 6, ..handover };
        check(&[golden, optional].concat(), record(handover, vec![(Position::new(3, 1), 7)]));
    }

    #[test]
    fn runs_of_version_1_are_read_and_written() {
        let run =
            |entry, entries, records, attempt| AttemptRun { first: Position::new(3, entry), entries, records, attempt };
        let none = Attempt::default();
        let runs = vec![
            run(
                0,
                5,
                None,
                Attempt { returns: Returns { all: 3, failures: 2 }, due_ms: Some(1_800_000_000_000), ..none },
            ),
            run(7, 1, None, Attempt { is_in_doubt: true, ..none }),
            run(8, 2, Some(4..6), Attempt { returns: Returns::failed(1), ..none }),
        ];
        let golden = "hulse.attempts-1.3,0,5,2,1,0,1800000000;3,7,1,0,0,1;3,8,2,1,0,0,0,4,6";
        check(&[(golden, 1)], AttemptsRecord { runs, ..AttemptsRecord::default() });
    }

    #[test]
    fn a_malformed_run_is_left_out() {
        for text in ["", "3,0", "3,0,-1", "3,0,1,x", "3,0,1,4294967295,1", "3,0,1,0,0,0,-1", "3,0,1,0,0,0,0,0,0,0"] {
            assert_eq!(decode_run(text), None, "{text}");
        }
    }
}
