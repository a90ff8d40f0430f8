//! A refused request, and which code an error of the broker becomes.

use std::str::FromStr;

use broker::api::{BrokerError, BrokerErrorKind, FetchError};
use network::AuditedError;
use serde::de::DeserializeOwned;

use crate::wire::{Command, Malformed, code};

/// The limit for a body in JSON, such as that of a heartbeat.
const MAX_JSON_BYTES: usize = 1 << 20;

/// The code and the remark of a response that reports a failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{remark}")]
pub(crate) struct Refusal {
    pub(crate) code: i32,
    pub(crate) remark: String,
}

impl Refusal {
    pub(crate) fn new(code: i32, remark: impl Into<String>) -> Refusal {
        Refusal { code, remark: remark.into() }
    }

    /// The request is wrong. RocketMQ's clients know no more precise code for that.
    pub(crate) fn invalid(remark: impl Into<String>) -> Refusal {
        Refusal::new(code::SYSTEM_ERROR, remark)
    }

    /// The client should try again.
    pub(crate) fn unavailable(remark: impl Into<String>) -> Refusal {
        Refusal::new(code::SERVICE_NOT_AVAILABLE, remark)
    }
}

impl AuditedError for Refusal {
    fn outcome(&self) -> (u16, String) {
        let status = match self.code {
            code::NO_PERMISSION => 403,
            code::TOPIC_NOT_EXIST => 404,
            code::SYSTEM_BUSY | code::SERVICE_NOT_AVAILABLE => 503,
            _ => 400,
        };
        (status, self.code.to_string())
    }
}

impl From<Refusal> for Command {
    fn from(Refusal { code, remark }: Refusal) -> Command {
        Command { remark, ..Command::new(code) }
    }
}

impl From<Malformed> for Refusal {
    fn from(Malformed(why): Malformed) -> Refusal {
        Refusal::new(code::MESSAGE_ILLEGAL, format!("the message is illegal: {why}"))
    }
}

impl From<FetchError> for Refusal {
    fn from(error: FetchError) -> Refusal {
        match error {
            FetchError::Moved | FetchError::Corrupt(_) | FetchError::Storage(_) => {
                Refusal::unavailable(error.to_string())
            }
            FetchError::OutOfRange(_) | FetchError::Unindexed(_) => Refusal::invalid(error.to_string()),
        }
    }
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Refusal {
        use BrokerErrorKind::*;
        let code = match error.kind {
            Unauthorized | TopicTerminated | ProducerFenced => code::NO_PERMISSION,
            TopicNotFound | NotFound | InvalidTopicName => code::TOPIC_NOT_EXIST,
            SubscriptionNotFound => code::SUBSCRIPTION_GROUP_NOT_EXIST,
            ServiceNotReady | Metadata | Persistence => code::SERVICE_NOT_AVAILABLE,
            TooManyRequests | ProducerBlockedQuotaExceeded | ProducerFailedQuotaExceeded => code::SYSTEM_BUSY,
            IncompatibleSchema | InvalidSchema => code::MESSAGE_ILLEGAL,
            Unknown | ConsumerBusy | ConsumerNotFound | ProducerBusy | ConsumerAssign | NotAllowed
            | TransactionConflict | AlreadyExists | PreconditionFailed | InvalidArgument => code::SYSTEM_ERROR,
        };
        Refusal::new(code, error.message)
    }
}

impl Command {
    /// Returns a field that the request must have.
    pub(crate) fn text(&self, name: &str) -> Result<&str, Refusal> {
        self.fields.get(name).ok_or_else(|| Refusal::invalid(format!("the request has no field `{name}`")))
    }

    /// Returns a number that the request must have.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<T, Refusal> {
        self.text(name)?.parse().map_err(|_| Refusal::invalid(format!("the field `{name}` is not a valid number")))
    }

    pub(crate) fn optional_number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Refusal> {
        self.fields.get(name).map(|_| self.number(name)).transpose()
    }

    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        if self.body.len() > MAX_JSON_BYTES {
            return Err(Refusal::invalid(format!("the body has more than {MAX_JSON_BYTES} bytes")));
        }
        serde_json::from_slice(&self.body).map_err(|error| Refusal::invalid(format!("cannot parse the body: {error}")))
    }
}
