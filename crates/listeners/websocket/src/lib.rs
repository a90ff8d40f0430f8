//! Pulsar's WebSocket API: producers, consumers and readers for browsers and small devices, with one JSON text frame
//! per message.
//!
//! This crate implements Pulsar's query parameters and frames on top of the `client` crate, which finds the broker of
//! each topic. Each session has a client of its own, which reaches `pulsar-listener` through memory. The crate must not
//! depend on broker internals. The crate that serves the routes (`admin`) authenticates and authorizes each session
//! before it starts.
//!
//! Read first: [`AuthorizedSession`], then `producing` and `consuming`.
//!
//! Unit tests are next to the code. `tests/e2e/test_websocket.py` tests the binary.
//!
//! # Invariants
//!
//! - Each session has connections of its own, so back-pressure on one session never delays another.
//! - A session takes the memory for a message from its `client::MemoryAccount` before it reads or unpacks the message.
//!
//! # Where to make a change
//!
//! - To change the JSON frames, start in `frames`.
//! - To change a query parameter, start in `parameters`, and in `producing` or `consuming`, which read it.
//! - To change when messages are delivered or redelivered, start in `window` and `dead_letters`.
//! - To change pings, the idle timeout or how a session closes, start in `session`; the framing is in `wire`.
//! - To change a path or its required permission, start in the `websockets` module of the `admin` crate.

mod consuming;
mod dead_letters;
mod frames;
#[doc(hidden)]
pub mod fuzz;
mod parameters;
mod producing;
mod session;
mod socket;
mod stats;
mod window;
mod wire;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use authorization::Caller;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use client::{
    Client, ClientOptions, ConnectError, Embedding, MemoryAccount, MemoryPool, OWN_BYTES, OpenError, RequestError,
    ServiceUrl,
};
use network::Network;
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use runtime::TaskKind;
use runtime::clock::since_start;
use tenant_budget::{Charge, CoarseCharge, Purpose, ShareExceeded, TenantBudget};
use tokio::io::DuplexStream;
use tokio::sync::watch;

use crate::dead_letters::{DeadLetterPolicy, DeadLetters};
use crate::parameters::BadParameter;
pub use crate::parameters::Parameters;
use crate::session::Session;
pub use crate::socket::Upgrade;
use crate::socket::{Incoming, Socket};
pub use crate::stats::TopicSessions;
use crate::stats::{SessionInfo, Sessions, SubscriptionInfo};

/// What a session's client takes while it holds no message: its tasks, its buffers and its connection to the broker.
const CLIENT_BYTES: usize = 32 << 10;

/// The first sessions of a tenant, up to this fraction of the budget, get [`OWN_BYTES`] for their messages. Later ones
/// get [`FEW_OWN_BYTES`] and take the rest from the shared memory, so that many more sessions fit.
const GENEROUS_DIVISOR: usize = 32;
const FEW_OWN_BYTES: usize = 8 << 10;

/// What a session may always take to track its unacknowledged messages, and the unit in which more is charged.
const WINDOW_STEP_BYTES: usize = 16 << 10;

/// Settings of the WebSocket service. Each field names its configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Maximum size of a text frame, in bytes (`webSocketMaxTextFrameSize`).
    pub max_frame_bytes: usize,
    /// A session is closed after this long without a frame in either direction (`webSocketSessionIdleTimeoutMillis`).
    pub idle_timeout: Duration,
    /// Interval between pings, or `None` for no pings (`webSocketPingDurationSeconds`).
    pub ping_every: Option<Duration>,
    /// The memory that all sessions share for large messages, in bytes. It is derived from `--memory-limit`.
    pub shared_memory_bytes: usize,
}

/// How sessions reach the brokers of their topics.
pub struct Brokers {
    /// The address that this broker advertises, in the scheme with which other brokers are reached.
    pub own_url: ServiceUrl,
    /// Opens a connection to this broker with the permissions of a caller.
    pub connect: Box<dyn Fn(Caller) -> DuplexStream + Send + Sync>,
    /// The credentials and TLS settings for other brokers.
    pub options: ClientOptions,
}

/// The WebSocket service: the state that all sessions share. It is cheap to clone.
#[derive(Clone)]
pub struct WebSockets {
    brokers: Arc<Brokers>,
    memory: MemoryPool,
    network: Network,
    budget: TenantBudget,
    settings: Settings,
    /// Signals shutdown. Each session holds a receiver.
    stop: Arc<watch::Sender<bool>>,
    sessions: Arc<Sessions>,
}

