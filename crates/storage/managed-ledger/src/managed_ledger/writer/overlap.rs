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

use super::*;

/// Hulse's property of a node that lists two open ledgers.
pub(in crate::managed_ledger) const OVERLAP: &str = "hulse.overlap-1";

/// The encoded property [`OVERLAP`]. It lacks the required field `value`, so Pulsar refuses to parse the node.
pub(in crate::managed_ledger) const MARKER: &[u8] = b"\x1a\x11\x0a\x0fhulse.overlap-1";

impl Writer {
    /// Takes the next step of a rollover whose next ledger exists. No write of the node may be in flight.
    pub(super) fn advance_rollover(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let is_drained = self.is_drained();
        let Writing::Open { appender, roll: Roll::Ready(next), .. } = &mut self.writing else { return };
        // Bookies may have unconfirmed entries of a stuck ledger, which only its close excludes.
        // An empty ledger leaves the list in the one write of a plain switch.
        let overlaps = next.may_overlap && !appender.is_stuck && appender.next_entry() > EntryId(0);
        match (overlaps, self.listed_ahead, is_drained) {
            (true, None, _) => {
                next.cleanup.naming(cx.node.expected());
                self.listed_ahead = Some(next.ledger());
                cx.node.start(cx.log, self.open_end(), NodeWrite::of(InfoChange::ListedAhead), out);
            }
            (true, Some(_), true) => self.switch_before_sealing(now, cx, out),
            (false, _, true) => self.switch(now, cx, out),
            (true, Some(_), false) | (false, _, false) => {}
        }
    }

    fn switch_before_sealing(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let (full, summary, next) = self.leave_ledger(now, cx.log);
        let next = next.expect("the caller checked that the next ledger is ready");
        self.listed_ahead = None;
        // Trimming and offloading begin with a write of the node, so they wait until the ledger is really closed.
        cx.log.ledger_list.insert(full.ledger(), summary.clone());
        let sealed = full.ledger();
        let write = NodeWrite {
            change: InfoChange::Sealed { sealed, entries: summary.entries, next: next.ledger() },
            ledgers: vec![(sealed, Some(summary)), (next.ledger(), Some(LedgerSummary::default()))],
            close: Some((sealed, full.last_confirmed(), full.length())),
        };
        cx.node.start(cx.log, self.open_end(), write, out);
        self.start_adding(now, next, cx, out);
    }
}
