//! Answers: the one place that chooses status codes for what the broker says.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use broker::door::WebAddress;
use broker::{BrokerError, BrokerErrorKind};
use serde_json::json;

use crate::elsewhere::Elsewhere;
pub(crate) use crate::request::ForceQuery;

/// A refused request.
#[derive(Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    reason: String,
    form: Form,
    /// What the broker said, if it was the broker and nobody has found the words for it yet.
    kind: Option<BrokerErrorKind>,
}

#[derive(Debug)]
enum Form {
    /// `{"reason":"…"}`
    Json,
    Text,
    /// Another broker can do it.
    Redirect(Elsewhere),
}

pub(crate) type Answer = Result<Response, Refusal>;

impl Refusal {
    pub(crate) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into(), form: Form::Json, kind: None }
    }

    /// 307: the same request is to be made at the broker there.
    pub(crate) fn elsewhere(there: WebAddress) -> Self {
        let form = Form::Redirect(Elsewhere(there.into()));
        Self { form, ..Self::new(StatusCode::TEMPORARY_REDIRECT, String::new()) }
    }

    /// 404.
    pub(crate) fn not_found(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason)
    }

    /// 412.
    pub(crate) fn precondition(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, reason)
    }

    /// 501: `what` (with its verb) would have no effect in this version, so it is not accepted.
    pub(crate) fn not_yet(what: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, format!("{what} not supported yet"))
    }

    /// 400 with plain text: the body is not what is expected here.
    pub(crate) fn malformed(error: impl std::fmt::Display) -> Self {
        let reason = format!("cannot read the JSON body: {error}");
        Self { form: Form::Text, ..Self::new(StatusCode::BAD_REQUEST, reason) }
    }

    /// Puts an endpoint's own code where the original has one; refusals of another status stay as they are.
    pub(crate) fn instead_of(self, usual: StatusCode, own: StatusCode) -> Self {
        if self.status == usual { Self { status: own, ..self } } else { self }
    }
}

/// Results whose refusal by the broker gets an endpoint's own code and words.
pub(crate) trait Say<T> {
    /// What to answer when the broker refused for a reason of `kind`; other refusals stay as they are.
    fn say(self, kind: BrokerErrorKind, status: StatusCode, reason: impl Into<String>) -> Result<T, Refusal>;
}

impl<T, E: Into<Refusal>> Say<T> for Result<T, E> {
    fn say(self, kind: BrokerErrorKind, status: StatusCode, reason: impl Into<String>) -> Result<T, Refusal> {
        self.map_err(|error| match error.into() {
            refusal if refusal.kind == Some(kind) => Refusal::new(status, reason),
            refusal => refusal,
        })
    }
}

#[cfg(test)]
impl Refusal {
    /// Code and reason.
    pub(crate) fn line(&self) -> String {
        format!("{} {}", self.status.as_u16(), self.reason)
    }
}

impl From<BrokerError> for Refusal {
    fn from(error: BrokerError) -> Self {
        use BrokerErrorKind as Kind;
        let status = match error.kind {
            Kind::TopicNotFound | Kind::SubscriptionNotFound | Kind::ConsumerNotFound | Kind::NotFound => {
                StatusCode::NOT_FOUND
            }
            Kind::AlreadyExists | Kind::TransactionConflict => StatusCode::CONFLICT,
            Kind::PreconditionFailed | Kind::InvalidTopicName | Kind::InvalidArgument => {
                StatusCode::PRECONDITION_FAILED
            }
            Kind::ConsumerBusy | Kind::ProducerBusy => StatusCode::PRECONDITION_FAILED,
            Kind::IncompatibleSchema => StatusCode::CONFLICT,
            Kind::InvalidSchema => StatusCode::UNPROCESSABLE_ENTITY,
            Kind::Unauthorized => StatusCode::UNAUTHORIZED,
            Kind::NotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Kind::TopicTerminated => StatusCode::NOT_ACCEPTABLE,
            Kind::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Kind::ServiceNotReady => StatusCode::SERVICE_UNAVAILABLE,
            Kind::Unknown
            | Kind::Metadata
            | Kind::Persistence
            | Kind::ProducerBlockedQuotaExceeded
            | Kind::ProducerFailedQuotaExceeded
            | Kind::ConsumerAssign
            | Kind::ProducerFenced => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let form = error.elsewhere.map_or(Form::Json, |there| Form::Redirect(Elsewhere(there)));
        Self { status, reason: error.message, form, kind: Some(error.kind) }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        match self.form {
            Form::Json => (self.status, Json(json!({ "reason": self.reason }))).into_response(),
            Form::Text => (self.status, self.reason).into_response(),
            Form::Redirect(elsewhere) => elsewhere.into_response(),
        }
    }
}

/// 204, the original's answer to almost every successful change.
pub(crate) fn done() -> Answer {
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(crate) fn json<T: serde::Serialize>(value: T) -> Answer {
    Ok(Json(value).into_response())
}

pub(crate) fn text(body: impl Into<String>) -> Answer {
    Ok(([(header::CONTENT_TYPE, "text/plain")], body.into()).into_response())
}

/// Text that is no JSON under the content type of JSON: the original's form of lone words.
pub(crate) fn word(body: impl Into<String>) -> Answer {
    Ok(([(header::CONTENT_TYPE, "application/json")], body.into()).into_response())
}

/// 200 with an empty body: a policy that is not set, which clients read as null, or one of the few changes that say so.
pub(crate) fn nothing() -> Answer {
    Ok(StatusCode::OK.into_response())
}

/// The original's web server answers with a page of its own here, so clients fall back on the status line.
pub(crate) async fn unknown_path() -> Response {
    unknown()
}

pub(crate) fn unknown() -> Response {
    (StatusCode::NOT_FOUND, Html("<html><body><h2>HTTP ERROR 404 Not Found</h2></body></html>")).into_response()
}

pub(crate) async fn wrong_method() -> Response {
    (StatusCode::METHOD_NOT_ALLOWED, Html("<html><body><h2>HTTP ERROR 405 Method Not Allowed</h2></body></html>"))
        .into_response()
}

/// Reads a JSON body: `None` when it is empty or `null` (Go's way of sending an absent map), 400 with plain text when it is malformed.
pub(crate) fn body<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, Refusal> {
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(None);
    }
    serde_json::from_slice(bytes).map_err(Refusal::malformed)
}
