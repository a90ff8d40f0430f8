//! Decides which shard thread serves a connection.
//!
//! New connections are assigned to the shard threads round-robin, and that thread is the connection's *home*. Each hop
//! between a connection's thread and its topic's thread wakes one of them, which at moderate rates costs more than
//! handling the message. So an active connection whose topics all belong to one shard moves to that shard's thread
//! while the thread has spare capacity. It returns home when the thread is busy, so that one topic can still use
//! several cores.

use std::time::Duration;

use broker::door::since_start;

use super::connection::Connection;
use super::resources::{ConsumerSlot, ProducerSlot};

/// Number of loop iterations between two checks of whether a connection should move.
const LOOK_EVERY: u32 = 128;

/// A connection with more producers and consumers than this stays on its home thread.
const MAX_PARTS: usize = 64;

/// Minimum interval over which the load of a thread is measured.
const WINDOW: Duration = Duration::from_millis(50);

/// Load thresholds, as fractions of a thread's time. They are far enough apart for an incoming connection that doubles
/// the load.
const TAKES_GUESTS_BELOW: f64 = 0.35;
const SENDS_HOME_ABOVE: f64 = 0.8;

/// CPU load of one shard thread, averaged over at least [`WINDOW`].
#[derive(Default)]
pub(super) struct Load {
    since: Duration,
    busy_before: Duration,
    part: f64,
    /// Whether a connection has moved in whose work `utilization` does not include yet.
    has_newcomer: bool,
}

impl Load {
    /// Updates the load if a full window has passed. `busy` is the thread's total busy time since it started.
    fn measure(&mut self, now: Duration, busy: Duration) {
        let passed = now.saturating_sub(self.since);
        if passed >= WINDOW {
            let part = busy.saturating_sub(self.busy_before).div_duration_f64(passed);
            *self = Load { since: now, busy_before: busy, part, has_newcomer: false };
        }
    }

    fn takes_guest(&mut self) -> bool {
        self.part < TAKES_GUESTS_BELOW && !std::mem::replace(&mut self.has_newcomer, true)
    }
}

/// The home shard and the current shard of one connection.
pub(super) struct Lodging {
    home: usize,
    shard: usize,
    turns: u32,
    /// Limits a connection to leaving home once per keepalive interval. Each move restarts that interval.
    has_left_home: bool,
}

impl Lodging {
    pub(super) fn new(home: usize) -> Self {
        Self { home, shard: home, turns: 0, has_left_home: false }
    }

    /// The shard whose thread currently serves the connection.
    pub(super) fn shard(&self) -> usize {
        self.shard
    }

    /// Allows the connection to leave home again. Call it once per keepalive interval.
    pub(super) fn tick(&mut self) {
        self.has_left_home = false;
    }

    /// Returns the shard that the connection moves to, or `None` if it stays. `topics` is the shard that owns all of
    /// the connection's topics, if there is one, with its load.
    fn choose(&mut self, topics: Option<(usize, &mut Load)>) -> Option<usize> {
        let is_guest = self.shard != self.home;
        self.shard = match topics {
            Some((shard, load)) if is_guest && shard == self.shard && load.part <= SENDS_HOME_ABOVE => return None,
            _ if is_guest => self.home,
            Some((shard, load)) if shard != self.home && !self.has_left_home => load.takes_guest().then_some(shard)?,
            Some(_) | None => return None,
        };
        self.has_left_home = true;
        Some(self.shard)
    }
}

impl Connection {
    /// Returns the shard to whose thread the connection should move, if any. Call it once per loop iteration.
    pub(super) fn better_thread(&mut self) -> Option<usize> {
        self.lodging.turns = (self.lodging.turns + 1) % LOOK_EVERY;
        if self.lodging.turns > 0 || !self.has_parts() {
            return None;
        }
        let Some(shard) = self.shard_of_topics() else { return self.lodging.choose(None) };
        let mut load = self.shared.loads[shard].try_lock()?;
        load.measure(since_start(), self.shared.broker.busy_time(shard));
        self.lodging.choose(Some((shard, &mut load)))
    }

    fn shard_of_topics(&self) -> Option<usize> {
        if self.producers.slots.len() + self.consumers.slots.len() > MAX_PARTS {
            return None;
        }
        let producers = self.producers.slots.values().filter_map(|slot| match slot {
            ProducerSlot::Open(open) => Some(&open.handle.mailbox),
            ProducerSlot::Opening { .. } | ProducerSlot::Closing(_) => None,
        });
        let consumers = self.consumers.slots.values().filter_map(|slot| match slot {
            ConsumerSlot::Open(handle) => Some(&handle.mailbox),
            ConsumerSlot::Opening(_) => None,
        });
        let mut shards = producers.chain(consumers).filter_map(|mailbox| self.shared.broker.shard_with(mailbox));
        shards.next().filter(|first| shards.all(|other| other == *first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a connection whose home is shard 0 through a series of checks. `1:30` means that its topics are on shard 1,
    /// which is 30% busy, `*` that they are on several shards, and `t` that a keepalive interval ends. `expected` lists
    /// the shards that it moves to.
    #[track_caller]
    fn check(looks: &str, expected: &[usize]) {
        let (mut lodging, mut moves) = (Lodging::new(0), Vec::new());
        for look in looks.split(' ') {
            match look.split_once(':') {
                Some((shard, percent)) => {
                    let mut load = Load::default();
                    load.measure(Duration::from_secs(100), Duration::from_secs(percent.parse().unwrap()));
                    moves.extend(lodging.choose(Some((shard.parse().unwrap(), &mut load))));
                }
                None if look == "t" => lodging.tick(),
                None => moves.extend(lodging.choose(None)),
            }
        }
        assert_eq!(moves, expected, "{looks}");
    }

    #[test]
    fn a_connection_lives_with_its_topics_while_their_thread_has_time() {
        check("* 0:10 0:100 1:40", &[]);
        check("1:30 1:75 t 1:5", &[1]);
        check("1:30 1:85 1:5", &[1, 0]);
        check("1:30 1:85 t 1:5", &[1, 0, 1]);
        check("1:30 *", &[1, 0]);
        check("1:30 2:5 t 2:5", &[1, 0, 2]);
    }

    #[test]
    fn guests_come_one_at_a_time() {
        let mut load = Load::default();
        let taken = [2, 3, 4].map(|halves| {
            load.measure(WINDOW * halves / 2, Duration::ZERO);
            load.takes_guest()
        });
        assert_eq!(taken, [true, false, true]);
    }
}
