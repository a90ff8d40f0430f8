//! The event loop of a history, which is one simulated execution of a BookKeeper cluster. It processes one event at a
//! time, and then runs all work that the event triggered.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{EnsembleChangeOutcome, Ledgers, NewLedger, WriterEvent};
use metadata::MemoryStore;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::client::Client;
use super::context::SimContext;
use super::event_queue::{Event, SimTime};
use super::machine::{Crash, Machine};
use super::model::Model;
use super::network::{Direction, Network};
use super::plan::{Plan, Work};
use super::store::MAX_WRITE_DELAY;
use super::tasks::Tasks;
use super::writer_driver::{ResponseQueue, WriterDriver};
use crate::executor;
use crate::harness::{Counts, Record, quietly};
use crate::invariant::InvariantError;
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
pub fn play(plan: &Plan, keep_log: bool) -> (Result<Outcome, InvariantError>, Vec<String>) {
    play_on(Model::default(), keep_log, |sim| History::new(plan, sim).run())
}

/// Creates the shared context of a history and calls `run`, which runs the history and returns its trace hash.
pub(super) fn play_on(
    model: Model,
    keep_log: bool,
    run: impl FnOnce(&SimContext) -> Result<u64, InvariantError>,
) -> (Result<Outcome, InvariantError>, Vec<String>) {
    let sim = SimContext::new(if keep_log { Record::with_log() } else { Record::default() }, model);
    let played = quietly(|| run(&sim));
    // Scheduled events hold references to the context, so clear them to break the cycle.
    sim.events.clear();
    let (counts, log) = sim.take_record().into_parts();
    (played.map(|trace| Outcome { counts, trace }), log)
}

/// The state of one running history.
struct History<'a> {
    plan: &'a Plan,
    sim: SimContext,
    network: Network,
    /// The bookies.
    machines: Vec<Machine>,
    clients: Vec<Client>,
    /// The number of restarts of each client.
    incarnations: Vec<u32>,
    /// Keeps alive the in-memory metadata tree that the clients' sessions share.
    root: Arc<MemoryStore>,
    tasks: Tasks<TaskOutput>,
    responses: ResponseQueue,
    /// The active writers, by their ledgers' numbers in the plan.
    writers: BTreeMap<usize, WriterDriver>,
    /// The ledgers that were created, by their numbers in the plan.
    created: BTreeMap<usize, LedgerId>,
    /// Whether auto-recovery has processed all ledgers, with no fault since.
    is_repaired: bool,
    /// Makes the random choices of the event loop, such as which woken task runs next.
    scheduling: SmallRng,
    /// Hash of all events and disk writes, which shows whether two runs were identical.
    trace: DefaultHasher,
}

/// The output of a client's task. `number` is the ledger's number in the plan.
enum TaskOutput {
    Created {
        number: usize,
        client: usize,
        ledgers: Arc<Ledgers>,
        new: Box<NewLedger>,
    },
    EnsembleChanged {
        number: usize,
        outcome: EnsembleChangeOutcome,
    },
    /// It is time to look for replacement bookies again.
    Retry {
        number: usize,
    },
    Nothing,
}

/// Time within which all clients must finish once all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

