//! Shadow topics: read-only topics that show the messages of a *source* topic to subscriptions of their own.
//!
//! A replicator of the source announces new entries to each shadow, which reads them from the source's ledgers. Both sides
//! must agree: the source's policies list the shadow, and the shadow's property names the source. The replicator has the
//! broker's credentials, so this agreement is what keeps one tenant from reading or writing another's topic.

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use managed_ledger::Position;
use pulsar_proto::{PayloadBlock, TopicName};
use replication::shadow;

use crate::outbound::Outgoing;
use crate::producing::Publish;
use crate::topic::ShardContext;
use crate::topic::followers::FollowedTopic;
use crate::topic::log::TopicLog;
use crate::topic::publishing::Producer;

/// How often a shadow topic asks for its source to be opened while that is not connected.
const OPEN_SOURCE_EVERY_MS: u64 = 10_000;

/// Admits only the source's replicator to a shadow topic, and such a replicator to no other topic.
pub(in crate::topic) fn check_producer(producer: &str, topic: &TopicName, log: &TopicLog) -> Result<(), BrokerError> {
    let message = match log.shadow_source() {
        Some(source) if producer != shadow::producer_name(source, topic.as_str()) => {
            format!("topic {topic} is a shadow of {source} and takes no messages: publish to its source")
        }
        None if shadow::is_producer(producer) => format!("topic {topic} is not a shadow topic"),
        Some(_) | None => return Ok(()),
    };
    Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
}

/// Takes a publish of the source's replicator, which announces a position, and returns its receipt.
#[cold]
pub(in crate::topic) fn take_announcement(
    producer: &mut Producer,
    publish: &Publish,
    log: &mut TopicLog,
    ctx: &mut ShardContext<'_>,
) -> Outgoing {
    let end = PayloadBlock::parse(publish.payload.clone()).ok().as_ref().and_then(shadow::announced);
    let position = end.zip(log.managed_mut()).map_or(Position::EARLIEST, |(end, log)| {
        if end > log.last_confirmed() {
            producer.messages_in += u64::from(publish.messages);
        }
        log.announce(ctx.now, end, ctx.effects)
    });
    let (producer_id, sequence_id) = (producer.producer_id, publish.sequence_id);
    Outgoing::Receipt { producer_id, sequence_id, highest_sequence_id: 0, position, first_index: None }
}

/// The shadows of the topic. Those of a partition are the partitions of the same index.
pub(super) fn wanted(topic: &FollowedTopic<'_>) -> Vec<String> {
    if topic.policies.shadow_topics.is_empty() || topic.log.managed().is_none() || is_system(topic.name) {
        return Vec::new();
    }
    let listed = topic.policies.shadow_topics.iter().filter_map(|name| TopicName::parse(name).ok());
    let counterpart = |shadow: TopicName| match topic.name.partition_index() {
        Some(index) => shadow.partition(index).to_string(),
        None => shadow.to_string(),
    };
    listed.filter(TopicName::is_persistent).map(counterpart).collect()
}

/// Returns the source and restarts the wait, if the topic is a shadow whose consumers may be missing messages because
/// the source is not open. `asked_ms` is when it was last returned, in monotonic milliseconds.
pub(super) fn source_to_open(topic: &FollowedTopic<'_>, asked_ms: &mut Option<u64>, now_ms: u64) -> Option<TopicName> {
    let is_waiting = topic.publishing.producers.is_empty() && !topic.consuming.consumers.is_empty();
    let is_due = asked_ms.is_none_or(|asked_ms| now_ms >= asked_ms + OPEN_SOURCE_EVERY_MS);
    let source = topic.log.shadow_source().filter(|_| is_waiting && is_due)?;
    *asked_ms = Some(now_ms);
    TopicName::parse(source).ok()
}
