//! All log folders of a node as one storage.
//!
//! Each folder is a log of its own ([`Bookie`]) with its own thread and, as a rule, its own disk. A ledger lives in one folder, so that its
//! fence and its adds share one order: where it is known, else in the one that its id falls on among those that take entries.

mod config;
mod disk_use;
mod health;
mod keeper;
mod members;
mod opening;
mod routes;
mod scrubbing;
mod settle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;

use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use disk::{Disk, SyncPoint};
use parking_lot::Mutex;

pub use self::config::{FoundFolder, LogFolder, OpenStorageError, StorageConfig};
pub use self::disk_use::{DiskLevel, DiskSpace, DiskUseConfig, DiskUseError, FolderState, StorageState};
use self::health::Health;
use self::keeper::{NewLedgers, Waits};
pub use self::members::SYNC_MEMBERS;
use self::opening::{LostMember, Opened, OpenedFolder};
use self::routes::{FolderIndex, Routes};
use self::scrubbing::Scrubbing;
pub use self::scrubbing::{Pass, ScrubStats};
pub use self::settle::LostFolder;
use crate::shell::Refused;
use crate::{
    Bookie, BookieReader, CommitStats, CompactionKind, CompactionStatus, Done, EntryRun, LastAddConfirmed, LogEnd,
    OpenError, Priority, Request, ScrubFinding, Stats,
};

/// Every sync that a storage issues beside those of its logs. Leaving out any of them can hide what a lost folder held.
pub const STORAGE_SYNC_POINTS: [SyncPoint; 1] = [SYNC_MEMBERS];

/// The storage of one node: requests are posted to the log thread of the ledger's folder, reads happen on the caller's thread.
///
/// [`Storage::close`] drains and stops it; dropping it does the same.
pub struct Storage {
    shared: Arc<Shared>,
    /// The keeper, and the scrubber of each folder.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Reads of a [`Storage`] that outlive it. Cheap to clone; calls block while they read from the disk.
#[derive(Clone)]
pub struct StorageReader {
    shared: Arc<Shared>,
}

/// What one folder has done and holds.
#[derive(Clone, Debug)]
pub struct FolderStats {
    /// As it is configured.
    pub path: String,
    /// `None` while its log has no segment.
    pub end: Option<LogEnd>,
    pub stats: Stats,
    pub commits: CommitStats,
    pub scrub: ScrubStats,
}

struct Shared {
    folders: Vec<Folder>,
    /// Members of the storage that are not used.
    lost: Vec<LostMember>,
    routes: Arc<Routes>,
    new_ledgers: NewLedgers,
    health: Health,
}

struct Folder {
    /// As it is configured.
    path: String,
    number: u64,
    disk: Arc<dyn Disk>,
    bookie: Bookie,
    reader: BookieReader,
    /// Its list of folders cannot be written, so no new ledger may go there.
    is_shut: AtomicBool,
    scrubbing: Arc<Scrubbing>,
}

impl Storage {
    /// Opens or creates the logs in all folders at the same time.
    ///
    /// A folder that is lost (see [`LostFolder`]) is said so, in the log and in what is returned, and the others are used. Ledgers that may
    /// have been in it are answered with [`BookieError::UnknownLedgerState`] until it is back or given up
    /// ([`StorageConfig::accept_lost_folders`]); all others, new ones included, are served.
    ///
    /// # Errors
    /// See [`OpenStorageError`].
    pub fn open(
        config: &StorageConfig,
        folders: Vec<LogFolder>,
    ) -> Result<(Storage, Vec<FoundFolder>), OpenStorageError> {
        Storage::open_on(config, folders, Vec::new())
    }

