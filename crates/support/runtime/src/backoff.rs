//! Exponential back-off. Only [`Backoff::wait`] uses a clock, so state machines can use the rest.

use std::time::Duration;

use rand::{Rng, RngExt};

/// A delay that doubles with each failure, from `first` to `longest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Backoff { first, longest, failures: 0 }
    }

    pub const fn from_millis(first_ms: u64, longest_ms: u64) -> Self {
        Self::new(Duration::from_millis(first_ms), Duration::from_millis(longest_ms))
    }

    /// Returns the delay after a failure that follows `earlier_failures` others, for a caller that counts them itself.
    pub fn delay(&self, earlier_failures: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(earlier_failures)).min(self.longest)
    }

    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Like [`Self::next_delay`], but up to 10 % shorter, so that the clients of a restarted server do not all return
    /// at once.
    pub fn next_with_jitter(&mut self, random: &mut impl Rng) -> Duration {
        self.next_delay().mul_f64(1.0 - random.random::<f64>() / 10.0)
    }

    /// Counts a failure and sleeps until the next attempt.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Returns to the first delay, after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// A [`Backoff`] for a state machine that asks at each tick whether to try again. Times are monotonic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryTimer<const FIRST_MS: u64, const LONGEST_MS: u64> {
    failures: u32,
    due_ms: u64,
}

impl<const FIRST_MS: u64, const LONGEST_MS: u64> RetryTimer<FIRST_MS, LONGEST_MS> {
    /// Counts a failure and schedules the next attempt.
    pub fn failed(&mut self, now_ms: u64) {
        self.due_ms = now_ms + Backoff::from_millis(FIRST_MS, LONGEST_MS).delay(self.failures).as_millis() as u64;
        self.failures = self.failures.saturating_add(1);
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms
    }

    /// Whether the last attempt was so long ago that the next failure should start with the first delay.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms + 2 * LONGEST_MS
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn delays_double_up_to_the_longest_and_start_again() {
        let mut random = rand::rngs::SmallRng::seed_from_u64(1);
        let mut backoff = Backoff::from_millis(100, 500);
        for expected_ms in [90..=100, 180..=200, 360..=400, 450..=500, 450..=500] {
            let delay = backoff.next_with_jitter(&mut random);
            assert!(expected_ms.contains(&delay.as_millis()), "{delay:?}");
        }
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(100));
        assert_eq!(backoff.delay(u32::MAX), Duration::from_millis(500));
    }

    #[test]
    fn a_timer_is_due_after_each_delay() {
        let mut timer = RetryTimer::<1000, 30_000>::default();
        assert!(timer.is_due(0));
        let mut now_ms = 5;
        for wait_ms in [1000, 2000, 4000, 8000, 16_000, 30_000, 30_000] {
            timer.failed(now_ms);
            assert!(!timer.is_due(now_ms + wait_ms - 1) && timer.is_due(now_ms + wait_ms), "{wait_ms} ms");
            now_ms += wait_ms;
        }
        assert!(!timer.is_stale(now_ms + 59_999) && timer.is_stale(now_ms + 60_000));
    }
}
