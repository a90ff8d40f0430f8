//! Ends the waiting for a peer that has stopped answering. TCP alone takes minutes to give up on a machine that is gone,
//! and never gives up on a frozen process.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// A switch that fails the calls and sockets which wait for one peer. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Cutoff(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_set: watch::Sender<bool>,
    has_received: AtomicBool,
}

/// A socket whose reads and writes fail, instead of waiting, once its [`Cutoff`] is set.
pub struct GuardedSocket<S> {
    socket: S,
    cutoff: Cutoff,
    // Different tasks may read and write, so each direction needs its own waker.
    reading: Guard,
    writing: Guard,
}

/// `None` after the cutoff.
struct Guard(Option<BoxFuture<'static, ()>>);

impl Cutoff {
    /// Returns whether this has changed the switch.
    pub fn set(&self, is_set: bool) -> bool {
        self.0.is_set.send_if_modified(|state| std::mem::replace(state, is_set) != is_set)
    }

    pub fn is_set(&self) -> bool {
        *self.0.is_set.borrow()
    }

    /// Whether another clone or a guarded socket exists.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns whether a guarded socket has received anything since the last call.
    pub fn take_received(&self) -> bool {
        self.0.has_received.swap(false, Ordering::Relaxed)
    }

    /// Runs `work`, and drops it as soon as the switch is set.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        tokio::select! {
            biased;
            () = self.until_set() => Err(cut_off()),
            done = work => Ok(done),
        }
    }

    pub fn guard<S>(&self, socket: S) -> GuardedSocket<S> {
        let guard = |cutoff: Cutoff| Guard(Some(Box::pin(async move { cutoff.until_set().await })));
        GuardedSocket { socket, cutoff: self.clone(), reading: guard(self.clone()), writing: guard(self.clone()) }
    }

    async fn until_set(&self) {
        // The sender is part of `self`, so the channel cannot close.
        let _ = self.0.is_set.subscribe().wait_for(|is_set| *is_set).await;
    }
}

impl Guard {
    fn check<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() || self.0.as_mut().is_some_and(|until_set| until_set.as_mut().poll(cx).is_pending()) {
            return polled;
        }
        self.0 = None;
        Poll::Ready(Err(cut_off()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GuardedSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.socket).poll_read(cx, buf);
        // The load keeps the threads from writing to one cache line with every read.
        if matches!(polled, Poll::Ready(Ok(()))) && !self.cutoff.0.has_received.load(Ordering::Relaxed) {
            self.cutoff.0.has_received.store(true, Ordering::Relaxed);
        }
        self.reading.check(polled, cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GuardedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write(cx, buf);
        self.writing.check(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.writing.check(polled, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.socket).poll_flush(cx);
        self.writing.check(polled, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.socket).poll_shutdown(cx);
        self.writing.check(polled, cx)
    }
}

fn cut_off() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "it has stopped answering")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn waiting_reads_and_writes_fail() {
        let (cutoff, (near, mut far)) = (Cutoff::default(), tokio::io::duplex(1));
        let (mut reader, mut writer) = tokio::io::split(cutoff.guard(near));
        far.write_u8(7).await.unwrap();
        assert_eq!((reader.read_u8().await.unwrap(), cutoff.take_received(), cutoff.take_received()), (7, true, false));
        let reading = tokio::spawn(async move { reader.read_u8().await.map(drop) });
        let writing = tokio::spawn(async move { writer.write_all(b"too much").await });
        tokio::task::yield_now().await;
        assert!(cutoff.set(true));
        for task in [reading, writing] {
            assert_eq!(task.await.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
        }
    }
}
