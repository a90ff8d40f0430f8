//! The parts that all server processes share: the memory limit, logging, the runtime and the handling of shutdown
//! signals.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use hulse_config::memory::{self, Budget, ByteSize};
pub(crate) use platform::process::max_open_files;
use runtime::{TaskKind, clock};
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tracing::info;

use crate::logging::{self, Console, LogFormat};
use crate::machine::{Machine, RealMachine};

/// The error with which a process fails to start or shuts itself down.
pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the first line that a server prints.
pub(crate) fn ready_line() -> String {
    let remark = match cfg!(debug_assertions) {
        true => " (not optimised: build with --release for production or benchmarks)",
        false => "",
    };
    format!("hulse {} is ready{remark}", crate::release::name())
}

/// The `--memory-limit` option of the processes that hold messages.
#[derive(Debug, Args)]
pub(crate) struct MemoryLimit {
    /// Memory budget for caches and buffers, at least 64MB; clients get back-pressure when it is used up
    /// [default: 512MB or an eighth of the machine's memory, up to 8GB; less in a small container]
    #[arg(long, value_name = "SIZE", value_parser = memory::parse_limit)]
    memory_limit: Option<ByteSize>,
}

impl MemoryLimit {
    pub(crate) fn size(&self, machine: &dyn Machine) -> ByteSize {
        self.memory_limit.unwrap_or_else(|| memory::default_limit(machine.memory()))
    }

    /// Fits the allocator and the pool of buffers to the limit. Call this before the first thread is spawned.
    pub(crate) fn fit_allocators(&self) {
        let limit = self.size(&RealMachine);
        allocator::limit_heaps(limit.0);
        buffer_pool::set_limit(Budget::divide(limit).pooled_buffers());
    }

    /// The limit by which storage is sized; see [`Budget::with_storage_of`].
    pub(crate) fn storage_size(&self, machine: &dyn Machine) -> ByteSize {
        self.memory_limit.unwrap_or_else(|| self.size(machine).min(memory::BASE_LIMIT))
    }

    pub(crate) fn budget(&self, machine: &dyn Machine) -> Budget {
        self.budget_of(|whole| whole, machine)
    }

