//! Both sides of the requests that a controller sends to the owner of a segment, as Pulsar 5 defines them.

use std::collections::BTreeSet;

use authorization::Permission::SuperUser;
use axum::extract::{FromRequestParts, Query, State};
use axum::http::request::Parts;
use broker::BrokerErrorKind as Kind;
use broker::api::{ForwardedRequest, Position, TopicName};
use http_client::{HttpResponse, escaped};
use serde_json::Value;

use super::SeekQuery;
use crate::Admin;
use crate::path::{PathParams, redirect_to_owner};
use crate::permission_checks::{Routes, get, post, put};
use crate::reply::{self, Answer, ForceQuery, Refusal};
use crate::request::{Body, DeletionReason, Meant, QueryParams};

/// Where Pulsar takes a forwarded request about a segment.
pub(crate) struct SegmentPath {
    pub(crate) path: String,
    /// Whether the endpoint of persistent topics says more, and so is tried first. Only Hulse serves segments there.
    pub(crate) loses_detail: bool,
}

/// Extracts a segment that this broker owns, and the subscription if the path has one.
struct Owned(TopicName, String);

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/", put(SuperUser, create).delete(SuperUser, remove))
        .route("/terminate", post(SuperUser, terminate))
        .route("/subscription/{subscription}", put(SuperUser, subscribe).delete(SuperUser, unsubscribe))
        .route("/subscription/{subscription}/backlog", get(SuperUser, backlog))
        .route("/subscription/{subscription}/seek", post(SuperUser, seek))
        .route("/subscription/{subscription}/skip-all", post(SuperUser, skip_all))
}

/// Returns `None` if the topic is no segment, or Pulsar has no such request.
pub(crate) fn path_of(segment: &TopicName, request: &ForwardedRequest) -> Option<SegmentPath> {
    let (id, (topic, descriptor)) = (segment.segment_id()?, segment.local_name().split_once('/')?);
    let topic = format!("{}/{}", segment.namespace_str(), escaped(topic));
    let root = format!("/admin/v2/segments/{topic}/{}", escaped(descriptor));
    let subscription = |name: &str| format!("{root}/subscription/{}", escaped(name));
    let (path, loses_detail) = match request {
        ForwardedRequest::CreateSegment => (root.clone(), false),
        ForwardedRequest::Delete { incarnation, force, reason } => {
            (format!("{root}{}", ForceQuery::encode(*incarnation, *force, *reason)), false)
        }
        ForwardedRequest::Terminate { incarnation } => {
            (format!("{root}/terminate{}", Meant::encode(*incarnation)), false)
        }
        ForwardedRequest::Backlog { name } => (format!("{}/backlog", subscription(name)), false),
        ForwardedRequest::SkipAll { name, incarnation } => {
            (format!("{}/skip-all{}", subscription(name), Meant::encode(*incarnation)), false)
        }
        ForwardedRequest::ResetToTime { name, incarnation, time_ms } => {
            (format!("{}/seek{}&timestamp={time_ms}", subscription(name), Meant::encode(*incarnation)), false)
        }
        ForwardedRequest::CreateSubscription { name, .. } | ForwardedRequest::DeleteSubscription { name, .. } => {
            (subscription(name), true)
        }
        ForwardedRequest::Stats(_) => (format!("/admin/v2/scalable/{topic}/segments/{id}/stats"), true),
        _ => return None,
    };
    Some(SegmentPath { path, loses_detail })
}

/// Whether a response comes from Pulsar's web server and not from an endpoint, which would give a reason.
pub(crate) fn is_unknown_path(response: &HttpResponse) -> bool {
    matches!(response.status.as_u16(), 400 | 404 | 405)
        && !serde_json::from_slice::<Value>(&response.body).is_ok_and(|body| body["reason"].is_string())
}

impl FromRequestParts<Admin> for Owned {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let params = PathParams::read(parts, admin).await?;
        let segment = params.topic()?;
        // A Pulsar leader has chosen this broker for the segment's bundle.
        if parts.uri.query().is_some_and(|query| query.contains("authoritative=true")) {
            admin.broker.lookup_authoritative(&segment).await?;
        }
        redirect_to_owner(admin, &segment).await?;
        Ok(Owned(segment, params.subscription().unwrap_or_default()))
    }
}

async fn create(State(admin): State<Admin>, Owned(segment, _): Owned, body: Body) -> Answer {
    admin.broker.scalable().create_segment(segment, &body.parse::<BTreeSet<String>>()?.unwrap_or_default()).await?;
    reply::no_content()
}

async fn remove(
    State(admin): State<Admin>,
    Owned(segment, _): Owned,
    DeletionReason(reason): DeletionReason,
    Query(query): Query<ForceQuery>,
    Query(meant): Query<Meant>,
) -> Answer {
    admin.broker.scalable().delete_segment(&meant.topic(&admin, &segment).await?, query.force(), reason).await?;
    reply::no_content()
}

async fn terminate(State(admin): State<Admin>, Owned(segment, _): Owned, Query(meant): Query<Meant>) -> Answer {
    admin.broker.terminate_topic(&meant.topic(&admin, &segment).await?).await?;
    reply::no_content()
}

async fn subscribe(State(admin): State<Admin>, Owned(segment, name): Owned) -> Answer {
    match admin.broker.create_subscription(&segment, &name, Position::EARLIEST).await {
        Err(error) if error.kind != Kind::AlreadyExists => Err(error.into()),
        _ => reply::no_content(),
    }
}

async fn unsubscribe(State(admin): State<Admin>, Owned(segment, name): Owned) -> Answer {
    match admin.broker.delete_subscription(&admin.broker.find().subscription(&segment, &name).await?, false).await {
        Err(error) if !matches!(error.kind, Kind::SubscriptionNotFound | Kind::TopicNotFound) => Err(error.into()),
        _ => reply::no_content(),
    }
}

async fn backlog(State(admin): State<Admin>, Owned(segment, name): Owned) -> Answer {
    let backlog = admin.broker.scalable().segment_backlog(&segment, &name).await?;
    reply::json(backlog.ok_or_else(|| Refusal::not_found(format!("Subscription not found on segment: {name}")))?)
}

async fn seek(
    State(admin): State<Admin>,
    Owned(segment, name): Owned,
    QueryParams(query): QueryParams<SeekQuery>,
    Query(meant): Query<Meant>,
) -> Answer {
    admin.broker.reset_cursor_to_time(&meant.subscription(&admin, &segment, &name).await?, query.time_ms()).await?;
    reply::no_content()
}

async fn skip_all(State(admin): State<Admin>, Owned(segment, name): Owned, Query(meant): Query<Meant>) -> Answer {
    admin.broker.skip_all(&meant.subscription(&admin, &segment, &name).await?).await?;
    reply::no_content()
}
