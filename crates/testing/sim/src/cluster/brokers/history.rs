//! The event loop of a history, which is one simulated execution of a cluster with brokers. It processes one event at a
//! time, and then runs all work that the event triggered.
//!
//! A *link* is one simulated producer, consumer or reader with its own connection to a broker.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use metadata::{Expected, MemoryStore, MetadataStore};
use rand::rngs::SmallRng;

use super::super::bookie_faults::{heal_bookie_fault, inject_bookie_fault};
use super::super::context::SimContext;
use super::super::event_queue::{Event, SimTime};
use super::super::history::{Outcome, play_on};
use super::super::machine::{Crash, Machine};
use super::super::model::Model as LedgerModel;
use super::super::network::{Direction, Network};
use super::super::plan::Fault;
use super::super::store::{MAX_WRITE_DELAY, Store};
use super::super::tasks;
use super::failover::Ports;
use super::links::{Link, Role, State};
use super::model::Model;
use super::plan::{Plan, Work};
use super::process::{Process, SESSION_TIMEOUT, bundle, topic_name};
use super::traffic::{Connection, Traffic};
use crate::executor;
use crate::invariant::InvariantError;
use crate::streams::stream;

mod clients;
mod connections;

use self::connections::{BrokerConnection, Opened};

/// Runs a plan to its end or to the first violated invariant. With `keep_log`, the event log is returned too.
pub fn play(plan: &Plan, keep_log: bool) -> (Result<Outcome, InvariantError>, Vec<String>) {
    play_on(LedgerModel::for_external_writers(), keep_log, |sim| History::new(plan, sim).run())
}

/// The state of one running history.
struct History<'a> {
    plan: &'a Plan,
    sim: SimContext,
    network: Network,
    ports: Ports,
    /// The bookies.
    machines: Vec<Machine>,
    /// Keeps alive the in-memory metadata tree that the brokers' sessions share.
    root: Arc<MemoryStore>,
    brokers: Vec<BrokerSlot>,
    /// Sessions of killed brokers that have not expired yet, with the time of their last heartbeat.
    orphaned_sessions: Vec<(SimTime, Arc<Store>)>,
    links: Vec<Link>,
    connections: BTreeMap<Connection, BrokerConnection>,
    model: Model,
    /// Chooses which woken task runs next.
    scheduling: SmallRng,
    /// Hash of all events and disk writes, which shows whether two runs were identical.
    trace: DefaultHasher,
}

/// One broker of the cluster, whose process can be killed and restarted.
struct BrokerSlot {
    /// Number of processes started so far.
    incarnations: u32,
    process: Option<Process>,
    /// When the metadata store last received a heartbeat from this broker.
    last_heartbeat: SimTime,
    /// Whether the session has expired and the broker has not learned of that yet.
    has_expired: bool,
}

/// The output of a broker's task.
pub(super) enum TaskOutput {
    /// An attempt to create a producer or consumer has finished. The error holds the broker to try next, if one is
    /// known.
    Opened {
        connection: Connection,
        result: Result<Opened, Option<usize>>,
    },
    /// A shard has exited, which must never happen.
    Shard,
    Nothing,
}

/// Interval of the brokers' heartbeats to the metadata store.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// Time within which all clients must finish once all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

