//! The log's in-memory state: ledgers, segments, and which segments hold records of which ledgers. Plain data, without
//! I/O or locks.
//!
//! A *segment* is one file of the log. The *active* one receives writes, and a *sealed* one ends with its index. A
//! *run* is the entries of one ledger in one segment. An entry is *live* until its ledger is deleted, and *dead*
//! afterwards. A *state record* stores a ledger's master key, fence, explicit LAC and deletion (its tombstone).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bookkeeper_proto::{BookieError, EntryId, LedgerId, MasterKey};
use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::EntryRun;
use crate::corruption::{CorruptContent, CorruptRange, SuspectLedgers};
use crate::format::{RECORD_HEAD_LEN, SegmentId, SegmentSet, SegmentStamp, StateRecord};
use crate::index::{Location, OpenRun, SealedRun, Table};
use crate::overlap::{Overlap, bisect};
use crate::recent::RecentCommits;
use crate::sealed_runs::SealedRuns;
use crate::sorted::{SortedHeader, sorted_name};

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
    /// The segments with entries of this ledger, oldest first. Empty once the ledger is deleted.
    pub(crate) segments: Vec<SegmentId>,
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
            segments: Vec::new(),
            overlap: Overlap::default(),
            holders: 0,
            saved_in: None,
        }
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
    /// The tables are in the file; memory holds only their locations.
    Sealed(SealedRuns),
}

/// The tier that a segment belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Tier {
    /// In the log's directory, with entries in the order in which they were added.
    Log,
    /// In the sorted tier's directory, with entries ordered by ledger and entry.
    Sorted,
}

/// A segment's role in compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CompactionRole {
    Normal,
    /// A merge is using the segment, so it must not be freed even if it becomes dead meanwhile.
    Source,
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
    /// Length of the records of entries whose ledgers are not deleted.
    pub(crate) live_bytes: u64,
    /// Valid only once the segment receives no more commits.
    pub(crate) totals: Totals,
    /// Ledgers with a state record in it, current or not.
    pub(crate) states: BTreeSet<LedgerId>,
    /// The ranges of the file that are known to be corrupt.
    pub(crate) corrupt: Vec<CorruptRange>,
}

impl Segment {
    pub(crate) fn new(stamp: SegmentStamp, file_bytes: u64, end: u64, last_sequence: u64) -> Segment {
        Segment {
            stamp,
            tier: Tier::Log,
            role: CompactionRole::Normal,
            age: stamp.generation,
            oldest: stamp.generation,
            file_bytes,
            end,
            last_sequence,
            index: Index::Open(FxHashMap::default()),
            live_bytes: 0,
            totals: Totals::default(),
            states: BTreeSet::new(),
            corrupt: Vec::new(),
        }
    }

    pub(crate) fn sorted(stamp: SegmentStamp, header: &SortedHeader, end: u64, last_sequence: u64) -> Segment {
        Segment {
            tier: Tier::Sorted,
            age: header.age,
            oldest: header.oldest,
            ..Segment::new(stamp, header.file_bytes, end, last_sequence)
        }
    }

    /// The file name within the tier's directory.
    pub(crate) fn file_name(&self) -> String {
        match self.tier {
            Tier::Log => file_name(self.stamp.generation),
            Tier::Sorted => sorted_name(self.stamp.generation),
        }
    }

    /// The key that orders segments from oldest to newest content.
    pub(crate) fn by_age(&self) -> (SegmentId, SegmentId) {
        (self.age, self.stamp.generation)
    }

    fn has_run(&self, ledger: LedgerId) -> bool {
        self.bounds(ledger).is_some()
    }

    /// The ledger's first and last entry in this segment. There may be gaps between them.
    fn bounds(&self, ledger: LedgerId) -> Option<EntryRun> {
        match &self.index {
            Index::Open(runs) => runs.get(&ledger).map(|run| EntryRun { first: run.first, last: run.last }),
            Index::Sealed(runs) => runs.get(ledger).map(|run| EntryRun { first: run.first, last: run.last }),
        }
    }

    pub(crate) fn run_bytes(&self, ledger: LedgerId) -> u64 {
        match &self.index {
            Index::Open(runs) => runs.get(&ledger).map_or(0, |run| run.bytes),
            Index::Sealed(runs) => runs.get(ledger).map_or(0, |run| run.bytes),
        }
    }

