//! Corrupt files: truncated at every byte, with flipped bits, missing, foreign, or of a newer version. Nothing is
//! served that was not written, nothing acknowledged is reported as absent, and data after the corruption stays
//! readable.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::{BookieConfig, BookieStateMachine, OpenError, Recovered};
use bookkeeper_proto::{AddOp, BookieError, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode, SyncPoint};

use crate::common::{
    add, add_all, add_op, at, config, delete, entry_bytes, fence, read, with_aggressive_compaction, write_lac,
};

const COPY: SyncPoint = SyncPoint("test");

fn small() -> BookieConfig {
    BookieConfig { segment_bytes: 32 << 10, ..config() }
}

fn try_open(disk: &SimDisk) -> Result<(BookieStateMachine, Recovered), OpenError> {
    BookieStateMachine::open(small(), Arc::new(disk.clone()))
}

fn open(disk: &SimDisk) -> (BookieStateMachine, Recovered) {
    try_open(disk).unwrap()
}

/// Copies a disk on which everything is durable.
fn copy(disk: &SimDisk) -> SimDisk {
    disk.after_crash(0)
}

fn sync_all(disk: &SimDisk) {
    for path in disk.files().keys() {
        disk.open(path, OpenMode::Write).unwrap().sync(COPY).unwrap();
    }
}

/// Writes one unsealed segment with four commits of ledgers 1 and 2. Returns the disk, and the offset of each commit
/// followed by the end offset.
fn unsealed() -> (SimDisk, Vec<u64>) {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = open(&disk);
    for commit in 0..4 {
        add_all(&mut bookie, vec![add_op(1, commit, 700), add_op(2, commit, 300)]);
    }
    sync_all(&disk);
    (disk, (1..=5).map(|i| i * BLOCK as u64).collect())
}

const SEGMENT: &str = "log/1.seg";

/// Length of a commit of the first segment without its padding.
fn commit_len(disk: &SimDisk, offset: u64) -> u64 {
    let mut len = [0; 4];
    disk.open(Path::new(SEGMENT), OpenMode::Read).unwrap().read_at(&mut len, offset + 24).unwrap();
    u64::from(u32::from_le_bytes(len))
}

#[test]
fn a_segment_cut_at_any_byte_of_its_last_commit_loses_no_other() {
    let (disk, commits) = unsealed();
    let (last, end) = (commits[3], commits[4]);
    let record_bytes = commit_len(&disk, last);
    for cut in last..end {
        let disk = copy(&disk);
        let file = disk.open(Path::new(SEGMENT), OpenMode::Write).unwrap();
        let len = file.len().unwrap();
        file.set_len(cut).unwrap();
        // A torn write leaves zeros; a lost length update leaves a shorter file.
        if cut % 2 == 0 {
            file.set_len(len).unwrap();
        }
        let (mut bookie, recovered) = open(&disk);
        assert!(recovered.corruption.is_empty(), "{recovered:?}");
        for entry in 0..3 {
            assert_eq!(read(&bookie, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 700, 0));
            assert_eq!(read(&bookie, 2, entry).unwrap(), entry_bytes(2, entry, entry - 1, 300, 0));
        }
        // The last commit is either completely present or completely absent.
        let is_whole = cut >= last + record_bytes;
        for (ledger, len) in [(1, 700), (2, 300)] {
            match read(&bookie, ledger, 3) {
                Ok(bytes) => assert!(is_whole && bytes == entry_bytes(ledger, 3, 2, len, 0)),
                Err(error) => assert!(!is_whole && matches!(error, BookieError::NoEntry { .. }), "{error:?}"),
            }
        }
        add(&mut bookie, 1, 4, 100).unwrap();
        let (bookie, recovered) = open(&disk);
        assert!(recovered.corruption.is_empty());
        assert!(read(&bookie, 1, 4).is_ok() && read(&bookie, 1, 2).is_ok());
    }
}

