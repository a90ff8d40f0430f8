//! A tunnel to the ZooKeeper servers, behind a loopback port to which the client library connects. It chooses the
//! server, leaves one that is frozen, and adds TLS.
//!
//! The library leaves a silent server only after two fifths of the session timeout, and may then pick the same one. A
//! shorter timeout would also break the connections to an ensemble that is merely slow; see [`crate::ensemble`].
//!
//! The library cannot be given a socket, and its own TLS support would add a second cryptographic library, written in
//! C, to every build. With the tunnel, certificates are verified and reloaded as everywhere else in Hulse. A
//! TLS connection is authenticated by this process's client certificate, so the tunnel then accepts only
//! sockets of the same operating system user, who can read the private key anyway.

use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::TaskKind;
use runtime::net::{BoundPort, TcpListener, TcpStream};
use tls::ClientTls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::ensemble;
use crate::security::connect_tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time without an answer after which the server is probed.
const OVERDUE_AFTER: Duration = Duration::from_millis(250);
/// Delay after a failed `accept`, as when the process is out of file descriptors.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Accepts connections until it is dropped. Established connections stay open until either end closes, so that a
/// session can still be closed cleanly.
pub(super) struct Tunnel {
    pub(super) local_address: SocketAddr,
    target: Arc<TunnelTarget>,
    accepting: JoinHandle<()>,
}

/// The ZooKeeper servers (`host:port`) to which a tunnel forwards connections.
struct TunnelTarget {
    servers: Vec<String>,
    /// The index of the server that gets the next connection, modulo the number of servers.
    next: AtomicUsize,
    /// Increases while any request is overdue. The bytes alone do not show that, because requests are pipelined.
    overdue: AtomicUsize,
    tls: Option<ClientTls>,
    /// Why the last connection failed, or `None` if it did not.
    failure: Mutex<Option<String>>,
}

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// What has passed through one connection.
struct Traffic {
    /// Whether the client has sent something since the server last did.
    is_unanswered: AtomicBool,
    /// The number of reads from the server.
    answers: AtomicUsize,
}

impl Tunnel {
    pub(super) fn to(servers: &[String], tls: Option<ClientTls>) -> io::Result<Tunnel> {
        let listener = BoundPort::bind((Ipv4Addr::LOCALHOST, 0).into())?.attach()?;
        let target = Arc::new(TunnelTarget {
            servers: servers.to_vec(),
            next: AtomicUsize::new(runtime::random::value::<u16>().into()),
            overdue: AtomicUsize::new(0),
            tls,
            failure: Mutex::new(None),
        });
        let local_address = listener.local_addr()?;
        Ok(Tunnel {
            local_address,
            accepting: runtime::spawn(TaskKind::Critical("tunnel to ZooKeeper"), accept(listener, target.clone())),
            target,
        })
    }

    /// Waits for the answer to a request, and has the server checked while it is overdue.
    pub(super) async fn answer<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        loop {
            if let Ok(answer) = timeout(OVERDUE_AFTER, &mut request).await {
                return answer;
            }
            self.target.overdue.fetch_add(1, Relaxed);
        }
    }

    /// Returns why the last connection failed. The client library sees only that the connection was closed.
    pub(super) fn failure(&self) -> Option<String> {
        self.target.failure.lock().clone()
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, target: Arc<TunnelTarget>) {
    loop {
        let Ok((near, _)) = listener.accept().await else {
            sleep(ACCEPT_AGAIN_AFTER).await;
            continue;
        };
        // Connections are checked one at a time, so untrusted clients occupy only the kernel's accept queue.
        if target.tls.is_some()
            && let Err(error) = check_same_user(&near).await
        {
            target.record_failure(&target.servers.join(","), &error);
            continue;
        }
        runtime::spawn(TaskKind::Connection("connection to ZooKeeper"), target.clone().forward(near));
    }
}

