//! ListGroups, DescribeGroups and DeleteGroups.

use futures_util::future::join_all;
use kafka_groups::{Answer, Call, ClassicMemberDescription, Description, GroupError, Listing, Request};
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, GroupId,
    ListGroupsRequest, ListGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use policies::acls::{Kind, Operation};
use runtime::HashSet;

use super::{Group, error_code, may_on_configs, mismatch};
use crate::rights::Admission;
use crate::{Code, Cx, Refusal, text};

/// Returns the bit set of the ACL operations that a client has on a group that it may describe. The smallest number
/// means that it has not asked.
pub(crate) async fn authorized_operations(cx: &Cx, id: &str, is_asked: bool) -> i32 {
    if !is_asked {
        return i32::MIN;
    }
    let may_alter = may_on_configs(cx, id, Operation::AlterConfigs).await.unwrap_or(false);
    let mut bits = i32::from(may_alter) << Operation::AlterConfigs as i32;
    for operation in [Operation::Read, Operation::Delete, Operation::Describe, Operation::DescribeConfigs] {
        bits |= i32::from(matches!(cx.admission(operation, Kind::Group, id).await, Ok(Some(_)))) << operation as i32;
    }
    bits
}

/// Removes repeated ids, with which a small request could ask for a huge response.
pub(super) fn distinct(mut ids: Vec<GroupId>) -> Vec<GroupId> {
    let mut seen = HashSet::default();
    ids.retain(|id| seen.insert(id.clone()));
    ids
}

pub(super) async fn list(cx: Cx, request: ListGroupsRequest) -> ListGroupsResponse {
    let listings = match list_groups(&cx).await {
        Ok(listings) => listings,
        // As in Kafka, a client without permissions sees no groups.
        Err(refusal) if refusal.code == Code::GroupAuthorizationFailed => Vec::new(),
        Err(refusal) => return ListGroupsResponse::default().with_error_code(refusal.code()),
    };
    let passes = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.trim().eq_ignore_ascii_case(value))
    };
    let is_wanted =
        |one: &Listing| passes(&request.states_filter, one.state) && passes(&request.types_filter, one.kind);
    let listed = listings.into_iter().filter(is_wanted).map(|one| {
        ListedGroup::default()
            .with_group_id(GroupId(text(one.group)))
            .with_protocol_type(text(one.protocol_type))
            .with_group_state(text(one.state))
            .with_group_type(text(one.kind))
    });
    ListGroupsResponse::default().with_groups(listed.collect())
}

/// Returns the groups of the partitions that exist and that this broker owns. Clients ask every broker.
async fn list_groups(cx: &Cx) -> Result<Vec<Listing>, Refusal> {
    cx.check_metadata_tenant(Code::GroupAuthorizationFailed).await?;
    let (namespace, groups) = (&cx.client.metadata_namespace, &cx.shared.areas.groups);
    let logs = super::views::stored_logs(&cx.shared, namespace).await?;
    let tenures: Vec<_> = logs.iter().map(|log| groups.coordinator(&cx.shared, log)).collect();
    let asked: Vec<_> = tenures.iter().map(|tenure| super::ask(tenure, Request::List)).collect();
    let answers = join_all(asked).await;

    let sees_all = cx.may_describe_cluster(namespace).await.map_err(super::retriable)?;
    let mut visible = crate::share_groups::list(cx).await?;
    for ((log, tenure), answer) in logs.into_iter().zip(tenures).zip(answers) {
        let listings = match answer {
            Ok(Answer::Groups(listings)) => listings,
            Err(GroupError::NotCoordinator) => continue,
            other => return Err(other.err().map_or_else(mismatch, Refusal::from)),
        };
        for listing in listings {
            let admission = cx.admission(Operation::Describe, Kind::Group, &listing.group).await?;
            let Some(admission) = sees_all.then_some(Admission::Explicit).or(admission) else { continue };
            let group = Group { cx, admission, id: &listing.group, log: log.clone(), tenure: tenure.clone() };
            match group.check_any_topic().await {
                Ok(()) => visible.push(listing),
                Err(refusal) if [Code::GroupAuthorizationFailed, Code::NotCoordinator].contains(&refusal.code) => {}
                Err(refusal) => return Err(refusal),
            }
        }
    }
    Ok(visible)
}

pub(super) async fn describe_group(cx: &Cx, id: &str) -> Result<Description, Refusal> {
    let group = Group::find_for(cx, id, Operation::Describe).await?;
    let Answer::Description(description) = group.ask(Call::Describe).await? else { return Err(mismatch()) };
    // The check comes second, so that it covers every member whose id the description reveals.
    group.check_any_topic().await?;
    Ok(description)
}

pub(super) async fn describe(cx: Cx, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
    let mut groups = Vec::new();
    for id in distinct(request.groups) {
        let operations = authorized_operations(&cx, &id, request.include_authorized_operations).await;
        let described = match describe_group(&cx, &id).await {
            Ok(Description::Classic { state, protocol_type, protocol, members }) => DescribedGroup::default()
                .with_group_state(text(state))
                .with_protocol_type(text(protocol_type))
                .with_protocol_data(text(protocol))
                .with_members(members.into_iter().map(describe_member).collect())
                .with_authorized_operations(operations),
            other => {
                let is_consumer = || GroupError::GroupIdNotFound("the group does not use the classic protocol").into();
                let refusal: Refusal = other.err().unwrap_or_else(is_consumer);
                let is_dead = refusal.code == Code::GroupIdNotFound;
                DescribedGroup::default()
                    .with_group_state(text(if is_dead { "Dead" } else { "" }))
                    .with_error_code(if is_dead && cx.version < 6 { 0 } else { refusal.code() })
                    .with_error_message(refusal.text().filter(|_| cx.version >= 6))
            }
        };
        groups.push(described.with_group_id(id));
    }
    DescribeGroupsResponse::default().with_groups(groups)
}

fn describe_member(member: ClassicMemberDescription) -> DescribedGroupMember {
    DescribedGroupMember::default()
        .with_member_id(text(member.identity.member_id))
        .with_group_instance_id(member.identity.instance_id.map(text))
        .with_client_id(text(member.client.id))
        .with_client_host(text(member.client.host))
        .with_member_metadata(member.metadata)
        .with_member_assignment(member.assignment)
}

pub(super) async fn delete(cx: Cx, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let mut results = Vec::new();
    for id in distinct(request.groups_names) {
        let audit = cx.audit_group("DeleteGroups", &id);
        let deleted = match delete_group(&cx, &id).await {
            Err(refusal) if refusal.code == Code::GroupIdNotFound => crate::share_groups::delete(&cx, &id).await,
            deleted => deleted,
        };
        results
            .push(DeletableGroupResult::default().with_error_code(error_code(&audit.end(deleted))).with_group_id(id));
    }
    DeleteGroupsResponse::default().with_results(results)
}

async fn delete_group(cx: &Cx, id: &str) -> Result<(), Refusal> {
    let group = Group::find_for(cx, id, Operation::Delete).await?;
    group.check_all_topics().await?;
    group.ask(Call::Delete).await.map(drop)
}
