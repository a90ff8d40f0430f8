//! A backlog over so many ledgers and segments that the segments' summaries do not fit into their memory.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bookie::{BookieConfig, BookieStateMachine, EntryRun};
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};

use crate::common::{add, add_all, add_op, at, compact, config, delete, entry_bytes, read, with_aggressive_compaction};

/// Their runs take three pages in each segment.
const LEDGERS: i64 = 300;
/// Each segment holds about one entry of each ledger.
const SEGMENT_BYTES: u64 = 64 << 10;
const SUMMARY_BYTES: usize = 32 << 10;

fn open(disk: &SimDisk, summary_bytes: usize) -> BookieStateMachine {
    let config = BookieConfig { segment_bytes: SEGMENT_BYTES, summary_bytes, ..with_aggressive_compaction(config()) };
    BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap().0
}

fn fill(bookie: &mut BookieStateMachine, entries: Range<i64>) {
    for entry in entries {
        assert!(
            add_all(bookie, (0..LEDGERS).map(|ledger| add_op(ledger, entry, 1)).collect()).iter().all(Result::is_ok)
        );
    }
}

fn check(bookie: &BookieStateMachine, ledger: i64, entries: i64) {
    for entry in 0..entries {
        assert_eq!(read(bookie, ledger, entry).unwrap(), entry_bytes(ledger, entry, entry - 1, 1, 0));
    }
    assert!(matches!(read(bookie, ledger, entries), Err(BookieError::NoEntry { .. })));
    let all = EntryRun { first: EntryId(0), last: EntryId(entries - 1) };
    assert_eq!(bookie.reader().list_entries(LedgerId(ledger)).unwrap(), [all]);
}

/// Returns the offset of the summary of a sealed segment, which is where its commits end.
fn summary_at(disk: &SimDisk, segment: &Path) -> u64 {
    let mut bytes = vec![0; SEGMENT_BYTES as usize];
    disk.open(segment, OpenMode::Read).unwrap().read_at(&mut bytes, 0).unwrap();
    // A summary begins with the number of its runs, and in this log the first run is that of ledger 0.
    let is_summary = |block: &[u8]| block[..4] == (LEDGERS as u32).to_le_bytes() && block[8..16] == [0; 8];
    (bytes.chunks(BLOCK).position(is_summary).unwrap() * BLOCK) as u64
}

/// Returns a log with 20 entries of each ledger, and the path of an old segment that has entries of all ledgers.
fn written(summary_bytes: usize) -> (SimDisk, BookieStateMachine, &'static Path) {
    let disk = SimDisk::new(0);
    let mut bookie = open(&disk, summary_bytes);
    fill(&mut bookie, 0..20);
    (disk, bookie, Path::new("log/5.seg"))
}

#[test]
fn memory_hardly_grows_with_ledgers_times_segments() {
    let disk = SimDisk::new(0);
    let mut bookie = open(&disk, SUMMARY_BYTES);
    fill(&mut bookie, 0..200);
    let runs = bookie.reader().stats().segments as usize * LEDGERS as usize;
    assert!(runs > 30_000, "{runs}");
    for bookie in [bookie, open(&disk.after_kill(0), SUMMARY_BYTES)] {
        let bytes = bookie.reader().summary_memory_bytes();
        assert!(bytes < SUMMARY_BYTES / 2 + runs, "{bytes} bytes for {runs} runs");
        [0, 127, 128, LEDGERS - 1].into_iter().for_each(|ledger| check(&bookie, ledger, 200));
    }
}

#[test]
fn a_ledger_is_read_with_one_page_of_each_summary() {
    let disk = SimDisk::new(0);
    let mut bookie = open(&disk, SUMMARY_BYTES);
    fill(&mut bookie, 0..200);
    let (segments, before) = (bookie.reader().stats().segments, disk.read_bytes());
    for entry in 0..200 {
        bookie.reader().read_many(LedgerId(7), EntryId(entry), EntryId(entry), 1).unwrap();
    }
    let bytes = disk.read_bytes() - before;
    assert!(bytes < segments * (8 << 10), "{bytes} bytes from {segments} segments");
}

#[test]
fn dead_segments_are_freed_and_their_ledgers_forgotten_without_a_compactor() {
    let (_, mut bookie, _) = written(0);
    (0..LEDGERS).for_each(|ledger| delete(&mut bookie, ledger).unwrap());
    // Later segments replace the one with the tombstones.
    for ledger in LEDGERS..LEDGERS + 40 {
        add(&mut bookie, ledger, 0, 10 << 10).unwrap();
        delete(&mut bookie, ledger).unwrap();
        bookie.tick();
    }
    assert!(bookie.reader().stats().segments < 3, "{:?}", bookie.reader().stats());
    // The id of a deleted ledger is refused for as long as its tombstone is kept.
    (0..LEDGERS).for_each(|ledger| drop(add(&mut bookie, ledger, 0, 1).unwrap()));
}

