//! Reads a compacted ledger. Its entries are in topic order, and each carries its position in the topic.
//!
//! Entries that `hulse node abandon` has given up do not count: the entry ids of this module number the others without
//! gaps. If the last entries are lost, the compacted range ends before them, so that the topic's log takes their place.

mod trimmed_entries;

use std::ops::Range;
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use compaction::entry::{self, EntryError};
use ledger::{LedgerError, Ledgers};
use managed_ledger::{CursorId, Entry, Position};
use pulsar_proto::MessageId;

pub use self::trimmed_entries::TrimmedEntries;
pub(crate) use self::trimmed_entries::{FindTrimmed, TimeBoundary};
use crate::topic::CountedQuery;

/// Maximum decompressed size of a batch whose messages compaction inspects.
pub(crate) const MAX_BATCH_BYTES: usize = 32 << 20;

/// A completely written compacted ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompactedLedger {
    pub ledger: LedgerId,
    /// The id of the last entry with messages in the compacted ledger itself.
    pub last: EntryId,
    /// The topic position of the transaction marker that follows `last`, if a cleaning has kept one. Subscriptions and
    /// replicators do not see it.
    pub marker: Option<Position>,
    pub bytes: u64,
    /// The last topic position that the compaction covers.
    pub end: Position,
    /// The topic position and batch index (-1 if not batched) of the last message; `None` if the ledger is empty.
    pub last_message: Option<(Position, i32)>,
    /// The ids on bookies of the entries that were given up, in order.
    pub given_up: Vec<Range<i64>>,
}

impl CompactedLedger {
    /// The id of a compacted ledger that has no entries and is not stored.
    pub(crate) const NOT_STORED: LedgerId = LedgerId(-1);

    /// What is left of a compacted topic that was truncated at `end`.
    pub(crate) fn truncated(end: Position) -> Self {
        Self {
            ledger: Self::NOT_STORED,
            last: EntryId::NONE,
            marker: None,
            bytes: 0,
            end,
            last_message: None,
            given_up: Vec::new(),
        }
    }

    pub(crate) fn has_lost_entries(&self) -> bool {
        !self.given_up.is_empty()
    }

    /// The id of the last entry, including the marker.
    pub(crate) fn last_stored(&self) -> EntryId {
        if self.marker.is_some() { self.last.next() } else { self.last }
    }

    /// The topic position of that entry.
    pub(crate) fn last_position(&self) -> Option<Position> {
        self.marker.or(self.last_message.map(|(position, _)| position))
    }

    /// Finds the first entry at or after the topic position `from` by binary search. It is not before `first`.
    async fn find(&self, from: Position, first: EntryId, ledgers: &Ledgers) -> Result<EntryId, CompactedError> {
        let (mut first, mut end) = (first.0, self.last.0 + 1);
        if self.last_message.is_some_and(|(last, _)| last < from) {
            return Ok(EntryId(end));
        }
        while first < end && from > Position::EARLIEST {
            let middle = first + (end - first) / 2;
            if self.position_of(EntryId(middle), ledgers).await?.is_some_and(|position| position < from) {
                first = middle + 1;
            } else {
                end = middle;
            }
        }
        Ok(EntryId(first))
    }

    async fn position_of(&self, entry: EntryId, ledgers: &Ledgers) -> Result<Option<Position>, CompactedError> {
        Ok(read(ledgers, self, entry, entry, 0).await?.first().map(|entry| entry.position))
    }

    /// Counts the entries in sorted ranges of topic positions, up to `limit`.
    async fn count(
        &self,
        ranges: &[Range<Position>],
        limit: u64,
        ledgers: &Ledgers,
    ) -> Result<Counted, CompactedError> {
        let (mut counted, mut end) = (Counted::default(), EntryId(0));
        for range in ranges {
            let first = self.find(range.start, end, ledgers).await?;
            end = self.find(range.end, first, ledgers).await?;
            let entries = (end.0 - first.0).unsigned_abs().min(limit - counted.entries);
            counted.entries += entries;
            if counted.entries == limit {
                counted.at_limit = self.position_of(EntryId(first.0 + entries as i64 - 1), ledgers).await?;
                break;
            }
        }
        counted.bytes = self.bytes / (self.last.0 + 1).max(1).unsigned_abs() * counted.entries;
        Ok(counted)
    }
}

/// Why a compacted ledger cannot be opened or read.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CompactedError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("entry {entry} of ledger {ledger} is not a valid entry of a compacted topic")]
    Entry { ledger: LedgerId, entry: EntryId, source: EntryError },
}

