//! The errors of Confluent's Schema Registry API.

use axum::http::StatusCode;
use broker::api::subjects::SubjectError;
use broker::api::{BrokerError, BrokerErrorKind};
use serde::Serialize;

pub(super) const FORBIDDEN: u16 = 40301;
pub(super) const NO_LEVEL: u16 = 40408;
pub(super) const NO_MODE: u16 = 40409;
pub(super) const INVALID_SCHEMA: u16 = 42201;
pub(super) const INVALID_VERSION: u16 = 42202;
pub(super) const INVALID_LEVEL: u16 = 42203;
pub(super) const INVALID_MODE: u16 = 42204;
pub(super) const INVALID_SUBJECT: u16 = 42208;

/// The body of an error response.
#[derive(Serialize)]
pub(super) struct Failure {
    /// An HTTP status, or one with two more digits.
    error_code: u16,
    message: String,
}

impl Failure {
    pub(super) fn new(error_code: u16, message: impl Into<String>) -> Self {
        Self { error_code, message: message.into() }
    }

    pub(super) fn status(&self) -> StatusCode {
        let status = if self.error_code < 1000 { self.error_code } else { self.error_code / 100 };
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

impl From<SubjectError> for Failure {
    fn from(error: SubjectError) -> Self {
        let code = match &error {
            SubjectError::NoSubject(_) => 40401,
            SubjectError::NoVersion(_) => 40402,
            SubjectError::NoSchema => 40403,
            SubjectError::SoftDeleted(None) => 40404,
            SubjectError::NotSoftDeleted(None) => 40405,
            SubjectError::SoftDeleted(Some(_)) => 40406,
            SubjectError::NotSoftDeleted(Some(_)) => 40407,
            SubjectError::Incompatible(_) => 40901,
            SubjectError::Invalid(_) => INVALID_SCHEMA,
            SubjectError::NotPermitted(_)
            | SubjectError::Broker(BrokerError { kind: BrokerErrorKind::NotAllowed, .. }) => 42205,
            SubjectError::Referenced { .. } => 42206,
            SubjectError::TooLarge(_) => 42209,
            SubjectError::Broker(_) => 50001,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<BrokerError> for Failure {
    fn from(error: BrokerError) -> Self {
        SubjectError::Broker(error).into()
    }
}