/// A client that belongs to one session. Dropping it closes its connections.
struct SessionClient {
    client: Client,
    memory: MemoryAccount,
    _charge: Charge,
    /// The session's HTTP connection. The client for dead letters has none.
    _connection: Option<Charge>,
}

impl Drop for SessionClient {
    fn drop(&mut self) {
        // Without a runtime, the tasks of the connections are gone already.
        if let Ok(thread) = tokio::runtime::Handle::try_current() {
            let client = self.client.clone();
            runtime::spawn_on(&thread, TaskKind::Connection("closing a WebSocket's client"), async move {
                client.close().await
            });
        }
    }
}

impl WebSockets {
    /// Creates the service. Each session is charged to its tenant in the broker's memory for sessions.
    pub fn new(brokers: Brokers, network: Network, settings: Settings) -> Self {
        Self {
            brokers: Arc::new(brokers),
            memory: MemoryPool::new(settings.shared_memory_bytes),
            budget: network.broker().session_memory().clone(),
            network,
            settings,
            stop: Arc::new(watch::Sender::new(false)),
            sessions: Arc::default(),
        }
    }

    /// The open sessions, by topic.
    pub fn stats(&self) -> BTreeMap<String, TopicSessions> {
        stats::by_topic(&self.sessions, since_start())
    }

    /// The traffic of the sessions in the last complete minute, as one metric group per namespace.
    pub fn metrics(&self) -> Vec<serde_json::Value> {
        stats::by_namespace(&self.sessions, since_start())
    }

    /// Closes all sessions after they have received the outcome of their messages.
    pub async fn close(&self) {
        self.stop.send_replace(true);
        self.stop.closed().await;
    }
}

/// An authorized request for a session, ready to be upgraded to a producer, consumer or reader.
pub struct AuthorizedSession {
    pub sockets: WebSockets,
    /// Counts the connections that tenants keep of the HTTP server.
    pub connections: TenantBudget,
    pub parameters: Parameters,
    pub upgrade: Upgrade,
    pub termination: Termination,
    pub caller: Caller,
}

/// Resolves when the caller may no longer keep the session, with the reason for the close frame.
pub type Termination = Pin<Box<dyn Future<Output = &'static str> + Send>>;

impl AuthorizedSession {
    /// Opens a producer on `topic` and returns the upgrade response. The session runs after the upgrade.
    pub async fn produce(self, topic: &str) -> Result<Response, Refused> {
        let info = self.session_info(topic, None)?;
        let client = self.main_client(&info)?;
        let producing = producing::open(&client.client, topic, &self.parameters).await?;
        Ok(self.accept(info, client, Incoming::Publishes, |session| producing::run(producing, session)))
    }

    /// Subscribes to `topics` and returns the upgrade response. The session may also publish to its
    /// [`dead_letter_topic`].
    pub async fn consume(self, topics: Vec<String>, subscription: &str) -> Result<Response, Refused> {
        self.parameters.reject_unsupported(&["topicsPattern"])?;
        let chosen = |name, default| self.parameters.text(name).unwrap_or(default).to_owned();
        let (kind, mode) = (chosen("subscriptionType", "Exclusive"), chosen("subscriptionMode", "Durable"));
        let subscribed = SubscriptionInfo { name: Some(subscription.to_owned()), kind, mode };
        let info = self.session_info(topics.first().ok_or(OpenError::NoTopic)?, Some(subscribed))?;
        let policy = DeadLetterPolicy::read(&topics, subscription, &self.parameters)?;
        let letters =
            policy.map(|policy| self.new_client(&info).map(|client| DeadLetters::new(policy, client))).transpose()?;
        let client = self.main_client(&info)?;
        let consuming = consuming::subscribe(&client.client, &topics, subscription, &self.parameters, letters).await?;
        let window = self.window_charge(&info);
        Ok(self.accept(info, client, Incoming::Commands, |session| consuming::run(consuming, window, session)))
    }

    /// Opens a reader on `topic` and returns the upgrade response. The session runs after the upgrade.
    pub async fn read(self, topic: &str) -> Result<Response, Refused> {
        let subscribed = SubscriptionInfo { name: None, kind: "Exclusive".to_owned(), mode: "NonDurable".to_owned() };
        let info = self.session_info(topic, Some(subscribed))?;
        let client = self.main_client(&info)?;
        let role = self.caller.original_principal().or(self.caller.role());
        let consuming = consuming::read(&client.client, topic, role, &self.parameters).await?;
        let window = self.window_charge(&info);
        Ok(self.accept(info, client, Incoming::Commands, |session| consuming::run(consuming, window, session)))
    }

