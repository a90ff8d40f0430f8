//! The client-facing part of a broker, shared by `hulse standalone` and `hulse broker`: the ports, the broker, its
//! listeners, and the order in which they start and stop. Each process provides the metadata store and the bookies
//! itself.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use audit_trail::AuditTrail;
use authentication::{Authenticator, BadSettings};
use broker::{Broker, BrokerConfig, DynamicSettings, Listener, SettingOverrides, TransactionsConfig};
use cli_common::terminal::print_line;
use client::ClientOptions;
use cluster_version::Feature;
use conditions::Monitor;
use hulse_config::memory::Budget;
use hulse_config::{
    CLUSTER_DYNAMIC_KEYS, ConfigError, DYNAMIC_KEYS, ListenerAuthentication, ListenerConfig, LoadBalancerKeys,
    OwnCredentialsError, ServingKeys, TracingKeys, Values,
};
use managed_ledger::Context;
use network::{ConnectionLimits, Network};
use peers::{Peers, Registration};
use runtime::TaskKind;
use runtime::net::BoundPort;
use telemetry::{Page, Sample};
use thiserror::Error;
use tls::ServerTls;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tracing::warn;

use crate::functions::{self, FunctionsConfig};
use crate::http_api::{self, HttpApi, WebSockets};
use crate::lifecycle::{self, Replicas};
use crate::listeners::{
    Binding, BoundListeners, CheckedListeners, ListenError, ListenerError, Listeners, RunningListeners, Services,
    listen_at, listen_extra,
};
use crate::offloading::Offloading;
use crate::outbound_tls::{self, OutboundTlsError};
use crate::process::{self, AnyError};
use crate::tls_ports::{self, TlsPortError};
use crate::tracer::{self, SpanExport};
use crate::{audit, exposure, features, monitoring, release, samples};

/// The configuration of all ports of a broker.
pub(crate) struct PortConfig {
    /// The HTTP ports, and what all protocols share.
    pub(crate) common: ListenerConfig,
    protocols: Listeners,
}

/// Ports that are bound but not served yet.
pub(crate) struct Ports {
    /// The address on which the binary-protocol and HTTP ports listen.
    pub(crate) address: IpAddr,
    /// The plaintext HTTP port. `None` if only the HTTPS port is open.
    web: Option<BoundPort>,
    web_tls: Option<(BoundPort, ServerTls)>,
    /// The additional HTTP and HTTPS ports of `bindAddresses`.
    extra_web: Vec<(BoundPort, Option<ServerTls>)>,
    protocols: BoundListeners,
    web_limits: http_server::Limits,
    origins: http_server::OriginCheck,
    /// The limit on binary-protocol connections that have not completed their handshake. `None` means no limit.
    max_half_open: Option<usize>,
    has_proxy_protocol: bool,
    /// The size limits for the names and properties that clients send.
    text_limits: pulsar_listener::TextLimits,
    authentication: ListenerAuthentication,
    /// The credentials and TLS settings for connections to other brokers.
    between_brokers: ClientOptions,
}

/// The warning that is shown if a non-loopback address is served without authentication.
const UNAUTHENTICATED_WARNING: &str = "anyone who can reach this address can read, change and delete everything: set authenticationEnabled=true (and authenticationProviders), or bindAddress=127.0.0.1";

