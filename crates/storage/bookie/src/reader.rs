//! Reads, from any thread, beside the log thread.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bookkeeper_proto::{BookieError, EntryHeader, EntryId, Fenced, LedgerId};
use bytes::Bytes;
use disk::{BLOCK, Disk, DiskFile, OpenMode};
use parking_lot::{Mutex, RwLock};

use crate::BookieConfig;
use crate::ahead::{ReadAhead, RecordPlace};
use crate::block::{Block, BlockPool};
use crate::commit_stats::{CommitCounters, CommitStats};
use crate::compaction::{CompactionKind, CompactionStatus, Control, Garbage};
use crate::copying::KeptForCopies;
use crate::format::{Kind, RECORD_HEAD_LEN, RecordHead, SegmentId, Stamp};
use crate::gate::Gate;
use crate::index::{Location, PAGE_BYTES, Pages, SealedRun, Table};
use crate::scan::scan;
use crate::state::{Candidate, LogState, SharedTable, Tier, file_name};
use crate::stats::{Counters, Stats};
use crate::stretches::Stretches;
use crate::tables::{Known, Tables};

/// What the log thread and readers share.
pub(crate) struct Shared {
    pub(crate) config: BookieConfig,
    /// Of the log.
    pub(crate) disk: Arc<dyn Disk>,
    /// Of the sorted tier; mostly the same.
    pub(crate) sorted_disk: Arc<dyn Disk>,
    pub(crate) state: RwLock<LogState>,
    pub(crate) counters: Counters,
    pub(crate) commits: CommitCounters,
    /// Who may add now, as far as somebody outside the log decides.
    pub(crate) gate: Gate,
    /// The number of the next segment of either tier. None is used twice.
    next_id: AtomicU64,
    pub(crate) compaction: Control,
    pub(crate) garbage: Garbage,
    pub(crate) kept_for_copies: KeptForCopies,
    /// Waits for the log to go on. Looked at behind every commit, once that is visible.
    pub(crate) at_next_commit: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// The most recently used last.
    files: Mutex<VecDeque<OpenFile>>,
    /// Memory of large reads.
    blocks: Arc<BlockPool>,
    tables: Mutex<Tables>,
    pub(crate) ahead: ReadAhead,
    stretches: Stretches,
}

struct OpenFile {
    segment: SegmentId,
    mode: OpenMode,
    file: Arc<dyn DiskFile>,
}

const MAX_OPEN_FILES: usize = 64;
/// Entries with a gap of up to this many bytes between them are read together.
const MAX_GAP_BYTES: u64 = 8 << 10;
const MAX_READ_BYTES: u64 = 1 << 20;
/// Reads from this length on go around the page cache: whoever reads so much at once reads a backlog, once, and the page cache would
/// cost more CPU than everything else together.
const DIRECT_BYTES: u64 = 128 << 10;
/// How often a read is repeated because the segment was recycled under it.
pub(crate) const MAX_ATTEMPTS: usize = 4;

/// Where an entry was found.
enum Place {
    InMemory(Bytes),
    OnDisk(Stamp, Location),
}

/// What a ledger's bookie knows about its end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastAddConfirmed {
    /// As the writer sent it, if it ever did.
    pub explicit: Option<Bytes>,
    /// The highest known, explicit or from the headers of entries.
    pub last_add_confirmed: EntryId,
    /// The highest entry the bookie holds.
    pub last_entry: EntryId,
}

/// The end of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEnd {
    /// The number that tells logs apart.
    pub log: u64,
    /// The newest segment's number.
    pub segment: u64,
    /// Sequence number of the last durable commit.
    pub sequence: u64,
}

/// Reads entries. Cheap to clone; calls block while they read from the disk.
#[derive(Clone)]
pub struct BookieReader {
    pub(crate) shared: Arc<Shared>,
}

