//! Simulates whole transactions between a coordinator, two topics and a subscription. All of them crash or change their
//! owner, and their messages are lost, delayed or duplicated. A reader must see either all of a transaction or none of
//! it.
//!
//! One seed determines everything, so a failure is reproduced by passing its seed to [`play`].
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use pulsar_proto::transaction::Role;
use transactions::buffer::EndAction;
use transactions::coordinator::{self, Caller, Effect, Event, Participant, Record, Request, RequestId, Status, Step};
use transactions::pending_acks::{self, Acks, EntryPart};
use transactions::{Buffer, Coordinator, Outcome, PendingAcks, Position, TxnId};

const TOPICS: usize = 2;
const TTL_MS: u64 = 20_000;
/// Timeout of every fifth transaction, which makes it expire while its client is still working.
const SHORT_TTL_MS: u64 = 1000;

/// Bugs that a driver could have. The simulation must detect each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    /// The coordinator is told that a record is durable as soon as it is sent.
    CommitBeforeDurable,
    /// The subscription is never notified of the end of a transaction.
    EndNotToldToAll,
    /// A topic aborts by its own clock, whatever the coordinator has decided.
    TimeOutBesideCommit,
    /// The subscription does not read its log after a crash.
    AcksNotRecovered,
}

/// A xorshift random generator, which is good enough for choosing the next event.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }

    fn one_in(&mut self, chances: usize) -> bool {
        self.below(chances) == 0
    }
}

/// A durable log and the writes in flight to it.
struct Log<R> {
    entries: Vec<R>,
    in_flight: VecDeque<R>,
}

impl<R> Default for Log<R> {
    fn default() -> Self {
        Log { entries: Vec::new(), in_flight: VecDeque::new() }
    }
}

impl<R: Clone> Log<R> {
    fn write_one(&mut self) -> Option<(Position, R)> {
        let entry = self.in_flight.pop_front()?;
        self.entries.push(entry.clone());
        Some((Position::new(0, self.entries.len() as i64 - 1), entry))
    }

    /// Simulates a crash, in which some of the writes in flight become durable without being confirmed.
    fn crash(&mut self, rng: &mut XorShift) {
        for _ in 0..rng.below(self.in_flight.len() + 1) {
            self.write_one();
        }
        self.in_flight.clear();
    }

    fn read(&self) -> impl Iterator<Item = (Position, R)> {
        self.entries.iter().enumerate().map(|(at, entry)| (Position::new(0, at as i64), entry.clone()))
    }
}

#[derive(Default)]
struct Topic {
    buffer: Buffer,
    log: Log<Role>,
    /// The coordinator's commands that are waiting for their marker to be written.
    asked: Vec<EndCommand>,
}

#[derive(Default)]
struct Subscription {
    acks: PendingAcks,
    log: Log<pending_acks::Record>,
    asked: Vec<EndCommand>,
    /// The acknowledged entries, with the transaction that acknowledged each.
    cursor: BTreeMap<i64, TxnId>,
    next_entry: i64,
}

