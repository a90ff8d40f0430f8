//! Compares the ledgers of a bookie that may have lost entries with their other replicas.
//!
//! Recovery ends a ledger where bookies say "no such entry", so such a bookie first answers "unknown" for all ledgers.
//! Those that are closed, or have gone on without it, need nothing more. For each of the others, it asks the rest of the
//! ensemble for their last entries. Those tell the highest LAC, and it copies what they hold beyond that. The entries up
//! to that LAC are known to exist, so they stay in doubt until they are here.
//!
//! After a mere crash, it goes on without a replica that stays down, unless the ledger was short of another one before the
//! crash. `docs/decisions/reverted-disks.md` has the reasons.
//!
//! A ledger with a [write cache](ledger::write_cache) loses entries in a mere crash. So the crash is noted in its metadata,
//! and its other replicas are fenced, which makes them write what they hold. Any of them may be the only holder of a
//! confirmed entry, so that ledger stays in doubt until all have answered, or until it is closed without this bookie.
//!
//! **Invariant:** a bookie tells its last entry also while it is in doubt. So bookies that have all lost power do not
//! wait for each other's comparisons.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieError, BookieId, EntryId, LedgerId, LedgerMetadata, LedgerState, MasterKey};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use ledger::directory::{LocalBookie, RemoteBookies};
use ledger::remote::RemoteBookie;
use ledger::{BookieAccess as _, ErrorChain, Quorums, write_cache};
use parking_lot::Mutex;
use runtime::{BackgroundJob, Backoff};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::catalog::CONCURRENT_READS;
use crate::inspect::{ENTRY_BYTES, Verifier};
use crate::worker::write_entries;
use crate::{Catalog, CatalogError, GapSearch, RepairError, Repairer, UnderReplication};

/// A bookie that takes longer is asked again in the next round.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// After this time, a comparison that need not wait for all replicas ends, and any other says what it waits for.
const PATIENCE: Duration = Duration::from_secs(30);

/// The number of entries of one ledger that are copied at a time.
const CONCURRENT_COPIES: usize = 4;

/// For each crash since a bookie's last comparison, the other bookies that were not writable just before it.
pub type Absences = BTreeSet<BTreeSet<String>>;

/// Ledgers of which confirmed entries may be missing, each with the last of those.
type Incomplete = Vec<(LedgerId, EntryId)>;

/// The comparison that follows the start of one bookie.
pub struct Comparison {
    pub catalog: Catalog,
    /// The way to the other bookies, or why the configuration gives none. Only ledgers with a write cache then stay in doubt.
    pub others: Result<(RemoteBookies, Repairer), String>,
    pub local: LocalBookie,
    /// Sets the highest entry of a ledger for which the bookie answers "unknown".
    pub doubt_up_to: Box<dyn Fn(LedgerId, EntryId) + Send + Sync>,
    /// Whether the disks are known to have lost something. Otherwise the bookie has only crashed.
    pub is_behind: bool,
    /// Whether every replica that is down is waited for. After a mere crash, that makes one lost machine and one restart an
    /// outage.
    pub waits_for_all: bool,
    /// Whether the operator has given up the entries that only absent replicas have, also those of write caches.
    pub accepts_loss: bool,
    pub absences: Absences,
    /// Whether the comparison also copies confirmed entries. On a node, [`crate::fill_gaps`] does.
    pub fills_gaps: bool,
}

/// What one attempt at all remaining ledgers knows of the other bookies.
struct Round {
    /// Those that have not been removed from the cluster.
    members: BTreeSet<BookieId>,
    registered: BTreeSet<BookieId>,
    /// Whether [`PATIENCE`] has passed.
    is_late: bool,
    silent: Mutex<BTreeSet<BookieId>>,
}

impl Comparison {
    /// Puts the ledgers in doubt, and restores the fences that disks which are behind may have lost. The bookie must not
    /// serve before this returns.
    pub async fn begin(&self, ledgers: &[LedgerId]) -> Result<(), CatalogError> {
        ledgers.iter().for_each(|ledger| (self.doubt_up_to)(*ledger, EntryId(i64::MAX)));
        let fence = |ledger: LedgerId| async move {
            if let Some(metadata) = self.metadata(ledger).await?
                && metadata.state != LedgerState::Open
            {
                self.fence_here(ledger, &metadata).await;
            }
            Ok::<_, CatalogError>(())
        };
        if self.is_behind {
            let mut fences = stream::iter(ledgers.to_vec()).map(fence).buffer_unordered(CONCURRENT_READS);
            while fences.next().await.transpose()?.is_some() {}
        }
        Ok(())
    }

