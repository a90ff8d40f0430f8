//! Plans the disk reads for a *stretch*, which is consecutive entries of one ledger, so that the readers of interleaved
//! ledgers share one scan of a segment. This module has no I/O and no clock; `reader/stretch.rs` performs the plans.
//!
//! Each read marks the records that its ledger needs now and next as *wanted*. Whoever misses a record reads the wanted
//! bytes around it as one *extent*, where the other readers then find theirs. Marks and extents belong to a *span* of
//! their segment, which is dropped when nothing in it is wanted any more.
//!
//! A reader takes all that others have read for it, but adds only about as much as it has asked for. So the readers
//! that are ahead get short stretches, those behind them catch up, and all take turns in moving the scan forward.
//!
//! **Invariant:** an extent holds raw bytes of commits that were durable when it was planned. Each reader verifies its
//! own records, so marks that are wrong or missing only cost reads.

mod extent;
mod span;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bookkeeper_proto::{EntryId, LedgerId};
use rustc_hash::FxHashMap;

pub(crate) use self::extent::Extent;
use self::span::{SPAN_BYTES, Span};
use crate::format::SegmentId;
use crate::index::Location;

/// One more read costs a disk as much as this many more bytes. That is 30 reads for each MB.
pub(crate) const READ_COST_BYTES: u64 = 32 << 10;
/// Beside the reader of another ledger, a stretch ends after this many reads from the disk. The next one may be shared.
pub(crate) const MAX_READS: usize = 32;
/// A stretch does not end early with fewer entries than this.
const MIN_ENTRIES: usize = 4;
/// A shared extent is at most this many times as long as what is wanted of it.
const MAX_AMPLIFICATION: u64 = 32;
/// A smaller cache could not keep an extent until its other readers arrive, and so shares nothing.
const MIN_LIMIT_BYTES: usize = 4 * SPAN_BYTES as usize;
/// The marked entries of more ledgers than this are forgotten, and so are marked again.
const MAX_LEDGERS: usize = 8192;

/// Where an entry is on the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record {
    pub(crate) segment: SegmentId,
    pub(crate) location: Location,
}

/// The entries of a ledger from `first` on.
#[derive(Clone, Copy)]
pub(crate) struct Stretch<'a> {
    pub(crate) ledger: LedgerId,
    pub(crate) first: EntryId,
    /// The records that the reader asks for, at least one.
    pub(crate) asked: &'a [Record],
    /// The records after those, for which it is expected to ask next.
    pub(crate) ahead: &'a [Record],
}

/// How to read the beginning of a [`Stretch`].
#[derive(Default)]
pub(crate) struct Plan {
    /// The number of entries to return.
    pub(crate) entries: usize,
    /// The extents in the order of the entries. Each serves until a byte is needed that it does not hold.
    pub(crate) extents: Vec<Arc<Extent>>,
    /// The shared ones among them that no earlier plan has.
    pub(crate) added: Vec<Arc<Extent>>,
}

/// The marks and the shared extents of one log.
pub(crate) struct SpanCache {
    /// An eighth of it is for marks, and the rest for extents.
    limit_bytes: usize,
    /// The spans, by their segment and their number in it.
    spans: FxHashMap<(SegmentId, u64), Span>,
    /// The entries of each ledger that its last read has asked for or marked.
    marked: FxHashMap<LedgerId, Range<EntryId>>,
    /// The ledger of the last read that has left marks, until one of its reads leaves none.
    last_marking: Option<LedgerId>,
    /// The size of the shared extents, including those that only a plan still holds.
    extent_bytes: Arc<AtomicUsize>,
    /// All bytes that were planned from shared extents or for want of them. Spans age by this count.
    served_bytes: u64,
    /// The value of `served_bytes` at the last search for abandoned spans.
    swept_at: u64,
    /// Whether anything was read since the last [`Self::release_if_unused`].
    is_used: bool,
}

impl Record {
    /// The offsets of the record, head included.
    pub(crate) fn bytes(&self) -> Range<u64> {
        self.location.offset.into()..self.location.end()
    }

