//! Judges counters and histograms that only grow, by what they have gained in the last one or two minutes.

use runtime::clock::session_time;
use telemetry::{LatencyCounts, Window};

use crate::has_enough_samples;

/// The earlier readings of one counter or histogram. Its figure is 0 until they span a minute.
pub struct Recent<T>(Window<T>);

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Window::default())
    }
}

impl<T: Clone> Recent<T> {
    /// Takes a reading, and returns a percentile, or 0 if it has too few samples. `since` gets this reading and an
    /// earlier one, and returns the number of samples between them and their percentile.
    pub fn percentile(&self, now: &T, since: impl FnOnce(&T, &T) -> (u64, f64)) -> f64 {
        let Some((age, earlier)) = self.0.earlier_with_age(session_time(), now) else { return 0.0 };
        let (samples, figure) = since(now, &earlier);
        if has_enough_samples(samples as f64 / age.as_secs_f64()) { figure } else { 0.0 }
    }
}

impl Recent<u64> {
    /// Takes a reading of a counter, and returns its rate.
    pub fn per_second(&self, total: u64) -> f64 {
        let earlier = self.0.earlier_with_age(session_time(), &total);
        earlier.map_or(0.0, |(age, before)| total.saturating_sub(before) as f64 / age.as_secs_f64())
    }
}

impl Recent<LatencyCounts> {
    /// Reads a histogram in the registry of the process, and returns the bound of the bucket with its 99th percentile.
    pub fn p99_seconds(&self, histogram: &str) -> f64 {
        self.percentile(&LatencyCounts::summed(histogram), |now, earlier| {
            (now.count().saturating_sub(earlier.count()), now.quantile_since(earlier, 0.99).unwrap_or(0.0))
        })
    }
}
