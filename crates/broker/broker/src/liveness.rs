//! Watches the other brokers with heartbeats, so that one that is frozen, or whose machine is gone, is replaced long
//! before its session expires. Silence only raises the suspicion: [`Failover`] decides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ledger::Ledgers;
use load_balancer::LoadReport;
use metadata::{Event, MetadataStore};
use parking_lot::Mutex;
use runtime::{Cutoff, Heartbeat, Liveness};
use tenancy::{Failover, NamespaceEphemeralData};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::load_manager::LoadManager;
use crate::probing::host_and_port;
use crate::registration::REGISTRATIONS;

/// The pause between two probes of a broker, and between two looks at the registration of a silent one.
const INTERVAL: Duration = Duration::from_millis(500);

/// A broker is suspected when its last answer is this old.
const TIMEOUT: Duration = Duration::from_millis(2500);

/// What this broker has found out about the others, each by the URL of its admin REST API. Cheap to clone.
#[derive(Clone, Default)]
pub struct PeerLiveness(Arc<Mutex<BTreeMap<String, Peer>>>);

#[derive(Default)]
struct Peer {
    is_silent: bool,
    cutoff: Cutoff,
}

/// A process of another broker that has, or recently had, a registration.
#[derive(Clone, Copy)]
struct Watched {
    started_ms: u64,
    unregistered_at: Option<Instant>,
}

/// Runs the heartbeats of one broker.
pub(crate) struct PeerMonitor<'a> {
    pub(crate) liveness: &'a PeerLiveness,
    pub(crate) failover: &'a Failover,
    /// Is told whether all brokers are Hulse's.
    pub(crate) ledgers: &'a Ledgers,
    pub(crate) load_manager: &'a LoadManager,
    pub(crate) store: &'a dyn MetadataStore,
}

impl PeerLiveness {
    /// Returns the switch that is set while a silent broker is taken for dead. Whatever waits for that broker uses it.
    pub fn cutoff(&self, url: &str, url_tls: Option<&str>) -> Cutoff {
        let mut peers = self.0.lock();
        peers.retain(|_, peer| peer.cutoff.is_shared());
        peers.entry(url_tls.filter(|_| url.is_empty()).unwrap_or(url).to_owned()).or_default().cutoff.clone()
    }

    pub(crate) fn is_silent(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|peer| peer.is_silent)
    }

    /// Returns whether this is a change. The caller must hold the broker's cutoff.
    fn set_silent(&self, name: &str, is_silent: bool) -> bool {
        self.0.lock().get_mut(name).is_some_and(|peer| std::mem::replace(&mut peer.is_silent, is_silent) != is_silent)
    }
}

impl PeerMonitor<'_> {
    /// Returns when the metadata store is closed.
    pub(crate) async fn run(&self) {
        let (registered, mut latest) = watch::channel(Vec::new());
        let heartbeats = async {
            let (mut running, mut all) = (FuturesUnordered::new(), BTreeMap::<String, watch::Sender<Watched>>::new());
            loop {
                // Both branches are cancel-safe.
                runtime::select! {
                    _ = latest.changed() => {}
                    Some(()) = running.next() => {}
                }
                all.retain(|_, watched| !watched.is_closed());
                for watched in all.values() {
                    watched.send_modify(|watched| _ = watched.unregistered_at.get_or_insert_with(Instant::now));
                }
                let reports: Vec<Arc<LoadReport>> = latest.borrow().clone();
                for report in reports {
                    let (broker, now) =
                        (addresses(&report), Watched { started_ms: report.start_timestamp, unregistered_at: None });
                    let watched = all.entry(broker.name().to_owned()).or_insert_with(|| {
                        let (sender, receiver) = watch::channel(now);
                        running.push(self.watch_broker(broker, receiver));
                        sender
                    });
                    watched.send_replace(now);
                }
            }
        };
        // Only the first branch ends. The heartbeats go on while it waits for the store.
        runtime::select! {
            () = self.follow_registrations(&registered) => {}
            () = heartbeats => {}
        }
    }

    async fn follow_registrations(&self, registered: &watch::Sender<Vec<Arc<LoadReport>>>) {
        let mut changes = self.store.watch(REGISTRATIONS);
        loop {
            let Ok(mut reports) = self.load_manager.other_reports().await else {
                sleep(INTERVAL).await;
                continue;
            };
            let brokers = reports.len();
            // A Java broker may pause for seconds to collect garbage, so it is left to its session.
            reports.retain(|report| report.broker_version_string.as_ref().is_some_and(|it| it.starts_with("hulse")));
            self.ledgers.allow_overlap(reports.len() == brokers);
            registered.send_replace(reports);
            loop {
                match changes.next().await {
                    None => return,
                    Some(Event::Created { .. } | Event::Deleted { .. } | Event::Resync) => break,
                    Some(Event::Modified { .. } | Event::ChildrenChanged { .. }) => {}
                }
            }
        }
    }

    /// Returns when the broker has left the cluster.
    async fn watch_broker(&self, broker: NamespaceEphemeralData, watched: watch::Receiver<Watched>) {
        let (name, changed) = (broker.name(), tokio::sync::Notify::new());
        let (cutoff, started_ms) = (self.liveness.cutoff(name, None), watched.borrow().started_ms);
        let probing = async {
            let mut heartbeat = Heartbeat::new(host_and_port(name).unwrap_or_default(), INTERVAL, TIMEOUT);
            loop {
                let (found, now) = (heartbeat.check().await, *watched.borrow());
                // The bundles of a broker stay in its name until its session expires.
                let has_left = |at: Instant| {
                    found == Liveness::Refused || at.elapsed() / 2 > self.store.session().current().timeout
                };
                if now.started_ms != started_ms || now.unregistered_at.is_some_and(has_left) {
                    return;
                }
                if self.liveness.set_silent(name, found == Liveness::Silent) {
                    cutoff.set(false);
                    changed.notify_one();
                }
            }
        };
        let judging = async {
            loop {
                // A timeout and a change lead to the same check.
                if timeout(INTERVAL, changed.notified()).await.is_ok() || self.liveness.is_silent(name) {
                    let is_gone = self.failover.examine(&broker).await;
                    cutoff.set(is_gone && self.liveness.is_silent(name));
                }
            }
        };
        // A check that is dropped concerns a process that has ended.
        runtime::select! {
            () = probing => {}
            () = judging => {}
        }
        self.liveness.set_silent(name, false);
        cutoff.set(false);
    }
}

pub(crate) fn addresses(report: &LoadReport) -> NamespaceEphemeralData {
    NamespaceEphemeralData {
        native_url: report.pulsar_service_url.clone().unwrap_or_default(),
        native_url_tls: report.pulsar_service_url_tls.clone(),
        http_url: report.web_service_url.clone().unwrap_or_default(),
        http_url_tls: report.web_service_url_tls.clone(),
        ..NamespaceEphemeralData::default()
    }
}
