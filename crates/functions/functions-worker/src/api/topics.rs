//! What the worker does to the topics of a function when that is created or deleted.

use std::time::Duration;

use authorization::{Access, Permission, PolicyName};
use broker::api::{Resource, is_system};
use function_model::proto::{FunctionDetails, ProcessingGuarantees, SourceSpec, SubscriptionPosition};
use http_client::{Method, StatusCode};
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::encode_form;
use serde_json::{Value, json};

use crate::http::{Body, topic_path};
use crate::member::Member;
use crate::refusal::Refusal;
use crate::rights;
use crate::routes::Call;

fn subscription_path(topic: &TopicName, details: &FunctionDetails) -> String {
    topic_path(topic, &format!("/subscription/{}", http_client::escaped(&encode_form(&details.subscription()))))
}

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
        if let Err(refusal) = create_subscription(member, &topic, details, position).await
            && !refusal.is_missing()
        {
            outcome = Err(Refusal::new(refusal.status, format!("Cannot subscribe to {topic}: {}", refusal.reason)));
        }
    }
    outcome
}

/// Creates the function's subscription on a topic, unless it exists.
pub(crate) async fn create_subscription(
    member: &Member,
    topic: &TopicName,
    details: &FunctionDetails,
    position: SubscriptionPosition,
) -> Result<(), Refusal> {
    let start = match position {
        SubscriptionPosition::Earliest => from_earliest(),
        SubscriptionPosition::Latest => Body::default(),
    };
    member.worker.create(&subscription_path(topic, details), start).await
}

/// The body of a request for a subscription that starts at the first message.
pub(crate) fn from_earliest() -> Body {
    Body::json(json!({"ledgerId": -1, "entryId": -1}))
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
            match member.worker.admin(Method::DELETE, &subscription_path(&topic, details), Body::default()).await {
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
