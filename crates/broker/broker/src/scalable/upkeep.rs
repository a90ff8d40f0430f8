//! The facts from which controllers scale their topics and remove segments: policies, loads and backlogs.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{AutoScalePolicy, BrokerError};
use managed_ledger::discarding::Reason;
use metadata::{Expected, MetadataStore as _};
use policies::Policies;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::{BackgroundJob, Stateful};
use scalable::group::{GroupKind, Presence};
use scalable::{Layout, Load, Segment, SegmentId, Survey, overridden};
use serde_json::{Value, json};
use tenancy::metadata_error;
use topics::SubscriptionType;
use topics::stats::StatsDetail;

use super::ScalableTopics;
use super::layouts::metadata_path;
use super::segments::COUNTS_ONLY;
use crate::finding::{Found, Scalable};

/// The member of a namespace's policies that overrides the broker's [`AutoScalePolicy`].
pub const NAMESPACE_POLICY: &str = "scalableTopicAutoScalePolicy";

/// The member of a layout that overrides both.
pub const TOPIC_POLICY: &str = "autoScalePolicy";

impl ScalableTopics {
    /// Returns the policy in effect for a topic with this override. Fails with `PreconditionFailed` if it is invalid.
    pub async fn auto_scale_policy(
        &self,
        topic: &TopicName,
        own: Option<&Value>,
    ) -> Result<AutoScalePolicy, BrokerError> {
        let namespace = self.catalog.namespace_of(topic).await?;
        overridden(&self.config.scalable.auto_scale, [namespace.policies.rest.get(NAMESPACE_POLICY), own])
    }

