//! A subscription: tracks its consumers, assigns entries to them, and remembers what must be redelivered.
//!
//! This is a state machine without I/O. The topic reads the entries that [`Subscription::next_read`] asks for, passes
//! them to [`Subscription::deliver`], and maintains the cursor. It also reports acknowledgements here, so that those
//! entries are not redelivered.
//!
//! Consumers and topics are identified by their *key* in the shard, which is unrelated to a message's key. The *replay
//! queue* holds entries waiting for redelivery or set aside before their first delivery. A message's *weight* is the
//! number of bytes it counts for in its connection's outbox.

mod acks;
mod attempts;
mod buckets;
mod chunks;
mod consumer;
mod consumers;
mod delayed;
mod failover;
mod key_shared_dispatch;
mod key_shared_state;
mod mixed_keys;
mod priorities;
mod queueing;
mod replay;
mod retries;
mod ring;
pub(crate) mod rotation;
mod sealed;
mod selector;
mod sending;
mod splits;
mod sticky;
#[cfg(test)]
mod tests;
mod throttle;
mod transactional_acks;
mod turns;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, DelayLimits};
use bytes::Bytes;
use managed_ledger::{CursorId, Position};
use pulsar_proto::entry_facts::Chunk;
use small_collections::OnDemand;

use self::attempts::Attempts;
use self::chunks::Chunks;
use self::consumers::{ConsumerOrder, Consumers};
use self::failover::Failover;
use self::key_shared_state::KeySharedState;
use self::replay::Replay;
use self::retries::ReadRetries;
use self::sticky::Sticky;
use self::throttle::Throttle;
use crate::consuming::{KeySharedPolicy, SubscriptionType};
use crate::outbound::{OutSlot, Outboxes, Outgoing};
use crate::topic::{CompactedReader, DropRate, PendingAckState, Rates, TracedDeliveries, TrimmedBacklog, Usage};

pub(crate) use self::attempts::{Attempt, AttemptRun};
pub(crate) use self::consumer::Consumer;
pub(crate) use self::delayed::Delayed;
pub(crate) use self::key_shared_dispatch::KeyAssignment;
pub(crate) use self::queueing::{Handover, WorkQueue};

/// Settings of a dispatcher; policies may change them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DispatchLimits {
    /// Maximum entries per read.
    pub read_entries: usize,
    /// Whether reads are sized by the average number of messages in an entry.
    pub is_precise: bool,
    /// Maximum consecutive entries for one consumer in round-robin dispatch.
    pub round_robin_entries: usize,
    /// The limits on unacknowledged messages, for one consumer and (next field) in total.
    pub unacked_per_consumer: u64,
    pub unacked_per_subscription: u64,
    pub max_consumers: usize,
    /// How long a Failover subscription waits for acknowledgements from the previously active consumer.
    pub failover_delay_ms: u64,
    /// Use consistent hashing to choose the active Failover consumer on partitions too.
    pub failover_by_hash: bool,
    /// Points per consumer on the consistent hash ring of a Key_Shared subscription; `None` splits hash ranges in half
    /// instead.
    pub ring_points: Option<u32>,
    /// How many entries a Key_Shared subscription may set aside because their consumer cannot take them: per consumer,
    /// and (next field) in total.
    pub look_ahead_per_consumer: usize,
    pub look_ahead_per_subscription: usize,
    /// Whether Kafka producers or relays may have written entries with [several keys](mixed_keys).
    pub has_mixed_batches: bool,
    /// `None` disables delayed delivery.
    pub delays: Option<DelayLimits>,
}

/// The parameters of a consumer that joins.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Join<'a> {
    pub sub_type: SubscriptionType,
    pub key_shared: &'a KeySharedPolicy,
    /// The topic's full name.
    pub topic: &'a str,
    /// Monotonic time.
    pub now_ms: u64,
}

/// The type of a subscription, with the state specific to that type.
enum Mode {
    /// Holds the consumer's key hash ranges if it does not want all keys.
    Exclusive(Option<Box<Sticky>>),
    Shared,
    Failover(Box<Failover>),
    KeyShared(Box<KeySharedState>),
}

impl Mode {
    fn new(join: Join<'_>, limits: &DispatchLimits) -> Self {
        match join.sub_type {
            SubscriptionType::Exclusive => Mode::Exclusive((!join.key_shared.ranges.is_empty()).then(Box::default)),
            SubscriptionType::Shared => Mode::Shared,
            SubscriptionType::Failover => Mode::Failover(Box::default()),
            SubscriptionType::KeyShared => {
                Mode::KeyShared(Box::new(KeySharedState::new(join.key_shared, limits.ring_points)))
            }
        }
    }
}

