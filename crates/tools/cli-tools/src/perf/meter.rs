//! What one thread counts, and the main thread collects.

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// Counted since it was collected last.
#[derive(Debug, Clone)]
pub(super) struct Counts {
    /// With a receipt, or received.
    pub(super) messages: u64,
    /// Of their payloads.
    pub(super) bytes: u64,
    pub(super) failed: u64,
    pub(super) acknowledged: u64,
    /// In microseconds.
    pub(super) latency: Histogram<u64>,
}

/// An hour; what takes longer counts as an hour.
const LONGEST_US: u64 = 3_600_000_000;

impl Default for Counts {
    fn default() -> Self {
        let latency = Histogram::new_with_max(LONGEST_US, 3).expect("these bounds are ones that it takes");
        Counts { messages: 0, bytes: 0, failed: 0, acknowledged: 0, latency }
    }
}

impl Counts {
    pub(super) fn record(&mut self, latency_us: u64, messages: u64) {
        // Never an error below the bound.
        self.latency.saturating_record_n(latency_us.min(LONGEST_US), messages);
    }

    pub(super) fn add(&mut self, other: &Counts) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.failed += other.failed;
        self.acknowledged += other.acknowledged;
        // The bounds are the same, so it cannot fail.
        let _ = self.latency.add(&other.latency);
    }
}

/// Shared by one thread and the main thread, which looks once an interval.
#[derive(Debug, Default)]
pub(super) struct Meter {
    counts: Mutex<Counts>,
}

impl Meter {
    pub(super) fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.counts.lock());
    }

    /// Adds what was counted to `sum` and begins anew.
    pub(super) fn collect(&self, sum: &mut Counts) {
        let mut counts = self.counts.lock();
        sum.add(&counts);
        let Counts { messages, bytes, failed, acknowledged, latency } = &mut *counts;
        (*messages, *bytes, *failed, *acknowledged) = (0, 0, 0, 0);
        latency.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::{Counts, Meter};

    #[test]
    fn everything_is_collected_once() {
        let meter = Meter::default();
        let mut sum = Counts::default();
        for round in 1..=3 {
            meter.count(|counts| {
                counts.messages += 2;
                counts.bytes += 10;
                counts.record(1000, 1);
                counts.record(u64::MAX, 1);
            });
            meter.collect(&mut sum);
            meter.collect(&mut sum);
            assert_eq!((sum.messages, sum.bytes, sum.latency.len()), (2 * round, 10 * round, 2 * round));
        }
    }
}
