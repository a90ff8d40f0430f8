//! Admin operations of a broker: clusters, tenants, namespaces, topics and their statistics.
//!
//! Most of them pass straight through to the `tenancy` crate, which keeps the metadata. A bundle is a hash range of a
//! namespace's topics, and the unit that a broker owns.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, is_system};
use ledger::ErrorChain;
use managed_ledger::Position;
use packages::Packages;
use policies::{
    ClusterData, Effective, IsolationPolicy, LeaderBroker, LocalPolicies, PartitionedTopicMetadata, Policies,
    ResourceGroup, ResourceQuota, TenantInfo,
};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use tenancy::{BookieInfo, BookieRacks};
use topics::options::TopicFlag;
use topics::stats::{StatsDetail, TopicInternalStats, TopicStats};
use topics::{PropertyChanges, TopicRequest};

use crate::catalog::Creation;
use crate::input_limits::{check_property_key, check_topic_properties};
use crate::owners::not_ready;
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;

/// Selects which topics a list includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicsMode {
    Persistent,
    NonPersistent,
    All,
}

impl Broker {
    /// Returns the state of Pulsar's latest migration of the metadata to Oxia, as JSON.
    pub async fn metadata_migration(&self) -> Result<serde_json::Value, BrokerError> {
        let path = metadata::MIGRATION_STATE;
        let node =
            self.inner().storage.metadata.get(path).await.map_err(|error| tenancy::metadata_error(path, error))?;
        let state = node.and_then(|node| serde_json::from_slice(&node.value).ok());
        Ok(state.unwrap_or_else(|| serde_json::json!({"phase": "NOT_STARTED"})))
    }

    pub async fn clusters(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.clusters().await
    }

    pub async fn cluster(&self, cluster: &str) -> Result<Option<ClusterData>, BrokerError> {
        self.inner().tenancy.cluster(cluster).await
    }

    /// Fails with `AlreadyExists` if a cluster of that name exists.
    pub async fn create_cluster(&self, cluster: &str, data: ClusterData) -> Result<(), BrokerError> {
        self.inner().tenancy.create_cluster(cluster, &data).await
    }

    /// Updates a cluster by read-modify-write, retrying on a version conflict. Fails with `NotFound` if it does not
    /// exist.
    pub async fn update_cluster(
        &self,
        cluster: &str,
        change: impl FnMut(&mut ClusterData) + Send,
    ) -> Result<(), BrokerError> {
        self.inner().tenancy.update_cluster(cluster, change).await
    }

    /// Fails with `NotFound`, or with `PreconditionFailed` while the cluster has isolation policies or namespaces with
    /// legacy names (`tenant/cluster/namespace`).
    pub async fn delete_cluster(&self, cluster: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.delete_cluster(cluster).await
    }

    pub async fn resource_groups(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.resource_groups().await
    }

    pub async fn resource_group(&self, group: &str) -> Result<Option<ResourceGroup>, BrokerError> {
        self.inner().tenancy.resource_group(group).await
    }

    /// Creates a resource group, or updates the fields that are set in `given`.
    pub async fn set_resource_group(&self, group: &str, given: ResourceGroup) -> Result<(), BrokerError> {
        self.inner().tenancy.set_resource_group(group, given).await?;
        self.inner().followed.refresh_all().await;
        Ok(())
    }

    /// Fails with `NotFound`, or with `PreconditionFailed` while a namespace belongs to the group.
    pub async fn delete_resource_group(&self, group: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.delete_resource_group(group).await
    }

    /// Returns the effective quota of a bundle, or the default quota if `bundle` is `None`.
    pub async fn resource_quota(&self, bundle: Option<&Bundle>) -> Result<ResourceQuota, BrokerError> {
        self.inner().tenancy.resource_quota(bundle).await
    }

    /// Stores the quota of a bundle, or the default quota if `bundle` is `None`. A `quota` of `None` removes it.
    pub async fn set_resource_quota(
        &self,
        bundle: Option<&Bundle>,
        quota: Option<ResourceQuota>,
    ) -> Result<(), BrokerError> {
        self.inner().tenancy.set_resource_quota(bundle, quota).await
    }

    pub async fn tenants(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.tenants().await
    }

    pub async fn tenant(&self, tenant: &str) -> Result<Option<TenantInfo>, BrokerError> {
        self.inner().tenancy.tenant(tenant).await
    }

