//! One consumer of a subscription.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use managed_ledger::Position;

use super::selector::Slot;
use crate::outbound::{OutSlot, Outboxes};
use crate::producing::Peer;
use crate::topic::Rates;

/// What the dispatcher knows of a consumer.
pub(crate) struct Consumer {
    /// Unique in the shard.
    pub key: u64,
    /// The client's, unique on its connection.
    pub consumer_id: u64,
    pub slot: OutSlot,
    pub name: Arc<str>,
    /// 0 comes first.
    pub priority: i32,
    /// Echoed in messages.
    pub epoch: Option<u64>,
    pub peer: Peer,
    pub metadata: BTreeMap<String, String>,
    pub takes_any_schema: bool,
    pub connected_since_ms: u64,
    pub counters: ConsumerCounters,
    /// Messages out, bytes out, messages redelivered, messages acknowledged.
    pub rates: Rates<4>,
    /// Messages that may still be sent. A whole batch goes out on the last permit, so it may be negative.
    pub(super) permits: i64,
    /// Shared and key_shared only: entries sent that are not acknowledged.
    pub(super) held: usize,
    /// Their positions, among some that it holds no longer.
    pub(super) sent: VecDeque<Position>,
    /// Their messages.
    pub(super) unacked: u64,
    /// Too much is unacknowledged: nothing more until half of it is.
    pub(super) blocked: bool,
    /// Key_shared only: weight of the message for it that its connection had no room for, if that is what it waits for.
    pub(super) refused: usize,
}

/// The order of turns: by priority, then as they came.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub priority: i32,
    pub key: u64,
}

/// An entry that a consumer has got.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub consumer: u64,
    /// That are not acknowledged.
    pub messages: u32,
    /// Where keys have their consumers.
    pub key_slot: Option<Slot>,
}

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
}

impl Consumer {
    pub(crate) fn new(key: u64, consumer_id: u64, slot: OutSlot, name: Arc<str>, priority: i32) -> Self {
        Self {
            key,
            consumer_id,
            slot,
            name,
            priority,
            epoch: None,
            peer: Peer::default(),
            metadata: BTreeMap::new(),
            takes_any_schema: false,
            connected_since_ms: 0,
            counters: ConsumerCounters::default(),
            rates: Rates::default(),
            permits: 0,
            held: 0,
            sent: VecDeque::new(),
            unacked: 0,
            blocked: false,
            refused: 0,
        }
    }

    pub(crate) fn permits(&self) -> i64 {
        self.permits
    }

    pub(crate) fn unacked(&self) -> u64 {
        self.unacked
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    pub(super) fn rank(&self) -> Rank {
        Rank { priority: self.priority, key: self.key }
    }

    pub(super) fn is_willing(&self) -> bool {
        self.permits > 0 && !self.blocked
    }

    /// It would take a message of this weight, and one like the last that its connection had no room for.
    pub(super) fn is_able(&self, weight: usize, topic: u64, out: &mut Outboxes) -> bool {
        #[cfg(test)]
        super::tests::LOOKS.with(|looks| looks.set(looks.get() + 1));
        self.is_willing() && out.admits(self.slot, weight.max(self.refused), topic)
    }
}
