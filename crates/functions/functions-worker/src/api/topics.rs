//! What the worker does to the topics of a function when that is created or deleted.

use std::time::Duration;

use authorization::{Access, Permission, PolicyName};
use broker::api::{Resource, is_system};
use function_model::proto::{
    FunctionDetails, ProcessingGuarantees, SourceSpec, SubscriptionPosition, SubscriptionType,
};
use http_client::{Method, StatusCode};
use pulsar_proto::TopicName;
use serde_json::{Value, json};

use crate::http::{Body, topic_path};
use crate::member::Member;
use crate::refusal::Refusal;
use crate::routes::Call;
use crate::{Worker, rights};

/// Returns the persistent topics that match the function's patterns now.
pub(crate) async fn matching_inputs(member: &Member, details: &FunctionDetails) -> Result<Vec<TopicName>, Refusal> {
    let scope = rights::scope(details, &Default::default())?;
    let mut names = Vec::new();
    for pattern in &scope.patterns {
        let namespace = rights::topic(pattern)?.namespace();
        if member.worker.find::<Value>(&format!("/admin/v2/namespaces/{namespace}")).await?.is_some() {
            names.extend(member.client.topics_of(namespace.as_str()).await.map_err(Refusal::failed)?);
        }
    }
    let topics = names.iter().filter_map(|name| rights::topic(name).ok());
    Ok(topics.filter(|topic| !is_system(topic) && scope.consumes(topic)).collect())
}

/// Returns the persistent topics that the function names as inputs, and those that match its patterns now.
async fn stored_inputs(member: &Member, details: &FunctionDetails) -> Result<Vec<TopicName>, Refusal> {
    let mut topics = matching_inputs(member, details).await?;
    let scope = rights::scope(details, &Default::default())?;
    let named = scope.consume.iter().filter_map(|name| rights::topic(name).ok());
    topics.extend(named.filter(|topic| topic.is_persistent() && !is_system(topic)));
    Ok(topics)
}

/// Creates the subscriptions, so that the function gets every message that is sent after `create` has returned. A topic
/// that does not exist and cannot be created is no failure.
pub(super) async fn subscribe(member: &Member, details: &FunctionDetails) -> Result<(), Refusal> {
    let position = details.source.as_ref().map_or(SubscriptionPosition::Latest, SourceSpec::subscription_position);
    let mut outcome = Ok(());
    for topic in stored_inputs(member, details).await? {
        if let Err(refusal) = member.worker.create_subscription(&topic, &details.subscription(), position).await
            && !refusal.is_missing()
        {
            outcome = Err(Refusal::new(refusal.status, format!("Cannot subscribe to {topic}: {}", refusal.reason)));
        }
    }
    outcome
}

/// Refuses what the classic clients of the instances cannot do with a scalable topic.
pub(super) async fn check_scalable(worker: &Worker, details: &FunctionDetails) -> Result<(), Refusal> {
    let scope = rights::scope(details, &Default::default())?;
    let names = scope.consume.iter().map(String::as_str).chain(details.output());
    if let Some(topic) = names.flat_map(rights::topic).find(TopicName::is_scalable) {
        return Err(Refusal::invalid(format!("Name the scalable topic {topic} as {}", topic.partitioned_topic())));
    }
    if details.source.as_ref().is_some_and(|source| source.subscription_type() == SubscriptionType::Failover) {
        for name in &scope.consume {
            if worker.scalable_subscriptions(&rights::topic(name)?).await?.is_some() {
                return Err(Refusal::invalid(format!(
                    "{name} is a scalable topic, which is ordered only by key: use retainKeyOrdering instead of \
                     retainOrdering or EFFECTIVELY_ONCE"
                )));
            }
        }
    }
    Ok(())
}

/// Deletes the subscriptions, unless the function asked to keep them.
pub(crate) async fn unsubscribe(member: &Member, details: &FunctionDetails) -> Result<(), Refusal> {
    if !details.source.as_ref().is_some_and(|source| source.cleanup_subscription) {
        return Ok(());
    }
    let mut outcome = Ok(());
    for topic in stored_inputs(member, details).await? {
        // The broker may not have noticed yet that the consumers are gone.
        for attempts_left in (0..25).rev() {
            match member.worker.delete_subscription(&topic, &details.subscription()).await {
                Err(refusal) if refusal.status == StatusCode::PRECONDITION_FAILED && attempts_left > 0 => {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                    continue;
                }
                Err(refusal) if !refusal.is_missing() => outcome = Err(refusal),
                _ => {}
            }
            break;
        }
    }
    outcome
}

/// Effectively once rests on the broker dropping repeated outputs, so it is refused unless that can be switched on.
pub(super) async fn deduplicate_output(call: &Call, details: &FunctionDetails) -> Result<(), Refusal> {
    let (Some(output), ProcessingGuarantees::EffectivelyOnce) = (details.output(), details.processing_guarantees())
    else {
        return Ok(());
    };
    let (worker, output) = (&call.worker, rights::topic(output)?);
    let explain = |refusal: Refusal| {
        Refusal::invalid(format!(
            "EFFECTIVELY_ONCE needs deduplication on {output}, which cannot be enabled: {}",
            refusal.reason
        ))
    };
    // A producer creates the topic as the namespace's policy says.
    let producer = worker.join().await?.client.producer(output.as_str(), Default::default()).await;
    if let Ok(producer) = producer {
        producer.close().await;
    }
    let path = topic_path(&output, "/deduplicationEnabled");
    if worker.admin_get::<Option<bool>>(&format!("{path}?applied=true")).await.is_ok_and(|is_on| is_on == Some(true)) {
        return Ok(());
    }
    let permission = Permission::TopicPolicy(PolicyName::Deduplication, Access::Write);
    worker.require(&call.caller, permission, Resource::Topic(&output)).await.map_err(explain)?;
    worker.admin(Method::POST, &path, Body::json(json!(true))).await.map(drop).map_err(explain)
}

/// Creates the topics in which a native source keeps its offsets, and has them compacted. The source creates them too,
/// and without compaction they only grow, so a failure is of no concern to the caller.
pub(super) async fn create_offsets(member: &Member, names: &[String]) {
    const COMPACTION_BYTES: u64 = 1 << 20;
    for topic in names.iter().filter_map(|name| rights::topic(name).ok()) {
        // The policies of a topic that exists are not the caller's to change.
        if member.worker.admin(Method::PUT, &topic_path(&topic, ""), Body::default()).await.is_ok() {
            let path = topic_path(&topic, "/compactionThreshold");
            let _ = member.worker.admin(Method::POST, &path, Body::json(json!(COMPACTION_BYTES))).await;
        }
    }
}
