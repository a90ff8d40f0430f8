//! Tests that dead bytes are reclaimed at the pace at which they arise, and that a full disk recovers by itself.
//!
//! Compaction has its default settings. Segments, the reserve and the disk are a 256th of their usual sizes.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookie::{
    BookieConfig, BookieStateMachine, CompactionKind, CompactionNow, CompactionRate, Compactor, PeriodicCompaction,
};
use bookkeeper_proto::{AddOp, BookieError, EntryId, LedgerId};
use disk::Disk;
use disk::simulated::SimDisk;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, add_all, plain_op, write_lac};

const SEGMENT: u64 = 256 << 10;
const RESERVE: u64 = SEGMENT;
const ENTRY: usize = 3500;
const SECOND: Duration = Duration::from_secs(1);
const KEPT: i64 = 1;
const DELETED: i64 = 2;

fn config() -> BookieConfig {
    BookieConfig {
        segment_bytes: SEGMENT,
        reserve_bytes: RESERVE,
        commit_bytes: 96 << 10,
        pool_segments: 4,
        prefill: false,
        ..common::config()
    }
}

/// A log with its compactor, a virtual clock, and what must be readable.
struct Log {
    disk: SimDisk,
    config: BookieConfig,
    bookie: BookieStateMachine,
    compactor: Compactor,
    now: Duration,
    /// The lengths of each ledger's acknowledged entries.
    ledgers: BTreeMap<i64, Vec<usize>>,
}

impl Log {
    fn new(config: BookieConfig, capacity: Option<u64>) -> Log {
        let disk = SimDisk::new(1);
        disk.set_capacity_bytes(capacity);
        Log::open(disk, config, BTreeMap::new())
    }

    fn open(disk: SimDisk, config: BookieConfig, ledgers: BTreeMap<i64, Vec<usize>>) -> Log {
        let (bookie, recovered) = BookieStateMachine::open(config.clone(), Arc::new(disk.clone())).unwrap();
        assert_eq!(recovered.corruption, []);
        Log { disk, config, compactor: bookie.compactor(), bookie, now: Duration::ZERO, ledgers }
    }

    fn after_crash(&self, seed: u64) -> Log {
        Log::open(self.disk.after_crash(seed), self.config.clone(), self.ledgers.clone())
    }

    /// Commits an entry for each pair of ledger and length. Returns whether all were accepted.
    fn add(&mut self, entries: impl IntoIterator<Item = (i64, usize)>) -> bool {
        let (entries, mut ops) = (Vec::from_iter(entries), Vec::new());
        for (ledger, len) in &entries {
            let lens = self.ledgers.entry(*ledger).or_default();
            ops.push(plain_op(*ledger, lens.len() as i64, *len));
            lens.push(*len);
        }
        let results = add_all(&mut self.bookie, ops);
        for ((ledger, _), result) in entries.iter().zip(&results).filter(|(_, result)| result.is_err()) {
            assert!(matches!(result, Err(BookieError::ReadOnly { .. })), "{result:?}");
            self.ledgers.get_mut(ledger).unwrap().pop();
        }
        results.iter().all(Result::is_ok)
    }

    /// Commits 16 entries, of which `kept` belong to the ledger [`KEPT`] and the others to [`DELETED`].
    fn add_mixed(&mut self, kept: usize) -> bool {
        self.add((0..16).map(|i| (if i < kept { KEPT } else { DELETED }, ENTRY)))
    }

    /// Writes until entries have been refused for ten seconds.
    fn fill(&mut self, kept: usize) {
        let mut refusals = 0;
        while refusals < 10 {
            refusals = if self.add_mixed(kept) { 0 } else { refusals + 1 };
            self.pass(SECOND);
        }
    }

    fn delete(&mut self, ledger: i64) {
        common::delete(&mut self.bookie, ledger).unwrap();
        self.ledgers.remove(&ledger);
    }

