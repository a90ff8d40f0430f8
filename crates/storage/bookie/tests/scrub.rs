//! Scrubbing finds corruption in data that has not been read yet, and reports exactly the affected entries.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bookie::{BookieConfig, BookieStateMachine, CorruptPart, LogFolder, ScrubFinding, Storage, StorageConfig};
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode, SyncPoint};
use parking_lot::Mutex;

use crate::common::{add_all, add_op, at, compact, config, delete, entry_bytes, with_aggressive_compaction};

const SEGMENT: &str = "log/1.seg";
const SEGMENT_BYTES: u64 = 32 << 10;

/// Disables the read caches, so that every read goes to the disk.
fn log() -> BookieConfig {
    BookieConfig { segment_bytes: SEGMENT_BYTES, read_ahead_bytes: 0, ..config() }
}

/// Writes a log with one sealed and one active segment. All ledgers, including the deleted ledger 3, have entries in
/// the sealed one.
fn written() -> (SimDisk, BTreeMap<(i64, i64), usize>) {
    let disk = SimDisk::new(1);
    let mut bookie = BookieStateMachine::open(log(), Arc::new(disk.clone())).unwrap().0;
    let mut entries = BTreeMap::new();
    for entry in 0..5 {
        let all = [(1, entry, 1500), (2, entry * 2, 400), (3, entry, 300)];
        let ops = all.iter().map(|(ledger, entry, len)| add_op(*ledger, *entry, *len)).collect();
        assert!(add_all(&mut bookie, ops).iter().all(Result::is_ok));
        entries.extend(all.map(|(ledger, entry, len)| ((ledger, entry), len)));
    }
    delete(&mut bookie, 3).unwrap();
    for path in disk.files().keys() {
        disk.open(path, OpenMode::Write).unwrap().sync(SyncPoint("test")).unwrap();
    }
    (disk, entries)
}

fn open(disk: &SimDisk) -> Storage {
    let folder = LogFolder { path: "/log0".into(), disk: Ok(Arc::new(disk.clone())) };
    let config = StorageConfig { log: log(), ..StorageConfig::default() };
    Storage::open(&config, vec![folder]).unwrap().0
}

/// Scrubs the storage, checks that the findings agree with what can be read, and returns them.
fn check(storage: &Storage, entries: &BTreeMap<(i64, i64), usize>) -> Vec<ScrubFinding> {
    let found = storage.scrub();
    let reported: Vec<(LedgerId, EntryId)> = found.iter().flat_map(|finding| finding.entries.clone()).collect();
    for ((ledger, entry), len) in entries {
        let name = (LedgerId(*ledger), EntryId(*entry));
        match storage.read(name.0, name.1) {
            Ok(bytes) => {
                assert_eq!(bytes, entry_bytes(*ledger, *entry, entry - 1, *len, 0));
                assert!(!reported.contains(&name), "{found:?}");
            }
            Err(BookieError::NoLedger { .. }) if *ledger == 3 => {
                assert!(!reported.contains(&name), "entries of a deleted ledger are not reported")
            }
            Err(BookieError::Corrupt { .. }) => assert!(reported.contains(&name), "{name:?} is not among {found:?}"),
            Err(error) => panic!("{name:?}: {error:?}"),
        }
    }
    found
}

#[test]
fn a_flipped_bit_anywhere_in_a_sealed_segment_is_reported_exactly() {
    let (disk, entries) = written();
    let mut found_in: BTreeMap<String, usize> = BTreeMap::new();
    let mut unnoticed = 0;
    for offset in (0..SEGMENT_BYTES).step_by(37) {
        let disk = disk.after_crash(0);
        let storage = open(&disk);
        assert!(check(&storage, &entries).is_empty());
        disk.flip_bit(Path::new(SEGMENT), offset, (offset % 8) as u8).unwrap();
        let reported = Arc::new(Mutex::new(Vec::new()));
        let to = reported.clone();
        storage.watch_corruption(move |finding| to.lock().push(finding.clone()));
        let found = check(&storage, &entries);
        assert_eq!(*reported.lock(), found);
        unnoticed += usize::from(found.is_empty());
        for finding in found {
            assert!(finding.file.ends_with(SEGMENT), "{finding:?}");
            let is_inside = (finding.offset..finding.offset + finding.len).contains(&offset);
            // A corrupt commit header hides the records after it.
            assert!(is_inside || finding.part == CorruptPart::Commits, "offset {offset}: {finding:?}");
            *found_in.entry(format!("{:?}", finding.part)).or_default() += 1;
        }
        let stats = &storage.folders()[0].scrub;
        assert_eq!((stats.passes, stats.unreadable, stats.pass_segments), (2, 0, 0));
        assert!(stats.last_pass.is_some() && stats.read_bytes >= SEGMENT_BYTES);
    }
    assert_eq!(found_in.len(), 3, "{found_in:?}");
    // Flips in the padding of the five commits, the index and the footer go unnoticed, because padding holds no data.
    assert!(unnoticed < SEGMENT_BYTES as usize / 37 * 3 / 4, "{unnoticed}");
}

