//! An in-memory bookie with fault injection, for the tests of the crates that write and read ledgers.
//!
//! Without faults it answers at once, and as the real bookie does: it checks master keys, enforces fences, tracks the
//! LAC and distinguishes `NoLedger` from `NoEntry`. It must not use a runtime, a thread or a clock, because some tests
//! poll their futures by hand. Only tests may depend on this crate.
//!
//! Read [`MemoryBookie`] first. A bookie's rules are in `storage.rs`, and the unit tests are in `tests.rs`.

mod storage;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

use async_trait::async_trait;
use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::{BookieAccess, ExplicitLac};
use parking_lot::Mutex;

use crate::storage::Storage;

/// A [`BookieAccess`] that keeps its entries in memory. The default value is empty and has no faults.
#[derive(Default)]
pub struct MemoryBookie {
    state: Mutex<State>,
}

/// The requests that a [`MemoryBookie`] has served since it was created.
#[derive(Clone, Default, Debug)]
pub struct Requests {
    /// Number of fence requests.
    pub fences: usize,
    /// Number of reads, including those of missing and corrupt entries.
    pub reads: usize,
    /// Number of reads that failed because their first entry is corrupt.
    pub corrupt_reads: usize,
    /// Number of reads that had to wait because of [`MemoryBookie::hold_reads`], including those that still wait.
    pub held_reads: usize,
    /// The explicit LACs that were stored, oldest first.
    pub explicit_lacs: Vec<EntryId>,
    /// The ledger of each `forget` request, oldest first.
    pub forgotten: Vec<LedgerId>,
}

#[derive(Default)]
struct State {
    storage: Storage,
    requests: Requests,
    /// The adds that wait for an answer, oldest first. With `None`, adds are answered at once.
    held_adds: Option<VecDeque<(AddOp, Arc<dyn AddSink>)>>,
    /// The ledger whose reads wait.
    held_ledger: Option<LedgerId>,
    /// The wakers of the requests that hang and of the reads that are held.
    waiting: Vec<Waker>,
    /// The error with which every request fails.
    failure: Option<BookieError>,
    /// Number of upcoming adds that fail.
    failing_adds: usize,
    hangs: bool,
    yields: bool,
}

/// Timing: when requests are answered.
impl MemoryBookie {
    /// Holds all further adds. A held add is neither stored nor answered until it is released.
    pub fn hold_adds(&self) {
        self.state.lock().held_adds.get_or_insert_default();
    }

    /// Returns the number of adds that are currently held.
    pub fn held_adds(&self) -> usize {
        self.state.lock().held_adds.as_ref().map_or(0, VecDeque::len)
    }

    /// Completes the oldest `count` held adds and keeps holding the others. Panics if fewer are held.
    pub fn release_adds(&self, count: usize) {
        for _ in 0..count {
            let oldest = self.state.lock().held_adds.as_mut().and_then(VecDeque::pop_front);
            let (op, sink) = oldest.expect("only a held add can be released");
            self.complete(&op, &*sink);
        }
    }

    /// Completes all held adds in order and stops holding adds.
    pub fn resume_adds(&self) {
        // Adds that arrive meanwhile are held too, so that they cannot overtake earlier ones.
        loop {
            let mut state = self.state.lock();
            let Some((op, sink)) = state.held_adds.as_mut().and_then(VecDeque::pop_front) else {
                state.held_adds = None;
                return;
            };
            drop(state);
            self.complete(&op, &*sink);
        }
    }

    /// Makes the reads of one ledger wait until [`Self::resume_reads`].
    pub fn hold_reads(&self, ledger: LedgerId) {
        self.change_and_wake(|state| state.held_ledger = Some(ledger));
    }

    /// Lets the held reads continue and stops holding reads.
    pub fn resume_reads(&self) {
        self.change_and_wake(|state| state.held_ledger = None);
    }

    /// Makes every request except adds return `Pending` once, so that a test can interleave other steps with it.
    pub fn yield_before_requests(&self) {
        self.state.lock().yields = true;
    }
}

/// Faults of the whole bookie.
impl MemoryBookie {
    /// Makes every request except adds wait until [`Self::heal`].
    pub fn hang(&self) {
        self.state.lock().hangs = true;
    }

    /// Makes every request fail with `error` and without effect until [`Self::heal`].
    pub fn fail_all(&self, error: BookieError) {
        self.state.lock().failure = Some(error);
    }

    /// Makes the next `count` adds fail with [`BookieError::Gone`]. They are not stored.
    pub fn fail_next_adds(&self, count: usize) {
        self.state.lock().failing_adds = count;
    }

    /// Ends the effects of [`Self::hang`], [`Self::fail_all`] and [`Self::fail_next_adds`].
    pub fn heal(&self) {
        self.change_and_wake(|state| {
            state.hangs = false;
            state.failure = None;
            state.failing_adds = 0;
        });
    }