    /// Sets or removes a topic's override.
    pub async fn set_auto_scale_policy(&self, topic: &TopicName, own: Option<Value>) -> Result<(), BrokerError> {
        self.auto_scale_policy(topic, own.as_ref()).await?;
        loop {
            let (mut layout, revision) = self.live_layout(topic).await?;
            layout.rest.remove(TOPIC_POLICY);
            layout.rest.extend(own.clone().map(|own| (TOPIC_POLICY.to_owned(), own)));
            if self.write_layout(topic, &layout, Expected::Revision(revision)).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Sets or removes a namespace's override.
    pub async fn set_namespace_auto_scale_policy(
        &self,
        name: &NamespaceName,
        own: Option<Value>,
    ) -> Result<(), BrokerError> {
        overridden(&self.config.scalable.auto_scale, [own.as_ref(), None])?;
        let change = |policies: &mut Policies| {
            policies.rest.remove(NAMESPACE_POLICY);
            policies.rest.extend(own.clone().map(|own| (NAMESPACE_POLICY.to_owned(), own)));
            Ok::<(), BrokerError>(())
        };
        self.tenancy.update_namespace(name, change).await
    }

    /// Reports the loads of this broker's segments, and finds the topics that have no controller. It does nothing until
    /// the cluster has a scalable topic.
    pub(crate) async fn tend(self: Arc<Self>) {
        self.tenancy.wait_for_scalable_topics().await;
        let config = &self.config.scalable;
        let this = self.clone();
        let mut reported = BTreeMap::new();
        let report = Stateful(async move || {
            reported = this.report_segment_loads(&reported).await;
            Ok::<_, BrokerError>(())
        });
        let reporting =
            BackgroundJob::new("report the load of segments").after_each(config.load_report_interval, report);
        let elect = || async {
            let mut result = Ok(());
            for topic in self.tenancy.all_scalable_names().await.map_err(|error| error.to_string())? {
                if let Err(error) = Box::pin(self.resume_change(&topic)).await {
                    result = Err(format!("{topic}: {error}"));
                }
            }
            result
        };
        let electing =
            BackgroundJob::new("elect the controllers of scalable topics").every(config.survey_interval, elect);
        if config.enabled {
            let ((), (), ()) = tokio::join!(self.follow_java_brokers(), reporting, electing);
        }
    }

    pub(super) async fn survey(&self, topic: &TopicName, layout: &Layout) -> Result<Survey, BrokerError> {
        let (config, mut loads, mut expired) = (&self.config.scalable, BTreeMap::new(), Vec::new());
        let released = self.apply_retention(topic, layout).await?;
        for segment in layout.segments.values() {
            if segment.is_active() {
                loads.extend(self.stored_load(topic, segment.id).await?.map(|(load, _)| (segment.id, load)));
            } else if released.contains(&segment.id)
                && segment.parent_ids.iter().all(|id| expired.contains(id) || !layout.segments.contains_key(id))
                && matches!(self.is_segment_drained(&segment.topic(topic)).await, Ok(true))
            {
                expired.push(segment.id);
            }
        }
        // A namespace's new policy can contradict the topic's. The statistics then tell why nothing scales.
        let policy = self.auto_scale_policy(topic, layout.rest.get(TOPIC_POLICY)).await;
        let policy = policy.unwrap_or_else(|_| AutoScalePolicy { enabled: false, ..config.auto_scale.clone() });
        let groups = self.groups(topic, &Arc::new(layout.clone())).await?;
        let [consumers, readers] = [GroupKind::Stream, GroupKind::Checkpoint].map(|kind| {
            let members =
                groups.iter().filter(|(_, group)| group.kind() == kind).map(|(_, group)| group.members().values());
            members.map(|all| all.filter(|one| matches!(one, Presence::Connected { .. })).count()).max().unwrap_or(0)
        });
        let consumers = consumers.max(self.key_shared_consumers(topic, layout, &loads).await.unwrap_or(0));
        Ok(Survey { policy, max_buckets: config.max_buckets, loads, consumers, readers, expired })
    }

    /// Returns the last load that a segment's owner has stored, with its Unix time if the store knows that, or else 0.
    pub async fn stored_load(&self, topic: &TopicName, id: SegmentId) -> Result<Option<(Load, u64)>, BrokerError> {
        let path = format!("{}/load", segment_path(topic, id));
        let node = self.storage.metadata.get(&path).await.map_err(|error| metadata_error(&path, error))?;
        Ok(node.and_then(|node| Some((serde_json::from_slice(&node.value).ok()?, node.stat.modified_ms))))
    }

    /// Returns the most consumers that share a subscription's entry buckets. Classic ones join no group, but each is on
    /// every segment. Only a segment with traffic is asked, so that an idle topic is not opened.
    async fn key_shared_consumers(
        &self,
        topic: &TopicName,
        layout: &Layout,
        loads: &BTreeMap<SegmentId, Load>,
    ) -> Option<usize> {
        let (id, _) = loads.iter().find(|(_, load)| load.msg_rate_in > 0.0)?;
        let segment = layout.segment(*id).ok()?.topic(topic);
        let stats = self.host.stats(&segment, StatsDetail { consumers: true, ..COUNTS_ONLY }).await.ok()?;
        let ordered = stats.subscriptions.values().filter(|one| !one.allow_out_of_order_delivery);
        ordered.filter(|one| one.sub_type == SubscriptionType::KeyShared.name()).map(|one| one.consumers.len()).max()
    }

    /// Deletes a sealed segment with its load, and a migrated topic's count of partitions with the last of them.
    pub(super) async fn remove_segment(
        &self,
        found: &Found<Scalable>,
        segment: &Segment,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let Scalable(topic) = found.name();
        let (name, classic, path) = (segment.topic(topic), topic.partitioned_topic(), segment_path(topic, segment.id));
        self.delete_segment(&self.find().within(found.guard()).topic(&name).await?, true, reason).await?;
        if name.is_partition() && !self.host.is_any_stored(&self.catalog.partitions_or_self(&classic).await?).await? {
            self.tenancy.delete_partitioned(found.guard(), &classic).await?;
        }
        found.guard().delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    async fn is_segment_drained(&self, segment: &TopicName) -> Result<bool, BrokerError> {
        let stats = self.host.stats(segment, COUNTS_ONLY).await;
        let Some(stats) = self.unless_removed(segment, stats).await? else { return Ok(true) };
        // The statistics include readers. Those of Pulsar are estimates, so the durable subscriptions are asked too.
        if stats.ongoing_txn_count > 0 || stats.subscriptions.values().any(|one| one.msg_backlog > 0) {
            return Ok(false);
        }
        for cursor in self.tenancy.cursor_names(segment).await? {
            // A compacted segment may have the only value of a key.
            if cursor == "__compaction"
                || !topics::is_reserved_cursor(&cursor) && self.segment_backlog(segment, &cursor).await? != Some(0)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores the loads that have changed enough, and returns what is stored for each open segment.
    async fn report_segment_loads(&self, before: &BTreeMap<TopicName, Load>) -> BTreeMap<TopicName, Load> {
        let (collector, fraction) = (&self.stats_collector, self.config.scalable.load_report_change);
        let mut reported = BTreeMap::new();
        for batch in collector.open_topics().await {
            for traffic in collector.traffic_of(batch).await {
                let Some(id) = traffic.topic.segment_id() else { continue };
                let [msg_rate_in, byte_rate_in, msg_rate_out, byte_rate_out] = traffic.rates;
                let load = Load { msg_rate_in, byte_rate_in, msg_rate_out, byte_rate_out };
                let stored = match before.get(&traffic.topic).filter(|stored| !load.differs_from(**stored, fraction)) {
                    Some(stored) => Some(*stored),
                    // After a failure the next round tries again.
                    None => self.store_segment_load(&traffic.topic, id, load).await.ok().map(|()| load),
                };
                reported.extend(stored.map(|stored| (traffic.topic, stored)));
            }
        }
        reported
    }

    async fn store_segment_load(&self, segment: &TopicName, id: SegmentId, load: Load) -> Result<(), BrokerError> {
        if self.live_layout(segment).await?.0.segment(id)?.is_active() {
            let (path, value) = (format!("{}/load", segment_path(segment, id)), json!(load).to_string());
            let written = self.storage.metadata.put(&path, value.into(), Expected::Any).await;
            written.map_err(|error| metadata_error(&path, error))?;
        }
        Ok(())
    }
}

fn segment_path(topic: &TopicName, id: SegmentId) -> String {
    format!("{}/segments/{id}", metadata_path(topic))
}
