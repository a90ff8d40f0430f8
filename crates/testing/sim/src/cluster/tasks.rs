//! An executor that runs the futures of many clients on one thread, in an order that the seed determines.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

/// A set of tasks, each with an output. Unlike [`crate::Executor`], it polls only woken tasks, because most of the
/// hundreds of tasks are waiting.
pub(super) struct Tasks<T> {
    running: BTreeMap<u64, Task<T>>,
    woken: Arc<Woken>,
    next: u64,
}

/// The result of polling one task.
pub(super) enum Step<T> {
    /// The task is pending again.
    Ran,
    /// The task has finished.
    Ended(T),
    /// No task was woken.
    Idle,
}

/// A future and the client whose process runs it.
struct Task<T> {
    client: usize,
    future: Pin<Box<dyn Future<Output = T>>>,
    waker: Waker,
}

/// The ids of the tasks that are ready to be polled.
#[derive(Default)]
struct Woken(Mutex<Vec<u64>>);

struct TaskWaker {
    task: u64,
    woken: Arc<Woken>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.0.lock();
        if !woken.contains(&self.task) {
            woken.push(self.task);
        }
    }
}

impl<T> Default for Tasks<T> {
    fn default() -> Self {
        Tasks { running: BTreeMap::new(), woken: Arc::default(), next: 0 }
    }
}

impl<T> Tasks<T> {
    /// Adds a task of a client. It starts with the next [`Tasks::run`].
    pub(super) fn spawn(&mut self, client: usize, future: impl Future<Output = T> + 'static) {
        let task = self.next;
        self.next += 1;
        let waker = Waker::from(Arc::new(TaskWaker { task, woken: self.woken.clone() }));
        waker.wake_by_ref();
        self.running.insert(task, Task { client, future: Box::pin(future), waker });
    }

    /// Runs woken tasks until one of them finishes. Returns `None` if all are waiting.
    pub(super) fn run(&mut self, scheduling: &mut SmallRng) -> Option<T> {
        loop {
            match self.step(scheduling) {
                Step::Ran => {}
                Step::Ended(output) => return Some(output),
                Step::Idle => return None,
            }
        }
    }

    /// Polls one randomly chosen woken task once.
    pub(super) fn step(&mut self, scheduling: &mut SmallRng) -> Step<T> {
        loop {
            let task = {
                let mut woken = self.woken.0.lock();
                let choices = woken.len();
                match choices {
                    0 => return Step::Idle,
                    1 => woken.swap_remove(0),
                    _ => woken.swap_remove(scheduling.random_range(0..choices)),
                }
            };
            // The task was killed with its client, or finished before this wake-up.
            let Some(found) = self.running.get_mut(&task) else { continue };
            return match found.future.as_mut().poll(&mut Context::from_waker(&found.waker)) {
                Poll::Ready(output) => {
                    self.running.remove(&task);
                    Step::Ended(output)
                }
                Poll::Pending => Step::Ran,
            };
        }
    }

    /// Drops all tasks of a client whose process was killed.
    pub(super) fn kill(&mut self, client: usize) {
        self.running.retain(|_, task| task.client != client);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}
