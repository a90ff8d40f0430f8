//! Deletes the subscriptions of a scalable topic that no consumer has used on any segment for the expiration time.
//!
//! Segments come and go, so the time is kept in the metadata store. Each survey of the controller adds its interval, and
//! each new consumer deletes the node. As on a classic topic, time without a running broker does not count.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_types::BrokerError;
use managed_ledger::discarding::{Reason, ReasonKind};
use metadata::Expected;
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use scalable::Layout;
use tenancy::metadata_error;
use topics::options::TopicFlag;
use topics::stats::StatsDetail;
use topics::{NewConsumer, TopicRequest};

use super::ScalableTopics;
use super::group_nodes::groups_path;
use super::segments::COUNTS_ONLY;
use crate::catalog::Creation;

const UNUSED: &str = "@unused";

impl ScalableTopics {
    /// Records a consumer of a segment, because it may leave again before the next survey.
    pub(crate) async fn note_segment_consumer(&self, consumer: &NewConsumer) -> Result<(), BrokerError> {
        let Some(topic) = consumer.topic.scalable_topic().filter(|_| consumer.durable) else { return Ok(()) };
        match self.followed.effective_policies(&topic).await?.subscription_expiration {
            Some(_) => self.restart_expiry(&topic, &consumer.subscription).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn restart_expiry(&self, topic: &TopicName, subscription: &str) -> Result<(), BrokerError> {
        let path = unused_path(topic, subscription);
        match self.storage.metadata.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(metadata_error(&path, error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Keeps a classic topic that is being migrated from expiring the subscriptions that have gone on to its children.
    /// Their consumers would read it again. Only its owner can call this.
    pub(crate) async fn mark_if_migrated(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if !topic.is_classic() || self.stored_layout(topic).await?.is_none() {
            return Ok(());
        }
        let changes = TopicFlag::LegacySegment.to_changes();
        self.router.ask_topic(topic, Creation::Never, |reply| TopicRequest::ChangeProperties { changes, reply }).await
    }

    /// To be called once in each regular survey.
    pub(super) async fn expire_subscriptions(&self, topic: &TopicName, layout: &Layout) -> Result<(), BrokerError> {
        let (policies, path) = (self.followed.effective_policies(topic).await?, groups_path(topic));
        // The hold is among the subscriptions, and leaves none of them unused.
        if policies.is_in_doubt {
            return Ok(());
        }
        let limit = policies.subscription_expiration.unwrap_or_default();
        let unused = if limit.is_zero() { BTreeSet::new() } else { self.unused_subscriptions(topic, layout).await? };
        for node in self.storage.metadata.children(&path).await.map_err(|error| metadata_error(&path, error))? {
            if let Some(name) = node.strip_suffix(UNUSED).and_then(decode_form).filter(|name| !unused.contains(&**name))
            {
                self.restart_expiry(topic, &name).await?;
            }
        }
        for name in unused {
            let unused = self.add_unused_time(topic, &name).await?;
            if unused >= limit {
                self.followed.confirm(topic, &policies).await?;
                self.delete_unused(topic, &name, Reason::Decided(ReasonKind::UnusedSubscription)).await?;
            }
        }
        Ok(())
    }

    async fn unused_subscriptions(&self, topic: &TopicName, layout: &Layout) -> Result<BTreeSet<String>, BrokerError> {
        let segments = Vec::from_iter(layout.segments.values().rev().map(|segment| segment.topic(topic)));
        let (members, mut unused) = (self.stream_consumers(topic).await?, BTreeSet::new());
        for segment in &segments {
            unused.append(&mut self.stored_subscriptions(segment).await?);
        }
        if unused.contains(broker_types::HOLDING_CURSOR) {
            return Ok(BTreeSet::new());
        }
        unused.retain(|name| members.get(name).is_none_or(Vec::is_empty));
        for segment in &segments {
            if unused.is_empty() {
                break;
            }
            let stats = self.host.stats(segment, StatsDetail { consumers: true, ..COUNTS_ONLY }).await;
            let stats = self.unless_removed(segment, stats).await?.unwrap_or_default();
            unused.retain(|name| stats.subscriptions.get(name).is_none_or(|one| one.consumers.is_empty()));
        }
        Ok(unused)
    }

    /// Returns the sum. Fails if a consumer has deleted the node meanwhile.
    async fn add_unused_time(&self, topic: &TopicName, name: &str) -> Result<Duration, BrokerError> {
        let (store, path) = (&self.storage.metadata, unused_path(topic, name));
        let (sum, expected) = match store.get(&path).await.map_err(|error| metadata_error(&path, error))? {
            Some(node) => {
                let before = Duration::from_millis(serde_json::from_slice(&node.value).unwrap_or(0));
                (before + self.config.scalable.survey_interval, node.stat.unchanged())
            }
            None => (Duration::ZERO, Expected::Absent),
        };
        let written = store.put(&path, sum.as_millis().to_string().into(), expected).await;
        written.map(|_| sum).map_err(|error| metadata_error(&path, error))
    }

    /// Fails if a consumer has come. The time is deleted last, so that the next survey goes on after a crash.
    async fn delete_unused(&self, topic: &TopicName, name: &str, reason: Reason) -> Result<(), BrokerError> {
        tracing::info!(%topic, subscription = name, "deleting the unused subscription (subscriptionExpirationTimeMinutes)");
        self.discard_subscription(topic, name, false, reason).await?;
        self.restart_expiry(topic, name).await
    }
}

fn unused_path(topic: &TopicName, subscription: &str) -> String {
    format!("{}/{}{UNUSED}", groups_path(topic), encode_form(subscription))
}
