//! Plays `delivery` against a model of a broker and a target: first as tables, then with seeded faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::delivery::{Delivery, Item, Task};
use super::{Batching, Rejection};
use crate::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Nature {
    Good,
    /// The target rejects it.
    Bad,
    /// It cannot be decoded.
    Defective,
    /// A function makes no record of it.
    Filtered,
}

#[derive(Debug, Clone, Copy)]
struct Record {
    id: usize,
    key: u8,
    bytes: usize,
    nature: Nature,
    connection: u32,
}

impl Item for Record {
    type Origin = u32;
    type Id = usize;

    fn origin(&self) -> u32 {
        self.connection
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn defect(&self) -> Option<&str> {
        (self.nature == Nature::Defective).then_some("defective")
    }
}

const DELAY: Duration = Duration::from_millis(10);

/// Receives one entry for each word of `input`, in which `x` is a bad record and `L` a large one, and describes what
/// happens. The target is unavailable for the first `outages` writes.
fn trace(input: &str, max_retries: u32, mut outages: u32) -> String {
    let batching = Batching { max_records: 4, max_bytes: 10, max_delay: DELAY, ..Batching::default() };
    let (mut delivery, mut now, mut ids) = (Delivery::new(batching, max_retries), Instant::now(), 0..);
    for word in input.split(' ') {
        let record = |(letter, id)| {
            let nature = if letter == 'x' { Nature::Bad } else { Nature::Good };
            Record { id, key: 0, bytes: if letter == 'L' { 20 } else { 1 }, nature, connection: 0 }
        };
        let records: Vec<Record> = word.chars().zip(&mut ids).map(record).collect();
        delivery.received(now, 0, records.iter().map(|record| record.id).collect(), records.into_iter());
    }
    let mut steps = Vec::new();
    loop {
        let acknowledged: String = delivery.settle(|_| true).iter().map(usize::to_string).collect();
        steps.extend((!acknowledged.is_empty()).then(|| format!("ack{acknowledged}")));
        let task = match delivery.next(now) {
            Ok(task) => task,
            Err(None) => return steps.join(" "),
            Err(Some(then)) => {
                steps.push(format!("{}ms", (then - now).as_millis()));
                now = then;
                continue;
            }
        };
        let mut error = None;
        steps.push(match &task {
            Task::Connect => "connect".to_owned(),
            Task::DeadLetter(record, _) => format!("dead{}", record.id),
            Task::Write(records) => {
                if outages > 0 {
                    (outages, error) = (outages - 1, Some(Error::Unavailable(String::new())));
                } else if records.iter().any(|record| record.nature == Nature::Bad) {
                    error = Some(Error::Rejected(String::new()));
                }
                records.iter().map(|record| record.id.to_string()).collect()
            }
        });
        match error {
            Some(error) => delivery.failed(now, task, error),
            None => delivery.succeeded(task, Vec::new()),
        }
    }
}

#[test]
fn batches_end_by_count_bytes_and_time_and_entries_are_acknowledged_whole() {
    assert_eq!(trace("... ...", 0, 0), "connect 0123 ack012 10ms 45 ack345");
    assert_eq!(trace(". L .", 0, 0), "connect 0 ack0 1 ack1 10ms 2 ack2");
}

#[test]
fn a_rejected_batch_is_halved_in_order() {
    assert_eq!(trace("..x.", 0, 0), "connect 0123 01 23 2 dead2 3 ack0123");
    assert_eq!(trace("x...", 2, 0), "connect 0123 01 0 100ms 0 200ms 0 dead0 1 23 ack0123");
}

#[test]
fn an_unavailable_target_is_retried_with_growing_delays() {
    assert_eq!(trace("....", 0, 2), "connect 0123 100ms connect 0123 200ms connect 0123 ack0123");
}

/// A subscription on one partition.
struct Broker {
    entries: Vec<Vec<Record>>,
    acknowledged: BTreeSet<usize>,
    /// The acknowledgements that are on their way.
    in_flight: VecDeque<usize>,
    connection: u32,
    next_entry: usize,
}

impl Broker {
    fn reconnect(&mut self) {
        self.in_flight.clear();
        (self.connection, self.next_entry) = (self.connection + 1, 0);
    }

