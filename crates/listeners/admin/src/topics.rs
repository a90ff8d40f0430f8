//! Endpoints for persistent and non-persistent topics: listing, creation, deletion, partitions, properties and
//! statistics.

use std::collections::BTreeMap;

use authorization::{Access, Caller, NamespaceOperation as Of, Permission, PolicyName, TopicOperation as Do};
use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use broker::api::{
    Domain, PartitionedTopicMetadata, PropertyChanges, Resource, SHADOW_SOURCE, TopicName, TopicsMode,
    holds_broker_state, is_system,
};
use broker::stats::StatsDetail;
use broker::{BrokerError, BrokerErrorKind};
use serde::Deserialize;
use serde_json::Value;

use crate::path::{self, ServedTopic, Topic};
use crate::permission_checks::{Routes, get, post, put, require};
use crate::reply::{self, Answer, ForceQuery, OverrideError, Refusal};
use crate::request::{DeletionReason, Meant, QueryParams, flag};
use crate::scalable::classic::IsScalable;
use crate::{Admin, policies};

/// Routes below `/admin/v2/persistent` and `/admin/v2/non-persistent`.
pub(crate) fn routes() -> Routes {
    let (creation, deletion) = (Permission::Namespace(Of::CreateTopic), Permission::Namespace(Of::DeleteTopic));
    let (list_all, get_stats) = (Permission::Namespace(Of::GetTopics), Permission::Topic(Do::GetStats));
    let more_partitions = Permission::TopicPolicy(PolicyName::Partition, Access::Write);
    Routes::new()
        .route("/{tenant}/{namespace}", get(list_all, list))
        .route(
            "/{tenant}/{namespace}/partitioned",
            get(list_all, list_partitioned).put(creation, create).delete(deletion, remove),
        )
        .route(
            "/{tenant}/{namespace}/{topic}",
            get(Permission::Namespace(Of::GetBundle), list_bundle).put(creation, create).delete(deletion, remove),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/partitions",
            get(Permission::Topic(Do::GetMetadata), partitions)
                .put(creation, create_partitions)
                .post(more_partitions, update_partitions)
                .delete(deletion, remove_partitions),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/createMissedPartitions",
            post(Permission::Topic(Do::Lookup), create_missed_partitions),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/properties",
            get(Permission::Topic(Do::GetMetadata), properties)
                .put(Permission::Topic(Do::UpdateMetadata), set_properties)
                .delete(Permission::Topic(Do::DeleteMetadata), remove_property),
        )
        .route("/{tenant}/{namespace}/{topic}/stats", get(get_stats, stats))
        .route("/{tenant}/{namespace}/{topic}/partitioned-stats", get(get_stats, partitioned_stats))
        .route("/{tenant}/{namespace}/{topic}/partitioned-internalStats", get(get_stats, partitioned_internal_stats))
        .route("/{tenant}/{namespace}/{topic}/internalStats", get(get_stats, internal_stats))
        .route("/{tenant}/{namespace}/{topic}/unload", put(Permission::Topic(Do::Unload), unload))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListQuery {
    #[serde(default, deserialize_with = "flag")]
    include_system_topic: Option<bool>,
    /// Not in Pulsar.
    #[serde(default, deserialize_with = "flag")]
    include_segments: Option<bool>,
    /// A bundle range as `0xlow_0xhigh`. A range that is not a bundle matches no topics.
    bundle: Option<String>,
}

fn mode_of(domain: Domain) -> TopicsMode {
    match domain {
        Domain::Persistent | Domain::Scalable | Domain::Segment => TopicsMode::Persistent,
        Domain::NonPersistent => TopicsMode::NonPersistent,
    }
}

async fn list(
    State(admin): State<Admin>,
    Extension(domain): Extension<Domain>,
    Path((tenant, namespace)): Path<(String, String)>,
    QueryParams(query): QueryParams<ListQuery>,
) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    let system = query.include_system_topic.unwrap_or(false);
    let topics = admin.broker.topics(&name, mode_of(domain), system).await;
    let mut topics =
        topics.override_error(BrokerErrorKind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    if query.include_segments == Some(true) {
        let segments = admin.broker.scalable().segments_in(&name).await?;
        topics.extend(segments.iter().map(TopicName::to_string));
    }
    let Some(bundle) = query.bundle.filter(|bundle| !bundle.is_empty()) else { return reply::json(topics) };
    let mut inside = Vec::new();
    for name in topics {
        let topic =
            TopicName::parse(&name).map_err(|error| BrokerError::new(BrokerErrorKind::Unknown, error.to_string()))?;
        if admin.broker.bundle_of(&topic).await? == bundle {
            inside.push(name);
        }
    }
    reply::json(inside)
}

/// Lists the non-persistent topics of a bundle. The bundle takes the position in the path where other requests have a
/// topic name.
async fn list_bundle(
    admin: State<Admin>,
    Extension(domain): Extension<Domain>,
    Path((tenant, namespace, bundle)): Path<(String, String, String)>,
) -> Response {
    if domain == Domain::Persistent {
        return reply::wrong_method().await;
    }
    let query = ListQuery { include_system_topic: None, include_segments: None, bundle: Some(bundle) };
    list(admin, Extension(domain), Path((tenant, namespace)), QueryParams(query)).await.into_response()
}

async fn list_partitioned(
    State(admin): State<Admin>,
    Extension(domain): Extension<Domain>,
    Path((tenant, namespace)): Path<(String, String)>,
    QueryParams(query): QueryParams<ListQuery>,
) -> Answer {
    policies::of(&admin, &tenant, &namespace).await?;
    let mut names = admin.broker.partitioned_topics(domain, &path::namespace(&tenant, &namespace)?).await?;
    if query.include_system_topic != Some(true) {
        names.retain(|name| !TopicName::parse(name).is_ok_and(|topic| is_system(&topic)));
    }
    reply::json(names)
}

async fn create(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<CreateQuery>,
    body: Bytes,
) -> Answer {
    let properties = reply::body::<BTreeMap<String, String>>(&body)?.unwrap_or_default();
    check_new_properties(&admin, &topic, &properties)?;
    check_lone_partition(&admin, &topic).await?;
    // Pulsar responds with 409 when there are too many topics.
    let refusal = |error| Refusal::from(error).replace_status(StatusCode::TOO_MANY_REQUESTS, StatusCode::CONFLICT);
    if query.forward == Some(true) && properties.is_empty() {
        Box::pin(admin.broker.create_topic_at_owner(&topic)).await.map_err(refusal)?;
        return reply::no_content();
    }
    let has_properties = topic.is_persistent() && !properties.is_empty();
    // A partition may already have an empty node.
    if properties.contains_key(SHADOW_SOURCE) || has_properties && !topic.is_partition() {
        admin.broker.create_topic_with(&topic, properties).await.map_err(refusal)?;
        return reply::no_content();
    }
    admin.broker.create_topic(&topic).await.map_err(refusal)?;
    if has_properties {
        admin.broker.change_topic_properties(&topic, set(properties)).await?;
    }
    reply::no_content()
}

#[derive(Deserialize)]
struct CreateQuery {
    /// Asks the owner in place of a redirect, which the console cannot follow. Pulsar does not have it.
    #[serde(default, deserialize_with = "flag")]
    forward: Option<bool>,
}

/// Refuses a topic whose name looks like a partition, unless its partitioned topic has that partition.
async fn check_lone_partition(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    let Some(index) = topic.partition_index() else { return Ok(()) };
    let base = topic.partitioned_topic();
    match admin.broker.partitioned_metadata(&base).await? {
        Some(metadata) if index < metadata.partitions => Ok(()),
        Some(_) | None => {
            let reason = format!("Can't create topic {}: {} has no such partition", topic.as_str(), base.as_str());
            Err(Refusal::new(StatusCode::PRECONDITION_FAILED, reason))
        }
    }
}

/// Refuses reserved or too large properties of a new topic, and an invalid source of a shadow topic.
fn check_new_properties(
    admin: &Admin,
    topic: &TopicName,
    properties: &BTreeMap<String, String>,
) -> Result<(), Refusal> {
    broker::api::check_topic_properties(properties)?;
    if let Some(source) = properties.get(SHADOW_SOURCE) {
        check_shadows_enabled(admin)?;
        broker::api::parse_shadow_source(topic, source)?;
    }
    Ok(())
}

pub(crate) fn check_shadows_enabled(admin: &Admin) -> Result<(), Refusal> {
    if admin.broker.config().shadow_topics {
        return Ok(());
    }
    Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "Shadow topics are disabled: set enableShadowTopics=true"))
}

