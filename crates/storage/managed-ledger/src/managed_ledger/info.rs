//! Updates of `ManagedLedgerInfo`, the metadata node that lists the ledgers. One compare-and-set runs at a time, and is
//! retried until its outcome is known. Rollover, recovery, trimming, thinning, offloading and termination change this
//! node.

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};
use prost::Message;

use super::carrying::Thinning;
use super::creation::CREATED_MS;
use super::offloading::run_offload;
use super::*;
use crate::config::{Retention, RetentionTime};
use crate::effect::CursorError;
use crate::formats::{LedgerInfo, ManagedLedgerInfo, NestedPositionInfo, OffloadContext};
use crate::ledger_list::LedgerSummary;
use crate::limits::trimmable;
use crate::offload::deletions::{self, Deletion};
use crate::offload::work::OffloadWork;
use crate::stored_list::path_of;
use crate::stored_list::writing::{Content, ListPut, Written, check_room};
use crate::task::{Context, PutError};
use crate::unknown::MANAGED_LEDGER_INFO;

/// Hulse's property for the index of the next message at the time the node was written. It keeps the index from
/// restarting when all entries are trimmed.
pub const NEXT_INDEX: &str = "hulse.next-index";

/// Hulse's property of a node that lists no open ledger, as `ledger:token`. The highest ledger id that the log has used
/// keeps positions from going back when all ledgers are trimmed. The random token of the owner keeps it from taking
/// another owner's equal write for its own.
pub const LAST_LEDGER: &str = "hulse.last-ledger";

/// Whether the node was written after all its ledgers were closed, so that it has their sizes and the exact
/// [`NEXT_INDEX`]. A broker that does not know [`LAST_LEDGER`] keeps it, but lists an open or a later ledger.
#[must_use]
pub fn is_settled(info: &ManagedLedgerInfo) -> bool {
    let is_closed = |listed: &LedgerInfo| listed.timestamp.unwrap_or(0) > 0 && listed.entries.is_some();
    last_ledger(info).is_some_and(|last| {
        info.ledger_info.last().is_none_or(|listed| is_closed(listed) && listed.ledger_id <= last.0)
    })
}

/// Returns the ledger id in [`LAST_LEDGER`].
#[must_use]
pub fn last_ledger(info: &ManagedLedgerInfo) -> Option<LedgerId> {
    let property = info.properties.iter().find(|property| property.key == LAST_LEDGER)?;
    property.value.split_once(':')?.0.parse().ok().map(LedgerId)
}

/// Hulse's property for a ledger id. The retention policy does not keep the ledgers before it.
pub const RELEASED_BEFORE: &str = "hulse.released-before-ledger";

/// The most ledgers that one write trims. It bounds the deletions that start at once, and the delay of a rollover.
const MAX_TRIMMED: usize = 1000;

/// The space that properties must leave in the node, so that the head of a paged list always fits beside them.
const HEAD_ROOM_BYTES: usize = 2048;

/// The new state of some ledgers. `None` removes a ledger.
type LedgerChanges = Vec<(LedgerId, Option<LedgerSummary>)>;

/// The steps of one write of the node, in their order. Each may be repeated.
#[derive(Debug)]
pub(crate) struct InfoWork {
    /// A ledger to seal, with its last entry and length.
    close: Option<(LedgerId, EntryId, u64)>,
    /// A size that the store must accept for one node.
    needed_bytes: Option<usize>,
    /// The deletions to record, because the write drops their references.
    deletions: Vec<Deletion>,
    put: ListPut,
}

impl InfoWork {
    pub(crate) async fn run(&self, context: &Context) -> Result<Written, PutError> {
        if let Some((ledger, last, length)) = self.close {
            context.ledgers.close(ledger, last, length).await.map_err(PutError::Close)?;
        }
        if let Some(bytes) = self.needed_bytes {
            check_room(&*context.metadata, bytes).await.map_err(PutError::Put)?;
        }
        deletions::record(context, &self.deletions).await.map_err(PutError::Put)?;
        self.put.run(&*context.metadata).await.map_err(PutError::Put)
    }
}

/// A write of the node that is in flight or waiting for a retry.
pub(super) struct InfoPut {
    work: Arc<InfoWork>,
    change: InfoChange,
    /// When to retry after a failed attempt, in monotonic milliseconds.
    retry_at: Option<u64>,
}

