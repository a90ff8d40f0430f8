//! Learns how many bytes a disk can have in its queue without delaying a commit much.
//!
//! A *probe* is a small operation that has the disk to itself, apart from commits. Its time is the disk's latency. The
//! window grows while pieces take little longer than that, and shrinks otherwise. So it settles at the bytes that the
//! disk transfers in its latency, which keep it busy, plus a short queue.
//!
//! A disk is *fast* while its window shows that it transfers more than a gigabyte a second. It would waste much of that if
//! it waited for each commit. So it gets half the queue instead, behind which both the write and the fsync may wait.
//!
//! On busy cores, a thread waits for a core before its operation and again after it. The first wait is measured apart. The
//! second cannot be told from the disk's time, but is as long on average. A short queue would leave the disk idle during
//! both. The log's thread waits as long, so the queue may grow in proportion. Few pieces end in a second then, too few to learn
//! from, so the window is at least what a slow disk transfers in that time.

use std::time::Duration;

use super::OPERATION_BYTES;

/// How much longer than a probe a piece may take, unless half of a probe's time is more.
const QUEUE_TIME: Duration = Duration::from_micros(500);
/// The bytes a second from which a disk is fast.
const FAST_DISK_SPEED: f64 = 1.2e9;
/// A small operation that is quicker than this has not reached the disk.
const CACHE_HIT: Duration = Duration::from_micros(50);
/// The queue may take this many times the mean delay of a thread.
const WAKE_UPS_IN_QUEUE: u32 = 4;
/// The bytes a second of the slowest usual disk, a cloud volume.
const SLOW_DISK_SPEED: f64 = 125e6;
/// After this many pieces, one is a probe. With a mean delay of [`OVERLOADED`], it is eight times as many, because the others
/// would wait long for it.
const PIECES_PER_PROBE: u32 = 64;
const OVERLOADED: Duration = Duration::from_millis(5);
/// A longer delay counts as this, or as the time of the queue if that is longer. So one stall changes little.
const MAX_WAKE_UP: Duration = Duration::from_millis(10);
/// The mean delay covers about this many threads that had to be woken. One that did not wait says nothing about the cores,
/// and only lets an old mean fade.
const WAKE_UPS_IN_MEAN: u32 = 16;
const UNDELAYED_IN_MEAN: u32 = 256;
const MIN_BYTES: usize = 2 * OPERATION_BYTES;
const MAX_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    /// The times of the last probes, the newest first.
    probes: [Duration; 5],
    /// The median of `probes`.
    latency: Duration,
    /// The mean time from a grant to the start of its operation, if its thread had to be woken.
    wake_up: Duration,
    is_fast: bool,
}

impl Default for Window {
    fn default() -> Window {
        let latency = Duration::from_millis(1);
        Window { bytes: 256 << 10, probes: [latency; 5], latency, wake_up: Duration::ZERO, is_fast: false }
    }
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        let in_queue = (WAKE_UPS_IN_QUEUE * self.wake_up).as_secs_f64() * SLOW_DISK_SPEED;
        self.bytes.max(in_queue as usize).min(MAX_BYTES)
    }

    pub(super) fn pieces_per_probe(&self) -> u32 {
        if self.wake_up < OVERLOADED { PIECES_PER_PROBE } else { 8 * PIECES_PER_PROBE }
    }

    pub(super) fn wake_up(&self) -> Duration {
        self.wake_up
    }

    /// How long a commit has the disk to itself at most: the time in which the disk finishes it, or none on a fast disk. It
    /// goes by the fastest probe, because the disk is idle while the log's thread waits for a core.
    pub(super) fn hold_time(&self) -> Option<Duration> {
        let latency = self.probes.into_iter().min().unwrap_or_default();
        (!self.is_fast).then(|| 2 * (latency + queue_time(latency)))
    }

    /// The time that a piece should take.
    fn target(&self) -> Duration {
        let queue = if self.is_fast { queue_time(self.latency) / 2 } else { queue_time(self.latency) };
        self.latency + queue.max(WAKE_UPS_IN_QUEUE * self.wake_up)
    }

    pub(super) fn on_wake_up(&mut self, delay: Duration) {
        let count = if delay.is_zero() { UNDELAYED_IN_MEAN } else { WAKE_UPS_IN_MEAN };
        self.wake_up =
            ((count - 1) * self.wake_up + delay.min(MAX_WAKE_UP.max(WAKE_UPS_IN_QUEUE * self.wake_up))) / count;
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
        self.is_fast = self.bytes as f64 >= FAST_DISK_SPEED * self.target().as_secs_f64();
    }
}

fn queue_time(latency: Duration) -> Duration {
    QUEUE_TIME.max(latency / 2)
}

fn is_cache_hit(bytes: usize, took: Duration) -> bool {
    bytes < MIN_BYTES && took < CACHE_HIT
}
