//! The metadata that records which scalable topics and segments exist.

use std::sync::atomic::Ordering;

use broker_types::{BrokerError, BrokerErrorKind, LAYOUTS, is_pending_ack_log, is_system, layout_path};
use metadata::{Guard, MetadataStore as _, Stat};
use pulsar_proto::topic_name::decode_form;
use pulsar_proto::{Domain, NamespaceName, TopicName};

use crate::topics::decode_names;
use crate::{Tenancy, metadata_error};

impl Tenancy {
    /// Whether a scalable topic has the name of this topic. The two then share one schema.
    pub async fn is_scalable(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        if !self.may_have_scalable_topics() || topic.cluster().is_some() {
            return Ok(false);
        }
        let path = layout_path(topic);
        let node = self.store.get_from_view(&path).await.map_err(|error| metadata_error(&path, error))?;
        Ok(node.is_some_and(|node| !node.value.is_empty()))
    }

    /// Whether the cluster has or has had a scalable topic. It is true as long as that is not known.
    pub fn may_have_scalable_topics(&self) -> bool {
        !self.has_no_scalable_topics.load(Ordering::Relaxed)
    }

    /// Deletes the node that has just been created for a persistent topic, if a scalable one has taken the name
    /// meanwhile. Returns whether it did.
    pub(crate) async fn yield_to_scalable(&self, topic: &TopicName, path: &str, created: Stat) -> bool {
        topic.is_persistent()
            && topic.cluster().is_none()
            && !is_system(topic)
            && matches!(self.store.get(&layout_path(topic)).await, Ok(Some(layout)) if !layout.value.is_empty())
            && self.store.delete(path, created.unchanged()).await.is_ok()
    }

    /// Returns once the cluster has had a scalable topic. Until then [`Self::is_scalable`] needs no read.
    pub async fn wait_for_scalable_topics(&self) {
        let mut events = self.store.watch(LAYOUTS);
        loop {
            match self.store.exists(LAYOUTS).await {
                Ok(true) => break,
                Ok(false) => self.has_no_scalable_topics.store(true, Ordering::Relaxed),
                // The store sends an event when it is back.
                Err(_) => {}
            }
            if events.next().await.is_none_or(|event| event.path().is_some()) {
                break;
            }
        }
        self.has_no_scalable_topics.store(false, Ordering::Relaxed);
    }

    /// Lists the names that have a layout's node, which may be empty.
    pub async fn scalable_names(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        Ok(decode_names(Domain::Scalable, namespace, &self.children(&format!("{LAYOUTS}/{namespace}")).await?))
    }

    /// Like [`Self::scalable_names`], for all namespaces.
    pub async fn all_scalable_names(&self) -> Result<Vec<TopicName>, BrokerError> {
        let mut names = Vec::new();
        for tenant in self.children(LAYOUTS).await? {
            for local in self.children(&format!("{LAYOUTS}/{tenant}")).await? {
                let Ok(namespace) = NamespaceName::parse(&format!("{tenant}/{local}")) else { continue };
                names.extend(self.scalable_names(&namespace).await?);
            }
        }
        Ok(names)
    }

    /// Lists the segments that have a managed ledger, whether or not the topic's layout names them.
    pub async fn segments_of(&self, topic: &TopicName) -> Result<Vec<TopicName>, BrokerError> {
        let parent = segments_parent(topic);
        let children = self.children(&format!("/managed-ledgers/{parent}")).await?;
        let names = children.iter().flat_map(|child| TopicName::from_managed_ledger_name(&format!("{parent}/{child}")));
        Ok(names.filter(|name| name.is_segment() && !is_pending_ack_log(name)).collect())
    }

    /// Like [`Self::segments_of`], for a whole namespace.
    pub async fn segments_in(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let topics = self.children(&format!("/managed-ledgers/{namespace}/segment")).await?;
        let mut segments = Vec::new();
        for topic in decode_names(Domain::Scalable, namespace, &topics) {
            segments.extend(self.segments_of(&topic).await?);
        }
        Ok(segments)
    }

    /// Lists the stored cursors of a topic or segment.
    pub async fn cursor_names(&self, topic: &TopicName) -> Result<Vec<String>, BrokerError> {
        let children = self.children(&format!("/managed-ledgers/{}", topic.managed_ledger_name())).await?;
        Ok(children.iter().filter_map(|name| Some(decode_form(name)?.into_owned())).collect())
    }

    /// Deletes the layout and the nodes below it, after the segments have been deleted.
    pub async fn delete_scalable_nodes(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        self.delete_if_empty(&format!("/managed-ledgers/{}", segments_parent(topic))).await?;
        let path = layout_path(topic);
        guard.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    /// Fails with `AlreadyExists` for a legacy namespace `a/b/segment` while `a/b` has segments, which are stored there.
    pub async fn check_no_foreign_segments(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let Some(holder) = namespace.cluster().and(namespace.as_str().strip_suffix("/segment")) else { return Ok(()) };
        let Some(name) = self.children(&format!("{LAYOUTS}/{holder}")).await?.pop() else { return Ok(()) };
        let message =
            format!("namespace `{namespace}` holds the segments of topic://{holder}/{name}: delete that first");
        Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message))
    }
}

fn segments_parent(topic: &TopicName) -> String {
    format!("{}/segment/{}", topic.namespace_str(), topic.partitioned_topic().encoded_local_name())
}
