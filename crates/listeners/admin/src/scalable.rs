//! Endpoints for scalable topics: their layouts, subscriptions and rules for scaling.

pub(crate) mod classic;
pub(crate) mod segments;
pub(crate) mod stats;

use authorization::{Access, NamespaceOperation as Of, Permission, PolicyName, TopicOperation as Do};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{Domain, Position, Scope, TopicName};
use broker::scalable::{Change, NAMESPACE_POLICY, SegmentId, TOPIC_POLICY};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::path::{PathParams, Topic};
use crate::permission_checks::{Routes, get, post, put};
use crate::reply::{self, Answer, ForceQuery, Refusal};
use crate::request::{Body, QueryParams};
use crate::{Admin, permissions, policies};

pub(crate) fn routes() -> Routes {
    let at = |rest: &str| format!("/{{tenant}}/{{namespace}}/{{topic}}{rest}");
    let [reading, scaling] =
        [Access::Read, Access::Write].map(|access| Permission::TopicPolicy(PolicyName::Partition, access));
    let topics = Routes::new()
        .route("/{tenant}/{namespace}", get(Permission::Namespace(Of::GetTopics), list))
        .route(
            &at(""),
            get(Permission::Topic(Do::GetMetadata), layout)
                .put(Permission::Namespace(Of::CreateTopic), create)
                .delete(Permission::Namespace(Of::DeleteTopic), remove),
        )
        .route(&at("/migrate"), post(Permission::Topic(Do::Terminate), migrate))
        .route(&at("/split/{segment}"), post(scaling, split))
        .route(&at("/merge/{segment}/{other}"), post(scaling, merge))
        .route(&at("/rebucket/{segment}"), post(scaling, rebucket))
        .route(&at("/autoScalePolicy"), get(reading, policy).post(scaling, set_policy).delete(scaling, remove_policy))
        .route(&at("/stats"), get(Permission::Topic(Do::GetStats), stats::of_topic))
        .route(&at("/segments/{segment}/stats"), get(Permission::Topic(Do::GetStats), stats::of_segment))
        .route(
            &at("/subscriptions/{subscription}"),
            put(Permission::Topic(Do::Subscribe), subscribe).delete(Permission::Topic(Do::Unsubscribe), unsubscribe),
        )
        .route(&at("/subscriptions/{subscription}/seek"), post(Permission::Topic(Do::ResetCursor), seek))
        .route(&at("/subscriptions/{subscription}/skip-all"), post(Permission::Topic(Do::Skip), skip_all))
        .merge(permissions::topic_routes());
    let [reading, scaling] =
        [Access::Read, Access::Write].map(|access| Permission::NamespacePolicy(PolicyName::Partition, access));
    Routes::new()
        .nest("/admin/v2/scalable", topics.with_domain(Domain::Scalable))
        .nest(
            "/admin/v2/segments/{tenant}/{namespace}/{topic}/{descriptor}",
            segments::routes().with_domain(Domain::Segment),
        )
        .route(
            "/admin/v2/namespaces/{tenant}/{namespace}/scalableTopicAutoScalePolicy",
            get(reading, namespace_policy).post(scaling, set_namespace_policy).delete(scaling, remove_namespace_policy),
        )
}

