//! Starts and stops the wire server: its listener, its I/O threads and their shared state.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use ::tls::ServerTls;
use bookie::Storage;
use bookkeeper_proto::identity::PortKey;
use runtime::net::{BoundPort, DetachedStream, TcpListener, TcpStream};
use runtime::{TaskKind, Thread};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::budget::Budget;
use super::connection::Connection;
use super::inline_commits::InlineCommits;
use super::outbox::{Outbox, OutboxEvent};
use super::reads::{ReadPool, Source};
use super::space::DiskSpace;
use super::stats::{ThreadStats, WireStats, decrement, increment};
use super::watch::LacWatches;
use super::{TlsConfig, TlsError, WireConfig};

/// Delay after a failed `accept` (such as too many open files), which avoids a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The BookKeeper listener of a bookie: serves both protocol versions, with or without TLS, from the bookie's
/// [`Storage`].
///
/// It runs on its own threads until [`Server::shutdown`] is called or the value is dropped.
pub struct Server {
    local_addr: SocketAddr,
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    threads: Vec<Thread>,
}

/// Why a server does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot set up TLS on the bookie port")]
    Tls(#[from] TlsError),
    #[error("cannot start the threads of the wire server")]
    Thread { source: io::Error },
}

/// The state that all connections share.
pub(super) struct Shared {
    pub(super) config: WireConfig,
    pub(super) storage: Arc<Storage>,
    pub(super) pool: ReadPool,
    pub(super) watches: Arc<LacWatches>,
    /// Bytes of adds in progress and half-read frames.
    pub(super) requests: Budget,
    /// Bytes of entries in responses that are not yet written to their sockets.
    pub(super) answers: Arc<Budget>,
    /// Adds in progress.
    pub(super) adds: Budget,
    /// Reads in progress, long polls excepted.
    pub(super) reads: Budget,
    pub(super) tls: Option<ServerTls>,
    connections: AtomicUsize,
    next_id: AtomicU64,
    /// The connections with lower ids must end.
    first_allowed_id: watch::Sender<u64>,
}

/// The connections that were opened before the port demanded a key.
#[must_use = "they are served until they are ended"]
pub struct EarlierConnections {
    shared: Arc<Shared>,
    next_id: u64,
}

/// The state that the connections of one I/O thread share.
pub(super) struct IoThread {
    pub(super) shared: Arc<Shared>,
    pub(super) stats: Arc<ThreadStats>,
    /// Adds in progress.
    pub(super) adds: Cell<usize>,
    pub(super) inline_commits: InlineCommits,
    /// Scratch buffers that the connections of this thread reuse.
    pub(super) events: RefCell<Vec<OutboxEvent>>,
    pub(super) storage_requests: RefCell<Vec<bookie::Request>>,
    /// The mailbox of each open connection, by connection id.
    outboxes: RefCell<FxHashMap<u64, Arc<Outbox>>>,
}

