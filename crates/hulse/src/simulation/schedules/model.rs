//! A model of one subscription that checks each delivery against the subscription's guarantees. This module does no
//! I/O.
//!
//! Consumers observe events with a delay. A rule is therefore applied only to messages that certainly left the server
//! after the event that they would contradict; [`Consumer`] explains how that is determined.
//!
//! A consumer *holds* a message that was delivered to it until the server takes the message back in order to redeliver
//! it (a *takeback*). All times are ticks of a logical clock.

use std::collections::{BTreeMap, BTreeSet};

/// The number of most recent lines that are shown of a long history.
const SHOWN: usize = 80;

/// The index of a message among all messages sent to a topic.
pub(super) type MessageNumber = usize;

/// The position of one copy of a message. A producer that gets no receipt resends, so a message may have several
/// copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MessagePosition {
    pub(super) partition: u32,
    pub(super) ledger: i64,
    pub(super) entry: i64,
    /// The batch index, or 0 if the entry is not a batch.
    pub(super) index: i32,
}

/// The scope within which a subscription guarantees order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Partitions,
    /// Order per key. As in Pulsar, a negatively acknowledged message is redelivered after later messages of its key
    /// that the consumer has already received.
    Keys,
    /// No order. This applies to shared subscriptions, and to messages without a key on key_shared ones.
    Nothing,
}

/// The guarantees of a subscription type.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) order: Order,
    /// Whether an unacknowledged message is held by at most one consumer. This is false for failover, where the
    /// previously active consumer keeps its messages and the next one receives them too.
    pub(super) one_holder: bool,
}

/// A violated guarantee and the messages involved.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) what: String,
    pub(super) messages: Vec<MessageNumber>,
}

/// The record of what was sent, delivered and acknowledged on one subscription.
pub(super) struct Model {
    rules: Rules,
    /// A logical clock that orders the events.
    tick: u64,
    messages: Vec<Message>,
    /// The unacknowledged messages of each ordering scope (partition or key).
    unacknowledged_by_scope: BTreeMap<String, BTreeSet<MessageNumber>>,
    copies: BTreeMap<MessagePosition, Copy>,
    /// The copies that have no confirmed acknowledgement.
    unconfirmed: BTreeSet<MessagePosition>,
    consumers: BTreeMap<u32, Consumer>,
    /// The tick at which the server last exited.
    restarted_at: u64,
    /// Whether the server is taking back the messages of all consumers, from [`Self::begin_takeback`] until that has
    /// finished.
    is_taking_back_all: bool,
    /// The time of the next event, which only the history shows.
    pub(super) now_ms: u128,
    /// A line for each event, with the message that it concerns.
    history: Vec<(Option<MessageNumber>, String)>,
}

/// A message that was given to a producer.
struct Message {
    /// The ordering scope (partition or key) of the message, if it has one.
    order_scope: Option<String>,
    /// The position from the producer's receipt, once that has arrived.
    stored_at: Option<MessagePosition>,
    /// The positions at which consumers have received the message.
    copies: Vec<MessagePosition>,
}

/// One stored copy of a message that has been delivered at least once.
struct Copy {
    number: MessageNumber,
    holders: Vec<Holder>,
    /// Whether a consumer has acknowledged the copy. The server may not have received that, so the copy may still be
    /// redelivered.
    acknowledged: bool,
    confirmed: Option<Confirmed>,
}

/// A consumer to which a copy was delivered, and the tick of that delivery.
#[derive(Clone, Copy)]
struct Holder {
    consumer: u32,
    since: u64,
    /// Whether the server may have taken the copy back from this consumer.
    returning: bool,
}

/// The server's receipt for an acknowledgement: the tick and the connection at which it arrived.
#[derive(Clone, Copy)]
struct Confirmed {
    at: u64,
    connection: u32,
}

