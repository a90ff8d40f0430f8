//! A limit in messages and bytes, for few or for many.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::meter::Meter;
use crate::rate::Rates;

/// Charged by any number of threads.
#[derive(Debug)]
pub struct Limit {
    messages: Account,
    bytes: Account,
    waits: AtomicU64,
}

impl Limit {
    /// For traffic that few threads share, such as that of one topic.
    pub fn new(rates: Rates) -> Self {
        Self::shared(rates, 0)
    }

    /// For traffic of many topics on so many threads. Each takes a portion at a time, so that they do not fight for one number;
    /// together the portions are some thousandths of a second's worth, and so is what may pass too much.
    pub fn shared(rates: Rates, threads: usize) -> Self {
        let account = |rate| Account {
            meter: Meter::new(rate),
            portions: std::iter::repeat_with(Portion::default).take(threads).collect(),
        };
        Self { messages: account(rates.messages), bytes: account(rates.bytes), waits: AtomicU64::new(0) }
    }

    /// Something has passed, on the thread of that number. Whoever sent it may go on at the time that is returned: at once if
    /// that is not after `now`.
    ///
    /// Several who share a limit are each told a time of their own, so that they take turns and none has to ask again.
    pub fn charge(&self, now: Duration, thread: usize, messages: u64, bytes: u64) -> Duration {
        self.messages.charge(now, thread, messages).max(self.bytes.charge(now, thread, bytes))
    }

    /// When all debt is paid: nobody has to rest longer, whatever he was told before the rate has changed.
    pub fn paid_at(&self) -> Duration {
        self.messages.meter.paid_at().max(self.bytes.meter.paid_at())
    }

    /// Messages and bytes that may pass until `later` without making debt that lasts longer.
    pub(crate) fn room(&self, now: Duration, later: Duration) -> (u64, u64) {
        (self.messages.meter.room(now, later), self.bytes.meter.room(now, later))
    }

    /// How often somebody under this limit had to wait.
    pub fn waits(&self) -> u64 {
        self.waits.load(Relaxed)
    }

    pub(crate) fn note_wait(&self) {
        self.waits.fetch_add(1, Relaxed);
    }

    /// Goes on with other rates. What is left, or owed, stays the same in messages and bytes, so that a debt is over sooner at a
    /// higher rate. To be called by one at a time.
    pub fn set(&self, now: Duration, rates: Rates) {
        self.messages.meter.set(now, rates.messages);
        self.bytes.meter.set(now, rates.bytes);
    }
}

/// All portions together.
const PORTIONS_NS: i64 = 8_000_000;

#[derive(Debug)]
struct Account {
    meter: Meter,
    /// Empty: everything is charged by itself.
    portions: Box<[Portion]>,
}

/// What a thread has taken and not used, in nanoseconds: after a change of the rate it is still as small. On a cache line of
/// its own.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Portion(AtomicI64);

impl Account {
    fn charge(&self, now: Duration, thread: usize, amount: u64) -> Duration {
        let cost_ns = self.meter.cost_ns(amount);
        if cost_ns == 0 {
            return Duration::ZERO;
        }
        if self.portions.is_empty() {
            return self.meter.charge(now, cost_ns, 0).0;
        }
        let portion = &self.portions[thread % self.portions.len()].0;
        let left = |portion_ns: i64| (portion_ns >= cost_ns).then(|| portion_ns - cost_ns);
        if portion.fetch_update(Relaxed, Relaxed, left).is_ok() {
            return Duration::ZERO;
        }
        let portion_ns = PORTIONS_NS / self.portions.len() as i64;
        // What is as large as a portion is charged by itself, or portions would pile up.
        let spare_ns = if cost_ns < portion_ns { portion_ns } else { 0 };
        let (paid_at, with_spare) = self.meter.charge(now, cost_ns, spare_ns);
        if with_spare {
            portion.fetch_add(spare_ns, Relaxed);
        }
        paid_at
    }
}
