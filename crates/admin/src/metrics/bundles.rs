//! The load of each bundle: the sums over its open topics.

use std::collections::BTreeMap;

use broker::Broker;
use broker::door::TopicName;
use broker::stats::TopicMetrics;

use super::Page;

type Share = fn(&TopicMetrics) -> f64;

const SERIES: [(&str, Share); 7] = [
    ("pulsar_bundle_topics_count", |_| 1.0),
    ("pulsar_bundle_producer_count", |topic| topic.producers as f64),
    ("pulsar_bundle_consumer_count", |topic| topic.consumers as f64),
    ("pulsar_bundle_msg_rate_in", |topic| topic.rate_in),
    ("pulsar_bundle_msg_rate_out", |topic| topic.rate_out),
    ("pulsar_bundle_msg_throughput_in", |topic| topic.throughput_in),
    ("pulsar_bundle_msg_throughput_out", |topic| topic.throughput_out),
];

impl Page {
    pub(super) async fn bundles(&mut self, broker: &Broker, topics: &[TopicMetrics]) {
        let mut bundles: BTreeMap<String, Vec<&TopicMetrics>> = BTreeMap::new();
        for topic in topics {
            let Ok(name) = TopicName::parse(&topic.topic) else { continue };
            // Its namespace may have gone meanwhile.
            let Ok(range) = broker.bundle_of(&name).await else { continue };
            bundles.entry(format!("{}/{range}", name.namespace_str())).or_default().push(topic);
        }
        let (host, _) = broker.config().broker_id.rsplit_once(':').unwrap_or_default();
        for (name, share) in SERIES {
            self.family(name, "gauge");
            for (bundle, topics) in &bundles {
                let sum: f64 = topics.iter().copied().map(share).sum();
                self.value(name, &[("broker", host), ("bundle", bundle), ("metric", "bundle")], sum.into());
            }
        }
    }
}