/// The reason why the ports cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum PortError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsPortError),
    #[error(transparent)]
    Protocol(#[from] ListenerError),
    #[error("cannot set up client authentication")]
    Authentication(#[from] BadSettings),
    #[error("cannot load the credentials with which this broker authenticates to other brokers")]
    OwnCredentials(#[from] OwnCredentialsError),
    #[error(transparent)]
    OutboundTls(#[from] OutboundTlsError),
}

/// The settings of a broker that depend on the kind of process it runs in.
pub(crate) struct Deployment {
    pub(crate) cluster: String,
    /// The host that is advertised to clients.
    pub(crate) host: String,
    /// Whether the broker is a cluster by itself. It then initializes the cluster, and clients keep using the address
    /// they connected to.
    pub(crate) is_standalone: bool,
    /// `None` for a standalone broker.
    pub(crate) load_balancer: Option<LoadBalancerKeys>,
    pub(crate) web_sockets: bool,
    /// Whether other machines get the console although authentication is off.
    pub(crate) is_console_open: bool,
    pub(crate) transactions: bool,
    pub(crate) offloading: Offloading,
    pub(crate) tracing: TracingKeys,
    pub(crate) functions: FunctionsConfig,
    pub(crate) metadata_url: String,
    /// The URL of the configuration store, which holds tenants, namespaces and clusters.
    pub(crate) configuration_url: String,
    /// The bookies that the admin API lists. If empty, it lists the registered ones.
    pub(crate) bookies: Vec<String>,
    /// The bookie in this process.
    pub(crate) own_bookie: Option<String>,
    /// The data directory, if the process has one.
    pub(crate) data_dir: Option<PathBuf>,
    /// Only a node has them.
    pub(crate) replicas: Option<Replicas>,
    /// `None` for a standalone broker, whose store is local.
    pub(crate) view: Option<Arc<metadata::View>>,
    /// The monitor of a node, which its bookie has started.
    pub(crate) monitor: Option<Arc<Monitor>>,
    pub(crate) bookie_metrics: Option<BookieMetrics>,
    /// The keys of a node's bookie with their values. Secrets are hidden.
    pub(crate) bookie_settings: Vec<(&'static str, String)>,
    /// Starts a graceful shutdown for the REST API. `None` if the process belongs to another program.
    pub(crate) stop: Option<fn()>,
    /// Every supported configuration key with its effective value.
    pub(crate) runtime: Vec<(&'static str, String)>,
}

/// Writes those metrics of a node's bookie and auto-recovery that its ordinary port serves too.
pub(crate) type BookieMetrics = Arc<dyn Fn(&mut Page) + Send + Sync>;

/// What a functions worker needs to know of the broker that it runs in.
pub(crate) struct WorkerHost<'a> {
    pub(crate) broker: &'a Broker,
    pub(crate) storage: &'a Context,
    pub(crate) advertised: &'a str,
    pub(crate) is_loopback: bool,
    pub(crate) authenticator: Option<&'a Authenticator>,
    pub(crate) client: &'a ClientOptions,
    /// The plaintext ports of the binary protocol and of HTTP.
    pub(crate) ports: [Option<&'a BoundPort>; 2],
}

/// A running broker with its listeners.
pub(crate) struct Frontend {
    /// A non-loopback address that is served without authentication, if there is one.
    unauthenticated_address: Option<IpAddr>,
    pub(crate) broker: Broker,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) protocols: RunningListeners,
    /// `None` on a standalone.
    registration: Option<Registration>,
    /// They answer the other brokers about this one.
    inspections: Vec<network::Listener>,
    /// The lines of the ready message for the ports of `bindAddresses`.
    more_ports: Vec<String>,
    pub(crate) peers: Option<Peers>,
    /// The task that serves the HTTP ports.
    web: JoinHandle<()>,
    stop_web: oneshot::Sender<()>,
    export: SpanExport,
    audit_writer: Option<audit_trail::Writer>,
    /// The WebSocket service, if it is enabled.
    sockets: Option<WebSockets>,
    worker: Option<Arc<functions::Worker>>,
    /// The tasks that follow users, revocations and key files.
    _credentials: JoinSet<()>,
}

/// The validated TLS and authentication settings of the ports, built before any port is bound.
struct PortSecurity {
    shared_tls: Option<ServerTls>,
    web_tls: Option<ServerTls>,
    protocols: CheckedListeners,
    authentication: ListenerAuthentication,
    between_brokers: ClientOptions,
}

impl PortConfig {
    pub(crate) fn parse(values: &Values) -> Result<PortConfig, ConfigError> {
        Ok(PortConfig { common: ListenerConfig::parse(values)?, protocols: Listeners::parse(values)? })
    }

    /// Returns each key with its value. Secrets are hidden.
    pub(crate) fn runtime(&self) -> Vec<(&'static str, String)> {
        let ListenerConfig { tls, broker_client_tls, limits, authentication, .. } = &self.common;
        let protocols = self.protocols.runtime();
        [&tls.runtime[..], &broker_client_tls.runtime, &limits.runtime, &authentication.keys.runtime, &protocols]
            .concat()
    }
}

impl PortSecurity {
    fn new(keys: &ServingKeys, config: &PortConfig) -> Result<PortSecurity, PortError> {
        let listener_config = &config.common;
        let protocols = config.protocols.check(keys, listener_config)?;
        let is_shared = protocols.need_shared_certificates();
        let for_web = listener_config.limits.web_service_port_tls.0.is_some()
            || keys.bind_addresses.0.iter().any(|port| port.is_tls && port.is_web);
        tls_ports::check_tls_port_exists(
            &listener_config.tls,
            is_shared || for_web || protocols.have_own_certificates(),
        )?;
        Ok(PortSecurity {
            protocols,
            authentication: listener_config.authentication.listener_authentication()?,
            between_brokers: outbound_tls::to_brokers(
                &listener_config.broker_client_tls,
                listener_config.authentication.own_credentials()?,
            )?,
            shared_tls: is_shared.then(|| tls_ports::server_tls(&listener_config.tls)).transpose()?,
            web_tls: for_web.then(|| tls_ports::server_tls(&listener_config.tls.for_https())).transpose()?,
        })
    }
}

impl Ports {
    /// Binds all ports. Call this before opening the storage, so that a port conflict fails before a lengthy log
    /// recovery.
    pub(crate) fn bind(address: IpAddr, keys: &ServingKeys, config: &PortConfig) -> Result<Ports, PortError> {
        let (listener_config, max_files) = (&config.common, process::max_open_files());
        let PortSecurity { shared_tls, web_tls, protocols, authentication, between_brokers } =
            PortSecurity::new(keys, config)?;
        let bind_plaintext_web = || listen_at(address, keys.web_service_port, "webServicePort");
        let bind_tls = |port: Option<u16>, key, tls: &Option<ServerTls>| -> Result<_, PortError> {
            port.zip(tls.clone()).map(|(port, tls)| Ok((listen_at(address, port, key)?, tls))).transpose()
        };
        let mut ports = Ports {
            address,
            authentication,
            between_brokers,
            protocols: protocols
                .bind(&Binding { address, serving: keys, config: listener_config }, shared_tls.as_ref())?,
            web: listener_config.has_plaintext_web_port.then(bind_plaintext_web).transpose()?,
            web_tls: bind_tls(listener_config.limits.web_service_port_tls.0, "webServicePortTls", &web_tls)?,
            extra_web: Vec::new(),
            web_limits: listener_config.limits.http_limits(max_files),
            origins: crate::origins::for_clients(listener_config),
            max_half_open: listener_config.limits.half_open(max_files),
            has_proxy_protocol: listener_config.limits.proxy_protocol,
            text_limits: listener_config.limits.text_limits(),
        };
        for port in keys.bind_addresses.0.iter().filter(|port| port.is_web) {
            ports.extra_web.push((listen_extra(port.address)?, web_tls.clone().filter(|_| port.is_tls)));
        }
        Ok(ports)
    }
}

/// Runs the configuration checks of [`Ports::bind`] and [`Frontend::open`] without binding any port.
pub(crate) fn check(keys: &ServingKeys, config: &PortConfig) -> Result<(), AnyError> {
    PortSecurity::new(keys, config)?;
    hulse_config::first_listener(keys)?;
    hulse_config::check_auto_scale(keys)?;
    Ok(())
}

/// HTTP and WebSockets get one thread for this many shards.
const SHARDS_PER_WEB_THREAD: usize = 4;

/// The new thread ends with the process, because the shutdown waits for tasks that requests have started on it.
fn start_web_thread() -> std::io::Result<Handle> {
    let thread = runtime::Thread::start_with_pool("http", TaskKind::Critical("HTTP thread"), 4, std::future::pending)?;
    Ok(thread.handle().clone())
}

impl Frontend {
    /// Starts the broker and its listeners. `on_initialized` is called once the cluster's initial metadata exists and
    /// before any client is served. `more_samples` provides the storage metrics for `/metrics`.
    pub(crate) async fn open(
        ports: Ports,
        deployment: Deployment,
        keys: &ServingKeys,
        budget: &Budget,
        storage: Context,
        on_initialized: impl FnOnce(),
        more_samples: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<Frontend, AnyError> {
        features::check_data(&*storage.metadata).await?;
        if let Some(root) = &deployment.data_dir {
            crate::restored::take_mark(root, &*storage.metadata).await?;
        }
        let Deployment { ref host, is_standalone, transactions, .. } = deployment;
        let (offloading, load_balancer) = (deployment.offloading.clone(), deployment.load_balancer.clone());
        let (offload, has_topic_metrics) = (offloading.defaults.clone(), keys.expose_topic_level_metrics);
        let addresses = keys.bind_addresses.0.iter().map(|port| port.address.ip()).chain([ports.address]);
        let exposed = ports.protocols.addresses().chain(addresses).filter(|address| !address.is_loopback()).last();
        let (is_loopback, unauthenticated_address) =
            (exposed.is_none(), exposed.filter(|_| ports.authentication.is_none()));
        let url = |scheme: &str, listener: Option<&BoundPort>| {
            let port = listener.map(BoundPort::local_addr).transpose()?.map(|address| address.port());
            Ok::<_, std::io::Error>(port.map(|port| format!("{scheme}://{host}:{port}")))
        };
        let [plaintext_port, tls_port] = ports.protocols.broker_ports();
        let plaintext_url = url("pulsar", plaintext_port)?;
        let tls_url = url("pulsar+ssl", tls_port)?;
        let http_url = url("http", ports.web.as_ref())?;
        let https_url = url("https", ports.web_tls.as_ref().map(|(listener, _)| listener))?;
        let own_web = http_url.as_ref().or(https_url.as_ref()).and_then(|url| url.split_once("://"));
        let Listener { broker_service_url, broker_service_url_tls, broker_http_url, broker_https_url } =
            hulse_config::first_listener(keys)?.cloned().unwrap_or_default();
        let (cluster, broker_id) =
            (deployment.cluster.clone(), own_web.map_or_else(|| host.clone(), |(_, own)| own.to_owned()));
        let monitor = deployment.monitor.clone().unwrap_or_else(|| monitoring::start(&broker_id));
        let export = tracer::start_for_broker(
            &deployment.tracing,
            &broker_id,
            deployment.own_bookie.as_ref(),
            &*storage.metadata,
        )
        .await?;
        let service_url_tls = broker_service_url_tls.or(tls_url);
        // Without a plaintext port, the TLS address is used for everything.
        let service_url = broker_service_url.or(plaintext_url).or_else(|| service_url_tls.clone()).unwrap_or_default();
        let web_service_url_tls = broker_https_url.or(https_url);
        let web_service_url = broker_http_url.or(http_url).or_else(|| web_service_url_tls.clone()).unwrap_or_default();
        let budget = *budget;
        // The broker protects this state also if its own worker or Kafka listener is off.
        let value_of = |key: &str| {
            let mut all = deployment.runtime.iter().chain(deployment.functions.runtime());
            all.find(|(name, _)| *name == key).map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let kafka_metadata_tenant = value_of("kafkaMetadataTenant");
        let function_metadata_topic =
            format!("persistent://{}/{}", value_of("pulsarFunctionsNamespace"), value_of("functionMetadataTopicName"));
        let configure = move |keys: &ServingKeys, load_balancer: Option<&LoadBalancerKeys>| BrokerConfig {
            load_balancing: load_balancer.map(LoadBalancerKeys::settings).unwrap_or_default(),
            cluster: cluster.clone(),
            initializes_cluster: is_standalone,
            transactions: transactions.then(|| TransactionsConfig {
                max_active: hulse_config::limit(keys.max_active_transactions).map(|limit| limit as usize),
            }),
            offload: offload.clone(),
            function_metadata_topic: function_metadata_topic.clone(),
            kafka_metadata_tenant: kafka_metadata_tenant.clone(),
            broker_id: broker_id.clone(),
            service_url: service_url.clone(),
            service_url_tls: service_url_tls.clone(),
            web_service_url: web_service_url.clone(),
            web_service_url_tls: web_service_url_tls.clone(),
            ..hulse_config::broker_config(keys, &budget)
        };
        let credentials = match &ports.authentication {
            Some((_, http)) => http.authenticator.follow(Some(&storage.metadata)).await?,
            None => JoinSet::new(),
        };
        let broker = Broker::start(configure(keys, load_balancer.as_ref()), storage.clone()).await?;
        ports.protocols.follow_deletions(&broker);
        on_initialized();
        let retention = audit::retention(keys, &ports.authentication);
        let audit_trail = AuditTrail::open(broker.config().broker_id.clone(), storage.metadata.clone(), retention);
        let audit_writer = audit::start_writer(audit_trail.clone(), storage.ledgers.clone(), is_standalone);
        let worker = deployment.functions.embedded(WorkerHost {
            broker: &broker,
            storage: &storage,
            advertised: host,
            is_loopback,
            authenticator: ports.authentication.as_ref().map(|(_, http)| &http.authenticator),
            client: &ports.between_brokers,
            ports: [plaintext_port, ports.web.as_ref()],
        });
        let worker = worker.await?;
        let web_limits =
            if worker.is_some() { deployment.functions.with_uploads(ports.web_limits) } else { ports.web_limits };
        offloading.start(broker.clone());
        broker_checks::add_to(&monitor, &broker, keys.expose_bundles_metrics);
        if let Some((_, http)) = &ports.authentication {
            monitoring::check_authentication(&monitor, http.authenticator.clone());
        }
        match &ports.authentication {
            _ if is_loopback => {}
            None => exposure::watch_port(&monitor, host, "all topics", || true),
            Some((_, http)) if http.authenticates_metrics.is_none() => {
                let broker = broker.clone();
                let is_open = move || !broker.cluster_version().allows(Feature::ClosedPorts);
                exposure::watch_port(&monitor, host, "the metrics", is_open);
            }
            Some(_) => {}
        }
        if let Some(worker) = &worker {
            functions::check_instances(&monitor, worker);
        }
        let at_start = keys.clone();
        let dynamic_keys = if is_standalone { DYNAMIC_KEYS } else { CLUSTER_DYNAMIC_KEYS.as_slice() };
        let configure = move |changes: &SettingOverrides| {
            let keys = at_start.with_changes(changes).map_err(|error| error.to_string())?;
            let load_balancer = load_balancer.as_ref().map(|keys| keys.with_changes(changes)).transpose();
            Ok(configure(&keys, load_balancer.map_err(|error| error.to_string())?.as_ref()))
        };
        broker.follow_settings(DynamicSettings { keys: dynamic_keys, configure: Box::new(configure) }).await?;
        let limits = ConnectionLimits {
            total: hulse_config::limit(keys.broker_max_connections).map(|count| count as usize),
            per_ip: hulse_config::limit(keys.broker_max_connections_per_ip).map(|count| count as usize),
            half_open: ports.max_half_open,
        };
        let network = Network::new(broker.clone(), limits);
        // The directory of a simulated disk need not exist.
        if let Some(folder) = deployment.data_dir.as_ref().filter(|folder| folder.is_dir()) {
            network.spill_to(folder.clone());
        }
        if ports.has_proxy_protocol {
            network.accept_proxy_protocol();
        }
        if !is_standalone {
            let tls = ports.between_brokers.tls.clone();
            let peers = Peers::new(
                broker.config(),
                storage.metadata.clone(),
                tls,
                broker.peer_liveness(),
                broker.symptoms().clone(),
                broker.proof().clone(),
            );
            broker.set_dial(peers.dial());
            monitoring::check_peers(&monitor, &broker.config().broker_id, peers.clone());
            broker.proof().begin_to_require();
            network.join_cluster(peers);
        }
        let (binary_authentication, http_authentication) = ports.authentication.unzip();
        let api = HttpApi::new(keys, &deployment, &broker, http_authentication, audit_trail)?;
        let origins = ports.origins.with_hosts([host.as_str()]);
        let services = Services {
            monitor: &monitor,
            network: &network,
            storage: &storage,
            serving: keys,
            host,
            authentication: binary_authentication.as_ref(),
            text_limits: ports.text_limits,
            to_brokers: &ports.between_brokers,
            origins: &origins,
            web_apis: functions::web_apis(worker.as_ref()).into(),
            local_port: Default::default(),
        };
        let protocols = ports.protocols.serve(&services).await?;
        let protocol_samples = protocols.samples_source();
        let stage = lifecycle::serve(&network, deployment.replicas.clone());
        let of_view =
            [lifecycle::give_proofs(&network), lifecycle::take_announcements(&network, deployment.view.clone())];
        let inspections =
            network.serve_inspections().into_iter().chain(stage).chain(of_view.into_iter().flatten()).collect();
        let registration = match network.peers() {
            Some(peers) => Some(peers.register().await),
            None => None,
        };
        let memory = Vec::from_iter(broker.memory_budgets().cloned());
        let publish_buffer = network.clone();
        let compatibility = storage.ledgers.compatibility().clone();
        let checks = monitor.clone();
        let samples = move || {
            let open = checks.latest().filtered(|case| has_topic_metrics || !case.labels.contains_key("topic"));
            protocol_samples()
                .into_iter()
                .chain(more_samples())
                .chain(tracer::samples())
                .chain(offloading.samples(has_topic_metrics))
                .chain(samples::client_memory(&memory))
                .chain(publish_buffer.buffer_samples())
                .chain([release::upgrade_sample(compatibility.stored())])
                .chain(open.samples())
                .chain(samples::process())
                .collect()
        };
        let (api, sockets) = api.start(&services, &deployment, &budget, &web_limits, protocols.names(), samples)?;
        let http_port = ports.web.map(|listener| (listener, None));
        let https_port = ports.web_tls.map(|(listener, tls)| (listener, Some(tls)));
        let advertised = keys.advertised_listeners.by_name.values();
        let advertised = advertised.flat_map(|listener| [&listener.broker_http_url, &listener.broker_https_url]);
        let origins = origins.with_hosts(advertised.filter_map(Option::as_deref));
        // In a cluster, a long request must hold up neither heartbeats nor the metadata session on the main thread.
        let web_thread = if is_standalone { Handle::current() } else { start_web_thread()? };
        // A server that is embedded in another program must leave no thread behind.
        let count = if deployment.stop.is_some() { broker.shards() / SHARDS_PER_WEB_THREAD } else { 1 };
        let mut threads = (1..count).map(|_| start_web_thread()).collect::<std::io::Result<Vec<_>>>()?;
        if !threads.is_empty() {
            threads.push(web_thread.clone());
        }
        let listener = |(socket, tls)| {
            let _entered = web_thread.enter();
            http_server::Listener::new(socket, tls, &origins)
                .map(|port| http_server::Listener { threads: threads.clone(), ..port })
        };
        let web_ports = http_port
            .into_iter()
            .chain(https_port)
            .chain(ports.extra_web)
            .map(listener)
            .collect::<std::io::Result<_>>()?;
        let (stop_web, web_stopped) = oneshot::channel::<()>();
        let web = runtime::spawn_on(&web_thread, TaskKind::Critical("HTTP server"), async move {
            http_api::serve(web_ports, web_limits, api, async {
                // Dropping the sender also stops the HTTP listener.
                let _ = web_stopped.await;
            })
            .await
        });
        Ok(Frontend {
            unauthenticated_address,
            broker,
            monitor,
            protocols,
            peers: network.peers().cloned(),
            registration,
            inspections,
            more_ports: keys
                .bind_addresses
                .0
                .iter()
                .map(|port| format!("  listener  {} ({})", port.address, port.listener))
                .collect(),
            web,
            stop_web,
            export,
            audit_writer,
            sockets,
            worker,
            _credentials: credentials,
        })
    }

    /// Prints the ready message with the service URLs. `more` is one additional line about the process's storage or
    /// cluster.
    pub(crate) fn announce(&self, more: &str) {
        let config = self.broker.config();
        let (url, web) = (&config.service_url, &config.web_service_url);
        let secured = config.service_url_tls.as_ref().filter(|secured| *secured != url);
        let secured = secured.map_or_else(String::new, |secured| format!("\n            {secured}"));
        print_line(&process::ready_line());
        print_line(&format!("  clients   {url}{secured}\n  REST      {web}"));
        if let Some(secured) = config.web_service_url_tls.as_ref().filter(|secured| *secured != web) {
            print_line(&format!("            {secured}"));
        }
        print_line(&format!("  console   {web}/console/\n  {more}"));
        for line in &self.more_ports {
            print_line(line);
        }
        self.protocols.announce();
        if let Some(line) = release::reminder(self.broker.stored_cluster_version()) {
            print_line(&format!("  version   {line}"));
        }
        if let Err(copy) = self.broker.copy_status().check() {
            print_line(&format!("  COPY      {copy}"));
        }
        if let Some(address) = self.unauthenticated_address {
            print_line(&format!("  WARNING   {address} is OPEN: {UNAUTHENTICATED_WARNING}"));
            if self.worker.is_some() {
                print_line(functions::OPEN_TO_ALL);
            }
        }
        print_line(&format!("  try       curl {web}/admin/v2/brokers/health"));
        // Test containers and scripts wait for this line, which Pulsar prints.
        let (_, port) = config.broker_id.rsplit_once(':').unwrap_or_default();
        print_line(&format!(
            "messaging service is ready, bootstrap service port = {port}, broker url= {url}, cluster={}",
            config.cluster
        ));
    }

    /// Shuts down gracefully: clients get the outcome of their pending messages before their connections close, and
    /// then the topics are closed. The caller closes the metadata store and the bookies.
    pub(crate) async fn stop(self) {
        self.monitor.stop();
        let Frontend {
            broker, mut protocols, peers, registration, inspections, web, stop_web, sockets, worker, ..
        } = self;
        if let Some(worker) = worker {
            worker.stop().await;
        }
        let within: Duration = broker.settings().shutdown_timeout;
        let clean = tokio::time::timeout(within, async {
            if let Some(sockets) = sockets {
                sockets.close().await;
            }
            if broker.hand_over().await {
                protocols.stop_early().await;
            }
            broker.close_clients().await;
            protocols.stop().await;
            for listener in inspections {
                listener.stop().await;
            }
            if let Some(registration) = registration {
                registration.withdraw().await;
            }
            if let Some(peers) = peers {
                peers.leave_roster().await;
            }
            let _ = stop_web.send(());
            broker.shutdown().await;
        })
        .await;
        if clean.is_err() {
            warn!(?within, "graceful shutdown timed out and was cut short; no acknowledged message is lost");
        }
        web.abort();
        if let Some(writer) = self.audit_writer {
            writer.stop().await;
        }
        self.export.stop().await;
    }
}
