//! The reasons for which a connection is closed.

use network::{Closed, ConnectionLimitExceeded};
use pulsar_proto::FrameError;
use pulsar_proto::proto::base_command::Type;

use super::session::SessionViolation;

/// Why a connection is closed.
///
/// All reasons except the first six are the peer's fault. There is no meaningful response to them, so the connection
/// is closed without one, as Pulsar does.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error(transparent)]
    Network(#[from] Closed),
    #[error("refused: {0}")]
    Refused(ConnectionLimitExceeded),
    #[error("authentication failed")]
    AuthenticationFailed,
    #[error("a topic list watcher has outgrown the share of --memory-limit that the watchers of its tenant may use")]
    WatcherOutOfMemory,
    #[error("the pattern of a topic list watcher needs too much backtracking for a new topic")]
    WatcherUndecided,
    #[error("a watch of a V5 client has failed: {0}")]
    FeedFailed(broker::api::BrokerError),
    #[error("cannot look up the schema of a message, which is delivered again later: {0}")]
    SchemaUnavailable(broker::api::BrokerError),
    #[error(transparent)]
    Session(SessionViolation),
    #[error("cannot read a frame")]
    Frame(#[from] FrameError),
    #[error("command {0:?} is not valid in a request to a broker")]
    NotForBroker(Type),
    #[error("command {0:?} lacks a required field or contains an unknown value")]
    MissingField(Type),
    #[error("SEND for producer {0}, which is not open")]
    NoProducer(u64),
    #[error("FLOW without permits for consumer {0}")]
    NoPermits(u64),
    #[error("command {0:?} names more messages of one batch than a batch can have")]
    AckSetTooLarge(Type),
    #[error("cannot parse namespace `{0}`")]
    BadNamespace(String),
    /// The client's protocol version has no command for closing a single producer or consumer.
    #[error("protocol version {0} cannot close a single producer or consumer, so the whole connection is closed")]
    TooOldToCloseResource(i32),
}

impl CloseReason {
    /// Whether pending output should be flushed to the peer before the socket is closed.
    pub(super) fn is_graceful(&self) -> bool {
        matches!(
            self,
            Self::Network(Closed::Stopping)
                | Self::Refused(_)
                | Self::FeedFailed(_)
                | Self::AuthenticationFailed
                | Self::TooOldToCloseResource(_)
        )
    }
}
