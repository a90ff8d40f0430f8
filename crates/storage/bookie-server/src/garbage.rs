//! Which of a bookie's ledgers are dead, and their deletion.
//!
//! A client deletes a ledger by deleting its metadata; no bookie is told. So a bookie compares its ledgers with those of the
//! cluster from time to time. Deleting one that lives loses data, therefore only a proof counts: a complete listing that lacks
//! the ledger, in several passes; then a look at each place where its metadata may lie; and a cluster that is still ours.
//! [`candidates`] decides; this file and [`overreplicated`] read the metadata and delete.

mod candidates;
mod keeper;
mod overreplicated;
mod pace;
mod storage;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::{Accepted, BookieError, BookieId, LedgerId, LedgerTreeWalk, UnexpectedNode};
use metadata::{MetadataError, MetadataStore};
use tracing::info;

pub use self::candidates::{Candidates, Verdict};
pub use self::keeper::{GarbageKeeper, GarbageStats, Intervals};
use self::pace::Pace;
use crate::cluster::Cluster;

/// The ledgers that a bookie holds.
#[async_trait]
pub trait LocalLedgers: Send + Sync {
    /// All that are not deleted, ascending.
    fn ledgers(&self) -> Vec<LedgerId>;

    /// Deletes a ledger; durable on return, and idempotent.
    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError>;
}

/// How careful and how fast a collector is.
#[derive(Clone, Copy, Debug)]
pub struct GarbageConfig {
    /// In how many passes in a row a ledger has to be missing; at least 1.
    pub passes: u32,
    /// If a larger share of the bookie's ledgers would go at once, none goes.
    pub max_share: f64,
    /// Fewer ledgers may go whatever their share is.
    pub always_allowed: usize,
    /// Reads of metadata a second; at least 1.
    pub reads_per_second: u32,
}

/// Why a pass deleted nothing, or not everything it should have.
#[derive(Debug, thiserror::Error)]
pub enum GarbageError {
    #[error("cannot read `{path}`, so no ledger is taken for deleted")]
    Metadata { path: String, source: MetadataError },
    #[error("cannot understand the tree of ledgers, so no ledger is taken for deleted")]
    Tree(#[from] UnexpectedNode),
    #[error("the metadata store lists no ledger at all, which proves nothing: no ledger is taken for deleted")]
    Empty,
    #[error("`{path}` is now `{found}`, but this bookie belongs to `{ours}`: no ledger is taken for deleted")]
    OtherCluster { path: String, found: String, ours: String },
    #[error("ledger {ledger} was not listed, but its metadata is at `{path}`: no ledger is taken for deleted")]
    Contradiction { ledger: LedgerId, path: String },
    #[error(
        "{due} of this bookie's {stored} ledgers have no metadata any more, which is a larger share than gcMaxShareOfLedgersAtOnce={max_share} \
         allows at once: none is deleted. If they were really deleted, raise it; if not, look for what is wrong with the metadata store"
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
    config: GarbageConfig,
    candidates: Candidates,
    pace: Pace,
}

impl Collector {
    pub fn new(
        store: Arc<dyn MetadataStore>,
        cluster: Cluster,
        bookie: BookieId,
        ledgers: Arc<dyn LocalLedgers>,
        config: GarbageConfig,
    ) -> Self {
        let (candidates, pace) = (Candidates::new(config.passes), Pace::new(config.reads_per_second));
        Self { store, cluster, bookie, ledgers, config, candidates, pace }
    }

    /// One pass. Returns how many ledgers were deleted.
    ///
    /// # Errors
    /// See [`GarbageError`]; only after [`GarbageError::Delete`] some ledgers of this pass may be deleted.
    pub async fn pass(&mut self) -> Result<u64, GarbageError> {
        self.check_cluster().await?;
        // Before the metadata: a ledger's metadata is there before its first entry.
        let stored = self.ledgers.ledgers();
        if stored.is_empty() {
            self.candidates.clear();
            return Ok(0);
        }
        let listed = self.list().await?;
        if listed.is_empty() {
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
            self.delete(ledger).await?;
            deleted += 1;
        }
        if deleted > 0 {
            info!(deleted, "deleted ledgers whose metadata is gone");
        }
        Ok(deleted)
    }

    async fn delete(&mut self, ledger: LedgerId) -> Result<(), GarbageError> {
        self.ledgers.delete(ledger).await.map_err(|source| GarbageError::Delete { ledger, source })?;
        self.candidates.forget(ledger);
        Ok(())
    }

    /// All ledgers of the cluster, in whichever form their paths have; an error rather than a list with a hole in it.
    async fn list(&mut self) -> Result<Vec<LedgerId>, GarbageError> {
        let mut walk = LedgerTreeWalk::new(self.cluster.root.as_str(), Accepted::PossiblePaths);
        while let Some(directory) = walk.next_directory() {
            self.pace.step().await;
            let children = self.store.children(directory).await.map_err(cannot_read(directory))?;
            walk.listed(&children)?;
        }
        Ok(walk.into_ledgers())
    }

    async fn confirm_missing(&mut self, ledger: LedgerId) -> Result<(), GarbageError> {
        for path in self.cluster.root.possible_paths(ledger) {
            self.pace.step().await;
            if self.store.get(&path).await.map_err(cannot_read(&path))?.is_some() {
                return Err(GarbageError::Contradiction { ledger, path });
            }
        }
        Ok(())
    }

    /// The store may have been exchanged for another one, or be empty, since the bookie started.
    async fn check_cluster(&mut self) -> Result<(), GarbageError> {
        let path = self.cluster.root.instance_id();
        self.pace.step().await;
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
