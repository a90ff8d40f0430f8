//! Deletes the orphaned cursor ledgers of deleted namespaces, which `hulse verify` can no longer be asked about.
//!
//! A broker that is killed while it replaces a cursor ledger leaves the new or the old one unnamed, and the deletion of
//! the topic finds only the named ones. This reads the metadata of all ledgers, so it runs in the background, once for
//! any number of deletions.

use std::time::Duration;

use bookkeeper_proto::label::{LABEL_KEY_PATH, LabelKey};
use bookkeeper_proto::{EntryId, LedgerId};
use broker_types::BrokerError;
use futures_util::{StreamExt as _, stream};
use managed_ledger::Context;
use pulsar_proto::NamespaceName;
use tokio::sync::mpsc;
use tracing::info;

use super::{CONCURRENCY, ORPHAN_GRACE, failed, has_separate_bookkeeper, owner_in};
use crate::deletion::finish_recorded_deletions;

/// The number of deleted namespaces that may wait. Further ones keep their orphans.
pub(crate) const MAX_WAITING_NAMESPACES: usize = 1024;

pub(crate) async fn delete_orphans_of_namespaces(storage: Context, mut deleted: mpsc::Receiver<NamespaceName>) {
    let mut namespaces = Vec::new();
    while deleted.recv_many(&mut namespaces, MAX_WAITING_NAMESPACES).await > 0 {
        // The background job repeats and reports what fails here.
        let _ = finish_recorded_deletions(&storage).await;
        if let Err(error) = sweep(&storage, &std::mem::take(&mut namespaces)).await {
            info!(%error, "cannot list the ledgers: the orphans of a deleted namespace stay, if it had any");
        }
    }
}

async fn sweep(storage: &Context, namespaces: &[NamespaceName]) -> Result<(), BrokerError> {
    let ledgers = storage.ledgers.list().await.map_err(failed)?;
    let pause = Duration::from_millis(ledgers.len() as u64);
    tokio::time::sleep(ORPHAN_GRACE).await;
    let check = |ledger| async move {
        if let Err(error) = delete_if_orphan(storage, namespaces, ledger).await {
            info!(%ledger, %error, "cannot tell whether a ledger belongs to a deleted namespace: it stays");
        }
    };
    stream::iter(ledgers).for_each_concurrent(CONCURRENCY, check).await;
    // However often a tenant deletes namespaces, this broker checks at most 1000 ledgers a second on average.
    tokio::time::sleep(pause).await;
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the node of the cursor's topic is gone")]
async fn delete_if_orphan(
    storage: &Context,
    namespaces: &[NamespaceName],
    ledger: LedgerId,
) -> Result<(), BrokerError> {
    let metadata = storage.ledgers.metadata(ledger).await.map_err(failed)?;
    let Some(metadata) = metadata.filter(|one| one.custom_text("pulsar/cursor").is_some()) else { return Ok(()) };
    let Some(owner) = namespaces.iter().find_map(|namespace| owner_in(namespace, &metadata)) else { return Ok(()) };
    // A topic's node is older than its cursor ledgers, so no later topic of this name can have the ledger.
    if !storage.metadata.exists(&owner.path()).await.map_err(failed)? && is_own_or_empty(storage, ledger).await? {
        storage.ledgers.delete(ledger).await.map_err(failed)?;
        info!(%ledger, owner = owner.path(), "deleted an orphaned cursor ledger of a deleted namespace");
    }
    Ok(())
}

/// Another cluster may use the same bookies, and have a topic of the same name.
async fn is_own_or_empty(storage: &Context, ledger: LedgerId) -> Result<bool, BrokerError> {
    // Only a store in this process has no session timeout.
    if storage.ledgers.store().session().current().timeout == Duration::MAX {
        return Ok(true);
    }
    let Some(secret) = storage.metadata.get(LABEL_KEY_PATH).await.map_err(failed)? else { return Ok(false) };
    match storage.ledgers.read(ledger, EntryId(0), EntryId(0), usize::MAX).await {
        Ok(first) => Ok(first.iter().any(|one| LabelKey::new(&secret.value).find(ledger, &one.payload()).is_some())),
        // Its creator may only have stalled. Once it is closed without an entry, nobody can store a cursor in it.
        Err(error) if error.proves_absence() => Ok(!has_separate_bookkeeper(storage).await?
            && storage.ledgers.open_recover(ledger).await.map_err(failed)?.last_confirmed.is_none()),
        Err(error) => Err(failed(error)),
    }
}
