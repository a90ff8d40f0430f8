//! Receives the signs of life of one broker.
//!
//! They are the bytes of one lasting, authenticated stream, which needs no name lookups. A broker that offers no such
//! stream, as those of 0.4.0 and earlier, gets a [probe](runtime::probe) of its web port for each heartbeat instead.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use client::{Dial, DialedSocket};
use futures_util::future::BoxFuture;
use runtime::{Backoff, Liveness, net};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{INTERVAL, TICK, TIMEOUT};
use crate::probing::host_and_port;

/// The web port of a broker, at the addresses that its name had last.
#[derive(Default)]
struct WebPort {
    name: String,
    addresses: Vec<SocketAddr>,
    /// A lookup that the resolver has not answered yet.
    lookup: Option<BoxFuture<'static, io::Result<Vec<SocketAddr>>>>,
    is_alive: bool,
}

/// Reports each answer of the broker to `heard`. Never returns.
pub(super) async fn listen(name: &str, dial: &Dial, heard: &watch::Sender<Liveness>) {
    let mut port = WebPort { name: host_and_port(name).unwrap_or_default(), ..WebPort::default() };
    let mut stream = Some(probe_until_open(name, dial, &mut port, heard).await);
    loop {
        let delay = if stream.is_some() { TIMEOUT } else { INTERVAL };
        let reading = async {
            let Some(socket) = &mut stream else { return pending().await };
            socket.read(&mut [0; 64]).await
        };
        // After a partition, a new connection works long before TCP retransmits on the old one.
        let reopening = async {
            sleep(delay).await;
            loop {
                if let Ok(Some(opened)) = dial(name.to_owned()).await {
                    return opened;
                }
                // An open port proves nothing here: it may be another process's, or that of one whose shard hangs.
                if timeout(INTERVAL, port.probe()).await == Ok(Liveness::Refused) {
                    heard.send_replace(Liveness::Refused);
                }
                sleep(INTERVAL).await;
            }
        };
        // Both branches are cancel-safe, and a heartbeat makes the new connection needless.
        runtime::select! {
            biased;
            read = reading => match read {
                Ok(1..) => _ = heard.send_replace(Liveness::Alive),
                Ok(0) | Err(_) => stream = None,
            },
            opened = reopening => stream = Some(opened),
        }
    }
}

async fn probe_until_open(
    name: &str,
    dial: &Dial,
    port: &mut WebPort,
    heard: &watch::Sender<Liveness>,
) -> Box<dyn DialedSocket> {
    let (mut backoff, mut due) = (Backoff::from_millis(250, 60_000), Instant::now());
    loop {
        if Instant::now() >= due {
            match dial(name.to_owned()).await {
                Ok(Some(opened)) => return opened,
                Ok(None) => {}
                Err(error) if error.kind() == ErrorKind::TimedOut => continue,
                Err(error) => {
                    tracing::debug!(broker = name, %error, "cannot open a stream of heartbeats; probing the web port");
                    due = Instant::now() + backoff.next_delay();
                }
            }
        }
        match port.probe().await {
            Liveness::Silent => {}
            found => _ = heard.send_replace(found),
        }
        sleep(INTERVAL).await;
    }
}

impl WebPort {
    /// Looks the name up only after a probe has failed, so that an outage of DNS goes unnoticed.
    async fn probe(&mut self) -> Liveness {
        let has_name = std::mem::take(&mut self.is_alive) || self.look_up().await;
        let found = runtime::probe(&self.addresses).await;
        self.is_alive = found == Liveness::Alive;
        // A refusal leaves the decision to the lookups of clients, which connect by name.
        if found == Liveness::Refused && !has_name { Liveness::Silent } else { found }
    }

    async fn look_up(&mut self) -> bool {
        let name = self.name.clone();
        let lookup = self.lookup.get_or_insert_with(|| Box::pin(async move { net::resolve(&name).await }));
        let Ok(found) = timeout(TICK, lookup).await else { return false };
        self.lookup = None;
        found.map(|found| self.addresses = found).is_ok()
    }
}
