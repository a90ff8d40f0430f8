//! Decommissions a stopped bookie by waiting until no ledger uses it.

mod survey;

use std::time::Duration;

use bookkeeper_proto::BookieId;

pub use self::survey::Survey;
use crate::catalog::{Catalog, CatalogError};
use crate::fragments::Presence;
use crate::nodes::{NodeError, UnderReplication};

/// The decommissioning of one bookie. The cluster's auto-recovery daemons do the copying.
pub struct Decommission {
    pub catalog: Catalog,
    pub nodes: UnderReplication,
    pub bookie: BookieId,
    /// Interval between scans of the metadata of all ledgers.
    pub poll_interval: Duration,
}

/// Why a bookie cannot be decommissioned.
#[derive(Debug, thiserror::Error)]
pub enum DecommissionError {
    #[error("bookie {bookie} is still running: stop it first")]
    StillRunning { bookie: BookieId },
    #[error("auto-recovery is disabled in this cluster, so the ledgers of bookie {bookie} would not be re-replicated")]
    Disabled { bookie: BookieId },
    #[error("no auditor is elected: start auto-recovery (`hulse autorecovery`) first")]
    NoAuditor,
    #[error(
        "bookie {bookie} may have the only copy of an entry in {ledgers} of its ledgers: keep it running or start it \
         again, make it read-only, and move them with `hulse shell recover {bookie}`"
    )]
    OnlyCopy { bookie: BookieId, ledgers: usize },
    #[error(
        "too few writable bookies are left to take {ledgers} of the ledgers on bookie {bookie}: add a bookie first"
    )]
    TooFewBookies { bookie: BookieId, ledgers: usize },
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Nodes(#[from] NodeError),
}

impl Decommission {
    /// Triggers an audit and waits until no ledger's metadata names the bookie and no ledger is marked because of it.
    /// `progress` receives the number of remaining ledgers after each scan. Deleting the cookie is left to the caller.
    pub async fn run(&self, mut progress: impl FnMut(usize)) -> Result<(), DecommissionError> {
        let bookie = || self.bookie.clone();
        self.check().await?;
        self.nodes.trigger_audit().await?;
        loop {
            if self.catalog.registered().await?.presence(&self.bookie) != Presence::Gone {
                return Err(DecommissionError::StillRunning { bookie: bookie() });
            }
            let named = self.catalog.index().await?.remove(&self.bookie).unwrap_or_default().len();
            let marked = self.marked().await?;
            progress(named.max(marked));
            if named == 0 && marked == 0 {
                return Ok(());
            }
            tokio::time::sleep(self.poll_interval).await;
        }
    }

    /// Checks the preconditions: the bookie is stopped, auto-recovery is enabled, and an auditor is elected.
    pub async fn check(&self) -> Result<(), DecommissionError> {
        if self.catalog.registered().await?.presence(&self.bookie) != Presence::Gone {
            return Err(DecommissionError::StillRunning { bookie: self.bookie.clone() });
        }
        if !self.nodes.is_enabled().await? {
            return Err(DecommissionError::Disabled { bookie: self.bookie.clone() });
        }
        if self.nodes.auditor().await?.is_none() {
            return Err(DecommissionError::NoAuditor);
        }
        Ok(())
    }

    /// Counts the ledgers that are marked as under-replicated because of the bookie.
    async fn marked(&self) -> Result<usize, NodeError> {
        let markers = self.nodes.list().await?;
        Ok(markers.iter().filter(|(_, marker)| marker.missing.contains(&self.bookie.0)).count())
    }
}
