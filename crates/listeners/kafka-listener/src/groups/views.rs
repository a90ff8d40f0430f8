//! Lists, describes and resets the groups that this broker coordinates, for operators.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use authorization::Permission;
use broker::api::{NamespaceName, Resource, TopicName};
use kafka_groups::consumer_protocol::decode_assignment;
use kafka_groups::{
    Answer, Call, ClientInfo, Commit, Description, Identity, Membership, Offset, Partition, Resolved, partition_of,
};
use network::Question;
use policies::acls::{Kind, Operation};
use runtime::TaskKind;
use runtime::clock::since_start;
use serde_json::{Value, json};
use tracing::debug;

use super::lag::{EMPTY, Selection, TopicLag, measure};
use super::{Group, Tenure, ask, mismatch, offsets_topic, progress, to_group};
use crate::{Code, Cx, Refusal, Shared};

/// How often scrapes look for coordinators that do not run.
const RESUME_INTERVAL: Duration = Duration::from_secs(30);

/// Starts this broker's coordinators in the background. After a restart, a group whose consumers are gone would
/// otherwise have no metrics, and it is the one that needs an alert.
pub(crate) fn resume_for_metrics(shared: &Arc<Shared>) {
    let (mut due, now) = (shared.areas.groups.next_resume.lock(), since_start());
    if *due <= now {
        *due = now + RESUME_INTERVAL;
        let own = Arc::clone(shared);
        shared.broker.spawn(TaskKind::Job("Kafka group coordinators"), move || async move {
            if let Err(refusal) = own_coordinators(&own).await {
                debug!(error = refusal.message, "cannot start the coordinators of Kafka groups for their metrics");
            }
        });
    }
}

/// Returns a row for each group and topic, with the largest lag first. With `recent`, the rows of whole topics come from
/// the measurement in the background, which all callers share.
pub(crate) async fn list(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let topic = question.optional_topic("topic")?;
    let selection = Selection {
        group: None,
        topic: topic.as_ref().map(|topic| topic.partitioned_topic().to_string()),
        partition: topic.and_then(|topic| topic.partition_index()).map(|index| index as i32),
        text: question.text("filter").unwrap_or_default().to_lowercase(),
    };
    let (limit, mut rows) = (question.limit()?, Vec::new());
    let may_be_recent = question.text("recent") == Some("true") && selection.partition.is_none();
    let tenures = own_coordinators(shared).await?;
    // They measure at the same time.
    tenures.iter().filter(|_| may_be_recent).for_each(|tenure| tenure.view().lag.request());
    for tenure in tenures {
        let viewer = Cx::of_operator(shared, question, &tenure.log().namespace());
        let measured = match may_be_recent {
            true => tenure.view().lag.recent(&selection, &viewer).await,
            false => measure(shared, &tenure, selection.clone(), Some(&viewer)).await,
        };
        match measured {
            // It has moved, or has gone with its tenant.
            Err(refusal) if refusal.code == Code::NotCoordinator => {}
            measured => rows.extend(measured?),
        }
        rows.sort_by_key(|row| Reverse(row.lag));
        rows.truncate(limit + 1);
    }
    Ok(json!(rows))
}

/// Returns the members and the partitions of a group. It has no member ids, because they stand for permissions.
pub(crate) async fn describe(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let Some((_, tenure, topics)) = find(shared, question).await? else { return Ok(Value::Null) };
    let request = to_group(&topics[0].group, Call::Describe, Resolved::default());
    let Answer::Description(description) = ask(&tenure, request).await? else { return Err(mismatch()) };
    let member = |identity: Identity, client: ClientInfo, assigned: BTreeMap<String, BTreeSet<i32>>| {
        // A classic member names a topic as its client does, with or without the namespace.
        let full = |name: &str| topics.iter().find(|row| row.topic == name || row.topic.ends_with(&format!("/{name}")));
        let assigned = BTreeMap::from_iter(assigned.iter().filter_map(|(name, all)| Some((&full(name)?.topic, all))));
        let host = client.host.trim_start_matches('/');
        json!({ "clientId": client.id, "host": host, "instanceId": identity.instance_id, "partitions": assigned })
    };
    let mut shown = Vec::new();
    let (state, protocol) = match description {
        Description::Classic { state, members, .. } => {
            for one in members {
                shown.push(member(
                    one.identity,
                    one.client,
                    decode_assignment(&one.assignment).unwrap_or_default().partitions,
                ));
            }
            (state, "classic")
        }
        Description::Consumer { state, members, .. } => {
            for one in members {
                let of =
                    |id| one.assigned.range((id, 0)..=(id, i32::MAX)).map(|(_, index)| *index).collect::<BTreeSet<_>>();
                let assigned = one.topics.iter().map(|topic| (topic.full_name.clone(), of(topic.id))).collect();
                shown.push(member(one.identity, one.client, assigned));
            }
            (state, "consumer")
        }
    };
    let coordinator = &shared.broker.config().broker_id;
    Ok(json!({ "state": state, "protocol": protocol, "coordinator": coordinator, "members": shown, "topics": topics }))
}

