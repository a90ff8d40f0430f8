//! Garbage collection: finds and deletes a bookie's ledgers whose metadata is gone.
//!
//! A client deletes a ledger by deleting its metadata, without notifying any bookie. Each bookie therefore periodically
//! compares its ledgers with those of the cluster. Deleting a live ledger loses data, so deletion needs proof: the
//! ledger is missing from a complete listing in several passes, a direct read finds nothing at any path where its
//! metadata could be, and the cluster's instance id is unchanged. [`candidates`] decides; this module and
//! [`overreplicated`] read the metadata and delete.

mod candidates;
mod overreplicated;
mod rate_limit;
mod storage;
mod task;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{AcceptedPaths, BookieError, BookieId, LedgerId, LedgerTreeWalk, UnexpectedNode};
use metadata::{MetadataError, MetadataStore};
use tracing::info;

pub use self::candidates::{Candidates, Verdict};
pub use self::overreplicated::{Holders, SilentBookie};
use self::rate_limit::ReadRateLimit;
pub use self::task::{GarbageStats, GarbageTask, Intervals};
use crate::cluster::Cluster;

/// A paced collector lists this many ledgers a second on average, until its pauses reach BookKeeper's default.
const LISTED_PER_SECOND: usize = 20;
const LONGEST_PACED_PAUSE: Duration = Duration::from_secs(900);

/// The pause between the passes of a bookie that refuses entries, unless it has many ledgers to list.
const READ_ONLY_PAUSE: Duration = Duration::from_secs(10);

/// The ledgers that a bookie holds.
#[async_trait]
pub trait LocalLedgers: Send + Sync {
    /// Returns all ledgers that are not deleted, in ascending order.
    fn ledgers(&self) -> Vec<LedgerId>;

    /// Returns the ledgers of which [`Self::delete_copy`] has left a fence.
    fn kept_fences(&self) -> Vec<LedgerId>;

    /// Whether the bookie refuses entries, as it does when its disks are full.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Deletes a ledger; durable on return, and idempotent.
    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError>;

    /// Like [`Self::delete`], but a fence stays, because the ledger lives on and its former writer may still run.
    async fn delete_copy(&self, ledger: LedgerId) -> Result<(), BookieError>;
}

/// The safety limits and the rate limit of garbage collection.
#[derive(Clone, Copy, Debug)]
pub struct GarbageConfig {
    /// Number of consecutive passes in which a ledger must be missing before it is deleted; at least 1.
    pub passes: u32,
    /// Largest fraction of the bookie's ledgers that one pass may delete. If more are due, none is deleted.
    pub max_share: f64,
    /// Up to this many ledgers may be deleted regardless of `max_share`.
    pub always_allowed: usize,
    /// Rate limit of metadata reads per second; at least 1.
    pub reads_per_second: u32,
}

/// Why a pass deleted nothing, or not everything it should have.
#[derive(Debug, thiserror::Error)]
pub enum GarbageError {
    #[error("cannot read `{path}`, so no ledger is deleted in this pass")]
    Metadata { path: String, source: MetadataError },
    #[error("unexpected node in the ledger metadata tree, so no ledger is deleted in this pass")]
    Tree(#[from] UnexpectedNode),
    #[error(
        "the metadata store lists no ledger at all, which may be a fault of the store: no ledger is deleted in this pass"
    )]
    Empty,
    #[error("`{path}` is now `{found}`, but this bookie belongs to `{ours}`: no ledger is deleted in this pass")]
    OtherCluster { path: String, found: String, ours: String },
    #[error("ledger {ledger} was not listed, but its metadata is at `{path}`: no ledger is deleted in this pass")]
    Contradiction { ledger: LedgerId, path: String },
    #[error(
        "{due} of this bookie's {stored} ledgers have no metadata any more, which is a larger share than gcMaxShareOfLedgersAtOnce={max_share} \
         allows at once: none is deleted. If they really were deleted, raise that setting; otherwise check the metadata store"
    )]
    TooMany { due: usize, stored: usize, max_share: f64 },
    #[error("cannot delete ledger {ledger}; the next pass tries again")]
    Delete { ledger: LedgerId, source: BookieError },
}

/// Compares a bookie's ledgers with those of its cluster.
pub struct Collector {
    store: Arc<dyn MetadataStore>,
    cluster: Cluster,
    bookie: BookieId,
    ledgers: Arc<dyn LocalLedgers>,
    /// Without them, no copy of a ledger is proven to be surplus.
    holders: Option<Arc<dyn Holders>>,
    /// The holders that have not answered during this pass for over-replicated ledgers.
    silent: BTreeSet<BookieId>,
    config: GarbageConfig,
    candidates: Candidates,
    rate_limit: ReadRateLimit,
    trusts_empty_listing: bool,
    is_paced: bool,
    /// The number of ledgers in the last listing.
    listed: usize,
}

