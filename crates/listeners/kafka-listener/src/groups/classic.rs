//! The requests of the classic group protocol: JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

use bytes::Bytes;
use kafka_groups::consumer_protocol::{PROTOCOL_TYPE, Subscription};
use kafka_groups::{Answer, Call, GroupError, Identity, Join, Joined, Membership, Protocol, SyncGroup};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use runtime::random;

use super::{Group, client_info, code, error_code, identity, mismatch, owned};
use crate::{Code, Cx, Refusal, text};

/// The most members that one LeaveGroup may name. Finding one by its instance id takes linear time.
const MAX_LEAVING: usize = 10_000;

/// More metadata than this fits into no group, and is refused before it is decoded.
const MAX_METADATA_BYTES: usize = 4 << 20;

pub(super) async fn join(cx: Cx, request: JoinGroupRequest) -> JoinGroupResponse {
    let refused = |error_code, member_id| {
        JoinGroupResponse::default()
            .with_error_code(error_code)
            .with_generation_id(-1)
            .with_protocol_name((cx.version < 7).then(|| text("")))
            .with_member_id(member_id)
    };
    match try_join(&cx, &request).await {
        Ok(Answer::Joined(joined)) => joined_response(joined),
        Ok(Answer::MemberIdRequired(id)) => refused(Code::MemberIdRequired.code(), text(id)),
        Ok(_) => refused(mismatch().code(), request.member_id),
        Err(refusal) => {
            if refusal.code == Code::InvalidSessionTimeout {
                // The response has no field for the reason.
                tracing::info!(
                    group = ?request.group_id.as_str(),
                    timeout_ms = request.session_timeout_ms,
                    "a Kafka consumer is refused: its session timeout must be from groupMinSessionTimeoutMs to groupMaxSessionTimeoutMs"
                );
            }
            refused(refusal.code(), request.member_id)
        }
    }
}

async fn try_join(cx: &Cx, request: &JoinGroupRequest) -> Result<Answer, Refusal> {
    if request.protocols.iter().map(|protocol| protocol.metadata.len()).sum::<usize>() > MAX_METADATA_BYTES {
        return Err(GroupError::GroupTooLarge.into());
    }
    let group = Group::find(cx, &request.group_id).await?;
    let identity = identity(&request.member_id, request.group_instance_id.as_ref())?;
    let of_consumer = request.protocols.iter().filter(|_| request.protocol_type.as_str() == PROTOCOL_TYPE);
    let subscriptions = of_consumer.filter_map(|protocol| Subscription::decode(&protocol.metadata).ok());
    let names: std::collections::BTreeSet<String> =
        subscriptions.flat_map(|subscription| subscription.topics).collect();
    let topics = if cx.broker().is_authorization_enabled() {
        let topics: Vec<String> =
            group.check_names(&names).await?.into_iter().map(|(_, topic)| topic.to_string()).collect();
        // An id that was handed out while the group had no topics proves nothing, so every join is checked.
        group.check_any_topic().await?;
        topics
    } else {
        // The lag of a group that has not committed is found through these.
        names.iter().filter_map(|name| cx.topic_name(name).ok()).map(|topic| topic.to_string()).collect()
    };
    if identity.member_id.is_empty() {
        group.check_not_share_group(Code::InconsistentGroupProtocol).await?;
    }
    let protocol = |protocol: &JoinGroupRequestProtocol| {
        Ok(Protocol { name: owned(&protocol.name)?, metadata: Bytes::copy_from_slice(&protocol.metadata) })
    };
    let session_timeout_ms = u32::try_from(request.session_timeout_ms).unwrap_or(0);
    let prefix = identity.instance_id.as_deref().unwrap_or(cx.client_id.as_str());
    let join = Join {
        new_member_id: format!("{prefix:.200}-{}", random::uuid()),
        identity,
        client: client_info(cx)?,
        session_timeout_ms,
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).unwrap_or(session_timeout_ms),
        protocol_type: owned(&request.protocol_type)?,
        protocols: request.protocols.iter().map(protocol).collect::<Result<_, Refusal>>()?,
        topics,
        can_repeat: cx.version >= 4,
        can_skip_assignment: cx.version >= 9,
    };
    group.ask_with_topics(Call::Join(join)).await
}

