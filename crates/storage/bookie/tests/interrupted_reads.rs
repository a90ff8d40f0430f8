//! Deletes ledgers, merges segments and recycles their files inside the nth disk access of a reader, for every n. The
//! readers are clients, a merge and a backup.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::PathBuf;
use std::sync::Arc;

use bookie::{BookieConfig, BookieReader, BookieStateMachine, Compactor, EntryRun};
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use bytes::Bytes;
use disk::simulated::{Op, SimDisk};
use parking_lot::Mutex;

use crate::common::{
    Process, add_all, add_op, at, compact, config, delete, entry_bytes, plain_op, with_aggressive_compaction,
};

/// The entries of ledgers 1 and 2. The gaps make a listing read the index tables.
const RUNS: [(i64, i64); 3] = [(0, 1), (3, 6), (8, 11)];
const ENTRY_LEN: usize = 100;
/// The ledger that fills most of each segment of the log.
const PADDING: i64 = 3;

/// Where the entries of ledgers 1 and 2 are at the start, and whether the segments' runs are in memory.
#[derive(Clone, Copy, Debug)]
struct Start {
    is_sorted: bool,
    is_evicted: bool,
}

impl Start {
    fn config(self) -> BookieConfig {
        let summary_bytes = if self.is_evicted { 0 } else { 1 << 20 };
        BookieConfig { summary_bytes, prefill: false, ..with_aggressive_compaction(config()) }
    }

    fn disk(self) -> SimDisk {
        let disk = SimDisk::new(1);
        let (mut bookie, _) = BookieStateMachine::open(self.config(), Arc::new(disk.clone())).unwrap();
        for entry in RUNS.into_iter().flat_map(|(first, last)| first..=last) {
            let ops = vec![add_op(1, entry, ENTRY_LEN), add_op(2, entry, ENTRY_LEN), plain_op(PADDING, entry, 11_000)];
            assert!(add_all(&mut bookie, ops).iter().all(Result::is_ok));
        }
        fill(&mut bookie, 4, 1);
        if self.is_sorted {
            let mut compactor = bookie.compactor();
            compactor.step(at(0));
            delete(&mut bookie, PADDING).unwrap();
            compact(&mut bookie, &mut compactor, 2);
            assert_eq!(bookie.reader().stats().sorted_segments, 1);
        }
        disk
    }
}

/// Writes a ledger that takes this many segments.
fn fill(bookie: &mut BookieStateMachine, ledger: i64, segments: i64) {
    (0..segments).for_each(|entry| drop(add_all(bookie, vec![plain_op(ledger, entry, 34_000)]).remove(0).unwrap()));
}

/// A log whose two threads can be run from inside a read.
#[derive(Clone)]
struct Log {
    config: BookieConfig,
    reader: BookieReader,
    bookie: Arc<Mutex<BookieStateMachine>>,
    compactor: Arc<Mutex<Compactor>>,
}

impl Log {
    /// Deletes the ledgers, merges what is left unless the compactor is the reader, and overwrites the freed files.
    fn interrupt(&self, deleted: &[i64]) {
        let bookie = &mut *self.bookie.lock();
        deleted.iter().for_each(|ledger| delete(bookie, *ledger).unwrap());
        if let Some(mut compactor) = self.compactor.try_lock() {
            compact(bookie, &mut compactor, 10);
        }
        fill(bookie, 5, 4);
    }

    /// Runs compaction until it is idle. Its reads can be interrupted.
    fn settle(&self, seconds: u64) {
        for _ in 0..2 {
            while self.compactor.lock().step(at(seconds)).is_zero() {
                self.bookie.lock().tick();
            }
            self.bookie.lock().tick();
        }
    }
}

