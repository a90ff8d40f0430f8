//! `hulse bookie`: one storage node of a cluster.
//!
//! The startup order is: address, metadata store, cluster, directories and their cookies (the records that tie a
//! directory to this bookie), log, port. Registration comes last, so that clients only learn of a bookie that is
//! serving. [`settings`] converts the keys into typed settings,
//! [`folders`] locks the directories, [`web`] serves the HTTP ports, and [`peers`] connects to other bookies for the
//! admin API. [`moving`] keeps the identity of a node that has moved, [`admission`] decides who may use the port, and
//! [`doubts`] keeps a bookie that may have lost entries from being believed.

mod admission;
mod doubts;
mod folders;
mod moving;
mod peers;
mod self_repair;
mod settings;
mod web;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use auto_recovery::Stats;
use bookie::{DiskUseConfig, Storage, StorageConfig};
use bookie_server::cluster::{self, Cluster};
use bookie_server::continuity::{CheckedStore, Mark, Vacancy};
use bookie_server::cookies;
use bookie_server::garbage::{Collector, GarbageConfig, GarbageTask, Intervals};
use bookie_server::health::{Health, HealthConfig, State};
use bookie_server::http::{self, BookieHttpContext, Family, Lifecycle};
use bookie_server::identity::{Identity, ThisMachine};
use bookie_server::registration::{Registrar, RegistrationConfig};
use bookie_server::wire::{Server, WireConfig, WireStats};
use bookkeeper_proto::identity::{Greeting, PLUGIN};
use bookkeeper_proto::service_info::{BOOKIE_RPC, Endpoint};
use bookkeeper_proto::{BookieId, Cookie, ServiceInfo};
use clap::Parser;
use cluster_version::Feature;
use conditions::{Monitor, list};
use hulse_config::{Bookie as Keys, IgnoredKey, ProcessKind, TracingKeys, Values};
use ledger::directory::RemoteBookies;
use ledger::remote::RemoteConfig;
use metadata::{Address, Expected, MetadataStore};
use runtime::net::ReservedPort;
use runtime::random;
use telemetry::Page;
use thiserror::Error;
use tracing::{info, warn};

pub(crate) use self::admission::{Admission, close_all_ports};
use self::folders::{Folders, Tiers};
pub(crate) use self::folders::{cookie, has_cookie};
pub(crate) use self::settings::{Budget, ClusterSettings, remote_config};
pub(crate) use self::web::{HttpPorts, process_metrics};
use crate::capacity::etcd::EtcdForecast;
use crate::capacity::{self, DiskForecast};
use crate::lifecycle::arrival::Arrival;
use crate::machine::{Machine, RealMachine};
use crate::process::{self, AnyError, Log, MemoryLimit, ShutdownSignal};
use crate::recovery_daemon::BookieDecommissioner;
use crate::starting_store::Starting;
use crate::{listeners, monitoring, recovery_daemon, recovery_report, samples, tracer};

#[derive(Debug, Parser)]
#[command(
    after_help = "To try a single bookie:  hulse bookie --set metadataServiceUri=metadata-store:memory:local --set advertisedAddress=127.0.0.1 \
                  --set allowLoopback=true"
)]
pub(crate) struct Args {
    /// Configuration file in the format of bookkeeper.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    limit: MemoryLimit,
    #[command(flatten)]
    repairs: Repairs,
    #[command(flatten)]
    log: Log,
}

// The options for a start after a loss. A doc comment would replace the description of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Repairs {
    /// Start even if entries in the log are missing or corrupt; entries that cannot be found are then reported as
    /// nonexistent
    #[arg(long)]
    accept_log_loss: bool,
    /// Start even if journal directories have lost their cookie, as after a disk failure; requests for ledgers that may
    /// have been there fail with "unknown state", and all other ledgers are served
    #[arg(long)]
    without_lost_folders: bool,
    /// Give up lost journal directories after other bookies have taken over this bookie's ledgers; their entries are
    /// then reported as nonexistent
    #[arg(long)]
    accept_lost_folders: bool,
    /// Continue with a metadata store that was restored from a snapshot; the first broker then recovers what was
    /// written since, and no ledger id is used again
    #[arg(long)]
    accept_older_store: bool,
    /// Serve the stored entries read-only, without contacting the metadata store, so that `hulse metadata restore` can
    /// see them
    #[arg(long, conflicts_with = "accept_older_store")]
    pub(crate) without_metadata: bool,
}

