//! The coordinator's requests: heartbeats, and describing, listing and deleting groups.
//!
//! A share group is coordinated by the broker that would coordinate a consumer group of the same name. After a change of
//! coordinator the members join again, which does not affect their locks.

use std::collections::BTreeSet;
use std::time::Duration;

use authorization::{Permission, TopicOperation};
use broker::api::{Charge, NamespaceName, Purpose, Resource, TopicName};
use kafka_groups::Listing;
use kafka_protocol::messages::{
    ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    share_group_describe_response as described, share_group_heartbeat_response as assigned,
};
use parking_lot::Mutex;
use policies::acls::{Kind, Operation};
use runtime::clock::session_time;
use runtime::{HashMap, HashSet};

use super::config::GroupConfig;
use super::membership::{AssignedTopic, HeartbeatError, JOIN_EPOCH, LEAVE_EPOCH, Membership, Profile};
use super::{MAX_TOPICS, check_id, stored_topics, subscriptions};
use crate::context::{CONSUME, DESCRIBE};
use crate::groups::{Tenure, authorized_operations, check_group_id};
use crate::rights::Admission;
use crate::{Code, Cx, Refusal, text};

/// The estimated memory of a group, and of each topic or role that it remembers.
const GROUP_BYTES: usize = 1024;
const TOPIC_BYTES: usize = 256;

/// The most roles that a group remembers.
const MAX_ROLES: usize = 100;

/// The groups that this broker coordinates, by metadata namespace and id.
#[derive(Default)]
pub(super) struct Directory(Mutex<HashMap<NamespaceName, HashMap<String, Group>>>);

struct Group {
    membership: Membership,
    /// The topics that members have been assigned, now or earlier.
    topics: BTreeSet<TopicName>,
    /// The roles of the members that have had a topic, now or earlier.
    roles: BTreeSet<String>,
    tenure: Tenure,
    memory: Charge,
}

/// What the requests of admin clients need to know about a group.
#[derive(Default)]
pub(super) struct FoundGroup {
    /// This coordinator has seen a member of the group, or has changed its offsets.
    is_in_memory: bool,
    has_members: bool,
    pub(super) topics: BTreeSet<TopicName>,
}

impl Directory {
    /// Runs `work` on a group, after removing its expired members.
    fn with<T>(&self, cx: &Cx, id: &str, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let mut namespaces = self.0.lock();
        let group = namespaces.get_mut(&cx.client.metadata_namespace)?.get_mut(id)?;
        group.membership.expire(session_time());
        let result = group.tenure.is_current().then(|| work(group));
        group.charge();
        result
    }

    /// Makes sure that the group exists, and that its tenant has room for `bytes` more. Groups without members are
    /// forgotten to make room.
    fn reserve(&self, cx: &Cx, id: &str, tenure: Tenure, bytes: usize) -> Result<(), Refusal> {
        let mut namespaces = self.0.lock();
        let groups = namespaces.entry(cx.client.metadata_namespace.clone()).or_default();
        let account = cx.broker().memory().account(cx.client.metadata_namespace.tenant(), Purpose::Coordination);
        let is_full = || account.room() < GROUP_BYTES + bytes;
        let is_crowded = is_full();
        groups.retain(|_, group| {
            group.membership.expire(session_time());
            group.charge();
            group.tenure.is_current() && !(is_crowded && group.membership.members.is_empty())
        });
        if is_full() {
            return Err(Refusal::new(Code::CoordinatorNotAvailable, "the memory for share groups is used up"));
        }
        let membership = Membership::new(cx.shared.settings.share_groups.max_members);
        let memory = account.empty_charge();
        let group = Group { membership, topics: BTreeSet::new(), roles: BTreeSet::new(), tenure, memory };
        groups.entry(id.to_owned()).or_insert(group);
        Ok(())
    }

    pub(super) fn forget_ended(&self, namespace: &NamespaceName) {
        let mut namespaces = self.0.lock();
        let Some(groups) = namespaces.get_mut(namespace) else { return };
        groups.retain(|_, group| group.tenure.is_current());
        if groups.is_empty() {
            namespaces.remove(namespace);
        }
    }
}

