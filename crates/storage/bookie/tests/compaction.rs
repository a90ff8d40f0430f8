//! Tests what compaction rewrites and what it leaves alone, and that readers are never affected.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookie::{
    Bookie, BookieConfig, BookieStateMachine, CompactionConfig, CompactionKind, CompactionRate, Compactor, OpenError,
    Recovered, Stats,
};
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryBuf, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};

use crate::common;
use crate::common::{
    add, add_all, add_op, ask, at, compact, config, delete, entry_bytes, fence, read, with_aggressive_compaction,
    write_lac,
};

fn open_with(disk: &SimDisk, config: BookieConfig) -> (BookieStateMachine, Compactor, Recovered) {
    let (bookie, recovered) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    assert!(!compactor.step(at(0)).is_zero(), "nothing is due at the start");
    (bookie, compactor, recovered)
}

fn open(disk: &SimDisk) -> (BookieStateMachine, Compactor) {
    let (bookie, compactor, recovered) = open_with(disk, with_aggressive_compaction(config()));
    assert!(recovered.corruption.is_empty(), "{recovered:?}");
    (bookie, compactor)
}

fn stats(bookie: &BookieStateMachine) -> Stats {
    bookie.reader().stats()
}

/// Adds entries to ledgers 1 to `ledgers`, interleaved.
fn fill(bookie: &mut BookieStateMachine, ledgers: i64, entries: std::ops::Range<i64>) {
    for entry in entries {
        add_all(bookie, (1..=ledgers).map(|ledger| add_op(ledger, entry, 700)).collect());
    }
}

fn check(bookie: &BookieStateMachine, ledgers: impl IntoIterator<Item = i64>, entries: std::ops::Range<i64>) {
    for ledger in ledgers {
        for entry in entries.clone() {
            assert_eq!(read(bookie, ledger, entry).unwrap(), entry_bytes(ledger, entry, entry - 1, 700, 0));
        }
        let beyond = read(bookie, ledger, entries.end);
        assert!(matches!(beyond, Err(BookieError::NoEntry { .. })), "{beyond:?}");
    }
}

#[test]
fn one_live_ledger_does_not_pin_its_segments() {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fence(&mut bookie, 99).unwrap();
    write_lac(&mut bookie, 98, 5).unwrap();
    fill(&mut bookie, 10, 0..60);
    let full = stats(&bookie);
    assert!(full.segments >= 7, "{full:?}");
    for ledger in 2..=10 {
        delete(&mut bookie, ledger).unwrap();
    }
    compact(&mut bookie, &mut compactor, 0);
    assert_eq!(stats(&bookie).segments, full.segments, "nothing is due yet");
    compact(&mut bookie, &mut compactor, 2);
    let after = stats(&bookie);
    assert!(after.segments <= 2 && after.sorted_segments == 1, "{after:?}");
    assert!(after.sorted_bytes <= 64 << 10, "{after:?}");
    let status = bookie.reader().compaction_status();
    assert!(status.reclaimed_by_compaction_bytes > 300 << 10, "{status:?}");
    assert_eq!((status.major.runs, status.major.last_end_unix_ms), (1, Some(1_002_000)), "{status:?}");
    for _ in 0..2 {
        check(&bookie, [1], 0..60);
        assert!(matches!(read(&bookie, 2, 0), Err(BookieError::NoLedger { .. })));
        assert_eq!(bookie.reader().last_entry(LedgerId(1)).unwrap(), EntryId(59));
        assert!(matches!(add(&mut bookie, 99, 0, 10), Err(BookieError::Fenced { .. })));
        assert_eq!(bookie.reader().read_lac(LedgerId(98)).unwrap().last_add_confirmed, EntryId(5));
        (bookie, compactor) = open(&disk);
        assert_eq!((stats(&bookie).sorted_segments, stats(&bookie).live_bytes), (1, after.live_bytes));
    }
    // A sorted segment is freed like any other when its ledgers are deleted.
    delete(&mut bookie, 1).unwrap();
    compact(&mut bookie, &mut compactor, 0);
    assert_eq!(stats(&bookie).sorted_segments, 0);
    assert!(disk.list(Path::new("sorted")).unwrap().is_empty());
    let (bookie, _) = open(&disk);
    assert_eq!(bookie.reader().ledgers(), [LedgerId(98), LedgerId(99)]);
}

