//! Work that goes through all topics of a namespace: not on a thread that serves messages.

use std::sync::Arc;

use broker::door::BrokerError;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// So many run at once, each on a thread.
const AT_ONCE: usize = 8;

pub(super) struct Aside {
    turns: Arc<Semaphore>,
}

impl Aside {
    pub(super) fn new() -> Aside {
        Aside { turns: Arc::new(Semaphore::new(AT_ONCE)) }
    }

    /// The work is dropped when this is. The caller's thread goes on driving its sockets and timers.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, BrokerError>> + Send + 'static,
    ) -> Result<T, BrokerError> {
        let turn = self.turns.clone().acquire_owned().await.expect("it is never closed");
        let (runtime, (mut reply, answer)) = (Handle::current(), oneshot::channel());
        // Ends with the work, or with whoever waits for it.
        drop(tokio::task::spawn_blocking(move || {
            let _turn = turn;
            runtime.block_on(async {
                // Given up comes first: the runtime may be ending.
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