impl Group {
    fn charge(&mut self) {
        let members: usize = self.membership.members.values().map(|member| member.profile.bytes()).sum();
        let bytes = GROUP_BYTES + members + TOPIC_BYTES * (self.topics.len() + self.roles.len());
        if bytes != self.memory.amount() {
            self.memory.force_resize(bytes);
        }
    }
}

impl FoundGroup {
    /// Fails if the group has members. A new coordinator learns of them only from their next heartbeats, so it lets the
    /// client try again until those are overdue.
    pub(super) async fn check_empty(&self, cx: &Cx, id: &str, tenure: &Tenure) -> Result<(), Refusal> {
        if self.has_members {
            return Err(Refusal::new(Code::NonEmptyGroup, "the group has members"));
        }
        if !self.is_in_memory && tenure.view().age() < 2 * heartbeat_interval(&GroupConfig::read(cx, id).await?) {
            return Err(Refusal::new(Code::CoordinatorLoadInProgress, "the coordinator waits for the group's members"));
        }
        Ok(())
    }
}

fn heartbeat_interval(config: &GroupConfig) -> Duration {
    config.heartbeat_interval.min(config.session_timeout / 2).max(Duration::from_millis(100))
}

fn state(has_members: bool) -> &'static str {
    if has_members { "Stable" } else { "Empty" }
}

/// Returns a group that this broker coordinates, if it has had members here or has stored topics.
pub(super) async fn find(cx: &Cx, id: &str) -> Result<Option<FoundGroup>, Refusal> {
    let stored = stored_topics::read(cx, id).await.map_err(retriable)?;
    let known = directory(cx).with(cx, id, |group| FoundGroup {
        is_in_memory: true,
        has_members: !group.membership.members.is_empty(),
        topics: group.topics.clone(),
    });
    let mut found = known.or_else(|| (!stored.is_empty()).then(FoundGroup::default));
    found.iter_mut().for_each(|group| group.topics.extend(stored.iter().map(|topic| topic.name.clone())));
    Ok(found)
}

/// Returns whether a share group has this id. This broker must coordinate the id.
pub(crate) async fn exists(cx: &Cx, id: &str) -> Result<bool, Refusal> {
    Ok(check_id("group", id).is_ok() && find(cx, id).await?.is_some())
}

/// Changes the topics that the coordinator has in memory, and makes it know the group.
pub(super) fn change_topics(
    cx: &Cx,
    id: &str,
    tenure: &Tenure,
    change: impl FnOnce(&mut BTreeSet<TopicName>),
) -> Result<(), Refusal> {
    directory(cx).reserve(cx, id, tenure.clone(), TOPIC_BYTES)?;
    directory(cx).with(cx, id, |group| change(&mut group.topics));
    Ok(())
}

fn directory(cx: &Cx) -> &Directory {
    &cx.shared.areas.share_groups.groups
}

/// Succeeds if the client may name the group, this broker coordinates it, and it is not a consumer group.
pub(super) async fn coordinate(cx: &Cx, id: &str, operation: Operation) -> Result<Tenure, Refusal> {
    check_id("group", id)?;
    check_group_id(cx, id, operation).await?;
    cx.shared.areas.groups.coordinate_share_group(&cx.shared, &cx.client.metadata_namespace, id).await
}

/// Gives a passing failure the code that clients retry in requests to a coordinator.
pub(super) fn retriable(refusal: Refusal) -> Refusal {
    refusal.retried_as(Code::CoordinatorLoadInProgress)
}

pub(super) fn not_found() -> Refusal {
    Refusal::new(Code::GroupIdNotFound, "there is no share group with this id")
}

pub(super) async fn heartbeat(cx: Cx, request: ShareGroupHeartbeatRequest) -> ShareGroupHeartbeatResponse {
    let response = beat(&cx, &request).await.map_err(retriable).unwrap_or_else(|refusal| {
        let response = ShareGroupHeartbeatResponse::default().with_assignment(None);
        response.with_error_code(refusal.code()).with_error_message(refusal.text())
    });
    response.with_member_id(Some(request.member_id))
}