/// Refuses an operation of persistent topics after which a segment would contradict its layout.
pub(crate) fn check_not_segment(topic: &TopicName) -> Result<(), Refusal> {
    if topic.is_segment() {
        let reason = "only its controller seals or deletes a segment: split, merge or delete the scalable topic";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    Ok(())
}

/// Whether this is a scalable topic that only its list of clusters in this scope keeps from being replicated.
pub(crate) async fn needs_own_clusters(admin: &Admin, topic: &TopicName, scope: Scope) -> Result<bool, Refusal> {
    if admin.broker.scalable().layout_behind(topic).await.is_none() {
        return Ok(false);
    }
    let other = if scope == Scope::Local { Scope::Global } else { Scope::Local };
    let other = admin.broker.topic_policy_store().topic_policies(topic, other).await?;
    let inherited = admin.broker.inherited_policies(topic).await?.replication_clusters;
    Ok(other.as_ref().and_then(|policies| policies.replication_clusters.as_ref()).unwrap_or(&inherited).len() > 1)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Options {
    num_initial_segments: Option<i64>,
    bucket_count: Option<i64>,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// Hulse extension: a new subscription begins at the end.
    #[serde(default, deserialize_with = "crate::request::flag")]
    latest: Option<bool>,
}

#[derive(Deserialize)]
struct SeekQuery {
    #[serde(default)]
    timestamp: i64,
}

impl SeekQuery {
    fn time_ms(&self) -> u64 {
        self.timestamp.try_into().unwrap_or(0)
    }
}

async fn list(
    State(admin): State<Admin>,
    Path((tenant, namespace)): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Answer {
    policies::of(&admin, &tenant, &namespace).await?;
    let mut properties = Vec::<(String, String)>::new();
    for (_, filter) in query.iter().filter(|(name, filter)| name == "property" && !filter.is_empty()) {
        let pair = filter.split_once('=').filter(|(key, _)| !key.is_empty());
        let (key, value) = pair.ok_or_else(|| Refusal::precondition("expected property=KEY=VALUE"))?;
        properties.retain(|(earlier, _)| earlier != key);
        properties.push((key.to_owned(), value.to_owned()));
    }
    let topics = admin.broker.scalable().list(&crate::path::namespace(&tenant, &namespace)?, &properties).await?;
    reply::json(Vec::from_iter(topics.iter().map(TopicName::as_str)))
}

async fn layout(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    reply::json(admin.broker.scalable().existing_layout(&topic).await?.to_json())
}

async fn create(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(options): QueryParams<Options>,
    body: Body,
) -> Answer {
    let count = u32::try_from(options.num_initial_segments.unwrap_or(1)).unwrap_or(0);
    admin.broker.scalable().create(&topic, count, body.parse()?.unwrap_or_default()).await?;
    reply::no_content()
}

async fn remove(State(admin): State<Admin>, Topic(topic): Topic, Query(query): Query<ForceQuery>) -> Answer {
    // Pulsar's controller would elect itself again, and so bring the topic's node back. The deletion reports errors.
    if matches!(admin.broker.scalable().has_java_controller(&topic).await, Ok(true)) {
        admin.broker.scalable().check_is_controller(&topic).await?;
    }
    let found = admin.broker.scalable().find_topic(&topic).await?;
    admin.broker.scalable().delete(&found, query.force()).await?;
    reply::no_content()
}

async fn migrate(State(admin): State<Admin>, Topic(topic): Topic, Query(query): Query<ForceQuery>) -> Answer {
    admin.broker.scalable().migrate(&topic, query.force()).await?;
    reply::no_content()
}

fn segment_id(params: &PathParams, name: &str) -> Result<SegmentId, Refusal> {
    params.param(name).and_then(|id| id.parse().ok()).ok_or_else(|| Refusal::not_found("a segment's id is a number"))
}

async fn split(State(admin): State<Admin>, params: PathParams) -> Answer {
    admin.broker.scalable().change_layout(&params.topic()?, Change::Split(segment_id(&params, "segment")?)).await?;
    reply::no_content()
}

async fn merge(State(admin): State<Admin>, params: PathParams) -> Answer {
    let change = Change::Merge(segment_id(&params, "segment")?, segment_id(&params, "other")?);
    admin.broker.scalable().change_layout(&params.topic()?, change).await?;
    reply::no_content()
}

async fn rebucket(
    State(admin): State<Admin>,
    params: PathParams,
    QueryParams(options): QueryParams<Options>,
) -> Answer {
    let (segment, buckets) =
        (segment_id(&params, "segment")?, u32::try_from(options.bucket_count.unwrap_or(0)).unwrap_or(0));
    admin.broker.scalable().change_layout(&params.topic()?, Change::Rebucket { segment, buckets }).await?;
    reply::no_content()
}

/// Returns the topic and the subscription. It redirects to the controller, because Pulsar's keeps them in memory.
async fn at_controller(admin: &Admin, params: &PathParams) -> Result<(TopicName, String), Refusal> {
    let topic = params.topic()?;
    admin.broker.scalable().check_is_controller(&topic).await?;
    Ok((topic, params.subscription().unwrap_or_default()))
}

async fn subscribe(
    State(admin): State<Admin>,
    params: PathParams,
    QueryParams(options): QueryParams<Options>,
) -> Answer {
    let kind @ ("STREAM" | "QUEUE") = options.kind.as_deref().unwrap_or("STREAM") else {
        return Err(Refusal::precondition("type must be STREAM or QUEUE"));
    };
    let (topic, name) = at_controller(&admin, &params).await?;
    admin.broker.check_subscription_name(&topic, &name).await?;
    let at = if options.latest == Some(true) { Position::LATEST } else { Position::EARLIEST };
    admin.broker.scalable().create_subscription(&topic, &name, kind, at).await?;
    reply::no_content()
}

async fn unsubscribe(State(admin): State<Admin>, params: PathParams) -> Answer {
    let (topic, name) = at_controller(&admin, &params).await?;
    admin.broker.scalable().delete_subscription(&topic, &name).await?;
    reply::no_content()
}

async fn seek(State(admin): State<Admin>, params: PathParams, QueryParams(query): QueryParams<SeekQuery>) -> Answer {
    let (topic, name) = at_controller(&admin, &params).await?;
    admin.broker.scalable().seek_subscription(&topic, &name, query.time_ms()).await?;
    reply::no_content()
}

async fn skip_all(State(admin): State<Admin>, params: PathParams) -> Answer {
    let (topic, name) = at_controller(&admin, &params).await?;
    admin.broker.scalable().skip_backlog(&topic, &name).await?;
    reply::no_content()
}

fn policy_reply(policy: Option<&Value>) -> Answer {
    policy.filter(|policy| !policy.is_null()).map_or_else(reply::empty_ok, reply::json)
}

/// Returns the members that are set, or `None` without a body, and refuses unknown ones.
fn given_policy(admin: &Admin, body: Body) -> Result<Option<Value>, Refusal> {
    let Some(mut given) = body.parse::<Map<String, Value>>()? else { return Ok(None) };
    let known = json!(admin.broker.config().scalable.auto_scale);
    given.retain(|_, value| !value.is_null());
    if let Some(unknown) = given.keys().find(|name| known.get(name.as_str()).is_none()) {
        return Err(Refusal::precondition(format!("an auto-scale policy has no member `{unknown:.100}`")));
    }
    Ok(Some(given.into()))
}

async fn policy(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    policy_reply(admin.broker.scalable().existing_layout(&topic).await?.rest.get(TOPIC_POLICY))
}

async fn set_policy(State(admin): State<Admin>, Topic(topic): Topic, body: Body) -> Answer {
    admin.broker.scalable().set_auto_scale_policy(&topic, given_policy(&admin, body)?).await?;
    reply::no_content()
}

async fn remove_policy(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    admin.broker.scalable().set_auto_scale_policy(&topic, None).await?;
    reply::no_content()
}

async fn namespace_policy(State(admin): State<Admin>, Path((tenant, namespace)): Path<(String, String)>) -> Answer {
    policy_reply(policies::of(&admin, &tenant, &namespace).await?.rest.get(NAMESPACE_POLICY))
}

async fn set_namespace_policy(State(admin): State<Admin>, params: PathParams, body: Body) -> Answer {
    admin.broker.scalable().set_namespace_auto_scale_policy(&params.namespace()?, given_policy(&admin, body)?).await?;
    reply::no_content()
}

async fn remove_namespace_policy(State(admin): State<Admin>, params: PathParams) -> Answer {
    admin.broker.scalable().set_namespace_auto_scale_policy(&params.namespace()?, None).await?;
    reply::no_content()
}
