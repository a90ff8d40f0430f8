//! The status and the counters of an instance, accumulated over the lives of its process.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Deserialize;

/// Pulsar keeps as many exceptions of each kind.
const LATEST_EXCEPTIONS: usize = 10;
const MAX_TEXT_BYTES: usize = 4096;
const MAX_USER_METRICS: usize = 1000;
const MAX_METRIC_NAME_BYTES: usize = 200;
const WINDOW: Duration = Duration::from_secs(60);

/// The quantiles that Pulsar exports.
pub(crate) const LATENCY_QUANTILES: [&str; 4] = ["0.5", "0.9", "0.99", "0.999"];

/// What is known about an instance. The numbers count from [`crate::Supervisor::start`], over all restarts.
#[derive(Debug, Clone, Default)]
pub struct InstanceStatus {
    /// Whether the process runs and has subscribed to its inputs.
    pub running: bool,
    /// Why the instance is not running or why it last ended, or why a running connector cannot reach its target.
    pub error: String,
    pub restarts: u64,
    pub pid: Option<u32>,
    /// The level of isolation, and which of its parts are in force and which are not.
    pub isolation: String,
    pub total: Counters,
    /// As in Pulsar, this is no sliding window: it starts from zero once a minute.
    pub last_minute: Counters,
    /// Milliseconds since the Unix epoch, or 0 if the function was never called.
    pub last_invocation_ms: u64,
    pub user_exceptions: Vec<Exception>,
    pub system_exceptions: Vec<Exception>,
    pub user_metrics: BTreeMap<String, Summary>,
    /// The quantiles 0.5, 0.9, 0.99 and 0.999 of the recent calls. Pulsar's Go SDK does not measure them.
    pub latency_quantiles_ms: Option<[f64; 4]>,
}

/// Numbers of messages and failures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Counters {
    pub received: u64,
    pub processed: u64,
    pub user_exceptions: u64,
    pub system_exceptions: u64,
    /// The time spent in the function.
    pub latency_ms: Summary,
}

/// The number and the sum of observations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub count: u64,
    pub sum: f64,
}

/// A failure, with its time in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Exception {
    pub text: String,
    pub time_ms: u64,
}

/// A report of a process: its totals, and the exceptions since its previous report.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Stats {
    #[serde(flatten)]
    pub counters: Counters,
    pub last_invocation_ms: u64,
    pub user_metrics: BTreeMap<String, Summary>,
    pub latency_quantiles_ms: Option<[f64; 4]>,
    pub new_user_exceptions: Vec<Exception>,
    pub new_system_exceptions: Vec<Exception>,
    /// Why a native connector makes no progress at present. Empty if nothing is wrong.
    pub error: Option<String>,
}

/// Adds up the reports of an instance's processes. Its size is bounded, whatever they report.
pub(crate) struct History {
    pub status: InstanceStatus,
    /// The totals of the processes that have ended.
    earlier: Counters,
    earlier_metrics: BTreeMap<String, Summary>,
    window_start: Instant,
    before_window: Counters,
}

impl Summary {
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.sum / self.count as f64)
    }

    fn plus(self, other: Self) -> Self {
        Summary { count: self.count.saturating_add(other.count), sum: self.sum + other.sum }
    }
}

impl Counters {
    fn plus(self, other: Self) -> Self {
        Counters {
            received: self.received.saturating_add(other.received),
            processed: self.processed.saturating_add(other.processed),
            user_exceptions: self.user_exceptions.saturating_add(other.user_exceptions),
            system_exceptions: self.system_exceptions.saturating_add(other.system_exceptions),
            latency_ms: self.latency_ms.plus(other.latency_ms),
        }
    }

    fn since(self, earlier: Self) -> Self {
        Counters {
            received: self.received.saturating_sub(earlier.received),
            processed: self.processed.saturating_sub(earlier.processed),
            user_exceptions: self.user_exceptions.saturating_sub(earlier.user_exceptions),
            system_exceptions: self.system_exceptions.saturating_sub(earlier.system_exceptions),
            latency_ms: Summary {
                count: self.latency_ms.count.saturating_sub(earlier.latency_ms.count),
                sum: self.latency_ms.sum - earlier.latency_ms.sum,
            },
        }
    }
}

