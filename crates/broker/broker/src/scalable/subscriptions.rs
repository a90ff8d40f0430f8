//! A subscription of a scalable topic is a subscription of that name on each of its segments.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use managed_ledger::discarding::Reason;
use metadata::{Expected, Incarnation, MetadataStore as _};
use pulsar_proto::TopicName;
use scalable::SegmentId;
use serde_json::json;
use tenancy::{metadata_error, unless_superseded};

use super::ScalableTopics;
use super::layouts::subscription_path;
use crate::finding::FoundSubscription;

/// What is done to an existing subscription. It must not reach a later one of the same name.
#[derive(Clone, Copy)]
enum Operation {
    Delete { force: bool, reason: Reason },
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
    pub async fn create_cursors(&self, topic: &TopicName, name: &str, mut at: Position) -> Result<(), BrokerError> {
        let mut next_id = 0;
        while let Some(segments) = self.segments_from(topic, &mut next_id).await? {
            for segment in &segments {
                if !self.stored_subscriptions(segment).await?.contains(name) {
                    self.unless_removed(segment, self.subscribe_if_missing(segment, name, at).await).await?;
                }
            }
            at = Position::EARLIEST;
        }
        Ok(())
    }

    /// Deletes the subscription if it exists, and disconnects its consumers.
    pub async fn delete_subscription(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        self.discard_subscription(topic, name, true, Reason::Requested).await?;
        self.rewind_stream_group(topic, name).await
    }

    /// Deletes the cursors of a subscription, and then the nodes that record its type and its consumers.
    pub(super) async fn discard_subscription(
        &self,
        topic: &TopicName,
        name: &str,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let path = subscription_path(topic, name);
        let failed = |error| metadata_error(&path, error);
        let node = self.storage.metadata.get(&path).await.map_err(failed)?;
        self.on_all_segments(topic, name, Operation::Delete { force, reason }).await?;
        let Some(node) = node else { return Ok(()) };
        let guard = self.tenancy.guard().while_exists(path.clone(), node.stat.incarnation);
        unless_superseded(guard.delete_recursive(&path).await.map_err(failed))
    }

    /// Moves the subscription to the first messages published at or after a Unix time.
    pub async fn seek_subscription(&self, topic: &TopicName, name: &str, time_ms: u64) -> Result<(), BrokerError> {
        found_or_error(self.on_all_segments(topic, name, Operation::Seek { time_ms }).await?)?;
        self.rewind_stream_group(topic, name).await
    }

    /// Acknowledges the whole backlog of the subscription.
    pub async fn skip_backlog(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        found_or_error(self.on_all_segments(topic, name, Operation::SkipAll).await?)
    }

    /// Returns the segments from `next_id` on, parents first, and advances it. The next call returns those that were added
    /// meanwhile, or `None`.
    async fn segments_from(
        &self,
        topic: &TopicName,
        next_id: &mut SegmentId,
    ) -> Result<Option<Vec<TopicName>>, BrokerError> {
        let layout = Box::pin(self.settled_layout(topic)).await?;
        let first = std::mem::replace(next_id, layout.next_segment_id);
        let segments = layout.segments.range(first..).map(|(_, segment)| segment.topic(topic));
        Ok((first < layout.next_segment_id).then(|| segments.collect()))
    }

    /// Returns whether any segment had the subscription.
    async fn on_all_segments(&self, topic: &TopicName, name: &str, operation: Operation) -> Result<bool, BrokerError> {
        let whole = self.find_topic(topic).await?;
        let finder = self.find().within(whole.guard());
        let mut rounds: Vec<FoundSubscription> = Vec::new();
        let mut next_id = 0;
        while let Some(segments) = self.segments_from(topic, &mut next_id).await? {
            let found = finder.subscription_on(topic, &segments, name).await?;
            // A subscription is created on the parents first, so a successor on the new segments is on the old ones too.
            for earlier in &rounds {
                if finder.has_successor(earlier).await? {
                    return Ok(true);
                }
            }
            for (segment, incarnation) in found.parts().iter().filter(|(_, one)| *one != Incarnation::NOT_STORED) {
                let part = FoundSubscription::named(segment, name, *incarnation);
                let done = match operation {
                    Operation::Delete { force, reason } => self.host.delete_subscription(&part, force, reason).await,
                    Operation::Seek { time_ms } => self.host.seek(&part, time_ms).await,
                    Operation::SkipAll => self.host.skip_all(&part).await,
                };
                if !done.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::SubscriptionNotFound) {
                    self.unless_removed(segment, done).await?;
                }
            }
            rounds.push(found);
        }
        Ok(rounds.iter().any(FoundSubscription::is_stored))
    }
}

fn found_or_error(was_found: bool) -> Result<(), BrokerError> {
    let missing = || BrokerError::new(BrokerErrorKind::SubscriptionNotFound, "Subscription not found");
    was_found.then_some(()).ok_or_else(missing)
}
