//! Histories of one Kafka consumer group whose coordinator crashes and moves, with clients of both protocols.
//!
//! Requests and replies are lost or late. Clients stall, vanish, restart and change their protocol. A coordinator that
//! was replaced goes on answering for a moment. The log is compacted at random. The invariants are:
//!
//! - No partition is owned by two clients that both have reason to believe that their session is alive.
//! - A fetched offset is never below one whose commit had been acknowledged before, and never that of a transaction
//!   that did not commit.
//! - A replay of the log gives the offsets and members of the running coordinator.
//! - Once the faults end, every partition gets an owner and is committed again.
//!
//! A request is never later than its client's timeout, because a client closes the connection then. Kafka's protocol
//! relies on that too.

mod client;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kafka_groups::{
    Answer, Call, Config, Coordinator, Description, Effect, Event, GroupError, Membership, Now, Record, Replay, Reply,
    Request, Resolved, Topic,
};
use rand::RngExt;
use rand::rngs::SmallRng;

use self::client::{Client, PARTITIONS, TIMEOUT_MS, TOPIC, TOPIC_ID};
use crate::streams::stream;

const GROUP: &str = "g";
const STEP_MS: u64 = 20;
const FAULTY_MS: u64 = 60_000;
const HEALED_MS: u64 = 30_000;
const CLIENTS: usize = 4;

/// How long a replaced coordinator goes on. It is less than what clients leave of their session timeout as a margin.
const STALE_MS: u64 = 400;

/// How often each thing has happened.
pub type Counts = BTreeMap<&'static str, u64>;

/// What a set of histories must contain to prove anything.
pub const REQUIRED: [&str; 12] = [
    "crash",
    "move",
    "stale coordinator asked",
    "unacknowledged batch stored",
    "compaction",
    "lost message",
    "client vanished",
    "client fenced",
    "transaction committed",
    "classic group compared",
    "consumer group compared",
    "mixed group compared",
];

/// Mistakes that the histories must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    RepliesBeforeDurable,
    StaleCoordinatorWrites,
    StaleCoordinatorReads,
    CompactionKeepsFirst,
    /// Transactional commits are taken without their member and generation.
    CommitsAreNotFenced,
    /// A heartbeat of KIP-848 counts as the release of all partitions.
    RevocationIsNotAwaited,
    AbortCommits,
}

impl InjectedBug {
    pub const ALL: [InjectedBug; 7] = [
        Self::RepliesBeforeDurable,
        Self::StaleCoordinatorWrites,
        Self::StaleCoordinatorReads,
        Self::CompactionKeepsFirst,
        Self::CommitsAreNotFenced,
        Self::RevocationIsNotAwaited,
        Self::AbortCommits,
    ];
}

/// Who waits for a reply.
#[derive(Clone, Copy, Debug)]
enum Sender {
    /// A client, with the number of its request.
    Client(usize, u64),
    /// Somebody who only fetches offsets.
    Observer,
    Transaction(i64),
}

/// A request on its way, or waiting for its reply.
#[derive(Clone)]
struct Exchange {
    sender: Sender,
    request: Request,
    /// The acknowledged offsets when it was sent.
    floor: [i64; PARTITIONS],
}

enum Message {
    Request { term: u64, exchange: Box<Exchange> },
    Reply { exchange: Box<Exchange>, reply: Reply },
}

struct Node {
    term: u64,
    coordinator: Coordinator,
    /// Batches with the time at which they become durable.
    writing: VecDeque<(u64, u64, Vec<Record>)>,
    waiting: BTreeMap<u64, Box<Exchange>>,
    outcomes: u64,
}

/// A transaction with staged offsets. Its coordinator aborts it at `end_at` unless its client has decided to commit.
struct Transaction {
    offsets: Vec<(i32, i64)>,
    is_committed: bool,
    end_at: u64,
}

