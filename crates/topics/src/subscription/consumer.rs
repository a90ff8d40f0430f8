//! One consumer of a subscription.

use std::collections::BTreeMap;
use std::sync::Arc;

use managed_ledger::Position;
use rustc_hash::FxHashMap;

use super::selector::Slot;
use crate::outbound::OutSlot;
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
    /// It knows that the topic has ended and that it has everything.
    pub told_end: bool,
    /// Messages that may still be sent. A whole batch goes out on the last permit, so it may be negative.
    pub(super) permits: i64,
    /// Shared and key_shared only: entries sent that are not acknowledged.
    pub(super) pending: FxHashMap<Position, Pending>,
    /// Sum over `pending`.
    pub(super) unacked: u64,
    /// Too much is unacknowledged: nothing more until half of it is.
    pub(super) blocked: bool,
    /// Key_shared only: weight of the message for it that its connection had no room for, if that is what it waits for.
    pub(super) refused: usize,
}

/// An entry that a consumer has got.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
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
            told_end: false,
            permits: 0,
            pending: FxHashMap::default(),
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
}
