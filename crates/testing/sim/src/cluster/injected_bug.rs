//! Bugs that are injected on purpose around the product's state machines, to show that the simulation detects them. A
//! *history* is one simulated execution.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::BookieAccess;
use parking_lot::Mutex;

/// A deliberate bug. The state machines are not changed; their inputs or outputs are altered instead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum InjectedBug {
    /// Bookies respond before the fsync.
    AnswersBeforeSync,
    /// A recovery is told that the ledger's bookies are fenced, although they are not.
    FenceIsNotPassedOn,
    /// A recovery treats unreachable bookies as if they had reported that they have no entries.
    RecoversFromTooFew,
    /// A writer treats one bookie's response as the responses of the whole write quorum.
    ConfirmsTooEarly,
    /// A writer continues with a replacement bookie before the metadata records it.
    ConfirmsDuringChange,
    /// A recovery trusts "no such entry" from a bookie that it could not fence, although that bookie may still accept
    /// the entry.
    TrustsUnfencedBookie,
    /// A bookie returns to its ensemble slot without a metadata write, although a late write may still put another
    /// bookie there.
    ComesBackSilently,
}

impl InjectedBug {
    /// Every injected bug for ledger histories.
    pub const ALL: [InjectedBug; 7] = [
        InjectedBug::AnswersBeforeSync,
        InjectedBug::FenceIsNotPassedOn,
        InjectedBug::RecoversFromTooFew,
        InjectedBug::ConfirmsTooEarly,
        InjectedBug::ConfirmsDuringChange,
        InjectedBug::TrustsUnfencedBookie,
        InjectedBug::ComesBackSilently,
    ];

    /// Returns whether the bug is detected within a few dozen histories. The other bugs need three or four
    /// coincidences; they reproduce real bugs of the product that were fixed.
    pub fn is_found_quickly(self) -> bool {
        !matches!(self, InjectedBug::TrustsUnfencedBookie | InjectedBug::ComesBackSilently)
    }

    pub(super) fn affects_recovery(self) -> bool {
        matches!(
            self,
            InjectedBug::FenceIsNotPassedOn | InjectedBug::RecoversFromTooFew | InjectedBug::TrustsUnfencedBookie
        )
    }
}

/// A wrapper around the access to a bookie that injects one of the recovery bugs.
pub(super) struct BuggyAccess {
    access: Arc<dyn BookieAccess>,
    injected_bug: InjectedBug,
    /// Ledgers for which a fence request has failed once.
    unfenced: Mutex<BTreeSet<LedgerId>>,
}

impl BuggyAccess {
    pub(super) fn new(access: Arc<dyn BookieAccess>, injected_bug: InjectedBug) -> BuggyAccess {
        BuggyAccess { access, injected_bug, unfenced: Mutex::default() }
    }
}

#[async_trait]
impl BookieAccess for BuggyAccess {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.access.add(op, sink);
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        match self.access.read(ledger, first, last, max_bytes).await {
            Err(BookieError::Gone { .. }) if self.injected_bug == InjectedBug::RecoversFromTooFew => {
                Err(BookieError::NoEntry { ledger, entry: first })
            }
            other => other,
        }
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        let nothing = Fenced { last_add_confirmed: EntryId::NONE, last_entry: None };
        match self.injected_bug {
            InjectedBug::FenceIsNotPassedOn => match self.access.read_lac(ledger).await {
                Ok(last_add_confirmed) => Ok(Fenced { last_add_confirmed, last_entry: None }),
                Err(error) if error.proves_absence() => Ok(nothing),
                Err(error) => Err(error),
            },
            InjectedBug::TrustsUnfencedBookie if self.unfenced.lock().remove(&ledger) => Ok(nothing),
            _ => match self.access.fence(ledger, key).await {
                Err(BookieError::Gone { .. }) if self.injected_bug == InjectedBug::RecoversFromTooFew => Ok(nothing),
                Err(error) => {
                    self.unfenced.lock().insert(ledger);
                    Err(error)
                }
                Ok(fenced) => Ok(fenced),
            },
        }
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        self.access.read_lac(ledger).await
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.access.forget(ledger).await
    }
}
