//! Runs auto-recovery, inside a bookie or as a separate process: its settings, its metrics, and the admin API's
//! requests to recover or decommission a bookie.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use auto_recovery::auditor::{AuditorConfig, Check, ElectionProtocol};
use auto_recovery::stats::Timed;
use auto_recovery::worker::{DeferralConfig, Outcome};
use auto_recovery::{
    Catalog, Daemon, DaemonConfig, Decommission, Locks, Repairer, Stats, UnderReplication, WorkerConfig,
};
use bookie_server::http::{BookieRemoval, Family, RemovalRefused, Summary};
use bookkeeper_proto::{BookieId, LedgersRoot};
use conditions::{Findings, Monitor, list};
use hulse_config::{Bookie as Keys, PolicyClass};
use ledger::directory::RemoteBookies;
use ledger::placement::{Minimum, Policy};
use ledger::remote::RemoteConfig;
use metadata::{Expected, MetadataStore};
use runtime::{BackgroundJob, TaskKind, random};
use tokio::runtime::Handle;
use tracing::{info, warn};

/// The interval between scans of all ledger metadata while a bookie is being decommissioned.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Builds the daemon's settings from the keys. `id` is the id of the bookie with this configuration, and `host` is the
/// holder name that is written into ledger locks.
pub(crate) fn settings(keys: &Keys, id: &BookieId, host: &str) -> DaemonConfig {
    let ms = |number: u32| Duration::from_millis(u64::from(number));
    let checks = [
        (Check::Fragments, keys.auditor_periodic_check_interval),
        (Check::Placement, keys.auditor_placement_check_interval),
        (Check::Replicas, keys.auditor_replicas_check_interval),
    ];
    let checks = checks.into_iter().filter_map(|(check, interval)| Some((check, Duration::from_secs(interval.0?))));
    DaemonConfig {
        id: id.clone(),
        election: match keys.metadata_service_uri.starts_with("metadata-store:") {
            true => ElectionProtocol::Pulsar,
            false => ElectionProtocol::BookKeeper,
        },
        auditor: AuditorConfig {
            bookie_check_interval: keys.auditor_periodic_bookie_check_interval.0.map(Duration::from_secs),
            check_intervals: checks.collect(),
        },
        lost_bookie_recovery_delay: keys.lost_bookie_recovery_delay,
        stores_mark_time: keys.under_replicated_mark_times,
        worker: WorkerConfig {
            holder: host.to_owned(),
            waits: DeferralConfig {
                open_ledger: ms(keys.open_ledger_rereplication_grace_period),
                initial_backoff: ms(keys.rw_rereplicate_backoff_ms.0),
                max_backoff: ms(keys.lock_release_of_failed_ledger_grace_period),
            },
            batch_size: keys.rereplication_entry_batch_size.0 as usize,
            bytes_per_second: keys.replication_rate_by_bytes.0,
            policy: policy(keys),
            repairs_placement: keys.repairs_placement,
        },
    }
}

fn policy(keys: &Keys) -> Policy {
    let racks = Minimum { count: keys.min_racks.0 as usize, is_enforced: keys.enforces_min_racks };
    match keys.placement_policy {
        PolicyClass::Random => Policy::Random,
        PolicyClass::RackAware => Policy::RackAware { racks },
        PolicyClass::RegionAware => Policy::region_aware(keys.durable_regions as usize, racks),
        PolicyClass::ZoneAware => Policy::ZoneAware {
            zones: Minimum { count: keys.min_zones.0 as usize, is_enforced: keys.enforces_zones },
            desired_zones: keys.desired_zones.0 as usize,
        },
    }
}

/// Starts the daemon on the current runtime. `remote` configures its connections to bookies.
pub(crate) async fn start(
    store: &Arc<dyn MetadataStore>,
    root: &LedgersRoot,
    remote: RemoteConfig,
    config: DaemonConfig,
    stats: &Arc<Stats>,
) -> Result<Daemon, auto_recovery::NodeError> {
    let bookies = RemoteBookies::new(store.clone(), root.clone(), remote, Handle::current());
    Daemon::start(store.clone(), root.clone(), Arc::new(bookies), config, stats.clone()).await
}