/// The model's knowledge of one consumer.
///
/// A delivered message is known to have arrived after the consumer's queue was last seen empty. It was sent after an
/// event if it arrived after a later event on the same connection, or if the consumer subscribed or the server started
/// after that event.
struct Consumer {
    connection: u32,
    joined_at: u64,
    /// The tick at which the consumer's queue was last seen empty.
    empty_at: u64,
    /// The messages that the consumer has negatively acknowledged. The server may have taken back the whole batch while
    /// the consumer still receives the rest of it.
    nacked: BTreeSet<MessagePosition>,
    /// The entries that the consumer negatively acknowledged when the server may already have taken them back. That can
    /// affect a later copy in the consumer's queue.
    nacked_again: BTreeSet<MessagePosition>,
    /// A message that arrives before this tick may be one that the server has since taken back.
    uncertain_until: u64,
}

/// The value of [`Consumer::uncertain_until`] while the end of the uncertainty is not known.
const END_UNKNOWN: u64 = u64::MAX;

impl Model {
    pub(super) fn new(rules: Rules) -> Self {
        Model {
            rules,
            tick: 0,
            messages: Vec::new(),
            unacknowledged_by_scope: BTreeMap::new(),
            copies: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            consumers: BTreeMap::new(),
            restarted_at: 0,
            is_taking_back_all: false,
            now_ms: 0,
            history: Vec::new(),
        }
    }

    fn note(&mut self, message: Option<MessageNumber>, event: &str) -> u64 {
        self.tick += 1;
        self.history.push((message, format!("{:>7} ms  {event}", self.now_ms)));
        self.tick
    }

    /// Returns the last events of these messages, between those of the consumers and the server.
    pub(super) fn history_of(&self, messages: &[MessageNumber]) -> String {
        let events = self.history.iter().filter(|(message, _)| message.is_none_or(|it| messages.contains(&it)));
        let lines: Vec<&str> = events.map(|(_, line)| line.as_str()).collect();
        lines[lines.len().saturating_sub(SHOWN)..].join("\n")
    }

    /// Records that the next message was given to a partition's producer, and returns its number.
    pub(super) fn sent(&mut self, partition: u32, key: Option<&str>) -> MessageNumber {
        let number = self.messages.len();
        let order_scope = match (self.rules.order, key) {
            (Order::Partitions, _) => Some(format!("partition {partition}")),
            (Order::Keys, Some(key)) => Some(format!("key {key}")),
            (Order::Keys, None) | (Order::Nothing, _) => None,
        };
        if let Some(scope) = &order_scope {
            self.unacknowledged_by_scope.entry(scope.clone()).or_default().insert(number);
        }
        self.messages.push(Message { order_scope, stored_at: None, copies: Vec::new() });
        self.note(Some(number), &format!("message {number} is sent"));
        number
    }

    /// Records the receipt of a published message.
    pub(super) fn stored(&mut self, number: MessageNumber, position: MessagePosition) {
        self.messages[number].stored_at = Some(position);
        self.note(Some(number), &format!("message {number} has a receipt: {position}"));
    }

    /// Records a new consumer. Call it before the consumer subscribes.
    pub(super) fn joins(&mut self, consumer: u32, connection: u32) {
        let joined_at = self.note(None, &format!("consumer {consumer} joins on connection {connection}"));
        let uncertain_until = if self.is_taking_back_all { END_UNKNOWN } else { 0 };
        let (nacked, nacked_again) = Default::default();
        self.consumers.insert(
            consumer,
            Consumer { connection, joined_at, empty_at: joined_at, nacked, nacked_again, uncertain_until },
        );
    }

    /// Records that a consumer leaves, which frees its messages for others. Call it before the server can know.
    pub(super) fn leaves(&mut self, consumer: u32) {
        self.note(None, &format!("consumer {consumer} leaves"));
        self.consumers.remove(&consumer);
        self.release_messages(consumer);
    }

    /// Records that a consumer requested redelivery of everything on a subscription with per-partition order. Its next
    /// delivery starts from the first unacknowledged message, because clients discard the messages that were in flight.
    pub(super) fn redeliver_all(&mut self, consumer: u32) {
        self.note(None, &format!("consumer {consumer} requests redelivery of everything"));
        self.release_messages(consumer);
    }

    fn release_messages(&mut self, consumer: u32) {
        for copy in self.copies.values_mut() {
            copy.holders.retain(|holder| holder.consumer != consumer);
        }
    }

