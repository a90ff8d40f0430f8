//! The state machine of one cursor: its acknowledgements and how they become durable. "The node" is the cursor's node
//! in the metadata store, which holds a `ManagedCursorInfo`. A *receipt* is the [`Effect::AckDone`] that reports a
//! change as durable, and a *token* is the caller's identifier for it.
//!
//! A durable cursor writes to its own ledger, which is created when the first acknowledgement has to be stored. Each
//! entry is a valid `PositionInfo` with the exact mark-delete position, and holds the whole state, because Pulsar reads
//! only the last entry. A state too large for one entry is split; see [`CursorLedger::append_state`]. All parts of such
//! a snapshot except the last still refer to the previous snapshot, so a crash in between loses nothing.
//!
//! A new cursor ledger takes effect in this order: it is created, a full snapshot in it becomes durable, and
//! `ManagedCursorInfo` is pointed to it by compare-and-set. Only then is the old ledger deleted. Until then, an
//! acknowledgement is confirmed only if both ledgers have it; see [`Installation`].
//!
//! While no ledger can be created, as on full disks, the state is written to the node. One that is too large for that
//! gets a ledger from the [reserve](ledger::reserve).

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use metadata::{Expected, Revision};
use prost::Message;

use self::installation::Installation;
use crate::acks::{Acks, Changes, partial_info, range_info};
use crate::appender::{Appender, WriterResponse};
use crate::config::ManagedLedgerConfig;
use crate::cursor_ledger::{CursorLedger, EntryExtras, Progress, State};
use crate::effect::{CursorError, Effect, Effects, Now};
use crate::formats::{LongProperty, ManagedCursorInfo, StringProperty};
use crate::ledger_list::LedgerList;
use crate::position::Position;
use crate::unknown::MANAGED_CURSOR_INFO;

mod installation;

/// The prefix of a cursor's properties that name ledgers to delete. A compacted ledger is among them while it is written,
/// so in an outdated state of the cursor they may name the only copy of a topic's keys.
pub const OBSOLETE_LEDGER: &str = "hulse.obsoleteLedger.";

/// An acknowledgement from a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ack {
    /// Acknowledges one entry. For a batch index acknowledgement, `remaining` holds the words of a bit set in which 1
    /// marks an unacknowledged message. If it is empty, the whole entry is acknowledged.
    Individual { position: Position, remaining: Vec<i64> },
    /// Acknowledges everything up to and including an entry. `remaining` is a bit set as in `Individual`, and applies
    /// to the last entry only.
    Cumulative { position: Position, remaining: Vec<i64> },
}

/// Where a new cursor starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialPosition {
    Earliest,
    Latest,
    /// Everything up to and including this position counts as acknowledged.
    After(Position),
}

/// The parameters for creating a cursor.
#[derive(Clone, Debug)]
pub struct NewCursor {
    /// The subscription's name, not URL-encoded. This crate encodes it for the metadata path.
    pub name: String,
    pub initial: InitialPosition,
    /// Whether the cursor is stored. A non-durable cursor lives in memory and does not prevent trimming.
    pub durable: bool,
    /// Pulsar's numeric cursor `properties`, such as `pulsar.replicated.subscription`.
    pub properties: Vec<(String, i64)>,
    /// The subscription's properties (Pulsar's `cursorProperties`).
    pub cursor_properties: Vec<(String, String)>,
}

/// See [`ManagedLedger::cursor_stats`](crate::ManagedLedger::cursor_stats).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorStats {
    pub mark_delete: Position,
    /// The cursor ledger being written and its last durable entry. `None` if there is none, as when the state is in the
    /// metadata node or is not stored.
    pub ledger: Option<(LedgerId, EntryId)>,
    /// When that ledger was created, in Unix milliseconds. Without a ledger, when the managed ledger was opened.
    pub switched_ms: u64,
    /// Acknowledged ranges after the mark-delete position as ledger, first entry and last entry, up to the requested
    /// number.
    pub ranges: Vec<(LedgerId, i64, i64)>,
    /// Total number of acknowledged ranges.
    pub range_count: usize,
    /// Pulsar's numeric cursor `properties`.
    pub properties: Vec<(String, i64)>,
}

/// How a durable cursor has been stored since its managed ledger was opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct CursorCounts {
    pub ledger_writes: u64,
    pub ledger_errors: u32,
    pub node_writes: u32,
    pub node_errors: u32,
    /// What was read from its ledger when it was loaded.
    pub read_bytes: u32,
    /// What was written to its ledgers, without the replicas.
    pub written_bytes: u64,
    /// What was written to its ledgers, with all replicas.
    pub replicated_bytes: u64,
}

