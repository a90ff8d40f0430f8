//! Lets a fast stream of tiny requests share blocks. This module has no I/O and no clock.
//!
//! A commit is padded to a block, so a disk that is fast enough to commit each small message alone writes mostly padding.
//! Such commits are spaced out. That would slow down clients that wait for each answer before they send again, so it lasts
//! only while requests arrive about as fast as before. It begins only if some requests have arrived together, which those
//! of one waiting client never do. A request that follows a pause is never delayed.

use std::time::{Duration, Instant};

use disk::BLOCK;

/// With the slack of a timer, no request waits for more than a millisecond.
const MAX_INTERVAL: Duration = Duration::from_micros(900);
/// The time over which the rate of undelayed requests is measured.
const MEASURING: Duration = Duration::from_millis(200);
/// One waiting client and its cursor have fewer requests in a commit. A stream has this many whenever the disk stalls.
const CROWD: u32 = 3;
/// Gathering begins only within this time after such a commit.
const CROWD_MEMORY: Duration = Duration::from_secs(1);
/// The time after which the rate is measured again.
const GATHERING: Duration = Duration::from_secs(20);
/// Gathering ends when the requests have fallen this far behind nine tenths of the measured rate.
const MAX_LAG: Duration = Duration::from_millis(25);
/// The pause after that. It doubles until gathering has lasted.
const MIN_REST: Duration = Duration::from_millis(250);
const MAX_REST: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Gathering {
    interval: Duration,
    state: State,
    /// When the state began.
    since: Instant,
    last_began: Instant,
    last_bytes: usize,
    /// When the last commit of a [`CROWD`] began.
    crowded_at: Option<Instant>,
    rest: Duration,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Measuring {
        commits: u32,
        requests: u32,
        bytes: usize,
    },
    /// A request is expected every `gap`.
    Gathering {
        gap: Duration,
        lag: Duration,
    },
    Resting,
}

const UNMEASURED: State = State::Measuring { commits: 0, requests: 0, bytes: 0 };

impl Gathering {
    pub(super) fn new(now: Instant, max_wait: Duration) -> Gathering {
        let interval = max_wait.min(MAX_INTERVAL);
        Gathering {
            interval,
            state: UNMEASURED,
            since: now,
            last_began: now,
            last_bytes: 0,
            crowded_at: None,
            rest: Duration::ZERO,
        }
    }

    /// The earliest time for a commit of `bytes`, if it should wait for more.
    pub(super) fn next_at(&self, bytes: usize) -> Option<Instant> {
        let waits = matches!(self.state, State::Gathering { .. }) && bytes.max(self.last_bytes) < BLOCK;
        waits.then(|| self.last_began + self.interval)
    }

    pub(super) fn on_commit(&mut self, began: Instant, new_requests: u32, new_bytes: usize) {
        let lasted = began.duration_since(self.since);
        let pause = began.duration_since(self.last_began);
        self.last_began = began;
        self.last_bytes = new_bytes;
        if new_requests >= CROWD {
            self.crowded_at = Some(began);
        }
        self.state = match &mut self.state {
            State::Measuring { commits, requests, bytes } => {
                *commits += 1;
                *requests += new_requests;
                *bytes += new_bytes;
                if lasted < MEASURING {
                    return;
                }
                let saves_commits = self.interval * *commits >= lasted * 9 / 8;
                let may_be_stream = self.crowded_at.is_some_and(|at| began.duration_since(at) < CROWD_MEMORY);
                match may_be_stream && saves_commits && *bytes < *commits as usize * BLOCK / 4 {
                    true => State::Gathering { gap: lasted / (*requests).max(1) * 10 / 9, lag: Duration::ZERO },
                    false => UNMEASURED,
                }
            }
            State::Gathering { .. } if lasted >= GATHERING => {
                self.rest = Duration::ZERO;
                UNMEASURED
            }
            State::Gathering { gap, lag } => {
                // A longer pause has another cause.
                *lag = (*lag + pause.min(2 * self.interval)).saturating_sub(*gap * new_requests);
                if *lag < MAX_LAG {
                    return;
                }
                self.rest = (2 * self.rest).clamp(MIN_REST, MAX_REST);
                State::Resting
            }
            State::Resting if lasted < self.rest => return,
            State::Resting => UNMEASURED,
        };
        self.since = began;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays 100 s on a disk whose commits take 100 µs. Requests of `bytes` come from a stream with one every `gap_us`,
    /// and from `waiting` clients that send with each answer. Returns the commits a second, and the stream's longest
    /// latency in microseconds.
    fn play(max_wait_ms: u64, bytes: usize, gap_us: u64, waiting: u64) -> (u64, u64) {
        let start = runtime::clock::now();
        let mut gathering = Gathering::new(start, Duration::from_millis(max_wait_ms));
        // The stream's requests have piled up during a stall of a millisecond.
        gathering.on_commit(start, (1000 / gap_us) as u32, 0);
        let [mut now, mut oldest, mut commits, mut longest] = [0_u64; 4];
        while now < 100_000_000 {
            let allowed = gathering.next_at(bytes).map_or(0, |at| (at - start).as_micros() as u64);
            let began = now.max(allowed).max(if waiting > 0 { 0 } else { oldest });
            let streamed = began.checked_sub(oldest).map_or(0, |late| late / gap_us + 1);
            let requests = streamed + waiting;
            gathering.on_commit(start + Duration::from_micros(began), requests as u32, requests as usize * bytes);
            now = began + 100;
            commits += 1;
            longest = longest.max(now.saturating_sub(oldest));
            oldest += streamed * gap_us;
        }
        (commits / 100, longest)
    }

    #[test]
    fn a_fast_stream_of_tiny_requests_shares_commits_within_a_millisecond() {
        let (commits, longest_us) = play(5, 200, 200, 0);
        assert!((1100..1200).contains(&commits) && longest_us <= 1000, "{commits} {longest_us}");
    }

    #[test]
    fn nothing_else_is_delayed() {
        assert_eq!(play(0, 200, 200, 0), (5000, 100), "switched off");
        assert_eq!(play(1, 1100, 200, 0), (5000, 100), "larger requests");
        assert_eq!(play(1, 200, 1000, 0), (1000, 100), "a slower stream");
        assert_eq!(play(1, 200, 1_000_000, 1), (10_000, 100), "one waiting client, and a cursor");
    }

    #[test]
    fn clients_that_wait_for_their_answers_keep_their_rate() {
        for (gap_us, waiting) in [(1_000_000, 2), (1_000_000, 4), (200, 1)] {
            assert!(play(1, 200, gap_us, waiting).0 >= 9950, "{gap_us} {waiting}");
        }
    }
}
