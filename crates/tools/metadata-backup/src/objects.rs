//! Finds out which ledgers tiered storage holds.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::label::Label;
use bookkeeper_proto::{EntryId, LedgerId};
use managed_ledger::formats::{LedgerInfo, OffloadContext};
use managed_ledger::{OffloadedLedger, StorageErrorKind, StoreSettings, TieredStorage};
use policies::Offload;
use serde_json::Value;
use tiered_storage::ObjectStorage;
use tiered_storage::format::ENTRY_HEADER_BYTES;

use crate::backup::below;
use crate::{Backup, Error, Progress, for_each};

const EMPTY: &str = "it is empty. Mount it, or add --trust-empty-storage if all its ledgers were trimmed";

/// How tiered storage differs from a backup. The default is that it does not.
#[derive(Default)]
pub struct Objects {
    /// The UUIDs of the backup's complete copies of which nothing is left.
    pub(crate) gone: BTreeSet<Option<u128>>,
    /// For each store that cannot be read, the number of the backup's copies in it and the reason.
    pub(crate) unchecked: Vec<(usize, String)>,
    /// The complete copies that the backup does not know as such, by ledger id.
    pub(crate) new: BTreeMap<i64, NewCopy>,
}

/// A ledger that was offloaded after the backup.
pub(crate) struct NewCopy {
    pub managed_ledger: String,
    /// A label proves that the copy is this cluster's.
    pub label: Option<Label>,
    pub info: LedgerInfo,
    /// The index that follows its last message.
    pub next_index: Option<u64>,
}

impl Objects {
    /// Lists the stores that the brokers' settings, the namespaces' policies and the backup's ledgers name.
    ///
    /// A store without any object may be a directory that is not mounted, so it proves nothing unless `trusts_empty` is set.
    pub async fn search(
        backup: &Backup,
        storage: &ObjectStorage,
        defaults: &Offload,
        trusts_empty: bool,
        progress: Progress<'_>,
    ) -> Result<Objects, Error> {
        let settings_of = |namespace: &str| {
            let policies = backup.nodes.get(&format!("/admin/policies/{namespace}"));
            let policies = policies.and_then(|value| serde_json::from_slice::<Value>(value).ok()).unwrap_or_default();
            let own = policies["offload_policies"].as_object().map(Offload::of_policies).unwrap_or_default();
            StoreSettings(defaults.overridden_by(&own).store)
        };
        let (mut places, mut known) =
            (Vec::<(StoreSettings, Option<OffloadContext>)>::new(), BTreeMap::<usize, Vec<OffloadedLedger>>::new());
        let mut add = |place: (StoreSettings, Option<OffloadContext>)| {
            let index = places.iter().position(|other| *other == place).unwrap_or(places.len());
            if index == places.len() {
                places.push(place);
            }
            index
        };
        let namespaces = below(&backup.nodes, "/admin/policies").map(|(name, _)| name).chain([""]);
        namespaces.map(settings_of).filter(StoreSettings::has_driver).for_each(|store| _ = add((store, None)));
        for name in backup.topics() {
            let store = settings_of(name.rsplitn(3, '/').last().unwrap_or_default());
            for info in backup.topic(name)?.unwrap_or_default().ledger_info {
                let copy = info.offload_context.filter(|copy| copy.is_offloaded() && copy.names_objects());
                let Some(copy) = copy else { continue };
                let like = OffloadContext { driver_metadata: copy.driver_metadata.clone(), ..Default::default() };
                let (ledger, context) = (LedgerId(info.ledger_id), copy.into());
                let copy = OffloadedLedger { managed_ledger: name.into(), ledger, context, store: store.clone() };
                known.entry(add((store.clone(), Some(like)))).or_default().push(copy);
            }
        }
        let (mut copies, mut is_empty) = (BTreeMap::new(), Vec::new());
        for (store, like) in places {
            let objects = storage.list(&store, like.as_ref()).await.map_err(failed)?;
            is_empty.push(objects.is_empty());
            for object in objects {
                let (ledger, context, store) = (object.ledger, object.context, store.clone());
                copies.insert(context.uuid(), OffloadedLedger { managed_ledger: "".into(), ledger, context, store });
            }
        }
        // A listing leaves out a former store that cannot be read, so it does not prove that a copy is gone.
        let (mut gone, mut unchecked) = (BTreeSet::new(), Vec::new());
        let if_gone = async |copy: OffloadedLedger| match storage.index(&copy).await {
            Ok(_) => Ok(None),
            Err(error) if error.kind == StorageErrorKind::Damaged => Ok(Some(copy.context.uuid())),
            Err(error) => Err(failed(error)),
        };
        let named = BTreeSet::from_iter(known.values().flatten().map(|copy| copy.context.uuid()));
        for (place, mut unlisted) in known {
            unlisted.retain(|copy| !copies.contains_key(&copy.context.uuid()));
            let count = unlisted.len();
            match for_each((progress, "looking for objects"), unlisted, &if_gone).await {
                Err(Error::Objects(error)) => unchecked.push((count, error.to_string())),
                Ok(_) if count > 0 && is_empty[place] && !trusts_empty => unchecked.push((count, EMPTY.to_owned())),
                found => gone.extend(found?.into_iter().flatten()),
            }
        }
        copies.retain(|uuid, _| !named.contains(uuid));
        let read = async |copy| inspect(backup, storage, copy).await;
        let new = for_each((progress, "reading objects"), copies.into_values(), read).await?;
        let mut new = Vec::from_iter(new.into_iter().flatten());
        // In a shared bucket, another cluster may have used the same ledger id. The last copy of an id is kept.
        new.sort_by_key(|copy| copy.label.is_some());
        Ok(Objects { gone, unchecked, new: new.into_iter().map(|copy| (copy.info.ledger_id, copy)).collect() })
    }
}

/// Returns `None` for an upload that was not finished, or a deletion.
async fn inspect(backup: &Backup, storage: &ObjectStorage, copy: OffloadedLedger) -> Result<Option<NewCopy>, Error> {
    let index = match storage.index(&copy).await {
        Err(error) if error.kind == StorageErrorKind::Damaged => return Ok(None),
        index => index.map_err(failed)?,
    };
    let (ledger, source, mut ends) = (copy.ledger, storage.open(copy.clone()), Vec::new());
    for entry in [EntryId(0), EntryId(index.entries as i64 - 1)] {
        match source.read_entries(ledger, entry, entry, 0).await {
            Ok(read) => ends.extend(read),
            Err(managed_ledger::ReadError::Offloaded { source, .. }) if source.kind == StorageErrorKind::Damaged => {
                return Ok(None);
            }
            Err(error) => return Err(failed(error)),
        }
    }
    let headers =
        index.blocks.len() as u64 * index.header_bytes + index.entries.saturating_mul(ENTRY_HEADER_BYTES as u64);
    let context = OffloadContext::clone(&copy.context);
    Ok(Some(NewCopy {
        managed_ledger: index.managed_ledger.unwrap_or_default(),
        label: backup.label_key().and_then(|key| key.find(ledger, &ends.first()?.data)),
        next_index: ends.last().and_then(|last| last.indexes()).map(|indexes| indexes.end),
        info: LedgerInfo {
            ledger_id: ledger.0,
            entries: Some(index.entries as i64),
            size: Some(index.data_bytes.saturating_sub(headers) as i64),
            timestamp: None,
            offload_context: Some(OffloadContext { complete: Some(true), bookkeeper_deleted: Some(true), ..context }),
        },
    }))
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Objects(Box::new(error))
}