/// What a bookie starts from.
pub(crate) struct Setup<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) repairs: &'a Repairs,
    pub(crate) budget: Budget,
    /// `None` on a node, whose broker starts the tracer.
    pub(crate) tracing: Option<&'a TracingKeys>,
    pub(crate) node: Option<InNode>,
}

/// What the bookie of a node takes from the broker's settings.
#[derive(Clone, Copy)]
pub(crate) struct InNode {
    pub(crate) address: IpAddr,
    pub(crate) has_authentication: bool,
    /// Whether `gcWaitTime` is the node's short default, which must not hold for a long list of ledgers.
    pub(crate) paces_garbage: bool,
}

/// A bookie that is registered and serves its port.
pub(crate) struct Running {
    pub(crate) id: BookieId,
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) storage: Arc<Storage>,
    /// For single ledgers. The periodic passes have a collector of their own.
    pub(crate) collector: Collector,
    pub(crate) health: Arc<Health>,
    pub(crate) recovery_stats: Arc<Stats>,
    pub(crate) disks: Arc<DiskForecast>,
    pub(crate) etcd: Arc<EtcdForecast>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) metrics: Metrics,
}

/// Reads the metrics of a bookie and its auto-recovery for as long as they run.
#[derive(Clone)]
pub(crate) struct Metrics(Weak<dyn Fn() -> Vec<Family> + Send + Sync>);

impl Metrics {
    /// Writes the families whose names are wanted.
    pub(crate) fn write(&self, page: &mut Page, is_wanted: impl Fn(&str) -> bool) {
        let mut families = self.0.upgrade().map(|read| read()).unwrap_or_default();
        families.retain(|family| is_wanted(&family.name));
        http::write_families(page, &families);
    }
}

/// The reason why the process could not start.
#[derive(Debug, Error)]
pub(crate) enum StartError {
    #[error("cannot listen on {address} ({key}); another program may use the port: choose one with --set {key}=PORT")]
    Listen { key: &'static str, address: SocketAddr, source: std::io::Error },
}

/// The reason why the process shut itself down.
#[derive(Debug, Error)]
#[error("the bookie cannot accept writes ({reason}), and readOnlyModeEnabled=false does not allow read-only mode")]
struct ReadOnlyDisabledError {
    reason: Arc<str>,
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let serve = configure(&args, &RealMachine)?;
    args.limit.fit_allocators();
    args.log.start();
    process::start_and_serve(serve)
}

/// Reads the configuration, and returns the function that runs the bookie.
pub(crate) fn configure(
    args: &Args,
    machine: &dyn Machine,
) -> Result<impl AsyncFnOnce(ShutdownSignal) -> Result<(), AnyError>, AnyError> {
    let values = Values::read(listeners::known_keys(), ProcessKind::Bookie, args.conf.as_deref(), &args.sets)?;
    let keys = Keys::parse(&values)?;
    let tracing = TracingKeys::parse(&values)?;
    Ok(async move |shutdown: ShutdownSignal| {
        log_ignored_keys(&values);
        let setup = Setup {
            keys: &keys,
            repairs: &args.repairs,
            budget: Budget::divide(args.limit.storage_size(machine), 0),
            tracing: Some(&tracing),
            node: None,
        };
        if args.repairs.without_metadata {
            return serve_without_metadata(&setup, machine, shutdown).await;
        }
        let serving = async |_| shutdown.wait_unless(std::future::pending::<AnyError>()).await;
        serve(&setup, machine, async |_, _| Ok(()), serving).await
    })
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &Values) -> Result<(), AnyError> {
    let keys = Keys::parse(values)?;
    ClusterSettings::from_keys(&keys)?;
    // This only notes the validity of the certificates. The start reports files that cannot be loaded.
    let _ = settings::tls(&keys)?.map(|files| files.open());
    if keys.auto_recovery_daemon_enabled {
        remote_config(&keys)?;
    }
    Ok(())
}

/// Logs suspicious values and the keys that the bookie ignores, with the reasons.
pub(crate) fn log_ignored_keys(values: &Values) {
    values.suspicious_values().iter().for_each(|doubt| warn!("{doubt}"));
    let mut not_needed: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, value, classification) in values.ignored_bookie_keys() {
        match classification {
            IgnoredKey::NotNeeded(why) => not_needed.entry(why).or_default().push(key),
            IgnoredKey::Unsupported(why) => {
                warn!(key, value, why, "this configuration key asks for an unsupported feature and is ignored")
            }
            IgnoredKey::Unknown(Some(meant)) => warn!(key, "unknown configuration key; did you mean {meant}?"),
            IgnoredKey::Unknown(None) => warn!(key, "unknown configuration key"),
        }
    }
    for (why, keys) in not_needed {
        info!(keys = keys.join(", "), why, "these configuration keys have no effect in Hulse");
    }
}

