//! Tests which live data is sorted and when, what that costs, and what a cold read costs afterwards.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bookie::{BookieConfig, BookieStateMachine, CompactionKind, CompactionNow, Compactor};
use bookkeeper_proto::{AddOp, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, add_all, delete, plain_op};
use crate::corruption::golden;

const KB: usize = 1000;
const MB: u64 = 1 << 20;

/// The default settings, with segments of `segment_mb` and a quarter of that to merge them, as in a server.
fn config(segment_mb: u64) -> BookieConfig {
    let mut config = BookieConfig {
        segment_bytes: segment_mb * MB,
        commit_bytes: 1 << 20,
        prefill: false,
        read_ahead_bytes: 0,
        ..common::config()
    };
    config.compaction.memory_bytes = (segment_mb * MB / 4) as usize;
    config
}

struct Log {
    disk: SimDisk,
    config: BookieConfig,
    bookie: BookieStateMachine,
    compactor: Compactor,
    now: Duration,
}

impl Log {
    fn new(config: BookieConfig) -> Log {
        Log::open(SimDisk::new(1), config)
    }

    fn open(disk: SimDisk, config: BookieConfig) -> Log {
        let (bookie, recovered) = BookieStateMachine::open(config.clone(), Arc::new(disk.clone())).unwrap();
        assert_eq!(recovered.corruption, []);
        Log { disk, config, compactor: bookie.compactor(), bookie, now: Duration::ZERO }
    }

    fn after_crash(&self, seed: u64) -> Log {
        Log::open(self.disk.after_crash(seed), self.config.clone())
    }

    /// Adds these entries to each of the ledgers, which take turns. Those below `caught_up` are marked as such.
    fn add(&mut self, ledgers: i64, entries: Range<i64>, len: usize, caught_up: i64) {
        let mut ops = entries.flat_map(|entry| (0..ledgers).map(move |ledger| plain_op(ledger, entry, len))).peekable();
        while ops.peek().is_some() {
            let mut batch = Vec::from_iter(ops.by_ref().take(200));
            batch.iter_mut().for_each(|op| op.bytes.set_caught_up(op.ledger.0 < caught_up));
            assert!(add_all(&mut self.bookie, batch).iter().all(Result::is_ok));
        }
    }

    /// Lets time pass. The compactor sleeps as long as it asks to, unless the log has sealed or freed a segment.
    fn pass(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end && !self.disk.has_crashed() {
            let wait = self.compactor.step(CompactionNow { monotonic: self.now, unix_ms: 0 });
            if !wait.is_zero() {
                let before = self.disk.op_count();
                self.bookie.tick();
                if self.disk.op_count() == before {
                    self.now = end.min(self.now + wait);
                }
            }
        }
    }

    fn sorted_bytes(&self) -> u64 {
        self.bookie.reader().compaction_status().written_bytes
    }

    /// Reads a ledger and checks it. Returns the disk reads for each MB, and the bytes read for each byte.
    fn read(&self, ledger: i64, entries: i64, len: usize) -> (f64, f64) {
        let (reader, before, mut next, mut bytes) = (self.bookie.reader(), self.disk.counts(), 0, 0.0);
        while next < entries {
            for found in reader.read_many(LedgerId(ledger), EntryId(next), EntryId(entries), 1 << 20).unwrap() {
                assert!(found == plain_op(ledger, next, len).bytes.to_bytes(), "entry {next} of ledger {ledger}");
                (next, bytes) = (next + 1, bytes + found.len() as f64);
            }
        }
        let after = self.disk.counts();
        ((after.reads - before.reads) as f64 / (bytes / 1e6), (after.read_bytes - before.read_bytes) as f64 / bytes)
    }
}

/// Returns the bytes that sorting has read and written for each byte of the entries.
fn check_cold_reads(segment_mb: u64, ledgers: i64, entries: i64, max_reads: f64) -> (f64, f64) {
    let mut log = Log::new(config(segment_mb));
    log.add(ledgers, 0..entries, KB, 0);
    assert!(log.read(7, entries, KB).0 > 900.0);
    let (before, bytes) = (log.disk.counts(), log.bookie.reader().stats().entry_bytes as f64);
    log.pass(60);
    let (after, log) = (log.disk.counts(), log.after_crash(0));
    for ledger in [0, 7, ledgers / 2, ledgers - 1] {
        let (reads, bytes) = log.read(ledger, entries, KB);
        println!("ledger {ledger} of {ledgers}: {reads:.1} reads for each MB, {bytes:.3} bytes for each byte");
        assert!(reads <= max_reads && bytes <= 1.1, "ledger {ledger}: {reads} {bytes}");
    }
    let cost = (
        (after.read_bytes - before.read_bytes) as f64 / bytes,
        (after.written_bytes - before.written_bytes) as f64 / bytes,
    );
    println!(
        "sorting: {cost:.2?} bytes read and written, {:.1} reads for each MB",
        (after.reads - before.reads) as f64 / bytes * 1e6
    );
    cost
}

