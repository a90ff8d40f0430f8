//! Copies the bytes of a client's connection to and from another stream: the broker of its session, or the MQTT side of
//! a WebSocket.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures_util::FutureExt as _;
use network::{Closed, Framing, Intake, Transport};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use crate::handshake::CLOSE_TIMEOUT;

/// How often an idle connection frees its buffers.
const TICK: Duration = Duration::from_secs(60);

const READ_BYTES: usize = 16 << 10;

/// What a client's bytes are wrapped in.
pub(crate) trait Wrapping {
    /// Moves the content of `input` to `content`, and appends what the client must be answered to `reply`. Returns
    /// false if no more content follows.
    fn unwrap(&mut self, input: &mut BytesMut, content: &mut BytesMut, reply: &mut BytesMut) -> bool;

    fn wrap(&self, content: &[u8], out: &mut BytesMut);

    /// Appends the end of the stream.
    fn finish(&self, _out: &mut BytesMut) {}
}

/// No wrapping.
pub(crate) struct Plain;

struct Pump<F: Framing, S, W> {
    client: Transport<F>,
    inner: S,
    wrapping: W,
    /// Content that waits for `inner`.
    content: BytesMut,
    has_client_ended: bool,
    /// Whether anything was copied since the last tick.
    is_active: bool,
}

impl Wrapping for Plain {
    fn unwrap(&mut self, input: &mut BytesMut, content: &mut BytesMut, _: &mut BytesMut) -> bool {
        content.unsplit(input.split());
        true
    }

    fn wrap(&self, content: &[u8], out: &mut BytesMut) {
        out.extend_from_slice(content);
    }
}

/// Runs until one side ends, or nothing was copied for `max_silence`.
pub(crate) async fn pump<F: Framing>(
    client: Transport<F>,
    inner: impl AsyncRead + AsyncWrite + Unpin,
    wrapping: impl Wrapping,
    max_silence: Option<Duration>,
) {
    let mut pump =
        Pump { client, inner, wrapping, content: BytesMut::new(), has_client_ended: false, is_active: false };
    let (mut tick, mut silence) = (pin!(sleep(TICK)), Duration::ZERO);
    loop {
        // Both branches are cancel-safe, and the first yields by itself.
        runtime::select! {
            () = poll_fn(|cx| pump.poll(cx)) => break,
            () = &mut tick => tick.as_mut().reset(Instant::now() + TICK),
        }
        silence = if std::mem::take(&mut pump.is_active) { Duration::ZERO } else { silence + TICK };
        // The end of the inner side is not read while the client does not read, but a write tells it.
        let is_abandoned = silence >= TICK
            && pump.client.is_congested()
            && matches!(pump.inner.write(&[]).now_or_never(), Some(Err(_)));
        if is_abandoned || max_silence.is_some_and(|limit| silence > limit) {
            return;
        }
        pump.client.tick();
    }
    let Pump { mut client, mut inner, wrapping, .. } = pump;
    client.encode(|out| wrapping.finish(out));
    // Closing a socket with unread input would discard the client's last packets on their way.
    let close_inner = async {
        inner.shutdown().await?;
        tokio::io::copy(&mut inner, &mut tokio::io::sink()).await
    };
    let _ =
        Box::pin(async { tokio::join!(timeout(CLOSE_TIMEOUT, close_inner), client.close_gracefully(CLOSE_TIMEOUT)) })
            .await;
}

impl<F: Framing, S: AsyncRead + AsyncWrite + Unpin, W: Wrapping> Pump<F, S, W> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let (upstream, downstream) = (self.poll_upstream(cx), self.poll_downstream(cx));
            let is_done = downstream == Poll::Ready(false) || (self.has_client_ended && self.content.is_empty());
            if is_done || self.client.poll_closed(cx).is_ready() {
                return Poll::Ready(());
            }
            let was_congested = self.client.is_congested();
            // Reading reports the failure too, after what the client had sent.
            let _ = self.client.poll_write(cx);
            if upstream.is_pending() && downstream.is_pending() && was_congested == self.client.is_congested() {
                return Poll::Pending;
            }
            self.is_active = true;
        }
    }

    /// Ready if it has made progress.
    fn poll_upstream(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_client_ended && !self.client.input().is_empty() {
            let mut reply = BytesMut::new();
            self.has_client_ended = !self.wrapping.unwrap(self.client.input(), &mut self.content, &mut reply);
            self.client.finish_frame();
            if !self.client.is_congested() {
                self.client.payload(reply.freeze());
            }
        }
        if !self.content.is_empty() {
            // After a failure, the inner side's last packets are still to be read.
            let written = std::task::ready!(Pin::new(&mut self.inner).poll_write(cx, &self.content));
            self.content.advance(written.ok().filter(|count| *count > 0).unwrap_or(self.content.len()));
            return Poll::Ready(());
        }
        self.content = BytesMut::new();
        let _ = Pin::new(&mut self.inner).poll_flush(cx);
        if !self.has_client_ended {
            let read: Result<(), Closed> = std::task::ready!(self.client.poll_read(Intake::Requests, cx));
            self.has_client_ended = read.is_err();
        }
        Poll::Ready(())
    }

    /// Ready with whether the inner side is still open.
    fn poll_downstream(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.client.is_congested() {
            return Poll::Pending;
        }
        let mut buffer = [std::mem::MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        let read = std::task::ready!(Pin::new(&mut self.inner).poll_read(cx, &mut buffer));
        if read.is_err() || buffer.filled().is_empty() {
            return Poll::Ready(false);
        }
        // The first bytes are a CONNACK. If that is a refusal, the stream ends with it.
        self.client.mark_established();
        let wrapping = &self.wrapping;
        self.client.encode(|out| wrapping.wrap(buffer.filled(), out));
        Poll::Ready(true)
    }
}
