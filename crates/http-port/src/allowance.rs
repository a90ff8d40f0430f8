//! How many requests are served in a second.

use parking_lot::Mutex;
use tokio::time::Instant;

/// What is not used is saved up for a second, or for one request.
pub(crate) struct Allowance {
    per_second: f64,
    /// Requests, and when they were counted.
    left: Mutex<(f64, Instant)>,
}

impl Allowance {
    pub(crate) fn new(per_second: f64, now: Instant) -> Self {
        Self { per_second, left: Mutex::new((per_second.max(1.0), now)) }
    }

    /// Whether one more is served. Those that are not do not count.
    pub(crate) fn take(&self, now: Instant) -> bool {
        let mut left = self.left.lock();
        let saved = (left.0 + (now - left.1).as_secs_f64() * self.per_second).min(self.per_second.max(1.0));
        let is_served = saved >= 1.0;
        *left = (saved - f64::from(is_served), now);
        is_served
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn no_more_than_a_second_is_saved_up() {
        for (per_second, expected) in [(4.0, [4, 2, 4, 4]), (0.5, [1, 0, 1, 1])] {
            let began = Instant::now();
            let allowance = Allowance::new(per_second, began);
            let served = |ms| (0..10).filter(|_| allowance.take(began + Duration::from_millis(ms))).count();
            assert_eq!([0, 500, 2000, 60_000].map(served), expected);
        }
    }
}
