//! Finds the topic or partition in which a client's message is stored.

use std::sync::Arc;

use broker::api::{BrokerError, Session, TopicName};
use bytes::Bytes;
use gateway::Message;
use pulsar_proto::hash::java_string_hash;

use crate::calls;
use crate::listener::Shared;
use crate::names::{Scope, has_levels};
use crate::rules::{Partitioning, Rules};

/// Where the messages with one topic name go.
pub(crate) struct Destination {
    pub(crate) scope: Scope,
    pub(crate) path: String,
    /// The topic, or its partitions.
    pub(crate) topics: Vec<TopicName>,
}

impl Destination {
    /// Checks that the session may publish under this name. If that creates a topic, it returns when the sessions with
    /// a matching filter are ready for it.
    pub(crate) async fn find(
        shared: &Arc<Shared>,
        rules: &Rules,
        session: &Session,
        name: &str,
    ) -> Result<Destination, BrokerError> {
        let (scope, path, topic) = shared.authorize_publish(rules, session, name).await?;
        let topics = shared.gateway.partitions(&topic, true).await?;
        let mut new = Vec::new();
        for topic in &topics {
            if topic.is_persistent() && !shared.broker.topic_exists(topic).await? {
                new.push(topic.clone());
            }
        }
        if !new.is_empty() {
            if has_levels(&topic) && new[0] == topic {
                shared.broker.create_disposable_topic(&topic).await?;
            }
            calls::announce(shared, new).await;
        }
        Ok(Destination { scope, path: path.to_owned(), topics })
    }

    /// Returns the index of a message's partition. A key selects it as in Pulsar's Java client. The other messages of
    /// a session all go to one partition, because MQTT promises their order. The `mapped` path that a rule has
    /// matched becomes the key, and the rule says how much of it counts.
    pub(crate) fn place(&self, message: &mut Message, mapped: Option<(Partitioning, &str)>, origin: u64) -> usize {
        let key = match mapped {
            Some((partitioning, path)) => partitioning.part_of(path).map(str::as_bytes),
            None => message.key.as_deref(),
        };
        let hash = key.map_or(origin, |key| java_string_hash(&String::from_utf8_lossy(key)).into());
        if let Some((_, path)) = mapped {
            message.key = Some(Bytes::copy_from_slice(path.as_bytes()));
        }
        (hash % self.topics.len() as u64) as usize
    }
}
