//! Cluster migration (blue to green): finds the open topics that an operator has marked as migrated, prepares the other
//! cluster for them, and tells them to send their clients there.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind};
use futures_util::{StreamExt, stream};
use policies::{ClusterPolicies, ClusterUrl, Policies};
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, Stateful, TaskKind};
use tenancy::Tenancy;
use topics::{Command, TopicRequest};

use crate::catalog::{Catalog, Creation};
use crate::parts::Resources;
use crate::peer_brokers::peer_url;
use crate::peer_client::PeerClient;
use crate::routing::TopicRouter;
use crate::shards::Shards;
use crate::stats_collection::StatsCollector;

/// The number of topics whose migration is being started at once.
const CONCURRENT_TOPICS: usize = 8;

/// What the other cluster needs for the clients of a topic.
#[derive(Clone, Debug)]
pub struct MigratingTopic {
    /// A topic or a partition.
    pub name: TopicName,
    /// The number of partitions of the topic that it is part of; 0 if that is not partitioned.
    pub partitions: u32,
    pub subscriptions: Vec<String>,
    pub tenant_admin_roles: Vec<String>,
    pub tenant_clusters: Vec<String>,
    pub namespace_policies: Policies,
}

/// Sends the clients of migrated topics to another cluster.
pub struct Migration {
    config: Arc<BrokerConfig>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    stats_collector: Arc<StatsCollector>,
    router: Arc<TopicRouter>,
}

impl Migration {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        stats_collector: &Arc<StatsCollector>,
        router: &Arc<TopicRouter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            stats_collector: stats_collector.clone(),
            router: router.clone(),
        })
    }

    /// Starts the periodic check, if it is enabled.
    pub(crate) fn start(self: &Arc<Self>) {
        if let Some(interval) = self.config.migration_check_interval {
            let checked = self.clone();
            self.shards.spawn(TaskKind::Duty("migration checks"), move || {
                runtime::restarting(move || checked.clone().keep_checking_migration(interval))
            });
        }
    }

    /// Returns `None` if no migration has ever been set for the cluster.
    pub async fn cluster_policies(&self, cluster: &str) -> Result<Option<ClusterPolicies>, BrokerError> {
        self.tenancy.cluster_policies(cluster).await
    }

    /// Sets where a cluster's clients are sent, and whether that applies to all of its namespaces.
    pub async fn set_migration(&self, cluster: &str, migrated: bool, to: ClusterUrl) -> Result<(), BrokerError> {
        if cluster == self.config.cluster && to.can_redirect() && self.config.migration_check_interval.is_none() {
            tracing::warn!(
                "a cluster migration is set, but this broker takes no part until clusterMigrationCheckDurationSeconds is above 0"
            );
        }
        self.tenancy.set_migration(cluster, migrated, to).await
    }

    async fn keep_checking_migration(self: Arc<Self>, interval: Duration) {
        let mut target = None;
        let check = Stateful(async move || self.check_migration(&mut target).await);
        BackgroundJob::new("migrate all topics to the other cluster").urgent().every(interval, check).await;
    }

    /// Starts every migration that is due, and returns the last failure. `target` is what the shards were last told.
    async fn check_migration(&self, target: &mut Option<Arc<ClusterUrl>>) -> Result<(), BrokerError> {
        let policies = self.cluster_policies(&self.config.cluster).await?.unwrap_or_default();
        let to = policies.migrated_cluster_url.filter(ClusterUrl::can_redirect).map(Arc::new);
        if to != *target {
            self.shards.all().iter().for_each(|shard| shard.post(Command::MigrationTarget(to.clone())));
            *target = to;
        }
        let Some(to) = target.as_deref() else { return Ok(()) };
        let mut outcome = Ok(());
        for batch in self.stats_collector.open_topics().await {
            let topics = self.stats_collector.inspect_batch(batch, |inspector, key| inspector.to_migrate(key)).await;
            let migrate = async |(name, subscriptions): (TopicName, Vec<String>)| {
                let result = self.migrate_topic(&name, subscriptions, policies.migrated, to).await;
                result.map_err(|error| BrokerError::new(error.kind, format!("topic {name}: {error}")))
            };
            let mut results = stream::iter(topics).map(migrate).buffer_unordered(CONCURRENT_TOPICS);
            while let Some(result) = results.next().await {
                outcome = result.and(outcome);
            }
        }
        outcome
    }

    /// Begins a topic's migration if its cluster or its namespace is marked.
    async fn migrate_topic(
        &self,
        name: &TopicName,
        subscriptions: Vec<String>,
        is_cluster_migrated: bool,
        to: &ClusterUrl,
    ) -> Result<(), BrokerError> {
        let namespace_name = name.namespace();
        // The health checks must keep working.
        if self.catalog.is_heartbeat(&namespace_name) {
            return Ok(());
        }
        let namespace = self.catalog.served_namespace(&namespace_name).await?;
        let Some(namespace) = namespace.filter(|namespace| is_cluster_migrated || namespace.local.migrated) else {
            return Ok(());
        };
        if name.is_segment() {
            let message = "a scalable topic cannot move to another cluster, so it stays here";
            return Err(BrokerError::new(broker_types::BrokerErrorKind::NotAllowed, message));
        }
        let mut prepared = None;
        if self.config.migration_creates_resources {
            let tenant = self.tenancy.tenant(namespace_name.tenant()).await?.unwrap_or_default();
            let partitioned = self.tenancy.partitioned(&name.partitioned_topic()).await?;
            let topic = MigratingTopic {
                name: name.clone(),
                partitions: partitioned.map_or(0, |metadata| metadata.partitions),
                subscriptions,
                tenant_admin_roles: tenant.admin_roles.unwrap_or_default(),
                tenant_clusters: tenant.allowed_clusters,
                namespace_policies: namespace.policies.clone(),
            };
            self.prepare_other_cluster(&topic, to).await?;
            prepared = Some(topic.subscriptions);
        }
        match self.router.ask_topic(name, Creation::Never, |reply| TopicRequest::Migrate { prepared, reply }).await {
            // The topic has been deleted, or is another broker's task now.
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound || error.redirect_to.is_some() => Ok(()),
            result => result,
        }
    }

    async fn prepare_other_cluster(&self, topic: &MigratingTopic, to: &ClusterUrl) -> Result<(), BrokerError> {
        let refused = |message: &str| BrokerError::new(BrokerErrorKind::PreconditionFailed, message);
        let peers = self.peers.get().ok_or_else(|| refused("the broker has not finished starting"))?;
        let [url, tls_url] =
            [&to.service_url, &to.service_url_tls].map(|url| url.as_deref().filter(|url| !url.is_empty()));
        let url = url.or(tls_url).ok_or_else(|| {
            refused("clusterMigrationAutoResourceCreation needs the other cluster's HTTP address: set it with --service-url")
        })?;
        peers.prepare_migration(peer_url(&**peers, url, tls_url)?, topic).await
    }
}
