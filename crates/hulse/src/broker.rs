//! `hulse broker`: a broker of a cluster, which shares its metadata store and bookies with other brokers.
//!
//! The startup order is: ports, metadata store, cluster, bookies, and last the broker, which registers itself.
//! [`settings`] converts the keys into typed settings, [`stores`] connects to the metadata stores, [`view`] says what is
//! kept of them in memory, and [`bookies`] sets up the ledger client. The client-facing part is in the `frontend` module.

mod bookies;
mod outages;
mod presence;
mod settings;
mod stores;
mod view;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin::Sample;
use auto_recovery::Catalog;
use bookie_server::identity::{IdentityError, IdentitySettings, ThisMachine};
use bookkeeper_proto::{BookieId, LedgersRoot};
use broker::api::ClusterData;
use clap::Parser;
use conditions::Monitor;
use hulse_config::memory::{Budget, ByteSize};
use hulse_config::{
    BookieTls, Cluster, Host, LoadBalancerKeys, OffloadKeys, ProcessKind, ServingKeys, TracingKeys, Values,
};
use ledger::Narrowing;
use ledger::directory::LocalBookie;
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig};
use metadata::Expected;
use runtime::TaskKind;
use tokio::task::JoinHandle;
use tracing::info;

pub(crate) use self::bookies::{max_lag_bytes, peak_add_bytes};
use self::outages::ProofCollector;
pub(crate) use self::settings::ClusterSettings;
use self::stores::Stores;
use crate::capacity::etcd::{self, EtcdForecast};
use crate::exposure::{self, store::Store};
use crate::frontend::{self, BookieMetrics, Deployment, Frontend, PortConfig, Ports};
use crate::functions::FunctionsConfig;
use crate::lifecycle::Replicas;
use crate::lifecycle::arrival::{Arrival, Witness};
use crate::lifecycle::departure::Departure;
use crate::listeners;
use crate::logging::Console;
use crate::machine::{Machine, RealMachine};
use crate::monitoring;
use crate::offloading::{self, Offloading};
use crate::outbound_tls;
use crate::process::{self, AnyError, Log, MemoryLimit, ShutdownSignal};
use crate::starting_store::Starting;

/// How long a node that stops waits for the metadata store to note that.
const NOTE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Parser)]
#[command(after_help = "\
A cluster on this machine, with one bookie and ZooKeeper at its usual port:

  hulse initialize-cluster-metadata --cluster demo --metadata-store zk:localhost:2181 \\
        --web-service-url http://localhost:8080 --broker-service-url pulsar://localhost:6650
  hulse bookie --set metadataServiceUri=metadata-store:zk:localhost:2181 --set advertisedAddress=localhost --set allowLoopback=true
  hulse broker --set clusterName=demo --set metadataStoreUrl=zk:localhost:2181 --set bindAddress=127.0.0.1 \\
        --set managedLedgerDefaultEnsembleSize=1 --set managedLedgerDefaultWriteQuorum=1 --set managedLedgerDefaultAckQuorum=1

More brokers join with the same settings, on other ports or machines. They spread the topics among themselves by load,
and take over those of a broker that fails. For a complete service in one process, use `hulse standalone`.")]
pub(crate) struct Args {
    /// Configuration file in the format of broker.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, visible_alias = "broker-conf", value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    protocols: listeners::ProtocolSwitches,
    /// Configuration of the functions worker (functionsWorkerEnabled), in the format of functions_worker.yml
    #[arg(long, value_name = "FILE")]
    functions_worker_conf: Option<PathBuf>,
    #[command(flatten)]
    limit: MemoryLimit,
    #[command(flatten)]
    log: Log,
}

/// The parsed keys of a broker.
pub(crate) struct Config {
    pub(crate) serving: ServingKeys,
    pub(crate) keys: Cluster,
    port_config: PortConfig,
    bookie_tls: BookieTls,
    offload_keys: OffloadKeys,
    load_balancer: LoadBalancerKeys,
    functions: FunctionsConfig,
    tracing: TracingKeys,
}

/// What the broker of a node has in addition.
pub(crate) struct InNode {
    pub(crate) cluster: String,
    pub(crate) bookie: LocalBookie,
    pub(crate) data_dir: std::path::PathBuf,
    pub(crate) replicas: Replicas,
    pub(crate) narrowing: Narrowing,
    /// Whether a clean stop tells auto-recovery to expect this node back.
    pub(crate) announces_restarts: bool,
    /// One more line of the ready message.
    pub(crate) banner: String,
    /// The upkeep of the bookie's store.
    pub(crate) etcd: Arc<EtcdForecast>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) bookie_metrics: BookieMetrics,
    pub(crate) bookie_settings: Vec<(&'static str, String)>,
    pub(crate) samples: Arc<dyn Fn() -> Vec<Sample> + Send + Sync>,
    /// Gets the broker when it has started.
    pub(crate) started: tokio::sync::watch::Sender<Option<broker::api::Broker>>,
}

