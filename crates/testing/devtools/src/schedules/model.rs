//! What a subscription has promised so far, and whether what a consumer is given keeps it. No I/O.
//!
//! Consumers hear of things later than they happen. So every rule is applied only to messages that surely left the server after
//! what they contradict; [`Consumer`] says how that is known.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::history::{Event, History};

/// Index among the messages sent to a topic.
pub(crate) type Number = usize;

/// Where one copy of a message lies. A producer that got no receipt sends again, so there may be several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) partition: u32,
    pub(crate) ledger: i64,
    pub(crate) entry: i64,
    /// 0 where the entry is not a batch.
    pub(crate) index: i32,
}

/// Among which messages order is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Partitions,
    /// A message that a consumer refuses comes again behind later ones of its key that the consumer had already; so it is in the
    /// original.
    Keys,
    /// Shared subscriptions, and messages without a key on key_shared ones.
    Nothing,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) order: Order,
    /// A message is unacknowledged at one consumer only. Not so with failover: who was active before keeps what it has got, and the
    /// next one gets the same.
    pub(crate) one_holder: bool,
}

/// A broken promise.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Broken {
    pub(crate) what: String,
    pub(crate) messages: Vec<Number>,
}

pub(crate) struct Model {
    rules: Rules,
    /// Counts events: what was before what.
    tick: u64,
    messages: Vec<Message>,
    /// By what is kept in order: messages that are not done with.
    open: HashMap<String, BTreeSet<Number>>,
    copies: BTreeMap<Place, Copy>,
    /// Copies whose acknowledgement has no receipt.
    unconfirmed: BTreeSet<Place>,
    consumers: HashMap<u32, Consumer>,
    restarted_at: u64,
    /// Between [`Self::doubts`] about all consumers and its end.
    is_moving: bool,
    pub(crate) history: History,
}

struct Message {
    /// What it is in order with.
    chain: Option<String>,
    stored_at: Option<Place>,
    copies: Vec<Place>,
}

struct Copy {
    number: Number,
    holders: Vec<Holder>,
    /// Some consumer has acknowledged it. The server may not have heard of it: then it may come again, or not.
    acknowledged: bool,
    confirmed: Option<Confirmed>,
}

#[derive(Clone, Copy)]
struct Holder {
    consumer: u32,
    since: u64,
    /// The server may have it back.
    returning: bool,
}

#[derive(Clone, Copy)]
struct Confirmed {
    at: u64,
    connection: u32,
}

/// A message that is handed out has arrived after the queue was last seen empty. It was sent after an event if it has arrived after a
/// later one on the same connection, or if the consumer subscribed, or the server started, after the event.
struct Consumer {
    connection: u32,
    joined_at: u64,
    empty_at: u64,
    /// What it has refused: the server may have the whole batch back, and the consumer goes on being handed the rest of it.
    refused: BTreeSet<Place>,
    /// Entries that it has refused when the server may have had them back already. That can hit a later copy in its queue.
    refused_again: BTreeSet<Place>,
    /// What arrives before this may have been sent by a server that no longer counts it as sent.
    doubtful_until: u64,
}

/// [`Consumer::doubtful_until`] while the end is not known.
const OPEN: u64 = u64::MAX;

impl Model {
    pub(crate) fn new(rules: Rules) -> Self {
        Model {
            rules,
            tick: 0,
            messages: Vec::new(),
            open: HashMap::new(),
            copies: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            consumers: HashMap::new(),
            restarted_at: 0,
            is_moving: false,
            history: History::default(),
        }
    }

    fn note(&mut self, event: Event) -> u64 {
        self.tick += 1;
        self.history.push(event);
        self.tick
    }

    /// The producer of a partition is given the next message. Returns its number.
    pub(crate) fn sent(&mut self, partition: u32, key: Option<&str>) -> Number {
        let number = self.messages.len();
        let chain = match (self.rules.order, key) {
            (Order::Partitions, _) => Some(format!("partition {partition}")),
            (Order::Keys, Some(key)) => Some(format!("key {key}")),
            (Order::Keys, None) | (Order::Nothing, _) => None,
        };
        if let Some(chain) = &chain {
            self.open.entry(chain.clone()).or_default().insert(number);
        }
        self.messages.push(Message { chain, stored_at: None, copies: Vec::new() });
        self.note(Event::Sent { number });
        number
    }

