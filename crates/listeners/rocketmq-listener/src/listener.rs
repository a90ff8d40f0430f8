//! Starts and stops the RocketMQ ports, and holds what their connections share.

use std::io;
use std::sync::Arc;

use broker::api::{Broker, BrokerError, BrokerErrorKind, NamespaceName, Policies, TenantInfo};
use gateway::Gateway;
use network::{Listener, Network, Port, Protocol, SizePrefixed, Transport};
use peers::{Address, Offer, PeerPort};
use runtime::TaskKind;
use telemetry::Sample;
use tokio::sync::watch;

use crate::connection::Connection;
use crate::groups::Groups;
use crate::held::{self, Held};
use crate::locks::Locks;
use crate::relays::RELAYS;
use crate::transactions::Transactions;
use crate::{Settings, schedule, transactions};

/// A bound port, with the address that its clients are given in routes.
pub struct Endpoint {
    pub port: Port,
    /// A name that is equal for the ports of all brokers that the same clients can use.
    pub audience: String,
    /// `host:port`.
    pub advertised: String,
    /// The `host:port` at which other brokers reach it.
    pub internal: String,
}

/// A running listener for RocketMQ's protocol. Call [`Self::stop`] before shutting down the broker.
pub struct RocketMqListener {
    shared: Arc<Shared>,
    listeners: Vec<Listener>,
    /// Ends the background task, which holds the only receiver.
    stop: watch::Sender<()>,
}

/// Why the listener cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot create the namespace {0} for RocketMQ clients")]
    Namespace(NamespaceName, #[source] BrokerError),
    #[error("cannot serve a RocketMQ port")]
    Port(#[from] io::Error),
}

/// The state that all connections of all RocketMQ ports share.
pub(crate) struct Shared {
    pub(crate) broker: Broker,
    pub(crate) network: Network,
    pub(crate) gateway: Gateway,
    pub(crate) settings: Settings,
    pub(crate) groups: Groups,
    pub(crate) locks: Locks,
    pub(crate) held: Held,
    pub(crate) transactions: Transactions,
}

/// What the connections of one port share.
pub(crate) struct RocketMqPort {
    pub(crate) shared: Arc<Shared>,
    pub(crate) advertised: String,
    pub(crate) audience: String,
}

impl RocketMqListener {
    /// Creates the listener's namespaces unless they exist, and starts serving connections on the shard threads.
    pub async fn serve(
        network: &Network,
        settings: Settings,
        endpoints: Vec<Endpoint>,
    ) -> Result<RocketMqListener, StartError> {
        let broker = network.broker().clone();
        let namespaces = [(&settings.namespace, None), (&settings.metadata_namespace, Some(held::policies()))];
        for (namespace, policies) in namespaces {
            let created = ensure_namespace(&broker, namespace, policies).await;
            created.map_err(|error| StartError::Namespace(namespace.clone(), error))?;
        }
        let gateway = Gateway::new(broker.clone());
        let (locks, (transactions, ends)) = (Locks::new(&settings), Transactions::new());
        let shared = Arc::new(Shared {
            network: network.clone(),
            groups: Groups::default(),
            held: Held::new(&gateway, &settings),
            broker,
            gateway,
            settings,
            locks,
            transactions,
        });
        let for_brokers = |one: &Endpoint| PeerPort { address: one.internal.clone(), tls: one.port.tls.is_some() };
        let for_clients = |one: &Endpoint| {
            let (host, port) = one.advertised.rsplit_once(':')?;
            let address = Address { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? };
            Some((one.audience.clone(), address))
        };
        let advertised = endpoints.iter().filter_map(for_clients).collect();
        let offer = Offer { ports: endpoints.iter().map(for_brokers).collect(), advertised };
        // Routes are never relayed.
        let relayed =
            Arc::new(RocketMqPort { shared: Arc::clone(&shared), advertised: String::new(), audience: String::new() });
        let relay = move |opening| Connection::run_relayed(Arc::clone(&relayed), opening);
        let serve = |Endpoint { port, advertised, audience, .. }| {
            Listener::serve(
                network,
                Arc::new(RocketMqPort { shared: Arc::clone(&shared), advertised, audience }),
                vec![port],
            )
        };
        let mut listeners = endpoints.into_iter().map(serve).collect::<io::Result<Vec<_>>>()?;
        listeners.extend(Listener::serve_streams(&network.with_own_buffer(), &RELAYS, offer, relay));
        let ((stop, mut stopped), for_task) = (watch::channel(()), Arc::clone(&shared));
        shared.broker.spawn(TaskKind::Duty("RocketMQ schedule and transactions"), move || async move {
            let shared = &*for_task;
            // Only the first branch ends. What the others are doing is done again by the next owner of their topics.
            runtime::select! {
                biased;
                _ = stopped.changed() => {}
                never = shared.held.collect_receipts() => match never {},
                never = schedule::serve(&for_task) => match never {},
                never = transactions::serve(shared, ends) => match never {},
            }
        });
        Ok(RocketMqListener { shared, listeners, stop })
    }

    /// Returns a function that reads the metrics.
    pub fn samples_source(&self) -> impl Fn() -> Vec<Sample> + Send + Sync + 'static + use<> {
        let shared = Arc::clone(&self.shared);
        let ports: Vec<_> = self.listeners.iter().map(Listener::stats_source).collect();
        move || {
            let ports: Vec<_> = ports.iter().map(|stats| stats()).collect();
            vec![
                Sample::gauge("rop_active_connections", ports.iter().map(|port| port.active).sum()),
                Sample::counter("rop_connections_total", ports.iter().map(|port| port.opened).sum()),
                Sample::counter("rop_failed_connections_total", ports.iter().map(|port| port.refused).sum()),
                Sample::counter("rop_received_bytes_total", ports.iter().map(|port| port.bytes_in).sum()),
                Sample::counter("rop_sent_bytes_total", ports.iter().map(|port| port.bytes_out).sum()),
                Sample::gauge("rop_consumer_groups", shared.groups.consumer_groups() as u64),
                Sample::gauge("rop_undecided_transactions", shared.transactions.undecided() as u64),
            ]
        }
    }

    /// Closes the connections gracefully, and ends the background task.
    pub async fn stop(self) {
        futures_util::future::join_all(self.listeners.into_iter().map(Listener::stop)).await;
        self.stop.send_replace(());
        self.stop.closed().await;
    }
}

impl Protocol for RocketMqPort {
    type Framing = SizePrefixed;

    const ADMITS_BROKERS: bool = true;

    fn serve(self: Arc<Self>, transport: Transport) -> impl Future<Output = ()> + 'static {
        Box::new(Connection::new(self, transport)).run()
    }
}

async fn ensure_namespace(
    broker: &Broker,
    namespace: &NamespaceName,
    policies: Option<Policies>,
) -> Result<(), BrokerError> {
    // Another broker may be starting at the same time.
    let unless_created =
        |error: BrokerError| if error.kind == BrokerErrorKind::AlreadyExists { Ok(()) } else { Err(error) };
    if broker.namespace(namespace).await?.is_some() {
        return Ok(());
    }
    if broker.tenant(namespace.tenant()).await?.is_none() {
        let tenant = TenantInfo { allowed_clusters: vec![broker.config().cluster.clone()], ..TenantInfo::default() };
        broker.create_tenant(namespace.tenant(), tenant).await.or_else(unless_created)?;
    }
    broker.create_namespace(namespace, policies).await.or_else(unless_created)
}
