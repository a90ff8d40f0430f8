//! Runs work that iterates over all topics of a namespace on the blocking pool, so that it does not delay the threads
//! that serve messages.

use broker::api::{BrokerError, Pool};
use tokio::sync::oneshot;

/// The size of the pool. Each job has its own thread, and one tenant gets all but one.
const MAX_CONCURRENT_JOBS: usize = 5;

/// Shares the threads for these jobs between tenants.
pub(super) struct BackgroundPool(Pool);

impl BackgroundPool {
    pub(super) fn new() -> BackgroundPool {
        BackgroundPool(Pool::new(MAX_CONCURRENT_JOBS))
    }

    /// Runs `work` on a blocking thread while the caller's thread keeps driving its sockets and timers. Dropping the
    /// returned future cancels the work.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        tenant: &str,
        work: impl Future<Output = Result<T, BrokerError>> + Send + 'static,
    ) -> Result<T, BrokerError> {
        let permit = self.0.acquire(tenant, 1).await;
        let (mut reply, answer) = oneshot::channel();
        // The task is detached. It ends when the work completes or the caller stops waiting.
        drop(runtime::blocking_future("long request", async move {
            let _permit = permit;
            // Check for cancellation first, because the runtime may be shutting down.
            runtime::select! {
                biased;
                () = reply.closed() => {}
                result = work => drop(reply.send(result)),
            }
        }));
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }
}
