//! `hulse broker`: a broker of a cluster, which shares its metadata store and bookies with other brokers.
//!
//! The startup order is: ports, metadata store, cluster, bookies, and last the broker, which registers itself.
//! [`settings`] converts the keys into typed settings, [`stores`] connects to the metadata stores, and [`bookies`] sets
//! up the ledger client. The client-facing part is in the `frontend` module.

mod bookies;
mod outages;
mod settings;
mod stores;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bookie_server::identity::{IdentityError, IdentitySettings, ThisMachine};
use clap::Parser;
use hulse_config::{
    BookieTls, Cluster, Host, LoadBalancerKeys, OffloadKeys, ProcessKind, ServingKeys, TracingKeys, Values,
};
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig};
use runtime::TaskKind;
use tracing::info;

use self::settings::ClusterSettings;
use self::stores::Stores;
use crate::frontend::{self, Deployment, Frontend, PortConfig, Ports};
use crate::functions::FunctionsConfig;
use crate::listeners;
use crate::logging::Console;
use crate::machine::{Machine, RealMachine};
use crate::offloading::{self, Offloading};
use crate::outbound_tls;
use crate::process::{self, AnyError, Log, MemoryLimit, ShutdownSignal};
use crate::starting_store::Starting;

#[derive(Debug, Parser)]
#[command(after_help = "\
A cluster on this machine, with one bookie and ZooKeeper at its usual port:

  hulse initialize-cluster-metadata --cluster demo --metadata-store zk:localhost:2181 \\
        --web-service-url http://localhost:8080 --broker-service-url pulsar://localhost:6650
  hulse bookie --set metadataServiceUri=metadata-store:zk:localhost:2181 --set advertisedAddress=localhost --set allowLoopback=true
  hulse broker --set clusterName=demo --set metadataStoreUrl=zk:localhost:2181 --set advertisedAddress=localhost \\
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

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let serve = configure(&args, &RealMachine)?;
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
    let (serving, keys, port_config) =
        (ServingKeys::parse(&values)?, Cluster::parse(&values)?, PortConfig::parse(&values)?);
    let bookie_tls = BookieTls::parse(&values)?;
    let feature_keys =
        (OffloadKeys::parse(&values)?, LoadBalancerKeys::parse(&values)?, functions, TracingKeys::parse(&values)?);
    Ok(async move |shutdown| {
        values.warn_about_unused_keys();
        serve(args, &serving, &keys, (&port_config, &bookie_tls), &feature_keys, machine, shutdown).await
    })
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &Values) -> Result<(), AnyError> {
    ClusterSettings::from_keys(&Cluster::parse(values)?)?;
    outbound_tls::to_bookies(&BookieTls::parse(values)?)?;
    offloading::config(&OffloadKeys::parse(values)?)?;
    frontend::check(&ServingKeys::parse(values)?, &PortConfig::parse(values)?)
}

async fn serve(
    args: &Args,
    serving: &ServingKeys,
    keys: &Cluster,
    (port_config, bookie_tls): (&PortConfig, &BookieTls),
    (offload_keys, load_balancer, functions, tracing): &(OffloadKeys, LoadBalancerKeys, FunctionsConfig, TracingKeys),
    machine: &dyn Machine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let cluster_settings = ClusterSettings::from_keys(keys)?;
    let tls_to_bookies = outbound_tls::to_bookies(bookie_tls)?;
    let (offloading, budget) = Offloading::new(offload_keys, args.limit.budget(machine), machine)?;
    let ports = Ports::bind(keys.bind_address.0, serving, port_config)?;
    let host = advertised_host(&keys.advertised_address, ports.address)?;
    let starting = Starting::default();
    let stores = Stores::connect(&cluster_settings, keys, machine, &starting).await?;
    stores.check_cluster(&cluster_settings).await?;

    let bookies = bookies::connect(&stores, &cluster_settings, &host, serving, keys, tls_to_bookies, &budget).await?;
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
        tiered: Some(offloading.storage()),
    };
    let deployment = Deployment {
        cluster: cluster_settings.cluster.clone(),
        host,
        is_standalone: false,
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
        runtime: [
            &serving.runtime[..],
            &port_config.runtime(),
            &bookie_tls.runtime,
            &offload_keys.runtime,
            &load_balancer.runtime,
            &keys.runtime,
        ]
        .concat(),
    };
    let running = Frontend::open(ports, deployment, serving, &budget, context, || {}, Vec::new).await?;
    drop(starting);
    let failover = keys.fast_failover.then(|| running.broker.enable_fast_failover());
    let failover = failover.map(|watching| runtime::spawn(TaskKind::Critical("fast failover"), watching));
    let (memory_limit, probe) = (args.limit.size().0, machine.usage_probe());
    let load_manager = runtime::spawn(
        TaskKind::Critical("load manager"),
        running.broker.clone().manage_load(move || probe(memory_limit)),
    );
    if machine.has_output() {
        running.announce(&format!("cluster   {} at {}", cluster_settings.cluster, cluster_settings.metadata));
    }

    let (session, peers) = (stores.all.session(), running.peers.as_ref());
    let outages = outages::follow(keys.session_expired_policy, session, &running.broker, peers, &bookies.ledgers);
    // Either branch shuts the process down, so nothing is lost when the other one is dropped.
    let result = runtime::select! {
        result = shutdown.wait_unless(stores.checked.until_older()) => result,
        expired = outages => Err(expired.into()),
    };
    running.stop().await;
    load_manager.abort();
    failover.inspect(|task| task.abort());
    stores.close().await;
    bookies.close();
    info!("server stopped");
    result
}

/// Returns the host that is advertised to clients and other brokers.
fn advertised_host(configured: &Host, bind: IpAddr) -> Result<String, IdentityError> {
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
    of_machine(true).or_else(|_| of_machine(false))
}
