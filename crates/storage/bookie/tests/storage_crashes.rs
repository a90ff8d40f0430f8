//! Random histories of a storage with two directories, on disks that keep only fsynced data: crashes in the middle of
//! commits, full disks, failing writes and fsyncs in one directory, and one directory temporarily missing. Acknowledged
//! entries are either present or reported as unknown, never as absent.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookie::{LogFolder, OpenStorageError, STORAGE_SYNC_POINTS, Storage, StorageConfig};
use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, EntryBuf, EntryId, LedgerId, Remedy};
use bytes::Bytes;
use disk::simulated::{Fault, SimDisk};
use disk::{Disk, SyncPoint};
use parking_lot::{Condvar, Mutex};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{KEY, add_op, config, entry_bytes};

#[derive(Default)]
struct AddResults {
    done: Mutex<Vec<AddDone>>,
    arrived: Condvar,
}

impl AddSink for AddResults {
    fn added(&self, done: Vec<AddDone>) {
        self.done.lock().extend(done);
        self.arrived.notify_all();
    }
}

impl AddResults {
    fn wait_for(&self, count: usize) -> Vec<AddDone> {
        let mut done = self.done.lock();
        while done.len() < count {
            assert!(!self.arrived.wait_for(&mut done, Duration::from_secs(60)).timed_out(), "no answer");
        }
        std::mem::take(&mut *done)
    }
}

/// Whether a client knows that an operation has taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum TookEffect {
    #[default]
    No,
    Maybe,
    Yes,
}

#[derive(Default, Debug)]
struct Model {
    next: i64,
    acked: BTreeMap<i64, Bytes>,
    unknown: BTreeMap<i64, Bytes>,
    fenced: TookEffect,
    deleted: TookEffect,
}

type Outcome = Result<(), String>;

struct History {
    disks: Vec<SimDisk>,
    storage: Option<Storage>,
    /// Whether the second directory is currently missing.
    is_away: bool,
    rng: SmallRng,
    ledgers: BTreeMap<i64, Model>,
    next_ledger: i64,
    crashes: u64,
    away: u64,
    answers_unknown: u64,
}

fn open(disks: &[SimDisk], without_second: bool) -> Result<Storage, String> {
    let folders = |path: &str, disk: &SimDisk, is_away: bool| LogFolder {
        path: path.to_owned(),
        disk: if is_away { Err("no such device".into()) } else { Ok(Arc::new(disk.clone()) as Arc<dyn Disk>) },
    };
    loop {
        let given = vec![folders("/0", &disks[0], false), folders("/1", &disks[1], without_second)];
        match Storage::open(&StorageConfig { log: config(), ..StorageConfig::default() }, given) {
            Ok((storage, found)) => {
                let text = format!("{found:?}");
                let lost = found.iter().filter(|folder| folder.found.is_err()).count();
                if lost == usize::from(without_second) {
                    return Ok(storage);
                }
                // Retry if an injected fault hit the start.
                if !text.contains("injected") {
                    return Err(format!("a directory is lost for no reason: {text}"));
                }
            }
            Err(OpenStorageError::NoneUsable { folders }) if format!("{folders:?}").contains("injected") => {}
            Err(error) => return Err(format!("cannot open: {error}")),
        }
    }
}

impl History {
    fn begin(seed: u64, skipped: Option<SyncPoint>) -> Result<History, String> {
        let disks: Vec<SimDisk> = (0..2).map(|i| SimDisk::new(seed * 2 + i)).collect();
        if let Some(point) = skipped {
            disks.iter().for_each(|disk| disk.skip_sync(point));
        }
        let storage = Some(open(&disks, false)?);
        let rng = SmallRng::seed_from_u64(seed);
        Ok(History {
            disks,
            storage,
            is_away: false,
            rng,
            ledgers: BTreeMap::new(),
            next_ledger: 1,
            crashes: 0,
            away: 0,
            answers_unknown: 0,
        })
    }

    fn storage(&self) -> &Storage {
        self.storage.as_ref().unwrap()
    }

    fn step(&mut self) -> Outcome {
        match self.rng.random_range(0..100) {
            0..86 => self.work(),
            86..90 => self.restart(false),
            90..93 => self.restart(true),
            _ => {
                let ahead = self.rng.random_range(0..12);
                let hit = self.rng.random_range(0..2);
                self.disks[hit].crash_at(self.disks[hit].op_count() + ahead);
                let mut has_missed_ids = false;
                for _ in 0..10 {
                    if self.disks[hit].has_crashed() {
                        break;
                    }
                    let last_ledger = self.next_ledger;
                    self.work()?;
                    has_missed_ids = self.disks[0].has_crashed() && self.next_ledger != last_ledger;
                }
                self.crash(has_missed_ids)
            }
        }
    }

