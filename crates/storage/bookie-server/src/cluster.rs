//! The cluster that a bookie belongs to: its root path in the metadata store, its instance id and its ledger layout.

use bookkeeper_proto::layout::LayoutError;
use bookkeeper_proto::{LedgerManager, LedgersRoot};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};

/// The cluster's identity, as read when the bookie joined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub root: LedgersRoot,
    /// The value of the INSTANCEID node. Very old clusters have none.
    pub instance_id: Option<String>,
}

/// Whether the configured metadata driver maintains the LAYOUT node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LayoutMode {
    /// BookKeeper's own drivers: the first bookie writes the node, and every later one must agree with it. With `None`,
    /// the stored layout is accepted.
    Maintained(Option<LedgerManager>),
    /// Pulsar's metadata store driver, which does not use the node.
    NotMaintained,
}

/// Why the bookie cannot join the cluster. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "`{root}` does not exist in the metadata store: no cluster was set up there. Check metadataServiceUri; set a new cluster up once, \
         with `hulse initialize-cluster-metadata` if it is to have brokers, else with `hulse shell initnewcluster`"
    )]
    NoCluster { root: LedgersRoot },
    #[error(
        "`{path}` says that this cluster uses the `{found}` ledger layout, but metadataServiceUri asks for `{configured}`: \
         write `zk+{found}://…`"
    )]
    OtherLayout { path: String, configured: &'static str, found: &'static str },
    #[error(
        "the flat layout of ledger metadata is not supported: migrate the cluster to the `hierarchical` layout first"
    )]
    FlatLayout,
    #[error("cannot parse the ledger layout at `{path}`")]
    UnknownLayout { path: String, source: LayoutError },
    #[error("cannot {doing} `{path}` in the metadata store")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
}

/// Reads the cluster's identity and checks its layout. Creates the LAYOUT node if it is missing and the driver
/// maintains it.
pub async fn join(store: &dyn MetadataStore, root: &LedgersRoot, layout: LayoutMode) -> Result<Cluster, JoinError> {
    if !store.exists(root.as_str()).await.map_err(failed("read", root.as_str()))? {
        return Err(JoinError::NoCluster { root: root.clone() });
    }
    check_layout(store, root, layout).await?;
    Ok(Cluster { root: root.clone(), instance_id: instance_id(store, root).await? })
}

/// Reads the INSTANCEID node.
pub async fn instance_id(store: &dyn MetadataStore, root: &LedgersRoot) -> Result<Option<String>, JoinError> {
    let path = root.instance_id();
    let node = store.get(&path).await.map_err(failed("read", &path))?;
    Ok(node.map(|node| String::from_utf8_lossy(&node.value).into_owned()))
}

/// Initializes a new cluster, like BookKeeper's `initnewcluster`. Idempotent.
pub async fn initialize(store: &dyn MetadataStore, root: &LedgersRoot, new_instance_id: &str) -> Result<(), JoinError> {
    let layout = LedgerManager::Hierarchical.layout();
    for (path, value) in [
        (root.as_str(), ""),
        (&root.available(), ""),
        (&root.read_only(), ""),
        (&root.instance_id(), new_instance_id),
        (&root.layout(), &layout),
    ] {
        match store.put(path, Bytes::copy_from_slice(value.as_bytes()), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => return Err(failed("create", path)(error)),
            _ => {}
        }
    }
    Ok(())
}

async fn check_layout(store: &dyn MetadataStore, root: &LedgersRoot, layout: LayoutMode) -> Result<(), JoinError> {
    let path = root.layout();
    let mut found = store.get(&path).await.map_err(failed("read", &path))?;
    if found.is_none()
        && let LayoutMode::Maintained(configured) = layout
    {
        let new = configured.unwrap_or(LedgerManager::Hierarchical);
        if new == LedgerManager::Flat {
            return Err(JoinError::FlatLayout);
        }
        match store.put(&path, Bytes::from(new.layout()), Expected::Absent).await {
            Ok(_) => return Ok(()),
            // Another bookie is starting concurrently, and its value wins.
            Err(error) if error.is_bad_version() => {
                found = store.get(&path).await.map_err(failed("read", &path))?;
            }
            Err(error) => return Err(failed("create", &path)(error)),
        }
    }
    let Some(node) = found else { return Ok(()) };
    let found = LedgerManager::of_layout(&node.value);
    let found = found.map_err(|source| JoinError::UnknownLayout { path: path.clone(), source })?;
    match layout {
        _ if found == LedgerManager::Flat => Err(JoinError::FlatLayout),
        LayoutMode::Maintained(Some(configured)) if configured != found => {
            Err(JoinError::OtherLayout { path, configured: configured.name(), found: found.name() })
        }
        LayoutMode::Maintained(_) | LayoutMode::NotMaintained => Ok(()),
    }
}