impl std::fmt::Debug for BookieReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BookieReader").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl BookieReader {
    /// The whole entry, verified if it came from the disk.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`] (unknown or deleted), [`BookieError::NoEntry`], [`BookieError::Damaged`], [`BookieError::InDoubt`],
    /// [`BookieError::UnknownLedgerState`], [`BookieError::ReadFailed`].
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.retry(ledger, || self.read_once(ledger, entry))
    }

    /// Reads an entry, and what its reader will ask for next, if that lies beside it.
    fn read_once(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, Miss> {
        let counters = &self.shared.counters;
        let first = match self.locate(ledger, entry)? {
            Place::InMemory(bytes) => {
                Counters::add(&counters.reads, 1);
                return Ok(bytes);
            }
            first @ Place::OnDisk(..) => first,
        };
        if let Some(bytes) = first.on_disk().and_then(|place| self.shared.ahead.take(ledger, entry, place)) {
            Counters::add(&counters.reads, 1);
            return Ok(bytes);
        }
        let window = self.shared.ahead.follow(ledger, entry);
        // What lies elsewhere is worth no waiting, and no looking for.
        let places = self.places_from(ledger, entry, first, EntryId(i64::MAX), window, goes_with);
        let entries = self.fetch(ledger, entry, &places)?;
        Counters::add(&counters.reads, 1);
        let ahead = entries.iter().zip(&places).zip(entry.0..).skip(1);
        let ahead = ahead.filter_map(|((bytes, place), id)| Some((EntryId(id), place.on_disk()?, bytes.clone())));
        self.shared.ahead.keep(ledger, ahead);
        entries.into_iter().next().ok_or(Miss::Moved)
    }

    /// Tries again what was recycled between the look-up and the read.
    fn retry<T>(&self, ledger: LedgerId, read: impl Fn() -> Result<T, Miss>) -> Result<T, BookieError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match read() {
                Err(Miss::Moved) if attempt < MAX_ATTEMPTS => {}
                Err(Miss::Moved) => {
                    let detail = "the entry moves faster than it can be read".into();
                    return Err(BookieError::ReadFailed { ledger, file: "log".into(), detail });
                }
                Err(Miss::Failed(error)) => return Err(error),
                Ok(read) => return Ok(read),
            }
        }
    }

    /// Where the entries behind `first` are, up to `last`, as long as all of them together are no more than `max_bytes` and each is wanted
    /// behind those before.
    fn places_from(
        &self,
        ledger: LedgerId,
        first: EntryId,
        place: Place,
        last: EntryId,
        max_bytes: usize,
        is_wanted: impl Fn(&[Place], &Place) -> bool,
    ) -> Vec<Place> {
        let mut bytes = place.len();
        // Whoever goes through a ledger finds most entries where the one before was, and needs no lock to look there. Should one have moved
        // since, reading it will tell.
        let mut table = self.table_behind(ledger, first, &place);
        let mut places = vec![place];
        let mut next = first.next();
        while next <= last && bytes < max_bytes {
            let beside = table.as_ref().and_then(|(stamp, table)| Some(Place::OnDisk(*stamp, table.get(next)?)));
            let place = match beside {
                Some(place) => place,
                None => {
                    let Ok(place) = self.locate(ledger, next) else { break };
                    table = self.table_behind(ledger, next, &place);
                    place
                }
            };
            bytes = bytes.saturating_add(place.len());
            if bytes > max_bytes || !is_wanted(&places, &place) {
                break;
            }
            places.push(place);
            next = next.next();
        }
        places
    }

    /// The index around the entry in the sealed segment of its place, if it is in memory.
    fn table_behind(&self, ledger: LedgerId, entry: EntryId, place: &Place) -> Option<(Stamp, SharedTable)> {
        let Place::OnDisk(stamp, _) = place else { return None };
        Some((*stamp, self.table_at_hand(ledger, entry, stamp)?))
    }

    fn table_at_hand(&self, ledger: LedgerId, entry: EntryId, stamp: &Stamp) -> Option<SharedTable> {
        match self.shared.tables.lock().find((stamp.generation, ledger), entry) {
            Known::Table(table) => Some(table),
            Known::Page(_) | Known::Nothing => None,
        }
    }

    /// Entries from `first` on up to `last`, at least one, no more than `max_bytes` beyond the first. Stops before the first entry that
    /// cannot be read. Entries that lie side by side are slices of one buffer.
    ///
    /// # Errors
    /// As [`BookieReader::read`], about `first`.
    pub fn read_many(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.retry(ledger, || {
            let place = self.locate(ledger, first)?;
            let places = self.places_from(ledger, first, place, last, max_bytes, |_, _| true);
            let entries = self.fetch(ledger, first, &places)?;
            Counters::add(&self.shared.counters.reads, entries.len() as u64);
            Ok(entries)
        })
    }

    /// The highest entry the bookie holds, [`EntryId::NONE`] if the ledger is empty.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`], [`BookieError::UnknownLedgerState`].
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.read_lac(ledger).map(|lac| lac.last_entry)
    }

    /// # Errors
    /// [`BookieError::NoLedger`], [`BookieError::UnknownLedgerState`].
    pub fn read_lac(&self, id: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        let state = self.shared.state.read();
        let Some(ledger) = state.ledgers.get(&id).filter(|ledger| !ledger.deleted) else {
            return Err(state.absence(id, EntryId::NONE));
        };
        Ok(LastAddConfirmed {
            explicit: ledger.explicit_lac.as_deref().cloned(),
            last_add_confirmed: ledger.lac(),
            last_entry: ledger.last,
        })
    }

    /// What a fence request is answered with, once the fence is durable.
    ///
    /// A last entry that is damaged is left out: whoever recovers the ledger asks for it, and is told then.
    ///
    /// # Errors
    /// As [`BookieReader::read`], about the last entry.
    pub fn fenced(&self, ledger: LedgerId) -> Result<Fenced, BookieError> {
        let lac = self.read_lac(ledger)?;
        let last_entry = match lac.last_entry {
            EntryId::NONE => None,
            last => match self.read(ledger, last) {
                Err(error) if error.is_loss() => None,
                read => Some(read?),
            },
        };
        Ok(Fenced { last_add_confirmed: lac.last_add_confirmed, last_entry })
    }

    /// All ledgers that are not deleted, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        let mut ids: Vec<LedgerId> = self.shared.state.read().ledgers().collect();
        ids.sort();
        ids
    }

    /// How far the log is; `None` while it has no segment. Never goes back.
    pub fn end(&self) -> Option<LogEnd> {
        let state = self.shared.state.read();
        let newest = state.segments.values().rev().find(|segment| segment.tier == Tier::Log)?;
        let Stamp { log, generation, .. } = newest.stamp;
        Some(LogEnd { log, segment: generation.0, sequence: newest.last_sequence })
    }

    /// Calls back once the log has gone on from `end`: at once if it has, else behind its next commit, on the thread of the commit, so that `call` must
    /// not block. Only the last one who asked is called.
    pub fn call_when_past(&self, end: Option<LogEnd>, call: impl FnOnce() + Send + 'static) {
        *self.shared.at_next_commit.lock() = Some(Box::new(call));
        // A commit may have become visible before there was anybody to call.
        if self.end() != end {
            self.shared.tell_of_commit();
        }
    }

    /// How long commits took since the bookie was opened, and what they held.
    pub fn commit_stats(&self) -> CommitStats {
        self.shared.commits.read()
    }

    /// Counts since the bookie was opened.
    pub fn stats(&self) -> Stats {
        use std::sync::atomic::Ordering::Relaxed;
        let counters = &self.shared.counters;
        let state = self.shared.state.read();
        let of = |tier| state.segments.values().filter(move |segment| segment.tier == tier);
        Stats {
            commits: counters.commits.load(Relaxed),
            syncs: counters.syncs.load(Relaxed),
            entries: counters.entries.load(Relaxed),
            entry_bytes: counters.entry_bytes.load(Relaxed),
            written_bytes: counters.written_bytes.load(Relaxed),
            reads: counters.reads.load(Relaxed),
            reads_from_disk: counters.reads_from_disk.load(Relaxed),
            damaged_reads: counters.damaged_reads.load(Relaxed),
            write_failures: counters.write_failures.load(Relaxed),
            queue_bytes: counters.queue_bytes.load(Relaxed),
            queue_requests: counters.queue_requests.load(Relaxed),
            ledgers: state.ledgers().count() as u64,
            segments: of(Tier::Log).count() as u64,
            free_segments: counters.free_segments.load(Relaxed),
            segment_bytes: of(Tier::Log).map(|segment| segment.file_bytes).sum(),
            sorted_segments: of(Tier::Sorted).count() as u64,
            sorted_bytes: of(Tier::Sorted).map(|segment| segment.file_bytes).sum(),
            live_bytes: state.segments.values().map(|segment| segment.live_bytes).sum(),
            read_only: counters.read_only.load(Relaxed) != 0,
        }
    }

    /// Begins a minor or major compaction as soon as no other runs, whatever the time and even if it is suspended or the disk is full. Returns
    /// at once; [`CompactionStatus`] tells when it has ended. One that is switched off ends without doing anything.
    pub fn compact(&self, kind: CompactionKind) {
        self.shared.compaction.force(kind);
    }

    /// From now on this kind of compaction does not run by itself, or does so again. One that runs ends after the merge in work.
    pub fn suspend_compaction(&self, kind: CompactionKind, suspended: bool) {
        self.shared.compaction.suspend(kind, suspended);
    }

    /// What compaction has done since the bookie was opened, and what it does now.
    pub fn compaction_status(&self) -> CompactionStatus {
        let reclaimed = self.shared.counters.reclaimed_by_deletion_bytes.load(Ordering::Relaxed);
        CompactionStatus { reclaimed_by_deletion_bytes: reclaimed, ..self.shared.compaction.status() }
    }

    /// An entry that was read ahead, if its place can be told without reading from the disk.
    pub(crate) fn ahead_at_hand(&self, ledger: LedgerId, entry: EntryId, place: &Candidate) -> Option<Bytes> {
        let (stamp, location) = match place {
            Candidate::InMemory(_) => return None,
            Candidate::At(stamp, location) => (stamp, *location),
            Candidate::Ask(stamp, _) => (stamp, self.table_at_hand(ledger, entry, stamp)?.get(entry)?),
        };
        self.shared.ahead.take(ledger, entry, (stamp.generation, location.offset))
    }

    fn locate(&self, ledger: LedgerId, entry: EntryId) -> Result<Place, Miss> {
        let candidates = self.shared.state.read().candidates(ledger, entry).map_err(Miss::Failed)?;
        for candidate in candidates {
            match candidate {
                Candidate::InMemory(bytes) => return Ok(Place::InMemory(bytes)),
                Candidate::At(stamp, location) => return Ok(Place::OnDisk(stamp, location)),
                Candidate::Ask(stamp, run) => {
                    let table = self.table(ledger, entry, &stamp, &run).map_err(|error| {
                        // Its segment may have been freed meanwhile, and its ledgers have moved before that.
                        let is_there = self.shared.place_of(stamp.generation).is_some();
                        if is_there { Miss::Failed(self.failed(ledger, stamp.generation, &error)) } else { Miss::Moved }
                    })?;
                    if let Some(location) = table.get(entry) {
                        return Ok(Place::OnDisk(stamp, location));
                    }
                }
            }
        }
        Err(Miss::Failed(self.shared.state.read().absence(ledger, entry)))
    }

    /// Reads the entries from `first` on at these places.
    fn fetch(&self, ledger: LedgerId, first: EntryId, places: &[Place]) -> Result<Vec<Bytes>, Miss> {
        let mut entries = Vec::with_capacity(places.len());
        while entries.len() < places.len() {
            let next = EntryId(first.0 + entries.len() as i64);
            let rest = &places[entries.len()..];
            let got = match &rest[0] {
                Place::InMemory(bytes) => {
                    entries.push(bytes.clone());
                    continue;
                }
                Place::OnDisk(stamp, location) => {
                    let together = side_by_side(rest);
                    self.read_from_disk(ledger, next, stamp, *location, &together)
                }
            };
            match got {
                Ok(got) => entries.extend(got),
                // The caller gets what there is, and asks for the rest later.
                Err(_) if !entries.is_empty() => break,
                Err(miss) => return Err(miss),
            }
        }
        Ok(entries)
    }

    /// At least the first of the entries, which lie one behind the other in one segment.
    fn read_from_disk(
        &self,
        ledger: LedgerId,
        first: EntryId,
        stamp: &Stamp,
        start: Location,
        locations: &[Location],
    ) -> Result<Vec<Bytes>, Miss> {
        let end = locations.iter().map(|location| location.end()).max().unwrap_or(start.end());
        let failed = |error: io::Error| self.failed(ledger, stamp.generation, &error);
        let useful: u64 = locations.iter().map(|location| location.end() - u64::from(location.offset)).sum();
        let is_sparse = useful < (end - u64::from(start.offset)) / 2;
        let read = || {
            Counters::add(&self.shared.counters.reads_from_disk, 1);
            self.read_span(stamp.generation, u64::from(start.offset), end)
        };
        let read = if is_sparse {
            self.shared.stretches.find_or_read(stamp.generation, u64::from(start.offset), start.end(), read)
        } else {
            read()
        };
        let (offset, block) = match read {
            Ok(read) => read,
            Err(_) if !self.is_still_there(ledger, first, stamp, start) => return Err(Miss::Moved),
            Err(error) => return Err(Miss::Failed(failed(error))),
        };
        let mut entries = Vec::with_capacity(locations.len());
        for (i, location) in locations.iter().enumerate() {
            let entry = EntryId(first.0 + i as i64);
            let at = (u64::from(location.offset) - offset) as usize;
            if is_record_of(block.get(at..).unwrap_or_default(), stamp, *location, ledger, entry) {
                let bytes = at + RECORD_HEAD_LEN..at + RECORD_HEAD_LEN + location.len as usize;
                // Mostly gaps: whoever keeps the entries must not keep those, too.
                let entry = if is_sparse { Bytes::copy_from_slice(&block[bytes]) } else { block.slice(bytes) };
                entries.push(entry);
                continue;
            }
            if !entries.is_empty() {
                break;
            }
            if !self.is_still_there(ledger, entry, stamp, *location) {
                return Err(Miss::Moved);
            }
            // What the page cache holds may be older than a direct write; only the disk itself is a witness.
            let again = self.read_directly(stamp.generation, u64::from(location.offset), location.end());
            let (from, block) = again.map_err(|error| Miss::Failed(failed(error)))?;
            let at = (u64::from(location.offset) - from) as usize;
            if is_record_of(block.get(at..).unwrap_or_default(), stamp, *location, ledger, entry) {
                let body = at + RECORD_HEAD_LEN;
                entries.push(Bytes::copy_from_slice(&block[body..body + location.len as usize]));
                break;
            }
            if !self.is_still_there(ledger, entry, stamp, *location) {
                return Err(Miss::Moved);
            }
            return Err(Miss::Failed(self.damaged(ledger, entry, stamp, *location)));
        }
        Ok(entries)
    }

    /// The bytes of a segment from `start`, or a little before, to `end`, and where they begin; fewer at the end of the file.
    fn read_span(&self, segment: SegmentId, start: u64, end: u64) -> io::Result<(u64, Bytes)> {
        if end - start < DIRECT_BYTES {
            let mut buf = vec![0; (end - start) as usize];
            let read = self.file(segment, OpenMode::Read)?.read_at(&mut buf, start)?;
            buf.truncate(read);
            return Ok((start, Bytes::from(buf)));
        }
        self.read_directly(segment, start, end)
    }

    /// The same, around the page cache.
    fn read_directly(&self, segment: SegmentId, start: u64, end: u64) -> io::Result<(u64, Bytes)> {
        let from = start / BLOCK as u64 * BLOCK as u64;
        let mut block = Block::to_fill((end - from).next_multiple_of(BLOCK as u64) as usize, &self.shared.blocks);
        let read = self.file(segment, OpenMode::Direct)?.read_at(block.as_mut(), from)?;
        block.resize(read);
        Ok((from, Bytes::from_owner(block)))
    }

    fn damaged(&self, ledger: LedgerId, entry: EntryId, stamp: &Stamp, location: Location) -> BookieError {
        Counters::add(&self.shared.counters.damaged_reads, 1);
        let path = self.path(stamp.generation);
        tracing::error!(%ledger, %entry, file = %path.display(), offset = location.offset, "entry is damaged");
        BookieError::Damaged {
            ledger,
            entry,
            file: path.display().to_string().into(),
            offset: u64::from(location.offset),
            detail: "the bytes do not match their checksum".into(),
        }
    }

    pub(crate) fn failed(&self, ledger: LedgerId, segment: SegmentId, error: &io::Error) -> BookieError {
        let file = self.path(segment).display().to_string().into();
        BookieError::ReadFailed { ledger, file, detail: error.to_string().into() }
    }

    fn is_still_there(&self, ledger: LedgerId, entry: EntryId, stamp: &Stamp, location: Location) -> bool {
        matches!(self.locate(ledger, entry), Ok(Place::OnDisk(now, at)) if now == *stamp && at == location)
    }

    fn path(&self, segment: SegmentId) -> PathBuf {
        self.shared.place_of(segment).map_or_else(|| PathBuf::from(file_name(segment)), |(_, path)| path)
    }

    fn file(&self, segment: SegmentId, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        {
            let mut files = self.shared.files.lock();
            if let Some(at) = files.iter().position(|open| (open.segment, open.mode) == (segment, mode)) {
                let found = files.remove(at).expect("the position was just found");
                let file = found.file.clone();
                files.push_back(found);
                return Ok(file);
            }
        }
        let file = self.shared.open_segment_file(segment, mode)?;
        let mut files = self.shared.files.lock();
        if files.len() >= MAX_OPEN_FILES {
            files.pop_front();
        }
        files.push_back(OpenFile { segment, mode, file: file.clone() });
        Ok(file)
    }

    /// A part of the run's table, or all of it: what has the entry, if the run has.
    fn table(&self, ledger: LedgerId, entry: EntryId, stamp: &Stamp, run: &SealedRun) -> io::Result<SharedTable> {
        let key = (stamp.generation, ledger);
        let read = |buf: &mut [u8], at| self.file(stamp.generation, OpenMode::Read)?.read_at(buf, at);
        let known = self.shared.tables.lock().find(key, entry);
        let page = match known {
            Known::Table(table) => return Ok(table),
            Known::Page(page) => Some(page),
            Known::Nothing if run.table_len() <= PAGE_BYTES => None,
            Known::Nothing => Pages::find(run, stamp, read)?.map(|pages| {
                let page = pages.of(entry);
                self.shared.tables.lock().keep_pages(key, pages);
                page
            }),
        };
        let mut part = None;
        if let Some(page) = &page {
            let mut bytes = [0; PAGE_BYTES];
            let len = read(&mut bytes[..page.len], page.at)?;
            part = Table::decode_page(&bytes[..len], run, page);
        }
        let (page, table) = match part {
            Some(part) => (page, Arc::new(part)),
            // It is short, or damaged.
            None => (None, Arc::new(self.load_table(ledger, stamp, run)?)),
        };
        self.shared.tables.lock().keep(key, page.as_ref(), table.clone());
        Ok(table)
    }

    /// The whole table, from the file.
    pub(crate) fn load_table(&self, ledger: LedgerId, stamp: &Stamp, run: &SealedRun) -> io::Result<Table> {
        let file = self.file(stamp.generation, OpenMode::Read)?;
        let mut bytes = vec![0; run.table_len()];
        let read = file.read_at(&mut bytes, run.table_at)?;
        if let Some(table) = Table::decode(&bytes[..read], run, stamp) {
            return Ok(table);
        }
        // The index is only a short cut: the commits say the same. Unless the segment was freed, and the file is another's.
        let (_, path) = self.shared.place_of(stamp.generation).ok_or(io::ErrorKind::NotFound)?;
        tracing::warn!(%ledger, file = %path.display(), offset = run.table_at, "index is damaged, scanning the segment");
        let file_bytes = file.len()?;
        let file = self.shared.open_segment_file(stamp.generation, OpenMode::Direct)?;
        let first_sequence = match self.shared.place_of(stamp.generation) {
            Some((Tier::Sorted, _)) => Some(1),
            _ => crate::open::read_header(&file)?.ok().map(|header| header.first_sequence),
        };
        let mut scanned = scan(&file, stamp, first_sequence, file_bytes)?;
        self.mark_damaged(stamp, &scanned.damaged);
        Ok(scanned.runs.remove(&ledger).map(|run| run.table).unwrap_or_default())
    }
}

