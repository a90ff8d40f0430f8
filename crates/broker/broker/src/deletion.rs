//! Deletes topics and tenants together with what other features keep about them. Namespaces use the same steps.
//!
//! **Invariant:** the node that makes a name exist is deleted after everything else that is found by that name. So an
//! interrupted deletion can be repeated, and a successor of the same name inherits nothing. Each step goes through the
//! [`Guard`] of that node, so one that comes late changes nothing of a successor.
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

use broker_types::{BrokerError, BrokerErrorKind, is_system, partitioned_path};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use managed_ledger::discarding::Reason;
use managed_ledger::stored_list;
use metadata::{Guard, Incarnation, MetadataError, MetadataStore};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::TaskKind;
use tenancy::unless_superseded;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use topics::{ClosedTopic, InactiveTopicDeletion, TopicRequest};
use tracing::warn;

use crate::finding::{Found, FoundSubscription, Partitioned, Tenant};
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;

pub use self::disposable::DisposableSweep;
pub(crate) use self::ledgers::{delete_leftover_ledgers, finish_recorded_deletions};
pub use self::notices::{DELETED_TENANTS, DeletedTenant, DeletedUser, Deletion, Deletions, DeletionsOf};
pub(crate) use self::notices::{is_tenant_pending, post_deleted_tenant, post_deleted_user};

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

