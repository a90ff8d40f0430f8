//! Seeded histories of `flow` and `sequencer` against a model of a broker: instances crash, hand over and reconnect,
//! handlers fail, and outputs are stored late or refused.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::flow::{Attempt, Effect, Flow, Guarantee, Input, Rules, Sent};
use crate::sequencer::{PART_BYTES, Sequencer};

const ENTRIES: u32 = 30;
const PARTITIONS: usize = 3;

/// The entry of a message, and its index there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Message(u32, u32);

/// The input of an output, and its number among the outputs of that input.
type Output = (Message, u32);

impl Input for Message {
    type Id = Self;

    fn id(&self) -> Self {
        *self
    }

    /// Some messages are too large to be kept for a retry.
    fn bytes(&self) -> usize {
        if self.0 % 7 == 3 { 5 << 20 } else { 100 }
    }

    fn redeliveries(&self) -> u32 {
        0
    }

    fn detach(&mut self) {}
}

fn entry(number: u32) -> impl Iterator<Item = Message> {
    (0..=number % 4).map(move |index| Message(number, index))
}

/// The outputs that the handler emits for a message, each with its partition.
fn outputs(message: Message) -> impl Iterator<Item = (usize, Output)> {
    (0..(message.0 + message.1) % 4)
        .map(move |number| ((message.0 + number / 2) as usize % PARTITIONS, (message, number)))
}

/// An entry on its way to the broker.
struct InFlight {
    sequence_id: Option<u64>,
    outputs: Vec<Output>,
    ticket: u64,
}

#[derive(Default)]
struct Partition {
    stored: Vec<Output>,
    /// The lowest sequence id that the broker accepts, and the next one of the instance's producer.
    broker_next: u64,
    producer_next: u64,
    in_flight: VecDeque<InFlight>,
}

struct History {
    rules: Rules,
    flow: Flow<Message>,
    sequencer: Sequencer<usize, Output>,
    partitions: [Partition; PARTITIONS],
    unacknowledged: BTreeSet<Message>,
    /// The next entry that the broker delivers.
    cursor: u32,
    /// Acknowledgements and redelivery requests on their way to the broker.
    effects: Vec<Effect<Message>>,
    /// The tickets that the handler has yet to acknowledge manually.
    remembered: Vec<u64>,
    dead_letters: BTreeSet<Message>,
    now: Instant,
    restarts: u32,
}

impl History {
    fn step(&mut self, action: u32, partition: usize, is_faulty: bool) {
        match action {
            0..20 if self.flow.wants_input() && self.cursor < ENTRIES => {
                let messages: Vec<_> = entry(self.cursor).filter(|one| self.unacknowledged.contains(one)).collect();
                self.cursor += 1;
                if self.rules.guarantee == Guarantee::AtMostOnce {
                    self.unacknowledged.retain(|one| !messages.contains(one));
                }
                self.flow.received(messages.into_iter());
            }
            20..55 => match self.flow.next(self.now) {
                Some(attempt) if is_faulty => self.flow.failed(attempt, self.now, &mut self.effects),
                Some(attempt) => self.succeed(attempt),
                None => self.now += Duration::from_secs(1),
            },
            55..85 => self.arrive(partition, is_faulty),
            85..97 => std::mem::take(&mut self.effects).into_iter().for_each(|effect| self.apply(effect)),
            // The consumer reconnects, and the broker delivers again what is unacknowledged.
            97 if is_faulty => self.cursor = 0,
            98 if is_faulty => {
                self.restart(partition);
                self.flow.start_over();
            }
            99 if is_faulty => self.crash(partition),
            _ => {}
        }
    }

    fn succeed(&mut self, attempt: Attempt<Message>) {
        let (message, ticket) = (attempt.job.message, attempt.ticket);
        let mut sent = Sent::default();
        let mut send = |partition: &mut Partition, sequence_id: Option<u64>, outputs: Vec<Output>| {
            sent.messages += outputs.len() as u32;
            partition.producer_next = sequence_id.map_or(0, |id| id + 1);
            partition.in_flight.push_back(InFlight { sequence_id, outputs, ticket });
        };
        if attempt.is_dead_letter {
            self.dead_letters.insert(message);
        }
        for (partition, output) in outputs(message).filter(|_| !attempt.is_dead_letter) {
            match self.rules.guarantee {
                Guarantee::EffectivelyOnce => self.sequencer.add(partition, output, PART_BYTES / 2).unwrap(),
                _ => send(&mut self.partitions[partition], None, vec![output]),
            }
        }
        if self.rules.guarantee == Guarantee::EffectivelyOnce && attempt.job.ends_entry {
            let position = (i64::from(message.0 / 8), i64::from(message.0 % 8));
            for part in self.sequencer.finish(position, |index| self.partitions[index].producer_next).unwrap() {
                send(&mut self.partitions[part.destination], Some(part.sequence_id), part.outputs);
            }
        }
        // The handler acknowledges manually at the end of each entry.
        self.remembered.push(ticket);
        let acknowledges = !attempt.is_dead_letter && attempt.job.ends_entry;
        let acknowledged = if acknowledges { std::mem::take(&mut self.remembered) } else { Vec::new() };
        self.flow.succeeded(attempt, sent, &acknowledged, &mut self.effects);
    }