#[test]
fn readers_find_everything_after_every_step() {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fill(&mut bookie, 6, 0..50);
    for ledger in 3..=6 {
        delete(&mut bookie, ledger).unwrap();
    }
    let mut steps = 0;
    while stats(&bookie).sorted_segments == 0 || stats(&bookie).segments > 2 {
        compactor.step(at(2 + steps));
        check(&bookie, [1, 2], 0..50);
        bookie.tick();
        check(&bookie, [1, 2], 0..50);
        steps += 1;
        assert!(steps < 10_000);
    }
    assert!(steps > 20);
}

/// Writes another version of entry 0 of ledger 1. `salt` identifies the version.
fn add_version(bookie: &mut BookieStateMachine, salt: u8) {
    let bytes = EntryBuf::verbatim(entry_bytes(1, 0, -1, 700, salt)).unwrap();
    add_all(bookie, vec![AddOp { bytes, ..add_op(1, 0, 0) }]).remove(0).unwrap();
}

#[test]
fn the_last_version_of_an_entry_wins_after_any_merge() {
    // Each round fills a segment. The masks choose which segments hold a version and which become dead. That determines
    // what lies between the sources of a merge, and whether the youngest source holds the ledger.
    for versions in [0b11_1111, 0b00_0011, 0b00_0101, 0b01_1010_u8] {
        for dying in (0..64_u8).step_by(5) {
            let has = |mask: u8, round: u8| mask & 1 << round != 0;
            let newest = entry_bytes(1, 0, -1, 700, 7 - versions.leading_zeros() as u8);
            let name = format!("{versions:b} {dying:b}");
            let disk = SimDisk::new(1);
            let (mut bookie, mut compactor) = open(&disk);
            for round in 0..6 {
                if has(versions, round) {
                    add_version(&mut bookie, round);
                }
                for entry in 0..80 {
                    add(&mut bookie, 10 + i64::from(round), entry, 700).unwrap();
                }
            }
            for round in (0..6).filter(|round| has(dying, *round)) {
                delete(&mut bookie, 10 + i64::from(round)).unwrap();
            }
            for time in [2, 4] {
                compact(&mut bookie, &mut compactor, time);
                assert_eq!(read(&bookie, 1, 0).unwrap(), newest, "{name}");
            }
            for round in 0..6 {
                delete(&mut bookie, 10 + i64::from(round)).unwrap();
            }
            (bookie, compactor) = open(&disk);
            assert_eq!(read(&bookie, 1, 0).unwrap(), newest, "{name}");
            compact(&mut bookie, &mut compactor, 2);
            assert_eq!(read(&bookie, 1, 0).unwrap(), newest, "{name}");
            add_version(&mut bookie, 9);
            assert_eq!(read(&bookie, 1, 0).unwrap(), entry_bytes(1, 0, -1, 700, 9), "{name}");
        }
    }
}

#[test]
fn a_ledger_deleted_during_a_merge_stays_deleted() {
    for cut in 0..60 {
        let disk = SimDisk::new(1);
        let (mut bookie, mut compactor) = open(&disk);
        fill(&mut bookie, 6, 0..40);
        for ledger in 3..=6 {
            delete(&mut bookie, ledger).unwrap();
        }
        for _ in 0..cut {
            compactor.step(at(2));
        }
        delete(&mut bookie, 1).unwrap();
        bookie.tick();
        compact(&mut bookie, &mut compactor, 2);
        for _ in 0..2 {
            assert!(matches!(read(&bookie, 1, 0), Err(BookieError::NoLedger { .. })), "{cut}");
            check(&bookie, [2], 0..40);
            (bookie, compactor) = open(&disk);
        }
        compact(&mut bookie, &mut compactor, 2);
        check(&bookie, [2], 0..40);
    }
}