impl Server {
    /// Binds the port and starts serving. `space` supplies the disk figures for GET_BOOKIE_INFO; see
    /// [`super::Folders`].
    ///
    /// On return the port accepts connections.
    /// # Errors
    /// See [`StartError`]; nothing is left running.
    pub fn start(
        config: WireConfig,
        storage: Arc<Storage>,
        stats: &Arc<WireStats>,
        space: Arc<dyn DiskSpace>,
    ) -> Result<Server, StartError> {
        let tls = config.tls.as_ref().map(TlsConfig::open).transpose()?;
        let address = config.address;
        let listener = BoundPort::bind(address).map_err(|source| StartError::Listen { address, source })?;
        let local_addr = listener.local_addr().map_err(|source| StartError::Listen { address, source })?;

        let answers = Arc::new(Budget::new(Some(config.answer_bytes)));
        let source = Arc::new(Source { storage: storage.clone(), space, answers: answers.clone() });
        let limit = config.max_pending_reads_per_thread;
        let pool = ReadPool::start(&source, config.read_threads, config.urgent_read_threads, limit)
            .map_err(|source| StartError::Thread { source })?;
        let shared = Arc::new(Shared {
            storage,
            pool,
            watches: Arc::default(),
            requests: Budget::with_frames(config.request_bytes, config.max_frame_bytes),
            answers,
            adds: Budget::new(config.max_adds_in_progress),
            reads: Budget::new(config.max_reads_in_progress),
            tls,
            connections: AtomicUsize::new(0),
            // Id 0 is reserved for "no connection".
            next_id: AtomicU64::new(1),
            first_allowed_id: watch::Sender::new(0),
            config,
        });
        let (stop, stopped) = watch::channel(false);
        let mut server = Server { local_addr, shared: shared.clone(), stop, threads: Vec::new() };
        let mut senders = Vec::new();
        let mut inboxes = Vec::new();
        for _ in 0..shared.config.io_threads.max(1) {
            // The connection limit bounds this channel.
            let (sender, inbox) = mpsc::unbounded_channel();
            senders.push(sender);
            inboxes.push(inbox);
        }
        let mut listener = Some(listener);
        for (i, inbox) in inboxes.into_iter().enumerate() {
            let (shared, stopped, stats) = (shared.clone(), stopped.clone(), stats.register());
            let for_acceptor =
                listener.take().map(|listener| (listener, shared.clone(), stats.clone(), stopped.clone()));
            let main = move || run_thread(shared, stats, inbox, stopped);
            let thread = Thread::start(&format!("bookie-wire-{i}"), TaskKind::Duty("bookie I/O thread"), main);
            server.threads.push(thread.map_err(|source| StartError::Thread { source })?);
            // The first thread also accepts connections.
            if let Some((listener, shared, stats, stopped)) = for_acceptor {
                let _thread = server.threads[i].handle().enter();
                let listener = listener.attach().map_err(|source| StartError::Listen { address, source })?;
                runtime::spawn(
                    TaskKind::Duty("accepting connections"),
                    accept(listener, senders.clone(), shared, stats, stopped),
                );
            }
        }
        Ok(server)
    }

    /// The address that the server listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Makes new connections prove `key`. Returns `None` if the port demands a key already, which then stays.
    pub fn demand(&self, key: PortKey) -> Option<EarlierConnections> {
        self.shared.config.port_key.set(key).ok()?;
        // A connection takes its id before it looks for the key. So all that have missed the key have a lower id.
        Some(EarlierConnections { shared: self.shared.clone(), next_id: self.shared.next_id.fetch_add(1, SeqCst) })
    }

    /// Number of reads that wait for a thread of the read pool.
    pub fn queued_reads(&self) -> usize {
        self.shared.pool.queued()
    }

    /// Returns the bytes of adds in progress and half-read frames, and the bytes of read entries not yet written to
    /// their sockets.
    pub fn held_bytes(&self) -> (usize, usize) {
        (self.shared.requests.used(), self.shared.answers.used())
    }

    /// Stops accepting connections and requests, answers those in progress (long polls immediately), and closes. Blocks
    /// for at most [`WireConfig::drain`] plus the time for outstanding disk reads. The storage keeps running.
    pub fn shutdown(mut self) {
        self.stop();
    }

    fn stop(&mut self) {
        let _ = self.stop.send(true);
        self.threads.drain(..).for_each(Thread::join);
        self.shared.pool.stop();
    }
}

impl EarlierConnections {
    /// Each takes no further request, answers those in progress, and closes.
    pub fn end(self) {
        self.shared.first_allowed_id.send_replace(self.next_id);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("local_addr", &self.local_addr).finish_non_exhaustive()
    }
}

type SocketSender = mpsc::UnboundedSender<DetachedStream>;

