//! Finds the records of a stretch, and those that its reader will want next, with one lookup for each index table.

use bookkeeper_proto::{EntryId, LedgerId};

use super::{BookieReader, EntrySource};
use crate::format::SegmentId;
use crate::index::Location;
use crate::index_cache::CacheLookup;
use crate::segment_file::SegmentHandle;
use crate::span_cache::{MAX_READS, READ_COST_BYTES, Record, SpanCache, Stretch};
use crate::state::{Index, SharedTable};

/// A reader of scattered entries is expected to want this many times as much again. The others then know its records
/// when they get there, even if its own next read comes after theirs.
const STRETCHES_AHEAD: usize = 2;
/// The records ahead lie in at most this many further segments, each of which may need a read of its index.
const SEGMENTS_AHEAD: usize = 4;
/// The log's state is locked for at most this many lookups at a time, because a commit waits for it.
const LOOKUPS_PER_LOCK: usize = 1024;

/// What a read asks for.
#[derive(Clone, Copy)]
pub(super) struct Wish {
    pub(super) ledger: LedgerId,
    pub(super) first: EntryId,
    pub(super) last: EntryId,
    /// The first entry is included even if it is larger.
    pub(super) max_bytes: usize,
    /// How much the reader is expected to want afterwards, even if its entries are adjacent.
    pub(super) ahead_bytes: usize,
}

/// The records of consecutive entries that are on the disk.
pub(super) struct Located {
    wish: Wish,
    /// How far in the log the records ahead may be from the first one.
    reach_bytes: u64,
    records: Vec<Record>,
    /// The handles of their segments.
    segments: Vec<SegmentHandle>,
    /// The length of their entries, and of the log from the first to the last.
    entry_bytes: usize,
    log_bytes: u64,
    /// Set once the wish is fulfilled.
    ahead: Option<Ahead>,
}

/// Where the records ahead begin, and the totals at which they end.
#[derive(Clone, Copy)]
struct Ahead {
    from: usize,
    max_entry_bytes: usize,
    max_segments: usize,
}

impl BookieReader {
    /// Locates the entries of a wish, given the record of the first. It stops before one that is in memory or missing.
    pub(super) fn locate_stretch(&self, wish: Wish, mut segment: SegmentHandle, location: Location) -> Located {
        let mut located = Located::new(wish, SpanCache::reach_bytes(self.shared.config.read_ahead_bytes));
        located.push(segment.id(), location);
        loop {
            self.locate_beside(&segment, &mut located);
            if located.segments.last().is_none_or(|last| last.id() != segment.id()) {
                located.segments.push(segment);
            }
            let next = located.next().map(|entry| self.locate(wish.ledger, entry));
            match next {
                Some(Ok(EntrySource::OnDisk(next, location))) if located.push(next.id(), location) => segment = next,
                _ => return located,
            }
        }
    }

    /// Returns the cached index table that covers the entry in its sealed segment, if there is one.
    pub(super) fn cached_table(&self, ledger: LedgerId, entry: EntryId, segment: SegmentId) -> Option<SharedTable> {
        match self.shared.tables.lock().find((segment, ledger), entry) {
            CacheLookup::Table(table) => Some(table),
            CacheLookup::Page(_) | CacheLookup::Miss => None,
        }
    }

    /// Adds the following records that the table of the last one has too.
    fn locate_beside(&self, segment: &SegmentHandle, located: &mut Located) {
        let ledger = located.wish.ledger;
        let Some(next) = located.next() else { return };
        if let Some(table) = self.cached_table(ledger, next.previous(), segment.id()) {
            while let Some(location) = located.next().and_then(|entry| table.get(entry))
                && located.push(segment.id(), location)
            {}
            return;
        }
        let state = self.shared.state.read();
        let Index::Open(runs) = &state.segment(segment).index else { return };
        let Some(run) = runs.get(&ledger) else { return };
        for _ in 0..LOOKUPS_PER_LOCK {
            let location = located.next().and_then(|entry| run.table.get(entry));
            let on_disk = location.filter(|location| !state.recent.may_hold(segment.id(), *location));
            if !on_disk.is_some_and(|location| located.push(segment.id(), location)) {
                return;
            }
        }
    }
}

impl Located {
    fn new(wish: Wish, reach_bytes: u64) -> Located {
        Located {
            wish,
            reach_bytes,
            records: Vec::new(),
            segments: Vec::new(),
            entry_bytes: 0,
            log_bytes: 0,
            ahead: None,
        }
    }

    pub(super) fn stretch(&self) -> Stretch<'_> {
        let (asked, ahead) = self.records.split_at(self.ahead.map_or(self.records.len(), |ahead| ahead.from));
        Stretch { ledger: self.wish.ledger, first: self.wish.first, asked, ahead }
    }

    pub(super) fn segments(&self) -> &[SegmentHandle] {
        &self.segments
    }

    /// Whether the wish, or a limit on one read, has ended the stretch.
    pub(super) fn is_complete(&self) -> bool {
        self.ahead.is_some()
    }

    /// Returns the entry to look for next, unless there is no room for it.
    fn next(&self) -> Option<EntryId> {
        let has_room = self.ahead.is_none_or(|ahead| {
            self.entry_bytes < ahead.max_entry_bytes
                && self.log_bytes < self.reach_bytes
                && self.segments.len() < ahead.max_segments
        });
        self.wish.first.0.checked_add(self.records.len() as i64).filter(|_| has_room).map(EntryId)
    }

    /// Adds the record of the next entry, and returns whether there was room for it.
    #[inline]
    fn push(&mut self, segment: SegmentId, location: Location) -> bool {
        let record = Record { segment, location };
        let entry_bytes = self.entry_bytes + location.len as usize;
        if let Some(last) = self.records.last().copied() {
            let is_further_segment = segment != last.segment && self.segments.len() >= MAX_READS;
            if entry_bytes > self.wish.max_bytes || is_further_segment {
                self.end_wish();
            }
            if self.next().is_none() {
                return false;
            }
            let gap = record.bytes().start.checked_sub(last.bytes().end).filter(|_| segment == last.segment);
            self.log_bytes += gap.unwrap_or(READ_COST_BYTES);
        }
        let is_last = self.wish.last.0.saturating_sub(self.wish.first.0) <= self.records.len() as i64;
        self.log_bytes += u64::from(location.len);
        self.entry_bytes = entry_bytes;
        self.records.push(record);
        if is_last || entry_bytes >= self.wish.max_bytes {
            self.end_wish();
        }
        true
    }

    fn end_wish(&mut self) {
        self.ahead.get_or_insert_with(|| {
            let is_scattered = self.log_bytes > self.entry_bytes as u64 / 4 * 5;
            let bytes = if is_scattered { STRETCHES_AHEAD * self.entry_bytes } else { self.wish.ahead_bytes };
            Ahead {
                from: self.records.len(),
                max_entry_bytes: self.entry_bytes + bytes,
                max_segments: self.segments.len() + 1 + SEGMENTS_AHEAD,
            }
        });
    }
}
