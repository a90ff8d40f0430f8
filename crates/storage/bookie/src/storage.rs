//! [`Storage`], the entry store of a bookie, which combines all of the node's log directories (`Folder` in the code).
//!
//! Each directory is an independent log ([`Bookie`]) with its own thread and usually its own disk. A ledger lives in
//! one directory, so that its fence and its adds are ordered. A known ledger stays in its directory; that assignment is
//! its *route*. A new one is assigned by its id to one of the directories that accept entries.
//!
//! Each directory holds a *members file* that lists all directories and an upper bound of the ledger ids. Raising that
//! bound *announces* the ids below it. A ledger is created only after its id is announced, so that it is known which
//! ledgers a lost directory may have held.

mod combined;
mod config;
mod disk_use;
mod doubts;
mod health;
mod maintenance;
pub(crate) mod members;
mod occupancy;
mod opening;
mod reconcile;
mod routes;
mod scrub_progress;
mod scrubbing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use disk::{Disk, SyncPoint};
use parking_lot::Mutex;
use runtime::{TaskKind, Worker};

pub use self::config::{FoundFolder, LogFolder, OpenStorageError, StorageConfig};
pub use self::disk_use::{DiskLevel, DiskSpace, DiskUseConfig, DiskUseError, FolderState, StorageState};
pub use self::doubts::Doubts;
use self::health::Health;
use self::maintenance::{NewLedgers, WaitResult};
pub use self::members::SYNC_MEMBERS;
pub use self::occupancy::Occupancy;
use self::opening::{LostMember, Opened, OpenedFolder};
pub use self::reconcile::LostFolder;
use self::routes::{FolderIndex, Routes};
use self::scrubbing::Scrubbing;
pub use self::scrubbing::{ScrubPass, ScrubStats};
use crate::driver::EarlyAnswer;
use crate::{
    Bookie, BookieReader, CommitStats, CompactionKind, CompactionStatus, EntryRun, LastAddConfirmed, LogEnd, OpenError,
    Priority, Request, RequestCallback, ScrubConfig, ScrubFinding, Stats,
};

/// Every fsync that a [`Storage`] issues in addition to those of its logs. Skipping any of them can hide what a lost
/// directory held.
pub const STORAGE_SYNC_POINTS: [SyncPoint; 1] = [SYNC_MEMBERS];

/// The entry store of one bookie, over all its log directories. Requests are posted to the log thread of the ledger's
/// directory; reads run on the caller's thread.
///
/// [`Storage::close`] drains and stops it, and so does dropping it.
pub struct Storage {
    shared: Arc<Shared>,
    /// The maintenance thread, and the scrubbing thread of each directory.
    threads: Mutex<Vec<Worker>>,
    doubts: Doubts,
}

/// A read handle that can outlive its [`Storage`]. It is cheap to clone; calls block while they read from disk.
#[derive(Clone)]
pub struct StorageReader {
    shared: Arc<Shared>,
}

/// The statistics of one log directory.
#[derive(Clone, Debug)]
pub struct FolderStats {
    /// The directory's path as configured.
    pub path: String,
    /// The end of the directory's log, or `None` while the log has no segment.
    pub end: Option<LogEnd>,
    pub stats: Stats,
    pub commits: CommitStats,
    pub scrub: ScrubStats,
}

/// The state that a [`Storage`], its readers and its maintenance thread share.
struct Shared {
    folders: Vec<Folder>,
    /// Member directories that are lost and therefore not in use.
    lost: Vec<LostMember>,
    routes: Arc<Routes>,
    /// The announced bound of ledger ids, and the requests that wait for it to be raised.
    new_ledgers: NewLedgers,
    health: Health,
    /// Whether a new ledger is placed by a hash of its id. A storage that gets every ledger needs that: the ids alternate
    /// between topics and their cursors.
    hashes_ids: bool,
}

/// A log directory that is in use.
struct Folder {
    /// The directory's path as configured.
    path: String,
    /// The number that identifies the directory in the members file.
    number: u64,
    disk: Arc<dyn Disk>,
    bookie: Bookie,
    reader: BookieReader,
    /// Whether the directory's members file cannot be written, so that no new ledger may be placed there.
    refuses_new_ledgers: AtomicBool,
    scrubbing: Arc<Scrubbing>,
}

