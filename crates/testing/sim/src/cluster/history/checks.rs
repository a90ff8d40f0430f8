//! Checks that confirmed entries are stored on enough of the bookies that the ledger metadata names.

use bookkeeper_proto::{EntryId, LedgerId};

use super::super::machine::Machine;
use super::History;
use crate::invariant::ensure_invariant;

impl History<'_> {
    /// Returns the ledgers that are not deleted.
    pub(super) fn existing(&self) -> Vec<LedgerId> {
        self.sim.with_model(|model| Ok(model.existing()))
    }

    pub(super) fn check_ledger(&self, ledger: LedgerId) {
        let last = self.sim.with_model(|model| Ok(Some(model.last_written(ledger))));
        (0..=last.map_or(-1, |last| last.0)).for_each(|entry| self.check_holders(ledger, EntryId(entry)));
    }

    /// Checks that a confirmed entry is missing on so few bookies that no recovery can close the ledger before it.
    pub(super) fn check_holders(&self, ledger: LedgerId, entry: EntryId) {
        self.sim.with_model(|model| {
            let Some((holders, may_lack)) = model.holders(ledger, entry) else { return Ok(()) };
            let lacks = |machine: &&Machine| machine.lacks(ledger, entry);
            let lacking = self.machines.iter().filter(|machine| holders.contains(&machine.id())).filter(lacks).count();
            let lost = self.machines.iter().find(|machine| machine.is_lost() && holders.contains(&machine.id()));
            ensure_invariant!(
                lost.is_none() || !self.is_repaired,
                "entry {entry} of ledger {ledger} should be on {holders:?}, of which one is lost for ever"
            );
            ensure_invariant!(
                lacking <= may_lack,
                "entry {entry} of ledger {ledger} is confirmed, but {lacking} of the bookies {holders:?} lack it"
            );
            Ok(())
        });
    }
}
