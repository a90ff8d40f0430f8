//! Changes the number of replicas of a closed ledger, when its cluster has gained or lost bookies.
//!
//! **Invariant:** the metadata changes in one step, after every bookie that it will name holds all its entries.

use std::collections::BTreeSet;

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerMetadata, LedgerState};
use ledger::{Quorums, set_wanted_replicas, wanted_replicas};
use rand::Rng;

use super::copy::Copier;
use super::{RepairError, Repairer};
use crate::fragments::{Fragment, entries_of};
use crate::nodes::UnderReplication;
use crate::replica_placement::ReplicaPlacement;

impl Repairer {
    /// Moves a ledger off the bookies of [`Self::without`], and gives it as many of its [`wanted_replicas`] as the other
    /// bookies allow. An open ledger is closed first, which fences its writer. Returns whether it now has them all.
    ///
    /// # Errors
    /// [`RepairError::LockLost`] if the ledger needs another bookie, and the caller's session does not hold its lock.
    pub async fn resize(&mut self, ledger: LedgerId) -> Result<bool, RepairError> {
        self.close(ledger).await?;
        let Some(found) = self.catalog.find(ledger).await? else { return Ok(true) };
        let (sources, racks, old) = (self.catalog.registered().await?, self.catalog.racks().await?, &found.metadata);
        let sites = ReplicaPlacement { policy: &self.policy, racks: &racks };
        let new = resized(old, &self.leaving, &sources.writable, sites, &mut self.rng)?;
        let is_complete = new.write_quorum as usize == wanted_replicas(&new);
        if new.segments == old.segments {
            return Ok(is_complete);
        }
        // The lock keeps a bookie's garbage collection from deleting a ledger whose metadata does not name it yet.
        let needs_lock = !bookies_of(&new).is_subset(&bookies_of(old));
        let locks = UnderReplication::new(self.catalog.store.clone(), &self.catalog.root);
        if needs_lock && !locks.holds(ledger).await? {
            return Err(RepairError::LockLost);
        }
        let copier = Copier {
            bookies: &*self.bookies,
            sources: &sources,
            stats: &self.stats.worker,
            ledger,
            metadata: old,
            quorums: Quorums::of(old).ok_or(RepairError::BadQuorums)?,
            batch_size: self.batch_size,
            pace: &self.pace,
        };
        for (index, segment) in new.segments.iter().enumerate() {
            for (position, target) in segment.bookies.iter().enumerate() {
                // A bookie that stays lacks what was confirmed while it was down.
                let held = self.bookies.entries_of(target, ledger).await.unwrap_or_default();
                let missing = lacking(old, index, target, &held);
                let fragment = Fragment { segment: index, position };
                let copied = copier.copy_entries(fragment, missing, target).await;
                let (segment_at, target) = (segment.first_entry.0, target.clone());
                copied.map_err(|source| RepairError::Copy { segment_at, target, source: Box::new(source) })?;
            }
        }
        if needs_lock && !locks.holds(ledger).await? {
            return Err(RepairError::LockLost);
        }
        if self.catalog.replace(&found, &new).await? { Ok(is_complete) } else { Err(RepairError::Changed) }
    }