    /// The publish has a receipt.
    pub(crate) fn stored(&mut self, number: Number, place: Place) {
        self.messages[number].stored_at = Some(place);
        self.note(Event::Stored { number, place });
    }

    /// Call it before the consumer subscribes.
    pub(crate) fn joins(&mut self, consumer: u32, connection: u32) {
        let joined_at = self.note(Event::Joins { consumer, connection });
        let doubtful_until = if self.is_moving { OPEN } else { 0 };
        let (refused, refused_again) = Default::default();
        self.consumers.insert(
            consumer,
            Consumer { connection, joined_at, empty_at: joined_at, refused, refused_again, doubtful_until },
        );
    }

    /// Call it before the server can know. What it has is free for others.
    pub(crate) fn leaves(&mut self, consumer: u32) {
        self.note(Event::Leaves { consumer });
        self.consumers.remove(&consumer);
        self.has_nothing(consumer);
    }

    /// The consumer has given everything back on a subscription that keeps partitions in order: whatever it is handed next comes from
    /// the beginning again, because clients throw away what was still on its way.
    pub(crate) fn rewinds(&mut self, consumer: u32) {
        self.note(Event::Rewinds { consumer });
        self.has_nothing(consumer);
    }

    fn has_nothing(&mut self, consumer: u32) {
        for copy in self.copies.values_mut() {
            copy.holders.retain(|holder| holder.consumer != consumer);
        }
    }

    /// Everything that had arrived has been handed out.
    pub(crate) fn queue_is_empty(&mut self, consumer: u32) {
        self.tick += 1;
        if let Some(consumer) = self.consumers.get_mut(&consumer) {
            consumer.empty_at = self.tick;
        }
    }

    /// From now on the server takes messages back without a word from the consumer: one that asks for all of its own, or all
    /// consumers, whose topic moves or whose server ends.
    pub(crate) fn doubts(&mut self, consumer: Option<u32>, why: &'static str) {
        self.note(Event::Doubts { consumer, why });
        self.is_moving |= consumer.is_none();
        for (_, one) in self.consumers.iter_mut().filter(|(id, _)| consumer.is_none_or(|only| only == **id)) {
            one.doubtful_until = OPEN;
        }
        for holder in self.copies.values_mut().flat_map(|copy| &mut copy.holders) {
            holder.returning |= consumer.is_none_or(|only| only == holder.consumer);
        }
    }

    /// What was sent before has arrived. `began`: [`Self::now`] before [`Self::doubts`].
    pub(crate) fn settled(&mut self, consumer: Option<u32>, began: u64) {
        let now = self.note(Event::Settled { consumer });
        self.is_moving &= consumer.is_some();
        for (_, one) in self.consumers.iter_mut().filter(|(id, _)| consumer.is_none_or(|only| only == **id)) {
            one.doubtful_until = now;
        }
        // What has come since may be there anew, or from before.
        for copy in self.copies.values_mut() {
            copy.holders.retain(|holder| {
                !holder.returning || holder.since > began || consumer.is_some_and(|only| only != holder.consumer)
            });
        }
    }

    /// The server has ended, and everything that it had sent has arrived.
    pub(crate) fn ended(&mut self) {
        self.restarted_at = self.note(Event::Ended);
        self.is_moving = false;
        self.copies.values_mut().for_each(|copy| copy.holders.clear());
        self.consumers.values_mut().for_each(|one| one.doubtful_until = self.restarted_at);
    }

    pub(crate) fn now(&self) -> u64 {
        self.tick
    }

