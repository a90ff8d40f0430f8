//! Keeps a copy of a bookie's directories from serving beside the original.
//!
//! A start is refused while another process with the bookie's id answers through the metadata store. One that is frozen
//! or cut off cannot be told from a dead one, so the start raises the generation in the bookie's [`Claim`]. Clients then
//! refuse the former process, and it exits when it next reads the store.

use std::time::Duration;

use bookkeeper_proto::BookieId;
use bookkeeper_proto::identity::Claim;
use bytes::Bytes;
use cluster_version::ClusterVersion;
use metadata::{Expected, MetadataError, MetadataStore};
use tokio::time::{Instant, sleep};

use super::{ANSWER_POLL_INTERVAL, ContinuityError, node_path};
use crate::cluster::Cluster;

/// How long a registered process with another directory gets to show that it is alive.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// The finding that no other process serves under a bookie's id.
pub struct Vacancy {
    bookie: BookieId,
    path: String,
    next: Claim,
    expected: Expected,
}

impl Vacancy {
    /// The caller holds the lock of `directory`; see [`Claim::directory`].
    pub async fn check(
        store: &dyn MetadataStore,
        cluster: &Cluster,
        bookie: &BookieId,
        directory: String,
    ) -> Result<Vacancy, ContinuityError> {
        let path = Claim::path(&cluster.root, bookie);
        let node = store.get(&path).await?;
        let former = node.as_ref().and_then(|node| Claim::parse(&node.value)).unwrap_or_default();
        if former.directory != directory && is_answering(store, cluster, bookie).await? {
            return Err(ContinuityError::Running { bookie: bookie.clone() });
        }
        let next = Claim {
            cluster: cluster.instance_id.clone().unwrap_or_default(),
            generation: former.generation.saturating_add(1),
            address: String::new(),
            directory,
            cluster_version: ClusterVersion::NEWEST.to_string(),
        };
        let expected = node.map_or(Expected::Absent, |node| Expected::Version(node.stat.version));
        Ok(Vacancy { bookie: bookie.clone(), path, next, expected })
    }

    /// Takes the id. Of several copies that start at once, one succeeds.
    pub async fn claim(self, store: &dyn MetadataStore, address: String) -> Result<Claim, ContinuityError> {
        let claim = Claim { address, ..self.next };
        match store.put(&self.path, claim.to_bytes(), self.expected).await {
            Ok(_) => Ok(claim),
            Err(error) if error.is_bad_version() => Err(ContinuityError::Running { bookie: self.bookie }),
            Err(error) => Err(error.into()),
        }
    }
}

/// Asks through the store, because a copy may have the original's name and address.
async fn is_answering(store: &dyn MetadataStore, cluster: &Cluster, bookie: &BookieId) -> Result<bool, MetadataError> {
    let root = &cluster.root;
    if !store.exists(&root.writable_bookie(bookie)).await? && !store.exists(&root.read_only_bookie(bookie)).await? {
        return Ok(false);
    }
    let request = node_path(cluster, &format!("requests/{bookie}"));
    store.put(&request, Bytes::new(), Expected::Any).await?;
    let deadline = Instant::now() + ANSWER_WAIT;
    while store.exists(&request).await? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(ANSWER_POLL_INTERVAL).await;
    }
    Ok(true)
}
