//! `/metrics` in the Prometheus text format, with BookKeeper's metric names wherever an equivalent exists.

use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use telemetry::{Number, Page};

use super::responses::text;
use super::summaries::Window;
use super::{AutoRecoveryHttpContext, BookieHttpContext, RouterState};

/// A metric family: all samples of one metric name.
#[derive(Clone, Debug)]
pub struct Family {
    pub name: String,
    pub kind: Kind,
    pub metrics: Vec<Metric>,
}

/// The Prometheus type of a metric family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Counter,
    Gauge,
    Summary,
}

/// One sample, with its labels in output order.
#[derive(Clone, Debug)]
pub struct Metric {
    /// The suffix of the family's name: empty, `_sum` or `_count`.
    pub suffix: &'static str,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

/// A distribution of durations or sizes.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Summary {
    pub count: u64,
    pub sum: f64,
    /// Pairs of quantile (0.0 to 1.0) and value.
    pub quantiles: Vec<(f64, f64)>,
}

impl Family {
    /// Creates a gauge family with one unlabelled sample.
    pub fn gauge(name: impl Into<String>, value: f64) -> Self {
        Self::single(name, Kind::Gauge, value)
    }

    /// Creates a counter family with one unlabelled sample.
    pub fn counter(name: impl Into<String>, value: f64) -> Self {
        Self::single(name, Kind::Counter, value)
    }

    fn single(name: impl Into<String>, kind: Kind, value: f64) -> Self {
        Self { name: name.into(), kind, metrics: vec![Metric { suffix: "", labels: Vec::new(), value }] }
    }

    /// Creates the summary family of one operation, split by BookKeeper's `success` label.
    pub fn summary(name: impl Into<String>, succeeded: &Summary, failed: &Summary) -> Self {
        let success = |text: &str| vec![("success", text.to_owned())];
        Self::summaries(name, [(success("false"), failed), (success("true"), succeeded)])
    }

    /// One summary for each set of labels.
    pub fn summaries<'a>(
        name: impl Into<String>,
        all: impl IntoIterator<Item = (Vec<(&'static str, String)>, &'a Summary)>,
    ) -> Self {
        let of = |(labels, summary): (Vec<(&'static str, String)>, &Summary)| {
            let quantiles = summary.quantiles.iter().map(|(share, value)| {
                let quantile = ("quantile", quantile_label(*share));
                Metric { suffix: "", labels: labels.iter().cloned().chain([quantile]).collect(), value: *value }
            });
            let rest = [("_count", summary.count as f64), ("_sum", summary.sum)];
            let rest = rest.map(|(suffix, value)| Metric { suffix, labels: labels.clone(), value });
            quantiles.chain(rest).collect::<Vec<_>>()
        };
        Self { name: name.into(), kind: Kind::Summary, metrics: all.into_iter().flat_map(of).collect() }
    }
}

/// Formats a quantile as BookKeeper does: `0.5`, `1.0`.
fn quantile_label(share: f64) -> String {
    format!("{share:?}")
}

pub(super) async fn get_metrics(State(state): State<RouterState>, method: Method) -> Response {
    answer(&method, || all_families(&state.context, &state.window))
}

/// Returns a function that reads what a bookie serves at `/metrics`, for a process that needs it without the port.
pub fn metrics_source(context: BookieHttpContext) -> impl Fn() -> Vec<Family> + Send + Sync {
    let window = Window::default();
    move || all_families(&context, &window)
}

fn all_families(context: &BookieHttpContext, window: &Window) -> Vec<Family> {
    let mut families = bookie_families(context);
    families.extend(window.families(&context.wire, &context.storage));
    families.extend((context.more_metrics)());
    families
}

pub(super) async fn get_auto_recovery_metrics(
    State(context): State<AutoRecoveryHttpContext>,
    method: Method,
) -> Response {
    answer(&method, || (context.metrics)())
}

fn answer(method: &Method, families: impl FnOnce() -> Vec<Family>) -> Response {
    if method != Method::GET {
        return text(StatusCode::FORBIDDEN, format!("{method} is forbidden. Should be GET method"));
    }
    let mut page = write(&families());
    page.registered();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page.into_text()).into_response()
}

fn write(families: &[Family]) -> Page {
    let mut page = Page::default();
    write_families(&mut page, families);
    page
}

pub fn write_families(page: &mut Page, families: &[Family]) {
    for Family { name, kind, metrics } in families {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Summary => "summary",
        };
        page.family(name, kind);
        for Metric { suffix, labels, value } in metrics {
            let labels: Vec<(&str, &str)> = labels.iter().map(|(label, text)| (*label, text.as_str())).collect();
            page.value(&format!("{name}{suffix}"), &labels, Number::Decimal(*value));
        }
    }
}