impl Storage {
    /// Opens or creates the logs in all directories, in parallel.
    ///
    /// A lost directory (see [`LostFolder`]) is logged and reported in the result, and the other directories are used.
    /// Requests for ledgers that may have been in it fail with [`BookieError::UnknownLedgerState`] until the directory
    /// is back or its loss is accepted ([`StorageConfig::accept_lost_folders`]). All other ledgers, new ones included,
    /// are served.
    ///
    /// # Errors
    /// See [`OpenStorageError`].
    pub fn open(
        config: &StorageConfig,
        folders: Vec<LogFolder>,
    ) -> Result<(Storage, Vec<FoundFolder>), OpenStorageError> {
        Storage::open_on(config, folders, Vec::new())
    }

    /// Like [`Storage::open`], with the sorted tiers on other disks. `sorted` is in the order of `folders`; where it
    /// has no disk, the tier is beside the log. A disk may be given several times. Each directory must get the same
    /// disk at every start.
    ///
    /// # Errors
    /// See [`OpenStorageError`].
    pub fn open_on(
        config: &StorageConfig,
        folders: Vec<LogFolder>,
        sorted: Vec<Option<Arc<dyn Disk>>>,
    ) -> Result<(Storage, Vec<FoundFolder>), OpenStorageError> {
        let Opened { members, folders, lost, found } = opening::open(config, folders, sorted)?;
        let health = Health::new(&config.disk_use, folders.iter().map(|folder| folder.path.clone()));
        let folder = |OpenedFolder { number, path, disk, bookie, refuses_new_ledgers }| Folder {
            scrubbing: Scrubbing::new(&path),
            path,
            number,
            disk,
            reader: bookie.reader(),
            bookie,
            refuses_new_ledgers: AtomicBool::new(refuses_new_ledgers),
        };
        let shared = Arc::new(Shared {
            new_ledgers: NewLedgers::new(members.ids_below, config.log.queue_bytes),
            folders: folders.into_iter().map(folder).collect(),
            lost,
            routes: Arc::new(Routes::new()),
            health,
            hashes_ids: false,
        });
        for folder in &shared.folders {
            let weak = Arc::downgrade(&shared);
            folder.reader.shared.gate.watch_log_refusal(move || {
                if let Some(shared) = weak.upgrade() {
                    shared.new_ledgers.request_refresh();
                }
            });
        }
        shared.measure();
        let for_thread = shared.clone();
        let interval = config.disk_use.check_interval;
        let maintain = async move || maintenance::run(&for_thread, members, interval).await;
        let maintenance_thread = Worker::start("bookie-storage", TaskKind::Critical("storage maintenance"), maintain)
            .map_err(|source| OpenStorageError::Log(OpenError::Thread { source }))?;
        let storage = Storage { shared, threads: Mutex::new(vec![maintenance_thread]), doubts: Doubts::default() };
        if let Some(scrub) = &config.scrub {
            storage.start_scrubbing(scrub).map_err(OpenStorageError::Log)?;
        }
        Ok((storage, found))
    }

    /// Starts background scrubbing in a storage that has none, as after [`Storage::of_logs`].
    ///
    /// # Errors
    /// [`OpenError::Thread`].
    pub fn start_scrubbing(&self, config: &ScrubConfig) -> Result<(), OpenError> {
        for folder in &self.shared.folders {
            let thread = scrubbing::spawn(folder.scrubbing.clone(), folder.reader.clone(), config.clone())?;
            self.threads.lock().push(thread);
        }
        Ok(())
    }

