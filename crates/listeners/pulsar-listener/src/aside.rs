//! Runs work that iterates over all topics of a namespace on the blocking pool, so that it does not delay the threads
//! that serve messages.

use std::sync::Arc;

use broker::door::BrokerError;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// Maximum number of jobs that run at the same time, each on its own thread.
const AT_ONCE: usize = 8;

pub(super) struct Aside {
    turns: Arc<Semaphore>,
}

impl Aside {
    pub(super) fn new() -> Aside {
        Aside { turns: Arc::new(Semaphore::new(AT_ONCE)) }
    }

    /// Runs `work` on a blocking thread while the caller's thread keeps driving its sockets and timers. Dropping the
    /// returned future cancels the work.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, BrokerError>> + Send + 'static,
    ) -> Result<T, BrokerError> {
        let turn = self.turns.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (runtime, (mut reply, answer)) = (Handle::current(), oneshot::channel());
        // The task is detached. It ends when the work completes or the caller stops waiting.
        drop(tokio::task::spawn_blocking(move || {
            let _turn = turn;
            runtime.block_on(async {
                // Check for cancellation first, because the runtime may be shutting down.
                tokio::select! {
                    biased;
                    () = reply.closed() => {}
                    result = work => drop(reply.send(result)),
                }
            });
        }));
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }
}
