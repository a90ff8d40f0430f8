//! The cursors of a managed ledger: creating, acknowledging and deleting, and running the tasks that their state
//! machines request.
//!
//! A durable cursor has a *node* in the metadata store. A *receipt* is the [`Effect::AckDone`] that reports a change as
//! durable, and a *token* is the caller's identifier of a request.

use bookkeeper_proto::label::{Label, LedgerKind};
use metadata::{Expected, Incarnation, MetadataError, Revision, Stat};
use prost::Message;

use super::writer::write_cache::SyncBarrier;
use super::*;
use crate::acks::Acks;
use crate::cursor::{
    Ack, Cursor, CursorCounts, CursorStats, CursorWork, InitialPosition, NewCursor, Persistence, initial_info,
};
use crate::formats::{LongProperty, StringProperty};
use crate::task::PutError;

/// With up to this many cursors, a linear search is faster than a map lookup.
const FEW_CURSORS: usize = 4;

/// The cursors of a managed ledger. See [`Cursors::assert_invariants`].
pub(super) struct Cursors {
    slots: SmallMap<CursorId, Box<CursorSlot>>,
    /// The most recently assigned [`CursorId`].
    last_id: u64,
    /// Cache of the cursor that wrote to each cursor ledger at the time of that ledger's last response.
    by_ledger: OnDemand<BTreeMap<LedgerId, CursorId>>,
    opened_unix_ms: u64,
    /// The cursor ledgers that are no longer needed and are being deleted.
    deleting: OnDemand<Vec<LedgerId>>,
}

/// What the cursors use of the other parts.
pub(super) struct CursorContext<'a> {
    log: &'a Log,
    life: &'a Lifecycle,
    barrier: SyncBarrier<'a>,
}

/// A cursor together with its life-cycle state.
pub(super) struct CursorSlot {
    cursor: Cursor,
    phase: Phase,
    /// See [`ManagedLedger::allow_gaps_of`].
    allows_gaps: bool,
    failed_puts: LogThrottle,
}

/// Whether a cursor is being created, is usable, or is being deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The cursor's node is being created.
    Creating {
        token: u64,
    },
    Live,
    /// The cursor's node is being deleted.
    Deleting {
        token: u64,
    },
}

impl CursorSlot {
    pub(super) fn acks(&self) -> &Acks {
        &self.cursor.acks
    }

    pub(super) fn is_durable(&self) -> bool {
        self.cursor.persistence.is_some()
    }

    pub(super) fn allows_gaps(&self) -> bool {
        self.allows_gaps
    }
}

impl ManagedLedger {
    /// The cursors that exist, with their names.
    pub fn cursors(&self) -> impl Iterator<Item = (CursorId, &str)> {
        self.cursors
            .slots
            .iter()
            .filter(|(_, slot)| slot.phase == Phase::Live)
            .map(|(&id, slot)| (id, slot.cursor.name.as_str()))
    }

    /// Returns the cursor of a subscription by its name (not URL-encoded), unless it is still being created or deleted.
    #[must_use]
    pub fn cursor_named(&self, name: &str) -> Option<CursorId> {
        self.cursors.named(name)
    }

    /// Returns the incarnation of a cursor's node, also while that is being deleted.
    #[must_use]
    pub fn cursor_incarnation(&self, id: CursorId) -> Incarnation {
        self.cursors.slots.get(&id).map_or(Revision::NOT_STORED, |slot| slot.cursor.revision()).incarnation
    }

    /// Returns the subscription's properties ([`NewCursor::cursor_properties`]). They are empty for a non-durable
    /// cursor, whose creator has to keep them.
    #[must_use]
    pub fn cursor_properties(&self, id: CursorId) -> BTreeMap<String, String> {
        self.cursors.slots.get(&id).map(|slot| slot.cursor.properties().collect()).unwrap_or_default()
    }