    /// The same with the sorted tiers of the folders on other disks, in the same order; where there is none, it lies beside the log. A disk
    /// may be named several times. Each folder must get the same one at every start.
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
        let folder = |OpenedFolder { number, path, disk, bookie, is_shut }| Folder {
            scrubbing: Scrubbing::new(&path),
            path,
            number,
            disk,
            reader: bookie.reader(),
            bookie,
            is_shut: AtomicBool::new(is_shut),
        };
        let shared = Arc::new(Shared {
            new_ledgers: NewLedgers::new(members.ids_below, config.log.queue_bytes),
            folders: folders.into_iter().map(folder).collect(),
            lost,
            routes: Arc::new(Routes::new()),
            health,
        });
        for folder in &shared.folders {
            let weak = Arc::downgrade(&shared);
            folder.reader.shared.gate.watch_log(move || {
                if let Some(shared) = weak.upgrade() {
                    shared.new_ledgers.look();
                }
            });
        }
        shared.measure();
        let for_thread = shared.clone();
        let interval = config.disk_use.check_interval;
        let keeper = std::thread::Builder::new()
            .name("bookie-storage".to_owned())
            .spawn(move || keeper::run(&for_thread, members, interval))
            .map_err(|source| OpenStorageError::Log(OpenError::Thread { source }))?;
        let storage = Storage { shared, threads: Mutex::new(vec![keeper]) };
        if let Some(scrub) = &config.scrub {
            for folder in &storage.shared.folders {
                let thread = scrubbing::spawn(folder.scrubbing.clone(), folder.reader.clone(), scrub.clone());
                storage.threads.lock().push(thread.map_err(OpenStorageError::Log)?);
            }
        }
        Ok((storage, found))
    }

