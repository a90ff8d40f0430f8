//! HTTP responses. This is the only place that maps the broker's errors to status codes.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use broker::api::WebAddress;
use broker::{BrokerError, BrokerErrorKind};
use serde_json::json;

use crate::redirect::BrokerRedirect;
pub(crate) use crate::request::ForceQuery;

/// An error response or a redirect.
#[derive(Debug)]
pub struct Refusal {
    status: StatusCode,
    reason: String,
    format: ResponseFormat,
    /// The kind of the broker error that this came from, until an endpoint replaces the status and message.
    kind: Option<BrokerErrorKind>,
}

/// How a [`Refusal`] is sent to the client.
#[derive(Debug)]
enum ResponseFormat {
    /// `{"reason":"…"}`
    Json,
    Text,
    /// A redirect to the broker that can serve the request.
    Redirect(BrokerRedirect),
}

/// The result of a request handler.
pub type Answer = Result<Response, Refusal>;

impl Refusal {
    pub fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into(), format: ResponseFormat::Json, kind: None }
    }

    /// A 307 response that makes the client repeat the request at another broker.
    pub(crate) fn redirect(target: WebAddress) -> Self {
        let format = ResponseFormat::Redirect(BrokerRedirect(target.into()));
        Self { format, ..Self::new(StatusCode::TEMPORARY_REDIRECT, String::new()) }
    }

    /// A 404 response.
    pub(crate) fn not_found(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason)
    }

    /// A 412 response.
    pub fn precondition(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, reason)
    }

    /// A 501 response for an unsupported feature. `what` names the feature and includes the verb, as in
    /// `geo-replication is`.
    pub(crate) fn not_implemented(what: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, format!("{what} not supported yet"))
    }

    /// A plain-text 400 response for an invalid body.
    pub(crate) fn malformed(error: impl std::fmt::Display) -> Self {
        let reason = format!("cannot read the JSON body: {error}");
        Self { format: ResponseFormat::Text, ..Self::new(StatusCode::BAD_REQUEST, reason) }
    }

    /// Replaces the status `usual` with `own`, for endpoints where Pulsar uses a different code. Other statuses are
    /// unchanged.
    pub(crate) fn replace_status(self, usual: StatusCode, own: StatusCode) -> Self {
        if self.status == usual { Self { status: own, ..self } } else { self }
    }
}

/// Lets an endpoint replace a broker error with its own status and message.
pub(crate) trait OverrideError<T> {
    /// Responds with `status` and `reason` if the broker failed with `kind`. Other errors are unchanged.
    fn override_error(self, kind: BrokerErrorKind, status: StatusCode, reason: impl Into<String>)
    -> Result<T, Refusal>;
}

impl<T, E: Into<Refusal>> OverrideError<T> for Result<T, E> {
    fn override_error(
        self,
        kind: BrokerErrorKind,
        status: StatusCode,
        reason: impl Into<String>,
    ) -> Result<T, Refusal> {
        self.map_err(|error| match error.into() {
            refusal if refusal.kind == Some(kind) => Refusal::new(status, reason),
            refusal => refusal,
        })
    }
}

#[cfg(test)]
impl Refusal {
    /// The status code and the reason, as one line.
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
        let format =
            error.redirect_to.map_or(ResponseFormat::Json, |target| ResponseFormat::Redirect(BrokerRedirect(target)));
        Self { status, reason: error.message, format, kind: Some(error.kind) }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        match self.format {
            ResponseFormat::Json => (self.status, Json(json!({ "reason": self.reason }))).into_response(),
            ResponseFormat::Text => (self.status, self.reason).into_response(),
            ResponseFormat::Redirect(redirect) => redirect.into_response(),
        }
    }
}

/// A 204 response, which Pulsar gives for almost every successful change.
pub(crate) fn no_content() -> Answer {
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub fn json<T: serde::Serialize>(value: T) -> Answer {
    Ok(Json(value).into_response())
}

/// JSON that neither a browser nor a proxy may store.
pub fn confidential_json<T: serde::Serialize>(value: T) -> Answer {
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(value)).into_response())
}

pub(crate) fn text(body: impl Into<String>) -> Answer {
    Ok(([(header::CONTENT_TYPE, "text/plain")], body.into()).into_response())
}

/// Unquoted text with the JSON content type, which is how Pulsar returns a single string.
pub(crate) fn bare_string(body: impl Into<String>) -> Answer {
    Ok(([(header::CONTENT_TYPE, "application/json")], body.into()).into_response())
}

/// A 200 response with an empty body. It is used for an unset policy, which clients read as null, and for the few
/// changes that Pulsar confirms this way.
pub(crate) fn empty_ok() -> Answer {
    Ok(StatusCode::OK.into_response())
}

/// The 404 response for an unknown path. Pulsar's web server returns an HTML page here, so clients fall back to the
/// status line.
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

/// Parses a JSON body. Returns `None` if it is empty or `null` (how the Go client sends an absent map), and a
/// plain-text 400 if it is malformed.
pub(crate) fn body<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, Refusal> {
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(None);
    }
    lenient_json::from_slice(bytes).map_err(Refusal::malformed)
}
