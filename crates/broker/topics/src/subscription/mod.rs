//! A subscription: who consumes, what goes to whom, what has to be sent again.
//!
//! A plain core. The topic reads entries from the managed ledger as [`Subscription::wish`] asks, hands them to
//! [`Subscription::deliver`], and keeps the cursor; what is acknowledged is told here so that it is not sent again.

mod by_key;
mod chunks;
mod consumer;
mod consumers;
mod delayed;
mod failover;
mod holding;
mod keyed;
mod replay;
mod ring;
mod selector;
mod sending;
mod settling;
mod splits;
mod sticky;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, DelayLimits};
use bytes::Bytes;
use managed_ledger::{CursorId, Position};
use pulsar_proto::entry_facts::Chunk;
use rustc_hash::FxHashMap;
use small_collections::OnDemand;

use self::chunks::Chunks;
use self::consumers::{Consumers, Order};
use self::failover::Failover;
use self::keyed::Keyed;
use self::replay::Replay;
use self::sticky::Sticky;
use self::throttle::Throttle;
use crate::backoff::Backoff;
use crate::consuming::{KeySharedPolicy, SubscriptionType};
use crate::outbound::{OutSlot, Outboxes, Outgoing};
use crate::topic::{DropRate, Holds, Rates, ReadsCompacted, Use};

pub(crate) use self::by_key::KeyShares;
pub(crate) use self::consumer::Consumer;
pub(crate) use self::delayed::Delayed;

/// Settings of a dispatcher; policies may change them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DispatchLimits {
    /// Entries of one read.
    pub read_entries: usize,
    /// Entries one consumer gets in its turn.
    pub round_robin_entries: usize,
    pub unacked_per_consumer: u64,
    pub unacked_per_subscription: u64,
    pub max_consumers: usize,
    /// How long a failover subscription waits for the acknowledgements of who was active before.
    pub failover_delay_ms: u64,
    /// Failover subscriptions of partitions choose by hash, too.
    pub failover_by_hash: bool,
    /// Points of a consumer on the ring of a key_shared subscription; `None`: ranges are halved instead.
    pub ring_points: Option<u32>,
    /// How many entries of a key_shared subscription may be passed over because their consumer cannot take them: for each
    /// consumer, and together.
    pub look_ahead_per_consumer: usize,
    pub look_ahead_per_subscription: usize,
    /// `None`: every message is sent as soon as it can be.
    pub delays: Option<DelayLimits>,
}

/// What a consumer that joins asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Join<'a> {
    pub sub_type: SubscriptionType,
    pub key_shared: &'a KeySharedPolicy,
    /// The topic's full name.
    pub topic: &'a str,
    /// Monotonic.
    pub now_ms: u64,
}

/// The type of a subscription, with what only this type needs.
enum Mode {
    /// With the ranges of keys that its consumer wants, if it does not want all.
    Exclusive(Option<Box<Sticky>>),
    Shared,
    Failover(Box<Failover>),
    KeyShared(Box<Keyed>),
}

impl Mode {
    fn new(join: Join<'_>, limits: &DispatchLimits) -> Self {
        match join.sub_type {
            SubscriptionType::Exclusive => Mode::Exclusive((!join.key_shared.ranges.is_empty()).then(Box::default)),
            SubscriptionType::Shared => Mode::Shared,
            SubscriptionType::Failover => Mode::Failover(Box::default()),
            SubscriptionType::KeyShared => Mode::KeyShared(Box::new(Keyed::new(join.key_shared, limits.ring_points))),
        }
    }
}

/// Reads of one kind that failed since one succeeded.
#[derive(Clone, Copy, Debug, Default)]
struct FailedRead {
    waits: bool,
    backoff: Backoff,
}

/// An entry that is ready to be sent.
#[derive(Clone, Debug)]
pub(crate) struct Deliverable {
    pub position: Position,
    /// Without broker entry metadata.
    pub payload: Bytes,
    /// Messages not acknowledged; at least 1.
    pub messages: u32,
    /// The messages of a batch not acknowledged, unless all are.
    pub ack_set: Option<Box<[i64]>>,
    /// Murmur3 of the key, where [`Subscription::needs_keys`] or the entry has a time.
    pub key_hash: u32,
    pub chunk: Option<Chunk>,
    /// Not before that time, in Unix milliseconds.
    pub deliver_at_ms: Option<u64>,
}

