//! Opening: load the node, end the last owner's ledger, name a new one, find the cursors. And deleting it all.

use std::borrow::Cow;

use bytes::Bytes;
use futures_util::future::join_all;
use ledger::LedgerError;
use metadata::{Expected, MetadataError, MetadataStore, Stat};
use prost::Message;
use pulsar_proto::topic_name::decode_form;

use super::info::NEXT_INDEX;
use super::*;
use crate::cursor::{Cursor, Store};
use crate::cursor_ledger::{Replay, acks_of_info};
use crate::effect;
use crate::formats::{FormatError, LedgerInfo, ManagedCursorInfo, ManagedLedgerInfo, PositionInfo, decode_node};
use crate::line::Part;
use crate::task::{self, Context};
use crate::unknown::{MANAGED_CURSOR_INFO, MANAGED_LEDGER_INFO};

/// So many cursors are loaded, or ledgers deleted, side by side.
const AT_ONCE: usize = 32;

/// How to open a managed ledger.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// Comes back in every `AddOp::owner` and `AddDone::owner`: the topic's key in its shard.
    pub owner: u64,
    /// Whether to create it if it is not there.
    pub create_if_missing: bool,
    /// `None`: those of the [`Context`].
    pub config: Option<Arc<ManagedLedgerConfig>>,
    /// Stored with a new managed ledger; ignored for one that exists.
    pub properties: Vec<(String, String)>,
    pub now: Now,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    #[error("no managed ledger `{name}`")]
    NotFound { name: String },
    /// Another broker opens or changes it at the same time.
    #[error("managed ledger `{name}` was changed by somebody else while it was being opened")]
    Contended { name: String },
    #[error("cannot use metadata node `{path}`")]
    Metadata {
        path: String,
        #[source]
        source: MetadataError,
    },
    #[error("cannot understand metadata node `{path}`")]
    Format {
        path: String,
        #[source]
        source: FormatError,
    },
    /// Its entries may be there and nowhere else.
    #[error(
        "ledger {ledger} of `{name}` is in tiered storage, which is not supported yet: its topic needs a broker that can read it"
    )]
    Offloaded { name: String, ledger: LedgerId },
    #[error("cannot use a ledger of `{name}`")]
    Ledger {
        name: String,
        #[source]
        source: ledger::LedgerError,
    },
}

/// See [`ManagedLedger::stored`].
#[derive(Clone, Debug)]
pub struct StoredManagedLedger {
    pub stat: Stat,
    pub info: ManagedLedgerInfo,
    pub cursors: Vec<StoredCursor>,
}

/// The node of a cursor.
#[derive(Clone, Debug)]
pub struct StoredCursor {
    /// Plain.
    pub name: String,
    pub stat: Stat,
    pub info: ManagedCursorInfo,
}

/// What is stored with each ledger, so that operators can tell whose it is.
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
    custom.extend(config.groups.iter().map(|groups| groups.note()));
    custom
}

/// The first ledger whose entries are not, or soon will not be, in BookKeeper. (An offload that began and did not end has changed
/// nothing.)
fn offloaded(info: &ManagedLedgerInfo) -> Option<LedgerId> {
    let is_offloaded = |ledger: &&LedgerInfo| {
        ledger.offload_context.as_ref().is_some_and(|context| context.complete() || context.bookkeeper_deleted())
    };
    info.ledger_info.iter().find(is_offloaded).map(|ledger| LedgerId(ledger.ledger_id))
}

pub(super) fn path_of(name: &str) -> String {
    format!("/managed-ledgers/{name}")
}

