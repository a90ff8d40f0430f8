//! Keeps the dead letters that no subscription keeps, and counts those that nobody reads.
//!
//! Clients create their dead letter topics without a subscription, so trimming and the deletion of inactive topics would
//! take the messages at once. Such a topic gets [`TopicFlag::DeadLetters`], and with it a least retention. The flag outlasts
//! the first subscription, because that begins at the end by default.

use std::sync::Arc;
use std::time::Duration;

use managed_ledger::{ManagedLedgerConfig, Retention, RetentionSize, RetentionTime};
use policies::Effective;
use prost::Message;
use pulsar_proto::TopicName;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use super::publishing::Producer;
use super::subscriptions::Consuming;
use super::{Topic, TopicLog};
use crate::options::TopicFlag;
use crate::producing::Publish;

/// The properties in which Pulsar's clients say where a dead letter comes from. Go's adds to the second name.
const ORIGIN_PROPERTIES: [&str; 2] = ["REAL_TOPIC", "ORIGIN_MESSAGE_ID"];

/// What a topic shows to decide about its dead letters.
pub(super) struct DeadLetters<'a> {
    name: &'a TopicName,
    policies: &'a Effective,
    log: &'a TopicLog,
    consuming: &'a Consuming,
}

impl<'a> DeadLetters<'a> {
    pub(super) fn of(topic: &'a Topic) -> Self {
        Self { name: &topic.name, policies: &topic.policies, log: &topic.ledger, consuming: &topic.consuming }
    }

    /// Returns the settings that a topic needs from now on, if a producer's first message is a dead letter that nothing
    /// keeps yet.
    #[cold]
    pub(super) fn config_for(
        &self,
        producer: &Producer,
        first: &Publish,
        least: Duration,
    ) -> Option<Arc<ManagedLedgerConfig>> {
        let is_exposed = !least.is_zero()
            && self.policies.log.is_none()
            && !self.log.has(TopicFlag::DeadLetters)
            && !self.consuming.subscriptions.values().any(|subscription| subscription.durable);
        let log = self.log.managed().filter(|_| is_exposed && self.is_dead_letter(producer, first))?;
        Some(with_least_retention(log.config(), least))
    }

    fn is_dead_letter(&self, producer: &Producer, publish: &Publish) -> bool {
        // A replay copies the properties of a dead letter, so they alone do not override a chosen retention.
        let may_tell_by_origin = self.policies.retention.is_none();
        has_dead_letter_name(self.name)
            || producer.name.ends_with("-DLQ")
            || may_tell_by_origin && names_origin(publish)
    }

    /// Whether the topic is named for dead letters and was restored without its flag. A restore recovers the messages of
    /// a topic that is newer than its backup, but not the properties.
    pub(super) fn has_lost_flag(&self) -> bool {
        self.consuming.is_held() && has_dead_letter_name(self.name) && !self.log.has(TopicFlag::DeadLetters)
    }

    /// Returns the entries of a dead letter topic that no subscription has acknowledged, while it has no consumer.
    pub(super) fn unread(&self) -> u64 {
        let is_read = !self.consuming.consumers.is_empty() || self.policies.log.is_some();
        if is_read || !(has_dead_letter_name(self.name) || self.log.has(TopicFlag::DeadLetters)) {
            return 0;
        }
        let backlogs = self.consuming.subscriptions.values().map(|one| self.log.backlog_entries(one.cursor));
        backlogs.min().unwrap_or_else(|| self.log.stats().entries)
    }
}

/// Returns the settings with a retention of at least this time. A size that somebody has chosen stays.
pub(super) fn with_least_retention(config: &ManagedLedgerConfig, least: Duration) -> Arc<ManagedLedgerConfig> {
    let time = match config.retention.time {
        RetentionTime::For(time) => RetentionTime::For(time.max(least)),
        RetentionTime::Unlimited => RetentionTime::Unlimited,
    };
    let size = match config.retention.size {
        RetentionSize::Bytes(0) => RetentionSize::Unlimited,
        chosen => chosen,
    };
    Arc::new(ManagedLedgerConfig { retention: Retention { time, size }, ..config.clone() })
}

/// Whether the topic is named as Pulsar's or RocketMQ's clients name one for dead letters.
pub fn has_dead_letter_name(topic: &TopicName) -> bool {
    let name = topic.local_name();
    name.ends_with("-DLQ") || name.contains("-DLQ-partition-") || name.starts_with("%DLQ%")
}

fn names_origin(publish: &Publish) -> bool {
    let block = PayloadBlock::parse(publish.payload.clone()).ok();
    let metadata = block.as_ref().and_then(|block| MessageMetadata::decode(block.metadata().ok()?).ok());
    metadata.is_some_and(|metadata| {
        ORIGIN_PROPERTIES.iter().all(|name| metadata.properties.iter().any(|property| property.key.starts_with(name)))
    })
}
