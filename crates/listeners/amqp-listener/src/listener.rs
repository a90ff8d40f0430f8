//! Starts and stops the AMQP ports, and keeps the virtual hosts that are in use.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use authentication::Authenticator;
use broker::api::{Broker, NamespaceName, Pool, TenantBudget};
use gateway::Gateway;
use metadata::{Event, MetadataStore};
use network::{AuditLog, Listener, Network, Port, Protocol, Transport};
use peers::Offer;
use pulsar_proto::topic_name::decode_form;
use runtime::{BackgroundJob, TaskKind};
use telemetry::Sample;

use crate::codec::Frames;
use crate::connection;
use crate::exception::Exception;
use crate::inspection::{self, Connections};
use crate::management::{Health, Management};
use crate::vhost::{
    ANNOUNCEMENTS, OpenHosts, ROOT, VirtualHost, keep_roster, on_announcement, split_path, store_failed,
};

/// The release of RabbitMQ that this listener is compared with. Frameworks choose their features by it.
pub(crate) const RABBITMQ_VERSION: &str = "4.2.0";

/// RabbitMQ's default limit of a body.
const MAX_BODY_BYTES: usize = 16 << 20;

/// This is half of the connections that the HTTP server keeps for operators by default.
const MAX_WAITING_REQUESTS: usize = 64;

/// The settings of the AMQP listener.
#[derive(Clone)]
pub struct Settings {
    /// The tenant whose namespaces are virtual hosts without its name.
    pub tenant: String,
    /// `None` if authentication is disabled.
    pub authenticator: Option<Authenticator>,
    pub audit: AuditLog,
    pub max_channels: u16,
    pub max_frame_bytes: u32,
    /// The heartbeat interval that clients are offered, in seconds. 0 offers none.
    pub heartbeat_seconds: u16,
    /// See [`peers::RosterRules`].
    pub awaits_former_brokers: bool,
    /// The addresses of the ports, each with whether it has TLS, for the management API.
    pub addresses: Vec<(SocketAddr, bool)>,
}

/// A running listener for AMQP 0.9.1. Call [`Self::stop`] before shutting down the broker.
pub struct AmqpListener {
    shared: Arc<Shared>,
    listener: Listener,
    for_brokers: Option<Listener>,
}

/// What the connections share.
pub(crate) struct Shared {
    pub(crate) gateway: Gateway,
    pub(crate) settings: Settings,
    /// Whatever was published before may have been delivered by an earlier process.
    pub(crate) started_ms: u64,
    pub(crate) published: AtomicU64,
    pub(crate) unroutable: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) network: Network,
    pub(crate) connections: Connections,
    pub(crate) health: Health,
    /// Counts the publishes of the management API that wait for a held queue, each with its HTTP connection.
    pub(crate) waiting_requests: TenantBudget,
    pub(crate) store: Arc<dyn MetadataStore>,
    vhosts: Arc<OpenHosts>,
}

impl AmqpListener {
    /// Starts serving connections on the shard threads.
    pub fn serve(
        network: &Network,
        store: Arc<dyn MetadataStore>,
        settings: Settings,
        ports: Vec<Port>,
    ) -> io::Result<AmqpListener> {
        let shared = Arc::new(Shared {
            gateway: Gateway::new(network.broker().clone()),
            settings,
            started_ms: gateway::now_ms(),
            published: AtomicU64::new(0),
            unroutable: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            store,
            network: network.clone(),
            connections: Connections::default(),
            health: Health::default(),
            waiting_requests: TenantBudget::new("the requests that may wait for a queue", MAX_WAITING_REQUESTS),
            vhosts: Arc::default(),
        });
        // Limits of queues hold also while no client is connected. The task ends with its shard at the latest.
        let opener = shared.clone();
        network.broker().spawn(TaskKind::Critical("opening AMQP virtual hosts"), move || opener.keep_vhosts_open());
        if let Some(peers) = network.peers() {
            let keeping = keep_roster(network.broker().clone(), peers.clone(), shared.settings.awaits_former_brokers);
            network.broker().spawn(TaskKind::Critical("roster of brokers"), move || keeping);
        }
        network.add_inspector(inspection::NAME, &shared);
        let callee = shared.clone();
        let answer = move |path| on_announcement(callee.clone(), path);
        let for_brokers = Listener::serve_calls(network, &ANNOUNCEMENTS, Offer::default(), answer);
        Ok(AmqpListener { listener: Listener::serve(network, shared.clone(), ports)?, for_brokers, shared })
    }

    /// Returns RabbitMQ's management API, for the broker's HTTP ports.
    pub fn management_api(&self) -> Arc<dyn admin::Extension> {
        Arc::new(Management(self.shared.clone()))
    }

