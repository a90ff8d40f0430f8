//! One merge of compaction: reads the live entries (those of ledgers that are not deleted) of its source segment files
//! and writes them, sorted, to one new file. Memory is bounded, and each step does a small unit of work.
//!
//! The live entries are processed in *windows*, batches that fit into memory. The entries of the next ledgers are
//! looked up in the sources' indexes, read source by source in offset order, and written in order of ledger and entry.
//! A merge that sorts live segments does this for one *slice* of the sources after the other (`slices.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookkeeper_proto::{EntryHeader, EntryId, LedgerId};
use disk::{AlignedBuf, BLOCK, DiskFile, OpenMode};
use rustc_hash::FxHashMap;

use super::throttle::CompactionThrottle;
use super::{SYNC_SORTED_CONTENT, SYNC_SORTED_FOLDER, SYNC_SORTED_NAME, WINDOW_ENTRY_BYTES, slices};
use crate::IoClass;
use crate::block::{Block, BlockPool};
use crate::corruption::Trail;
use crate::error::is_lack_of_descriptors;
use crate::format::{COMMIT_HEADER_LEN, RECORD_HEAD_LEN, RecordHead, RecordKind, SegmentId, SegmentStamp, round_up};
use crate::index::{self, Location, OpenRun, SealedRun, Summary, Table};
use crate::open::read_index;
use crate::pieces::{self, Body};
use crate::reader::{BookieReader, Shared, is_record_of};
use crate::run_pages::{RunRef, SealedIndex};
use crate::segment_file::{FileOwner, SegmentHandle};
use crate::sorted::{SortedHeader, sorted_name, unfinished_name};
use crate::state::{CompactionRole, Index, Segment, Tier, Totals};
use crate::state_machine::{Change, MergeSource, MergeSources};
use crate::summaries::LoadError;

/// Records with a gap of up to this many bytes between them are read together.
const MAX_GAP_BYTES: u64 = 64 << 10;
/// Bytes read or written per step.
const CHUNK_BYTES: u64 = 1 << 20;
/// Ledgers that are looked up in one step.
const LEDGERS_PER_STEP: usize = 64;

/// Why a merge was abandoned.
#[derive(Debug, thiserror::Error)]
pub(super) enum MergeError {
    #[error("cannot compact segment `{file}`, which cannot be read at offset {offset}")]
    Source { segment: SegmentId, file: String, offset: u64, source: io::Error },
    #[error("cannot write the sorted segment `{file}`")]
    Output { file: String, source: io::Error },
    #[error("cannot compact, because the process has run out of file descriptors")]
    Descriptors(#[source] io::Error),
    #[error("cannot tell whether the rename of the sorted segment `{file}` is durable")]
    RenameUncertain { file: String, source: io::Error },
}

/// A segment to merge, with its [`MergeSource::only`].
pub(super) type Chosen = (SegmentId, Option<Arc<[LedgerId]>>);

/// The result of a merge.
pub(super) struct Merged {
    /// The new sorted segment, or `None` if no entry was live any more.
    pub(super) segment: Option<Segment>,
    pub(super) sources: MergeSources,
    /// All ledgers that move out of the sources, sorted.
    pub(super) ledgers: Vec<LedgerId>,
    /// The number of entries in the new segment.
    pub(super) entries: u64,
}

/// A merge in progress.
pub(super) struct Merge {
    shared: Arc<Shared>,
    reader: BookieReader,
    pool: Arc<BlockPool>,
    /// The identity of the new segment.
    stamp: SegmentStamp,
    /// The temporary path of the output file.
    unfinished: PathBuf,
    /// The source segments, oldest first.
    sources: Vec<Source>,
    /// All ledgers that move out of the sources, sorted.
    ledgers: Vec<LedgerId>,
    /// Whether the output may have several slices.
    may_slice: bool,
    /// The slices that are left. The first is being written.
    slices: Range<u64>,
    /// The length of a slice, in bytes of the sources' files.
    slice_bytes: u64,
    /// The index in `ledgers` of the next ledger to look up.
    next_ledger: usize,
    /// The remaining entries of the last ledger that was looked up, in order.
    planned: VecDeque<PlannedEntry>,
    window: Window,
    output: Output,
    stage: Stage,
}

/// What the next step does. Planning, reading and writing repeat for each window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Opening,
    Planning,
    Reading,
    Writing,
    Finishing,
    /// Reading back the chunk with this index.
    Checking(usize),
    Renaming,
}

