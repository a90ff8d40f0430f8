//! The metrics of managed ledgers, summed by namespace, and of their cursors.

use broker::api::TopicName;
use broker::stats::{StorageMetrics, TopicMetrics};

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

pub(super) const CURSOR_RANGES: &str = "pulsar_ml_cursor_nonContiguousDeletedMessagesRange";

impl Page {
    pub(super) fn managed_ledgers(&mut self, sums: &Sums) {
        for (name, read) in SERIES {
            self.family(name, "gauge");
            for (namespace, sum) in &sums.namespaces {
                let storage = sum.metrics.storage.as_deref().copied().unwrap_or_default();
                self.value(name, &[("namespace", namespace.as_str())], read(&sum.metrics, &storage).into());
            }
        }
    }

    /// Adds a topic's values to the family [`CURSOR_RANGES`].
    pub(super) fn cursors(&mut self, metrics: &TopicMetrics) {
        let Ok(topic) = TopicName::parse(&metrics.topic) else { return };
        let ledger = topic.managed_ledger_name();
        for one in &metrics.subscription_metrics {
            let Some(ranges) = one.acked_ranges else { continue };
            let labels = [
                ("namespace", topic.namespace_str()),
                ("ledger_name", ledger.as_str()),
                ("cursor_name", one.subscription.as_str()),
            ];
            self.value(CURSOR_RANGES, &labels, ranges.into());
        }
    }
}
