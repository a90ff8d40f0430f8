//! Rollovers before the broker's limits are reached. Space is freed in whole ledgers, so a topic with a short retention
//! needs small ones.

use std::num::NonZeroU64;

use super::*;
use crate::config::RetentionSize;

/// With this many ledgers only the broker's limits apply, so that no topic's settings make its node too large.
const MAX_LEDGERS: usize = 1000;

/// Adds do not wait for the rollover of a smaller ledger, because that would limit their rate too much.
const MIN_HELD_BYTES: u64 = 256 << 10;

/// Adds wait for a rollover only this long, so that they go on while the metadata store is away.
const MAX_HELD_MS: u64 = 1000;

/// An open ledger may take one of this many parts of the space that is left on the disk, and at least [`MIN_PART_BYTES`].
const PARTS_OF_SPACE: u64 = 16;
const MIN_PART_BYTES: u64 = 1 << 20;

impl ManagedLedger {
    /// Starts a rollover, unless the open ledger is empty or none is possible now.
    pub fn request_rollover(&mut self, out: &mut Effects) {
        let (writer, mut cx) = self.writer_mut();
        writer.request_rollover(&mut cx, out);
    }

    /// Rolls over a ledger that is large for a disk with `spare_bytes` left. Its consumed entries could otherwise fill it.
    ///
    /// Settings that ask for larger ledgers hold. Readers without a durable cursor miss what is trimmed before they have
    /// read it, so they keep the ledger open too.
    pub fn roll_over_for_space(&mut self, spare_bytes: u64, out: &mut Effects) {
        let Writing::Open { appender, .. } = &self.writer.writing else { return };
        if appender.sent_length() < (spare_bytes / PARTS_OF_SPACE).max(MIN_PART_BYTES) {
            return;
        }
        let default = ManagedLedgerConfig::default();
        if self.log.config.min_rollover_time <= default.min_rollover_time
            && self.log.config.max_bytes_per_ledger <= default.max_bytes_per_ledger
            && self.cursors.are_all_durable()
            && !self.node.is_sealing()
        {
            self.request_rollover(out);
        }
    }
}

impl Writer {
    fn request_rollover(&mut self, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let has_entries = cx.log.ledger_list.iter().next_back().is_some_and(|(_, part)| part.entries > 0);
        if has_entries
            && self.is_writable(cx.life)
            && has_few_ledgers(cx.log)
            && let Writing::Open { roll: roll @ Roll::NotDue, .. } = &mut self.writing
        {
            *roll = Roll::Creating;
            run(out, Purpose::NextLedger, self.data_ledger(cx.log));
        }
    }

    /// Whether an open ledger of this size and age has reached [`ManagedLedgerConfig::early_rollover`].
    #[inline]
    pub(super) fn rolls_early(&self, log: &Log, bytes: u64, age: Duration) -> bool {
        log.config
            .early_rollover
            .is_some_and(|at| bytes > 0 && (bytes >= at.bytes || age >= at.age || self.held_until_ms.is_some()))
            && has_few_ledgers(log)
    }

    /// Whether the open ledger takes `entry` now. With a retention by size, a full ledger does not grow while the next is
    /// created, because all of it stays until its last entry is beyond the limit.
    #[inline]
    pub(super) fn has_room_for(&self, now: Now, entry: &NewEntry, cx: &WriteContext<'_>) -> bool {
        let (Some(at), Writing::Open { appender, .. }) = (cx.log.config.early_rollover, &self.writing) else {
            return true;
        };
        let bytes = appender.sent_length();
        bytes + entry.payload.len() as u64 <= at.bytes.max(MIN_HELD_BYTES)
            || bytes == 0
            || cx.log.config.retention.size == RetentionSize::Unlimited
            || self.held_until_ms.is_some_and(|until_ms| until_ms.get() <= now.monotonic_ms)
            || !cx.life.takes_adds()
            || !has_few_ledgers(cx.log)
    }

    /// Sends the queued adds for which the open ledger has room, and starts a rollover for the others.
    pub(super) fn send_queued(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let mut queued = self.queued.take_all();
        while let Some(add) = queued.pop_front_if(|add| self.has_room_for(now, &add.entry, cx)) {
            self.send(now, add, cx.log, out);
        }
        if !queued.is_empty() {
            self.queued = queued.into();
            self.held_until_ms = self.held_until_ms.or(NonZeroU64::new(now.monotonic_ms + MAX_HELD_MS));
            if !cx.node.is_sealing() {
                self.request_rollover(cx, out);
            }
        }
    }

    /// Ends the wait of adds for a rollover that is late, unless the open ledger is only draining.
    pub(super) fn drive_held(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        if self.held_until_ms.is_some()
            && let Writing::Open { roll, .. } = &self.writing
            && (cx.node.is_busy() || !matches!(roll, Roll::Ready(_)))
        {
            self.send_queued(now, cx, out);
        }
    }
}

fn has_few_ledgers(log: &Log) -> bool {
    log.ledger_list.len() < MAX_LEDGERS
}
