//! Learns how many bytes a disk can have in its queue without delaying a commit much.
//!
//! A *probe* is a small operation that has the disk to itself, apart from commits. Its time is the disk's latency. The
//! window grows while pieces take little longer than that, and shrinks otherwise. So it settles at the bytes that the
//! disk transfers in its latency, which keep it busy, plus a short queue.

use std::time::Duration;

use super::OPERATION_BYTES;

/// How much longer than a probe a piece may take, unless half of a probe's time is more.
const QUEUE_TIME: Duration = Duration::from_micros(500);
/// A small operation that is quicker than this has not reached the disk.
const CACHE_HIT: Duration = Duration::from_micros(50);
const MIN_BYTES: usize = 2 * OPERATION_BYTES;
const MAX_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    /// The times of the last probes, the newest first.
    probes: [Duration; 5],
    /// The median of `probes`.
    latency: Duration,
}

impl Default for Window {
    fn default() -> Window {
        let latency = Duration::from_millis(1);
        Window { bytes: 256 << 10, probes: [latency; 5], latency }
    }
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The time that a piece should take.
    pub(super) fn target(&self) -> Duration {
        self.latency + QUEUE_TIME.max(self.latency / 2)
    }

    pub(super) fn on_probe(&mut self, bytes: usize, took: Duration) {
        if is_cache_hit(bytes, took) {
            return;
        }
        self.probes.rotate_right(1);
        self.probes[0] = took;
        let mut sorted = self.probes;
        sorted.sort_unstable();
        self.latency = sorted[sorted.len() / 2];
    }

    /// The steps are small and do not depend on the delay, so that a stall of the disk or of a thread changes little.
    pub(super) fn on_piece(&mut self, bytes: usize, took: Duration, is_limited: bool) {
        if took > self.target() {
            self.bytes = (self.bytes - self.bytes / 32).max(MIN_BYTES);
        } else if is_limited && !is_cache_hit(bytes, took) {
            self.bytes = (self.bytes + self.bytes / 32).min(MAX_BYTES);
        }
    }
}

fn is_cache_hit(bytes: usize, took: Duration) -> bool {
    bytes < MIN_BYTES && took < CACHE_HIT
}
