//! Successors for bookies that fail, chosen and written into the metadata of the ledger.

use std::collections::BTreeSet;

use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState, Segment};

use crate::ledgers::{MAX_TRIES, Replaced};
use crate::placement::Groups;
use crate::{LedgerError, Ledgers, Quorums, Succession, Successor, Vacancies};

impl Ledgers {
    /// Finds successors for the bookies that failed a ledger's writer, and names them in the metadata: they hold the entries from
    /// [`EnsembleChange::first_entry`](crate::EnsembleChange) on. For the writer of the ledger only, one call at a time; it may
    /// be dropped half-way and made again.
    ///
    /// Where nobody is found, or the metadata cannot be written, the positions stay vacant. A write whose outcome is unknown
    /// does no harm then: the writer counts no ack of a vacant position, whoever stands there.
    pub async fn replace_bookies(&self, vacancies: &Vacancies) -> Succession {
        let &Vacancies { ledger, quorums, first_entry, ref groups, ref ensemble, ref avoided, ref positions } =
            vacancies;
        avoided.iter().for_each(|failed| self.bookies().note_failure(failed));
        let mut changed = ensemble.clone();
        let mut successors = Vec::new();
        for &position in positions {
            if let Some(successor) =
                self.successor(ledger, (quorums, groups.as_deref()), &changed, position, avoided.clone()).await
            {
                changed[position] = successor.bookie.clone();
                successors.push(successor);
            }
        }
        if successors.is_empty() {
            return Succession::Found(successors);
        }
        match self.write_ensemble(ledger, first_entry, &changed).await {
            Ok(true) => {
                for Successor { position, bookie, .. } in &successors {
                    tracing::info!(%ledger, from = %first_entry, failed = %ensemble[*position], successor = %bookie, "bookie replaced");
                }
                Succession::Found(successors)
            }
            Ok(false) => Succession::Superseded,
            Err(error) => {
                tracing::warn!(%ledger, %error, "the successor of a bookie cannot be named in the metadata");
                Succession::Found(Vec::new())
            }
        }
    }

    /// Somebody who can be reached, for one position.
    pub(crate) async fn successor(
        &self,
        ledger: LedgerId,
        (quorums, groups): (Quorums, Option<&Groups>),
        ensemble: &[BookieId],
        position: usize,
        mut avoided: BTreeSet<BookieId>,
    ) -> Option<Successor> {
        loop {
            let bookie = match self.bookies().replace_in(groups, quorums, ensemble, position, &avoided) {
                Ok(bookie) => bookie,
                Err(error) => {
                    tracing::debug!(%ledger, failed = %ensemble[position], %error, "nobody can take over from a bookie");
                    return None;
                }
            };
            match self.reach(ledger, &bookie).await {
                Ok(access) => return Some(Successor { position, bookie, access }),
                Err(_) => assert!(avoided.insert(bookie), "a bookie to be avoided is chosen"),
            }
        }
    }

    /// `false`: the ledger is not its writer's any more.
    async fn write_ensemble(
        &self,
        ledger: LedgerId,
        first_entry: EntryId,
        ensemble: &[BookieId],
    ) -> Result<bool, LedgerError> {
        let mut last_error = None;
        for _ in 0..MAX_TRIES {
            let found = match self.metadata_of(ledger).await {
                Ok(found) => found,
                Err(LedgerError::NotFound { .. }) => return Ok(false),
                Err(error) => return Err(error),
            };
            if found.metadata.state != LedgerState::Open {
                return Ok(false);
            }
            let mut metadata = found.metadata.clone();
            if metadata.last_segment().bookies != ensemble {
                change_ensemble(&mut metadata.segments, first_entry, ensemble);
            }
            // Written even if a bookie only comes back to its own place: an earlier write whose outcome is unknown, and which named
            // somebody else, can no longer take effect then.
            match self.replace(ledger, &found, &metadata).await? {
                Replaced::Yes => {
                    self.remember(ledger, &metadata)?;
                    return Ok(true);
                }
                Replaced::ReadAgain(error) => last_error = Some(error),
            }
        }
        Err(self.gave_up(ledger, last_error))
    }
}

/// Other bookies hold the entries from `first_entry` on.
pub(crate) fn change_ensemble(segments: &mut Vec<Segment>, first_entry: EntryId, bookies: &[BookieId]) {
    // What begins there, or behind it, holds nothing that is confirmed.
    segments.retain(|segment| segment.first_entry < first_entry);
    segments.push(Segment { first_entry, bookies: bookies.to_vec() });
}
