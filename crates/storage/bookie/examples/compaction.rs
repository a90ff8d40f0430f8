//! Measures the costs and benefits of compaction in one directory: write amplification for trimmed data, the reclaim
//! rate, add latency during compaction, and catch-up reads of interleaved ledgers before and after sorting.
//!
//! Run `cargo run --release -p bookie --example compaction -- FOLDER [MEGABYTES]`. Reads either bypass the page cache
//! or hit pages that were never cached.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a tool for developers")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use bookie::{Bookie, BookieConfig, CompactionConfig, CompactionKind, CompactionRate, PeriodicCompaction};
use bookkeeper_proto::{AddDone, AddOp, AddSink, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey};
use disk::RealDisk;

const ENTRY_BYTES: usize = 1024;
const LEDGERS: i64 = 10_000;

struct Count(Sender<usize>);

impl AddSink for Count {
    fn added(&self, done: Vec<AddDone>) {
        assert!(done.iter().all(|one| one.result.is_ok()), "the adds succeed");
        let _ = self.0.send(done.len());
    }
}

fn main() {
    let mut args = std::env::args().skip(1);
    let folder = PathBuf::from(args.next().expect("usage: compaction FOLDER [MEGABYTES]"));
    let megabytes: i64 = args.next().map_or(640, |given| given.parse().expect("a number of megabytes"));
    trimmed(&folder, megabytes);
    interleaved(&folder, megabytes);
    reclaim(&folder, megabytes);
    let _ = std::fs::remove_dir_all(folder.join("bookie"));
}

fn open(folder: &Path, compaction: CompactionConfig, wipe: bool) -> Bookie {
    let root = folder.join("bookie");
    if wipe {
        let _ = std::fs::remove_dir_all(&root);
    }
    let disk = Arc::new(RealDisk::open(root).unwrap());
    Bookie::open(BookieConfig { compaction, ..BookieConfig::default() }, disk).unwrap().0
}

fn off() -> CompactionConfig {
    CompactionConfig { minor: None, major: None, rate: CompactionRate::Unlimited, ..CompactionConfig::default() }
}

fn op(ledger: i64, entry: i64) -> AddOp {
    let header = EntryHeader {
        ledger: LedgerId(ledger),
        entry: EntryId(entry),
        last_add_confirmed: EntryId(entry - 1),
        length: entry as u64,
    };
    let mut bytes = header.encode().to_vec();
    bytes.resize(ENTRY_BYTES, (ledger + entry) as u8);
    AddOp {
        ledger: LedgerId(ledger),
        entry: EntryId(entry),
        key: MasterKey([7; 20]),
        recovery: false,
        bytes: EntryBuf::verbatim(bytes.into()).unwrap(),
        owner: 0,
        slot: EnsembleSlotId(0),
    }
}

/// Adds the entries, a few megabytes at a time.
fn add(bookie: &Bookie, ops: impl Iterator<Item = AddOp>) {
    let (sender, receiver) = channel();
    let sink: Arc<dyn AddSink> = Arc::new(Count(sender));
    let mut ops = ops.peekable();
    while ops.peek().is_some() {
        let batch: Vec<AddOp> = ops.by_ref().take(4096).collect();
        let mut waiting = batch.len();
        bookie.add_all(batch, &sink);
        while waiting > 0 {
            waiting -= receiver.recv().unwrap();
        }
    }
}

fn wait(bookie: &Bookie, what: &str, until: impl Fn(&Bookie) -> bool) -> Duration {
    let began = Instant::now();
    while !until(bookie) {
        assert!(began.elapsed() < Duration::from_secs(300), "{what} takes too long: {:?}", bookie.compaction_status());
        std::thread::sleep(Duration::from_millis(5));
    }
    began.elapsed()
}

/// Writes 64 MB ledgers and deletes each once three newer ones exist, with default compaction settings.
fn trimmed(folder: &Path, megabytes: i64) {
    let bookie = open(folder, CompactionConfig::default(), true);
    for ledger in 0..(megabytes / 64).max(6) {
        add(&bookie, (0..64 << 10).map(|entry| op(ledger, entry)));
        if ledger >= 3 {
            bookie.delete(LedgerId(ledger - 3)).unwrap();
        }
    }
    let stats = bookie.stats();
    let written = stats.written_bytes + bookie.compaction_status().written_bytes;
    println!("trimmed data: {:.4} bytes written for each byte added", written as f64 / stats.entry_bytes as f64);
    bookie.close();
}

