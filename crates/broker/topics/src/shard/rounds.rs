//! Rounds: operations on many topics, spread over loop iterations so that no publish waits for a whole round.
//!
//! A *tick* is a topic's periodic maintenance, normally once a second. In a shard with many topics, idle topics take
//! turns and are ticked less often. Topics are identified by their key in the shard.

use std::collections::VecDeque;
use std::sync::Arc;

use managed_ledger::Now;
use pulsar_proto::TxnId;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::{Shard, ShardRuntime, shrink};
use crate::topic::{MAX_TICKS_APART, Topic};

/// Topics visited per loop iteration, which is about 100 µs of work.
const VISITS_PER_ITERATION: usize = 128;

/// How many idle topics are ticked per second, provided that each is ticked within [`MAX_TICKS_APART`] seconds.
const IDLE_TOPICS_PER_TICK: usize = 1024;

/// The operation that a round performs on each topic.
pub(super) enum RoundOperation {
    Tick,
    DeleteIfInactive,
    CloseIfUnused,
    /// The sender is notified after the last topic.
    CheckQuotas(oneshot::Sender<()>),
    OldestTransactions(Arc<[TxnId]>),
}

/// One operation in progress.
struct Round {
    operation: RoundOperation,
    /// The topics not visited yet.
    left: std::vec::IntoIter<u64>,
}

/// The rounds of a shard, and what is needed to choose their topics.
#[derive(Default)]
pub(super) struct Rounds {
    queue: VecDeque<Round>,
    /// The number of tick rounds begun, which decides whose turn it is among idle topics.
    ticks: u64,
    /// Active topics, which are included in the next tick regardless of the rotation.
    active: Vec<u64>,
    /// Unused topics, each with the monotonic time since which it is unused, as of its last tick.
    unused: FxHashMap<u64, u64>,
}

impl Rounds {
    pub(super) fn is_in_progress(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn mark_active(&mut self, topic: u64) {
        self.active.push(topic);
    }

    pub(super) fn closed(&mut self, topic: u64) {
        self.unused.remove(&topic);
        shrink(&mut self.unused);
    }

    fn begin(&mut self, operation: RoundOperation, topics: Vec<u64>) {
        self.queue.push_back(Round { operation, left: topics.into_iter() });
    }

    /// Selects the topics to tick in this second.
    fn next_to_tick(&mut self, all: impl ExactSizeIterator<Item = u64>) -> Vec<u64> {
        self.ticks += 1;
        let mask = all.len().div_ceil(IDLE_TOPICS_PER_TICK).next_power_of_two().min(MAX_TICKS_APART) as u64 - 1;
        let has_turn = |topic: &u64| (topic ^ self.ticks) & mask == 0;
        let mut due = std::mem::take(&mut self.active);
        due.retain(|topic| !has_turn(topic));
        due.extend(all.filter(has_turn));
        due
    }

    /// Returns the least recently used topics that exceed the limit of `max` unused topics.
    fn surplus(&self, max: usize) -> Vec<u64> {
        let Some(last) = self.unused.len().checked_sub(max.saturating_add(1)) else { return Vec::new() };
        let mut all: Vec<(u64, u64)> = self.unused.iter().map(|(topic, since_ms)| (*since_ms, *topic)).collect();
        all.select_nth_unstable(last);
        all[..=last].iter().map(|(_, topic)| *topic).collect()
    }
}

impl<G: ShardRuntime> Shard<G> {
    pub(super) fn visit_all(&mut self, operation: RoundOperation) {
        self.rounds.begin(operation, self.topics.keys().copied().collect());
    }

    pub(super) fn begin_ticks(&mut self) {
        if !self.rounds.queue.iter().any(|round| matches!(round.operation, RoundOperation::Tick)) {
            let due = self.rounds.next_to_tick(self.topics.keys().copied());
            self.rounds.begin(RoundOperation::Tick, due);
        }
    }

    /// Performs this loop iteration's share of the rounds. The share grows with `work`, the number of commands in the
    /// iteration: long iterations are infrequent, and rounds must not fall behind.
    pub(super) fn advance_rounds(&mut self, work: usize, now: Now) {
        let mut visits = VISITS_PER_ITERATION.max(work) * self.rounds.queue.len();
        while let Some(mut round) = self.rounds.queue.pop_front() {
            for key in round.left.by_ref().take(visits) {
                visits -= 1;
                match &round.operation {
                    RoundOperation::Tick => self.tick_topic(key, now),
                    RoundOperation::DeleteIfInactive => self.visit(key, now, Topic::delete_if_inactive),
                    RoundOperation::CloseIfUnused => self.with_topic(key, now, Topic::close_if_unused),
                    RoundOperation::CheckQuotas(_) => self.visit(key, now, Topic::check_quotas),
                    RoundOperation::OldestTransactions(oldest) => {
                        self.visit(key, now, |topic, ctx| topic.end_transactions_before(oldest, ctx));
                    }
                }
            }
            match round.operation {
                _ if round.left.len() > 0 => return self.rounds.queue.push_front(round),
                RoundOperation::Tick => {
                    self.rounds.begin(RoundOperation::CloseIfUnused, self.rounds.surplus(self.max_unused_topics))
                }
                // The caller may have stopped waiting.
                RoundOperation::CheckQuotas(reply) => _ = reply.send(()),
                RoundOperation::DeleteIfInactive
                | RoundOperation::CloseIfUnused
                | RoundOperation::OldestTransactions(_) => {}
            }
        }
    }

    fn tick_topic(&mut self, key: u64, now: Now) {
        self.visit(key, now, Topic::tick);
        if self.topics.get(&key).is_some_and(|topic| topic.is_deletion_due()) {
            self.visit(key, now, Topic::delete_if_inactive);
        }
        let Some(topic) = self.topics.get_mut(&key) else { return };
        if topic.activity.tick() {
            self.rounds.mark_active(key);
        } else {
            topic.shrink();
        }
        match topic.unused_since_ms() {
            Some(since_ms) => self.rounds.unused.insert(key, since_ms),
            None => self.rounds.unused.remove(&key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_topics_of_a_full_shard_are_ticked_in_rotation() {
        for (topics, quiet_ticks) in [(2, 32), (1024, 32), (1025, 16), (5000, 4), (50_000, 2)] {
            let (mut rounds, mut ticks) = (Rounds::default(), vec![0; topics]);
            for _ in 0..32 {
                rounds.mark_active(0);
                for topic in rounds.next_to_tick((0..topics).map(|topic| topic as u64)) {
                    ticks[topic as usize] += 1;
                }
            }
            assert_eq!(ticks[0], 32, "the active one of {topics}");
            assert!(ticks[1..].iter().all(|ticks| *ticks == quiet_ticks), "{topics}");
        }
    }

    #[test]
    fn longest_unused_topic_is_closed_first() {
        let rounds = Rounds { unused: FxHashMap::from_iter([(1, 30), (2, 10), (3, 20)]), ..Rounds::default() };
        for (max, expected) in [(usize::MAX, &[][..]), (3, &[]), (2, &[2]), (1, &[2, 3])] {
            assert_eq!(rounds.surplus(max), expected);
        }
    }
}