/// A background task that the managed ledger has to start for a cursor.
#[derive(Debug)]
pub(crate) enum CursorWork {
    CreateLedger,
    /// Like `CreateLedger`, but the ledger may be on full disks.
    CreateLedgerFromReserve,
    /// Writes the cursor's metadata node by compare-and-set.
    PutInfo(Bytes),
    DeleteLedger(LedgerId),
}

/// The position of one subscription in a managed ledger.
pub(crate) struct Cursor {
    pub name: String,
    pub acks: Acks,
    /// The persistence state, or `None` for a non-durable cursor.
    pub persistence: Option<Persistence>,
    /// The acknowledgements that no write covers yet.
    changes: Changes,
    /// Tokens of the receipts requested for changes that no append covers yet.
    waiting: Vec<u64>,
}

/// The persistence state of a durable cursor.
pub(crate) struct Persistence {
    /// Version of the metadata node, which the next compare-and-set expects.
    pub revision: Revision,
    /// The fields that every entry of the cursor ledger repeats.
    extras: EntryExtras,
    cursor_properties: Vec<StringProperty>,
    /// Protobuf fields that another version wrote into the node; see [`unknown`](crate::unknown).
    unknown: Vec<u8>,
    /// Tokens of the receipts requested for changes to `cursor_properties`, which are stored only in the node.
    property_updates: Vec<u64>,
    /// The cursor ledger that the metadata node refers to.
    pub ledger_in_node: Option<LedgerId>,
    /// The cursor ledger that is open for appends. The node refers to it.
    current: Option<Box<CursorLedger>>,
    next: Next,
    /// When the last write of the state was started, in monotonic milliseconds.
    last_write_ms: u64,
    /// Target of a reset that is not written yet. The next entry records only this position, because in a snapshot of
    /// several entries, acknowledgements from before the reset would mix with later ones.
    reset: Option<Position>,
    /// Whether the first snapshot of the next cursor ledger covers such a reset. If that snapshot fails, the current
    /// ledger must not be continued.
    next_covers_reset: bool,
    /// Whether the next write must be a full snapshot, because the recorded changes are incomplete.
    needs_snapshot: bool,
    /// An attempt to create a ledger has failed, and no new ledger has taken effect since.
    lacks_ledger: bool,
    room: NodeRoom,
    pub counts: CursorCounts,
    /// The `cursor_properties` in the node, while an update of them is not stored yet.
    stored_properties: Option<Box<[StringProperty]>>,
}

/// What fits into the cursor's node, as far as the store's refusals have shown. The cursor ledger has the rest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeRoom {
    WholeState,
    /// The position and all properties, but no individual acknowledgements.
    Properties,
    /// The position and the subscription's properties, but not the numeric ones, such as the state of deduplication.
    Position,
}

/// Progress of the switch to the next cursor ledger, or of a write to the cursor's node.
enum Next {
    /// No switch or node write is in progress.
    NotNeeded,
    /// The next ledger is being created.
    Creating,
    /// The new ledger exists, and is waiting for the current ledger's append in flight.
    Created(Box<CursorLedger>),
    /// The first snapshot is being written to the new ledger.
    Snapshotting(Box<CursorLedger>),
    /// The node is being changed to refer to the new ledger. Until that is settled, the node may refer
    /// to either. `retry_at` is set after a failed attempt.
    Installing { next: Box<Installation>, info: Bytes, retry_at: Option<u64> },
    /// A step failed, and a new ledger is created at this time (monotonic milliseconds).
    RetryAt(u64),
    /// No ledger can be created, so the whole state is written to the node, which completes the receipts in `tokens`.
    /// `retry_at` is set after a failed attempt.
    InNode { info: Bytes, tokens: Vec<u64>, retry_at: Option<u64> },
    /// The node is being rewritten only to change the subscription's properties. `retry_at` is set after a failed
    /// attempt.
    UpdatingProperties { info: Bytes, tokens: Vec<u64>, retry_at: Option<u64> },
    /// The cursor is closing, and its whole state is being written to the node. `retry_at` is set after a failed
    /// attempt.
    Closing { info: Bytes, retry_at: Option<u64> },
    /// The final state is in the node.
    Closed,
}

const RETRY_MS: u64 = 1000;

impl Cursor {
    pub(crate) fn new(name: String, acks: Acks, persistence: Option<Persistence>) -> Cursor {
        Cursor { name, acks, persistence, changes: Changes::default(), waiting: Vec::new() }
    }

