//! Transaction metrics. Coordinators, topics and subscriptions that have had no transaction have no series.

use std::collections::BTreeMap;

use broker::api::{CoordinatorStats, TRANSACTION_DURATIONS_MS, TopicName};
use broker::stats::TopicMetrics;

use super::Page;

type Labels = Vec<(&'static str, String)>;

/// Metric values, keyed by name and then by labels.
#[derive(Default)]
pub(super) struct Transactions(BTreeMap<String, BTreeMap<Labels, u64>>);

impl Transactions {
    fn add(&mut self, name: &str, labels: &Labels, value: u64) {
        *self.0.entry(format!("pulsar_txn_{name}")).or_default().entry(labels.clone()).or_default() += value;
    }

    pub(super) fn coordinator(&mut self, id: u64, stats: &CoordinatorStats) {
        let (labels, counters) = (vec![("coordinator_id", id.to_string())], stats.counters);
        self.add("active_count", &labels, stats.active);
        for (name, count) in [
            ("created", counters.created),
            ("committed", counters.committed),
            ("aborted", counters.aborted),
            ("timeout", counters.timed_out),
            ("append_log", counters.records),
        ] {
            self.add(&format!("{name}_total"), &labels, count);
            // Dashboards query this name.
            self.add(&format!("{name}_count"), &labels, count);
        }
        let bounds = TRANSACTION_DURATIONS_MS.iter().map(u64::to_string).chain(["overflow".to_owned()]);
        for (bound, count) in bounds.zip(counters.durations) {
            self.add(&format!("execution_latency_le_{bound}"), &labels, count);
        }
    }

    /// Adds a topic's transaction counts. Without `by_topic` they are summed per namespace.
    pub(super) fn topic(&mut self, topic: &TopicMetrics, by_topic: bool) {
        let labels = || -> Labels {
            let namespace = TopicName::parse(&topic.topic).map(|name| ("namespace", name.namespace_str().to_owned()));
            namespace.into_iter().chain(by_topic.then(|| ("topic", topic.topic.clone()))).collect()
        };
        if let Some(counts) = topic.transactions {
            let labels = labels();
            self.add("tb_active_total", &labels, counts.open);
            self.add("tb_committed_total", &labels, counts.committed);
            self.add("tb_aborted_total", &labels, counts.aborted);
        }
        for subscription in &topic.subscription_metrics {
            let Some((committed, aborted)) = subscription.transactions else { continue };
            let mut labels = labels();
            labels.extend(by_topic.then(|| ("subscription", subscription.subscription.clone())));
            labels.push(("status", "succeed".to_owned()));
            self.add("tp_committed_count_total", &labels, committed);
            self.add("tp_aborted_count_total", &labels, aborted);
        }
    }
}

impl Page {
    pub(super) fn transactions(&mut self, sums: Transactions) {
        for (name, series) in sums.0 {
            self.family(&name, if name.starts_with("pulsar_txn_tp_") { "counter" } else { "gauge" });
            for (labels, value) in series {
                let labels: Vec<(&str, &str)> = labels.iter().map(|(label, text)| (*label, text.as_str())).collect();
                self.value(&name, &labels, value.into());
            }
        }
    }
}
