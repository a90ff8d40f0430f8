//! The harness for single-node histories: runs them on a disk that crashes, and counts what they covered.
//!
//! A *history* is one simulated execution, fixed by a seed. It consists of several *lives*, or incarnations. A life is
//! one run of the process, from its start to a crash or kill. A *cut* is a crash at a chosen disk operation.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Once;

use disk::SyncPoint;
use disk::simulated::{Fault, Op, SimDisk};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::invariant::InvariantError;
use crate::streams::stream;

/// A durable component under test, such as a store, a log or a whole node.
pub trait Subject {
    /// The model of what the component has acknowledged so far. It survives every crash, as the clients' knowledge
    /// does.
    type Model: Default;

    /// Runs one life on a disk: opens or recovers the component, checks it against the model, and performs `steps`
    /// steps of work. Returns early if the disk has crashed. A failure that is caused neither by the crash nor by
    /// [`Record::disk_fault`] is an invariant violation.
    fn run_incarnation(
        disk: &SimDisk,
        model: &mut Self::Model,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
    ) -> Result<(), InvariantError>;

    /// Returns the files in which a flipped bit must be detected, with their lengths in bytes.
    fn corruptible_files(_disk: &SimDisk) -> Vec<(PathBuf, u64)> {
        Vec::new()
    }
}

/// The number of occurrences of each interesting event. A run in which an event never happened proves nothing about it.
pub type Counts = BTreeMap<&'static str, u64>;

/// The event counts and event log that are recorded while a history runs.
#[derive(Debug, Default)]
pub struct Record {
    counts: Counts,
    disk_fault: DiskFault,
    /// The event log. It is kept only when a failing history is run again.
    log: Option<Vec<String>>,
}

/// The disk fault, other than a crash, that may make operations fail in a life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskFault {
    #[default]
    None,
    /// One disk operation fails.
    Failing,
    /// The disk has little free space.
    Full,
    /// Bits on the disk were flipped.
    Corrupt,
}

impl Record {
    /// Creates a record that keeps an event log.
    pub(crate) fn with_log() -> Record {
        Record { log: Some(Vec::new()), ..Record::default() }
    }

    pub(crate) fn into_parts(self) -> (Counts, Vec<String>) {
        (self.counts, self.log.unwrap_or_default())
    }

    /// Returns the disk fault that may make operations fail in this life.
    pub fn disk_fault(&self) -> DiskFault {
        self.disk_fault
    }

    /// Records that the disk has free space again, so that all operations must succeed from now on.
    pub fn space_restored(&mut self) {
        self.disk_fault = DiskFault::None;
    }

    /// Counts an interesting event.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Appends a line to the event log, if one is kept.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push(line());
        }
    }
}

/// The parameters of one single-node history.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plan {
    /// Determines the workload, the scheduling, and what survives each crash.
    pub seed: u64,
    /// Steps of work in the first life.
    pub steps: u32,
    /// The disk operation at which the first life crashes. With `None` it crashes after its last step.
    pub cut: Option<u64>,
    /// The sync point whose fsync is omitted.
    pub skip: Option<SyncPoint>,
    /// The number of a disk operation of the first life that fails, and its error.
    pub fault: Option<(u64, Fault)>,
    /// Capacity of the disk in the first life, in bytes.
    pub capacity: Option<u64>,
    /// Number of bits flipped between the first and the second life, in files that the subject chooses.
    pub flips: u32,
}

/// The result of a history that violated no invariant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryResult {
    /// The disk operations of the first life.
    pub ops: Vec<Op>,
    /// Number of lives that crashed in the middle of a disk operation.
    pub cuts: u64,
    /// Number of starts on the data of an earlier life.
    pub recoveries: u64,
    /// A hash of all disk writes of all lives.
    pub trace: u64,
    /// Number of fsyncs per sync point, over all lives.
    pub syncs: BTreeMap<SyncPoint, u64>,
    pub counts: Counts,
}

/// A history that violated an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    pub plan: Plan,
    /// The life in which the violation was detected, counted from 0.
    pub life: usize,
    pub error: InvariantError,
    /// The event log, including disk operations.
    pub log: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.log {
            writeln!(f, "{line}")?;
        }
        write!(f, "{:?}, life {}: {}", self.plan, self.life, self.error)
    }
}

