//! The cursors of a managed ledger: creating, acknowledging and deleting, and running the tasks that their state
//! machines request.
//!
//! A durable cursor has a *node* in the metadata store. A *receipt* is the [`Effect::AckDone`] that reports a change as
//! durable, and a *token* is the caller's identifier of a request.

use metadata::{Expected, MetadataError, Stat};
use prost::Message;
use pulsar_proto::topic_name::encode_form;

use super::*;
use crate::acks::Acks;
use crate::cursor::{
    Ack, Cursor, CursorCounts, CursorStats, CursorWork, InitialPosition, NewCursor, Persistence, initial_info,
};
use crate::effect::CursorError;
use crate::formats::{LongProperty, StringProperty};
use crate::task::PutError;

/// With up to this many cursors, a linear search is faster than a map lookup.
const FEW_CURSORS: usize = 4;

/// A cursor together with its life-cycle state.
pub(super) struct CursorSlot {
    pub cursor: Cursor,
    pub phase: Phase,
    /// See [`ManagedLedger::allow_gaps_of`].
    pub allows_gaps: bool,
    failed_puts: LogThrottle,
}

/// Whether a cursor is being created, is usable, or is being deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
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
    pub(super) fn new(cursor: Cursor, phase: Phase) -> Box<CursorSlot> {
        Box::new(CursorSlot { cursor, phase, allows_gaps: false, failed_puts: LogThrottle::default() })
    }
}

impl ManagedLedger {
    /// The cursors that exist, with their names.
    pub fn cursors(&self) -> impl Iterator<Item = (CursorId, &str)> {
        self.cursors
            .iter()
            .filter(|(_, slot)| slot.phase == Phase::Live)
            .map(|(&id, slot)| (id, slot.cursor.name.as_str()))
    }

    /// Returns the cursor of a subscription by its name (not URL-encoded), unless it is still being created or deleted.
    #[must_use]
    pub fn cursor_named(&self, name: &str) -> Option<CursorId> {
        self.cursors().find(|(_, cursor)| *cursor == name).map(|(id, _)| id)
    }

    /// Returns the subscription's properties ([`NewCursor::cursor_properties`]). They are empty for a non-durable
    /// cursor, whose creator has to keep them.
    #[must_use]
    pub fn cursor_properties(&self, id: CursorId) -> BTreeMap<String, String> {
        self.cursors.get(&id).map(|slot| slot.cursor.properties().collect()).unwrap_or_default()
    }

    /// Creates a cursor; [`Effect::CursorCreated`] follows when its node is durable, at once for a non-durable one.
    pub fn create_cursor(&mut self, now: Now, new: NewCursor, token: u64, out: &mut Effects) {
        let refused = match &self.writing {
            Writing::Fenced { reason } => Some(CursorError::Fenced { reason: reason.clone() }),
            Writing::Closed => Some(CursorError::Closed),
            _ if self.closing.is_some() => Some(CursorError::Closed),
            _ if self.cursors.values().any(|slot| slot.cursor.name == new.name) => {
                Some(CursorError::Exists { name: new.name.clone() })
            }
            _ => None,
        };
        if let Some(error) = refused {
            out.push(Effect::CursorCreated { token, result: Err(error) });
            return;
        }
        let earliest = self.earliest_mark_delete(new.durable);
        let mark_delete = match new.initial {
            InitialPosition::Earliest => earliest,
            InitialPosition::Latest => self.last_confirmed(),
            InitialPosition::After(position) => position.clamp(earliest, self.last_confirmed()),
        };
        self.last_cursor += 1;
        let id = CursorId(self.last_cursor);
        let acks = Acks::new(mark_delete);
        if !new.durable {
            let cursor = Cursor::new(new.name, acks, None);
            self.cursors.insert(id, CursorSlot::new(cursor, Phase::Live));
            out.push(Effect::CursorCreated { token, result: Ok(id) });
            return;
        }
        let info = initial_info(&new, mark_delete, now);
        let (parent, path) = (self.path(), self.cursor_path(&new.name));
        let work = Work::CreateCursorNode { parent, path, value: info.encode_to_vec().into() };
        // Register the cursor now, so that trimming respects it while its node is being written.
        let cursor = Cursor::new(new.name, acks, Some(Persistence::new(&info, Vec::new(), 0)));
        self.cursors.insert(id, CursorSlot::new(cursor, Phase::Creating { token }));
        run(out, Purpose::CreateCursor(id), work);
        self.delay_until_synced(out.len() - 1, out);
    }

