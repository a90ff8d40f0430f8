//! Shared test fixtures: small logs on a simulated disk, and a sink that collects results.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, reason = "every test binary uses its own part")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bookie::{
    BookieConfig, BookieStateMachine, CompactionConfig, CompactionNow, CompactionRate, Compactor, PeriodicCompaction,
    Priority, Request, SYNC_SORTED_CONTENT, SYNC_SORTED_NAME,
};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey,
};
use bytes::Bytes;
use disk::{Disk, DiskFile, OpenMode, SyncPoint};
use parking_lot::Mutex;

pub const KEY: MasterKey = MasterKey([7; 20]);
pub const OTHER_KEY: MasterKey = MasterKey([8; 20]);

pub fn config() -> BookieConfig {
    BookieConfig {
        segment_bytes: 64 << 10,
        commit_bytes: 16 << 10,
        recent_bytes: 0,
        reserve_bytes: 64 << 10,
        pool_segments: 2,
        log_number: Some(0x0123_4567_89ab_cdef),
        ..BookieConfig::default()
    }
}

#[derive(Default)]
pub struct Collected {
    calls: Mutex<Vec<Vec<AddDone>>>,
}

impl AddSink for Collected {
    fn added(&self, done: Vec<AddDone>) {
        self.calls.lock().push(done);
    }
}

impl Collected {
    pub fn take_calls(&self) -> Vec<Vec<AddDone>> {
        std::mem::take(&mut self.calls.lock())
    }

    pub fn take(&self) -> Vec<AddDone> {
        self.take_calls().into_iter().flatten().collect()
    }
}

/// Returns the bytes of an entry, whose content is derived from its ids and `salt`.
pub fn entry_bytes(ledger: i64, entry: i64, lac: i64, len: usize, salt: u8) -> Bytes {
    let header = EntryHeader {
        ledger: LedgerId(ledger),
        entry: EntryId(entry),
        last_add_confirmed: EntryId(lac),
        length: len as u64,
    };
    let mut bytes = header.encode().to_vec();
    bytes.extend((0..len).map(|i| {
        (i as i64 * 31).wrapping_add(ledger.wrapping_mul(7)).wrapping_add(entry.wrapping_mul(13)) as u8 ^ salt
    }));
    bytes.into()
}

pub fn add_op(ledger: i64, entry: i64, len: usize) -> AddOp {
    op_with(ledger, entry, entry_bytes(ledger, entry, entry - 1, len, 0))
}

/// Like [`add_op`] with a payload of one repeated byte, which an unoptimized test makes much faster.
pub fn plain_op(ledger: i64, entry: i64, len: usize) -> AddOp {
    let header = entry_bytes(ledger, entry, entry - 1, 0, 0);
    op_with(ledger, entry, [&header[..], &vec![(ledger * 7 + entry) as u8; len][..]].concat().into())
}

fn op_with(ledger: i64, entry: i64, bytes: Bytes) -> AddOp {
    AddOp {
        ledger: LedgerId(ledger),
        entry: EntryId(entry),
        key: KEY,
        recovery: false,
        bytes: EntryBuf::verbatim(bytes).unwrap(),
        owner: 42,
        slot: EnsembleSlotId(0),
    }
}

/// Commits the adds in one call and returns their results in order.
pub fn add_all(bookie: &mut BookieStateMachine, ops: Vec<AddOp>) -> Vec<Result<Bytes, BookieError>> {
    let collected = Arc::new(Collected::default());
    let sink: Arc<dyn AddSink> = collected.clone();
    bookie.commit(ops.into_iter().map(|op| Request::Add { priority: Priority::of(&op), op, sink: sink.clone() }));
    collected.take().into_iter().map(|done| done.result).collect()
}

pub fn add(bookie: &mut BookieStateMachine, ledger: i64, entry: i64, len: usize) -> Result<Bytes, BookieError> {
    add_all(bookie, vec![add_op(ledger, entry, len)]).remove(0)
}

