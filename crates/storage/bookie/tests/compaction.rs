//! Tests what compaction rewrites and what it leaves alone, and that readers are never affected.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::Arc;

use bookie::{
    Bookie, BookieConfig, BookieStateMachine, CompactionConfig, CompactionKind, CompactionRate, Compactor, OpenError,
    Recovered, Stats,
};
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryBuf, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};

use crate::common;
use crate::common::{add, add_all, add_op, at, compact, config, delete, eager, entry_bytes, fence, read, write_lac};

fn open_with(disk: &SimDisk, config: BookieConfig) -> (BookieStateMachine, Compactor, Recovered) {
    let (core, recovered) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = core.compactor();
    assert!(!compactor.step(at(0)).is_zero(), "nothing is due at the start");
    (core, compactor, recovered)
}

fn open(disk: &SimDisk) -> (BookieStateMachine, Compactor) {
    let (core, compactor, recovered) = open_with(disk, eager(config()));
    assert!(recovered.corruption.is_empty(), "{recovered:?}");
    (core, compactor)
}

fn stats(core: &BookieStateMachine) -> Stats {
    core.reader().stats()
}

/// Adds entries to ledgers 1 to `ledgers`, interleaved.
fn fill(core: &mut BookieStateMachine, ledgers: i64, entries: std::ops::Range<i64>) {
    for entry in entries {
        add_all(core, (1..=ledgers).map(|ledger| add_op(ledger, entry, 700)).collect());
    }
}

fn check(core: &BookieStateMachine, ledgers: impl IntoIterator<Item = i64>, entries: std::ops::Range<i64>) {
    for ledger in ledgers {
        for entry in entries.clone() {
            assert_eq!(read(core, ledger, entry).unwrap(), entry_bytes(ledger, entry, entry - 1, 700, 0));
        }
        let beyond = read(core, ledger, entries.end);
        assert!(matches!(beyond, Err(BookieError::NoEntry { .. })), "{beyond:?}");
    }
}

#[test]
fn one_live_ledger_does_not_pin_its_segments() {
    let disk = SimDisk::new(1);
    let (mut core, mut compactor) = open(&disk);
    fence(&mut core, 99).unwrap();
    write_lac(&mut core, 98, 5).unwrap();
    fill(&mut core, 10, 0..60);
    let full = stats(&core);
    assert!(full.segments >= 7, "{full:?}");
    for ledger in 2..=10 {
        delete(&mut core, ledger).unwrap();
    }
    compact(&mut core, &mut compactor, 0);
    assert_eq!(stats(&core).segments, full.segments, "nothing is due yet");
    compact(&mut core, &mut compactor, 2);
    let after = stats(&core);
    assert!(after.segments <= 2 && after.sorted_segments == 1, "{after:?}");
    assert!(after.sorted_bytes <= 64 << 10, "{after:?}");
    let status = core.reader().compaction_status();
    assert!(status.reclaimed_by_compaction_bytes > 300 << 10, "{status:?}");
    assert_eq!((status.major.runs, status.major.last_end_unix_ms), (1, Some(1_002_000)), "{status:?}");
    for _ in 0..2 {
        check(&core, [1], 0..60);
        assert!(matches!(read(&core, 2, 0), Err(BookieError::NoLedger { .. })));
        assert_eq!(core.reader().last_entry(LedgerId(1)).unwrap(), EntryId(59));
        assert!(matches!(add(&mut core, 99, 0, 10), Err(BookieError::Fenced { .. })));
        assert_eq!(core.reader().read_lac(LedgerId(98)).unwrap().last_add_confirmed, EntryId(5));
        (core, compactor) = open(&disk);
        assert_eq!((stats(&core).sorted_segments, stats(&core).live_bytes), (1, after.live_bytes));
    }
    // A sorted segment is freed like any other when its ledgers are deleted.
    delete(&mut core, 1).unwrap();
    compact(&mut core, &mut compactor, 0);
    assert_eq!(stats(&core).sorted_segments, 0);
    assert!(disk.list(Path::new("sorted")).unwrap().is_empty());
    let (core, _) = open(&disk);
    assert_eq!(core.reader().ledgers(), [LedgerId(98), LedgerId(99)]);
}