impl Subscription {
    fn apply(&mut self, id: TxnId, released: &pending_acks::ReleasedAcks) {
        for (at, _) in &released.individual {
            let by = self.cursor.entry(at.entry).or_insert(id);
            assert_eq!(*by, id, "two transactions have acknowledged {at}");
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct EndCommand {
    id: TxnId,
    participant: Participant,
    outcome: Outcome,
    oldest: u64,
}

/// What a client knows of its transaction.
#[derive(Default)]
struct Client {
    id: Option<TxnId>,
    joined: BTreeSet<Participant>,
    /// Number of sends and acknowledgements in flight. The client does not end the transaction until they are answered.
    open_calls: usize,
    /// Set after a failure, when the client can only abort.
    must_abort: bool,
    has_ended: bool,
    messages: [usize; TOPICS],
    acked: BTreeSet<i64>,
}

struct Simulation {
    injected_bug: Option<InjectedBug>,
    rng: XorShift,
    now_ms: u64,
    coordinator: Coordinator,
    /// A previous coordinator whose broker has lost the log to another broker and does not know it yet.
    former: Option<Coordinator>,
    log: Log<Record>,
    topics: [Topic; TOPICS],
    subscription: Subscription,
    /// Commands in flight from the coordinator to the participants. `answers` holds their responses.
    commands: Vec<EndCommand>,
    answers: Vec<(TxnId, Participant, bool)>,
    clients: BTreeMap<u64, Client>,
    requests: BTreeMap<RequestId, (u64, Request)>,
    next: u64,
}

fn topic(index: usize) -> Participant {
    Participant::Topic(index.to_string().into())
}

fn subscription() -> Participant {
    Participant::Subscription { topic: Arc::from("in"), name: Arc::from("s") }
}

impl Simulation {
    fn ask(&mut self, client: u64, what: Request) {
        self.next += 1;
        let request = RequestId(self.next);
        self.requests.insert(request, (client, what.clone()));
        self.coordinator_event(Event::Requested { request, what });
    }

    fn coordinator_event(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.coordinator.on_event(self.now_ms, event, &mut effects);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Write(record) if self.injected_bug == Some(InjectedBug::CommitBeforeDurable) => {
                    self.log.in_flight.push_back(record);
                    self.coordinator_event(Event::Written(Position::new(0, 0)));
                }
                Effect::Notify { id, participant, .. }
                    if self.injected_bug == Some(InjectedBug::EndNotToldToAll) && participant == subscription() =>
                {
                    self.answers.push((id, participant, true));
                }
                Effect::Write(record) => self.log.in_flight.push_back(record),
                Effect::Notify { id, participant, outcome, oldest } => {
                    assert_eq!(self.decided(id), Some(outcome), "the end of {id} is sent before it is durable");
                    self.commands.push(EndCommand { id, participant, outcome, oldest });
                }
                Effect::Answer { request, result } => self.answer(request, result),
                Effect::Forget(_) => {}
            }
        }
    }

    /// The first decision in the log is the one that counts.
    fn decided(&self, id: TxnId) -> Option<Outcome> {
        self.log.entries.iter().find_map(|record| match record.what {
            Step::ChangeStatus { to: Status::Committing, .. } if record.id == id => Some(Outcome::Committed),
            Step::ChangeStatus { to: Status::Aborting, .. } if record.id == id => Some(Outcome::Aborted),
            _ => None,
        })
    }

    fn answer(&mut self, request: RequestId, result: Result<TxnId, coordinator::CoordinatorRefusal>) {
        let Some((number, what)) = self.requests.remove(&request) else { return };
        let client = self.clients.get_mut(&number).unwrap();
        match (what, result) {
            (Request::Begin { .. }, Ok(id)) => {
                client.id = Some(id);
                let same = self.clients.values().filter(|client| client.id == Some(id)).count();
                assert_eq!(same, 1, "{id} was given out twice");
            }
            (Request::Join { participants, .. }, Ok(_)) => client.joined.extend(participants),
            (Request::End { outcome, .. }, Ok(id)) => {
                assert_eq!(self.decided(id), Some(outcome), "the client receives a different outcome for {id}");
                self.check_end(number, outcome);
            }
            (_, Err(_)) => client.must_abort = true,
        }
    }

    /// Checks that all of the client's confirmed sends and acknowledgements took effect if it committed, and none if it
    /// aborted.
    fn check_end(&self, number: u64, outcome: Outcome) {
        let client = &self.clients[&number];
        let Some(id) = client.id else { return };
        for (index, sent) in client.messages.iter().enumerate() {
            let seen = self.seen(index).filter(|seen| *seen == id).count();
            match outcome {
                Outcome::Committed => {
                    let log = &self.topics[index].log.entries;
                    let held_up = self.topics[index].buffer.first_open().is_some();
                    let is_there = log.iter().filter(|role| **role == Role::Message(id)).count() >= *sent;
                    assert!(is_there && (held_up || seen >= *sent), "{id} lost messages in topic {index}");
                }
                Outcome::Aborted => assert_eq!(seen, 0, "{id} was aborted, and is seen in topic {index}"),
            }
        }
        for entry in &client.acked {
            let is_acked = self.subscription.cursor.get(entry) == Some(&id);
            assert_eq!(is_acked, outcome == Outcome::Committed, "{id} ended, entry {entry}");
        }
    }

    /// Returns the transaction id of each message that a reader of the topic sees.
    fn seen(&self, index: usize) -> impl Iterator<Item = TxnId> {
        let Topic { buffer, log, .. } = &self.topics[index];
        let end = buffer.first_open().map_or(log.entries.len(), |first| first.entry as usize);
        log.entries[..end].iter().filter_map(move |role| match role {
            Role::Message(id) if !buffer.is_aborted(*id) => Some(*id),
            _ => None,
        })
    }

    fn client_step(&mut self) {
        let number = self.rng.below(self.clients.len() + 1) as u64;
        if number == self.clients.len() as u64 {
            self.clients.insert(number, Client::default());
            let ttl_ms = if number % 5 == 3 { SHORT_TTL_MS } else { TTL_MS };
            return self.ask(number, Request::Begin { ttl_ms, owner: None });
        }
        let choice = self.rng.below(8);
        let client = self.clients.get_mut(&number).unwrap();
        let Some(id) = client.id.filter(|_| !client.has_ended) else { return };
        let participant = if choice % 3 < TOPICS { topic(choice % 3) } else { subscription() };
        if choice < 6 && !client.joined.contains(&participant) {
            return self
                .ask(number, Request::Join { id, caller: Caller::Unrestricted, participants: vec![participant] });
        }
        match choice {
            0..6 if choice % 3 < TOPICS => {
                let topic = &mut self.topics[choice % 3];
                match topic.buffer.admit(id) {
                    Ok(()) => {
                        topic.log.in_flight.push_back(Role::Message(id));
                        client.open_calls += 1;
                    }
                    Err(_) => client.must_abort = true,
                }
            }
            0..6 => {
                let Subscription { acks, log, cursor, next_entry, .. } = &mut self.subscription;
                *next_entry += i64::from(choice > 3);
                let ack = Acks::Individual(vec![(Position::new(9, *next_entry), EntryPart::Whole)]);
                match acks.acknowledge(id, ack, |at| cursor.contains_key(&at.entry).then_some(EntryPart::Whole)) {
                    Ok(record) => {
                        log.in_flight.push_back(record);
                        client.open_calls += 1;
                    }
                    Err(_) => client.must_abort = true,
                }
            }
            _ if client.open_calls > 0 => {}
            _ => {
                let outcome = if client.must_abort || choice == 7 { Outcome::Aborted } else { Outcome::Committed };
                client.has_ended = true;
                self.ask(number, Request::End { id, caller: Caller::Unrestricted, outcome });
            }
        }
    }

    fn client_of(&mut self, id: TxnId) -> Option<&mut Client> {
        self.clients.values_mut().find(|client| client.id == Some(id))
    }

    fn write_topic(&mut self, index: usize) {
        let topic = &mut self.topics[index];
        let Some((at, role)) = topic.log.write_one() else { return };
        topic.buffer.stored(role, at);
        match role {
            Role::Message(id) => {
                let client = self.client_of(id).unwrap();
                client.open_calls -= 1;
                client.messages[index] += 1;
            }
            Role::Marker(id, _) => {
                let commands = topic.asked.extract_if(.., |command| command.id == id);
                self.answers.extend(commands.map(|command| (command.id, command.participant, true)));
            }
        }
        self.abort_orphaned(index);
    }

    /// Aborts the transactions that the coordinator no longer tracks, as a topic does by itself.
    fn abort_orphaned(&mut self, index: usize) {
        let topic = &mut self.topics[index];
        while let Some(id) = topic.buffer.next_orphan() {
            assert_eq!(topic.buffer.end(id, Outcome::Aborted, None), EndAction::Write);
            topic.log.in_flight.push_back(Role::Marker(id, Outcome::Aborted));
        }
    }

    fn write_acks(&mut self) {
        let Some((at, record)) = self.subscription.log.write_one() else { return };
        match record {
            pending_acks::Record::Ack { id, acks } => {
                self.subscription.acks.recorded(id, at);
                let client = self.client_of(id).unwrap();
                client.open_calls -= 1;
                if let Acks::Individual(all) = acks {
                    client.acked.extend(all.iter().map(|(at, _)| at.entry));
                }
            }
            pending_acks::Record::End { id, outcome, .. } => {
                let released = self.subscription.acks.ended(id, outcome);
                if outcome == Outcome::Committed {
                    self.subscription.apply(id, &released);
                    self.subscription.acks.applied(id);
                }
                let commands = self.subscription.asked.extract_if(.., |command| command.id == id);
                self.answers.extend(commands.map(|command| (command.id, command.participant, true)));
            }
        }
    }

    fn deliver(&mut self, command: EndCommand) {
        let oldest = Some(command.oldest);
        let index = (0..TOPICS).find(|index| topic(*index) == command.participant);
        let is_done = match index {
            Some(index) => {
                let topic = &mut self.topics[index];
                match topic.buffer.end(command.id, command.outcome, oldest) {
                    EndAction::Write => {
                        topic.log.in_flight.push_back(Role::Marker(command.id, command.outcome));
                        false
                    }
                    EndAction::Wait => false,
                    EndAction::Done => true,
                    EndAction::Contradicts => panic!("topic {index} has another end of {}", command.id),
                }
            }
            None => match self.subscription.acks.end(command.id, command.outcome, oldest) {
                pending_acks::EndAction::Write(records) => {
                    self.subscription.log.in_flight.extend(records);
                    false
                }
                pending_acks::EndAction::Wait => false,
                pending_acks::EndAction::Done => true,
                pending_acks::EndAction::Contradicts => panic!("the subscription has another end of {}", command.id),
            },
        };
        match (is_done, index) {
            (true, _) => self.answers.push((command.id, command.participant, true)),
            (false, Some(index)) => self.topics[index].asked.push(command),
            (false, None) => self.subscription.asked.push(command),
        }
    }

    fn crash(&mut self) {
        match self.rng.below(TOPICS + 2) {
            index if index < TOPICS => {
                let topic = &mut self.topics[index];
                let lost: Vec<Role> = topic.log.in_flight.iter().copied().collect();
                topic.log.crash(&mut self.rng);
                topic.buffer = Buffer::default();
                for (at, role) in topic.log.read() {
                    topic.buffer.stored(role, at);
                }
                let asked = std::mem::take(&mut topic.asked);
                self.answers.extend(asked.into_iter().map(|command| (command.id, command.participant, false)));
                for role in lost {
                    if let Role::Message(id) = role {
                        self.fail_call(id);
                    }
                }
            }
            TOPICS => {
                let subscription = &mut self.subscription;
                let lost: Vec<_> = subscription.log.in_flight.iter().cloned().collect();
                subscription.log.crash(&mut self.rng);
                subscription.acks = PendingAcks::default();
                let is_read = self.injected_bug != Some(InjectedBug::AcksNotRecovered);
                for (at, record) in subscription.log.read().filter(|_| is_read).collect::<Vec<_>>() {
                    let (pending_acks::Record::Ack { id, .. } | pending_acks::Record::End { id, .. }) = record;
                    let released = subscription.acks.replay(record, at);
                    subscription.apply(id, &released);
                    subscription.acks.applied(id);
                }
                let asked = std::mem::take(&mut subscription.asked);
                self.answers.extend(asked.into_iter().map(|command| (command.id, command.participant, false)));
                for record in lost {
                    if let pending_acks::Record::Ack { id, .. } = record {
                        self.fail_call(id);
                    }
                }
            }
            _ => {
                self.log.crash(&mut self.rng);
                let requests = std::mem::take(&mut self.requests);
                for (number, _) in requests.into_values() {
                    self.clients.get_mut(&number).unwrap().must_abort = true;
                }
                self.answers.clear();
                let former = std::mem::replace(&mut self.coordinator, Coordinator::new(0, None, None));
                self.former = self.rng.one_in(2).then_some(former);
                for (at, record) in self.log.read() {
                    self.coordinator.replay(record, at);
                }
                let mut effects = Vec::new();
                self.coordinator.recovered(self.now_ms, &mut effects);
                self.perform(effects);
            }
        }
    }

    /// Fails one of the client's calls with an unknown outcome, so that it must abort.
    fn fail_call(&mut self, id: TxnId) {
        if let Some(client) = self.client_of(id) {
            client.open_calls -= 1;
            client.must_abort = true;
        }
    }

    fn network(&mut self) {
        if !self.commands.is_empty() {
            let at = self.rng.below(self.commands.len());
            match self.rng.below(6) {
                0 => {
                    let lost = self.commands.swap_remove(at);
                    self.answers.push((lost.id, lost.participant, false));
                }
                1 => self.deliver(self.commands[at].clone()),
                _ => {
                    let command = self.commands.swap_remove(at);
                    self.deliver(command);
                }
            }
        }
        if !self.answers.is_empty() {
            let at = self.rng.below(self.answers.len());
            let (id, participant, knows) = self.answers.swap_remove(at);
            let succeeded = knows && !self.rng.one_in(8);
            self.coordinator_event(Event::Notified { id, participant, succeeded });
        }
    }

    fn step(&mut self) {
        match self.rng.below(16) {
            0..5 => self.client_step(),
            5..8 => {
                if let Some((at, _)) = self.log.write_one() {
                    self.coordinator_event(Event::Written(at));
                }
            }
            choice @ 8..10 => self.write_topic(choice - 8),
            10 => self.write_acks(),
            11..14 => self.network(),
            14 => {
                self.now_ms += 100;
                if self.injected_bug == Some(InjectedBug::TimeOutBesideCommit) {
                    self.time_out_in_topic();
                }
                if self.now_ms.is_multiple_of(500) {
                    self.send_low_watermark();
                }
                self.coordinator_event(Event::Tick);
                if self.rng.one_in(3) {
                    self.run_former_coordinator();
                }
            }
            _ if self.rng.one_in(10) => self.crash(),
            _ => {}
        }
    }

    /// Lets the previous coordinator keep timing out transactions and resending their ends. Its log is fenced, and no
    /// response reaches it.
    fn run_former_coordinator(&mut self) {
        let Some(former) = &mut self.former else { return };
        let mut effects = Vec::new();
        let active: Vec<_> = former.active().map(|one| (one.id, one.participants.clone())).collect();
        for (id, participants) in active {
            for participant in participants {
                former.on_event(self.now_ms, Event::Notified { id, participant, succeeded: false }, &mut effects);
            }
        }
        former.on_event(self.now_ms, Event::Tick, &mut effects);
        effects.retain(|effect| !matches!(effect, Effect::Write(_)));
        self.perform(effects);
    }

    /// Sends the coordinator's low watermark to the participants, as a broker does periodically, to abort work that
    /// arrived after its transaction ended.
    fn send_low_watermark(&mut self) {
        let oldest = self.coordinator.oldest();
        for index in 0..TOPICS {
            self.topics[index].buffer.advance_low_water_mark(0, oldest);
            self.topics[index].buffer.caught_up();
            self.abort_orphaned(index);
        }
        let Subscription { acks, log, .. } = &mut self.subscription;
        acks.advance_low_water_mark(0, oldest);
        while let Some(id) = acks.next_orphan()
            && let pending_acks::EndAction::Write(records) = acks.end(id, Outcome::Aborted, None)
        {
            log.in_flight.extend(records);
        }
    }

    fn time_out_in_topic(&mut self) {
        let topic = &mut self.topics[0];
        for late in self.coordinator.active().filter(|one| one.opened_ms + one.ttl_ms <= self.now_ms) {
            if topic.buffer.is_open(late.id) && topic.buffer.end(late.id, Outcome::Aborted, None) == EndAction::Write {
                topic.log.in_flight.push_back(Role::Marker(late.id, Outcome::Aborted));
            }
        }
    }

    fn check(&self) {
        for index in 0..TOPICS {
            for id in self.seen(index) {
                assert_eq!(self.decided(id), Some(Outcome::Committed), "{id} is seen in topic {index}");
            }
        }
    }

    /// Runs without faults until all transactions have ended.
    fn heal(&mut self) {
        for _ in 0..2000 {
            self.send_low_watermark();
            self.now_ms += 100;
            self.coordinator_event(Event::Tick);
            while let Some((at, _)) = self.log.write_one() {
                self.coordinator_event(Event::Written(at));
            }
            for command in std::mem::take(&mut self.commands) {
                self.deliver(command);
            }
            for index in 0..TOPICS {
                while !self.topics[index].log.in_flight.is_empty() {
                    self.write_topic(index);
                }
            }
            while !self.subscription.log.in_flight.is_empty() {
                self.write_acks();
            }
            for (id, participant, succeeded) in std::mem::take(&mut self.answers) {
                self.coordinator_event(Event::Notified { id, participant, succeeded });
            }
        }
        assert_eq!(self.coordinator.active().count(), 0, "a transaction goes on for ever");
    }
}

/// Runs one history, and returns the numbers of non-empty transactions that were committed and aborted.
fn play(seed: u64, injected_bug: Option<InjectedBug>) -> (usize, usize) {
    println!("seed {seed}");
    let mut simulation = Simulation {
        injected_bug,
        rng: XorShift(seed | 1),
        now_ms: 0,
        coordinator: Coordinator::new(0, None, None),
        former: None,
        log: Log::default(),
        topics: Default::default(),
        subscription: Subscription::default(),
        commands: Vec::new(),
        answers: Vec::new(),
        clients: BTreeMap::new(),
        requests: BTreeMap::new(),
        next: 0,
    };
    for _ in 0..600 {
        simulation.step();
        simulation.check();
    }
    simulation.heal();
    simulation.check();
    let mut ended = (0, 0);
    for (number, client) in &simulation.clients {
        let Some(id) = client.id else { continue };
        let outcome = simulation.decided(id).expect("all are over");
        simulation.check_end(*number, outcome);
        if client.messages.iter().sum::<usize>() + client.acked.len() > 0 {
            match outcome {
                Outcome::Committed => ended.0 += 1,
                Outcome::Aborted => ended.1 += 1,
            }
        }
    }
    for topic in &simulation.topics {
        assert_eq!(topic.buffer.first_open(), None, "readers wait for ever");
    }
    assert!(simulation.subscription.acks.is_empty(), "messages are held for ever");
    ended
}

#[test]
fn all_or_nothing() {
    let (committed, aborted) =
        (0..500).map(|seed| play(seed * 7919 + 1, None)).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    assert!(committed > 500 && aborted > 500, "{committed} committed, {aborted} aborted");
}

#[test]
fn injected_bugs_are_found() {
    for (mistake, finding) in [
        (InjectedBug::CommitBeforeDurable, "is sent before it is durable"),
        (InjectedBug::EndNotToldToAll, "ended, entry"),
        (InjectedBug::TimeOutBesideCommit, "has another end"),
        (InjectedBug::AcksNotRecovered, "ended, entry"),
    ] {
        let mut failures =
            (0..2000).filter_map(|seed| std::panic::catch_unwind(|| play(seed * 7919 + 1, Some(mistake))).err());
        assert!(
            failures.any(|failure| failure.downcast_ref::<String>().is_some_and(|text| text.contains(finding))),
            "{mistake:?}"
        );
    }
}
