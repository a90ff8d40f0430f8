//! Tests logs with more segments than a process has file descriptors, or than a header can list.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bookie::{BookieConfig, BookieStateMachine, LogFolder, Storage, StorageConfig};
use bookkeeper_proto::LedgerId;
use disk::simulated::SimDisk;
use disk::{Disk, DiskFile, OpenMode, SyncPoint};
use parking_lot::Mutex;

use crate::common::{KEY, add_all, at, compact, config, delete, fence, plain_op, read, with_aggressive_compaction};

/// A disk in a process that may have `limit` files open, and that loses all descriptors after `opens_left` opens.
struct Limited {
    disk: SimDisk,
    limit: usize,
    opens_left: AtomicUsize,
    files: Mutex<Vec<Weak<dyn DiskFile>>>,
}

impl Limited {
    fn new(disk: &SimDisk, limit: usize, opens_left: usize) -> Arc<Limited> {
        Arc::new(Limited { disk: disk.clone(), limit, opens_left: opens_left.into(), files: Mutex::default() })
    }
}

impl Disk for Limited {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = self.files.lock();
        files.retain(|file| file.strong_count() > 0);
        if files.len() >= self.limit || self.opens_left.load(Ordering::Relaxed) == 0 {
            // A real disk adds the path in the same way.
            let error = io::Error::from_raw_os_error(24);
            return Err(io::Error::new(error.kind(), format!("`{}`: {error}", path.display())));
        }
        self.opens_left.fetch_sub(1, Ordering::Relaxed);
        self.disk.open(path, mode).inspect(|file| files.push(Arc::downgrade(file)))
    }
    fn create(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(path, mode)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }
    fn sync_dir(&self, path: &Path, point: SyncPoint) -> io::Result<()> {
        self.disk.sync_dir(path, point)
    }
    fn available_bytes(&self) -> io::Result<u64> {
        self.disk.available_bytes()
    }
    fn total_bytes(&self) -> io::Result<u64> {
        self.disk.total_bytes()
    }
}

/// Two entries of this length do not fit into one segment.
const LONG: usize = 25_000;

fn add_long(bookie: &mut BookieStateMachine, ledger: i64) -> bool {
    add_all(bookie, vec![plain_op(ledger, 0, LONG)])[0].is_ok()
}

fn has_long(bookie: &BookieStateMachine, ledger: i64) -> bool {
    read(bookie, ledger, 0) == Ok(plain_op(ledger, 0, LONG).bytes.to_bytes())
}

#[test]
fn a_start_needs_few_descriptors_for_many_segments() {
    let (disk, mut sorting) = (SimDisk::new(1), with_aggressive_compaction(config()));
    sorting.compaction.sort_immediately = true;
    let (mut bookie, _) = BookieStateMachine::open(sorting, Arc::new(disk.clone())).unwrap();
    let mut compactor = bookie.compactor();
    for ledger in 0..40 {
        assert!(add_long(&mut bookie, ledger));
        if ledger < 20 {
            compact(&mut bookie, &mut compactor, 0);
        }
    }
    for summary_bytes in [1 << 20, 0] {
        let config = BookieConfig { summary_bytes, ..config() };
        let limited = Limited::new(&disk.after_crash(0), 2, usize::MAX);
        let (_, recovered) = BookieStateMachine::open(config, limited).unwrap();
        assert!(recovered.segments >= 19 && recovered.sorted_segments >= 19, "{recovered:?}");
        assert_eq!(recovered.ledgers, 40);
    }
}

