//! The door for browsers and small devices: producers, consumers and readers over WebSockets, one JSON text for each message.
//!
//! What lives here: the original's paths, parameters and frames, on top of the Rust client, which finds the broker of each topic.
//! What it must never know: how a broker works inside. Who may come in is decided before, by whoever serves these routes.
//! Read first: [`Visit`], then `producing` and `consuming`. Tests: beside the frames; `tests/e2e/test_websocket.py`.

mod consuming;
mod frames;
mod parameters;
mod producing;
mod session;
mod stats;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use broker_types::since_start;
use client::{Client, ConnectError, OpenError, RequestError};
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use tokio::sync::watch;

pub use crate::consuming::dead_letter_topic;
use crate::parameters::BadParameter;
pub use crate::parameters::Parameters;
use crate::session::Session;
pub use crate::stats::TopicSessions;
use crate::stats::{Sessions, Subscribed, Visitor};

/// The settings of this room. The names of the published keys are in each field's documentation.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// `webSocketMaxTextFrameSize`: bytes.
    pub max_frame_bytes: usize,
    /// `webSocketSessionIdleTimeoutMillis`: without a frame in either direction for so long, a session ends.
    pub idle_timeout: Duration,
    /// `webSocketPingDurationSeconds`; `None`: no pings.
    pub ping_every: Option<Duration>,
}

/// What the sessions stand on.
#[derive(Clone)]
pub struct WebSockets {
    client: Client,
    settings: Settings,
    /// Says when the sessions have to end; each has a receiver.
    stop: Arc<watch::Sender<bool>>,
    sessions: Arc<Sessions>,
}

impl WebSockets {
    /// `client`: for all sessions together.
    pub fn new(client: Client, settings: Settings) -> Self {
        Self { client, settings, stop: Arc::new(watch::Sender::new(false)), sessions: Arc::default() }
    }

    /// The sessions that are open, by topic.
    pub fn stats(&self) -> BTreeMap<String, TopicSessions> {
        stats::by_topic(&self.sessions, since_start())
    }

    /// What has passed through them in the last whole minute: a group for each namespace.
    pub fn metrics(&self) -> Vec<serde_json::Value> {
        stats::by_namespace(&self.sessions, since_start())
    }

    /// Ends all sessions, after they have been told what became of their messages.
    pub async fn close(&self) {
        self.stop.send_replace(true);
        self.stop.closed().await;
        self.client.close().await;
    }
}

/// Somebody who was let in.
pub struct Visit {
    pub sockets: WebSockets,
    pub parameters: Parameters,
    pub upgrade: WebSocketUpgrade,
    pub dismissal: Dismissal,
    pub from: Option<SocketAddr>,
}

/// Ends when he may not stay any longer, with the reason that he is told.
pub type Dismissal = Pin<Box<dyn Future<Output = &'static str> + Send>>;

impl Visit {
    pub async fn produce(self, topic: &str) -> Result<Response, Refused> {
        let visitor = self.visitor(topic, None)?;
        let producing = producing::open(&self.sockets.client, topic, &self.parameters).await?;
        Ok(self.accept(visitor, |session| producing::run(producing, session)))
    }

    /// Writes to the [`dead_letter_topic`], too.
    pub async fn consume(self, topics: Vec<String>, subscription: &str) -> Result<Response, Refused> {
        self.parameters.without(&["topicsPattern"])?;
        let chosen = |name, default| self.parameters.text(name).unwrap_or(default).to_owned();
        let (kind, mode) = (chosen("subscriptionType", "Exclusive"), chosen("subscriptionMode", "Durable"));
        let subscribed = Subscribed { name: Some(subscription.to_owned()), kind, mode };
        let visitor = self.visitor(topics.first().ok_or(OpenError::NoTopic)?, Some(subscribed))?;
        let consuming = consuming::subscribe(&self.sockets.client, topics, subscription, &self.parameters).await?;
        Ok(self.accept(visitor, |session| consuming::run(consuming, session)))
    }