    /// Fails with `AlreadyExists`, with `TooManyRequests` beyond `maxTenants`, or with `InvalidArgument` for an invalid
    /// name or a list of clusters that is empty or names an unknown one.
    pub async fn create_tenant(&self, tenant: &str, info: TenantInfo) -> Result<(), BrokerError> {
        if self.is_authorization_enabled() && self.cluster_version().allows(cluster_version::Feature::TenantAudit) {
            self.inner().tenancy.start_audit(tenant).await?;
        }
        self.inner().tenancy.create_tenant(tenant, &info).await
    }

    /// Replaces an existing tenant. Fails with `NotFound`, or with `InvalidArgument` like [`Self::create_tenant`].
    pub async fn update_tenant(&self, tenant: &str, info: TenantInfo) -> Result<(), BrokerError> {
        self.inner().tenancy.update_tenant(tenant, &info).await
    }

    /// Lists a tenant's namespaces as `tenant/namespace`. Fails with `NotFound` if the tenant does not exist.
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.namespaces(tenant).await
    }

    /// Returns a namespace's policies, with the bundles that it has in this cluster.
    pub async fn namespace(&self, namespace: &NamespaceName) -> Result<Option<Policies>, BrokerError> {
        let known = self.inner().tenancy.namespace(namespace).await?;
        Ok(known.map(|known| Policies { bundles: Some(known.bundles.data()), ..known.policies.clone() }))
    }

    /// Fails with `NotFound` unless the namespace exists and is not being deleted. A deletion that starts later finds
    /// everything that was stored before this call.
    pub async fn check_namespace_not_deleted(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        self.inner().tenancy.check_not_deleted(namespace).await
    }

    /// Returns the package store, or `None` if package management is disabled.
    pub fn packages(&self) -> Option<&Packages> {
        self.config().packages.then_some(&self.inner().packages)
    }

    /// Creates a namespace, with default policies if `policies` is `None`.
    ///
    /// # Errors
    /// `NotFound` if the tenant does not exist; `AlreadyExists`; `TooManyRequests` beyond `maxNamespacesPerTenant`;
    /// `InvalidArgument` for bundles that do not cover the whole hash range.
    pub async fn create_namespace(
        &self,
        namespace: &NamespaceName,
        policies: Option<Policies>,
    ) -> Result<(), BrokerError> {
        self.inner().tenancy.create_namespace(namespace, policies).await
    }

    /// Updates the policies by read-modify-write, retrying on a version conflict, and waits until they are in effect on
    /// this broker. Fails with `NotFound` or the error of `change`.
    pub async fn update_namespace<E: From<BrokerError>>(
        &self,
        namespace: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), E> + Send,
    ) -> Result<(), E> {
        self.update_namespace_in(&*self.inner().storage.metadata, namespace, change).await
    }

    /// Like [`Self::update_namespace`], but writes to `store`, which may be the guard of a deletion.
    pub(crate) async fn update_namespace_in<E: From<BrokerError>>(
        &self,
        store: &dyn metadata::MetadataStore,
        namespace: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), E> + Send,
    ) -> Result<(), E> {
        self.inner().tenancy.update_namespace_in(store, namespace, change).await?;
        self.inner().followed.refresh(vec![namespace.clone()]).await;
        Ok(())
    }

    /// Lists the full names of a namespace's topics, sorted, with each partition as its own topic. Non-persistent
    /// topics are listed while they are open. Fails with `NotFound` if the namespace does not exist.
    pub async fn topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
        include_system_topics: bool,
    ) -> Result<Vec<String>, BrokerError> {
        let topics = self.unsorted_topics(namespace, mode).await?;
        let listed = topics.iter().filter(|topic| include_system_topics || !is_system(topic));
        let mut names: Vec<String> = listed.map(ToString::to_string).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Like [`Self::topics`], with the system topics and in no particular order.
    pub async fn unsorted_topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
    ) -> Result<Vec<TopicName>, BrokerError> {
        self.inner().catalog.unsorted_topics(namespace, mode).await
    }

    /// Lists a namespace's persistent topics in order, also during an outage. A partitioned one stands for its partitions.
    pub async fn whole_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        self.inner().tenancy.whole_topics(namespace).await
    }

    /// Lists the full base names of a namespace's partitioned topics, sorted.
    pub async fn partitioned_topics(
        &self,
        domain: Domain,
        namespace: &NamespaceName,
    ) -> Result<Vec<String>, BrokerError> {
        let topics = self.inner().tenancy.partitioned_topics(domain, namespace).await?;
        let mut names: Vec<String> = topics.iter().map(ToString::to_string).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the policies that would be in effect for a topic if it had no topic-level policies.
    pub async fn inherited_policies(&self, topic: &TopicName) -> Result<Effective, BrokerError> {
        let policies = self.inner().catalog.namespace_of(topic).await?.effective_policies(&self.settings().policies());
        Ok(if is_system(topic) { policies.of_system_topic() } else { policies })
    }

    /// Returns whether a topic of that name exists: partitioned, stored, open or scalable.
    pub async fn topic_exists(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let tenancy = &self.inner().tenancy;
        let may_be_scalable = topic.is_persistent() && !topic.is_partition() && !topic.is_segment();
        Ok(tenancy.partitioned(topic).await?.is_some()
            || self.inner().catalog.is_stored_or_open(topic).await?
            || may_be_scalable && tenancy.is_scalable(topic).await?)
    }

    /// Creates a non-partitioned topic. Fails with `AlreadyExists` if any topic has that name, or with `TopicNotFound`
    /// if the namespace does not exist.
    pub async fn create_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.inner().catalog.namespace_for_new_topic(topic).await?;
        self.check_topic_name_unused(topic).await?;
        let created = self.ask_topic(topic, Creation::Always, |reply| TopicRequest::Touch { reply }).await;
        if created.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::TopicNotFound) {
            // A scalable topic may have taken the name meanwhile.
            self.check_topic_name_unused(topic).await?;
        }
        created
    }

    /// Like [`Self::create_topic`], but asks the topic's owner if that is another broker.
    pub async fn create_topic_at_owner(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.at_owner(topic, || self.create_topic(topic), || ForwardedRequest::Create).await
    }

    /// Creates a persistent topic together with its `properties`, in one write. It fails like [`Self::create_topic`].
    ///
    /// A shadow topic must never be open as an ordinary one. Its cursors would get positions in a ledger that is newer
    /// than the source's, and the shadow would take everything before those for announced.
    pub async fn create_topic_with(
        &self,
        topic: &TopicName,
        properties: BTreeMap<String, String>,
    ) -> Result<(), BrokerError> {
        self.inner().catalog.namespace_for_new_topic(topic).await?;
        self.check_topic_name_unused(topic).await?;
        // Without the node, opening fails with the reason why the topic may not be created.
        let may_create = self.inner().router.grant(topic, Creation::Always).await?.create;
        if may_create && !self.inner().tenancy.create_stored(topic, properties).await? {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "This topic already exists"));
        }
        match self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Touch { reply }).await {
            // The topic exists, and its next owner opens it.
            Err(error) if may_create && error.kind == BrokerErrorKind::ServiceNotReady => Ok(()),
            opened => opened,
        }
    }

    /// Creates a persistent [disposable topic](TopicFlag::Disposable) on any broker, without opening it. It does
    /// nothing if the topic exists, or if its first producer would not create it.
    pub async fn create_disposable_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let catalog = &self.inner().catalog;
        let namespace = catalog.namespace_of(topic).await?;
        if catalog.auto_creation(&namespace) == (true, None)
            && topic.is_classic()
            && !catalog.is_taken_by_scalable(topic).await?
            && catalog.check_topic_limit(topic, &namespace).await.is_ok()
        {
            let created = (managed_ledger::CREATED_MS.to_owned(), runtime::clock::unix_ms().to_string());
            let properties = BTreeMap::from([TopicFlag::Disposable.to_property(), created]);
            self.inner().tenancy.create_stored(topic, properties).await?;
        }
        Ok(())
    }

    pub(super) async fn check_topic_name_unused(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if !topic.is_classic() {
            let message = format!("{topic} is not the name of a classic topic: use `hulse admin scalable-topics`");
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        if self.topic_exists(topic).await? {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "This topic already exists"));
        }
        Ok(())
    }

    /// Returns the user-defined properties of a topic. Fails with `TopicNotFound`, or with `NotAllowed` for a
    /// non-persistent topic.
    pub async fn topic_properties(&self, topic: &TopicName) -> Result<BTreeMap<String, String>, BrokerError> {
        if let Some(metadata) = self.partitioned_metadata(topic).await? {
            return Ok(metadata.properties.unwrap_or_default());
        }
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Properties { reply }).await
    }

    /// Sets topic properties, and removes those given without a value. The change is durable on return. Fails like
    /// [`Self::topic_properties`], or with `InvalidArgument` for a reserved key or too large a result.
    pub async fn change_topic_properties(
        &self,
        topic: &TopicName,
        changes: PropertyChanges,
    ) -> Result<(), BrokerError> {
        changes.iter().try_for_each(|(key, _)| check_property_key(key))?;
        if changes.iter().any(|(_, value)| value.is_some()) {
            let present = self.topic_properties(topic).await?;
            // A partitioned topic may have been given a reserved key before they were refused.
            let kept = present.iter().filter(|(key, _)| check_property_key(key).is_ok());
            let set = changes.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
            check_topic_properties(kept.chain(set).collect::<BTreeMap<_, _>>())?;
        }
        let change = |metadata: &mut PartitionedTopicMetadata| {
            let mut properties = metadata.properties.take().unwrap_or_default();
            for (key, value) in &changes {
                match value {
                    Some(value) => _ = properties.insert(key.clone(), value.clone()),
                    None => _ = properties.remove(key),
                }
            }
            metadata.properties = Some(properties);
        };
        if self.inner().tenancy.change_partitioned(topic, change).await?.is_some() {
            return Ok(());
        }
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::ChangeProperties { changes, reply }).await
    }

    /// Returns a topic's statistics, loading the topic if necessary. Fails with `TopicNotFound`.
    pub async fn topic_stats(&self, topic: &TopicName) -> Result<TopicStats, BrokerError> {
        self.topic_stats_with(topic, StatsDetail::default()).await
    }

    /// Like [`Self::topic_stats`], with a choice of how much detail to include.
    pub async fn topic_stats_with(&self, topic: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError> {
        self.at_owner(topic, || self.stats_here(topic, detail), || ForwardedRequest::Stats(detail)).await
    }

    async fn stats_here(&self, topic: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError> {
        let mut stats = *self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Stats { detail, reply }).await?;
        if detail.earliest_time && topic.is_persistent() {
            for (name, subscription) in stats.subscriptions.iter_mut().filter(|(_, one)| one.msg_backlog > 0) {
                subscription.earliest_msg_publish_time_in_backlog = self.first_publish_time(topic, name).await?;
            }
            let times = stats.subscriptions.values().map(|one| one.earliest_msg_publish_time_in_backlog);
            stats.earliest_msg_publish_time_in_backlogs = times.filter(|time| *time > 0).min().unwrap_or(0);
        }
        Ok(stats)
    }

    /// Returns the publish time of the subscription's first unacknowledged message in Unix milliseconds, or 0 if there
    /// is none any more.
    async fn first_publish_time(&self, topic: &TopicName, subscription: &str) -> Result<u64, BrokerError> {
        match self.peek(topic, subscription, 1).await {
            Ok(first) => {
                Ok(first.map_or(0, |message| message.broker_timestamp_ms.unwrap_or(message.metadata.publish_time)))
            }
            Err(error) if error.kind == BrokerErrorKind::SubscriptionNotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Returns the state of a topic's ledgers and cursors, asking the owning broker if necessary.
    pub async fn topic_internal_stats(&self, topic: &TopicName) -> Result<TopicInternalStats, BrokerError> {
        self.inner().router.topic_internal_stats(topic).await
    }

    /// Adds each ledger's metadata (the bookies that store it) to `stats`. Ledgers that were deleted in the meantime
    /// get none.
    pub async fn add_ledger_metadata(&self, stats: &mut TopicInternalStats) -> Result<(), BrokerError> {
        for ledger in &mut stats.ledgers {
            let found = self.inner().ledgers.metadata(Position::new(ledger.ledger_id, 0).ledger).await;
            let found =
                found.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, ErrorChain(&error).to_string()))?;
            ledger.metadata = found.map(|metadata| metadata.public_line());
        }
        Ok(())
    }

    /// Finds a bundle by its range. Fails with `NotFound` if the namespace does not exist, or with `InvalidArgument` if
    /// the range is not a bundle.
    pub async fn bundle(&self, namespace: &NamespaceName, range: &str) -> Result<Bundle, BrokerError> {
        self.inner().catalog.bundle(namespace, range).await
    }

    /// Returns the hash range of a topic's bundle as `0xlow_0xhigh`. Fails with `TopicNotFound` if the namespace does
    /// not exist.
    pub async fn bundle_of(&self, topic: &TopicName) -> Result<String, BrokerError> {
        self.inner().catalog.bundle_of(topic).await
    }

    /// Returns the bundles that this broker owns now, as `tenant/namespace/0xlow_0xhigh`, sorted.
    pub fn owned_bundles(&self) -> Vec<String> {
        self.inner().ownership.owned_bundles()
    }

    /// Lists the registered brokers as the `host:port` of their admin REST API.
    pub async fn brokers(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.brokers().await
    }

    /// Checks, without writing, that the metadata store accepts writes. Creating a topic and rolling over a ledger both
    /// need them.
    ///
    /// # Errors
    /// The error gives the reason: the disk is full, or the session or the store itself is lost.
    pub async fn check_metadata(&self) -> Result<(), BrokerError> {
        let checked = self.inner().registration.check_store().await;
        checked.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()))
    }

    /// Returns the id and admin REST URL of the leader broker, if one is elected.
    pub async fn leader(&self) -> Result<Option<LeaderBroker>, BrokerError> {
        self.inner().tenancy.leader().await
    }

    /// Returns the racks that operators have assigned to bookies. They determine the placement of new ledgers.
    pub async fn racks(&self) -> Result<BookieRacks, BrokerError> {
        self.inner().tenancy.racks().await
    }

    /// Assigns a bookie to a group, and removes it from any other group.
    pub async fn set_rack(&self, bookie: &str, group: &str, info: BookieInfo) -> Result<(), BrokerError> {
        self.inner().tenancy.set_rack(bookie, Some((group, info))).await.map(drop)
    }

    /// Removes a bookie's rack assignment. Returns false if it had none.
    pub async fn remove_rack(&self, bookie: &str) -> Result<bool, BrokerError> {
        self.inner().tenancy.set_rack(bookie, None).await
    }

    /// Returns the policies that apply to a namespace in this cluster only. Fails with `NotFound` if the namespace
    /// does not exist.
    pub async fn local_policies(&self, namespace: &NamespaceName) -> Result<LocalPolicies, BrokerError> {
        Ok(self.inner().catalog.existing_namespace(namespace).await?.local.clone())
    }

    /// Updates the local policies by read-modify-write, retrying on a version conflict. Fails with `NotFound` if the
    /// namespace does not exist.
    pub async fn update_local_policies(
        &self,
        namespace: &NamespaceName,
        change: impl Fn(&mut LocalPolicies) + Sync,
    ) -> Result<(), BrokerError> {
        self.inner().catalog.existing_namespace(namespace).await?;
        let change = |local: &mut LocalPolicies| {
            change(local);
            Ok(())
        };
        self.inner().tenancy.update_local_policies(namespace, &change).await?;
        self.inner().followed.refresh(vec![namespace.clone()]).await;
        Ok(())
    }

    /// Stores an isolation policy and unloads the namespaces in its unload scope. Fails with `InvalidArgument` if the
    /// policy is invalid.
    pub async fn set_isolation_policy(
        &self,
        cluster: &str,
        name: &str,
        policy: &IsolationPolicy,
    ) -> Result<(), BrokerError> {
        let moved = self.inner().placement.store_isolation_policy(cluster, name, policy).await?;
        let mut not_unloaded = Vec::new();
        for namespace in &moved {
            let failed = self
                .inner()
                .bundle_moves
                .unload_namespace(namespace)
                .await
                .err()
                .filter(|error| error.kind != BrokerErrorKind::NotFound);
            not_unloaded.extend(failed.map(|error| format!("{namespace} ({error})")));
        }
        if not_unloaded.is_empty() {
            return Ok(());
        }
        Err(not_ready(format!(
            "the policy is stored, but these namespaces have yet to be unloaded: {}",
            not_unloaded.join(", ")
        )))
    }

    /// Returns the policies that are in effect for the topic.
    pub async fn effective_policies(&self, topic: &TopicName) -> Result<Arc<Effective>, BrokerError> {
        self.inner().followed.effective_policies(topic).await
    }
}
