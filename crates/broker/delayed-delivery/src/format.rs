//! The encoding of a bucket of the delayed-delivery index as ledger entries. A *bucket* is a set of delayed entries
//! (*delays*), split into *segments* in time order. Its ledger holds one entry per segment, then a *summary* of the
//! bucket. A ledger that does not end with a summary is incomplete.
//!
//! | entry | bytes; numbers are protobuf varints |
//! |---|---|
//! | segment | `HDs`, version 1; for each delay: time minus the previous time, ledger id, entry id, and the 4-byte key hash (big-endian) |
//! | summary | `HDb`, version 1; delays per full segment; number of segments; for each segment, its first time minus that of the previous segment; for each run of consecutive positions: ledger id minus the previous one, first entry id minus the end of the previous run in that ledger, length |
//!
//! The cursor lists the index's ledgers in the property [`PROPERTY`], as comma-separated decimal ids.

use std::collections::BTreeSet;

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use managed_ledger::Position;
use prost::encoding::{decode_varint, encode_varint};

use crate::Delay;
use crate::positions::{Positions, has_bit};

/// The cursor property that lists the index's ledgers. Pulsar preserves properties with this prefix when users replace
/// a subscription's properties.
pub const PROPERTY: &str = "#pulsar.internal.hulse.delays";

/// Maximum number of delays in one bucket.
pub const MAX_ENTRIES: usize = 200_000;

const SEGMENT: &[u8] = b"HDs";
const SUMMARY: &[u8] = b"HDb";
const VERSION: u8 = 1;

/// Maximum entry id, low enough that arithmetic on ids cannot overflow.
const MAX_ENTRY_ID: u64 = 1 << 62;

/// Why bytes cannot be decoded as part of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("the delayed-delivery index has format version {0}, but only version {VERSION} is supported")]
    Version(u8),
    #[error("the delayed-delivery index is corrupt")]
    Malformed,
}

/// The part of a bucket that stays in memory.
///
/// Invariant: it has at least one delay, and exactly as many segments as its delays need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The topic positions of the delays; `first` and `last` are the lowest and the highest.
    pub(crate) positions: Positions,
    pub(crate) first: Position,
    pub(crate) last: Position,
    /// The first time of each segment.
    pub(crate) begins_ms: Vec<u64>,
    /// The number of delays in a full segment.
    pub(crate) segment_entries: usize,
    entries: usize,
}

/// Encodes a bucket as ledger entries. `delays` must be sorted and hold 1 to [`MAX_ENTRIES`] delays with distinct
/// positions.
pub fn write(delays: &[Delay], segment_entries: usize) -> Vec<Bytes> {
    let mut summary = [SUMMARY, &[VERSION]].concat();
    let mut put = |number: u64| encode_varint(number, &mut summary);
    let segments = delays.chunks(segment_entries);
    put(segment_entries as u64);
    put(segments.len() as u64);
    let mut before_ms = 0;
    for segment in segments.clone() {
        put(segment[0].at_ms - std::mem::replace(&mut before_ms, segment[0].at_ms));
    }
    let mut positions: Vec<Position> = delays.iter().map(|delay| delay.position).collect();
    positions.sort_unstable();
    let mut end = Position::new(0, 0);
    for run in positions.chunk_by(|a, b| a.next_entry() == *b) {
        let Position { ledger, entry } = run[0];
        put((ledger.0 - end.ledger.0) as u64);
        put((entry.0 - if ledger == end.ledger { end.entry.0 } else { 0 }) as u64);
        put(run.len() as u64);
        end = run[run.len() - 1].next_entry();
    }
    segments.map(write_segment).chain([summary.into()]).collect()
}

fn write_segment(delays: &[Delay]) -> Bytes {
    let (mut bytes, mut before_ms) = ([SEGMENT, &[VERSION]].concat(), 0);
    for &Delay { at_ms, position, key_hash } in delays {
        for number in [at_ms - before_ms, position.ledger.0 as u64, position.entry.0 as u64] {
            encode_varint(number, &mut bytes);
        }
        bytes.extend(key_hash.to_be_bytes());
        before_ms = at_ms;
    }
    bytes.into()
}

