//! Seeded histories of a session with its client, its log and two topics. Connections break, topics move and the broker
//! crashes at any step.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The number of messages in each direction.
const MESSAGES: u32 = 40;

/// The messages for the client are stored in entries of this many.
const BATCH: u32 = 3;

#[derive(Debug)]
enum Packet {
    Publish { id: u16, qos: QoS, message: u32 },
    Ack(u16),
    Rec(u16),
    Rel(u16),
    Comp(u16),
}

/// A client that follows the standard and never crashes.
#[derive(Default)]
struct Client {
    published: u32,
    /// Its messages in flight, in order: the identifier, and the message until it is received.
    sending: Vec<(u16, Option<u32>)>,
    receiving: BTreeSet<u16>,
    got: Vec<u32>,
}

struct World {
    rng: SmallRng,
    flights: Flights<u32, u32>,
    client: Client,
    up: VecDeque<Packet>,
    down: VecDeque<Packet>,
    window: usize,
    /// The flights that the client would count on this connection.
    open: BTreeSet<u16>,
    log: Vec<Change>,
    unwritten: VecDeque<Change>,
    written: u64,
    /// The topic of the client's messages, and the last sequence number of each producer.
    stored: Vec<u32>,
    producers: HashMap<u64, u32>,
    append: Option<Vec<Append<u32>>>,
    refused: BTreeSet<u32>,
    /// The feed: its next message, its acknowledged entries, and the acknowledgements that are not durable yet.
    next: u32,
    acked: BTreeSet<u32>,
    acks: VecDeque<(u32, Option<u64>)>,
    duplicates_avoided: u32,
}

fn feed() -> Feed {
    Feed { topic: TopicName::parse("t").unwrap(), group: None }
}

fn qos_of(message: u32) -> QoS {
    if message % 5 == 1 { QoS::AtLeastOnce } else { QoS::ExactlyOnce }
}