/// An entry that is ready to be sent.
#[derive(Clone, Debug)]
pub(crate) struct Deliverable {
    pub position: Position,
    /// The index of the first message, if the entry has one.
    pub first_index: Option<u64>,
    /// It has its broker entry metadata only with [`Subscription::sends_entry_metadata`].
    pub payload: Bytes,
    /// The number of unacknowledged messages; at least 1.
    pub messages: u32,
    /// The unacknowledged messages of a batch; `None` if all are unacknowledged.
    pub ack_set: Option<Box<[i64]>>,
    /// The Murmur3 hash of the key. Set only if [`Subscription::needs_keys`] or if the entry has a delivery time.
    pub key_hash: u32,
    pub chunk: Option<Chunk>,
    /// The earliest delivery time, in Unix milliseconds.
    pub deliver_at_ms: Option<u64>,
}

/// The entries that the subscription wants read next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequest {
    pub kind: ReadKind,
    pub from: Position,
    pub entries: usize,
}

/// Where the entries of a read come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// New entries from the read position.
    Next,
    /// Entries from the replay queue.
    Replay,
}

/// Whether a subscription's backlog is being searched for expired messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiring {
    No,
    Yes,
    /// The topic has just been opened, and its messages may have expired long ago. Nothing is read until that is known.
    BeforeDispatch,
}

/// The dispatch state of one subscription.
///
/// Invariants: a position is in at most one of these places: unacknowledged at one consumer, in `replay`, set aside
/// in `chunks`, or in `delays`. An entry that `attempts` has postponed is skipped wherever it is found.
/// Consumers are ordered by priority. An Exclusive subscription has at most one consumer. Exclusive and
/// Failover subscriptions do not track unacknowledged entries, and their `replay` contains only entries released by an
/// aborted transaction.
pub(crate) struct Subscription {
    pub name: Arc<str>,
    pub cursor: CursorId,
    pub durable: bool,
    /// Whether acknowledgements are sent to other clusters.
    pub is_replicated: bool,
    /// Whether a consumer has asked for broker entry metadata.
    pub sends_entry_metadata: bool,
    limits: DispatchLimits,
    /// `None` if no dispatch rate limit applies.
    pub throttle: Option<Box<Throttle>>,
    /// `None` while no traced entry was sent.
    pub traced: Option<Box<TracedDeliveries>>,
    /// When the last read from storage began, in monotonic microseconds.
    pub reading_since_us: u64,
    pub counters: Counters,
    /// Messages out, bytes out, messages redelivered, messages acknowledged, messages expired.
    pub rates: Rates<5>,
    /// Messages of a non-persistent topic that no consumer could take when they arrived.
    pub dropped: DropRate,
    /// The subscription's reader id in the managed ledger.
    pub reader: u64,
    /// The start and kind of the read in flight. There is at most one; results of other reads are stale.
    pub reading: Option<(Position, ReadKind)>,
    pub retries: ReadRetries,
    /// `None` if the subscription has not taken part in a transaction.
    pub pending_acks: Option<Box<PendingAckState>>,
    /// Entries skipped because open transactions have acknowledged them, with their key hashes.
    withheld: BTreeMap<Position, u32>,
    /// A lost entry at which dispatch has stopped.
    pub unreadable: Option<Position>,
    /// The cursor is being deleted, so no consumer may join.
    pub deleting: bool,
    /// A cursor reset is not durable yet, so no other reset may start.
    pub resetting: bool,
    /// The number of consumers that will join once the cursor has been moved. They keep even a non-durable subscription
    /// alive.
    pub pending_joins: usize,
    pub expiring: Expiring,
    /// Since when a non-durable subscription has been waiting for its reader to reconnect after a seek, in monotonic
    /// milliseconds.
    pub abandoned_ms: Option<u64>,
    /// Whether the subscription is in use, for subscription expiry.
    pub in_use: Usage,
    pub properties: BTreeMap<String, String>,
    /// Set if the consumers read the compacted topic.
    pub compacted: Option<Box<CompactedReader>>,
    /// The unacknowledged messages that exist only in the compacted ledger; `None` if nothing is recorded about them.
    pub trimmed: Option<Box<TrimmedBacklog>>,
    /// The target of the last seek. It is kept here because the cursor cannot represent trimmed positions.
    pub seek_target: Option<Position>,
    /// On a non-persistent topic, the message id that consumers see instead of the entry's position.
    pub visible_position: Option<Position>,
    /// The topic's key in the shard.
    topic: u64,
    partition: i32,
    /// The type of the current consumers, or of the last ones.
    mode: Option<Mode>,
    consumers: OnDemand<Consumers>,
    /// The position of the next new entry to read.
    read_position: Position,
    replay: OnDemand<Replay>,
    /// `None` if the subscription knows of no delayed message.
    pub delays: Option<Box<Delayed>>,
    /// `None` unless the subscription is a work queue.
    pub queue: Option<Box<WorkQueue>>,
    /// `None` until a Shared or Key_Shared subscription sends a chunk.
    chunks: Option<Box<Chunks>>,
    pub attempts: OnDemand<Attempts>,
    /// The subscription has reached its limit of unacknowledged messages, and dispatches nothing until it is down to
    /// half of the limit.
    blocked: bool,
    /// The weight of the message that no consumer could take, if dispatch is waiting for that; otherwise 0.
    refused_weight: usize,
}