    /// Sets whether the bookie refuses all adds, as it does when its disk is full.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.state.lock().storage.is_read_only = is_read_only;
    }
}

/// Faults of one entry. These methods panic if the entry is not stored, because the test would then prove nothing.
impl MemoryBookie {
    /// Corrupts an entry: the bookie knows that it had the entry, and reads of it fail with [`BookieError::Corrupt`].
    pub fn corrupt(&self, ledger: LedgerId, entry: EntryId) {
        self.state.lock().storage.existing(ledger, entry).get_mut().is_corrupt = true;
    }

    /// Replaces the bytes of an entry without the bookie noticing.
    pub fn overwrite(&self, ledger: LedgerId, entry: EntryId, bytes: Bytes) {
        self.state.lock().storage.existing(ledger, entry).get_mut().bytes = bytes;
    }

    /// Removes an entry as if it had never been added.
    pub fn lose(&self, ledger: LedgerId, entry: EntryId) {
        self.state.lock().storage.existing(ledger, entry).remove();
    }
}

/// Direct access, which never waits.
impl MemoryBookie {
    /// Performs an add immediately, even while adds are held, and returns the whole entry.
    ///
    /// # Errors
    /// Those with which [`BookieAccess::add`] would be answered, including injected ones.
    pub fn store(&self, op: &AddOp) -> Result<Bytes, BookieError> {
        let mut state = self.state.lock();
        state.check_failure()?;
        if state.failing_adds > 0 {
            state.failing_adds -= 1;
            return Err(BookieError::Gone { ledger: op.ledger });
        }
        state.storage.add(op)
    }

    /// Returns the whole entry, or `None` if it is missing or corrupt. This does not count as a read.
    pub fn stored(&self, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
        self.state.lock().storage.entry(ledger, entry).ok()
    }

    /// Returns the number of ledgers that the bookie knows and has not deleted.
    pub fn ledger_count(&self) -> usize {
        self.state.lock().storage.ledger_count()
    }

    /// Returns the requests served so far.
    pub fn requests(&self) -> Requests {
        self.state.lock().requests.clone()
    }
}

#[async_trait]
impl BookieAccess for MemoryBookie {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        if let Some(held) = &mut self.state.lock().held_adds {
            return held.push_back((op, Arc::clone(sink)));
        }
        self.complete(&op, &**sink);
    }

    fn is_read_only(&self) -> bool {
        self.state.lock().storage.is_read_only
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        let is_held = |state: &State| state.held_ledger == Some(ledger);
        {
            let mut state = self.state.lock();
            state.requests.held_reads += usize::from(is_held(&state));
        }
        self.wait_while(is_held).await;
        self.serve(|state| {
            let result = state.storage.read(ledger, first, last, max_bytes);
            state.requests.reads += 1;
            state.requests.corrupt_reads += usize::from(matches!(result, Err(BookieError::Corrupt { .. })));
            result
        })
        .await
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        self.serve(|state| {
            state.requests.fences += 1;
            state.storage.fence(ledger, key)
        })
        .await
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.serve(|state| state.storage.lac(ledger)).await
    }

    async fn write_lac(&self, lac: ExplicitLac) -> Result<(), BookieError> {
        self.serve(|state| {
            state.storage.write_lac(&lac)?;
            state.requests.explicit_lacs.push(lac.lac);
            Ok(())
        })
        .await
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.serve(|state| {
            state.requests.forgotten.push(ledger);
            state.storage.delete(ledger);
            Ok(())
        })
        .await
    }
}

impl MemoryBookie {
    /// Performs an add and answers it. The lock is not held during the answer, so the sink may call the bookie.
    fn complete(&self, op: &AddOp, sink: &dyn AddSink) {
        let result = self.store(op);
        sink.added(vec![AddDone { ledger: op.ledger, entry: op.entry, owner: op.owner, slot: op.slot, result }]);
    }

    /// Runs a request other than an add, after the delays and failures that apply to all of them.
    async fn serve<T>(&self, request: impl FnOnce(&mut State) -> Result<T, BookieError>) -> Result<T, BookieError> {
        if self.state.lock().yields {
            yield_once().await;
        }
        self.wait_while(|state| state.hangs).await;
        let mut state = self.state.lock();
        state.check_failure()?;
        request(&mut state)
    }

    /// Waits while `condition` holds. A change that may end the wait must be made with [`Self::change_and_wake`].
    async fn wait_while(&self, condition: impl Fn(&State) -> bool) {
        poll_fn(|context| {
            let mut state = self.state.lock();
            if !condition(&state) {
                return Poll::Ready(());
            }
            state.waiting.push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn change_and_wake(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let waiting = mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl State {
    fn check_failure(&self) -> Result<(), BookieError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

fn yield_once() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}
