//! The numbers that the worker shows in a function's status and metrics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;

use crate::control::Control;

/// The statistics are reported by a thread of their own, so that they stay current while a handler is busy.
pub type SharedStats = Arc<Mutex<Stats>>;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const MAX_EXCEPTIONS: usize = 10;
const MAX_METRICS: usize = 100;
const MAX_METRIC_NAME_BYTES: usize = 128;

/// The quantiles that Pulsar exports, in thousandths, and the number of calls that they cover.
const QUANTILES: [usize; 4] = [500, 900, 990, 999];
const RECENT_CALLS: usize = 1000;

/// The totals of this process, and the exceptions since the last report.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(tag = "type", rename = "stats", rename_all = "camelCase")]
pub struct Stats {
    received: u64,
    processed: u64,
    user_exceptions: u64,
    system_exceptions: u64,
    latency_ms: Summary,
    /// Computed from `recent_ms` for each report.
    latency_quantiles_ms: Option<[f64; 4]>,
    /// The durations of the latest calls.
    #[serde(skip)]
    recent_ms: VecDeque<f64>,
    last_invocation_ms: u64,
    user_metrics: BTreeMap<String, Summary>,
    new_user_exceptions: VecDeque<Exception>,
    new_system_exceptions: VecDeque<Exception>,
    /// Why a connector's target is unavailable at present. An empty text tells the worker that it is back.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip)]
    has_changed: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Summary {
    count: u64,
    sum: f64,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct Exception {
    text: String,
    time_ms: u64,
}

impl Stats {
    /// Counts a call of the handler. `failure` is its error, if any.
    pub(crate) fn called(&mut self, took: Duration, failure: Option<&str>) {
        self.has_changed = true;
        self.received += 1;
        self.last_invocation_ms = unix_ms();
        let took_ms = took.as_secs_f64() * 1e3;
        self.latency_ms.add(took_ms);
        if self.recent_ms.len() == RECENT_CALLS {
            self.recent_ms.pop_front();
        }
        self.recent_ms.push_back(took_ms);
        match failure {
            None => self.processed += 1,
            Some(text) => self.user_exception(text),
        }
    }

    /// Counts records that a connector has read.
    pub fn received(&mut self, count: usize) {
        self.has_changed = true;
        self.received += count as u64;
        self.last_invocation_ms = unix_ms();
    }

    /// Counts records that a connector has written.
    pub fn processed(&mut self, count: usize) {
        self.has_changed = true;
        self.processed += count as u64;
    }

    /// Counts an error of a connector.
    pub fn user_exception(&mut self, text: &str) {
        self.has_changed = true;
        self.user_exceptions += 1;
        remember(&mut self.new_user_exceptions, text);
    }

    /// Sets the reason for which a connector cannot work at present. The text is empty if there is none.
    pub fn set_error(&mut self, text: &str) {
        self.has_changed |= self.error.as_deref() != Some(text);
        self.error = Some(text.to_owned());
    }

    pub fn system_exception(&mut self, text: &str) {
        self.has_changed = true;
        self.system_exceptions += 1;
        remember(&mut self.new_system_exceptions, text);
    }

    pub(crate) fn record_metric(&mut self, name: &str, value: f64) -> Result<(), String> {
        let has_room = self.user_metrics.len() < MAX_METRICS && name.len() <= MAX_METRIC_NAME_BYTES;
        match self.user_metrics.get_mut(name) {
            _ if !value.is_finite() => return Err("the value of a metric must be finite".to_owned()),
            Some(summary) => summary.add(value),
            None if has_room => _ = self.user_metrics.insert(name.to_owned(), Summary { count: 1, sum: value }),
            None => {
                return Err(format!(
                    "a function may have {MAX_METRICS} metrics, with names of at most {MAX_METRIC_NAME_BYTES} bytes"
                ));
            }
        }
        self.has_changed = true;
        Ok(())
    }
}

impl Summary {
    fn add(&mut self, value: f64) {
        self.count += 1;
        // JSON has no infinity.
        self.sum = (self.sum + value).clamp(f64::MIN, f64::MAX);
    }
}

/// Sends the statistics to the worker if they have changed.
pub(crate) fn report(stats: &SharedStats, control: &Control) {
    // Sending under the lock keeps an older report from overtaking the last one.
    let mut stats = stats.lock();
    if std::mem::take(&mut stats.has_changed) {
        stats.latency_quantiles_ms = quantiles(&stats.recent_ms);
        control.send(&*stats);
        stats.new_user_exceptions.clear();
        stats.new_system_exceptions.clear();
    }
}

fn quantiles(values: &VecDeque<f64>) -> Option<[f64; 4]> {
    let mut sorted = Vec::from_iter(values.iter().copied());
    sorted.sort_unstable_by(f64::total_cmp);
    (!sorted.is_empty()).then(|| QUANTILES.map(|share| sorted[(sorted.len() * share).div_ceil(1000) - 1]))
}

fn remember(latest: &mut VecDeque<Exception>, text: &str) {
    if latest.len() == MAX_EXCEPTIONS {
        latest.pop_front();
    }
    latest.push_back(Exception { text: text.to_owned(), time_ms: unix_ms() });
}

#[expect(clippy::disallowed_methods, reason = "the times are only shown to people")]
fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quantiles_cover_the_latest_calls() {
        let mut stats = Stats::default();
        assert_eq!(quantiles(&stats.recent_ms), None);
        stats.called(Duration::from_secs(5000), None);
        assert_eq!(quantiles(&stats.recent_ms), Some([5e6; 4]));
        (1..=1000).rev().for_each(|seconds| stats.called(Duration::from_secs(seconds), None));
        assert_eq!(quantiles(&stats.recent_ms), Some([500e3, 900e3, 990e3, 999e3]));
    }
}
