//! Turns a name into the one thing that has it now.
//!
//! Names are used again, and a process can pause for any time. So what destroys a tenant, a namespace, a topic or a
//! subscription takes no name, but a [`Found`] or a [`FoundSubscription`]. A listener finds the thing once, before it
//! decides. A step that comes late then hits that [`Incarnation`] or nothing.
//!
//! The parts of a thing are found [within](Finder::within) its [`Guard`], so that those of a successor are not mistaken
//! for them.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, layout_path, partitioned_path, topic_not_found};
use futures_util::future::try_join_all;
use managed_ledger::stored_list;
use metadata::{Guard, Incarnation, MetadataStore, Node};
use pulsar_proto::{NamespaceName, TopicName};
use tenancy::{metadata_error, policies_path, tenant_path};

use crate::catalog::Catalog;

/// The number of partitions whose cursors are read at a time.
const CONCURRENT_READS: usize = 64;

/// The thing that had a name when it was looked up.
#[derive(Clone)]
pub struct Found<Name> {
    name: Name,
    incarnation: Incarnation,
    guard: Guard,
}

/// The name of a partitioned topic.
#[derive(Clone, Debug)]
pub struct Partitioned(pub TopicName);

/// The `topic://` name of a scalable topic.
#[derive(Clone, Debug)]
pub struct Scalable(pub TopicName);

/// The name of a tenant.
#[derive(Clone, Debug)]
pub struct Tenant(pub String);

/// The subscription that had a name on a topic, or on each of its partitions or segments, when it was looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundSubscription {
    topic: TopicName,
    name: String,
    parts: Vec<(TopicName, Incarnation)>,
}

/// Looks names up in the metadata store itself, and never in a copy.
#[derive(Clone)]
pub struct Finder {
    catalog: Arc<Catalog>,
    /// Is confirmed after each lookup.
    within: Guard,
}

impl<Name> Found<Name> {
    pub fn name(&self) -> &Name {
        &self.name
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the store for the steps of an operation on this thing. They fail with `NotFound` once it is gone.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Fails with `NotFound` if the thing is gone. Otherwise all that was read by its name since the lookup is its own.
    pub async fn confirm(&self) -> Result<(), BrokerError> {
        confirm(&self.guard).await
    }

    /// Replaces the error of a deletion with `TopicNotFound` if somebody else has finished that deletion.
    pub(crate) async fn unless_gone(
        &self,
        topic: &TopicName,
        deleted: Result<(), BrokerError>,
    ) -> Result<(), BrokerError> {
        match deleted {
            Err(error) if error.kind != BrokerErrorKind::TopicNotFound && self.guard.has_ended().await => {
                Err(topic_not_found(topic))
            }
            deleted => deleted,
        }
    }
}

impl FoundSubscription {
    /// Returns the subscription of one topic or partition that another broker has found.
    pub fn named(topic: &TopicName, name: &str, incarnation: Incarnation) -> FoundSubscription {
        FoundSubscription { topic: topic.clone(), name: name.to_owned(), parts: vec![(topic.clone(), incarnation)] }
    }

    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether any partition has it as a durable subscription.
    pub fn is_stored(&self) -> bool {
        self.parts.iter().any(|(_, incarnation)| *incarnation != Incarnation::NOT_STORED)
    }

    /// Returns the name and the incarnation on a topic without partitions.
    pub(crate) fn single(&self) -> (String, Incarnation) {
        (self.name.clone(), self.parts.first().map_or(Incarnation::NOT_STORED, |(_, incarnation)| *incarnation))
    }

    pub(crate) fn parts(&self) -> &[(TopicName, Incarnation)] {
        &self.parts
    }
}

impl Finder {
    pub(crate) fn new(store: &Arc<dyn MetadataStore>, catalog: &Arc<Catalog>) -> Finder {
        Finder { catalog: catalog.clone(), within: Guard::unconditional(store.clone()) }
    }

    /// Returns a finder whose lookups fail with `NotFound` unless the guard still holds after them.
    #[must_use]
    pub fn within(self, guard: &Guard) -> Finder {
        Finder { within: guard.clone(), ..self }
    }