/// A subscription's message and byte totals since the topic was opened. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub messages_out: u64,
    pub bytes_out: u64,
    pub redelivered: u64,
    pub acked: u64,
    /// Unlike `acked`, this includes parts of batches and entries that no consumer holds.
    pub individual_acks: u64,
    pub expired: u64,
    pub last_expire_ms: u64,
    pub last_flow_ms: u64,
    pub last_consumed_ms: u64,
    pub last_acked_ms: u64,
    /// When the mark-delete position moved last.
    pub last_advanced_ms: u64,
}

impl Subscription {
    /// Updates the rates at the end of a statistics window.
    pub(crate) fn measure_rates(&mut self, elapsed_ms: u64) {
        let Counters { messages_out, bytes_out, redelivered, acked, expired, .. } = self.counters;
        self.rates.roll([messages_out, bytes_out, redelivered, acked, expired], elapsed_ms);
        for key in self.consumers.keys().to_vec() {
            self.consumers.change(key, |consumer| {
                let consumer::ConsumerCounters { messages_out, bytes_out, redelivered, acked, .. } = consumer.counters;
                consumer.rates.roll([messages_out, bytes_out, redelivered, acked], elapsed_ms);
            });
        }
    }

    /// Counts `acks` acknowledgements for the subscription and for the consumer.
    pub(crate) fn count_acks(&mut self, key: u64, acks: u64) {
        self.counters.acked += acks;
        self.consumers.change(key, |consumer| consumer.counters.acked += acks);
    }

    pub(crate) fn new(
        topic: u64,
        partition: i32,
        name: Arc<str>,
        cursor: CursorId,
        reader: u64,
        durable: bool,
        limits: DispatchLimits,
    ) -> Self {
        Self {
            name,
            cursor,
            durable,
            is_replicated: false,
            sends_entry_metadata: false,
            limits,
            throttle: None,
            counters: Counters::default(),
            rates: Rates::default(),
            dropped: DropRate::default(),
            reader,
            reading: None,
            retries: ReadRetries::default(),
            pending_acks: None,
            withheld: BTreeMap::new(),
            traced: None,
            reading_since_us: 0,
            unreadable: None,
            deleting: false,
            resetting: false,
            pending_joins: 0,
            expiring: Expiring::No,
            abandoned_ms: None,
            in_use: Usage::default(),
            properties: BTreeMap::new(),
            compacted: None,
            trimmed: None,
            seek_target: None,
            visible_position: None,
            topic,
            partition,
            mode: None,
            consumers: OnDemand::default(),
            read_position: Position::EARLIEST,
            replay: OnDemand::default(),
            delays: None,
            queue: None,
            chunks: None,
            attempts: OnDemand::default(),
            blocked: false,
            refused_weight: 0,
        }
    }

    pub(crate) fn sub_type(&self) -> Option<SubscriptionType> {
        self.mode.as_ref().map(|mode| match mode {
            Mode::Exclusive(_) => SubscriptionType::Exclusive,
            Mode::Shared => SubscriptionType::Shared,
            Mode::Failover(_) => SubscriptionType::Failover,
            Mode::KeyShared(_) => SubscriptionType::KeyShared,
        })
    }