    /// Applies an acknowledgement. If `token` is given, its receipt follows when the acknowledgement is durable.
    pub(crate) fn ack(&mut self, ack: &Ack, token: Option<u64>, ledger_list: &LedgerList, out: &mut Effects) {
        let before = self.acks.mark_delete();
        match ack {
            Ack::Individual { position, remaining } => {
                self.acks.ack(*position, remaining, ledger_list, &mut self.changes)
            }
            Ack::Cumulative { position, remaining } => {
                // The mark-delete position itself is not checked: stored acknowledgements may cover lost entries.
                let last = ledger_list.last();
                assert!(*position <= last, "cumulative acknowledgement of {position} is after the last entry {last}");
                self.acks.ack_through(*position, remaining, ledger_list, &mut self.changes);
            }
        }
        let after = self.acks.mark_delete();
        assert!(after >= before, "an acknowledgement moved the mark-delete position back from {before} to {after}");
        self.want_receipt(token, out);
    }

    /// Acknowledges all entries between two positions.
    pub(crate) fn ack_between(&mut self, after: Position, before: Position, ledger_list: &LedgerList) {
        self.acks.ack_between(after, before, ledger_list, &mut self.changes);
    }

    /// The subscription's properties; none for a non-durable cursor.
    pub(crate) fn properties(&self) -> impl Iterator<Item = (String, String)> {
        let stored = self.persistence.iter().flat_map(|store| &store.cursor_properties);
        stored.map(|property| (property.name.clone(), property.value.clone()))
    }

    pub(crate) fn stats(&self, max_ranges: usize, opened_ms: u64) -> CursorStats {
        let store = self.persistence.as_ref();
        let current = store.and_then(|store| store.current.as_ref());
        let properties = store.iter().flat_map(|store| &store.extras.properties);
        CursorStats {
            mark_delete: self.acks.mark_delete(),
            ledger: current.map(|ledger| (ledger.appender.ledger(), ledger.appender.last_confirmed())),
            switched_ms: current.map_or(opened_ms, |ledger| ledger.opened_unix_ms),
            ranges: self.acks.ranges().take(max_ranges).collect(),
            range_count: self.acks.range_count(),
            properties: properties.map(|property| (property.name.clone(), property.value)).collect(),
        }
    }

    /// Replaces Pulsar's numeric cursor `properties`.
    pub(crate) fn set_properties(&mut self, properties: Vec<LongProperty>, token: Option<u64>, out: &mut Effects) {
        if let Some(store) = &mut self.persistence {
            store.extras.properties = properties;
        }
        // Every entry holds the properties, so it is enough to trigger any write.
        self.changes.mark_delete = true;
        self.want_receipt(token, out);
    }

    /// Replaces the subscription's properties.
    pub(crate) fn set_subscription_properties(
        &mut self,
        properties: Vec<StringProperty>,
        token: u64,
        out: &mut Effects,
    ) {
        match &mut self.persistence {
            Some(store) => {
                let before = std::mem::replace(&mut store.cursor_properties, properties);
                store.stored_properties.get_or_insert_with(|| before.into());
                store.property_updates.push(token);
            }
            None => out.push(Effect::AckDone { token, result: Ok(()) }),
        }
    }

    /// Forgets all acknowledgements after `mark_delete`.
    pub(crate) fn reset(&mut self, mark_delete: Position, token: Option<u64>, out: &mut Effects) {
        self.acks = Acks::new(mark_delete);
        self.changes = Changes { mark_delete: true, ..Changes::default() };
        if let Some(store) = &mut self.persistence {
            store.reset = Some(mark_delete);
            // Unknown fields may describe acknowledgements that the reset revokes.
            store.unknown.clear();
            store.extras.unknown.clear();
        }
        self.want_receipt(token, out);
    }

    fn want_receipt(&mut self, token: Option<u64>, out: &mut Effects) {
        let Some(token) = token else { return };
        match &self.persistence {
            // An acknowledgement that changed nothing may duplicate one that is still in flight, and must wait for that
            // one.
            Some(store) if !self.changes.is_empty() || store.is_writing() => self.waiting.push(token),
            _ => out.push(Effect::AckDone { token, result: Ok(()) }),
        }
    }

