//! A rate limit in messages and bytes that any number of threads can share.
//!
//! A sender charges the limit for what it has sent. Traffic beyond the allowance is debt, which the passing of time
//! pays off; the sender waits until then.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::meter::Meter;
use crate::rate::Rates;

/// A rate limit in messages and bytes. Any number of threads may charge it.
#[derive(Debug)]
pub struct Limit {
    messages: Account,
    bytes: Account,
    /// The number of times that a sender under this limit had to wait.
    waits: AtomicU64,
}

/// The messages or the bytes that a [shared](Limit::shared) limit has been charged for.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Charged {
    pub total: u64,
    /// The part of the total that is not paid for yet.
    pub debt: f64,
}

impl Limit {
    /// Creates a limit for traffic that few threads share, such as that of one topic.
    pub fn new(rates: Rates) -> Self {
        Self::shared(rates, 0)
    }

    /// Creates a limit for the traffic of many topics on `threads` threads.
    ///
    /// Each thread reserves a small allowance at a time, so that the threads do not contend for one atomic. All
    /// reserves together are worth a few milliseconds of traffic, which is also the most by which the limit can be
    /// exceeded.
    pub fn shared(rates: Rates, threads: usize) -> Self {
        let account = |rate| Account {
            meter: Meter::new(rate),
            reserves: std::iter::repeat_with(ThreadReserve::default).take(threads).collect(),
        };
        Self { messages: account(rates.messages), bytes: account(rates.bytes), waits: AtomicU64::new(0) }
    }

    /// Charges traffic that has been sent on thread number `thread`. Returns the time at which the sender may continue,
    /// which means immediately if it is not after `now`.
    ///
    /// Senders that share a limit each get their own time, so they take turns and none has to ask again.
    pub fn charge(&self, now: Duration, thread: usize, messages: u64, bytes: u64) -> Duration {
        self.messages.charge(now, thread, messages).max(self.bytes.charge(now, thread, bytes))
    }

    /// Returns the time at which all debt is paid. No sender has to wait longer, even if it got a later time before the
    /// rate changed.
    pub fn paid_at(&self) -> Duration {
        self.messages.meter.paid_at().max(self.bytes.meter.paid_at())
    }

    /// Returns the charges in messages and in bytes. Only a limit that was made for threads counts its totals.
    pub fn charged(&self, now: Duration) -> [Charged; 2] {
        [&self.messages, &self.bytes].map(|account| Charged {
            total: account.reserves.iter().map(|reserve| reserve.charged.load(Relaxed)).sum(),
            debt: account.meter.debt(now),
        })
    }

    /// Returns whether the debt in messages, and that in bytes, lasts beyond this time.
    pub(crate) fn in_debt_at(&self, time: Duration) -> [bool; 2] {
        [&self.messages, &self.bytes].map(|account| account.meter.paid_at() > time)
    }

    /// Returns the messages and bytes that can be sent without creating debt that lasts beyond `later`.
    pub(crate) fn capacity(&self, now: Duration, later: Duration) -> (u64, u64) {
        (self.messages.meter.capacity(now, later), self.bytes.meter.capacity(now, later))
    }

    /// Returns how often a sender under this limit had to wait.
    pub fn waits(&self) -> u64 {
        self.waits.load(Relaxed)
    }

    pub(crate) fn record_wait(&self) {
        self.waits.fetch_add(1, Relaxed);
    }

    /// Changes the rates. The remaining allowance or debt stays the same in messages and bytes, so a debt is paid
    /// sooner at a higher rate. Calls must not be concurrent.
    pub fn set(&self, now: Duration, rates: Rates) {
        self.messages.meter.set(now, rates.messages);
        self.bytes.meter.set(now, rates.bytes);
    }
}

/// The total size of the reserves of all threads, in nanoseconds of traffic.
const RESERVES_NS: i64 = 8_000_000;

/// The limit for one quantity, messages or bytes, with the allowance that threads have reserved from it.
#[derive(Debug)]
struct Account {
    meter: Meter,
    /// One reserve per thread. If empty, every charge goes directly to the meter.
    reserves: Box<[ThreadReserve]>,
}

/// The part of an account that belongs to one thread. Each is on its own cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ThreadReserve {
    /// The allowance that the thread has reserved but not used. It is kept in nanoseconds, so it stays equally small when
    /// the rate changes.
    unused_ns: AtomicI64,
    charged: AtomicU64,
}

impl Account {
    fn charge(&self, now: Duration, thread: usize, amount: u64) -> Duration {
        let cost_ns = self.meter.cost_ns(amount);
        if cost_ns == 0 {
            return Duration::ZERO;
        }
        if self.reserves.is_empty() {
            return self.meter.charge(now, cost_ns, 0).0;
        }
        let ThreadReserve { unused_ns: reserve, charged } = &self.reserves[thread % self.reserves.len()];
        charged.fetch_add(amount, Relaxed);
        let left = |reserve_ns: i64| (reserve_ns >= cost_ns).then(|| reserve_ns - cost_ns);
        if reserve.try_update(Relaxed, Relaxed, left).is_ok() {
            return Duration::ZERO;
        }
        let reserve_ns = RESERVES_NS / self.reserves.len() as i64;
        // A cost as large as a reserve is charged without refilling the reserve; otherwise reserves would pile up.
        let spare_ns = if cost_ns < reserve_ns { reserve_ns } else { 0 };
        let (paid_at, with_spare) = self.meter.charge(now, cost_ns, spare_ns);
        if with_spare {
            reserve.fetch_add(spare_ns, Relaxed);
        }
        paid_at
    }
}
