//! One consumer of a subscription: its permits, its unacknowledged entries and its counters.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use managed_ledger::Position;

use super::rotation::LastTurn;
use super::selector::Slot;
use crate::endpoint::Closer;
use crate::options::Passive;
use crate::outbound::{OutSlot, Outboxes};
use crate::producing::Peer;
use crate::topic::Rates;
use crate::work_queue::Worker;

/// The dispatcher's state for one consumer.
pub(crate) struct Consumer {
    /// Unique in the shard.
    pub key: u64,
    /// The id chosen by the client, unique on its connection.
    pub consumer_id: u64,
    /// The shard's handle for the outbox (send queue) of the consumer's connection.
    pub slot: OutSlot,
    /// Tells the owner when this value is dropped. Flush `slot` before that.
    pub closer: Option<Closer>,
    pub name: Arc<str>,
    /// The priority level; 0 is the highest.
    pub priority: i32,
    /// The consumer epoch, which is echoed in dispatched messages.
    pub epoch: Option<u64>,
    pub peer: Peer,
    /// What statistics show.
    pub metadata: BTreeMap<String, String>,
    /// See [`SubscribeOptions::resumes`](crate::options::SubscribeOptions::resumes).
    pub resumes: bool,
    pub reads_uncommitted: bool,
    /// Set for [short turns](crate::options::SubscribeOptions::has_short_turns).
    pub last_turn: Option<LastTurn>,
    /// See [`SubscribeOptions::gets_indexes`](crate::options::SubscribeOptions::gets_indexes).
    pub gets_indexes: bool,
    pub passive: Option<Passive>,
    /// Whether a relay has opened the consumer for a classic client.
    pub is_relayed: bool,
    pub wants_entry_metadata: bool,
    /// The position of the [probe](super::sealed) that the client has not answered.
    pub(super) probe: Option<Position>,
    /// Set if the consumer treats its subscription as a work queue.
    pub worker: Option<Worker>,
    /// It is another worker's turn.
    pub(super) is_standby: bool,
    /// The consumer accepts any schema and does not bind the topic to one.
    pub takes_any_schema: bool,
    pub connected_since_ms: u64,
    pub counters: ConsumerCounters,
    /// Messages out, bytes out, messages redelivered, messages acknowledged.
    pub rates: Rates<4>,
    /// Messages that may still be sent. A whole batch goes out on the last permit, so it may be negative.
    pub(super) permits: i64,
    /// The number of entries sent and not acknowledged. Only for Shared and Key_Shared subscriptions.
    pub(super) pending_entries: usize,
    /// The positions of those entries, mixed with stale positions that the consumer no longer holds.
    pub(super) sent: VecDeque<Position>,
    /// The number of unacknowledged messages in those entries.
    pub(super) unacked: u64,
    /// The consumer has reached its limit of unacknowledged messages and gets nothing until it is down to half of the
    /// limit.
    pub(super) blocked: bool,
    /// Key_Shared only: the weight (bytes counted in the outbox) of the message that the consumer's connection had no
    /// capacity for; otherwise 0.
    pub(super) refused_weight: usize,
}

/// The round-robin order of consumers: by priority, then by join order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub priority: i32,
    pub key: u64,
}

/// An entry that was sent to a consumer and is not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub consumer: u64,
    /// The number of unacknowledged messages in the entry.
    pub messages: u32,
    /// On a Key_Shared subscription, the hash slot of the entry's message key.
    pub key_slot: Option<Slot>,
}

/// A consumer's totals since it connected. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConsumerCounters {
    pub messages_out: u64,
    pub bytes_out: u64,
    pub entries_out: u64,
    pub redelivered: u64,
    pub acked: u64,
    pub last_acked_ms: u64,
    pub last_consumed_ms: u64,
    pub last_flow_ms: u64,
    pub first_flow_ms: u64,
    pub first_sent_ms: u64,
}

impl Consumer {
    pub(crate) fn new(key: u64, consumer_id: u64, slot: OutSlot, name: Arc<str>, priority: i32) -> Self {
        Self {
            key,
            consumer_id,
            slot,
            closer: None,
            name,
            priority,
            epoch: None,
            peer: Peer::default(),
            metadata: BTreeMap::new(),
            resumes: false,
            reads_uncommitted: false,
            last_turn: None,
            gets_indexes: false,
            passive: None,
            is_relayed: false,
            wants_entry_metadata: false,
            probe: None,
            worker: None,
            is_standby: false,
            takes_any_schema: false,
            connected_since_ms: 0,
            counters: ConsumerCounters::default(),
            rates: Rates::default(),
            permits: 0,
            pending_entries: 0,
            sent: VecDeque::new(),
            unacked: 0,
            blocked: false,
            refused_weight: 0,
        }
    }

    pub(crate) fn permits(&self) -> i64 {
        self.permits
    }

    pub(crate) fn unacked(&self) -> u64 {
        self.unacked
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked || self.is_standby
    }

    pub(super) fn rank(&self) -> Rank {
        Rank { priority: self.priority, key: self.key }
    }

    /// Whether the consumer has permits and is not blocked.
    pub(super) fn is_ready(&self) -> bool {
        self.permits > 0 && !self.is_blocked()
    }

    /// Whether the consumer is ready and its connection has capacity for a message of this weight, and for the last one
    /// that did not fit.
    pub(super) fn can_receive(&self, weight: usize, topic: u64, out: &mut Outboxes) -> bool {
        #[cfg(test)]
        super::tests::CONSUMER_CHECKS.with(|checks| checks.set(checks.get() + 1));
        self.is_ready() && out.admits(self.slot, weight.max(self.refused_weight), topic)
    }
}
