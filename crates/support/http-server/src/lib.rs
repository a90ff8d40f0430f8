//! An HTTP and HTTPS server whose limits keep untrusted clients from exhausting it, without affecting well-behaved
//! ones.
//!
//! The crate accepts connections and enforces timeouts, request sizes and the shutdown order. It must not depend on
//! routes or their handlers. Read [`serve`] first, then `connection` and `body`. The tests in `tests.rs` play
//! misbehaving clients over real sockets.
//!
//! # Invariants
//!
//! - At the connection limit, the connection that has waited longest for its next request is closed.
//! - A new connection is rejected only if all others are being served. It then gets 503 at once, because in the
//!   kernel's accept queue it could not tell a busy server from a dead one.
//! - A client that disconnects neither cuts its administrative change short nor keeps it out of the audit log.
//!
//! # Where to change what
//!
//! - Timeouts and the size of headers: `connection` and `socket`. Limits on bodies: `body`.
//! - The audit log line: `audit`. The log lines about rejected clients: `refusals`.
//! - Which web pages may use a loopback port: `origins`, which MQTT over WebSocket also uses. Its end-to-end tests are
//!   in `tests/e2e/operations/test_origins.py`.
//! - The tenants' shares of connections and of the memory for bodies: `long_requests`.
//! - Which connection is evicted: the `connection-limit` crate.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod audit;
mod body;
mod browsers;
mod connection;
mod headers;
mod long_requests;
mod origins;
mod refusals;
mod socket;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use connection_limit::ConnectionLimiter;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rate_limit::{AttemptLimiter, Rate};
use runtime::TaskKind;
use runtime::net::{BoundPort, TcpListener};
use tls::ServerTls;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::Service;

use crate::refusals::Refusals;

pub use crate::audit::AuditEvent;
pub use crate::body::UNBUDGETED_BYTES;
pub use crate::headers::{accepts_gzip, header_items};
pub use crate::long_requests::LongRequests;
pub use crate::origins::{LOCAL_CLIENT, OriginCheck, Site, VIA_PROXY};

/// The limits on connections and requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// The maximum number of connections over all listeners. `None` means no limit.
    pub connections: Option<usize>,
    /// The maximum number of connections from one IP address. `None` means no limit.
    pub connections_by_address: Option<usize>,
    /// The maximum size of a request's first line and headers.
    pub header_bytes: usize,
    pub body_bytes: usize,
    /// Path prefixes below which a form may be larger than `body_bytes`, each with its own limit. The service must
    /// understand [`UploadProbe`] on these paths.
    pub uploads: &'static [(&'static str, usize)],
    /// The rate limit for all clients together; further requests get 429. `None` means no limit.
    pub requests_per_second: Option<f64>,
    /// Whether a connection may name its client with the PROXY protocol.
    pub proxy_protocol: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: Some(2048),
            connections_by_address: None,
            header_bytes: 8192,
            body_bytes: 1 << 20,
            uploads: &[],
            requests_per_second: None,
            proxy_protocol: false,
        }
    }
}

/// A listening socket with its TLS settings.
pub struct Listener {
    pub socket: TcpListener,
    /// `None` means plain HTTP.
    pub tls: Option<ServerTls>,
    pub origins: OriginCheck,
    /// The threads that take the connections in turn. Without any, the accepting thread serves them.
    pub threads: Vec<Handle>,
}

impl Listener {
    /// Takes over a non-blocking socket. `origins` applies if it is bound to loopback.
    pub fn new(socket: BoundPort, tls: Option<ServerTls>, origins: &OriginCheck) -> std::io::Result<Self> {
        Ok(Self { origins: origins.on(socket.local_addr()?.ip()), socket: socket.attach()?, tls, threads: Vec::new() })
    }
}

/// The peer of a connection. It is attached to each request as an extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The client's certificate in DER, if a trusted CA has issued it.
    pub certificate: Option<Arc<[u8]>>,
}

/// A request extension that asks whether the caller may send an upload, before any of it is read.
///
/// The request has the upload's headers and no body. The service must change nothing, and answer with 100 Continue or
/// with a refusal, which the client gets. So only those who may upload can use the memory for uploads.
#[derive(Clone, Copy)]
pub struct UploadProbe;

/// A request extension that signals when the client disconnects. A modifying request keeps running after that, unless
/// its handler watches this.
#[derive(Clone)]
pub struct DisconnectWatch(watch::Receiver<()>);

impl DisconnectWatch {
    /// Resolves when the client no longer waits for the response.
    pub async fn disconnected(mut self) {
        // Nothing is ever sent; the call returns when the sender is dropped.
        let _ = self.0.changed().await;
    }
}

impl Limits {
    /// Returns the memory for all request bodies that are held at once, beyond [`UNBUDGETED_BYTES`] of each.
    pub fn bodies_bytes(&self) -> usize {
        BODIES_BYTES.max(self.body_bytes).min(Semaphore::MAX_PERMITS)
    }
}

