//! Searches for an entry by its message index or by the time at which it was stored.

use std::ops::Range;

use crate::ReadLimit;
use crate::effect::{Lost, ReadError};
use crate::entry::Entry;
use crate::find::Span;
use crate::next_index::before_skipped;
use crate::position::Position;
use crate::source::LedgerLocations;
use crate::task::Context;

/// A search for an index estimates its place this many times before it bisects what is left.
const MAX_ESTIMATES: u32 = 6;

/// The confirmed entries of a managed ledger at one moment, for searches that run outside its driver. Entries that are
/// trimmed afterwards look like lost ones.
#[derive(Clone, Debug)]
pub struct LogSnapshot {
    pub(crate) locations: LedgerLocations,
    pub(crate) span: Span,
    pub(crate) skipped: Vec<Range<u64>>,
    /// The position before the first entry.
    pub start: Position,
    /// The position after the last entry.
    pub end: Position,
    /// The index of the next message.
    pub next_index: u64,
}

/// Where the index of a log begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstIndex {
    /// The lowest index that a readable entry has, or the index of the next message if there is none. Values
    /// that were [skipped](crate::record_skipped) just before it count as part of the log.
    pub index: u64,
    /// The first of the entries before it that were stored without an index, if there are any.
    pub unindexed: Option<Position>,
    /// Whether an entry before it is corrupt.
    pub follows_corruption: bool,
}

/// The first entry with a readable index at or after a place in the log.
struct Probe {
    /// The entry's number in the span, or the length of the span if there is no such entry.
    number: u64,
    indexes: Range<u64>,
    stored_ms: u64,
    /// The first entry without an index that was passed.
    unindexed: Option<Position>,
    /// Whether a corrupt entry was passed.
    follows_corruption: bool,
}

impl FirstIndex {
    /// The index before which messages are known to be trimmed. A corrupt entry may hold any of the earlier ones.
    #[must_use]
    pub fn trimmed_before(self) -> u64 {
        if self.follows_corruption { 0 } else { self.index }
    }
}

impl LogSnapshot {
    /// Reads where the index begins.
    pub async fn first_index(&self, context: &Context) -> Result<FirstIndex, ReadError> {
        let Probe { indexes, unindexed, follows_corruption, .. } = self.probe(context, 0).await?;
        Ok(FirstIndex { index: before_skipped(&self.skipped, indexes.start), unindexed, follows_corruption })
    }

    /// Returns the position of the entry that holds the message with this index, or else of the next entry.
    ///
    /// Entries that are lost or have no index count as holding all values that their neighbours leave out.
    /// `first_index` is where the log's index is believed to begin. A wrong value only costs reads.
    pub async fn find_index(&self, context: &Context, index: u64, first_index: u64) -> Result<Position, ReadError> {
        let (mut first, mut end, mut indexes) = (0, self.span.len(), first_index..self.next_index);
        let mut estimates = 0..MAX_ESTIMATES;
        while first < end {
            // Each probe reads a whole entry. Most entries have about as many messages, so a few estimates find it.
            let share = match estimates.next() {
                Some(_) if indexes.contains(&index) => {
                    ((index - indexes.start) as f64 + 0.5) / (indexes.end - indexes.start) as f64
                }
                Some(_) | None => 0.5,
            };
            let middle = (first + (share * (end - first) as f64) as u64).min(end - 1);
            let probe = self.probe(context, middle).await?;
            if probe.indexes.end <= index {
                (first, indexes.start) = ((probe.number + 1).min(end), probe.indexes.end);
            } else if probe.indexes.start <= index {
                return Ok(self.span.at(probe.number));
            } else {
                (end, indexes.end) = (middle, probe.indexes.start);
            }
        }
        Ok(if first < self.span.len() { self.span.at(first) } else { self.end })
    }

    /// Returns the first index of the first entry that was stored at or after `unix_ms`, by the clocks of the brokers.
    pub async fn find_time(&self, context: &Context, unix_ms: u64) -> Result<Option<u64>, ReadError> {
        let (mut first, mut end, mut found) = (0, self.span.len(), None);
        while first < end {
            let middle = first + (end - first) / 2;
            let probe = self.probe(context, middle).await?;
            if probe.number == self.span.len() {
                end = middle;
            } else if probe.stored_ms < unix_ms {
                first = probe.number + 1;
            } else {
                (end, found) = (middle, Some(probe.indexes.start));
            }
        }
        Ok(found)
    }

    /// Reads entries of one ledger from the first one at or after `from`, without the cache. At the end it returns none.
    pub async fn read(&self, context: &Context, from: Position, limit: ReadLimit) -> Result<Vec<Entry>, ReadError> {
        let (mut first, mut end) = (0, self.span.len());
        while first < end {
            let middle = first + (end - first) / 2;
            (first, end) = if self.span.at(middle) < from { (middle + 1, end) } else { (first, middle) };
        }
        if first == self.span.len() {
            return Ok(Vec::new());
        }
        let end = self.span.after_ledger_of(first).min(first + limit.max_entries.max(1) as u64);
        let (first, last) = (self.span.at(first), self.span.at(end - 1));
        self.locations.read(context, first.ledger, first.entry, last.entry, limit.max_bytes).await
    }

    pub fn entry_count(&self) -> u64 {
        self.span.len()
    }

    /// Returns the position of the entry with this number, which is below [`Self::entry_count`].
    pub fn position(&self, number: u64) -> Position {
        self.span.at(number)
    }

    /// Reads one entry without the cache. They are numbered from 0 to before [`Self::entry_count`].
    pub async fn entry(&self, context: &Context, number: u64) -> Result<Entry, ReadError> {
        let at = self.span.at(number);
        let entries = self.locations.read(context, at.ledger, at.entry, at.entry, 0).await?;
        entries.into_iter().next().ok_or(ReadError::Nothing { ledger: at.ledger })
    }

    async fn probe(&self, context: &Context, mut number: u64) -> Result<Probe, ReadError> {
        let mut unindexed = None;
        let mut follows_corruption = false;
        while number < self.span.len() {
            let at = self.span.at(number);
            number = match self.entry(context, number).await {
                Ok(entry) => {
                    if let Some(indexes) = entry.indexes() {
                        let stored_ms = entry.broker_metadata().and_then(|metadata| metadata.broker_timestamp);
                        let stored_ms = stored_ms.unwrap_or(0);
                        return Ok(Probe { number, indexes, stored_ms, unindexed, follows_corruption });
                    }
                    unindexed.get_or_insert(at);
                    // A ledger has one writer, which gives an index to all of its entries or to none.
                    self.span.after_ledger_of(number)
                }
                Err(error) => match error.lost() {
                    Some(Lost::Entry) => {
                        follows_corruption |= error.is_corruption();
                        number + 1
                    }
                    Some(Lost::Ledger) => self.span.after_ledger_of(number),
                    None => return Err(error),
                },
            };
        }
        let indexes = self.next_index..self.next_index;
        Ok(Probe { number, indexes, stored_ms: u64::MAX, unindexed, follows_corruption })
    }
}
