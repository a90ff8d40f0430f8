//! Mistakes that are made on purpose, around the product's cores, so that a test knows that they would be found.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use ledger::BookieAccess;
use parking_lot::Mutex;

/// A mistake. Each lies outside of the cores: what gets to them, or comes from them, is changed on its way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Planted {
    /// Bookies answer before their disk has synced.
    AnswersBeforeSync,
    /// Whoever recovers a ledger is told that its bookies are fenced, and they are not.
    FenceIsNotPassedOn,
    /// Bookies that cannot be reached count in a recovery as if they had proved that they hold nothing.
    RecoversFromTooFew,
    /// A writer takes one bookie's answer for those of the whole write quorum.
    ConfirmsTooEarly,
    /// A writer goes on with a bookie's successor before the metadata name it.
    ConfirmsDuringChange,
    /// A recovery takes it for a proof when a bookie lacks an entry that it could not fence, and that may still take it.
    BelievesUnfenced,
    /// A bookie comes back to its place without a write to the metadata, which may name another one by a write that comes late.
    ComesBackSilently,
}

impl Planted {
    pub const ALL: [Planted; 7] = [
        Planted::AnswersBeforeSync,
        Planted::FenceIsNotPassedOn,
        Planted::RecoversFromTooFew,
        Planted::ConfirmsTooEarly,
        Planted::ConfirmsDuringChange,
        Planted::BelievesUnfenced,
        Planted::ComesBackSilently,
    ];

    /// Within some dozens of histories. The others need three or four coincidences; the product made them, and was corrected.
    pub fn shows_soon(self) -> bool {
        !matches!(self, Planted::BelievesUnfenced | Planted::ComesBackSilently)
    }

    pub(super) fn misleads_recoveries(self) -> bool {
        matches!(self, Planted::FenceIsNotPassedOn | Planted::RecoversFromTooFew | Planted::BelievesUnfenced)
    }
}

/// The way to a bookie as a recovery sees it that makes one of the mistakes.
pub(super) struct Misled {
    access: Arc<dyn BookieAccess>,
    planted: Planted,
    /// Ledgers whose fence failed once.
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
