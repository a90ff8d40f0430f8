//! The replication worker: locks marked ledgers, a few at a time, and restores their missing replicas.
//!
//! A ledger is *marked* if it has an under-replication marker in the metadata store. A ledger that cannot be repaired
//! now is *deferred*: the worker keeps its lock for a while before the next attempt. One that lacks nothing but a free
//! bookie is unlocked, and not tried again until the bookies change.

mod candidates;
mod copy;
mod deferrals;
mod moving;
mod repair;
mod resize;
mod salvage;
mod throttle;

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use futures_util::{Stream, StreamExt as _, stream};
use ledger::ErrorChain;
use ledger::directory::RETURNS;
use ledger::placement::{Policy, RACKS_PATH};
use metadata::{Event, MetadataStore};
use rand::RngExt;
use runtime::{BackgroundJob, RECHECK_INTERVAL, TaskKind, random};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

pub use self::candidates::Candidates;
pub use self::copy::CopyError;
pub(crate) use self::copy::write_entries;
pub use self::deferrals::{DeferralConfig, Deferrals, Due, LockAction, Outcome};
use self::repair::Repaired;
pub use self::repair::{RepairError, Repairer};
pub use self::salvage::{Loss, SalvageError};
use crate::locks::Locks;
use crate::nodes::{NodeError, UnderReplication};
use crate::stats::{Stats, count};

/// How many ledgers one task of a process copies at the same time. Their reads and metadata requests then overlap.
pub const CONCURRENT_COPIES: usize = 4;

/// At one rescan in this many, the ledgers that wait for a bookie are looked for, to remove the markers of deleted ones.
const RESCANS_PER_REVIEW: u32 = 60;

/// Settings of the replication worker.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// The host name that is stored in this worker's locks.
    pub holder: String,
    /// How long a ledger is deferred.
    pub waits: DeferralConfig,
    /// `rereplicationEntryBatchSize`: the maximum number of entries that are copied in one batch.
    pub batch_size: usize,
    /// `replicationRateByBytes`: the rate limit in bytes per second. With `None`, the rate adapts to the bookies.
    pub bytes_per_second: Option<u64>,
    /// `ensemblePlacementPolicy` and its related settings: how widely the replicas of an entry are spread.
    pub policy: Policy,
    /// `repairedPlacementPolicyNotAdheringBookieEnabled`: also move the replicas of complete, closed ledgers that
    /// violate the placement policy. The auditor marks such ledgers.
    pub repairs_placement: bool,
}

/// Replicates marked ledgers until it is stopped. The workers of a cluster divide the ledgers among themselves with
/// locks.
pub struct Worker {
    store: Arc<dyn MetadataStore>,
    nodes: UnderReplication,
    repairer: Repairer,
    stats: Arc<Stats>,
    deferrals: Deferrals,
    /// The locks of the ledgers being repaired and of the deferred ledgers.
    locks: Locks,
    candidates: Candidates,
    running: JoinSet<Attempt>,
    /// The ledgers of `running`. The lock of one may vanish with its session, and it must not be begun twice.
    busy: BTreeSet<LedgerId>,
    /// The origin of the times that are passed to `deferrals`.
    began: Instant,
    /// Counts the changes of the bookies. An attempt that began before the last one proves nothing about them.
    bookie_changes: u64,
    /// Counts the rescans since the last look for deleted ledgers.
    rescans: u32,
}

/// A change after which a repair that has failed may succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BookieChange {
    /// A bookie has registered, been removed or changed its rack, or events were missed.
    Membership,
    /// A registered bookie responds again, which makes no bookie free.
    Return,
}

/// A finished attempt to repair a ledger.
struct Attempt {
    ledger: LedgerId,
    bookie_changes: u64,
    took: Duration,
    result: Result<Repaired, RepairError>,
}

/// What a worker does next.
enum Next {
    /// There may be more to do.
    Continue,
    Sleep(Duration),
}

