//! AMQP's errors. Each one closes a channel or the connection.

use std::fmt;

use authentication::UserError;
use broker::api::{BrokerError, BrokerErrorKind};
use network::AuditedError;

/// A reply code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    SyntaxError = 502,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

/// An error that the client is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exception {
    pub(crate) code: Code,
    pub(crate) text: String,
}

impl Code {
    pub(crate) fn because(self, text: impl Into<String>) -> Exception {
        Exception { code: self, text: text.into() }
    }

    pub(crate) fn closes_only_channel(self) -> bool {
        matches!(self, Code::AccessRefused | Code::NotFound | Code::ResourceLocked | Code::PreconditionFailed)
    }

    fn name(self) -> &'static str {
        match self {
            Code::ConnectionForced => "CONNECTION_FORCED",
            Code::AccessRefused => "ACCESS_REFUSED",
            Code::NotFound => "NOT_FOUND",
            Code::ResourceLocked => "RESOURCE_LOCKED",
            Code::PreconditionFailed => "PRECONDITION_FAILED",
            Code::FrameError => "FRAME_ERROR",
            Code::SyntaxError => "SYNTAX_ERROR",
            Code::CommandInvalid => "COMMAND_INVALID",
            Code::ChannelError => "CHANNEL_ERROR",
            Code::UnexpectedFrame => "UNEXPECTED_FRAME",
            Code::NotAllowed => "NOT_ALLOWED",
            Code::NotImplemented => "NOT_IMPLEMENTED",
            Code::InternalError => "INTERNAL_ERROR",
        }
    }
}

impl fmt::Display for Exception {
    /// The form of RabbitMQ's reply texts, which applications match.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.code.name(), self.text)
    }
}

impl AuditedError for Exception {
    fn outcome(&self) -> (u16, String) {
        let status = match self.code {
            Code::AccessRefused => 403,
            Code::NotFound => 404,
            Code::InternalError => 503,
            _ => 400,
        };
        (status, self.code.name().to_owned())
    }
}

impl From<UserError> for Exception {
    fn from(error: UserError) -> Exception {
        let code = match error {
            UserError::Invalid(_) | UserError::Conflict(_) | UserError::InUse(_) | UserError::NotInForce(_) => {
                Code::PreconditionFailed
            }
            UserError::NotFound(_) => Code::NotFound,
            UserError::Denied(_) => Code::AccessRefused,
            UserError::Unavailable(_) | UserError::Store(_) => Code::InternalError,
        };
        code.because(error.to_string())
    }
}

impl From<BrokerError> for Exception {
    /// What may pass closes the connection, because that is what clients recover from by themselves.
    fn from(error: BrokerError) -> Exception {
        use BrokerErrorKind as Kind;
        let code = match error.kind {
            Kind::Unauthorized | Kind::ConsumerBusy | Kind::ProducerBusy | Kind::ProducerFenced => Code::AccessRefused,
            Kind::TopicNotFound | Kind::SubscriptionNotFound | Kind::ConsumerNotFound | Kind::NotFound => {
                Code::NotFound
            }
            Kind::ProducerBlockedQuotaExceeded
            | Kind::ProducerFailedQuotaExceeded
            | Kind::TooManyRequests
            | Kind::TopicTerminated
            | Kind::InvalidTopicName
            | Kind::IncompatibleSchema
            | Kind::InvalidSchema
            | Kind::ConsumerAssign
            | Kind::NotAllowed
            | Kind::TransactionConflict
            | Kind::AlreadyExists
            | Kind::PreconditionFailed
            | Kind::InvalidArgument => Code::PreconditionFailed,
            Kind::Unknown | Kind::Metadata | Kind::Persistence | Kind::ServiceNotReady => Code::InternalError,
        };
        code.because(error.message)
    }
}
