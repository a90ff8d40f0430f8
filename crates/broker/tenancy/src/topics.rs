//! The metadata that records which topics exist.
//!
//! A partitioned topic has a node below `/admin/partitioned-topics`. A persistent topic or partition has the node of
//! its managed ledger (its stored log) below `/managed-ledgers`.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind, partitioned_path};
use bytes::Bytes;
use managed_ledger::{CursorError, ManagedLedger};
use metadata::{Expected, Guard, MetadataError, MetadataStore, Node, Watch};
use policies::PartitionedTopicMetadata;
use pulsar_proto::topic_name::decode_form;
use pulsar_proto::{Domain, NamespaceName, TopicName};

use super::Tenancy;
use crate::metadata_error;
use crate::stored_info::StoredTopicInfo;

impl Tenancy {
    /// Returns the metadata of a partitioned topic, or `None` if the topic is not partitioned or is being deleted.
    pub async fn partitioned(&self, topic: &TopicName) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        Ok(self.last_known_partitioned(topic).await?.filter(|metadata| !metadata.deleted))
    }

    /// Like [`Self::partitioned_or_deleted`], but also answers during an outage.
    pub async fn last_known_partitioned(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        if !topic.is_classic() {
            return Ok(None);
        }
        let found = self.read_from_view::<PartitionedTopicMetadata>(&partitioned_path(topic)).await?;
        Ok(found.map(|(metadata, _)| metadata))
    }

    /// Like [`Self::partitioned`], but includes a topic that is being deleted or whose deletion was interrupted.
    pub async fn partitioned_or_deleted(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        Ok(self.read(&partitioned_path(topic)).await?.map(|(metadata, _)| metadata))
    }

    /// Creates the metadata of a partitioned topic. Returns false if it already exists.
    pub async fn create_partitioned(
        &self,
        topic: &TopicName,
        metadata: &PartitionedTopicMetadata,
    ) -> Result<bool, BrokerError> {
        let path = partitioned_path(topic);
        let Some(created) = self.try_create_object(&path, metadata).await? else { return Ok(false) };
        Ok(!self.yield_to_scalable(topic, &path, created).await)
    }

    /// Updates the metadata by read-modify-write, retrying on a version conflict, and returns the previous value.
    /// Returns `None` if the topic does not exist or is being deleted.
    pub async fn change_partitioned(
        &self,
        topic: &TopicName,
        change: impl Fn(&mut PartitionedTopicMetadata),
    ) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        self.change_partitioned_in(&*self.store, topic, change).await
    }

    /// Like [`Self::change_partitioned`], but writes to `store`, which may be a [`Guard`].
    pub async fn change_partitioned_in(
        &self,
        store: &dyn MetadataStore,
        topic: &TopicName,
        change: impl Fn(&mut PartitionedTopicMetadata),
    ) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        let path = partitioned_path(topic);
        loop {
            let Some((before, revision)) = self.read::<PartitionedTopicMetadata>(&path).await? else { return Ok(None) };
            if before.deleted {
                return Ok(None);
            }
            let mut metadata = before.clone();
            change(&mut metadata);
            if metadata == before {
                return Ok(Some(before));
            }
            match store.put(&path, super::encode(&metadata), Expected::Revision(revision)).await {
                Ok(_) => return Ok(Some(before)),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(&path, error)),
            }
        }
    }

    /// Clears the `deleted` flag after a deletion has failed.
    pub async fn undelete_partitioned(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        let path = partitioned_path(topic);
        match self.read::<PartitionedTopicMetadata>(&path).await? {
            Some((metadata, revision)) if metadata.deleted => {
                let metadata = PartitionedTopicMetadata { deleted: false, ..metadata };
                let written = guard.put(&path, super::encode(&metadata), Expected::Revision(revision)).await;
                written.map(drop).map_err(|error| metadata_error(&path, error))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Deletes the metadata of a partitioned topic, but not its partitions. Idempotent.
    pub async fn delete_partitioned(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        let path = partitioned_path(topic);
        match guard.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Creates an empty node for a partition, so that topic lists include it before its managed ledger exists.
    pub async fn create_partition_placeholder(&self, partition: &TopicName) -> Result<(), BrokerError> {
        let path = format!("/managed-ledgers/{}", partition.managed_ledger_name());
        match self.store.put(&path, Bytes::new(), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Creates the node of a persistent topic with its properties. Returns `false` if there is one already.
    pub async fn create_stored(
        &self,
        topic: &TopicName,
        properties: BTreeMap<String, String>,
    ) -> Result<bool, BrokerError> {
        let path = format!("/managed-ledgers/{}", topic.managed_ledger_name());
        let node = managed_ledger::new_node(properties);
        ManagedLedger::check_new_node(&*self.store, &node).await.map_err(|error| match error {
            MetadataError::TooLarge { .. } => {
                BrokerError::new(BrokerErrorKind::NotAllowed, CursorError::PropertiesTooLarge.to_string())
            }
            error => metadata_error(&path, error),
        })?;
        match self.store.put(&path, node, Expected::Absent).await {
            Ok(created) => Ok(!self.yield_to_scalable(topic, &path, created).await),
            Err(error) if error.is_bad_version() => Ok(false),
            Err(error) => Err(metadata_error(&path, error)),
        }
    }

    /// Creates the node of a shadow topic's partition, so that it is a shadow whichever broker opens it first.
    pub async fn create_shadow_partition(&self, partition: &TopicName, source: &TopicName) -> Result<(), BrokerError> {
        let path = format!("/managed-ledgers/{}", partition.managed_ledger_name());
        match self.store.put(&path, managed_ledger::new_shadow_node(source.as_str()), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Deletes a partition's placeholder node, unless its managed ledger has been created. A shadow's has a `source`.
    pub async fn delete_partition_placeholder(
        &self,
        guard: &Guard,
        partition: &TopicName,
        source: Option<&TopicName>,
    ) -> Result<(), BrokerError> {
        let path = format!("/managed-ledgers/{}", partition.managed_ledger_name());
        let node = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
        let placeholder = source.map(|source| managed_ledger::new_shadow_node(source.as_str())).unwrap_or_default();
        let Some(node) = node.filter(|node| node.value == placeholder) else { return Ok(()) };
        match guard.delete(&path, node.stat.unchanged()).await {
            Err(error) if !error.is_not_found() && !error.is_bad_version() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Returns whether the topic's managed ledger exists. Partitions of a partitioned topic are created on first use.
    pub async fn managed_ledger_exists(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        Ok(self.managed_ledger_node(topic).await?.is_some())
    }

    /// Returns when the topic's managed ledger was created, in Unix milliseconds, or `None` if it does not exist. The
    /// time is 0 if it is unknown.
    pub async fn managed_ledger_created_ms(&self, topic: &TopicName) -> Result<Option<u64>, BrokerError> {
        Ok(self.managed_ledger_node(topic).await?.as_ref().map(managed_ledger::node_created_ms))
    }

    async fn managed_ledger_node(&self, topic: &TopicName) -> Result<Option<Node>, BrokerError> {
        let path = format!("/managed-ledgers/{}", topic.managed_ledger_name());
        let node = self.store.get_from_view(&path).await.map_err(|error| metadata_error(&path, error))?;
        Ok(node.filter(|node| !node.value.is_empty()))
    }

    /// Watches the metadata of a persistent topic.
    pub fn watch_topic(&self, topic: &TopicName) -> Watch {
        self.store.watch(&format!("/managed-ledgers/{}", topic.managed_ledger_name()))
    }

    /// Returns the stored metadata of a persistent topic, whether it is open or not, or `None` if it does not exist.
    pub async fn stored_info(&self, topic: &TopicName) -> Result<Option<StoredTopicInfo>, BrokerError> {
        let stored = ManagedLedger::stored(&*self.store, &topic.managed_ledger_name()).await;
        let stored = stored.map_err(|error| {
            BrokerError::new(BrokerErrorKind::Metadata, format!("cannot read the stored metadata of {topic}: {error}"))
        })?;
        Ok(stored.map(StoredTopicInfo::from))
    }

    /// Lists the persistent topics that have a managed ledger node, in the order of the metadata store.
    pub async fn persistent_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let path = format!("/managed-ledgers/{}/persistent", namespace.as_str());
        Ok(decode_names(Domain::Persistent, namespace, &self.children(&path).await?))
    }

    /// Like [`Self::persistent_topics`], but from the view. Do not decide by it what to delete.
    pub async fn last_known_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let path = format!("/managed-ledgers/{}/persistent", namespace.as_str());
        Ok(decode_names(Domain::Persistent, namespace, &self.children_from_view(&path).await?))
    }

    /// Lists the persistent topics in order, from the view. A partitioned one stands for its partitions.
    pub async fn whole_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let mut names = self.children_from_view(&format!("/managed-ledgers/{namespace}/persistent")).await?;
        // Most names are those of partitions, and this is much faster than parsing them.
        let is_index = |text: &str| text.parse::<u16>().is_ok_and(|index| index.to_string() == text);
        names.retain(|name| !name.rsplit_once("-partition-").is_some_and(|(_, index)| is_index(index)));
        names.extend(self.children_from_view(&format!("/admin/partitioned-topics/{namespace}/persistent")).await?);
        let mut topics = decode_names(Domain::Persistent, namespace, &names);
        topics.retain(|topic| !topic.is_partition());
        topics.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
        topics.dedup();
        Ok(topics)
    }

    /// Returns a topic with a legacy name `tenant/cluster/namespace/topic` of which `tenant/cluster` is the name of this
    /// namespace, if there is one. Its metadata is below that of the namespace, and would be deleted with it.
    pub async fn legacy_topic_below(&self, namespace: &NamespaceName) -> Result<Option<TopicName>, BrokerError> {
        for root in ["/managed-ledgers", "/admin/partitioned-topics"] {
            let children = self.children(&format!("{root}/{namespace}")).await?;
            for child in children.iter().filter(|child| child.parse::<Domain>().is_err()) {
                let Ok(legacy) = NamespaceName::parse(&format!("{namespace}/{child}")) else { continue };
                for domain in [Domain::Persistent, Domain::NonPersistent] {
                    let names = self.children(&format!("{root}/{legacy}/{domain}")).await?;
                    if let Some(topic) = decode_names(domain, &legacy, &names).pop() {
                        return Ok(Some(topic));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Lists the base names of a namespace's partitioned topics in one domain.
    pub async fn partitioned_topics(
        &self,
        domain: Domain,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, BrokerError> {
        let path = format!("/admin/partitioned-topics/{}/{}", namespace.as_str(), domain.as_str());
        Ok(decode_names(domain, namespace, &self.children(&path).await?))
    }
}

pub(crate) fn decode_names(domain: Domain, namespace: &NamespaceName, encoded: &[String]) -> Vec<TopicName> {
    // A node whose name is not a valid topic name was not written by a broker, and is skipped.
    let decode = |name: &String| TopicName::of(domain, namespace, &decode_form(name)?).ok();
    encoded.iter().filter_map(decode).collect()
}