/// A segment that is being merged.
struct Source {
    moved: MergeSource,
    /// The key that orders segments from oldest to newest content; see `Segment::by_age`.
    age: (SegmentId, SegmentId),
    /// No record in the segment was first written before this log segment.
    oldest: SegmentId,
    file: Option<Arc<dyn DiskFile>>,
    /// The length of the commits of this segment, and that of those in the sources before it.
    bytes: u64,
    bytes_before: u64,
    totals: Totals,
}

/// An entry to be copied, and its location in a source.
#[derive(Clone, Copy, Debug)]
struct PlannedEntry {
    ledger: LedgerId,
    entry: EntryId,
    location: Location,
    /// The index of the source in `Merge::sources`.
    source: u32,
}

/// An entry in the current window.
struct WindowEntry {
    planned: PlannedEntry,
    /// The offset of the entry's body in the arena.
    at: usize,
    body_crc: u32,
    recovery: bool,
}

/// The entries that are in memory, sorted.
#[derive(Default)]
struct Window {
    entries: Vec<WindowEntry>,
    /// The bodies of the entries, one after another.
    arena: Vec<u8>,
    /// Indexes into `entries`, ordered by source and offset.
    reads: Vec<u32>,
    /// The index in `reads` of the next entry to read.
    next_read: usize,
    /// The index in `entries` of the next entry to write.
    next_write: usize,
}

/// The file that is being written.
struct Output {
    file: Option<Arc<dyn DiskFile>>,
    /// The offset of the next commit, in bytes.
    end: u64,
    /// The sequence number of the last commit written, or 0 if there is none.
    sequence: u64,
    /// The ledgers that the last commits wrote to. Each commit stores this list, to narrow down what corruption
    /// affects.
    trail: Trail,
    /// The index of the entries written so far.
    runs: FxHashMap<LedgerId, OpenRun>,
    entries: u64,
    /// Offset, length and checksum of everything that was written.
    chunks: Vec<(u64, usize, u32)>,
    /// The header and the index, once they have been written.
    finished: Option<(SortedHeader, Summary)>,
}

/// One ledger's entries in one segment.
enum Run<S = SealedRun> {
    Sealed(S),
    Open(Table),
}

/// A segment's age and handle, and one ledger's run in it.
type RunIn<S> = ((SegmentId, SegmentId), SegmentHandle, Option<Run<S>>);

impl Merge {
    /// Takes handles of the chosen segments. Those that have died since they were chosen need no merge.
    pub(super) fn begin(shared: Arc<Shared>, chosen: Vec<Chosen>, class: IoClass, may_slice: bool) -> Merge {
        let source = |(segment, only): (&Segment, _)| Source {
            moved: MergeSource { handle: segment.file.handle(), only },
            age: segment.by_age(),
            oldest: segment.oldest,
            file: None,
            bytes: segment.end,
            bytes_before: 0,
            totals: segment.totals,
        };
        let state = shared.state.read();
        let chosen = chosen.into_iter().filter_map(|(id, only)| Some((state.segments.get(&id)?, only)));
        let mut sources: Vec<Source> = chosen.filter(|(segment, _)| !segment.live.is_dead()).map(source).collect();
        drop(state);
        let log = sources.first().map_or(0, |source| source.moved.handle.stamp.log);
        sources.sort_by_key(|source| source.age);
        let id = shared.allocate_id();
        let unfinished = shared.tier(Tier::Sorted).1.join(unfinished_name(id));
        Merge {
            reader: shared.reader(class),
            shared,
            pool: Arc::default(),
            stamp: SegmentStamp::new(log, id),
            unfinished,
            sources,
            ledgers: Vec::new(),
            may_slice,
            slices: 0..1,
            slice_bytes: u64::MAX,
            next_ledger: 0,
            planned: VecDeque::new(),
            window: Window::default(),
            output: Output {
                file: None,
                end: BLOCK as u64,
                sequence: 0,
                trail: Trail::starting_at(1),
                runs: FxHashMap::default(),
                entries: 0,
                chunks: Vec::new(),
                finished: None,
            },
            stage: Stage::Opening,
        }
    }

