//! Rates as they are configured: an amount of messages or bytes per period.

use std::num::NonZeroU64;
use std::time::Duration;

/// An amount per period. After a pause, the whole amount may be used in one burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    amount: NonZeroU64,
    period: Duration,
}

impl Rate {
    /// Creates a rate from the values in policies and configuration. Returns `None`, meaning no limit, unless `amount`
    /// is positive. The period is at least one second.
    pub fn new(amount: i64, period_seconds: i64) -> Option<Self> {
        let amount = NonZeroU64::new(u64::try_from(amount).ok()?)?;
        let period = Duration::from_secs(period_seconds.clamp(1, MAX_PERIOD_SECONDS).unsigned_abs());
        Some(Self { amount, period })
    }

    /// Creates a rate with a period of one second. Returns `None`, meaning no limit, unless `amount` is positive.
    pub fn per_second(amount: i64) -> Option<Self> {
        Self::new(amount, 1)
    }

    /// Creates a rate from a fractional number per second. The amount is rounded down to a whole number of at least 1,
    /// and the period is adjusted to match.
    pub fn fractional(per_second: f64) -> Self {
        let amount = NonZeroU64::new(per_second as u64).unwrap_or(NonZeroU64::MIN);
        let seconds = (amount.get() as f64 / per_second.abs()).min(MAX_PERIOD_SECONDS as f64);
        Self { amount, period: Duration::from_secs_f64(seconds) }
    }

    /// Returns this rate increased by `per_second`.
    #[must_use]
    pub fn plus(self, per_second: f64) -> Self {
        let more = (per_second.max(0.0) * self.period.as_secs_f64()).round() as u64;
        Self { amount: self.amount.saturating_add(more), period: self.period }
    }

    pub fn amount(self) -> u64 {
        self.amount.get()
    }

    pub fn period(self) -> Duration {
        self.period
    }
}

/// The maximum period, one month. No real limit needs more, and sums of periods cannot overflow.
const MAX_PERIOD_SECONDS: i64 = 31 * 24 * 3600;

/// The message and byte rates for one kind of traffic. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub messages: Option<Rate>,
    pub bytes: Option<Rate>,
}

impl Rates {
    /// No limit on messages or bytes.
    pub const NONE: Self = Self { messages: None, bytes: None };

    pub fn is_limited(&self) -> bool {
        self.messages.is_some() || self.bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_added_is_for_the_whole_period() {
        let rate = Rate::new(10, 5).unwrap();
        assert_eq!([0.0, -1.0, 2.1, f64::NAN].map(|more| rate.plus(more).amount()), [10, 10, 21, 10]);
    }

    #[test]
    fn only_a_positive_amount_is_a_limit() {
        for (amount, period_seconds, expected) in [
            (-1, 1, None),
            (0, 1, None),
            (i64::MIN, 1, None),
            (1, 1, Some((1, 1))),
            (10, 30, Some((10, 30))),
            (10, 0, Some((10, 1))),
            (10, -5, Some((10, 1))),
            (i64::MAX, i64::MAX, Some((i64::MAX as u64, 2_678_400))),
        ] {
            let rate = Rate::new(amount, period_seconds).map(|rate| (rate.amount(), rate.period().as_secs()));
            assert_eq!(rate, expected, "{amount} in {period_seconds} s");
        }
    }

    #[test]
    fn fractions_change_the_period() {
        let rates = [4.0, 2.5, 0.5, 0.0].map(Rate::fractional).map(|rate| (rate.amount(), rate.period().as_millis()));
        assert_eq!(rates, [(4, 1000), (2, 800), (1, 2000), (1, 2_678_400_000)]);
    }
}
