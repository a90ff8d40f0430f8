//! All that scalable topics ask of the broker above them. A segment is an ordinary topic, so it is administered like one.

use std::collections::BTreeMap;

use async_trait::async_trait;
use broker_types::BrokerError;
use managed_ledger::Position;
use managed_ledger::discarding::Reason;
use metadata::Guard;
use pulsar_proto::TopicName;
use topics::stats::{StatsDetail, TopicStats};

use super::controller::ControllerDriver;
use crate::coordinator::Tenure;
use crate::deletion::Deleted;
use crate::finding::{Found, FoundSubscription};
use crate::serving::WeakBroker;

/// Operations on a segment or a classic topic. They check no permission.
#[async_trait]
pub(crate) trait SegmentHost: Send + Sync {
    async fn stats(&self, topic: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError>;
    async fn properties(&self, topic: &TopicName) -> Result<BTreeMap<String, String>, BrokerError>;
    async fn partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError>;
    async fn is_any_stored(&self, topics: &[TopicName]) -> Result<bool, BrokerError>;
    async fn terminate(&self, topic: &Found<TopicName>) -> Result<Position, BrokerError>;
    async fn delete(&self, topic: &Found<TopicName>, force: bool, reason: Reason) -> Result<(), BrokerError>;
    async fn create_subscription(&self, topic: &TopicName, name: &str, at: Position) -> Result<(), BrokerError>;
    async fn delete_subscription(
        &self,
        subscription: &FoundSubscription,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError>;
    async fn seek(&self, subscription: &FoundSubscription, time_ms: u64) -> Result<(), BrokerError>;
    async fn skip_all(&self, subscription: &FoundSubscription) -> Result<(), BrokerError>;

    /// Deletes the schema, policies, grants and other state that are stored under a name.
    async fn delete_state_of(&self, guard: &Guard, classic: &TopicName) -> Result<(), BrokerError>;

    /// Starts the controller as a coordinator of this broker, unless it runs.
    fn start_controller(&self, topic: &TopicName) -> Result<Tenure<ControllerDriver>, BrokerError>;
}

#[async_trait]
impl SegmentHost for WeakBroker {
    async fn stats(&self, topic: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError> {
        self.upgrade()?.topic_stats_with(topic, detail).await
    }

    async fn properties(&self, topic: &TopicName) -> Result<BTreeMap<String, String>, BrokerError> {
        self.upgrade()?.topic_properties(topic).await
    }

    async fn partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError> {
        self.upgrade()?.partitions(topic, auto_create).await
    }

    async fn is_any_stored(&self, topics: &[TopicName]) -> Result<bool, BrokerError> {
        self.upgrade()?.is_any_stored(topics).await
    }

    async fn terminate(&self, topic: &Found<TopicName>) -> Result<Position, BrokerError> {
        self.upgrade()?.terminate_topic(topic).await
    }

    async fn delete(&self, topic: &Found<TopicName>, force: bool, reason: Reason) -> Result<(), BrokerError> {
        self.upgrade()?.discard_topic(topic, force, reason).await
    }

    async fn create_subscription(&self, topic: &TopicName, name: &str, at: Position) -> Result<(), BrokerError> {
        self.upgrade()?.create_subscription(topic, name, at).await
    }

    async fn delete_subscription(
        &self,
        subscription: &FoundSubscription,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        self.upgrade()?.discard_subscription(subscription, force, reason).await
    }

    async fn seek(&self, subscription: &FoundSubscription, time_ms: u64) -> Result<(), BrokerError> {
        self.upgrade()?.reset_cursor_to_time(subscription, time_ms).await
    }

    async fn skip_all(&self, subscription: &FoundSubscription) -> Result<(), BrokerError> {
        self.upgrade()?.skip_all(subscription).await
    }

    async fn delete_state_of(&self, guard: &Guard, classic: &TopicName) -> Result<(), BrokerError> {
        let broker = self.upgrade()?;
        broker.delete_feature_state(guard, Deleted::Topic(classic)).await?;
        broker.topic_schemas().delete_with_topic(guard, classic).await?;
        broker.drop_grants(guard, classic).await?;
        broker.topic_policy_store().drop_topic_policies(guard, classic).await
    }

    fn start_controller(&self, topic: &TopicName) -> Result<Tenure<ControllerDriver>, BrokerError> {
        let broker = self.upgrade()?;
        Ok(broker.scalable().controllers.start(&broker, broker.scalable(), topic))
    }
}
