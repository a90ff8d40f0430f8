//! Bugs that are injected on purpose around the product's state machines, to show that the simulation detects them.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::BookieAccess;
use parking_lot::Mutex;

/// A deliberate bug. The state machines are not changed; their inputs or outputs are altered instead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Planted {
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
    BelievesUnfenced,
    /// A bookie returns to its ensemble slot without a metadata write, although a late write may still put another
    /// bookie there.
    ComesBackSilently,
}

impl Planted {
    /// Every injected bug for ledger histories.
    pub const ALL: [Planted; 7] = [
        Planted::AnswersBeforeSync,
        Planted::FenceIsNotPassedOn,
        Planted::RecoversFromTooFew,
        Planted::ConfirmsTooEarly,
        Planted::ConfirmsDuringChange,
        Planted::BelievesUnfenced,
        Planted::ComesBackSilently,
    ];

    /// Returns whether the bug is detected within a few dozen histories. The other bugs need three or four
    /// coincidences; they reproduce real bugs of the product that were fixed.
    pub fn shows_soon(self) -> bool {
        !matches!(self, Planted::BelievesUnfenced | Planted::ComesBackSilently)
    }

    pub(super) fn misleads_recoveries(self) -> bool {
        matches!(self, Planted::FenceIsNotPassedOn | Planted::RecoversFromTooFew | Planted::BelievesUnfenced)
    }
}

/// A wrapper around the access to a bookie that injects one of the recovery bugs.
pub(super) struct Misled {
    access: Arc<dyn BookieAccess>,
    planted: Planted,
    /// Ledgers for which a fence request has failed once.
    unfenced: Mutex<BTreeSet<LedgerId>>,
}

impl Misled {
    pub(super) fn new(access: Arc<dyn BookieAccess>, planted: Planted) -> Misled {
        Misled { access, planted, unfenced: Mutex::default() }
    }
}

#[async_trait]
impl BookieAccess for Misled {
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
            Err(BookieError::Gone { .. }) if self.planted == Planted::RecoversFromTooFew => {
                Err(BookieError::NoEntry { ledger, entry: first })
            }
            other => other,
        }
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        let nothing = Fenced { last_add_confirmed: EntryId::NONE, last_entry: None };
        match self.planted {
            Planted::FenceIsNotPassedOn => match self.access.read_lac(ledger).await {
                Ok(last_add_confirmed) => Ok(Fenced { last_add_confirmed, last_entry: None }),
                Err(error) if error.proves_absence() => Ok(nothing),
                Err(error) => Err(error),
            },
            Planted::BelievesUnfenced if self.unfenced.lock().remove(&ledger) => Ok(nothing),
            _ => match self.access.fence(ledger, key).await {
                Err(BookieError::Gone { .. }) if self.planted == Planted::RecoversFromTooFew => Ok(nothing),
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