/// Runs a bookie for as long as `serving` takes. `prepare` is called before the store and the directories are looked at.
pub(crate) async fn serve(
    setup: &Setup<'_>,
    machine: &dyn Machine,
    prepare: impl AsyncFnOnce(&Arc<dyn MetadataStore>, &Identity) -> Result<(), AnyError>,
    serving: impl AsyncFnOnce(Running) -> Result<(), AnyError>,
) -> Result<(), AnyError> {
    let &Setup { keys, repairs, tracing, .. } = setup;
    let cluster_settings = ClusterSettings::from_keys(keys)?;
    let remote = remote_config(keys).map_err(|error| cli_tools::chain(&error));
    if keys.auto_recovery_daemon_enabled {
        remote.as_ref().map_err(String::clone)?;
    }
    let reserved = bind(setup, &cluster_settings)?;
    let address = reserved.address;
    // Bind the ports before opening the storage, so that a port conflict fails before a lengthy log recovery.
    let web = web::HttpPorts::bind(keys)?;
    let mut identity = cluster_settings.identity.identity(&ThisMachine, address.port())?;
    let (url, options) = (cluster_settings.metadata.store.clone(), cluster_settings.connect_options.clone());
    let etcd = EtcdForecast::start(&url, &options, keys.etcd_compaction.0)?;
    let store = machine.connect_store(&url, &options).await?;
    let checking = Starting::default();
    let store = checking.wrap(store);
    cluster_version::stored(&*store).await?;
    if matches!(cluster_settings.metadata.store, Address::Memory { .. }) {
        warn!("metadata is kept in memory only; this single-bookie cluster is lost when the process exits");
        cluster::initialize(&*store, &cluster_settings.root, &random::uuid().to_string()).await?;
    }
    if setup.node.is_some() && keys.bookie_id.is_empty() {
        identity.id = moving::node_id(keys, &*store, &cluster_settings.root, &identity.id).await?;
    }
    let is_secured = setup.node.map_or(!keys.security_directory.is_empty(), |node| node.has_authentication);
    let members = cluster_settings.root.cookies();
    let is_first = is_secured && !has_cookie(keys) && store.children(&members).await?.is_empty();
    prepare(&store, &identity).await?;
    let cluster = cluster::join(&*store, &cluster_settings.root, cluster_settings.layout).await?;
    // The store may have been empty only because it was being restored.
    let is_first = is_first && store.children(&members).await?.iter().all(|member| *member == identity.id.0);
    // The first bookie has no clients yet that it could lock out.
    let closes_cluster = is_first || is_secured && cluster_version::stored(&*store).await?.allows(Feature::ClosedPorts);
    let admission = Admission::start(keys, &*store, &cluster.root, closes_cluster).await?;
    let port_key = admission.key();

    let mut folders = Folders::open(keys, machine, repairs.without_lost_folders || repairs.accept_lost_folders)?;
    let cookie = cookie(keys, &identity.id, cluster.instance_id.clone());
    let vacancy = Vacancy::check(&*store, &cluster, &identity.id, folders.fingerprint()).await?;
    if setup.node.is_some() {
        moving::follow_path(keys, &*store, &cluster.root, &cookie).await?;
    }
    let (settings, port) = (cluster_settings.identity.clone(), address.port());
    // The id of a node does not tell where it is now.
    let is_renamed = identity.id.0 != format!("{}:{port}", identity.host);
    // Another node may have the same port on another address of this machine.
    let has_own_address = setup.node.is_some() && !address.ip().is_unspecified();
    let other_ids = async move {
        if is_renamed || has_own_address {
            return Vec::new();
        }
        let asking = runtime::blocking("looking up the bookie's names", move || settings.other_ids(&ThisMachine, port));
        // An unresponsive DNS resolver must not block startup: the cookies in the directories give the same
        // information.
        let answer = tokio::time::timeout(OTHER_IDS_TIMEOUT, asking).await;
        answer.ok().and_then(Result::ok).unwrap_or_default()
    };
    let decision =
        cookies::check(&*store, &cluster.root, &cookie, other_ids, &folders.all, keys.allow_storage_expansion).await?;
    info!(bookie = %identity.id, cluster = cluster.instance_id.as_deref().unwrap_or("none"), ?decision, "cookies checked");

    let instance_id = cluster.instance_id.clone().unwrap_or_default();
    let traced = traces::Node { broker: None, bookie: Some(identity.id.to_string()), instance_id };
    let export = tracing.map(|keys| tracer::start(keys, traced));
    let tiers = folders.tiers(keys, machine)?;
    let storage = open_storage(setup, machine, &folders, tiers).await?;
    let claim = vacancy.claim(&*store, format!("{}:{port}", identity.host)).await?;
    let mut mark =
        Mark::open(cluster.clone(), identity.id.clone(), claim.generation, Arc::clone(&storage), &folders.paths())?;
    if repairs.accept_older_store {
        mark.accept_older(&*store).await?;
    }
    let checked = CheckedStore::for_bookie(store, mark, machine.reconnect(url, options)).await?;
    drop(checking);
    let starting_up = Starting::default();
    let store = starting_up.wrap(checked.clone());
    let health = Arc::new(Health::start(
        Arc::clone(&storage),
        HealthConfig {
            force_read_only: keys.force_read_only_bookie,
            read_only_mode_enabled: keys.read_only_mode_enabled,
        },
    ));
    admission::save(port_key.as_ref(), &folders.paths())?;
    let comparing = Box::pin(doubts::start(setup, &store, (&cluster, &identity.id), &storage, &remote)).await?;
    let greeting = Some(greeting(cookie, claim.generation));
    let port_key = port_key.map(OnceLock::from).unwrap_or_default();
    let wire_config = WireConfig { greeting, port_key, ..settings::wire(keys, address, &setup.budget)? };
    let has_tls = wire_config.tls.is_some();
    let wire_stats = Arc::new(WireStats::default());
    let space = machine.disk_space(folders.paths());
    let (for_server, stats) = (Arc::clone(&storage), Arc::clone(&wire_stats));
    // `Server::start` blocks until its threads are running.
    let starting =
        runtime::blocking("starting the bookie port", move || Server::start(wire_config, for_server, &stats, space));
    let server = starting.await??;
    drop(reserved);

    let registration = RegistrationConfig {
        root: cluster.root.clone(),
        bookie: identity.id.clone(),
        info: service_info(keys, &identity.host, address.port(), has_tls),
        // The metadata store expires a session up to two ticks late, and this restart may have taken only milliseconds.
        session_timeout: cluster_settings.connect_options.session_timeout + Duration::from_secs(5),
    };
    // This process has the claim, so a registration is that of a predecessor. Waiting for
    // it to expire would keep the broker away too.
    if setup.node.is_some() {
        // After a failure, the registrar waits.
        let _ = store.delete(&cluster.root.writable_bookie(&identity.id), Expected::Any).await;
    }
    let mut states = health.watch();
    let registrar = Registrar::register(checked.clone(), registration, states.borrow_and_update().mode()).await?;
    let new_collector = || collector(setup, checked.clone(), (&cluster, &identity.id), Arc::clone(&storage), &remote);
    let garbage = GarbageTask::start(new_collector(), garbage_intervals(keys));
    let collector = new_collector();
    let lifecycle = Arc::new(Lifecycle::default());
    let config = recovery_daemon::settings(keys, &identity.id, &identity.host);
    let decommissioner = BookieDecommissioner {
        store: store.clone(),
        root: cluster.root.clone(),
        worker: config.worker.clone(),
        remote: remote.clone(),
    };
    let recovery_stats = Arc::new(Stats::default());
    let recovery = match keys.auto_recovery_daemon_enabled {
        true => Some(recovery_daemon::start(&store, &cluster.root, remote.clone()?, config, &recovery_stats).await?),
        false => None,
    };
    drop(starting_up);
    let metrics_stats = recovery.is_some().then(|| recovery_stats.clone());
    let measured = Arc::downgrade(&storage);
    let spaces = move || measured.upgrade().map_or_else(Vec::new, |storage| samples::spaces_of(&storage));
    let disks = DiskForecast::start(&storage, keys.disk_usage_threshold.0, spaces);
    let (of_disks, of_etcd) = (disks.clone(), [etcd.clone()]);
    let monitor = monitoring::start(&identity.id.0);
    if is_secured {
        admission.report_open_access(&cluster_settings, &monitor, &identity.host);
    }
    recovery_daemon::check_marks(&monitor, &store, &cluster.root, &recovery_stats);
    // A node has its conditions on the broker's port.
    let checks = setup.node.is_none().then(|| monitor.clone());
    let more_metrics = move || {
        let open = checks.as_ref().map(|checks| checks.latest().samples()).unwrap_or_default();
        let own = [vec![of_disks.sample()], capacity::etcd::samples(&of_etcd), open, tracer::samples()].concat();
        let recovery = metrics_stats.iter().flat_map(|stats| recovery_daemon::families(stats));
        recovery.chain(web::families(own)).chain(web::process_metrics()).collect()
    };
    let peers = Arc::new(peers::RemotePeers { store: Arc::clone(&store), root: cluster.root.clone(), remote });
    let self_repair = self_repair::start(&storage, identity.id.clone(), peers.clone());
    let pages = BookieHttpContext {
        bookie: identity.id.clone(),
        removal: Arc::new(decommissioner),
        peers,
        store: store.clone(),
        root: cluster.root,
        storage: Arc::clone(&storage),
        health: health.clone(),
        garbage: Arc::new(garbage),
        status: registrar.watch(),
        lifecycle: Arc::clone(&lifecycle),
        wire: wire_stats,
        settings: [&keys.runtime[..], tracing.map_or(&[][..], |keys| &keys.runtime[..])].concat().into(),
        folders: folders.paths().into(),
        more_metrics: Arc::new(more_metrics),
    };
    let read_metrics: Arc<dyn Fn() -> Vec<Family> + Send + Sync> = Arc::new(http::metrics_source(pages.clone()));
    let metrics = Metrics(Arc::downgrade(&read_metrics));
    monitoring::storage::check_disks(&monitor, &identity.id.0, &storage, disks.clone(), &list::NOT_WRITABLE);
    monitoring::storage::check_bookie(&monitor, &identity.id.0, pages.wire.clone(), &pages.garbage);
    monitoring::check_store(&monitor, &*store);
    etcd.add_check_to(&monitor);
    // The broker of a node asks for both.
    let arriving = setup.node.is_none().then(|| start_arrival(store.clone(), &identity.id, lifecycle.clone()));
    let running = Running {
        id: identity.id.clone(),
        store,
        storage: storage.clone(),
        collector,
        health,
        recovery_stats,
        disks,
        etcd,
        monitor: monitor.clone(),
        metrics,
    };
    let api = http::bookie_router(pages.clone()).merge(admin::bookie_trace_routes());
    // `pages` owns the tasks of garbage collection and health, so it must outlive routers that no port serves.
    let web = web.serve(api, http::bookie_metrics(pages.clone()), &admission.access())?;
    lifecycle.is_ready.store(true, Ordering::Relaxed);

    if machine.has_output() && setup.node.is_none() {
        cli_tools::print_line(&process::ready_line());
        cli_tools::print_line(&format!("  bookie    {} at {}:{}", identity.id, identity.host, address.port()));
        cli_tools::print_line(&format!("  metadata  {}", cluster_settings.metadata));
        if let Some(address) = web.address {
            cli_tools::print_line(&format!("  admin     http://{address}/api/v1/bookie/state"));
        }
    }

    // A branch that ends shuts the process down, so nothing is lost when the others are dropped.
    let failure: Option<AnyError> = runtime::select! {
        result = serving(running) => result.err(),
        reason = track_health(&mut states, &registrar) => Some(ReadOnlyDisabledError { reason }.into()),
        older = checked.until_older() => Some(older.into()),
        too_new = cluster_version::until_unsupported(&*checked) => Some(too_new.into()),
        never = Box::pin(admission.follow(&*checked)) => match never {},
        never = Box::pin(admission.close_in_time(&server, &pages.folders)) => match never {},
    };
    lifecycle.is_stopping.store(true, Ordering::Relaxed);
    monitor.stop();
    // Stop auto-recovery first: a process that is shutting down must not copy entries.
    comparing.abort();
    arriving.inspect(|task| task.abort());
    self_repair.abort();
    if let Some(recovery) = recovery {
        recovery.stop().await;
    }
    // Unregister first so that clients move away, then finish their pending requests, then close the log.
    registrar.unregister().await;
    let stopped = runtime::blocking("stopping the bookie port", move || server.shutdown()).await;
    if stopped.is_err() {
        warn!("the bookie port did not shut down cleanly; no acknowledged entry is lost");
    }
    web.stop().await;
    if doubts::end_write_cache(&storage).await {
        checked.record_stop().await;
    }
    drop((pages, read_metrics));
    storage.close();
    if let Some(export) = export {
        export.stop().await;
    }
    info!("server stopped");
    failure.map_or(Ok(()), Err)
}