    /// Returns a function that reads the metrics.
    pub fn samples_source(&self) -> impl Fn() -> Vec<Sample> + Send + Sync + 'static + use<> {
        let (shared, stats) = (self.shared.clone(), self.listener.stats_source());
        move || {
            let counts = Vec::from_iter(shared.vhosts.all().iter().map(|vhost| vhost.counts()));
            let unroutable_later = shared.vhosts.unroutable_later();
            let stats = stats();
            vec![
                Sample::gauge("hulse_amqp_connections", stats.active),
                Sample::gauge("hulse_amqp_queues", counts.iter().map(|(queues, _)| *queues as u64).sum()),
                Sample::gauge("hulse_amqp_exchanges", counts.iter().map(|(_, exchanges)| *exchanges as u64).sum()),
                Sample::counter("hulse_amqp_received_bytes_total", stats.bytes_in),
                Sample::counter("hulse_amqp_sent_bytes_total", stats.bytes_out),
                Sample::counter("hulse_amqp_published_total", shared.published.load(Relaxed)),
                Sample::counter("hulse_amqp_unroutable_total", shared.unroutable.load(Relaxed) + unroutable_later),
                Sample::counter("hulse_amqp_dead_letter_cycles_total", shared.vhosts.cycles.load(Relaxed)),
                Sample::counter("hulse_amqp_delivered_total", shared.delivered.load(Relaxed)),
            ]
        }
    }

    /// Tells the clients that the broker is stopping, and returns when their connections have closed.
    pub async fn stop(self) {
        self.listener.stop().await;
        if let Some(listener) = self.for_brokers {
            listener.stop().await;
        }
    }
}

impl Shared {
    /// The namespace must exist.
    pub(crate) async fn vhost(&self, namespace: NamespaceName) -> Result<Arc<VirtualHost>, Exception> {
        let slot = self.vhosts.slot(&namespace);
        let open = || VirtualHost::open(&self.gateway, &self.store, &self.network, &self.vhosts, namespace);
        slot.get_or_try_init(open).await.cloned()
    }

    pub(crate) fn open_vhost(&self, namespace: &NamespaceName) -> Option<Arc<VirtualHost>> {
        self.vhosts.get(namespace)
    }

    /// Whether the virtual host is open or being opened.
    pub(crate) fn knows(&self, namespace: &NamespaceName) -> bool {
        self.vhosts.contains(namespace)
    }

    /// Returns the namespaces in which something has been declared.
    pub(crate) async fn stored_vhosts(&self) -> Result<Vec<NamespaceName>, Exception> {
        let stored = self.store.children(ROOT).await.map_err(store_failed)?;
        Ok(stored.iter().filter_map(|node| NamespaceName::parse(&decode_form(node)?).ok()).collect())
    }

    /// Opens every virtual host in which something is declared, now or later and through whichever broker.
    async fn keep_vhosts_open(self: Arc<Self>) {
        let mut changes = self.store.watch(ROOT);
        let mut job = BackgroundJob::new("read the AMQP declarations").urgent();
        job.retry(|| self.open_stored_vhosts()).await;
        while let Some(event) = changes.next().await {
            let is_handled = match event {
                Event::Created { path } | Event::Modified { path } => match split_path(&path) {
                    Some((namespace, _)) => self.vhost(namespace).await.is_ok(),
                    None => true,
                },
                Event::Deleted { .. } | Event::ChildrenChanged { .. } => true,
                Event::Resync => false,
            };
            if !is_handled {
                job.retry(|| self.open_stored_vhosts()).await;
            }
        }
    }

    async fn open_stored_vhosts(&self) -> Result<(), String> {
        let mut outcome = Ok(());
        for namespace in self.stored_vhosts().await.map_err(|error| error.text)? {
            outcome = outcome.and(self.vhost(namespace).await.map(drop).map_err(|error| error.text));
        }
        outcome
    }
}

impl Protocol for Shared {
    type Framing = Frames;

    fn serve(self: Arc<Self>, transport: Transport<Frames>) -> impl Future<Output = ()> + 'static {
        connection::serve(self, transport)
    }
}

/// Returns how much a publish buffer of this size may hold. Two messages at a time may each be larger than the half for
/// which they have waited; see [`network::PublishAccount::acquire`].
pub fn peak_publish_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    let unawaited = body_limit_for(max_message_bytes).saturating_sub(buffer_bytes / 2);
    Pool::peak(buffer_bytes, max_message_bytes + network::SMALL_FRAME) + 2 * unawaited
}

/// Returns the limit of a published body. An operator who has lowered `maxMessageSize` has lowered this too.
pub(crate) fn max_body_bytes(broker: &Broker) -> usize {
    body_limit_for(broker.config().max_message_bytes)
}

fn body_limit_for(max_message_bytes: usize) -> usize {
    match max_message_bytes {
        pulsar_proto::frame::DEFAULT_MAX_MESSAGE_BYTES..MAX_BODY_BYTES => MAX_BODY_BYTES,
        other => other,
    }
}

/// Returns the size up to which an entry is decompressed or joined from chunks.
pub(crate) fn max_unpacked_bytes(broker: &Broker) -> usize {
    8 * broker.config().max_message_bytes
}
