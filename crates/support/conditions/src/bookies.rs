//! Judges a bookie in another process by its metrics page, which those of Hulse and of BookKeeper both have.

use std::time::Duration;

use serde::Serialize;

use crate::{Findings, has_enough_samples, list};

/// Each figure is that of the bookie's worst directory. The serialized names are a public interface.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BookieFigures {
    pub disk_usage_percent: Option<f64>,
    /// `None` if no disk is known to grow.
    pub disk_seconds_left: Option<f64>,
    pub journal_sync_p99_ms: Option<f64>,
    /// The size of the entries that a node's bookie has missed.
    pub missing_replica_bytes: Option<f64>,
    /// Why the bookie's metrics cannot be read.
    pub error: Option<String>,
    /// What the bookie's own [`Monitor`](crate::Monitor) has found.
    #[serde(skip)]
    pub reported: Findings,
    #[serde(skip)]
    add_p99_ms: Option<f64>,
    #[serde(skip)]
    read_p99_ms: Option<f64>,
    /// The number of adds since the bookie started.
    #[serde(skip)]
    adds: Option<f64>,
    #[serde(skip)]
    reads: Option<f64>,
    #[serde(skip)]
    is_garbage_stopped: bool,
}

impl BookieFigures {
    /// Finds the figures on a metrics page. Lines that cannot be read are skipped.
    pub fn of(page: &str) -> Self {
        let series = Vec::from_iter(page.lines().filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            Some((name, labels, value.parse::<f64>().ok().filter(|value| value.is_finite())?))
        }));
        let highest = |is_wanted: &dyn Fn(&str, &str) -> bool| {
            series.iter().filter(|(name, labels, _)| is_wanted(name, labels)).map(|(.., value)| *value).reduce(f64::max)
        };
        let of_successes = |wanted: &str, label: &str| {
            highest(&|name, labels| name == wanted && labels.contains("success=\"true\"") && labels.contains(label))
        };
        let p99 = |name| of_successes(name, "quantile=\"0.99\"");
        Self {
            disk_usage_percent: highest(&|name, _| name.starts_with("bookie_ledger_dir_") && name.ends_with("_usage")),
            disk_seconds_left: highest(&|name, _| name == "hulse_disk_seconds_until_full"),
            journal_sync_p99_ms: p99("bookie_journal_JOURNAL_SYNC"),
            missing_replica_bytes: highest(&|name, _| name == "hulse_missing_replica_bytes"),
            error: None,
            reported: Findings::of_page(page),
            add_p99_ms: p99("bookkeeper_server_ADD_ENTRY_REQUEST"),
            read_p99_ms: p99("bookkeeper_server_READ_ENTRY_REQUEST"),
            adds: of_successes("bookkeeper_server_ADD_ENTRY_REQUEST_count", ""),
            reads: of_successes("bookkeeper_server_READ_ENTRY_REQUEST_count", ""),
            is_garbage_stopped: highest(&|name, _| name == "hulse_garbage_stopped") == Some(1.0),
        }
    }

    pub fn failed(error: String) -> Self {
        Self { error: Some(error), ..Self::default() }
    }

    /// `earlier` has the age and the figures of an earlier page, which tell whether the latencies have enough samples.
    pub fn judge(&self, found: &mut Findings, bookie: &str, earlier: Option<(Duration, &BookieFigures)>) {
        let labels = [("bookie", bookie)];
        judge_disk(found, bookie, self.disk_usage_percent, self.disk_seconds_left);
        found.judge(&list::REPLICA_LAG, self.missing_replica_bytes.unwrap_or(0.0), &labels);
        found.judge(&list::GARBAGE_STOPPED, self.is_garbage_stopped.into(), &labels);
        let Some((age, before)) = earlier else { return };
        for (condition, p99_ms, requests) in [
            (&list::JOURNAL_SYNC, self.journal_sync_p99_ms, self.adds.zip(before.adds)),
            (&list::BOOKIE_ADD, self.add_p99_ms, self.adds.zip(before.adds)),
            (&list::BOOKIE_READ, self.read_p99_ms, self.reads.zip(before.reads)),
        ] {
            if requests.is_some_and(|(now, before)| has_enough_samples((now - before) / age.as_secs_f64())) {
                found.judge(condition, p99_ms.unwrap_or(0.0), &labels);
            }
        }
    }
}

