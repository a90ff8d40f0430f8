//! The ledger that holds the *remainder* of a *thinned* ledger: the few entries that are still wanted.
//!
//! A thinned ledger is deleted from its bookies but stays listed, so its remaining entries keep their positions and
//! their order. The others no longer exist. `managed_ledger::carrying` decides when a ledger is thinned.
//!
//! | Entry | Payload |
//! |---|---|
//! | 0 | the [label](bookkeeper_proto::label), and then a protobuf header with the version and the ids of the entries |
//! | each later one | the id in the thinned ledger (4 bytes, big-endian), and then that entry unchanged |

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::label::{Label, LabelPosition, LedgerKind};
use bookkeeper_proto::{EntryId, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use cluster_version::Feature;
use futures_util::future::join_all;
use ledger::{AbandonOnDrop, ErrorChain, LedgerError, OpenLedger, WriteError, reserve};
use prost::Message;

use crate::effect::{self, ReadError};
use crate::entry::Entry;
use crate::find::first_marker;
use crate::formats::{LedgerInfo, RemainderInfo};
use crate::position::Position;
use crate::source::LedgerLocations;
use crate::task::{self, Context};

/// The `component` in the custom metadata of a remainder's ledger. Other brokers leave such a ledger alone.
pub const COMPONENT: &str = "hulse-remainder";

const VERSION: u32 = 1;

/// The most entries of one remainder, which keeps its header within one entry.
pub(crate) const MAX_ENTRIES: u64 = 1 << 19;

/// The size of one read, and of the adds that are in flight, while a remainder is copied.
const WINDOW_BYTES: usize = 1 << 20;

/// Wanted entries with at most this many bytes between them are fetched in one read.
const MAX_GAP_BYTES: u64 = 64 << 10;

/// Number of headers that are read concurrently.
const CONCURRENCY: usize = 32;

/// Where the remaining entries of a thinned ledger are.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Remainder {
    pub ledger: LedgerId,
    pub entries: u64,
    /// `None` if it has not been read or is lost. All entries of the thinned ledger then seem to exist.
    pub header: Option<Header>,
}

/// What the first entry of a remainder's ledger says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub thinned: LedgerId,
    /// The ledger from which the entries were copied: the thinned one, or its previous remainder.
    pub replaces: LedgerId,
    /// The ids of the entries in the thinned ledger. They ascend, and there is at least one.
    pub ids: Box<[u32]>,
}

/// The remainders of a list of ledgers, by the ids of their own ledgers.
pub(crate) type Remainders = BTreeMap<LedgerId, Arc<Remainder>>;

/// The task that writes a remainder.
#[derive(Debug)]
pub(crate) struct CopyWork {
    pub locations: LedgerLocations,
    pub header: Header,
    /// The estimated size of an entry.
    pub entry_bytes: u64,
    /// See [`Label::created_ms`].
    pub created_ms: u64,
    /// The last entry of the thinned ledger, if that may have the marker of a transaction.
    pub markers_through: Option<Position>,
}

/// A complete and closed remainder that no node names yet.
pub(crate) struct Copied {
    pub remainder: Arc<Remainder>,
    pub bytes: u64,
    pub cleanup: AbandonOnDrop,
}

/// Why no remainder was written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("the ledger has the marker of a transaction")]
    Marker,
    #[error("a broker of this cluster could not read the remainder")]
    OlderBroker,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("cannot write the remainder")]
    Write(#[from] WriteError),
}

#[derive(Clone, PartialEq, Message)]
struct StoredHeader {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(int64, tag = "2")]
    thinned: i64,
    #[prost(int64, tag = "3")]
    replaces: i64,
    /// For each entry, the number of ids that are left out before it.
    #[prost(uint32, repeated, tag = "4")]
    skipped: Vec<u32>,
}

/// Whether a ledger with this metadata was created for a remainder.
#[must_use]
pub fn is_remainder(metadata: &LedgerMetadata) -> bool {
    metadata.custom_text("component") == Some(COMPONENT)
}

impl LedgerInfo {
    /// Returns the ledger on bookies that has this one's entries, unless they are only in tiered storage.
    #[must_use]
    pub fn stored_in(&self) -> i64 {
        self.remainder.map_or(self.ledger_id, |remainder| remainder.ledger_id)
    }
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut next = 0;
        let skipped = self.ids.iter().map(|id| id - std::mem::replace(&mut next, id + 1)).collect();
        StoredHeader { version: VERSION, thinned: self.thinned.0, replaces: self.replaces.0, skipped }.encode_to_vec()
    }

    /// Returns `None` if the payload is malformed or has another version.
    pub(crate) fn decode(payload: &[u8]) -> Option<Header> {
        let stored = StoredHeader::decode(payload).ok().filter(|stored| stored.version == VERSION)?;
        let (mut ids, mut next) = (Vec::with_capacity(stored.skipped.len()), 0u32);
        for skipped in stored.skipped {
            next = next.checked_add(skipped)?.checked_add(1)?;
            ids.push(next - 1);
        }
        let (thinned, replaces) = (LedgerId(stored.thinned), LedgerId(stored.replaces));
        (!ids.is_empty()).then(|| Header { thinned, replaces, ids: ids.into() })
    }

    async fn read(context: &Context, ledger: LedgerId) -> Result<Option<Header>, LedgerError> {
        let first = task::read(context, ledger, EntryId(0), EntryId(0), 0).await?;
        Ok(first.first().and_then(|entry| Header::decode(&entry.data)))
    }

    /// Returns the id that follows the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.ids.last().map_or(0, |last| u64::from(*last) + 1)
    }
}