    /// Whether this is a Shared or Key_Shared subscription, where each message goes to one of several consumers and is
    /// acknowledged individually.
    pub(crate) fn is_shared(&self) -> bool {
        match self.mode {
            Some(Mode::Shared | Mode::KeyShared(_)) => true,
            None | Some(Mode::Exclusive(_) | Mode::Failover(_)) => false,
        }
    }

    /// The consumer that receives all messages of an Exclusive or Failover subscription.
    pub(crate) fn active_consumer(&self) -> Option<&Consumer> {
        self.consumers.get(self.active_key()?)
    }

    fn active_key(&self) -> Option<u64> {
        match &self.mode {
            None | Some(Mode::Shared | Mode::KeyShared(_)) => None,
            Some(Mode::Exclusive(_)) => self.consumers.keys().first().copied(),
            Some(Mode::Failover(failover)) => failover.active,
        }
    }

    /// Whether the consumer may request redelivery or unsubscribe.
    pub(crate) fn may_control_subscription(&self, key: u64) -> bool {
        self.active_consumer().is_none_or(|active| active.key == key)
    }

    pub(crate) fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    pub(crate) fn consumer(&self, key: u64) -> Option<&Consumer> {
        self.consumers.get(key)
    }

    pub(crate) fn unacked(&self) -> u64 {
        self.consumers.unacked()
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked || self.attempts.has_too_many_postponed()
    }

    /// Whether the consumers may still have to receive messages that exist only in the compacted ledger.
    pub(crate) fn has_trimmed_backlog(&self) -> bool {
        self.trimmed.as_ref().is_some_and(|trimmed| trimmed.is_pending())
    }

    pub(crate) fn in_replay(&self) -> usize {
        self.replay.len()
    }

    pub(crate) fn read_position(&self) -> Position {
        self.read_position
    }

    /// Whether one more consumer of this type may join.
    pub(crate) fn check_join(&self, sub_type: SubscriptionType, keys: &KeySharedPolicy) -> Result<(), BrokerError> {
        let refuse = |kind, message: &str| Err(BrokerError::new(kind, message));
        if self.consumers.is_empty() {
            return self.check_keys(sub_type, keys);
        }
        match (self.sub_type(), sub_type) {
            (Some(present), new) if present != new => {
                let (present, new) = (present.name(), new.name());
                let message = format!(
                    "Subscription is of different type. Active subscription type of '{present}' is different than the \
                     connecting consumer's type '{new}'."
                );
                refuse(BrokerErrorKind::ConsumerBusy, &message)
            }
            (_, SubscriptionType::Exclusive) => {
                refuse(BrokerErrorKind::ConsumerBusy, "Exclusive consumer is already connected")
            }
            _ if self.consumers.len() >= self.limits.max_consumers => {
                refuse(BrokerErrorKind::ConsumerBusy, "Subscription reached max consumers limit")
            }
            _ => self.check_keys(sub_type, keys),
        }
    }

