//! What the log says of strangers.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use connection_limit::Full;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

/// Whoever floods the port must not flood the log as well: between two lines of a kind is so much time.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Refusals {
    strangers: Pace,
    full: Pace,
    failures: Pace,
}

/// Lets one line through now and then, and counts the others.
#[derive(Default)]
struct Pace(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    last: Option<Instant>,
    left_out: u64,
}

impl Refusals {
    /// A connection or a request was not served for its own fault. The peer is not told more than a status.
    pub(crate) fn refused(&self, remote: SocketAddr, reason: &dyn Display) {
        if let Some(left_out) = self.strangers.pass() {
            info!(%remote, %reason, left_out, "refused over HTTP");
        }
    }

    /// Its seat has gone to a newcomer.
    pub(crate) fn replaced(&self, remote: SocketAddr) {
        if let Some(left_out) = self.full.pass() {
            warn!(%remote, left_out, "closed the HTTP connection that waited longest, to make room for another");
        }
    }

    pub(crate) fn full(&self, remote: SocketAddr, reason: &Full) {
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

impl Pace {
    /// How many lines were left out before this one. `None`: this one is, too.
    fn pass(&self) -> Option<u64> {
        let now = Instant::now();
        let mut kept = self.0.lock();
        if kept.last.is_some_and(|last| now - last < PAUSE) {
            kept.left_out += 1;
            return None;
        }
        kept.last = Some(now);
        Some(std::mem::take(&mut kept.left_out))
    }
}
