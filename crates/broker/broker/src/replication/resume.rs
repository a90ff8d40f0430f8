//! Opens the topics that have a replicator when no client does. Otherwise a backlog would stay where it is after a
//! restart or an unload, until somebody happens to use the topic.
//!
//! Each bundle is searched once whenever its owner or its namespace's clusters have changed. A bundle without an owner
//! gets one only if it has such a topic. While only one cluster is registered, nothing runs.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, Bundle, Namespace};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use metadata::Watch;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::clock::since_start;
use runtime::{BackgroundJob, Backoff, HashMap, TaskKind};
use tenancy::Owner;
use topics::TopicRequest;

use super::Replication;
use crate::catalog::Creation;

/// How often ownership and the clusters' registrations are compared with what they were.
const INTERVAL: Duration = Duration::from_secs(5);

/// The number of tenants that are searched at a time, so that one whose topics cannot open does not hold up the others.
const CONCURRENT_TENANTS: usize = 4;

/// The number of a tenant's topics that are opened at a time. Each waits for several writes to the disk.
const CONCURRENT_OPENS: usize = 64;

/// The time that a closed topic is left alone, so that its deletion or its move can finish.
const REOPEN_AFTER: Duration = Duration::from_secs(1);

/// The longest delay between two attempts to open a closed topic.
const LONGEST_REOPEN_DELAY: Duration = Duration::from_secs(16);

/// The circumstances in which a bundle was searched.
#[derive(PartialEq)]
struct Searched {
    /// The term and tenure of this broker's ownership, or `None` if the bundle had no owner.
    ownership: Option<(u64, u64)>,
    clusters: Vec<String>,
}

impl Replication {
    /// Runs until its shard stops.
    pub(super) async fn resume_replication(self: Arc<Self>) {
        let mut searched = HashMap::default();
        let mut unowned_since = since_start();
        // Listing the namespaces reads all of them, so it is repeated only after a change.
        let mut listed: Option<(Vec<NamespaceName>, Watch)> = None;
        let mut job = BackgroundJob::new("look for topics to replicate");
        loop {
            // Watch before checking, so that a cluster created after the check is noticed.
            let mut changes = self.tenancy.watch_below("/admin/clusters");
            self.refresh_remote_clusters().await;
            let is_remote = |cluster: &String| *cluster != self.config.cluster && cluster != "global";
            if self.tenancy.clusters().await.is_ok_and(|clusters| !clusters.iter().any(is_remote)) {
                listed = None;
                job.succeeded();
                if changes.next().await.is_none() {
                    return;
                }
                continue;
            }
            drop(changes);
            if self.config.replication.check_interval.is_some_and(|every| since_start() > unowned_since + every) {
                // Another broker may have owned such a bundle between two looks.
                searched.retain(|_, searched: &mut Searched| searched.ownership.is_some());
                (unowned_since, listed) = (since_start(), None);
            }
            if let Some((_, changes)) = &mut listed
                && tokio::time::timeout(Duration::ZERO, changes.next()).await.is_ok()
            {
                listed = None;
            }
            let search = async {
                if listed.is_none() {
                    let changes = self.tenancy.watch_below("/admin/policies");
                    listed = Some((self.namespaces_with_remotes().await?, changes));
                }
                self.search_bundles(listed.as_ref().map_or(&[], |(names, _)| names), &searched).await
            };
            if let Some(current) = job.record(Box::pin(search).await) {
                searched = current;
            }
            job.wait(INTERVAL).await;
        }
    }

    /// Searches the bundles for which `before` is out of date. Returns all bundles that are up to date.
    async fn search_bundles(
        self: &Arc<Self>,
        names: &[NamespaceName],
        before: &HashMap<Bundle, Searched>,
    ) -> Result<HashMap<Bundle, Searched>, BrokerError> {
        let tenants = names.chunk_by(|one, next| one.tenant() == next.tenant());
        let searches = Vec::from_iter(tenants.map(|names| self.search_tenant(names, before)));
        stream::iter(searches).buffer_unordered(CONCURRENT_TENANTS).try_concat().await
    }

