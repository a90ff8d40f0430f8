//! Updates of `ManagedLedgerInfo`, the metadata node that lists the ledgers. One compare-and-set runs at a time, and is
//! retried until its outcome is known. Rollover, recovery, trimming, thinning, offloading and termination change this
//! node.
//!
//! A write that rests on an answer about the policies has only one attempt, which ends with an interruption of the session.
//! If that fails, the write is *withdrawn*: the unchanged list is written against the same version, so that one of the two
//! loses. The next tick decides anew.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore, SessionState};
use prost::Message;

use super::carrying::Thinning;
use metadata::Revision;

use super::creation::CREATED_MS;
use super::log::{change, set};
use super::offloading::run_offload;
use super::writer::{OpenEnd, overlap};
use super::*;
use crate::formats::{LedgerInfo, ManagedLedgerInfo, NestedPositionInfo};
use crate::offload::deletions::{self, Deletion};
use crate::offload::work::OffloadWork;
use crate::stored_list::format::{Head, LEDGER_FIELD, PageId};
use crate::stored_list::pacing::pace;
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

/// The space that properties must leave in the node, so that the head of a paged list always fits beside them.
const HEAD_ROOM_BYTES: usize = 2048;

/// Writes the node.
///
/// Invariant: there is at most one write at a time, and no other begins until its outcome is known.
pub(super) struct NodeWriter {
    /// Version of the node, which the next compare-and-set expects.
    revision: Revision,
    /// The head in that version of the node, if the list is paged; see [`stored_list`](crate::stored_list).
    head: Option<Arc<Head>>,
    /// See [`LAST_LEDGER`].
    token: u64,
    /// Protobuf fields that another version wrote into the node; see [`unknown`](crate::unknown).
    unknown: OnDemand<Vec<u8>>,
    put: Option<Box<InfoPut>>,
    failed_puts: LogThrottle,
}

/// A write of the node that a part asks for.
pub(super) struct NodeWrite {
    pub ledgers: LedgerChanges,
    /// A ledger to close first, with its last entry and length.
    pub close: Option<(LedgerId, EntryId, u64)>,
    pub change: InfoChange,
}

impl NodeWrite {
    /// Returns a write that changes no ledger.
    pub(super) fn of(change: InfoChange) -> NodeWrite {
        NodeWrite { ledgers: Vec::new(), close: None, change }
    }
}

/// Whether a part other than the writer may write the node now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeAccess {
    Free,
    /// No write is in flight, but one would delay adds or a close.
    Reserved,
    /// A write is in flight, and may change the list.
    Busy,
}

/// The new state of some ledgers. `None` removes a ledger.
pub(super) type LedgerChanges = Vec<(LedgerId, Option<LedgerSummary>)>;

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
    /// Whether an interruption of the session ends an attempt.
    lapses: bool,
}

impl InfoWork {
    pub(crate) async fn run(&self, context: &Context) -> Result<Written, PutError> {
        let mut steps = std::pin::pin!(self.run_steps(context));
        if !self.lapses {
            return steps.await;
        }
        let session = context.metadata.session();
        let changes = session.changes();
        // The steps send a request only when they are polled, so an interruption need not wake this task.
        poll_fn(|cx| {
            if session.current().state == SessionState::Alive && session.changes() == changes {
                return steps.as_mut().poll(cx);
            }
            let error = MetadataError::OutcomeUnknown { reason: "the session was interrupted".into() };
            Poll::Ready(Err(PutError::Put(error)))
        })
        .await
    }

