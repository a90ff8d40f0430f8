//! The log's in-memory state: ledgers, segments, and which segments hold records of which ledgers. Plain data, without
//! I/O or locks.
//!
//! A *segment* is one file of the log. The *active* one receives writes, and a *sealed* one ends with its index. A
//! *run* is the entries of one ledger in one segment. An entry is *live* until its ledger is deleted, and *dead*
//! afterwards. A *state record* stores a ledger's master key, fence, explicit LAC and deletion (its tombstone).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bookkeeper_proto::{BookieError, EntryId, LedgerId, MasterKey};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::EntryRun;
use crate::corruption::{CorruptContent, CorruptRange, SuspectLedgers};
use crate::format::{RECORD_HEAD_LEN, SegmentId, SegmentSet, SegmentStamp, StateRecord};
use crate::index::{Location, OpenRun, SealedRun, Table};
use crate::overlap::{Overlap, bisect};
use crate::recent::RecentCommits;
use crate::run_pages::{RunPage, RunPages, RunRef, SealedIndex};
use crate::segment_file::{FileOwner, SegmentHandle};
use crate::segment_list::SegmentList;
use crate::sorted::SortedHeader;
use crate::state_machine::MergeSources;
use crate::summaries::Live;

/// A reserved ledger whose explicit LAC holds the number of `Bookie::store_counter`. It is hidden from ledger listings
/// and is not tracked in trails.
pub(crate) const COUNTER_LEDGER: LedgerId = LedgerId(i64::MAX);

/// The in-memory state of one ledger.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// The master key, or `None` if the log has entries of this ledger but has lost the record with its key.
    pub(crate) key: Option<MasterKey>,
    pub(crate) fenced: bool,
    pub(crate) deleted: bool,
    /// The explicit LAC blob, boxed because few ledgers have one.
    pub(crate) explicit_lac: Option<Box<Bytes>>,
    /// The highest LAC in the headers of its entries.
    pub(crate) header_lac: EntryId,
    /// The highest entry that the log holds.
    pub(crate) last: EntryId,
    /// The position of the record of `last`, or some position before it.
    pub(crate) last_at: (SegmentId, u32),
    /// The writer has reported that the entries before this one will not be read. A restart forgets that.
    pub(crate) consumed_below: EntryId,
    /// The number of entries, for statistics; see [`crate::Stats::stored_entries`].
    pub(crate) entries: u64,
    /// The segments with entries of this ledger, oldest first. Empty once the ledger is deleted.
    pub(crate) segments: SegmentList,
    /// The index in `segments` at which the last search for an older entry ended, and the next begins.
    read_near: AtomicU32,
    /// How far the entry ranges of `segments` overlap.
    pub(crate) overlap: Overlap,
    /// The number of segments that hold any record of this ledger, including freed ones that a crash could bring back.
    pub(crate) holders: u32,
    /// The segment with the durable record of the ledger's current state, or `None` while there is no such record.
    pub(crate) saved_in: Option<SegmentId>,
}

impl Ledger {
    pub(crate) fn new(key: Option<MasterKey>) -> Ledger {
        Ledger {
            key,
            fenced: false,
            deleted: false,
            explicit_lac: None,
            header_lac: EntryId::NONE,
            last: EntryId::NONE,
            last_at: (SegmentId(0), 0),
            consumed_below: EntryId::NONE,
            entries: 0,
            segments: SegmentList::default(),
            read_near: AtomicU32::new(0),
            overlap: Overlap::default(),
            holders: 0,
            saved_in: None,
        }
    }

    /// Whether the log needs to know the ledger only while other records of it exist.
    pub(crate) fn may_be_forgotten(&self) -> bool {
        self.deleted && !self.fenced
    }

    /// Undoes a deletion. The active segment may still have earlier entries, which the ledger then lists again. So until
    /// the next start, any of its segments may hold any entry.
    pub(crate) fn revive(&mut self, key: MasterKey) {
        self.overlap.note(EntryId(0), EntryId(i64::MAX));
        (self.key, self.fenced, self.deleted) = (Some(key), true, false);
        (self.explicit_lac, self.entries, self.saved_in) = (None, 0, None);
        (self.last, self.consumed_below) = (EntryId::NONE, EntryId::NONE);
    }

