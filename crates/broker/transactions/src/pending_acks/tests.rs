//! Tests of pending acknowledgements, including a model test with crashes.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

fn id(sequence: u64) -> TxnId {
    TxnId::new(0, sequence)
}

fn at(entry: i64) -> Position {
    Position::new(7, entry)
}

/// Parses a part: `5` is the whole entry 5, and `5:0,2` is two of its four messages.
fn part(text: &str) -> (Position, EntryPart) {
    let Some((entry, messages)) = text.split_once(':') else { return (at(text.parse().unwrap()), EntryPart::Whole) };
    let acked = messages.split(',').map(|message| 1i64 << message.parse::<u32>().unwrap()).sum::<i64>();
    (at(entry.parse().unwrap()), EntryPart::acknowledged(4, &[!acked]).unwrap())
}

fn individual(text: &str) -> Acks {
    Acks::Individual(text.split(' ').map(part).collect())
}

fn cumulative(text: &str) -> Acks {
    let (position, part) = part(text);
    Acks::Cumulative(position, part)
}

/// A cursor that has acknowledged entry 0 and the first message of entry 1.
fn cursor(position: Position) -> Option<EntryPart> {
    match position.entry {
        0 => Some(EntryPart::Whole),
        1 => Some(part("1:0").1),
        _ => None,
    }
}

#[test]
fn conflicting_acknowledgements_are_refused() {
    use Conflict::{Acknowledged, Behind, Held};
    let (one, two) = (id(1), id(2));
    for (first, by, second, expected) in [
        (individual("5"), two, individual("6"), None),
        (individual("5"), two, individual("6 5"), Some(Held { id: two, position: at(5) })),
        (individual("5"), one, individual("5"), Some(Held { id: one, position: at(5) })),
        (individual("5"), two, individual("6 6"), Some(Held { id: two, position: at(6) })),
        (individual("5:0,1"), two, individual("5:2"), None),
        (individual("5:0,1"), two, individual("5:1,2"), Some(Held { id: two, position: at(5) })),
        (individual("5:0,1"), two, individual("5"), Some(Held { id: two, position: at(5) })),
        (individual("5"), two, individual("0"), Some(Acknowledged { id: two, position: at(0) })),
        (individual("5"), two, individual("1:1"), None),
        (individual("5"), two, individual("1:0,1"), Some(Acknowledged { id: two, position: at(1) })),
        (cumulative("5"), one, cumulative("6"), None),
        (cumulative("5"), one, cumulative("5"), Some(Behind { id: one, position: at(5), through: at(5) })),
        (cumulative("5:0,1"), one, cumulative("5:0,1,2"), None),
        (cumulative("5"), two, cumulative("6"), Some(Behind { id: two, position: at(6), through: at(5) })),
        (cumulative("5"), two, individual("4"), Some(Held { id: two, position: at(4) })),
        (cumulative("5:0,1"), two, individual("5:2 6"), None),
        (individual("4"), two, cumulative("5"), Some(Held { id: two, position: at(4) })),
        (individual("4"), one, cumulative("5"), None),
        (cumulative("5"), one, cumulative("0"), Some(Acknowledged { id: one, position: at(0) })),
    ] {
        let mut acks = PendingAcks::default();
        acks.acknowledge(one, first.clone(), cursor).unwrap();
        let before = format!("{acks:?}");
        let result = acks.acknowledge(by, second.clone(), cursor);
        assert_eq!(result.as_ref().err(), expected.as_ref(), "{second:?} behind {first:?}");
        assert_eq!(result.is_err(), before == format!("{acks:?}"), "what is refused changes nothing");
    }
}

