//! Deletions that survive a crash or an outage of the store.
//!
//! A reference must be gone before its data is, so a crash between the two would leave an orphan. A deletion is
//! therefore recorded as a node below [`ROOT`] *before* the managed ledger's node drops the reference, and the record
//! is removed after the data. A record alone deletes nothing: whoever finishes it first reads the managed ledger's
//! node, and leaves the record alone while the reference is still there. A reference that is gone never comes back.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use futures_util::{StreamExt, stream};
use ledger::ErrorChain;
use metadata::{Expected, MetadataError};
use prost::Message;

use super::{OffloadedLedger, StorageError, StoreSettings};
use crate::formats::{LedgerInfo, OffloadContext, PendingDeletion};
use crate::stored_list::find_ledgers;
use crate::task::Context;

const ROOT: &str = "/hulse/offload-deletions";

/// The version of [`PendingDeletion`] that this code writes and finishes.
const VERSION: u32 = 1;

/// Number of deletions that are recorded or finished concurrently.
const CONCURRENCY: usize = 16;

/// Number of records that are in memory at a time.
const BATCH: usize = 1000;

/// The intent to delete one copy of a ledger.
#[derive(Clone, Debug)]
pub(crate) struct Deletion {
    pub copy: OffloadedLedger,
    pub of: Doomed,
}

/// The copy that a [`Deletion`] removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doomed {
    /// The objects, and also the copy on bookies if the topic no longer has the ledger.
    Objects,
    BookieCopy,
}

impl Deletion {
    /// Returns the deletion of the objects that `context` names, if it names any.
    pub(crate) fn of_objects(
        managed_ledger: &Arc<str>,
        ledger: LedgerId,
        context: Arc<OffloadContext>,
        store: &StoreSettings,
    ) -> Option<Deletion> {
        let copy = OffloadedLedger { managed_ledger: managed_ledger.clone(), ledger, context, store: store.clone() };
        copy.context.names_objects().then_some(Deletion { copy, of: Doomed::Objects })
    }

    pub(crate) fn path(&self) -> String {
        let kind = match self.of {
            Doomed::Objects => "objects",
            Doomed::BookieCopy => "bookies",
        };
        format!("{ROOT}/{}-{:032x}-{kind}", self.copy.ledger, self.copy.context.uuid().unwrap_or(0))
    }

    fn encode(&self) -> Vec<u8> {
        let stored = PendingDeletion {
            version: VERSION,
            managed_ledger: self.copy.managed_ledger.to_string(),
            ledger_id: self.copy.ledger.0,
            offload_context: OffloadContext::clone(&self.copy.context),
            is_of_bookie_copy: self.of == Doomed::BookieCopy,
            store: if self.of == Doomed::Objects { self.copy.store.to_pairs() } else { Vec::new() },
        };
        stored.encode_to_vec()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Deletion> {
        let stored = PendingDeletion::decode(value).ok().filter(|stored| stored.version == VERSION)?;
        let copy = OffloadedLedger {
            managed_ledger: stored.managed_ledger.into(),
            ledger: LedgerId(stored.ledger_id),
            context: Arc::new(stored.offload_context),
            store: stored.store.into_iter().map(|pair| (pair.key, pair.value)).collect(),
        };
        Some(Deletion { copy, of: if stored.is_of_bookie_copy { Doomed::BookieCopy } else { Doomed::Objects } })
    }

    /// Deletes the data and the record, unless `ledgers` still refer to the data. Returns whether the record is gone.
    #[expect(
        clippy::disallowed_methods,
        reason = "the deletion is recorded, and the node no longer refers to this copy"
    )]
    async fn finish(&self, context: &Context, ledgers: &[LedgerInfo]) -> Result<bool, StorageError> {
        let listed = ledgers.iter().find(|info| info.ledger_id == self.copy.ledger.0);
        let current = listed.and_then(|info| info.offload_context.as_ref());
        let is_referenced = match self.of {
            Doomed::Objects => current.is_some_and(|current| current.uuid() == self.copy.context.uuid()),
            Doomed::BookieCopy => listed.is_some() && !current.is_some_and(OffloadContext::bookkeeper_deleted),
        };
        if is_referenced {
            return Ok(false);
        }
        if listed.is_none() || self.of == Doomed::BookieCopy {
            context.ledgers.delete(self.copy.ledger).await.map_err(|error| unavailable(&error))?;
        }
        if self.of == Doomed::Objects {
            let tiered = super::work::tiered(context)?;
            // The record waits for the promotion.
            if tiered.check_original().is_err() {
                return Ok(false);
            }
            // A restored node can call an upload unfinished that was completed later, and has replaced the bookies' copy.
            if let Some(listed) =
                listed.filter(|_| !self.copy.context.complete() && !current.is_some_and(OffloadContext::is_offloaded))
                && !matches!(tiered.summary(&self.copy).await, Ok(None))
                && !super::work::is_intact(&context.ledgers, self.copy.ledger, listed.entries() as u64).await
            {
                let ledger = self.copy.ledger;
                return Err(StorageError::unavailable(format!(
                    "bookies do not return all of ledger {ledger}, so its objects are kept"
                )));
            }
            let may_reappear = !self.copy.context.complete() && tiered.may_reappear(&self.copy);
            tiered.remove(self.copy.clone()).await?;
            if may_reappear {
                return Ok(false);
            }
        }
        match context.metadata.delete(&self.path(), Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(unavailable(&error)),
            _ => Ok(true),
        }
    }
}

