//! The catalog of namespaces and topics: what the metadata store and the shards say about their existence, and the
//! rules for creating topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, Bundle, Namespace, TopicType, counts_for_tenant, is_coordinator_log,
    is_pending_ack_log, is_system, topic_not_found,
};
use managed_ledger::Context;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use tenancy::Tenancy;
use tokio::sync::oneshot;
use topics::{Command, SHADOW_SOURCE};

use crate::admin::TopicsMode;
use crate::dynamic_settings::Settings;
use crate::log_rules::incarnation;
use crate::parts::Resources;
use crate::shards::Shards;
use crate::topic_counts::TopicCounts;
use crate::usage::TopicLimits;

/// The tenant of the heartbeat namespaces, which are named after brokers and used for their health checks.
pub(crate) const HEARTBEAT_TENANT: &str = "pulsar";

/// Whether a request may create its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Creation {
    Never,
    /// The topic is created only if the auto-creation policy allows it, and a partition only if its topic has it.
    IfAllowed,
    /// Like `IfAllowed`, but a stored partition is refused if its topic lacks it or is being deleted.
    ForProducer,
    /// Like `IfAllowed`, for a declared queue, whose name may merely look like that of a partition.
    ForQueue,
    Always,
}

/// What can be told about a topic's existence from its name and the partitioned-topic metadata.
pub(crate) enum Existence {
    /// The topic is a partition of a partitioned topic, and is created on first use. `has_id` is true if Kafka
    /// clients know that topic.
    Partition { has_id: bool, partitions: u32 },
    /// Only the topic's managed ledger can tell. `auto` is true if the topic may be auto-created.
    Unknown { auto: bool },
}

/// Answers which namespaces and topics exist, and which may be created. It opens no topic and acquires no bundle.
pub(crate) struct Catalog {
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    storage: Context,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    topic_counts: TopicCounts,
    topic_limits: TopicLimits,
}

