//! The state of auto-recovery in the metadata store: under-replication markers, lock holders and cluster-wide settings.

use std::sync::Arc;

use bookkeeper_proto::under_replication::{
    UNDER_REPLICATION_LAYOUT, UnderReplicationError, decode_check_time, decode_holder, encode_check_time,
};
use bookkeeper_proto::{BookieId, LedgerId, LedgersRoot, UnderReplicated, UnderReplicationPaths};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};

use crate::auditor::Check;

/// Maximum attempts of a contended marker update. Every lost attempt means that another client made progress, so this
/// is plenty.
const MAX_TRIES: usize = 32;

/// Up to this many markers are counted exactly, which takes a request for each.
const EXACTLY_COUNTED: usize = 100;

/// Access to the auto-recovery nodes of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct UnderReplication {
    pub(crate) store: Arc<dyn MetadataStore>,
    paths: UnderReplicationPaths,
}

/// Why an auto-recovery node could not be read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeError {
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot parse the auto-recovery node `{path}`")]
    Bad { path: String, source: UnderReplicationError },
    #[error("unexpected node name `{path}`: expected `urL` and a ledger id")]
    BadName { path: String },
    #[error("`{path}` says `{}`: expected `{}`", found.escape_debug(), UNDER_REPLICATION_LAYOUT.escape_debug())]
    OtherLayout { path: String, found: String },
    #[error("`{path}` holds `{}`: expected a whole number of seconds", found.escape_debug())]
    BadDelay { path: String, found: String },
    #[error("too many concurrent updates of `{path}`")]
    Contended { path: String },
}

impl UnderReplication {
    /// Creates the accessor without contacting the store. [`Self::prepare`] creates the nodes.
    pub fn new(store: Arc<dyn MetadataStore>, root: &LedgersRoot) -> Self {
        Self { store, paths: UnderReplicationPaths::new(root) }
    }

    pub fn paths(&self) -> &UnderReplicationPaths {
        &self.paths
    }

    /// Creates the nodes that every daemon expects, if they are missing.
    ///
    /// # Errors
    /// [`NodeError::OtherLayout`]: the cluster stores its markers in an unsupported layout, so they must not be
    /// touched.
    pub async fn prepare(&self) -> Result<(), NodeError> {
        let layout = self.paths.layout();
        let value = Bytes::from_static(UNDER_REPLICATION_LAYOUT.as_bytes());
        self.create_unless_there(&layout, value).await?;
        let found = self.read_text(&layout).await?.unwrap_or_default();
        if found != UNDER_REPLICATION_LAYOUT {
            return Err(NodeError::OtherLayout { path: layout, found });
        }
        for path in [self.paths.ledgers(), self.paths.locks()] {
            self.create_unless_there(&path, Bytes::new()).await?;
        }
        Ok(())
    }

    /// Lists all under-replication markers in ascending order of ledger id.
    ///
    /// # Errors
    /// Also fails if any node among them is not a valid marker.
    pub async fn list(&self) -> Result<Vec<(LedgerId, UnderReplicated)>, NodeError> {
        let mut found = Vec::new();
        for path in self.below(self.directories().await?).await? {
            let name = path.rsplit('/').next().unwrap_or_default();
            let Some(ledger) = UnderReplicationPaths::parse_name(name) else {
                return Err(NodeError::BadName { path });
            };
            // If the marker is gone, the ledger was replicated after it was listed.
            if let Some((marker, _)) = self.marker_of(ledger).await? {
                found.push((ledger, marker));
            }
        }
        found.sort_by_key(|(ledger, _)| *ledger);
        Ok(found)
    }

    /// Returns the number of marked ledgers, without reading their markers. A large one includes the empty directories
    /// that a crash has left.
    pub async fn count(&self) -> Result<usize, NodeError> {
        let directories = self.directories().await?;
        Ok(if directories.len() > EXACTLY_COUNTED { directories.len() } else { self.below(directories).await?.len() })
    }