#[test]
fn interleaved_ledgers_are_sorted_within_a_minute_in_one_pass() {
    // Each byte is read once from its source and once to check the output.
    let (read, written) = check_cold_reads(8, 12, 1000, 30.0);
    assert!(read < 2.3 && written < 1.1, "{read} {written}");
}

#[test]
#[ignore = "long"]
fn a_cold_read_of_one_of_100_or_1000_topics_takes_few_reads() {
    let (read, written) = check_cold_reads(64, 100, 2200, 30.0);
    assert!(read < 2.3 && written < 1.1, "{read} {written}");
    check_cold_reads(64, 1000, 220, 100.0);
}

#[test]
fn what_is_adjacent_consumed_or_soon_deleted_is_written_once() {
    // The number of ledgers, their entries and the length of those, how many are caught up, and whether they are deleted.
    for (ledgers, entries, len, caught_up, dies, is_sorted) in [
        (10, 250, KB, 0, false, true),
        (1, 2500, KB, 0, false, false),
        (10, 6, 40 * KB, 0, false, false),
        (10, 250, KB, 0, true, false),
        (10, 250, KB, 10, false, false),
        (10, 250, KB, 7, false, true),
    ] {
        let mut log = Log::new(config(1));
        log.add(ledgers, 0..entries, len, caught_up);
        log.pass(29);
        assert_eq!(log.sorted_bytes(), 0);
        (0..ledgers).filter(|_| dies).for_each(|ledger| delete(&mut log.bookie, ledger).unwrap());
        log.pass(31);
        let sorted_bytes = log.sorted_bytes();
        assert_eq!(sorted_bytes > 2_500_000, is_sorted, "{ledgers} {len} {caught_up} {dies}: {sorted_bytes}");
        assert_eq!(sorted_bytes > 0, is_sorted);
        log.pass(3000);
        assert_eq!(log.sorted_bytes(), sorted_bytes, "once");
    }
}

#[test]
fn a_backlog_moves_without_the_consumed_ledgers_around_it() {
    let mut log = Log::new(config(1));
    log.add(20, 0..140, KB, 19);
    log.pass(60);
    assert!((140_000..300_000).contains(&log.sorted_bytes()), "{}", log.sorted_bytes());
    assert!(log.read(19, 140, KB).0 < 100.0);
    let sorted_bytes = log.sorted_bytes();
    (0..19).for_each(|ledger| delete(&mut log.bookie, ledger).unwrap());
    log.pass(60);
    assert_eq!((log.bookie.reader().stats().segments, log.sorted_bytes()), (1, sorted_bytes));
    log.after_crash(0).read(19, 140, KB);
}

/// The entries of each ledger in [`small_beside_large`], which fill two segments and most of a third.
const MIXED: i64 = 140;

/// Returns a log in which ledgers 0 and 1 have entries of 300 bytes between those of 20 KB of ledger 2.
fn small_beside_large(config: BookieConfig) -> Log {
    let mut log = Log::new(config);
    let ops = (0..MIXED).flat_map(|entry| [(0, 300), (1, 300), (2, 20 * KB)].map(|(id, len)| plain_op(id, entry, len)));
    for ops in Vec::from_iter(ops).chunks(30) {
        assert!(add_all(&mut log.bookie, ops.to_vec()).iter().all(Result::is_ok));
    }
    log
}

#[test]
fn small_entries_move_once_and_without_the_large_ones_beside_them() {
    for summary_bytes in [0, 1 << 20] {
        let mut log = small_beside_large(BookieConfig { summary_bytes, ..config(1) });
        assert!(log.read(0, MIXED, 300).0 > 2000.0);
        let live_bytes = log.bookie.reader().stats().live_bytes;
        log.pass(100);
        assert!((90_000..250_000).contains(&log.sorted_bytes()), "{}", log.sorted_bytes());
        assert_eq!(log.bookie.reader().stats().live_bytes, live_bytes);
        let sorted_bytes = log.bookie.reader().stats().sorted_bytes;
        // A restart finds both copies.
        let mut log = log.after_crash(0);
        log.pass(600);
        assert_eq!(log.sorted_bytes(), 0);
        let (reads, _) = log.read(0, MIXED, 300);
        assert!(reads <= 100.0 || summary_bytes == 0, "{reads}");
        log.read(2, MIXED, 20 * KB);
        delete(&mut log.bookie, 2).unwrap();
        log.pass(4000);
        let stats = log.bookie.reader().stats();
        assert!(stats.segments == 1 && stats.sorted_bytes <= sorted_bytes, "{stats:?}");
        (0..2).for_each(|ledger| _ = log.after_crash(0).read(ledger, MIXED, 300));
    }
}

