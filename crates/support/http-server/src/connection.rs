//! Serves one HTTP connection: the TLS handshake, its requests, and its shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use connection_limit::{Replaced, Seat};
use futures_util::future::{BoxFuture, FutureExt};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tls::ServerTls;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;
use tower::{Service, ServiceExt};

use crate::body::receive;
use crate::browsers::take_token;
use crate::socket::{Answer, Socket, Turn};
use crate::{Change, Client, Port, Remote};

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
    tls: Option<ServerTls>,
    (seat, replaced): (Seat, Replaced),
    port: Arc<Port>,
    service: S,
    stopped: watch::Receiver<bool>,
) where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    // Disable Nagle's algorithm, so that small responses are sent immediately.
    let _ = stream.set_nodelay(true);
    let refused = |reason: &dyn std::fmt::Display| port.refusals.refused(address, reason);
    let whole = async {
        let Some(tls) = tls else {
            let remote = Remote { address, is_encrypted: false, certificate: None };
            return talk(stream, remote, seat, &port, service, stopped).await;
        };
        match timeout(HANDSHAKE_TIME, tls.acceptor().accept(stream)).await {
            Ok(Ok(stream)) => {
                let certificate = tls.peer_certificate(stream.get_ref().1).map(Arc::from);
                let remote = Remote { address, is_encrypted: true, certificate };
                talk(stream, remote, seat, &port, service, stopped).await;
            }
            Ok(Err(error)) if tls::is_clear_text(&error) => {
                refused(&"the client sent plain HTTP to an HTTPS port");
            }
            Ok(Err(error)) => refused(&format_args!("the TLS handshake failed: {error}")),
            Err(_) => refused(&"the TLS handshake was not completed in time"),
        }
    };
    // An evicted connection was idle, so nothing is lost by dropping it.
    tokio::select! {
        biased;
        () = replaced => port.refusals.replaced(address),
        () = whole => {}
    }
}

/// Sends 503 to a new connection because all existing ones are busy.
pub(crate) async fn refuse(stream: TcpStream, _place: OwnedSemaphorePermit) {
    const FULL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let mut socket = Socket::new(stream, None);
    if socket.write_all(FULL).await.is_ok() {
        // A failure means that the client has disconnected, which needs no handling.
        let _ = socket.shutdown().await;
    }
}

async fn talk<T, S>(
    stream: T,
    remote: Remote,
    seat: Seat,
    port: &Arc<Port>,
    service: S,
    mut stopped: watch::Receiver<bool>,
) where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    let address = remote.address;
    let turn = Turn::new(seat);
    let socket = Socket::new(stream, Some(Arc::clone(&turn)));
    let answer = {
        let (port, turn) = (Arc::clone(port), Arc::clone(&turn));
        move |request| -> BoxFuture<'static, _> {
            answer(request, remote.clone(), Arc::clone(&turn), Arc::clone(&port), service.clone())
                .map(Ok::<_, Infallible>)
                .boxed()
        }
    };
    let header_bytes = port.limits.header_bytes;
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
        tokio::select! {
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
        && (error.is_parse() || error.is_timeout() && turn.is_asking())
    {
        port.refusals.refused(address, &error);
    }
}

/// Serves one request.
async fn answer<S>(
    request: hyper::Request<Incoming>,
    remote: Remote,
    turn: Arc<Turn>,
    port: Arc<Port>,
    service: S,
) -> hyper::Response<Answer>
where
    S: Service<Request, Response = Response, Error = Infallible> + Send + 'static,
    S::Future: Send,
{
    let (mut head, body) = request.into_parts();
    let received = receive(body, port.limits.body_bytes, &port.memory).await;
    if !turn.begin() {
        // The connection was evicted. It is about to be closed, which drops this future.
        std::future::pending::<()>().await;
    }
    let response = match received {
        Ok(_) if !port.requests.lock().allow(port.opened.elapsed(), &()) => {
            port.refusals.refused(remote.address, &"the HTTP request rate limit is exceeded");
            (StatusCode::TOO_MANY_REQUESTS, "Too Many Requests").into_response()
        }
        Ok((body, memory)) => {
            head.extensions.insert(remote);
            take_token(&head.method, &head.uri, &mut head.headers);
            let is_reading = Change::is_reading(&head.method);
            let (_waits, client) = watch::channel(());
            head.extensions.insert(Client(client));
            let held = (memory, Arc::clone(&turn));
            let served = async move {
                let Ok(response) = service.oneshot(Request::from_parts(head, Body::from(body))).await;
                drop(held);
                response
            };
            if is_reading {
                served.await
            } else {
                // A modifying request runs to completion and is audited even if its client disconnects. It holds the
                // connection permit until then.
                tokio::spawn(served).await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
            }
        }
        Err(unread) => {
            port.refusals.refused(remote.address, &unread.reason());
            unread.into_response()
        }
    };
    // An upgraded connection has no further requests to wait for, so it never becomes idle.
    let is_over = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    response.map(|body| Answer { body, turn: (!is_over).then_some(turn) })
}
