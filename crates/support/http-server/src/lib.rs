//! A port that speaks HTTP, in clear or over TLS: strangers cannot use it up, and nobody who behaves notices its limits.
//!
//! What lives here: accepting, time limits, sizes of what a request may bring, the order of the end. What it must never know: paths
//! and what is behind them. Read first: [`serve`], then `connection` (the life of one connection) and `body`. When the port is full,
//! the connection that has waited longest for its next request goes. Only when all of them are being answered a newcomer is refused,
//! with 503 and at once: left in the queue of the system, it could not tell a busy server from a dead one.
//! Tests: `tests` (strangers through real sockets).

mod audit;
mod body;
mod browsers;
mod connection;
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
use connection_limit::Seats;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rate_limit::{Attempts, Rate};
use tls::ServerTls;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::Service;

use crate::refusals::Refusals;

pub use crate::audit::Change;

/// What requests may bring, and how many connections there may be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Of all listeners together. `None`: no limit.
    pub connections: Option<usize>,
    /// From one address. `None`: no limit.
    pub connections_by_address: Option<usize>,
    /// First line and headers of a request.
    pub header_bytes: usize,
    pub body_bytes: usize,
    /// Of all clients together; more get 429. `None`: no limit.
    pub requests_per_second: Option<f64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: Some(2048),
            connections_by_address: None,
            header_bytes: 8192,
            body_bytes: 1 << 20,
            requests_per_second: None,
        }
    }
}

/// One address that is listened at.
pub struct Listener {
    pub socket: TcpListener,
    /// `None`: in clear.
    pub tls: Option<ServerTls>,
}

/// Who is at the other end: an extension of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    pub address: SocketAddr,
    /// Over TLS.
    pub is_encrypted: bool,
    /// The client's certificate in DER, if a trusted authority vouches for it.
    pub certificate: Option<Arc<[u8]>>,
}

/// An extension of each request. Changes go on when their client hangs up, unless they watch this.
#[derive(Clone)]
pub struct Client(watch::Receiver<()>);

impl Client {
    pub async fn hangs_up(mut self) {
        // Nothing is ever sent.
        let _ = self.0.changed().await;
    }
}

/// After `accept` failed (too many open files, mostly): time for connections to end.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Bytes of request bodies that are held at once.
const BODIES_BYTES: usize = 32 << 20;

/// Newcomers that are told at the same time that the port is full; others are closed.
const MAX_TOLD: usize = 64;

/// What all connections share.
struct Port {
    limits: Limits,
    seats: Seats,
    /// Of all clients together, by the time since `opened`.
    requests: Mutex<Attempts>,
    opened: Instant,
    /// A permit for each byte of bodies.
    memory: Arc<Semaphore>,
    told: Arc<Semaphore>,
    refusals: Refusals,
}

/// Answers requests until `stop` resolves; those under way are answered first.
pub async fn serve<S>(listeners: Vec<Listener>, limits: Limits, service: S, stop: impl Future<Output = ()>)
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    let port = Arc::new(Port {
        limits,
        seats: Seats::new(connection_limit::Limits {
            in_all: limits.connections,
            by_address: limits.connections_by_address,
            waiting: None,
        }),
        requests: Mutex::new(Attempts::new(limits.requests_per_second.map(Rate::fractional))),
        opened: Instant::now(),
        memory: Arc::new(Semaphore::new(BODIES_BYTES.max(limits.body_bytes).min(Semaphore::MAX_PERMITS))),
        told: Arc::new(Semaphore::new(MAX_TOLD)),
        refusals: Refusals::default(),
    });
    let (tell, stopped) = watch::channel(false);
    let accept = |listener| accept(listener, Arc::clone(&port), service.clone(), stopped.clone());
    let accepting = futures_util::future::join_all(listeners.into_iter().map(accept));
    let stopping = async {
        stop.await;
        tell.send_replace(true);
    };
    futures_util::future::join(accepting, stopping).await;
}

/// The same for a plain router. The binary holds its code once, however many rooms call it.
pub fn serve_router(
    listeners: Vec<Listener>,
    limits: Limits,
    router: Router,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    Box::pin(serve(listeners, limits, router, stop))
}

async fn accept<S>(listener: Listener, port: Arc<Port>, service: S, mut stopped: watch::Receiver<bool>)
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + Unpin + 'static,
    S::Future: Send,
{
    // Dropped with this future, they end with it.
    let mut connections = JoinSet::new();
    loop {
        // Stopping comes first. A dropped `accept` loses no connection: it stays in the queue.
        let accepted = tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => break,
            accepted = listener.socket.accept() => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, address)) => match port.seats.take(address.ip()) {
                Ok(seat) => {
                    let (port, service, stopped) = (Arc::clone(&port), service.clone(), stopped.clone());
                    let tls = listener.tls.clone();
                    connections.spawn(connection::serve(stream, address, tls, seat, port, service, stopped));
                }
                Err(full) => {
                    port.refusals.full(address, &full);
                    // A handshake only for this would be a gift to whoever floods the port.
                    if listener.tls.is_none()
                        && let Ok(place) = Arc::clone(&port.told).try_acquire_owned()
                    {
                        connections.spawn(connection::refuse(stream, place));
                    }
                }
            },
            Err(error) => {
                port.refusals.cannot_accept(&error);
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
    // Nobody is to wait in its queue for an answer.
    drop(listener);
    while connections.join_next().await.is_some() {}
}
