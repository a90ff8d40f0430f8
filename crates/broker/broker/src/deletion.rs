//! Deletes topics and tenants together with what other features keep about them. Namespaces use the same steps.
//!
//! **Invariant:** the node that makes a name exist is deleted after everything else that is found by that name. So an
//! interrupted deletion can be repeated, and a successor of the same name inherits nothing.
//!
//! | A feature keeps its state in | It uses |
//! |---|---|
//! | nodes of the metadata store | [`DeleteNodes`], which the deleting broker calls |
//! | a log that one broker owns, which may be down | [`Deletions`], which it reads before it uses that state |

mod configured;
mod disposable;
mod ledgers;
mod notices;

use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use managed_ledger::discarding::Reason;
use metadata::{MetadataError, MetadataStore};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::TaskKind;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use topics::{ClosedTopic, InactiveTopicDeletion, TopicRequest};
use tracing::warn;

use crate::catalog::Creation;
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;

pub use self::disposable::DisposableSweep;
pub(crate) use self::ledgers::{delete_leftover_ledgers, finish_recorded_deletions};
pub use self::notices::{Deletion, Deletions, DeletionsOf};

/// The number of inactive topics that are deleted at once.
const CONCURRENT_DELETIONS: usize = 256;

/// How long the deletion of a topic's data waits for that of its policies.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(5);