    /// Closes a ledger by recovery, unless it is closed or deleted. Its writer goes on in a new ledger.
    pub(crate) async fn close(&mut self, ledger: LedgerId) -> Result<(), RepairError> {
        match self.catalog.find(ledger).await? {
            Some(found) if !matches!(found.metadata.state, LedgerState::Closed { .. }) => {
                self.recover(ledger, &found, &self.catalog.registered().await?).await
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn lacking<'a>(
    metadata: &'a LedgerMetadata,
    segment: usize,
    bookie: &'a BookieId,
    held: &'a Availability,
) -> impl Iterator<Item = EntryId> + Clone + Send + use<'a> {
    entries_of(metadata, segment).filter(move |entry| needs_copy(metadata, bookie, held, *entry))
}

/// Whether an entry must be written to a bookie that lists `held`.
///
/// The list counts only for entries that the metadata assigns to the bookie. Others may be from a surplus copy that
/// the bookie is about to delete.
pub(super) fn needs_copy(metadata: &LedgerMetadata, bookie: &BookieId, held: &Availability, entry: EntryId) -> bool {
    let segment = metadata.segments.iter().rfind(|segment| segment.first_entry <= entry);
    let (Some(segment), Some(quorums)) = (segment, Quorums::of(metadata)) else { return true };
    !(held.contains(entry) && quorums.write_set(entry).any(|position| segment.bookies.get(position) == Some(bookie)))
}

fn bookies_of(metadata: &LedgerMetadata) -> BTreeSet<&BookieId> {
    metadata.segments.iter().flat_map(|segment| &segment.bookies).collect()
}

/// Returns the metadata after the change. The result is not striped.
fn resized(
    old: &LedgerMetadata,
    leaving: &[BookieId],
    writable: &BTreeSet<BookieId>,
    sites: ReplicaPlacement<'_>,
    rng: &mut impl Rng,
) -> Result<LedgerMetadata, RepairError> {
    let (wanted, mut new) = (wanted_replicas(old), old.clone());
    let ack = old.ack_quorum.max(2);
    let quorums = Quorums::new(wanted as u32, wanted as u32, ack.min(wanted as u32)).ok_or(RepairError::BadQuorums)?;
    let mut free = sites.admitted(old, writable);
    free.retain(|bookie| !leaving.contains(bookie));
    for segment in &mut new.segments {
        segment.bookies.retain(|bookie| !leaving.contains(bookie));
        let (vacant, mut ensemble) = (Vec::from_iter(segment.bookies.len()..wanted), segment.bookies.clone());
        ensemble.resize(wanted, BookieId(String::new()));
        segment.bookies.extend(sites.replacements(quorums, &ensemble, &vacant, &free, rng));
        if segment.bookies.len() < old.write_quorum.min(2) as usize {
            return Err(RepairError::NoTarget { segment_at: segment.first_entry.0 });
        }
    }
    let count = new.segments.iter().map(|segment| segment.bookies.len()).fold(wanted, usize::min);
    new.segments.iter_mut().for_each(|segment| segment.bookies.truncate(count));
    (new.ensemble_size, new.write_quorum, new.ack_quorum) = (count as u32, count as u32, ack.min(count as u32));
    set_wanted_replicas(&mut new, wanted);
    Ok(new)
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::Segment;
    use ledger::placement::{Policy, RackMap};

    use super::*;

    /// A letter is a bookie, and a word is a segment of a ledger that wants three replicas.
    #[test]
    fn a_ledger_gets_as_many_replicas_as_the_bookies_allow() {
        let ids = |word: &str| Vec::from_iter(word.chars().map(|name| BookieId(name.into())));
        for (segments, leaving, writable, expected) in [
            ("a", "", "a", Some("a")),
            ("a", "", "ab", Some("ab")),
            ("ab ac", "", "abc", Some("abc acb")),
            ("abc abd", "a", "abcd", Some("bcd bdc")),
            ("abc", "b", "ac", Some("ac")),
            ("ab", "b", "a", None),
            ("a", "a", "", None),
        ] {
            let segment = |(word, first)| Segment { first_entry: EntryId(first), bookies: ids(word) };
            let segments = Vec::from_iter(segments.split(' ').zip(0..).map(segment));
            let size = segments[0].bookies.len() as u32;
            let old = LedgerMetadata {
                ensemble_size: size,
                write_quorum: size,
                ack_quorum: size.min(2),
                state: LedgerState::Closed { last_entry: EntryId(9), length: 9 },
                segments,
                digest: None,
                password: None,
                created_ms: None,
                custom: vec![("hulse.replicas-1".into(), "3".into())],
                creator_token: None,
            };
            let sites = ReplicaPlacement { policy: &Policy::default(), racks: &RackMap::default() };
            let writable = BTreeSet::from_iter(ids(writable));
            let new = resized(&old, &ids(leaving), &writable, sites, &mut runtime::random::generator()).ok();
            assert!(new.iter().all(|new| wanted_replicas(new) == 3 && new.ack_quorum == new.write_quorum.min(2)));
            let found = new.map(|new| Vec::from_iter(new.segments.into_iter().map(|segment| segment.bookies)));
            assert_eq!(found, expected.map(|words| words.split(' ').map(ids).collect()));
        }
    }
}