#[test]
fn ending_a_transaction_is_recorded_before_its_acks_are_released() {
    for outcome in [Outcome::Committed, Outcome::Aborted] {
        let mut acks = PendingAcks::default();
        assert_eq!(acks.end(id(3), outcome, None), EndAction::Done, "it holds nothing");
        assert_eq!(acks.acknowledge(id(3), individual("9"), cursor), Err(Conflict::Ended { id: id(3) }));
        acks.acknowledge(id(1), individual("5 6:0"), cursor).unwrap();
        acks.acknowledge(id(1), individual("6:3"), cursor).unwrap();
        acks.acknowledge(id(2), individual("6:1"), cursor).unwrap();
        acks.recorded(id(1), Position::new(1, 0));
        acks.recorded(id(2), Position::new(1, 2));
        assert_eq!(acks.held(at(6)), Some(part("6:0,1,3").1));

        let record = Record::End { id: id(1), outcome, kind: AckKind::Individual };
        assert_eq!(acks.end(id(1), outcome, None), EndAction::Write(vec![record]));
        assert_eq!(acks.end(id(1), outcome, None), EndAction::Wait);
        let other = if outcome == Outcome::Committed { Outcome::Aborted } else { Outcome::Committed };
        assert_eq!(acks.end(id(1), other, None), EndAction::Contradicts);
        assert_eq!(acks.acknowledge(id(1), individual("9"), cursor), Err(Conflict::Ended { id: id(1) }));

        let released = acks.ended(id(1), outcome);
        assert_eq!(released, ReleasedAcks { individual: vec![part("5"), part("6:0,3")], cumulative: None });
        assert_eq!((acks.held(at(5)), acks.held(at(6))), (None, Some(part("6:1").1)));
        if outcome == Outcome::Committed {
            assert_eq!(acks.first_needed_record(), Some(Position::new(1, 0)), "the cursor may not know yet");
            acks.applied(id(1));
        }
        assert_eq!(acks.first_needed_record(), Some(Position::new(1, 2)));
    }
}

#[test]
fn a_transaction_that_its_coordinator_no_longer_has_is_to_be_aborted() {
    let mut acks = PendingAcks::default();
    acks.acknowledge(id(1), individual("5"), cursor).unwrap();
    acks.acknowledge(id(4), individual("6"), cursor).unwrap();
    acks.end(id(4), Outcome::Committed, Some(4));
    assert_eq!(acks.next_orphan(), Some(id(1)));
    assert_eq!(acks.acknowledge(id(2), individual("9"), cursor), Err(Conflict::Ended { id: id(2) }));
}

#[derive(Clone, Debug)]
enum Step {
    Ack(u64, u8, u8),
    /// Ends a transaction: even ones commit, and odd ones abort.
    End(u64),
    /// This many records become durable.
    Write(usize),
    /// The cursor's state becomes durable.
    Apply,
    /// This many records become durable, and the broker crashes before it learns of that.
    Crash(usize),
    /// The log drops the records that are not needed.
    Trim,
}

/// A model of a subscription with 4 entries of 4 messages each, whose owner crashes.
#[derive(Default)]
struct Subscription {
    acks: PendingAcks,
    log: BTreeMap<i64, Record>,
    next_record: i64,
    in_flight: Vec<Record>,
    /// The acknowledged messages of each entry as bits: `stored` is durable, and `cursor` is in memory.
    stored: [u8; 4],
    cursor: [u8; 4],
    committed: Vec<u64>,
    /// The transactions that their clients no longer use.
    over: BTreeSet<u64>,
    /// The acknowledgements that were confirmed.
    confirmed: Vec<(u64, u8, u8)>,
}

fn acked(bits: u8) -> Option<EntryPart> {
    EntryPart::acknowledged(4, &[i64::from(!bits & 0xf)])
}

fn bits(part: &EntryPart) -> u8 {
    match part {
        EntryPart::Whole => 0xf,
        part => !part.remaining()[0] as u8 & 0xf,
    }
}

fn outcome(sequence: u64) -> Outcome {
    if sequence.is_multiple_of(2) { Outcome::Committed } else { Outcome::Aborted }
}

