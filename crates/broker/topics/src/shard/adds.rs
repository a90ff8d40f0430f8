//! Collects the adds of a loop iteration, so that those for one bookie share a commit.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bookkeeper_proto::{AddOp, AddSink};
use ledger::BookieAccess;

/// The adds that have not been sent yet, by bookie.
pub(super) struct Adds {
    sink: Arc<dyn AddSink>,
    /// The batches in use come first. The others keep their buffers.
    batches: Vec<Batch>,
}

#[derive(Default)]
struct Batch {
    bookie: Option<Arc<dyn BookieAccess>>,
    ops: Vec<AddOp>,
}

impl Adds {
    /// In a long loop iteration, a batch of this size is sent early so that the disk can start.
    const MAX: usize = 256;
    /// Bounds the search for a bookie's batch.
    const MAX_BATCHES: usize = 8;

    pub(super) fn new(sink: Arc<dyn AddSink>) -> Self {
        Adds { sink, batches: Vec::from_iter(std::iter::repeat_with(Batch::default).take(Self::MAX_BATCHES)) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches[0].bookie.is_none()
    }

    pub(super) fn push(&mut self, bookie: Arc<dyn BookieAccess>, op: AddOp) {
        let fits = |batch: &Batch| batch.bookie.as_ref().is_none_or(|own| Arc::ptr_eq(own, &bookie));
        let found = self.batches.iter().position(fits).filter(|at| self.batches[*at].ops.len() < Self::MAX);
        if found.is_none() {
            self.send();
        }
        let batch = &mut self.batches[found.unwrap_or(0)];
        batch.bookie.get_or_insert(bookie);
        batch.ops.push(op);
    }

    pub(super) fn send(&mut self) {
        for batch in &mut self.batches {
            let Some(bookie) = batch.bookie.take() else { break };
            bookie.add_all(batch.ops.drain(..), &self.sink);
        }
    }

    /// Sends the batches while the shard is otherwise idle, which lets a bookie in this process commit on this thread.
    pub(super) async fn send_while_idle(&mut self) {
        let (mut local, mut must_yield) = (None, false);
        for batch in &mut self.batches {
            let Some(bookie) = batch.bookie.take() else { break };
            if local.is_none() && !bookie.is_remote() {
                local = Some((bookie, batch));
            } else {
                bookie.add_all(batch.ops.drain(..), &self.sink);
                must_yield = true;
            }
        }
        let Some((bookie, batch)) = local else { return };
        // The connections to the other bookies write first, so that all disks work at the same time. Unlike tokio's
        // `yield_now`, this takes no system call.
        poll_fn(|cx| {
            if !std::mem::take(&mut must_yield) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        bookie.add_all_when_idle(batch.ops.drain(..), &self.sink);
    }
}