/// Checks that reading an entry after corruption at `offset` has one of the allowed results.
fn check_entry(bookie: &BookieStateMachine, ledger: i64, entry: i64, len: usize, may_be_cut: bool, offset: u64) {
    match read(bookie, ledger, entry) {
        Ok(bytes) => assert_eq!(bytes, entry_bytes(ledger, entry, entry - 1, len, 0), "offset {offset}"),
        Err(BookieError::Corrupt { file, .. }) => assert!(file.ends_with(".seg"), "{file}"),
        Err(BookieError::InDoubt { .. }) if may_be_cut => {}
        Err(BookieError::UnknownLedgerState { .. }) => {}
        Err(BookieError::NoEntry { .. } | BookieError::NoLedger { .. }) if may_be_cut => {}
        Err(error) => panic!("entry {entry} of ledger {ledger}, corruption at {offset}: {error:?}"),
    }
}

#[test]
fn a_flipped_bit_in_the_tail_is_found_and_hides_no_other_entry() {
    let (disk, commits) = unsealed();
    let mut reported = 0;
    for offset in (0..commits[4]).step_by(7) {
        let disk = copy(&disk);
        disk.flip_bit(Path::new(SEGMENT), offset, (offset % 8) as u8).unwrap();
        let (bookie, recovered) = match try_open(&disk) {
            Ok(opened) => opened,
            // A single segment without a header cannot be distinguished from a foreign file.
            Err(OpenError::Foreign { .. } | OpenError::OtherVersion { .. }) if offset < BLOCK as u64 => continue,
            Err(error) => panic!("offset {offset}: {error:?}"),
        };
        reported += recovered.corruption.len();
        let mut readable = 0;
        for entry in 0..4 {
            let is_last = entry == 3;
            check_entry(&bookie, 1, entry, 700, is_last, offset);
            check_entry(&bookie, 2, entry, 300, is_last, offset);
            readable += usize::from(read(&bookie, 1, entry).is_ok()) + usize::from(read(&bookie, 2, entry).is_ok());
        }
        assert!(readable >= 6, "offset {offset}: only {readable} entries can be read");
        for corruption in &recovered.corruption {
            assert!(
                (corruption.offset..corruption.offset + corruption.len.max(BLOCK as u64)).contains(&offset),
                "{corruption:?} {offset}"
            );
        }
    }
    assert!(reported > 100, "{reported}");
}

/// Writes a few sealed segments and an active one.
fn sealed() -> SimDisk {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = open(&disk);
    write_lac(&mut bookie, 3, 9).unwrap();
    fence(&mut bookie, 4).unwrap();
    for entry in 0..20 {
        add_all(&mut bookie, vec![add_op(1, entry, 1700), add_op(2, entry, 300)]);
    }
    assert!(bookie.reader().stats().segments >= 4);
    sync_all(&disk);
    disk
}

#[test]
fn a_flipped_bit_in_a_sealed_segment_is_found_and_hides_no_other_entry() {
    let disk = sealed();
    for offset in (0..32 << 10).step_by(19) {
        let disk = copy(&disk);
        disk.flip_bit(Path::new("log/1.seg"), offset, (offset % 8) as u8).unwrap();
        let (mut bookie, recovered) = open(&disk);
        let mut readable = 0;
        for entry in 0..20 {
            check_entry(&bookie, 1, entry, 1700, false, offset);
            check_entry(&bookie, 2, entry, 300, false, offset);
            readable += usize::from(read(&bookie, 1, entry).is_ok()) + usize::from(read(&bookie, 2, entry).is_ok());
        }
        assert!(readable >= 38, "offset {offset}: only {readable} entries can be read, {recovered:?}");
        if recovered.corruption.is_empty() {
            assert_eq!(bookie.reader().read_lac(LedgerId(3)).unwrap().last_add_confirmed, EntryId(9));
            assert!(matches!(add(&mut bookie, 4, 0, 10), Err(BookieError::Fenced { .. })));
        }
        assert!(add(&mut bookie, 1, 20, 10).is_ok());
    }
}

#[test]
fn a_segment_without_its_index_is_scanned_and_sealed_again() {
    let disk = sealed();
    let footer_at = (32 << 10) - BLOCK as u64;
    disk.flip_bit(Path::new("log/2.seg"), footer_at + 30, 1).unwrap();
    let (bookie, recovered) = open(&disk);
    assert_eq!(recovered.scanned_segments, 2, "that one, and the newest");
    assert_eq!(read(&bookie, 1, 7).unwrap(), entry_bytes(1, 7, 6, 1700, 0));
    let (_, recovered) = open(&disk);
    assert_eq!(recovered.scanned_segments, 1);
}