/// Runs one I/O thread, which serves the connections sent to `inbox`.
async fn run_thread(
    shared: Arc<Shared>,
    stats: Arc<ThreadStats>,

    mut inbox: mpsc::UnboundedReceiver<DetachedStream>,
    mut stopped: watch::Receiver<bool>,
) {
    let thread = Rc::new(IoThread {
        shared: shared.clone(),
        stats: stats.clone(),
        adds: Cell::new(0),
        inline_commits: InlineCommits::new(tokio::time::Instant::now()),
        events: RefCell::default(),
        storage_requests: RefCell::default(),
        outboxes: RefCell::default(),
    });
    let mut tasks = JoinSet::new();
    let mut first_allowed_id = shared.first_allowed_id.subscribe();
    loop {
        runtime::select! {
            // The branch order does not matter: a connection that arrives during shutdown is stopped like the others.
            _ = stopped.wait_for(|stopped| *stopped) => break,
            Some(socket) = inbox.recv() => thread.open(socket, &mut tasks),
            Ok(()) = first_allowed_id.changed() => thread.stop_connections_before(*first_allowed_id.borrow()),
            // Reap finished connection tasks.
            Some(_) = tasks.join_next() => {}
        }
    }
    thread.stop_connections_before(u64::MAX);
    let drained = timeout(shared.config.drain_timeout, async { while tasks.join_next().await.is_some() {} }).await;
    if drained.is_err() {
        tracing::warn!(
            connections = tasks.len(),
            "shutdown timeout reached; closing connections with requests in progress"
        );
        tasks.shutdown().await;
    }
}

async fn accept(
    listener: TcpListener,
    senders: Vec<SocketSender>,
    shared: Arc<Shared>,
    stats: Arc<ThreadStats>,
    mut stopped: watch::Receiver<bool>,
) {
    for sender in senders.iter().cycle() {
        let accepted = runtime::select! {
            _ = stopped.wait_for(|stopped| *stopped) => return,
            accepted = listener.accept() => accepted,
        };
        let socket = match accepted {
            Ok((socket, _)) => socket,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if shared.connections.load(SeqCst) >= shared.config.max_connections {
            increment(&stats.counts.connections_refused, 1);
            continue;
        }
        let Ok(socket) = configure_socket(socket) else { continue };
        shared.connections.fetch_add(1, SeqCst);
        if sender.send(socket).is_err() {
            shared.connections.fetch_sub(1, SeqCst);
        }
    }
}

/// Sets TCP_NODELAY so that responses are sent immediately, and keepalive so that a dead peer is eventually detected.
fn configure_socket(socket: TcpStream) -> io::Result<DetachedStream> {
    socket.set_nodelay(true)?;
    socket.keep_alive()?;
    socket.detach()
}

impl IoThread {
    fn open(self: &Rc<Self>, socket: DetachedStream, tasks: &mut JoinSet<()>) {
        let socket = match socket.attach() {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(%error, "cannot serve a connection");
                self.shared.connections.fetch_sub(1, SeqCst);
                return;
            }
        };
        let id = self.shared.next_id.fetch_add(1, SeqCst);
        increment(&self.stats.counts.connections_opened, 1);
        increment(&self.stats.counts.connections, 1);
        let outbox = Arc::new(Outbox::new(self.shared.watches.clone(), self.shared.answers.clone()));
        self.outboxes.borrow_mut().insert(id, outbox.clone());
        runtime::spawn_local_in(
            tasks,
            TaskKind::Connection("bookie connection"),
            Connection::new(self.clone(), socket, id, outbox).run(),
        );
    }

    fn stop_connections_before(&self, id: u64) {
        self.outboxes.borrow().iter().filter(|(own, _)| **own < id).for_each(|(_, outbox)| outbox.stop());
        // This also wakes the long polls of other threads. Every thread does it once, which is harmless.
        self.shared.watches.wake_all();
    }

    /// Records that a connection has closed.
    pub(super) fn closed(&self, id: u64) {
        self.outboxes.borrow_mut().remove(&id);
        // The place is free before the statistic says so.
        self.shared.connections.fetch_sub(1, SeqCst);
        decrement(&self.stats.counts.connections, 1);
    }
}
