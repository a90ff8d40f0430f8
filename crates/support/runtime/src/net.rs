//! TCP sockets. Methods without a comment do what those of tokio do.

use std::io::{self, IoSlice};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{ToSocketAddrs, tcp};

#[cfg(simulation)]
use crate::simulation::network;

static LISTENS_ON_IPV6: AtomicBool = AtomicBool::new(false);

/// A connection.
pub type TcpStream = Stream<tokio::net::TcpStream>;
/// A connection that is registered with no runtime, on its way to another thread.
pub type DetachedStream = Stream<std::net::TcpStream>;
pub type OwnedReadHalf = Stream<tcp::OwnedReadHalf>;
pub type OwnedWriteHalf = Stream<tcp::OwnedWriteHalf>;

/// A listening socket.
pub type TcpListener = Listener<tokio::net::TcpListener>;
/// A listening socket that is registered with no runtime yet. Connections wait in its backlog.
pub type BoundPort = Listener<std::net::TcpListener>;

/// One end of a real or a simulated connection. Use it through its aliases.
#[derive(Debug)]
pub enum Stream<S> {
    Real(S),
    #[cfg(simulation)]
    Simulated(std::sync::Arc<network::End>),
}

/// A real or a simulated listening socket. Use it through its aliases.
#[derive(Debug)]
pub enum Listener<L> {
    Real(L),
    #[cfg(simulation)]
    Simulated(network::Port),
}

/// A port that is bound but refuses connections. A [`BoundPort`] of this process can take its address.
#[derive(Debug)]
pub struct ReservedPort {
    pub address: SocketAddr,
    _socket: Option<socket2::Socket>,
}

/// What [`TcpStream::connect`] can connect to.
pub trait Address: ToSocketAddrs {
    /// Returns the address if it needs no DNS lookup. A simulation reaches only such addresses.
    fn literal(&self) -> Option<SocketAddr>;
}

/// Matches a real and a simulated socket.
macro_rules! either {
    ($socket:expr, $real:pat => $if_real:expr, $simulated:pat => $if_simulated:expr) => {
        match $socket {
            Self::Real($real) => $if_real,
            #[cfg(simulation)]
            Self::Simulated($simulated) => $if_simulated,
        }
    };
}

/// Looks up the addresses of a host.
pub async fn resolve(address: impl Address) -> io::Result<Vec<SocketAddr>> {
    return_if_simulated!(_ => Ok(Vec::from_iter(address.literal())));
    Ok(tokio::net::lookup_host(address).await?.collect())
}

impl TcpStream {
    pub async fn connect(address: impl Address) -> io::Result<Self> {
        return_if_simulated!(world => {
            let to = address.literal().ok_or(io::ErrorKind::HostUnreachable)?;
            network::connect(world, to).await.map(Self::Simulated)
        });
        tokio::net::TcpStream::connect(address).await.map(Self::Real)
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, socket => socket.local_addr().map(unmapped), end => Ok(end.local))
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, socket => socket.peer_addr().map(unmapped), end => Ok(end.peer))
    }

    pub fn set_nodelay(&self, is_on: bool) -> io::Result<()> {
        either!(self, socket => socket.set_nodelay(is_on), _ => Ok(()))
    }

    /// Turns TCP keepalive on, so that a dead peer is eventually detected.
    pub fn keep_alive(&self) -> io::Result<()> {
        either!(self, socket => socket2::SockRef::from(socket).set_keepalive(true), _ => Ok(()))
    }

    #[inline]
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, socket => socket.poll_read_ready(cx), end => end.poll_peek(cx, &mut ReadBuf::new(&mut [])).map_ok(drop))
    }

    #[inline]
    pub fn poll_peek(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        either!(self, socket => socket.poll_peek(cx, buf), end => end.poll_peek(cx, buf))
    }

    /// Whether the peer has closed its side, even if unread data precedes the close.
    pub fn has_hung_up(&self) -> bool {
        either!(
            self,
            socket => matches!(socket.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed()),
            end => end.has_hung_up()
        )
    }

    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        either!(
            self,
            socket => {
                let (read, write) = socket.into_split();
                (Stream::Real(read), Stream::Real(write))
            },
            end => (Stream::Simulated(end.clone()), Stream::Simulated(end))
        )
    }

    /// Takes the socket out of its runtime.
    pub fn detach(self) -> io::Result<DetachedStream> {
        either!(self, socket => socket.into_std().map(Stream::Real), end => Ok(Stream::Simulated(end)))
    }

    /// Moves the socket to the current runtime. After an error the previous registration stays in place.
    pub fn reattach(&mut self) -> io::Result<()> {
        either!(self, socket => *socket = tokio::net::TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?, _ => ());
        Ok(())
    }
}

