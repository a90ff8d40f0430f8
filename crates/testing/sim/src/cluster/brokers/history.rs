//! The event loop of a history with brokers: processes one event at a time, and then runs all work that it triggered.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use metadata::{Expected, MemoryStore, MetadataStore};
use rand::rngs::SmallRng;

use super::super::agenda::{Event, Moment};
use super::super::around::{break_around, mend_around};
use super::super::history::{Outcome, play_on};
use super::super::machine::{Crash, Machine};
use super::super::network::{Direction, Network};
use super::super::plan::Fault;
use super::super::promises::Promises as LedgerModel;
use super::super::scene::Scene;
use super::super::store::{LATEST_WRITE, Store};
use super::super::tasks;
use super::links::{Link, Role, State};
use super::plan::{Plan, Work};
use super::process::{Process, SESSION, bundle, topic_name};
use super::promises::Promises;
use super::traffic::{Connection, Traffic};
use crate::broken::Broken;
use crate::executor;
use crate::streams::stream;

mod doors;
mod users;

use self::doors::{Door, Opened};

/// Runs a plan to its end or to the first violated invariant. With `keep_log`, the event log is returned too.
pub fn play(plan: &Plan, story: bool) -> (Result<Outcome, Broken>, Vec<String>) {
    play_on(LedgerModel::of_strangers(), story, |scene| History::new(plan, scene).live())
}

struct History<'a> {
    plan: &'a Plan,
    scene: Scene,
    network: Network,
    machines: Vec<Machine>,
    /// Keeps alive the in-memory metadata tree that the brokers' sessions share.
    root: Arc<MemoryStore>,
    seats: Vec<Seat>,
    /// Sessions of killed brokers that have not expired yet, with the time of their last heartbeat.
    ghosts: Vec<(Moment, Arc<Store>)>,
    links: Vec<Link>,
    doors: BTreeMap<Connection, Door>,
    promises: Promises,
    scheduling: SmallRng,
    trace: DefaultHasher,
}

/// One broker of the cluster, whose process can be killed and restarted.
struct Seat {
    lives: u32,
    process: Option<Process>,
    /// When the metadata store last received a heartbeat from this broker.
    heard_at: Moment,
    has_expired: bool,
}

/// The output of a broker's task.
pub(super) enum Ended {
    Opened { connection: Connection, result: Result<Opened, Option<usize>> },
    Shard,
    Nothing,
}

/// Interval of the brokers' heartbeats to the metadata store.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// Time within which all clients must finish once all faults are healed.
const PATIENCE: Duration = Duration::from_secs(300);

