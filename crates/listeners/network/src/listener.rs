//! Accepts connections, distributes them over the shard threads, and shuts a listener down.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Poll;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use runtime::TaskKind;
use runtime::net::{BoundPort, TcpListener, TcpStream};
use rustc_hash::FxHashMap;
use tls::ServerTls;
use tokio::io::{BufReader, DuplexStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::accept_throttle::AcceptCost;
use crate::admission::{Admission, ConnectionLimitExceeded};
use crate::brokers::is_from_broker;
use crate::counters::{Counters, ListenerStats};
use crate::framing::Framing;
use crate::shared::Network;
use crate::stream::Stream;
use crate::transport::Transport;

/// Delay after a failed `accept`. The usual cause is too many open files, and the delay lets other connections close.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Maximum number of accepted sockets per port that wait for their shard thread. Further connections wait in the
/// kernel's backlog, where they use no file descriptor.
const MAX_QUEUED: usize = 64;

/// The bytes that a local connection buffers in each direction.
const PIPE_BYTES: usize = 16 << 10;

/// What a listener does with its connections. Both methods run on a shard's thread.
pub trait Protocol: Send + Sync + 'static {
    type Framing: Framing;

    /// Whether the other brokers of a cluster may connect to the ports of this protocol.
    const ADMITS_BROKERS: bool = false;

    /// Serves a connection that has passed the connection limits and the TLS handshake.
    fn serve(self: Arc<Self>, transport: Transport<Self::Framing>) -> impl Future<Output = ()> + 'static;

    /// Tells the peer of a plaintext connection that a limit has been reached. The default closes the connection
    /// without a response.
    fn refuse(
        self: Arc<Self>,
        transport: Transport<Self::Framing>,
        why: ConnectionLimitExceeded,
    ) -> impl Future<Output = ()> + 'static {
        debug!(remote = %transport.remote(), %why, "connection refused");
        std::future::ready(())
    }
}

/// A bound, non-blocking listening socket and its TLS configuration.
pub struct Port {
    pub listener: BoundPort,
    /// `None` means plaintext.
    pub tls: Option<ServerTls>,
}

/// Serves one protocol on some ports. Call [`Self::stop`] before shutting down the broker.
pub struct Listener {
    pub(crate) state: Arc<ListenerState>,
    /// The name of the service for other brokers, if that is what it serves.
    pub(crate) service: Option<&'static str>,
    local_addresses: Vec<SocketAddr>,
    /// The tasks that accept connections, and the one that refuses them while the broker is left behind.
    acceptors: Vec<JoinHandle<()>>,
}

/// Opens connections to a [`Listener`] from inside the process, through memory instead of a socket. They skip TLS and
/// the connection limits.
pub struct LocalPort(Arc<ListenerState>);

/// The state that the connections of one listener share.
pub(crate) struct ListenerState {
    pub(crate) network: Network,
    pub(crate) counters: Counters,
    /// Also set while the broker is left behind, which its clients take for a stop.
    stopping: AtomicBool,
    /// The waker of each open connection's task, keyed by the id of its outbox.
    connections: Mutex<FxHashMap<u64, Arc<AtomicWaker>>>,
    /// Notified when the last connection has closed.
    all_closed: Notify,
}

impl Listener {
    /// Starts serving connections on the broker's shard threads. The accept tasks run on the calling runtime, which
    /// must have I/O and time enabled.
    pub fn serve<P: Protocol>(network: &Network, protocol: Arc<P>, ports: Vec<Port>) -> io::Result<Self> {
        let mut started = Self::without_ports(network);
        let (state, admission) = (Arc::clone(&started.state), network.admission());
        let of_brokers = network.admission_of_brokers().filter(|_| P::ADMITS_BROKERS);
        for Port { listener, tls } in ports {
            started.local_addresses.push(listener.local_addr()?);
            let acceptor = Acceptor {
                tls,
                protocol: Arc::clone(&protocol),
                state: Arc::clone(&state),
                admission: admission.clone(),
                of_brokers: of_brokers.clone(),
            };
            started
                .acceptors
                .push(runtime::spawn(TaskKind::Duty("accepting connections"), accept(listener.attach()?, acceptor)));
        }
        if network.brokers().is_some() {
            let closing = state.close_while_left_behind();
            started
                .acceptors
                .push(runtime::spawn(TaskKind::Duty("closing the clients of a broker that is left behind"), closing));
        }
        Ok(started)
    }