struct World {
    bug: Option<InjectedBug>,
    now_ms: u64,
    network: SmallRng,
    faults: SmallRng,
    workload: SmallRng,
    log: Vec<Record>,
    owner: Node,
    /// The previous coordinator, and when it notices.
    stale: Option<(Node, u64)>,
    clients: Vec<Client>,
    /// By time of arrival, and a number that is also the token of a request.
    messages: BTreeMap<(u64, u64), Message>,
    sent: u64,
    transactions: BTreeMap<i64, Transaction>,
    committed_transactions: BTreeSet<i64>,
    acknowledged: [i64; PARTITIONS],
    counts: Counts,
}

/// Plays the history of a seed. The error describes the invariant that was broken.
pub fn play(seed: u64, bug: Option<InjectedBug>) -> Result<Counts, String> {
    let mut workload = stream(seed, "workload");
    let clients = (0..CLIENTS).map(|index| Client::new(index, seed, &mut workload)).collect();
    let mut world = World {
        bug,
        now_ms: 0,
        network: stream(seed, "network"),
        faults: stream(seed, "faults"),
        workload,
        log: Vec::new(),
        owner: Node::new(0, replay(&[], 0, bug, &mut Vec::new())?),
        stale: None,
        clients,
        messages: BTreeMap::new(),
        sent: 0,
        transactions: BTreeMap::new(),
        committed_transactions: BTreeSet::new(),
        acknowledged: [0; PARTITIONS],
        counts: Counts::new(),
    };
    let mut before_the_end = world.acknowledged;
    while world.now_ms < FAULTY_MS + HEALED_MS {
        world.now_ms += STEP_MS;
        world.step(seed).map_err(|broken| format!("at {} ms: {broken}", world.now_ms))?;
        if world.now_ms == FAULTY_MS + HEALED_MS - 5000 {
            before_the_end = world.acknowledged;
        }
    }
    match (0..PARTITIONS).find(|at| world.acknowledged[*at] == before_the_end[*at]) {
        Some(partition) => Err(format!("partition {partition} is not consumed after the faults have ended")),
        None => Ok(world.counts),
    }
}

fn now(now_ms: u64) -> Now {
    Now { monotonic_ms: now_ms, unix_ms: now_ms as i64, doubt_ms: 0 }
}

fn replay(log: &[Record], now_ms: u64, bug: Option<InjectedBug>, out: &mut Vec<Effect>) -> Result<Coordinator, String> {
    let config = Config {
        session_timeouts_ms: 1..=60_000,
        initial_rebalance_delay_ms: 100,
        offsets_retention_ms: 10 * FAULTY_MS,
        retention_check_interval_ms: 5000,
        max_batch_bytes: 1 << 20,
        confirms_reads: bug != Some(InjectedBug::StaleCoordinatorReads),
    };
    let mut replay = Replay::new(now(now_ms));
    log.iter().try_for_each(|record| replay.apply(record)).map_err(|error| format!("cannot replay: {error}"))?;
    Ok(replay.finish(config, now(now_ms), out))
}

fn to_group(call: Call) -> Request {
    let topic = Topic { name: TOPIC.into(), full_name: TOPIC.into(), id: TOPIC_ID, partitions: PARTITIONS as u32 };
    let resolved = Resolved { names: [(TOPIC.to_owned(), Some(topic))].into(), regex: None };
    Request::Group { group: GROUP.to_owned(), call: Box::new(call), resolved }
}

/// Returns the description of a group, if it is answered at once and the group is not in the middle of something that
/// is not stored.
fn settled(coordinator: &mut Coordinator, now_ms: u64) -> Option<Description> {
    let mut out = Vec::new();
    coordinator.on_event(now(now_ms), Event::Request { token: 0, request: to_group(Call::Describe) }, &mut out);
    match out.pop()? {
        Effect::Reply { reply: Ok(Answer::Description(description)), .. } => match description {
            Description::Classic { state: "Stable", .. } => Some(description),
            Description::Consumer { state: "Stable" | "Reconciling", .. } => Some(description),
            _ => None,
        },
        _ => None,
    }
}

impl Node {
    fn new(term: u64, coordinator: Coordinator) -> Self {
        Self { term, coordinator, writing: VecDeque::new(), waiting: BTreeMap::new(), outcomes: 0 }
    }
}

impl World {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn is_faulty(&self) -> bool {
        self.now_ms < FAULTY_MS
    }