#[test]
fn readers_find_everything_after_every_step() {
    let disk = SimDisk::new(1);
    let (mut core, mut compactor) = open(&disk);
    fill(&mut core, 6, 0..50);
    for ledger in 3..=6 {
        delete(&mut core, ledger).unwrap();
    }
    let mut steps = 0;
    while stats(&core).sorted_segments == 0 || stats(&core).segments > 2 {
        compactor.step(at(2 + steps));
        check(&core, [1, 2], 0..50);
        core.tick();
        check(&core, [1, 2], 0..50);
        steps += 1;
        assert!(steps < 10_000);
    }
    assert!(steps > 20);
}

/// Writes another version of entry 0 of ledger 1. `salt` identifies the version.
fn add_version(core: &mut BookieStateMachine, salt: u8) {
    let bytes = EntryBuf::verbatim(entry_bytes(1, 0, -1, 700, salt)).unwrap();
    add_all(core, vec![AddOp { bytes, ..add_op(1, 0, 0) }]).remove(0).unwrap();
}

#[test]
fn the_last_version_of_an_entry_wins_wherever_the_others_went() {
    // Each round fills a segment. The masks choose which segments hold a version and which become dead. That determines
    // what lies between the sources of a merge, and whether the youngest source holds the ledger.
    for versions in [0b11_1111, 0b00_0011, 0b00_0101, 0b01_1010_u8] {
        for dying in (0..64_u8).step_by(5) {
            let has = |mask: u8, round: u8| mask & 1 << round != 0;
            let newest = entry_bytes(1, 0, -1, 700, 7 - versions.leading_zeros() as u8);
            let name = format!("{versions:b} {dying:b}");
            let disk = SimDisk::new(1);
            let (mut core, mut compactor) = open(&disk);
            for round in 0..6 {
                if has(versions, round) {
                    add_version(&mut core, round);
                }
                for entry in 0..80 {
                    add(&mut core, 10 + i64::from(round), entry, 700).unwrap();
                }
            }
            for round in (0..6).filter(|round| has(dying, *round)) {
                delete(&mut core, 10 + i64::from(round)).unwrap();
            }
            for time in [2, 4] {
                compact(&mut core, &mut compactor, time);
                assert_eq!(read(&core, 1, 0).unwrap(), newest, "{name}");
            }
            for round in 0..6 {
                delete(&mut core, 10 + i64::from(round)).unwrap();
            }
            (core, compactor) = open(&disk);
            assert_eq!(read(&core, 1, 0).unwrap(), newest, "{name}");
            compact(&mut core, &mut compactor, 2);
            assert_eq!(read(&core, 1, 0).unwrap(), newest, "{name}");
            add_version(&mut core, 9);
            assert_eq!(read(&core, 1, 0).unwrap(), entry_bytes(1, 0, -1, 700, 9), "{name}");
        }
    }
}

#[test]
fn a_ledger_deleted_during_a_merge_stays_deleted() {
    for cut in 0..60 {
        let disk = SimDisk::new(1);
        let (mut core, mut compactor) = open(&disk);
        fill(&mut core, 6, 0..40);
        for ledger in 3..=6 {
            delete(&mut core, ledger).unwrap();
        }
        for _ in 0..cut {
            compactor.step(at(2));
        }
        delete(&mut core, 1).unwrap();
        core.tick();
        compact(&mut core, &mut compactor, 2);
        for _ in 0..2 {
            assert!(matches!(read(&core, 1, 0), Err(BookieError::NoLedger { .. })), "{cut}");
            check(&core, [2], 0..40);
            (core, compactor) = open(&disk);
        }
        compact(&mut core, &mut compactor, 2);
        check(&core, [2], 0..40);
    }
}