impl ManagedLedger {
    /// Opens (or creates) the managed ledger `/managed-ledgers/<name>`.
    ///
    /// The last owner's open ledger is fenced and closed, a new one is created and named in the node by compare-and-set: on
    /// return no earlier owner can get another add confirmed. A plain future: no runtime is needed.
    /// # Errors
    /// After an error nothing of it is open; trying again is safe.
    pub async fn open(context: &Context, name: &str, options: OpenOptions) -> Result<ManagedLedger, OpenError> {
        let path = path_of(name);
        let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
        let ledger_error = |source| OpenError::Ledger { name: name.to_owned(), source };

        let node = context.metadata.get(&path).await.map_err(metadata_error)?;
        // A node without a value is only the parent of others.
        let node = node.filter(|node| !node.value.is_empty() || options.create_if_missing);
        let (mut info, unknown, version, created_ms) = match node {
            Some(node) => {
                let info = decode_node::<ManagedLedgerInfo>(&node.value)
                    .map_err(|source| OpenError::Format { path: path.clone(), source })?;
                let unknown = MANAGED_LEDGER_INFO.unknown(&node.value);
                (info, unknown, Expected::Version(node.stat.version), node.stat.created_ms)
            }
            None if !options.create_if_missing => return Err(OpenError::NotFound { name: name.to_owned() }),
            None => (ManagedLedgerInfo::default(), Vec::new(), Expected::Absent, options.now.unix_ms),
        };
        if let Some(ledger) = offloaded(&info) {
            return Err(OpenError::Offloaded { name: name.to_owned(), ledger });
        }
        if info.ledger_info.is_empty() && info.properties.is_empty() {
            let property = |(key, value): &(String, String)| KeyValue { key: key.clone(), value: value.clone() };
            info.properties = options.properties.iter().map(property).collect();
        }

        let stored_index = info.properties.iter().find(|property| property.key == NEXT_INDEX);
        let mut next_index: u64 = stored_index.and_then(|property| property.value.parse().ok()).unwrap_or(0);
        // It is made anew whenever the node is written.
        info.properties.retain(|property| property.key != NEXT_INDEX);
        let terminated = info.terminated_position.map(|at| Position::new(at.ledger_id, at.entry_id));
        let mut line = Line::default();
        let mut empty = Vec::new();
        let mut measured = None;
        let count = info.ledger_info.len();
        for (index, ledger_info) in info.ledger_info.drain(..).enumerate() {
            let ledger = LedgerId(ledger_info.ledger_id);
            let is_closed = ledger_info.timestamp.unwrap_or(0) > 0 && ledger_info.entries.is_some();
            let part = if is_closed && (index + 1 < count || terminated.is_some()) {
                Part {
                    entries: ledger_info.entries.unwrap_or(0) as u64,
                    bytes: ledger_info.size.unwrap_or(0) as u64,
                    closed_ms: ledger_info.timestamp.map(|ms| ms as u64),
                    offload_context: ledger_info.offload_context.map(Box::new),
                }
            } else {
                // Open, as far as the node knows: the end is where recovery finds it.
                let found = task::recover(context, ledger, None).await.map_err(ledger_error)?;
                next_index = next_index.max(found.next_index.unwrap_or(0));
                measured = Some(ledger);
                Part {
                    entries: (found.last.0 + 1) as u64,
                    bytes: found.length,
                    closed_ms: Some(options.now.unix_ms),
                    offload_context: ledger_info.offload_context.map(Box::new),
                }
            };
            if part.entries > 0 {
                line.insert(ledger, part);
            } else {
                empty.push(ledger);
            }
        }
        // The index goes on after the last entry, also if the owner before did not store it in the node.
        let last = line.last();
        if !last.entry.is_none() && measured != Some(last.ledger) {
            let found = task::next_index_at(context, last.ledger, last.entry).await.map_err(ledger_error)?;
            next_index = next_index.max(found.unwrap_or(0));
        }

        let config = options.config.unwrap_or_else(|| Arc::clone(&context.config));
        let appender = match terminated {
            Some(_) => None,
            None => {
                let created = task::create_ledger(context, config.quorums, custom_metadata(&config, name, None)).await;
                Some(created.map_err(ledger_error)?)
            }
        };
        let mut opened = ManagedLedger {
            name: name.into(),
            owner: options.owner,
            config,
            budget: Arc::clone(&context.cache),
            line,
            properties: info.properties.into(),
            terminated,
            unknown: unknown.into(),
            info_version: 0,
            info_put: None,
            ordered_trims: OnDemand::default(),
            writing: Writing::Terminated,
            created_ms,
            ledger_created_ms: options.now.unix_ms,
            opened_unix_ms: options.now.unix_ms,
            adding: VecDeque::new(),
            queued: OnDemand::default(),
            sent_index: next_index,
            confirmed_index: next_index,
            cursors: FewMap::default(),
            last_cursor: 0,
            cursor_ledgers: OnDemand::default(),
            cache: EntryCache::default(),
            counts: ReadCounts::default(),
            reads: OnDemand::default(),
            readers: FewMap::default(),
            searches: OnDemand::default(),
            terminating: OnDemand::default(),
            closing: None,
            failed_recoveries: Repeated::default(),
            failed_ledgers: Repeated::default(),
            failed_puts: Repeated::default(),
        };
        if let Some(appender) = &appender {
            opened.line.insert(appender.ledger(), Part::default());
        }
        // Also for a terminated one: the version tells an owner before us that it is over.
        let value = opened.value_of(&opened.info_of(&opened.line, terminated));
        match task::put(&*context.metadata, &path, value, version).await {
            Ok(stat) => opened.info_version = stat.version,
            Err(source) => {
                // A new ledger that the node may name must stay.
                if source.is_bad_version()
                    && let Some(appender) = &appender
                {
                    remove(context, appender.ledger()).await;
                    return Err(OpenError::Contended { name: name.to_owned() });
                }
                return Err(metadata_error(source));
            }
        }
        for ledger in empty {
            remove(context, ledger).await;
        }
        if let Some(appender) = appender {
            opened.writing = Writing::Open { appender, opened_ms: options.now.monotonic_ms, roll: Roll::NotDue };
        }
        opened.load_cursors(context).await?;
        Ok(opened)
    }

