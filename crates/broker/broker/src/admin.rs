//! What the admin doors ask of a broker: tenants, namespaces, topics and their numbers.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{
    BrokerError, BrokerErrorKind, Bundle, Namespace, is_coordinator_log, is_pending_ack_log, is_system,
};
use ledger::Chain;
use managed_ledger::Position;
use packages::Packages;
use policies::{
    ClusterData, Effective, LeaderBroker, PartitionedTopicMetadata, Policies, ResourceGroup, ResourceQuota, TenantInfo,
};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use tenancy::{BookieInfo, BookieRacks};
use topics::stats::{StatsDetail, TopicInternalStats, TopicStats};
use topics::{PropertyChanges, TopicRequest};

use crate::neighbours::{Errand, asked_at};
use crate::serving::{Broker, Creation};

/// Which topics a list holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicsMode {
    Persistent,
    NonPersistent,
    All,
}

impl Broker {
    pub async fn clusters(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.clusters().await
    }

    pub async fn cluster(&self, cluster: &str) -> Result<Option<ClusterData>, BrokerError> {
        self.inner().tenancy.cluster(cluster).await
    }

    /// `AlreadyExists` when there is one of that name.
    pub async fn create_cluster(&self, cluster: &str, data: ClusterData) -> Result<(), BrokerError> {
        self.inner().tenancy.create_cluster(cluster, &data).await
    }

    /// Reads, changes and writes (again when somebody else was faster). `NotFound`.
    pub async fn update_cluster(
        &self,
        cluster: &str,
        change: impl FnMut(&mut ClusterData) + Send,
    ) -> Result<(), BrokerError> {
        self.inner().tenancy.update_cluster(cluster, change).await
    }

    /// `NotFound`; `PreconditionFailed` while namespaces of the old form name it.
    pub async fn delete_cluster(&self, cluster: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.delete_cluster(cluster).await
    }

    pub async fn resource_groups(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.resource_groups().await
    }

    pub async fn resource_group(&self, group: &str) -> Result<Option<ResourceGroup>, BrokerError> {
        self.inner().tenancy.resource_group(group).await
    }

    /// Creates it, or changes what is given of it.
    pub async fn set_resource_group(&self, group: &str, given: ResourceGroup) -> Result<(), BrokerError> {
        self.inner().tenancy.set_resource_group(group, given).await
    }

    /// `NotFound`; `PreconditionFailed` while a namespace is in it.
    pub async fn delete_resource_group(&self, group: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.delete_resource_group(group).await
    }

    /// The one that holds for a bundle, or (`None`) for all without their own.
    pub async fn resource_quota(&self, bundle: Option<&Bundle>) -> Result<ResourceQuota, BrokerError> {
        self.inner().tenancy.resource_quota(bundle).await
    }

    /// Without a quota it is removed.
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

    /// `AlreadyExists`; `TooManyRequests` beyond `maxTenants`; `InvalidArgument` for a bad name, no clusters or an unknown
    /// one.
    pub async fn create_tenant(&self, tenant: &str, info: TenantInfo) -> Result<(), BrokerError> {
        self.inner().tenancy.create_tenant(tenant, &info).await
    }

    pub async fn update_tenant(&self, tenant: &str, info: TenantInfo) -> Result<(), BrokerError> {
        self.inner().tenancy.update_tenant(tenant, &info).await
    }

    /// `NotFound`; `PreconditionFailed` while it has namespaces.
    pub async fn delete_tenant(&self, tenant: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.delete_tenant(tenant).await
    }