/// What the subscription could send if it had it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish {
    pub kind: ReadKind,
    pub from: Position,
    pub entries: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// What follows the read position.
    Next,
    /// What was sent before and has to be sent again.
    Replay,
}

/// Invariants: a position is held by one consumer, in `replay` or in `delays`, but never in two of them. Consumers are in
/// the order of their priority. Exclusive: at most one consumer; exclusive and failover: nothing is held, and in `replay` only
/// what an aborted transaction held.
pub(crate) struct Subscription {
    pub name: Arc<str>,
    pub cursor: CursorId,
    pub durable: bool,
    limits: DispatchLimits,
    /// `None`: everything is sent as soon as somebody takes it.
    pub throttle: Option<Box<Throttle>>,
    pub counters: Counters,
    /// Messages out, bytes out, messages redelivered, messages acknowledged, messages expired.
    pub rates: Rates<5>,
    /// Messages of a non-persistent topic that nobody could take when they came.
    pub dropped: DropRate,
    /// By which the managed ledger knows us.
    pub reader: u64,
    /// The read under way: where it begins, and what for. One at a time; answers to others are stale.
    pub reading: Option<(Position, ReadKind)>,
    /// Reads that failed, by what they were for.
    failed_next: FailedRead,
    failed_replay: FailedRead,
    /// Delivery stops before a message of a transaction that may not be seen yet.
    held: bool,
    /// `None`: it has taken part in no transaction.
    pub holds: Option<Box<Holds>>,
    /// Entries that were passed over because transactions hold them, with the hashes of their keys.
    withheld: BTreeMap<Position, u32>,
    /// An entry that is lost, before which delivery stops.
    pub unreadable: Option<Position>,
    /// Its cursor is being deleted: nobody may join.
    pub deleting: bool,
    /// Its cursor is being moved, and that is not durable yet: nobody else may move it.
    pub resetting: bool,
    /// Somebody joins as soon as the cursor has been moved: even if it is not durable, it stays without consumers.
    pub expected: usize,
    /// Messages are being expired.
    pub expiring: bool,
    /// Since when a non-durable one waits for the return of the reader that moved it (monotonic milliseconds).
    pub abandoned_ms: Option<u64>,
    pub in_use: Use,
    pub properties: BTreeMap<String, String>,
    /// Its consumers want only the newest message of each key.
    pub compacted: Option<Box<ReadsCompacted>>,
    /// Where it was moved last. Of what is trimmed the cursor knows nothing.
    pub sought: Option<Position>,
    /// What consumers are told instead of the positions of entries that nobody keeps.
    pub shown_as: Option<Position>,
    topic: u64,
    partition: i32,
    /// Of the consumers that are there, or were there last.
    mode: Option<Mode>,
    consumers: OnDemand<Consumers>,
    read_position: Position,
    replay: OnDemand<Replay>,
    /// `None`: it knows of no delayed message.
    pub delays: Option<Box<Delayed>>,
    /// Shared only.
    chunks: Chunks,
    redeliveries: FxHashMap<Position, u32>,
    blocked: bool,
    /// Weight of the message that no consumer could take, if that is what delivery waits for.
    refused: usize,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub messages_out: u64,
    pub bytes_out: u64,
    pub redelivered: u64,
    pub acked: u64,
    pub expired: u64,
    pub last_expire_ms: u64,
    pub last_flow_ms: u64,
    pub last_consumed_ms: u64,
    pub last_acked_ms: u64,
    /// When the mark-delete position moved last.
    pub last_advanced_ms: u64,
}

impl Subscription {
    /// A window of rates has ended.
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

