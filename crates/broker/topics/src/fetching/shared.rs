//! The offsets of a topic, which it publishes so that its handles can read and await them without asking it.

use std::task::{Poll, Waker};

use bookkeeper_proto::LedgerId;
use managed_ledger::{FirstIndex, Position};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{FetchError, IsolationLevel, LogOffsets};

/// What a topic publishes about its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogStatus {
    /// The position before the first entry. It changes when the log is trimmed.
    pub first: Position,
    /// The log start that was stored on request or by a cleaning.
    pub stored_start: Option<u64>,
    /// A compacted ledger has the messages that were trimmed, so trimming does not move the log start.
    pub is_compacted: bool,
    /// The compacted ledger of a [cleaned](crate::cleaning) topic, and the position up to which it replaces the log.
    pub head: Option<(LedgerId, Position)>,
    /// The topic has log configs, so what Pulsar's rules of compaction remove stays readable while the log has it.
    pub prefers_log: bool,
    /// A dispatch rate limit is exceeded, so readers get nothing for now.
    pub is_throttled: bool,
    /// A transaction has been encountered since the topic was opened.
    pub has_markers: bool,
    pub stable: u64,
    pub end: u64,
    /// The offset of the next message. It is beyond `end` if offsets have just been skipped.
    pub next: u64,
}

/// The state that a topic shares with its handles.
pub(crate) struct SharedLog(Mutex<State>);

struct State {
    /// `None` once the topic is closed.
    status: Option<LogStatus>,
    /// The records before this offset have [expired](crate::cleaning).
    expired_before: u64,
    /// The last result of reading where the index begins, with the [`LogStatus::first`] that it is for.
    first_index: Option<(Position, FirstIndex)>,
    /// The last [`LogStatus::first`] for which a fetch has tried to read that.
    attempted: Option<Position>,
    /// The tasks that wait for a change, by the reader id of their handle.
    wakers: FxHashMap<u64, Waker>,
    /// One of them waits before the end of the log, for an open transaction.
    is_held_back: bool,
}

impl LogStatus {
    /// Whether the compacted ledger is read only for what has been trimmed, because Pulsar's rules have removed records
    /// from it that Kafka's retention keeps.
    pub(super) fn log_replaces_compacted(&self) -> bool {
        self.prefers_log && self.head.is_none()
    }
}

impl LogOffsets {
    /// Returns the log start, given how far trimming has moved it and what [`LogStatus::stored_start`] says.
    pub(crate) fn start_of(trimmed: u64, stored: Option<u64>, end: u64) -> u64 {
        trimmed.max(stored.unwrap_or(0)).min(end)
    }
}

impl State {
    fn offsets(&self) -> Result<LogOffsets, FetchError> {
        let status = self.status.ok_or(FetchError::Moved)?;
        let trimmed = self.first_index.filter(|_| !status.is_compacted).map_or(0, |(_, first)| first.trimmed_before());
        let start = LogOffsets::start_of(trimmed, status.stored_start, status.end);
        Ok(LogOffsets { start, stable: status.stable.max(start), end: status.end })
    }
}

impl SharedLog {
    pub(crate) fn new(status: LogStatus) -> Self {
        let wakers = FxHashMap::default();
        Self(Mutex::new(State {
            status: Some(status),
            expired_before: 0,
            first_index: None,
            attempted: None,
            wakers,
            is_held_back: false,
        }))
    }

    /// Replaces the status, with `None` when the topic closes, and wakes the waiting tasks.
    pub(crate) fn publish(&self, status: Option<LogStatus>) {
        let mut state = self.0.lock();
        state.status = status;
        state.is_held_back = false;
        state.wakers.drain().for_each(|(_, waker)| waker.wake());
    }

    pub(super) fn offsets(&self) -> Result<LogOffsets, FetchError> {
        self.0.lock().offsets()
    }

    pub(super) fn unexpired_offsets(&self) -> Result<LogOffsets, FetchError> {
        let state = self.0.lock();
        let LogOffsets { start, stable, end } = state.offsets()?;
        let start = state.expired_before.clamp(start, end);
        Ok(LogOffsets { start, stable: stable.max(start), end })
    }

    pub(crate) fn set_expired_before(&self, offset: u64) {
        self.0.lock().expired_before = offset;
    }

    pub(super) fn status(&self) -> Result<LogStatus, FetchError> {
        self.0.lock().status.ok_or(FetchError::Moved)
    }

    pub(super) fn poll_beyond(&self, reader: u64, offset: u64, isolation: IsolationLevel, waker: &Waker) -> Poll<()> {
        let mut state = self.0.lock();
        let is_throttled = state.status.is_some_and(|status| status.is_throttled);
        if !state.offsets().is_ok_and(|offsets| is_throttled || offsets.limit(isolation) <= offset) {
            return Poll::Ready(());
        }
        state.is_held_back |= !is_throttled && state.status.is_some_and(|status| offset < status.end);
        state.wakers.entry(reader).and_modify(|known| known.clone_from(waker)).or_insert_with(|| waker.clone());
        Poll::Pending
    }

    pub(crate) fn holds_reader_back(&self) -> bool {
        let state = self.0.lock();
        state.is_held_back && !state.wakers.is_empty()
    }

    pub(super) fn forget(&self, reader: u64) {
        self.0.lock().wakers.remove(&reader);
    }

    /// Returns true once after each trim, to the caller that should read the new log start.
    pub(super) fn claim_refresh(&self) -> bool {
        let mut state = self.0.lock();
        let first = state.status.filter(|status| !status.is_compacted).map(|status| status.first);
        first.is_some() && std::mem::replace(&mut state.attempted, first) != first
    }

    /// Where the index begins in the log that starts at `first`, if that has been read.
    pub(super) fn first_index(&self, first: Position) -> Option<FirstIndex> {
        self.0.lock().first_index.filter(|(of, _)| *of == first).map(|(_, found)| found)
    }

    pub(super) fn set_first_index(&self, first: Position, found: FirstIndex) {
        let mut state = self.0.lock();
        if state.first_index.is_none_or(|(of, _)| of < first) {
            state.first_index = Some((first, found));
        }
    }
}
