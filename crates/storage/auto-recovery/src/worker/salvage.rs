//! Closes a ledger on the bookies that are left, when an operator has declared the others lost for good.
//!
//! Unlike recovery, this needs no quorum, so it may give up entries that were confirmed.
//!
//! **Invariant:** an entry is given up only if every remaining bookie has listed its entries without it.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerMetadata, LedgerState, MasterKey, Segment};
use ledger::{END_UNKNOWN, Quorums, set_given_up_entries, set_wanted_replicas, wanted_replicas};

use super::copy::Copier;
use super::resize::needs_copy;
use super::{CopyError, Repairer};
use crate::CatalogError;
use crate::catalog::Registered;
use crate::fragments::{Fragment, entries_of};
use crate::inspect::{ENTRY_BYTES, Verifier};

/// What a ledger loses with its lost bookies.
#[derive(Debug, PartialEq, Eq)]
pub struct Loss {
    /// The entry at which the ledger ends, or will be closed.
    pub last_entry: EntryId,
    /// The entries up to there that no remaining bookie has.
    pub missing: Availability,
    /// Whether the lost bookies, and those that are in doubt, may have confirmed later entries.
    pub is_end_unknown: bool,
}

/// Why a ledger has not been changed.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("bookie {0} does not tell what it has")]
    NoAnswer(BookieId),
    #[error("no bookie is up")]
    NoBookie,
}

type Holdings = BTreeMap<BookieId, Availability>;

impl Repairer {
    /// Returns what [`Self::salvage`] would give up. Nothing is changed.
    pub async fn loss(
        &self,
        ledger: LedgerId,
        metadata: &LedgerMetadata,
        registered: &Registered,
    ) -> Result<Loss, SalvageError> {
        Ok(self.survey(ledger, metadata, registered).await?.1)
    }

    /// Takes the bookies of [`Self::without`] out of a ledger, and closes it. Its other bookies then each have all entries
    /// that are left. If the metadata changes meanwhile, the call has no effect and must be repeated.
    pub async fn salvage(&mut self, ledger: LedgerId, registered: &Registered) -> Result<(), SalvageError> {
        let Some(found) = self.catalog.find(ledger).await? else { return Ok(()) };
        let (old, mut targets) = (&found.metadata, Vec::from_iter(self.survivors(&found.metadata)));
        if !matches!(old.state, LedgerState::Closed { .. }) {
            let key = MasterKey::from_password(&old.password.clone().unwrap_or_default());
            for bookie in &targets {
                let fencing = async { self.bookies.reach(bookie).await?.fence(ledger, key).await.ok() };
                fencing.await.ok_or_else(|| SalvageError::NoAnswer(bookie.clone()))?;
            }
        }
        let (held, Loss { last_entry, missing, is_end_unknown }) = self.survey(ledger, old, registered).await?;
        targets.truncate(wanted_replicas(old));
        if targets.is_empty() {
            targets.push(held.iter().max_by_key(|(_, list)| list.count()).ok_or(SalvageError::NoBookie)?.0.clone());
        }
        let mut new = LedgerMetadata { state: LedgerState::Closed { last_entry, length: 0 }, ..old.clone() };
        set_given_up_entries(&mut new, &missing);
        if is_end_unknown {
            new.custom.push((END_UNKNOWN.to_owned(), "true".into()));
        }
        let everywhere = placed_on(&new, held.keys().cloned().collect());
        let copier = Copier {
            bookies: &*self.bookies,
            sources: registered,
            stats: &self.stats.worker,
            ledger,
            metadata: &everywhere,
            quorums: Quorums::of(&everywhere).ok_or(SalvageError::NoBookie)?,
            batch_size: self.batch_size,
            pace: &self.pace,
        };
        for target in &targets {
            let lacking = entries_of(&everywhere, 0).filter(|entry| needs_copy(old, target, &held[target], *entry));
            copier.copy_entries(Fragment { segment: 0, position: 0 }, lacking, target).await?;
        }
        let length = match (old.state, entries_of(&everywhere, 0).next_back()) {
            (LedgerState::Closed { length, .. }, _) => length,
            (LedgerState::Open | LedgerState::InRecovery, None) => 0,
            (LedgerState::Open | LedgerState::InRecovery, Some(last)) => {
                let reading = async {
                    let read = self.bookies.reach(&targets[0]).await?.read(ledger, last, last, ENTRY_BYTES).await;
                    Verifier::new(ledger, old).view(last, read.ok()?.pop()?).ok()
                };
                reading.await.ok_or_else(|| SalvageError::NoAnswer(targets[0].clone()))?.header.length
            }
        };
        new.state = LedgerState::Closed { last_entry, length };
        self.catalog.replace(&found, &placed_on(&new, targets)).await?;
        Ok(())
    }

    fn survivors(&self, metadata: &LedgerMetadata) -> BTreeSet<BookieId> {
        let named = metadata.segments.iter().flat_map(|segment| &segment.bookies);
        named.filter(|bookie| !self.leaving.contains(bookie)).cloned().collect()
    }