    /// A consumer was handed a message.
    ///
    /// # Errors
    /// It should not have been.
    pub(crate) fn delivered(&mut self, consumer: u32, number: Number, place: Place) -> Result<(), Broken> {
        let now = self.note(Event::Delivered { consumer, number, place });
        let broken = |what: String, messages: &[Number]| Err(Broken { what, messages: messages.to_vec() });
        if number >= self.messages.len() {
            return broken(format!("message {number} was never sent"), &[]);
        }
        let Some(one) = self.consumers.get(&consumer) else {
            return broken(format!("consumer {consumer} is not there"), &[number]);
        };
        let known = self.copies.get(&place);
        if let Some(other) = known.filter(|copy| copy.number != number) {
            return broken(format!("two messages at {place}"), &[number, other.number]);
        }
        if let Some(confirmed) = known.and_then(|copy| copy.confirmed)
            && one.surely_sent_after(confirmed, self.restarted_at)
        {
            return broken(format!("message {number} came again after the receipt of its acknowledgement"), &[number]);
        }
        let batch = Place { index: 0, ..place };
        // What comes behind a message that it has refused in the same batch is handed out all the same, whoever has the batch now.
        let is_left_over = one.refused.range(batch..place).next().is_some() || one.refused_again.contains(&batch);
        // Whoever had it before may have got his acknowledgement through since it was sent: then its key is free for others.
        let may_be_over = self.rules.one_holder && known.is_some_and(|copy| copy.acknowledged);
        let certain = one.empty_at > one.doubtful_until && !is_left_over && !may_be_over;
        if certain {
            self.check_holders(consumer, number, place)?;
            self.check_order(consumer, number, place)?;
        }
        let has_refused = one.refused.range(batch..=Place { index: i32::MAX, ..place }).next().is_some();
        let holder = Holder { consumer, since: now, returning: !certain || has_refused };
        let copy = self.copies.entry(place).or_insert_with(|| {
            self.messages[number].copies.push(place);
            self.unconfirmed.insert(place);
            Copy { number, holders: Vec::new(), acknowledged: false, confirmed: None }
        });
        // What may have lain in a queue since before a move says nothing about who has the message now.
        if self.rules.one_holder && certain {
            copy.holders.clear();
        }
        copy.holders.retain(|holder| holder.consumer != consumer);
        copy.holders.push(holder);
        if !copy.acknowledged
            && let Some(chain) = &self.messages[number].chain
        {
            self.open.entry(chain.clone()).or_default().insert(number);
        }
        Ok(())
    }

    fn check_holders(&self, consumer: u32, number: Number, place: Place) -> Result<(), Broken> {
        let holder = self.copies.get(&place).and_then(|copy| copy.holders.iter().find(|holder| !holder.returning));
        match holder.filter(|_| self.rules.one_holder) {
            Some(holder) => Err(Broken {
                what: format!("consumer {consumer} was given message {number}, which {} still has", holder.consumer),
                messages: vec![number],
            }),
            None => Ok(()),
        }
    }

    fn check_order(&self, consumer: u32, number: Number, place: Place) -> Result<(), Broken> {
        let Some(chain) = &self.messages[number].chain else { return Ok(()) };
        for &other in self.open.get(chain).into_iter().flatten().filter(|other| **other != number) {
            let copies = self.messages[other].copies.iter().map(|at| (at, &self.copies[at]));
            let mut unacknowledged = copies.clone().filter(|(_, copy)| !copy.acknowledged);
            let elsewhere =
                |(_, copy): (&Place, &Copy)| copy.holders.iter().any(|one| one.consumer != consumer && !one.returning);
            if self.rules.one_holder && unacknowledged.clone().any(elsewhere) {
                return Err(Broken {
                    what: format!(
                        "consumer {consumer} was given message {number} of {chain}, of which another still has {other}"
                    ),
                    messages: vec![other, number],
                });
            }
            let came = copies.clone().any(|(at, _)| *at < place);
            let has = |copy: &Copy| copy.holders.iter().any(|one| one.consumer == consumer);
            if other < number && (!came || unacknowledged.any(|(at, copy)| *at < place && !has(copy))) {
                return Err(Broken {
                    what: format!("consumer {consumer} was given message {number} of {chain} before message {other}"),
                    messages: vec![other, number],
                });
            }
        }
        Ok(())
    }

    /// A consumer has acknowledged a message.
    pub(crate) fn acknowledged(&mut self, consumer: u32, place: Place) {
        self.mark(place);
        let number = self.copies.get(&place).map_or(Number::MAX, |copy| copy.number);
        self.note(Event::Acknowledged { consumer, number });
    }

    /// A consumer has acknowledged everything in the partition up to a message.
    pub(crate) fn acknowledged_through(&mut self, consumer: u32, place: Place) {
        for at in self.through(place) {
            if !self.copies[&at].acknowledged {
                self.acknowledged(consumer, at);
            }
        }
    }

