//! The driver of the log's state machine (`BookieStateMachine`) and of the compactor: their two threads, and a bounded
//! queue in front of the state machine. To *post* a request is to put it into that queue.

mod gathering;
mod load;
mod log;
mod pace;
mod queue;
mod write_cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use disk::Disk;
use parking_lot::Mutex;
use runtime::{TaskKind, Worker, clock};

pub(crate) use self::queue::EarlyAnswer;
use self::queue::Queue;
use self::write_cache::WriteCache;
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
    thread: Mutex<Option<Worker>>,
    compaction: Mutex<Option<Worker>>,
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
        Bookie::start(BookieStateMachine::open_on(config, disk, sorted_disk)?, None)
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
        Bookie::start(BookieStateMachine::open_with(config, disk.clone(), disk, &before_write)?, None)
    }

    /// Like [`Bookie::open_on`], and creates the first segment of a new log, so that the log cannot vanish unnoticed.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_with_segment(
        config: BookieConfig,
        disk: Arc<dyn Disk>,
        sorted_disk: Arc<dyn Disk>,
    ) -> Result<(Bookie, Recovered), OpenError> {
        let (state_machine, recovered) = BookieStateMachine::open_on(config, disk, sorted_disk)?;
        let is_new = state_machine.reader().end().is_none();
        // The log reports a failure itself.
        let force = is_new.then(|| Request::Force { ledger: LedgerId(0), done: Box::new(drop) });
        Bookie::start((state_machine, recovered), force)
    }

    /// Commits `first` on this thread, and starts the others.
    fn start(
        (state_machine, recovered): (BookieStateMachine, Recovered),
        first: Option<Request>,
    ) -> Result<(Bookie, Recovered), OpenError> {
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
        let mut log = Box::new(log::Log::new(state_machine));
        if let Some(first) = first {
            log.commit_first(&queue, first);
        }
        // If the second thread cannot be started, dropping the bookie stops the first.
        let failed = |source| OpenError::Thread { source };
        // After a panic, the log refuses all requests and the bookie serves only reads.
        let log = Worker::start("bookie-log", TaskKind::Job("log"), async move || log::run(log, &queue).await);
        *bookie.thread.lock() = Some(log.map_err(failed)?);
        let compact = async move || run_compaction(compactor, &reader, &should_stop).await;
        let compaction = Worker::start("bookie-compaction", TaskKind::Critical("log compaction"), compact);
        *bookie.compaction.lock() = Some(compaction.map_err(failed)?);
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

    /// Posts a request without waking the log thread. The caller must send the answer, if there is one, and call
    /// [`Bookie::wake_up`].
    pub(crate) fn push(&self, request: Request) -> Option<EarlyAnswer> {
        self.queue.lock().push([request]).pop()
    }

    pub(crate) fn wake_up(&self) {
        self.queue.wake_for_work(&mut self.queue.lock());
    }

    /// See [`Storage::start_write_cache`](crate::Storage::start_write_cache).
    pub fn start_write_cache(&self) {
        let mut waiting = self.queue.lock();
        if !waiting.is_closed {
            waiting.cache.get_or_insert_with(|| WriteCache::new(self.reader.shared.clone()));
            self.queue.wake(&mut waiting);
        }
    }

    /// See [`Storage::end_write_cache`](crate::Storage::end_write_cache).
    pub fn end_write_cache(&self) -> bool {
        self.queue.lock().end_cache();
        self.wake_up();
        self.reader.shared.state.read().held.lock().is_empty()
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
        self.wait(COUNTER_LEDGER, |done| counter_request(number, done))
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

    /// Identifies what the log is doing, or returns `None` if it is idle or closed.
    pub(crate) fn work_in_progress(&self) -> Option<u64> {
        let state = self.queue.lock();
        (!state.is_idle && !state.is_closed).then_some(state.turn)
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
        compaction.into_iter().for_each(Worker::join);
        self.queue.close();
        let thread = self.thread.lock().take();
        thread.into_iter().for_each(Worker::join);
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

pub(crate) fn counter_request(number: u64, done: crate::RequestCallback) -> Request {
    let blob = [COUNTER_LEDGER.0.to_be_bytes(), number.to_be_bytes()].concat().into();
    Request::WriteLac { ledger: COUNTER_LEDGER, key: MasterKey([0; 20]), blob, done }
}

fn adds(ops: impl IntoIterator<Item = AddOp>, sink: &Arc<dyn AddSink>) -> impl Iterator<Item = Request> {
    ops.into_iter().map(|op| Request::Add { priority: Priority::of(&op), op, sink: sink.clone() })
}

/// The compaction thread. It is separate from the log thread so that no commit waits for compaction's I/O.
async fn run_compaction(mut compactor: Compactor, reader: &BookieReader, should_stop: &AtomicBool) {
    while !should_stop.load(Ordering::Acquire) {
        let wait = compactor.step(CompactionNow { monotonic: clock::since_start(), unix_ms: clock::unix_ms() });
        if !wait.is_zero() {
            reader.shared.compaction.wait(wait).await;
        }
    }
}