    /// The highest LAC known: explicit, or from the headers of the entries.
    pub(crate) fn lac(&self) -> EntryId {
        let explicit = self.explicit_lac.as_deref().and_then(|blob| lac_of_blob(blob));
        explicit.map_or(self.header_lac, |lac| lac.max(self.header_lac))
    }

    /// Returns the ledger's state record, or `None` if its master key is unknown and it is not deleted.
    pub(crate) fn record(&self, ledger: LedgerId) -> Option<StateRecord> {
        // The key of a deleted ledger is never checked, so a tombstone can be written without it.
        let key = self.key.or(self.deleted.then_some(MasterKey([0; 20])))?;
        let explicit_lac = self.explicit_lac.as_deref().cloned().filter(|_| !self.deleted);
        Some(StateRecord { ledger, key, fenced: self.fenced, deleted: self.deleted, explicit_lac })
    }
}

/// The LAC in an explicit LAC blob: ledger id i64, LAC i64, digest; big-endian, as on the wire.
pub(crate) fn lac_of_blob(blob: &[u8]) -> Option<EntryId> {
    Some(EntryId(i64::from_be_bytes(blob.get(8..16)?.try_into().ok()?)))
}

/// The index of one segment.
#[derive(Debug)]
pub(crate) enum Index {
    /// The whole index is in memory.
    Open(FxHashMap<LedgerId, OpenRun>),
    /// The tables are in the file; memory holds at most their locations.
    Sealed(SealedIndex),
}

/// The tier that a segment belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Tier {
    /// In the log's directory, with entries in the order in which they were added.
    Log,
    /// In the sorted tier's directory, with the entries of a ledger in long stretches.
    Sorted,
}

/// A segment's role in compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CompactionRole {
    Normal,
    /// Reads are being switched to this output of a merge. It is not dead, although none of its runs may be live yet.
    Output,
    /// A durable sorted segment holds this segment's live entries. Its own entries are dead, but its state records are
    /// not.
    Superseded,
    /// The segment could not be read completely. It stays until everything in it is dead.
    Quarantined,
}

/// The number and size of a segment's entries, dead or live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) entries: u64,
    /// The total length of the entries' records.
    pub(crate) bytes: u64,
}

impl Totals {
    fn of(runs: impl Iterator<Item = (u64, u64)>) -> Totals {
        runs.fold(Totals::default(), |sum, (entries, bytes)| Totals {
            entries: sum.entries + entries,
            bytes: sum.bytes + bytes,
        })
    }
}

/// The in-memory state of one segment, sealed or active.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) file: FileOwner,
    pub(crate) stamp: SegmentStamp,
    pub(crate) tier: Tier,
    pub(crate) role: CompactionRole,
    /// If two segments hold the same entry, the one with the higher age has the newer version. The age of a log segment
    /// is its id.
    pub(crate) age: SegmentId,
    /// No record in this segment was first written before this log segment.
    pub(crate) oldest: SegmentId,
    pub(crate) file_bytes: u64,
    /// Where its commits end.
    pub(crate) end: u64,
    /// The sequence number of its last commit.
    pub(crate) last_sequence: u64,
    pub(crate) index: Index,
    pub(crate) live: Live,
    /// Valid only once the segment receives no more commits.
    pub(crate) totals: Totals,
    /// Ledgers with a state record in it, current or not.
    pub(crate) states: BTreeSet<LedgerId>,
    /// The ranges of the file that are known to be corrupt.
    pub(crate) corrupt: Vec<CorruptRange>,
}

impl Segment {
    pub(crate) fn new(file: FileOwner, file_bytes: u64, end: u64, last_sequence: u64) -> Segment {
        let stamp = file.stamp;
        Segment {
            stamp,
            tier: file.tier,
            file,
            role: CompactionRole::Normal,
            age: stamp.generation,
            oldest: stamp.generation,
            file_bytes,
            end,
            last_sequence,
            index: Index::Open(FxHashMap::default()),
            live: Live::default(),
            totals: Totals::default(),
            states: BTreeSet::new(),
            corrupt: Vec::new(),
        }
    }

    pub(crate) fn sorted(file: FileOwner, header: &SortedHeader, end: u64, last_sequence: u64) -> Segment {
        Segment { age: header.age, oldest: header.oldest, ..Segment::new(file, header.file_bytes, end, last_sequence) }
    }