#[test]
fn a_source_that_dies_during_a_merge_is_not_reused_under_it() {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fill(&mut bookie, 6, 0..40);
    for ledger in 2..=6 {
        delete(&mut bookie, ledger).unwrap();
    }
    for _ in 0..3 {
        compactor.step(at(2));
    }
    delete(&mut bookie, 1).unwrap();
    for ledger in 20..30 {
        for entry in 0..30 {
            add(&mut bookie, ledger, entry, 700).unwrap();
        }
    }
    compact(&mut bookie, &mut compactor, 2);
    let status = bookie.reader().compaction_status();
    assert_eq!((status.quarantined_segments, status.failures), (0, 0), "{status:?}");
    check(&bookie, 20..30, 0..30);
}

#[test]
fn a_corrupt_segment_is_skipped_and_the_others_are_compacted() {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fill(&mut bookie, 6, 0..60);
    for ledger in 2..=6 {
        delete(&mut bookie, ledger).unwrap();
    }
    let before = stats(&bookie).segments;
    // The first entry of ledger 1 is in the first commit.
    disk.flip_bit(Path::new("log/1.seg"), BLOCK as u64 + 300, 1).unwrap();
    compact(&mut bookie, &mut compactor, 2);
    let status = bookie.reader().compaction_status();
    assert_eq!((status.quarantined_segments, status.failures), (1, 1), "{status:?}");
    assert!(stats(&bookie).segments <= 3 && stats(&bookie).segments < before, "{:?}", stats(&bookie));
    assert!(disk.files().contains_key(Path::new("log/1.seg")));
    for _ in 0..2 {
        assert!(matches!(read(&bookie, 1, 0), Err(BookieError::Corrupt { .. })));
        check(&bookie, [1], 60..60);
        for entry in 1..60 {
            assert_eq!(read(&bookie, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 700, 0));
        }
        (bookie, _) = open(&disk);
    }
}

/// A log with one sorted segment that holds ledgers 1 and 2.
fn sorted() -> (SimDisk, BookieStateMachine, String) {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fill(&mut bookie, 6, 0..40);
    for ledger in 3..=6 {
        delete(&mut bookie, ledger).unwrap();
    }
    compact(&mut bookie, &mut compactor, 2);
    let names = disk.list(Path::new("sorted")).unwrap();
    assert_eq!(names.len(), 1);
    (disk, bookie, format!("sorted/{}", names[0]))
}

#[test]
fn a_lost_sorted_segment_is_noticed_at_the_start() {
    let (disk, bookie, name) = sorted();
    drop(bookie);
    disk.remove(Path::new(&name)).unwrap();
    let refused = BookieStateMachine::open(with_aggressive_compaction(config()), Arc::new(disk.clone())).err().unwrap();
    assert_eq!(
        refused.to_string(),
        format!("`{name}` is missing although ledgers may have entries in it: put it back")
    );
    let given_up = BookieConfig { accept_corruption: true, ..with_aggressive_compaction(config()) };
    let (bookie, _) = BookieStateMachine::open(given_up, Arc::new(disk)).unwrap();
    assert!(read(&bookie, 1, 0).is_err());
}

#[test]
fn a_lost_log_is_noticed_by_its_sorted_segments() {
    let (disk, bookie, _) = sorted();
    drop(bookie);
    for name in disk.list(Path::new("log")).unwrap() {
        disk.remove(&Path::new("log").join(name)).unwrap();
    }
    let refused = BookieStateMachine::open(with_aggressive_compaction(config()), Arc::new(disk));
    assert!(matches!(refused, Err(OpenError::Missing { .. })), "{refused:?}");
}

#[test]
fn a_flipped_bit_in_a_sorted_segment_is_detected_and_hides_no_other_entry() {
    let (disk, bookie, name) = sorted();
    drop(bookie);
    let path = Path::new(&name);
    let len = disk.files()[path];
    for offset in (0..len).step_by(31) {
        let disk = disk.after_crash(0);
        disk.flip_bit(path, offset, (offset % 8) as u8).unwrap();
        let (bookie, _, recovered) = open_with(&disk, with_aggressive_compaction(config()));
        let mut lost = 0;
        for ledger in [1, 2] {
            for entry in 0..40 {
                match read(&bookie, ledger, entry) {
                    Ok(bytes) => assert_eq!(bytes, entry_bytes(ledger, entry, entry - 1, 700, 0)),
                    Err(BookieError::Corrupt { .. }) => lost += 1,
                    Err(error) => panic!("offset {offset}, entry {entry} of ledger {ledger}: {error:?}"),
                }
            }
        }
        assert!(lost <= 1, "offset {offset}: {lost} entries, {recovered:?}");
    }
}