impl Collector {
    /// Creates a collector for the ledgers of `bookie`. It does nothing until a pass is run.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        cluster: Cluster,
        bookie: BookieId,
        ledgers: Arc<dyn LocalLedgers>,
        config: GarbageConfig,
    ) -> Self {
        let (candidates, rate_limit) = (Candidates::new(config.passes), ReadRateLimit::new(config.reads_per_second));
        Self {
            store,
            cluster,
            bookie,
            ledgers,
            holders: None,
            silent: BTreeSet::new(),
            config,
            candidates,
            rate_limit,
            trusts_empty_listing: false,
            is_paced: false,
            listed: 0,
        }
    }

    /// Also collects the last ledgers of a cluster. The store must be a [`crate::continuity::CheckedStore`].
    pub fn trusting_empty_listings(self) -> Self {
        Self { trusts_empty_listing: true, ..self }
    }

    /// Also deletes over-replicated ledgers, on the word of their holders.
    pub fn asking(self, holders: Arc<dyn Holders>) -> Self {
        Self { holders: Some(holders), ..self }
    }

    /// Lengthens the interval between periodic passes with the number of ledgers, if `is_paced`.
    pub fn paced(self, is_paced: bool) -> Self {
        Self { is_paced, ..self }
    }

    /// Returns the time until the next periodic pass, which is at least `interval`.
    fn pause(&self, interval: Duration) -> Duration {
        if self.is_paced { interval.max(self.paced_pause()) } else { interval }
    }

    /// Returns when a pass is due because the bookie is read-only: writes may be waiting for the space that consumers
    /// have freed.
    async fn until_due_for_space(&self) {
        tokio::time::sleep(self.paced_pause().max(READ_ONLY_PAUSE)).await;
        while !self.ledgers.is_read_only() {
            tokio::time::sleep(READ_ONLY_PAUSE).await;
        }
    }

    fn paced_pause(&self) -> Duration {
        LONGEST_PACED_PAUSE.min(Duration::from_secs((self.listed / LISTED_PER_SECOND) as u64))
    }

    /// Runs one pass and returns the number of deleted ledgers.
    ///
    /// # Errors
    /// See [`GarbageError`]. Only after [`GarbageError::Delete`] may this pass have deleted some ledgers.
    pub async fn pass(&mut self) -> Result<u64, GarbageError> {
        self.check_cluster().await?;
        // Local ledgers are listed before the metadata, because a ledger's metadata exists before its first entry.
        let mut stored = self.ledgers.ledgers();
        stored.extend(self.ledgers.kept_fences());
        stored.sort_unstable();
        stored.dedup();
        let unreconciled = crate::continuity::unreconciled_path(&self.cluster);
        if stored.is_empty() || self.store.exists(&unreconciled).await.map_err(cannot_read(&unreconciled))? {
            self.candidates.clear();
            return Ok(0);
        }
        let listed = self.list().await?;
        if listed.is_empty() && !self.trusts_empty_listing {
            return Err(GarbageError::Empty);
        }
        let GarbageConfig { max_share, always_allowed, .. } = self.config;
        let dead = match self.candidates.pass(&stored, &listed, max_share, always_allowed) {
            Verdict::Delete(dead) => dead,
            Verdict::TooMany { due } => return Err(GarbageError::TooMany { due, stored: stored.len(), max_share }),
        };
        for &ledger in &dead {
            self.confirm_missing(ledger).await?;
        }
        self.check_cluster().await?;
        let mut deleted = 0;
        for ledger in dead {
            self.ledgers.delete(ledger).await.map_err(|source| GarbageError::Delete { ledger, source })?;
            self.candidates.forget(ledger);
            deleted += 1;
        }
        if deleted > 0 {
            info!(deleted, "deleted ledgers whose metadata is gone");
        }
        Ok(deleted)
    }

    /// Lists all ledgers of the cluster, in any path format. Fails rather than return an incomplete list.
    async fn list(&mut self) -> Result<Vec<LedgerId>, GarbageError> {
        let mut walk = LedgerTreeWalk::new(self.cluster.root.as_str(), AcceptedPaths::PossiblePaths);
        while let Some(directory) = walk.next_directory() {
            self.rate_limit.acquire().await;
            let children = self.store.children(directory).await.map_err(cannot_read(directory))?;
            walk.listed(&children)?;
        }
        let ledgers = walk.into_ledgers();
        self.listed = ledgers.len();
        Ok(ledgers)
    }

    async fn confirm_missing(&mut self, ledger: LedgerId) -> Result<(), GarbageError> {
        for path in self.cluster.root.possible_paths(ledger) {
            self.rate_limit.acquire().await;
            if self.store.get(&path).await.map_err(cannot_read(&path))?.is_some() {
                return Err(GarbageError::Contradiction { ledger, path });
            }
        }
        Ok(())
    }

    /// Verifies the instance id, because the metadata store may have been replaced or wiped since the bookie started.
    async fn check_cluster(&mut self) -> Result<(), GarbageError> {
        let path = self.cluster.root.instance_id();
        self.rate_limit.acquire().await;
        let node = self.store.get(&path).await.map_err(cannot_read(&path))?;
        let found = node.map(|node| String::from_utf8_lossy(&node.value).into_owned());
        if found == self.cluster.instance_id {
            return Ok(());
        }
        let text = |id: Option<String>| id.unwrap_or_else(|| "none".to_owned());
        Err(GarbageError::OtherCluster { path, found: text(found), ours: text(self.cluster.instance_id.clone()) })
    }
}

fn cannot_read(path: &str) -> impl FnOnce(MetadataError) -> GarbageError {
    move |source| GarbageError::Metadata { path: path.to_owned(), source }
}