#[test]
fn corruption_in_the_middle_of_the_tail_is_never_reported_as_absence() {
    let (disk, commits) = unsealed();
    disk.flip_bit(Path::new(SEGMENT), commits[1] + 8, 0).unwrap();
    for _ in 0..2 {
        let (mut bookie, recovered) = open(&disk);
        assert_eq!(recovered.corruption.len(), 1);
        assert_eq!(
            (recovered.corruption[0].path.as_path(), recovered.corruption[0].offset),
            (Path::new(SEGMENT), commits[1])
        );
        for entry in [0, 2, 3] {
            assert!(read(&bookie, 1, entry).is_ok(), "entry {entry}");
        }
        match read(&bookie, 1, 1) {
            Err(BookieError::Corrupt { file, offset, .. }) => assert_eq!((&*file, offset), ("1.seg", commits[1])),
            other => panic!("{other:?}"),
        }
        assert!(
            matches!(read(&bookie, 1, 4), Err(BookieError::NoEntry { .. })),
            "the ledger ends after the corruption"
        );
        assert!(matches!(read(&bookie, 99, 0), Err(BookieError::NoLedger { .. })), "the trail does not name it");
        // The log stays writable, and ledgers created after the corruption are unaffected.
        let born_later = bookie.reader().ledgers().len() as i64 + 100;
        add(&mut bookie, born_later, 0, 10).unwrap();
        assert!(read(&bookie, born_later, 0).is_ok());
    }
}

/// Writes one entry of ledger 9, which then stays idle, and three commits shared by ledgers 1 to 3. One of them also
/// holds ledger 8's only entry.
fn idle_and_busy() -> (SimDisk, Vec<u64>) {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = open(&disk);
    add(&mut bookie, 9, 0, 100).unwrap();
    for commit in 0..3 {
        let mut ops: Vec<AddOp> = (1..=3).map(|ledger| add_op(ledger, commit, 200)).collect();
        if commit == 1 {
            ops.push(add_op(8, 0, 50));
        }
        add_all(&mut bookie, ops);
    }
    sync_all(&disk);
    (disk, (1..=4).map(|i| i * BLOCK as u64).collect())
}

fn is_corrupt(result: Result<bytes::Bytes, BookieError>) -> bool {
    matches!(result, Err(BookieError::Corrupt { .. }))
}

fn is_in_doubt(result: Result<bytes::Bytes, BookieError>) -> bool {
    matches!(result, Err(BookieError::InDoubt { .. }))
}

fn is_absent(result: Result<bytes::Bytes, BookieError>) -> bool {
    matches!(result, Err(BookieError::NoEntry { .. } | BookieError::NoLedger { .. }))
}

#[test]
fn a_lost_commit_makes_only_its_own_ledgers_suspect() {
    let (disk, commits) = idle_and_busy();
    disk.open(Path::new(SEGMENT), OpenMode::Write).unwrap().write_all_at(&[0; BLOCK], commits[2]).unwrap();
    for round in 0..3 {
        let (mut bookie, recovered) = open(&disk);
        assert_eq!(recovered.corruption.len(), 1, "{recovered:?}");
        for ledger in 1..=3 {
            assert!(is_corrupt(read(&bookie, ledger, 1)), "ledger {ledger}");
            assert!(read(&bookie, ledger, 0).is_ok() && read(&bookie, ledger, 2).is_ok());
            assert!(
                is_absent(read(&bookie, ledger, 3)),
                "the ledger continues after the corruption, so its end is known"
            );
        }
        assert!(read(&bookie, 9, 0).is_ok());
        assert!(is_absent(read(&bookie, 9, 1)), "the idle ledger ends where it ended");
        // Every record of ledger 8 was in the lost commit. Fencing the ledger must not make it look empty.
        if round == 0 {
            assert!(matches!(read(&bookie, 8, 0), Err(BookieError::UnknownLedgerState { .. })));
        }
        fence(&mut bookie, 8).unwrap();
        assert!(is_in_doubt(read(&bookie, 8, 0)));
        // A writer that outlived the restart may have been fenced in the lost commit.
        assert!(matches!(add(&mut bookie, 1, 3, 10), Err(BookieError::Fenced { .. })));
        // Move on to another segment; the doubt must persist.
        for entry in 0..8 {
            add(&mut bookie, 100 + round, entry, 3000).unwrap();
        }
        assert!(is_in_doubt(read(&bookie, 8, 0)) && is_absent(read(&bookie, 9, 1)) && is_absent(read(&bookie, 1, 3)));
    }
}