    async fn load_cursors(&mut self, context: &Context) -> Result<(), OpenError> {
        let path = self.path();
        let children = context.metadata.children(&path).await.map_err(|source| OpenError::Metadata { path, source })?;
        for children in children.chunks(AT_ONCE) {
            // None is given up half-way: its write might land after that of the next attempt.
            for loaded in join_all(children.iter().map(|child| self.load_cursor(context, child))).await {
                let Some(cursor) = loaded? else { continue };
                self.last_cursor += 1;
                self.cursors.insert(CursorId(self.last_cursor), cursors::Slot::new(cursor, cursors::Phase::Live));
            }
        }
        Ok(())
    }

    /// Its node gets a new version before it is believed: an owner before us, who may still run and not know that it is over, can no
    /// longer change it. Its next attempt fences it, and not us. `None`: it was deleted meanwhile.
    async fn load_cursor(&self, context: &Context, child: &str) -> Result<Option<Cursor>, OpenError> {
        let metadata_error = |path: &str, source| OpenError::Metadata { path: path.to_owned(), source };
        let path = format!("{}/{child}", self.path());
        let Some(node) = context.metadata.get(&path).await.map_err(|source| metadata_error(&path, source))? else {
            return Ok(None);
        };
        let info = decode_node::<ManagedCursorInfo>(&node.value)
            .map_err(|source| OpenError::Format { path: path.clone(), source })?;
        let unknown = MANAGED_CURSOR_INFO.unknown(&node.value);
        let put = context.metadata.put(&path, node.value, Expected::Version(node.stat.version)).await;
        let version = match put {
            Ok(stat) => stat.version,
            Err(error) if error.is_bad_version() || error.is_not_found() => {
                return Err(OpenError::Contended { name: self.name.to_string() });
            }
            Err(source) => return Err(metadata_error(&path, source)),
        };
        let mut store = Store::new(&info, unknown, version);
        let acks = match store.in_info {
            None => acks_of_info(&info, &self.line),
            Some(ledger) => match replay(context, ledger, &self.line).await {
                Ok(Some((replay, damage))) => {
                    if let Some(error) = damage {
                        tracing::error!(managed_ledger = %self.name, cursor = %child, %ledger, error = %Chain(&error),
                                "part of a cursor's ledger is lost: messages that were acknowledged last are repeated, and if the cursor was \
                                 moved back last, that has to be done again");
                    }
                    let (acks, attached) = replay.finish();
                    store.set_attached(attached);
                    acks
                }
                // Nothing was ever written there: the node has the position.
                Ok(None) => acks_of_info(&info, &self.line),
                Err(ReplayError::Gone(error) | ReplayError::Damaged(error)) => {
                    tracing::error!(managed_ledger = %self.name, cursor = %child, %ledger, error = %Chain(&error),
                            "cursor ledger is unreadable: falling back to the position in the node, messages will be repeated");
                    acks_of_info(&info, &self.line)
                }
                Err(ReplayError::Later(source)) => {
                    return Err(OpenError::Ledger { name: self.name.to_string(), source });
                }
            },
        };
        let name = decode_form(child).map_or_else(|| child.to_owned(), Cow::into_owned);
        Ok(Some(Cursor::new(name, acks, Some(store))))
    }