/// Counts the ledgers that are marked as under-replicated, while this process is the auditor.
pub(crate) fn check_marks(monitor: &Monitor, store: &Arc<dyn MetadataStore>, root: &LedgersRoot, stats: &Arc<Stats>) {
    let check = MarkedLedgers { marks: UnderReplication::new(store.clone(), root), stats: stats.clone() };
    monitor.add("the under-replicated ledgers", crate::monitoring::LONG_PERIOD, check);
}

struct MarkedLedgers {
    marks: UnderReplication,
    stats: Arc<Stats>,
}

impl conditions::Check for MarkedLedgers {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        if self.stats.auditor.is_auditor.load(Ordering::Relaxed) > 0 {
            let count = self.marks.count().await.map_err(|error| error.to_string())?;
            found.judge(&list::UNDER_REPLICATED, count as f64, &[]);
        }
        Ok(())
    }
}

/// Recovers and decommissions bookies on request of the admin API.
pub(crate) struct BookieDecommissioner {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) root: LedgersRoot,
    pub(crate) worker: WorkerConfig,
    /// The settings for connections to bookies, or the reason why they are invalid.
    pub(crate) remote: Result<RemoteConfig, String>,
}

impl BookieDecommissioner {
    fn catalog(&self) -> Catalog {
        Catalog { store: self.store.clone(), root: self.root.clone() }
    }
}

#[async_trait]
impl BookieRemoval for BookieDecommissioner {
    fn recover(&self, bookie: BookieId, delete_cookie: bool) {
        let remote = match &self.remote {
            Ok(remote) => remote.clone(),
            Err(why) => return warn!(%bookie, why, "cannot recover the bookie's ledgers"),
        };
        let (store, root, catalog) = (self.store.clone(), self.root.clone(), self.catalog());
        let nodes = UnderReplication::new(store.clone(), &root);
        let bookies = RemoteBookies::new(store, root, remote, Handle::current());
        let mut locks = Locks::new(nodes, self.worker.holder.clone(), random::value());
        let repairer = Repairer::new(catalog.clone(), Arc::new(bookies), &self.worker, Arc::default());
        // As in BookKeeper, the request does not wait for the recovery. If the process exits, each ledger is either
        // fully recovered or unchanged.
        runtime::spawn(TaskKind::Critical("recovering a bookie"), async move {
            let repairer = repairer.without(vec![bookie.clone()]);
            match recover_all(&catalog, repairer, &mut locks, &bookie, delete_cookie).await {
                Ok(ledgers) => info!(%bookie, ledgers, "recovered the bookie's ledgers"),
                Err(why) => warn!(%bookie, why, "cannot recover the bookie's ledgers"),
            }
            // Retry until the locks are released; otherwise no other worker could repair these ledgers while this
            // process runs.
            let mut job = BackgroundJob::new("release the locks of ledgers");
            while job.record(locks.release_all().await).is_none() {
                job.back_off().await;
            }
        });
    }

    async fn decommission(&self, bookie: BookieId) -> Result<(), RemovalRefused> {
        let nodes = UnderReplication::new(self.store.clone(), &self.root);
        let decommission =
            Decommission { catalog: self.catalog(), nodes, bookie: bookie.clone(), poll_interval: RESCAN_INTERVAL };
        decommission.check().await.map_err(|error| RemovalRefused { reason: cli_tools::chain(&error) })?;
        runtime::spawn(TaskKind::Job("decommissioning a bookie"), async move {
            match decommission.run(|left| info!(bookie = %decommission.bookie, left, "decommissioning the bookie; `left` ledgers still have to be re-replicated")).await {
                Ok(()) => info!(%bookie, "no ledger needs the bookie any more; its cookie may be deleted"),
                Err(error) => warn!(%bookie, error = cli_tools::chain(&error), "cannot decommission the bookie"),
            }
        });
        Ok(())
    }
}

async fn recover_all(
    catalog: &Catalog,
    mut repairer: Repairer,
    locks: &mut Locks,
    bookie: &BookieId,
    delete_cookie: bool,
) -> Result<usize, String> {
    let mut index = catalog.index().await.map_err(|error| cli_tools::chain(&error))?;
    let ledgers = index.remove(bookie).unwrap_or_default();
    for ledger in &ledgers {
        if !locks.claim(*ledger).await.map_err(|error| cli_tools::chain(&error))? {
            return Err(format!("ledger {ledger} is locked by another replication worker"));
        }
        let done = repairer.repair(*ledger, true).await;
        locks.release(*ledger).await.map_err(|error| cli_tools::chain(&error))?;
        match done.map_err(|error| format!("ledger {ledger}: {}", cli_tools::chain(&error)))?.outcome {
            Outcome::Complete => {}
            outcome => return Err(format!("ledger {ledger} was not fully recovered: {outcome:?}")),
        }
    }
    if delete_cookie {
        let path = catalog.root.cookie(bookie);
        match catalog.store.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => return Err(cli_tools::chain(&error)),
            _ => {}
        }
    }
    Ok(ledgers.len())
}