/// Sets the offsets of a group without members on one topic or partition, and returns them once they are durable.
pub(crate) async fn reset(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let (name, time_ms) = (question.topic("topic")?, question.number::<u64>("time")?);
    let invalid = || Question::invalid("to", "`earliest`, `latest` or an offset, or else `time` must replace it");
    let wanted = match (question.text("to"), time_ms) {
        (Some("earliest"), None) => 0,
        (Some("latest"), None) | (None, Some(_)) => u64::MAX,
        (Some(offset), None) => offset.parse().map_err(|_| invalid())?,
        (Some(_), Some(_)) | (None, None) => return Err(invalid().into()),
    };
    let Some((cx, tenure, rows)) = find(shared, question).await? else { return Ok(Value::Null) };
    let (id, log, whole) = (rows[0].group.as_str(), tenure.log().clone(), name.partitioned_topic());
    // As for a client, a permission on a topic reaches only the groups of the default tenant and of the topic's own.
    if ![whole.tenant(), shared.settings.metadata_namespace.tenant()].contains(&log.tenant()) {
        cx.authorize(Permission::TenantAdmin, Resource::Tenant(log.tenant()), Code::GroupAuthorizationFailed).await?;
    }
    let group = Group { admission: cx.admit(Operation::Read, Kind::Group, id).await?, cx: &cx, id, log, tenure };
    group.check_topic(&whole).await?;
    group.check_any_topic().await?;
    if rows[0].state != EMPTY {
        let why = "the group has members, which would overwrite the offsets: stop its consumers first";
        return Err(Refusal::new(Code::NonEmptyGroup, why));
    }
    let topic = shared.current_topic(&whole).await?;
    let only = question.number::<i32>("partition")?.or(name.partition_index().map(|index| index as i32));
    let mut offsets = Vec::new();
    for index in only.map_or(0..=topic.partitions as i32 - 1, |index| index..=index) {
        let log = progress::ask(shared, &topic.partition(index)?, &BTreeSet::new(), time_ms).await?;
        let offset = log.at_time.unwrap_or(wanted.max(log.start).min(log.end)) as i64;
        let offset = Offset { offset, leader_epoch: -1, topic_id: topic.id.as_u128(), ..Offset::default() };
        offsets.push((Partition { topic: whole.to_string(), index }, offset));
    }
    let shown = Vec::from_iter(offsets.iter().map(|(at, to)| json!({ "partition": at.index, "offset": to.offset })));
    let member = Membership { generation: -1, ..Membership::default() };
    group.ask(Call::Commit(Commit { member, offsets, ..Commit::default() })).await?;
    Ok(json!(shown))
}

/// Returns the named group if this broker coordinates it and the operator may see one of its topics.
async fn find(shared: &Arc<Shared>, question: &Question) -> Result<Option<(Cx, Tenure, Vec<TopicLag>)>, Refusal> {
    let (id, viewer) = (question.required("group")?, Cx::of_operator_in_tenant(shared, question)?);
    let stored = stored_logs(shared, &viewer.client.metadata_namespace).await?;
    let Some(topic) = stored.first().map(TopicName::partitioned_topic) else { return Ok(None) };
    let log = topic.partition(partition_of(id, shared.internal_partitions(&topic).await?.unwrap_or(1)));
    if !stored.contains(&log) || !shared.broker.lookup(&log).await?.local {
        return Ok(None);
    }
    let tenure = shared.areas.groups.coordinator(shared, &log);
    let selection = Selection { group: Some(id.to_owned()), ..Selection::default() };
    let rows = measure(shared, &tenure, selection, Some(&viewer)).await?;
    Ok((!rows.is_empty()).then_some((viewer, tenure, rows)))
}

/// Returns the coordinators of the stored logs that this broker owns, and starts those that do not run.
async fn own_coordinators(shared: &Arc<Shared>) -> Result<Vec<Tenure>, Refusal> {
    let mut own = Vec::new();
    for namespace in shared.metadata_namespaces().await? {
        for log in stored_logs(shared, &namespace).await? {
            // The error would name a tenant that the operator may not know.
            if shared.broker.lookup(&log).await.map_err(super::unavailable)?.local {
                own.push(shared.areas.groups.coordinator(shared, &log));
            }
        }
    }
    Ok(own)
}

/// Returns the partitions of a namespace's offsets topic that exist.
pub(super) async fn stored_logs(shared: &Shared, namespace: &NamespaceName) -> Result<Vec<TopicName>, Refusal> {
    let topic = offsets_topic(namespace)?;
    let mut logs = shared.broker.stored_topics(namespace).await.map_err(super::unavailable)?;
    logs.retain(|name| name.is_partition() && name.partitioned_topic() == topic);
    Ok(logs)
}
