//! The replication worker: locks marked ledgers one at a time and restores their missing replicas.

mod candidates;
mod copy;
mod deferrals;
mod pace;
mod repair;

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::Chain;
use ledger::placement::Policy;
use metadata::MetadataStore;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

pub use self::candidates::Candidates;
pub use self::copy::CopyError;
pub use self::deferrals::{Deferrals, Due, Order, Outcome, Waits};
pub use self::repair::{RepairError, Repairer};
use crate::locks::Locks;
use crate::nodes::{NodeError, UnderReplication};
use crate::stats::{Stats, count};

/// Interval at which the markers are listed again, in case a watch event was missed.
const LOOK_AGAIN: Duration = Duration::from_secs(60);

/// Delay before retrying after a metadata store failure.
const PAUSE: Duration = Duration::from_secs(5);

/// Settings of the replication worker.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// The host name that is stored in this worker's locks.
    pub holder: String,
    pub waits: Waits,
    /// `rereplicationEntryBatchSize`: the number of entries that are copied in one batch.
    pub batch: usize,
    /// `replicationRateByBytes`: the rate limit in bytes per second; `None` means unlimited.
    pub bytes_per_second: Option<u64>,
    /// `ensemblePlacementPolicy` and its related settings: how widely the replicas of an entry are spread.
    pub policy: Policy,
    /// `repairedPlacementPolicyNotAdheringBookieEnabled`: also move the replicas of complete, closed ledgers that
    /// violate the placement policy. The auditor marks such ledgers.
    pub moves_apart: bool,
}

/// Replicates marked ledgers until it is stopped. The workers of a cluster divide the ledgers among themselves with
/// locks.
pub struct Worker {
    store: Arc<dyn MetadataStore>,
    nodes: UnderReplication,
    repairer: Repairer,
    stats: Arc<Stats>,
    deferrals: Deferrals,
    /// The locks of the ledger being repaired and of the deferred ledgers.
    locks: Locks,
    candidates: Candidates,
    began: Instant,
}

