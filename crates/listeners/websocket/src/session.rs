//! One session: text frames in both directions, pings, the idle timeout and closing.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::{Lease, MemoryAccount, Message};
use network::{Network, Spilled};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tungstenite::protocol::frame::coding::Control;

use crate::frames::Delivery;
use crate::socket::{Incoming, ReceiveError, Socket};
use crate::stats::{SessionCounter, SessionEvent};
use crate::wire::{self, Close, Event};
use crate::{Settings, Termination};

/// Once a session has to end, its close frame waits at most this long for each step that comes before it.
const CLOSING_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a peer that may still be sending gets to read the close frame and disconnect.
const LINGER: Duration = Duration::from_secs(5);
const LINGER_AT_SHUTDOWN: Duration = Duration::from_millis(250);

/// A payload is encoded and written in pieces of this size. It is a multiple of 3, so only the last one is padded.
const PIECE_BYTES: usize = 3 * (8 << 10);

/// While others wait for memory, the rest of a payload moves to a file after the peer has kept it waiting this long.
const SPILL_AFTER: Duration = Duration::from_millis(200);

pub(crate) const POLICY_VIOLATION: u16 = 1008;

/// One open WebSocket, with its timers and its traffic counter.
pub(crate) struct Session {
    socket: Socket,
    memory: MemoryAccount,
    network: Network,
    idle_timeout: Duration,
    ping_every: Option<Duration>,
    /// When a frame was last received or a text frame was last sent. The idle timeout counts from here.
    last_frame: Instant,
    next_ping: Option<Instant>,
    /// Whether a write has failed, possibly in the middle of a frame, so that no further frame may follow.
    is_broken: bool,
    ending: EndSignals,
    counter: SessionCounter,
}

/// The signals that end a session from the server's side.
struct EndSignals {
    /// Becomes true when the service shuts down.
    stop: watch::Receiver<bool>,
    is_left_behind: watch::Receiver<bool>,
    termination: Termination,
    stall: Stall,
    /// Set once the session has to end.
    reason: Option<EndReason>,
}

/// Detects that the session holds shared memory without progress while other sessions wait. `None` once it has.
struct Stall(Option<Pin<Box<dyn Future<Output = ()> + Send>>>);

enum EndReason {
    /// The peer has sent this close frame, which is echoed.
    ByPeer(Option<Close>),
    ByServer(Close),
}

/// The session has ended: the peer disconnected or was idle for too long, or the server is closing it.
#[derive(Debug)]
pub(crate) struct SessionEnded;

impl Session {
    pub(crate) fn new(
        socket: Socket,
        memory: MemoryAccount,
        network: Network,
        settings: &Settings,
        stop: watch::Receiver<bool>,
        termination: Termination,
        counter: SessionCounter,
    ) -> Self {
        let stalled = memory.clone().stalled(matches!(socket.incoming, Incoming::Publishes));
        let (now, stall) = (now(), Stall(Some(Box::pin(stalled))));
        let is_left_behind = network.broker().proof().watch_left_behind();
        Self {
            socket,
            memory,
            network,
            idle_timeout: settings.idle_timeout,
            ping_every: settings.ping_every,
            last_frame: now,
            next_ping: settings.ping_every.map(|every| now + every),
            is_broken: false,
            ending: EndSignals { stop, is_left_behind, termination, stall, reason: None },
            counter,
        }
    }

    pub(crate) fn count(&self, event: SessionEvent) {
        self.counter.add(runtime::clock::since_start(), event.amounts());
    }