    /// Lets time pass, in which compaction can copy about one segment.
    fn pass(&mut self, time: Duration) {
        self.now += time;
        for _ in 0..24 {
            let wait = self.compactor.step(CompactionNow { monotonic: self.now, unix_ms: 0 });
            self.bookie.tick();
            if !wait.is_zero() {
                break;
            }
        }
    }

    /// Whether the log accepts entries after a minute without any.
    fn resumes(&mut self) -> bool {
        (0..60).for_each(|_| self.pass(SECOND));
        self.add_mixed(16)
    }

    fn check(&self) {
        let reader = self.bookie.reader();
        for (ledger, lens) in &self.ledgers {
            for (entry, len) in (0..).zip(lens) {
                let found = reader.read(LedgerId(*ledger), EntryId(entry)).unwrap();
                assert!(found == plain_op(*ledger, entry, *len).bytes.to_bytes(), "entry {entry} of ledger {ledger}");
            }
        }
    }

    fn live_bytes(&self) -> u64 {
        self.bookie.reader().stats().live_bytes
    }
}

/// A disk on which entries have taken all but `free_bytes`, as with releases that kept no space for compaction.
fn filled_earlier(config: BookieConfig, commits: usize, kept: usize, free_bytes: u64) -> Log {
    let mut log = Log::new(config, None);
    assert!((0..commits).all(|_| log.add_mixed(kept)));
    log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + free_bytes));
    let mut log = log.after_crash(0);
    assert!(!log.add_mixed(kept));
    log
}

#[test]
fn writes_resume_after_a_deletion_on_a_full_disk() {
    for (kept, restarts) in [(1, false), (1, true), (12, false), (12, true)] {
        let mut log = Log::new(config(), Some(12 * SEGMENT));
        log.fill(kept);
        assert!(log.live_bytes() > 8 * SEGMENT, "{}", log.live_bytes());
        log.delete(DELETED);
        if restarts {
            log = log.after_crash(0);
        }
        assert!(log.resumes(), "{kept} {restarts}");
        log.fill(16);
        assert!(log.live_bytes() > 8 * SEGMENT, "{kept} {restarts}: {}", log.live_bytes());
        log.after_crash(1).check();
    }
}

#[test]
fn writes_resume_on_a_disk_that_an_earlier_release_has_filled() {
    for (kept, free_bytes) in [(1, RESERVE * 7 / 8), (8, RESERVE * 7 / 8), (1, RESERVE * 3 / 8)] {
        let mut log = filled_earlier(config(), 40, kept, free_bytes);
        log.delete(DELETED);
        assert!(log.resumes(), "{kept} {free_bytes}");
        log.check();
    }
}

#[test]
fn a_huge_sorted_segment_of_an_earlier_release_does_not_stop_writes() {
    let mut log = Log::new(config(), None);
    assert!((0..40).all(|_| log.add_mixed(12)));
    log.delete(DELETED);
    log.bookie.reader().compact(CompactionKind::Major);
    (0..200).for_each(|_| log.pass(SECOND));
    let stats = log.bookie.reader().stats();
    assert!(stats.sorted_segments == 1 && stats.sorted_bytes > 5 * SEGMENT, "{stats:?}");
    log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + 4 * SEGMENT));
    assert!(log.after_crash(0).resumes());
}

#[test]
fn compaction_stays_off_on_a_full_disk_if_the_operator_says_so() {
    let changes: [fn(&mut BookieConfig); 2] = [
        |config| config.compaction.when_full = false,
        |config| (config.compaction.minor, config.compaction.major) = (None, None),
    ];
    for change in changes {
        let mut config = config();
        change(&mut config);
        let mut log = filled_earlier(config, 20, 1, RESERVE * 7 / 8);
        log.delete(DELETED);
        assert!(!log.resumes());
    }
    let mut log = filled_earlier(config(), 20, 1, RESERVE * 7 / 8);
    log.delete(DELETED);
    for is_suspended in [true, false] {
        for kind in [CompactionKind::Minor, CompactionKind::Major] {
            log.bookie.reader().suspend_compaction(kind, is_suspended);
        }
        assert_eq!(log.resumes(), !is_suspended);
    }
}

