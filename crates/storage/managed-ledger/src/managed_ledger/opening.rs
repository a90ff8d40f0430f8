//! Opening a managed ledger: loads its node, recovers the previous owner's ledger, writes the node and loads the
//! cursors. This module also deletes managed ledgers.

use std::borrow::Cow;
use std::convert::Infallible;

use bookkeeper_proto::{BookieError, LedgersRoot};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join, join_all};
use ledger::LedgerError;
use metadata::{Expected, Guard, MetadataError, MetadataStore, Revision, Stat};
use prost::Message;
use pulsar_proto::topic_name::decode_form;

use super::creation::{self, CREATED_MS};
use super::info::{LAST_LEDGER, NEXT_INDEX, is_settled, last_ledger};
use super::log::Properties;
use super::writer::{overlap, write_cache};
use super::*;
use crate::acks::Acks;
use crate::cursor::{Cursor, Persistence};
use crate::cursor_ledger::{Replay, acks_of_info};
use crate::effect::{self, ReadError, WriteFailure};
use crate::entry::Entry;
use crate::formats::{FormatError, LedgerInfo, ManagedCursorInfo, ManagedLedgerInfo, PositionInfo, decode_node};
use crate::leader_epoch::record_truncation;

use crate::next_index::{
    LedgerTail, MAX_MESSAGES_PER_LEDGER, SKIPPED, after_unindexed, before_skipped, had_single_copy_before, has_offsets,
    parse_skipped, record_skipped, was_settled_before,
};
use crate::offload::deletions::{self, Deletion};
use crate::offload::{StoreSettings, WRITTEN_BY};
use crate::remainder::{self, Remainder, Remainders};
use crate::source::LedgerLocations;

use crate::stored_list::pacing::{in_parts, pace};

use crate::stored_list::{self, StoredList, path_of};
use crate::task::{self, Context, remove};
use crate::unknown::{MANAGED_CURSOR_INFO, MANAGED_LEDGER_INFO};

/// Number of cursors loaded, or ledgers deleted, concurrently.
const MAX_CONCURRENCY: usize = 32;

/// Pulsar's property for the index of the last message, which it stores if its entries carry an index.
const PULSAR_LAST_INDEX: &str = "index";

/// How to open a managed ledger.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The topic's key in its shard. It is passed in every `AddOp::owner` and returned in `AddDone::owner`.
    pub owner: u64,
    /// Whether to create the managed ledger if it does not exist.
    pub create_if_missing: bool,
    /// The settings, or `None` for those of the [`Context`].
    pub config: Option<Arc<ManagedLedgerConfig>>,
    /// Properties to store with a new managed ledger. They are ignored if it already exists.
    pub properties: Vec<(String, String)>,
    pub now: Now,
}

/// Why a managed ledger could not be opened, inspected or deleted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    #[error("no managed ledger `{name}`")]
    NotFound { name: String },
    /// Another broker opened or changed the managed ledger concurrently.
    #[error("managed ledger `{name}` was changed by another client while it was being opened")]
    Contended { name: String },
    /// The [`OwnershipCheck`] has failed.
    #[error("managed ledger `{name}` may have another owner by now")]
    NotOwner { name: String },
    #[error("cannot use metadata node `{path}`")]
    Metadata {
        path: String,
        #[source]
        source: MetadataError,
    },
    #[error("cannot decode metadata node `{path}`")]
    Format {
        path: String,
        #[source]
        source: FormatError,
    },
    /// A ledger was offloaded in a form that this process can neither read nor delete.
    #[error("ledger {ledger} of `{name}` is {format}, which this broker cannot read: its topic needs a Pulsar broker")]
    Offloaded { name: String, ledger: LedgerId, format: &'static str },
    #[error("cannot read the last entry of `{name}`")]
    LastEntry {
        name: String,
        #[source]
        source: Box<ReadError>,
    },
    #[error("cannot use a ledger of `{name}`")]
    Ledger {
        name: String,
        #[source]
        source: Box<ledger::LedgerError>,
    },
}

impl OpenError {
    pub(crate) fn ledger(name: &str, source: ledger::LedgerError) -> OpenError {
        OpenError::Ledger { name: name.to_owned(), source: Box::new(source) }
    }
}

/// When a managed ledger that is being opened gets an open ledger.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FirstLedger {
    AtFirstAdd,
    /// With the same write of the node. If none can be created, the managed ledger opens with a
    /// [`ManagedLedger::write_failure`].
    AtOnce,
}