    /// Does the next unit of work. The last step returns the result.
    pub(super) fn step(&mut self, throttle: &mut CompactionThrottle) -> Result<Option<Merged>, MergeError> {
        self.stage = match self.stage {
            Stage::Opening => {
                self.open()?;
                Stage::Planning
            }
            Stage::Planning => self.plan()?,
            Stage::Reading => self.read(throttle)?,
            Stage::Writing => self.write(throttle)?,
            Stage::Finishing => {
                self.finish_output().map_err(|source| self.output_failed(source))?;
                Stage::Checking(0)
            }
            Stage::Checking(piece) => self.check(piece).map_err(|source| self.output_failed(source))?,
            // Entries omitted because their ledger is deleted would be lost if a crash undid the tombstone.
            Stage::Renaming if self.has_pending_tombstones() => Stage::Renaming,
            Stage::Renaming => return self.rename_output().map(Some),
        };
        Ok(None)
    }

    /// Whether the merge is blocked until the log has made a tombstone durable.
    pub(super) fn waits_for_log(&self) -> bool {
        self.stage == Stage::Renaming && self.has_pending_tombstones()
    }

    fn has_pending_tombstones(&self) -> bool {
        let state = self.shared.state.read();
        state.pending_tombstones.iter().any(|ledger| self.ledgers.binary_search(ledger).is_ok())
    }

    /// Removes the output and releases the sources.
    pub(super) fn abandon(self) {
        if self.output.file.is_some() {
            // If the removal fails, the next start removes the file.
            let _ = self.shared.sorted_disk.remove(&self.unfinished);
        }
    }

    /// Keeps the tombstones of the output's ledgers for the life of this process, because the new file may reappear at
    /// the next start whatever happens to those ledgers until then.
    pub(super) fn pin_tombstones(&self) {
        let Some((_, summary)) = &self.output.finished else { return };
        let ledgers = summary.runs.iter().map(|(ledger, _)| ledger).collect();
        self.shared.post(Change::Hold { ledgers, sources: self.handles() });
    }

    fn handles(&self) -> MergeSources {
        Arc::new(self.sources.iter().map(|source| (source.moved.handle.id(), source.moved.clone())).collect())
    }

    fn open(&mut self) -> Result<(), MergeError> {
        for source in &mut self.sources {
            let opened = self.reader.own_file(&source.moved.handle);
            source.file = Some(opened.map_err(|error| source.failed(0, error))?);
            let runs = self.reader.run_sizes(&source.moved.handle).map_err(|error| source.failed(0, error))?;
            source.check_intact(&self.shared)?;
            self.ledgers
                .extend(runs.into_iter().map(|(ledger, _)| ledger).filter(|ledger| source.moved.moves(*ledger)));
            // The stable sort merges the two sorted parts in one pass.
            self.ledgers.sort();
            self.ledgers.dedup();
        }
        if self.may_slice {
            self.slice()?;
        }
        self.output.file = Some(self.create().map_err(|source| self.output_failed(source))?);
        Ok(())
    }

    /// Divides the sources into slices of equal length.
    fn slice(&mut self) -> Result<(), MergeError> {
        let (mut ledger_bytes, mut file_bytes, mut memory_bytes) = (BTreeMap::<LedgerId, u64>::new(), 0, 0);
        for source in &mut self.sources {
            let mut runs = self.reader.live_run_sizes(&source.moved.handle).map_err(|error| source.failed(0, error))?;
            runs.retain(|(ledger, _)| source.moved.moves(*ledger));
            let live_bytes: u64 = runs.iter().map(|(_, bytes)| bytes).sum();
            runs.into_iter().for_each(|(ledger, bytes)| *ledger_bytes.entry(ledger).or_default() += bytes);
            let live_entries = source.totals.entries * live_bytes / source.totals.bytes.max(1);
            memory_bytes += live_bytes + live_entries * WINDOW_ENTRY_BYTES as u64;
            source.bytes_before = file_bytes;
            file_bytes += source.bytes;
        }
        let windows = memory_bytes.div_ceil(self.window_bytes().max(1) as u64);
        let stretch_bytes = self.shared.config.compaction.stretch_bytes;
        self.slices = 0..slices::count(ledger_bytes.into_values().collect(), windows, stretch_bytes);
        self.slice_bytes = file_bytes.div_ceil(self.slices.end).max(1);
        Ok(())
    }

