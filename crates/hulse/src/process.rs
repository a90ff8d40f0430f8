//! What every server process has: a limit of its memory, a log, a runtime, and an operator who tells it to end.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use hulse_config::memory::{self, ByteSize};
use rustix::process::{Resource, Rlimit, Signal, getpid, getrlimit, kill_process, setrlimit};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tracing::info;

use crate::logging::{self, LogFormat};
use crate::samples;

/// Why a process could not start, or ended by itself.
pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// For processes that hold messages.
#[derive(Debug, Args)]
pub(crate) struct MemoryLimit {
    /// Budget for caches and buffers, at least 64MB; beyond it, back-pressure
    #[arg(long, value_name = "SIZE", default_value = "512MB", value_parser = memory::parse_limit)]
    pub(crate) memory_limit: ByteSize,
}

#[derive(Debug, Args)]
pub(crate) struct Log {
    /// Form of the log on standard error
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
}

impl Log {
    /// Starts logging. To be called before the first thread and the first large block.
    pub(crate) fn start(&self) {
        allocator::give_back_large_blocks();
        logging::start(self.log_format);
    }
}

/// How many files and connections this process may have open. `None`: as many as it likes.
///
/// The limit that a process is started with is low for old programs' sake; it may raise it itself up to another one, and does.
pub(crate) fn max_open_files() -> Option<usize> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = current != maximum && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
    let in_force = if raised { maximum } else { current };
    in_force.and_then(|files| usize::try_from(files).ok())
}

/// Serves on this thread until that has ended.
pub(crate) fn block_on(serving: impl Future<Output = Result<(), AnyError>>) -> Result<(), AnyError> {
    runtime()?.block_on(serving)
}

fn runtime() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(4).build()?;
    // Ends with the runtime.
    runtime.spawn(give_back_memory());
    Ok(runtime)
}

/// How often it is looked whether there is little to do, and up to how much time of a CPU since the last look that is so.
const LOOK: Duration = Duration::from_secs(10);
const QUIET: Duration = Duration::from_secs(1);
/// Who has used less since then has freed little.
const WORTH: Duration = Duration::from_millis(200);

/// Under load the allocator keeps what is freed, because that is faster. In quiet times it goes back to the system.
async fn give_back_memory() {
    let (mut looked_at, mut given_back_at) = (Duration::ZERO, Duration::ZERO);
    while let Some(used) = samples::cpu_time() {
        if used - looked_at < QUIET && used - given_back_at > WORTH {
            allocator::give_back_free_pages();
            given_back_at = used;
        }
        looked_at = used;
        tokio::time::sleep(LOOK).await;
    }
}

/// As [`block_on`], for a process that may have to wait for others before it serves: it is given up wherever it is when the operator
/// ends it before it listens to him. Every start has to survive a crash, so it survives that, too.
pub(crate) fn start_and_serve(serving: impl AsyncFnOnce(Operator) -> Result<(), AnyError>) -> Result<(), AnyError> {
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let (tell, told) = oneshot::channel();
        let listens = Rc::new(Cell::new(false));
        let mut serving = pin!(serving(Operator { listens: listens.clone(), told }));
        // First the signal, which must find somebody who listens for it from the first moment on.
        let signal = tokio::select! {
            biased;
            signal = stop_signal() => signal?,
            result = &mut serving => return result,
        };
        if !listens.get() {
            info!(signal, "stopped before it served");
            return Ok(());
        }
        // Who does not take it is about to end anyway.
        let _ = tell.send(signal);
        serving.await
    });
    // What was given up may have left something behind that waits, as for the name of a server.
    runtime.shutdown_background();
    result
}

/// Who may tell a server to end.
pub(crate) struct Operator {
    listens: Rc<Cell<bool>>,
    told: oneshot::Receiver<&'static str>,
}

impl Operator {
    /// Waits until the server is told to end; says what it was sent. To be called once it serves.
    pub(crate) async fn ends_it(self) -> &'static str {
        self.listens.set(true);
        match self.told.await {
            Ok(signal) => signal,
            Err(_) => std::future::pending().await,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the process reads the clock for its cores")]
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// As if the operator had sent the signal.
pub(crate) fn ask_to_stop() {
    // A process may always signal itself.
    let _ = kill_process(getpid(), Signal::TERM);
}

/// Waits for the operator; says what the process was sent.
pub(crate) async fn stop_signal() -> std::io::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Either ends the process; the order does not matter and nothing is lost by dropping the other.
    Ok(tokio::select! {
        _ = term.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    })
}