    /// Handles the creation of a cursor's node. An owner that does not know the cursor may be trimming its entries.
    pub(super) fn cursor_created(
        &mut self,
        id: CursorId,
        result: Result<(Stat, Option<i64>), MetadataError>,
        out: &mut Effects,
    ) {
        if let Ok((_, version)) = &result {
            self.fence_if_superseded(*version, out);
        }
        let Some(slot) = self.cursors.get_mut(&id) else { return };
        let Phase::Creating { token } = slot.phase else { return };
        let name = slot.cursor.name.clone();
        let result = match result {
            Ok((stat, _)) => {
                slot.phase = Phase::Live;
                if let Some(store) = &mut slot.cursor.persistence {
                    store.info_version = stat.version;
                }
                Ok(id)
            }
            // A previous owner created it, or a request whose outcome was unknown. Only opening again loads it.
            Err(error) if error.is_bad_version() => {
                return self.fence(format!("cursor `{name}` is stored but was not loaded"), out);
            }
            Err(source) => Err(CursorError::Metadata { name, source }),
        };
        if result.is_err() {
            self.cursors.remove(&id);
        }
        out.push(Effect::CursorCreated { token, result });
    }

    /// Deletes a cursor permanently and fails its pending receipts. [`Effect::CursorDeleted`] follows.
    pub fn delete_cursor(&mut self, id: CursorId, token: u64, out: &mut Effects) {
        let fenced = match &self.writing {
            Writing::Fenced { reason } => Some(CursorError::Fenced { reason: reason.clone() }),
            Writing::Closed => Some(CursorError::Closed),
            _ if self.closing.is_some() => Some(CursorError::Closed),
            _ => None,
        };
        let slot = self.cursors.get_mut(&id).filter(|slot| slot.phase == Phase::Live);
        let slot = match (fenced, slot) {
            (None, Some(slot)) => slot,
            (error, _) => {
                let error = error.unwrap_or(CursorError::NotFound);
                return out.push(Effect::CursorDeleted { token, result: Err(error) });
            }
        };
        fail_tokens(slot.cursor.take_tokens(), &CursorError::NotFound, out);
        if slot.cursor.persistence.is_none() {
            self.cursors.remove(&id);
            return out.push(Effect::CursorDeleted { token, result: Ok(()) });
        }
        slot.phase = Phase::Deleting { token };
        self.delete_cursor_node(id, out);
    }

    /// Starts deleting the cursor's node, unless a write to it is in flight. A cursor of the same name created after
    /// the deletion starts at the same version, so a late write would overwrite its node.
    fn delete_cursor_node(&self, id: CursorId, out: &mut Effects) {
        let Some(slot) = self.cursors.get(&id).filter(|slot| !slot.cursor.is_writing_node()) else { return };
        let path = self.cursor_path(&slot.cursor.name);
        // The version keeps a previous owner from deleting a cursor that the next owner has loaded.
        let expected = Expected::Version(slot.cursor.persistence.as_ref().map_or(0, |store| store.info_version));
        run(out, Purpose::DeleteCursor(id), Work::DeleteNode { path, expected });
    }

    pub(super) fn cursor_deleted(
        &mut self,
        now: Now,
        id: CursorId,
        result: Result<(), MetadataError>,
        out: &mut Effects,
    ) {
        let Some(slot) = self.cursors.get_mut(&id) else { return };
        let Phase::Deleting { token } = slot.phase else { return };
        match result {
            Ok(()) => {
                // The node is deleted, so nothing refers to these ledgers any more.
                out.extend(slot.cursor.ledgers().into_iter().map(delete_ledger));
                self.cursors.remove(&id);
                out.push(Effect::CursorDeleted { token, result: Ok(()) });
                self.trim(now, out);
            }
            Err(error) if error.is_bad_version() => {
                let name = slot.cursor.name.clone();
                self.fence(format!("the metadata node of cursor `{name}` was changed by another client"), out);
            }
            Err(source) => {
                slot.phase = Phase::Live;
                let error = CursorError::Metadata { name: slot.cursor.name.clone(), source };
                out.push(Effect::CursorDeleted { token, result: Err(error) });
            }
        }
    }

