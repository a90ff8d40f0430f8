//! Turns the entries that a subscription sends to one consumer into single messages, and the fate of those messages
//! into acknowledgements and redeliveries of entries. No I/O.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::Peekable;

use broker::api::work_queue::{Return, Returns};
use broker::api::{AckId, OutgoingMessage, Position, Redeliver, unpinned};
use gateway::{Message, Messages, Reassembly, Unpacked};
use pulsar_proto::EntryFacts;

/// The most messages that a consumer asks for ahead of their delivery.
pub(crate) const WINDOW: u32 = 256;

/// The entries that one consumer holds.
///
/// Invariants: an entry is acknowledged only as far as its messages are settled. Every other message is waiting here,
/// is out with the caller, or is returned to the subscription. Messages come out in the order of their entries, except
/// that a requeued one comes first.
pub(crate) struct Feed {
    max_unpacked_bytes: usize,
    /// What the subscription may still send. A batch comes whole on the last permit, so it may be negative.
    permits: i64,
    /// Since when the consumer has had a permit without interruption.
    asking_since_ms: u64,
    held: BTreeMap<Position, Held>,
    /// Entries that are not unpacked yet, and the number of their messages.
    waiting: VecDeque<Waiting>,
    waiting_messages: u64,
    /// The bytes of the waiting entries that no longer count against the outbox.
    parked_bytes: usize,
    /// The average size of the messages of the last entry.
    message_bytes: usize,
    /// Whether entries are returned as they arrive, until the permits are used up. See [`Feed::shed`].
    is_shedding: bool,
    current: Option<Box<Current>>,
    /// See [`Feed::put_back`].
    first: Option<Box<Item>>,
    /// Messages of batches, which cannot go back to the subscription alone.
    requeued: BTreeMap<MessageId, Message>,
    chunks: Reassembly<Position>,
    /// The number of messages that are out with the caller.
    out: usize,
    /// Batches of which more has been settled since the last [`Feed::take_effects`].
    changed: BTreeSet<Position>,
    effects: Effects,
}

/// An entry, and an index in its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId {
    pub(crate) position: Position,
    index: u32,
}

/// A message that must be settled or requeued.
pub(crate) struct Item {
    pub(crate) id: MessageId,
    pub(crate) message: Message,
    /// Its index in the topic, if the owner has told it. A chunked message has that of its last chunk.
    pub(crate) offset: Option<u64>,
    pub(crate) is_redelivered: bool,
    pub(crate) returns: Returns,
    /// Requeueing it takes the message.
    pub(crate) is_batched: bool,
    /// When the consumer was ready for it, unless it had to wait here. A message that was alive then has not expired
    /// in the queue, even if its TTL is shorter than a write to the disk.
    pub(crate) asked_at_ms: Option<u64>,
    /// When the consumer first found it beyond the delivery limit.
    pub(crate) exceeded_at_ms: Option<u64>,
}

/// What the driver must tell the subscription and the outbox.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) acks: Vec<AckId>,
    pub(crate) returns: Vec<(Position, Return)>,
    /// The returned entries that the client has not got.
    pub(crate) unseen: Vec<Position>,
    /// The outbox weight of the entries that no longer wait.
    pub(crate) released: usize,
}

#[derive(Default)]
struct Held {
    /// Of a batch: a bit for each message that is not settled.
    unsettled: Option<Box<[i64]>>,
    /// The number of messages that have been unpacked and are not settled.
    open: u32,
    is_unpacked: bool,
    /// The other entries of a chunked message.
    chunks: Vec<Position>,
    /// The returns of the entry when it came, and those of each message of a batch that has been requeued here since.
    returns: Returns,
    requeues: BTreeMap<u32, Returns>,
    /// Set if messages of the batch must wait. Only the subscription has timers, so the batch goes back to it when none of
    /// its messages is open.
    delayed: Option<Return>,
}

struct Waiting {
    entry: OutgoingMessage,
    messages: u32,
    is_chunk: bool,
    weight: usize,
    asked_at_ms: Option<u64>,
}

/// The entry that is being unpacked.
struct Current {
    position: Position,
    messages: Peekable<Messages>,
    first_index: Option<u64>,
    is_redelivered: bool,
    asked_at_ms: Option<u64>,
}