#[test]
fn a_truncated_sorted_segment_never_reports_its_entries_as_absent() {
    let (disk, bookie, name) = sorted();
    drop(bookie);
    let path = Path::new(&name);
    let len = disk.files()[path];
    for cut in (2..len / BLOCK as u64 - 1).map(|block| block * BLOCK as u64) {
        let disk = disk.after_crash(0);
        let file = disk.open(path, OpenMode::Write).unwrap();
        file.set_len(cut).unwrap();
        let (bookie, _, recovered) = open_with(&disk, with_aggressive_compaction(config()));
        for ledger in [1, 2] {
            for entry in 0..41 {
                match read(&bookie, ledger, entry) {
                    Ok(bytes) => assert_eq!(bytes, entry_bytes(ledger, entry, entry - 1, 700, 0)),
                    Err(BookieError::Corrupt { .. } | BookieError::InDoubt { .. }) => {
                        assert!(!recovered.corruption.is_empty())
                    }
                    Err(BookieError::NoEntry { .. }) if entry == 40 && recovered.corruption.is_empty() => {}
                    Err(error) => panic!("cut {cut}, entry {entry} of ledger {ledger}: {error:?}"),
                }
            }
        }
    }
}

#[test]
fn compaction_can_be_forced_suspended_and_switched_off() {
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor) = open(&disk);
    fill(&mut bookie, 10, 0..60);
    for ledger in 6..=10 {
        delete(&mut bookie, ledger).unwrap();
    }
    let before = stats(&bookie).segments;
    let control = |bookie: &BookieStateMachine| bookie.reader();
    control(&bookie).suspend_compaction(CompactionKind::Minor, true);
    control(&bookie).suspend_compaction(CompactionKind::Major, true);
    compact(&mut bookie, &mut compactor, 10);
    assert_eq!(stats(&bookie).segments, before);
    // Usage is above the minor threshold.
    control(&bookie).compact(CompactionKind::Minor);
    assert!(bookie.reader().compaction_status().minor.forced);
    compact(&mut bookie, &mut compactor, 10);
    let status = bookie.reader().compaction_status();
    assert!(stats(&bookie).segments == before && status.minor.runs == 1 && !status.minor.forced, "{status:?}");
    control(&bookie).compact(CompactionKind::Major);
    compact(&mut bookie, &mut compactor, 10);
    assert!(stats(&bookie).segments < before && bookie.reader().compaction_status().major.suspended);
    check(&bookie, 1..=5, 0..60);

    let mut off = with_aggressive_compaction(config());
    (off.compaction.minor, off.compaction.major) = (None, None);
    let disk = SimDisk::new(1);
    let (mut bookie, mut compactor, _) = open_with(&disk, off);
    fill(&mut bookie, 10, 0..60);
    for ledger in 2..=10 {
        delete(&mut bookie, ledger).unwrap();
    }
    control(&bookie).compact(CompactionKind::Major);
    compact(&mut bookie, &mut compactor, 10_000);
    assert_eq!(stats(&bookie).sorted_segments, 0);
    assert!(!bookie.reader().compaction_status().major.forced);
}