    /// Names as `tenant/namespace`; `NotFound` without the tenant.
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.namespaces(tenant).await
    }

    /// With the bundles that it has in this cluster.
    pub async fn namespace(&self, namespace: &NamespaceName) -> Result<Option<Policies>, BrokerError> {
        let known = self.inner().tenancy.namespace(namespace).await?;
        Ok(known.map(|known| Policies { bundles: Some(known.bundles.data()), ..known.policies.clone() }))
    }

    /// `NotFound` unless the namespace is there and not being deleted. A deletion that begins later finds what was stored before this call.
    pub async fn check_namespace_stays(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        self.inner().tenancy.check_staying(namespace).await
    }

    /// `None`: they are switched off.
    pub fn packages(&self) -> Option<&Packages> {
        self.config().packages.then_some(&self.inner().packages)
    }

    /// `NotFound` without the tenant; `AlreadyExists`; `TooManyRequests` beyond `maxNamespacesPerTenant`; `InvalidArgument`
    /// for bundles that do not cover everything. `None`: default policies.
    pub async fn create_namespace(
        &self,
        namespace: &NamespaceName,
        policies: Option<Policies>,
    ) -> Result<(), BrokerError> {
        self.inner().tenancy.create_namespace(namespace, policies).await
    }

    /// Reads, changes and writes policies (again when somebody else was faster). `NotFound`, or the refusal of `change`.
    pub async fn update_namespace<E: From<BrokerError>>(
        &self,
        namespace: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), E> + Send,
    ) -> Result<(), E> {
        self.inner().tenancy.update_namespace(namespace, change).await
    }

    /// Full names, partitions one by one, sorted; non-persistent ones while they are open. `NotFound` without the namespace.
    pub async fn topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
        include_system_topics: bool,
    ) -> Result<Vec<String>, BrokerError> {
        let tenancy = &self.inner().tenancy;
        let Some(known) = tenancy.namespace(namespace).await? else {
            let message = format!("Namespace not found: {}", namespace.as_str());
            return Err(BrokerError::new(BrokerErrorKind::NotFound, message));
        };
        let mut topics = Vec::new();
        if mode != TopicsMode::NonPersistent {
            topics.extend(tenancy.persistent_topics(namespace).await?);
        }
        if mode != TopicsMode::Persistent {
            topics.extend(self.passing_topics(namespace).await);
        }
        // What is done to all topics of a namespace must not be done to logs of transactions, unless it is their deletion.
        topics.retain(|topic| known.policies.deleted || !is_pending_ack_log(topic) && !is_coordinator_log(topic));
        let shown = topics.iter().filter(|topic| include_system_topics || !is_system(topic));
        let mut names: Vec<String> = shown.map(ToString::to_string).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Full base names, sorted.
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

    /// What would be in force for a topic without any policies of its own.
    pub async fn inherited_policies(&self, topic: &TopicName) -> Result<Effective, BrokerError> {
        let policies = self.namespace_of(topic).await?.in_force(&self.settings().policies());
        Ok(if is_system(topic) { policies.of_system_topic() } else { policies })
    }

    /// Whether there is a topic of that name: partitioned, or with something stored.
    pub async fn topic_exists(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let tenancy = &self.inner().tenancy;
        Ok(tenancy.partitioned(topic).await?.is_some() || self.is_stored_or_open(topic).await?)
    }

    /// `AlreadyExists` when there is any topic of that name; `TopicNotFound` without the namespace.
    pub async fn create_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.growing_namespace_of(topic).await?;
        self.check_free(topic).await?;
        self.ask_topic(topic, Creation::Always, |reply| TopicRequest::Touch { reply }).await
    }

    pub(super) async fn check_free(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if self.topic_exists(topic).await? {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "This topic already exists"));
        }
        Ok(())
    }

    /// What users noted down about the topic. `TopicNotFound`; `NotAllowed` for a non-persistent one.
    pub async fn topic_properties(&self, topic: &TopicName) -> Result<BTreeMap<String, String>, BrokerError> {
        if let Some(metadata) = self.partitioned_metadata(topic).await? {
            return Ok(metadata.properties.unwrap_or_default());
        }
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Properties { reply }).await
    }

    /// Sets some of them, or removes those without a value. Durable on return. Errors as [`Self::topic_properties`].
    pub async fn change_topic_properties(
        &self,
        topic: &TopicName,
        changes: PropertyChanges,
    ) -> Result<(), BrokerError> {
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

    /// `TopicNotFound`; `PreconditionFailed` with producers or consumers unless `force`.
    pub async fn delete_topic(&self, topic: &TopicName, force: bool) -> Result<(), BrokerError> {
        let deleted = self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Delete { force, reply }).await;
        self.or_there(topic, deleted, || Errand::Delete { force }).await?;
        // The partitions of a topic share one schema and their policies, which go with the last of them.
        if !topic.is_partition() {
            self.delete_schema(topic, true).await?;
            self.drop_topic_policies(topic).await;
        }
        Ok(())
    }

    /// Loads the topic if need be; `TopicNotFound`.
    pub async fn topic_stats(&self, topic: &TopicName) -> Result<TopicStats, BrokerError> {
        self.topic_stats_with(topic, StatsDetail::default()).await
    }

    /// The same with more or less of it.
    pub async fn topic_stats_with(&self, topic: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError> {
        let ask = |reply| TopicRequest::Stats { detail, reply };
        let here = self.ask_topic(topic, Creation::Never, ask).await.map(|stats| *stats);
        if matches!(&here, Err(error) if error.elsewhere.is_some()) {
            return self.or_there(topic, here, || Errand::Stats(detail)).await;
        }
        let mut stats = here?;
        if detail.earliest_time && topic.is_persistent() {
            for (name, subscription) in stats.subscriptions.iter_mut().filter(|(_, one)| one.msg_backlog > 0) {
                subscription.earliest_msg_publish_time_in_backlog = self.first_publish_time(topic, name).await?;
            }
            let times = stats.subscriptions.values().map(|one| one.earliest_msg_publish_time_in_backlog);
            stats.earliest_msg_publish_time_in_backlogs = times.filter(|time| *time > 0).min().unwrap_or(0);
        }
        Ok(stats)
    }

    /// Of the first message that the subscription has not acknowledged, in unix milliseconds; 0 when there is none any more.
    async fn first_publish_time(&self, topic: &TopicName, subscription: &str) -> Result<u64, BrokerError> {
        match self.peek(topic, subscription, 1).await {
            Ok(first) => {
                Ok(first.map_or(0, |message| message.broker_timestamp_ms.unwrap_or(message.metadata.publish_time)))
            }
            Err(error) if error.kind == BrokerErrorKind::SubscriptionNotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    pub async fn topic_internal_stats(&self, topic: &TopicName) -> Result<TopicInternalStats, BrokerError> {
        let here = self.ask_topic(topic, Creation::Never, |reply| TopicRequest::InternalStats { reply }).await;
        self.or_there(topic, here.map(|stats| *stats), || Errand::InternalStats).await
    }

    /// Adds to each ledger where it lies, unless it was deleted meanwhile.
    pub async fn add_ledger_metadata(&self, stats: &mut TopicInternalStats) -> Result<(), BrokerError> {
        for ledger in &mut stats.ledgers {
            let found = self.inner().ledgers.metadata(Position::new(ledger.ledger_id, 0).ledger).await;
            let found =
                found.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, Chain(&error).to_string()))?;
            ledger.metadata = found.map(|metadata| metadata.public_line());
        }
        Ok(())
    }

    /// Gives all bundles of a namespace back: their topics are closed, and open again where their clients come to. `NotFound`.
    pub async fn unload_namespace(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let known = self.known_namespace(namespace).await?;
        let ownership = &self.inner().ownership;
        for bundle in known.bundles.all(namespace.as_str()) {
            match (ownership.other_owner(&bundle).await?, self.inner().neighbours.get()) {
                (Some(other), Some(neighbours)) => {
                    let url = asked_at(&**neighbours, &other.http_url, other.http_url_tls.as_deref())?;
                    neighbours.unload_bundle(url, namespace, &bundle.range()).await?;
                }
                _ => self.give_back(&bundle).await,
            }
        }
        Ok(())
    }

    /// The same for one bundle, written `0xlow_0xhigh`. `InvalidArgument` for a range that is no bundle; `ServiceNotReady` for one
    /// that another broker has.
    pub async fn unload_bundle(&self, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError> {
        let bundle = self.own_bundle(namespace, range).await?;
        self.give_back(&bundle).await;
        Ok(())
    }

    /// A bundle by its range. `NotFound` without the namespace; `InvalidArgument` for a range that is no bundle.
    pub async fn bundle(&self, namespace: &NamespaceName, range: &str) -> Result<Bundle, BrokerError> {
        let found = self.known_namespace(namespace).await?.bundles.named(namespace.as_str(), range);
        found
            .ok_or_else(|| BrokerError::new(BrokerErrorKind::InvalidArgument, format!("Invalid bundle range: {range}")))
    }

    /// The same, unless another broker has it.
    pub(crate) async fn own_bundle(&self, namespace: &NamespaceName, range: &str) -> Result<Bundle, BrokerError> {
        let bundle = self.bundle(namespace, range).await?;
        match self.inner().ownership.other_owner(&bundle).await? {
            Some(other) => {
                let message = format!("bundle {bundle} is served by another broker");
                Err(BrokerError::served_elsewhere(message, other.web_address()))
            }
            None => Ok(bundle),
        }
    }

    pub(crate) async fn known_namespace(&self, namespace: &NamespaceName) -> Result<Arc<Namespace>, BrokerError> {
        match self.inner().tenancy.namespace(namespace).await? {
            Some(known) => Ok(known),
            None => Err(BrokerError::new(BrokerErrorKind::NotFound, "Namespace does not exist")),
        }
    }

    /// The range of hashes that a topic's bundle holds, as `0xlow_0xhigh`. `TopicNotFound` without the namespace.
    pub async fn bundle_of(&self, topic: &TopicName) -> Result<String, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        Ok(namespace.bundles.of(topic.namespace_str(), topic.bundle_hash()).range())
    }

    /// The bundles this broker owns now, as `tenant/namespace/0xlow_0xhigh`, sorted.
    pub fn owned_bundles(&self) -> Vec<String> {
        self.inner().ownership.owned_bundles()
    }

    /// Brokers that are registered, as `host:port` of their admin REST.
    pub async fn brokers(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.brokers().await
    }

    /// Whether metadata can be written, as every new topic and the next ledger of every other one need it. It costs no write.
    ///
    /// # Errors
    /// Why not: the disk is full, the session or the store itself is lost.
    pub async fn check_metadata(&self) -> Result<(), BrokerError> {
        let checked = self.inner().registration.check_store().await;
        checked.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()))
    }

    /// The broker that balances load among those of the original, if there are any: its id and the URL of its admin REST.
    pub async fn leader(&self) -> Result<Option<LeaderBroker>, BrokerError> {
        self.inner().tenancy.leader().await
    }

    /// Ids of all bookies that are or were registered in the cluster.
    pub async fn bookies(&self) -> Result<Vec<String>, BrokerError> {
        self.inner().tenancy.bookies().await
    }

    /// Where operators say that bookies stand: what new ledgers are placed by.
    pub async fn racks(&self) -> Result<BookieRacks, BrokerError> {
        self.inner().tenancy.racks().await
    }

    /// Puts a bookie into a group, and takes it out of any other.
    pub async fn set_rack(&self, bookie: &str, group: &str, info: BookieInfo) -> Result<(), BrokerError> {
        self.inner().tenancy.set_rack(bookie, Some((group, info))).await.map(drop)
    }

    /// Answers false when nothing was said of it.
    pub async fn remove_rack(&self, bookie: &str) -> Result<bool, BrokerError> {
        self.inner().tenancy.set_rack(bookie, None).await
    }
}