    /// Applies an acknowledgement. With a token, [`Effect::AckDone`] follows when it is durable (at once on a
    /// non-durable cursor). Without one, it becomes durable within [`ManagedLedgerConfig::lazy_cursor_interval`], and a
    /// crash before then causes a redelivery.
    ///
    /// Acknowledging an entry twice, or a trimmed entry, changes nothing. A position after the last confirmed entry is
    /// rejected.
    pub fn ack(&mut self, now: Now, id: CursorId, ack: &Ack, token: Option<u64>, out: &mut Effects) {
        let end = self.last_confirmed();
        let (Ack::Individual { position, .. } | Ack::Cumulative { position, .. }) = ack;
        let refused = if *position > end { Some(CursorError::BeyondEnd { position: *position }) } else { None };
        if !self.is_usable(id, refused, token, out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            slot.cursor.ack(ack, token, &self.ledger_list, out);
        }
        self.cursor_changed(now, id, out);
    }

    /// Acknowledges consecutive entries of one ledger, as [`ManagedLedger::ack`] does without a token.
    pub(super) fn ack_run(&mut self, now: Now, id: CursorId, first: Position, last: EntryId, out: &mut Effects) {
        if !self.is_usable(id, None, None, out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            for entry in first.entry.0..=last.0 {
                let position = Position { entry: EntryId(entry), ..first };
                slot.cursor.ack(&Ack::Individual { position, remaining: Vec::new() }, None, &self.ledger_list, out);
            }
        }
        self.cursor_changed(now, id, out);
    }

    /// Acknowledges all entries between two positions, however many, as [`ManagedLedger::ack`] does without a token.
    pub fn ack_between(&mut self, now: Now, id: CursorId, after: Position, before: Position, out: &mut Effects) {
        if !self.is_usable(id, None, None, out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            slot.cursor.ack_between(after, before, &self.ledger_list);
        }
        self.cursor_changed(now, id, out);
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
        if !self.is_usable(id, None, token, out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            let properties = properties.into_iter().map(|(name, value)| LongProperty { name, value });
            slot.cursor.set_properties(properties.collect(), token, out);
        }
        self.cursor_changed(now, id, out);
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
        if !self.is_usable(id, None, Some(token), out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            let property =
                |(name, value): (&String, &String)| StringProperty { name: name.clone(), value: value.clone() };
            slot.cursor.set_subscription_properties(properties.iter().map(property).collect(), token, out);
        }
        self.cursor_changed(now, id, out);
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
        let is_durable = self.cursors.get(&id).is_some_and(|slot| slot.cursor.persistence.is_some());
        let mark_delete = mark_delete.clamp(self.earliest_mark_delete(is_durable), self.last_confirmed());
        if !self.is_usable(id, None, token, out) {
            return;
        }
        if let Some(slot) = self.cursors.get_mut(&id) {
            slot.cursor.reset(mark_delete, token, out);
        }
        self.cursor_changed(now, id, out);
    }

    /// A non-durable cursor passes trimmed ledgers only when they leave the list. Before that, their entries would count
    /// as acknowledged, and a reader would skip their copies in the compacted ledger.
    fn earliest_mark_delete(&self, is_durable: bool) -> Position {
        if is_durable { self.first_retained_position() } else { self.ledger_list.start() }
    }

    /// Returns whether the cursor can be changed now. If not, the receipt for `token` is failed with the reason.
    fn is_usable(&self, id: CursorId, refused: Option<CursorError>, token: Option<u64>, out: &mut Effects) -> bool {
        let error = match &self.writing {
            Writing::Fenced { reason } => Some(CursorError::Fenced { reason: reason.clone() }),
            Writing::Closed => Some(CursorError::Closed),
            _ if self.closing.is_some() => Some(CursorError::Closed),
            _ if self.cursors.get(&id).is_none_or(|slot| slot.phase != Phase::Live) => Some(CursorError::NotFound),
            _ => refused,
        };
        let usable = error.is_none();
        if let (Some(error), Some(token)) = (error, token) {
            out.push(Effect::AckDone { token, result: Err(error) });
        }
        usable
    }

