use std::time::Duration;

use bookkeeper_proto::wire::DEFAULT_MAX_FRAME_BYTES;

use super::ClientTls;

/// How ordinary requests are spoken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// Lean, and what Pulsar's brokers speak.
    V2,
    V3,
}

/// How a bookie is talked to. The defaults are right for a broker; see the fields.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    pub protocol: Protocol,
    /// Connections for ordinary requests, at least 1.
    pub channels: usize,
    /// An add, force or explicit LAC without an answer for that long has an unknown outcome.
    pub add_timeout: Duration,
    /// A read without an answer for that long has failed.
    pub read_timeout: Duration,
    pub connect_timeout: Duration,
    /// The pause after the first failure to connect; it doubles with each further one.
    pub first_pause: Duration,
    pub longest_pause: Duration,
    /// Bytes of entries that adds under way may hold on each connection; an add beyond is refused.
    pub max_add_bytes: usize,
    /// Bytes that reads under way may bring; further ones wait.
    pub max_read_bytes: usize,
    /// `None`: in clear text.
    pub tls: Option<ClientTls>,
    /// The largest frame in bytes, its length word included; the bookie's `nettyMaxFrameSizeBytes`.
    pub max_frame_bytes: usize,
}

impl Default for RemoteConfig {
    fn default() -> Self {
        RemoteConfig {
            protocol: Protocol::V2,
            channels: 1,
            add_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(10),
            first_pause: Duration::from_millis(50),
            longest_pause: Duration::from_secs(5),
            max_add_bytes: 64 << 20,
            max_read_bytes: 64 << 20,
            tls: None,
            max_frame_bytes: DEFAULT_MAX_FRAME_BYTES,
        }
    }
}

impl RemoteConfig {
    /// With what must not be zero made as small as it may be.
    pub(super) fn checked(mut self) -> RemoteConfig {
        self.channels = self.channels.max(1);
        self.first_pause = self.first_pause.max(Duration::from_millis(1));
        self.longest_pause = self.longest_pause.max(self.first_pause);
        self
    }

    /// The pause before the next attempt, after that many failed in a row.
    pub(super) fn pause_after(&self, failures: u32) -> Duration {
        let doubled = self.first_pause.saturating_mul(1 << failures.saturating_sub(1).min(20));
        doubled.min(self.longest_pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_limit() {
        let config = RemoteConfig::default();
        let pauses = [1, 2, 3, 7, 8, 1000].map(|failures| config.pause_after(failures).as_millis());
        assert_eq!(pauses, [50, 100, 200, 3200, 5000, 5000]);
    }
}
