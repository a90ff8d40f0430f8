//! Closes the connections to a broker that is frozen or whose machine is gone. Clients would otherwise wait for their
//! keep-alive, which takes up to a minute, while the cluster has long moved their topics.
//!
//! A Java broker keeps its topics while it pauses, so its connections stay.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime::net::TcpStream;
use runtime::{Cutoff, Heartbeat, Liveness, TaskKind};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::BrokerAddress;
use crate::link::Stream;

/// A broker that has sent nothing for this long is probed.
const INTERVAL: Duration = Duration::from_secs(1);

/// After this time the other brokers take a silent one for dead, so that the clients' first lookups succeed.
const TIMEOUT: Duration = Duration::from_millis(3500);

/// How long an address is still watched after its last use.
const LINGER: Duration = Duration::from_secs(60);

/// The heartbeats of the addresses to which the proxy has connections.
#[derive(Default)]
pub(crate) struct BrokerLiveness {
    /// Each address has a task, which removes its entry when it ends.
    watched: Mutex<BTreeMap<SocketAddr, Watched>>,
    /// Notified when an address becomes silent.
    pub(crate) lost: Notify,
}

struct Watched {
    broker: BrokerAddress,
    cutoff: Cutoff,
    /// `None` before the first handshake, and for a web port.
    is_hulse: Option<bool>,
}

impl BrokerLiveness {
    pub(crate) fn note_kind(&self, broker: &BrokerAddress, is_hulse: bool) {
        for watched in self.watched.lock().values_mut().filter(|watched| watched.broker == *broker) {
            watched.is_hulse = Some(is_hulse);
        }
    }

    /// Connects to the first address that accepts. The stream fails once that address is silent.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        broker: &BrokerAddress,
        addresses: &[SocketAddr],
    ) -> io::Result<Stream> {
        let mut failure = io::ErrorKind::AddrNotAvailable.into();
        for address in addresses {
            let cutoff = self.cutoff(broker, *address);
            match cutoff.run(TcpStream::connect(*address)).await.flatten() {
                Ok(socket) => {
                    socket.set_nodelay(true)?;
                    return Ok(Box::new(cutoff.guard(socket)));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn cutoff(self: &Arc<Self>, broker: &BrokerAddress, address: SocketAddr) -> Cutoff {
        let start = || {
            runtime::spawn(TaskKind::Critical("heartbeat of a broker"), self.clone().watch(address));
            Watched { broker: broker.clone(), cutoff: Cutoff::default(), is_hulse: None }
        };
        self.watched.lock().entry(address).or_insert_with(start).cutoff.clone()
    }

    async fn watch(self: Arc<Self>, address: SocketAddr) {
        let (mut heartbeat, mut used_at) = (Heartbeat::new(address, INTERVAL, TIMEOUT), Instant::now());
        loop {
            let mut found = heartbeat.check().await;
            let mut watched = self.watched.lock();
            let Watched { broker, cutoff, is_hulse } = &watched[&address];
            let is_java_beside = |other: &Watched| other.broker.host == broker.host && other.is_hulse == Some(false);
            let is_java = is_hulse.map_or_else(|| watched.values().any(is_java_beside), |is_hulse| !is_hulse);
            if cutoff.take_received() || is_java {
                heartbeat.note_answer();
                found = Liveness::Alive;
            }
            match (cutoff.set(found == Liveness::Silent), found) {
                (true, Liveness::Silent) => {
                    tracing::info!(broker = %address, "broker does not answer; closing the connections of its clients");
                    self.lost.notify_waiters();
                }
                (true, Liveness::Alive) => tracing::info!(broker = %address, "broker answers again"),
                (true, Liveness::Refused) | (false, _) => {}
            }
            if cutoff.is_shared() {
                used_at = Instant::now();
            } else if found == Liveness::Refused || used_at.elapsed() > LINGER {
                watched.remove(&address);
                return;
            }
        }
    }
}