    /// Returns the cursor's mark-delete position, up to and including which everything is acknowledged.
    #[must_use]
    pub fn mark_delete(&self, id: CursorId) -> Option<Position> {
        self.cursors.get(&id).map(|slot| slot.cursor.acks.mark_delete())
    }

    /// Whether the whole entry is acknowledged; true if there is no such cursor, or if thinning has removed it.
    #[must_use]
    pub fn is_acked(&self, id: CursorId, position: Position) -> bool {
        self.cursors.get(&id).is_none_or(|slot| slot.cursor.acks.contains(position))
            || self.ledger_list.is_removed(position)
    }

    /// Returns [`ManagedLedger::is_acked`] as a bitmap for the aligned group of 64 entries that contains `position`.
    #[must_use]
    pub fn acked_word(&self, id: CursorId, position: Position) -> u64 {
        let slot = self.cursors.get(&id).filter(|_| !self.ledger_list.is_trimmed(position.ledger));
        let removed = self.ledger_list.get_thinned(position.ledger).map_or(0, |part| {
            let first = position.entry.0 & !63;
            part.runs(first..first + 64).flatten().fold(u64::MAX, |word, entry| word & !(1 << (entry - first)))
        });
        slot.map_or(u64::MAX, |slot| slot.cursor.acks.word(position) | removed)
    }

    /// Returns the bit set of the unacknowledged messages of a partly acknowledged batch.
    #[must_use]
    pub fn ack_set(&self, id: CursorId, position: Position) -> Option<&[i64]> {
        self.cursors.get(&id).and_then(|slot| slot.cursor.acks.remaining(position))
    }

    /// Returns all partly acknowledged batches in order, each with its [`ManagedLedger::ack_set`].
    pub fn ack_sets(&self, id: CursorId) -> impl Iterator<Item = (Position, &[i64])> {
        self.cursors.get(&id).into_iter().flat_map(|slot| slot.cursor.acks.partial())
    }

    /// Returns the first entry at or after `from` that the cursor has not acknowledged. Past the end, returns the
    /// position of the next entry to be added.
    #[must_use]
    pub fn next_unacked(&self, id: CursorId, from: Position) -> Position {
        match self.cursors.get(&id) {
            Some(slot) => slot.cursor.acks.next_unacked(from, &self.ledger_list),
            None => self.ledger_list.at_or_after(from),
        }
    }

    /// Returns the exact number of entries that the cursor has not fully acknowledged. Counting their messages requires
    /// reading them; see [`ManagedLedger::scan`].
    #[must_use]
    pub fn backlog_entries(&self, id: CursorId) -> u64 {
        let Some(slot) = self.cursors.get(&id) else { return 0 };
        let acks = &slot.cursor.acks;
        self.ledger_list.count(acks.mark_delete(), self.last_confirmed()).saturating_sub(acks.acked_entries())
    }

    /// Returns the cursor's statistics, with at most `max_ranges` acknowledged ranges.
    #[must_use]
    pub fn cursor_stats(&self, id: CursorId, max_ranges: usize) -> Option<CursorStats> {
        Some(self.cursors.get(&id)?.cursor.stats(max_ranges, self.opened_unix_ms))
    }

    /// Returns the `n`th entry, counted from 1, that the cursor has not fully acknowledged, or `None` if there are
    /// fewer.
    #[must_use]
    pub fn nth_unacked(&self, id: CursorId, n: u64) -> Option<Position> {
        self.cursors.get(&id)?.cursor.acks.nth_unacked(n, &self.ledger_list)
    }

    /// Returns the number of acknowledged ranges after the mark-delete position.
    #[must_use]
    pub fn acked_ranges(&self, id: CursorId) -> usize {
        self.cursors.get(&id).map_or(0, |slot| slot.cursor.acks.range_count())
    }