#[test]
fn sealed_segments_are_sorted_at_once_onto_another_disk() {
    let (log, sorted) = (SimDisk::new(1), SimDisk::new(2));
    let mut config = with_aggressive_compaction(config());
    config.compaction.sort_immediately = true;
    let open = || {
        let (bookie, _) =
            BookieStateMachine::open_on(config.clone(), Arc::new(log.clone()), Arc::new(sorted.clone())).unwrap();
        let compactor = bookie.compactor();
        (bookie, compactor)
    };
    let (mut bookie, mut compactor) = open();
    for round in 0..10 {
        fill(&mut bookie, 5, round * 20..round * 20 + 20);
        compact(&mut bookie, &mut compactor, 0);
        assert!(stats(&bookie).segments <= 2, "{:?}", stats(&bookie));
    }
    assert!(stats(&bookie).sorted_segments > 3);
    assert!(log.list(Path::new("sorted")).is_err() && sorted.list(Path::new("log")).is_err());
    check(&bookie, 1..=5, 0..200);
    let (bookie, _) = open();
    check(&bookie, 1..=5, 0..200);
}

#[test]
fn a_nearly_full_disk_is_compacted_in_small_pieces() {
    let disk = SimDisk::new(1);
    let mut config = with_aggressive_compaction(config());
    config.compaction.when_full = true;
    config.pool_segments = 0;
    config.reserve_bytes = 512 << 10;
    let (mut bookie, mut compactor, _) = open_with(&disk, config);
    fill(&mut bookie, 10, 0..200);
    let mut refused = false;
    disk.set_capacity_bytes(Some(disk.used_bytes() + (530 << 10)));
    for entry in 200..260 {
        refused |= add_all(&mut bookie, vec![add_op(1, entry, 700)])[0].is_err();
    }
    assert!(refused);
    for ledger in 2..=10 {
        delete(&mut bookie, ledger).unwrap();
    }
    let last = (0..260).take_while(|entry| read(&bookie, 1, *entry).is_ok()).count() as i64;
    for time in 2..40 {
        compact(&mut bookie, &mut compactor, time * 2);
        bookie.tick();
    }
    assert!(stats(&bookie).segments <= 6, "{:?} {:?}", stats(&bookie), bookie.reader().compaction_status());
    check(&bookie, [1], 0..last);
    add(&mut bookie, 1, last, 700).unwrap();
}

#[test]
fn data_that_dies_before_compaction_is_written_once() {
    let disk = SimDisk::new(1);
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, ..with_aggressive_compaction(config()) };
    let (mut bookie, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    for round in 0..20 {
        let ledger = 1 + round / 5;
        add_all(&mut bookie, (0..1000).map(|i| add_op(ledger, round * 1000 + i, 1024)).collect());
        if round % 5 == 4 {
            delete(&mut bookie, ledger).unwrap();
        }
        // `tick` is not called, because it would prefill blocks and add to the bytes written.
        for _ in 0..10 {
            compactor.step(at(0));
        }
    }
    while compactor.step(at(10)).is_zero() {}
    let ratio = disk.written_bytes() as f64 / stats(&bookie).entry_bytes as f64;
    assert!(ratio < 1.05, "{ratio}");
}

