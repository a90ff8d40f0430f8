//! The ephemeral nodes `/hulse/brokers/<broker id>`: this broker's own, and a mirror of the others.
//!
//! Each reading also tells the [`Proof`] whom it must ask: all registered brokers, those of all nodes, running or not, and
//! those on the [roster](crate::roster).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::{NODE_BROKERS, Proof, ROSTER};
use bytes::Bytes;
use cluster_version::{HULSE_BROKERS, PULSAR_BROKERS};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use metadata::{CreateMode, Event, Expected, MetadataError, MetadataStore, Mirror, SessionWatch, Unread, Watch};
use parking_lot::Mutex;
use runtime::{BackgroundJob, TaskKind};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::member::{Member, Record};
use crate::roster::Roster;
use crate::{Service, legacy};

/// How long a stop waits for the deletion of the registration, which otherwise ends with the session.
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);

/// Has a child for each bookie that belongs to the cluster.
pub const COOKIES: &str = "/ledgers/cookies";

/// Keeps this broker's node in the store until it is withdrawn or dropped.
pub struct Registration {
    store: Arc<dyn MetadataStore>,
    path: String,
    task: JoinHandle<()>,
    _held: Arc<()>,
}

pub(crate) struct Registry {
    store: Arc<dyn MetadataStore>,
    own_id: String,
    proof: Proof,
    /// Alive as long as the [`Registration`].
    registration: Mutex<Weak<()>>,
    pub(crate) mirror: Mirror<Changed>,
    /// Whether the roster is read. Otherwise it counts as empty.
    has_roster: AtomicBool,
    /// The result of the last reading that has succeeded.
    listing: Mutex<Option<Arc<Listing>>>,
}

/// What is known of the other brokers.
pub(crate) struct Listing {
    pub(crate) members: Arc<[Member]>,
    /// Whether a broker is registered for Pulsar that is no member.
    pub(crate) has_others: bool,
    /// Whether this broker's id is registered.
    pub(crate) is_registered: bool,
    /// The ids of the nodes' brokers.
    pub(crate) of_nodes: Vec<String>,
    pub(crate) roster: Roster,
}

/// Each reading lists the registrations of both kinds. It reads the other parts only if they have changed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changed {
    /// The record of the broker with this id.
    Broker(String),
    /// Which brokers are registered for Pulsar.
    Serving,
    Nodes,
    Roster,
}

/// Reads whether a broker is registered with this service. The caller need not be a broker.
pub async fn is_offering(store: &dyn MetadataStore, broker: &str, service: &Service) -> Result<bool, MetadataError> {
    let node = store.get(&format!("{HULSE_BROKERS}/{broker}")).await?;
    Ok(node
        .and_then(|node| Record::decode(&node.value))
        .is_some_and(|record| record.services.contains_key(service.name)))
}

impl Registry {
    pub(crate) fn new(store: Arc<dyn MetadataStore>, own_id: &str, proof: Proof) -> Registry {
        let mirror = Mirror::default();
        mirror.watch(store.watch(HULSE_BROKERS), |event| {
            Some(Changed::Broker(event.path()?.rsplit('/').next()?.to_owned()))
        });
        // A broker's node for Pulsar is modified with each load report.
        mirror.watch(store.watch(PULSAR_BROKERS), |event| {
            (!matches!(event, Event::Modified { .. })).then_some(Changed::Serving)
        });
        for root in [NODE_BROKERS, COOKIES] {
            mirror.watch(store.watch(root), |_| Some(Changed::Nodes));
        }
        let own_id = own_id.to_owned();
        Registry {
            store,
            own_id,
            proof,
            registration: Mutex::default(),
            mirror,
            has_roster: AtomicBool::new(false),
            listing: Mutex::default(),
        }
    }

    pub(crate) fn store(&self) -> &dyn MetadataStore {
        &*self.store
    }

    pub(crate) fn own_id(&self) -> &str {
        &self.own_id
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.registration.lock().strong_count() > 0
    }

    /// Makes the listings have the roster from now on.
    pub(crate) fn watch_roster(&self) {
        self.has_roster.store(true, Relaxed);
        self.mirror.watch(self.store.watch(ROSTER), |_| Some(Changed::Roster));
    }

    /// Returns the result of the last reading, even if a change has been reported since.
    pub(crate) fn last_listing(&self) -> Option<Arc<Listing>> {
        self.listing.lock().clone()
    }

    pub(crate) async fn listing(&self) -> Result<Arc<Listing>, MetadataError> {
        if let Some(reading) = self.mirror.begin_reading().await {
            Box::pin(self.read(&reading.unread)).await?;
            reading.finish();
        }
        Ok(self.last_listing().expect("a mirror is current only after its first reading"))
    }

    /// Returns the first member that matches. If there is none, the store is read again, because a watch reports a
    /// broker that has just started a little later.
    pub(crate) async fn find(&self, matches: impl Fn(&Member) -> bool) -> Result<Option<Member>, MetadataError> {
        let find_in = |listing: Arc<Listing>| listing.members.iter().find(|member| matches(member)).cloned();
        let before = self.listing().await?;
        if let Some(member) = find_in(before.clone()) {
            return Ok(Some(member));
        }
        let _turn = self.mirror.turn().await;
        // Callers that wait together share one read.
        if self.last_listing().is_some_and(|last| Arc::ptr_eq(&last, &before)) {
            Box::pin(self.read(&Unread { is_everything: true, keys: BTreeSet::new() })).await?;
        }
        Ok(self.last_listing().and_then(find_in))
    }

