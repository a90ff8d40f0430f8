//! A minimal HTTP and HTTPS client: one request, with a timeout and a limit on the size of the response.
//!
//! [`send`] opens a connection, sends one request and closes the connection. It does not follow redirects and ignores
//! proxy environment variables, so a request only ever goes to the address that the caller names. The crate must not
//! depend on what is requested or on authorization.
//!
//! The tests are in `tests.rs` and use servers on loopback.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Response, Uri};
use hyper_util::rt::TokioIo;
use thiserror::Error;
use tls::ClientTls;
use tls::rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub use hyper::{HeaderMap, Method, StatusCode, header};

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
    let server = target.server.clone();
    let late = |_| RequestError::Timeout { server, after: limits.time };
    timeout(limits.time, connect_and_send(request, &target, limits, tls)).await.map_err(late)?
}

async fn connect_and_send(
    request: Request<'_>,
    target: &Target,
    limits: Limits,
    tls: Option<&ClientTls>,
) -> Result<HttpResponse, RequestError> {
    let server = || target.server.clone();
    let connector = match (&target.tls_name, tls) {
        (None, _) => None,
        (Some(name), Some(tls)) => Some((name.clone(), tls.connector())),
        (Some(_), None) => return Err(RequestError::NoTls { server: server() }),
    };
    let socket = TcpStream::connect((&*target.host, target.port)).await;
    let socket = socket.map_err(|source| RequestError::Connect { server: server(), source })?;
    let Some((name, connector)) = connector else { return send_on_stream(socket, request, target, limits).await };
    let tls_stream = connector.connect(name, socket).await;
    let tls_stream = tls_stream.map_err(|source| RequestError::Handshake { server: server(), source })?;
    send_on_stream(tls_stream, request, target, limits).await
}

/// The maximum size of a response's status line and headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

async fn send_on_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<'_>,
    target: &Target,
    limits: Limits,
) -> Result<HttpResponse, RequestError> {
    let server = || target.server.clone();
    let failed = |source: hyper::Error| RequestError::Http { server: server(), source: source.into() };
    let mut settings = http1::Builder::new();
    settings.max_buf_size(MAX_HEAD_BYTES);
    let (mut sender, connection) = settings.handshake(TokioIo::new(stream)).await.map_err(failed)?;
    let mut sent = hyper::Request::new(Full::new(request.body));
    *sent.method_mut() = request.method;
    *sent.uri_mut() = target.path.clone();
    *sent.headers_mut() = request.headers;
    sent.headers_mut().insert(HOST, target.authority.clone());
    let exchange = async {
        let answer: Response<Incoming> = sender.send_request(sent).await.map_err(failed)?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, limits.response_bytes).collect().await.map_err(|source| {
            if source.is::<LengthLimitError>() {
                return RequestError::TooLarge { server: server(), limit_bytes: limits.response_bytes };
            }
            RequestError::Http { server: server(), source }
        })?;
        Ok(HttpResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
    };
    drive_connection(connection, exchange).await
}

/// Awaits `work` while polling `connection`, which it depends on. A connection failure surfaces as an error of `work`.
async fn drive_connection<T>(connection: impl Future, work: impl Future<Output = T>) -> T {
    tokio::pin!(connection, work);
    // The connection may finish first, when the response has arrived but has not been read yet. Nothing is lost in that
    // case.
    tokio::select! {
        done = &mut work => return done,
        _ = &mut connection => {}
    }
    work.await
}

/// Percent-encodes a path segment or form value, leaving only unreserved characters as they are.
pub fn escaped(part: &str) -> String {
    let escape = |byte: u8| match byte {
        byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => char::from(byte).to_string(),
        byte => format!("%{byte:02X}"),
    };
    part.bytes().map(escape).collect()
}

/// Percent-decodes `text`. Invalid escape sequences are kept as they are.
pub fn unescaped(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let code = tail.get(..2).filter(|code| *first == b'%' && code.iter().all(u8::is_ascii_hexdigit));
        let code = code.and_then(|code| std::str::from_utf8(code).ok());
        let byte = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &tail[2..] } else { tail };
    }
    bytes
}

/// The parsed destination of a request.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    /// The server for error messages: `http://HOST:PORT`.
    server: String,
    /// The host for DNS resolution, without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// The name that the server's certificate must match. `None` for plain HTTP.
    tls_name: Option<ServerName<'static>>,
    authority: header::HeaderValue,
    path: Uri,
}

impl Target {
    fn parse(url: &str) -> Option<Target> {
        let uri: Uri = url.parse().ok()?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'))?;
        let scheme = uri.scheme_str()?;
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        // A colon that is not followed by a valid port is an error; it does not select the default port.
        let port = match authority.as_str().strip_prefix(authority.host())? {
            "" => default_port,
            _ => authority.port_u16()?,
        };
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        let tls_name = match scheme {
            "https" => Some(ServerName::try_from(host.to_owned()).ok()?),
            _ => None,
        };
        Some(Target {
            server: format!("{scheme}://{authority}"),
            host: (!host.is_empty()).then(|| host.to_owned())?,
            port,
            tls_name,
            authority: authority.as_str().parse().ok()?,
            path: uri.path_and_query().map_or("/", |path| path.as_str()).parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests;
