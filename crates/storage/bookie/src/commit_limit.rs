//! Decides how long a commit may be. The log has one commit in flight, so a disk reaches its bandwidth only if a commit
//! takes much longer than the disk's latency. Longer commits than that only cost memory.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::BookieConfig;

/// A commit at the limit takes this many times the latency.
const LATENCIES_PER_COMMIT: u128 = 24;
/// The time of a commit up to this size is nearly all latency.
const SMALL_COMMIT_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct CommitLimit {
    range: RangeInclusive<usize>,
    bytes: usize,
    /// The shortest write and fsync so far. Small commits raise it slowly, in case the disk has become slower.
    latency: Duration,
}

impl CommitLimit {
    pub(crate) fn new(config: &BookieConfig) -> CommitLimit {
        let bytes = config.commit_bytes;
        CommitLimit { range: bytes..=config.max_commit_bytes.max(bytes), bytes, latency: Duration::MAX }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_grown(&self) -> bool {
        self.bytes > *self.range.start()
    }

    pub(crate) fn reset(&mut self) {
        self.bytes = *self.range.start();
    }

    /// Records the time of a commit's write and fsync. Returns whether it was long enough to set the limit.
    pub(crate) fn on_commit(&mut self, bytes: usize, took: Duration) -> bool {
        let drift = if bytes <= SMALL_COMMIT_BYTES { self.latency / 256 } else { Duration::ZERO };
        self.latency = self.latency.saturating_add(drift).min(took);
        let is_long = bytes > SMALL_COMMIT_BYTES && bytes >= self.bytes / 2;
        if is_long {
            let wanted = bytes as u128 * LATENCIES_PER_COMMIT * self.latency.as_nanos() / took.as_nanos().max(1);
            self.bytes = usize::try_from(wanted).unwrap_or(usize::MAX).clamp(*self.range.start(), *self.range.end());
        }
        is_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_latency_and_bandwidth() {
        for (latency_us, mb_per_second, limit_mib) in [(20, 2000, 1), (200, 1000, 4), (2000, 100, 4), (2000, 1000, 34)]
        {
            let mut limit = CommitLimit::new(&BookieConfig::default());
            let took = |bytes: usize| Duration::from_micros(latency_us + bytes as u64 / mb_per_second);
            limit.on_commit(4096, took(4096));
            assert!(!limit.has_grown());
            for _ in 0..5 {
                limit.on_commit(limit.bytes(), took(limit.bytes()));
            }
            assert_eq!(limit.bytes() >> 20, limit_mib, "{latency_us} µs, {mb_per_second} MB/s");
        }
    }
}