impl Config {
    pub(crate) fn parse(values: &Values, functions: FunctionsConfig) -> Result<Config, AnyError> {
        Ok(Config {
            serving: ServingKeys::parse(values)?,
            keys: Cluster::parse(values)?,
            port_config: PortConfig::parse(values)?,
            bookie_tls: BookieTls::parse(values)?,
            offload_keys: OffloadKeys::parse(values)?,
            load_balancer: LoadBalancerKeys::parse(values)?,
            functions,
            tracing: TracingKeys::parse(values)?,
        })
    }

    /// Returns each key with its effective value. Secrets are hidden.
    pub(crate) fn runtime(&self) -> Vec<(&'static str, String)> {
        let Config { serving, keys, port_config, bookie_tls, offload_keys, load_balancer, .. } = self;
        [
            &serving.runtime[..],
            &port_config.runtime(),
            &bookie_tls.runtime,
            &offload_keys.runtime,
            &load_balancer.runtime,
            &keys.runtime,
        ]
        .concat()
    }

    /// Runs the checks with which [`serve`] begins, and releases the ports again.
    pub(crate) fn try_ports(&self) -> Result<(), AnyError> {
        outbound_tls::to_bookies(&self.bookie_tls)?;
        offloading::config(&self.offload_keys)?;
        Ports::bind(self.keys.bind_address.0, &self.serving, &self.port_config)?;
        Ok(())
    }

    /// Returns the URLs of a cluster that is reached through this broker.
    pub(crate) fn urls(&self, host: &str) -> ClusterData {
        let (ports, serving) = (&self.port_config.common, &self.serving);
        let url = |scheme: &str, port: Option<u16>| port.map(|port| format!("{scheme}://{host}:{port}"));
        ClusterData {
            service_url: url("http", ports.has_plaintext_web_port.then_some(serving.web_service_port)),
            service_url_tls: url("https", ports.limits.web_service_port_tls.0),
            broker_service_url: url("pulsar", ports.has_plaintext_port.then_some(serving.broker_service_port)),
            broker_service_url_tls: url("pulsar+ssl", ports.tls.broker_service_port_tls.0),
            ..ClusterData::default()
        }
    }
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let serve = configure(&args, &RealMachine)?;
    args.limit.fit_allocators();
    args.log.start_with(Console::Served);
    process::start_and_serve(serve)
}

/// Reads the configuration, and returns the function that runs the broker.
pub(crate) fn configure(
    args: &Args,
    machine: &dyn Machine,
) -> Result<impl AsyncFnOnce(ShutdownSignal) -> Result<(), AnyError>, AnyError> {
    let mut values = args.protocols.read(ProcessKind::Broker, args.conf.as_deref(), &args.sets)?;
    let functions =
        FunctionsConfig::read(&mut values, args.functions_worker_conf.as_deref(), args.conf.as_deref(), None)?;
    let config = Config::parse(&values, functions)?;
    if machine.has_neighbours() {
        // A missing cluster is the more useful error.
        ClusterSettings::from_keys(&config.keys)?;
        exposure::check(&values)?;
    }
    Ok(async move |shutdown| {
        values.warn_about_unused_keys();
        serve(&config, (args.limit.budget(machine), args.limit.size(machine)), None, machine, shutdown).await
    })
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &Values) -> Result<(), AnyError> {
    ClusterSettings::from_keys(&Cluster::parse(values)?)?;
    outbound_tls::to_bookies(&BookieTls::parse(values)?)?;
    offloading::config(&OffloadKeys::parse(values)?)?;
    frontend::check(&ServingKeys::parse(values)?, &PortConfig::parse(values)?)
}

/// Returns the metadata stores that a configuration names.
pub(crate) fn stores(values: &Values) -> Result<Vec<Store>, AnyError> {
    let keys = Cluster::parse(values)?;
    Ok(stores::configured(&ClusterSettings::from_keys(&keys)?, &keys))
}