    /// The ledgers with entries in this segment.
    pub(crate) fn ledgers(&self) -> Box<dyn Iterator<Item = LedgerId> + '_> {
        match &self.index {
            Index::Open(runs) => Box::new(runs.keys().copied()),
            Index::Sealed(runs) => Box::new(runs.iter().map(|(ledger, _)| ledger)),
        }
    }

    /// The approximate number of ledgers with records in this segment.
    pub(crate) fn ledger_count(&self) -> usize {
        let runs = match &self.index {
            Index::Open(runs) => runs.len(),
            Index::Sealed(runs) => runs.rows(),
        };
        runs + self.states.len()
    }

    /// Installs the complete index and returns the previous one.
    pub(crate) fn set_index(&mut self, index: Index) -> Index {
        self.totals = match &index {
            Index::Open(runs) => Totals::of(runs.values().map(|run| (run.table.len() as u64, run.bytes))),
            Index::Sealed(runs) => Totals::of(runs.iter().map(|(_, run)| (u64::from(run.count), run.bytes))),
        };
        std::mem::replace(&mut self.index, index)
    }

    pub(crate) fn has_records_of(&self, ledger: LedgerId) -> bool {
        self.has_run(ledger) || self.states.contains(&ledger)
    }

    /// All ledgers with a record in it.
    pub(crate) fn ledgers_with_records(&self) -> Vec<LedgerId> {
        let without_entries = self.states.iter().filter(|ledger| !self.has_run(**ledger));
        self.ledgers().chain(without_entries.copied()).collect()
    }
}

/// A location where an entry is, or may be.
#[derive(Clone, Debug)]
pub(crate) enum Candidate {
    InMemory(Bytes),
    At(SegmentStamp, Location),
    /// The entry may be in this run; the run's table in the file must be consulted.
    InSealedRun(SegmentStamp, SealedRun),
}

/// The in-memory state of the whole log.
#[derive(Debug)]
pub(crate) struct LogState {
    pub(crate) ledgers: FxHashMap<LedgerId, Ledger>,
    pub(crate) segments: BTreeMap<SegmentId, Segment>,
    /// Deleted ledgers whose tombstone is not durable yet, because its commit is in flight or has failed.
    pub(crate) pending_tombstones: BTreeSet<LedgerId>,
    /// Sorted segments that are not recorded in the log yet.
    pub(crate) unrecorded_sorted: BTreeSet<SegmentId>,
    /// Contains at least every segment that has corrupt ranges.
    pub(crate) corrupt: BTreeSet<SegmentId>,
    pub(crate) recent: RecentCommits,
}

impl LogState {
    pub(crate) fn new() -> LogState {
        LogState {
            ledgers: FxHashMap::default(),
            segments: BTreeMap::new(),
            pending_tombstones: BTreeSet::new(),
            unrecorded_sorted: BTreeSet::new(),
            corrupt: BTreeSet::new(),
            recent: RecentCommits::default(),
        }
    }

    /// The ledgers that are not deleted.
    pub(crate) fn ledgers(&self) -> impl Iterator<Item = LedgerId> {
        let alive = self.ledgers.iter().filter(|(id, ledger)| !ledger.deleted && **id != COUNTER_LEDGER);
        alive.map(|(id, _)| *id)
    }

    /// Applies a ledger's last state record in a segment found at startup. The segment must already be in `segments`.
    pub(crate) fn apply_state(&mut self, segment: SegmentId, record: &StateRecord) {
        let Some(ledger) = self.ledgers.get_mut(&record.ledger) else { return };
        if ledger.deleted && !record.deleted {
            // The ledger id was reused after the former ledger's tombstone was no longer needed.
            *ledger = Ledger { holders: ledger.holders, ..Ledger::new(None) };
        }
        ledger.key = Some(record.key);
        ledger.fenced = record.fenced;
        ledger.explicit_lac = record.explicit_lac.clone().map(Box::new);
        ledger.saved_in = Some(segment);
        if record.deleted {
            self.mark_deleted(record.ledger);
        }
    }

