//! Tracks and groups the acknowledgements that are still to be sent to the server. This module does no I/O.
//!
//! The server tracks whole entries, so a batch is acknowledged once all its messages are, unless batch index
//! acknowledgement is enabled.

use std::time::Duration;

use pulsar_proto::MessageId as Id;
use pulsar_proto::proto::MessageIdData;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

/// The settings for grouping acknowledgements.
#[derive(Debug, Clone, Copy)]
pub(super) struct Grouping {
    /// How long an acknowledgement waits for others. Zero sends each one immediately.
    pub(super) delay: Duration,
    /// Whether partly acknowledged batches are also reported to the server.
    pub(super) batch_index: bool,
}

/// One acknowledgement command.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum AckCommand {
    Individual(Vec<MessageIdData>),
    Cumulative(MessageIdData),
}

/// The number of acknowledgements that fills a group, as in Pulsar's clients.
const MAX_GROUP_SIZE: usize = 1000;

/// The pending acknowledgements of one partition's consumer, and the state of its partly acknowledged batches.
#[derive(Debug)]
pub(super) struct Acks {
    grouping: Grouping,
    individual: Vec<MessageIdData>,
    cumulative: Option<MessageIdData>,
    /// The batches that have been delivered at least in part and still contain unacknowledged messages.
    batches: FxHashMap<Entry, Batch>,
    /// The entries in `batches` that have had a message acknowledged since the last command.
    touched: Vec<Entry>,
    /// The time at which the pending acknowledgements must be sent, if there are any.
    due: Option<Instant>,
}

/// The position of an entry: ledger id and entry id.
pub(super) type Entry = (i64, i64);

/// The acknowledgement state of one batch.
#[derive(Debug)]
struct Batch {
    unacked: BitSet,
    /// The messages that no transaction has acknowledged, once one has. They stay in `unacked`, because it may abort.
    outside_transactions: Option<BitSet>,
    partition: i32,
    /// The number of messages in the batch.
    size: u32,
    /// Whether the entry is listed in `Acks::touched`.
    touched: bool,
}

impl Acks {
    pub(super) fn new(grouping: Grouping) -> Self {
        Acks {
            grouping,
            individual: Vec::new(),
            cumulative: None,
            batches: FxHashMap::default(),
            touched: Vec::new(),
            due: None,
        }
    }

    /// Starts tracking a batch of `size` messages. `server` is the server's bit set of unacknowledged messages; empty
    /// means all of them.
    pub(super) fn begin_batch(&mut self, id: Id, size: u32, server: &[i64]) {
        let batch = self.batches.entry((id.ledger_id, id.entry_id)).or_insert_with(|| Batch {
            unacked: BitSet::full(size),
            outside_transactions: None,
            partition: id.partition,
            size,
            touched: false,
        });
        batch.outside_transactions = None;
        if !server.is_empty() {
            batch.unacked.intersect(server);
        }
    }

    /// Returns whether message `index` of a batch is unacknowledged and must therefore be delivered.
    pub(super) fn is_unacked(&self, entry: Entry, index: u32) -> bool {
        self.batches.get(&entry).is_some_and(|batch| batch.unacked.contains(index))
    }

    /// Acknowledges one message. Returns whether this produced an acknowledgement to send.
    pub(super) fn individual(&mut self, id: Id, batch_size: u32, now: impl FnOnce() -> Instant) -> bool {
        let entry = (id.ledger_id, id.entry_id);
        match u32::try_from(id.batch_index).ok().filter(|_| batch_size > 0) {
            None => {
                self.batches.remove(&entry);
                self.individual.push(id.into());
            }
            Some(index) => {
                // The batch has since been scheduled for redelivery, so the message will arrive again.
                let Some(batch) = self.batches.get_mut(&entry) else { return false };
                batch.unacked.remove(index);
                if batch.unacked.is_empty() {
                    let whole = Id { batch_index: -1, ..id };
                    self.batches.remove(&entry);
                    self.individual.push(whole.into());
                } else if self.grouping.batch_index {
                    if !std::mem::replace(&mut batch.touched, true) {
                        self.touched.push(entry);
                    }
                } else {
                    return false;
                }
            }
        }
        self.schedule_flush(now)
    }

    /// Returns the id with which a transaction acknowledges one message.
    pub(super) fn in_transaction(&mut self, id: Id, batch_size: u32) -> MessageIdData {
        let whole = MessageIdData::from(Id { batch_index: -1, ..id });
        let Some(index) = u32::try_from(id.batch_index).ok().filter(|_| batch_size > 0) else { return whole };
        let entry = (id.ledger_id, id.entry_id);
        if let Some(batch) = self.batches.get_mut(&entry) {
            let outside = batch.outside_transactions.get_or_insert_with(|| batch.unacked.clone());
            outside.remove(index);
            outside.intersect(&batch.unacked.words);
            if outside.is_empty() && !batch.touched {
                self.batches.remove(&entry);
            }
        }
        let mut others = BitSet::full(batch_size);
        others.remove(index);
        MessageIdData { ack_set: others.words, batch_size: i32::try_from(batch_size).ok(), ..whole }
    }

