//! Seeded histories: producers that share transactional ids, a log that loses its unconfirmed tail in crashes, lost
//! answers, late requests, and deliveries that fail or arrive long after their coordinator has died.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::Stored;

const TIMEOUT_MS: u32 = 3000;

/// Identifies a request: the client, and how many requests it has sent.
type Reply = (usize, u64);

#[derive(Default)]
struct Client {
    producer: Option<Producer>,
    /// The request that it repeats until it is answered.
    pending: Option<Action>,
    sent: u64,
    added: Vec<Participant>,
    /// The transaction under which it has written since its last one ended.
    written: Option<TransactionId>,
}

/// What a run has exercised.
#[derive(Default)]
struct Seen {
    commits: u64,
    fenced: u64,
    crashes_while_ending: u64,
}

struct World {
    random: StdRng,
    now_ms: u64,
    coordinator: Coordinator<Reply>,
    stored: Stored,
    /// The records that are not durable yet, and how many of this coordinator's are.
    unconfirmed: Vec<Record>,
    confirmed: u64,
    /// The deliveries under way, each with whether its coordinator is still running.
    deliveries: Vec<(Effect<Reply>, bool)>,
    clients: Vec<Client>,
    /// Copies of the requests of epochs that have ended.
    late: Vec<(usize, Action)>,
    /// The participants at which each transaction has messages and no outcome.
    open: BTreeSet<(TransactionId, Participant)>,
    outcomes: BTreeMap<TransactionId, Outcome>,
    /// The client that got each producer id and epoch.
    epochs: BTreeMap<(i64, i16), usize>,
    seen: Seen,
}

fn recover(stored: &Stored, out: &mut Vec<Effect<Reply>>) -> Coordinator<Reply> {
    let counter = stored.counter.unwrap_or(Counter { number: 0, reserved: 0 });
    let limits = TimeLimits { max_timeout_ms: TIMEOUT_MS, expiration_ms: Some(20_000) };
    Coordinator::new(counter, stored.ids.clone(), limits, out)
}

impl World {
    fn new(seed: u64, seen: Seen) -> World {
        World {
            random: StdRng::seed_from_u64(seed),
            now_ms: 0,
            coordinator: recover(&Stored::default(), &mut Vec::new()),
            stored: Stored::default(),
            unconfirmed: Vec::new(),
            confirmed: 0,
            deliveries: Vec::new(),
            clients: (0..5).map(|_| Client::default()).collect(),
            late: Vec::new(),
            open: BTreeSet::new(),
            outcomes: BTreeMap::new(),
            epochs: BTreeMap::new(),
            seen,
        }
    }

    fn step(&mut self) {
        match self.random.random_range(0..100) {
            0..2 if !self.late.is_empty() => {
                let (index, action) = self.late.swap_remove(self.random.random_range(0..self.late.len()));
                let request = Request { id: (index % 4).to_string().into(), caller: Caller::default(), action };
                self.feed(Event::Requested(request, (index, 0)));
            }
            0..45 => self.send(),
            45..70 => {
                let count = self.random.random_range(0..=self.unconfirmed.len());
                self.confirm(count);
            }
            70..90 => self.deliver(0.8),
            90..98 => {
                let time_ms = if self.random.random_bool(0.02) { 30_000 } else { 200 };
                self.wait(time_ms);
            }
            _ => self.crash(),
        }
    }

    fn send(&mut self) {
        let index = self.random.random_range(0..self.clients.len());
        let (choice, topic) = (self.random.random_range(0..20), self.random.random_range(0..3u8));
        let client = &mut self.clients[index];
        let action = client.pending.get_or_insert_with(|| match (client.producer, client.added.last(), choice) {
            (was @ None, ..) | (was, _, 0) => Action::Init { timeout_ms: TIMEOUT_MS, was },
            (Some(producer), None, _) | (Some(producer), _, 1..5) => {
                Action::Add { producer, participants: vec![Participant::Messages(topic.to_string().into())] }
            }
            (Some(producer), Some(added), 5..12) => Action::Verify { producer, participant: added.clone() },
            (Some(producer), _, 12..14) if index < 2 => Action::EndEpoch { producer, outcome: Outcome::Aborted },
            (Some(producer), ..) if index < 2 => Action::EndEpoch { producer, outcome: Outcome::Committed },
            (Some(producer), _, 12..14) => Action::End { producer, outcome: Outcome::Aborted },
            (Some(producer), ..) => Action::End { producer, outcome: Outcome::Committed },
        });
        // The last client shares its id with the first.
        let request = Request { id: (index % 4).to_string().into(), caller: Caller::default(), action: action.clone() };
        client.sent += 1;
        let reply = (index, client.sent);
        self.feed(Event::Requested(request, reply));
    }

    fn store(&mut self, count: usize) {
        for record in self.unconfirmed.drain(..count) {
            let (key, value) = record.encode();
            self.stored.apply(Record::decode(&key, value.as_deref()).unwrap().unwrap());
        }
    }

    fn confirm(&mut self, count: usize) {
        self.store(count);
        self.confirmed += count as u64;
        self.feed(Event::Durable(self.confirmed));
    }