/// Number of steps in each life after the first. Each life follows a crash or, sometimes, a kill. The lives with 0
/// steps only recover and check, so that data which was visible after a kill meets a crash before any other write makes
/// it durable.
const LATER_INCARNATIONS: [u32; 4] = [6, 0, 12, 0];

/// Runs one history. The first life crashes as planned, and the second often crashes during its recovery.
pub fn play<S: Subject>(plan: Plan) -> Result<HistoryResult, Box<Violation>> {
    let mut record = Record::default();
    play_recorded::<S>(plan, &mut record)
        .map_err(|(incarnation, error)| Box::new(Violation { plan, life: incarnation, error, log: Vec::new() }))
}

/// Runs a failing history again to record its event log.
pub fn explain<S: Subject>(mut violation: Box<Violation>) -> Box<Violation> {
    let mut record = Record::with_log();
    let _ = play_recorded::<S>(violation.plan, &mut record);
    violation.log = record.log.unwrap_or_default();
    violation
}

fn play_recorded<S: Subject>(plan: Plan, record: &mut Record) -> Result<HistoryResult, (usize, InvariantError)> {
    let (mut work, mut faults) = (stream(plan.seed, "work"), stream(plan.seed, "faults"));
    // Mix the cut into the seed, so that each cut of the same history gets different crash outcomes.
    let mut crash_rng = SmallRng::seed_from_u64(faults.random::<u64>() ^ plan.cut.unwrap_or(u64::MAX));

    let mut model = S::Model::default();
    let mut played = HistoryResult::default();
    let mut trace = DefaultHasher::new();
    let mut disk = SimDisk::new(plan.seed);
    if let Some(point) = plan.skip {
        disk.skip_sync(point);
    }
    if let Some(cut) = plan.cut {
        disk.crash_at(cut);
    }
    if let Some((op, fault)) = plan.fault {
        disk.fail_op(op, fault);
    }
    disk.set_capacity_bytes(plan.capacity);
    record.disk_fault = match (plan.fault, plan.capacity) {
        (Some(_), _) => DiskFault::Failing,
        (None, Some(_)) => DiskFault::Full,
        (None, None) => DiskFault::None,
    };
    for (incarnation, steps) in [plan.steps].into_iter().chain(LATER_INCARNATIONS).enumerate() {
        if incarnation == 1 && crash_rng.random_bool(0.5) {
            disk.crash_at(crash_rng.random_range(0..40));
        }
        let lived = quietly(|| S::run_incarnation(&disk, &mut model, &mut work, steps, record));
        record.log(|| {
            format!("life {incarnation} ends after {} operations; the last: {:?}", disk.op_count(), disk.ops().last())
        });
        if let Err(broken) = lived {
            return Err((incarnation, broken));
        }
        if incarnation == 0 {
            played.ops = disk.ops();
        }
        played.cuts += u64::from(disk.reached_crash_point());
        played.recoveries += u64::from(incarnation > 0);
        disk.trace().hash(&mut trace);
        for (point, times) in disk.syncs() {
            *played.syncs.entry(point).or_default() += times;
        }
        record.disk_fault = if plan.flips > 0 { DiskFault::Corrupt } else { DiskFault::None };
        let crash_seed = crash_rng.random();
        disk = if crash_rng.random_bool(0.35) {
            record.log(|| "the process was killed".to_owned());
            disk.after_kill(crash_seed)
        } else {
            record.log(|| "the machine crashed".to_owned());
            disk.after_crash(crash_seed)
        };
        disk.set_capacity_bytes(None);
        if incarnation == 0 {
            let files = S::corruptible_files(&disk);
            for _ in 0..if files.is_empty() { 0 } else { plan.flips } {
                let (path, len) = &files[crash_rng.random_range(0..files.len())];
                let (offset, bit) = (crash_rng.random_range(0..*len), crash_rng.random_range(0..8));
                record.log(|| format!("bit {bit} at offset {offset} of {} is flipped", path.display()));
                disk.flip_bit(path, offset, bit)
                    .map_err(|error| (incarnation, InvariantError(format!("cannot corrupt the disk: {error}"))))?;
            }
        }
    }
    played.trace = trace.finish();
    played.counts = std::mem::take(&mut record.counts);
    Ok(played)
}

