//! `hulse node`: a broker, a bookie and auto-recovery in one process, with one data directory.
//!
//! The bookie starts first and stops last, and the broker runs in between. [`settings`] derives the keys of both from one
//! configuration, [`joining`] finds or initializes the cluster, [`growth`] turns a standalone server into the first node,
//! [`removal`] drains a node, [`status`] reports on the replicas, and [`watchdog`] notices a disk that hangs.
//! [`checks`] asks the running nodes on behalf of [`admission`] and [`diagnosis`], and [`abandoning`] gives up lost nodes.
//! [`leveling`] moves ledgers to emptier nodes.

mod abandoning;
mod admission;
mod checks;
mod diagnosis;
mod growth;
mod joining;
mod leveling;
mod removal;
mod reset;
mod settings;
mod stall_note;
pub(crate) mod status;
mod watchdog;

use std::cell::OnceCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use admin::Sample;
use auto_recovery::{Catalog, GapProgress, LevelingProgress, Locks, Repairer, Stats, UnderReplication, Widener};
use bookie_server::identity::Identity;
use bookkeeper_proto::{BookieId, LedgersRoot};
use clap::{Parser, Subcommand};
use conditions::{Findings, list};
use hulse_config::{Bookie as BookieKeys, ProcessKind, Values};
use ledger::directory::{LocalBookie, RemoteBookies};
use metadata::{Expected, MetadataStore};
use parking_lot::Mutex;
use runtime::{TaskKind, random};
use telemetry::Page;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::settings::Settings;
pub(crate) use self::settings::check;
use crate::bookie_access::InProcess;
use crate::lifecycle::Replicas;
use crate::logging::{self, Console};
use crate::machine::{Machine, RealMachine};
use crate::process::{self, AnyError, Log, MemoryLimit, ShutdownSignal};
use crate::{bookie, broker, data_folder, listeners, monitoring, recovery_daemon, samples};

/// How long a starting node copies ledgers before it serves. In a new cluster that is enough for all of them, so none has
/// a single replica once the second node is ready.
const FIRST_PASS_WAIT: Duration = Duration::from_secs(3);

/// A node that has run for this long and copies nothing counts as caught up. What it still lacks cannot be had now, and
/// must not keep clients away.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(120);

/// The beginnings of the names of the bookie's metrics that the node's ordinary port serves too. The alerts need them.
const SHARED_METRICS: [&str; 8] = [
    "auditor_",
    "bookie_SERVER_STATUS",
    "bookkeeper_server_ADD_ENTRY_REQUEST",
    "bookkeeper_server_READ_ENTRY_REQUEST",
    "hulse_delayed_bookie_audits",
    "hulse_garbage_",
    "hulse_is_auditor",
    "replication_worker_",
];

#[derive(Debug, Parser)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
This on each of three machines is a whole cluster, which survives the loss of one of them:

  hulse node --data-dir /var/lib/hulse/node --set metadataStoreUrl=etcd:http://etcd:2379 --set securityDirectory=/etc/hulse/keys

With authenticationEnabled=false in place of that directory, whoever reaches the nodes has all rights.
Nodes on one machine need their own brokerServicePort, webServicePort and bookiePort."
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Directory for all persistent data; created if it is missing
    #[arg(long, value_name = "DIR", default_value_os_t = crate::container::default_data_dir("node"))]
    data_dir: PathBuf,
    #[command(flatten)]
    sources: Sources,
    #[command(flatten)]
    protocols: listeners::ProtocolSwitches,
    /// Configuration of the functions worker (functionsWorkerEnabled), in the format of functions_worker.yml
    #[arg(long, value_name = "FILE")]
    functions_worker_conf: Option<PathBuf>,
    #[command(flatten)]
    limit: MemoryLimit,
    #[command(flatten)]
    repairs: bookie::Repairs,
    #[command(flatten)]
    log: Log,
}