impl InfoPut {
    /// Returns whether an attempt is in flight.
    pub(super) fn is_running(&self) -> bool {
        self.retry_at.is_none()
    }
}

/// Selects the ledgers that [`ManagedLedger::request_trim`] keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimKeeps {
    /// Keeps unconsumed ledgers and those within the retention policy.
    Retained,
    /// Like `Retained`, but the ledgers before this one are beyond the retention size, if there is one. This is for a log
    /// that shares that size with others.
    RetainedFrom(LedgerId),
    /// Keeps only unconsumed ledgers, ignoring the retention policy.
    Unconsumed,
}

/// The change that takes effect once the node is written.
enum InfoChange {
    /// The ledger that was open is closed, and adds go to `next` if there is one. The ledgers that `changes` removes are
    /// empty.
    Switched {
        changes: LedgerChanges,
        next: Option<Box<Appender>>,
    },
    /// The next ledger is listed, and may take adds.
    ListedAhead,
    /// Ledger `sealed` is closed. Adds already go to `next`.
    Sealed {
        sealed: LedgerId,
        entries: u64,
        next: LedgerId,
    },
    /// These ledgers are no longer listed and can be deleted.
    Trimmed {
        ledgers: Vec<LedgerId>,
        /// One for each of `ledgers`.
        permits: Vec<Permit>,
        /// Tokens of the trim requests that this change completes.
        tokens: Vec<u64>,
        /// The deletions of the ledgers' objects in tiered storage.
        deletions: Vec<Deletion>,
    },
    /// A remainder replaces a ledger.
    Thinned(Box<Thinning>),
    /// The offloader has changed what the node says about a ledger.
    Offloaded {
        deletions: Vec<Deletion>,
    },
    Terminated {
        at: Position,
    },
    /// A property that no request waits for.
    OwnProperty,
    Properties {
        /// The properties to set, or to remove if they have no value.
        changes: Vec<(String, Option<String>)>,
        token: u64,
    },
}

impl InfoChange {
    /// The deletions that are recorded before the node is written, and finished afterwards.
    fn deletions(&self) -> &[Deletion] {
        match self {
            InfoChange::Trimmed { deletions, .. } | InfoChange::Offloaded { deletions } => deletions,
            _ => &[],
        }
    }
}

impl ManagedLedger {
    /// Closes the drained open ledger and continues in the next one if that is ready.
    pub(super) fn switch(&mut self, now: Now, out: &mut Effects) {
        let (full, summary, next) = self.leave_ledger(now);
        let close = (full.ledger(), full.last_confirmed(), full.length());
        self.put_switched(Some((full.ledger(), summary)), next, Some(close), out);
    }

    /// Starts the node write that lists `next` as a second open ledger.
    pub(super) fn put_listed_ahead(&mut self, next: LedgerId, out: &mut Effects) {
        self.listed_ahead = Some(next);
        self.start_put(Vec::new(), None, InfoChange::ListedAhead, out);
    }

    /// Starts closing the first of two open ledgers.
    pub(super) fn put_sealed(&mut self, full: &Appender, summary: LedgerSummary, next: LedgerId, out: &mut Effects) {
        let (sealed, entries) = (full.ledger(), summary.entries);
        let changes = vec![(sealed, Some(summary)), (next, Some(LedgerSummary::default()))];
        let close = (sealed, full.last_confirmed(), full.length());
        self.start_put(changes, Some(close), InfoChange::Sealed { sealed, entries, next }, out);
    }

    /// Records the result of recovery in the node.
    pub(super) fn record_recovered(&mut self, now: Now, found: Recovered, out: &mut Effects) {
        let Writing::Recovering { ledger, .. } = self.writing else { return };
        let part = LedgerSummary {
            entries: (found.last.0 + 1) as u64,
            bytes: found.length,
            closed_ms: Some(now.unix_ms),
            offload_context: self.ledger_list.get(ledger).and_then(|part| part.offload_context.clone()),
            remainder: None,
        };
        let known = self.ledger_list.get(ledger).map_or(0, |part| part.entries);
        if part.entries < known {
            return self
                .fence(format!("ledger {ledger} lost confirmed entries: {} of {known} are left", part.entries), out);
        }
        // Adds with an unknown outcome may have been recovered, with the indexes that they were given.
        self.confirmed_index = found.tail.continue_from(self.confirmed_index, &self.config);
        self.sent_index = self.confirmed_index;
        self.writing = Writing::Switching;
        self.put_switched(Some((ledger, part)), None, None, out);
    }

