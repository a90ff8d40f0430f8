//! Deletes over-replicated ledgers, which were moved to other bookies by a repair or to level the disks.
//!
//! **Invariant:** a copy is deleted only if, under the ledger's lock, the ledger is closed, names only other bookies, and
//! each of those is registered and lists all its entries. The fence of the copy stays.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::under_replication::encode_holder;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState, UnderReplicationPaths};
use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, Node};
use runtime::BackgroundJob;
use tracing::info;

use super::{Collector, GarbageError, cannot_read};

/// Delay between attempts to release a ledger's lock.
const RELEASE_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Asks the bookies that the metadata of a closed ledger names.
#[async_trait]
pub trait Holders: Send + Sync {
    /// Whether each of them lists all entries that it should hold. One that has no list does not.
    async fn have_all_entries(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Result<bool, SilentBookie>;
}

/// A bookie that has not answered in time.
#[derive(Clone, Debug)]
pub struct SilentBookie(pub BookieId);

impl Collector {
    /// Deletes closed ledgers whose metadata does not name this bookie in any ensemble, and returns their number.
    ///
    /// An open ledger is kept, because this bookie may rejoin its ensemble at any time. The final check holds the lock
    /// that replication workers take, so that auto-recovery cannot assign the ledger to this bookie meanwhile. Source:
    /// BookKeeper, `ScanAndCompareGarbageCollector`.
    pub async fn pass_over_replicated(&mut self) -> Result<u64, GarbageError> {
        self.check_cluster().await?;
        let (mut deleted, registered) = (0, self.registered().await?);
        self.silent.clear();
        for ledger in self.ledgers.ledgers() {
            // Check without the lock first, because most ledgers are not over-replicated.
            let Some(metadata) = self.metadata_if_moved(ledger).await? else { continue };
            if members(&metadata).iter().all(|member| registered.contains(member) && !self.silent.contains(member)) {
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
                Ok(true) => match self.ledgers.delete_copy(ledger).await {
                    Ok(()) => Ok(true),
                    Err(source) => Err(GarbageError::Delete { ledger, source }),
                },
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

    /// Whether the ledger has moved to bookies that have all its entries. Otherwise this copy may be the last one.
    async fn is_elsewhere(&mut self, ledger: LedgerId) -> Result<bool, GarbageError> {
        let Some(metadata) = self.metadata_if_moved(ledger).await? else { return Ok(false) };
        let Some(holders) = &self.holders else { return Ok(false) };
        match holders.have_all_entries(ledger, &metadata).await {
            Ok(true) => self.are_registered(members(&metadata)).await,
            Ok(false) => Ok(false),
            Err(SilentBookie(bookie)) => {
                self.silent.insert(bookie);
                Ok(false)
            }
        }
    }

    /// `hulse node abandon` takes no lock when it assigns the ledger of a bookie that is not registered to this one.
    async fn are_registered(&mut self, bookies: BTreeSet<BookieId>) -> Result<bool, GarbageError> {
        'bookies: for bookie in bookies {
            for path in [self.cluster.root.writable_bookie(&bookie), self.cluster.root.read_only_bookie(&bookie)] {
                self.rate_limit.acquire().await;
                if self.store.exists(&path).await.map_err(cannot_read(&path))? {
                    continue 'bookies;
                }
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the ledger's metadata if that says that it is closed and stored only on other bookies. Metadata that cannot
    /// be parsed is no proof.
    async fn metadata_if_moved(&mut self, ledger: LedgerId) -> Result<Option<LedgerMetadata>, GarbageError> {
        for path in Vec::from_iter(self.cluster.root.possible_paths(ledger)) {
            self.rate_limit.acquire().await;
            let Some(node) = self.store.get(&path).await.map_err(cannot_read(&path))? else { continue };
            let Ok(metadata) = LedgerMetadata::decode(&node.value) else { return Ok(None) };
            let is_closed = matches!(metadata.state, LedgerState::Closed { .. });
            return Ok((is_closed && !members(&metadata).contains(&self.bookie)).then_some(metadata));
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

fn members(metadata: &LedgerMetadata) -> BTreeSet<BookieId> {
    metadata.segments.iter().flat_map(|segment| &segment.bookies).cloned().collect()
}
