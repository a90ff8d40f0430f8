//! Operations on one segment, whichever broker owns it. All of them can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use futures_util::future::try_join_all;
use ledger::ErrorChain;
use managed_ledger::Position;
use managed_ledger::discarding::Reason;
use pulsar_proto::TopicName;
use scalable::Segment;
use serde_json::Value;
use topics::stats::StatsDetail;
use topics::{SubscriptionRequest, TopicRequest, is_reserved_cursor};

use super::ScalableTopics;
use crate::catalog::Creation;
use crate::finding::{Found, Scalable};
use crate::owners::not_ready;
use crate::peer_brokers::ForwardedRequest;

/// The number of segments that are created at a time.
const CONCURRENT_CREATIONS: usize = 16;

/// How often, and at which interval, a seal checks whether producers have resent their messages.
const RESEND_CHECKS: u32 = 1600;
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// A wait that ends within this many checks is not logged.
const SILENT_RESEND_CHECKS: u32 = 20;

/// The statistics that tell a backlog.
pub(super) const COUNTS_ONLY: StatsDetail =
    StatsDetail { publishers: false, consumers: false, backlog_size: false, earliest_time: false };

impl ScalableTopics {
    /// Lists the stored segments of all scalable topics of a namespace.
    pub async fn segments_in(&self, namespace: &pulsar_proto::NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        self.tenancy.segments_in(namespace).await
    }

    /// Creates what is missing of a segment, and of these subscriptions at its start.
    pub async fn create_segment(
        &self,
        segment: TopicName,
        subscriptions: &BTreeSet<String>,
    ) -> Result<(), BrokerError> {
        if !self.tenancy.managed_ledger_exists(&segment).await? {
            let here = || self.router.ask_topic(&segment, Creation::Always, |reply| TopicRequest::Touch { reply });
            self.peers.at_owner(&segment, here, || ForwardedRequest::CreateSegment).await?;
        }
        for name in subscriptions - &self.stored_subscriptions(&segment).await? {
            self.subscribe_if_missing(&segment, &name, Position::EARLIEST).await?;
        }
        Ok(())
    }

