//! The socket of one session: text frames in both directions, pings, the idle timeout and closing.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket};
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::stats::{SessionCounter, SessionEvent};
use crate::{Settings, Termination};

/// Once a session has to end, a write that the peer does not accept within this time is abandoned.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The code and reason of a close frame.
type CloseReason = (u16, &'static str);

const GOING_AWAY: CloseReason = (1001, "Going away");
const POLICY_VIOLATION: u16 = 1008;

/// One open WebSocket, with its timers and its traffic counter.
pub(crate) struct Session {
    socket: WebSocket,
    idle_timeout: Duration,
    ping_every: Option<Duration>,
    /// When a frame was last received or a text frame was last sent. The idle timeout counts from here.
    last_frame: Instant,
    next_ping: Option<Instant>,
    ending: EndSignals,
    counter: SessionCounter,
}

/// The signals that end a session from the server's side.
struct EndSignals {
    /// Becomes true when the service shuts down.
    stop: watch::Receiver<bool>,
    termination: Termination,
    /// The reason for the close frame, once the session has to end.
    reason: Option<CloseReason>,
}

/// The session has ended: the peer disconnected or was idle for too long, or the server is closing it.
#[derive(Debug)]
pub(crate) struct SessionEnded;

impl Session {
    pub(crate) fn new(
        socket: WebSocket,
        settings: &Settings,
        stop: watch::Receiver<bool>,
        termination: Termination,
        counter: SessionCounter,
    ) -> Self {
        let now = now();
        Self {
            socket,
            idle_timeout: settings.idle_timeout,
            ping_every: settings.ping_every,
            last_frame: now,
            next_ping: settings.ping_every.map(|every| now + every),
            ending: EndSignals { stop, termination, reason: None },
            counter,
        }
    }

    pub(crate) fn count(&self, event: SessionEvent) {
        self.counter.add(broker_types::since_start(), event.amounts());
    }

    /// Receives the next text frame. This is cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Utf8Bytes, SessionEnded> {
        loop {
            let idle_until = self.last_frame + self.idle_timeout;
            let wake_at = self.next_ping.map_or(idle_until, |ping| ping.min(idle_until));
            tokio::select! {
                // Check the end signals first, so that a session that must end accepts no more frames.
                biased;
                () = self.ending.wait() => return Err(SessionEnded),
                received = self.socket.recv() => {
                    let frame = received.and_then(Result::ok).ok_or(SessionEnded)?;
                    self.last_frame = now();
                    match frame {
                        Message::Text(text) => return Ok(text),
                        Message::Close(_) => return Err(SessionEnded),
                        // The WebSocket library answers pings.
                        Message::Ping(_) | Message::Pong(_) | Message::Binary(_) => {}
                    }
                }
                () = sleep_until(wake_at) => {
                    if now() >= idle_until {
                        return Err(SessionEnded);
                    }
                    self.next_ping = self.ping_every.map(|every| now() + every);
                    self.write(Message::Ping(Bytes::from_static(b"PING"))).await?;
                }
            }
        }
    }

    pub(crate) async fn send(&mut self, frame: &impl Serialize) -> Result<(), SessionEnded> {
        let text = serde_json::to_string(frame).map_err(|_| SessionEnded)?;
        self.write(Message::Text(text.into())).await?;
        self.last_frame = now();
        Ok(())
    }

    /// Sends the close frame with the recorded reason. Call it after [`SessionEnded`].
    pub(crate) async fn end(mut self) {
        let (code, reason) = self.ending.reason.unwrap_or(GOING_AWAY);
        self.close(code, reason).await;
    }

    /// Sends a close frame with this code and reason.
    pub(crate) async fn close(&mut self, code: u16, reason: &str) {
        // The peer may have disconnected already.
        let _ = self.write(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
    }

    /// Writes a frame. The write times out, so that a peer cannot keep its session open by not reading.
    async fn write(&mut self, message: Message) -> Result<(), SessionEnded> {
        let deadline = async {
            let _ = tokio::time::timeout(self.idle_timeout, self.ending.wait()).await;
            self.ending.reason.get_or_insert(GOING_AWAY);
            sleep(FINAL_WRITE_TIMEOUT).await;
        };
        tokio::select! {
            // Try the write first, so that no timer is set for a frame that is sent immediately.
            biased;
            sent = self.socket.send(message) => sent.map_err(|_| SessionEnded),
            () = deadline => Err(SessionEnded),
        }
    }
}

impl EndSignals {
    /// Resolves when the session must end, and records the reason. This is cancel-safe.
    async fn wait(&mut self) {
        if self.reason.is_none() {
            // Either signal ends the session. A dropped sender also means shutdown.
            self.reason = Some(tokio::select! {
                _ = self.stop.wait_for(|stop| *stop) => GOING_AWAY,
                reason = &mut self.termination => (POLICY_VIOLATION, reason),
            });
        }
    }
}

pub(crate) fn now() -> Instant {
    Instant::now()
}