    /// Receives the next text message, with the lease of its memory. This is cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<(String, Option<Lease>), SessionEnded> {
        loop {
            if !self.socket.output.is_empty() {
                self.flush().await?;
            }
            let idle_until = self.last_frame + self.idle_timeout;
            let wake_at = self.next_ping.map_or(idle_until, |ping| ping.min(idle_until));
            let received = runtime::select! {
                // Check the end signals first, so that a session that must end accepts no more frames.
                biased;
                () = self.ending.wait() => return Err(SessionEnded),
                received = self.socket.receive() => received,
                () = sleep_until(wake_at) => {
                    if now() >= idle_until {
                        return Err(SessionEnded);
                    }
                    self.next_ping = self.ping_every.map(|every| now() + every);
                    wire::put_control(Control::Ping, b"PING", &mut self.socket.output);
                    continue;
                }
            };
            self.last_frame = now();
            match received {
                Ok((Event::Text(text), lease)) => return Ok((text, lease)),
                Ok((Event::Ping(payload), _)) => wire::put_control(Control::Pong, &payload, &mut self.socket.output),
                Ok((Event::Announced(_) | Event::Other, _)) => {}
                Ok((Event::Close(close), _)) => return Err(self.end_with(EndReason::ByPeer(close))),
                Err(ReceiveError::Violation(close)) => return Err(self.end_with(EndReason::ByServer(close))),
                Err(ReceiveError::Disconnected) => return Err(SessionEnded),
            }
        }
    }

    pub(crate) async fn send(&mut self, frame: &impl Serialize) -> Result<(), SessionEnded> {
        let text = serde_json::to_vec(frame).map_err(|_| SessionEnded)?;
        wire::put_text_header(text.len(), &mut self.socket.output);
        self.socket.output.extend_from_slice(&text);
        self.flush().await?;
        self.last_frame = now();
        Ok(())
    }

    /// Sends a message as one frame, without holding more than a piece of its Base64 form in memory.
    pub(crate) async fn deliver(&mut self, message: Message) -> Result<(), SessionEnded> {
        let ((head, tail), payload) = (Delivery::new(&message).around_payload(), message.payload.clone());
        // Decoded properties take several times the memory that was counted for them, and the peer may be slow.
        drop(message);
        wire::put_text_header(head.len() + payload.len().div_ceil(3) * 4 + tail.len(), &mut self.socket.output);
        self.socket.output.extend_from_slice(&head);
        drop(head);
        // A large payload is released early, and the next one must not take its place while the peer does not read.
        let pause = (payload.len() > PIECE_BYTES).then(|| self.memory.pause());
        match pause {
            Some(_) => Box::pin(self.send_pieces(payload)).await?,
            None => self.put_piece(&payload),
        }
        self.socket.output.extend_from_slice(tail);
        self.flush().await?;
        self.last_frame = now();
        Ok(())
    }

    /// Writes a large payload, apart from its last piece, which stays in the output.
    async fn send_pieces(&mut self, mut rest: Bytes) -> Result<(), SessionEnded> {
        let memory = self.memory.clone();
        let mut wanted = pin!(async {
            sleep(SPILL_AFTER).await;
            memory.wanted().await;
        });
        let mut may_spill = true;
        loop {
            self.put_piece(&rest.split_to(rest.len().min(PIECE_BYTES)));
            if rest.is_empty() {
                return Ok(());
            }
            runtime::select! {
                // A peer that reads needs no timer.
                biased;
                flushed = self.flush() => {
                    flushed?;
                    continue;
                }
                () = &mut wanted, if may_spill => may_spill = false,
            }
            // The disk's time is not the peer's fault.
            self.memory.record_progress(rest.len());
            let pieces = rest.chunks(PIECE_BYTES).map(|piece| rest.slice_ref(piece)).collect();
            if let Some(pieces) = Spilled::write(self.network.clone(), None, pieces).await {
                drop(rest);
                return self.send_spilled(pieces).await;
            }
        }
    }

    async fn send_spilled(&mut self, pieces: Vec<Spilled>) -> Result<(), SessionEnded> {
        for piece in pieces {
            self.flush().await?;
            let piece = piece.read().await.map_err(|error| {
                tracing::warn!(%error, "cannot read a spilled message; closing its WebSocket");
                self.is_broken = true;
                SessionEnded
            })?;
            self.put_piece(&piece);
        }
        Ok(())
    }

    fn put_piece(&mut self, piece: &[u8]) {
        self.socket.output.extend_from_slice(STANDARD.encode(piece).as_bytes());
        self.memory.record_progress(piece.len());
    }

    /// Runs `work`, unless the session has to end first.
    pub(crate) async fn unless_ended<T>(&mut self, work: impl Future<Output = T>) -> Result<T, SessionEnded> {
        runtime::select! {
            biased;
            done = work => Ok(done),
            () = self.ending.wait() => Err(SessionEnded),
        }
    }

    /// Ends the session with this code and reason for the close frame.
    pub(crate) fn fail(&mut self, code: u16, reason: &str) -> SessionEnded {
        self.end_with(EndReason::ByServer(Close::new(code, reason)))
    }

    fn end_with(&mut self, reason: EndReason) -> SessionEnded {
        self.ending.reason.get_or_insert(reason);
        SessionEnded
    }

    /// After [`SessionEnded`], waits for work whose result the peer should still get.
    pub(crate) async fn before_closing(&mut self, work: impl Future<Output = ()>) {
        self.socket.stop_receiving();
        let is_peer_waiting = matches!(self.ending.reason, Some(EndReason::ByPeer(_)));
        // Whichever comes first ends the wait. The work itself goes on in the background.
        runtime::select! {
            biased;
            () = work => {}
            () = self.ending.stall.wait() => {}
            () = sleep(if is_peer_waiting { CLOSING_STEP_TIMEOUT } else { self.idle_timeout }) => {}
        }
    }

    /// After [`SessionEnded`], runs `cleanup` and closes the socket. The close frame normally comes last, so that a peer
    /// can reuse its producer name or exclusive subscription at once.
    pub(crate) async fn end(mut self, cleanup: impl Future<Output = ()>) {
        self.socket.stop_receiving();
        let mut cleanup = Box::pin(cleanup);
        let is_clean = timeout(CLOSING_STEP_TIMEOUT, &mut cleanup).await.is_ok();
        // A stalled session must free its memory now.
        let cleanup = (!is_clean && self.ending.stall.0.is_some()).then_some(cleanup);
        let close = match self.ending.reason.get_or_insert_with(going_away) {
            EndReason::ByPeer(close) => close.as_ref(),
            EndReason::ByServer(close) => Some(&*close),
        };
        wire::put_close(close, &mut self.socket.output);
        if self.flush().await.is_ok() {
            let shutdown = async {
                let _ = self.ending.stop.wait_for(|stop| *stop).await;
                sleep(LINGER_AT_SHUTDOWN).await;
            };
            // Whichever comes first ends the wait, and nothing remains to be done with the socket.
            runtime::select! {
                _ = timeout(LINGER, self.socket.linger()) => {}
                () = shutdown => {}
            }
        }
        if let Some(cleanup) = cleanup {
            self.ending.reason = Some(going_away());
            self.before_closing(cleanup).await;
        }
    }

    /// Writes the output. The write times out, so that a peer cannot keep its session open by not reading.
    async fn flush(&mut self) -> Result<(), SessionEnded> {
        if self.is_broken {
            return Err(SessionEnded);
        }
        let deadline = pin!(async {
            let _ = timeout(self.idle_timeout, self.ending.wait()).await;
            self.ending.reason.get_or_insert_with(going_away);
            sleep(CLOSING_STEP_TIMEOUT).await;
        });
        self.is_broken = runtime::select! {
            // Try the write first, so that no timer is set for a frame that is sent immediately.
            biased;
            sent = self.socket.flush() => sent.is_err(),
            () = deadline => true,
        };
        if self.is_broken { Err(SessionEnded) } else { Ok(()) }
    }
}

impl EndSignals {
    /// Resolves when the session must end, and records the reason. This is cancel-safe.
    async fn wait(&mut self) {
        if self.reason.is_none() {
            // Any signal ends the session. A dropped sender also means shutdown.
            self.reason = Some(runtime::select! {
                _ = self.stop.wait_for(|stop| *stop) => going_away(),
                _ = self.is_left_behind.wait_for(|is_left_behind| *is_left_behind) => going_away(),
                reason = &mut self.termination => EndReason::ByServer(Close::new(POLICY_VIOLATION, reason)),
                () = self.stall.wait() => {
                    EndReason::ByServer(Close::new(1013, "This session made no progress while others needed its memory"))
                }
            });
        }
    }
}

impl Stall {
    /// Resolves once the session has stalled. This is cancel-safe.
    async fn wait(&mut self) {
        if let Some(stalled) = &mut self.0 {
            stalled.await;
            self.0 = None;
        }
    }
}

fn going_away() -> EndReason {
    EndReason::ByServer(Close::new(1001, "Going away"))
}

/// Waits until `time`, or for ever if there is none.
pub(crate) async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

pub(crate) fn now() -> Instant {
    Instant::now()
}
