//! The byte stream of a connection: plain TCP, TLS, or a pipe within this process.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use runtime::net::TcpStream;
use tls::tokio_rustls::server::TlsStream;
use tls::{LargeReads, ServerTls};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, DuplexStream, ReadBuf};
use tokio::time::timeout;

/// Timeout of the TLS handshake. Pulsar uses the same value.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client's socket, with or without TLS.
pub(crate) enum Stream {
    Plaintext(TcpStream),
    Tls(Box<TlsConnection>),
    /// See [`LocalPort`](crate::LocalPort). The buffer makes it possible to wait for data without taking it.
    Local(Box<BufReader<DuplexStream>>),
}

/// An established TLS session on a client's socket.
pub(crate) struct TlsConnection {
    stream: TlsStream<LargeReads<TcpStream>>,
    /// Whether decrypted data may still be buffered. The socket's readiness does not reflect that data.
    has_more: bool,
    /// The client's mTLS certificate in DER format, if a trusted certificate authority has signed it.
    certificate: Option<Vec<u8>>,
}

impl Stream {
    /// Performs the server side of the TLS handshake.
    pub(crate) async fn accept_tls(socket: TcpStream, tls: &ServerTls) -> io::Result<Stream> {
        let stream = timeout(HANDSHAKE_TIMEOUT, tls.acceptor().accept(LargeReads::new(socket))).await??;
        let certificate = tls.peer_certificate(stream.get_ref().1);
        // The first request may have arrived together with the end of the handshake.
        Ok(Stream::Tls(Box::new(TlsConnection { stream, has_more: true, certificate })))
    }

    /// The client's verified mTLS certificate, in DER format.
    pub(crate) fn certificate(&self) -> Option<&[u8]> {
        match self {
            Stream::Plaintext(_) | Stream::Local(_) => None,
            Stream::Tls(tls) => tls.certificate.as_deref(),
        }
    }

    /// The address of this end of the socket.
    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        match self {
            Stream::Plaintext(socket) => socket.local_addr().ok(),
            Stream::Tls(tls) => tls.socket().local_addr().ok(),
            Stream::Local(_) => None,
        }
    }

    /// Ready when there may be something to read.
    #[inline]
    pub(crate) fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tls(tls) if tls.has_more => Poll::Ready(Ok(())),
            Stream::Tls(tls) => tls.socket().poll_read_ready(cx),
            Stream::Plaintext(socket) => socket.poll_read_ready(cx),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_fill_buf(cx).map_ok(|_| ()),
        }
    }

    /// Waits for the first byte without taking it. `None` means that the stream has ended or failed.
    pub(crate) fn poll_first_byte(&mut self, cx: &mut Context<'_>) -> Poll<Option<u8>> {
        let first = |bytes: &[u8]| bytes.first().copied();
        let mut byte = [0];
        let peeked = match self {
            Stream::Plaintext(socket) => {
                let mut byte = ReadBuf::new(&mut byte);
                socket.poll_peek(cx, &mut byte).map_ok(|_| first(byte.filled()))
            }
            Stream::Tls(tls) => Pin::new(&mut tls.stream).poll_fill_buf(cx).map_ok(first),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_fill_buf(cx).map_ok(first),
        };
        peeked.map(Result::unwrap_or_default)
    }

    /// Whether the peer has closed its side, even if unread data precedes the close.
    pub(crate) fn has_hung_up(&self) -> bool {
        let socket = match self {
            Stream::Plaintext(socket) => socket,
            Stream::Tls(tls) => tls.socket(),
            // The next write to a closed pipe fails at once.
            Stream::Local(_) => return false,
        };
        socket.has_hung_up()
    }

    /// Registers the socket with the current thread's runtime. After an error the previous registration stays in place.
    pub(crate) fn register_with_current_runtime(&mut self) -> io::Result<()> {
        let socket = match self {
            Stream::Plaintext(socket) => socket,
            Stream::Tls(tls) => tls.stream.get_mut().0.get_mut(),
            Stream::Local(_) => return Ok(()),
        };
        socket.reattach()
    }
}

impl TlsConnection {
    fn socket(&self) -> &TcpStream {
        self.stream.get_ref().0.get_ref()
    }
}

impl AsyncRead for TlsConnection {
    /// Fills as much of `buf` as possible. The TLS stream alone returns only one record of 16 KiB per read.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        self.has_more = false;
        while buf.remaining() > 0 {
            let held = buf.filled().len();
            let read = match Pin::new(&mut self.stream).poll_read(cx, buf) {
                // Many peers close the socket without a TLS close_notify. The framing reveals whether data is missing.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                read => read,
            };
            let is_end = !matches!(read, Poll::Ready(Ok(()))) || buf.filled().len() == held;
            if is_end && held == before {
                return read;
            }
            if is_end {
                // Return the data first. The next read reports the EOF or error again.
                self.has_more = read.is_ready();
                return Poll::Ready(Ok(()));
            }
        }
        self.has_more = true;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plaintext(socket) => Pin::new(socket).poll_read(cx, buf),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_read(cx, buf),
            Stream::Tls(tls) => Pin::new(&mut **tls).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plaintext(socket) => Pin::new(socket).poll_write(cx, buf),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_write(cx, buf),
            Stream::Tls(tls) => Pin::new(&mut tls.stream).poll_write(cx, buf),
        }
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plaintext(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_write_vectored(cx, bufs),
            Stream::Tls(tls) => Pin::new(&mut tls.stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plaintext(_) | Stream::Local(_) => Poll::Ready(Ok(())),
            Stream::Tls(tls) => Pin::new(&mut tls.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plaintext(socket) => Pin::new(socket).poll_shutdown(cx),
            Stream::Local(pipe) => Pin::new(&mut **pipe).poll_shutdown(cx),
            Stream::Tls(tls) => Pin::new(&mut tls.stream).poll_shutdown(cx),
        }
    }
}
