//! A bookie's evidence of how far the metadata store had come.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::Storage;
use bookkeeper_proto::id_counter::IdCounter;
use bookkeeper_proto::identity::Claim;
use bookkeeper_proto::label::LABEL_KEY_PATH;
use bookkeeper_proto::{BookieId, LedgerId};
use bytes::Bytes;
use cluster_version::Feature;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore, Node};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::progress::{Doubt, Progress};
use super::{
    ContinuityError, check_cluster, check_cluster_and_read, delete_if_present, node_path, read_text, text_of,
    unreconciled_path,
};
use crate::cluster::Cluster;
use crate::garbage::LocalLedgers;

const FILE: &str = "STORE_MARK";
const FORMAT_VERSION: u32 = 1;

/// A serial number that the bookie raises when its ledgers change, first in the store and then on its disks.
///
/// Invariant: a current store never has a lower number than the disks. Unlike a revision, the number is raised by no
/// other process, so an older store cannot catch up, and it survives a migration to another store.
pub struct Mark {
    pub(super) cluster: Cluster,
    bookie: BookieId,
    /// That of this process's claim.
    generation: u64,
    storage: Arc<Storage>,
    files: Vec<PathBuf>,
    stored: Option<StoredMark>,
    /// The number of local ledgers when this process last raised the mark.
    ledger_count: Option<u64>,
    /// The cookie that the store had at startup, when it was compared with the directories.
    cookie: Option<String>,
    /// What this process last wrote about its disks. `None` until it has compared them with the store.
    progress: Option<Progress>,
    /// An older store is about to be accepted. It is not reported, which would stop the bookies that have accepted it.
    is_accepting: bool,
}

/// The contents of the file, in JSON.
#[derive(Clone, Serialize, Deserialize)]
struct StoredMark {
    version: u32,
    /// The path of the number in the store. It changes if an operator rewrites the ids in the cookies.
    node: String,
    serial: u64,
    highest_ledger: Option<i64>,
}

impl Mark {
    /// Reads the newest mark in `folders`. A new or upgraded bookie has none.
    pub fn open(
        cluster: Cluster,
        bookie: BookieId,
        generation: u64,
        storage: Arc<Storage>,
        folders: &[PathBuf],
    ) -> Result<Mark, ContinuityError> {
        let files: Vec<PathBuf> = folders.iter().map(|folder| folder.join(FILE)).collect();
        let mut found = Vec::new();
        for path in &files {
            found.extend(read_file(path).map_err(|source| ContinuityError::File { path: path.clone(), source })?);
        }
        let mut mark = Mark {
            cluster,
            bookie,
            generation,
            storage,
            files,
            stored: None,
            ledger_count: None,
            cookie: None,
            progress: None,
            is_accepting: false,
        };
        found.retain(|stored| stored.node == mark.path("marks"));
        mark.stored = found.into_iter().max_by_key(|stored| stored.serial);
        Ok(mark)
    }

