//! Tells garbage from *detached* ledgers, and attaches those again.
//!
//! A ledger is detached if it has messages, its managed ledger does not list it, and nothing proves that it was trimmed or
//! deleted. A restore of the metadata that has not searched an object store leaves such ledgers.

use std::ops::Range;

use bookkeeper_proto::{EntryId, LedgerId};
use metadata::Expected;
use prost::Message;
use pulsar_proto::topic_name::encode_form;

use crate::formats::{LedgerInfo, LongProperty, ManagedCursorInfo, ManagedLedgerInfo, PositionInfo};
use crate::next_index::has_offsets;
use crate::offload::deletions::{Deletion, Doomed, unavailable};
use crate::offload::work::tiered;
use crate::offload::{OffloadedLedger, StorageError, StoreSettings};
use crate::remainder::{self, Remainder};
use crate::stored_list::{self, path_of};
use crate::task::{self, Context};
use crate::unknown::MANAGED_LEDGER_INFO;
use crate::{Entry, ManagedLedger, StoredCursor};

/// What a copy of a ledger is that no node names.
#[derive(Clone, Debug, PartialEq)]
pub enum Unlisted {
    Garbage,
    /// It may be the only copy of its messages. The value is what [`Attachment::ledgers`] needs.
    Detached(Box<LedgerInfo>),
}

/// A request to list detached ledgers again.
pub struct Attachment<'a> {
    pub managed_ledger: &'a str,
    /// At least one. Of two remainders of one ledger, the later one is attached.
    pub ledgers: Vec<LedgerInfo>,
    pub store: StoreSettings,
    /// The cursor that is created, so that the ledgers are not trimmed at once.
    pub holding_cursor: &'a str,
    /// Whether the cursor with this name and these properties goes back to the given ledger if it has passed it.
    pub rewinds: fn(&str, &[LongProperty], i64) -> bool,
    /// The ledgers count as closed at this time.
    pub now_ms: i64,
}

/// Examines objects that their managed ledger does not name. `listed` is `None` if that has no node.
///
/// # Errors
/// The object store or the metadata cannot be read.
pub async fn examine_objects(
    context: &Context,
    listed: Option<&[LedgerInfo]>,
    copy: &OffloadedLedger,
) -> Result<Unlisted, StorageError> {
    let record = Deletion { copy: copy.clone(), of: Doomed::Objects }.path();
    let is_recorded = context.metadata.exists(&record).await.map_err(|error| unavailable(&error))?;
    let Some(summary) = tiered(context)?.summary(copy).await? else { return Ok(Unlisted::Garbage) };
    let is_garbage = match listed.map(|all| all.iter().find(|info| info.ledger_id == copy.ledger.0)) {
        Some(Some(other_copy)) => other_copy.entries() as u64 >= summary.entries,
        Some(None) => is_recorded,
        // Pulsar leaves objects of deleted topics behind, whereas Hulse records their deletion first.
        None => is_recorded || !summary.is_from_hulse,
    };
    Ok(if is_garbage { Unlisted::Garbage } else { Unlisted::Detached(Box::new(summary.to_info(copy))) })
}

/// Examines a ledger of messages on bookies that its managed ledger does not name. Only a closed ledger is known to be
/// empty, so the caller recovers it before a deletion.
///
/// # Errors
/// The ledger cannot be opened.
pub async fn examine_ledger(context: &Context, listed: &[LedgerInfo], ledger: i64) -> Result<Unlisted, StorageError> {
    if is_offloaded(listed, ledger) {
        return Ok(Unlisted::Garbage);
    }
    match context.ledgers.open_read_only(LedgerId(ledger)).await {
        Ok(handle) if !handle.last_confirmed.is_none() => {
            Ok(Unlisted::Detached(Box::new(LedgerInfo { ledger_id: ledger, ..LedgerInfo::default() })))
        }
        Ok(_) | Err(ledger::LedgerError::NotFound { .. }) => Ok(Unlisted::Garbage),
        Err(error) => Err(unavailable(&error)),
    }
}

/// Examines the ledger of a [remainder](crate::remainder) that its managed ledger does not name. It is garbage if it is
/// incomplete, or if another copy of its messages exists. The caller fences the owner before a deletion.
///
/// # Errors
/// The ledger cannot be read.
pub async fn examine_remainder(
    context: &Context,
    listed: &[LedgerInfo],
    ledger: i64,
) -> Result<Unlisted, StorageError> {
    let found = remainder::examine(context, LedgerId(ledger)).await.map_err(|error| unavailable(&error))?;
    let Some(found) = found else { return Ok(Unlisted::Garbage) };
    let listed = listed.iter().find(|info| info.ledger_id == found.ledger_id);
    let other = LedgerId(listed.map_or(found.ledger_id, LedgerInfo::stored_in));
    let has_other = listed.and_then(|info| info.offload_context.as_ref()).is_some_and(|copy| copy.is_offloaded())
        || context.ledgers.metadata(other).await.map_err(|error| unavailable(&error))?.is_some();
    Ok(if has_other { Unlisted::Garbage } else { Unlisted::Detached(Box::new(found)) })
}

