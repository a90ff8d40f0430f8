//! The entries whose absence proves nothing, because the disks may have lost them without a trace.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use parking_lot::RwLock;

/// The highest entry in doubt, for each ledger that has one.
#[derive(Debug, Default)]
pub struct Doubts {
    up_to: RwLock<BTreeMap<LedgerId, EntryId>>,
    /// Keeps the lock off the path of reads while nothing is in doubt.
    has_any: AtomicBool,
}

impl Doubts {
    /// Puts the entries up to `last` in doubt, and no others. [`EntryId::NONE`] ends the doubt about the ledger.
    pub fn set(&self, ledger: LedgerId, last: EntryId) {
        let mut up_to = self.up_to.write();
        if last.is_none() {
            up_to.remove(&ledger);
        } else {
            up_to.insert(ledger, last);
        }
        self.has_any.store(!up_to.is_empty(), Ordering::Release);
    }

    /// Returns the function through which the error of a client's read must pass. Call this before the read: otherwise
    /// the entry could be copied, and the doubt end, between the two.
    pub fn before_read(&self, ledger: LedgerId, entry: EntryId) -> impl FnOnce(BookieError) -> BookieError + use<> {
        let is_in_doubt = self.has_any.load(Ordering::Acquire)
            && self.up_to.read().get(&ledger).is_some_and(|last| entry <= *last)
            && !runtime::has_injected_bug("a reverted disk is believed");
        move |error| match is_in_doubt && error.proves_absence() {
            true => BookieError::UnknownLedgerState { ledger, detail: "the disks may have lost the entry".into() },
            false => error,
        }
    }
}