    /// Makes the ledger's entries dead. The caller must write the tombstone.
    pub(crate) fn mark_deleted(&mut self, id: LedgerId) {
        let Some(ledger) = self.ledgers.get_mut(&id) else { return };
        ledger.deleted = true;
        for segment in std::mem::take(&mut ledger.segments) {
            if let Some(segment) = self.segments.get_mut(&segment) {
                segment.live_bytes = segment.live_bytes.saturating_sub(segment.run_bytes(id));
            }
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
        runs.entry(id).or_insert_with(OpenRun::new).insert(entry, lac, location, record_bytes);
        // An add may share a commit with the deletion of its ledger, in which case the entry is dead from the start.
        if !ledger.deleted {
            found.live_bytes += record_bytes;
            ledger.overlap.note(entry, ledger.last);
            if entry >= ledger.last {
                ledger.last = entry;
                ledger.last_at = (segment, location.offset);
            }
            ledger.header_lac = ledger.header_lac.max(lac);
            if ledger.segments.last() != Some(&segment) {
                ledger.segments.push(segment);
            }
        }
    }

    /// Applies a whole run found at startup. The segment must already be in `segments` and be newer than all segments
    /// applied before.
    pub(crate) fn apply_run(&mut self, segment: SegmentId, id: LedgerId, run: FoundRun) {
        let ledger = self.ledgers.entry(id).or_insert_with(|| Ledger::new(None));
        let Some(found) = self.segments.get_mut(&segment) else { return };
        if ledger.deleted {
            return;
        }
        ledger.overlap.note(run.first, ledger.last);
        if run.last >= ledger.last {
            ledger.last = run.last;
            ledger.last_at = match found.tier {
                Tier::Log => (segment, run.last_at),
                Tier::Sorted => (found.oldest, 0),
            };
        }
        ledger.header_lac = ledger.header_lac.max(run.lac);
        ledger.segments.push(segment);
        found.live_bytes += run.bytes;
    }

    /// Switches a ledger from the merge's sources to the sorted segment, which must be durable, in `segments`, and
    /// already counted among the ledger's holders.
    pub(crate) fn move_run(&mut self, id: LedgerId, sorted: SegmentId, sources: &BTreeSet<SegmentId>) {
        let Some(ledger) = self.ledgers.get_mut(&id).filter(|ledger| !ledger.deleted) else { return };
        let moved: Vec<SegmentId> = ledger.segments.extract_if(.., |segment| sources.contains(segment)).collect();
        for source in moved {
            if let Some(source) = self.segments.get_mut(&source) {
                source.live_bytes = source.live_bytes.saturating_sub(source.run_bytes(id));
            }
        }
        let Some(new) = self.segments.get_mut(&sorted) else { return };
        let Some(EntryRun { first, .. }) = new.bounds(id) else { return };
        new.live_bytes += new.run_bytes(id);
        let age = new.by_age();
        let is_older = |other: &SegmentId| self.segments.get(other).is_some_and(|other| other.by_age() < age);
        let at = ledger.segments.partition_point(is_older);
        if let Some(before) = ledger.segments[..at].iter().rev().find_map(|other| self.segments.get(other)?.bounds(id))
        {
            ledger.overlap.note_merged(first, before);
        }
        ledger.segments.insert(at, sorted);
    }

    /// Returns the ledger's segments whose [ages](Segment::by_age) are in this range, oldest first.
    pub(crate) fn segments_of(&self, ledger: &Ledger, ages: RangeInclusive<(SegmentId, SegmentId)>) -> Vec<&Segment> {
        let age = |id: &SegmentId| self.segments.get(id).map(Segment::by_age);
        debug_assert!(ledger.segments.iter().filter_map(age).is_sorted());
        let ids = &ledger.segments[..bisect(&ledger.segments, |id| age(id).is_some_and(|age| age > *ages.end()))];
        let ids = &ids[bisect(ids, |id| age(id).is_none_or(|age| age >= *ages.start()))..];
        ids.iter().filter_map(|id| self.segments.get(id)).filter(|segment| ages.contains(&segment.by_age())).collect()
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
            self.ledgers.entry(ledger).or_insert_with(|| Ledger::new(None)).holders += 1;
        }
        self.corrupt.extend((!segment.corrupt.is_empty()).then_some(id));
        self.segments.insert(id, segment);
    }

