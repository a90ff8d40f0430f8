//! The auditor: the one elected daemon of a cluster that finds under-replicated ledgers and marks them.
//!
//! To *mark* a ledger is to write an under-replication marker for it in the metadata store, which asks the replication
//! workers to repair it.

mod checks;
mod election;
mod state_machine;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgerId};
use futures_util::{StreamExt, TryFutureExt as _, stream};
use ledger::ErrorChain;
use ledger::placement::Policy;
use metadata::MetadataStore;
use runtime::{BackgroundJob, clock};
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::election::{Candidate, ElectionProtocol, ElectionStatus, election_status};
pub use self::state_machine::{Auditor, AuditorConfig, AuditorEffect, AuditorEvent, Check, Now};
use crate::bookies::Bookies;
use crate::catalog::{self, BookieIndex, Catalog, CatalogError};
use crate::nodes::{NodeError, UnderReplication};
use crate::stats::{Stats, count};

/// Number of under-replication markers that are written concurrently.
const CONCURRENT_MARKS: usize = 16;

/// Has an empty child for each node that has stopped cleanly and not started again. A node writes it before it leaves.
pub const RESTARTING: &str = "/hulse/nodes-1/restarting";

/// The driver of the [`Auditor`] state machine, with its dependencies and settings.
#[derive(Clone)]
pub struct AuditorDriver {
    pub catalog: Catalog,
    /// The markers and cluster-wide settings in the metadata store.
    pub nodes: UnderReplication,
    pub bookies: Arc<dyn Bookies>,
    pub config: AuditorConfig,
    /// `lostBookieRecoveryDelay` in seconds, used if the metadata store has no value yet.
    pub lost_bookie_recovery_delay: u32,
    /// `storeSystemTimeAsLedgerUnderreplicatedMarkTime`: whether markers record when they were written.
    pub stores_mark_time: bool,
    /// The placement policy that ledgers are checked against.
    pub policy: Policy,
    /// Whether to also mark ledgers that violate the placement policy, so that workers move their replicas.
    pub marks_misplaced: bool,
    pub stats: Arc<Stats>,
}

/// Why an auditor could not do its job.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error(transparent)]
    Nodes(#[from] NodeError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
}

type Job = Pin<Box<dyn Future<Output = JobResult> + Send>>;

/// The result of an auditor job.
enum JobResult {
    Indexed { index: BookieIndex, available: BTreeSet<BookieId>, restarting: BTreeSet<BookieId> },
    Marked,
    Checked,
    Failed(AuditError),
}

impl AuditorDriver {
    /// Audits for as long as this future is polled. The caller drops it when another daemon may have become the
    /// auditor. A cancelled job leaves only valid markers behind.
    ///
    /// # Errors
    /// The initial state cannot be read from the metadata store.
    pub async fn run(&self, audit: &mut BackgroundJob) -> Result<(), AuditError> {
        let store: &dyn MetadataStore = &*self.catalog.store;
        let began = Instant::now();
        let seconds = self.nodes.init_lost_bookie_recovery_delay(self.lost_bookie_recovery_delay).await?;
        let mut registration_changes = store.watch(&self.catalog.root.available());
        let mut delay_changes = store.watch(&self.nodes.paths().lost_bookie_recovery_delay());
        let mut enabled_changes = store.watch(&self.nodes.paths().disable());
        let mut stored_delay = self.nodes.versioned_recovery_delay().await?;
        let enabled = self.nodes.is_enabled().await?;
        let mut checked_ago = BTreeMap::new();
        for check in Check::ALL {
            if let Some(ms) = self.nodes.checked_ms(check).await? {
                checked_ago.insert(check, Duration::from_millis(wall_clock_ms().saturating_sub(ms)));
            }
        }
        let delay = Duration::from_secs(u64::from(stored_delay.map_or(seconds, |(seconds, _)| seconds)));
        let mut auditor = Auditor::new(began.elapsed(), self.config.clone(), delay, enabled, &checked_ago);
        let (available, mut restarting) = self.bookies_now().await?;
        let mut event = Some(AuditorEvent::Bookies(available));
        let mut index = BookieIndex::new();
        let mut job: Option<Job> = None;
        let mut wake_at: Option<Now> = None;
        let mut has_succeeded = true;
        loop {
            let mut out = Vec::new();
            if let Some(event) = event.take() {
                // A delay that somebody has set holds for all bookies.
                auditor.expect_back(if stored_delay == Some((0, 0)) { restarting.clone() } else { BTreeSet::new() });
                auditor.on_event(began.elapsed(), event, &mut out);
            }
            let delayed = auditor.delayed() as u64;
            let before = self.stats.auditor.delayed_now.swap(delayed, Ordering::Relaxed);
            self.stats.auditor.delayed.fetch_add(delayed.saturating_sub(before), Ordering::Relaxed);
            for effect in out {
                match effect {
                    AuditorEffect::Index => job = Some(Box::pin(self.clone().index())),
                    AuditorEffect::Mark(lost) => {
                        job = Some(Box::pin(self.clone().mark(affected_ledgers(&index, &lost))))
                    }
                    AuditorEffect::Check(check) => job = Some(Box::pin(self.clone().check(check))),
                    AuditorEffect::WakeAt(at) => wake_at = Some(at),
                }
            }
            // An index is no success yet if the marking that follows it fails each time.
            if job.is_none() && std::mem::take(&mut has_succeeded) {
                audit.succeeded();
            }
            let alarm = async {
                match wake_at {
                    Some(at) => tokio::time::sleep_until(began + at).await,
                    None => std::future::pending().await,
                }
            };
            let finished = async {
                match job.as_mut() {
                    Some(job) => job.await,
                    None => std::future::pending().await,
                }
            };
            // Any branch order is correct: each branch either keeps its state outside (`job`, `wake_at`) or is
            // cancel-safe.
            event = runtime::select! {
                done = finished => {
                    job = None;
                    has_succeeded = !matches!(done, JobResult::Failed(_));
                    Some(match done {
                        JobResult::Indexed { index: new, available, restarting: stopped } => {
                            (index, restarting) = (new, stopped);
                            AuditorEvent::Indexed { named: index.keys().cloned().collect(), available }
                        }
                        JobResult::Marked => AuditorEvent::Marked,
                        JobResult::Checked => AuditorEvent::Checked,
                        JobResult::Failed(error) => {
                            audit.failed(&ErrorChain(&error));
                            AuditorEvent::Failed
                        }
                    })
                }
                change = registration_changes.next() => {
                    if change.is_none() {
                        return Ok(());
                    }
                    while registration_changes.try_next().is_some() {}
                    let (available, stopped) = until_read(|| self.bookies_now()).await;
                    restarting = stopped;
                    Some(AuditorEvent::Bookies(available))
                }
                change = delay_changes.next() => {
                    if change.is_none() {
                        return Ok(());
                    }
                    match self.nodes.versioned_recovery_delay().await {
                        // An interrupted watch is no request for an audit.
                        Ok(found) if found == stored_delay => None,
                        Ok(found) => {
                            stored_delay = found;
                            found.map(|(seconds, _)| AuditorEvent::Delay(Duration::from_secs(seconds.into())))
                        }
                        Err(error) => {
                            warn!(error = %ErrorChain(&error), "the auditor cannot read lostBookieRecoveryDelay; keeping the previous value");
                            None
                        }
                    }
                }
                change = enabled_changes.next() => {
                    if change.is_none() {
                        return Ok(());
                    }
                    let is_enabled = until_read(|| self.nodes.is_enabled()).await;
                    // An auditor that is switched off has nothing to repeat.
                    has_succeeded |= !is_enabled;
                    Some(AuditorEvent::Enabled(is_enabled))
                }
                () = alarm => {
                    wake_at = None;
                    Some(AuditorEvent::Tick)
                }
            };
        }
    }

