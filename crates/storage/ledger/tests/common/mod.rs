//! Test fixtures: an in-memory bookie and metadata store with scripted faults, and an executor that tests step
//! manually.
#![allow(dead_code, reason = "each test binary uses its part")]

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, BookieId, EnsembleSlotId, EntryHeader, EntryId, Fenced, LedgerId, MasterKey,
};
use bytes::Bytes;
use ledger::{
    BookieAccess, EnsembleChangeOutcome, EnsembleSlots, FailedSlots, LedgerWriter, Ledgers, LedgersConfig, NewAdd,
    NewLedger, WriterEffect, WriterEvent,
};
use metadata::{
    CreateMode, Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch,
};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

/// Polls a future to completion without a runtime, which proves that it needs none.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    for _ in 0..10_000 {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
    }
    panic!("the future waits for something that never comes");
}

/// Yields once, so that other futures can run.
pub(crate) fn pause() -> impl Future<Output = ()> {
    let mut paused = false;
    std::future::poll_fn(move |context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut paused, true) { Poll::Ready(()) } else { Poll::Pending }
    })
}

pub(crate) fn poll_once<T>(task: &mut Option<Pin<Box<dyn Future<Output = T> + '_>>>) -> Option<T> {
    let Poll::Ready(value) = task.as_mut()?.as_mut().poll(&mut Context::from_waker(Waker::noop())) else { return None };
    *task = None;
    Some(value)
}

/// An in-memory bookie. Adds wait in a queue until the test commits them, unless `commits_at_once` is set.
#[derive(Default)]
pub(crate) struct MemoryBookie {
    state: Mutex<BookieState>,
    pauses: bool,
    commits_at_once: bool,
}

#[derive(Default)]
struct BookieState {
    ledgers: HashMap<LedgerId, StoredLedger>,
    queue: VecDeque<(AddOp, Arc<dyn AddSink>)>,
    corrupt: HashSet<(LedgerId, EntryId)>,
    forgotten: Vec<LedgerId>,
    fails_all: Option<BookieError>,
    hangs: bool,
    fences: usize,
}

struct StoredLedger {
    key: MasterKey,
    fenced: bool,
    entries: BTreeMap<EntryId, Bytes>,
}

impl MemoryBookie {
    pub(crate) fn committing_at_once() -> Arc<MemoryBookie> {
        Arc::new(MemoryBookie { commits_at_once: true, ..MemoryBookie::default() })
    }

    pub(crate) fn pausing() -> Arc<MemoryBookie> {
        Arc::new(MemoryBookie { pauses: true, ..MemoryBookie::default() })
    }

    /// Makes the oldest posted add durable, or refuses it.
    pub(crate) fn commit_one(&self) -> bool {
        let (done, sink) = {
            let mut state = self.state.lock();
            let Some((op, sink)) = state.queue.pop_front() else { return false };
            let result = state.write(&op);
            (AddDone { ledger: op.ledger, entry: op.entry, owner: op.owner, slot: op.slot, result }, sink)
        };
        sink.added(vec![done]);
        true
    }

    pub(crate) fn corrupt(&self, ledger: LedgerId, entry: i64) {
        self.state.lock().corrupt.insert((ledger, EntryId(entry)));
    }

    pub(crate) fn heal(&self) {
        let mut state = self.state.lock();
        state.corrupt.clear();
        state.fails_all = None;
        state.hangs = false;
    }

    /// Makes every request except adds hang.
    pub(crate) fn hang(&self) {
        self.state.lock().hangs = true;
    }

    pub(crate) fn fail_all(&self, error: BookieError) {
        self.state.lock().fails_all = Some(error);
    }

    pub(crate) fn overwrite(&self, ledger: LedgerId, entry: i64, bytes: Bytes) {
        let mut state = self.state.lock();
        let stored = state.ledgers.get_mut(&ledger).expect("the ledger is known");
        stored.entries.insert(EntryId(entry), bytes).expect("the entry is there");
    }

    /// Stores an entry directly, as if replication had copied it here.
    pub(crate) fn insert_copy(&self, ledger: LedgerId, entry: i64, bytes: Bytes) {
        let mut state = self.state.lock();
        let stored = state.ledger(ledger, MasterKey::from_password(b"")).expect("the key of all tests");
        stored.entries.insert(EntryId(entry), bytes);
    }

    pub(crate) fn stored(&self, ledger: LedgerId, entry: i64) -> Option<Bytes> {
        self.state.lock().ledgers.get(&ledger)?.entries.get(&EntryId(entry)).cloned()
    }

    pub(crate) fn forgotten(&self) -> Vec<LedgerId> {
        self.state.lock().forgotten.clone()
    }

    pub(crate) fn fences(&self) -> usize {
        self.state.lock().fences
    }

    pub(crate) fn ledgers(&self) -> usize {
        self.state.lock().ledgers.len()
    }

    async fn arrive(&self) -> Result<(), BookieError> {
        if self.pauses {
            pause().await;
        }
        if self.state.lock().hangs {
            std::future::pending::<()>().await;
        }
        self.state.lock().fails_all.clone().map_or(Ok(()), Err)
    }
}

