//! What is stored about a managed ledger, read without opening it: its indexes, its backlogs, and when its retention or
//! TTL can be due. Nothing here writes or fences, so an owner is not disturbed.
//!
//! [`UnloadedLog::indexes`] is what an opening would find, or nothing. The other figures permit nothing: where the stored
//! state leaves a doubt, times are too early, and counts include what a recovery may still drop.

use std::borrow::Cow;
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, LedgerState, LedgersRoot};
use ledger::{END_UNKNOWN, LedgerError};
use prost::Message as _;
use pulsar_proto::topic_name::decode_form;

use crate::acks::Acks;
use crate::config::ManagedLedgerConfig;
use crate::cursor_ledger::{Replay, acks_of_info};
use crate::entry::Entry;
use crate::expired::{EXPIRED, Expired};
use crate::formats::{KeyValue, LongProperty, ManagedCursorInfo, PositionInfo};
use crate::leader_epoch::OffsetHistory;
use crate::ledger_list::{LedgerIter, LedgerList, LedgerSummary};
use crate::managed_ledger::upkeep::{after, next_trim_ms};
use crate::next_index::{
    SKIPPED, before_skipped, had_single_copy_before, has_offsets, parse_skipped, was_settled_before,
};
use crate::offload::WRITTEN_BY;
use crate::remainder::{self, Remainder, Remainders};
use crate::source::LedgerLocations;
use crate::stored_list::path_of;
use crate::{
    Context, FirstIndex, LedgerStats, LogSnapshot, ManagedLedger, NEXT_INDEX, OpenError, Position, SHADOW_SOURCE,
    StoredManagedLedger, effect, is_settled, last_ledger, task,
};

/// The limits of one read from a ledger.
const READ_BYTES: usize = 1 << 20;
const READ_ENTRIES: i64 = 256;

/// Pulsar's property for the index of the last message.
const PULSAR_LAST_INDEX: &str = "index";

/// What to do if the bookies do not tell the LAC of an open ledger.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutLac {
    /// The entries that can be read count, which may be too few.
    Estimate,
    Fail,
}

/// The acknowledgements and the properties of a cursor.
type CursorState = (Acks, Vec<LongProperty>);

/// The ledgers and cursors of a managed ledger, as read without opening it.
pub struct UnloadedLog {
    name: Arc<str>,
    ledgers: LedgerList,
    /// The ledgers whose writer has not closed them. Each counts with one entry until [`Self::measure`].
    unclosed: Vec<LedgerId>,
    /// A recovery has closed a ledger without knowing its end.
    is_end_unknown: bool,
    /// The ledgers whose entries an opening suspects of having had a single copy.
    suspects: [Option<LedgerId>; 2],
    /// The highest ledger id of a log that is [settled](is_settled).
    settled: Option<LedgerId>,
    /// When the node was written last, in Unix milliseconds. No entry of a ledger that it lists as open is much older.
    written_ms: u64,
    is_terminated: bool,
    properties: Vec<KeyValue>,
    /// See [`has_offsets`].
    pub has_offsets: bool,
    pub cursors: Vec<UnloadedCursor>,
}

/// A durable cursor of an [`UnloadedLog`].
pub struct UnloadedCursor {
    pub name: String,
    /// The position in its node. If the cursor has a ledger, that may have a later one.
    pub mark_delete: Position,
    node: ManagedCursorInfo,
}

/// What a cursor of an [`UnloadedLog`] has not acknowledged.
pub struct UnloadedBacklog {
    pub mark_delete: Position,
    pub entries: u64,
    /// When the first of them was stored, in Unix milliseconds. If it is not readable on the bookies or has no timestamp,
    /// this is when its ledger was closed.
    pub since_ms: u64,
}

/// The indexes of an [`UnloadedLog`].
pub struct UnloadedIndexes {
    /// `None` if the first entry is unreadable or in tiered storage.
    pub first: Option<FirstIndex>,
    /// The index after the last message. Values that were skipped count only once a message follows.
    pub end: u64,
}

impl UnloadedCursor {
    /// Returns its properties, unless its ledger may have later ones.
    #[must_use]
    pub fn properties(&self) -> Option<&[LongProperty]> {
        (!self.has_ledger()).then_some(&self.node.properties)
    }

    fn has_ledger(&self) -> bool {
        self.node.cursors_ledger_id >= 0
    }
}

