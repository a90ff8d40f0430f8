//! `hulse node remove`, and the node's side of it.
//!
//! The command asks the node to take no more entries, copies its ledgers, asks it to stop, and deletes its cookie. Its
//! requests are ephemeral, so the node goes back to work if the command is interrupted.
//!
//! A ledger can name a node that has none of its entries, and the store has no index of that. So all ledgers are read
//! once. Before and after that, only new ones are read, and those that the node says it stores.
//!
//! **Invariant:** the cookie is deleted only while the node is down, and after each ledger was seen without it while it
//! took no entries. For a ledger of which it stores anything, that was after it had stopped.

use std::sync::Arc;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use auto_recovery::{CONCURRENT_COPIES, Catalog, LedgersOf, Locks, RESTARTING, Repairer};
use bookie_server::cluster::{self, Cluster, LayoutMode};
use bookie_server::continuity::{node_path, removal};
use bookie_server::health::Health;
use bookkeeper_proto::{BookieId, LedgerId};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hulse_config::Bookie as BookieKeys;
use ledger::directory::{RETURNS, RemoteBookies};
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};
use metadata_backup::Inventory as _;
use runtime::{BackgroundJob, Next, Work, clock};
use thiserror::Error;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::metadata_command::throttled;
use crate::process::{self, AnyError};

/// Has the children `drain-<bookie>` and `stop-<bookie>`.
const REQUESTS: &str = "/hulse/nodes-1/requests";
/// Exists while a removal runs. Two at once could each count on the other's node. Its end tells the other nodes that
/// ledgers may have lost replicas.
pub(super) const LOCK: &str = "/hulse/nodes-1/removal";

/// How long a step may make no progress.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, Error)]
enum RemovalError {
    #[error("the cluster has no node {0}: `hulse node status` lists them")]
    Unknown(BookieId),
    #[error(
        "at least two other nodes must be up and writable: add a node first, or go on with fewer by naming all lost nodes to `hulse node abandon`"
    )]
    TooFew,
    #[error(
        "ledgers have {replicas} replicas, and only {others} other nodes are up: add a node first, or pass --accept-fewer-replicas"
    )]
    FewerReplicas { replicas: usize, others: usize },
    #[error("{0} does not react: stop it, and run the command again")]
    NoReaction(BookieId),
    #[error("{0} has started again: run the command again")]
    StartedAgain(BookieId),
    #[error(
        "cannot move {count} ledgers, so the node stays in the cluster (if its disk is lost, use `hulse node abandon`); ledger {ledger}"
    )]
    Stuck { count: usize, ledger: i64, source: Box<auto_recovery::RepairError> },
}

/// What a node has made of the requests to it.
struct Requests {
    store: Arc<dyn MetadataStore>,
    id: BookieId,
    health: Arc<Health>,
    is_draining: bool,
}

/// Carries out the requests to this node, until the store is closed.
pub(super) async fn follow(store: Arc<dyn MetadataStore>, id: BookieId, health: Arc<Health>) {
    let changes = store.watch(REQUESTS).into_stream();
    let requests = Requests { store, id, health, is_draining: false };
    BackgroundJob::new("read the requests of `hulse node remove`").run(changes, requests).await;
}

impl Work for Requests {
    type Error = MetadataError;

    async fn run(&mut self) -> Result<Next, MetadataError> {
        let requests = self.store.children(REQUESTS).await?;
        let is_draining = requests.contains(&format!("drain-{}", self.id));
        if std::mem::replace(&mut self.is_draining, is_draining) != is_draining {
            match self.health.request_read_only(is_draining) {
                Ok(()) => info!(is_draining, "the removal of this node has begun or was interrupted"),
                Err(error) => warn!(%error, "cannot follow `hulse node remove`"),
            }
        }
        if !requests.contains(&format!("stop-{}", self.id)) {
            return Ok(Next::OnCause);
        }
        info!("this node is drained, and leaves the cluster");
        process::ask_to_stop();
        Ok(Next::Never)
    }
}

/// Holds back a node that its supervisor has started again while its removal is being completed.
pub(super) async fn wait_for_end(store: &dyn MetadataStore, id: &BookieId) -> Result<(), MetadataError> {
    let request = format!("{REQUESTS}/stop-{id}");
    if store.exists(&request).await? {
        info!("waiting until the removal of this node has ended");
        let mut changes = store.watch(REQUESTS);
        while store.exists(&request).await? {
            changes.next().await;
        }
    }
    Ok(())
}

pub(super) async fn remove(
    store: &Arc<dyn MetadataStore>,
    keys: &BookieKeys,
    id: &BookieId,
    accepts_fewer: bool,
) -> Result<(), AnyError> {
    let catalog = super::catalog(store);
    let cluster = cluster::join(&**store, &catalog.root, LayoutMode::NotMaintained).await?;
    hold(&**store, LOCK).await?;
    let bookies = super::bookies(store, keys)?;
    check(&catalog, &bookies, id, accepts_fewer).await?;
    let (repairer, mut locks) = super::repair_tools(store, keys, id, Arc::default())?;
    let repairer = repairer.without(vec![id.clone()]);
    let mut own = LedgersOf::new(id.clone());
    let is_down = async || catalog.registered().await.map(|registered| registered.presence(id) == Presence::Gone);
    // The second round finds what a process with an old list of bookies has placed there during the first.
    for (request, step, awaited) in [("drain", "draining", Presence::ReadOnly), ("stop", "stopping", Presence::Gone)] {
        cli_tools::print_error(&format!("{step} {id}"));
        if awaited == Presence::Gone && !is_down().await? {
            own.read_again(&stored_on(&catalog, &bookies, id).await?);
        }
        hold(&**store, &format!("{REQUESTS}/{request}-{id}")).await?;
        let reaction = timeout(PATIENCE, until_registered_as(&catalog, id, awaited)).await;
        reaction.map_err(|_| RemovalError::NoReaction(id.clone()))??;
        move_ledgers(&catalog, &mut own, &repairer, &mut locks).await?;
    }
    if !is_down().await? {
        return Err(RemovalError::StartedAgain(id.clone()).into());
    }
    removal::record(&**store, &cluster, id).await?;
    forget(&**store, &cluster, id).await?;
    cli_tools::print_line(&format!("removed {id}; its data directory may be deleted"));
    Ok(())
}