    fn deliver(&mut self, now: Instant, delivery: &mut Delivery<Record>) {
        let is_open = |entry: &Vec<Record>| entry.iter().any(|record| !self.acknowledged.contains(&record.id));
        let Some(index) = (self.next_entry..self.entries.len()).find(|index| is_open(&self.entries[*index])) else {
            return;
        };
        self.next_entry = index + 1;
        let (entry, connection) = (&self.entries[index], self.connection);
        let records = entry.iter().filter(|record| record.nature != Nature::Filtered);
        let ids = entry.iter().map(|record| record.id).collect();
        delivery.received(now, connection, ids, records.map(|record| Record { connection, ..*record }));
    }
}

#[derive(Default)]
struct Target {
    latest: BTreeMap<u8, usize>,
    written: BTreeSet<usize>,
    dead: BTreeSet<usize>,
}

impl Target {
    fn perform(&mut self, task: &Task<Record>, is_faulty: bool, random: &mut StdRng) -> Result<Vec<Rejection>, Error> {
        let fails = is_faulty && random.random_bool(0.2);
        let mut outcome = if fails { Err(Error::Unavailable(String::new())) } else { Ok(Vec::new()) };
        match task {
            Task::Connect => {}
            Task::DeadLetter(record, _) => self.dead.extend((!fails || random.random()).then_some(record.id)),
            Task::Write(records) => {
                let bad = records.iter().enumerate().filter(|(_, record)| record.nature == Nature::Bad);
                let bad: Vec<_> = bad.map(|(index, _)| Rejection { index, reason: String::new() }).collect();
                if !fails && !bad.is_empty() {
                    outcome = if random.random() { Ok(bad) } else { Err(Error::Rejected(String::new())) };
                }
                for record in records {
                    assert_ne!(record.nature, Nature::Defective);
                    // After an error, any part of the batch may have been written.
                    if record.nature == Nature::Good && (outcome.is_ok() || random.random()) {
                        self.latest.insert(record.key, record.id);
                        self.written.insert(record.id);
                    }
                }
            }
        }
        outcome
    }
}

/// Returns the number of lost connections and kills. `is_current` compares a message's connection with the latest.
fn play(seed: u64, is_current: fn(u32, u32) -> bool) -> u32 {
    let random = &mut StdRng::seed_from_u64(seed);
    let natures = [[Nature::Good; 9].as_slice(), &[Nature::Bad, Nature::Defective, Nature::Filtered]].concat();
    let record = |id| {
        let nature = natures[random.random_range(0..natures.len())];
        Record { id, key: random.random_range(0..30), bytes: random.random_range(0..10), nature, connection: 0 }
    };
    let all: Vec<Record> = (0..120).map(record).collect();
    let entries = all.chunk_by(|_, _| random.random()).map(<[Record]>::to_vec).collect();
    let mut broker =
        Broker { entries, acknowledged: BTreeSet::new(), in_flight: VecDeque::new(), connection: 0, next_entry: 0 };
    let batching =
        Batching { max_records: random.random_range(1..20), max_bytes: 60, max_delay: DELAY, ..Batching::default() };
    let max_retries = random.random_range(0..2);
    let (mut delivery, mut target) = (Delivery::new(batching, max_retries), Target::default());
    let (mut now, mut running) = (Instant::now(), None);
    for step in 0.. {
        if broker.acknowledged.len() == all.len() {
            break;
        }
        assert!(step < 50_000, "seed {seed}: the backlog never ends");
        let is_faulty = step < 3000;
        match random.random_range(0..100) {
            0 if is_faulty => broker.reconnect(),
            1 if is_faulty && random.random_bool(0.3) => {
                broker.reconnect();
                (delivery, running) = (Delivery::new(batching, max_retries), None);
            }
            0..40 if delivery.wants_input() => broker.deliver(now, &mut delivery),
            0..40 => {}
            40..60 => broker.acknowledged.extend(broker.in_flight.pop_front()),
            _ => match running.take() {
                Some(task) => match target.perform(&task, is_faulty, random) {
                    Ok(rejected) => delivery.succeeded(task, rejected),
                    Err(error) => delivery.failed(now, task, error),
                },
                None => {
                    for id in delivery.settle(|connection| is_current(*connection, broker.connection)) {
                        let is_safe = match all[id].nature {
                            Nature::Good => target.written.contains(&id),
                            Nature::Bad | Nature::Defective => target.dead.contains(&id),
                            Nature::Filtered => true,
                        };
                        assert!(is_safe, "seed {seed}: message {id} is acknowledged too early");
                        broker.in_flight.push_back(id);
                    }
                    match delivery.next(now) {
                        Ok(task) => running = Some(task),
                        Err(then) => now = then.filter(|_| random.random()).unwrap_or(now),
                    }
                    if let Some(Task::Write(records)) = &running {
                        assert!((1..=batching.max_records).contains(&records.len()), "seed {seed}");
                        assert!(records.iter().map(Item::bytes).sum::<usize>() <= batching.max_bytes, "seed {seed}");
                    }
                }
            },
        }
    }
    // What has been delivered twice is still written.
    while let Some(task) = running.take().or_else(|| delivery.next(now).ok()) {
        match target.perform(&task, false, random) {
            Ok(rejected) => delivery.succeeded(task, rejected),
            Err(error) => delivery.failed(now, task, error),
        }
        now += Duration::from_secs(60);
    }
    let good = all.iter().filter(|record| record.nature == Nature::Good);
    assert_eq!(target.latest, good.map(|record| (record.key, record.id)).collect(), "seed {seed}: a stale value");
    assert!(target.dead.iter().all(|id| all[*id].nature != Nature::Good), "seed {seed}");
    broker.connection
}

#[test]
fn each_key_ends_with_its_last_value_whatever_fails() {
    assert!(
        (0..1000).map(|seed| play(seed, |own, latest| own == latest)).sum::<u32>() > 3000,
        "too few faults to prove anything"
    );
}

#[test]
#[should_panic(expected = "a stale value")]
fn acknowledging_on_a_later_connection_would_leave_stale_values() {
    (0..1000).for_each(|seed| _ = play(seed, |_, _| true));
}
