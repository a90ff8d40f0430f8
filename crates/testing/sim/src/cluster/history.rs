//! The event loop of a cluster history: processes one event at a time, and then runs all work that it triggered.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{Ledgers, NewLedger, Succession, WriterEvent};
use metadata::MemoryStore;
use rand::Rng;
use rand::rngs::SmallRng;

use super::agenda::{Event, Moment};
use super::client::Client;
use super::machine::{Crash, Machine};
use super::network::{Direction, Network};
use super::plan::{Plan, Work};
use super::promises::Promises;
use super::scene::Scene;
use super::store::LATEST_WRITE;
use super::tasks::Tasks;
use super::writing::{Post, Writing};
use crate::broken::Broken;
use crate::executor;
use crate::harness::{Counts, Record, quietly};
use crate::streams::stream;

mod checks;
mod faults;
mod work;

/// The result of a history that violated no invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub counts: Counts,
    /// A hash of all events and all disk writes.
    pub trace: u64,
}

/// Runs a plan to its end or to the first violated invariant. With `keep_log`, the event log is returned too.
pub fn play(plan: &Plan, story: bool) -> (Result<Outcome, Broken>, Vec<String>) {
    play_on(Promises::default(), story, |scene| History::new(plan, scene).live())
}

/// Creates the shared context of a history and calls `run`, which runs the history and returns its trace hash.
pub(super) fn play_on(
    promises: Promises,
    story: bool,
    live: impl FnOnce(&Scene) -> Result<u64, Broken>,
) -> (Result<Outcome, Broken>, Vec<String>) {
    let scene = Scene::new(if story { Record::telling() } else { Record::default() }, promises);
    let played = quietly(|| live(&scene));
    // Scheduled events hold references to the context, so clear them to break the cycle.
    scene.agenda.clear();
    let (counts, story) = scene.take_record().into_parts();
    (played.map(|trace| Outcome { counts, trace }), story)
}

struct History<'a> {
    plan: &'a Plan,
    scene: Scene,
    network: Network,
    machines: Vec<Machine>,
    clients: Vec<Client>,
    lives: Vec<u32>,
    /// Keeps alive the in-memory metadata tree that the clients' sessions share.
    root: Arc<MemoryStore>,
    tasks: Tasks<Ended>,
    post: Post,
    /// The active writers, by their ledgers' numbers in the plan.
    writings: BTreeMap<usize, Writing>,
    /// The ledgers that were created, by their numbers in the plan.
    created: BTreeMap<usize, LedgerId>,
    /// Whether auto-recovery has processed all ledgers, with no fault since.
    is_repaired: bool,
    scheduling: SmallRng,
    trace: DefaultHasher,
}

/// The output of a client's task.
enum Ended {
    Created {
        number: usize,
        client: usize,
        ledgers: Arc<Ledgers>,
        new: Box<NewLedger>,
    },
    Succession {
        number: usize,
        succession: Succession,
    },
    /// It is time to look for replacement bookies again.
    Retry {
        number: usize,
    },
    Nothing,
}

/// Time within which all clients must finish once all faults are healed.
const PATIENCE: Duration = Duration::from_secs(600);