#[test]
fn a_crash_at_any_write_while_some_ledgers_move_and_their_sources_die_loses_nothing() {
    let written = small_beside_large(config(1));
    for op in 0.. {
        let mut log = written.after_crash(0);
        log.disk.crash_at(log.disk.op_count() + op);
        log.pass(60);
        let has_others = log.disk.has_crashed();
        let is_deleted = !has_others && [1, 2].iter().all(|ledger| delete(&mut log.bookie, *ledger).is_ok());
        log.pass(60);
        let mut recovered = log.after_crash(op);
        for seconds in [0, 4000] {
            recovered.pass(seconds);
            recovered.read(0, MIXED, 300);
            if has_others {
                recovered.read(1, MIXED, 300);
                recovered.read(2, MIXED, 20 * KB);
            }
            assert!(!is_deleted || common::read(&recovered.bookie, 1, 0).is_err(), "operation {op}");
        }
        assert!(recovered.read(0, MIXED, 300).0 <= 100.0, "operation {op}");
        if !log.disk.has_crashed() {
            assert!(op > 20 && log.bookie.reader().stats().segments == 1, "{op} operations prove little");
            break;
        }
    }
}

#[test]
fn the_last_version_of_an_entry_wins_among_moves_merges_deletions_and_crashes() {
    let mut moves = 0;
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let summary_bytes = (seed as usize % 2) << 20;
        let mut log = Log::new(BookieConfig { segment_bytes: 128 << 10, summary_bytes, ..config(1) });
        // Ledgers 0 and 1 are small, and an entry's length is its version. Each round has a large ledger of its own.
        let mut lengths = BTreeMap::new();
        for round in 2..14 {
            let mut ops = Vec::new();
            for entry in 0..40 {
                ops.push(plain_op(round, entry, 2500));
                if entry == 0 || round % 3 != 2 {
                    let small = (rng.random_range(0..2), rng.random_range(0..200));
                    lengths.insert(small, round as usize);
                    ops.push(plain_op(small.0, small.1, round as usize));
                }
            }
            assert!(add_all(&mut log.bookie, ops).iter().all(Result::is_ok));
            if rng.random_bool(0.4) {
                let before = log.sorted_bytes();
                log.pass(60);
                moves += u32::from((1..60_000).contains(&(log.sorted_bytes() - before)));
            }
            if rng.random_bool(0.5) {
                (2..=round).filter(|_| rng.random_bool(0.5)).for_each(|id| _ = delete(&mut log.bookie, id));
                log.bookie.reader().compact(CompactionKind::Major);
            }
            if rng.random_bool(0.3) {
                log.disk.crash_at(log.disk.op_count() + rng.random_range(0..20));
                log.pass(60);
                log = log.after_crash(seed);
            }
            for (&(ledger, entry), len) in &lengths {
                let found = common::read(&log.bookie, ledger, entry).unwrap();
                assert!(found == plain_op(ledger, entry, *len).bytes.to_bytes(), "seed {seed}, round {round}");
            }
        }
    }
    assert!(moves > 40, "{moves}");
}

#[test]
fn sorted_segments_are_freed_at_once_although_a_few_records_stay() {
    let mut log = Log::new(config(8));
    log.add(200, 0..30, KB, 0);
    log.pass(60);
    assert!(log.bookie.reader().stats().sorted_bytes > 5 * MB);
    (1..200).for_each(|ledger| delete(&mut log.bookie, ledger).unwrap());
    log.pass(61);
    assert!(log.bookie.reader().stats().sorted_bytes < MB);
    log.read(0, 30, KB);
}

#[test]
fn a_store_that_was_written_without_sorting_is_sorted_unless_compaction_is_off() {
    let mut earlier = config(1);
    earlier.compaction.sort_after = None;
    let mut log = Log::new(earlier);
    log.add(10, 0..1200, KB, 0);
    log.pass(600);
    assert_eq!(log.sorted_bytes(), 0);
    let mut log = Log::open(log.disk.after_crash(0), config(1));
    for is_suspended in [true, false] {
        for kind in [CompactionKind::Minor, CompactionKind::Major] {
            log.bookie.reader().suspend_compaction(kind, is_suspended);
        }
        log.pass(60);
        assert_eq!(log.read(3, 1200, KB).0 <= 30.0, !is_suspended);
    }
}

