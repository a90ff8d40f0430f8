//! What auto-recovery counts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Since the process began, unless said otherwise.
#[derive(Debug, Default)]
pub struct Stats {
    pub auditor: AuditorStats,
    pub worker: WorkerStats,
}

#[derive(Debug, Default)]
pub struct AuditorStats {
    /// 1 while this process is the cluster's auditor.
    pub is_auditor: AtomicU64,
    /// Marks that the auditor made.
    pub under_replicated: AtomicU64,
    /// Absences of bookies that were, and at the moment are, waited out.
    pub delayed: AtomicU64,
    pub delayed_now: AtomicU64,
    /// Ledgers whose entries were looked for by checks of all ledgers.
    pub ledgers_checked: AtomicU64,
    /// Looks at which bookies the ledgers name.
    pub indexing: Timed,
    /// Marking the ledgers of lost bookies.
    pub publishing: Timed,
    /// Checks of all ledgers, each of its own kind.
    pub checks: Timed,
    pub placement_checks: Timed,
    pub replicas_checks: Timed,
    /// Closed ledgers whose replicas are not as far apart as the placement policy demands, at the last check.
    pub misplaced: AtomicU64,
    /// Those that reach what it demands, but not all that it would like.
    pub softly_placed: AtomicU64,
    /// Closed ledgers with an entry that has no replica, at the last check of replicas.
    pub without_replica: AtomicU64,
    /// Others with an entry that has fewer replicas than its ack quorum.
    pub below_ack_quorum: AtomicU64,
    /// Others with an entry that has fewer replicas than its write quorum.
    pub below_write_quorum: AtomicU64,
}

#[derive(Debug, Default)]
pub struct WorkerStats {
    /// Ledgers that were worked on; succeeded: nothing is missing any more.
    pub rereplications: Timed,
    /// Ledgers of which at least one fragment was replicated.
    pub ledgers: AtomicU64,
    /// Ledgers whose replicas were moved apart, because the placement policy asks for it.
    pub moved_apart: AtomicU64,
    pub entries_read: AtomicU64,
    pub bytes_read: AtomicU64,
    pub entries_written: AtomicU64,
    pub bytes_written: AtomicU64,
    /// Ledgers that could not be replicated and are locked for a while.
    pub deferred: AtomicU64,
}

/// How often something was done, and how long it took.
#[derive(Debug, Default)]
pub struct Timed {
    pub succeeded: AtomicU64,
    pub succeeded_ms: AtomicU64,
    pub failed: AtomicU64,
    pub failed_ms: AtomicU64,
}

impl Timed {
    pub(crate) fn note(&self, took: Duration, is_success: bool) {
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
