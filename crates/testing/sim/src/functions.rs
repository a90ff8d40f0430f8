//! Histories of functions workers that crash, lose their network, drain, and disagree about who leads.
//!
//! Each worker has the product's [`Leaseholder`], and calls the product's [`place`] while it takes itself for the
//! leader. The lease store, the assignments topic and the processes of instances are simulated. After every step no
//! instance may have two processes. Once the faults end, all instances must run, spread evenly, and stay where they
//! are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use function_scheduler::{Effect, Event, Leaseholder, Record, place};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::streams::stream;

const LEASE: Duration = Duration::from_secs(10);
const STEP_MS: u64 = 100;
const FAULTS_END_MS: u64 = 300_000;
/// By then the last partition, delayed write, lease and stop have ended.
const SETTLED_MS: u64 = FAULTS_END_MS + 45_000;
const END_MS: u64 = SETTLED_MS + 15_000;
const EXCHANGE_TIMEOUT_MS: u64 = 3_000;
const WORKERS: usize = 4;

/// A function's number and an instance id.
type Instance = (u32, u32);

/// A mistake in the driver, which the histories must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    ReadBeforeWrite,
    UnconditionalWrite,
    KillIsIgnored,
    StopIsReportedEarly,
    ClockBeyondTheMargin,
    NewWorkersGetNothing,
}

impl InjectedBug {
    pub const ALL: [Self; 6] = [
        Self::ReadBeforeWrite,
        Self::UnconditionalWrite,
        Self::KillIsIgnored,
        Self::StopIsReportedEarly,
        Self::ClockBeyondTheMargin,
        Self::NewWorkersGetNothing,
    ];
}

/// What happened in a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub starts: u64,
    pub stops: u64,
    /// Instances that were killed because their worker's lease ended.
    pub kills: u64,
    pub crashes: u64,
    pub drains: u64,
    pub expired_records: u64,
}

/// Plays the history of `seed`.
///
/// # Errors
/// The invariant that was broken, with the seed and the time.
pub fn play(seed: u64, bug: Option<InjectedBug>) -> Result<Summary, String> {
    let mut world = World {
        bug,
        now_ms: 0,
        faults: stream(seed, "faults"),
        network: stream(seed, "network"),
        parallelism: [10, 3, 1],
        assignments: vec![BTreeMap::new()],
        store: BTreeMap::new(),
        writes: Vec::new(),
        keys: 0,
        summary: Summary::default(),
    };
    let mut workers: Vec<Option<Worker>> = (0..WORKERS).map(|_| None).collect();
    let mut starts_when_settled = 0;
    while world.now_ms < END_MS {
        world.now_ms += STEP_MS;
        world.inject_faults(&mut workers);
        world.apply_writes();
        workers.iter_mut().flatten().for_each(|worker| worker.step(&mut world));
        if world.now_ms == SETTLED_MS {
            starts_when_settled = world.summary.starts;
        }
        let checked = world.check(&workers, starts_when_settled);
        checked.map_err(|broken| format!("seed {seed}, at {} ms: {broken}", world.now_ms))?;
    }
    Ok(world.summary)
}

struct World {
    bug: Option<InjectedBug>,
    now_ms: u64,
    faults: SmallRng,
    network: SmallRng,
    parallelism: [u32; 3],
    /// The assignments topic, as the state after each write.
    assignments: Vec<BTreeMap<Instance, String>>,
    store: BTreeMap<String, Record<Instance>>,
    writes: Vec<Write>,
    /// The number of keys that have been made for the store.
    keys: u64,
    summary: Summary,
}

/// A write on its way to the store.
struct Write {
    at_ms: u64,
    key: String,
    /// The beat that the key must have, or `None` if it must be absent.
    expected: Option<u64>,
    record: Record<Instance>,
}

struct Worker {
    name: String,
    key: String,
    has_written: bool,
    holder: Leaseholder<Instance>,
    /// The speed of the worker's clock.
    clock_percent: u64,
    cut_off_until_ms: u64,
    is_draining: bool,
    /// The index of the state of the assignments that the worker has read.
    read: usize,
    exchange: Option<Exchange>,
    /// The processes, each with the time at which it ends if it has been told to.
    processes: BTreeMap<Instance, Option<u64>>,
}

struct Exchange {
    beat: u64,
    timeout_at_ms: u64,
    /// What the store held when the exchange began.
    before: BTreeMap<String, Record<Instance>>,
    /// The records that were read, and when they reach the worker.
    answer: Option<(u64, BTreeMap<String, Record<Instance>>)>,
}

impl World {
    fn has(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }

