//! HTTP and HTTPS requests through the client of `hyper-util`, with a timeout and a limit on the size of the response.
//!
//! [`send`] opens a connection, sends one request and closes the connection. It does not follow redirects and ignores
//! proxy environment variables, so a request only ever goes to the address that the caller names. The crate must not
//! depend on what is requested or on authorization.
//!
//! The path and the headers go out as given. That rules out `reqwest`, which removes the segments `.` and `..` from a
//! path even if they are percent-encoded, although they may be the names of topics or keys.
//!
//! The tests are in `tests.rs` and use servers on loopback.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod connector;

use std::error::Error as _;
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::Uri;
use hyper::header::HOST;
use hyper::rt::Executor;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::client::legacy::{self, Client};
use runtime::TaskKind;
use thiserror::Error;
use tls::ClientTls;
use tls::rustls::pki_types::ServerName;
use tokio::sync::watch;
use tokio::time::timeout;

use self::connector::Connector;

pub use hyper::{HeaderMap, Method, StatusCode, header};
pub use url_encoding::{escaped, unescaped};

/// An HTTP request. Its `Debug` output omits the headers and the body, which may hold credentials.
#[derive(Clone)]
pub struct Request<'a> {
    pub method: Method,
    /// `http://HOST[:PORT][/PATH][?QUERY]`, or `https://…`
    pub url: &'a str,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The timeout of the whole request, including connecting, and the maximum size of the response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub time: Duration,
    pub response_bytes: usize,
}

/// A complete HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The reason why a request got no response. `server` holds scheme, host and port, but never the path.
#[derive(Debug, Error)]
pub enum RequestError {
    /// The URL is invalid. The message omits it, because it may contain a password.
    #[error("cannot parse the address of a request: expected http://HOST[:PORT]/PATH or https://…, without a password")]
    Address,
    #[error("{server} requires TLS, but no TLS settings are configured")]
    NoTls { server: String },
    #[error("cannot connect to {server}")]
    Connect { server: String, source: std::io::Error },
    /// The client does not trust the server's certificate, or the server rejected the client.
    #[error("the TLS handshake with {server} failed")]
    Handshake { server: String, source: std::io::Error },
    #[error("{server} did not answer within {after:?}")]
    Timeout { server: String, after: Duration },
    #[error("the response from {server} is larger than {limit_bytes} bytes")]
    TooLarge { server: String, limit_bytes: usize },
    /// Whether the request took effect is unknown.
    #[error("{server} did not send a valid HTTP response")]
    Http { server: String, source: Box<dyn std::error::Error + Send + Sync> },
}

impl<'a> Request<'a> {
    /// Creates a `GET` request without headers.
    pub fn get(url: &'a str) -> Self {
        Request { method: Method::GET, url, headers: HeaderMap::new(), body: Bytes::new() }
    }
}

impl fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("method", &self.method).finish_non_exhaustive()
    }
}

/// Sends one request. If the future is dropped midway, the connection is closed and it is unknown whether the request
/// took effect.
///
/// `tls` determines which servers are trusted for `https://` URLs; without it, such URLs are rejected.
///
/// # Errors
/// See [`RequestError`]. A response with an error status is returned as a response, not as an error.
pub async fn send(request: Request<'_>, limits: Limits, tls: Option<&ClientTls>) -> Result<HttpResponse, RequestError> {
    let target = Target::parse(request.url).ok_or(RequestError::Address)?;
    let server = || target.server.clone();
    let response = boxed_exchange(request, &target, limits, tls);
    timeout(limits.time, response).await.map_err(|_| RequestError::Timeout { server: server(), after: limits.time })?
}