#[test]
fn a_corrupt_record_makes_only_its_own_ledger_suspect() {
    let (disk, commits) = idle_and_busy();
    let end = commits[2] + commit_len(&disk, commits[2]);
    for offset in (commits[2]..end).step_by(3) {
        let disk = copy(&disk);
        disk.flip_bit(Path::new(SEGMENT), offset, (offset % 8) as u8).unwrap();
        let (bookie, recovered) = open(&disk);
        assert_eq!(recovered.corruption.len(), 1, "{recovered:?}");
        let lost = (1..=3).filter(|ledger| read(&bookie, *ledger, 1).is_err()).count()
            + usize::from(read(&bookie, 8, 0).is_err());
        let is_in_commit_header = offset < commits[2] + 40;
        assert!(lost <= 1 || is_in_commit_header, "offset {offset}: {lost} of the four entries are gone");
        for ledger in 1..=3 {
            let found = read(&bookie, ledger, 1);
            assert!(found.is_ok() || is_corrupt(found), "offset {offset}, ledger {ledger}");
            assert!(
                read(&bookie, ledger, 0).is_ok()
                    && read(&bookie, ledger, 2).is_ok()
                    && is_absent(read(&bookie, ledger, 3))
            );
        }
        assert!(read(&bookie, 9, 0).is_ok() && is_absent(read(&bookie, 9, 1)));
    }
}

#[test]
fn entries_are_absent_once_the_operator_accepts_the_loss() {
    let (disk, commits) = idle_and_busy();
    disk.flip_bit(Path::new(SEGMENT), commits[2], 0).unwrap();
    let config = BookieConfig { accept_corruption: true, ..small() };
    let (mut bookie, recovered) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
    assert_eq!(recovered.corruption.len(), 1, "the corruption is still reported");
    assert!(is_absent(read(&bookie, 1, 1)) && is_absent(read(&bookie, 8, 0)));
    assert!(add(&mut bookie, 1, 3, 10).is_ok());
    let (bookie, _) = open(&disk);
    assert!(is_corrupt(read(&bookie, 1, 1)), "the acceptance applies to one start only");
}

#[test]
fn a_corrupt_segment_is_freed_once_all_affected_ledgers_are_deleted() {
    let (disk, commits) = idle_and_busy();
    disk.flip_bit(Path::new(SEGMENT), commits[2], 0).unwrap();
    let (mut bookie, _) = open(&disk);
    for entry in 0..8 {
        add(&mut bookie, 50, entry, 3000).unwrap();
    }
    let is_there = || disk.files().contains_key(Path::new(SEGMENT));
    for ledger in [1, 2, 3, 9] {
        delete(&mut bookie, ledger).unwrap();
        bookie.tick();
    }
    assert!(is_there(), "ledger 8 may have had an entry in it");
    delete(&mut bookie, 8).unwrap();
    bookie.tick();
    assert!(!is_there());
    let (bookie, recovered) = open(&disk);
    assert!(recovered.corruption.is_empty());
    assert!(is_absent(read(&bookie, 8, 0)) && is_absent(read(&bookie, 1, 1)) && read(&bookie, 50, 7).is_ok());
}