    fn is_faulty(&self) -> bool {
        self.now_ms < FAULTS_END_MS
    }

    fn new_key(&mut self) -> String {
        self.keys += 1;
        self.keys.to_string()
    }

    fn instances(&self) -> BTreeSet<Instance> {
        (0..).zip(self.parallelism).flat_map(|(function, count)| (0..count).map(move |id| (function, id))).collect()
    }

    fn inject_faults(&mut self, workers: &mut [Option<Worker>]) {
        for (number, slot) in workers.iter_mut().enumerate() {
            let draw = if self.is_faulty() { self.faults.random_range(0..2000) } else { u32::MAX };
            match (slot.as_mut(), draw) {
                (None, 0..20 | u32::MAX) => *slot = Some(Worker::new(number, self)),
                (Some(_), 0..2) => (*slot, self.summary.crashes) = (None, self.summary.crashes + 1),
                (Some(worker), 2..6) => worker.cut_off_until_ms = self.now_ms + self.faults.random_range(0..20_000),
                // The first worker never drains, so that the instances have somewhere to go.
                (Some(worker), 6) if number > 0 => {
                    (worker.is_draining, self.summary.drains) = (true, self.summary.drains + 1);
                    worker.on(Event::Drain, self);
                }
                (_, 20..25) => self.parallelism[self.faults.random_range(0..3)] = self.faults.random_range(0..12),
                // A deposed leader that has not noticed yet writes whatever it believes.
                (Some(worker), 25..85) => {
                    let mut placed = self.assignments[self.assignments.len() - 1].clone();
                    placed
                        .values_mut()
                        .filter(|_| self.faults.random_bool(0.3))
                        .for_each(|to| *to = worker.name.clone());
                    self.assignments.push(placed);
                }
                _ => {}
            }
        }
    }

    fn apply_writes(&mut self) {
        let now_ms = self.now_ms;
        for write in self.writes.extract_if(.., |write| write.at_ms <= now_ms).collect::<Vec<_>>() {
            if self.has(InjectedBug::UnconditionalWrite) || self.beat_of(&write.key) == write.expected {
                self.store.insert(write.key, write.record);
            }
        }
    }

    fn beat_of(&self, key: &str) -> Option<u64> {
        self.store.get(key).map(|record| record.beat)
    }

    fn delay_ms(&mut self) -> u64 {
        let is_slow = self.is_faulty() && self.network.random_bool(0.05);
        self.network.random_range(0..if is_slow { 12_000 } else { 300 })
    }

    fn check(&self, workers: &[Option<Worker>], starts_when_settled: u64) -> Result<(), String> {
        let mut running = BTreeSet::new();
        for instance in workers.iter().flatten().flat_map(|worker| worker.processes.keys()) {
            if !running.insert(*instance) {
                return Err(format!("instance {instance:?} runs twice"));
            }
        }
        if self.now_ms < SETTLED_MS {
            return Ok(());
        }
        let counts = |is_draining| -> Vec<usize> {
            let chosen = workers.iter().flatten().filter(|worker| worker.is_draining == is_draining);
            chosen.map(|worker| worker.processes.len()).collect()
        };
        let (drained, counts) = (counts(true), counts(false));
        if running != self.instances() {
            Err(format!("{running:?} run, with the parallelism {:?}", self.parallelism))
        } else if counts.iter().any(|one| counts.iter().any(|other| *one > other + 1)) {
            Err(format!("the workers have {counts:?} instances"))
        } else if drained.iter().any(|count| *count > 0) {
            Err(format!("drained workers have {drained:?} instances"))
        } else if self.summary.starts != starts_when_settled {
            Err("instances move without a reason".to_owned())
        } else {
            Ok(())
        }
    }
}

impl Worker {
    fn new(number: usize, world: &mut World) -> Self {
        let (name, skew) = (format!("w{number}"), if world.has(InjectedBug::ClockBeyondTheMargin) { 50 } else { 5 });
        Self {
            holder: Leaseholder::new(name.clone(), LEASE),
            name,
            key: world.new_key(),
            has_written: false,
            clock_percent: world.faults.random_range(100 - skew..=100 + skew),
            cut_off_until_ms: 0,
            is_draining: false,
            read: 0,
            exchange: None,
            processes: BTreeMap::new(),
        }
    }

    fn clock(&self, world: &World) -> Duration {
        Duration::from_millis(world.now_ms * self.clock_percent / 100)
    }

