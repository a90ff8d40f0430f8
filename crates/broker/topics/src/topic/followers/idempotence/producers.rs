//! Decides whether a batch of an idempotent producer is new, a duplicate or out of order. No I/O.
//!
//! A snapshot has one cursor property for each producer. The name is
//! `v1:<producer>:<epoch>:<first sequence>+<messages>@<first index>,…` with the batches oldest first, and the value is
//! the time of the last batch in Unix milliseconds.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use crate::idempotence::{ProducerSequence, ProducerState, sequence_after};

/// The number of batches remembered per producer, which is how many a client has in flight.
const BATCHES: usize = 5;

/// Beyond this number the least recently used producer is forgotten. A snapshot of them fits into a metadata node.
const MAX_PRODUCERS: usize = 5000;

/// A producer is forgotten when it has stored nothing for this long.
const EXPIRY_MS: u64 = 24 * 60 * 60 * 1000;

/// The idempotent producers of one topic.
///
/// Invariant: within an epoch, a producer's stored batches and then its batches in flight have consecutive sequence
/// numbers.
#[derive(Debug, Default)]
pub(super) struct Producers {
    by_id: BTreeMap<u64, Producer>,
    /// The batches that are being written, in order.
    in_flight: VecDeque<InFlight>,
}

/// What to do with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    New,
    /// It is stored, and its first message has this index.
    Duplicate(u64),
    /// Ask again when a batch in flight has an outcome.
    Undecided,
    OutOfOrder {
        expected: u32,
    },
    Fenced {
        epoch: u16,
    },
}

