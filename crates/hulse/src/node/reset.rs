//! `hulse node reset`: empties the directories of a removed node, so that it can join as a new one.
//!
//! A start does not do that by itself, because a supervisor would bring the node back right after its removal.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bookie_server::cluster::Cluster;
use bookie_server::continuity::removal;
use bookie_server::cookies::{Folder, FolderContents};
use bookkeeper_proto::LedgersRoot;
use hulse_config::Bookie as BookieKeys;
use metadata::{MetadataError, MetadataStore};

use crate::files::bookie_folder;
use crate::process::AnyError;

pub(super) async fn reset(store: &dyn MetadataStore, keys: &BookieKeys, data_dir: &Path) -> Result<(), AnyError> {
    let mut is_changed = false;
    for folder in folders(keys, &data_dir.to_string_lossy()) {
        // An interruption must not leave files without their proof.
        let discarded = folder.home.with_extension("removed");
        let failed = |error| format!("cannot empty {}: {error}", folder.configured);
        delete(&discarded).map_err(failed)?;
        if is_removed(store, &folder).await? {
            fs::rename(&folder.home, &discarded).and_then(|()| delete(&discarded)).map_err(failed)?;
            cli_tools::print_line(&format!("emptied {}; the node joins as a new one", folder.configured));
            is_changed = true;
        }
    }
    if !is_changed {
        cli_tools::print_line("nothing was changed: these are not the directories of a removed node");
    }
    Ok(())
}

/// Returns a directory that is left from before a removal.
pub(super) async fn left_over(
    store: &dyn MetadataStore,
    keys: &BookieKeys,
    data_dir: &str,
) -> Result<Option<PathBuf>, MetadataError> {
    for folder in folders(keys, data_dir) {
        if is_removed(store, &folder).await? {
            return Ok(Some(folder.configured.into()));
        }
    }
    Ok(None)
}

fn folders(keys: &BookieKeys, data_dir: &str) -> Vec<Folder> {
    let lists =
        [&keys.journal_directory.0, &keys.journal_directories.0, &keys.ledger_directories.0, &keys.index_directories.0];
    let all = BTreeSet::from_iter(lists.into_iter().flatten().map(String::as_str).chain([data_dir]));
    all.into_iter().map(bookie_folder).collect()
}

async fn is_removed(store: &dyn MetadataStore, folder: &Folder) -> Result<bool, MetadataError> {
    let Ok(FolderContents::Cookie { cookie, .. }) = folder.inspect() else { return Ok(false) };
    // The store of another cluster has no record under this instance id.
    let cluster = Cluster { root: LedgersRoot::default(), instance_id: cookie.instance_id };
    removal::covers(store, &cluster, &cookie.bookie, &folder.home).await
}

fn delete(folder: &Path) -> std::io::Result<()> {
    if folder.exists() { fs::remove_dir_all(folder) } else { Ok(()) }
}