    /// Finds a topic without partitions, a partition or a segment. One that is not stored is found too: it stands for a
    /// non-persistent topic, and never for a persistent one that is created later.
    pub async fn topic(&self, topic: &TopicName) -> Result<Found<TopicName>, BrokerError> {
        let node = self.read(&stored_list::path_of(&topic.managed_ledger_name())).await?;
        self.confirm().await?;
        let stored = node.filter(|_| topic.is_persistent()).map(|node| node.stat.incarnation);
        Ok(self.named_topic(topic, stored.unwrap_or(Incarnation::NOT_STORED)))
    }

    /// Returns the topic that another broker has found.
    pub fn named_topic(&self, topic: &TopicName, incarnation: Incarnation) -> Found<TopicName> {
        let found = self.named(topic.clone(), stored_list::path_of(&topic.managed_ledger_name()), incarnation);
        match incarnation {
            Incarnation::NOT_STORED => Found { guard: Guard::unconditional(self.store().clone()), ..found },
            _ => found,
        }
    }

    /// Finds a topic, or each of its partitions that exists.
    pub async fn partitions_or_topic(&self, topic: &TopicName) -> Result<Vec<Found<TopicName>>, BrokerError> {
        let finder = match self.partitioned(topic).await {
            Ok(whole) => self.clone().within(whole.guard()),
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => return Ok(vec![self.topic(topic).await?]),
            Err(error) => return Err(error),
        };
        let mut found = Vec::new();
        for some in self.catalog.partitions_or_self(topic).await?.chunks(CONCURRENT_READS) {
            found.extend(try_join_all(Vec::from_iter(some.iter().map(|part| finder.topic(part)))).await?);
        }
        found.retain(|part| part.incarnation != Incarnation::NOT_STORED || !topic.is_persistent());
        Ok(found)
    }

    /// Also finds one whose deletion was interrupted. Fails with `TopicNotFound`.
    pub async fn partitioned(&self, topic: &TopicName) -> Result<Found<Partitioned>, BrokerError> {
        let found = self.object(Partitioned(topic.clone()), partitioned_path(topic)).await?;
        found.ok_or_else(|| topic_not_found(topic))
    }

    /// Returns `None` unless a scalable topic has this name.
    pub async fn scalable(&self, topic: &TopicName) -> Result<Option<Found<Scalable>>, BrokerError> {
        let Some(topic) = topic.scalable_topic() else { return Ok(None) };
        let path = layout_path(&topic);
        self.object(Scalable(topic), path).await
    }

    /// Returns the scalable topic whose layout has been read.
    pub(crate) fn named_scalable(&self, topic: &TopicName, incarnation: Incarnation) -> Found<Scalable> {
        self.named(Scalable(topic.clone()), layout_path(topic), incarnation)
    }

    /// Fails with `NotFound`.
    pub async fn namespace(&self, namespace: &NamespaceName) -> Result<Found<NamespaceName>, BrokerError> {
        let found = self.object(namespace.clone(), policies_path(namespace)).await?;
        found.ok_or_else(|| {
            BrokerError::new(BrokerErrorKind::NotFound, format!("Namespace {namespace} does not exist."))
        })
    }

    /// Returns the store for removing what a deleted namespace has left, which a new one of its name stops.
    pub fn without_namespace(&self, namespace: &NamespaceName) -> Guard {
        self.within.clone().while_absent(policies_path(namespace))
    }

    /// Is to a tenant what [`Self::without_namespace`] is to a namespace.
    pub fn without_tenant(&self, tenant: &str) -> Guard {
        self.within.clone().while_absent(tenant_path(tenant))
    }

    /// Fails with `NotFound`.
    pub async fn tenant(&self, tenant: &str) -> Result<Found<Tenant>, BrokerError> {
        let found = self.object(Tenant(tenant.to_owned()), tenant_path(tenant)).await?;
        found.ok_or_else(|| BrokerError::new(BrokerErrorKind::NotFound, "Tenant doesn't exist"))
    }