    /// Creates a cursor; [`Effect::CursorCreated`] follows when its node is durable, at once for a non-durable one.
    pub fn create_cursor(&mut self, now: Now, new: NewCursor, token: u64, out: &mut Effects) {
        let earliest = self.earliest_mark_delete(new.durable);
        let mark_delete = match new.initial {
            InitialPosition::Earliest => earliest,
            InitialPosition::Latest => self.last_confirmed(),
            InitialPosition::After(position) => position.clamp(earliest, self.last_confirmed()),
        };
        let (cursors, mut cx) = self.cursors_mut();
        cursors.create(now, new, mark_delete, token, &mut cx, out);
    }

    /// Deletes a cursor permanently and fails its pending receipts. [`Effect::CursorDeleted`] follows.
    pub fn delete_cursor(&mut self, id: CursorId, token: u64, out: &mut Effects) {
        let (cursors, mut cx) = self.cursors_mut();
        cursors.delete(id, token, &mut cx, out);
    }

    /// Applies an acknowledgement. With a token, [`Effect::AckDone`] follows when it is durable (at once on a
    /// non-durable cursor). Without one, it becomes durable within [`ManagedLedgerConfig::lazy_cursor_interval`], and a
    /// crash before then causes a redelivery.
    ///
    /// Acknowledging an entry twice, or a trimmed entry, changes nothing. A position after the last confirmed entry is
    /// rejected.
    pub fn ack(&mut self, now: Now, id: CursorId, ack: &Ack, token: Option<u64>, out: &mut Effects) {
        let (Ack::Individual { position, .. } | Ack::Cumulative { position, .. }) = *ack;
        if position > self.last_confirmed() {
            let error = self.cursors.check(id, &self.life).err().unwrap_or(CursorError::BeyondEnd { position });
            return answer(token, &Err(error), out);
        }
        let (cursors, mut cx) = self.cursors_mut();
        cursors.change(now, id, token, &mut cx, out, |cursor, list, out| cursor.ack(ack, token, list, out));
    }

    /// Acknowledges all entries between two positions, however many, as [`ManagedLedger::ack`] does without a token.
    pub fn ack_between(&mut self, now: Now, id: CursorId, after: Position, before: Position, out: &mut Effects) {
        let (cursors, mut cx) = self.cursors_mut();
        cursors.change(now, id, None, &mut cx, out, |cursor, list, _| cursor.ack_between(after, before, list));
    }

    /// Replaces the numeric properties of a durable cursor ([`NewCursor::properties`]). With a token,
    /// [`Effect::AckDone`] follows when they are durable. Later acknowledgements are never stored without them.
    pub fn set_cursor_properties(
        &mut self,
        now: Now,
        id: CursorId,
        properties: Vec<(String, i64)>,
        token: Option<u64>,
        out: &mut Effects,
    ) {
        let properties = properties.into_iter().map(|(name, value)| LongProperty { name, value }).collect();
        let (cursors, mut cx) = self.cursors_mut();
        cursors.change(now, id, token, &mut cx, out, |cursor, _, out| cursor.set_properties(properties, token, out));
    }

    /// Replaces the subscription's properties ([`NewCursor::cursor_properties`]). [`Effect::AckDone`] follows when they
    /// are durable.
    pub fn set_subscription_properties(
        &mut self,
        now: Now,
        id: CursorId,
        properties: &BTreeMap<String, String>,
        token: u64,
        out: &mut Effects,
    ) {
        let property = |(name, value): (&String, &String)| StringProperty { name: name.clone(), value: value.clone() };
        let (cursors, mut cx) = self.cursors_mut();
        cursors.change(now, id, Some(token), &mut cx, out, |cursor, _, out| {
            cursor.set_subscription_properties(properties.iter().map(property).collect(), token, out);
        });
    }