    /// Records that the consumer has taken every message that had arrived.
    pub(super) fn queue_is_empty(&mut self, consumer: u32) {
        self.tick += 1;
        if let Some(consumer) = self.consumers.get_mut(&consumer) {
            consumer.empty_at = self.tick;
        }
    }

    /// Records that the server starts taking back unacknowledged messages without individual requests. This affects one
    /// consumer when it requests redelivery of everything, or all consumers (`None`) when the topic is unloaded or the
    /// server stops.
    pub(super) fn begin_takeback(&mut self, consumer: Option<u32>, why: &str) {
        self.note(None, &consumer.map_or(why.to_owned(), |consumer| format!("consumer {consumer} {why}")));
        self.is_taking_back_all |= consumer.is_none();
        for (_, one) in self.consumers.iter_mut().filter(|(id, _)| consumer.is_none_or(|only| only == **id)) {
            one.uncertain_until = END_UNKNOWN;
        }
        for holder in self.copies.values_mut().flat_map(|copy| &mut copy.holders) {
            holder.returning |= consumer.is_none_or(|only| only == holder.consumer);
        }
    }

    /// Records that all messages sent before the takeback have arrived. `began` is the value of [`Self::now`] before
    /// [`Self::begin_takeback`] was called.
    pub(super) fn finish_takeback(&mut self, consumer: Option<u32>, began: u64) {
        let now = self.note(None, "everything that was sent before has arrived");
        self.is_taking_back_all &= consumer.is_some();
        for (_, one) in self.consumers.iter_mut().filter(|(id, _)| consumer.is_none_or(|only| only == **id)) {
            one.uncertain_until = now;
        }
        // A message that arrived since `began` may be a redelivery or may have been sent earlier, so its holder is
        // kept.
        for copy in self.copies.values_mut() {
            copy.holders.retain(|holder| {
                !holder.returning || holder.since > began || consumer.is_some_and(|only| only != holder.consumer)
            });
        }
    }

    /// Records that the server has exited and that everything it sent has arrived.
    pub(super) fn ended(&mut self) {
        self.restarted_at = self.note(None, "the server has ended");
        self.is_taking_back_all = false;
        self.copies.values_mut().for_each(|copy| copy.holders.clear());
        self.consumers.values_mut().for_each(|one| one.uncertain_until = self.restarted_at);
    }

    pub(super) fn now(&self) -> u64 {
        self.tick
    }

    /// Records and checks the delivery of a message to a consumer.
    ///
    /// # Errors
    /// A [`Violation`] if the delivery violates a guarantee.
    pub(super) fn delivered(
        &mut self,
        consumer: u32,
        number: MessageNumber,
        position: MessagePosition,
    ) -> Result<(), Violation> {
        let now = self.note(Some(number), &format!("consumer {consumer} receives message {number} ({position})"));
        let violation = |what: String, messages: &[MessageNumber]| Err(Violation { what, messages: messages.to_vec() });
        if number >= self.messages.len() {
            return violation(format!("message {number} was never sent"), &[]);
        }
        let Some(one) = self.consumers.get(&consumer) else {
            return violation(format!("consumer {consumer} is not there"), &[number]);
        };
        let known = self.copies.get(&position);
        if let Some(other) = known.filter(|copy| copy.number != number) {
            return violation(format!("two messages at {position}"), &[number, other.number]);
        }
        if let Some(confirmed) = known.and_then(|copy| copy.confirmed)
            && one.surely_sent_after(confirmed, self.restarted_at)
        {
            return violation(
                format!("message {number} came again after the receipt of its acknowledgement"),
                &[number],
            );
        }
        let batch = MessagePosition { index: 0, ..position };
        // The messages after a negatively acknowledged one in the same batch are still delivered, even if another
        // consumer now has the batch.
        let is_left_over = one.nacked.range(batch..position).next().is_some() || one.nacked_again.contains(&batch);
        // An earlier holder's acknowledgement may have reached the server after this copy was sent, which frees its key
        // for other consumers.
        let may_be_over = self.rules.one_holder && known.is_some_and(|copy| copy.acknowledged);
        let certain = one.empty_at > one.uncertain_until && !is_left_over && !may_be_over;
        if certain {
            self.check_holders(consumer, number, position)?;
            self.check_order(consumer, number, position)?;
        }
        let has_nacked = one.nacked.range(batch..=MessagePosition { index: i32::MAX, ..position }).next().is_some();
        let holder = Holder { consumer, since: now, returning: !certain || has_nacked };
        let copy = self.copies.entry(position).or_insert_with(|| {
            self.messages[number].copies.push(position);
            self.unconfirmed.insert(position);
            Copy { number, holders: Vec::new(), acknowledged: false, confirmed: None }
        });
        // A message that may have been queued since before an unload says nothing about which consumer holds it now.
        if self.rules.one_holder && certain {
            copy.holders.clear();
        }
        copy.holders.retain(|holder| holder.consumer != consumer);
        copy.holders.push(holder);
        if !copy.acknowledged
            && let Some(scope) = &self.messages[number].order_scope
        {
            self.unacknowledged_by_scope.entry(scope.clone()).or_default().insert(number);
        }
        Ok(())
    }

