//! Offline inspection of a log: all content is found, corruption is reported, and nothing is changed.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use bookie::inspect::{SegmentFile, segments};
use bookie::{BookieConfig, BookieStateMachine};
use bookkeeper_proto::LedgerId;
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};

use crate::common::{
    add_all, add_op, at, compact, config, delete, entry_bytes, fence, with_aggressive_compaction, write_lac,
};

const FOLDER: &str = "log";

fn small() -> BookieConfig {
    BookieConfig { segment_bytes: 32 << 10, ..config() }
}

/// Writes a log with sealed segments and an active one. Ledgers 1 and 2 have ten entries each.
fn log() -> SimDisk {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = BookieStateMachine::open(small(), Arc::new(disk.clone())).unwrap();
    for entry in 0..10 {
        add_all(&mut bookie, vec![add_op(1, entry, 2000), add_op(2, entry, 300)]).into_iter().for_each(|done| {
            done.unwrap();
        });
    }
    fence(&mut bookie, 1).unwrap();
    write_lac(&mut bookie, 2, 5).unwrap();
    disk
}

fn found(disk: &SimDisk) -> Vec<SegmentFile> {
    segments(&shared(disk), Path::new(FOLDER)).unwrap()
}

fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

#[test]
fn listed_segments_hold_no_descriptors() {
    let disk = log();
    let segments = found(&disk);
    assert!(segments.len() > 1 && segments.iter().all(|segment| segment.read().is_ok()));
    assert_eq!(disk.open_files(), 0);
}

#[test]
fn everything_in_a_log_is_found() {
    let disk = log();
    let before = disk.files();
    let all = found(&disk);
    assert!(all.len() > 1);
    let mut entries = Vec::new();
    for (at, segment) in all.iter().enumerate() {
        let content = segment.read().unwrap();
        assert_eq!((content.is_sealed, &content.corrupt[..], content.torn), (at + 1 < all.len(), &[][..], None));
        assert!(content.entries.is_sorted_by_key(|entry| entry.offset));
        assert!(content.entries.iter().all(|entry| entry.offset + u64::from(entry.len) <= content.end));
        for entry in &content.entries {
            let len = if entry.ledger == LedgerId(1) { 2000 } else { 300 };
            let expected = entry_bytes(entry.ledger.0, entry.entry.0, entry.entry.0 - 1, len, 0);
            let bytes = segment.entry(entry).unwrap();
            assert_eq!(bytes.len(), expected.len());
            entries.push((entry.ledger.0, entry.entry.0));
        }
    }
    entries.sort_unstable();
    let expected: Vec<(i64, i64)> = (1..=2).flat_map(|ledger| (0..10).map(move |entry| (ledger, entry))).collect();
    assert_eq!(entries, expected);

    let last = all.last().unwrap().read().unwrap().states;
    let of = |ledger| *last.iter().find(|state| state.ledger == LedgerId(ledger)).unwrap();
    assert!(of(1).is_fenced && !of(1).is_deleted);
    assert!(of(2).has_explicit_lac && !of(2).is_fenced);
    assert_eq!(disk.files(), before, "nothing is changed");
}

#[test]
fn deleted_ledgers_are_marked_and_pooled_files_are_left_out() {
    let disk = log();
    let (mut bookie, _) = BookieStateMachine::open(small(), Arc::new(disk.clone())).unwrap();
    delete(&mut bookie, 1).unwrap();
    let states: Vec<_> = found(&disk).iter().flat_map(|segment| segment.read().unwrap().states).collect();
    assert!(states.iter().any(|state| state.ledger == LedgerId(1) && state.is_deleted));
    disk.create(Path::new("log/99.free"), OpenMode::Write).unwrap();
    assert!(found(&disk).iter().all(|segment| segment.id != 99));
    let missing = segments(&shared(&disk), Path::new("elsewhere")).unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::NotFound);
}

#[test]
fn sorted_segments_hold_what_they_were_made_from() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) =
        BookieStateMachine::open(with_aggressive_compaction(config()), Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    assert!(!compactor.step(at(0)).is_zero(), "nothing is due at the start");
    for entry in 0..40 {
        add_all(&mut bookie, (1..=6).map(|ledger| add_op(ledger, entry, 700)).collect());
    }
    (3..=6).for_each(|ledger| delete(&mut bookie, ledger).unwrap());
    compact(&mut bookie, &mut compactor, 2);
    let sorted = segments(&shared(&disk), Path::new("sorted")).unwrap();
    let [segment] = &sorted[..] else { panic!("{sorted:?}") };
    let content = segment.read().unwrap();
    assert!(segment.is_sorted && content.is_sealed && content.corrupt.is_empty());
    assert!(content.entries.is_sorted_by_key(|entry| (entry.ledger, entry.entry)));
    for entry in &content.entries {
        let expected = entry_bytes(entry.ledger.0, entry.entry.0, entry.entry.0 - 1, 700, 0);
        assert_eq!(segment.entry(entry).unwrap(), expected);
    }
    let all: Vec<SegmentFile> = found(&disk).into_iter().chain(sorted).collect();
    let mut entries: Vec<(i64, i64)> = all
        .iter()
        .flat_map(|segment| segment.read().unwrap().entries)
        .map(|entry| (entry.ledger.0, entry.entry.0))
        .filter(|(ledger, _)| *ledger <= 2)
        .collect();
    entries.sort_unstable();
    entries.dedup();
    let expected: Vec<(i64, i64)> = (1..=2).flat_map(|ledger| (0..40).map(move |entry| (ledger, entry))).collect();
    assert_eq!(entries, expected);
}

#[test]
fn corruption_is_reported_and_intact_records_are_found() {
    let disk = log();
    let first = found(&disk).remove(0);
    let victim = first.read().unwrap().entries[0];
    let file = disk.open(&Path::new(FOLDER).join(format!("{}.seg", first.id)), OpenMode::Write).unwrap();
    let mut byte = [0];
    file.read_at(&mut byte, victim.offset + 100).unwrap();
    file.write_all_at(&[byte[0] ^ 1], victim.offset + 100).unwrap();
    assert_eq!(first.entry(&victim).unwrap_err().kind(), ErrorKind::InvalidData);
    let content = first.read().unwrap();
    assert_eq!(content.corrupt.len(), 1);
    assert_eq!(content.corrupt[0].0, victim.offset);
    assert!(!content.entries.contains(&victim));
    assert!(content.is_sealed && content.entries.len() > 1);

    // Without the segment header, records cannot be distinguished from other bytes.
    file.write_all_at(&[0; 16], 0).unwrap();
    let broken = found(&disk).remove(0);
    assert_eq!(broken.read().unwrap_err().kind(), ErrorKind::InvalidData);
    assert!(victim.offset >= BLOCK as u64);
}
