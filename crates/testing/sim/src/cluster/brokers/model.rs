//! The model of what the topics of a cluster have acknowledged so far, and the invariants checked against it.
//!
//! Each output of a broker is checked when it is sent, in the order of sending.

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
use crate::invariant::{InvariantError, ensure_invariant};

/// One message of one producer, counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in super::super) struct Message {
    /// The producer's index among all links.
    pub(super) producer: usize,
    pub(super) number: u64,
}

/// Identifies one process of a broker: the broker's number and the number of its earlier processes.
pub(super) type Incarnation = (usize, u32);

/// Identifies a consumer within one broker process.
pub(super) type Holder = (Incarnation, Connection);

/// The expected state of all topics, by their index in the plan.
pub(super) struct Model {
    topics: Vec<Topic>,
}

/// What receipts and deliveries have shown about one topic.
struct Topic {
    deduplicates: bool,
    /// The process that opened the topic last.
    server: Option<Incarnation>,
    /// Whether ownership was revoked by force or has expired. The old owner may keep serving from memory.
    may_have_stale_owner: bool,
    /// The message at each position, according to all receipts and deliveries.
    entries: BTreeMap<Position, Message>,
    /// The messages that have a send receipt.
    stored: BTreeSet<Message>,
    /// The process that sent receipts for the entries of each ledger.
    writers: BTreeMap<LedgerId, Incarnation>,
    subscriptions: Vec<Subscription>,
}

/// The deliveries and acknowledgements of one subscription.
struct Subscription {
    kind: SubscriptionType,
    /// Messages that were delivered to a consumer at least once.
    delivered: BTreeSet<Message>,
    /// Positions whose acknowledgement has reached a broker.
    acks_received: BTreeSet<Position>,
    /// Positions whose individual acknowledgement got a receipt.
    acked: BTreeSet<Position>,
    /// The highest position whose cumulative acknowledgement got a receipt.
    acked_through: Position,
    /// For each broker process, the positions that it delivered and that are not acknowledged yet, with their consumer.
    held: BTreeMap<Incarnation, BTreeMap<Position, Connection>>,
}

impl Model {
    pub(super) fn new(plan: &Plan) -> Model {
        let subscription = |plan: &SubscriptionPlan| Subscription {
            kind: plan.kind,
            delivered: BTreeSet::new(),
            acks_received: BTreeSet::new(),
            acked: BTreeSet::new(),
            acked_through: Position::EARLIEST,
            held: BTreeMap::new(),
        };
        let topics = plan.topics.iter().map(|topic| Topic {
            deduplicates: topic.deduplicates,
            server: None,
            may_have_stale_owner: false,
            entries: BTreeMap::new(),
            stored: BTreeSet::new(),
            writers: BTreeMap::new(),
            subscriptions: topic.subscriptions.iter().map(subscription).collect(),
        });
        Model { topics: topics.collect() }
    }

    pub(super) fn ownership_revoked(&mut self, topic: usize) {
        self.topics[topic].may_have_stale_owner = true;
    }

    /// Records that all brokers were restarted, so that no stale owner is left.
    pub(super) fn all_brokers_restarted(&mut self) {
        self.topics.iter_mut().for_each(|topic| topic.may_have_stale_owner = false);
    }

    /// Records that a broker serves the topic, and returns whether another broker served it before.
    pub(super) fn served(&mut self, topic: usize, by: Incarnation) -> bool {
        self.topics[topic].server.replace(by).is_some_and(|before| before.0 != by.0)
    }

    /// Checks a send receipt. `position` is `None` for a duplicate, whose receipt has no position.
    pub(super) fn receipt(
        &mut self,
        topic: usize,
        by: Incarnation,
        message: Message,
        position: Option<Position>,
    ) -> Result<(), InvariantError> {
        let topic = &mut self.topics[topic];
        topic.stored.insert(message);
        let Some(position) = position else {
            ensure_invariant!(topic.deduplicates, "{message} has a receipt without a position");
            return Ok(());
        };
        let writer = *topic.writers.entry(position.ledger).or_insert(by);
        ensure_invariant!(writer == by, "ledger {} has entries of two brokers, {writer:?} and {by:?}", position.ledger);
        topic.record_position(position, message)
    }

    /// Checks the delivery of a message to a consumer.
    pub(super) fn delivered(
        &mut self,
        (topic, subscription): (usize, usize),
        (incarnation, to): Holder,
        position: Position,
        message: Message,
    ) -> Result<(), InvariantError> {
        self.topics[topic].record_position(position, message)?;
        let Topic { entries, subscriptions, may_have_stale_owner, .. } = &mut self.topics[topic];
        let subscription = &mut subscriptions[subscription];
        ensure_invariant!(
            !subscription.is_acked(position) || *may_have_stale_owner,
            "{message} at {position} is redelivered, although its acknowledgement got a receipt"
        );
        let held = subscription.held.entry(incarnation).or_default();
        let must_stay_ordered = |other: &Message| match subscription.kind {
            SubscriptionType::Exclusive | SubscriptionType::Failover => true,
            SubscriptionType::Shared => false,
            SubscriptionType::KeyShared => other.key() == message.key(),
        };
        let before = entries.range(..position).filter(|(_, other)| must_stay_ordered(other));
        for (earlier, other) in before.filter(|(earlier, _)| !subscription.acks_received.contains(earlier)) {
            ensure_invariant!(
                held.get(earlier) == Some(&to),
                "{message} at {position} is sent to {to:?} before {other} at {earlier}, which {:?} has",
                held.get(earlier)
            );
        }
        if subscription.kind == SubscriptionType::KeyShared {
            let elsewhere = held.iter().find(|(at, holder)| **holder != to && must_stay_ordered(&entries[*at]));
            ensure_invariant!(elsewhere.is_none(), "{message} is sent to {to:?}, but {elsewhere:?} has one of its key");
        }
        held.insert(position, to);
        subscription.delivered.insert(message);
        Ok(())
    }