    /// Starts every write that is possible now. `work` collects the tasks that the managed ledger has to run.
    pub(crate) fn drive(
        &mut self,
        now: Now,
        owner: u64,
        config: &ManagedLedgerConfig,
        out: &mut Effects,
        work: &mut Vec<CursorWork>,
    ) {
        let Some(store) = &mut self.persistence else {
            self.changes.clear();
            return;
        };
        let lazily_due = !self.changes.is_empty()
            && now.monotonic_ms.saturating_sub(store.last_write_ms) >= config.lazy_cursor_interval.as_millis() as u64;
        // If the state is stored only in the node, it must fit there when the node is rewritten. Otherwise it moves to
        // a ledger first.
        let has_property_updates = !store.property_updates.is_empty();
        let may_update_properties =
            has_property_updates && (store.ledger_in_node.is_some() || fits_into_node(&self.acks, store.room, config));
        let wanted = !self.waiting.is_empty() || lazily_due || has_property_updates && !may_update_properties;
        store.next = match std::mem::replace(&mut store.next, Next::NotNeeded) {
            Next::NotNeeded if may_update_properties => {
                let info = match store.ledger_in_node {
                    Some(ledger) => {
                        let info = store.info_of(self.acks.mark_delete(), now);
                        store.value_of(&ManagedCursorInfo { cursors_ledger_id: ledger.0, ..info })
                    }
                    None => store.full_info(&self.acks, now),
                };
                work.push(CursorWork::PutInfo(info.clone()));
                Next::UpdatingProperties { info, tokens: std::mem::take(&mut store.property_updates), retry_at: None }
            }
            Next::UpdatingProperties { info, tokens, retry_at: Some(at) } if at <= now.monotonic_ms => {
                work.push(CursorWork::PutInfo(info.clone()));
                Next::UpdatingProperties { info, tokens, retry_at: None }
            }
            Next::NotNeeded if store.current.is_none() && wanted => {
                work.push(CursorWork::CreateLedger);
                Next::Creating
            }
            Next::NotNeeded if store.current.as_ref().is_some_and(|ledger| ledger.is_full(now, config)) => {
                work.push(CursorWork::CreateLedger);
                Next::Creating
            }
            Next::RetryAt(at) if at <= now.monotonic_ms => {
                // A ledger in the reserve is rolled over there too, or it would grow without a bound.
                let is_in_reserve = store.current.as_ref().is_some_and(|current| current.appender.uses_reserve());
                work.push(
                    match store.lacks_ledger && (is_in_reserve || !fits_into_node(&self.acks, store.room, config)) {
                        true => CursorWork::CreateLedgerFromReserve,
                        false => CursorWork::CreateLedger,
                    },
                );
                Next::Creating
            }
            Next::Created(mut ledger) if store.current.as_ref().is_none_or(|current| current.in_flight.is_none()) => {
                let tokens = std::mem::take(&mut self.waiting);
                ledger.append_state(&store.state(&self.acks, &self.changes), config, owner, tokens, out);
                self.changes.clear();
                store.next_covers_reset = store.reset.take().is_some();
                store.needs_snapshot = false;
                store.last_write_ms = now.monotonic_ms;
                Next::Snapshotting(ledger)
            }
            Next::Installing { next, info, retry_at: Some(at) } if at <= now.monotonic_ms => {
                work.push(CursorWork::PutInfo(info.clone()));
                Next::Installing { next, info, retry_at: None }
            }
            Next::InNode { info, tokens, retry_at: Some(at) } if at <= now.monotonic_ms => {
                work.push(CursorWork::PutInfo(info.clone()));
                Next::InNode { info, tokens, retry_at: None }
            }
            Next::Closing { info, retry_at: Some(at) } if at <= now.monotonic_ms => {
                work.push(CursorWork::PutInfo(info.clone()));
                Next::Closing { info, retry_at: None }
            }
            other => other,
        };
        let free = matches!(store.next, Next::NotNeeded | Next::Creating | Next::RetryAt(_));
        if let Some(mut ledger) = store.current.take_if(|ledger| free && wanted && ledger.in_flight.is_none()) {
            let tokens = std::mem::take(&mut self.waiting);
            ledger.append_state(&store.state(&self.acks, &self.changes), config, owner, tokens, out);
            store.current = Some(ledger);
            self.changes.clear();
            store.reset = None;
            store.needs_snapshot = false;
            store.last_write_ms = now.monotonic_ms;
        } else if matches!(store.next, Next::Installing { .. }) {
            self.write_to_both(now, owner, config, out);
        }
    }

    /// Records that no ledger could be created. Returns false if that was already known.
    pub(crate) fn note_failed_creation(&mut self) -> bool {
        self.persistence.as_mut().is_some_and(|store| !std::mem::replace(&mut store.lacks_ledger, true))
    }

    /// Handles the result of creating a cursor ledger. `created` is `None` on failure.
    pub(crate) fn ledger_created(
        &mut self,
        now: Now,
        created: Option<Box<Appender>>,
        config: &ManagedLedgerConfig,
        work: &mut Vec<CursorWork>,
    ) {
        let Some(store) = &mut self.persistence else { return };
        match (std::mem::replace(&mut store.next, Next::NotNeeded), created) {
            (Next::Creating, Some(appender)) => store.next = Next::Created(CursorLedger::new(appender, now)),
            // Retry later if the current ledger still accepts appends and is merely due for rollover, or if the state
            // is too large for the node.
            (Next::Creating, None) if store.current.is_some() || !fits_into_node(&self.acks, store.room, config) => {
                store.next = Next::RetryAt(now.monotonic_ms + RETRY_MS);
            }
            (Next::Creating, None) => {
                let info = store.full_info(&self.acks, now);
                work.push(CursorWork::PutInfo(info.clone()));
                store.next = Next::InNode { info, tokens: std::mem::take(&mut self.waiting), retry_at: None };
                self.changes.clear();
                store.reset = None;
                store.needs_snapshot = false;
                store.last_write_ms = now.monotonic_ms;
            }
            // The cursor was closed or failed in the meantime, so the new ledger is not needed.
            (other, created) => {
                store.next = other;
                work.extend(created.map(|appender| CursorWork::DeleteLedger(appender.ledger())));
            }
        }
    }