    /// Resets the cursor (seek): revokes its acknowledgements and makes the first entry after `mark_delete` the next
    /// one. With a token, [`Effect::AckDone`] follows when the reset is durable.
    pub fn reset_cursor(
        &mut self,
        now: Now,
        id: CursorId,
        mark_delete: Position,
        token: Option<u64>,
        out: &mut Effects,
    ) {
        let is_durable = self.cursors.slots.get(&id).is_some_and(|slot| slot.is_durable());
        let mark_delete = mark_delete.clamp(self.earliest_mark_delete(is_durable), self.last_confirmed());
        let (cursors, mut cx) = self.cursors_mut();
        cursors.change(now, id, token, &mut cx, out, |cursor, _, out| cursor.reset(mark_delete, token, out));
    }

    /// From now on, this cursor does not keep what it has acknowledged after its mark-delete position. Ledgers become
    /// small only when that is much. This is not stored.
    pub fn allow_gaps_of(&mut self, cursor: CursorId) {
        self.cursors.slots.get_mut(&cursor).into_iter().for_each(|slot| slot.allows_gaps = true);
    }

    /// A non-durable cursor passes trimmed ledgers only when they leave the list. Before that, their entries would count
    /// as acknowledged, and a reader would skip their copies in the compacted ledger.
    fn earliest_mark_delete(&self, is_durable: bool) -> Position {
        if is_durable { self.first_retained_position() } else { self.log.ledger_list.start() }
    }

    /// Returns the cursor's mark-delete position, up to and including which everything is acknowledged.
    #[must_use]
    pub fn mark_delete(&self, id: CursorId) -> Option<Position> {
        self.cursors.slots.get(&id).map(|slot| slot.cursor.acks.mark_delete())
    }

    /// Whether the whole entry is acknowledged; true if there is no such cursor, or if thinning has removed it.
    #[must_use]
    pub fn is_acked(&self, id: CursorId, position: Position) -> bool {
        self.cursors.slots.get(&id).is_none_or(|slot| slot.cursor.acks.contains(position))
            || self.log.ledger_list.is_removed(position)
    }

    /// Returns [`ManagedLedger::is_acked`] as a bitmap for the aligned group of 64 entries that contains `position`.
    #[must_use]
    pub fn acked_word(&self, id: CursorId, position: Position) -> u64 {
        let slot = self.cursors.slots.get(&id).filter(|_| !self.log.ledger_list.is_trimmed(position.ledger));
        let removed = self.log.ledger_list.get_thinned(position.ledger).map_or(0, |part| {
            let first = position.entry.0 & !63;
            part.runs(first..first + 64).flatten().fold(u64::MAX, |word, entry| word & !(1 << (entry - first)))
        });
        slot.map_or(u64::MAX, |slot| slot.cursor.acks.word(position) | removed)
    }

    /// Returns the bit set of the unacknowledged messages of a partly acknowledged batch.
    #[must_use]
    pub fn ack_set(&self, id: CursorId, position: Position) -> Option<&[i64]> {
        self.cursors.slots.get(&id).and_then(|slot| slot.cursor.acks.remaining(position))
    }

    /// Returns all partly acknowledged batches in order, each with its [`ManagedLedger::ack_set`].
    pub fn ack_sets(&self, id: CursorId) -> impl Iterator<Item = (Position, &[i64])> {
        self.cursors.slots.get(&id).into_iter().flat_map(|slot| slot.cursor.acks.partial())
    }

    /// Returns the first entry at or after `from` that the cursor has not acknowledged. Past the end, returns the
    /// position of the next entry to be added.
    #[must_use]
    pub fn next_unacked(&self, id: CursorId, from: Position) -> Position {
        match self.cursors.slots.get(&id) {
            Some(slot) => slot.cursor.acks.next_unacked(from, &self.log.ledger_list),
            None => self.log.ledger_list.at_or_after(from),
        }
    }

    /// Returns the exact number of entries that the cursor has not fully acknowledged. Counting their messages requires
    /// reading them; see [`ManagedLedger::scan`].
    #[must_use]
    pub fn backlog_entries(&self, id: CursorId) -> u64 {
        let Some(slot) = self.cursors.slots.get(&id) else { return 0 };
        let acks = &slot.cursor.acks;
        self.log.ledger_list.count(acks.mark_delete(), self.log.ledger_list.last()).saturating_sub(acks.acked_entries())
    }

