//! The replication worker: takes marked ledgers, one at a time, and gives every entry enough bookies again.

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

/// Marks are looked for after so long although nobody said that there are new ones.
const LOOK_AGAIN: Duration = Duration::from_secs(60);

/// The pause after the metadata store failed.
const PAUSE: Duration = Duration::from_secs(5);

/// How a worker works.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// What its locks say: the name of this host.
    pub holder: String,
    pub waits: Waits,
    /// `rereplicationEntryBatchSize`: entries that are copied at once.
    pub batch: usize,
    /// `replicationRateByBytes`, in bytes a second; `None`: as fast as the bookies take them.
    pub bytes_per_second: Option<u64>,
    /// `ensemblePlacementPolicy` and what belongs to it: how far apart the replicas of an entry stand.
    pub policy: Policy,
    /// `repairedPlacementPolicyNotAdheringBookieEnabled`: a closed ledger from which nothing is missing is spread as the policy asks
    /// for, too. The auditor marks those that it finds.
    pub moves_apart: bool,
}

/// Replicates marked ledgers until it is told to stop. Several workers share the marks of a cluster by locks.
pub struct Worker {
    store: Arc<dyn MetadataStore>,
    nodes: UnderReplication,
    repairer: Repairer,
    stats: Arc<Stats>,
    deferrals: Deferrals,
    /// Of the ledger that is worked on, and of those that wait.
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

    /// Works until `stop` says so. A ledger that is being copied is given up half-way: what was copied stays, its mark, too, and
    /// the locks are given back.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut news = self.store.watch(self.nodes.paths().as_str());
        let mut look_again = tokio::time::interval_at(Instant::now() + LOOK_AGAIN, LOOK_AGAIN);
        look_again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Some(event) = news.try_next() {
                self.candidates.hear(&event);
            }
            // Dropping a step half-way loses nothing that is not done again: metadata change only behind complete copies.
            let next = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                next = self.step() => next.unwrap_or_else(|error| {
                    warn!(%error, "the replication worker cannot go on now");
                    Next::Rest(PAUSE)
                }),
            };
            let Next::Rest(time) = next else { continue };
            // Any order is right: nothing is lost when a branch is dropped.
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
            debug!(%error, "locks of ledgers end with the metadata session");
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
                // One mark that cannot be understood does not keep the others from being worked on.
                Err(error @ NodeError::Bad { .. }) => warn!(%ledger, %error, "a mark is left alone"),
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

    /// The switch counts for what was begun, too; and a lock that went with its session may be another's.
    async fn may_go_on(&self, ledger: LedgerId) -> Result<bool, NodeError> {
        Ok(self.nodes.is_enabled().await? && self.locks.is_ours(ledger).await?)
    }

    /// A lock that was not given back is tried again later: nobody else can take it.
    fn let_go(&mut self, ledger: LedgerId, given_back: Result<(), NodeError>) -> Result<(), NodeError> {
        if given_back.is_err() {
            self.deferrals.decide(self.began.elapsed(), ledger, Outcome::Incomplete);
        }
        given_back
    }

    /// Works on a ledger whose lock is held.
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
                warn!(%ledger, error = %Chain(error), "a ledger cannot be replicated now");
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

    /// A store with marked ledgers, the worker that looks after them, and what it counts.
    struct World {
        store: Arc<Unanswering>,
        nodes: UnderReplication,
        stats: Arc<Stats>,
        stop: watch::Sender<bool>,
        worker: tokio::task::JoinHandle<()>,
    }

    impl World {
        /// `metadata`: of each ledger; `None`: it was deleted, so that there is nothing to copy. Of the first requests about locks, the
        /// connection breaks under `unanswered`.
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

        /// Waits until so many looks at ledgers have ended, well or not.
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

        /// Whoever leaves keeps nobody from a ledger.
        async fn stop(self) {
            self.stop.send(true).unwrap();
            self.worker.await.unwrap();
            assert_eq!(self.store.children(&self.nodes.paths().locks()).await.unwrap(), [""; 0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_of_unknown_outcome_does_not_keep_its_ledger_from_repair() {
        // The connection breaks when the lock is made, and is not back when the worker looks whose it is.
        let world = World::new(1, None, 2).await;
        world.until_tried(1).await;
        assert_eq!(world.store.unanswered.load(Ordering::Relaxed), 0);
        tokio::time::sleep(PAUSE).await;
        assert_eq!(world.nodes.list().await.unwrap(), []);
        world.stop().await;
    }

    /// With a hundred thousand marks, a request for each mark before each ledger would take weeks.
    #[tokio::test(start_paused = true)]
    async fn what_a_ledger_costs_does_not_grow_with_their_number() {
        const PER_LOOK: u64 = 20;
        for ledgers in [30, 300] {
            let world = World::new(ledgers, None, 0).await;
            world.until_tried(ledgers as u64).await;
            let requests = world.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_LOOK * ledgers as u64, "{requests} requests for {ledgers} ledgers");
            world.stop().await;
            // Those that cannot be replicated come up again and again.
            let (world, times) = (World::new(ledgers, Some("gibberish"), 0).await, 3 * ledgers as u64);
            world.until_tried(times).await;
            let requests = world.store.requests.load(Ordering::Relaxed);
            assert!(requests < PER_LOOK * times, "{requests} requests for {times} looks");
            world.stop().await;
        }
    }
}
