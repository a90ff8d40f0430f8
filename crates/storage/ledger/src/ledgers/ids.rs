//! Allocates ledger ids from the counters that BookKeeper's clients use.

use bookkeeper_proto::LedgerId;
use bookkeeper_proto::id_counter::IdCounter;
use bookkeeper_proto::layout::LedgersRoot;
use futures_util::future::join_all;

use super::Ledgers;
use crate::LedgerError;

/// The most ledger ids that are kept in reserve. An id that is never used costs nothing else.
const MAX_RESERVED_IDS: usize = 256;

impl Ledgers {
    /// Allocates ids for `count` ledgers that [`Self::create_after`] is about to create, which saves each of them its
    /// writes to the metadata store. After a failure they allocate their ids themselves.
    pub async fn reserve_ids(&self, count: usize) {
        let allocated = join_all((0..count.min(MAX_RESERVED_IDS)).map(|_| self.allocate_id())).await;
        let mut reserved = self.reserved_ids.lock();
        reserved.extend(allocated.into_iter().flatten());
        while reserved.len() > MAX_RESERVED_IDS {
            reserved.pop_first();
        }
    }

    pub(super) fn take_reserved_id(&self, previous: LedgerId) -> Option<LedgerId> {
        let mut reserved = self.reserved_ids.lock();
        reserved.last().filter(|id| **id > previous)?;
        reserved.pop_last()
    }

    /// Returns a random number with which this client can tell its write of a node from an otherwise equal one.
    pub fn new_token(&self) -> u64 {
        rand::RngExt::random(&mut *self.token_rng.lock())
    }

    /// Allocates a ledger id that is greater than all earlier ones. As in BookKeeper, the id is the number of a
    /// sequential node.
    ///
    /// # Errors
    /// [`LedgerError::Metadata`] and [`LedgerError::IdsExhausted`].
    pub async fn allocate_id(&self) -> Result<LedgerId, LedgerError> {
        let root = LedgersRoot::default();
        // A client leaves a counter only when it is used up, which every other client then finds too. So the current
        // one is looked up only once.
        let known = *self.id_counter.lock();
        let mut counter = match known {
            Some(counter) => counter,
            None => self.current_id_counter(&root).await?,
        };
        loop {
            let prefix = counter.prefix(&root);
            let taken = self.store.take_sequence_number(&prefix).await;
            let path = taken.map_err(|source| LedgerError::Metadata { doing: "create", path: prefix, source })?;
            if let Some(id) = counter.id(&path) {
                let mut known = self.id_counter.lock();
                *known = (*known).max(Some(counter));
                return Ok(id);
            }
            // Others may be further on, and may have deleted the next counter, which would start again at 0.
            let next = counter.next().ok_or(LedgerError::IdsExhausted)?;
            counter = next.max(self.current_id_counter(&root).await?);
        }
    }

    async fn current_id_counter(&self, root: &LedgersRoot) -> Result<IdCounter, LedgerError> {
        let path = IdCounter::long_parent(root);
        let failed = |source| LedgerError::Metadata { doing: "read", path: path.clone(), source };
        if !self.store.exists(&path).await.map_err(failed)? {
            return Ok(IdCounter::FIRST);
        }
        Ok(IdCounter::highest(&self.store.children(&path).await.map_err(failed)?))
    }
}
