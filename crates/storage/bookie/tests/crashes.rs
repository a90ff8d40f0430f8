//! Random histories on a disk that keeps only fsynced data: adds (including repeated ones), fences, deletions,
//! compaction, process kills and machine crashes. After each start, every guarantee is checked. The histories are then
//! rerun with one fsync skipped, which must be detected.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::Arc;

use bookie::{
    BookieConfig, BookieStateMachine, CompactionStatus, Compactor, Priority, Request, SYNC_FOUND_SORTED_NAMES,
    SYNC_POINTS, SYNC_SORTED_NAME,
};
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryBuf, EntryId, LedgerId, Remedy};
use bytes::Bytes;
use disk::SyncPoint;
use disk::simulated::{Fault, SimDisk};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common;
use crate::common::{
    Collected, KEY, OTHER_KEY, Process, add_op, at, config, entry_bytes, lac_blob, with_aggressive_compaction,
};

const SEEDS: u64 = 150;

/// Whether a client knows that an operation has taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum TookEffect {
    #[default]
    No,
    Maybe,
    Yes,
}

#[derive(Default)]
struct ModelLedger {
    next: i64,
    acked: BTreeMap<i64, Bytes>,
    unknown: BTreeMap<i64, Vec<Bytes>>,
    fenced: TookEffect,
    deleted: TookEffect,
    lac: i64,
    maybe_lac: i64,
}

struct History {
    disk: SimDisk,
    process: Process,
    bookie: BookieStateMachine,
    compactor: Compactor,
    /// See [`Process::syncing_too_late`].
    is_late: bool,
    /// The memory for the summaries of sealed segments: for all of them, for a few, or for none.
    summary_bytes: usize,
    seconds: u64,
    compaction: Compaction,
    rng: SmallRng,
    ledgers: BTreeMap<i64, ModelLedger>,
    next_ledger: i64,
    crashes: u64,
}

/// What compaction did, summed over all restarts.
#[derive(Default, Debug)]
struct Compaction {
    merges: u64,
    failures: u64,
}

type Outcome = Result<(), String>;

fn open(disk: &SimDisk, is_late: bool, summary_bytes: usize) -> Result<(Process, BookieStateMachine), String> {
    let process = Process::new(disk.clone());
    let process = if is_late { process.syncing_too_late() } else { process };
    let mut config = BookieConfig {
        segment_bytes: 32 << 10,
        commit_bytes: 8 << 10,
        summary_bytes,
        ..with_aggressive_compaction(config())
    };
    config.compaction.sort_after = Some(std::time::Duration::from_secs(1));
    let mut opened = BookieStateMachine::open(config.clone(), Arc::new(process.clone()));
    // An injected fault that hits the start makes it fail; a later attempt succeeds.
    while matches!(&opened, Err(error) if format!("{error:?}").contains("injected")) {
        opened = BookieStateMachine::open(config.clone(), Arc::new(process.clone()));
    }
    let (bookie, recovered) = opened.map_err(|error| format!("cannot open: {error:?}"))?;
    if !recovered.corruption.is_empty() {
        return Err(format!("unexplained corruption: {:?}", recovered.corruption));
    }
    Ok((process, bookie))
}

impl History {
    fn begin(seed: u64, skipped: Option<SyncPoint>, is_late: bool) -> Result<History, String> {
        let disk = SimDisk::new(seed);
        if let Some(point) = skipped {
            disk.skip_sync(point);
        }
        let summary_bytes = [1 << 20, 600, 0][seed as usize % 3];
        let (process, bookie) = open(&disk, is_late, summary_bytes)?;
        let rng = SmallRng::seed_from_u64(seed);
        let (ledgers, compactor, compaction) = (BTreeMap::new(), bookie.compactor(), Compaction::default());
        Ok(History {
            disk,
            process,
            bookie,
            compactor,
            is_late,
            summary_bytes,
            seconds: 0,
            compaction,
            rng,
            ledgers,
            next_ledger: 1,
            crashes: 0,
        })
    }

