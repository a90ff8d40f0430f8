//! The errors with which the broker rejects a request.

use std::fmt;
use std::sync::Arc;

use pulsar_proto::TopicName;

use crate::tenant_limits::{LIMIT_REACHED, LimitedResource};

/// Why a request was rejected, with one kind for each response a listener can give. Each listener maps the kinds to its
/// protocol in one exhaustive `match`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BrokerErrorKind {
    /// Nothing more precise is known.
    Unknown,
    /// The metadata store failed, or an id refers to nothing. Clients retry.
    Metadata,
    /// A durable write failed or its outcome is unknown. Clients reconnect and send again.
    Persistence,
    /// The subscription cannot take this consumer, for example because it is exclusive and already has one.
    ConsumerBusy,
    /// The topic is not served here at the moment: it is fenced, loading or not owned, or the broker is stopping.
    /// Clients repeat the lookup.
    ServiceNotReady,
    /// The backlog exceeds its quota. Clients wait until it no longer does.
    ProducerBlockedQuotaExceeded,
    /// The backlog exceeds its quota, and clients must fail their pending sends.
    ProducerFailedQuotaExceeded,
    TopicNotFound,
    SubscriptionNotFound,
    ConsumerNotFound,
    TooManyRequests,
    TopicTerminated,
    /// The topic cannot take this producer, for example because its name is in use.
    ProducerBusy,
    InvalidTopicName,
    IncompatibleSchema,
    /// The schema definition itself is invalid.
    InvalidSchema,
    /// A Key_Shared consumer cannot be assigned the hash ranges that it asks for.
    ConsumerAssign,
    NotAllowed,
    /// Another producer has exclusive access to the topic.
    ProducerFenced,
    /// The message is already acknowledged, or pending in another transaction. Clients abort their transaction.
    TransactionConflict,
    /// The caller lacks the required permission. Clients give up.
    Unauthorized,
    /// Admin API only: the object to be created already exists.
    AlreadyExists,
    /// Admin API only: the tenant, namespace or cluster does not exist.
    NotFound,
    /// Admin API only: the object cannot be changed in its current state (connected clients, non-empty namespace).
    PreconditionFailed,
    /// Admin API only: a value is invalid.
    InvalidArgument,
}

/// A rejected request: a kind that decides how the client reacts, and a message for humans.
#[derive(Clone, Debug, thiserror::Error)]
pub struct BrokerError {
    pub kind: BrokerErrorKind,
    pub message: String,
    /// The admin REST address of the broker that can serve the request.
    pub redirect_to: Option<Arc<WebAddress>>,
    cause: Option<Cause>,
}

/// The causes on which callers act although they share their kind with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Stopping,
    GaveWay,
    TooLarge,
    TenantLimit,
    NamespaceLimit,
    UnknownRequest,
    UpToClient,
}

/// Brokers send each other only the kind and the text of an error, so these parts of the texts must not change.
const CAUSES_OF_PEERS: [(BrokerErrorKind, &str, Cause); 3] = [
    (BrokerErrorKind::TooManyRequests, LIMIT_REACHED, Cause::TenantLimit),
    (BrokerErrorKind::TooManyRequests, TOO_MANY_TOPICS, Cause::NamespaceLimit),
    (BrokerErrorKind::ServiceNotReady, UNKNOWN_REQUEST, Cause::UnknownRequest),
];

const TOO_MANY_TOPICS: &str = "Exceed maximum number of topics in namespace.";
const UNKNOWN_REQUEST: &str = "the request is malformed or unknown";

