//! Makes the thread that owns the log the only one that changes its state. Other threads can lock the state only for
//! reading. The compactor does its I/O on its own thread and posts the results as [`Change`]s, which the log applies in
//! order between two commits.
//!
//! The one exception is corruption, which whoever finds it [records](StateLock::record_corruption) at once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bookkeeper_proto::LedgerId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustc_hash::FxHashMap;

use super::BookieStateMachine;
use crate::EntryRun;
use crate::corruption::CorruptRange;
use crate::format::SegmentId;
use crate::index::OpenRun;
use crate::reader::Shared;
use crate::segment_file::SegmentHandle;
use crate::state::{CompactionRole, Index, LogState, Segment};

/// Between two commits, the log applies changes until their [costs](Change::cost) reach this, which takes about a
/// millisecond.
const COST_PER_TURN: usize = 8192;

/// The log's state, which only [`BookieStateMachine`] can lock for writing.
pub(crate) struct StateLock(RwLock<LogState>);

/// The sources of a merge. They cannot be freed before the last change that names them has been applied.
pub(crate) type MergeSources = Arc<BTreeMap<SegmentId, MergeSource>>;

/// A segment from which a merge moves entries.
#[derive(Clone)]
pub(crate) struct MergeSource {
    pub(crate) handle: SegmentHandle,
    /// If only some ledgers move, these are their ids in order, and the segment stays.
    pub(crate) only: Option<Arc<[LedgerId]>>,
}

/// A result of the compactor's work. The first four are the steps of a switch; see `compaction/switch.rs`.
pub(crate) enum Change {
    /// The output of a merge holds records of these ledgers, so their tombstones must be kept. Until this is applied, the
    /// sources keep them.
    Hold { ledgers: Vec<LedgerId>, sources: MergeSources },
    /// The output of a merge is durable.
    Insert(Box<Segment>),
    /// These ledgers are read from the output from now on; see [`LogState::move_run`].
    Move { ledgers: Vec<(LedgerId, Option<EntryRun>)>, sources: MergeSources, output: Option<SegmentId> },
    /// All ledgers have moved, with this many entries.
    Supersede { sources: MergeSources, output: Option<SegmentId>, entries: u64 },
    /// A merge could not read this source.
    Quarantine(SegmentId),
    /// A segment had `bytes` live bytes at some time after it had `runs_before` live runs.
    Recounted { segment: SegmentId, runs_before: u64, bytes: u64 },
    /// The removal of a file with records of these ledgers is durable.
    Removed(Vec<LedgerId>),
}

/// The changes that have not been applied yet. They are those of at most one merge, and of the files removed meanwhile.
#[derive(Default)]
pub(crate) struct Changes {
    /// A change is applied under this lock, so it is never seen to be neither queued nor applied.
    queue: Mutex<VecDeque<Change>>,
    /// Spares a commit the lock.
    is_pending: AtomicBool,
}

impl MergeSource {
    pub(crate) fn moves(&self, ledger: LedgerId) -> bool {
        self.only.as_ref().is_none_or(|only| only.binary_search(&ledger).is_ok())
    }
}