    /// The key that orders segments from oldest to newest content.
    pub(crate) fn by_age(&self) -> (SegmentId, SegmentId) {
        (self.age, self.stamp.generation)
    }

    /// Returns the pages of the runs if they are evicted, that is, only in the file.
    pub(crate) fn evicted_pages(&self) -> Option<&RunPages> {
        match &self.index {
            Index::Sealed(SealedIndex { pages, runs: None }) => Some(pages),
            Index::Sealed(_) | Index::Open(_) => None,
        }
    }

    /// The memory that evicting the runs would free, in bytes.
    pub(crate) fn summary_bytes(&self) -> usize {
        match &self.index {
            Index::Sealed(SealedIndex { runs: Some(runs), .. }) => runs.memory_bytes(),
            Index::Sealed(_) | Index::Open(_) => 0,
        }
    }

    /// The ledger's first and last entry in this segment. There may be gaps between them. `on_page` is asked for an
    /// evicted run.
    pub(crate) fn bounds(
        &self,
        ledger: LedgerId,
        on_page: impl FnOnce(&FileOwner, &RunPage) -> Option<SealedRun>,
    ) -> Option<EntryRun> {
        match &self.index {
            Index::Open(runs) => runs.get(&ledger).map(|run| EntryRun { first: run.first, last: run.last }),
            Index::Sealed(index) => match index.find(ledger)? {
                RunRef::Known(run) => Some(run.bounds()),
                RunRef::OnPage(page) => on_page(&self.file, &page).map(|run| run.bounds()),
            },
        }
    }

    /// The length of the ledger's records, or `None` if it has no run in memory.
    fn run_bytes(&self, ledger: LedgerId) -> Option<u64> {
        match &self.index {
            Index::Open(runs) => runs.get(&ledger).map(|run| run.bytes),
            Index::Sealed(index) => index.runs.as_ref()?.get(ledger).map(|run| run.bytes),
        }
    }

    /// The ledgers with a run in memory, each with the length of its records.
    pub(crate) fn run_sizes(&self) -> Box<dyn Iterator<Item = (LedgerId, u64)> + '_> {
        match &self.index {
            Index::Open(runs) => Box::new(runs.iter().map(|(ledger, run)| (*ledger, run.bytes))),
            Index::Sealed(index) => Box::new(index.known_runs().map(|(ledger, run)| (ledger, run.bytes))),
        }
    }

    /// The approximate number of ledgers with records in this segment.
    pub(crate) fn ledger_count(&self) -> usize {
        let runs = match &self.index {
            Index::Open(runs) => runs.len(),
            Index::Sealed(index) => index.pages.rows(),
        };
        runs + self.states.len()
    }

    /// Installs the complete index, with all runs in memory, and returns the previous one.
    pub(crate) fn set_index(&mut self, index: Index) -> Index {
        self.totals = match &index {
            Index::Open(runs) => Totals::of(runs.values().map(|run| (run.table.len() as u64, run.bytes))),
            Index::Sealed(index) => Totals::of(index.known_runs().map(|(_, run)| (u64::from(run.count), run.bytes))),
        };
        std::mem::replace(&mut self.index, index)
    }

    /// The runs must not be evicted. Those of a segment that has taken the last commit never are.
    fn has_records_of(&self, ledger: LedgerId) -> bool {
        self.run_bytes(ledger).is_some() || self.states.contains(&ledger)
    }

    /// All ledgers with a state record in it, or with a run in memory.
    pub(crate) fn ledgers_with_records(&self) -> Vec<LedgerId> {
        let without_entries = self.states.iter().filter(|ledger| self.run_bytes(**ledger).is_none());
        self.run_sizes().map(|(ledger, _)| ledger).chain(without_entries.copied()).collect()
    }
}

/// A location where an entry is, or may be.
#[derive(Clone, Debug)]
pub(crate) enum Candidate {
    InMemory(Bytes),
    At(SegmentHandle, Location),
    /// The entry may be in this run; the run's table in the file must be consulted.
    InSealedRun(SegmentHandle, RunRef),
}

