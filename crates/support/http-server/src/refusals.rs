//! Rate-limited log lines about rejected requests and connections.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use connection_limit::LimitReached;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

/// The minimum interval between two log lines of the same kind, so that a flood on the port cannot flood the log.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Logs rejected connections and requests, with a separate throttle for each kind of line.
#[derive(Default)]
pub(crate) struct Refusals {
    client_errors: LogThrottle,
    /// The throttle for lines about the connection limit.
    full: LogThrottle,
    /// The throttle for failures of `accept`.
    failures: LogThrottle,
}

/// Lets one log line through per interval and counts the suppressed ones.
#[derive(Default)]
struct LogThrottle(Mutex<ThrottleState>);

#[derive(Default)]
struct ThrottleState {
    /// The time at which the last line was logged.
    last: Option<Instant>,
    /// The number of lines suppressed since then.
    left_out: u64,
}

impl Refusals {
    /// Logs a connection or request that was rejected through the client's fault. The client gets no more than a status
    /// code.
    pub(crate) fn refused(&self, remote: SocketAddr, reason: &dyn Display) {
        if let Some(left_out) = self.client_errors.pass() {
            info!(%remote, %reason, left_out, "rejected an HTTP connection or request");
        }
    }

    /// Logs that an idle connection was evicted in favor of a new one.
    pub(crate) fn evicted(&self, remote: SocketAddr) {
        if let Some(left_out) = self.full.pass() {
            warn!(%remote, left_out, "HTTP connection limit reached; closed the connection that was idle longest");
        }
    }

    pub(crate) fn full(&self, remote: SocketAddr, reason: &LimitReached) {
        if let Some(left_out) = self.full.pass() {
            warn!(%remote, %reason, left_out, "refused an HTTP connection");
        }
    }

    pub(crate) fn cannot_accept(&self, error: &io::Error) {
        if let Some(left_out) = self.failures.pass() {
            warn!(%error, left_out, "cannot accept an HTTP connection, will try again");
        }
    }
}

impl LogThrottle {
    /// Returns the number of lines suppressed since the last one, or `None` if this line is suppressed too.
    fn pass(&self) -> Option<u64> {
        let now = Instant::now();
        let mut state = self.0.lock();
        if state.last.is_some_and(|last| now - last < LOG_INTERVAL) {
            state.left_out += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.left_out))
    }
}
