//! The records of one session on their way to the log, which may be on another broker while the session is connected.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broker::api::LogRecord;
use futures_util::future::{BoxFuture, OptionFuture};

use crate::calls;
use crate::listener::Shared;
use crate::partition::{DeletedNamespaces, Partition, Presence};

/// Writes records in order. Those that are added during a write share the next one.
pub(crate) struct Journal {
    shared: Arc<Shared>,
    partition: Option<Arc<Partition>>,
    /// Set from the start of a connection until its last records are durable.
    pub(super) presence: Option<Presence>,
    pending: Vec<LogRecord>,
    /// The deletions that wait for the pending records.
    held: Vec<Arc<DeletedNamespaces>>,
    /// The number of the flights' changes that were added.
    pub(super) changes: u64,
    /// The number of records in earlier writes.
    written: u64,
    /// How many records are durable, and how many there are up to the last that is no change of the flights.
    durable: u64,
    for_keeper: u64,
    /// A write has failed, so the session may run elsewhere.
    pub(crate) has_failed: bool,
    /// The current write. It returns the number of changes up to its end.
    writing: Option<BoxFuture<'static, Option<u64>>>,
}

impl Journal {
    pub(super) fn new(shared: &Arc<Shared>, partition: Option<Arc<Partition>>) -> Journal {
        Journal {
            shared: Arc::clone(shared),
            partition,
            presence: None,
            pending: Vec::new(),
            held: Vec::new(),
            changes: 0,
            written: 0,
            durable: 0,
            for_keeper: 0,
            has_failed: false,
            writing: None,
        }
    }

    pub(crate) fn push(&mut self, record: LogRecord) {
        self.pending.push(record);
        self.for_keeper = self.written + self.pending.len() as u64;
    }

    pub(super) fn push_change(&mut self, record: LogRecord) {
        self.changes += 1;
        self.pending.push(record);
    }

    /// Keeps a deletion from being confirmed before the records so far are written.
    pub(super) fn hold(&mut self, deleted: &Arc<DeletedNamespaces>) {
        if !self.pending.is_empty() {
            self.held.push(Arc::clone(deleted));
        }
    }

    /// Whether the keeper has got all records of filters and progress.
    pub(crate) fn has_told_keeper(&self) -> bool {
        self.for_keeper <= self.durable
    }

    /// Whether all records are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.writing.is_none()
    }

    /// Ready with the number of durable changes when a write has ended, or with `None` if the session may run elsewhere.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<u64>> {
        if self.writing.is_none() && !self.pending.is_empty() {
            self.writing = Some(self.start_write());
        }
        let Some(writing) = &mut self.writing else { return Poll::Pending };
        let durable = ready!(writing.as_mut().poll(cx));
        (self.writing, self.durable) = (None, self.written);
        self.has_failed |= durable.is_none();
        Poll::Ready(durable)
    }

    fn start_write(&mut self) -> BoxFuture<'static, Option<u64>> {
        let (records, held) = (std::mem::take(&mut self.pending), std::mem::take(&mut self.held));
        let (shared, changes, sequence) = (Arc::clone(&self.shared), self.changes, self.written);
        let connection = self.presence.as_ref().map(|presence| (presence.key.clone(), presence.connection));
        self.written += records.len() as u64;
        let written = OptionFuture::from(self.partition.as_ref().map(|partition| partition.write(records.clone())));
        Box::pin(async move {
            let _held = held;
            if !matches!(written.await, Some(Ok(()))) {
                // The log may have some of the records. Writing them again changes nothing.
                let (key, connection) = connection?;
                Box::pin(calls::write(&shared, &key, connection, sequence, &records)).await.ok()?;
            }
            Some(changes)
        })
    }
}