    pub async fn read(self, topic: &str) -> Result<Response, Refused> {
        let subscribed = Subscribed { name: None, kind: "Exclusive".to_owned(), mode: "NonDurable".to_owned() };
        let visitor = self.visitor(topic, Some(subscribed))?;
        let consuming = consuming::read(&self.sockets.client, topic, &self.parameters).await?;
        Ok(self.accept(visitor, |session| consuming::run(consuming, session)))
    }

    fn visitor(&self, topic: &str, subscription: Option<Subscribed>) -> Result<Visitor, Refused> {
        let topic = TopicName::parse(topic).map_err(|error| Refused::parameter(&error))?;
        Ok(Visitor { topic, from: self.from, subscription })
    }

    /// `serve`: until either side ends it.
    fn accept<F>(self, visitor: Visitor, serve: impl FnOnce(Session) -> F + Send + 'static) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { sockets, upgrade, dismissal, .. } = self;
        let (settings, stop) = (sockets.settings, sockets.stop.subscribe());
        let upgrade = upgrade.max_message_size(settings.max_frame_bytes).max_frame_size(settings.max_frame_bytes);
        let tally = sockets.sessions.begin(visitor);
        upgrade.on_upgrade(move |socket: WebSocket| serve(Session::new(socket, &settings, stop, dismissal, tally)))
    }
}

/// Why there is no session.
pub struct Refused(StatusCode, String);

impl Refused {
    pub fn topic_name() -> Self {
        Self(StatusCode::BAD_REQUEST, "Invalid query params: Invalid topic name format".to_owned())
    }

    pub fn off() -> Self {
        Self(StatusCode::NOT_FOUND, "WebSockets are switched off (webSocketServiceEnabled)".to_owned())
    }

    /// Something that was asked for cannot be.
    pub fn parameter(error: &dyn std::error::Error) -> Self {
        Self(StatusCode::BAD_REQUEST, format!("Invalid query params: {error}"))
    }

    pub fn not_authorized() -> Self {
        Self(StatusCode::FORBIDDEN, "Not authorized".to_owned())
    }

    /// Nobody knows whether the caller may.
    pub fn undecided(error: &dyn std::error::Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("Server error: {error}"))
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

impl From<BadParameter> for Refused {
    fn from(error: BadParameter) -> Self {
        Self::parameter(&error)
    }
}

impl From<OpenError> for Refused {
    fn from(error: OpenError) -> Self {
        use ServerError as Code;
        let (status, why) = match &error {
            OpenError::Name(_) | OpenError::NoTopic => {
                return Self::parameter(&error);
            }
            OpenError::Request { source, .. } => match source {
                RequestError::Refused { code, message }
                | RequestError::Connect(ConnectError::Refused { code, message, .. }) => {
                    let status = match code {
                        Code::AuthenticationError => StatusCode::UNAUTHORIZED,
                        Code::AuthorizationError => StatusCode::FORBIDDEN,
                        Code::TopicNotFound | Code::SubscriptionNotFound => StatusCode::NOT_FOUND,
                        Code::ProducerBusy | Code::ConsumerBusy | Code::ProducerFenced | Code::IncompatibleSchema => {
                            StatusCode::CONFLICT
                        }
                        Code::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
                        Code::TopicTerminatedError
                        | Code::ProducerBlockedQuotaExceededError
                        | Code::ProducerBlockedQuotaExceededException => StatusCode::SERVICE_UNAVAILABLE,
                        _ => StatusCode::INTERNAL_SERVER_ERROR,
                    };
                    (status, message.clone())
                }
                RequestError::NoAnswer { .. } | RequestError::Connect(ConnectError::Timeout { .. }) => {
                    (StatusCode::GATEWAY_TIMEOUT, source.to_string())
                }
                _ => (StatusCode::INTERNAL_SERVER_ERROR, source.to_string()),
            },
        };
        Self(status, format!("Failed to create producer/consumer: {why}"))
    }
}
