//! Threads that run tasks.

use std::io;
use std::num::NonZero;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::server_local::ServerLocals;
use crate::{TaskKind, spawn_local};

/// The size of a thread's pool for blocking work, unless it is given. This is tokio's default.
const POOL_THREADS: usize = 512;

/// A thread with a single-threaded runtime. Dropping this value leaves it running.
///
/// In a simulation, it is a task of the calling process, and its other tasks end only with that process.
#[derive(Debug)]
pub struct Thread {
    handle: Handle,
    thread: Option<std::thread::JoinHandle<()>>,
    /// Its receiver is dropped when the thread has ended.
    running: watch::Sender<()>,
}

type Main = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

impl Thread {
    /// Starts a thread that runs the future of `main` as a task. When that ends, its other tasks are dropped. Blocking
    /// work, such as a DNS lookup, is not waited for.
    pub fn start<F: Future<Output = ()> + 'static>(
        name: &str,
        kind: TaskKind,
        main: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<Thread> {
        Self::start_with_pool(name, kind, POOL_THREADS, main)
    }

    /// Like [`Self::start`], with at most `pool_threads` threads for blocking work.
    pub fn start_with_pool<F: Future<Output = ()> + 'static>(
        name: &str,
        kind: TaskKind,
        pool_threads: usize,
        main: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<Thread> {
        Self::start_boxed(name, kind, pool_threads, Box::new(|| Box::pin(main())))
    }

    fn start_boxed(name: &str, kind: TaskKind, pool_threads: usize, main: Main) -> io::Result<Thread> {
        let (running, until_end) = watch::channel(());
        return_if_simulated!(_ => {
            spawn_local(kind, async move {
                main().await;
                drop(until_end);
            });
            Ok(Thread { handle: Handle::current(), thread: None, running })
        });
        let (start, started) = std::sync::mpsc::sync_channel(1);
        let server = ServerLocals::current();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            server.adopt_thread();
            // Tasks of this kind of runtime wake each other without a system call; those of a `LocalSet` do not.
            let mut builder = Builder::new_current_thread();
            match builder.enable_all().max_blocking_threads(pool_threads).build_local(Default::default()) {
                Ok(runtime) => {
                    drop(start.send(Ok(runtime.handle().clone())));
                    // A panic has already had the consequence of its kind.
                    let _ = runtime.block_on(async { spawn_local(kind, main()).await });
                    runtime.shutdown_background();
                    drop(until_end);
                }
                Err(error) => drop(start.send(Err(error))),
            }
        })?;
        Ok(Thread { handle: started.recv().map_err(io::Error::other)??, thread: Some(thread), running })
    }

    /// The thread's runtime, for [`spawn_on`](crate::spawn_on).
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns for how long the thread has run tasks. In a simulation, they take no time.
    pub fn busy_time(&self) -> Duration {
        return_if_simulated!(_ => Duration::ZERO);
        self.handle.metrics().worker_total_busy_duration(0)
    }

    /// Waits until the thread has ended and dropped its tasks.
    pub async fn ended(&self) {
        self.running.closed().await;
    }

    /// Like [`Self::ended`], but blocks. In a simulation it returns at once.
    pub fn join(self) {
        if self.thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a thread panicked while it stopped");
        }
    }
}

/// Returns the number of cores that the process may use. A simulated machine has two.
pub fn cores() -> usize {
    return_if_simulated!(_ => 2);
    std::thread::available_parallelism().map_or(1, NonZero::get)
}
