//! Notices a metadata store that belongs to another cluster or went back in time. Such a store would issue ledger ids
//! a second time, and would make garbage collection delete live ledgers.
//!
//! [`CheckedStore`] lets no request through in a session that has not been checked. The evidence of an older store is
//! on the bookies' disks ([`Mark`]), so the other processes ask the registered bookies. The nodes are below
//! `underreplication/hulse-<instance id>`, where BookKeeper ignores them:
//!
//! | Node | Meaning |
//! |---|---|
//! | `marks/<bookie>` | The serial number of the bookie's mark. |
//! | `progress/<bookie>` | How far the bookie's disks have come, to notice that they went back in time. |
//! | `running/<bookie>` | The bookie has not stopped cleanly, so its disks may have come further than that. |
//! | `doubt/<bookie>` | The bookie has not compared its ledgers with the other replicas yet; see [`Doubt`]. |
//! | `absent-1/<bookie>` | The other bookies that are not writable, which decides for whom that comparison waits. |
//! | `removed-1/<bookie>` | The serial number of its mark when its ledgers had been moved away; see [`removal`]. |
//! | `requests/<bookie>` | A process waits for this bookie's check. The bookie deletes the node if the check passes. |
//! | `older` | A bookie found that the store went back in time. The value is its evidence. |
//! | `accepted` | Rewritten whenever an operator accepts an older store. |
//! | `unreconciled-1` | An older store was accepted, and lacks ledgers that bookies have. No garbage is collected, and no broker starts. |

mod checked;
mod claim;
mod mark;
mod progress;
pub mod removal;

use std::path::PathBuf;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore, Node};
use tokio::time::{Instant, sleep};

pub use self::checked::{CheckedStore, Reconnect};
pub use self::claim::Vacancy;
pub use self::mark::Mark;
pub use self::progress::Doubt;
use crate::cluster::Cluster;

/// Interval at which a process looks for the answer of a bookie.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why the metadata store must not be used.
#[derive(Debug, thiserror::Error)]
pub enum ContinuityError {
    #[error(
        "the metadata store belongs to another cluster: its instance id is `{found}` instead of `{ours}`. Nothing is \
         written or deleted; bring back this cluster's store"
    )]
    OtherCluster { found: String, ours: String },
    #[error(
        "the metadata store has lost this bookie's cookie `{path}`, or has another one; bring back the current store"
    )]
    Cookie { path: String },
    #[error(
        "the metadata store went back in time: {evidence}. Nothing was deleted. Bring back the current store; or, to \
         go on with this one, stop all brokers and start every bookie once with --accept-older-store"
    )]
    Older { evidence: String },
    #[error("an older metadata store was accepted while this process was running; start it again")]
    Accepted,
    #[error(
        "bookie {bookie} is running already, in another process. If this directory is a copy of its disk, empty it: every \
         bookie needs its own data and its own id"
    )]
    Running { bookie: BookieId },
    #[error(
        "a copy of this bookie's directories has started at {address}, and serves in its place; keep only one of the two"
    )]
    Replaced { address: String },
    #[error("cannot use `{}`; if the file is corrupt and the metadata store is current, delete it", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("cannot check that the metadata store is current")]
    Metadata(#[from] MetadataError),
}

/// Returns the path of a node in the table above.
pub fn node_path(cluster: &Cluster, name: &str) -> String {
    format!("{}/underreplication/hulse-{}/{name}", cluster.root, cluster.instance_id.as_deref().unwrap_or_default())
}

/// Returns the path of the node that exists until an accepted store has been reconciled with the bookies.
pub fn unreconciled_path(cluster: &Cluster) -> String {
    node_path(cluster, "unreconciled-1")
}

async fn read_text(store: &dyn MetadataStore, path: &str) -> Result<Option<String>, MetadataError> {
    Ok(store.get(path).await?.map(text_of))
}

fn text_of(node: Node) -> String {
    String::from_utf8_lossy(&node.value).into_owned()
}

async fn delete_if_present(store: &dyn MetadataStore, path: &str) -> Result<(), MetadataError> {
    store.delete(path, Expected::Any).await.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// Checks the instance id, and that no bookie has reported the store as older.
async fn check_cluster(store: &dyn MetadataStore, cluster: &Cluster) -> Result<(), ContinuityError> {
    check_cluster_and_read(store, cluster, []).await.map(|[]| ())
}

/// Like [`check_cluster`], and returns further nodes from the same round trip. If the store is replaced at that moment,
/// they may be those of another cluster.
async fn check_cluster_and_read<const N: usize>(
    store: &dyn MetadataStore,
    cluster: &Cluster,
    further: [String; N],
) -> Result<[Option<Node>; N], ContinuityError> {
    let paths = Vec::from_iter([cluster.root.instance_id(), node_path(cluster, "older")].into_iter().chain(further));
    let mut nodes = store.get_all(&paths).await?.into_iter();
    let mut next = || nodes.next().flatten();
    let found = next().map_or_else(|| "none".to_owned(), text_of);
    if let Some(ours) = cluster.instance_id.clone().filter(|ours| *ours != found) {
        return Err(ContinuityError::OtherCluster { found, ours });
    }
    match next().map(text_of) {
        Some(evidence) => Err(ContinuityError::Older { evidence }),
        None => Ok(std::array::from_fn(|_| next())),
    }
}

/// Waits until each writable bookie that keeps a mark has checked this store. A registration alone proves nothing,
/// because a snapshot contains registrations too. One that outlasts two session timeouts is being renewed, as by a
/// bookie that was downgraded and never answers.
async fn ask_bookies(store: &dyn MetadataStore, cluster: &Cluster) -> Result<(), ContinuityError> {
    let (began, patience) = (Instant::now(), store.session().current().timeout.saturating_mul(2));
    let mut asked = Vec::new();
    for bookie in store.children(&node_path(cluster, "marks")).await? {
        let request = node_path(cluster, &format!("requests/{bookie}"));
        let registration = cluster.root.writable_bookie(&BookieId(bookie));
        if store.exists(&registration).await? {
            store.put(&request, Bytes::new(), Expected::Any).await?;
            asked.push((request, registration));
        }
    }
    for (request, registration) in asked {
        while began.elapsed() < patience && store.exists(&request).await? && store.exists(&registration).await? {
            check_cluster(store, cluster).await?;
            sleep(ANSWER_POLL_INTERVAL.max(began.elapsed() / 10)).await;
        }
    }
    check_cluster(store, cluster).await
}
