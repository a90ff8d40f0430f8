//! The load manager of a broker in a cluster: the driver of the `load-balancer` crate, which makes the decisions.
//!
//! Every broker reports its load (`reporting`) and stands for election. The leader reads all reports as they change,
//! and moves and splits bundles (`leading`). The other brokers read the reports only when they must choose a broker
//! without the leader (`choosing`). `explaining` shows what the load manager sees and does.

mod choosing;
mod explaining;
mod leading;
pub(crate) mod locality;
mod reporting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, WebAddress};
use leader_election::Role;
use load_balancer::{Balancer, LoadReport, MODULAR_LOAD_MANAGER, Now};
use metadata::{Event, MetadataStore, Watch};
use parking_lot::Mutex;
use tenancy::{OwnershipDriver, Tenancy, metadata_error};
use tokio::time::Instant;

use self::explaining::Journal;
use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::parts::Resources;
use crate::peer_client::PeerClient;
use crate::placement::Placement;
use crate::registration::{REGISTRATIONS, Registration, is_leaving};
use crate::stats_collection::StatsCollector;

pub(crate) use self::choosing::NONE_ALLOWED;
pub use self::explaining::{DecisionCount, LoadExplanation, LoadManagerStats};
pub use self::leading::Rebalancer;
pub use self::reporting::HostSample;

/// The node of the leader among brokers that run Pulsar's extensible load manager. It exists while any of them runs.
const EXTENSIBLE_LEADER: &str = "/loadbalance/extension/leader";

/// Measures this broker's load, follows that of the others, and chooses brokers for bundles.
pub struct LoadManager {
    /// Created on first use, so a standalone broker has none.
    view: OnceLock<Box<LoadView>>,
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    storage: managed_ledger::Context,
    tenancy: Arc<Tenancy>,
    ownership: Arc<OwnershipDriver>,
    registration: Arc<Registration>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    placement: Arc<Placement>,
    stats_collector: Arc<StatsCollector>,
}

/// What this broker knows about the load of the cluster, and what it has decided.
struct LoadView {
    balancer: Mutex<Balancer>,
    journal: Mutex<Journal>,
    /// Until then the leader is not asked, because it did not answer.
    leader_silent_until: Mutex<Now>,
    /// The last measurement of this broker's load, which may be newer than its registration.
    measured: Mutex<Arc<LoadReport>>,
    registrations: tokio::sync::Mutex<Registrations>,
    /// The number of times that reading the registrations has begun.
    reads_begun: AtomicU64,
    started: Instant,
}

/// Which registrations the balancer has seen.
struct Registrations {
    changes: Watch,
    /// The brokers whose report has been read, and has not changed since.
    current: BTreeSet<String>,
    /// The number of the last read that was completed.
    last_read: u64,
}

impl LoadView {
    fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// Returns the admin REST address of a registered broker.
    fn address_of(&self, broker: &str) -> Option<WebAddress> {
        self.balancer.lock().report(broker).map(|report| web_address(report))
    }

    /// Returns the admin REST addresses of the registered brokers, by id.
    fn addresses(&self) -> BTreeMap<String, WebAddress> {
        self.balancer.lock().reports().map(|(id, report)| (id.to_owned(), web_address(report))).collect()
    }
}

