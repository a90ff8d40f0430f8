//! Collects what the statistics of a scalable topic are made of. Any broker can do that.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_types::BrokerError;
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::decode_form;
use serde_json::Value;
use tenancy::metadata_error;
use tokio::time::timeout;
use topics::options::SubscribeOptions;
use topics::stats::{ConsumerStats, PartitionedTopicStats, StatsDetail, TopicStats};

use super::ScalableTopics;
use super::layouts::metadata_path;
use crate::peer_brokers::ForwardedRequest;

/// How long statistics wait for the controller, without which they are useful too.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);

impl ScalableTopics {
    /// Returns the statistics in the form of a partitioned topic's. The sum has each client once, under its own name.
    pub async fn classic_stats(
        &self,
        topic: &TopicName,
        detail: StatsDetail,
    ) -> Result<PartitionedTopicStats, BrokerError> {
        let (layout, mut all) = (self.existing_layout(topic).await?, PartitionedTopicStats::default());
        for segment in layout.segments.values() {
            let (name, suffix) = (segment.topic(topic), format!("-seg-{}", segment.id));
            let Some(mut stats) = self.unless_removed(&name, self.host.stats(&name, detail).await).await? else {
                continue;
            };
            all.partitions.insert(name.to_string(), stats.clone());
            let plain = |name: &str| name.strip_suffix(&suffix).unwrap_or(name).to_owned();
            stats.publishers.iter_mut().for_each(|one| one.producer_name = plain(&one.producer_name));
            // Consumers are added up by name, which several classic ones may share.
            for one in consumers(&mut stats) {
                let SubscribeOptions { relay, classic_name, .. } = SubscribeOptions::from_metadata(&one.metadata);
                let name = classic_name.unwrap_or_else(|| plain(&one.consumer_name));
                (one.consumer_name, one.progress) = (format!("{name} {}", relay.unwrap_or(0)), None);
            }
            all.sum.add(&stats);
        }
        consumers(&mut all.sum).for_each(|one| one.consumer_name.truncate(one.consumer_name.rfind(' ').unwrap_or(0)));
        all.sum.owner_broker.clone_from(&self.config.broker_id);
        Ok(all)
    }

    /// Returns statistics with at least the members of a [`scalable::Status`], or `null` if the controller is silent.
    pub async fn controller_status(&self, topic: &TopicName) -> Value {
        let here = || async {
            self.check_is_controller(topic).await?;
            Ok(self.own_controller_status(topic))
        };
        let asking = self.peers.at_owner(topic, here, || ForwardedRequest::ControllerStatus);
        timeout(CONTROLLER_TIMEOUT, asking).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Like [`Self::controller_status`], but `null` unless the controller runs on this broker.
    pub fn own_controller_status(&self, topic: &TopicName) -> Value {
        self.controllers.get(topic).map(|tenure| tenure.view().lock().to_json()).unwrap_or_default()
    }

    /// Returns the types with which subscriptions were created over REST.
    pub async fn subscription_types(&self, topic: &TopicName) -> Result<BTreeMap<String, String>, BrokerError> {
        let (store, path) = (&self.storage.metadata, format!("{}/subscriptions", metadata_path(topic)));
        let (failed, mut types) = (|error| metadata_error(&path, error), BTreeMap::new());
        for child in store.children(&path).await.map_err(failed)? {
            let node = store.get(&format!("{path}/{child}")).await.map_err(failed)?;
            let stored: Value = node.and_then(|node| serde_json::from_slice(&node.value).ok()).unwrap_or_default();
            types.extend(decode_form(&child).map(String::from).zip(stored["type"].as_str().map(String::from)));
        }
        Ok(types)
    }
}

fn consumers(stats: &mut TopicStats) -> impl Iterator<Item = &mut ConsumerStats> {
    stats.subscriptions.values_mut().flat_map(|subscription| &mut subscription.consumers)
}
