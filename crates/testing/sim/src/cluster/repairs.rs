//! Simulated auto-recovery, which restores the replicas of ledgers after bookies are lost.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use auto_recovery::worker::{DeferralConfig, Outcome};
use auto_recovery::{Bookies, Catalog, Locks, Repairer, UnderReplication, WorkerConfig};
use bookkeeper_proto::{BookieId, LedgerId, LedgersRoot};
use ledger::BookieAccess;
use ledger::placement::Policy;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::operations::{ClientOperation, PAUSE};
use super::store::Store;

/// A client's connections to all bookies.
pub(super) struct BookieConnections(pub(super) Vec<(BookieId, Arc<dyn BookieAccess>)>);

#[async_trait]
impl Bookies for BookieConnections {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        self.0.iter().find(|(id, _)| id == bookie).map(|(_, access)| access.clone())
    }
}

impl ClientOperation {
    /// Repairs one ledger as a replication worker does. With `may_recover` it may also close the ledger, as a worker
    /// does after the writer's grace period.
    pub(super) async fn repair(
        self,
        ledger: LedgerId,
        may_recover: bool,
        store: Arc<Store>,
        connections: BookieConnections,
        seed: u64,
    ) {
        let (root, client) = (LedgersRoot::default(), self.client);
        let nodes = UnderReplication::new(store.clone(), &root);
        let catalog = Catalog { store, root };
        let mut locks = Locks::new(nodes, "sim".to_owned(), seed);
        let rng = StdRng::seed_from_u64(seed);
        let mut repairer = Repairer::new(catalog, Arc::new(connections), &config(), Arc::default()).with_rng(rng);
        for _ in 0..self.tries {
            if let Ok(true) = locks.claim(ledger).await {
                let repaired = repairer.repair(ledger, may_recover).await;
                self.sim.log(|| format!("client {client} repairs ledger {ledger}: {repaired:?}"));
                // A lock that cannot be released disappears with the session.
                let is_released = locks.release(ledger).await.is_ok();
                if let Ok(repaired) = repaired {
                    if repaired.fragments > 0 {
                        self.sim.count("replicated");
                    }
                    if repaired.outcome == Outcome::Complete && is_released {
                        return;
                    }
                }
            }
            self.sim.events.pause(client, PAUSE).await;
        }
        self.gave_up("replicated", ledger);
    }
}

fn config() -> WorkerConfig {
    // A single repair of one ledger needs none of the worker's delays.
    let none = Duration::ZERO;
    let waits = DeferralConfig { open_ledger: none, initial_backoff: none, max_backoff: none };
    WorkerConfig {
        holder: "sim".to_owned(),
        waits,
        batch_size: 5,
        // Without a rate, the pauses between batches would depend on the real clock.
        bytes_per_second: Some(u64::MAX),
        policy: Policy::default(),
        repairs_placement: false,
    }
}
