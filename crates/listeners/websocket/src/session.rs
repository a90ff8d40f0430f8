//! One socket: texts in and out, pings, and the end of idle ones.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket};
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::stats::{Passed, SessionTally};
use crate::{Dismissal, Settings};

/// Once a session has to end, a frame that the other side does not take within it is the last.
const LAST_WORDS_WITHIN: Duration = Duration::from_secs(1);

/// Code and reason of a close.
type Farewell = (u16, &'static str);

const GOING_AWAY: Farewell = (1001, "Going away");
const AGAINST_POLICY: u16 = 1008;

pub(crate) struct Session {
    socket: WebSocket,
    idle_timeout: Duration,
    ping_every: Option<Duration>,
    last_frame: Instant,
    next_ping: Option<Instant>,
    ending: Ending,
    tally: SessionTally,
}

/// What ends a session from this side.
struct Ending {
    stop: watch::Receiver<bool>,
    dismissal: Dismissal,
    reason: Option<Farewell>,
}

/// The other side has gone, has been silent for too long, or this one stops.
#[derive(Debug)]
pub(crate) struct Over;

impl Session {
    pub(crate) fn new(
        socket: WebSocket,
        settings: &Settings,
        stop: watch::Receiver<bool>,
        dismissal: Dismissal,
        tally: SessionTally,
    ) -> Self {
        let now = now();
        Self {
            socket,
            idle_timeout: settings.idle_timeout,
            ping_every: settings.ping_every,
            last_frame: now,
            next_ping: settings.ping_every.map(|every| now + every),
            ending: Ending { stop, dismissal, reason: None },
            tally,
        }
    }

    pub(crate) fn count(&self, passed: Passed) {
        self.tally.add(broker_types::since_start(), passed.amounts());
    }

    /// The next text. Nothing is lost when the future is dropped.
    pub(crate) async fn next(&mut self) -> Result<Utf8Bytes, Over> {
        loop {
            let idle_until = self.last_frame + self.idle_timeout;
            let wake_at = self.next_ping.map_or(idle_until, |ping| ping.min(idle_until));
            tokio::select! {
                // Nothing more is taken from who has to go.
                biased;
                () = self.ending.comes() => return Err(Over),
                received = self.socket.recv() => {
                    let frame = received.and_then(Result::ok).ok_or(Over)?;
                    self.last_frame = now();
                    match frame {
                        Message::Text(text) => return Ok(text),
                        Message::Close(_) => return Err(Over),
                        // The library answers pings.
                        Message::Ping(_) | Message::Pong(_) | Message::Binary(_) => {}
                    }
                }
                () = sleep_until(wake_at) => {
                    if now() >= idle_until {
                        return Err(Over);
                    }
                    self.next_ping = self.ping_every.map(|every| now() + every);
                    self.write(Message::Ping(Bytes::from_static(b"PING"))).await?;
                }
            }
        }
    }

    pub(crate) async fn send(&mut self, frame: &impl Serialize) -> Result<(), Over> {
        let text = serde_json::to_string(frame).map_err(|_| Over)?;
        self.write(Message::Text(text.into())).await?;
        self.last_frame = now();
        Ok(())
    }

    /// After [`Over`]: whoever is still there hears why.
    pub(crate) async fn end(mut self) {
        let (code, reason) = self.ending.reason.unwrap_or(GOING_AWAY);
        self.close(code, reason).await;
    }

    /// Tells why.
    pub(crate) async fn close(&mut self, code: u16, reason: &str) {
        // It may have gone already.
        let _ = self.write(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
    }

    /// Who does not read cannot keep his session by that.
    async fn write(&mut self, message: Message) -> Result<(), Over> {
        let patience = async {
            let _ = tokio::time::timeout(self.idle_timeout, self.ending.comes()).await;
            self.ending.reason.get_or_insert(GOING_AWAY);
            sleep(LAST_WORDS_WITHIN).await;
        };
        tokio::select! {
            // No timer is set for a frame that goes out at once.
            biased;
            sent = self.socket.send(message) => sent.map_err(|_| Over),
            () = patience => Err(Over),
        }
    }
}

impl Ending {
    /// Nothing is lost when the future is dropped.
    async fn comes(&mut self) {
        if self.reason.is_none() {
            // Either is reason enough. A sender that is gone says to stop, too.
            self.reason = Some(tokio::select! {
                _ = self.stop.wait_for(|stop| *stop) => GOING_AWAY,
                reason = &mut self.dismissal => (AGAINST_POLICY, reason),
            });
        }
    }
}

pub(crate) fn now() -> Instant {
    Instant::now()
}
