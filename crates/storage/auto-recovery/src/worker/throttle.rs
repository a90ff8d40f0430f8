//! The pace of re-replication.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The usual size of a batch. A bookie commits it in about a millisecond, so the adds of clients hardly notice that
/// they wait for it, and the round trip and the fsync are still shared by hundreds of small entries.
const BATCH_BYTES: usize = 256 << 10;
/// A batch has room for this many entries even if they are large, so that a distant bookie is not filled entry by entry.
const MIN_BATCH_ENTRIES: usize = 10;
/// The largest batch in bytes, unless its first entry is larger.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// A write that takes longer than this has probably spent its time on the network, where it delays nobody.
const MAX_PAUSE: Duration = Duration::from_millis(10);
/// Shorter pauses are added up, because timers would round each of them up to this.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// The pace that all ledgers share which one worker copies at the same time.
pub(super) struct Pace {
    throttle: Mutex<ReplicationThrottle>,
    /// The time origin of the rate limit.
    began: Instant,
    /// Large batches for the same bookie take turns, so that its commits stay short however many ledgers are copied.
    turns: Mutex<BTreeMap<BookieId, Arc<tokio::sync::Mutex<()>>>>,
}

/// Decides when the next batch may be written.
#[derive(Debug)]
enum ReplicationThrottle {
    /// Limits the average bytes per second. A batch passes at once, and the next batch waits for the time that it used.
    Rate {
        bytes_per_second: u64,
        /// The earliest time at which the next batch may pass.
        free_at: Duration,
    },
    /// After a full batch, the worker pauses for as long as the write took. That leaves the bookie half of its time for
    /// the adds of clients, and copying slows down by itself when the bookie is busy.
    Adaptive { owed: Duration },
}

/// Returns the size limit of a batch of entries that have about `entry_bytes` each.
pub(super) fn batch_bytes(entry_bytes: usize) -> usize {
    (MIN_BATCH_ENTRIES * entry_bytes).clamp(BATCH_BYTES, MAX_BATCH_BYTES)
}

impl Pace {
    /// `None`: no fixed limit.
    pub(super) fn new(bytes_per_second: Option<u64>) -> Pace {
        let throttle = Mutex::new(ReplicationThrottle::new(bytes_per_second));
        Pace { throttle, began: Instant::now(), turns: Mutex::default() }
    }

    /// Runs the write of a batch when it is due.
    pub(super) async fn write<T>(&self, target: &BookieId, bytes: usize, write: impl Future<Output = T>) -> T {
        let turn = self.turns.lock().entry(target.clone()).or_default().clone();
        let _turn = if bytes >= BATCH_BYTES / 4 { Some(turn.lock().await) } else { None };
        let wait = self.throttle.lock().take(self.began.elapsed(), bytes as u64);
        if wait > Duration::ZERO {
            tokio::time::sleep(wait).await;
        }
        let began = Instant::now();
        let written = write.await;
        self.throttle.lock().written(bytes as u64, began.elapsed());
        written
    }
}

impl ReplicationThrottle {
    fn new(bytes_per_second: Option<u64>) -> Self {
        match bytes_per_second {
            Some(bytes_per_second) => Self::Rate { bytes_per_second, free_at: Duration::ZERO },
            None => Self::Adaptive { owed: Duration::ZERO },
        }
    }

    /// Charges `bytes` and returns how long to wait before sending them.
    fn take(&mut self, now: Duration, bytes: u64) -> Duration {
        match self {
            Self::Rate { bytes_per_second, free_at } => {
                let start = now.max(*free_at);
                *free_at = start + Duration::from_secs_f64(bytes as f64 / (*bytes_per_second).max(1) as f64);
                start - now
            }
            Self::Adaptive { owed } if *owed >= MIN_PAUSE => std::mem::take(owed),
            Self::Adaptive { .. } => Duration::ZERO,
        }
    }

    /// Records how long the write of a batch took.
    fn written(&mut self, bytes: u64, took: Duration) {
        if let Self::Adaptive { owed } = self {
            // The time of a small batch is mostly its round trip and an fsync that other adds share.
            *owed += took.min(MAX_PAUSE).mul_f64((bytes as f64 / BATCH_BYTES as f64).min(1.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_pass_at_the_rate_and_idle_time_is_not_saved_up() {
        let mut throttle = ReplicationThrottle::new(Some(1000));
        let ms = Duration::from_millis;
        for (now, bytes, wait) in [(0, 500, 0), (0, 500, 500), (700, 1000, 300), (5000, 1000, 0), (5000, 1, 1000)] {
            assert_eq!(throttle.take(ms(now), bytes), ms(wait), "at {now} ms");
        }
        assert_eq!(ReplicationThrottle::new(None).take(ms(0), u64::MAX), ms(0));
    }

    #[test]
    fn without_a_rate_limit_the_pauses_follow_the_time_that_writes_take() {
        let (full, ms) = (BATCH_BYTES as u64, Duration::from_millis);
        let (mut adaptive, mut limited) = (ReplicationThrottle::new(None), ReplicationThrottle::new(Some(u64::MAX)));
        for (bytes, took, pause) in [(full, 2, 2), (4 * full, 7, 7), (full, 80, 10), (full / 4, 2, 0), (full / 4, 2, 1)]
        {
            adaptive.written(bytes, ms(took));
            limited.written(bytes, ms(took));
            assert_eq!((adaptive.take(ms(0), bytes), limited.take(ms(0), bytes)), (ms(pause), ms(0)), "{bytes} {took}");
        }
    }

    #[test]
    fn a_batch_grows_only_for_large_entries() {
        assert_eq!([0, 1 << 10, 100 << 10, 5 << 20].map(batch_bytes), [256 << 10, 256 << 10, 1000 << 10, 4 << 20]);
    }
}