    /// Starts the node write that records a ledger as `sealed`, `next` as open, or both. An empty ledger stays listed
    /// until it has a successor, because the one before it may have left its bookies.
    pub(super) fn put_switched(
        &mut self,
        sealed: Option<(LedgerId, LedgerSummary)>,
        mut next: Option<Box<Appender>>,
        close: Option<(LedgerId, EntryId, u64)>,
        out: &mut Effects,
    ) {
        let mut changes = LedgerChanges::new();
        if let Some((sealed, summary)) = sealed {
            let confirmed = self.ledger_list.get(sealed).map_or(0, |listed| listed.entries);
            assert!(
                summary.entries >= confirmed,
                "ledger {sealed} is sealed with {} of {confirmed} confirmed entries",
                summary.entries
            );
            changes.push((sealed, (summary.entries > 0 || next.is_none()).then_some(summary)));
        } else if let Some((empty, _)) = self.ledger_list.newest().filter(|(_, part)| part.entries == 0) {
            changes.push((empty, None));
        }
        if let Some(next) = &mut next {
            next.cleanup.naming(Expected::Version(self.info_version));
            changes.push((next.ledger(), Some(LedgerSummary::default())));
            self.listed_ahead.take_if(|listed| *listed == next.ledger());
        }
        changes.extend(self.listed_ahead.take().map(|unused| (unused, None)));
        self.start_put(changes.clone(), close, InfoChange::Switched { changes, next }, out);
    }

    /// Deletes the ledgers that all durable cursors have consumed, without waiting for the next
    /// [`ManagedLedger::tick`]. The open ledger always stays. [`Effect::AckDone`] follows when the ledgers are no
    /// longer part of the topic, even if there were none.
    pub fn request_trim(&mut self, now: Now, keeps: TrimKeeps, token: u64, out: &mut Effects) {
        let refused = match &self.writing {
            Writing::Fenced { reason } => Some(CursorError::Fenced { reason: reason.clone() }),
            Writing::Closed => Some(CursorError::Closed),
            _ if self.closing.is_some() => Some(CursorError::Closed),
            _ => None,
        };
        if let Some(error) = refused {
            return out.push(Effect::AckDone { token, result: Err(error) });
        }
        self.trim_requests.push((keeps, token));
        self.trim(now, out);
    }

    /// Keeps the entries after `position` from being trimmed, as far as `limit` would retain them, unless the topic is
    /// truncated. It replaces the previous position, and is not stored.
    pub fn keep_after(&mut self, position: Position, limit: Retention) {
        self.kept_after = (position != Position::LATEST).then(|| Box::new((position, limit)));
    }

    /// Keeps the entries after `position` from being trimmed for their age, unless the topic is truncated. It replaces
    /// the previous position, and is not stored.
    pub fn limit_expiry(&mut self, position: Position) {
        self.expiry_limit = position;
    }