    /// Queues acknowledgements for whole entries. They are sent with the next acknowledged message.
    pub(super) fn whole_entries(&mut self, ids: Vec<Id>) {
        self.individual.extend(ids.into_iter().map(MessageIdData::from));
    }

    /// Acknowledges everything up to and including a message. Returns whether there is an acknowledgement to send.
    pub(super) fn cumulative(&mut self, id: Id, batch_size: u32, now: impl FnOnce() -> Instant) -> bool {
        let entry = (id.ledger_id, id.entry_id);
        self.batches.retain(|before, _| *before >= entry);
        let index = u32::try_from(id.batch_index).ok().filter(|_| batch_size > 0);
        let rest = index.and_then(|index| {
            // A batch that has since been scheduled for redelivery is not tracked, so assume that its later messages
            // are unacknowledged.
            let mut whole = BitSet::full(batch_size);
            let unacked = self.batches.get_mut(&entry).map_or(&mut whole, |batch| &mut batch.unacked);
            unacked.remove_through(index);
            (!unacked.is_empty()).then(|| unacked.words.clone())
        });
        let up_to = match rest {
            Some(words) if self.grouping.batch_index => MessageIdData {
                ack_set: words,
                batch_size: i32::try_from(batch_size).ok(),
                ..MessageIdData::from(Id { batch_index: -1, ..id })
            },
            // The batch is only partly acknowledged, so acknowledge up to the preceding entry.
            Some(_) => Id { entry_id: id.entry_id - 1, batch_index: -1, ..id }.into(),
            None => {
                self.batches.remove(&entry);
                Id { batch_index: -1, ..id }.into()
            }
        };
        // The highest position wins, regardless of call order. An empty ack set covers the whole entry.
        let is_behind = |pending: &MessageIdData| {
            // Compare as signed numbers, because the position before the first entry of a ledger is -1.
            let at = |id: &MessageIdData| (id.ledger_id as i64, id.entry_id as i64);
            at(pending) > at(&up_to) || (at(pending) == at(&up_to) && pending.ack_set.is_empty())
        };
        if !self.cumulative.as_ref().is_some_and(is_behind) {
            self.cumulative = Some(up_to);
        }
        self.schedule_flush(now)
    }

    fn schedule_flush(&mut self, now: impl FnOnce() -> Instant) -> bool {
        if self.due.is_none() {
            self.due = Some(now() + self.grouping.delay);
        }
        true
    }

    /// Stops tracking an entry. If it is a batch, returns the set of its unacknowledged messages.
    pub(super) fn forget(&mut self, entry: Entry) -> Option<BitSet> {
        self.batches.remove(&entry).map(|batch| batch.unacked)
    }

    /// Stops tracking all batches, because they may be redelivered in full to this or another consumer.
    pub(super) fn forget_batches(&mut self) {
        self.batches.clear();
        self.touched.clear();
    }

    /// Returns the time at which the pending acknowledgements must be sent. The caller sends them earlier if the group
    /// is full.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_group_full(&self) -> bool {
        self.grouping.delay.is_zero() || self.individual.len() >= MAX_GROUP_SIZE
    }

    /// Moves all pending acknowledgements into `out` as commands.
    pub(super) fn take(&mut self, out: &mut Vec<AckCommand>) {
        self.due = None;
        out.extend(self.cumulative.take().map(AckCommand::Cumulative));
        for entry in self.touched.drain(..) {
            let Some(batch) = self.batches.get_mut(&entry) else { continue };
            batch.touched = false;
            self.individual.push(MessageIdData {
                ack_set: batch.unacked.words.clone(),
                batch_size: i32::try_from(batch.size).ok(),
                ..Id::new(entry.0, entry.1, batch.partition).into()
            });
        }
        if !self.individual.is_empty() {
            out.push(AckCommand::Individual(std::mem::take(&mut self.individual)));
        }
    }
}

/// One bit per message of a batch, stored in 64-bit words as on the wire.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BitSet {
    words: Vec<i64>,
}

impl BitSet {
    fn full(size: u32) -> Self {
        let mut words = vec![-1; (size / 64) as usize];
        if !size.is_multiple_of(64) {
            words.push(((1u64 << (size % 64)) - 1) as i64);
        }
        BitSet { words }
    }