fn is_refused(message: u32) -> bool {
    message.is_multiple_of(13)
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            rng: SmallRng::seed_from_u64(seed),
            flights: Flights::new(true, seed),
            client: Client::default(),
            up: VecDeque::new(),
            down: VecDeque::new(),
            window: 0,
            open: BTreeSet::new(),
            log: Vec::new(),
            unwritten: VecDeque::new(),
            written: 0,
            stored: Vec::new(),
            producers: HashMap::new(),
            append: None,
            refused: BTreeSet::new(),
            next: 0,
            acked: BTreeSet::new(),
            acks: VecDeque::new(),
            duplicates_avoided: 0,
        };
        world.connect();
        world
    }

    fn apply(&mut self, event: Event<u32, u32>) {
        let mut effects = Vec::new();
        self.flights.on_event(event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Record(change) => self.unwritten.push_back(change),
                Effect::Append(batch) => assert!(self.append.replace(batch).is_none()),
                Effect::PubRec { id, reason } if reason.is_failure() => {
                    // The test lets a refusal arrive at once, so that it knows what the client was told.
                    let at = self.client.sending.iter().position(|(other, _)| *other == id).unwrap();
                    self.refused.extend(self.client.sending.remove(at).1);
                }
                Effect::PubRec { id, .. } => self.down.push_back(Packet::Rec(id)),
                Effect::PubComp { id, .. } => self.down.push_back(Packet::Comp(id)),
                Effect::PubRel { id, .. } => self.down.push_back(Packet::Rel(id)),
                Effect::Publish { id, qos, message, .. } => {
                    assert!(self.open.insert(id) && self.open.len() <= self.window);
                    self.down.push_back(Packet::Publish { id, qos, message });
                }
                Effect::Ack { position, request, .. } => self.acks.push_back((position.entry.0 as u32, request)),
            }
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..7) {
            0 => self.publish(),
            1 => self.client_reads(),
            2 => self.server_reads(),
            3 => self.write_log(),
            4 => self.offer(),
            5 => {
                if let Some(outcomes) = self.store(usize::MAX) {
                    self.apply(Event::Appended(outcomes));
                }
            }
            _ => {
                let Some((entry, request)) = self.acks.pop_front() else { return };
                self.acked.insert(entry);
                if let Some(request) = request.filter(|_| self.next.is_multiple_of(BATCH)) {
                    self.apply(Event::AckDurable { feed: feed(), request });
                }
            }
        }
    }

    fn publish(&mut self) {
        let client = &mut self.client;
        // Identifiers are reused as early as the standard allows.
        let free = (1..=6).find(|id| client.sending.iter().all(|(other, _)| other != id));
        if let Some(id) = free.filter(|_| client.published < MESSAGES) {
            client.sending.push((id, Some(client.published)));
            self.up.push_back(Packet::Publish { id, qos: QoS::ExactlyOnce, message: client.published });
            client.published += 1;
        }
    }

    fn client_reads(&mut self) {
        let client = &mut self.client;
        self.up.extend(match self.down.pop_front() {
            Some(Packet::Publish { id, qos: QoS::ExactlyOnce, message }) => {
                client.got.extend(client.receiving.insert(id).then_some(message));
                Some(Packet::Rec(id))
            }
            Some(Packet::Publish { id, message, .. }) => {
                client.got.push(message);
                Some(Packet::Ack(id))
            }
            Some(Packet::Rel(id)) => {
                client.receiving.remove(&id);
                Some(Packet::Comp(id))
            }
            Some(Packet::Rec(id)) => {
                client.sending.iter_mut().find(|(other, _)| *other == id).unwrap().1 = None;
                Some(Packet::Rel(id))
            }
            Some(Packet::Comp(id)) => {
                client.sending.retain(|(other, _)| *other != id);
                None
            }
            Some(Packet::Ack(_)) | None => None,
        });
    }

    fn server_reads(&mut self) {
        let Some(packet) = self.up.pop_front() else { return };
        if let Packet::Ack(id) | Packet::Comp(id) = packet {
            self.open.remove(&id);
        }
        self.apply(match packet {
            // The driver finds some refusals by itself.
            Packet::Publish { id, message, .. } if is_refused(message) && self.written.is_multiple_of(2) => {
                Event::Refused { id, reason: Reason::NOT_AUTHORIZED }
            }
            Packet::Publish { id, message, .. } => Event::Publish { id, topic: feed().topic, message },
            Packet::Ack(id) => Event::PubAck { id },
            Packet::Rec(id) => Event::PubRec { id, reason: Reason::SUCCESS },
            Packet::Rel(id) => Event::PubRel { id },
            Packet::Comp(id) => Event::PubComp { id },
        });
    }

    fn write_log(&mut self) {
        let count = self.rng.random_range(0..=self.unwritten.len());
        self.log.extend(self.unwritten.drain(..count));
        self.written += count as u64;
        self.apply(Event::Durable { changes: self.written });
    }

    fn offer(&mut self) {
        while self.next.is_multiple_of(BATCH) && self.acked.contains(&(self.next / BATCH)) {
            self.next += BATCH;
        }
        if self.next >= MESSAGES || !self.flights.has_room() {
            return;
        }
        let (message, position) = (self.next, Position::new(1, (self.next / BATCH).into()));
        let source = Some((feed(), MessageId { position, index: message % BATCH }));
        self.apply(Event::Offer { source, qos: qos_of(message), message });
        self.next += 1;
        if self.next.is_multiple_of(BATCH) || self.next == MESSAGES {
            self.next = self.next.next_multiple_of(BATCH);
            self.apply(Event::EntryEnd { feed: feed(), position });
        }
    }

    /// Plays the idempotent topic for the first `count` messages of the current append.
    fn store(&mut self, count: usize) -> Option<Vec<(Append<u32>, Appended)>> {
        let (mut outcomes, mut has_refused) = (Vec::new(), false);
        for append in self.append.take()?.into_iter().take(count) {
            let Sequence { producer, number, .. } = append.sequence;
            let outcome = match self.producers.get(&producer) {
                _ if has_refused => Appended::Skipped,
                _ if is_refused(append.message) => Appended::Refused(Reason::UNSPECIFIED),
                Some(last) if number <= *last => {
                    self.duplicates_avoided += 1;
                    Appended::Stored
                }
                Some(last) if number > last + 1 => Appended::OutOfSequence,
                _ => {
                    self.producers.insert(producer, number);
                    self.stored.push(append.message);
                    Appended::Stored
                }
            };
            has_refused |= matches!(outcome, Appended::Refused(_));
            outcomes.push((append, outcome));
        }
        Some(outcomes)
    }

    fn fail(&mut self) {
        let kind = self.rng.random_range(0..3);
        // Any part of what was on its way to a disk arrives there.
        let arrived = self.rng.random_range(0..=self.acks.len());
        self.acked.extend(std::mem::take(&mut self.acks).into_iter().take(arrived).map(|(entry, _)| entry));
        self.next = 0;
        if kind == 0 {
            return self.apply(Event::FeedRewound(feed()));
        }
        let appended = self.rng.random_range(0..4);
        self.store(appended);
        if kind == 1 {
            self.apply(Event::Disconnected);
        } else {
            let written = self.rng.random_range(0..=self.unwritten.len());
            self.log.extend(std::mem::take(&mut self.unwritten).into_iter().take(written));
            (self.flights, self.written) = (Flights::new(true, self.rng.random()), 0);
            self.state().into_iter().for_each(|item| self.flights.restore(item));
        }
        self.connect();
    }

    /// The last change of each item, unless that has removed it.
    fn state(&self) -> Vec<Change> {
        let mut items = BTreeMap::new();
        for change in &self.log {
            let (key, is_set) = match change {
                Change::Received(id, value) => ((0, *id), value.is_some()),
                Change::Sent(id, value) => ((1, *id), value.is_some()),
                Change::Delivered(_, value) => ((2, 0), value.is_some()),
            };
            items.insert(key, is_set.then(|| change.clone()));
        }
        items.into_values().flatten().collect()
    }

    fn connect(&mut self) {
        (self.up, self.down, self.open) = Default::default();
        self.window = self.rng.random_range(1..8);
        self.up.extend(self.client.sending.iter().map(|&(id, message)| match message {
            Some(message) => Packet::Publish { id, qos: QoS::ExactlyOnce, message },
            None => Packet::Rel(id),
        }));
        self.apply(Event::Connected { window: self.window });
    }
}

