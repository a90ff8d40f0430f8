//! A worker that has joined the others: its connections, what it knows, and the tasks that keep that current.

mod deleted_users;
mod deleting;

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::api::{DeletedUser, Deletions, DeletionsOf};
use client::{Client, ClientOptions, Consumer, ConsumerOptions, SubscriptionType};
use function_model::{InstanceName, WorkerInfo};
use parking_lot::Mutex;
use runtime::TaskKind;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::http::{Body, topic_path};
use crate::instances::Slot;
use crate::leader::Writers;
use crate::leases::{Peers, Wish};
use crate::logs::{Log, Logs};
use crate::refusal::Refusal;
use crate::{Settings, Worker};

/// The failover subscription of all workers. Its active consumer is the leader.
pub(crate) const PARTICIPANTS: &str = "participants";

/// The consumer property that marks a worker with a lease in the shared store.
pub(crate) const LEASE_PROPERTY: &str = "hulse-lease";

pub(crate) struct Member {
    pub(crate) worker: Arc<Worker>,
    pub(crate) client: Client,
    pub(crate) logs: Logs,
    pub(crate) leader: watch::Sender<Option<WorkerInfo>>,
    /// The exclusive producers, while this worker leads. Locked for the whole of each write.
    pub(crate) writers: tokio::sync::Mutex<Option<Writers>>,
    pub(crate) peers: watch::Sender<Peers>,
    pub(crate) wish: watch::Sender<Wish>,
    /// The instances that this worker has a lease for.
    pub(crate) slots: Mutex<BTreeMap<InstanceName, Arc<Slot>>>,
    /// The deleted namespaces whose functions the leader has not removed yet.
    deletions: tokio::sync::Mutex<Deletions>,
    /// The deleted users whose functions the leader has not stopped yet.
    deleted_users: tokio::sync::Mutex<Deletions<DeletedUser>>,
    _participant: Consumer,
    tasks: Mutex<JoinSet<()>>,
    leases: Mutex<Option<JoinHandle<()>>>,
}

/// Pulsar's name of a worker as a consumer: `id:host:port`.
pub(crate) fn participant_name(worker: &WorkerInfo) -> String {
    format!("{}:{}:{}", worker.worker_id, worker.worker_hostname, worker.port)
}

pub(crate) fn parse_participant(name: &str) -> Option<WorkerInfo> {
    let (rest, port) = name.rsplit_once(':')?;
    let (id, host) = rest.split_at(if rest.ends_with(']') { rest.rfind(":[") } else { rest.rfind(':') }?);
    Some(WorkerInfo { worker_id: id.to_owned(), worker_hostname: host[1..].to_owned(), port: port.parse().ok()? })
}

impl Worker {
    /// Creates a client with the worker's credentials. The caller must close it.
    pub(crate) async fn new_client(&self) -> Result<Client, Refusal> {
        let options = ClientOptions { credentials: self.own_credentials().await?, ..self.settings.client.clone() };
        Ok(Client::new(self.settings.service_url.clone(), options))
    }
}