fn set(properties: BTreeMap<String, String>) -> PropertyChanges {
    properties.into_iter().map(|(key, value)| (key, Some(value))).collect()
}

/// Refuses non-persistent topics, which have no properties.
fn check_persistent(topic: &TopicName) -> Result<(), Refusal> {
    if topic.is_persistent() {
        return Ok(());
    }
    Err(Refusal::new(StatusCode::NOT_ACCEPTABLE, "Need to provide a persistent topic name"))
}

async fn properties(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    check_persistent(&topic)?;
    reply::json(admin.broker.topic_properties(&topic).await?)
}

async fn set_properties(State(admin): State<Admin>, Topic(topic): Topic, body: Bytes) -> Answer {
    check_persistent(&topic)?;
    let mut properties = reply::body::<BTreeMap<String, String>>(&body)?.unwrap_or_default();
    broker::api::check_topic_properties(&properties)?;
    // The same source is not written again, because another request may remove it meanwhile.
    if let Some(source) = properties.remove(SHADOW_SOURCE)
        && admin.broker.topic_properties(&topic).await?.get(SHADOW_SOURCE) != Some(&source)
    {
        let reason = format!("{SHADOW_SOURCE} cannot be set on an existing topic: use `topics create-shadow-topic`");
        return Err(Refusal::precondition(reason));
    }
    admin.broker.change_topic_properties(&topic, set(properties)).await?;
    reply::no_content()
}

