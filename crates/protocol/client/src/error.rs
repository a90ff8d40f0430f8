//! What can go wrong, by operation; the type says whether trying again can help.

use std::sync::Arc;
use std::time::Duration;

use pulsar_proto::MessageId as Id;
use pulsar_proto::proto::ServerError;
use pulsar_proto::topic_name::NameError;
use thiserror::Error;

use crate::credentials::CredentialsError;

/// Why there is no connection.
#[derive(Debug, Clone, Error)]
pub enum ConnectError {
    #[error("cannot connect to {address}")]
    Connect { address: String, source: Arc<std::io::Error> },
    /// The server is not believed, or ended the handshake.
    #[error("cannot speak TLS with {address}")]
    Tls { address: String, source: Arc<std::io::Error> },
    #[error("{address} is to be reached over TLS, but the client has no settings for it")]
    NoTls { address: String },
    #[error("cannot show credentials to {address}")]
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

/// Why a request to a broker has no answer that helps.
#[derive(Debug, Clone, Error)]
pub enum RequestError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Outcome unknown.
    #[error("the connection to {address} was lost")]
    Lost { address: String },
    /// Outcome unknown.
    #[error("{address} did not answer within {after:?}")]
    NoAnswer { address: String, after: Duration },
    #[error("{message} ({code:?})")]
    Refused { code: ServerError, message: String },
    #[error("{address} gave an answer of another kind than was asked for")]
    Unexpected { address: String },
    #[error("no broker owns the topic after {redirects} redirects")]
    Redirects { redirects: u32 },
}

/// Why a producer, consumer or reader could not be opened, or cannot go on.
#[derive(Debug, Clone, Error)]
pub enum OpenError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("cannot {doing} {topic}")]
    Request { doing: &'static str, topic: String, source: RequestError },
    #[error("no topic was named")]
    NoTopic,
}

/// Why a message has no receipt.
#[derive(Debug, Clone, Error)]
pub enum SendError {
    #[error("the producer is closed")]
    Closed,
    /// Nothing was sent.
    #[error("message of {bytes} bytes is larger than the server's limit of {limit_bytes}")]
    TooLarge { bytes: usize, limit_bytes: usize },
    /// The server did not store the message.
    #[error("the server refused the message: {message} ({code:?})")]
    Refused { code: ServerError, message: String },
    /// Outcome unknown: the server may have stored the message.
    #[error("no receipt within {after:?}; the message may have been stored all the same")]
    Timeout { after: Duration },
    /// Outcome unknown for what was under way; nothing more can be sent.
    #[error("the producer cannot go on")]
    Ended(#[from] Arc<OpenError>),
}

/// Why there is no message.
#[derive(Debug, Clone, Error)]
pub enum ReceiveError {
    #[error("the consumer is closed")]
    Closed,
    /// The subscription cannot go on.
    #[error("the consumer cannot go on")]
    Ended(#[from] Arc<OpenError>),
    /// This one message cannot be handed out; the next call goes on with the next one.
    #[error("cannot read message {id} of {topic}: {reason}")]
    Unreadable { topic: Arc<str>, id: Id, reason: String },
}

/// Why an acknowledgement is not known to be stored.
#[derive(Debug, Clone, Error)]
pub enum AckError {
    #[error("the consumer is closed")]
    Closed,
    #[error("the message is not one of this consumer's topics")]
    OtherTopic,
    #[error("cumulative acknowledgement needs an exclusive or failover subscription")]
    NotCumulative,
    #[error("cannot acknowledge")]
    Request(#[from] RequestError),
}

impl RequestError {
    /// Whether the same request may succeed later, for somebody who has been served before.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            RequestError::Connect(ConnectError::Closed) => false,
            RequestError::Connect(ConnectError::Refused { code, .. }) | RequestError::Refused { code, .. } => {
                !is_final(*code)
            }
            _ => true,
        }
    }

    /// Whether the same request may succeed soon, for somebody who has never been served: only what a server says while it
    /// starts or moves a topic. Everything else is told at once.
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

/// Codes that no retry changes. The rest passes: a topic that moves, a name or an exclusive subscription that the server
/// still sees taken by our own old connection, storage that comes back.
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