    /// The oldest entry for a partition reaches the broker. A sequenced one is never refused: see the documented limits.
    fn arrive(&mut self, index: usize, is_refused: bool) {
        let Some(entry) = self.partitions[index].in_flight.pop_front() else { return };
        if is_refused && entry.sequence_id.is_none() {
            if self.flow.refused(entry.ticket, self.now, &mut self.effects).is_err() {
                self.crash(0);
            }
            return;
        }
        self.partitions[index].store(&entry);
        self.flow.stored(entry.ticket, entry.outputs.len() as u32, &mut self.effects);
    }

    fn apply(&mut self, effect: Effect<Message>) {
        match effect {
            Effect::Acknowledge(message) => _ = self.unacknowledged.remove(&message),
            Effect::AcknowledgeEntry(message) => self.unacknowledged.retain(|other| other.0 != message.0),
            Effect::Redeliver(message) => self.cursor = self.cursor.min(message.0),
        }
    }

    fn crash(&mut self, still_stored: usize) {
        self.restart(still_stored);
        (self.flow, self.remembered) = (Flow::new(self.rules), Vec::new());
        self.effects.clear();
    }

    /// The producers end. The broker still stores some of their entries, and the new ones continue after those.
    fn restart(&mut self, still_stored: usize) {
        for partition in &mut self.partitions {
            std::mem::take(&mut partition.in_flight).iter().take(still_stored).for_each(|entry| partition.store(entry));
            partition.producer_next = partition.broker_next;
        }
        (self.sequencer, self.cursor) = (Sequencer::new(), 0);
        self.restarts += 1;
    }

    /// Checks the guarantee, at any point of a history.
    fn check(&self) {
        let guarantee = self.rules.guarantee;
        let all: Vec<Output> = self.partitions.iter().flat_map(|partition| partition.stored.iter().copied()).collect();
        let distinct: BTreeSet<Output> = all.iter().copied().collect();
        if matches!(guarantee, Guarantee::AtMostOnce | Guarantee::EffectivelyOnce) {
            assert_eq!(all.len(), distinct.len(), "an output is stored twice");
        }
        if guarantee == Guarantee::EffectivelyOnce {
            assert!(self.partitions.iter().all(|partition| partition.stored.is_sorted()), "outputs are out of order");
        }
        let is_done = |one: &Message| !self.unacknowledged.contains(one) && !self.dead_letters.contains(one);
        for message in (0..ENTRIES).flat_map(entry).filter(is_done).filter(|_| guarantee != Guarantee::AtMostOnce) {
            assert!(outputs(message).all(|(_, output)| distinct.contains(&output)), "{message:?} has lost an output");
        }
    }
}

impl Partition {
    fn store(&mut self, entry: &InFlight) {
        if entry.sequence_id.is_none_or(|id| id >= self.broker_next) {
            self.stored.extend(&entry.outputs);
            self.broker_next = entry.sequence_id.map_or(0, |id| id + 1);
        }
    }
}

/// Plays one history, and returns its number of restarts.
fn play(rules: Rules, seed: u64) -> u32 {
    let (mut schedule, mut faults) = (SmallRng::seed_from_u64(seed), SmallRng::seed_from_u64(!seed));
    let mut history = History {
        rules,
        flow: Flow::new(rules),
        sequencer: Sequencer::new(),
        partitions: Default::default(),
        unacknowledged: (0..ENTRIES).flat_map(entry).collect(),
        cursor: 0,
        effects: Vec::new(),
        remembered: Vec::new(),
        dead_letters: BTreeSet::new(),
        now: Instant::now(),
        restarts: 0,
    };
    for step in 0..5000 {
        let action = schedule.random_range(0..100);
        let is_faulty = step < 600 && faults.random_bool(if action < 97 { 0.1 } else { 0.7 });
        history.step(action, schedule.random_range(0..PARTITIONS), is_faulty);
        // Only a delivery of effects acknowledges anything, and duplicates stay for the last check.
        if (85..97).contains(&action) {
            history.check();
        }
        if history.unacknowledged.is_empty() {
            break;
        }
    }
    history.check();
    // A manual handler may rightly be waiting for the end of an entry that went to the dead letter topic.
    let is_held =
        |message: &Message| rules.guarantee == Guarantee::Manual && *message != entry(message.0).last().unwrap();
    assert!(history.unacknowledged.iter().all(is_held), "{:?} is never acknowledged", history.unacknowledged);
    history.restarts
}

#[test]
fn the_guarantees_hold_through_crashes() {
    for (guarantee, is_ordered, max_retries) in [
        (Guarantee::AtMostOnce, false, None),
        (Guarantee::AtLeastOnce, false, None),
        (Guarantee::AtLeastOnce, false, Some(1)),
        (Guarantee::AtLeastOnce, true, Some(1)),
        (Guarantee::EffectivelyOnce, true, None),
        (Guarantee::Manual, false, None),
    ] {
        let rules = Rules { guarantee, is_ordered, max_retries, retry_delay: Duration::from_secs(3) };
        let play =
            |seed| std::panic::catch_unwind(|| play(rules, seed)).unwrap_or_else(|_| panic!("{rules:?}, seed {seed}"));
        assert!((0..60).map(play).sum::<u32>() > 60, "{rules:?}: too few restarts to prove anything");
    }
}
