//! Ledgers whose index is larger than the index cache: many entries in one segment, or many segments.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::Arc;

use bookie::{BookieConfig, BookieStateMachine, NextTick};
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use disk::simulated::SimDisk;
use disk::{Disk, OpenMode};

use crate::common::{add, add_all, add_op, config, delete, entry_bytes, read};

/// Entries per ledger. Together they fill two segments and part of a third.
const ENTRIES: i64 = 40_000;

fn open(disk: &SimDisk) -> BookieStateMachine {
    let config = BookieConfig { segment_bytes: 2 << 20, index_cache_bytes: 32 << 10, read_ahead_bytes: 0, ..config() };
    BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap().0
}

/// Ledger 1 has every entry, ledger 2 every third.
fn written() -> SimDisk {
    let disk = SimDisk::new(0);
    let ops = (0..ENTRIES).flat_map(|entry| [add_op(1, entry, 1), add_op(2, 3 * entry, 1)]);
    assert!(add_all(&mut open(&disk), ops.collect()).iter().all(Result::is_ok));
    disk
}

fn check(bookie: &BookieStateMachine, entry: i64) {
    assert_eq!(read(bookie, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 1, 0));
    assert_eq!(read(bookie, 2, 3 * entry).unwrap(), entry_bytes(2, 3 * entry, 3 * entry - 1, 1, 0));
    assert!(matches!(read(bookie, 2, 3 * entry + 1), Err(BookieError::NoEntry { .. })), "{entry}");
}

fn scattered_entries() -> impl Iterator<Item = i64> {
    (0..200).map(|step| step * 17_011 % ENTRIES)
}

#[test]
fn a_read_anywhere_takes_one_page_of_the_index() {
    let disk = written();
    let bookie = open(&disk);
    scattered_entries().for_each(|entry| check(&bookie, entry));
    for entry in scattered_entries() {
        let before = disk.read_bytes();
        read(&bookie, 1, entry).unwrap();
        assert!(disk.read_bytes() - before < 9 << 10, "{} bytes for entry {entry}", disk.read_bytes() - before);
    }
    let in_a_row = bookie.reader().read_many(LedgerId(1), EntryId(0), EntryId(ENTRIES - 1), usize::MAX).unwrap();
    assert!(in_a_row.into_iter().eq((0..ENTRIES).map(|entry| entry_bytes(1, entry, entry - 1, 1, 0))));
}

#[test]
fn a_corrupt_index_page_hides_no_entry_with_a_warm_or_cold_cache() {
    let (disk, first) = (written(), Path::new("log/1.seg"));
    let known = open(&disk);
    scattered_entries().for_each(|entry| check(&known, entry));
    // The index is the last data before the footer. It ends with at least 4000 slots of ledger 2.
    let mut bytes = vec![0; (2 << 20) - disk::BLOCK];
    disk.open(first, OpenMode::Read).unwrap().read_at(&mut bytes, 0).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64;
    (1..4000).for_each(|slot| disk.flip_bit(first, end - 16 * slot, 0).unwrap());
    scattered_entries().for_each(|entry| check(&known, entry));
    let fresh = open(&disk.after_kill(0));
    scattered_entries().for_each(|entry| check(&fresh, entry));
}

#[test]
fn a_ledger_spread_over_many_segments_is_read_once() {
    let disk = SimDisk::new(0);
    let config = BookieConfig { segment_bytes: 64 << 10, index_cache_bytes: 1 << 10, ..config() };
    let mut bookie = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap().0;
    // Ledger 1's entries are too far apart to be read together.
    let ops = (0..200).flat_map(|entry| [add_op(1, entry, 1), add_op(2, entry, 10 << 10)]);
    assert!(add_all(&mut bookie, ops.collect()).iter().all(Result::is_ok));
    assert!(bookie.reader().stats().segments > 30);
    let before = disk.read_bytes();
    (0..200).for_each(|entry| assert_eq!(read(&bookie, 1, entry).unwrap(), entry_bytes(1, entry, entry - 1, 1, 0)));
    assert!(disk.read_bytes() - before < 200 * 100, "{} bytes", disk.read_bytes() - before);
}

#[test]
fn segments_that_die_together_are_freed_in_rounds() {
    let config = BookieConfig { segment_bytes: 32 << 10, ..config() };
    let mut bookie = BookieStateMachine::open(config, Arc::new(SimDisk::new(0))).unwrap().0;
    (0..700).for_each(|entry| drop(add(&mut bookie, 1, entry, 3 << 10).unwrap()));
    let segments = |bookie: &BookieStateMachine| bookie.reader().stats().segments;
    let before = segments(&bookie);
    assert!(before > 110, "{before}");
    delete(&mut bookie, 1).unwrap();
    assert!((before - 100..before - 50).contains(&segments(&bookie)), "{} of {before} are left", segments(&bookie));
    let ticks = (0..100).take_while(|_| bookie.tick() == NextTick::Soon).count();
    assert_eq!(segments(&bookie), 1, "after {ticks} ticks");
}