#[test]
fn a_source_that_dies_during_a_merge_is_not_reused_under_it() {
    let disk = SimDisk::new(1);
    let (mut core, mut compactor) = open(&disk);
    fill(&mut core, 6, 0..40);
    for ledger in 2..=6 {
        delete(&mut core, ledger).unwrap();
    }
    for _ in 0..3 {
        compactor.step(at(2));
    }
    delete(&mut core, 1).unwrap();
    for ledger in 20..30 {
        for entry in 0..30 {
            add(&mut core, ledger, entry, 700).unwrap();
        }
    }
    compact(&mut core, &mut compactor, 2);
    let status = core.reader().compaction_status();
    assert_eq!((status.quarantined_segments, status.failures), (0, 0), "{status:?}");
    check(&core, 20..30, 0..30);
}

#[test]
fn a_corrupt_segment_is_skipped_and_the_others_are_compacted() {
    let disk = SimDisk::new(1);
    let (mut core, mut compactor) = open(&disk);
    fill(&mut core, 6, 0..60);
    for ledger in 2..=6 {
        delete(&mut core, ledger).unwrap();
    }
    let before = stats(&core).segments;
    // The first entry of ledger 1 is in the first commit.
    disk.flip_bit(Path::new("log/1.seg"), BLOCK as u64 + 300, 1).unwrap();
    compact(&mut core, &mut compactor, 2);
    let status = core.reader().compaction_status();
    assert_eq!((status.quarantined_segments, status.failures), (1, 1), "{status:?}");
    assert!(stats(&core).segments <= 3 && stats(&core).segments < before, "{:?}", stats(&core));
    assert!(disk.files().contains_key(Path::new("log/1.seg")));
    for _ in 0..2 {
        assert!(matches!(read(&core, 1, 0), Err(BookieError::Corrupt { .. })));
        check(&core, [1], 60..60);
        for entry in 1..60 {
            assert_eq!(read(&core, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 700, 0));
        }
        (core, _) = open(&disk);
    }
}

/// A log with one sorted segment that holds ledgers 1 and 2.
fn sorted() -> (SimDisk, BookieStateMachine, String) {
    let disk = SimDisk::new(1);
    let (mut core, mut compactor) = open(&disk);
    fill(&mut core, 6, 0..40);
    for ledger in 3..=6 {
        delete(&mut core, ledger).unwrap();
    }
    compact(&mut core, &mut compactor, 2);
    let names = disk.list(Path::new("sorted")).unwrap();
    assert_eq!(names.len(), 1);
    (disk, core, format!("sorted/{}", names[0]))
}

#[test]
fn a_lost_sorted_segment_is_noticed_at_the_start() {
    let (disk, core, name) = sorted();
    drop(core);
    disk.remove(Path::new(&name)).unwrap();
    let refused = BookieStateMachine::open(eager(config()), Arc::new(disk.clone())).err().unwrap();
    assert_eq!(
        refused.to_string(),
        format!("`{name}` is missing although ledgers may have entries in it: put it back")
    );
    let given_up = BookieConfig { accept_corruption: true, ..eager(config()) };
    let (core, _) = BookieStateMachine::open(given_up, Arc::new(disk)).unwrap();
    assert!(read(&core, 1, 0).is_err());
}

#[test]
fn a_lost_log_is_noticed_by_its_sorted_segments() {
    let (disk, core, _) = sorted();
    drop(core);
    for name in disk.list(Path::new("log")).unwrap() {
        disk.remove(&Path::new("log").join(name)).unwrap();
    }
    let refused = BookieStateMachine::open(eager(config()), Arc::new(disk));
    assert!(matches!(refused, Err(OpenError::Missing { .. })), "{refused:?}");
}

