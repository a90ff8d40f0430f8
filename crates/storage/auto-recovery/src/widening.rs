//! Gives *narrow* ledgers, which were written while the cluster had too few bookies, their remaining replicas.
//!
//! Several processes may do this at once, and the ledgers' locks divide the work. An open ledger is left to its writer
//! unless it has only one replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bookkeeper_proto::{LedgerId, LedgerMetadata, LedgerState};
use futures_util::{StreamExt as _, stream};
use ledger::{ErrorChain, wanted_replicas};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use crate::catalog::CONCURRENT_READS;
use crate::{Catalog, CatalogError, Locks, RepairError, Repairer, UnderReplication};

/// The pause between two passes grows from the first of these to the second, and starts again when the bookies change.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The task that widens ledgers.
pub struct Widener {
    pub catalog: Catalog,
    pub repairer: Repairer,
    pub locks: Locks,
    /// Receives the number of narrow ledgers, except the open ones that have several replicas.
    pub narrow_ledgers: Arc<AtomicU64>,
}

impl Widener {
    /// Runs until the store is closed. `first_pass` is dropped when all ledgers have been tried once.
    pub async fn run(mut self, first_pass: oneshot::Sender<()>) {
        let mut registrations = self.catalog.store.watch(&self.catalog.root.available());
        let (mut first_pass, mut pause, mut complete) = (Some(first_pass), FIRST_PAUSE, Vec::new());
        loop {
            if let Err(error) = self.pass(&mut complete, pause).await {
                debug!(error = %ErrorChain(&error), "cannot look for ledgers that lack replicas; retrying");
            }
            first_pass.take();
            match timeout(pause, registrations.next()).await {
                Err(_) => pause = LONGEST_PAUSE.min(pause * 3 / 2),
                Ok(None) => return,
                Ok(Some(_)) => {
                    while registrations.try_next().is_some() {}
                    // The removal of a bookie may have narrowed any ledger.
                    (pause, complete) = (FIRST_PAUSE, Vec::new());
                }
            }
        }
    }

    async fn pass(&mut self, complete: &mut Vec<LedgerId>, pause: Duration) -> Result<(), RepairError> {
        self.locks.release_all().await?;
        let due = self.scan(complete).await?;
        let settings = UnderReplication::new(self.catalog.store.clone(), &self.catalog.root);
        let (total, mut reported, mut done, mut failed) = (due.len(), Instant::now(), 0, None);
        if total == 0 || !settings.is_enabled().await? {
            return Ok(());
        }
        // Writers leave their single replica before the copying, which may take long.
        for &(ledger, is_open) in &due {
            if is_open {
                failed = self.repairer.close(ledger).await.err().or(failed);
            }
        }
        for (left, (ledger, _)) in due.into_iter().enumerate().rev() {
            // Another process may have been faster.
            if self.catalog.find(ledger).await?.is_none_or(|found| !is_narrow(&found.metadata)) {
                self.narrow_ledgers.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            if !settings.is_enabled().await? {
                break;
            }
            if !self.locks.claim(ledger).await? {
                continue;
            }
            match self.repairer.resize(ledger).await {
                Ok(is_complete) => {
                    self.narrow_ledgers.fetch_sub(is_complete.into(), Ordering::Relaxed);
                    done += 1;
                }
                Err(error) => failed = Some(error),
            }
            self.locks.release(ledger).await?;
            if reported.elapsed() >= PROGRESS_INTERVAL {
                info!(left, total, "adding replicas to ledgers");
                reported = Instant::now();
            }
        }
        match failed {
            // Failures are normal for a while after the bookies have changed.
            Some(error) if pause > PROGRESS_INTERVAL => {
                warn!(done, total, error = %ErrorChain(&error), "cannot add all replicas; `hulse verify` finds damaged ledgers")
            }
            Some(error) => info!(done, total, error = %ErrorChain(&error), "cannot add all replicas yet; retrying"),
            None if done > 0 => info!(done, total, "added replicas to ledgers"),
            None => {}
        }
        Ok(())
    }

    /// Returns the ledgers that can gain a replica now, each with whether it is open. `complete` is the sorted list of
    /// those that need not be read again.
    async fn scan(&self, complete: &mut Vec<LedgerId>) -> Result<Vec<(LedgerId, bool)>, CatalogError> {
        let (catalog, mut due, mut narrow) = (&self.catalog, Vec::new(), 0);
        let writable = catalog.registered().await?.writable;
        let (mut known, others): (Vec<_>, Vec<_>) =
            catalog.ledgers().await?.into_iter().partition(|ledger| complete.binary_search(ledger).is_ok());
        let read = |ledger: LedgerId| async move { (ledger, catalog.find(ledger).await) };
        let mut reads = stream::iter(others).map(read).buffered(CONCURRENT_READS);
        while let Some((ledger, found)) = reads.next().await {
            let metadata = match found {
                Ok(Some(found)) => found.metadata,
                // The auditor reports unreadable metadata.
                Ok(None) | Err(CatalogError::BadMetadata { .. }) => continue,
                Err(error) => return Err(error),
            };
            let is_open = !matches!(metadata.state, LedgerState::Closed { .. });
            if !is_narrow(&metadata) {
                known.push(ledger);
            } else if !is_open || metadata.write_quorum == 1 {
                narrow += 1;
                if writable.iter().any(|bookie| !metadata.last_segment().bookies.contains(bookie)) {
                    due.push((ledger, is_open));
                }
            }
        }
        known.sort_unstable();
        *complete = known;
        self.narrow_ledgers.store(narrow, Ordering::Relaxed);
        Ok(due)
    }
}

fn is_narrow(metadata: &LedgerMetadata) -> bool {
    wanted_replicas(metadata) > metadata.write_quorum as usize
}
