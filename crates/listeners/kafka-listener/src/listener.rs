//! Starts and stops the Kafka ports.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use broker::api::TenantBudget;
use metadata::MetadataStore;
use network::{Listener, ListenerStats, Network, Port, Protocol, Transport};
use peers::{Address, Offer};
use runtime::TaskKind;

use crate::catalog::Catalog;
use crate::connection::{Connection, KafkaFraming};
use crate::metrics::{self, Requests};
use crate::nodes::{Entrance, Nodes, SERVICE};
use crate::transactions::answer_broker;
use crate::{Areas, Sample, Settings, Shared};

/// A bound port, with the name and the address under which clients know it.
pub struct Endpoint {
    /// The listener name. A client is given the other brokers' addresses of the same name.
    pub name: String,
    pub port: Port,
    /// A host name or an IP address, without brackets.
    pub advertised_host: String,
    pub advertised_port: u16,
    /// Selects the clients on other hosts that are given the address that they connected to instead.
    pub connects_directly: fn(IpAddr) -> bool,
    /// Whether a client certificate alone may authenticate a client. Otherwise it has to use SASL.
    pub accepts_certificates: bool,
}

/// A running listener for Kafka's protocol. Call [`Self::stop`] before shutting down the broker.
pub struct KafkaListener {
    shared: Arc<Shared>,
    listeners: Vec<Listener>,
    /// `None` on a standalone.
    for_brokers: Option<Listener>,
}

/// What the connections of one port share.
pub(crate) struct KafkaPort {
    pub(crate) shared: Arc<Shared>,
    name: Arc<str>,
    connects_directly: fn(IpAddr) -> bool,
    pub(crate) accepts_certificates: bool,
}

impl KafkaListener {
    /// Offers this broker's addresses to the other brokers, and starts serving connections on the shard threads.
    pub async fn serve(
        network: &Network,
        store: Arc<dyn MetadataStore>,
        settings: Settings,
        endpoints: Vec<Endpoint>,
    ) -> io::Result<KafkaListener> {
        let broker = network.broker().clone();
        let address = |endpoint: &Endpoint| {
            (endpoint.name.clone(), Address { host: endpoint.advertised_host.clone(), port: endpoint.advertised_port })
        };
        let offer = Offer { advertised: endpoints.iter().map(address).collect(), ..Offer::default() };
        let nodes = Nodes::new(network, offer.clone());
        let (areas, offered) = Areas::new(&settings);
        let (requests, catalog) = (Requests::new(&offered), Catalog::default());
        // One tenant gets nine tenths of this, which is a quarter of the publish buffer.
        let large_requests = TenantBudget::new("--memory-limit", broker.config().max_publish_buffer_bytes / 18 * 5);
        let shared = Arc::new(Shared {
            broker,
            network: network.clone(),
            store,
            settings,
            areas,
            offered,
            catalog,
            nodes,
            leader_epoch: crate::epochs::LeaderEpoch::new(),
            requests,
            large_requests,
        });
        if shared.nodes.peers.is_some() {
            shared.nodes.refresh().await;
            crate::epochs::start(&shared).await;
            let weak = Arc::downgrade(&shared);
            shared.broker.spawn(TaskKind::Critical("Kafka brokers"), move || crate::nodes::follow(weak));
        }
        let serve = |Endpoint { name, port, connects_directly, accepts_certificates, .. }| {
            let protocol =
                KafkaPort { shared: Arc::clone(&shared), name: name.into(), connects_directly, accepts_certificates };
            Listener::serve(network, Arc::new(protocol), vec![port])
        };
        let for_calls = Arc::clone(&shared);
        let answer = move |request: bytes::Bytes| {
            let shared = Arc::clone(&for_calls);
            async move {
                match crate::groups::answer_broker(&shared, &request).await {
                    Some(answer) => Ok(answer),
                    None => answer_broker(shared, request).await,
                }
            }
        };
        let for_brokers = Listener::serve_calls(network, &SERVICE, offer, answer);
        let listeners = endpoints.into_iter().map(serve).collect::<io::Result<_>>()?;
        network.add_inspector(crate::inspection::INSPECTOR, &shared);
        Areas::start(&shared);
        Ok(KafkaListener { shared, listeners, for_brokers })
    }

    /// Returns a function that reads the metrics. Samples of the same name are adjacent.
    pub fn samples_source(&self) -> impl Fn() -> Vec<Sample> + Send + Sync + 'static + use<> {
        let shared = Arc::clone(&self.shared);
        let ports: Vec<_> = self.listeners.iter().map(Listener::stats_source).collect();
        move || {
            let mut samples = Vec::new();
            metrics::connections(&ports.iter().map(|stats| stats()).collect::<Vec<ListenerStats>>(), &mut samples);
            shared.requests.samples(&shared.offered, &mut samples);
            crate::groups::views::resume_for_metrics(&shared);
            shared.areas.samples(&mut samples);
            samples.sort_by_key(|sample| sample.name);
            samples
        }
    }

    /// Closes the connections gracefully, and ends the listener's tasks.
    pub async fn stop(self) {
        futures_util::future::join_all(self.listeners.into_iter().chain(self.for_brokers).map(Listener::stop)).await;
        self.shared.areas.stop().await;
        self.shared.catalog.stop();
    }
}

impl KafkaPort {
    pub(crate) fn entrance(&self, transport: &Transport<KafkaFraming>) -> Entrance {
        let peer = transport.remote().ip();
        // Rootless engines forward a published port from the container's own address.
        let direct = (self.connects_directly)(peer).then(|| transport.local_address()).flatten();
        Entrance { name: Arc::clone(&self.name), direct: direct.filter(|local| local.ip() != peer) }
    }
}

impl Protocol for KafkaPort {
    type Framing = KafkaFraming;

    fn serve(self: Arc<Self>, transport: Transport<KafkaFraming>) -> impl Future<Output = ()> + 'static {
        Box::new(Connection::new(&self, transport)).run()
    }
}