    /// Returns when none of the ledgers, which are in ascending order, is in doubt any more.
    pub async fn finish(&self, mut ledgers: Vec<LedgerId>) {
        // The newest ledgers are the likeliest to be open.
        ledgers.reverse();
        // One ledger may wait for a replica without end, so the copying for the others does not wait for the last round.
        let (sender, mut batches) = mpsc::channel(1);
        let batches = stream::poll_fn(move |cx| batches.poll_recv(cx));
        // Without the boxes, the compiler cannot prove that the future is `Send`.
        let filling = batches.for_each_concurrent(None, |batch| self.fill_all(batch).boxed()).boxed();
        join(self.compare_all(ledgers, sender).boxed(), filling).await;
    }

    async fn fill_all(&self, mut incomplete: Incomplete) {
        let mut backoff = Backoff::from_millis(1000, 60_000);
        let mut job = BackgroundJob::new("copy the entries that its bookie may have lost");
        while !incomplete.is_empty() {
            backoff.wait().await;
            let mut result = Ok(());
            for (ledger, confirmed) in std::mem::take(&mut incomplete) {
                match self.fill(ledger, confirmed).await {
                    Ok(true) => (self.doubt_up_to)(ledger, EntryId::NONE),
                    Ok(false) => incomplete.push((ledger, confirmed)),
                    Err(error) => {
                        result = Err(format!("ledger {ledger}: {}", ErrorChain(&error)));
                        incomplete.push((ledger, confirmed));
                    }
                }
            }
            job.record(result);
        }
    }

    /// Passes on the ledgers that each round finds incomplete.
    async fn compare_all(&self, mut ledgers: Vec<LedgerId>, to_fill: mpsc::Sender<Incomplete>) {
        let (began, mut advised) = (Instant::now(), None);
        let mut backoff = Backoff::from_millis(50, 1000);
        while !ledgers.is_empty() {
            let is_late = began.elapsed() >= PATIENCE;
            if let Some(round) = &self.round(is_late).await {
                let compare = |ledger: LedgerId| async move { (ledger, self.compare(ledger, round).await) };
                let mut results =
                    stream::iter(std::mem::take(&mut ledgers)).map(compare).buffer_unordered(CONCURRENT_READS);
                let mut incomplete = Incomplete::new();
                while let Some((ledger, confirmed)) = results.next().await {
                    match confirmed {
                        Some(confirmed) => {
                            (self.doubt_up_to)(ledger, confirmed);
                            incomplete.extend((!confirmed.is_none()).then_some((ledger, confirmed)));
                        }
                        None => ledgers.push(ledger),
                    }
                }
                to_fill.send(incomplete).await.expect("the receiver lives as long as the sender");
                let advice = match &self.others {
                    Ok(_) => advice_for(&round.silent.lock()),
                    Err(_) => "its configuration does not let it connect to other bookies: correct that",
                };
                if is_late && !ledgers.is_empty() && advised.replace(advice) != Some(advice) {
                    warn!(
                        ledgers = ledgers.len(),
                        ledger = %ledgers[0],
                        silent_bookies = ?round.silent.lock(),
                        why = self.others.as_ref().err().map(String::as_str),
                        "this bookie may have lost entries, and cannot compare open ledgers with all their replicas, so \
                         their topics may be unavailable; {advice}, or give up what only the others have by \
                         starting this one with --accept-log-loss"
                    );
                }
            }
            backoff.wait().await;
        }
    }

    async fn round(&self, is_late: bool) -> Option<Round> {
        let Catalog { store, root } = &self.catalog;
        let members = store.children(&root.cookies()).await.ok()?.into_iter().map(BookieId).collect();
        let registered = self.catalog.registered().await.ok()?.all();
        Some(Round { members, registered, is_late, silent: Mutex::default() })
    }