impl<'a> History<'a> {
    fn new(plan: &'a Plan, sim: &SimContext) -> History<'a> {
        let root = Arc::new(MemoryStore::new());
        let network = Network::new(plan.seed, sim.clone(), plan.conditions, plan.clients, plan.bookies);
        let machine = |number| Machine::new(plan, number, sim.clone(), network.clone(), root.clone());
        let client = |number| Client::start(plan, (number, 0), sim, &network, root.connect());
        History {
            machines: (0..plan.bookies).map(machine).collect(),
            clients: (0..plan.clients).map(client).collect(),
            incarnations: vec![0; plan.clients],
            plan,
            sim: sim.clone(),
            network,
            root,
            tasks: Tasks::default(),
            responses: ResponseQueue::default(),
            writers: BTreeMap::new(),
            created: BTreeMap::new(),
            is_repaired: false,
            scheduling: stream(plan.seed, "scheduling"),
            trace: DefaultHasher::new(),
        }
    }

    /// Runs the plan, lets all clients finish, cuts the power of all machines, and then reads everything back.
    fn run(&mut self) -> Result<u64, InvariantError> {
        executor::run(ledger::initialize(&*self.root, "sim"), 1, || ())
            .expect("a store in memory answers at once")
            .map_err(|error| InvariantError(format!("the cluster cannot be initialized: {error}")))?;
        self.start_all()?;
        for (index, step) in self.plan.steps.iter().enumerate() {
            self.sim.events.at(step.at, Event::Step(index));
        }
        for (index, fault) in self.plan.faults.iter().enumerate() {
            self.sim.events.at(fault.at, Event::Fault(index));
            self.sim.events.at(fault.at + fault.lasts, Event::FaultEnds(index));
        }
        self.pass_time(self.plan.end())?;

        self.sim.log(|| "all faults are healed".to_owned());
        self.network.stop_random_faults();
        self.clients.iter().for_each(|client| client.store.stop_random_faults());
        // Wait until all delayed requests and late writes have arrived.
        self.pass_time(self.plan.end() + MAX_WRITE_DELAY + self.plan.conditions.timeout)?;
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

        self.sim.log(|| "all machines lose power".to_owned());
        self.machines.iter_mut().for_each(|machine| machine.crash(Crash::PowerLoss { after: 0 }));
        self.start_all()?;
        for ledger in self.existing() {
            let reader = self.scheduling.random_range(0..self.clients.len());
            let operation = self.operation(reader, true);
            self.spawn(reader, operation.read(ledger));
        }
        self.finish()?;
        self.machines.iter().for_each(|machine| machine.disk().trace().hash(&mut self.trace));
        Ok(self.trace.finish())
    }

    fn start_all(&mut self) -> Result<(), InvariantError> {
        self.machines.iter_mut().try_for_each(Machine::start)
    }

    fn pass_time(&mut self, until: SimTime) -> Result<(), InvariantError> {
        while let Some(event) = self.sim.events.next(until) {
            self.handle_event(event)?;
        }
        Ok(())
    }

    /// Runs until all client tasks have finished.
    fn finish(&mut self) -> Result<(), InvariantError> {
        let latest = self.sim.events.now() + CONVERGENCE_TIMEOUT;
        self.settle()?;
        while !self.tasks.is_empty() {
            let event = self.sim.events.next(latest);
            let event = event.ok_or_else(|| InvariantError("a client task never finishes".to_owned()))?;
            self.handle_event(event)?;
        }
        Ok(())
    }

    /// Processes one event and all work that it triggers at the same instant.
    fn handle_event(&mut self, event: Event) -> Result<(), InvariantError> {
        let now = self.sim.events.now();
        if let Some(client) = self.client_of(&event)
            && self.clients[client].paused_until > now
        {
            self.sim.events.at(self.clients[client].paused_until, event);
            return Ok(());
        }
        (now, &event).hash(&mut self.trace);
        match event {
            Event::Step(index) => self.begin(self.plan.steps[index].work),
            Event::Fault(index) => self.inject_fault(index),
            Event::FaultEnds(index) => self.heal_fault(index)?,
            Event::Request { route, connection, about, request } => {
                if !self.network.is_delivered(route, connection) {
                    return Ok(());
                }
                if let Some(until) = self.network.held_until(route, Direction::ToBookie) {
                    self.sim.events.at(until, Event::Request { route, connection, about, request });
                    return Ok(());
                }
                self.sim.log(|| format!("bookie {} receives from client {}: {about}", route.bookie, route.client));
                self.machines[route.bookie].receive(route, *request);
            }
            Event::Answer { route, deliver } => match self.network.held_until(route, Direction::ToClient) {
                Some(until) => self.sim.events.at(until, Event::Answer { route, deliver }),
                None => deliver(),
            },
            Event::Deadline(route) => self.network.expire_requests(route),
            Event::ConnectionBroken(route) => self.network.notice_break(route),
            Event::Committed { bookie, incarnation } => self.machines[bookie].committed(incarnation),
            // The sleeping task may have been dropped.
            Event::Alarm { wake, .. } => drop(wake.send(())),
            Event::LateWrite(write) => write(),
            Event::Traffic(_) => unreachable!("there are no brokers here"),
        }
        self.settle()
    }

    /// Returns the client whose process handles an event.
    fn client_of(&self, event: &Event) -> Option<usize> {
        let Event::Step(index) = event else { return event.client() };
        match self.plan.steps[*index].work {
            Work::Create { client, .. }
            | Work::Recover { client, .. }
            | Work::Read { client, .. }
            | Work::Delete { client, .. }
            | Work::Repair { client, .. } => Some(client),
            Work::Add { ledger, .. } | Work::Close { ledger } => Some(self.writers.get(&ledger)?.client),
        }
    }

    /// Delivers bookie responses to writers and runs woken tasks until all are idle, then checks the ledgers whose
    /// metadata changed.
    fn settle(&mut self) -> Result<(), InvariantError> {
        loop {
            if let Some((number, done)) = self.responses.next() {
                self.with_writer(number, |writer| writer.answered(done));
            } else if let Some(ended) = self.tasks.run(&mut self.scheduling) {
                match ended {
                    TaskOutput::Created { number, client, ledgers, new } => {
                        self.created.insert(number, new.writer.ledger());
                        let shared = (self.sim.clone(), &self.responses, self.plan.injected_bug);
                        self.writers.insert(number, WriterDriver::new((client, number), ledgers, *new, shared));
                    }
                    TaskOutput::EnsembleChanged { number, outcome } => {
                        self.with_writer(number, |writer| writer.on_ensemble_change(outcome));
                        self.retry_later(number);
                    }
                    TaskOutput::Retry { number } => self.with_writer(number, |writer| writer.feed(WriterEvent::Retry)),
                    TaskOutput::Nothing => {}
                }
            } else {
                let changed = self.sim.with_model(|model| Ok(model.take_changed()));
                changed.into_iter().for_each(|ledger| self.check_ledger(ledger));
                return self.sim.violation().map_or(Ok(()), Err);
            }
        }
    }
}
