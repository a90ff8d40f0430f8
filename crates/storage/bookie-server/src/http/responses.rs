//! Helpers that build HTTP responses (plain text with a status, or JSON) and parse parameters.

use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use runtime::HashMap;
use serde::Serialize;

/// The query parameters. If a name is repeated, the last value wins.
pub(super) type Params = HashMap<String, String>;

pub(super) fn text(status: StatusCode, body: impl Into<String>) -> Response {
    (status, body.into()).into_response()
}

pub(super) fn ok(body: impl Into<String>) -> Response {
    text(StatusCode::OK, body)
}

/// A 404 response, which BookKeeper also uses for invalid parameters.
pub(super) fn not_found(body: impl Into<String>) -> Response {
    text(StatusCode::NOT_FOUND, body)
}

pub(super) fn bad_request(body: impl Into<String>) -> Response {
    text(StatusCode::BAD_REQUEST, body)
}

/// A 500 response with the error's message.
pub(super) fn failed(error: impl std::fmt::Display) -> Response {
    text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

/// A 501 response, for an endpoint that this version does not implement.
pub(super) fn not_implemented(why: &str) -> Response {
    text(StatusCode::NOT_IMPLEMENTED, why)
}

pub(super) fn json(body: &impl Serialize) -> Response {
    match serde_json::to_string_pretty(body) {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => failed(error),
    }
}

/// Returns BookKeeper's error response unless `method` is the expected one. HEAD counts as GET.
pub(super) fn require_method(wanted: &Method, method: &Method) -> Result<(), Response> {
    let is_fine = method == wanted || (wanted == Method::GET && method == Method::HEAD);
    if is_fine { Ok(()) } else { Err(not_found(format!("Not found method. Should be {wanted} method"))) }
}

/// Parses the query parameter `name` as an integer, if it is present.
pub(super) fn number(params: &Params, name: &str) -> Result<Option<i64>, Response> {
    let Some(text) = params.get(name) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| bad_request(format!("{name}={text}: expected a whole number")))
}
