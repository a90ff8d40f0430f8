//! Messages that were read before their time (`deliverAfter`, `deliverAt`).
//!
//! They are kept by when they are due, and join what has to be sent again when that has come. What is kept is lost with the
//! last consumer, and read again for the next one.

use std::collections::BTreeMap;

use managed_ledger::Position;

use super::{Deliverable, Mode, ReadKind, Subscription};

/// Entries of one subscription that may wait for their time, about 60 bytes each. If there are more, reading waits, too.
const MAX_DELAYED: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct Delayed {
    /// By time in Unix milliseconds; with the hash of the key, where keys matter.
    waiting: BTreeMap<(u64, Position), u32>,
    released_ms: u64,
}

impl Delayed {
    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= MAX_DELAYED
    }
}

impl Subscription {
    /// Keeps an entry that is not due, if it is one. Only with shared and key_shared consumers: others get everything in order.
    pub(super) fn delay(&mut self, kind: ReadKind, entry: &Deliverable, now_ms: u64) -> bool {
        let (Some(at_ms), Some(limits), ReadKind::Next) = (entry.deliver_at_ms, self.limits.delays, kind) else {
            return false;
        };
        if !self.is_shared() || at_ms <= now_ms + limits.early_ms {
            return false;
        }
        self.delayed.waiting.insert((at_ms, entry.position), entry.key_hash);
        self.skip(kind, entry.position);
        true
    }

    /// Entries that wait for their time.
    pub(crate) fn delayed(&self) -> usize {
        self.delayed.waiting.len()
    }

    /// When [`Self::release_delayed`] has something to do, in Unix milliseconds.
    pub(crate) fn delayed_due_ms(&self) -> Option<u64> {
        let (at_ms, _) = *self.delayed.waiting.first_key_value()?.0;
        // What waits when delays are switched off goes at once.
        Some(self.limits.delays.map_or(0, |limits| at_ms.max(self.delayed.released_ms + limits.tick_ms)))
    }

    /// Lets go what is due. True: there is something to send.
    pub(crate) fn release_delayed(&mut self, now_ms: u64) -> bool {
        if self.delayed_due_ms().is_none_or(|due_ms| due_ms > now_ms) {
            return false;
        }
        self.delayed.released_ms = now_ms;
        let later = match self.limits.delays {
            Some(limits) => self.delayed.waiting.split_off(&(now_ms + limits.early_ms + 1, Position::EARLIEST)),
            None => BTreeMap::new(),
        };
        let due = std::mem::replace(&mut self.delayed.waiting, later);
        for ((_, position), key_hash) in due {
            let slot = match &self.mode {
                Some(Mode::KeyShared(keyed)) => Some(keyed.selector.slot(key_hash)),
                None | Some(Mode::Exclusive(_) | Mode::Shared | Mode::Failover(_)) => None,
            };
            self.replay.insert(position, slot);
            self.offer(slot);
        }
        true
    }
}