async fn beat(cx: &Cx, request: &ShareGroupHeartbeatRequest) -> Result<ShareGroupHeartbeatResponse, Refusal> {
    let (id, member, epoch) = (request.group_id.as_str(), request.member_id.as_str(), request.member_epoch);
    check_id("member", member)?;
    let tenure = coordinate(cx, id, Operation::Read).await?;
    check_not_foreign(cx, id).await?;
    let response = ShareGroupHeartbeatResponse::default().with_assignment(None);
    if epoch == LEAVE_EPOCH {
        directory(cx).with(cx, id, |group| group.membership.leave(member)).ok_or(HeartbeatError::UnknownMember)??;
        return Ok(response.with_member_epoch(LEAVE_EPOCH));
    }
    let known =
        directory(cx).with(cx, id, |group| Some(group.membership.members.get(member)?.profile.clone())).flatten();
    if known.is_none() && epoch != JOIN_EPOCH {
        return Err(HeartbeatError::UnknownMember.into());
    }
    let known_bytes = known.as_ref().map_or(0, Profile::bytes);
    let profile = profile_of(cx, request, known.unwrap_or_default()).await?;
    let topics = Vec::from_iter(profile.assignment.iter().map(|topic| topic.full_name.clone()));
    let role = cx.client.caller.role().filter(|_| !topics.is_empty());
    let config = GroupConfig::read(cx, id).await?;
    let topic = |one: &AssignedTopic| {
        assigned::TopicPartitions::default().with_topic_id(one.id).with_partitions((0..one.partitions as i32).collect())
    };
    let assignment =
        assigned::Assignment::default().with_topic_partitions(profile.assignment.iter().map(topic).collect());
    if profile.bytes() > known_bytes {
        directory(cx).reserve(cx, id, tenure, profile.bytes() - known_bytes)?;
    }
    let beat = directory(cx).with(cx, id, |group| {
        let beat = group.membership.heartbeat(member, epoch, profile, session_time() + config.session_timeout)?;
        group.topics.extend(topics.into_iter().take(MAX_TOPICS.saturating_sub(group.topics.len())));
        group.roles.extend(role.filter(|_| group.roles.len() < MAX_ROLES).map(str::to_owned));
        Ok::<_, HeartbeatError>(beat)
    });
    let beat = beat.ok_or_else(|| Refusal::new(Code::NotCoordinator, "the coordinator has changed"))??;
    let interval = heartbeat_interval(&config);
    Ok(response
        .with_member_epoch(beat.epoch)
        .with_heartbeat_interval_ms(i32::try_from(interval.as_millis()).unwrap_or(i32::MAX))
        .with_assignment(beat.is_assignment_new.then_some(assignment)))
}

/// Keeps a role out of the group of another team. It fails if the role may consume none of the group's topics, although
/// this coordinator has seen the group use one, and has never had the role as a member.
///
/// So neither a stored topic nor a deleted one counts against a role, which may only have lost its grant there.
pub(super) async fn check_not_foreign(cx: &Cx, id: &str) -> Result<(), Refusal> {
    let is_former_member = |group: &Group| cx.client.caller.role().is_some_and(|role| group.roles.contains(role));
    let used = directory(cx).with(cx, id, |group| (!is_former_member(group)).then(|| group.topics.clone()));
    let Some(used) = used.flatten() else { return Ok(()) };
    if cx.admit(Operation::Read, Kind::Group, id).await? == Admission::Explicit {
        return Ok(());
    }
    let mut verdict = Ok(());
    for topic in find(cx, id).await?.unwrap_or_default().topics {
        if cx.may(CONSUME, Resource::Subscription(&topic, id)).await? {
            return Ok(());
        }
        if verdict.is_ok() && used.contains(&topic) && cx.broker().topic_exists(&topic).await? {
            let message = "the role may consume none of the group's topics; an admin can delete its offsets there";
            verdict = Err(Refusal::new(Code::GroupAuthorizationFailed, message));
        }
    }
    verdict
}

