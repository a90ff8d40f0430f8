//! Decides which shard thread serves a connection. A shard is a broker thread that owns a share of the topics.
//!
//! New connections are assigned to the shard threads round-robin, and that thread is the connection's *home*. Each hop
//! between a connection's thread and its topic's thread wakes one of them, which at moderate rates costs more than
//! handling the message. So an active connection whose topics all belong to one shard moves to that shard's thread
//! while the thread has spare capacity. It returns home when the thread is busy, so that one topic can still use
//! several cores.

use std::time::Duration;

/// Number of loop iterations between two checks of whether a connection should move.
const CHECK_EVERY_ITERATIONS: u32 = 128;

/// Minimum interval over which the load of a thread is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(50);

/// A thread takes on another connection only below this load, as a fraction of its time. The two thresholds are far
/// enough apart for an incoming connection that doubles the load.
const ACCEPT_BELOW_LOAD: f64 = 0.35;
/// A quiet connection adds next to nothing, so any number of them move in below this load.
const ACCEPT_QUIET_BELOW_LOAD: f64 = 0.6;
/// Above this load, a connection that has moved to the thread returns home.
const RETURN_HOME_ABOVE_LOAD: f64 = 0.8;

/// CPU load of one shard thread, averaged over at least [`LOAD_WINDOW`].
#[derive(Default)]
pub(crate) struct ShardLoad {
    /// Start of the current measurement window, as time since the process started.
    since: Duration,
    /// The thread's total busy time at `since`.
    busy_before: Duration,
    /// Fraction of the previous window in which the thread was busy.
    utilization: f64,
    /// Whether a connection has moved in whose work `utilization` does not include yet.
    has_unmeasured_connection: bool,
}

impl ShardLoad {
    /// Updates the load if a full window has passed. `busy` is the thread's total busy time since it started.
    pub(crate) fn measure(&mut self, now: Duration, busy: Duration) {
        let passed = now.saturating_sub(self.since);
        if passed >= LOAD_WINDOW {
            let utilization = busy.saturating_sub(self.busy_before).div_duration_f64(passed);
            *self = ShardLoad { since: now, busy_before: busy, utilization, has_unmeasured_connection: false };
        }
    }

    fn try_accept_connection(&mut self) -> bool {
        self.utilization < ACCEPT_BELOW_LOAD && !std::mem::replace(&mut self.has_unmeasured_connection, true)
    }
}

/// The home shard and the current shard of one connection.
pub(crate) struct ShardAffinity {
    home: usize,
    shard: usize,
    /// Loop iterations since the last check.
    iterations: u32,
    /// Limits a connection to leaving home once per tick.
    has_left_home: bool,
    /// Whether the next check follows a pause of the connection.
    is_quiet: bool,
}

impl ShardAffinity {
    pub(crate) fn new(home: usize) -> Self {
        Self { home, shard: home, iterations: 0, has_left_home: false, is_quiet: false }
    }

    /// The shard whose thread currently serves the connection.
    #[inline]
    pub(crate) fn shard(&self) -> usize {
        self.shard
    }

    /// Counts a loop iteration, and returns whether it is time to check whether the connection should move.
    #[inline]
    pub(crate) fn is_check_due(&mut self) -> bool {
        self.iterations = (self.iterations + 1) % CHECK_EVERY_ITERATIONS;
        self.iterations == 0
    }

    pub(crate) fn note_pause(&mut self) {
        self.iterations = CHECK_EVERY_ITERATIONS - 1;
        self.is_quiet = true;
    }

    /// Allows the connection to leave home again. Call it once per tick.
    pub(crate) fn tick(&mut self) {
        self.has_left_home = false;
    }

    /// Returns the shard that the connection moves to, or `None` if it stays. `topics` is the shard that owns all of
    /// the connection's topics, if there is one, with its load.
    pub(crate) fn choose(&mut self, topics: Option<(usize, &mut ShardLoad)>) -> Option<usize> {
        let (is_away, is_quiet) = (self.shard != self.home, std::mem::take(&mut self.is_quiet));
        self.shard = match topics {
            Some((shard, load)) if is_away && shard == self.shard && load.utilization <= RETURN_HOME_ABOVE_LOAD => {
                return None;
            }
            _ if is_away => self.home,
            Some((shard, load)) if shard != self.home && !self.has_left_home => {
                let has_room =
                    if is_quiet { load.utilization < ACCEPT_QUIET_BELOW_LOAD } else { load.try_accept_connection() };
                has_room.then_some(shard)?
            }
            Some(_) | None => return None,
        };
        self.has_left_home = true;
        Some(self.shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a connection whose home is shard 0 through a series of checks. Each says where its topics are, and how busy
    /// that shard is. `expected` lists the shards that the connection moves to.
    #[track_caller]
    fn check(steps: &str, expected: &[usize]) {
        let (mut affinity, mut moves) = (ShardAffinity::new(0), Vec::new());
        for step in steps.split(", ") {
            let words = Vec::from_iter(step.split(' '));
            match words[..] {
                ["shard", shard, "at", percent, "%"] => {
                    let mut load = ShardLoad::default();
                    load.measure(Duration::from_secs(100), Duration::from_secs(percent.parse().unwrap()));
                    moves.extend(affinity.choose(Some((shard.parse().unwrap(), &mut load))));
                }
                ["tick"] => affinity.tick(),
                ["pause"] => affinity.note_pause(),
                ["several", "shards"] => moves.extend(affinity.choose(None)),
                _ => panic!("unknown step `{step}`"),
            }
        }
        assert_eq!(moves, expected, "{steps}");
    }

    #[test]
    fn a_connection_moves_to_its_topics_while_their_thread_has_capacity() {
        check("several shards, shard 0 at 10 %, shard 0 at 100 %, shard 1 at 40 %", &[]);
        check("shard 1 at 30 %, shard 1 at 75 %, tick, shard 1 at 5 %", &[1]);
        check("shard 1 at 30 %, shard 1 at 85 %, shard 1 at 5 %", &[1, 0]);
        check("shard 1 at 30 %, shard 1 at 85 %, tick, shard 1 at 5 %", &[1, 0, 1]);
        check("pause, shard 1 at 65 %, shard 1 at 50 %, pause, shard 1 at 50 %, pause, shard 1 at 85 %", &[1, 0]);
        check("shard 1 at 30 %, several shards", &[1, 0]);
        check("shard 1 at 30 %, shard 2 at 5 %, tick, shard 2 at 5 %", &[1, 0, 2]);
    }

    #[test]
    fn a_thread_accepts_one_connection_per_window() {
        let mut load = ShardLoad::default();
        let taken = [2, 3, 4].map(|halves| {
            load.measure(LOAD_WINDOW * halves / 2, Duration::ZERO);
            load.try_accept_connection()
        });
        assert_eq!(taken, [true, false, true]);
    }
}