    /// Returns the revision of the cursor's node after the last write.
    pub(crate) fn revision(&self) -> Revision {
        self.persistence.as_ref().map_or(Revision::NOT_STORED, |store| store.revision)
    }

    /// Returns whether a write to the cursor's node is in flight.
    pub(crate) fn is_writing_node(&self) -> bool {
        let next = self.persistence.as_ref().map(|store| &store.next);
        matches!(
            next,
            Some(
                Next::Installing { retry_at: None, .. }
                    | Next::InNode { retry_at: None, .. }
                    | Next::UpdatingProperties { retry_at: None, .. }
                    | Next::Closing { retry_at: None, .. }
            )
        )
    }

    /// Runs the timers of the current cursor ledger.
    pub(crate) fn tick(&mut self, now: Now, out: &mut Effects) {
        if let Some(current) = self.persistence.as_mut().and_then(|store| store.current.as_mut()) {
            current.appender.tick(now, out);
        }
    }

    pub(crate) fn shrink(&mut self) {
        if let Some(current) = self.persistence.as_mut().and_then(|store| store.current.as_mut()) {
            current.appender.shrink();
        }
    }

    /// Returns whether a response for `ledger` belongs to this cursor.
    pub(crate) fn writes_to(&self, ledger: LedgerId) -> bool {
        let Some(store) = &self.persistence else { return false };
        let next = match &store.next {
            Next::Snapshotting(next) => Some(next),
            Next::Installing { next, .. } if !next.has_failed => Some(&next.ledger),
            _ => None,
        };
        store.current.iter().chain(next).any(|cursor_ledger| cursor_ledger.appender.ledger() == ledger)
    }

    /// Handles a response for the current cursor ledger, or for the next one.
    pub(crate) fn on_response(
        &mut self,
        now: Now,
        answer: WriterResponse,
        out: &mut Effects,
        work: &mut Vec<CursorWork>,
    ) {
        let Some(store) = &mut self.persistence else { return };
        let ledger = answer.ledger();
        if let Next::Snapshotting(next) = &mut store.next
            && next.appender.ledger() == ledger
        {
            match next.on_answer(answer, &mut store.counts, out) {
                Progress::Pending => {}
                Progress::Durable(tokens) => {
                    let info = ManagedCursorInfo {
                        cursors_ledger_id: ledger.0,
                        ..store.info_of(self.acks.mark_delete(), now)
                    };
                    let info = store.value_of(&info);
                    let Next::Snapshotting(mut next) = std::mem::replace(&mut store.next, Next::NotNeeded) else {
                        return;
                    };
                    next.appender.cleanup.naming(Expected::Revision(store.revision));
                    let next = Installation::new(next, tokens);
                    store.next = Next::Installing { next, info: info.clone(), retry_at: None };
                    work.push(CursorWork::PutInfo(info));
                }
                Progress::Failed(tokens) => {
                    self.retry(now, tokens, Some(ledger), work);
                }
            }
            return;
        }
        if let Next::Installing { next, .. } = &mut store.next
            && next.ledger.appender.ledger() == ledger
        {
            match next.ledger.on_answer(answer, &mut store.counts, out) {
                Progress::Pending => {}
                Progress::Durable(tokens) => next.receipts.extend(tokens),
                Progress::Failed(tokens) => {
                    next.has_failed = true;
                    self.waiting.splice(0..0, tokens);
                    self.changes.mark_delete = true;
                }
            }
            return;
        }
        let Some(current) = store.current.as_mut().filter(|current| current.appender.ledger() == ledger) else {
            return;
        };
        match current.on_answer(answer, &mut store.counts, out) {
            Progress::Pending => {}
            Progress::Durable(tokens) => confirm(tokens, out),
            Progress::Failed(tokens) => {
                // The ledger accepts no more appends. The next one starts with a snapshot, which covers the failed
                // changes.
                store.current = None;
                self.waiting.splice(0..0, tokens);
                self.changes.mark_delete = true;
                if matches!(store.next, Next::NotNeeded) {
                    store.next = Next::RetryAt(now.monotonic_ms);
                }
            }
        }
    }