fn joined_response(joined: Joined) -> JoinGroupResponse {
    let member = |(identity, metadata): (Identity, Bytes)| {
        JoinGroupResponseMember::default()
            .with_member_id(text(identity.member_id))
            .with_group_instance_id(identity.instance_id.map(text))
            .with_metadata(metadata)
    };
    JoinGroupResponse::default()
        .with_generation_id(joined.generation)
        .with_protocol_type(Some(text(joined.protocol_type)))
        .with_protocol_name(Some(text(joined.protocol)))
        .with_leader(text(joined.leader))
        .with_skip_assignment(joined.skips_assignment)
        .with_member_id(text(joined.member_id))
        .with_members(joined.members.into_iter().map(member).collect())
}

pub(super) async fn sync(cx: Cx, request: SyncGroupRequest) -> SyncGroupResponse {
    let answer = async {
        let identity = identity(&request.member_id, request.group_instance_id.as_ref())?;
        let mut sync = SyncGroup {
            member: Membership { identity, generation: request.generation_id },
            protocol_type: request.protocol_type.as_ref().map(owned).transpose()?,
            protocol: request.protocol_name.as_ref().map(owned).transpose()?,
            assignments: Default::default(),
        };
        for given in &request.assignments {
            sync.assignments.insert(owned(&given.member_id)?, Bytes::copy_from_slice(&given.assignment));
        }
        Group::find(&cx, &request.group_id).await?.ask(Call::Sync(sync)).await
    };
    match answer.await {
        Ok(Answer::Synced { protocol_type, protocol, assignment }) => SyncGroupResponse::default()
            .with_protocol_type(Some(text(protocol_type)))
            .with_protocol_name(Some(text(protocol)))
            .with_assignment(assignment),
        other => SyncGroupResponse::default().with_error_code(other.err().unwrap_or_else(mismatch).code()),
    }
}

pub(super) async fn heartbeat(cx: Cx, request: HeartbeatRequest) -> HeartbeatResponse {
    // kafka-go sends this version, and looks for a new coordinator only when a heartbeat fails.
    if cx.version == 0 {
        cx.broker().lifecycle().note_polling_client();
    }
    let answer = async {
        let identity = identity(&request.member_id, request.group_instance_id.as_ref())?;
        let member = Membership { identity, generation: request.generation_id };
        let group = Group::find(&cx, &request.group_id).await?;
        let answer = group.ask_with_topics(Call::Heartbeat(member)).await;
        answer.inspect(|_| group.tenure.view().lag.note_member(group.id, &cx.client.namespace))
    };
    HeartbeatResponse::default().with_error_code(error_code(&answer.await))
}

pub(super) async fn leave(cx: Cx, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let results = match try_leave(&cx, &request).await {
        Ok(results) => results,
        Err(refusal) => return LeaveGroupResponse::default().with_error_code(refusal.code()),
    };
    if cx.version < 3 {
        return LeaveGroupResponse::default().with_error_code(results.first().copied().unwrap_or(0));
    }
    let members = request.members.into_iter().zip(results).map(|(member, error_code)| {
        MemberResponse::default()
            .with_member_id(member.member_id)
            .with_group_instance_id(member.group_instance_id)
            .with_error_code(error_code)
    });
    LeaveGroupResponse::default().with_members(members.collect())
}

/// Returns the error code of each member.
async fn try_leave(cx: &Cx, request: &LeaveGroupRequest) -> Result<Vec<i16>, Refusal> {
    if request.members.len() > MAX_LEAVING {
        return Err(Refusal::new(Code::InvalidRequest, "too many members"));
    }
    let leaving: Vec<Identity> = if cx.version < 3 {
        vec![identity(&request.member_id, None)?]
    } else {
        let named = request.members.iter().map(|member| identity(&member.member_id, member.group_instance_id.as_ref()));
        named.collect::<Result<_, _>>()?
    };
    let group = Group::find(cx, &request.group_id).await?;
    // Unlike a member id, an instance id is easy to guess.
    if leaving.iter().any(|identity| identity.member_id.is_empty()) {
        group.check_any_topic().await?;
    }
    let Answer::Each(results) = group.ask(Call::Leave(leaving)).await? else { return Err(mismatch()) };
    Ok(results.into_iter().map(|result| result.err().map_or(0, |error| code(error).code())).collect())
}