    /// Every entry is in exactly one slice, whatever its offset.
    fn is_in_current_slice(&self, planned: &PlannedEntry) -> bool {
        let position = self.sources[planned.source as usize].bytes_before + u64::from(planned.location.offset);
        (position / self.slice_bytes).min(self.slices.end - 1) == self.slices.start
    }

    fn window_bytes(&self) -> usize {
        self.shared.config.compaction.memory_bytes / 4 * 3
    }

    fn create(&self) -> io::Result<Arc<dyn DiskFile>> {
        let (disk, folder) = self.shared.tier(Tier::Sorted);
        // Done once per process: after a kill, the directory may exist without being durable.
        if !self.shared.compaction.has_folder() {
            disk.create_dir(folder)?;
            disk.sync_dir(folder.parent().unwrap_or(Path::new("")), SYNC_SORTED_FOLDER)?;
            self.shared.compaction.note_folder();
        }
        let file = disk.create(&self.unfinished, OpenMode::Direct)?;
        Ok(self.shared.scheduled(Tier::Sorted, file, self.reader.account).shared())
    }

    /// Fills the window with the next entries.
    fn plan(&mut self) -> Result<Stage, MergeError> {
        let limit = self.window_bytes();
        let used = |pick: &WindowEntry| pick.planned.location.len as usize + WINDOW_ENTRY_BYTES;
        let mut bytes: usize = self.window.entries.iter().map(used).sum();
        let mut looked_up = 0;
        while bytes < limit {
            let Some(planned) = self.planned.pop_front() else {
                let Some(ledger) = self.ledgers.get(self.next_ledger).copied() else { break };
                if looked_up == LEDGERS_PER_STEP {
                    return Ok(Stage::Planning);
                }
                self.planned = self.look_up(ledger)?.into_iter().filter(|it| self.is_in_current_slice(it)).collect();
                self.next_ledger += 1;
                looked_up += 1;
                continue;
            };
            let pick = WindowEntry { planned, at: 0, body_crc: 0, recovery: false };
            bytes += used(&pick);
            self.window.entries.push(pick);
        }
        if self.window.entries.is_empty() {
            if self.slices.start + 1 == self.slices.end {
                return Ok(Stage::Finishing);
            }
            (self.slices.start, self.next_ledger) = (self.slices.start + 1, 0);
            return Ok(Stage::Planning);
        }
        let Window { entries, arena, reads, next_read, next_write } = &mut self.window;
        let mut at = 0;
        for pick in entries.iter_mut() {
            pick.at = at;
            at += pick.planned.location.len as usize;
        }
        arena.resize(at, 0);
        *reads = (0..entries.len() as u32).collect();
        reads.sort_unstable_by_key(|i| {
            let planned = &entries[*i as usize].planned;
            (planned.source, planned.location.offset)
        });
        (*next_read, *next_write) = (0, 0);
        Ok(Stage::Reading)
    }