/// Decodes the delays of one segment entry.
pub fn read_segment(bytes: &[u8]) -> Result<Vec<Delay>, FormatError> {
    let mut rest = body(bytes, SEGMENT)?;
    let (mut delays, mut at_ms) = (Vec::new(), 0);
    while !rest.is_empty() {
        at_ms += number(&mut rest, u64::MAX - at_ms)?;
        let position =
            Position::new(number(&mut rest, i64::MAX as u64)? as i64, number(&mut rest, MAX_ENTRY_ID)? as i64);
        let (hash, after) = rest.split_first_chunk().ok_or(FormatError::Malformed)?;
        delays.push(Delay { at_ms, position, key_hash: u32::from_be_bytes(*hash) });
        rest = after;
    }
    Ok(delays)
}

impl Summary {
    /// Decodes and validates a bucket's summary entry.
    pub fn read(bytes: &[u8]) -> Result<Self, FormatError> {
        let rest = &mut body(bytes, SUMMARY)?;
        let segment_entries = number(rest, MAX_ENTRIES as u64)? as usize;
        let (mut begins_ms, mut at_ms) = (Vec::new(), 0);
        for _ in 0..number(rest, MAX_ENTRIES as u64)? {
            at_ms += number(rest, u64::MAX - at_ms)?;
            begins_ms.push(at_ms);
        }
        let (mut positions, mut first, mut entries) = (Positions::default(), Position::LATEST, 0);
        let (mut ledger, mut end) = (0, 0);
        while !rest.is_empty() {
            let ledger_delta = number(rest, (i64::MAX - ledger) as u64)? as i64;
            ledger += ledger_delta;
            let before = if ledger_delta == 0 { end } else { 0 };
            let start = before + number(rest, MAX_ENTRY_ID.saturating_sub(before as u64))? as i64;
            let count = number(rest, (MAX_ENTRIES - entries) as u64)?;
            if count == 0 {
                return Err(FormatError::Malformed);
            }
            end = start + count as i64;
            entries += count as usize;
            first = first.min(Position::new(ledger, start));
            positions.push(ledger, start, end);
        }
        if entries == 0 || segment_entries == 0 || begins_ms.len() != entries.div_ceil(segment_entries) {
            return Err(FormatError::Malformed);
        }
        Ok(Self { positions, first, last: Position::new(ledger, end - 1), begins_ms, segment_entries, entries })
    }

    /// The number of delays in the bucket.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Whether the bucket has a delay for this position.
    pub fn covers(&self, position: Position) -> bool {
        has_bit(self.positions.word(position), position)
    }

    /// Whether `delays` are consistent with what the summary says about segment number `segment`.
    pub fn agrees_with(&self, segment: usize, delays: &[Delay]) -> bool {
        delays.len() == self.entries_from(segment).min(self.segment_entries)
            && delays.first().map(|first| &first.at_ms) == self.begins_ms.get(segment)
            && delays.is_sorted_by(|a, b| a < b)
            && delays.iter().all(|delay| self.covers(delay.position))
    }

    /// The number of delays in `segment` and all later segments.
    pub(crate) fn entries_from(&self, segment: usize) -> usize {
        self.entries.saturating_sub(segment * self.segment_entries)
    }
}

/// Encodes the value of [`PROPERTY`]; `None` if there are no ledgers.
pub fn write_ledger_ids(ledgers: &BTreeSet<LedgerId>) -> Option<String> {
    let ids: Vec<String> = ledgers.iter().map(|ledger| ledger.0.to_string()).collect();
    (!ids.is_empty()).then(|| ids.join(","))
}

/// Decodes the value of [`PROPERTY`], ignoring items that are not valid ledger ids.
pub fn read_ledger_ids(value: &str) -> BTreeSet<LedgerId> {
    value.split(',').filter_map(|name| name.parse().ok()).filter(|id| *id >= 0).map(LedgerId).collect()
}

fn body<'a>(bytes: &'a [u8], magic: &[u8]) -> Result<&'a [u8], FormatError> {
    match bytes.strip_prefix(magic) {
        Some([VERSION, body @ ..]) => Ok(body),
        Some([version, ..]) => Err(FormatError::Version(*version)),
        Some([]) | None => Err(FormatError::Malformed),
    }
}

fn number(rest: &mut &[u8], most: u64) -> Result<u64, FormatError> {
    decode_varint(rest).ok().filter(|number| *number <= most).ok_or(FormatError::Malformed)
}
