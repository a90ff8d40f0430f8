//! Who waits for the LAC of which ledger to move.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bookkeeper_proto::{EntryId, LedgerId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::outbox::{Outbox, Token};

/// Long polls that wait. Nobody pays for it while there are none.
#[derive(Debug, Default)]
pub(super) struct LacWatches {
    count: AtomicUsize,
    ledgers: Mutex<FxHashMap<LedgerId, Vec<Watch>>>,
}

#[derive(Debug)]
struct Watch {
    previous: EntryId,
    outbox: Arc<Outbox>,
    token: Token,
}

impl LacWatches {
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(SeqCst) == 0
    }

    /// From now on the connection hears when the LAC is beyond `previous`. It looks once more after this call: a change that became
    /// visible before is not announced any more.
    pub(super) fn watch(&self, ledger: LedgerId, previous: EntryId, outbox: &Arc<Outbox>, token: Token) {
        let mut ledgers = self.ledgers.lock();
        ledgers.entry(ledger).or_default().push(Watch { previous, outbox: outbox.clone(), token });
        self.count.fetch_add(1, SeqCst);
    }

    /// It may have been woken in the meantime.
    pub(super) fn forget(&self, ledger: LedgerId, outbox: &Arc<Outbox>, token: Token) {
        drop(self.take(ledger, |watch| Arc::ptr_eq(&watch.outbox, outbox) && watch.token == token));
    }

    /// The LAC of the ledger is `lac`, and everybody who looks sees it.
    pub(super) fn moved(&self, ledger: LedgerId, lac: EntryId) {
        if !self.is_empty() {
            wake(self.take(ledger, |watch| watch.previous < lac));
        }
    }

    /// Waiting longer for this ledger makes no sense: it is fenced.
    pub(super) fn wake_all_of(&self, ledger: LedgerId) {
        if !self.is_empty() {
            wake(self.take(ledger, |_| true));
        }
    }

    /// Waiting longer for anything makes no sense.
    pub(super) fn wake_everybody(&self) {
        let all = std::mem::take(&mut *self.ledgers.lock());
        let all: Vec<Watch> = all.into_values().flatten().collect();
        self.count.fetch_sub(all.len(), SeqCst);
        wake(all);
    }

    fn take(&self, ledger: LedgerId, which: impl Fn(&Watch) -> bool) -> Vec<Watch> {
        let mut ledgers = self.ledgers.lock();
        let Some(watches) = ledgers.get_mut(&ledger) else { return Vec::new() };
        let taken: Vec<Watch> = watches.extract_if(.., |watch| which(watch)).collect();
        if watches.is_empty() {
            ledgers.remove(&ledger);
        }
        self.count.fetch_sub(taken.len(), SeqCst);
        taken
    }
}

/// Without the lock: a mailbox has one of its own.
fn wake(watches: Vec<Watch>) {
    for watch in watches {
        watch.outbox.lac_moved(watch.token);
    }
}