    async fn run_steps(&self, context: &Context) -> Result<Written, PutError> {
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
struct InfoPut {
    work: Arc<InfoWork>,
    change: InfoChange,
    /// When to retry after a failed attempt, in monotonic milliseconds.
    retry_at: Option<u64>,
    withdrawal: Withdrawal,
}

/// How far the withdrawal of a write has come.
#[derive(Default)]
enum Withdrawal {
    /// The write is repeated until its outcome is known.
    #[default]
    Impossible,
    /// This write of the unchanged list follows if the first attempt fails.
    Prepared(Arc<InfoWork>),
    /// It has taken the place of this write.
    Replacing(Arc<InfoWork>),
}

/// The change that takes effect once the node is written.
pub(super) enum InfoChange {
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
    /// Returns the revision of the metadata node after this owner's last write; see [`ManagedLedger::delete_closed`].
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.node.revision
    }

    /// Sets properties of the topic, and removes those without a value. [`Effect::AckDone`] follows when the change is
    /// durable. Only one change of the node runs at a time, so this returns `false` if the caller must try again later.
    #[must_use]
    pub fn change_properties(&mut self, changes: &[(String, Option<String>)], token: u64, out: &mut Effects) -> bool {
        if self.node_access() != NodeAccess::Free {
            return false;
        }
        self.write_node(NodeWrite::of(InfoChange::Properties { changes: changes.to_vec(), token }), out);
        true
    }

    /// Fences this owner if another one has opened or deleted the managed ledger. `stored` is a result of
    /// [`ManagedLedger::stored_revision`].
    ///
    /// A new owner writes the node before it looks for cursors and for whatever else belongs to the topic. Call this
    /// with a revision that was read after creating such a thing: unless it fences, every later owner finds the thing.
    pub fn fence_if_superseded(&mut self, stored: Option<Revision>, out: &mut Effects) {
        let newest_own = if self.node.is_busy() { self.node.revision.next() } else { self.node.revision };
        if stored.is_none_or(|stored| stored.incarnation != newest_own.incarnation || stored > newest_own) {
            self.fence(changed_by_another(&self.log), out);
        }
    }

    /// Reads the revision of a managed ledger's node; `None` if the node does not exist.
    pub async fn stored_revision(store: &dyn MetadataStore, name: &str) -> Result<Option<Revision>, MetadataError> {
        Ok(store.get(&path_of(name)).await?.map(|node| node.stat.revision()))
    }

    /// Fails with [`MetadataError::TooLarge`] if the properties in a [new node](crate::new_node) leave no room for the
    /// list of ledgers. It changes nothing.
    pub async fn check_new_node(store: &dyn MetadataStore, node: &[u8]) -> Result<(), MetadataError> {
        if node.len() <= HEAD_ROOM_BYTES { Ok(()) } else { check_room(store, node.len() + HEAD_ROOM_BYTES).await }
    }

    pub(super) fn node_access(&self) -> NodeAccess {
        match self.node.is_busy() {
            true => NodeAccess::Busy,
            false if self.life.is_serving() && self.writer.leaves_node_free() => NodeAccess::Free,
            false => NodeAccess::Reserved,
        }
    }

    pub(super) fn write_node(&mut self, write: NodeWrite, out: &mut Effects) {
        let lapses = self.trimmer.rests_on_answer(&write.change);
        let unchanged = lapses.then(|| {
            self.node.work_of(&self.log, &self.writer.open_end(), &mut NodeWrite::of(InfoChange::OwnProperty))
        });
        self.node.start_with(&self.log, self.writer.open_end(), write, unchanged, out);
    }

    pub(super) fn info_was_put(&mut self, now: Now, result: Result<Written, PutError>, out: &mut Effects) {
        if let Err(error) = &result
            && self.life.is_sealing()
        {
            return self.sealing_failed(error, out);
        }
        match self.node.finished(now, result, &self.log, out) {
            Ok(Some(change)) => self.apply_info_change(now, change, out),
            Ok(None) => {}
            Err(fence) => self.fence(fence, out),
        }
    }

    /// Tells the parts about a change that is now in the node.
    fn apply_info_change(&mut self, now: Now, change: InfoChange, out: &mut Effects) {
        if !change.deletions().is_empty() {
            run_offload(out, Purpose::Cleanup, OffloadWork::Delete(change.deletions().to_vec()));
        }
        match change {
            InfoChange::OwnProperty | InfoChange::ListedAhead => {}
            InfoChange::Offloaded { .. } => {
                self.offloader.as_mut().expect("only an offloader starts this write").context_was_put(&mut self.log);
            }
            InfoChange::Thinned(thinning) => {
                thinning.apply(&mut self.log, &self.trimmer, out);
                self.cursors.normalize(&self.log.ledger_list);
            }
            InfoChange::Sealed { sealed, entries, next } => {
                tracing::info!(managed_ledger = %self.log.name, ledger = %sealed, entries, %next, "ledger sealed");
                self.trim(now, out);
            }
            InfoChange::Switched { changes, next } => {
                let (start, end) = (self.start(), self.last_confirmed());
                for (ledger, summary) in changes {
                    let Some(summary) = summary else {
                        self.log.ledger_list.remove(ledger);
                        out.push(delete_ledger(ledger));
                        continue;
                    };
                    if summary.closed_ms.is_some() && self.life.is_serving() {
                        let next = next.as_ref().map(|next| next.ledger().0);
                        tracing::info!(managed_ledger = %self.log.name, %ledger, entries = summary.entries, next, "ledger sealed");
                    }
                    self.log.ledger_list.insert(ledger, summary);
                }
                if self.start() != start {
                    self.cursors.normalize(&self.log.ledger_list);
                }
                // Recovery may have found entries whose outcome was unknown.
                if self.entries_after(end) > 0 {
                    out.push(Effect::NewEntries);
                }
                if next.is_some() {
                    self.gaps.count_rollover(now);
                }
                let (writer, mut cx) = self.writer_mut();
                writer.switched(now, next, &mut cx, out);
                self.trim(now, out);
            }
            InfoChange::Trimmed { ledgers, permits, tokens, .. } => {
                self.trimmer.remove(&mut self.log, ledgers.into_iter().zip(permits), out);
                self.reader.drop_before(self.log.ledger_list.start());
                // Non-durable cursors do not prevent trimming, so move them past the trimmed ledgers.
                self.cursors.normalize(&self.log.ledger_list);
                answer(tokens, &Ok(()), out);
            }
            InfoChange::Terminated { at } => {
                self.log.terminated = Some(at);
                self.writer.terminated(out);
                self.life.answer_terminating(&Ok(at), out);
            }
            InfoChange::Properties { changes, token } => {
                self.log.properties.change(&changes);
                out.push(Effect::AckDone { token, result: Ok(()) });
            }
        }
    }
}

impl NodeWriter {
    /// Creates the writer of a node that has this head and these unknown fields. [`Self::claim`] must follow.
    pub(super) fn new(head: Option<Arc<Head>>, unknown: Vec<u8>, token: u64) -> NodeWriter {
        NodeWriter {
            revision: Revision::NOT_STORED,
            head,
            token,
            unknown: unknown.into(),
            put: None,
            failed_puts: LogThrottle::default(),
        }
    }