impl<'a> History<'a> {
    fn new(plan: &'a Plan, sim: &SimContext) -> History<'a> {
        let root = Arc::new(MemoryStore::new());
        let cluster = &plan.cluster;
        let network = Network::new(cluster.seed, sim.clone(), cluster.conditions, cluster.clients, cluster.bookies);
        let machine = |number| Machine::new(cluster, number, sim.clone(), network.clone(), root.clone());
        let slot = |_| BrokerSlot { incarnations: 0, process: None, last_heartbeat: SimTime::ZERO, has_expired: false };
        History {
            machines: (0..cluster.bookies).map(machine).collect(),
            brokers: (0..cluster.clients).map(slot).collect(),
            orphaned_sessions: Vec::new(),
            links: plan.draw_links(),
            connections: BTreeMap::new(),
            model: Model::new(plan),
            scheduling: stream(cluster.seed, "scheduling"),
            trace: DefaultHasher::new(),
            plan,
            sim: sim.clone(),
            network,
            ports: Ports::default(),
            root,
        }
    }

    /// Runs the plan, waits for all clients to finish, cuts the power of all machines, and then reads everything back.
    fn run(&mut self) -> Result<u64, InvariantError> {
        executor::run(ledger::initialize(&*self.root, "sim"), 1, || ())
            .expect("a store in memory answers at once")
            .map_err(|error| InvariantError(format!("the cluster cannot be initialized: {error}")))?;
        self.machines.iter_mut().try_for_each(Machine::start)?;
        (0..self.brokers.len()).for_each(|broker| self.start_broker(broker));
        for (index, step) in self.plan.steps.iter().enumerate() {
            self.sim.events.at(step.at, Event::Step(index));
        }
        for (index, fault) in self.plan.cluster.faults.iter().enumerate() {
            self.sim.events.at(fault.at, Event::Fault(index));
            self.sim.events.at(fault.at + fault.lasts, Event::FaultEnds(index));
        }
        self.sim.events.after(HEARTBEAT, Event::Traffic(Traffic::Heartbeats));
        (0..self.links.len()).for_each(|link| self.connect_soon(link, Duration::ZERO));
        let end = self.plan.end().max(Duration::from_secs(3));
        while let Some(event) = self.sim.events.next(end) {
            self.handle_event(event)?;
        }

        self.sim.log(|| "all faults are healed".to_owned());
        self.network.stop_random_faults();
        self.running().for_each(|process| process.client.store.stop_random_faults());
        self.converge()?;

        self.sim.log(|| "all machines lose power".to_owned());
        self.machines.iter_mut().for_each(|machine| machine.crash(Crash::PowerLoss { after: 0 }));
        (0..self.brokers.len()).for_each(|broker| self.kill_broker(broker));
        self.model.all_brokers_restarted();
        self.machines.iter_mut().try_for_each(Machine::start)?;
        (0..self.brokers.len()).for_each(|broker| self.start_broker(broker));
        self.running().for_each(|process| process.client.store.stop_random_faults());
        for (topic, plan) in self.plan.topics.iter().enumerate() {
            if plan.keeps_all {
                let number = self.links.len();
                let reader = Role::Reader { read: BTreeMap::new() };
                self.links.push(Link::new(self.plan.cluster.seed, number, topic, reader));
                self.connect_soon(number, Duration::ZERO);
            }
        }
        self.converge()?;
        for link in &self.links {
            if let Role::Reader { read } = &link.role {
                self.model.read(link.topic, read)?;
            }
        }
        self.machines.iter().for_each(|machine| machine.disk().trace().hash(&mut self.trace));
        Ok(self.trace.finish())
    }

    fn running(&self) -> impl Iterator<Item = &Process> {
        self.brokers.iter().filter_map(|slot| slot.process.as_ref())
    }

    /// Runs until late writes and session expiries are over and all clients have finished.
    fn converge(&mut self) -> Result<(), InvariantError> {
        let began = self.sim.events.now();
        // Wait at least until delayed requests have arrived and dead sessions have expired.
        let soonest = began + MAX_WRITE_DELAY + SESSION_TIMEOUT + self.plan.cluster.conditions.timeout;
        loop {
            let event = self.sim.events.next(began + CONVERGENCE_TIMEOUT);
            let Some(event) = event else {
                let what = self.unfinished_work().unwrap_or_else(|| "a client".to_owned());
                return Err(InvariantError(format!("all faults are healed, but {what} never completes")));
            };
            let may_end = matches!(event, Event::Traffic(Traffic::Heartbeats)) && self.sim.events.now() >= soonest;
            self.handle_event(event)?;
            if may_end && self.unfinished_work().is_none() {
                return Ok(());
            }
        }
    }

    /// Processes one event and all work that it triggers at the same instant.
    fn handle_event(&mut self, event: Event) -> Result<(), InvariantError> {
        let now = self.sim.events.now();
        if let Some(broker) = event.client()
            && let Some(process) = &self.brokers[broker].process
            && process.client.paused_until > now
        {
            self.sim.events.at(process.client.paused_until, event);
            return Ok(());
        }
        (now, &event).hash(&mut self.trace);
        match event {
            Event::Step(index) => self.begin(self.plan.steps[index].work),
            Event::Fault(index) => self.inject_fault(index),
            Event::FaultEnds(index) => {
                let fault = &self.plan.cluster.faults[index].fault;
                heal_bookie_fault(fault, &mut self.machines)?;
                if let Fault::ClientIsKilled { client } = fault {
                    self.start_broker(*client);
                }
            }
            Event::Request { route, connection, about, request } => {
                if !self.network.is_delivered(route, connection) {
                    return Ok(());
                }
                if let Some(until) = self.network.held_until(route, Direction::ToBookie) {
                    self.sim.events.at(until, Event::Request { route, connection, about, request });
                    return Ok(());
                }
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
            Event::Traffic(Traffic::ToBroker { broker, from, command }) => self.on_command(broker, from, command),
            Event::Traffic(Traffic::ToLink { to, reply }) => self.on_reply(to, reply)?,
            Event::Traffic(Traffic::Deferred { of, action }) => self.run_deferred(of, action),
            Event::Traffic(Traffic::Heartbeats) => self.heartbeats(),
        }
        self.settle()
    }

    /// Runs the brokers' woken tasks until all are idle.
    fn settle(&mut self) -> Result<(), InvariantError> {
        let now = self.sim.events.now();
        let mut is_quiet = false;
        while !std::mem::replace(&mut is_quiet, true) {
            for broker in 0..self.brokers.len() {
                while let Some(process) = &mut self.brokers[broker].process
                    && process.client.paused_until <= now
                {
                    let has_more = process.schedule_spawned();
                    match process.tasks.step(&mut self.scheduling) {
                        tasks::Step::Idle if !has_more => break,
                        tasks::Step::Idle | tasks::Step::Ran => {}
                        tasks::Step::Ended(ended) => self.ended(broker, ended)?,
                    }
                    is_quiet = false;
                    self.flush_outboxes(broker)?;
                }
            }
        }
        for path in self.ports.take_revoked() {
            let topic = (0..self.plan.topics.len()).find(|topic| bundle(*topic).owner_path() == path);
            self.model.ownership_revoked(topic.expect("only the bundles of topics are owned"));
        }
        self.sim.violation().map_or(Ok(()), Err)
    }

    fn ended(&mut self, broker: usize, ended: TaskOutput) -> Result<(), InvariantError> {
        match ended {
            TaskOutput::Opened { connection, result } => self.opened(broker, connection, result),
            TaskOutput::Shard => return Err(InvariantError(format!("a shard of broker {broker} exited unexpectedly"))),
            TaskOutput::Nothing => {}
        }
        Ok(())
    }

    /// Starts a step of the plan.
    fn begin(&mut self, work: Work) {
        self.sim.log(|| format!("{work:?}"));
        match work {
            Work::Publish { topic, producer, messages } => {
                let before: usize = self.plan.topics[..topic].iter().map(|topic| topic.links()).sum();
                self.publish(before + producer, messages);
            }
            Work::Unload { topic } => {
                if let Some(process) = self.owner(topic) {
                    self.sim.count("bundle unloaded");
                    let (ownership, bundle) = (process.ownership.clone(), bundle(topic));
                    process.spawn(async move { ownership.unload(&bundle).await });
                }
            }
            Work::RevokeOwnership { topic } => self.revoke_ownership(topic),
            Work::RejectProbes { topic, lasts, cut_off } => {
                if let Some(owner) = self.owner(topic) {
                    let now = self.sim.events.now();
                    self.ports.reject(owner.incarnation.0, now + lasts);
                    owner.client.store.block(now + cut_off);
                }
            }
            Work::Close { topic } => self.running().for_each(|process| process.close_topic(topic_name(topic))),
            Work::Disconnect { link } => self.reconnect(link, Duration::ZERO),
        }
    }

    /// Returns the broker that considers itself the owner of the topic's bundle.
    fn owner(&self, topic: usize) -> Option<&Process> {
        let bundle = bundle(topic).to_string();
        self.running().find(|process| process.ownership.owned_bundles().contains(&bundle))
    }

    fn revoke_ownership(&mut self, topic: usize) {
        let Some(owner) = self.owner(topic) else { return };
        // Cut the owner off from the metadata store until its session has expired, so that it does not see the
        // deletion.
        owner.client.store.block(self.sim.events.now() + SESSION_TIMEOUT + 2 * HEARTBEAT);
        let path = bundle(topic).owner_path();
        // The node may have been deleted already.
        drop(executor::run(self.root.delete(&path, Expected::Any), 1, || ()));
        self.model.ownership_revoked(topic);
        // Reconnect one consumer, whose lookup gives the topic its next owner.
        if let Some(link) = self.links.iter().position(|link| link.topic == topic && link.subscription().is_some()) {
            self.reconnect(link, Duration::ZERO);
        }
    }

    fn inject_fault(&mut self, index: usize) {
        let planned = &self.plan.cluster.faults[index];
        let until = planned.at + planned.lasts;
        self.sim.log(|| format!("{:?} for {:?}", planned.fault, planned.lasts));
        inject_bookie_fault(planned, &mut self.machines, &self.network);
        match planned.fault {
            Fault::NoMetadata { client } => {
                if let Some(process) = &self.brokers[client].process {
                    process.client.store.block(until);
                }
            }
            Fault::ClientStops { client } => {
                if let Some(process) = &mut self.brokers[client].process {
                    process.client.paused_until = process.client.paused_until.max(until);
                }
            }
            Fault::ClientIsKilled { client } => self.kill_broker(client),
            _ => {}
        }
    }

    fn start_broker(&mut self, broker: usize) {
        let slot = &mut self.brokers[broker];
        if slot.process.is_some() {
            return;
        }
        let incarnation = (broker, slot.incarnations);
        self.sim.log(|| format!("broker {broker} starts"));
        slot.incarnations += 1;
        (slot.last_heartbeat, slot.has_expired) = (self.sim.events.now(), false);
        slot.process =
            Some(Process::start(self.plan, incarnation, &self.sim, (&self.network, &self.ports), self.root.connect()));
    }

    fn kill_broker(&mut self, broker: usize) {
        let slot = &mut self.brokers[broker];
        let Some(process) = slot.process.take() else { return };
        self.sim.count("broker killed");
        self.ports.close(broker);
        if !slot.has_expired {
            self.orphaned_sessions.push((slot.last_heartbeat, process.client.store.clone()));
        }
        self.hang_up_all(broker);
        drop(process);
        self.network.forget_client(broker);
    }

    /// Simulates one round of heartbeats, which suspends, expires or renews the brokers' sessions.
    fn heartbeats(&mut self) {
        let now = self.sim.events.now();
        self.sim.events.after(HEARTBEAT, Event::Traffic(Traffic::Heartbeats));
        self.orphaned_sessions.retain(|(last_heartbeat, _)| *last_heartbeat + SESSION_TIMEOUT > now);
        for (broker, slot) in self.brokers.iter_mut().enumerate() {
            let Some(process) = &slot.process else { continue };
            let (store, runs) = (&process.client.store, process.client.paused_until <= now);
            let silence = now - slot.last_heartbeat;
            if runs && !store.is_cut_off() {
                slot.last_heartbeat = now;
                if std::mem::take(&mut slot.has_expired) {
                    self.sim.log(|| format!("broker {broker} learns that its session has expired"));
                    store.renew_session();
                } else {
                    store.server().suspend_session(false);
                }
            } else if silence >= SESSION_TIMEOUT && !slot.has_expired {
                self.sim.log(|| format!("the session of broker {broker} expires"));
                self.sim.count("session expired");
                slot.has_expired = true;
                store.server().expire_session();
                let kept = if self.plan.keeps_bundles { process.ownership.bundles() } else { Vec::new() };
                for topic in (0..self.plan.topics.len()).filter(|topic| kept.contains(&bundle(*topic))) {
                    self.sim.count("bundle kept without a session");
                    self.model.ownership_revoked(topic);
                }
            } else if silence >= SESSION_TIMEOUT / 3 && runs {
                store.server().suspend_session(true);
            }
        }
    }

    /// Describes the first client or message that is not finished yet, or returns `None` if all are.
    fn unfinished_work(&self) -> Option<String> {
        for (number, link) in self.links.iter().enumerate() {
            let is_unfinished = match &link.role {
                Role::Producer { waiting, .. } => !waiting.is_empty(),
                Role::Reader { read } => !self.model.is_complete(link.topic, read),
                Role::Consumer { .. } => link.state != State::Open,
            };
            if is_unfinished {
                return Some(format!("link {number}"));
            }
        }
        let mut all = self.plan.topics.iter().enumerate().flat_map(|(topic, plan)| {
            let subscriptions = plan.subscriptions.iter().enumerate();
            subscriptions.map(move |(number, plan)| (topic, number, plan))
        });
        all.find_map(|(topic, number, plan)| {
            let message = self.model.missing(topic, number)?;
            Some(format!("{message} for subscription {number} ({:?}) of topic {topic}", plan.kind))
        })
    }
}