    /// See [`Bookie::add`].
    pub fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.post(Request::Add { priority: Priority::of(&op), op, sink: sink.clone() });
    }

    /// See [`Bookie::add_all`].
    pub fn add_all(&self, ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) {
        let requests = ops.into_iter().map(|op| {
            let priority = Priority::of(&op);
            Request::Add { op, priority, sink: sink.clone() }
        });
        self.post_all(requests);
    }

    /// Posts any request; see [`Bookie::post`].
    pub fn post(&self, request: Request) {
        self.post_all([request]);
    }

    /// Posts several requests, with at most one wake-up per folder.
    pub fn post_all(&self, requests: impl IntoIterator<Item = Request>) {
        let mut posting = Posting::new(&self.shared);
        for request in requests {
            posting.post(request);
        }
        posting.finish();
    }

    /// See [`Bookie::fence`].
    ///
    /// # Errors
    /// As there.
    pub fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.wait(ledger, |done| Request::Fence { ledger, key, done })?;
        self.shared.reader(ledger)?.fenced(ledger)
    }

    /// See [`Bookie::write_lac`].
    ///
    /// # Errors
    /// As there.
    pub fn write_lac(&self, ledger: LedgerId, key: MasterKey, blob: Bytes) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::WriteLac { ledger, key, blob, done })
    }

    /// See [`Bookie::delete`].
    ///
    /// # Errors
    /// As there.
    pub fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Delete { ledger, done })
    }

    /// See [`Bookie::force`].
    ///
    /// # Errors
    /// As there.
    pub fn force(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Force { ledger, done })
    }

    fn wait(&self, ledger: LedgerId, request: impl FnOnce(Done) -> Request) -> Result<(), BookieError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.post(request(Box::new(move |result| {
            // A caller that no longer listens is none.
            let _ = sender.send(result);
        })));
        receiver.recv().unwrap_or(Err(BookieError::Gone { ledger }))
    }

    /// See [`BookieReader::read`].
    ///
    /// # Errors
    /// As there.
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.shared.reader(ledger)?.read(ledger, entry)
    }

    /// See [`BookieReader::read_at_hand`].
    pub fn read_at_hand(&self, ledger: LedgerId, entry: EntryId) -> Option<Result<Bytes, BookieError>> {
        match self.shared.reader(ledger) {
            Ok(reader) => reader.read_at_hand(ledger, entry),
            Err(error) => Some(Err(error)),
        }
    }

    /// See [`BookieReader::read_many`].
    ///
    /// # Errors
    /// As there.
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
    /// As there.
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.shared.reader(ledger)?.last_entry(ledger)
    }

    /// See [`BookieReader::read_lac`].
    ///
    /// # Errors
    /// As there.
    pub fn read_lac(&self, ledger: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        self.shared.reader(ledger)?.read_lac(ledger)
    }

    /// See [`BookieReader::list_entries`].
    ///
    /// # Errors
    /// As there.
    pub fn list_entries(&self, ledger: LedgerId) -> Result<Vec<EntryRun>, BookieError> {
        self.shared.reader(ledger)?.list_entries(ledger)
    }

    /// All ledgers that are not deleted, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        self.shared.ledgers()
    }

    /// Takes only [`Priority::High`] entries from now on, or everything again.
    pub fn set_read_only(&self, read_only: bool) {
        self.shared.order(read_only);
    }

    /// What the storage and its folders take at the moment, and why not more.
    pub fn state(&self) -> Arc<StorageState> {
        self.shared.health.state()
    }

    /// `watch` is called with the state now and after every change of what is taken; figures alone are none. It is called from whichever
    /// thread finds out, one call at a time, and must neither block nor call back but for [`Storage::state`].
    pub fn watch(&self, watch: impl Fn(&Arc<StorageState>) + Send + 'static) {
        self.shared.health.watch(Box::new(watch));
    }

    /// Verifies everything that is sealed, as fast as the disks allow, on this thread; see [`ScrubConfig`](crate::ScrubConfig) for the passes
    /// in the background. What was found has been logged.
    pub fn scrub(&self) -> Vec<ScrubFinding> {
        let pass = |folder: &Folder| folder.scrubbing.pass(&folder.reader, None).unwrap_or_default();
        self.shared.folders.iter().flat_map(pass).collect()
    }

    /// `on_finding` is called for every damaged stretch that a pass finds, from the thread of the pass.
    pub fn watch_damage(&self, on_finding: impl Fn(&ScrubFinding) + Send + Sync + 'static) {
        let on_finding: Arc<scrubbing::OnFinding> = Arc::new(Box::new(on_finding));
        for folder in &self.shared.folders {
            folder.scrubbing.watch(on_finding.clone());
        }
    }

    /// Looks at the disks now, rather than at the next [`DiskUseConfig::check_interval`].
    pub fn check_disks(&self) {
        self.shared.measure();
    }

    /// Whether entries of new ledgers are refused at the moment: no folder takes any.
    pub fn is_read_only(&self) -> bool {
        !self.shared.folders.iter().any(|folder| folder.admits(Priority::Normal))
    }

    /// A handle for reads that outlives this one.
    pub fn reader(&self) -> StorageReader {
        StorageReader { shared: self.shared.clone() }
    }

    /// See [`BookieReader::compact`]; in all folders.
    pub fn compact(&self, kind: CompactionKind) {
        self.shared.folders.iter().for_each(|folder| folder.reader.compact(kind));
    }

    /// See [`BookieReader::suspend_compaction`]; in all folders.
    pub fn suspend_compaction(&self, kind: CompactionKind, suspended: bool) {
        self.shared.folders.iter().for_each(|folder| folder.reader.suspend_compaction(kind, suspended));
    }

    /// Of all folders together: what runs, is forced or suspended in one of them counts, and so does the latest end.
    pub fn compaction_status(&self) -> CompactionStatus {
        let mut status = CompactionStatus::default();
        for folder in &self.shared.folders {
            status.add(&folder.reader.compaction_status());
        }
        status
    }

    /// Sums over all folders.
    pub fn stats(&self) -> Stats {
        let mut stats = Stats::default();
        for folder in &self.shared.folders {
            stats.add(&folder.reader.stats());
        }
        Stats { read_only: self.is_read_only(), ..stats }
    }

    /// In the order of the configuration, without those that are lost.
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

    /// Takes no more requests, finishes those that were posted, and stops the log threads. Everything answered is durable. Reads go on.
    pub fn close(&self) {
        self.shared.new_ledgers.close();
        self.shared.folders.iter().for_each(|folder| folder.scrubbing.stop());
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the storage panicked");
            }
        }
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
    /// As there.
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.shared.reader(ledger)?.read(ledger, entry)
    }

    /// See [`BookieReader::read_many`].
    ///
    /// # Errors
    /// As there.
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
    /// As there.
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.shared.reader(ledger)?.last_entry(ledger)
    }

    /// See [`BookieReader::read_lac`].
    ///
    /// # Errors
    /// As there.
    pub fn read_lac(&self, ledger: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        self.shared.reader(ledger)?.read_lac(ledger)
    }

    /// See [`BookieReader::fenced`].
    ///
    /// # Errors
    /// As there.
    pub fn fenced(&self, ledger: LedgerId) -> Result<Fenced, BookieError> {
        self.shared.reader(ledger)?.fenced(ledger)
    }

    /// See [`BookieReader::list_entries`].
    ///
    /// # Errors
    /// As there.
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
    /// Whether it takes entries of this priority.
    fn admits(&self, priority: Priority) -> bool {
        !self.bookie.is_read_only()
            && !self.is_shut.load(Ordering::Relaxed)
            && self.reader.shared.gate.admission().admits(priority)
    }
}

