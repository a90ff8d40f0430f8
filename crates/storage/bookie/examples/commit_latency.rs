//! Compares the latency of group commits with `fio --fdatasync=1` on a preallocated file, in the same directory and the
//! same run.
//!
//! Run `cargo run --release -p bookie --example commit_latency -- FOLDER [TURNS]`; `fio` must be on the path. Each
//! writer sends 1 KB entries and waits for each acknowledgement. The writers share one thread, as a server's
//! connections do; 64 threads would mostly measure wake-up latency. fio writes as many bytes per fsync as the commits
//! of that round did.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a tool for developers")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use bookie::{Bookie, BookieConfig};
use bookkeeper_proto::{AddDone, AddOp, AddSink, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey};
use disk::RealDisk;

const ENTRY_BYTES: usize = 1024;

/// Forwards all results of a commit as one message.
struct Answers(Sender<Vec<AddDone>>);

impl AddSink for Answers {
    fn added(&self, done: Vec<AddDone>) {
        self.0.send(done).expect("the writers wait");
    }
}

fn main() {
    let mut args = std::env::args().skip(1);
    let folder = PathBuf::from(args.next().expect("usage: commit_latency FOLDER [SECONDS]"));
    let turns: u64 = args.next().map_or(9, |turns| turns.parse().expect("a number of turns"));
    let _ = std::fs::remove_dir_all(folder.join("bookie"));
    let disk = Arc::new(RealDisk::open(folder.join("bookie")).unwrap());
    let bookie = Bookie::open(BookieConfig::default(), disk).unwrap().0;
    fill(&bookie);
    println!("writers | bookie p50 p99 us | entries/s | bytes/sync | fio p50 p99 us | p50 -fio us, ratio | p99 ratio");
    for writers in [1, 8, 64] {
        // Alternate in short rounds, so that other disk activity affects both sides. The median of the rounds is
        // reported.
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let (mut entries, mut bytes) = (0, 0);
        for turn in 0..turns {
            let before = bookie.reader().commit_stats();
            let mut latencies =
                adds(&bookie, writers, Duration::from_secs(1), writers * 1_000_000 + turn as i64 * 1000);
            let batches = bookie.reader().commit_stats().batch_bytes.since(&before.batch_bytes);
            latencies.sort_unstable();
            let at = |share: f64| latencies[((latencies.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e6;
            ours.push((at(0.5), at(0.99)));
            entries += latencies.len() as u64;
            bytes = (batches.sum() / batches.count()).next_multiple_of(4096);
            theirs.push(fio(&folder, bytes));
            for ledger in bookie.ledgers() {
                bookie.delete(ledger).unwrap();
            }
        }
        let (p50, p99) = medians(&ours);
        let (fio_p50, fio_p99) = medians(&theirs);
        println!(
            "{writers:7} | {p50:8.0} {p99:8.0} | {:9} | {bytes:10} | {fio_p50:6.0} {fio_p99:7.0} | {:+8.0} {:6.2} | {:6.2}",
            entries / turns,
            p50 - fio_p50,
            p50 / fio_p50,
            p99 / fio_p99,
        );
    }
    let commits = bookie.reader().commit_stats();
    let show = |name: &str, of: &bookie::Distribution| {
        println!("{name}: p50 {} p99 {} us", of.quantile(0.5), of.quantile(0.99));
    };
    show("in the queue", &commits.queue_us);
    show("write", &commits.write_us);
    show("sync", &commits.sync_us);
    show("answered", &commits.answer_us);
    bookie.close();
}

fn medians(turns: &[(f64, f64)]) -> (f64, f64) {
    let median = |mut values: Vec<f64>| {
        values.sort_unstable_by(f64::total_cmp);
        values[values.len() / 2]
    };
    (median(turns.iter().map(|turn| turn.0).collect()), median(turns.iter().map(|turn| turn.1).collect()))
}

/// Writes two segments and frees them, so that the measured commits overwrite allocated blocks.
fn fill(bookie: &Bookie) {
    let (sender, receiver) = channel();
    let sink: Arc<dyn AddSink> = Arc::new(Answers(sender));
    for entry in 0..200 {
        bookie.add(add_op(LedgerId(1), EntryId(entry), 1 << 20), &sink);
        receiver.recv().unwrap();
    }
    bookie.delete(LedgerId(1)).unwrap();
    // The deletion is acknowledged before its segments are freed.
    while bookie.stats().free_segments < 2 {
        std::thread::yield_now();
    }
}

/// Returns the add latencies of `writers` writers, each with its own ledger.
fn adds(bookie: &Bookie, writers: i64, time: Duration, first_ledger: i64) -> Vec<Duration> {
    let (sender, receiver) = channel();
    let sink: Arc<dyn AddSink> = Arc::new(Answers(sender));
    let started = Instant::now();
    let mut sent: Vec<Instant> = vec![started; writers as usize];
    let mut latencies = Vec::new();
    let first = (0..writers).map(|writer| add_op(LedgerId(first_ledger + writer), EntryId(0), ENTRY_BYTES));
    bookie.add_all(first.collect::<Vec<_>>(), &sink);
    let mut in_flight = writers;
    while in_flight > 0 {
        let done = receiver.recv().unwrap();
        let now = Instant::now();
        let mut next = Vec::with_capacity(done.len());
        for AddDone { ledger, entry, result, .. } in done {
            result.expect("the add succeeds");
            let sent = &mut sent[(ledger.0 - first_ledger) as usize];
            latencies.push(now - *sent);
            *sent = now;
            if now - started < time {
                next.push(add_op(ledger, EntryId(entry.0 + 1), ENTRY_BYTES));
            } else {
                in_flight -= 1;
            }
        }
        bookie.add_all(next, &sink);
    }
    latencies
}

fn add_op(ledger: LedgerId, entry: EntryId, len: usize) -> AddOp {
    let last_add_confirmed = EntryId(entry.0 - 1);
    let header = EntryHeader { ledger, entry, last_add_confirmed, length: len as u64 };
    let mut bytes = header.encode().to_vec();
    bytes.resize(bytes.len() + len, 7);
    let bytes = EntryBuf::verbatim(bytes.into()).unwrap();
    AddOp { ledger, entry, key: MasterKey([1; 20]), recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) }
}

/// Median and 99th percentile of a direct write with its fdatasync, in microseconds.
fn fio(folder: &Path, bytes: u64) -> (f64, f64) {
    let file = folder.join("fio.data");
    let run = |extra: &[String]| {
        let mut command = Command::new("fio");
        command.args([
            "--name=x",
            "--ioengine=psync",
            "--rw=write",
            "--direct=1",
            "--size=64m",
            "--output-format=json",
        ]);
        command.arg(format!("--filename={}", file.display())).args(extra);
        let output = command.output().expect("fio is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()
    };
    if !file.exists() {
        run(&["--bs=1m".to_owned(), "--end_fsync=1".to_owned()]);
    }
    let timed = [format!("--bs={bytes}"), "--fdatasync=1".into(), "--time_based".into(), "--runtime=1".into()];
    let report = run(&timed);
    let job = &report["jobs"][0];
    let percentile = |of: &serde_json::Value, share: &str| of["percentile"][share].as_f64().unwrap() / 1000.0;
    let (write, sync) = (&job["write"]["clat_ns"], &job["sync"]["lat_ns"]);
    // Combine write and fsync into one latency. A slow write and a slow fsync rarely coincide.
    let p50 = percentile(write, "50.000000") + percentile(sync, "50.000000");
    let p99 = percentile(write, "50.000000") + percentile(sync, "99.000000");
    (p50, p99)
}
