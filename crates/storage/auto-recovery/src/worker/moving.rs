//! Moves an intact replica of a closed ledger from one bookie to another.
//!
//! **Invariant:** the metadata changes in one step, from exactly the version for which the copy was made, and only after
//! the copy is durable.

use bookkeeper_proto::{BookieId, LedgerId, LedgerState};
use ledger::Quorums;

use super::copy::Copier;
use super::{RepairError, Repairer};
use crate::fragments::{Presence, all_fragments, bookie_at};
use crate::replica_placement::ReplicaPlacement;
use crate::{GapSearch, Locks};

impl Repairer {
    /// Copies all that `from` should hold of a ledger to `to`, and puts that in its place. `locks` must have the ledger's
    /// lock. Returns `false`, and changes nothing, if the ledger does not suit this move now.
    ///
    /// The copy on `from` stays, also after an error, which may leave the outcome unknown.
    pub(crate) async fn move_replica(
        &self,
        ledger: LedgerId,
        from: &BookieId,
        to: &BookieId,
        lists: &GapSearch<'_>,
        locks: &Locks,
    ) -> Result<bool, RepairError> {
        let Some(found) = self.catalog.find(ledger).await? else { return Ok(false) };
        let (old, registered, racks) = (&found.metadata, self.catalog.registered().await?, self.catalog.racks().await?);
        let own = Vec::from_iter(all_fragments(old).filter(|fragment| bookie_at(old, *fragment) == from));
        let is_allowed = matches!(old.state, LedgerState::Closed { .. })
            && !own.is_empty()
            && registered.presence(to) == Presence::Writable
            && all_fragments(old).all(|fragment| registered.presence(bookie_at(old, fragment)) != Presence::Gone)
            && ReplicaPlacement { policy: &self.policy, racks: &racks }.may_move(old, from, to);
        // The garbage collection of a target that has an old copy may have decided to delete it, and then paused. It
        // would delete the new copy with it.
        if !is_allowed
            || lists.list(to, ledger).await.is_none_or(|held| held.count() > 0)
            || lists.has_all_replicas(ledger, old).await != Some(true)
        {
            return Ok(false);
        }
        let copier = Copier {
            bookies: &*self.bookies,
            sources: &registered,
            stats: &self.stats.worker,
            ledger,
            metadata: old,
            quorums: Quorums::of(old).ok_or(RepairError::BadQuorums)?,
            batch_size: self.batch_size,
            pace: &self.pace,
        };
        let mut new = old.clone();
        for fragment in own {
            let segment = &mut new.segments[fragment.segment];
            let segment_at = segment.first_entry.0;
            let copied = copier.copy(fragment, to).await;
            copied.map_err(|source| RepairError::Copy { segment_at, target: to.clone(), source: Box::new(source) })?;
            segment.bookies[fragment.position] = to.clone();
        }
        // A bookie's garbage collection takes the same lock before it deletes a ledger whose metadata does not name it.
        if !locks.is_ours(ledger).await? {
            return Err(RepairError::LockLost);
        }
        if self.catalog.replace(&found, &new).await? { Ok(true) } else { Err(RepairError::Changed) }
    }
}
