//! The [leader epoch](leader_epoch) that this broker tells its clients.
//!
//! Only a log with a single copy can be truncated without a sign. So a cluster has no epoch until a client asks for such
//! a topic, and then keeps it. A standalone notices a replaced log by itself, and never has one.

use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{TopicName, leader_epoch};
use metadata::{Event, MetadataError, Watch};
use runtime::clock::unix_ms;
use runtime::{BackgroundJob, TaskKind};
use tokio::time::{sleep, timeout};

use crate::Shared;

/// The parent of the nodes that name the owners of bundles.
const OWNERS: &str = "/namespace";

/// The pause after each look at the store, so that the bundles that move together share an epoch.
const PAUSE: Duration = Duration::from_millis(250);

/// How long a request waits for the first epoch. Clients are also served while the store is away.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The highest epoch that this broker has seen.
pub(crate) struct LeaderEpoch(AtomicI32);

impl LeaderEpoch {
    pub(crate) fn new() -> Self {
        Self(AtomicI32::new(-1))
    }

    /// -1 if there is none.
    pub(crate) fn get(&self) -> i32 {
        self.0.load(Relaxed)
    }

    pub(crate) fn observe(&self, epoch: i32) {
        self.0.fetch_max(epoch, Relaxed);
    }
}

/// Reads the epoch of a cluster, and keeps following it.
pub(crate) async fn start(shared: &Arc<Shared>) {
    let (weak, node, owners) =
        (Arc::downgrade(shared), shared.store.watch(leader_epoch::PATH), shared.store.watch(OWNERS));
    // The task repeats a read that fails.
    let _ = read(shared).await;
    shared.broker.spawn(TaskKind::Critical("Kafka leader epoch"), move || follow(weak, node, owners));
}

/// Gives the cluster its first epoch if `topic` needs one. After a failure, the next request tries again.
pub(crate) async fn enable_for(shared: &Shared, topic: &TopicName) {
    if shared.nodes.peers.is_some()
        && shared.leader_epoch.get() < 0
        && shared.nodes.all_know_epochs()
        && shared.broker.log_rules().has_single_copies(topic).await.unwrap_or(false)
    {
        let _ = timeout(MAX_WAIT, Box::pin(raise(shared))).await;
    }
}

/// Raises the epoch when a bundle gets an owner, because some clients accept a new leader only with a new epoch.
async fn follow(shared: Weak<Shared>, mut node: Watch, mut owners: Watch) {
    let is_move = |event: &Event| matches!(event, Event::Created { .. } | Event::Modified { .. } | Event::Resync);
    // Bundles may have been acquired before the watch began.
    let mut has_moved = true;
    let mut job = BackgroundJob::new("follow the leader epoch of Kafka");
    while let Some(shared) = shared.upgrade() {
        while node.try_next().is_some() {}
        has_moved |= std::iter::from_fn(|| owners.try_next()).filter(is_move).count() > 0;
        let result =
            if has_moved && shared.leader_epoch.get() >= 0 { raise(&shared).await } else { read(&shared).await };
        drop(shared);
        if job.record(result).is_none() {
            job.back_off().await;
            continue;
        }
        sleep(PAUSE).await;
        // Both branches are cancel-safe, and the other watch is drained next.
        let event = runtime::select! {
            event = node.next() => event.map(|_| false),
            event = owners.next() => event.as_ref().map(is_move),
        };
        let Some(is_new_owner) = event else { return };
        has_moved = is_new_owner;
    }
}

async fn read(shared: &Shared) -> Result<(), MetadataError> {
    leader_epoch::read(&*shared.store).await.map(|epoch| shared.leader_epoch.observe(epoch.unwrap_or(-1)))
}

async fn raise(shared: &Shared) -> Result<(), MetadataError> {
    let raised = leader_epoch::raise_above(&*shared.store, shared.leader_epoch.get(), unix_ms()).await;
    raised.map(|epoch| shared.leader_epoch.observe(epoch))
}