impl DetachedStream {
    /// Registers the socket with the current runtime.
    pub fn attach(self) -> io::Result<TcpStream> {
        either!(self, socket => tokio::net::TcpStream::from_std(socket).map(Stream::Real), end => Ok(Stream::Simulated(end)))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Stream<S> {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_read(cx, buf), end => end.pipe().as_mut().poll_read(cx, buf))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write(cx, buf), end => end.poll_write(cx, &[IoSlice::new(buf)]))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write_vectored(cx, bufs), end => end.poll_write(cx, bufs))
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_shutdown(cx), end => end.pipe().as_mut().poll_shutdown(cx))
    }
}

impl BoundPort {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        return_if_simulated!(world => network::Port::bind(&world, address).map(Self::Simulated));
        let socket = bound_socket(address)?;
        // Thousands of clients may reconnect at once. The kernel caps the backlog at `net.core.somaxconn`.
        socket.listen(16_384)?;
        Ok(Self::Real(socket.into()))
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, socket => socket.local_addr(), port => Ok(port.address))
    }

    /// Registers the socket with the current runtime.
    pub fn attach(self) -> io::Result<TcpListener> {
        either!(
            self,
            socket => {
                socket.set_nonblocking(true)?;
                tokio::net::TcpListener::from_std(socket).map(Listener::Real)
            },
            port => Ok(Listener::Simulated(port))
        )
    }
}

impl TcpListener {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, socket => socket.local_addr(), port => Ok(port.address))
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        either!(
            self,
            socket => socket.accept().await.map(|(stream, peer)| (Stream::Real(stream), unmapped(peer))),
            port => port.accept().await.map(|end| (Stream::Simulated(end.clone()), end.peer))
        )
    }
}

impl<L> From<L> for Listener<L> {
    fn from(socket: L) -> Self {
        Self::Real(socket)
    }
}

impl ReservedPort {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        return_if_simulated!(world => Ok(Self { address: network::Port::bind(&world, address)?.address, _socket: None }));
        let socket = bound_socket(address)?;
        Ok(Self { address: socket.local_addr()?.as_socket().unwrap_or(address), _socket: Some(socket) })
    }
}

/// From now on, a port of this process that is bound to `0.0.0.0` accepts connections over IPv6 as well.
pub fn listen_on_ipv6_too() {
    LISTENS_ON_IPV6.store(true, Ordering::Relaxed);
}

/// An IPv6 socket reports an IPv4 address in the form `::ffff:10.0.0.1`.
fn unmapped(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

fn bound_socket(mut address: SocketAddr) -> io::Result<socket2::Socket> {
    let is_dual_stack = address.ip().is_unspecified() && LISTENS_ON_IPV6.load(Ordering::Relaxed);
    if is_dual_stack {
        address.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    if is_dual_stack {
        socket.set_only_v6(false)?;
    }
    // A restart must not wait for the last run's connections to leave TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

impl Address for &str {
    fn literal(&self) -> Option<SocketAddr> {
        self.parse().ok()
    }
}

impl Address for &String {
    fn literal(&self) -> Option<SocketAddr> {
        self.parse().ok()
    }
}

impl Address for (&str, u16) {
    fn literal(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.0.parse().ok()?, self.1))
    }
}

impl Address for SocketAddr {
    fn literal(&self) -> Option<SocketAddr> {
        Some(*self)
    }
}

impl Address for &[SocketAddr] {
    fn literal(&self) -> Option<SocketAddr> {
        self.first().copied()
    }
}
