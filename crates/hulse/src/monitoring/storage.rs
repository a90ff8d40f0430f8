//! The checks of the bookie in this process. They hold it weakly, so that they keep no directory locked after a stop.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bookie::{Distribution, Storage};
use bookie_server::garbage::GarbageTask;
use bookie_server::wire::{Latencies, Op, WireStats};
use conditions::{Condition, Findings, Monitor, Recent, judge_disk, list};

use super::{LONG_PERIOD, SHORT_PERIOD};
use crate::capacity::DiskForecast;

/// Checks the space and the speed of the disks. `read_only` is open while the bookie takes no entries.
pub(crate) fn check_disks(
    monitor: &Monitor,
    id: &str,
    storage: &Arc<Storage>,
    disks: Arc<DiskForecast>,
    read_only: &'static Condition,
) {
    super::stalls::check_writes(monitor, storage);
    let syncs = Vec::from_iter(storage.logs().iter().map(|_| Recent::<(u64, Distribution)>::default()));
    let storage = Arc::downgrade(storage);
    let bookie = id.to_owned();
    monitor.add("the storage", SHORT_PERIOD, move |found: &mut Findings| {
        let Some(storage) = storage.upgrade() else { return };
        let labels = [("bookie", bookie.as_str())];
        if storage.is_read_only() {
            // The storage of a standalone server keeps no reason.
            let reason = storage.state().read_only.clone().unwrap_or_else(|| "its disk is full or failing".into());
            found.open(read_only, &labels, &reason);
        }
        judge_disk(found, &bookie, disks.used_percent(), disks.time_left().map(|left| left.as_secs_f64()));
        for (log, recent) in storage.logs().iter().zip(&syncs) {
            let commits = log.commit_stats();
            // The samples are counted in entries, because a slower disk makes fewer fsyncs.
            let p99_us = recent.percentile(&(commits.batch_entries.sum(), commits.sync_us), |now, earlier| {
                (now.0.saturating_sub(earlier.0), now.1.since(&earlier.1).quantile(0.99) as f64)
            });
            found.judge(&list::JOURNAL_SYNC, p99_us / 1000.0, &labels);
        }
    });
}

/// Checks what only the bookie of a cluster has: the requests on its port, and its garbage collection.
pub(crate) fn check_bookie(monitor: &Monitor, id: &str, wire: Arc<WireStats>, garbage: &Arc<GarbageTask>) {
    let requests = [(Op::Add, &list::BOOKIE_ADD), (Op::Read, &list::BOOKIE_READ), (Op::BatchRead, &list::BOOKIE_READ)]
        .map(|(op, condition)| (op, condition, Recent::<Latencies>::default()));
    let garbage = Arc::downgrade(garbage);
    let bookie = id.to_owned();
    monitor.add("the bookie", LONG_PERIOD, move |found: &mut Findings| {
        let labels = [("bookie", bookie.as_str())];
        let is_stopped = garbage.upgrade().is_some_and(|task| task.stats().is_stopped.load(Ordering::Relaxed));
        found.judge(&list::GARBAGE_STOPPED, is_stopped.into(), &labels);
        for (op, condition, recent) in &requests {
            let p99_seconds = recent.percentile(&wire.latencies(*op).success, |now, earlier| {
                let between = now.since(earlier);
                (between.count(), between.quantile(0.99).as_secs_f64())
            });
            found.judge(condition, p99_seconds * 1000.0, &labels);
        }
    });
}
