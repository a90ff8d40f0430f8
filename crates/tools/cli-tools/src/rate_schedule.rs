//! Computes the due times of events that occur at a fixed rate.

use std::time::Duration;

use tokio::time::Instant;

/// A fixed-rate schedule. Event `n` is due at `start + n / rate`, so a late event does not delay later ones.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RateSchedule {
    start: Instant,
    per_second: f64,
}

impl RateSchedule {
    /// Creates a schedule. Returns `None`, meaning no rate limit, if `per_second` is not positive.
    pub(crate) fn new(start: Instant, per_second: f64) -> Option<Self> {
        (per_second > 0.0).then_some(RateSchedule { start, per_second })
    }

    /// Returns the due time of event `index`, counted from 0.
    pub(crate) fn due(&self, index: u64) -> Instant {
        self.start + Duration::from_secs_f64(index as f64 / self.per_second)
    }

    /// Returns the number of events that are due by `now`.
    pub(crate) fn due_by(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.start).as_secs_f64();
        (elapsed * self.per_second) as u64 + 1
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::RateSchedule;

    #[test]
    fn due_times_do_not_drift() {
        let start = Instant::now();
        let schedule = RateSchedule::new(start, 200.0).unwrap();
        let ms = |ms| start + Duration::from_millis(ms);
        assert_eq!((schedule.due(0), schedule.due(1), schedule.due(200)), (ms(0), ms(5), ms(1000)));
        assert_eq!([0, 4, 5, 1000].map(|at| schedule.due_by(ms(at))), [1, 1, 2, 201]);
        assert!(RateSchedule::new(start, 0.0).is_none());
    }
}