    /// Returns the highest entry that stays in doubt, or `None` if the ledger cannot be compared yet.
    async fn compare(&self, ledger: LedgerId, round: &Round) -> Option<EntryId> {
        let Some(metadata) = self.metadata(ledger).await.ok()? else { return Some(EntryId::NONE) };
        let segment = metadata.last_segment();
        let position = segment.bookies.iter().position(|bookie| *bookie == self.local.id);
        let if_lost = |last| Some(if self.is_behind && self.fills_gaps { last } else { EntryId::NONE });
        let position = match (metadata.state, position) {
            (LedgerState::Closed { last_entry, .. }, _) => return if_lost(last_entry),
            (_, None) => return if_lost(segment.first_entry.previous()),
            (_, Some(position)) => position,
        };
        if write_cache::note_crash(&metadata, &self.local.id).is_some() {
            self.note_crash(ledger).await?;
        }
        let waits_for_all = self.waits_for_all || write_cache::is_used(&metadata) && !self.accepts_loss;
        let Ok((bookies, _)) = &self.others else { return (!waits_for_all).then_some(EntryId::NONE) };
        if metadata.state == LedgerState::InRecovery {
            self.fence_here(ledger, &metadata).await;
        }
        let others = Vec::from_iter(segment.bookies.iter().filter(|bookie| **bookie != self.local.id));
        let mut answers = Vec::new();
        for other in &others {
            answers.push(last_entry(bookies, other, ledger, round));
        }
        let is_narrow = crate::is_narrow(&metadata);
        let (mut replicas, mut may_give_up) = (Vec::new(), round.is_late && !waits_for_all);
        for (answer, other) in join_all(answers).await.into_iter().zip(others) {
            let is_needed = round.members.contains(other)
                && (waits_for_all || may_be_only_holder(other, &segment.bookies, is_narrow, &self.absences));
            if answer.is_none() && (is_needed || !round.is_late && round.registered.contains(other)) {
                return None;
            }
            may_give_up &= !is_needed;
            replicas.extend(answer);
        }
        let copied = timeout(PATIENCE, self.copy_tail(ledger, &metadata, position, replicas)).await;
        copied.ok().flatten().or(may_give_up.then_some(EntryId::NONE))
    }

    /// Returns `None` unless the ledger's metadata has this bookie's crash, or the ledger is gone.
    async fn note_crash(&self, ledger: LedgerId) -> Option<()> {
        let Some(found) = self.catalog.find(ledger).await.ok()? else { return Some(()) };
        let Some(changed) = write_cache::note_crash(&found.metadata, &self.local.id) else { return Some(()) };
        self.catalog.replace(&found, &changed).await.ok()?.then_some(())
    }

    /// Copies the entries beyond the highest LAC of `replicas`, and returns that LAC.
    async fn copy_tail(
        &self,
        ledger: LedgerId,
        metadata: &LedgerMetadata,
        position: usize,
        mut replicas: Vec<(Arc<RemoteBookie>, Option<Bytes>)>,
    ) -> Option<EntryId> {
        let (verifier, quorums) = (&Verifier::new(ledger, metadata), Quorums::of(metadata)?);
        let (mut confirmed, mut last) = (metadata.last_segment().first_entry.previous(), EntryId::NONE);
        for (bookie, last_entry) in &mut replicas {
            // The writer may still count an acknowledgement of the lost disk for an entry that is on its way to the others.
            if self.is_behind || write_cache::is_used(metadata) {
                *last_entry = bookie.fence(ledger, key_of(metadata)).await.ok()?.last_entry;
            }
            if let Some(bytes) = last_entry.take() {
                let header = bookkeeper_proto::EntryHeader::decode(&bytes).ok()?;
                verifier.view(header.entry, bytes).ok()?;
                (confirmed, last) = (confirmed.max(header.last_add_confirmed), last.max(header.entry));
            }
        }
        let (replicas, LocalBookie { id, access }) = (&replicas, &self.local);
        let copy = |entry: EntryId| async move {
            let belongs_here = quorums.write_set(entry).any(|member| member == position);
            if !belongs_here || access.read(ledger, entry, entry, ENTRY_BYTES).await.is_ok() {
                return Some(());
            }
            let mut is_nowhere = true;
            for (bookie, _) in replicas {
                match bookie.read(ledger, entry, entry, ENTRY_BYTES).await {
                    Ok(mut read) => {
                        let view = verifier.view(entry, read.pop()?).ok()?;
                        return write_entries(ledger, metadata, (id, access), vec![view]).await.ok();
                    }
                    // That bookie is in doubt too, and does not have the entry.
                    Err(BookieError::UnknownLedgerState { .. }) => {}
                    Err(error) => is_nowhere &= error.proves_absence(),
                }
            }
            is_nowhere.then_some(())
        };
        let tail = (confirmed.0.saturating_add(1)..=last.0).map(EntryId);
        let mut copies = stream::iter(tail).map(copy).buffer_unordered(CONCURRENT_COPIES);
        while let Some(copied) = copies.next().await {
            copied?;
        }
        Some(confirmed)
    }

