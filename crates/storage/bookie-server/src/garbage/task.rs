//! The background task that runs garbage collection passes, periodically and on an operator's request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use runtime::clock::{since_start, sleep_long};
use runtime::{BackgroundJob, TaskKind};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Collector, GarbageError};

/// Garbage collection counters since the bookie started.
#[derive(Debug, Default)]
pub struct GarbageStats {
    pub passes: AtomicU64,
    pub failed_passes: AtomicU64,
    /// Whether the latest pass failed.
    pub is_stopped: AtomicBool,
    /// Number of deleted ledgers.
    pub deleted: AtomicU64,
    /// Whether a pass that an operator requested is queued or running.
    pub is_forced: AtomicBool,
}

/// The handle of the garbage collection task. Dropping it stops the task.
#[derive(Debug)]
pub struct GarbageTask {
    force: mpsc::Sender<()>,
    stats: Arc<GarbageStats>,
    task: JoinHandle<()>,
}

/// Intervals between passes; `None` for never.
#[derive(Clone, Copy, Debug)]
pub struct Intervals {
    /// `gcWaitTime`: the interval between passes for deleted ledgers.
    pub deleted_ledgers: Option<Duration>,
    /// `gcOverreplicatedLedgerWaitTime`: the interval between passes for over-replicated ledgers.
    pub over_replicated: Option<Duration>,
}

impl GarbageTask {
    /// Spawns the task. The first pass runs after one interval; ledgers must be missing in several passes anyway.
    pub fn start(collector: Collector, intervals: Intervals) -> Self {
        let (force, forced) = mpsc::channel(1);
        let stats = Arc::new(GarbageStats::default());
        let task =
            runtime::spawn(TaskKind::Duty("garbage collection"), run(collector, intervals, forced, Arc::clone(&stats)));
        Self { force, stats, task }
    }

    /// Requests an immediate pass. A request that is still queued covers this one too.
    pub fn force(&self) {
        self.stats.is_forced.store(true, Ordering::Relaxed);
        let _ = self.force.try_send(());
    }

    pub fn stats(&self) -> &GarbageStats {
        &self.stats
    }
}

impl Drop for GarbageTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(mut collector: Collector, intervals: Intervals, mut forced: mpsc::Receiver<()>, stats: Arc<GarbageStats>) {
    let Intervals { deleted_ledgers, over_replicated } = intervals;
    let mut over_replicated_at = over_replicated.map(|interval| since_start() + interval);
    let mut job = BackgroundJob::new("finish a garbage collection pass").urgent();
    let mut over_replicated_job = BackgroundJob::new("delete over-replicated ledgers").urgent();
    loop {
        // A ledger must be missing in several passes that lie apart, so the usual back-off is too short. A pass that has
        // failed is only repeated in time to keep one failure from becoming a condition.
        let is_failing = job.is_failing() || over_replicated_job.is_failing();
        let longest = if is_failing { BackgroundJob::PATIENCE / 2 } else { Duration::MAX };
        let interval = deleted_ledgers.map(|interval| collector.pause(interval).min(longest));
        let pause = async {
            match interval {
                Some(interval) => sleep_long(interval).await,
                None => std::future::pending().await,
            }
        };
        // Each branch triggers one pass. Cancelling `recv` loses no request.
        runtime::select! {
            () = pause => {}
            () = collector.until_due_for_space(), if interval.is_some() => {}
            asked = forced.recv() => match asked {
                Some(()) => {}
                None => return,
            },
        }
        let mut deleted = 0;
        if over_replicated_job.is_failing() || over_replicated_at.is_some_and(|at| since_start() >= at) {
            deleted += record_pass(collector.pass_over_replicated().await, &stats, &mut over_replicated_job);
            over_replicated_at = over_replicated.map(|interval| since_start() + interval);
        }
        deleted += record_pass(collector.pass().await, &stats, &mut job);
        stats.deleted.fetch_add(deleted, Ordering::Relaxed);
        stats.is_forced.store(false, Ordering::Relaxed);
    }
}

/// Returns the number of deleted ledgers.
fn record_pass(result: Result<u64, GarbageError>, stats: &GarbageStats, job: &mut BackgroundJob) -> u64 {
    stats.passes.fetch_add(1, Ordering::Relaxed);
    stats.is_stopped.store(result.is_err(), Ordering::Relaxed);
    stats.failed_passes.fetch_add(result.is_err().into(), Ordering::Relaxed);
    let describe = |problem: GarbageError| match std::error::Error::source(&problem) {
        Some(source) => format!("{problem}: {source}"),
        None => problem.to_string(),
    };
    job.record(result.map_err(describe)).unwrap_or(0)
}