    /// See [`Bookie::add`].
    pub fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.post(Request::Add { priority: Priority::of(&op), op, sink: sink.clone() });
    }

    /// See [`Bookie::add_all`].
    pub fn add_all(&self, ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) {
        if self.shared.is_single_folder() {
            return self.shared.folders[0].bookie.add_all(ops, sink);
        }
        let requests = ops.into_iter().map(|op| {
            let priority = Priority::of(&op);
            Request::Add { op, priority, sink: sink.clone() }
        });
        self.post_all(requests);
    }

    /// See [`Bookie::add_all_maybe_inline`]. Only a storage with one directory commits on the caller's thread.
    pub fn add_all_maybe_inline(&self, ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) {
        if self.shared.is_single_folder() {
            self.shared.folders[0].bookie.add_all_maybe_inline(ops, sink);
        } else {
            self.add_all(ops, sink);
        }
    }

    /// Returns the reader of the directory that holds a ledger.
    ///
    /// # Errors
    /// No directory has the ledger, or it may have been in a lost one.
    pub fn reader_of(&self, ledger: LedgerId) -> Result<BookieReader, BookieError> {
        self.shared.reader(ledger).cloned()
    }

    /// The entries that must not be reported to clients as absent. The reads of this type do not consider them.
    pub fn doubts(&self) -> &Doubts {
        &self.doubts
    }

    /// Lets the logs answer from memory those adds that ask for it; see `docs/decisions/write-cache.md`. The caller must
    /// have made sure that the next start notices a crash, and then compares the ledgers with their other replicas.
    pub fn start_write_cache(&self) {
        self.shared.folders.iter().for_each(|folder| folder.bookie.start_write_cache());
    }

    /// Makes the logs commit the adds that they hold, and hold no further ones. Returns whether all of them are durable
    /// by now. Until then, a stop must not be recorded as clean.
    pub fn end_write_cache(&self) -> bool {
        self.shared.folders.iter().filter(|folder| !folder.bookie.end_write_cache()).count() == 0
    }

    /// The bytes of adds in progress that keep the disks busy: for each log, the commit that is being written and the next.
    pub fn wanted_window_bytes(&self) -> usize {
        self.shared.folders.iter().map(|folder| folder.reader.shared.counters.wanted_window_bytes()).sum()
    }

    /// Posts any request; see [`Bookie::post`].
    pub fn post(&self, request: Request) {
        if self.shared.is_single_folder() {
            return self.shared.folders[0].bookie.post(request);
        }
        self.post_all([request]);
    }

    /// Posts several requests, with at most one wake-up per directory.
    pub fn post_all(&self, requests: impl IntoIterator<Item = Request>) {
        let mut posting = PostBatch::new(&self.shared);
        for request in requests {
            posting.post(request);
        }
        posting.finish();
    }

    /// Like [`Self::post_all`], for a caller that may block on the disk; see [`Bookie::add_all_maybe_inline`]. Only a
    /// storage with one directory commits on the caller's thread.
    pub fn post_all_maybe_inline(&self, requests: std::vec::Drain<'_, Request>) {
        let are_adds = requests.as_slice().iter().all(|request| matches!(request, Request::Add { .. }));
        if are_adds && self.shared.is_single_folder() {
            self.shared.folders[0].bookie.post_or_commit(requests);
        } else {
            self.post_all(requests);
        }
    }

    /// See [`Bookie::fence`].
    ///
    /// # Errors
    /// Those of [`Bookie::fence`].
    pub fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.wait(ledger, |done| Request::Fence { ledger, key, done })?;
        self.shared.reader(ledger)?.fenced(ledger)
    }

    /// See [`Bookie::write_lac`].
    ///
    /// # Errors
    /// Those of [`Bookie::write_lac`].
    pub fn write_lac(&self, ledger: LedgerId, key: MasterKey, blob: Bytes) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::WriteLac { ledger, key, blob, done })
    }

    /// See [`Bookie::delete`].
    ///
    /// # Errors
    /// Those of [`Bookie::delete`].
    pub fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Delete { ledger, done })
    }

    /// See [`Bookie::force`].
    ///
    /// # Errors
    /// Those of [`Bookie::force`].
    pub fn force(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Force { ledger, done })
    }

    fn wait(&self, ledger: LedgerId, request: impl FnOnce(RequestCallback) -> Request) -> Result<(), BookieError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.post(request(Box::new(move |result| {
            // It does not matter if the caller has stopped waiting.
            let _ = sender.send(result);
        })));
        receiver.recv().unwrap_or(Err(BookieError::Gone { ledger }))
    }

    /// See [`BookieReader::read`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read`].
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.shared.reader(ledger)?.read(ledger, entry)
    }

    /// See [`BookieReader::read_cached`].
    pub fn read_cached(&self, ledger: LedgerId, entry: EntryId) -> Option<Result<Bytes, BookieError>> {
        match self.shared.reader(ledger) {
            Ok(reader) => reader.read_cached(ledger, entry),
            Err(error) => Some(Err(error)),
        }
    }

    /// See [`BookieReader::read_many`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read_many`].
    pub fn read_many(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.shared.reader(ledger)?.read_many(ledger, first, last, max_bytes)
    }

    /// See [`BookieReader::last_entry`].
    ///
    /// # Errors
    /// Those of [`BookieReader::last_entry`].
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.shared.reader(ledger)?.last_entry(ledger)
    }

    /// See [`BookieReader::read_lac`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read_lac`].
    pub fn read_lac(&self, ledger: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        self.shared.reader(ledger)?.read_lac(ledger)
    }

    /// See [`BookieReader::list_entries`].
    ///
    /// # Errors
    /// Those of [`BookieReader::list_entries`].
    pub fn list_entries(&self, ledger: LedgerId) -> Result<Vec<EntryRun>, BookieError> {
        self.shared.reader(ledger)?.list_entries(ledger)
    }

    /// Returns a number for each directory whose log is not idle. It stays the same for as long as one write takes.
    pub fn work_in_progress(&self) -> impl Iterator<Item = Option<u64>> {
        self.shared.folders.iter().map(|folder| folder.bookie.work_in_progress())
    }

    /// The end of the log of each directory that has one.
    pub fn log_ends(&self) -> Vec<crate::LogEnd> {
        self.shared.folders.iter().filter_map(|folder| folder.reader.end()).collect()
    }

    /// All ledgers that are not deleted, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        self.shared.ledgers()
    }

    /// Switches operator-requested read-only mode on or off. In this mode [`Priority::Normal`] entries are refused.
    pub fn set_read_only(&self, read_only: bool) {
        self.shared.set_read_only(read_only);
    }

    /// Returns which adds the storage and each directory currently accept, and the reason for any restriction.
    pub fn state(&self) -> Arc<StorageState> {
        self.shared.health.state()
    }

    /// Returns how many bytes the emptiest log directory could still take when it was last measured.
    pub fn spare_bytes(&self) -> Option<u64> {
        self.shared.folders.iter().filter_map(|folder| *folder.reader.shared.headroom.measured_spare_bytes.lock()).max()
    }

    /// Calls `watch` with the current state, and again whenever a disk level or the accepted adds change; a change of
    /// the free space alone does not count. `watch` is called from whichever thread detects the change, one call at a
    /// time. It must not block, and must not call into the storage except for [`Storage::state`].
    pub fn watch(&self, watch: impl Fn(&Arc<StorageState>) + Send + 'static) {
        self.shared.health.watch(Box::new(watch));
    }

    /// Verifies all sealed segments on this thread, without a rate limit, and logs and returns the findings. See
    /// [`ScrubConfig`] for background scrubbing.
    pub fn scrub(&self) -> Vec<ScrubFinding> {
        let pass = |folder: &Folder| folder.scrubbing.pass_now(&folder.reader);
        self.shared.folders.iter().flat_map(pass).collect()
    }

    /// Calls `on_finding` for every corrupt range that scrubbing finds, from the scrubbing thread.
    pub fn watch_corruption(&self, on_finding: impl Fn(&ScrubFinding) + Send + Sync + 'static) {
        let on_finding: Arc<scrubbing::OnFinding> = Arc::new(Box::new(on_finding));
        for folder in &self.shared.folders {
            folder.scrubbing.watch(on_finding.clone());
        }
    }

    /// Calls `watch` for each entry that a read or a scrub finds to be corrupt, or suspects. Adding the entry again
    /// repairs it. `watch` must not block, and only one can be set.
    pub fn watch_damaged_entries(&self, watch: impl Fn(LedgerId, EntryId) + Send + Sync + 'static) {
        let watch: crate::reader::OnDamagedEntry = Arc::new(watch);
        for folder in &self.shared.folders {
            folder.reader.shared.on_damaged_entry.get_or_init(|| watch.clone());
        }
        self.watch_corruption(move |found| found.entries.iter().for_each(|(ledger, entry)| watch(*ledger, *entry)));
    }

    /// Checks disk usage now, rather than after the next [`DiskUseConfig::check_interval`].
    pub fn check_disks(&self) {
        self.shared.measure();
    }

    /// Whether entries of new ledgers are currently refused, because no directory accepts them.
    pub fn is_read_only(&self) -> bool {
        !self.shared.folders.iter().any(|folder| folder.admits(Priority::Normal))
    }

    /// Whether a directory refuses entries for lack of space: by the reserve of its log, or by the threshold of its disk.
    pub fn has_full_disk(&self) -> bool {
        let mut refusals = self.shared.folders.iter().filter_map(|folder| folder.reader.shared.gate.log_refusal());
        refusals.any(|reason| &*reason == crate::admission::DISK_FULL)
            || self.state().folders.iter().any(|folder| folder.level == DiskLevel::Full)
    }

    /// A handle for reads that outlives this one.
    pub fn reader(&self) -> StorageReader {
        StorageReader { shared: self.shared.clone() }
    }

    /// Calls [`BookieReader::compact`] for every directory.
    pub fn compact(&self, kind: CompactionKind) {
        self.shared.folders.iter().for_each(|folder| folder.reader.compact(kind));
    }

    /// Calls [`BookieReader::suspend_compaction`] for every directory.
    pub fn suspend_compaction(&self, kind: CompactionKind, suspended: bool) {
        self.shared.folders.iter().for_each(|folder| folder.reader.suspend_compaction(kind, suspended));
    }

    /// Returns the combined status of all directories. A compaction counts as running, forced or suspended if it is so
    /// in any directory, and the latest end time wins.
    pub fn compaction_status(&self) -> CompactionStatus {
        let mut status = CompactionStatus::default();
        for folder in &self.shared.folders {
            status.add(&folder.reader.compaction_status());
        }
        status
    }

    /// Returns the sums over all directories.
    pub fn stats(&self) -> Stats {
        let mut stats = Stats::default();
        for folder in &self.shared.folders {
            stats.add(&folder.reader.stats());
        }
        Stats { read_only: self.is_read_only(), ..stats }
    }

    /// Returns the statistics of each directory in configuration order, omitting lost ones.
    pub fn folders(&self) -> Vec<FolderStats> {
        let of = |folder: &Folder| FolderStats {
            path: folder.path.clone(),
            end: folder.reader.end(),
            stats: folder.reader.stats(),
            commits: folder.reader.commit_stats(),
            scrub: folder.scrubbing.stats(),
        };
        self.shared.folders.iter().map(of).collect()
    }

    /// Stops accepting requests, finishes the posted ones, and stops all threads. Everything that was acknowledged is
    /// durable. Reads continue to work.
    pub fn close(&self) {
        self.shared.new_ledgers.close();
        self.shared.folders.iter().for_each(|folder| folder.scrubbing.stop());
        let threads = std::mem::take(&mut *self.threads.lock());
        threads.into_iter().for_each(Worker::join);
        for folder in &self.shared.folders {
            folder.bookie.close();
        }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Storage").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl StorageReader {
    /// See [`BookieReader::read`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read`].
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.shared.reader(ledger)?.read(ledger, entry)
    }

    /// See [`BookieReader::read_many`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read_many`].
    pub fn read_many(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.shared.reader(ledger)?.read_many(ledger, first, last, max_bytes)
    }

    /// See [`BookieReader::last_entry`].
    ///
    /// # Errors
    /// Those of [`BookieReader::last_entry`].
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.shared.reader(ledger)?.last_entry(ledger)
    }

    /// See [`BookieReader::read_lac`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read_lac`].
    pub fn read_lac(&self, ledger: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        self.shared.reader(ledger)?.read_lac(ledger)
    }

    /// See [`BookieReader::fenced`].
    ///
    /// # Errors
    /// Those of [`BookieReader::fenced`].
    pub fn fenced(&self, ledger: LedgerId) -> Result<Fenced, BookieError> {
        self.shared.reader(ledger)?.fenced(ledger)
    }

    /// See [`BookieReader::list_entries`].
    ///
    /// # Errors
    /// Those of [`BookieReader::list_entries`].
    pub fn list_entries(&self, ledger: LedgerId) -> Result<Vec<EntryRun>, BookieError> {
        self.shared.reader(ledger)?.list_entries(ledger)
    }

    /// All ledgers that are not deleted, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        self.shared.ledgers()
    }
}

