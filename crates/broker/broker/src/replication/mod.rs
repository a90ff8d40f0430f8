//! The broker's part of geo-replication: everything that needs other clusters or the metadata store.
//!
//! [`remote`] turns a cluster's registration into clients, [`link`] serves one replicator's producer, and [`resume`]
//! opens the topics that have something to replicate but no client.

mod link;
mod log_configs;
mod offsets;
mod remote;
mod resume;
mod shadows;
mod subjects;

use std::sync::{Arc, OnceLock};

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind};
use copy_status::CopyStatus;
use http_client::{Method, StatusCode};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::TaskKind;
use tenancy::{OwnershipDriver, Tenancy};
use tokio::sync::mpsc;
use topics::RemoteTask;

use self::remote::RemoteClusters;
use crate::owners::Owners;
use crate::parts::Resources;
use crate::peer_client::PeerClient;
use crate::routing::TopicRouter;
use crate::schema_checks::TopicSchemas;
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

pub use self::offsets::SendOffsetsError;
pub use self::shadows::parse_shadow_source;

/// Connects the replicators of this broker's topics to other clusters and to shadow topics.
pub struct Replication {
    remote_clusters: RemoteClusters,
    sent_subjects: subjects::SentSubjects,
    offset_receiver: OnceLock<offsets::OffsetReceiver>,
    config: Arc<BrokerConfig>,
    copy_status: CopyStatus,
    tenancy: Arc<Tenancy>,
    ownership: Arc<OwnershipDriver>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    followed: Arc<FollowedNamespaces>,
    owners: Arc<Owners>,
    router: Arc<TopicRouter>,
    topic_schemas: Arc<TopicSchemas>,
}

impl Replication {
    pub(crate) fn new(
        resources: &Resources,
        followed: &Arc<FollowedNamespaces>,
        owners: &Arc<Owners>,
        router: &Arc<TopicRouter>,
        topic_schemas: &Arc<TopicSchemas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            remote_clusters: RemoteClusters::default(),
            sent_subjects: subjects::SentSubjects::default(),
            offset_receiver: OnceLock::new(),
            config: resources.config.clone(),
            copy_status: resources.copy_status.clone(),
            tenancy: resources.tenancy.clone(),
            ownership: resources.ownership.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            followed: followed.clone(),
            owners: owners.clone(),
            router: router.clone(),
            topic_schemas: topic_schemas.clone(),
        })
    }

    /// Starts the tasks that serve the topics' requests and resume replication. They end with their shards.
    pub(crate) fn start(self: &Arc<Self>, tasks: mpsc::UnboundedReceiver<RemoteTask>) {
        let (linker, resumer) = (self.clone(), self.clone());
        self.shards.spawn(TaskKind::Duty("replication requests"), move || linker.serve_replication(tasks));
        self.shards.spawn(TaskKind::Critical("resuming replication"), move || {
            runtime::restarting(move || resumer.clone().resume_replication())
        });
    }

    async fn serve_replication(self: Arc<Self>, mut tasks: mpsc::UnboundedReceiver<RemoteTask>) {
        while let Some(task) = tasks.recv().await {
            let replication = self.clone();
            // These tasks end by themselves, or with their shard.
            match task {
                RemoteTask::Link(request) => {
                    self.shards.spawn_on(request.shard, TaskKind::Critical("replication link"), move || {
                        replication.serve_link(*request)
                    })
                }
                RemoteTask::Reopen(topic) => self
                    .shards
                    .spawn(TaskKind::Job("reopening a replicated topic"), move || replication.reopen_soon(topic)),
                RemoteTask::OpenSource { source, shadow } => {
                    self.shards.spawn(TaskKind::Job("opening a shadow topic's source"), move || {
                        replication.open_shadow_source(source, shadow)
                    })
                }
            }
        }
    }

    /// Checks that the topics of a namespace that also exist in another cluster have the same partitions there.
    ///
    /// # Errors
    /// `AlreadyExists` with the first topic that differs; `PreconditionFailed` if the cluster cannot be asked.
    pub async fn compare_partitions(&self, namespace: &NamespaceName, cluster: &str) -> Result<(), BrokerError> {
        let mut topics = self.tenancy.persistent_topics(namespace).await?;
        topics.retain(|topic| !topic.is_partition() && !broker_types::is_pending_ack_log(topic));
        topics.extend(self.tenancy.partitioned_topics(Domain::Persistent, namespace).await?);
        for topic in &topics {
            let ask = async {
                let root = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
                let path =
                    format!("{root}/persistent/{namespace}/{}/partitions", http_client::escaped(topic.local_name()));
                let remote = self.remote_cluster(cluster, topic).await?;
                remote.call(Method::GET, &path, String::new(), &[StatusCode::NOT_FOUND]).await
            };
            let there = ask.await.map_err(|why| {
                let message = format!("cannot compare the partitions of {topic} with cluster {cluster}: {why}");
                BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
            })?;
            let here = self.tenancy.partitioned(topic).await?.map_or(0, |metadata| metadata.partitions);
            if let Some(there) = there["partitions"].as_u64().filter(|there| *there != u64::from(here)) {
                let message = format!(
                    "{topic} has {here} partitions here and {there} in cluster {cluster}: make them equal first"
                );
                return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message));
            }
        }
        Ok(())
    }

    /// Raises the number of partitions in the other clusters to which the topic is replicated.
    ///
    /// # Errors
    /// `PreconditionFailed` with the first cluster that has failed. All others have been asked.
    pub async fn update_remote_partitions(
        &self,
        topic: &TopicName,
        partitions: u32,
        force: bool,
    ) -> Result<(), BrokerError> {
        let mut result = Ok(());
        let clusters = self.followed.effective_policies(topic).await?.replication_clusters.clone();
        for cluster in clusters.iter().filter(|cluster| **cluster != self.config.cluster) {
            let update = async {
                let remote = self.remote_cluster(cluster, topic).await?;
                let path = format!("/partitions?updateLocalTopicOnly=true&force={force}");
                // A topic that is missing there is created by its replicators.
                let missing = [StatusCode::NOT_FOUND, StatusCode::CONFLICT];
                remote.call_topic(Method::POST, topic, &path, partitions.to_string(), &missing).await
            };
            if let (Err(why), Ok(())) = (update.await, &result) {
                let message = format!(
                    "{topic} has {partitions} partitions here now, but not in cluster {cluster}: {why}; repeat the \
                     request, or raise the number there"
                );
                result = Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
            }
        }
        result
    }
}
