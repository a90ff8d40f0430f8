//! `hulse metadata`: gives the `metadata-backup` crate its store, bookies and tiered storage. A broker that starts on an
//! accepted snapshot reconciles it in the same way.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bookie::{Bookie, BookieConfig, Storage};
use bookkeeper_proto::identity::{Claim, Expectation, PortKey};
use bookkeeper_proto::{BookieId, LedgersRoot};
use clap::Subcommand;
use disk::Disk;
use hulse_config::{BookieTls, Cluster, OffloadKeys, ProcessKind, ServingKeys, Values};
use ledger::remote::{Protocol, RemoteBookie, RemoteConfig};
use managed_ledger::{TieredStorage, known_stores};
use metadata::{Address, ConnectOptions, EmbeddedStore, MetadataStore, Mode, WatchScope};
use metadata_backup::{Backup, Inventory, Objects, Plan, PlanOptions, Progress, Reconciliation, Survey, SurveyOptions};
use runtime::clock;
use tiered_storage::ObjectStorage;
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::added_disks::AddedDisks;
use crate::bookie_access::InProcess;
use crate::files::write_durably;
use crate::process::{AnyError, now_ms};
use crate::{consistency, data_folder, listeners, offloading, outbound_tls, standalone};

/// The memory for reads from tiered storage, and for those from the log of a standalone server.
const READ_BYTES: usize = 256 << 20;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

const RECONCILING_PAUSE: Duration = Duration::from_secs(5);
const ATTEMPTS_PER_WARNING: u32 = 12;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy the metadata of a cluster to a new file, even while the cluster runs
    Backup {
        /// The backup file
        file: PathBuf,
        #[command(flatten)]
        common: Common,
    },
    /// Restore a backup into an empty store, together with what was written to bookies and tiered storage since
    #[command(after_help = "\
Stop all brokers first, and start each bookie with `hulse bookie --without-metadata`. Then:
  hulse metadata restore --conf broker.conf metadata.backup         # prints the plan
  hulse metadata restore --conf broker.conf metadata.backup --yes   # carries it out")]
    Restore {
        /// The backup file
        file: PathBuf,
        #[command(flatten)]
        args: Restore,
    },
    /// Recover what was written since a snapshot that bookies have accepted. Brokers do that by themselves if all bookies
    /// answer
    Reconcile(Restore),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// The brokers' configuration file, for the metadata store, TLS to bookies and tiered storage
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Use this store instead of metadataStoreUrl: zk:host:2181 or etcd:http://host:2379
    #[arg(long, value_name = "URL")]
    metadata_store: Option<Address>,
    /// Use the embedded store in the data directory of a `hulse standalone` that is not running
    #[arg(long, value_name = "DIR", conflicts_with = "metadata_store")]
    data_dir: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    common: Common,
    /// Carry out the plan after printing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    choices: Choices,
}

// What an operator may choose about a plan. A doc comment would replace the description of the command.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Choices {
    /// Also ask this bookie, which joined after the backup or whose id is not its address; may be repeated
    #[arg(long, value_name = "[ID=]HOST:PORT", value_parser = bookie_at)]
    bookie: Vec<(BookieId, String)>,
    /// Do not ask this bookie, and give up what only it has received since the backup; may be repeated
    #[arg(long, value_name = "ID", value_parser = BookieId::parse)]
    without_bookie: Vec<BookieId>,
    /// Do not search tiered storage, and leave out the ledgers that have moved there since the backup
    #[arg(long)]
    without_tiered_storage: bool,
    /// Take the ledgers of an offload store that has no objects at all for trimmed
    #[arg(long)]
    trust_empty_storage: bool,
    /// Do not add the subscription `hulse-restored`, which keeps every policy from removing messages
    #[arg(long)]
    no_hold: bool,
}

/// The keys with which brokers reach bookies and tiered storage.
#[derive(Clone, Copy)]
pub(crate) struct Access<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) serving: &'a ServingKeys,
    pub(crate) bookie_tls: &'a BookieTls,
    pub(crate) offload: &'a OffloadKeys,
}

/// An open store.
struct Store {
    nodes: Arc<dyn MetadataStore>,
    embedded: Option<(Arc<EmbeddedStore>, Arc<dyn Disk>)>,
}