    /// Returns the number of a subscription's unacknowledged entries in a segment or a classic topic, which is not 0
    /// while a transaction is open there. It is 0 if the segment has been removed, and `None` without the subscription.
    pub async fn segment_backlog(&self, segment: &TopicName, subscription: &str) -> Result<Option<u64>, BrokerError> {
        let of = |stats: &topics::stats::TopicStats| {
            stats.subscriptions.get(subscription).map(|one| one.msg_backlog.max(stats.ongoing_txn_count))
        };
        let found = if segment.is_segment() {
            let ask = |reply| TopicRequest::Stats { detail: COUNTS_ONLY, reply };
            let here = || async {
                let backlog = of(&*self.router.ask_topic(segment, Creation::Never, ask).await?);
                if backlog == Some(0) {
                    // Otherwise a crash could deliver these messages again after those of the children. A failure must
                    // not hold consumers up, because only they can empty a full disk.
                    drop(
                        self.router
                            .ask_subscription(segment, subscription, |reply| SubscriptionRequest::Flush { reply })
                            .await,
                    );
                }
                Ok(backlog)
            };
            self.peers.at_owner(segment, here, || ForwardedRequest::Backlog { name: subscription.to_owned() }).await
        } else {
            self.host.stats(segment, COUNTS_ONLY).await.map(|stats| of(&stats))
        };
        match self.unless_removed(segment, found).await {
            Ok(backlog) => Ok(backlog.unwrap_or(Some(0))),
            // Another broker's answer does not tell a missing subscription from a missing topic.
            Err(_) if !self.stored_subscriptions(segment).await?.contains(subscription) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads from storage the sequence ids that a sealed segment has of a producer. It checks no permission.
    pub async fn stored_sequence_ids(
        &self,
        segment: &TopicName,
        producer: &str,
    ) -> Result<Option<topics::StoredIds>, BrokerError> {
        let (name, max_bytes) = (segment.managed_ledger_name(), self.config.max_message_bytes);
        let read = topics::stored_sequence_ids(&self.storage, &name, producer, max_bytes).await;
        read.map_err(|error| not_ready(format!("cannot read the sequence ids of {segment}: {}", ErrorChain(&error))))
    }

    /// Deletes a segment's messages and subscriptions. It does not change the layout.
    pub async fn delete_segment(
        &self,
        segment: &Found<TopicName>,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let deleted = self.host.delete(segment, force, reason).await;
        self.unless_removed(segment.name(), deleted).await.map(drop)
    }

    /// Loads segments, and gives their producers time to resend what has no receipt. The V5 client would send that to
    /// the children under new sequence ids, where it does not look like duplicates.
    ///
    /// That time begins when a segment is loaded, so all are loaded before the wait for the first.
    pub(super) async fn prepare_seal(&self, topic: &TopicName, segments: &[Segment]) -> Result<(), BrokerError> {
        let mut waiting = Vec::new();
        for segment in segments {
            if self.awaits_resends(&segment.topic(topic)).await? {
                waiting.push(segment.topic(topic));
            }
        }
        for check in 0..RESEND_CHECKS {
            while let Some(segment) = waiting.last()
                && !self.awaits_resends(segment).await?
            {
                waiting.pop();
            }
            if waiting.is_empty() {
                break;
            }
            if check == SILENT_RESEND_CHECKS {
                tracing::info!(%topic, segments = waiting.len(), "the change of the layout waits up to 80 seconds for producers to resend their unconfirmed messages");
            }
            tokio::time::sleep(RESEND_INTERVAL).await;
        }
        Ok(())
    }

    async fn awaits_resends(&self, segment: &TopicName) -> Result<bool, BrokerError> {
        let stats = self.unless_removed(segment, self.host.stats(segment, COUNTS_ONLY).await).await?;
        Ok(stats.is_some_and(|stats| stats.awaits_resends))
    }

    pub(super) async fn seal_segment(&self, topic: &Found<Scalable>, segment: TopicName) -> Result<(), BrokerError> {
        let found = self.find().within(topic.guard()).topic(&segment).await?;
        let here = || async { self.host.terminate(&found).await.map(|_| Value::Null) };
        let sealed = self
            .peers
            .at_owner(&segment, here, || ForwardedRequest::Terminate { incarnation: found.incarnation() })
            .await;
        self.unless_removed(&segment, sealed).await.map(drop)
    }

    pub(super) async fn open_children(
        &self,
        topic: &TopicName,
        children: &[Segment],
        parents: &[Segment],
    ) -> Result<(), BrokerError> {
        let mut names = BTreeSet::new();
        for parent in parents {
            names.append(&mut self.stored_subscriptions(&parent.topic(topic)).await?);
        }
        for some in children.chunks(CONCURRENT_CREATIONS) {
            let creating = Vec::from_iter(some.iter().map(|child| self.create_segment(child.topic(topic), &names)));
            try_join_all(creating).await.map_err(|error| not_ready(format!("cannot create a segment: {error}")))?;
        }
        Ok(())
    }

    pub(super) async fn subscribe_if_missing(
        &self,
        segment: &TopicName,
        name: &str,
        at: Position,
    ) -> Result<(), BrokerError> {
        match self.host.create_subscription(segment, name, at).await {
            Err(error) if error.kind == BrokerErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Reads the names of the durable subscriptions from the metadata store.
    pub(super) async fn stored_subscriptions(&self, segment: &TopicName) -> Result<BTreeSet<String>, BrokerError> {
        let cursors = self.tenancy.cursor_names(segment).await?;
        Ok(cursors.into_iter().filter(|name| !is_reserved_cursor(name)).collect())
    }

    /// Turns `TopicNotFound` into `None` if the metadata store confirms it. An older broker gives that answer too.
    pub(super) async fn unless_removed<T>(
        &self,
        segment: &TopicName,
        result: Result<T, BrokerError>,
    ) -> Result<Option<T>, BrokerError> {
        match result {
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {
                let exists = self.tenancy.managed_ledger_exists(segment).await?;
                if exists { Err(not_ready(format!("the owner of {segment} answers: {error}"))) } else { Ok(None) }
            }
            other => other.map(Some),
        }
    }
}