    /// Deletes the consumed ledgers that are outside the retention policy, or all consumed ledgers if a trim request
    /// asks for that.
    pub(super) fn trim(&mut self, now: Now, out: &mut Effects) {
        if self.info_put.is_some() || self.closing.is_some() || self.is_fenced_or_closed() || self.is_about_to_switch()
        {
            return;
        }
        let is_truncated = self.trim_requests.iter().any(|(kept, _)| *kept == TrimKeeps::Unconsumed);
        let by_policy =
            self.gate.pass(if is_truncated { Reason::Requested } else { Reason::Retention(self.config.retention) });
        let retention = match by_policy {
            Some(_) if is_truncated => Retention::default(),
            Some(_) => self.config.retention,
            None => Retention::from_policy(-1, -1),
        };
        let slowest = self.slowest_durable();
        let mut ledgers = trimmable(&self.ledger_list, slowest, retention, now.unix_ms);
        let requested = self.trim_requests.iter().filter_map(|(kept, _)| match kept {
            TrimKeeps::RetainedFrom(ledger) => (retention.size != crate::RetentionSize::Unlimited).then_some(*ledger),
            TrimKeeps::Retained | TrimKeeps::Unconsumed => None,
        });
        if let Some(kept) = requested.max() {
            let consumed = trimmable(&self.ledger_list, slowest, Retention::default(), now.unix_ms);
            ledgers.extend(consumed.into_iter().skip(ledgers.len()).take_while(|ledger| *ledger < kept));
        }
        if !is_truncated && !ledgers.is_empty() {
            let count = |slowest, retention| trimmable(&self.ledger_list, slowest, retention, now.unix_ms).len();
            let by_size = Retention { time: RetentionTime::Unlimited, ..retention };
            let unexpired = (self.expiry_limit != Position::LATEST).then_some((self.expiry_limit, by_size));
            for (position, limit) in self.kept_after.as_deref().copied().into_iter().chain(unexpired) {
                ledgers.truncate(count(Some(position), Retention::default()).max(count(None, limit)));
            }
        }
        let mut replaced = None;
        if let Some(kept) = self.property(RELEASED_BEFORE).and_then(|ledger| ledger.parse().ok()).map(LedgerId)
            && self.start().ledger < kept
            && let Some(permit) = self.gate.pass(Reason::Replaced { before: kept })
        {
            let consumed = trimmable(&self.ledger_list, slowest, Retention::default(), now.unix_ms);
            ledgers.extend(consumed.into_iter().skip(ledgers.len()).take_while(|ledger| *ledger < kept));
            replaced = Some((kept, permit));
        }
        if let (Some(newest), Some(slowest)) = (ledgers.last(), slowest) {
            assert!(*newest <= slowest.ledger, "ledger {newest} is trimmed while a durable cursor is at {slowest}");
        }
        if let Some(slowest) = slowest {
            ledgers.extend(self.trimmable_after(now, slowest, retention, out));
        }
        // The last ledger of a terminated log stays, because Pulsar expects one.
        let last = self.ledger_list.newest().filter(|_| self.terminated.is_some()).map(|(last, _)| last);
        ledgers.retain(|ledger| !self.borrows(*ledger) && Some(*ledger) != last);
        if self.config.required_cursor.is_some_and(|name| self.cursor_named(name).is_none()) {
            ledgers.clear();
        }
        if self.cancel_upload_of(&ledgers) {
            return;
        }
        let completed = if ledgers.len() > MAX_TRIMMED { Vec::new() } else { self.trim_requests.take_all() };
        let tokens = completed.into_iter().map(|(_, token)| token).collect();
        ledgers.truncate(MAX_TRIMMED);
        if ledgers.is_empty() {
            return self.answer(tokens, &Ok(()), out);
        }
        let permit_of =
            |ledger: &LedgerId| replaced.filter(|(kept, _)| ledger < kept).map(|(_, permit)| permit).or(by_policy);
        let permits =
            ledgers.iter().map(|ledger| permit_of(ledger).expect("unlimited retention selects no ledger")).collect();
        let changes = ledgers.iter().map(|&ledger| (ledger, None)).collect();
        let deletions = self.deletions_of(&ledgers);
        self.start_put(changes, None, InfoChange::Trimmed { ledgers, permits, tokens, deletions }, out);
    }

    /// Whether adds wait for a write of the node that is about to begin, and that a trim would delay. One that depends on
    /// adds which make no progress does not count, because the trim may be what they need.
    fn is_about_to_switch(&self) -> bool {
        match &self.writing {
            Writing::Open { appender, .. } if appender.is_quiet() && !self.adding.is_empty() => false,
            Writing::Open { .. } => {
                !self.queued.is_empty() && self.held_until_ms.is_none() || self.listed_ahead.is_some()
            }
            Writing::Created(_) | Writing::Recovering { step: Recovery::Found(_), .. } => true,
            _ => false,
        }
    }

    /// Starts the node write that names a remainder.
    pub(super) fn put_thinned(&mut self, thinning: Box<Thinning>, out: &mut Effects) {
        let changes = vec![(thinning.ledger, Some(thinning.summary.clone()))];
        self.start_put(changes, None, InfoChange::Thinned(thinning), out);
    }

