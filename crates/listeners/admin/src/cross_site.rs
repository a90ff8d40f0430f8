//! Refuses changes that a page of another site sends through its visitor's browser (cross-site request forgery).
//!
//! A browser asks the server before it sends another method than GET, HEAD or POST, a JSON body or a bearer token to
//! another site, and this server never agrees. That leaves the POST of a form, which is enough to clear a backlog.

use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::authentication::{METHOD, bearer_token};
use crate::reply::Refusal;

pub(crate) async fn refuse_forms(request: Request, next: Next) -> Response {
    if is_foreign_form(&request) {
        return Refusal::new(StatusCode::FORBIDDEN, "a page of another site may not post a form here").into_response();
    }
    next.run(request).await
}

fn is_foreign_form(request: &Request) -> bool {
    let text = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    // Only browsers send an origin.
    request.method() == Method::POST
        && request.headers().contains_key(header::ORIGIN)
        && !has_own_origin(request.headers())
        && text("sec-fetch-site") != "same-origin"
        && !text("content-type").starts_with("application/json")
        && bearer_token(request.headers()).is_none()
        // A form cannot set this header, which the console's sessions have.
        && !request.headers().contains_key(METHOD)
}

/// Whether the header `Origin` names the host to which the request was sent.
pub fn has_own_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(header::ORIGIN).and_then(|origin| origin.split_once("://"));
    origin.is_some_and(|(_, authority)| Some(authority) == text(header::HOST))
}
