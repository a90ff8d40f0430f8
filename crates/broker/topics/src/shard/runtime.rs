//! What a shard runs on: a thread with a tokio runtime of its own, or the cluster simulator.

use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broker_types::{BrokerError, BrokerErrorKind, since_start};
use managed_ledger::{Context, Now};
use tokio::sync::oneshot;

use super::Shard;
use super::fatal::exit_on_panic;
use crate::topic::Env;

/// The clock and the single-threaded executor that a shard runs on.
pub trait ShardRuntime: 'static {
    type Sleep: Future<Output = ()> + 'static;

    fn now(&self) -> Now;

    /// Returns a future that completes after `time`.
    fn sleep(&self, time: Duration) -> Self::Sleep;

    /// Restarts a sleep, whether or not it has completed.
    fn reset_sleep(&self, sleep: Pin<&mut Self::Sleep>, time: Duration);

    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Spawns a task that topics would wait for forever if it panicked. In production its panic ends the process.
    fn spawn_critical(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn(task);
    }
}

/// The tokio runtime of the shard's thread.
pub(super) struct TokioRuntime;

impl ShardRuntime for TokioRuntime {
    type Sleep = tokio::time::Sleep;

    #[expect(clippy::disallowed_methods, reason = "the driver reads the clock for its state machines")]
    fn now(&self) -> Now {
        let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        let since_start = since_start();
        Now { unix_ms, monotonic_ms: since_start.as_millis() as u64, monotonic_us: since_start.as_micros() as u64 }
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        tokio::time::sleep(time)
    }

    fn reset_sleep(&self, sleep: Pin<&mut Self::Sleep>, time: Duration) {
        sleep.reset(tokio::time::Instant::now() + time);
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // A caller that needs the task's result has its own channel for it.
        drop(tokio::task::spawn_local(task));
    }

    fn spawn_critical(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn(exit_on_panic(task));
    }
}

/// Runs shard number `index` of `count` on any runtime. Completes after `Command::Stop`, when every topic is closed.
pub fn run_shard(
    index: usize,
    count: usize,
    env: Env,
    storage: Context,
    runtime: impl ShardRuntime,
) -> impl Future<Output = ()> {
    Shard::new(index, count, env, storage, runtime).run()
}

/// Starts the thread of a shard.
pub fn start_shard(index: usize, count: usize, env: Env, storage: Context) -> Result<ShardThread, BrokerError> {
    let cannot = |error: std::io::Error| {
        BrokerError::new(BrokerErrorKind::Unknown, format!("cannot start shard {index}: {error}"))
    };
    let (end, ended) = oneshot::channel();
    let (start, started) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new()
        .name(format!("shard-{index}"))
        .spawn(move || {
            // Tasks of this kind of runtime wake each other without a system call; those of a `LocalSet` do not.
            let runtime =
                match tokio::runtime::Builder::new_current_thread().enable_all().build_local(Default::default()) {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(start.send(Err(error))),
                };
            drop(start.send(Ok(runtime.metrics())));
            let shard = runtime.spawn_local(exit_on_panic(async move {
                Shard::new(index, count, env, storage, TokioRuntime).run().await;
            }));
            // The task is never cancelled, and its panic ends the process.
            let _ = runtime.block_on(shard);
            runtime.shutdown_background();
            // The receiver may have been dropped.
            let _ = end.send(());
        })
        .map_err(cannot)?;
    let metrics = started.recv().map_err(std::io::Error::other).flatten().map_err(cannot)?;
    Ok(ShardThread { ended, metrics })
}

/// A handle to a running shard thread.
pub struct ShardThread {
    /// Resolves when the thread has ended.
    pub ended: oneshot::Receiver<()>,
    pub metrics: tokio::runtime::RuntimeMetrics,
}