    /// Starts the node write that replaces the offload context of a ledger.
    pub(super) fn put_offload_context(
        &mut self,
        ledger: LedgerId,
        context: Option<Arc<OffloadContext>>,
        deletion: Option<Deletion>,
        out: &mut Effects,
    ) {
        let listed = self.ledger_list.get(ledger).expect("the caller checked that the ledger is listed");
        let changes = vec![(ledger, Some(LedgerSummary { offload_context: context, ..listed.clone() }))];
        self.start_put(changes, None, InfoChange::Offloaded { deletions: deletion.into_iter().collect() }, out);
    }

    fn answer(&self, tokens: Vec<u64>, result: &Result<(), CursorError>, out: &mut Effects) {
        out.extend(tokens.into_iter().map(|token| Effect::AckDone { token, result: result.clone() }));
    }

    /// Abandons all node writes, and fails the requests that are waiting for them.
    pub(super) fn abandon_info_writes(&mut self, error: &CursorError, out: &mut Effects) {
        let mut tokens: Vec<u64> = self.trim_requests.take_all().into_iter().map(|(_, token)| token).collect();
        match self.info_put.take().map(|put| put.change) {
            Some(InfoChange::Trimmed { tokens: waiting, .. }) => tokens.extend(waiting),
            Some(InfoChange::Properties { token, .. }) => tokens.push(token),
            Some(
                InfoChange::Switched { .. }
                | InfoChange::ListedAhead
                | InfoChange::Sealed { .. }
                | InfoChange::Terminated { .. }
                | InfoChange::Thinned(_)
                | InfoChange::Offloaded { .. }
                | InfoChange::OwnProperty,
            )
            | None => {}
        }
        self.answer(tokens, &Err(error.clone()), out);
    }

    /// Returns the position before the first entry that is not being trimmed. No durable cursor may be created at or
    /// reset to an earlier position.
    pub fn first_retained_position(&self) -> Position {
        let trimming = match self.info_put.as_deref() {
            Some(InfoPut { change: InfoChange::Trimmed { ledgers, .. }, .. }) => ledgers.as_slice(),
            _ => &[],
        };
        let first = self.ledger_list.iter().map(|(ledger, _)| ledger).find(|ledger| !trimming.contains(ledger));
        let end = self.last_confirmed();
        first.map_or(end, |ledger| end.min(Position { ledger, entry: EntryId::NONE }))
    }

    /// Sets properties of the topic, and removes those without a value. [`Effect::AckDone`] follows when the change is
    /// durable. Only one change of the node runs at a time, so this returns `false` if the caller must try again later.
    #[must_use]
    pub fn change_properties(&mut self, changes: &[(String, Option<String>)], token: u64, out: &mut Effects) -> bool {
        if !self.may_change_node() {
            return false;
        }
        self.start_put(Vec::new(), None, InfoChange::Properties { changes: changes.to_vec(), token }, out);
        true
    }

    /// Sets a property now, and starts the node write that stores it.
    pub(super) fn put_own_property(&mut self, key: &str, value: String, out: &mut Effects) {
        set(&mut self.properties, key, value);
        self.start_put(Vec::new(), None, InfoChange::OwnProperty, out);
    }

    /// Fences this owner if another one has opened the managed ledger. `version` is a result of
    /// [`ManagedLedger::stored_version`].
    ///
    /// A new owner writes the node before it looks for cursors and for whatever else belongs to the topic. Call this
    /// with a version that was read after creating such a thing: unless it fences, every later owner finds the thing.
    pub fn fence_if_superseded(&mut self, version: Option<i64>, out: &mut Effects) {
        let newest_own_version = self.info_version + i64::from(self.info_put.is_some());
        if version.is_none_or(|version| version > newest_own_version) {
            self.fence(format!("metadata node {} was changed by another client", self.path()), out);
        }
    }

    /// Reads the version of a managed ledger's node; `None` if the node does not exist.
    pub async fn stored_version(store: &dyn MetadataStore, name: &str) -> Result<Option<i64>, MetadataError> {
        Ok(store.get(&path_of(name)).await?.map(|node| node.stat.version))
    }

    /// Fails with [`MetadataError::TooLarge`] if the properties in a [new node](crate::new_node) leave no room for the
    /// list of ledgers. It changes nothing.
    pub async fn check_new_node(store: &dyn MetadataStore, node: &[u8]) -> Result<(), MetadataError> {
        if node.len() <= HEAD_ROOM_BYTES { Ok(()) } else { check_room(store, node.len() + HEAD_ROOM_BYTES).await }
    }

