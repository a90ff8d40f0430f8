//! The limiter for a compaction rate that the operator has set.

use std::time::Duration;

use super::CompactionRate;

/// Limits the rate at which compaction moves records. Half of a record's cost is charged when it is read and half when
/// it is written, so that neither reads nor writes come in one burst.
#[derive(Debug)]
pub(super) struct CompactionThrottle {
    rate: CompactionRate,
    is_unthrottled: bool,
    /// No further step runs before this time.
    free_at: Duration,
    /// Delay that has been charged but not yet added to `free_at`.
    owed: Duration,
}

/// The longest delay charged for one step, so that a large step does not pause compaction for minutes.
const MAX_WAIT: Duration = Duration::from_secs(60);

impl CompactionThrottle {
    pub(super) fn new(rate: CompactionRate) -> CompactionThrottle {
        CompactionThrottle { rate, is_unthrottled: false, free_at: Duration::ZERO, owed: Duration::ZERO }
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
            CompactionRate::Unlimited | CompactionRate::Adaptive => return,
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
}