impl History {
    pub(crate) fn new(now: Instant) -> Self {
        History {
            status: InstanceStatus::default(),
            earlier: Counters::default(),
            earlier_metrics: BTreeMap::new(),
            window_start: now,
            before_window: Counters::default(),
        }
    }

    pub(crate) fn record(&mut self, now: Instant, stats: Stats) {
        self.advance(now);
        let status = &mut self.status;
        status.total = self.earlier.plus(stats.counters);
        status.last_invocation_ms = status.last_invocation_ms.max(stats.last_invocation_ms);
        status.latency_quantiles_ms = stats.latency_quantiles_ms;
        if let Some(error) = stats.error {
            status.error = shortened(error);
        }
        keep_latest(&mut status.user_exceptions, stats.new_user_exceptions);
        keep_latest(&mut status.system_exceptions, stats.new_system_exceptions);
        for (name, summary) in stats.user_metrics {
            let has_room = status.user_metrics.len() < MAX_USER_METRICS && name.len() <= MAX_METRIC_NAME_BYTES;
            if has_room || status.user_metrics.contains_key(&name) {
                let earlier = self.earlier_metrics.get(&name).copied().unwrap_or_default();
                status.user_metrics.insert(name, earlier.plus(summary));
            }
        }
    }

    /// Records the end of a process, and returns how many messages it processed.
    pub(crate) fn end(&mut self, error: String) -> u64 {
        let processed = self.status.total.since(self.earlier).processed;
        self.earlier = self.status.total;
        self.earlier_metrics.clone_from(&self.status.user_metrics);
        (self.status.running, self.status.pid, self.status.error) = (false, None, shortened(error));
        processed
    }

    pub(crate) fn snapshot(&mut self, now: Instant) -> InstanceStatus {
        self.advance(now);
        InstanceStatus { last_minute: self.status.total.since(self.before_window), ..self.status.clone() }
    }

    fn advance(&mut self, now: Instant) {
        let windows = now.saturating_duration_since(self.window_start).as_secs() / WINDOW.as_secs();
        if windows > 0 {
            self.window_start += Duration::from_secs(windows * WINDOW.as_secs());
            self.before_window = self.status.total;
        }
    }
}

fn keep_latest(latest: &mut Vec<Exception>, new: Vec<Exception>) {
    let skipped = new.len().saturating_sub(LATEST_EXCEPTIONS);
    latest.extend(new.into_iter().skip(skipped).map(|new| Exception { text: shortened(new.text), ..new }));
    latest.drain(..latest.len().saturating_sub(LATEST_EXCEPTIONS));
}

pub(crate) fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
    text.shrink_to_fit();
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(processed: u64) -> Stats {
        Stats {
            counters: Counters { processed, ..Counters::default() },
            user_metrics: [("m".to_owned(), Summary { count: processed, sum: 1.0 })].into(),
            ..Stats::default()
        }
    }

    #[test]
    fn totals_survive_restarts_and_the_minute_starts_from_zero() {
        let start = crate::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut history = History::new(start);
        history.record(at(1), stats(3));
        history.record(at(2), stats(5));
        assert_eq!(history.end("killed".to_owned()), 5);
        history.record(at(61), stats(2));
        let status = history.snapshot(at(119));
        assert_eq!((status.total.processed, status.last_minute.processed, &*status.error), (7, 2, "killed"));
        assert_eq!(status.user_metrics["m"], Summary { count: 7, sum: 2.0 });
        assert_eq!(history.snapshot(at(120)).last_minute.processed, 0);
    }

    #[test]
    fn a_process_cannot_make_the_status_grow() {
        let mut history = History::new(crate::now());
        let exceptions = (0..50).map(|time_ms| Exception { text: "€".repeat(5000), time_ms }).collect();
        let user_metrics = (0..2000).map(|name| (name.to_string(), Summary::default())).collect();
        history.record(crate::now(), Stats { new_user_exceptions: exceptions, user_metrics, ..Stats::default() });
        let InstanceStatus { user_exceptions: kept, user_metrics, .. } = history.status;
        assert_eq!((kept.len(), kept[0].time_ms, kept[0].text.len(), user_metrics.len()), (10, 40, 4095, 1000));
    }
}