    fn through(&self, place: Place) -> Vec<Place> {
        let first = Place { ledger: i64::MIN, ..place };
        self.unconfirmed.range(first..=place).copied().collect()
    }

    fn mark(&mut self, place: Place) {
        let Some(copy) = self.copies.get_mut(&place) else { return };
        copy.acknowledged = true;
        let number = copy.number;
        let message = &self.messages[number];
        if let Some(chain) = &message.chain
            && message.copies.iter().all(|at| self.copies[at].acknowledged)
            && let Some(open) = self.open.get_mut(chain)
        {
            open.remove(&number);
        }
    }

    /// The acknowledgement of a message has a receipt.
    pub(crate) fn confirmed(&mut self, consumer: u32, place: Place) {
        let Some(copy) = self.copies.get(&place) else { return };
        let number = copy.number;
        let at = self.note(Event::Confirmed { consumer, number });
        let connection = self.consumers.get(&consumer).map_or(u32::MAX, |one| one.connection);
        if let Some(copy) = self.copies.get_mut(&place)
            && copy.confirmed.is_none()
        {
            copy.confirmed = Some(Confirmed { at, connection });
        }
        self.unconfirmed.remove(&place);
    }

    /// The acknowledgement of all messages of an entry has a receipt.
    pub(crate) fn confirmed_entry(&mut self, consumer: u32, place: Place) {
        for at in self.through(Place { index: i32::MAX, ..place }) {
            if (at.ledger, at.entry) == (place.ledger, place.entry) {
                self.confirmed(consumer, at);
            }
        }
    }

    /// The acknowledgement of everything in the partition up to a message has a receipt.
    pub(crate) fn confirmed_through(&mut self, consumer: u32, place: Place) {
        for at in self.through(place) {
            self.confirmed(consumer, at);
        }
    }

    /// A consumer gives a message back, with its whole batch.
    pub(crate) fn refused(&mut self, consumer: u32, place: Place) {
        let number = self.copies.get(&place).map_or(Number::MAX, |copy| copy.number);
        self.note(Event::Refused { consumer, number });
        if let Some(one) = self.consumers.get_mut(&consumer) {
            one.refused.insert(place);
            let mut holders = self.copies.get(&place).into_iter().flat_map(|copy| &copy.holders);
            if self.rules.one_holder && !holders.any(|holder| holder.consumer == consumer && !holder.returning) {
                one.refused_again.insert(Place { index: 0, ..place });
            }
        }
        let entry = Place { index: i32::MIN, ..place }..=Place { index: i32::MAX, ..place };
        for (_, copy) in self.copies.range_mut(entry) {
            let own = copy.holders.iter_mut().find(|holder| holder.consumer == consumer);
            own.into_iter().for_each(|holder| holder.returning = true);
        }
    }

    /// Messages that were sent and not acknowledged yet, the first ones.
    pub(crate) fn unfinished(&self) -> Vec<Number> {
        let is_done = |message: &Message| {
            !message.copies.is_empty() && message.copies.iter().all(|place| self.copies[place].acknowledged)
        };
        let open = self.messages.iter().enumerate().filter(|(_, message)| !is_done(message));
        open.map(|(number, _)| number).take(5).collect()
    }

    /// After everything: whatever another subscription of the topic was given must have come here, too, and what has a receipt.
    ///
    /// # Errors
    /// Something is lost.
    pub(crate) fn check_whole(&self, other: &Model) -> Result<(), Broken> {
        let lost = |number: Number, place: &Place| Broken {
            what: format!("message {number}, stored at {place}, never came"),
            messages: vec![number],
        };
        for (number, message) in self.messages.iter().enumerate() {
            if let Some(place) = message.stored_at.filter(|place| !self.copies.contains_key(place)) {
                return Err(lost(number, &place));
            }
        }
        match other.copies.iter().find(|(place, _)| !self.copies.contains_key(place)) {
            Some((place, copy)) => Err(lost(copy.number, place)),
            None => Ok(()),
        }
    }

    /// Messages sent, deliveries, acknowledgements with a receipt.
    pub(crate) fn figures(&self) -> [usize; 3] {
        let confirmed = self.copies.values().filter(|copy| copy.confirmed.is_some()).count();
        [self.messages.len(), self.history.deliveries(), confirmed]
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

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}:{}:{}", self.ledger, self.entry, self.partition, self.index)
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