impl Shared {
    /// `first_id`: the number of the next segment.
    pub(crate) fn new(config: BookieConfig, disk: Arc<dyn Disk>, sorted_disk: Arc<dyn Disk>, first_id: u64) -> Shared {
        Shared {
            ahead: ReadAhead::new(config.read_ahead_bytes / 2),
            stretches: Stretches::new(config.read_ahead_bytes / 2),
            tables: Mutex::new(Tables::new(config.index_cache_bytes)),
            config,
            disk,
            sorted_disk,
            next_id: AtomicU64::new(first_id),
            compaction: Control::default(),
            garbage: Garbage::default(),
            kept_for_copies: KeptForCopies::default(),
            at_next_commit: Mutex::default(),
            state: RwLock::new(LogState::new()),
            counters: Counters::default(),
            commits: CommitCounters::default(),
            gate: Gate::default(),
            files: Mutex::new(VecDeque::new()),
            blocks: Arc::default(),
        }
    }

    /// Calls who waits for the log to go on.
    pub(crate) fn tell_of_commit(&self) {
        let waiting = self.at_next_commit.lock().take();
        if let Some(call) = waiting {
            call();
        }
    }

    /// A number that no segment has.
    pub(crate) fn draw_id(&self) -> SegmentId {
        SegmentId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Every segment has a lower number.
    pub(crate) fn next_id(&self) -> SegmentId {
        SegmentId(self.next_id.load(Ordering::Relaxed))
    }

    /// No number below this one is drawn from now on.
    pub(crate) fn skip_ids_below(&self, id: u64) {
        self.next_id.fetch_max(id, Ordering::Relaxed);
    }

    /// The disk of a tier and the folder there.
    pub(crate) fn tier(&self, tier: Tier) -> (&Arc<dyn Disk>, &Path) {
        match tier {
            Tier::Log => (&self.disk, &self.config.folder),
            Tier::Sorted => (&self.sorted_disk, &self.config.sorted_folder),
        }
    }

    /// `None`: there is no such segment any more.
    pub(crate) fn place_of(&self, segment: SegmentId) -> Option<(Tier, PathBuf)> {
        let state = self.state.read();
        let segment = state.segments.get(&segment)?;
        Some((segment.tier, self.tier(segment.tier).1.join(segment.file_name())))
    }

    pub(crate) fn open_segment_file(&self, segment: SegmentId, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let (tier, path) = self.place_of(segment).ok_or(io::ErrorKind::NotFound)?;
        self.tier(tier).0.open(&path, mode)
    }

    /// The segment's file is about to become another one's.
    pub(crate) fn forget_segment(&self, segment: SegmentId) {
        self.files.lock().retain(|open| open.segment != segment);
        self.stretches.forget(segment);
        self.tables.lock().forget(segment);
    }
}

/// Why a read that looked possible was not.
enum Miss {
    /// The segment is not what it was when the entry was looked up.
    Moved,
    Failed(BookieError),
}

impl Place {
    fn on_disk(&self) -> Option<RecordPlace> {
        match self {
            Place::InMemory(_) => None,
            Place::OnDisk(stamp, location) => Some((stamp.generation, location.offset)),
        }
    }