/// The in-memory state of the whole log.
#[derive(Debug)]
pub(crate) struct LogState {
    /// Boxed, because there may be millions: up to half of the table is empty, and growing it copies it under the lock.
    pub(crate) ledgers: FxHashMap<LedgerId, Box<Ledger>>,
    pub(crate) segments: BTreeMap<SegmentId, Segment>,
    /// Deleted ledgers whose tombstone is not durable yet, because its commit is in flight or has failed.
    pub(crate) pending_tombstones: BTreeSet<LedgerId>,
    /// Segments that neither the header nor a commit of the newest log segment lists yet. All are in `segments`.
    pub(crate) unrecorded: BTreeSet<SegmentId>,
    /// Contains at least every segment that has corrupt ranges.
    pub(crate) corrupt: BTreeSet<SegmentId>,
    pub(crate) recent: RecentCommits,
    /// At least the sum of [`Segment::summary_bytes`]. Freed segments count until the next eviction.
    pub(crate) summary_bytes: usize,
    /// The entries that the write cache has reported as held and that are not durable: their commit is still to come, or
    /// has failed. It has a lock of its own, so that holding an add does not wait for readers.
    pub(crate) held: Mutex<BTreeSet<(LedgerId, EntryId)>>,
}

impl LogState {
    pub(crate) fn new() -> LogState {
        LogState {
            ledgers: FxHashMap::default(),
            segments: BTreeMap::new(),
            pending_tombstones: BTreeSet::new(),
            unrecorded: BTreeSet::new(),
            corrupt: BTreeSet::new(),
            recent: RecentCommits::default(),
            summary_bytes: 0,
            held: Mutex::default(),
        }
    }

    pub(crate) fn segment(&self, handle: &SegmentHandle) -> &Segment {
        self.segments.get(&handle.id()).expect("a segment with a handle is not freed")
    }

    pub(crate) fn segment_mut(&mut self, handle: &SegmentHandle) -> &mut Segment {
        self.segments.get_mut(&handle.id()).expect("a segment with a handle is not freed")
    }

    /// The ledgers that are not deleted.
    pub(crate) fn ledgers(&self) -> impl Iterator<Item = LedgerId> {
        let alive = self.ledgers.iter().filter(|(id, ledger)| !ledger.deleted && **id != COUNTER_LEDGER);
        alive.map(|(id, _)| *id)
    }

    /// Applies a ledger's last state record in a segment found at startup. The segment must already be in `segments`.
    pub(crate) fn apply_state(&mut self, segment: SegmentId, record: &StateRecord) {
        if record.deleted {
            self.mark_deleted(record.ledger);
        }
        let Some(ledger) = self.ledgers.get_mut(&record.ledger) else { return };
        if record.deleted {
            **ledger = Ledger { holders: ledger.holders, ..Ledger::new(None) };
        }
        ledger.key = Some(record.key);
        ledger.fenced = record.fenced;
        ledger.deleted = record.deleted;
        ledger.explicit_lac = record.explicit_lac.clone().map(Box::new);
        ledger.saved_in = Some(segment);
    }

    /// Makes the runs dead that follow the last tombstone of a ledger that was not revived. It ends a replay.
    pub(crate) fn drop_runs_of_deleted(&mut self) {
        let listing = self.ledgers.iter().filter(|(_, ledger)| ledger.deleted && ledger.segments.last().is_some());
        Vec::from_iter(listing.map(|(id, _)| *id)).into_iter().for_each(|id| self.mark_deleted(id));
    }

