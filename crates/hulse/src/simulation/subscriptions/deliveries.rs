//! Judges the deliveries to the consumers of one subscription. The rules also hold while a former owner still dispatches.
//!
//! Consumers are numbered in the order in which they begin to subscribe. On a Failover subscription, all messages count as
//! having one key.

use std::collections::{BTreeMap, BTreeSet};

/// The ledger, the entry and the index within the batch.
pub(super) type Id = (i64, i64, i32);

#[derive(Default)]
pub(super) struct Deliveries {
    consumers: usize,
    /// The number of each message that was delivered.
    seen: BTreeMap<Id, usize>,
    latest_of_key: BTreeMap<usize, Id>,
    /// The messages for which nobody has sent an acknowledgement, with their keys and the consumers that have got them.
    unacknowledged: BTreeMap<Id, (usize, BTreeSet<usize>)>,
    /// How many consumers there had been when a message got its first receipt.
    receipts: BTreeMap<Id, usize>,
}

impl Deliveries {
    pub(super) fn add_consumer(&mut self) -> usize {
        self.consumers += 1;
        self.consumers
    }

    /// Each earlier message of the key must be acknowledged, or have gone to the same consumer.
    pub(super) fn deliver(&mut self, consumer: usize, id: Id, key: usize, number: usize) -> Result<(), String> {
        match self.seen.insert(id, number) {
            Some(before) if before != number => return Err(format!("{id:?} was message {before} and is {number}")),
            Some(_) => {}
            None => {
                if let Some(later) = self.latest_of_key.insert(key, id).filter(|latest| *latest > id) {
                    return Err(format!("{later:?} has overtaken {id:?}"));
                }
                self.unacknowledged.insert(id, (key, BTreeSet::new()));
            }
        }
        if let Some((_, holders)) = self.unacknowledged.get_mut(&id) {
            holders.insert(consumer);
        }
        match self.unacknowledged.range(..id).find(|(_, (of, holders))| *of == key && !holders.contains(&consumer)) {
            Some((earlier, _)) => Err(format!("consumer {consumer} got {id:?} without the unacknowledged {earlier:?}")),
            None => Ok(()),
        }
    }

    pub(super) fn acknowledge(&mut self, id: Id) {
        self.unacknowledged.remove(&id);
    }

    /// Records a receipt from the connection that had delivered the message. It proves that the delivery came from the
    /// owner, which must have known of all receipts from before the consumer subscribed.
    pub(super) fn confirm(&mut self, consumer: usize, id: Id) -> Result<(), String> {
        match *self.receipts.entry(id).or_insert(self.consumers) < consumer {
            true => Err(format!("consumer {consumer} got {id:?} after the receipt for its acknowledgement")),
            false => Ok(()),
        }
    }

    /// Checks that exactly the messages of the log were delivered, and that none waits for its redelivery.
    pub(super) fn check_all_of(&self, log: &BTreeMap<Id, usize>) -> Result<(), String> {
        if let Some(id) = log.keys().chain(self.seen.keys()).find(|id| log.get(id) != self.seen.get(id)) {
            return Err(format!("{id:?} is {:?} in the log, but {:?} was delivered", log.get(id), self.seen.get(id)));
        }
        self.unacknowledged.keys().next().map_or(Ok(()), |id| Err(format!("{id:?} is not delivered again")))
    }
}

/// Each step is a consumer, what it does, and an entry. The log has the entries 0 to 2, of which 0 and 2 share a key.
#[test]
fn each_violation_is_named() {
    for (steps, expected) in [
        ("1 joins, 2 joins, 2 gets 1, 1 gets 0, 1 acks 0, 2 gets 2, 2 acks 1, 2 acks 2", ""),
        (
            "1 joins, 2 joins, 1 gets 0, 2 gets 0, 2 gets 2, 2 gets 1, 1 acks 0, 1 has receipt for 0,
             2 acks 0, 2 has receipt for 0, 2 acks 1, 2 acks 2",
            "",
        ),
        ("1 joins, 1 gets 2, 1 gets 0", "(0, 2, 0) has overtaken (0, 0, 0)"),
        ("1 joins, 2 joins, 1 gets 0, 2 gets 2", "consumer 2 got (0, 2, 0) without the unacknowledged (0, 0, 0)"),
        (
            "1 joins, 1 gets 0, 1 acks 0, 1 has receipt for 0, 2 joins, 2 gets 0, 2 acks 0, 2 has receipt for 0",
            "consumer 2 got (0, 0, 0) after the receipt for its acknowledgement",
        ),
        ("1 joins, 1 gets 0, 1 gets 2, 1 acks 0, 1 acks 2", "(0, 1, 0) is Some(1) in the log, but None was delivered"),
        ("1 joins, 1 gets 0, 1 gets 1, 1 gets 2, 1 acks 0, 1 acks 2", "(0, 1, 0) is not delivered again"),
    ] {
        let id = |number: usize| (0, number as i64, 0);
        let play = || {
            let mut deliveries = Deliveries::default();
            for step in steps.split(',') {
                let words: Vec<&str> = step.split_whitespace().collect();
                let (consumer, entry) = (words[0].parse().unwrap(), words[words.len() - 1].parse().unwrap_or(0));
                match words[1] {
                    "joins" => assert_eq!(deliveries.add_consumer(), consumer),
                    "gets" => deliveries.deliver(consumer, id(entry), entry % 2, entry)?,
                    "acks" => deliveries.acknowledge(id(entry)),
                    "has" => deliveries.confirm(consumer, id(entry))?,
                    other => panic!("unknown step `{other}`"),
                }
            }
            deliveries.check_all_of(&(0..3).map(|number| (id(number), number)).collect())
        };
        assert_eq!(play().err().unwrap_or_default(), expected, "{steps}");
    }
}