    pub(crate) async fn is_any_marked(&self) -> Result<bool, NodeError> {
        for directory in self.directories().await? {
            if !self.children(&directory).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Marks the ledger as under-replicated and adds `missing` to the bookies in its marker. Idempotent.
    ///
    /// `now_ms` is the time in milliseconds since 1970. `None` omits it, for readers older than BookKeeper 4.10.
    pub async fn mark(&self, ledger: LedgerId, missing: &[BookieId], now_ms: Option<i64>) -> Result<(), NodeError> {
        let path = self.paths.ledger(ledger);
        for _ in 0..MAX_TRIES {
            let found = self.marker_of(ledger).await?;
            let (mut marker, expected) = match found {
                Some((mark, version)) => (mark, Expected::Version(version)),
                None => (UnderReplicated::default(), Expected::Absent),
            };
            let new: Vec<&BookieId> = missing.iter().filter(|bookie| !marker.missing.contains(&bookie.0)).collect();
            if new.is_empty() && expected != Expected::Absent {
                return Ok(());
            }
            marker.missing.extend(new.into_iter().map(|bookie| bookie.0.clone()));
            marker.noticed_ms = now_ms.or(marker.noticed_ms);
            match self.store.put(&path, marker.encode(), expected).await {
                Ok(_) => return Ok(()),
                // Another auditor or a worker changed the marker, or the response was lost. Read it again.
                Err(error) if error.is_bad_version() || error.is_not_found() || error.is_outcome_unknown() => {}
                Err(source) => return Err(NodeError::Metadata { doing: "write", path, source }),
            }
        }
        Err(NodeError::Contended { path })
    }

    /// Whether the ledger's lock exists and belongs to this session.
    pub async fn holds(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        let path = self.paths.lock(ledger);
        let node = self.store.get(&path).await.map_err(failed("read", &path))?;
        Ok(node.is_some_and(|node| node.stat.mine))
    }

    /// Removes a marker unless it has changed since `version`, in which case more work is needed.
    pub(crate) async fn unmark(&self, ledger: LedgerId, version: i64) -> Result<(), NodeError> {
        let path = self.paths.ledger(ledger);
        match self.store.delete(&path, Expected::Version(version)).await {
            Ok(()) => self.remove_empty_parents(&path).await,
            Err(error) if error.is_bad_version() || error.is_not_found() => Ok(()),
            Err(error) => Err(failed("delete", &path)(error)),
        }
    }

    /// Returns the worker that holds the ledger's lock.
    pub async fn worker_of(&self, ledger: LedgerId) -> Result<Option<String>, NodeError> {
        self.holder(&self.paths.lock(ledger)).await
    }

    /// The auditor of the cluster, if one was elected.
    pub async fn auditor(&self) -> Result<Option<String>, NodeError> {
        let election = self.paths.election();
        let mut candidates = self.children(&election).await?;
        candidates.retain(|name| name.starts_with("V_"));
        candidates.sort();
        if let Some(first) = candidates.first() {
            return self.holder(&format!("{election}/{first}")).await;
        }
        let leader = self.read_text(&self.paths.leader()).await?;
        Ok(leader.map(|text| text.trim().trim_matches('"').to_owned()).filter(|id| !id.is_empty()))
    }

    /// Whether auto-recovery is enabled for the cluster.
    pub async fn is_enabled(&self) -> Result<bool, NodeError> {
        let path = self.paths.disable();
        Ok(!self.store.exists(&path).await.map_err(failed("read", &path))?)
    }

    /// Enables or disables auto-recovery for the whole cluster. Idempotent.
    pub async fn set_enabled(&self, enabled: bool) -> Result<(), NodeError> {
        let path = self.paths.disable();
        if enabled { self.delete_if_exists(&path).await } else { self.create_unless_there(&path, Bytes::new()).await }
    }

    /// Returns how many seconds a bookie may be missing before its ledgers are marked, or `None` if the delay was never
    /// set.
    pub async fn lost_bookie_recovery_delay(&self) -> Result<Option<u32>, NodeError> {
        Ok(self.versioned_recovery_delay().await?.map(|(seconds, _)| seconds))
    }

    /// Returns the recovery delay with the version of its node, which is 0 until an operator writes it.
    pub(crate) async fn versioned_recovery_delay(&self) -> Result<Option<(u32, i64)>, NodeError> {
        let path = self.paths.lost_bookie_recovery_delay();
        let Some(node) = self.store.get(&path).await.map_err(failed("read", &path))? else { return Ok(None) };
        let text = String::from_utf8_lossy(&node.value).into_owned();
        let seconds: Result<u32, _> = text.trim().parse();
        seconds.map(|seconds| Some((seconds, node.stat.version))).map_err(|_| NodeError::BadDelay { path, found: text })
    }

    /// Writes the recovery delay. Writing the same value again triggers an immediate audit.
    pub async fn set_lost_bookie_recovery_delay(&self, seconds: u32) -> Result<(), NodeError> {
        let path = self.paths.lost_bookie_recovery_delay();
        let put = self.store.put(&path, Bytes::from(seconds.to_string()), Expected::Any).await;
        put.map(drop).map_err(failed("write", &path))
    }

    /// Sets the recovery delay to `seconds` unless it is already set, and returns the effective value.
    pub async fn init_lost_bookie_recovery_delay(&self, seconds: u32) -> Result<u32, NodeError> {
        let path = self.paths.lost_bookie_recovery_delay();
        self.create_unless_there(&path, Bytes::from(seconds.to_string())).await?;
        Ok(self.lost_bookie_recovery_delay().await?.unwrap_or(seconds))
    }

    /// Makes the auditor look for lost bookies now.
    pub async fn trigger_audit(&self) -> Result<(), NodeError> {
        let seconds = self.lost_bookie_recovery_delay().await?.unwrap_or(0);
        self.set_lost_bookie_recovery_delay(seconds).await
    }

    /// Returns when this check last ran, in milliseconds since 1970.
    pub async fn checked_ms(&self, check: Check) -> Result<Option<u64>, NodeError> {
        let path = self.check_time(check);
        let node = self.store.get(&path).await.map_err(failed("read", &path))?;
        let decode = |value: Bytes| decode_check_time(&value).map_err(|source| NodeError::Bad { path, source });
        node.map(|node| decode(node.value)).transpose()
    }

    /// Records when this check last ran, in milliseconds since 1970.
    pub async fn set_checked_ms(&self, check: Check, ms: u64) -> Result<(), NodeError> {
        let path = self.check_time(check);
        let put = self.store.put(&path, encode_check_time(ms), Expected::Any).await;
        put.map(drop).map_err(failed("write", &path))
    }

    fn check_time(&self, check: Check) -> String {
        match check {
            Check::Fragments => self.paths.check_all_ledgers_time(),
            Check::Placement => self.paths.placement_check_time(),
            Check::Replicas => self.paths.replicas_check_time(),
        }
    }

    /// Whether the ledger is marked as under-replicated.
    pub async fn is_marked(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        let path = self.paths.ledger(ledger);
        self.store.exists(&path).await.map_err(failed("read", &path))
    }

    /// Reads a ledger's marker and its version.
    pub(crate) async fn marker_of(&self, ledger: LedgerId) -> Result<Option<(UnderReplicated, i64)>, NodeError> {
        let path = self.paths.ledger(ledger);
        let Some(node) = self.store.get(&path).await.map_err(failed("read", &path))? else { return Ok(None) };
        let marker = UnderReplicated::decode(&node.value).map_err(|source| NodeError::Bad { path, source })?;
        Ok(Some((marker, node.stat.version)))
    }

    /// Lists the ledgers that are marked, or were until just now. Each marker has its own directory, whose path
    /// contains the ledger id, so no request per marker is needed.
    pub(crate) async fn marked(&self) -> Result<Vec<LedgerId>, NodeError> {
        let directories = self.directories().await?;
        Ok(directories.iter().filter_map(|directory| self.paths.parse_directory(directory)).collect())
    }

    /// Lists the directories of all markers: four levels, for the four 16-bit parts of the ledger id. A directory is
    /// deleted with its marker.
    async fn directories(&self) -> Result<Vec<String>, NodeError> {
        let mut paths = vec![self.paths.ledgers()];
        for _ in 0..4 {
            paths = self.below(paths).await?;
        }
        Ok(paths)
    }

    /// Lists the paths of all children of these directories.
    async fn below(&self, directories: Vec<String>) -> Result<Vec<String>, NodeError> {
        let mut below = Vec::new();
        for directory in &directories {
            let names = self.children(directory).await?;
            below.extend(names.into_iter().map(|name| format!("{directory}/{name}")));
        }
        Ok(below)
    }

    async fn remove_empty_parents(&self, path: &str) -> Result<(), NodeError> {
        let mut path = path;
        for _ in 0..4 {
            let Some((parent, _)) = path.rsplit_once('/') else { return Ok(()) };
            path = parent;
            match self.store.delete(path, Expected::Any).await {
                Ok(()) => {}
                Err(error) if error.is_not_found() => {}
                // The directory still holds another ledger's marker.
                Err(MetadataError::NotEmpty { .. }) => return Ok(()),
                Err(error) => return Err(failed("delete", path)(error)),
            }
        }
        Ok(())
    }

    pub(crate) async fn children(&self, path: &str) -> Result<Vec<String>, NodeError> {
        self.store.children(path).await.map_err(failed("list", path))
    }

    async fn read_text(&self, path: &str) -> Result<Option<String>, NodeError> {
        let node = self.store.get(path).await.map_err(failed("read", path))?;
        Ok(node.map(|node| String::from_utf8_lossy(&node.value).into_owned()))
    }

    async fn holder(&self, path: &str) -> Result<Option<String>, NodeError> {
        let Some(node) = self.store.get(path).await.map_err(failed("read", path))? else { return Ok(None) };
        decode_holder(&node.value).map_err(|source| NodeError::Bad { path: path.to_owned(), source })
    }

    async fn create_unless_there(&self, path: &str, value: Bytes) -> Result<(), NodeError> {
        match self.store.put(path, value, Expected::Absent).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_bad_version() => Ok(()),
            Err(error) => Err(failed("create", path)(error)),
        }
    }

    pub(crate) async fn delete_if_exists(&self, path: &str) -> Result<(), NodeError> {
        match self.store.delete(path, Expected::Any).await {
            Ok(()) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(failed("delete", path)(error)),
        }
    }
}

/// Returns a function for [`Result::map_err`] that adds the operation and the node's path to an error.
pub(crate) fn failed(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> NodeError {
    move |source| NodeError::Metadata { doing, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;
    use crate::locks::Locks;

    async fn nodes() -> (Arc<MemoryStore>, UnderReplication) {
        let store = Arc::new(MemoryStore::new());
        let nodes = UnderReplication::new(store.clone(), &LedgersRoot::default());
        nodes.prepare().await.unwrap();
        (store, nodes)
    }

    #[tokio::test]
    async fn a_marker_is_created_extended_and_removed() {
        let (store, nodes) = nodes().await;
        let (ledger, other) = (LedgerId(12), LedgerId(21));
        nodes.mark(ledger, &["a:1".into()], Some(5)).await.unwrap();
        nodes.mark(other, &["a:1".into()], None).await.unwrap();
        let path = "/ledgers/underreplication/ledgers/0000/0000/0000/000c/urL0000000012";
        let value = async || store.get(path).await.unwrap().map(|node| node.value);
        assert_eq!(value().await.unwrap(), "replica: \"a:1\"\nctime: 5\n");
        // Marking the same bookie again changes nothing, not even the time.
        nodes.mark(ledger, &["a:1".into()], Some(6)).await.unwrap();
        assert_eq!(value().await.unwrap(), "replica: \"a:1\"\nctime: 5\n");

        // A marker that is updated during a repair survives that repair.
        let (_, version) = nodes.marker_of(ledger).await.unwrap().unwrap();
        nodes.mark(ledger, &["b:1".into()], Some(7)).await.unwrap();
        nodes.unmark(ledger, version).await.unwrap();
        assert_eq!(value().await.unwrap(), "replica: \"a:1\"\nreplica: \"b:1\"\nctime: 7\n");

        nodes.unmark(ledger, version + 1).await.unwrap();
        assert_eq!(value().await, None);
        // The marker's own directory is gone, but the shared parent remains.
        assert!(!store.exists("/ledgers/underreplication/ledgers/0000/0000/0000/000c").await.unwrap());
        assert_eq!(nodes.list().await.unwrap().len(), 1);
        nodes.unmark(other, 0).await.unwrap();
        assert!(store.exists("/ledgers/underreplication/ledgers").await.unwrap());
        assert!(!store.exists("/ledgers/underreplication/ledgers/0000").await.unwrap());
    }

    #[tokio::test]
    async fn switches() {
        let (store, nodes) = nodes().await;
        assert!(nodes.is_enabled().await.unwrap());
        for enabled in [false, false, true, true] {
            nodes.set_enabled(enabled).await.unwrap();
            assert_eq!(nodes.is_enabled().await.unwrap(), enabled);
        }
        assert_eq!(nodes.lost_bookie_recovery_delay().await.unwrap(), None);
        assert_eq!(nodes.init_lost_bookie_recovery_delay(60).await.unwrap(), 60);
        assert_eq!(nodes.init_lost_bookie_recovery_delay(5).await.unwrap(), 60);
        nodes.set_lost_bookie_recovery_delay(0).await.unwrap();
        let path = "/ledgers/underreplication/lostBookieRecoveryDelay";
        let before = store.get(path).await.unwrap().unwrap();
        assert_eq!(before.value, "0");
        nodes.trigger_audit().await.unwrap();
        let after = store.get(path).await.unwrap().unwrap();
        assert_eq!((after.value, after.stat.version), (before.value, before.stat.version + 1));
        for (check, node) in [
            (Check::Fragments, "checkallledgersctime"),
            (Check::Placement, "placementpolicycheckctime"),
            (Check::Replicas, "replicascheckctime"),
        ] {
            assert_eq!(nodes.checked_ms(check).await.unwrap(), None);
            nodes.set_checked_ms(check, 1_796_005_547_176).await.unwrap();
            assert_eq!(nodes.checked_ms(check).await.unwrap(), Some(1_796_005_547_176));
            assert!(store.exists(&format!("/ledgers/underreplication/{node}")).await.unwrap());
        }
    }

    #[tokio::test]
    async fn unexpected_nodes_are_reported_and_left_alone() {
        let (store, nodes) = nodes().await;
        let stray = "/ledgers/underreplication/ledgers/0000/0000/0000/0007/stray";
        store.put(stray, Bytes::new(), Expected::Absent).await.unwrap();
        assert!(matches!(nodes.list().await, Err(NodeError::BadName { .. })));
        assert!(!Locks::new(nodes.clone(), "host".to_owned(), 1).take(LedgerId(7)).await.unwrap());
        let layout = "/ledgers/underreplication/LAYOUT";
        store.put(layout, Bytes::from_static(b"type: \"NEW\"\nversion: 2\n"), Expected::Any).await.unwrap();
        assert!(matches!(nodes.prepare().await, Err(NodeError::OtherLayout { .. })));
    }
}