    /// The caller has the turn of the mirror.
    async fn read(&self, unread: &Unread<Changed>) -> Result<(), MetadataError> {
        let before = self.last_listing();
        let unless_changed = |part| before.as_deref().filter(|_| !unread.is_everything && !unread.keys.contains(&part));
        // The roster comes first, so that a broker which has left it is not found registered, and added again.
        let roster = match unless_changed(Changed::Roster) {
            Some(known) => known.roster.clone(),
            None if self.has_roster.load(Relaxed) => Roster::of(self.store.get_from_view(ROSTER).await?),
            None => Roster::of(None),
        };
        let of_nodes = match unless_changed(Changed::Nodes) {
            Some(known) => known.of_nodes.clone(),
            None => self.read_brokers_of_nodes().await?,
        };
        let serving = self.store.children_from_view(PULSAR_BROKERS).await?;
        let registered = self.store.children_from_view(HULSE_BROKERS).await?;
        let mut listed = BTreeSet::from_iter([&serving, &registered, &of_nodes].into_iter().flatten().cloned());
        listed.extend(roster.brokers.iter().cloned());
        listed.remove(&self.own_id);
        let is_registered = registered.contains(&self.own_id);
        let mut members = Vec::new();
        for id in registered.into_iter().filter(|id| *id != self.own_id) {
            let former = before.as_ref().and_then(|before| before.members.iter().find(|member| member.id == id));
            let record = match former.filter(|_| unless_changed(Changed::Broker(id.clone())).is_some()) {
                Some(former) => Some(former.record.clone()),
                None => match self.store.get_from_view(&format!("{HULSE_BROKERS}/{id}")).await? {
                    Some(node) => Record::decode(&node.value),
                    None => continue,
                },
            };
            let Some(record) = record else {
                debug!(broker = id, "the registration of a broker is malformed or of a later version");
                continue;
            };
            let is_serving = serving.contains(&id);
            let left_at = (!is_serving).then(|| former.and_then(|former| former.left_at).unwrap_or_else(Instant::now));
            members.push(Member { id, is_serving, left_at, record });
        }
        let has_others = serving.iter().any(|id| *id != self.own_id && members.iter().all(|member| member.id != *id));
        self.proof.prover().on_listed(listed);
        self.proof.prover().retain_processes(|key| members.iter().any(|member| member.record.public_key == *key));
        *self.listing.lock() =
            Some(Arc::new(Listing { members: members.into(), has_others, is_registered, of_nodes, roster }));
        self.proof.note_missed();
        Ok(())
    }

    async fn read_brokers_of_nodes(&self) -> Result<Vec<String>, MetadataError> {
        let nodes = self.store.children_from_view(NODE_BROKERS).await?;
        let read = async |node: &String| match self.store.get_from_view(&format!("{COOKIES}/{node}")).await? {
            Some(_) => self.store.get_from_view(&format!("{NODE_BROKERS}/{node}")).await,
            // Its bookie has been decommissioned, so the node cannot start again.
            None => Ok(None),
        };
        let found = try_join_all(Vec::from_iter(nodes.iter().map(read))).await?;
        Ok(found.iter().flatten().map(|node| String::from_utf8_lossy(&node.value).into_owned()).collect())
    }

    pub(crate) async fn register(&self, own: &Record) -> Registration {
        let (store, path, value) = (Arc::clone(&self.store), format!("{HULSE_BROKERS}/{}", self.own_id), own.encode());
        let (node, session) = (store.watch(&path), store.session());
        // A node that an earlier run has left holds another key. If this fails, the node expires by itself.
        let _ = store.delete(&path, Expected::Any).await;
        let first = store.create(&path, value.clone(), CreateMode::Ephemeral).await;
        if let Err(error) = &first {
            warn!(path, %error, "cannot register this broker for calls between brokers, will try again");
        }
        if let Err(error) = legacy::delete_secrets(&*store, own).await {
            warn!(%error, "cannot delete the secrets of an earlier release from the metadata store; the next start tries again");
        }
        let held = Arc::new(());
        *self.registration.lock() = Arc::downgrade(&held);
        let keep = keep_registered(Arc::clone(&store), path.clone(), value, (node, session), first.is_ok());
        Registration {
            store,
            path,
            _held: held,
            task: runtime::spawn(TaskKind::Critical("registration for other brokers"), keep),
        }
    }
}

impl Registration {
    /// Deletes the node. Other brokers then refuse this broker's new connections.
    pub async fn withdraw(mut self) {
        self.task.abort();
        // The task ends only by this abort or by a panic, which its thread has already reported.
        let _ = (&mut self.task).await;
        // A node that is not deleted here disappears with the session.
        let _ = timeout(DELETE_TIMEOUT, self.store.delete(&self.path, Expected::Any)).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Creates the node again whenever it is lost, and in each new session.
async fn keep_registered(
    store: Arc<dyn MetadataStore>,
    path: String,
    value: Bytes,
    (node, session): (Watch, SessionWatch),
    is_settled: bool,
) {
    let mut causes = pin!(node.with_session(session));
    if is_settled && causes.next().await.is_none() {
        return;
    }
    let create = || async {
        if let Some(found) = store.get(&path).await? {
            // The node of another run is left alone, or two brokers with one id would replace each other's without end.
            if found.stat.mine || found.value != value {
                return Ok(());
            }
            // The store may keep an earlier session for a while, and would then delete the node without warning.
            let deleted = store.delete(&path, found.stat.unchanged()).await;
            deleted.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })?;
        }
        match store.create(&path, value.clone(), CreateMode::Ephemeral).await {
            Ok(_) | Err(MetadataError::BadVersion { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    BackgroundJob::new("register for calls between brokers").run(causes, create).await;
}
