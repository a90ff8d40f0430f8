//! The members of consumer groups in the metadata store. All names are form-encoded.
//!
//! | Below `/hulse/stream-groups-1/TENANT/NAMESPACE/TOPIC` | Meaning |
//! |---|---|
//! | `GROUP@stream`, `GROUP@checkpoint` | A group. It is rewritten when its subscription has been moved back. |
//! | `…/NAME@` | A member, until it leaves or its grace period ends. |
//! | `…/NAME@NUMBER` | Its connection. The node is ephemeral. |
//! | `GROUP@unused` | For how many milliseconds the subscription has been unused. Only this node has a value. |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_types::BrokerError;
use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use scalable::Layout;
use scalable::group::{Group, GroupKind};
use tenancy::metadata_error;

use super::ScalableTopics;
use crate::deletion::{Deleted, DeletingNodes};
use crate::finding::{Found, Scalable};

const ROOT: &str = "/hulse/stream-groups-1";

/// The nodes of one group.
#[derive(Clone)]
pub(crate) struct GroupNodes {
    store: Arc<dyn MetadataStore>,
    pub(crate) path: String,
}

impl ScalableTopics {
    /// Returns the groups that have members, with their names. No segment is marked as drained.
    pub async fn groups(&self, topic: &TopicName, layout: &Arc<Layout>) -> Result<Vec<(String, Group)>, BrokerError> {
        let (path, mut all) = (groups_path(topic), Vec::new());
        for node in self.storage.metadata.children(&path).await.map_err(|error| metadata_error(&path, error))? {
            let (name, kind) = match node.rsplit_once('@').and_then(|(name, kind)| Some((decode_form(name)?, kind))) {
                Some((name, "stream")) => (name, GroupKind::Stream),
                Some((name, "checkpoint")) => (name, GroupKind::Checkpoint),
                Some(_) | None => continue,
            };
            let mut group = Group::new(kind, layout.clone());
            group.set_members(GroupNodes::new(self, topic, &name, kind).list().await?, 0);
            all.extend((!group.members().is_empty()).then(|| (name.into_owned(), group)));
        }
        Ok(all)
    }

    /// Returns the names of a topic's stream consumers by subscription, without those that are disconnected.
    pub(super) async fn stream_consumers(
        &self,
        topic: &TopicName,
    ) -> Result<BTreeMap<String, Vec<String>>, BrokerError> {
        let (path, mut all) = (groups_path(topic), BTreeMap::new());
        for node in self.storage.metadata.children(&path).await.map_err(|error| metadata_error(&path, error))? {
            let Some(group) = node.strip_suffix("@stream").and_then(decode_form) else { continue };
            let listed = GroupNodes::new(self, topic, &group, GroupKind::Stream).list().await?;
            let mut names: Vec<_> =
                listed.into_iter().filter_map(|(name, connection)| connection.and(Some(name))).collect();
            names.dedup();
            all.insert(group.into_owned(), names);
        }
        Ok(all)
    }

    /// Tells the stream consumers of a subscription that drained segments may have a backlog again. This counts as a use.
    pub(super) async fn rewind_stream_group(&self, topic: &TopicName, subscription: &str) -> Result<(), BrokerError> {
        self.restart_expiry(topic, subscription).await?;
        let nodes = GroupNodes::new(self, topic, subscription, GroupKind::Stream);
        if !nodes.list().await?.is_empty() {
            nodes.store().put(&nodes.path, Bytes::new(), Expected::Any).await.map_err(|error| nodes.failed(error))?;
        }
        Ok(())
    }

    /// Deletes the groups of a topic that is being deleted.
    pub(super) async fn forget_stream_groups(&self, topic: &Found<Scalable>) -> Result<(), BrokerError> {
        let path = groups_path(&topic.name().0);
        topic.guard().delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }
}

/// Deletes the groups of a namespace or tenant. What a crash has left of a classic topic's groups expires when they are used.
pub(crate) fn delete_nodes<'a>(store: &'a dyn MetadataStore, deleted: Deleted<'a>) -> DeletingNodes<'a> {
    Box::pin(async move {
        match deleted {
            Deleted::Namespace(name) if name.cluster().is_none() => {
                store.delete_recursive(&format!("{ROOT}/{name}")).await
            }
            Deleted::Tenant(name) => store.delete_recursive(&format!("{ROOT}/{name}")).await,
            Deleted::Namespace(_) | Deleted::Topic(_) | Deleted::InactiveTopic(_) => Ok(()),
        }
    })
}

impl GroupNodes {
    pub(crate) fn new(scalable: &ScalableTopics, topic: &TopicName, group: &str, kind: GroupKind) -> Self {
        let kind = match kind {
            GroupKind::Stream => "stream",
            GroupKind::Checkpoint => "checkpoint",
        };
        Self {
            store: scalable.storage.metadata.clone(),
            path: format!("{}/{}@{kind}", groups_path(topic), encode_form(group)),
        }
    }

    /// Returns the name and the connection of each node.
    pub(crate) async fn list(&self) -> Result<BTreeSet<(String, Option<u64>)>, BrokerError> {
        let nodes = self.store().children(&self.path).await.map_err(|error| self.failed(error))?;
        let parts = nodes.iter().filter_map(|node| node.split_once('@'));
        Ok(parts.filter_map(|(name, number)| Some((decode_form(name)?.into_owned(), number.parse().ok()))).collect())
    }

    pub(crate) async fn create(&self, name: &str, connection: Option<u64>) -> Result<(), BrokerError> {
        let mode = if connection.is_some() { CreateMode::Ephemeral } else { CreateMode::Persistent };
        match self.store().create(&self.node(name, connection), Bytes::new(), mode).await {
            Ok(_) | Err(MetadataError::BadVersion { .. }) => Ok(()),
            Err(error) => Err(self.failed(error)),
        }
    }

    pub(crate) async fn delete(&self, name: &str, connection: Option<u64>) -> Result<(), BrokerError> {
        match self.store().delete(&self.node(name, connection), Expected::Any).await {
            Ok(()) | Err(MetadataError::NotFound { .. } | MetadataError::InvalidPath { .. }) => Ok(()),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Deletes the nodes of the group and its topic if they have no children. One that stays does no harm.
    pub(crate) async fn delete_if_empty(&self) {
        if self.store().delete(&self.path, Expected::Any).await.is_ok()
            && let Some((topic, _)) = self.path.rsplit_once('/')
        {
            let _ = self.store().delete(topic, Expected::Any).await;
        }
    }

    pub(crate) fn store(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn node(&self, name: &str, connection: Option<u64>) -> String {
        format!(
            "{}/{}@{}",
            self.path,
            encode_form(name),
            connection.map_or_else(String::new, |number| number.to_string())
        )
    }

    fn failed(&self, error: MetadataError) -> BrokerError {
        metadata_error(&self.path, error)
    }
}

pub(super) fn groups_path(topic: &TopicName) -> String {
    format!("{ROOT}/{}/{}", topic.namespace_str(), topic.partitioned_topic().encoded_local_name())
}
