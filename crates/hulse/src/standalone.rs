//! `hulse standalone`: broker, bookie and metadata store in one process.

mod switches;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use bookie::{BookieConfig, StorageConfig};
use bookkeeper_proto::DigestType;
use clap::Parser;
use disk::{Disk, RealDisk};
use futures_util::future::join;
use hulse_config::memory::Budget;
use hulse_config::{Host, OffloadKeys, ProcessKind, ServingKeys, Standalone, TracingKeys, Values};
use ledger::{BookieAccess, Ledgers};
use managed_ledger::{CacheBudget, Context};
use metadata::EmbeddedStore;
use runtime::{TaskKind, random};
use thiserror::Error;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use self::switches::Switches;
use crate::added_disks::{self, AddedDisks};
use crate::backup::RunningServer;
use crate::bookie_access::InProcess;
use crate::consistency::{self, AcceptedLoss};
use crate::control::Control;
use crate::frontend::{self, Deployment, Frontend, PortConfig, Ports};
use crate::functions::FunctionsConfig;
use crate::logging::Console;
use crate::machine::{Machine, RealMachine};
use crate::offloading::{self, Offloading};
use crate::process::{self, AnyError, Log, MemoryLimit, stop_signal};
use crate::{data_folder, garbage, listeners, samples, tracer};

/// The id of this node's bookie in ledger metadata.
pub(crate) const BOOKIE: &str = "127.0.0.1:3181";

#[derive(Debug, Parser)]
#[command(after_help = "Try it in another terminal:  hulse client produce my-topic -m hello")]
pub(crate) struct Args {
    /// Directory for all persistent data; created if it is missing
    #[arg(long, value_name = "DIR", default_value_os_t = crate::container::default_data_dir("standalone"))]
    data_dir: PathBuf,
    /// Configuration file in the format of standalone.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, visible_alias = "config", value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    protocols: listeners::ProtocolSwitches,
    #[command(flatten)]
    limit: MemoryLimit,
    /// Delete all existing data in the data directory and on its added disks before starting
    #[arg(long)]
    wipe_data: bool,
    /// Start even if entries in the log are missing or corrupt; entries that cannot be found are lost
    #[arg(long)]
    accept_log_loss: bool,
    /// Start even if the newest changes of the metadata store are missing; the affected topics, policies, subscriptions
    /// and acknowledgements are lost
    #[arg(long)]
    accept_metadata_loss: bool,
    #[command(flatten)]
    original: Switches,
    #[command(flatten)]
    log: Log,
}

/// The error with which the process exits when its metadata store fails.
#[derive(Debug, Error)]
#[error(
    "cannot go on without the metadata store, which has stopped: {reason}; acknowledged data is safe on disk; restart once the disk is healthy"
)]
struct MetadataStopped {
    reason: Arc<str>,
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let (config, values) = configure(&args)?;
    crate::exposure::check(&values)?;
    args.limit.fit_allocators();
    args.log.start_with(Console::Served);
    values.warn_about_unused_keys();
    args.original.warn_about_unused_ports();
    process::block_on(async {
        let server = Running::start(&args, config, Some(process::ask_to_stop)).await?;
        // The handlers are installed by the first poll, so a signal that follows the ready message finds them.
        let announce = async { server.frontend.announce(&format!("data      {}", args.data_dir.display())) };
        // Either branch ends the process, so nothing is lost when the other one is dropped.
        let signal = runtime::select! {
            (signal, ()) = join(runtime::while_serving(stop_signal()), announce) => signal?,
            // A supervisor is expected to restart the process. There is no graceful shutdown, because topics cannot be
            // closed without metadata.
            reason = server.storage.metadata.stopped() => return Err(MetadataStopped { reason }.into()),
        };
        info!(signal, "stopping the server");
        server.stop().await;
        Ok(())
    })
}

