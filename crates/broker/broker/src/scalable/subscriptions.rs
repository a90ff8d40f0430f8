//! A subscription of a scalable topic is a subscription of that name on each of its segments.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use managed_ledger::discarding::Reason;
use metadata::{Expected, Incarnation, MetadataStore as _};
use pulsar_proto::TopicName;
use serde_json::json;
use tenancy::{metadata_error, unless_superseded};

use super::ScalableTopics;
use super::layouts::subscription_path;
use crate::finding::FoundSubscription;

#[derive(Clone, Copy)]
enum Operation {
    Create(Position),
    Seek { time_ms: u64 },
}

/// An operation that destroys, and so must not reach a later subscription of the same name.
#[derive(Clone, Copy)]
enum Discard {
    Subscription { force: bool, reason: Reason },
    Backlog,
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
        self.discard_on_all_segments(topic, name, Discard::Subscription { force, reason }).await?;
        let Some(node) = node else { return Ok(()) };
        let guard = self.tenancy.guard().while_exists(path.clone(), node.stat.incarnation);
        unless_superseded(guard.delete_recursive(&path).await.map_err(failed))
    }

    /// Moves the subscription to the first messages published at or after a Unix time.
    pub async fn seek_subscription(&self, topic: &TopicName, name: &str, time_ms: u64) -> Result<(), BrokerError> {
        self.on_all_segments(topic, name, Operation::Seek { time_ms }).await?;
        self.rewind_stream_group(topic, name).await
    }

    /// Acknowledges the whole backlog of the subscription.
    pub async fn skip_backlog(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        match self.discard_on_all_segments(topic, name, Discard::Backlog).await? {
            true => Ok(()),
            false => Err(subscription_not_found()),
        }
    }

    /// Like [`Self::on_all_segments`]. Returns whether any segment had the subscription.
    async fn discard_on_all_segments(&self, topic: &TopicName, name: &str, what: Discard) -> Result<bool, BrokerError> {
        let whole = self.find_topic(topic).await?;
        let finder = self.find().within(whole.guard());
        let mut rounds: Vec<FoundSubscription> = Vec::new();
        let mut next_id = 0;
        loop {
            let layout = Box::pin(self.settled_layout(topic)).await?;
            if layout.next_segment_id <= next_id {
                return Ok(rounds.iter().any(FoundSubscription::is_stored));
            }
            let segments = Vec::from_iter(layout.segments.range(next_id..).map(|(_, segment)| segment.topic(topic)));
            let found = finder.subscription_on(&segments, name).await?;
            // A subscription is created on the parents first, so a successor on the new segments is on the old ones too.
            for earlier in &rounds {
                if finder.has_successor(earlier).await? {
                    return Ok(true);
                }
            }
            for (segment, incarnation) in found.parts().iter().filter(|(_, one)| *one != Incarnation::NOT_STORED) {
                let part = FoundSubscription::named(segment, name, *incarnation);
                let done = match what {
                    Discard::Subscription { force, reason } => {
                        self.host.delete_subscription(&part, force, reason).await
                    }
                    Discard::Backlog => self.host.skip_all(&part).await,
                };
                if !done.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::SubscriptionNotFound) {
                    self.unless_removed(segment, done).await?;
                }
            }
            rounds.push(found);
            next_id = layout.next_segment_id;
        }
    }

    /// Goes through the segments, parents first, and then through those that were added meanwhile.
    async fn on_all_segments(
        &self,
        topic: &TopicName,
        name: &str,
        mut operation: Operation,
    ) -> Result<(), BrokerError> {
        let (mut next_id, mut is_missing) = (0, matches!(operation, Operation::Seek { .. }));
        loop {
            let layout = Box::pin(self.settled_layout(topic)).await?;
            if layout.next_segment_id <= next_id {
                return if is_missing { Err(subscription_not_found()) } else { Ok(()) };
            }
            let segments = Vec::from_iter(layout.segments.range(next_id..).map(|(_, segment)| segment.topic(topic)));
            for segment in &segments {
                let exists = self.stored_subscriptions(segment).await?.contains(name);
                let done = match (operation, exists) {
                    (Operation::Create(at), false) => self.subscribe_if_missing(segment, name, at).await,
                    (Operation::Create(_), true) | (_, false) => Ok(()),
                    (Operation::Seek { time_ms }, true) => self.host.seek(segment, name, time_ms).await,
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

fn subscription_not_found() -> BrokerError {
    BrokerError::new(BrokerErrorKind::SubscriptionNotFound, "Subscription not found")
}