    /// Records that an acknowledgement has reached a broker.
    pub(super) fn ack_received(
        &mut self,
        (topic, subscription): (usize, usize),
        position: Position,
        is_cumulative: bool,
    ) {
        let Topic { entries, subscriptions, .. } = &mut self.topics[topic];
        let subscription = &mut subscriptions[subscription];
        match is_cumulative {
            true => subscription.acks_received.extend(entries.range(..=position).map(|(position, _)| *position)),
            false => drop(subscription.acks_received.insert(position)),
        }
        let settled = &subscription.acks_received;
        subscription.held.values_mut().for_each(|held| held.retain(|position, _| !settled.contains(position)));
    }

    /// Records that a consumer got the receipt for an acknowledgement.
    pub(super) fn acked(&mut self, (topic, subscription): (usize, usize), position: Position, is_cumulative: bool) {
        let subscription = &mut self.topics[topic].subscriptions[subscription];
        match is_cumulative {
            true => subscription.acked_through = subscription.acked_through.max(position),
            false => drop(subscription.acked.insert(position)),
        }
    }

    /// Records that a broker has removed a consumer.
    pub(super) fn consumer_removed(&mut self, (topic, subscription): (usize, usize), (incarnation, who): Holder) {
        if let Some(held) = self.topics[topic].subscriptions[subscription].held.get_mut(&incarnation) {
            held.retain(|_, holder| *holder != who);
        }
    }

    /// Returns the first message with a send receipt that the subscription has never delivered or that is not
    /// acknowledged yet.
    pub(super) fn missing(&self, topic: usize, subscription: usize) -> Option<Message> {
        let topic = &self.topics[topic];
        let subscription = &topic.subscriptions[subscription];
        let open = topic.entries.iter().filter(|(at, _)| !subscription.acks_received.contains(at));
        let never = topic.stored.iter().find(|message| !subscription.delivered.contains(message));
        never.or(open.map(|(_, message)| message).find(|message| topic.stored.contains(message))).copied()
    }

    /// Returns whether `read` contains every message that has a send receipt.
    pub(super) fn is_complete(&self, topic: usize, read: &BTreeMap<Position, Message>) -> bool {
        let messages: BTreeSet<&Message> = read.values().collect();
        self.topics[topic].stored.iter().all(|message| messages.contains(message))
    }

    /// Checks the complete content of a topic against the model.
    pub(super) fn read(&self, topic: usize, read: &BTreeMap<Position, Message>) -> Result<(), InvariantError> {
        let topic = &self.topics[topic];
        for (position, message) in &topic.entries {
            ensure_invariant!(
                read.get(position) == Some(message),
                "{message} was at {position}, and is not there any more"
            );
        }
        let mut next: BTreeMap<usize, u64> = BTreeMap::new();
        for (position, message) in read {
            let next = next.entry(message.producer).or_default();
            ensure_invariant!(
                message.number <= *next,
                "{message} at {position} is stored before the message with number {next}"
            );
            ensure_invariant!(
                message.number == *next || !topic.deduplicates,
                "{message} is stored twice, the second time at {position}"
            );
            *next = (*next).max(message.number + 1);
        }
        Ok(())
    }
}

impl Topic {
    fn record_position(&mut self, position: Position, message: Message) -> Result<(), InvariantError> {
        let there = *self.entries.entry(position).or_insert(message);
        ensure_invariant!(there == message, "{there} and {message} both have position {position}");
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

    /// Builds the publish request that the message's producer sends.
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
            sequencing: Default::default(),
            times: None,
            deliver_at_ms: 0,
            transaction: None,
        }
    }

    /// Parses the message from an entry as a consumer receives it.
    pub(super) fn parse(entry: &Bytes) -> Result<Message, InvariantError> {
        let read = || {
            let block = PayloadBlock::parse(entry.clone()).ok()?;
            block.verify().ok()?;
            let payload = block.payload().ok()?;
            let (producer, number) = std::str::from_utf8(&payload).ok()?.strip_prefix("message ")?.split_once(':')?;
            Some(Message { producer: producer.parse().ok()?, number: number.parse().ok()? })
        };
        read().ok_or_else(|| InvariantError(format!("a consumer gets an entry that no producer sent: {entry:?}")))
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {}:{}", self.producer, self.number)
    }
}
