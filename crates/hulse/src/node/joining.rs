//! Finds the cluster of a node, and initializes a store that is empty.
//!
//! **Invariant:** a node that has data initializes nothing. To it, an empty store is a lost store or a wrong address.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgersRoot};
use broker::NewCluster;
use metadata::{Expected, MetadataStore};
use runtime::random;
use thiserror::Error;
use tracing::info;

use super::settings::Settings;
use crate::process::AnyError;

/// Holds the name of a cluster that nodes have formed. Of several nodes that start at once, the first to write it decides.
pub(super) const CLUSTER_NAME: &str = "/hulse/nodes-1/cluster";

pub(super) const DEFAULT_NAME: &str = "hulse";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Error)]
pub(super) enum JoinError {
    #[error(
        "clusterName is `{configured}`, but the cluster is named `{found}`: remove the key, or check metadataStoreUrl"
    )]
    OtherName { configured: String, found: String },
    #[error(
        "the metadata store has a cluster that `hulse node` has not set up: set clusterName to the name that was given to `hulse initialize-cluster-metadata`"
    )]
    NoName,
    #[error(
        "this node has been in a cluster, but the metadata store is empty: check metadataStoreUrl, or bring the metadata back with `hulse metadata restore`"
    )]
    EmptyStore,
    #[error(
        "the cluster knows the node {0}, but its data directory is empty: mount its disk, or check --data-dir. If this is a further node, give it an advertisedAddress of its own. If the disk is lost, run `hulse node remove {0}`, or `hulse node abandon` if several are, and start the node again"
    )]
    EmptyFolder(BookieId),
    #[error(
        "this node was removed from the cluster, which needs nothing in {} any more: leave it stopped, or run `hulse node reset` with its --data-dir and configuration to let it join as a new node. In Kubernetes, a new pod does that by itself",
        .0.display()
    )]
    Removed(PathBuf),
}

/// Returns the name of the cluster.
pub(super) async fn join(
    settings: &Settings,
    store: &Arc<dyn MetadataStore>,
    id: &BookieId,
) -> Result<String, AnyError> {
    if metadata_backup::is_being_filled(&**store).await? {
        info!("waiting until `hulse metadata restore` has ended, or the directory of `hulse node grow` runs as a node");
        while metadata_backup::is_being_filled(&**store).await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    super::removal::wait_for_end(&**store, id).await?;
    if let Some(folder) = super::reset::left_over(&**store, &settings.bookie, &settings.folder).await? {
        return Err(JoinError::Removed(folder).into());
    }
    let (root, configured) = (LedgersRoot::default(), settings.broker.keys.cluster_name.as_str());
    let is_new = !crate::bookie::has_cookie(&settings.bookie);
    if is_new && store.exists(&root.cookie(id)).await? {
        return Err(JoinError::EmptyFolder(id.clone()).into());
    }
    if settings.has_one_store && !store.exists(root.as_str()).await? && !store.exists("/admin").await? {
        if !is_new {
            return Err(JoinError::EmptyStore.into());
        }
        let name = if configured.is_empty() { DEFAULT_NAME } else { configured };
        match store.put(CLUSTER_NAME, name.to_owned().into(), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => return Err(error.into()),
            _ => {}
        }
    }
    let Some(node) = store.get(CLUSTER_NAME).await? else {
        return match &broker::clusters_in(&**store).await?[..] {
            [only] if settings.has_one_store => Ok(check_name(configured, only)?),
            _ if configured.is_empty() => Err(JoinError::NoName.into()),
            _ => Ok(configured.to_owned()),
        };
    };
    let name = check_name(configured, &String::from_utf8_lossy(&node.value))?;
    // Every step is idempotent, so a node completes what another has begun.
    if is_new && !broker::is_initialized(&**store, &name).await? {
        ledger::initialize(&**store, &random::uuid().to_string()).await?;
        let data = settings.broker.urls(&settings.host);
        let cluster =
            NewCluster { name: name.clone(), data, default_namespace_bundles: None, transaction_coordinators: 16 };
        broker::initialize_cluster(&**store, store.clone(), &cluster).await?;
        info!(cluster = name, "initialized a new cluster");
    }
    Ok(name)
}

/// Returns `found` unless another name is configured.
pub(super) fn check_name(configured: &str, found: &str) -> Result<String, JoinError> {
    match configured.is_empty() || configured == found {
        true => Ok(found.to_owned()),
        false => Err(JoinError::OtherName { configured: configured.to_owned(), found: found.to_owned() }),
    }
}

/// Returns the node's line of the ready message.
pub(super) async fn banner(store: &dyn MetadataStore, id: &BookieId) -> String {
    let advice = match store.children(&LedgersRoot::default().cookies()).await.map(|members| members.len()) {
        Ok(1) => ", the only one so far: nothing is replicated until a second node joins",
        Ok(2) => ", one of two: a third is needed to go on when one fails",
        _ => "",
    };
    format!("node      {id}{advice}")
}
