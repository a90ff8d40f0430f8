//! How long commits take and what they hold, for metrics. Recorded by whoever has the log.

use std::time::Duration;

use crate::histogram::{Distribution, Histogram};

#[derive(Debug, Default)]
pub(crate) struct CommitCounters {
    pub(crate) queue_us: Histogram,
    pub(crate) answer_us: Histogram,
    pub(crate) write_us: Histogram,
    pub(crate) sync_us: Histogram,
    pub(crate) segment_us: Histogram,
    pub(crate) batch_entries: Histogram,
    pub(crate) batch_bytes: Histogram,
    pub(crate) queue_requests: Histogram,
}

impl CommitCounters {
    pub(crate) fn read(&self) -> CommitStats {
        CommitStats {
            queue_us: self.queue_us.read(),
            answer_us: self.answer_us.read(),
            write_us: self.write_us.read(),
            sync_us: self.sync_us.read(),
            segment_us: self.segment_us.read(),
            batch_entries: self.batch_entries.read(),
            batch_bytes: self.batch_bytes.read(),
            queue_requests: self.queue_requests.read(),
        }
    }
}

/// The commits of one log since it was opened. Times in microseconds; the names in parentheses are those of the original's metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommitStats {
    /// Of each request, from when it was posted to when its commit began (`JOURNAL_QUEUE_LATENCY`).
    pub queue_us: Distribution,
    /// Of each request, from when it was posted to when it was answered (`JOURNAL_ADD_ENTRY`).
    pub answer_us: Distribution,
    /// Of each commit's write (`JOURNAL_FLUSH_LATENCY`).
    pub write_us: Distribution,
    /// Of each commit's sync (`JOURNAL_SYNC`).
    pub sync_us: Distribution,
    /// Of each segment that was begun (`JOURNAL_CREATION_LATENCY`).
    pub segment_us: Distribution,
    /// Entries in each commit (`JOURNAL_FORCE_WRITE_BATCH_ENTRIES`).
    pub batch_entries: Distribution,
    /// Bytes of each commit as written, padding included (`JOURNAL_FORCE_WRITE_BATCH_BYTES`).
    pub batch_bytes: Distribution,
    /// Requests that waited when a commit took its share, those of the commit included. Now: [`Stats::queue_requests`](crate::Stats)
    /// (`JOURNAL_QUEUE_SIZE`) and [`Stats::queue_bytes`](crate::Stats) (`JOURNAL_MEMORY_USED`).
    pub queue_requests: Distribution,
}

pub(crate) fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

/// The time since some moment. The core reads no clock of its own.
pub(crate) type Clock = Box<dyn Fn() -> Duration + Send>;
