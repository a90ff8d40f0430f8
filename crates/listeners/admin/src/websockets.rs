//! The WebSocket routes and their authorization. The `websocket` crate implements the sessions.
//!
//! Sessions access the topics of other brokers with this broker's own credentials. So this module obtains a grant for
//! every topic that a session may use, and ends the session when one is revoked.

use std::future::pending;
use std::time::SystemTime;

use authentication::{Identity, Validity};
use authorization::{Caller, Permission, TopicOperation};
use axum::extract::{FromRequestParts, Query, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use broker::api::{Access, BrokerErrorKind, Grant, TopicName};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use runtime::clock;
use websocket::{AuthorizedSession, Parameters, Refused, Upgrade, WebSockets};

use crate::Admin;
use crate::path::PathParams;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};

const PRODUCE: Permission = Permission::Topic(TopicOperation::Produce);
const CONSUME: Permission = Permission::Topic(TopicOperation::Consume);

/// Maximum number of topics of one consumer session.
const MAX_TOPICS: usize = 1000;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/v2/producer/{domain}/{tenant}/{namespace}/{topic}", get(PRODUCE, produce))
        .route("/v2/reader/{domain}/{tenant}/{namespace}/{topic}", get(CONSUME, read).showing_messages())
        .route(
            "/v2/consumer/{domain}/{tenant}/{namespace}/{topic}/{subscription}",
            get(CONSUME, consume).showing_messages(),
        )
        // The topics are in the query string, so the handler authorizes them.
        .route("/v3/consumer/{subscription}", get(Permission::Open, consume_several).showing_messages())
}

/// Routes below `/admin/v2/proxy-stats`. They report the sessions on this broker, regardless of which broker owns their
/// topics.
pub(crate) fn stats_routes() -> Routes {
    Routes::new()
        .route("/metrics", get(Permission::SuperUser, metrics))
        .route("/stats", get(Permission::SuperUser, stats))
        .route(
            "/{domain}/{tenant}/{namespace}/{topic}/stats",
            get(Permission::Topic(TopicOperation::Lookup), stats_of_topic),
        )
}

async fn metrics(State(admin): State<Admin>) -> Answer {
    reply::json(admin.websockets.as_ref().map(WebSockets::metrics).unwrap_or_default())
}

async fn stats(State(admin): State<Admin>) -> Answer {
    reply::json(admin.websockets.as_ref().map(WebSockets::stats).unwrap_or_default())
}

async fn stats_of_topic(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    let topic = path_params.topic()?;
    let sessions = admin.websockets.and_then(|sockets| sockets.stats().remove(topic.as_str()));
    reply::json(sessions.ok_or_else(|| Refusal::not_found("the topic has no WebSocket on this broker"))?)
}

async fn produce(request: SessionRequest) -> Result<Response, Refused> {
    let topic = request.topic()?;
    let needs = vec![Access::produce(topic.clone())];
    request.authorize(needs).await?.produce(topic.as_str()).await
}

async fn read(request: SessionRequest) -> Result<Response, Refused> {
    let topic = request.topic()?;
    let needs = vec![Access::Consume { topic: topic.clone(), subscription: None }];
    request.authorize(needs).await?.read(topic.as_str()).await
}

async fn consume(request: SessionRequest) -> Result<Response, Refused> {
    let topics = vec![request.topic()?.to_string()];
    subscribe(request, topics).await
}

async fn consume_several(request: SessionRequest) -> Result<Response, Refused> {
    let topics = request.parameters.topics();
    if topics.len() > MAX_TOPICS {
        return Err(Refused::parameter(&std::io::Error::other(format!("more than {MAX_TOPICS} topics"))));
    }
    subscribe(request, topics).await
}

async fn subscribe(request: SessionRequest, topics: Vec<String>) -> Result<Response, Refused> {
    let subscription = request.path_params.subscription().unwrap_or_default();
    let parse = |topic: &str| TopicName::parse(topic).map_err(|error| Refused::parameter(&error));
    let dead_letters = websocket::dead_letter_topic(&topics, &subscription, &request.parameters)?;
    let consumed = topics
        .iter()
        .map(|topic| Ok(Access::Consume { topic: parse(topic)?, subscription: Some(subscription.clone()) }));
    let needs =
        consumed.chain(dead_letters.map(|topic| parse(&topic).map(Access::produce))).collect::<Result<_, Refused>>()?;
    request.authorize(needs).await?.consume(topics, &subscription).await
}

/// A request to open a WebSocket session, before authorization.
struct SessionRequest {
    admin: Admin,
    caller: Caller,
    /// When the caller's credentials expire.
    expires: Option<SystemTime>,
    validity: Validity,
    path_params: PathParams,
    parameters: Parameters,
    upgrade: Upgrade,
}

impl FromRequestParts<Admin> for SessionRequest {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Response> {
        let Query(query) = Query::try_from_uri(&parts.uri).map_err(IntoResponse::into_response)?;
        Ok(Self {
            admin: admin.clone(),
            caller: parts.extensions.get::<Caller>().cloned().unwrap_or_default(),
            expires: parts.extensions.get::<Identity>().and_then(|identity| identity.expires),
            validity: parts.extensions.get::<Identity>().map(|identity| identity.validity.clone()).unwrap_or_default(),
            path_params: PathParams::read(parts, admin).await.map_err(|_| Refused::topic_name().into_response())?,
            parameters: Parameters::new(query),
            upgrade: Upgrade::from_request(parts).map_err(IntoResponse::into_response)?,
        })
    }
}

impl SessionRequest {
    fn topic(&self) -> Result<TopicName, Refused> {
        self.path_params.topic().map_err(|_| Refused::topic_name())
    }

    async fn authorize(self, needs: Vec<Access>) -> Result<AuthorizedSession, Refused> {
        let Self { admin, caller, expires, validity, parameters, upgrade, .. } = self;
        let sockets = admin.websockets.clone().ok_or_else(Refused::disabled)?;
        let (session, mut grants) = (admin.broker.session(caller.clone()), Vec::new());
        for access in needs {
            grants.push(session.grant(access).await.map_err(|error| match error.kind {
                BrokerErrorKind::Unauthorized => Refused::not_authorized(),
                _ => Refused::undecided(&error),
            })?);
        }
        let termination = Box::pin(async move {
            // Each event ends the session.
            runtime::select! {
                () = wait_for_revocation(&grants) => "Not authorized",
                () = wait_until(expires) => "Credentials have expired",
                () = validity.revoked() => "Credentials have been revoked",
            }
        });
        let connections = admin.long_requests.connections.clone();
        Ok(AuthorizedSession { sockets, connections, parameters, upgrade, termination, caller })
    }
}

async fn wait_for_revocation(grants: &[Grant]) {
    let mut revocations: FuturesUnordered<_> = grants.iter().map(Grant::revoked).collect();
    if revocations.next().await.is_none() {
        pending().await
    }
}

async fn wait_until(end: Option<SystemTime>) {
    match end {
        Some(end) => tokio::time::sleep(end.duration_since(clock::wall()).unwrap_or_default()).await,
        None => pending().await,
    }
}