impl std::fmt::Debug for StorageReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StorageReader").finish_non_exhaustive()
    }
}

impl Folder {
    /// Whether the directory accepts entries of this priority.
    fn admits(&self, priority: Priority) -> bool {
        (priority == Priority::Reserve || !self.bookie.is_read_only())
            && !self.refuses_new_ledgers.load(Ordering::Relaxed)
            && self.reader.shared.gate.admission().admits(priority)
    }
}

/// Why a request is not routed to a directory.
enum NotRouted {
    /// The request requires no work.
    NoOp,
    Refuse(BookieError),
    /// The ledger's id must first be announced to all directories.
    Announce,
}

/// The result of routing one request.
enum RoutingResult {
    Queued(FolderIndex),
    NotQueued(NotRouted, Request),
    /// The queue has refused the request, or holds it in its write cache.
    Answered(FolderIndex, EarlyAnswer),
}

/// A batch of requests being posted. Log threads are woken and refused requests are failed at the end, with no lock
/// held.
struct PostBatch<'a> {
    shared: &'a Shared,
    /// Whether each directory received a request, so that its log thread must be woken.
    touched: Vec<bool>,
    answers: Vec<EarlyAnswer>,
    /// The requests that went to no directory, with the reason.
    not_routed: Vec<(NotRouted, Request)>,
}

