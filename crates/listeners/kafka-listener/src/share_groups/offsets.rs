//! The requests that describe, alter and delete the start offsets of a group.

use std::collections::{BTreeMap, BTreeSet};

use authorization::{Permission, TopicOperation};
use broker::api::{Feature, Resource};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kafka_protocol::messages::alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic as AlteredTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as Asked;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, alter_share_group_offsets_response as altered,
    delete_share_group_offsets_response as deleted,
};
use kafka_protocol::protocol::StrBytes;
use network::AuditedChange;
use policies::acls::{Kind, Operation};
use uuid::Uuid;

use super::config::GroupConfig;
use super::coordinator::{self, FoundGroup, coordinate, retriable};
use super::start::{Place, Start};
use super::{outcome, stored_topics, subscriptions, versions};
use crate::context::CONSUME;
use crate::groups::Tenure;
use crate::repeated::{merge_repeated, remove_repeated, widen};
use crate::rights::Admission;
use crate::{Call, Code, ConnectionState, Cx, Refusal, Reply, Topic};

/// The partitions of a topic whose owners are asked at the same time.
const CONCURRENT_PARTITIONS: usize = 8;

/// The answer of DescribeShareGroupOffsets about one topic.
pub(super) struct TopicOffsets {
    pub(super) name: String,
    pub(super) id: Uuid,
    /// `None` stands for a partition that the group has not read, or that does not exist.
    pub(super) partitions: Vec<(i32, Result<Option<Start>, Refusal>)>,
}

/// The outcome of a change: an error for the whole group, or else the first one for a topic or partition, if any.
type Changed = Result<Option<Refusal>, Refusal>;

pub(super) fn serve_describe(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let request = match versions::decode_describe(&call, body) {
        Ok(request) => request,
        Err(close) => return close,
    };
    Reply::Later(Box::pin(describe(state.cx(&call), request)))
}

async fn describe(cx: Cx, request: DescribeShareGroupOffsetsRequest) -> Reply {
    let mut groups = Vec::new();
    let wanted = merge_repeated(
        request.groups,
        |asked| asked.group_id.clone(),
        |first, other| widen(&mut first.topics, other.topics),
    );
    for asked in wanted {
        groups.push((asked.group_id.to_string(), offsets_of(&cx, &asked).await.map_err(retriable)));
    }
    Reply::Now(versions::encode_offsets(&groups, cx.version).into())
}

async fn offsets_of(cx: &Cx, asked: &Asked) -> Result<Vec<TopicOffsets>, Refusal> {
    let group = asked.group_id.as_str();
    coordinate(cx, group, Operation::Describe).await?;
    let mut wanted: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for topic in asked.topics.iter().flatten() {
        wanted.entry(topic.topic_name.to_string()).or_default().extend(&topic.partitions);
    }
    if asked.topics.is_none() {
        for name in coordinator::find(cx, group).await?.map(|found| found.topics).unwrap_or_default() {
            let name = cx.kafka_name(&name);
            match cx.topic(&name).await {
                Ok(topic) => _ = wanted.insert(name, (0..topic.partitions as i32).collect()),
                Err(Refusal { code: Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed, .. }) => {}
                Err(refusal) => return Err(refusal),
            }
        }
    }
    let config = GroupConfig::read(cx, group).await?;
    let mut topics = Vec::new();
    for (name, indexes) in wanted {
        let topic = monitored_topic(cx, group, &name).await;
        let measure = |index| {
            let (topic, config) = (&topic, &config);
            async move {
                let start = match topic {
                    Ok(topic) => Place { group, topic, index }.measure(cx, config).await,
                    Err(refusal) => Err(refusal.clone()),
                };
                (index, start.or_else(|no| if no.code == Code::UnknownTopicOrPartition { Ok(None) } else { Err(no) }))
            }
        };
        let partitions: Vec<_> = stream::iter(indexes).map(measure).buffered(CONCURRENT_PARTITIONS).collect().await;
        // An owner of release 0.7.0 never answers, so repeating the request would only hide the other partitions.
        if cx.broker().cluster_version().allows(Feature::KafkaShareGroupNodes) {
            check_lasting(partitions.iter().map(|(_, start)| start))?;
        }
        topics.push(TopicOffsets { name, id: topic.map(|topic| topic.id).unwrap_or_default(), partitions });
    }
    Ok(topics)
}

