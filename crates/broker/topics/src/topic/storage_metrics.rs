//! Histograms of write latency and entry size, and read rates. Most cover one *window*, the broker's statistics
//! interval.

use std::cell::Cell;

use managed_ledger::ReadCounts;

/// A histogram of one time window. Each bucket includes its upper bound, and the last bucket is unbounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowHistogram<const N: usize> {
    pub counts: [u32; N],
    pub sum: u64,
}

impl<const N: usize> Default for WindowHistogram<N> {
    fn default() -> Self {
        Self { counts: [0; N], sum: 0 }
    }
}

impl<const N: usize> WindowHistogram<N> {
    fn add(&mut self, bounds: &[u64], value: u64) {
        let bucket = bounds.iter().position(|bound| value <= *bound).unwrap_or(N - 1);
        self.counts[bucket] = self.counts[bucket].saturating_add(1);
        self.sum = self.sum.saturating_add(value);
    }

    /// The number of recorded values.
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| u64::from(*count)).sum()
    }

    /// Adds the histogram of another topic.
    pub fn merge(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count = count.saturating_add(more);
        }
        self.sum = self.sum.saturating_add(other.sum);
    }
}

/// The upper bounds of Pulsar's write latency buckets, in microseconds.
const LATENCY_US: [u64; 9] = [500, 1000, 5000, 10_000, 20_000, 50_000, 100_000, 200_000, 1_000_000];
/// The upper bounds of Pulsar's entry size buckets, in bytes.
const ENTRY_BYTES: [u64; 8] = [128, 512, 1 << 10, 2 << 10, 4 << 10, 16 << 10, 100 << 10, 1 << 20];

/// A topic's storage metrics for the last complete window, as Pulsar reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StorageMetrics {
    pub write_latency_us: WindowHistogram<10>,
    pub entry_bytes: WindowHistogram<9>,
    /// Entries written per second.
    pub write_rate: f64,
    /// The rate of reads for consumers served from the entry cache; `fetched` is the rate served from bookies.
    pub cached: ReadRate,
    pub fetched: ReadRate,
    /// The number of entries read for consumers.
    pub read: u64,
    /// The number of entries evicted because the cache was full.
    pub evicted: u64,
}

/// A read rate in entries per second and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ReadRate {
    pub entries: f64,
    pub bytes: f64,
}

impl ReadRate {
    fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.bytes += other.bytes;
    }
}

impl StorageMetrics {
    /// Whether a write took more than a second.
    pub fn has_slow_writes(&self) -> bool {
        self.write_latency_us.counts[LATENCY_US.len()] > 0
    }

    /// Adds another topic.
    pub fn merge(&mut self, other: &Self) {
        self.write_latency_us.merge(&other.write_latency_us);
        self.entry_bytes.merge(&other.entry_bytes);
        self.write_rate += other.write_rate;
        self.cached.add(other.cached);
        self.fetched.add(other.fetched);
        self.read += other.read;
        self.evicted += other.evicted;
    }
}

/// Collects a topic's [`StorageMetrics`]. A window without writes or reads allocates nothing.
#[derive(Default)]
pub(super) struct StorageMeter {
    current: Option<Box<Written>>,
    /// The metrics of the last complete window; `None` if it had no writes or reads.
    last: Option<Box<StorageMetrics>>,
    /// The topic has been written or read since it was opened.
    was_used: bool,
}

/// The histograms of the writes in the current window.
#[derive(Default)]
struct Written {
    latency_us: WindowHistogram<10>,
    bytes: WindowHistogram<9>,
}

impl StorageMeter {
    pub(super) fn written(&mut self, latency_us: u64, bytes: u64) {
        let current = self.current.get_or_insert_default();
        current.latency_us.add(&LATENCY_US, latency_us);
        current.bytes.add(&ENTRY_BYTES, bytes);
        self.was_used = true;
    }

    /// Ends a window in which `reads` happened.
    pub(super) fn roll(&mut self, reads: ReadCounts, elapsed_ms: u64) {
        let is_used = self.current.is_some() || reads != ReadCounts::default();
        let written = self.current.take().map_or_else(Written::default, |written| *written);
        let rate = |count: u64| count as f64 * 1000.0 / elapsed_ms.max(1) as f64;
        let last = StorageMetrics {
            write_latency_us: written.latency_us,
            entry_bytes: written.bytes,
            write_rate: rate(written.bytes.count()),
            cached: ReadRate { entries: rate(reads.cached), bytes: rate(reads.cached_bytes) },
            fetched: ReadRate { entries: rate(reads.fetched), bytes: rate(reads.fetched_bytes) },
            read: reads.cached + reads.fetched,
            evicted: reads.evicted,
        };
        self.last = is_used.then(|| Box::new(last));
        self.was_used |= is_used;
    }

