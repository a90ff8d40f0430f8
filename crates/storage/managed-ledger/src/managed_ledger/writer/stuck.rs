//! Leaves a ledger that lacks bookies for a new one with a smaller ensemble (opportunistic striping).
//!
//! This is a rollover that does not wait for the adds in flight. The ledger is closed at its last confirmed entry, so
//! they are certainly not in it, and they are repeated in the next ledger. Producers notice only a delay.

use ledger::EnsembleChangeOutcome;

use super::*;

impl Writer {
    /// Marks the open ledger as stuck if that is the outcome of its ensemble change. Its writer does not learn of the
    /// outcome, and so confirms nothing any more.
    pub(in crate::managed_ledger) fn becomes_stuck(
        &mut self,
        ledger: LedgerId,
        change: &EnsembleChangeOutcome,
    ) -> bool {
        match (&mut self.writing, change) {
            (Writing::Open { appender, roll, .. }, EnsembleChangeOutcome::NeedsNewLedger)
                if appender.ledger() == ledger =>
            {
                appender.is_stuck = true;
                if matches!(roll, Roll::RetryAt(_)) {
                    *roll = Roll::NotDue;
                }
                true
            }
            _ => false,
        }
    }

    /// Moves the adds of a stuck ledger back to the queue once the next ledger exists, or returns the response that
    /// fails them if it could not be created.
    pub(super) fn drive_stuck(&mut self, node: &NodeWriter) -> Option<WriterResponse> {
        let Writing::Open { appender, roll, .. } = &self.writing else { return None };
        if !appender.is_stuck {
            return None;
        }
        match roll {
            Roll::NotDue | Roll::Creating => {}
            // The switch follows at once. Until then the writer may still be fenced, which fails the adds in flight.
            Roll::Ready(_) if !node.is_busy() => {
                let again = self.adding.drain(..).zip(appender.unconfirmed_payloads()).map(|(add, payload)| {
                    let payload_crc = crc32c::crc32c(&payload);
                    let entry = NewEntry { payload, payload_crc, messages: add.messages, token: add.token };
                    Add { entry, from_reserve: add.from_reserve }
                });
                self.queued = again.chain(self.queued.take_all()).collect::<VecDeque<_>>().into();
                self.sent_index = self.confirmed_index;
            }
            Roll::Ready(_) => {}
            Roll::RetryAt(_) => {
                let (ledger, change) = (appender.ledger(), EnsembleChangeOutcome::NeedsNewLedger);
                return Some(WriterResponse::EnsembleChanged { ledger, change });
            }
        }
        None
    }
}
