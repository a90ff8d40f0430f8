//! Spreads bytes over time.

use std::time::Duration;

/// Lets through so many bytes a second, in the long run: what is taken at once is waited for before the next is taken.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: Option<u64>,
    /// Before this moment nothing more goes through.
    free_at: Duration,
}

impl Pace {
    /// `None`: no limit.
    pub(super) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, free_at: Duration::ZERO }
    }

    /// How long to wait before these bytes may go.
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
    fn bytes_go_at_the_rate_and_rest_is_not_saved_up() {
        let mut pace = Pace::new(Some(1000));
        let ms = Duration::from_millis;
        for (now, bytes, wait) in [(0, 500, 0), (0, 500, 500), (700, 1000, 300), (5000, 1000, 0), (5000, 1, 1000)] {
            assert_eq!(pace.take(ms(now), bytes), ms(wait), "at {now} ms");
        }
        assert_eq!(Pace::new(None).take(ms(0), u64::MAX), ms(0));
    }
}