/// Tells whether the broker that opens a managed ledger still owns its topic.
pub type OwnershipCheck<'a> = &'a (dyn Fn() -> BoxFuture<'a, bool> + Sync);

/// The content of the metadata nodes of a managed ledger and its cursors; see [`ManagedLedger::stored`].
#[derive(Clone, Debug)]
pub struct StoredManagedLedger {
    pub stat: Stat,
    pub info: ManagedLedgerInfo,
    pub cursors: Vec<StoredCursor>,
}

/// The metadata node of a cursor.
#[derive(Clone, Debug)]
pub struct StoredCursor {
    /// The subscription's name, not URL-encoded.
    pub name: String,
    pub stat: Stat,
    pub info: ManagedCursorInfo,
}

/// Returns the custom metadata of a new ledger, which shows operators the topic and cursor that it belongs to.
pub(crate) fn custom_metadata(
    config: &ManagedLedgerConfig,
    managed_ledger: &str,
    cursor: Option<&str>,
) -> Vec<(String, Bytes)> {
    let mut custom = vec![
        ("application".to_owned(), Bytes::from_static(b"pulsar")),
        ("component".to_owned(), Bytes::from_static(b"managed-ledger")),
        ("pulsar/managed-ledger".to_owned(), Bytes::from(managed_ledger.to_owned())),
    ];
    custom.extend(cursor.map(|cursor| ("pulsar/cursor".to_owned(), Bytes::from(cursor.to_owned()))));
    custom.extend(config.groups.iter().map(|groups| groups.to_custom_metadata()));
    custom.extend((cursor.is_none() && config.wants_write_cache()).then(ledger::write_cache::request));
    custom.extend((cursor.is_none() && config.uses_reserve).then(ledger::reserve::request));
    custom
}

/// Fails if a ledger is offloaded in a form that cannot be read or deleted. An incomplete offload does not count,
/// because it has changed nothing.
fn check_offloaded(context: &Context, name: &str, info: &ManagedLedgerInfo) -> Result<(), OpenError> {
    for ledger in &info.ledger_info {
        let Some(offload) = ledger.offload_context.as_ref().filter(|offload| offload.is_offloaded()) else { continue };
        let format = offload.unsupported_format().or(context.tiered.is_none().then_some("in tiered storage"));
        if let Some(format) = format {
            return Err(OpenError::Offloaded { name: name.to_owned(), ledger: LedgerId(ledger.ledger_id), format });
        }
    }
    Ok(())
}

/// Returns the ledgers that the node of a managed ledger lists now; none if there is no node.
pub(crate) async fn stored_ledgers(store: &dyn MetadataStore, name: &str) -> Result<Vec<LedgerInfo>, OpenError> {
    Ok(stored_list::read(store, name).await?.map(|list| list.info.ledger_info).unwrap_or_default())
}

impl ManagedLedger {
    /// Opens (or creates) the managed ledger `/managed-ledgers/<name>`.
    ///
    /// The previous owner's open ledger is fenced and closed, and the node is written by compare-and-set. On return, no
    /// earlier owner can get another add confirmed. No ledger is created, so no bookie has to accept entries. The
    /// future needs no particular runtime.
    ///
    /// # Errors
    /// After an error the managed ledger is not open, and it is safe to try again.
    pub async fn open(context: &Context, name: &str, options: OpenOptions) -> Result<ManagedLedger, OpenError> {
        Self::open_as_owner(context, name, options, FirstLedger::AtFirstAdd, None).await
    }

    /// Works like [`ManagedLedger::open`] for a broker that can lose the topic meanwhile.
    ///
    /// `is_owner` is asked after the node has been read, and before anything is fenced. A read that was held up may
    /// return the node of a later owner, and the compare-and-set protects only the owners after that read.
    ///
    /// # Errors
    /// Those of [`ManagedLedger::open`].
    pub async fn open_as_owner(
        context: &Context,
        name: &str,
        options: OpenOptions,
        first: FirstLedger,
        is_owner: Option<OwnershipCheck<'_>>,
    ) -> Result<ManagedLedger, OpenError> {
        let error = match open_once(context, name, options.clone(), first, is_owner).await {
            Err(error @ OpenError::Contended { .. }) => error,
            opened => return opened,
        };
        match stored_list::read(&*context.metadata, name).await {
            // The creation of the topic has written its empty node meanwhile, so there is no other owner.
            Ok(Some(node)) if node.stat.version == 0 && node.info.ledger_info.is_empty() && !is_settled(&node.info) => {
                open_once(context, name, options, first, is_owner).await
            }
            Ok(_) | Err(_) => Err(error),
        }
    }

    /// Reads the stored metadata of a managed ledger and its cursors, whether it is open or not. Returns `None` if it
    /// does not exist.
    pub async fn stored(store: &dyn MetadataStore, name: &str) -> Result<Option<StoredManagedLedger>, OpenError> {
        let path = path_of(name);
        let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
        let Some(StoredList { stat, info, .. }) = stored_list::read(store, name).await? else { return Ok(None) };
        let mut cursors = Vec::new();
        for child in store.children(&path).await.map_err(metadata_error)? {
            let path = format!("{path}/{child}");
            let node = store.get(&path).await.map_err(|source| OpenError::Metadata { path: path.clone(), source })?;
            // Skip a cursor that was deleted in the meantime.
            let Some(node) = node else { continue };
            let info = decode_node::<ManagedCursorInfo>(&node.value)
                .map_err(|source| OpenError::Format { path: path.clone(), source })?;
            let name = decode_form(&child).map_or_else(|| child.clone(), Cow::into_owned);
            cursors.push(StoredCursor { name, stat: node.stat, info });
        }
        Ok(Some(StoredManagedLedger { stat, info, cursors }))
    }

    /// Deletes a managed ledger that no broker has open: first its cursors, then its node, then all its ledgers. A
    /// missing managed ledger is not an error.
    ///
    /// After a partial failure, each remaining ledger is either still listed in a node, and another call deletes it, or
    /// is unreferenced garbage.
    pub async fn delete(context: &Context, name: &str) -> Result<(), OpenError> {
        delete_from(context, name, None, &context.config.offload.store).await
    }

    /// Works like [`ManagedLedger::delete`] for a managed ledger that was closed at this [`ManagedLedger::revision`]. If
    /// another broker has opened it since, this fails with [`OpenError::Contended`] and deletes nothing, so that a
    /// stale owner cannot delete a topic that the next owner serves. `store` has the credentials for its offloaded
    /// ledgers, whose objects are removed in the background.
    pub async fn delete_closed(
        context: &Context,
        name: &str,
        revision: Revision,
        store: &StoreSettings,
    ) -> Result<(), OpenError> {
        delete_from(context, name, Some(revision), store).await
    }
}

async fn open_once(
    context: &Context,
    name: &str,
    options: OpenOptions,
    first: FirstLedger,
    is_owner: Option<OwnershipCheck<'_>>,
) -> Result<ManagedLedger, OpenError> {
    let path = path_of(name);
    let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
    let ledger_error = |source| OpenError::ledger(name, source);

    let node = stored_list::read(&*context.metadata, name).await?;
    if let Some(is_owner) = is_owner
        && !is_owner().await
    {
        return Err(OpenError::NotOwner { name: name.to_owned() });
    }
    // A node without a value is merely the parent of other nodes.
    let node = node.filter(|node| !node.value.is_empty() || options.create_if_missing);
    let head = node.as_ref().and_then(|node| node.head.clone());
    let before = node.as_ref().filter(|_| head.is_some()).map(|node| (node.value.clone(), node.pages.clone()));
    let (mut info, unknown, version, created_ms) = match node {
        Some(node) => {
            let info = node.info;
            let mut unknown = Vec::new();
            let collect = |part: &[u8]| {
                unknown.extend(MANAGED_LEDGER_INFO.unknown(part));
                Ok::<(), Infallible>(())
            };
            let Ok(()) = in_parts(&node.value, collect).await;
            let created_ms = creation::created_ms(&info, &node.stat, options.now.unix_ms);
            (info, unknown, node.stat.unchanged(), created_ms)
        }
        None if !options.create_if_missing => return Err(OpenError::NotFound { name: name.to_owned() }),
        None => (ManagedLedgerInfo::default(), Vec::new(), Expected::Absent, options.now.unix_ms),
    };
    if info.ledger_info.is_empty() && info.properties.is_empty() {
        let property = |(key, value): &(String, String)| KeyValue { key: key.clone(), value: value.clone() };
        info.properties = options.properties.iter().map(property).collect();
    }
    let (mut shadow, mut source) = Shadow::open(context, name, &mut info, options.now).await?.unzip();
    check_offloaded(context, name, &info)?;

    let config = options.config.unwrap_or_else(|| Arc::clone(&context.config));
    let number = |key: &str| info.properties.iter().find(|property| property.key == key)?.value.parse::<u64>().ok();
    let stored_index = number(NEXT_INDEX);
    // Users can set this property too, and must not be able to make the index overflow.
    let last_in_pulsar = number(PULSAR_LAST_INDEX).filter(|index| *index < 1 << 60);
    // Users could set this property on a new topic.
    let last_used = last_ledger(&info).filter(|_| stored_index.is_some() && shadow.is_none());
    let settled = last_used.filter(|_| is_settled(&info));
    // These properties are regenerated whenever the node is written.
    info.properties
        .retain(|property| ![NEXT_INDEX, LAST_LEDGER, CREATED_MS, overlap::OVERLAP].contains(&&*property.key));
    let terminated = info.terminated_position.map(|at| Position::new(at.ledger_id, at.entry_id));
    let mut ledger_list = LedgerList::default();
    last_used.into_iter().for_each(|ledger| ledger_list.note_used(ledger));
    let takes_adds = terminated.is_none() && shadow.is_none();
    let mut empty = Vec::new();
    let (mut recovered, mut is_end_unknown) = (None, false);
    // During a rollover, the ledger before the newest is open too.
    let mut listed_open = None;
    let is_listed_closed = |listed: &LedgerInfo| listed.timestamp.unwrap_or(0) > 0 && listed.entries.is_some();
    // A restore or an attachment leaves such a list, and the log may have had later ledgers.
    let lacks_last_id = last_used.is_none() && info.ledger_info.last().is_none_or(is_listed_closed);
    let count = info.ledger_info.len();
    let newest = info.ledger_info.iter().map(|ledger| LedgerId(ledger.ledger_id)).max();
    for (index, ledger_info) in info.ledger_info.drain(..).enumerate() {
        pace(index).await;
        let ledger = LedgerId(ledger_info.ledger_id);
        let is_closed = is_listed_closed(&ledger_info);
        let is_offloaded = ledger_info.offload_context.as_ref().is_some_and(|offload| offload.is_offloaded());
        let has_left = is_offloaded || ledger_info.remainder.is_some();
        let part = if is_closed && (index + 1 < count || terminated.is_some() || has_left || settled.is_some()) {
            LedgerSummary {
                entries: ledger_info.entries.unwrap_or(0) as u64,
                bytes: ledger_info.size.unwrap_or(0) as u64,
                closed_ms: ledger_info.timestamp.map(|ms| ms as u64),
                offload_context: ledger_info.offload_context.map(Arc::new),
                remainder: ledger_info.remainder.map(|info| Arc::new(Remainder::unread(info))),
            }
        } else {
            // The node lists this ledger as open, so recovery determines its last entry.
            listed_open = listed_open.or(Some(ledger).filter(|ledger| Some(*ledger) != newest));
            let found = task::recover(context, ledger, None).await.map_err(ledger_error)?;
            is_end_unknown |= found.is_end_unknown;
            if found.is_end_unknown && found.had_write_cache {
                let after = Position { ledger, entry: found.last };
                write_cache::record_lost_tail(name, &mut info.properties, after, options.now);
            }
            if !found.last.is_none() {
                recovered = Some((ledger, found.tail));
            }
            // A clock that is behind must not make the ledger older than its last entry.
            let listed_ms = u64::try_from(ledger_info.timestamp.unwrap_or(0)).unwrap_or(0);
            LedgerSummary {
                entries: (found.last.0 + 1) as u64,
                bytes: found.length,
                closed_ms: Some(options.now.unix_ms.max(found.tail.stored_ms).max(listed_ms)),
                offload_context: ledger_info.offload_context.map(Arc::new),
                remainder: None,
            }
        };
        // An empty ledger stays listed until it has a successor.
        if part.entries > 0 || takes_adds && Some(ledger) == newest {
            ledger_list.insert(ledger, part);
        } else {
            ledger_list.note_used(ledger);
            empty.push(ledger);
        }
    }
    if let Some(source) = &mut source {
        source.last_own = ledger_list.newest().map(|(ledger, _)| ledger);
    }
    // The index continues after the last entry, even if the previous owner did not store it in the node.
    let last = ledger_list.last();
    let recovered = recovered.filter(|(ledger, _)| *ledger == last.ledger).map(|(_, tail)| tail);
    let tail =
        match (recovered, ledger_list.get(last.ledger).filter(|part| part.entries > 0).map(LedgerSummary::offloaded)) {
            _ if settled.is_some() => LedgerTail::before(Some(0)),
            (Some(tail), _) => tail,
            (None, None) => LedgerTail::before(Some(last_in_pulsar.map_or(0, |last| last + 1))),
            // The index was stored when the ledger was thinned.
            (None, Some(None)) if ledger_list.get_thinned(last.ledger).is_some() => LedgerTail::before(Some(0)),
            (None, Some(None)) => LedgerTail::read(context, last.ledger, last.entry).await.map_err(ledger_error)?,
            // Hulse stored the index when it offloaded the ledger, so the topic opens while its store is down.
            (None, Some(Some(offload))) if offload.driver_property(WRITTEN_BY).is_some() => LedgerTail::before(Some(0)),
            (None, Some(Some(offload))) => {
                let offloaded = vec![(last.ledger, offload.clone())];
                let locations =
                    LedgerLocations { name: name.into(), config: config.clone(), offloaded, thinned: Vec::new() };
                let read = Box::pin(locations.read(context, last.ledger, last.entry, last.entry, 0)).await;
                let entries =
                    read.map_err(|source| OpenError::LastEntry { name: name.to_owned(), source: Box::new(source) })?;
                let next_index = entries.first().and_then(Entry::indexes).map(|indexes| indexes.end);
                LedgerTail::before(next_index)
            }
        };
    let is_unique = config.adds_entry_metadata && config.max_messages_per_entry.is_some();
    let mut next_index = match stored_index {
        Some(stored) if is_unique && tail.next_index.is_none() && tail.lost_entries == 0 => {
            let after = after_unindexed(context, &ledger_list, &config, stored, recovered.is_some());
            Box::pin(after).await.map_err(ledger_error)?
        }
        Some(_) | None => tail.continue_from(stored_index.unwrap_or(0), &config),
    };
    // A restore of the metadata skips from the stored index, which the last entries may have passed.
    if let Some(skipped) = info.properties.iter().find(|property| property.key == SKIPPED)
        && let skipped = parse_skipped(&skipped.value)
        && let Some(used) = tail.next_index.filter(|used| *used > before_skipped(&skipped, next_index))
    {
        record_skipped(&mut info, used..next_index);
    }
    let has_readers = terminated.is_none() && has_offsets(&info);
    // A new id makes the positions follow all former ones. After a loss, it keeps the next opening from finding the same loss.
    let mut needs_id = lacks_last_id || has_readers && tail.lost_entries > 0;
    if has_readers && newest.or(last_used).is_some() && (tail.lost_entries == 0 || is_end_unknown) {
        let is_before = async |path| match settled {
            Some(last) => Box::pin(was_settled_before(context, path, last, &config)).await,
            None => Box::pin(had_single_copy_before(context, path, [listed_open, newest])).await,
        };
        let has_lost = is_end_unknown || is_before(LedgersRoot::default().lost_before()).await.map_err(ledger_error)?;
        if has_lost || is_before(LedgersRoot::default().crashed_before()).await.map_err(ledger_error)? {
            let recorded = record_truncation(&*context.metadata, &mut info, next_index, options.now.unix_ms);
            Box::pin(recorded).await.map_err(metadata_error)?;
            needs_id = true;
        }
        if has_lost {
            tracing::warn!(
                managed_ledger = name,
                "a bookie may have lost the last entries; the offsets skip ahead, so that none is used twice"
            );
            record_skipped(&mut info, next_index..next_index + MAX_MESSAGES_PER_LEDGER);
            next_index += MAX_MESSAGES_PER_LEDGER;
        }
    }

    let properties = Properties::new(info.properties);
    let mut log = Log {
        name: name.into(),
        owner: options.owner,
        config,
        created_ms,
        ledger_list,
        properties,
        terminated,
        source,
    };
    let mut writer = Writer::new(options.now, &log, next_index);
    let mut appender = None;
    if takes_adds && first == FirstLedger::AtOnce {
        let previous = (!needs_id).then(|| log.ledger_list.highest_id());
        let custom = custom_metadata(&log.config, name, None);
        match task::create_ledger(context, previous, log.config.quorums, custom).await {
            Ok(created) => appender = Some(created),
            Err(error) => {
                tracing::warn!(managed_ledger = name, error = %ErrorChain(&error), "cannot create the next ledger, trying again");
                // The caller learns of it from `write_failure`.
                let cause = WriteFailure::NoLedger(Arc::new(error));
                writer.interrupt(cause, options.now.monotonic_ms + RETRY_MS, &mut Effects::new());
            }
        }
    }
    if let Some(appender) = &mut appender {
        appender.cleanup.naming(version);
        if let Some((unused, _)) = log.ledger_list.newest().filter(|(_, part)| part.entries == 0) {
            log.ledger_list.remove(unused);
            empty.push(unused);
        }
        log.ledger_list.insert(appender.ledger(), LedgerSummary::default());
    } else if takes_adds && needs_id {
        log.ledger_list.note_used(context.ledgers.allocate_id().await.map_err(ledger_error)?);
    }
    // Write the node even if nothing in it changes, because the new version fences earlier owners.
    let mut node = NodeWriter::new(head, unknown, context.ledgers.new_token());
    if let Err(source) = node.claim(&*context.metadata, &log, next_index, version, before).await {
        // After any other error the node may list the new ledger, so it must not be deleted.
        if !source.is_bad_version() {
            return Err(metadata_error(source));
        }
        if let Some(appender) = &appender {
            remove(context, appender.ledger()).await;
        }
        return Err(OpenError::Contended { name: name.to_owned() });
    }
    if let Some(appender) = appender {
        writer.begin(options.now, appender);
    }
    if log.ledger_list.thinned() > 0 {
        Box::pin(load_remainders(context, &mut log)).await.map_err(ledger_error)?;
    }
    let removals = join_all(empty.into_iter().map(|ledger| remove(context, ledger)));
    if let Some(shadow) = &shadow {
        shadow.borrow_for_loading(&mut log);
    }
    let cursors = join(load_cursors(context, &log, options.now), removals).await.0?;
    if let Some(shadow) = &mut shadow {
        shadow.borrow_after_loading(&mut log, &cursors);
    }
    Ok(ManagedLedger {
        log,
        life: Lifecycle::default(),
        writer,
        node,
        cursors,
        reader: Reader::new(Arc::clone(&context.cache)),
        searches: Searches::default(),
        trimmer: Trimmer::new(),
        gaps: Gaps::new(last.ledger),
        carrier: None,
        offloader: None,
        shadow,
    })
}

/// Reads which entries the thinned ledgers still have.
async fn load_remainders(context: &Context, log: &mut Log) -> Result<(), LedgerError> {
    let listed = |(ledger, part): (LedgerId, &LedgerSummary)| Some((ledger, part.remainder.as_ref()?.to_info()));
    let (thinned, listed): (Vec<_>, Vec<_>) = log.ledger_list.iter().filter_map(listed).unzip();
    let loaded = remainder::load(context, listed, &Remainders::new()).await?;
    for ledger in thinned {
        let part = log.ledger_list.get(ledger).cloned().unwrap_or_default();
        let remainder = loaded.get(&part.stored_in(ledger)).cloned();
        log.ledger_list.insert(ledger, LedgerSummary { remainder, ..part });
    }
    remainder::report_lost(&log.name, &loaded);
    remainder::delete_replaced(context, &loaded).await;
    Ok(())
}

async fn load_cursors(context: &Context, log: &Log, now: Now) -> Result<Cursors, OpenError> {
    let mut cursors = Cursors::new(now);
    let path = log.path();
    let children = context.metadata.children(&path).await.map_err(|source| OpenError::Metadata { path, source })?;
    for children in children.chunks(MAX_CONCURRENCY) {
        // Wait for every load, even after an error: the write of a cancelled load might land after that of the next
        // attempt.
        for loaded in join_all(children.iter().map(|child| load_cursor(context, log, child))).await {
            let Some(cursor) = loaded? else { continue };
            cursors.insert_loaded(cursor);
        }
    }
    Ok(cursors)
}

/// Finds out what `hulse node abandon` may have given up of a cursor that names ledgers. An older state loses its
/// reference to a compacted ledger that has been deleted since, for which readers would wait for ever.
async fn check_abandoned(context: &Context, log: &Log, store: &mut Persistence) -> Result<Abandoned, LedgerError> {
    let (ledger, properties) = (store.ledger_in_node, store.properties_mut());
    let compacted = properties.iter().position(|property| property.name == "CompactedTopicLedger");
    let has_obsolete = properties.iter().any(|property| property.name.starts_with(crate::OBSOLETE_LEDGER));
    let mut abandoned = Abandoned::default();
    if let Some(ledger) = ledger.filter(|_| compacted.is_some() || has_obsolete) {
        abandoned.latest_state = is_abandoned(context, ledger).await? == Some(true);
    }
    if let Some(index) = compacted {
        let ledger = LedgerId(properties[index].value);
        let found = is_abandoned(context, ledger).await?;
        abandoned.compacted_entries = found.unwrap_or(abandoned.latest_state);
        if found.is_none() && abandoned.latest_state {
            properties.remove(index);
            tracing::error!(managed_ledger = %log.name, %ledger, "the successor of this compacted ledger was given up; compacted entries are lost unless the topic still has them");
        }
    }
    Ok(abandoned)
}

/// Loads a cursor, or returns `None` if it was deleted in the meantime.
///
/// The node is rewritten to increase its version before its content is trusted. A previous owner that is still
/// running can then no longer change it: its next write fences that owner instead of this one.
async fn load_cursor(context: &Context, log: &Log, child: &str) -> Result<Option<Cursor>, OpenError> {
    let metadata_error = |path: &str, source| OpenError::Metadata { path: path.to_owned(), source };
    let path = format!("{}/{child}", log.path());
    let Some(node) = context.metadata.get(&path).await.map_err(|source| metadata_error(&path, source))? else {
        return Ok(None);
    };
    let info = decode_node::<ManagedCursorInfo>(&node.value)
        .map_err(|source| OpenError::Format { path: path.clone(), source })?;
    let unknown = MANAGED_CURSOR_INFO.unknown(&node.value);
    let put = context.metadata.put(&path, node.value, node.stat.unchanged()).await;
    let revision = match put {
        Ok(stat) => stat.revision(),
        Err(error) if error.is_bad_version() || error.is_not_found() => {
            return Err(OpenError::Contended { name: log.name.to_string() });
        }
        Err(source) => return Err(metadata_error(&path, source)),
    };
    let mut store = Persistence::new(&info, unknown, revision);
    let mut is_current = store.ledger_in_node.is_none();
    let acks = match store.ledger_in_node {
        None => acks_of_info(&info, &log.ledger_list),
        Some(ledger) => match replay(context, ledger, &log.ledger_list).await {
            Ok(Some((replay, corruption))) => {
                is_current = corruption.is_none();
                if let Some(error) = corruption {
                    tracing::error!(managed_ledger = %log.name, cursor = %child, %ledger, error = %ErrorChain(&error),
                            "part of a cursor ledger is lost: the most recently acknowledged messages are redelivered, and a recent seek or reset of the cursor has to be repeated");
                }
                store.counts.read_bytes = u32::try_from(replay.read_bytes).unwrap_or(u32::MAX);
                let (acks, attached) = replay.finish();
                store.set_extras(attached);
                acks
            }
            // The ledger was never written to, so the node has the position.
            Ok(None) => {
                is_current = true;
                acks_of_info(&info, &log.ledger_list)
            }
            Err(ReplayError::Gone(error) | ReplayError::Corrupt(error)) => {
                tracing::error!(managed_ledger = %log.name, cursor = %child, %ledger, error = %ErrorChain(&error),
                        "cursor ledger is unreadable: falling back to the position in the metadata node, messages will be redelivered");
                acks_of_info(&info, &log.ledger_list)
            }
            Err(ReplayError::Temporary(source)) => {
                return Err(OpenError::ledger(&log.name, source));
            }
        },
    };
    let checked = check_abandoned(context, log, &mut store).await;
    let abandoned = checked.map_err(|source| OpenError::ledger(&log.name, source))?;
    is_current &= !abandoned.latest_state;
    // The log may have the last copy of the lost entries, so the cursor must keep it from being trimmed.
    let acks = if abandoned.compacted_entries { Acks::new(log.ledger_list.start()) } else { acks };
    for ledger in if is_current { Vec::new() } else { store.spare_obsolete_ledgers() } {
        tracing::warn!(managed_ledger = %log.name, cursor = %child, ledger, "keeping a compacted ledger, because the state that calls it obsolete may be outdated");
    }
    let name = decode_form(child).map_or_else(|| child.to_owned(), Cow::into_owned);
    Ok(Some(Cursor::new(name, acks, Some(store))))
}

async fn delete_from(
    context: &Context,
    name: &str,
    closed_at: Option<Revision>,
    store: &StoreSettings,
) -> Result<(), OpenError> {
    let path = path_of(name);
    let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
    let contended = || OpenError::Contended { name: name.to_owned() };
    let Some(mut node) = stored_list::read(&*context.metadata, name).await? else { return Ok(()) };
    if closed_at.is_some_and(|revision| revision != node.stat.revision()) {
        return Err(contended());
    }
    let mut info = node.info;
    shadow::drop_borrowed_ledgers(context, name, &mut info).await?;
    // Deleting it would leave such data in tiered storage forever.
    check_offloaded(context, name, &info)?;
    // Increase the version first. With a concurrent open, one of the two operations then fails before any cursor is
    // deleted.
    node.stat = match context.metadata.put(&path, node.node, node.stat.unchanged()).await {
        Err(error) if error.is_bad_version() => return Err(contended()),
        claimed => claimed.map_err(metadata_error)?,
    };
    let managed_ledger = Arc::from(name);
    let deletion = |ledger: &LedgerInfo| {
        let offload = Arc::new(ledger.offload_context.clone()?);
        Deletion::of_objects(&managed_ledger, LedgerId(ledger.ledger_id), offload, store)
    };
    let offloaded: Vec<Deletion> = info.ledger_info.iter().filter_map(deletion).collect();
    deletions::record(context, &offloaded).await.map_err(metadata_error)?;
    let claim = Guard::unconditional(context.metadata.clone()).while_unchanged(path.clone(), node.stat.revision());
    for child in context.metadata.children(&path).await.map_err(metadata_error)? {
        let child = format!("{path}/{child}");
        let node = context.metadata.get(&child).await.map_err(metadata_error)?;
        match claim.delete_recursive(&child).await {
            Err(error) if error.is_superseded() => return Err(contended()),
            deleted => deleted.map_err(metadata_error)?,
        }
        let cursor = node.and_then(|node| decode_node::<ManagedCursorInfo>(&node.value).ok());
        if let Some(cursor) = cursor.filter(|cursor| cursor.cursors_ledger_id >= 0) {
            remove(context, LedgerId(cursor.cursors_ledger_id)).await;
        }
    }
    match context.metadata.delete(&path, node.stat.unchanged()).await {
        Err(error) if error.is_bad_version() => return Err(contended()),
        Err(error) if !error.is_not_found() => return Err(metadata_error(error)),
        _ => {}
    }
    if let Err(error) = stored_list::delete_leftover_pages(&*context.metadata, name).await {
        tracing::debug!(managed_ledger = name, %error, "cannot delete the pages of the ledger list now");
    }
    for ledgers in info.ledger_info.chunks(MAX_CONCURRENCY) {
        join_all(ledgers.iter().map(|ledger| remove(context, LedgerId(ledger.stored_in())))).await;
    }
    // The deletion of the topic does not wait for a store that may be down.
    if let Some(tiered) = context.tiered.as_ref().filter(|_| !offloaded.is_empty()) {
        tiered.retry_deletions(context);
    }
    Ok(())
}

/// Why a cursor ledger could not be replayed.
enum ReplayError {
    /// The ledger is permanently missing or undecodable.
    Gone(LedgerError),
    /// One entry of the ledger is permanently lost or corrupt.
    Corrupt(LedgerError),
    /// A later attempt may succeed.
    Temporary(LedgerError),
}

impl From<LedgerError> for ReplayError {
    fn from(error: LedgerError) -> ReplayError {
        match &error {
            LedgerError::NotFound { .. }
            | LedgerError::BadMetadata { .. }
            | LedgerError::Bookie {
                source: BookieError::NoLedger { .. } | BookieError::UnknownLedgerState { .. },
                ..
            } => ReplayError::Gone(error),
            _ if effect::lost(&error).is_some() => ReplayError::Corrupt(error),
            _ => ReplayError::Temporary(error),
        }
    }
}

/// What `hulse node abandon` may have given up of a cursor.
#[derive(Default)]
struct Abandoned {
    latest_state: bool,
    compacted_entries: bool,
}

/// Returns whether entries or the end of a ledger were given up, or `None` if the ledger does not exist.
async fn is_abandoned(context: &Context, ledger: LedgerId) -> Result<Option<bool>, LedgerError> {
    let is_mark = |key: &str| key == ledger::GIVEN_UP || key == ledger::END_UNKNOWN;
    match context.ledgers.metadata(ledger).await {
        Ok(found) => Ok(found.map(|metadata| metadata.custom.iter().any(|(key, _)| is_mark(key)))),
        Err(LedgerError::BadMetadata { .. }) => Ok(Some(false)),
        Err(error) => Err(error),
    }
}

/// Fences a cursor ledger and replays it from its last complete snapshot. Corrupt entries are skipped, so their
/// acknowledgements are lost, and the error of one of them is returned with the result.
async fn replay<'a>(
    context: &Context,
    ledger: LedgerId,
    ledger_list: &'a LedgerList,
) -> Result<Option<(Replay<'a>, Option<LedgerError>)>, ReplayError> {
    let mut end = context.ledgers.open_recover(ledger).await?.last_confirmed;
    let mut corruption = None;
    let last = loop {
        if end.is_none() {
            return corruption.map_or(Ok(None), |error| Err(ReplayError::Gone(error)));
        }
        match task::read(context, ledger, end, end, 0).await.map_err(ReplayError::from) {
            Err(ReplayError::Corrupt(error)) => {
                corruption = Some(error);
                end = end.previous();
            }
            read => break read?,
        }
    };
    let Some(mut replay) = last.first().and_then(|last| Replay::new(end.0, &last.data, ledger_list).ok()) else {
        return Ok(None);
    };
    let mut next = replay.begins_at;
    while next < end.0 {
        let read = task::read(context, ledger, EntryId(next), EntryId(end.0 - 1), REPLAY_BYTES).await;
        let entries = match read.map_err(ReplayError::from) {
            Err(ReplayError::Corrupt(error)) => {
                corruption = Some(error);
                Vec::new()
            }
            read => read?,
        };
        for entry in &entries {
            replay.read_bytes += entry.data.len();
            // Skipping an entry that cannot be decoded, such as one of another version, only causes redeliveries.
            if let Ok(info) = PositionInfo::decode(&entry.data[..]) {
                replay.add(&info);
            }
        }
        next += entries.len().max(1) as i64;
    }
    Ok(Some((replay, corruption)))
}

/// Maximum size of one read from a cursor ledger.
const REPLAY_BYTES: usize = 1 << 20;