/// What a worker does next.
enum Next {
    /// There may be more to do.
    GoOn,
    Rest(Duration),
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
        let mut rng = StdRng::from_os_rng();
        let locks = Locks::new(nodes.clone(), config.holder.clone(), rng.random());
        let candidates = Candidates::new(nodes.paths(), rng.random());
        let deferrals = Deferrals::new(config.waits);
        Worker { store, nodes, repairer, stats, deferrals, locks, candidates, began: Instant::now() }
    }

    /// Works until `stop` is set. A copy in progress is abandoned: the copied entries and the marker remain, and the
    /// locks are released.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut news = self.store.watch(self.nodes.paths().as_str());
        let mut look_again = tokio::time::interval_at(Instant::now() + LOOK_AGAIN, LOOK_AGAIN);
        look_again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Some(event) = news.try_next() {
                self.candidates.hear(&event);
            }
            // Cancelling a step is safe: its work is repeated later, and metadata changes only after a complete copy.
            let next = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                next = self.step() => next.unwrap_or_else(|error| {
                    warn!(%error, "the replication worker cannot use the metadata store; retrying");
                    Next::Rest(PAUSE)
                }),
            };
            let Next::Rest(time) = next else { continue };
            // Any branch order is correct, because all branches are cancel-safe.
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                event = news.next() => match event {
                    Some(event) => self.candidates.hear(&event),
                    // The store is closed.
                    None => return,
                },
                _ = look_again.tick() => self.candidates.suspect(),
                () = tokio::time::sleep(time) => {}
            }
        }
        if let Err(error) = self.locks.release_all().await {
            debug!(%error, "cannot release ledger locks; they disappear when the metadata session ends");
        }
    }

    async fn step(&mut self) -> Result<Next, NodeError> {
        if let Some(due) = self.deferrals.due(self.began.elapsed()) {
            self.take_up(due).await?;
            return Ok(Next::GoOn);
        }
        if !self.nodes.is_enabled().await? {
            return Ok(Next::Rest(LOOK_AGAIN));
        }
        if self.candidates.wants_list() {
            self.candidates.listed(self.locks.waiting().await?);
        }
        while let Some(ledger) = self.candidates.take() {
            match self.locks.take(ledger).await {
                Ok(true) => {
                    self.work(ledger, false).await?;
                    return Ok(Next::GoOn);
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
        Ok(Next::Rest(due_in.unwrap_or(LOOK_AGAIN).min(LOOK_AGAIN)))
    }

    async fn take_up(&mut self, due: Due) -> Result<(), NodeError> {
        let (Due::Release(ledger) | Due::Recover(ledger)) = due;
        let may_recover = match due {
            Due::Release(_) => Ok(false),
            Due::Recover(_) => self.may_go_on(ledger).await,
        };
        match may_recover {
            Ok(true) => self.work(ledger, true).await,
            Ok(false) => {
                let released = self.locks.release(ledger).await;
                self.let_go(ledger, released)
            }
            Err(error) => self.let_go(ledger, Err(error)),
        }
    }

    /// Whether a deferred repair may continue: auto-recovery may have been disabled, and the lock may have been lost
    /// with its session.
    async fn may_go_on(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        Ok(self.nodes.is_enabled().await? && self.locks.is_ours(ledger).await?)
    }

    /// Schedules another attempt if releasing a lock failed, because no other worker can take the lock meanwhile.
    fn let_go(&mut self, ledger: LedgerId, given_back: Result<(), NodeError>) -> Result<(), NodeError> {
        if given_back.is_err() {
            self.deferrals.decide(self.began.elapsed(), ledger, Outcome::Incomplete);
        }
        given_back
    }

    /// Repairs a ledger whose lock this worker holds.
    async fn work(&mut self, ledger: LedgerId, may_recover: bool) -> Result<(), NodeError> {
        let began = Instant::now();
        let result = self.repairer.repair(ledger, may_recover).await;
        let outcome = match &result {
            Ok(repaired) => {
                if repaired.fragments > 0 {
                    count(&self.stats.worker.ledgers, 1);
                    info!(%ledger, fragments = repaired.fragments, entries = repaired.entries, "replicated");
                }
                repaired.outcome
            }
            Err(error) => {
                warn!(%ledger, error = %Chain(error), "cannot re-replicate a ledger; retrying later");
                Outcome::Incomplete
            }
        };
        self.stats.worker.rereplications.note(began.elapsed(), outcome == Outcome::Complete);
        match self.deferrals.decide(self.began.elapsed(), ledger, outcome) {
            Order::Finish => {
                let finished = self.locks.finish(ledger).await;
                self.let_go(ledger, finished)
            }
            Order::Hold => {
                count(&self.stats.worker.deferred, 1);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use async_trait::async_trait;
    use bookkeeper_proto::{BookieId, LedgersRoot};
    use ledger::BookieAccess;
    use metadata::Expected;

    use super::*;
    use crate::bookies::Bookies;
    use crate::catalog::Catalog;
    use crate::locks::tests::Unanswering;

    struct Nobody;

    #[async_trait]
    impl Bookies for Nobody {
        async fn reach(&self, _bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
            None
        }
    }

    /// A store with marked ledgers, a running worker and its statistics.
    struct World {
        store: Arc<Unanswering>,
        nodes: UnderReplication,
        stats: Arc<Stats>,
        stop: watch::Sender<bool>,
        worker: tokio::task::JoinHandle<()>,
    }

    impl World {
        /// `metadata` is stored for each ledger; with `None` the ledgers count as deleted, so there is nothing to copy.
        /// The first `unanswered` lock requests lose their responses.
        async fn new(ledgers: i64, metadata: Option<&'static str>, unanswered: u32) -> World {
            let (store, root) = (Unanswering::new(), LedgersRoot::default());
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
            let waits = Waits { open_ledger: PAUSE, first_failure: PAUSE, longest_failure: PAUSE };
            let config = WorkerConfig {
                holder: "host".to_owned(),
                waits,
                batch: 1,
                bytes_per_second: None,
                policy: Policy::default(),
                moves_apart: false,
            };
            let stats = Arc::new(Stats::default());
            let catalog = Catalog { store: store.clone(), root };
            let repairer = Repairer::new(catalog, Arc::new(Nobody), &config, stats.clone());
            let (stop, stopped) = watch::channel(false);
            let worker = Worker::new(store.clone(), nodes.clone(), repairer, &config, stats.clone());
            World { store, nodes, stats, stop, worker: tokio::spawn(worker.run(stopped)) }
        }

        /// Waits until `times` repair attempts have finished, successfully or not.
        async fn until_tried(&self, times: u64) {
            let timed = &self.stats.worker.rereplications;
            let tried = || timed.succeeded.load(Ordering::Relaxed) + timed.failed.load(Ordering::Relaxed);
            let done = async {
                while tried() < times {
                    tokio::time::sleep(PAUSE / 10).await;
                }
            };
            tokio::time::timeout(10 * PAUSE, done).await.expect("the worker does nothing");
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
        let world = World::new(1, None, 2).await;
        world.until_tried(1).await;
        assert_eq!(world.store.unanswered.load(Ordering::Relaxed), 0);
        tokio::time::sleep(PAUSE).await;
        assert_eq!(world.nodes.list().await.unwrap(), []);
        world.stop().await;
    }

    /// With a hundred thousand markers, one request per marker before each ledger would take weeks.
    #[tokio::test(start_paused = true)]
    async fn what_a_ledger_costs_does_not_grow_with_their_number() {
        const PER_LOOK: u64 = 20;
        for ledgers in [30, 300] {
            let world = World::new(ledgers, None, 0).await;
            world.until_tried(ledgers as u64).await;
            let requests = world.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_LOOK * ledgers as u64, "{requests} requests for {ledgers} ledgers");
            world.stop().await;
            // Ledgers that cannot be replicated are retried again and again.
            let (world, times) = (World::new(ledgers, Some("gibberish"), 0).await, 3 * ledgers as u64);
            world.until_tried(times).await;
            let requests = world.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_LOOK * times, "{requests} requests for {times} attempts");
            world.stop().await;
        }
    }
}
