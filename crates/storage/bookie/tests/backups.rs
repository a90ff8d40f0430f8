//! A slow backup keeps only the segments that it has yet to copy, and compaction goes on beside it.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use bookie::{BookieConfig, BookieStateMachine, Compactor, LogCopy};
use bookkeeper_proto::{BookieError, LedgerId};
use disk::simulated::SimDisk;

use crate::common::{
    add, add_all, at, compact, config, delete, entry_bytes, plain_op, read, with_aggressive_compaction,
};

/// The ledger that, like a cursor's, leaves a live entry in every segment.
const CURSOR: i64 = 1;

/// A log that is written in rounds. Round `n` fills one segment with ledger `100 + n` and entry `n` of [`CURSOR`].
struct Log {
    disk: SimDisk,
    bookie: BookieStateMachine,
    compactor: Compactor,
    rounds: i64,
}

impl Log {
    fn open(disk: SimDisk) -> Log {
        let config = BookieConfig { prefill: false, ..with_aggressive_compaction(config()) };
        let (bookie, recovered) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
        assert!(recovered.corruption.is_empty(), "{recovered:?}");
        let mut compactor = bookie.compactor();
        compactor.step(at(0));
        Log { disk, bookie, compactor, rounds: 0 }
    }

    fn with_backlog(rounds: i64) -> Log {
        let mut log = Log::open(SimDisk::new(1));
        (0..rounds).for_each(|_| log.write());
        log
    }

    fn write(&mut self) {
        add_all(&mut self.bookie, vec![plain_op(100 + self.rounds, 0, 34_000)]).remove(0).unwrap();
        add(&mut self.bookie, CURSOR, self.rounds, 10).unwrap();
        self.rounds += 1;
    }

    fn consume(&mut self, rounds: impl IntoIterator<Item = i64>) {
        rounds.into_iter().for_each(|round| delete(&mut self.bookie, 100 + round).unwrap());
    }

    /// Writes rounds that are consumed at once, and lets compaction run after each.
    fn stream(&mut self, rounds: i64) {
        for _ in 0..rounds {
            self.write();
            self.consume([self.rounds - 1]);
            compact(&mut self.bookie, &mut self.compactor, 2 * self.rounds as u64);
        }
    }

    fn files(&self) -> BTreeSet<PathBuf> {
        self.disk.files().into_keys().collect()
    }
}

/// Checks that a log on this disk has exactly the cursor's entries of `rounds` rounds, and the ledgers of `unconsumed`.
fn check(disk: &SimDisk, rounds: i64, unconsumed: std::ops::Range<i64>) {
    let Log { bookie, .. } = Log::open(disk.after_crash(0));
    for entry in 0..rounds {
        assert_eq!(read(&bookie, CURSOR, entry).unwrap(), entry_bytes(CURSOR, entry, entry - 1, 10, 0));
    }
    assert!(matches!(read(&bookie, CURSOR, rounds), Err(BookieError::NoEntry { .. })));
    let ledgers = Vec::from_iter(unconsumed.map(|round| LedgerId(100 + round)));
    assert_eq!(bookie.reader().ledgers()[1..], ledgers);
    assert!(ledgers.iter().all(|ledger| read(&bookie, ledger.0, 0).is_ok()));
}

fn finish(mut copy: LogCopy, target: SimDisk) -> SimDisk {
    while copy.step(&target).unwrap().is_some() {}
    target
}

#[test]
fn a_slow_backup_keeps_only_what_it_has_yet_to_copy() {
    let mut log = Log::with_backlog(8);
    let mut needed = log.files();
    let target = SimDisk::new(2);
    let mut copy = log.bookie.reader().copy();
    log.consume(0..8);
    // Each step ends the copy of one segment and begins the next.
    copy.step(&target).unwrap();
    while needed.len() > 1 {
        log.stream(5);
        // Besides the needed ones, there are the active segment and two files for reuse.
        let of_log = log.files().into_iter().filter(|file| file.starts_with("log"));
        assert!(of_log.count() <= needed.len() + 3, "{:?}", log.files());
        assert!(log.files().is_superset(&needed));
        let copied = needed.pop_first().unwrap();
        copy.step(&target).unwrap();
        log.stream(1);
        assert!(!log.files().contains(&copied), "{copied:?}");
    }
    check(&finish(copy, target), 8, 0..8);
    check(&log.disk, log.rounds, 0..0);
}

#[test]
fn merges_go_on_after_one_whose_sources_a_backup_keeps() {
    for steps in 0.. {
        let mut log = Log::with_backlog(4);
        log.consume(0..3);
        for _ in 0..steps {
            log.compactor.step(at(2));
            log.bookie.tick();
        }
        let is_last = log.bookie.reader().compaction_status().merges > 0;
        let first = log.bookie.reader().copy();
        log.consume([3]);
        log.stream(6);
        assert!(log.bookie.reader().compaction_status().merges >= 4, "{steps}");
        // The sources may still exist although the segment that replaced them has been merged again.
        check(&log.disk, 10, 0..0);
        check(&finish(log.bookie.reader().copy(), SimDisk::new(2)), 10, 0..0);
        check(&finish(first, SimDisk::new(2)), 4, 3..4);
        log.stream(1);
        assert!(log.bookie.reader().stats().segments <= 2, "{steps}: {:?}", log.files());
        if is_last {
            break;
        }
    }
}

#[test]
fn a_compaction_during_a_backup_is_repeated_after_it() {
    let mut log = Log::with_backlog(4);
    log.consume(0..3);
    let copy = log.bookie.reader().copy();
    compact(&mut log.bookie, &mut log.compactor, 2);
    let status = log.bookie.reader().compaction_status();
    assert_eq!((status.major.runs, status.merges), (1, 0));
    drop(copy);
    // No time passes, so no compaction is due by its schedule.
    compact(&mut log.bookie, &mut log.compactor, 2);
    let status = log.bookie.reader().compaction_status();
    assert!(status.major.runs == 2 && status.merges > 0, "{status:?}");
}

#[test]
fn a_backup_is_in_the_way_only_if_space_is_short_and_it_keeps_dead_bytes() {
    let disk = SimDisk::new(1);
    let config = BookieConfig { segment_bytes: 1 << 20, prefill: false, ..config() };
    let (mut bookie, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    // One segment is full, and half of it belongs to ledger 2.
    for entry in 0..9 {
        add_all(&mut bookie, vec![plain_op(1, entry, 61_000), plain_op(2, entry, 61_000)]);
    }
    let copy = bookie.reader().copy();
    disk.set_capacity_bytes(Some(disk.used_bytes() + (64 << 10)));
    assert!(!copy.blocks_needed_space());
    delete(&mut bookie, 2).unwrap();
    assert!(copy.blocks_needed_space());
    disk.set_capacity_bytes(None);
    assert!(!copy.blocks_needed_space());
}