    /// Returns how a cursor has been stored.
    #[must_use]
    pub fn cursor_counts(&self, id: CursorId) -> CursorCounts {
        let store = self.cursors.get(&id).and_then(|slot| slot.cursor.persistence.as_ref());
        store.map(|store| store.counts).unwrap_or_default()
    }

    /// The mark-delete position of the slowest durable cursor.
    pub(super) fn slowest_durable(&self) -> Option<Position> {
        let durable = self.cursors.values().filter(|slot| slot.cursor.persistence.is_some());
        durable.map(|slot| slot.cursor.acks.mark_delete()).min()
    }

    pub(super) fn cursor_path(&self, name: &str) -> String {
        format!("{}/{}", self.path(), encode_form(name))
    }

    fn cursor_changed(&mut self, now: Now, id: CursorId, out: &mut Effects) {
        self.with_cursor(id, out, |cursor, ml, out, work| cursor.drive(now, ml.owner, ml.config, out, work));
    }

    pub(super) fn drive_cursors(&mut self, now: Now, out: &mut Effects) {
        if self.is_fenced_or_closed() || self.closing.is_some() {
            return;
        }
        let live: Vec<CursorId> =
            self.cursors.iter().filter(|(_, slot)| slot.phase == Phase::Live).map(|(&id, _)| id).collect();
        for id in live {
            self.cursor_changed(now, id, out);
        }
    }

    pub(super) fn on_cursor_response(&mut self, now: Now, answer: WriterResponse, out: &mut Effects) {
        // A response that belongs to no cursor is stale: its ledger is no longer being written.
        let Some(id) = self.writer_of(answer.ledger()) else { return };
        if self.is_fenced_or_closed() || self.cursors.get(&id).is_none_or(|slot| slot.phase != Phase::Live) {
            return;
        }
        let is_not_closing = self.closing.is_none();
        self.with_cursor(id, out, |cursor, ml, out, work| {
            cursor.on_response(now, answer, out, work);
            if is_not_closing {
                cursor.drive(now, ml.owner, ml.config, out, work);
            }
        });
    }

    /// Returns the cursor that writes to `ledger`.
    fn writer_of(&mut self, ledger: LedgerId) -> Option<CursorId> {
        let writes = |id: &CursorId| self.cursors.get(id).is_some_and(|slot| slot.cursor.writes_to(ledger));
        if let Some(id) = self.cursor_ledgers.get(&ledger).copied().filter(writes) {
            return Some(id);
        }
        let id = self.cursors.iter().find(|(_, slot)| slot.cursor.writes_to(ledger)).map(|(&id, _)| id)?;
        if self.cursors.len() > FEW_CURSORS {
            if self.cursor_ledgers.len() > 2 * self.cursors.len() {
                self.cursor_ledgers.clear();
            }
            self.cursor_ledgers.insert(ledger, id);
        }
        Some(id)
    }

    pub(super) fn cursor_ledger_created(
        &mut self,
        now: Now,
        id: CursorId,
        mut created: Result<Box<Appender>, ledger::LedgerError>,
        out: &mut Effects,
    ) {
        let slot = self.cursors.get_mut(&id).filter(|slot| slot.phase == Phase::Live);
        if let Some(slot) = slot
            && slot.cursor.note_creation(created.is_ok())
            && let Err(error) = &created
        {
            let cursor = &slot.cursor.name;
            tracing::warn!(managed_ledger = %self.name, cursor, %error, "cannot create a cursor ledger; storing the cursor in its metadata node until that works");
        }
        let wanted = !self.is_fenced_or_closed() && self.cursors.get(&id).is_some_and(|slot| slot.phase == Phase::Live);
        if wanted {
            let label = Label { created_ms: self.created_ms, ..Label::new(LedgerKind::Cursor, &self.name) };
            self.with_cursor(id, out, |cursor, ml, _, work| {
                if let Ok(appender) = &mut created {
                    appender.set_label(Label { cursor: String::from(&*cursor.name), ..label });
                }
                cursor.ledger_created(now, created.ok(), ml.config, work);
            });
        } else {
            out.extend(created.ok().map(|appender| delete_ledger(appender.ledger())));
        }
    }