/// Runs a closure without printing panics, and turns an uncaught panic into an invariant violation. The database panics
/// when its disk fails and the store catches that; printing thousands of backtraces would take most of the run time.
pub(crate) fn quietly<T>(run: impl FnOnce() -> Result<T, InvariantError>) -> Result<T, InvariantError> {
    thread_local!(static QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                previous_hook(info);
            }
        }));
    });
    QUIET.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    QUIET.set(false);
    result.unwrap_or_else(|panicked| {
        let text = panicked.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panicked.downcast_ref::<&str>().copied()).unwrap_or("no text");
        Err(InvariantError(format!("panic: {text}")))
    })
}

/// Totals over many histories.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Number of histories added.
    pub histories: u64,
    /// Number of lives that crashed in the middle of a disk operation.
    pub cuts: u64,
    /// Number of starts on the data of an earlier life.
    pub recoveries: u64,
    pub syncs: BTreeMap<SyncPoint, u64>,
    pub counts: Counts,
}

impl Tally {
    /// Adds one history.
    pub fn add(&mut self, played: &HistoryResult) {
        self.histories += 1;
        self.cuts += played.cuts;
        self.recoveries += played.recoveries;
        for (point, times) in &played.syncs {
            *self.syncs.entry(*point).or_default() += times;
        }
        for (what, times) in &played.counts {
            *self.counts.entry(what).or_default() += times;
        }
    }
}

/// Runs the history of one seed once without a cut, and once with a crash at each of its disk operations.
pub fn crash_at_every_operation<S: Subject>(plan: Plan, tally: &mut Tally) -> Result<(), Box<Violation>> {
    let whole = play::<S>(Plan { cut: None, ..plan })?;
    tally.add(&whole);
    for cut in 0..whole.ops.len() as u64 {
        tally.add(&play::<S>(Plan { cut: Some(cut), ..plan })?);
    }
    Ok(())
}

/// Runs histories with the fsync at `point` omitted until one violates an invariant. Returns `None` if none does.
///
/// Half of the crashes happen shortly after an omitted fsync. The others hit every kind of operation equally often,
/// however rare it is.
pub fn find_missing_sync<S: Subject>(
    point: SyncPoint,
    steps: u32,
    seeds: impl IntoIterator<Item = u64>,
    cuts_per_seed: u64,
) -> Option<Box<Violation>> {
    for seed in seeds {
        let plan = Plan { seed, steps, skip: Some(point), ..Plan::default() };
        let ops = match play::<S>(plan) {
            Ok(played) => played.ops,
            Err(violation) => return Some(violation),
        };
        let mut kinds = BTreeMap::<String, Vec<u64>>::new();
        let mut after_sync = Vec::new();
        for (number, op) in (0..).zip(&ops) {
            kinds.entry(kind(op)).or_default().push(number);
            if matches!(op, Op::Sync(_, at) | Op::SyncDir(_, at) if *at == point) {
                after_sync.extend(number + 1..(number + 8).min(ops.len() as u64));
            }
        }
        let kinds: Vec<Vec<u64>> = kinds.into_values().collect();
        let mut rng = SmallRng::seed_from_u64(seed);
        for _ in 0..cuts_per_seed {
            let any = &kinds[rng.random_range(0..kinds.len())];
            let from = if after_sync.is_empty() || rng.random_bool(0.5) { any } else { &after_sync };
            let cut = Some(from[rng.random_range(0..from.len())]);
            if let Err(violation) = play::<S>(Plan { cut, ..plan }) {
                return Some(violation);
            }
        }
    }
    None
}

/// Returns a label that is the same for operations of the same kind.
fn kind(op: &Op) -> String {
    let folder = |path: &Path| path.parent().unwrap_or(path).display().to_string();
    match op {
        Op::Create(path) => format!("create {}", folder(path)),
        Op::CreateDir(_) => "create folder".to_owned(),
        Op::Rename(path, _) => format!("rename {}", folder(path)),
        Op::Remove(path) => format!("remove {}", folder(path)),
        Op::Write { path, .. } => format!("write {}", folder(path)),
        Op::SetLen(path, _) => format!("set length {}", folder(path)),
        Op::Sync(_, point) | Op::SyncDir(_, point) => format!("sync {}", point.0),
    }
}