impl UnloadedLog {
    /// Returns the names of the cursors of a managed ledger, with one read of the metadata store.
    ///
    /// # Errors
    /// The metadata store cannot be read.
    pub async fn cursor_names(context: &Context, name: &str) -> Result<Vec<String>, OpenError> {
        let path = path_of(name);
        let children = context.metadata.children(&path).await.map_err(|source| OpenError::Metadata { path, source })?;
        Ok(children.iter().map(|child| decode_form(child).map_or_else(|| child.clone(), Cow::into_owned)).collect())
    }

    /// Reads only the metadata store. Returns `None` if there is no such managed ledger, or if it borrows its ledgers.
    ///
    /// # Errors
    /// The metadata store cannot be read.
    pub async fn read(context: &Context, name: &str) -> Result<Option<Self>, OpenError> {
        let Some(StoredManagedLedger { stat, info, cursors }) = ManagedLedger::stored(&*context.metadata, name).await?
        else {
            return Ok(None);
        };
        if info.properties.iter().any(|property| property.key == SHADOW_SOURCE) {
            return Ok(None);
        }
        let cursors = cursors.into_iter().map(|cursor| UnloadedCursor {
            name: cursor.name,
            mark_delete: Position::new(
                cursor.info.mark_delete_ledger_id.unwrap_or(-1),
                cursor.info.mark_delete_entry_id.unwrap_or(-1),
            ),
            node: cursor.info,
        });
        // Users could set the last ledger on a new topic.
        let last_used =
            last_ledger(&info).filter(|_| info.properties.iter().any(|property| property.key == NEXT_INDEX));
        let mut log = Self {
            name: name.into(),
            ledgers: LedgerList::default(),
            unclosed: Vec::new(),
            is_end_unknown: false,
            suspects: [None, info.ledger_info.last().map(|newest| LedgerId(newest.ledger_id))],
            settled: last_used.filter(|_| is_settled(&info)),
            written_ms: stat.modified_ms,
            is_terminated: info.terminated_position.is_some(),
            has_offsets: has_offsets(&info),
            properties: info.properties,
            cursors: cursors.collect(),
        };
        last_used.into_iter().for_each(|ledger| log.ledgers.note_used(ledger));
        for listed in info.ledger_info {
            let ledger = LedgerId(listed.ledger_id);
            let closed_ms = listed.timestamp.filter(|ms| *ms > 0 && listed.entries.is_some()).map(|ms| ms as u64);
            let (entries, bytes) = match closed_ms {
                Some(_) => (listed.entries.unwrap_or(0) as u64, listed.size.unwrap_or(0) as u64),
                None => log.read_size(context, ledger).await?,
            };
            let offload_context = listed.offload_context.map(Arc::new);
            let remainder = listed.remainder.map(|info| Arc::new(Remainder::unread(info)));
            log.ledgers.insert(ledger, LedgerSummary { entries, bytes, closed_ms, offload_context, remainder });
        }
        Ok(Some(log))
    }

    /// Returns the entries and the bytes of a ledger that the node lists as open.
    async fn read_size(&mut self, context: &Context, ledger: LedgerId) -> Result<(u64, u64), OpenError> {
        self.suspects[0].get_or_insert(ledger);
        let found = context.ledgers.metadata(ledger).await.map_err(|source| self.failure(source))?;
        let Some(metadata) = found else {
            self.is_end_unknown = true;
            return Ok((0, 0));
        };
        self.is_end_unknown |= metadata.custom_text(END_UNKNOWN).is_some();
        Ok(match metadata.state {
            LedgerState::Closed { last_entry, length } => ((last_entry.0 + 1) as u64, length),
            LedgerState::Open | LedgerState::InRecovery => {
                self.unclosed.push(ledger);
                (1, 0)
            }
        })
    }

