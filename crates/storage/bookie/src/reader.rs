//! Reads entries from any thread, concurrently with the thread that writes the log, and defines the state that they
//! share.
//!
//! A read looks the entry up in the index of a *segment* (a file of the log, identified by its `SegmentStamp`), and
//! gets its bytes from a cache or from the file. Segments that compaction wrote form the *sorted tier*. A freed
//! segment's file may be *recycled* for a new segment during a read, which is then retried.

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
use crate::admission::AdmissionGate;
use crate::block::{Block, BlockPool};
use crate::commit_stats::{CommitCounters, CommitStats};
use crate::compaction::{CompactionControl, CompactionKind, CompactionStatus, Garbage};
use crate::copying::PinnedSegments;
use crate::format::{RECORD_HEAD_LEN, RecordHead, RecordKind, SegmentId, SegmentStamp};
use crate::index::{Location, PAGE_BYTES, Pages, SealedRun, Table};
use crate::index_cache::{Cache, CacheLookup, IndexCache};
use crate::read_ahead::{ReadAhead, RecordPosition};
use crate::scan::{Scanned, scan};
use crate::scheduler::{Account, Gate, ScheduledFile};
use crate::sealed_runs::SealedRuns;
use crate::space::Headroom;
use crate::span_cache::SpanCache;
use crate::state::{Candidate, LogState, SharedTable, Tier, file_name};
use crate::stats::{Counters, Stats};
use crate::summaries::LoadError;

/// The state shared by the log thread, the compactor and readers.
pub(crate) struct Shared {
    pub(crate) config: BookieConfig,
    /// The disk of the log.
    pub(crate) disk: Arc<dyn Disk>,
    /// The disk of the sorted tier; usually the same as `disk`.
    pub(crate) sorted_disk: Arc<dyn Disk>,
    /// The schedulers of the two disks, which are the same unless the tiers are separate.
    schedulers: [Arc<Gate>; 2],
    pub(crate) state: RwLock<LogState>,
    pub(crate) counters: Counters,
    pub(crate) commits: CommitCounters,
    /// Which adds are currently admitted, as set from outside the log.
    pub(crate) gate: AdmissionGate,
    pub(crate) headroom: Headroom,
    /// The id of the next segment of either tier. Ids are never reused.
    next_id: AtomicU64,
    pub(crate) compaction: CompactionControl,
    /// The files of freed segments that are still to be removed.
    pub(crate) garbage: Garbage,
    /// The segments that a running backup still has to copy.
    pub(crate) pinned_segments: PinnedSegments,
    /// A callback waiting for the log to advance. It is called after the next commit has become visible.
    pub(crate) at_next_commit: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    pub(crate) on_damaged_entry: std::sync::OnceLock<OnDamagedEntry>,
    /// Open segment files, the most recently used last.
    files: Mutex<VecDeque<OpenFile>>,
    /// Buffers for large reads.
    blocks: Arc<BlockPool>,
    tables: Mutex<IndexCache>,
    /// Pages of evicted runs, by segment and first ledger. It may be locked while `state` is.
    pub(crate) run_pages: Mutex<Cache<(), SealedRuns>>,
    pub(crate) read_ahead: ReadAhead,
    span_cache: SpanCache,
}

/// See [`Storage::watch_damaged_entries`](crate::Storage::watch_damaged_entries).
pub(crate) type OnDamagedEntry = Arc<dyn Fn(LedgerId, EntryId) + Send + Sync>;

/// A cached handle of a segment file.
struct OpenFile {
    segment: SegmentId,
    mode: OpenMode,
    tier: Tier,
    file: Arc<dyn DiskFile>,
}

const MAX_OPEN_FILES: usize = 64;
/// Entries with a gap of up to this many bytes between them are read together.
const MAX_GAP_BYTES: u64 = 8 << 10;
const MAX_READ_BYTES: u64 = 1 << 20;
/// Reads of at least this length bypass the page cache. A client that reads so much at once is reading a backlog, only
/// once, and the page cache would cost more CPU than everything else together. The kernel would also read ahead into
/// other ledgers, whose readers may use another replica. One full batch of a Pulsar producer is longer than this.
const DIRECT_BYTES: u64 = 64 << 10;
/// Replaces [`DIRECT_BYTES`] for a read that is mostly gaps, which readers of other ledgers can find in the page cache.
const SPARSE_DIRECT_BYTES: u64 = 128 << 10;
/// The maximum number of attempts of a read whose segment is recycled while it is being read.
pub(crate) const MAX_ATTEMPTS: usize = 4;

