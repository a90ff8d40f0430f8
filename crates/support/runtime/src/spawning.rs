//! Starts tasks and blocking work. Futures and results are boxed, so that tokio's code for a task is compiled once
//! instead of once for every call.
//!
//! Dropping a handle leaves its task running.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, JoinSet};

use crate::server_local::ServerLocals;
use crate::supervision::{Supervised, TaskKind};

type AnyResult = Box<dyn Any + Send>;

/// The handle of a task that has a result.
#[derive(Debug)]
pub struct Task<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

/// Starts a task on the current runtime.
pub fn spawn(kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(&Handle::current(), kind, Box::pin(task))
}

/// Starts a task on the runtime of any thread.
pub fn spawn_on(thread: &Handle, kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(thread, kind, Box::pin(task))
}

/// Starts a task that is not `Send`. The caller must run on a [`Thread`](crate::Thread).
pub fn spawn_local(kind: TaskKind, task: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    spawn_local_boxed(kind, Box::pin(task))
}

/// Like [`spawn`], for a task that is aborted when `set` is dropped.
pub fn spawn_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    kind: TaskKind,
    task: impl Future<Output = T> + Send + 'static,
) {
    set.spawn(supervised(kind, task.boxed()));
}

/// Like [`spawn_local`], for a task that is aborted when `set` is dropped.
pub fn spawn_local_in(set: &mut JoinSet<()>, kind: TaskKind, task: impl Future<Output = ()> + 'static) {
    set.spawn_local(supervised(kind, task.boxed_local()));
}

/// Starts a [`TaskKind::Job`] that has a result.
pub fn spawn_with_result<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    Task(spawn_job(name, Box::pin(task.map(|result| Box::new(result) as AnyResult))), PhantomData)
}

/// Runs work that blocks or computes for long on a thread of a pool, as a [`TaskKind::Job`]. A simulation runs it in
/// one step, so it must not wait for a task.
pub fn blocking<T: Send + 'static>(name: &'static str, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    Task(blocking_boxed(name, Box::new(|| Box::new(work()))), PhantomData)
}

/// Like [`blocking`], for work that also waits. The current runtime drives its sockets and timers.
pub fn blocking_future<T: Send + 'static>(
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    return_if_simulated!(_ => spawn_with_result(name, work));
    let thread = Handle::current();
    blocking(name, move || thread.block_on(work))
}

impl<T> Task<T> {
    /// Cancels the task. Blocking work that has begun runs to its end.
    pub fn abort(&self) {
        self.0.abort();
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(cx).map_ok(|result| *result.downcast().expect("the task has boxed a `T`"))
    }
}

#[inline(never)]
fn spawn_boxed(thread: &Handle, kind: TaskKind, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    thread.spawn(supervised(kind, task))
}

#[inline(never)]
fn spawn_local_boxed(kind: TaskKind, task: LocalBoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::task::spawn_local(supervised(kind, task))
}

#[inline(never)]
fn spawn_job(name: &'static str, task: BoxFuture<'static, AnyResult>) -> JoinHandle<AnyResult> {
    tokio::spawn(supervised(TaskKind::Job(name), task))
}

#[inline(never)]
fn blocking_boxed(name: &'static str, work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    return_if_simulated!(_ => spawn_job(name, Box::pin(async { work() })));
    let server = ServerLocals::current();
    tokio::task::spawn_blocking(move || {
        server.adopt_thread();
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| TaskKind::Job(name).on_panic(panic))
    })
}

fn supervised<F: Future + ?Sized>(kind: TaskKind, future: Pin<Box<F>>) -> impl Future<Output = F::Output> {
    let task = Supervised { kind, future };
    #[cfg(simulation)]
    let task = crate::simulation::scheduled(kind.name(), task);
    task
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_gives_its_result_or_its_panic_to_the_waiter() {
        assert_eq!(spawn_with_result("test", async { 1 }).await.unwrap(), 1);
        let other = blocking_future("test", async { std::thread::current().id() }).await.unwrap();
        assert_ne!(other, std::thread::current().id());
        assert!(blocking::<()>("test", || panic!("broken")).await.unwrap_err().is_panic());
    }
}