/// Returns when the bookie is registered in the awaited way, or not at all.
pub(super) async fn until_registered_as(catalog: &Catalog, id: &BookieId, awaited: Presence) -> Result<(), AnyError> {
    let mut changes = catalog.store.watch(&catalog.root.available());
    while ![awaited, Presence::Gone].contains(&catalog.registered().await?.presence(id)) {
        changes.next().await;
    }
    Ok(())
}

/// Deletes what the store has about a node that no ledger names.
pub(super) async fn forget(store: &dyn MetadataStore, cluster: &Cluster, id: &BookieId) -> Result<(), AnyError> {
    // A new node at the same address must not be taken for one whose disk went back in time.
    let of_bookie = ["progress", "running", "doubt", "absent-1"].map(|parent| node_path(cluster, parent));
    let parents = of_bookie.iter().map(String::as_str).chain([
        broker::NODE_BROKERS,
        broker_checks::stalls::STALLS,
        super::admission::NEW_NODES,
        RESTARTING,
        RETURNS,
    ]);
    for path in parents.map(|parent| format!("{parent}/{id}")).chain([cluster.root.cookie(id)]) {
        match store.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Creates an ephemeral node, as soon as no other session has it.
pub(super) async fn hold(store: &dyn MetadataStore, path: &str) -> Result<(), MetadataError> {
    if store.exists(path).await? {
        cli_tools::print_error("waiting for another removal to end");
    }
    let mut changes = store.watch(path);
    loop {
        match store.create(path, Bytes::new(), CreateMode::Ephemeral).await {
            Err(error) if error.is_bad_version() => _ = changes.next().await,
            result => return result.map(drop),
        }
    }
}

/// Returns the ledgers of which a running node stores anything, or all ledgers if it does not tell.
async fn stored_on(catalog: &Catalog, bookies: &RemoteBookies, id: &BookieId) -> Result<Vec<LedgerId>, AnyError> {
    let stored = async { bookies.find(id).await?.ledgers().await.ok() };
    match stored.await {
        // A Java bookie lists none.
        Some(stored) if !stored.is_empty() => Ok(Vec::from_iter(stored)),
        Some(_) | None => Ok(catalog.ledgers().await?),
    }
}

async fn check(catalog: &Catalog, bookies: &RemoteBookies, id: &BookieId, accepts_fewer: bool) -> Result<(), AnyError> {
    if !catalog.store.exists(&catalog.root.cookie(id)).await? {
        return Err(RemovalError::Unknown(id.clone()).into());
    }
    let registered = catalog.registered().await?;
    let others = registered.writable.iter().filter(|other| *other != id).count();
    if others < 2 {
        return Err(RemovalError::TooFew.into());
    }
    // The replicas of a node that is down are missing already.
    if accepts_fewer || registered.presence(id) == Presence::Gone {
        return Ok(());
    }
    let own = LedgersOf::new(id.clone()).search(catalog, stored_on(catalog, bookies, id).await?).await?;
    match own.into_iter().map(|(_, replicas)| replicas).max() {
        Some(replicas) if replicas > others => Err(RemovalError::FewerReplicas { replicas, others }.into()),
        Some(_) | None => Ok(()),
    }
}

/// Returns when a search finds no ledger that names the bookie.
async fn move_ledgers(
    catalog: &Catalog,
    own: &mut LedgersOf,
    repairer: &Repairer,
    locks: &mut Locks,
) -> Result<(), AnyError> {
    let (progress, mut advanced) = (throttled(cli_tools::print_error), clock::now());
    let locks = &tokio::sync::Mutex::new(locks);
    let resize = |(ledger, _)| async move {
        // Auto-recovery may keep the lock of a ledger that it cannot repair, and that one is moved without.
        locks.lock().await.claim(ledger).await?;
        let resized = repairer.another().resize(ledger).await;
        locks.lock().await.release(ledger).await?;
        Ok::<_, AnyError>((ledger, resized))
    };
    loop {
        let ledgers = own.search(catalog, catalog.ledgers().await?).await?;
        if ledgers.is_empty() {
            return Ok(());
        }
        let (mut done, mut failed) = (0, None);
        let mut moves = stream::iter(ledgers.clone()).map(resize).buffer_unordered(CONCURRENT_COPIES);
        while let Some((ledger, resized)) = moves.try_next().await? {
            match resized {
                Ok(_) => (done, advanced) = (done + 1, clock::now()),
                Err(error) => failed = Some((ledger.0, Box::new(error))),
            }
            progress("moving ledgers", done, ledgers.len());
        }
        match failed {
            Some((ledger, source)) if clock::now() - advanced > PATIENCE => {
                return Err(RemovalError::Stuck { count: ledgers.len() - done, ledger, source }.into());
            }
            Some(_) => sleep(Duration::from_secs(1)).await,
            None => {}
        }
    }
}