    /// Returns the cursor's statistics, with at most `max_ranges` acknowledged ranges.
    #[must_use]
    pub fn cursor_stats(&self, id: CursorId, max_ranges: usize) -> Option<CursorStats> {
        Some(self.cursors.slots.get(&id)?.cursor.stats(max_ranges, self.cursors.opened_unix_ms))
    }

    /// Returns the `n`th entry, counted from 1, that the cursor has not fully acknowledged, or `None` if there are
    /// fewer.
    #[must_use]
    pub fn nth_unacked(&self, id: CursorId, n: u64) -> Option<Position> {
        self.cursors.slots.get(&id)?.cursor.acks.nth_unacked(n, &self.log.ledger_list)
    }

    /// Returns the number of acknowledged ranges after the mark-delete position.
    #[must_use]
    pub fn acked_ranges(&self, id: CursorId) -> usize {
        self.cursors.slots.get(&id).map_or(0, |slot| slot.cursor.acks.range_count())
    }

    /// Returns how a cursor has been stored.
    #[must_use]
    pub fn cursor_counts(&self, id: CursorId) -> CursorCounts {
        let store = self.cursors.slots.get(&id).and_then(|slot| slot.cursor.persistence.as_ref());
        store.map(|store| store.counts).unwrap_or_default()
    }

    #[inline]
    pub(super) fn cursors_mut(&mut self) -> (&mut Cursors, CursorContext<'_>) {
        (&mut self.cursors, CursorContext { log: &self.log, life: &self.life, barrier: self.writer.barrier() })
    }
}

impl Cursors {
    pub(super) fn new(now: Now) -> Cursors {
        Cursors {
            slots: SmallMap::default(),
            last_id: 0,
            by_ledger: OnDemand::default(),
            opened_unix_ms: now.unix_ms,
            deleting: OnDemand::default(),
        }
    }

    /// Adds a cursor that was loaded from its node.
    pub(super) fn insert_loaded(&mut self, cursor: Cursor) {
        self.insert(cursor, Phase::Live);
    }

    fn insert(&mut self, cursor: Cursor, phase: Phase) -> CursorId {
        self.last_id += 1;
        let slot = CursorSlot { cursor, phase, allows_gaps: false, failed_puts: LogThrottle::default() };
        self.slots.insert(CursorId(self.last_id), Box::new(slot));
        CursorId(self.last_id)
    }

    /// Returns all cursors, also those that are being created or deleted.
    pub(super) fn slots(&self) -> impl Iterator<Item = &CursorSlot> {
        self.slots.values().map(|slot| &**slot)
    }

    pub(super) fn named(&self, name: &str) -> Option<CursorId> {
        self.slots.iter().find(|(_, slot)| slot.phase == Phase::Live && slot.cursor.name == name).map(|(id, _)| *id)
    }

    pub(super) fn acks(&self, id: CursorId) -> Option<&Acks> {
        self.slots.get(&id).map(|slot| slot.acks())
    }

    pub(super) fn are_all_durable(&self) -> bool {
        self.slots().all(CursorSlot::is_durable)
    }

    /// The mark-delete position of the slowest durable cursor.
    pub(super) fn slowest_durable(&self) -> Option<Position> {
        let durable = self.slots.values().filter(|slot| slot.cursor.persistence.is_some());
        durable.map(|slot| slot.cursor.acks.mark_delete()).min()
    }

    /// Fails unless the cursor can be changed now.
    #[inline]
    fn check(&self, id: CursorId, life: &Lifecycle) -> Result<(), CursorError> {
        life.check()?;
        if self.slots.get(&id).is_some_and(|slot| slot.phase == Phase::Live) {
            Ok(())
        } else {
            Err(CursorError::NotFound)
        }
    }

