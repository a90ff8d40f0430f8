//! The driver of the log's state machine (`BookieStateMachine`) and of the compactor: their two threads, and a bounded
//! queue in front of the state machine. To *post* a request is to put it into that queue.

mod load;
mod log;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use disk::Disk;
use parking_lot::Mutex;

use self::queue::Queue;
pub(crate) use self::queue::Refused;
use crate::state::COUNTER_LEDGER;
use crate::{
    BookieConfig, BookieReader, BookieStateMachine, CompactionKind, CompactionNow, CompactionStatus, Compactor,
    EntryRun, LastAddConfirmed, LogEnd, OpenError, Priority, Recovered, Request, Stats,
};

/// An in-process bookie. Requests are posted to its log thread; reads run on the caller's thread.
///
/// [`Bookie::close`] drains and stops it, and so does dropping it.
pub struct Bookie {
    reader: BookieReader,
    queue: Arc<Queue>,
    /// The log thread.
    thread: Mutex<Option<JoinHandle<()>>>,
    compaction: Mutex<Option<JoinHandle<()>>>,
    /// Tells the compaction thread to stop.
    should_stop: Arc<AtomicBool>,
}

impl Bookie {
    /// Opens or creates the log in `config.folder`, replays its tail, and starts the log thread.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(config: BookieConfig, disk: Arc<dyn Disk>) -> Result<(Bookie, Recovered), OpenError> {
        Bookie::open_on(config, disk.clone(), disk)
    }

    /// Like [`Bookie::open`], with the sorted tier on another disk.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_on(
        config: BookieConfig,
        disk: Arc<dyn Disk>,
        sorted_disk: Arc<dyn Disk>,
    ) -> Result<(Bookie, Recovered), OpenError> {
        Bookie::start(BookieStateMachine::open_on(config, disk, sorted_disk)?)
    }

    /// Like [`Bookie::open`] for an existing log, which is read immediately but not changed until `may_proceed` has
    /// returned true. `may_proceed` may block and is called more than once.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_if(
        config: BookieConfig,
        disk: Arc<dyn Disk>,
        may_proceed: impl Fn() -> bool,
    ) -> Result<(Bookie, Recovered), OpenError> {
        let before_write = || may_proceed().then_some(()).ok_or(OpenError::Cancelled);
        Bookie::start(BookieStateMachine::open_with(config, disk.clone(), disk, &before_write)?)
    }

    fn start((state_machine, recovered): (BookieStateMachine, Recovered)) -> Result<(Bookie, Recovered), OpenError> {
        let reader = state_machine.reader();
        let queue = Arc::new(Queue::new(&reader.shared.config));
        let compactor = state_machine.compactor();
        // The log thread takes the log out of the queue before it ends, so this reference cycle does not leak.
        let to_wake = queue.clone();
        reader.shared.compaction.wake_log_with(move || to_wake.tick());
        let should_stop = Arc::new(AtomicBool::new(false));
        let bookie = Bookie {
            reader: reader.clone(),
            queue: queue.clone(),
            thread: Mutex::default(),
            compaction: Mutex::default(),
            should_stop: should_stop.clone(),
        };
        // If the second thread cannot be started, dropping the bookie stops the first.
        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(run);
            spawned.map_err(|source| OpenError::Thread { source })
        };
        *bookie.thread.lock() = Some(spawn("bookie-log", Box::new(move || log::run(state_machine, &queue)))?);
        let compaction = Box::new(move || run_compaction(compactor, &reader, &should_stop));
        *bookie.compaction.lock() = Some(spawn("bookie-compaction", compaction)?);
        Ok((bookie, recovered))
    }

    /// Posts an add and never blocks. The result is delivered to `sink` from the log thread, or immediately from this
    /// thread if the queue is full or the bookie is closed.
    pub fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.post(Request::Add { priority: Priority::of(&op), op, sink: sink.clone() });
    }

    /// Posts several adds with one wake-up.
    pub fn add_all(&self, ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) {
        self.queue.post(adds(ops, sink));
    }

    /// Like [`Bookie::add_all`], for a caller that has nothing else to do and may block on the disk. A few small adds
    /// to an idle log whose recent commits were fast are committed on the calling thread. That saves two wake-ups,
    /// which together cost more than half as much as the commit.
    pub fn add_all_maybe_inline(&self, ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) {
        log::post_or_commit(&self.queue, adds(ops, sink));
    }

    /// Like [`Bookie::add_all_maybe_inline`] for requests that are all adds.
    pub(crate) fn post_or_commit(&self, adds: impl Iterator<Item = Request>) {
        log::post_or_commit(&self.queue, adds);
    }

    /// Posts any request; see [`Bookie::add`].
    pub fn post(&self, request: Request) {
        self.queue.post([request]);
    }

    /// Posts a request without waking the log thread. The caller must fail a refused request and call
    /// [`Bookie::wake_up`].
    pub(crate) fn push(&self, request: Request) -> Option<Refused> {
        self.queue.lock().push([request]).pop()
    }

    pub(crate) fn wake_up(&self) {
        self.queue.wake(&mut self.queue.lock());
    }

    /// Fences the ledger, creating it if it is unknown. Blocks until the fence is durable.
    ///
    /// # Errors
    /// [`BookieError::Unauthorized`], [`BookieError::NoLedger`] (deleted), [`BookieError::ReadOnly`],
    /// [`BookieError::WriteFailed`] (outcome unknown; no add is accepted either way), and those of
    /// [`BookieReader::read`] for the last entry.
    pub fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.wait(ledger, |done| Request::Fence { ledger, key, done })?;
        self.reader.fenced(ledger)
    }

    /// Stores an explicit LAC blob in wire format. Blocks until it is durable.
    ///
    /// # Errors
    /// Those of [`Bookie::fence`], and [`BookieError::BadRequest`].
    pub fn write_lac(&self, ledger: LedgerId, key: MasterKey, blob: Bytes) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::WriteLac { ledger, key, blob, done })
    }

    /// Stores one number for a component that keeps its own data beside the log, such as the metadata store's commit
    /// count. Replaces the previous number and blocks until it is durable.
    ///
    /// # Errors
    /// Those of [`Bookie::delete`], and [`BookieError::Gone`] once the bookie is closed.
    pub fn store_counter(&self, number: u64) -> Result<(), BookieError> {
        let blob = [COUNTER_LEDGER.0.to_be_bytes(), number.to_be_bytes()].concat();
        self.write_lac(COUNTER_LEDGER, MasterKey([0; 20]), blob.into())
    }

    /// Returns the number last passed to [`Bookie::store_counter`], or 0 if there is none. After corruption of the log
    /// it may be an earlier value.
    pub fn stored_counter(&self) -> u64 {
        self.reader.read_lac(COUNTER_LEDGER).map_or(0, |lac| lac.last_add_confirmed.0.max(0).cast_unsigned())
    }

    /// Deletes the ledger, which makes its entries dead. Blocks until the tombstone is durable. Deleting an unknown
    /// ledger is not an error.
    ///
    /// # Errors
    /// [`BookieError::ReadOnly`], [`BookieError::WriteFailed`].
    pub fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Delete { ledger, done })
    }

    /// Blocks until all earlier requests for the ledger are durable or have failed.
    ///
    /// # Errors
    /// [`BookieError::WriteFailed`] (some of those requests may be lost), [`BookieError::Gone`].
    pub fn force(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.wait(ledger, |done| Request::Force { ledger, done })
    }

    /// See [`BookieReader::read`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read`].
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        self.reader.read(ledger, entry)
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
        self.reader.read_many(ledger, first, last, max_bytes)
    }

    /// See [`BookieReader::last_entry`].
    ///
    /// # Errors
    /// Those of [`BookieReader::last_entry`].
    pub fn last_entry(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.reader.last_entry(ledger)
    }

    /// See [`BookieReader::read_lac`].
    ///
    /// # Errors
    /// Those of [`BookieReader::read_lac`].
    pub fn read_lac(&self, ledger: LedgerId) -> Result<LastAddConfirmed, BookieError> {
        self.reader.read_lac(ledger)
    }

    /// See [`BookieReader::list_entries`].
    ///
    /// # Errors
    /// Those of [`BookieReader::list_entries`].
    pub fn list_entries(&self, ledger: LedgerId) -> Result<Vec<EntryRun>, BookieError> {
        self.reader.list_entries(ledger)
    }

    /// All ledgers that are not deleted, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        self.reader.ledgers()
    }

    /// Whether adds are currently refused because the disk is full or failing.
    pub fn is_read_only(&self) -> bool {
        self.reader.shared.counters.read_only.load(Ordering::Relaxed) != 0
    }

    /// See [`BookieReader::end`].
    pub fn end(&self) -> Option<LogEnd> {
        self.reader.end()
    }

    /// See [`BookieReader::call_when_past`].
    pub fn call_when_past(&self, end: Option<LogEnd>, call: impl FnOnce() + Send + 'static) {
        self.reader.call_when_past(end, call);
    }

    /// A handle for reads that outlives this one.
    pub fn reader(&self) -> BookieReader {
        self.reader.clone()
    }

    /// See [`Stats`].
    pub fn stats(&self) -> Stats {
        self.reader.stats()
    }

    /// See [`BookieReader::compact`].
    pub fn compact(&self, kind: CompactionKind) {
        self.reader.compact(kind);
    }

    /// See [`BookieReader::suspend_compaction`].
    pub fn suspend_compaction(&self, kind: CompactionKind, suspended: bool) {
        self.reader.suspend_compaction(kind, suspended);
    }

    /// See [`CompactionStatus`].
    pub fn compaction_status(&self) -> CompactionStatus {
        self.reader.compaction_status()
    }

    /// Stops accepting requests, finishes the posted ones, and stops the threads. Everything that was acknowledged is
    /// durable. Reads continue to work.
    pub fn close(&self) {
        self.should_stop.store(true, Ordering::Release);
        self.reader.shared.compaction.wake_compactor();
        let compaction = self.compaction.lock().take();
        if let Some(compaction) = compaction
            && compaction.join().is_err()
        {
            tracing::error!("the compaction thread panicked");
        }
        self.queue.close();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the log thread panicked");
        }
    }

    fn wait(
        &self,
        ledger: LedgerId,
        request: impl FnOnce(crate::RequestCallback) -> Request,
    ) -> Result<(), BookieError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.post(request(Box::new(move |result| {
            // It does not matter if the caller has stopped waiting.
            let _ = sender.send(result);
        })));
        receiver.recv().unwrap_or(Err(BookieError::Gone { ledger }))
    }
}

impl Drop for Bookie {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for Bookie {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bookie").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

fn adds(ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) -> impl Iterator<Item = Request> {
    ops.into_iter().map(|op| Request::Add { priority: Priority::of(&op), op, sink: sink.clone() })
}

/// The compaction thread. It is separate from the log thread so that no commit waits for compaction's I/O.
fn run_compaction(mut compactor: Compactor, reader: &BookieReader, should_stop: &AtomicBool) {
    #[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
    let began = Instant::now();
    while !should_stop.load(Ordering::Acquire) {
        #[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
        let (now, unix) = (Instant::now(), SystemTime::now());
        let unix_ms = unix.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        let wait = compactor.step(CompactionNow { monotonic: now.duration_since(began), unix_ms });
        if !wait.is_zero() {
            reader.shared.compaction.wait(wait);
        }
    }
}