#[test]
fn writes_resume_although_less_than_a_tenth_of_each_segment_is_dead() {
    let mut log = Log::new(BookieConfig { segment_bytes: 4 * SEGMENT, ..config() }, Some(32 * SEGMENT));
    while log.add((0..26).map(|i| (if i == 0 { DELETED } else { KEPT }, ENTRY))) {}
    log.fill(16);
    log.delete(DELETED);
    assert!(log.resumes());
    log.after_crash(0).check();
}

#[test]
fn a_schedule_that_was_set_holds_on_a_full_disk_and_then_frees_it() {
    const DAY: u32 = 86_400;
    for (interval, time_limit_ms) in [(7 * DAY, -1), (DAY, 3_600_000)] {
        let mut config = config();
        config.compaction.major = PeriodicCompaction::from_keys(0.8, interval.into(), time_limit_ms);
        let mut log = filled_earlier(config, 20, 8, RESERVE * 7 / 8);
        log.delete(DELETED);
        assert!(!log.resumes(), "{interval} {time_limit_ms}");
        log.pass(interval * SECOND);
        assert!(log.resumes(), "{interval} {time_limit_ms}");
        log.check();
    }
}

#[test]
fn the_commits_of_a_full_log_do_not_use_up_the_space_for_compaction() {
    let mut log = Log::new(config(), Some(8 * SEGMENT));
    log.fill(12);
    // Each takes a block, and together they are three times the reserve.
    for lac in 0..192 {
        write_lac(&mut log.bookie, KEPT, lac).unwrap();
        log.pass(SECOND);
    }
    log.delete(DELETED);
    assert!(log.resumes());
    let log = log.after_crash(0);
    log.check();
    assert_eq!(log.bookie.reader().read_lac(LedgerId(KEPT)).unwrap().explicit, Some(common::lac_blob(KEPT, 191)));
}

#[test]
fn a_crash_at_any_write_of_the_recovery_from_a_full_disk_loses_nothing() {
    let full = filled_earlier(config(), 11, 2, RESERVE / 2);
    for op in 0.. {
        let mut log = full.after_crash(0);
        log.disk.crash_at(log.disk.op_count() + op);
        let is_confirmed = common::delete(&mut log.bookie, DELETED).is_ok();
        (0..10).for_each(|_| log.pass(SECOND));
        let (has_crashed, merges) = (log.disk.has_crashed(), log.bookie.reader().compaction_status().merges);
        let mut log = log.after_crash(op);
        if log.bookie.reader().ledgers().contains(&LedgerId(DELETED)) {
            assert!(!is_confirmed, "operation {op}");
            log.check();
        }
        log.delete(DELETED);
        assert!(log.resumes(), "operation {op}");
        log.check();
        if !has_crashed {
            assert!(op > 20 && merges > 0, "{op} operations and {merges} merges prove little");
            break;
        }
    }
}

#[test]
fn a_recycled_segment_does_not_take_the_reserve_of_a_copy_on_write_disk() {
    let mut log = Log::new(config(), None);
    assert!((0..20).all(|_| log.add_mixed(0)));
    log.delete(DELETED);
    let pooled = log.bookie.reader().stats().free_segments;
    while log.bookie.reader().stats().free_segments == pooled {
        assert!(log.add_mixed(16));
    }
    // A snapshot holds all blocks from now on, so every write takes space.
    let limit = log.disk.written_bytes() + RESERVE + (64 << 10);
    loop {
        let free_bytes = limit - log.disk.written_bytes();
        assert!(free_bytes > RESERVE * 3 / 4, "{free_bytes}");
        log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + free_bytes));
        if !log.add([(KEPT, ENTRY)]) {
            break;
        }
    }
}