    fn len(&self) -> usize {
        match self {
            Place::InMemory(bytes) => bytes.len(),
            Place::OnDisk(_, location) => location.len as usize,
        }
    }
}

impl Location {
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + (RECORD_HEAD_LEN as u64) + u64::from(self.len)
    }
}

/// Those of the places, from the first on, that one read may cover.
fn side_by_side(places: &[Place]) -> Vec<Location> {
    let location = |(at, place): (usize, &Place)| match place {
        Place::OnDisk(_, location) if at == 0 || goes_with(&places[..at], place) => Some(*location),
        Place::OnDisk(..) | Place::InMemory(_) => None,
    };
    places.iter().enumerate().map_while(location).collect()
}

/// Whether the read that covers these places may cover the next one, too.
fn goes_with(places: &[Place], next: &Place) -> bool {
    let (Some(Place::OnDisk(stamp, first)), Some(Place::OnDisk(_, last)), Place::OnDisk(other, next)) =
        (places.first(), places.last(), next)
    else {
        return false;
    };
    let is_near = u64::from(next.offset).checked_sub(last.end()).is_some_and(|gap| gap <= MAX_GAP_BYTES);
    other == stamp && is_near && next.end() - u64::from(first.offset) <= MAX_READ_BYTES
}

/// Is this the record of that entry, as it was written?
pub(crate) fn is_record_of(bytes: &[u8], stamp: &Stamp, location: Location, ledger: LedgerId, entry: EntryId) -> bool {
    let Some(head) = RecordHead::decode(bytes, stamp) else { return false };
    let Some(body) = bytes.get(RECORD_HEAD_LEN..RECORD_HEAD_LEN + location.len as usize) else { return false };
    head.kind == Kind::Entry
        && head.len == location.len
        && crc32c::crc32c(body) == head.body_crc
        && EntryHeader::decode(body).is_ok_and(|header| (header.ledger, header.entry) == (ledger, entry))
}