pub(crate) fn run(command: &Command) -> Result<(), AnyError> {
    let (Command::Backup { common, .. }
    | Command::Restore { args: Restore { common, .. }, .. }
    | Command::Reconcile(Restore { common, .. })) = command;
    let read = |kind| Values::read(listeners::known_keys(), kind, common.conf.as_deref(), &common.sets);
    // A broker would refuse the keys that secure the bookie of a node.
    let values = read(ProcessKind::Broker).or_else(|error| read(ProcessKind::Node).map_err(|_| error))?;
    let progress = throttled(cli_tools::print_error);
    if let (Command::Backup { .. }, Some(root)) = (command, &common.data_dir)
        && !root.join(consistency::store_file()).exists()
    {
        return Err(crate::backup::BackupError::NoData { root: root.clone() }.into());
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let store = Store::open(common, &Cluster::parse(&values)?).await?;
        let result = match command {
            Command::Backup { file, .. } => back_up(&store, file, &values, &progress).await,
            Command::Restore { file, args } => {
                with_access(&values, async |access| restore(&store, file, args, access, &progress).await).await
            }
            Command::Reconcile(args) => {
                with_access(&values, async |access| reconcile_by_hand(&store, args, access, &progress).await).await
            }
        };
        match &store.embedded {
            Some((embedded, _)) => EmbeddedStore::close(embedded)?,
            None => store.nodes.close().await,
        }
        result
    })
}

/// Returns when the store is reconciled, by this broker or by another process.
pub(crate) async fn reconcile_at_start(store: &Arc<dyn MetadataStore>, access: Access<'_>) {
    let progress = throttled(|line| info!(step = line, "reconciling the metadata store"));
    let review = |plan: &Plan| {
        plan.lines().iter().for_each(|line| info!(%line, "the plan of the reconciliation"));
        true
    };
    for attempt in 0_u32.. {
        match reconcile(store, &Choices::default(), access, &review, &progress).await {
            Ok(false) => return,
            Ok(true) => {
                return warn!(
                    "reconciled the older metadata store with the bookies; nothing expires until the restore is accepted"
                );
            }
            // The other bookies are usually starting too.
            Err(error) if attempt % ATTEMPTS_PER_WARNING != 1 => tracing::debug!(%error, "cannot reconcile yet"),
            Err(error) => warn!(
                error = cli_tools::chain(&*error),
                "waiting to reconcile the older metadata store: start every bookie with --accept-older-store, or give the options to `hulse metadata reconcile`"
            ),
        }
        tokio::time::sleep(RECONCILING_PAUSE).await;
    }
}

/// Returns a [`Progress`] that passes a line to `show` every few seconds.
pub(crate) fn throttled(show: fn(&str)) -> impl Fn(&str, usize, usize) {
    let shown = Cell::new(clock::now());
    move |step, done, total| {
        if clock::now() - shown.get() >= PROGRESS_INTERVAL {
            shown.set(clock::now());
            show(&format!("{step}: {done} of {total}"));
        }
    }
}

impl Store {
    async fn open(args: &Common, keys: &Cluster) -> Result<Store, AnyError> {
        if let Some(root) = &args.data_dir {
            let (disk, folder): (Arc<dyn Disk>, _) =
                (data_folder::open(root, false)?, Path::new(consistency::STORE_FOLDER));
            let store = Arc::new(EmbeddedStore::open(disk.clone(), folder, Arc::new(now_ms), Mode::Threaded)?);
            return Ok(Store { nodes: store.clone(), embedded: Some((store, disk)) });
        }
        let configured = [&keys.metadata_store_url, &keys.zookeeper_servers].into_iter().find(|url| !url.is_empty());
        let address = match &args.metadata_store {
            Some(address) => address.clone(),
            None => configured.ok_or("name the store with --conf, --metadata-store or --data-dir")?.parse()?,
        };
        let options = ConnectOptions {
            operation_timeout: Duration::from_secs(keys.metadata_store_operation_timeout_seconds.0.into()),
            max_packet_bytes: keys.max_packet_bytes.0 as usize,
            config_path: Some(&keys.metadata_store_config_path).filter(|path| !path.is_empty()).map(PathBuf::from),
            private_nodes: keys.zk_enable_security,
            watch_scope: WatchScope::ON_DEMAND,
            ..ConnectOptions::default()
        };
        Ok(Store { nodes: metadata_remote::connect(&address, &options).await?, embedded: None })
    }

    /// Opens the log beside an embedded store, if there is one, and those of the added disks.
    fn open_log(&self) -> Result<Option<Arc<Storage>>, AnyError> {
        let Some((_, disk)) = self.embedded.as_ref().filter(|(_, disk)| disk.list(Path::new("log")).is_ok()) else {
            return Ok(None);
        };
        let added = AddedDisks::last_used(&disk.full_path(Path::new("")))?;
        let config = BookieConfig { prefill: false, ..BookieConfig::default() };
        let first = Bookie::open(config.clone(), disk.clone())?.0;
        Ok(Some(Arc::new(Storage::of_logs(first, added.open_logs(&config)?))))
    }
}

