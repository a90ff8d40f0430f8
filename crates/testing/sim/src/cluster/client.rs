//! A simulated process that uses the BookKeeper client.

use std::sync::Arc;

use bookkeeper_proto::BookieId;
use ledger::{BookieAccess, Ledgers, LedgersConfig, Quorums};
use metadata::MemoryStore;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::context::SimContext;
use super::event_queue::SimTime;
use super::injected_bug::{BuggyAccess, InjectedBug};
use super::network::{Access, Network, Route};
use super::plan::Plan;
use super::repairs::BookieConnections;
use super::store::Store;
use crate::streams::stream;

/// A client process with its metadata session and its connections to the bookies.
pub(super) struct Client {
    /// Index of the client in the plan.
    number: usize,
    pub(super) store: Arc<Store>,
    network: Network,
    /// Number of bookies in the cluster.
    bookies: usize,
    /// The BookKeeper client for reads. It caches ledger metadata.
    pub(super) ledgers: Arc<Ledgers>,
    /// The BookKeeper client for recoveries, which may have an injected bug.
    pub(super) recovering: Arc<Ledgers>,
    /// The process is paused until this time.
    pub(super) paused_until: SimTime,
    pub(super) is_alive: bool,
    rng: StdRng,
}

impl Client {
    /// Starts a process for client `number`. `incarnation` is the number of its earlier processes.
    pub(super) fn start(
        plan: &Plan,
        (number, incarnation): (usize, u32),
        sim: &SimContext,
        network: &Network,
        session: MemoryStore,
    ) -> Client {
        let mut rng = StdRng::seed_from_u64(stream(plan.seed, ("client", number, incarnation)).random());
        let store = Arc::new(Store::new(plan, (number, incarnation), sim.clone(), session));
        let one = Quorums::new(1, 1, 1).expect("1/1/1 are valid quorums");
        let (network, bookies) = (network.clone(), plan.bookies);
        let all: Vec<usize> = (0..bookies).collect();
        let ledgers =
            |injected_bug, rng: &mut StdRng| ledgers(&store, &network, number, &all, (one, injected_bug), rng);
        let recoveries = plan.injected_bug.filter(|injected_bug| injected_bug.affects_recovery());
        let (reading, recovering) = (ledgers(None, &mut rng), ledgers(recoveries, &mut rng));
        Client {
            number,
            store,
            network,
            bookies,
            ledgers: reading,
            recovering,
            paused_until: SimTime::ZERO,
            is_alive: true,
            rng,
        }
    }

    /// Returns connections to all bookies, and a seed to choose among them, for auto-recovery.
    pub(super) fn bookie_connections(&mut self) -> (BookieConnections, u64) {
        let all = (0..self.bookies).map(|bookie| (bookie_id(bookie), connect(&self.network, self.number, bookie)));
        (BookieConnections(all.collect()), self.rng.random())
    }

    /// Returns a BookKeeper client that creates ledgers with these quorums on random bookies. `injected_bug` affects
    /// its recoveries.
    pub(super) fn ledgers_with(&mut self, quorums: Quorums, injected_bug: Option<InjectedBug>) -> Arc<Ledgers> {
        let mut order: Vec<usize> = (0..self.bookies).collect();
        order.shuffle(&mut self.rng);
        ledgers(&self.store, &self.network, self.number, &order, (quorums, injected_bug), &mut self.rng)
    }
}

pub(super) fn bookie_id(number: usize) -> BookieId {
    BookieId(format!("bookie-{number}:3181"))
}

fn connect(network: &Network, client: usize, bookie: usize) -> Arc<dyn BookieAccess> {
    Arc::new(Access { network: network.clone(), route: Route { client, bookie } })
}

fn ledgers(
    store: &Arc<Store>,
    network: &Network,
    client: usize,
    order: &[usize],
    (quorums, injected_bug): (Quorums, Option<InjectedBug>),
    rng: &mut StdRng,
) -> Arc<Ledgers> {
    let access_to = |bookie: usize| -> Arc<dyn BookieAccess> {
        let access = connect(network, client, bookie);
        match injected_bug {
            Some(bug) => Arc::new(BuggyAccess::new(access, bug)),
            None => access,
        }
    };
    let bookies = order.iter().map(|bookie| (bookie_id(*bookie), access_to(*bookie))).collect();
    // Only some of the clients delay ensemble changes, so that both modes are tested.
    let config =
        LedgersConfig { quorums, delays_ensemble_changes: order[0].is_multiple_of(2), ..LedgersConfig::default() };
    Arc::new(Ledgers::new(store.clone(), bookies, config, StdRng::seed_from_u64(rng.random())))
}
