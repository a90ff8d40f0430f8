//! The metrics of managed ledgers, summed by namespace, and of their cursors.

use broker::api::TopicName;
use broker::stats::{CursorMetrics, StorageMetrics, TopicMetrics};

use super::{Page, Sums};

type Reading = fn(&TopicMetrics, &StorageMetrics) -> f64;

const SERIES: [(&str, Reading); 9] = [
    ("pulsar_ml_AddEntryBytesRate", |_, log| {
        log.write_rate * log.entry_bytes.sum as f64 / log.entry_bytes.count().max(1) as f64
    }),
    ("pulsar_ml_AddEntryMessagesRate", |_, log| log.write_rate),
    ("pulsar_ml_AddEntrySucceed", |_, log| log.entry_bytes.count() as f64),
    ("pulsar_ml_NumberOfMessagesInBacklog", |topics, _| topics.backlog as f64),
    ("pulsar_ml_ReadEntriesBytesRate", |_, log| log.cached.bytes + log.fetched.bytes),
    ("pulsar_ml_ReadEntriesOpsCacheMissesRate", |_, log| log.fetched.entries),
    ("pulsar_ml_ReadEntriesRate", |_, log| log.cached.entries + log.fetched.entries),
    ("pulsar_ml_ReadEntriesSucceeded", |_, log| log.read as f64),
    ("pulsar_ml_StoredMessagesSize", |topics, _| topics.storage_size as f64),
];

type Counts = fn(&StorageMetrics) -> &[u32];

/// The histograms, with the bounds of their buckets in milliseconds or bytes. Each bucket is a rate per second.
const HISTOGRAMS: [([&str; 2], &[f64], Counts); 2] = [
    (
        ["pulsar_ml_AddEntryLatencyBuckets", "pulsar_ml_AddEntryLatencyBuckets_OVERFLOW"],
        &[0.0, 0.5, 1.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 1000.0],
        |log| &log.write_latency_us.counts,
    ),
    (
        ["pulsar_ml_EntrySizeBuckets", "pulsar_ml_EntrySizeBuckets_OVERFLOW"],
        &[0.0, 128.0, 512.0, 1024.0, 2048.0, 4096.0, 16_384.0, 102_400.0, 1_048_576.0],
        |log| &log.entry_bytes.counts,
    ),
];

type CursorReading = fn(&CursorMetrics) -> u64;

const CURSOR_SERIES: [(&str, CursorReading); 8] = [
    ("pulsar_ml_cursor_nonContiguousDeletedMessagesRange", |one| one.acked_ranges),
    ("pulsar_ml_cursor_persistLedgerSucceed", |one| one.counts.ledger_writes),
    ("pulsar_ml_cursor_persistLedgerErrors", |one| one.counts.ledger_errors.into()),
    ("pulsar_ml_cursor_persistZookeeperSucceed", |one| one.counts.node_writes.into()),
    ("pulsar_ml_cursor_persistZookeeperErrors", |one| one.counts.node_errors.into()),
    ("pulsar_ml_cursor_writeLedgerSize", |one| one.counts.replicated_bytes),
    ("pulsar_ml_cursor_writeLedgerLogicalSize", |one| one.counts.written_bytes),
    ("pulsar_ml_cursor_readLedgerSize", |one| one.counts.read_bytes.into()),
];

/// The cursors of all topics, with their names. They are collected first, because a family's values stand together.
#[derive(Default)]
pub(super) struct Cursors(Vec<(TopicName, String, CursorMetrics)>);

impl Cursors {
    pub(super) fn add(&mut self, metrics: &TopicMetrics) {
        let Ok(topic) = TopicName::parse(&metrics.topic) else { return };
        for one in &metrics.subscription_metrics {
            self.0.extend(one.cursor.as_deref().map(|cursor| (topic.clone(), one.subscription.clone(), *cursor)));
        }
    }
}

impl Page {
    pub(super) fn managed_ledgers(&mut self, sums: &Sums) {
        for (name, read) in SERIES {
            self.family(name, "gauge");
            for (namespace, sum) in &sums.namespaces {
                let storage = sum.metrics.storage.as_deref().copied().unwrap_or_default();
                self.value(name, &[("namespace", namespace.as_str())], read(&sum.metrics, &storage).into());
            }
        }
        let used =
            || sums.namespaces.iter().filter_map(|(name, sum)| Some((name.as_str(), sum.metrics.storage.as_deref()?)));
        for ([name, overflow], bounds, counts) in HISTOGRAMS {
            let rate = |log: &StorageMetrics, bucket: usize| {
                log.write_rate * f64::from(counts(log)[bucket]) / log.entry_bytes.count().max(1) as f64
            };
            self.family(name, "gauge");
            for (namespace, log) in used() {
                for (bucket, range) in bounds.windows(2).enumerate() {
                    let quantile = format!("{:.1}_{:.1}", range[0], range[1]);
                    self.value(
                        name,
                        &[("namespace", namespace), ("quantile", quantile.as_str())],
                        rate(log, bucket).into(),
                    );
                }
            }
            self.family(overflow, "gauge");
            for (namespace, log) in used() {
                self.value(overflow, &[("namespace", namespace)], rate(log, bounds.len() - 1).into());
            }
        }
    }

    pub(super) fn cursors(&mut self, Cursors(cursors): &Cursors) {
        for (name, read) in CURSOR_SERIES.into_iter().filter(|_| !cursors.is_empty()) {
            self.family(name, "gauge");
            for (topic, cursor, metrics) in cursors {
                let ledger = topic.managed_ledger_name();
                let labels = [
                    ("namespace", topic.namespace_str()),
                    ("ledger_name", ledger.as_str()),
                    ("cursor_name", cursor.as_str()),
                ];
                self.value(name, &labels, read(metrics).into());
            }
        }
    }
}
