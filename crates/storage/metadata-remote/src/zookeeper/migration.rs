//! Keeps a cluster from splitting when Pulsar 5 migrates its metadata from ZooKeeper to Oxia, where Hulse cannot follow.
//!
//! Pulsar copies nothing until every participant has removed its node, and gives up after a timeout. A server therefore
//! registers and never confirms. A migration can still pass a server that is down or frozen, so no session is used
//! before the state has been read: a bookie would take every ledger that only Oxia lists for garbage.

use std::sync::Arc;

use metadata::{CreateMode, MIGRATION_STATE, MetadataError, Migrated};
use runtime::BackgroundJob;
use serde_json::Value;
use tracing::error;

use super::requests::Request;
use super::session::ZooKeeperSession;

const COORDINATOR: &str = "/pulsar/migration-coordinator";

/// Pulsar names the nodes that it has waited for in its error.
const PARTICIPANT: &str = "/pulsar/migration-coordinator/participants/id-hulse-";

/// Reads the value of [`MIGRATION_STATE`], and returns whether a migration waits for its participants.
pub(super) fn is_preparing(state: &[u8]) -> Result<bool, Migrated> {
    let json: Value = serde_json::from_slice(state).unwrap_or_default();
    let text = |name: &str| json[name].as_str().unwrap_or("unknown").to_owned();
    match text("phase").as_str() {
        _ if state.is_empty() => Ok(false),
        "NOT_STARTED" | "FAILED" => Ok(false),
        "PREPARATION" => Ok(true),
        phase => {
            // The parameters of the URL may be credentials.
            let target = text("targetUrl").split('?').next().unwrap_or_default().to_owned();
            Err(Migrated { phase: phase.to_owned(), target })
        }
    }
}

/// Stays registered as a participant, and returns if a migration goes ahead nevertheless.
pub(super) async fn hold_up(session: &Arc<ZooKeeperSession>) -> Migrated {
    let mut changes = session.watch(COORDINATOR);
    let (mut own_node, mut was_preparing) = (None, false);
    let mut job = BackgroundJob::new("take part in migrations of the metadata");
    loop {
        let registered = register(session, &mut own_node).await;
        let state = async { Request::begin(session, 0).await?.get(MIGRATION_STATE).await }.await;
        if let Ok(state) = &state {
            let is_waiting = match state.as_ref().map_or(Ok(false), |node| is_preparing(&node.value)) {
                Ok(is_waiting) => is_waiting,
                Err(migrated) => return migrated,
            };
            if is_waiting && !was_preparing {
                error!(
                    "holding up Pulsar's migration of the metadata to Oxia, which Hulse cannot use: it will fail and \
                     the cluster stays on ZooKeeper; replace all Hulse processes before you migrate"
                );
            }
            was_preparing = is_waiting;
        }
        if job.record(registered.and(state)).is_none() || changes.next().await.is_none() {
            job.back_off().await;
        }
    }
}

async fn register(session: &Arc<ZooKeeperSession>, own_node: &mut Option<String>) -> Result<(), MetadataError> {
    if let Some(path) = own_node.as_deref()
        && Request::begin(session, 0).await?.get(path).await?.is_some_and(|node| node.stat.mine)
    {
        return Ok(());
    }
    // A store without a Pulsar cluster stays as it is, because a restore needs an empty one.
    for sign in [COORDINATOR, "/admin/clusters"] {
        if Request::begin(session, 0).await?.exists(sign).await? {
            let mode = CreateMode::EphemeralSequential;
            *own_node =
                Some(Request::begin(session, 0).await?.create(PARTICIPANT, &bytes::Bytes::new(), mode).await?.path);
            break;
        }
    }
    Ok(())
}