impl PostBatch<'_> {
    fn new(shared: &Shared) -> PostBatch<'_> {
        PostBatch { shared, touched: vec![false; shared.folders.len()], answers: Vec::new(), not_routed: Vec::new() }
    }

    fn post(&mut self, mut request: Request) {
        let ledger = request.ledger();
        loop {
            let below = self.shared.new_ledgers.below();
            match self.shared.put(request, below) {
                RoutingResult::NotQueued(NotRouted::Announce, back) => match self.shared.new_ledgers.wait(back) {
                    WaitResult::Queued => return,
                    // The ledger's id was announced meanwhile.
                    WaitResult::AlreadyAnnounced(back) => request = back,
                    WaitResult::NoOp(back) => return self.not_routed.push((NotRouted::NoOp, back)),
                    WaitResult::Refused(error, back) => return self.not_routed.push((NotRouted::Refuse(error), back)),
                },
                posted => {
                    self.note(posted);
                    break;
                }
            }
        }
        if !self.shared.is_single_folder() {
            self.shared.new_ledgers.note_routed(ledger.0);
        }
    }

    fn note(&mut self, posted: RoutingResult) {
        match posted {
            RoutingResult::Queued(folder) => self.touched[folder] = true,
            RoutingResult::Answered(folder, answer) => {
                self.touched[folder] = true;
                self.answers.push(answer);
            }
            RoutingResult::NotQueued(reason, request) => self.not_routed.push((reason, request)),
        }
    }

    fn finish(self) {
        for (folder, touched) in self.shared.folders.iter().zip(self.touched) {
            if touched {
                folder.bookie.wake_up();
            }
        }
        EarlyAnswer::send_all(self.answers);
        for (reason, request) in self.not_routed {
            let ledger = request.ledger();
            match reason {
                NotRouted::NoOp => request.complete(),
                NotRouted::Refuse(error) => request.fail(error),
                NotRouted::Announce => request.fail(BookieError::Gone { ledger }),
            }
        }
    }
}

