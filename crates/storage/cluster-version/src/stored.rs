//! The node that holds the cluster version. Its value is `MAJOR.MINOR` as text.

use cluster_features::{ClusterVersion, parse_release};
use metadata::{Expected, MetadataError, MetadataStore};
use runtime::BackgroundJob;

/// Neither its name nor the form of its value may ever change, because every earlier release must find it.
pub const NODE: &str = "/hulse/cluster-version-1";

/// Why a process must not use a metadata store.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    #[error(
        "the cluster version is {major}.{minor}, but this program supports only up to {}: run Hulse {major}.{minor}.0 or later; a finalized upgrade cannot be taken back",
        ClusterVersion::NEWEST
    )]
    TooNew { major: u32, minor: u32 },
    #[error(
        "the metadata node `{NODE}` is corrupt: it must hold the cluster version, such as `{}`; restore it from a backup",
        ClusterVersion::NEWEST
    )]
    Corrupt,
    #[error("cannot read or store the cluster version: {0}")]
    Store(MetadataError),
}

impl From<MetadataError> for VersionError {
    fn from(error: MetadataError) -> Self {
        Self::Store(error)
    }
}

/// Returns the stored version. A process calls this before it changes anything, and gives up after an error.
pub async fn stored(store: &dyn MetadataStore) -> Result<ClusterVersion, VersionError> {
    decode(store.get(NODE).await?.as_ref().map(|node| &node.value[..]))
}

/// Interprets the value of [`NODE`], or its absence.
pub fn decode(value: Option<&[u8]>) -> Result<ClusterVersion, VersionError> {
    let Some(value) = value else { return Ok(ClusterVersion::UNRECORDED) };
    let release @ (major, minor) = str::from_utf8(value).ok().and_then(parse_release).ok_or(VersionError::Corrupt)?;
    if release > ClusterVersion::NEWEST.release() {
        return Err(VersionError::TooNew { major, minor });
    }
    ClusterVersion::ALL.into_iter().find(|version| version.release() == release).ok_or(VersionError::Corrupt)
}

/// Gives a store that has never held a cluster the newest version, and returns the stored version.
///
/// Call it before the first tenant is created. After a crash in between, the cluster would count as an old one.
pub async fn initialize(store: &dyn MetadataStore) -> Result<ClusterVersion, VersionError> {
    for root in ["/admin", "/managed-ledgers"] {
        // On etcd, Pulsar creates nodes without their parents.
        if store.exists(root).await? || !store.children(root).await?.is_empty() {
            return stored(store).await;
        }
    }
    raise(store).await.map(|()| ClusterVersion::NEWEST)
}

/// Returns when the stored version is too new for this program, which must then stop.
///
/// Finalizing cannot see a process that is not registered, such as one that is starting or cut off.
pub async fn until_unsupported(store: &dyn MetadataStore) -> VersionError {
    let mut changes = store.watch(NODE);
    let mut job = BackgroundJob::new("check that it supports the cluster version");
    loop {
        match stored(store).await {
            Err(error @ VersionError::TooNew { .. }) => return error,
            Err(VersionError::Store(error)) => {
                job.failed(&error);
                job.back_off().await;
            }
            // A corrupt node does not prove that anything new is written, so it must not stop all servers at once.
            Ok(_) | Err(VersionError::Corrupt) => {
                job.succeeded();
                if changes.next().await.is_none() {
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Stores the newest version. Idempotent.
pub(crate) async fn raise(store: &dyn MetadataStore) -> Result<(), VersionError> {
    loop {
        let expected = match store.get(NODE).await? {
            Some(node) if decode(Some(&node.value))? == ClusterVersion::NEWEST => return Ok(()),
            Some(node) => Expected::Version(node.stat.version),
            None => Expected::Absent,
        };
        match store.put(NODE, ClusterVersion::NEWEST.to_string().into(), expected).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_bad_version() => {}
            Err(error) => return Err(error.into()),
        }
    }
}
