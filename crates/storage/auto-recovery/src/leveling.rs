//! Levels the disks of a cluster's nodes: one that is much fuller than another moves closed ledgers there.
//!
//! Each node [publishes](DiskReporter) how full it is, and moves only its own replicas, so nobody reads all ledgers.
//! `plan` decides how much goes where, and `worker::moving` moves one replica. No plan is stored: after a crash, the
//! next one starts from the disks as they are.
//!
//! **Invariants:** a ledger never has fewer replicas because of a move. The node's garbage collection proves that
//! the old copy is surplus. No move begins while a ledger is marked for repair.

mod disks;
mod plan;

use std::collections::BTreeSet;
use std::error::Error;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use ledger::ErrorChain;
use ledger::placement::{RACKS_PATH, RackMap};
use metadata::{Event, Expected};
use parking_lot::Mutex;
use runtime::clock::since_start;
use runtime::{BackgroundJob, Backoff, Next, Work};
use tokio::time::sleep;
use tracing::info;

pub use self::disks::DiskReporter;
pub use self::plan::Usage;
use self::plan::{Disks, Plan};
use crate::catalog::{BATCHED_READS, failed};
use crate::fragments::{all_fragments, bookie_at, entries_at};
use crate::replica_placement::ReplicaPlacement;
use crate::{Catalog, CatalogError, GapSearch, Locks, Repairer, UnderReplication, is_narrow};

/// Exists while an operator has paused the leveling.
const PAUSED: &str = "/hulse/nodes-1/leveling-paused";

/// A smaller replica is not worth the requests that its move takes.
const MIN_MOVED_BYTES: u64 = 64 << 10;

/// About what a bookie stores for an entry besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The part of a disk that a compaction must free to be started ahead of its schedule.
const MIN_RECLAIMED_SHARE: f64 = 0.01;

/// The delays after rounds that have failed.
const RETRIES: Backoff = Backoff::from_millis(5000, 60_000);

/// The delays after rounds that have read all of a node's ledgers, and found too few to move.
const RESTS: Backoff = Backoff::from_millis(10_000, 3_600_000);

/// Why a round has ended early.
pub type LevelingError = Box<dyn Error + Send + Sync>;

/// What leveling needs of the node in which it runs.
#[async_trait]
pub trait OwnDisk: Send + Sync {
    /// Returns the stored ledgers in ascending order.
    fn ledgers(&self) -> Vec<LedgerId>;

    /// Returns how full the disks are, and how many of the used bytes a compaction would free.
    async fn measure(&self) -> Result<(Usage, u64), LevelingError>;

    /// Compacts now if the operator allows that, and returns when it has ended.
    async fn reclaim(&self);

    /// Whether the ledger's owner is expected to delete it soon.
    async fn ends_soon(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> bool;

    /// Deletes the copy of a ledger if other bookies have taken its place and list all their entries. A fence stays.
    async fn delete_surplus(&self, ledger: LedgerId) -> Result<bool, LevelingError>;
}

/// What a [`Leveler`] tells about its node.
#[derive(Clone, Copy, Debug, Default)]
pub struct LevelingProgress {
    /// The size of the replicas that have been moved away since the process started.
    pub moved_bytes: u64,
    /// What the node stores beyond its share. It is 0 while the disks are level.
    pub left_bytes: u64,
    pub hindrance: Option<Hindrance>,
}

/// Why a node that has too much moves nothing at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hindrance {
    #[error("leveling is paused")]
    Paused,
    #[error("auto-recovery is off")]
    RecoveryOff,
    #[error("a node is being removed")]
    Removal,
    #[error("ledgers are being repaired")]
    Repair,
    #[error("compaction has to free the space")]
    Compaction,
    #[error(
        "no ledger can move: each is open, ends soon, is there already, is on a node that is down, or would be in fewer racks"
    )]
    NoLedger,
}

/// The task that moves the replicas of one node to emptier nodes.
pub struct Leveler {
    pub id: BookieId,
    pub disk: Arc<dyn OwnDisk>,
    pub repairer: Repairer,
    pub locks: Locks,
    /// `diskLevelingMargin`: the share by which this disk may be fuller than the emptiest.
    pub margin: f64,
    /// The time that the [`DiskReporter`]s take to publish a change.
    pub check_interval: Duration,
    /// The path of the ephemeral node that exists while a command removes or abandons nodes.
    pub removal_lock: &'static str,
    pub progress: Arc<Mutex<LevelingProgress>>,
}

