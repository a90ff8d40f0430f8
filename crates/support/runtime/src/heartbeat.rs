//! Finds out whether the process behind a TCP port still runs.
//!
//! A *probe* connects, closes its own side and waits for the other side to close. The kernel accepts connections for a
//! frozen process, but only the process can close them. This needs no protocol, no TLS and no credentials.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::net::TcpStream;

/// Silence is counted in ticks and not read from the clock, so that a pause of this process counts as one tick.
const TICK: Duration = Duration::from_millis(250);

/// A probe is repeated after this time, because TCP's retransmissions become rare.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A silence that ends within this time was a stall, as under CPU load. A longer one was an outage.
const LONGEST_STALL: Duration = Duration::from_secs(10);

/// For how long a stall extends the timeout.
const STALL_MEMORY: Duration = Duration::from_secs(300);

/// Probes one address again and again.
pub struct Heartbeat {
    address: SocketAddr,
    interval: Duration,
    probe: Option<BoxFuture<'static, Liveness>>,
    silence: Silence,
}

/// What a [`Heartbeat`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The last answer is more recent than the timeout.
    Alive,
    /// Nothing listens on the port.
    Refused,
    /// The process is frozen, or its machine is gone or cut off.
    Silent,
}

/// Decides when a silence is too long.
///
/// Invariant: after a stall, none of up to twice its length counts. So a peer that keeps stalling does not flap.
#[derive(Default)]
pub struct Silence {
    timeout: Duration,
    length: Duration,
    /// Twice the longest recent stall, and the time for which it still applies.
    extended: (Duration, Duration),
}

impl Heartbeat {
    /// `interval` lies between an answer and the next probe, and is part of `timeout`.
    pub fn new(address: SocketAddr, interval: Duration, timeout: Duration) -> Self {
        Heartbeat { address, interval, probe: None, silence: Silence::new(timeout) }
    }

    /// Returns after an answer, and at the latest after a quarter of a second. Call it in a loop.
    pub async fn check(&mut self) -> Liveness {
        let running = self.probe.get_or_insert_with(|| Box::pin(until_answered(self.address, self.interval)));
        match timeout(TICK, running).await {
            Ok(found) => {
                self.note_answer();
                found
            }
            Err(_) if self.silence.tick(TICK) => Liveness::Silent,
            Err(_) => Liveness::Alive,
        }
    }

    /// Records a sign of life, which also postpones the next probe.
    pub fn note_answer(&mut self) {
        self.probe = None;
        self.silence.end();
    }
}

impl Silence {
    pub fn new(timeout: Duration) -> Self {
        Silence { timeout, ..Silence::default() }
    }

    /// Counts a wait without an answer, and returns whether the silence is too long.
    pub fn tick(&mut self, waited: Duration) -> bool {
        self.length += waited;
        self.age(waited);
        self.length >= self.timeout.max(self.extended.0)
    }

    /// Counts time that has passed without silence.
    pub fn age(&mut self, time: Duration) {
        self.extended = self.extended.1.checked_sub(time).map(|left| (self.extended.0, left)).unwrap_or_default();
    }

    /// Records an answer.
    pub fn end(&mut self) {
        let length = std::mem::take(&mut self.length);
        if 2 * length > self.timeout && length <= LONGEST_STALL {
            self.extended = (self.extended.0.max(2 * length), STALL_MEMORY);
        }
    }
}

/// Probes the first of a host's addresses that accepts a connection, once.
pub async fn probe(addresses: &[SocketAddr]) -> Liveness {
    let attempt = async {
        let mut socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(addresses)).await??;
        socket.shutdown().await?;
        timeout(LONGEST_STALL, socket.read(&mut [0])).await?
    };
    match attempt.await.map_err(|error| error.kind()) {
        _ if addresses.is_empty() => Liveness::Silent,
        Err(ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => Liveness::Silent,
        Err(ErrorKind::ConnectionRefused) => Liveness::Refused,
        // A reset is an answer, and a lack of file descriptors here says nothing about the peer.
        Ok(_) | Err(_) => Liveness::Alive,
    }
}

async fn until_answered(address: SocketAddr, interval: Duration) -> Liveness {
    loop {
        sleep(interval).await;
        match probe(&[address]).await {
            Liveness::Silent => {}
            found => return found,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which of these silences, given in seconds, are too long for a timeout of three seconds.
    fn too_long(silences: &[u32]) -> Vec<u32> {
        let mut silence = Silence::new(Duration::from_secs(3));
        let is_too_long = |seconds: &u32| {
            let late_ticks = (0..4 * seconds).filter(|_| silence.tick(TICK)).count();
            silence.end();
            late_ticks > 0
        };
        silences.iter().copied().filter(is_too_long).collect()
    }

    #[test]
    fn stalls_extend_the_timeout_for_a_while_and_outages_do_not() {
        assert_eq!(too_long(&[1, 4, 4, 7, 9, 30]), [4, 30]);
        assert_eq!(too_long(&[2, 3, 6]), [6]);
        assert_eq!(too_long(&[11, 11, 3]), [11, 11, 3]);
        assert_eq!(too_long(&[&[4][..], &[1; 300], &[3]].concat()), [4, 3]);
    }
}
