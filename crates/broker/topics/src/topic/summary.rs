//! The main figures of a topic, which are cheap enough to collect for every topic of a broker at once.

use managed_ledger::Now;
use serde::{Deserialize, Serialize};

use super::Topic;
use super::dead_letters::DeadLetters;
use crate::stats::Backlog;

/// The main figures of one topic, or the sum of several. The serialized field names are a public interface.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TopicSummary {
    /// The number of loaded topics or partitions that these figures cover.
    pub loaded: u64,
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    pub msg_in_counter: u64,
    pub msg_out_counter: u64,
    pub bytes_in_counter: u64,
    pub bytes_out_counter: u64,
    /// In entries.
    pub msg_backlog: u64,
    /// The topic leaves this and the next two at 0, for the collector to fill in.
    pub backlog_messages: u64,
    pub kafka_readers: u64,
    /// For a partition, the connections to its broker that read any partition of its topic. Sums leave it out.
    pub kafka_topic_readers: u64,
    /// Unlike in the statistics, this includes the compacted ledger.
    pub storage_size: u64,
    pub producers: u64,
    pub subscriptions: u64,
    pub consumers: u64,
    pub replicators: u64,
    pub replication_backlog: u64,
    /// Whether a condition other than a backlog may be open, such as a failed compaction. Sums leave it out.
    #[serde(skip)]
    pub has_fault: bool,
}

impl TopicSummary {
    pub fn add(&mut self, other: &Self) {
        self.loaded += other.loaded;
        self.msg_rate_in += other.msg_rate_in;
        self.msg_rate_out += other.msg_rate_out;
        self.msg_in_counter += other.msg_in_counter;
        self.msg_out_counter += other.msg_out_counter;
        self.bytes_in_counter += other.bytes_in_counter;
        self.bytes_out_counter += other.bytes_out_counter;
        self.msg_backlog += other.msg_backlog;
        self.backlog_messages += other.backlog_messages;
        self.kafka_readers += other.kafka_readers;
        self.storage_size += other.storage_size;
        self.producers += other.producers;
        self.subscriptions += other.subscriptions;
        self.consumers += other.consumers;
        self.replicators += other.replicators;
        self.replication_backlog += other.replication_backlog;
    }

    /// Adds a partition to the figures of its topic. A client has a producer or consumer on each partition that it
    /// uses, so the topic gets the largest count and not the sum.
    pub fn add_partition(&mut self, partition: &Self) {
        let before = *self;
        self.add(partition);
        self.producers = before.producers.max(partition.producers);
        self.consumers = before.consumers.max(partition.consumers);
        self.kafka_readers = before.kafka_readers.max(partition.kafka_readers).max(partition.kafka_topic_readers);
    }
}

impl Topic {
    pub(crate) fn message_backlogs(&self) -> Vec<Backlog> {
        self.consuming.subscriptions.values().map(|one| self.backlogs().messages(one, &self.meters.counters)).collect()
    }

    pub(crate) fn summary(&self, now: Now) -> TopicSummary {
        let (messages_out, bytes_out) = self.meters.out_counters(&self.consuming);
        let [rate_in, _, rate_out, _] = self.meters.rates.per_second();
        let subscriptions = &self.consuming.subscriptions;
        let replicators = self.followers.replication.stats(&self.ledger, &self.publishing, now);
        TopicSummary {
            loaded: 1,
            msg_rate_in: rate_in,
            msg_rate_out: rate_out,
            msg_in_counter: self.meters.counters.messages_in,
            msg_out_counter: messages_out,
            bytes_in_counter: self.meters.counters.bytes_in,
            bytes_out_counter: bytes_out,
            msg_backlog: subscriptions.values().map(|one| self.backlogs().entries(one)).sum(),
            storage_size: self.ledger.stats().bytes + self.followers.compaction.bytes(),
            producers: self.publishing.local_producers().count() as u64,
            subscriptions: subscriptions.len() as u64,
            consumers: self.consuming.consumers.len() as u64,
            replicators: replicators.len() as u64,
            replication_backlog: replicators.values().map(|one| one.replication_backlog).sum(),
            has_fault: self.followers.compaction.has_failed()
                || self.ledger.has_recent_loss(now)
                || self.meters.storage.last().is_some_and(|last| last.has_slow_writes())
                || DeadLetters::of(self).unread() > 0
                || self.maintenance.longest_delay.beyond(self.policies.message_ttl, now.unix_ms).is_some(),
            ..TopicSummary::default()
        }
    }
}