    fn check_holders(&self, consumer: u32, number: MessageNumber, position: MessagePosition) -> Result<(), Violation> {
        let holder = self.copies.get(&position).and_then(|copy| copy.holders.iter().find(|holder| !holder.returning));
        match holder.filter(|_| self.rules.one_holder) {
            Some(holder) => Err(Violation {
                what: format!("consumer {consumer} was given message {number}, which {} still has", holder.consumer),
                messages: vec![number],
            }),
            None => Ok(()),
        }
    }

    fn check_order(&self, consumer: u32, number: MessageNumber, position: MessagePosition) -> Result<(), Violation> {
        let Some(scope) = &self.messages[number].order_scope else { return Ok(()) };
        for &other in self.unacknowledged_by_scope.get(scope).into_iter().flatten().filter(|other| **other != number) {
            let copies = self.messages[other].copies.iter().map(|at| (at, &self.copies[at]));
            let mut unacknowledged = copies.clone().filter(|(_, copy)| !copy.acknowledged);
            let elsewhere = |(_, copy): (&MessagePosition, &Copy)| {
                copy.holders.iter().any(|one| one.consumer != consumer && !one.returning)
            };
            if self.rules.one_holder && unacknowledged.clone().any(elsewhere) {
                return Err(Violation {
                    what: format!(
                        "consumer {consumer} was given message {number} of {scope}, of which another still has {other}"
                    ),
                    messages: vec![other, number],
                });
            }
            let came = copies.clone().any(|(at, _)| *at < position);
            let has = |copy: &Copy| copy.holders.iter().any(|one| one.consumer == consumer);
            if other < number && (!came || unacknowledged.any(|(at, copy)| *at < position && !has(copy))) {
                return Err(Violation {
                    what: format!("consumer {consumer} was given message {number} of {scope} before message {other}"),
                    messages: vec![other, number],
                });
            }
        }
        Ok(())
    }

    /// Records that a consumer has acknowledged a message.
    pub(super) fn acknowledged(&mut self, consumer: u32, position: MessagePosition) {
        self.mark_acknowledged(position);
        let number = self.copies.get(&position).map_or(MessageNumber::MAX, |copy| copy.number);
        self.note(Some(number), &format!("consumer {consumer} acknowledges message {number}"));
    }

    /// Records that a consumer has acknowledged everything in the partition up to and including a message.
    pub(super) fn acknowledged_through(&mut self, consumer: u32, position: MessagePosition) {
        for at in self.through(position) {
            if !self.copies[&at].acknowledged {
                self.acknowledged(consumer, at);
            }
        }
    }

    fn through(&self, position: MessagePosition) -> Vec<MessagePosition> {
        let first = MessagePosition { ledger: i64::MIN, ..position };
        self.unconfirmed.range(first..=position).copied().collect()
    }

    fn mark_acknowledged(&mut self, position: MessagePosition) {
        let Some(copy) = self.copies.get_mut(&position) else { return };
        copy.acknowledged = true;
        let number = copy.number;
        let message = &self.messages[number];
        if let Some(scope) = &message.order_scope
            && message.copies.iter().all(|at| self.copies[at].acknowledged)
            && let Some(open) = self.unacknowledged_by_scope.get_mut(scope)
        {
            open.remove(&number);
        }
    }

