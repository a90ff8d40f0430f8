//! What the topics of a cluster have promised so far, and whether what they show keeps the promises.
//!
//! All is judged when a broker says it, in the order in which it does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use topics::{Publish, SubscriptionType};

use super::plan::{Plan, SubscriptionPlan};
use super::traffic::Connection;
use crate::broken::{Broken, promise};

/// One message of one producer, counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in super::super) struct Message {
    /// Counted over all links.
    pub(super) producer: usize,
    pub(super) number: u64,
}

/// A broker's process: its place, and how many were there before.
pub(super) type Life = (usize, u32);

/// A consumer, as far as one broker's process knows it.
pub(super) type Holder = (Life, Connection);

pub(super) struct Promises {
    topics: Vec<Topic>,
}

struct Topic {
    deduplicates: bool,
    /// Who has opened it last.
    server: Option<Life>,
    /// Somebody has taken it from its owner by force, who may not know, and goes on with what he has in memory.
    overlaps: bool,
    /// What lies where, from all that was said about it.
    entries: BTreeMap<Position, Message>,
    /// Those whose producers were told that they are stored.
    stored: BTreeSet<Message>,
    /// Who gave receipts for entries of a ledger.
    writers: BTreeMap<LedgerId, Life>,
    subscriptions: Vec<Subscription>,
}

struct Subscription {
    kind: SubscriptionType,
    /// Sent to a consumer at some time.
    delivered: BTreeSet<Message>,
    /// A consumer has said that it is done with it.
    settled: BTreeSet<Position>,
    /// A consumer was told that his acknowledgement is stored.
    acked: BTreeSet<Position>,
    /// The same for all up to here.
    acked_through: Position,
    /// Sent by that process, and not settled.
    held: BTreeMap<Life, BTreeMap<Position, Connection>>,
}

impl Promises {
    pub(super) fn new(plan: &Plan) -> Promises {
        let subscription = |plan: &SubscriptionPlan| Subscription {
            kind: plan.kind,
            delivered: BTreeSet::new(),
            settled: BTreeSet::new(),
            acked: BTreeSet::new(),
            acked_through: Position::EARLIEST,
            held: BTreeMap::new(),
        };
        let topics = plan.topics.iter().map(|topic| Topic {
            deduplicates: topic.deduplicates,
            server: None,
            overlaps: false,
            entries: BTreeMap::new(),
            stored: BTreeSet::new(),
            writers: BTreeMap::new(),
            subscriptions: topic.subscriptions.iter().map(subscription).collect(),
        });
        Promises { topics: topics.collect() }
    }

    pub(super) fn taken_away(&mut self, topic: usize) {
        self.topics[topic].overlaps = true;
    }

    /// No broker lives on that was there until now.
    pub(super) fn all_new(&mut self) {
        self.topics.iter_mut().for_each(|topic| topic.overlaps = false);
    }

    /// A broker serves the topic. Answers whether it was another's before.
    pub(super) fn served(&mut self, topic: usize, by: Life) -> bool {
        self.topics[topic].server.replace(by).is_some_and(|before| before.0 != by.0)
    }

    /// A producer is told that its message is stored; `None`: somewhere.
    pub(super) fn receipt(
        &mut self,
        topic: usize,
        by: Life,
        message: Message,
        position: Option<Position>,
    ) -> Result<(), Broken> {
        let topic = &mut self.topics[topic];
        topic.stored.insert(message);
        let Some(position) = position else {
            promise!(topic.deduplicates, "{message} has a receipt without a position");
            return Ok(());
        };
        let writer = *topic.writers.entry(position.ledger).or_insert(by);
        promise!(writer == by, "ledger {} has entries of two brokers, {writer:?} and {by:?}", position.ledger);
        topic.lies_at(position, message)
    }

    /// A consumer is sent a message.
    pub(super) fn delivered(
        &mut self,
        (topic, subscription): (usize, usize),
        (life, to): Holder,
        position: Position,
        message: Message,
    ) -> Result<(), Broken> {
        self.topics[topic].lies_at(position, message)?;
        let Topic { entries, subscriptions, overlaps, .. } = &mut self.topics[topic];
        let subscription = &mut subscriptions[subscription];
        promise!(
            !subscription.is_acked(position) || *overlaps,
            "{message} at {position} comes again, but its acknowledgement has a receipt"
        );
        let held = subscription.held.entry(life).or_default();
        let is_bound = |other: &Message| match subscription.kind {
            SubscriptionType::Exclusive | SubscriptionType::Failover => true,
            SubscriptionType::Shared => false,
            SubscriptionType::KeyShared => other.key() == message.key(),
        };
        let before = entries.range(..position).filter(|(_, other)| is_bound(other));
        for (earlier, other) in before.filter(|(earlier, _)| !subscription.settled.contains(earlier)) {
            promise!(
                held.get(earlier) == Some(&to),
                "{message} at {position} is sent to {to:?} before {other} at {earlier}, which {:?} has",
                held.get(earlier)
            );
        }
        if subscription.kind == SubscriptionType::KeyShared {
            let elsewhere = held.iter().find(|(at, holder)| **holder != to && is_bound(&entries[*at]));
            promise!(elsewhere.is_none(), "{message} is sent to {to:?}, but {elsewhere:?} has one of its key");
        }
        held.insert(position, to);
        subscription.delivered.insert(message);
        Ok(())
    }