    /// Handles the result of a write to the cursor's node. `version` is the node's new version, or `None` on failure.
    pub(crate) fn info_put(
        &mut self,
        now: Now,
        revision: Option<Revision>,
        out: &mut Effects,
        work: &mut Vec<CursorWork>,
    ) {
        let Some(store) = &mut self.persistence else { return };
        if matches!(store.next, Next::InNode { .. }) {
            let count = if revision.is_some() { &mut store.counts.node_writes } else { &mut store.counts.node_errors };
            *count = count.saturating_add(1);
        }
        match (std::mem::replace(&mut store.next, Next::NotNeeded), revision) {
            (Next::Installing { next, .. }, Some(revision)) => {
                store.revision = revision;
                let old = store.ledger_in_node.replace(next.ledger.appender.ledger());
                work.extend(old.map(CursorWork::DeleteLedger));
                let Installation { mut ledger, receipts, has_failed, .. } = *next;
                ledger.appender.cleanup.named();
                confirm(receipts, out);
                store.current = (!has_failed).then_some(ledger);
                store.next_covers_reset = false;
                store.lacks_ledger = false;
            }
            (Next::Installing { next, info, .. }, None) => {
                store.next = Next::Installing { next, info, retry_at: Some(now.monotonic_ms + RETRY_MS) };
            }
            (Next::InNode { info, tokens, .. }, None) => {
                store.next = Next::InNode { info, tokens, retry_at: Some(now.monotonic_ms + RETRY_MS) };
            }
            (Next::InNode { tokens, .. }, Some(revision)) => {
                store.revision = revision;
                work.extend(store.ledger_in_node.take().map(CursorWork::DeleteLedger));
                confirm(tokens, out);
            }
            (Next::UpdatingProperties { info, tokens, .. }, None) => {
                store.next = Next::UpdatingProperties { info, tokens, retry_at: Some(now.monotonic_ms + RETRY_MS) };
            }
            (Next::UpdatingProperties { info, tokens, .. }, Some(revision)) => {
                let stored = ManagedCursorInfo::decode(info).ok().filter(|_| !store.property_updates.is_empty());
                store.stored_properties = stored.map(|stored| stored.cursor_properties.into());
                store.revision = revision;
                confirm(tokens, out);
            }
            (Next::Closing { info, .. }, None) => {
                store.next = Next::Closing { info, retry_at: Some(now.monotonic_ms + RETRY_MS) };
            }
            (Next::Closing { .. }, Some(revision)) => {
                store.revision = revision;
                work.extend(store.ledger_in_node.take().map(CursorWork::DeleteLedger));
                store.current = None;
                store.next = Next::Closed;
                confirm(std::mem::take(&mut self.waiting), out);
            }
            (other, _) => store.next = other,
        }
    }

    /// Handles a write of the node that the store has refused for its size, by leaving more to the cursor ledger. The
    /// last resort is to refuse an update of the subscription's properties. Returns `false` if nothing is left to try.
    pub(crate) fn shrink_node(&mut self, now: Now, out: &mut Effects) -> bool {
        let Some(store) = &mut self.persistence else { return false };
        if store.room == NodeRoom::Position && store.stored_properties.is_none() {
            return false;
        }
        if let Next::UpdatingProperties { tokens, .. } = &mut store.next {
            store.property_updates.splice(0..0, std::mem::take(tokens));
        }
        store.room = match store.room {
            NodeRoom::WholeState => NodeRoom::Properties,
            NodeRoom::Properties => NodeRoom::Position,
            NodeRoom::Position => {
                store.cursor_properties = store.stored_properties.take().unwrap_or_default().into();
                let refuse = |token| Effect::AckDone { token, result: Err(CursorError::PropertiesTooLarge) };
                out.extend(store.property_updates.drain(..).map(refuse));
                NodeRoom::WholeState
            }
        };
        match std::mem::replace(&mut store.next, Next::NotNeeded) {
            Next::Installing { next, .. } => {
                let info = store.info_of(self.acks.mark_delete(), now);
                let info =
                    store.value_of(&ManagedCursorInfo { cursors_ledger_id: next.ledger.appender.ledger().0, ..info });
                store.next = Next::Installing { next, info, retry_at: Some(now.monotonic_ms) };
            }
            Next::InNode { tokens, .. } => self.retry(now, tokens, None, &mut Vec::new()),
            Next::Closing { .. } => (self.changes.mark_delete, store.needs_snapshot) = (true, true),
            Next::UpdatingProperties { .. } => {}
            other => store.next = other,
        }
        true
    }

    /// Handles a failed first snapshot: requeues its receipts, deletes its ledger and schedules a new one.
    fn retry(&mut self, now: Now, tokens: Vec<u64>, failed_ledger: Option<LedgerId>, work: &mut Vec<CursorWork>) {
        let Some(store) = &mut self.persistence else { return };
        store.next = Next::RetryAt(now.monotonic_ms + RETRY_MS);
        self.waiting.splice(0..0, tokens);
        // The changes that the failed snapshot covered are not in any ledger that the node refers to.
        self.changes.mark_delete = true;
        store.needs_snapshot = true;
        if std::mem::take(&mut store.next_covers_reset) {
            store.current = None;
        }
        work.extend(failed_ledger.map(CursorWork::DeleteLedger));
    }

