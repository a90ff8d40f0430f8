//! Who replicates which ledger: locks in the metadata store, as one of their holders sees them.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::under_replication::{encode_lock, lock_token};
use bookkeeper_proto::{LedgerId, UnderReplicationPaths};
use metadata::CreateMode;

use crate::nodes::{NodeError, UnderReplication, failed};

#[cfg(test)]
pub(crate) mod tests;

/// The locks of one holder. Each lasts until it is given back, or as long as the metadata session.
///
/// Invariant: a lock that the store made without saying so is found again, by the token in it: it would keep everybody from its
/// ledger until the session ends.
pub struct Locks {
    nodes: UnderReplication,
    host: String,
    /// Tells this holder's locks from those of others, also of the same host and session.
    token: u64,
    /// With the version of the ledger's mark when the lock was taken: a mark that has changed since is about something else, too.
    /// `None`: it was taken whether there is a mark or not.
    held: BTreeMap<LedgerId, Option<i64>>,
    /// Ledgers that may be locked by us: the store did not say what became of the attempt.
    in_doubt: BTreeSet<LedgerId>,
}

impl Locks {
    /// `host`: what the locks show to people. `token`: different for each holder.
    pub fn new(nodes: UnderReplication, host: String, token: u64) -> Locks {
        Locks { nodes, host, token, held: BTreeMap::new(), in_doubt: BTreeSet::new() }
    }

    /// Ledgers with a mark that nobody works on, ascending; also such whose mark is just gone.
    pub async fn waiting(&self) -> Result<Vec<LedgerId>, NodeError> {
        let locks = self.nodes.children(&self.nodes.paths().locks()).await?;
        let mut locked: BTreeSet<LedgerId> =
            locks.iter().filter_map(|name| UnderReplicationPaths::parse_name(name)).collect();
        // If these are ours, nobody else can work on them.
        locked.retain(|ledger| !self.in_doubt.contains(ledger));
        let mut marked = self.nodes.marked().await?;
        marked.retain(|ledger| !locked.contains(ledger));
        marked.sort_unstable();
        Ok(marked)
    }

    /// Takes the right to replicate a marked ledger; `false`: somebody has it, or the ledger is not marked any more.
    pub async fn take(&mut self, ledger: LedgerId) -> Result<bool, NodeError> {
        let Some((_, version)) = self.nodes.mark_of(ledger).await? else {
            if self.in_doubt.contains(&ledger) {
                self.release(ledger).await?;
            }
            return Ok(false);
        };
        self.lock(ledger, Some(version)).await
    }

    /// The same for a ledger that need not be marked; `false`: somebody has it.
    pub async fn claim(&mut self, ledger: LedgerId) -> Result<bool, NodeError> {
        self.lock(ledger, None).await
    }

    async fn lock(&mut self, ledger: LedgerId, mark: Option<i64>) -> Result<bool, NodeError> {
        let path = self.nodes.paths().lock(ledger);
        let value = encode_lock(&self.host, self.token);
        match self.nodes.store.create(&path, value, CreateMode::Ephemeral).await {
            Ok(_) => {}
            // An attempt of before may have got through after all.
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
        self.held.insert(ledger, mark);
        Ok(true)
    }

    /// Whether the ledger's lock is there and this holder's. One that was taken may have gone with its session.
    pub async fn is_ours(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        let path = self.nodes.paths().lock(ledger);
        let node = self.nodes.store.get(&path).await.map_err(failed("read", &path))?;
        Ok(node.is_some_and(|node| node.stat.mine && lock_token(&node.value) == Some(self.token)))
    }

    /// Nothing is missing any more: takes the mark away, unless it has changed since the lock was taken, and gives the lock back.
    ///
    /// # Errors
    /// The lock is still held, as far as this holder knows.
    pub async fn finish(&mut self, ledger: LedgerId) -> Result<(), NodeError> {
        if let Some(Some(version)) = self.held.get(&ledger) {
            self.nodes.unmark(ledger, *version).await?;
        }
        self.release(ledger).await
    }

    /// Gives a lock back; the mark stays. One that went away with its session, or is another's by now, is left alone.
    ///
    /// # Errors
    /// As for [`Locks::finish`].
    pub async fn release(&mut self, ledger: LedgerId) -> Result<(), NodeError> {
        if self.is_ours(ledger).await? {
            self.nodes.delete_if_there(&self.nodes.paths().lock(ledger)).await?;
        }
        self.held.remove(&ledger);
        self.in_doubt.remove(&ledger);
        Ok(())
    }

    /// Gives back whatever is, or may be, this holder's.
    ///
    /// # Errors
    /// The first one; the other locks were given back nevertheless.
    pub async fn release_all(&mut self) -> Result<(), NodeError> {
        let all: BTreeSet<LedgerId> = self.held.keys().chain(&self.in_doubt).copied().collect();
        let mut result = Ok(());
        for ledger in all {
            result = result.and(self.release(ledger).await);
        }
        result
    }
}