impl BookieState {
    fn ledger(&mut self, ledger: LedgerId, key: MasterKey) -> Result<&mut StoredLedger, BookieError> {
        let stored =
            self.ledgers.entry(ledger).or_insert_with(|| StoredLedger { key, fenced: false, entries: BTreeMap::new() });
        if stored.key == key { Ok(stored) } else { Err(BookieError::Unauthorized { ledger }) }
    }

    fn write(&mut self, op: &AddOp) -> Result<Bytes, BookieError> {
        if let Some(error) = &self.fails_all {
            return Err(error.clone());
        }
        let stored = self.ledger(op.ledger, op.key)?;
        if stored.fenced && !op.recovery {
            return Err(BookieError::Fenced { ledger: op.ledger });
        }
        let bytes = op.bytes.to_bytes();
        assert_eq!(op.bytes.crc32c(), crc32c::crc32c(&bytes), "checksum of the whole entry");
        stored.entries.insert(op.entry, bytes.clone());
        Ok(bytes)
    }
}

#[async_trait]
impl BookieAccess for MemoryBookie {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.state.lock().queue.push_back((op, sink.clone()));
        while self.commits_at_once && self.commit_one() {}
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.arrive().await?;
        let state = self.state.lock();
        let stored = state.ledgers.get(&ledger).ok_or(BookieError::NoLedger { ledger })?;
        let mut entries: Vec<Bytes> = Vec::new();
        for entry in (first.0..=last.0).map(EntryId) {
            let found = stored.entries.get(&entry).ok_or(BookieError::NoEntry { ledger, entry });
            let found = found.and_then(|bytes| {
                let (file, detail) = ("memory".into(), "checksum".into());
                let corrupt = BookieError::Corrupt { ledger, entry, file, offset: 0, detail };
                if state.corrupt.contains(&(ledger, entry)) { Err(corrupt) } else { Ok(bytes.clone()) }
            });
            let so_far: usize = entries.iter().map(Bytes::len).sum();
            match found {
                Err(error) if entries.is_empty() => return Err(error),
                Err(_) => break,
                Ok(bytes) if !entries.is_empty() && so_far + bytes.len() > max_bytes => break,
                Ok(bytes) => entries.push(bytes),
            }
        }
        Ok(entries)
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.arrive().await?;
        let mut state = self.state.lock();
        state.fences += 1;
        let stored = state.ledger(ledger, key)?;
        stored.fenced = true;
        let lac = |bytes: &Bytes| EntryHeader::decode(bytes).expect("a stored entry").last_add_confirmed;
        let last_add_confirmed = stored.entries.values().map(lac).max().unwrap_or(EntryId::NONE);
        let last_entry = stored.entries.values().next_back().cloned();
        Ok(Fenced { last_add_confirmed, last_entry })
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.arrive().await?;
        let state = self.state.lock();
        let stored = state.ledgers.get(&ledger).ok_or(BookieError::NoLedger { ledger })?;
        let lac = |bytes: &Bytes| EntryHeader::decode(bytes).expect("a stored entry").last_add_confirmed;
        Ok(stored.entries.values().map(lac).max().unwrap_or(EntryId::NONE))
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.arrive().await?;
        self.state.lock().forgotten.push(ledger);
        Ok(())
    }
}

/// An in-memory metadata store whose calls fail as scripted.
pub(crate) struct ScriptedStore {
    pub(crate) inner: MemoryStore,
    pub(crate) pauses: bool,
    faults: Mutex<Vec<Fault>>,
}

struct Fault {
    operation: &'static str,
    path_part: &'static str,
    takes_effect: bool,
    error: MetadataError,
}

impl ScriptedStore {
    pub(crate) fn new() -> Arc<ScriptedStore> {
        Arc::new(ScriptedStore { inner: MemoryStore::new(), pauses: false, faults: Mutex::default() })
    }

    pub(crate) fn pausing() -> Arc<ScriptedStore> {
        Arc::new(ScriptedStore { inner: MemoryStore::new(), pauses: true, faults: Mutex::default() })
    }

    /// The next `operation` on a path with `path_part` in it fails, once.
    pub(crate) fn fail_once(&self, operation: &'static str, path_part: &'static str, error: MetadataError) {
        self.faults.lock().push(Fault { operation, path_part, takes_effect: false, error });
    }

    /// Like `fail_once`, but the operation takes effect and only its response is lost.
    pub(crate) fn lose_answer_once(&self, operation: &'static str, path_part: &'static str) {
        let error = MetadataError::OutcomeUnknown { reason: "test".into() };
        self.faults.lock().push(Fault { operation, path_part, takes_effect: true, error });
    }

    async fn arrive(&self, operation: &str, path: &str) -> Option<Fault> {
        if self.pauses {
            pause().await;
        }
        let mut faults = self.faults.lock();
        let hit = faults.iter().position(|fault| fault.operation == operation && path.contains(fault.path_part))?;
        Some(faults.remove(hit))
    }
}