/// A running [`Leveler`].
struct Rounds {
    leveler: Leveler,
    catalog: Catalog,
    nodes: UnderReplication,
    /// When the next round may begin, as [`since_start`] counts.
    due: Duration,
    /// The number of nodes at the last round.
    cluster_size: usize,
    /// The targets, running bookies and racks with which the last round has run out of ledgers, and until when that is
    /// believed.
    exhausted: Option<([BTreeSet<BookieId>; 2], RackMap, Duration)>,
    rests: Backoff,
    /// Whether a copy has been deleted since the last compaction.
    has_freed: bool,
    /// The ledgers whose move has failed. They stay, so that one damaged ledger does not stop the others.
    failed: BTreeSet<LedgerId>,
}

/// Whether an operator has paused the leveling of the cluster.
pub async fn is_leveling_paused(catalog: &Catalog) -> Result<bool, CatalogError> {
    catalog.store.exists(PAUSED).await.map_err(failed("read", PAUSED))
}

/// Pauses or resumes the leveling of the cluster. Each node still completes the ledger that it is moving. Idempotent.
pub async fn set_leveling_paused(catalog: &Catalog, is_paused: bool) -> Result<(), CatalogError> {
    let written = match is_paused {
        true => catalog.store.put(PAUSED, Bytes::new(), Expected::Any).await.map(drop),
        false => catalog.store.delete(PAUSED, Expected::Any).await,
    };
    written.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(failed("write", PAUSED)(error)) })
}

impl Leveler {
    /// Runs until the store is closed. It may be dropped at any time.
    pub async fn run(self) {
        let catalog = self.repairer.catalog.clone();
        let nodes = UnderReplication::new(catalog.store.clone(), &catalog.root);
        let (available, markers, switch) = (catalog.root.available(), nodes.paths().ledgers(), nodes.paths().disable());
        let paths = [disks::DISKS, PAUSED, RACKS_PATH, self.removal_lock, &available, &markers, &switch];
        let events = stream::select_all(paths.map(|path| catalog.store.watch(path).into_stream()));
        let causes = events.filter(|event| ready(!matches!(event, Event::ChildrenChanged { .. })));
        let rounds = Rounds {
            leveler: self,
            catalog,
            nodes,
            due: Duration::ZERO,
            cluster_size: 0,
            exhausted: None,
            rests: RESTS,
            has_freed: false,
            failed: BTreeSet::new(),
        };
        BackgroundJob::new("move ledgers to emptier nodes").with_backoff(RETRIES).run(causes, rounds).await;
    }
}

impl Work for Rounds {
    type Error = String;

    async fn run(&mut self) -> Result<Next, String> {
        // A round reads the report of each node, and what that costs a node must not grow with the cluster.
        sleep(self.due.saturating_sub(since_start())).await;
        let next = self.round().await.map_err(|error| ErrorChain(&*error).to_string());
        self.due = since_start() + self.leveler.check_interval.max(Duration::from_secs(self.cluster_size as u64));
        next
    }
}

impl Rounds {
    async fn round(&mut self) -> Result<Next, LevelingError> {
        self.leveler.locks.release_all().await?;
        let Some((mut plan, reclaimable_share)) = self.plan().await? else { return Ok(self.note_level()) };
        if self.is_hindered(&plan).await? {
            return Ok(Next::OnCause);
        }
        // Disks that cannot be leveled, such as those of three nodes with three replicas, keep to the schedule.
        if reclaimable_share >= MIN_RECLAIMED_SHARE && (self.has_freed || self.exhausted.is_none()) {
            self.has_freed = false;
            self.show(&plan, Some(Hindrance::Compaction));
            self.leveler.disk.reclaim().await;
            let Some((newer, _)) = self.plan().await? else { return Ok(self.note_level()) };
            plan = newer;
        }
        if plan.is_done() {
            self.show(&plan, Some(Hindrance::Compaction));
            return Ok(Next::OnCause);
        }
        let running = self.catalog.registered().await?.all();
        let (bookies, racks) = ([plan.targets(), running.clone()], self.catalog.racks().await?);
        if let Some((old_bookies, old_racks, until)) = &self.exhausted
            && (old_bookies, old_racks) == (&bookies, &racks)
            && *until > since_start()
        {
            self.show(&plan, Some(Hindrance::NoLedger));
            return Ok(Next::Within(until.saturating_sub(since_start())));
        }
        let left_before = plan.left_bytes();
        let outcome = self.move_ledgers(&mut plan, &running, &racks).await;
        let bytes = left_before - plan.left_bytes();
        if bytes > 0 {
            let error = outcome.as_ref().err().map(|error| ErrorChain(&**error).to_string());
            info!(bytes, error, "moved ledgers to emptier nodes");
        }
        match outcome {
            Ok(true) => self.exhausted = Some((bookies, racks, since_start() + self.rests.next_delay())),
            Ok(false) if bytes == 0 => return Ok(Next::OnCause),
            Err(error) if bytes == 0 => return Err(error),
            Ok(false) | Err(_) => {}
        }
        // The next round frees the space, and goes on if that is not enough.
        Ok(Next::Within(Duration::ZERO))
    }