    fn create(
        &mut self,
        now: Now,
        new: NewCursor,
        mark_delete: Position,
        token: u64,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
    ) {
        let exists = self.slots().any(|slot| slot.cursor.name == new.name);
        if let Some(error) =
            cx.life.check().err().or_else(|| exists.then(|| CursorError::Exists { name: new.name.clone() }))
        {
            return out.push(Effect::CursorCreated { token, result: Err(error) });
        }
        let acks = Acks::new(mark_delete);
        if !new.durable {
            let id = self.insert(Cursor::new(new.name, acks, None), Phase::Live);
            return out.push(Effect::CursorCreated { token, result: Ok(id) });
        }
        let info = initial_info(&new, mark_delete, now);
        let (parent, path) = (cx.log.path(), cursor_path(cx.log, &new.name));
        let work = Work::CreateCursorNode { parent, path, value: info.encode_to_vec().into() };
        // Register the cursor now, so that trimming respects it while its node is being written.
        let cursor = Cursor::new(new.name, acks, Some(Persistence::new(&info, Vec::new(), Revision::NOT_STORED)));
        run(out, Purpose::CreateCursor(self.insert(cursor, Phase::Creating { token })), work);
        cx.barrier.delay_until_synced(out.len() - 1, out);
    }

    /// Handles the creation of a cursor's node.
    pub(super) fn created(
        &mut self,
        id: CursorId,
        result: Result<Stat, MetadataError>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let Some(slot) = self.slots.get_mut(&id) else { return Ok(()) };
        let Phase::Creating { token } = slot.phase else { return Ok(()) };
        let name = slot.cursor.name.clone();
        let result = match result {
            Ok(stat) => {
                slot.phase = Phase::Live;
                if let Some(store) = &mut slot.cursor.persistence {
                    store.revision = stat.revision();
                }
                Ok(id)
            }
            // A previous owner created it, or a request whose outcome was unknown. Only opening again loads it.
            Err(error) if error.is_bad_version() => {
                return Err(Fence(format!("cursor `{name}` is stored but was not loaded")));
            }
            Err(source) => Err(CursorError::Metadata { name, source }),
        };
        if result.is_err() {
            self.slots.remove(&id);
        }
        out.push(Effect::CursorCreated { token, result });
        Ok(())
    }

    fn delete(&mut self, id: CursorId, token: u64, cx: &mut CursorContext<'_>, out: &mut Effects) {
        if let Err(error) = self.check(id, cx.life) {
            return out.push(Effect::CursorDeleted { token, result: Err(error) });
        }
        let slot = self.slots.get_mut(&id).expect("the check has found the cursor");
        answer(slot.cursor.take_tokens(), &Err(CursorError::NotFound), out);
        if !slot.is_durable() {
            self.slots.remove(&id);
            return out.push(Effect::CursorDeleted { token, result: Ok(()) });
        }
        slot.phase = Phase::Deleting { token };
        self.delete_node(cx.log, id, out);
    }

    /// Starts deleting the cursor's node, unless a write to it is in flight, which changes its revision.
    fn delete_node(&self, log: &Log, id: CursorId, out: &mut Effects) {
        let Some(slot) = self.slots.get(&id).filter(|slot| !slot.cursor.is_writing_node()) else { return };
        let path = cursor_path(log, &slot.cursor.name);
        // The revision keeps a previous owner from deleting a cursor that the next owner has loaded or created.
        let expected = Expected::Revision(slot.cursor.revision());
        run(out, Purpose::DeleteCursor(id), Work::DeleteNode { path, expected });
    }

    /// Handles the deletion of a cursor's node. Returns whether the cursor is gone.
    pub(super) fn deleted(
        &mut self,

        id: CursorId,
        result: Result<(), MetadataError>,
        out: &mut Effects,
    ) -> Result<bool, Fence> {
        let Some(slot) = self.slots.get_mut(&id) else { return Ok(false) };
        let Phase::Deleting { token } = slot.phase else { return Ok(false) };
        match result {
            Ok(()) => {
                // The node is deleted, so nothing refers to these ledgers any more.
                out.extend(slot.cursor.ledgers().into_iter().map(delete_ledger));
                self.slots.remove(&id);
                out.push(Effect::CursorDeleted { token, result: Ok(()) });
                Ok(true)
            }
            Err(error) if error.is_bad_version() => Err(changed_by_another(&slot.cursor)),
            Err(source) => {
                slot.phase = Phase::Live;
                let error = CursorError::Metadata { name: slot.cursor.name.clone(), source };
                out.push(Effect::CursorDeleted { token, result: Err(error) });
                Ok(false)
            }
        }
    }