impl<'a> History<'a> {
    fn new(plan: &'a Plan, scene: &Scene) -> History<'a> {
        let root = Arc::new(MemoryStore::new());
        let network = Network::new(plan.seed, scene.clone(), plan.weather, plan.clients, plan.bookies);
        let machine = |number| Machine::new(plan, number, scene.clone(), network.clone(), root.clone());
        let client = |number| Client::start(plan, (number, 0), scene, &network, root.connect());
        History {
            machines: (0..plan.bookies).map(machine).collect(),
            clients: (0..plan.clients).map(client).collect(),
            lives: vec![0; plan.clients],
            plan,
            scene: scene.clone(),
            network,
            root,
            tasks: Tasks::default(),
            post: Post::default(),
            writings: BTreeMap::new(),
            created: BTreeMap::new(),
            is_repaired: false,
            scheduling: stream(plan.seed, "scheduling"),
            trace: DefaultHasher::new(),
        }
    }

    /// Runs the plan, lets all clients finish, cuts the power of all machines, and then reads everything back.
    fn live(&mut self) -> Result<u64, Broken> {
        executor::run(ledger::initialize(&*self.root, "sim"), 1, || ())
            .expect("a store in memory answers at once")
            .map_err(|error| Broken(format!("the cluster cannot be initialized: {error}")))?;
        self.start_all()?;
        for (place, step) in self.plan.steps.iter().enumerate() {
            self.scene.agenda.at(step.at, Event::Step(place));
        }
        for (place, fault) in self.plan.faults.iter().enumerate() {
            self.scene.agenda.at(fault.at, Event::Fault(place));
            self.scene.agenda.at(fault.at + fault.lasts, Event::FaultEnds(place));
        }
        self.pass_time(self.plan.end())?;

        self.scene.tell(|| "all faults are healed".to_owned());
        self.network.calm();
        self.clients.iter().for_each(|client| client.store.calm());
        // Wait until all delayed requests and late writes have arrived.
        self.pass_time(self.plan.end() + LATEST_WRITE + self.plan.weather.patience)?;
        // A lock taken by a write with an unknown outcome is released only when its session ends.
        self.clients.iter().for_each(|client| client.store.renew_session());
        for ledger in self.existing() {
            let first = self.scheduling.random_range(0..self.clients.len());
            self.recover(first, ledger, true);
            if self.scheduling.random_bool(0.3) {
                self.recover((first + 1) % self.clients.len(), ledger, true);
            }
        }
        self.finish()?;
        if self.plan.needs_repairs() {
            for ledger in self.existing() {
                let client = self.scheduling.random_range(0..self.clients.len());
                self.repair(client, ledger, true, true);
            }
            self.finish()?;
            self.is_repaired = true;
        }
        self.existing().into_iter().for_each(|ledger| self.check_ledger(ledger));

        self.scene.tell(|| "all machines lose power".to_owned());
        self.machines.iter_mut().for_each(|machine| machine.crash(Crash::PowerLoss { after: 0 }));
        self.start_all()?;
        for ledger in self.existing() {
            let reader = self.scheduling.random_range(0..self.clients.len());
            let errand = self.errand(reader, true);
            self.spawn(reader, errand.read(ledger));
        }
        self.finish()?;
        self.machines.iter().for_each(|machine| machine.disk().trace().hash(&mut self.trace));
        Ok(self.trace.finish())
    }

    fn start_all(&mut self) -> Result<(), Broken> {
        self.machines.iter_mut().try_for_each(Machine::start)
    }

    fn pass_time(&mut self, until: Moment) -> Result<(), Broken> {
        while let Some(event) = self.scene.agenda.next(until) {
            self.happen(event)?;
        }
        Ok(())
    }

    /// Runs until all client tasks have finished.
    fn finish(&mut self) -> Result<(), Broken> {
        let latest = self.scene.agenda.now() + PATIENCE;
        self.settle()?;
        while !self.tasks.is_empty() {
            let event = self.scene.agenda.next(latest);
            let event = event.ok_or_else(|| Broken("a client task never finishes".to_owned()))?;
            self.happen(event)?;
        }
        Ok(())
    }

    /// Processes one event and all work that it triggers at the same instant.
    fn happen(&mut self, event: Event) -> Result<(), Broken> {
        let now = self.scene.agenda.now();
        if let Some(client) = self.client_of(&event)
            && self.clients[client].stopped_until > now
        {
            self.scene.agenda.at(self.clients[client].stopped_until, event);
            return Ok(());
        }
        (now, &event).hash(&mut self.trace);
        match event {
            Event::Step(place) => self.begin(self.plan.steps[place].work),
            Event::Fault(place) => self.break_something(place),
            Event::FaultEnds(place) => self.mend(place)?,
            Event::Request { route, connection, about, request } => {
                if !self.network.is_delivered(route, connection) {
                    return Ok(());
                }
                if let Some(until) = self.network.held_until(route, Direction::ToBookie) {
                    self.scene.agenda.at(until, Event::Request { route, connection, about, request });
                    return Ok(());
                }
                self.scene.tell(|| format!("bookie {} receives from client {}: {about}", route.bookie, route.client));
                self.machines[route.bookie].receive(route, *request);
            }
            Event::Answer { route, deliver } => match self.network.held_until(route, Direction::ToClient) {
                Some(until) => self.scene.agenda.at(until, Event::Answer { route, deliver }),
                None => deliver(),
            },
            Event::Deadline(route) => self.network.give_up_late(route),
            Event::Broken(route) => self.network.notice_break(route),
            Event::Committed { bookie, life } => self.machines[bookie].committed(life),
            // The sleeping task may have been dropped.
            Event::Alarm { wake, .. } => drop(wake.send(())),
            Event::LateWrite(write) => write(),
            Event::Traffic(_) => unreachable!("there are no brokers here"),
        }
        self.settle()
    }

    /// Returns the client whose process handles an event.
    fn client_of(&self, event: &Event) -> Option<usize> {
        let Event::Step(place) = event else { return event.client() };
        match self.plan.steps[*place].work {
            Work::Create { client, .. }
            | Work::Recover { client, .. }
            | Work::Read { client, .. }
            | Work::Delete { client, .. }
            | Work::Repair { client, .. } => Some(client),
            Work::Add { ledger, .. } | Work::Close { ledger } => Some(self.writings.get(&ledger)?.client),
        }
    }

    /// Delivers bookie responses to writers and runs woken tasks until all are idle, then checks the ledgers whose
    /// metadata changed.
    fn settle(&mut self) -> Result<(), Broken> {
        loop {
            if let Some((number, done)) = self.post.next() {
                self.write(number, |writing| writing.answered(done));
            } else if let Some(ended) = self.tasks.run(&mut self.scheduling) {
                match ended {
                    Ended::Created { number, client, ledgers, new } => {
                        self.created.insert(number, new.writer.ledger());
                        let shared = (self.scene.clone(), &self.post, self.plan.planted);
                        self.writings.insert(number, Writing::new((client, number), ledgers, *new, shared));
                    }
                    Ended::Succession { number, succession } => {
                        self.write(number, |writing| writing.succeeded(succession));
                        self.retry_later(number);
                    }
                    Ended::Retry { number } => self.write(number, |writing| writing.hear(WriterEvent::Retry)),
                    Ended::Nothing => {}
                }
            } else {
                let changed = self.scene.promises(|promises| Ok(promises.take_changed()));
                changed.into_iter().for_each(|ledger| self.check_ledger(ledger));
                return self.scene.broken().map_or(Ok(()), Err);
            }
        }
    }
}