    pub(super) fn cursor_info_put(
        &mut self,
        now: Now,
        id: CursorId,
        result: Result<Stat, PutError>,
        out: &mut Effects,
    ) {
        let Some(slot) = self.cursors.get_mut(&id) else { return };
        let is_deleting = matches!(slot.phase, Phase::Deleting { .. });
        let is_too_large = matches!(result, Err(PutError::Put(metadata::MetadataError::TooLarge { .. })));
        if is_too_large && !is_deleting && slot.cursor.shrink_node(now, out) {
            return;
        }
        let version = match result {
            Ok(stat) => {
                slot.failed_puts.succeeded();
                Some(stat.version)
            }
            Err(PutError::Put(error)) if error.is_bad_version() || error.is_not_found() => {
                let name = slot.cursor.name.clone();
                return self.fence(format!("the metadata node of cursor `{name}` was changed by another client"), out);
            }
            Err(error) => {
                if slot.failed_puts.failed() {
                    tracing::warn!(managed_ledger = %self.name, cursor = %slot.cursor.name, error = %ErrorChain(&error), "cannot write the cursor's metadata node, trying again");
                }
                None
            }
        };
        self.with_cursor(id, out, |cursor, _, out, work| cursor.info_put(now, version, out, work));
        if is_deleting {
            self.delete_cursor_node(id, out);
        }
    }

    /// Calls `decide` on a cursor's state machine, and starts the tasks that it requests.
    pub(super) fn with_cursor<R>(
        &mut self,
        id: CursorId,
        out: &mut Effects,
        decide: impl FnOnce(&mut Cursor, CursorContext<'_>, &mut Effects, &mut Vec<CursorWork>) -> R,
    ) -> Option<R> {
        let context = CursorContext { owner: self.owner, config: &self.config };
        let slot = self.cursors.get_mut(&id)?;
        let (mut requested, earlier_effects) = (Vec::new(), out.len());
        let answer = decide(&mut slot.cursor, context, out, &mut requested);
        if requested.is_empty() {
            self.delay_until_synced(earlier_effects, out);
            return Some(answer);
        }
        let name = slot.cursor.name.clone();
        let version = slot.cursor.persistence.as_ref().map_or(0, |store| store.info_version);
        for work in requested {
            match work {
                CursorWork::CreateLedger => {
                    let (quorums, custom) =
                        (self.config.quorums, opening::custom_metadata(&self.config, &self.name, Some(&name)));
                    let work = Work::CreateLedger { previous: None, quorums, custom, only_if_writable: true };
                    run(out, Purpose::CursorLedger(id), work);
                }
                CursorWork::PutInfo(info) => {
                    let work = Work::Put {
                        path: self.cursor_path(&name),
                        value: self.config.cursor_compression.apply(info),
                        expected: Expected::Version(version),
                    };
                    run(out, Purpose::CursorInfo(id), work);
                }
                CursorWork::DeleteLedger(ledger) => out.push(delete_ledger(ledger)),
            }
        }
        self.delay_until_synced(earlier_effects, out);
        Some(answer)
    }

    pub(super) fn fail_cursors(&mut self, reason: &str, out: &mut Effects) {
        let error = || CursorError::Fenced { reason: reason.to_owned() };
        let mut gone = Vec::new();
        for (&id, slot) in self.cursors.iter_mut() {
            fail_tokens(slot.cursor.take_tokens(), &error(), out);
            match std::mem::replace(&mut slot.phase, Phase::Live) {
                Phase::Creating { token } => {
                    gone.push(id);
                    out.push(Effect::CursorCreated { token, result: Err(error()) });
                }
                Phase::Deleting { token } => out.push(Effect::CursorDeleted { token, result: Err(error()) }),
                Phase::Live => {}
            }
        }
        gone.iter().for_each(|id| drop(self.cursors.remove(id)));
    }
}

/// The parts of the managed ledger that a cursor's state machine needs.
pub(super) struct CursorContext<'a> {
    /// The topic's key in its shard; see [`OpenOptions::owner`].
    pub owner: u64,
    pub config: &'a ManagedLedgerConfig,
}

fn fail_tokens(tokens: Vec<u64>, error: &CursorError, out: &mut Effects) {
    out.extend(tokens.into_iter().map(|token| Effect::AckDone { token, result: Err(error.clone()) }));
}