impl Worker {
    /// Creates a worker with a random lock token and its own order of trying ledgers. It does nothing until
    /// [`Self::run`] is called.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        nodes: UnderReplication,
        repairer: Repairer,
        config: &WorkerConfig,
        stats: Arc<Stats>,
    ) -> Worker {
        let mut rng = random::generator();
        let locks = Locks::new(nodes.clone(), config.holder.clone(), rng.random());
        let candidates = Candidates::new(nodes.paths(), rng.random());
        let deferrals = Deferrals::new(config.waits);
        Worker {
            store,
            nodes,
            repairer,
            stats,
            deferrals,
            locks,
            candidates,
            running: JoinSet::new(),
            busy: BTreeSet::new(),
            began: Instant::now(),
            bookie_changes: 0,
            rescans: 0,
        }
    }

    /// Works until `stop` is set. A copy in progress is abandoned: the copied entries and the marker remain, and the
    /// locks are released.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut events = self.store.watch(self.nodes.paths().as_str());
        let (mut changes, mut finished) = (self.changes_of_bookies(), None);
        let mut rescan = tokio::time::interval_at(Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
        rescan.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut job = BackgroundJob::new("look for ledgers to re-replicate").urgent();
        loop {
            while let Some(event) = events.try_next() {
                self.candidates.on_watch_event(&event);
            }
            // Cancelling a step is safe: its work is repeated later, and metadata changes only after a complete copy.
            let next = runtime::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                next = self.step(finished.take()) => job.record(next).unwrap_or(Next::Sleep(RECHECK_INTERVAL)),
            };
            let Next::Sleep(time) = next else { continue };
            // Any branch order is correct, because all branches are cancel-safe.
            runtime::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                event = events.next() => match event {
                    Some(event) => self.candidates.on_watch_event(&event),
                    // The store is closed.
                    None => return,
                },
                Some(change) = changes.next() => {
                    self.deferrals.end_backoffs(self.began.elapsed());
                    if change == BookieChange::Membership {
                        self.bookie_changes += 1;
                        self.candidates.bookies_changed();
                    }
                }
                Some(attempt) = self.running.join_next() => finished = attempt.ok(),
                _ = rescan.tick() => {
                    self.rescans += u32::from(self.candidates.has_waiting());
                    self.candidates.request_listing();
                }
                _ = job.wait_for(tokio::time::sleep(time)) => {}
            }
        }
        self.running.shutdown().await;
        if let Err(error) = self.locks.release_all().await {
            debug!(%error, "cannot release ledger locks; they disappear when the metadata session ends");
        }
    }

    fn changes_of_bookies(&self) -> impl Stream<Item = BookieChange> + Unpin + use<> {
        let of = |path: &str, change: BookieChange, counts: fn(&Event) -> bool| {
            let events = self.store.watch(path).into_stream();
            events.filter(move |event| ready(*event == Event::Resync || counts(event))).map(move |_| change)
        };
        let root = &self.repairer.catalog.root;
        stream::select_all([
            of(&root.available(), BookieChange::Membership, |event| matches!(event, Event::Created { .. })),
            of(&root.cookies(), BookieChange::Membership, |event| matches!(event, Event::Deleted { .. })),
            of(RACKS_PATH, BookieChange::Membership, |_| true),
            of(RETURNS, BookieChange::Return, |_| true),
        ])
    }

    async fn step(&mut self, finished: Option<Attempt>) -> Result<Next, NodeError> {
        if let Some(attempt) = finished.or_else(|| self.running.try_join_next()?.ok()) {
            self.conclude(attempt).await?;
            return Ok(Next::Continue);
        }
        if self.running.len() >= CONCURRENT_COPIES {
            return Ok(Next::Sleep(RECHECK_INTERVAL));
        }
        if let Some(due) = self.deferrals.due(self.began.elapsed()) {
            self.handle_due(due).await?;
            return Ok(Next::Continue);
        }
        // Most events are about other bookies, and must not cost every worker a read.
        if !self.candidates.is_empty() && !self.nodes.is_enabled().await? {
            return Ok(Next::Sleep(RECHECK_INTERVAL));
        }
        if self.candidates.wants_list() {
            let locked = self.locks.unavailable().await?;
            self.candidates.listed(self.nodes.marked().await?, &locked);
        }
        if self.rescans >= RESCANS_PER_REVIEW {
            self.rescans = 0;
            // After a failure, the markers stay until the next review.
            if let Ok(existing) = self.repairer.catalog.ledgers().await {
                self.candidates.note_existing(&existing);
            }
        }
        while let Some(ledger) = self.candidates.take() {
            if self.busy.contains(&ledger) {
                continue;
            }
            match self.locks.take(ledger).await {
                Ok(true) => {
                    self.begin(ledger, false);
                    return Ok(Next::Continue);
                }
                Ok(false) => {}
                // One malformed marker must not block the other ledgers.
                Err(error @ NodeError::Bad { .. }) => {
                    warn!(%ledger, %error, "skipping a ledger with a malformed under-replication marker")
                }
                Err(error) => {
                    self.candidates.add(ledger);
                    return Err(error);
                }
            }
        }
        let due_in = self.deferrals.next_at().map(|at| at.saturating_sub(self.began.elapsed()));
        Ok(Next::Sleep(due_in.unwrap_or(RECHECK_INTERVAL).min(RECHECK_INTERVAL)))
    }

    async fn handle_due(&mut self, due: Due) -> Result<(), NodeError> {
        let (Due::Release(ledger) | Due::Recover(ledger)) = due;
        let may_recover = match due {
            Due::Release(_) => Ok(false),
            Due::Recover(_) => self.may_continue(ledger).await,
        };
        match may_recover {
            Ok(true) => {
                self.begin(ledger, true);
                Ok(())
            }
            Ok(false) => {
                let released = self.locks.release(ledger).await;
                self.retry_failed_release(ledger, released)
            }
            Err(error) => self.retry_failed_release(ledger, Err(error)),
        }
    }

    /// Whether a deferred repair may continue: auto-recovery may have been disabled, and the lock may have been lost
    /// with its session.
    async fn may_continue(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        Ok(self.nodes.is_enabled().await? && self.locks.is_ours(ledger).await?)
    }

    /// Schedules another attempt if releasing a lock failed, because no other worker can take the lock meanwhile.
    fn retry_failed_release(&mut self, ledger: LedgerId, released: Result<(), NodeError>) -> Result<(), NodeError> {
        if released.is_err() {
            self.deferrals.decide(self.began.elapsed(), ledger, Outcome::Incomplete);
        }
        released
    }

    /// Begins to repair a ledger whose lock this worker holds.
    fn begin(&mut self, ledger: LedgerId, may_recover: bool) {
        let (mut repairer, began) = (self.repairer.another(), Instant::now());
        let bookie_changes = self.bookie_changes;
        self.busy.insert(ledger);
        runtime::spawn_in(&mut self.running, TaskKind::Critical("repairing a ledger"), async move {
            let result = repairer.repair(ledger, may_recover).await;
            Attempt { ledger, bookie_changes, took: began.elapsed(), result }
        });
    }

    async fn conclude(&mut self, Attempt { ledger, bookie_changes, took, result }: Attempt) -> Result<(), NodeError> {
        self.busy.remove(&ledger);
        let outcome = match &result {
            Ok(repaired) => {
                if repaired.fragments > 0 {
                    count(&self.stats.worker.ledgers, 1);
                    info!(%ledger, fragments = repaired.fragments, entries = repaired.entries, "ledger re-replicated");
                }
                repaired.outcome
            }
            Err(error @ RepairError::NoTarget { .. }) => {
                self.stats.worker.rereplications.record(took, false);
                if bookie_changes == self.bookie_changes && self.candidates.wait_for_bookie(ledger) {
                    warn!(%ledger, %error, "cannot re-replicate a ledger; it and all others like it wait for a bookie");
                }
                let released = self.locks.release(ledger).await;
                return self.retry_failed_release(ledger, released);
            }
            Err(error) => {
                warn!(%ledger, error = %ErrorChain(error), "cannot re-replicate a ledger; retrying later");
                Outcome::Incomplete
            }
        };
        self.stats.worker.rereplications.record(took, outcome == Outcome::Complete);
        match self.deferrals.decide(self.began.elapsed(), ledger, outcome) {
            LockAction::Finish => {
                let finished = self.locks.finish(ledger).await;
                self.retry_failed_release(ledger, finished)
            }
            LockAction::Hold => {
                count(&self.stats.worker.deferred, 1);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::Ordering;

    use async_trait::async_trait;
    use bookkeeper_proto::{BookieId, LedgersRoot};
    use ledger::BookieAccess;
    use metadata::Expected;

    use super::*;
    use crate::bookies::Bookies;
    use crate::catalog::Catalog;
    use crate::locks::tests::LossyStore;

    const DEFERRAL: Duration = Duration::from_secs(5);

    pub(crate) struct NoBookies;

    #[async_trait]
    impl Bookies for NoBookies {
        async fn reach(&self, _bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
            None
        }
    }

    pub(crate) fn config() -> WorkerConfig {
        let waits = DeferralConfig { open_ledger: DEFERRAL, initial_backoff: DEFERRAL, max_backoff: DEFERRAL };
        WorkerConfig {
            holder: "host".to_owned(),
            waits,
            batch_size: 1,
            bytes_per_second: None,
            policy: Policy::default(),
            repairs_placement: false,
        }
    }

    /// A store with marked ledgers, a running worker and its statistics.
    struct Fixture {
        store: Arc<LossyStore>,
        nodes: UnderReplication,
        stats: Arc<Stats>,
        stop: watch::Sender<bool>,
        worker: tokio::task::JoinHandle<()>,
    }

    impl Fixture {
        /// `metadata` is stored for each ledger; with `None` the ledgers count as deleted, so there is nothing to copy.
        /// The first `unanswered` lock requests lose their responses.
        async fn new(ledgers: i64, metadata: Option<&'static str>, unanswered: u32) -> Fixture {
            let (store, root) = (LossyStore::new(), LedgersRoot::default());
            let nodes = UnderReplication::new(store.clone(), &root);
            nodes.prepare().await.unwrap();
            for ledger in (0..ledgers).map(LedgerId) {
                if let Some(metadata) = metadata {
                    store.put(&root.ledger(ledger), metadata.into(), Expected::Absent).await.unwrap();
                }
                nodes.mark(ledger, &["a:1".into()], None).await.unwrap();
            }
            store.unanswered.store(unanswered, Ordering::Relaxed);
            store.requests.store(0, Ordering::Relaxed);
            let (config, stats) = (config(), Arc::new(Stats::default()));
            let catalog = Catalog { store: store.clone(), root };
            let repairer = Repairer::new(catalog, Arc::new(NoBookies), &config, stats.clone());
            let (stop, stopped) = watch::channel(false);
            let worker = Worker::new(store.clone(), nodes.clone(), repairer, &config, stats.clone());
            Fixture { store, nodes, stats, stop, worker: tokio::spawn(worker.run(stopped)) }
        }

        /// Waits until `times` repair attempts have finished, successfully or not.
        async fn until_tried(&self, times: u64) {
            let timed = &self.stats.worker.rereplications;
            let tried = || timed.succeeded.load(Ordering::Relaxed) + timed.failed.load(Ordering::Relaxed);
            let done = async {
                while tried() < times {
                    tokio::time::sleep(DEFERRAL / 10).await;
                }
            };
            tokio::time::timeout(10 * DEFERRAL, done).await.expect("the worker does nothing");
        }

        /// Stops the worker and checks that it left no lock behind.
        async fn stop(self) {
            self.stop.send(true).unwrap();
            self.worker.await.unwrap();
            assert_eq!(self.store.children(&self.nodes.paths().locks()).await.unwrap(), [""; 0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_of_unknown_outcome_does_not_keep_its_ledger_from_repair() {
        // The connection breaks while the lock is created, and is still down when the worker checks who owns it.
        let fixture = Fixture::new(1, None, 2).await;
        fixture.until_tried(1).await;
        assert_eq!(fixture.store.unanswered.load(Ordering::Relaxed), 0);
        tokio::time::sleep(DEFERRAL).await;
        assert_eq!(fixture.nodes.list().await.unwrap(), []);
        fixture.stop().await;
    }

    /// Each bookie is given up on after one second.
    struct SlowBookies;

    #[async_trait]
    impl Bookies for SlowBookies {
        async fn reach(&self, _bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
            tokio::time::sleep(Duration::from_secs(1)).await;
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_ledgers_are_repaired_at_once() {
        let (store, root, stats) = (LossyStore::new(), LedgersRoot::default(), Arc::<Stats>::default());
        let nodes = UnderReplication::new(store.clone(), &root);
        for bookie in ["b:0", "b:1"] {
            store.put(&root.writable_bookie(&bookie.into()), "".into(), Expected::Any).await.unwrap();
        }
        for ledger in (0..20).map(LedgerId) {
            store.put(&root.ledger(ledger), crate::widening::tests::ledger_with(2), Expected::Any).await.unwrap();
            nodes.mark(ledger, &[], None).await.unwrap();
        }
        let catalog = Catalog { store: store.clone(), root };
        let repairer = Repairer::new(catalog, Arc::new(SlowBookies), &config(), stats.clone());
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(Worker::new(store, nodes, repairer, &config(), stats.clone()).run(stopped));
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(stats.worker.rereplications.failed.load(Ordering::Relaxed), 2 * CONCURRENT_COPIES as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn ledgers_without_a_free_bookie_cost_nothing_until_one_registers() {
        const LEDGERS: u64 = 100;
        let (store, root, stats) = (LossyStore::new(), LedgersRoot::default(), Arc::<Stats>::default());
        let nodes = UnderReplication::new(store.clone(), &root);
        let register = async |bookie: &str| {
            store.put(&root.writable_bookie(&bookie.into()), "".into(), Expected::Any).await.unwrap();
        };
        for ledger in (0..LEDGERS as i64).map(LedgerId) {
            store.put(&root.ledger(ledger), crate::widening::tests::ledger_with(2), Expected::Any).await.unwrap();
            nodes.mark(ledger, &[], None).await.unwrap();
        }
        let catalog = Catalog { store: store.clone(), root: root.clone() };
        let repairer = Repairer::new(catalog, Arc::new(NoBookies), &config(), stats.clone());
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(Worker::new(store.clone(), nodes.clone(), repairer, &config(), stats.clone()).run(stopped));
        let attempts = || stats.worker.rereplications.failed.load(Ordering::Relaxed);

        tokio::time::sleep(RECHECK_INTERVAL / 2).await;
        assert_eq!(attempts(), LEDGERS);
        assert_eq!(store.children(&nodes.paths().locks()).await.unwrap(), [""; 0]);
        store.put(&format!("{RETURNS}/b:0"), "".into(), Expected::Any).await.unwrap();
        store.delete(&root.ledger(LedgerId(0)), Expected::Any).await.unwrap();
        tokio::time::sleep(2 * RESCANS_PER_REVIEW * RECHECK_INTERVAL).await;
        assert_eq!((attempts(), nodes.count().await.unwrap() as u64), (LEDGERS, LEDGERS - 1));
        register("spare:1").await;
        tokio::time::sleep(DEFERRAL / 2).await;
        assert_eq!(attempts(), 2 * LEDGERS - 1);
    }

    /// With a hundred thousand markers, one request per marker before each ledger would take weeks.
    #[tokio::test(start_paused = true)]
    async fn what_a_ledger_costs_does_not_grow_with_their_number() {
        const PER_ATTEMPT: u64 = 20;
        for ledgers in [30, 300] {
            let fixture = Fixture::new(ledgers, None, 0).await;
            fixture.until_tried(ledgers as u64).await;
            let requests = fixture.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_ATTEMPT * ledgers as u64, "{requests} requests for {ledgers} ledgers");
            fixture.stop().await;
            // Ledgers that cannot be replicated are retried again and again.
            let (fixture, times) = (Fixture::new(ledgers, Some("gibberish"), 0).await, 3 * ledgers as u64);
            fixture.until_tried(times).await;
            let requests = fixture.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_ATTEMPT * times, "{requests} requests for {times} attempts");
            fixture.stop().await;
        }
    }
}