    /// The metrics of the last window; `None` if the topic has not been used since it was opened.
    pub(super) fn last(&self) -> Option<StorageMetrics> {
        self.was_used.then(|| self.last.as_deref().copied().unwrap_or_default())
    }
}

/// The publish latency histogram of all topics of a shard since it started, measured from when the shard takes a
/// publish to its receipt.
///
/// The topics of one thread share it, hence the cells.
#[derive(Debug, Default)]
pub struct PublishLatencies {
    counts: [Cell<u64>; PUBLISH_US.len() + 1],
    sum_us: Cell<u64>,
    /// The counts at the start of the current window; `recent` has the counts of the previous window.
    before: Cell<PublishCounts>,
    recent: Cell<PublishCounts>,
}

/// The upper bounds of the publish latency buckets in microseconds, fine enough to estimate quantiles.
pub const PUBLISH_US: [u64; 19] = [
    100, 200, 350, 500, 700, 1000, 1500, 2000, 3500, 5000, 7000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 5_000_000,
];

impl PublishLatencies {
    pub(super) fn add(&self, latency_us: u64) {
        let count = &self.counts[PUBLISH_US.partition_point(|bound| *bound < latency_us)];
        count.set(count.get() + 1);
        self.sum_us.set(self.sum_us.get() + latency_us);
    }

    /// Ends a window.
    pub(crate) fn roll(&self) {
        let current = self.read();
        self.recent.set(current.since(&self.before.replace(current)));
    }

    /// The counts of the last complete window.
    pub(crate) fn recent(&self) -> PublishCounts {
        self.recent.get()
    }

    pub(crate) fn read(&self) -> PublishCounts {
        PublishCounts { counts: std::array::from_fn(|range| self.counts[range].get()), sum_us: self.sum_us.get() }
    }
}

/// A snapshot of [`PublishLatencies`]. The last count is for latencies above all bounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishCounts {
    pub counts: [u64; PUBLISH_US.len() + 1],
    pub sum_us: u64,
}

impl PublishCounts {
    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum_us += other.sum_us;
    }

    /// The counts added since `earlier`.
    fn since(&self, earlier: &Self) -> Self {
        Self {
            counts: std::array::from_fn(|range| self.counts[range].saturating_sub(earlier.counts[range])),
            sum_us: self.sum_us.saturating_sub(earlier.sum_us),
        }
    }

    /// The upper bound, in microseconds, of the bucket that contains the quantile `part` (0 to 1); `None` if there are
    /// no values.
    pub fn quantile(&self, part: f64) -> Option<u64> {
        let all: u64 = self.counts.iter().sum();
        let wanted = ((all as f64 * part).ceil() as u64).max(1);
        let mut seen = 0;
        let bucket = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        })?;
        Some(PUBLISH_US[bucket.min(PUBLISH_US.len() - 1)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_counts_in_the_range_that_ends_at_or_above_it() {
        let mut storing = StorageMeter::default();
        storing.roll(ReadCounts::default(), 60_000);
        assert_eq!(storing.last(), None);
        for (latency, bytes) in [(1, 1), (500, 128), (501, 129), (1_000_000, 1 << 20), (1_000_001, (1 << 20) + 1)] {
            storing.written(latency, bytes);
        }
        assert_eq!(storing.last(), Some(StorageMetrics::default()), "the window is not over");
        let reads = ReadCounts { cached: 30, cached_bytes: 3000, fetched: 6, fetched_bytes: 600, evicted: 2 };
        storing.roll(reads, 60_000);
        let last = storing.last().unwrap();
        assert_eq!(last.write_rate, 5.0 / 60.0);
        assert_eq!(last.write_latency_us, WindowHistogram { counts: [2, 1, 0, 0, 0, 0, 0, 0, 1, 1], sum: 2_001_003 });
        assert_eq!(last.entry_bytes, WindowHistogram { counts: [2, 1, 0, 0, 0, 0, 0, 1, 1], sum: 258 + (2 << 20) + 1 });
        assert_eq!(
            (last.cached, last.fetched.entries, last.read, last.evicted),
            (ReadRate { entries: 0.5, bytes: 50.0 }, 0.1, 36, 2)
        );
        storing.roll(ReadCounts::default(), 60_000);
        assert_eq!(storing.last(), Some(StorageMetrics::default()), "nothing since");
    }

    #[test]
    fn quantiles_are_the_ends_of_ranges() {
        let latencies = PublishLatencies::default();
        assert_eq!(latencies.read().quantile(0.5), None);
        (0..98).for_each(|_| latencies.add(150));
        latencies.roll();
        latencies.add(900);
        latencies.add(u64::MAX / 2);
        let all = latencies.read();
        assert_eq!([0.5, 0.98, 0.99, 1.0].map(|part| all.quantile(part)), [200, 200, 1000, 5_000_000].map(Some));
        latencies.roll();
        assert_eq!(latencies.recent().quantile(0.5), Some(1000));
    }
}
