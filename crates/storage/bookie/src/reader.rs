//! Reads entries from any thread, concurrently with the thread that writes the log, and defines the state that they
//! share.
//!
//! A read looks the entry up in the index of a *segment* (a file of the log), and gets its bytes from a cache or from the
//! file. The lookup returns a [`SegmentHandle`], so a deletion or a merge during the read does not affect it. Segments
//! that compaction wrote form the *sorted tier*.

mod locating;
mod stretch;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bookkeeper_proto::{BookieError, EntryHeader, EntryId, Fenced, LedgerId};
use bytes::Bytes;
use disk::{Disk, DiskFile, OpenMode};
use parking_lot::Mutex;

use self::locating::Wish;
use crate::BookieConfig;
use crate::admission::AdmissionGate;
use crate::commit_stats::{CommitCounters, CommitStats};
use crate::compaction::{CompactionControl, CompactionKind, CompactionStatus, Garbage};
use crate::format::{RECORD_HEAD_LEN, RecordHead, RecordKind, SegmentId, SegmentStamp};
use crate::index::{Location, PAGE_BYTES, Pages, SealedRun, Table};
use crate::index_cache::{Cache, CacheLookup, IndexCache};
use crate::scan::{Scanned, scan};
use crate::scheduler::{Account, Gate, ScheduledFile};
use crate::sealed_runs::SealedRuns;
use crate::segment_file::{OpenFiles, SegmentHandle};
use crate::space::Headroom;
use crate::span_cache::{Record, SpanCache, Stretch};
use crate::state::{Candidate, SharedTable, Tier};
use crate::state_machine::{Changes, StateLock};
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
    pub(crate) state: StateLock,
    /// What the compactor has asked the log to change in `state`.
    pub(crate) changes: Changes,
    pub(crate) counters: Counters,
    pub(crate) commits: CommitCounters,
    /// Which adds are currently admitted, as set from outside the log.
    pub(crate) gate: AdmissionGate,
    pub(crate) headroom: Headroom,
    /// The id of the next segment of either tier. Ids are never reused.
    next_id: AtomicU64,
    pub(crate) compaction: Arc<CompactionControl>,
    /// The files of freed segments that are still to be removed.
    pub(crate) garbage: Garbage,
    /// A callback waiting for the log to advance. It is called after the next commit has become visible.
    pub(crate) at_next_commit: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    pub(crate) on_damaged_entry: std::sync::OnceLock<OnDamagedEntry>,
    pub(crate) open_files: OpenFiles,
    tables: Mutex<IndexCache>,
    /// Pages of evicted runs, by segment and first ledger. It may be locked while `state` is.
    pub(crate) run_pages: Mutex<Cache<(), SealedRuns>>,
    pub(crate) spans: Mutex<SpanCache>,
}

/// See [`Storage::watch_damaged_entries`](crate::Storage::watch_damaged_entries).
pub(crate) type OnDamagedEntry = Arc<dyn Fn(LedgerId, EntryId) + Send + Sync>;

/// What is read ahead for a client that reads a ledger in order, one entry at a time.
const READ_AHEAD_BYTES: usize = 512 << 10;

