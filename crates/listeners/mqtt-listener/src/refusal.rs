//! The reason codes for the broker's errors.

use authorization::Caller;
use broker::api::{BrokerError, BrokerErrorKind};
use mqtt_proto::Reason;

/// Returns the code for an error. [`Reason::SERVER_BUSY`] means that the outcome is unknown or that a later attempt may
/// succeed. No acknowledgement can say that, so the connection is closed and the client sends its packet again.
pub(crate) fn reason_of(error: &BrokerError) -> Reason {
    use BrokerErrorKind as Kind;
    match error.kind {
        Kind::TooManyRequests if error.is_tenant_limit() => Reason::QUOTA_EXCEEDED,
        Kind::Unknown | Kind::Metadata | Kind::Persistence | Kind::ServiceNotReady | Kind::TooManyRequests => {
            Reason::SERVER_BUSY
        }
        Kind::Unauthorized => Reason::NOT_AUTHORIZED,
        Kind::ProducerBlockedQuotaExceeded | Kind::ProducerFailedQuotaExceeded => Reason::QUOTA_EXCEEDED,
        Kind::TopicNotFound | Kind::NotFound | Kind::InvalidTopicName => Reason::INVALID_TOPIC,
        Kind::ConsumerBusy
        | Kind::SubscriptionNotFound
        | Kind::ConsumerNotFound
        | Kind::TopicTerminated
        | Kind::ProducerBusy
        | Kind::IncompatibleSchema
        | Kind::InvalidSchema
        | Kind::ConsumerAssign
        | Kind::NotAllowed
        | Kind::ProducerFenced
        | Kind::TransactionConflict
        | Kind::AlreadyExists
        | Kind::PreconditionFailed
        | Kind::InvalidArgument => Reason::IMPLEMENTATION_SPECIFIC,
    }
}

/// Like [`reason_of`], for a SUBACK.
pub(crate) fn filter_reason_of(error: &BrokerError) -> Reason {
    match reason_of(error) {
        Reason::SERVER_BUSY => Reason::UNSPECIFIED,
        Reason::INVALID_TOPIC => Reason::INVALID_FILTER,
        reason => reason,
    }
}

/// Reports to the audit trail that `mqttAclFile` denies `access` to a name.
pub(crate) fn audit_acl_refusal(caller: &Caller, access: &str, name: &str) {
    telemetry::audit_refusal(caller.role(), None, caller.address(), &format_args!("{access} by mqttAclFile"), name);
}

pub(crate) fn unavailable(message: impl Into<String>) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
}
