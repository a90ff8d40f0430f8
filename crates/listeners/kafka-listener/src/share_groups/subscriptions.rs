//! Deletes the subscriptions of a group, unless others use them too.

use std::collections::BTreeSet;

use broker::api::{BrokerErrorKind, SubscriptionFlag, TopicName, claims};

use super::partition::CONSUMER_NAME;
use crate::{Code, Cx, Refusal};

/// Deletes the group's subscription on each of the topics, or on none if one is shared.
pub(super) async fn delete(cx: &Cx, group: &str, topics: &BTreeSet<TopicName>) -> Result<(), Refusal> {
    let mut subscriptions = Vec::new();
    for topic in topics {
        subscriptions.push(cx.broker().find().subscription(topic, group).await?);
    }
    for topic in topics {
        check_unshared(cx, topic, group).await?;
    }
    for subscription in &subscriptions {
        // The consumer of a partition outlives the group's last member, so it has to be closed by force.
        match cx.broker().delete_subscription(subscription, true).await {
            Err(error)
                if matches!(error.kind, BrokerErrorKind::SubscriptionNotFound | BrokerErrorKind::TopicNotFound) => {}
            deleted => deleted?,
        }
    }
    Ok(())
}

/// Fails if any partition of a topic has a Pulsar client's consumer on the subscription, or has it for an MQTT session,
/// an AMQP queue or the broker.
pub(super) async fn check_unshared(cx: &Cx, topic: &TopicName, subscription: &str) -> Result<(), Refusal> {
    let topic = match cx.shared.current_topic(topic).await {
        Err(refusal) if refusal.code == Code::UnknownTopicOrPartition => return Ok(()),
        topic => topic?,
    };
    for index in (0..).take(topic.partitions as usize) {
        let stats = cx.broker().topic_stats(&topic.partition(index)?).await?;
        let Some(found) = stats.subscriptions.get(subscription) else { continue };
        if claims::is_private(subscription, &found.subscription_properties)
            || SubscriptionFlag::WorkQueue.is_in(&found.subscription_properties)
            || found.consumers.iter().any(|consumer| consumer.consumer_name != CONSUMER_NAME)
        {
            let why = "the group's subscription has Pulsar consumers or another owner";
            return Err(Refusal::new(Code::NonEmptyGroup, why));
        }
    }
    Ok(())
}
