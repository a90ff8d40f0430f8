//! Requests about what another broker serves: their clients are sent there.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use broker::door::WebAddress;
use http_server::Remote;

use crate::reply::Refusal;

/// The admin REST of another broker, as an extension of an answer: the same request is to be repeated there.
#[derive(Clone, Debug)]
pub(crate) struct Elsewhere(pub(crate) Arc<WebAddress>);

impl Elsewhere {
    /// `None`: the client would have to go on in clear text, with its credentials, after it has asked over TLS.
    fn url(&self, is_encrypted: bool) -> Option<&str> {
        let WebAddress { url, url_tls } = &*self.0;
        match url_tls {
            Some(url) if is_encrypted => Some(url),
            _ if is_encrypted && !url.starts_with("https://") => None,
            _ => Some(url),
        }
    }
}

/// The address of a request before it was translated into today's, as an extension of it: what other brokers are asked.
#[derive(Clone, Debug)]
pub(crate) struct AskedFor(pub(crate) Uri);

impl IntoResponse for Elsewhere {
    fn into_response(self) -> Response {
        let mut answer = StatusCode::TEMPORARY_REDIRECT.into_response();
        answer.extensions_mut().insert(self);
        answer
    }
}

/// Completes such answers by the path and query that were asked for.
pub(crate) async fn show_the_way(request: Request, next: Next) -> Response {
    let uri = match request.extensions().get::<AskedFor>() {
        Some(AskedFor(uri)) => uri.clone(),
        None => request.uri().clone(),
    };
    let is_encrypted = request.extensions().get::<Remote>().is_some_and(|remote| remote.is_encrypted);
    let mut answer = next.run(request).await;
    if let Some(there) = answer.extensions_mut().remove::<Elsewhere>() {
        let Some(url) = there.url(is_encrypted) else {
            let reason = "another broker serves this, and it has no port for HTTPS";
            return Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason).into_response();
        };
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let there = format!("{}{path}", url.trim_end_matches('/'));
        // An owner that has written nonsense about itself cannot be reached anyway.
        if let Ok(there) = HeaderValue::from_str(&there) {
            answer.headers_mut().insert(header::LOCATION, there);
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_over_tls_is_not_sent_to_clear_text() {
        for (url, url_tls, is_encrypted, expected) in [
            ("http://a", None, false, Some("http://a")),
            ("http://a", Some("https://a"), false, Some("http://a")),
            ("http://a", Some("https://a"), true, Some("https://a")),
            ("http://a", None, true, None),
            ("https://a", None, true, Some("https://a")),
            ("https://a", Some("https://a"), false, Some("https://a")),
        ] {
            let there = WebAddress { url: url.to_owned(), url_tls: url_tls.map(str::to_owned) };
            assert_eq!(Elsewhere(there.into()).url(is_encrypted), expected, "{url} {url_tls:?} {is_encrypted}");
        }
    }
}