#[test]
fn mostly_dead_segments_are_recounted_and_compacted() {
    let results = [0, usize::MAX].map(|summary_bytes| {
        let disk = SimDisk::new(0);
        let mut bookie = open(&disk, summary_bytes);
        let mut compactor = bookie.compactor();
        compactor.step(at(0));
        fill(&mut bookie, 0..30);
        (0..LEDGERS).filter(|ledger| ledger % 100 > 0).for_each(|ledger| delete(&mut bookie, ledger).unwrap());
        compact(&mut bookie, &mut compactor, 2);
        let stats = bookie.reader().stats();
        for bookie in [bookie, open(&disk.after_kill(0), summary_bytes)] {
            [0, 100, 200].into_iter().for_each(|ledger| check(&bookie, ledger, 30));
        }
        (stats.live_bytes, stats.segments, stats.sorted_bytes)
    });
    assert!(results[0] == results[1] && results[0].1 < 4, "{results:?}");
}

#[test]
fn stored_entries_are_counted_through_deletion_compaction_and_restarts() {
    let (disk, mut bookie, _) = written(0);
    let check = |bookie: &BookieStateMachine, expected: u64| {
        assert_eq!(bookie.reader().stats().stored_entries, expected);
        assert_eq!(open(&disk.after_kill(0), 0).reader().stats().stored_entries, expected, "after a restart");
    };
    check(&bookie, 6000);
    // One entry is written twice, and one fills a gap.
    let adds = [0, 2, 2, 1].map(|entry| add_op(LEDGERS, entry, 1));
    assert!(add_all(&mut bookie, adds.into()).iter().all(Result::is_ok));
    check(&bookie, 6003);
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    (2..LEDGERS).for_each(|ledger| delete(&mut bookie, ledger).unwrap());
    check(&bookie, 43);
    compact(&mut bookie, &mut compactor, 2);
    assert!(bookie.reader().stats().sorted_segments > 0);
    check(&bookie, 43);
}

#[test]
fn the_read_cache_is_empty_until_something_is_written() {
    let disk = SimDisk::new(0);
    let mut bookie = BookieStateMachine::open(BookieConfig::default(), Arc::new(disk)).unwrap().0;
    assert_eq!(bookie.reader().stats().read_cache_bytes, 0);
    add(&mut bookie, 1, 0, 10_000).unwrap();
    let bytes = bookie.reader().stats().read_cache_bytes;
    assert!((10_000..20_000).contains(&bytes), "{bytes}");
}

#[test]
fn a_summary_that_becomes_corrupt_hides_no_entry() {
    let (disk, bookie, segment) = written(0);
    let at = summary_at(&disk, segment);
    disk.flip_bit(segment, at + 20, 0).unwrap();
    (0..LEDGERS).step_by(50).for_each(|ledger| check(&bookie, ledger, 20));
}

#[test]
fn entries_lost_together_with_their_index_are_never_absent_or_compacted_away() {
    [0, usize::MAX].into_iter().for_each(lose_last_commit_and_index);
}

fn lose_last_commit_and_index(summary_bytes: usize) {
    let (disk, mut bookie, segment) = written(summary_bytes);
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    // The end of the last commit and all that follows it are erased.
    let from = summary_at(&disk, segment) - 2 * BLOCK as u64;
    disk.open(segment, OpenMode::Write).unwrap().write_all_at(&vec![0; (SEGMENT_BYTES - from) as usize], from).unwrap();
    let lost = |bookie: &BookieStateMachine| {
        let entries = (0..LEDGERS).step_by(10).flat_map(|ledger| (0..20).map(move |entry| (ledger, entry)));
        let is_lost = |(ledger, entry): &(i64, i64)| match read(bookie, *ledger, *entry) {
            Ok(bytes) => {
                assert_eq!(bytes, entry_bytes(*ledger, *entry, entry - 1, 1, 0));
                false
            }
            Err(BookieError::Corrupt { .. }) => true,
            Err(error) => panic!("entry {entry} of ledger {ledger}: {error:?}"),
        };
        entries.filter(is_lost).count()
    };
    (0..LEDGERS).filter(|ledger| ledger % 10 > 0).for_each(|ledger| delete(&mut bookie, ledger).unwrap());
    compact(&mut bookie, &mut compactor, 2);
    assert!(bookie.reader().stats().sorted_segments > 0);
    assert!((1..=30).contains(&lost(&bookie)), "{}", lost(&bookie));
}
