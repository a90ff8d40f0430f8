//! Turns a standalone server into the first node of a cluster, without copying its log.
//!
//! | Step | After an interruption |
//! |---|---|
//! | [`grow`] copies the metadata into the store, and the ticket of that copy into the directory. | The standalone server works, and no node uses the store. The next `grow` replaces the copy. |
//! | `grow` marks the directory as a node's. | The step is atomic. |
//! | At the node's first start, [`adopt`] gives the log and the ledgers to its bookie, and deletes both tickets. | The next start repeats it. Other nodes wait. |

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::BookieConfig;
use bookie_server::HOME_FOLDER;
use bookie_server::cookies::FolderContents;
use bookkeeper_proto::{BookieId, LedgersRoot};
use broker::api::ClusterData;
use disk::RealDisk;
use hulse_config::Values;
use metadata::{EmbeddedStore, Expected, MetadataStore};
use metadata_backup::{Backup, MOVING, Progress};
use serde_json::Value;
use thiserror::Error;
use tracing::info;

use super::joining::{CLUSTER_NAME, check_name};
use super::settings::Settings;
use crate::added_disks::{self, AddedDisks};
use crate::consistency::{self, AcceptedLoss};
use crate::files::{bookie_folder, write_durably};
use crate::metadata_command::throttled;
use crate::process::AnyError;
use crate::{data_folder, standalone};

/// The file with the ticket; see [`MOVING`].
const TICKET_FILE: &str = "MOVING-1";
/// Its name with added disks. A release that would adopt only the first log does not find it.
const TICKET_FILE_WITH_DISKS: &str = "MOVING-2";

#[derive(Debug, Error)]
pub(super) enum GrowthError {
    #[error("`{}` has no data of a standalone server: check --data-dir", .0.display())]
    NoStandalone(PathBuf),
    #[error("`{}` belongs to a node already: start it with `hulse node`", .0.display())]
    IsNode(PathBuf),
    #[error(
        "a standalone server grows into one store: remove configurationMetadataStoreUrl and bookkeeperMetadataServiceUri"
    )]
    SeveralStores,
    #[error(
        "the store is not empty, it has `/{0}`: grow into a new store or a new chroot of ZooKeeper, before any node starts"
    )]
    NotEmpty(String),
    #[error(
        "the store does not have the metadata of this directory: check metadataStoreUrl, or run `hulse node grow` again"
    )]
    OtherStore,
    #[error(
        "the log of a standalone server stays in its data directory: remove journalDirectories, ledgerDirectories and indexDirectories"
    )]
    OtherFolders,
    #[error(
        "the logs of a standalone server stay on their disks: set both journalDirectories and ledgerDirectories to `{0}`, and remove indexDirectories"
    )]
    OtherDisks(String),
    #[error("`{}`, which lists the added disks, is missing: put it back", .0.display())]
    NoList(PathBuf),
    #[error(
        "this directory has begun to join as the node {0}: start it with that address and port, and the same --data-dir"
    )]
    OtherId(BookieId),
    #[error(
        "this node would advertise `{0}`, which leads every other machine to itself: remove advertisedAddress and bindAddress, or set them to an address that all nodes reach. If all nodes run on this machine, set allowLoopback=true"
    )]
    Loopback(String),
}

/// `hulse node grow`.
pub(super) async fn grow(root: &Path, values: &Values, store: &Arc<dyn MetadataStore>) -> Result<(), AnyError> {
    let is_marked = data_folder::is_of_node(root)?;
    if is_marked && root.join(HOME_FOLDER).exists() {
        return Err(GrowthError::IsNode(root.to_owned()).into());
    }
    if !root.join(consistency::store_file()).exists() {
        return Err(GrowthError::NoStandalone(root.to_owned()).into());
    }
    // This holds the directory's lock to the end.
    let disk = Arc::new(RealDisk::open(root)?);
    let progress = throttled(cli_tools::print_error);
    let added = AddedDisks::last_used(root)?;
    let mut backup = read_standalone(root, disk.clone(), &added, &progress).await?;
    let found = cluster_of(&backup).ok_or_else(|| GrowthError::NoStandalone(root.to_owned()))?;
    let name = check_name(values.text("clusterName").unwrap_or_default(), &found)?;
    backup.nodes.remove(consistency::NODE);
    backup.nodes.insert(CLUSTER_NAME.to_owned(), name.clone().into());
    let ticket = match metadata_backup::move_into(store, backup, &progress).await {
        Err(metadata_backup::Error::NotEmpty(top)) => return Err(GrowthError::NotEmpty(top).into()),
        moved => moved?,
    };
    let folders = folders_of(root, &added)?.join(",");
    let (file, stale, keys) = match added.disks().len() {
        0 => (TICKET_FILE, TICKET_FILE_WITH_DISKS, String::new()),
        _ => (
            TICKET_FILE_WITH_DISKS,
            TICKET_FILE,
            format!(" --set journalDirectories={folders} --set ledgerDirectories={folders}"),
        ),
    };
    unless_missing(fs::remove_file(root.join(stale)))?;
    write_durably(&root.join(file), &ticket)?;
    data_folder::give_to_node(root)?;
    cli_tools::print_line(&format!(
        "moved the metadata of cluster `{name}`. Next, with the same metadataStoreUrl:\n  \
         1. start this directory: hulse node --data-dir {}{keys}\n  \
         2. start two more nodes, with empty directories\n  \
         3. follow the copying: hulse node status --wait",
        root.display()
    ));
    Ok(())
}

