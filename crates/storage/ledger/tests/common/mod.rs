//! Test fixtures: an in-memory metadata store with scripted faults, a driver for a ledger writer, and an executor that
//! tests step manually.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bookkeeper_proto::{AddDone, AddSink, BookieId, EnsembleSlotId, EntryId};
use bytes::Bytes;
use ledger::{
    BookieAccess, EnsembleChangeOutcome, EnsembleSlots, FailedSlots, LedgerWriter, Ledgers, LedgersConfig, NewAdd,
    NewLedger, WriterEffect, WriterEvent,
};
use memory_bookie::MemoryBookie;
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
fn pause() -> impl Future<Output = ()> {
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

/// An in-memory metadata store whose calls fail as scripted.
pub(crate) struct ScriptedStore {
    pub(crate) inner: MemoryStore,
    pub(crate) pauses: bool,
    /// Sequential nodes with these prefixes get ZooKeeper's last number.
    pub(crate) used_up: Mutex<Vec<&'static str>>,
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
        Arc::new(ScriptedStore {
            inner: MemoryStore::new(),
            pauses: false,
            used_up: Mutex::default(),
            faults: Mutex::default(),
        })
    }

    pub(crate) fn pausing() -> Arc<ScriptedStore> {
        Arc::new(ScriptedStore {
            inner: MemoryStore::new(),
            pauses: true,
            used_up: Mutex::default(),
            faults: Mutex::default(),
        })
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
        if self.used_up.lock().contains(&path) {
            return self.inner.create(&format!("{path}{}", i32::MAX), value, CreateMode::Ephemeral).await;
        }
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

    async fn is_answering(&self) -> bool {
        self.inner.exists("/").await.is_ok()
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
