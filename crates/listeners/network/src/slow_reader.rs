//! Detects a peer that reads its output slowly or has stopped reading.
//!
//! Queued messages are slices of larger shared memory blocks, which such a peer would keep allocated. So the connection
//! copies the messages of a slow peer, and spills them when their memory is needed.

use std::time::Duration;

/// Output that waits longer than this is copied out of its shared blocks. Until then the entry cache holds the same
/// blocks, so waiting costs no extra memory. A peer that reads normally is never this slow.
const SLOW_AFTER: Duration = Duration::from_millis(25);

/// Interval between checks of a connection that is already known to be slow.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A peer that reads nothing for this long keeps its output in memory only while that is plentiful.
pub(crate) const STALLED_AFTER_MS: u64 = 1000;

/// A peer that reads nothing for this long may be disconnected if its output cannot be spilled.
pub(crate) const STOPPED_AFTER_MS: u64 = 5000;

/// A snapshot of a connection's output counters. All of them increase monotonically.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteProgress {
    /// Milliseconds since the connection was opened.
    pub(crate) now_ms: u64,
    /// Bytes that the socket has accepted.
    pub(crate) written_bytes: u64,
    /// Bytes added to the write buffer, including those already written.
    pub(crate) encoded_bytes: u64,
    pub(crate) encoded_items: u64,
    /// Items (messages and responses) taken from the connection's outgoing queue, including those already encoded.
    pub(crate) taken_items: u64,
}

/// Classifies a peer from snapshots that are taken while output is waiting. A slow state is reset when the output is
/// empty.
#[derive(Debug, Default)]
pub(crate) struct SlowReaderDetector {
    last: Option<WriteProgress>,
    /// Time of the last check that found newly written bytes.
    progress_ms: u64,
    is_slow: bool,
}

impl SlowReaderDetector {
    #[inline]
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// The delay until the next check.
    pub(crate) fn check_interval(&self) -> Duration {
        if self.is_slow { RECHECK_INTERVAL } else { SLOW_AFTER }
    }

    /// Records a snapshot and returns for how many milliseconds the peer has read nothing.
    pub(crate) fn observe(&mut self, now: WriteProgress) -> u64 {
        let Some(last) = self.last.replace(now) else {
            self.progress_ms = now.now_ms;
            return 0;
        };
        // The peer is slow if output that was pending at the previous check is still pending.
        self.is_slow = now.written_bytes < last.encoded_bytes || now.encoded_items < last.taken_items;
        if now.written_bytes > last.written_bytes {
            self.progress_ms = now.now_ms;
        }
        now.now_ms - self.progress_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row holds the time, written bytes, encoded bytes, encoded items, taken items and the expected state: `-`
    /// normal, `s` slow, `X` stopped.
    fn check(rows: &[(u64, u64, u64, u64, u64, char)]) {
        let mut slowness = SlowReaderDetector::default();
        for (now_ms, written_bytes, encoded_bytes, encoded_items, taken_items, expected) in rows.iter().copied() {
            let progress = WriteProgress { now_ms, written_bytes, encoded_bytes, encoded_items, taken_items };
            let stopped = slowness.observe(progress) >= STOPPED_AFTER_MS;
            let seen = match (stopped, slowness.is_slow()) {
                (true, _) => 'X',
                (false, true) => 's',
                (false, false) => '-',
            };
            assert_eq!(seen, expected, "at {now_ms} ms");
        }
    }

    #[test]
    fn a_peer_is_slow_if_earlier_output_is_still_pending() {
        check(&[(0, 0, 100, 1, 1, '-'), (25, 100, 200, 2, 2, '-'), (50, 250, 300, 3, 3, '-')]);
        check(&[(0, 0, 100, 1, 1, '-'), (25, 99, 200, 2, 2, 's'), (275, 200, 300, 3, 3, '-')]);
        check(&[(0, 0, 100, 1, 9, '-'), (25, 100, 200, 8, 12, 's'), (275, 200, 300, 12, 12, '-')]);
    }

    #[test]
    fn a_peer_is_stopped_if_it_reads_nothing() {
        check(&[(0, 5, 100, 1, 1, '-'), (25, 5, 100, 1, 1, 's'), (4999, 5, 100, 1, 1, 's'), (5000, 5, 100, 1, 1, 'X')]);
        check(&[
            (0, 5, 100, 1, 1, '-'),
            (4000, 6, 100, 1, 1, 's'),
            (8000, 6, 100, 1, 1, 's'),
            (9000, 6, 100, 1, 1, 'X'),
        ]);
    }
}