    /// Where nobody holds what was sent: this many acknowledgements came in.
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
            limits,
            throttle: None,
            counters: Counters::default(),
            rates: Rates::default(),
            dropped: DropRate::default(),
            reader,
            reading: None,
            failed_next: FailedRead::default(),
            failed_replay: FailedRead::default(),
            held: false,
            holds: None,
            withheld: BTreeMap::new(),
            unreadable: None,
            deleting: false,
            resetting: false,
            expected: 0,
            expiring: false,
            abandoned_ms: None,
            in_use: Use::default(),
            properties: BTreeMap::new(),
            compacted: None,
            sought: None,
            shown_as: None,
            topic,
            partition,
            mode: None,
            consumers: OnDemand::default(),
            read_position: Position::EARLIEST,
            replay: OnDemand::default(),
            delays: None,
            chunks: Chunks::default(),
            redeliveries: FxHashMap::default(),
            blocked: false,
            refused: 0,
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

    /// Each of its messages goes to one consumer, which acknowledges it one by one.
    pub(crate) fn is_shared(&self) -> bool {
        match self.mode {
            Some(Mode::Shared | Mode::KeyShared(_)) => true,
            None | Some(Mode::Exclusive(_) | Mode::Failover(_)) => false,
        }
    }

    /// Who gets everything, if one does.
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

    /// Whether the consumer may ask for messages again, or delete the subscription.
    pub(crate) fn is_in_charge(&self, key: u64) -> bool {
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
        self.blocked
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

    /// Adds a consumer for which [`Self::check_join`] said yes.
    pub(crate) fn join(&mut self, join: Join<'_>, consumer: Consumer, out: &mut Outboxes) {
        if self.consumers.is_empty() {
            self.mode = Some(Mode::new(join, &self.limits));
            self.rewind();
        }
        self.abandoned_ms = None;
        let key = consumer.key;
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => keyed.selector.add(key, &consumer.name, &join.key_shared.ranges),
            Some(Mode::Exclusive(Some(wanted))) => wanted.add(key, &join.key_shared.ranges),
            Some(Mode::Failover(failover)) => failover.add(&consumer, join.topic),
            None | Some(Mode::Exclusive(None) | Mode::Shared) => {}
        }
        let order = self.order();
        self.consumers.insert(consumer, order);
        self.offer_anew(self.waiting_slots_of(key));
        let has_changed = self.choose_active(join.now_ms, Some(key), out);
        if !has_changed {
            self.tell_newcomer(key, out);
        }
    }

    fn order(&self) -> Order {
        match self.mode {
            Some(Mode::Failover(_)) => {
                |a, b| failover::order((a.priority, &a.name), (b.priority, &b.name)).then(a.key.cmp(&b.key))
            }
            None | Some(Mode::Exclusive(_) | Mode::Shared | Mode::KeyShared(_)) => |a, b| a.rank().cmp(&b.rank()),
        }
    }