/// What is being deleted. Its own node still exists.
#[derive(Clone, Copy, Debug)]
pub enum Deleted<'a> {
    /// A topic or partition. A partitioned topic follows its partitions.
    Topic(&'a TopicName),
    /// A topic or partition that nobody has asked to delete. What clients have declared or retained must stay.
    InactiveTopic(&'a TopicName),
    Namespace(&'a NamespaceName),
    Tenant(&'a str),
}

/// Deletes a feature's nodes about something. It must be idempotent, and work while the feature is switched off.
pub type DeleteNodes = for<'a> fn(&'a dyn MetadataStore, Deleted<'a>) -> DeletingNodes<'a>;

/// The result of a [`DeleteNodes`].
pub type DeletingNodes<'a> = BoxFuture<'a, Result<(), MetadataError>>;

impl Broker {
    /// Has a function called in every deletion that this broker performs.
    pub fn on_deletion(&self, delete_nodes: DeleteNodes) {
        self.inner().delete_nodes.lock().push(delete_nodes);
    }

    /// Calls [`Deletions::follow`] with the broker's metadata store.
    pub async fn deletions(&self, reader: &str, of: DeletionsOf) -> Result<Deletions, BrokerError> {
        Deletions::follow(self.inner().storage.metadata.clone(), reader, of).await
    }

    /// Fails with `NotFound`, or with `PreconditionFailed` while the tenant has namespaces.
    pub async fn delete_tenant(&self, tenant: &str) -> Result<(), BrokerError> {
        if self.namespaces(tenant).await?.is_empty() {
            self.delete_feature_state(Deleted::Tenant(tenant)).await?;
            self.roles().remove_homes_in(tenant).await?;
            self.inner().tenancy.delete_empty_parents(tenant).await?;
        }
        self.inner().tenancy.delete_tenant(tenant).await
    }

    /// Fails with `TopicNotFound`, or with `PreconditionFailed` if the topic has producers or consumers and `force` is
    /// not set.
    pub async fn delete_topic(&self, topic: &TopicName, force: bool) -> Result<(), BrokerError> {
        self.discard_topic(topic, force, Reason::Requested).await
    }

    /// Like [`Self::delete_topic`], for a reason that the topic may refuse.
    pub async fn discard_topic(&self, topic: &TopicName, force: bool, reason: Reason) -> Result<(), BrokerError> {
        let request = || ForwardedRequest::Delete { force, reason: reason.kind() };
        self.at_owner(topic, || self.delete_here(topic, force, reason), request).await
    }

    async fn delete_here(&self, topic: &TopicName, force: bool, reason: Reason) -> Result<(), BrokerError> {
        let (broker, name, (reply, answer)) = (self.clone(), topic.clone(), oneshot::channel());
        // The task goes on if the caller is dropped, and ends with its shard at the latest.
        self.inner().shards.spawn_beside(topic, TaskKind::Critical("topic deletion"), move || async move {
            let deleted = async {
                let ask = |reply| TopicRequest::Delete { force, reason, reply };
                let closed = broker.ask_topic(&name, Creation::Never, ask).await?;
                broker.delete_closed(&name, closed, Deleted::Topic(&name)).await
            };
            drop(reply.send(deleted.await));
        });
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Deletes the topics that the shards close for inactivity.
    pub(crate) async fn delete_inactive_topics(self, mut queue: mpsc::Receiver<InactiveTopicDeletion>) {
        let broker = &self;
        let delete = |InactiveTopicDeletion { topic, closed, permit, contents, has_properties }| async move {
            let Ok(Ok(closed)) = closed.await else { return };
            match Box::pin(configured::protection(broker, &topic, has_properties)).await {
                Ok(None) => tracing::info!(%topic, "deleting the inactive topic"),
                Ok(Some(because)) => return tracing::info!(%topic, because, "the inactive topic is closed, and stays"),
                Err(error) => return tracing::info!(%topic, %error, "cannot delete the inactive topic: it stays"),
            }
            broker.discards().add(permit, &contents);
            if let Err(error) = broker.delete_closed(&topic, closed, Deleted::InactiveTopic(&topic)).await {
                tracing::info!(%topic, %error, "cannot delete the inactive topic: it stays");
            } else if let Err(error) = broker.delete_if_without_partitions(&topic).await {
                tracing::info!(%topic, %error, "cannot delete the partitioned topic of the inactive partition");
            }
        };
        stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(CONCURRENT_DELETIONS, delete).await;
    }

    /// Deletes the partitioned topic of a deleted partition, if the settings ask for it and no other partition is left.
    ///
    /// Against the rule of this module, the name goes first: a partition that a client creates meanwhile must keep its
    /// schema and its retention.
    async fn delete_if_without_partitions(&self, partition: &TopicName) -> Result<(), BrokerError> {
        if !self.config().deletes_inactive_partitioned_topics || !partition.is_partition() || !partition.is_persistent()
        {
            return Ok(());
        }
        let (topic, tenancy) = (partition.partitioned_topic(), &self.inner().tenancy);
        let Some(metadata) = tenancy.partitioned(&topic).await? else { return Ok(()) };
        let mut names = self.partition_names(&topic, metadata.partitions)?;
        if self.is_any_stored(&names).await? {
            return Ok(());
        }
        tenancy.delete_partitioned(&topic).await?;
        if !matches!(self.is_any_stored(&names).await, Ok(false)) {
            return tenancy.create_partitioned(&topic, &metadata).await.map(drop);
        }
        for partition in &names {
            tenancy.delete_partition_placeholder(partition, None).await?;
        }
        names.push(topic.clone());
        if !self.is_any_stored(&names).await? && tenancy.partitioned(&topic).await?.is_none() {
            self.delete_feature_state(Deleted::InactiveTopic(&topic)).await?;
            self.delete_own_schema(&topic).await?;
            self.drop_topic_policies_or_warn(&topic).await;
        }
        Ok(())
    }

    pub(crate) async fn is_any_stored(&self, topics: &[TopicName]) -> Result<bool, BrokerError> {
        for topic in topics {
            if self.inner().tenancy.managed_ledger_exists(topic).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn delete_closed(
        &self,
        topic: &TopicName,
        closed: ClosedTopic,
        deleted: Deleted<'_>,
    ) -> Result<(), BrokerError> {
        let storage = &self.inner().storage;
        let records = ledgers::record(storage, topic, &closed).await?;
        self.delete_feature_state(deleted).await?;
        // The partitions of a topic share one schema and one set of policies, which are deleted after the last one.
        let mut has_policies = false;
        if !topic.is_partition() && !topic.is_segment() {
            self.delete_own_schema(topic).await?;
            has_policies = !matches!(timeout(POLICIES_TIMEOUT, self.drop_grants_and_policies(topic)).await, Ok(Ok(())));
        }
        closed.delete().await?;
        for record in records {
            ledgers::forget(storage, &record).await;
        }
        // Deleting policies is a write to a topic, which a full disk refuses until some data is gone.
        if has_policies {
            self.drop_topic_policies_or_warn(topic).await;
        }
        Ok(())
    }

    /// A non-persistent topic shares its schema with the persistent one of its name, whose messages still need it.
    /// So does a classic topic with a scalable one.
    pub(crate) async fn delete_own_schema(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if !topic.is_persistent()
            && let Ok(stored) = TopicName::of(Domain::Persistent, &topic.namespace(), topic.local_name())
            && (self.inner().catalog.is_stored_or_open(&stored).await?
                || self.partitioned_metadata(&stored).await?.is_some())
        {
            return Ok(());
        }
        if self.inner().tenancy.is_scalable(topic).await? {
            return Ok(());
        }
        self.inner().topic_schemas.delete_schema(topic, true).await.map(drop)
    }

    async fn drop_grants_and_policies(&self, topic: &TopicName) -> Result<(), BrokerError> {
        // A migrated topic has passed them on.
        if topic.is_persistent() && self.inner().tenancy.is_scalable(topic).await? {
            return Ok(());
        }
        self.drop_grants(topic).await?;
        self.inner().topic_policy_store.drop_topic_policies(topic).await
    }

    pub(crate) async fn drop_topic_policies_or_warn(&self, topic: &TopicName) {
        if let Err(error) = self.drop_grants_and_policies(topic).await {
            warn!(%topic, %error, "cannot delete the policies of a deleted topic: a new topic of the same name will inherit them");
        }
    }

    /// Deletes the nodes of all features, and leaves a durable notice for those that keep their state elsewhere.
    pub(crate) async fn delete_feature_state(&self, deleted: Deleted<'_>) -> Result<(), BrokerError> {
        let store = &*self.inner().storage.metadata;
        let features = self.inner().delete_nodes.lock().clone();
        for delete_nodes in features {
            match delete_nodes(store, deleted).await {
                // No node can have such a path.
                Ok(()) | Err(MetadataError::InvalidPath { .. }) => {}
                Err(error) => return Err(store_failed(error)),
            }
        }
        match deleted {
            Deleted::Topic(topic) if !topic.is_partition() && !topic.is_segment() && !is_system(topic) => {
                notices::post(store, topic.as_str(), &[DeletionsOf::TopicsAndNamespaces]).await
            }
            Deleted::Namespace(name) => {
                notices::post(store, name.as_str(), &[DeletionsOf::TopicsAndNamespaces, DeletionsOf::Namespaces]).await
            }
            Deleted::Topic(_) | Deleted::InactiveTopic(_) | Deleted::Tenant(_) => Ok(()),
        }
    }
}

fn store_failed(error: MetadataError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, format!("cannot use the metadata of a deletion: {error}"))
}