    /// What is stored of a managed ledger, open or not; `None` if there is none.
    pub async fn stored(store: &dyn MetadataStore, name: &str) -> Result<Option<StoredManagedLedger>, OpenError> {
        let path = path_of(name);
        let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
        let Some(node) = store.get(&path).await.map_err(metadata_error)? else { return Ok(None) };
        let info = decode_node::<ManagedLedgerInfo>(&node.value)
            .map_err(|source| OpenError::Format { path: path.clone(), source })?;
        let mut cursors = Vec::new();
        for child in store.children(&path).await.map_err(metadata_error)? {
            let path = format!("{path}/{child}");
            let node = store.get(&path).await.map_err(|source| OpenError::Metadata { path: path.clone(), source })?;
            // Deleted meanwhile.
            let Some(node) = node else { continue };
            let info = decode_node::<ManagedCursorInfo>(&node.value)
                .map_err(|source| OpenError::Format { path: path.clone(), source })?;
            let name = decode_form(&child).map_or_else(|| child.clone(), Cow::into_owned);
            cursors.push(StoredCursor { name, stat: node.stat, info });
        }
        Ok(Some(StoredManagedLedger { stat: node.stat, info, cursors }))
    }

    /// Deletes a managed ledger that nobody has open: cursors, node, then all ledgers. No error if there is none.
    ///
    /// What fails half-way is either still named by the node (call it again) or garbage without a name.
    pub async fn delete(context: &Context, name: &str) -> Result<(), OpenError> {
        Self::delete_from(context, name, None).await
    }

    /// The same after it was closed at this [`ManagedLedger::version`]: [`OpenError::Contended`], and nothing is deleted, if somebody
    /// else has had it open since. An owner who does not know yet that it is over must not delete what the next one serves.
    pub async fn delete_closed(context: &Context, name: &str, version: i64) -> Result<(), OpenError> {
        Self::delete_from(context, name, Some(version)).await
    }