#[test]
fn an_incomplete_last_commit_is_reported_as_torn() {
    let (disk, commits) = unsealed();
    let body = commits[3] + commit_len(&disk, commits[3]) - 1;
    disk.flip_bit(Path::new(SEGMENT), body, 0).unwrap();
    let (bookie, recovered) = open(&disk);
    assert!(recovered.corruption.is_empty(), "this is indistinguishable from a write torn by a crash");
    let torn = recovered.torn.unwrap();
    assert_eq!((torn.path.as_path(), torn.offset), (Path::new(SEGMENT), commits[3]));
    assert!(is_absent(read(&bookie, 1, 3)));
    let (disk, _) = unsealed();
    assert_eq!(open(&copy(&disk)).1.torn, None);
    disk.flip_bit(Path::new(SEGMENT), commits[3] + 8, 0).unwrap();
    assert_eq!(open(&disk).1.torn.unwrap().offset, commits[3], "also without its header");
}

/// The length of an entry's record without its payload: the record head and the entry header.
const RECORD_LEN: u64 = 16 + 32;

#[test]
fn with_an_end_marker_a_corrupt_last_commit_is_not_a_torn_write() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = open(&disk);
    for commit in 0..4 {
        add_all(&mut bookie, vec![add_op(1, commit, 700), add_op(2, commit, 300)]);
    }
    bookie.mark_end();
    sync_all(&disk);
    let last = 4 * BLOCK as u64;
    for offset in (last..last + commit_len(&disk, last)).step_by(13) {
        let disk = copy(&disk);
        disk.flip_bit(Path::new(SEGMENT), offset, (offset % 8) as u8).unwrap();
        for round in 0..2 {
            let (mut bookie, recovered) = open(&disk);
            assert_eq!((recovered.corruption.len(), recovered.torn), (1, None), "offset {offset}");
            let lost = (1..=2).filter(|ledger| read(&bookie, *ledger, 3).is_err()).count();
            let is_in_header = offset < last + 40;
            assert!(lost <= 1 || is_in_header, "offset {offset}: {lost} of the two entries are gone");
            for (ledger, len) in [(1, 700), (2, 300)] {
                let found = read(&bookie, ledger, 3);
                let is_whole = found.as_ref().is_ok_and(|found| *found == entry_bytes(ledger, 3, 2, len, 0));
                assert!(
                    is_whole || is_corrupt(found.clone()) || is_in_doubt(found),
                    "offset {offset}, ledger {ledger}"
                );
                assert!((0..3).all(|entry| read(&bookie, ledger, entry).is_ok()));
            }
            // The log stays writable after the corruption.
            add(&mut bookie, 50 + round, 0, 10).unwrap();
            bookie.mark_end();
        }
    }
}

#[test]
fn a_corrupt_last_commit_of_a_copy_is_not_a_torn_write() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = open(&disk);
    for commit in 0..4 {
        add_all(&mut bookie, vec![add_op(1, commit, 700), add_op(2, commit, 300)]);
    }
    let target = SimDisk::new(2);
    let mut copying = bookie.reader().copy();
    // This add comes after the snapshot and is not copied.
    add(&mut bookie, 1, 4, 100).unwrap();
    while copying.step(&target).unwrap().is_some() {}
    let whole = open(&copy(&target)).0;
    assert!((0..4).all(|entry| read(&whole, 1, entry).is_ok()) && is_absent(read(&whole, 1, 4)));
    let last = 4 * BLOCK as u64;
    for offset in (last..last + commit_len(&target, last)).step_by(41) {
        let disk = copy(&target);
        disk.flip_bit(Path::new(SEGMENT), offset, (offset % 8) as u8).unwrap();
        let (bookie, recovered) = open(&disk);
        assert_eq!((recovered.corruption.len(), recovered.torn), (1, None), "offset {offset}");
        for ledger in 1..=2 {
            assert!(!is_absent(read(&bookie, ledger, 3)), "offset {offset}, ledger {ledger}");
        }
    }
}

#[test]
fn a_torn_end_marker_is_neither_corruption_nor_loss() {
    let (disk, _) = unsealed();
    let (mut bookie, _) = open(&disk);
    add(&mut bookie, 1, 4, 100).unwrap();
    bookie.mark_end();
    sync_all(&disk);
    let mark = 6 * BLOCK as u64;
    for cut in (mark..mark + commit_len(&disk, mark)).step_by(5) {
        let disk = copy(&disk);
        let file = disk.open(Path::new(SEGMENT), OpenMode::Write).unwrap();
        let len = file.len().unwrap();
        file.set_len(cut).unwrap();
        file.set_len(len).unwrap();
        let (mut bookie, recovered) = open(&disk);
        assert!(recovered.corruption.is_empty(), "{recovered:?}");
        assert!((0..5).all(|entry| read(&bookie, 1, entry).is_ok()));
        assert!(is_absent(read(&bookie, 1, 5)));
        add(&mut bookie, 1, 5, 100).unwrap();
        assert!(read(&open(&disk).0, 1, 5).is_ok());
    }
}