#[test]
fn a_lost_index_hides_nothing_and_is_written_again() {
    let (disk, entries) = written();
    let footer = SEGMENT_BYTES - BLOCK as u64;
    let storage = open(&disk);
    // Erase the footer alone, then everything after the commits.
    for from in [footer, SEGMENT_BYTES / 8 * 6] {
        let file = disk.open(Path::new(SEGMENT), OpenMode::Write).unwrap();
        file.write_all_at(&vec![0; (SEGMENT_BYTES - from) as usize], from).unwrap();
        file.sync(SyncPoint("test")).unwrap();
        let found = check(&storage, &entries);
        assert!(!found.is_empty() && found.iter().all(|finding| finding.part == CorruptPart::Index), "{found:?}");
    }
    drop(storage);
    let storage = open(&disk);
    assert!(check(&storage, &entries).is_empty(), "the start wrote it again");
}

#[test]
fn the_pass_in_the_background_keeps_its_rate_and_stops_with_the_storage() {
    let (disk, _) = written();
    let scrub = bookie::ScrubConfig {
        bytes_per_second: 1,
        interval: std::time::Duration::from_secs(1),
        first_after: std::time::Duration::ZERO,
    };
    let folder = LogFolder { path: "/log0".into(), disk: Ok(Arc::new(disk)) };
    let config = StorageConfig { log: log(), scrub: Some(scrub), ..StorageConfig::default() };
    let storage = Storage::open(&config, vec![folder]).unwrap().0;
    for tries in 0.. {
        if storage.folders()[0].scrub.read_bytes > 0 {
            break;
        }
        assert!(tries < 20_000, "no pass began");
        std::thread::park_timeout(std::time::Duration::from_millis(1));
    }
    let stats = storage.folders()[0].scrub.clone();
    // At this rate, one block takes a little over an hour.
    assert_eq!((stats.read_bytes, stats.passes, stats.pass_segments), (BLOCK as u64, 0, 1));
    storage.close();
    assert_eq!(storage.folders()[0].scrub.passes, 0);
}

#[test]
fn sorted_segments_are_verified_like_those_of_the_log() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = BookieStateMachine::open(with_aggressive_compaction(log()), Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    let mut entries = BTreeMap::new();
    for entry in 0..30 {
        let ops = (1..=10).map(|ledger| add_op(ledger, entry, 700)).collect();
        assert!(add_all(&mut bookie, ops).iter().all(Result::is_ok));
        entries.insert((1, entry), 700);
    }
    for ledger in 2..=10 {
        delete(&mut bookie, ledger).unwrap();
    }
    compact(&mut bookie, &mut compactor, 100);
    drop((compactor, bookie));
    for path in disk.files().keys() {
        disk.open(path, OpenMode::Write).unwrap().sync(SyncPoint("test")).unwrap();
    }
    let name = |path: &std::path::PathBuf| path.extension().is_some_and(|extension| extension == "sorted");
    let sorted: Vec<_> = disk.files().into_keys().filter(name).collect();
    assert!(!sorted.is_empty(), "{:?}", disk.files());
    let (mut header, mut commits) = (0, 0);
    for offset in (0..3 * BLOCK as u64).step_by(61) {
        let disk = disk.after_crash(0);
        let storage = open(&disk);
        assert!(check(&storage, &entries).is_empty());
        disk.flip_bit(&sorted[0], offset, (offset % 8) as u8).unwrap();
        for finding in check(&storage, &entries) {
            assert!(Path::new(&finding.file).ends_with(&sorted[0]), "{finding:?}");
            header += usize::from(finding.part == CorruptPart::Header);
            commits += usize::from(!finding.entries.is_empty());
        }
    }
    assert!(header > 0 && commits > 0, "{header} {commits}");
}