    pub(crate) fn without_ports(network: &Network) -> Self {
        let state = Arc::new(ListenerState {
            network: network.clone(),
            counters: Counters::default(),
            stopping: AtomicBool::new(false),
            connections: Mutex::default(),
            all_closed: Notify::new(),
        });
        Self { state, service: None, local_addresses: Vec::new(), acceptors: Vec::new() }
    }

    /// The bound addresses, in the order of the ports.
    pub fn local_addresses(&self) -> &[SocketAddr] {
        &self.local_addresses
    }

    /// Returns the means to connect to this listener from inside the process.
    pub fn local_port(&self) -> LocalPort {
        LocalPort(Arc::clone(&self.state))
    }

    /// A snapshot of the listener's counters.
    pub fn stats(&self) -> ListenerStats {
        self.state.counters.read()
    }

    /// Returns a function that reads the listener's counters, for metrics. It stays valid after the listener has
    /// stopped.
    pub fn stats_source(&self) -> impl Fn() -> ListenerStats + Send + Sync + Clone + use<> {
        let state = Arc::clone(&self.state);
        move || state.counters.read()
    }

    /// Stops accepting, tells the open connections to close, and returns when all of them have closed.
    pub async fn stop(mut self) {
        for acceptor in &self.acceptors {
            acceptor.abort();
        }
        for acceptor in self.acceptors.drain(..) {
            // The task ends only by this abort or by a panic, which its thread has already reported.
            let _ = acceptor.await;
        }
        self.state.stopping.store(true, SeqCst);
        while self.state.wake_connections() > 0 {
            self.state.all_closed.notified().await;
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        for acceptor in &self.acceptors {
            acceptor.abort();
        }
        if let Some((service, brokers)) = self.service.zip(self.state.network.brokers()) {
            brokers.end_service(service);
        }
    }
}

impl LocalPort {
    /// Returns the client's end of a new connection, whose other end `serve` serves on a shard's thread. `remote` is
    /// the address of the client on whose behalf the connection is opened.
    pub fn connect<F: Framing, S: Future<Output = ()> + 'static>(
        &self,
        remote: SocketAddr,
        serve: impl FnOnce(Transport<F>) -> S + Send + 'static,
    ) -> DuplexStream {
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        let (state, shard) = (Arc::clone(&self.0), self.0.network.next_shard());
        self.0.network.broker().spawn_on(shard, TaskKind::Connection("local connection"), move || async move {
            let stream = Stream::Local(Box::new(BufReader::with_capacity(PIPE_BYTES, server)));
            serve(Transport::new(state, stream, remote, None, shard)).await;
        });
        client
    }
}

impl ListenerState {
    #[inline]
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(SeqCst)
    }

    /// Returns the number of connections. One that registers later sees `stopping` when it first waits.
    fn wake_connections(&self) -> usize {
        let connections = self.connections.lock();
        connections.values().for_each(|connection| connection.wake());
        connections.len()
    }

    /// Never returns, because it holds the broker.
    async fn close_while_left_behind(self: Arc<Self>) {
        let mut changes = self.network.broker().proof().watch_left_behind();
        while changes.changed().await.is_ok() {
            self.stopping.store(*changes.borrow_and_update(), SeqCst);
            self.wake_connections();
        }
    }

    /// Registers a connection, and returns what wakes it when the listener stops.
    pub(crate) fn on_connection_opened(&self, outbox: u64) -> Arc<AtomicWaker> {
        self.counters.opened();
        self.network.on_connection_opened();
        Arc::clone(self.connections.lock().entry(outbox).or_default())
    }

    pub(crate) fn on_connection_closed(&self, outbox: u64, had_handshake: bool) {
        if !had_handshake {
            self.counters.refused();
        }
        self.counters.closed();
        self.network.on_connection_closed();
        let mut connections = self.connections.lock();
        connections.remove(&outbox);
        if connections.is_empty() {
            self.all_closed.notify_one();
        }
    }
}

/// The state that one port's accept task needs to set up new connections.
struct Acceptor<P> {
    tls: Option<ServerTls>,
    protocol: Arc<P>,
    state: Arc<ListenerState>,
    admission: Admission,
    /// Set if other brokers may connect.
    of_brokers: Option<Admission>,
}

