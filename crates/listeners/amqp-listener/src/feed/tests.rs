//! Seeded histories of a subscription, a feed and a client that acknowledges and requeues in any order, while the
//! subscription moves and the consumer is replaced.

use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchBuilder;
use pulsar_proto::proto::{MessageMetadata, SingleMessageMetadata};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const ENTRIES: i64 = 30;

/// A Shared subscription with one consumer.
#[derive(Default)]
struct Subscription {
    /// The unacknowledged entries, each with a bit for its unacknowledged messages.
    backlog: BTreeMap<i64, i64>,
    sent: BTreeSet<i64>,
    permits: i64,
    in_flight: VecDeque<OutgoingMessage>,
}

fn size_of_entry(entry: i64) -> u32 {
    [1, 1, 4][entry as usize % 3]
}

fn entry(number: i64, unsettled: i64) -> OutgoingMessage {
    let (size, mut batch) = (size_of_entry(number), BatchBuilder::new());
    (0..size).for_each(|index| batch.push(SingleMessageMetadata::default(), &[number as u8, index as u8]));
    let metadata = MessageMetadata { num_messages_in_batch: Some(size as i32), ..MessageMetadata::default() };
    OutgoingMessage {
        consumer_id: 0,
        position: Position::new(1, number),
        first_index: None,
        partition: -1,
        redeliveries: Default::default(),
        ack_set: (unsettled.count_ones() < size).then(|| [unsettled].into()),
        consumer_epoch: None,
        entry: PayloadBlock::build(&metadata, &batch.finish()).into_bytes(),
    }
}

impl Subscription {
    fn dispatch(&mut self) {
        let next = self.backlog.iter().find(|(number, _)| !self.sent.contains(number)).filter(|_| self.permits > 0);
        if let Some((&number, &unsettled)) = next {
            self.sent.insert(number);
            self.permits -= i64::from(unsettled.count_ones());
            self.in_flight.push_back(entry(number, unsettled));
        }
    }

    fn apply(&mut self, effects: Effects) {
        for AckId { position, ack_set } in effects.acks {
            self.backlog.entry(position.entry.0).and_modify(|bits| *bits &= ack_set.map_or(0, |words| words[0]));
        }
        self.backlog.retain(|_, bits| *bits != 0);
        let returned = effects.returns.iter().map(|(position, _)| position);
        returned.chain(&effects.unseen).for_each(|position| _ = self.sent.remove(&position.entry.0));
    }

    fn disconnect(&mut self) {
        *self = Subscription { backlog: std::mem::take(&mut self.backlog), ..Subscription::default() };
    }
}