/// Reads the configuration from the command line, the file and the environment.
pub(crate) fn configure(args: &Args) -> Result<(Config, Values), AnyError> {
    args.original.check()?;
    let sets: Vec<String> = args.original.settings().into_iter().chain(args.sets.iter().cloned()).collect();
    let mut values = args.protocols.read(ProcessKind::Standalone, args.conf.as_deref(), &sets)?;
    Ok((Config::read(args, &mut values)?, values))
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &Values) -> Result<(), AnyError> {
    offloading::config(&OffloadKeys::parse(values)?)?;
    frontend::check(&ServingKeys::parse(values)?, &PortConfig::parse(values)?)
}

/// The parsed configuration of a standalone server.
pub(crate) struct Config {
    functions: FunctionsConfig,
    serving: ServingKeys,
    keys: Standalone,
    port_config: PortConfig,
    offload_keys: OffloadKeys,
    tracing: TracingKeys,
}

impl Config {
    pub(crate) fn read(args: &Args, values: &mut Values) -> Result<Self, AnyError> {
        Ok(Self {
            functions: FunctionsConfig::read(
                values,
                args.original.worker_file(),
                args.conf.as_deref(),
                Some(&args.data_dir),
            )?,
            serving: ServingKeys::parse(values)?,
            keys: Standalone::parse(values)?,
            port_config: PortConfig::parse(values)?,
            offload_keys: OffloadKeys::parse(values)?,
            tracing: TracingKeys::parse(values)?,
        })
    }
}

/// A standalone server that serves its clients.
pub(crate) struct Running {
    pub(crate) frontend: Frontend,
    pub(crate) storage: Storage,
    log_end_tracker: JoinHandle<()>,
    collecting: garbage::StartupCollection,
    control: Option<Control>,
}

impl Running {
    /// Starts a server. `stop` is what the REST API calls to shut it down.
    pub(crate) async fn start(args: &Args, config: Config, stop: Option<fn()>) -> Result<Self, AnyError> {
        Self::start_on(&RealMachine, None, args, config, stop).await
    }

    /// With a `simulated_disk`, which takes the log and the metadata store, the server leaves out what a simulation
    /// cannot run: the control socket, and the record of metadata commits, for which one thread blocks on another.
    pub(crate) async fn start_on(
        machine: &dyn Machine,
        simulated_disk: Option<Arc<dyn Disk>>,
        args: &Args,
        config: Config,
        stop: Option<fn()>,
    ) -> Result<Self, AnyError> {
        let is_real = simulated_disk.is_none();
        let Config { functions, ref serving, ref keys, ref port_config, ref offload_keys, tracing } = config;
        let ports = Ports::bind(keys.bind_address.0, serving, port_config)?;
        let (offloading, budget) = Offloading::new(offload_keys, args.limit.budget(machine), machine)?;
        let storage = Storage::open(machine, args, serving, keys, &budget, simulated_disk).await?;
        if let Some(Err(error)) = keys.scrubbing().map(|config| storage.bookie.start_scrubbing(&config)) {
            storage.release().await;
            return Err(error.into());
        }
        let metadata_url =
            format!("embedded://{}", std::path::absolute(args.data_dir.join(consistency::STORE_FOLDER))?.display());
        let deployment = Deployment {
            cluster: keys.cluster_name.clone(),
            host: advertised_host(&keys.advertised_address, ports.address),
            is_standalone: true,
            stop,
            load_balancer: None,
            web_sockets: keys.web_sockets,
            // Other machines reach it only if the user has changed `bindAddress`.
            is_console_open: true,
            transactions: keys.transactions,
            offloading: offloading.clone(),
            tracing,
            functions: functions.hiding(&keys.journal_directories.0),
            configuration_url: metadata_url.clone(),
            metadata_url,
            bookies: vec![BOOKIE.to_owned()],
            own_bookie: Some(BOOKIE.to_owned()),
            data_dir: Some(args.data_dir.clone()),
            replicas: None,
            view: None,
            monitor: None,
            bookie_metrics: None,
            bookie_settings: Vec::new(),
            runtime: [&serving.runtime[..], &port_config.runtime(), &offload_keys.runtime, &keys.runtime].concat(),
        };
        let disks = crate::capacity::DiskForecast::of_disks(&storage.bookie, &storage.disks);
        let log_samples = samples::own_bookie(Arc::clone(&storage.bookie), disks.clone());
        let context = storage.context(serving, &budget, &offloading);
        let on_initialized = || {
            if is_real {
                consistency::record_commits_in_log(&storage.metadata, &storage.bookie);
            }
        };
        let frontend = Frontend::open(ports, deployment, serving, &budget, context, on_initialized, log_samples).await;
        let frontend = match frontend {
            Ok(frontend) => frontend,
            Err(error) => {
                storage.release().await;
                return Err(error);
            }
        };
        let read_only = &conditions::list::STANDALONE_READ_ONLY;
        crate::monitoring::storage::check_disks(&frontend.monitor, BOOKIE, &storage.bookie, disks, read_only);

        let (bookie, access) = (Arc::clone(&storage.bookie), Arc::clone(&storage.access));
        let log_end_tracker = runtime::spawn(
            TaskKind::Duty("recording the end of the log"),
            consistency::track_log_end(Arc::clone(&bookie), storage.metadata.clone(), consistency::RECORD_INTERVAL),
        );
        let collecting =
            garbage::StartupCollection::begin(bookie, access, storage.metadata.clone(), storage.instance_id.clone());

        let data = RunningServer {
            root: args.data_dir.clone(),
            metadata: storage.metadata.clone(),
            logs: storage.bookie.logs(),
        };
        let control = if is_real { Control::serve(data) } else { None };
        Ok(Self { frontend, storage, log_end_tracker, collecting, control })
    }

