//! Namespace deletion.
//!
//! The namespace is first marked as deleted, so that nothing new is created in it. Then each of its bundles is released
//! by its owner, and its metadata nodes are deleted last. Pulsar uses the same order. An interrupted deletion is
//! completed by whichever broker is asked next.

use broker_types::{BrokerError, BrokerErrorKind, Bundle, holds_broker_state, holds_tenant_state, is_system};
use policies::Policies;
use pulsar_proto::{Domain, NamespaceName, TopicName};

use crate::admin::TopicsMode;
use crate::deletion::Deleted;
use crate::finding::{Found, Tenant};
use crate::peer_brokers::peer_url;
use crate::serving::Broker;

impl Broker {
    /// Fails with `NotFound`, with `PreconditionFailed` while the namespace has topics other than system topics, or
    /// with `AlreadyExists` while a topic holds the brokers' state or has a legacy name that begins with the namespace's.
    pub async fn delete_namespace(&self, namespace: &Found<NamespaceName>) -> Result<(), BrokerError> {
        let check = || async {
            self.check_empty(namespace.name()).await?;
            self.check_no_broker_state(namespace.name()).await
        };
        check().await?;
        // A topic may be created just before the namespace is marked.
        self.mark_and_delete(namespace, check()).await
    }

    /// Like [`Self::delete_namespace`], but also deletes the topics of users, even those that are in use.
    pub async fn delete_namespace_with_topics(&self, namespace: &Found<NamespaceName>) -> Result<(), BrokerError> {
        self.check_no_broker_state(namespace.name()).await?;
        self.delete_namespace_with_state(namespace).await
    }

    /// Deletes the namespaces of a tenant that is about to be deleted, if all of them have only the state that brokers
    /// keep for this tenant. Otherwise it changes nothing.
    pub async fn delete_state_namespaces(&self, tenant: &Found<Tenant>) -> Result<(), BrokerError> {
        let Tenant(name) = tenant.name();
        if *name == self.config().kafka_metadata_tenant {
            return Ok(());
        }
        let finder = self.find().within(tenant.guard());
        let mut namespaces = Vec::new();
        for name in self.namespaces(name).await? {
            let Ok(name) = NamespaceName::parse(&name) else { return Ok(()) };
            let topics = self.all_topics(&name).await?;
            let is_disposable =
                |topic| holds_tenant_state(topic) || is_system(topic) && !holds_broker_state(topic, self.config());
            if !topics.iter().any(holds_tenant_state) || !topics.iter().all(is_disposable) {
                return Ok(());
            }
            namespaces.push(finder.namespace(&name).await?);
        }
        for namespace in &namespaces {
            self.mark_and_delete(namespace, self.check_empty(namespace.name())).await?;
        }
        Ok(())
    }

    /// Deletes a namespace with all that it has, including the brokers' state. Only a tenant's deletion may do that.
    pub async fn delete_namespace_with_state(&self, namespace: &Found<NamespaceName>) -> Result<(), BrokerError> {
        self.inner().tenancy.check_no_foreign_segments(namespace.name()).await?;
        // Topics are deleted while their policies can still be read. Clients may create some again until the mark.
        self.delete_topics(namespace, |topic| !is_system(topic)).await?;
        self.mark_and_delete(namespace, self.check_no_legacy_topic(namespace.name())).await
    }

    /// `check` runs when no topic can be created any more.
    async fn mark_and_delete(
        &self,
        found: &Found<NamespaceName>,
        check: impl Future<Output = Result<(), BrokerError>>,
    ) -> Result<(), BrokerError> {
        let namespace = found.name();
        let guard = found.guard();
        self.mark_deleted(found, true).await?;
        let cleared = async {
            check.await?;
            self.inner().tenancy.check_no_foreign_segments(namespace).await?;
            self.delete_topics(found, |_| true).await?;
            self.give_up_bundles(found).await?;
            self.inner().topic_schemas.delete_all(guard, namespace).await?;
            self.inner().packages.delete_all(guard, namespace).await?;
            self.delete_feature_state(guard, Deleted::Namespace(namespace)).await
        };
        if let Err(error) = cleared.await {
            self.mark_deleted(found, false).await?;
            return Err(error);
        }
        self.inner().tenancy.delete_namespace(guard, namespace).await?;
        // If too many namespaces wait, the orphans of this one stay. They cost only space.
        let _ = self.inner().deleted_namespaces.try_send(namespace.clone());
        Ok(())
    }

    async fn mark_deleted(&self, namespace: &Found<NamespaceName>, deleted: bool) -> Result<(), BrokerError> {
        let set_deleted = |policies: &mut Policies| {
            policies.deleted = deleted;
            Ok::<(), BrokerError>(())
        };
        self.update_namespace_in(namespace.guard(), namespace.name(), set_deleted).await
    }