    fn step(&mut self, seed: u64) -> Result<(), String> {
        if self.is_faulty() {
            self.inject_faults(seed)?;
        }
        while let Some(entry) = self.messages.first_entry().filter(|entry| entry.key().0 <= self.now_ms) {
            match entry.remove_entry() {
                ((_, token), Message::Request { term, exchange }) => self.on_request(term, token, exchange),
                (_, Message::Reply { exchange, reply }) => self.on_reply(&exchange, reply)?,
            }
        }
        self.run_nodes();
        self.run_clients();
        if self.owner.writing.is_empty() && self.faults.random_ratio(1, 100) {
            self.compare_with_replay()?;
        }
        let mut owners = BTreeMap::new();
        for (index, client) in self.clients.iter().enumerate() {
            if let Some(partition) = client.reading(self.now_ms).find(|at| owners.insert(*at, index).is_some()) {
                return Err(format!("client {index} and another one own partition {partition}"));
            }
        }
        Ok(())
    }

    fn inject_faults(&mut self, seed: u64) -> Result<(), String> {
        let client = self.faults.random_range(0..CLIENTS);
        match self.faults.random_range(0..1000) {
            0..2 => self.replace_owner("crash")?,
            2..6 => self.replace_owner("move")?,
            6..12 => self.compact(),
            12..14 => {
                self.count("client vanished");
                self.clients[client].restart(seed, self.now_ms + self.faults.random_range(0..6000), &mut self.workload);
            }
            14..16 => self.clients[client].stall(self.now_ms + self.faults.random_range(0..8000)),
            16..19 => self.clients[client].close(),
            _ => {}
        }
        Ok(())
    }

    fn replace_owner(&mut self, how: &'static str) -> Result<(), String> {
        self.count(how);
        // The successor's recovery finds some of the batches that were on their way.
        for (_, _, records) in self.owner.writing.iter().take(self.faults.random_range(0..3)) {
            self.log.extend(records.iter().cloned());
            *self.counts.entry("unacknowledged batch stored").or_default() += 1;
        }
        let mut out = Vec::new();
        let new = Node::new(self.owner.term + 1, replay(&self.log, self.now_ms, self.bug, &mut out)?);
        let old = std::mem::replace(&mut self.owner, new);
        self.end_stale();
        self.stale = Some((old, self.now_ms + STALE_MS));
        if how == "crash" {
            self.end_stale();
        }
        self.perform(self.owner.term, out);
        Ok(())
    }

    fn end_stale(&mut self) {
        for exchange in self.stale.take().into_iter().flat_map(|(node, _)| node.waiting.into_values()) {
            self.post(Message::Reply { exchange, reply: Err(GroupError::NotCoordinator) });
        }
    }

    fn compact(&mut self) {
        self.count("compaction");
        let tail = self.log.split_off(self.faults.random_range(0..=self.log.len()));
        let mut keys: Vec<_> = self.log.iter().map(|record| record.key.clone()).zip(0..).collect();
        if self.bug == Some(InjectedBug::CompactionKeepsFirst) {
            keys.reverse();
        }
        let kept: BTreeMap<_, usize> = keys.into_iter().collect();
        let head = std::mem::take(&mut self.log).into_iter().zip(0..);
        let head = head.filter(|(record, at)| kept[&record.key] == *at && record.value.is_some());
        self.log = head.map(|(record, _)| record).chain(tail).collect();
    }

    fn compare_with_replay(&mut self) -> Result<(), String> {
        // The histories with a bug must be caught by what clients see.
        if self.bug.is_some() {
            return Ok(());
        }
        let mut replayed = replay(&self.log, self.now_ms, None, &mut Vec::new())?;
        if !replayed.offsets().eq(self.owner.coordinator.offsets()) {
            return Err("a replay gives other offsets".to_owned());
        }
        let Some(live) = settled(&mut self.owner.coordinator, self.now_ms) else { return Ok(()) };
        self.count(match &live {
            Description::Classic { .. } => "classic group compared",
            Description::Consumer { members, .. } if members.iter().any(|one| one.is_classic()) => {
                "mixed group compared"
            }
            Description::Consumer { .. } => "consumer group compared",
        });
        match settled(&mut replayed, self.now_ms) {
            Some(replayed) if replayed == live => Ok(()),
            replayed => Err(format!("a replay gives {replayed:?} instead of {live:?}")),
        }
    }

