//! The WebSocket routes and their authorization. The `websocket` crate implements the sessions.
//!
//! Sessions access their topics with the broker's own credentials. So this module authorizes every topic that a session
//! may use, before the session starts and whenever permissions change.

use std::future::pending;
use std::time::{Duration, SystemTime};

use authentication::Identity;
use authorization::{Caller, Right, TopicOperation};
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, Query, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use broker::door::{Broker, NotLetIn, Object, TopicName};
use tokio::sync::watch;
use websocket::{Parameters, Refused, Visit, WebSockets};

use crate::Admin;
use crate::path::Found;
use crate::reply::{self, Answer, Refusal};
use crate::rights::{Routes, get};

const PRODUCE: Right = Right::Topic(TopicOperation::Produce);
const CONSUME: Right = Right::Topic(TopicOperation::Consume);

/// Delay before permissions are rechecked. Changes come in bursts, and one recheck covers the whole burst.
const GATHER: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/v2/producer/{domain}/{tenant}/{namespace}/{topic}", get(PRODUCE, produce))
        .route("/v2/reader/{domain}/{tenant}/{namespace}/{topic}", get(CONSUME, read))
        .route("/v2/consumer/{domain}/{tenant}/{namespace}/{topic}/{subscription}", get(CONSUME, consume))
        // The topics are in the query string, so the handler authorizes them.
        .route("/v3/consumer/{subscription}", get(Right::Open, consume_several))
}

/// Routes below `/admin/v2/proxy-stats`. They report the sessions on this broker, regardless of which broker owns their
/// topics.
pub(crate) fn stats_routes() -> Routes {
    Routes::new().route("/metrics", get(Right::SuperUser, metrics)).route("/stats", get(Right::SuperUser, stats)).route(
        "/{domain}/{tenant}/{namespace}/{topic}/stats",
        get(Right::Topic(TopicOperation::Lookup), stats_of_topic),
    )
}

async fn metrics(State(admin): State<Admin>) -> Answer {
    reply::json(admin.sockets.as_ref().map(WebSockets::metrics).unwrap_or_default())
}

async fn stats(State(admin): State<Admin>) -> Answer {
    reply::json(admin.sockets.as_ref().map(WebSockets::stats).unwrap_or_default())
}

async fn stats_of_topic(State(admin): State<Admin>, found: Found) -> Answer {
    let topic = found.topic()?;
    let sessions = admin.sockets.and_then(|sockets| sockets.stats().remove(topic.as_str()));
    reply::json(sessions.ok_or_else(|| Refusal::not_found("the topic has no WebSocket on this broker"))?)
}

async fn produce(asking: Asking) -> Result<Response, Refused> {
    let topic = asking.topic()?;
    let needs = vec![Need { right: PRODUCE, topic: topic.clone(), subscription: None }];
    asking.admit(needs).await?.produce(topic.as_str()).await
}

async fn read(asking: Asking) -> Result<Response, Refused> {
    let topic = asking.topic()?;
    let needs = vec![Need { right: CONSUME, topic: topic.clone(), subscription: None }];
    asking.admit(needs).await?.read(topic.as_str()).await
}

async fn consume(asking: Asking) -> Result<Response, Refused> {
    let topics = vec![asking.topic()?.to_string()];
    subscribe(asking, topics).await
}

async fn consume_several(asking: Asking) -> Result<Response, Refused> {
    let topics = asking.parameters.topics();
    subscribe(asking, topics).await
}

async fn subscribe(asking: Asking, topics: Vec<String>) -> Result<Response, Refused> {
    let subscription = asking.found.subscription().unwrap_or_default();
    let need = |right, topic: &str, subscription| {
        Ok(Need { right, topic: TopicName::parse(topic).map_err(|error| Refused::parameter(&error))?, subscription })
    };
    let dead_letters = websocket::dead_letter_topic(&topics, &subscription, &asking.parameters)?;
    let consumed = topics.iter().map(|topic| need(CONSUME, topic, Some(subscription.clone())));
    let needs =
        consumed.chain(dead_letters.map(|topic| need(PRODUCE, &topic, None))).collect::<Result<_, Refused>>()?;
    asking.admit(needs).await?.consume(topics, &subscription).await
}

/// A request to open a WebSocket session, before authorization.
struct Asking {
    admin: Admin,
    caller: Caller,
    /// When the caller's credentials expire.
    expires: Option<SystemTime>,
    found: Found,
    parameters: Parameters,
    upgrade: WebSocketUpgrade,
}

struct Need {
    right: Right,
    topic: TopicName,
    subscription: Option<String>,
}

impl FromRequestParts<Admin> for Asking {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Response> {
        let Query(query) = Query::try_from_uri(&parts.uri).map_err(IntoResponse::into_response)?;
        Ok(Self {
            admin: admin.clone(),
            caller: parts.extensions.get::<Caller>().cloned().unwrap_or_default(),
            expires: parts.extensions.get::<Identity>().and_then(|identity| identity.expires),
            found: Found::read(parts, admin).await.map_err(|_| Refused::topic_name().into_response())?,
            parameters: Parameters::new(query),
            upgrade: WebSocketUpgrade::from_request_parts(parts, admin).await.map_err(IntoResponse::into_response)?,
        })
    }
}

impl Asking {
    fn topic(&self) -> Result<TopicName, Refused> {
        self.found.topic().map_err(|_| Refused::topic_name())
    }

    async fn admit(self, needs: Vec<Need>) -> Result<Visit, Refused> {
        let Self { admin, caller, expires, parameters, upgrade, .. } = self;
        let (sockets, broker) = (admin.sockets.clone().ok_or_else(Refused::off)?, admin.broker.clone());
        // Subscribe to changes before the check, so that no change is missed.
        let changes = broker.changes_of_rights();
        check(&broker, &caller, &needs).await.map_err(|why| match why {
            NotLetIn::Denied(_) => Refused::not_authorized(),
            NotLetIn::Undecided(error) => Refused::undecided(&error),
        })?;
        let from = caller.address();
        let dismissal = Box::pin(async move {
            // Either event ends the session.
            tokio::select! {
                () = loss_of_rights(&broker, &caller, &needs, changes) => "Not authorized",
                () = time_of(expires) => "Credentials have expired",
            }
        });
        Ok(Visit { sockets, parameters, upgrade, dismissal, from })
    }
}

async fn check(broker: &Broker, caller: &Caller, needs: &[Need]) -> Result<(), NotLetIn> {
    for Need { right, topic, subscription } in needs {
        let object = subscription.as_ref().map_or(Object::Topic(topic), |name| Object::Subscription(topic, name));
        broker.may(caller, *right, object).await?;
    }
    Ok(())
}

async fn loss_of_rights(broker: &Broker, caller: &Caller, needs: &[Need], mut changes: watch::Receiver<()>) {
    while broker.asks_for_rights() && changes.changed().await.is_ok() {
        tokio::time::sleep(GATHER).await;
        match check(broker, caller, needs).await {
            Ok(()) => {}
            Err(NotLetIn::Undecided(_)) => changes.mark_changed(),
            Err(NotLetIn::Denied(_)) => return,
        }
    }
    pending().await
}

#[expect(clippy::disallowed_methods, reason = "the driver reads the clock")]
async fn time_of(end: Option<SystemTime>) {
    match end {
        Some(end) => tokio::time::sleep(end.duration_since(SystemTime::now()).unwrap_or_default()).await,
        None => pending().await,
    }
}
