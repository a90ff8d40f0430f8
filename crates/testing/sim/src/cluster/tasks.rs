//! Futures of many clients on one thread: whose turn it is, is drawn.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::SmallRng;

/// Tasks with an output each. Unlike [`crate::Executor`] it polls only those that were woken: most of hundreds wait.
pub(super) struct Tasks<T> {
    running: BTreeMap<u64, Task<T>>,
    woken: Arc<Woken>,
    next: u64,
}

/// What came of letting one task run.
pub(super) enum Step<T> {
    /// It waits again.
    Ran,
    /// It came to its end.
    Ended(T),
    /// There was none: all wait.
    Idle,
}

struct Task<T> {
    client: usize,
    future: Pin<Box<dyn Future<Output = T>>>,
    waker: Waker,
}

#[derive(Default)]
struct Woken(Mutex<Vec<u64>>);

struct Alarm {
    task: u64,
    woken: Arc<Woken>,
}

impl Wake for Alarm {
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
    /// Takes a task of a client; it begins with the next [`Tasks::run`].
    pub(super) fn spawn(&mut self, client: usize, future: impl Future<Output = T> + 'static) {
        let task = self.next;
        self.next += 1;
        let waker = Waker::from(Arc::new(Alarm { task, woken: self.woken.clone() }));
        waker.wake_by_ref();
        self.running.insert(task, Task { client, future: Box::pin(future), waker });
    }

    /// Runs woken tasks until one of them ends; `None`: all wait.
    pub(super) fn run(&mut self, scheduling: &mut SmallRng) -> Option<T> {
        loop {
            match self.step(scheduling) {
                Step::Ran => {}
                Step::Ended(output) => return Some(output),
                Step::Idle => return None,
            }
        }
    }

    /// Lets one of the woken tasks run once.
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
            // Gone with its client, or ended before somebody woke it.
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

    /// The client's process is gone, and all it was doing.
    pub(super) fn kill(&mut self, client: usize) {
        self.running.retain(|_, task| task.client != client);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}