    fn wait(&mut self, time_ms: u64) {
        self.now_ms += time_ms;
        self.feed(Event::Tick);
    }

    fn crash(&mut self) {
        let kept = self.random.random_range(0..=self.unconfirmed.len());
        self.store(kept);
        (self.unconfirmed, self.confirmed) = (Vec::new(), 0);
        self.seen.crashes_while_ending += u64::from(!self.deliveries.is_empty());
        self.deliveries.iter_mut().for_each(|(_, is_current)| *is_current = false);
        let mut effects = Vec::new();
        self.coordinator = recover(&self.stored, &mut effects);
        self.perform(effects);
    }

    fn deliver(&mut self, success: f64) {
        if self.deliveries.is_empty() {
            return;
        }
        let (effect, is_current) = self.deliveries.swap_remove(self.random.random_range(0..self.deliveries.len()));
        let Effect::Deliver { id, participant, transaction, outcome, oldest, .. } = effect else { unreachable!() };
        let succeeded = self.random.random_bool(success);
        if succeeded || self.random.random_bool(0.5) {
            assert_eq!(*self.outcomes.entry(transaction).or_insert(outcome), outcome, "{transaction:?}");
            self.open.remove(&(transaction, participant.clone()));
            // A topic aborts what is open below the oldest transaction.
            assert!(self.open.iter().all(|(open, _)| open.sequence >= oldest), "{oldest} {:?}", self.open);
        }
        if is_current {
            self.feed(Event::Delivered { id, participant, succeeded });
        }
    }

    fn feed(&mut self, event: Event<Reply>) {
        let mut effects = Vec::new();
        self.coordinator.on_event(self.now_ms, event, &mut effects);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<Effect<Reply>>) {
        for effect in effects {
            match effect {
                Effect::Write(record) => self.unconfirmed.push(record),
                Effect::Deliver { .. } => self.deliveries.push((effect, true)),
                Effect::Answer((index, sent), result) => {
                    if sent == self.clients[index].sent && self.random.random_bool(0.9) {
                        self.answer(index, result);
                    }
                }
            }
        }
    }

    fn answer(&mut self, index: usize, result: Result<Granted, Refusal>) {
        let client = &mut self.clients[index];
        match (client.pending.take().unwrap(), result) {
            (action, Err(Refusal::Busy)) => client.pending = Some(action),
            (_, Err(Refusal::Fenced | Refusal::UnknownProducer)) => {
                self.seen.fenced += 1;
                *client = Client { sent: client.sent, ..Client::default() };
            }
            (action, Err(refusal)) => panic!("{action:?} is refused: {refusal}"),
            (Action::Init { .. }, Ok(Granted { producer, .. })) => {
                assert_eq!(self.epochs.insert((producer.id, producer.epoch), index), None, "{producer:?}");
                *client = Client { sent: client.sent, producer: Some(producer), ..Client::default() };
            }
            (Action::Add { participants, .. }, Ok(_)) => client.added.extend(participants),
            (Action::Verify { participant, .. }, Ok(Granted { transaction, .. })) => {
                let transaction = transaction.unwrap();
                assert!(!self.outcomes.contains_key(&transaction), "{transaction:?} is used after its end");
                assert_eq!(*client.written.get_or_insert(transaction), transaction, "a transaction has one id");
                self.open.insert((transaction, participant));
            }
            (action @ (Action::End { outcome, .. } | Action::EndEpoch { outcome, .. }), Ok(granted)) => {
                if let Action::EndEpoch { producer, .. } = action {
                    assert_eq!(self.epochs.insert((granted.producer.id, granted.producer.epoch), index), None);
                    let add = Action::Add { producer, participants: client.added.clone() };
                    self.late.extend([(index, add), (index, action)]);
                    client.producer = Some(granted.producer);
                }
                client.added.clear();
                if let Some(written) = client.written.take() {
                    assert_eq!(self.outcomes.get(&written), Some(&outcome));
                    assert!(self.open.iter().all(|(open, _)| *open != written), "all participants have the outcome");
                    self.seen.commits += u64::from(outcome == Outcome::Committed);
                }
            }
        }
    }
}

#[test]
fn transactions_are_atomic_and_end_even_without_their_producers() {
    let mut seen = Seen::default();
    for seed in 0..150 {
        let mut world = World::new(seed, seen);
        (0..1500).for_each(|_| world.step());
        for _ in 0..100 {
            world.wait(1000);
            world.confirm(world.unconfirmed.len());
            world.deliver(1.0);
        }
        assert!(world.open.is_empty() && world.stored.ids.is_empty(), "seed {seed}: {:?}", world.stored);
        let Coordinator { bytes, timers, unfinished, deferred, .. } = &world.coordinator;
        assert_eq!((*bytes, timers.len(), unfinished.len(), deferred.len()), (0, 0, 0, 0), "seed {seed}");
        seen = world.seen;
    }
    assert!(
        seen.commits > 500 && seen.fenced > 500 && seen.crashes_while_ending > 500,
        "the histories prove too little"
    );
}