pub(crate) async fn serve(
    config: &Config,
    (budget, memory_limit): (Budget, ByteSize),
    node: Option<InNode>,
    machine: &dyn Machine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let Config { serving, keys, port_config, bookie_tls, offload_keys, load_balancer, functions, tracing } = config;
    let node = node.as_ref();
    let cluster_settings = ClusterSettings::named(node.map_or(&keys.cluster_name, |node| &node.cluster), keys)?;
    let tls_to_bookies = outbound_tls::to_bookies(bookie_tls)?;
    let (offloading, budget) = Offloading::new(offload_keys, budget, machine)?;
    let host = advertised_host(&keys.advertised_address, keys.bind_address.0)?;
    let is_secured = port_config.common.authentication.keys.is_enabled;
    let judges_stores = is_secured && !exposure::is_loopback(&host);
    crate::ipv6::listen_if_needed_for(&host);
    let ports = Ports::bind(keys.bind_address.0, serving, port_config)?;
    let starting = Starting::default();
    let access = crate::metadata_command::Access { cluster: keys, serving, bookie_tls, offload: offload_keys };
    let stores =
        Stores::connect(&cluster_settings, access, machine, &starting, node.is_some(), budget.metadata_view).await?;
    cluster_version::stored(&*stores.all).await?;
    stores.check_cluster(&cluster_settings).await?;

    let bookies = bookies::connect(&stores, &cluster_settings, &host, config, node, tls_to_bookies, &budget).await?;
    let cache = CacheBudget::new(budget.entry_cache as u64).with_read_budget(budget.read_cache as u64);
    let explicit_lac_interval = match keys.explicit_lac_interval_ms {
        0 => None,
        interval_ms => Some(Duration::from_millis(u64::from(interval_ms))),
    };
    let context = Context {
        metadata: stores.all.clone(),
        ledgers: Arc::clone(&bookies.ledgers),
        digest: keys.digest_type.0,
        config: Arc::new(ManagedLedgerConfig {
            explicit_lac_interval,
            repeats_cursor_state: keys.cursors_for_java_brokers,
            ..hulse_config::managed_ledger_config(serving)
        }),
        cache: Arc::new(cache.without_blocks()),
        tiered: offloading.storage(),
    };
    let mut deployment = Deployment {
        cluster: cluster_settings.cluster.clone(),
        host,
        is_standalone: false,
        stop: Some(process::ask_to_stop),
        load_balancer: Some(load_balancer.clone()),
        web_sockets: keys.web_sockets,
        is_console_open: keys.console_open_to_everyone,
        transactions: keys.transactions,
        offloading,
        tracing: tracing.clone(),
        functions: functions.clone(),
        metadata_url: cluster_settings.metadata.to_string(),
        configuration_url: cluster_settings.configuration.to_string(),
        bookies: Vec::new(),
        own_bookie: node.map(|node| node.bookie.id.0.clone()),
        data_dir: node.map(|node| node.data_dir.clone()),
        replicas: node.map(|node| node.replicas.clone()),
        view: Some(stores.view.clone()),
        monitor: node.map(|node| node.monitor.clone()),
        bookie_settings: node.map(|node| node.bookie_settings.clone()).unwrap_or_default(),
        bookie_metrics: node.map(|node| node.bookie_metrics.clone()),
        runtime: config.runtime(),
    };
    if let Some((_, name)) = deployment.runtime.iter_mut().find(|(key, _)| *key == "clusterName") {
        name.clone_from(&cluster_settings.cluster);
    }
    let of_node = node.map(|node| node.samples.clone());
    let forecasts = Vec::from_iter(stores.forecasts.iter().chain(node.map(|node| &node.etcd)).cloned());
    let view = stores.view.clone();
    let samples = move || {
        let of_view = Sample::gauge("hulse_metadata_view_bytes", view.bytes() as u64);
        of_node.iter().flat_map(|samples| samples()).chain(etcd::samples(&forecasts)).chain([of_view]).collect()
    };
    let running = Frontend::open(ports, deployment, serving, &budget, context, || {}, samples).await?;
    let collector = ProofCollector {
        broker: running.broker.clone(),
        store: stores.view.clone(),
        peers: running.peers.clone().expect("a broker of a cluster has peers"),
        ledgers: bookies.ledgers.clone(),
    };
    let announcing = view::announce_changes(stores.view.clone(), collector.peers.clone());
    let proofs = runtime::spawn(TaskKind::Critical("proofs that the metadata is current"), async move {
        tokio::join!(collector.run(), Box::pin(announcing));
    });
    monitoring::check_store(&running.monitor, &*stores.all);
    monitoring::check_store(&running.monitor, &*stores.bookkeeper);
    monitoring::check_way_to_bookies(&running.monitor, &running.broker.config().broker_id, &bookies.ledgers);
    stores.forecasts.iter().for_each(|etcd| etcd.add_check_to(&running.monitor));
    if judges_stores {
        stores::configured(&cluster_settings, keys).into_iter().for_each(|store| store.add_check_to(&running.monitor));
    }
    let closing = is_secured.then(|| {
        let closing = crate::bookie::close_all_ports(stores.all.clone(), stores.bookkeeper.clone());
        runtime::spawn(TaskKind::Critical("closing the ports of the bookies"), closing)
    });
    if let Some(node) = node {
        let (path, id) = (format!("{}/{}", broker::NODE_BROKERS, node.bookie.id), &running.broker.config().broker_id);
        if let Err(error) = stores.bookkeeper.put(&path, id.clone().into(), Expected::Any).await {
            info!(%error, "cannot record this node's broker; topics will not prefer it for having their data");
        }
        node.started.send_replace(Some(running.broker.clone()));
    }
    drop(starting);
    let arrivals = start_lifecycle(&running, &stores, &bookies, node.map(|node| &node.bookie.id));
    let heartbeats = running.peers.as_ref().filter(|_| keys.fast_failover).map(peers::Peers::dial_heartbeats);
    let failover = heartbeats.map(|heartbeats| running.broker.enable_fast_failover(heartbeats));
    let failover = failover.map(|watching| runtime::spawn(TaskKind::Critical("fast failover"), watching));
    let (memory_limit, probe) = (memory_limit.0, machine.usage_probe());
    let load_manager = runtime::spawn(
        TaskKind::Critical("load manager"),
        running.broker.clone().manage_load(move || probe(memory_limit)),
    );
    if machine.has_output() {
        let of_node = node.map_or_else(String::new, |node| format!("\n  {}", node.banner));
        running.announce(&format!("cluster   {} at {}{of_node}", cluster_settings.cluster, cluster_settings.metadata));
    }

    let outages = outages::apply_policy(keys.session_expired_policy, stores.all.session(), &running.broker);
    // Each branch shuts the process down, so nothing is lost when the others are dropped.
    let result = runtime::select! {
        result = shutdown.wait_unless(stores.checked.until_older()) => result,
        expired = outages => Err(expired.into()),
        too_new = cluster_version::until_unsupported(&*stores.all) => Err(too_new.into()),
    };
    if let Some(node) = node.filter(|node| node.announces_restarts && result.is_ok()) {
        let path = format!("{}/{}", auto_recovery::RESTARTING, node.bookie.id);
        // Without the note, the others copy this node's ledgers at once.
        let _ = tokio::time::timeout(NOTE_TIMEOUT, stores.bookkeeper.put(&path, "".into(), Expected::Any)).await;
    }
    running.stop().await;
    proofs.abort();
    arrivals.abort();
    load_manager.abort();
    failover.inspect(|task| task.abort());
    closing.inspect(|task| task.abort());
    stores.close().await;
    bookies.close();
    if node.is_none() {
        info!("server stopped");
    }
    result
}