#[test]
fn qos_2_is_exactly_once_and_qos_1_at_least_once_in_every_history() {
    let mut duplicates_avoided = 0;
    for seed in 0..400 {
        let mut world = World::new(seed);
        for _ in 0..1500 {
            if world.rng.random_ratio(1, 40) { world.fail() } else { world.step() }
        }
        (0..6000).for_each(|_| world.step());

        let all = || 0..MESSAGES;
        assert_eq!(world.stored, all().filter(|message| !is_refused(*message)).collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(world.refused, all().filter(|message| is_refused(*message)).collect(), "seed {seed}");
        let mut seen = BTreeSet::new();
        let mut got = world.client.got.clone();
        got.retain(|message| seen.insert(*message) || qos_of(*message) == QoS::ExactlyOnce);
        assert_eq!(got, all().collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(world.acked.len() as u32, MESSAGES.div_ceil(BATCH), "seed {seed}");
        assert!(world.client.sending.is_empty() && world.client.receiving.is_empty(), "seed {seed}");
        // A crash can leave the range behind, until the next message of the topic.
        assert!(matches!(world.state()[..], [] | [Change::Delivered(..)]), "seed {seed}: {:?}", world.state());
        duplicates_avoided += world.duplicates_avoided;
    }
    assert!(duplicates_avoided > 400, "the histories prove nothing");
}

/// `o1`: message 1 is offered at QoS 1, `O1` at QoS 2; `r`: a retained message is; `a1`, `R1`: PUBACK and PUBREC; `e1`: its
/// entry ends; `|`: the client reconnects; `x`: it unsubscribes.
fn check(group: Option<&str>, events: &str, expected: &str) {
    let (mut flights, mut effects) = (Flights::<(), u32>::new(false, 0), Vec::new());
    let feed = Feed { group: group.map(Arc::from), ..feed() };
    for word in format!("| {events}").split(' ') {
        let number: u32 = word[1..].parse().unwrap_or(0);
        let (id, position) = (number as u16, Position::new(1, number.into()));
        let source = Some((feed.clone(), MessageId { position, index: 0 }));
        let event = match &word[..1] {
            "o" => Event::Offer { source, qos: QoS::AtLeastOnce, message: number },
            "O" => Event::Offer { source, qos: QoS::ExactlyOnce, message: number },
            "r" => Event::Offer { source: None, qos: QoS::AtLeastOnce, message: number },
            "a" => Event::PubAck { id },
            "R" => Event::PubRec { id, reason: Reason::SUCCESS },
            "e" => Event::EntryEnd { feed: feed.clone(), position },
            "x" => Event::FeedRemoved(feed.clone()),
            _ => {
                flights.on_event(Event::Disconnected, &mut effects);
                Event::Connected { window: 9 }
            }
        };
        flights.on_event(event, &mut effects);
    }
    let show = |effect: &Effect<(), u32>| match effect {
        Effect::Publish { id, is_duplicate, message, .. } => {
            format!("{message}#{id}{}", if *is_duplicate { "dup" } else { "" })
        }
        Effect::PubRel { id, .. } => format!("rel#{id}"),
        Effect::Ack { position, .. } => format!("ack{}", position.entry.0),
        other => format!("{other:?}"),
    };
    assert_eq!(effects.iter().map(show).collect::<Vec<_>>().join(" "), expected, "{events}");
}

#[test]
fn a_reconnection_repeats_what_is_unconfirmed() {
    check(None, "o5 e5 o6 e6 a1 | o6 e6 a2", "5#1 6#2 ack5 6#2dup ack6");
    check(None, "O5 e5 R1 |", "5#1 rel#1 ack5 rel#1");
    check(None, "r5 | a1 |", "5#1 5#1dup");
    // The message has expired meanwhile, or the filter is gone.
    check(None, "O5 e5 | e5", "5#1 rel#1 ack5");
    check(None, "O5 e5 x R1", "5#1 rel#1");
    check(Some("g"), "o5 e5 | a1 o5 e5 a2", "5#1 5#2 ack5");
}
