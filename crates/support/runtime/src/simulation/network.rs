//! TCP in memory. Each end of a connection is a bounded pipe to a task that carries the bytes to the other end, in
//! pieces and with delays.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tokio::io::{
    AsyncBufRead as _, AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, BufReader, DuplexStream, ReadBuf,
    ReadHalf, WriteHalf,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::{Process, World, WriteObserver, poll_unfrozen};
use crate::TaskKind;

const BUFFER_BYTES: usize = 64 << 10;
const FIRST_FREE_PORT: u16 = 32_768;
/// The interval at which bytes try to cross a partition.
const RETRANSMISSION: Duration = Duration::from_millis(200);

pub(super) struct Network {
    /// The pairs of sender and receiver between which nothing passes.
    pub(super) cuts: BTreeSet<(IpAddr, IpAddr)>,
    /// The hosts whose names do not resolve.
    pub(super) nameless: BTreeSet<IpAddr>,
    /// See [`speed_up_network`](super::speed_up_network).
    pub(super) is_fast: bool,
    pub(super) write_observer: Option<WriteObserver>,
    backlogs: BTreeMap<SocketAddr, mpsc::UnboundedSender<Arc<End>>>,
    last_port: u16,
    random: SmallRng,
}

/// A listening socket.
#[derive(Debug)]
pub struct Port {
    pub(crate) address: SocketAddr,
    backlog: Mutex<mpsc::UnboundedReceiver<Arc<End>>>,
}

/// One end of a connection.
#[derive(Debug)]
pub struct End {
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pipe: Mutex<BufReader<DuplexStream>>,
    has_hung_up: Arc<AtomicBool>,
}

pub(crate) async fn connect(world: Arc<World>, to: SocketAddr) -> io::Result<Arc<End>> {
    let from = SocketAddr::new(world.with_running(|process| process.host), world.network.lock().free_port());
    if from.ip() != to.ip() && world.network.lock().nameless.contains(&to.ip()) {
        sleep(Duration::from_millis(1)).await;
        return Err(io::Error::other("failed to lookup address information: Name or service not known"));
    }
    travel(&world, from, to).await;
    let backlog = world.network.lock().backlogs.get(&to).cloned().ok_or(ErrorKind::ConnectionRefused)?;
    let (client, (from_client, to_client)) = End::new(from, to);
    let (server, (from_server, to_server)) = End::new(to, from);
    backlog.send(server.clone()).map_err(|_| ErrorKind::ConnectionRefused)?;
    // Bytes that are on their way outlive their sender.
    let _inside = world.enter(Process::FIRST);
    carry(world.clone(), from_client, to_server, &server);
    carry(world.clone(), from_server, to_client, &client);
    Ok(client)
}

/// Starts the task that carries one direction of a connection.
fn carry(world: Arc<World>, mut input: ReadHalf<DuplexStream>, mut output: WriteHalf<DuplexStream>, receiver: &End) {
    let (from, to, has_hung_up) = (receiver.peer, receiver.local, receiver.has_hung_up.clone());
    crate::spawn(TaskKind::Connection("simulated network"), async move {
        let (mut buffer, mut arrived_at) = (vec![0; BUFFER_BYTES], None);
        loop {
            let most_bytes = BUFFER_BYTES >> world.network.lock().random.random_range(0..14);
            let is_fast = world.network.lock().is_fast;
            let count = input.read(&mut buffer[..if is_fast { BUFFER_BYTES } else { most_bytes }]).await.unwrap_or(0);
            // On a fast network, what was sent while a piece travelled arrives together with it.
            if !is_fast || arrived_at != Some(Instant::now()) {
                travel(&world, from, to).await;
                arrived_at = Some(Instant::now());
            }
            // The content is left out, because hyper puts the real date into HTTP responses.
            world.record((from, to, count));
            if count == 0 || output.write_all(&buffer[..count]).await.is_err() {
                break;
            }
        }
        has_hung_up.store(true, Ordering::Relaxed);
        // The receiver may be gone.
        let _ = output.shutdown().await;
    });
}

async fn travel(world: &World, from: SocketAddr, to: SocketAddr) {
    let delay_ms = world.network.lock().random.random_range(1..=3);
    let is_fast = world.network.lock().is_fast;
    sleep(Duration::from_millis(if is_fast { 1 } else { delay_ms })).await;
    while world.network.lock().cuts.contains(&(from.ip(), to.ip())) {
        sleep(RETRANSMISSION).await;
    }
}

impl Network {
    pub(super) fn new(random: SmallRng) -> Self {
        Network {
            cuts: BTreeSet::new(),
            nameless: BTreeSet::new(),
            is_fast: false,
            write_observer: None,
            backlogs: BTreeMap::new(),
            last_port: FIRST_FREE_PORT,
            random,
        }
    }

    fn free_port(&mut self) -> u16 {
        self.last_port = self.last_port.checked_add(1).unwrap_or(FIRST_FREE_PORT);
        self.last_port
    }
}

impl Port {
    /// Listens on the only address of the running process's host, whichever one `address` names.
    pub(crate) fn bind(world: &World, mut address: SocketAddr) -> io::Result<Port> {
        address.set_ip(world.with_running(|process| process.host));
        let mut network = world.network.lock();
        if address.port() == 0 {
            address.set_port(network.free_port());
        }
        if network.backlogs.get(&address).is_some_and(|backlog| !backlog.is_closed()) {
            return Err(ErrorKind::AddrInUse.into());
        }
        let (sender, backlog) = mpsc::unbounded_channel();
        network.backlogs.insert(address, sender);
        Ok(Port { address, backlog: Mutex::new(backlog) })
    }

    pub(crate) async fn accept(&self) -> io::Result<Arc<End>> {
        poll_fn(|cx| self.backlog.lock().poll_recv(cx)).await.ok_or(ErrorKind::NetworkDown.into())
    }
}

impl End {
    /// Returns an end, and the network's side of its pipe.
    fn new(local: SocketAddr, peer: SocketAddr) -> (Arc<End>, (ReadHalf<DuplexStream>, WriteHalf<DuplexStream>)) {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let end = End { local, peer, pipe: Mutex::new(BufReader::new(near)), has_hung_up: Arc::default() };
        (Arc::new(end), tokio::io::split(far))
    }

    pub(crate) fn pipe(&self) -> Pin<MutexGuard<'_, BufReader<DuplexStream>>> {
        Pin::new(self.pipe.lock())
    }

    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if let Some(observer) = World::current().and_then(|world| world.network.lock().write_observer) {
            observer(self.peer, bufs);
            ready!(poll_unfrozen(cx));
        }
        self.pipe().as_mut().poll_write_vectored(cx, bufs)
    }

    pub(crate) fn poll_peek(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.pipe().as_mut().poll_fill_buf(cx).map_ok(|arrived| {
            let count = arrived.len().min(buf.remaining());
            buf.put_slice(&arrived[..count]);
            count
        })
    }

    pub(crate) fn has_hung_up(&self) -> bool {
        self.has_hung_up.load(Ordering::Relaxed)
    }
}
