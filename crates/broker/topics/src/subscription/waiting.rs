//! Tells whether a subscription has both messages and a consumer that would take them.

use managed_ledger::ManagedLedger;

use super::{Consumer, Mode, ReadKind, Subscription};
use crate::outbound::Outboxes;

impl Subscription {
    /// Whether it is up to the broker that a consumer gets nothing at this moment. It is not if the consumers lack permits,
    /// acknowledge too little or do not read their connections, or if a rule holds the messages back.
    pub(crate) fn keeps_consumer_waiting(&self, log: &ManagedLedger, out: &Outboxes) -> bool {
        if self.consumers.is_empty() || self.is_blocked() {
            return false;
        }
        let is_retrying = [ReadKind::Next, ReadKind::Replay].into_iter().any(|kind| self.retries.is_backing_off(kind));
        let has_unread = || log.contains(log.at_or_after(log.next_unacked(self.cursor, self.read_position)));
        let would_take = |consumer: &Consumer| consumer.is_ready() && !out.holds_back(consumer.slot, self.topic);
        (self.reading.is_some() || is_retrying || !self.may_hold_back() && has_unread())
            && self.active_consumer().map_or_else(|| self.consumers.iter().any(would_take), would_take)
    }

    /// Whether a rule may leave entries unread although a consumer is ready.
    fn may_hold_back(&self) -> bool {
        matches!(self.mode, Some(Mode::KeyShared(_)))
            || self.throttle.is_some()
            || self.chunks.is_some()
            || self.awaits_workers()
            || self.has_read_far_ahead()
            || self.waits_for_index() && self.delays.as_ref().is_some_and(|delayed| !delayed.index.is_opening())
    }
}