    fn restart(&mut self, without_second: bool) -> Outcome {
        self.is_away = without_second && self.all_announced();
        self.away += u64::from(self.is_away);
        drop(self.storage.take());
        self.storage = Some(open(&self.disks, self.is_away)?);
        self.check()
    }

    /// Whether every directory has recorded the announced ledger ids. A directory whose disk refused that write must
    /// not be the only one left.
    fn all_announced(&self) -> bool {
        self.storage().check_disks();
        let state = self.storage().state();
        !state.folders.iter().any(|folder| folder.reason.contains("list of log directories"))
    }

    /// Crashes the machine: both disks lose data that was not fsynced.
    ///
    /// `has_missed_ids` is set if a ledger was begun while the first disk crashed. That directory then names the failure of
    /// its log as its reason, also if it has missed an announcement.
    fn crash(&mut self, has_missed_ids: bool) -> Outcome {
        self.crashes += 1;
        let all_announced = self.all_announced() && !has_missed_ids;
        for disk in &self.disks {
            disk.crash_now();
        }
        drop(self.storage.take());
        for disk in &mut self.disks {
            *disk = disk.after_crash(self.rng.random());
        }
        self.is_away = all_announced && self.rng.random_bool(0.2);
        self.storage = Some(open(&self.disks, self.is_away)?);
        self.check()
    }

