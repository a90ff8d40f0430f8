//! The requests of KIP-848: ConsumerGroupHeartbeat and ConsumerGroupDescribe.

use std::collections::{BTreeMap, BTreeSet};

use broker::api::TopicName;
use kafka_groups::{
    Answer, Assignment, Assignor, Call, ConsumerHeartbeat, ConsumerMember, Description, GroupError, Membership, TopicId,
};
use kafka_protocol::messages::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, consumer_group_describe_response as described,
    consumer_group_heartbeat_response as reconciled,
};
use runtime::random;
use uuid::Uuid;

use super::admin::{authorized_operations, describe_group, distinct};
use super::{Group, client_info, identity, mismatch, owned, retriable};
use crate::{Code, Cx, Refusal, text};

/// More partitions than this fit into no group.
const MAX_OWNED_PARTITIONS: usize = 100_000;

pub(super) async fn heartbeat(cx: Cx, mut request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
    // From version 1 the client makes its own id.
    if cx.version == 0 && request.member_epoch == 0 && request.member_id.is_empty() {
        request.member_id = text(random::uuid().to_string());
    }
    match try_heartbeat(&cx, &request).await {
        Ok(Answer::Reconciled { epoch, heartbeat_interval_ms, assignment }) => {
            let topic = |(id, indexes)| {
                reconciled::TopicPartitions::default().with_topic_id(Uuid::from_u128(id)).with_partitions(indexes)
            };
            let topics = assignment.map(|assignment| by_topic(&assignment).into_iter().map(topic).collect());
            ConsumerGroupHeartbeatResponse::default()
                .with_member_id(Some(request.member_id))
                .with_member_epoch(epoch)
                .with_heartbeat_interval_ms(i32::try_from(heartbeat_interval_ms).unwrap_or(i32::MAX))
                .with_assignment(topics.map(|topics| reconciled::Assignment::default().with_topic_partitions(topics)))
        }
        other => {
            let refusal = other.err().unwrap_or_else(mismatch);
            ConsumerGroupHeartbeatResponse::default().with_error_code(refusal.code()).with_error_message(refusal.text())
        }
    }
}

async fn try_heartbeat(cx: &Cx, request: &ConsumerGroupHeartbeatRequest) -> Result<Answer, Refusal> {
    let claimed = request.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()).sum::<usize>();
    if claimed > MAX_OWNED_PARTITIONS {
        return Err(GroupError::InvalidRequest("the member claims more partitions than a group can have").into());
    }
    let assignor = request.server_assignor.as_ref().map(|name| {
        let unknown = || format!("the assignor `{:.100}` is not supported: use `uniform` or `range`", name.as_str());
        Assignor::parse(name).ok_or_else(|| Refusal::new(Code::UnsupportedAssignor, unknown()))
    });
    let names = request.subscribed_topic_names.as_ref().map(|names| names.iter().map(|name| owned(name)).collect());
    let names: Option<BTreeSet<String>> = names.transpose()?;
    let owned_partitions = request.topic_partitions.as_ref().map(|topics| {
        topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id.as_u128(), *index)))
            .collect()
    });
    let identity = identity(&request.member_id, request.instance_id.as_ref())?;
    let settings = &cx.shared.settings.groups;
    let mut heartbeat = ConsumerHeartbeat {
        member: Membership { identity, generation: request.member_epoch },
        client: client_info(cx)?,
        rack_id: request.rack_id.as_ref().map(owned).transpose()?,
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).ok(),
        names,
        regex: request.subscribed_topic_regex.as_ref().map(owned).transpose()?,
        assignor: assignor.transpose()?,
        owned: owned_partitions,
        session_timeout_ms: settings.consumer_session_timeout_ms,
        heartbeat_interval_ms: settings.consumer_heartbeat_interval_ms,
    };
    let group = Group::find(cx, &request.group_id).await?;
    if request.member_epoch == 0 {
        if let Some(names) = &heartbeat.names {
            group.check_names(names).await?;
        }
        group.check_any_topic().await?;
        group.check_not_share_group(Code::GroupIdNotFound).await?;
        let configs = cx.group_config(group.id).await.map_err(retriable)?;
        let config =
            |name: &str, default: u32| configs.get(name).and_then(|value| value.parse().ok()).unwrap_or(default);
        // A session that is too short ends before a heartbeat can arrive, and one that is too long holds memory.
        let timeout_ms = u128::from(config("consumer.session.timeout.ms", settings.consumer_session_timeout_ms));
        let timeout_ms =
            timeout_ms.min(settings.max_session_timeout.as_millis()).max(settings.min_session_timeout.as_millis());
        heartbeat.session_timeout_ms = u32::try_from(timeout_ms).unwrap_or(u32::MAX);
        heartbeat.heartbeat_interval_ms =
            config("consumer.heartbeat.interval.ms", settings.consumer_heartbeat_interval_ms)
                .min(heartbeat.session_timeout_ms / 3);
    }
    group.ask_with_topics(Call::ConsumerHeartbeat(heartbeat)).await
}