/// Returns a topic on which the client may see the group's offsets. As for consumer groups, an ACL on the group lets a
/// monitor see them without the permission to consume.
async fn monitored_topic(cx: &Cx, group: &str, name: &str) -> Result<std::sync::Arc<Topic>, Refusal> {
    let topic = cx.topic(name).await?;
    if cx.admit(Operation::Describe, Kind::Group, group).await? == Admission::Implicit {
        cx.authorize(CONSUME, Resource::Subscription(&topic.name, group), Code::TopicAuthorizationFailed).await?;
    }
    Ok(topic)
}

pub(super) async fn alter(cx: Cx, mut request: AlterShareGroupOffsetsRequest) -> AlterShareGroupOffsetsResponse {
    request.topics = merge_repeated(
        request.topics,
        |topic| topic.topic_name.clone(),
        |first, other| first.partitions.extend(other.partitions),
    );
    for topic in &mut request.topics {
        remove_repeated(&mut topic.partitions, |partition| partition.partition_index);
    }
    let given = request.topics.iter().flat_map(|topic| {
        let name = topic.topic_name.as_str();
        topic.partitions.iter().map(move |one| format!("{name:.256}:{}={}", one.partition_index, one.start_offset))
    });
    let audit = cx.audit_group("AlterShareGroupOffsets", &request.group_id).with_change(crate::audit::list(given));
    let mut response = AlterShareGroupOffsetsResponse::default();
    let result = alter_topics(&cx, &request, &mut response.responses).await;
    (response.error_code, response.error_message) = conclude(audit, result);
    response
}

async fn alter_topics(
    cx: &Cx,
    request: &AlterShareGroupOffsetsRequest,
    answers: &mut Vec<altered::AlterShareGroupOffsetsResponseTopic>,
) -> Changed {
    let group = request.group_id.as_str();
    let (tenure, found) = begin_change(cx, group, Operation::Read).await?;
    // An owner of release 0.7.0 cannot move a start offset, so only some partitions would be reset.
    let allowed = cx.broker().cluster_version().require(Feature::KafkaShareGroupNodes, "resetting a share group");
    allowed.map_err(|error| Refusal::new(Code::UnsupportedVersion, error.to_string()))?;
    // A group that this coordinator does not know yet may have members too.
    found.unwrap_or_default().check_empty(cx, group, &tenure).await?;
    let mut first_refusal = None;
    for wanted in &request.topics {
        let (id, results) = alter_topic(cx, group, &tenure, wanted).await?;
        let mut topic = altered::AlterShareGroupOffsetsResponseTopic::default();
        for (asked, result) in wanted.partitions.iter().zip(results) {
            let mut partition = altered::AlterShareGroupOffsetsResponsePartition::default();
            (partition.error_code, partition.error_message) = outcome(&result);
            topic.partitions.push(partition.with_partition_index(asked.partition_index));
            first_refusal = first_refusal.or(result.err());
        }
        answers.push(topic.with_topic_name(wanted.topic_name.clone()).with_topic_id(id));
    }
    Ok(first_refusal)
}

/// Returns the id of the topic, and the result for each partition.
async fn alter_topic(
    cx: &Cx,
    group: &str,
    tenure: &Tenure,
    wanted: &AlteredTopic,
) -> Result<(Uuid, Vec<Result<(), Refusal>>), Refusal> {
    let topic = async {
        let topic = cx.topic_for(&wanted.topic_name, CONSUME).await?;
        cx.authorize(CONSUME, Resource::Subscription(&topic.name, group), Code::TopicAuthorizationFailed).await?;
        crate::admin::check_not_internal(&topic)?;
        subscriptions::check_unshared(cx, &topic.name, group).await?;
        Ok::<_, Refusal>(topic)
    };
    let topic = &topic.await;
    let move_one = |(index, offset): (i32, i64)| async move {
        let topic = topic.as_ref().map_err(Refusal::clone)?;
        let negative = |_| Refusal::new(Code::InvalidRequest, "a start offset must not be negative");
        Place { group, topic, index }.move_to(cx, u64::try_from(offset).map_err(negative)?).await
    };
    let moves = Vec::from_iter(wanted.partitions.iter().map(|one| (one.partition_index, one.start_offset)));
    let results: Vec<_> = stream::iter(moves).map(move_one).buffered(CONCURRENT_PARTITIONS).collect().await;
    let Ok(topic) = topic else { return check_lasting(&results).map(|()| (Uuid::nil(), results)) };
    if results.iter().any(Result::is_ok) {
        stored_topics::add(cx, group, topic).await?;
        coordinator::change_topics(cx, group, tenure, |topics| _ = topics.insert(topic.name.clone()))?;
    }
    check_lasting(&results)?;
    Ok((topic.id, results))
}

