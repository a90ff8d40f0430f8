//! Which requests leave a line in the log for those who look afterwards who has changed what.

use std::borrow::Cow;

use authorization::Caller;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_server::Change;

use crate::Admin;
use crate::elsewhere::Elsewhere;

/// Below it stand a key and its new value.
const CONFIGURATION: &str = "/admin/v2/brokers/configuration/";

/// Notes every request that is to change something, also one that is refused: by those who may not, above all.
pub(crate) async fn note(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    // Messages are no administration, and the address of a WebSocket may hold a token.
    let is_of_messages = ["/topics/", "/ws/"].iter().any(|root| request.uri().path().starts_with(root));
    if Change::is_reading(request.method()) || is_of_messages {
        return next.run(request).await;
    }
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let answer = next.run(request).await;
    // Another broker is asked the same now, and notes it.
    if answer.extensions().get::<Elsewhere>().is_none() {
        let path = uri.path_and_query().map_or("", |path| path.as_str());
        Change {
            role: caller.role(),
            original: caller.original(),
            from: caller.address(),
            method: &method,
            path: &without_secret(path, |key| admin.settings().hides(key)),
            status: answer.status(),
        }
        .note();
    }
    answer
}

/// The path, unless it brings a value that nobody may see.
pub(crate) fn without_secret(path: &str, is_secret: impl Fn(&str) -> bool) -> Cow<'_, str> {
    match path.strip_prefix(CONFIGURATION).and_then(|rest| rest.split_once('/')) {
        Some((key, _)) if is_secret(key) => Cow::Owned(format!("{CONFIGURATION}{key}/****")),
        _ => Cow::Borrowed(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_noted() {
        for (path, expected) in [
            ("/admin/v2/tenants/acme?force=true", "/admin/v2/tenants/acme?force=true"),
            ("/admin/v2/brokers/configuration/a/b", "/admin/v2/brokers/configuration/a/b"),
            ("/admin/v2/brokers/configuration/secret/b/c", "/admin/v2/brokers/configuration/secret/****"),
        ] {
            assert_eq!(without_secret(path, |key| key == "secret"), expected);
        }
    }
}
