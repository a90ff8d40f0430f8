//! Finds that this process cannot serve although it runs: it cannot open connections, or a write to its disk hangs.

use std::sync::Arc;
use std::time::Duration;

use bookie::Storage;
use conditions::{Findings, Monitor, list};
use tokio::time::Instant;

use super::SHORT_PERIOD;

/// A write hangs if two periodic checks in a row find it.
const WRITE_PATIENCE: Duration = Duration::from_secs(9);

/// A process that has only a few descriptors left fails most of the time.
const SPARE_DESCRIPTORS: usize = 4;

pub(super) fn check_descriptors(monitor: &Monitor) {
    let server = monitor.server().to_owned();
    let mut failing_since = None;
    monitor.add("the file descriptors", SHORT_PERIOD, move |found: &mut Findings| {
        let Some(error) = platform::process::lack_of_descriptors(SPARE_DESCRIPTORS) else {
            failing_since = None;
            return;
        };
        let time = failing_since.get_or_insert_with(Instant::now).elapsed().max(Duration::from_secs(2));
        let labels = [("server", server.as_str()), ("task", "open connections")];
        if let Some(case) = found.judge(&list::SERVER_STALLED, time.as_secs_f64(), &labels) {
            case.cause = format!("{}: it has run out of file descriptors: {error}", case.cause);
            "Raise its limit of open files (`ulimit -n`, or `LimitNOFILE` with systemd), or close connections."
                .clone_into(&mut case.cure);
        }
    });
}

/// The storage is held weakly, so that no directory stays locked after a stop.
pub(super) fn check_writes(monitor: &Monitor, storage: &Arc<Storage>) {
    let server = monitor.server().to_owned();
    let mut logs = Vec::from_iter(storage.work_in_progress().map(|_| (None, Instant::now())));
    let storage = Arc::downgrade(storage);
    monitor.add("the writes", SHORT_PERIOD, move |found: &mut Findings| {
        let Some(storage) = storage.upgrade() else { return };
        for (seen, work) in logs.iter_mut().zip(storage.work_in_progress()) {
            if work.is_none() || work != seen.0 {
                *seen = (work, Instant::now());
            } else if seen.1.elapsed() >= WRITE_PATIENCE {
                judge_write(found, &server, seen.1.elapsed(), "a write hangs without an error");
            }
        }
    });
}

pub(crate) fn judge_write(found: &mut Findings, server: &str, time: Duration, reason: &str) {
    let labels = [("server", server), ("task", broker_checks::stalls::WRITING)];
    if let Some(case) = found.judge(&list::SERVER_STALLED, time.as_secs_f64(), &labels) {
        case.cause.extend([": ", reason]);
        "Repair or replace the volume, and start the server if it has exited.".clone_into(&mut case.cure);
    }
}
