//! The samples for `/metrics` that do not come from the broker itself: connections, the embedded bookie and the
//! process.

use std::collections::BTreeMap;
use std::sync::Arc;

use bookie::{DiskSpace, Storage};
use broker::api::{NO_TENANT, TenantBudget};
use runtime::clock::since_start;
use telemetry::{Sample, Window};

use crate::capacity::DiskForecast;

/// Returns the connection metrics of a Pulsar listener. `host` is the advertised host of this broker.
pub(crate) fn connections(stats: &pulsar_listener::PulsarListenerStats, host: &str) -> Vec<Sample> {
    // Pulsar exports these as gauges, even the ones that only increase.
    let connection = |name, value| {
        let labels = vec![("broker", host.to_owned()), ("metric", "broker_connection".to_owned())];
        Sample { labels, ..Sample::gauge(name, value) }
    };
    vec![
        connection("pulsar_active_connections", stats.active),
        connection("pulsar_connection_created_total_count", stats.opened),
        connection("pulsar_connection_closed_total_count", stats.closed),
        connection("pulsar_connection_create_success_count", stats.handshakes),
        connection("pulsar_connection_create_fail_count", stats.refused),
        Sample::gauge("pulsar_broker_throttled_connections", stats.paused),
    ]
}

/// Returns the memory that each tenant's clients hold. The series without a tenant is always there.
pub(crate) fn client_memory(budgets: &[TenantBudget]) -> Vec<Sample> {
    let mut tenants = BTreeMap::from([(NO_TENANT.into(), 0)]);
    for (tenant, bytes) in budgets.iter().flat_map(TenantBudget::used_by_tenant) {
        *tenants.entry(tenant).or_default() += bytes;
    }
    let sample = |(tenant, bytes): (Arc<str>, usize)| Sample {
        labels: vec![("tenant", tenant.to_string())],
        ..Sample::gauge("hulse_client_memory_bytes", bytes as u64)
    };
    tenants.into_iter().map(sample).collect()
}

/// Adds up lists of samples that have the same series in the same order.
pub(crate) fn sums(lists: impl Iterator<Item = Vec<Sample>>) -> Vec<Sample> {
    let add = |mut sums: Vec<Sample>, more: Vec<Sample>| {
        sums.iter_mut().zip(more).for_each(|(sum, one)| sum.value += one.value);
        sums
    };
    lists.reduce(add).unwrap_or_default()
}

/// Returns the space of each directory at its last check.
pub(crate) fn spaces_of(bookie: &Storage) -> Vec<DiskSpace> {
    bookie.state().folders.iter().filter_map(|folder| folder.space).collect()
}

/// Returns a function that reads the metrics of the bookie of a node or standalone server. The fsync latency of the slowest
/// disk and the usage of the fullest have BookKeeper's names, so that the same alerts cover them.
pub(crate) fn own_bookie(bookie: Arc<Storage>, forecast: Arc<DiskForecast>) -> impl Fn() -> Vec<Sample> + Send + Sync {
    let logs = Vec::from_iter(bookie.logs().into_iter().map(|log| (log, Window::default())));
    move || {
        let (mut all, mut recent, mut count, mut sum_us) = (log(&bookie.stats()), Vec::new(), 0, 0);
        for (log, window) in &logs {
            let syncs = log.commit_stats().sync_us;
            recent.push(syncs.since(&window.earlier(since_start(), &syncs)));
            (count, sum_us) = (count + syncs.count(), sum_us + syncs.sum());
        }
        let (name, success) = ("bookie_journal_JOURNAL_SYNC", || ("success", "true".to_owned()));
        all.extend([0.5, 0.99, 0.999, 1.0].map(|share| {
            let labels = vec![success(), ("quantile", format!("{share:?}"))];
            let slowest_us = recent.iter().map(|syncs| syncs.quantile(share)).max().unwrap_or(0);
            Sample { name, kind: "summary", labels, value: slowest_us as f64 / 1000.0 }
        }));
        let part = |name, value| Sample { name, kind: "", labels: vec![success()], value };
        all.push(part("bookie_journal_JOURNAL_SYNC_count", count as f64));
        all.push(part("bookie_journal_JOURNAL_SYNC_sum", sum_us as f64 / 1000.0));
        if let Some(value) = forecast.used_percent() {
            all.push(Sample { value, ..Sample::gauge("bookie_ledger_dir_data_usage", 0) });
        }
        all.push(forecast.sample());
        for (name, values) in bookie.disk_usage().counters() {
            let labels = |class: &str| vec![("class", class.to_owned())];
            all.extend(values.map(|(class, value)| Sample { name, kind: "counter", labels: labels(class), value }));
        }
        all
    }
}

fn log(log: &bookie::Stats) -> Vec<Sample> {
    vec![
        Sample::counter("hulse_log_commits_total", log.commits),
        Sample::counter("hulse_log_entry_bytes_total", log.entry_bytes),
        Sample::counter("hulse_log_syncs_total", log.syncs),
        Sample::counter("hulse_log_entries_total", log.entries),
        Sample::counter("hulse_log_written_bytes_total", log.written_bytes),
        Sample::counter("hulse_log_reads_total", log.reads),
        Sample::counter("hulse_log_reads_from_disk_total", log.reads_from_disk),
        Sample::counter("hulse_log_damaged_reads_total", log.damaged_reads),
        Sample::gauge("hulse_log_queue_bytes", log.queue_bytes),
        Sample::gauge("hulse_log_segments", log.segments),
        Sample::gauge("hulse_log_free_segments", log.free_segments),
        Sample::gauge("hulse_log_sorted_segments", log.sorted_segments),
        Sample::gauge("hulse_log_sorted_bytes", log.sorted_bytes),
        Sample::gauge("hulse_log_live_bytes", log.live_bytes),
        Sample::gauge("hulse_log_read_only", u64::from(log.read_only)),
    ]
}

/// Returns those metrics of this process that the system provides.
pub(crate) fn process() -> Vec<Sample> {
    use platform::process::{cpu_time, open_files, resident_bytes, start_time, virtual_bytes};
    let measured = [
        ("counter", "process_cpu_seconds_total", cpu_time().map(|time| time.as_secs_f64())),
        ("gauge", "process_virtual_memory_bytes", virtual_bytes().map(|bytes| bytes as f64)),
        ("gauge", "process_resident_memory_bytes", resident_bytes().map(|bytes| bytes as f64)),
        ("gauge", "process_start_time_seconds", start_time().map(|time| time.as_secs_f64())),
        ("gauge", "process_open_fds", open_files().map(|count| count as f64)),
    ];
    let mut all = vec![
        crate::release::build_info(),
        Sample::counter("hulse_dropped_log_lines_total", crate::logging::dropped_lines()),
    ];
    for (kind, name, value) in measured {
        all.extend(value.map(|value| Sample { name, kind, labels: Vec::new(), value }));
    }
    all.extend(crate::monitoring::process_samples());
    all
}

/// Returns [`process`] in Prometheus's text format.
pub(crate) fn process_page() -> String {
    let mut page = telemetry::Page::new(&[]);
    page.samples(&process());
    page.into_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resident_memory_is_reported_on_linux() {
        let is_memory = |sample: &Sample| sample.name == "process_resident_memory_bytes" && sample.value > 0.0;
        assert_eq!(process().iter().any(is_memory), platform::is_linux());
    }
}