impl Subscription {
    fn step(&mut self, step: &Step) {
        match step {
            Step::Ack(sequence, entry, messages) => {
                let cursor = self.cursor;
                let Some(part) = acked(*messages).filter(|_| !self.over.contains(sequence)) else { return };
                let acks = Acks::Individual(vec![(at(i64::from(*entry)), part)]);
                let is_free = cursor[usize::from(*entry)] & messages == 0 && self.held(*entry) & messages == 0;
                let result =
                    self.acks.acknowledge(id(*sequence), acks, |position| acked(cursor[position.entry as usize]));
                assert!(is_free || result.is_err(), "{step:?} takes what is not free");
                self.in_flight.extend(result);
            }
            Step::End(sequence) => {
                self.over.insert(*sequence);
                match self.acks.end(id(*sequence), outcome(*sequence), None) {
                    EndAction::Write(records) => self.in_flight.extend(records),
                    EndAction::Wait | EndAction::Done => {}
                    EndAction::Contradicts => panic!("nobody asked for another end of {sequence}"),
                }
            }
            Step::Write(count) => {
                for (entry_id, record) in self.arrive(*count) {
                    match record {
                        Record::Ack { id, acks: Acks::Individual(all) } => {
                            self.acks.recorded(id, entry_id);
                            let confirmed =
                                |(at, part): &(Position, EntryPart)| (id.sequence, at.entry as u8, bits(part));
                            self.confirmed.extend(all.iter().map(confirmed));
                        }
                        Record::Ack { .. } => unreachable!("nobody acknowledges cumulatively here"),
                        Record::End { id, outcome, .. } => {
                            let released = self.acks.ended(id, outcome);
                            if outcome == Outcome::Committed {
                                self.take(&released);
                                self.committed.push(id.sequence);
                            }
                        }
                    }
                }
            }
            Step::Apply => {
                self.stored = self.cursor;
                (0..8).for_each(|sequence| self.acks.applied(id(sequence)));
            }
            Step::Crash(count) => {
                for (_, record) in self.arrive(*count) {
                    if let Record::End { id, outcome: Outcome::Committed, .. } = record {
                        self.committed.push(id.sequence);
                    }
                }
                self.in_flight.clear();
                (self.acks, self.cursor) = (PendingAcks::default(), self.stored);
                for (entry_id, record) in self.log.clone() {
                    let released = self.acks.replay(record, Position::new(1, entry_id));
                    self.take(&released);
                }
            }
            Step::Trim => {
                let needed = self.acks.first_needed_record().map_or(self.next_record, |first| first.entry);
                self.log = self.log.split_off(&needed);
            }
        }
    }

    fn held(&self, entry: u8) -> u8 {
        self.acks.held(at(i64::from(entry))).as_ref().map_or(0, bits)
    }

    fn take(&mut self, released: &ReleasedAcks) {
        for (position, part) in &released.individual {
            self.cursor[position.entry as usize] |= bits(part);
        }
    }

    fn arrive(&mut self, count: usize) -> Vec<(Position, Record)> {
        let records: Vec<_> = self.in_flight.drain(..count.min(self.in_flight.len())).collect();
        let append = |record: Record| {
            self.log.insert(self.next_record, record.clone());
            self.next_record += 1;
            (Position::new(1, self.next_record - 1), record)
        };
        records.into_iter().map(append).collect()
    }
}

proptest! {
    /// Nothing is acknowledged unless its transaction commits, and every confirmed acknowledgement of a committed
    /// transaction takes effect.
    #[test]
    fn all_of_a_transaction_is_acknowledged_or_nothing(steps in prop::collection::vec(prop_oneof![
        6 => (0u64..8, 0u8..4, 1u8..16).prop_map(|(id, entry, messages)| Step::Ack(id, entry, messages)),
        3 => (0u64..8).prop_map(Step::End),
        5 => (1usize..4).prop_map(Step::Write),
        2 => Just(Step::Apply),
        1 => (0usize..4).prop_map(Step::Crash),
        1 => Just(Step::Trim),
    ], 0..80)) {
        let mut subscription = Subscription::default();
        for step in &steps {
            subscription.step(step);
            for (sequence, entry, messages) in &subscription.confirmed {
                let cursor = subscription.cursor[usize::from(*entry)];
                if subscription.committed.contains(sequence) {
                    prop_assert_eq!(cursor & messages, *messages, "{} is committed, behind {:?}", sequence, step);
                } else if outcome(*sequence) == Outcome::Committed {
                    prop_assert_eq!(cursor & messages, 0, "{} is open, behind {:?}", sequence, step);
                    prop_assert_eq!(subscription.held(*entry) & messages, *messages, "{} holds it", sequence);
                }
            }
        }
    }
}