/// When the payloads of the newest commits are corrupt, exactly their entries are reported as corrupt, and the end of
/// the ledger is known.
#[test]
fn every_corrupt_entry_at_the_end_of_a_ledger_is_known() {
    let (disk, commits) = unsealed();
    // Corrupt ledger 1's entry in commits 1 to 3. Nothing follows the last commit to prove that it was complete.
    for commit in &commits[1..4] {
        let end_of_entry = commit + commit_len(&disk, *commit) - RECORD_LEN - 300 - 5;
        disk.flip_bit(Path::new(SEGMENT), end_of_entry, 3).unwrap();
    }
    let (mut bookie, recovered) = open(&disk);
    assert_eq!(recovered.corruption.len(), 2, "{recovered:?}");
    assert!(recovered.torn.is_some());
    assert!(read(&bookie, 1, 0).is_ok() && is_corrupt(read(&bookie, 1, 1)) && is_corrupt(read(&bookie, 1, 2)));
    assert!(is_absent(read(&bookie, 1, 3)));
    assert!((0..3).all(|entry| read(&bookie, 2, entry).is_ok()) && is_absent(read(&bookie, 2, 3)));
    fence(&mut bookie, 1).unwrap();
    let fenced = bookie.reader().fenced(LedgerId(1)).unwrap();
    assert_eq!(fenced.last_entry.unwrap(), entry_bytes(1, 0, -1, 700, 0));
}