    /// If the store is older, makes it the current one. Ledger ids continue in a counter above all local ledgers.
    pub async fn accept_older(&mut self, store: &dyn MetadataStore) -> Result<(), ContinuityError> {
        self.is_accepting = true;
        let checked = self.check_session(store).await;
        self.is_accepting = false;
        let evidence = match checked {
            Err(ContinuityError::Older { evidence }) => evidence,
            other => return other,
        };
        // Only Hulse's brokers reconcile, with labelled ledgers and topics in this store. Older ones would not wait for it.
        let is_reconcilable = store.exists(LABEL_KEY_PATH).await?
            && store.exists("/managed-ledgers").await?
            && cluster_version::decode(store.get(cluster_version::NODE).await?.as_ref().map(|node| &node.value[..]))
                .is_ok_and(|version| version.allows(Feature::Reconciliation));
        if is_reconcilable {
            match store.put(&unreconciled_path(&self.cluster), Bytes::new(), Expected::Absent).await {
                Err(error) if !error.is_bad_version() => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
        let high = (self.highest_ledger().unwrap_or(0) >> 32) + 1;
        let counter = format!("{}/HOB-{high:010}", IdCounter::long_parent(&self.cluster.root));
        for path in [counter, node_path(&self.cluster, "accepted")] {
            store.put(&path, Bytes::new(), Expected::Any).await?;
        }
        self.raise(store).await?;
        delete_if_present(store, &node_path(&self.cluster, "older")).await?;
        if is_reconcilable {
            warn!(evidence, "accepted an older metadata store; the first broker recovers what was written since");
        } else {
            warn!(evidence, "accepted an older metadata store; ledgers that it does not know will be deleted");
        }
        Ok(())
    }

    pub(super) fn path(&self, parent: &str) -> String {
        node_path(&self.cluster, &format!("{parent}/{}", self.bookie))
    }

    /// Checks a store with which contact was interrupted or is new.
    pub(super) async fn check_session(&mut self, store: &dyn MetadataStore) -> Result<(), ContinuityError> {
        self.check_serial(store).await?;
        self.check_newest_ledger(store).await?;
        let path = self.cluster.root.cookie(&self.bookie);
        match read_text(store, &path).await? {
            Some(found) if *self.cookie.get_or_insert_with(|| found.clone()) == found => Ok(()),
            _ => Err(ContinuityError::Cookie { path }),
        }
    }

    pub(super) async fn check_serial(&self, store: &dyn MetadataStore) -> Result<(), ContinuityError> {
        check_cluster(store, &self.cluster).await?;
        let paths = (self.path("marks"), Claim::path(&self.cluster.root, &self.bookie));
        let (found, claim) = tokio::join!(store.get(&paths.0), store.get(&paths.1));
        match self.compare_serial(found?, claim?)? {
            Some(finding) => self.report(store, finding).await,
            None => Ok(()),
        }
    }

    /// Whether [`Self::check_serial`] has nothing to find, and no process waits for it. This takes one round trip.
    pub(super) async fn is_undisturbed(&self, store: &dyn MetadataStore) -> Result<bool, ContinuityError> {
        let paths = [self.path("requests"), self.path("marks"), Claim::path(&self.cluster.root, &self.bookie)];
        let [request, found, claim] = check_cluster_and_read(store, &self.cluster, paths).await?;
        Ok(request.is_none() && matches!(self.compare_serial(found, claim), Ok(None)))
    }

    /// Checks the claim, and returns the evidence if the store's number is lower than that of the disks.
    fn compare_serial(&self, found: Option<Node>, claim: Option<Node>) -> Result<Option<String>, ContinuityError> {
        if let Some(claim) = claim.and_then(|node| Claim::parse(&node.value))
            && claim.generation > self.generation
        {
            return Err(ContinuityError::Replaced { address: claim.address });
        }
        let found: u64 = found.and_then(|node| text_of(node).parse().ok()).unwrap_or(0);
        let serial = self.stored.as_ref().map_or(0, |stored| stored.serial);
        Ok((found < serial).then(|| format!("wrote mark {serial}, but the store has mark {found}")))
    }

    /// Covers the moment between a new ledger and the next mark. Other users of BookKeeper than brokers may choose
    /// their own ledger ids, so this check applies only to the store of a Pulsar cluster.
    pub(super) async fn check_newest_ledger(&self, store: &dyn MetadataStore) -> Result<(), ContinuityError> {
        let (Some(stored), Some(newest)) = (&self.stored, self.highest_ledger()) else { return Ok(()) };
        if Some(newest) == stored.highest_ledger
            || store.exists(&self.cluster.root.ledger(LedgerId(newest))).await?
            || store.children("/admin/clusters").await?.is_empty()
        {
            return Ok(());
        }
        match self.take_id(store).await? {
            Some(LedgerId(next)) if next <= newest && next >> 32 == newest >> 32 => {
                self.report(store, format!("holds ledger {newest}, but the store's next id is {next}")).await
            }
            _ => Ok(()),
        }
    }

    /// Takes a ledger id, which is the only way to read the counter on every kind of store.
    async fn take_id(&self, store: &dyn MetadataStore) -> Result<Option<LedgerId>, MetadataError> {
        let later = store.children(&IdCounter::long_parent(&self.cluster.root)).await?;
        let counter = if later.is_empty() { IdCounter::FIRST } else { IdCounter::highest(&later) };
        let prefix = counter.prefix(&self.cluster.root);
        let path = store.create(&prefix, Bytes::new(), CreateMode::EphemeralSequential).await?.path;
        delete_if_present(store, &path).await?;
        Ok(counter.id(&path))
    }

    /// Tells all other processes that the store is older, and returns that as an error.
    async fn report(&self, store: &dyn MetadataStore, finding: String) -> Result<(), ContinuityError> {
        // The store may have been replaced between the reads.
        check_cluster(store, &self.cluster).await?;
        let evidence = format!("bookie {} {finding}", self.bookie);
        if !self.is_accepting {
            store.put(&node_path(&self.cluster, "older"), evidence.clone().into(), Expected::Any).await?;
        }
        Err(ContinuityError::Older { evidence })
    }

    /// Raises the mark if ledgers have come or gone. The caller has just checked the store.
    pub(super) async fn raise(&mut self, store: &dyn MetadataStore) -> Result<(), ContinuityError> {
        self.check_progress(store).await?;
        let ledger_count = Some(self.storage.stats().ledgers);
        if ledger_count == self.ledger_count {
            return Ok(());
        }
        let path = self.path("marks");
        let node = store.get(&path).await?;
        // The store is ahead of disks that were replaced or restored, and its number must not fall.
        let found = node.as_ref().and_then(|node| String::from_utf8_lossy(&node.value).parse::<u64>().ok());
        let serial = found.max(self.stored.as_ref().map(|stored| stored.serial)).unwrap_or(0).saturating_add(1);
        let mark =
            StoredMark { version: FORMAT_VERSION, node: path.clone(), serial, highest_ledger: self.highest_ledger() };
        // The condition keeps a delayed write from lowering the number.
        let expected = node.map_or(Expected::Absent, |node| Expected::Version(node.stat.version));
        store.put(&path, serial.to_string().into(), expected).await?;
        (self.stored, self.ledger_count) = (Some(mark.clone()), ledger_count);
        for path in self.files.clone() {
            let mark = mark.clone();
            // A full disk must not stop the garbage collection that frees it. An older file raises no false alarm.
            if let Ok(Err(error)) =
                runtime::blocking("recording the newest ledger", move || write_file(&path, &mark)).await
            {
                tracing::info!(%error, "cannot write {FILE}; the next change of ledgers tries again");
            }
        }
        Ok(())
    }

    /// Tells the brokers if the disks may lack entries at startup, so that consumers notice a truncation. After a crash
    /// they always may, because nothing tells them from a copy that was taken since their last record.
    async fn check_progress(&self, store: &dyn MetadataStore) -> Result<(), MetadataError> {
        if self.progress.is_some() {
            return Ok(());
        }
        let Some(recorded) = read_text(store, &self.path("progress")).await? else { return Ok(()) };
        let is_behind = self.disk_progress().is_behind(&recorded);
        if !is_behind && !store.exists(&self.path("running")).await? {
            return Ok(());
        }
        let doubt = if is_behind { Doubt::Behind } else { Doubt::Crashed };
        doubt.raise(store, &self.cluster, &self.bookie).await?;
        if let Some(next) = self.take_id(store).await? {
            let path = if is_behind { self.cluster.root.lost_before() } else { self.cluster.root.crashed_before() };
            store.put(&path, next.0.to_string().into(), Expected::Any).await?;
            if is_behind {
                tracing::info!(before_ledger = %next, "the directories were replaced or restored, and may lack entries");
            }
        }
        Ok(())
    }

    /// Records that the disks come no further. The bookie must take no more entries.
    pub(super) async fn record_stop(&mut self, store: &dyn MetadataStore) -> Result<(), MetadataError> {
        self.record_progress(store).await?;
        delete_if_present(store, &self.path("running")).await
    }

    /// Records how far the disks have come, if that has changed. It must follow [`Self::raise`].
    pub(super) async fn record_progress(&mut self, store: &dyn MetadataStore) -> Result<(), MetadataError> {
        if self.progress.is_none() {
            store.put(&self.path("running"), Bytes::new(), Expected::Any).await?;
        }
        let now = self.disk_progress();
        if self.progress.as_ref() != Some(&now) {
            store.put(&self.path("progress"), now.encode().into(), Expected::Any).await?;
            self.progress = Some(now);
        }
        Ok(())
    }

    fn disk_progress(&self) -> Progress {
        Progress::new(self.stored.as_ref().map_or(0, |stored| stored.serial), &self.storage.log_ends())
    }

    fn highest_ledger(&self) -> Option<i64> {
        let held = LocalLedgers::ledgers(&*self.storage).last().map(|ledger| ledger.0);
        held.max(self.stored.as_ref().and_then(|stored| stored.highest_ledger))
    }
}

/// Returns the serial number in `folder`, if it belongs to this `node` of the store.
pub(super) fn serial_in(folder: &Path, node: &str) -> Option<u64> {
    read_file(&folder.join(FILE)).ok()?.filter(|mark| mark.node == node).map(|mark| mark.serial)
}

fn read_file(path: &Path) -> io::Result<Option<StoredMark>> {
    let mark: StoredMark = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    match mark.version {
        FORMAT_VERSION => Ok(Some(mark)),
        version => Err(io::Error::other(format!("format version {version} needs a newer Hulse"))),
    }
}

fn write_file(path: &Path, mark: &StoredMark) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = disk::create_private_file(&new)?;
    file.write_all(&serde_json::to_vec(mark)?)?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_file_is_read() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/store-mark-1");
        let mark = read_file(&folder.join(FILE)).unwrap().unwrap();
        assert_eq!((mark.serial, mark.highest_ledger), (7, Some(42)));
    }
}
