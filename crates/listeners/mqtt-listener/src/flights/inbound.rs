//! Stores each QoS 2 message of a client exactly once.
//!
//! A packet identifier and a message cannot be written atomically, because they go to different topics. So the
//! identifier is recorded first, together with a [`Sequence`]. If the client sends the message again, it is appended
//! under the same sequence, and the topic recognizes it.

use std::collections::{BTreeMap, VecDeque};

use broker::api::TopicName;
use mqtt_proto::Reason;
use runtime::HashMap;

use super::{Append, Appended, Change, Effect, Output, Received, Sequence};

/// Producer ids lie between this and twice as much: above those of Kafka's producers, and below those that stand for
/// transactions.
const FIRST_PRODUCER: u64 = 1 << 60;

/// A producer is replaced after this many topics, or after this many messages to one of them.
const MAX_TOPICS: usize = 1024;
const MAX_NUMBER: u32 = 1 << 30;

pub(super) struct Inbound<M> {
    flights: BTreeMap<u16, Flight>,
    /// The messages for the next append.
    queue: VecDeque<Queued<M>>,
    /// The number of messages in the current append.
    appending: usize,
    producer: u64,
    /// The next sequence number of `producer` for each topic.
    numbers: HashMap<TopicName, u32>,
}

enum Flight {
    /// The message is queued or being appended, and this many PUBLISH packets wait for their PUBREC.
    Storing {
        recorded: Option<Sequence>,
        packets: u16,
    },
    Known(Received),
}

struct Queued<M> {
    id: u16,
    topic: TopicName,
    /// The sequence under which the topic may have the message.
    doubt: Option<Sequence>,
    message: M,
}

impl<M> Inbound<M> {
    pub(super) fn new(seed: u64) -> Self {
        let producer = FIRST_PRODUCER + seed % (FIRST_PRODUCER / 2);
        Inbound {
            flights: BTreeMap::new(),
            queue: VecDeque::new(),
            appending: 0,
            producer,
            numbers: HashMap::default(),
        }
    }

    pub(super) fn restore(&mut self, id: u16, received: Received) {
        self.flights.insert(id, Flight::Known(received));
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Change> {
        self.flights.iter().filter_map(|(id, flight)| match flight {
            Flight::Known(received) => Some(Change::Received(*id, Some(received.clone()))),
            Flight::Storing { .. } => None,
        })
    }

    pub(super) fn removals(&self) -> impl Iterator<Item = Change> {
        self.flights.keys().map(|id| Change::Received(*id, None))
    }

    pub(super) fn topic_in_doubt(&self, id: u16) -> Option<&TopicName> {
        if let Flight::Known(Received::InDoubt(sequence)) = self.flights.get(&id)? {
            Some(&sequence.topic)
        } else {
            None
        }
    }

    pub(super) fn unanswered(&self) -> usize {
        self.queue.len() + self.appending
    }

    pub(super) fn unanswered_topics(&self) -> impl Iterator<Item = &TopicName> {
        let recorded = self.flights.values().filter_map(|flight| match flight {
            Flight::Storing { recorded, .. } => recorded.as_ref(),
            Flight::Known(_) => None,
        });
        recorded.map(|sequence| &sequence.topic).chain(self.queue.iter().map(|queued| &queued.topic))
    }

    pub(super) fn unreleased_besides(&self, id: u16) -> usize {
        self.flights.len() - usize::from(self.flights.contains_key(&id))
    }

    pub(super) fn publish<D>(&mut self, id: u16, topic: TopicName, message: M, out: &mut Output<'_, M, D>) {
        let doubt = match self.flights.get_mut(&id) {
            Some(Flight::Storing { packets, .. }) => return *packets = packets.saturating_add(1),
            Some(Flight::Known(Received::Stored)) => return out.emit(Effect::PubRec { id, reason: Reason::SUCCESS }),
            // A client that has lost its state may use the identifier for another topic.
            Some(Flight::Known(Received::InDoubt(sequence))) => {
                (sequence.topic.partitioned_topic() == topic.partitioned_topic()).then(|| sequence.clone())
            }
            None => None,
        };
        self.flights.insert(id, Flight::Storing { recorded: doubt.clone(), packets: 1 });
        self.queue.push_back(Queued { id, topic, doubt, message });
        self.append(out);
    }

    pub(super) fn refuse<D>(&mut self, id: u16, mut reason: Reason, out: &mut Output<'_, M, D>) {
        match self.flights.get_mut(&id) {
            Some(Flight::Storing { packets, .. }) => return *packets = packets.saturating_add(1),
            Some(Flight::Known(Received::Stored)) => reason = Reason::SUCCESS,
            Some(Flight::Known(Received::InDoubt(_))) => {
                self.flights.remove(&id);
                out.record(Change::Received(id, None));
            }
            None => {}
        }
        out.emit(Effect::PubRec { id, reason });
    }

    pub(super) fn appended<D>(&mut self, outcomes: Vec<(Append<M>, Appended)>, out: &mut Output<'_, M, D>) {
        self.appending = 0;
        if outcomes.iter().any(|(_, outcome)| *outcome != Appended::Stored) {
            self.replace_producer();
        }
        let mut again = VecDeque::new();
        for (Append { id, sequence, message }, outcome) in outcomes {
            let (answered, reason) = match outcome {
                Appended::Stored => (self.flights.insert(id, Flight::Known(Received::Stored)), Reason::SUCCESS),
                Appended::Refused(reason) => {
                    out.record(Change::Received(id, None));
                    (self.flights.remove(&id), reason)
                }
                Appended::OutOfSequence | Appended::Skipped => {
                    let doubt = (outcome == Appended::Skipped).then(|| sequence.clone());
                    again.push_back(Queued { id, topic: sequence.topic, doubt, message });
                    continue;
                }
            };
            if let Some(Flight::Storing { packets, .. }) = answered {
                (0..packets).for_each(|_| out.emit(Effect::PubRec { id, reason }));
            }
        }
        again.into_iter().rev().for_each(|queued| self.queue.push_front(queued));
        self.append(out);
    }

    pub(super) fn release<D>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        let reason = match self.flights.get(&id) {
            // The client reuses the identifier after the PUBCOMP, which therefore waits for this change.
            Some(Flight::Known(_)) => {
                self.flights.remove(&id);
                out.record(Change::Received(id, None));
                Reason::SUCCESS
            }
            Some(Flight::Storing { .. }) | None => Reason::PACKET_ID_NOT_FOUND,
        };
        out.emit(Effect::PubComp { id, reason });
    }