async fn back_up(store: &Store, file: &Path, values: &Values, progress: Progress<'_>) -> Result<(), AnyError> {
    if file.exists() {
        return Err(format!("`{}` exists already: use a new file for each backup", file.display()).into());
    }
    // The backup would lack the nodes of formats that this release does not know.
    crate::release::check_supports(&*store.nodes).await?;
    let mut backup = Backup::take(&store.nodes, progress).await?;
    // Pulsar and earlier releases do not record their store. One that Hulse cannot use must not prevent a backup.
    if let Some(config) = OffloadKeys::parse(values).ok().and_then(|keys| offloading::config(&keys).ok())
        && let Ok(own) = ObjectStorage::new(config.clone()).plan(&config.own)
    {
        backup.nodes.extend([known_stores::node_of(&own)]);
    }
    write_durably(file, &backup.encode()).map_err(|error| format!("cannot write `{}`: {error}", file.display()))?;
    cli_tools::print_line(&format!("copied {} nodes to `{}`", backup.nodes.len(), file.display()));
    Ok(())
}

async fn with_access(
    values: &Values,
    work: impl AsyncFnOnce(Access<'_>) -> Result<(), AnyError>,
) -> Result<(), AnyError> {
    let (cluster, serving) = (&Cluster::parse(values)?, &ServingKeys::parse(values)?);
    work(Access { cluster, serving, bookie_tls: &BookieTls::parse(values)?, offload: &OffloadKeys::parse(values)? })
        .await
}

async fn restore(
    store: &Store,
    file: &Path,
    args: &Restore,
    access: Access<'_>,
    progress: Progress<'_>,
) -> Result<(), AnyError> {
    let content = fs::read(file).map_err(|error| format!("cannot read `{}`: {error}", file.display()))?;
    let backup = Backup::decode(content.into())?;
    cluster_version::decode(backup.nodes.get(cluster_version::NODE).map(|value| &value[..]))?;
    if args.yes {
        metadata_backup::check_target(&*store.nodes).await?;
    }
    let log = store.open_log()?;
    let (plan, survey, objects) = make_plan(&backup, log.as_ref(), &args.choices, access, progress).await?;
    cli_tools::print_line(&format!("the backup is {} minutes old", now_ms().saturating_sub(backup.taken_ms) / 60_000));
    if !confirm(&plan, args) {
        return Ok(());
    }
    // Until the end, the log shows that the store is incomplete, so that no server starts on it.
    log.as_ref().map(|log| log.store_counter(i64::MAX as u64)).transpose()?;
    metadata_backup::restore(&*store.nodes, plan, (&backup, &survey, &objects), progress).await?;
    if let Some((log, (embedded, _))) = log.zip(store.embedded.as_ref()) {
        log.store_counter(embedded.commits()?)?;
        log.close();
    }
    cli_tools::print_line(
        "restored: restart the bookies, start the brokers, run `hulse verify` and `hulse admin copy promote`, and take a new backup",
    );
    Ok(())
}

async fn reconcile_by_hand(
    store: &Store,
    args: &Restore,
    access: Access<'_>,
    progress: Progress<'_>,
) -> Result<(), AnyError> {
    let review = |plan: &Plan| confirm(plan, args);
    let was_needed = loop {
        match reconcile(&store.nodes, &args.choices, access, &review, progress).await {
            // The waiting brokers take turns with this command.
            Err(error) if matches!(error.downcast_ref(), Some(metadata_backup::Error::Reconciling)) => {
                progress("waiting for the attempt of a broker", 0, 1);
                tokio::time::sleep(RECONCILING_PAUSE / 20).await;
            }
            result => break result?,
        }
    };
    if !was_needed {
        cli_tools::print_line("nothing to do: no bookie has accepted an older store, or it is reconciled already");
    } else if args.yes {
        cli_tools::print_line("reconciled: start the brokers, run `hulse verify`, and take a new snapshot");
    }
    Ok(())
}

/// Makes the plan for an accepted snapshot, and carries it out if `review` agrees. Returns whether the store needed one.
async fn reconcile(
    store: &Arc<dyn MetadataStore>,
    choices: &Choices,
    access: Access<'_>,
    review: &dyn Fn(&Plan) -> bool,
    progress: Progress<'_>,
) -> Result<bool, AnyError> {
    let Some(reconciliation) = Reconciliation::begin(store).await? else { return Ok(false) };
    let work = async {
        let (backup, mut choices) = (reconciliation.backup(progress).await?, choices.clone());
        choices.without_bookie.extend(reconciliation.java_bookies(&backup));
        let (plan, survey, objects) = make_plan(&backup, None, &choices, access, progress).await?;
        if review(&plan) {
            reconciliation.write(plan, (&backup, &survey, &objects), progress).await?;
        }
        Ok::<_, AnyError>(true)
    };
    let result = work.await;
    reconciliation.end().await?;
    result
}

/// Prints a plan, and returns whether it is to be carried out.
fn confirm(plan: &Plan, args: &Restore) -> bool {
    for line in plan.lines() {
        cli_tools::print_line(&cli_tools::escape_value(&line));
    }
    if !args.yes {
        cli_tools::print_line("nothing was changed: add --yes to carry it out");
    }
    args.yes
}

/// Reconciles a backup with what bookies and tiered storage have. `log` is that of a standalone server.
async fn make_plan(
    backup: &Backup,
    log: Option<&Arc<Storage>>,
    choices: &Choices,
    access: Access<'_>,
    progress: Progress<'_>,
) -> Result<(Plan, Survey, Objects), AnyError> {
    let (mut objects, mut survey) = (Objects::default(), Survey::default());
    if backup.first_new_ledger.is_some() {
        objects = search_objects(backup, choices, access.offload, progress).await?;
        survey = ask_bookies((backup, &objects), log, choices, access, progress).await?;
    }
    let cluster = Some(access.cluster.cluster_name.clone()).filter(|name| !name.is_empty());
    let options = PlanOptions { cluster, holds: !choices.no_hold, now_ms: now_ms() as i64 };
    Ok((Plan::new(backup, &survey, &objects, &options)?, survey, objects))
}

async fn search_objects(
    backup: &Backup,
    args: &Choices,
    keys: &OffloadKeys,
    progress: Progress<'_>,
) -> Result<Objects, AnyError> {
    if args.without_tiered_storage {
        return Ok(Objects::unsearched(backup)?);
    }
    let mut config = tiered_storage::Config { memory_bytes: READ_BYTES, ..offloading::config(keys)? };
    // The operator had allowed the backup's stores. A configuration that names stores is the newer decision.
    if !config.own.has_driver() && config.allowed.is_empty() {
        backup.stores()?.values().for_each(|store| config.allow(store));
    }
    let (storage, defaults) = (ObjectStorage::new(config), keys.settings().without_credentials());
    Ok(Objects::search(backup, &storage, &defaults, args.trust_empty_storage, progress).await?)
}

async fn ask_bookies(
    (backup, objects): (&Backup, &Objects),
    log: Option<&Arc<Storage>>,
    args: &Choices,
    Access { cluster: keys, serving, bookie_tls, .. }: Access<'_>,
    progress: Progress<'_>,
) -> Result<Survey, AnyError> {
    let max_message_bytes = serving.max_message_size.0 as usize;
    let remote = RemoteConfig {
        protocol: Protocol::V3,
        tls: outbound_tls::to_bookies(bookie_tls)?,
        read_timeout: Duration::from_secs(keys.bookkeeper_timeout_seconds.0.into()),
        max_frame_bytes: RemoteConfig::default().max_frame_bytes + max_message_bytes,
        ..RemoteConfig::default()
    };
    let root = LedgersRoot::default();
    *remote.port_key.lock() = backup.nodes.get(&PortKey::path(&root)).cloned().map(PortKey);
    let cluster = backup.nodes.get(&root.instance_id()).map(|id| String::from_utf8_lossy(id).into_owned());
    let addresses = BTreeMap::from_iter(args.bookie.clone());
    let connect = |bookie: &BookieId| -> Option<Arc<dyn Inventory>> {
        if let Some(log) = log.filter(|_| bookie.0 == standalone::BOOKIE) {
            return Some(Arc::new(InProcess::new(log.clone(), READ_BYTES, max_message_bytes)));
        }
        let claim = backup.nodes.get(&Claim::path(&root, bookie)).and_then(|value| Claim::parse(value));
        let known = claim.as_ref().map_or(&bookie.0, |claim| &claim.address);
        let address = addresses.get(bookie).or(bookie.host_and_port().map(|_| known))?;
        let expected = Expectation { bookie: Some(bookie.clone()), cluster: cluster.clone(), ..Expectation::default() };
        Some(Arc::new(RemoteBookie::expecting(address, expected, remote.clone(), &Handle::current())))
    };
    let options = SurveyOptions {
        connect: &connect,
        added: addresses.keys().cloned().chain(log.map(|_| standalone::BOOKIE.into())).collect(),
        left_out: BTreeSet::from_iter(args.without_bookie.clone()),
        digest: keys.digest_type.0,
        password: keys.password.clone().into(),
    };
    Ok(Survey::take(backup, objects, &options, progress).await?)
}

fn bookie_at(text: &str) -> Result<(BookieId, String), AnyError> {
    let (id, address) = text.rsplit_once('=').unwrap_or((text, text));
    BookieId::from(address).host_and_port().ok_or("expected HOST:PORT or ID=HOST:PORT")?;
    Ok((BookieId::parse(id)?, address.to_owned()))
}
