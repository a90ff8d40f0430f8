use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

use ::tls::ServerTls;
use bookie::Storage;
use rustc_hash::FxHashMap;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;

use super::budget::Budget;
use super::connection::Connection;
use super::outbox::{News, Outbox};
use super::reads::{ReadPool, Source};
use super::space::DiskSpace;
use super::stats::{ThreadStats, WireStats, lower, raise};
use super::watch::LacWatches;
use super::{TlsConfig, TlsError, WireConfig};

/// After a failed `accept` (too many open files), so that it is not tried in a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How many connections the kernel may keep for us to accept.
const BACKLOG: u32 = 1024;

/// The port of a bookie: both versions of the protocol, with and without TLS, in front of a storage.
///
/// Runs on threads of its own until [`Server::shutdown`]; dropping it does the same.
pub struct Server {
    local_addr: SocketAddr,
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

/// Why a server does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot offer TLS")]
    Tls(#[from] TlsError),
    #[error("cannot start the threads of the wire server")]
    Thread { source: io::Error },
}

/// What all connections share.
pub(super) struct Shared {
    pub(super) config: WireConfig,
    pub(super) storage: Arc<Storage>,
    pub(super) pool: ReadPool,
    pub(super) watches: Arc<LacWatches>,
    /// Bytes of adds in progress and half-read frames.
    pub(super) requests: Budget,
    /// Bytes of entries in answers.
    pub(super) answers: Arc<Budget>,
    /// Adds in progress.
    pub(super) adds: Budget,
    /// Reads in progress, long polls excepted.
    pub(super) reads: Budget,
    pub(super) tls: Option<ServerTls>,
    connections: AtomicUsize,
    next_id: AtomicU64,
}

/// What the connections of one thread share.
pub(super) struct Thread {
    pub(super) shared: Arc<Shared>,
    pub(super) stats: Arc<ThreadStats>,
    /// Adds in progress.
    pub(super) adds: Cell<usize>,
    /// Memory that connections use in turn.
    pub(super) news: RefCell<Vec<News>>,
    pub(super) posts: RefCell<Vec<bookie::Request>>,
    outboxes: RefCell<FxHashMap<u64, Arc<Outbox>>>,
}

impl Server {
    /// Listens and serves. `space` tells GET_BOOKIE_INFO about the disks; see [`super::Folders`].
    ///
    /// On return the port answers.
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
        let listener = listen(address).map_err(|source| StartError::Listen { address, source })?;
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
            // 0 is nobody's.
            next_id: AtomicU64::new(1),
            config,
        });
        let (stop, stopped) = watch::channel(false);
        let mut server = Server { local_addr, shared: shared.clone(), stop, threads: Vec::new() };
        let mut doors = Vec::new();
        let mut inboxes = Vec::new();
        for _ in 0..shared.config.io_threads.max(1) {
            // Bounded by the limit of connections.
            let (door, inbox) = mpsc::unbounded_channel();
            doors.push(door);
            inboxes.push(inbox);
        }
        let mut listener = Some((listener, doors));
        for (i, inbox) in inboxes.into_iter().enumerate() {
            let (shared, stopped, stats) = (shared.clone(), stopped.clone(), stats.register());
            let listener = listener.take();
            let (ready, is_ready) = oneshot::channel();
            let body = move || run_thread(shared, stats, listener, inbox, stopped, ready);
            let thread = std::thread::Builder::new().name(format!("bookie-wire-{i}")).spawn(body);
            server.threads.push(thread.map_err(|source| StartError::Thread { source })?);
            match is_ready.blocking_recv() {
                Ok(Ok(())) => {}
                Ok(Err(source)) => return Err(StartError::Thread { source }),
                Err(_) => return Err(StartError::Thread { source: io::Error::other("it stopped at once") }),
            }
        }
        Ok(server)
    }

    /// Where it listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Reads that wait for a thread of the pool.
    pub fn queued_reads(&self) -> usize {
        self.shared.pool.queued()
    }

    /// Bytes of adds in progress and half-read frames, and bytes of read entries that are not written yet.
    pub fn held_bytes(&self) -> (usize, usize) {
        (self.shared.requests.used(), self.shared.answers.used())
    }

    /// Takes no more connections and requests, answers those in progress (long polls at once), and closes. Blocks, for at most
    /// [`WireConfig::drain`] and what the disk needs for reads. The storage goes on.
    pub fn shutdown(mut self) {
        self.stop();
    }

    fn stop(&mut self) {
        let _ = self.stop.send(true);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the wire server panicked");
            }
        }
        self.shared.pool.stop();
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

fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    // A restarted bookie gets its port although connections of the former one linger.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG as i32)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

type Door = mpsc::UnboundedSender<std::net::TcpStream>;

/// One thread: connections that it is given; the first one also accepts.
fn run_thread(
    shared: Arc<Shared>,
    stats: Arc<ThreadStats>,
    listener: Option<(std::net::TcpListener, Vec<Door>)>,
    mut inbox: mpsc::UnboundedReceiver<std::net::TcpStream>,
    mut stopped: watch::Receiver<bool>,
    ready: oneshot::Sender<io::Result<()>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = ready.send(Err(error));
            return;
        }
    };
    let thread = Rc::new(Thread {
        shared: shared.clone(),
        stats: stats.clone(),
        adds: Cell::new(0),
        news: RefCell::default(),
        posts: RefCell::default(),
        outboxes: RefCell::default(),
    });
    LocalSet::new().block_on(&runtime, async {
        let mut tasks = JoinSet::new();
        let accepting = listener.map(|(listener, doors)| TcpListener::from_std(listener).map(|found| (found, doors)));
        match accepting.transpose() {
            Ok(accepting) => {
                let _ = ready.send(Ok(()));
                if let Some((listener, doors)) = accepting {
                    tasks.spawn_local(accept(listener, doors, shared.clone(), stats, stopped.clone()));
                }
            }
            Err(error) => {
                let _ = ready.send(Err(error));
                return;
            }
        }
        loop {
            tokio::select! {
                // The order does not matter: a connection that comes while the server stops finds that out by itself.
                _ = stopped.wait_for(|stopped| *stopped) => break,
                Some(socket) = inbox.recv() => thread.open(socket, &mut tasks),
                // Connections that have ended are not kept.
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "a connection panicked");
                    }
                }
            }
        }
        let outboxes: Vec<Arc<Outbox>> = thread.outboxes.borrow().values().cloned().collect();
        outboxes.iter().for_each(|outbox| outbox.stop());
        // Those of other threads as well: it happens once for each of them, and does no harm.
        shared.watches.wake_everybody();
        let drained = timeout(shared.config.drain, async { while tasks.join_next().await.is_some() {} }).await;
        if drained.is_err() {
            tracing::warn!(connections = tasks.len(), "connections were cut off with requests in progress");
            tasks.shutdown().await;
        }
    });
}

async fn accept(
    listener: TcpListener,
    doors: Vec<Door>,
    shared: Arc<Shared>,
    stats: Arc<ThreadStats>,
    mut stopped: watch::Receiver<bool>,
) {
    for door in doors.iter().cycle() {
        let accepted = tokio::select! {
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
            raise(&stats.counts.connections_refused, 1);
            continue;
        }
        let Ok(socket) = prepared(socket) else { continue };
        shared.connections.fetch_add(1, SeqCst);
        if door.send(socket).is_err() {
            shared.connections.fetch_sub(1, SeqCst);
        }
    }
}

/// Answers leave at once, and a peer that is gone is noticed some day.
fn prepared(socket: TcpStream) -> io::Result<std::net::TcpStream> {
    socket.set_nodelay(true)?;
    socket2::SockRef::from(&socket).set_keepalive(true)?;
    socket.into_std()
}

impl Thread {
    fn open(self: &Rc<Self>, socket: std::net::TcpStream, tasks: &mut JoinSet<()>) {
        let socket = match TcpStream::from_std(socket) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(%error, "cannot serve a connection");
                self.shared.connections.fetch_sub(1, SeqCst);
                return;
            }
        };
        let id = self.shared.next_id.fetch_add(1, SeqCst);
        raise(&self.stats.counts.connections_opened, 1);
        raise(&self.stats.counts.connections, 1);
        let outbox = Arc::new(Outbox::new(self.shared.watches.clone(), self.shared.answers.clone()));
        self.outboxes.borrow_mut().insert(id, outbox.clone());
        tasks.spawn_local(Connection::new(self.clone(), socket, id, outbox).run());
    }

    /// A connection has gone.
    pub(super) fn closed(&self, id: u64) {
        self.outboxes.borrow_mut().remove(&id);
        lower(&self.stats.counts.connections, 1);
        self.shared.connections.fetch_sub(1, SeqCst);
    }
}
