//! The errors that clients are told, and the code that each error of the broker becomes.

use broker::api::{BrokerError, BrokerErrorKind as Kind};
use kafka_protocol::protocol::StrBytes;
use metadata::MetadataError;

use crate::Code;

/// The longest message in bytes. Messages quote what clients send, and a string of a response holds at most 32 767.
const MAX_MESSAGE_BYTES: usize = 1024;

/// An error code with a message for humans.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Refusal {
        let mut message = message.into();
        if message.len() > MAX_MESSAGE_BYTES {
            message = message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned();
        }
        Refusal { code, message }
    }

    pub(crate) fn code(&self) -> i16 {
        self.code.code()
    }

    /// Returns the message as responses carry it.
    pub(crate) fn text(&self) -> Option<StrBytes> {
        Some(crate::text(&*self.message))
    }

    /// Replaces the code for "ask again, perhaps elsewhere" with the one that has this meaning in another API.
    pub(crate) fn retried_as(self, code: Code) -> Refusal {
        if self.code == Code::NotLeaderOrFollower { Refusal { code, ..self } } else { self }
    }
}

/// The code is that of a request about a partition. Whatever may pass becomes NOT_LEADER_OR_FOLLOWER, the only code that
/// all clients retry in Produce, Fetch and ListOffsets.
impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Refusal {
        let code = match error.kind {
            Kind::TooManyRequests if error.is_tenant_limit() => Code::PolicyViolation,
            Kind::Unknown
            | Kind::Metadata
            | Kind::ServiceNotReady
            | Kind::TooManyRequests
            | Kind::ProducerBusy
            | Kind::ConsumerBusy
            | Kind::ConsumerAssign
            | Kind::ConsumerNotFound => Code::NotLeaderOrFollower,
            Kind::Persistence => Code::RequestTimedOut,
            Kind::TopicNotFound | Kind::NotFound => Code::UnknownTopicOrPartition,
            Kind::SubscriptionNotFound => Code::GroupIdNotFound,
            Kind::InvalidTopicName => Code::InvalidTopicException,
            Kind::IncompatibleSchema | Kind::InvalidSchema => Code::InvalidRecord,
            Kind::ProducerBlockedQuotaExceeded
            | Kind::ProducerFailedQuotaExceeded
            | Kind::TopicTerminated
            | Kind::ProducerFenced
            | Kind::NotAllowed
            | Kind::PreconditionFailed => Code::PolicyViolation,
            Kind::TransactionConflict => Code::InvalidTxnState,
            Kind::Unauthorized => Code::TopicAuthorizationFailed,
            Kind::AlreadyExists => Code::TopicAlreadyExists,
            Kind::InvalidArgument => Code::InvalidRequest,
        };
        Refusal::new(code, error.message)
    }
}

impl From<MetadataError> for Refusal {
    fn from(error: MetadataError) -> Refusal {
        let code = match error {
            MetadataError::InvalidPath { .. } | MetadataError::TooLarge { .. } => Code::InvalidRequest,
            _ => Code::NotLeaderOrFollower,
        };
        Refusal::new(code, error.to_string())
    }
}