async fn accept<P: Protocol>(listener: TcpListener, acceptor: Acceptor<P>) {
    let queue = Arc::new(Semaphore::new(MAX_QUEUED));
    let mut incoming = acceptor.state.network.incoming();
    while let Ok(queue_permit) = Arc::clone(&queue).acquire_owned().await {
        match incoming.accept(&listener).await {
            Ok((stream, remote)) => {
                if let Err(error) = acceptor.hand_over(stream, remote, queue_permit) {
                    debug!(%remote, %error, "connection lost before it was served");
                }
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection, will try again");
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

impl<P: Protocol> Acceptor<P> {
    /// Moves an accepted socket to the next shard's thread. `queue_permit` is held until that thread starts working on
    /// the socket.
    fn hand_over(&self, stream: TcpStream, remote: SocketAddr, queue_permit: OwnedSemaphorePermit) -> io::Result<()> {
        let shard = self.state.network.next_shard();
        stream.set_nodelay(true)?;
        let stream = stream.detach()?;
        let of_brokers = self.of_brokers.clone();
        let (mut permit, refused) = match self.admission.admit(remote.ip()) {
            Ok(admitted) => (Some(admitted), None),
            // Only the first byte tells whether it is a broker's, to which the limit does not apply.
            Err(refused) => (of_brokers.as_ref().and_then(|limits| limits.admit(remote.ip()).ok()), Some(refused)),
        };
        let (state, protocol, tls) = (Arc::clone(&self.state), Arc::clone(&self.protocol), self.tls.clone());
        self.state.network.broker().spawn_on(shard,TaskKind::Connection("client connection"),  move || async move {
            let accept_throttle = state.network.accept_throttle(shard);
            accept_throttle.pass(AcceptCost::Plain).await;
            drop(queue_permit);
            let stream = match stream.attach() {
                Ok(stream) => stream,
                Err(error) => return warn!(%remote, %error, "cannot serve a connection"),
            };
            let mut stream = match (tls, refused) {
                (None, _) => Stream::Plaintext(stream),
                // TLS handshakes for connections that are refused anyway would cost unbounded CPU and memory.
                (Some(_), Some(refused)) if permit.is_none() => return debug!(%remote, %refused, "connection closed before TLS"),
                (Some(tls), _) => {
                    let evicted = poll_fn(|cx| permit.as_mut().map_or(Poll::Pending, |admitted| admitted.poll_evicted(cx)));
                    // Eviction takes priority. Nothing is lost by dropping an unfinished handshake.
                    let handshake = runtime::select! {
                        biased;
                        () = evicted => return debug!(%remote, "connection closed: evicted during the TLS handshake because a connection limit was reached"),
                        result = accept_throttle.run_throttled(AcceptCost::Handshake, Stream::accept_tls(stream, &tls)) => result,
                    };
                    match handshake {
                        Ok(stream) => stream,
                        Err(error) if tls::is_plaintext(&error) => {
                            return info!(%remote, "connection closed: this port is for TLS only, but the client sent plaintext");
                        }
                        // Heartbeats and health checks connect and leave.
                        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return debug!(%remote, "connection closed during the TLS handshake"),
                        Err(error) => return info!(%remote, %error, "connection closed: TLS handshake failed"),
                    }
                }
            };
            if let Some((limits, brokers)) = of_brokers.zip(state.network.brokers()) {
                let evicted = poll_fn(|cx| permit.as_mut().map_or(Poll::Pending, |admitted| admitted.poll_evicted(cx)));
                // As above.
                let is_from_broker = runtime::select! {
                    biased;
                    () = evicted => return debug!(%remote, "connection closed: evicted before its first byte because a connection limit was reached"),
                    found = Box::pin(accept_throttle.run_throttled(AcceptCost::Plain, is_from_broker(&mut stream))) => found,
                };
                if is_from_broker {
                    drop(permit);
                    let Ok(half_open) = limits.admit(remote.ip()) else { return };
                    return Box::pin(brokers.serve(stream, remote, half_open, shard)).await;
                }
            }
            let transport = Transport::new(state, stream, remote, permit, shard);
            match refused {
                None => protocol.serve(transport).await,
                Some(refused) => protocol.refuse(transport, refused).await,
            }
        });
        Ok(())
    }
}