/// Judges the fullest disk of a bookie. It has 0 seconds left while it refuses entries.
pub fn judge_disk(found: &mut Findings, bookie: &str, used_percent: Option<f64>, seconds_left: Option<f64>) {
    let labels = [("bookie", bookie)];
    if seconds_left == Some(0.0) {
        found.judge(&list::DISK_FULL, 1.0, &labels);
    } else {
        found.judge(&list::DISK_FULL_SOON, -seconds_left.unwrap_or(f64::INFINITY), &labels);
        found.judge(&list::DISK_FILLING, used_percent.unwrap_or(0.0), &labels);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_directory_counts() {
        let page = r#"# TYPE bookie_ledger_dir_a_usage gauge
bookie_ledger_dir_a_usage{} 12.5
bookie_ledger_dir_b_usage 80.0
bookie_ledger_dir_c_usage much
bookie_journal_JOURNAL_SYNC{success="false",quantile="0.99", journalIndex="0"} NaN
bookie_journal_JOURNAL_SYNC{success="true",quantile="0.99", journalIndex="0"} 2.5
bookie_journal_JOURNAL_SYNC{success="true",journalIndex="1",quantile="0.99"} 1.0
bookie_journal_JOURNAL_SYNC{success="true",journalIndex="1",quantile="0.999"} 9.0
bookie_journal_JOURNAL_SYNC_count{success="true"} 700"#;
        let expected =
            BookieFigures { disk_usage_percent: Some(80.0), journal_sync_p99_ms: Some(2.5), ..Default::default() };
        assert_eq!(BookieFigures::of(page), expected);
        assert_eq!(BookieFigures::of("<html>"), BookieFigures::default());
    }

    #[test]
    fn only_requests_that_succeed_count() {
        let page = r#"bookkeeper_server_ADD_ENTRY_REQUEST{success="false",quantile="0.99"} 900.0
bookkeeper_server_ADD_ENTRY_REQUEST{success="true",quantile="0.99"} 3.0
bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"} 70
bookkeeper_server_READ_ENTRY_REQUEST{success="true",quantile="0.99"} 4.0
bookkeeper_server_READ_ENTRY_REQUEST_count{success="false"} 90
bookkeeper_server_READ_ENTRY_REQUEST_count{success="true"} 80"#;
        let found = BookieFigures::of(page);
        assert_eq!([found.add_p99_ms, found.read_p99_ms, found.adds, found.reads], [3.0, 4.0, 70.0, 80.0].map(Some));
    }

    #[test]
    fn a_bookie_is_judged_by_its_figures() {
        // The bookie had served 100 adds 6 seconds earlier.
        let check = |now: BookieFigures, expected: &[&str]| {
            let (mut found, earlier) = (Findings::default(), BookieFigures { adds: Some(100.0), ..Default::default() });
            now.judge(&mut found, "a", Some((Duration::from_secs(6), &earlier)));
            assert_eq!(found.lines(), expected);
        };
        let idle = BookieFigures::default;
        check(idle(), &[]);
        check(BookieFigures { disk_usage_percent: Some(76.0), ..idle() }, &["BookieDiskFilling warning a"]);
        check(BookieFigures::of("hulse_missing_replica_bytes 2000000"), &["ReplicaLagging warning a"]);
        check(BookieFigures::of("hulse_garbage_stopped 1.0"), &["GarbageCollectionStopped warning a"]);
        let lasting = |days: f64| BookieFigures { disk_seconds_left: Some(days * 86_400.0), ..idle() };
        check(lasting(8.0), &[]);
        check(lasting(6.0), &["DiskFullSoon warning a"]);
        check(lasting(0.5), &["DiskFullSoon critical a"]);
        check(BookieFigures { disk_usage_percent: Some(95.0), ..lasting(0.0) }, &["DiskFull critical a"]);
        let slow = |adds| BookieFigures {
            adds: Some(adds),
            add_p99_ms: Some(501.0),
            journal_sync_p99_ms: Some(21.0),
            ..idle()
        };
        check(slow(109.0), &[]);
        check(slow(111.0), &["BookieAddLatencyHigh critical a", "JournalSyncSlow warning a"]);
    }
}