    /// Asks the bookies how far the ledgers of a crashed writer go, and which entries the thinned ones have.
    ///
    /// # Errors
    /// The bookies of such a ledger cannot be read.
    pub async fn measure(&mut self, context: &Context) -> Result<(), OpenError> {
        for ledger in self.unclosed.clone() {
            let size = written_size(context, ledger, WithoutLac::Estimate).await;
            let (entries, bytes) = size.map_err(|source| self.failure(source))?;
            self.ledgers.insert(ledger, LedgerSummary { entries, bytes, ..LedgerSummary::default() });
        }
        let listed = |(ledger, part): (LedgerId, &LedgerSummary)| Some((ledger, part.remainder.as_ref()?.to_info()));
        let (thinned, listed): (Vec<_>, Vec<_>) = self.ledgers.iter().filter_map(listed).unzip();
        let loaded =
            remainder::load(context, listed, &Remainders::new()).await.map_err(|source| self.failure(source))?;
        for ledger in thinned {
            let part = self.ledgers.get(ledger).cloned().unwrap_or_default();
            let remainder = loaded.get(&part.stored_in(ledger)).cloned();
            self.ledgers.insert(ledger, LedgerSummary { remainder, ..part });
        }
        Ok(())
    }

    #[must_use]
    pub fn property(&self, key: &str) -> Option<&str> {
        self.properties.iter().find(|property| property.key == key).map(|property| property.value.as_str())
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.ledgers.bytes()
    }

