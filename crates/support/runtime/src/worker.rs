//! Threads that block on disks and on condition variables.
//!
//! Their code is `async` only so that a simulation can run it as a task. On a real thread it is polled once, and each
//! wait blocks.

use std::io;
use std::time::Instant;

use futures_util::FutureExt as _;
use parking_lot::MutexGuard;

use crate::supervision::{Supervised, TaskKind};

/// A thread without a runtime. Dropping this value leaves it running.
#[derive(Debug)]
pub struct Worker(Option<std::thread::JoinHandle<()>>);

/// A condition variable on which only a [`Worker`] may wait.
#[derive(Debug, Default)]
pub struct Condvar {
    threads: parking_lot::Condvar,
    #[cfg(simulation)]
    tasks: tokio::sync::Notify,
}

impl Worker {
    /// Starts a thread. `main` must await nothing but [`Condvar::wait`].
    pub fn start(name: &str, kind: TaskKind, main: impl AsyncFnOnce() + Send + 'static) -> io::Result<Worker> {
        return_if_simulated!(_ => {
            crate::spawn_local(kind, main());
            Ok(Worker(None))
        });
        let run = move || {
            let main = Supervised { kind, future: Box::pin(main()) };
            main.now_or_never().unwrap_or_else(|| kind.on_panic(Box::new("a worker has waited for a task")));
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(run).map(Some).map(Worker)
    }

    /// Blocks until the thread has ended. In a simulation it returns at once.
    pub fn join(self) {
        // A panic has already had the consequence of its kind.
        drop(self.0.map(std::thread::JoinHandle::join));
    }
}

impl Condvar {
    /// Unlocks the mutex until a notification or the deadline. Returns its guard, and whether the deadline has passed.
    /// A wait with a deadline also ends when a simulation skips time.
    #[allow(clippy::await_holding_lock, reason = "the guard is dropped first")]
    pub async fn wait<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        deadline: Option<Instant>,
    ) -> (MutexGuard<'a, T>, bool) {
        return_if_simulated!(world => {
            let (mutex, notified) = (MutexGuard::mutex(&guard), self.tasks.notified());
            drop(guard);
            let is_late = match deadline {
                Some(deadline) => {
                    let (notified, leapt) = (std::pin::pin!(notified), std::pin::pin!(world.on_leap.notified()));
                    tokio::time::timeout_at(deadline.into(), futures_util::future::select(notified, leapt)).await.is_err()
                }
                None => notified.map(|()| false).await,
            };
            (mutex.lock(), is_late)
        });
        let Some(deadline) = deadline else {
            self.threads.wait(&mut guard);
            return (guard, false);
        };
        let is_late = self.threads.wait_until(&mut guard, deadline).timed_out();
        (guard, is_late)
    }

    /// Wakes at least one waiter, if there is any.
    #[inline]
    pub fn notify_one(&self) {
        return_if_simulated!(_ => self.tasks.notify_waiters());
        self.threads.notify_one();
    }

    #[inline]
    pub fn notify_all(&self) {
        return_if_simulated!(_ => self.tasks.notify_waiters());
        self.threads.notify_all();
    }
}