    /// An acknowledgement has got to a broker.
    pub(super) fn settled(&mut self, (topic, subscription): (usize, usize), position: Position, is_cumulative: bool) {
        let Topic { entries, subscriptions, .. } = &mut self.topics[topic];
        let subscription = &mut subscriptions[subscription];
        match is_cumulative {
            true => subscription.settled.extend(entries.range(..=position).map(|(position, _)| *position)),
            false => drop(subscription.settled.insert(position)),
        }
        let settled = &subscription.settled;
        subscription.held.values_mut().for_each(|held| held.retain(|position, _| !settled.contains(position)));
    }

    /// A consumer is told that its acknowledgement is stored.
    pub(super) fn acked(&mut self, (topic, subscription): (usize, usize), position: Position, is_cumulative: bool) {
        let subscription = &mut self.topics[topic].subscriptions[subscription];
        match is_cumulative {
            true => subscription.acked_through = subscription.acked_through.max(position),
            false => drop(subscription.acked.insert(position)),
        }
    }

    /// A consumer is gone, for its broker.
    pub(super) fn left(&mut self, (topic, subscription): (usize, usize), (life, who): Holder) {
        if let Some(held) = self.topics[topic].subscriptions[subscription].held.get_mut(&life) {
            held.retain(|_, holder| *holder != who);
        }
    }

    /// The first message with a receipt that a subscription has never sent to anybody, or that nobody has acknowledged.
    pub(super) fn missing(&self, topic: usize, subscription: usize) -> Option<Message> {
        let topic = &self.topics[topic];
        let subscription = &topic.subscriptions[subscription];
        let open = topic.entries.iter().filter(|(at, _)| !subscription.settled.contains(at));
        let never = topic.stored.iter().find(|message| !subscription.delivered.contains(message));
        never.or(open.map(|(_, message)| message).find(|message| topic.stored.contains(message))).copied()
    }

    /// Whether all that has a receipt is among what was read.
    pub(super) fn is_complete(&self, topic: usize, read: &BTreeMap<Position, Message>) -> bool {
        let messages: BTreeSet<&Message> = read.values().collect();
        self.topics[topic].stored.iter().all(|message| messages.contains(message))
    }

    /// Judges all that a topic holds, from its beginning.
    pub(super) fn read(&self, topic: usize, read: &BTreeMap<Position, Message>) -> Result<(), Broken> {
        let topic = &self.topics[topic];
        for (position, message) in &topic.entries {
            promise!(read.get(position) == Some(message), "{message} was at {position}, and is not there any more");
        }
        let mut next: BTreeMap<usize, u64> = BTreeMap::new();
        for (position, message) in read {
            let next = next.entry(message.producer).or_default();
            promise!(message.number <= *next, "{message} at {position} lies before the one with number {next}");
            promise!(message.number == *next || !topic.deduplicates, "{message} lies there twice, also at {position}");
            *next = (*next).max(message.number + 1);
        }
        Ok(())
    }
}

impl Topic {
    fn lies_at(&mut self, position: Position, message: Message) -> Result<(), Broken> {
        let there = *self.entries.entry(position).or_insert(message);
        promise!(there == message, "{there} and {message} both lie at {position}");
        Ok(())
    }
}

impl Subscription {
    fn is_acked(&self, position: Position) -> bool {
        position <= self.acked_through || self.acked.contains(&position)
    }
}

impl Message {
    fn key(self) -> u64 {
        self.number % 5
    }

    /// As its producer sends it.
    pub(super) fn publish(self) -> Publish {
        let metadata = MessageMetadata {
            producer_name: format!("producer-{}", self.producer),
            sequence_id: self.number,
            publish_time: 1,
            partition_key: Some(format!("key-{}", self.key())),
            ..MessageMetadata::default()
        };
        let payload = PayloadBlock::build(&metadata, self.to_string().as_bytes()).into_bytes();
        Publish {
            sequence_id: self.number,
            highest_sequence_id: None,
            messages: 1,
            payload_crc: crc32c::crc32c(&payload),
            payload,
            is_chunk: false,
            transaction: None,
        }
    }

    /// From an entry as a consumer gets it.
    pub(super) fn parse(entry: &Bytes) -> Result<Message, Broken> {
        let read = || {
            let block = PayloadBlock::parse(entry.clone()).ok()?;
            block.verify().ok()?;
            let payload = block.payload().ok()?;
            let (producer, number) = std::str::from_utf8(&payload).ok()?.strip_prefix("message ")?.split_once(':')?;
            Some(Message { producer: producer.parse().ok()?, number: number.parse().ok()? })
        };
        read().ok_or_else(|| Broken(format!("a consumer gets an entry that nobody sent: {entry:?}")))
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {}:{}", self.producer, self.number)
    }
}