    fn post(&mut self, message: Message) {
        let mut delay_ms = self.network.random_range(0..30);
        match self.network.random_range(0..100) {
            0 if self.is_faulty() => return self.count("lost message"),
            1..4 if self.is_faulty() => delay_ms = self.network.random_range(0..TIMEOUT_MS - 2 * STEP_MS),
            _ => {}
        }
        self.sent += 1;
        self.messages.insert((self.now_ms + delay_ms, self.sent), message);
    }

    fn send(&mut self, sender: Sender, term: u64, request: Request) {
        let exchange = Box::new(Exchange { sender, request, floor: self.acknowledged });
        self.post(Message::Request { term, exchange });
    }

    fn node(&mut self, term: u64) -> Option<&mut Node> {
        std::iter::once(&mut self.owner).chain(self.stale.as_mut().map(|(node, _)| node)).find(|node| node.term == term)
    }

    fn on_request(&mut self, term: u64, token: u64, exchange: Box<Exchange>) {
        let mut request = exchange.request.clone();
        match (self.bug, &mut request) {
            (Some(InjectedBug::AbortCommits), Request::EndTransaction { is_committed, .. }) => *is_committed = true,
            (Some(bug), Request::Group { call, .. }) => match (bug, &mut **call) {
                (InjectedBug::CommitsAreNotFenced, Call::Commit(commit)) if commit.staging.is_some() => {
                    commit.member = Membership { generation: -1, ..Membership::default() };
                }
                (InjectedBug::RevocationIsNotAwaited, Call::ConsumerHeartbeat(heartbeat)) => {
                    heartbeat.owned = Some(BTreeSet::new());
                }
                _ => {}
            },
            _ => {}
        }
        let is_stale = term != self.owner.term;
        let Some(node) = self.node(term) else {
            return self.post(Message::Reply { exchange, reply: Err(GroupError::NotCoordinator) });
        };
        node.outcomes += u64::from(matches!(request, Request::EndTransaction { .. }));
        node.waiting.insert(token, exchange);
        if is_stale {
            self.count("stale coordinator asked");
        }
        self.feed(term, Event::Request { token, request });
    }

    fn feed(&mut self, term: u64, event: Event) {
        let (now, mut out) = (now(self.now_ms), Vec::new());
        if let Some(node) = self.node(term) {
            node.coordinator.on_event(now, event, &mut out);
        }
        self.perform(term, out);
    }

    fn perform(&mut self, term: u64, effects: Vec<Effect>) {
        for effect in effects {
            let durable_at = self.now_ms + self.network.random_range(0..40);
            let Some(node) = self.node(term) else { return };
            match effect {
                Effect::Append { batch, records } => {
                    node.writing.push_back((durable_at, batch, records));
                    if self.bug == Some(InjectedBug::RepliesBeforeDurable) {
                        self.feed(term, Event::Durable { batch });
                    }
                }
                Effect::Reply { token, reply } => {
                    let exchange = node.waiting.remove(&token).expect("every request is answered once");
                    self.post(Message::Reply { exchange, reply });
                }
            }
        }
    }

    fn run_nodes(&mut self) {
        let (now_ms, owner) = (self.now_ms, self.owner.term);
        if self.stale.as_ref().is_some_and(|(_, until)| *until <= now_ms) {
            self.end_stale();
        }
        for term in [Some(owner), self.stale.as_ref().map(|(node, _)| node.term)].into_iter().flatten() {
            let may_write = term == owner || self.bug == Some(InjectedBug::StaleCoordinatorWrites);
            while let Some((_, batch, records)) =
                self.node(term).and_then(|node| node.writing.pop_front_if(|(at, ..)| may_write && *at <= now_ms))
            {
                self.log.extend(records);
                self.feed(term, Event::Durable { batch });
            }
            if self.node(term).and_then(|node| node.coordinator.next_tick()).is_some_and(|at| at <= now_ms) {
                self.feed(term, Event::Tick);
            }
        }
    }