impl Shared {
    /// Whether the storage has only one directory and none is lost, so that no routing is needed.
    fn is_single_folder(&self) -> bool {
        self.folders.len() == 1 && self.lost.is_empty()
    }

    /// Puts a request into the queue of its ledger's directory. Ledgers with an id of `below` or higher must be
    /// announced before they are created.
    fn put(&self, request: Request, below: i64) -> RoutingResult {
        let to = |folder: FolderIndex, request: Request| match self.folders[folder].bookie.push(request) {
            None => RoutingResult::Queued(folder),
            Some(answer) => RoutingResult::Answered(folder, answer),
        };
        if self.is_single_folder() {
            return to(0, request);
        }
        let ledger = request.ledger();
        if ledger.0 < 0 {
            let error = BookieError::BadRequest { ledger, detail: "negative ledger id".into() };
            return RoutingResult::NotQueued(NotRouted::Refuse(error), request);
        }
        // The guard keeps the route from changing until the request is in the queue.
        match self.routes.lock_route(ledger, || self.choose(&request, below)) {
            Ok(route) => to(route.folder, self.with_route_cleanup(request, route.request_number)),
            Err(reason) => RoutingResult::NotQueued(reason, request),
        }
    }

    /// Chooses the directory for a ledger that has no route yet.
    fn choose(&self, request: &Request, below: i64) -> Result<FolderIndex, NotRouted> {
        let ledger = request.ledger();
        if let Some(folder) = self.holder(ledger) {
            return Ok(folder);
        }
        if let Some(error) = self.lost_folder_error(ledger) {
            return Err(NotRouted::Refuse(error));
        }
        let priority = match request {
            _ if request.ignores_unknown_ledger() && ledger.0 < below => return Err(NotRouted::NoOp),
            // A request that creates this ledger may be waiting for the announcement.
            Request::Delete { .. } | Request::DeleteCopy { .. } | Request::Force { .. } => {
                return Err(NotRouted::Announce);
            }
            Request::Add { priority, .. } => *priority,
            // These requests create the ledger. Entries may follow, so choose a directory that would accept them.
            Request::Fence { .. } | Request::WriteLac { .. } => Priority::Normal,
        };
        let admitting =
            |priority| Vec::from_iter((0..self.folders.len()).filter(|i| self.folders[*i].admits(priority)));
        let open = match priority {
            Priority::Reserve if self.folders.iter().any(|folder| folder.admits(Priority::Normal)) => {
                admitting(Priority::Normal)
            }
            priority => admitting(priority),
        };
        let id = ledger.0 as u64;
        let key = if self.hashes_ids { id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 } else { id };
        let nth = |n: usize| (key % n as u64) as usize;
        let folder = match (open.is_empty(), request) {
            (false, _) => open[nth(open.len())],
            // No route is stored, so the next add goes to whichever directory accepts entries again first.
            (true, Request::Add { .. }) => {
                let reason = "no log directory currently accepts entries".into();
                return Err(NotRouted::Refuse(BookieError::ReadOnly { ledger, reason }));
            }
            (true, _) => nth(self.folders.len()),
        };
        if ledger.0 >= below { Err(NotRouted::Announce) } else { Ok(folder) }
    }