    #[must_use]
    pub fn ledgers(&self) -> LedgerIter<'_> {
        self.ledgers.stats()
    }

    /// When the node was written last, in Unix milliseconds. A ledger that it lists as open is closed later than that.
    #[must_use]
    pub fn written_ms(&self) -> u64 {
        self.written_ms
    }

    #[must_use]
    pub fn expired(&self) -> Option<Expired> {
        self.property(EXPIRED).and_then(Expired::parse)
    }

    #[must_use]
    pub fn history(&self) -> OffsetHistory {
        OffsetHistory::of_properties(|key| self.property(key))
    }

    /// Works like [`ManagedLedger::before_skipped`].
    #[must_use]
    pub fn before_skipped(&self, index: u64) -> u64 {
        before_skipped(&parse_skipped(self.property(SKIPPED).unwrap_or_default()), index)
    }

    #[must_use]
    pub fn entries_after(&self, position: Position) -> u64 {
        self.ledgers.count(position, self.ledgers.last())
    }

    /// Returns when retention can have work, in Unix milliseconds. Closing the last ledger counts as such, because its
    /// retention time begins only then.
    #[must_use]
    pub fn next_trim_ms(&self, config: &ManagedLedgerConfig) -> Option<u64> {
        let known = self.cursors.iter().filter(|cursor| !cursor.has_ledger());
        let slowest = known.map(|cursor| cursor.mark_delete).min();
        let stays = self.is_terminated && self.ledgers.len() == 1;
        next_trim_ms(&self.ledgers, config, slowest, Some(after(self.written_ms, config.max_rollover_time)))
            .filter(|_| !stays)
    }

    /// Returns the time from which a TTL counts for the oldest ledger with entries after `position`, in Unix milliseconds.
    #[must_use]
    pub fn backlog_since_ms(&self, position: Position) -> Option<u64> {
        let first = self.ledgers.following(position);
        let part = self.ledgers.get(first.ledger).filter(|_| self.ledgers.contains(first))?;
        Some(part.closed_ms.unwrap_or(self.written_ms))
    }

    /// Counts the backlog of a cursor. To be called after [`Self::measure`]. Returns `None` if there is no backlog.
    ///
    /// # Errors
    /// The cursor's ledger cannot be read now.
    pub async fn backlog(
        &self,
        context: &Context,
        cursor: &UnloadedCursor,
    ) -> Result<Option<UnloadedBacklog>, OpenError> {
        let (acks, _) = self.state_of(context, cursor, WithoutLac::Estimate).await?;
        let Some(first) = acks.nth_unacked(1, &self.ledgers) else { return Ok(None) };
        let stored_ms = self.entry(context, first).await.and_then(|entry| entry.stored_ms());
        let closed_ms = self.ledgers.get(first.ledger).and_then(|part| part.closed_ms);
        Ok(Some(UnloadedBacklog {
            mark_delete: acks.mark_delete(),
            entries: self.entries_after(acks.mark_delete()).saturating_sub(acks.acked_entries()),
            since_ms: stored_ms.or(closed_ms).unwrap_or(self.written_ms),
        }))
    }

    /// Returns a cursor's numeric properties, also those that only its ledger has.
    ///
    /// # Errors
    /// The cursor's ledger cannot be read now.
    pub async fn cursor_properties(
        &self,
        context: &Context,
        cursor: &UnloadedCursor,
    ) -> Result<Vec<(String, i64)>, OpenError> {
        let (_, properties) = self.state_of(context, cursor, WithoutLac::Estimate).await?;
        Ok(properties.into_iter().map(|property| (property.name, property.value)).collect())
    }

    /// Returns a cursor's properties, and passes the entries after its mark-delete position to `visit`, in order.
    /// Ledgers that have left the bookies are skipped. Unlike the counts, this is no estimate.
    ///
    /// # Errors
    /// The cursor's ledger or an entry cannot be read.
    pub async fn read_backlog(
        &self,
        context: &Context,
        cursor: &UnloadedCursor,
        visit: &mut (dyn FnMut(&Entry) + Send),
    ) -> Result<Vec<LongProperty>, OpenError> {
        let (acks, properties) = self.state_of(context, cursor, WithoutLac::Fail).await?;
        let mark_delete = acks.mark_delete();
        let backlog = Vec::from_iter(self.ledgers().filter(|one| one.ledger >= mark_delete.ledger));
        for LedgerStats { ledger, mut entries, .. } in backlog {
            if self.unclosed.contains(&ledger) {
                entries =
                    written_size(context, ledger, WithoutLac::Fail).await.map_err(|source| self.failure(source))?.0;
            }
            let first = if ledger == mark_delete.ledger { mark_delete.entry.next() } else { EntryId(0) };
            let last = EntryId(entries as i64 - 1);
            let mut next = first;
            while next <= last {
                let read = match task::read(context, ledger, next, last, READ_BYTES).await {
                    Err(LedgerError::NotFound { .. }) if next == first => break,
                    read => read.map_err(|source| self.failure(source))?,
                };
                read.iter().for_each(&mut *visit);
                next = EntryId(next.0 + read.len() as i64);
            }
        }
        Ok(properties)
    }

    /// Returns the indexes that the log would have if it were opened now, or `None` if only an opening can tell.
    /// `config` has the quorums with which it would be opened.
    ///
    /// # Errors
    /// The metadata store cannot be read.
    pub async fn indexes(
        &self,
        context: &Context,
        config: &ManagedLedgerConfig,
    ) -> Result<Option<UnloadedIndexes>, OpenError> {
        if !self.unclosed.is_empty() || self.is_end_unknown || self.may_have_lost_entries(context, config).await? {
            return Ok(None);
        }
        let stored = self.property(NEXT_INDEX).and_then(|text| text.parse().ok());
        let Some(used) = self.index_after_last_entry(context).await else { return Ok(None) };
        let next_index = used.max(stored.unwrap_or(0));
        let end = self.before_skipped(next_index);
        // After a restore of the metadata, an opening corrects the skipped range.
        if used > end {
            return Ok(None);
        }
        let span = self.ledgers.span(Position::EARLIEST);
        let oldest = span.ledgers().next().and_then(|ledger| self.ledgers.get(ledger));
        let is_on_bookies = oldest.is_none_or(|part| part.offloaded().is_none());
        let snapshot = LogSnapshot {
            locations: self.locations(context),
            span,
            skipped: parse_skipped(self.property(SKIPPED).unwrap_or_default()),
            start: self.ledgers.start(),
            end: self.ledgers.last().next_entry(),
            next_index,
        };
        let first = if is_on_bookies { snapshot.first_index(context).await.ok() } else { None };
        Ok(Some(UnloadedIndexes { first, end }))
    }

    /// Whether an opening would begin a new leader epoch, because the only bookie of the last entries has crashed.
    async fn may_have_lost_entries(&self, context: &Context, config: &ManagedLedgerConfig) -> Result<bool, OpenError> {
        if !self.has_offsets || self.is_terminated || self.settled.is_none() && self.suspects == [None; 2] {
            return Ok(false);
        }
        for path in [LedgersRoot::default().lost_before(), LedgersRoot::default().crashed_before()] {
            let is_before = match self.settled {
                Some(last) => was_settled_before(context, path, last, config).await,
                None => had_single_copy_before(context, path, self.suspects).await,
            };
            if is_before.map_err(|source| self.failure(source))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns 0 where the node's index covers the last entry, and `None` if neither tells the index.
    async fn index_after_last_entry(&self, context: &Context) -> Option<u64> {
        if self.settled.is_some() {
            return Some(0);
        }
        let last = self.ledgers.last();
        let Some(part) = self.ledgers.get(last.ledger).filter(|part| part.entries > 0) else {
            return self.property(PULSAR_LAST_INDEX).is_none().then_some(0);
        };
        match part.offloaded() {
            Some(copy) => copy.driver_property(WRITTEN_BY).map(|_| 0),
            None if part.remainder.is_some() => Some(0),
            None => Some(self.entry(context, last).await?.indexes()?.end),
        }
    }

    /// Reads an entry, unless it is in tiered storage, whose settings come from policies that are not known here.
    async fn entry(&self, context: &Context, at: Position) -> Option<Entry> {
        self.ledgers.get(at.ledger).filter(|part| part.offloaded().is_none())?;
        self.locations(context).read(context, at.ledger, at.entry, at.entry, 0).await.ok()?.pop()
    }

    fn locations(&self, context: &Context) -> LedgerLocations {
        let thinned = self.ledgers.iter().filter_map(|(ledger, part)| Some((ledger, part.remainder.clone()?)));
        let (name, config) = (self.name.clone(), context.config.clone());
        LedgerLocations { name, config, offloaded: Vec::new(), thinned: thinned.collect() }
    }

    async fn state_of(
        &self,
        context: &Context,
        cursor: &UnloadedCursor,
        doubt: WithoutLac,
    ) -> Result<CursorState, OpenError> {
        let replayed = match self.replay(context, cursor, doubt).await {
            // An opening falls back to the node too.
            Err(error) if effect::lost(&error).is_some() => None,
            replayed => replayed.map_err(|source| self.failure(source))?,
        };
        Ok(replayed.unwrap_or_else(|| (acks_of_info(&cursor.node, &self.ledgers), cursor.node.properties.clone())))
    }

    /// Returns the state in the cursor's ledger, or `None` if its node has it.
    async fn replay(
        &self,
        context: &Context,
        cursor: &UnloadedCursor,
        doubt: WithoutLac,
    ) -> Result<Option<CursorState>, LedgerError> {
        let ledger = LedgerId(cursor.node.cursors_ledger_id);
        let count = if cursor.has_ledger() { written_size(context, ledger, doubt).await?.0 } else { 0 };
        let Some(last) = count.checked_sub(1).map(|last| EntryId(last as i64)) else { return Ok(None) };
        let read = task::read(context, ledger, last, last, 0).await?;
        let Ok(mut replay) = Replay::new(last.0, &read[0].data, &self.ledgers) else { return Ok(None) };
        let mut next = replay.begins_at;
        while next < last.0 {
            for entry in task::read(context, ledger, EntryId(next), last.previous(), READ_BYTES).await? {
                if let Ok(info) = PositionInfo::decode(&entry.data[..]) {
                    replay.add(&info);
                }
                next += 1;
            }
        }
        let (acks, extras) = replay.finish();
        Ok(Some((acks, extras.properties)))
    }

    fn failure(&self, source: LedgerError) -> OpenError {
        OpenError::ledger(&self.name, source)
    }
}

/// Returns the entries and the bytes that a ledger has on its bookies. The LAC of a crashed writer lacks its last
/// confirmed entries, so this reads on from there as a recovery would, but without fencing.
async fn written_size(context: &Context, ledger: LedgerId, doubt: WithoutLac) -> Result<(u64, u64), LedgerError> {
    let Some(metadata) = context.ledgers.metadata(ledger).await? else { return Ok((0, 0)) };
    if let LedgerState::Closed { last_entry, length } = metadata.state {
        return Ok(((last_entry.0 + 1) as u64, length));
    }
    // This fails if one bookie is down and the others know no LAC. They may still have entries.
    let confirmed = match context.ledgers.open_read_only(ledger).await {
        Ok(handle) => handle.last_confirmed,
        Err(_) if doubt == WithoutLac::Estimate => metadata.last_segment().first_entry.previous(),
        Err(error) => return Err(error),
    };
    let (mut next, mut size) = (confirmed.max(EntryId(0)), (0, 0));
    loop {
        match context.ledgers.read(ledger, next, EntryId(next.0 + READ_ENTRIES - 1), READ_BYTES).await {
            Ok(entries) => {
                let last = &entries.last().expect("a read returns at least one entry").header;
                next = last.entry.next();
                size = (next.0 as u64, last.length);
            }
            Err(error) if next <= confirmed => return Err(error),
            // The bookie that is down cannot confirm the end.
            Err(_) => return Ok(size),
        }
    }
}
