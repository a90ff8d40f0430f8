//! Fast failover: frees the bundles of a broker whose process has ended, without waiting for its session to expire.
//!
//! A broker that is about to send a client to another broker first connects to that broker's ports. If the other
//! machine refuses the connections, nothing listens there, or a firewall is in the way. To tell these apart, the broker
//! *challenges* the other one by deleting its registration, which a live Hulse or Pulsar broker restores at once. If
//! the registration stays away, each bundle of that broker is freed when it is next requested. A broker that leaves
//! heartbeats unanswered is challenged in the same way.
//!
//! No guarantee depends on being right. The next owner fences the ledgers and nodes of each topic that it opens, as it
//! does after an expired session, and a live broker closes the topics of a bundle whose node is deleted.
//!
//! [`suspicion`] decides, and [`Failover`] performs the I/O.

mod suspicion;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, Bundle};
use futures_util::future::BoxFuture;
use metadata::{Expected, MetadataError, MetadataStore};
use parking_lot::Mutex;
use runtime::TaskKind;
use serde_json::Value;
use tokio::sync::oneshot;

use self::suspicion::{Incarnation, Observation, Step, Suspicion};
use crate::ownership::{NamespaceEphemeralData, OwnershipDriver};

pub use self::suspicion::{GRACE as FAILOVER_GRACE, QUIET_TIME as FAILOVER_QUIET_TIME};

const REGISTRATIONS: &str = "/loadbalance/brokers";
const LEADER: &str = "/loadbalance/leader";

/// How long a verdict is reused. Clients wait about this long before they look up a broker that they have lost.
const VERDICT_TIME: Duration = Duration::from_millis(80);

/// How long a broker that does not answer is left alone. Lookups would otherwise keep waiting for the attempts.
const SILENT_VERDICT_TIME: Duration = Duration::from_secs(5);

/// While another request frees a bundle, its owner is read again this often, and at most [`MAX_ATTEMPTS`] times.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_ATTEMPTS: usize = 50;

/// Beyond this number of brokers, those that are not being checked are forgotten.
const MAX_REMEMBERED: usize = 4096;

/// The result of connecting to a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    Accepted,
    /// Its machine has refused the connections to both the web port and the port of the binary protocol.
    Refused,
    /// It has left heartbeats unanswered for some seconds.
    Unresponsive,
    /// Any other result, such as a timeout.
    Silent,
}

/// The network and the clock, which are real in a broker and virtual in the simulator.
pub trait Prober: Send + Sync {
    /// Connects to the broker and disconnects again. Completes within a fraction of a second.
    fn probe(&self, broker: &NamespaceEphemeralData) -> BoxFuture<'static, Probe>;

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;

    /// Returns the time since an arbitrary origin.
    fn now(&self) -> Duration;
}

/// Checks the owners of bundles, and frees the bundles of those that are gone.
pub struct Failover {
    ownership: Arc<OwnershipDriver>,
    prober: Box<dyn Prober>,
    /// The other brokers, by [`NamespaceEphemeralData::name`]. One check at a time runs for each.
    peers: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Peer>>>>,
}

/// What is known about another broker.
#[derive(Default)]
struct Peer {
    suspicion: Suspicion,
    /// The last verdict, and the time until which it is reused.
    verdict: Option<(Step, Duration)>,
    /// The broker's id, once its registration has been looked for.
    id: Option<String>,
    /// Whether the last probe was [`Probe::Unresponsive`].
    is_unresponsive: bool,
}

/// The registration of a broker.
struct Registration {
    incarnation: Incarnation,
    version: i64,
}

impl Failover {
    pub fn new(ownership: Arc<OwnershipDriver>, prober: Box<dyn Prober>) -> Arc<Failover> {
        Arc::new(Failover { ownership, prober, peers: Mutex::default() })
    }

    /// Returns `owner`, which was just found to own the bundle, unless its process has ended. In that case the bundle
    /// is freed, and the result is its next owner if another broker has taken it already.
    pub async fn confirm_owner(
        self: &Arc<Self>,
        bundle: &Bundle,
        mut owner: Arc<NamespaceEphemeralData>,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        for _ in 0..MAX_ATTEMPTS {
            if self.is_known_to_run(&owner) {
                break;
            }
            let (failover, (done, is_gone)) = (self.clone(), oneshot::channel());
            let (suspect, wanted) = (owner.clone(), bundle.clone());
            // This runs in its own task, because a cancelled request must leave neither a challenge nor a transfer
            // half done.
            self.ownership.spawn(TaskKind::Job("failover"), async move {
                let is_gone = failover.is_gone(&suspect).await;
                if is_gone {
                    failover.ownership.free_bundle_of(&wanted, &suspect).await;
                }
                // The request may have been cancelled.
                let _ = done.send(is_gone);
            });
            if !is_gone.await.map_err(|_| BrokerError::stopping())? {
                break;
            }
            match self.ownership.other_owner(bundle).await? {
                Some(same) if same == owner => self.prober.sleep(RETRY_DELAY).await,
                Some(next) => owner = next,
                None => return Ok(None),
            }
        }
        Ok(Some(owner))
    }

    fn is_known_to_run(&self, broker: &NamespaceEphemeralData) -> bool {
        let verdict = self.peers.lock().get(broker.name()).and_then(|peer| peer.try_lock().ok()?.verdict);
        verdict.is_some_and(|(step, until)| step != Step::Gone && self.prober.now() < until)
    }

    /// Checks a broker without reusing a verdict, and returns whether its bundles may be taken.
    pub async fn examine(&self, broker: &NamespaceEphemeralData) -> bool {
        if let Some((_, until)) = &mut self.peer(broker).lock().await.verdict {
            *until = Duration::ZERO;
        }
        self.is_gone(broker).await
    }

