//! Serves one HTTP connection: the TLS handshake, its requests, and its shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use connection_limit::{ConnectionPermit, Evicted};
use futures_util::future::{BoxFuture, FutureExt};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime::net::TcpStream;
use tls::ServerTls;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;
use tower::{Service, ServiceExt};

use crate::body::{BodyError, receive};
use crate::browsers::take_token;
use crate::socket::{RequestState, ResponseBody, Socket};
use crate::{AuditEvent, DisconnectWatch, Limits, OriginCheck, PeerInfo, Shared, UploadProbe};

/// The timeout for the TLS handshake.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// The timeout for a request's headers, including the idle time before the request. Pulsar's web server uses the same
/// value.
const HEADER_TIME: Duration = Duration::from_secs(30);

/// The size of a connection's buffer in bytes. It is raised to the header limit if that is larger.
const BUFFER_BYTES: usize = 64 << 10;

/// Serves a connection until it closes or is evicted.
pub(crate) async fn serve<S>(
    stream: TcpStream,
    address: SocketAddr,
    (tls, origins): (Option<ServerTls>, OriginCheck),
    (permit, evicted): (ConnectionPermit, Evicted),
    shared: Arc<Shared>,
    service: S,
    stopped: watch::Receiver<bool>,
) where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    // Disable Nagle's algorithm, so that small responses are sent immediately.
    let _ = stream.set_nodelay(true);
    let refused = |reason: &dyn std::fmt::Display| shared.refusals.refused(address, reason);
    let whole = async {
        let Some(tls) = tls else {
            let remote = PeerInfo { address, is_encrypted: false, certificate: None };
            return serve_requests(stream, remote, origins, permit, &shared, service, stopped).await;
        };
        match timeout(HANDSHAKE_TIME, tls.acceptor().accept(stream)).await {
            Ok(Ok(stream)) => {
                let certificate = tls.peer_certificate(stream.get_ref().1).map(Arc::from);
                let remote = PeerInfo { address, is_encrypted: true, certificate };
                serve_requests(stream, remote, origins, permit, &shared, service, stopped).await;
            }
            // Heartbeats and health checks connect and leave.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {}
            Ok(Err(error)) if tls::is_plaintext(&error) => {
                refused(&"the client sent plain HTTP to an HTTPS port");
            }
            Ok(Err(error)) => refused(&format_args!("the TLS handshake failed: {error}")),
            Err(_) => refused(&"the TLS handshake was not completed in time"),
        }
    };
    // An evicted connection was idle, so nothing is lost by dropping it.
    runtime::select! {
        biased;
        () = evicted => shared.refusals.evicted(address),
        () = whole => {}
    }
}

/// Sends 503 to a new connection because all existing ones are busy.
pub(crate) async fn refuse(stream: TcpStream, _permit: OwnedSemaphorePermit) {
    const FULL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let mut socket = Socket::new(stream, None);
    if socket.write_all(FULL).await.is_ok() {
        // A failure means that the client has disconnected, which needs no handling.
        let _ = socket.shutdown().await;
    }
}

async fn serve_requests<T, S>(
    stream: T,
    remote: PeerInfo,
    origins: OriginCheck,
    permit: ConnectionPermit,
    shared: &Arc<Shared>,
    service: S,
    mut stopped: watch::Receiver<bool>,
) where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    let address = remote.address;
    let state = RequestState::new(permit);
    let socket = Socket::new(stream, Some(Arc::clone(&state)));
    let answer = {
        let (shared, request_state) = (Arc::clone(shared), Arc::clone(&state));
        move |request: hyper::Request<Incoming>| -> BoxFuture<'static, _> {
            let refusal = origins.refusal(request.headers());
            serve_request(
                request,
                refusal,
                remote.clone(),
                Arc::clone(&request_state),
                Arc::clone(&shared),
                service.clone(),
            )
            .map(Ok::<_, Infallible>)
            .boxed()
        }
    };
    let header_bytes = shared.limits.header_bytes;
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIME)
        .max_header_size(header_bytes)
        .max_buf_size(header_bytes.max(BUFFER_BYTES))
        .serve_connection(TokioIo::new(socket), service_fn(answer))
        .with_upgrades();
    let mut connection = pin!(connection);
    let mut is_stopping = false;
    let ended = loop {
        // Shutdown has priority. It does not drop the connection, but lets it finish its current request.
        runtime::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop), if !is_stopping => {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            ended = connection.as_mut() => break ended,
        }
    };
    // Log only client errors. A connection that merely timed out while idle, or that was closed, is not one.
    if let Err(error) = ended
        && (error.is_parse() || error.is_timeout() && state.is_receiving())
    {
        shared.refusals.refused(address, &error);
    }
}