    pub(super) fn disconnected<D>(&mut self, out: &mut Output<'_, M, D>) {
        if self.appending > 0 {
            self.replace_producer();
        }
        (self.queue, self.appending) = (VecDeque::new(), 0);
        self.flights.retain(|id, flight| {
            match flight {
                Flight::Storing { recorded, .. } => match recorded.take() {
                    Some(sequence) => *flight = Flight::Known(Received::InDoubt(sequence)),
                    None => return false,
                },
                // A topic forgets a producer after a day, and the client may stay away for longer.
                Flight::Known(Received::Stored) => out.record(Change::Received(*id, Some(Received::Stored))),
                Flight::Known(Received::InDoubt(_)) => {}
            }
            true
        });
    }

    /// Starts the next append, unless one is in progress.
    fn append<D>(&mut self, out: &mut Output<'_, M, D>) {
        let Some(first) = self.queue.front().filter(|_| self.appending == 0) else { return };
        // A message in doubt may need a second attempt, which a new message must not overtake.
        let is_in_doubt = first.doubt.is_some();
        let mut batch = Vec::new();
        while let Some(queued) = self.queue.pop_front_if(|queued| queued.doubt.is_some() == is_in_doubt) {
            let Queued { id, topic, doubt, message } = queued;
            let sequence = doubt.unwrap_or_else(|| {
                let sequence = self.next_sequence(topic);
                out.record(Change::Received(id, Some(Received::InDoubt(sequence.clone()))));
                sequence
            });
            if let Some(Flight::Storing { recorded, .. }) = self.flights.get_mut(&id) {
                *recorded = Some(sequence.clone());
            }
            batch.push(Append { id, sequence, message });
        }
        self.appending = batch.len();
        out.emit(Effect::Append(batch));
    }

    fn next_sequence(&mut self, topic: TopicName) -> Sequence {
        if self.numbers.get(&topic).map_or(self.numbers.len() == MAX_TOPICS, |next| *next == MAX_NUMBER) {
            self.replace_producer();
        }
        let next = self.numbers.entry(topic.clone()).or_default();
        *next += 1;
        Sequence { topic, producer: self.producer, number: *next - 1 }
    }

    /// A topic takes no number after a missing one, so a producer is of no use once one may be missing.
    fn replace_producer(&mut self) {
        self.producer += 1;
        self.numbers = HashMap::default();
    }
}
