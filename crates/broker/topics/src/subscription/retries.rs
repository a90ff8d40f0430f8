//! When a subscription reads again after a read has failed, or has met an entry that a transaction keeps back.

use super::ReadKind;
use crate::backoff::Backoff;

/// The retry state of a subscription's reads.
#[derive(Default)]
pub(crate) struct ReadRetries {
    next: FailedRead,
    replay: FailedRead,
    /// Dispatch is paused at an entry that an unresolved transaction makes undeliverable for now.
    is_paused_by_transaction: bool,
}

/// The retry state of one kind of read since its last success.
#[derive(Default)]
struct FailedRead {
    /// No read of this kind starts until the backoff has elapsed.
    is_backing_off: bool,
    backoff: Backoff,
}

impl ReadRetries {
    /// Whether this kind of read is suspended.
    pub(super) fn is_backing_off(&self, kind: ReadKind) -> bool {
        match kind {
            ReadKind::Next => self.next.is_backing_off,
            ReadKind::Replay => self.replay.is_backing_off,
        }
    }

    /// Resets the backoff for this kind of read.
    pub(crate) fn succeeded(&mut self, kind: ReadKind) {
        *self.of(kind) = FailedRead::default();
    }

    /// Suspends this kind of read until [`Self::resume_due`] finds that its backoff has elapsed.
    pub(crate) fn failed(&mut self, kind: ReadKind, now_ms: u64) {
        let failed = self.of(kind);
        failed.is_backing_off = true;
        failed.backoff.failed(now_ms);
    }

    /// Pauses dispatch because a transaction keeps an entry from being sent yet. As a safeguard, the read is retried
    /// with backoff, as after a failure.
    pub(crate) fn pause_for_transaction(&mut self, kind: ReadKind, now_ms: u64) {
        self.is_paused_by_transaction = true;
        self.failed(kind, now_ms);
    }

    pub(crate) fn is_paused_by_transaction(&self) -> bool {
        self.is_paused_by_transaction
    }

    /// Undoes [`Self::pause_for_transaction`]. Returns true if dispatch was paused.
    pub(super) fn resume_after_transaction(&mut self) -> bool {
        let was_paused = std::mem::take(&mut self.is_paused_by_transaction);
        if was_paused {
            self.reset();
        }
        was_paused
    }

    /// Clears the backoff of failed reads, because the entries are no longer needed or may be readable now.
    pub(crate) fn reset(&mut self) {
        (self.next, self.replay) = Default::default();
    }

    /// Returns true if a read that failed is due to be tried again.
    pub(crate) fn resume_due(&mut self, now_ms: u64) -> bool {
        let mut is_due = false;
        for failed in [&mut self.next, &mut self.replay] {
            if failed.is_backing_off && failed.backoff.is_due(now_ms) {
                failed.is_backing_off = false;
                is_due = true;
            }
        }
        is_due
    }

    fn of(&mut self, kind: ReadKind) -> &mut FailedRead {
        match kind {
            ReadKind::Next => &mut self.next,
            ReadKind::Replay => &mut self.replay,
        }
    }
}