    /// Reads the registered bookies, and then those that are [`RESTARTING`].
    async fn bookies_now(&self) -> Result<(BTreeSet<BookieId>, BTreeSet<BookieId>), CatalogError> {
        let available = self.catalog.registered().await?.all();
        let restarting = self.catalog.store.children(RESTARTING).await.map_err(catalog::failed("list", RESTARTING))?;
        Ok((available, restarting.into_iter().map(BookieId).collect()))
    }

    /// Scans all ledger metadata to find out which ledgers use each bookie.
    async fn index(self) -> JobResult {
        let began = Instant::now();
        let result = async {
            let index = self.catalog.index().await?;
            // The bookies are read after the index, so that one that has returned meanwhile does not count as missing.
            let (available, restarting) = self.bookies_now().await?;
            Ok::<_, CatalogError>(JobResult::Indexed { index, available, restarting })
        };
        let result = result.await;
        self.stats.auditor.indexing.record(began.elapsed(), result.is_ok());
        result.unwrap_or_else(|error| JobResult::Failed(error.into()))
    }

    async fn mark(self, ledgers: Vec<(LedgerId, Vec<BookieId>)>) -> JobResult {
        let began = Instant::now();
        let total = ledgers.len();
        let mark = |(ledger, missing): (LedgerId, Vec<BookieId>)| {
            let this = &self;
            async move { this.nodes.mark(ledger, &missing, this.mark_time()).await }
        };
        let mut marking = stream::iter(ledgers).map(mark).buffer_unordered(CONCURRENT_MARKS);
        let mut failed = None;
        while let Some(result) = marking.next().await {
            match result {
                Ok(()) => count(&self.stats.auditor.under_replicated, 1),
                // A failure does not stop the other ledgers from being marked.
                Err(error) => failed = Some(error),
            }
        }
        drop(marking);
        self.stats.auditor.marking.record(began.elapsed(), failed.is_none());
        match failed {
            None => {
                info!(ledgers = total, "ledgers of lost bookies are marked as under-replicated");
                JobResult::Marked
            }
            Some(error) => JobResult::Failed(error.into()),
        }
    }

    fn mark_time(&self) -> Option<i64> {
        self.stores_mark_time.then(|| i64::try_from(wall_clock_ms()).unwrap_or(i64::MAX))
    }
}

/// Repeats `read` until the metadata store answers. Without it the auditor could only guess.
async fn until_read<T, E: std::error::Error, F: Future<Output = Result<T, E>>>(mut read: impl FnMut() -> F) -> T {
    let read = || read().map_err(|error| ErrorChain(&error).to_string());
    BackgroundJob::new("read the metadata for the auditor").urgent().retry(read).await
}

/// Returns each ledger that uses a lost bookie, with the lost bookies that it uses.
fn affected_ledgers(index: &BookieIndex, lost: &BTreeSet<BookieId>) -> Vec<(LedgerId, Vec<BookieId>)> {
    let mut by_ledger = std::collections::BTreeMap::<LedgerId, Vec<BookieId>>::new();
    for bookie in lost {
        for ledger in index.get(bookie).into_iter().flatten() {
            by_ledger.entry(*ledger).or_default().push(bookie.clone());
        }
    }
    by_ledger.into_iter().collect()
}

/// Milliseconds since 1970.
fn wall_clock_ms() -> u64 {
    clock::unix_ms()
}