/// Half of the traffic dies young. The rest is spread over four ledgers at a time, which are deleted in random order.
#[test]
fn a_disk_that_is_mostly_live_takes_ten_times_its_size() {
    // This is a disk of 2 GB at twice the scale of the other tests, where the headers of small files would distort it.
    const DISK: u64 = 64 * SEGMENT;
    const LONG_ENTRY: usize = 14_000;
    let config =
        BookieConfig { segment_bytes: 2 * SEGMENT, reserve_bytes: 2 * RESERVE, commit_bytes: 192 << 10, ..config() };
    let (mut log, mut random) = (Log::new(config, Some(DISK)), SmallRng::seed_from_u64(1));
    let mut closed = Vec::new();
    for round in 0..(10 * DISK).div_ceil(8 * LONG_ENTRY as u64) as i64 {
        let (young, old) = (1_000_000 + round / 4, round / 16 * 4);
        let entries = (old..old + 4).flat_map(|old| [(old, LONG_ENTRY), (young, LONG_ENTRY)]);
        assert!(log.add(entries), "round {round}: {:?}", log.bookie.reader().stats());
        if round % 4 == 3 {
            log.delete(young);
        }
        if round % 16 == 15 {
            closed.extend(old..old + 4);
        }
        while log.live_bytes() > DISK * 71 / 100 {
            log.delete(closed.swap_remove(random.random_range(0..closed.len())));
        }
        log.pass(SECOND / 10);
    }
    assert!(log.live_bytes() > DISK * 69 / 100);
    let status = log.bookie.reader().compaction_status();
    assert!(status.failures == 0 && status.written_bytes < 30 * DISK, "{status:?}");
    log.after_crash(0).check();
}

#[test]
fn dead_bytes_do_not_pile_up_on_a_large_disk() {
    const LARGE_SEGMENT: u64 = 5 << 20;
    let config = BookieConfig { segment_bytes: LARGE_SEGMENT, commit_bytes: 2 << 20, pool_segments: 0, ..config() };
    let mut log = Log::new(config, None);
    for round in 0..40 {
        assert!(log.add([(100 + round, 500_000), (100 + round, 500_000), (KEPT, 50_000)]));
        log.delete(100 + round);
        (0..10).for_each(|_| log.pass(SECOND / 2));
        let dead_bytes = log.disk.used_bytes() - log.live_bytes();
        assert!(dead_bytes < 4 * LARGE_SEGMENT, "round {round}: {dead_bytes}");
    }
    log.check();
}

#[test]
fn only_a_rate_that_was_set_holds_on_a_full_disk() {
    for (rate, seconds) in [(None, 0..1), (Some(CompactionRate::EntriesPerSecond(100)), 4..30)] {
        let mut config = config();
        config.compaction.rate = rate.unwrap_or(config.compaction.rate);
        let mut log = Log::new(config, None);
        for _ in 0..8 {
            assert!(log.add([(KEPT, 10); 150].into_iter().chain([(DELETED, 90_000)])));
        }
        log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + RESERVE));
        log.delete(DELETED);
        while log.disk.available_bytes().unwrap() < RESERVE + 2 * SEGMENT && log.now.as_secs() < seconds.end {
            log.pass(SECOND / 20);
        }
        assert!(seconds.contains(&log.now.as_secs()), "{rate:?}: {:?}", log.now);
    }
}

/// Returns a log of a sixteenth of the usual sizes. In a smaller one, the headers of segments would fill the reserve.
fn sixteenth() -> Log {
    Log::new(BookieConfig { segment_bytes: 16 * SEGMENT, reserve_bytes: 16 * RESERVE, ..config() }, Some(64 * SEGMENT))
}

