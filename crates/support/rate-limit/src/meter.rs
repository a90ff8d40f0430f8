//! One limit of one thing, kept as a time: when everything that was charged is paid for.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::rate::Rate;

/// Nobody rests longer than this for what was charged: a batch that lies about its size does not close a topic for ever.
pub(crate) const MAX_DEBT_NS: i64 = 3_600_000_000_000;

/// Invariant: `paid_ns` never lies more than `burst_ns` behind the time of a charge, and never more than [`MAX_DEBT_NS`] ahead.
///
/// Charges of any threads add up exactly. Nothing else is read together, so that no order between the fields matters: a charge
/// during a change of the rate is priced by the old or by the new one.
#[derive(Debug)]
pub(crate) struct Meter {
    paid_ns: AtomicI64,
    /// Of one message or byte in nanoseconds, as the bits of an `f64`: exact for rates above one a nanosecond, too. 0: no limit.
    price: AtomicU64,
    burst_ns: AtomicI64,
}

impl Meter {
    /// Full: the first burst may come at once.
    pub(crate) fn new(rate: Option<Rate>) -> Self {
        Self {
            paid_ns: AtomicI64::new(i64::MIN),
            price: AtomicU64::new(price(rate).to_bits()),
            burst_ns: AtomicI64::new(burst_ns(rate)),
        }
    }

    /// What `amount` costs at the present rate; 0 without a limit.
    pub(crate) fn cost_ns(&self, amount: u64) -> i64 {
        ((amount as f64 * f64::from_bits(self.price.load(Relaxed))).round() as i64).min(MAX_DEBT_NS)
    }

    /// Charges the cost, and with it `spare_ns` if that makes no debt. Answers when everything is paid for, and whether the
    /// spare part was there.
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

    /// How much may be charged until `later`, so that everything is paid for then.
    pub(crate) fn room(&self, now: Duration, later: Duration) -> u64 {
        let price = f64::from_bits(self.price.load(Relaxed));
        let paid_ns = self.paid_ns.load(Relaxed).max(ns(now) - self.burst_ns.load(Relaxed));
        if price > 0.0 { ((ns(later) - paid_ns) as f64 / price) as u64 } else { u64::MAX }
    }

    /// When everything charged so far is paid for.
    pub(crate) fn paid_at(&self) -> Duration {
        time(self.paid_ns.load(Relaxed))
    }

    /// Goes on at another rate. What is left, or owed, stays the same number of messages or bytes, so that a debt is over sooner
    /// at a higher rate. A limit where none was begins full.
    ///
    /// To be called by one at a time.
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
            let _ = self.paid_ns.fetch_update(Relaxed, Relaxed, |paid_ns| Some(rescaled(paid_ns)));
        }
    }
}

fn price(rate: Option<Rate>) -> f64 {
    rate.map_or(0.0, |rate| rate.period().as_nanos() as f64 / rate.amount() as f64)
}

fn burst_ns(rate: Option<Rate>) -> i64 {
    rate.map_or(0, |rate| ns(rate.period()))
}

/// The clock's origin is near: 146 years of it fit twice.
fn ns(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX).min(i64::MAX / 2)
}

/// What lies before the origin was paid for at the origin.
fn time(ns: i64) -> Duration {
    Duration::from_nanos(u64::try_from(ns).unwrap_or(0))
}