pub(super) async fn delete(cx: Cx, mut request: DeleteShareGroupOffsetsRequest) -> DeleteShareGroupOffsetsResponse {
    remove_repeated(&mut request.topics, |topic| topic.topic_name.clone());
    let given = request.topics.iter().map(|topic| format!("{:.256}", topic.topic_name.as_str()));
    let audit = cx.audit_group("DeleteShareGroupOffsets", &request.group_id).with_change(crate::audit::list(given));
    let mut response = DeleteShareGroupOffsetsResponse::default();
    let result = delete_topics(&cx, &request, &mut response.responses).await;
    (response.error_code, response.error_message) = conclude(audit, result);
    response
}

async fn delete_topics(
    cx: &Cx,
    request: &DeleteShareGroupOffsetsRequest,
    answers: &mut Vec<deleted::DeleteShareGroupOffsetsResponseTopic>,
) -> Changed {
    let group = request.group_id.as_str();
    let (tenure, found) = begin_change(cx, group, Operation::Delete).await?;
    let found = found.ok_or_else(coordinator::not_found)?;
    found.check_empty(cx, group, &tenure).await?;
    let mut first_refusal = None;
    for wanted in &request.topics {
        let result = delete_topic(cx, group, &tenure, &found, &wanted.topic_name).await;
        check_lasting([&result])?;
        let mut topic = deleted::DeleteShareGroupOffsetsResponseTopic::default();
        (topic.error_code, topic.error_message) = outcome(&result);
        topic.topic_id = result.as_ref().copied().unwrap_or_default();
        answers.push(topic.with_topic_name(wanted.topic_name.clone()));
        first_refusal = first_refusal.or(result.err());
    }
    Ok(first_refusal)
}

/// Deletes the group's subscription on a topic, and returns the id of that.
async fn delete_topic(cx: &Cx, group: &str, tenure: &Tenure, found: &FoundGroup, name: &str) -> Result<Uuid, Refusal> {
    let topic = cx.topic_for(name, CONSUME).await?;
    let permission = Permission::Topic(TopicOperation::Unsubscribe);
    cx.authorize(permission, Resource::Subscription(&topic.name, group), Code::TopicAuthorizationFailed).await?;
    if !found.topics.contains(&topic.name) {
        return Err(Refusal::new(Code::UnknownTopicOrPartition, "the group has no offsets for the topic"));
    }
    subscriptions::delete(cx, group, &[topic.name.clone()].into()).await?;
    stored_topics::remove(cx, group, &[topic.id].into()).await?;
    coordinator::change_topics(cx, group, tenure, |topics| _ = topics.remove(&topic.name))?;
    Ok(topic.id)
}

/// Checks that the client may change the offsets of a group, and looks that up.
async fn begin_change(cx: &Cx, group: &str, operation: Operation) -> Result<(Tenure, Option<FoundGroup>), Refusal> {
    let tenure = coordinate(cx, group, operation).await?;
    coordinator::check_not_foreign(cx, group).await?;
    Ok((tenure, coordinator::find(cx, group).await?))
}

/// Records a change in the audit trail, and returns the error code and the message for its group.
fn conclude(audit: AuditedChange, changed: Changed) -> (i16, Option<StrBytes>) {
    let changed = changed.map_err(retriable);
    let answer = outcome(&changed);
    let _ = audit.end(changed.and_then(|first_refusal| first_refusal.map_or(Ok(()), Err)));
    answer
}

/// Fails with the first error that may pass. Admin clients repeat a request only after an error for the whole group.
fn check_lasting<'a, T: 'a>(results: impl IntoIterator<Item = &'a Result<T, Refusal>>) -> Result<(), Refusal> {
    let mut refusals = results.into_iter().filter_map(|result| result.as_ref().err());
    refusals.find(|refusal| refusal.code == Code::NotLeaderOrFollower).map_or(Ok(()), |refusal| Err(refusal.clone()))
}
