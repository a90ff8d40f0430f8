//! Spaces commits out on a disk that allows only so many operations a second. This module has no I/O and no clock.
//!
//! Such a disk is fast until its allowance is used up, and then stalls until the next. A steady stream of small commits
//! does that several times a second. Slightly fewer commits avoid the stalls, and wait far less than these take.
//!
//! Stalls can have other causes, so pacing continues only while it ends them, and while commits gather several requests.
//! A request that follows a pause is never delayed.

use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(1);
/// A commit that takes this long has stalled, on a disk that makes [`MIN_COMMITS`] in a period.
const STALL: Duration = Duration::from_millis(8);
/// With fewer commits in a period, they are not what uses the allowance up. This bounds the delay to 2 ms.
const MIN_COMMITS: u32 = 625;
/// Pacing begins after this many periods in a row of which stalls took a tenth.
const STALLED_PERIODS: u32 = 3;
/// The number of periods after which the disk is tried without pacing, and after which pacing that failed is tried again.
const VERDICT_PERIODS: u32 = 600;

#[derive(Debug)]
pub(super) struct CommitPace {
    state: State,
    period_began: Instant,
    commits: u32,
    requests: usize,
    stalled: Duration,
    last_began: Instant,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Watching { stalled_periods: u32 },
    Pacing { interval: Duration, periods_left: u32 },
    Resting { periods_left: u32 },
}

impl CommitPace {
    pub(super) fn new(now: Instant) -> CommitPace {
        let state = State::Watching { stalled_periods: 0 };
        CommitPace { state, period_began: now, commits: 0, requests: 0, stalled: Duration::ZERO, last_began: now }
    }

    /// The earliest time for the next small commit, while commits are paced.
    pub(super) fn next_at(&self) -> Option<Instant> {
        match self.state {
            State::Pacing { interval, .. } => Some(self.last_began + interval),
            State::Watching { .. } | State::Resting { .. } => None,
        }
    }

    pub(super) fn on_commit(&mut self, began: Instant, took: Duration, requests: usize) {
        let passed = began.duration_since(self.period_began);
        if passed >= PERIOD {
            *self = CommitPace { state: self.state_after(passed), ..CommitPace::new(began) };
        }
        (self.last_began, self.commits, self.requests) = (began, self.commits + 1, self.requests + requests);
        self.stalled += if took >= STALL { took } else { Duration::ZERO };
    }

    fn state_after(&self, period: Duration) -> State {
        let is_busy = self.commits >= MIN_COMMITS && period < 2 * PERIOD;
        let has_stalled = self.stalled >= period / 10;
        match self.state {
            State::Watching { .. } if !is_busy || !has_stalled => State::Watching { stalled_periods: 0 },
            State::Watching { stalled_periods } if stalled_periods + 1 < STALLED_PERIODS => {
                State::Watching { stalled_periods: stalled_periods + 1 }
            }
            // The commits that the disk has made are its allowance. A fifth of it is left unused.
            State::Watching { .. } => {
                State::Pacing { interval: period / self.commits * 5 / 4, periods_left: VERDICT_PERIODS }
            }
            State::Pacing { periods_left: 0, .. } | State::Resting { periods_left: 0 } => {
                State::Watching { stalled_periods: 0 }
            }
            State::Pacing { interval, periods_left } => {
                // A client that waits for each answer gains nothing from the delay.
                let delays_in_vain =
                    interval * self.commits > period / 2 && self.requests < self.commits as usize * 9 / 8;
                match has_stalled || delays_in_vain {
                    true => State::Resting { periods_left: VERDICT_PERIODS / 10 },
                    false => State::Pacing { interval, periods_left: periods_left - 1 },
                }
            }
            State::Resting { periods_left } => State::Resting { periods_left: periods_left - 1 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_millis(100);

    /// Plays 20 s on a disk whose commits take 100 µs, and which stalls for the rest of each slice after `allowed` of them,
    /// or for `noise` in any case. A request arrives every `gap`, or else with the answer to the last. Returns the
    /// commits a second and the longest wait in microseconds, of the last ten seconds.
    fn play(gap: Option<Duration>, allowed: u32, noise: Duration) -> (u32, u128) {
        let start = runtime::clock::now();
        let (mut pace, mut now, mut oldest) = (CommitPace::new(start), Duration::ZERO, Duration::ZERO);
        let (mut slice_end, mut used, mut commits, mut longest) = (SLICE, 0, 0, Duration::ZERO);
        while now < 20 * PERIOD {
            let began = now.max(oldest).max(pace.next_at().map_or(Duration::ZERO, |at| at - start));
            now = if used == allowed { began.max(slice_end) } else { began };
            while now >= slice_end {
                (slice_end, used, now) = (slice_end + SLICE, 0, now + noise);
            }
            (now, used) = (now + Duration::from_micros(100), used + 1);
            let requests = gap.map_or(1, |gap| (began - oldest).div_duration_f64(gap) as u32 + 1);
            pace.on_commit(start + began, now - began, requests as usize);
            if began >= 10 * PERIOD {
                (commits, longest) = (commits + 1, longest.max(now - oldest));
            }
            oldest = gap.map_or(now, |gap| oldest + gap * requests);
        }
        (commits / 10, longest.as_micros())
    }

    #[test]
    fn a_stream_is_paced_below_the_allowance_and_no_longer_stalls() {
        let (commits, longest_us) = play(Some(Duration::from_micros(200)), 150, Duration::ZERO);
        assert!((1100..1300).contains(&commits) && longest_us < 1000, "{commits} {longest_us}");
    }

    #[test]
    fn nothing_is_delayed_where_that_would_not_help() {
        let stream = Some(Duration::from_micros(200));
        assert_eq!(play(stream, u32::MAX, Duration::ZERO), (5000, 100), "a disk without a limit");
        assert_eq!(play(Some(SLICE / 10), 150, Duration::ZERO), (100, 100), "lone messages");
        assert!(play(None, 150, Duration::ZERO).0 >= 1499, "a client that waits for each answer");
        assert!(play(stream, u32::MAX, SLICE / 5).0 >= 3990, "stalls with another cause");
    }
}
