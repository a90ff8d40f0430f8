//! One simulated node: the product's components on one simulated disk. Nothing runs by itself: the history (the
//! simulated execution) decides when the bookie commits or compacts.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookie::{
    BookieConfig, BookieReader, BookieStateMachine, CompactionConfig, CompactionNow, CompactionRate, CompactionStatus,
    Compactor, LogCopy, PeriodicCompaction, Priority, Request,
};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, BookieId, DigestType, EntryId, Fenced, LedgerId, MasterKey,
};
use bytes::Bytes;
use disk::simulated::SimDisk;
use ledger::{BookieAccess, Ledgers, LedgersConfig};
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig};
use metadata::{EmbeddedStore, Mode};
use parking_lot::Mutex;
use rand::rngs::{SmallRng, StdRng};
use rand::{RngExt, SeedableRng};

use crate::executor;
use crate::harness::{DiskFault, Record};
use crate::invariant::InvariantError;
use crate::sorted_writes::SortedWrites;

/// Metadata store, bookie and ledger client of one process.
pub(crate) struct Machine {
    pub(crate) disk: SimDisk,
    pub(crate) store: Arc<EmbeddedStore>,
    pub(crate) bookie: Arc<InlineBookie>,
    pub(crate) context: Context,
    pub(crate) responses: Arc<PendingResponses>,
    /// The sink through which the bookie adds to `responses`.
    pub(crate) sink: Arc<dyn AddSink>,
}

/// The bookie's state machine and the requests waiting for its next commit. Only [`InlineBookie::commit`] commits, and
/// only [`InlineBookie::compact`] compacts.
pub(crate) struct InlineBookie {
    state_machine: Mutex<BookieStateMachine>,
    compactor: Mutex<Compactor>,
    reader: BookieReader,
    waiting: Mutex<Vec<Request>>,
}

/// The bookie's responses that have not been delivered to the topics yet.
#[derive(Default)]
pub(crate) struct PendingResponses(Mutex<Vec<AddDone>>);

/// Number of iterations that a future may stay pending before it counts as stuck.
pub(crate) const MAX_POLLS: usize = 10_000;

impl Machine {
    /// Starts all components from the content of the disk. Returns `None` if the disk crashes during the start.
    pub(crate) fn start(
        disk: &SimDisk,
        config: &Arc<ManagedLedgerConfig>,
        rng: &mut SmallRng,
        record: &mut Record,
    ) -> Result<Option<Machine>, InvariantError> {
        macro_rules! started {
            ($what:expr, $result:expr) => {
                match $result {
                    Ok(started) => started,
                    Err(_) if disk.has_crashed() => return Ok(None),
                    Err(error) => return Err(InvariantError(format!("cannot start {}: {error}", $what))),
                }
            };
        }
        let plain: Arc<dyn disk::Disk> = Arc::new(disk.clone());
        let sorted = Arc::new(SortedWrites(plain.clone()));
        let store = EmbeddedStore::open(sorted, Path::new("metadata"), Arc::new(|| 1), Mode::Inline);
        let store = Arc::new(started!("the metadata store", store));
        let initialized = executor::run(ledger::initialize(&*store, "sim"), 1, || ());
        started!("the cluster", initialized.expect("an inline store answers at once"));

        let (state_machine, recovered) =
            started!("the bookie", BookieStateMachine::open(bookie_config(rng.random_bool(0.2)), plain));
        if record.disk_fault() == DiskFault::Corrupt {
            record.log(|| format!("corruption found: {:?}", recovered.corruption));
            if !recovered.corruption.is_empty() {
                record.count("damage found");
            }
        } else if !recovered.corruption.is_empty() {
            return Err(InvariantError(format!("the log is corrupt after a crash: {:?}", recovered.corruption)));
        }
        let reader = state_machine.reader();
        let bookie = Arc::new(InlineBookie {
            compactor: Mutex::new(state_machine.compactor()),
            state_machine: Mutex::new(state_machine),
            reader,
            waiting: Mutex::default(),
        });
        let responses = Arc::new(PendingResponses::default());
        let ledgers = Ledgers::new(
            store.clone(),
            vec![(BookieId::from("sim:3181"), bookie.clone() as Arc<dyn BookieAccess>)],
            LedgersConfig::default(),
            StdRng::seed_from_u64(rng.random()),
        );
        let context = Context {
            metadata: store.clone(),
            ledgers: Arc::new(ledgers),
            digest: DigestType::Crc32c,
            config: config.clone(),
            cache: Arc::new(CacheBudget::new(if rng.random_bool(0.5) { 1 << 20 } else { 0 })),
            tiered: None,
        };
        let sink: Arc<dyn AddSink> = responses.clone();
        Ok(Some(Machine { disk: disk.clone(), store, bookie, context, responses, sink }))
    }

