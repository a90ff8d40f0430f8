//! `hulse autorecovery`: auto-recovery as a separate process, for clusters whose bookies do not run it themselves.

use std::path::PathBuf;
use std::sync::Arc;

use auto_recovery::Stats;
use bookie_server::cluster;
use bookie_server::continuity::CheckedStore;
use bookie_server::http::{self, AutoRecoveryHttpContext};
use bookie_server::identity::{IdentitySettings, ThisMachine};
use clap::Parser;
use hulse_config::{Bookie as Keys, ProcessKind, Values};
use tracing::info;

use crate::bookie::{Admission, ClusterSettings, HttpPorts, log_ignored_keys, process_metrics, remote_config};
use crate::process::{self, AnyError, Log, ShutdownSignal};
use crate::recovery_daemon::{self, BookieDecommissioner};
use crate::starting_store::Starting;
use crate::{listeners, monitoring};

#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Configuration file in the format of bookkeeper.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    log: Log,
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let values = Values::read(listeners::known_keys(), ProcessKind::Bookie, args.conf.as_deref(), &args.sets)?;
    let keys = Keys::parse(&values)?;
    args.log.start();
    log_ignored_keys(&values);
    process::start_and_serve(async |shutdown| serve(&keys, shutdown).await)
}

async fn serve(keys: &Keys, shutdown: ShutdownSignal) -> Result<(), AnyError> {
    let cluster_settings = ClusterSettings::from_keys(keys)?;
    let remote = remote_config(keys)?;
    let ports = HttpPorts::bind(keys)?;
    // Use the id that a bookie with this configuration would have. That bookie need not be running, here or elsewhere,
    // and no client connects to this address, so loopback is allowed.
    let settings = IdentitySettings { allow_loopback: true, ..cluster_settings.identity.clone() };
    let identity = settings.identity(&ThisMachine, keys.bookie_port)?;
    let store =
        metadata_remote::connect_server(&cluster_settings.metadata.store, &cluster_settings.connect_options).await?;
    let checking = Starting::default();
    let store = checking.wrap(store);
    cluster_version::stored(&*store).await?;
    let cluster = cluster::join(&*store, &cluster_settings.root, cluster_settings.layout).await?;
    let checked = CheckedStore::for_client(store, cluster.root.clone()).await?;
    drop(checking);
    let starting_up = Starting::default();
    let store = starting_up.wrap(checked.clone());
    let admission = Admission::start(keys, &*store, &cluster.root, false).await?;
    let config = recovery_daemon::settings(keys, &identity.id, &identity.host);
    let stats = Arc::new(Stats::default());
    let decommissioner = BookieDecommissioner {
        store: store.clone(),
        root: cluster.root.clone(),
        worker: config.worker.clone(),
        remote: Ok(remote.clone()),
    };
    let daemon = recovery_daemon::start(&store, &cluster.root, remote, config, &stats).await?;
    drop(starting_up);
    let monitor = monitoring::start_for_process(&identity.id.0);
    monitoring::check_store(monitor, &*store);
    recovery_daemon::check_marks(monitor, &store, &cluster.root, &stats);
    let metrics_stats = stats.clone();
    let pages = AutoRecoveryHttpContext {
        store: store.clone(),
        root: cluster.root,
        removal: Arc::new(decommissioner),
        settings: keys.runtime.clone().into(),
        metrics: Arc::new(move || {
            recovery_daemon::families(&metrics_stats).into_iter().chain(process_metrics()).collect()
        }),
    };
    let web = ports.serve(
        http::auto_recovery_router(pages.clone()),
        http::auto_recovery_metrics(pages),
        &admission.access(),
    )?;

    cli_tools::print_line(&process::ready_line());
    cli_tools::print_line(&format!("  recovery  {}", identity.id));
    cli_tools::print_line(&format!("  metadata  {}", cluster_settings.metadata));
    if let Some(address) = web.address {
        cli_tools::print_line(&format!("  admin     http://{address}/api/v1/autorecovery/status"));
    }

    // A branch that ends shuts the process down, so nothing is lost when the others are dropped.
    let result = runtime::select! {
        result = shutdown.wait_unless(checked.until_older()) => result,
        too_new = cluster_version::until_unsupported(&*store) => Err(too_new.into()),
        never = admission.follow(&*store) => match never {},
    };
    monitor.stop();
    daemon.stop().await;
    web.stop().await;
    store.close().await;
    info!("server stopped");
    result
}