#[derive(Debug, clap::Args)]
struct Sources {
    /// Configuration file with the keys of broker.conf and bookkeeper.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move the metadata of a stopped standalone server into an empty store, so that its directory becomes the first node
    Grow {
        /// The data directory of the standalone server
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        sources: Sources,
    },
    /// List the nodes, count the ledgers that lack replicas, and show each problem with its remedy
    Status {
        /// Show the progress until no ledger lacks a replica
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        sources: Sources,
    },
    /// Ask a running node or broker whether it can be stopped now without interrupting clients
    CanStop(Box<crate::lifecycle::command::Args>),
    /// Move the ledgers and topics of a node to the others, stop it, and remove it from the cluster
    Remove {
        /// The id of the node's bookie, as `hulse node status` shows it
        #[arg(value_name = "HOST:PORT", value_parser = BookieId::parse)]
        node: BookieId,
        /// Remove a running node even if the others are too few to keep all replicas
        #[arg(long)]
        accept_fewer_replicas: bool,
        /// Succeed also if the cluster has no such node
        #[arg(long)]
        if_member: bool,
        #[command(flatten)]
        sources: Sources,
    },
    /// Stop moving ledgers from the fullest nodes to the emptiest, until `resume-leveling`
    PauseLeveling {
        #[command(flatten)]
        sources: Sources,
    },
    /// Move ledgers from the fullest nodes to the emptiest again
    ResumeLeveling {
        #[command(flatten)]
        sources: Sources,
    },
    /// Empty the directories of a removed node, so that it can join again; those of any other node stay as they are
    Reset {
        /// The data directory of the node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        sources: Sources,
    },
    /// Go on without nodes whose disks are lost, even if confirmed messages are lost with them
    Abandon {
        /// The ids of all lost nodes, as `hulse node status` shows them
        #[arg(value_name = "HOST:PORT", required = true, value_parser = BookieId::parse)]
        nodes: Vec<BookieId>,
        /// Carry the plan out; without this, only print what may be missing
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        sources: Sources,
    },
}

/// Runs a subcommand, or the node until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    if let Some(command) = &args.command {
        logging::start_for_tool();
        return process::block_on(administer(command));
    }
    let serve = configure(&args, &RealMachine)?;
    args.limit.fit_allocators();
    args.log.start_with(Console::Served);
    process::start_and_serve(serve)
}

async fn administer(command: &Command) -> Result<(), AnyError> {
    let sources = match command {
        Command::CanStop(args) => return crate::lifecycle::command::run(args).await,
        Command::Grow { sources, .. }
        | Command::Status { sources, .. }
        | Command::Remove { sources, .. }
        | Command::PauseLeveling { sources }
        | Command::ResumeLeveling { sources }
        | Command::Reset { sources, .. }
        | Command::Abandon { sources, .. } => sources,
    };
    let mut values = Values::read(listeners::known_keys(), ProcessKind::Node, sources.conf.as_deref(), &sources.sets)?;
    let has_one_store = settings::derive_bookie_keys(&mut values)?;
    let keys = BookieKeys::parse(&values)?;
    let cluster = bookie::ClusterSettings::from_keys(&keys)?;
    let store = metadata_remote::connect(&cluster.metadata.store, &cluster.connect_options).await?;
    let working = async {
        cluster_version::stored(&*store).await?;
        match command {
            Command::CanStop(_) => unreachable!("this command needs no metadata store"),
            Command::Grow { .. } if !has_one_store => Err(AnyError::from(growth::GrowthError::SeveralStores)),
            Command::Grow { data_dir, .. } => growth::grow(data_dir, &values, &store).await,
            Command::Status { wait: false, .. } => status::print(&catalog(&store), &bookies(&store, &keys)?).await,
            Command::Status { wait: true, .. } => status::wait(&catalog(&store), &bookies(&store, &keys)?).await,
            Command::Abandon { nodes, yes, .. } => abandoning::abandon(&store, &keys, nodes, *yes).await,
            Command::PauseLeveling { .. } => leveling::set_paused(&catalog(&store), true).await,
            Command::ResumeLeveling { .. } => leveling::set_paused(&catalog(&store), false).await,
            Command::Reset { data_dir, .. } => reset::reset(&*store, &keys, data_dir).await,
            Command::Remove { node, accept_fewer_replicas, if_member, .. } => {
                if *if_member && !store.exists(&LedgersRoot::default().cookie(node)).await? {
                    cli_tools::print_line(&format!("the cluster has no node {node}"));
                    return Ok(());
                }
                removal::remove(&store, &keys, node, *accept_fewer_replicas).await
            }
        }
    };
    // Each command can be interrupted anywhere.
    let result = runtime::select! {
        result = Box::pin(working) => result,
        signal = process::stop_signal() => Err(format!("stopped by {}: run the command again", signal?).into()),
    };
    store.close().await;
    result
}

/// Reads the configuration, and returns the function that runs the node.
pub(crate) fn configure(
    args: &Args,
    machine: &dyn Machine,
) -> Result<impl AsyncFnOnce(ShutdownSignal) -> Result<(), AnyError>, AnyError> {
    let mut values = args.protocols.read(ProcessKind::Node, args.sources.conf.as_deref(), &args.sources.sets)?;
    let settings = Settings::new(&mut values, args, machine)?;
    if machine.has_neighbours() {
        crate::exposure::check(&values)?;
    }
    Ok(async move |shutdown| {
        values.warn_about_unused_keys();
        Box::pin(serve(args, &settings, machine, shutdown)).await
    })
}

