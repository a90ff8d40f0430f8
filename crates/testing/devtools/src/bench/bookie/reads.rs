//! Catch-up readers: a single one at full speed, or several at a fixed rate concurrently with the adds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use ledger::BookieAccess;
use ledger::remote::{RemoteBookie, RemoteConfig};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use super::adds::Written;
use crate::bench::process::Usage;
use crate::run::Failed;

/// The request size of the single full-speed reader.
const READ_BYTES: usize = 1 << 20;

/// The request size of the rate-limited readers, which is about what a broker's dispatcher reads at once
/// (`dispatcherMaxReadBatchSize`: 100 entries).
const PACED_READ_BYTES: usize = 128 << 10;

/// The measurements of reading ledgers from their first entry to their last.
#[derive(Debug, Clone, Copy)]
pub(super) struct CatchUp {
    pub(super) bytes: u64,
    pub(super) took: Duration,
    pub(super) cpu: Duration,
}

/// Reads `ledgers` of the written ledgers sequentially. They are chosen far apart, so that none benefits from data read
/// for another.
pub(super) async fn catch_up(
    address: &str,
    config: &RemoteConfig,
    written: Written,
    ledgers: u32,
    pids: &[u32],
) -> Result<CatchUp, Failed> {
    let bookie = RemoteBookie::new(address, config.clone(), &Handle::current());
    let (before, started) = (Usage::of(pids)?, Instant::now());
    let mut bytes = 0;
    let step = (written.ledgers / u64::from(ledgers.max(1))).max(1);
    for i in (0..written.ledgers).step_by(step as usize).take(ledgers as usize) {
        let ledger = LedgerId(written.first_ledger + i as i64);
        bytes += read_ledger(&bookie, ledger, entries_of(written), READ_BYTES, |_| async { true }).await?;
    }
    let took = started.elapsed();
    Ok(CatchUp { bytes, took, cpu: (Usage::of(pids)? - before).cpu })
}

/// Drops the page cache, so that reads go to the disk.
pub(super) fn drop_caches() -> Result<(), Failed> {
    crate::run::command("sync", &[], &[])?;
    std::fs::write("/proc/sys/vm/drop_caches", "3")
        .map_err(|error| Failed(format!("cannot drop the page cache: {error} (needs root)")))
}

/// Returns the number of entries that every written ledger has at least.
fn entries_of(written: Written) -> u64 {
    written.entries / written.ledgers
}

/// Reads the first `entries` entries with up to `at_once` bytes per request, and returns their payload size. Stops
/// early if `should_continue` returns false after a response.
async fn read_ledger<F: Future<Output = bool>>(
    bookie: &RemoteBookie,
    ledger: LedgerId,
    entries: u64,
    at_once: usize,
    mut should_continue: impl FnMut(usize) -> F,
) -> Result<u64, Failed> {
    let (mut next, mut bytes) = (0, 0);
    while next < entries as i64 {
        let found = bookie.read(ledger, EntryId(next), EntryId(entries as i64 - 1), at_once).await;
        let found = found.map_err(|error| Failed(format!("cannot read: {error}")))?;
        next += found.len() as i64;
        let payload: usize = found.iter().map(|entry| entry.len() - bookkeeper_proto::ENTRY_HEADER_LEN).sum();
        bytes += payload as u64;
        if !should_continue(payload).await {
            break;
        }
    }
    Ok(bytes)
}

/// Readers that run on their own thread, one per ledger. Each starts over when it reaches the end.
pub(super) struct Readers {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<(), Failed>>,
}

/// The stop flag and the byte counter that the readers share with their handle.
struct Shared {
    is_over: AtomicBool,
    read_bytes: AtomicU64,
}

impl Readers {
    /// Starts the readers. `bytes_per_second` is their combined rate. Their starts are staggered, so that their
    /// requests do not always coincide.
    pub(super) fn start(
        address: &str,
        config: &RemoteConfig,
        written: Written,
        bytes_per_second: u64,
    ) -> Result<Readers, Failed> {
        let shared = Arc::new(Shared { is_over: AtomicBool::new(false), read_bytes: AtomicU64::new(0) });
        let (address, config) = (address.to_owned(), RemoteConfig { channels: 1, ..config.clone() });
        let rate = (bytes_per_second / written.ledgers).max(1);
        let between = Duration::from_secs_f64(PACED_READ_BYTES as f64 / bytes_per_second.max(1) as f64);
        let theirs = shared.clone();
        let work = move || {
            crate::bench::block_on(async {
                let mut readers = tokio::task::JoinSet::new();
                let now = Instant::now();
                for i in 0..written.ledgers {
                    let start = now + between * u32::try_from(i).unwrap_or(u32::MAX);
                    let bookie = RemoteBookie::new(&address, config.clone(), &Handle::current());
                    let ledger = LedgerId(written.first_ledger + i as i64);
                    readers.spawn(read_at(theirs.clone(), bookie, ledger, entries_of(written), rate, start));
                }
                while let Some(done) = readers.join_next().await {
                    done.map_err(|error| Failed(error.to_string()))??;
                }
                Ok(())
            })
        };
        Ok(Readers { shared, thread: std::thread::spawn(work) })
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.shared.read_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn stop(self) -> Result<(), Failed> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|_| Err(Failed("a reader panicked".to_owned())))
    }
}

async fn read_at(
    shared: Arc<Shared>,
    bookie: RemoteBookie,
    ledger: LedgerId,
    entries: u64,
    rate: u64,
    start: Instant,
) -> Result<(), Failed> {
    sleep_until(start).await;
    let read = AtomicU64::new(0);
    while !shared.is_over.load(Ordering::Relaxed) {
        read_ledger(&bookie, ledger, entries, PACED_READ_BYTES, |bytes| {
            shared.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            let so_far = read.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
            let due = start + Duration::from_micros(so_far.saturating_mul(1_000_000) / rate);
            let shared = &shared;
            async move {
                sleep_until(due).await;
                !shared.is_over.load(Ordering::Relaxed)
            }
        })
        .await?;
    }
    Ok(())
}