/// Performs the call unless a fault prevents it, and answers as the fault says.
macro_rules! scripted {
    ($self:ident, $operation:literal, $path:expr, $call:expr) => {{
        let fault = $self.arrive($operation, $path).await;
        match fault {
            Some(Fault { takes_effect: false, error, .. }) => Err(error),
            Some(Fault { takes_effect: true, error, .. }) => $call.await.and(Err(error)),
            None => $call.await,
        }
    }};
}

#[async_trait]
impl MetadataStore for ScriptedStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        scripted!(self, "get", path, self.inner.get(path))
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        scripted!(self, "put", path, self.inner.put(path, value, expected))
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        scripted!(self, "create", path, self.inner.create(path, value, mode))
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        scripted!(self, "delete", path, self.inner.delete(path, expected))
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        scripted!(self, "delete_recursive", path, self.inner.delete_recursive(path))
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        scripted!(self, "children", path, self.inner.children(path))
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        scripted!(self, "exists", path, self.inner.exists(path))
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.inner.session()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

pub(crate) fn client(
    store: &Arc<ScriptedStore>,
    bookies: &[Arc<MemoryBookie>],
    config: LedgersConfig,
    seed: u64,
) -> Ledgers {
    let named = |(i, bookie): (usize, &Arc<MemoryBookie>)| {
        (BookieId(format!("bookie-{i}:3181")), bookie.clone() as Arc<dyn BookieAccess>)
    };
    let bookies = bookies.iter().enumerate().map(named).collect();
    Ledgers::new(store.clone(), bookies, config, StdRng::seed_from_u64(seed))
}

/// Collects the bookies' responses until the test delivers them to the writer.
#[derive(Default)]
pub(crate) struct Inbox(Mutex<VecDeque<AddDone>>);

impl AddSink for Inbox {
    fn added(&self, done: Vec<AddDone>) {
        self.0.lock().extend(done);
    }
}

/// A test driver for a `LedgerWriter`, which performs the writer's effects.
pub(crate) struct TestWriter {
    pub(crate) writer: LedgerWriter,
    slots: EnsembleSlots,
    inbox: Arc<Inbox>,
    /// The failed positions for which the writer has requested replacements.
    pub(crate) failed_slots: Option<FailedSlots>,
    pub(crate) confirmed: Vec<EntryId>,
    pub(crate) failed: Vec<(EntryId, ledger::AddError)>,
    pub(crate) sealed: Option<(EntryId, u64)>,
}

impl TestWriter {
    pub(crate) fn new(NewLedger { writer, slots }: NewLedger) -> TestWriter {
        let (confirmed, failed) = (Vec::new(), Vec::new());
        TestWriter { writer, slots, inbox: Arc::default(), failed_slots: None, confirmed, failed, sealed: None }
    }

    /// Returns `false` if the writer accepts no more adds.
    pub(crate) fn add(&mut self, payload: &'static [u8]) -> bool {
        let mut out = Vec::new();
        let payload_crc = crc32c::crc32c(payload);
        let payload = Bytes::from_static(payload);
        let added = self.writer.add(NewAdd { prefix: b"", payload, payload_crc, owner: 9 }, &mut out).is_ok();
        self.perform(out);
        added
    }

    /// Delivers the oldest response of the `nth` bookie that has answered.
    pub(crate) fn deliver(&mut self, nth: usize) -> bool {
        let done = {
            let mut inbox = self.inbox.0.lock();
            let mut slots: Vec<EnsembleSlotId> = inbox.iter().map(|done| done.slot).collect();
            slots.sort();
            slots.dedup();
            let Some(slot) = slots.get(nth) else { return false };
            let oldest = inbox.iter().position(|done| done.slot == *slot).expect("it has answered");
            inbox.remove(oldest).expect("it is there")
        };
        self.handle_event(done.into());
        true
    }

    pub(crate) fn deliver_all(&mut self) {
        while self.deliver(0) {}
    }

    pub(crate) fn handle_event(&mut self, event: WriterEvent) {
        let mut out = Vec::new();
        self.writer.on_event(event, &mut out);
        self.perform(out);
    }

    /// Passes the outcome of an ensemble change to the writer.
    pub(crate) fn apply_change(&mut self, outcome: EnsembleChangeOutcome) {
        let event = self.slots.apply_change(outcome);
        self.handle_event(event);
    }

    fn perform(&mut self, effects: Vec<WriterEffect>) {
        for effect in effects {
            match effect {
                WriterEffect::Send(op) => {
                    let sink: Arc<dyn AddSink> = self.inbox.clone();
                    self.slots.at(op.slot).add(op, &sink);
                }
                WriterEffect::ChangeEnsemble(change) => self.failed_slots = Some(self.slots.failed_slots(&change)),
                WriterEffect::Confirmed { entry, .. } => self.confirmed.push(entry),
                WriterEffect::Failed { entry, error, .. } => self.failed.push((entry, error)),
                WriterEffect::SendLac(_) => unreachable!("no test sends an explicit LAC"),
                WriterEffect::Seal { last_entry, length } => self.sealed = Some((last_entry, length)),
            }
        }
    }
}
