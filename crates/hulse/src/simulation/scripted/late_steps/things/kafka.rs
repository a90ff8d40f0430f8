//! Kafka's topics and groups.

use async_trait::async_trait;

use super::pulsar::{PartitionedTopic, Topic, configure, describe_settings, describe_topic, in_default};
use super::{Thing, messages, show};
use crate::simulation::protocols::kafka::Routed;
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::script::*;

/// The topic for which each [`KafkaGroup`] commits.
const READ_TOPIC: &str = "read";

/// It has one partition, a config, and a committed offset of the group with its name.
pub(crate) struct KafkaTopic;

pub(crate) struct KafkaGroup;

/// A [`Topic`] that also has a retained message of MQTT and a committed offset of Kafka.
pub(crate) struct SharedTopic;

#[async_trait(?Send)]
impl Thing for KafkaTopic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        node.kafka().await.create(name, "retention.ms=86400000").await;
        let mut client = Routed::new(node.host(), name, name);
        for message in messages(content) {
            client.produce("key", &message).await;
        }
        client.commit(2).await;
        configure(node, &in_default(name), content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = describe_settings(node, &in_default(name)).await;
        let mut client = Routed::new(node.host(), name, name);
        found["committed"] = json!(client.committed().await);
        // A request for the metadata would create the topic.
        if show(node, &topic(&format!("{name}/partitions"))).await["partitions"] == 1 {
            let mut leader = client.leader().await;
            found["records"] = json!(leader.read(name, 0).await);
            found["config"] = json!(leader.config(name, "retention.ms").await);
        }
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        PartitionedTopic.record(name)
    }

    fn path(&self, name: &str) -> String {
        PartitionedTopic.path(name)
    }

    fn home(&self, name: &str) -> String {
        PartitionedTopic.home(name)
    }

    async fn unload(&self, node: &Server, name: &str) {
        Topic.unload(node, name).await;
        KafkaGroup.unload(node, name).await;
    }
}

#[async_trait(?Send)]
impl Thing for KafkaGroup {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let mut client = Routed::new(node.host(), READ_TOPIC, name);
        client.produce("key", content).await;
        let end = client.leader().await.log_end(READ_TOPIC).await;
        client.commit(end - 1).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut client = Routed::new(node.host(), READ_TOPIC, name);
        let Some(offset) = client.committed().await else { return json!({}) };
        let records = client.leader().await.read(READ_TOPIC, offset).await;
        json!({"record at the committed offset": records[0].split_once('=').unwrap().1})
    }

    fn record(&self, _: &str) -> Option<String> {
        None
    }

    fn home(&self, _: &str) -> String {
        "persistent/public/__kafka/__consumer_offsets-partition-0".to_owned()
    }

    async fn remove(&self, node: &Server, name: &str) {
        Routed::new(node.host(), READ_TOPIC, name).delete_group().await;
    }
}

#[async_trait(?Send)]
impl Thing for SharedTopic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        Topic.create(node, name, content).await;
        let mut device = node.mqtt(Login::clean("")).await;
        device.retain(name, content).await;
        device.disconnect().await;
        Routed::new(node.host(), name, name).commit(2).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = describe_topic(node, &in_default(name)).await;
        found["committed"] = json!(Routed::new(node.host(), name, name).committed().await);
        let mut device = node.mqtt(Login::clean("")).await;
        device.subscribe(name).await;
        found["retained"] = json!(tokio::time::timeout(2 * SECOND, device.receive()).await.ok());
        device.disconnect().await;
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        Topic.record(name)
    }

    async fn unload(&self, node: &Server, name: &str) {
        KafkaTopic.unload(node, name).await;
        node.put("namespaces/public/__mqtt/unload", ()).await;
    }
}