    /// Also asks the bookies that the ledger does not name, because they may not have collected a surplus copy yet.
    async fn survey(
        &self,
        ledger: LedgerId,
        metadata: &LedgerMetadata,
        registered: &Registered,
    ) -> Result<(Holdings, Loss), SalvageError> {
        let (survivors, mut held, mut silent) = (self.survivors(metadata), Holdings::new(), None);
        for bookie in &survivors | &registered.all() {
            match self.bookies.entries_of(&bookie, ledger).await {
                Some(list) => _ = held.insert(bookie, list),
                None if survivors.contains(&bookie) => return Err(SalvageError::NoAnswer(bookie)),
                None => silent = Some(bookie),
            }
        }
        let mut found = loss(metadata, &self.leaving, &held);
        if !found.is_end_unknown && !matches!(metadata.state, LedgerState::Closed { .. }) {
            // A list does not show that its bookie may have lost entries, but a read does.
            let (next, mut unsure) = (found.last_entry.next(), self.leaving.clone());
            for bookie in survivors {
                let Some(access) = self.bookies.reach(&bookie).await else {
                    return Err(SalvageError::NoAnswer(bookie));
                };
                if access.read(ledger, next, next, ENTRY_BYTES).await.is_err_and(|error| !error.proves_absence()) {
                    unsure.push(bookie);
                }
            }
            found = loss(metadata, &unsure, &held);
        }
        match silent {
            Some(bookie) if found.missing.count() > 0 => Err(SalvageError::NoAnswer(bookie)),
            _ => Ok((held, found)),
        }
    }
}

fn loss(metadata: &LedgerMetadata, lost: &[BookieId], held: &Holdings) -> Loss {
    let is_held = |entry: &EntryId| held.values().any(|list| list.contains(*entry));
    let Segment { first_entry, bookies } = metadata.last_segment();
    let has_lost_a_quorum =
        bookies.iter().filter(|bookie| lost.contains(bookie)).count() >= metadata.ack_quorum as usize;
    let (last_entry, is_end_unknown) = match metadata.state {
        LedgerState::Closed { last_entry, .. } => (last_entry, false),
        LedgerState::Open | LedgerState::InRecovery if has_lost_a_quorum => {
            (held.values().flat_map(Availability::iter).fold(first_entry.previous(), EntryId::max), true)
        }
        // An entry that no remaining bookie has was not confirmed, and neither was any later one.
        LedgerState::Open | LedgerState::InRecovery => {
            ((first_entry.0..).map(EntryId).take_while(is_held).last().unwrap_or(first_entry.previous()), false)
        }
    };
    let missing = Availability::of((0..=last_entry.0).map(EntryId).filter(|entry| !is_held(entry)));
    Loss { last_entry, missing, is_end_unknown }
}

/// Returns the metadata with one segment that is not striped.
fn placed_on(metadata: &LedgerMetadata, bookies: Vec<BookieId>) -> LedgerMetadata {
    let (count, mut new) = (bookies.len() as u32, metadata.clone());
    (new.ensemble_size, new.write_quorum, new.ack_quorum) = (count, count, metadata.ack_quorum.min(count));
    new.segments = vec![Segment { first_entry: EntryId(0), bookies }];
    set_wanted_replicas(&mut new, wanted_replicas(metadata));
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ledger with quorums of 3/3/2 on the bookies `a`, `b` and `c`.
    fn ledger(end: Option<i64>) -> LedgerMetadata {
        LedgerMetadata {
            ensemble_size: 3,
            write_quorum: 3,
            ack_quorum: 2,
            state: end.map_or(LedgerState::Open, |end| LedgerState::Closed { last_entry: EntryId(end), length: 9 }),
            segments: vec![Segment { first_entry: EntryId(0), bookies: ["a", "b", "c"].map(BookieId::from).into() }],
            digest: None,
            password: None,
            created_ms: None,
            custom: Vec::new(),
            creator_token: None,
        }
    }

    fn entries(digits: &str) -> Availability {
        Availability::of(digits.bytes().map(|digit| EntryId((digit - b'0').into())))
    }

    /// Each word has the entries of a remaining bookie.
    #[test]
    fn only_what_no_remaining_bookie_has_is_given_up() {
        for (end, words, (last, missing, is_end_unknown)) in [
            (Some(3), "0123", (3, "", false)),
            (Some(4), "025", (4, "134", false)),
            (Some(3), "02 13", (3, "", false)),
            (None, "014", (4, "23", true)),
            (None, "", (-1, "", true)),
            (None, "014 2", (2, "", false)),
        ] {
            let metadata = ledger(end);
            let bookies = &metadata.segments[0].bookies;
            let held: Holdings = bookies.iter().cloned().zip(words.split(' ').map(entries)).collect();
            let expected = Loss { last_entry: EntryId(last), missing: entries(missing), is_end_unknown };
            assert_eq!(loss(&metadata, &bookies[held.len()..], &held), expected, "{words}");
        }
    }

    #[test]
    fn listed_entries_of_a_surplus_copy_are_written_again() {
        let (mut metadata, held) = (ledger(Some(3)), entries("012"));
        metadata
            .segments
            .push(Segment { first_entry: EntryId(2), bookies: ["a", "b", "d"].map(BookieId::from).into() });
        for (write_quorum, bookie, expected) in
            [(3, "a", "3"), (3, "c", "23"), (3, "d", "013"), (3, "e", "0123"), (2, "a", "13")]
        {
            metadata.write_quorum = write_quorum;
            let copied =
                (0..4).map(EntryId).filter(|entry| needs_copy(&metadata, &BookieId::from(bookie), &held, *entry));
            assert_eq!(Availability::of(copied), entries(expected), "{bookie}");
        }
    }

    #[test]
    fn golden_given_up_entries() {
        let header = [&[0, 0, 0, 0, 0, 0, 0, 1][..], &[0; 56]].concat();
        let golden = [&header[..], &1i64.to_be_bytes(), &1i64.to_be_bytes(), &[0, 0, 0, 2, 0, 0, 0, 0]].concat();
        let mut metadata = ledger(Some(3));
        set_given_up_entries(&mut metadata, &entries("12"));
        assert_eq!(metadata.custom, [("hulse.given-up-1".to_owned(), golden.into())]);
        assert_eq!(Availability::of(entries_of(&metadata, 0)), entries("03"));
    }
}