/// Why a request does not go to a folder.
enum Detour {
    /// There is nothing to be done.
    Nothing,
    Refuse(BookieError),
    /// Its ledger must be announced first.
    Announce,
}

/// What became of a request.
enum Posted {
    To(FolderIndex),
    NotTo(Detour, Request),
    Refused(Refused),
}

/// Requests on their way: folders are woken and refusals answered at the end, without any lock.
struct Posting<'a> {
    shared: &'a Shared,
    touched: Vec<bool>,
    refused: Vec<Refused>,
    others: Vec<(Detour, Request)>,
}

impl Posting<'_> {
    fn new(shared: &Shared) -> Posting<'_> {
        Posting { shared, touched: vec![false; shared.folders.len()], refused: Vec::new(), others: Vec::new() }
    }

    fn post(&mut self, mut request: Request) {
        let ledger = request.ledger();
        loop {
            let below = self.shared.new_ledgers.below();
            match self.shared.put(request, below) {
                Posted::NotTo(Detour::Announce, back) => match self.shared.new_ledgers.wait(back) {
                    Waits::Yes => return,
                    // They were announced meanwhile.
                    Waits::NoLonger(back) => request = back,
                    Waits::Nothing(back) => return self.others.push((Detour::Nothing, back)),
                    Waits::Refused(error, back) => return self.others.push((Detour::Refuse(error), back)),
                },
                posted => {
                    self.note(posted);
                    break;
                }
            }
        }
        if !self.shared.is_alone() {
            self.shared.new_ledgers.passed(ledger.0);
        }
    }

    fn note(&mut self, posted: Posted) {
        match posted {
            Posted::To(folder) => self.touched[folder] = true,
            Posted::Refused(refused) => self.refused.push(refused),
            Posted::NotTo(detour, request) => self.others.push((detour, request)),
        }
    }

    fn finish(self) {
        for (folder, touched) in self.shared.folders.iter().zip(self.touched) {
            if touched {
                folder.bookie.wake_up();
            }
        }
        self.refused.into_iter().for_each(Refused::answer);
        for (detour, request) in self.others {
            let ledger = request.ledger();
            match detour {
                Detour::Nothing => request.complete(),
                Detour::Refuse(error) => request.fail(error),
                Detour::Announce => request.fail(BookieError::Gone { ledger }),
            }
        }
    }
}

impl Shared {
    /// Whether one folder holds all there ever was: then nothing has to be looked up.
    fn is_alone(&self) -> bool {
        self.folders.len() == 1 && self.lost.is_empty()
    }

    /// Puts a request into the queue of its ledger's folder. `below`: ledgers from this id on must be announced before they are made.
    fn put(&self, request: Request, below: i64) -> Posted {
        let to = |folder: FolderIndex, request: Request| match self.folders[folder].bookie.push(request) {
            None => Posted::To(folder),
            Some(refused) => Posted::Refused(refused),
        };
        if self.is_alone() {
            return to(0, request);
        }
        let ledger = request.ledger();
        if ledger.0 < 0 {
            let error = BookieError::BadRequest { ledger, detail: "negative ledger id".into() };
            return Posted::NotTo(Detour::Refuse(error), request);
        }
        // The way keeps it open until the request is in the queue.
        match self.routes.way(ledger, || self.choose(&request, below)) {
            Ok(way) => to(way.folder, self.forgetting(request, way.posted)),
            Err(detour) => Posted::NotTo(detour, request),
        }
    }

