//! Collects the adds of a loop iteration, so that those for one bookie share a commit.

use std::sync::Arc;

use bookkeeper_proto::{AddOp, AddSink};
use ledger::BookieAccess;

/// A batch of consecutive adds for the same bookie.
pub(super) struct Adds {
    pub(super) sink: Arc<dyn AddSink>,
    pub(super) bookie: Option<Arc<dyn BookieAccess>>,
    pub(super) ops: Vec<AddOp>,
}

impl Adds {
    /// In a long loop iteration, a batch of this size is sent early so that the disk can start.
    const MAX: usize = 256;

    pub(super) fn push(&mut self, bookie: Arc<dyn BookieAccess>, op: AddOp) {
        if self.ops.len() == Self::MAX || !self.bookie.as_ref().is_some_and(|last| Arc::ptr_eq(last, &bookie)) {
            self.send();
            self.bookie = Some(bookie);
        }
        self.ops.push(op);
    }

    pub(super) fn send(&mut self) {
        if let Some(bookie) = self.bookie.take() {
            bookie.add_all(self.ops.drain(..), &self.sink);
        }
    }

    /// Sends the batch while the shard is otherwise idle, which lets the bookie commit it on this thread.
    pub(super) fn send_while_idle(&mut self) {
        if let Some(bookie) = self.bookie.take() {
            bookie.add_all_when_idle(self.ops.drain(..), &self.sink);
        }
    }
}