#[test]
fn a_ledger_whose_last_entry_is_corrupt_can_be_fenced() {
    let disk = sealed();
    let (mut bookie, _) = open(&disk);
    add(&mut bookie, 7, 0, 2000).unwrap();
    add(&mut bookie, 7, 1, 2000).unwrap();
    for entry in 0..8 {
        add(&mut bookie, 50, entry, 3000).unwrap();
    }
    sync_all(&disk);
    let corrupted = disk.files().into_keys().find(|path| {
        let file = disk.open(path, OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let entry = entry_bytes(7, 1, 0, 2000, 0);
        let found = bytes.windows(entry.len()).position(|window| window == entry);
        found.map(|at| disk.flip_bit(path, at as u64 + 1000, 0).unwrap()).is_some()
    });
    assert!(corrupted.is_some());
    let (bookie, _) = open(&disk);
    assert!(is_corrupt(read(&bookie, 7, 1)));
    let fenced = bookie.reader().fenced(LedgerId(7)).unwrap();
    assert_eq!((fenced.last_add_confirmed, fenced.last_entry), (EntryId(0), None));
}

#[test]
fn an_active_segment_without_its_header_keeps_its_first_commit() {
    let disk = sealed();
    let newest =
        disk.files().into_keys().filter(|path| path.extension().is_some_and(|end| end == "seg")).max().unwrap();
    disk.flip_bit(&newest, 9, 0).unwrap();
    let (bookie, recovered) = open(&disk);
    assert_eq!(recovered.corruption.len(), 1, "the header: {recovered:?}");
    assert!((0..20).all(|entry| read(&bookie, 1, entry).is_ok() && read(&bookie, 2, entry).is_ok()));
}

#[test]
fn whole_commits_missing_at_the_end_of_an_old_segment_are_reported() {
    let disk = sealed();
    let path = Path::new("log/1.seg");
    let file = disk.open(path, OpenMode::Write).unwrap();
    // Commits, index and footer are gone from some point on.
    file.set_len(4 * BLOCK as u64).unwrap();
    file.set_len(32 << 10).unwrap();
    let (bookie, recovered) = open(&disk);
    assert_eq!(recovered.corruption.len(), 1, "{recovered:?}");
    assert_eq!(recovered.corruption[0].offset, 4 * BLOCK as u64);
    let corrupt = (0..20).filter(|entry| matches!(read(&bookie, 1, *entry), Err(BookieError::Corrupt { .. }))).count();
    assert!(corrupt > 0);
    assert!((0..20).all(|entry| !matches!(read(&bookie, 1, entry), Err(BookieError::NoEntry { .. }))));
    assert!(
        matches!(read(&bookie, 77, 0), Err(BookieError::NoLedger { .. })),
        "the next segment's first trail lists the affected ledgers"
    );
}

#[test]
fn missing_foreign_and_newer_segments_are_refused() {
    type CorruptDisk = fn(&SimDisk);
    let cases: [(&str, CorruptDisk, &str); 5] = [
        ("missing", |disk| disk.remove(Path::new("log/2.seg")).unwrap(), "`log/2.seg` is missing although"),
        (
            "renamed",
            |disk| disk.rename(Path::new("log/2.seg"), Path::new("log/1000.seg")).unwrap(),
            "`log/1000.seg` is not a segment of this log",
        ),
        (
            "foreign",
            |disk| {
                let file = disk.create(Path::new("log/1000.seg"), OpenMode::Write).unwrap();
                file.write_all_at(b"PK\x03\x04 something else altogether", 0).unwrap();
            },
            "`log/1000.seg` is not a segment of this log",
        ),
        (
            "empty",
            |disk| drop(disk.create(Path::new("log/1000.seg"), OpenMode::Write).unwrap()),
            "`log/1000.seg` is not a segment of this log",
        ),
        (
            "newer",
            |disk| {
                let file = disk.open(Path::new("log/1.seg"), OpenMode::Write).unwrap();
                let mut block = vec![0; BLOCK];
                file.read_at(&mut block, 0).unwrap();
                block[8..16].copy_from_slice(&[4, 0, 0, 0, 0, 0, 0, 0]);
                let checksum = crc32c::crc32c(&block);
                block[12..16].copy_from_slice(&checksum.to_le_bytes());
                file.write_all_at(&block, 0).unwrap();
            },
            "`log/1.seg` has format version 4, but this program reads version 3: use the newer version of hulse",
        ),
    ];
    for (name, spoil, expected) in cases {
        let disk = copy(&sealed());
        spoil(&disk);
        let error = try_open(&disk).err().unwrap_or_else(|| panic!("{name}: opened"));
        assert!(error.to_string().starts_with(expected), "{name}: {error}");
    }
}

#[test]
fn a_commit_inside_a_payload_does_not_pass_for_one() {
    // A client embeds a log's first commits in an entry, block-aligned. They pass as the log's own only if the client
    // knows the log's number.
    let (source, _) = unsealed();
    let file = source.open(Path::new(SEGMENT), OpenMode::Read).unwrap();
    let mut forged = vec![0; 2 * BLOCK];
    file.read_at(&mut forged, BLOCK as u64).unwrap();
    // The entry is the third record of its commit, after an empty trail and its ledger's state.
    let before_payload = 40 + (16 + 8) + (16 + 31) + 16 + 32;
    let payload = [vec![0; BLOCK - before_payload], forged].concat();
    let bytes = [entry_bytes(7, 0, -1, 0, 0).to_vec(), payload].concat();
    for (log_number, passes) in [(Some(99), false), (small().log_number, true)] {
        let disk = SimDisk::new(1);
        let config = BookieConfig { log_number, segment_bytes: 64 << 10, ..small() };
        let (mut bookie, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
        let bytes = bookkeeper_proto::EntryBuf::verbatim(bytes.clone().into()).unwrap();
        add_all(&mut bookie, vec![AddOp { bytes, ..add_op(7, 0, 0) }]).remove(0).unwrap();
        sync_all(&disk);
        // A corrupt commit header makes the scan check every following block.
        disk.flip_bit(Path::new(SEGMENT), BLOCK as u64, 0).unwrap();
        let (bookie, _) = open(&disk);
        assert_eq!(!bookie.reader().ledgers().is_empty(), passes);
    }
}

const GOLDEN: &str = "tests/golden";

/// Writes a log with everything that a log can hold: two segments, one of them sealed, and a sorted segment with the
/// live entries of a third.
fn write_golden() -> SimDisk {
    let disk = SimDisk::new(1);
    let (mut bookie, _) =
        BookieStateMachine::open(with_aggressive_compaction(small()), Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    fence(&mut bookie, 4).unwrap();
    add_all(&mut bookie, vec![add_op(7, 0, 900), add_op(6, 0, 900), add_op(7, 1, 900)]);
    for entry in 0.. {
        if bookie.reader().stats().segments > 1 {
            break;
        }
        add(&mut bookie, 8, entry, 3000).unwrap();
    }
    delete(&mut bookie, 8).unwrap();
    while bookie.reader().stats().segments > 1 {
        compactor.step(at(2));
        bookie.commit([]);
    }
    write_lac(&mut bookie, 3, 9).unwrap();
    add(&mut bookie, 5, 0, 100).unwrap();
    delete(&mut bookie, 5).unwrap();
    for entry in 0..5 {
        add_all(&mut bookie, vec![add_op(1, entry, 1700), add_op(2, entry * 2, 300)]);
    }
    disk
}

/// Copies the files of a golden directory onto a simulated disk.
pub(crate) fn golden(version: &str) -> SimDisk {
    let disk = SimDisk::new(2);
    let root = Path::new(GOLDEN).join(version);
    for folder in std::fs::read_dir(&root).unwrap().map(|entry| entry.unwrap()) {
        let folder_name = PathBuf::from(folder.file_name());
        disk.create_dir(&folder_name).unwrap();
        for file in std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap()) {
            let path = folder_name.join(file.file_name());
            let bytes = std::fs::read(file.path()).unwrap();
            disk.create(&path, OpenMode::Write).unwrap().write_all_at(&bytes, 0).unwrap();
        }
    }
    disk
}

#[test]
fn the_golden_folder_is_what_would_be_written_today() {
    let root = Path::new(GOLDEN).join("v3");
    let written = write_golden();
    let mut paths: Vec<PathBuf> = written.files().into_keys().collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension != "free"));
    assert_eq!(paths.len(), 3, "{paths:?}");
    for path in paths {
        let file = written.open(&path, OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let golden = root.join(&path);
        if std::env::var_os("WRITE_GOLDEN").is_some() {
            std::fs::create_dir_all(golden.parent().unwrap()).unwrap();
            std::fs::write(&golden, &bytes).unwrap();
        }
        let expected = std::fs::read(&golden).unwrap();
        assert!(bytes == expected, "{} differs: a change of format needs a new version", golden.display());
    }
}

#[test]
fn golden_folders_of_all_versions_open() {
    for (version, segments, sorted, entries) in [("v2", 2, 0, 4), ("v3", 2, 1, 5)] {
        let disk = golden(version);
        for round in 0..3 {
            let (mut bookie, recovered) = open(&disk);
            assert_eq!((recovered.sorted_segments, recovered.scanned_segments), (sorted, 1), "{version}");
            // A segment with an older format version receives no more commits.
            let more = if version == "v2" { round.min(1) } else { 0 };
            assert_eq!(recovered.segments, segments + more, "{version}");
            assert!(recovered.corruption.is_empty());
            for entry in 0..entries {
                assert_eq!(read(&bookie, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 1700, 0));
                assert_eq!(read(&bookie, 2, entry * 2).unwrap(), entry_bytes(2, entry * 2, entry * 2 - 1, 300, 0));
            }
            if sorted > 0 {
                for (ledger, entry) in [(6, 0), (7, 0), (7, 1)] {
                    let expected = entry_bytes(ledger, entry, entry - 1, 900, 0);
                    assert_eq!(read(&bookie, ledger, entry).unwrap(), expected);
                }
                assert!(matches!(read(&bookie, 8, 0), Err(BookieError::NoLedger { .. })));
            }
            assert_eq!(bookie.reader().read_lac(LedgerId(3)).unwrap().last_add_confirmed, EntryId(9));
            assert!(matches!(add(&mut bookie, 4, 0, 10), Err(BookieError::Fenced { .. })));
            assert!(matches!(read(&bookie, 5, 0), Err(BookieError::NoLedger { .. })));
            add(&mut bookie, 1, entries, 10).unwrap();
        }
    }
}
