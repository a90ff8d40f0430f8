//! Delayed delivery: messages that were read before their delivery time (`deliverAfter`, `deliverAt`).
//!
//! An [`Index`] orders them by delivery time. When they are due, they are *released*: moved in batches to the replay
//! queue, from which they are dispatched. The index stores most entries in *buckets* (one ledger each), which it loads
//! one *segment* at a time.

use broker_types::DelayLimits;
use delayed_delivery::{Cursor, Delay, Index};
use managed_ledger::Position;

use super::{Deliverable, Mode, ReadKind, Subscription};
use crate::outbound::Outboxes;

/// How many due entries are released at once. The next batch follows when consumers have taken them.
pub(super) const RELEASE_BATCH: usize = 4096;

/// How many entries of the replay queue are scanned to plan one read.
const MAX_SCANNED: usize = 1000;

/// The longest tick of a work queue.
const QUEUE_TICK_MS: u64 = 10;

/// For how long a work queue with priorities waits for its overdue entries, whose index may be unreadable.
const CATCH_UP_MS: u64 = 10_000;

/// The delayed-delivery state of a subscription that has seen a delayed message.
#[derive(Default)]
pub(crate) struct Delayed {
    pub index: Index,
    /// Tokens of cursor deletions that wait until the index's ledgers are deleted.
    pub deletions: Vec<u64>,
    /// A concurrent read of scattered entries did not deliver its first entry. The next read must go through the
    /// managed ledger, which can interpret read errors and caches the entries that no consumer takes.
    pub gathering_failed: bool,
    /// When the last release round began; a round releases everything due by then. Like all times here, in Unix
    /// milliseconds.
    round_ms: Option<u64>,
    /// When the next release is due, even without any other event.
    wake_ms: Option<u64>,
    /// The read position at the time the index was discarded. Entries before it may already be in flight.
    read_before: Option<Position>,
    /// When the latest dispatch began.
    dispatch_ms: u64,
    /// Since when a work queue has waited for the entries that were overdue then.
    catching_up_ms: Option<u64>,
}

impl Delayed {
    pub(crate) fn new(index: Index) -> Box<Self> {
        Box::new(Self { index, ..Self::default() })
    }

    pub(super) fn rewind(&mut self) {
        self.index.rewind();
        (self.round_ms, self.wake_ms, self.read_before) = (None, None, None);
        self.catching_up_ms = None;
    }

    pub(crate) fn wake_at_once(&mut self) {
        self.wake_ms = Some(0);
    }

    /// Whether overdue entries, which leave the index in batches, may have a higher priority than those that are known.
    pub(super) fn is_catching_up(&mut self) -> bool {
        let since_ms = self.catching_up_ms.unwrap_or(self.dispatch_ms).min(self.dispatch_ms);
        let has_overdue = self.index.first_ms().is_some_and(|ms| ms <= since_ms.saturating_sub(QUEUE_TICK_MS));
        self.catching_up_ms = has_overdue.then_some(since_ms);
        has_overdue && self.dispatch_ms < since_ms + CATCH_UP_MS
    }
}

impl Subscription {
    /// Adds the entry to the index and returns true if it is not due yet. This applies only to Shared and Key_Shared
    /// subscriptions; the others deliver everything in order.
    pub(super) fn delay(&mut self, kind: ReadKind, entry: &Deliverable, now_ms: u64) -> bool {
        let (Some(at_ms), Some(limits), ReadKind::Next) = (entry.deliver_at_ms, self.delay_limits(), kind) else {
            return false;
        };
        // An overdue entry from the log must not overtake overdue entries in the index.
        let first_ms = self.delays.as_ref().and_then(|delayed| delayed.index.first_ms());
        let is_behind_others = first_ms.is_some_and(|first_ms| first_ms <= at_ms);
        if !self.is_shared() || at_ms <= now_ms + limits.early_ms && !is_behind_others {
            return false;
        }
        let delay = Delay { at_ms, position: entry.position, key_hash: entry.key_hash };
        self.delays.get_or_insert_default().index.insert(delay);
        self.skip(kind, entry.position);
        true
    }

    /// The number of backlog entries whose delivery time has not come. It is capped at `backlog` because the index
    /// still counts some acknowledged entries.
    pub(crate) fn delayed_count(&self, backlog: u64, now_ms: u64) -> u64 {
        let indexed = self.delays.as_ref().map_or(0, |delayed| delayed.index.waiting(now_ms));
        backlog.min((indexed + self.attempts.postponed()) as u64)
    }

    /// Returns the Unix time at which a delayed or a postponed entry next needs a dispatch.
    pub(crate) fn next_release_ms(&self) -> Option<u64> {
        self.delays.as_ref().and_then(|delayed| delayed.wake_ms).into_iter().chain(self.attempts.next_due_ms()).min()
    }