    /// Applies a change to a cursor and starts its writes. If it cannot be changed now, the receipt for `token` fails.
    #[inline]
    fn change(
        &mut self,
        now: Now,
        id: CursorId,
        token: Option<u64>,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
        change: impl FnOnce(&mut Cursor, &LedgerList, &mut Effects),
    ) {
        if let Err(error) = self.check(id, cx.life) {
            return answer(token, &Err(error), out);
        }
        if let Some(slot) = self.slots.get_mut(&id) {
            change(&mut slot.cursor, &cx.log.ledger_list, out);
        }
        self.drive_cursor(now, id, cx, out);
    }

    /// Acknowledges consecutive entries of one ledger, as [`ManagedLedger::ack`] does without a token.
    pub(super) fn ack_run(
        &mut self,
        now: Now,
        id: CursorId,
        first: Position,
        last: EntryId,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
    ) {
        self.change(now, id, None, cx, out, |cursor, list, out| {
            for entry in first.entry.0..=last.0 {
                let position = Position { entry: EntryId(entry), ..first };
                cursor.ack(&Ack::Individual { position, remaining: Vec::new() }, None, list, out);
            }
        });
    }

    /// Makes the cursors forget the entries that have left the list.
    pub(super) fn normalize(&mut self, ledger_list: &LedgerList) {
        self.slots.values_mut().for_each(|slot| slot.cursor.acks.normalize(ledger_list));
    }

    pub(super) fn tick(&mut self, now: Now, out: &mut Effects) {
        self.slots.values_mut().for_each(|slot| slot.cursor.tick(now, out));
    }

    pub(super) fn shrink(&mut self) {
        self.slots.values_mut().for_each(|slot| slot.cursor.shrink());
    }

    fn drive_cursor(&mut self, now: Now, id: CursorId, cx: &mut CursorContext<'_>, out: &mut Effects) {
        self.with_cursor(id, cx, out, |cursor, log, out, work| cursor.drive(now, log.owner, &log.config, out, work));
    }

    pub(super) fn drive(&mut self, now: Now, cx: &mut CursorContext<'_>, out: &mut Effects) {
        if !cx.life.is_serving() {
            return;
        }
        let live: Vec<CursorId> =
            self.slots.iter().filter(|(_, slot)| slot.phase == Phase::Live).map(|(&id, _)| id).collect();
        for id in live {
            self.drive_cursor(now, id, cx, out);
        }
    }

    pub(super) fn on_response(
        &mut self,
        now: Now,
        answer: WriterResponse,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
    ) {
        // A response that belongs to no cursor is stale: its ledger is no longer being written.
        let Some(id) = self.writer_of(answer.ledger()) else { return };
        if cx.life.has_ended() || self.slots.get(&id).is_none_or(|slot| slot.phase != Phase::Live) {
            return;
        }
        let is_not_closing = cx.life.is_serving();
        self.with_cursor(id, cx, out, |cursor, log, out, work| {
            cursor.on_response(now, answer, out, work);
            if is_not_closing {
                cursor.drive(now, log.owner, &log.config, out, work);
            }
        });
    }

    /// Returns the cursor that writes to `ledger`.
    fn writer_of(&mut self, ledger: LedgerId) -> Option<CursorId> {
        let writes = |id: &CursorId| self.slots.get(id).is_some_and(|slot| slot.cursor.writes_to(ledger));
        if let Some(id) = self.by_ledger.get(&ledger).copied().filter(writes) {
            return Some(id);
        }
        let id = self.slots.iter().find(|(_, slot)| slot.cursor.writes_to(ledger)).map(|(&id, _)| id)?;
        if self.slots.len() > FEW_CURSORS {
            if self.by_ledger.len() > 2 * self.slots.len() {
                self.by_ledger.clear();
            }
            self.by_ledger.insert(ledger, id);
        }
        Some(id)
    }