impl LoadManager {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        placement: &Arc<Placement>,
        stats_collector: &Arc<StatsCollector>,
    ) -> Arc<Self> {
        Arc::new(Self {
            view: OnceLock::new(),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            storage: resources.storage.clone(),
            tenancy: resources.tenancy.clone(),
            ownership: resources.ownership.clone(),
            registration: resources.registration.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            placement: placement.clone(),
            stats_collector: stats_collector.clone(),
        })
    }

    /// Stands for election, reports the load and, as the leader, runs the `rebalancer`, until the future is dropped. For
    /// a standalone broker it returns at once.
    pub(crate) async fn run(&self, rebalancer: &Rebalancer, probe: impl Fn() -> HostSample + Send + Sync) {
        let Some(election) = &self.registration.election else { return };
        tokio::join!(
            election.run(),
            self.keep_reporting(probe),
            rebalancer.lead_when_elected(election),
            self.watch_for_other_load_managers()
        );
    }

    /// Returns the admin REST addresses of the registered brokers, by id.
    pub(crate) async fn read_addresses(&self) -> Result<BTreeMap<String, WebAddress>, BrokerError> {
        Ok(self.read_reports().await?.addresses())
    }

    /// Returns the admin REST address of a broker that was registered when the reports were last read.
    pub(crate) fn address_of(&self, broker: &str) -> Option<WebAddress> {
        self.view().address_of(broker)
    }

    /// Returns the admin REST addresses of the other registered brokers, by id.
    pub async fn other_brokers(&self) -> Result<BTreeMap<String, WebAddress>, BrokerError> {
        if self.config.initializes_cluster {
            return Ok(BTreeMap::new());
        }
        let mut addresses = self.read_addresses().await?;
        addresses.remove(&self.config.broker_id);
        Ok(addresses)
    }

    /// Returns the load reports of the other registered brokers.
    pub(crate) async fn other_reports(&self) -> Result<Vec<Arc<LoadReport>>, BrokerError> {
        let balancer = self.read_reports().await?.balancer.lock();
        Ok(balancer.reports().filter(|(id, _)| *id != self.config.broker_id).map(|(_, it)| Arc::clone(it)).collect())
    }

    fn view(&self) -> &LoadView {
        let registration = &self.registration;
        self.view.get_or_init(|| {
            let changes = registration.store.watch(REGISTRATIONS);
            Box::new(LoadView {
                balancer: Mutex::default(),
                journal: Mutex::default(),
                leader_silent_until: Mutex::default(),
                measured: Mutex::new(registration.report()),
                registrations: Registrations { changes, current: BTreeSet::new(), last_read: 0 }.into(),
                reads_begun: AtomicU64::new(0),
                started: Instant::now(),
            })
        })
    }

    fn role(&self) -> Role {
        self.registration.election.as_ref().map_or(Role::Unknown, |election| election.role())
    }

    /// Gives the balancer the brokers that are registered now and not leaving, and the reports that have changed.
    async fn read_reports(&self) -> Result<&LoadView, BrokerError> {
        let (view, store) = (self.view(), &self.registration.store);
        let begun_before = view.reads_begun.load(Ordering::SeqCst);
        let mut registrations = view.registrations.lock().await;
        // Callers that wait together share the one read that began after their arrival.
        if registrations.last_read > begun_before {
            return Ok(view);
        }
        let number = view.reads_begun.fetch_add(1, Ordering::SeqCst) + 1;
        let ids: BTreeSet<String> = self.tenancy.brokers().await?.into_iter().collect();
        while let Some(change) = registrations.changes.try_next() {
            match change.path().and_then(|path| path.strip_prefix(REGISTRATIONS)?.strip_prefix('/')) {
                Some(id) => _ = registrations.current.remove(id),
                None if change == Event::Resync => registrations.current.clear(),
                None => {}
            }
        }
        registrations.current.retain(|id| ids.contains(id));
        let known: Vec<String> = view.balancer.lock().reports().map(|(id, _)| id.to_owned()).collect();
        known.iter().filter(|id| !ids.contains(*id)).for_each(|id| view.balancer.lock().remove_broker(id));
        for id in &ids - &registrations.current {
            let path = format!("{REGISTRATIONS}/{id}");
            let node = store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
            match node.map(|node| LoadReport::decode(&node.value)) {
                Some(Ok(report)) if is_leaving(&report) => view.balancer.lock().remove_broker(&id),
                Some(Ok(report)) => view.balancer.lock().set_report(&id, Arc::new(report)),
                Some(Err(error)) => {
                    tracing::warn!(broker = id, %error, "cannot parse the load report of a broker; it gets no bundles");
                    view.balancer.lock().remove_broker(&id);
                }
                None => {
                    view.balancer.lock().remove_broker(&id);
                    continue;
                }
            }
            registrations.current.insert(id);
        }
        debug_assert!(registrations.last_read < number, "load reports are read by one caller at a time");
        registrations.last_read = number;
        Ok(view)
    }

    /// Logs an error when a broker with the extensible load manager joins the cluster.
    async fn watch_for_other_load_managers(&self) {
        let mut changes = self.registration.store.watch(EXTENSIBLE_LEADER);
        while let Some(change) = changes.next().await {
            if matches!(change, Event::Created { .. }) {
                tracing::error!(
                    "a broker with the extensible load manager has joined this cluster, so a bundle can have two owners: \
                     restart that broker with loadManagerClassName={MODULAR_LOAD_MANAGER}"
                );
            }
        }
    }
}