/// Writes ledgers that are interleaved entry by entry.
fn interleaved(folder: &Path, megabytes: i64) {
    let bookie = open(folder, off(), true);
    let entries = megabytes * 1024 / LEDGERS;
    add(&bookie, (0..entries).flat_map(|entry| (0..LEDGERS).map(move |ledger| op(ledger, entry))));
    let alone = LEDGERS;
    add(&bookie, (0..100 << 10).map(|entry| op(alone, entry)));
    // The ledger written alone also ensures that the last interleaved segment is sealed.
    println!("catch-up reads, one ledger that was alone: {:.0} MB/s", read(&bookie, alone, 100 << 10, 1 << 20));
    let some = |from: i64| (from..LEDGERS).step_by(97);
    let speed = |from: i64| {
        let (mut bytes, began) = (0.0, Instant::now());
        for ledger in some(from) {
            bytes += read_all(&bookie, ledger, entries, 1 << 20);
        }
        bytes / 1e6 / began.elapsed().as_secs_f64()
    };
    println!("catch-up reads, {LEDGERS} interleaved ledgers of {entries} KB, before: {:.0} MB/s", speed(1));
    bookie.close();
    drop(bookie);

    let bookie = open(folder, CompactionConfig { sort_immediately: true, ..off() }, false);
    let took = wait(&bookie, "sorting", |bookie| bookie.stats().segments <= 3);
    let status = bookie.compaction_status();
    let rate = status.written_bytes as f64 / 1e6 / took.as_secs_f64();
    println!("sorted {} MB in {took:.1?}: {rate:.0} MB/s, {} merges", status.written_bytes / 1_000_000, status.merges);
    println!("catch-up reads, one ledger that was alone: {:.0} MB/s", read(&bookie, alone, 100 << 10, 1 << 20));
    let speed = |from: i64, max_bytes: usize| {
        let (mut bytes, began) = (0.0, Instant::now());
        for ledger in some(from) {
            bytes += read_all(&bookie, ledger, entries, max_bytes);
        }
        bytes / 1e6 / began.elapsed().as_secs_f64()
    };
    println!("catch-up reads, interleaved ledgers, sorted: {:.0} MB/s", speed(2, 1 << 20));
    println!("catch-up reads, interleaved ledgers, sorted, entry by entry: {:.0} MB/s", speed(3, 1));
    // Ledgers with consecutive ids are now adjacent on disk.
    let (mut bytes, began) = (0.0, Instant::now());
    for ledger in 4000..5000 {
        bytes += read_all(&bookie, ledger, entries, 1 << 20);
    }
    println!("a thousand ledgers one after the other: {:.0} MB/s", bytes / 1e6 / began.elapsed().as_secs_f64());
    bookie.close();
}

fn read(bookie: &Bookie, ledger: i64, entries: i64, max_bytes: usize) -> f64 {
    let began = Instant::now();
    read_all(bookie, ledger, entries, max_bytes) / 1e6 / began.elapsed().as_secs_f64()
}

fn read_all(bookie: &Bookie, ledger: i64, entries: i64, max_bytes: usize) -> f64 {
    let mut bytes = 0.0;
    let mut entry = 0;
    while entry < entries {
        let found = match max_bytes {
            1 => vec![bookie.read(LedgerId(ledger), EntryId(entry)).unwrap()],
            _ => bookie.read_many(LedgerId(ledger), EntryId(entry), EntryId(entries - 1), max_bytes).unwrap(),
        };
        entry += found.len() as i64;
        bytes += found.iter().map(|found| found.len() as f64).sum::<f64>();
    }
    bytes
}

/// Deletes most of the interleaved ledgers, and keeps adding while the rest are merged.
fn reclaim(folder: &Path, megabytes: i64) {
    for (name, rate, is_forced) in [
        ("no compaction", CompactionRate::Unlimited, false),
        ("compaction at 50 MB/s", CompactionRate::BytesPerSecond(50_000_000), true),
        ("compaction without limit", CompactionRate::Unlimited, true),
    ] {
        let major = PeriodicCompaction { threshold: 0.8, interval: Duration::from_secs(1 << 20), max_run_time: None };
        let bookie = open(folder, CompactionConfig { major: Some(major), rate, ..off() }, true);
        let entries = megabytes * 1024 / 100;
        add(&bookie, (0..entries).flat_map(|entry| (0..100).map(move |ledger| op(ledger, entry))));
        for ledger in (0..100).filter(|ledger| ledger % 10 > 2) {
            bookie.delete(LedgerId(ledger)).unwrap();
        }
        let began = Instant::now();
        if is_forced {
            bookie.compact(CompactionKind::Major);
        }
        let mut latencies = Vec::new();
        let (sender, receiver) = channel();
        let sink: Arc<dyn AddSink> = Arc::new(Count(sender));
        let mut took = None;
        for entry in 0.. {
            let is_over = began.elapsed() > Duration::from_secs(4);
            let is_done = bookie.compaction_status().major.runs == 1;
            if is_done && took.is_none() {
                took = Some(began.elapsed());
            }
            if if is_forced { is_done } else { is_over } {
                break;
            }
            let sent = Instant::now();
            bookie.add(op(1000, entry), &sink);
            receiver.recv().unwrap();
            latencies.push(sent.elapsed());
        }
        latencies.sort_unstable();
        let at = |share: f64| latencies[((latencies.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e6;
        println!("{name}: {} adds, p50 {:.0} p99 {:.0} p99.9 {:.0} us", latencies.len(), at(0.5), at(0.99), at(0.999));
        if let Some(took) = took {
            let status = bookie.compaction_status();
            println!(
                "  {} MB reclaimed and {} MB written in {took:.1?}: {:.0} MB/s reclaimed",
                status.reclaimed_by_compaction_bytes / 1_000_000,
                status.written_bytes / 1_000_000,
                status.reclaimed_by_compaction_bytes as f64 / 1e6 / took.as_secs_f64(),
            );
        }
        bookie.close();
    }
}