/// Returns the metrics of auto-recovery, under BookKeeper's names.
pub(crate) fn families(stats: &Stats) -> Vec<Family> {
    let (auditor, worker) = (&stats.auditor, &stats.worker);
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
    let counter = |name: &str, value: &AtomicU64| Family::counter(name, read(value));
    let gauge = |name: &str, value: &AtomicU64| Family::gauge(name, read(value));
    let timed = |name: &str, timed: &Timed| {
        let of = |count: &AtomicU64, sum: &AtomicU64| Summary {
            count: count.load(Ordering::Relaxed),
            sum: read(sum),
            quantiles: Vec::new(),
        };
        Family::summary(name, &of(&timed.succeeded, &timed.succeeded_ms), &of(&timed.failed, &timed.failed_ms))
    };
    // BookKeeper keeps these as summaries, and its dashboards query their parts.
    let part = |name: &str, value: &AtomicU64| {
        let mut family = counter(name, value);
        family.metrics[0].labels.push(("success", "true".to_owned()));
        family
    };
    vec![
        part("auditor_NUM_UNDER_REPLICATED_LEDGERS_count", &auditor.under_replicated),
        part("auditor_NUM_UNDER_REPLICATED_LEDGERS_sum", &auditor.under_replicated),
        part("replication_worker_NUM_BYTES_READ_sum", &worker.bytes_read),
        part("replication_worker_NUM_BYTES_WRITTEN_sum", &worker.bytes_written),
        gauge("hulse_is_auditor", &auditor.is_auditor),
        counter("auditor_NUM_UNDER_REPLICATED_LEDGERS", &auditor.under_replicated),
        counter("auditor_NUM_BOOKIE_AUDITS_DELAYED", &auditor.delayed),
        gauge("hulse_delayed_bookie_audits", &auditor.delayed_now),
        counter("auditor_NUM_LEDGERS_CHECKED", &auditor.ledgers_checked),
        timed("auditor_BOOKIE_TO_LEDGERS_MAP_CREATION_TIME", &auditor.indexing),
        timed("auditor_URL_PUBLISH_TIME_FOR_LOST_BOOKIE", &auditor.marking),
        timed("auditor_CHECK_ALL_LEDGERS_TIME", &auditor.fragment_checks),
        timed("auditor_PLACEMENT_POLICY_CHECK_TIME", &auditor.placement_checks),
        gauge("auditor_NUM_LEDGERS_NOT_ADHERING_TO_PLACEMENT_POLICY", &auditor.misplaced),
        gauge("auditor_NUM_LEDGERS_SOFTLY_ADHERING_TO_PLACEMENT_POLICY", &auditor.softly_placed),
        timed("auditor_REPLICAS_CHECK_TIME", &auditor.replicas_checks),
        gauge("auditor_NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY", &auditor.without_replica),
        gauge("auditor_NUM_LEDGERS_HAVING_LESS_THAN_AQ_REPLICAS_OF_AN_ENTRY", &auditor.below_ack_quorum),
        gauge("auditor_NUM_LEDGERS_HAVING_LESS_THAN_WQ_REPLICAS_OF_AN_ENTRY", &auditor.below_write_quorum),
        timed("replication_worker_rereplicate", &worker.rereplications),
        counter("replication_worker_NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED", &worker.ledgers),
        counter("replication_worker_NUM_NOT_ADHERING_PLACEMENT_LEDGERS_REPLICATED", &worker.placement_repairs),
        counter("replication_worker_NUM_ENTRIES_READ", &worker.entries_read),
        counter("replication_worker_NUM_BYTES_READ", &worker.bytes_read),
        counter("replication_worker_NUM_ENTRIES_WRITTEN", &worker.entries_written),
        counter("replication_worker_NUM_BYTES_WRITTEN", &worker.bytes_written),
        counter("replication_worker_NUM_DEFER_LEDGER_LOCK_RELEASE_OF_FAILED_LEDGER", &worker.deferred),
    ]
}
