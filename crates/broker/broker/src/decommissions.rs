//! Decommissions bookies on an operator's request. The cluster's auto-recovery daemons do the copying.

use std::time::Duration;

use auto_recovery::{Catalog, Decommission, DecommissionError, Survey, UnderReplication};
use bookkeeper_proto::{BookieId, LedgersRoot};
use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;

use crate::bookie_cluster::BookieCluster;

impl BookieCluster {
    /// Finds out how many ledgers still need a bookie, and what keeps them from being copied. This reads the metadata
    /// of all ledgers. Fails with `NotFound` unless the bookie has joined the cluster.
    pub async fn survey_decommission(&self, bookie: &str) -> Result<Survey, BrokerError> {
        self.decommission_of(bookie).await?.survey().await.map_err(broker_error)
    }

    /// Has the ledgers of a stopped bookie copied, or removes it from the cluster if none is left. Returns the number
    /// that are left. Fails with `PreconditionFailed` if they cannot all be copied.
    pub async fn advance_decommission(&self, bookie: &str) -> Result<usize, BrokerError> {
        self.decommission_of(bookie).await?.advance().await.map_err(broker_error)
    }

    async fn decommission_of(&self, bookie: &str) -> Result<Decommission, BrokerError> {
        let Some(known) = self.bookies().await?.into_iter().find(|known| known == bookie) else {
            return Err(BrokerError::new(BrokerErrorKind::NotFound, format!("this cluster has no bookie {bookie}")));
        };
        let (store, root) = (self.bookie_store().clone(), LedgersRoot::default());
        let nodes = UnderReplication::new(store.clone(), &root);
        // Single steps do not poll.
        Ok(Decommission {
            catalog: Catalog { store, root },
            nodes,
            bookie: BookieId(known),
            poll_interval: Duration::ZERO,
        })
    }
}

fn broker_error(error: DecommissionError) -> BrokerError {
    let kind = match error {
        DecommissionError::Catalog(_) | DecommissionError::Nodes(_) => BrokerErrorKind::Metadata,
        _ => BrokerErrorKind::PreconditionFailed,
    };
    BrokerError::new(kind, ErrorChain(&error).to_string())
}
