//! The socket below a connection: notices when an answer is out, and when nobody takes it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use connection_limit::Seat;
use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// How long a peer may take none of its answer.
const TAKING_TIME: Duration = Duration::from_secs(30);

/// How long a peer may take to read the last answer and to hang up.
const FAREWELL: Duration = Duration::from_secs(1);

/// Whose turn it is on a connection.
pub(crate) struct Turn {
    seat: Seat,
    /// Some of a request has come.
    is_asking: AtomicBool,
    /// The whole answer is on its way to the socket.
    is_said: AtomicBool,
}

impl Turn {
    pub(crate) fn new(seat: Seat) -> Arc<Self> {
        Arc::new(Self { seat, is_asking: AtomicBool::new(false), is_said: AtomicBool::new(false) })
    }

    pub(crate) fn is_asking(&self) -> bool {
        self.is_asking.load(SeqCst)
    }

    /// The request is there whole. `false`: it must not be served, because the connection's seat has gone to another.
    pub(crate) fn begin(&self) -> bool {
        self.is_asking.store(false, SeqCst);
        self.seat.begin()
    }
}

/// The body of an answer. When it is dropped, nothing of it is left but what waits for the socket.
pub(crate) struct Answer {
    pub(crate) body: Body,
    /// `None`: the connection never waits again.
    pub(crate) turn: Option<Arc<Turn>>,
}

impl hyper::body::Body for Answer {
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

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(turn) = &self.turn {
            turn.is_said.store(true, SeqCst);
        }
    }
}

/// Seen from above it is the stream that it holds.
pub(crate) struct Socket<T> {
    stream: T,
    /// `None`: nothing is asked on it.
    turn: Option<Arc<Turn>>,
    /// Since the stream takes nothing more.
    patience: Option<Pin<Box<Sleep>>>,
    /// Since our side is closed.
    farewell: Option<Pin<Box<Sleep>>>,
}

impl<T> Socket<T> {
    pub(crate) fn new(stream: T, turn: Option<Arc<Turn>>) -> Self {
        Self { stream, turn, patience: None, farewell: None }
    }

    /// Passes on what the stream said, unless it has said for too long that it cannot take anything.
    fn patiently<R>(&mut self, taken: Poll<io::Result<R>>, cx: &mut Context<'_>) -> Poll<io::Result<R>> {
        if taken.is_ready() {
            self.patience = None;
            return taken;
        }
        let patience = self.patience.get_or_insert_with(|| Box::pin(sleep(TAKING_TIME)));
        patience.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Socket<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before
            && let Some(turn) = &self.turn
        {
            turn.is_asking.store(true, SeqCst);
        }
        read
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Socket<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.patiently(taken, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let taken = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.patiently(taken, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Asked for when everything was written that was said so far.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if matches!(flushed, Poll::Ready(Ok(())))
            && let Some(turn) = &self.turn
            && turn.is_said.swap(false, SeqCst)
        {
            // From here on the connection may be closed without a loss.
            turn.seat.rest();
        }
        self.patiently(flushed, cx)
    }

    /// Closes our side, and waits a little for the peer to close his: if something that he has sent were unread at the end, the system
    /// would throw away what we have just written.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, farewell, .. } = &mut *self;
        if farewell.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let farewell = farewell.get_or_insert_with(|| Box::pin(sleep(FAREWELL)));
        let mut unread = [0; 4096];
        loop {
            let mut unread = ReadBuf::new(&mut unread);
            let read = Pin::new(&mut *stream).poll_read(cx, &mut unread);
            match read {
                Poll::Ready(Ok(())) if !unread.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return farewell.as_mut().poll(cx).map(Ok),
            }
        }
    }
}
