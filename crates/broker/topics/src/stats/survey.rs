//! Looks at open topics that neither open one nor count as its use.

use managed_ledger::Now;
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;

use super::{MetricsDetail, PublishCounts, TopicMetrics, TopicStats};
use crate::topic::{Env, Topic};

/// A shard, which does nothing else meanwhile. Topics are named by their keys; one that has been closed is `None`.
pub struct Survey<'a> {
    pub(crate) topics: &'a FxHashMap<u64, Box<Topic>>,
    pub(crate) env: &'a Env,
    pub(crate) now: Now,
}

/// What the statistics of all topics show of each.
pub struct TopicLoad {
    pub topic: TopicName,
    pub stats: TopicStats,
    pub pending_adds: u64,
    /// Entries that are not acknowledged, in the order of the subscriptions in `stats`.
    pub unacked_entries: Vec<u64>,
}

/// How long publishes took.
#[derive(Clone, Copy, Debug, Default)]
pub struct Publishes {
    pub since_start: PublishCounts,
    /// In the last whole window.
    pub recent: PublishCounts,
}

impl Survey<'_> {
    pub fn name(&self, key: u64) -> Option<TopicName> {
        Some(self.topics.get(&key)?.name.clone())
    }

    pub fn metrics(&self, key: u64, detail: MetricsDetail) -> Option<TopicMetrics> {
        Some(self.topics.get(&key)?.metrics(detail, self.now))
    }

    pub fn load(&self, key: u64) -> Option<TopicLoad> {
        Some(self.topics.get(&key)?.load(self.env, self.now))
    }

    pub fn publishes(&self) -> Publishes {
        Publishes { since_start: self.env.publishes.read(), recent: self.env.publishes.recent() }
    }
}
