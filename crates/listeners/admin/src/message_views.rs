//! Requests that return the content of messages. They are audited, and an extension may refuse them to its pages.
//!
//! A route opts in with `Endpoint::showing_messages`. Its record has the log target [`TARGET`], so that views are
//! filtered and kept apart from changes. It names the messages, and never has any of their content.

use authorization::Caller;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use telemetry::{AuditKind, AuditReport};
use tracing::info;

use crate::Admin;
use crate::path::PathParams;
use crate::redirect::BrokerRedirect;

/// The log target of the records.
pub const TARGET: &str = "audit::messages";

/// The most that is logged of a text from a refused request. Such a request needs no permission.
const MAX_REFUSED_BYTES: usize = 256;

/// A response extension with what the handler has read, if the path does not tell.
#[derive(Clone, Debug)]
pub enum Viewed {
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
    let of_page = admin.extensions.iter().find_map(|extension| extension.judge_view(&request));
    if of_page.is_none() && request.uri().path().starts_with("/ws/") {
        // Consuming is not viewing.
        return serve(admin, request).await;
    }
    let (mut parts, body) = request.into_parts();
    let caller = parts.extensions.get::<Caller>().cloned().unwrap_or_default();
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let params = PathParams::read(&mut parts, &admin).await.ok();
    let response = match of_page {
        Some(Err(refusal)) => refusal.into_response(),
        Some(Ok(())) | None => serve(admin, Request::from_parts(parts, body)).await,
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
    // The query of a WebSocket may contain credentials.
    let path = bounded(uri.path().to_owned());
    let topic = topic.map(bounded);
    let messages = messages.map(bounded);
    let report = AuditReport {
        kind: AuditKind::View,
        role: caller.role(),
        original: caller.original_principal(),
        from: caller.address(),
        status: status.as_u16(),
        fields: &[
            ("method", Some(method.as_str())),
            ("path", Some(path.as_str())),
            ("topic", topic.as_deref()),
            ("messages", messages.as_deref()),
        ],
    };
    report.send();
    info!(
        target: TARGET,
        role = report.role.map(telemetry::logged_role),
        original = report.original.map(telemetry::logged_role),
        from = report.from.map(|address| address.to_string()),
        method = method.as_str(),
        path,
        topic,
        messages,
        status = report.status,
        "message view"
    );
    response
}
