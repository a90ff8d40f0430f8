//! The socket wrapper below an HTTP connection. It detects when a response has been sent completely, and when the
//! client stops reading.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use connection_limit::ConnectionPermit;
use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// How long a client may read nothing of its response before the connection fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client may take to read the last response and close the connection.
const LINGER: Duration = Duration::from_secs(1);

/// The progress of the current request on a connection, shared by the socket and the request handler.
pub(crate) struct RequestState {
    permit: ConnectionPermit,
    /// Whether part of a request has been received.
    is_receiving: AtomicBool,
    /// Whether the whole response has been produced and only has to be flushed.
    is_response_complete: AtomicBool,
}

impl RequestState {
    pub(crate) fn new(permit: ConnectionPermit) -> Arc<Self> {
        Arc::new(Self { permit, is_receiving: AtomicBool::new(false), is_response_complete: AtomicBool::new(false) })
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.is_receiving.load(SeqCst)
    }

    /// Marks the request as completely received. Returns `false` if the connection was evicted, in which case the
    /// request must not be served.
    pub(crate) fn begin(&self) -> bool {
        self.is_receiving.store(false, SeqCst);
        self.permit.mark_busy()
    }
}

/// The body of a response. When it is dropped, all that remains of the response is in the write buffer.
pub(crate) struct ResponseBody {
    pub(crate) body: Body,
    /// `None` if the connection was upgraded and never becomes idle again.
    pub(crate) state: Option<Arc<RequestState>>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(state) = &self.state {
            state.is_response_complete.store(true, SeqCst);
        }
    }
}

/// Wraps a stream with a write timeout, a lingering close and the tracking of [`RequestState`].
pub(crate) struct Socket<T> {
    stream: T,
    /// `None` if no requests are served on this socket.
    state: Option<Arc<RequestState>>,
    /// The write timeout, which runs while the stream accepts no more data.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// The linger timeout, which runs once this side is closed.
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl<T> Socket<T> {
    pub(crate) fn new(stream: T, state: Option<Arc<RequestState>>) -> Self {
        Self { stream, state, write_timer: None, linger_timer: None }
    }

    /// Passes on the result of a write, or fails with a timeout if the stream has not been writable for too long.
    fn with_write_timeout<R>(&mut self, taken: Poll<io::Result<R>>, cx: &mut Context<'_>) -> Poll<io::Result<R>> {
        if taken.is_ready() {
            self.write_timer = None;
            return taken;
        }
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Socket<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before
            && let Some(state) = &self.state
        {
            state.is_receiving.store(true, SeqCst);
        }
        read
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Socket<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.with_write_timeout(taken, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.with_write_timeout(taken, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper calls this after it has written everything that was produced so far.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if matches!(flushed, Poll::Ready(Ok(())))
            && let Some(state) = &self.state
            && state.is_response_complete.swap(false, SeqCst)
        {
            // From here on, the connection can be evicted without losing anything.
            state.permit.mark_idle();
        }
        self.with_write_timeout(flushed, cx)
    }

    /// Closes this side and briefly waits for the peer to close its side. If received data were left unread, the kernel
    /// would reset the connection and discard the response that was just written.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger_timer, .. } = &mut *self;
        if linger_timer.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let timer = linger_timer.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        let mut unread = [0; 4096];
        loop {
            let mut unread = ReadBuf::new(&mut unread);
            let read = Pin::new(&mut *stream).poll_read(cx, &mut unread);
            match read {
                Poll::Ready(Ok(())) if !unread.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return timer.as_mut().poll(cx).map(Ok),
            }
        }
    }
}