impl TunnelTarget {
    async fn forward(self: Arc<Self>, mut near: TcpStream) {
        let index = self.next.fetch_add(1, Relaxed) % self.servers.len();
        let traffic = Traffic { is_unanswered: AtomicBool::new(true), answers: AtomicUsize::new(0) };
        let carried = async {
            near.set_nodelay(true)?;
            let far = timeout(CONNECT_TIMEOUT, self.connect(index)).await??;
            let ((from_near, to_near), (from_far, to_far)) = (tokio::io::split(&mut near), tokio::io::split(far));
            let on_answer = || {
                traffic.is_unanswered.store(false, Relaxed);
                traffic.answers.fetch_add(1, Relaxed);
            };
            // The end of either direction closes both, because an unreachable server would never close its half.
            runtime::select! {
                sent = copy(from_near, to_far, || traffic.is_unanswered.store(true, Relaxed)) => sent,
                received = copy(from_far, to_near, on_answer) => received,
            }
        };
        // Either branch closes the connection, after which the library connects again with the same session.
        runtime::select! {
            carried = carried => match carried {
                Ok(()) => *self.failure.lock() = None,
                Err(error) => self.record_failure(&self.servers[index], &error),
            },
            next = self.replacement(index, &traffic) => {
                let (from, to) = (&self.servers[index], &self.servers[next]);
                tracing::info!(from, to, "a metadata server does not answer; using another one");
                self.next.store(next, Relaxed);
            }
        }
    }

    /// Returns a server that answers, once the `current` one does not.
    async fn replacement(&self, current: usize, traffic: &Traffic) -> usize {
        if self.servers.len() == 1 {
            return pending().await;
        }
        loop {
            let (answers, overdue) = (traffic.answers.load(Relaxed), self.overdue.load(Relaxed));
            let was_unanswered = traffic.is_unanswered.load(Relaxed);
            sleep(OVERDUE_AFTER).await;
            let is_silent = || traffic.answers.load(Relaxed) == answers;
            let probe = |index| async move { self.probe(index).await.unwrap_or(false) };
            if is_silent()
                && (was_unanswered || self.overdue.load(Relaxed) != overdue)
                && let Some(next) = ensemble::replacement(current, self.servers.len(), probe).await
                && is_silent()
            {
                return next;
            }
        }
    }

    /// Returns whether a server answers the command `srvr`, which needs no session, and has a quorum.
    async fn probe(&self, index: usize) -> io::Result<bool> {
        const NO_QUORUM: &[u8] = b"This ZooKeeper instance is not";
        let mut stream = self.connect(index).await?;
        stream.write_all(b"srvr").await?;
        stream.flush().await?;
        let mut answer = [0; 1024];
        let length = stream.read(&mut answer).await?;
        Ok(length > 0 && !answer.starts_with(NO_QUORUM))
    }

    async fn connect(&self, index: usize) -> io::Result<Box<dyn Stream>> {
        let server = self.servers[index].as_str();
        if let Some(tls) = &self.tls {
            return Ok(Box::new(connect_tls(tls, server, None).await?));
        }
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        Ok(Box::new(socket))
    }

    fn record_failure(&self, server: &str, error: &io::Error) {
        let transport = if self.tls.is_some() { "TLS" } else { "TCP" };
        if self.failure.lock().replace(format!("{transport} to {server}: {error}")).is_none() {
            tracing::info!(server, %error, "{transport} connection to ZooKeeper failed");
        }
    }
}

/// Copies bytes until `from` ends, and calls `on_read` whenever some arrive.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, on_read: impl Fn()) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    while let length @ 1.. = from.read(&mut buffer).await? {
        on_read();
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
    }
    Ok(())
}

/// Checks that the other end of a loopback connection belongs to the same operating system user as this process.
async fn check_same_user(near: &TcpStream) -> io::Result<()> {
    let (here, there) = (near.local_addr()?, near.peer_addr()?);
    let is_same_user = move || platform::sockets::is_same_user(here, there);
    if runtime::blocking("reading the table of sockets", is_same_user).await?? {
        return Ok(());
    }
    Err(io::Error::other(
        "cannot verify that a connection to the local TLS tunnel belongs to this operating system user",
    ))
}