    /// Whether the node may be written now without delaying adds.
    pub(super) fn may_change_node(&self) -> bool {
        let ready = matches!(
            self.writing,
            Writing::Open { roll: Roll::NotDue | Roll::RetryAt(_), .. }
                | Writing::Idle
                | Writing::Creating
                | Writing::Borrowing
                | Writing::Terminated
        );
        let is_early =
            matches!(&self.writing, Writing::Open { roll: Roll::Creating, appender, .. } if appender.may_overlap);
        (ready || is_early) && self.info_put.is_none() && self.closing.is_none()
    }

    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.info_put.as_deref(), Some(InfoPut { change: InfoChange::Sealed { .. }, .. }))
    }

    pub(super) fn is_putting_termination(&self) -> bool {
        matches!(self.info_put.as_deref(), Some(InfoPut { change: InfoChange::Terminated { .. }, .. }))
    }

    /// Closes the drained open ledger, if there is one, and records the termination in the node.
    pub(super) fn put_terminated(&mut self, now: Now, out: &mut Effects) {
        self.assert_drained();
        let (mut changes, mut close) = (LedgerChanges::new(), None);
        if let Writing::Open { appender, .. } = std::mem::replace(&mut self.writing, Writing::Switching) {
            let ledger = appender.ledger();
            close = Some((ledger, appender.last_confirmed(), appender.length()));
            if let Some(part) = self.ledger_list.get_mut(ledger) {
                part.closed_ms = Some(now.unix_ms);
            }
            changes.push((ledger, self.ledger_list.get(ledger).cloned()));
        }
        let at = self.ledger_list.last();
        self.start_put(changes, close, InfoChange::Terminated { at }, out);
    }

    /// `is_open` says whether the node lists an open ledger.
    pub(super) fn info_of(
        &self,
        mut ledger_info: Vec<LedgerInfo>,
        terminated: Option<Position>,
        is_open: bool,
    ) -> ManagedLedgerInfo {
        let mut properties = self.properties.to_vec();
        set(&mut properties, NEXT_INDEX, self.confirmed_index.to_string());
        if !is_open && !self.is_shadow() {
            set(&mut properties, LAST_LEDGER, format!("{}:{:016x}", self.ledger_list.highest_id().0, self.token));
        }
        if self.created_ms > 0 {
            set(&mut properties, CREATED_MS, self.created_ms.to_string());
        }
        ledger_info.retain(|listed| !self.borrows(LedgerId(listed.ledger_id)));
        ManagedLedgerInfo {
            ledger_info,
            terminated_position: terminated
                .map(|at| NestedPositionInfo { ledger_id: at.ledger.0, entry_id: at.entry.0 }),
            properties,
        }
    }

    pub(crate) fn path(&self) -> String {
        path_of(&self.name)
    }

    /// Encodes `info` and the preserved unknown fields as the value of the node.
    pub(super) fn value_of(&self, info: &ManagedLedgerInfo) -> Bytes {
        MANAGED_LEDGER_INFO.with_unknown(info.encode_to_vec(), &self.unknown).into()
    }

    fn start_put(
        &mut self,
        mut ledgers: LedgerChanges,
        close: Option<(LedgerId, EntryId, u64)>,
        change: InfoChange,
        out: &mut Effects,
    ) {
        assert!(self.info_put.is_none(), "only one write to the metadata node may be in flight");
        ledgers.extend(self.listed_ahead.map(|next| (next, Some(LedgerSummary::default()))));
        let is_open = match &change {
            InfoChange::Switched { next, .. } => next.is_some(),
            InfoChange::Sealed { .. } => true,
            _ => self.ledger_list.newest().is_some_and(|(_, part)| part.closed_ms.is_none()),
        };
        // The write of a paged list has only the changed ledgers, so its cost does not depend on the list's length.
        let is_whole = self.head.as_ref().is_none_or(|head| head.may_fit_again(self.ledger_list.len()));
        let mut written = if is_whole { self.ledger_list.clone() } else { LedgerList::default() };
        let (mut removed, mut thinned) = (Vec::new(), self.own_thinned());
        for (ledger, summary) in ledgers {
            thinned += usize::from(summary.as_ref().is_some_and(|summary| summary.remainder.is_some()));
            thinned -= usize::from(self.ledger_list.get_thinned(ledger).is_some() && !self.borrows(ledger));
            match summary {
                Some(summary) => written.insert(ledger, summary),
                None => {
                    written.remove(ledger);
                    removed.push(ledger.0);
                }
            }
        }
        let terminated = if let InfoChange::Terminated { at } = change { Some(at) } else { self.terminated };
        let mut info = self.info_of(written.to_infos(), terminated, is_open);
        let mut needed_bytes = None;
        if let InfoChange::Properties { changes, .. } = &change {
            let size = |info: &ManagedLedgerInfo| prost::encoding::message::encoded_len_repeated(3, &info.properties);
            let before = size(&info);
            self::change(&mut info.properties, changes);
            needed_bytes = (size(&info) > before.max(HEAD_ROOM_BYTES)).then(|| size(&info) + HEAD_ROOM_BYTES);
        }
        let mut value = self.value_of(&info);
        if self.listed_ahead.is_some() {
            value = [&value[..], overlap::MARKER].concat().into();
        }
        let content =
            if is_whole { Content::Whole { value, before: None } } else { Content::Changes { value, removed } };
        let put = ListPut { has_thinned: thinned > 0, ..self.list_put(content, Expected::Version(self.info_version)) };
        let work = Arc::new(InfoWork { close, needed_bytes, deletions: change.deletions().to_vec(), put });
        let (put, earlier_effects) = (Box::new(InfoPut { work, change, retry_at: None }), out.len());
        self.run_put(&put, out);
        self.delay_until_synced(earlier_effects, out);
        self.info_put = Some(put);
    }

    pub(super) fn list_put(&self, content: Content, expected: Expected) -> ListPut {
        let (name, head, has_thinned) = (self.name.clone(), self.head.clone(), self.own_thinned() > 0);
        ListPut { name, expected, head, content, config: self.config.list, has_thinned }
    }

    /// Returns the number of thinned ledgers that the node lists.
    fn own_thinned(&self) -> usize {
        if !self.is_shadow() {
            return self.ledger_list.thinned();
        }
        self.ledger_list.iter().filter(|(ledger, part)| part.remainder.is_some() && !self.borrows(*ledger)).count()
    }

    fn run_put(&self, put: &InfoPut, out: &mut Effects) {
        run(out, Purpose::Info, Work::PutInfo(put.work.clone()));
    }

    pub(super) fn drive_info(&mut self, now: Now, out: &mut Effects) {
        if let Some(mut put) = self.info_put.take() {
            if put.retry_at.is_some_and(|at| at <= now.monotonic_ms) {
                put.retry_at = None;
                self.run_put(&put, out);
            }
            self.info_put = Some(put);
        }
    }

    pub(super) fn info_was_put(&mut self, now: Now, result: Result<Written, PutError>, out: &mut Effects) {
        let Some(mut put) = self.info_put.take() else { return };
        if let InfoChange::Trimmed { ledgers, .. } = &put.change
            && runtime::has_injected_bug("a former owner trims")
        {
            out.extend(ledgers.iter().copied().map(delete_ledger));
        }
        match result {
            Ok(Written { stat, head }) => {
                (self.info_version, self.head) = (stat.version, head);
                self.failed_puts.succeeded();
                self.apply_info_change(now, put.change, out);
            }
            Err(error) if self.is_sealing_for_close() => self.sealing_failed(&error, out),
            Err(PutError::Put(error)) if error.is_bad_version() || error.is_not_found() => {
                self.fence(format!("metadata node {} was changed by another client", self.path()), out);
            }
            // The next owner may already have trimmed the ledger that it recovered.
            Err(PutError::Close(
                error @ (ledger::LedgerError::ClosedElsewhere { .. } | ledger::LedgerError::NotFound { .. }),
            )) => {
                self.fence(format!("the open ledger was closed by another client ({error})"), out);
            }
            Err(PutError::Put(MetadataError::TooLarge { .. }))
                if let InfoChange::Properties { token, .. } = put.change =>
            {
                out.push(Effect::AckDone { token, result: Err(CursorError::PropertiesTooLarge) });
            }
            // The node may hold the old or the new value, so no other change may be tried until this one is settled.
            Err(error) => {
                if self.failed_puts.failed() {
                    tracing::warn!(managed_ledger = %self.name, error = %ErrorChain(&error), "cannot write the managed ledger's metadata node, trying again");
                }
                put.retry_at = Some(now.monotonic_ms + RETRY_MS);
                self.info_put = Some(put);
            }
        }
    }

    fn apply_info_change(&mut self, now: Now, then: InfoChange, out: &mut Effects) {
        if !then.deletions().is_empty() {
            run_offload(out, Purpose::Cleanup, OffloadWork::Delete(then.deletions().to_vec()));
        }
        match then {
            InfoChange::Offloaded { .. } => self.offload_context_was_put(),
            InfoChange::Thinned(thinning) => self.thinning_was_put(*thinning, out),
            InfoChange::OwnProperty | InfoChange::ListedAhead => {}
            InfoChange::Sealed { sealed, entries, next } => {
                tracing::info!(managed_ledger = %self.name, ledger = %sealed, entries, %next, "ledger sealed");
                self.trim(now, out);
            }
            InfoChange::Switched { changes, next } => {
                let (start, end) = (self.start(), self.last_confirmed());
                for (ledger, summary) in changes {
                    let Some(summary) = summary else {
                        self.ledger_list.remove(ledger);
                        out.push(delete_ledger(ledger));
                        continue;
                    };
                    if summary.closed_ms.is_some() && self.closing.is_none() {
                        let next = next.as_ref().map(|next| next.ledger().0);
                        tracing::info!(managed_ledger = %self.name, %ledger, entries = summary.entries, next, "ledger sealed");
                    }
                    self.ledger_list.insert(ledger, summary);
                }
                if self.start() != start {
                    self.cursors.values_mut().for_each(|slot| slot.cursor.acks.normalize(&self.ledger_list));
                }
                // Recovery may have found entries whose outcome was unknown.
                if self.entries_after(end) > 0 {
                    out.push(Effect::NewEntries);
                }
                match next {
                    Some(next) => self.start_adding(now, next, out),
                    None => self.writing = Writing::Idle,
                }
                self.trim(now, out);
            }
            InfoChange::Trimmed { ledgers, permits, tokens, .. } => {
                for (ledger, permit) in ledgers.into_iter().zip(permits) {
                    let stored_in = self.ledger_list.get(ledger).map_or(ledger, |part| part.stored_in(ledger));
                    if let Some(part) = self.ledger_list.get(ledger) {
                        self.count_discarded(permit, Unit::Entries, part.count());
                        self.count_discarded(permit, Unit::Bytes, part.bytes);
                    }
                    tracing::info!(managed_ledger = %self.name, %ledger, "ledger trimmed");
                    self.ledger_list.remove(ledger);
                    out.push(delete_ledger(stored_in));
                }
                self.cache.drop_before(self.ledger_list.start());
                // Non-durable cursors do not prevent trimming, so move them past the trimmed ledgers.
                self.cursors.values_mut().for_each(|slot| slot.cursor.acks.normalize(&self.ledger_list));
                self.answer(tokens, &Ok(()), out);
            }
            InfoChange::Terminated { at } => {
                self.terminated = Some(at);
                self.writing = Writing::Terminated;
                self.interruption = None;
                self.fail_queued(&AddError::Terminated, out);
                let tokens = self.terminating.take_all().into_iter();
                out.extend(tokens.map(|token| Effect::Terminated { token, result: Ok(at) }));
            }
            InfoChange::Properties { changes, token } => {
                change(&mut self.properties, &changes);
                self.parse_properties();
                out.push(Effect::AckDone { token, result: Ok(()) });
            }
        }
    }
}

fn change(properties: &mut Vec<KeyValue>, changes: &[(String, Option<String>)]) {
    for (key, value) in changes.iter().filter(|(key, _)| key != NEXT_INDEX && key != LAST_LEDGER) {
        match value {
            Some(value) => set(properties, key, value.clone()),
            None => properties.retain(|property| property.key != *key),
        }
    }
}

fn set(properties: &mut Vec<KeyValue>, key: &str, value: String) {
    match properties.iter_mut().find(|property| property.key == key) {
        Some(property) => property.value = value,
        None => properties.push(KeyValue { key: key.to_owned(), value }),
    }
}
