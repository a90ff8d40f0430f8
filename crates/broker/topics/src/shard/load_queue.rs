//! Decides which topic is loaded next.

use std::collections::{BTreeMap, VecDeque};

use pulsar_proto::TopicName;

/// This many loads of a broker keep the metadata store busy. More would only delay its other requests, including those
/// that renew sessions.
const BROKER_WINDOW: usize = 512;

/// A load that takes longer than this, as for a bookie that hangs, leaves its place in the window to another topic.
const STUCK_MS: u64 = 2000;

/// Who waits for a topic. The order is that of service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Requester {
    Client,
    Administrator,
}

/// The topics of a shard that wait for their load, each with a `T`, and the loads in progress.
pub(super) struct LoadQueue<T> {
    window: usize,
    waiting: BTreeMap<TopicName, (Requester, T)>,
    /// The order for each kind of requester. A promoted topic is in both, and is skipped the second time.
    order: [TenantQueues; 2],
    /// The monotonic start time of each load, by its key. Later loads have higher keys.
    started_ms: BTreeMap<u64, u64>,
}

/// Topics in their order of arrival. Tenants take turns, so that one with many topics does not hold up the others.
#[derive(Default)]
struct TenantQueues {
    /// No queue is empty.
    topics: BTreeMap<String, VecDeque<TopicName>>,
    turns: VecDeque<String>,
}

impl TenantQueues {
    fn push(&mut self, name: TopicName) {
        let topics = self.topics.entry(name.tenant().to_owned()).or_default();
        if topics.is_empty() {
            self.turns.push_back(name.tenant().to_owned());
        }
        topics.push_back(name);
    }

    fn pop(&mut self) -> Option<TopicName> {
        let tenant = self.turns.pop_front()?;
        let topics = self.topics.get_mut(&tenant).expect("a tenant with a turn has a queue");
        let name = topics.pop_front();
        if topics.is_empty() {
            self.topics.remove(&tenant);
        } else {
            self.turns.push_back(tenant);
        }
        name
    }
}

impl<T> LoadQueue<T> {
    pub(super) fn new(shards: usize) -> Self {
        let window = BROKER_WINDOW.div_ceil(shards);
        LoadQueue { window, waiting: BTreeMap::new(), order: Default::default(), started_ms: BTreeMap::new() }
    }

    pub(super) fn push(&mut self, name: TopicName, requester: Requester, value: T) {
        self.order[requester as usize].push(name.clone());
        self.waiting.insert(name, (requester, value));
    }

    /// Records another request for a topic that waits or is being loaded.
    pub(super) fn promote(&mut self, name: &TopicName, requester: Requester) {
        if let Some((known, _)) = self.waiting.get_mut(name).filter(|(known, _)| requester < *known) {
            *known = requester;
            self.order[requester as usize].push(name.clone());
        }
    }

    /// Returns the next topic and counts it as loading under `key`, unless enough loads are in progress.
    pub(super) fn start(&mut self, key: u64, max_loads: usize, now_ms: u64) -> Option<(TopicName, T)> {
        let is_full = self.started_ms.values().nth_back(self.window - 1).is_some_and(|at| now_ms < at + STUCK_MS);
        if is_full || self.started_ms.len() >= max_loads {
            return None;
        }
        loop {
            let name = self.order.iter_mut().find_map(TenantQueues::pop)?;
            if let Some((_, value)) = self.waiting.remove(&name) {
                self.started_ms.insert(key, now_ms);
                return Some((name, value));
            }
        }
    }

    pub(super) fn finish(&mut self, key: u64) {
        self.started_ms.remove(&key);
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns() {
        let mut queue = LoadQueue::new(1);
        for topic in ["a/n/3", "a/n/1", "a/m/2", "a/n/4", "b/n/1", "b/n/2"] {
            queue.push(TopicName::parse(topic).unwrap(), Requester::Client, topic);
        }
        let started = Vec::from_iter((0..10).map_while(|key| queue.start(key, 10, 0)).map(|(_, topic)| topic));
        assert_eq!(started, ["a/n/3", "b/n/1", "a/n/1", "b/n/2", "a/m/2", "a/n/4"]);
    }

    #[test]
    fn clients_come_first_and_stuck_loads_hold_up_nobody() {
        let (mut queue, name) = (LoadQueue::new(BROKER_WINDOW / 2), |name| TopicName::parse(name).unwrap());
        for topic in ["a", "b", "c"] {
            queue.push(name(topic), Requester::Administrator, topic);
        }
        queue.push(name("d"), Requester::Client, "d");
        queue.promote(&name("b"), Requester::Client);
        let started = [(1, 0), (2, 0), (3, STUCK_MS - 1), (3, STUCK_MS), (4, STUCK_MS)]
            .map(|(key, now_ms)| queue.start(key, 3, now_ms).map_or("-", |(_, topic)| topic));
        assert_eq!(started, ["d", "b", "-", "a", "-"]);
        queue.finish(1);
        assert_eq!((queue.start(4, 3, STUCK_MS).unwrap().1, queue.has_waiting()), ("c", false));
    }
}