async fn serve(
    args: &Args,
    settings: &Settings,
    machine: &dyn Machine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let max_message_bytes = settings.broker.serving.max_message_size.0 as usize;
    let publish_bytes = settings.budget.publish_buffer;
    let mut budget = bookie::Budget::divide(settings.bookie_memory, publish_bytes);
    budget.adds += broker::peak_add_bytes(publish_bytes, max_message_bytes) - publish_bytes;
    budget.adds += broker::max_lag_bytes(&settings.broker.keys).unwrap_or(0);
    budget.read_ahead += settings.budget.shared_reads();
    let setup = bookie::Setup {
        keys: &settings.bookie,
        repairs: &args.repairs,
        budget,
        tracing: None,
        node: Some(bookie::InNode {
            address: settings.broker.keys.bind_address.0,
            has_authentication: settings.has_authentication,
            paces_garbage: !settings.has_own_garbage_interval,
        }),
    };
    if args.repairs.without_metadata {
        return bookie::serve_without_metadata(&setup, machine, shutdown).await;
    }
    // A bookie that has started once counts for the quorums, so what would stop the broker must be found before.
    settings.broker.try_ports()?;
    data_folder::claim_for_node(&args.data_dir)?;
    let cluster = OnceCell::new();
    let prepare = async |store: &Arc<dyn MetadataStore>, identity: &Identity| {
        growth::adopt(&args.data_dir, settings, store, &identity.id).await?;
        let name = joining::join(settings, store, &identity.id).await?;
        let is_new = !bookie::has_cookie(&settings.bookie);
        if is_new {
            Box::pin(admission::check(settings, store, identity)).await?;
        }
        cluster.get_or_init(|| (name, is_new));
        Ok(())
    };
    let serving = async |running: bookie::Running| {
        let cluster = cluster.get().cloned().expect("the bookie has prepared the store");
        Box::pin(serve_broker(settings, cluster, running, machine, shutdown)).await
    };
    bookie::serve(&setup, machine, prepare, serving).await
}

async fn serve_broker(
    settings: &Settings,
    (cluster, is_new): (String, bool),
    running: bookie::Running,
    machine: &dyn Machine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let bookie::Running { id, store, storage, collector, health, recovery_stats, disks, etcd, monitor, metrics } =
        running;
    let progress = Arc::<Mutex<LevelingProgress>>::default();
    // A note that stays only delays the repair after this node's next failure.
    let _ = store.delete(&format!("{}/{id}", auto_recovery::RESTARTING), Expected::Any).await;
    let answerer = checks::Answerer {
        store: store.clone(),
        bookies: bookies(&store, &settings.bookie)?,
        id: id.clone(),
        settings: diagnosis::shared_settings(settings.broker.runtime()),
        recovery_stats: recovery_stats.clone(),
        leveling: progress.clone(),
        disks: disks.clone(),
        etcd: etcd.clone(),
        monitor: monitor.clone(),
    };
    let answering = runtime::spawn(TaskKind::Critical("answering checks"), answerer.run());
    if is_new {
        admission::finish(&*store, &id).await;
    }
    let ((repairer, locks), narrow_ledgers) =
        (repair_tools(&store, &settings.bookie, &id, recovery_stats.clone())?, Arc::<AtomicU64>::default());
    let (has_widened, is_caught_up) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
    let lacking_ledgers = Arc::<AtomicU64>::default();
    let widener = Widener {
        catalog: catalog(&store),
        repairer: repairer.another(),
        locks,
        narrow_ledgers: narrow_ledgers.clone(),
        lacking_ledgers: lacking_ledgers.clone(),
        has_caught_up: has_widened.clone(),
        removal_lock: removal::LOCK,
    };
    let (first_pass, has_passed) = oneshot::channel();
    let widening = runtime::spawn(TaskKind::Critical("adding replicas"), widener.run(first_pass));
    // The pass goes on in the background.
    let _ = tokio::time::timeout(FIRST_PASS_WAIT, has_passed).await;
    let (own, gaps) = (storage.clone(), Arc::<GapProgress>::default());
    let filling = auto_recovery::fill_gaps(repairer, id.clone(), move || own.ledgers(), gaps.clone());
    let filling = runtime::spawn(TaskKind::Critical("copying missed entries"), filling);
    let (own_id, own_gaps) = (id.0.clone(), gaps.clone());
    monitor.add("the replicas", monitoring::SHORT_PERIOD, move |found: &mut Findings| {
        found.judge(&list::UNDER_REPLICATED, lacking_ledgers.load(Ordering::Relaxed) as f64, &[]);
        found.judge(&list::REPLICA_LAG, own_gaps.missing_bytes.load(Ordering::Relaxed) as f64, &[("bookie", &own_id)]);
    });
    let catching_up = note_catch_up(gaps.clone(), has_widened, recovery_stats, is_caught_up.clone());
    let catching_up = runtime::spawn(TaskKind::Critical("noting the end of catching up"), catching_up);
    let note = stall_note::StallNote { catalog: catalog(&store), id: id.clone() };
    note.clone().follow(&monitor).await;
    let watching = watchdog::watch_disks(storage.clone(), settings.broker.keys.bookkeeper_timeout_seconds.0, note);
    let watching = runtime::spawn(TaskKind::Critical("disk watchdog"), watching);
    let following = removal::follow(store.clone(), id.clone(), health);
    let draining = runtime::spawn(TaskKind::Critical("requests to leave"), following);
    let (started, broker) = watch::channel(None);
    let parts = leveling::Parts {
        id: id.clone(),
        store: store.clone(),
        storage: storage.clone(),
        collector,
        broker,
        progress: progress.clone(),
    };
    let moving = runtime::spawn(TaskKind::Critical("leveling the disks"), leveling::task(parts, &settings.bookie)?);

    let max_message_bytes = settings.broker.serving.max_message_size.0 as usize;
    let access = InProcess::new(storage.clone(), settings.budget.local_reads(), max_message_bytes);
    let access = Arc::new(access.with_read_threads(settings.bookie.num_read_worker_threads.0 as usize));
    let of_storage = samples::own_bookie(storage, disks);
    let caught_up = is_caught_up.clone();
    let own_gaps = gaps.clone();
    let missing_bytes = Arc::new(move || own_gaps.missing_bytes.load(Ordering::Relaxed));
    let samples = move || {
        let mut all = of_storage();
        all.push(Sample::gauge("hulse_ledgers_awaiting_replicas", narrow_ledgers.load(Ordering::Relaxed)));
        all.push(Sample::gauge("hulse_missing_replica_bytes", gaps.missing_bytes.load(Ordering::Relaxed)));
        all.push(Sample::gauge("hulse_node_caught_up", caught_up.load(Ordering::Relaxed).into()));
        let LevelingProgress { moved_bytes, left_bytes, .. } = *progress.lock();
        all.push(Sample::counter("hulse_leveling_moved_bytes_total", moved_bytes));
        all.push(Sample::gauge("hulse_leveling_left_bytes", left_bytes));
        all
    };
    let node = broker::InNode {
        cluster,
        banner: joining::banner(&*store, &id).await,
        etcd,
        monitor,
        bookie_settings: settings.bookie.runtime.clone(),
        bookie_metrics: Arc::new(move |page: &mut Page| {
            metrics.write(page, |name| SHARED_METRICS.iter().any(|start| name.starts_with(start)));
        }),
        bookie: LocalBookie { id, access },
        data_dir: settings.data_dir.clone(),
        replicas: Replicas { is_caught_up, missing_bytes },
        narrowing: settings.narrowing,
        announces_restarts: !settings.has_own_recovery_delay,
        samples: Arc::new(samples),
        started,
    };
    let result =
        broker::serve(&settings.broker, (settings.budget, settings.memory), Some(node), machine, shutdown).await;
    for task in [widening, filling, catching_up, watching, draining, moving, answering] {
        task.abort();
    }
    result
}

