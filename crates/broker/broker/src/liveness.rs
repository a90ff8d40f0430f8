//! Watches the other brokers with heartbeats, so that one that is frozen, or whose machine is gone, is replaced long
//! before its session expires. Silence only raises the suspicion: [`Failover`] decides.
//!
//! The brokers form a ring, in which each watches the next [`WATCHERS`]. A watcher deletes the registration of a silent
//! broker, and all brokers watch one whose registration is gone. [`listening`] receives the heartbeats of one broker, and
//! [`own_shards`] decides whether this broker sends any.

mod listening;
mod own_shards;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ledger::Ledgers;
use load_balancer::LoadReport;
use metadata::{Event, MetadataStore};
use parking_lot::Mutex;
use rate_limit::aligned_pause;
use runtime::{Cutoff, Liveness, Silence, clock};
use tenancy::{Failover, NamespaceEphemeralData};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::own_shards::watch_shards;
use crate::load_manager::LoadManager;
use crate::registration::{REGISTRATIONS, is_of_hulse};

/// The pause between two heartbeats, and between two looks at the registration of a silent broker.
const INTERVAL: Duration = PeerLiveness::HEARTBEAT_INTERVAL;

/// A broker is suspected when its last heartbeat is this old.
const TIMEOUT: Duration = Duration::from_millis(2500);

/// Silence is counted in ticks and not read from the clock, so that a pause of this process counts as one tick.
const TICK: Duration = Duration::from_millis(250);

/// The number of brokers that watch a registered one.
const WATCHERS: usize = 3;

/// What this broker has found out about the others, each by the URL of its admin REST API. Cheap to clone.
#[derive(Clone, Default)]
pub struct PeerLiveness {
    peers: Arc<Mutex<BTreeMap<String, Peer>>>,
    has_hanging_shard: Arc<AtomicBool>,
}

#[derive(Default)]
struct Peer {
    /// `None` unless the broker is watched from here.
    is_silent: Option<bool>,
    cutoff: Cutoff,
}

/// A process of another broker that has, or recently had, a registration.
#[derive(Clone, Copy)]
struct Watched {
    started_ms: u64,
    role: Role,
}

/// Why a broker is watched from here.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    NextInRing,
    UnregisteredSince(Instant),
    /// Other brokers watch it now.
    None,
}

/// Runs the heartbeats of one broker.
pub(crate) struct PeerMonitor<'a> {
    /// The URL of this broker's admin REST API.
    pub(crate) own_name: &'a str,
    /// Opens the stream of heartbeats of the broker with such a name.
    pub(crate) dial: &'a client::Dial,
    pub(crate) liveness: &'a PeerLiveness,
    pub(crate) failover: &'a Failover,
    /// Is told whether all brokers are Hulse's.
    pub(crate) ledgers: &'a Ledgers,
    pub(crate) load_manager: &'a LoadManager,
    pub(crate) store: &'a dyn MetadataStore,
}

impl PeerLiveness {
    pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

    /// Returns the time until the next heartbeat. All watchers get theirs in one wake-up.
    pub fn heartbeat_pause() -> Duration {
        aligned_pause(INTERVAL, clock::since_start())
    }

    /// Whether this broker must send no heartbeats.
    pub fn has_hanging_shard(&self) -> bool {
        self.has_hanging_shard.load(Ordering::Relaxed)
    }

    /// Returns the switch that is set while a silent broker is taken for dead. Whatever waits for that broker uses it.
    pub fn cutoff(&self, url: &str, url_tls: Option<&str>) -> Cutoff {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| peer.cutoff.is_shared());
        peers.entry(url_tls.filter(|_| url.is_empty()).unwrap_or(url).to_owned()).or_default().cutoff.clone()
    }

    pub(crate) fn is_silent(&self, name: &str) -> bool {
        self.silence_of(name) == Some(true)
    }

    /// Returns whether a broker is silent, if it is watched from here.
    pub(crate) fn silence_of(&self, name: &str) -> Option<bool> {
        self.peers.lock().get(name)?.is_silent
    }

    /// Returns whether this is a change. The caller must hold the broker's cutoff.
    fn set_silent(&self, name: &str, is_silent: Option<bool>) -> bool {
        self.peers
            .lock()
            .get_mut(name)
            .is_some_and(|peer| std::mem::replace(&mut peer.is_silent, is_silent) != is_silent)
    }
}