/// Commits one entry that may use the reserve, and returns whether it was accepted.
fn add_to_reserve(log: &mut Log, ledger: i64, len: usize) -> bool {
    let lens = log.ledgers.entry(ledger).or_default();
    let mut op = plain_op(ledger, lens.len() as i64, len);
    op.bytes.set_uses_reserve(true);
    let is_accepted = add_all(&mut log.bookie, vec![op])[0].is_ok();
    lens.extend(is_accepted.then_some(len));
    is_accepted
}

#[test]
fn the_reserve_takes_flagged_entries_and_keeps_the_space_for_merges() {
    const FLAGGED: i64 = 3;
    for restarts in [false, true] {
        let mut log = sixteenth();
        log.fill(14);
        if restarts {
            log = log.after_crash(0);
        }
        let mut taken = 0;
        for _ in 0..300 {
            taken += u64::from(add_to_reserve(&mut log, FLAGGED, 15_000)) * 15_000;
            log.pass(SECOND);
        }
        let for_recovery = 16 * RESERVE / 32;
        assert!((2 * RESERVE..4 * RESERVE).contains(&(taken + for_recovery)), "{restarts}: {taken}");
        assert!(!log.add([(KEPT, 10)]));
        let mut written_back = AddOp { recovery: true, ..plain_op(FLAGGED, 0, 15_000) };
        written_back.bytes.set_uses_reserve(true);
        assert!(add_all(&mut log.bookie, vec![written_back])[0].is_ok(), "{restarts}");
        log.delete(DELETED);
        assert!(log.resumes(), "{restarts}");
        log.after_crash(1).check();
    }
}

#[test]
fn a_part_of_the_reserve_stays_open_when_another_program_takes_the_space_for_merges() {
    const ENTRIES: u64 = 16 * RESERVE / 32 / (16 << 10);
    // The free space is in sixteenths of the reserve. Four of them are for the metadata store.
    for (free, expected) in [(4, 0), (6, ENTRIES), (12, ENTRIES), (19, ENTRIES), (20, ENTRIES)] {
        for restarts in [false, true] {
            let mut log = sixteenth();
            log.fill(16);
            if restarts {
                log = log.after_crash(0);
            }
            log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + free * RESERVE));
            assert!(!log.add_mixed(16));
            let taken = (0..3 * ENTRIES).filter(|_| add_to_reserve(&mut log, 3, 15_000)).count();
            assert_eq!(taken as u64, expected, "{free} sixteenths, restart: {restarts}");
        }
    }
}

#[test]
fn a_restart_does_not_open_the_reserve_to_other_entries() {
    let mut log = sixteenth();
    log.fill(16);
    for restart in 0..3 {
        log = log.after_crash(restart);
        assert!(!log.add_mixed(16), "restart {restart}");
    }
    assert!(add_to_reserve(&mut log, 3, 15_000));
}

#[test]
fn a_full_disk_takes_flagged_entries_for_as_long_as_they_are_deleted_again() {
    let mut log = sixteenth();
    log.fill(16);
    // Each commit takes a block, so these are five times the room.
    for ledger in 10..60 {
        for entry in 0..20 {
            assert!(add_to_reserve(&mut log, ledger, 100), "entry {entry} of ledger {ledger}");
            log.pass(SECOND);
        }
        log.delete(ledger - 1);
    }
    log.after_crash(1).check();
}

#[test]
fn a_merge_in_progress_leaves_the_reserve_open() {
    let mut log = sixteenth();
    log.fill(14);
    log.delete(DELETED);
    let mut least_free = u64::MAX;
    for step in 0..30 {
        log.compactor.step(CompactionNow { monotonic: log.now + step * SECOND, unix_ms: 0 });
        least_free = least_free.min(log.disk.available_bytes().unwrap());
        assert!(add_to_reserve(&mut log, 3, 100), "step {step}");
    }
    assert!(least_free < 16 * SEGMENT, "no merge has used the space that is kept for it: {least_free}");
}