    /// Finds the subscription on a topic or on each of its partitions. Where it is not stored, the result stands for a
    /// non-durable subscription, and never for a durable one that is created later. Fails with `SubscriptionNotFound` if it
    /// is deleted from a partition meanwhile.
    pub async fn subscription(&self, topic: &TopicName, name: &str) -> Result<FoundSubscription, BrokerError> {
        self.subscription_on(topic, &self.catalog.partitions_or_self(topic).await?, name).await
    }

    /// Like [`Self::subscription`], for some partitions or segments of `whole`.
    pub(crate) async fn subscription_on(
        &self,
        whole: &TopicName,
        topics: &[TopicName],
        name: &str,
    ) -> Result<FoundSubscription, BrokerError> {
        let parts = self.read_cursors(topics, name).await?;
        // After a pause between two reads, the later ones could be those of a successor.
        if parts.len() > 1 {
            let again = self.read_cursors(topics, name).await?;
            if parts.iter().zip(&again).any(|(first, second)| first.1 != Incarnation::NOT_STORED && first != second) {
                let message = format!("subscription `{name}` of {whole} has been deleted by another request");
                return Err(BrokerError::new(BrokerErrorKind::SubscriptionNotFound, message));
            }
        }
        self.confirm().await?;
        Ok(FoundSubscription { topic: whole.clone(), name: name.to_owned(), parts })
    }

    /// Returns whether a subscription of this name has been created on one of its topics since it was found.
    pub(crate) async fn has_successor(&self, subscription: &FoundSubscription) -> Result<bool, BrokerError> {
        let topics = Vec::from_iter(subscription.parts.iter().map(|(topic, _)| topic.clone()));
        let now = self.read_cursors(&topics, &subscription.name).await?;
        Ok(now.iter().zip(&subscription.parts).any(|((_, now), (_, before))| now > before))
    }

    async fn read_cursors(
        &self,
        topics: &[TopicName],
        name: &str,
    ) -> Result<Vec<(TopicName, Incarnation)>, BrokerError> {
        let read = async |topic: TopicName| {
            let node = self.read(&stored_list::cursor_path_of(&topic.managed_ledger_name(), name)).await?;
            Ok::<_, BrokerError>((topic, node.map_or(Incarnation::NOT_STORED, |node| node.stat.incarnation)))
        };
        let mut parts = Vec::new();
        for some in topics.chunks(CONCURRENT_READS) {
            parts.extend(try_join_all(Vec::from_iter(some.iter().cloned().map(&read))).await?);
        }
        Ok(parts)
    }

    /// A node without a value is merely the parent of others.
    async fn object<Name>(&self, name: Name, path: String) -> Result<Option<Found<Name>>, BrokerError> {
        let node = self.store().get(&path).await.map_err(|error| metadata_error(&path, error))?;
        let Some(node) = node.filter(|node| !node.value.is_empty()) else { return Ok(None) };
        self.confirm().await?;
        Ok(Some(self.named(name, path, node.stat.incarnation)))
    }

    fn named<Name>(&self, name: Name, path: String, incarnation: Incarnation) -> Found<Name> {
        Found { name, incarnation, guard: Guard::unconditional(self.store().clone()).while_exists(path, incarnation) }
    }

    async fn read(&self, path: &str) -> Result<Option<Node>, BrokerError> {
        match self.store().get(path).await {
            // No node can have such a path.
            Err(error) if error.is_invalid_path() => Ok(None),
            read => read.map_err(|error| metadata_error(path, error)),
        }
    }

    async fn confirm(&self) -> Result<(), BrokerError> {
        confirm(&self.within).await
    }

    fn store(&self) -> &Arc<dyn MetadataStore> {
        self.within.store()
    }
}

/// Like [`Guard::confirm`], with the error that clients get.
pub(crate) async fn confirm(guard: &Guard) -> Result<(), BrokerError> {
    guard.confirm().await.map_err(|error| metadata_error("/", error))
}
