//! Requests that return the content of messages. They are audited, and refused to the console if it hides payloads.
//!
//! A route opts in with `Endpoint::showing_messages`. Its record has the log target [`TARGET`], so that views are
//! filtered and kept apart from changes. It names the messages, and never has any of their content.

use authorization::Caller;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tracing::info;

use crate::cross_site::has_own_origin;
use crate::path::PathParams;
use crate::redirect::BrokerRedirect;
use crate::reply::Refusal;
use crate::{Admin, console_session};

pub(crate) const TARGET: &str = "audit::messages";

/// The most that is logged of a text from a refused request. Such a request needs no permission.
const MAX_REFUSED_BYTES: usize = 256;

/// A response extension with what the handler has read, if the path does not tell.
#[derive(Clone, Debug)]
pub(crate) enum Viewed {
    /// A message id, or a range of them.
    Messages(String),
    /// The tables of an SQL statement.
    Tables(String),
}

/// Lets `serve` check the permission and answer, and writes the audit record before the response is sent.
pub(crate) async fn audited<F: Future<Output = Response>>(
    admin: Admin,
    request: Request,
    serve: impl FnOnce(Admin, Request) -> F,
) -> Response {
    let is_session = request.uri().path().starts_with("/ws/");
    let is_console = console_session::csrf(&request).is_some()
        || if is_session { is_own_page(request.headers()) } else { is_browser(request.headers()) };
    if is_session && !is_console {
        // Consuming is not viewing.
        return serve(admin, request).await;
    }
    let (mut parts, body) = request.into_parts();
    let caller = parts.extensions.get::<Caller>().cloned().unwrap_or_default();
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let params = PathParams::read(&mut parts, &admin).await.ok();
    let response = if is_console && admin.settings().are_console_payloads_hidden {
        let reason = "the console shows no messages (consoleHidePayloads=true): read them with `hulse admin`";
        Refusal::new(StatusCode::FORBIDDEN, reason).into_response()
    } else {
        serve(admin, Request::from_parts(parts, body)).await
    };
    if response.extensions().get::<BrokerRedirect>().is_some() {
        // The broker that serves the request logs it.
        return response;
    }
    let mut topic = params.as_ref().and_then(|params| params.topic().ok()).map(|topic| topic.to_string());
    let mut messages = params.and_then(|params| Some([params.param("ledger")?, params.param("entry")?].join(":")));
    match response.extensions().get::<Viewed>().cloned() {
        Some(Viewed::Messages(ids)) => messages = Some(ids),
        Some(Viewed::Tables(tables)) => topic = Some(tables),
        None => {}
    }
    let status = response.status();
    let bounded = |mut text: String| {
        if status.as_u16() >= 400 && text.len() > MAX_REFUSED_BYTES {
            text.truncate(text.floor_char_boundary(MAX_REFUSED_BYTES));
            text.push('…');
        }
        text
    };
    info!(
        target: TARGET,
        role = caller.role(),
        original = caller.original_principal(),
        from = caller.address().map(|address| address.to_string()),
        method = method.as_str(),
        // The query of a WebSocket may contain credentials.
        path = bounded(uri.path().to_owned()),
        topic = topic.map(bounded),
        messages = messages.map(bounded),
        status = status.as_u16(),
        "message view"
    );
    response
}

/// Whether a REST request comes from a browser, such as from its address bar. A GET has no `Origin` there.
fn is_browser(headers: &HeaderMap) -> bool {
    // PowerShell also calls itself Mozilla, but names no language.
    is_mozilla(headers) && headers.contains_key(header::ACCEPT_LANGUAGE)
}

/// Whether a page of this server opens the WebSocket. Web applications have another origin. Some libraries, such as
/// Python's `websocket-client`, send the server's own.
fn is_own_page(headers: &HeaderMap) -> bool {
    is_mozilla(headers) && has_own_origin(headers)
}

/// Every browser begins its `User-Agent` in this way.
fn is_mozilla(headers: &HeaderMap) -> bool {
    headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}