impl Feed {
    pub(crate) fn new(max_unpacked_bytes: usize) -> Feed {
        Feed {
            max_unpacked_bytes,
            permits: 0,
            asking_since_ms: 0,
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
            waiting_messages: 0,
            parked_bytes: 0,
            message_bytes: 0,
            is_shedding: false,
            current: None,
            first: None,
            requeued: BTreeMap::new(),
            chunks: Reassembly::new(),
            out: 0,
            changed: BTreeSet::new(),
            effects: Effects::default(),
        }
    }

    /// The consumer has joined its subscription again. Returns the entries that it still holds.
    pub(crate) fn on_subscribed(&mut self) -> Vec<Position> {
        self.give_back();
        (self.permits, self.is_shedding) = (0, false);
        // The chunks come again, and must not be taken for repetitions, which are acknowledged.
        self.chunks = Reassembly::new();
        let held = self.held.iter().flat_map(|(position, held)| held.chunks.iter().chain([position]));
        held.chain(self.effects.returns.iter().map(|(position, _)| position)).copied().collect()
    }

    /// Like [`Self::on_subscribed`], for a reader, which continues after the last entry that it has got.
    pub(crate) fn on_resumed(&mut self) {
        self.permits = 0;
    }

    /// Takes back the [`Effects::returns`] that cannot be sent while the topic moves, so that its next owner counts them.
    pub(crate) fn postpone(&mut self, returns: Vec<(Position, Return)>) {
        self.effects.returns = returns;
    }

    pub(crate) fn on_entry(&mut self, entry: OutgoingMessage, weight: usize) {
        let unsettled = entry.ack_set.as_ref().map(|words| words.iter().map(|word| word.count_ones()).sum());
        let facts = EntryFacts::of(&entry.entry);
        let (messages, is_chunk) = (unsettled.unwrap_or(facts.messages).max(1), facts.chunk.is_some());
        self.permits -= i64::from(messages);
        self.message_bytes = entry.entry.len() / messages as usize;
        let is_shed = self.is_shedding && !is_chunk;
        self.is_shedding &= self.permits > 0;
        // An owner of an earlier release sends again what this consumer still has.
        if self.held.contains_key(&entry.position) {
            self.effects.released += weight;
            return;
        }
        if is_shed {
            self.effects.unseen.push(entry.position);
            self.effects.released += weight;
            return;
        }
        self.held.insert(entry.position, Held::default());
        self.waiting_messages += u64::from(messages);
        self.waiting.push_back(Waiting { entry, messages, is_chunk, weight, asked_at_ms: Some(self.asking_since_ms) });
    }

    /// Returns the permits to grant, if the consumer could take `room` more messages.
    pub(crate) fn permits_for(&mut self, room: u32, now_ms: u64) -> Option<u32> {
        let here = self.waiting_messages + self.requeued.len() as u64 + u64::from(self.current.is_some());
        let wanted = i64::from(room.min(WINDOW)) - here as i64;
        // A large window is refilled in halves, which saves requests.
        if wanted <= self.permits.max(0) || self.permits > i64::from(WINDOW / 2) || self.is_shedding {
            return None;
        }
        if self.permits <= 0 {
            self.asking_since_ms = now_ms;
        }
        u32::try_from(wanted - std::mem::replace(&mut self.permits, wanted)).ok()
    }

    pub(crate) fn has_permits(&self) -> bool {
        self.permits > 0
    }

    /// Returns the number of messages in the entries that are not unpacked yet.
    pub(crate) fn waiting_messages(&self) -> u64 {
        self.waiting_messages
    }

    pub(crate) fn parked_bytes(&self) -> usize {
        self.parked_bytes
    }