    /// Returns whether the entries up to `confirmed` are here, or no recovery will ask for them any more.
    async fn fill(&self, ledger: LedgerId, confirmed: EntryId) -> Result<bool, RepairError> {
        let Ok((bookies, repairer)) = &self.others else { return Ok(true) };
        let Some(mut metadata) = self.metadata(ledger).await? else { return Ok(true) };
        let is_closed = matches!(metadata.state, LedgerState::Closed { .. });
        let settings = UnderReplication::new(self.catalog.store.clone(), &self.catalog.root);
        let may_copy = self.fills_gaps && settings.is_enabled().await?;
        if !is_closed {
            let last_entry = confirmed.max(metadata.last_segment().first_entry.previous());
            metadata.state = LedgerState::Closed { last_entry, length: 0 };
        } else if !may_copy {
            return Ok(true);
        }
        match GapSearch::new(bookies).gaps(ledger, &metadata, &self.local.id).await {
            Some(gaps) if gaps.is_empty() => Ok(true),
            Some(gaps) if may_copy && metadata.write_quorum > 1 => {
                repairer.fill(ledger, &metadata, gaps).await.map(|_| true)
            }
            Some(_) | None => Ok(is_closed),
        }
    }

    /// Returns the metadata of a ledger that names this bookie. Nobody can recover a ledger whose metadata is unreadable.
    async fn metadata(&self, ledger: LedgerId) -> Result<Option<LedgerMetadata>, CatalogError> {
        let found = match self.catalog.find(ledger).await {
            Err(CatalogError::BadMetadata { .. }) => None,
            found => found?.map(|found| found.metadata),
        };
        Ok(found.filter(|found| found.segments.iter().any(|segment| segment.bookies.contains(&self.local.id))))
    }

    async fn fence_here(&self, ledger: LedgerId, metadata: &LedgerMetadata) {
        // A log that cannot store the fence stores no entry of that ledger either.
        if let Err(error) = self.local.access.fence(ledger, key_of(metadata)).await {
            debug!(%ledger, %error, "cannot fence a ledger again");
        }
    }
}

/// Returns `None` if the bookie does not tell which entry is its last.
async fn last_entry(
    bookies: &RemoteBookies,
    id: &BookieId,
    ledger: LedgerId,
    round: &Round,
) -> Option<(Arc<RemoteBookie>, Option<Bytes>)> {
    if round.silent.lock().contains(id) {
        return None;
    }
    if let Some(bookie) = bookies.find(id).await {
        // This ends the backoff of the connection to a bookie that has returned.
        bookie.is_responsive();
        match timeout(ANSWER_TIMEOUT, bookie.last_entry(ledger)).await {
            Ok(Ok(entry)) => return Some((bookie, Some(entry))),
            Ok(Err(BookieError::Gone { .. })) | Err(_) => {}
            Ok(Err(error)) => return error.proves_absence().then_some((bookie, None)),
        }
    }
    round.silent.lock().insert(id.clone());
    None
}

/// Whether `other` took the entries of a ledger while that was short of a replica. A narrow ledger was created without
/// the absent bookie.
fn may_be_only_holder(other: &BookieId, ensemble: &[BookieId], is_narrow: bool, absences: &Absences) -> bool {
    absences
        .iter()
        .filter(|absent| !absent.is_empty() && !absent.contains(&other.0))
        .any(|absent| is_narrow || ensemble.iter().any(|member| absent.contains(&member.0)))
}

/// What the operator can do about a comparison that does not end. A silent bookie need not be the cause.
fn advice_for(silent: &BTreeSet<BookieId>) -> &'static str {
    if silent.is_empty() {
        "no bookie is silent, but reading or copying fails: check the disks and logs of this bookie and the others"
    } else {
        "start the silent bookies, and check the disks and logs of the running ones in case copying fails"
    }
}

fn key_of(metadata: &LedgerMetadata) -> MasterKey {
    MasterKey::from_password(&metadata.password.clone().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_silent_bookies_are_to_be_started() {
        assert!(!advice_for(&BTreeSet::new()).contains("start"));
        assert!(advice_for(&BTreeSet::from([BookieId("b".into())])).contains("start"));
    }

    /// Bookie `a` has crashed once for each word, which has the bookies that were absent then.
    #[test]
    fn a_crashed_bookie_waits_for_those_that_went_on_without_a_replica() {
        for (ensemble, is_narrow, crashes, expected) in [
            ("abc", false, "", ""),
            ("abc", false, "c", "b"),
            ("abc", false, "d", ""),
            ("abc", false, "bc", ""),
            ("abc", false, "c bc", "b"),
            ("ab", true, "c", "b"),
            ("ab", true, "", ""),
            ("ab", false, "c", ""),
        ] {
            let ensemble = Vec::from_iter(ensemble.chars().map(|id| BookieId(id.into())));
            let absences = crashes.split(' ').map(|word| word.chars().map(String::from).collect()).collect();
            let awaited = ensemble[1..].iter().filter(|id| may_be_only_holder(id, &ensemble, is_narrow, &absences));
            assert_eq!(String::from_iter(awaited.map(|id| id.0.as_str())), expected, "{crashes}");
        }
    }
}
