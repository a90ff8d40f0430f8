//! Metrics on the latency and size of commits (one write and one fsync of a batch of requests). They are recorded by
//! the thread that currently owns the log.

use std::time::Duration;

use crate::histogram::{Distribution, Histogram};

/// The live histograms behind [`CommitStats`], whose fields document them.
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

/// Statistics on the commits of one log since it was opened. Times are in microseconds. The names in parentheses are
/// BookKeeper's metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommitStats {
    /// Time from posting a request to the start of its commit (`JOURNAL_QUEUE_LATENCY`).
    pub queue_us: Distribution,
    /// Time from posting a request to its response (`JOURNAL_ADD_ENTRY`).
    pub answer_us: Distribution,
    /// Duration of each commit's write (`JOURNAL_FLUSH_LATENCY`).
    pub write_us: Distribution,
    /// Duration of each commit's fsync (`JOURNAL_SYNC`).
    pub sync_us: Distribution,
    /// Time to create each segment (`JOURNAL_CREATION_LATENCY`).
    pub segment_us: Distribution,
    /// Entries in each commit (`JOURNAL_FORCE_WRITE_BATCH_ENTRIES`).
    pub batch_entries: Distribution,
    /// Bytes of each commit as written, padding included (`JOURNAL_FORCE_WRITE_BATCH_BYTES`).
    pub batch_bytes: Distribution,
    /// Queue length each time a commit took its requests, those requests included. The current values are
    /// [`Stats::queue_requests`](crate::Stats) (`JOURNAL_QUEUE_SIZE`) and [`Stats::queue_bytes`](crate::Stats)
    /// (`JOURNAL_MEMORY_USED`).
    pub queue_requests: Distribution,
}

pub(crate) fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

/// Returns the time since an arbitrary fixed moment. The state machine reads no clock itself.
pub(crate) type Clock = Box<dyn Fn() -> Duration + Send>;