    fn peer(&self, broker: &NamespaceEphemeralData) -> Arc<tokio::sync::Mutex<Peer>> {
        let mut peers = self.peers.lock();
        if peers.len() >= MAX_REMEMBERED {
            peers.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        peers.entry(broker.name().to_owned()).or_default().clone()
    }

    async fn is_gone(&self, broker: &NamespaceEphemeralData) -> bool {
        let peer = self.peer(broker);
        let mut peer = peer.lock().await;
        let before = peer.verdict;
        if let Some((step, _)) = before.filter(|(_, until)| self.prober.now() < *until) {
            return step == Step::Gone;
        }
        let (step, lasts) = self.check(broker, &mut peer).await.unwrap_or_else(|error| {
            tracing::debug!(broker = broker.name(), %error, "cannot check the registration of a broker");
            (Step::Trust, VERDICT_TIME)
        });
        peer.verdict = Some((step, self.prober.now() + lasts));
        match step {
            _ if before.is_some_and(|(before, _)| before == step) => {}
            Step::Gone if peer.is_unresponsive => tracing::info!(
                broker = broker.name(),
                "broker does not answer and is not registered any more; its bundles go to other brokers"
            ),
            Step::Refuted if peer.is_unresponsive => tracing::info!(
                broker = broker.name(),
                "broker is running but does not answer from here; it keeps its bundles"
            ),
            Step::Gone => tracing::info!(
                broker = broker.name(),
                "broker refuses connections and is not registered any more; its bundles go to other brokers"
            ),
            Step::Refuted => tracing::warn!(
                broker = broker.name(),
                "broker is running but refuses connections from here; check its advertisedAddress and the firewall"
            ),
            Step::Trust | Step::Challenge(_) | Step::Wait(_) => {}
        }
        step == Step::Gone
    }

    /// Observes the broker until there is a verdict. Returns it with the time for which it may be reused.
    async fn check(&self, broker: &NamespaceEphemeralData, peer: &mut Peer) -> Result<(Step, Duration), MetadataError> {
        let (store, mut has_unregistered) = (self.ownership.store(), false);
        loop {
            let (probe, mut registration) = (self.prober.probe(broker).await, None);
            peer.is_unresponsive = probe == Probe::Unresponsive;
            let observation = match probe {
                Probe::Accepted => Observation::Accepted,
                Probe::Silent => Observation::Silent,
                Probe::Refused | Probe::Unresponsive => {
                    if peer.id.is_none() {
                        peer.id = Some(find_id(store, broker).await?);
                    }
                    registration = read_registration(store, peer.id.as_deref().unwrap_or_default()).await?;
                    let found = registration.as_ref().map(|found| found.incarnation);
                    if peer.is_unresponsive { Observation::Unresponsive(found) } else { Observation::Refused(found) }
                }
            };
            let id = peer.id.as_deref().unwrap_or_default();
            let mut step = peer.suspicion.on_event(self.prober.now(), observation);
            if let (Step::Challenge(incarnation), Some(Registration { version, .. })) = (step, registration) {
                match store.delete(&format!("{REGISTRATIONS}/{id}"), Expected::Version(version)).await {
                    Ok(()) => has_unregistered = true,
                    // Another broker was first, or the suspect has just written its load report. The next look tells.
                    Err(error) if error.is_not_found() || error.is_bad_version() => {}
                    Err(error) => return Err(error),
                }
                step = peer.suspicion.on_event(self.prober.now(), Observation::Challenged(incarnation));
            }
            match step {
                Step::Wait(time) => self.prober.sleep(time).await,
                // Only one broker does this, because a second deletion could hit the node of the next leader.
                Step::Gone if has_unregistered => {
                    end_leadership(store, id).await;
                    return Ok((step, VERDICT_TIME));
                }
                _ => return Ok((step, if probe == Probe::Silent { SILENT_VERDICT_TIME } else { VERDICT_TIME })),
            }
        }
    }
}

/// Returns the id under which a broker registers. It is the `host:port` of its web service, unless an advertised
/// listener gives that another address.
async fn find_id(store: &dyn MetadataStore, broker: &NamespaceEphemeralData) -> Result<String, MetadataError> {
    let usual = broker.name().split_once("://").map_or(broker.name(), |(_, address)| address);
    let ids = store.children(REGISTRATIONS).await?;
    if !ids.iter().any(|id| id == usual) {
        for id in ids {
            let Some(node) = store.get(&format!("{REGISTRATIONS}/{id}")).await? else { continue };
            let fields: Value = serde_json::from_slice(&node.value).unwrap_or_default();
            if fields["webServiceUrl"] == broker.name() || fields["webServiceUrlTls"] == broker.name() {
                return Ok(id);
            }
        }
    }
    Ok(usual.to_owned())
}

async fn read_registration(store: &dyn MetadataStore, id: &str) -> Result<Option<Registration>, MetadataError> {
    Ok(store.get(&format!("{REGISTRATIONS}/{id}")).await?.map(|node| {
        let fields: Value = serde_json::from_slice(&node.value).unwrap_or_default();
        Registration { incarnation: fields["startTimestamp"].as_u64().unwrap_or(0), version: node.stat.version }
    }))
}

/// Deletes the leader's node if it names this broker. After a failure, the node disappears with its session.
async fn end_leadership(store: &dyn MetadataStore, id: &str) {
    let Ok(Some(node)) = store.get(LEADER).await else { return };
    if serde_json::from_slice::<Value>(&node.value).is_ok_and(|leader| leader["brokerId"] == id)
        && let Err(error) = store.delete(LEADER, Expected::Version(node.stat.version)).await
    {
        tracing::debug!(broker = id, %error, "cannot end the leadership of a broker that is gone");
    }
}