    async fn delete_from(context: &Context, name: &str, closed_at: Option<i64>) -> Result<(), OpenError> {
        let path = path_of(name);
        let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
        let contended = || OpenError::Contended { name: name.to_owned() };
        let Some(mut node) = context.metadata.get(&path).await.map_err(metadata_error)? else { return Ok(()) };
        let found = node.stat.version;
        if closed_at.is_some_and(|version| version != found) {
            return Err(contended());
        }
        let info = decode_node::<ManagedLedgerInfo>(&node.value)
            .map_err(|source| OpenError::Format { path: path.clone(), source })?;
        // What lies in tiered storage would stay there for ever.
        if let Some(ledger) = offloaded(&info) {
            return Err(OpenError::Offloaded { name: name.to_owned(), ledger });
        }
        // Whoever opens it at the same time fails here or there, before any of its cursors goes.
        node.stat = match context.metadata.put(&path, node.value.clone(), Expected::Version(found)).await {
            Err(error) if error.is_bad_version() => return Err(contended()),
            claimed => claimed.map_err(metadata_error)?,
        };
        for child in context.metadata.children(&path).await.map_err(metadata_error)? {
            let child = format!("{path}/{child}");
            let node = context.metadata.get(&child).await.map_err(metadata_error)?;
            context.metadata.delete_recursive(&child).await.map_err(metadata_error)?;
            let cursor = node.and_then(|node| decode_node::<ManagedCursorInfo>(&node.value).ok());
            if let Some(cursor) = cursor.filter(|cursor| cursor.cursors_ledger_id >= 0) {
                remove(context, LedgerId(cursor.cursors_ledger_id)).await;
            }
        }
        match context.metadata.delete(&path, Expected::Version(node.stat.version)).await {
            Err(error) if error.is_bad_version() => return Err(contended()),
            Err(error) if !error.is_not_found() => return Err(metadata_error(error)),
            _ => {}
        }
        for ledgers in info.ledger_info.chunks(AT_ONCE) {
            join_all(ledgers.iter().map(|ledger| remove(context, LedgerId(ledger.ledger_id)))).await;
        }
        Ok(())
    }
}

enum ReplayError {
    /// The ledger is not there or not understood: it never will be.
    Gone(LedgerError),
    /// That is so for one of its entries.
    Damaged(LedgerError),
    Later(LedgerError),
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
            _ if effect::lost(&error).is_some() => ReplayError::Damaged(error),
            _ => ReplayError::Later(error),
        }
    }
}

/// Fences a cursor ledger and reads back to its last complete snapshot. Entries that are damaged are left out, and the error of one of
/// them is returned, too: what they acknowledge then is not acknowledged.
async fn replay<'a>(
    context: &Context,
    ledger: LedgerId,
    line: &'a Line,
) -> Result<Option<(Replay<'a>, Option<LedgerError>)>, ReplayError> {
    let mut end = context.ledgers.open_recover(ledger).await?.last_confirmed;
    let mut damage = None;
    let last = loop {
        if end.is_none() {
            return damage.map_or(Ok(None), |error| Err(ReplayError::Gone(error)));
        }
        match task::read(context, ledger, end, end, 0).await.map_err(ReplayError::from) {
            Err(ReplayError::Damaged(error)) => {
                damage = Some(error);
                end = end.previous();
            }
            read => break read?,
        }
    };
    let Some(mut replay) = last.first().and_then(|last| Replay::new(end.0, &last.data, line).ok()) else {
        return Ok(None);
    };
    let mut next = replay.begins_at;
    while next < end.0 {
        let read = task::read(context, ledger, EntryId(next), EntryId(end.0 - 1), REPLAY_BYTES).await;
        let entries = match read.map_err(ReplayError::from) {
            Err(ReplayError::Damaged(error)) => {
                damage = Some(error);
                Vec::new()
            }
            read => read?,
        };
        for entry in &entries {
            // An entry of another version that is not understood holds acknowledgements that are repeated, no more.
            if let Ok(info) = PositionInfo::decode(&entry.data[..]) {
                replay.add(&info);
            }
        }
        next += entries.len().max(1) as i64;
    }
    Ok(Some((replay, damage)))
}

const REPLAY_BYTES: usize = 1 << 20;

async fn remove(context: &Context, ledger: LedgerId) {
    if let Err(error) = context.ledgers.delete(ledger).await {
        tracing::warn!(%ledger, %error, "cannot delete ledger; it stays as garbage");
    }
}