#[test]
fn a_flipped_bit_in_a_sorted_segment_is_detected_and_hides_no_other_entry() {
    let (disk, core, name) = sorted();
    drop(core);
    let path = Path::new(&name);
    let len = disk.files()[path];
    for offset in (0..len).step_by(31) {
        let disk = disk.after_crash(0);
        disk.flip_bit(path, offset, (offset % 8) as u8).unwrap();
        let (core, _, recovered) = open_with(&disk, eager(config()));
        let mut lost = 0;
        for ledger in [1, 2] {
            for entry in 0..40 {
                match read(&core, ledger, entry) {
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
    let (disk, core, name) = sorted();
    drop(core);
    let path = Path::new(&name);
    let len = disk.files()[path];
    for cut in (2..len / BLOCK as u64 - 1).map(|block| block * BLOCK as u64) {
        let disk = disk.after_crash(0);
        let file = disk.open(path, OpenMode::Write).unwrap();
        file.set_len(cut).unwrap();
        let (core, _, recovered) = open_with(&disk, eager(config()));
        for ledger in [1, 2] {
            for entry in 0..41 {
                match read(&core, ledger, entry) {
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
    let (mut core, mut compactor) = open(&disk);
    fill(&mut core, 10, 0..60);
    for ledger in 6..=10 {
        delete(&mut core, ledger).unwrap();
    }
    let before = stats(&core).segments;
    let control = |core: &BookieStateMachine| core.reader();
    control(&core).suspend_compaction(CompactionKind::Minor, true);
    control(&core).suspend_compaction(CompactionKind::Major, true);
    compact(&mut core, &mut compactor, 10);
    assert_eq!(stats(&core).segments, before);
    // Usage is above the minor threshold.
    control(&core).compact(CompactionKind::Minor);
    assert!(core.reader().compaction_status().minor.forced);
    compact(&mut core, &mut compactor, 10);
    let status = core.reader().compaction_status();
    assert!(stats(&core).segments == before && status.minor.runs == 1 && !status.minor.forced, "{status:?}");
    control(&core).compact(CompactionKind::Major);
    compact(&mut core, &mut compactor, 10);
    assert!(stats(&core).segments < before && core.reader().compaction_status().major.suspended);
    check(&core, 1..=5, 0..60);

    let mut off = eager(config());
    (off.compaction.minor, off.compaction.major) = (None, None);
    let disk = SimDisk::new(1);
    let (mut core, mut compactor, _) = open_with(&disk, off);
    fill(&mut core, 10, 0..60);
    for ledger in 2..=10 {
        delete(&mut core, ledger).unwrap();
    }
    control(&core).compact(CompactionKind::Major);
    compact(&mut core, &mut compactor, 10_000);
    assert_eq!(stats(&core).sorted_segments, 0);
    assert!(!core.reader().compaction_status().major.forced);
}

#[test]
fn sealed_segments_are_sorted_at_once_onto_another_disk() {
    let (log, sorted) = (SimDisk::new(1), SimDisk::new(2));
    let mut config = eager(config());
    config.compaction.sort_immediately = true;
    let open = || {
        let (core, _) =
            BookieStateMachine::open_on(config.clone(), Arc::new(log.clone()), Arc::new(sorted.clone())).unwrap();
        let compactor = core.compactor();
        (core, compactor)
    };
    let (mut core, mut compactor) = open();
    for round in 0..10 {
        fill(&mut core, 5, round * 20..round * 20 + 20);
        compact(&mut core, &mut compactor, 0);
        assert!(stats(&core).segments <= 2, "{:?}", stats(&core));
    }
    assert!(stats(&core).sorted_segments > 3);
    assert!(log.list(Path::new("sorted")).is_err() && sorted.list(Path::new("log")).is_err());
    check(&core, 1..=5, 0..200);
    let (core, _) = open();
    check(&core, 1..=5, 0..200);
}

#[test]
fn interleaved_segments_are_sorted_once_when_they_are_old() {
    let mut config = eager(config());
    (config.compaction.minor, config.compaction.major) = (None, None);
    let interleaved =
        bookie::InterleavedSorting { min_age: std::time::Duration::from_secs(100), max_run_bytes: 20 << 10 };
    config.compaction.interleaved = Some(interleaved);
    config.compaction.batch_bytes = 256 << 10;
    let disk = SimDisk::new(1);
    let (mut core, mut compactor, _) = open_with(&disk, config);
    fill(&mut core, 10, 0..60);
    compact(&mut core, &mut compactor, 10);
    compact(&mut core, &mut compactor, 109);
    assert_eq!(stats(&core).sorted_segments, 0, "still young");
    compact(&mut core, &mut compactor, 111);
    let sorted = stats(&core);
    assert!(sorted.sorted_segments >= 1 && sorted.segments <= 4, "{sorted:?}");
    check(&core, 1..=10, 0..60);
    compact(&mut core, &mut compactor, 100_000);
    assert_eq!(stats(&core).sorted_bytes, sorted.sorted_bytes, "once");
}

#[test]
fn a_nearly_full_disk_is_compacted_in_small_pieces() {
    let disk = SimDisk::new(1);
    let mut config = eager(config());
    config.compaction.when_full = true;
    config.pool_segments = 0;
    config.reserve_bytes = 512 << 10;
    let (mut core, mut compactor, _) = open_with(&disk, config);
    fill(&mut core, 10, 0..200);
    let mut refused = false;
    disk.set_capacity_bytes(Some(disk.used_bytes() + (530 << 10)));
    for entry in 200..260 {
        refused |= add_all(&mut core, vec![add_op(1, entry, 700)])[0].is_err();
    }
    assert!(refused);
    for ledger in 2..=10 {
        delete(&mut core, ledger).unwrap();
    }
    let last = (0..260).take_while(|entry| read(&core, 1, *entry).is_ok()).count() as i64;
    for time in 2..40 {
        compact(&mut core, &mut compactor, time * 2);
        core.tick();
    }
    assert!(stats(&core).segments <= 6, "{:?} {:?}", stats(&core), core.reader().compaction_status());
    check(&core, [1], 0..last);
    add(&mut core, 1, last, 700).unwrap();
}

#[test]
fn data_that_dies_before_compaction_is_written_once() {
    let disk = SimDisk::new(1);
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, ..eager(config()) };
    let (mut core, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = core.compactor();
    for round in 0..20 {
        let ledger = 1 + round / 5;
        add_all(&mut core, (0..1000).map(|i| add_op(ledger, round * 1000 + i, 1024)).collect());
        if round % 5 == 4 {
            delete(&mut core, ledger).unwrap();
        }
        // `tick` is not called, because it would prefill blocks and add to the bytes written.
        for _ in 0..10 {
            compactor.step(at(0));
        }
    }
    while compactor.step(at(10)).is_zero() {}
    let ratio = disk.written_bytes() as f64 / stats(&core).entry_bytes as f64;
    assert!(ratio < 1.05, "{ratio}");
}

#[test]
fn concurrent_readers_and_writers_are_unaffected() {
    let folder = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(disk::RealDisk::open(folder.path()).unwrap());
    let mut config = BookieConfig { segment_bytes: 256 << 10, reserve_bytes: 0, ..eager(BookieConfig::default()) };
    config.compaction.sort_immediately = true;
    let (bookie, _) = Bookie::open(config, real).unwrap();
    let collected = Arc::new(common::Collected::default());
    let sink: Arc<dyn AddSink> = collected.clone();
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let entries = 600;
    std::thread::scope(|scope| {
        for entry in 0..entries {
            (1..=4).for_each(|ledger| bookie.add(add_op(ledger, entry, 700), &sink));
        }
        // The fence completes when all earlier adds are durable.
        bookie.fence(LedgerId(99), common::KEY).unwrap();
        for thread in 0..2 {
            let (bookie, is_over) = (&bookie, &is_over);
            scope.spawn(move || {
                let mut round = 0;
                while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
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
        is_over.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    let status = bookie.compaction_status();
    assert!(status.merges > 0 && status.quarantined_segments == 0 && status.failures == 0, "{status:?}");
    assert!(collected.take().iter().all(|done| done.result.is_ok()));
    bookie.close();
}

/// When the log is idle, dead space is reclaimed without waiting for the segment to fill or for the next scheduled
/// compaction.
#[test]
fn an_idle_log_releases_dead_space() {
    let disk = SimDisk::new(1);
    let compaction = CompactionConfig { rate: CompactionRate::Unlimited, ..CompactionConfig::default() };
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, compaction, ..config() };
    let (mut core, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    let mut compactor = core.compactor();
    compactor.step(at(0));
    add(&mut core, 2, 0, 1000).unwrap();
    for entry in 0..50 {
        add(&mut core, 1, entry, 100_000).unwrap();
    }
    core.release_idle_resources();
    assert!(disk.files().contains_key(Path::new("log/1.seg")), "its entries are still live");
    delete(&mut core, 1).unwrap();
    core.release_idle_resources();
    compact(&mut core, &mut compactor, 1);
    core.release_idle_resources();
    compactor.step(at(2));
    let files: Vec<String> = disk.files().into_keys().map(|path| path.display().to_string()).collect();
    assert!(!files.iter().any(|name| name == "log/1.seg" || name.ends_with(".free")), "{files:?}");
    assert_eq!(read(&core, 2, 0).unwrap(), entry_bytes(2, 0, -1, 1000, 0));
}

/// The newest segment lists the segments that must exist. When a mostly dead segment is sealed early, a new segment
/// must take over that role.
#[test]
fn a_missing_segment_is_detected_after_idle_cleanup() {
    let disk = SimDisk::new(1);
    let config = BookieConfig { segment_bytes: 8 << 20, commit_bytes: 1 << 20, ..config() };
    let (mut core, _) = BookieStateMachine::open(config.clone(), Arc::new(disk.clone())).unwrap();
    for entry in 0..90 {
        add(&mut core, 1, entry, 100_000).unwrap();
    }
    add(&mut core, 2, 0, 1000).unwrap();
    for entry in 0..40 {
        add(&mut core, 3, entry, 100_000).unwrap();
    }
    delete(&mut core, 3).unwrap();
    core.release_idle_resources();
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
    let (mut core, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    let kept = || disk.files().into_keys().filter(|path| path.extension().is_some_and(|end| end == "free")).count();
    (0..100).for_each(|entry| drop(add(&mut core, 1, entry, 10_000).unwrap()));
    core.set_expected_bytes(10 * SEGMENT);
    delete(&mut core, 1).unwrap();
    assert_eq!(kept(), 10);
    core.set_expected_bytes(8 * SEGMENT);
    assert_eq!(kept(), 8);
    disk.set_capacity_bytes(Some(disk.used_bytes() + 50 * SEGMENT));
    core.set_expected_bytes(8 * SEGMENT);
    assert_eq!(kept(), 5, "a tenth of what is free");
    core.set_expected_bytes(0);
    assert_eq!(kept(), config().pool_segments);
    core.release_idle_resources();
    assert_eq!(kept(), 0);
}

#[test]
fn a_full_disk_gets_back_the_segments_that_an_earlier_process_kept() {
    let disk = SimDisk::new(1);
    let (mut core, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    (0..100).for_each(|entry| drop(add(&mut core, 1, entry, 10_000).unwrap()));
    core.set_expected_bytes(u64::MAX);
    delete(&mut core, 1).unwrap();
    let disk = disk.after_kill(0);
    let (mut core, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    assert!(matches!(add(&mut core, 2, 0, 10_000), Err(BookieError::ReadOnly { .. })));
    core.tick();
    add(&mut core, 2, 0, 10_000).unwrap();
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
        let (mut core, mut compactor, _) = open_with(&disk, config);
        core.reader().suspend_compaction(CompactionKind::Minor, is_suspended);
        for entry in 0..90 {
            add_all(&mut core, vec![add_op(1, entry, 100_000), add_op(2, entry, live_len)]);
        }
        delete(&mut core, 1).unwrap();
        compact(&mut core, &mut compactor, 10);
        assert_eq!(!disk.files().contains_key(Path::new("log/1.seg")), is_freed, "{minor:?} {is_suspended} {live_len}");
        assert_eq!(read(&core, 2, 0).unwrap(), entry_bytes(2, 0, -1, live_len, 0));
    }
}