    /// Returns whether [`Self::next_release_ms`] has been reached. The caller must then dispatch.
    pub(crate) fn take_release(&mut self, now_ms: u64) -> bool {
        let wake_ms = self.delays.as_mut().and_then(|delayed| delayed.wake_ms.take_if(|wake_ms| *wake_ms <= now_ms));
        wake_ms.is_some() || self.attempts.next_due_ms().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// Whether delayed delivery is enabled.
    pub(crate) fn can_delay(&self) -> bool {
        self.limits.delays.is_some()
    }

    /// A work queue delivers nothing early, and has a short tick because the entries of one round go by position.
    fn delay_limits(&self) -> Option<DelayLimits> {
        self.limits.delays.map(|limits| {
            if self.queue.is_some() {
                DelayLimits { early_ms: 0, tick_ms: limits.tick_ms.min(QUEUE_TICK_MS) }
            } else {
                limits
            }
        })
    }

    pub(super) fn waits_for_index(&self) -> bool {
        self.delays.as_ref().is_some_and(|delayed| delayed.index.blocks_reader())
    }

    /// Whether the reader skips this entry because the index covers it or it is already in flight.
    pub(crate) fn skips_delayed(&mut self, position: Position) -> bool {
        let Some(delayed) = &mut self.delays else { return false };
        delayed.index.pass(position);
        delayed.index.covers(position) || Some(position) < delayed.read_before && self.is_in_flight(position)
    }

    fn is_in_flight(&self, position: Position) -> bool {
        self.consumers.holder(position).is_some()
            || self.replay.contains(position)
            || self.withheld.contains_key(&position)
    }

    /// Moves the read position past the entries that the index covers. `last` is the last entry of the log.
    pub(crate) fn step_over_delayed(&mut self, last: Position, cursor: &impl Cursor) {
        if let Some(delayed) = &mut self.delays
            && delayed.index.has_buckets()
            && !delayed.index.is_opening()
            && self.reading.is_none()
            && !self.consumers.is_empty()
        {
            self.read_position = delayed.index.step_over(self.read_position, cursor).min(last.next_entry());
        }
    }

    /// Discards the index and rewinds the read position, so that the delayed entries are found in the log again.
    pub(crate) fn discard_delays(&mut self) {
        let Some(delayed) = &mut self.delays else { return };
        delayed.index.discard();
        delayed.read_before = delayed.read_before.max(Some(self.read_position));
        (self.read_position, self.reading) = (Position::EARLIEST, None);
    }

    /// Discards the index if delayed delivery is disabled or the consumers are Exclusive or Failover.
    pub(crate) fn discard_unwanted_delays(&mut self) {
        let is_wanted = self.limits.delays.is_some() && (self.is_shared() || self.consumers.is_empty());
        if !is_wanted && self.delays.as_ref().is_some_and(|delayed| !delayed.index.is_empty()) {
            self.discard_delays();
        }
    }

    fn can_release_due(&mut self, out: &mut Outboxes) -> bool {
        self.replay.len() == 0 || matches!(self.mode, Some(Mode::KeyShared(_))) && self.lacks_other_keys(out)
    }

    /// Moves a batch of due entries to the replay queue.
    pub(crate) fn release_due(&mut self, now_ms: u64, cursor: &impl Cursor, out: &mut Outboxes) {
        self.delays.iter_mut().for_each(|delayed| delayed.dispatch_ms = now_ms);
        if !self.can_release_due(out) {
            return;
        }
        let (Some(limits), Some(delayed)) = (self.delay_limits(), &mut self.delays) else { return };
        let Some(first_ms) = delayed.index.first_ms() else { return };
        let round_ms = match delayed.round_ms {
            // The clock may have been set back.
            Some(round_ms) if now_ms < first_ms.max(round_ms + limits.tick_ms) => round_ms.min(now_ms),
            None if now_ms < first_ms => return,
            Some(_) | None => now_ms,
        };
        delayed.round_ms = Some(round_ms);
        let due = std::iter::from_fn(|| delayed.index.take_due(round_ms + limits.early_ms, cursor));
        for Delay { position, key_hash, .. } in Vec::from_iter(due.take(RELEASE_BATCH)) {
            if cursor.is_acked(position) || self.is_in_flight(position) {
                continue;
            }
            let slot = match &self.mode {
                Some(Mode::KeyShared(keyed)) => Some(keyed.selector.slot(key_hash)),
                None | Some(Mode::Exclusive(_) | Mode::Shared | Mode::Failover(_)) => None,
            };
            self.replay.insert(position, slot);
            self.offer(slot);
        }
    }

    /// Computes when [`Self::release_due`] next has work. Events that free capacity or load a segment trigger a
    /// dispatch themselves.
    pub(crate) fn plan_release(&mut self, out: &mut Outboxes) {
        let (can_release, limits) = (self.can_release_due(out), self.delay_limits());
        let Some(delayed) = &mut self.delays else { return };
        let first_ms = delayed.index.first_ms().filter(|_| can_release && !delayed.index.waits_for_segment());
        delayed.wake_ms = first_ms.zip(limits).map(|(first_ms, limits)| match delayed.round_ms {
            Some(round_ms) if first_ms <= round_ms + limits.early_ms => 0,
            Some(round_ms) => first_ms.max(round_ms + limits.tick_ms),
            None => first_ms,
        });
    }

    /// Returns the positions to replay from `from` on if they are better read concurrently: entries released from
    /// buckets are scattered over the log.
    pub(crate) fn scattered_positions(&mut self, from: Position, out: &mut Outboxes) -> Option<Vec<Position>> {
        let delayed = self.delays.as_mut()?;
        if !delayed.index.has_buckets() || std::mem::take(&mut delayed.gathering_failed) {
            return None;
        }
        let most = self.consumers.permits(self.limits.read_entries, self.refused_weight, self.topic, out);
        let following = self.replay.from(from.next_entry()).take(MAX_SCANNED);
        let taken = following.filter(|(_, slot)| slot.is_none_or(|slot| self.is_deliverable(slot, out)));
        Some([from].into_iter().chain(taken.map(|(position, _)| position)).take(most.max(1)).collect())
    }
}