#[derive(Deserialize)]
struct KeyQuery {
    key: Option<String>,
}

async fn remove_property(State(admin): State<Admin>, Topic(topic): Topic, Query(query): Query<KeyQuery>) -> Answer {
    check_persistent(&topic)?;
    let keys = query.key.into_iter().map(|key| (key, None)).collect();
    admin.broker.change_topic_properties(&topic, keys).await?;
    reply::no_content()
}

async fn remove(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    DeletionReason(reason): DeletionReason,
    Query(query): Query<ForceQuery>,
    Query(meant): Query<Meant>,
) -> Answer {
    crate::scalable::check_not_segment(&topic)?;
    let found = meant.topic(&admin, &topic).await?;
    check_may_delete(&admin, &topic, &query)?;
    if admin.broker.partitioned_metadata(&topic).await?.is_some() {
        let reason = format!(
            "{topic} is a partitioned topic, instead of calling delete topic, please call delete-partitioned-topic."
        );
        return Err(Refusal::new(StatusCode::CONFLICT, reason));
    }
    admin.broker.discard_topic_with(&found, meant.with(&topic).as_ref(), query.force(), reason).await?;
    reply::no_content()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartitionsQuery {
    check_allow_auto_creation: Option<bool>,
}

async fn partitions(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Query(query): Query<PartitionsQuery>,
) -> Answer {
    // A read-only role must not create the topic.
    if query.check_allow_auto_creation == Some(true) {
        require(&admin, &caller, Permission::Topic(Do::Lookup), Resource::Topic(&topic)).await?;
    }
    // Clients that look up over HTTP send this parameter.
    if query.check_allow_auto_creation.is_some() && admin.broker.scalable().is_migrated(&topic).await {
        return reply::json(PartitionedTopicMetadata::default());
    }
    // Check that the topic exists. This may create it automatically.
    let partitions = admin.broker.partitions(&topic, query.check_allow_auto_creation.unwrap_or(false)).await?;
    // A topic that has just been deleted must not pass for one without partitions.
    let found = admin.broker.partitioned_metadata(&topic).await?;
    reply::json(found.unwrap_or(PartitionedTopicMetadata { partitions, ..Default::default() }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CreatePartitionsQuery {
    #[serde(default, deserialize_with = "flag")]
    create_local_topic_only: Option<bool>,
}

/// The body is a plain partition count, or the full metadata, which has its own content type.
async fn create_partitions(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    Query(query): Query<CreatePartitionsQuery>,
    body: Bytes,
) -> Answer {
    let metadata = match reply::body::<Value>(&body)? {
        Some(metadata @ Value::Object(_)) => lenient_json::from_value(metadata).map_err(Refusal::malformed)?,
        Some(count) => {
            let count = lenient_json::from_value(count).map_err(Refusal::malformed)?;
            PartitionedTopicMetadata { partitions: partition_count(count), ..Default::default() }
        }
        None => PartitionedTopicMetadata::default(),
    };
    metadata.properties.iter().try_for_each(|properties| check_new_properties(&admin, &topic, properties))?;
    if topic.is_partition() {
        let reason = "Partitioned Topic Name should not contain '-partition-'";
        return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, reason));
    }
    let created = admin.broker.create_partitioned_topic(&topic, metadata).await;
    created.map_err(|error| {
        // For a partitioned topic, Pulsar responds with 412 when there are too many topics.
        with_code_for_count(error, StatusCode::NOT_ACCEPTABLE)
            .replace_status(StatusCode::TOO_MANY_REQUESTS, StatusCode::PRECONDITION_FAILED)
    })?;
    if query.create_local_topic_only != Some(true) {
        admin.broker.replication().copy_new_topic(&topic).await;
    }
    reply::no_content()
}

/// Converts a count to the nearest one that the broker can be asked for, and refuse.
fn partition_count(given: i64) -> u32 {
    u32::try_from(given.max(0)).unwrap_or(u32::MAX)
}

/// Maps an invalid partition count to `status`, because Pulsar's code for it differs between endpoints.
fn with_code_for_count(error: BrokerError, status: StatusCode) -> Refusal {
    match error.kind {
        BrokerErrorKind::InvalidArgument => Refusal::new(status, error.message),
        _ => error.into(),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UpdateQuery {
    #[serde(default, deserialize_with = "flag")]
    force: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    update_local_topic_only: Option<bool>,
}

async fn update_partitions(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    Query(query): Query<UpdateQuery>,
    body: Bytes,
) -> Answer {
    let count = partition_count(reply::body(&body)?.unwrap_or(0));
    let force = query.force.unwrap_or(false);
    let updated = admin.broker.update_partitions(&topic, count, force).await;
    updated.map_err(|error| with_code_for_count(error, StatusCode::UNPROCESSABLE_ENTITY))?;
    if query.update_local_topic_only != Some(true) {
        admin.broker.replication().update_remote_partitions(&topic, count, force).await?;
    }
    reply::no_content()
}

async fn create_missed_partitions(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    admin.broker.create_missed_partitions(&topic).await?;
    reply::no_content()
}

async fn remove_partitions(State(admin): State<Admin>, Topic(topic): Topic, Query(query): Query<ForceQuery>) -> Answer {
    let found = admin.broker.find().partitioned(&topic).await;
    if admin.broker.partitioned_metadata(&topic).await?.is_none() && admin.broker.topic_exists(&topic).await? {
        let reason = format!(
            "{topic} is a non-partitioned topic. Instead of calling delete-partitioned-topic please call delete."
        );
        return Err(Refusal::new(StatusCode::CONFLICT, reason));
    }
    let found = found?;
    check_may_delete(&admin, &topic, &query)?;
    admin.broker.delete_partitioned_topic(&found, query.force()).await?;
    reply::no_content()
}

/// The brokers' state is in use even while its topic has no producer or consumer.
fn check_may_delete(admin: &Admin, topic: &TopicName, query: &ForceQuery) -> Result<(), Refusal> {
    if holds_broker_state(topic, admin.broker.config()) && !query.force() {
        return Err(Refusal::precondition(format!("{topic} holds the brokers' state: use --force to discard that")));
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatsQuery {
    #[serde(default, deserialize_with = "flag")]
    per_partition: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    subscription_backlog_size: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    get_earliest_time_in_backlog: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    exclude_publishers: Option<bool>,
    #[serde(default, deserialize_with = "flag")]
    exclude_consumers: Option<bool>,
}

impl StatsQuery {
    /// The requested level of detail. Backlogs are always precise, so `getPreciseBacklog` is ignored.
    fn detail(&self) -> StatsDetail {
        StatsDetail {
            publishers: !self.exclude_publishers.unwrap_or(false),
            consumers: !self.exclude_consumers.unwrap_or(false),
            backlog_size: self.subscription_backlog_size.unwrap_or(true),
            earliest_time: self.get_earliest_time_in_backlog.unwrap_or(false),
        }
    }
}

async fn partitioned_stats(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<StatsQuery>,
) -> Answer {
    let per_partition = query.per_partition.unwrap_or(true);
    if is_scalable {
        let mut stats = admin.broker.scalable().classic_stats(&topic, query.detail()).await?;
        stats.partitions.retain(|_, _| per_partition);
        stats.metadata = admin.broker.partitioned_metadata(&topic).await?.unwrap_or_default();
        return reply::json(stats);
    }
    let stats = admin.broker.partitioned_stats(&topic, per_partition, query.detail()).await;
    reply::json(stats.override_error(BrokerErrorKind::TopicNotFound, StatusCode::NOT_FOUND, not_partitioned(&topic))?)
}

async fn partitioned_internal_stats(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    let stats = admin.broker.partitioned_internal_stats(&topic).await;
    reply::json(stats.override_error(BrokerErrorKind::TopicNotFound, StatusCode::NOT_FOUND, not_partitioned(&topic))?)
}

fn not_partitioned(topic: &TopicName) -> String {
    format!("Partitioned Topic {topic} not found")
}

async fn stats(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    ServedTopic(topic): ServedTopic,
    QueryParams(query): QueryParams<StatsQuery>,
) -> Answer {
    if is_scalable {
        return reply::json(admin.broker.scalable().classic_stats(&topic, query.detail()).await?.sum);
    }
    reply::json(admin.broker.topic_stats_with(&topic, query.detail()).await?)
}

#[derive(Deserialize)]
struct InternalQuery {
    /// Whether to include the metadata of each ledger.
    #[serde(default, deserialize_with = "flag")]
    metadata: Option<bool>,
    /// Whether to include the offset of the next message, from which brokers compute the lag of Kafka's groups.
    #[serde(default, deserialize_with = "flag", rename = "endOffset")]
    end_offset: Option<bool>,
}

async fn internal_stats(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    QueryParams(query): QueryParams<InternalQuery>,
) -> Answer {
    let mut stats = admin.broker.topic_internal_stats(&topic).await?;
    if query.metadata == Some(true) {
        admin.broker.add_ledger_metadata(&mut stats).await?;
    }
    if query.end_offset == Some(true) {
        let mut body = serde_json::json!(stats);
        body["endOffset"] = stats.end_offset.into();
        return reply::json(body);
    }
    reply::json(stats)
}

async fn unload(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    // Check that the topic exists.
    admin.broker.partitions(&topic, false).await?;
    admin.broker.unload_topic(&topic).await?;
    if let Some(layout) = admin.broker.scalable().layout_behind(&topic).await {
        for segment in layout.segments.values() {
            admin.broker.unload_topic(&segment.topic(&topic)).await?;
        }
    }
    reply::no_content()
}