    /// Makes the first write of an owner, whose new version fences the earlier ones. `before` is as in [`Content::Whole`].
    pub(super) async fn claim(
        &mut self,
        store: &dyn MetadataStore,
        log: &Log,
        next_index: u64,
        expected: Expected,
        before: Option<(Bytes, BTreeSet<PageId>)>,
    ) -> Result<(), MetadataError> {
        // The ledgers are encoded one at a time, because a copy of a long offloaded list takes many times its encoded size.
        let mut value = Vec::new();
        for (index, (ledger, summary)) in log.ledger_list.iter().enumerate() {
            if !log.borrows(ledger) {
                prost::encoding::message::encode(LEDGER_FIELD, &summary.to_info(ledger), &mut value);
            }
            pace(index).await;
        }
        value.extend(self.info_of(log, next_index, None).encode_to_vec());
        let value = MANAGED_LEDGER_INFO.with_unknown(value, &self.unknown).into();
        let Written { stat, head } = self.list_put(log, Content::Whole { value, before }, expected).run(store).await?;
        self.revision = stat.revision();
        self.head = head;
        Ok(())
    }

    /// Returns the precondition of the next write.
    pub(super) fn expected(&self) -> Expected {
        Expected::Revision(self.revision)
    }

    /// Returns the change of the write that is in flight or waiting for a retry.
    #[inline]
    pub(super) fn pending(&self) -> Option<&InfoChange> {
        self.put.as_ref().map(|put| &put.change)
    }

    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        self.put.is_some()
    }

    /// Whether an attempt to write is in flight.
    pub(super) fn is_running(&self) -> bool {
        self.put.as_ref().is_some_and(|put| put.retry_at.is_none())
    }

