//! Settings for connections to remote bookies.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::identity::PortKey;
use bookkeeper_proto::wire::DEFAULT_MAX_FRAME_BYTES;
use parking_lot::Mutex;
use runtime::{Backoff, Cutoff};

use super::ClientTls;

/// The protocol version for ordinary requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// The compact version, which Pulsar brokers use.
    V2,
    V3,
}

/// Settings for the connections to one bookie. The defaults suit a broker.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    pub protocol: Protocol,
    /// Number of connections for ordinary requests, at least 1.
    pub channels: usize,
    /// Timeout of an add, force or explicit LAC. After a timeout the outcome is unknown.
    pub add_timeout: Duration,
    /// Timeout of a read.
    pub read_timeout: Duration,
    /// The bookie counts as slow while an add has been unanswered for this long. With `None` it never does.
    pub slow_after: Option<Duration>,
    pub connect_timeout: Duration,
    /// The backoff after the first failed connection attempt. It doubles with each further failure.
    pub initial_backoff: Duration,
    /// The upper limit of the backoff between connection attempts.
    pub max_backoff: Duration,
    /// Maximum entry bytes of the adds in flight on each connection. Further adds are refused.
    pub max_add_bytes: usize,
    /// Maximum response bytes of the reads in flight. Further reads wait.
    pub max_read_bytes: usize,
    /// TLS settings; `None` for plaintext connections.
    pub tls: Option<ClientTls>,
    /// The largest frame in bytes, its length word included; the bookie's `nettyMaxFrameSizeBytes`.
    pub max_frame_bytes: usize,
    /// While this is set, connections close and their requests fail.
    pub cutoff: Cutoff,
    /// The cluster's key as it was last read. Clones share it, so that it outlasts an outage of the metadata store.
    pub port_key: Arc<Mutex<Option<PortKey>>>,
}

impl Default for RemoteConfig {
    fn default() -> Self {
        RemoteConfig {
            protocol: Protocol::V2,
            channels: 1,
            add_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(30),
            slow_after: None,
            connect_timeout: Duration::from_secs(10),
            initial_backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(5),
            max_add_bytes: 64 << 20,
            max_read_bytes: 64 << 20,
            tls: None,
            max_frame_bytes: DEFAULT_MAX_FRAME_BYTES,
            cutoff: Cutoff::default(),
            port_key: Arc::default(),
        }
    }
}

impl RemoteConfig {
    /// Raises values that must not be zero to their minimum.
    pub(super) fn checked(mut self) -> RemoteConfig {
        self.channels = self.channels.max(1);
        self.initial_backoff = self.initial_backoff.max(Duration::from_millis(1));
        self.max_backoff = self.max_backoff.max(self.initial_backoff);
        self
    }

    /// The backoff before the next connection attempt, after `failures` consecutive failures.
    pub(super) fn backoff_after(&self, failures: u32) -> Duration {
        Backoff::new(self.initial_backoff, self.max_backoff).delay(failures.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_limit() {
        let config = RemoteConfig::default();
        let pauses = [1, 2, 3, 7, 8, 1000].map(|failures| config.backoff_after(failures).as_millis());
        assert_eq!(pauses, [50, 100, 200, 3200, 5000, 5000]);
    }
}
