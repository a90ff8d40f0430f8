//! Per-thread counters that the main thread collects.

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// The measurements since the last collection.
#[derive(Debug, Clone)]
pub(super) struct Counts {
    /// The number of messages that were confirmed by a receipt or received.
    pub(super) messages: u64,
    /// The total payload size of the counted messages.
    pub(super) bytes: u64,
    /// The number of messages that could not be sent or decoded.
    pub(super) failed: u64,
    pub(super) acknowledged: u64,
    /// The latencies in microseconds.
    pub(super) latency: Histogram<u64>,
}

/// The largest recordable latency, one hour. Longer latencies are recorded as one hour.
const LONGEST_US: u64 = 3_600_000_000;

impl Default for Counts {
    fn default() -> Self {
        let latency = Histogram::new_with_max(LONGEST_US, 3).expect("the histogram bounds are valid");
        Counts { messages: 0, bytes: 0, failed: 0, acknowledged: 0, latency }
    }
}

impl Counts {
    pub(super) fn record(&mut self, latency_us: u64, messages: u64) {
        // Recording cannot fail for values within the histogram's bounds.
        self.latency.saturating_record_n(latency_us.min(LONGEST_US), messages);
    }

    pub(super) fn add(&mut self, other: &Counts) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.failed += other.failed;
        self.acknowledged += other.acknowledged;
        // Both histograms have the same bounds, so adding cannot fail.
        let _ = self.latency.add(&other.latency);
    }
}

/// The counters of one worker thread. The main thread collects them once per interval.
#[derive(Debug, Default)]
pub(super) struct Meter {
    counts: Mutex<Counts>,
}

impl Meter {
    pub(super) fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.counts.lock());
    }

    /// Adds the counts to `sum` and resets them.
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
