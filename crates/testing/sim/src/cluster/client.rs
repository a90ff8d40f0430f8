//! A process that uses ledgers.

use std::sync::Arc;

use bookkeeper_proto::BookieId;
use ledger::{BookieAccess, Ledgers, LedgersConfig, Quorums};
use metadata::MemoryStore;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::agenda::Moment;
use super::network::{Access, Network, Route};
use super::plan::Plan;
use super::planted::{Misled, Planted};
use super::repairs::Ways;
use super::scene::Scene;
use super::store::Store;
use crate::streams::stream;

pub(super) struct Client {
    number: usize,
    pub(super) store: Arc<Store>,
    network: Network,
    bookies: usize,
    /// For reads: it remembers where ledgers lie.
    pub(super) ledgers: Arc<Ledgers>,
    /// The same for recoveries, which may be misled.
    pub(super) recovering: Arc<Ledgers>,
    /// The process stands still until then.
    pub(super) stopped_until: Moment,
    pub(super) is_alive: bool,
    rng: StdRng,
}

impl Client {
    /// `life`: of how many processes in this place this is.
    pub(super) fn start(
        plan: &Plan,
        (number, life): (usize, u32),
        scene: &Scene,
        network: &Network,
        session: MemoryStore,
    ) -> Client {
        let mut rng = StdRng::seed_from_u64(stream(plan.seed, ("client", number, life)).random());
        let store = Arc::new(Store::new(plan, (number, life), scene.clone(), session));
        let one = Quorums::new(1, 1, 1).expect("one of one of one");
        let (network, bookies) = (network.clone(), plan.bookies);
        let all: Vec<usize> = (0..bookies).collect();
        let ledgers = |planted, rng: &mut StdRng| ledgers(&store, &network, number, &all, (one, planted), rng);
        let recoveries = plan.planted.filter(|planted| planted.misleads_recoveries());
        let (reading, recovering) = (ledgers(None, &mut rng), ledgers(recoveries, &mut rng));
        Client {
            number,
            store,
            network,
            bookies,
            ledgers: reading,
            recovering,
            stopped_until: Moment::ZERO,
            is_alive: true,
            rng,
        }
    }

    /// For auto-recovery: the ways to all bookies, and a generator to choose among them.
    pub(super) fn ways(&mut self) -> (Ways, StdRng) {
        let all = (0..self.bookies).map(|bookie| (bookie_id(bookie), way(&self.network, self.number, bookie)));
        (Ways(all.collect()), StdRng::seed_from_u64(self.rng.random()))
    }

    /// For creating ledgers with these quorums, on bookies that are drawn. `planted`: misleads recoveries.
    pub(super) fn ledgers_with(&mut self, quorums: Quorums, planted: Option<Planted>) -> Arc<Ledgers> {
        let mut order: Vec<usize> = (0..self.bookies).collect();
        order.shuffle(&mut self.rng);
        ledgers(&self.store, &self.network, self.number, &order, (quorums, planted), &mut self.rng)
    }
}

pub(super) fn bookie_id(number: usize) -> BookieId {
    BookieId(format!("bookie-{number}:3181"))
}

fn way(network: &Network, client: usize, bookie: usize) -> Arc<dyn BookieAccess> {
    Arc::new(Access { network: network.clone(), route: Route { client, bookie } })
}

fn ledgers(
    store: &Arc<Store>,
    network: &Network,
    client: usize,
    order: &[usize],
    (quorums, planted): (Quorums, Option<Planted>),
    rng: &mut StdRng,
) -> Arc<Ledgers> {
    let way = |bookie: usize| -> Arc<dyn BookieAccess> {
        let access = way(network, client, bookie);
        match planted {
            Some(planted) => Arc::new(Misled::new(access, planted)),
            None => access,
        }
    };
    let bookies = order.iter().map(|bookie| (bookie_id(*bookie), way(*bookie))).collect();
    // Some ledgers are written in this way, others in that.
    let config =
        LedgersConfig { quorums, delays_ensemble_changes: order[0].is_multiple_of(2), ..LedgersConfig::default() };
    Arc::new(Ledgers::new(store.clone(), bookies, config, StdRng::seed_from_u64(rng.random())))
}