/// Collects the metrics of the storage, the registration and garbage collection.
fn bookie_families(context: &BookieHttpContext) -> Vec<Family> {
    let (stats, state) = (context.storage.stats(), context.storage.state());
    let garbage = context.garbage.stats();
    let compaction = context.storage.compaction_status();
    let folders = context.storage.folders();
    let writable = state.folders.iter().filter(|folder| folder.admission == ::bookie::Admission::Everybody).count();
    let gauge = |name: &str, value: u64| Family::gauge(name, value as f64);
    let counter = |name: &str, value: u64| Family::counter(name, value as f64);
    let mut all = vec![
        Family::gauge("bookie_SERVER_STATUS", f64::from(context.status.borrow().number())),
        counter("bookie_WRITE_BYTES", stats.entry_bytes),
        gauge("bookie_ledger_writable_dirs", writable as u64),
        gauge("bookie_ledger_num_dirs", folders.len() as u64),
        gauge("bookie_ledgers_count", stats.ledgers),
        gauge("bookie_entries_count", stats.stored_entries),
        gauge("bookie_read_cache_size", stats.read_cache_bytes),
        gauge("bookie_ACTIVE_LEDGER_TOTAL", stats.ledgers),
        counter("bookie_DELETED_LEDGER_TOTAL", garbage.deleted.load(Ordering::Relaxed)),
        gauge("bookie_ACTIVE_ENTRY_LOG_TOTAL", stats.segments),
        gauge("bookie_ACTIVE_ENTRY_LOG_SPACE_BYTES", stats.segment_bytes),
        counter("bookie_MAJOR_COMPACTION_TOTAL", compaction.major.runs),
        counter("bookie_MINOR_COMPACTION_TOTAL", compaction.minor.runs),
        // Dashboards also query these older names.
        gauge("bookie_storage_ledgers_count", stats.ledgers),
        gauge("bookie_storage_entries_count", stats.stored_entries),
        gauge("bookie_storage_read_cache_size", stats.read_cache_bytes),
        counter("bookie_DELETED_LEDGER_COUNT", garbage.deleted.load(Ordering::Relaxed)),
        counter("bookie_MINOR_COMPACTION_COUNT", compaction.minor.runs),
        counter("bookie_RECLAIMED_COMPACTION_SPACE_BYTES", compaction.reclaimed_by_compaction_bytes),
        counter("bookie_RECLAIMED_DELETION_SPACE_BYTES", compaction.reclaimed_by_deletion_bytes),
        counter("hulse_compaction_merges_total", compaction.merges),
        counter("hulse_compaction_entries_total", compaction.entries),
        counter("hulse_compaction_written_bytes_total", compaction.written_bytes),
        counter("hulse_compaction_failures_total", compaction.failures),
        gauge("hulse_compaction_quarantined_segments", compaction.quarantined_segments),
        gauge("bookie_JOURNAL_DIRS", folders.len() as u64),
        counter("hulse_garbage_passes_total", garbage.passes.load(Ordering::Relaxed)),
        counter("hulse_garbage_failed_passes_total", garbage.failed_passes.load(Ordering::Relaxed)),
        gauge("hulse_garbage_stopped", garbage.is_stopped.load(Ordering::Relaxed).into()),
        counter("hulse_log_commits_total", stats.commits),
        counter("hulse_log_syncs_total", stats.syncs),
        counter("hulse_log_entries_total", stats.entries),
        counter("hulse_log_entry_bytes_total", stats.entry_bytes),
        counter("hulse_log_written_bytes_total", stats.written_bytes),
        counter("hulse_log_reads_total", stats.reads),
        counter("hulse_log_reads_from_disk_total", stats.reads_from_disk),
        counter("hulse_log_damaged_reads_total", stats.damaged_reads),
        gauge("hulse_log_queue_bytes", stats.queue_bytes),
        gauge("hulse_log_free_segments", stats.free_segments),
        gauge("hulse_log_live_bytes", stats.live_bytes),
    ];
    let of_each = |name: &str, kind, of: &dyn Fn(&::bookie::Stats) -> u64| Family {
        name: name.to_owned(),
        kind,
        metrics: folders
            .iter()
            .enumerate()
            .map(|(index, folder)| Metric {
                suffix: "",
                labels: vec![("journalIndex", index.to_string())],
                value: of(&folder.stats) as f64,
            })
            .collect(),
    };
    all.push(of_each("bookie_journal_JOURNAL_QUEUE_SIZE", Kind::Gauge, &|stats| stats.queue_requests));
    all.push(of_each("bookie_journal_JOURNAL_MEMORY_USED", Kind::Gauge, &|stats| stats.queue_bytes));
    all.push(of_each("bookie_journal_JOURNAL_WRITE_BYTES", Kind::Counter, &|stats| stats.written_bytes));
    for (name, values) in context.storage.disk_usage().counters() {
        let metrics = values.map(|(class, value)| Metric { suffix: "", labels: vec![("class", class.into())], value });
        all.push(Family { name: name.to_owned(), kind: Kind::Counter, metrics: metrics.collect() });
    }
    for folder in &state.folders {
        if let Some(space) = folder.space {
            // The value is a percentage, and the directory is part of the metric name.
            let path = folder.path.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            let name = format!("bookie_ledger_dir_{path}_usage");
            all.push(Family::gauge(name, space.used_share() * 100.0));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_what_prometheus_reads() {
        let done = Summary { count: 2, sum: 3.5, quantiles: vec![(0.5, 1.0), (1.0, 2.5)] };
        let families = [
            Family::gauge("g", -1.0),
            Family::counter("c_total", 7.0),
            Family::summary("s", &done, &Summary::default()),
        ];
        let expected = "# TYPE g gauge\ng -1.0\n# TYPE c_total counter\nc_total 7.0\n# TYPE s summary\n\
                        s_count{success=\"false\"} 0.0\ns_sum{success=\"false\"} 0.0\n\
                        s{success=\"true\",quantile=\"0.5\"} 1.0\ns{success=\"true\",quantile=\"1.0\"} 2.5\n\
                        s_count{success=\"true\"} 2.0\ns_sum{success=\"true\"} 3.5\n";
        assert_eq!(write(&families).text(), expected);
    }
}
