//! Finds out who leads, and does the leader's work: it alone writes the metadata and the assignments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::{OutgoingMessage, Producer, ProducerAccessMode, ProducerOptions};
use function_model::InstanceName;
use futures_util::stream;
use http_client::{Method, StatusCode};
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, Next, Stateful, changes_of};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::RETRY_DELAY;
use crate::http::{Body, topic_path};
use crate::leases::Wish;
use crate::logs::{Change, assignment};
use crate::member::{LEASE_PROPERTY, Member, PARTICIPANTS, parse_participant};
use crate::refusal::Refusal;

/// The number of assignments after which their topic is compacted.
const COMPACTION_MESSAGES: usize = 1000;

/// How long a change is tried again while there is no leader that can store it.
const LEADER_CHANGE_TIME: Duration = Duration::from_secs(15);

/// Opening these fences the former leader.
pub(crate) struct Writers {
    metadata: Producer,
    assignments: Producer,
}

impl Member {
    pub(crate) fn is_leader(&self) -> bool {
        self.leader.borrow().as_ref() == Some(self.own())
    }

    pub(crate) async fn follow_election(self: Arc<Self>) {
        let mut leader_seen_at = Instant::now();
        let look = Stateful(async move || {
            let settings = &self.worker.settings;
            let stats = self.worker.admin_get::<Value>(&topic_path(&settings.coordination_topic, "/stats")).await;
            let stats = stats.map_err(|refusal| refusal.reason)?;
            let subscription = &stats["subscriptions"][PARTICIPANTS];
            let active = &subscription["activeConsumerName"];
            let leader = active.as_str().and_then(parse_participant);
            let mut consumers = subscription["consumers"].as_array().into_iter().flatten();
            let has_lease =
                consumers.any(|one| one["consumerName"] == *active && one["metadata"][LEASE_PROPERTY].is_string());
            let is_gone = |id: &String| {
                let peers = self.peers.borrow();
                has_lease && !peers.is_empty() && !peers.contains_key(id)
            };
            if !leader.as_ref().is_some_and(|leader| is_gone(&leader.worker_id)) {
                leader_seen_at = Instant::now();
            } else if leader_seen_at.elapsed() > 3 * RETRY_DELAY {
                // The leader has lost its lease but not its connection. Only live workers subscribe again.
                leader_seen_at = Instant::now();
                let _ = self
                    .worker
                    .admin(Method::PUT, &topic_path(&settings.coordination_topic, "/unload"), Body::default())
                    .await;
            }
            self.leader.send_if_modified(|known| std::mem::replace(known, leader.clone()) != leader);
            let is_settled = settings.lease.is_none() && self.is_leader();
            Ok::<_, String>(Next::Within(if is_settled { 30 * RETRY_DELAY } else { RETRY_DELAY }))
        });
        BackgroundJob::new("find the leader of the functions workers").run(stream::pending::<()>(), look).await;
    }

    /// Brings the assignments in line with the functions and the workers whenever one of them changes.
    pub(crate) async fn lead(self: Arc<Self>) {
        let roles = stream::select(changes_of(self.leader.subscribe()), changes_of(self.peers.subscribe()));
        let causes = stream::select(roles, changes_of(self.logs.tables.subscribe()));
        let mut uncompacted = 0;
        let assign = Stateful(async move || {
            let mut writers = self.writers.lock().await;
            if self.is_leader() {
                let written = self.schedule(&mut writers).await;
                uncompacted += written.inspect_err(|_| *writers = None).map_err(|refusal| refusal.reason)?;
            } else {
                *writers = None;
            }
            drop(writers);
            let compaction = topic_path(&self.worker.settings.assignments_topic, "/compaction");
            if uncompacted >= COMPACTION_MESSAGES
                && self.worker.admin(Method::PUT, &compaction, Body::default()).await.is_ok()
            {
                uncompacted = 0;
            }
            Ok::<_, String>(())
        });
        BackgroundJob::new("assign the instances of functions").run(causes, assign).await;
    }

    /// Returns the number of assignments that it wrote.
    async fn schedule(&self, writers: &mut Option<Writers>) -> Result<usize, Refusal> {
        let writers = self.take_over(writers).await?;
        let messages = self.due_assignments();
        for some in messages.chunks(100) {
            let sent =
                futures_util::future::join_all(some.iter().map(|message| writers.assignments.send(message.clone())))
                    .await;
            sent.into_iter().collect::<Result<Vec<_>, _>>().map_err(Refusal::failed)?;
        }
        if !messages.is_empty() {
            self.logs.catch_up().await?;
        }
        Ok(messages.len())
    }

