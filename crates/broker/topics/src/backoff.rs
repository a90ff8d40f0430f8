//! Exponential backoff for retrying failed operations.

/// The first and the longest retry delay, in milliseconds.
const FIRST_MS: u64 = 1000;
const LONGEST_MS: u64 = 30_000;

/// A retry delay that doubles with each failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backoff {
    /// The current delay in milliseconds; 0 before the first failure.
    wait_ms: u64,
    /// When the next attempt is due, in monotonic milliseconds.
    due_ms: u64,
}

impl Backoff {
    /// Records a failure and schedules the next attempt. `now_ms` is monotonic time.
    pub(crate) fn failed(&mut self, now_ms: u64) {
        self.wait_ms = (2 * self.wait_ms).clamp(FIRST_MS, LONGEST_MS);
        self.due_ms = now_ms + self.wait_ms;
    }

    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms
    }

    /// Whether the last attempt was so long ago that the next failure should start a new backoff.
    pub(crate) fn is_stale(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms + 2 * LONGEST_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_half_a_minute() {
        let mut backoff = Backoff::default();
        assert!(backoff.is_due(0));
        let mut now_ms = 5;
        for wait_ms in [1000, 2000, 4000, 8000, 16_000, 30_000, 30_000] {
            backoff.failed(now_ms);
            assert!(!backoff.is_due(now_ms + wait_ms - 1) && backoff.is_due(now_ms + wait_ms), "{wait_ms} ms");
            now_ms += wait_ms;
        }
        assert!(!backoff.is_stale(now_ms + 59_999) && backoff.is_stale(now_ms + 60_000));
    }
}
