//! The proof that the cluster needs nothing from the directories of a removed bookie.
//!
//! A missing cookie proves nothing, because the store may be an older one. So a removal records the serial number of the
//! bookie's mark. Every start raises that number, so the record does not cover a directory that has served since.

use std::path::Path;

use bookkeeper_proto::BookieId;
use metadata::{Expected, MetadataError, MetadataStore};

use super::{mark, node_path, read_text};
use crate::cluster::Cluster;

const RECORDS: &str = "removed-1";

/// The caller has found that the bookie is down, and that no ledger names it.
pub async fn record(store: &dyn MetadataStore, cluster: &Cluster, bookie: &BookieId) -> Result<(), MetadataError> {
    let Some(mark) = store.get(&path(cluster, "marks", bookie)).await? else { return Ok(()) };
    store.put(&path(cluster, RECORDS, bookie), mark.value, Expected::Any).await.map(drop)
}

/// Whether the bookie has left the cluster, and all that is in `folder` was moved to other bookies.
pub async fn covers(
    store: &dyn MetadataStore,
    cluster: &Cluster,
    bookie: &BookieId,
    folder: &Path,
) -> Result<bool, MetadataError> {
    let recorded = read_text(store, &path(cluster, RECORDS, bookie)).await?.and_then(|text| text.parse::<u64>().ok());
    let found = mark::serial_in(folder, &path(cluster, "marks", bookie));
    Ok(found.zip(recorded).is_some_and(|(found, recorded)| found <= recorded)
        && !store.exists(&cluster.root.cookie(bookie)).await?)
}

fn path(cluster: &Cluster, parent: &str, bookie: &BookieId) -> String {
    node_path(cluster, &format!("{parent}/{bookie}"))
}
