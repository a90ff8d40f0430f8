//! Reading the backlog of a ledger whose entries lie between those of other ledgers.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::{Arc, mpsc};

use bookie::{Account, BookieConfig, BookieReader, BookieStateMachine, IoClass, LogFolder, Storage, StorageConfig};
use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, EntryId, LedgerId};
use disk::BLOCK;
use disk::simulated::SimDisk;

use crate::common::{add_all, add_op, config, entry_bytes, plain_op};

fn large_segments() -> BookieConfig {
    BookieConfig { segment_bytes: 4 << 20, commit_bytes: 1 << 20, ..config() }
}

/// Returns ten entries of each of three ledgers, which take turns.
fn interleaved(len: usize) -> Vec<AddOp> {
    (0..30).map(|at| add_op(at % 3, at / 3, len)).collect()
}

#[test]
fn a_batch_between_other_ledgers_is_read_with_direct_io() {
    let disk = SimDisk::new(1);
    let (mut bookie, _) = BookieStateMachine::open(large_segments(), Arc::new(disk.clone())).unwrap();
    add_all(&mut bookie, interleaved(100_000));
    for entry in 0..10 {
        let before = disk.read_bytes();
        let found = bookie.reader().read_many(LedgerId(1), EntryId(entry), EntryId(9), 150_000).unwrap();
        assert_eq!(found, [entry_bytes(1, entry, entry - 1, 100_000, 0)]);
        let bytes = (disk.read_bytes() - before) as usize;
        assert!([25 * BLOCK, 26 * BLOCK].contains(&bytes), "{bytes} bytes are not the blocks of entry {entry}");
    }
}

struct Results(mpsc::Sender<AddDone>);

impl AddSink for Results {
    fn added(&self, done: Vec<AddDone>) {
        done.into_iter().for_each(|one| self.0.send(one).unwrap());
    }
}

#[test]
fn an_entry_beyond_a_cached_span_is_not_reported_as_damaged() {
    let config = StorageConfig { log: large_segments(), ..StorageConfig::default() };
    let folder = LogFolder { path: "/log".to_owned(), disk: Ok(Arc::new(SimDisk::new(1))) };
    let (storage, _) = Storage::open(&config, vec![folder]).unwrap();
    storage.watch_damaged_entries(|ledger, entry| panic!("entry {entry} of ledger {ledger} is intact"));
    let (sender, results) = mpsc::channel();
    let sink: Arc<dyn AddSink> = Arc::new(Results(sender));
    storage.add_all(interleaved(500), &sink);
    assert!(results.iter().take(30).all(|done| done.result.is_ok()));
    for ledger in 0..3 {
        assert_eq!(storage.read_many(LedgerId(ledger), EntryId(0), EntryId(9), usize::MAX).unwrap().len(), 10);
    }
}

/// Ledgers that take turns, each with entries of one length.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    ledgers: i64,
    entries: i64,
    len: usize,
}