/// Commits a request whose result carries no data, and returns that result.
pub fn ask(
    bookie: &mut BookieStateMachine,
    request: impl FnOnce(Box<dyn FnOnce(Result<(), BookieError>) + Send>) -> Request,
) -> Result<(), BookieError> {
    let answer = Arc::new(Mutex::new(None));
    let to = answer.clone();
    bookie.commit([request(Box::new(move |result| *to.lock() = Some(result)))]);
    let answer = answer.lock().take();
    answer.expect("every request is answered before commit returns")
}

pub fn fence(bookie: &mut BookieStateMachine, ledger: i64) -> Result<(), BookieError> {
    ask(bookie, |done| Request::Fence { ledger: LedgerId(ledger), key: KEY, done })
}

pub fn delete(bookie: &mut BookieStateMachine, ledger: i64) -> Result<(), BookieError> {
    ask(bookie, |done| Request::Delete { ledger: LedgerId(ledger), done })
}

pub fn lac_blob(ledger: i64, lac: i64) -> Bytes {
    [ledger.to_be_bytes(), lac.to_be_bytes()].concat().into()
}

pub fn write_lac(bookie: &mut BookieStateMachine, ledger: i64, lac: i64) -> Result<(), BookieError> {
    let blob = lac_blob(ledger, lac);
    ask(bookie, |done| Request::WriteLac { ledger: LedgerId(ledger), key: KEY, blob, done })
}

pub fn read(bookie: &BookieStateMachine, ledger: i64, entry: i64) -> Result<Bytes, BookieError> {
    bookie.reader().read(LedgerId(ledger), EntryId(entry))
}

/// A process that can be killed between two disk operations. None of its later operations takes effect, while its
/// earlier ones, fsynced or not, are visible to the next process.
#[derive(Clone)]
pub struct Process {
    disk: Arc<dyn Disk>,
    operations_left: Arc<AtomicI64>,
    /// See [`Process::kill_before`].
    fatal_sync: Arc<Mutex<Option<SyncPoint>>>,
    /// If set, the sorted tier's fsyncs report success but are deferred until the next log segment is freed. This
    /// injects a bug in which no step is missing but the order is wrong.
    late: Option<Arc<Mutex<Vec<DeferredSync>>>>,
    before_read: Arc<Mutex<Option<ReadHook>>>,
}

/// Returns whether it wants to be called again.
type ReadHook = Box<dyn FnMut() -> bool + Send>;

enum DeferredSync {
    File(Arc<dyn DiskFile>, SyncPoint),
    Folder(PathBuf, SyncPoint),
}

impl Process {
    pub fn new(disk: impl Disk) -> Process {
        let operations_left = Arc::new(AtomicI64::new(i64::MAX));
        Process {
            disk: Arc::new(disk),
            operations_left,
            fatal_sync: Arc::default(),
            late: None,
            before_read: Arc::default(),
        }
    }

    /// Calls `hook` inside each opening and each read of a file, as another thread could run there, until it returns
    /// false. The hook's own reads do not call it.
    pub fn before_reads(&self, hook: impl FnMut() -> bool + Send + 'static) {
        *self.before_read.lock() = Some(Box::new(hook));
    }

    /// Removes the hook, and returns whether there was one.
    pub fn clear_read_hook(&self) -> bool {
        self.before_read.lock().take().is_some()
    }

    fn call_read_hook(&self) {
        let hook = self.before_read.lock().take();
        if let Some(mut hook) = hook
            && hook()
        {
            *self.before_read.lock() = Some(hook);
        }
    }

    pub fn syncing_too_late(self) -> Process {
        Process { late: Some(Arc::default()), ..self }
    }

    /// Defers the fsync if the injected bug applies to it, and returns whether it did.
    fn defer(&self, point: SyncPoint, late: impl FnOnce() -> DeferredSync) -> bool {
        let is_of_merge = [SYNC_SORTED_CONTENT, SYNC_SORTED_NAME].contains(&point);
        let Some(queue) = self.late.as_ref().filter(|_| is_of_merge) else { return false };
        queue.lock().push(late());
        true
    }