    pub(crate) async fn stop(self) {
        if let Some(control) = self.control {
            control.stop().await;
        }
        self.collecting.stop().await;
        self.log_end_tracker.abort();
        self.frontend.stop().await;
        self.storage.release().await;
        info!("server stopped");
    }
}

/// Returns the host that is advertised to clients. Pulsar defaults to the machine's host name, which is wrong for a
/// server that is bound to loopback.
fn advertised_host(configured: &Host, bind: IpAddr) -> String {
    configured.before_port().unwrap_or_else(|| match bind {
        ip if ip.is_loopback() || ip.is_unspecified() => "localhost".to_owned(),
        IpAddr::V6(ip) => format!("[{ip}]"),
        IpAddr::V4(ip) => ip.to_string(),
    })
}

/// The persistent state of a standalone server: its metadata store, its bookie and the ledger client on top of them.
pub(crate) struct Storage {
    pub(crate) metadata: Arc<EmbeddedStore>,
    pub(crate) bookie: Arc<bookie::Storage>,
    /// The data directory and the added disks.
    disks: Vec<Arc<dyn Disk>>,
    /// Those of the disks that are real.
    locked: Vec<Arc<RealDisk>>,
    access: Arc<dyn BookieAccess>,
    pub(crate) ledgers: Arc<Ledgers>,
    /// The BookKeeper instance id of the cluster that this node forms.
    instance_id: String,
}

