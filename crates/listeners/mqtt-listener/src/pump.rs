//! Copies the bytes of a client's connection to and from another stream: the broker of its session, or the MQTT side of
//! a WebSocket.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures_util::FutureExt as _;
use network::{Closed, Framing, Handler, Intake, Transport};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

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
    /// The number of ticks since anything was copied.
    silent_ticks: u32,
    max_silence: Option<Duration>,
}

/// Why a pump stops.
enum Stop {
    /// One side has ended, and the other is closed in order.
    Ended,
    /// Nobody is left to read what remains.
    Abandoned,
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
    mut client: Transport<F>,
    inner: impl AsyncRead + AsyncWrite + Unpin,
    wrapping: impl Wrapping,
    max_silence: Option<Duration>,
) {
    client.set_tick(TICK);
    let content = BytesMut::new();
    let mut pump = Pump { client, inner, wrapping, content, has_client_ended: false, silent_ticks: 0, max_silence };
    if let Stop::Abandoned = network::drive_in_place(&mut pump).await {
        return;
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

impl From<Closed> for Stop {
    fn from(_: Closed) -> Stop {
        Stop::Ended
    }
}

impl<F: Framing, S: AsyncRead + AsyncWrite + Unpin, W: Wrapping> Handler for Pump<F, S, W> {
    type Framing = F;
    type Stop = Stop;

    fn transport(&mut self) -> &mut Transport<F> {
        &mut self.client
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        let is_passed_on = self.poll_upstream(cx).is_ready();
        let downstream = self.poll_downstream(cx);
        if downstream == Poll::Ready(false) || (self.has_client_ended && is_passed_on) {
            return Poll::Ready(Err(Stop::Ended));
        }
        downstream.map(|_| Ok(()))
    }

    fn intake(&mut self, _: &mut Context<'_>) -> Intake {
        if self.content.is_empty() { Intake::Requests } else { Intake::Nothing }
    }

    fn on_tick(&mut self) -> Result<(), Stop> {
        let silence = TICK * self.silent_ticks;
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        // The end of the inner side is not read while the client does not read, but a write tells it.
        let has_inner_ended = silence >= TICK
            && self.client.is_backlogged()
            && matches!(self.inner.write(&[]).now_or_never(), Some(Err(_)));
        if has_inner_ended || self.max_silence.is_some_and(|limit| silence > limit) {
            return Err(Stop::Abandoned);
        }
        Ok(())
    }
}

impl<F: Framing, S: AsyncRead + AsyncWrite + Unpin, W: Wrapping> Pump<F, S, W> {
    /// Ready when the inner side has taken all that the client has sent so far.
    fn poll_upstream(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_client_ended && !self.client.input().is_empty() {
            let unread = self.client.input().len();
            let mut reply = BytesMut::new();
            self.has_client_ended = !self.wrapping.unwrap(self.client.input(), &mut self.content, &mut reply);
            self.client.finish_frame();
            if !self.client.is_backlogged() {
                self.client.payload(reply.freeze());
            }
            if self.client.input().len() < unread {
                self.silent_ticks = 0;
            }
        }
        while !self.content.is_empty() {
            // After a failure, the inner side's last packets are still to be read.
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, &self.content));
            self.content.advance(written.ok().filter(|count| *count > 0).unwrap_or(self.content.len()));
            self.silent_ticks = 0;
        }
        self.content = BytesMut::new();
        let _ = Pin::new(&mut self.inner).poll_flush(cx);
        Poll::Ready(())
    }

    /// Ready with whether the inner side is still open.
    fn poll_downstream(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.client.is_backlogged() {
            return Poll::Pending;
        }
        let mut buffer = [std::mem::MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        let read = ready!(Pin::new(&mut self.inner).poll_read(cx, &mut buffer));
        if read.is_err() || buffer.filled().is_empty() {
            return Poll::Ready(false);
        }
        // The first bytes are a CONNACK. If that is a refusal, the stream ends with it.
        self.client.mark_established();
        self.silent_ticks = 0;
        let wrapping = &self.wrapping;
        self.client.encode(|out| wrapping.wrap(buffer.filled(), out));
        Poll::Ready(true)
    }
}