    fn intersect(&mut self, other: &[i64]) {
        for (index, word) in self.words.iter_mut().enumerate() {
            *word &= other.get(index).copied().unwrap_or(0);
        }
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        self.words.get((index / 64) as usize).is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    fn remove(&mut self, index: u32) {
        if let Some(word) = self.words.get_mut((index / 64) as usize) {
            *word &= !(1 << (index % 64));
        }
    }

    fn remove_through(&mut self, index: u32) {
        (0..=index).for_each(|index| self.remove(index));
    }

    fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pulsar_proto::MessageId as Id;
    use tokio::time::Instant;

    use super::{AckCommand, Acks, Grouping};

    fn now() -> Instant {
        Instant::now()
    }

    /// Events: `b1=3` starts a batch of 3 messages in entry 1, `a1` acknowledges entry 1, `a1.2` acknowledges its
    /// message 2, `c…` acknowledges cumulatively, and `!` takes the pending commands. Expected: `i` is an individual
    /// and `c` a cumulative acknowledgement; `/` is followed by the batch's unacknowledged bits.
    fn check(batch_index: bool, events: &str, expected: &str) {
        let mut acks = Acks::new(Grouping { delay: Duration::from_millis(100), batch_index });
        let mut taken = Vec::new();
        for event in events.split(' ') {
            let (kind, rest) = event.split_at(1);
            let number = |text: &str| text.parse::<i64>().unwrap();
            let id = |text: &str| match text.split_once('.') {
                Some((entry, index)) => {
                    (Id { ledger_id: 5, entry_id: number(entry), partition: -1, batch_index: number(index) as i32 }, 3)
                }
                None => (Id::new(5, number(text), -1), 0),
            };
            match kind {
                "b" => {
                    let (entry, size) = rest.split_once('=').unwrap();
                    acks.begin_batch(Id::new(5, number(entry), -1), number(size) as u32, &[]);
                }
                "a" => {
                    let (id, size) = id(rest);
                    acks.individual(id, size, now);
                }
                "c" => {
                    let (id, size) = id(rest);
                    acks.cumulative(id, size, now);
                }
                "!" => acks.take(&mut taken),
                _ => panic!("{event}"),
            }
        }
        let show = |id: &pulsar_proto::proto::MessageIdData| match &id.ack_set[..] {
            [] => id.entry_id.to_string(),
            words => format!("{}/{:b}", id.entry_id, words[0]),
        };
        let shown: Vec<String> = taken
            .iter()
            .map(|command| match command {
                AckCommand::Individual(ids) => format!("i{}", ids.iter().map(show).collect::<Vec<_>>().join(",")),
                AckCommand::Cumulative(id) => format!("c{}", show(id)),
            })
            .collect();
        assert_eq!(shown.join(" "), expected, "{events}");
        assert!(taken.is_empty() || acks.due().is_none());
    }

    #[test]
    fn entries_are_acknowledged_in_groups() {
        check(false, "a1 a2 !", "i1,2");
        check(false, "a1 ! a2 !", "i1 i2");
        check(false, "c4 c7 a9 !", "c7 i9");
        check(false, "c7 c4 !", "c7");
    }

    #[test]
    fn a_batch_is_acknowledged_when_its_last_message_is() {
        check(false, "b1=3 a1.0 a1.2 !", "");
        check(false, "b1=3 a1.0 a1.2 a1.1 !", "i1");
        check(false, "b1=3 a1.0 a1.0 a1.0 !", "");
        check(false, "b1=3 c1.1 !", "c0");
        check(false, "b1=3 c1.1 c1.2 !", "c1");
        check(false, "b1=3 b2=3 c2.0 a1.0 !", "c1");
        // After a reconnection, the batch is no longer tracked.
        check(false, "a1.0 !", "");
        check(false, "c1.1 !", "c0");
        check(false, "c1.2 !", "c1");
        check(false, "c1.2 c1.0 !", "c1");
        // The position before the first entry of the ledger is -1.
        check(false, "b0=2 c0.0 !", "c18446744073709551615");
        check(false, "b0=2 c0.0 c0.1 !", "c0");
    }

    #[test]
    fn partial_batches_are_sent_with_batch_index_ack() {
        check(true, "b1=3 a1.0 !", "i1/110");
        check(true, "b1=3 a1.0 a1.2 ! a1.1 !", "i1/10 i1");
        check(true, "b1=3 c1.1 !", "c1/100");
        check(true, "c1.0 !", "c1/110");
    }

    #[test]
    fn messages_acknowledged_locally_or_on_the_server_are_not_redelivered() {
        let mut acks = Acks::new(Grouping { delay: Duration::ZERO, batch_index: false });
        let id = Id::new(5, 1, -1);
        acks.begin_batch(id, 70, &[]);
        acks.individual(Id { batch_index: 65, ..id }, 70, now);
        acks.begin_batch(id, 70, &[-2, -1]);
        let handed_out: Vec<u32> = (0..72).filter(|index| acks.is_unacked((5, 1), *index)).collect();
        let expected: Vec<u32> = (1..70).filter(|index| *index != 65).collect();
        assert_eq!(handed_out, expected);
    }
}