impl<'a> History<'a> {
    fn new(plan: &'a Plan, scene: &Scene) -> History<'a> {
        let root = Arc::new(MemoryStore::new());
        let around = &plan.around;
        let network = Network::new(around.seed, scene.clone(), around.weather, around.clients, around.bookies);
        let machine = |number| Machine::new(around, number, scene.clone(), network.clone(), root.clone());
        let seat = |_| Seat { lives: 0, process: None, heard_at: Moment::ZERO, has_expired: false };
        History {
            machines: (0..around.bookies).map(machine).collect(),
            seats: (0..around.clients).map(seat).collect(),
            ghosts: Vec::new(),
            links: plan.draw_links(),
            doors: BTreeMap::new(),
            promises: Promises::new(plan),
            scheduling: stream(around.seed, "scheduling"),
            trace: DefaultHasher::new(),
            plan,
            scene: scene.clone(),
            network,
            root,
        }
    }

    /// Runs the plan, waits for all clients to finish, cuts the power of all machines, and then reads everything back.
    fn live(&mut self) -> Result<u64, Broken> {
        executor::run(ledger::initialize(&*self.root, "sim"), 1, || ())
            .expect("a store in memory answers at once")
            .map_err(|error| Broken(format!("the cluster cannot be initialized: {error}")))?;
        self.machines.iter_mut().try_for_each(Machine::start)?;
        (0..self.seats.len()).for_each(|broker| self.start_broker(broker));
        for (place, step) in self.plan.steps.iter().enumerate() {
            self.scene.agenda.at(step.at, Event::Step(place));
        }
        for (place, fault) in self.plan.around.faults.iter().enumerate() {
            self.scene.agenda.at(fault.at, Event::Fault(place));
            self.scene.agenda.at(fault.at + fault.lasts, Event::FaultEnds(place));
        }
        self.scene.agenda.after(HEARTBEAT, Event::Traffic(Traffic::Heartbeats));
        (0..self.links.len()).for_each(|link| self.connect_soon(link, Duration::ZERO));
        let end = self.plan.end().max(Duration::from_secs(3));
        while let Some(event) = self.scene.agenda.next(end) {
            self.happen(event)?;
        }

        self.scene.tell(|| "all faults are healed".to_owned());
        self.network.calm();
        self.running().for_each(|process| process.client.store.calm());
        self.converge()?;

        self.scene.tell(|| "all machines lose power".to_owned());
        self.machines.iter_mut().for_each(|machine| machine.crash(Crash::PowerLoss { after: 0 }));
        (0..self.seats.len()).for_each(|broker| self.kill_broker(broker));
        self.promises.all_new();
        self.machines.iter_mut().try_for_each(Machine::start)?;
        (0..self.seats.len()).for_each(|broker| self.start_broker(broker));
        self.running().for_each(|process| process.client.store.calm());
        for (topic, plan) in self.plan.topics.iter().enumerate() {
            if plan.keeps_all {
                let number = self.links.len();
                let reader = Role::Reader { read: BTreeMap::new() };
                self.links.push(Link::new(self.plan.around.seed, number, topic, reader));
                self.connect_soon(number, Duration::ZERO);
            }
        }
        self.converge()?;
        for link in &self.links {
            if let Role::Reader { read } = &link.role {
                self.promises.read(link.topic, read)?;
            }
        }
        self.machines.iter().for_each(|machine| machine.disk().trace().hash(&mut self.trace));
        Ok(self.trace.finish())
    }

    fn running(&self) -> impl Iterator<Item = &Process> {
        self.seats.iter().filter_map(|seat| seat.process.as_ref())
    }

    /// Runs until late writes and session expiries are over and all clients have finished.
    fn converge(&mut self) -> Result<(), Broken> {
        let began = self.scene.agenda.now();
        // Wait at least until delayed requests have arrived and dead sessions have expired.
        let soonest = began + LATEST_WRITE + SESSION + self.plan.around.weather.patience;
        loop {
            let event = self.scene.agenda.next(began + PATIENCE);
            let Some(event) = event else {
                let what = self.open_wish().unwrap_or_else(|| "a client".to_owned());
                return Err(Broken(format!("all faults are healed, but {what} never completes")));
            };
            let may_end = matches!(event, Event::Traffic(Traffic::Heartbeats)) && self.scene.agenda.now() >= soonest;
            self.happen(event)?;
            if may_end && self.open_wish().is_none() {
                return Ok(());
            }
        }
    }

    /// Processes one event and all work that it triggers at the same instant.
    fn happen(&mut self, event: Event) -> Result<(), Broken> {
        let now = self.scene.agenda.now();
        if let Some(broker) = event.client()
            && let Some(process) = &self.seats[broker].process
            && process.client.stopped_until > now
        {
            self.scene.agenda.at(process.client.stopped_until, event);
            return Ok(());
        }
        (now, &event).hash(&mut self.trace);
        match event {
            Event::Step(place) => self.begin(self.plan.steps[place].work),
            Event::Fault(place) => self.break_something(place),
            Event::FaultEnds(place) => {
                let fault = &self.plan.around.faults[place].fault;
                mend_around(fault, &mut self.machines)?;
                if let Fault::ClientIsKilled { client } = fault {
                    self.start_broker(*client);
                }
            }
            Event::Request { route, connection, about, request } => {
                if !self.network.is_delivered(route, connection) {
                    return Ok(());
                }
                if let Some(until) = self.network.held_until(route, Direction::ToBookie) {
                    self.scene.agenda.at(until, Event::Request { route, connection, about, request });
                    return Ok(());
                }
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
            Event::Traffic(Traffic::ToBroker { broker, from, word }) => self.told_broker(broker, from, word),
            Event::Traffic(Traffic::ToLink { to, news }) => self.heard(to, news)?,
            Event::Traffic(Traffic::Own { of, chore }) => self.do_chore(of, chore),
            Event::Traffic(Traffic::Heartbeats) => self.heartbeats(),
        }
        self.settle()
    }

    /// Runs the brokers' woken tasks until all are idle.
    fn settle(&mut self) -> Result<(), Broken> {
        let now = self.scene.agenda.now();
        let mut is_quiet = false;
        while !std::mem::replace(&mut is_quiet, true) {
            for broker in 0..self.seats.len() {
                while let Some(process) = &mut self.seats[broker].process
                    && process.client.stopped_until <= now
                {
                    let has_more = process.deliver();
                    match process.tasks.step(&mut self.scheduling) {
                        tasks::Step::Idle if !has_more => break,
                        tasks::Step::Idle | tasks::Step::Ran => {}
                        tasks::Step::Ended(ended) => self.ended(broker, ended)?,
                    }
                    is_quiet = false;
                    self.carry(broker)?;
                }
            }
        }
        self.scene.broken().map_or(Ok(()), Err)
    }

    fn ended(&mut self, broker: usize, ended: Ended) -> Result<(), Broken> {
        match ended {
            Ended::Opened { connection, result } => self.opened(broker, connection, result),
            Ended::Shard => return Err(Broken(format!("a shard of broker {broker} exited unexpectedly"))),
            Ended::Nothing => {}
        }
        Ok(())
    }

    /// Starts a step of the plan.
    fn begin(&mut self, work: Work) {
        self.scene.tell(|| format!("{work:?}"));
        match work {
            Work::Publish { topic, producer, messages } => {
                let before: usize = self.plan.topics[..topic].iter().map(|topic| topic.links()).sum();
                self.publish(before + producer, messages);
            }
            Work::Unload { topic } => {
                if let Some(process) = self.owner(topic) {
                    self.scene.count("bundle unloaded");
                    let (ownership, bundle) = (process.ownership.clone(), bundle(topic));
                    process.spawn(async move { ownership.unload(&bundle).await });
                }
            }
            Work::TakeAway { topic } => self.take_away(topic),
            Work::Close { topic } => self.running().for_each(|process| process.close_topic(topic_name(topic))),
            Work::Disconnect { link } => self.reconnect(link, Duration::ZERO),
        }
    }

    /// Returns the broker that considers itself the owner of the topic's bundle.
    fn owner(&self, topic: usize) -> Option<&Process> {
        let bundle = bundle(topic).to_string();
        self.running().find(|process| process.ownership.owned_bundles().contains(&bundle))
    }

    fn take_away(&mut self, topic: usize) {
        let Some(owner) = self.owner(topic) else { return };
        // Cut the owner off from the metadata store until its session has expired, so that it does not see the
        // deletion.
        owner.client.store.block(self.scene.agenda.now() + SESSION + 2 * HEARTBEAT);
        let path = bundle(topic).owner_path();
        // The node may have been deleted already.
        drop(executor::run(self.root.delete(&path, Expected::Any), 1, || ()));
        self.promises.taken_away(topic);
        // Reconnect one consumer, whose lookup gives the topic its next owner.
        if let Some(link) = self.links.iter().position(|link| link.topic == topic && link.subscription().is_some()) {
            self.reconnect(link, Duration::ZERO);
        }
    }

    fn break_something(&mut self, place: usize) {
        let planned = &self.plan.around.faults[place];
        let until = planned.at + planned.lasts;
        self.scene.tell(|| format!("{:?} for {:?}", planned.fault, planned.lasts));
        break_around(planned, &mut self.machines, &self.network);
        match planned.fault {
            Fault::NoMetadata { client } => {
                if let Some(process) = &self.seats[client].process {
                    process.client.store.block(until);
                }
            }
            Fault::ClientStops { client } => {
                if let Some(process) = &mut self.seats[client].process {
                    process.client.stopped_until = process.client.stopped_until.max(until);
                }
            }
            Fault::ClientIsKilled { client } => self.kill_broker(client),
            _ => {}
        }
    }

    fn start_broker(&mut self, broker: usize) {
        let seat = &mut self.seats[broker];
        if seat.process.is_some() {
            return;
        }
        let life = (broker, seat.lives);
        self.scene.tell(|| format!("broker {broker} starts"));
        seat.lives += 1;
        (seat.heard_at, seat.has_expired) = (self.scene.agenda.now(), false);
        seat.process = Some(Process::start(self.plan, life, &self.scene, &self.network, self.root.connect()));
    }

    fn kill_broker(&mut self, broker: usize) {
        let seat = &mut self.seats[broker];
        let Some(process) = seat.process.take() else { return };
        self.scene.count("broker killed");
        if !seat.has_expired {
            self.ghosts.push((seat.heard_at, process.client.store.clone()));
        }
        self.hang_up_all(broker);
        drop(process);
        self.network.forget_client(broker);
    }

    /// Simulates one round of heartbeats, which suspends, expires or renews the brokers' sessions.
    fn heartbeats(&mut self) {
        let now = self.scene.agenda.now();
        self.scene.agenda.after(HEARTBEAT, Event::Traffic(Traffic::Heartbeats));
        self.ghosts.retain(|(heard_at, _)| *heard_at + SESSION > now);
        for (broker, seat) in self.seats.iter_mut().enumerate() {
            let Some(process) = &seat.process else { continue };
            let (store, runs) = (&process.client.store, process.client.stopped_until <= now);
            let silence = now - seat.heard_at;
            if runs && !store.is_cut_off() {
                seat.heard_at = now;
                if std::mem::take(&mut seat.has_expired) {
                    self.scene.tell(|| format!("broker {broker} learns that its session has expired"));
                    store.renew_session();
                } else {
                    store.server().suspend_session(false);
                }
            } else if silence >= SESSION && !seat.has_expired {
                self.scene.tell(|| format!("the session of broker {broker} expires"));
                self.scene.count("session expired");
                seat.has_expired = true;
                store.server().expire_session();
            } else if silence >= SESSION / 3 && runs {
                store.server().suspend_session(true);
            }
        }
    }

    /// Describes the first client or message that is not finished yet, or returns `None` if all are.
    fn open_wish(&self) -> Option<String> {
        for (number, link) in self.links.iter().enumerate() {
            let is_open = match &link.role {
                Role::Producer { waiting, .. } => !waiting.is_empty(),
                Role::Reader { read } => !self.promises.is_complete(link.topic, read),
                Role::Consumer { .. } => link.state != State::Open,
            };
            if is_open {
                return Some(format!("link {number}"));
            }
        }
        let mut all = self.plan.topics.iter().enumerate().flat_map(|(topic, plan)| {
            let subscriptions = plan.subscriptions.iter().enumerate();
            subscriptions.map(move |(number, plan)| (topic, number, plan))
        });
        all.find_map(|(topic, number, plan)| {
            let message = self.promises.missing(topic, number)?;
            Some(format!("{message} for subscription {number} ({:?}) of topic {topic}", plan.kind))
        })
    }
}