    /// Records the receipt for the acknowledgement of a message.
    pub(super) fn confirmed(&mut self, consumer: u32, position: MessagePosition) {
        let Some(copy) = self.copies.get(&position) else { return };
        let number = copy.number;
        let at = self.note(Some(number), &format!("consumer {consumer} has the receipt for message {number}"));
        let connection = self.consumers.get(&consumer).map_or(u32::MAX, |one| one.connection);
        if let Some(copy) = self.copies.get_mut(&position)
            && copy.confirmed.is_none()
        {
            copy.confirmed = Some(Confirmed { at, connection });
        }
        self.unconfirmed.remove(&position);
    }

    /// Records the receipt for the acknowledgement of all messages of an entry.
    pub(super) fn confirmed_entry(&mut self, consumer: u32, position: MessagePosition) {
        for at in self.through(MessagePosition { index: i32::MAX, ..position }) {
            if (at.ledger, at.entry) == (position.ledger, position.entry) {
                self.confirmed(consumer, at);
            }
        }
    }

    /// Records the receipt for a cumulative acknowledgement up to and including a message.
    pub(super) fn confirmed_through(&mut self, consumer: u32, position: MessagePosition) {
        for at in self.through(position) {
            self.confirmed(consumer, at);
        }
    }

    /// Records that a consumer has negatively acknowledged a message, and thereby its whole batch.
    pub(super) fn nacked(&mut self, consumer: u32, position: MessagePosition) {
        let number = self.copies.get(&position).map_or(MessageNumber::MAX, |copy| copy.number);
        self.note(Some(number), &format!("consumer {consumer} negatively acknowledges message {number}"));
        if let Some(one) = self.consumers.get_mut(&consumer) {
            one.nacked.insert(position);
            let mut holders = self.copies.get(&position).into_iter().flat_map(|copy| &copy.holders);
            if self.rules.one_holder && !holders.any(|holder| holder.consumer == consumer && !holder.returning) {
                one.nacked_again.insert(MessagePosition { index: 0, ..position });
            }
        }
        let entry = MessagePosition { index: i32::MIN, ..position }..=MessagePosition { index: i32::MAX, ..position };
        for (_, copy) in self.copies.range_mut(entry) {
            let own = copy.holders.iter_mut().find(|holder| holder.consumer == consumer);
            own.into_iter().for_each(|holder| holder.returning = true);
        }
    }

    /// Returns the first few messages that were sent but are not yet acknowledged.
    pub(super) fn unfinished(&self) -> Vec<MessageNumber> {
        let is_done = |message: &Message| {
            !message.copies.is_empty() && message.copies.iter().all(|position| self.copies[position].acknowledged)
        };
        let open = self.messages.iter().enumerate().filter(|(_, message)| !is_done(message));
        open.map(|(number, _)| number).take(5).collect()
    }

    /// The final check: this subscription must have received every message that has a receipt or that `other` received.
    ///
    /// # Errors
    /// A [`Violation`] if a message was lost.
    pub(super) fn check_complete(&self, other: &Model) -> Result<(), Violation> {
        let lost = |number: MessageNumber, position: &MessagePosition| Violation {
            what: format!("message {number}, stored at {position}, never came"),
            messages: vec![number],
        };
        for (number, message) in self.messages.iter().enumerate() {
            if let Some(position) = message.stored_at.filter(|position| !self.copies.contains_key(position)) {
                return Err(lost(number, &position));
            }
        }
        match other.copies.iter().find(|(position, _)| !self.copies.contains_key(position)) {
            Some((position, copy)) => Err(lost(copy.number, position)),
            None => Ok(()),
        }
    }
}

impl Consumer {
    fn surely_sent_after(&self, confirmed: Confirmed, restarted_at: u64) -> bool {
        let arrived_after = |event: u64| self.empty_at > event;
        let same_connection = self.connection == confirmed.connection && arrived_after(confirmed.at);
        let joined_since = self.joined_at > confirmed.at;
        let restarted_since = restarted_at > confirmed.at && arrived_after(restarted_at);
        same_connection || joined_since || restarted_since
    }
}

impl std::fmt::Display for MessagePosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}:{}:{}", self.ledger, self.entry, self.partition, self.index)
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