    /// Makes the ledger's entries dead. The caller must write the tombstone.
    pub(crate) fn mark_deleted(&mut self, id: LedgerId) {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return };
        ledger.deleted = true;
        self.held.get_mut().retain(|(of, _)| *of != id);
        for segment in std::mem::take(&mut ledger.segments).iter() {
            self.remove_run(segment, id);
        }
    }

    /// Records that the ledger no longer lists the segment.
    fn remove_run(&mut self, segment: SegmentId, id: LedgerId) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.live.remove_run(segment.run_bytes(id));
        }
    }

    /// Indexes an entry whose record has become durable in a segment with an open index.
    pub(crate) fn apply_entry(
        &mut self,
        segment: SegmentId,
        id: LedgerId,
        entry: EntryId,
        lac: EntryId,
        location: Location,
    ) {
        let record_bytes = RECORD_HEAD_LEN as u64 + u64::from(location.len);
        self.add_holder(segment, id);
        let Some(ledger) = self.ledgers.get_mut(&id) else { return };
        let Some(found) = self.segments.get_mut(&segment) else { return };
        let Index::Open(runs) = &mut found.index else { return };
        let run = runs.entry(id).or_insert_with(OpenRun::new);
        // The recovery of a ledger writes its last entries again.
        ledger.entries += u64::from(entry > run.last || run.table.get(entry).is_none());
        run.insert(entry, lac, location, record_bytes);
        // An add may share a commit with the deletion of its ledger, in which case the entry is dead from the start.
        if !ledger.deleted {
            ledger.overlap.note(entry, ledger.last);
            if entry >= ledger.last {
                ledger.last = entry;
                ledger.last_at = (segment, location.offset);
            }
            ledger.header_lac = ledger.header_lac.max(lac);
            if ledger.segments.last() == Some(segment) {
                found.live.add_bytes(record_bytes);
            } else {
                ledger.segments.push(segment);
                found.live.add_run(run.bytes);
                // The run of a revived ledger includes its earlier entries in this segment.
                if run.last > ledger.last {
                    (ledger.last, ledger.last_at) = (run.last, (segment, 0));
                }
            }
        }
    }

    /// Applies a whole run found at startup. The segment must already be in `segments` and be newer than all segments
    /// applied before.
    ///
    /// A run that follows a tombstone counts, because the record that revived the ledger may have moved to a later segment.
    pub(crate) fn apply_run(&mut self, segment: SegmentId, id: LedgerId, run: FoundRun) {
        let ledger = self.ledgers.entry(id).or_insert_with(|| Box::new(Ledger::new(None)));
        let Some(found) = self.segments.get_mut(&segment) else { return };
        ledger.overlap.note(run.first, ledger.last);
        if run.last >= ledger.last {
            ledger.last = run.last;
            ledger.last_at = match found.tier {
                Tier::Log => (segment, run.last_at),
                Tier::Sorted => (found.oldest, 0),
            };
        }
        ledger.header_lac = ledger.header_lac.max(run.lac);
        ledger.entries += run.entries;
        ledger.segments.push(segment);
        found.live.add_run(run.bytes);
    }

    /// Switches a ledger from the merge's sources to the sorted segment, which must be durable, in `segments`, and
    /// already counted among the ledger's holders. `before` are the bounds of the ledger's entries in
    /// [`LogState::segment_before`], if there is such a segment.
    pub(crate) fn move_run(
        &mut self,
        id: LedgerId,
        sorted: Option<SegmentId>,
        sources: &MergeSources,
        before: Option<EntryRun>,
    ) {
        let Some(ledger) = self.ledgers.get_mut(&id).filter(|ledger| !ledger.deleted) else { return };
        let moves = |one: &SegmentId| sources.get(one).is_some_and(|source| source.moves(id));
        let (moved, mut kept): (Vec<_>, Vec<_>) = ledger.segments.iter().partition(moves);
        // The ledger was deleted and revived during the merge. A restart would apply its tombstone to the merged entries.
        if moved.is_empty() {
            return;
        }
        if let Some(sorted) = sorted
            && let Some(new) = self.segments.get_mut(&sorted)
        {
            assert!(new.evicted_pages().is_none(), "the runs of a merge's output stay in memory during the switch");
            if let (Some(bounds), Some(bytes)) = (new.bounds(id, |_, _| None), new.run_bytes(id)) {
                new.live.add_run(bytes);
                let age = new.by_age();
                let is_older = |other: &SegmentId| self.segments.get(other).is_some_and(|other| other.by_age() < age);
                kept.insert(kept.partition_point(is_older), sorted);
                if let Some(before) = before {
                    ledger.overlap.note_merged(bounds.first, before);
                }
            }
        }
        ledger.segments = kept.into_iter().collect();
        moved.into_iter().for_each(|source| self.remove_run(source, id));
    }

    /// Returns the segment that will precede one of this [age](Segment::by_age) among the ledger's segments once that
    /// has replaced `sources`.
    pub(crate) fn segment_before(
        &self,
        id: LedgerId,
        age: (SegmentId, SegmentId),
        sources: &MergeSources,
    ) -> Option<&Segment> {
        let ledger = self.ledgers.get(&id)?;
        let at = |index| self.segments.get(&ledger.segments.get(index)?);
        let older = bisect(ledger.segments.len(), 0, |index| at(index).is_some_and(|one| one.by_age() >= age));
        (0..older).rev().filter_map(at).find(|one| sources.get(&one.file.id()).is_none_or(|source| !source.moves(id)))
    }

    /// Returns the ledger's segments whose [ages](Segment::by_age) are in this range, oldest first.
    pub(crate) fn segments_of(&self, ledger: &Ledger, ages: RangeInclusive<(SegmentId, SegmentId)>) -> Vec<&Segment> {
        let at = |index| self.segments.get(&ledger.segments.get(index)?);
        let age = |index| at(index).map(Segment::by_age);
        debug_assert!((0..ledger.segments.len()).filter_map(age).is_sorted());
        let end = bisect(ledger.segments.len(), 0, |index| age(index).is_some_and(|age| age > *ages.end()));
        let start = bisect(end, end, |index| age(index).is_none_or(|age| age >= *ages.start()));
        (start..end).filter_map(at).filter(|segment| ages.contains(&segment.by_age())).collect()
    }

    /// Returns the ids of all current segments.
    pub(crate) fn segment_set(&self) -> SegmentSet {
        let of = |tier| self.segments.iter().filter(move |(_, segment)| segment.tier == tier).map(|(id, _)| *id);
        SegmentSet { log: of(Tier::Log).collect(), sorted: of(Tier::Sorted).collect() }
    }

    /// Adds a segment found at start; its runs and states are still to be applied.
    pub(crate) fn insert_segment(&mut self, segment: Segment) {
        let id = segment.stamp.generation;
        let mentioned = segment.ledgers_with_records();
        self.ledgers.reserve(mentioned.len().saturating_sub(self.ledgers.len()));
        for ledger in mentioned {
            self.ledgers.entry(ledger).or_insert_with(|| Box::new(Ledger::new(None))).holders += 1;
        }
        self.corrupt.extend((!segment.corrupt.is_empty()).then_some(id));
        self.summary_bytes += segment.summary_bytes();
        self.segments.insert(id, segment);
    }

    /// Counts the segment as a holder of the ledger's records. Must be called before the record is added to the
    /// segment's index.
    pub(crate) fn add_holder(&mut self, segment: SegmentId, id: LedgerId) {
        let ledger = self.ledgers.entry(id).or_insert_with(|| Box::new(Ledger::new(None)));
        if self.segments.get(&segment).is_some_and(|segment| !segment.has_records_of(id)) {
            ledger.holders += 1;
        }
    }

    /// Records that a segment with records of these ledgers is durably gone. Deleted ledgers without any other holder
    /// are forgotten.
    pub(crate) fn segment_is_gone(&mut self, mentioned: &[LedgerId]) {
        for id in mentioned {
            let Some(ledger) = self.ledgers.get_mut(id) else { continue };
            ledger.holders = ledger.holders.saturating_sub(1);
            if ledger.deleted && ledger.holders == 0 {
                self.ledgers.remove(id);
                self.pending_tombstones.remove(id);
            }
        }
    }

    /// Returns the indexes in the ledger's list of segments outside which no segment holds the entry. `on_page` is
    /// asked for evicted runs, and the range is only wider if it does not know them.
    pub(crate) fn possible_segments(
        &self,
        id: LedgerId,
        entry: EntryId,
        on_page: impl Fn(&FileOwner, &RunPage) -> Option<SealedRun>,
    ) -> Range<usize> {
        let Some(ledger) = self.ledgers.get(&id) else { return 0..0 };
        let at = |index| self.segments.get(&ledger.segments.get(index)?);
        let near = ledger.read_near.load(Ordering::Relaxed) as usize;
        let possible =
            ledger.overlap.narrow(ledger.segments.len(), near, entry, |index| at(index)?.bounds(id, &on_page));
        let is_holder = |index: &usize| {
            let bounds = at(*index).and_then(|segment| segment.bounds(id, |_, _| None));
            bounds.is_some_and(|run| (run.first..=run.last).contains(&entry))
        };
        debug_assert!(
            (0..ledger.segments.len()).filter(is_holder).all(|index| possible.contains(&index)),
            "entry {entry} of ledger {id}"
        );
        possible
    }

    /// Returns where to look for an entry, newest location first. `possible` is the result of
    /// [`LogState::possible_segments`] under the same lock.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`], and the errors of [`LogState::missing_entry_error`].
    pub(crate) fn candidates(
        &self,
        id: LedgerId,
        entry: EntryId,
        possible: Range<usize>,
    ) -> Result<Vec<Candidate>, BookieError> {
        let Some(ledger) = self.ledgers.get(&id).filter(|ledger| !ledger.deleted) else {
            return Err(self.missing_entry_error(id, entry));
        };
        if possible.end < ledger.segments.len() {
            ledger.read_near.store(possible.end.saturating_sub(1) as u32, Ordering::Relaxed);
        }
        let mut found = Vec::new();
        for segment in possible.rev().filter_map(|index| self.segments.get(&ledger.segments.get(index)?)) {
            match &segment.index {
                Index::Open(runs) => {
                    let Some(location) = runs.get(&id).and_then(|run| run.table.get(entry)) else { continue };
                    found.push(match self.recent.get(segment.stamp.generation, location) {
                        Some(bytes) => Candidate::InMemory(bytes),
                        None => Candidate::At(segment.file.handle(), location),
                    });
                    break;
                }
                Index::Sealed(index) => match index.find(id) {
                    Some(RunRef::Known(run)) if !run.covers(entry) => {}
                    run => found.extend(run.map(|run| Candidate::InSealedRun(segment.file.handle(), run))),
                },
            }
        }
        if found.is_empty() { Err(self.missing_entry_error(id, entry)) } else { Ok(found) }
    }

    /// Returns the error for an entry that is in no index. Ledger recovery treats "no such entry" as proof of absence,
    /// so that error is never returned if a corrupt range of the log may have held the entry.
    pub(crate) fn missing_entry_error(&self, id: LedgerId, entry: EntryId) -> BookieError {
        let ledger = match self.ledgers.get(&id).map(Box::as_ref) {
            Some(Ledger { deleted: true, .. }) => return BookieError::NoLedger { ledger: id },
            Some(ledger) => ledger,
            None => {
                return match self.corruption_affecting(id).next() {
                    Some((segment, range)) => {
                        let detail = format!("segment {} is corrupt at offset {}", segment.file.name(), range.offset);
                        BookieError::UnknownLedgerState { ledger: id, detail: detail.into() }
                    }
                    None => BookieError::NoLedger { ledger: id },
                };
            }
        };
        if self.held.lock().contains(&(id, entry)) {
            let detail = "the entry was accepted into memory, and is not on the disk".into();
            return BookieError::UnknownLedgerState { ledger: id, detail };
        }
        // A ledger's entries are written in order. Corrupt entry records after its last known entry were therefore its
        // next entries, and corrupt log ranges before that entry held none of them. A sorted segment may hold entries
        // from any position. An index in the file lists everything that its segment holds, corrupt or not.
        let is_after_last = |segment: &Segment, range: &CorruptRange| {
            (segment.stamp.generation, range.offset) >= (ledger.last_at.0, u64::from(ledger.last_at.1))
        };
        let is_next = |(segment, range): &(&Segment, &CorruptRange)| {
            segment.tier == Tier::Log && range.was_entry_of(id) && is_after_last(segment, range)
        };
        let may_be_next = |(segment, range): &(&Segment, &CorruptRange)| {
            range.content != CorruptContent::State && (segment.tier == Tier::Sorted || is_after_last(segment, range))
        };
        let unindexed = || self.corruption_affecting(id).filter(|(segment, _)| matches!(segment.index, Index::Open(_)));
        // For the highest entry id and an empty ledger the first subtraction overflows; the final result always fits.
        let lost = match usize::try_from(entry.0.wrapping_sub(ledger.last.0).wrapping_sub(1)) {
            Ok(number) => unindexed().filter(is_next).nth(number),
            Err(_) => self.corruption_affecting(id).next(),
        };
        if let Some((segment, range)) = lost {
            let (file, detail) =
                (segment.file.name().into(), "the record failed verification when the segment was scanned".into());
            return BookieError::Corrupt { ledger: id, entry, file, offset: range.offset, detail };
        }
        match unindexed().find(|corruption| may_be_next(corruption) && !is_next(corruption)) {
            Some((segment, range)) => {
                BookieError::InDoubt { ledger: id, entry, file: segment.file.name().into(), offset: range.offset }
            }
            None => BookieError::NoEntry { ledger: id, entry },
        }
    }

    /// Returns the commits of a sealed segment after `scanned_end` as a corrupt range, if there are any. A scan takes
    /// corrupt last commits for a torn write, because it does not know where the segment ended.
    pub(crate) fn lost_tail(&self, id: SegmentId, scanned_end: u64) -> Option<CorruptRange> {
        let segment = self.segments.get(&id).filter(|segment| scanned_end < segment.end)?;
        let is_suspect = |ledger: &LedgerId, found: &Ledger| {
            !found.deleted && (segment.states.contains(ledger) || found.segments.iter().any(|one| one == id))
        };
        let mut suspects: Vec<LedgerId> =
            self.ledgers.iter().filter(|(id, found)| is_suspect(id, found)).map(|(id, _)| *id).collect();
        suspects.sort_unstable();
        Some(CorruptRange::unknown(scanned_end, segment.end - scanned_end, SuspectLedgers::Only(suspects)))
    }

    /// The corrupt ranges that may have held records of the ledger.
    pub(crate) fn corruption_affecting(&self, id: LedgerId) -> impl Iterator<Item = (&Segment, &CorruptRange)> {
        debug_assert!(self.segments.iter().all(|(id, one)| one.corrupt.is_empty() || self.corrupt.contains(id)));
        let corrupt_segments = self.corrupt.iter().filter_map(|id| self.segments.get(id));
        let ranges = corrupt_segments.flat_map(|segment| segment.corrupt.iter().map(move |range| (segment, range)));
        ranges.filter(move |(_, range)| range.suspects.include(id))
    }

    /// Whether corrupt ranges of the segment may have held records of a ledger that is not deleted.
    pub(crate) fn has_unresolved_corruption(&self, segment: &Segment) -> bool {
        let is_deleted = |id: &LedgerId| self.ledgers.get(id).is_some_and(|ledger| ledger.deleted);
        segment.corrupt.iter().any(|range| match &range.suspects {
            SuspectLedgers::Any | SuspectLedgers::WithHash(_) => true,
            SuspectLedgers::Only(ledgers) => !ledgers.iter().all(is_deleted),
        })
    }

    /// Removes a deleted ledger, known or not, from the suspects of all corrupt ranges. Returns whether it was listed.
    pub(crate) fn clear_suspect(&mut self, id: LedgerId) -> bool {
        let mut was_listed = false;
        for corrupt_id in &self.corrupt {
            for range in self.segments.get_mut(corrupt_id).into_iter().flat_map(|segment| &mut segment.corrupt) {
                was_listed |= range.suspects.remove(id);
            }
        }
        was_listed
    }

    /// Fences every ledger whose fence may have been lost in a corrupt range. A needless fence only makes the writer
    /// start another ledger, whereas a missing one would allow two writers.
    pub(crate) fn fence_suspects(&mut self) {
        // The sorted tier holds no fences.
        let log = self.segments.values().filter(|segment| segment.tier == Tier::Log);
        let ranges: Vec<&CorruptRange> = log.flat_map(|segment| &segment.corrupt).collect();
        if ranges.is_empty() {
            return;
        }
        for (id, ledger) in &mut self.ledgers {
            ledger.fenced |= ranges.iter().any(|range| range.suspects.include(*id));
        }
    }
}

/// One ledger's entries in a segment that was found at startup.
pub(crate) struct FoundRun {
    pub(crate) first: EntryId,
    pub(crate) last: EntryId,
    /// The offset of the record of `last`, or any offset before it.
    pub(crate) last_at: u32,
    pub(crate) lac: EntryId,
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl From<&OpenRun> for FoundRun {
    fn from(run: &OpenRun) -> FoundRun {
        let last_at = run.table.get(run.last).map_or(0, |location| location.offset);
        FoundRun {
            first: run.first,
            last: run.last,
            last_at,
            lac: run.lac,
            entries: run.table.len() as u64,
            bytes: run.bytes,
        }
    }
}

impl From<&SealedRun> for FoundRun {
    fn from(run: &SealedRun) -> FoundRun {
        FoundRun {
            first: run.first,
            last: run.last,
            last_at: 0,
            lac: run.lac,
            entries: run.count.into(),
            bytes: run.bytes,
        }
    }
}

/// The file name of a log segment.
pub(crate) fn file_name(id: SegmentId) -> String {
    format!("{id}.seg")
}

/// A table that was read from a sealed segment.
pub(crate) type SharedTable = Arc<Table>;
