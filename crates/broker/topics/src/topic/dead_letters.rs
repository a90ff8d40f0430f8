//! Keeps the dead letters that no subscription keeps, and counts those that nobody reads.
//!
//! Clients create their dead letter topics without a subscription, so trimming and the deletion of inactive topics would
//! take the messages at once. Such a topic gets [`TopicFlag::DeadLetters`], and with it a least retention. The flag outlasts
//! the first subscription, because that begins at the end by default.

use std::sync::Arc;
use std::time::Duration;

use managed_ledger::{ManagedLedgerConfig, Retention, RetentionSize, RetentionTime};
use prost::Message;
use pulsar_proto::TopicName;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use tokio::sync::oneshot;

use super::publishing::Producer;
use super::{ShardContext, Topic};
use crate::options::TopicFlag;
use crate::producing::Publish;

/// The properties in which Pulsar's clients say where a dead letter comes from. Go's adds to the second name.
const ORIGIN_PROPERTIES: [&str; 2] = ["REAL_TOPIC", "ORIGIN_MESSAGE_ID"];

impl Topic {
    /// To be called with each producer's first message.
    #[cold]
    pub(super) fn note_first_message(&mut self, key: u64, publish: &Publish, ctx: &mut ShardContext<'_>) {
        let least = ctx.env.config.dead_letter_retention;
        let is_exposed = !least.is_zero()
            && self.policies.log.is_none()
            && !self.ledger.has(TopicFlag::DeadLetters)
            && !self.consuming.subscriptions.values().any(|subscription| subscription.durable);
        if is_exposed
            && let Some(log) = self.ledger.managed()
            && self.publishing.producers.get(&key).is_some_and(|one| is_dead_letter(&self.name, one, publish))
        {
            let config = with_least_retention(log.config(), least);
            self.ledger.set_config(config);
            // The result is ignored. If the write fails, the topic is opened again, and the producer begins anew.
            self.change_properties(TopicFlag::DeadLetters.to_changes(), oneshot::channel().0, ctx);
        }
    }

    /// Returns the entries of a dead letter topic that no subscription has acknowledged, while it has no consumer.
    pub(super) fn unread_dead_letters(&self) -> u64 {
        let is_watched = !self.consuming.consumers.is_empty() || self.policies.log.is_some();
        if is_watched || !(has_dead_letter_name(&self.name) || self.ledger.has(TopicFlag::DeadLetters)) {
            return 0;
        }
        let backlogs = self.consuming.subscriptions.values().map(|one| self.backlogs().entries(one));
        backlogs.min().unwrap_or_else(|| self.ledger.stats().entries)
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
fn has_dead_letter_name(topic: &TopicName) -> bool {
    let name = topic.local_name();
    name.ends_with("-DLQ") || name.contains("-DLQ-partition-") || name.starts_with("%DLQ%")
}

fn is_dead_letter(topic: &TopicName, producer: &Producer, publish: &Publish) -> bool {
    let block = PayloadBlock::parse(publish.payload.clone()).ok();
    let metadata = || MessageMetadata::decode(block.as_ref()?.metadata().ok()?).ok();
    let names_origin = |metadata: MessageMetadata| {
        ORIGIN_PROPERTIES.iter().all(|name| metadata.properties.iter().any(|property| property.key.starts_with(name)))
    };
    has_dead_letter_name(topic) || producer.name.ends_with("-DLQ") || metadata().is_some_and(names_origin)
}