/// Sets `is_caught_up` when the node has the entries that it has missed, and the ledgers that were written without it.
async fn note_catch_up(
    gaps: Arc<GapProgress>,
    has_widened: Arc<AtomicBool>,
    stats: Arc<Stats>,
    is_caught_up: Arc<AtomicBool>,
) {
    let began = tokio::time::Instant::now();
    while !(gaps.has_caught_up.load(Ordering::Relaxed) && has_widened.load(Ordering::Relaxed)) {
        if began.elapsed() >= CATCH_UP_PATIENCE && stats.worker.write_rate.bytes_per_second() == 0 {
            tracing::info!(
                "this node cannot copy all that it has missed for now; `hulse node status` shows what is left"
            );
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    is_caught_up.store(true, Ordering::Relaxed);
}

fn catalog(store: &Arc<dyn MetadataStore>) -> Catalog {
    Catalog { store: store.clone(), root: LedgersRoot::default() }
}

fn bookies(store: &Arc<dyn MetadataStore>, keys: &BookieKeys) -> Result<RemoteBookies, AnyError> {
    Ok(RemoteBookies::new(store.clone(), LedgersRoot::default(), bookie::remote_config(keys)?, Handle::current()))
}

/// Returns what copies ledgers with the settings of auto-recovery, and the locks for it.
fn repair_tools(
    store: &Arc<dyn MetadataStore>,
    keys: &BookieKeys,
    id: &BookieId,
    stats: Arc<Stats>,
) -> Result<(Repairer, Locks), AnyError> {
    let (config, root) = (recovery_daemon::settings(keys, id, &id.0).worker, LedgersRoot::default());
    let locks = Locks::new(UnderReplication::new(store.clone(), &root), config.holder.clone(), random::value());
    Ok((Repairer::new(catalog(store), Arc::new(bookies(store, keys)?), &config, stats), locks))
}
