//! Runs the leveling of disks in a node, and gives it the node's storage and what its broker knows of retention.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use auto_recovery::{Catalog, DiskReporter, Leveler, LevelingError, LevelingProgress, OwnDisk, Usage};
use bookie::{Occupancy, Storage};
use bookie_server::garbage::Collector;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata};
use broker::api::{Broker, TopicName};
use cluster_version::Feature;
use hulse_config::Bookie as BookieKeys;
use metadata::MetadataStore;
use parking_lot::Mutex;
use runtime::BackgroundJob;
use runtime::clock::since_start;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::process::AnyError;

/// For how long the answers about retention are used again. A topic's ledgers are tried at different times.
const ENDINGS_LIFETIME: Duration = Duration::from_secs(300);

/// The part of a node's answer to `hulse node status` that is about leveling.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Summary {
    moved_bytes: u64,
    left_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    hindrance: Option<String>,
}

/// What the leveling takes from its node.
pub(super) struct Parts {
    pub(super) id: BookieId,
    pub(super) store: Arc<dyn MetadataStore>,
    pub(super) storage: Arc<Storage>,
    pub(super) collector: Collector,
    /// Has the broker once it has started.
    pub(super) broker: watch::Receiver<Option<Broker>>,
    pub(super) progress: Arc<Mutex<LevelingProgress>>,
}

struct NodeDisk {
    storage: Arc<Storage>,
    collector: tokio::sync::Mutex<Collector>,
    broker: watch::Receiver<Option<Broker>>,
    check_interval: Duration,
    endings: Mutex<Endings>,
}

/// The ledgers of each topic that will soon be deleted.
#[derive(Default)]
struct Endings {
    /// When the first of them were asked for.
    since: Duration,
    topics: BTreeMap<TopicName, Vec<LedgerId>>,
}

/// Returns the task of the leveling, which begins when the broker has started and the cluster version allows it.
pub(super) fn task(parts: Parts, keys: &BookieKeys) -> Result<impl Future<Output = ()> + Send + use<>, AnyError> {
    let Parts { id, store, storage, collector, mut broker, progress } = parts;
    let check_interval = Duration::from_millis(keys.disk_check_interval.0.into());
    let disk = Arc::new(NodeDisk {
        storage,
        collector: collector.into(),
        broker: broker.clone(),
        check_interval,
        endings: Mutex::default(),
    });
    // With the statistics of repair, moves would count as catching up.
    let (repairer, locks) = super::repair_tools(&store, keys, &id, Arc::default())?;
    let margin = keys.disk_leveling_margin.0;
    Ok(async move {
        if broker.wait_for(Option::is_some).await.is_err() {
            return;
        }
        let catalog = super::catalog(&store);
        let finalizations = store.watch(cluster_version::NODE).into_stream();
        let job = BackgroundJob::new("check whether the cluster version allows leveling");
        job.until(finalizations, || catalog.allows(Feature::DiskLeveling)).await;
        let reporting = DiskReporter::new(store, &id, disk.clone()).report_every(check_interval);
        let removal_lock = super::removal::LOCK;
        let leveler = Leveler { id, disk, repairer, locks, margin, check_interval, removal_lock, progress };
        match margin > 0.0 {
            true => _ = tokio::join!(reporting, Box::pin(leveler.run())),
            false => reporting.await,
        }
    })
}

/// `hulse node pause-leveling` and `resume-leveling`.
pub(super) async fn set_paused(catalog: &Catalog, is_paused: bool) -> Result<(), AnyError> {
    auto_recovery::set_leveling_paused(catalog, is_paused).await?;
    cli_tools::print_line(match is_paused {
        true => "leveling is paused; each node completes the ledger that it is moving",
        false => "leveling is on",
    });
    Ok(())
}

/// Returns the lines of `hulse node status` for the nodes that store more than their share.
pub(super) fn describe<'a>(summaries: impl Iterator<Item = &'a Summary>) -> Vec<String> {
    let mut groups = BTreeMap::<Option<&str>, Vec<&Summary>>::new();
    for summary in summaries {
        groups.entry(summary.hindrance.as_deref()).or_default().push(summary);
    }
    let line = |(hindrance, group): (Option<&str>, Vec<&Summary>)| {
        let megabytes = |part: fn(&Summary) -> u64| group.iter().map(|one| part(one)).sum::<u64>().div_ceil(1 << 20);
        let (moved, left) = (megabytes(|one| one.moved_bytes), megabytes(|one| one.left_bytes));
        let waiting = hindrance.map(|why| format!("; waiting because {why}")).unwrap_or_default();
        format!(
            "leveling: {} nodes have moved {moved} MB to emptier ones, and have {left} MB to go{waiting}",
            group.len()
        )
    };
    groups.into_iter().map(line).collect()
}

impl Summary {
    /// Returns `None` for a node that stores no more than its share.
    pub(super) fn of(LevelingProgress { moved_bytes, left_bytes, hindrance }: LevelingProgress) -> Option<Summary> {
        let hindrance = hindrance.map(|why| why.to_string());
        (left_bytes > 0 || hindrance.is_some()).then_some(Summary { moved_bytes, left_bytes, hindrance })
    }
}

#[async_trait]
impl OwnDisk for NodeDisk {
    fn ledgers(&self) -> Vec<LedgerId> {
        self.storage.ledgers()
    }

    async fn measure(&self) -> Result<(Usage, u64), LevelingError> {
        let storage = self.storage.clone();
        let Occupancy { total_bytes, used_bytes, reclaimable_bytes } =
            runtime::blocking("measuring the disks", move || storage.occupancy()).await??;
        Ok((Usage { used_bytes, total_bytes }, reclaimable_bytes))
    }

    async fn reclaim(&self) {
        self.storage.compact_ahead_of_schedule();
        while self.storage.compaction_status().major.forced {
            tokio::time::sleep(self.check_interval).await;
        }
    }

    async fn ends_soon(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> bool {
        // A cursor replaces its ledger within hours.
        if metadata.custom_text("pulsar/cursor").is_some() {
            return true;
        }
        let is_of_log = metadata.custom_text("component") == Some("managed-ledger");
        let name = metadata.custom_text("pulsar/managed-ledger").filter(|_| is_of_log);
        let Some(topic) = name.and_then(|name| TopicName::from_managed_ledger_name(name).ok()) else { return false };
        if let Some(known) = self.endings.lock().of(&topic) {
            return known.contains(&ledger);
        }
        let Some(broker) = self.broker.borrow().clone() else { return false };
        // A ledger that is moved in vain costs only its copy.
        let ending = broker.closed_topics().ledgers_ending_soon(&topic).await.unwrap_or_default();
        self.endings.lock().topics.entry(topic).or_insert(ending).contains(&ledger)
    }

    async fn delete_surplus(&self, ledger: LedgerId) -> Result<bool, LevelingError> {
        Ok(self.collector.lock().await.delete_if_elsewhere(ledger).await?)
    }
}

impl Endings {
    fn of(&mut self, topic: &TopicName) -> Option<&Vec<LedgerId>> {
        if since_start() > self.since + ENDINGS_LIFETIME {
            *self = Endings { since: since_start(), topics: BTreeMap::new() };
        }
        self.topics.get(topic)
    }
}
