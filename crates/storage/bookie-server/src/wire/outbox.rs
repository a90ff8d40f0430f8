//! The mailbox through which other threads deliver results to a connection.
//!
//! A *long poll* is a read that waits until a ledger's LAC (last add confirmed) advances.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bookkeeper_proto::wire::{Response, Status};
use bookkeeper_proto::{AddDone, AddSink, BookieError, EntryHeader};
use parking_lot::Mutex;

use super::budget::Budget;
use super::status::status_of;
use super::watch::LacWatches;

/// Identifies a request within its connection. Tokens are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Token(pub(super) u64);

/// A message from another thread to a connection.
#[derive(Debug)]
pub(super) enum OutboxEvent {
    /// An add, fence, explicit LAC write or force has finished.
    WriteCompleted { token: Token, status: Status },
    /// A read has a response, for which `charged_bytes` are charged to the response budget.
    Answer { token: Token, response: Box<Response>, charged_bytes: usize },
    /// A long poll need not wait any longer.
    LacMoved { token: Token },
    /// Accept no more requests, and close after the last one is answered.
    Stopping,
}

/// A connection's mailbox. It is bounded by the connection's requests: one item for each request, and two for a long
/// poll.
#[derive(Debug)]
pub(super) struct Outbox {
    inner: Mutex<Inner>,
    watches: Arc<LacWatches>,
    /// The memory budget for read responses, in bytes.
    answers: Arc<Budget>,
}

/// The queued events and the waker of the connection's task.
#[derive(Debug, Default)]
struct Inner {
    events: Vec<OutboxEvent>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl Outbox {
    pub(super) fn new(watches: Arc<LacWatches>, answers: Arc<Budget>) -> Outbox {
        Outbox { inner: Mutex::default(), watches, answers }
    }

    /// Swaps the queued events with the empty `batch`.
    pub(super) fn take(&self, batch: &mut Vec<OutboxEvent>) {
        debug_assert!(batch.is_empty());
        std::mem::swap(&mut self.inner.lock().events, batch);
    }

    /// Ready when an event is queued.
    pub(super) fn poll_events(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut inner = self.inner.lock();
        if !inner.events.is_empty() {
            return Poll::Ready(());
        }
        match &mut inner.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    pub(super) fn write_completed(&self, token: Token, result: &Result<(), BookieError>) {
        let status = result.as_ref().map_or_else(status_of, |()| Status::Ok);
        self.push([OutboxEvent::WriteCompleted { token, status }]);
    }

    /// Delivers a read response. `charged_bytes` are already charged, and are released if the connection has closed.
    pub(super) fn answered(&self, token: Token, response: Box<Response>, charged_bytes: usize) {
        self.push([OutboxEvent::Answer { token, response, charged_bytes }]);
    }

    pub(super) fn lac_moved(&self, token: Token) {
        self.push([OutboxEvent::LacMoved { token }]);
    }

    pub(super) fn stop(&self) {
        self.push([OutboxEvent::Stopping]);
    }

    /// Marks the connection as closed. Queued and future events are dropped.
    pub(super) fn close(&self) {
        let events = {
            let mut inner = self.inner.lock();
            inner.is_closed = true;
            std::mem::take(&mut inner.events)
        };
        events.into_iter().for_each(|event| self.discard(&event));
    }

    fn push(&self, events: impl IntoIterator<Item = OutboxEvent>) {
        let waker = {
            let mut inner = self.inner.lock();
            if inner.is_closed {
                drop(inner);
                events.into_iter().for_each(|event| self.discard(&event));
                return;
            }
            inner.events.extend(events);
            inner.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn discard(&self, event: &OutboxEvent) {
        if let OutboxEvent::Answer { charged_bytes, .. } = event {
            self.answers.release(*charged_bytes);
        }
    }
}

impl AddSink for Outbox {
    /// Delivers all adds of a commit with one lock and one wake-up. The entries are dropped here, after their LACs have
    /// been passed to long polls.
    fn added(&self, done: Vec<AddDone>) {
        if !self.watches.is_empty() {
            for AddDone { ledger, result, .. } in &done {
                if let Ok(Ok(header)) = result.as_ref().map(|entry| EntryHeader::decode(entry)) {
                    self.watches.lac_advanced(*ledger, header.last_add_confirmed);
                }
            }
        }
        self.push(done.into_iter().map(|AddDone { owner, result, .. }| {
            let status = result.as_ref().map_or_else(status_of, |_| Status::Ok);
            OutboxEvent::WriteCompleted { token: Token(owner), status }
        }));
    }
}
