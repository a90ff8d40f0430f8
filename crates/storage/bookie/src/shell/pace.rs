//! Estimates of the log's recent load and commit latency, which schedule deferred work and inline commits.

use std::time::{Duration, Instant};

/// Below this write rate the log has time for deferred work. Above it, prefilling would double the bytes written to
/// disk, for an fsync that is only a third faster.
const QUIET_BYTES_PER_SECOND: u64 = 32 << 20;

/// The log counts as idle after a period of this length with fewer than [`IDLE_BYTES`] written.
const LULL: Duration = Duration::from_secs(10);
const LULL_BYTES: u64 = 1 << 20;

/// The period that the load is forecast for. With Pulsar's default settings a ledger is written for at least this long
/// and is then deleted all at once, which frees the segments of that period.
const OUTLOOK: Duration = Duration::from_secs(600);

/// The longest commit that counts as fast. A slower one would block a caller for too long, and the saved wake-ups would
/// be negligible beside it.
const QUICK: Duration = Duration::from_millis(1);
const QUICK_IN_A_ROW: u32 = 8;

/// The log's write rate, measured per second.
pub(super) struct Pace {
    began: Instant,
    bytes: u64,
    is_quiet: bool,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Pace {
        Pace { began: now, bytes: 0, is_quiet: true }
    }

    pub(super) fn note(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub(super) fn is_quiet(&mut self, now: Instant) -> bool {
        let passed = now.duration_since(self.began);
        if passed >= Duration::from_secs(1) {
            self.is_quiet = self.bytes < QUIET_BYTES_PER_SECOND * passed.as_secs();
            self.began = now;
            self.bytes = 0;
        }
        self.is_quiet && self.bytes < QUIET_BYTES_PER_SECOND
    }
}

/// Detects idle periods and forecasts the load.
pub(super) struct Lull {
    began: Instant,
    bytes: u64,
    /// Whether no request has arrived since the log was last reported idle.
    pub(super) is_settled: bool,
}

/// The expected load if the current rate continues.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outlook {
    /// The log is idle and should release its spare resources now.
    Little,
    /// The bytes expected within [`FORECAST_PERIOD`].
    Bytes(u64),
}

impl Lull {
    pub(super) fn new(now: Instant) -> Lull {
        Lull { began: now, bytes: 0, is_settled: false }
    }

    /// Records that `bytes` arrived at `now`.
    pub(super) fn note(&mut self, bytes: u64, now: Instant) {
        self.bytes += bytes;
        if std::mem::take(&mut self.is_settled) {
            // Start a new period. If the idle time counted, the log would be reported idle again at once.
            self.began = now;
        }
    }

    /// Returns a forecast at the end of each period, and `None` during a period or while the log stays idle.
    pub(super) fn look(&mut self, now: Instant) -> Option<Outlook> {
        let passed = now.duration_since(self.began);
        if self.is_settled || passed < LULL {
            return None;
        }
        let bytes = std::mem::take(&mut self.bytes);
        (self.began, self.is_settled) = (now, bytes < LULL_BYTES);
        let to_come = bytes * OUTLOOK.as_secs() / passed.as_secs();
        Some(if self.is_settled { Outlook::Little } else { Outlook::Bytes(to_come) })
    }
}

/// Counts consecutive fast commits, to predict whether the next one will be fast.
#[derive(Default)]
pub(super) struct Quickness {
    in_a_row: u32,
}

impl Quickness {
    pub(super) fn note(&mut self, took: Duration) {
        self.in_a_row = if took <= QUICK { self.in_a_row.saturating_add(1) } else { 0 };
    }

    pub(super) fn is_quick(&self) -> bool {
        self.in_a_row >= QUICK_IN_A_ROW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUCH: u64 = LULL_BYTES;

    /// Given arrivals as (second, bytes), returns each forecast with the second at which it is made.
    fn outlooks(arrivals: &[(u64, u64)]) -> Vec<(u64, Outlook)> {
        #[expect(clippy::disallowed_methods, reason = "some time to count from")]
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let mut lull = Lull::new(started);
        let look = |second| {
            for (_, bytes) in arrivals.iter().filter(|(came, _)| *came == second) {
                lull.note(*bytes, at(second));
            }
            Some((second, lull.look(at(second))?))
        };
        (0..60).filter_map(look).collect()
    }

    #[track_caller]
    fn check_settling(arrivals: &[(u64, u64)], expected: &[u64]) {
        let settled = outlooks(arrivals).into_iter().filter(|(_, outlook)| *outlook == Outlook::Little);
        assert_eq!(settled.map(|(second, _)| second).collect::<Vec<_>>(), expected, "{arrivals:?}");
    }

    #[test]
    fn the_log_settles_once_in_a_lull_and_not_when_it_ends() {
        check_settling(&[], &[10]);
        check_settling(&[(25, 100)], &[10, 35]);
        check_settling(&[(25, 100), (30, 100), (34, 100)], &[10, 35]);
        check_settling(&[(25, MUCH), (30, MUCH)], &[10, 45]);
    }

    #[test]
    fn the_last_ten_seconds_tell_of_the_next_ten_minutes() {
        let expected = [(10, Outlook::Bytes(300 * MUCH)), (20, Outlook::Bytes(60 * MUCH)), (30, Outlook::Little)];
        assert_eq!(outlooks(&[(1, 2 * MUCH), (9, 3 * MUCH), (15, MUCH)]), expected);
    }

    #[test]
    fn one_slow_commit_ends_the_trust() {
        for (commits, expected) in [("", false), ("qqqqqqq", false), ("qqqqqqqq", true), ("qqqqqqqqSqqqqqqq", false)] {
            let mut quickness = Quickness::default();
            commits.chars().for_each(|commit| quickness.note(if commit == 'q' { QUICK } else { 2 * QUICK }));
            assert_eq!(quickness.is_quick(), expected, "{commits}");
        }
    }
}
