//! Opens a link, here or at the topic's owner, and repeats the attempt while the topic is unavailable.

use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind};
use runtime::{Backoff, TaskKind};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};

/// For how long publishes, and a consumer that was never open, wait for their topic. It is the default of Pulsar's
/// clients for sends and operations.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The delay before a link is opened again, which keeps a topic that closes every link from being flooded.
pub(super) const FIRST_DELAY: Duration = Duration::from_millis(10);

const LONGEST_DELAY: Duration = Duration::from_millis(500);

/// A task that ends when this value is dropped.
pub(super) struct Task(AbortHandle);

impl Task {
    pub(super) fn spawn(kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(runtime::spawn(kind, task).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Repeats `attempt` while it fails transiently or with one of the kinds `also`, until `deadline` if there is one.
pub(super) async fn persist<T, F: Future<Output = Result<T, BrokerError>>>(
    delay: Duration,
    deadline: Option<Instant>,
    also: &[BrokerErrorKind],
    mut attempt: impl FnMut() -> F,
) -> Result<T, BrokerError> {
    let mut last = BrokerError::new(BrokerErrorKind::ServiceNotReady, "the topic has not become available in time");
    let attempts = async {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let mut backoff = Backoff::new(FIRST_DELAY + delay, LONGEST_DELAY);
        loop {
            match attempt().await {
                // A link that is opened again waits, because its connection had been admitted.
                Err(error) if error.is_tenant_limit() && delay.is_zero() => return Err(error),
                Err(error) if error.is_transient() || also.contains(&error.kind) => last = error,
                outcome => return outcome,
            }
            backoff.wait().await;
        }
    };
    let Some(deadline) = deadline else { return attempts.await };
    let outcome = timeout_at(deadline, attempts).await;
    outcome.unwrap_or(Err(last))
}