/// Keeps the bookie from counting as ready until the brokers reach it.
fn start_arrival(
    store: Arc<dyn MetadataStore>,
    id: &BookieId,
    lifecycle: Arc<Lifecycle>,
) -> tokio::task::JoinHandle<()> {
    let arrival = Arrival { broker: None, bookie: Some(id.0.clone()) };
    lifecycle.is_unreached.store(true, Ordering::Relaxed);
    runtime::spawn(runtime::TaskKind::Critical("start of the bookie"), async move {
        arrival.until_confirmed(&*store).await;
        lifecycle.is_unreached.store(false, Ordering::Relaxed);
    })
}

/// Runs only the storage and the port, so nothing is registered or collected.
pub(crate) async fn serve_without_metadata(
    setup: &Setup<'_>,
    machine: &dyn Machine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let &Setup { keys, repairs, .. } = setup;
    let reserved = bind(setup, &ClusterSettings::from_keys(keys)?)?;
    let mut folders = Folders::open(keys, machine, repairs.without_lost_folders || repairs.accept_lost_folders)?;
    // A restore would take the ledgers of a disk that is not mounted for deleted.
    if let Some(folder) = folders.all.iter().find(|folder| !folder.cookie_file().exists()) {
        return Err(format!("`{}` has no cookie: mount this bookie's disk there", folder.configured).into());
    }
    let tiers = folders.tiers(keys, machine)?;
    let storage = open_storage(setup, machine, &folders, tiers).await?;
    storage.set_read_only(true);
    let config = WireConfig {
        greeting: moving::stored_cookie(keys).map(|cookie| greeting(cookie, 0)),
        port_key: admission::saved_key(keys, &folders.paths())?.map(OnceLock::from).unwrap_or_default(),
        ..settings::wire(keys, reserved.address, &setup.budget)?
    };
    let served = Arc::clone(&storage);
    let space = machine.disk_space(folders.paths());
    let start = move || Server::start(config, served, &Arc::<WireStats>::default(), space);
    let server = runtime::blocking("starting the bookie port", start).await??;
    cli_tools::print_line(&format!("the bookie at {} is ready for `hulse metadata restore`", reserved.address));
    let signal = shutdown.wait().await;
    info!(signal, "stopping the server");
    runtime::blocking("stopping the bookie port", move || server.shutdown()).await?;
    storage.close();
    Ok(())
}

