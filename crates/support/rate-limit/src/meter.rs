//! The rate limit for one quantity, stored as the time at which everything charged so far is paid for.
//!
//! Each message or byte costs a fixed number of nanoseconds and moves that time forward. While it is in the past, the
//! difference is the remaining allowance; while it is in the future, the difference is debt that the sender must wait
//! out.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::rate::Rate;

/// The maximum debt, one hour, so that a batch that lies about its size cannot block a topic forever.
pub(crate) const MAX_DEBT_NS: i64 = 3_600_000_000_000;

/// A lock-free rate limiter for one quantity, messages or bytes.
///
/// Invariant: `paid_ns` is never more than `burst_ns` before the time of a charge, and never more than [`MAX_DEBT_NS`]
/// after it.
///
/// Concurrent charges add up exactly. The fields need not be consistent with each other, so their memory order does not
/// matter: a charge during a rate change is priced at either the old or the new rate.
#[derive(Debug)]
pub(crate) struct Meter {
    /// The time at which everything charged so far is paid for, in nanoseconds since the clock's origin.
    paid_ns: AtomicI64,
    /// The cost of one message or byte in nanoseconds, stored as the bits of an `f64` so that it stays exact for rates
    /// above one per nanosecond. 0 means no limit.
    price: AtomicU64,
    /// The maximum allowance that builds up during a pause: one period of the rate.
    burst_ns: AtomicI64,
}

impl Meter {
    /// Creates a meter with a full allowance, so the first burst passes immediately.
    pub(crate) fn new(rate: Option<Rate>) -> Self {
        Self {
            paid_ns: AtomicI64::new(i64::MIN),
            price: AtomicU64::new(price(rate).to_bits()),
            burst_ns: AtomicI64::new(burst_ns(rate)),
        }
    }

    /// Returns the cost of `amount` at the current rate, or 0 if there is no limit.
    pub(crate) fn cost_ns(&self, amount: u64) -> i64 {
        ((amount as f64 * f64::from_bits(self.price.load(Relaxed))).round() as i64).min(MAX_DEBT_NS)
    }

    /// Charges `cost_ns`, and also `spare_ns` if that creates no debt. Returns the time at which everything is paid
    /// for, and whether `spare_ns` was charged.
    pub(crate) fn charge(&self, now: Duration, cost_ns: i64, spare_ns: i64) -> (Duration, bool) {
        let now_ns = ns(now);
        let (earliest, latest) = (now_ns - self.burst_ns.load(Relaxed), now_ns + MAX_DEBT_NS);
        let mut before = self.paid_ns.load(Relaxed);
        loop {
            let paid_ns = (before.max(earliest) + cost_ns).min(latest);
            let with_spare = spare_ns > 0 && paid_ns + spare_ns <= now_ns;
            let after = if with_spare { paid_ns + spare_ns } else { paid_ns };
            match self.paid_ns.compare_exchange_weak(before, after, Relaxed, Relaxed) {
                Ok(_) => return (time(after), with_spare),
                Err(present) => before = present,
            }
        }
    }

    /// Returns the amount that can be charged so that everything is paid for by `later`.
    pub(crate) fn capacity(&self, now: Duration, later: Duration) -> u64 {
        let price = f64::from_bits(self.price.load(Relaxed));
        let paid_ns = self.paid_ns.load(Relaxed).max(ns(now) - self.burst_ns.load(Relaxed));
        if price > 0.0 { ((ns(later) - paid_ns) as f64 / price) as u64 } else { u64::MAX }
    }

    /// Returns the time at which everything charged so far is paid for.
    pub(crate) fn paid_at(&self) -> Duration {
        time(self.paid_ns.load(Relaxed))
    }

    /// Returns the amount that has been charged and is not paid for yet.
    pub(crate) fn debt(&self, now: Duration) -> f64 {
        let price = f64::from_bits(self.price.load(Relaxed));
        if price > 0.0 { self.paid_at().saturating_sub(now).as_nanos() as f64 / price } else { 0.0 }
    }

    /// Changes the rate. The remaining allowance or debt stays the same number of messages or bytes, so a debt is paid
    /// sooner at a higher rate. A newly introduced limit starts with a full allowance.
    ///
    /// Calls must not be concurrent.
    pub(crate) fn set(&self, now: Duration, rate: Option<Rate>) {
        let new = price(rate);
        let old = f64::from_bits(self.price.swap(new.to_bits(), Relaxed));
        let old_burst_ns = self.burst_ns.swap(burst_ns(rate), Relaxed);
        let now_ns = ns(now);
        let rescaled = |paid_ns: i64| {
            if old == 0.0 || new == 0.0 {
                return i64::MIN;
            }
            let owed_ns = paid_ns.max(now_ns - old_burst_ns) - now_ns;
            now_ns + ((owed_ns as f64 * (new / old)) as i64).clamp(-burst_ns(rate), MAX_DEBT_NS)
        };
        if old != new {
            let _ = self.paid_ns.try_update(Relaxed, Relaxed, |paid_ns| Some(rescaled(paid_ns)));
        }
    }
}

fn price(rate: Option<Rate>) -> f64 {
    rate.map_or(0.0, |rate| rate.period().as_nanos() as f64 / rate.amount() as f64)
}

fn burst_ns(rate: Option<Rate>) -> i64 {
    rate.map_or(0, |rate| ns(rate.period()))
}

/// Converts a time to nanoseconds, capped at about 146 years so that the sum of two cannot overflow. The clock's origin
/// is recent enough for that.
fn ns(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX).min(i64::MAX / 2)
}

/// Converts nanoseconds to a time. Times before the origin become the origin.
fn time(ns: i64) -> Duration {
    Duration::from_nanos(u64::try_from(ns).unwrap_or(0))
}