/// Fails with `PreconditionFailed` if a running broker of the cluster has the extensible load manager. Such brokers
/// record their bundles elsewhere, so a bundle could have two owners.
pub(crate) async fn check_load_managers(store: &dyn MetadataStore, own_id: &str) -> Result<(), BrokerError> {
    let refuse = |found: String| {
        let message = format!(
            "cannot join this cluster: {found}, and Hulse implements only the modular load manager; together they would \
             give a bundle two owners. Restart the other brokers with loadManagerClassName={MODULAR_LOAD_MANAGER} first"
        );
        Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))
    };
    if store.exists(EXTENSIBLE_LEADER).await.map_err(|error| metadata_error(EXTENSIBLE_LEADER, error))? {
        return refuse(format!("its brokers run the extensible load manager ({EXTENSIBLE_LEADER} exists)"));
    }
    let ids = store.children(REGISTRATIONS).await.map_err(|error| metadata_error(REGISTRATIONS, error))?;
    for id in ids.iter().filter(|id| *id != own_id) {
        let path = format!("{REGISTRATIONS}/{id}");
        let node = store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
        // The extensible load manager of Pulsar 4.0.1 leaves a persistent node behind when its broker is killed.
        let report = node.filter(|node| node.stat.ephemeral).and_then(|node| LoadReport::decode(&node.value).ok());
        if report.and_then(|report| report.load_manager_class_name).is_some_and(|class| class.contains("Extensible")) {
            return refuse(format!("broker {id} runs the extensible load manager"));
        }
    }
    Ok(())
}

pub(crate) fn web_address(report: &LoadReport) -> WebAddress {
    WebAddress { url: report.web_service_url.clone().unwrap_or_default(), url_tls: report.web_service_url_tls.clone() }
}

#[cfg(test)]
mod tests {
    use metadata::{CreateMode, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn only_a_running_broker_with_the_extensible_load_manager_prevents_the_start() {
        let (other, own) = ("/loadbalance/brokers/other:1", "/loadbalance/brokers/own:1");
        for (path, class, mode, is_refused) in [
            (EXTENSIBLE_LEADER, "", CreateMode::Ephemeral, true),
            (other, "a.ExtensibleLoadManagerImpl", CreateMode::Ephemeral, true),
            (other, "a.ExtensibleLoadManagerImpl", CreateMode::Persistent, false),
            (own, "a.ExtensibleLoadManagerImpl", CreateMode::Ephemeral, false),
            (other, MODULAR_LOAD_MANAGER, CreateMode::Ephemeral, false),
        ] {
            let store = MemoryStore::new();
            store.create(path, format!(r#"{{"loadManagerClassName":"{class}"}}"#).into(), mode).await.unwrap();
            let refusal = check_load_managers(&store, "own:1").await.err();
            assert_eq!(refusal.is_some_and(|it| it.message.contains("extensible")), is_refused, "{path} {class}");
        }
    }
}