    /// Returns the coordinator that somebody finds now, which may still be the stale one.
    fn find_coordinator(&mut self) -> u64 {
        self.stale.as_ref().filter(|_| self.network.random_bool(0.5)).map_or(self.owner.term, |(node, _)| node.term)
    }

    fn run_clients(&mut self) {
        let now_ms = self.now_ms;
        for index in 0..CLIENTS {
            let Some((number, mut call)) = self.clients[index].poll(now_ms, &mut self.workload) else { continue };
            let term = self.find_coordinator();
            if let Call::Commit(commit) = &mut call
                && let Some(staging) = &mut commit.staging
            {
                staging.outcomes = self.node(term).map_or(0, |node| node.outcomes);
                let offsets = commit.offsets.iter().map(|(partition, one)| (partition.index, one.offset)).collect();
                let transaction = Transaction { offsets, is_committed: false, end_at: now_ms + TIMEOUT_MS };
                self.transactions.insert(staging.producer_id, transaction);
            }
            self.send(Sender::Client(index, number), term, to_group(call));
        }
        let due = self.transactions.iter_mut().filter(|(_, transaction)| transaction.end_at <= now_ms);
        let ending = due.map(|(producer_id, transaction)| {
            transaction.end_at = now_ms + TIMEOUT_MS;
            (*producer_id, transaction.is_committed)
        });
        for (producer_id, is_committed) in ending.collect::<Vec<_>>() {
            let term = self.find_coordinator();
            self.send(Sender::Transaction(producer_id), term, Request::EndTransaction { producer_id, is_committed });
        }
        if self.workload.random_ratio(1, 4) {
            let term = self.find_coordinator();
            self.send(Sender::Observer, term, to_group(Call::Fetch { member: None, partitions: None }));
        }
    }

    fn acknowledge(&mut self, offsets: impl IntoIterator<Item = (i32, i64)>) {
        for (partition, offset) in offsets {
            let acknowledged = &mut self.acknowledged[partition as usize];
            *acknowledged = offset.max(*acknowledged);
        }
    }

    fn on_reply(&mut self, exchange: &Exchange, reply: Reply) -> Result<(), String> {
        if let Ok(Answer::Offsets(offsets)) = &reply {
            for fetched in offsets {
                let (index, committed) = (fetched.partition.index, fetched.committed.clone().unwrap_or_default());
                let floor = exchange.floor[index as usize];
                if committed.offset < floor {
                    return Err(format!("the offset of partition {index} went from {floor} to {}", committed.offset));
                }
                if committed.metadata.parse().is_ok_and(|producer| !self.committed_transactions.contains(&producer)) {
                    return Err(format!("partition {index} has an offset of a transaction that did not commit"));
                }
            }
        }
        match exchange.sender {
            Sender::Observer => {}
            Sender::Transaction(producer_id) => {
                let ended = reply.ok().and_then(|_| self.transactions.remove(&producer_id));
                if let Some(transaction) = ended.filter(|transaction| transaction.is_committed) {
                    self.count("transaction committed");
                    self.acknowledge(transaction.offsets);
                }
            }
            Sender::Client(index, number) => {
                if let (Ok(_), Request::Group { call, .. }) = (&reply, &exchange.request)
                    && let Call::Commit(commit) = &**call
                {
                    match commit.staging {
                        None => self.acknowledge(commit.offsets.iter().map(|(at, one)| (at.index, one.offset))),
                        // A client that has timed out or died cannot commit any more.
                        Some(staging) if self.clients[index].awaits(number, self.now_ms) => {
                            self.decide(staging.producer_id);
                        }
                        Some(_) => {}
                    }
                }
                if self.clients[index].on_reply(number, reply, self.now_ms)? {
                    self.count("client fenced");
                }
            }
        }
        Ok(())
    }

    fn decide(&mut self, producer_id: i64) {
        let Some(transaction) = self.transactions.get_mut(&producer_id) else { return };
        transaction.is_committed = self.workload.random_bool(0.8);
        transaction.end_at = self.now_ms + self.workload.random_range(0..200);
        if transaction.is_committed {
            self.committed_transactions.insert(producer_id);
        }
    }
}
