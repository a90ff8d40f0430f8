//! Where the entries of a ledger are read from: bookies, tiered storage, or its remainder.

use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::{EntryId, EntryView, LedgerId};
use ledger::{ErrorChain, Ledgers};

use crate::config::ManagedLedgerConfig;
use crate::effect::ReadError;
use crate::entry::Entry;
use crate::formats::OffloadContext;
use crate::offload::{OffloadedLedger, StorageError, TieredStorage};
use crate::position::Position;
use crate::remainder::Remainder;
use crate::stored_list::find_ledgers;
use crate::task::Context;

/// A place that holds the entries of ledgers. The `tiered-storage` crate has the conformance suite.
#[async_trait]
pub trait LedgerSource: Send + Sync {
    /// Reads a prefix of the entries `first..=last`, in order and without gaps: at least one entry, and more only as
    /// far as they fit into `max_bytes`. The caller asks only for confirmed entries.
    ///
    /// # Errors
    /// Entry `first` cannot be read. A damaged entry is never returned.
    async fn read_entries(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError>;
}

#[async_trait]
impl LedgerSource for Ledgers {
    async fn read_entries(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let read = self.read(ledger, first, last, max_bytes).await;
        let views = read.map_err(|source| ReadError::Ledger { ledger, source })?;
        let entry = |view: EntryView| Entry::new(Position { ledger, entry: view.header.entry }, view.into_payload());
        Ok(views.into_iter().map(entry).collect())
    }
}

/// Where the ledgers of a managed ledger were at one moment, for tasks that read them in the background. It stays
/// usable when ledgers are offloaded or thinned afterwards.
#[derive(Clone, Debug)]
pub struct LedgerLocations {
    /// The managed ledger whose metadata node says where the ledgers are now.
    pub(crate) name: Arc<str>,
    pub(crate) config: Arc<ManagedLedgerConfig>,
    /// The completely offloaded ledgers, in order.
    pub(crate) offloaded: Vec<(LedgerId, Arc<OffloadContext>)>,
    /// The thinned ledgers, in order.
    pub(crate) thinned: Vec<(LedgerId, Arc<Remainder>)>,
}

impl LedgerLocations {
    /// Works like [`LedgerSource::read_entries`], on whichever copy of the ledger can be read. Of a
    /// [thinned](crate::remainder) ledger it returns only entries that remain, and so perhaps none.
    ///
    /// # Errors
    /// [`ReadError::lost`] reports a loss only if the ledger has no copy in tiered storage, or the entry was given up
    /// before that was made.
    pub async fn read(
        &self,
        context: &Context,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let from_bookies = || context.ledgers.read_entries(ledger, first, last, max_bytes);
        let offloaded = self.offloaded.binary_search_by_key(&ledger, |(ledger, _)| *ledger).ok();
        let Some((tiered, index)) = context.tiered.as_deref().zip(offloaded) else {
            let thinned = self.thinned.binary_search_by_key(&ledger, |(ledger, _)| *ledger).ok();
            let (tried, read) = match thinned.map(|index| &self.thinned[index].1) {
                Some(remainder) => (remainder.ledger, Box::pin(remainder.read(context, first, last, max_bytes)).await),
                None => (ledger, from_bookies().await),
            };
            return match read {
                Err(error) if error.lost().is_some() => {
                    let first = Position { ledger, entry: first };
                    Box::pin(self.read_moved(context, (tried, error), first, last, max_bytes)).await
                }
                read => read,
            };
        };
        let from_object = |copy| read_copy(tiered, copy, first, last, max_bytes);
        let copy = self.copy(ledger, self.offloaded[index].1.clone());
        if copy.context.bookkeeper_deleted() {
            return from_object(copy).await;
        }
        if self.config.offload.prefers_bookies || tiered.is_failing(&copy) {
            return match from_bookies().await {
                Err(_) => from_object(copy).await,
                read => read,
            };
        }
        match from_object(copy).await {
            Err(error) if !error.is_given_up() => {
                tracing::warn!(managed_ledger = %self.name, %ledger, error = %ErrorChain(&error), "cannot read from tiered storage; reading the copy on bookies");
                from_bookies().await.map_err(|_| error)
            }
            read => read,
        }
    }

    /// Continues a read that has found nothing in the ledger `tried`. The entries may have been offloaded or carried to a
    /// remainder since the locations were taken, so the metadata store is asked where they are now.
    async fn read_moved(
        &self,
        context: &Context,
        (mut tried, mut error): (LedgerId, ReadError),
        Position { ledger, entry: first }: Position,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        while error.lost().is_some() {
            let listed = find_ledgers(&*context.metadata, &self.name, [ledger.0].into()).await.map_err(|error| {
                let message = format!("it is not on its bookies, and may have been moved: {}", ErrorChain(&error));
                ReadError::Offloaded { ledger, source: StorageError::unavailable(message) }
            })?;
            let Some(listed) = listed.into_iter().next() else { break };
            let offloaded = listed.offload_context.filter(OffloadContext::is_offloaded);
            if let Some((tiered, offload)) = context.tiered.as_deref().zip(offloaded) {
                return read_copy(tiered, self.copy(ledger, Arc::new(offload)), first, last, max_bytes).await;
            }
            let Some(remainder) = listed.remainder.map(Remainder::unread).filter(|now| now.ledger != tried) else {
                break;
            };
            match remainder.read(context, first, last, max_bytes).await {
                Ok(entries) => return Ok(entries),
                Err(again) => (tried, error) = (remainder.ledger, again),
            }
        }
        Err(error)
    }

    fn copy(&self, ledger: LedgerId, context: Arc<OffloadContext>) -> OffloadedLedger {
        OffloadedLedger { managed_ledger: self.name.clone(), ledger, context, store: self.config.offload.store.clone() }
    }
}

async fn read_copy(
    tiered: &dyn TieredStorage,
    copy: OffloadedLedger,
    first: EntryId,
    last: EntryId,
    max_bytes: usize,
) -> Result<Vec<Entry>, ReadError> {
    let ledger = copy.ledger;
    tiered.open(copy).read_entries(ledger, first, last, max_bytes).await
}