    fn reopen(&mut self) -> Outcome {
        let CompactionStatus { merges, failures, .. } = self.bookie.reader().compaction_status();
        self.compaction.merges += merges;
        self.compaction.failures += failures;
        (self.process, self.bookie) = open(&self.disk, self.is_late, self.summary_bytes)?;
        self.compactor = self.bookie.compactor();
        self.check()
    }

    /// Runs a few steps of compaction.
    fn compact(&mut self) {
        self.seconds += u64::from(self.rng.random_bool(0.4));
        for _ in 0..self.rng.random_range(0..16) {
            self.compactor.step(at(self.seconds));
        }
    }

    fn step(&mut self) -> Outcome {
        match self.rng.random_range(0..100) {
            0..80 => {
                self.compact();
                self.work()
            }
            80..88 => {
                // A process kill, not a machine crash: data that was not fsynced is still readable.
                self.process.kill_after(self.rng.random_range(0..12));
                for _ in 0..30 {
                    if self.process.is_dead() {
                        break;
                    }
                    self.work()?;
                    self.compact();
                }
                if self.bookie.reader().compaction_status().quarantined_segments > 0 {
                    return Err("compaction found unexplained corruption".to_owned());
                }
                self.reopen()
            }
            88..97 => {
                let ahead = self.rng.random_range(0..12);
                self.disk.crash_at(self.disk.op_count() + ahead);
                for _ in 0..30 {
                    if self.disk.has_crashed() {
                        break;
                    }
                    self.work()?;
                    self.compact();
                }
                self.crash()
            }
            _ => {
                self.bookie.tick();
                self.bookie.tick();
                if self.rng.random_bool(0.2) {
                    self.bookie.release_idle_resources();
                }
                Ok(())
            }
        }
    }

    fn crash(&mut self) -> Outcome {
        self.crashes += 1;
        self.disk.crash_now();
        self.disk = self.disk.after_crash(self.rng.random());
        if self.rng.random_bool(0.3) {
            // Crash once more, during the start itself.
            self.disk.crash_at(self.rng.random_range(0..4));
            if open(&self.disk, self.is_late, self.summary_bytes).is_err() || self.disk.has_crashed() {
                self.disk.crash_now();
                self.disk = self.disk.after_crash(self.rng.random());
            }
            self.disk.crash_at(u64::MAX);
        }
        self.reopen()
    }

