//! Deletes over-replicated ledgers, which were moved to other bookies by a repair or to level the disks.

use std::collections::BTreeSet;
use std::time::Duration;

use bookkeeper_proto::under_replication::encode_holder;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState, UnderReplicationPaths};
use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, Node};
use runtime::BackgroundJob;
use tracing::info;

use super::{Collector, GarbageError, cannot_read};

/// Delay between attempts to release a ledger's lock.
const RELEASE_AGAIN_AFTER: Duration = Duration::from_secs(5);

impl Collector {
    /// Deletes closed ledgers whose metadata does not name this bookie in any ensemble, and returns their number.
    ///
    /// An open ledger is kept, because this bookie may rejoin its ensemble at any time. The final check holds the lock
    /// that replication workers take, so that auto-recovery cannot assign the ledger to this bookie meanwhile. Source:
    /// BookKeeper, `ScanAndCompareGarbageCollector`.
    pub async fn pass_over_replicated(&mut self) -> Result<u64, GarbageError> {
        self.check_cluster().await?;
        let (mut deleted, registered) = (0, self.registered().await?);
        for ledger in self.ledgers.ledgers() {
            // Check without the lock first, because most ledgers are not over-replicated.
            if self.other_holders(ledger).await?.is_some_and(|holders| holders.is_subset(&registered)) {
                deleted += u64::from(self.delete_under_lock(ledger).await?);
            }
        }
        if deleted > 0 {
            info!(deleted, "deleted over-replicated ledgers that have moved to other bookies");
        }
        Ok(deleted)
    }

    /// Does for one ledger what [`Self::pass_over_replicated`] does for all, and returns whether it was deleted.
    pub async fn delete_if_elsewhere(&mut self, ledger: LedgerId) -> Result<bool, GarbageError> {
        self.check_cluster().await?;
        self.delete_under_lock(ledger).await
    }

    async fn delete_under_lock(&mut self, ledger: LedgerId) -> Result<bool, GarbageError> {
        let lock = UnderReplicationPaths::new(&self.cluster.root).lock(ledger);
        let holder = encode_holder(&self.bookie.0);
        self.rate_limit.acquire().await;
        let result = match self.store.create(&lock, holder.clone(), CreateMode::Ephemeral).await {
            Ok(_) => match self.is_elsewhere(ledger).await {
                Ok(true) => self.delete(ledger).await.map(|()| true),
                other => other,
            },
            // The ledger is being replicated, perhaps to this bookie.
            Err(error) if error.is_bad_version() => return Ok(false),
            Err(source) => {
                if source.is_outcome_unknown() {
                    // The lock may still be created, so wait before releasing it.
                    tokio::time::sleep(RELEASE_AGAIN_AFTER).await;
                }
                Err(GarbageError::Metadata { path: lock.clone(), source })
            }
        };
        self.release(&lock, &holder).await;
        result
    }

    /// Releases a lock that this bookie holds or may hold, retrying for as long as it takes. A leaked lock would block
    /// replication of the ledger until the bookie's metadata session ends, which may take months.
    async fn release(&self, lock: &str, holder: &Bytes) {
        let mut job = BackgroundJob::new("release the lock of a ledger").about(lock).urgent();
        while let Err(error) = self.try_release(lock, holder).await {
            if matches!(error, MetadataError::Closed) {
                return;
            }
            job.failed(&error);
            job.back_off().await;
        }
    }

    async fn try_release(&self, lock: &str, holder: &Bytes) -> Result<(), MetadataError> {
        // Replication workers in this process share the session, but each writes its own token.
        let is_ours = |node: Node| node.stat.mine && node.value == *holder;
        if !self.store.get(lock).await?.is_some_and(is_ours) {
            return Ok(());
        }
        match self.store.delete(lock, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the ledger has [other holders](Self::other_holders), which are all registered at this moment. Otherwise this
    /// copy may be the last one, and `hulse node abandon` may be assigning it to this bookie without the ledger's lock.
    async fn is_elsewhere(&mut self, ledger: LedgerId) -> Result<bool, GarbageError> {
        let Some(holders) = self.other_holders(ledger).await? else { return Ok(false) };
        'holders: for holder in holders {
            for path in [self.cluster.root.writable_bookie(&holder), self.cluster.root.read_only_bookie(&holder)] {
                self.rate_limit.acquire().await;
                if self.store.exists(&path).await.map_err(cannot_read(&path))? {
                    continue 'holders;
                }
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the ledger's bookies if the metadata proves that it is closed and stored only on other bookies. Metadata
    /// that cannot be parsed is no proof.
    async fn other_holders(&mut self, ledger: LedgerId) -> Result<Option<BTreeSet<BookieId>>, GarbageError> {
        for path in Vec::from_iter(self.cluster.root.possible_paths(ledger)) {
            self.rate_limit.acquire().await;
            let Some(node) = self.store.get(&path).await.map_err(cannot_read(&path))? else { continue };
            let Ok(metadata) = LedgerMetadata::decode(&node.value) else { return Ok(None) };
            let is_closed = matches!(metadata.state, LedgerState::Closed { .. });
            let members = BTreeSet::from_iter(metadata.segments.into_iter().flat_map(|segment| segment.bookies));
            return Ok((is_closed && !members.contains(&self.bookie)).then_some(members));
        }
        // Ledgers without metadata are left to the regular pass.
        Ok(None)
    }

    async fn registered(&mut self) -> Result<BTreeSet<BookieId>, GarbageError> {
        let mut bookies = BTreeSet::new();
        for path in [self.cluster.root.available(), self.cluster.root.read_only()] {
            self.rate_limit.acquire().await;
            let names = self.store.children(&path).await.map_err(cannot_read(&path))?;
            bookies.extend(names.into_iter().map(BookieId));
        }
        Ok(bookies)
    }
}
