//! Ends the process when a task that topics depend on panics.
//!
//! tokio catches the panic of a task and keeps the process running. Without its shard, a topic would leave every
//! request unanswered while the broker still owns its bundle, so no other broker could take over. Exiting is as safe as
//! a crash: everything that was acknowledged is durable.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The exit code of a Rust program whose main thread panics.
const PANIC_EXIT_CODE: i32 = 101;

/// Runs `task`, and ends the process if it panics.
pub(super) async fn exit_on_panic(task: impl Future<Output = ()>) {
    let mut task = Box::pin(task);
    poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let cause = text.or_else(|| panic.downcast_ref::<&str>().copied());
            tracing::error!(cause, "a shard panicked and cannot serve its topics: exiting");
            std::process::exit(PANIC_EXIT_CODE)
        })
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use crate::shard::ShardRuntime;
    use crate::shard::runtime::TokioRuntime;

    /// Set in the child process, in which the test runs the task that panics.
    const IS_CHILD: &str = "HULSE_TEST_PANICKING_CHILD";

    #[test]
    fn a_panic_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            let runtime = tokio::runtime::Builder::new_current_thread().build_local(Default::default()).unwrap();
            let (running, ended) = tokio::sync::oneshot::channel::<()>();
            return runtime.block_on(async {
                TokioRuntime.spawn_critical(async move {
                    let _running = running;
                    panic!("an invariant is violated");
                });
                ended.await.unwrap_err();
            });
        }
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "shard::fatal::tests::a_panic_ends_the_process", "--nocapture"])
            .env(IS_CHILD, "1")
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(super::PANIC_EXIT_CODE), "{child:?}");
        assert!(String::from_utf8_lossy(&child.stderr).contains("an invariant is violated"), "{child:?}");
        // A failed test has the same exit code, but the test harness would have printed its summary.
        assert!(!String::from_utf8_lossy(&child.stdout).contains("test result"), "{child:?}");
    }
}