    /// Returns the error for a ledger that no directory knows, if it may have been in a lost directory.
    fn lost_folder_error(&self, ledger: LedgerId) -> Option<BookieError> {
        let lost = self.lost.iter().find(|lost| ledger.0 < lost.below)?;
        let detail = format!("the ledger may have been in the lost log directory `{}`", lost.path);
        Some(BookieError::UnknownLedgerState { ledger, detail: detail.into() })
    }

    /// Returns the directory that knows the ledger, deleted or not, or else one where a corrupt range may have held it.
    fn holder(&self, ledger: LedgerId) -> Option<FolderIndex> {
        let knows = |folder: &Folder| folder.reader.knows(ledger);
        let may_have_known = |folder: &Folder| folder.reader.is_suspected(ledger);
        let of = |holds: &dyn Fn(&Folder) -> bool| self.folders.iter().position(holds);
        of(&knows).or_else(|| of(&may_have_known))
    }

    /// Wraps a delete request so that the ledger's route is removed once the deletion succeeds.
    fn with_route_cleanup(&self, request: Request, posted: u32) -> Request {
        let forgetting = |ledger, done: crate::RequestCallback| {
            let routes = self.routes.clone();
            Box::new(move |result: Result<(), BookieError>| {
                if result.is_ok() {
                    routes.forget(ledger, posted);
                }
                done(result);
            })
        };
        match request {
            Request::Delete { ledger, done } => Request::Delete { ledger, done: forgetting(ledger, done) },
            Request::DeleteCopy { ledger, done } => Request::DeleteCopy { ledger, done: forgetting(ledger, done) },
            request => request,
        }
    }

    /// Returns the reader of the directory that holds the ledger.
    fn reader(&self, ledger: LedgerId) -> Result<&BookieReader, BookieError> {
        if self.is_single_folder() {
            return Ok(&self.folders[0].reader);
        }
        match self.routes.get(ledger).or_else(|| self.holder(ledger)) {
            Some(folder) => Ok(&self.folders[folder].reader),
            None => Err(self.lost_folder_error(ledger).unwrap_or(BookieError::NoLedger { ledger })),
        }
    }

    fn ledgers(&self) -> Vec<LedgerId> {
        let mut ledgers: Vec<LedgerId> = self.folders.iter().flat_map(|folder| folder.reader.ledgers()).collect();
        ledgers.sort_unstable();
        ledgers
    }
}