/// The delay after `accept` fails, usually because of too many open files. It gives other connections time to close.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The memory budget in bytes for all request bodies that are held at once.
const BODIES_BYTES: usize = 32 << 20;

/// The maximum number of rejected connections that are being sent a 503 at the same time. Further ones are just closed.
const MAX_REJECTIONS: usize = 64;

/// The state that all connections of a server share.
struct Shared {
    limits: Limits,
    limiter: ConnectionLimiter,
    /// The request rate limit for all clients together. Its clock is the time since `opened`.
    requests: Mutex<AttemptLimiter>,
    opened: Instant,
    /// The memory budget for request bodies, with one permit per byte.
    memory: Arc<Semaphore>,
    /// The budget for [`Limits::uploads`]. It is separate, so that it does not raise that of all other bodies.
    upload_memory: Arc<Semaphore>,
    /// Limits the connections that are being sent a 503 to [`MAX_REJECTIONS`].
    rejections: Arc<Semaphore>,
    /// The rate-limited log of rejected connections and requests.
    refusals: Refusals,
}

/// Serves requests until `stop` resolves. Requests in progress are completed before it returns.
pub async fn serve<S>(listeners: Vec<Listener>, limits: Limits, service: S, stop: impl Future<Output = ()>)
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    let largest_upload = limits.uploads.iter().map(|(_, bytes)| *bytes).max().unwrap_or_default();
    let shared = Arc::new(Shared {
        limits,
        limiter: ConnectionLimiter::new(connection_limit::Limits {
            total: limits.connections,
            per_address: limits.connections_by_address,
            idle: None,
        }),
        requests: Mutex::new(AttemptLimiter::new(limits.requests_per_second.map(Rate::fractional))),
        opened: Instant::now(),
        memory: Arc::new(Semaphore::new(limits.bodies_bytes())),
        upload_memory: Arc::new(Semaphore::new(largest_upload)),
        rejections: Arc::new(Semaphore::new(MAX_REJECTIONS)),
        refusals: Refusals::default(),
    });
    let (stop_sender, stopped) = watch::channel(false);
    let accept = |listener| accept(listener, Arc::clone(&shared), service.clone(), stopped.clone());
    let accepting = futures_util::future::join_all(listeners.into_iter().map(accept));
    let stopping = async {
        stop.await;
        stop_sender.send_replace(true);
    };
    futures_util::future::join(accepting, stopping).await;
}

/// Like [`serve`], for a plain router. It is not generic, so the binary contains its code only once, however many
/// crates call it.
pub fn serve_router(
    listeners: Vec<Listener>,
    limits: Limits,
    router: Router,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    Box::pin(serve(listeners, limits, router, stop))
}

async fn accept<S>(listener: Listener, shared: Arc<Shared>, service: S, mut stopped: watch::Receiver<bool>)
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    // Dropping this future aborts the connection tasks.
    let mut connections = JoinSet::new();
    let mut incoming = proxy_protocol::Acceptor::new(shared.limits.proxy_protocol, shared.limits.connections);
    let mut threads = listener.threads.iter().cycle();
    loop {
        // Shutdown has priority. Dropping `accept` loses no connection: it stays in the listen queue.
        let accepted = runtime::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => break,
            accepted = incoming.accept(&listener.socket) => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((mut stream, address)) => match shared.limiter.acquire(address.ip()) {
                Ok(permit) => {
                    let entered = threads.next().map(Handle::enter);
                    if entered.is_some() {
                        // After a failure, this thread goes on reporting the socket's readiness.
                        let _ = stream.reattach();
                    }
                    let (shared, service, stopped) = (Arc::clone(&shared), service.clone(), stopped.clone());
                    let port = (listener.tls.clone(), listener.origins.clone());
                    runtime::spawn_in(
                        &mut connections,
                        TaskKind::Connection("HTTP connection"),
                        connection::serve(stream, address, port, permit, shared, service, stopped),
                    );
                }
                Err(full) => {
                    shared.refusals.full(address, &full);
                    // TLS connections are just closed: a handshake only to send a 503 would help an attacker who floods
                    // the port.
                    if listener.tls.is_none()
                        && let Ok(rejection_permit) = Arc::clone(&shared.rejections).try_acquire_owned()
                    {
                        runtime::spawn_in(
                            &mut connections,
                            TaskKind::Connection("refusing an HTTP connection"),
                            connection::refuse(stream, rejection_permit),
                        );
                    }
                }
            },
            Err(error) => {
                shared.refusals.cannot_accept(&error);
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
    // Close the listener now, so that no client waits in its queue for a response that never comes.
    drop((listener, incoming));
    while connections.join_next().await.is_some() {}
}