    /// Returns, in order, the entries of one ledger whose newest version is in the sources.
    fn look_up(&self, ledger: LedgerId) -> Result<Vec<PlannedEntry>, MergeError> {
        let (mut parts, mut others) = (Vec::new(), Vec::new());
        for (age, segment, run) in self.runs_of(ledger)? {
            let source = self.sources.iter().position(|source| source.moved.handle.id() == segment.id());
            if let Some(source) = source {
                // An index that was rebuilt from corrupt commits lacks entries.
                self.sources[source].check_intact(&self.shared)?;
            }
            match (run, source.filter(|source| self.sources[*source].moved.moves(ledger))) {
                (Some(run), Some(source)) => parts.push((source, run)),
                (Some(run), None) => others.push((age, segment, run)),
                (None, _) => {}
            }
        }
        let mut found: Vec<PlannedEntry> = Vec::new();
        parts.sort_by_key(|(source, _)| *source);
        for (source, run) in &parts {
            let table = self.table_of_source(ledger, &self.sources[*source], run)?;
            let planned = |(entry, location)| PlannedEntry { ledger, entry, location, source: *source as u32 };
            found.extend(table.iter().map(planned));
            let handle = &self.sources[*source].moved.handle;
            if let (Tier::Log, Run::Sealed(run)) = (handle.tier, run)
                && let Some((segment, copy)) = self.reader.sorted_copy(ledger, handle, run)
                && !self.sources.iter().any(|source| source.moved.handle.id() == segment.id())
            {
                let age = self.shared.state.read().segment(&segment).by_age();
                others.push((age, segment, Run::Sealed(copy)));
            }
        }
        // Of several versions of an entry, keep the one from the latest source.
        if !found.is_sorted_by(|a, b| a.entry < b.entry) {
            found.sort_by_key(|planned| (planned.entry, std::cmp::Reverse(planned.source)));
            found.dedup_by_key(|planned| planned.entry);
        }
        for (age, segment, run) in others {
            let is_older = |planned: &PlannedEntry| self.sources[planned.source as usize].age < age;
            let overlaps = match &run {
                Run::Sealed(run) => found.iter().any(|planned| is_older(planned) && run.covers(planned.entry)),
                Run::Open(_) => true,
            };
            if !overlaps {
                continue;
            }
            let table = match run {
                Run::Open(table) => table,
                Run::Sealed(run) => {
                    let table = self.reader.load_table(ledger, &segment, &run);
                    table.map_err(|error| self.read_failed(ledger, &segment, error))?
                }
            };
            found.retain(|planned| !is_older(planned) || table.get(planned.entry).is_none());
        }
        Ok(found)
    }

