//! What a door may answer when the broker says no.

use std::fmt;
use std::sync::Arc;

use pulsar_proto::TopicName;

/// Why a request was refused: one kind for each answer a door can give. The doors translate it by one exhaustive
/// `match` each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BrokerErrorKind {
    /// Nothing more precise is known.
    Unknown,
    /// The metadata store failed, or an id names nothing. Clients retry.
    Metadata,
    /// A durable write failed or its outcome is unknown. Clients reconnect and send again.
    Persistence,
    ConsumerBusy,
    /// Not here or not now: fenced, loading, not owned, shutting down. Clients look up again.
    ServiceNotReady,
    /// The backlog is over its quota. Clients wait until it is not.
    ProducerBlockedQuotaExceeded,
    /// The same, where clients are to fail what they have to send.
    ProducerFailedQuotaExceeded,
    TopicNotFound,
    SubscriptionNotFound,
    ConsumerNotFound,
    TooManyRequests,
    TopicTerminated,
    ProducerBusy,
    InvalidTopicName,
    IncompatibleSchema,
    /// The definition itself is wrong.
    InvalidSchema,
    ConsumerAssign,
    NotAllowed,
    ProducerFenced,
    /// The message is acknowledged, or a transaction holds it. Clients abort theirs.
    TransactionConflict,
    /// Whoever asks lacks the right. Clients give up.
    Unauthorized,
    /// Admin only: the object to be created is there.
    AlreadyExists,
    /// Admin only: the tenant, namespace or cluster is not there.
    NotFound,
    /// Admin only: the object cannot be changed in its present state (connected clients, non-empty namespace).
    PreconditionFailed,
    /// Admin only: a value is not acceptable.
    InvalidArgument,
}

/// A refused request: its kind for the peer's reaction, and a text for a human.
#[derive(Clone, Debug, thiserror::Error)]
pub struct BrokerError {
    pub kind: BrokerErrorKind,
    pub message: String,
    /// Where the admin REST of the broker is that can do it.
    pub elsewhere: Option<Arc<WebAddress>>,
}

/// Where the admin REST of a broker is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebAddress {
    pub url: String,
    /// Over TLS, if it has such a port.
    pub url_tls: Option<String>,
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl BrokerError {
    pub fn new(kind: BrokerErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), elsewhere: None }
    }

    /// Another broker serves it: `ServiceNotReady`.
    pub fn served_elsewhere(message: impl Into<String>, there: WebAddress) -> Self {
        let elsewhere = Some(there).filter(|there| !there.url.is_empty() || there.url_tls.is_some()).map(Arc::new);
        Self { elsewhere, ..Self::new(BrokerErrorKind::ServiceNotReady, message) }
    }

    pub fn stopping() -> Self {
        Self::new(BrokerErrorKind::ServiceNotReady, "the broker is stopping")
    }
}

pub fn topic_not_found(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::TopicNotFound, format!("Topic {topic} not found"))
}
