//! The threads on which all requests to stores run, so that signing, TLS and checksums take no time from the shards.

use std::pin::Pin;
use std::task::{Context, Poll};

use managed_ledger::{OffloadedLedger, StorageError};
use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const MAX_THREADS: usize = 64;

/// The threads of one process.
pub(crate) struct Threads(Box<[Thread]>);

/// A thread with a runtime. It starts with its first task, and ends when this value is dropped.
#[derive(Default)]
pub(crate) struct Thread(Mutex<Option<(Handle, oneshot::Sender<()>)>>);

/// The result of a task on the [`Thread`]. Dropping it cancels the task.
pub(crate) struct Task<T>(Result<runtime::Task<Result<T, StorageError>>, StorageError>);

impl Threads {
    /// Allows one thread for every four cores, or for every two concurrent uploads if that is more.
    pub(crate) fn new(max_transfers: usize) -> Threads {
        let count = runtime::cores().div_ceil(4).max(max_transfers.div_ceil(2)).min(MAX_THREADS);
        Threads((0..count).map(|_| Thread::default()).collect())
    }

    /// Returns the thread of a copy. It is always the same, so a cancelled upload takes no step after its removal begins.
    pub(crate) fn of(&self, copy: &OffloadedLedger) -> &Thread {
        &self.0[copy.context.uuid().unwrap_or(0) as usize % self.0.len()]
    }

    /// Returns the thread for work that concerns no single copy.
    pub(crate) fn first(&self) -> &Thread {
        &self.0[0]
    }
}

impl Thread {
    fn handle(&self) -> Result<Handle, StorageError> {
        let mut running = self.0.lock();
        if let Some((handle, _)) = &*running {
            return Ok(handle.clone());
        }
        let failed = |error| StorageError::unavailable(format!("cannot start the thread of tiered storage: {error}"));
        let (stop, stopped) = oneshot::channel::<()>();
        // The sender is only ever dropped.
        let main = async || drop(stopped.await);
        let thread =
            runtime::Thread::start("tiered-storage", TaskKind::Critical("tiered storage"), main).map_err(failed)?;
        Ok(running.insert((thread.handle().clone(), stop)).0.clone())
    }

    /// Starts the task at once.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, StorageError>> + Send + 'static,
    ) -> Task<T> {
        Task(self.handle().map(|handle| {
            let _thread = handle.enter();
            runtime::spawn_with_result("request to an object store", task)
        }))
    }

    /// Starts a task that ends by itself or with the thread.
    pub(crate) fn detach(
        &self,
        kind: TaskKind,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<JoinHandle<()>, StorageError> {
        self.handle().map(|handle| runtime::spawn_on(&handle, kind, task))
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, StorageError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let broken = |error| Err(StorageError::unavailable(format!("a task of tiered storage ended early: {error}")));
        match &mut self.0 {
            Ok(task) => Pin::new(task).poll(cx).map(|joined| joined.unwrap_or_else(broken)),
            Err(error) => Poll::Ready(Err(error.clone())),
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.iter().for_each(runtime::Task::abort);
    }
}