    /// Adds a consumer that has passed [`Self::check_join`].
    pub(crate) fn join(&mut self, join: Join<'_>, consumer: Consumer, out: &mut Outboxes) {
        if self.consumers.is_empty() {
            self.mode = Some(Mode::new(join, &self.limits));
            self.rewind();
        }
        self.abandoned_ms = None;
        self.sends_entry_metadata |= consumer.wants_entry_metadata;
        let key = consumer.key;
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => keyed.selector.add(key, &consumer.name, &join.key_shared.ranges),
            Some(Mode::Exclusive(Some(wanted))) => wanted.add(key, &join.key_shared.ranges),
            Some(Mode::Failover(failover)) => failover.add(&consumer, join.topic),
            None | Some(Mode::Exclusive(None) | Mode::Shared) => {}
        }
        let order = self.order();
        self.consumers.insert(consumer, order);
        self.resume_after_transaction();
        self.worker_joined(key);
        self.move_chunks_with_keys();
        self.reassign_slots(self.waiting_slots_of(key));
        let has_changed = self.choose_active(join.now_ms, Some(key), out);
        if !has_changed {
            self.notify_new_consumer(key, out);
        }
    }

    fn order(&self) -> ConsumerOrder {
        match self.mode {
            Some(Mode::Failover(_)) => {
                |a, b| failover::order((a.priority, &a.name), (b.priority, &b.name)).then(a.key.cmp(&b.key))
            }
            None | Some(Mode::Exclusive(_) | Mode::Shared | Mode::KeyShared(_)) => |a, b| a.rank().cmp(&b.rank()),
        }
    }

    /// Removes a consumer and returns its outbox slot. Its unacknowledged messages are redelivered to other consumers.
    /// `now_ms` is monotonic time.
    pub(crate) fn leave(&mut self, key: u64, topic: &str, now_ms: u64, out: &mut Outboxes) -> Option<OutSlot> {
        let slot = self.consumers.get(key)?.slot;
        self.worker_leaves(key);
        if self.consumers.len() == 1 {
            self.leave_all();
            return Some(slot);
        }
        // The redelivery count is not incremented: a consumer leaving (a restart, a rebalance) says nothing about its
        // messages, and clients move messages with too high a count to a dead letter topic.
        for (position, pending) in self.consumers.take_from(key, None) {
            self.queue_for_replay(position, pending);
        }
        self.release_chunks(key);
        let (order, moving) = (self.order(), self.waiting_slots_of(key));
        let consumer = self.consumers.remove(key, order)?;
        self.resume_after_transaction();
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => keyed.remove(key),
            Some(Mode::Failover(failover)) => failover.remove(&consumer, topic),
            None | Some(Mode::Exclusive(_) | Mode::Shared) => {}
        }
        self.reassign_slots(moving);
        self.choose_active(now_ms, None, out);
        self.unblock(key);
        Some(slot)
    }

    /// Removes all consumers. The next consumer starts at the mark-delete position.
    pub(crate) fn leave_all(&mut self) {
        self.doubt_held_entries();
        self.consumers.clear();
        if let (None, Some(attempts)) = (&self.queue, self.attempts.if_used()) {
            attempts.keep_only_records();
        }
        self.blocked = false;
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => **keyed = KeySharedState::new(&keyed.policy, self.limits.ring_points),
            Some(Mode::Failover(failover)) => **failover = Failover::default(),
            None | Some(Mode::Exclusive(_) | Mode::Shared) => {}
        }
        self.rewind();
    }

    /// Notifies each consumer once that it has reached the end of the terminated topic.
    pub(crate) fn notify_end_of_topic(&mut self, out: &mut Outboxes) {
        if self.consumers.is_empty() {
            return;
        }
        for consumer in self.consumers.take_not_notified().into_iter().filter_map(|key| self.consumers.get(key)) {
            out.push(consumer.slot, Outgoing::ReachedEnd { consumer_id: consumer.consumer_id });
        }
    }

    pub(crate) fn block_if_over_limit(&mut self) {
        self.blocked |= self.consumers.unacked() >= self.limits.unacked_per_subscription;
    }

    /// Applies new limits. Returns true if dispatch may be possible again.
    pub(crate) fn set_limits(&mut self, limits: DispatchLimits) -> bool {
        self.limits = limits;
        let mut freed = self.delays.is_some();
        for key in self.consumers.keys().to_vec() {
            freed |= self.unblock(key);
        }
        freed
    }

    /// Restarts dispatch at the first unacknowledged entry. No entry may be pending at a consumer.
    pub(crate) fn rewind(&mut self) {
        // The managed ledger skips what is acknowledged.
        self.read_position = Position::EARLIEST;
        self.replay.clear();
        self.chunks = None;
        if let Some(delayed) = &mut self.delays {
            delayed.rewind();
        }
        self.queue.iter_mut().for_each(|queue| queue.rewind());
        self.withheld.clear();
        if let Some(Mode::KeyShared(keyed)) = &mut self.mode {
            keyed.forget_all();
        }
        self.reading = None;
        self.refused_weight = 0;
        self.retries.reset();
    }

    /// Ends a pause for a transaction. Returns true if dispatch was paused.
    pub(crate) fn resume_after_transaction(&mut self) -> bool {
        self.retries.resume_after_transaction()
    }

    /// Forgets all entries read so far, so that none is awaited or redelivered. `dropped` is the number of messages
    /// that no consumer received.
    pub(crate) fn discard_read_entries(&mut self, dropped: u64) {
        self.dropped.total += dropped;
        self.forget_through(Position::LATEST);
        self.refused_weight = 0;
    }

    /// Adds permits to a consumer. Returns false if the consumer is unknown.
    pub(crate) fn flow(&mut self, key: u64, permits: u32, now_ms: u64) -> bool {
        self.counters.last_flow_ms = now_ms;
        let known = self.consumers.change(key, |consumer| {
            consumer.permits += i64::from(permits);
            if consumer.counters.first_flow_ms == 0 {
                consumer.counters.first_flow_ms = now_ms;
            }
            consumer.counters.last_flow_ms = now_ms;
        });
        self.wake(key);
        known.is_some()
    }
}
