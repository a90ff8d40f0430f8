//! Latency summaries of requests and commits, and the wire server's counters, under BookKeeper's metric names.

use std::time::Duration;

use ::bookie::{CommitStats, Distribution, Storage};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::metrics::{Family, Summary};
use crate::wire::{Latencies, Op, OpLatencies, WireStats};

/// Quantiles cover at least this period, and at most twice as long if the metrics are scraped regularly.
const WINDOW: Duration = Duration::from_secs(60);

/// The quantiles that BookKeeper exports.
const QUANTILES: [f64; 7] = [0.5, 0.75, 0.95, 0.99, 0.999, 0.9999, 1.0];

/// Returns the names of the metric families for one operation.
fn names(op: Op) -> &'static [&'static str] {
    match op {
        Op::Add => &["bookkeeper_server_ADD_ENTRY", "bookkeeper_server_ADD_ENTRY_REQUEST", "bookie_BOOKIE_ADD_ENTRY"],
        Op::RecoveryAdd => &["bookie_BOOKIE_RECOVERY_ADD_ENTRY"],
        Op::Read => {
            &["bookkeeper_server_READ_ENTRY", "bookkeeper_server_READ_ENTRY_REQUEST", "bookie_BOOKIE_READ_ENTRY"]
        }
        Op::FenceRead => &["bookkeeper_server_READ_ENTRY_FENCE_READ", "bookkeeper_server_READ_ENTRY_FENCE_REQUEST"],
        Op::LongPollRead => {
            &["bookkeeper_server_READ_ENTRY_LONG_POLL_READ", "bookkeeper_server_READ_ENTRY_LONG_POLL_REQUEST"]
        }
        Op::ReadLac => &["bookkeeper_server_READ_LAC", "bookkeeper_server_READ_LAC_REQUEST"],
        Op::WriteLac => &["bookkeeper_server_WRITE_LAC", "bookkeeper_server_WRITE_LAC_REQUEST"],
        Op::ForceLedger => &["bookkeeper_server_FORCE_LEDGER", "bookkeeper_server_FORCE_LEDGER_REQUEST"],
        Op::BookieInfo => &["bookkeeper_server_GET_BOOKIE_INFO", "bookkeeper_server_GET_BOOKIE_INFO_REQUEST"],
        Op::ListEntries => &[
            "bookkeeper_server_GET_LIST_OF_ENTRIES_OF_LEDGER",
            "bookkeeper_server_GET_LIST_OF_ENTRIES_OF_LEDGER_REQUEST",
        ],
        Op::BatchRead => &["hulse_wire_batch_read"],
        Op::Auth | Op::StartTls | Op::Unknown => &[],
    }
}

/// Earlier snapshots of the counters, so that quantiles describe only recent requests.
#[derive(Default)]
pub(super) struct Window {
    /// Oldest first, at most two.
    snapshots: Mutex<Vec<(Instant, Snapshot)>>,
}

/// The histograms of requests and of the log's group commits at one point in time.
struct Snapshot {
    /// In the order of [`Op::ALL`].
    requests: Vec<OpLatencies>,
    /// In the order of the log directories.
    commits: Vec<CommitStats>,
}

impl Window {
    /// Returns the metric families, and keeps a new snapshot if the last one is at least [`WINDOW`] old.
    pub(super) fn families(&self, wire: &WireStats, storage: &Storage) -> Vec<Family> {
        let now = Instant::now();
        let current = Snapshot {
            requests: Op::ALL.iter().map(|op| wire.latencies(*op)).collect(),
            commits: storage.folders().into_iter().map(|folder| folder.commits).collect(),
        };
        let mut snapshots = self.snapshots.lock();
        let before = snapshots.first().map(|(_, snapshot)| snapshot);
        let mut all = counter_families(wire);
        all.extend(request_families(&current.requests, before.map(|before| &before.requests)));
        all.extend(commit_families(&current.commits, before.map(|before| &before.commits)));
        if snapshots.last().is_none_or(|(taken, _)| now - *taken >= WINDOW) {
            if snapshots.len() == 2 {
                snapshots.remove(0);
            }
            snapshots.push((now, current));
        }
        all
    }
}

fn request_families(now: &[OpLatencies], before: Option<&Vec<OpLatencies>>) -> Vec<Family> {
    let mut all = Vec::new();
    for (at, op) in Op::ALL.into_iter().enumerate() {
        let before = before.map(|before| &before[at]);
        let succeeded = summary(&now[at].success, before.map(|before| &before.success));
        let failed = summary(&now[at].failure, before.map(|before| &before.failure));
        all.extend(names(op).iter().map(|name| Family::summary(*name, &succeeded, &failed)));
    }
    all
}

