//! Per-ledger replication locks in the metadata store, from the view of one holder, such as a replication worker.
//!
//! A lock keeps other workers from repairing the same ledger. A ledger is *marked* if it has an under-replication
//! marker, which requests a repair.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::under_replication::{encode_lock, lock_token};
use bookkeeper_proto::{LedgerId, UnderReplicationPaths};
use metadata::CreateMode;

use crate::nodes::{NodeError, UnderReplication, failed};

#[cfg(test)]
pub(crate) mod tests;

/// The locks of one holder. Each lock lasts until it is released or the metadata session ends.
///
/// Invariant: a lock that was created with an unknown outcome is found again by its token. Otherwise it would block its
/// ledger until the session ends.
pub struct Locks {
    nodes: UnderReplication,
    host: String,
    /// Distinguishes this holder's locks from those of other holders, even on the same host and session.
    token: u64,
    /// The held locks, each with the version of the ledger's marker when it was locked. A marker that has changed since
    /// then reports a further problem. `None` if the lock was taken regardless of any marker.
    held: BTreeMap<LedgerId, Option<i64>>,
    /// Ledgers that this holder may have locked, because the attempt had an unknown outcome.
    in_doubt: BTreeSet<LedgerId>,
}

impl Locks {
    /// `host` is stored in the locks for operators to see. `token` must be unique to each holder.
    pub fn new(nodes: UnderReplication, host: String, token: u64) -> Locks {
        Locks { nodes, host, token, held: BTreeMap::new(), in_doubt: BTreeSet::new() }
    }

    /// Returns the ledgers that this holder cannot lock now.
    pub async fn unavailable(&self) -> Result<BTreeSet<LedgerId>, NodeError> {
        let locks = self.nodes.children(&self.nodes.paths().locks()).await?;
        let locked = locks.iter().filter_map(|name| UnderReplicationPaths::parse_name(name));
        // If this holder has locked these, no other worker can take them, so they must be retried here.
        Ok(locked.filter(|ledger| !self.in_doubt.contains(ledger)).collect())
    }

    /// Locks a marked ledger. Returns `false` if it is already locked or no longer marked.
    pub async fn take(&mut self, ledger: LedgerId) -> Result<bool, NodeError> {
        let Some((_, version)) = self.nodes.marker_of(ledger).await? else {
            if self.in_doubt.contains(&ledger) {
                self.release(ledger).await?;
            }
            return Ok(false);
        };
        self.lock(ledger, Some(version)).await
    }

    /// Locks a ledger whether or not it is marked. Returns `false` if it is already locked.
    pub async fn claim(&mut self, ledger: LedgerId) -> Result<bool, NodeError> {
        self.lock(ledger, None).await
    }

    async fn lock(&mut self, ledger: LedgerId, marker_version: Option<i64>) -> Result<bool, NodeError> {
        let path = self.nodes.paths().lock(ledger);
        let value = encode_lock(&self.host, self.token);
        match self.nodes.store.create(&path, value, CreateMode::Ephemeral).await {
            Ok(_) => {}
            // An earlier attempt with an unknown outcome may have succeeded.
            Err(error) if error.is_bad_version() => {
                if !self.in_doubt.contains(&ledger) || !self.is_ours(ledger).await? {
                    return Ok(false);
                }
            }
            Err(error) if error.is_outcome_unknown() => {
                self.in_doubt.insert(ledger);
                if !self.is_ours(ledger).await? {
                    return Err(failed("create", &path)(error));
                }
            }
            Err(error) => return Err(failed("create", &path)(error)),
        }
        self.in_doubt.remove(&ledger);
        self.held.insert(ledger, marker_version);
        Ok(true)
    }

    /// Whether the ledger's lock exists and belongs to this holder. A lock may have disappeared with its session.
    pub async fn is_ours(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        let path = self.nodes.paths().lock(ledger);
        let node = self.nodes.store.get(&path).await.map_err(failed("read", &path))?;
        Ok(node.is_some_and(|node| node.stat.mine && lock_token(&node.value) == Some(self.token)))
    }

    /// Whether a bookie's garbage collection may hold the ledger's lock. Its locks have no token.
    pub async fn may_be_collecting(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        let path = self.nodes.paths().lock(ledger);
        let node = self.nodes.store.get(&path).await.map_err(failed("read", &path))?;
        Ok(node.is_some_and(|node| lock_token(&node.value).is_none()))
    }

    /// Completes a repair: removes the marker, unless it has changed since the lock was taken, and releases the lock.
    ///
    /// # Errors
    /// After an error, this holder still considers the lock held.
    pub async fn finish(&mut self, ledger: LedgerId) -> Result<(), NodeError> {
        if let Some(Some(version)) = self.held.get(&ledger) {
            self.nodes.unmark(ledger, *version).await?;
        }
        self.release(ledger).await
    }

    /// Releases a lock and keeps the marker. A lock that disappeared with its session or now belongs to another holder
    /// is left alone.
    ///
    /// # Errors
    /// As for [`Locks::finish`].
    pub async fn release(&mut self, ledger: LedgerId) -> Result<(), NodeError> {
        if self.is_ours(ledger).await? {
            self.nodes.delete_if_exists(&self.nodes.paths().lock(ledger)).await?;
        }
        self.held.remove(&ledger);
        self.in_doubt.remove(&ledger);
        Ok(())
    }

    /// Releases all locks that this holder has or may have.
    ///
    /// # Errors
    /// Returns the first error, after trying to release all other locks.
    pub async fn release_all(&mut self) -> Result<(), NodeError> {
        let all: BTreeSet<LedgerId> = self.held.keys().chain(&self.in_doubt).copied().collect();
        let mut result = Ok(());
        for ledger in all {
            result = result.and(self.release(ledger).await);
        }
        result
    }
}
