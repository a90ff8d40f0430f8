//! Audit logging: decides which requests are logged, so that operators can see who changed what. For who looked at
//! messages, see `message_views`.

mod bodies;

use std::borrow::Cow;

use authorization::Caller;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http_server::AuditEvent;

use crate::Admin;
use crate::redirect::BrokerRedirect;

/// Prefix of the paths that contain a configuration key and its new value.
const CONFIGURATION: &str = "/admin/v2/brokers/configuration/";

/// Marks the response to a request that belongs to consuming, not to administration.
#[derive(Clone)]
pub(crate) struct Unaudited;

/// A response extension with which a handler says what it has changed. It replaces the body in the record.
#[derive(Clone)]
pub struct Changed(pub String);

/// Middleware that writes an audit line for every request that modifies something, including refused and, above all,
/// unauthorized ones.
pub(crate) async fn log_changes(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    // Publishing is not administration, and a WebSocket URL may contain a token.
    let is_messaging = ["/topics/", "/ws/"].iter().any(|root| request.uri().path().starts_with(root));
    let only_reads = admin.extensions.iter().any(|extension| extension.only_reads(&request));
    if AuditEvent::is_read_only(request.method()) || is_messaging || only_reads {
        return next.run(request).await;
    }
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let (request, body) = match bodies::copy(request).await {
        Ok(both) => both,
        Err(refusal) => return refusal.into_response(),
    };
    let answer = next.run(request).await;
    if answer.extensions().get::<Unaudited>().is_some() {
        return answer;
    }
    // A redirected request is logged by the broker that serves it, and an admitted upload when it has arrived.
    if answer.extensions().get::<BrokerRedirect>().is_none() && !answer.status().is_informational() {
        let path = uri.path_and_query().map_or("", |path| path.as_str());
        let is_secret = |key: &str| admin.settings().is_secret_key(key);
        let change = match answer.extensions().get::<Changed>() {
            Some(Changed(change)) => Some(change.clone()),
            None if answer.status().is_client_error() => None,
            None => body.map(|body| bodies::describe(&body, &is_secret)),
        };
        AuditEvent {
            role: caller.role(),
            original: caller.original_principal(),
            from: caller.address(),
            method: &method,
            path: &without_secret(path, is_secret),
            status: answer.status(),
        }
        .log_change(change.as_deref());
    }
    answer
}

/// Returns the path, with the value masked if the request sets a secret configuration key or property.
pub(crate) fn without_secret(path: &str, is_secret: impl Fn(&str) -> bool) -> Cow<'_, str> {
    let of_property = || path.strip_prefix("/admin/v2/namespaces/")?.splitn(3, '/').nth(2)?.strip_prefix("property/");
    match path.strip_prefix(CONFIGURATION).or_else(of_property).and_then(|rest| rest.split_once('/')) {
        Some((key, value)) if is_secret(key) || key.contains('%') => {
            Cow::Owned(format!("{}****", &path[..path.len() - value.len()]))
        }
        _ => Cow::Borrowed(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_logged() {
        for (path, expected) in [
            ("/admin/v2/tenants/acme?force=true", "/admin/v2/tenants/acme?force=true"),
            ("/admin/v2/namespaces/t/n/property/secret/b", "/admin/v2/namespaces/t/n/property/secret/****"),
            ("/admin/v2/brokers/configuration/%73ecret/b", "/admin/v2/brokers/configuration/%73ecret/****"),
            ("/admin/v2/brokers/configuration/a/b", "/admin/v2/brokers/configuration/a/b"),
            ("/admin/v2/brokers/configuration/secret/b/c", "/admin/v2/brokers/configuration/secret/****"),
        ] {
            assert_eq!(without_secret(path, |key| key == "secret"), expected);
        }
    }
}
