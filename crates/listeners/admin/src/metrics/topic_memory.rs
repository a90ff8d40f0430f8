//! The memory of topics, the sums over the closed ones, and what topics have discarded.

use broker::Broker;
use broker::api::discarding::{ReasonKind, Unit};

use super::{Page, Sums};

impl Page {
    pub(super) fn topic_memory(&mut self, broker: &Broker, sums: &Sums) {
        let memory = broker.topic_memory();
        for (name, kind, value) in [
            ("hulse_topic_memory_bytes", "gauge", memory.bytes() as u64),
            ("hulse_topic_memory_limit_bytes", "gauge", broker.config().max_topic_bytes as u64),
            ("hulse_evicted_topics_forgotten_total", "counter", memory.evicted.dropped()),
        ] {
            self.family(name, kind);
            self.value(name, &[], value.into());
        }
        for (name, unit) in [
            ("hulse_discarded_entries_total", Unit::Entries),
            ("hulse_discarded_bytes_total", Unit::Bytes),
            ("hulse_discarded_subscriptions_total", Unit::Subscriptions),
            ("hulse_discarded_topics_total", Unit::Topics),
        ] {
            self.family(name, "counter");
            for (kind, label) in ReasonKind::ALL {
                self.value(name, &[("reason", label)], broker.discards().get(kind, unit).into());
            }
        }
        let mut namespaces = memory.evicted.stats();
        for namespace in sums.namespaces.keys() {
            namespaces.entry(namespace.clone()).or_default();
        }
        let names = ["hulse_evicted_topics", "hulse_evicted_topics_backlog", "hulse_evicted_topics_storage_bytes"];
        for (index, name) in names.into_iter().enumerate() {
            self.family(name, "gauge");
            for (namespace, sum) in &namespaces {
                let value = [sum.topics, sum.backlog_entries, sum.storage_bytes][index];
                self.value(name, &[("namespace", namespace)], value.into());
            }
        }
    }
}