    pub(crate) fn len(&self) -> u64 {
        self.location.end() - u64::from(self.location.offset)
    }
}

impl SpanCache {
    pub(crate) fn new(limit_bytes: usize) -> SpanCache {
        SpanCache {
            limit_bytes: if limit_bytes < MIN_LIMIT_BYTES { 0 } else { limit_bytes },
            spans: FxHashMap::default(),
            marked: FxHashMap::default(),
            last_marking: None,
            extent_bytes: Arc::default(),
            served_bytes: 0,
            swept_at: 0,
            is_used: false,
        }
    }

    /// How far ahead in the log a reader marks. Readers that are further apart cannot share within the limit.
    pub(crate) fn reach_bytes(limit_bytes: usize) -> u64 {
        if limit_bytes < MIN_LIMIT_BYTES { 0 } else { 2 * limit_bytes as u64 }
    }

    /// The memory of the extents and marks.
    pub(crate) fn bytes(&self) -> usize {
        self.extent_bytes.load(Relaxed) + self.spans.len() * Span::MEMORY_BYTES
    }

    /// Whether a read of this entry continues the ledger's last read.
    pub(crate) fn continues(&self, ledger: LedgerId, entry: EntryId) -> bool {
        self.marked.get(&ledger).is_some_and(|marked| marked.start < entry && entry <= marked.end)
    }

