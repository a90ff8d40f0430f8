//! Holds adds in memory for a few milliseconds, so that many share one commit. Only adds that ask for it are *held*; see
//! [`EntryBuf::sync_delay_ms`](bookkeeper_proto::EntryBuf::sync_delay_ms) and `docs/decisions/write-cache.md`.
//!
//! A held add is answered twice: at once, with `NotYetDurable`, and by its commit like any other.
//!
//! # Invariants
//!
//! - Held adds enter the queue before any later request, so a fence is durable only after them.
//! - An add is held only if no earlier fence can make the log refuse it.
//! - A held entry is never reported as absent, even if its commit fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bookkeeper_proto::{AddDone, AddOp, BookieError};
use runtime::clock;

use super::EarlyAnswer;
use crate::reader::Shared;
use crate::{Admission, Priority, Request};

/// An add is not held while this many bytes wait for a commit. Its writer then waits for the disk.
const MAX_WAITING_BYTES: usize = 2 << 20;

/// The held adds of one log.
pub(super) struct WriteCache {
    log: Arc<Shared>,
    adds: Vec<Request>,
    bytes: usize,
    /// When the adds enter the queue. `None` if there are none.
    due: Option<Instant>,
    /// The value of `due` when the log thread last looked.
    known_due: Option<Instant>,
    /// Whether the log has accepted a fence that its state may not show yet.
    may_be_fencing: bool,
}

impl WriteCache {
    pub(super) fn new(log: Arc<Shared>) -> WriteCache {
        WriteCache { log, adds: Vec::new(), bytes: 0, due: None, known_due: None, may_be_fencing: true }
    }

    /// Sees every request before it is queued, and returns whether it is an add that must now be passed to [`Self::hold`].
    /// `queued_bytes` wait in the queue already.
    #[inline]
    pub(super) fn admit(&mut self, request: &Request, queued_bytes: usize) -> bool {
        match request {
            Request::Add { op, .. } => {
                op.bytes.sync_delay_ms() > 0 && self.admit_add(op, queued_bytes + self.bytes + request.queue_bytes())
            }
            Request::Fence { .. } => {
                self.may_be_fencing = true;
                false
            }
            Request::WriteLac { .. } | Request::Delete { .. } | Request::DeleteCopy { .. } | Request::Force { .. } => {
                false
            }
        }
    }

    pub(super) fn hold(&mut self, add: Request) -> EarlyAnswer {
        self.bytes += add.queue_bytes();
        let Request::Add { op, sink, .. } = add else { unreachable!("only adds are admitted") };
        let delay_ms = if self.bytes < self.max_waiting_bytes() / 2 { op.bytes.sync_delay_ms() } else { 0 };
        let due = clock::now() + Duration::from_millis(delay_ms.into());
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
        let AddOp { ledger, entry, owner, slot, .. } = op;
        // The entry may be confirmed before the log decides it, so a disk that becomes nearly full meanwhile must take it.
        self.adds.push(Request::Add { op, priority: Priority::High, sink: sink.clone() });
        EarlyAnswer::Held(
            AddDone { ledger, entry, owner, slot, result: Err(BookieError::NotYetDurable { ledger }) },
            sink,
        )
    }

    /// Moves the adds to the end of `queue`, and returns their bytes.
    #[inline]
    pub(super) fn release(&mut self, queue: &mut VecDeque<Request>) -> usize {
        if self.due.take().is_some() {
            queue.extend(std::mem::take(&mut self.adds));
        }
        std::mem::take(&mut self.bytes)
    }

    /// Returns when the adds are due. The log thread calls this between its commits, when `queue` has all requests that
    /// the log has not decided.
    pub(super) fn on_turn(&mut self, queue: &VecDeque<Request>) -> Option<Instant> {
        self.may_be_fencing =
            self.may_be_fencing && queue.iter().any(|request| matches!(request, Request::Fence { .. }));
        self.known_due = self.due;
        self.due
    }

    /// Whether the log thread would sleep beyond the time at which the adds are due.
    pub(super) fn needs_timer(&self) -> bool {
        self.due.is_some_and(|due| self.known_due.is_none_or(|known| due < known))
    }

    fn max_waiting_bytes(&self) -> usize {
        MAX_WAITING_BYTES.min(self.log.config.queue_bytes / 4)
    }

    /// Returns whether the log will accept the add unless its disk fails, and if so records the entry as held.
    fn admit_add(&self, op: &AddOp, waiting_bytes: usize) -> bool {
        let header = op.bytes.header();
        let is_acceptable = !self.may_be_fencing
            && !op.recovery
            && waiting_bytes <= self.max_waiting_bytes()
            && self.log.counters.read_only.load(Ordering::Relaxed) == 0
            && self.log.gate.admission() == Admission::Everybody
            && (header.ledger, header.entry) == (op.ledger, op.entry)
            && op.entry.0 >= 0
            && op.bytes.len() <= self.log.config.max_entry_bytes();
        let state = self.log.state.read();
        // A ledger that is on the disk is among those that the bookie compares after a crash.
        let is_open = state.ledgers.get(&op.ledger).is_some_and(|ledger| {
            ledger.saved_in.is_some() && ledger.key == Some(op.key) && !ledger.fenced && !ledger.deleted
        });
        if is_acceptable && is_open {
            state.held.lock().insert((op.ledger, op.entry));
        }
        is_acceptable && is_open
    }
}
