//! DescribeShareGroupOffsets: the oldest record of each partition that a group has not finished.

use std::collections::{BTreeMap, BTreeSet};

use authorization::{Permission, TopicOperation};
use broker::api::{BrokerErrorKind, Resource, TopicName};
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as Asked;
use kafka_protocol::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup as GroupOffsets,
    DescribeShareGroupOffsetsResponsePartition as PartitionOffset,
    DescribeShareGroupOffsetsResponseTopic as TopicOffsets,
};
use kafka_protocol::messages::{DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse};
use policies::acls::Operation;

use super::coordinator::{coordinate, retriable};
use super::outcome;
use crate::repeated::{merge_repeated, widen};
use crate::{Code, Cx, Refusal, Topic, text};

pub(super) async fn describe(cx: Cx, request: DescribeShareGroupOffsetsRequest) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::new();
    let wanted = merge_repeated(
        request.groups,
        |asked| asked.group_id.clone(),
        |first, other| widen(&mut first.topics, other.topics),
    );
    for asked in wanted {
        let topics = offsets_of(&cx, &asked).await.map_err(retriable);
        let (code, message) = outcome(&topics);
        let group = GroupOffsets::default().with_group_id(asked.group_id).with_topics(topics.unwrap_or_default());
        groups.push(group.with_error_code(code).with_error_message(message));
    }
    DescribeShareGroupOffsetsResponse::default().with_groups(groups)
}

async fn offsets_of(cx: &Cx, asked: &Asked) -> Result<Vec<TopicOffsets>, Refusal> {
    let group = asked.group_id.as_str();
    coordinate(cx, group, Operation::Describe).await?;
    let mut wanted: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for topic in asked.topics.iter().flatten() {
        wanted.entry(topic.topic_name.to_string()).or_default().extend(&topic.partitions);
    }
    if asked.topics.is_none() {
        for name in cx.shared.areas.share_groups.groups.topics(cx, group).unwrap_or_default() {
            let name = cx.kafka_name(&name);
            match cx.topic(&name).await {
                Ok(topic) => _ = wanted.insert(name, (0..topic.partitions as i32).collect()),
                Err(Refusal { code: Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed, .. }) => {}
                Err(refusal) => return Err(refusal),
            }
        }
    }
    let mut topics = Vec::new();
    for (name, indexes) in wanted {
        let (topic, mut partitions) = (cx.topic(&name).await, Vec::new());
        for index in indexes {
            let start = match &topic {
                Ok(topic) => start_offset(cx, topic, index, group).await,
                Err(refusal) => Err(refusal.clone()),
            };
            let (code, message) = outcome(&start);
            let start = start.ok().flatten().map_or(-1, |offset| offset as i64);
            let partition = PartitionOffset::default().with_partition_index(index).with_start_offset(start);
            partitions.push(partition.with_leader_epoch(-1).with_error_code(code).with_error_message(message));
        }
        let offsets = TopicOffsets::default().with_topic_name(kafka_protocol::messages::TopicName(text(name)));
        topics.push(offsets.with_topic_id(topic.map(|topic| topic.id).unwrap_or_default()).with_partitions(partitions));
    }
    Ok(topics)
}

/// Returns `None` if the group has not read the partition, or another broker serves it.
async fn start_offset(cx: &Cx, topic: &Topic, index: i32, group: &str) -> Result<Option<u64>, Refusal> {
    let partition = topic.partition(index)?;
    let consume = Permission::Topic(TopicOperation::Consume);
    cx.authorize(consume, Resource::Subscription(&partition, group), Code::TopicAuthorizationFailed).await?;
    if !cx.broker().lookup(&partition).await?.local || !has_subscription(cx, &partition, group).await? {
        return Ok(None);
    }
    // The end is read first, so that a record that arrives meanwhile is not reported as finished.
    let offsets = cx.client.session.open_log(&partition).await?.offsets();
    let end = offsets.map_err(|error| Refusal::new(Code::NotLeaderOrFollower, error.to_string()))?.end;
    // A peek does not see the records that only the compacted ledger has.
    let unfinished = cx.shared.areas.share_groups.partitions.start(&partition, group);
    let Some(oldest) = cx.broker().peek(&partition, group, 1).await? else { return Ok(unfinished.or(Some(end))) };
    let Some(last) = oldest.index else { return Ok(None) };
    let count = oldest.metadata.num_messages_in_batch.and_then(|count| u64::try_from(count).ok()).unwrap_or(1).max(1);
    Ok(unfinished.filter(|start| *start <= last).or(Some((last + 1).saturating_sub(count))))
}

async fn has_subscription(cx: &Cx, partition: &TopicName, name: &str) -> Result<bool, Refusal> {
    match cx.broker().subscriptions(partition).await {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(false),
        names => Ok(names?.iter().any(|other| other == name)),
    }
}