/// Whether the list alone proves that bookies need not keep a ledger which it does not name there.
///
/// A ledger that precedes the list need not have been trimmed, because trimming also passes a detached one.
#[must_use]
pub fn is_offloaded(listed: &[LedgerInfo], ledger: i64) -> bool {
    listed.iter().any(|info| info.ledger_id == ledger)
}

impl Attachment<'_> {
    /// Lists the ledgers, and moves cursors back to the first of them. This fences an owner at its next write of a node.
    ///
    /// # Errors
    /// A ledger is unreadable or does not fit, or the managed ledger has changed meanwhile. The call may be repeated.
    pub async fn run(mut self, context: &Context) -> Result<(), StorageError> {
        let mut ledgers = std::mem::take(&mut self.ledgers);
        ledgers.sort_by_key(|info| info.ledger_id);
        let (name, first) = (self.managed_ledger, ledgers[0].ledger_id);
        let unissued = context.ledgers.allocate_id().await.map_err(|error| unavailable(&error))?;
        let mut end = None;
        for info in &mut ledgers {
            end = end.max(self.complete(context, info, unissued).await?.map(|index| (index, info.ledger_id)));
        }
        let list = stored_list::read(&*context.metadata, name).await.map_err(|error| unavailable(&error))?;
        let mut list = list.ok_or_else(|| StorageError::unavailable("its topic does not exist: create it first"))?;
        for info in ledgers {
            let is_after_end = list.info.terminated_position.is_some_and(|end| end.ledger_id < info.ledger_id);
            match list.info.ledger_info.binary_search_by_key(&info.ledger_id, |listed| listed.ledger_id) {
                Err(at) if !is_after_end => list.info.ledger_info.insert(at, info),
                // A remainder is detached only if the listed copy is gone.
                Ok(at) if info.remainder.is_some() => list.info.ledger_info[at] = info,
                _ => {
                    return Err(StorageError::unavailable(format!(
                        "the topic has another ledger {}, or ends before it",
                        info.ledger_id
                    )));
                }
            }
        }
        if let Some((index, ledger)) = end
            && has_offsets(&list.info)
            && self.first_index_after(context, &list.info, ledger).await?.is_some_and(|first| first < index)
        {
            return Err(StorageError::unavailable(
                "newer messages have the same offsets: consume them, create the topic again, and attach before clients publish",
            ));
        }
        // The next owner then reads the index from the last entry, which may be among the attached ones.
        list.info.properties.retain(|property| property.key != crate::LAST_LEDGER);
        // The cursors go first, so that no crash leaves the ledgers listed as consumed.
        self.rewind_all(context, first).await?;
        let value =
            MANAGED_LEDGER_INFO.with_unknown(list.info.encode_to_vec(), &MANAGED_LEDGER_INFO.unknown(&list.value));
        let written = stored_list::write(&*context.metadata, name, value.into(), list.stat.unchanged());
        written.await.map_err(|error| unavailable(&error))?;
        // An owner that was just opening may have loaded the cursors with the former list.
        self.rewind_all(context, first).await
    }

    /// Closes a ledger on bookies, or checks that the end of an offloaded one is readable and that its id is its own.
    /// Returns the index that follows its messages.
    async fn complete(
        &self,
        context: &Context,
        info: &mut LedgerInfo,
        unissued: LedgerId,
    ) -> Result<Option<u64>, StorageError> {
        let ledger = LedgerId(info.ledger_id);
        info.timestamp = Some(self.now_ms);
        if info.remainder.is_some() {
            return Ok(self.indexes_of(context, info, EntryId(info.entries() - 1)).await?.map(|indexes| indexes.end));
        }
        if info.offload_context.is_none() {
            let found = task::recover(context, ledger, None).await.map_err(|error| unavailable(&error))?;
            (info.entries, info.size) = (Some(found.last.0 + 1), Some(found.length as i64));
            return Ok(found.tail.next_index);
        }
        // Trimming also deletes whatever has this id on bookies.
        let on_bookies = context.ledgers.metadata(ledger).await.map_err(|error| unavailable(&error))?;
        let is_taken = on_bookies.is_some_and(|found| {
            found.custom_text("pulsar/managed-ledger") != Some(self.managed_ledger)
                || found.custom_text("pulsar/cursor").is_some()
        });
        if is_taken || ledger >= unissued {
            return Err(StorageError::unavailable(format!(
                "this cluster has not issued the id {ledger} for this ledger"
            )));
        }
        let last = EntryId((info.entries() - 1).max(0));
        Ok(self.indexes_of(context, info, last).await?.map(|indexes| indexes.end))
    }

    /// Returns the index of the first message that follows the ledger `after`.
    async fn first_index_after(
        &self,
        context: &Context,
        list: &ManagedLedgerInfo,
        after: i64,
    ) -> Result<Option<u64>, StorageError> {
        for info in &list.ledger_info {
            if info.ledger_id > after && has_entries(context, info).await.map_err(|error| unavailable(&error))? {
                return Ok(self.indexes_of(context, info, EntryId(0)).await?.map(|indexes| indexes.start));
            }
        }
        Ok(None)
    }

    async fn indexes_of(
        &self,
        context: &Context,
        info: &LedgerInfo,
        entry: EntryId,
    ) -> Result<Option<Range<u64>>, StorageError> {
        let ledger = LedgerId(info.ledger_id);
        if let Some(remainder) = info.remainder.map(Remainder::unread) {
            let entries = remainder.read(context, entry, EntryId(i64::MAX), 0).await;
            return Ok(entries.map_err(|error| unavailable(&error))?.first().and_then(Entry::indexes));
        }
        let Some(offload) = info.offload_context.clone().filter(|copy| copy.is_offloaded()) else {
            let entries = task::read(context, ledger, entry, entry, 0).await.map_err(|error| unavailable(&error))?;
            return Ok(entries.first().and_then(Entry::indexes));
        };
        let (managed_ledger, store) = (self.managed_ledger.into(), self.store.clone());
        let source = tiered(context)?.open(OffloadedLedger { managed_ledger, ledger, context: offload.into(), store });
        let entries = source.read_entries(ledger, entry, entry, 0).await.map_err(|error| unavailable(&error))?;
        Ok(entries.first().and_then(Entry::indexes))
    }

    async fn rewind_all(&self, context: &Context, ledger: i64) -> Result<(), StorageError> {
        let stored = ManagedLedger::stored(&*context.metadata, self.managed_ledger).await;
        let Some(stored) = stored.map_err(|error| unavailable(&error))? else { return Ok(()) };
        if !stored.cursors.iter().any(|cursor| cursor.name == self.holding_cursor) {
            self.put_cursor(context, self.holding_cursor, &cursor_before(ledger), Expected::Absent).await?;
        }
        for cursor in stored.cursors {
            self.rewind(context, cursor, ledger).await?;
        }
        Ok(())
    }

    /// Also fences a cursor that stays where it is, because its owner would move it past the missing ledger.
    async fn rewind(&self, context: &Context, cursor: StoredCursor, ledger: i64) -> Result<(), StorageError> {
        let StoredCursor { name, stat, info } = cursor;
        let own = (info.cursors_ledger_id >= 0).then_some(LedgerId(info.cursors_ledger_id));
        let last = if let Some(own) = own { last_position(context, own).await? } else { None };
        let (at, properties) = last.map_or_else(
            || (info.mark_delete_ledger_id(), info.properties.clone()),
            |last| (last.ledger_id, last.properties),
        );
        if at < ledger || !(self.rewinds)(&name, &properties, ledger) {
            return self.put_cursor(context, &name, &info, stat.unchanged()).await;
        }
        let rewound =
            ManagedCursorInfo { properties, cursor_properties: info.cursor_properties, ..cursor_before(ledger) };
        self.put_cursor(context, &name, &rewound, stat.unchanged()).await?;
        if let Some(own) = own {
            task::remove(context, own).await;
        }
        Ok(())
    }

    async fn put_cursor(
        &self,
        context: &Context,
        name: &str,
        info: &ManagedCursorInfo,
        expected: Expected,
    ) -> Result<(), StorageError> {
        let path = format!("{}/{}", path_of(self.managed_ledger), encode_form(name));
        context
            .metadata
            .put(&path, info.encode_to_vec().into(), expected)
            .await
            .map(drop)
            .map_err(|error| unavailable(&error))
    }
}