    fn session_info(&self, topic: &str, subscription: Option<SubscriptionInfo>) -> Result<SessionInfo, Refused> {
        let topic = TopicName::parse(topic).map_err(|error| Refused::parameter(&error))?;
        Ok(SessionInfo { topic, from: self.caller.address(), subscription })
    }

    fn window_charge(&self, session: &SessionInfo) -> CoarseCharge {
        CoarseCharge::new(&self.sockets.budget.account(session.topic.tenant(), Purpose::Deliveries), WINDOW_STEP_BYTES)
    }

    fn main_client(&self, session: &SessionInfo) -> Result<SessionClient, ShareExceeded> {
        let mut client = self.new_client(session)?;
        client._connection = Some(self.connections.account(session.topic.tenant(), Purpose::Count).try_charge(1)?);
        Ok(client)
    }

    fn new_client(&self, session: &SessionInfo) -> Result<SessionClient, ShareExceeded> {
        let (budget, tenant) = (&self.sockets.budget, session.topic.tenant());
        let account = budget.account(tenant, Purpose::Connections);
        let own_bytes = if account.used() < budget.limit() / GENEROUS_DIVISOR { OWN_BYTES } else { FEW_OWN_BYTES };
        let charge = account.try_charge(CLIENT_BYTES + own_bytes)?;
        let (brokers, caller) = (self.sockets.brokers.clone(), self.caller.clone());
        let memory = self.sockets.memory.account_owning(tenant, own_bytes);
        let (url, options) = (brokers.own_url.clone(), brokers.options.clone());
        let connect = Arc::new(move || (brokers.connect)(caller.clone()));
        let client = Client::embedded(url, options, Embedding { connect, memory: memory.clone() });
        Ok(SessionClient { client, memory, _charge: charge, _connection: None })
    }

    /// Accepts the upgrade. `serve` runs the session until either side closes it.
    fn accept<F>(
        self,
        info: SessionInfo,
        client: SessionClient,
        incoming: Incoming,
        serve: impl FnOnce(Session) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { sockets, upgrade: Upgrade { response, connection }, termination, .. } = self;
        let (settings, network, stop) = (sockets.settings, sockets.network.clone(), sockets.stop.subscribe());
        let counter = sockets.sessions.register(info);
        // `WebSockets::close` waits for this task through `stop`.
        runtime::spawn(TaskKind::Connection("WebSocket session"), async move {
            // The upgrade fails if the peer has disconnected.
            if let Ok(connection) = connection.await {
                let socket = Socket::new(connection, incoming, settings.max_frame_bytes, client.memory.clone());
                let memory = client.memory.clone();
                serve(Session::new(socket, memory, network, &settings, stop, termination, counter)).await;
            }
            drop(client);
        });
        response
    }
}

/// The dead letter topic of a consumer with these parameters, or `None` if it has no dead letter policy.
pub fn dead_letter_topic(
    topics: &[String],
    subscription: &str,
    parameters: &Parameters,
) -> Result<Option<String>, Refused> {
    Ok(DeadLetterPolicy::read(topics, subscription, parameters)?.map(|policy| policy.topic))
}

/// The HTTP error response for a session that cannot be opened.
pub struct Refused(StatusCode, String);

impl Refused {
    /// A 400 response for an invalid topic name.
    pub fn topic_name() -> Self {
        Self(StatusCode::BAD_REQUEST, "Invalid query params: Invalid topic name format".to_owned())
    }

    /// A 404 response for a broker on which WebSockets are disabled.
    pub fn disabled() -> Self {
        Self(StatusCode::NOT_FOUND, "WebSockets are disabled (webSocketServiceEnabled)".to_owned())
    }

    /// A 400 response for an invalid or unsupported parameter.
    pub fn parameter(error: &dyn std::error::Error) -> Self {
        Self(StatusCode::BAD_REQUEST, format!("Invalid query params: {error}"))
    }

    /// A 403 response for a caller that lacks a required permission.
    pub fn not_authorized() -> Self {
        Self(StatusCode::FORBIDDEN, "Not authorized".to_owned())
    }

    /// A 500 response for a request whose authorization could not be decided.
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

impl From<ShareExceeded> for Refused {
    fn from(error: ShareExceeded) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("Too many sessions: {error}"))
    }
}

impl From<OpenError> for Refused {
    fn from(error: OpenError) -> Self {
        use ServerError as Code;
        let (status, why) = match &error {
            OpenError::Name(_) | OpenError::NoTopic | OpenError::Undecided { .. } => {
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