    /// Plans at least the first entry of the stretch, and counts the planned ones as served.
    pub(crate) fn plan(&mut self, stretch: Stretch<'_>) -> Plan {
        self.is_used = true;
        self.mark(stretch);
        let Stretch { ledger, asked, ahead, .. } = stretch;
        let has_company = self.last_marking.is_some_and(|other| other != ledger);
        // A reader of single entries needs the cache for itself.
        let is_single = asked.len() == 1;
        let mut allowance: u64 = asked.iter().map(Record::len).sum();
        let mut plan = Plan::default();
        let mut reads = 0;
        let mut has_shared = false;
        'entries: for (index, record) in asked.iter().enumerate() {
            let Range { start: mut at, end } = record.bytes();
            while at < end {
                if let Some(last) = plan.extents.last().filter(|last| last.holds(record.segment, at)) {
                    self.served_bytes += if last.is_best_alone() { 0 } else { end.min(last.range.end) - at };
                    at = last.range.end;
                    continue;
                }
                if let Some(found) = self.find(record.segment, at) {
                    has_shared = true;
                    plan.extents.push(found);
                    continue;
                }
                let own = Extent::of_own(&asked[index..]);
                let may_share = if is_single { !ahead.is_empty() } else { !own.is_best_alone() };
                let lacks_room = self.extent_bytes.load(Relaxed) + SPAN_BYTES as usize > self.limit_bytes / 8 * 7;
                // The readers behind this one make room, and cannot while it stays ahead of them with reads of its own.
                let is_ahead = may_share && (allowance == 0 || lacks_room && has_shared);
                if (is_ahead || has_company && reads >= MAX_READS) && index >= MIN_ENTRIES && at == record.bytes().start
                {
                    break 'entries;
                }
                reads += 1;
                let shared = if may_share && !lacks_room { self.add_extent(record.segment, at) } else { None };
                if let Some(shared) = &shared {
                    allowance = allowance.saturating_sub(shared.wanted_bytes);
                    has_shared = true;
                    plan.added.push(shared.clone());
                }
                plan.extents.push(shared.unwrap_or_else(|| Arc::new(own)));
            }
            plan.entries += 1;
        }
        self.unmark(&asked[..plan.entries]);
        if self.limit_bytes > 0 && plan.entries < asked.len() + ahead.len() {
            self.last_marking = Some(ledger);
        } else if !has_company {
            self.last_marking = None;
        }
        self.sweep();
        plan
    }

    /// Like [`Self::plan`] for one record, if the extents that hold it have been read.
    pub(crate) fn plan_cached(&mut self, record: Record) -> Option<Plan> {
        let mut extents = Vec::new();
        let Range { start: mut at, end } = record.bytes();
        while at < end {
            let found = self.find(record.segment, at).filter(|found| found.is_loaded())?;
            at = found.range.end;
            extents.push(found);
        }
        self.is_used = true;
        self.served_bytes += record.len();
        self.unmark(&[record]);
        Some(Plan { entries: 1, extents, added: Vec::new() })
    }

    /// Drops the segment's spans, because its file is about to be reused or removed.
    pub(crate) fn forget(&mut self, segment: SegmentId) {
        self.spans.retain(|(id, _), _| *id != segment);
    }

    /// Drops everything if nothing has been read since the last call.
    pub(crate) fn release_if_unused(&mut self) {
        if !std::mem::take(&mut self.is_used) {
            self.spans = FxHashMap::default();
            self.marked = FxHashMap::default();
        }
    }

    fn mark(&mut self, Stretch { ledger, first, asked, ahead }: Stretch<'_>) {
        if self.limit_bytes == 0 {
            return;
        }
        let after = |count: usize| EntryId(first.0.saturating_add(count as i64));
        let end = after(asked.len() + ahead.len());
        // Concurrent reads of a ledger arrive in any order. What the later one has served must not be marked again.
        let known = self.marked.get(&ledger).filter(|known| known.start <= end && first <= known.end);
        let known = known.cloned().unwrap_or(first..first);
        let unknown = ahead.iter().zip(asked.len()..).filter(|(_, index)| !known.contains(&after(*index)));
        for record in asked.iter().chain(unknown.map(|(record, _)| record)) {
            for (number, bytes) in span::split(record.bytes()) {
                let has_room = self.spans.len() < self.limit_bytes / 8 / Span::MEMORY_BYTES;
                let key = (record.segment, number);
                let span = if has_room { Some(self.spans.entry(key).or_default()) } else { self.spans.get_mut(&key) };
                if let Some(span) = span {
                    span.mark(bytes);
                    span.used_at = self.served_bytes;
                }
            }
        }
        if self.marked.len() >= MAX_LEDGERS {
            self.marked.clear();
        }
        self.marked.insert(ledger, first..end.max(known.end));
    }

    fn unmark(&mut self, records: &[Record]) {
        for record in records {
            for (number, bytes) in span::split(record.bytes()) {
                let key = (record.segment, number);
                let Some(span) = self.spans.get_mut(&key) else { continue };
                span.unmark(bytes);
                span.used_at = self.served_bytes;
                if !span.is_wanted() {
                    self.spans.remove(&key);
                }
            }
        }
    }

    fn find(&self, segment: SegmentId, offset: u64) -> Option<Arc<Extent>> {
        let span = self.spans.get(&(segment, offset / SPAN_BYTES))?;
        span.extents.iter().find(|extent| extent.holds(segment, offset) && !extent.has_failed()).cloned()
    }

    /// Adds the extent around an offset. Returns `None` if too little of it is wanted, or if a shared read there has failed,
    /// whose error may concern the records of only one reader.
    fn add_extent(&mut self, segment: SegmentId, offset: u64) -> Option<Arc<Extent>> {
        let span = self.spans.get_mut(&(segment, offset / SPAN_BYTES))?;
        if span.extents.iter().any(|extent| extent.holds(segment, offset)) {
            return None;
        }
        let (range, wanted_bytes) = span.wanted_around(offset);
        if range.end - range.start > MAX_AMPLIFICATION * wanted_bytes {
            return None;
        }
        let extent = Arc::new(Extent::shared(segment, range, wanted_bytes, &self.extent_bytes));
        span.extents.push(extent.clone());
        Some(extent)
    }

    /// Drops the spans whose readers have gone or fallen behind. Readers that share use each of their spans before they
    /// have all been served what fills the cache.
    fn sweep(&mut self) {
        let limit_bytes = self.limit_bytes as u64;
        if self.served_bytes - self.swept_at > limit_bytes / 8 {
            self.swept_at = self.served_bytes;
            self.spans.retain(|_, span| self.served_bytes - span.used_at <= limit_bytes);
        }
    }
}