    fn work(&mut self) -> Outcome {
        if self.rng.random_bool(0.05) {
            let hit = self.rng.random_range(0..2);
            let fault = if self.rng.random_bool(0.6) { Fault::Io } else { Fault::NoSpace };
            let ahead = self.rng.random_range(0..6);
            self.disks[hit].fail_op(self.disks[hit].op_count() + ahead, fault);
        }
        let results = Arc::new(AddResults::default());
        let sink: Arc<dyn AddSink> = results.clone();
        let mut posted = Vec::new();
        let mut ops = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            let alive: Vec<i64> =
                self.ledgers.iter().filter(|(_, model)| model.deleted == TookEffect::No).map(|(id, _)| *id).collect();
            let ledger = if alive.is_empty() || self.rng.random_bool(0.1) {
                // Sometimes jump far beyond the announced ids.
                self.next_ledger += if self.rng.random_bool(0.2) { 3000 } else { 1 };
                self.next_ledger
            } else {
                alive[self.rng.random_range(0..alive.len())]
            };
            let (salt, len) = (self.rng.random(), self.rng.random_range(0..2000));
            let model = self.ledgers.entry(ledger).or_default();
            let bytes = entry_bytes(ledger, model.next, model.next - 1, len, salt);
            let recovery = model.fenced != TookEffect::No;
            let buf = EntryBuf::verbatim(bytes.clone()).unwrap();
            let op = AddOp { recovery, bytes: buf, ..add_op(ledger, model.next, 0) };
            model.next += 1;
            posted.push(((op.ledger, op.entry), bytes));
            ops.push(op);
        }
        self.storage().add_all(ops, &sink);
        for done in results.wait_for(posted.len()) {
            let (_, bytes) = posted.iter().find(|(name, _)| *name == (done.ledger, done.entry)).unwrap();
            let model = self.ledgers.get_mut(&done.ledger.0).unwrap();
            match done.result {
                Ok(stored) if stored == *bytes => {
                    model.acked.insert(done.entry.0, bytes.clone());
                }
                Ok(_) => return Err(format!("entry {} of {} was stored with other bytes", done.entry, done.ledger)),
                Err(error) if error.remedy() == Remedy::OutcomeUnknown => {
                    model.unknown.insert(done.entry.0, bytes.clone());
                }
                Err(BookieError::ReadOnly { .. }) => {}
                Err(BookieError::UnknownLedgerState { .. }) if self.is_away => self.answers_unknown += 1,
                Err(error) => return Err(format!("add of {} to {}: {error:?}", done.entry, done.ledger)),
            }
        }
        let ids: Vec<i64> = self.ledgers.keys().copied().collect();
        let ledger = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..100) {
            // Fencing a deleted ledger would create a new one with the same id.
            0..4 if self.ledgers[&ledger].deleted == TookEffect::No => {
                let result = self.storage().fence(LedgerId(ledger), KEY);
                let model = self.ledgers.get_mut(&ledger).unwrap();
                model.fenced = if result.is_ok() { TookEffect::Yes } else { model.fenced.at_least_maybe() };
            }
            4..8 => {
                let result = self.storage().delete(LedgerId(ledger));
                let model = self.ledgers.get_mut(&ledger).unwrap();
                model.deleted = if result.is_ok() { TookEffect::Yes } else { model.deleted.at_least_maybe() };
            }
            _ => {}
        }
        Ok(())
    }

    fn check(&mut self) -> Outcome {
        let storage = self.storage.as_ref().unwrap();
        let known = storage.ledgers();
        for (id, model) in &mut self.ledgers {
            let ledger = LedgerId(*id);
            if model.deleted != TookEffect::No {
                if model.deleted == TookEffect::Yes && known.contains(&ledger) {
                    return Err(format!("ledger {id} was deleted and is back"));
                }
                // Whether or not the deletion took effect, the ledger is not used again.
                continue;
            }
            for entry in 0..model.next {
                match (model.acked.get(&entry), model.unknown.get(&entry), storage.read(ledger, EntryId(entry))) {
                    (Some(expected), _, Ok(found)) if *expected == found => {}
                    (None, Some(possible), Ok(found)) if *possible == found => {
                        model.acked.insert(entry, found);
                    }
                    (_, _, Err(BookieError::UnknownLedgerState { .. })) if self.is_away => self.answers_unknown += 1,
                    (None, _, Err(error)) if error.proves_absence() => {
                        model.unknown.remove(&entry);
                    }
                    (acked, _, read) => {
                        let acked = acked.is_some();
                        return Err(format!("entry {entry} of {id}, acknowledged: {acked}, read: {read:?}"));
                    }
                }
            }
            if model.fenced == TookEffect::Yes && !model.acked.is_empty() {
                let results = Arc::new(AddResults::default());
                let sink: Arc<dyn AddSink> = results.clone();
                storage.add(add_op(*id, model.next, 1), &sink);
                match &results.wait_for(1)[0].result {
                    Err(BookieError::Fenced { .. }) => {}
                    Err(BookieError::UnknownLedgerState { .. }) if self.is_away => {}
                    other => return Err(format!("ledger {id} has lost its fence: {other:?}")),
                }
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
    let mut history = History::begin(seed, skipped)?;
    for step in 0..steps {
        history.step().map_err(|error| format!("seed {seed}, step {step}: {error}"))?;
    }
    history.crash(false).map_err(|error| format!("seed {seed}, at the end: {error}"))?;
    Ok(history)
}

#[test]
fn what_was_acknowledged_survives_in_both_folders() {
    let (mut crashes, mut away, mut unknown) = (0, 0, 0);
    for seed in 0..25 {
        let history = run(seed, 100, None).unwrap_or_else(|error| panic!("{error}"));
        crashes += history.crashes;
        away += history.away;
        unknown += history.answers_unknown;
    }
    assert!(crashes > 50 && away > 20 && unknown > 50, "{crashes} {away} {unknown} prove little");
}

#[test]
fn the_list_of_folders_must_be_durable() {
    for point in STORAGE_SYNC_POINTS {
        let found = (0..100).find_map(|seed| run(seed, 100, Some(point)).err());
        println!("{point:?}: {found:?}");
        assert!(found.is_some(), "leaving out {point:?} was not noticed");
    }
}

/// A second directory joins, and the machine crashes in operation `cut` of its disk.
fn join(cut: u64, seed: u64) -> Outcome {
    let first = SimDisk::new(seed);
    let log = StorageConfig { log: config(), ..StorageConfig::default() };
    let folder = |path: &str, disk: &SimDisk| LogFolder { path: path.to_owned(), disk: Ok(Arc::new(disk.clone())) };
    let (storage, _) = Storage::open(&log, vec![folder("/0", &first)]).unwrap();
    storage.fence(LedgerId(5), KEY).unwrap();
    drop(storage);
    let second = SimDisk::new(seed + 1);
    second.crash_at(cut);
    let _ = Storage::open(&log, vec![folder("/0", &first), folder("/1", &second)]);
    let disks = [&first, &second].map(|disk| {
        disk.crash_now();
        disk.after_crash(seed)
    });
    let storage = open(&disks, false)?;
    if storage.last_entry(LedgerId(5)) != Ok(EntryId::NONE) {
        return Err("the ledger of the first directory is lost".to_owned());
    }
    storage.fence(LedgerId(6), KEY).map_err(|error| format!("{error:?}"))?;
    Ok(())
}

#[test]
fn a_crash_at_any_point_while_a_directory_joins_is_safe() {
    for cut in 0..24 {
        for seed in 0..20 {
            join(cut, seed).unwrap_or_else(|error| panic!("cut {cut}, seed {seed}: {error}"));
        }
    }
}