/// The address of a broker's admin REST API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebAddress {
    pub url: String,
    /// The HTTPS URL, if the broker has a TLS port.
    pub url_tls: Option<String>,
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl BrokerError {
    pub fn new(kind: BrokerErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), redirect_to: None, cause: None }
    }

    /// The error that another broker has sent. This is the only place that derives a cause from a text.
    pub fn of_peer(kind: BrokerErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        let known = CAUSES_OF_PEERS.iter().find(|(of, text, _)| *of == kind && message.contains(text));
        Self { cause: known.map(|(_, _, cause)| *cause), ..Self::new(kind, message) }
    }

    /// A `ServiceNotReady` error that redirects to the broker at `there`.
    pub fn served_elsewhere(message: impl Into<String>, there: WebAddress) -> Self {
        let redirect_to = Some(there).filter(|there| !there.url.is_empty() || there.url_tls.is_some()).map(Arc::new);
        Self { redirect_to, ..Self::new(BrokerErrorKind::ServiceNotReady, message) }
    }

    /// The `ServiceNotReady` error for requests that arrive while the broker is stopping.
    pub fn stopping() -> Self {
        Self { cause: Some(Cause::Stopping), ..Self::new(BrokerErrorKind::ServiceNotReady, "the broker is stopping") }
    }

    /// The outcome of a blocked message whose room in the publish buffer has gone to a smaller tenant. The clients of all
    /// protocols retry after its kind.
    pub fn gave_way() -> Self {
        let message = "the topic is blocked, and another tenant needs the publish buffer: send the message again later";
        Self { cause: Some(Cause::GaveWay), ..Self::new(BrokerErrorKind::ServiceNotReady, message) }
    }

    /// The refusal of a message that exceeds the maximum size of its topic, in Pulsar's words.
    pub fn too_large() -> Self {
        Self { cause: Some(Cause::TooLarge), ..Self::new(BrokerErrorKind::NotAllowed, "Exceed maximum message size") }
    }

    /// The refusal of one more topic or connection of a tenant.
    pub fn tenant_limit(resource: LimitedResource, tenant: &str, limit: u64) -> Self {
        let message = resource.reached_by(tenant, limit);
        Self { cause: Some(Cause::TenantLimit), ..Self::new(BrokerErrorKind::TooManyRequests, message) }
    }

    /// The refusal of one more topic in a namespace, in Pulsar's words.
    pub fn namespace_limit() -> Self {
        Self { cause: Some(Cause::NamespaceLimit), ..Self::new(BrokerErrorKind::TooManyRequests, TOO_MANY_TOPICS) }
    }

    /// The answer to a request of another broker that this release does not understand.
    pub fn unknown_request() -> Self {
        Self { cause: Some(Cause::UnknownRequest), ..Self::new(BrokerErrorKind::ServiceNotReady, UNKNOWN_REQUEST) }
    }

    /// Puts the name of an object or a step before the message.
    #[must_use]
    pub fn about(self, what: impl fmt::Display) -> Self {
        Self { message: format!("{what}: {}", self.message), redirect_to: None, ..self }
    }

    /// Marks a refusal that is no fault of the broker, although Pulsar gives it a [transient](Self::is_transient) kind.
    #[must_use]
    pub fn up_to_client(self) -> Self {
        Self { cause: Some(Cause::UpToClient), ..self }
    }

    /// Whether this is [`Self::up_to_client`] of this process.
    pub fn is_up_to_client(&self) -> bool {
        self.cause == Some(Cause::UpToClient)
    }

    /// Whether the same request may succeed later, here or at another broker. If it was a write, its outcome is unknown.
    pub fn is_transient(&self) -> bool {
        use BrokerErrorKind::{Metadata, Persistence, ServiceNotReady, TooManyRequests, Unknown};
        matches!(self.kind, Unknown | Metadata | Persistence | ServiceNotReady | TooManyRequests)
    }

    /// Whether a tenant is at its limit of topics or connections. Unlike an overload, that does not pass by itself, so a
    /// client is told at once. Pulsar's protocol, which brokers speak to each other, has one code for both.
    pub fn is_tenant_limit(&self) -> bool {
        self.cause == Some(Cause::TenantLimit)
    }

    pub fn is_namespace_limit(&self) -> bool {
        self.cause == Some(Cause::NamespaceLimit)
    }

    pub fn is_unknown_request(&self) -> bool {
        self.cause == Some(Cause::UnknownRequest)
    }

    /// Whether this is [`Self::too_large`] of this process.
    pub fn is_too_large(&self) -> bool {
        self.cause == Some(Cause::TooLarge)
    }

    /// Whether this is [`Self::stopping`] of this process, and not the reply of another broker.
    pub fn is_stopping(&self) -> bool {
        self.cause == Some(Cause::Stopping)
    }

    /// Whether this is [`Self::gave_way`] of this process.
    pub fn has_given_way(&self) -> bool {
        self.cause == Some(Cause::GaveWay)
    }
}

/// The `TopicNotFound` error, with Pulsar's message.
pub fn topic_not_found(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::TopicNotFound, format!("Topic {topic} not found"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_broker_recognises_the_causes_that_it_acts_on() {
        let tenant_limit = BrokerError::tenant_limit(LimitedResource::Topics, "shop", 3);
        for error in [tenant_limit, BrokerError::namespace_limit(), BrokerError::unknown_request()] {
            let error = error.about("a step");
            assert!(error.cause.is_some());
            assert_eq!(BrokerError::of_peer(error.kind, error.message.clone()).cause, error.cause);
            assert_eq!(BrokerError::of_peer(BrokerErrorKind::Unknown, error.message.clone()).cause, None);
            assert_eq!(BrokerError::new(error.kind, error.message).cause, None);
        }
    }
}
