//! Keeps receipts from waiting for the metadata store while a cursor changes its ledger.

use super::*;

/// The next cursor ledger, while the node is being pointed to it.
///
/// Invariant: a receipt is sent before that write has succeeded only if both ledgers have the acknowledgement. The next
/// owner fences and reads one of them.
pub(super) struct Installation {
    pub(super) ledger: Box<CursorLedger>,
    /// The tokens of the acknowledgements that are durable in `ledger`.
    pub(super) receipts: Vec<u64>,
    /// Whether `ledger` takes no more appends.
    pub(super) has_failed: bool,
    /// Whether the old ledger has been sent all that `ledger` has.
    pub(super) is_mirrored: bool,
}

impl Installation {
    pub(super) fn new(ledger: Box<CursorLedger>, receipts: Vec<u64>) -> Box<Installation> {
        Box::new(Installation { ledger, receipts, has_failed: false, is_mirrored: false })
    }
}

impl Cursor {
    /// Once both ledgers are idle, sends the receipts that both cover, and appends to both for the others.
    pub(super) fn write_to_both(&mut self, now: Now, owner: u64, config: &ManagedLedgerConfig, out: &mut Effects) {
        let Some(store) = &mut self.persistence else { return };
        let (Next::Installing { next, .. }, Some(old)) = (&mut store.next, &mut store.current) else { return };
        let is_busy = old.in_flight.is_some() || next.ledger.in_flight.is_some();
        // After a reset, a snapshot of several entries would mix with the acknowledgements in the old ledger.
        let is_reset = store.next_covers_reset || store.reset.is_some();
        if is_busy || is_reset || next.has_failed || !next.ledger.appender.may_overlap {
            return;
        }
        if next.is_mirrored {
            confirm(std::mem::take(&mut next.receipts), out);
        }
        if self.waiting.is_empty() && next.receipts.is_empty() {
            return;
        }
        let needs_snapshot = std::mem::take(&mut store.needs_snapshot);
        let mut state =
            State { acks: &self.acks, extras: &store.extras, changes: &self.changes, reset: None, needs_snapshot };
        next.ledger.append_state(&state, config, owner, std::mem::take(&mut self.waiting), out);
        state.needs_snapshot |= !std::mem::replace(&mut next.is_mirrored, true);
        old.append_state(&state, config, owner, Vec::new(), out);
        self.changes.clear();
        store.last_write_ms = now.monotonic_ms;
    }
}
