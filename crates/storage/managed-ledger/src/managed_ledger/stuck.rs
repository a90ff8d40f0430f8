//! Leaves a ledger that lacks bookies for a new one with a smaller ensemble (opportunistic striping).
//!
//! This is a rollover that does not wait for the adds in flight. The ledger is closed at its last confirmed entry, so
//! they are certainly not in it, and they are repeated in the next ledger. Producers notice only a delay.

use ledger::EnsembleChangeOutcome;

use super::*;

impl ManagedLedger {
    /// Marks the open ledger as stuck if that is the outcome of its ensemble change. Its writer does not learn of the
    /// outcome, and so confirms nothing any more.
    pub(super) fn becomes_stuck(&mut self, ledger: LedgerId, change: &EnsembleChangeOutcome) -> bool {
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

    /// Moves the adds of a stuck ledger back to the queue once the next ledger exists, or fails them if it could not be
    /// created.
    pub(super) fn drive_stuck(&mut self, now: Now, out: &mut Effects) {
        let Writing::Open { appender, roll, .. } = &self.writing else { return };
        if !appender.is_stuck {
            return;
        }
        match roll {
            Roll::NotDue | Roll::Creating => {}
            // The switch follows at once. Until then the writer may still be fenced, which fails the adds in flight.
            Roll::Ready(_) if self.info_put.is_none() => {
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
                self.on_response(now, WriterResponse::EnsembleChanged { ledger, change }, out);
            }
        }
    }
}