impl StateLock {
    pub(crate) fn new() -> StateLock {
        StateLock(RwLock::new(LogState::new()))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, LogState> {
        self.0.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, LogState> {
        self.0.write()
    }

    /// Records what a scan of a sealed segment has found. `rebuilt` replaces evicted runs that are corrupt in the file, as
    /// a restart would, and stays in memory.
    ///
    /// This cannot be left to the log, which may be busy, blocked or closed: the next read must already know that it
    /// cannot answer "no such entry".
    pub(crate) fn record_corruption(
        &self,
        segment: &SegmentHandle,
        corrupt: Vec<CorruptRange>,
        rebuilt: Option<FxHashMap<LedgerId, OpenRun>>,
    ) {
        let mut state = self.write();
        let found = state.segment_mut(segment);
        match rebuilt {
            Some(runs) if found.evicted_pages().is_some() => found.index = Index::Open(runs),
            None if found.corrupt.is_empty() && matches!(found.index, Index::Sealed(_)) => {}
            // Another thread has recorded it first.
            Some(_) | None => return,
        }
        if !corrupt.is_empty() {
            found.corrupt = corrupt;
            state.corrupt.insert(segment.id());
        }
    }
}

impl Change {
    /// The work of applying the change, in lookups of a ledger.
    fn cost(&self) -> usize {
        match self {
            Change::Hold { ledgers, .. } | Change::Removed(ledgers) => ledgers.len(),
            Change::Move { ledgers, .. } => 16 * ledgers.len(),
            Change::Insert(_) | Change::Supersede { .. } | Change::Quarantine(_) | Change::Recounted { .. } => 1,
        }
    }

    /// Whether the choice of the next merge depends on the change.
    fn affects_choice(&self) -> bool {
        !matches!(self, Change::Removed(_))
    }
}

impl Changes {
    /// Whether the compactor must wait before it chooses the next merge. The log wakes it.
    pub(crate) fn delay_choice(&self) -> bool {
        self.queue.lock().iter().any(Change::affects_choice)
    }
}

impl Shared {
    /// Asks the log to apply a change. The state must not be locked.
    pub(crate) fn post(&self, change: Change) {
        let mut queue = self.changes.queue.lock();
        queue.push_back(change);
        self.changes.is_pending.store(true, Ordering::Release);
        drop(queue);
        self.compaction.wake_log();
    }
}

impl BookieStateMachine {
    /// Locks the state for writing, to fill it at the start.
    pub(crate) fn write_state(&self) -> RwLockWriteGuard<'_, LogState> {
        self.shared.state.write()
    }

    /// Applies some of the posted changes, and asks for another turn if any are left.
    pub(super) fn apply_changes(&mut self) {
        if !self.shared.changes.is_pending.load(Ordering::Acquire) {
            return;
        }
        let shared = self.shared.clone();
        let mut queue = shared.changes.queue.lock();
        let mut cost = 0;
        let mut is_compactor_waiting = false;
        while cost < COST_PER_TURN
            && let Some(change) = queue.pop_front()
        {
            cost += change.cost();
            is_compactor_waiting |= change.affects_choice();
            self.apply(change);
        }
        let has_more = !queue.is_empty();
        shared.changes.is_pending.store(has_more, Ordering::Release);
        drop(queue);
        if has_more {
            shared.compaction.wake_log();
        }
        if is_compactor_waiting {
            shared.compaction.wake_compactor();
        }
    }

    /// The lock is taken once for each change, because reads wait for it.
    pub(super) fn apply(&mut self, change: Change) {
        let mut state = self.shared.state.write();
        match change {
            Change::Hold { ledgers, sources } => {
                for id in ledgers {
                    if let Some(ledger) = state.ledgers.get_mut(&id) {
                        ledger.holders += 1;
                    }
                }
                drop(sources);
            }
            Change::Insert(segment) => {
                let id = segment.stamp.generation;
                state.unrecorded.insert(id);
                state.summary_bytes += segment.summary_bytes();
                state.segments.insert(id, *segment);
            }
            Change::Move { ledgers, sources, output } => {
                for (ledger, before) in ledgers {
                    state.move_run(ledger, output, &sources, before);
                }
            }
            Change::Supersede { sources, output, entries } => {
                let mut old_bytes = 0;
                for source in sources.values().filter(|source| source.only.is_none()) {
                    let source = state.segment_mut(&source.handle);
                    assert!(source.live.is_dead(), "all live entries of the source have moved");
                    source.role = CompactionRole::Superseded;
                    old_bytes += source.file_bytes;
                }
                let mut new_bytes = 0;
                if let Some(new) = output.and_then(|id| state.segments.get_mut(&id)) {
                    new.role = CompactionRole::Normal;
                    new_bytes = new.file_bytes;
                }
                drop(state);
                self.shared.compaction.note(|status| {
                    status.merges += 1;
                    status.partial_sources += sources.values().filter(|source| source.only.is_some()).count() as u64;
                    status.entries += entries;
                    status.written_bytes += new_bytes;
                    status.reclaimed_by_compaction_bytes += old_bytes.saturating_sub(new_bytes);
                });
                self.may_collect = true;
            }
            Change::Quarantine(id) => {
                if let Some(segment) = state.segments.get_mut(&id) {
                    segment.role = CompactionRole::Quarantined;
                }
            }
            Change::Recounted { segment, runs_before, bytes } => {
                if let Some(segment) = state.segments.get_mut(&segment) {
                    segment.live.recounted(runs_before, bytes);
                }
            }
            Change::Removed(ledgers) => state.segment_is_gone(&ledgers),
        }
    }
}
