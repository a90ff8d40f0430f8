//! HAProxy's PROXY protocol, versions 1 and 2: a load balancer names the client at the start of a connection.
//!
//! As in Pulsar, the header is optional, so that brokers and health checks can use the same port. This crate must not
//! depend on the protocol that follows. Read [`Acceptor`] first; `header` has the parser. The tests are in
//! `tests/e2e/operations/test_deployment_keys.py`.

#[doc(hidden)]
pub mod fuzz;
mod header;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use connection_limit::{ConnectionLimiter, Limits};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use runtime::net::{TcpListener, TcpStream};
use tokio::io::{AsyncReadExt as _, ReadBuf};
use tokio::time::{sleep, timeout};

use crate::header::{MAX_LINE_BYTES, Start};

/// The time that a connection has for its first bytes.
const HEADER_TIME: Duration = Duration::from_secs(30);

/// A socket stays readable while it holds a part of a header, so it is polled for the rest.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Accepts the connections of one port, each with the address of its client.
pub struct Acceptor {
    /// Bounds `waiting` by closing the oldest connection. `None` if no headers are expected.
    limiter: Option<ConnectionLimiter>,
    waiting: FuturesUnordered<BoxFuture<'static, Option<(TcpStream, SocketAddr)>>>,
}

impl Acceptor {
    /// `max_waiting` limits the connections whose first bytes have not arrived.
    pub fn new(expects_headers: bool, max_waiting: Option<usize>) -> Self {
        let limiter =
            expects_headers.then(|| ConnectionLimiter::new(Limits { idle: max_waiting, ..Limits::default() }));
        Self { limiter, waiting: FuturesUnordered::new() }
    }

    /// Returns the next connection, without its header. Dropping the future loses no connection.
    pub async fn accept(&mut self, port: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(limiter) = &self.limiter else { return port.accept().await };
        loop {
            // Earlier connections go first. Both branches are cancel-safe.
            let (mut stream, peer) = runtime::select! {
                biased;
                Some(done) = self.waiting.next() => match done {
                    Some(connection) => return Ok(connection),
                    None => continue,
                },
                accepted = port.accept() => accepted?,
            };
            let Ok((permit, evicted)) = limiter.acquire(peer.ip()) else { continue };
            self.waiting.push(Box::pin(async move {
                let _permit = permit;
                // Nothing has been served yet, so an eviction loses nothing.
                let read = runtime::select! {
                    biased;
                    read = timeout(HEADER_TIME, read_header(&mut stream)) => read.ok()?,
                    () = evicted => return None,
                };
                let named = read.inspect_err(|error| tracing::debug!(%peer, %error, "connection closed")).ok()?;
                // Loopback clients have privileges that another machine must not claim.
                let is_local = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
                Some((stream, named.filter(|client| is_local(&peer) || !is_local(client)).unwrap_or(peer)))
            }));
        }
    }
}

/// Takes the header off the stream, if there is one, and not a byte more.
async fn read_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut buffer = [0; MAX_LINE_BYTES];
    loop {
        let len = poll_fn(|cx| stream.poll_peek(cx, &mut ReadBuf::new(&mut buffer))).await?;
        match header::parse(&buffer[..len]) {
            Start::Other => return Ok(None),
            Start::Incomplete if len == 0 || stream.has_hung_up() => return Ok(None),
            Start::Incomplete => sleep(POLL_INTERVAL).await,
            Start::Malformed => return Err(io::Error::other("its PROXY protocol header is malformed")),
            Start::Header { mut bytes, client } => {
                while bytes > 0 {
                    bytes -= stream.read_exact(&mut buffer[..bytes.min(MAX_LINE_BYTES)]).await?;
                }
                return Ok(client);
            }
        }
    }
}