impl Backlog {
    fn write(self, disk: &SimDisk, config: BookieConfig) -> BookieStateMachine {
        let (mut bookie, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
        let ops = (0..self.ledgers * self.entries).map(|at| plain_op(at % self.ledgers, at / self.ledgers, self.len));
        assert!(add_all(&mut bookie, ops.collect()).iter().all(Result::is_ok));
        bookie
    }

    /// Reads the next stretch of a ledger, checks it, and moves `next` behind it. Returns the entry that is corrupt.
    fn read(self, reader: &BookieReader, ledger: i64, next: &mut i64) -> Option<(i64, i64)> {
        match reader.read_many(LedgerId(ledger), EntryId(*next), EntryId(self.entries - 1), 64 << 10) {
            Ok(entries) => {
                for found in entries {
                    assert!(found == plain_op(ledger, *next, self.len).bytes.to_bytes(), "{ledger}:{next} of {self:?}");
                    *next += 1;
                }
                None
            }
            Err(BookieError::Corrupt { entry, .. }) if entry.0 == *next => {
                *next += 1;
                Some((ledger, entry.0))
            }
            Err(other) => panic!("{ledger}:{next} of {self:?}: {other}"),
        }
    }

    /// Reads all ledgers in turn, and returns the corrupt entries.
    fn drain(self, reader: &BookieReader, mut after_each: impl FnMut()) -> Vec<(i64, i64)> {
        let mut next = vec![0; self.ledgers as usize];
        let mut corrupt = Vec::new();
        while next.iter().any(|next| *next < self.entries) {
            for (ledger, next) in (0..).zip(&mut next).filter(|(_, next)| **next < self.entries) {
                corrupt.extend(self.read(reader, ledger, next));
                after_each();
            }
        }
        corrupt
    }
}

#[test]
fn interleaved_ledgers_are_read_in_long_reads_and_within_the_limit() {
    const LIMIT: usize = 4 << 20;
    for (entries, len) in [(2000, 1000), (200, 10_000)] {
        let backlog = Backlog { ledgers: 10, entries, len };
        let disk = SimDisk::new(1);
        let bookie = backlog.write(&disk, BookieConfig { read_ahead_bytes: LIMIT, ..large_segments() });
        let reader = bookie.reader();
        let before = disk.counts();
        assert_eq!(backlog.drain(&reader, || assert!(reader.stats().read_cache_bytes <= LIMIT as u64)), []);
        let reads = disk.counts().reads - before.reads;
        let bytes = disk.counts().read_bytes - before.read_bytes;
        // The first read of each ledger is not shared, and may take half a megabyte from the page cache.
        assert!(reads < 200 && bytes < 27_000_000, "{reads} reads of {bytes} bytes for 20 MB of {backlog:?}");
        assert_eq!(reader.stats().read_cache_bytes, 0);
    }
}

/// The usage is counted by class, so each of the two tenants reads in a class of its own.
#[test]
fn a_shared_read_is_charged_once_to_the_reader_that_causes_it() {
    let backlog = Backlog { ledgers: 2, entries: 4000, len: 1000 };
    let disk = SimDisk::new(1);
    let log = BookieConfig { read_ahead_bytes: 8 << 20, ..large_segments() };
    let folder = LogFolder { path: "/log".to_owned(), disk: Ok(Arc::new(disk.clone())) };
    let (storage, _) = Storage::open(&StorageConfig { log, ..StorageConfig::default() }, vec![folder]).unwrap();
    let (sender, results) = mpsc::channel();
    let sink: Arc<dyn AddSink> = Arc::new(Results(sender));
    storage.add_all(Vec::from_iter((0..8000).map(|at| plain_op(at % 2, at / 2, backlog.len))), &sink);
    assert!(results.iter().take(8000).all(|done| done.result.is_ok()));
    let charged = || {
        let [_, (_, bytes), _] = storage.disk_usage().counters();
        let of_readers = bytes.filter(|(class, _)| ["read", "recovery"].contains(class));
        Vec::from_iter(of_readers.map(|(_, bytes)| bytes as u64))
    };
    let mut next = [0; 2];
    while next.iter().any(|next| *next < backlog.entries) {
        for (tenant, class) in [IoClass::Read, IoClass::Recovery].into_iter().enumerate() {
            let reader = storage.reader_of(LedgerId(tenant as i64)).unwrap();
            let others = charged()[1 - tenant];
            if next[tenant] < backlog.entries {
                let reader = reader.on_behalf_of(Account { class, tenant: tenant as u64 });
                assert_eq!(backlog.read(&reader, tenant as i64, &mut next[tenant]), None);
            }
            assert_eq!(charged()[1 - tenant], others);
        }
    }
    let total: u64 = charged().iter().sum();
    assert!((8_000_000..10_000_000).contains(&total), "{:?} for 8 MB", charged());
}

#[test]
fn threads_that_share_a_scan_each_get_their_own_entries() {
    let backlog = Backlog { ledgers: 8, entries: 1000, len: 1500 };
    let bookie = backlog.write(&SimDisk::new(1), BookieConfig { read_ahead_bytes: 2 << 20, ..large_segments() });
    std::thread::scope(|scope| {
        // Each ledger has two readers.
        for number in 0..2 * backlog.ledgers {
            let reader = bookie.reader().on_behalf_of(Account { class: IoClass::Read, tenant: number as u64 });
            scope.spawn(move || {
                let mut next = 0;
                while next < backlog.entries {
                    assert_eq!(backlog.read(&reader, number / 2, &mut next), None);
                }
            });
        }
    });
}

#[test]
fn a_flipped_byte_is_never_delivered_and_the_entries_around_it_are() {
    const HEAD: usize = 16;
    // Entries that are gathered from shared extents, from a reader's own ones, and that are slices of their read.
    for (ledgers, len, read_ahead_bytes) in [(4, 900, 4 << 20), (4, 900, 0), (1, 3000, 4 << 20)] {
        let backlog = Backlog { ledgers, entries: 200, len };
        let disk = SimDisk::new(1);
        let bookie = backlog.write(&disk, BookieConfig { read_ahead_bytes, ..large_segments() });
        let path = Path::new("log/1.seg");
        let mut file = vec![0; 1 << 20];
        disk::Disk::open(&disk, path, disk::OpenMode::Read).unwrap().read_at(&mut file, 0).unwrap();
        let bytes_of = |record: usize| plain_op(record as i64 % ledgers, record as i64 / ledgers, len).bytes.to_bytes();
        let start_of = |record: usize| {
            let wanted = bytes_of(record);
            file.windows(wanted.len()).position(|bytes| bytes == wanted).unwrap() - HEAD
        };
        let record_bytes = HEAD + bytes_of(0).len();
        let last = 200 * ledgers as usize - 1;
        // This record lies in two spans.
        let split = last - (start_of(last) - (512 << 10)).div_ceil(record_bytes);
        let records = [0, split, last].map(|record| (record, start_of(record)));
        assert!((records[1].1..records[1].1 + record_bytes).contains(&(512 << 10)));
        let places = (0..HEAD + 33).chain([record_bytes / 2, record_bytes - 1]);
        for ((record, start), place) in places.flat_map(|place| records.map(|record| (record, place))) {
            let offset = (start + place) as u64;
            disk.flip_bit(path, offset, (place % 8) as u8).unwrap();
            let expected = (record as i64 % ledgers, record as i64 / ledgers);
            assert_eq!(backlog.drain(&bookie.reader(), || {}), [expected], "byte {place} of {backlog:?}");
            disk.flip_bit(path, offset, (place % 8) as u8).unwrap();
        }
    }
}

#[test]
fn a_reader_of_single_entries_finds_those_that_were_read_ahead_without_blocking() {
    let backlog = Backlog { ledgers: 2, entries: 500, len: 1000 };
    let bookie = backlog.write(&SimDisk::new(1), large_segments());
    let reader = bookie.reader();
    let mut misses = 0;
    for entry in 0..backlog.entries {
        let cached = reader.read_cached(LedgerId(1), EntryId(entry));
        misses += usize::from(cached.is_none());
        let found = cached.unwrap_or_else(|| reader.read(LedgerId(1), EntryId(entry))).unwrap();
        assert_eq!(found, plain_op(1, entry, backlog.len).bytes.to_bytes());
    }
    assert!((2..=5).contains(&misses), "{misses}");
}
