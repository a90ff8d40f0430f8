//! Learns how many bytes a disk can have in its queue without delaying a commit much.
//!
//! A *probe* is a small operation that has the disk to itself, apart from commits. Its time is the disk's latency. The
//! window grows while pieces take little longer than that, and shrinks otherwise. So it settles at the bytes that the
//! disk transfers in its latency, which keep it busy, plus a short queue.
//!
//! On busy cores, a piece spends much of its time with a thread that waits to run, and a short queue would leave the disk
//! idle. The log's thread then waits as long, so the queue may grow in proportion.

use std::time::Duration;

use super::OPERATION_BYTES;

/// How much longer than a probe a piece may take, unless half of a probe's time is more.
const QUEUE_TIME: Duration = Duration::from_micros(500);
/// A small operation that is quicker than this has not reached the disk.
const CACHE_HIT: Duration = Duration::from_micros(50);
/// The queue may take this many times the mean delay of a thread.
const WAKE_UPS_IN_QUEUE: u32 = 4;
/// A longer delay counts as this.
const MAX_WAKE_UP: Duration = Duration::from_millis(10);
const MIN_BYTES: usize = 2 * OPERATION_BYTES;
const MAX_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    /// The times of the last probes, the newest first.
    probes: [Duration; 5],
    /// The median of `probes`.
    latency: Duration,
    /// The mean time from a grant to the start of its operation.
    wake_up: Duration,
}

impl Default for Window {
    fn default() -> Window {
        let latency = Duration::from_millis(1);
        Window { bytes: 256 << 10, probes: [latency; 5], latency, wake_up: Duration::ZERO }
    }
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The time that a piece should take.
    pub(super) fn target(&self) -> Duration {
        self.latency + QUEUE_TIME.max(self.latency / 2).max(WAKE_UPS_IN_QUEUE * self.wake_up)
    }

    pub(super) fn on_wake_up(&mut self, delay: Duration) {
        self.wake_up = (31 * self.wake_up + delay.min(MAX_WAKE_UP)) / 32;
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
