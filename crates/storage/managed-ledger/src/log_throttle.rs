//! Rate limit for log lines about repeated failures.

/// Every 60th failure is logged, which is one line per minute for an operation that is retried every second.
const LOG_EVERY: u32 = 60;

/// Counts the consecutive failures of one operation, to decide which of them are logged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogThrottle(u32);

impl LogThrottle {
    /// Records a failure, and returns whether it should be logged.
    pub(crate) fn failed(&mut self) -> bool {
        self.0 = self.0.wrapping_add(1);
        self.0 % LOG_EVERY == 1
    }

    pub(crate) fn succeeded(&mut self) {
        self.0 = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_logged_and_then_one_a_minute() {
        let mut throttle = LogThrottle::default();
        let logged: Vec<u32> = (1..=130).filter(|_| throttle.failed()).collect();
        assert_eq!(logged, [1, 61, 121]);
        throttle.succeeded();
        assert!(throttle.failed());
    }
}
