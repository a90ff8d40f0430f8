//! Code shared by the ZooKeeper and etcd backends: retries, the in-flight limit and the tracking of ephemeral
//! creations.

use std::time::Duration;

use metadata::{ConnectError, MetadataError, SessionState};
use parking_lot::Mutex;
use runtime::{Backoff, HashMap};
use telemetry::Latencies;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

/// Exponential backoff between attempts to get a session. It starts short, because most interruptions are short.
pub(crate) const BACKOFF: Backoff = Backoff::from_millis(50, 5000);

/// Why an attempt to get the first session failed.
pub(crate) enum NoSession {
    /// The failure is permanent, so a retry is pointless.
    Permanent(ConnectError),
    /// The failure may be temporary. The string gives the reason.
    Temporary(String),
}

/// A starting process logs that it is waiting for the store after the first failed attempt, or after this long.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// Retries `open` until it returns a session, fails permanently, or `within` has passed.
pub(crate) async fn first_session<T, F: Future<Output = Result<T, NoSession>>>(
    servers: &str,
    within: Duration,
    open: impl Fn() -> F,
) -> Result<T, ConnectError> {
    let (reason, failed) = (Mutex::new("no server answers".to_owned()), Notify::new());
    let tries = async {
        let mut backoff = BACKOFF;
        loop {
            match open().await {
                Ok(session) => return Ok(session),
                Err(NoSession::Permanent(error)) => return Err(error),
                Err(NoSession::Temporary(why)) => *reason.lock() = why,
            }
            failed.notify_one();
            backoff.wait().await;
        }
    };
    let warning = async {
        // Warn after the first failure or the timeout, whichever comes first.
        let _ = timeout(WARN_AFTER, failed.notified()).await;
        let reason = reason.lock().clone();
        if within > WARN_AFTER {
            tracing::warn!(servers, reason, "waiting for the metadata store, up to {within:?}");
        }
        std::future::pending().await
    };
    // The warning future never completes, so only the attempts can end the `select!`.
    let result = runtime::select! {
        result = timeout(within, tries) => result,
        () = warning => unreachable!("the warning future never completes"),
    };
    result.unwrap_or_else(|_| {
        Err(ConnectError::Unreachable { servers: servers.to_owned(), within, reason: reason.lock().clone() })
    })
}

/// Logs the loss and return of the connection. Without this, the operator would learn of a problem only when the
/// session expires.
pub(crate) fn log_interruption(servers: &str, before: SessionState, now: SessionState) {
    match (before, now) {
        (SessionState::Alive, SessionState::Suspended) => {
            tracing::info!(servers, "lost contact with the metadata store; the session stays valid until it times out");
        }
        (SessionState::Suspended, SessionState::Alive) => {
            tracing::info!(servers, "contact with the metadata store is restored")
        }
        _ => {}
    }
}

/// Maximum bytes of calls in flight to a server, including while it is unreachable. Further calls wait.
const MAX_IN_FLIGHT_BYTES: usize = 32 << 20;
/// Bytes charged for each call in addition to its value.
const CALL_BYTES: usize = 1 << 10;

/// Limits the bytes of calls that are waiting for a server.
#[derive(Debug)]
pub(crate) struct InFlightLimit {
    bytes: Semaphore,
    /// The kind of store, as the label of [`LATENCY`].
    store: &'static str,
}

/// The time from the start of a call to its end, including retries.
static LATENCY: Latencies = Latencies::new("hulse_metadata_latency_seconds", "store");

/// The capacity that one call holds. Dropping it ends the call.
pub(crate) struct InFlight<'a> {
    _permit: SemaphorePermit<'a>,
    store: &'static str,
    started: Instant,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        LATENCY.observe(self.store, self.started.elapsed());
    }
}

impl InFlightLimit {
    pub(crate) fn new(store: &'static str) -> InFlightLimit {
        InFlightLimit { bytes: Semaphore::new(MAX_IN_FLIGHT_BYTES), store }
    }

