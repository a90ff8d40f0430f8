//! The auditor's periodic checks of all ledgers.
//!
//! A *fragment* is the entries that one bookie should hold for one ensemble of a ledger. To *mark* a ledger is to write
//! an under-replication marker for it, which asks the replication workers to repair it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::Ordering;

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use futures_util::{StreamExt, TryStreamExt, stream};
use ledger::Quorums;
use ledger::placement::Adherence;
use parking_lot::Mutex;
use runtime::random;
use tokio::time::Instant;
use tracing::{debug, error, info};

use super::{AuditError, AuditorDriver, Check, JobResult, wall_clock_ms};
use crate::catalog::{CatalogError, Registered};
use crate::fragments::{Presence, bookie_at};
use crate::inspect::inspect;
use crate::replica_placement::ReplicaPlacement;
use crate::replicas::{MissingReplicas, missing_replicas};
use crate::stats::count;

/// Number of ledgers that are checked concurrently.
const CONCURRENT_CHECKS: usize = 8;

/// Number of bookies of one ledger that are asked for their entry lists concurrently.
const CONCURRENT_LISTS: usize = 8;

impl AuditorDriver {
    pub(super) async fn check(self, check: Check) -> JobResult {
        let began = Instant::now();
        let stats = &self.stats.auditor;
        let (result, timed) = match check {
            Check::Fragments => (self.check_fragments().await, &stats.fragment_checks),
            Check::Placement => (self.check_placement().await, &stats.placement_checks),
            Check::Replicas => (self.check_replicas().await, &stats.replicas_checks),
        };
        let result = match result {
            Ok(()) => self.nodes.set_checked_ms(check, wall_clock_ms()).await.map_err(AuditError::from),
            failed => failed,
        };
        timed.record(began.elapsed(), result.is_ok());
        match result {
            Ok(()) => JobResult::Checked,
            Err(error) => JobResult::Failed(error),
        }
    }

    /// Probes the fragments of all ledgers on registered bookies and marks ledgers with missing entries. Unregistered
    /// bookies are left to the bookie audit, which applies the recovery delay.
    async fn check_fragments(&self) -> Result<(), AuditError> {
        let registered = &self.catalog.registered().await?;
        let check = |found: Result<(LedgerId, LedgerMetadata), CatalogError>| async move {
            let (ledger, metadata) = found?;
            let missing = inspect(&*self.bookies, ledger, &metadata, registered).await;
            count(&self.stats.auditor.ledgers_checked, 1);
            let bookies = missing.repairs.keys().map(|fragment| bookie_at(&metadata, *fragment));
            let bookies = bookies.filter(|bookie| registered.presence(bookie) != Presence::Gone);
            let bookies: BTreeSet<BookieId> = bookies.cloned().collect();
            if !bookies.is_empty() {
                let bookies: Vec<BookieId> = bookies.into_iter().collect();
                info!(%ledger, ?bookies, "entries are missing on running bookies; marking the ledger as under-replicated");
                self.nodes.mark(ledger, &bookies, self.mark_time()).await?;
                count(&self.stats.auditor.under_replicated, 1);
            }
            Ok::<_, AuditError>(())
        };
        let mut checks = pin!(self.catalog.all().await?.map(check).buffer_unordered(CONCURRENT_CHECKS));
        while let Some(result) = checks.next().await {
            result?;
        }
        Ok(())
    }

    /// Counts closed ledgers that violate the placement policy, and marks them if moving replicas is enabled and
    /// possible. Open ledgers are skipped because their ensembles may still change.
    async fn check_placement(&self) -> Result<(), AuditError> {
        let racks = self.catalog.racks().await?;
        let sites = ReplicaPlacement { policy: &self.policy, racks: &racks };
        let writable = self.catalog.registered().await?.writable;
        let mut rng = random::generator();
        let (mut misplaced, mut softly_placed) = (0, 0);
        let mut ledgers = pin!(self.catalog.all().await?);
        while let Some((ledger, metadata)) = ledgers.try_next().await? {
            let Some(quorums) = quorums_if_closed(&metadata) else { continue };
            match sites.adherence(quorums, &metadata) {
                Adherence::MeetsDesired => {}
                Adherence::MeetsMinimum => softly_placed += 1,
                Adherence::Fails => {
                    misplaced += 1;
                    debug!(%ledger, "ledger does not adhere to the placement policy");
                    if self.marks_misplaced && !sites.moves(quorums, &metadata, &writable, &mut rng).is_empty() {
                        self.nodes.mark(ledger, &[], self.mark_time()).await?;
                        count(&self.stats.auditor.under_replicated, 1);
                    }
                }
            }
        }
        self.stats.auditor.misplaced.store(misplaced, Ordering::Relaxed);
        self.stats.auditor.softly_placed.store(softly_placed, Ordering::Relaxed);
        info!(
            misplaced,
            softly_placed,
            "placement policy check finished; `misplaced` ledgers violate the policy, `softly_placed` ones meet only its minimum"
        );
        Ok(())
    }