impl Member {
    pub(crate) async fn join(worker: Arc<Worker>) -> Result<Arc<Self>, Refusal> {
        let settings = &worker.settings;
        create_topics(&worker).await?;
        let deletions =
            Deletions::follow(settings.store.clone(), settings.metadata_topic.as_str(), DeletionsOf::Namespaces);
        let deletions = deletions.await.map_err(Refusal::failed)?.into();
        let deleted_users = Deletions::follow_users(settings.store.clone(), settings.metadata_topic.as_str());
        let deleted_users = deleted_users.await.map_err(Refusal::failed)?.into();
        let client = worker.new_client().await?;
        let (logs, participant) = match connect(&client, settings).await {
            Ok(connected) => connected,
            Err(refusal) => {
                client.close().await;
                return Err(refusal);
            }
        };
        // Copies that an earlier process left behind. There may be none.
        let _ = tokio::fs::remove_dir_all(worker.package_directory()).await;
        tracing::info!(worker = settings.own.worker_id, "functions worker started");
        let member = Arc::new(Self {
            worker,
            client,
            logs,
            leader: watch::Sender::default(),
            writers: Default::default(),
            peers: watch::Sender::default(),
            wish: watch::Sender::new(Wish::Work),
            slots: Mutex::default(),
            deletions,
            deleted_users,
            _participant: participant,
            tasks: Mutex::default(),
            leases: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for log in [Log::Metadata, Log::Assignments] {
            let member = member.clone();
            runtime::spawn_in(&mut tasks, TaskKind::Critical("function metadata"), async move {
                member.logs.follow(&member.client, &member.worker.settings, log).await
            });
        }
        runtime::spawn_in(
            &mut tasks,
            TaskKind::Critical("election of functions workers"),
            member.clone().follow_election(),
        );
        runtime::spawn_in(&mut tasks, TaskKind::Critical("function scheduling"), member.clone().lead());
        runtime::spawn_in(
            &mut tasks,
            TaskKind::Critical("topic patterns of functions"),
            member.clone().follow_patterns(),
        );
        runtime::spawn_in(
            &mut tasks,
            TaskKind::Critical("functions of deleted namespaces"),
            member.clone().follow_deletions(),
        );
        runtime::spawn_in(
            &mut tasks,
            TaskKind::Critical("functions of deleted users"),
            member.clone().follow_deleted_users(),
        );
        *member.tasks.lock() = tasks;
        *member.leases.lock() =
            Some(runtime::spawn(TaskKind::Critical("function leases"), member.clone().hold_leases()));
        Ok(member)
    }

    pub(crate) fn own(&self) -> &WorkerInfo {
        &self.worker.settings.own
    }

    pub(crate) async fn leave(&self) {
        self.wish.send_replace(Wish::Leave);
        let leases = self.leases.lock().take();
        if let Some(leases) = leases {
            // A panic has been reported already.
            let _ = leases.await;
        }
        self.tasks.lock().abort_all();
        self.client.close().await;
    }

    /// Returns the live worker to which an instance is assigned.
    pub(crate) fn worker_of(&self, instance: &InstanceName) -> Option<WorkerInfo> {
        let (id, _) = self.logs.tables.borrow().assignments.get(instance)?.clone();
        self.peers.borrow().get(&id).map(|peer| peer.info.clone())
    }
}

async fn connect(client: &Client, settings: &Settings) -> Result<(Logs, Consumer), Refusal> {
    let name = participant_name(&settings.own);
    let lease = settings.lease.map(|_| (LEASE_PROPERTY.to_owned(), "true".to_owned()));
    let options = ConsumerOptions {
        subscription_type: SubscriptionType::Failover,
        properties: [("id".to_owned(), name.clone())].into_iter().chain(lease).collect(),
        name: Some(name),
        ..ConsumerOptions::default()
    };
    let (logs, topics) = (Logs::open(client, settings).await?, [settings.coordination_topic.to_string()]);
    Ok((logs, client.subscribe(&topics, PARTICIPANTS, options).await.map_err(Refusal::failed)?))
}

async fn create_topics(worker: &Worker) -> Result<(), Refusal> {
    let Settings { namespace, metadata_topic, assignments_topic, coordination_topic, runtime, .. } = &worker.settings;
    let path = format!("/admin/v2/namespaces/{}", namespace.as_str());
    let for_ever = json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
    match worker.admin_get::<Value>(&format!("{path}/retention")).await {
        Ok(retention) if retention == for_ever => {}
        // The topics have no durable subscription, so only retention keeps the functions.
        Ok(_) => {
            _ = worker.admin(http_client::Method::POST, &format!("{path}/retention"), Body::json(for_ever)).await?
        }
        Err(refusal) if refusal.is_missing() => {
            let tenant = json!({"allowedClusters": [runtime.cluster]});
            worker.create(&format!("/admin/v2/tenants/{}", namespace.tenant()), Body::json(tenant)).await?;
            let policies = json!({"retention_policies": for_ever, "replication_clusters": [runtime.cluster], "bundles": {"numBundles": 1}});
            worker.create(&path, Body::json(policies)).await?;
        }
        Err(refusal) => return Err(refusal),
    }
    for topic in [metadata_topic, assignments_topic, coordination_topic] {
        worker.create(&topic_path(topic, ""), Body::default()).await?;
    }
    Ok(())
}