/// Opens a compacted ledger. `mark_delete` is the mark-delete position of the compaction cursor.
pub(crate) async fn open(
    ledgers: &Ledgers,
    ledger: LedgerId,
    mark_delete: Position,
) -> Result<CompactedLedger, CompactedError> {
    let handle = ledgers.open_read_only(ledger).await?;
    let mut last = handle.last_confirmed;
    let bytes = match handle.metadata.state {
        LedgerState::Closed { length, .. } => length,
        LedgerState::Open | LedgerState::InRecovery => 0,
    };
    let mut given_up = Vec::<Range<i64>>::new();
    let lost = ledger::given_up_entries(&handle.metadata).unwrap_or_default();
    for EntryId(entry) in lost.iter().take_while(|entry| *entry <= handle.last_confirmed) {
        let start = given_up.pop_if(|run| run.end == entry).map_or(entry, |run| run.start);
        given_up.push(start..entry + 1);
        last = last.previous();
    }
    let opened = CompactedLedger { ledger, bytes, given_up, ..CompactedLedger::truncated(mark_delete) };
    let mut entry = read(ledgers, &opened, last, last, 0).await?.pop();
    let covered = if lost.contains(handle.last_confirmed) { Position::EARLIEST } else { mark_delete };
    // The cursor moves only after the ledger is recorded, so after a crash it may be before the ledger's end.
    let end = entry.as_ref().map_or(covered, |entry| covered.max(entry.position));
    let marker = entry.as_ref().filter(|entry| entry.facts.is_marker).map(|entry| entry.position);
    if marker.is_some() {
        last = last.previous();
        entry = read(ledgers, &opened, last, last, 0).await?.pop();
    }
    let last_message = entry.map(|entry| (entry.position, compaction::last_message(&entry.data, MAX_BATCH_BYTES)));
    Ok(CompactedLedger { last, marker, end, last_message, ..opened })
}

/// Reads entries `first..=last` and returns them with their topic positions. An empty range returns nothing.
pub(crate) async fn read(
    ledgers: &Ledgers,
    compacted: &CompactedLedger,
    mut first: EntryId,
    mut last: EntryId,
    max_bytes: usize,
) -> Result<Vec<Entry>, CompactedError> {
    if last < first.max(EntryId(0)) {
        return Ok(Vec::new());
    }
    for run in &compacted.given_up {
        if run.start > first.0 {
            last = last.min(EntryId(run.start - 1));
            break;
        }
        first.0 += run.end - run.start;
        last.0 += run.end - run.start;
    }
    let ledger = compacted.ledger;
    let views = ledgers.read(ledger, first, last, max_bytes).await?;
    let decode = |(view, number): (bookkeeper_proto::EntryView, i64)| {
        let failed = |source| CompactedError::Entry { ledger, entry: EntryId(number), source };
        let (MessageId { ledger_id, entry_id, .. }, data): (_, Bytes) =
            entry::decode(view.payload()).map_err(failed)?;
        Ok(Entry::new(Position::new(ledger_id, entry_id), data))
    };
    views.into_iter().zip(first.0..).map(decode).collect()
}

/// A request to read the next compacted entries for a subscription.
#[derive(Debug)]
pub(crate) struct ReadCompacted {
    pub compacted: Arc<CompactedLedger>,
    /// The subscription's reader id in the managed ledger.
    pub reader: u64,
    /// The topic position to start at.
    pub from: Position,
    /// The id in the compacted ledger of the first entry at or after `from`, if known.
    pub at: Option<EntryId>,
    pub max_entries: usize,
    pub max_bytes: usize,
}

/// The result of one read from a compacted ledger.
#[derive(Debug)]
pub(crate) struct CompactedEntries {
    /// The id of the first of `entries` in the compacted ledger.
    pub first: EntryId,
    /// Empty at the end of the ledger.
    pub entries: Vec<Entry>,
}

impl ReadCompacted {
    pub(super) async fn run(self, ledgers: &Ledgers) -> Result<CompactedEntries, CompactedError> {
        let last = self.compacted.last;
        let first = match self.at {
            Some(at) => at,
            None => self.compacted.find(self.from, EntryId(0), ledgers).await?,
        };
        let until = last.min(EntryId(first.0.saturating_add(self.max_entries.max(1) as i64 - 1)));
        Ok(CompactedEntries { first, entries: read(ledgers, &self.compacted, first, until, self.max_bytes).await? })
    }
}

/// A request to count the compacted entries that subscriptions have not acknowledged.
pub(crate) struct CountCompacted {
    /// `None` if the topic has never been compacted.
    pub compacted: Option<Arc<CompactedLedger>>,
    pub backlogs: Vec<CountedBacklog>,
    /// Each count stops at this many entries; at least 1.
    pub limit: u64,
    pub query: CountedQuery,
}

/// The ranges of topic positions to count for one subscription.
pub(crate) struct CountedBacklog {
    pub subscription: Arc<str>,
    pub cursor: CursorId,
    /// The revision of the ranges, and the compacted ledger.
    pub of: (u64, Option<LedgerId>),
    pub ranges: Vec<Range<Position>>,
}

/// The result of counting one backlog.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counted {
    pub entries: u64,
    /// An estimate from the average size of the ledger's entries.
    pub bytes: u64,
    /// The topic position of the last entry counted, if the count has reached its limit.
    pub at_limit: Option<Position>,
}

impl CountCompacted {
    pub(super) async fn run(&self, ledgers: &Ledgers) -> Result<Vec<Counted>, CompactedError> {
        let mut counts = Vec::new();
        for backlog in &self.backlogs {
            counts.push(match &self.compacted {
                Some(compacted) => compacted.count(&backlog.ranges, self.limit, ledgers).await?,
                None => Counted::default(),
            });
        }
        Ok(counts)
    }
}