/// Gives the broker its check for a stop. The returned task ends its start, and confirms those of other servers.
fn start_lifecycle(
    running: &Frontend,
    stores: &Stores,
    bookies: &bookies::Bookies,
    bookie: Option<&BookieId>,
) -> JoinHandle<()> {
    let broker = running.broker.clone();
    let id = broker.config().broker_id.clone();
    let peers = running.peers.clone().expect("a broker of a cluster has peers");
    let store = stores.all.clone();
    let ledgers = bookies.ledgers.clone();
    let departure = Departure {
        broker: id.clone(),
        store: store.clone(),
        peers: peers.clone(),
        bookie: bookie.cloned(),
        catalog: Catalog { store: stores.bookkeeper.clone(), root: LedgersRoot::default() },
        ack_quorum: ledgers.quorums().ack(),
    };
    broker.lifecycle().set_stop_check(departure.into_check());
    let arrival = Arrival { broker: Some(id.clone()), bookie: bookie.map(|id| id.0.clone()) };
    let witness = Witness { id, store: store.clone(), peers, bookies: bookies.directory.clone() };
    let arriving = async move {
        ledgers.until_bookies_answer().await;
        broker.lifecycle().note_awaited("the other brokers to reach it");
        arrival.until_confirmed(&*store).await;
        broker.begin_serving().await;
    };
    runtime::spawn(TaskKind::Critical("starts of servers"), async move {
        tokio::join!(Box::pin(arriving), witness.run());
    })
}

/// Returns the host that is advertised to clients and other brokers.
pub(crate) fn advertised_host(configured: &Host, bind: IpAddr) -> Result<String, IdentityError> {
    if let Some(host) = configured.before_port() {
        return Ok(host);
    }
    match bind {
        ip if ip.is_unspecified() => {}
        IpAddr::V6(ip) => return Ok(format!("[{ip}]")),
        IpAddr::V4(ip) => return Ok(ip.to_string()),
    }
    let of_machine = |use_host_name| {
        let settings = IdentitySettings { use_host_name, allow_loopback: true, ..IdentitySettings::default() };
        settings.identity(&ThisMachine, 0).map(|identity| identity.host)
    };
    // If the machine's address has no host name, the address itself is used.
    of_machine(true)
        .or_else(|_| of_machine(false))
        .map(|host| if host.contains(':') { format!("[{host}]") } else { host })
}