/// Stops the reader threads of a test when it is dropped, even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn concurrent_readers_and_writers_are_unaffected() {
    let folder = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(disk::RealDisk::open(folder.path()).unwrap());
    let mut config = BookieConfig {
        segment_bytes: 256 << 10,
        reserve_bytes: 0,
        ..with_aggressive_compaction(BookieConfig::default())
    };
    config.compaction.sort_immediately = true;
    let (bookie, _) = Bookie::open(config, real).unwrap();
    let collected = Arc::new(common::Collected::default());
    let sink: Arc<dyn AddSink> = collected.clone();
    let is_over = AtomicBool::new(false);
    let entries = 600;
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for entry in 0..entries {
            (1..=4).for_each(|ledger| bookie.add(add_op(ledger, entry, 700), &sink));
        }
        // The fence completes when all earlier adds are durable.
        bookie.fence(LedgerId(99), common::KEY).unwrap();
        for thread in 0..2 {
            let (bookie, is_over) = (&bookie, &is_over);
            scope.spawn(move || {
                let mut round = 0;
                while !is_over.load(Ordering::Relaxed) {
                    let ledger = 1 + (round + thread) % 2;
                    let entry = round * 37 % entries;
                    let expected = |entry| entry_bytes(ledger, entry, entry - 1, 700, 0);
                    assert_eq!(bookie.read(LedgerId(ledger), EntryId(entry)).unwrap(), expected(entry));
                    let many = bookie.read_many(LedgerId(ledger), EntryId(entry), EntryId(entries), 20_000).unwrap();
                    assert!((entry..).zip(&many).all(|(entry, bytes)| *bytes == expected(entry)));
                    round += 1;
                }
            });
        }
        for ledger in 5..25 {
            for entry in 0..entries {
                bookie.add(add_op(ledger, entry, 700), &sink);
            }
            bookie.fence(LedgerId(99), common::KEY).unwrap();
            bookie.delete(LedgerId(ledger)).unwrap();
            bookie.compact(CompactionKind::Major);
        }
        // The compactor has its own thread, which may be behind the writes.
        for _ in 0..60_000 {
            if bookie.compaction_status().merges > 0 {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    let status = bookie.compaction_status();
    assert!(status.merges > 0 && status.quarantined_segments == 0 && status.failures == 0, "{status:?}");
    assert_eq!(collected.take().into_iter().find_map(|done| done.result.err()), None);
    bookie.close();
}

/// When the log is idle, dead space is reclaimed without waiting for the segment to fill or for the next scheduled
/// compaction.
#[test]
fn an_idle_log_releases_dead_space() {
    let disk = SimDisk::new(1);
    let compaction = CompactionConfig { rate: CompactionRate::Unlimited, ..CompactionConfig::default() };
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, compaction, ..config() };
    let (mut bookie, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    add(&mut bookie, 2, 0, 1000).unwrap();
    for entry in 0..50 {
        add(&mut bookie, 1, entry, 100_000).unwrap();
    }
    bookie.release_idle_resources();
    assert!(disk.files().contains_key(Path::new("log/1.seg")), "its entries are still live");
    delete(&mut bookie, 1).unwrap();
    bookie.release_idle_resources();
    compact(&mut bookie, &mut compactor, 1);
    bookie.release_idle_resources();
    compactor.step(at(2));
    let files: Vec<String> = disk.files().into_keys().map(|path| path.display().to_string()).collect();
    assert!(!files.iter().any(|name| name == "log/1.seg" || name.ends_with(".free")), "{files:?}");
    assert_eq!(read(&bookie, 2, 0).unwrap(), entry_bytes(2, 0, -1, 1000, 0));
}

/// The newest segment lists the segments that must exist. When a mostly dead segment is sealed early, a new segment
/// must take over that role.
#[test]
fn a_missing_segment_is_detected_after_idle_cleanup() {
    let disk = SimDisk::new(1);
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, ..config() };
    let (mut bookie, _) = BookieStateMachine::open(config.clone(), Arc::new(disk.clone())).unwrap();
    for entry in 0..90 {
        add(&mut bookie, 1, entry, 100_000).unwrap();
    }
    add(&mut bookie, 2, 0, 1000).unwrap();
    for entry in 0..40 {
        add(&mut bookie, 3, entry, 100_000).unwrap();
    }
    delete(&mut bookie, 3).unwrap();
    bookie.release_idle_resources();
    let disk = disk.after_kill(0);
    assert!(BookieStateMachine::open(config.clone(), Arc::new(disk.after_kill(0))).is_ok());
    disk.remove(Path::new("log/1.seg")).unwrap();
    match BookieStateMachine::open(config, Arc::new(disk)) {
        Err(OpenError::Missing { path }) => assert_eq!(path, Path::new("log/1.seg")),
        other => panic!("{:?}", other.map(|(_, recovered)| recovered)),
    }
}

