//! The background tasks of offloading.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};
use ledger::Ledgers;

use super::deletions::{self, Deletion, Doomed};
use super::{
    OffloadedLedger, StorageError, StorageErrorKind, StoreSettings, TieredStorage, Transfer, Verification, WRITTEN_BY,
};
use crate::formats::{KeyValue, OffloadContext};
use crate::source::LedgerSource;
use crate::task::{Context, Outcome};

/// How often a former owner tries to record a deletion. It has no timer left with which to try again later.
const DISCARD_ATTEMPTS: u32 = 5;

/// An operation of offloading, with its parameters.
#[derive(Debug)]
pub(crate) enum OffloadWork {
    Plan(StoreSettings),
    Upload(OffloadedLedger, Arc<Transfer>),
    /// Compares the whole copy with the ledger on its bookies.
    Verify {
        copy: OffloadedLedger,
        entries: u64,
        transfer: Arc<Transfer>,
    },
    /// Finishes recorded deletions.
    Delete(Vec<Deletion>),
    /// Deletes a copy if the node does not name it. This is for an owner that has lost track of the node.
    Discard(OffloadedLedger),
}

/// The result of an [`OffloadWork`] that the offloader waits for.
#[derive(Debug)]
pub(crate) enum OffloadOutcome {
    Planned(Result<Arc<OffloadContext>, StorageError>),
    Uploaded(Result<(), StorageError>),
    /// [`StorageErrorKind::Damaged`] also says that the bookies have every entry, so the copy may be thrown away.
    Verified(Result<(), StorageError>),
}

impl OffloadWork {
    pub(crate) async fn run(self, context: &Context) -> Outcome {
        match self {
            OffloadWork::Plan(store) => Outcome::Offload(OffloadOutcome::Planned(plan(context, &store))),
            OffloadWork::Upload(copy, transfer) => {
                let upload =
                    async { tiered(context)?.upload(copy.clone(), context.ledgers.clone(), transfer.clone()).await };
                let uploaded = upload.await;
                // The next owner, or the deletion of the topic, may have cleaned up before the upload's last request.
                if transfer.is_cancelled() {
                    discard(context, copy).await;
                }
                Outcome::Offload(OffloadOutcome::Uploaded(uploaded))
            }
            OffloadWork::Verify { copy, entries, transfer } => {
                Outcome::Offload(OffloadOutcome::Verified(verify(context, copy, entries, transfer).await))
            }
            OffloadWork::Delete(deletions) => {
                deletions::finish_or_retry(context, &deletions).await;
                Outcome::CleanedUp
            }
            OffloadWork::Discard(copy) => {
                discard(context, copy).await;
                Outcome::CleanedUp
            }
        }
    }
}

pub(crate) fn tiered(context: &Context) -> Result<&dyn TieredStorage, StorageError> {
    let none = || StorageError::new(StorageErrorKind::Settings, "this process has no tiered storage");
    context.tiered.as_deref().ok_or_else(none)
}

fn plan(context: &Context, store: &StoreSettings) -> Result<Arc<OffloadContext>, StorageError> {
    tiered(context)?.check_original()?;
    let mut planned = tiered(context)?.plan(store)?;
    if let Some(driver) = &mut planned.driver_metadata {
        driver.properties.push(KeyValue { key: WRITTEN_BY.to_owned(), value: "1".to_owned() });
    }
    Ok(Arc::new(planned))
}

async fn verify(
    context: &Context,
    copy: OffloadedLedger,
    entries: u64,
    transfer: Arc<Transfer>,
) -> Result<(), StorageError> {
    let ledger = copy.ledger;
    let what = Verification {
        entries,
        range: 0..entries,
        bookies: Some(context.ledgers.clone()),
        is_background: true,
        transfer,
    };
    match tiered(context)?.verify(copy, what).await {
        Err(error)
            if error.kind == StorageErrorKind::Damaged && !is_intact(&context.ledgers, ledger, entries).await =>
        {
            Err(StorageError::unavailable(format!("{error}; the copy on bookies cannot be read completely either")))
        }
        verified => verified,
    }
}

/// Whether every entry of the ledger can be read from its bookies.
pub(super) async fn is_intact(ledgers: &Ledgers, ledger: LedgerId, entries: u64) -> bool {
    let (mut next, last) = (0, entries as i64 - 1);
    while next <= last {
        match ledgers.read_entries(ledger, EntryId(next), EntryId(last), 1 << 20).await {
            Ok(read) => next += read.len() as i64,
            Err(_) => return false,
        }
    }
    true
}

async fn discard(context: &Context, copy: OffloadedLedger) {
    let deletion = [Deletion { copy, of: Doomed::Objects }];
    // Without the record, the node still names the copy, or `hulse verify` lists it as an orphan.
    for _ in 0..DISCARD_ATTEMPTS {
        if deletions::record(context, &deletion).await.is_ok() {
            return deletions::finish_or_retry(context, &deletion).await;
        }
    }
}
