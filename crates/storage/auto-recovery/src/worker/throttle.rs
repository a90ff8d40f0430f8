//! The rate limit of re-replication.

use std::time::Duration;

/// Limits the average bytes per second. A batch passes at once, and the next batch waits for the time that it used.
#[derive(Debug)]
pub(super) struct ReplicationThrottle {
    bytes_per_second: Option<u64>,
    /// The earliest time at which the next batch may pass.
    free_at: Duration,
}

impl ReplicationThrottle {
    /// `None`: no limit.
    pub(super) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, free_at: Duration::ZERO }
    }

    /// Charges `bytes` and returns how long to wait before sending them.
    pub(super) fn take(&mut self, now: Duration, bytes: u64) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let start = self.free_at.max(now);
        self.free_at = start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        start - now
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
}
