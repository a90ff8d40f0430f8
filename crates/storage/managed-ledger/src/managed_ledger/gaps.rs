//! Trimming in the middle of the log. Without it, one unacknowledged entry keeps all later ledgers.

use super::*;
use crate::config::{Retention, RetentionSize};
use crate::ledger_list::LedgerSummary;
use crate::limits::has_expired;

impl ManagedLedger {
    /// From now on, ledgers are also trimmed while earlier ones stay. This is not stored.
    pub fn allow_gaps(&mut self) {
        self.allows_gaps = true;
    }

    /// Ends the trimming in the middle of the log. A marker must stay as long as an earlier message of its transaction
    /// does, which would otherwise be taken for unfinished and aborted.
    pub fn expect_markers(&mut self) {
        self.markers_up_to = LedgerId(i64::MAX);
    }

    /// Returns the ledgers after `slowest` that retention does not keep, and whose entries every cursor has acknowledged.
    /// Cursors that are not durable count too, because a reader would not notice the gap.
    pub(super) fn trimmable_after(&self, slowest: Position, retention: Retention, unix_ms: u64) -> Vec<LedgerId> {
        let all_acks = || self.cursors.values().map(|slot| &slot.cursor.acks);
        // The ledger of the last entry stays, so that the end of the log never moves back.
        let ends = all_acks().map(|acks| acks.last_ledger()).chain([LedgerId(self.last_confirmed().ledger.0 - 1)]);
        let end = ends.min().unwrap_or(slowest.ledger);
        let keeps_nothing = matches!(retention.size, RetentionSize::Bytes(0));
        let is_released = |part: &LedgerSummary| {
            part.closed_ms.is_some_and(|closed_ms| keeps_nothing || has_expired(retention, closed_ms, unix_ms))
        };
        // The ledgers up to that of the first unacknowledged entry are left to the rules for the start of the log.
        self.ledger_list
            .starting_with(self.ledger_list.following(slowest).ledger)
            .skip(1)
            .take_while(|(ledger, part)| *ledger <= end && is_released(part))
            .take_while(|(ledger, _)| self.kept_after.as_deref().is_none_or(|(kept, _)| *ledger < kept.ledger))
            .filter(|(ledger, _)| *ledger > self.markers_up_to)
            .filter(|(ledger, part)| all_acks().all(|acks| acks.covers(*ledger, part.entries)))
            .map(|(ledger, _)| ledger)
            .collect()
    }
}
