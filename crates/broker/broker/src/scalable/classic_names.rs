//! How Pulsar's classic clients find a scalable topic: as a persistent one without partitions, on a Hulse broker.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use scalable::{Change, Layout};

use super::ScalableTopics;
use super::segments::COUNTS_ONLY;
use crate::owners::not_ready;

impl ScalableTopics {
    /// Whether this is the name of a migrated topic whose old messages or partitions are still there.
    pub async fn is_migrated(&self, topic: &TopicName) -> bool {
        self.layout_behind(topic).await.is_some_and(|layout| layout.has_classic_parts())
    }

    /// Like [`Self::is_migrated`], but false instead of waiting while the migration is in progress.
    pub async fn has_finished_migration(&self, topic: &TopicName) -> bool {
        self.is_classic_name(topic).await
            && self
                .live_layout(topic)
                .await
                .is_ok_and(|(layout, _)| layout.has_classic_parts() && layout.pending != Some(Change::Create))
    }

    /// Whether messages have been published to a migrated topic since its migration.
    pub async fn has_new_messages(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        for segment in self.existing_layout(topic).await?.topics(topic) {
            if segment.is_segment() {
                let stats = self.host.stats(&segment, COUNTS_ONLY).await?;
                if stats.storage_size + stats.compacted_storage_size > 0 || stats.msg_in_counter > 0 {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether these partitions or segments of one topic have been compacted, or a policy will have that done.
    pub async fn is_compacted(&self, parts: &[TopicName]) -> Result<bool, BrokerError> {
        for part in parts {
            let policies = self.followed.effective_policies(part).await?;
            if policies.compaction_threshold_bytes.is_some()
                || policies.log.as_ref().is_some_and(|rules| rules.compacts)
                || self.tenancy.cursor_names(part).await?.iter().any(|cursor| cursor == "__compaction")
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a ledger id for a relay's message ids. It is above all earlier ones, and no ledger will get it.
    pub async fn unused_ledger_id(&self) -> Result<i64, BrokerError> {
        let id = self.storage.ledgers.allocate_id().await;
        id.map(|id| id.0).map_err(|error| not_ready(format!("cannot allocate message ids: {error}")))
    }

    /// Fails with `NotAllowed` for the name of a scalable topic, which other protocols than Pulsar's cannot use. They
    /// can still read what a migrated topic had before.
    pub async fn check_has_classic_log(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if self.is_classic_name(topic).await && !Box::pin(self.has_classic_topic(topic)).await? {
            let message = format!("{topic} is a scalable topic: use a Pulsar client, or another name");
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        Ok(())
    }

    /// Whether this broker serves a classic name that it does not own, because the owner may be a Java broker.
    pub async fn relays_for_owner(&self, topic: &TopicName) -> bool {
        // V5 clients need the real owner of a name that is also that of a segment.
        let is_segment = |layout: &Layout| layout.segments.values().any(|segment| segment.topic(topic) == *topic);
        self.is_beside_java() && self.layout_behind(topic).await.is_some_and(|layout| !is_segment(&layout))
    }

    /// Whether this is the classic name of a scalable topic. It is false if the metadata store cannot tell.
    pub(crate) async fn is_classic_name(&self, topic: &TopicName) -> bool {
        topic.domain() == Domain::Persistent
            && !topic.is_partition()
            && matches!(self.tenancy.is_scalable(topic).await, Ok(true))
    }

    /// Adds the classic names of a namespace's scalable topics to a list. They replace what has been migrated.
    pub(crate) async fn add_classic_names(
        &self,
        namespace: &NamespaceName,
        topics: &mut Vec<TopicName>,
    ) -> Result<(), BrokerError> {
        if namespace.cluster().is_none() && self.config.scalable.enabled {
            let scalable = self.list(namespace, &[]).await?;
            let names: BTreeSet<_> = scalable.iter().map(TopicName::partitioned_topic).collect();
            topics.retain(|topic| names.is_empty() || !names.contains(&topic.partitioned_topic()));
            topics.extend(names);
        }
        Ok(())
    }

    /// Returns the layout for a classic name. A failed read must not keep clients from a classic topic, so it gives `None`.
    pub async fn layout_behind(&self, topic: &TopicName) -> Option<Arc<Layout>> {
        if self.is_classic_name(topic).await { Box::pin(self.layout(topic)).await.ok()? } else { None }
    }
}
