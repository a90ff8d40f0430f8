//! Per-bundle metrics: the sums over the open topics of each bundle.

use std::collections::BTreeMap;

use broker::Broker;
use broker::api::TopicName;
use broker::stats::TopicMetrics;

use super::Page;

/// Reads the amount that one topic adds to a bundle's metric.
type Contribution = fn(&TopicMetrics) -> f64;

const SERIES: [(&str, Contribution); 7] = [
    ("pulsar_bundle_topics_count", |_| 1.0),
    ("pulsar_bundle_producer_count", |topic| topic.producers as f64),
    ("pulsar_bundle_consumer_count", |topic| topic.consumers as f64),
    ("pulsar_bundle_msg_rate_in", |topic| topic.rate_in),
    ("pulsar_bundle_msg_rate_out", |topic| topic.rate_out),
    ("pulsar_bundle_msg_throughput_in", |topic| topic.throughput_in),
    ("pulsar_bundle_msg_throughput_out", |topic| topic.throughput_out),
];

/// The sums of each bundle, in the order of [`SERIES`].
#[derive(Default)]
pub(super) struct Bundles(BTreeMap<String, [f64; SERIES.len()]>);

impl Bundles {
    pub(super) async fn add(&mut self, broker: &Broker, topic: &TopicMetrics) {
        let Ok(name) = TopicName::parse(&topic.topic) else { return };
        // The topic's namespace may have been deleted in the meantime.
        let Ok(range) = broker.bundle_of(&name).await else { return };
        let sums = self.0.entry(format!("{}/{range}", name.namespace_str())).or_default();
        sums.iter_mut().zip(SERIES).for_each(|(sum, (_, share))| *sum += share(topic));
    }
}

impl Page {
    pub(super) fn bundles(&mut self, broker: &Broker, bundles: &Bundles) {
        let (host, _) = broker.config().broker_id.rsplit_once(':').unwrap_or_default();
        for (index, (name, _)) in SERIES.iter().enumerate() {
            self.family(name, "gauge");
            for (bundle, sums) in &bundles.0 {
                self.value(name, &[("broker", host), ("bundle", bundle), ("metric", "bundle")], sums[index].into());
            }
        }
    }
}
