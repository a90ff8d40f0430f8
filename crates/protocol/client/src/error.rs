//! The client's error types, one per operation. The variant tells the caller whether a retry can help.

use std::sync::Arc;
use std::time::Duration;

use pulsar_proto::MessageId as Id;
use pulsar_proto::proto::ServerError;
use pulsar_proto::topic_name::NameError;
use thiserror::Error;

use crate::credentials::CredentialsError;

/// An error from opening a connection.
#[derive(Debug, Clone, Error)]
pub enum ConnectError {
    #[error("cannot connect to {address}")]
    Connect { address: String, source: Arc<std::io::Error> },
    /// The server's certificate is not trusted, or the server aborted the TLS handshake.
    #[error("TLS handshake with {address} failed")]
    Tls { address: String, source: Arc<std::io::Error> },
    #[error("{address} requires TLS, but the client has no TLS configuration")]
    NoTls { address: String },
    #[error("cannot obtain credentials to authenticate with {address}")]
    Credentials { address: String, source: CredentialsError },
    #[error("{address} did not complete the handshake within {after:?}")]
    Timeout { address: String, after: Duration },
    #[error("{address} refused the connection: {message} ({code:?})")]
    Refused { address: String, code: ServerError, message: String },
    #[error("{address} closed the connection during the handshake: is it the binary port of a Pulsar server?")]
    Handshake { address: String },
    #[error("the client was closed")]
    Closed,
}

/// An error from a request to a broker.
#[derive(Debug, Clone, Error)]
pub enum RequestError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection was lost, so the outcome of the request is unknown.
    #[error("the connection to {address} was lost")]
    Lost { address: String },
    /// The request timed out, so its outcome is unknown.
    #[error("{address} did not answer within {after:?}")]
    NoAnswer { address: String, after: Duration },
    #[error("{message} ({code:?})")]
    Refused { code: ServerError, message: String },
    #[error("{address} sent a response of an unexpected type")]
    Unexpected { address: String },
    #[error("no broker owns the topic after {redirects} redirects")]
    Redirects { redirects: u32 },
}

/// An error from opening or reopening a producer, consumer or reader.
#[derive(Debug, Clone, Error)]
pub enum OpenError {
    #[error(transparent)]
    Name(#[from] NameError),
    /// A request failed. `doing` names the operation, such as "subscribe to".
    #[error("cannot {doing} {topic}")]
    Request { doing: &'static str, topic: String, source: RequestError },
    #[error("cannot tell whether the pattern matches {topic}")]
    Undecided { topic: String, source: patterns::Undecided },
    #[error("no topic was specified")]
    NoTopic,
}

/// An error from sending a message.
#[derive(Debug, Clone, Error)]
pub enum SendError {
    #[error("the producer is closed")]
    Closed,
    /// The message exceeds the size limit and was not sent.
    #[error("message of {bytes} bytes is larger than the server's limit of {limit_bytes}")]
    TooLarge { bytes: usize, limit_bytes: usize },
    /// The server did not store the message.
    #[error("the server refused the message: {message} ({code:?})")]
    Refused { code: ServerError, message: String },
    /// The outcome is unknown: the server may have stored the message.
    #[error("send timeout: no receipt within {after:?}; the message may still have been stored")]
    Timeout { after: Duration },
    /// The producer cannot be reopened and accepts no more messages. The outcome of in-flight messages is unknown.
    #[error("the producer failed permanently")]
    Ended(#[from] Arc<OpenError>),
}

/// An error from receiving a message.
#[derive(Debug, Clone, Error)]
pub enum ReceiveError {
    #[error("the consumer is closed")]
    Closed,
    /// The consumer cannot resubscribe and receives no more messages.
    #[error("the consumer failed permanently")]
    Ended(#[from] Arc<OpenError>),
    /// A single message cannot be delivered. The next call continues with the next message.
    #[error("cannot read message {id} of {topic}: {reason}")]
    Unreadable { topic: Arc<str>, id: Id, reason: String },
}

/// An error from acknowledging a message. The acknowledgement is not known to be stored.
#[derive(Debug, Clone, Error)]
pub enum AckError {
    #[error("the consumer is closed")]
    Closed,
    #[error("the message does not belong to any of this consumer's topics")]
    OtherTopic,
    #[error("cumulative acknowledgement needs an exclusive or failover subscription")]
    NotCumulative,
    #[error("cannot acknowledge")]
    Request(#[from] RequestError),
}

impl OpenError {
    /// Returns the broker's error code, if it refused the request.
    pub fn code(&self) -> Option<ServerError> {
        match self {
            OpenError::Request { source: RequestError::Refused { code, .. }, .. } => Some(*code),
            _ => None,
        }
    }

    pub(crate) fn is_topic_not_found(&self) -> bool {
        self.code() == Some(ServerError::TopicNotFound)
    }
}

impl RequestError {
    /// Returns whether a retry may succeed. A producer or consumer that was open before reconnects while this holds.
    pub fn is_transient(&self) -> bool {
        match self {
            RequestError::Connect(ConnectError::Closed) => false,
            RequestError::Connect(ConnectError::Refused { code, .. }) | RequestError::Refused { code, .. } => {
                !is_final(*code)
            }
            _ => true,
        }
    }

    /// Returns whether the error is one that a server causes while it starts or moves a topic. Only these errors are
    /// retried when a producer or consumer is first opened; all others are reported immediately.
    pub(crate) fn is_starting(&self) -> bool {
        match self {
            RequestError::Refused { code, .. } | RequestError::Connect(ConnectError::Refused { code, .. }) => {
                matches!(code, ServerError::ServiceNotReady | ServerError::TooManyRequests)
            }
            RequestError::Lost { .. } => true,
            _ => false,
        }
    }
}

/// Returns whether `code` is a permanent error. All other errors are temporary, such as a topic that is moving, a name
/// or exclusive subscription still held by this client's old connection, or a storage outage.
fn is_final(code: ServerError) -> bool {
    matches!(
        code,
        ServerError::AuthenticationError
            | ServerError::AuthorizationError
            | ServerError::UnsupportedVersionError
            | ServerError::TopicNotFound
            | ServerError::SubscriptionNotFound
            | ServerError::TopicTerminatedError
            | ServerError::InvalidTopicName
            | ServerError::IncompatibleSchema
            | ServerError::ConsumerAssignError
            | ServerError::NotAllowedError
            | ServerError::ProducerFenced
            | ServerError::ProducerBlockedQuotaExceededException
    )
}