    fn due_assignments(&self) -> Vec<OutgoingMessage> {
        let (tables, peers) = (self.logs.tables.borrow(), self.peers.borrow());
        if *self.wish.borrow() == Wish::Leave {
            return Vec::new();
        }
        let instances: BTreeSet<InstanceName> =
            tables.functions.values().flat_map(|function| function.instances()).collect();
        let workers = peers.iter().filter(|(_, peer)| !peer.is_draining).map(|(id, _)| id.as_str()).collect();
        let current = |instance: &InstanceName| tables.assignments.get(instance).map(|(worker, _)| worker.as_str());
        let placed = function_scheduler::place(&instances, |instance| &instance.function, current, &workers);
        let removed = tables.assignments.keys().filter(|instance| !instances.contains(instance));
        let changed = placed.iter().filter_map(|(instance, worker)| {
            let function = &tables.functions[&instance.function];
            let stored = tables.assignments.get(instance).map(|(worker, version)| (worker.as_str(), *version));
            (stored != Some((worker, function.stored.version))).then(|| assignment(instance, Some((function, worker))))
        });
        removed.map(|instance| assignment(instance, None)).chain(changed).collect()
    }

    /// Opens the producers if they are not open, and then reads all that the former leader wrote.
    async fn take_over<'w>(&self, writers: &'w mut Option<Writers>) -> Result<&'w Writers, Refusal> {
        if let Some(open) = writers.take() {
            return Ok(writers.insert(open));
        }
        let settings = &self.worker.settings;
        let metadata = self.exclusive_producer(&settings.metadata_topic, "leader").await?;
        let assignments = self.exclusive_producer(&settings.assignments_topic, "scheduler-manager").await?;
        self.logs.catch_up().await?;
        info!(worker = self.own().worker_id, "leading the functions workers");
        Ok(writers.insert(Writers { metadata, assignments }))
    }

    async fn exclusive_producer(&self, topic: &TopicName, purpose: &str) -> Result<Producer, Refusal> {
        let options = ProducerOptions {
            name: Some(format!("{}-{purpose}", self.own().worker_id)),
            batching: None,
            access_mode: ProducerAccessMode::ExclusiveWithFencing,
            ..ProducerOptions::default()
        };
        self.client.producer(topic.as_str(), options).await.map_err(Refusal::failed)
    }

    /// Has the leader store a change. On return it is durable, and in this worker's tables.
    ///
    /// Only a refusal with the status 400 proves that nothing was stored.
    pub(crate) async fn commit(&self, change: &Change) -> Result<(), Refusal> {
        let deadline = Instant::now() + LEADER_CHANGE_TIME;
        let mut outcome = self.commit_once(change).await;
        // The lead may move whenever a worker comes or goes, and each worker learns of it in its own time.
        while outcome.as_ref().is_err_and(|refusal| refusal.status == StatusCode::SERVICE_UNAVAILABLE)
            && Instant::now() < deadline
        {
            sleep(RETRY_DELAY / 2).await;
            outcome = self.commit_once(change).await;
            if let Err(Refusal { status: StatusCode::BAD_REQUEST, reason }) = outcome {
                // The version is taken, perhaps by an earlier attempt.
                self.logs.catch_up().await?;
                let is_stored = self.logs.tables.borrow().has(change);
                return if is_stored { Ok(()) } else { Err(Refusal::unavailable(reason)) };
            }
        }
        outcome
    }

    async fn commit_once(&self, change: &Change) -> Result<(), Refusal> {
        let mut leaders = self.leader.subscribe();
        let _ = timeout(Duration::from_secs(10), leaders.wait_for(Option::is_some)).await;
        let leader =
            leaders.borrow().clone().ok_or_else(|| Refusal::unavailable("Leader not yet ready. Please retry again"))?;
        if leader == *self.own() {
            return self.commit_as_leader(change).await;
        }
        let (stored, delete) = (change.function.encode(), change.is_deletion.to_string());
        let form = Body::form(&[("functionMetaData", &stored[..]), ("delete", delete.as_bytes())]);
        self.worker
            .ask(&leader, Method::PUT, &format!("/admin/v3/functions/leader/{}", change.function.name), form)
            .await?;
        self.logs.catch_up().await
    }

    /// Only a refusal with the status 400 proves that nothing was stored.
    pub(crate) async fn commit_as_leader(&self, change: &Change) -> Result<(), Refusal> {
        let mut writers = self.writers.lock().await;
        if !self.is_leader() {
            return Err(Refusal::unavailable("This worker is not the leader. Please retry again"));
        }
        let open = self.take_over(&mut writers).await?;
        let name = &change.function.name;
        let next = self.logs.tables.borrow().functions.get(name).map_or(0, |old| old.stored.version + 1);
        if change.function.stored.version != next {
            return Err(Refusal::invalid(format!(
                "Function {} was changed by another request. Please try again.",
                name.name()
            )));
        }
        let stored = match open.metadata.send(change.message(&self.worker.settings)).await {
            Ok(_) => self.logs.catch_up().await,
            Err(error) => Err(Refusal::failed(error)),
        };
        // The tables may lack the change, so the next write must take over again.
        stored.inspect_err(|_| *writers = None)
    }
}