    fn step(&mut self, world: &mut World) {
        let ended = self.processes.extract_if(.., |_, ends_at| ends_at.is_some_and(|at| at <= world.now_ms));
        for (instance, _) in ended.collect::<Vec<_>>() {
            if !world.has(InjectedBug::StopIsReportedEarly) {
                self.on(Event::Stopped(instance), world);
            }
        }
        self.continue_exchange(world);
        if self.holder.next_deadline().is_some_and(|deadline| deadline <= self.clock(world)) {
            self.on(Event::Tick, world);
        }
        if world.now_ms < self.cut_off_until_ms {
            return;
        }
        if self.read + 1 < world.assignments.len() && world.network.random_bool(0.2) {
            self.read = world.assignments.len() - 1;
            let own = world.assignments[self.read].iter().filter(|(_, worker)| **worker == self.name);
            self.on(Event::Wanted(own.map(|(instance, _)| *instance).collect()), world);
        }
        if world.now_ms.is_multiple_of(1000)
            && self.holder.live().map(|record| &record.worker).min() == Some(&self.name)
        {
            self.lead(world);
        }
    }

    fn lead(&self, world: &mut World) {
        let current = &world.assignments[world.assignments.len() - 1];
        let is_overlooked = |worker: &str| {
            world.has(InjectedBug::NewWorkersGetNothing)
                && current.values().all(|other| other != worker)
                && worker != self.name
        };
        let willing = self.holder.live().filter(|record| !record.is_draining && !is_overlooked(&record.worker));
        let workers = willing.map(|record| record.worker.as_str()).collect();
        let placed =
            place(&world.instances(), |(function, _)| function, |one| current.get(one).map(String::as_str), &workers);
        let placed = placed.into_iter().map(|(instance, worker)| (instance, worker.to_owned())).collect();
        if *current != placed {
            world.assignments.push(placed);
        }
    }

    fn continue_exchange(&mut self, world: &mut World) {
        let Some(exchange) = &mut self.exchange else { return };
        let is_connected = self.cut_off_until_ms <= world.now_ms;
        if exchange.answer.is_none() && is_connected && world.beat_of(&self.key) == Some(exchange.beat) {
            let mut records =
                if world.has(InjectedBug::ReadBeforeWrite) { &exchange.before } else { &world.store }.clone();
            records.remove(&self.key);
            (self.has_written, exchange.answer) = (true, Some((world.now_ms + world.delay_ms(), records)));
        }
        let event = match exchange.answer.take_if(|(at_ms, _)| *at_ms <= world.now_ms) {
            Some((_, records)) => Event::Exchanged(records),
            None if exchange.timeout_at_ms <= world.now_ms => Event::ExchangeFailed,
            None => return,
        };
        self.exchange = None;
        self.on(event, world);
    }

    fn on(&mut self, event: Event<Instance>, world: &mut World) {
        let mut effects = Vec::new();
        self.holder.on_event(self.clock(world), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Exchange(record) => self.begin_exchange(record, world),
                Effect::Remove { key, beat } if world.beat_of(&key) == Some(beat) => {
                    world.store.remove(&key);
                    world.summary.expired_records += 1;
                }
                Effect::Remove { .. } => {}
                Effect::Start(instance) => {
                    world.summary.starts += 1;
                    self.processes.insert(instance, None);
                }
                Effect::Stop(instance) => {
                    world.summary.stops += 1;
                    let longest_ms = if world.faults.random_bool(0.2) { 10_000 } else { 200 };
                    self.end(instance, world.faults.random_range(0..longest_ms), world);
                }
                Effect::Kill(instance) => {
                    world.summary.kills += 1;
                    self.end(instance, if world.has(InjectedBug::KillIsIgnored) { 20_000 } else { STEP_MS }, world);
                }
            }
        }
    }

    fn end(&mut self, instance: Instance, after_ms: u64, world: &mut World) {
        self.processes.entry(instance).and_modify(|ends_at| *ends_at = Some(world.now_ms + after_ms));
        if world.has(InjectedBug::StopIsReportedEarly) {
            self.on(Event::Stopped(instance), world);
        }
    }

    fn begin_exchange(&mut self, record: Record<Instance>, world: &mut World) {
        let (timeout_at_ms, before) = (world.now_ms + EXCHANGE_TIMEOUT_MS, world.store.clone());
        self.exchange = Some(Exchange { beat: record.beat, timeout_at_ms, before, answer: None });
        if world.now_ms < self.cut_off_until_ms {
            return;
        }
        let expected = world.beat_of(&self.key);
        if expected.is_none() && std::mem::take(&mut self.has_written) {
            self.key = world.new_key();
        }
        let at_ms = world.now_ms + world.delay_ms();
        world.writes.push(Write { at_ms, key: self.key.clone(), expected, record });
    }
}