#[derive(Debug)]
struct Producer {
    /// The epoch and first sequence number of the next batch, counting those in flight.
    next: (u16, u32),
    in_flight: u32,
    /// The epoch of `batches`.
    epoch: u16,
    /// The last stored batches, oldest first.
    batches: Vec<Batch>,
    last_ms: u64,
    /// The epoch and first sequence number of the earliest batch that has come after a gap; see [`Producers::resume`].
    after_gap: Option<(u16, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Batch {
    first: u32,
    messages: u32,
    first_index: u64,
}

#[derive(Debug)]
struct InFlight {
    token: u64,
    sequence: ProducerSequence,
    messages: u32,
}

impl Producers {
    pub(super) fn classify(&self, sequence: ProducerSequence, messages: u32) -> Verdict {
        // The state of a producer may have expired, so any sequence number is accepted as its first.
        let Some(producer) = self.by_id.get(&sequence.producer) else { return Verdict::New };
        let (epoch, next) = producer.next;
        let expected = if sequence.epoch == epoch { next } else { 0 };
        if sequence.epoch >= epoch && sequence.first == expected {
            return Verdict::New;
        }
        let is_same = |batch: &&Batch| (batch.first, batch.messages) == (sequence.first, messages);
        match producer.batches.iter().find(is_same) {
            _ if sequence.epoch < epoch => Verdict::Fenced { epoch },
            Some(batch) if sequence.epoch == producer.epoch => Verdict::Duplicate(batch.first_index),
            _ if producer.in_flight > 0 => Verdict::Undecided,
            _ => Verdict::OutOfOrder { expected },
        }
    }

    /// Lets a producer go on whose last confirmed batches the log has lost. `may_have_lost_after` gets the index and the
    /// time of its last stored batch. Returns whether this batch must be sent again first.
    ///
    /// A client resends from its oldest unanswered batch. So a gap is accepted only when the earliest batch after it comes
    /// a second time: an earlier one may have failed on its way here, and the client would take it for stored.
    pub(super) fn resume(
        &mut self,
        sequence: ProducerSequence,
        may_have_lost_after: impl FnOnce(u64, u64) -> bool,
    ) -> bool {
        let Some(producer) = self.by_id.get_mut(&sequence.producer).filter(|one| one.in_flight == 0) else {
            return false;
        };
        let batch = (sequence.epoch, sequence.first);
        let is_expected = batch == producer.next || sequence.first == 0;
        let is_explained = |last: &Batch| may_have_lost_after(last.first_index, producer.last_ms);
        if is_expected || !is_after(batch, producer.next) || !producer.batches.last().is_some_and(is_explained) {
            return false;
        }
        let is_oldest = producer.after_gap.is_some_and(|earliest| !is_after(batch, earliest));
        if is_oldest {
            producer.next = batch;
        } else {
            producer.after_gap.get_or_insert(batch);
        }
        !is_oldest
    }

    /// Returns how many messages of a batch are stored, if a failure has left only its first pieces.
    pub(super) fn stored_part(&self, sequence: ProducerSequence, messages: u32) -> Option<u32> {
        let producer = self.by_id.get(&sequence.producer).filter(|producer| producer.in_flight == 0)?;
        let last = producer.batches.last().filter(|_| [producer.epoch, producer.next.0] == [sequence.epoch; 2])?;
        (last.first == sequence.first && last.messages < messages).then_some(last.messages)
    }

    /// Records that a new batch is being written. A batch in pieces is recorded once for each, with the number of its
    /// messages so far.
    pub(super) fn sent(&mut self, token: u64, sequence: ProducerSequence, messages: u32, now_ms: u64) {
        let producer = self.producer(sequence, now_ms);
        producer.next = (sequence.epoch, sequence_after(sequence.first, messages));
        producer.in_flight += 1;
        producer.after_gap = None;
        self.in_flight.push_back(InFlight { token, sequence, messages });
    }

    /// Records that the entry with this token is durable. Other entries than those of [`Self::sent`] are ignored.
    pub(super) fn stored(&mut self, token: u64, last_index: u64, now_ms: u64) {
        let Some(sent) = self.in_flight.pop_front_if(|first| first.token == token) else { return };
        let producer = self.producer(sent.sequence, now_ms);
        producer.in_flight -= 1;
        producer.push(sent.sequence, sent.messages, last_index + 1 - u64::from(sent.messages), now_ms);
    }

    /// Records that the entry with this token has failed, and with it all later ones. If it may be in the log
    /// nevertheless, it must be replayed before the next batch is classified.
    pub(super) fn failed(&mut self, token: u64) {
        if self.in_flight.front().is_none_or(|first| first.token != token) {
            return;
        }
        // A producer stays known even if it has stored nothing, so that a later batch cannot overtake the failed one.
        for InFlight { sequence, .. } in self.in_flight.drain(..).rev() {
            if let Some(producer) = self.by_id.get_mut(&sequence.producer) {
                (producer.next, producer.in_flight) = ((sequence.epoch, sequence.first), 0);
            }
        }
    }

    /// Records an entry that was read from the log. One that the state already covers changes nothing.
    pub(super) fn replay(&mut self, sequence: ProducerSequence, messages: u32, first_index: u64, stored_ms: u64) {
        let producer = self.producer(sequence, stored_ms);
        if producer.batches.last().is_none_or(|last| (last.first_index, last.messages) < (first_index, messages)) {
            producer.push(sequence, messages, first_index, stored_ms);
            producer.next = (sequence.epoch, sequence_after(sequence.first, messages));
        }
    }

    /// Forgets the producers that have been silent for too long, and returns whether there were any.
    pub(super) fn expire(&mut self, now_ms: u64) -> bool {
        let before = self.by_id.len();
        self.by_id.retain(|_, producer| producer.in_flight > 0 || now_ms.saturating_sub(producer.last_ms) < EXPIRY_MS);
        self.by_id.len() < before
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn list(&self) -> Vec<ProducerState> {
        let state = |(id, producer): (&u64, &Producer)| {
            let last = producer.batches.last()?;
            let last_sequence = sequence_after(last.first, last.messages - 1);
            Some(ProducerState { producer: *id, epoch: producer.epoch, last_sequence, last_ms: producer.last_ms })
        };
        self.by_id.iter().filter_map(state).collect()
    }

    /// Encodes the stored batches.
    pub(super) fn snapshot(&self) -> Vec<(String, i64)> {
        let property = |(id, producer): (&u64, &Producer)| {
            let mut name = format!("v1:{id}:{}", producer.epoch);
            for (at, Batch { first, messages, first_index }) in producer.batches.iter().enumerate() {
                let separator = if at == 0 { ':' } else { ',' };
                write!(name, "{separator}{first}+{messages}@{first_index}").expect("a string takes any text");
            }
            (name, producer.last_ms as i64)
        };
        self.by_id.iter().filter(|(_, producer)| !producer.batches.is_empty()).map(property).collect()
    }

    /// Decodes a snapshot. Properties of another form are ignored.
    pub(super) fn restore(snapshot: &[(String, i64)]) -> Self {
        let mut producers = Self::default();
        for (name, last_ms) in snapshot {
            producers.restore_one(name, u64::try_from(*last_ms).unwrap_or(0));
        }
        producers
    }

    fn restore_one(&mut self, name: &str, last_ms: u64) -> Option<()> {
        let mut parts = name.strip_prefix("v1:")?.splitn(3, ':');
        let (producer, epoch) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        for batch in parts.next()?.split(',') {
            let (first, rest) = batch.split_once('+')?;
            let (messages, first_index) = rest.split_once('@')?;
            let messages = messages.parse().ok().filter(|messages| *messages > 0)?;
            let sequence = ProducerSequence { producer, epoch, first: first.parse().ok()? };
            self.replay(sequence, messages, first_index.parse().ok()?, last_ms);
        }
        Some(())
    }

    /// Returns the state of a producer. An unknown one begins at `sequence`.
    fn producer(&mut self, sequence: ProducerSequence, now_ms: u64) -> &mut Producer {
        if self.by_id.len() >= MAX_PRODUCERS && !self.by_id.contains_key(&sequence.producer) {
            let idle = self.by_id.iter().filter(|(_, producer)| producer.in_flight == 0);
            if let Some(oldest) = idle.min_by_key(|(_, producer)| producer.last_ms).map(|(id, _)| *id) {
                self.by_id.remove(&oldest);
            }
        }
        self.by_id.entry(sequence.producer).or_insert_with(|| Producer {
            next: (sequence.epoch, sequence.first),
            in_flight: 0,
            epoch: sequence.epoch,
            batches: Vec::with_capacity(BATCHES),
            last_ms: now_ms,
            after_gap: None,
        })
    }
}

impl Producer {
    fn push(&mut self, sequence: ProducerSequence, messages: u32, first_index: u64, now_ms: u64) {
        if std::mem::replace(&mut self.epoch, sequence.epoch) != sequence.epoch {
            self.batches.clear();
        }
        self.batches.pop_if(|earlier_pieces| earlier_pieces.first == sequence.first);
        if self.batches.len() == BATCHES {
            self.batches.remove(0);
        }
        self.batches.push(Batch { first: sequence.first, messages, first_index });
        self.last_ms = now_ms;
    }
}

/// Compares epochs, and then sequence numbers, which wrap around at 2^31.
fn is_after((epoch, first): (u16, u32), (other_epoch, other_first): (u16, u32)) -> bool {
    epoch > other_epoch || epoch == other_epoch && (1..1 << 30).contains(&(first.wrapping_sub(other_first) % (1 << 31)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(epoch: u16, first: u32) -> ProducerSequence {
        ProducerSequence { producer: 7, epoch, first }
    }

    /// Stores batches of two messages; the index of each is ten times its first sequence number.
    fn with_batches(firsts: impl IntoIterator<Item = u32>) -> Producers {
        let mut producers = Producers::default();
        for first in firsts {
            assert_eq!(producers.classify(at(1, first), 2), Verdict::New);
            producers.sent(first.into(), at(1, first), 2, 1000);
            producers.stored(first.into(), u64::from(first) * 10 + 1, 1000);
        }
        producers
    }

    #[test]
    fn only_a_loss_explains_a_gap_and_the_oldest_unanswered_batch_comes_first() {
        let mut producers = with_batches([10]);
        let mut send = |first, has_lost| match producers.resume(at(1, first), |_, _| has_lost) {
            true => None,
            false => Some(producers.classify(at(1, first), 2)),
        };
        assert_eq!([send(20, false), send(20, false)], [Some(Verdict::OutOfOrder { expected: 12 }); 2]);
        assert_eq!(send(10, true), Some(Verdict::Duplicate(100)));
        // The batch 20 has failed on its way to the topic.
        assert_eq!([send(22, true), send(24, true), send(20, true)], [None, None, Some(Verdict::New)]);
    }

    #[test]
    fn verdicts_are_the_same_before_and_after_a_snapshot() {
        let live = with_batches([10, 12, 14, 16, 18, 20]);
        for producers in [&Producers::restore(&live.snapshot()), &live] {
            for (sequence, messages, expected) in [
                (at(1, 22), 9, Verdict::New),
                (at(1, 20), 2, Verdict::Duplicate(200)),
                (at(1, 12), 2, Verdict::Duplicate(120)),
                (at(1, 10), 2, Verdict::OutOfOrder { expected: 22 }),
                (at(1, 20), 3, Verdict::OutOfOrder { expected: 22 }),
                (at(1, 23), 1, Verdict::OutOfOrder { expected: 22 }),
                (at(0, 22), 1, Verdict::Fenced { epoch: 1 }),
                (at(0, 20), 2, Verdict::Fenced { epoch: 1 }),
                (at(2, 0), 1, Verdict::New),
                (at(2, 20), 2, Verdict::OutOfOrder { expected: 0 }),
                (ProducerSequence { producer: 8, ..at(0, 99) }, 1, Verdict::New),
            ] {
                assert_eq!(producers.classify(sequence, messages), expected, "{sequence:?} {messages}");
            }
        }
    }

    #[test]
    fn the_pieces_of_a_batch_count_as_one_and_continue_after_a_failure() {
        let (mut live, mut replayed) = (with_batches([10]), with_batches([10]));
        (1..=9).for_each(|end| live.sent(end.into(), at(1, 12), end, 1000));
        for end in 1..=7 {
            live.stored(end.into(), 199 + u64::from(end), 1000);
            replayed.replay(at(1, 12), end, 200, 1000);
        }
        assert_eq!((live.stored_part(at(1, 12), 9), live.classify(at(1, 12), 9)), (None, Verdict::Undecided));
        live.failed(8);
        for mut producers in [Producers::restore(&live.snapshot()), live, replayed] {
            assert_eq!(producers.stored_part(at(1, 12), 9), Some(7));
            assert!(matches!(producers.classify(at(1, 21), 1), Verdict::OutOfOrder { .. }));
            producers.sent(20, at(1, 12), 9, 1000);
            producers.stored(20, 208, 1000);
            let verdicts = [(10, 2), (12, 9), (21, 1)].map(|(first, count)| producers.classify(at(1, first), count));
            assert_eq!(verdicts, [Verdict::Duplicate(100), Verdict::Duplicate(200), Verdict::New]);
        }
    }

    #[test]
    fn sequence_numbers_wrap_around() {
        let producers = with_batches([(1 << 31) - 3, (1 << 31) - 1]);
        assert_eq!(producers.classify(at(1, 1), 1), Verdict::New);
        assert_eq!(producers.list()[0].last_sequence, 0);
    }

    #[test]
    fn a_later_batch_does_not_overtake_a_failed_first_one() {
        let mut producers = Producers::default();
        (0..2).for_each(|first| producers.sent(first.into(), at(0, first), 1, 0));
        assert_eq!(producers.classify(at(0, 0), 1), Verdict::Undecided);
        (0..2).for_each(|token| producers.failed(token));
        assert_eq!(producers.classify(at(0, 1), 1), Verdict::OutOfOrder { expected: 0 });
        assert_eq!(producers.classify(at(0, 0), 1), Verdict::New);
    }

    #[test]
    fn stored_form_is_stable() {
        let golden = vec![("v1:7:1:10+2@100,12+2@120".to_owned(), 1000)];
        assert_eq!(with_batches([10, 12]).snapshot(), golden);
        let others = ["v2:8:1:1+1@1", "v1:9:1:1+0@1", "v1:9", "v1:x:1:1+1@1"].map(|name| (name.to_owned(), -1));
        assert_eq!(Producers::restore(&[&golden[..], &others].concat()).snapshot(), golden);
    }

    #[test]
    fn silent_and_surplus_producers_are_forgotten() {
        let mut producers = Producers::default();
        for producer in 0..=MAX_PRODUCERS as u64 {
            producers.replay(ProducerSequence { producer, ..at(0, 0) }, 1, producer, producer);
        }
        assert_eq!((producers.list().len(), producers.list()[0].producer), (MAX_PRODUCERS, 1));
        assert!(!producers.expire(EXPIRY_MS) && producers.expire(EXPIRY_MS + 10));
        assert_eq!(producers.list()[0].producer, 11);
    }

    proptest! {
        /// A client with up to five batches in flight resends from its first unanswered one, while writes fail with
        /// any outcome and the owner crashes with a snapshot of any age.
        #[test]
        fn every_batch_is_stored_once_and_in_order(steps in prop::collection::vec((0..9u8, 0..8usize), 0..300)) {
            let mut producers = Producers::default();
            let (mut log, mut writing) = (Vec::<u32>::new(), VecDeque::<u32>::new());
            let (mut answered, mut next, mut snapshot, mut covered) = (0, 0, Vec::new(), 0);
            for (step, choice) in steps {
                match step {
                    0..=3 if next < answered + BATCHES as u32 => match producers.classify(at(0, next), 1) {
                        Verdict::New => {
                            producers.sent(next.into(), at(0, next), 1, 0);
                            writing.push_back(next);
                            next += 1;
                        }
                        Verdict::Duplicate(index) => {
                            prop_assert_eq!(log[index as usize], next);
                            answered += u32::from(answered == next);
                            next += 1;
                        }
                        Verdict::Undecided => prop_assert!(writing.contains(&next)),
                        other => prop_assert!(false, "{other:?} for {next}"),
                    },
                    4 | 5 => if let Some(first) = writing.pop_front() {
                        producers.stored(first.into(), log.len() as u64, 0);
                        log.push(first);
                        answered += u32::from(answered == first && first < next && choice > 0);
                    },
                    6 => next = answered,
                    7 => (snapshot, covered) = (producers.snapshot(), log.len().saturating_sub(choice)),
                    8 => {
                        writing.iter().for_each(|first| producers.failed((*first).into()));
                        log.extend(writing.drain(..).take(choice / 2));
                        if choice % 2 == 0 {
                            producers = Producers::restore(&snapshot);
                        }
                        for (index, first) in log.iter().enumerate().skip(covered) {
                            producers.replay(at(0, *first), 1, index as u64, 0);
                        }
                        next = answered;
                    }
                    _ => {}
                }
                prop_assert!(log.iter().copied().eq(0..log.len() as u32), "{log:?}");
            }
        }
    }
}