    pub(super) fn ledger_created(
        &mut self,
        now: Now,
        id: CursorId,
        mut created: Result<Box<Appender>, ledger::LedgerError>,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
    ) {
        let slot = self.slots.get_mut(&id).filter(|slot| slot.phase == Phase::Live);
        if let Some(slot) = slot
            && let Err(error) = &created
            && slot.cursor.note_failed_creation()
        {
            let cursor = &slot.cursor.name;
            tracing::warn!(managed_ledger = %cx.log.name, cursor, %error, "cannot create a cursor ledger; storing the cursor in its metadata node or in the reserve until that works");
        }
        let wanted = !cx.life.has_ended() && self.slots.get(&id).is_some_and(|slot| slot.phase == Phase::Live);
        if wanted {
            let label = Label { created_ms: cx.log.created_ms, ..Label::new(LedgerKind::Cursor, &cx.log.name) };
            self.with_cursor(id, cx, out, |cursor, log, _, work| {
                if let Ok(appender) = &mut created {
                    appender.set_label(Label { cursor: String::from(&*cursor.name), ..label });
                }
                cursor.ledger_created(now, created.ok(), &log.config, work);
            });
        } else {
            out.extend(created.ok().map(|appender| delete_ledger(appender.ledger())));
        }
    }

    pub(super) fn info_put(
        &mut self,
        now: Now,
        id: CursorId,
        result: Result<Stat, PutError>,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let Some(slot) = self.slots.get_mut(&id) else { return Ok(()) };
        let is_deleting = matches!(slot.phase, Phase::Deleting { .. });
        let is_too_large = matches!(result, Err(PutError::Put(metadata::MetadataError::TooLarge { .. })));
        if is_too_large && !is_deleting && slot.cursor.shrink_node(now, out) {
            return Ok(());
        }
        let revision = match result {
            Ok(stat) => {
                slot.failed_puts.succeeded();
                Some(stat.revision())
            }
            Err(PutError::Put(error)) if error.is_bad_version() || error.is_not_found() => {
                return Err(changed_by_another(&slot.cursor));
            }
            Err(error) => {
                if slot.failed_puts.failed() {
                    tracing::warn!(managed_ledger = %cx.log.name, cursor = %slot.cursor.name, error = %ErrorChain(&error), "cannot write the cursor's metadata node, trying again");
                }
                None
            }
        };
        self.with_cursor(id, cx, out, |cursor, _, out, work| cursor.info_put(now, revision, out, work));
        if is_deleting {
            self.delete_node(cx.log, id, out);
        }
        Ok(())
    }

    /// Calls `decide` on a cursor's state machine, and starts the tasks that it requests.
    fn with_cursor<R>(
        &mut self,
        id: CursorId,
        cx: &mut CursorContext<'_>,
        out: &mut Effects,
        decide: impl FnOnce(&mut Cursor, &Log, &mut Effects, &mut Vec<CursorWork>) -> R,
    ) -> Option<R> {
        let slot = self.slots.get_mut(&id)?;
        let (mut requested, earlier_effects) = (Vec::new(), out.len());
        let decision = decide(&mut slot.cursor, cx.log, out, &mut requested);
        if requested.is_empty() {
            cx.barrier.delay_until_synced(earlier_effects, out);
            return Some(decision);
        }
        let name = slot.cursor.name.clone();
        let revision = slot.cursor.revision();
        for work in requested {
            match work {
                CursorWork::CreateLedger | CursorWork::CreateLedgerFromReserve => {
                    let from_reserve = matches!(work, CursorWork::CreateLedgerFromReserve);
                    let mut custom = opening::custom_metadata(&cx.log.config, &cx.log.name, Some(&name));
                    custom.extend(from_reserve.then(ledger::reserve::request));
                    let quorums = cx.log.config.quorums;
                    let work = Work::CreateLedger { previous: None, quorums, custom, only_if_writable: !from_reserve };
                    run(out, Purpose::CursorLedger(id), work);
                }
                CursorWork::PutInfo(info) => {
                    let work = Work::Put {
                        path: cursor_path(cx.log, &name),
                        value: cx.log.config.cursor_compression.apply(info),
                        expected: Expected::Revision(revision),
                    };
                    run(out, Purpose::CursorInfo(id), work);
                }
                CursorWork::DeleteLedger(ledger) => {
                    self.deleting.push(ledger);
                    run(out, Purpose::DeleteCursorLedger(ledger), Work::DeleteLedger { ledger });
                }
            }
        }
        cx.barrier.delay_until_synced(earlier_effects, out);
        Some(decision)
    }

