//! Tells a connection which of its partitions have changed, so that a fetch need not ask all of them.

use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The indexes of the readers that must be visited. A log wakes a waker once for each visit, which bounds their number.
#[derive(Clone, Default)]
pub(super) struct Changes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    readers: Vec<usize>,
    task: Option<Waker>,
}

struct ReaderWaker {
    changes: Changes,
    reader: usize,
}

impl Changes {
    /// Returns a waker that notes this reader, and wakes the task.
    pub(super) fn waker_for(&self, reader: usize) -> Waker {
        Arc::new(ReaderWaker { changes: self.clone(), reader }).into()
    }

    /// Moves the noted readers to `out`. The next change wakes `task`.
    pub(super) fn take(&self, task: &Waker, out: &mut Vec<usize>) {
        let mut state = self.0.lock();
        state.task.get_or_insert_with(|| task.clone()).clone_from(task);
        out.append(&mut state.readers);
    }
}

impl Wake for ReaderWaker {
    fn wake(self: Arc<Self>) {
        let mut state = self.changes.0.lock();
        state.readers.push(self.reader);
        let task = state.task.take();
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}
