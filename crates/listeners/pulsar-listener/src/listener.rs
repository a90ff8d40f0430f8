//! Starts and stops the listener, and connects the protocol to the network layer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use broker::api::Broker;
use network::{ConnectionLimitExceeded, Listener, ListenerStats, Network, Port, Protocol, SizePrefixed, Transport};
use tracing::info;

use super::connection::Connection;
use super::local::serve_broker;
use super::{LocalPort, PulsarListenerConfig, Shared};

/// A running listener for Pulsar's binary protocol. Call [`Self::stop`] before shutting down the broker.
pub struct PulsarListener {
    shared: Arc<Shared>,
    listener: Listener,
}

impl PulsarListener {
    /// Starts serving the ports. `broker` is the broker of `network`, possibly with another default listener name.
    ///
    /// The accept tasks run on the calling runtime, which must have I/O and time enabled.
    pub fn serve(
        network: &Network,
        broker: Broker,
        config: PulsarListenerConfig,
        ports: Vec<Port>,
    ) -> io::Result<Self> {
        let shared = Shared::new(broker, config);
        Ok(Self { listener: Listener::serve(network, Arc::clone(&shared), ports)?, shared })
    }

    /// Starts serving the clients that other brokers run. Returns `None` on a standalone.
    pub fn serve_brokers(network: &Network, config: PulsarListenerConfig) -> Option<Self> {
        network.peers()?;
        let shared = Shared::new(network.broker().clone(), PulsarListenerConfig { authentication: None, ..config });
        let for_streams = Arc::clone(&shared);
        let serve = move |opening| serve_broker(Arc::clone(&for_streams), opening);
        Some(Self {
            listener: Listener::serve_streams(
                &network.with_own_buffer(),
                &peers::PULSAR,
                peers::Offer::default(),
                serve,
            )?,
            shared,
        })
    }

    /// The bound addresses, in the order of the ports.
    pub fn local_addresses(&self) -> &[SocketAddr] {
        self.listener.local_addresses()
    }

    /// Returns the means to connect to this listener from inside the process.
    pub fn local_port(&self) -> LocalPort {
        LocalPort::new(Arc::clone(&self.shared), self.listener.local_port())
    }

    /// A snapshot of the listener's counters.
    pub fn stats(&self) -> ListenerStats {
        self.listener.stats()
    }

    /// Returns a function that reads the listener's counters, for metrics. It stays valid after the listener has
    /// stopped.
    pub fn stats_source(&self) -> impl Fn() -> ListenerStats + Send + Sync + Clone + use<> {
        self.listener.stats_source()
    }

    /// Stops accepting, closes the open connections gracefully, and returns when all of them have closed.
    pub async fn stop(self) {
        self.listener.stop().await;
        info!("binary protocol listener stopped");
    }
}

impl Protocol for Shared {
    type Framing = SizePrefixed;

    const ADMITS_BROKERS: bool = true;

    fn serve(self: Arc<Self>, transport: Transport) -> impl Future<Output = ()> + 'static {
        Box::new(Connection::new(self, transport)).run()
    }

    fn refuse(
        self: Arc<Self>,
        transport: Transport,
        why: ConnectionLimitExceeded,
    ) -> impl Future<Output = ()> + 'static {
        Box::new(Connection::new(self, transport)).refuse(why)
    }
}
