//! Removes what a partition has of deleted topics and namespaces.
//!
//! The retained messages of a namespace are in one partition, so all partitions share one reader of deletions for them.
//! Any session can have filters in any namespace, so each partition has a reader of its own for those.

use std::convert::Infallible;
use std::sync::Arc;

use broker::api::{BrokerError, Deletion, Deletions, DeletionsOf, Domain, NamespaceName, TopicName};
use runtime::BackgroundJob;
use tokio::sync::mpsc;

use super::Partition;
use crate::listener::Shared;
use crate::names::{self, Scope};

/// Namespaces that have been deleted. A session holds this until it has passed its changes to the partition.
pub(crate) struct DeletedNamespaces {
    pub(super) namespaces: Vec<NamespaceName>,
    _held: mpsc::Sender<()>,
}

/// Deletions that the sessions have been told of.
pub(super) struct Round {
    deletions: Vec<Deletion>,
    /// Closes when no session holds the [`DeletedNamespaces`].
    released: mpsc::Receiver<()>,
}

impl DeletedNamespaces {
    /// The channel closes when nobody holds the value.
    pub(super) fn new(namespaces: Vec<NamespaceName>) -> (Arc<DeletedNamespaces>, mpsc::Receiver<()>) {
        let (_held, released) = mpsc::channel(1);
        (Arc::new(DeletedNamespaces { namespaces, _held }), released)
    }

    pub(crate) fn contains(&self, namespace: &NamespaceName) -> bool {
        self.namespaces.contains(namespace)
    }

    pub(crate) fn has_any_of(&self, tenant: &str) -> bool {
        self.namespaces.iter().any(|namespace| namespace.tenant() == tenant)
    }
}

impl Round {
    pub(super) fn begin(of_sessions: &Deletions) -> (Round, Arc<DeletedNamespaces>) {
        let deletions = Vec::from_iter(of_sessions.pending().cloned());
        let (deleted, released) = DeletedNamespaces::new(deletions.iter().map(|one| one.namespace.clone()).collect());
        (Round { deletions, released }, deleted)
    }
}

/// Returns the deletions for the retained messages of a partition, and those for its sessions.
pub(super) async fn follow(shared: &Shared, log: &TopicName) -> Result<(Deletions, Deletions), BrokerError> {
    let of_retained =
        shared.broker.deletions(log.partitioned_topic().as_str(), DeletionsOf::TopicsAndNamespaces).await?;
    Ok((of_retained, shared.broker.deletions(log.as_str(), DeletionsOf::Namespaces).await?))
}

impl Partition {
    /// Removes the retained messages of what has been deleted. Call it before any is set or read.
    pub(crate) async fn drop_deleted_retained(&self, shared: &Shared) -> Result<(), BrokerError> {
        let mut deletions = self.deletions.lock().await;
        deletions.refresh().await?;
        for deletion in Vec::from_iter(deletions.pending().cloned()) {
            let scope = |domain| Scope { domain, namespace: deletion.namespace.clone() };
            if shared.partitions.of_scope(&scope(Domain::Persistent)).topic != *self.tenure.log() {
                continue;
            }
            for scope in [Domain::Persistent, Domain::NonPersistent].map(scope) {
                let mut retained = self.retained.lock();
                let paths = match &deletion.topic {
                    Some(topic) => {
                        let rules = shared.rules();
                        let mut paths = match rules.is_target(topic) {
                            true => retained.paths(&scope),
                            false => Vec::from_iter(names::path_of(topic)),
                        };
                        paths.retain(|path| rules.topic(&scope, path) == deletion.topic);
                        // The notice may come after a message to the next topic of that name.
                        paths.retain(|path| !retained.is_newer(&scope, path, deletion.at_ms));
                        paths
                    }
                    None => retained.paths(&scope),
                };
                if runtime::has_injected_bug("retained message outlives its tenant") {
                    break;
                }
                self.remove_retained(&mut retained, &scope, &paths);
            }
            self.confirm(shared, &mut deletions, &deletion).await?;
        }
        Ok(())
    }

    /// Carries out deletions. `round` has those that the sessions were started with.
    pub(super) async fn follow_deletions(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        mut of_sessions: Deletions,
        mut round: Round,
    ) -> Infallible {
        let mut watches = (self.deletions.lock().await.watch(), of_sessions.watch());
        self.tell_hosts(shared).await;
        self.remote.lock().deleting = None;
        let mut job = BackgroundJob::new("remove the MQTT state of a deletion").about(self.tenure.log());
        loop {
            let outcome = self.drop_deleted_retained(shared).await;
            if job.record(outcome.and(self.tell_sessions(shared, &mut of_sessions, &mut round).await)).is_none() {
                job.back_off().await;
                continue;
            }
            // All branches are cancel-safe, and lead to the same check.
            runtime::select! {
                Some(_) = watches.0.next() => {}
                Some(_) = watches.1.next() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// A round that has failed is finished and not repeated, because sessions may use a new namespace by then.
    async fn tell_sessions(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        deletions: &mut Deletions,
        round: &mut Round,
    ) -> Result<(), BrokerError> {
        loop {
            round.released.recv().await;
            while let Some(deletion) = round.deletions.last() {
                self.confirm(shared, deletions, deletion).await?;
                round.deletions.pop();
            }
            deletions.refresh().await?;
            let deleted;
            (*round, deleted) = Round::begin(deletions);
            if round.deletions.is_empty() {
                return Ok(());
            }
            self.remote.lock().deleting = Some(Arc::clone(&deleted));
            self.tell_hosts(shared).await;
            self.tell_residents(&deleted).await;
            self.remote.lock().deleting = None;
        }
    }

    async fn confirm(
        &self,
        shared: &Shared,
        deletions: &mut Deletions,
        deletion: &Deletion,
    ) -> Result<(), BrokerError> {
        self.check_tenure(shared).await?;
        deletions.confirm(deletion).await
    }
}
