//! Ensemble changes: chooses replacements for failed bookies and records them in the ledger's metadata.
//!
//! A *position* is an index in the ensemble; it is *vacant* while its bookie has failed and has no replacement. A
//! *segment* is a range of the ledger's entries that share one ensemble.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState, Segment};
use futures_util::future::{Either, select};

use crate::ledgers::{MAX_TRIES, MetadataUpdate};
use crate::mirrored::MirroredBookies;
use crate::placement::Groups;
use crate::{
    BookieAccess, Bookies, ChangeReason, EnsembleChangeOutcome, FailedSlots, LedgerError, Ledgers, Quorums,
    ReplacementBookie,
};

/// How often a ledger that waits for bookies looks for them. That involves no I/O.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

impl Ledgers {
    /// Chooses replacements for the bookies that failed a ledger's writer, and records in the metadata that they hold
    /// the entries from [`EnsembleChange::first_entry`](crate::EnsembleChange) on. Only the ledger's writer may call
    /// this, one call at a time. The call may be cancelled and repeated.
    ///
    /// A position stays vacant if no replacement is found or the metadata cannot be written. A metadata write with an
    /// unknown outcome is harmless, because the writer counts no ack for a vacant position, whichever bookie the
    /// metadata names.
    ///
    /// If the ledger cannot go on with the available bookies, the call waits for more, for at most
    /// [`LedgersConfig::bookie_wait`](crate::LedgersConfig).
    ///
    /// While the metadata store is away, a failed bookie that responds again returns to its position.
    pub async fn replace_bookies(&self, failed_slots: &FailedSlots) -> EnsembleChangeOutcome {
        let &FailedSlots { ledger, quorums, ref groups, ref ensemble, ref positions, .. } = failed_slots;
        let mut avoided = failed_slots.avoided.clone();
        // A brief delay is noticed by all ledgers of a bookie at once, and must not count as that many failures.
        if failed_slots.reason != ChangeReason::Slow {
            avoided.iter().for_each(|failed| self.bookies().note_failure(failed));
        }
        let (mut waited, mut has_asked_store) = (Duration::ZERO, false);
        let (changed, replacements) = loop {
            let (changed, found) = self.find_replacements(failed_slots, &avoided).await;
            let is_vacant =
                |position| positions.contains(&position) && found.iter().all(|new| new.position != position);
            let can_go_on = quorums.can_do_without(is_vacant);
            if can_go_on && found.is_empty() {
                break (changed, found);
            }
            let may_wait = failed_slots.may_wait && !can_go_on;
            let needs_new_ledger = may_wait && self.can_narrow(groups.as_deref(), quorums);
            let is_decided = needs_new_ledger || !may_wait || waited >= self.bookie_wait();
            // Another ensemble, another ledger and the end of this one must all be recorded.
            if is_decided && !std::mem::replace(&mut has_asked_store, true) && !self.store().is_answering().await {
                match Box::pin(self.go_on_without_store(failed_slots)).await {
                    Some(returned) => return EnsembleChangeOutcome::Found(returned),
                    None => continue,
                }
            }
            if needs_new_ledger {
                return EnsembleChangeOutcome::NeedsNewLedger;
            }
            if is_decided {
                break (changed, found);
            }
            if waited.is_zero() {
                let failed: Vec<&str> = positions.iter().map(|position| &*ensemble[*position].0).collect();
                tracing::info!(%ledger, ?failed, "no bookie can replace a failed one; adds wait for its return");
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
            waited += WAIT_INTERVAL;
            avoided.clear();
        };
        if replacements.is_empty() {
            return EnsembleChangeOutcome::Found(replacements);
        }
        self.record_replacements(failed_slots, &changed, replacements).await
    }

    /// Writes the ensemble `changed`, unless the store goes away meanwhile and the ledger can go on without it.
    async fn record_replacements(
        &self,
        failed_slots: &FailedSlots,
        changed: &[BookieId],
        replacements: Vec<ReplacementBookie>,
    ) -> EnsembleChangeOutcome {
        let &FailedSlots { ledger, first_entry, ref ensemble, .. } = failed_slots;
        let named = Vec::from_iter(replacements.iter().map(|new| (new.position, new.bookie.clone())));
        self.unsettled_ensembles.lock().entry(ledger).or_default().extend(named);
        let write = async {
            loop {
                let written = self.write_ensemble(ledger, first_entry, changed).await;
                if written.is_ok() || self.bookie_wait().is_zero() || self.store().is_answering().await {
                    return written;
                }
                tokio::time::sleep(WAIT_INTERVAL).await;
            }
        };
        let outage = async {
            // A client that never waits may have no runtime.
            while !self.bookie_wait().is_zero() {
                tokio::time::sleep(WAIT_INTERVAL).await;
                if !self.store().is_answering().await
                    && let Some(returned) = self.go_on_without_store(failed_slots).await
                {
                    return returned;
                }
            }
            std::future::pending().await
        };
        // A write that is dropped may still take effect, which `unsettled_ensembles` accounts for.
        let written = match select(Box::pin(write), Box::pin(outage)).await {
            Either::Left((written, _)) => written,
            Either::Right((returned, _)) => return EnsembleChangeOutcome::Found(returned),
        };
        match written {
            Ok(true) => {
                for ReplacementBookie { position, bookie, .. } in &replacements {
                    tracing::info!(%ledger, from = %first_entry, failed = %ensemble[*position], successor = %bookie, "bookie replaced");
                }
                EnsembleChangeOutcome::Found(replacements)
            }
            Ok(false) => EnsembleChangeOutcome::Superseded,
            Err(error) => {
                tracing::warn!(%ledger, %error, "cannot record a replacement bookie in the ledger metadata");
                EnsembleChangeOutcome::Found(Vec::new())
            }
        }
    }

    /// Waits until the ledger can go on with the bookies that its metadata names, and returns those that are back.
    /// Returns `None` if the store answers first.
    async fn go_on_without_store(&self, failed_slots: &FailedSlots) -> Option<Vec<ReplacementBookie>> {
        let &FailedSlots { ledger, quorums, ref ensemble, ref positions, may_return, .. } = failed_slots;
        let bookies_suffice = async {
            loop {
                tokio::time::sleep(WAIT_INTERVAL).await;
                let mut returned = Vec::new();
                for &position in positions {
                    let bookie = ensemble[position].clone();
                    if may_return && let Some(access) = self.access_on_return(ledger, position, &bookie).await {
                        returned.push(ReplacementBookie { position, bookie, access });
                    }
                }
                let is_vacant = |at| positions.contains(&at) && returned.iter().all(|back| back.position != at);
                if quorums.can_do_without(is_vacant) || self.bookie_wait().is_zero() {
                    return returned;
                }
            }
        };
        let store_answers = async {
            while self.store().exists("/").await.is_err_and(|error| error.is_retryable()) {
                tokio::time::sleep(WAIT_INTERVAL).await;
            }
        };
        // Neither branch writes anything.
        runtime::select! {
            returned = bookies_suffice => Some(returned),
            () = store_answers => None,
        }
    }

    /// Returns access to all bookies that the metadata may name at the position of `failed`, if all of them respond.
    async fn access_on_return(
        &self,
        ledger: LedgerId,
        position: usize,
        failed: &BookieId,
    ) -> Option<Arc<dyn BookieAccess>> {
        let mut named = self.unsettled_ensembles.lock().get(&ledger).cloned().unwrap_or_default();
        named.retain(|(at, _)| *at == position);
        named.insert((position, failed.clone()));
        let mut all = Vec::new();
        for (_, bookie) in named {
            if !self.bookies().is_responsive(&bookie) {
                return None;
            }
            all.push(self.access_to(ledger, &bookie).await.ok()?);
        }
        if all.len() == 1 { all.pop() } else { Some(Arc::new(MirroredBookies(all))) }
    }

    /// Chooses a replacement for as many failed positions as possible. Returns the resulting ensemble with them.
    async fn find_replacements(
        &self,
        failed_slots: &FailedSlots,
        avoided: &BTreeSet<BookieId>,
    ) -> (Vec<BookieId>, Vec<ReplacementBookie>) {
        let FailedSlots { ledger, quorums, groups, ensemble, positions, .. } = failed_slots;
        let (mut changed, mut replacements) = (ensemble.clone(), Vec::new());
        let with_read_only = self.bookies().including_read_only().filter(|_| failed_slots.accepts_read_only);
        let wanted = (*quorums, groups.as_deref());
        for &position in positions {
            let mut found =
                find_replacement(self.bookies(), *ledger, wanted, &changed, position, avoided.clone()).await;
            if let (None, Some(all)) = (&found, &with_read_only) {
                found = find_replacement(&**all, *ledger, wanted, &changed, position, avoided.clone()).await;
            }
            if let Some(found) = found {
                changed[position] = found.bookie.clone();
                replacements.push(found);
            }
        }
        (changed, replacements)
    }

    /// Writes the new ensemble to the metadata. Returns `false` if the ledger is no longer open, or was deleted.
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
            // The metadata is written even if a bookie only returns to its own position. This invalidates any earlier
            // write with an unknown outcome that named another bookie.
            match self.replace(ledger, &found, &metadata).await? {
                MetadataUpdate::Applied => {
                    self.cache_layout(ledger, &metadata)?;
                    self.unsettled_ensembles.lock().remove(&ledger);
                    return Ok(true);
                }
                MetadataUpdate::ReadAgain(error) => last_error = Some(error),
            }
        }
        Err(self.retries_exhausted(ledger, last_error))
    }
}