#[test]
fn only_settled_messages_are_acknowledged_and_all_are_delivered_in_order() {
    let (mut moves, mut batched_requeues, mut sheds) = (0, 0, 0);
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let prefetch = random.random_range(1..8);
        let backlog = (0..ENTRIES).map(|number| (number, all_bits(size_of_entry(number))[0])).collect();
        let mut topic = Subscription { backlog, ..Subscription::default() };
        let (mut feed, mut out) = (Feed::new(1 << 20), Vec::<Item>::new());
        let (mut settled, mut seen) = (BTreeSet::new(), BTreeSet::new());
        let mut charged = 0;
        for step in 0.. {
            assert!(step < 100_000, "seed {seed} is stuck with {:?}", topic.backlog);
            match random.random_range(0..100) {
                0..20 => topic.dispatch(),
                20..40 => {
                    if let Some(entry) = topic.in_flight.pop_front() {
                        charged += 1;
                        feed.on_entry(entry, 1);
                    }
                }
                40..65 if out.len() < prefetch => {
                    if let Some(item) = feed.next() {
                        let name = (i64::from(item.message.body[0]), u32::from(item.message.body[1]));
                        assert_eq!(name, (item.id.position.entry.0, item.id.index), "seed {seed}");
                        assert!(out.iter().all(|other| other.id != item.id), "seed {seed}: {name:?} is out twice");
                        assert!(!seen.insert(name) || seen.last() == Some(&name), "seed {seed}: {name:?} is late");
                        out.push(item);
                    }
                }
                40..65 => feed.park(),
                65..95 if !out.is_empty() => {
                    let item = out.swap_remove(random.random_range(0..out.len()));
                    if random.random_bool(0.7) {
                        settled.insert((item.id.position.entry.0, item.id.index));
                        feed.settle(item.id);
                    } else {
                        batched_requeues += usize::from(item.is_batched);
                        let how = Return { is_failure: true, delay_ms: random.random_range(0..2) };
                        feed.requeue(item.id, item.is_batched.then_some(item.message), how);
                    }
                }
                95 => {
                    feed.park();
                    feed.shed();
                    sheds += usize::from(feed.is_shedding);
                }
                97 => {
                    moves += 1;
                    topic.disconnect();
                    // An owner of an earlier release ignores what the consumer holds.
                    let held = feed.on_subscribed().into_iter().filter(|_| seed % 2 == 0);
                    topic.sent.extend(held.map(|position| position.entry.0));
                }
                98 => {
                    feed.give_back();
                    assert_eq!(feed.take_effects().released, charged, "seed {seed}");
                    (feed, out, charged) = (Feed::new(1 << 20), Vec::new(), 0);
                    topic.disconnect();
                }
                _ => {}
            }
            let effects = feed.take_effects();
            charged -= effects.released;
            topic.apply(effects);
            topic.permits += feed.permits_for((prefetch - out.len()) as u32, 0).map_or(0, i64::from);
            assert_eq!(feed.out(), out.len(), "seed {seed}");
            let parked = feed.waiting.iter().filter(|waiting| waiting.weight == 0);
            assert_eq!(
                feed.parked_bytes(),
                parked.map(|waiting| waiting.entry.entry.len()).sum::<usize>(),
                "seed {seed}"
            );
            for (number, index) in (0..ENTRIES).flat_map(|number| (0..size_of_entry(number)).map(move |i| (number, i)))
            {
                let is_stored = topic.backlog.get(&number).is_some_and(|bits| has_bit(&[*bits], index));
                assert_eq!(is_stored, !settled.contains(&(number, index)), "seed {seed}: {number} {index}");
            }
            if topic.backlog.is_empty() {
                break;
            }
        }
    }
    assert!(moves > 0 && batched_requeues > 0 && sheds > 0);
}

#[test]
fn a_batch_with_delayed_messages_returns_when_all_are_settled() {
    let mut feed = Feed::new(1 << 20);
    feed.on_entry(entry(2, 0b1111), 0);
    let [first, second, third, last] = std::array::from_fn(|_| feed.next().unwrap());
    feed.requeue(first.id, Some(first.message), Return { is_failure: true, delay_ms: 9 });
    feed.settle(second.id);
    feed.requeue(third.id, Some(third.message), Return { is_failure: false, delay_ms: 5 });
    assert!(feed.next().is_none() && feed.take_effects().returns.is_empty());
    feed.settle(last.id);
    let Effects { acks, returns, .. } = feed.take_effects();
    assert_eq!(Vec::from_iter(acks.iter().map(|id| id.ack_set.as_deref())), [Some(&[0b0101][..])]);
    assert_eq!(returns, [(Position::new(1, 2), Return { is_failure: false, delay_ms: 9 })]);
}

#[test]
fn no_chunk_is_shed() {
    let mut feed = Feed::new(1 << 20);
    for index in 0..3 {
        let (uuid, chunk_id) = (Some("m".to_owned()), Some(index));
        let metadata = MessageMetadata { uuid, chunk_id, num_chunks_from_msg: Some(3), ..MessageMetadata::default() };
        let chunk = PayloadBlock::build(&metadata, b"x").into_bytes();
        feed.on_entry(OutgoingMessage { entry: chunk, ..entry(index.into(), -1) }, 0);
        assert!(index > 0 || feed.next().is_none());
    }
    feed.park();
    feed.shed();
    assert_eq!(feed.next().unwrap().message.body, "xxx");
    let Effects { acks, unseen, .. } = feed.take_effects();
    assert!(acks.is_empty() && unseen.is_empty());
}

#[test]
fn the_bits_of_a_batch_have_the_layout_of_an_ack_set() {
    assert_eq!(*all_bits(3), [0b111]);
    assert_eq!(*all_bits(64), [-1]);
    assert_eq!(*all_bits(66), [-1, 0b11]);
}