fn greeting(cookie: Cookie, generation: u64) -> Greeting {
    Greeting {
        cluster: cookie.instance_id.unwrap_or_default(),
        bookie: cookie.bookie.0,
        generation,
        challenge: Vec::new(),
    }
}

/// Keeps the registration in step with the bookie's mode (writable or read-only). Returns the reason when the bookie
/// must shut down.
async fn track_health(states: &mut tokio::sync::watch::Receiver<State>, registrar: &Registrar) -> Arc<str> {
    loop {
        match &*states.borrow_and_update() {
            State::Serving(mode) => registrar.set_mode(*mode),
            State::MustShutDown { reason } => return Arc::clone(reason),
        }
        if states.changed().await.is_err() {
            // The storage is only dropped when the process is exiting anyway.
            std::future::pending::<()>().await;
        }
    }
}

fn collector(
    &Setup { keys, node, .. }: &Setup<'_>,
    store: Arc<dyn MetadataStore>,
    (cluster, bookie): (&Cluster, &BookieId),
    storage: Arc<Storage>,
    remote: &Result<RemoteConfig, String>,
) -> Collector {
    let config = GarbageConfig {
        passes: 2,
        max_share: keys.gc_max_share_of_ledgers_at_once.0,
        always_allowed: 100,
        reads_per_second: keys.gc_metadata_op_rate_limit.0,
    };
    let mut collector = Collector::new(store.clone(), cluster.clone(), bookie.clone(), storage, config);
    if let Ok(remote) = remote {
        let bookies =
            RemoteBookies::new(store, cluster.root.clone(), remote.clone(), tokio::runtime::Handle::current());
        collector = collector.asking(Arc::new(peers::RemoteHolders(bookies)));
    }
    collector.trusting_empty_listings().paced(node.is_some_and(|node| node.paces_garbage))
}