    async fn search_tenant(
        self: &Arc<Self>,
        names: &[NamespaceName],
        before: &HashMap<Bundle, Searched>,
    ) -> Result<HashMap<Bundle, Searched>, BrokerError> {
        let (tenancy, mut current) = (&self.tenancy, HashMap::default());
        for name in names {
            let Some(namespace) = tenancy.namespace(name).await?.filter(|found| !found.policies.deleted) else {
                continue;
            };
            let mut due = HashMap::default();
            for bundle in namespace.bundles.all(name.as_str()) {
                let ownership = match self.ownership.local_ownership(&bundle) {
                    Ok(Some(Owner::Us { term, tenure })) => Some((term, tenure)),
                    Ok(None) if self.ownership.other_owner(&bundle).await.is_ok_and(|other| other.is_none()) => None,
                    Ok(_) | Err(_) => continue,
                };
                let now = Searched { ownership, clusters: namespace.policies.replication_clusters.clone() };
                let is_known = before.get(&bundle) == Some(&now);
                (if is_known { &mut current } else { &mut due }).insert(bundle, now);
            }
            if due.is_empty() {
                continue;
            }
            let mut topics = tenancy.persistent_topics(name).await?;
            topics.retain(|topic| due.contains_key(&namespace.bundles.of(name.as_str(), topic.bundle_hash())));
            let namespace = &namespace;
            let open = |topic: TopicName| async move {
                if let Err(error) = self.open_if_replicated(&topic, namespace).await {
                    tracing::debug!(%topic, %error, "cannot open a topic to replicate it, trying again");
                    // The topic is retried by itself, so that it does not hold up the others.
                    let replication = self.clone();
                    self.shards
                        .spawn(TaskKind::Job("reopening a replicated topic"), move || replication.reopen_soon(topic));
                }
            };
            stream::iter(topics).for_each_concurrent(CONCURRENT_OPENS, open).await;
            current.extend(due);
        }
        Ok(current)
    }

    /// The namespaces of the tenants that may use another cluster.
    async fn namespaces_with_remotes(&self) -> Result<Vec<NamespaceName>, BrokerError> {
        let (tenancy, mut names) = (&self.tenancy, Vec::new());
        for tenant in tenancy.tenants().await? {
            let info = tenancy.cached_tenant(&tenant).await?;
            if info.is_some_and(|info| info.allowed_clusters.iter().any(|cluster| *cluster != self.config.cluster)) {
                let all = tenancy.namespaces(&tenant).await?;
                names.extend(all.iter().filter_map(|name| NamespaceName::parse(name).ok()));
            }
        }
        Ok(names)
    }

    async fn open_if_replicated(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        let Some(stored) = self.tenancy.stored_info(topic).await? else { return Ok(()) };
        let has_cursor = stored.cursors.iter().flatten().any(|(name, _)| name.starts_with(replication::PREFIX));
        let is_remote = |cluster: &String| *cluster != self.config.cluster;
        let copies_history =
            self.config.replication.starts_at_earliest && namespace.policies.replication_clusters.iter().any(is_remote);
        if has_cursor || copies_history { self.open_if_ours(topic).await } else { Ok(()) }
    }

    /// Has the topic's bundle assigned, and opens the topic if that is to this broker. Any other owner searches the
    /// bundle itself.
    async fn open_if_ours(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let is_gone = self.tenancy.namespace(&topic.namespace()).await?.is_none_or(|found| found.policies.deleted)
            || !self.tenancy.managed_ledger_exists(topic).await?;
        if is_gone || matches!(self.owners.owner(topic).await?, (_, Owner::Other(_))) {
            return Ok(());
        }
        self.router.ask_topic(topic, Creation::Never, |reply| TopicRequest::Touch { reply }).await
    }

    /// Keeps trying until the topic is open, is gone, or belongs to another broker.
    pub(super) async fn reopen_soon(self: Arc<Self>, topic: TopicName) {
        let mut backoff = Backoff::new(REOPEN_AFTER, LONGEST_REOPEN_DELAY);
        loop {
            backoff.wait().await;
            match self.open_if_ours(&topic).await {
                Err(error) if error.kind != broker_types::BrokerErrorKind::NotAllowed => {}
                Ok(()) | Err(_) => return,
            }
        }
    }
}
