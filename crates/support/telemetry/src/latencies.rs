//! Histograms of durations in the registry of the process.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::core::Metric as _;
use prometheus::local::LocalHistogram;
use prometheus::{HistogramOpts, HistogramVec};

use crate::LatencyCounts;

/// The upper bounds of the buckets. They include the thresholds of the alert rules.
const BOUNDS_SECONDS: [f64; 13] = [0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0];

/// A histogram of durations with one label. Declare it as a `static`; it is registered when it is first used.
pub struct Latencies {
    name: &'static str,
    label: &'static str,
    series: OnceLock<HistogramVec>,
    /// The number of [`LocalLatencies`] for each value of the label.
    users: Mutex<BTreeMap<String, usize>>,
}

impl Latencies {
    pub const fn new(name: &'static str, label: &'static str) -> Self {
        Self { name, label, series: OnceLock::new(), users: Mutex::new(BTreeMap::new()) }
    }

    /// Records a duration. The series stays for ever, so `value` must be one of a fixed set.
    pub fn observe(&self, value: &'static str, took: Duration) {
        self.series().with_label_values(&[value]).observe(took.as_secs_f64());
    }

    /// Reads a series of [`Self::observe`].
    pub fn counts(&self, value: &'static str) -> LatencyCounts {
        let mut counts = LatencyCounts::default();
        counts.add(self.series().with_label_values(&[value]).metric().get_histogram());
        counts
    }

    /// Returns a recorder for one thread. The series disappears with its last recorder.
    pub fn local(&'static self, value: &str) -> LocalLatencies {
        let mut users = self.users.lock();
        *users.entry(value.to_owned()).or_default() += 1;
        LocalLatencies { of: self, value: value.to_owned(), local: self.series().with_label_values(&[value]).local() }
    }

    fn series(&self) -> &HistogramVec {
        self.series.get_or_init(|| {
            // The page has no help texts, but the registry requires one.
            let options = HistogramOpts::new(self.name, self.name).buckets(BOUNDS_SECONDS.to_vec());
            let series = HistogramVec::new(options, &[self.label]).expect("the name and the label are valid");
            prometheus::register(Box::new(series.clone())).expect("no other histogram has this name");
            series
        })
    }
}

/// Records the durations of one series without atomic operations. They appear on the page after [`Self::flush`].
pub struct LocalLatencies {
    of: &'static Latencies,
    value: String,
    local: LocalHistogram,
}

impl LocalLatencies {
    pub fn observe_us(&self, micros: u64) {
        self.local.observe(micros as f64 / 1e6);
    }

    pub fn flush(&self) {
        self.local.flush();
    }
}

impl Drop for LocalLatencies {
    fn drop(&mut self) {
        let mut users = self.of.users.lock();
        let Some(count) = users.get_mut(&self.value) else { return };
        *count -= 1;
        if *count == 0 {
            users.remove(&self.value);
            // The series exists, because this recorder was its user.
            let _ = self.of.series().remove_label_values(&[&self.value]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Page;

    static WAITS: Latencies = Latencies::new("waits_seconds", "namespace");

    fn page() -> String {
        let mut page = Page::new(&[("cluster", "c")]);
        page.registered();
        page.into_text()
    }

    #[test]
    fn the_recorders_of_a_series_add_up_and_the_last_one_removes_it() {
        let (first, second) = (WAITS.local("n"), WAITS.local("n"));
        first.observe_us(1000);
        second.observe_us(6_000_000);
        first.flush();
        drop(second);
        let text = page();
        for line in
            ["_bucket le=\"0.0005\"} 0", "_bucket le=\"0.001\"} 1", "_bucket le=\"5.0\"} 1", "_bucket le=\"+Inf\"} 2"]
        {
            let line = line.replacen(' ', "{cluster=\"c\",namespace=\"n\",", 1);
            assert!(text.contains(&format!("waits_seconds{line}\n")), "{line} in {text}");
        }
        assert!(text.ends_with("waits_seconds_sum{cluster=\"c\",namespace=\"n\"} 6.001\n"), "{text}");
        drop(first);
        assert_eq!(page(), "");
    }
}