/// Not an `async fn`, because that would be compiled again, with all of hyper's client, in the crates that await it.
/// The types of the client are also nested too deeply for the compiler to check them within the futures of callers.
fn boxed_exchange<'a>(
    request: Request<'a>,
    target: &'a Target,
    limits: Limits,
    tls: Option<&'a ClientTls>,
) -> Pin<Box<dyn Future<Output = Result<HttpResponse, RequestError>> + Send + 'a>> {
    Box::pin(async move {
        if !target.has_tls {
            return exchange(Connector, request, target, limits).await;
        }
        let tls = tls.ok_or_else(|| RequestError::NoTls { server: target.server.clone() })?;
        exchange(HttpsConnector::from((Connector, Arc::clone(tls.connector().config()))), request, target, limits).await
    })
}

/// The maximum size of a response's status line and headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

async fn exchange(
    connector: impl Connect + Clone + Send + Sync + 'static,
    request: Request<'_>,
    target: &Target,
    limits: Limits,
) -> Result<HttpResponse, RequestError> {
    let server = || target.server.clone();
    let (_running, ended) = watch::channel(());
    let client =
        Client::builder(UntilEnd(ended)).pool_max_idle_per_host(0).http1_max_buf_size(MAX_HEAD_BYTES).build(connector);
    let mut sent = hyper::Request::new(Full::new(request.body));
    *sent.method_mut() = request.method;
    *sent.uri_mut() = target.uri.clone();
    *sent.headers_mut() = request.headers;
    sent.headers_mut().insert(HOST, target.authority.clone());
    let (head, body) = client.request(sent).await.map_err(|error| request_error(server(), error))?.into_parts();
    let body = Limited::new(body, limits.response_bytes).collect().await.map_err(|source| {
        if source.is::<LengthLimitError>() {
            return RequestError::TooLarge { server: server(), limit_bytes: limits.response_bytes };
        }
        RequestError::Http { server: server(), source }
    })?;
    Ok(HttpResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
}

/// Runs the task of a connection no longer than its request, even if the server does not read what is left to send.
#[derive(Clone)]
struct UntilEnd(watch::Receiver<()>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for UntilEnd {
    fn execute(&self, task: F) {
        let mut ended = self.0.clone();
        runtime::spawn(TaskKind::Connection("outgoing HTTP connection"), async move {
            // Nobody waits for the connection once the request has ended.
            runtime::select! {
                () = task => {}
                _ = ended.changed() => {}
            }
        });
    }
}

fn request_error(server: String, error: legacy::Error) -> RequestError {
    let copy = |cause: &io::Error| io::Error::new(cause.kind(), cause.to_string());
    let cause = error.source().filter(|_| error.is_connect());
    // The TLS connector fails with an I/O error, and the TCP connector with an error that has one as its source.
    if let Some(handshake) = cause.and_then(|cause| cause.downcast_ref::<io::Error>()) {
        RequestError::Handshake { server, source: copy(handshake) }
    } else if let Some(connect) = cause.and_then(|cause| cause.source()?.downcast_ref::<io::Error>()) {
        RequestError::Connect { server, source: copy(connect) }
    } else {
        // The error's own text only names the step that has failed.
        let first = error.source().unwrap_or(&error);
        let causes: Vec<_> = successors(Some(first), |&cause| cause.source()).map(ToString::to_string).collect();
        RequestError::Http { server, source: causes.join(": ").into() }
    }
}

/// The checked destination of a request.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    /// The server for error messages: `http://HOST:PORT`.
    server: String,
    has_tls: bool,
    authority: header::HeaderValue,
    uri: Uri,
}

impl Target {
    fn parse(url: &str) -> Option<Target> {
        let uri: Uri = url.parse().ok()?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'))?;
        let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
        let (host, has_tls) = (authority.host().trim_start_matches('[').trim_end_matches(']'), scheme == "https");
        // A colon that is not followed by a valid port is an error; it does not select the default port.
        let has_valid_port = authority.as_str() == authority.host() || authority.port_u16().is_some();
        if !has_valid_port || host.is_empty() || has_tls && ServerName::try_from(host).is_err() {
            return None;
        }
        let (server, authority) = (format!("{scheme}://{authority}"), authority.as_str().parse().ok()?);
        Some(Target { server, has_tls, authority, uri })
    }
}

#[cfg(test)]
mod tests;