    /// Returns the partitioned topics, and then the others and the partitions. System topics are included.
    async fn all_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let mut topics = Vec::new();
        for domain in [Domain::Persistent, Domain::NonPersistent] {
            topics.extend(self.partitioned_topics(domain, namespace).await?);
        }
        topics.extend(self.topics(namespace, TopicsMode::All, true).await?);
        topics.iter().map(|topic| parse(topic)).collect()
    }

    async fn check_no_broker_state(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let topics = self.all_topics(namespace).await?;
        let Some(topic) = topics.iter().find(|topic| holds_broker_state(topic, self.config())) else { return Ok(()) };
        let message = format!(
            "Cannot delete non empty namespace: {topic} holds the brokers' state. To discard that, delete the tenant, \
             or delete that topic with --force"
        );
        Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message))
    }

    async fn check_empty(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let topics = self.all_topics(namespace).await?;
        if !topics.iter().all(is_system) || !self.scalable().list(namespace, &[]).await?.is_empty() {
            let message = format!("namespace `{}` still has topics", namespace.as_str());
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        self.check_no_legacy_topic(namespace).await
    }

    async fn check_no_legacy_topic(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let Some(topic) = self.inner().tenancy.legacy_topic_below(namespace).await? else { return Ok(()) };
        let message = format!("namespace `{namespace}` holds the metadata of {topic}: delete that topic first");
        Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message))
    }

    async fn delete_topics(
        &self,
        found: &Found<NamespaceName>,
        is_chosen: fn(&TopicName) -> bool,
    ) -> Result<(), BrokerError> {
        let namespace = found.name();
        let finder = self.find().within(found.guard());
        Box::pin(self.scalable().delete_all(found)).await?;
        for domain in [Domain::Persistent, Domain::NonPersistent] {
            for topic in self.partitioned_topics(domain, namespace).await? {
                let topic = parse(&topic)?;
                if is_chosen(&topic) {
                    let deleted =
                        async { self.delete_partitioned_topic(&finder.partitioned(&topic).await?, true).await };
                    ignore_not_found(deleted.await)?;
                }
            }
        }
        for topic in self.topics(namespace, TopicsMode::All, true).await? {
            let topic = parse(&topic)?;
            if is_chosen(&topic) {
                ignore_not_found(self.delete_topic(&finder.topic(&topic).await?, true).await)?;
            }
        }
        Ok(())
    }

    async fn give_up_bundles(&self, found: &Found<NamespaceName>) -> Result<(), BrokerError> {
        let namespace = found.name();
        for bundle in self.inner().catalog.existing_namespace(namespace).await?.bundles.all(namespace.as_str()) {
            // A late release only makes the clients of a successor reconnect, so the request need not name the namespace.
            found.confirm().await?;
            self.inner().peers.retry_while_moving(|| self.give_up_bundle(namespace, &bundle)).await?;
        }
        Ok(())
    }

    async fn give_up_bundle(&self, namespace: &NamespaceName, bundle: &Bundle) -> Result<(), BrokerError> {
        let owners = &self.inner().owners;
        if let (Some(other), Some(peers)) = (owners.live_owner(bundle).await?, self.inner().peers.get()) {
            let url = peer_url(&**peers, &other.http_url, other.http_url_tls.as_deref())?;
            let released = peers.delete_bundle(url, namespace, &bundle.range()).await;
            // A broker refuses a bundle that it has just lost.
            if released.is_ok() || owners.live_owner(bundle).await?.is_some() {
                return released;
            }
        }
        self.inner().ownership.unload(bundle).await;
        Ok(())
    }

    /// Releases one bundle, given as `0xlow_0xhigh`, of a namespace that is being deleted. With `force` its topics are
    /// deleted too, except those that hold the brokers' state.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if the range is not a bundle or the bundle has no owner; `PreconditionFailed`
    /// while it has topics; `ServiceNotReady` if another broker owns it.
    pub async fn delete_bundle(&self, namespace: &NamespaceName, range: &str, force: bool) -> Result<(), BrokerError> {
        let bundle = self.inner().owners.own_bundle(namespace, range).await?;
        let finder = self.find().within(self.find().namespace(namespace).await?.guard());
        if !self.owned_bundles().contains(&bundle.to_string()) {
            let message = format!("Failed to find ownership for ServiceUnit:{bundle}");
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        for topic in self.topics(namespace, TopicsMode::All, true).await? {
            let topic = parse(&topic)?;
            match bundle.covers(&topic) {
                true if force && !holds_broker_state(&topic, self.config()) => {
                    ignore_not_found(self.delete_topic(&finder.topic(&topic).await?, true).await)?
                }
                true => {
                    let message = "Cannot delete non empty bundle";
                    return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
                }
                false => {}
            }
        }
        self.inner().ownership.unload(&bundle).await;
        Ok(())
    }
}

fn parse(topic: &str) -> Result<TopicName, BrokerError> {
    TopicName::parse(topic).map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()))
}

/// Treats `TopicNotFound` as success: a concurrent request may have deleted the topic first.
pub(crate) fn ignore_not_found(deleted: Result<(), BrokerError>) -> Result<(), BrokerError> {
    match deleted {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(()),
        deleted => deleted,
    }
}