/// Closes a ledger that looks empty, so that its owner cannot add an entry after this check.
async fn has_entries(context: &Context, info: &LedgerInfo) -> Result<bool, ledger::LedgerError> {
    let ledger = LedgerId(info.ledger_id);
    Ok(info.entries() > 0
        || !context.ledgers.open_read_only(ledger).await?.last_confirmed.is_none()
        || !context.ledgers.open_recover(ledger).await?.last_confirmed.is_none())
}

/// Fences a cursor ledger, and returns its last entry.
async fn last_position(context: &Context, ledger: LedgerId) -> Result<Option<PositionInfo>, StorageError> {
    let last = context.ledgers.open_recover(ledger).await.map_err(|error| unavailable(&error))?.last_confirmed;
    if last.is_none() {
        return Ok(None);
    }
    let entries = task::read(context, ledger, last, last, 0).await.map_err(|error| unavailable(&error))?;
    entries.first().map(|entry| PositionInfo::decode(&entry.data[..])).transpose().map_err(|error| unavailable(&error))
}

fn cursor_before(ledger: i64) -> ManagedCursorInfo {
    let (mark_delete_ledger_id, mark_delete_entry_id) = (Some(ledger), Some(-1));
    ManagedCursorInfo { cursors_ledger_id: -1, mark_delete_ledger_id, mark_delete_entry_id, ..Default::default() }
}
