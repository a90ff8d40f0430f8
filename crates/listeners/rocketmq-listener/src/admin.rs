//! The administrative requests: creating a topic, adding queues to it, and listing topics.

use std::collections::BTreeSet;

use authorization::{Access, NamespaceOperation, Permission, PolicyName};
use broker::api::{BrokerErrorKind, Domain, Resource, TopicName, TopicsMode};
use serde_json::json;

use crate::client::Client;
use crate::names::{self, MAX_QUEUES};
use crate::refusal::Refusal;
use crate::routes::{self, READ_AND_WRITE};
use crate::wire::Command;

/// Creates a topic, or raises the number of its queues.
pub(crate) async fn create_topic(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let topic = client.topic_named(request.text("topic")?)?;
    let path = format!("topics/{}/{}", topic.namespace_str(), topic.local_name());
    let audit = client.shared.settings.audit.begin(client.session.caller(), "UPDATE_AND_CREATE_TOPIC", path);
    let audit = audit.with_change(format!("queues={}", request.number::<u32>("writeQueueNums").unwrap_or(0)));
    audit.end(create_or_grow(client, &topic, request).await)?;
    client.topics.clear();
    Ok(Command::success())
}

/// Lists the topics of the default namespace that have a name in RocketMQ.
pub(crate) async fn list_topics(client: &Client) -> Result<Command, Refusal> {
    let (broker, namespace) = (&client.shared.broker, &client.namespace);
    let list = Permission::Namespace(NamespaceOperation::GetTopics);
    client.session.check(list, Resource::Namespace(namespace), "list the topics").await?;
    let mut topics = broker.unsorted_topics(namespace, TopicsMode::Persistent).await?;
    let partitioned = broker.partitioned_topics(Domain::Persistent, namespace).await?;
    topics.extend(partitioned.iter().filter_map(|name| TopicName::parse(name).ok()));
    topics.retain(|topic| names::to_pulsar(topic.local_name(), namespace).is_ok_and(|named| named == *topic));
    let names: BTreeSet<&str> = topics.iter().map(TopicName::local_name).collect();
    Ok(Command::success().with_json(&json!({ "topicList": names })))
}

async fn create_or_grow(client: &Client, topic: &TopicName, request: &Command) -> Result<(), Refusal> {
    let (broker, create) = (&client.shared.broker, Permission::Namespace(NamespaceOperation::CreateTopic));
    client.session.check(create, Resource::Namespace(&topic.namespace()), "create a topic").await?;
    // Consumers read every queue, so a different `readQueueNums` could only hide messages or add empty queues.
    let queues: u32 = request.number("writeQueueNums")?;
    if !(1..=MAX_QUEUES).contains(&queues) {
        return Err(Refusal::invalid(format!("a topic has 1 to {MAX_QUEUES} queues")));
    }
    if request.optional_number::<u32>("perm")?.is_some_and(|perm| perm & READ_AND_WRITE != READ_AND_WRITE) {
        return Err(Refusal::invalid("a topic is always readable and writable (perm 6): grant permissions to roles"));
    }
    broker.scalable().check_has_classic_log(topic).await?;
    match broker.partitions(topic, false).await {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {
            routes::create(&client.shared, topic, queues).await
        }
        Err(error) => Err(error.into()),
        Ok(present) if present.max(1) == queues => Ok(()),
        Ok(_) => {
            let change = Permission::TopicPolicy(PolicyName::Partition, Access::Write);
            client.session.check(change, Resource::Topic(topic), "add queues").await?;
            Ok(broker.update_partitions(topic, queues, false).await?)
        }
    }
}