impl PeerMonitor<'_> {
    /// Returns when the metadata store is closed.
    pub(crate) async fn run(&self) {
        let (registered, mut latest) = watch::channel(Vec::new());
        let heartbeats = async {
            let (mut running, mut all) = (FuturesUnordered::new(), BTreeMap::<String, watch::Sender<Watched>>::new());
            let mut known = BTreeMap::<String, Arc<LoadReport>>::new();
            loop {
                // Both branches are cancel-safe.
                runtime::select! {
                    _ = latest.changed() => {}
                    Some(()) = running.next() => {}
                }
                all.retain(|_, watched| !watched.is_closed());
                let named = |report: &Arc<LoadReport>| (addresses(report).name().to_owned(), report.clone());
                let before = std::mem::replace(&mut known, latest.borrow().iter().map(named).collect());
                let next = next_in_ring(self.own_name, known.keys().map(String::as_str));
                for (name, report) in before.iter().filter(|(name, _)| !known.contains_key(*name)).chain(&known) {
                    let role = match known.contains_key(name) {
                        true if next.contains(&name.as_str()) => Role::NextInRing,
                        true => Role::None,
                        false => Role::UnregisteredSince(Instant::now()),
                    };
                    let now = Watched { started_ms: report.start_timestamp, role };
                    if let Some(watched) = all.get(name) {
                        watched.send_replace(now);
                    } else if role != Role::None {
                        let (sender, receiver) = watch::channel(now);
                        running.push(self.watch_broker(addresses(report), receiver));
                        all.insert(name.clone(), sender);
                    }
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
            reports.retain(|report| is_of_hulse(report));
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

    /// Returns when the broker has left the cluster or restarted, or is for others to watch.
    async fn watch_broker(&self, broker: NamespaceEphemeralData, watched: watch::Receiver<Watched>) {
        let (name, changed) = (broker.name(), tokio::sync::Notify::new());
        let (cutoff, first, mut updates) = (self.liveness.cutoff(name, None), *watched.borrow(), watched.clone());
        let (heard, mut answers) = watch::channel(Liveness::Alive);
        self.liveness.set_silent(name, Some(false));
        let timing = async {
            // The watchers of an unregistered broker have waited already.
            let (mut silence, mut is_suspected) = (Silence::new(TIMEOUT), first.role != Role::NextInRing);
            let mut wait = INTERVAL + TICK;
            loop {
                let found = if timeout(wait, answers.changed()).await.is_ok() {
                    silence.end();
                    silence.age(INTERVAL);
                    (wait, is_suspected) = (INTERVAL + TICK, false);
                    *answers.borrow()
                } else if silence.tick(std::mem::replace(&mut wait, TICK)) || is_suspected {
                    Liveness::Silent
                } else {
                    Liveness::Alive
                };
                // The bundles of a broker stay in its name until its session expires.
                if let Role::UnregisteredSince(at) = watched.borrow().role
                    && (found == Liveness::Refused || at.elapsed() / 2 > self.store.session().current().timeout)
                {
                    return;
                }
                if self.liveness.set_silent(name, Some(found == Liveness::Silent)) {
                    cutoff.set(false);
                    changed.notify_one();
                }
            }
        };
        let judging = async {
            loop {
                match self.liveness.is_silent(name) {
                    // A timeout and a change lead to the same check.
                    true => drop(timeout(INTERVAL, changed.notified()).await),
                    false => changed.notified().await,
                }
                let is_gone = self.failover.examine(&broker).await;
                cutoff.set(is_gone && self.liveness.is_silent(name));
            }
        };
        let is_over = |now: &Watched| now.started_ms != first.started_ms || now.role == Role::None;
        // A heartbeat that has arrived comes before its timeout. A check that is dropped concerns a process that has
        // ended, or is repeated by the next watcher.
        runtime::select! {
            biased;
            () = async { drop(updates.wait_for(is_over).await) } => {}
            () = listening::listen(name, self.dial, &heard) => {}
            () = timing => {}
            () = judging => {}
        }
        self.liveness.set_silent(name, None);
        cutoff.set(false);
    }
}

/// Returns the brokers that `own` watches. The ring is ordered by a hash, because similar names often share a rack.
fn next_in_ring<'a>(own: &str, others: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let place = |name: &str| crc32c::crc32c(name.as_bytes());
    let mut others = Vec::from_iter(others);
    others.sort_by_cached_key(|name| place(name).wrapping_sub(place(own)));
    others.truncate(WATCHERS);
    others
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_broker_has_the_same_few_watchers() {
        for count in [1, 2, 4, 5, 100] {
            let names = Vec::from_iter((0..count).map(|number| format!("http://broker-{number}:8080")));
            let all = || names.iter().map(String::as_str);
            let watched = Vec::from_iter(all().flat_map(|own| next_in_ring(own, all().filter(move |it| *it != own))));
            assert!(all().all(|name| watched.iter().filter(|it| **it == name).count() == WATCHERS.min(count - 1)));
        }
    }
}