    /// Returns what this node should give away, and the part of its disk that a compaction would free. `None` means that
    /// it is not too full.
    async fn plan(&mut self) -> Result<Option<(Plan, f64)>, LevelingError> {
        let Leveler { id, disk, margin, .. } = &self.leveler;
        let mut disks: Disks = disks::read_all(&self.catalog).await?;
        self.cluster_size = disks.len();
        let (own, reclaimable_bytes) = disk.measure().await?;
        if disks.values().all(|other| own.share() - other.share() <= *margin) {
            return Ok(None);
        }
        let registered = self.catalog.registered().await?;
        // The report of a node that has crashed lasts as long as its session.
        let running = registered.all();
        disks.retain(|bookie, _| running.contains(bookie));
        disks.insert(id.clone(), own);
        let plan = Plan::new(id, reclaimable_bytes, &disks, &registered.writable, *margin);
        Ok(plan.map(|plan| (plan, reclaimable_bytes as f64 / own.total_bytes as f64)))
    }

    fn note_level(&mut self) -> Next {
        self.exhausted = None;
        self.rests.reset();
        self.failed.clear();
        let mut progress = self.leveler.progress.lock();
        *progress = LevelingProgress { moved_bytes: progress.moved_bytes, ..LevelingProgress::default() };
        Next::OnCause
    }

    fn show(&self, plan: &Plan, hindrance: Option<Hindrance>) {
        let mut progress = self.leveler.progress.lock();
        progress.left_bytes = plan.left_bytes();
        progress.hindrance = hindrance;
    }

    /// Asks for what takes precedence over leveling. The end of each is a cause of the next round.
    async fn is_hindered(&self, plan: &Plan) -> Result<bool, LevelingError> {
        let hindrance = if is_leveling_paused(&self.catalog).await? {
            Some(Hindrance::Paused)
        } else if !self.nodes.is_enabled().await? {
            Some(Hindrance::RecoveryOff)
        } else if self.catalog.store.exists(self.leveler.removal_lock).await? {
            Some(Hindrance::Removal)
        } else {
            self.nodes.is_any_marked().await?.then_some(Hindrance::Repair)
        };
        self.show(plan, hindrance);
        Ok(hindrance.is_some())
    }

    /// Moves ledgers until the plan is done or something hinders it. Returns whether it has run out of ledgers instead.
    async fn move_ledgers(
        &mut self,
        plan: &mut Plan,
        running: &BTreeSet<BookieId>,
        racks: &RackMap,
    ) -> Result<bool, LevelingError> {
        let (catalog, bookies) = (self.catalog.clone(), self.leveler.repairer.bookies.clone());
        let lists = GapSearch::new(&*bookies);
        let mut ledgers = plan.in_order(self.leveler.disk.ledgers());
        ledgers.retain(|ledger| !self.failed.contains(ledger));
        // Otherwise each ledger would be locked in vain for a target that is out of reach.
        if let Some(&ledger) = ledgers.first() {
            for target in plan.targets() {
                if lists.list(&target, ledger).await.is_none() {
                    plan.note_report(&target, None);
                }
            }
            if plan.targets().is_empty() {
                return Err("no emptier node responds".into());
            }
        }
        for batch in ledgers.chunks(BATCHED_READS) {
            let reads = Vec::from_iter(batch.iter().map(|ledger| catalog.find(*ledger)));
            for (&ledger, found) in batch.iter().zip(join_all(reads).await) {
                if plan.is_done() {
                    return Ok(false);
                }
                let metadata = match found {
                    Ok(Some(found)) => found.metadata,
                    // The auditor reports unreadable metadata.
                    Ok(None) | Err(CatalogError::BadMetadata { .. }) => continue,
                    Err(error) => return Err(error.into()),
                };
                let LedgerState::Closed { length, .. } = metadata.state else { continue };
                if !all_fragments(&metadata).all(|fragment| running.contains(bookie_at(&metadata, fragment))) {
                    continue;
                }
                let Some(bytes) = bytes_on(&metadata, &self.leveler.id) else {
                    // A crash or a failure has come between a move and its deletion.
                    if self.free(ledger, &lists).await? {
                        plan.note_freed(length * u64::from(metadata.write_quorum) / u64::from(metadata.ensemble_size));
                    }
                    continue;
                };
                let targets = self.targets_for(plan, &metadata, bytes, racks);
                if targets.is_empty() || self.leveler.disk.ends_soon(ledger, &metadata).await {
                    continue;
                }
                if self.is_hindered(plan).await? {
                    return Ok(false);
                }
                if let Err(error) = self.move_ledger(plan, ledger, bytes, targets, &lists).await {
                    self.failed.insert(ledger);
                    return Err(format!("ledger {ledger}: {}", ErrorChain(&*error)).into());
                }
            }
        }
        Ok(!plan.is_done())
    }

