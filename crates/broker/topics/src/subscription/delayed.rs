//! Messages that were read before their time (`deliverAfter`, `deliverAt`).
//!
//! An [`Index`] keeps them by when they are due. When that has come they join what has to be sent again, a portion at a time.

use delayed_delivery::{Cursor, Delay, Index};
use managed_ledger::Position;

use super::{Deliverable, Mode, ReadKind, Subscription};
use crate::outbound::Outboxes;

/// Entries that are let go at once. The next follow when consumers have taken them.
pub(super) const PORTION: usize = 4096;

/// So many that wait to be sent are looked through for one read.
const LOOKED_THROUGH: usize = 1000;

/// Of a subscription that has come upon a delayed message.
#[derive(Default)]
pub(crate) struct Delayed {
    pub index: Index,
    /// Tokens with which the cursor is deleted as soon as the ledgers of the index are.
    pub deletions: Vec<u64>,
    /// The next read goes through the managed ledger, which knows what its failure means, and keeps what nobody takes.
    pub gathering_failed: bool,
    /// When the last round began, in which all goes that was due by then. Unix milliseconds, as all times here.
    round_ms: Option<u64>,
    /// When there is something to do without anything else happening.
    wake_ms: Option<u64>,
    /// The index was dropped while the reader stood there: what it finds before may be under way.
    read_before: Option<Position>,
}

impl Delayed {
    pub(crate) fn new(index: Index) -> Box<Self> {
        Box::new(Self { index, ..Self::default() })
    }

    pub(super) fn rewind(&mut self) {
        self.index.rewind();
        (self.round_ms, self.wake_ms, self.read_before) = (None, None, None);
    }

    pub(crate) fn wake_at_once(&mut self) {
        self.wake_ms = Some(0);
    }
}

impl Subscription {
    /// Keeps an entry that is not due, if it is one. Only with shared and key_shared consumers: others get everything in order.
    pub(super) fn delay(&mut self, kind: ReadKind, entry: &Deliverable, now_ms: u64) -> bool {
        let (Some(at_ms), Some(limits), ReadKind::Next) = (entry.deliver_at_ms, self.limits.delays, kind) else {
            return false;
        };
        // Of those that are overdue, one from the log must not overtake those in the index.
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

    /// Entries of its backlog that wait for their time. The index goes on counting some that are acknowledged.
    pub(crate) fn delayed_of(&self, backlog: u64, now_ms: u64) -> u64 {
        self.delays.as_ref().map_or(0, |delayed| backlog.min(delayed.index.waiting(now_ms) as u64))
    }

    pub(super) fn waits_for_index(&self) -> bool {
        self.delays.as_ref().is_some_and(|delayed| delayed.index.holds_reader_up())
    }

    /// Whether the reader leaves out an entry that it has come to, because that is sent in another way.
    pub(crate) fn leaves_out(&mut self, position: Position) -> bool {
        let Some(delayed) = &mut self.delays else { return false };
        delayed.index.pass(position);
        delayed.index.covers(position) || Some(position) < delayed.read_before && self.is_under_way(position)
    }

    fn is_under_way(&self, position: Position) -> bool {
        self.consumers.holder(position).is_some()
            || self.replay.contains(position)
            || self.withheld.contains_key(&position)
    }

    /// Moves the reader behind what the index has. `last`: entry of the log.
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

    /// Drops the index, and looks for its entries in the log again.
    pub(crate) fn discard_delays(&mut self) {
        let Some(delayed) = &mut self.delays else { return };
        delayed.index.discard();
        delayed.read_before = delayed.read_before.max(Some(self.read_position));
        (self.read_position, self.reading) = (Position::EARLIEST, None);
    }

    /// Nothing waits where delays are switched off, or for a consumer that gets everything in order.
    pub(crate) fn discard_unwanted_delays(&mut self) {
        let is_wanted = self.limits.delays.is_some() && (self.is_shared() || self.consumers.is_empty());
        if !is_wanted && self.delays.as_ref().is_some_and(|delayed| !delayed.index.is_empty()) {
            self.discard_delays();
        }
    }

    fn has_room_for_due(&mut self, out: &mut Outboxes) -> bool {
        self.replay.len() == 0 || matches!(self.mode, Some(Mode::KeyShared(_))) && self.lacks_other_keys(out)
    }

    /// Lets go a portion of what is due.
    pub(crate) fn release_due(&mut self, now_ms: u64, cursor: &impl Cursor, out: &mut Outboxes) {
        if !self.has_room_for_due(out) {
            return;
        }
        let (Some(delayed), Some(limits)) = (&mut self.delays, self.limits.delays) else { return };
        let Some(first_ms) = delayed.index.first_ms() else { return };
        let round_ms = match delayed.round_ms {
            // The clock may have been set back.
            Some(round_ms) if now_ms < first_ms.max(round_ms + limits.tick_ms) => round_ms.min(now_ms),
            None if now_ms < first_ms => return,
            Some(_) | None => now_ms,
        };
        delayed.round_ms = Some(round_ms);
        let due = std::iter::from_fn(|| delayed.index.take_due(round_ms + limits.early_ms, cursor));
        for Delay { position, key_hash, .. } in Vec::from_iter(due.take(PORTION)) {
            if cursor.is_acked(position) || self.is_under_way(position) {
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

    /// Notes when [`Self::release_due`] has something to do. Whatever makes room, or brings a segment, leads to a dispatch by itself.
    pub(crate) fn plan_release(&mut self, out: &mut Outboxes) {
        let has_room = self.has_room_for_due(out);
        let Some(delayed) = &mut self.delays else { return };
        let first_ms = delayed.index.first_ms().filter(|_| has_room && !delayed.index.waits_for_segment());
        delayed.wake_ms = first_ms.zip(self.limits.delays).map(|(first_ms, limits)| match delayed.round_ms {
            Some(round_ms) if first_ms <= round_ms + limits.early_ms => 0,
            Some(round_ms) => first_ms.max(round_ms + limits.tick_ms),
            None => first_ms,
        });
    }

    /// When it wants a dispatch, in Unix milliseconds.
    pub(crate) fn delayed_due_ms(&self) -> Option<u64> {
        self.delays.as_ref()?.wake_ms
    }

    /// True: that time has come.
    pub(crate) fn wake_for_delayed(&mut self, now_ms: u64) -> bool {
        self.delays.as_mut().is_some_and(|delayed| delayed.wake_ms.take_if(|wake_ms| *wake_ms <= now_ms).is_some())
    }

    /// Entries to be sent from `from` on, if they are better fetched side by side: what comes out of buckets lies all over the log.
    pub(crate) fn scattered(&mut self, from: Position, out: &mut Outboxes) -> Option<Vec<Position>> {
        let delayed = self.delays.as_mut()?;
        if !delayed.index.has_buckets() || std::mem::take(&mut delayed.gathering_failed) {
            return None;
        }
        let most = self.consumers.permits(self.limits.read_entries, self.refused, self.topic, out);
        let behind = self.replay.from(from.next_entry()).take(LOOKED_THROUGH);
        let taken = behind.filter(|(_, slot)| slot.is_none_or(|slot| self.is_taken(slot, out)));
        Some([from].into_iter().chain(taken.map(|(position, _)| position)).take(most.max(1)).collect())
    }
}