impl Catalog {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            storage: resources.storage.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            topic_counts: TopicCounts::default(),
            topic_limits: TopicLimits::new(resources.tenant_limiters.clone()),
        })
    }

    pub(crate) async fn namespace_of(&self, topic: &TopicName) -> Result<Arc<Namespace>, BrokerError> {
        let name = topic.namespace();
        if self.is_heartbeat(&name) {
            return Ok(Arc::new(Namespace::heartbeat()));
        }
        match self.served_namespace(&name).await? {
            Some(namespace) => Ok(namespace),
            None => Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found")),
        }
    }

    /// Returns a namespace whose topics can be served: one that exists, or one that needs no creation.
    pub(crate) async fn served_namespace(&self, name: &NamespaceName) -> Result<Option<Arc<Namespace>>, BrokerError> {
        let stored = self.tenancy.namespace(name).await?;
        Ok(stored.or_else(|| self.needs_no_creation(name).then(|| Arc::new(Namespace::implicit()))))
    }

    /// Returns whether this is a legacy name (`tenant/cluster/namespace`) of a single cluster, which Pulsar serves
    /// whether or not it was created.
    ///
    /// With authorization it must be created. Otherwise a tenant could escape its limits, and its topics would outlive
    /// it and pass to the next tenant of that name.
    pub(crate) fn needs_no_creation(&self, name: &NamespaceName) -> bool {
        let is_local = |cluster: &str| cluster != "global" && self.config.authorization.is_none();
        // The metadata of `a/b/persistent` would be among that of the topics of `a/b`.
        name.cluster().is_some_and(is_local) && name.local_name().parse::<Domain>().is_err()
    }

    /// Like [`Self::namespace_of`], for a topic that is to be created: fails if the namespace is being deleted.
    pub(crate) async fn namespace_for_new_topic(&self, topic: &TopicName) -> Result<Arc<Namespace>, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        if namespace.policies.deleted {
            return Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found"));
        }
        Ok(namespace)
    }

    /// Returns whether this is the heartbeat namespace that this broker uses for its health check.
    pub(crate) fn is_heartbeat(&self, name: &NamespaceName) -> bool {
        // A name cannot have the brackets of an IPv6 address.
        let own = self.config.broker_id.bytes().filter(|byte| !b"[]".contains(byte));
        name.tenant() == HEARTBEAT_TENANT && name.local_name().bytes().eq(own)
    }

    pub(crate) async fn existing_namespace(&self, namespace: &NamespaceName) -> Result<Arc<Namespace>, BrokerError> {
        match self.tenancy.namespace(namespace).await? {
            Some(known) => Ok(known),
            None => Err(BrokerError::new(BrokerErrorKind::NotFound, "Namespace does not exist")),
        }
    }

    /// Fails with `PreconditionFailed` if the topic's namespace belongs to other clusters only. The broker's own topics
    /// are exempt, because the replicators that drain the namespace need its policies.
    pub(crate) fn check_served_here(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        if self.is_served_here(namespace) || is_system(topic) {
            return Ok(());
        }
        let message = format!(
            "Namespace missing local cluster name in clusters list: local_cluster={} ns={} clusters=[{}]",
            self.config.cluster,
            topic.namespace_str(),
            namespace.policies.replication_clusters.join(", ")
        );
        Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))
    }

    /// Whether clients may use the namespace in this cluster.
    pub(crate) fn is_served_here(&self, namespace: &Namespace) -> bool {
        let (local, policies) = (&self.config.cluster, &namespace.policies);
        let allowed = policies.rest.get("allowed_clusters").and_then(|allowed| allowed.as_array());
        policies.replication_clusters.is_empty()
            || policies.replication_clusters.contains(local)
            || allowed.is_some_and(|allowed| allowed.iter().any(|cluster| cluster == local))
    }

    /// Finds a bundle by its range, given as `0xlow_0xhigh`.
    pub(crate) async fn bundle(&self, namespace: &NamespaceName, range: &str) -> Result<Bundle, BrokerError> {
        let found = self.existing_namespace(namespace).await?.bundles.named(namespace.as_str(), range);
        found
            .ok_or_else(|| BrokerError::new(BrokerErrorKind::InvalidArgument, format!("Invalid bundle range: {range}")))
    }

    /// Returns the hash range of a topic's bundle as `0xlow_0xhigh`.
    pub(crate) async fn bundle_of(&self, topic: &TopicName) -> Result<String, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        Ok(namespace.bundles.of(topic.namespace_str(), topic.bundle_hash()).range())
    }

    /// Lists a namespace's topics, with the system topics and in no particular order.
    pub(crate) async fn unsorted_topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
    ) -> Result<Vec<TopicName>, BrokerError> {
        let tenancy = &self.tenancy;
        let not_found = || BrokerError::new(BrokerErrorKind::NotFound, format!("Namespace not found: {namespace}"));
        let known = tenancy.namespace(namespace).await?;
        if known.is_none() && !self.needs_no_creation(namespace) {
            return Err(not_found());
        }
        let mut topics = Vec::new();
        if mode != TopicsMode::NonPersistent {
            topics = tenancy.persistent_topics(namespace).await?;
        }
        if mode != TopicsMode::Persistent {
            topics.extend(self.shards.non_persistent_topics(namespace).await);
        }
        if known.is_none() && topics.is_empty() {
            return Err(not_found());
        }
        // Operations on all topics of a namespace must skip the transaction logs, except when the namespace is being
        // deleted.
        let is_deleted = known.is_some_and(|known| known.policies.deleted);
        topics.retain(|topic| is_deleted || !is_pending_ack_log(topic) && !is_coordinator_log(topic));
        Ok(topics)
    }

    /// Returns the stored topics of a namespace, and the non-persistent ones that are open on this broker.
    pub(crate) async fn all_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let mut topics = self.tenancy.persistent_topics(namespace).await?;
        topics.extend(self.tenancy.segments_in(namespace).await?);
        topics.extend(self.shards.non_persistent_topics(namespace).await);
        Ok(topics)
    }

    /// Returns the partitions of a partitioned topic, or else the topic itself.
    pub(crate) async fn partitions_or_self(&self, topic: &TopicName) -> Result<Vec<TopicName>, BrokerError> {
        Ok(match self.tenancy.partitioned(topic).await? {
            Some(metadata) => self.settings.partition_names(topic, metadata.partitions)?,
            None => vec![topic.clone()],
        })
    }

    /// Returns the source of a shadow topic or of one of its partitions, or `None` for any other topic.
    pub(crate) async fn shadow_source(&self, topic: &TopicName) -> Result<Option<TopicName>, BrokerError> {
        if !topic.is_persistent() {
            return Ok(None);
        }
        let named = match self.tenancy.partitioned(&topic.partitioned_topic()).await? {
            Some(partitioned) => partitioned.properties.and_then(|mut properties| properties.remove(SHADOW_SOURCE)),
            None => {
                let (store, name) = (&*self.storage.metadata, topic.managed_ledger_name());
                let stored = managed_ledger::stored_shadow_source(store, &name).await;
                stored.map_err(|error| tenancy::metadata_error(&name, error))?
            }
        };
        Ok(named.and_then(|source| TopicName::parse(&source).ok()))
    }

    /// Returns whether exactly this topic exists. A non-persistent topic exists while it is open.
    pub(crate) async fn is_stored_or_open(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        if topic.is_persistent() {
            return self.tenancy.managed_ledger_exists(topic).await;
        }
        Ok(self.is_open(topic).await)
    }

    /// Returns whether the topic is open on this broker, or is being opened or closed.
    pub(crate) async fn is_open(&self, topic: &TopicName) -> bool {
        let Some(shard) = self.shards.find(topic) else { return false };
        let (reply, answer) = oneshot::channel();
        shard.post(Command::IsOpen { topic: topic.clone(), reply });
        // A shard that has stopped has no topics.
        answer.await.unwrap_or(false)
    }

    /// Whether the name is known not to be that of a partitioned topic or a partition, without a read of the metadata
    /// store. It was checked when the topic opened, and no partitioned topic can take a name that is in use.
    pub(crate) async fn is_open_unpartitioned(&self, topic: &TopicName) -> bool {
        topic.is_persistent() && !topic.is_partition() && self.is_open(topic).await
    }

    /// Checks the name against the partitioned-topic metadata, to decide whether a topic may be opened under it.
    pub(crate) async fn may_exist(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        creation: Creation,
    ) -> Result<Existence, BrokerError> {
        if topic.is_scalable() {
            let message =
                format!("{topic} is a scalable topic: use the V5 client, or the name {}", topic.partitioned_topic());
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        if topic.is_segment() {
            return Ok(Existence::Unknown { auto: false });
        }
        let (auto, _) = self.auto_creation(namespace);
        if creation == Creation::Never && self.is_open_unpartitioned(topic).await {
            return Ok(Existence::Unknown { auto });
        }
        let base = topic.partitioned_topic();
        let stored = self.tenancy.last_known_partitioned(&base).await?;
        let is_deleting = stored.as_ref().is_some_and(|metadata| metadata.deleted);
        match (stored.filter(|_| !is_deleting), topic.partition_index()) {
            (None, None) => Ok(Existence::Unknown { auto }),
            (None, Some(_)) if is_deleting && creation == Creation::ForProducer => Err(topic_not_found(topic)),
            // The clients of a deleted topic reconnect to its partitions, where its next consumers would never look.
            (None, Some(_)) => Ok(Existence::Unknown { auto: auto && !is_deleting && creation == Creation::ForQueue }),
            (Some(metadata), Some(index)) if index < metadata.partitions => {
                Ok(Existence::Partition { has_id: incarnation(&metadata).is_some(), partitions: metadata.partitions })
            }
            // What an earlier topic of this name has left can still be read and deleted.
            (Some(_), Some(_)) if creation != Creation::ForProducer && self.is_stored_or_open(topic).await? => {
                Ok(Existence::Unknown { auto: false })
            }
            (Some(metadata), Some(_)) => {
                let count = metadata.partitions;
                let message = format!("Illegal topic partition name {topic} with max allowed {count} partitions");
                let kind =
                    if topic.is_persistent() { BrokerErrorKind::NotAllowed } else { BrokerErrorKind::TopicNotFound };
                Err(BrokerError::new(kind, message))
            }
            // Only the partitions have statistics and subscriptions, not the partitioned topic itself.
            (Some(_), None) if creation == Creation::Never => Err(topic_not_found(topic)),
            // A migrated topic is served like any scalable one.
            (Some(_), None) if self.is_taken_by_scalable(topic).await? => Err(topic_not_found(topic)),
            (Some(_), None) => {
                let message =
                    format!("{topic} is a partitioned topic: use its partitions, {topic}-partition-0 and so on");
                Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
            }
        }
    }

    /// Whether a persistent topic must not be created, because a scalable one has its name.
    pub(crate) async fn is_taken_by_scalable(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        if topic.domain() != Domain::Persistent {
            return Ok(false);
        }
        match self.tenancy.is_scalable(topic).await {
            // An open topic needs no creation, and is served while the store is away.
            Err(_) if self.is_open(topic).await => Ok(true),
            found => found,
        }
    }

    /// Returns whether topics are auto-created on first use, and with how many partitions.
    pub(crate) fn auto_creation(&self, namespace: &Namespace) -> (bool, Option<u32>) {
        let config = self.settings.current();
        let (mut allowed, mut topic_type) = (config.allow_auto_topic_creation, config.auto_topic_creation_type);
        let mut partitions = config.default_num_partitions;
        if let Some(policy) = &namespace.policies.auto_topic_creation_override {
            allowed = policy.allow_auto_topic_creation;
            match policy.topic_type.as_deref() {
                Some("partitioned") => topic_type = TopicType::Partitioned,
                Some(_) => topic_type = TopicType::NonPartitioned,
                None => {}
            }
            partitions = policy.default_num_partitions.unwrap_or(partitions);
        }
        let allowed = allowed && !namespace.policies.deleted;
        (allowed, (topic_type == TopicType::Partitioned).then_some(partitions.max(1)))
    }

    /// Succeeds if the topic already exists or its namespace and its tenant may have one more topic.
    pub(crate) async fn check_topic_limit(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        // The partitions of a partitioned topic were counted when it was created.
        if self.max_topics(topic, namespace).is_none() && self.topic_limits.limit_for(topic).is_none() {
            return Ok(());
        }
        if self.is_stored_or_open(topic).await? || self.tenancy.partitioned(&topic.partitioned_topic()).await?.is_some()
        {
            return Ok(());
        }
        self.check_topic_limit_for(topic, namespace, 1).await
    }

    /// Fails with `TooManyRequests` if a new topic with this many partitions would exceed the limit of its namespace or of its
    /// tenant. A topic without partitions has 1.
    pub(crate) async fn check_topic_limit_for(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        partitions: u32,
    ) -> Result<(), BrokerError> {
        self.check_limit_of_namespace(topic, namespace, partitions).await?;
        self.check_limit_of_tenant(topic, partitions).await
    }

    /// Fails with `TooManyRequests` if the tenant would exceed its limit with this topic at this many partitions.
    pub(crate) async fn check_limit_of_tenant(&self, topic: &TopicName, partitions: u32) -> Result<(), BrokerError> {
        if self.topic_limits.limit_for(topic).is_none() {
            return Ok(());
        }
        Box::pin(self.topic_limits.admit(topic, partitions.into(), self.topics_of_tenant(topic.tenant()))).await
    }

    /// Returns the topics that count towards a tenant's limit, each with its number of partitions or 1. Of the non-persistent
    /// ones without partitions, it knows only those on this broker.
    pub(crate) async fn topics_of_tenant(&self, tenant: &str) -> Result<BTreeMap<TopicName, u64>, BrokerError> {
        let mut all = BTreeMap::<TopicName, u64>::new();
        for namespace in self.tenancy.namespaces(tenant).await? {
            let Ok(namespace) = NamespaceName::parse(&namespace) else { continue };
            for domain in [Domain::Persistent, Domain::NonPersistent] {
                for topic in self.tenancy.partitioned_topics(domain, &namespace).await? {
                    let stored = self.tenancy.partitioned(&topic).await?;
                    all.extend(stored.map(|stored| (topic, u64::from(stored.partitions))));
                }
            }
            let mut topics = self.tenancy.persistent_topics(&namespace).await?;
            topics.extend(self.tenancy.scalable_names(&namespace).await?);
            topics.extend(self.shards.non_persistent_topics(&namespace).await);
            topics.retain(|topic| !all.contains_key(&topic.partitioned_topic()));
            all.extend(topics.into_iter().map(|topic| (topic, 1)));
        }
        all.retain(|topic, _| counts_for_tenant(topic));
        Ok(all)
    }

    async fn check_limit_of_namespace(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        more: u32,
    ) -> Result<(), BrokerError> {
        let Some(max) = self.max_topics(topic, namespace) else { return Ok(()) };
        let name = topic.namespace();
        let non_persistent =
            self.shards.non_persistent_topics(&name).await.iter().filter(|one| !is_system(one)).count();
        let other_kinds = non_persistent + self.tenancy.scalable_names(&name).await?.len();
        let max = u64::from(max).saturating_sub(other_kinds as u64);
        let count = Box::pin(async {
            match self.unsorted_topics(&name, TopicsMode::Persistent).await {
                Err(error) if error.kind == BrokerErrorKind::NotFound => Ok(0),
                listed => listed.map(|topics| topics.iter().filter(|topic| !is_system(topic)).count() as u64),
            }
        });
        if !self.topic_counts.admit(&*self.storage.metadata, &name, more.into(), max, count).await? {
            return Err(BrokerError::namespace_limit());
        }
        Ok(())
    }

    /// Returns the namespace's topic limit, if there is one and it applies to this topic.
    fn max_topics(&self, topic: &TopicName, namespace: &Namespace) -> Option<u32> {
        let max = namespace.policies.max_topics_per_namespace.or(self.settings.current().max_topics_per_namespace);
        max.filter(|max| {
            *max > 0 && topic.namespace().tenant() != HEARTBEAT_TENANT && !is_system(topic) && !topic.is_segment()
        })
    }
}