#[test]
fn a_directory_is_not_given_up_for_lack_of_descriptors() {
    let disks = [SimDisk::new(1), SimDisk::new(2)];
    let open = |opens_left: usize| {
        let config = StorageConfig { log: config(), accept_lost_folders: true, scrub: None, ..Default::default() };
        let folder = |i: usize, disk: Arc<dyn Disk>| LogFolder { path: format!("/log{i}"), disk: Ok(disk) };
        let limited = Limited::new(&disks[1], usize::MAX, opens_left);
        Storage::open(&config, vec![folder(0, Arc::new(disks[0].clone())), folder(1, limited)]).map(|opened| opened.0)
    };
    let ledgers = [0, 1].map(LedgerId);
    let storage = open(usize::MAX).unwrap();
    for ledger in ledgers {
        storage.fence(ledger, KEY).unwrap();
    }
    drop(storage);
    for opens_left in 0.. {
        match open(opens_left) {
            Ok(storage) => return assert_eq!((storage.ledgers(), opens_left > 2), (ledgers.to_vec(), true)),
            Err(error) => {
                let cause = std::error::Error::source(&error).unwrap().to_string();
                assert!(cause.contains("run out of file descriptors") && cause.contains("ulimit -n"), "{cause}");
            }
        }
    }
}

#[test]
fn a_segment_is_not_quarantined_for_lack_of_descriptors() {
    let limited = Limited::new(&SimDisk::new(1), usize::MAX, 0);
    let (mut bookie, _) = BookieStateMachine::open(with_aggressive_compaction(config()), limited.clone()).unwrap();
    let mut compactor = bookie.compactor();
    compactor.step(at(0));
    assert!(add_long(&mut bookie, 1) && add_long(&mut bookie, 2));
    compact(&mut bookie, &mut compactor, 2);
    limited.opens_left.store(usize::MAX, Ordering::Relaxed);
    compact(&mut bookie, &mut compactor, 4);
    let status = bookie.reader().compaction_status();
    assert_eq!((status.failures, status.quarantined_segments, status.merges), (1, 0, 1), "{status:?}");
    assert!(has_long(&bookie, 1));
}

/// A log in which each odd ledger has the segment of the same id, and the even segments are freed. That makes more
/// ranges than the header of the newest segment can list.
fn fragmented() -> SimDisk {
    let disk = SimDisk::new(1);
    let mut bookie = open(&disk);
    for ledger in 1..=521 {
        assert!(add_long(&mut bookie, ledger));
        if ledger % 2 == 0 {
            delete(&mut bookie, ledger).unwrap();
        }
    }
    assert_eq!(bookie.reader().stats().segments, 261);
    disk
}

fn open(disk: &SimDisk) -> BookieStateMachine {
    BookieStateMachine::open(config(), Arc::new(disk.clone())).unwrap().0
}

fn assert_loss_is_noticed(disk: &SimDisk, name: &str) {
    let disk = disk.after_kill(0);
    disk.remove(Path::new(name)).unwrap();
    let refusal = BookieStateMachine::open(config(), Arc::new(disk)).unwrap_err().to_string();
    assert!(refusal.contains(name) && refusal.contains("is missing"), "{refusal}");
}

#[test]
fn a_missing_segment_is_noticed_among_more_ranges_than_a_header_lists() {
    let disk = fragmented();
    for name in ["log/1.seg", "log/301.seg", "log/519.seg"] {
        assert_loss_is_noticed(&disk, name);
    }
}

#[test]
fn a_crash_at_any_write_leaves_a_list_of_segments_that_is_true() {
    let before = fragmented();
    for op in 0.. {
        let disk = before.after_kill(0);
        let mut bookie = open(&disk);
        disk.crash_at(disk.op_count() + op);
        let is_added = add_long(&mut bookie, 1000);
        let is_deleted = delete(&mut bookie, 3).is_ok();
        let after = disk.after_crash(op);
        let mut bookie = open(&after);
        assert!(has_long(&bookie, 1) && (has_long(&bookie, 1000) || !is_added), "operation {op}");
        assert!(!(is_deleted && has_long(&bookie, 3)), "operation {op}");
        // The next write completes a list that the crash has prevented.
        fence(&mut bookie, 1).unwrap();
        assert_loss_is_noticed(&after, "log/301.seg");
        if !disk.has_crashed() {
            assert!(op > 12, "only {op} operations prove little");
            break;
        }
    }
}