impl Remainder {
    pub(crate) fn unread(info: RemainderInfo) -> Remainder {
        Remainder { ledger: LedgerId(info.ledger_id), entries: info.entries, header: None }
    }

    pub(crate) fn to_info(&self) -> RemainderInfo {
        RemainderInfo { ledger_id: self.ledger.0, entries: self.entries }
    }

    /// Reads a prefix of those of the entries `first..=last` of the thinned ledger that remain, which may be none.
    pub(crate) async fn read(
        &self,
        context: &Context,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let ledger = self.ledger;
        let failed = |source| ReadError::Ledger { ledger, source };
        let read_now = if self.header.is_none() { Header::read(context, ledger).await.map_err(failed)? } else { None };
        let header = self.header.as_ref().or(read_now.as_ref()).ok_or(ReadError::Nothing { ledger })?;
        let start = header.ids.partition_point(|id| i64::from(*id) < first.0);
        let end = header.ids.partition_point(|id| i64::from(*id) <= last.0);
        if start >= end {
            return Ok(Vec::new());
        }
        let stored = context.ledgers.read(ledger, EntryId(start as i64 + 1), EntryId(end as i64), max_bytes).await;
        let mut entries = Vec::new();
        for (view, id) in stored.map_err(failed)?.into_iter().zip(&header.ids[start..end]) {
            let payload = view.payload();
            if !payload.starts_with(&id.to_be_bytes()) {
                return Err(ReadError::Nothing { ledger });
            }
            entries.push(Entry::new(Position::new(header.thinned.0, (*id).into()), payload.slice(size_of::<u32>()..)));
        }
        Ok(entries)
    }
}

/// Reads the headers of these remainders, except of those that are `known`. One that is lost stays without a header, so
/// that the rest of its topic can be used.
pub(crate) async fn load(
    context: &Context,
    listed: Vec<RemainderInfo>,
    known: &Remainders,
) -> Result<Remainders, LedgerError> {
    let mut loaded = Remainders::new();
    for listed in listed.chunks(CONCURRENCY) {
        let mut reads = Vec::new();
        for info in listed {
            reads.push(load_one(context, *info, known));
        }
        for remainder in join_all(reads).await {
            let remainder = remainder?;
            loaded.insert(remainder.ledger, remainder);
        }
    }
    Ok(loaded)
}

async fn load_one(context: &Context, info: RemainderInfo, known: &Remainders) -> Result<Arc<Remainder>, LedgerError> {
    let unread = Remainder::unread(info);
    if let Some(known) = known.get(&unread.ledger).filter(|known| known.header.is_some()) {
        return Ok(known.clone());
    }
    let header = match Header::read(context, unread.ledger).await {
        Err(error) if effect::lost(&error).is_some() => None,
        read => read?,
    };
    Ok(Arc::new(Remainder { header: header.filter(|header| header.ids.len() as u64 == info.entries), ..unread }))
}

/// Returns what a managed ledger would list for the remainder in `ledger`, or `None` if that was never completed.
pub(crate) async fn examine(context: &Context, ledger: LedgerId) -> Result<Option<LedgerInfo>, LedgerError> {
    // A remainder is closed before a node names it.
    let state = context.ledgers.metadata(ledger).await?.map(|metadata| metadata.state);
    let Some(LedgerState::Closed { last_entry: EntryId(entries @ 1..), length }) = state else { return Ok(None) };
    let header = Header::read(context, ledger).await?.filter(|header| header.ids.len() as i64 == entries);
    Ok(header.map(|header| LedgerInfo {
        ledger_id: header.thinned.0,
        entries: Some(header.end() as i64),
        size: Some(length as i64),
        remainder: Some(RemainderInfo { ledger_id: ledger.0, entries: entries as u64 }),
        ..LedgerInfo::default()
    }))
}

impl CopyWork {
    pub(crate) async fn run(self, context: &Context) -> Result<Copied, CopyError> {
        if !context.ledgers.compatibility().allows_own_format(Feature::Remainders) {
            return Err(CopyError::OlderBroker);
        }
        if let Some(last) = self.markers_through
            && first_marker(context, &self.locations, last).await?.is_some()
        {
            return Err(CopyError::Marker);
        }
        let ledger = context.ledgers.allocate_id().await.map_err(WriteError::from)?;
        let cleanup = AbandonOnDrop::new(&context.ledgers, ledger);
        let created = context.ledgers.write_with(ledger, self.locations.config.quorums, context.digest, self.custom());
        let mut output = created.await.map_err(WriteError::from)?;
        let copied = self.copy(context, &mut output).await;
        // If an add has failed, the close says why.
        let last = output.close().await?;
        let (bytes, entries) = (copied?, self.header.ids.len() as u64);
        assert_eq!(last.0 as u64, entries, "remainder {ledger} is closed without all its entries");
        Ok(Copied { remainder: Arc::new(Remainder { ledger, entries, header: Some(self.header) }), bytes, cleanup })
    }