    /// Advances a clean close, which starts once nothing is in flight. Returns `false` if the caller must call it again
    /// after the next event.
    ///
    /// A cursor with few ranges is written to its node. One with many ends its ledger with a snapshot.
    pub(crate) fn close(
        &mut self,
        now: Now,
        owner: u64,
        config: &ManagedLedgerConfig,
        out: &mut Effects,
        work: &mut Vec<CursorWork>,
    ) -> bool {
        let Some(store) = &mut self.persistence else { return true };
        if matches!(store.next, Next::NotNeeded | Next::RetryAt(_))
            && store.current.as_ref().is_none_or(|current| current.in_flight.is_none())
        {
            let ends_with_changes = store.current.as_ref().is_some_and(|current| current.ends_with_changes);
            let unwritten =
                !self.changes.is_empty() || !self.waiting.is_empty() || store.needs_snapshot || ends_with_changes;
            if !unwritten && store.ledger_in_node.is_none() {
                return true;
            }
            if fits_into_node(&self.acks, store.room, config) {
                let info = store.full_info(&self.acks, now);
                store.next = Next::Closing { info: info.clone(), retry_at: None };
                self.changes.clear();
                work.push(CursorWork::PutInfo(info));
            } else if unwritten {
                let tokens = std::mem::take(&mut self.waiting);
                store.needs_snapshot = true;
                match store.current.take() {
                    Some(mut current) => {
                        current.append_state(&store.state(&self.acks, &self.changes), config, owner, tokens, out);
                        store.current = Some(current);
                        self.changes.clear();
                        store.reset = None;
                        store.needs_snapshot = false;
                    }
                    // A close does not wait for a ledger that has failed. Messages acknowledged without a receipt will be redelivered.
                    None if store.lacks_ledger => {
                        self.waiting = tokens;
                        return true;
                    }
                    None => {
                        self.waiting = tokens;
                        work.push(CursorWork::CreateLedger);
                        store.next = Next::Creating;
                    }
                }
            } else {
                return true;
            }
            return false;
        }
        self.drive(now, owner, config, out, work);
        self.persistence.as_ref().is_none_or(|store| matches!(store.next, Next::Closed))
    }

    /// Removes and returns the tokens of all pending receipts, so that the caller can fail them.
    pub(crate) fn take_tokens(&mut self) -> Vec<u64> {
        let mut tokens = Vec::new();
        if let Some(store) = &mut self.persistence {
            tokens.append(&mut store.property_updates);
            if let Next::InNode { tokens: held, .. } | Next::UpdatingProperties { tokens: held, .. } = &mut store.next {
                tokens.append(held);
            }
            let next = match &mut store.next {
                Next::Created(ledger) | Next::Snapshotting(ledger) => Some(ledger),
                Next::Installing { next, .. } => {
                    tokens.append(&mut next.receipts);
                    Some(&mut next.ledger)
                }
                _ => None,
            };
            let flights = store.current.iter_mut().chain(next).filter_map(|ledger| ledger.in_flight.take());
            tokens.extend(flights.flat_map(|flight| flight.tokens));
        }
        tokens.append(&mut self.waiting);
        tokens
    }

    /// Returns the ledgers that must be deleted with the cursor.
    pub(crate) fn ledgers(&self) -> Vec<LedgerId> {
        let Some(store) = &self.persistence else { return Vec::new() };
        let next = match &store.next {
            Next::Created(ledger) | Next::Snapshotting(ledger) => Some(ledger.appender.ledger()),
            Next::Installing { next, .. } => Some(next.ledger.appender.ledger()),
            _ => None,
        };
        store.ledger_in_node.into_iter().chain(next).collect()
    }
}

/// Returns whether there are few enough ranges and partly acknowledged batches to store the state in the node.
fn fits_into_node(acks: &Acks, room: NodeRoom, config: &ManagedLedgerConfig) -> bool {
    let holes = acks.count_ranges(config.max_ranges_in_metadata + 1) + acks.partial().len();
    room == NodeRoom::WholeState && holes <= config.max_ranges_in_metadata
}

fn confirm(tokens: Vec<u64>, out: &mut Effects) {
    out.extend(tokens.into_iter().map(|token| Effect::AckDone { token, result: Ok(()) }));
}