    fn run_deferred_syncs(&self) -> io::Result<()> {
        let late = self.late.as_ref().map(|late| std::mem::take(&mut *late.lock())).unwrap_or_default();
        late.into_iter().try_for_each(|late| match late {
            DeferredSync::File(file, point) => file.sync(point),
            DeferredSync::Folder(path, point) => self.disk.sync_dir(&path, point),
        })
    }

    pub fn kill_after(&self, operations: i64) {
        self.operations_left.store(operations, Ordering::Relaxed);
    }

    /// Kills the process when it is about to fsync a directory at this point.
    pub fn kill_before(&self, point: SyncPoint) {
        *self.fatal_sync.lock() = Some(point);
    }

    pub fn is_dead(&self) -> bool {
        self.operations_left.load(Ordering::Relaxed) <= 0
    }

    fn operate(&self) -> io::Result<()> {
        if self.operations_left.fetch_sub(1, Ordering::Relaxed) <= 0 {
            return Err(io::Error::other("the process was killed"));
        }
        Ok(())
    }

    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(ProcessFile { process: self.clone(), file })
    }
}

impl Disk for Process {
    fn create(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.operate()?;
        Ok(self.file(self.disk.create(path, mode)?))
    }
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.call_read_hook();
        Ok(self.file(self.disk.open(path, mode)?))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate()?;
        self.disk.rename(from, to)?;
        if from.extension().is_some_and(|extension| extension == "seg") { self.run_deferred_syncs() } else { Ok(()) }
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.operate()?;
        self.disk.remove(path)
    }
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.operate()?;
        self.disk.create_dir(path)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }
    fn sync_dir(&self, path: &Path, point: SyncPoint) -> io::Result<()> {
        if *self.fatal_sync.lock() == Some(point) {
            self.kill_after(0);
        }
        self.operate()?;
        if self.defer(point, || DeferredSync::Folder(path.to_owned(), point)) {
            return Ok(());
        }
        self.disk.sync_dir(path, point)
    }
    fn available_bytes(&self) -> io::Result<u64> {
        self.disk.available_bytes()
    }
    fn total_bytes(&self) -> io::Result<u64> {
        self.disk.total_bytes()
    }
}

struct ProcessFile {
    process: Process,
    file: Arc<dyn DiskFile>,
}

impl std::fmt::Debug for ProcessFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl DiskFile for ProcessFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn is_direct(&self) -> bool {
        self.file.is_direct()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.process.operate()?;
        self.file.set_len(len)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.process.call_read_hook();
        self.file.read_at(buf, offset)
    }
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.process.operate()?;
        self.file.write_all_at(buf, offset)
    }
    fn sync(&self, point: SyncPoint) -> io::Result<()> {
        self.process.operate()?;
        if self.process.defer(point, || DeferredSync::File(self.file.clone(), point)) {
            return Ok(());
        }
        self.file.sync(point)
    }
}

/// Adds aggressive compaction settings, so that even small logs are compacted.
pub fn with_aggressive_compaction(config: BookieConfig) -> BookieConfig {
    let often = |threshold| PeriodicCompaction { threshold, interval: Duration::from_secs(1), max_run_time: None };
    let compaction = CompactionConfig {
        minor: Some(often(0.3)),
        major: Some(often(0.9)),
        rate: CompactionRate::Unlimited,
        memory_bytes: 64 << 10,
        ..CompactionConfig::default()
    };
    BookieConfig { compaction, ..config }
}

/// The time `seconds` after the start.
pub fn at(seconds: u64) -> CompactionNow {
    CompactionNow { monotonic: Duration::from_secs(seconds), unix_ms: 1_000_000 + seconds * 1000 }
}

/// Steps the compactor at this time until it is idle, ticking the log in between. Returns the number of steps.
pub fn compact(bookie: &mut BookieStateMachine, compactor: &mut Compactor, seconds: u64) -> u64 {
    for step in 0..100_000 {
        let wait = compactor.step(at(seconds));
        let before = bookie.reader().stats().segments;
        bookie.tick();
        if !wait.is_zero() && bookie.reader().stats().segments == before {
            return step;
        }
    }
    panic!("compaction does not end");
}