    /// Runs a future to completion, committing the bookie's log whenever the future is pending.
    pub(crate) fn run<T>(&self, task: impl Future<Output = T>) -> Result<T, InvariantError> {
        let answer = executor::run(task, MAX_POLLS, || self.bookie.commit());
        answer.ok_or_else(|| InvariantError("a future never completes".to_owned()))
    }
}

/// The bookie's free-space reserve. As in production, it exceeds what the metadata store needs, so that a full disk
/// does not stop both.
pub(crate) const RESERVE_BYTES: u64 = 9 << 20;

/// Returns settings so small that segments are sealed, freed, reused and merged within a few dozen adds.
fn bookie_config(sort_at_once: bool) -> BookieConfig {
    let rewriting = |threshold, seconds| {
        Some(PeriodicCompaction { threshold, interval: Duration::from_secs(seconds), max_run_time: None })
    };
    let compaction = CompactionConfig {
        minor: rewriting(0.4, 1),
        major: rewriting(0.9, 3),
        rate: CompactionRate::Unlimited,
        sort_immediately: sort_at_once,
        sort_after: Some(Duration::from_millis(500)),
        min_part_entries: 2,
        memory_bytes: 32 << 10,
        stretch_bytes: 1,
        ..CompactionConfig::default()
    };
    BookieConfig {
        folder: PathBuf::from("log"),
        segment_bytes: 48 << 10,
        commit_bytes: 16 << 10,
        recent_bytes: 16 << 10,
        index_cache_bytes: 4 << 10,
        reserve_bytes: RESERVE_BYTES,
        pool_segments: 2,
        log_number: Some(7),
        compaction,
        ..BookieConfig::default()
    }
}

impl InlineBookie {
    /// Commits all waiting requests and answers them.
    pub(crate) fn commit(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        if !waiting.is_empty() {
            self.state_machine.lock().commit(waiting);
        }
    }

    /// Runs the housekeeping of an idle bookie.
    pub(crate) fn tick(&self) {
        self.state_machine.lock().tick();
    }

    /// Runs one step of compaction at virtual time `ms`.
    pub(crate) fn compact(&self, ms: u64) {
        self.compactor.lock().step(CompactionNow { monotonic: Duration::from_millis(ms), unix_ms: ms });
    }

    /// Returns a snapshot of the log, which keeps its segments for a copy.
    pub(crate) fn copy(&self) -> LogCopy {
        self.reader.copy()
    }

    /// Returns what compaction has done since the start.
    pub(crate) fn compaction_status(&self) -> CompactionStatus {
        self.reader.compaction_status()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Posts a request and waits for the commit that answers it.
    async fn ask(&self, request: impl FnOnce(bookie::RequestCallback) -> Request) -> Result<(), BookieError> {
        let answer = Arc::new(Mutex::new(None));
        let slot = answer.clone();
        self.waiting.lock().push(request(Box::new(move |result| *slot.lock() = Some(result))));
        std::future::poll_fn(|_| answer.lock().take().map_or(std::task::Poll::Pending, std::task::Poll::Ready)).await
    }
}

#[async_trait]
impl BookieAccess for InlineBookie {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.waiting.lock().push(Request::Add { op, priority: Priority::Normal, sink: sink.clone() });
    }

    fn is_read_only(&self) -> bool {
        self.state_machine.lock().is_read_only()
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.reader.read_many(ledger, first, last, max_bytes)
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.ask(|done| Request::Fence { ledger, key, done }).await?;
        self.reader.fenced(ledger)
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        Ok(self.reader.read_lac(ledger)?.last_add_confirmed)
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.ask(|done| Request::Delete { ledger, done }).await
    }
}

impl AddSink for PendingResponses {
    fn added(&self, done: Vec<AddDone>) {
        self.0.lock().extend(done);
    }
}

impl PendingResponses {
    pub(crate) fn take(&self) -> Vec<AddDone> {
        std::mem::take(&mut *self.0.lock())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}
