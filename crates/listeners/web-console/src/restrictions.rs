//! What the operator can keep from the console's users: changes, and the content of messages.

use admin::reply::Refusal;
use admin::{Admin, has_own_origin};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::{Console, Settings, session, sql};

/// Middleware that refuses every change from a browser if the console is read-only.
///
/// A browser adds the header `Origin` to each request that is not a GET or HEAD, and no script can remove it. The tools
/// and other brokers do not send it.
pub(crate) async fn refuse_changes(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    // A statement of the query page is posted, but can only read. Signing in and out changes only the browser.
    let is_change = !request.method().is_safe() && ![sql::ROOT, session::PATH].contains(&request.uri().path());
    if Console::of(&admin).settings.is_read_only && is_change && request.headers().contains_key(header::ORIGIN) {
        let reason = "the console is read-only (consoleReadOnly=true): make the change with `hulse admin`";
        return Refusal::new(StatusCode::FORBIDDEN, reason).into_response();
    }
    next.run(request).await
}

/// Implements [`admin::Extension::judge_view`].
pub(crate) fn judge_view(settings: &Settings, request: &Request) -> Option<Result<(), Refusal>> {
    let (is_socket, headers) = (request.uri().path().starts_with("/ws/"), request.headers());
    let is_console =
        session::csrf(request).is_some() || if is_socket { is_own_page(headers) } else { is_browser(headers) };
    let reason = "the console shows no messages (consoleHidePayloads=true): read them with `hulse admin`";
    is_console
        .then(|| if settings.are_payloads_hidden { Err(Refusal::new(StatusCode::FORBIDDEN, reason)) } else { Ok(()) })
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
