//! Accepting connections, spreading them over the shards' threads, and stopping.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Poll;
use std::time::Duration;

use broker::door::Broker;
use tls::ServerTls;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::admission::Admission;
use super::connection::Connection;
use super::stream::Stream;
use super::turnstile::Toll;
use super::{NativeConfig, NativeStats, Shared};

/// After `accept` failed (too many open files, mostly): time for connections to end.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Sockets that were accepted and wait for their threads. Further ones wait in the system, and take no descriptor.
const MAX_QUEUED: usize = 64;

/// A port that listens already, and does not block.
pub struct Port {
    pub listener: std::net::TcpListener,
    /// `None`: clear text.
    pub tls: Option<ServerTls>,
}

/// A listening door of the binary protocol. [`Self::stop`] it before the broker.
pub struct NativeDoor {
    shared: Arc<Shared>,
    local_addresses: Vec<SocketAddr>,
    acceptors: Vec<JoinHandle<()>>,
}

impl NativeDoor {
    /// Binds every address; connections are served from now on, on the threads of the broker's shards.
    ///
    /// To be called on a runtime with I/O and time: it accepts.
    pub async fn listen(broker: Broker, config: NativeConfig, addresses: &[SocketAddr]) -> io::Result<Self> {
        let mut listeners = Vec::new();
        for address in addresses {
            listeners.push((TcpListener::bind(address).await?, None));
        }
        Self::serve_on(broker, config, listeners)
    }

    /// The same on ports that are there: a process takes them before it opens its storage.
    pub fn serve(broker: Broker, config: NativeConfig, ports: Vec<Port>) -> io::Result<Self> {
        let listeners = ports.into_iter().map(|Port { listener, tls }| Ok((TcpListener::from_std(listener)?, tls)));
        Self::serve_on(broker, config, listeners.collect::<io::Result<_>>()?)
    }

    fn serve_on(
        broker: Broker,
        config: NativeConfig,
        listeners: Vec<(TcpListener, Option<ServerTls>)>,
    ) -> io::Result<Self> {
        let admission = Admission::new(config.limits);
        let shared = Shared::new(broker, config);
        let next_shard = Arc::new(AtomicUsize::new(0));
        let local_addresses = listeners.iter().map(|(listener, _)| listener.local_addr()).collect::<io::Result<_>>()?;
        let accept = |(listener, tls)| {
            let arrivals = Arrivals {
                tls,
                shared: Arc::clone(&shared),
                admission: admission.clone(),
                next_shard: Arc::clone(&next_shard),
            };
            accept(listener, arrivals)
        };
        let acceptors = listeners.into_iter().map(|listener| tokio::spawn(accept(listener))).collect();
        Ok(Self { shared, local_addresses, acceptors })
    }

    /// Where it listens, in the order of the addresses asked for.
    pub fn local_addresses(&self) -> &[SocketAddr] {
        &self.local_addresses
    }

    pub fn stats(&self) -> NativeStats {
        self.shared.counters.read()
    }

    /// Bytes of messages that were read and are not durable yet.
    pub fn publish_buffer_bytes(&self) -> usize {
        self.shared.budget.used_bytes()
    }

    /// A handle for metrics, which outlives the door.
    pub fn stats_source(&self) -> impl Fn() -> NativeStats + Send + Sync + Clone + 'static {
        let shared = Arc::clone(&self.shared);
        move || shared.counters.read()
    }

    /// Takes no more connections, ends those that are open, and returns when all have ended.
    pub async fn stop(mut self) {
        for acceptor in &self.acceptors {
            acceptor.abort();
        }
        for acceptor in self.acceptors.drain(..) {
            // Its only other end is a panic, which was reported by its thread.
            let _ = acceptor.await;
        }
        self.shared.stopping.store(true, SeqCst);
        loop {
            // Whoever registers after this look sees `stopping` in its first turn.
            let open = {
                let live = self.shared.live.lock();
                live.connections.values().for_each(|outbox| outbox.wake());
                live.connections.len()
            };
            if open == 0 {
                break;
            }
            self.shared.all_gone.notified().await;
        }
        info!("binary protocol stopped");
    }
}

impl Drop for NativeDoor {
    fn drop(&mut self) {
        for acceptor in &self.acceptors {
            acceptor.abort();
        }
    }
}

/// What becomes of those who come to one port.
struct Arrivals {
    tls: Option<ServerTls>,
    shared: Arc<Shared>,
    admission: Admission,
    next_shard: Arc<AtomicUsize>,
}

async fn accept(listener: TcpListener, arrivals: Arrivals) {
    let queue = Arc::new(Semaphore::new(MAX_QUEUED));
    while let Ok(place) = Arc::clone(&queue).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, remote)) => {
                if let Err(error) = arrivals.hand_over(stream, remote, place) {
                    debug!(%remote, %error, "connection lost before it was served");
                }
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection, will try again");
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

impl Arrivals {
    /// Moves the socket to the thread of its shard. `place`: among those that it has not looked at.
    fn hand_over(&self, stream: TcpStream, remote: SocketAddr, place: OwnedSemaphorePermit) -> io::Result<()> {
        let shard = self.next_shard.fetch_add(1, SeqCst) % self.shared.broker.shards();
        stream.set_nodelay(true)?;
        let stream = stream.into_std()?;
        let seat = self.admission.admit(remote.ip());
        let (shared, tls) = (Arc::clone(&self.shared), self.tls.clone());
        self.shared.broker.spawn_on(shard, move || async move {
            let turnstile = &shared.turnstiles[shard];
            turnstile.pass(Toll::Plain).await;
            drop(place);
            let stream = match TcpStream::from_std(stream) {
                Ok(stream) => stream,
                Err(error) => return warn!(%remote, %error, "cannot serve a connection"),
            };
            let (mut seat, refused) = match seat {
                Ok(seat) => (Some(seat), None),
                Err(refused) => (None, Some(refused)),
            };
            let stream = match (tls, refused) {
                (None, _) => Stream::Clear(stream),
                // Handshakes of those who are sent away anyway would be work and memory without a limit.
                (Some(_), Some(refused)) => return debug!(%remote, %refused, "connection closed before TLS"),
                (Some(tls), None) => {
                    let replaced = poll_fn(|cx| seat.as_mut().map_or(Poll::Pending, |seat| seat.poll_replaced(cx)));
                    // Who has to go comes first; nothing is lost with half a handshake.
                    let secured = tokio::select! {
                        biased;
                        () = replaced => return debug!(%remote, "connection closed: its place was needed"),
                        secured = turnstile.in_turns(Toll::Handshake, Stream::secured(stream, &tls)) => secured,
                    };
                    match secured {
                        Ok(stream) => stream,
                        Err(error) if tls::is_clear_text(&error) => {
                            return info!(%remote, "connection closed: this port is for TLS only, and the client speaks without");
                        }
                        Err(error) => return info!(%remote, %error, "connection closed: no TLS came about"),
                    }
                }
            };
            let connection = Box::new(Connection::new(Arc::clone(&shared), stream, remote, seat, shard));
            shared.on_connection_opened(&connection.outbox);
            match refused {
                None => connection.run().await,
                Some(refused) => connection.refuse(refused).await,
            }
        });
        Ok(())
    }
}
