//! The listener for Pulsar's binary protocol. It decodes frames, makes typed calls to the broker and encodes the
//! responses.
//!
//! This crate runs one task for each connection that the `network` crate accepts. It is the only part of the broker
//! that knows the protocol's commands and error codes. It must not depend on topic internals or ledgers, and it knows
//! shards only as threads to run on.
//!
//! Read first: [`PulsarListener`] (start and stop), `connection` (the event loop of one connection) and `serve` (the
//! command handlers).
//!
//! Unit tests are next to the code (`session` and others). The `tests` module drives the listener through
//! a real socket, including with malformed input.
//!
//! # Invariants
//!
//! - The receipts of a producer are sent in the order of its SEND commands.
//! - Every command declares the permission that it requires. A request whose authorization cannot be decided is
//!   refused.
//! - Every queue is bounded and applies back-pressure to the socket that feeds it.
//!
//! # Where to make a change
//!
//! - To change a protocol command, start in `serve` and its submodules (`serve::lookup` for patterns and topic list
//!   watchers, `serve::coordinators` and `serve::transactions` for transactions).
//! - To change what is pushed to V5 clients, start in `serve::scalable` and `feeds`.
//! - To change authentication or credential refresh, start in `session` and `credentials`.
//! - To change the permission that a command requires, start in `permission_checks`. Then run the tests with
//!   `WRITE_DOCS=1` to regenerate `docs/security/rights.md`.
//! - To change how publish rate limits delay a producer, start in `publish_pause`.
//! - To change what clients receive when the broker stops, start at `close_gracefully` in `connection`.
//! - To change which threads list the topics of a namespace, start in `background_pool`.
//! - To change where a pattern consumer starts on a new topic, start in `topic_list_history` and `serve::consuming`.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod background_pool;
mod close_reason;
mod connection;
mod credentials;
mod feeds;
mod home;
mod kafka_batches;
mod listener;
mod liveness;
mod local;
mod permission_checks;
mod publish_pause;
mod replies;
mod resources;
mod sealed_producers;
mod serve;
mod session;
#[cfg(test)]
mod tests;
mod text_limits;
mod topic_list_history;
mod typed_consumers;

use std::sync::Arc;

use broker::api::Broker;
use tokio::sync::Semaphore;

use self::kafka_batches::KafkaBatches;
use self::session::AuthenticationMode;
use self::topic_list_history::TopicListHistory;

pub use self::credentials::Authentication;
pub use self::listener::PulsarListener;
pub use self::local::LocalPort;
pub use self::text_limits::TextLimits;
pub use network::{ListenerStats as PulsarListenerStats, Port};

/// Settings that apply only to this listener. Its other settings come from [`broker::api::BrokerConfig`].
#[derive(Debug, Clone)]
pub struct PulsarListenerConfig {
    /// The server version sent in CONNECTED. Clients detect features from this string, so it names a Pulsar version.
    pub server_version: String,
    /// Whether lookup responses tell clients to keep using the address that they connected to.
    pub standalone: bool,
    /// Size limits for client-chosen names and properties.
    pub text_limits: TextLimits,
    /// `None` disables authentication.
    pub authentication: Option<Authentication>,
}

impl Default for PulsarListenerConfig {
    fn default() -> Self {
        Self {
            server_version: "Pulsar Server4.0.1".to_owned(),
            standalone: true,
            text_limits: TextLimits::default(),
            authentication: None,
        }
    }
}

impl PulsarListenerConfig {
    fn authentication_mode(&self) -> AuthenticationMode {
        if self.authentication.is_some() { AuthenticationMode::Credentials } else { AuthenticationMode::None }
    }
}

/// State shared by all connections of the listener.
struct Shared {
    broker: Broker,
    /// Serves scalable topics under their classic names.
    gateway: gateway::Gateway,
    config: PulsarListenerConfig,
    /// One permit per concurrent lookup (`maxConcurrentLookupRequest`).
    lookups: Arc<Semaphore>,
    topic_list_history: TopicListHistory,
    background_pool: background_pool::BackgroundPool,
    kafka_batches: Arc<KafkaBatches>,
}

impl Shared {
    fn new(broker: Broker, config: PulsarListenerConfig) -> Arc<Self> {
        Arc::new(Self {
            lookups: Arc::new(Semaphore::new(broker.config().max_concurrent_lookups.min(Semaphore::MAX_PERMITS))),
            topic_list_history: TopicListHistory::default(),
            background_pool: background_pool::BackgroundPool::new(),
            kafka_batches: Arc::new(KafkaBatches::new(broker.new_outbox(), broker.config().max_outbound_bytes / 16)),
            gateway: gateway::Gateway::new(broker.clone()),
            config,
            broker,
        })
    }
}