pub(crate) fn unavailable(error: &dyn std::error::Error) -> StorageError {
    StorageError::unavailable(ErrorChain(error).to_string())
}

/// Records the deletions durably. Idempotent.
pub(crate) async fn record(context: &Context, deletions: &[Deletion]) -> Result<(), MetadataError> {
    for deletions in deletions.chunks(CONCURRENCY) {
        let mut writes = Vec::new();
        for deletion in deletions {
            writes
                .push(async { context.metadata.put(&deletion.path(), deletion.encode().into(), Expected::Any).await });
        }
        futures_util::future::join_all(writes).await.into_iter().try_for_each(|written| written.map(drop))?;
    }
    Ok(())
}

/// Finishes recorded deletions of one managed ledger, and leaves those that cannot be finished now to be retried.
pub(crate) async fn finish_or_retry(context: &Context, deletions: &[Deletion]) {
    let UnfinishedDeletions { left, error } = finish(context, deletions, OnError::GiveUp).await;
    if let Some(error) = error {
        tracing::warn!(%error, left, "cannot delete copies of offloaded ledgers; the deletion is recorded and will be retried");
    }
    if left > 0
        && let Some(tiered) = &context.tiered
    {
        tiered.retry_deletions(context);
    }
}

/// The recorded deletions that remain after an attempt.
#[derive(Debug, Default)]
pub struct UnfinishedDeletions {
    pub left: usize,
    /// Why one of them has failed, with its managed ledger. `None` if they are only not due yet.
    pub error: Option<String>,
}

/// What becomes of the other deletions when one fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnError {
    /// For callers that must not wait long: the others would probably wait for the same store.
    GiveUp,
    /// For retries, so that a deletion that always fails does not hold up the others.
    GoOn,
}

/// Finishes recorded deletions of one managed ledger, and returns how many are left.
async fn finish(context: &Context, deletions: &[Deletion], on_error: OnError) -> UnfinishedDeletions {
    let Some(name) = deletions.first().map(|first| &first.copy.managed_ledger) else {
        return UnfinishedDeletions::default();
    };
    let mut left = deletions.len();
    let finished = async {
        let wanted = deletions.iter().map(|deletion| deletion.copy.ledger.0).collect();
        let ledgers = find_ledgers(&*context.metadata, name, wanted).await.map_err(|error| unavailable(&error))?;
        let mut each = Vec::new();
        for deletion in deletions {
            each.push(deletion.finish(context, &ledgers));
        }
        let mut results = stream::iter(each).buffer_unordered(CONCURRENCY);
        let mut outcome = Ok::<(), StorageError>(());
        while let Some(result) = results.next().await {
            match result {
                Ok(is_finished) => left -= usize::from(is_finished),
                Err(error) if on_error == OnError::GiveUp => return Err(error),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    };
    let error = finished.await.err().map(|error| format!("{name}: {error}"));
    UnfinishedDeletions { left, error }
}

/// Finishes the deletions that any broker of the cluster has recorded, and returns how many are left.
///
/// # Errors
/// The records cannot be read.
pub async fn finish_deletions(context: &Context) -> Result<UnfinishedDeletions, MetadataError> {
    let mut children = context.metadata.children(ROOT).await?;
    // This orders them by ledger id, so that a batch needs few pages of a long list.
    children.sort_by_key(String::len);
    let mut unfinished = UnfinishedDeletions::default();
    for batch in children.chunks(BATCH) {
        finish_records(context, batch, &mut unfinished).await?;
    }
    Ok(unfinished)
}

async fn finish_records(
    context: &Context,
    children: &[String],
    unfinished: &mut UnfinishedDeletions,
) -> Result<(), MetadataError> {
    let mut deletions = Vec::new();
    for child in children {
        // A record of a later version is left to that version.
        let node = context.metadata.get(&format!("{ROOT}/{child}")).await?;
        deletions.extend(node.and_then(|node| Deletion::decode(&node.value)));
    }
    deletions.sort_by(|a, b| a.copy.managed_ledger.cmp(&b.copy.managed_ledger));
    let mut each = Vec::new();
    for of_one in deletions.chunk_by(|a, b| a.copy.managed_ledger == b.copy.managed_ledger) {
        each.push(finish(context, of_one, OnError::GoOn));
    }
    let mut results = stream::iter(each).buffer_unordered(CONCURRENCY);
    while let Some(of_one) = results.next().await {
        unfinished.left += of_one.left;
        unfinished.error = unfinished.error.take().or(of_one.error);
    }
    Ok(())
}

/// Returns whether any deletion is recorded.
///
/// # Errors
/// The records cannot be listed.
pub async fn has_deletions(context: &Context) -> Result<bool, MetadataError> {
    Ok(!context.metadata.children(ROOT).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_record_of_version_1() {
        let golden =
            b"\x08\x01\x12\x01t\x18\x07\x22\x06\x08\x01\x10\x02\x18\x01\x28\x00\x32\x0b\x0a\x06bucket\x12\x01b";
        let deletion = Deletion::decode(golden).unwrap();
        assert_eq!(deletion.path(), "/hulse/offload-deletions/7-00000000000000010000000000000002-objects");
        assert_eq!((&*deletion.copy.managed_ledger, deletion.copy.store.get("bucket")), ("t", Some("b")));
        assert_eq!(deletion.encode(), golden);
        assert!(Deletion::decode(&[b"\x08\x02", &golden[2..]].concat()).is_none(), "a later version");
    }
}