fn failed(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> JoinError {
    move |source| JoinError::Metadata { doing, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    const HIERARCHICAL: Option<LedgerManager> = Some(LedgerManager::Hierarchical);
    const LONG: Option<LedgerManager> = Some(LedgerManager::LongHierarchical);

    async fn with_layout(value: Option<&str>) -> MemoryStore {
        let store = MemoryStore::new();
        for (path, value) in [("/ledgers", Some("")), ("/ledgers/INSTANCEID", Some("i")), ("/ledgers/LAYOUT", value)] {
            if let Some(value) = value {
                store.put(path, Bytes::from(value.to_owned()), Expected::Absent).await.unwrap();
            }
        }
        store
    }

    #[tokio::test]
    async fn stored_and_configured_layouts_must_agree() {
        let of = |manager: Option<LedgerManager>| manager.unwrap().layout();
        let flat = LedgerManager::Flat.layout();
        for (there, asked, expected) in [
            (None, LayoutMode::Maintained(None), Ok(Some(of(HIERARCHICAL)))),
            (None, LayoutMode::Maintained(LONG), Ok(Some(of(LONG)))),
            (None, LayoutMode::Maintained(Some(LedgerManager::Flat)), Err("flat layout")),
            (None, LayoutMode::NotMaintained, Ok(None)),
            (Some(of(HIERARCHICAL)), LayoutMode::Maintained(None), Ok(Some(of(HIERARCHICAL)))),
            (Some(of(HIERARCHICAL)), LayoutMode::Maintained(HIERARCHICAL), Ok(Some(of(HIERARCHICAL)))),
            (Some(of(HIERARCHICAL)), LayoutMode::Maintained(LONG), Err("write `zk+hierarchical://")),
            (Some(of(LONG)), LayoutMode::Maintained(HIERARCHICAL), Err("write `zk+longhierarchical://")),
            (Some(of(LONG)), LayoutMode::Maintained(None), Ok(Some(of(LONG)))),
            (
                Some("1\nhierarchical:1".to_owned()),
                LayoutMode::Maintained(HIERARCHICAL),
                Ok(Some("1\nhierarchical:1".to_owned())),
            ),
            (Some(flat.clone()), LayoutMode::Maintained(None), Err("flat layout")),
            (Some(flat), LayoutMode::NotMaintained, Err("flat layout")),
            (Some("3\nx:1".to_owned()), LayoutMode::NotMaintained, Err("cannot parse the ledger layout")),
        ] {
            let store = with_layout(there.as_deref()).await;
            let joined = join(&store, &LedgersRoot::default(), asked).await;
            match (joined, expected) {
                (Ok(cluster), Ok(layout)) => {
                    assert_eq!(cluster.instance_id.as_deref(), Some("i"));
                    let node = store.get("/ledgers/LAYOUT").await.unwrap();
                    assert_eq!(node.map(|node| node.value), layout.map(Bytes::from), "{there:?} {asked:?}");
                }
                (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
                (joined, expected) => panic!("{there:?} {asked:?}: {joined:?}, not {expected:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_cluster_must_be_initialized_before_joining() {
        let (store, root) = (MemoryStore::new(), LedgersRoot::new("/a/b").unwrap());
        let error = join(&store, &root, LayoutMode::Maintained(None)).await.unwrap_err();
        assert!(error.to_string().contains("`/a/b` does not exist"), "{error}");
        initialize(&store, &root, "first").await.unwrap();
        initialize(&store, &root, "second").await.unwrap();
        let cluster = join(&store, &root, LayoutMode::Maintained(HIERARCHICAL)).await.unwrap();
        assert_eq!(cluster, Cluster { root, instance_id: Some("first".to_owned()) });
        assert!(store.exists("/a/b/available/readonly").await.unwrap());
        // Old clusters have no INSTANCEID node.
        store.delete("/a/b/INSTANCEID", Expected::Any).await.unwrap();
        assert_eq!(join(&store, &cluster.root, LayoutMode::Maintained(None)).await.unwrap().instance_id, None);
    }
}
