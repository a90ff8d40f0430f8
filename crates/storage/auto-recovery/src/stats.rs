//! The counters and gauges of auto-recovery.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::clock::session_time;

/// The time after which a byte counts about a third in a [`RecentRate`].
const RATE_MEMORY_SECONDS: f64 = 5.0;

/// The statistics of one daemon. Counters are totals since the process started, unless noted otherwise.
#[derive(Debug, Default)]
pub struct Stats {
    pub auditor: AuditorStats,
    pub worker: WorkerStats,
}

/// The statistics of the auditor.
#[derive(Debug, Default)]
pub struct AuditorStats {
    /// 1 while this process is the cluster's auditor.
    pub is_auditor: AtomicU64,
    /// Number of times that the auditor marked a ledger as under-replicated.
    pub under_replicated: AtomicU64,
    /// Number of bookie absences for which the recovery delay was applied. `delayed_now` counts those that are still
    /// waiting.
    pub delayed: AtomicU64,
    pub delayed_now: AtomicU64,
    /// Number of ledgers probed by the periodic fragment check.
    pub ledgers_checked: AtomicU64,
    /// Scans of which bookies the ledgers use.
    pub indexing: Timed,
    /// Runs that mark the ledgers of lost bookies.
    pub marking: Timed,
    /// Periodic fragment checks of all ledgers. The other two kinds of checks have their own fields.
    pub fragment_checks: Timed,
    pub placement_checks: Timed,
    pub replicas_checks: Timed,
    /// Closed ledgers that violated the placement policy at the last placement check.
    pub misplaced: AtomicU64,
    /// Closed ledgers that met the policy's minimum but not its desired spread at the last placement check.
    pub softly_placed: AtomicU64,
    /// Closed ledgers with an entry that had no replica at the last replica check.
    pub without_replica: AtomicU64,
    /// Closed ledgers whose worst entry had at least one replica, but fewer than the ack quorum.
    pub below_ack_quorum: AtomicU64,
    /// Closed ledgers whose worst entry had an ack quorum of replicas, but fewer than the write quorum.
    pub below_write_quorum: AtomicU64,
}

/// The statistics of the replication worker.
#[derive(Debug, Default)]
pub struct WorkerStats {
    /// Attempts to repair a ledger. An attempt succeeds if nothing is missing afterwards.
    pub rereplications: Timed,
    /// Ledgers of which at least one fragment was replicated.
    pub ledgers: AtomicU64,
    /// Ledgers whose replicas were moved to adhere to the placement policy.
    pub placement_repairs: AtomicU64,
    pub entries_read: AtomicU64,
    pub bytes_read: AtomicU64,
    pub entries_written: AtomicU64,
    pub bytes_written: AtomicU64,
    pub write_rate: RecentRate,
    /// Number of times that a ledger could not be completed and was kept locked for a later attempt.
    pub deferred: AtomicU64,
}

/// The bytes per second of the last few seconds.
#[derive(Debug, Default)]
pub struct RecentRate(Mutex<(Duration, f64)>);

impl RecentRate {
    pub fn bytes_per_second(&self) -> u64 {
        self.add(0) as u64
    }

    /// Returns the new rate.
    pub(crate) fn add(&self, bytes: usize) -> f64 {
        let (now, mut recent) = (session_time(), self.0.lock());
        let kept = (-now.saturating_sub(recent.0).as_secs_f64() / RATE_MEMORY_SECONDS).exp();
        *recent = (now, recent.1 * kept + bytes as f64 / RATE_MEMORY_SECONDS);
        recent.1
    }
}

/// The count and total duration of an operation, by outcome.
#[derive(Debug, Default)]
pub struct Timed {
    pub succeeded: AtomicU64,
    pub succeeded_ms: AtomicU64,
    pub failed: AtomicU64,
    pub failed_ms: AtomicU64,
}

impl Timed {
    pub(crate) fn record(&self, took: Duration, is_success: bool) {
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let (count, sum) =
            if is_success { (&self.succeeded, &self.succeeded_ms) } else { (&self.failed, &self.failed_ms) };
        count.fetch_add(1, Ordering::Relaxed);
        sum.fetch_add(ms, Ordering::Relaxed);
    }
}

pub(crate) fn count(counter: &AtomicU64, more: usize) {
    counter.fetch_add(more as u64, Ordering::Relaxed);
}