    /// Returns the nodes that could take this node's replica of a ledger, the emptiest first.
    fn targets_for(&self, plan: &Plan, metadata: &LedgerMetadata, bytes: u64, racks: &RackMap) -> Vec<BookieId> {
        // A move leaves an only replica without another to be repaired from, and a narrow ledger needs a copy instead.
        if bytes < MIN_MOVED_BYTES || metadata.write_quorum < 2 || is_narrow(metadata) {
            return Vec::new();
        }
        let sites = ReplicaPlacement { policy: &self.leveler.repairer.policy, racks };
        let mut targets = plan.targets_for(bytes);
        targets.retain(|target| sites.may_move(metadata, &self.leveler.id, target));
        targets
    }

    /// Moves a ledger to the first of `targets` that takes it, if any, and frees its space.
    async fn move_ledger(
        &mut self,
        plan: &mut Plan,
        ledger: LedgerId,
        bytes: u64,
        targets: Vec<BookieId>,
        lists: &GapSearch<'_>,
    ) -> Result<(), LevelingError> {
        for target in targets {
            // Other nodes move their ledgers there too.
            plan.note_report(&target, disks::read(&self.catalog, &target).await?);
            let Leveler { id, repairer, locks, progress, .. } = &mut self.leveler;
            if !plan.targets_for(bytes).contains(&target) || !locks.claim(ledger).await? {
                continue;
            }
            let moved = repairer.move_replica(ledger, id, &target, lists, locks).await;
            locks.release(ledger).await?;
            if moved? {
                plan.note_moved(&target, bytes);
                progress.lock().moved_bytes += bytes;
                self.show(plan, None);
                // A copy that must stay for now is found by the next round, or by garbage collection.
                self.free(ledger, lists).await?;
                break;
            }
        }
        Ok(())
    }

    /// Deletes this node's copy of a ledger on proof that it is surplus. Returns whether it has.
    async fn free(&mut self, ledger: LedgerId, lists: &GapSearch<'_>) -> Result<bool, LevelingError> {
        if self.leveler.disk.delete_surplus(ledger).await? {
            self.has_freed = true;
            return Ok(true);
        }
        // The target's garbage collection may have deleted the copy while this node was paused without its lock.
        if let Some(found) = self.catalog.find(ledger).await?
            && lists.has_all_replicas(ledger, &found.metadata).await == Some(false)
        {
            self.nodes.mark(ledger, &[], None).await?;
            // A repair overlooks a gap in the middle, and marking that in each round would hinder all nodes.
            self.failed.insert(ledger);
        }
        Ok(false)
    }
}

/// Returns about how much a bookie stores of a closed ledger, or `None` if the metadata does not name it.
fn bytes_on(metadata: &LedgerMetadata, bookie: &BookieId) -> Option<u64> {
    let LedgerState::Closed { last_entry, length } = metadata.state else { return None };
    let own = all_fragments(metadata).filter(|fragment| bookie_at(metadata, *fragment) == bookie);
    let entries = own.map(|fragment| entries_at(metadata, fragment).count() as u64).reduce(u64::saturating_add)?;
    Some(entries * (length / (last_entry.0 + 1).max(1) as u64 + ENTRY_OVERHEAD_BYTES))
}