fn garbage_intervals(keys: &Keys) -> Intervals {
    Intervals {
        deleted_ledgers: keys.gc_wait_time.0.map(Duration::from_millis),
        over_replicated: keys.gc_overreplicated_ledger_wait_time.0.map(Duration::from_millis),
    }
}

/// How long a new bookie waits for DNS to resolve its other possible ids.
const OTHER_IDS_TIMEOUT: Duration = Duration::from_secs(1);

/// Binds the port without listening on it. Until the bookie serves, connections are refused, so clients try another
/// bookie at once.
fn bind(setup: &Setup<'_>, cluster_settings: &ClusterSettings) -> Result<ReservedPort, AnyError> {
    // Other systems do not let the listening socket take over the address.
    if !platform::is_linux() {
        return Err("the bookie of a cluster needs Linux; on this system, use `hulse standalone`".into());
    }
    crate::ipv6::listen_if_needed_for(&setup.keys.advertised_address);
    let listening = cluster_settings.identity.listening_address(&ThisMachine)?.or(setup.node.map(|node| node.address));
    let address = SocketAddr::new(listening.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into()), setup.keys.bookie_port);
    Ok(ReservedPort::bind(address).map_err(|source| StartError::Listen { key: "bookiePort", address, source })?)
}

async fn open_storage(
    Setup { keys, repairs, budget, .. }: &Setup<'_>,
    machine: &dyn Machine,
    folders: &Folders,
    tiers: Tiers,
) -> Result<Arc<Storage>, AnyError> {
    let log = bookie::BookieConfig {
        recent_bytes: budget.recent,
        index_cache_bytes: budget.indexes / 2,
        summary_bytes: budget.indexes / 2,
        read_ahead_bytes: budget.read_ahead,
        // Queued adds are slices of received requests, so the wire server's budget applies back-pressure before this
        // limit does. All of them may wait for one disk.
        queue_bytes: folders.logs.len() * (budget.adds + keys.netty_max_frame_size_bytes.0 as usize),
        max_commit_bytes: budget.commit,
        allow_inline_commits: keys.commit_on_io_threads,
        prefill: keys.prefill_segments,
        max_group_wait: Duration::from_micros((keys.max_group_wait_ms * 1e3) as u64),
        accept_corruption: repairs.accept_log_loss,
        revives_ledgers: true,
        compaction: settings::compaction(keys, budget, tiers.on_separate_disks),
        on_commit: Some(tracer::on_commit),
        ..machine.log_config()
    };
    let disk_use = DiskUseConfig {
        threshold: keys.disk_usage_threshold.0,
        warn_threshold: keys.disk_usage_warn_threshold.0.min(keys.disk_usage_threshold.0),
        low_water_mark: keys.disk_usage_lwm_threshold.0,
        check_interval: Duration::from_millis(u64::from(keys.disk_check_interval.0)),
        min_usable_for_high_priority_bytes: keys.min_usable_size_for_high_priority_writes.0,
        read_only_on_any_full: keys.read_only_mode_on_any_disk_full,
    };
    let scrub = keys.scrubbing();
    let config = StorageConfig { log, disk_use, scrub, accept_lost_folders: repairs.accept_lost_folders };
    let logs = folders.logs.clone();
    // Recovery after a crash can take long. It runs on a blocking thread so that shutdown signals are still handled.
    let opening = runtime::blocking("opening the storage", move || Storage::open_on(&config, logs, tiers.disks));
    let (storage, folders) = opening.await??;
    for recovered in folders.iter().filter_map(|folder| folder.found.as_ref().ok()) {
        recovery_report::report(
            recovered,
            "ledgers that may have had entries there return an error for them instead of reporting that they do not exist",
        );
    }
    Ok(Arc::new(storage))
}

/// Builds the endpoint list that the bookie registers, in the same order as BookKeeper.
fn service_info(keys: &Keys, host: &str, port: u16, has_tls: bool) -> ServiceInfo {
    let endpoint = |id: &str, host: &str, port, protocol: &str| Endpoint {
        id: id.to_owned(),
        host: host.to_owned(),
        port,
        protocol: protocol.to_owned(),
        auth: Vec::new(),
        extensions: Vec::new(),
    };
    let http = endpoint("httpserver", &keys.http_server_host, keys.http_server_port, "http");
    let extensions = if has_tls { vec!["tls".to_owned()] } else { Vec::new() };
    let bookie = Endpoint { extensions, ..endpoint("bookie", host, port, BOOKIE_RPC) };
    let endpoints = keys.http_server_enabled.then_some(http).into_iter().chain([bookie]).collect();
    ServiceInfo { endpoints, properties: [(PLUGIN.to_owned(), "true".to_owned())].into() }
}