/// Where an entry was found.
enum EntrySource {
    InMemory(Bytes),
    OnDisk(SegmentStamp, Location),
}

/// What this bookie knows about the end of a ledger.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastAddConfirmed {
    /// The explicit LAC as the writer sent it, if it ever did.
    pub explicit: Option<Bytes>,
    /// The highest known LAC, either explicit or from the headers of entries.
    pub last_add_confirmed: EntryId,
    /// The highest entry the bookie holds.
    pub last_entry: EntryId,
}

/// The position of a log's last durable commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEnd {
    /// The number that identifies the log.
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
    pub(crate) account: Account,
}

impl std::fmt::Debug for BookieReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BookieReader").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl BookieReader {
    /// Returns a reader whose disk time is charged to `account`, instead of to [`IoClass::Read`](crate::IoClass) without a
    /// tenant.
    #[must_use]
    pub fn on_behalf_of(self, account: impl Into<Account>) -> BookieReader {
        BookieReader { account: account.into(), ..self }
    }

    /// Returns the whole entry. Its checksum is verified if it is read from disk.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`] (unknown or deleted), [`BookieError::NoEntry`], [`BookieError::Corrupt`],
    /// [`BookieError::InDoubt`], [`BookieError::UnknownLedgerState`], [`BookieError::ReadFailed`].
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.retry(ledger, || self.read_once(ledger, entry))
    }

    /// Reads an entry and, for a sequential reader, reads ahead the following entries that are close to it on disk.
    fn read_once(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, ReadAttemptError> {
        let counters = &self.shared.counters;
        let first = match self.locate(ledger, entry)? {
            EntrySource::InMemory(bytes) => {
                Counters::add(&counters.reads, 1);
                return Ok(bytes);
            }
            first @ EntrySource::OnDisk(..) => first,
        };
        if let Some(bytes) = first.on_disk().and_then(|source| self.shared.read_ahead.take(ledger, entry, source)) {
            Counters::add(&counters.reads, 1);
            return Ok(bytes);
        }
        let window = self.shared.read_ahead.window_for_miss(ledger, entry);
        // Read ahead only what the same disk read covers. Entries elsewhere do not justify a lookup or extra latency.
        let sources = self.locate_range(ledger, entry, first, EntryId(i64::MAX), window, can_coalesce);
        let entries = self.fetch(ledger, entry, &sources)?;
        Counters::add(&counters.reads, 1);
        let ahead = entries.iter().zip(&sources).zip(entry.0..).skip(1);
        let ahead = ahead.filter_map(|((bytes, source), id)| Some((EntryId(id), source.on_disk()?, bytes.clone())));
        self.shared.read_ahead.insert(ledger, ahead);
        entries.into_iter().next().ok_or(ReadAttemptError::Moved)
    }

    /// Retries a read whose segment was recycled between the lookup and the read.
    fn retry<T>(&self, ledger: LedgerId, read: impl Fn() -> Result<T, ReadAttemptError>) -> Result<T, BookieError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match read() {
                Err(ReadAttemptError::Moved) if attempt < MAX_ATTEMPTS => {}
                Err(ReadAttemptError::Moved) => {
                    let detail = "the entry's segment was recycled during every attempt to read it".into();
                    return Err(BookieError::ReadFailed { ledger, file: "log".into(), detail });
                }
                Err(ReadAttemptError::Failed(error)) => return Err(self.note_loss(error)),
                Ok(read) => return Ok(read),
            }
        }
    }

    /// Locates the entries from `first` up to `last`, stopping before their total size exceeds `max_bytes` or at the
    /// first entry that `is_wanted` rejects.
    fn locate_range(
        &self,
        ledger: LedgerId,
        first: EntryId,
        source: EntrySource,
        last: EntryId,
        max_bytes: usize,
        is_wanted: impl Fn(&[EntrySource], &EntrySource) -> bool,
    ) -> Vec<EntrySource> {
        let mut bytes = source.len();
        // Most entries are in the same index table as their predecessor, and a lookup there needs no lock. If an entry
        // has moved since, the read detects that.
        let mut table = self.cached_table_for_source(ledger, first, &source);
        let mut sources = vec![source];
        let mut next = first.next();
        while next <= last && bytes < max_bytes {
            let beside = table.as_ref().and_then(|(stamp, table)| Some(EntrySource::OnDisk(*stamp, table.get(next)?)));
            let source = match beside {
                Some(source) => source,
                None => {
                    let Ok(source) = self.locate(ledger, next) else { break };
                    table = self.cached_table_for_source(ledger, next, &source);
                    source
                }
            };
            bytes = bytes.saturating_add(source.len());
            if bytes > max_bytes || !is_wanted(&sources, &source) {
                break;
            }
            sources.push(source);
            next = next.next();
        }
        sources
    }

    /// Returns the cached index table that covers the entry in its sealed segment, if there is one.
    fn cached_table_for_source(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        source: &EntrySource,
    ) -> Option<(SegmentStamp, SharedTable)> {
        let EntrySource::OnDisk(stamp, _) = source else { return None };
        Some((*stamp, self.cached_table(ledger, entry, stamp)?))
    }

    fn cached_table(&self, ledger: LedgerId, entry: EntryId, stamp: &SegmentStamp) -> Option<SharedTable> {
        match self.shared.tables.lock().find((stamp.generation, ledger), entry) {
            CacheLookup::Table(table) => Some(table),
            CacheLookup::Page(_) | CacheLookup::Miss => None,
        }
    }

    /// Returns the entries from `first` up to `last`: at least one, and further ones while the total stays within
    /// `max_bytes`. Stops before the first entry that cannot be read. Entries that are adjacent on disk are slices of
    /// one buffer.
    ///
    /// # Errors
    /// Those of [`BookieReader::read`], for the entry `first`.
    pub fn read_many(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.retry(ledger, || {
            let source = self.locate(ledger, first)?;
            let sources = self.locate_range(ledger, first, source, last, max_bytes, |_, _| true);
            let entries = self.fetch(ledger, first, &sources)?;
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

    /// Returns the ledger's LAC and its highest stored entry, without reading from disk.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`], [`BookieError::UnknownLedgerState`].
    pub fn read_lac(&self, id: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        let state = self.shared.state.read();
        let Some(ledger) = state.ledgers.get(&id).filter(|ledger| !ledger.deleted) else {
            return Err(state.missing_entry_error(id, EntryId::NONE));
        };
        Ok(LastAddConfirmed {
            explicit: ledger.explicit_lac.as_deref().cloned(),
            last_add_confirmed: ledger.lac(),
            last_entry: ledger.last,
        })
    }

    /// Builds the response to a fence request, once the fence is durable.
    ///
    /// A corrupt last entry is omitted: the client that recovers the ledger will read it and get the error then.
    ///
    /// # Errors
    /// Those of [`BookieReader::read`], for the last entry.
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

    /// Returns the end of the log, or `None` while it has no segment. The end never moves backwards.
    pub fn end(&self) -> Option<LogEnd> {
        let state = self.shared.state.read();
        let newest = state.segments.values().rev().find(|segment| segment.tier == Tier::Log)?;
        let SegmentStamp { log, generation, .. } = newest.stamp;
        Some(LogEnd { log, segment: generation.0, sequence: newest.last_sequence })
    }

    /// Calls `call` once the log has advanced past `end`: immediately if it already has, otherwise after the next
    /// commit, on the committing thread. `call` must therefore not block. Only the most recently registered callback is
    /// called.
    pub fn call_when_past(&self, end: Option<LogEnd>, call: impl FnOnce() + Send + 'static) {
        *self.shared.at_next_commit.lock() = Some(Box::new(call));
        // A commit may have become visible before the callback was registered.
        if self.end() != end {
            self.shared.notify_commit();
        }
    }

    /// Returns the latencies and sizes of the commits since the bookie was opened.
    pub fn commit_stats(&self) -> CommitStats {
        self.shared.commits.read()
    }

    /// Returns the counters since the bookie was opened.
    pub fn stats(&self) -> Stats {
        use std::sync::atomic::Ordering::Relaxed;
        let counters = &self.shared.counters;
        let cached_bytes = self.shared.read_ahead.bytes() + self.shared.span_cache.bytes();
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
            stored_entries: state.ledgers.values().filter(|one| !one.deleted).map(|one| one.entries).sum(),
            read_cache_bytes: (cached_bytes + state.recent.bytes()) as u64,
            segments: of(Tier::Log).count() as u64,
            free_segments: counters.free_segments.load(Relaxed),
            segment_bytes: of(Tier::Log).map(|segment| segment.file_bytes).sum(),
            sorted_segments: of(Tier::Sorted).count() as u64,
            sorted_bytes: of(Tier::Sorted).map(|segment| segment.file_bytes).sum(),
            live_bytes: state.segments.values().map(|segment| segment.live.bytes()).sum(),
            read_only: counters.read_only.load(Relaxed) != 0,
        }
    }

    /// Forces a minor or major compaction as soon as no other is running, even if it is not due, is suspended or the
    /// disk is full. Returns immediately; [`CompactionStatus`] shows when it has ended. A disabled compaction ends
    /// without doing anything.
    pub fn compact(&self, kind: CompactionKind) {
        self.shared.compaction.force(kind);
    }

    /// Suspends or resumes automatic compaction of this kind. A running compaction ends after its current merge.
    pub fn suspend_compaction(&self, kind: CompactionKind, suspended: bool) {
        self.shared.compaction.suspend(kind, suspended);
    }

    /// Returns what compaction has done since the bookie was opened, and what it is doing now.
    pub fn compaction_status(&self) -> CompactionStatus {
        let reclaimed = self.shared.counters.reclaimed_by_deletion_bytes.load(Ordering::Relaxed);
        CompactionStatus { reclaimed_by_deletion_bytes: reclaimed, ..self.shared.compaction.status() }
    }

    /// Returns an entry from the read-ahead cache, if its location is known without reading from disk.
    pub(crate) fn take_read_ahead(&self, ledger: LedgerId, entry: EntryId, source: &Candidate) -> Option<Bytes> {
        let (stamp, location) = match source {
            Candidate::InMemory(_) => return None,
            Candidate::At(stamp, location) => (stamp, *location),
            Candidate::InSealedRun(stamp, _) => (stamp, self.cached_table(ledger, entry, stamp)?.get(entry)?),
        };
        self.shared.read_ahead.take(ledger, entry, (stamp.generation, location.offset))
    }

    fn locate(&self, ledger: LedgerId, entry: EntryId) -> Result<EntrySource, ReadAttemptError> {
        loop {
            if let Some(source) = self.locate_once(ledger, entry)? {
                return Ok(source);
            }
        }
    }

    /// Returns `None` if a candidate was [outdated](LoadError::Outdated).
    fn locate_once(&self, ledger: LedgerId, entry: EntryId) -> Result<Option<EntrySource>, ReadAttemptError> {
        for candidate in self.candidates(ledger, entry).map_err(ReadAttemptError::Failed)? {
            match candidate {
                Candidate::InMemory(bytes) => return Ok(Some(EntrySource::InMemory(bytes))),
                Candidate::At(stamp, location) => return Ok(Some(EntrySource::OnDisk(stamp, location))),
                Candidate::InSealedRun(stamp, run) => {
                    let failed = |error: io::Error| {
                        // If the ledger has been deleted or moved meanwhile, the next attempt finds that out.
                        if !self.shared.state.read().is_read_from(ledger, stamp.generation) {
                            return ReadAttemptError::Moved;
                        }
                        ReadAttemptError::Failed(self.failed(ledger, stamp.generation, &error))
                    };
                    let run = match self.load_run(ledger, &stamp, run) {
                        Ok(Some(run)) if run.covers(entry) => run,
                        Ok(_) => continue,
                        Err(LoadError::Outdated) => return Ok(None),
                        Err(LoadError::Failed(error)) => return Err(failed(error)),
                    };
                    let table = self.table(ledger, entry, &stamp, &run).map_err(failed)?;
                    if let Some(location) = table.get(entry) {
                        return Ok(Some(EntrySource::OnDisk(stamp, location)));
                    }
                }
            }
        }
        Err(ReadAttemptError::Failed(self.shared.state.read().missing_entry_error(ledger, entry)))
    }

    /// Reads the entries from `first` on from the given sources.
    fn fetch(&self, ledger: LedgerId, first: EntryId, sources: &[EntrySource]) -> Result<Vec<Bytes>, ReadAttemptError> {
        let mut entries = Vec::with_capacity(sources.len());
        while entries.len() < sources.len() {
            let next = EntryId(first.0 + entries.len() as i64);
            let rest = &sources[entries.len()..];
            let got = match &rest[0] {
                EntrySource::InMemory(bytes) => {
                    entries.push(bytes.clone());
                    continue;
                }
                EntrySource::OnDisk(stamp, location) => {
                    let together = coalesced_locations(rest);
                    self.read_from_disk(ledger, next, stamp, *location, &together)
                }
            };
            match got {
                Ok(got) => entries.extend(got),
                // Return the entries read so far; the caller requests the rest later.
                Err(error) if !entries.is_empty() => {
                    // It may ask another bookie, so no later read is sure to find the damage.
                    if matches!(error, ReadAttemptError::Failed(BookieError::Corrupt { .. })) {
                        self.note_damage(ledger, next);
                    }
                    break;
                }
                Err(miss) => return Err(miss),
            }
        }
        Ok(entries)
    }

    /// Reads consecutive entries from one segment. Returns at least the first.
    fn read_from_disk(
        &self,
        ledger: LedgerId,
        first: EntryId,
        stamp: &SegmentStamp,
        start: Location,
        locations: &[Location],
    ) -> Result<Vec<Bytes>, ReadAttemptError> {
        let end = locations.iter().map(|location| location.end()).max().unwrap_or(start.end());
        let failed = |error: io::Error| self.failed(ledger, stamp.generation, &error);
        let useful: u64 = locations.iter().map(|location| location.end() - u64::from(location.offset)).sum();
        let is_sparse = useful < (end - u64::from(start.offset)) / 2;
        let direct_bytes = if is_sparse { SPARSE_DIRECT_BYTES } else { DIRECT_BYTES };
        let read = || {
            Counters::add(&self.shared.counters.reads_from_disk, 1);
            let from = u64::from(start.offset);
            if end - from < direct_bytes {
                self.read_buffered(stamp.generation, from, end)
            } else {
                self.read_directly(stamp.generation, from, end)
            }
        };
        let read = if is_sparse {
            self.shared.span_cache.find_or_read(stamp.generation, u64::from(start.offset), start.end(), read)
        } else {
            read()
        };
        let (offset, block) = match read {
            Ok(read) => read,
            Err(_) if !self.is_still_there(ledger, first, stamp, start) => return Err(ReadAttemptError::Moved),
            Err(error) => return Err(ReadAttemptError::Failed(failed(error))),
        };
        let mut entries = Vec::with_capacity(locations.len());
        for (i, location) in locations.iter().enumerate() {
            let entry = EntryId(first.0 + i as i64);
            let at = (u64::from(location.offset) - offset) as usize;
            if is_record_of(block.get(at..).unwrap_or_default(), stamp, *location, ledger, entry) {
                let bytes = at + RECORD_HEAD_LEN..at + RECORD_HEAD_LEN + location.len as usize;
                // If the buffer is mostly gaps, copy the entry, so that holding it does not keep the whole buffer
                // alive.
                let entry = if is_sparse { Bytes::copy_from_slice(&block[bytes]) } else { block.slice(bytes) };
                entries.push(entry);
                continue;
            }
            if !entries.is_empty() {
                // A cached span may just end here. The next read begins with this entry, and tells if it is corrupt.
                break;
            }
            if !self.is_still_there(ledger, entry, stamp, *location) {
                return Err(ReadAttemptError::Moved);
            }
            // The page cache may be older than a direct write, so confirm the corruption with a direct read.
            let (from, block) = match self.read_directly(stamp.generation, u64::from(location.offset), location.end()) {
                Ok(read) => read,
                Err(_) if !self.is_still_there(ledger, entry, stamp, *location) => return Err(ReadAttemptError::Moved),
                Err(error) => return Err(ReadAttemptError::Failed(failed(error))),
            };
            let at = (u64::from(location.offset) - from) as usize;
            if is_record_of(block.get(at..).unwrap_or_default(), stamp, *location, ledger, entry) {
                let body = at + RECORD_HEAD_LEN;
                entries.push(Bytes::copy_from_slice(&block[body..body + location.len as usize]));
                break;
            }
            if !self.is_still_there(ledger, entry, stamp, *location) {
                return Err(ReadAttemptError::Moved);
            }
            return Err(ReadAttemptError::Failed(self.report_corrupt_entry(ledger, entry, stamp, *location)));
        }
        Ok(entries)
    }

    /// Reads a segment from `start` to `end` through the page cache. Returns the start offset and the bytes, which
    /// are fewer at the end of the file.
    fn read_buffered(&self, segment: SegmentId, start: u64, end: u64) -> io::Result<(u64, Bytes)> {
        let mut buf = vec![0; (end - start) as usize];
        let read = self.file(segment, OpenMode::Read)?.read_at(&mut buf, start)?;
        buf.truncate(read);
        Ok((start, Bytes::from(buf)))
    }

    /// Like [`BookieReader::read_buffered`], but bypasses the page cache, and may start slightly earlier.
    fn read_directly(&self, segment: SegmentId, start: u64, end: u64) -> io::Result<(u64, Bytes)> {
        let from = start / BLOCK as u64 * BLOCK as u64;
        let mut block = Block::to_fill((end - from).next_multiple_of(BLOCK as u64) as usize, &self.shared.blocks);
        let read = self.file(segment, OpenMode::Direct)?.read_at(block.as_mut(), from)?;
        block.resize(read);
        Ok((from, Bytes::from_owner(block)))
    }

    /// Returns the error, after telling the watcher of damaged entries if it is a loss.
    pub(crate) fn note_loss(&self, error: BookieError) -> BookieError {
        if let BookieError::Corrupt { ledger, entry, .. } | BookieError::InDoubt { ledger, entry, .. } = error {
            self.note_damage(ledger, entry);
        }
        error
    }

    fn note_damage(&self, ledger: LedgerId, entry: EntryId) {
        if let Some(watch) = self.shared.on_damaged_entry.get() {
            watch(ledger, entry);
        }
    }

    fn report_corrupt_entry(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        stamp: &SegmentStamp,
        location: Location,
    ) -> BookieError {
        Counters::add(&self.shared.counters.damaged_reads, 1);
        let path = self.path(stamp.generation);
        tracing::error!(%ledger, %entry, file = %path.display(), offset = location.offset, "entry is corrupt");
        BookieError::Corrupt {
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

    fn is_still_there(&self, ledger: LedgerId, entry: EntryId, stamp: &SegmentStamp, location: Location) -> bool {
        matches!(self.locate(ledger, entry), Ok(EntrySource::OnDisk(now, at)) if now == *stamp && at == location)
    }

    fn path(&self, segment: SegmentId) -> PathBuf {
        self.shared.segment_path(segment).map_or_else(|| PathBuf::from(file_name(segment)), |(_, path)| path)
    }

    /// Returns a segment's file, which stays open for further reads.
    pub(crate) fn file(&self, segment: SegmentId, mode: OpenMode) -> io::Result<ScheduledFile> {
        {
            let mut files = self.shared.files.lock();
            if let Some(at) = files.iter().position(|open| (open.segment, open.mode) == (segment, mode)) {
                let found = files.remove(at).expect("the position was just found");
                let file = self.shared.scheduled(found.tier, found.file.clone(), self.account);
                files.push_back(found);
                return Ok(file);
            }
        }
        let (tier, file) = self.shared.open_segment_file(segment, mode)?;
        let mut files = self.shared.files.lock();
        if files.len() >= MAX_OPEN_FILES {
            files.pop_front();
        }
        files.push_back(OpenFile { segment, mode, tier, file: file.clone() });
        drop(files);
        // If the segment was freed while its file was being opened, the cached handle would keep its disk space in use.
        if !self.shared.state.read().segments.contains_key(&segment) {
            self.shared.forget_segment(segment);
        }
        Ok(self.shared.scheduled(tier, file, self.account))
    }

    /// Opens a segment's file for direct I/O, for the caller alone.
    pub(crate) fn own_file(&self, segment: SegmentId) -> io::Result<Arc<dyn DiskFile>> {
        let (tier, file) = self.shared.open_segment_file(segment, OpenMode::Direct)?;
        Ok(self.shared.scheduled(tier, file, self.account).shared())
    }

    /// Returns the run's table, or the page of it that holds the entry if the run does.
    fn table(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        stamp: &SegmentStamp,
        run: &SealedRun,
    ) -> io::Result<SharedTable> {
        let key = (stamp.generation, ledger);
        let read = |buf: &mut [u8], at| self.file(stamp.generation, OpenMode::Read)?.read_at(buf, at);
        let known = self.shared.tables.lock().find(key, entry);
        let page = match known {
            CacheLookup::Table(table) => return Ok(table),
            CacheLookup::Page(page) => Some(page),
            CacheLookup::Miss if run.table_len() <= PAGE_BYTES => None,
            CacheLookup::Miss => Pages::find(run, stamp, read)?.map(|pages| {
                let page = pages.page_for(entry);
                self.shared.tables.lock().insert_pages(key, pages);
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
            // The table is short or corrupt.
            None => (None, Arc::new(self.load_table(ledger, stamp, run)?)),
        };
        self.shared.tables.lock().insert(key, page.as_ref(), table.clone());
        Ok(table)
    }

    /// Loads a whole table from the segment file.
    pub(crate) fn load_table(&self, ledger: LedgerId, stamp: &SegmentStamp, run: &SealedRun) -> io::Result<Table> {
        let file = self.file(stamp.generation, OpenMode::Read)?;
        let mut bytes = vec![0; run.table_len()];
        let read = file.read_at(&mut bytes, run.table_at)?;
        if let Some(table) = Table::decode(&bytes[..read], run, stamp) {
            return Ok(table);
        }
        let mut scanned = self.scan_instead_of_index(stamp)?;
        self.mark_corrupt(stamp, &scanned.corrupt);
        Ok(scanned.runs.remove(&ledger).map(|run| run.table).unwrap_or_default())
    }

    /// Reads the commits of a sealed segment whose index is corrupt. Fails if the segment has been freed.
    pub(crate) fn scan_instead_of_index(&self, stamp: &SegmentStamp) -> io::Result<Scanned> {
        let (tier, path) = self.shared.segment_path(stamp.generation).ok_or(io::ErrorKind::NotFound)?;
        tracing::warn!(file = %path.display(), "segment index is corrupt; scanning the segment instead");
        let file = self.own_file(stamp.generation)?;
        let first_sequence = match tier {
            Tier::Sorted => Some(1),
            Tier::Log => crate::open::read_header(&file)?.ok().map(|header| header.first_sequence),
        };
        let mut scanned = scan(&file, stamp, first_sequence, file.len()?)?;
        let state = self.shared.state.read();
        // The file may have been recycled during the scan, and the entries that were overwritten would seem absent.
        if !state.segments.contains_key(&stamp.generation) {
            return Err(io::ErrorKind::NotFound.into());
        }
        scanned.corrupt.extend(state.lost_tail(stamp.generation, scanned.end));
        Ok(scanned)
    }
}

impl Shared {
    /// `first_id` is the id of the next segment.
    pub(crate) fn new(config: BookieConfig, disk: Arc<dyn Disk>, sorted_disk: Arc<dyn Disk>, first_id: u64) -> Shared {
        let of_log = Arc::<Gate>::default();
        Shared {
            schedulers: [of_log.clone(), if config.compaction.sort_immediately { Arc::default() } else { of_log }],
            read_ahead: ReadAhead::new(config.read_ahead_bytes / 2),
            span_cache: SpanCache::new(config.read_ahead_bytes / 2),
            tables: Mutex::new(IndexCache::new(config.index_cache_bytes)),
            run_pages: Mutex::new(Cache::new(config.half_of_summary_bytes())),
            config,
            disk,
            sorted_disk,
            next_id: AtomicU64::new(first_id),
            on_damaged_entry: Default::default(),
            compaction: CompactionControl::default(),
            garbage: Garbage::default(),
            pinned_segments: PinnedSegments::default(),
            at_next_commit: Mutex::default(),
            state: RwLock::new(LogState::new()),
            counters: Counters::default(),
            commits: CommitCounters::default(),
            gate: AdmissionGate::default(),
            headroom: Headroom::default(),
            files: Mutex::new(VecDeque::new()),
            blocks: Arc::new(BlockPool::for_reads()),
        }
    }

    /// Calls the callback that waits for the log to advance, if any.
    pub(crate) fn notify_commit(&self) {
        let waiting = self.at_next_commit.lock().take();
        if let Some(call) = waiting {
            call();
        }
    }

    /// Allocates an unused segment id.
    pub(crate) fn allocate_id(&self) -> SegmentId {
        SegmentId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns an id that is higher than that of every existing segment.
    pub(crate) fn next_id(&self) -> SegmentId {
        SegmentId(self.next_id.load(Ordering::Relaxed))
    }

    /// Ensures that no id below `id` is allocated from now on.
    pub(crate) fn skip_ids_below(&self, id: u64) {
        self.next_id.fetch_max(id, Ordering::Relaxed);
    }

    /// Returns the disk and the directory of a tier.
    pub(crate) fn tier(&self, tier: Tier) -> (&Arc<dyn Disk>, &Path) {
        match tier {
            Tier::Log => (&self.disk, &self.config.folder),
            Tier::Sorted => (&self.sorted_disk, &self.config.sorted_folder),
        }
    }

    pub(crate) fn scheduler(&self, tier: Tier) -> &Arc<Gate> {
        &self.schedulers[tier as usize]
    }

    /// Makes the reads and writes of a file in this tier wait for their turn.
    pub(crate) fn scheduled(&self, tier: Tier, file: Arc<dyn DiskFile>, account: impl Into<Account>) -> ScheduledFile {
        ScheduledFile { file, gate: self.scheduler(tier).clone(), account: account.into() }
    }

    pub(crate) fn reader(self: &Arc<Shared>, account: impl Into<Account>) -> BookieReader {
        BookieReader { shared: self.clone(), account: account.into() }
    }

    /// Returns the tier and path of a segment, or `None` if the segment no longer exists.
    pub(crate) fn segment_path(&self, segment: SegmentId) -> Option<(Tier, PathBuf)> {
        let state = self.state.read();
        let segment = state.segments.get(&segment)?;
        Some((segment.tier, self.tier(segment.tier).1.join(segment.file_name())))
    }

    /// The file is not scheduled.
    pub(crate) fn open_segment_file(&self, id: SegmentId, mode: OpenMode) -> io::Result<(Tier, Arc<dyn DiskFile>)> {
        let (tier, path) = self.segment_path(id).ok_or(io::ErrorKind::NotFound)?;
        Ok((tier, self.tier(tier).0.open(&path, mode)?))
    }

    /// Drops the segment's open files and cached data, because its file is about to be reused or removed.
    pub(crate) fn forget_segment(&self, segment: SegmentId) {
        self.files.lock().retain(|open| open.segment != segment);
        self.span_cache.forget(segment);
        self.tables.lock().forget(segment);
        self.run_pages.lock().forget(segment);
    }
}

/// Why one attempt to read an entry failed.
enum ReadAttemptError {
    /// The entry was moved or deleted after it was looked up, so its segment may have been freed or recycled.
    Moved,
    Failed(BookieError),
}

impl EntrySource {
    fn on_disk(&self) -> Option<RecordPosition> {
        match self {
            EntrySource::InMemory(_) => None,
            EntrySource::OnDisk(stamp, location) => Some((stamp.generation, location.offset)),
        }
    }

    fn len(&self) -> usize {
        match self {
            EntrySource::InMemory(bytes) => bytes.len(),
            EntrySource::OnDisk(_, location) => location.len as usize,
        }
    }
}

impl Location {
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + (RECORD_HEAD_LEN as u64) + u64::from(self.len)
    }
}

/// Returns the locations of the leading entries that one disk read can cover.
fn coalesced_locations(sources: &[EntrySource]) -> Vec<Location> {
    let location = |(at, source): (usize, &EntrySource)| match source {
        EntrySource::OnDisk(_, location) if at == 0 || can_coalesce(&sources[..at], source) => Some(*location),
        EntrySource::OnDisk(..) | EntrySource::InMemory(_) => None,
    };
    sources.iter().enumerate().map_while(location).collect()
}

/// Whether the disk read that covers `sources` can also cover `next`.
fn can_coalesce(sources: &[EntrySource], next: &EntrySource) -> bool {
    let (Some(EntrySource::OnDisk(stamp, first)), Some(EntrySource::OnDisk(_, last)), EntrySource::OnDisk(other, next)) =
        (sources.first(), sources.last(), next)
    else {
        return false;
    };
    let is_near = u64::from(next.offset).checked_sub(last.end()).is_some_and(|gap| gap <= MAX_GAP_BYTES);
    other == stamp && is_near && next.end() - u64::from(first.offset) <= MAX_READ_BYTES
}

/// Whether `bytes` begin with the intact record of this entry.
pub(crate) fn is_record_of(
    bytes: &[u8],
    stamp: &SegmentStamp,
    location: Location,
    ledger: LedgerId,
    entry: EntryId,
) -> bool {
    let Some(head) = RecordHead::decode(bytes, stamp) else { return false };
    let Some(body) = bytes.get(RECORD_HEAD_LEN..RECORD_HEAD_LEN + location.len as usize) else { return false };
    head.kind == RecordKind::Entry
        && head.len == location.len
        && checksum::of_payload(body) == head.body_crc
        && EntryHeader::decode(body).is_ok_and(|header| (header.ledger, header.entry) == (ledger, entry))
}
