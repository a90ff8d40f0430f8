//! Redirects requests about resources that another broker serves.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use broker::api::WebAddress;
use http_server::PeerInfo;

use crate::reply::Refusal;

/// A response extension with the HTTP address of the broker at which the request must be repeated.
#[derive(Clone, Debug)]
pub(crate) struct BrokerRedirect(pub(crate) Arc<WebAddress>);

impl BrokerRedirect {
    /// The URL to redirect to. `None` if a client that used TLS would have to continue in plaintext, with its
    /// credentials.
    fn url(&self, is_encrypted: bool) -> Option<&str> {
        let WebAddress { url, url_tls } = &*self.0;
        match url_tls {
            Some(url) if is_encrypted => Some(url),
            _ if is_encrypted && !url.starts_with("https://") => None,
            _ => Some(url),
        }
    }
}

/// A request extension with the URI before the translation of a V1 path. Redirects use this URI.
#[derive(Clone, Debug)]
pub(crate) struct UntranslatedUri(pub(crate) Uri);

impl IntoResponse for BrokerRedirect {
    fn into_response(self) -> Response {
        let mut answer = StatusCode::TEMPORARY_REDIRECT.into_response();
        answer.extensions_mut().insert(self);
        answer
    }
}

/// Middleware that sets the `Location` header of a redirect from the target broker and the request's path and query.
pub(crate) async fn set_location(request: Request, next: Next) -> Response {
    let uri = match request.extensions().get::<UntranslatedUri>() {
        Some(UntranslatedUri(uri)) => uri.clone(),
        None => request.uri().clone(),
    };
    let is_encrypted = request.extensions().get::<PeerInfo>().is_some_and(|remote| remote.is_encrypted);
    let mut answer = next.run(request).await;
    if let Some(target) = answer.extensions_mut().remove::<BrokerRedirect>() {
        let Some(url) = target.url(is_encrypted) else {
            let reason = "cannot redirect over TLS: the broker that serves this resource has no HTTPS port";
            return Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason).into_response();
        };
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let location = format!("{}{path}", url.trim_end_matches('/'));
        // An owner that has registered an invalid URL cannot be reached anyway.
        if let Ok(location_header) = HeaderValue::from_str(&location) {
            answer.headers_mut().insert(header::LOCATION, location_header);
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_request_is_not_redirected_to_plaintext() {
        for (url, url_tls, is_encrypted, expected) in [
            ("http://a", None, false, Some("http://a")),
            ("http://a", Some("https://a"), false, Some("http://a")),
            ("http://a", Some("https://a"), true, Some("https://a")),
            ("http://a", None, true, None),
            ("https://a", None, true, Some("https://a")),
            ("https://a", Some("https://a"), false, Some("https://a")),
        ] {
            let there = WebAddress { url: url.to_owned(), url_tls: url_tls.map(str::to_owned) };
            assert_eq!(BrokerRedirect(there.into()).url(is_encrypted), expected, "{url} {url_tls:?} {is_encrypted}");
        }
    }
}
