//! Waits until no ledger needs a stopped bookie any more.

use std::time::Duration;

use bookkeeper_proto::BookieId;

use crate::catalog::{Catalog, CatalogError};
use crate::fragments::Presence;
use crate::nodes::{NodeError, UnderReplication};

/// A bookie that is to leave the cluster. The daemons of the cluster do the copying.
pub struct Decommission {
    pub catalog: Catalog,
    pub nodes: UnderReplication,
    pub bookie: BookieId,
    /// Between looks at the metadata of all ledgers.
    pub look_again: Duration,
}

/// Why a bookie is not decommissioned.
#[derive(Debug, thiserror::Error)]
pub enum DecommissionError {
    #[error("bookie {bookie} runs: stop it first")]
    Runs { bookie: BookieId },
    #[error("auto-recovery is disabled in this cluster: nobody would copy the ledgers of bookie {bookie}")]
    Disabled { bookie: BookieId },
    #[error("no auditor is elected: start auto-recovery (`hulse autorecovery`) first")]
    NoAuditor,
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Nodes(#[from] NodeError),
}

impl Decommission {
    /// Asks for an audit and waits until no ledger's metadata name the bookie, and none is marked because of it. `progress` is
    /// told how many ledgers are left after each look. The cookie stays: that is the caller's decision.
    pub async fn run(&self, mut progress: impl FnMut(usize)) -> Result<(), DecommissionError> {
        let bookie = || self.bookie.clone();
        self.check().await?;
        self.nodes.trigger_audit().await?;
        loop {
            if self.catalog.registered().await?.presence(&self.bookie) != Presence::Gone {
                return Err(DecommissionError::Runs { bookie: bookie() });
            }
            let named = self.catalog.index().await?.remove(&self.bookie).unwrap_or_default().len();
            let marks = self.nodes.list().await?;
            let marked = marks.iter().filter(|(_, mark)| mark.missing.contains(&self.bookie.0)).count();
            progress(named.max(marked));
            if named == 0 && marked == 0 {
                return Ok(());
            }
            tokio::time::sleep(self.look_again).await;
        }
    }

    /// Whether waiting makes sense.
    pub async fn check(&self) -> Result<(), DecommissionError> {
        if self.catalog.registered().await?.presence(&self.bookie) != Presence::Gone {
            return Err(DecommissionError::Runs { bookie: self.bookie.clone() });
        }
        if !self.nodes.is_enabled().await? {
            return Err(DecommissionError::Disabled { bookie: self.bookie.clone() });
        }
        if self.nodes.auditor().await?.is_none() {
            return Err(DecommissionError::NoAuditor);
        }
        Ok(())
    }
}
