//! Starts the [`Comparison`] of a bookie that has crashed, or whose disks went back in time.

use std::sync::Arc;

use auto_recovery::{Catalog, CatalogError, Comparison, Repairer};
use bookie::Storage;
use bookie_server::cluster::Cluster;
use bookie_server::continuity::Doubt;
use bookkeeper_proto::BookieId;
use ledger::directory::{LocalBookie, RemoteBookies};
use ledger::remote::RemoteConfig;
use metadata::MetadataStore;
use runtime::{Backoff, TaskKind};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tracing::info;

use super::{Budget, Setup};
use crate::bookie_access::InProcess;
use crate::process::AnyError;
use crate::recovery_daemon;

/// The bookie must not serve before this returns. If the task is aborted, the next start compares again.
pub(super) async fn start(
    &Setup { keys, repairs, node, memory, .. }: &Setup<'_>,
    store: &Arc<dyn MetadataStore>,
    (cluster, id): (&Cluster, &BookieId),
    storage: &Arc<Storage>,
    remote: &Result<RemoteConfig, String>,
) -> Result<Option<JoinHandle<()>>, AnyError> {
    let Some(doubt) = Doubt::read(&**store, cluster, id).await? else { return Ok(None) };
    let is_behind = doubt == Doubt::Behind;
    let waits_for_all = is_behind && !repairs.accept_log_loss && !repairs.accept_lost_folders;
    let remote = match remote {
        Ok(remote) => remote,
        Err(why) if waits_for_all => {
            return Err(
                format!("the directories have lost entries, and cannot be compared with other bookies: {why}").into()
            );
        }
        Err(why) => {
            info!(why, "the ledgers cannot be compared with other bookies");
            return Ok(Doubt::end(&**store, cluster, id).await.map(|()| None)?);
        }
    };
    let catalog = Catalog { store: store.clone(), root: cluster.root.clone() };
    let ledgers = match catalog.ledgers().await {
        // A stray node, which garbage collection reports, must not keep a bookie down after a mere crash.
        Err(CatalogError::Unexpected(_)) if !waits_for_all => storage.ledgers(),
        listed => listed?,
    };
    let bookies = || RemoteBookies::new(store.clone(), cluster.root.clone(), remote.clone(), Handle::current());
    let worker = recovery_daemon::settings(keys, id, &id.0).worker;
    let repairer = Repairer::new(catalog.clone(), Arc::new(bookies()), &worker, Arc::default());
    let (access, storage) = (InProcess::new(storage.clone(), Budget::divide(memory).responses, 0), storage.clone());
    let comparison = Comparison {
        catalog,
        bookies: bookies(),
        local: LocalBookie { id: id.clone(), access: Arc::new(access) },
        doubt_up_to: Box::new(move |ledger, last| storage.doubts().set(ledger, last)),
        is_behind,
        waits_for_all,
        fills_gaps: node.is_none(),
    };
    comparison.begin(&ledgers).await?;
    let (cluster, id) = (cluster.clone(), id.clone());
    Ok(Some(runtime::spawn(TaskKind::Critical("comparing replicas"), async move {
        comparison.finish(ledgers, repairer).await;
        let mut backoff = Backoff::from_millis(1000, 60_000);
        while Doubt::end(&*comparison.catalog.store, &cluster, &id).await.is_err() {
            backoff.wait().await;
        }
        info!(?doubt, "compared this bookie's ledgers with their other replicas");
    })))
}