/// Where an entry was found.
enum EntrySource {
    InMemory(Bytes),
    OnDisk(SegmentHandle, Location),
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
        if let Some(cached) = self.read_cached(ledger, entry) {
            return cached;
        }
        let ahead_bytes = if self.shared.spans.lock().continues(ledger, entry) { READ_AHEAD_BYTES } else { 0 };
        let wish = Wish { ledger, first: entry, last: entry, max_bytes: 0, ahead_bytes };
        self.read_wish(wish).map(|mut entries| entries.swap_remove(0))
    }

    /// Returns what [`BookieReader::read`] would return, or `None` if that requires reading from disk. This is for
    /// callers that must not block.
    pub fn read_cached(&self, ledger: LedgerId, entry: EntryId) -> Option<Result<Bytes, BookieError>> {
        let bytes = match self.cached_candidates(ledger, entry)? {
            Ok(candidates) => self.cached_entry(ledger, entry, candidates.into_iter().next()?)?,
            Err(error) => return Some(Err(self.note_loss(error))),
        };
        Counters::add(&self.shared.counters.reads, 1);
        Some(Ok(bytes))
    }

    /// Returns the entries from `first` up to `last`: at least one, and further ones while the total stays within
    /// `max_bytes`. Stops before the first entry that cannot be read. It may also stop among entries that lie between
    /// those of other ledgers, so that their readers can share the following reads. Most entries are slices of one buffer.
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
        self.read_wish(Wish { ledger, first, last, max_bytes, ahead_bytes: 0 })
    }

    fn read_wish(&self, wish: Wish) -> Result<Vec<Bytes>, BookieError> {
        let mut entries = Vec::new();
        if let Err(error) = self.append_entries(wish, &mut entries) {
            // After some entries, the caller may ask another bookie for the rest, so no later read is sure to find the damage.
            let is_reported = entries.is_empty() || matches!(error, BookieError::Corrupt { .. });
            let error = if is_reported { self.note_loss(error) } else { error };
            if entries.is_empty() {
                return Err(error);
            }
        }
        Counters::add(&self.shared.counters.reads, entries.len() as u64);
        Ok(entries)
    }

    /// Appends at least one entry to the empty `entries`, or fails. The error concerns the entry after those appended.
    fn append_entries(&self, mut wish: Wish, entries: &mut Vec<Bytes>) -> Result<(), BookieError> {
        loop {
            let before = entries.len();
            let source = self.locate(wish.ledger, wish.first)?;
            if before > 0 && source.len() > wish.max_bytes {
                return Ok(());
            }
            match source {
                EntrySource::InMemory(bytes) => entries.push(bytes),
                EntrySource::OnDisk(segment, location) => {
                    let located = self.locate_stretch(wish, segment, location);
                    let plan = self.shared.spans.lock().plan(located.stretch());
                    let has_all = self.read_stretch(located.stretch(), located.segments(), plan, entries)?;
                    if !has_all || located.is_complete() {
                        return Ok(());
                    }
                }
            }
            let added = &entries[before..];
            wish.max_bytes = wish.max_bytes.saturating_sub(added.iter().map(Bytes::len).sum());
            match wish.first.0.checked_add(added.len() as i64).map(EntryId) {
                Some(next) if next <= wish.last && wish.max_bytes > 0 => wish.first = next,
                _ => return Ok(()),
            }
        }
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
        let cached_bytes = self.shared.spans.lock().bytes();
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

    /// Returns the entry if both its location and its bytes are known without reading from disk.
    fn cached_entry(&self, ledger: LedgerId, entry: EntryId, source: Candidate) -> Option<Bytes> {
        let (segment, location) = match source {
            Candidate::InMemory(bytes) => return Some(bytes),
            Candidate::At(segment, location) => (segment, location),
            Candidate::InSealedRun(segment, _) => {
                let location = self.cached_table(ledger, entry, segment.id())?.get(entry)?;
                (segment, location)
            }
        };
        let record = Record { segment: segment.id(), location };
        let plan = self.shared.spans.lock().plan_cached(record)?;
        self.take_cached(Stretch { ledger, first: entry, asked: &[record], ahead: &[] }, &segment, plan)
    }

    fn locate(&self, ledger: LedgerId, entry: EntryId) -> Result<EntrySource, BookieError> {
        for candidate in self.candidates(ledger, entry)? {
            match candidate {
                Candidate::InMemory(bytes) => return Ok(EntrySource::InMemory(bytes)),
                Candidate::At(segment, location) => return Ok(EntrySource::OnDisk(segment, location)),
                Candidate::InSealedRun(segment, run) => {
                    let failed = |error: io::Error| self.failed(ledger, &segment, &error);
                    let run = match self.load_run(ledger, &segment, run) {
                        Ok(Some(run)) if run.covers(entry) => run,
                        Ok(_) => continue,
                        Err(LoadError::Rebuilt) => return self.locate(ledger, entry),
                        Err(LoadError::Failed(error)) => return Err(failed(error)),
                    };
                    if let Some(location) = self.table(ledger, entry, &segment, &run).map_err(failed)?.get(entry) {
                        return Ok(EntrySource::OnDisk(segment, location));
                    }
                }
            }
        }
        Err(self.shared.state.read().missing_entry_error(ledger, entry))
    }

    /// Returns the error, after telling the watcher of damaged entries if it is a loss.
    fn note_loss(&self, error: BookieError) -> BookieError {
        if let BookieError::Corrupt { ledger, entry, .. } | BookieError::InDoubt { ledger, entry, .. } = error
            && let Some(watch) = self.shared.on_damaged_entry.get()
        {
            watch(ledger, entry);
        }
        error
    }

    fn report_corrupt_entry(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        segment: &SegmentHandle,
        location: Location,
    ) -> BookieError {
        Counters::add(&self.shared.counters.damaged_reads, 1);
        let path = segment.path(&self.shared);
        tracing::error!(%ledger, %entry, file = %path.display(), offset = location.offset, "entry is corrupt");
        BookieError::Corrupt {
            ledger,
            entry,
            file: path.display().to_string().into(),
            offset: u64::from(location.offset),
            detail: "the bytes do not match their checksum".into(),
        }
    }

    pub(crate) fn failed(&self, ledger: LedgerId, segment: &SegmentHandle, error: &io::Error) -> BookieError {
        let file = segment.path(&self.shared).display().to_string().into();
        BookieError::ReadFailed { ledger, file, detail: error.to_string().into() }
    }

    /// Returns the run's table, or the page of it that holds the entry if the run does.
    pub(crate) fn table(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        segment: &SegmentHandle,
        run: &SealedRun,
    ) -> io::Result<SharedTable> {
        let key = (segment.id(), ledger);
        let read = |buf: &mut [u8], at| self.file(segment, OpenMode::Read)?.read_at(buf, at);
        let known = self.shared.tables.lock().find(key, entry);
        let page = match known {
            CacheLookup::Table(table) => return Ok(table),
            CacheLookup::Page(page) => Some(page),
            CacheLookup::Miss if run.table_len() <= PAGE_BYTES => None,
            CacheLookup::Miss => Pages::find(run, &segment.stamp, read)?.map(|pages| {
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
            None => (None, Arc::new(self.load_table(ledger, segment, run)?)),
        };
        self.shared.tables.lock().insert(key, page.as_ref(), table.clone());
        Ok(table)
    }

    /// Loads a whole table from the segment file.
    pub(crate) fn load_table(&self, ledger: LedgerId, segment: &SegmentHandle, run: &SealedRun) -> io::Result<Table> {
        let file = self.file(segment, OpenMode::Read)?;
        let mut bytes = vec![0; run.table_len()];
        let read = file.read_at(&mut bytes, run.table_at)?;
        if let Some(table) = Table::decode(&bytes[..read], run, &segment.stamp) {
            return Ok(table);
        }
        let mut scanned = self.scan_instead_of_index(segment)?;
        self.shared.state.record_corruption(segment, scanned.corrupt, None);
        Ok(scanned.runs.remove(&ledger).map(|run| run.table).unwrap_or_default())
    }

    /// Reads the commits of a sealed segment whose index is corrupt.
    pub(crate) fn scan_instead_of_index(&self, segment: &SegmentHandle) -> io::Result<Scanned> {
        let path = segment.path(&self.shared);
        tracing::warn!(file = %path.display(), "segment index is corrupt; scanning the segment instead");
        let file = self.own_file(segment)?;
        let first_sequence = match segment.tier {
            Tier::Sorted => Some(1),
            Tier::Log => crate::open::read_header(&file)?.ok().map(|header| header.first_sequence),
        };
        let mut scanned = scan(&file, &segment.stamp, first_sequence, file.len()?)?;
        scanned.corrupt.extend(self.shared.state.read().lost_tail(segment.id(), scanned.end));
        Ok(scanned)
    }
}

impl Shared {
    /// `first_id` is the id of the next segment.
    pub(crate) fn new(config: BookieConfig, disk: Arc<dyn Disk>, sorted_disk: Arc<dyn Disk>, first_id: u64) -> Shared {
        let of_log = Arc::<Gate>::default();
        Shared {
            schedulers: [of_log.clone(), if config.compaction.sort_immediately { Arc::default() } else { of_log }],
            spans: Mutex::new(SpanCache::new(config.read_ahead_bytes)),
            tables: Mutex::new(IndexCache::new(config.index_cache_bytes)),
            run_pages: Mutex::new(Cache::new(config.half_of_summary_bytes())),
            config,
            disk,
            sorted_disk,
            next_id: AtomicU64::new(first_id),
            on_damaged_entry: Default::default(),
            compaction: Arc::default(),
            garbage: Garbage::default(),
            at_next_commit: Mutex::default(),
            state: StateLock::new(),
            changes: Changes::default(),
            counters: Counters::default(),
            commits: CommitCounters::default(),
            gate: AdmissionGate::default(),
            headroom: Headroom::default(),
            open_files: OpenFiles::default(),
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

    /// Drops the segment's open files and cached data, because its file is about to be reused or removed.
    pub(crate) fn forget_segment(&self, segment: SegmentId) {
        self.open_files.forget(segment);
        self.spans.lock().forget(segment);
        self.tables.lock().forget(segment);
        self.run_pages.lock().forget(segment);
    }
}

impl EntrySource {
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
