//! Reads histograms for a purpose other than their own lines on the page: sums of series, and recent quantiles.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus::proto::Histogram;
use serde::Serialize;

/// Recent quantiles cover at least this period, and at most twice as long if they are read regularly.
const WINDOW: Duration = Duration::from_secs(60);

/// The counts of a histogram at one time.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LatencyCounts {
    /// The upper bound of each bucket in seconds, and the number of durations up to it.
    buckets: Vec<(f64, u64)>,
    count: u64,
}

/// Keeps earlier readings of a histogram that only grows, so that quantiles can describe the time since then.
#[derive(Debug)]
pub struct Window<T> {
    /// Oldest first, at most two.
    readings: Mutex<Vec<(Duration, T)>>,
}

impl LatencyCounts {
    /// Returns the sum of all series of the registered histogram `name`. It is empty if there is none.
    pub fn summed(name: &str) -> Self {
        let mut sum = Self::default();
        for family in prometheus::gather().iter().filter(|family| family.name() == name) {
            family.get_metric().iter().for_each(|series| sum.add(series.get_histogram()));
        }
        sum
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the bound in seconds of the bucket that holds a quantile of the durations after `earlier`, or `None` if
    /// there are none. As in Prometheus, durations beyond the last bound count as that bound.
    pub fn quantile_since(&self, earlier: &Self, share: f64) -> Option<f64> {
        let count = self.count.checked_sub(earlier.count).filter(|count| *count > 0)?;
        let before = |index: usize| earlier.buckets.get(index).map_or(0, |(_, up_to)| *up_to);
        let holds =
            |index: &usize| self.buckets[*index].1.saturating_sub(before(*index)) as f64 >= count as f64 * share;
        let bucket = (0..self.buckets.len()).find(holds).map(|index| &self.buckets[index]);
        bucket.or(self.buckets.last()).map(|(bound, _)| *bound)
    }

    pub(crate) fn add(&mut self, series: &Histogram) {
        self.count += series.get_sample_count();
        self.buckets.resize(series.get_bucket().len(), (0.0, 0));
        for (total, bucket) in self.buckets.iter_mut().zip(series.get_bucket()) {
            *total = (bucket.upper_bound(), total.1 + bucket.cumulative_count());
        }
    }
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Self { readings: Mutex::default() }
    }
}

impl<T: Clone> Window<T> {
    /// Returns the reading to subtract from `current`, which is the default at first. `now` is on a monotonic clock.
    pub fn earlier(&self, now: Duration, current: &T) -> T
    where
        T: Default,
    {
        self.earlier_with_age(now, current).map(|(_, reading)| reading).unwrap_or_default()
    }

    /// Like [`Self::earlier`], but returns `None` until a whole period has been observed.
    pub fn earlier_with_age(&self, now: Duration, current: &T) -> Option<(Duration, T)> {
        let mut readings = self.readings.lock();
        if readings.last().is_none_or(|(taken, _)| now.saturating_sub(*taken) >= WINDOW) {
            if readings.len() == 2 {
                readings.remove(0);
            }
            readings.push((now, current.clone()));
        }
        (readings.len() == 2).then(|| (now.saturating_sub(readings[0].0), readings[0].1.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_covers_the_durations_between_two_readings() {
        let counts = |fast, slow, count| LatencyCounts { buckets: vec![(0.005, fast), (2.0, slow)], count };
        let earlier = counts(7, 500, 500);
        for (now, share, expected) in [
            (counts(7, 500, 500), 0.5, None),
            (counts(106, 600, 600), 0.99, Some(0.005)),
            (counts(106, 600, 600), 1.0, Some(2.0)),
            (counts(7, 500, 501), 0.5, Some(2.0)),
        ] {
            assert_eq!(now.quantile_since(&earlier, share), expected, "{now:?} {share}");
        }
    }

    #[test]
    fn the_earlier_reading_is_one_to_two_windows_old() {
        let window = Window::default();
        let earlier = [10, 40, 70, 100, 130, 131].map(|second| window.earlier(Duration::from_secs(second), &second));
        assert_eq!(earlier, [0, 0, 10, 10, 70, 70]);
    }
}
