//! The cluster version as a broker sees it: read at the start, followed afterwards, and raised by the operator.

use cluster_version::{FinalizeError, Follower, Upgrade, VersionError};
use managed_ledger::Context;

/// The part of the broker that reports on an upgrade and finalizes it.
pub struct Upgrades {
    storage: Context,
    is_standalone: bool,
}

impl Upgrades {
    /// Reads the version, or gives a new standalone server its first. The broker of a cluster must run the follower.
    pub(crate) async fn open(storage: Context, is_standalone: bool) -> Result<(Self, Option<Follower>), VersionError> {
        let compatibility = storage.ledgers.compatibility();
        let follower = if is_standalone {
            compatibility.note_stored(cluster_version::initialize(&*storage.metadata).await?);
            None
        } else {
            Some(Follower::start(storage.metadata.clone(), compatibility.clone()).await?)
        };
        Ok((Self { storage, is_standalone }, follower))
    }

    pub async fn status(&self) -> Result<Upgrade, VersionError> {
        let Context { metadata, ledgers, .. } = &self.storage;
        if self.is_standalone {
            return Upgrade::of_standalone(&**metadata).await;
        }
        Upgrade::of_cluster(&**metadata, &**ledgers.store()).await
    }

    /// On return the newest version is stored and in force on this broker. The others learn of it by their watches.
    ///
    /// The future must not be dropped halfway, because a standalone server has no follower that would notice the write.
    pub async fn finalize(&self) -> Result<Upgrade, FinalizeError> {
        let Context { metadata, ledgers, .. } = &self.storage;
        let finalized = self.status().await?.finalize(&**metadata, &**ledgers.store()).await?;
        ledgers.compatibility().note_stored(finalized.version);
        Ok(finalized)
    }
}