/// Chooses a replacement bookie for one position, skipping bookies whose address cannot be resolved.
pub(crate) async fn find_replacement(
    bookies: &dyn Bookies,
    ledger: LedgerId,
    (quorums, groups): (Quorums, Option<&Groups>),
    ensemble: &[BookieId],
    position: usize,
    mut avoided: BTreeSet<BookieId>,
) -> Option<ReplacementBookie> {
    loop {
        let bookie = match bookies.replace_in(groups, quorums, ensemble, position, &avoided) {
            Ok(bookie) => bookie,
            Err(error) => {
                tracing::debug!(%ledger, failed = %ensemble[position], %error, "no replacement is available for a failed bookie");
                return None;
            }
        };
        match bookies.reach(&bookie).await {
            Some(access) => return Some(ReplacementBookie { position, bookie, access }),
            None => assert!(avoided.insert(bookie), "a bookie to be avoided is chosen"),
        }
    }
}

/// Records that `bookies` hold the entries from `first_entry` on.
pub(crate) fn change_ensemble(segments: &mut Vec<Segment>, first_entry: EntryId, bookies: &[BookieId]) {
    // A segment that starts at or after `first_entry` holds no confirmed entry.
    segments.retain(|segment| segment.first_entry < first_entry);
    segments.push(Segment { first_entry, bookies: bookies.to_vec() });
}
