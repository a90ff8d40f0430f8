//! The optional labels of a topic's metrics: the index of its partition, and some of its properties.

use std::collections::BTreeMap;

use broker::api::TopicName;
use broker::stats::TopicMetrics;

use super::Row;
use crate::Admin;

/// The labels that the broker sets itself. Prometheus rejects the whole page if one occurs twice.
const RESERVED: &str = "cluster namespace topic partition subscription consumer_name consumer_id producer_name \
                        producer_id remote_cluster quota_type le quantile";

/// A longer property is left out, because it would be repeated in every line of its topic.
const MAX_LABEL_BYTES: usize = 256;
const MAX_LABELS: usize = 16;

/// Whether a property with this key can be a label.
pub(crate) fn is_label_name(key: &str) -> bool {
    key.starts_with(|first: char| !first.is_ascii_digit())
        && key.chars().all(|one| one.is_ascii_alphanumeric() || one == '_')
        && !key.starts_with("__")
        && RESERVED.split(' ').all(|name| name != key)
}

/// What one scrape has read from the metadata store.
#[derive(Default)]
pub(super) struct TopicLabels {
    keys_by_namespace: BTreeMap<String, Vec<String>>,
    of_partitioned: BTreeMap<TopicName, Vec<(String, String)>>,
}

impl TopicLabels {
    pub(super) async fn row(&mut self, admin: &Admin, mut metrics: TopicMetrics) -> Row {
        let Ok(topic) = TopicName::parse(&metrics.topic) else { return Row::of_topic(metrics) };
        let properties = self.properties(admin, &topic, std::mem::take(&mut metrics.properties)).await;
        let (whole, index) = (topic.partitioned_topic(), topic.partition_index().map_or(-1, i64::from).to_string());
        let whole = if topic.is_segment() { topic.clone() } else { whole };
        let mut labels = vec![("namespace", super::namespace(topic.as_str()))];
        if admin.settings().partition_label {
            labels.extend([("topic", whole.as_str()), ("partition", index.as_str())]);
        } else {
            labels.push(("topic", topic.as_str()));
        }
        labels.extend(properties.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        Row::new(&labels, metrics)
    }

    async fn properties(
        &mut self,
        admin: &Admin,
        topic: &TopicName,
        own: BTreeMap<String, String>,
    ) -> Vec<(String, String)> {
        let Some(of_broker) = &admin.settings().property_labels else { return Vec::new() };
        if !self.keys_by_namespace.contains_key(topic.namespace_str()) {
            let policies = admin.broker.namespace(&topic.namespace()).await.ok().flatten();
            let keys = policies.and_then(|mut all| all.rest.remove("allowed_topic_property_keys_for_metrics"));
            let keys = keys.and_then(|keys| serde_json::from_value(keys).ok()).unwrap_or_else(|| of_broker.clone());
            self.keys_by_namespace.insert(topic.namespace_str().to_owned(), keys);
        }
        let (keys, whole) = (&self.keys_by_namespace[topic.namespace_str()], topic.partitioned_topic());
        if keys.is_empty() || !topic.is_partition() {
            return chosen(keys, own);
        }
        if let Some(known) = self.of_partitioned.get(&whole) {
            return known.clone();
        }
        let stored = admin.broker.partitioned_metadata(&whole).await.ok().flatten();
        let labels = chosen(keys, stored.and_then(|metadata| metadata.properties).unwrap_or_default());
        self.of_partitioned.entry(whole).or_insert(labels).clone()
    }
}

fn chosen(keys: &[String], mut properties: BTreeMap<String, String>) -> Vec<(String, String)> {
    let found = keys.iter().take(MAX_LABELS).filter_map(|key| properties.remove_entry(key));
    found.filter(|(key, value)| is_label_name(key) && key.len() + value.len() <= MAX_LABEL_BYTES).collect()
}