/// Returns the size limit of an upload, which is a form on one of the paths for uploads that may be too large for an
/// ordinary body.
fn upload_limit(head: &Parts, body: &Incoming, limits: &Limits) -> Option<usize> {
    let (_, max_bytes) = limits.uploads.iter().find(|(prefix, _)| head.uri.path().starts_with(prefix))?;
    let is_form = head.headers.get(header::CONTENT_TYPE)?.as_bytes().starts_with(b"multipart/");
    let may_be_large = body.size_hint().upper().is_none_or(|bytes| bytes > limits.body_bytes as u64);
    (is_form && may_be_large).then_some(*max_bytes)
}

async fn probe_upload(
    mut head: Parts,
    service: impl Service<Request, Response = Response, Error = Infallible>,
) -> Response {
    head.extensions.insert(UploadProbe);
    let Ok(verdict) = service.oneshot(Request::from_parts(head, Body::empty())).await;
    verdict
}

/// Serves one request, unless its port has a `refusal` for it.
async fn serve_request<S>(
    request: hyper::Request<Incoming>,
    refusal: Option<&'static str>,
    remote: PeerInfo,
    state: Arc<RequestState>,
    shared: Arc<Shared>,
    service: S,
) -> hyper::Response<ResponseBody>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let (mut head, body) = request.into_parts();
    let address = remote.address;
    head.extensions.insert(remote);
    let admit = || {
        if let Some(reason) = refusal {
            shared.refusals.refused(address, &reason);
            return Some((StatusCode::FORBIDDEN, reason).into_response());
        }
        if shared.requests.lock().allow(shared.opened.elapsed(), &()) {
            return None;
        }
        shared.refusals.refused(address, &"the HTTP request rate limit is exceeded");
        Some((StatusCode::TOO_MANY_REQUESTS, "Too Many Requests").into_response())
    };
    let refuse_body = |error: BodyError| {
        shared.refusals.refused(address, &error.reason());
        error.into_response()
    };
    let received = match upload_limit(&head, &body, &shared.limits) {
        None => match receive(body, shared.limits.body_bytes, &shared.memory).await {
            Ok(received) => admit().map_or(Ok(received), Err),
            Err(error) => Err(refuse_body(error)),
        },
        Some(max_bytes) => {
            let mut verdict = match admit() {
                Some(refusal) => refusal,
                None => probe_upload(head.clone(), service.clone()).await,
            };
            if verdict.status() == StatusCode::CONTINUE {
                receive(body, max_bytes, &shared.upload_memory).await.map_err(refuse_body)
            } else {
                verdict.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                Err(verdict)
            }
        }
    };
    if !state.begin() {
        // The connection was evicted. It is about to be closed, which drops this future.
        std::future::pending::<()>().await;
    }
    let response = match received {
        Ok((body, memory)) => {
            take_token(&head.method, &head.uri, &mut head.headers);
            let is_read_only = AuditEvent::is_read_only(&head.method);
            let (_waits, client) = watch::channel(());
            head.extensions.insert(DisconnectWatch(client));
            let held = (memory, Arc::clone(&state));
            let served = async move {
                let Ok(response) = service.oneshot(Request::from_parts(head, Body::from(body))).await;
                drop(held);
                response
            };
            if is_read_only {
                served.await
            } else {
                // A modifying request runs to completion and is audited even if its client disconnects. It holds the
                // connection permit until then.
                runtime::spawn_with_result("HTTP request", served)
                    .await
                    .unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
            }
        }
        Err(refusal) => refusal,
    };
    // An upgraded connection has no further requests to wait for, so it never becomes idle.
    let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    response.map(|body| ResponseBody { body, state: (!is_upgraded).then_some(state) })
}
