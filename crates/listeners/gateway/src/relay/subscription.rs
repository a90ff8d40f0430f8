//! The requests of a consumer's relay that its links cannot make. Its permission to consume covers them.

use std::time::Duration;

use broker::api::{
    Broker, BrokerError, BrokerErrorKind, ConsumerSnapshot, NewConsumer, Position, SeekTo, SubscribeOptions,
    SubscriptionType, TopicName,
};
use broker::stats::{ConsumerStats, Progress, StatsDetail, SubscriptionStats};
use runtime::random;
use tokio::time::timeout;

use super::refusal;

const DETAIL: StatsDetail =
    StatsDetail { publishers: false, consumers: true, backlog_size: false, earliest_time: false };

/// How long the owner of one segment may hold up the answers of the others.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// A subscription on all segments of a topic.
#[derive(Clone)]
pub(super) struct Subscription {
    broker: Broker,
    topic: TopicName,
    name: String,
    sub_type: SubscriptionType,
    /// Identifies the relay's consumers, and decides their place among the others.
    pub relay: u64,
}

impl Subscription {
    pub(super) fn new(broker: &Broker, request: &NewConsumer) -> Self {
        let (topic, name) = (request.topic.clone(), request.subscription.clone());
        Self { broker: broker.clone(), topic, name, sub_type: request.sub_type, relay: random::value() }
    }

    /// Returns `None` until the sealed segment has been read to its end, or if its owner does not tell.
    pub(super) async fn progress(&self, segment: &TopicName) -> Option<Progress> {
        let mut stats = timeout(PROGRESS_TIMEOUT, self.broker.topic_stats_with(segment, DETAIL)).await.ok()?.ok()?;
        stats.subscriptions.remove(&self.name)?.consumers.into_iter().find(|one| self.is_own(one))?.progress
    }

    /// Nothing has moved after `NotAllowed`.
    pub(super) async fn seek(&self, to: SeekTo) -> Result<(), BrokerError> {
        let (scalable, topic) = (self.broker.scalable(), &self.topic);
        match to {
            SeekTo::PublishTime(time_ms) => scalable.seek_subscription(topic, &self.name, time_ms).await,
            SeekTo::Position { position: Position::EARLIEST, .. } => {
                scalable.seek_subscription(topic, &self.name, 0).await
            }
            SeekTo::Position { position: Position::LATEST, .. } => scalable.skip_backlog(topic, &self.name).await,
            SeekTo::Position { .. } => {
                Err(refusal(topic, "a message id is a place in only one segment, so seek to a time"))
            }
        }
    }

    pub(super) async fn delete(&self, force: bool) -> Result<(), BrokerError> {
        if !force && !self.stats().await?.consumers.iter().all(|one| self.is_own(one)) {
            let message = "Unconnected or shared consumer attempting to unsubscribe";
            return Err(BrokerError::new(BrokerErrorKind::Metadata, message));
        }
        self.broker.scalable().delete_subscription(&self.topic, &self.name).await
    }

    pub(super) async fn snapshot(&self) -> Result<ConsumerSnapshot, BrokerError> {
        let SubscriptionStats { consumers, msg_backlog, .. } = self.stats().await?;
        let stats = consumers.into_iter().find(|one| self.is_own(one)).unwrap_or_default();
        Ok(ConsumerSnapshot { stats, sub_type: self.sub_type.name(), msg_backlog })
    }

    async fn stats(&self) -> Result<SubscriptionStats, BrokerError> {
        let mut stats = self.broker.scalable().classic_stats(&self.topic, DETAIL).await?.sum;
        Ok(stats.subscriptions.remove(&self.name).unwrap_or_default())
    }

    fn is_own(&self, consumer: &ConsumerStats) -> bool {
        SubscribeOptions::from_metadata(&consumer.metadata).relay == Some(self.relay)
    }
}