#[test]
fn sorting_leaves_the_last_space_to_entries() {
    let mut log = Log::new(config(1));
    log.add(10, 0..250, KB, 0);
    for (free_mb, is_sorted) in [(3, false), (9, true)] {
        log.disk.set_capacity_bytes(Some(log.disk.used_bytes() + free_mb * MB));
        log.pass(100);
        assert_eq!(log.sorted_bytes() > 0, is_sorted);
    }
}

#[test]
fn a_crash_at_any_write_of_sorting_loses_nothing() {
    // A sealed segment is sorted in several slices, and the active one is sealed for sorting.
    let (ledgers, entries, len) = (4, 60, 5 * KB);
    let mut written = Log::new(config(1));
    written.add(ledgers, 0..entries, len, 0);
    for op in 0.. {
        let mut log = written.after_crash(0);
        log.disk.crash_at(log.disk.op_count() + op);
        log.pass(60);
        let mut recovered = log.after_crash(op);
        for seconds in [0, 60] {
            recovered.pass(seconds);
            (0..ledgers).for_each(|ledger| _ = recovered.read(ledger, entries, len));
        }
        assert!(recovered.read(1, entries, len).0 <= 30.0, "operation {op}");
        if !log.disk.has_crashed() {
            assert!(op > 20 && log.sorted_bytes() > MB, "{op} operations prove little");
            break;
        }
    }
}

/// Returns a log whose few entries are sorted in several slices. Ledger 0 is written backwards, and the first entries of
/// ledger 1 are written again at the end, with 700 bytes instead of 600.
fn disordered() -> Log {
    let mut config = BookieConfig { prefill: false, revives_ledgers: true, ..common::config() };
    (config.compaction.memory_bytes, config.compaction.stretch_bytes) = (24 << 10, 1);
    let mut log = Log::new(config);
    let rounds = (0..24).map(|entry| {
        [(0, 23 - entry), (1, entry), (2, entry)]
            .map(|(ledger, entry)| plain_op(ledger, entry, if ledger == 1 && entry < 4 { 600 } else { 700 }))
    });
    for ops in Vec::from_iter(rounds.flatten()).chunks(12) {
        add_all(&mut log.bookie, ops.to_vec());
    }
    add_all(&mut log.bookie, (0..4).map(|entry| plain_op(1, entry, 700)).collect());
    log
}

#[test]
fn the_golden_segment_with_slices_is_read_with_its_index_and_without() {
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        let mut log = disordered();
        log.pass(60);
        for (path, len) in log.disk.files().into_iter().filter(|(path, _)| path.extension().unwrap() != "free") {
            let (mut bytes, to) = (vec![0; len as usize], Path::new("tests/golden/v3-slices").join(&path));
            log.disk.open(&path, OpenMode::Read).unwrap().read_at(&mut bytes, 0).unwrap();
            std::fs::create_dir_all(to.parent().unwrap()).unwrap();
            std::fs::write(to, bytes).unwrap();
        }
    }
    for has_index in [true, false] {
        let disk = golden("v3-slices");
        let sorted =
            bookie::inspect::segments(&(Arc::new(disk.clone()) as Arc<dyn Disk>), Path::new("sorted")).unwrap();
        let entries = sorted[0].read().unwrap().entries;
        assert!(entries.windows(2).filter(|pair| pair[0].ledger > pair[1].ledger).count() >= 2, "three slices");
        if !has_index {
            disk.flip_bit(&sorted[0].path, sorted[0].file_bytes - BLOCK as u64 + 20, 0).unwrap();
        }
        let log = Log::open(disk, common::config());
        (0..3).for_each(|ledger| _ = log.read(ledger, 24, 700));
    }
}

#[test]
fn a_ledger_that_is_deleted_and_revived_between_any_steps_of_sorting_affects_no_other() {
    for steps in 0.. {
        let mut log = disordered();
        for step in 0..steps {
            log.compactor.step(common::at(step.min(1) * 30));
            log.bookie.tick();
        }
        let is_done = log.sorted_bytes() > 0;
        delete(&mut log.bookie, 2).unwrap();
        assert!(add_all(&mut log.bookie, vec![AddOp { recovery: true, ..plain_op(2, 0, 50) }])[0].is_ok());
        log.now = Duration::from_secs(30);
        log.pass(100);
        assert!(log.sorted_bytes() > 0);
        for log in [&log, &log.after_crash(steps)] {
            [(0, 24, 700), (1, 24, 700)].into_iter().for_each(|(ledger, count, len)| _ = log.read(ledger, count, len));
            assert_eq!(common::read(&log.bookie, 2, 0).unwrap(), plain_op(2, 0, 50).bytes.to_bytes(), "{steps}");
        }
        if is_done {
            assert!(steps > 20, "{steps}");
            break;
        }
    }
}