    /// Commits one batch of random requests.
    fn work(&mut self) -> Outcome {
        if self.rng.random_bool(0.03) {
            let fault = if self.rng.random_bool(0.5) { Fault::Io } else { Fault::NoSpace };
            self.disk.fail_op(self.disk.op_count() + self.rng.random_range(0..6), fault);
        }
        let collected = Arc::new(Collected::default());
        let sink: Arc<dyn AddSink> = collected.clone();
        let answers = Arc::new(Mutex::new(Vec::new()));
        let mut requests = Vec::new();
        let mut posted: Vec<(AddOp, Bytes, bool)> = Vec::new();
        let mut changes = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            let alive = self.ledgers.iter().filter(|(_, ledger)| ledger.deleted == TookEffect::No);
            let alive: Vec<i64> = alive.map(|(id, _)| *id).collect();
            let ledger = if alive.is_empty() || self.rng.random_bool(0.05) {
                self.next_ledger += 1;
                self.next_ledger - 1
            } else {
                alive[self.rng.random_range(0..alive.len())]
            };
            let salt = self.rng.random();
            let len = self.rng.random_range(0..2000);
            let kind = self.rng.random_range(0..100);
            let model = self.ledgers.entry(ledger).or_default();
            match kind {
                0..90 => {
                    let is_again = model.next > 0 && self.rng.random_bool(0.1);
                    let id = if is_again { self.rng.random_range(0..model.next) } else { model.next };
                    model.next = model.next.max(id + 1);
                    let bytes = entry_bytes(ledger, id, id - 1, len, salt);
                    let recovery = model.fenced != TookEffect::No;
                    let bytes_buf = EntryBuf::verbatim(bytes.clone()).unwrap();
                    let op = AddOp { recovery, bytes: bytes_buf, ..add_op(ledger, id, 0) };
                    posted.push((op.clone(), bytes, recovery));
                    requests.push(Request::Add { op, priority: Priority::Normal, sink: sink.clone() });
                }
                kind => {
                    let number = changes.len();
                    let to = answers.clone();
                    let done = Box::new(move |result| to.lock().push((number, result)));
                    let id = LedgerId(ledger);
                    let lac = model.maybe_lac.max(model.lac) + 100;
                    changes.push((kind, ledger, lac));
                    requests.push(match kind {
                        90..93 => {
                            model.fenced = model.fenced.at_least_maybe();
                            Request::Fence { ledger: id, key: KEY, done }
                        }
                        93..97 => {
                            model.maybe_lac = lac;
                            Request::WriteLac { ledger: id, key: KEY, blob: lac_blob(ledger, lac), done }
                        }
                        _ => {
                            model.deleted = model.deleted.at_least_maybe();
                            Request::Delete { ledger: id, done }
                        }
                    });
                }
            }
        }
        self.bookie.commit(requests);
        if self.rng.random_bool(0.3) {
            self.bookie.mark_end();
        }
        for (done, (op, bytes, recovery)) in collected.take().into_iter().zip(posted) {
            let model = self.ledgers.get_mut(&op.ledger.0).unwrap();
            match done.result {
                Ok(stored) if stored == bytes => {
                    model.acked.insert(op.entry.0, bytes);
                    // This version supersedes any earlier one of unknown outcome.
                    model.unknown.remove(&op.entry.0);
                }
                Ok(_) => return Err(format!("entry {op:?} was acknowledged with other bytes")),
                Err(BookieError::Fenced { .. }) if model.fenced != TookEffect::No && !recovery => {}
                Err(BookieError::NoLedger { .. }) if model.deleted != TookEffect::No => {}
                Err(BookieError::ReadOnly { .. }) => {}
                Err(error) if error.remedy() == Remedy::OutcomeUnknown => {
                    model.unknown.entry(op.entry.0).or_default().push(bytes);
                }
                Err(error) => return Err(format!("unexpected answer to {op:?}: {error:?}")),
            }
        }
        for (number, result) in answers.lock().drain(..) {
            let (kind, ledger, lac) = changes[number];
            let model = self.ledgers.get_mut(&ledger).unwrap();
            match (kind, result) {
                (90..93, Ok(())) => model.fenced = TookEffect::Yes,
                (93..97, Ok(())) => model.lac = model.lac.max(lac),
                (97.., Ok(())) => model.deleted = TookEffect::Yes,
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that everything acknowledged is present. Whatever is found must from now on survive too.
    fn check(&mut self) -> Outcome {
        let reader = self.bookie.reader();
        for (id, model) in &mut self.ledgers {
            let ledger = LedgerId(*id);
            if model.deleted == TookEffect::Yes
                || (model.deleted == TookEffect::Maybe && !reader.ledgers().contains(&ledger))
            {
                model.deleted = TookEffect::Yes;
                if reader.ledgers().contains(&ledger) {
                    return Err(format!("ledger {id} was deleted and is back"));
                }
                continue;
            }
            model.deleted = TookEffect::No;
            for entry in 0..model.next {
                let read = reader.read(ledger, EntryId(entry));
                match (model.acked.get(&entry), model.unknown.get(&entry), read) {
                    (Some(expected), _, Ok(found)) if *expected == found => {}
                    (Some(_), Some(possible), Ok(found)) if possible.contains(&found) => {
                        model.acked.insert(entry, found);
                    }
                    (Some(expected), possible, read) => {
                        let (len, possible) =
                            (expected.len(), possible.map(|all| all.iter().map(Bytes::len).collect::<Vec<_>>()));
                        let read = read.map(|found| found.len());
                        return Err(format!(
                            "entry {entry} of ledger {id} is lost: {read:?}, not {len} or {possible:?}"
                        ));
                    }
                    (None, Some(possible), Ok(found)) if possible.contains(&found) => {
                        model.acked.insert(entry, found);
                    }
                    (None, _, Err(BookieError::NoEntry { .. } | BookieError::NoLedger { .. })) => {
                        // An entry that was reported as absent must stay absent.
                        model.unknown.remove(&entry);
                    }
                    (None, _, read) => return Err(format!("entry {entry} of ledger {id}: {read:?}")),
                }
            }
            if let Ok(lac) = reader.read_lac(ledger) {
                let explicit =
                    lac.explicit.as_deref().map_or(0, |blob| i64::from_be_bytes(blob[8..16].try_into().unwrap()));
                if explicit < model.lac || explicit > model.maybe_lac {
                    return Err(format!(
                        "explicit LAC of ledger {id} is {explicit}, not {}..={}",
                        model.lac, model.maybe_lac
                    ));
                }
                model.lac = explicit;
                let last = model.acked.keys().last().copied().unwrap_or(-1);
                if lac.last_entry.0 != last {
                    return Err(format!("last entry of ledger {id} is {:?}, not {last}", lac.last_entry));
                }
            } else if model.lac > 0 || !model.acked.is_empty() || model.fenced == TookEffect::Yes {
                return Err(format!("ledger {id} is unknown"));
            }
        }
        self.check_fences()
    }

    fn check_fences(&mut self) -> Outcome {
        let known = self.bookie.reader().ledgers();
        for (id, model) in &mut self.ledgers {
            if model.deleted == TookEffect::Yes || !known.contains(&LedgerId(*id)) {
                continue;
            }
            let wrong_key = AddOp { key: OTHER_KEY, ..add_op(*id, model.next, 1) };
            match common::add_all(&mut self.bookie, vec![wrong_key]).remove(0) {
                Err(BookieError::Unauthorized { .. }) => {}
                other => return Err(format!("ledger {id} has lost its key: {other:?}")),
            }
            let entry = model.next;
            let op = add_op(*id, entry, 1);
            let bytes = op.bytes.to_bytes();
            match (model.fenced, common::add_all(&mut self.bookie, vec![op]).remove(0)) {
                (TookEffect::Yes | TookEffect::Maybe, Err(BookieError::Fenced { .. })) => {
                    model.fenced = TookEffect::Yes
                }
                (TookEffect::No | TookEffect::Maybe, Ok(_)) => {
                    model.fenced = TookEffect::No;
                    model.acked.insert(entry, bytes);
                    model.next += 1;
                }
                // An injected fault was still pending.
                (TookEffect::No | TookEffect::Maybe, Err(BookieError::ReadOnly { .. })) => {}
                (TookEffect::No | TookEffect::Maybe, Err(error)) if error.remedy() == Remedy::OutcomeUnknown => {
                    model.unknown.entry(entry).or_default().push(bytes);
                    model.next += 1;
                }
                (fenced, other) => return Err(format!("ledger {id}, fenced: {fenced:?}, add: {other:?}")),
            }
        }
        Ok(())
    }
}

impl TookEffect {
    fn at_least_maybe(self) -> TookEffect {
        if self == TookEffect::Yes { TookEffect::Yes } else { TookEffect::Maybe }
    }
}

fn run(seed: u64, steps: usize, skipped: Option<SyncPoint>) -> Result<History, String> {
    play(seed, steps, History::begin(seed, skipped, false)?)
}

fn play(seed: u64, steps: usize, mut history: History) -> Result<History, String> {
    for step in 0..steps {
        history.step().map_err(|error| format!("seed {seed}, step {step}: {error}"))?;
    }
    history.crash().map_err(|error| format!("seed {seed}, at the end: {error}"))?;
    Ok(history)
}

/// Kills the process when a merge has named its output and not yet made that durable. The machine crashes soon after the
/// next start, which frees the sources. Random histories rarely have this order. Returns whether the kill has happened.
fn interrupt_merge(seed: u64, skipped: Option<SyncPoint>) -> Result<bool, String> {
    let mut history = History::begin(seed, skipped, false)?;
    history.process.kill_before(SYNC_SORTED_NAME);
    for _ in 0..200 {
        history.work()?;
        history.compact();
        if history.process.is_dead() {
            break;
        }
    }
    let is_killed = history.process.is_dead();
    history.reopen()?;
    for _ in 0..2 {
        history.work()?;
        history.bookie.tick();
        history.compact();
    }
    history.crash().map(|()| is_killed)
}

#[test]
fn an_interrupted_merge_loses_nothing_unless_the_next_start_skips_its_sync() {
    let is_killed = |seed: &u64| interrupt_merge(*seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!((0..10).filter(is_killed).count() >= 5);
    let found = (0..30).find_map(|seed| Some((seed, interrupt_merge(seed, Some(SYNC_FOUND_SORTED_NAMES)).err()?)));
    println!("{found:?}");
    assert!(found.is_some());
}

#[test]
fn what_was_acknowledged_survives_a_few_histories() {
    for seed in 0..10 {
        run(seed, 150, None).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
#[ignore = "long"]
fn what_was_acknowledged_survives() {
    let mut crashes = 0;
    let mut freed = 0;
    let (mut merges, mut failures) = (0, 0);
    for seed in 0..SEEDS {
        let history = run(seed, 150, None).unwrap_or_else(|error| panic!("{error}"));
        crashes += history.crashes;
        merges += history.compaction.merges;
        failures += history.compaction.failures;
        freed += history.bookie.reader().stats().free_segments;
    }
    assert!(crashes > 300, "only {crashes} crashes prove little");
    assert!(freed > 0, "no segment was ever freed");
    println!("{crashes} crashes, {merges} merges, {failures} of them given up");
    assert!(merges > 300 && failures > 5, "{merges} merges, {failures} given up");
}

#[test]
fn no_sync_of_the_log_can_be_left_out() {
    check_syncs_are_needed(|name| name.starts_with("log-"));
}

#[test]
#[ignore = "long"]
fn no_other_sync_can_be_left_out() {
    // That one is shown by `interrupt_merge`.
    check_syncs_are_needed(|name| !name.starts_with("log-") && name != SYNC_FOUND_SORTED_NAMES.0);
}

fn check_syncs_are_needed(is_chosen: fn(&str) -> bool) {
    for point in SYNC_POINTS.into_iter().filter(|point| is_chosen(point.0)) {
        // The search for a rare history begins where it last succeeded.
        let first = match point.0 {
            "log-folder" => 1,
            "sorted-name" => 2,
            "log-found-commits" | "sorted-folder" => 7,
            "log-freed-name" => 30,
            "log-found-names" => 55,
            "sorted-gone" => 123,
            _ => 0,
        };
        let found = (first..first + 300).find_map(|seed| run(seed, 150, Some(point)).err());
        println!("{point:?}: {found:?}");
        assert!(found.is_some(), "leaving out {point:?} was not noticed");
    }
}

#[test]
fn freeing_before_the_copy_is_durable_is_detected() {
    let found =
        (0..300).find_map(|seed| History::begin(seed, None, true).and_then(|begun| play(seed, 150, begun)).err());
    println!("{found:?}");
    assert!(found.is_some());
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let trace = |seed| run(seed, 60, None).unwrap_or_else(|error| panic!("{error}")).disk.trace();
    assert_eq!(trace(5), trace(5));
}
