//! What happens when a task ends or panics.
//!
//! tokio catches the panic of a task and keeps the process running. A broker that has lost a shard in this way would
//! leave requests unanswered while it still owns their bundles, so no other broker could take over. Exiting is as safe
//! as a crash: everything that was acknowledged is durable.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use tracing::error;

use crate::Backoff;

/// The exit code of a Rust program whose main thread panics.
const PANIC_EXIT_CODE: i32 = 101;

static IS_SERVING: AtomicBool = AtomicBool::new(false);

/// The name of a task, and what its end or panic does. Every panic is logged with the name. Aborting a task, or
/// stopping its thread, has no consequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// Runs for as long as the server does. Its panic ends the process, and so does its return during
    /// [`while_serving`]. See also [`restarting`].
    Duty(&'static str),
    /// May return, but others would wait forever, or keep a right that they have lost, if it stopped half-way. Its
    /// panic ends the process.
    Critical(&'static str),
    /// Owns a connection or a session. Its end or panic closes that, and nothing else.
    Connection(&'static str),
    /// Its panic fails only the requests that wait for it. Whoever needs the work again starts it again.
    Job(&'static str),
}

/// Runs the future that `start` returns, and after each panic a new one, with a back-off. This suits a task that keeps
/// its state to itself and can rebuild it. The log names the function that panicked.
pub async fn restarting<F: Future<Output = ()>>(mut start: impl FnMut() -> F) {
    let mut backoff = Backoff::from_millis(100, 30_000);
    while let Err(panic) = AssertUnwindSafe(start()).catch_unwind().await {
        report(std::any::type_name::<F>(), cause_of(&*panic), "restarting it");
        backoff.wait().await;
    }
}

/// Waits for `stop`, the request to shut the server down. Until then, no [`TaskKind::Duty`] may return.
pub async fn while_serving<T>(stop: impl Future<Output = T>) -> T {
    struct Serving;
    impl Drop for Serving {
        fn drop(&mut self) {
            set_serving(false);
        }
    }
    set_serving(true);
    let _serving = Serving;
    stop.await
}

fn set_serving(is_serving: bool) {
    return_if_simulated!(world => world.with_running(|process| process.is_serving = is_serving));
    IS_SERVING.store(is_serving, Ordering::SeqCst);
}

fn is_serving() -> bool {
    return_if_simulated!(world => world.with_running(|process| process.is_serving));
    IS_SERVING.load(Ordering::SeqCst)
}

/// A future whose end and panic have the consequences of its kind.
pub(crate) struct Supervised<F: ?Sized> {
    pub(crate) kind: TaskKind,
    pub(crate) future: Pin<Box<F>>,
}

impl<F: Future + ?Sized> Future for Supervised<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = catch_unwind(AssertUnwindSafe(|| self.future.as_mut().poll(cx)));
        let polled = polled.unwrap_or_else(|panic| self.kind.on_panic(panic));
        if polled.is_ready() {
            self.kind.on_return();
        }
        polled
    }
}

impl TaskKind {
    #[cfg(simulation)]
    pub(crate) fn name(self) -> &'static str {
        let (Self::Duty(name) | Self::Critical(name) | Self::Connection(name) | Self::Job(name)) = self;
        name
    }

    fn on_return(self) {
        if let TaskKind::Duty(name) = self
            && is_serving()
        {
            exit(name, "it returned while the server was running");
        }
    }

    /// Passes the panic on, if the process survives it, so that the task's handle reports it.
    #[cold]
    pub(crate) fn on_panic(self, panic: Box<dyn Any + Send>) -> ! {
        let cause = cause_of(&*panic);
        match self {
            TaskKind::Duty(name) | TaskKind::Critical(name) => exit(name, cause),
            TaskKind::Connection(name) => report(name, cause, "closing its connection"),
            TaskKind::Job(name) => report(name, cause, "its work is not done"),
        }
        resume_unwind(panic)
    }
}

fn cause_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked")
}

fn report(task: &str, cause: &str, consequence: &str) {
    error!(task, cause, "a task failed: {consequence}");
    #[cfg(simulation)]
    if let Some(world) = crate::simulation::World::current() {
        world.failures.lock().push(format!("{task}: {cause}"));
    }
}

fn exit(task: &str, cause: &str) {
    report(task, cause, "exiting");
    return_if_simulated!(world => world.running().kill());
    std::process::exit(PANIC_EXIT_CODE)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Set in the child process, in which the test runs the task that fails.
    const FAILURE: &str = "HULSE_TEST_FAILURE";

    #[tokio::test]
    async fn a_failure_ends_the_real_process() {
        if let Ok(failure) = std::env::var(FAILURE) {
            let task = match &*failure {
                "panic" => crate::spawn(TaskKind::Critical("test"), async { panic!("an invariant is violated") }),
                _ => crate::spawn(TaskKind::Duty("test"), async {}),
            };
            return drop(while_serving(task).await);
        }
        for (failure, printed) in [("panic", "an invariant is violated"), ("return", "")] {
            let child = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "supervision::tests::a_failure_ends_the_real_process", "--nocapture"])
                .env(FAILURE, failure)
                .output()
                .unwrap();
            assert_eq!(child.status.code(), Some(PANIC_EXIT_CODE), "{child:?}");
            assert!(String::from_utf8_lossy(&child.stderr).contains(printed), "{child:?}");
            // A failed test has the same exit code, but the test harness would have printed its summary.
            assert!(!String::from_utf8_lossy(&child.stdout).contains("test result"), "{child:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_with_growing_delays_until_it_returns() {
        let (began, mut starts_ms) = (tokio::time::Instant::now(), Vec::new());
        let start = || {
            starts_ms.push(began.elapsed().as_millis());
            let starts = starts_ms.len();
            async move { assert!(starts > 3) }
        };
        restarting(start).await;
        assert_eq!(starts_ms, [0, 100, 300, 700]);
    }
}
