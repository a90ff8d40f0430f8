//! Rollovers before the broker's limits are reached. Space is freed in whole ledgers, so a topic with a short retention
//! needs small ones.

use super::*;

/// With this many ledgers only the broker's limits apply, so that no topic's settings make its node too large.
const MAX_LEDGERS: usize = 1000;

impl ManagedLedger {
    /// Starts a rollover, unless the open ledger is empty or none is possible now.
    pub fn request_rollover(&mut self, out: &mut Effects) {
        let has_entries = self.ledger_list.iter().next_back().is_some_and(|(_, part)| part.entries > 0);
        if has_entries
            && self.is_writable()
            && self.has_few_ledgers()
            && let Writing::Open { roll: roll @ Roll::NotDue, .. } = &mut self.writing
        {
            *roll = Roll::Creating;
            run(out, Purpose::NextLedger, self.data_ledger());
        }
    }

    /// Whether an open ledger of this size and age has reached [`ManagedLedgerConfig::early_rollover`].
    #[inline]
    pub(super) fn rolls_early(&self, bytes: u64, age: Duration) -> bool {
        self.config.early_rollover.is_some_and(|at| bytes > 0 && (bytes >= at.bytes || age >= at.age))
            && self.has_few_ledgers()
    }

    fn has_few_ledgers(&self) -> bool {
        self.ledger_list.iter().nth(MAX_LEDGERS - 1).is_none()
    }
}