    /// The folder of a ledger that has no way yet.
    fn choose(&self, request: &Request, below: i64) -> Result<FolderIndex, Detour> {
        let ledger = request.ledger();
        if let Some(folder) = self.holder(ledger) {
            return Ok(folder);
        }
        if let Some(error) = self.lost_with(ledger) {
            return Err(Detour::Refuse(error));
        }
        let priority = match request {
            Request::Delete { .. } | Request::Force { .. } if ledger.0 < below => return Err(Detour::Nothing),
            // Somebody may wait to make the ledger.
            Request::Delete { .. } | Request::Force { .. } => return Err(Detour::Announce),
            Request::Add { priority, .. } => *priority,
            // It makes the ledger known; entries may follow, so it goes where they would.
            Request::Fence { .. } | Request::WriteLac { .. } => Priority::Normal,
        };
        let takes = |i: &FolderIndex| self.folders[*i].admits(priority);
        let open: Vec<FolderIndex> = (0..self.folders.len()).filter(takes).collect();
        let nth = |n: usize| (ledger.0 as u64 % n as u64) as usize;
        let folder = match (open.is_empty(), request) {
            (false, _) => open[nth(open.len())],
            // Not remembered: as soon as a folder takes entries again, the next add goes there.
            (true, Request::Add { .. }) => {
                let reason = "no log folder takes entries now".into();
                return Err(Detour::Refuse(BookieError::ReadOnly { ledger, reason }));
            }
            (true, _) => nth(self.folders.len()),
        };
        if ledger.0 >= below { Err(Detour::Announce) } else { Ok(folder) }
    }

    /// What is answered about a ledger that no folder knows, if it may have been in one that is lost.
    fn lost_with(&self, ledger: LedgerId) -> Option<BookieError> {
        let lost = self.lost.iter().find(|lost| ledger.0 < lost.below)?;
        let detail = format!("it may have been in the lost log folder `{}`", lost.path);
        Some(BookieError::UnknownLedgerState { ledger, detail: detail.into() })
    }

    /// The folder that knows the ledger, deleted or not, or whose log may have known it before a stretch of it was damaged.
    fn holder(&self, ledger: LedgerId) -> Option<FolderIndex> {
        let knows = |folder: &Folder| folder.reader.knows(ledger);
        let may_have_known = |folder: &Folder| folder.reader.is_suspected(ledger);
        let of = |holds: &dyn Fn(&Folder) -> bool| self.folders.iter().position(holds);
        of(&knows).or_else(|| of(&may_have_known))
    }

    /// The request, with the note that its ledger's way is forgotten once the ledger is deleted.
    fn forgetting(&self, request: Request, posted: u32) -> Request {
        match request {
            Request::Delete { ledger, done } => {
                let routes = self.routes.clone();
                let done = Box::new(move |result: Result<(), BookieError>| {
                    if result.is_ok() {
                        routes.forget(ledger, posted);
                    }
                    done(result);
                });
                Request::Delete { ledger, done }
            }
            request => request,
        }
    }

    /// Where to read a ledger.
    fn reader(&self, ledger: LedgerId) -> Result<&BookieReader, BookieError> {
        if self.is_alone() {
            return Ok(&self.folders[0].reader);
        }
        match self.routes.get(ledger).or_else(|| self.holder(ledger)) {
            Some(folder) => Ok(&self.folders[folder].reader),
            None => Err(self.lost_with(ledger).unwrap_or(BookieError::NoLedger { ledger })),
        }
    }

    fn ledgers(&self) -> Vec<LedgerId> {
        let mut ledgers: Vec<LedgerId> = self.folders.iter().flat_map(|folder| folder.reader.ledgers()).collect();
        ledgers.sort_unstable();
        ledgers
    }
}