    /// Returns the ledger's runs in the sources and in the segments between them, oldest first. The new segment gets
    /// the age of the youngest source, whatever that source holds, so it would hide newer versions in the latter.
    fn runs_of(&self, ledger: LedgerId) -> Result<Vec<RunIn<SealedRun>>, MergeError> {
        'look_up: loop {
            let mut runs = Vec::new();
            for (age, segment, run) in self.runs_in_memory(ledger) {
                let run = match run {
                    Some(Run::Sealed(run)) => match self.reader.load_run(ledger, &segment, run) {
                        Ok(run) => run.map(Run::Sealed),
                        Err(LoadError::Rebuilt) => continue 'look_up,
                        Err(LoadError::Failed(error)) => return Err(self.read_failed(ledger, &segment, error)),
                    },
                    Some(Run::Open(table)) => Some(Run::Open(table)),
                    None => None,
                };
                runs.push((age, segment, run));
            }
            return Ok(runs);
        }
    }

    /// Like [`Self::runs_of`], without loading evicted runs.
    fn runs_in_memory(&self, ledger: LedgerId) -> Vec<RunIn<RunRef>> {
        let (Some(oldest), Some(youngest)) = (self.sources.first(), self.sources.last()) else { return Vec::new() };
        let state = self.shared.state.read();
        let Some(found) = state.ledgers.get(&ledger).filter(|found| !found.deleted) else { return Vec::new() };
        let run_in = |segment: &Segment| {
            let run = match &segment.index {
                Index::Sealed(index) => index.find(ledger).map(Run::Sealed),
                // Active segments are newer than every source.
                Index::Open(runs) => runs.get(&ledger).map(|run| Run::Open(run.table.clone())),
            };
            (segment.by_age(), segment.file.handle(), run)
        };
        // What has moved out of the youngest source before has its age too.
        state.segments_of(found, oldest.age..=(youngest.age.0, self.stamp.generation)).into_iter().map(run_in).collect()
    }

    /// The error for an index that cannot be read. Only a source is blamed for that.
    fn read_failed(&self, ledger: LedgerId, segment: &SegmentHandle, error: io::Error) -> MergeError {
        match self.sources.iter().find(|source| source.moved.handle.id() == segment.id()) {
            Some(source) => source.failed(0, error),
            None => self.output_failed(io::Error::other(self.reader.failed(ledger, segment, &error))),
        }
    }

    fn table_of_source(&self, ledger: LedgerId, source: &Source, run: &Run) -> Result<Table, MergeError> {
        let run = match run {
            Run::Open(table) => return Ok(table.clone()),
            Run::Sealed(run) => run,
        };
        let table = self.reader.load_table(ledger, &source.moved.handle, run);
        let table = table.map_err(|error| source.failed(run.table_at, error))?;
        // If the table was corrupt, loading it scanned the segment and may have found corrupt commits too.
        source.check_intact(&self.shared)?;
        Ok(table)
    }

    /// Reads the next records of the window that are close together in one source.
    fn read(&mut self, throttle: &mut CompactionThrottle) -> Result<Stage, MergeError> {
        let Window { entries, arena, reads, next_read, .. } = &mut self.window;
        let Some(first) = reads.get(*next_read) else { return Ok(Stage::Writing) };
        let first = entries[*first as usize].planned;
        let start = u64::from(first.location.offset);
        let mut end = first.location.end();
        let mut until = *next_read + 1;
        while let Some(next) = reads.get(until).map(|i| entries[*i as usize].planned) {
            let is_near = next.source == first.source && u64::from(next.location.offset) <= end + MAX_GAP_BYTES;
            if !is_near || next.location.end() > start + CHUNK_BYTES {
                break;
            }
            end = end.max(next.location.end());
            until += 1;
        }
        let source = &self.sources[first.source as usize];
        let from = start / BLOCK as u64 * BLOCK as u64;
        let mut block = Block::to_fill(round_up(end - from) as usize, &self.pool);
        let file = source.file.as_ref().expect("sources are opened first");
        let read = file.read_at(block.as_mut(), from).map_err(|error| source.failed(start, error))?;
        block.resize(read);
        let mut bytes = 0;
        for i in &reads[*next_read..until] {
            let pick = &mut entries[*i as usize];
            let PlannedEntry { ledger, entry, location, .. } = pick.planned;
            let record = block.as_ref().get((u64::from(location.offset) - from) as usize..).unwrap_or_default();
            let head = RecordHead::decode(record, &source.moved.handle.stamp)
                .filter(|_| is_record_of(record, &source.moved.handle.stamp, location, ledger, entry));
            let Some(head) = head else {
                return Err(source.failed(u64::from(location.offset), io::ErrorKind::InvalidData.into()));
            };
            pick.body_crc = head.body_crc;
            pick.recovery = head.recovery;
            let len = location.len as usize;
            arena[pick.at..pick.at + len].copy_from_slice(&record[RECORD_HEAD_LEN..RECORD_HEAD_LEN + len]);
            bytes += (RECORD_HEAD_LEN + len) as u64;
        }
        throttle.charge((until - *next_read) as u64, bytes);
        *next_read = until;
        Ok(Stage::Reading)
    }

    /// Writes the next commit of the window.
    fn write(&mut self, throttle: &mut CompactionThrottle) -> Result<Stage, MergeError> {
        let Window { entries: picks, arena, next_write, .. } = &mut self.window;
        let limit = self.shared.config.commit_bytes.min(CHUNK_BYTES as usize);
        let record_len = |pick: &WindowEntry| RECORD_HEAD_LEN + pick.planned.location.len as usize;
        let mut bytes = 0;
        let mut until = *next_write;
        while let Some(pick) = picks.get(until).filter(|pick| bytes == 0 || bytes + record_len(pick) <= limit) {
            bytes += record_len(pick);
            until += 1;
        }
        let taken = &picks[*next_write..until];
        if taken.is_empty() {
            picks.clear();
            return Ok(Stage::Planning);
        }
        let output = &mut self.output;
        let sequence = output.sequence + 1;
        let trail = output.trail.encode(sequence, bytes);
        let tag = taken.iter().fold(0_u8, |mark, pick| mark.rotate_left(3) ^ pick.body_crc as u8);
        let mut end = output.end + (COMMIT_HEADER_LEN + RECORD_HEAD_LEN + trail.len()) as u64;
        let mut bodies = vec![Body::Other(RecordKind::Trail, None, trail)];
        for pick in taken {
            let PlannedEntry { ledger, entry, location: Location { len, .. }, .. } = pick.planned;
            let body = &arena[pick.at..pick.at + len as usize];
            let offset = u32::try_from(end).expect("the batch size limit keeps offsets within 32 bits");
            end += record_len(pick) as u64;
            bodies.push(Body::Copied { ledger, recovery: pick.recovery, crc: pick.body_crc, bytes: body });
            output.trail.note(ledger, sequence);
            let lac = EntryHeader::decode(body).map_or(EntryId::NONE, |header| header.last_add_confirmed);
            let run = output.runs.entry(ledger).or_insert_with(OpenRun::new);
            run.insert(entry, lac, Location { offset, len }, record_len(pick) as u64);
        }
        let commit = pieces::whole(&self.stamp, sequence, tag, &bodies, &self.pool);
        let entries = taken.len() as u64;
        output.write(output.end, &commit).map_err(|source| output_failed(&self.shared, self.stamp, source))?;
        output.end += commit.len() as u64;
        output.sequence = sequence;
        output.entries += entries;
        throttle.charge(entries, bytes as u64);
        *next_write = until;
        Ok(Stage::Writing)
    }

    /// Writes the index, the headers and the footer, and fsyncs the file.
    fn finish_output(&mut self) -> io::Result<()> {
        let output = &mut self.output;
        if output.sequence == 0 {
            return Ok(());
        }
        let (bytes, footer, summary) =
            index::encode(&self.stamp, output.end, output.sequence, &output.runs, Vec::new());
        output.runs = FxHashMap::default();
        let index_bytes = round_up(bytes.len() as u64);
        let file_bytes = output.end + index_bytes + 2 * BLOCK as u64;
        let oldest = self.sources.iter().map(|source| source.oldest).min();
        let youngest = self.sources.iter().map(|source| source.age.0).max();
        let replaced = self.sources.iter().filter(|source| source.moved.only.is_none());
        let mut sources: Vec<SegmentId> = replaced.map(|source| source.moved.handle.id()).collect();
        sources.sort_unstable();
        let header = SortedHeader {
            log: self.stamp.log,
            generation: self.stamp.generation,
            oldest: oldest.expect("a merge has sources"),
            age: youngest.expect("a merge has sources"),
            file_bytes,
            commits: output.sequence,
            sources,
        };
        let mut buf = AlignedBuf::zeroed(index_bytes as usize + 2 * BLOCK);
        buf[..bytes.len()].copy_from_slice(&bytes);
        let (_, ends) = buf.split_at_mut(index_bytes as usize);
        header.encode(&mut ends[..BLOCK]);
        footer.encode(&self.stamp, &mut ends[BLOCK..]);
        output.write(output.end, &buf)?;
        let mut block = AlignedBuf::zeroed(BLOCK);
        header.encode(&mut block);
        output.write(0, &block)?;
        output.finished = Some((header, summary));
        output.file()?.sync(SYNC_SORTED_CONTENT)
    }

    /// Reads one chunk back and verifies it, because the output replaces acknowledged entries.
    fn check(&mut self, piece: usize) -> io::Result<Stage> {
        let output = &self.output;
        let Some((offset, len, crc)) = output.chunks.get(piece).copied() else {
            let Some((header, written)) = &output.finished else { return Ok(Stage::Renaming) };
            let found = read_index(output.file()?, &self.stamp, header.file_bytes)?;
            let is_same = found.is_some_and(|(_, summary)| summary == *written);
            return if is_same { Ok(Stage::Renaming) } else { Err(io::ErrorKind::InvalidData.into()) };
        };
        let mut block = Block::to_fill(len, &self.pool);
        let read = output.file()?.read_at(block.as_mut(), offset)?;
        if read != len || crc32c::crc32c(block.as_ref()) != crc {
            let message = format!("checksum mismatch when reading back the data written at offset {offset}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(Stage::Checking(piece + 1))
    }

    fn rename_output(&mut self) -> Result<Merged, MergeError> {
        // The fsync of the directory needs a descriptor, and its failure stops compaction.
        self.sources.iter_mut().for_each(|source| source.file = None);
        let id = self.stamp.generation;
        let (disk, folder) = self.shared.tier(Tier::Sorted);
        let segment = match self.output.finished.take() {
            None => {
                // The file holds nothing, so a failure to remove it is harmless.
                let _ = disk.remove(&self.unfinished);
                None
            }
            Some((header, summary)) => {
                let path = folder.join(sorted_name(id));
                let named = disk.rename(&self.unfinished, &path).and_then(|()| disk.sync_dir(folder, SYNC_SORTED_NAME));
                if let Err(source) = named {
                    self.output.finished = Some((header, summary));
                    return Err(MergeError::RenameUncertain { file: path.display().to_string(), source });
                }
                let file = FileOwner::new(&self.shared, self.stamp, Tier::Sorted);
                let mut segment = Segment::sorted(file, &header, self.output.end, self.output.sequence);
                segment.set_index(Index::Sealed(SealedIndex::new(summary.runs, summary.pages)));
                segment.role = CompactionRole::Output;
                Some(segment)
            }
        };
        Ok(Merged {
            segment,
            sources: self.handles(),
            ledgers: std::mem::take(&mut self.ledgers),
            entries: self.output.entries,
        })
    }

    fn output_failed(&self, source: io::Error) -> MergeError {
        output_failed(&self.shared, self.stamp, source)
    }
}

fn output_failed(shared: &Shared, stamp: SegmentStamp, source: io::Error) -> MergeError {
    let path = shared.tier(Tier::Sorted).1.join(sorted_name(stamp.generation));
    MergeError::Output { file: path.display().to_string(), source }
}

impl Source {
    /// Fails if corrupt commits have been found in the segment since it was chosen.
    fn check_intact(&self, shared: &Shared) -> Result<(), MergeError> {
        let state = shared.state.read();
        match state.segment(&self.moved.handle).corrupt.first() {
            Some(range) => Err(self.failed(range.offset, io::ErrorKind::InvalidData.into())),
            None => Ok(()),
        }
    }

    fn failed(&self, offset: u64, source: io::Error) -> MergeError {
        if is_lack_of_descriptors(&source.to_string()) {
            return MergeError::Descriptors(source);
        }
        MergeError::Source { segment: self.moved.handle.id(), file: self.moved.handle.name(), offset, source }
    }
}

impl Output {
    fn file(&self) -> io::Result<&Arc<dyn DiskFile>> {
        self.file.as_ref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file()?.write_all_at(bytes, offset)?;
        self.chunks.push((offset, bytes.len(), crc32c::crc32c(bytes)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use disk::simulated::SimDisk;

    use super::*;
    use crate::{BookieConfig, BookieStateMachine, CompactionRate};

    #[test]
    fn a_segment_that_is_freed_after_it_was_chosen_does_not_fail_the_merge() {
        let (bookie, _) = BookieStateMachine::open(BookieConfig::default(), Arc::new(SimDisk::new(0))).unwrap();
        let id = SegmentId(99);
        let file = FileOwner::new(&bookie.shared, SegmentStamp::new(1, id), Tier::Log);
        // Its last ledger has just been deleted, and the log has found it dead.
        bookie.write_state().segments.insert(id, Segment::new(file, 0, 0, 0));
        let mut merge = Merge::begin(bookie.shared.clone(), vec![(id, None)], IoClass::Compaction, true);
        bookie.write_state().segments.remove(&id);
        let mut throttle = CompactionThrottle::new(CompactionRate::Unlimited);
        let merged = (0..100).find_map(|_| merge.step(&mut throttle).unwrap()).unwrap();
        assert!(merged.segment.is_none() && merged.sources.is_empty());
    }
}