/// Runs `work` once for each of its disk accesses, and deletes the ledgers `deleted` inside that one.
fn interrupt_each_read(deleted: &'static [i64], work: impl Fn(&Log, &str)) {
    let mut merged_and_recycled = 0;
    for (is_sorted, is_evicted) in [(false, false), (false, true), (true, false), (true, true)] {
        let start = Start { is_sorted, is_evicted };
        let written = start.disk();
        for n in 0.. {
            let name = format!("{start:?}, read {n}");
            let disk = written.after_kill(0);
            let process = Process::new(disk.clone());
            let (bookie, _) = BookieStateMachine::open(start.config(), Arc::new(process.clone())).unwrap();
            let mut compactor = bookie.compactor();
            compactor.step(at(0));
            let log = Log {
                config: start.config(),
                reader: bookie.reader(),
                bookie: Arc::new(Mutex::new(bookie)),
                compactor: Arc::new(Mutex::new(compactor)),
            };
            let inside = log.clone();
            let mut reads = 0..;
            process.before_reads(move || {
                // The log cannot run inside its own reads.
                let is_due = !inside.bookie.is_locked() && reads.next() == Some(n);
                if is_due {
                    inside.interrupt(deleted);
                }
                !is_due
            });
            work(&log, &name);
            if process.clear_read_hook() {
                assert!(n >= 4, "{name}: too few reads");
                break;
            }
            let is_recycling =
                |op: &Op| matches!(op, Op::Rename(_, to) if to.extension().is_some_and(|it| it == "free"));
            let has_merged = log.reader.compaction_status().merges > 0;
            merged_and_recycled += u32::from(has_merged && disk.ops().iter().any(is_recycling));

            // Whatever the reader has kept is freed now.
            log.settle(20);
            let status = log.reader.compaction_status();
            assert_eq!((status.failures, log.reader.stats().damaged_reads), (0, 0), "{name}");
            let first = PathBuf::from(if is_sorted { "sorted/5.sorted" } else { "log/1.seg" });
            assert!(written.files().contains_key(&first), "{:?}", written.files());
            assert!(!disk.files().contains_key(&first), "{name}: {:?}", disk.files());
            let (restarted, _) = BookieStateMachine::open(start.config(), Arc::new(disk.after_crash(n))).unwrap();
            check_answers(&restarted.reader(), deleted, &name);
            assert!(deleted.iter().all(|ledger| restarted.reader().last_entry(LedgerId(*ledger)).is_err()), "{name}");
        }
    }
    assert!(merged_and_recycled > 0);
}

/// Asks for ledgers 1 and 2 in every way. Each answer must be exact, or "no such ledger" for one of `deleted`.
fn check_answers(reader: &BookieReader, deleted: &[i64], name: &str) {
    for id in [2, 1] {
        let ledger = LedgerId(id);
        let bytes = |entry| entry_bytes(id, entry, entry - 1, ENTRY_LEN, 0);
        let check = |answer: Result<bool, BookieError>| match answer {
            Err(BookieError::NoLedger { .. }) if deleted.contains(&id) => {}
            answer => assert!(matches!(answer, Ok(true)), "{name}, ledger {id}: {answer:?}"),
        };
        check(reader.read(ledger, EntryId(0)).map(|read| read == bytes(0)));
        check(match reader.read(ledger, EntryId(2)) {
            Err(BookieError::NoEntry { .. }) => Ok(true),
            other => other.map(|_| false),
        });
        // This range is in two segments of the log. It may end early only if the ledger is deleted meanwhile.
        let expected: Vec<Bytes> = (3..=6).map(bytes).collect();
        let is_exact = |read: Vec<Bytes>| read == expected || deleted.contains(&id) && expected.starts_with(&read);
        check(reader.read_many(ledger, EntryId(3), EntryId(6), usize::MAX).map(is_exact));
        let runs = RUNS.map(|(first, last)| EntryRun { first: EntryId(first), last: EntryId(last) });
        check(reader.list_entries(ledger).map(|listed| listed == runs));
        check(reader.fenced(ledger).map(|fenced| fenced.last_entry == Some(bytes(11))));
    }
}

#[test]
fn a_client_gets_the_entry_or_learns_that_its_ledger_is_deleted() {
    interrupt_each_read(&[2, PADDING], |log, name| check_answers(&log.reader, &[2], name));
}

#[test]
fn a_merge_outlives_the_deletion_of_its_ledgers() {
    interrupt_each_read(&[1, 2, PADDING], |log, name| {
        [2, PADDING].into_iter().for_each(|ledger| delete(&mut log.bookie.lock(), ledger).unwrap());
        log.settle(2);
        assert_eq!(log.reader.compaction_status().failures, 0, "{name}");
    });
}

#[test]
fn a_backup_has_what_is_deleted_while_it_reads() {
    interrupt_each_read(&[1, 2, PADDING], |log, name| {
        let target = SimDisk::new(2);
        let mut copy = log.reader.copy();
        while copy.step(&target).unwrap().is_some() {}
        let (restored, recovered) =
            BookieStateMachine::open(log.config.clone(), Arc::new(target.after_crash(0))).unwrap();
        assert!(recovered.corruption.is_empty(), "{name}: {recovered:?}");
        check_answers(&restored.reader(), &[], name);
        log.settle(12);
    });
}
