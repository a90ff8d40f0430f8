//! Lock-free histograms for the log's latency and size metrics. One thread records, and any thread reads.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Values below this have a bucket each.
const EXACT: u64 = 8;
/// Buckets per power of two above [`EXACT`]. Values are resolved to within an eighth.
const PER_DOUBLING: u64 = 8;
const SUB_BITS: u32 = PER_DOUBLING.trailing_zeros();
/// Values of 2 to this power and above share the last bucket.
const MAX_BITS: u32 = 40;
const BUCKETS: usize = (EXACT + (MAX_BITS - SUB_BITS) as u64 * PER_DOUBLING) as usize;

/// A histogram with logarithmic buckets. Only one thread records at a time, so recording needs only a few plain stores.
pub(crate) struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum: AtomicU64,
    max: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram {
            buckets: std::array::from_fn(|_| AtomicU64::new(0)),
            sum: AtomicU64::new(0),
            max: AtomicU64::new(0),
        }
    }
}

impl std::fmt::Debug for Histogram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.read().fmt(f)
    }
}

impl Histogram {
    /// Counts a value `times` times.
    pub(crate) fn record(&self, value: u64, times: u64) {
        let add = |to: &AtomicU64, n: u64| to.store(to.load(Relaxed).wrapping_add(n), Relaxed);
        add(&self.buckets[bucket_of(value)], times);
        add(&self.sum, value.wrapping_mul(times));
        if value > self.max.load(Relaxed) {
            self.max.store(value, Relaxed);
        }
    }

    pub(crate) fn read(&self) -> Distribution {
        Distribution {
            counts: self.buckets.iter().map(|count| count.load(Relaxed)).collect(),
            sum: self.sum.load(Relaxed),
            max: self.max.load(Relaxed),
        }
    }
}

fn bucket_of(value: u64) -> usize {
    if value < EXACT {
        return value as usize;
    }
    let value = value.min((1 << MAX_BITS) - 1);
    let exponent = value.ilog2();
    let sub = (value >> (exponent - SUB_BITS)) - PER_DOUBLING;
    (EXACT + u64::from(exponent - SUB_BITS) * PER_DOUBLING + sub) as usize
}

/// The highest value that falls into the bucket.
fn highest_of(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    if bucket < EXACT {
        return bucket;
    }
    let (doubling, sub) = ((bucket - EXACT) / PER_DOUBLING, (bucket - EXACT) % PER_DOUBLING);
    ((PER_DOUBLING + sub + 1) << doubling) - 1
}

/// A snapshot of a histogram.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Distribution {
    counts: Vec<u64>,
    sum: u64,
    max: u64,
}

impl Distribution {
    /// The number of recorded values.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of the recorded values.
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// The highest value ever recorded. [`Distribution::since`] does not reset it.
    pub fn max(&self) -> u64 {
        self.max
    }

    /// Returns the given quantile (0 to 1), accurate to within an eighth, or 0 if there are no values.
    pub fn quantile(&self, quantile: f64) -> u64 {
        let wanted = (self.count() as f64 * quantile).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return highest_of(bucket).min(self.max);
            }
        }
        0
    }

    /// Returns the values recorded after `earlier`, which must be a snapshot of the same histogram.
    pub fn since(&self, earlier: &Distribution) -> Distribution {
        let before = |bucket: usize| earlier.counts.get(bucket).copied().unwrap_or(0);
        let counts = self.counts.iter().enumerate().map(|(bucket, count)| count.saturating_sub(before(bucket)));
        Distribution { counts: counts.collect(), sum: self.sum.wrapping_sub(earlier.sum), max: self.max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_accurate_to_an_eighth() {
        let mut last = None;
        for value in (0..5000).chain([1 << 20, (1 << 20) + 1, (1 << MAX_BITS) - 1]) {
            let bucket = bucket_of(value);
            assert!(last.is_none_or(|last| bucket >= last), "{value}");
            let highest = highest_of(bucket);
            assert!(highest >= value && highest - value <= value / 8, "{value}: {highest}");
            assert_eq!(bucket_of(highest), bucket);
            last = Some(bucket);
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn quantiles_and_differences() {
        let histogram = Histogram::default();
        assert_eq!((histogram.read().quantile(0.5), histogram.read().count()), (0, 0));
        for value in 1..=100 {
            histogram.record(value, 1);
        }
        let first = histogram.read();
        assert_eq!((first.count(), first.sum(), first.max()), (100, 5050, 100));
        assert_eq!((first.quantile(0.0), first.quantile(0.5), first.quantile(1.0)), (1, 51, 100));
        histogram.record(1000, 300);
        let second = histogram.read().since(&first);
        assert_eq!((second.count(), second.sum()), (300, 300_000));
        assert_eq!((second.quantile(0.5), second.quantile(1.0)), (1000, 1000));
    }
}