impl Storage {
    pub(crate) async fn open(
        machine: &dyn Machine,
        args: &Args,
        serving: &ServingKeys,
        keys: &Standalone,
        budget: &Budget,
        simulated_disk: Option<Arc<dyn Disk>>,
    ) -> Result<Self, AnyError> {
        let max_message_bytes = serving.max_message_size.0;
        let (root, mut folders) = (&args.data_dir, &keys.journal_directories.0[..]);
        let has_added_disks = root.join(added_disks::LIST_FILE).exists();
        // Earlier releases ignore the key, so it may name a place that does not last, such as a container's own files.
        if !folders.is_empty() && !has_added_disks && !keys.allow_storage_expansion {
            warn!("journalDirectories is not used; to add these disks, start once with allowStorageExpansion=true");
            folders = &[];
        }
        if !args.wipe_data {
            consistency::check_files(root)?;
        } else if has_added_disks {
            let _lock = data_folder::open(root, false)?;
            AddedDisks::configured(root, folders, true)?.wipe()?;
        }
        let own = data_folder::open(root, args.wipe_data)?;
        let added = AddedDisks::configured(root, folders, args.accept_log_loss)?;
        let locked = Vec::from_iter(simulated_disk.is_none().then_some(&own).into_iter().chain(added.disks()).cloned());
        let disk = simulated_disk.unwrap_or(own);
        let disks = Vec::from_iter([disk.clone()].into_iter().chain(added.disks().map(|it| it.clone() as _)));
        for disk in locked.iter().filter(|disk| !disk.supports_direct()) {
            warn!(
                folder = %disk.root().display(),
                "the file system does not support direct I/O; buffered writes use several times as much CPU"
            );
        }
        let log = BookieConfig {
            recent_bytes: budget.recent_blocks,
            index_cache_bytes: budget.index_cache / 2,
            summary_bytes: budget.index_cache / 2,
            read_ahead_bytes: budget.shared_reads(),
            allow_inline_commits: keys.commit_on_io_threads,
            prefill: keys.prefill_segments,
            max_group_wait: std::time::Duration::from_micros((keys.max_group_wait_ms * 1e3) as u64),
            // The publish buffer bounds the queues together, and all of it may wait for one disk.
            queue_bytes: disks.len()
                * (listeners::peak_publish_bytes(budget.publish_buffer, max_message_bytes as usize)
                    + max_message_bytes as usize),
            queue_requests: disks.len() * BookieConfig::default().queue_requests,
            max_commit_bytes: BookieConfig::max_commit_for(budget.publish_buffer),
            compaction: hulse_config::compaction_config(keys, budget),
            on_commit: Some(tracer::on_commit),
            ..machine.log_config()
        };
        let log = StorageConfig { log, ..StorageConfig::default() }.per_folder_log_config(disks.len());
        let accepted = AcceptedLoss { log: args.accept_log_loss, metadata: args.accept_metadata_loss };
        let (metadata, bookie) = consistency::open(disk, root, &added, log, accepted).await?;
        let access = InProcess::new(Arc::clone(&bookie), budget.local_reads(), max_message_bytes as usize);
        let access: Arc<dyn BookieAccess> = Arc::new(access.with_read_threads(keys.num_read_worker_threads as usize));
        let instance_id = ledger::initialize(&*metadata, &random::uuid().to_string()).await?;
        let ledgers = Arc::new(Ledgers::new(
            metadata.clone(),
            vec![(BOOKIE.into(), Arc::clone(&access))],
            ledger::LedgersConfig { verify: ledger::Verify::Identity, ..Default::default() },
            random::generator(),
        ));
        Ok(Self { metadata, bookie, disks, locked, access, ledgers, instance_id })
    }

    fn context(&self, keys: &ServingKeys, budget: &Budget, offloading: &Offloading) -> Context {
        Context {
            metadata: self.metadata.clone(),
            ledgers: Arc::clone(&self.ledgers),
            digest: DigestType::Crc32c,
            config: Arc::new(hulse_config::managed_ledger_config(keys)),
            cache: Arc::new(CacheBudget::new(budget.entry_cache as u64).with_read_budget(budget.read_cache as u64)),
            tiered: offloading.storage(),
        }
    }

    /// Closes the storage and lets another server open its directory, even if tasks of this one still refer to it.
    async fn release(self) {
        let locked = self.locked.clone();
        self.close().await;
        locked.iter().for_each(|disk| disk.unlock());
    }

    /// Stops the storage threads. Everything that was acknowledged is durable already.
    pub(crate) async fn close(self) {
        self.bookie.close();
        consistency::record_log_ends(&consistency::log_ends(&self.bookie), &*self.metadata).await;
        if let Err(error) = self.metadata.close() {
            tracing::error!(%error, "the metadata store did not close cleanly; the next start checks it");
        }
    }
}