    /// Removes a consumer, and answers with its connection. What it had not acknowledged is sent again, to others. `now_ms`: monotonic.
    pub(crate) fn leave(&mut self, key: u64, topic: &str, now_ms: u64, out: &mut Outboxes) -> Option<OutSlot> {
        let slot = self.consumers.get(key)?.slot;
        if self.consumers.len() == 1 {
            self.leave_all();
            return Some(slot);
        }
        // Not counted: that a consumer goes (a restart, a rebalance) says nothing about its messages, and clients send away
        // to a dead letter topic what was counted too often.
        for (position, pending) in self.consumers.take_from(key, None) {
            self.give_back(position, pending);
        }
        self.chunks.forget(key);
        let (order, moving) = (self.order(), self.waiting_slots_of(key));
        let consumer = self.consumers.remove(key, order)?;
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => keyed.remove(key),
            Some(Mode::Failover(failover)) => failover.remove(&consumer, topic),
            None | Some(Mode::Exclusive(_) | Mode::Shared) => {}
        }
        self.offer_anew(moving);
        self.choose_active(now_ms, None, out);
        self.unblock(key);
        Some(slot)
    }

    /// Removes all consumers. Whoever comes next begins at the mark-delete position.
    pub(crate) fn leave_all(&mut self) {
        self.consumers.clear();
        self.chunks = Chunks::default();
        self.redeliveries = FxHashMap::default();
        self.blocked = false;
        match &mut self.mode {
            Some(Mode::KeyShared(keyed)) => **keyed = Keyed::new(&keyed.policy, self.limits.ring_points),
            Some(Mode::Failover(failover)) => **failover = Failover::default(),
            None | Some(Mode::Exclusive(_) | Mode::Shared) => {}
        }
        self.rewind();
    }

    /// Tells each consumer once that the topic has ended and that it has everything.
    pub(crate) fn tell_end(&mut self, out: &mut Outboxes) {
        if self.consumers.is_empty() {
            return;
        }
        for consumer in self.consumers.take_untold().into_iter().filter_map(|key| self.consumers.get(key)) {
            out.push(consumer.slot, Outgoing::ReachedEnd { consumer_id: consumer.consumer_id });
        }
    }

    /// True: dispatch may be possible again.
    pub(crate) fn set_limits(&mut self, limits: DispatchLimits) -> bool {
        self.limits = limits;
        let mut freed = self.delays.is_some();
        for key in self.consumers.keys().to_vec() {
            freed |= self.unblock(key);
        }
        freed
    }

    /// Begins again at the first entry that is not acknowledged. Nothing may be pending.
    pub(crate) fn rewind(&mut self) {
        // The managed ledger skips what is acknowledged.
        self.read_position = Position::EARLIEST;
        self.replay.clear();
        if let Some(delayed) = &mut self.delays {
            delayed.rewind();
        }
        self.withheld.clear();
        if let Some(Mode::KeyShared(keyed)) = &mut self.mode {
            keyed.forget_all();
        }
        self.reading = None;
        self.refused = 0;
        self.read_anew();
    }

    /// A read brought what it was for.
    pub(crate) fn read_succeeded(&mut self, kind: ReadKind) {
        *self.failed_read(kind) = FailedRead::default();
    }

    /// A read failed: the like of it is not tried again before [`Self::retry_reads`] says so.
    pub(crate) fn read_failed(&mut self, kind: ReadKind, now_ms: u64) {
        let failed = self.failed_read(kind);
        failed.waits = true;
        failed.backoff.failed(now_ms);
    }

    /// What was read must not be sent yet. To be sure it is looked at again now and then, as after a failure.
    pub(crate) fn hold(&mut self, kind: ReadKind, now_ms: u64) {
        self.held = true;
        self.read_failed(kind, now_ms);
    }

    /// What held delivery up may be over. True: somebody was held up.
    pub(crate) fn let_go_on(&mut self) -> bool {
        let was_held = std::mem::take(&mut self.held);
        if was_held {
            self.read_anew();
        }
        was_held
    }

    /// What could not be read is not wanted any more, or may be readable now.
    pub(crate) fn read_anew(&mut self) {
        self.failed_next = FailedRead::default();
        self.failed_replay = FailedRead::default();
    }

    /// Whether a read that failed is due to be tried again.
    pub(crate) fn retry_reads(&mut self, now_ms: u64) -> bool {
        let mut is_due = false;
        for failed in [&mut self.failed_next, &mut self.failed_replay] {
            if failed.waits && failed.backoff.is_due(now_ms) {
                failed.waits = false;
                is_due = true;
            }
        }
        is_due
    }

    fn failed_read(&mut self, kind: ReadKind) -> &mut FailedRead {
        match kind {
            ReadKind::Next => &mut self.failed_next,
            ReadKind::Replay => &mut self.failed_replay,
        }
    }

    /// The entries read until now are gone: nothing of them is waited for or sent again. `dropped`: messages that nobody got.
    pub(crate) fn let_go(&mut self, dropped: u64) {
        self.dropped.total += dropped;
        self.forget_through(Position::LATEST);
        self.refused = 0;
    }

    /// Adds permits. False for an unknown consumer.
    pub(crate) fn flow(&mut self, key: u64, permits: u32, now_ms: u64) -> bool {
        self.counters.last_flow_ms = now_ms;
        let known = self.consumers.change(key, |consumer| {
            consumer.permits += i64::from(permits);
            consumer.counters.last_flow_ms = now_ms;
        });
        self.wake(key);
        known.is_some()
    }
}
