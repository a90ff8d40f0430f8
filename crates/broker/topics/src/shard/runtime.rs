//! What a shard runs on: a thread with a tokio runtime of its own, or the cluster simulator.

use std::pin::Pin;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::{Context, Now};
use runtime::clock::since_start;
use runtime::{TaskKind, Thread, clock};

use super::Shard;
use crate::topic::Env;

/// The clock and the single-threaded executor that a shard runs on.
pub trait ShardRuntime: 'static {
    type Sleep: Future<Output = ()> + 'static;

    fn now(&self) -> Now;

    /// One field of [`Self::now`], which may be cheaper to read alone.
    fn monotonic_us(&self) -> u64 {
        self.now().monotonic_us
    }

    /// Returns a future that completes after `time`.
    fn sleep(&self, time: Duration) -> Self::Sleep;

    /// Restarts a sleep, whether or not it has completed.
    fn reset_sleep(&self, sleep: Pin<&mut Self::Sleep>, time: Duration);

    fn spawn(&self, kind: TaskKind, task: impl Future<Output = ()> + 'static);
}

/// The tokio runtime of the shard's thread.
pub(super) struct TokioRuntime;

impl ShardRuntime for TokioRuntime {
    type Sleep = tokio::time::Sleep;

    fn now(&self) -> Now {
        let since_start = since_start();
        let bounds = clock::bounds_at(clock::wall_ms(), since_start);
        Now {
            unix_ms: bounds.latest_ms,
            monotonic_ms: since_start.as_millis() as u64,
            monotonic_us: since_start.as_micros() as u64,
            doubt_ms: bounds.latest_ms - bounds.earliest_ms,
        }
    }

    fn monotonic_us(&self) -> u64 {
        since_start().as_micros() as u64
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        tokio::time::sleep(time)
    }

    fn reset_sleep(&self, sleep: Pin<&mut Self::Sleep>, time: Duration) {
        sleep.reset(tokio::time::Instant::now() + time);
    }

    fn spawn(&self, kind: TaskKind, task: impl Future<Output = ()> + 'static) {
        // A caller that needs the task's result has its own channel for it.
        runtime::spawn_local(kind, task);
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
pub fn start_shard(index: usize, count: usize, env: Env, storage: Context) -> Result<Thread, BrokerError> {
    let cannot = |error: std::io::Error| {
        BrokerError::new(BrokerErrorKind::Unknown, format!("cannot start shard {index}: {error}"))
    };
    let main = move || run_shard(index, count, env, storage, TokioRuntime);
    Thread::start(&format!("shard-{index}"), TaskKind::Duty("shard"), main).map_err(cannot)
}