/// Applies what a heartbeat changes to a member's profile, and looks up its topics.
async fn profile_of(cx: &Cx, request: &ShareGroupHeartbeatRequest, known: Profile) -> Result<Profile, Refusal> {
    let invalid = |why: String| Err(Refusal::new(Code::InvalidRequest, why));
    let subscribed: BTreeSet<&str> = match &request.subscribed_topic_names {
        Some(names) if names.len() > MAX_TOPICS => {
            return invalid(format!("a member may have at most {MAX_TOPICS} topics"));
        }
        Some(names) => names.iter().map(|name| name.as_str()).collect(),
        None if request.member_epoch == JOIN_EPOCH => {
            return invalid("a member that joins must name its topics".to_owned());
        }
        None => known.subscribed.iter().map(String::as_str).collect(),
    };
    let mut assignment = Vec::new();
    for name in &subscribed {
        match cx.topic(name).await {
            Ok(topic) => {
                let subscription = Resource::Subscription(&topic.name, &request.group_id);
                cx.authorize(CONSUME, subscription, Code::TopicAuthorizationFailed).await?;
                assignment.push(AssignedTopic {
                    name: (*name).to_owned(),
                    full_name: topic.name.clone(),
                    id: topic.id,
                    partitions: topic.partitions,
                });
            }
            // The client learns of these from its requests for metadata.
            Err(Refusal { code: Code::UnknownTopicOrPartition | Code::InvalidTopicException, .. }) => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(Profile {
        client_id: cx.client_id.to_string(),
        client_host: format!("/{}", cx.client.address.ip()),
        subscribed: subscribed.into_iter().map(str::to_owned).collect(),
        rack: request.rack_id.as_ref().map(ToString::to_string).or(known.rack),
        assignment,
    })
}

impl From<HeartbeatError> for Refusal {
    fn from(error: HeartbeatError) -> Refusal {
        match error {
            HeartbeatError::UnknownMember => Refusal::new(Code::UnknownMemberId, "the group has no such member"),
            HeartbeatError::Fenced => Refusal::new(Code::FencedMemberEpoch, "the member was never given this epoch"),
            HeartbeatError::GroupFull { max_members } => {
                let message =
                    format!("a share group may have at most {max_members} members: raise group.share.max.size");
                Refusal::new(Code::GroupMaxSizeReached, message)
            }
        }
    }
}

/// Returns whether the client may see that a group exists: if it may describe one of its topics, or there are none.
async fn may_see(cx: &Cx, topics: &BTreeSet<TopicName>) -> Result<bool, Refusal> {
    for topic in topics {
        if cx.may(DESCRIBE, Resource::Topic(topic)).await.map_err(retriable)? {
            return Ok(true);
        }
    }
    Ok(topics.is_empty())
}

pub(super) async fn describe(cx: Cx, request: ShareGroupDescribeRequest) -> ShareGroupDescribeResponse {
    let (mut groups, mut seen) = (Vec::new(), HashSet::default());
    // With repeated ids a small request could ask for a huge response.
    for id in request.group_ids.into_iter().filter(|id| seen.insert(id.clone())) {
        let group = match describe_group(&cx, &id).await {
            Ok(group) => group.with_authorized_operations(
                authorized_operations(&cx, &id, request.include_authorized_operations).await,
            ),
            Err(refusal) => {
                described::DescribedGroup::default().with_error_code(refusal.code()).with_error_message(refusal.text())
            }
        };
        groups.push(group.with_group_id(id));
    }
    ShareGroupDescribeResponse::default().with_groups(groups)
}

async fn describe_group(cx: &Cx, id: &str) -> Result<described::DescribedGroup, Refusal> {
    coordinate(cx, id, Operation::Describe).await?;
    let view = |membership: &Membership| {
        let assigned = membership.members.values().flat_map(|member| &member.profile.assignment);
        (description(membership), BTreeSet::from_iter(assigned.map(|topic| topic.full_name.clone())))
    };
    let known = directory(cx).with(cx, id, |group| view(&group.membership));
    let (description, assigned) = known.unwrap_or_else(|| view(&Membership::new(0)));
    let mut is_allowed = may_see(cx, &find(cx, id).await?.ok_or_else(not_found)?.topics).await?;
    for topic in &assigned {
        is_allowed = is_allowed && cx.may(DESCRIBE, Resource::Topic(topic)).await.map_err(retriable)?;
    }
    let refusal =
        || Refusal::new(Code::TopicAuthorizationFailed, "the group has topics that the role may not describe");
    is_allowed.then_some(description).ok_or_else(refusal)
}

fn description(membership: &Membership) -> described::DescribedGroup {
    let name = |name: &String| kafka_protocol::messages::TopicName(text(name));
    let topic = |one: &AssignedTopic| {
        let topic = described::TopicPartitions::default().with_topic_id(one.id).with_topic_name(name(&one.name));
        topic.with_partitions((0..one.partitions as i32).collect())
    };
    let members = membership.members.iter().map(|(id, member)| {
        let Profile { client_id, client_host, rack, subscribed, assignment } = &member.profile;
        described::Member::default()
            .with_member_id(text(id))
            .with_member_epoch(member.epoch)
            .with_rack_id(rack.as_ref().map(text))
            .with_client_id(text(client_id))
            .with_client_host(text(client_host))
            .with_subscribed_topic_names(subscribed.iter().map(name).collect())
            .with_assignment(
                described::Assignment::default().with_topic_partitions(assignment.iter().map(topic).collect()),
            )
    });
    described::DescribedGroup::default()
        .with_group_state(text(state(!membership.members.is_empty())))
        .with_group_epoch(membership.epoch)
        .with_assignment_epoch(membership.epoch)
        .with_assignor_name(text("simple"))
        .with_members(members.collect())
}

/// Returns the share groups that this broker coordinates and the client may describe.
pub(crate) async fn list(cx: &Cx) -> Result<Vec<Listing>, Refusal> {
    let namespace = &cx.client.metadata_namespace;
    let mut ids =
        BTreeSet::from_iter(directory(cx).0.lock().get(namespace).into_iter().flat_map(HashMap::keys).cloned());
    for id in cx.groups_with_nodes().await.map_err(retriable)? {
        if !cx.group_node(&id).await.map_err(retriable)?.share_topics.is_empty() {
            ids.insert(id);
        }
    }
    let mut listings = Vec::new();
    for id in ids {
        match cx.shared.areas.groups.coordinate_share_group(&cx.shared, namespace, &id).await {
            Ok(_) => {}
            Err(Refusal { code: Code::NotCoordinator | Code::GroupIdNotFound, .. }) => continue,
            Err(refusal) => return Err(refusal),
        }
        if let Some(FoundGroup { has_members, topics, .. }) = find(cx, &id).await?
            && cx.admission(Operation::Describe, Kind::Group, &id).await?.is_some()
            && may_see(cx, &topics).await?
        {
            let state = state(has_members);
            listings.push(Listing { group: id, protocol_type: "share".to_owned(), state, kind: "share" });
        }
    }
    Ok(listings)
}

/// Deletes a share group without members, and its subscriptions.
pub(crate) async fn delete(cx: &Cx, id: &str) -> Result<(), Refusal> {
    let listed = stored_topics::read(cx, id).await.map_err(retriable)?.iter().map(|topic| topic.id).collect();
    let found = find(cx, id).await?.ok_or_else(not_found)?;
    for topic in &found.topics {
        let permission = Permission::Topic(TopicOperation::Unsubscribe);
        cx.authorize(permission, Resource::Subscription(topic, id), Code::GroupAuthorizationFailed)
            .await
            .map_err(retriable)?;
    }
    let tenure = coordinate(cx, id, Operation::Delete).await?;
    found.check_empty(cx, id, &tenure).await.map_err(retriable)?;
    subscriptions::delete(cx, id, &found.topics).await.map_err(retriable)?;
    stored_topics::remove(cx, id, &listed).await.map_err(retriable)?;
    if let Some(groups) = directory(cx).0.lock().get_mut(&cx.client.metadata_namespace) {
        groups.remove(id);
    }
    Ok(())
}