#[test]
fn dead_segments_are_pooled_for_the_expected_load_while_space_allows() {
    const SEGMENT: u64 = 64 << 10;
    let disk = SimDisk::new(1);
    let (mut bookie, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    let kept = || disk.files().into_keys().filter(|path| path.extension().is_some_and(|end| end == "free")).count();
    (0..100).for_each(|entry| drop(add(&mut bookie, 1, entry, 10_000).unwrap()));
    bookie.set_expected_bytes(10 * SEGMENT);
    delete(&mut bookie, 1).unwrap();
    assert_eq!(kept(), 10);
    bookie.set_expected_bytes(8 * SEGMENT);
    assert_eq!(kept(), 8);
    disk.set_capacity_bytes(Some(disk.used_bytes() + 50 * SEGMENT));
    bookie.set_expected_bytes(8 * SEGMENT);
    assert_eq!(kept(), 5, "a tenth of what is free");
    bookie.set_expected_bytes(0);
    assert_eq!(kept(), config().pool_segments);
    bookie.release_idle_resources();
    assert_eq!(kept(), 0);
}

#[test]
fn a_full_disk_gets_back_the_segments_that_an_earlier_process_kept() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    (0..100).for_each(|entry| drop(add(&mut bookie, 1, entry, 10_000).unwrap()));
    bookie.set_expected_bytes(u64::MAX);
    delete(&mut bookie, 1).unwrap();
    let disk = disk.after_kill(0);
    let (mut bookie, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    assert!(matches!(add(&mut bookie, 2, 0, 10_000), Err(BookieError::ReadOnly { .. })));
    bookie.tick();
    add(&mut bookie, 2, 0, 10_000).unwrap();
}

#[test]
fn a_few_records_do_not_keep_a_segment_until_the_next_compaction() {
    let minor = CompactionConfig::default().minor;
    for (minor, is_suspended, live_len, is_freed) in
        [(minor, false, 100, true), (minor, false, 2000, false), (minor, true, 100, false), (None, false, 100, false)]
    {
        let disk = SimDisk::new(1);
        let compaction = CompactionConfig { minor, rate: CompactionRate::Unlimited, ..CompactionConfig::default() };
        let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, compaction, ..config() };
        let (mut bookie, mut compactor, _) = open_with(&disk, config);
        bookie.reader().suspend_compaction(CompactionKind::Minor, is_suspended);
        for entry in 0..90 {
            add_all(&mut bookie, vec![add_op(1, entry, 100_000), add_op(2, entry, live_len)]);
        }
        delete(&mut bookie, 1).unwrap();
        compact(&mut bookie, &mut compactor, 10);
        assert_eq!(!disk.files().contains_key(Path::new("log/1.seg")), is_freed, "{minor:?} {is_suspended} {live_len}");
        assert_eq!(read(&bookie, 2, 0).unwrap(), entry_bytes(2, 0, -1, live_len, 0));
    }
}

#[test]
fn the_fence_of_a_deleted_copy_outlives_its_segments_and_ends_with_the_ledger() {
    let config = || BookieConfig { revives_ledgers: true, ..with_aggressive_compaction(config()) };
    let mut disk = SimDisk::new(0);
    let (mut bookie, _, _) = open_with(&disk, config());
    let delete_copy = |bookie: &mut _, ledger| ask(bookie, |done| bookie::Request::DeleteCopy { ledger, done });
    let mut fillers = 100..;
    // Frees every segment that exists now, and then cuts the power.
    let mut outlive_segments = |mut bookie| {
        for filler in fillers.by_ref().take(4) {
            let entries = 0..config().segment_bytes as i64 / 2000;
            entries.for_each(|entry| drop(add(&mut bookie, filler, entry, 2000).unwrap()));
            delete(&mut bookie, filler).unwrap();
        }
        disk = disk.after_crash(0);
        open_with(&disk, config()).0
    };
    for ledger in [1, 2] {
        add(&mut bookie, ledger, 0, 700).unwrap();
    }
    fence(&mut bookie, 1).unwrap();
    for ledger in [1, 1, 2] {
        delete_copy(&mut bookie, LedgerId(ledger)).unwrap();
    }
    let mut bookie = outlive_segments(bookie);
    assert_eq!(bookie.reader().ledgers(), []);
    assert_eq!(add(&mut bookie, 1, 1, 700), Err(BookieError::NoLedger { ledger: LedgerId(1) }));
    assert!(add(&mut bookie, 2, 1, 700).is_ok(), "a copy without a fence is forgotten");

    // A repair brings the ledger back, and it moves away again.
    assert!(add_all(&mut bookie, vec![AddOp { recovery: true, ..add_op(1, 0, 700) }])[0].is_ok());
    assert_eq!(add(&mut bookie, 1, 1, 700), Err(BookieError::Fenced { ledger: LedgerId(1) }));
    delete_copy(&mut bookie, LedgerId(1)).unwrap();
    for ledger in [1, 2] {
        delete(&mut bookie, ledger).unwrap();
    }
    assert!(add(&mut outlive_segments(bookie), 1, 1, 700).is_ok());
}