impl Persistence {
    /// Creates the state for a cursor whose node holds `info` and the unrecognized protobuf fields `unknown`.
    pub(crate) fn new(info: &ManagedCursorInfo, unknown: Vec<u8>, revision: Revision) -> Persistence {
        Persistence {
            revision,
            extras: EntryExtras { properties: info.properties.clone(), unknown: Vec::new() },
            cursor_properties: info.cursor_properties.clone(),
            unknown,
            property_updates: Vec::new(),
            ledger_in_node: (info.cursors_ledger_id >= 0).then_some(LedgerId(info.cursors_ledger_id)),
            current: None,
            next: Next::NotNeeded,
            last_write_ms: 0,
            reset: None,
            next_covers_reset: false,
            needs_snapshot: false,
            lacks_ledger: false,
            room: NodeRoom::WholeState,
            counts: CursorCounts::default(),
            stored_properties: None,
        }
    }

    fn state<'a>(&'a self, acks: &'a Acks, changes: &'a Changes) -> State<'a> {
        State { acks, extras: &self.extras, changes, reset: self.reset, needs_snapshot: self.needs_snapshot }
    }

    /// Adopts the properties and unknown fields of the cursor ledger's last entry.
    pub(crate) fn set_extras(&mut self, extras: EntryExtras) {
        self.extras = extras;
    }

    pub(crate) fn properties_mut(&mut self) -> &mut Vec<LongProperty> {
        &mut self.extras.properties
    }

    /// Takes the [`OBSOLETE_LEDGER`] properties out of a state that may be outdated, and returns their ledgers.
    pub(crate) fn spare_obsolete_ledgers(&mut self) -> Vec<i64> {
        let obsolete = self.extras.properties.extract_if(.., |property| property.name.starts_with(OBSOLETE_LEDGER));
        obsolete.map(|property| property.value).collect()
    }

    fn is_writing(&self) -> bool {
        let next = !matches!(self.next, Next::NotNeeded | Next::RetryAt(_));
        next || self.current.as_ref().is_some_and(|ledger| ledger.in_flight.is_some())
    }

    /// Builds the node's content without individual acknowledgements and without a cursor ledger.
    fn info_of(&self, mark_delete: Position, now: Now) -> ManagedCursorInfo {
        ManagedCursorInfo {
            cursors_ledger_id: -1,
            mark_delete_ledger_id: Some(mark_delete.ledger.0),
            mark_delete_entry_id: Some(mark_delete.entry.0),
            properties: if self.room == NodeRoom::Position { Vec::new() } else { self.extras.properties.clone() },
            last_active: Some(now.unix_ms as i64),
            cursor_properties: self.cursor_properties.clone(),
            ..ManagedCursorInfo::default()
        }
    }

    /// Encodes `info` and the preserved unknown fields as the value of the node.
    fn value_of(&self, info: &ManagedCursorInfo) -> Bytes {
        MANAGED_CURSOR_INFO.with_unknown(info.encode_to_vec(), &self.unknown).into()
    }

    /// Encodes the cursor's whole state as the value of the node.
    fn full_info(&self, acks: &Acks, now: Now) -> Bytes {
        self.value_of(&ManagedCursorInfo {
            individual_deleted_messages: acks.ranges().map(range_info).collect(),
            batched_entry_deletion_index_info: acks.partial().map(partial_info).collect(),
            version: Some(self.revision.version + 1),
            ..self.info_of(acks.mark_delete(), now)
        })
    }
}

/// Returns the initial content of a new cursor's node.
pub(crate) fn initial_info(cursor: &NewCursor, mark_delete: Position, now: Now) -> ManagedCursorInfo {
    let long = |(name, value): &(String, i64)| LongProperty { name: name.clone(), value: *value };
    let string = |(name, value): &(String, String)| StringProperty { name: name.clone(), value: value.clone() };
    ManagedCursorInfo {
        cursors_ledger_id: -1,
        mark_delete_ledger_id: Some(mark_delete.ledger.0),
        mark_delete_entry_id: Some(mark_delete.entry.0),
        properties: cursor.properties.iter().map(long).collect(),
        last_active: Some(now.unix_ms as i64),
        cursor_properties: cursor.cursor_properties.iter().map(string).collect(),
        ..ManagedCursorInfo::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger_list::LedgerSummary;

    #[test]
    #[should_panic(expected = "cumulative acknowledgement of 3:2 is after the last entry 3:1")]
    fn mark_delete_never_passes_the_last_confirmed_entry() {
        let mut ledger_list = LedgerList::default();
        ledger_list.insert(LedgerId(3), LedgerSummary { entries: 2, ..LedgerSummary::default() });
        let mut cursor = Cursor::new("s".to_owned(), Acks::new(ledger_list.start()), None);
        let ack = Ack::Cumulative { position: Position::new(3, 2), remaining: Vec::new() };
        cursor.ack(&ack, None, &ledger_list, &mut Vec::new());
    }
}