/// Deletes a feature's nodes about something. It must be idempotent, and work while the feature is switched off. The
/// store is the [`Guard`] of the deletion.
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
    pub async fn delete_tenant(&self, tenant: &Found<Tenant>) -> Result<(), BrokerError> {
        let Tenant(name) = tenant.name();
        if self.namespaces(name).await?.is_empty() {
            self.delete_feature_state(tenant.guard(), Deleted::Tenant(name)).await?;
            self.roles().remove_homes_in(tenant).await?;
            self.inner().tenancy.delete_empty_parents(name).await?;
        }
        self.inner().tenancy.delete_tenant(tenant.guard(), name).await
    }

    /// Fails with `TopicNotFound`, or with `PreconditionFailed` if the topic has producers or consumers and `force` is
    /// not set.
    pub async fn delete_topic(&self, topic: &Found<TopicName>, force: bool) -> Result<(), BrokerError> {
        self.discard_topic(topic, force, Reason::Requested).await
    }

    /// Like [`Self::delete_topic`], for a reason that the topic may refuse.
    pub async fn discard_topic(
        &self,
        topic: &Found<TopicName>,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        self.discard_topic_with(topic, None, force, reason).await
    }

    /// Like [`Self::discard_topic`]. With a `subscription`, it fails with `SubscriptionNotFound` unless that one is still
    /// as it was found, because a topic that has outlived it may serve its successor.
    pub async fn discard_topic_with(
        &self,
        topic: &Found<TopicName>,
        subscription: Option<&FoundSubscription>,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let with = || subscription.map(FoundSubscription::single);
        let incarnation = topic.incarnation();
        let request = || ForwardedRequest::Delete { incarnation, subscription: with(), force, reason: reason.kind() };
        let deleted = self.at_owner(topic.name(), || self.delete_here(topic, with(), force, reason), request).await;
        topic.unless_gone(topic.name(), deleted).await
    }

    async fn delete_here(
        &self,
        topic: &Found<TopicName>,
        subscription: Option<(String, Incarnation)>,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let broker = self.clone();
        let found = topic.clone();
        let (reply, answer) = oneshot::channel();
        // The task goes on if the caller is dropped, and ends with its shard at the latest.
        self.inner().shards.spawn_beside(topic.name(), TaskKind::Critical("topic deletion"), move || async move {
            let deleted = async {
                let ask = |reply| TopicRequest::Delete { subscription, force, reason, reply };
                let closed = broker.inner().router.ask_found_topic(&found, ask).await?;
                broker.delete_closed(found.name(), closed, Deleted::Topic(found.name())).await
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
            let whole = broker.deletable_whole(&topic, &closed).await;
            broker.discards().add(permit, &contents);
            if let Err(error) = broker.delete_closed(&topic, closed, Deleted::InactiveTopic(&topic)).await {
                tracing::info!(%topic, %error, "cannot delete the inactive topic: it stays");
            } else if let Some(whole) = whole
                && let Err(error) = unless_superseded(broker.delete_if_without_partitions(&whole).await)
            {
                tracing::info!(%topic, %error, "cannot delete the partitioned topic of the inactive partition");
            }
        };
        stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(CONCURRENT_DELETIONS, delete).await;
    }

    /// Returns the partitioned topic of an inactive partition, if the settings ask for it to go with its last one.
    async fn deletable_whole(&self, partition: &TopicName, closed: &ClosedTopic) -> Option<Found<Partitioned>> {
        if !self.config().deletes_inactive_partitioned_topics || !partition.is_partition() || !partition.is_persistent()
        {
            return None;
        }
        let finder = self.find().within(&self.guard_of_closed(partition, closed));
        finder.partitioned(&partition.partitioned_topic()).await.ok()
    }

    /// Deletes a partitioned topic if no partition is left. It is marked first, so that no client creates one meanwhile.
    async fn delete_if_without_partitions(&self, found: &Found<Partitioned>) -> Result<(), BrokerError> {
        let Partitioned(topic) = found.name();
        let tenancy = &self.inner().tenancy;
        let Some(metadata) = tenancy.partitioned(topic).await? else { return Ok(()) };
        if self.is_any_stored(&self.partition_names(topic, metadata.partitions)?).await? {
            return Ok(());
        }
        let marked = tenancy.change_partitioned_in(found.guard(), topic, |metadata| metadata.deleted = true).await?;
        let Some(metadata) = marked else { return Ok(()) };
        let deleted = async {
            let partitions = self.partition_names(topic, metadata.partitions)?;
            for partition in &partitions {
                tenancy.delete_partition_placeholder(found.guard(), partition, None).await?;
            }
            if self.is_any_stored(&partitions).await? {
                return Ok(false);
            }
            self.delete_marked(found, Deleted::InactiveTopic(topic)).await.map(|()| true)
        };
        let deleted = deleted.await;
        // Nobody would repeat this deletion, so the topic must not stay marked.
        if !matches!(deleted, Ok(true)) {
            tenancy.undelete_partitioned(found.guard(), topic).await?;
        }
        deleted.map(drop)
    }

    /// Takes the last steps of the deletion of a partitioned topic, whose partitions are gone.
    pub(crate) async fn delete_marked(
        &self,
        found: &Found<Partitioned>,
        deleted: Deleted<'_>,
    ) -> Result<(), BrokerError> {
        let Partitioned(topic) = found.name();
        // Since the mark, a client may have created a non-partitioned topic of this name. The schema and policies then
        // belong to that topic.
        if !self.inner().catalog.is_stored_or_open(topic).await? {
            let guard = &found.guard().clone().while_absent(stored_list::path_of(&topic.managed_ledger_name()));
            unless_superseded(self.delete_feature_state(guard, deleted).await)?;
            unless_superseded(self.delete_own_schema(guard, topic).await)?;
            self.drop_topic_policies_or_warn(guard, topic).await;
        }
        self.inner().tenancy.delete_partitioned(found.guard(), topic).await
    }

    /// Returns a guard that holds until another broker opens or deletes the topic. A non-persistent topic has no node,
    /// so its guard always holds.
    fn guard_of_closed(&self, topic: &TopicName, closed: &ClosedTopic) -> Guard {
        let guard = Guard::unconditional(self.inner().storage.metadata.clone());
        match closed.revision {
            Some(revision) => guard.while_unchanged(stored_list::path_of(&topic.managed_ledger_name()), revision),
            None => guard,
        }
    }

    /// Returns a guard that holds while no topic has this name, with or without partitions.
    fn guard_of_unused_name(&self, topic: &TopicName) -> Guard {
        Guard::unconditional(self.inner().storage.metadata.clone())
            .while_absent(partitioned_path(topic))
            .while_absent(stored_list::path_of(&topic.managed_ledger_name()))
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
        let guard = self.guard_of_closed(topic, &closed);
        let records = ledgers::record(storage, topic, &closed).await?;
        let delete_state = async {
            self.delete_feature_state(&guard, deleted).await?;
            // The partitions of a topic share one schema and one set of policies, which are deleted after the last one.
            if topic.is_partition() || topic.is_segment() {
                return Ok(false);
            }
            self.delete_own_schema(&guard, topic).await?;
            let dropped = timeout(POLICIES_TIMEOUT, self.drop_grants_and_policies(&guard, topic)).await;
            Ok::<_, BrokerError>(!matches!(dropped, Ok(Ok(()))))
        };
        let has_policies = match delete_state.await {
            Err(error) if error.kind == BrokerErrorKind::NotFound => return Err(opened_elsewhere(topic)),
            has_policies => has_policies?,
        };
        closed.delete().await?;
        for record in records {
            ledgers::forget(storage, &record).await;
        }
        // Deleting policies is a write to a topic, which a full disk refuses until some data is gone.
        if has_policies {
            self.drop_topic_policies_or_warn(&self.guard_of_unused_name(topic), topic).await;
        }
        Ok(())
    }

    /// A non-persistent topic shares its schema with the persistent one of its name, whose messages still need it.
    /// So does a classic topic with a scalable one.
    async fn delete_own_schema(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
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
        self.inner().topic_schemas.delete_with_topic(guard, topic).await
    }

    async fn drop_grants_and_policies(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        // A migrated topic has passed them on.
        if topic.is_persistent() && self.inner().tenancy.is_scalable(topic).await? {
            return Ok(());
        }
        self.drop_grants(guard, topic).await?;
        self.inner().topic_policy_store.drop_topic_policies(guard, topic).await
    }

    async fn drop_topic_policies_or_warn(&self, guard: &Guard, topic: &TopicName) {
        if let Err(error) = self.drop_grants_and_policies(guard, topic).await
            && !guard.has_ended().await
        {
            warn!(%topic, %error, "cannot delete the policies of a deleted topic: a new topic of the same name will inherit them");
        }
    }

    /// Deletes the nodes of all features, and leaves a durable notice for those that keep their state elsewhere.
    pub(crate) async fn delete_feature_state(&self, guard: &Guard, deleted: Deleted<'_>) -> Result<(), BrokerError> {
        let features = self.inner().delete_nodes.lock().clone();
        for delete_nodes in features {
            match delete_nodes(guard, deleted).await {
                // No node can have such a path.
                Ok(()) | Err(MetadataError::InvalidPath { .. }) => {}
                Err(error) => return Err(store_failed(error)),
            }
        }
        match deleted {
            Deleted::Topic(topic) if !topic.is_partition() && !topic.is_segment() && !is_system(topic) => {
                notices::post(guard, topic.as_str(), &[DeletionsOf::TopicsAndNamespaces]).await
            }
            Deleted::Namespace(name) => {
                notices::post(guard, name.as_str(), &[DeletionsOf::TopicsAndNamespaces, DeletionsOf::Namespaces]).await
            }
            Deleted::Topic(_) | Deleted::InactiveTopic(_) | Deleted::Tenant(_) => Ok(()),
        }
    }
}

fn opened_elsewhere(topic: &TopicName) -> BrokerError {
    let message = format!("cannot delete topic {topic}: another broker has opened it, so try again");
    BrokerError::new(BrokerErrorKind::Metadata, message)
}

fn store_failed(error: MetadataError) -> BrokerError {
    let kind = if error.is_superseded() { BrokerErrorKind::NotFound } else { BrokerErrorKind::Metadata };
    BrokerError::new(kind, format!("cannot use the metadata of a deletion: {error}"))
}
