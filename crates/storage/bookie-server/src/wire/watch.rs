//! Tracks long polls: read requests that wait for the LAC (last add confirmed) of a ledger to advance.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bookkeeper_proto::{EntryId, LedgerId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::outbox::{Outbox, Token};

/// The waiting long polls, by ledger. While there are none, other requests do not take the lock.
#[derive(Debug, Default)]
pub(super) struct LacWatches {
    /// Total number of watches, readable without the lock.
    count: AtomicUsize,
    ledgers: Mutex<FxHashMap<LedgerId, Vec<Watch>>>,
}

/// One waiting long poll: the request `token` of the connection that owns `outbox`.
#[derive(Debug)]
struct Watch {
    /// The LAC that the client already knows.
    previous: EntryId,
    outbox: Arc<Outbox>,
    token: Token,
}

impl LacWatches {
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(SeqCst) == 0
    }

    /// Notifies the connection when the LAC exceeds `previous`. The caller must check the LAC again after this call,
    /// because a change that became visible earlier is not reported.
    pub(super) fn watch(&self, ledger: LedgerId, previous: EntryId, outbox: &Arc<Outbox>, token: Token) {
        let mut ledgers = self.ledgers.lock();
        ledgers.entry(ledger).or_default().push(Watch { previous, outbox: outbox.clone(), token });
        self.count.fetch_add(1, SeqCst);
    }

    /// Removes a watch, unless it has already fired.
    pub(super) fn forget(&self, ledger: LedgerId, outbox: &Arc<Outbox>, token: Token) {
        drop(self.take(ledger, |watch| Arc::ptr_eq(&watch.outbox, outbox) && watch.token == token));
    }

    /// Wakes the watches below `lac`. The new LAC must already be visible to readers.
    pub(super) fn lac_advanced(&self, ledger: LedgerId, lac: EntryId) {
        if !self.is_empty() {
            wake(self.take(ledger, |watch| watch.previous < lac));
        }
    }

    /// Wakes all watches of a ledger that was fenced.
    pub(super) fn wake_all_of(&self, ledger: LedgerId) {
        if !self.is_empty() {
            wake(self.take(ledger, |_| true));
        }
    }

    /// Wakes all watches, for shutdown.
    pub(super) fn wake_all(&self) {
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

/// Notifies the connections. Call this without the lock, because each mailbox has its own.
fn wake(watches: Vec<Watch>) {
    for watch in watches {
        watch.outbox.lac_moved(watch.token);
    }
}
