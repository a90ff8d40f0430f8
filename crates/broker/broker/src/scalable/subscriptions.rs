//! A subscription of a scalable topic is a subscription of that name on each of its segments.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use managed_ledger::discarding::Reason;
use metadata::Expected;
use pulsar_proto::TopicName;
use serde_json::json;
use tenancy::metadata_error;

use super::ScalableTopics;
use super::layouts::subscription_path;

#[derive(Clone, Copy)]
enum Operation {
    Create(Position),
    Delete,
    Seek { time_ms: u64 },
    SkipAll,
}

impl ScalableTopics {
    /// Creates the subscription on each segment that lacks it. `kind` is `STREAM` or `QUEUE`, and `at` is the earliest or
    /// the latest position.
    pub async fn create_subscription(
        &self,
        topic: &TopicName,
        name: &str,
        kind: &str,
        at: Position,
    ) -> Result<(), BrokerError> {
        self.create_cursors(topic, name, at).await?;
        let path = subscription_path(topic, name);
        match self.storage.metadata.put(&path, json!({ "type": kind }).to_string().into(), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Like [`Self::create_subscription`], without recording a type.
    pub async fn create_cursors(&self, topic: &TopicName, name: &str, at: Position) -> Result<(), BrokerError> {
        self.on_all_segments(topic, name, Operation::Create(at)).await
    }

    /// Deletes the subscription if it exists, and disconnects its consumers.
    pub async fn delete_subscription(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        self.on_all_segments(topic, name, Operation::Delete).await?;
        self.rewind_stream_group(topic, name).await?;
        let path = subscription_path(topic, name);
        self.storage.metadata.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    /// Moves the subscription to the first messages published at or after a Unix time.
    pub async fn seek_subscription(&self, topic: &TopicName, name: &str, time_ms: u64) -> Result<(), BrokerError> {
        self.on_all_segments(topic, name, Operation::Seek { time_ms }).await?;
        self.rewind_stream_group(topic, name).await
    }

    /// Acknowledges the whole backlog of the subscription.
    pub async fn skip_backlog(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        self.on_all_segments(topic, name, Operation::SkipAll).await
    }

    /// Goes through the segments, parents first, and then through those that were added meanwhile.
    async fn on_all_segments(
        &self,
        topic: &TopicName,
        name: &str,
        mut operation: Operation,
    ) -> Result<(), BrokerError> {
        let (mut next_id, mut is_missing) = (0, matches!(operation, Operation::Seek { .. } | Operation::SkipAll));
        loop {
            let layout = Box::pin(self.settled_layout(topic)).await?;
            if layout.next_segment_id <= next_id {
                let missing = BrokerError::new(BrokerErrorKind::SubscriptionNotFound, "Subscription not found");
                return if is_missing { Err(missing) } else { Ok(()) };
            }
            let segments = Vec::from_iter(layout.segments.range(next_id..).map(|(_, segment)| segment.topic(topic)));
            for segment in &segments {
                let exists = self.stored_subscriptions(segment).await?.contains(name);
                let done = match (operation, exists) {
                    (Operation::Create(at), false) => self.subscribe_if_missing(segment, name, at).await,
                    (Operation::Create(_), true) | (_, false) => Ok(()),
                    (Operation::Delete, true) => {
                        self.host.delete_subscription(segment, name, true, Reason::Requested).await
                    }
                    (Operation::Seek { time_ms }, true) => self.host.seek(segment, name, time_ms).await,
                    (Operation::SkipAll, true) => self.host.skip_all(segment, name).await,
                };
                self.unless_removed(segment, done).await?;
                is_missing &= !exists;
            }
            next_id = layout.next_segment_id;
            if let Operation::Create(at) = &mut operation {
                *at = Position::EARLIEST;
            }
        }
    }
}