    /// Waits for capacity for a call with a value of `bytes` bytes; the capacity is held until the permit is dropped.
    /// Fails at `deadline`, in which case nothing was sent.
    pub(crate) async fn acquire(&self, bytes: usize, deadline: Instant) -> Result<InFlight<'_>, MetadataError> {
        let started = Instant::now();
        let wanted = (bytes + CALL_BYTES).min(MAX_IN_FLIGHT_BYTES) as u32;
        match timeout_at(deadline, self.bytes.acquire_many(wanted)).await {
            Ok(Ok(permit)) => Ok(InFlight { _permit: permit, store: self.store, started }),
            Ok(Err(_)) => Err(MetadataError::Closed),
            Err(_) => Err(MetadataError::Unreachable {
                reason: "too many requests are already waiting for a response".into(),
            }),
        }
    }
}

/// Counts a session's attempts to create each ephemeral node, which can settle the outcome when a response is lost. If
/// the node exists, belongs to this session, and the session made only one attempt, then that attempt succeeded.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    by_path: Mutex<HashMap<String, u32>>,
}

impl Attempts {
    /// Records an attempt. Must be called before the request to create `path` is sent.
    pub(crate) fn begin(&self, path: &str) {
        *self.by_path.lock().entry(path.to_owned()).or_default() += 1;
    }

    /// Forgets `path` once the session certainly owns no node there: its only attempt was rejected, or the node was
    /// deleted.
    pub(crate) fn forget(&self, path: &str) {
        self.by_path.lock().remove(path);
    }

    /// Records that an attempt was rejected. If there were other attempts, their outcome remains unknown.
    pub(crate) fn refused(&self, path: &str) {
        let mut by_path = self.by_path.lock();
        if by_path.get(path) == Some(&1) {
            by_path.remove(path);
        }
    }

    /// Returns whether there was exactly one attempt, so that a node of this session at `path` must stem from it.
    pub(crate) fn was_single_attempt(&self, path: &str) -> bool {
        self.by_path.lock().get(path) == Some(&1)
    }

    /// Forgets all attempts, because the session has ended and its nodes are deleted.
    pub(crate) fn clear(&self) {
        self.by_path.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_session_retries_until_timeout_or_permanent_error() {
        let tries = Mutex::new(0);
        let open = |needed: usize| {
            *tries.lock() += 1;
            ready(if *tries.lock() == needed { Ok(()) } else { Err(NoSession::Temporary("refused".to_owned())) })
        };
        let within = Duration::from_secs(30);
        first_session("a:1", within, || open(5)).await.unwrap();
        let error = first_session("a:1", within, || open(0)).await.unwrap_err().to_string();
        assert!(error.contains("a:1") && error.contains("refused") && error.contains("30s"), "{error}");
        let old = || ConnectError::TooOld { service: "x", oldest: "2" };
        let began = Instant::now();
        let ended = first_session("a:1", within, || ready(Err::<(), _>(NoSession::Permanent(old())))).await;
        assert!(matches!(ended, Err(ConnectError::TooOld { .. })) && began.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_capacity_until_their_deadline() {
        let limit = InFlightLimit::new("test");
        let deadline = Instant::now() + Duration::from_secs(1);
        let first = limit.acquire(MAX_IN_FLIGHT_BYTES, deadline).await.unwrap();
        assert!(matches!(limit.acquire(0, deadline).await, Err(MetadataError::Unreachable { .. })));
        drop(first);
        drop(limit.acquire(0, deadline + Duration::from_secs(1)).await.unwrap());
    }

    /// In a history, `+` is an attempt, `-` its rejection, and `x` the deletion of the node.
    #[test]
    fn only_a_single_attempt_settles_the_outcome() {
        for (history, proves) in
            [("+", true), ("++", false), ("++-", false), ("+-", false), ("+-+", true), ("+x+", true), ("", false)]
        {
            let attempts = Attempts::default();
            for step in history.chars() {
                match step {
                    '+' => attempts.begin("/a"),
                    '-' => attempts.refused("/a"),
                    _ => attempts.forget("/a"),
                }
            }
            assert_eq!(attempts.was_single_attempt("/a"), proves, "{history}");
        }
    }
}