    /// Adds the header and the entries, and returns their size. It stops early if the ledger takes no more.
    async fn copy(&self, context: &Context, output: &mut OpenLedger<'_>) -> Result<u64, ReadError> {
        let Header { thinned, ids, .. } = &self.header;
        let (mut batch, mut rest) = (vec![[output.label(self.label()), self.header.encode()].concat()], &ids[..]);
        let (max_gap, mut bytes) = (MAX_GAP_BYTES / self.entry_bytes.max(1) + 1, 0);
        loop {
            for payload in batch.drain(..) {
                bytes += payload.len() as u64;
                if bytes > reserve::MAX_COPY_BYTES {
                    output.leave_reserve();
                }
                if output.add(payload.into()).is_err() {
                    return Ok(bytes);
                }
            }
            let near = &rest[..rest.len().min(WINDOW_BYTES / self.entry_bytes.max(1) as usize + 1)];
            let Some(run) = near.chunk_by(|a, b| u64::from(b - a) <= max_gap).next() else { return Ok(bytes) };
            let (first, last) = (EntryId(run[0].into()), EntryId(run[run.len() - 1].into()));
            for entry in self.locations.read(context, *thinned, first, last, WINDOW_BYTES).await? {
                if let Some((id, later)) =
                    rest.split_first().filter(|(id, _)| i64::from(**id) == entry.position.entry.0)
                {
                    batch.push([&id.to_be_bytes()[..], &entry.data].concat());
                    rest = later;
                }
            }
            if batch.is_empty() {
                return Err(ReadError::Nothing { ledger: *thinned });
            }
            while output.pending() > 0 {
                output.progress().await;
            }
        }
    }

    fn label(&self) -> Label {
        let Header { thinned, replaces, ids } = &self.header;
        Label {
            created_ms: self.created_ms,
            after: Some(LabelPosition { ledger: thinned.0, entry: self.header.end() as i64 - 1 }),
            replaces: Some(replaces.0),
            remaining_entries: ids.len() as u64,
            ..Label::new(LedgerKind::Remainder, &self.locations.name)
        }
    }

    fn custom(&self) -> Vec<(String, Bytes)> {
        let LedgerLocations { name, config, .. } = &self.locations;
        let fields = [("application", "pulsar"), ("component", COMPONENT), ("pulsar/managed-ledger", &**name)];
        let fields = fields.map(|(key, value)| (key.to_owned(), Bytes::copy_from_slice(value.as_bytes())));
        let groups = config.groups.iter().map(|groups| groups.to_custom_metadata());
        let is_small = self.entry_bytes * self.header.ids.len() as u64 <= reserve::MAX_COPY_BYTES;
        fields.into_iter().chain(groups).chain(is_small.then(reserve::request)).collect()
    }
}

impl std::fmt::Debug for Copied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Copied").field("ledger", &self.remainder.ledger).finish_non_exhaustive()
    }
}

/// Logs the remainders whose headers could not be loaded.
pub(crate) fn report_lost(name: &str, remainders: &Remainders) {
    for Remainder { ledger, .. } in remainders.values().map(Arc::as_ref).filter(|one| one.header.is_none()) {
        tracing::error!(managed_ledger = name, %ledger, "the first entry of a remainder is lost, or is from a newer version; subscriptions stop before its messages");
    }
}

/// Deletes what the newest remainder replaces, which its owner may not have lived to do.
pub(crate) async fn delete_replaced(context: &Context, remainders: &Remainders) {
    let Some(header) = remainders.values().next_back().and_then(|newest| newest.header.as_ref()) else { return };
    match context.ledgers.metadata(header.replaces).await {
        Ok(Some(_)) => task::remove(context, header.replaces).await,
        Ok(None) => {}
        Err(error) => {
            tracing::debug!(ledger = %header.replaces, error = %ErrorChain(&error), "cannot look for a replaced ledger")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_header() {
        let golden = b"\x08\x01\x10\x07\x18\x09\x22\x04\x00\x00\xaa\x02";
        let header = Header { thinned: LedgerId(7), replaces: LedgerId(9), ids: [0, 1, 300].into() };
        assert_eq!(header.encode(), golden);
        assert_eq!(Header::decode(golden), Some(header));
        let (newer, empty, overflowing) =
            (b"\x08\x02\x22\x01\x00", b"\x08\x01", b"\x08\x01\x22\x05\xff\xff\xff\xff\x0f");
        for refused in [&newer[..], empty, overflowing, &golden[..golden.len() - 1]] {
            assert_eq!(Header::decode(refused), None, "{refused:?}");
        }
    }
}
