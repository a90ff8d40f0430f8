//! The rate limiter of compaction.

use std::time::Duration;

use super::CompactionRate;

/// Limits the rate at which compaction moves records. Half of a record's cost is charged when it is read and half when
/// it is written, so that neither reads nor writes come in one burst.
#[derive(Debug)]
pub(super) struct CompactionThrottle {
    rate: CompactionRate,
    is_unthrottled: bool,
    /// Whether disk space is short, which lifts only [`CompactionRate::Adaptive`].
    pub(super) is_urgent: bool,
    /// When the log's rate was last measured, and how many bytes it had written by then.
    sample: (Duration, u64),
    log_bytes_per_second: u64,
    /// No further step runs before this time.
    free_at: Duration,
    /// Delay that has been charged but not yet added to `free_at`.
    owed: Duration,
}

/// The longest delay charged for one step, so that a large step does not pause compaction for minutes.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// [`CompactionRate::Adaptive`] is at least as fast as each of these.
const MIN_BYTES_PER_SECOND: u64 = 8 << 20;
const MIN_ENTRIES_PER_SECOND: u64 = 1000;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl CompactionThrottle {
    pub(super) fn new(rate: CompactionRate) -> CompactionThrottle {
        CompactionThrottle {
            rate,
            is_unthrottled: false,
            is_urgent: false,
            sample: (Duration::ZERO, 0),
            log_bytes_per_second: 0,
            free_at: Duration::ZERO,
            owed: Duration::ZERO,
        }
    }

    /// Measures the log's rate from the bytes that it has written so far, about once a second. Returns whether it did.
    pub(super) fn measure_log(&mut self, now: Duration, written_bytes: u64) -> bool {
        let passed = now.saturating_sub(self.sample.0);
        if passed < SAMPLE_INTERVAL {
            return false;
        }
        self.log_bytes_per_second = ((written_bytes - self.sample.1) as f64 / passed.as_secs_f64()) as u64;
        self.sample = (now, written_bytes);
        true
    }

    /// Sets whether the current merge is exempt from the rate limit.
    pub(super) fn set_unthrottled(&mut self, is_unthrottled: bool) {
        self.is_unthrottled = is_unthrottled;
    }

    /// Charges for records that were read or written.
    pub(super) fn charge(&mut self, entries: u64, bytes: u64) {
        let at = |count: u64, rate: u64| count as f64 / rate.max(1) as f64;
        let seconds = match self.rate {
            _ if self.is_unthrottled => return,
            CompactionRate::Unlimited => return,
            CompactionRate::Adaptive if self.is_urgent => return,
            CompactionRate::Adaptive => {
                at(bytes, self.log_bytes_per_second.max(MIN_BYTES_PER_SECOND)).min(at(entries, MIN_ENTRIES_PER_SECOND))
            }
            CompactionRate::BytesPerSecond(rate) => at(bytes, rate),
            CompactionRate::EntriesPerSecond(rate) => at(entries, rate),
        };
        self.owed += Duration::from_secs_f64(seconds / 2.0).min(MAX_WAIT);
    }

    /// How long to wait before the next step, if at all.
    pub(super) fn wait(&mut self, now: Duration) -> Option<Duration> {
        let owed = std::mem::take(&mut self.owed);
        self.free_at = self.free_at.max(now) + owed;
        self.free_at.checked_sub(now).filter(|wait| !wait.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(rate: CompactionRate, steps: u64) -> Duration {
        let mut throttle = CompactionThrottle::new(rate);
        let mut now = Duration::from_secs(5);
        for _ in 0..steps {
            throttle.charge(10, 1000);
            throttle.charge(10, 1000);
            while let Some(wait) = throttle.wait(now) {
                now += wait;
            }
        }
        now - Duration::from_secs(5)
    }

    #[test]
    fn the_delay_matches_the_rate_limit() {
        assert_eq!(after(CompactionRate::BytesPerSecond(1000), 10), Duration::from_secs(10));
        assert_eq!(after(CompactionRate::EntriesPerSecond(1000), 10), Duration::from_millis(100));
        assert_eq!(after(CompactionRate::Unlimited, 10), Duration::ZERO);
    }

    #[test]
    fn only_the_adaptive_rate_follows_the_log_and_the_disk() {
        use CompactionRate::{Adaptive, EntriesPerSecond};
        // The log's MiB per second, whether space is short, the entries in 16 MiB, and the delay for reading them.
        for (rate, log, is_urgent, entries, expected_ms) in [
            (Adaptive, 0, false, 100_000, 1000),
            (Adaptive, 64, false, 100_000, 125),
            (Adaptive, 0, false, 250, 125),
            (Adaptive, 0, true, 100_000, 0),
            (EntriesPerSecond(1000), 64, true, 100_000, 50_000),
        ] {
            let (mut throttle, now) = (CompactionThrottle::new(rate), Duration::from_secs(2));
            assert!(throttle.measure_log(now, 2 * (log << 20)));
            throttle.is_urgent = is_urgent;
            throttle.charge(entries, 16 << 20);
            assert_eq!(throttle.wait(now).unwrap_or_default().as_millis(), expected_ms, "{rate:?} {log} {entries}");
        }
    }
}