    /// Divides a part of the limit.
    pub(crate) fn budget_of(&self, part: fn(ByteSize) -> ByteSize, machine: &dyn Machine) -> Budget {
        let sessions = memory::default_sessions(machine.memory()).filter(|_| self.memory_limit.is_none());
        let budget = Budget::divide(part(self.size(machine))).with_storage_of(part(self.storage_size(machine)));
        Budget { sessions, ..budget }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Log {
    /// Format of the log on standard error
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
}

impl Log {
    /// Configures the allocator and starts logging. Call this before the first thread is spawned and the first large
    /// block is allocated.
    pub(crate) fn start(&self) {
        self.start_with(Console::Absent);
    }

    /// Like [`Self::start`], and keeps the newest lines if the process serves the web console.
    pub(crate) fn start_with(&self, console: Console) {
        allocator::release_large_blocks();
        logging::start(self.log_format, console);
    }
}

/// Runs `serving` to completion on a runtime on this thread.
pub(crate) fn block_on(serving: impl Future<Output = Result<(), AnyError>>) -> Result<(), AnyError> {
    runtime()?.block_on(serving)
}

/// Returns a runtime for the main thread of a server, which leaves the allocator of the process alone.
pub(crate) fn plain_runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(4).build()
}

fn runtime() -> std::io::Result<Runtime> {
    crate::ipv6::listen_if_needed();
    let runtime = plain_runtime()?;
    // The task ends with the runtime.
    runtime::spawn_on(runtime.handle(), TaskKind::Critical("memory release"), release_memory_when_idle());
    Ok(runtime)
}

/// The interval at which the process checks whether it is nearly idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The process counts as idle if it used less CPU time than this since the last check.
const IDLE_CPU_TIME: Duration = Duration::from_secs(1);
/// The CPU time that must be used between two releases of memory. With less work than this, little memory has been
/// freed.
const MIN_CPU_TIME_BETWEEN_RELEASES: Duration = Duration::from_millis(200);

/// Returns free memory to the operating system when the process is idle. Under load, the allocator keeps it because
/// that is faster.
async fn release_memory_when_idle() {
    let (mut checked_at, mut released_at) = (Duration::ZERO, Duration::ZERO);
    while let Some(used) = platform::process::cpu_time() {
        if used - checked_at < IDLE_CPU_TIME && used - released_at > MIN_CPU_TIME_BETWEEN_RELEASES {
            buffer_pool::release();
            allocator::release_free_pages();
            released_at = used;
        }
        checked_at = used;
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
    }
}

/// Like [`block_on`], for a process whose startup may have to wait for other servers.
///
/// If a shutdown signal arrives before `serving` waits on its [`ShutdownSignal`], startup is abandoned wherever it is.
/// This is safe because every step of startup must survive a crash anyway.
pub(crate) fn start_and_serve(
    serving: impl AsyncFnOnce(ShutdownSignal) -> Result<(), AnyError>,
) -> Result<(), AnyError> {
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let (signal_sender, shutdown) = ShutdownSignal::new();
        let is_waiting = shutdown.is_waiting.clone();
        let mut serving = pin!(serving(shutdown));
        // Poll the signal first, so that its handler is installed from the very beginning.
        let signal = runtime::select! {
            biased;
            signal = stop_signal() => signal?,
            result = &mut serving => return result,
        };
        if !is_waiting.get() {
            info!(signal, "stopped during startup");
            return Ok(());
        }
        // If the receiver is gone, the server is about to exit anyway.
        let _ = signal_sender.send(signal);
        serving.await
    });
    // An abandoned startup may have left a blocking task behind, such as a DNS lookup.
    runtime.shutdown_background();
    result
}

/// The handle through which a running server learns of SIGTERM or SIGINT.
pub(crate) struct ShutdownSignal {
    /// Whether the server has finished starting and waits for the signal.
    is_waiting: Rc<Cell<bool>>,
    receiver: oneshot::Receiver<&'static str>,
}

impl ShutdownSignal {
    /// Returns a signal, and the sender that raises it with its name.
    pub(crate) fn new() -> (oneshot::Sender<&'static str>, Self) {
        let (sender, receiver) = oneshot::channel();
        (sender, ShutdownSignal { is_waiting: Rc::default(), receiver })
    }

    /// Like [`Self::wait`], but returns the error of `failure` if that comes first.
    pub(crate) async fn wait_unless(self, failure: impl Future<Output: Into<AnyError>>) -> Result<(), AnyError> {
        // Either branch shuts the process down, so nothing is lost when the other one is dropped.
        runtime::select! {
            signal = self.wait() => {
                info!(signal, "stopping the server");
                Ok(())
            }
            error = failure => Err(error.into()),
        }
    }

    /// Waits for a shutdown signal and returns its name. Call this once the server is serving.
    pub(crate) async fn wait(self) -> &'static str {
        self.is_waiting.set(true);
        match runtime::while_serving(self.receiver).await {
            Ok(signal) => signal,
            Err(_) => std::future::pending().await,
        }
    }
}

pub(crate) fn now_ms() -> u64 {
    clock::unix_ms()
}

/// Starts a graceful shutdown by sending SIGTERM to this process.
pub(crate) fn ask_to_stop() {
    // A process may always signal itself.
    let _ = kill_process(getpid(), Signal::TERM);
}

/// Waits for SIGTERM or SIGINT and returns the name of the signal.
pub(crate) async fn stop_signal() -> std::io::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Either ends the process; the order does not matter and nothing is lost by dropping the other.
    Ok(runtime::select! {
        _ = term.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    })
}