    /// Reports closed ledgers in which some entries lack replicas, based on the entry lists of their bookies. As in
    /// BookKeeper, it marks nothing, because workers probe only the first and last entry of a fragment.
    async fn check_replicas(&self) -> Result<(), AuditError> {
        let registered = &self.catalog.registered().await?;
        // A Java bookie does not answer if its storage cannot list entries, so each bookie is waited for only once.
        let silent = &Mutex::new(BTreeSet::new());
        let check = |found: Result<(LedgerId, LedgerMetadata), CatalogError>| async move {
            let (ledger, metadata) = found?;
            let Some(quorums) = quorums_if_closed(&metadata) else { return Ok(None) };
            // A marked ledger is already being repaired.
            if self.nodes.is_marked(ledger).await? {
                return Ok(None);
            }
            let found = self.find_missing_replicas(ledger, quorums, &metadata, registered, silent).await;
            Ok::<_, AuditError>(found.map(|gap| (ledger, quorums, gap)))
        };
        let (mut without_replica, mut below_ack_quorum, mut below_write_quorum) = (0, 0, 0);
        let mut checks = pin!(self.catalog.all().await?.map(check).buffer_unordered(CONCURRENT_CHECKS));
        while let Some(result) = checks.next().await {
            let Some((ledger, quorums, MissingReplicas { entries, worst, replicas, bookies })) = result? else {
                continue;
            };
            error!(%ledger, entries, %worst, replicas, ?bookies, "entries lack replicas");
            match replicas {
                0 => without_replica += 1,
                some if some < quorums.ack() => below_ack_quorum += 1,
                _ => below_write_quorum += 1,
            }
        }
        let stats = &self.stats.auditor;
        stats.without_replica.store(without_replica, Ordering::Relaxed);
        stats.below_ack_quorum.store(below_ack_quorum, Ordering::Relaxed);
        stats.below_write_quorum.store(below_write_quorum, Ordering::Relaxed);
        let silent = std::mem::take(&mut *silent.lock());
        info!(without_replica, below_ack_quorum, below_write_quorum, ?silent, "replica check of all ledgers finished");
        Ok(())
    }

    /// Compares the entry lists of a ledger's bookies with what they should hold. `silent` collects the bookies that
    /// returned no list, which are not asked again.
    async fn find_missing_replicas(
        &self,
        ledger: LedgerId,
        quorums: Quorums,
        metadata: &LedgerMetadata,
        registered: &Registered,
        silent: &Mutex<BTreeSet<BookieId>>,
    ) -> Option<MissingReplicas> {
        let bookies: BTreeSet<&BookieId> = metadata.segments.iter().flat_map(|segment| &segment.bookies).collect();
        let ask = |bookie: &BookieId| registered.presence(bookie) != Presence::Gone && !silent.lock().contains(bookie);
        let list = |bookie: BookieId| async move {
            let entries = self.bookies.entries_of(&bookie, ledger).await;
            if entries.is_none() {
                silent.lock().insert(bookie.clone());
            }
            Some((bookie, entries?))
        };
        let to_ask: Vec<BookieId> = bookies.into_iter().filter(|bookie| ask(bookie)).cloned().collect();
        let lists = stream::iter(to_ask).map(list).buffer_unordered(CONCURRENT_LISTS);
        let held: BTreeMap<BookieId, Availability> = lists.filter_map(std::future::ready).collect().await;
        missing_replicas(quorums, metadata, &held)
    }
}

fn quorums_if_closed(metadata: &LedgerMetadata) -> Option<Quorums> {
    let is_closed = matches!(metadata.state, LedgerState::Closed { .. });
    Quorums::of(metadata).filter(|_| is_closed)
}