    pub(crate) fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.waiting.is_empty() || self.current.is_some() || !self.requeued.is_empty() || self.first.is_some()
    }

    /// Returns the number of messages that are neither settled nor requeued.
    pub(crate) fn out(&self) -> usize {
        self.out
    }

    /// Whether a message that is out is neither a part of a batch nor joined from chunks.
    pub(crate) fn is_one_entry(&self, id: MessageId) -> bool {
        self.held.get(&id.position).is_some_and(|held| held.unsettled.is_none() && held.chunks.is_empty())
    }

    /// Undoes the last [`Self::next`].
    pub(crate) fn put_back(&mut self, item: Item) {
        self.out -= 1;
        self.first = Some(Box::new(item));
    }

    pub(crate) fn next(&mut self) -> Option<Item> {
        if let Some(item) = self.first.take() {
            self.out += 1;
            return Some(*item);
        }
        if let Some((id, message)) = self.requeued.pop_first() {
            self.out += 1;
            let returns = self.held[&id.position].requeues[&id.index];
            return Some(Item {
                id,
                message,
                offset: None,
                returns,
                is_redelivered: true,
                is_batched: true,
                asked_at_ms: None,
                exceeded_at_ms: None,
            });
        }
        loop {
            let Some(current) = &mut self.current else {
                let waiting = self.waiting.pop_front()?;
                self.unpack(waiting);
                continue;
            };
            let Current { position, first_index, is_redelivered, asked_at_ms, .. } = **current;
            let held = self.held.get_mut(&position).expect("an entry is held until it is unpacked");
            let is_wanted = |index: u32| held.unsettled.as_deref().is_none_or(|words| has_bit(words, index));
            let found = current.messages.find(|(index, _)| is_wanted(*index));
            let (is_batched, returns) = (held.unsettled.is_some(), held.returns);
            held.open += u32::from(found.is_some());
            if current.messages.peek().is_none() {
                held.is_unpacked = true;
                self.current = None;
                self.finish_if_done(position);
            }
            if let Some((index, message)) = found {
                self.out += 1;
                let id = MessageId { position, index };
                let offset = first_index.map(|first| first + u64::from(index));
                return Some(Item {
                    id,
                    message,
                    offset,
                    returns,
                    is_redelivered,
                    is_batched,
                    asked_at_ms,
                    exceeded_at_ms: None,
                });
            }
        }
    }

    /// Removes a message from its queue.
    pub(crate) fn settle(&mut self, id: MessageId) {
        self.out -= 1;
        let held = self.held.get_mut(&id.position).expect("a message is settled once");
        held.open -= 1;
        if let Some(word) = held.unsettled.as_mut().and_then(|words| words.get_mut(id.index as usize / 64)) {
            *word &= !(1 << (id.index % 64));
            self.changed.insert(id.position);
        }
        self.finish_if_done(id.position);
    }

    /// Makes a message available again. `message` must be given if it [is batched](Item::is_batched).
    pub(crate) fn requeue(&mut self, id: MessageId, message: Option<Message>, how: Return) {
        self.out -= 1;
        match self.held.get_mut(&id.position).filter(|held| held.unsettled.is_some()) {
            Some(batch) if how.delay_ms == 0 => {
                let returns = batch.requeues.entry(id.index).or_insert(batch.returns);
                *returns = returns.after(how);
                self.requeued.insert(id, message.expect("the caller keeps batched messages"));
            }
            Some(batch) => {
                // No message may come back earlier, or reach its delivery limit sooner, than it would alone.
                let others = batch.delayed.unwrap_or(how);
                let is_failure = how.is_failure && others.is_failure;
                batch.delayed = Some(Return { is_failure, delay_ms: how.delay_ms.max(others.delay_ms) });
                batch.open -= 1;
                self.finish_if_done(id.position);
            }
            None => {
                let Some(held) = self.held.remove(&id.position) else { return };
                self.effects
                    .returns
                    .extend(held.chunks.into_iter().chain([id.position]).map(|position| (position, how)));
            }
        }
    }

    pub(crate) fn has_waiting_chunks(&self) -> bool {
        self.waiting.iter().any(|waiting| waiting.is_chunk)
    }

    /// Returns the entries that are not unpacked yet to the subscription.
    ///
    /// If there are [chunks](Self::has_waiting_chunks) among them, nothing may be unpacked afterwards. The subscription
    /// takes their whole message back, and its other chunks would be acknowledged here as repetitions.
    pub(crate) fn give_back(&mut self) {
        for Waiting { entry, weight, .. } in self.waiting.drain(..) {
            self.held.remove(&entry.position);
            self.effects.unseen.push(entry.position);
            self.effects.released += weight;
        }
        (self.waiting_messages, self.parked_bytes) = (0, 0);
    }

    /// Frees memory by returning the waiting entries, unless there is only one. Those that are on their way are returned
    /// too, because they would overtake the others.
    pub(crate) fn shed(&mut self) {
        if self.waiting.len() > 1 && !self.has_waiting_chunks() {
            self.give_back();
            self.is_shedding = self.permits > 0;
        }
    }

    /// Notes that the waiting messages will not be taken soon. They stop counting against the connection's outbox,
    /// where they would block its other consumers.
    pub(crate) fn park(&mut self) {
        self.current.iter_mut().for_each(|current| current.asked_at_ms = None);
        for waiting in self.waiting.iter_mut().rev().take_while(|waiting| waiting.asked_at_ms.is_some()) {
            waiting.asked_at_ms = None;
            self.parked_bytes += waiting.entry.entry.len();
            waiting.entry.entry = unpinned(std::mem::take(&mut waiting.entry.entry));
            self.effects.released += std::mem::take(&mut waiting.weight);
        }
    }

    pub(crate) fn take_effects(&mut self) -> Effects {
        for position in std::mem::take(&mut self.changed) {
            let partly = self.held.get(&position).and_then(|held| held.unsettled.clone());
            self.effects.acks.extend(partly.map(|words| AckId { position, ack_set: Some(words) }));
        }
        std::mem::take(&mut self.effects)
    }

    fn unpack(&mut self, Waiting { entry, messages, weight, asked_at_ms, .. }: Waiting) {
        self.waiting_messages -= u64::from(messages);
        self.parked_bytes -= if asked_at_ms.is_none() { entry.entry.len() } else { 0 };
        self.effects.released += weight;
        let (position, mut held) = (entry.position, Held::default());
        let messages = match gateway::unpack(&entry.entry, self.max_unpacked_bytes) {
            Unpacked::Messages(messages) => messages,
            Unpacked::Chunk(chunk) => {
                self.held.remove(&position);
                let discard = |position| self.effects.acks.push(AckId { position, ack_set: None });
                let whole = self.chunks.push(chunk, entry.entry, position, self.max_unpacked_bytes, discard);
                let Some((messages, positions)) = whole else { return };
                held.chunks = positions.into_iter().filter(|other| *other != position).collect();
                messages
            }
        };
        if messages.batch_size() > 1 {
            held.unsettled = Some(entry.ack_set.unwrap_or_else(|| all_bits(messages.batch_size())));
        }
        held.returns = entry.redeliveries.returns();
        self.held.insert(position, held);
        let (messages, is_redelivered) = (messages.peekable(), entry.redeliveries.are_possible());
        self.current =
            Some(Box::new(Current { position, messages, first_index: entry.first_index, is_redelivered, asked_at_ms }));
    }

    /// Acknowledges or returns an entry that has no open message.
    fn finish_if_done(&mut self, position: Position) {
        let Entry::Occupied(held) = self.held.entry(position) else { return };
        if !held.get().is_unpacked || held.get().open > 0 {
            return;
        }
        let Held { chunks, unsettled, delayed, .. } = held.remove();
        let all = chunks.into_iter().chain([position]);
        match delayed {
            None => self.effects.acks.extend(all.map(|position| AckId { position, ack_set: None })),
            Some(how) => {
                self.effects.acks.push(AckId { position, ack_set: unsettled });
                self.effects.returns.extend(all.map(|position| (position, how)));
            }
        }
    }
}

/// Returns the requests for [`Effects::returns`]. The chunks of a message are in the same one.
pub(crate) fn requests_for(returns: &[(Position, Return)]) -> impl Iterator<Item = Redeliver> {
    let alike = returns.chunk_by(|(_, one), (_, next)| one == next);
    alike.map(|alike| alike[0].1.of(alike.iter().map(|(position, _)| *position).collect()))
}

fn has_bit(words: &[i64], index: u32) -> bool {
    words.get(index as usize / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
}

fn all_bits(count: u32) -> Box<[i64]> {
    (0..count.div_ceil(64)).map(|word| (u64::MAX >> 64u32.saturating_sub(count - 64 * word)) as i64).collect()
}

#[cfg(test)]
mod tests;
