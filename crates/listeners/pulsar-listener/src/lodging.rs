//! On which thread a connection lives.
//!
//! Connections are dealt out to the shards' threads in turn. Each hop between the thread of a connection and that of its topic wakes
//! one of them, which at moderate rates costs more than the message. So a lively connection whose topics all belong to one shard moves in
//! with it while that has time to spare, and goes home when it has none: one topic can keep several cores busy.

use std::time::Duration;

use broker::door::since_start;

use super::connection::Connection;
use super::resources::{ConsumerSlot, ProducerSlot};

/// Turns of a connection between two looks.
const LOOK_EVERY: u32 = 128;

/// A connection with more producers and consumers stays where it is dealt.
const MAX_PARTS: usize = 64;

/// What a thread has to do is measured over at least so much time.
const WINDOW: Duration = Duration::from_millis(50);

/// Parts of its time. Far enough apart for a guest that brings as much work again.
const TAKES_GUESTS_BELOW: f64 = 0.35;
const SENDS_HOME_ABOVE: f64 = 0.8;

/// Of one thread.
#[derive(Default)]
pub(super) struct Load {
    since: Duration,
    busy_before: Duration,
    part: f64,
    /// Somebody has come, of whose work `part` knows nothing.
    has_newcomer: bool,
}

impl Load {
    /// `busy`: since the thread began.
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

/// Of one connection.
pub(super) struct Lodging {
    home: usize,
    shard: usize,
    turns: u32,
    /// Not twice in one keepalive interval, which begins anew with each move.
    has_left_home: bool,
}

impl Lodging {
    pub(super) fn new(home: usize) -> Self {
        Self { home, shard: home, turns: 0, has_left_home: false }
    }

    /// Where it lives now.
    pub(super) fn shard(&self) -> usize {
        self.shard
    }

    /// To be called once per keepalive interval.
    pub(super) fn tick(&mut self) {
        self.has_left_home = false;
    }

    /// Where it moves now. `topics`: the shard that has all its topics, if one does.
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
    /// To be called once a turn: the shard on whose thread it is to go on, if not on this one.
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

    /// At home on 0. `1:30`: its topics are on shard 1, which is 30 % busy; `*`: they are spread; `t`: a keepalive interval ends.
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