/// Returns the directories of the node's bookie.
fn folders_of(root: &Path, added: &AddedDisks) -> Result<Vec<String>, AnyError> {
    Ok([added_disks::absolute(root)?].into_iter().chain(added.paths()).map(|path| path.display().to_string()).collect())
}

/// Reads the metadata, after the checks with which the server itself would start.
async fn read_standalone(
    root: &Path,
    disk: Arc<RealDisk>,
    added: &AddedDisks,
    progress: Progress<'_>,
) -> Result<Backup, AnyError> {
    let config = BookieConfig { prefill: false, ..BookieConfig::default() };
    let (embedded, log) = consistency::open(disk, root, added, config, AcceptedLoss::default()).await?;
    log.close();
    let nodes: Arc<dyn MetadataStore> = embedded.clone();
    let backup = Backup::take(&nodes, progress).await;
    EmbeddedStore::close(&embedded)?;
    Ok(backup?)
}

/// Returns the server's own cluster. The store also lists those that it replicates to.
fn cluster_of(backup: &Backup) -> Option<String> {
    let system: Value = serde_json::from_slice(backup.nodes.get("/admin/policies/pulsar/system")?).ok()?;
    system["replication_clusters"][0].as_str().map(str::to_owned)
}

/// Completes the growth if `root` comes from [`grow`]. The bookie's id and the cluster's URLs are known only now.
pub(super) async fn adopt(
    root: &Path,
    settings: &Settings,
    store: &Arc<dyn MetadataStore>,
    id: &BookieId,
) -> Result<(), AnyError> {
    let files = [TICKET_FILE, TICKET_FILE_WITH_DISKS].map(|name| root.join(name));
    let Some(ticket_file) = files.iter().find(|file| file.exists()) else { return Ok(()) };
    if settings.has_doubtful_address && !crate::bookie::has_cookie(&settings.bookie) {
        return Err(GrowthError::Loopback(settings.host.clone()).into());
    }
    let _lock = RealDisk::open(root)?;
    let (ticket, ledgers) = (fs::read(ticket_file)?, LedgersRoot::default());
    let instance_id = bookie_server::cluster::instance_id(&**store, &ledgers).await?;
    let is_same_cluster = instance_id.as_ref().is_some_and(|id| ticket.starts_with(id.as_bytes()));
    let cookie = crate::bookie::cookie(&settings.bookie, id, instance_id);
    let folder = bookie_folder(&settings.folder);
    if ticket_file.ends_with(TICKET_FILE_WITH_DISKS) && !root.join(added_disks::LIST_FILE).exists() {
        return Err(GrowthError::NoList(root.join(added_disks::LIST_FILE)).into());
    }
    let added = AddedDisks::last_used(root)?;
    let folders = folders_of(root, &added)?;
    if cookie.journal_folders != folders || cookie.ledger_folders != folders || cookie.index_folders() != folders {
        let error =
            if folders.len() == 1 { GrowthError::OtherFolders } else { GrowthError::OtherDisks(folders.join(",")) };
        return Err(error.into());
    }
    match (store.get(MOVING).await?, folder.inspect()?) {
        (_, FolderContents::Cookie { cookie: found, .. }) if is_same_cluster && found != cookie => {
            return Err(GrowthError::OtherId(found.bookie).into());
        }
        (Some(node), _) if node.value == ticket => {
            drop(data_folder::open(&folder.home, false)?);
            folders.iter().try_for_each(|path| bookie_folder(path).write_cookie(&cookie))?;
            move_log(root, &folder.home)?;
            let (replicas, progress) =
                (settings.broker.keys.write_quorum.0 as usize, throttled(|line| info!("{line}")));
            metadata_backup::rename_bookie(store, (&standalone::BOOKIE.into(), id), replicas, &progress).await?;
            set_urls(&**store, settings.broker.urls(&settings.host)).await?;
            store.put(&ledgers.cookie(id), cookie.encode().into(), Expected::Any).await?;
            store.delete(MOVING, Expected::Any).await?;
        }
        // An earlier start has done all of that.
        (None, FolderContents::Cookie { .. }) if is_same_cluster => {}
        _ => return Err(GrowthError::OtherStore.into()),
    }
    unless_missing(fs::remove_dir_all(root.join(consistency::STORE_FOLDER)))?;
    fs::remove_file(ticket_file)?;
    info!(bookie = %id, "the standalone server has become the first node");
    Ok(())
}

/// Durably renames the directories of the log to where a bookie has them.
fn move_log(root: &Path, home: &Path) -> io::Result<()> {
    let config = BookieConfig::default();
    File::open(root)?.sync_all()?;
    for name in [&config.folder, &config.sorted_folder] {
        unless_missing(fs::rename(root.join(name), home.join(name)))?;
    }
    File::open(home)?.sync_all()?;
    File::open(root)?.sync_all()
}

/// Replaces the cluster's URLs, which usually name `localhost`.
async fn set_urls(store: &dyn MetadataStore, urls: ClusterData) -> Result<(), AnyError> {
    let name = store.get(CLUSTER_NAME).await?.ok_or(GrowthError::OtherStore)?.value;
    let path = format!("/admin/clusters/{}", String::from_utf8_lossy(&name));
    let old = store.get(&path).await?.map(|node| serde_json::from_slice::<ClusterData>(&node.value)).transpose()?;
    let data = ClusterData { rest: old.unwrap_or_default().rest, ..urls };
    store.put(&path, serde_json::to_vec(&data)?.into(), Expected::Any).await?;
    Ok(())
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