    /// Counts the segment as a holder of the ledger's records. Must be called before the record is added to the
    /// segment's index.
    pub(crate) fn add_holder(&mut self, segment: SegmentId, id: LedgerId) {
        let ledger = self.ledgers.entry(id).or_insert_with(|| Ledger::new(None));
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

    /// Returns where to look for an entry, newest location first.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`], and the errors of [`LogState::missing_entry_error`].
    pub(crate) fn candidates(&self, id: LedgerId, entry: EntryId) -> Result<Vec<Candidate>, BookieError> {
        let Some(ledger) = self.ledgers.get(&id).filter(|ledger| !ledger.deleted) else {
            return Err(self.missing_entry_error(id, entry));
        };
        let bounds = |segment: &SegmentId| self.segments.get(segment)?.bounds(id);
        let possible = ledger.overlap.narrow(&ledger.segments, entry, bounds);
        let holders = |all: &[SegmentId]| {
            all.iter().filter_map(bounds).filter(|run| (run.first..=run.last).contains(&entry)).count()
        };
        debug_assert_eq!(holders(possible), holders(&ledger.segments), "entry {entry} of ledger {id}");
        let mut found = Vec::new();
        for segment in possible.iter().rev().filter_map(|segment| self.segments.get(segment)) {
            match &segment.index {
                Index::Open(runs) => {
                    let Some(location) = runs.get(&id).and_then(|run| run.table.get(entry)) else { continue };
                    found.push(match self.recent.get(segment.stamp.generation, location) {
                        Some(bytes) => Candidate::InMemory(bytes),
                        None => Candidate::At(segment.stamp, location),
                    });
                    break;
                }
                Index::Sealed(runs) => {
                    let Some(run) = runs.get(id).filter(|run| (run.first..=run.last).contains(&entry)) else {
                        continue;
                    };
                    found.push(Candidate::InSealedRun(segment.stamp, run));
                }
            }
        }
        if found.is_empty() { Err(self.missing_entry_error(id, entry)) } else { Ok(found) }
    }

    /// Returns the error for an entry that is in no index. Ledger recovery treats "no such entry" as proof of absence,
    /// so that error is never returned if a corrupt range of the log may have held the entry.
    pub(crate) fn missing_entry_error(&self, id: LedgerId, entry: EntryId) -> BookieError {
        let ledger = match self.ledgers.get(&id) {
            Some(Ledger { deleted: true, .. }) => return BookieError::NoLedger { ledger: id },
            Some(ledger) => ledger,
            None => {
                return match self.corruption_affecting(id).next() {
                    Some((segment, range)) => {
                        let detail = format!("segment {} is corrupt at offset {}", segment.file_name(), range.offset);
                        BookieError::UnknownLedgerState { ledger: id, detail: detail.into() }
                    }
                    None => BookieError::NoLedger { ledger: id },
                };
            }
        };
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
                (segment.file_name().into(), "the record failed verification when the segment was scanned".into());
            return BookieError::Corrupt { ledger: id, entry, file, offset: range.offset, detail };
        }
        match unindexed().find(|corruption| may_be_next(corruption) && !is_next(corruption)) {
            Some((segment, range)) => {
                BookieError::InDoubt { ledger: id, entry, file: segment.file_name().into(), offset: range.offset }
            }
            None => BookieError::NoEntry { ledger: id, entry },
        }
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
    pub(crate) bytes: u64,
}

impl From<&OpenRun> for FoundRun {
    fn from(run: &OpenRun) -> FoundRun {
        let last_at = run.table.get(run.last).map_or(0, |location| location.offset);
        FoundRun { first: run.first, last: run.last, last_at, lac: run.lac, bytes: run.bytes }
    }
}

impl From<&SealedRun> for FoundRun {
    fn from(run: &SealedRun) -> FoundRun {
        FoundRun { first: run.first, last: run.last, last_at: 0, lac: run.lac, bytes: run.bytes }
    }
}

/// The file name of a log segment.
pub(crate) fn file_name(id: SegmentId) -> String {
    format!("{id}.seg")
}

/// A table that was read from a sealed segment.
pub(crate) type SharedTable = Arc<Table>;