type CommitDistribution = fn(&CommitStats) -> &Distribution;

/// Each row is a metric name, the distribution behind it, and a divisor, which converts times to milliseconds.
const COMMITS: [(&str, CommitDistribution, f64); 7] = [
    ("bookie_journal_JOURNAL_ADD_ENTRY", |stats| &stats.answer_us, 1000.0),
    ("bookie_journal_JOURNAL_QUEUE_LATENCY", |stats| &stats.queue_us, 1000.0),
    ("bookie_journal_JOURNAL_FLUSH_LATENCY", |stats| &stats.write_us, 1000.0),
    ("bookie_journal_JOURNAL_SYNC", |stats| &stats.sync_us, 1000.0),
    ("bookie_journal_JOURNAL_CREATION_LATENCY", |stats| &stats.segment_us, 1000.0),
    ("bookie_journal_JOURNAL_FORCE_WRITE_BATCH_ENTRIES", |stats| &stats.batch_entries, 1.0),
    ("bookie_journal_JOURNAL_FORCE_WRITE_BATCH_BYTES", |stats| &stats.batch_bytes, 1.0),
];

fn commit_families(now: &[CommitStats], before: Option<&Vec<CommitStats>>) -> Vec<Family> {
    let family = |(name, of, unit): (&str, CommitDistribution, f64)| {
        let summaries: Vec<Summary> = now
            .iter()
            .enumerate()
            .map(|(index, stats)| {
                let all = of(stats);
                let recent =
                    before.and_then(|before| before.get(index)).map_or(all.clone(), |before| all.since(of(before)));
                let quantile = |share| (share, recent.quantile(share) as f64 / unit);
                Summary {
                    count: all.count(),
                    sum: all.sum() as f64 / unit,
                    quantiles: QUANTILES.into_iter().map(quantile).collect(),
                }
            })
            .collect();
        let labels = |index: usize| vec![("success", "true".to_owned()), ("journalIndex", index.to_string())];
        Family::summaries(name, summaries.iter().enumerate().map(|(index, summary)| (labels(index), summary)))
    };
    COMMITS.into_iter().map(family).collect()
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Builds a summary in milliseconds: count and sum since startup, quantiles since `before`.
fn summary(all: &Latencies, before: Option<&Latencies>) -> Summary {
    let recent = before.map_or_else(|| all.clone(), |before| all.since(before));
    Summary {
        count: all.count(),
        sum: ms(all.sum()),
        quantiles: QUANTILES.iter().map(|share| (*share, ms(recent.quantile(*share)))).collect(),
    }
}

fn counter_families(wire: &WireStats) -> Vec<Family> {
    let counts = wire.counts();
    let gauge = |name: &str, value: u64| Family::gauge(name, value as f64);
    let counter = |name: &str, value: u64| Family::counter(name, value as f64);
    vec![
        gauge("bookkeeper_server_ADD_ENTRY_IN_PROGRESS", counts.adds_in_progress),
        gauge("bookkeeper_server_READ_ENTRY_IN_PROGRESS", counts.reads_in_progress),
        // A blocked connection is not read at all, so the same count applies to adds and reads.
        gauge("bookkeeper_server_ADD_ENTRY_BLOCKED", counts.connections_blocked),
        gauge("bookkeeper_server_READ_ENTRY_BLOCKED", counts.connections_blocked),
        counter("bookkeeper_server_ADD_ENTRY_REJECTED", counts.adds_rejected),
        counter("bookkeeper_server_READ_ENTRY_REJECTED", counts.reads_rejected),
        counter("bookie_READ_BYTES", counts.read_bytes),
        gauge("hulse_wire_connections", counts.connections),
        counter("hulse_wire_connections_opened_total", counts.connections_opened),
        counter("hulse_wire_connections_refused_total", counts.connections_refused),
        counter("hulse_wire_connections_broken_total", counts.connections_broken),
        counter("hulse_wire_connections_stalled_total", counts.connections_stalled),
        counter("hulse_wire_tls_failures_total", counts.tls_failures),
        counter("hulse_wire_received_bytes_total", counts.received_bytes),
        counter("hulse_wire_sent_bytes_total", counts.sent_bytes),
        gauge("hulse_wire_long_polls_waiting", counts.long_polls_waiting),
        counter("hulse_wire_reads_from_disk_total", counts.reads_from_disk),
        counter("hulse_wire_writes_total", counts.writes),
    ]
}
