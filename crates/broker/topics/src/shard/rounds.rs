//! Rounds: operations on many topics, spread over loop iterations so that no publish waits for a whole round.
//!
//! A *tick* is a topic's periodic maintenance, normally once a second. In a shard with many topics, idle topics take
//! turns and are ticked less often. Topics are identified by their key in the shard.

use std::collections::VecDeque;
use std::sync::Arc;

use managed_ledger::Now;
use pulsar_proto::TxnId;
use tokio::sync::oneshot;

use super::{Shard, ShardRuntime};
use crate::topic::{MAX_TICKS_APART, Topic, report_waiting};

/// Topics visited per loop iteration, which is about 100 µs of work.
const VISITS_PER_ITERATION: usize = 128;

/// How many idle topics are ticked per second, provided that each is ticked within [`MAX_TICKS_APART`] seconds.
const IDLE_TOPICS_PER_TICK: usize = 1024;

/// The operation that a round performs on each topic.
pub(super) enum RoundOperation {
    Tick,
    DeleteIfInactive,
    Evict,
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
}

impl Rounds {
    pub(super) fn is_in_progress(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn mark_active(&mut self, topic: u64) {
        self.active.push(topic);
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
                    RoundOperation::Evict => self.evict(key, now),
                    // No quota evicts the backlog of a topic that is open only for its TTL and retention.
                    RoundOperation::CheckQuotas(_)
                        if self.topics.get(&key).is_some_and(|topic| topic.is_for_survey) => {}
                    RoundOperation::CheckQuotas(_) => self.visit(key, now, Topic::check_quotas),
                    RoundOperation::OldestTransactions(oldest) => {
                        self.visit(key, now, |topic, ctx| topic.end_transactions_before(oldest, ctx));
                    }
                }
            }
            match round.operation {
                _ if round.left.len() > 0 => return self.rounds.queue.push_front(round),
                RoundOperation::Tick => self.rounds.begin(RoundOperation::Evict, self.topics_to_evict()),
                RoundOperation::Evict => self.env.memory.resize_cache(),
                // The caller may have stopped waiting.
                RoundOperation::CheckQuotas(reply) => _ = reply.send(()),
                RoundOperation::DeleteIfInactive | RoundOperation::OldestTransactions(_) => {}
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
            report_waiting(topic, &self.env.symptoms, &self.out, now);
            self.rounds.mark_active(key);
        } else if topic.is_for_survey {
            // It has had no event for some ticks, so its upkeep is done.
            return self.evict(key, now);
        } else {
            topic.shrink();
        }
        self.count_memory(key);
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
}