pub(super) async fn describe(cx: Cx, request: ConsumerGroupDescribeRequest) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    for id in distinct(request.group_ids) {
        let described = match describe_group(&cx, &id).await {
            Ok(Description::Consumer { state, epoch, assignor, members }) => {
                let operations = authorized_operations(&cx, &id, request.include_authorized_operations).await;
                let names = topic_names(&cx, &members);
                described::DescribedGroup::default()
                    .with_group_state(text(state))
                    .with_group_epoch(epoch)
                    .with_assignment_epoch(epoch)
                    .with_assignor_name(text(assignor.name()))
                    .with_members(members.into_iter().map(|member| describe_member(member, &names)).collect())
                    .with_authorized_operations(operations)
            }
            other => {
                let is_classic = || GroupError::GroupIdNotFound("the group uses the classic protocol").into();
                let refusal: Refusal = other.err().unwrap_or_else(is_classic);
                described::DescribedGroup::default().with_error_code(refusal.code()).with_error_message(refusal.text())
            }
        };
        groups.push(described.with_group_id(id));
    }
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

/// Returns the names under which this client knows the members' topics, and so finds their offsets.
fn topic_names(cx: &Cx, members: &[ConsumerMember]) -> BTreeMap<TopicId, String> {
    let full_names: BTreeMap<_, _> =
        members.iter().flat_map(|member| &member.topics).map(|topic| (topic.id, &topic.full_name)).collect();
    full_names.into_iter().filter_map(|(id, name)| Some((id, cx.kafka_name(&TopicName::parse(name).ok()?)))).collect()
}

fn describe_member(member: ConsumerMember, names: &BTreeMap<TopicId, String>) -> described::Member {
    let assignment = |partitions: &Assignment| {
        let topic = |(id, indexes): (TopicId, Vec<i32>)| {
            let topic =
                described::TopicPartitions::default().with_topic_id(Uuid::from_u128(id)).with_partitions(indexes);
            Some(topic.with_topic_name(messages::TopicName(text(names.get(&id)?.as_str()))))
        };
        described::Assignment::default()
            .with_topic_partitions(by_topic(partitions).into_iter().filter_map(topic).collect())
    };
    described::Member::default()
        .with_member_type(i8::from(!member.is_classic()))
        .with_assignment(assignment(&member.assigned))
        .with_target_assignment(assignment(&member.target))
        .with_member_id(text(member.identity.member_id))
        .with_instance_id(member.identity.instance_id.map(text))
        .with_rack_id(member.rack_id.map(text))
        .with_member_epoch(member.epoch)
        .with_client_id(text(member.client.id))
        .with_client_host(text(member.client.host))
        .with_subscribed_topic_names(member.names.into_iter().map(|name| messages::TopicName(text(name))).collect())
        .with_subscribed_topic_regex(member.regex.map(text))
}

fn by_topic(assignment: &Assignment) -> BTreeMap<TopicId, Vec<i32>> {
    let mut topics = BTreeMap::<TopicId, Vec<i32>>::new();
    assignment.iter().for_each(|(id, index)| topics.entry(*id).or_default().push(*index));
    topics
}
