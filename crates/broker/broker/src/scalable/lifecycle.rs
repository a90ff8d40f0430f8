//! Creates and deletes scalable topics, and makes them from classic ones. A name is either scalable or persistent.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, is_system, topic_not_found};
use managed_ledger::discarding::Reason;
use metadata::Expected;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::clock::unix_ms;
use scalable::{Change, Layout, MAX_SEGMENTS};
use tenancy::metadata_error;
use topics::SHADOW_SOURCE;
use topics::formats::wire;
use topics::stats::{StatsDetail, TopicStats};

use super::ScalableTopics;
use super::layouts::{metadata_path, not_found};
use crate::finding::{Found, Scalable};
use crate::input_limits::check_topic_properties;

/// The layout of a migrated topic grows with the square of this number.
const MAX_MIGRATED_PARTITIONS: usize = 256;

impl ScalableTopics {
    /// Fails with `AlreadyExists` if a scalable or persistent topic has the name, or with `PreconditionFailed`.
    pub async fn create(
        &self,
        topic: &TopicName,
        segments: u32,
        properties: BTreeMap<String, String>,
    ) -> Result<(), BrokerError> {
        let topic = self.check_may_be_scalable(topic).await?;
        if topic.local_name().trim() != topic.local_name() {
            return Err(refused(format!(
                "`{topic}` begins or ends with whitespace, which the Java clients would remove"
            )));
        }
        let max = self.settings.max_partitions().min(MAX_SEGMENTS as u32 / 2);
        if !(1..=max).contains(&segments) {
            return Err(refused(format!("numInitialSegments must be between 1 and {max}")));
        }
        check_topic_properties(&properties)?;
        let taken = || conflict(format!("{} exists: migrate it, or choose another name", topic.partitioned_topic()));
        if self.has_classic_topic(&topic).await? {
            return Err(taken());
        }
        let catalog = &self.catalog;
        catalog.check_topic_limit_for(&topic, &*catalog.namespace_of(&topic).await?, 1).await?;
        let layout = Layout::new(segments, self.bucket_budget(segments), unix_ms());
        let created = self.store_first_layout(&topic, Layout { properties, ..layout }).await;
        // The controller has given way to a classic topic.
        if created.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::TopicNotFound)
            && let Some((_, revision)) = self.stored_layout(&topic).await?.filter(|(layout, _)| layout.deleted)
        {
            let found = self.find().named_scalable(&topic, revision.incarnation);
            Box::pin(self.delete_segments(&found)).await?;
            self.tenancy.delete_scalable_nodes(found.guard(), &topic).await?;
            return Err(taken());
        }
        created
    }

    /// Returns the layout, after creating the topic with one segment if it is missing and the policy allows that.
    pub async fn auto_create(&self, topic: &TopicName) -> Result<Arc<Layout>, BrokerError> {
        if let Some(layout) = self.layout(topic).await? {
            return Ok(layout);
        }
        let catalog = &self.catalog;
        if !catalog.auto_creation(&*catalog.namespace_of(topic).await?).0 {
            return Err(not_found(topic));
        }
        let created = Box::pin(self.create(topic, 1, BTreeMap::new())).await;
        // Another request may have been first.
        self.layout(topic).await?.ok_or_else(|| created.err().unwrap_or_else(|| not_found(topic)))
    }

    /// Makes the persistent topic of this name the sealed beginning of a scalable one.
    ///
    /// # Errors
    /// `AlreadyExists` if it is scalable, or without `force` while classic clients are connected; `TopicNotFound`;
    /// `PreconditionFailed`.
    pub async fn migrate(&self, topic: &TopicName, force: bool) -> Result<(), BrokerError> {
        let (topic, classic) = (self.check_may_be_scalable(topic).await?, topic.partitioned_topic());
        if self.stored_layout(&topic).await?.is_some() {
            return Err(conflict(format!("Topic is already scalable: {topic}")));
        }
        if !self.has_classic_topic(&topic).await? {
            return Err(topic_not_found(&classic));
        }
        let parts = self.catalog.partitions_or_self(&classic).await?;
        if !(1..=MAX_MIGRATED_PARTITIONS).contains(&parts.len()) {
            return Err(refused(format!("only a topic of up to {MAX_MIGRATED_PARTITIONS} partitions can be migrated")));
        }
        if self.is_compacted(&parts).await? {
            return Err(refused(format!(
                "{classic} is compacted, and its readers would not get the later values of its keys"
            )));
        }
        let properties = self.host.properties(&classic).await?;
        let groups = self.stream_consumers(&topic).await?;
        for part in &parts {
            // This also creates a partition that has never been used.
            let mut stats = self.host.stats(part, StatsDetail::default()).await?;
            // The V5 client does not mark its stream consumers.
            stats.subscriptions.retain(|name, _| groups.get(name).is_none_or(Vec::is_empty));
            if stats.ongoing_txn_count > 0 {
                return Err(refused(format!("cannot migrate {part} while transactions are open in it")));
            }
            if !force && has_client(&stats, |metadata| !wire::follows_layout(metadata)) {
                return Err(conflict(format!("classic clients are connected to {part}: stop them, or use force")));
            }
        }
        let layout = Layout::migrated(&parts, self.bucket_budget(parts.len() as u32), unix_ms());
        self.store_first_layout(&topic, Layout { properties, ..layout }).await
    }

    /// Deletes the topic with its segments, schema, policies and grants. An interrupted deletion is resumed.
    ///
    /// # Errors
    /// `TopicNotFound`; `PreconditionFailed` without `force` while a segment has clients.
    pub async fn delete(&self, topic: &Found<Scalable>, force: bool) -> Result<(), BrokerError> {
        topic.unless_gone(&topic.name().0, self.delete_with_segments(topic, force).await).await
    }

    async fn delete_with_segments(&self, found: &Found<Scalable>, force: bool) -> Result<(), BrokerError> {
        let Scalable(topic) = found.name();
        let layout = self.mark_deleted(found, force).await?;
        self.delete_segments(found).await?;
        for segment in layout.segments.values() {
            if segment.legacy_topic_name.is_some() {
                self.remove_segment(found, segment, Reason::Requested).await?;
            }
        }
        // Pulsar lets a persistent topic have the same name, and then these are shared.
        if !self.has_classic_topic(topic).await? {
            self.host.delete_state_of(found.guard(), &topic.partitioned_topic()).await?;
        }
        self.forget_stream_groups(found).await?;
        self.delete_journals(found).await?;
        self.tenancy.delete_scalable_nodes(found.guard(), topic).await
    }

    /// Deletes the scalable topics of a namespace, and the segments that no layout names.
    pub(crate) async fn delete_all(&self, namespace: &Found<NamespaceName>) -> Result<(), BrokerError> {
        let finder = self.find().within(namespace.guard());
        for topic in self.tenancy.scalable_names(namespace.name()).await? {
            if let Some(found) = finder.scalable(&topic).await? {
                crate::namespace_deletion::ignore_not_found(self.delete(&found, true).await)?;
            }
        }
        for segment in self.segments_in(namespace.name()).await? {
            self.delete_segment(&finder.topic(&segment).await?, true, Reason::Requested).await?;
        }
        Ok(())
    }

    fn bucket_budget(&self, segments: u32) -> u32 {
        self.config.scalable.bucket_budget.min(self.config.scalable.max_buckets.saturating_mul(segments))
    }

    /// Includes the children of an unfinished change, which are not in the layout.
    async fn delete_segments(&self, topic: &Found<Scalable>) -> Result<(), BrokerError> {
        let finder = self.find().within(topic.guard());
        for segment in self.tenancy.segments_of(&topic.name().0).await? {
            self.delete_segment(&finder.topic(&segment).await?, true, Reason::Requested).await?;
        }
        Ok(())
    }

    async fn mark_deleted(&self, found: &Found<Scalable>, force: bool) -> Result<Layout, BrokerError> {
        let Scalable(topic) = found.name();
        loop {
            let stored =
                self.stored_layout(topic).await?.filter(|(_, stored)| stored.incarnation == found.incarnation());
            let (mut layout, revision) = stored.ok_or_else(|| not_found(topic))?;
            let checked = layout.segments.values().filter(|_| !force && !layout.deleted);
            let checked = Vec::from_iter(checked.map(|segment| segment.topic(topic)));
            for segment in &checked {
                let stats = self.host.stats(segment, StatsDetail::default()).await;
                if self.unless_removed(segment, stats).await?.is_some_and(|stats| has_client(&stats, |_| true)) {
                    return Err(refused(format!("{segment} has producers or consumers: stop them, or use force")));
                }
            }
            layout.deleted = true;
            if self.write_layout(topic, &layout, Expected::Revision(revision)).await?.is_some() {
                return Ok(layout);
            }
        }
    }

    /// Returns the `topic://` name, unless the name or the policies rule out a scalable topic.
    async fn check_may_be_scalable(&self, topic: &TopicName) -> Result<TopicName, BrokerError> {
        self.check_enabled()?;
        let (catalog, classic) = (&self.catalog, topic.partitioned_topic());
        let is_reserved =
            is_system(&classic) || classic.is_partition() || classic.local_name().parse::<Domain>().is_ok();
        let Some(scalable) = topic.scalable_topic().filter(|_| !is_reserved && !topic.is_partition()) else {
            return Err(refused(format!(
                "a scalable topic cannot be named like a partition, a system topic or a domain: {topic}"
            )));
        };
        catalog.check_served_here(topic, &*catalog.namespace_for_new_topic(topic).await?)?;
        let policies = self.followed.effective_policies(&classic).await?;
        if policies.replication_clusters.len() > 1 || !policies.shadow_topics.is_empty() {
            return Err(refused(format!(
                "{scalable} would have to be copied to other clusters or to shadow topics, which a scalable topic cannot be"
            )));
        }
        Ok(scalable)
    }

    pub(super) async fn has_classic_topic(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let (tenancy, classic) = (&self.tenancy, topic.partitioned_topic());
        Ok(tenancy.partitioned(&classic).await?.is_some() || tenancy.managed_ledger_exists(&classic).await?)
    }

    async fn store_first_layout(&self, topic: &TopicName, mut layout: Layout) -> Result<(), BrokerError> {
        if layout.properties.contains_key(SHADOW_SOURCE) {
            return Err(refused("a shadow topic cannot be scalable".to_owned()));
        }
        layout.pending = Some(Change::Create);
        layout.check_size()?;
        let path = metadata_path(topic);
        let expected = match self.storage.metadata.get(&path).await.map_err(|error| metadata_error(&path, error))? {
            Some(node) if node.value.is_empty() => node.stat.unchanged(),
            _ => Expected::Absent,
        };
        if self.write_layout(topic, &layout, expected).await?.is_none() {
            return Err(conflict(match self.stored_layout(topic).await? {
                Some((stored, _)) if stored.deleted => format!("the deletion of {topic} has not finished: repeat it"),
                _ => format!("Scalable topic already exists: {topic}"),
            }));
        }
        self.settled_layout(topic).await.map(drop)
    }
}

/// Whether the topic has a client whose metadata passes the test.
fn has_client(stats: &TopicStats, test: impl Fn(&BTreeMap<String, String>) -> bool) -> bool {
    stats.offset_readers.is_some()
        || stats.publishers.iter().any(|producer| test(&producer.metadata))
        || stats.subscriptions.values().flat_map(|one| &one.consumers).any(|consumer| test(&consumer.metadata))
}

fn refused(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
}

fn conflict(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::AlreadyExists, message)
}
