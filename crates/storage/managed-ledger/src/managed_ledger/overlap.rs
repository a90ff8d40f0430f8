//! The rollover in which no add waits for the metadata store.
//!
//! | Step | The node lists | Adds go to |
//! |---|---|---|
//! | The next ledger is created and listed | the current one, or both as open | the current ledger |
//! | The adds in flight are confirmed | both as open | the queue |
//! | The current ledger is sealed | both as open, or only the next one | the next ledger |
//!
//! Every release recovers all ledgers that are listed as open. The next one gets entries only when all those of the
//! current one are confirmed, so recovery finds the same end as the writer.
//!
//! A Java broker recovers only the last ledger, and would delete the other as empty. So ledgers overlap only while no
//! such broker is registered, and the node has a [`MARKER`] for one that joins after a crash.

use metadata::Expected;

use super::*;
use crate::ledger_list::LedgerSummary;

/// Hulse's property of a node that lists two open ledgers.
pub(super) const OVERLAP: &str = "hulse.overlap-1";

/// The encoded property [`OVERLAP`]. It lacks the required field `value`, so Pulsar refuses to parse the node.
pub(super) const MARKER: &[u8] = b"\x1a\x11\x0a\x0fhulse.overlap-1";

impl ManagedLedger {
    /// Takes the next step of a rollover whose next ledger exists. No write of the node may be in flight.
    pub(super) fn advance_rollover(&mut self, now: Now, out: &mut Effects) {
        let is_drained = self.is_drained();
        let Writing::Open { appender, roll: Roll::Ready(next), .. } = &mut self.writing else { return };
        // Bookies may have unconfirmed entries of a stuck ledger, which only its close excludes.
        let overlaps = next.may_overlap && !appender.is_stuck;
        match (overlaps, self.listed_ahead, is_drained) {
            (true, None, _) => {
                next.cleanup.naming(Expected::Version(self.info_version));
                let next = next.ledger();
                self.put_listed_ahead(next, out);
            }
            (true, Some(_), true) => self.switch_before_sealing(now, out),
            (false, _, true) => self.switch(now, out),
            (true, Some(_), false) | (false, _, false) => {}
        }
    }

    fn switch_before_sealing(&mut self, now: Now, out: &mut Effects) {
        let (full, summary, next) = self.leave_ledger(now);
        let next = next.expect("the caller checked that the next ledger is ready");
        self.listed_ahead = None;
        // Trimming and offloading begin with a write of the node, so they wait until the ledger is really closed.
        self.ledger_list.insert(full.ledger(), summary.clone());
        self.put_sealed(&full, summary, next.ledger(), out);
        self.start_adding(now, next, out);
    }

    /// Ends the adds to the drained open ledger. Returns it, its summary once it is closed, and the next ledger if
    /// that is ready.
    pub(super) fn leave_ledger(&mut self, now: Now) -> (Box<Appender>, LedgerSummary, Option<Box<Appender>>) {
        self.assert_drained();
        let Writing::Open { appender, roll, .. } = std::mem::replace(&mut self.writing, Writing::Switching) else {
            unreachable!("the caller checked that a ledger is open");
        };
        let next = if let Roll::Ready(next) = roll { Some(next) } else { None };
        let listed = self.ledger_list.get(appender.ledger()).cloned().unwrap_or_default();
        (appender, LedgerSummary { closed_ms: Some(now.unix_ms), ..listed }, next)
    }
}