    /// Whether the first of two open ledgers is being closed.
    #[inline]
    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.pending(), Some(InfoChange::Sealed { .. }))
    }

    /// Returns the node without its ledgers, as it is after `change`, but with the present properties.
    fn info_of(&self, log: &Log, next_index: u64, change: Option<&InfoChange>) -> ManagedLedgerInfo {
        let is_open = match change {
            Some(InfoChange::Switched { next, .. }) => next.is_some(),
            Some(InfoChange::Sealed { .. }) => true,
            _ => log.ledger_list.newest().is_some_and(|(_, part)| part.closed_ms.is_none()),
        };
        let mut properties = log.properties.to_vec();
        set(&mut properties, NEXT_INDEX, next_index.to_string());
        if !is_open && !log.is_shadow() {
            set(&mut properties, LAST_LEDGER, format!("{}:{:016x}", log.ledger_list.highest_id().0, self.token));
        }
        if log.created_ms > 0 {
            set(&mut properties, CREATED_MS, log.created_ms.to_string());
        }
        let terminated = if let Some(InfoChange::Terminated { at }) = change { Some(*at) } else { log.terminated };
        let terminated_position =
            terminated.map(|at| NestedPositionInfo { ledger_id: at.ledger.0, entry_id: at.entry.0 });
        ManagedLedgerInfo { ledger_info: Vec::new(), terminated_position, properties }
    }

    pub(super) fn start(&mut self, log: &Log, end: OpenEnd<'_>, write: NodeWrite, out: &mut Effects) {
        self.start_with(log, end, write, None, out);
    }

    /// With `unchanged`, the write is withdrawn instead of repeated.
    fn start_with(
        &mut self,
        log: &Log,
        mut end: OpenEnd<'_>,
        mut write: NodeWrite,
        unchanged: Option<InfoWork>,
        out: &mut Effects,
    ) {
        assert!(self.put.is_none(), "only one write to the metadata node may be in flight");
        let work = Arc::new(InfoWork { lapses: unchanged.is_some(), ..self.work_of(log, &end, &mut write) });
        run(out, Purpose::Info, Work::PutInfo(work.clone()));
        end.barrier.delay_until_synced(out.len() - 1, out);
        let withdrawal = unchanged.map(Arc::new).map_or(Withdrawal::Impossible, Withdrawal::Prepared);
        self.put = Some(Box::new(InfoPut { work, change: write.change, retry_at: None, withdrawal }));
    }

    /// Returns the steps of a write, and takes its ledgers.
    fn work_of(&self, log: &Log, end: &OpenEnd<'_>, write: &mut NodeWrite) -> InfoWork {
        let mut ledgers = std::mem::take(&mut write.ledgers);
        let then = &write.change;
        ledgers.extend(end.listed_ahead.map(|next| (next, Some(LedgerSummary::default()))));
        // The write of a paged list has only the changed ledgers, so its cost does not depend on the list's length.
        let is_whole = self.head.as_ref().is_none_or(|head| head.may_fit_again(log.ledger_list.len()));
        let mut written = if is_whole { log.ledger_list.clone() } else { LedgerList::default() };
        let (mut removed, mut thinned) = (Vec::new(), log.own_thinned());
        for (ledger, summary) in ledgers {
            thinned += usize::from(summary.as_ref().is_some_and(|summary| summary.remainder.is_some()));
            thinned -= usize::from(log.ledger_list.get_thinned(ledger).is_some() && !log.borrows(ledger));
            match summary {
                Some(summary) => written.insert(ledger, summary),
                None => {
                    written.remove(ledger);
                    removed.push(ledger.0);
                }
            }
        }
        let mut info =
            ManagedLedgerInfo { ledger_info: written.to_infos(), ..self.info_of(log, end.next_index, Some(then)) };
        info.ledger_info.retain(|listed| !log.borrows(LedgerId(listed.ledger_id)));
        let mut needed_bytes = None;
        if let InfoChange::Properties { changes, .. } = then {
            let size = |info: &ManagedLedgerInfo| prost::encoding::message::encoded_len_repeated(3, &info.properties);
            let before = size(&info);
            change(&mut info.properties, changes);
            needed_bytes = (size(&info) > before.max(HEAD_ROOM_BYTES)).then(|| size(&info) + HEAD_ROOM_BYTES);
        }
        let mut value: Bytes = MANAGED_LEDGER_INFO.with_unknown(info.encode_to_vec(), &self.unknown).into();
        if end.listed_ahead.is_some() {
            value = [&value[..], overlap::MARKER].concat().into();
        }
        let content =
            if is_whole { Content::Whole { value, before: None } } else { Content::Changes { value, removed } };
        let put = ListPut { has_thinned: thinned > 0, ..self.list_put(log, content, self.expected()) };
        InfoWork { close: write.close, needed_bytes, deletions: then.deletions().to_vec(), put, lapses: false }
    }

    fn list_put(&self, log: &Log, content: Content, expected: Expected) -> ListPut {
        let (name, head, has_thinned) = (log.name.clone(), self.head.clone(), log.own_thinned() > 0);
        ListPut { name, expected, head, content, config: log.config.list, has_thinned }
    }

    pub(super) fn retry_if_due(&mut self, now: Now, out: &mut Effects) {
        if let Some(put) = &mut self.put
            && put.retry_at.take_if(|at| *at <= now.monotonic_ms).is_some()
        {
            run(out, Purpose::Info, Work::PutInfo(put.work.clone()));
        }
    }

    /// Handles the end of an attempt. Returns the change if it has taken effect.
    fn finished(
        &mut self,
        now: Now,
        result: Result<Written, PutError>,
        log: &Log,
        out: &mut Effects,
    ) -> Result<Option<InfoChange>, Fence> {
        let Some(mut put) = self.put.take() else { return Ok(None) };
        if let InfoChange::Trimmed { ledgers, .. } = &put.change
            && runtime::has_injected_bug("a former owner trims")
        {
            out.extend(ledgers.iter().copied().map(delete_ledger));
        }
        match result {
            Ok(Written { stat, head }) => {
                self.revision = stat.revision();
                self.head = head;
                self.failed_puts.succeeded();
                if !matches!(put.withdrawal, Withdrawal::Replacing(_)) {
                    return Ok(Some(put.change));
                }
                tracing::info!(managed_ledger = %log.name, "interrupted trim withdrawn; the next check decides anew");
                match put.change {
                    // As after a refusal, the requests end although nothing is trimmed.
                    InfoChange::Trimmed { tokens, .. } => answer(tokens, &Ok(()), out),
                    InfoChange::Thinned(thinning) => thinning.undo(out),
                    _ => unreachable!("no other write of `{}` rests on an answer", log.name),
                }
            }
            Err(PutError::Put(error)) if error.is_bad_version() || error.is_not_found() => {
                let Withdrawal::Replacing(first) = std::mem::take(&mut put.withdrawal) else {
                    return Err(changed_by_another(log));
                };
                // The version is gone, so repeating the first write only finds out whether it has won.
                put.work = first;
                put.retry_at = Some(now.monotonic_ms);
                self.put = Some(put);
            }
            // The next owner may already have trimmed the ledger that it recovered.
            Err(PutError::Close(
                error @ (ledger::LedgerError::ClosedElsewhere { .. } | ledger::LedgerError::NotFound { .. }),
            )) => {
                return Err(Fence(format!("the open ledger was closed by another client ({error})")));
            }
            Err(PutError::Put(MetadataError::TooLarge { .. }))
                if let InfoChange::Properties { token, .. } = put.change =>
            {
                out.push(Effect::AckDone { token, result: Err(CursorError::PropertiesTooLarge) });
            }
            // The node may hold the old or the new value, so no other change may be tried until this one is settled.
            Err(error) => {
                if let Withdrawal::Prepared(unchanged) = &put.withdrawal {
                    let first = std::mem::replace(&mut put.work, unchanged.clone());
                    put.withdrawal = Withdrawal::Replacing(first);
                } else if self.failed_puts.failed() {
                    tracing::warn!(managed_ledger = %log.name, error = %ErrorChain(&error), "cannot write the managed ledger's metadata node, trying again");
                }
                put.retry_at = Some(now.monotonic_ms + RETRY_MS);
                self.put = Some(put);
            }
        }
        Ok(None)
    }

    /// Abandons the write, and fails the requests that are waiting for it.
    pub(super) fn abandon(&mut self, error: &CursorError, out: &mut Effects) {
        match self.put.take().map(|put| put.change) {
            Some(InfoChange::Trimmed { tokens, .. }) => answer(tokens, &Err(error.clone()), out),
            Some(InfoChange::Properties { token, .. }) => answer([token], &Err(error.clone()), out),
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
    }
}

fn changed_by_another(log: &Log) -> Fence {
    Fence(format!("metadata node {} was changed by another client", log.path()))
}
