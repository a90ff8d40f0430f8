//! Moves the metadata of a stopped standalone server into the store of a new cluster.
//!
//! Nothing was written since the backup, so unlike a restore this needs no survey, and the counters go on where they were.

use std::sync::Arc;

use bookkeeper_proto::id_counter::IdCounter;
use bookkeeper_proto::layout::INSTANCE_ID_PATH;
use bookkeeper_proto::{BookieId, LedgerId, LedgersRoot};
use bytes::Bytes;
use ledger::{Ledgers, LedgersConfig, set_wanted_replicas};
use metadata::{Expected, MetadataStore};
use runtime::random;

use crate::backup::{RESTORING, count_broker_start};
use crate::restoring::{TRANSACTION_LOGS, count_to};
use crate::{Backup, Error, Objects, Plan, Progress, Survey, for_each, restore};

/// Exists from the start of a move until the standalone's directory has become a node. Its value is the *ticket* of the
/// move: the instance id, a space, and a random id.
pub const MOVING: &str = "/hulse-moving-1";

/// Each step of a counter costs a write. Beyond this many, ledger ids go on in a later counter, as after a restore.
const MAX_COUNTED_IDS: i64 = 1 << 20;

/// Whether a restore or a move has begun to write the store, so that no new node may use or initialize it.
pub async fn is_being_filled(store: &dyn MetadataStore) -> Result<bool, Error> {
    Ok(store.exists(RESTORING).await? || store.exists(MOVING).await?)
}

/// Writes the backup into a store that is empty, or has only an earlier move of the same server. Returns the ticket.
pub async fn move_into(
    store: &Arc<dyn MetadataStore>,
    mut backup: Backup,
    progress: Progress<'_>,
) -> Result<Bytes, Error> {
    let (Some(instance), Some(next_id)) = (backup.nodes.get(INSTANCE_ID_PATH), backup.first_new_ledger) else {
        return Err(Error::NoCluster);
    };
    let root = LedgersRoot::default();
    if store.get(MOVING).await?.is_some_and(|node| node.value.starts_with(instance))
        && store.children(&root.cookies()).await?.is_empty()
    {
        // This makes it an interrupted restore, whose remains are deleted. No directory may match the old ticket.
        store.put(MOVING, instance.clone(), Expected::Any).await?;
        store.put(RESTORING, Bytes::new(), Expected::Any).await?;
        if store.exists(INSTANCE_ID_PATH).await? {
            store.delete(INSTANCE_ID_PATH, Expected::Any).await?;
        }
    }
    let ticket = Bytes::from(format!("{} {}", String::from_utf8_lossy(instance), random::uuid()));
    backup.nodes.insert(MOVING.to_owned(), ticket.clone());
    if next_id > MAX_COUNTED_IDS {
        let high = (next_id >> 32).max(1) + 1;
        backup.nodes.insert(format!("{}/HOB-{high:010}", IdCounter::long_parent(&root)), Bytes::new());
    }
    let nothing = (&Backup::default(), &Survey::default(), &Objects::default());
    restore(&**store, Plan::unchanged(backup.nodes), nothing, progress).await?;

    let ledgers = ledgers_in(store);
    count_to(next_id, progress, async || Ok(ledgers.allocate_id().await.map_err(Box::new)?.0)).await?;
    count_to(backup.broker_starts, progress, async || count_broker_start(&**store).await).await?;
    if let Some(&version) = backup.versions.get(TRANSACTION_LOGS) {
        let step = async || Ok(store.put(TRANSACTION_LOGS, Bytes::new(), Expected::Any).await?.version);
        count_to(version, progress, step).await?;
    }
    Ok(ticket)
}

/// Lets the moved ledgers name the bookie `to` instead of `from`, and ask for `replicas` replicas. Idempotent.
pub async fn rename_bookie(
    store: &Arc<dyn MetadataStore>,
    (from, to): (&BookieId, &BookieId),
    replicas: usize,
    progress: Progress<'_>,
) -> Result<(), Error> {
    let ledgers = ledgers_in(store);
    let rename = async |ledger: LedgerId| {
        let Some(mut metadata) = ledgers.metadata(ledger).await.map_err(Box::new)? else { return Ok(()) };
        let bookies = metadata.segments.iter_mut().flat_map(|segment| &mut segment.bookies);
        bookies.filter(|bookie| **bookie == *from).for_each(|bookie| *bookie = to.clone());
        set_wanted_replicas(&mut metadata, replicas);
        store.put(&LedgersRoot::default().ledger(ledger), metadata.encode(), Expected::Any).await?;
        Ok(())
    };
    for_each((progress, "assigning ledgers"), ledgers.list().await.map_err(Box::new)?, rename).await.map(drop)
}

fn ledgers_in(store: &Arc<dyn MetadataStore>) -> Ledgers {
    Ledgers::new(store.clone(), Vec::new(), LedgersConfig::default(), random::generator())
}