#[test]
fn a_ledger_that_is_copied_back_after_its_deletion_survives_merges_and_crashes() {
    use rand::{RngExt as _, SeedableRng as _};
    for seed in 0..40 {
        let (mut disk, mut random) = (SimDisk::new(seed), rand::rngs::SmallRng::seed_from_u64(seed));
        let config = || BookieConfig { revives_ledgers: true, ..with_aggressive_compaction(config()) };
        let (mut bookie, mut compactor, _) = open_with(&disk, config());
        // The number of entries that each ledger has received since its last deletion.
        let mut counts = [0; 4];
        // Earlier entries may reappear. Once they are listed, nobody copies them again, so they must stay.
        let mut listed = [const { std::collections::BTreeSet::new() }; 4];
        for second in 1..120 {
            let ledger = random.random_range(0..4_i64);
            let count = &mut counts[ledger as usize];
            match random.random_range(0..10) {
                0..4 => {
                    let entries = *count..*count + random.random_range(1..40);
                    *count = entries.end;
                    let copies = entries.map(|entry| AddOp { recovery: true, ..add_op(ledger, entry, 700) });
                    assert!(add_all(&mut bookie, copies.collect()).iter().all(Result::is_ok), "seed {seed}");
                }
                4..6 => {
                    delete(&mut bookie, ledger).unwrap();
                    *count = 0;
                    listed[ledger as usize].clear();
                }
                6..9 => (0..random.random_range(1..12)).for_each(|_| _ = compactor.step(at(second))),
                _ => {
                    disk = disk.after_crash(random.random());
                    (bookie, compactor, _) = open_with(&disk, config());
                }
            }
            for (ledger, count) in (0..).zip(counts) {
                assert_eq!(bookie.reader().ledgers().contains(&LedgerId(ledger)), count > 0, "seed {seed}");
                let runs = bookie.reader().list_entries(LedgerId(ledger)).unwrap_or_default();
                let now = runs.iter().flat_map(|run| run.first.0..=run.last.0).collect();
                assert!(listed[ledger as usize].is_subset(&now), "seed {seed}: listed entries have disappeared");
                let last = bookie.reader().last_entry(LedgerId(ledger)).ok().map(|last| last.0);
                assert_eq!(last.as_ref(), now.last(), "seed {seed}");
                listed[ledger as usize] = now;
                for entry in (0..count).step_by(7) {
                    assert_eq!(
                        read(&bookie, ledger, entry),
                        Ok(entry_bytes(ledger, entry, entry - 1, 700, 0)),
                        "seed {seed}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_merge_does_not_bring_back_what_was_deleted_before_a_revival() {
    for steps in 0..30 {
        let disk = SimDisk::new(steps);
        let config = BookieConfig { revives_ledgers: true, ..with_aggressive_compaction(config()) };
        let (mut bookie, mut compactor, _) = open_with(&disk, config);
        for (ledger, count) in [(1, 20), (2, 400)] {
            (0..count).for_each(|entry| _ = add_all(&mut bookie, vec![add_op(ledger, entry, 700)]));
        }
        delete(&mut bookie, 2).unwrap();
        (0..steps).for_each(|_| _ = compactor.step(at(100)));
        delete(&mut bookie, 1).unwrap();
        assert!(add_all(&mut bookie, vec![AddOp { recovery: true, ..add_op(1, 0, 700) }])[0].is_ok());
        (0..30).for_each(|_| _ = compactor.step(at(100)));
        let runs = bookie.reader().list_entries(LedgerId(1)).unwrap();
        assert_eq!(Vec::from_iter(runs.iter().map(|run| (run.first.0, run.last.0))), [(0, 0)], "{steps} steps");
    }
}