    /// Whether a write to the node of a cursor is in flight.
    pub(super) fn is_changing_nodes(&self) -> bool {
        self.slots().any(|slot| slot.phase != Phase::Live || slot.cursor.is_writing_node())
    }

    /// Advances the close of all cursors, and returns whether they are all stored.
    pub(super) fn close(&mut self, now: Now, cx: &mut CursorContext<'_>, out: &mut Effects) -> bool {
        let ids: Vec<CursorId> = self.slots.keys().copied().collect();
        let mut are_stored = true;
        for id in ids {
            let closed = self.with_cursor(id, cx, out, |cursor, log, out, work| {
                cursor.close(now, log.owner, &log.config, out, work)
            });
            are_stored &= closed.unwrap_or(true);
        }
        are_stored
    }

    /// Whether a close has to wait, because the process may stop right after it and would leave an orphaned ledger.
    pub(super) fn is_deleting_ledgers(&self) -> bool {
        !self.deleting.is_empty()
    }

    pub(super) fn ledger_deleted(&mut self, ledger: LedgerId) {
        self.deleting.retain(|other| *other != ledger);
        self.deleting.shrink();
    }

    pub(super) fn fail_receipts(&mut self, error: &CursorError, out: &mut Effects) {
        self.slots.values_mut().for_each(|slot| answer(slot.cursor.take_tokens(), &Err(error.clone()), out));
    }

    /// Fails all pending receipts, creations and deletions.
    pub(super) fn fence(&mut self, error: &CursorError, out: &mut Effects) {
        let mut gone = Vec::new();
        for (&id, slot) in self.slots.iter_mut() {
            answer(slot.cursor.take_tokens(), &Err(error.clone()), out);
            match std::mem::replace(&mut slot.phase, Phase::Live) {
                Phase::Creating { token } => {
                    gone.push(id);
                    out.push(Effect::CursorCreated { token, result: Err(error.clone()) });
                }
                Phase::Deleting { token } => out.push(Effect::CursorDeleted { token, result: Err(error.clone()) }),
                Phase::Live => {}
            }
        }
        gone.iter().for_each(|id| drop(self.slots.remove(id)));
    }

    /// Checks in debug builds that no cursor lies before the log, and that only durable ones wait for their node. The log
    /// of a shadow may begin with what has yet to be announced.
    pub(super) fn assert_invariants(&self, log: &Log) {
        for slot in self.slots().filter(|_| cfg!(debug_assertions)) {
            let (name, mark_delete) = (&slot.cursor.name, slot.acks().mark_delete());
            assert!(
                log.is_shadow() || mark_delete >= log.ledger_list.start(),
                "cursor `{name}` is at {mark_delete}, before its log"
            );
            assert!(slot.is_durable() || slot.phase == Phase::Live, "cursor `{name}` has no node to wait for");
        }
    }
}

fn cursor_path(log: &Log, name: &str) -> String {
    crate::stored_list::cursor_path_of(&log.name, name)
}

fn changed_by_another(cursor: &Cursor) -> Fence {
    Fence(format!("the metadata node of cursor `{}` was changed by another client", cursor.name))
}
